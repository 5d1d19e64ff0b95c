//! The primary's side of replication. A [`Primary`] does the work, and runs no command. This file has that
//! server view, and the three steps that need the whole server: attaching a replica, starting its snapshot,
//! and flushing a request for acknowledgments.
//!
//! - `psync`: serves `PSYNC` and `SYNC`.
//! - `full_resync`: sends the RDB.
//! - `feed`: fills the output buffers of the replicas, and handles `REPLCONF ACK`.
//! - `cron`: the periodic tasks.
//! - `backlog`: sizes the backlog for a standby cluster.
//! - `shard`: shares the replication ID and the backlog between the nodes of a shard.

mod backlog;
mod cron;
mod feed;
mod full_resync;
pub(crate) mod psync;
mod shard;

use self::feed::ReplicaOutput;
use self::full_resync::PipeOutcome;
use self::psync::Resync;
use super::replica::apply::{first_error, loggable_error};
use crate::environment::Environment;
use crate::lifecycle::Lifecycle;
use crate::server::Server;
use crate::server::audit::log_full_copy;
use crate::server::effects::Effects;
use aikv_clients::client::{Client, Clients, CloseMode};
use aikv_config::Config;
use aikv_db::client_id::ClientId;
use aikv_db::propagation::{ReplIds, ReplStream, SinkAck};
use aikv_db::resp::ReplyMark;
use aikv_db::stats::Stats;
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::child::ChildKind;
use aikv_persistence::replication::replicas::{RdbTarget, ReplicaState};
use aikv_persistence::replication::{AckRequest, ID_LENGTH, Replication};
use aikv_sys::clock::{MonoMs, UnixMs};
use aikv_sys::log;
use aikv_sys::process;
use aikv_sys::util::rng::{Rng, random_hex};

/// The parts of the server that serving replicas can access.
pub(crate) struct Primary<'a> {
    replication: &'a mut Replication,
    repl_stream: &'a mut ReplStream,
    clients: &'a mut Clients,
    persistence: &'a mut Persistence,
    env: &'a mut Environment,
    stats: &'a mut Stats,
    lifecycle: &'a Lifecycle,
    config: &'a Config,
    is_node: bool,
    now: MonoMs,
    wall_time: UnixMs,
    effects: &'a mut Effects,
}

impl Server {
    /// Runs an operation on the replicas, and applies its [`Effects`].
    pub(crate) fn with_primary<R>(&mut self, work: impl FnOnce(&mut Primary<'_>) -> R) -> R {
        let mut effects = Effects::default();
        let result = work(&mut Primary {
            replication: &mut self.replication,
            repl_stream: &mut self.repl_stream,
            clients: &mut self.clients,
            persistence: &mut self.persistence,
            env: &mut self.env,
            stats: &mut self.stats,
            lifecycle: &self.lifecycle,
            config: &self.config,
            is_node: self.cluster.is_enabled(),
            now: self.time.now.mono(),
            wall_time: self.time.now.unix(),
            effects: &mut effects,
        });
        self.apply_effects(effects);
        result
    }

    pub(crate) fn replica_output(&self) -> ReplicaOutput<'_> {
        ReplicaOutput {
            replication: &self.replication,
            repl_stream: &self.repl_stream,
            clients: &self.clients,
        }
    }

    /// Turns a client into a replica. `from` holds the replication ID and offset of `PSYNC`, or `None` for
    /// `SYNC`.
    pub(crate) fn attach_replica(&mut self, client: &mut Client, from: Option<(&[u8], i64)>) {
        self.end_observing(client);
        if self.with_primary(|primary| primary.attach(client, from)) == Resync::Full {
            log_full_copy(client);
            // A snapshot is a read. It is held until its offset commits, which includes any probe from here.
            self.if_node(|node, ctx| _ = node.confirm_leadership(ctx));
        }
    }

