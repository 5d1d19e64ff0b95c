//! The primary's periodic tasks: pinging replicas, handling slow or unresponsive ones, and freeing the
//! backlog.

use super::Primary;
use super::change_repl_id;
use crate::cluster::private_record::PrivateRecord;
use crate::lifecycle::PauseReason;
use aikv_clients::client::CloseMode;
use aikv_db::client_id::ClientId;
use aikv_persistence::replication::replicas::{RdbTarget, Replica, ReplicaState};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;

impl Primary<'_> {
    /// Runs the primary's periodic tasks: pings, replica timeouts and limits, and freeing an unused backlog.
    pub(crate) fn replicas_cron(&mut self) {
        let now = self.now;
        let needs_file = |replica: &Replica| {
            matches!(
                replica.state,
                ReplicaState::WaitBgsaveStart(_)
                    | ReplicaState::WaitBgsaveEnd(_)
                    | ReplicaState::SendBulk(..)
            )
        };
        if self.replication.rdb_is_for_sync && !self.replication.replicas.iter().any(|(_, r)| needs_file(r)) {
            self.replication.rdb_is_for_sync = false;
            self.persistence.remove_sync_file(self.config);
        }
        // The successor of a FAILOVER or a leadership transfer needs a stream that has ended.
        let can_append = !self.lifecycle.is_replica() && !self.lifecycle.is_paused_for(PauseReason::Failover);
        if can_append || !self.is_node {
            self.update_backlog_use();
        }
        if self.replication.replicas.is_empty() {
            self.replication.last_ping_at = now;
            return self.maybe_free_backlog(now);
        }
        self.replication.no_replicas_since = now;
        self.replication.replicas.sample_offset(now, self.repl_stream.end_offset());
        let ping_ms = u64::from(self.config.repl_ping_replica_period) * 1000;
        if can_append && now.ms_since(self.replication.last_ping_at) >= ping_ms {
            self.replication.last_ping_at = now;
            self.repl_stream.append_control_command(&[b"PING"]);
            if self.is_node && self.replication.replicas.iter().any(|(_, replica)| replica.is_standby()) {
                // A standby takes the age of its copy from these marks, which otherwise follow only writes.
                PrivateRecord::Time(self.wall_time).append_to(self.repl_stream);
            }
        }
        for id in self.replication.replicas.ids() {
            self.replica_cron(id, now);
        }
    }

    fn replica_cron(&mut self, id: ClientId, now: MonoMs) {
        let timeout_ms = u64::from(self.config.repl_timeout) * 1000;
        let end = self.repl_stream.end_offset();
        let Some(replica) = self.replication.replicas.get_mut(id) else { return };
        let Some(client) = self.clients.get(replica.client_index) else { return };
        let pending = client.reply.pending_bytes() as u64;
        replica.record_input(client.bytes_in, now);
        let timed_out = match replica.state {
            ReplicaState::Online { .. } if replica.pre_psync => None,
            ReplicaState::Online { .. } if replica.idle_ms(now) > timeout_ms => Some("streaming sync"),
            ReplicaState::WaitBgsaveEnd(RdbTarget::Sockets) | ReplicaState::SendBulk(..) => {
                let stuck = pending > 0 && now.ms_since(client.info.last_active_at) > timeout_ms;
                stuck.then_some("full sync")
            }
            _ => None,
        };
        // A replica receives nothing while it waits for the RDB, so send a newline as a keepalive.
        let needs_keepalive = matches!(
            replica.state,
            ReplicaState::WaitBgsaveStart(_) | ReplicaState::WaitBgsaveEnd(RdbTarget::File)
        );
        if needs_keepalive && now.ms_since(client.info.last_active_at.max(replica.last_ack_at)) >= 1000 {
            replica.last_ack_at = now;
            replica.pending_preamble.push(b'\n');
        }
        if let Some(phase) = timed_out {
            log::warn!("Disconnecting timedout replica ({phase}): {}", replica.name());
            return self.close_replica(id, CloseMode::Now);
        }
        let read_offset = replica.sink.map(|sink| self.repl_stream.read_offset(sink));
        let lag_bytes = read_offset.map_or(0, |taken| end - taken) + pending;
        let limit = self.config.client_output_buffer_limit.replica;
        // Raise each limit to at least the backlog size, because a lag within the backlog costs no extra
        // memory.
        let backlog_size = self.repl_stream.backlog_size();
        let exceeds = |max: u64| max > 0 && lag_bytes > max.max(backlog_size);
        let too_long = replica
            .track_soft_limit(exceeds(limit.soft), now)
            .is_some_and(|exceeded_ms| exceeded_ms > limit.soft_seconds.saturating_mul(1000));
        if exceeds(limit.hard) || too_long {
            log::warn!(
                "Replica {} closed for overcoming of output buffer limits: it lags by {lag_bytes} bytes.",
                replica.name()
            );
            self.clients.limit_stats.output_limit_disconnects += 1;
            return self.close_replica(id, CloseMode::Now);
        }
        self.replication.log_replica_lag(self.repl_stream, id, now);
    }

    /// Frees the backlog of a primary that has had no replicas for `repl-backlog-ttl` seconds.
    fn maybe_free_backlog(&mut self, now: MonoMs) {
        let ttl_ms = self.config.repl_backlog_ttl.saturating_mul(1000);
        let idle_ms = now.ms_since(self.replication.no_replicas_since);
        if self.repl_stream.backlog_size() == 0
            || ttl_ms == 0
            || self.config.expected_replicas > 0
            || idle_ms <= ttl_ms
            || self.lifecycle.is_replica()
        {
            return;
        }
        self.repl_stream.set_backlog_size(0);
        if !self.repl_stream.has_sinks() {
            // Without a backlog or a consumer, the stream no longer records writes. Change its ID, so that no
            // replica can resume with a partial resync and miss those writes.
            change_repl_id(self.repl_stream);
        }
        self.effects.refresh_change_observers();
        log::info!(
            "Replication backlog freed after {} seconds without connected replicas.",
            self.config.repl_backlog_ttl
        );
    }
}
