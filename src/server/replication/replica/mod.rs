//! The replica's side of replication: role changes through `REPLICAOF`, and the expiry of keys written
//! locally. `connection` keeps the connection to the primary. `process_primary_input` in `input` passes the
//! primary's data to `full_resync`, `buffer` or `apply`.

pub(crate) mod apply;
mod buffer;
pub(in crate::server) mod connection;
pub(crate) mod full_resync;
mod input;

use super::primary::new_repl_id;
use crate::cluster::Cluster;
use crate::lifecycle::{Pause, PauseReason};
use crate::server::Server;
use aikv_clients::client::{BlockReason, Client, CloseMode};
use aikv_config::PrimaryAddress;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::error::CmdError;
use aikv_db::propagation::{ReplId, ReplIds, ReplOffset};
use aikv_persistence::manager::{AofState, Persistence};
use aikv_persistence::replication::primary_link::{LinkState, RECONNECT_INTERVAL_MS};
use aikv_persistence::replication::{PrimaryLink, Replication};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;

/// The error for blocked clients when the server becomes a replica.
const ROLE_CHANGED: CmdError = CmdError::new(
    "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)",
);

/// [`Server::primary_link_mut`], for a caller that also borrows other parts of the server.
fn link_of<'a>(replication: &'a mut Replication, cluster: &'a mut Cluster) -> Option<&'a mut PrimaryLink> {
    replication.link.as_mut().or_else(|| cluster.primary_term_mut()?.standby.connection.as_mut())
}

impl Server {
    /// Returns the link of a standalone replica, or the one that a standby's leader keeps in its term. Code
    /// that only a standalone replica runs uses `Replication::link` instead.
    #[inline]
    pub(crate) fn primary_link(&self) -> Option<&PrimaryLink> {
        self.replication.link.as_ref().or_else(|| self.cluster.primary_term()?.standby.connection.as_ref())
    }

    pub(in crate::server) fn primary_link_mut(&mut self) -> Option<&mut PrimaryLink> {
        link_of(&mut self.replication, &mut self.cluster)
    }

    // ---- role changes ----

    /// Makes this server a replica of `primary` (`replicationSetMaster` in Redis). The dataset is kept until
    /// a full resync replaces it.
    pub(crate) fn set_primary(&mut self, primary: PrimaryAddress) {
        let resume_from = match self.replication.link.take() {
            Some(link) => {
                let resume_from =
                    if link.is_up() { self.repl_stream.psync_point() } else { link.resume_from().cloned() };
                self.close_primary_link(link);
                resume_from
            }
            // This server was a primary. Writes get a replication offset only when their execution unit ends.
            // A partial resync is therefore possible only if the current unit has not written anything.
            None => {
                let is_empty = self.repl_stream.is_pending_empty() && self.keyspace.changes.is_empty();
                self.repl_stream.psync_point().filter(|_| is_empty)
            }
        };
        self.unblock_clients_on_role_change();
        self.config.replicaof = Some(primary);
        self.start_replicating(resume_from);
    }

    fn start_replicating(&mut self, resume_from: Option<(ReplId, ReplOffset)>) {
        let now = self.time.now;
        self.lifecycle.set_replica(true);
        self.replication.link = Some(PrimaryLink::new(resume_from, now.mono(), now.wall_ms / 1000));
        self.on_repl_role_change();
        self.with_primary_conn(|conn| conn.connect_to_primary());
    }

    /// Connects to the primary configured with `replicaof`, if any. Called at startup after loading.
    pub(crate) fn connect_to_configured_primary(&mut self) {
        if self.config.replicaof.is_none() {
            self.repl_stream.set_skipped_writes(0);
            return self.with_persistence(Persistence::forget_primary_ids);
        }
        self.repl_stream.forward(&[], self.repl_stream.selected_db());
        self.start_replicating(self.repl_stream.psync_point());
    }

    /// Promotes this replica to primary (`replicationUnsetMaster` in Redis). The stream continues under a new
    /// replication ID, and the old ID stays valid for partial resyncs up to the current offset.
    pub(crate) fn promote_to_primary(&mut self) {
        let Some(link) = self.replication.link.take() else { return };
        self.close_primary_link(link);
        // Flush first, so that the AOF records the primary's last commands under the primary's replication
        // ID.
        self.with_persistence(Persistence::flush_aof);
        self.with_persistence(Persistence::forget_primary_ids);
        self.config.replicaof = None;
        self.lifecycle.set_replica(false);
        self.repl_stream.set_skipped_writes(0);
        let (old, end) = (self.repl_stream.repl_ids().replid.clone(), self.repl_stream.end_offset());
        let replid = new_repl_id();
        log::info!(
            "Setting secondary replication ID to {old}, valid up to offset: {}. \
             New replication ID is {replid}",
            end.0 + 1
        );
        // Disconnect sub-replicas, so that they learn the new ID through a partial resync.
        self.with_primary(|primary| primary.close_replicas());
        self.repl_stream.set_repl_ids(ReplIds { replid, previous: Some((old, end)) }, end);
        self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
        self.replication.no_replicas_since = self.time.now.mono();
        self.replication.local_expires = Default::default();
        self.on_repl_role_change();
        self.restart_aof_if_stopped();
        if std::mem::take(&mut self.replication.has_local_writes)
            && self.persistence.aof.state() != AofState::Off
        {
            self.persistence.aof.rewrite_for_unlogged_writes();
        }
        if self.is_waiting_for_aof() {
            log::warn!("Writes are paused until the AOF rewrite that follows the promotion completes");
            self.begin_pause(PauseReason::Promotion, Pause { all: false, until: MonoMs::MAX });
        }
    }