    /// Fills the output buffers of all replicas. Called once per event-loop iteration, before output is sent.
    pub(crate) fn feed_replicas(&mut self) {
        if self.repl_stream.backlog_size() == 0 {
            return;
        }
        if self.replication.pending_getack.is_some() {
            self.request_replica_acks();
        }
        // A fork during a busy script or a load would capture an inconsistent dataset.
        if !self.scripting.is_suspended()
            && !self.is_loading()
            && let Some(resync) = self.with_primary(|primary| primary.due_full_resync())
        {
            let users = if resync.has_users { self.user_fields_for_standby() } else { Vec::new() };
            let started = self.with_persistence(|persist, ctx| resync.start_snapshot(persist, ctx, users));
            self.with_primary(|primary| primary.on_snapshot_started(&resync, started));
        }
        self.with_primary(|primary| primary.feed_all());
    }

    /// Propagates `REPLCONF GETACK`, so that replicas acknowledge immediately. Does nothing on a replica or
    /// while clients are paused.
    pub(crate) fn request_replica_acks(&mut self) {
        if !self.lifecycle.is_replica()
            && self.lifecycle.current_pause().is_none()
            && !self.replication.replicas.is_empty()
        {
            let request = self.replication.pending_getack.take().unwrap_or(AckRequest::Offset);
            self.repl_stream.append_control_command(&[b"REPLCONF", b"GETACK", request.argument().as_bytes()]);
            // The command is part of the stream, so the AOF must receive it too.
            self.flush_propagated();
        }
    }
}

impl Primary<'_> {
    /// Disconnects a replica whose command produced a reply. The replica would mistake that reply for part of
    /// the replication stream.
    #[cold]
    pub(crate) fn disconnect_replica_after_reply(&mut self, client: &mut Client, mark: ReplyMark) {
        let reply = client.reply.copy_since(mark);
        client.reply.rewind(mark);
        let command = client.last_command.map_or("<unknown>", |command| command.spec.name);
        if let Some(error) = first_error(&reply).filter(|_| reply.starts_with(b"-")) {
            let error = loggable_error(&error);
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

    /// Disconnects a replica whose unsent writes do not fit in the container. A resync under the same load
    /// would fail too, so the next one is delayed.
    pub(crate) fn close_replica_for_memory(&mut self, id: ClientId, bytes: usize) {
        let Some(name) = self.replication.replicas.get(id).map(|replica| replica.name()) else { return };
        let delay_s = self.replication.replicas.delay_resync(name.clone(), self.now) / 1000;
        log::warn!(
            "Disconnecting replica {name}: the {bytes} bytes of writes that it has not received do not fit \
             in the container. Its next full resync waits {delay_s} s. Lower maxmemory, or add memory"
        );
        self.close_replica(id, CloseMode::Now);
    }

    /// Closes a replica's connection.
    fn close_replica(&mut self, id: ClientId, how: CloseMode) {
        let Some(index) = self.replication.replicas.get(id).map(|replica| replica.client_index) else {
            return;
        };
        if how == CloseMode::Now {
            self.remove_replica(id);
        }
        self.effects.close_client(self.clients, index, how);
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
            self.replication.no_replicas_since = self.now;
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
        let still_needed = self.persistence.has_save_points(self.config) || !last_of_file;
        if replica.is_waiting_for_rdb(RdbTarget::File) && !still_needed {
            self.persistence.kill_child(ChildKind::Rdb);
        }
        self.effects.refresh_derived_state();
    }
}

/// Returns 40 random hex digits, for a replication ID or an EOF mark.
pub(crate) fn new_repl_id() -> String {
    let mut rng = Rng::from_seed(process::os_random_u64());
    random_hex(&mut rng, ID_LENGTH)
}

/// Assigns a new random replication ID and clears the previous ID. No replica can then resume with a partial
/// resync from an earlier ID.
pub(crate) fn change_repl_id(stream: &mut ReplStream) {
    stream.set_repl_ids(ReplIds { replid: new_repl_id(), previous: None }, stream.end_offset());
}
