//! The primary's side of replication. This file disconnects replicas and generates replication IDs.
//!
//! - `psync`: `attach_replica` serves `PSYNC` and `SYNC`.
//! - `full_resync`: sends the RDB. Entered through `on_bgsave_done` and `on_rdb_pipe_readable`.
//! - `feed`: `feed_replicas` runs in each event-loop iteration, and `handle_replica_ack` on `REPLCONF ACK`.
//! - `cron`: `replicas_cron` runs the periodic tasks.

mod cron;
mod feed;
mod full_resync;
pub(crate) mod psync;

use self::full_resync::PipeOutcome;
use super::replica::apply::first_error;
use crate::server::Server;
use aikv_clients::client::{Client, CloseMode};
use aikv_db::client_id::ClientId;
use aikv_db::propagation::SinkAck;
use aikv_db::resp::ReplyMark;
use aikv_persistence::manager::child::ChildKind;
use aikv_persistence::replication::ID_LENGTH;
use aikv_persistence::replication::replicas::{RdbTarget, ReplicaState};
use aikv_sys::log;
use aikv_sys::process;
use aikv_sys::util::rng::{Rng, random_hex};

impl Server {
    /// Disconnects a replica whose command produced a reply. The replica would mistake that reply for part of
    /// the replication stream.
    #[cold]
    pub(crate) fn disconnect_replica_after_reply(&mut self, client: &mut Client, mark: ReplyMark) {
        let reply = client.reply.copy_since(mark);
        client.reply.rewind(mark);
        let command = client.last_command.map_or("<unknown>", |command| command.spec.name);
        if let Some(error) = first_error(&reply).filter(|_| reply.starts_with(b"-")) {
            log::warn!(
                "== CRITICAL == This master is sending an error to its replica: '{error}' after \
                 processing the command '{command}'"
            );
            self.stats.counters.unexpected_error_replies += 1;
        }
        let name = self.replica_name(client);
        let reason = format!("Replica generated a reply to command '{command}'");
        log::warn!("{reason}, disconnecting it: {name}");
        client.close_now();
    }

    /// Closes a replica's connection.
    fn close_replica(&mut self, id: ClientId, how: CloseMode) {
        let Some(index) = self.replication.replicas.get(id).map(|replica| replica.client_index) else {
            return;
        };
        if how == CloseMode::Now {
            self.remove_replica(id);
        }
        self.close_client(index, how);
    }

    /// Disconnects all replicas, because the stream was replaced or its replication ID changed.
    pub(crate) fn close_replicas(&mut self) {
        for id in self.replication.replicas.ids() {
            self.close_replica(id, CloseMode::Now);
        }
    }

    /// Removes a replica and its sink, which is its read position in the replication stream. Kills an RDB
    /// child that was running only for this replica.
    pub(crate) fn remove_replica(&mut self, id: ClientId) {
        let Some(replica) = self.replication.replicas.remove(id) else { return };
        if let Some(sink) = replica.sink {
            self.repl_stream.ack(sink, SinkAck::Closed);
            self.repl_stream.trim();
        }
        if matches!(replica.state, ReplicaState::Handshake) {
            return;
        }
        log::info!("Connection with replica {} lost.", replica.name());
        if self.replication.replicas.is_empty() {
            self.replication.no_replicas_since = self.time.now.mono();
        }
        let no_others =
            |target| !self.replication.replicas.iter().any(|(_, other)| other.is_waiting_for_rdb(target));
        let (last_of_transfer, last_of_file) = (no_others(RdbTarget::Sockets), no_others(RdbTarget::File));
        if replica.is_waiting_for_rdb(RdbTarget::Sockets)
            && last_of_transfer
            && self.replication.rdb_pipe.is_some()
        {
            log::warn!("Diskless rdb transfer, last replica dropped, killing fork child.");
            self.persistence.kill_child(ChildKind::RdbToReplicas);
            self.finish_rdb_pipe(PipeOutcome::Aborted);
        }
        // Without save points, the `BGSAVE` is useless once no replica is waiting for its file.
        let still_needed = self.persistence.has_save_points(&self.config) || !last_of_file;
        if replica.is_waiting_for_rdb(RdbTarget::File) && !still_needed {
            self.persistence.kill_child(ChildKind::Rdb);
        }
        self.refresh_derived_state();
    }
}

/// Returns 40 random hex digits, for a replication ID or an EOF mark.
pub(crate) fn new_repl_id() -> String {
    let mut rng = Rng::from_seed(process::os_random_u64());
    random_hex(&mut rng, ID_LENGTH)
}