    /// Returns true if writes must stay paused on a promoted replica. That is the case while its AOF is
    /// incomplete, because a restart would lose new writes. Returns false after a disk error, because writes
    /// are then rejected instead of paused.
    fn is_waiting_for_aof(&self) -> bool {
        self.config.appendonly
            && self.persistence.aof.is_incomplete()
            && !self.lifecycle.is_replica()
            && !self.persistence.should_reject_writes(&self.config)
    }

    /// Resumes writes and answers `REPLICAOF NO ONE` once the AOF of a promoted replica is complete.
    pub(crate) fn promotion_cron(&mut self) {
        if !self.lifecycle.is_paused_for(PauseReason::Promotion) || self.is_waiting_for_aof() {
            return;
        }
        self.end_pause(PauseReason::Promotion);
        let is_promoting = |reason: &BlockReason| matches!(reason, BlockReason::Promotion);
        let waiting =
            self.clients.iter().filter(|client| client.blocked.as_deref().is_some_and(is_promoting));
        for id in waiting.map(|client| client.id).collect::<Vec<_>>() {
            self.unblock_with_reply(id, is_promoting, |_, client, _| client.reply.ok());
        }
    }

    fn on_repl_role_change(&mut self) {
        if let Err(error) = self.env.process.apply_oom_score(&self.config, &self.lifecycle) {
            log::warn!("{error}");
        }
        self.refresh_derived_state();
    }

    /// Replies with `-UNBLOCKED` to the clients whose blocking command needs a primary, and disconnects them.
    pub(crate) fn unblock_clients_on_role_change(&mut self) {
        // Do not unblock a client that is blocked in SHUTDOWN. The shutdown continues in the new role, and
        // may even have caused the role change. The reader port has the same role on every node.
        let must_end =
            |reason: &BlockReason| reason.counts_as_blocked() && !matches!(reason, BlockReason::Shutdown);
        let is_blocked =
            |client: &&Client| !client.conn.is_reader() && client.blocked.as_deref().is_some_and(must_end);
        let blocked: Vec<(ClientId, ClientIndex)> =
            self.clients.iter().filter(is_blocked).map(|client| (client.id, client.index)).collect();
        for (id, index) in blocked {
            if !self.unblock(id, Some(&ROLE_CHANGED)) {
                continue;
            }
            if self.cluster.is_enabled() {
                self.with_sessions(|it| it.close_with_redirect_target(index, CloseMode::AfterReply));
            } else {
                self.close_client(index, CloseMode::AfterReply);
            }
        }
    }

    // ---- connection to the primary ----

    /// Updates the link after its connection has closed, and schedules a reconnect.
    pub(crate) fn on_primary_disconnected(&mut self, client: &Client) {
        let is_loading = self.load.is_some() || self.full_copy().is_some();
        let Some(link) = link_of(&mut self.replication, &mut self.cluster) else { return };
        if link.client != Some(client.id) {
            return;
        }
        let now = self.time.now;
        link.client = None;
        (link.partial_unit, link.buffer) = Default::default();
        if matches!(link.state(), LinkState::Loading) && is_loading {
            // The complete RDB is on disk and may be the only remaining copy of the data, so finish loading
            // it.
            return;
        }
        match link.mark_down(now.mono()) {
            LinkState::Up => {
                log::warn!("Connection with master lost.");
                // The stream of a standby has its own offsets.
                let resume_from = if link.is_standby() {
                    link.resume_from().cloned()
                } else {
                    self.repl_stream.psync_point()
                };
                link.record_outage(resume_from, now.wall_ms / 1000);
            }
            LinkState::Receiving(_) | LinkState::Loading => self.abort_full_resync(),
            _ => link.reconnect_at(now.mono().plus_ms(RECONNECT_INTERVAL_MS)),
        }
        self.refresh_derived_state();
    }

    /// Closes a link's connection and aborts any full resync in progress.
    pub(in crate::server) fn close_primary_link(&mut self, mut link: PrimaryLink) {
        if let bytes @ 1.. = link.buffered_bytes() {
            log::warn!("Discarding {bytes} bytes of the primary's writes that were buffered and not applied");
        }
        if link.is_syncing() {
            self.abort_full_resync();
        }
        if let Some(index) = link.client.take().and_then(|id| self.clients.index_of(id)) {
            self.close_client(index, CloseMode::Now);
        }
    }

    /// Returns the client that represents the primary.
    pub(crate) fn primary_link_index(&self) -> Option<ClientIndex> {
        self.clients.index_of(self.primary_link()?.client?)
    }

    /// Restarts the AOF from the current dataset if a full resync stopped it.
    pub(crate) fn restart_aof_if_stopped(&mut self) {
        if self.config.writes_aof()
            && self.persistence.aof.state() == AofState::Off
            && !self.with_persistence(Persistence::restart_aof_after_resync)
        {
            log::warn!("Failed enabling the AOF after successful master synchronization! Will retry.");
        }
    }

    // ---- local writes on a writable replica ----

    /// Returns true if clients may write to this replica. Never true in a cluster, where any replica may be
    /// promoted.
    pub(crate) fn is_writable_replica(&self) -> bool {
        self.lifecycle.is_replica() && !self.cluster.is_enabled() && !self.config.replica_read_only
    }

    /// Deletes the locally written keys that have expired. The primary does not have these keys and will send
    /// no `DEL`.
    pub(crate) fn expire_local_keys(&mut self) {
        let now_ms = self.time.now.wall_ms;
        if !self.replication.local_expires.is_due(now_ms) || self.lifecycle.is_loading() {
            return;
        }
        self.enter_unit();
        self.replication.local_expires.expire(&mut self.keyspace, now_ms);
        self.leave_unit();
    }
}
