//! The operations of a primary that need only its replicas and the replication stream.

use super::Replication;
use super::rdb_pipe::RdbPipe;
use super::replicas::{RdbTarget, Replica, ReplicaState};
use aikv_config::Config;
use aikv_db::client_id::ClientId;
use aikv_db::propagation::{ReplOffset, ReplStream, SinkKind};
use aikv_sys::clock::{MonoMs, Now};
use aikv_sys::log;

/// The lag at which the first warning is logged.
const LAG_WARNING_BYTES: u64 = 16 << 20;

impl Replication {
    /// Marks the diskless pipe as readable. The network layer calls this on a readiness event.
    pub fn on_rdb_pipe_readable(&mut self) {
        if let Some(rdb_pipe) = &mut self.rdb_pipe {
            rdb_pipe.readable = true;
        }
    }

    /// Returns the replicas that take part in the diskless transfer.
    pub fn diskless_replicas(&self) -> Vec<ClientId> {
        let receives = |replica: &Replica| replica.is_waiting_for_rdb(RdbTarget::Sockets);
        self.replicas.iter().filter(|(_, r)| receives(r)).map(|(id, _)| id).collect()
    }

    /// Makes a replica wait for the RDB that is being written. `offset` is the replication offset at which
    /// that RDB was started. Registers the replica as a consumer of the stream from `offset` on, and queues
    /// `+FULLRESYNC`.
    pub fn setup_full_resync(
        &mut self,
        repl_stream: &mut ReplStream,
        id: ClientId,
        target: RdbTarget,
        offset: ReplOffset,
    ) {
        let replid = repl_stream.repl_ids().replid.clone();
        let header = self.rdb_pipe.as_ref().filter(|_| target == RdbTarget::Sockets);
        let header = header.map_or(String::new(), RdbPipe::header);
        let Some(replica) = self.replicas.get_mut(id) else { return };
        if replica.filter.stream {
            replica.sink = repl_stream.add_sink(SinkKind::Replica, offset);
        }
        replica.state = ReplicaState::WaitBgsaveEnd(target);
        replica.start_offset = offset;
        if !replica.pre_psync {
            replica
                .pending_preamble
                .extend_from_slice(format!("+FULLRESYNC {replid} {}\r\n", offset.0).as_bytes());
        }
        replica.pending_preamble.extend_from_slice(header.as_bytes());
    }

    /// Returns true if there are replicas, or if the last one disconnected less than `repl-timeout` ago and
    /// may return with a partial resync.
    pub fn has_recent_replicas(&self, repl_stream: &ReplStream, config: &Config, now: Now) -> bool {
        let idle_ms = now.mono().ms_since(self.no_replicas_since);
        let no_replicas = self.replicas.is_empty();
        repl_stream.backlog_size() > 0
            && (!no_replicas || idle_ms < u64::from(config.repl_timeout).saturating_mul(1000))
    }

    /// Returns the number of replicas that have not acknowledged the entire stream.
    pub fn lagging_replicas(&self, repl_stream: &ReplStream) -> usize {
        let end = repl_stream.end_offset();
        self.replicas.iter().filter(|(_, replica)| replica.acked_offset(repl_stream) != end).count()
    }

    /// Logs when a replica's lag reaches [`LAG_WARNING_BYTES`], each time the lag doubles, and when the
    /// replica has caught up. `aikv import` announces no port, and acknowledges no write.
    pub fn log_replica_lag(&mut self, repl_stream: &ReplStream, id: ClientId, now: MonoMs) {
        let end = repl_stream.end_offset();
        let Some(replica) = self.replicas.get(id).filter(|replica| replica.is_online() && replica.port != 0)
        else {
            return;
        };
        let acked = replica.acked_offset(repl_stream).max(replica.start_offset);
        let (lag_bytes, lag_ms) = (end - acked, self.replicas.lag_ms(acked, now));
        let (name, logged) = (replica.name(), replica.logged_lag_bytes);
        let new_logged = if lag_bytes >= LAG_WARNING_BYTES.max(2 * logged) {
            log::warn!("Replica {name} lags by {lag_bytes} bytes, {lag_ms} ms");
            lag_bytes
        } else if logged > 0 && lag_bytes < LAG_WARNING_BYTES / 2 {
            log::info!("Replica {name} has caught up");
            0
        } else {
            return;
        };
        if let Some(replica) = self.replicas.get_mut(id) {
            replica.logged_lag_bytes = new_logged;
        }
    }

    /// Logs the lag of the replicas at shutdown.
    pub fn log_replica_lag_at_shutdown(&self, repl_stream: &ReplStream, now: Now) {
        let all = self.replicas.len();
        let now = now.mono();
        for (_, replica) in self.replicas.iter() {
            let lag = repl_stream.end_offset() - replica.acked_offset(repl_stream);
            if lag > 0 {
                log::info!(
                    "Lagging replica {} reported offset {lag} behind master, lag={}, state={}.",
                    replica.name(),
                    now.ms_since(replica.last_ack_at) / 1000,
                    replica.state_name()
                );
            }
        }
        if all > 0 {
            let in_sync = all - self.lagging_replicas(repl_stream);
            log::info!("{in_sync} of {all} replicas are in sync when shutting down.");
        }
    }
}
