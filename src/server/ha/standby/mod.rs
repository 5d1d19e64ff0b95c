//! A standby cluster: an HA cluster that `REPLICAOF` has made a read-only copy of a source. Its leader stays
//! the Raft primary. That leader connects to the source as a replica does, runs the source's writes, and logs
//! their effects. See `docs/design/standby.md`.
//!
//! This file changes the standby state, and opens and closes the link.
//!
//! - `stream`: applies the source's stream.
//! - `copy`: runs a full copy.
//! - `age`: dates the copy of a source without time marks.
//! - `source`: a source's replies to a standby.
//! - `users`: applies the source's users, and compares those of both sides.
//! - `report`: INFO and the warnings.

mod age;
mod copy;
pub(in crate::server) mod report;
pub(in crate::server) mod source;
mod stream;
mod users;

use crate::cluster::ha::standby::{Promotion, Standby, StandbyData, StandbyState, new_token};
use crate::cluster::ha::standby_link::{StandbyLink, Stop};
use crate::cluster::private_record::PrivateRecord;
use crate::cluster::state::ClusterState;
use crate::server::Server;
use aikv_config::{PrimaryAddress, WriteAcks};
use aikv_db::command::error::CmdError;
use aikv_persistence::replication::{BacklogUse, PrimaryLink};
use aikv_sys::log;

pub(in crate::server) const NEEDS_QUORUM: &str = "a standby requires cluster-write-acks quorum";
const INCOMPLETE: CmdError = CmdError::new(
    "ERR This standby has only a part of its source's data. Wait for the copy. If the source is lost, get \
     the previous copy back with aikv restore --until, or accept the loss with REPLICAOF NO ONE FORCE",
);

/// The last argument of `REPLICAOF`, which permits a loss of data: `REPLACE` or `FORCE`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum DataLoss {
    Refused,
    Accepted,
}

impl Server {
    /// Makes this cluster a standby of `source`. On a standby, this restarts a link that has stopped.
    pub(in crate::server) fn demote_cluster(
        &mut self,
        source: PrimaryAddress,
        loss: DataLoss,
    ) -> Result<(), CmdError> {
        if self.config.cluster_write_acks != WriteAcks::Quorum {
            return Err(CmdError::text(format!("ERR REPLICAOF not allowed, because {NEEDS_QUORUM}")));
        }
        if source.host.is_empty() || source.port == 0 {
            return Err(CmdError::new("ERR REPLICAOF needs the host and the port of the source"));
        }
        let StandbyState { standby, promotion } = self.cluster.standby_state().clone();
        let was_primary = standby.is_none();
        let (demoted_at, data) = match standby {
            Some(old) => (old.demoted_at, old.data),
            None => (self.repl_stream.end_offset().0, StandbyData::Own(new_token())),
        };
        let (PrimaryAddress { host, port }, must_replace) = (source, loss == DataLoss::Accepted);
        let standby = Some(Standby { host, port, demoted_at, must_replace, data });
        if standby == self.cluster.standby_state().standby && self.primary_link().is_some() {
            // A new link would abandon a running copy. The reply waits for the earlier command's commit.
            self.submit_with_fsync();
            return Ok(());
        }
        self.close_standby_link();
        self.log_standby_state(StandbyState { standby, promotion });
        if was_primary {
            self.unblock_clients_on_role_change();
        }
        self.open_standby_link();
        Ok(())
    }

    /// Lets this cluster accept writes.
    pub(in crate::server) fn promote_cluster(&mut self, loss: DataLoss) -> Result<(), CmdError> {
        let state = self.cluster.standby_state();
        if state.is_incomplete() && loss == DataLoss::Refused {
            return Err(INCOMPLETE);
        }
        if state.standby.is_none() {
            // The reply must wait for an earlier promotion that has not committed yet.
            self.submit_with_fsync();
            return Ok(());
        }
        let mut promotion = state.promotion.clone();
        if let Some(token) = state.position().and_then(|position| position.source_token) {
            // The former source continues from here, on whichever member leads by then.
            self.with_primary(|primary| primary.set_backlog_use(BacklogUse::Standby));
            self.apply_backlog_use(BacklogUse::Standby);
            self.replication.no_replicas_since = self.time.now.mono();
            self.repl_stream.reset_selected_db();
            let (replid, offset) =
                (self.repl_stream.repl_ids().replid.clone(), self.repl_stream.end_offset());
            promotion = Some(Promotion { token, replid, offset: offset.0 });
        }
        self.close_standby_link();
        self.log_standby_state(StandbyState { standby: None, promotion });
        Ok(())
    }

    /// Logs a new state. Its record shares an entry with an fsync barrier, so that neither the reply
    /// nor the record leaves before a majority has it on disk.
    fn log_standby_state(&mut self, state: StandbyState) {
        self.with_node(ClusterState::submit_writes);
        PrivateRecord::Role(state.clone()).append_to(&mut self.repl_stream);
        self.submit_with_fsync();
        self.adopt_standby_state(state);
    }

    fn submit_with_fsync(&mut self) {
        self.cluster.expect_primary_term().wal_fsyncs.request_barrier();
        self.with_node(ClusterState::submit_writes);
    }

    /// Puts a state from the log, from a snapshot or from this leader into effect.
    pub(in crate::server) fn adopt_standby_state(&mut self, state: StandbyState) {
        self.lifecycle.set_standby(state.standby.is_some());
        if state.is_incomplete() {
            // A replica keeps its old data, instead of serving a part of the new.
            self.with_primary(|primary| primary.close_replicas());
        }
        self.change_standby_state(|old| *old = state);
        self.refresh_derived_state();
    }

    /// Runs `change`, and disconnects the subscribers if they would miss messages from now on.
    fn change_standby_state(&mut self, change: impl FnOnce(&mut StandbyState)) {
        let had_messages = !self.cluster.standby_state().lacks_messages();
        change(self.cluster.standby_state_mut());
        if had_messages && self.cluster.standby_state().lacks_messages() {
            self.close_subscribers(|_| true);
        }
    }

    /// Connects the leader of a standby to its source. Does nothing in any other cluster.
    pub(in crate::server) fn open_standby_link(&mut self) {
        let (state, now) = (self.cluster.standby_state(), self.time.now);
        let Some(standby) = &state.standby else { return };
        let position = state.position().cloned();
        let resume_from = position.as_ref().filter(|_| !standby.must_replace).map(|at| at.psync_point());
        let mut link = PrimaryLink::new(resume_from, now.mono(), now.wall_ms / 1000);
        link.standby_source = Some(standby.source());
        let drained_at = self.repl_stream.end_offset();
        self.cluster.expect_primary_term().standby =
            StandbyLink { connection: Some(link), position, drained_at, ..Default::default() };
        self.with_primary_conn(|conn| conn.connect_to_primary());
    }

    /// Closes the connection to the source, unless its client is checked out, and abandons a full copy.
    pub(in crate::server) fn close_standby_link(&mut self) {
        let standby = self.standby_link();
        standby.copy = None;
        let probe = std::mem::take(&mut standby.probe);
        if let Some(link) = standby.connection.take() {
            self.close_primary_link(link);
        }
        self.close_probe(probe);
    }

    /// Closes the connection of a term that has ended.
    pub(in crate::server) fn end_standby_link(&mut self, ended: StandbyLink) {
        if ended.copy.is_some() {
            log::warn!("Abandoning the full copy of the source, because this node no longer leads");
        }
        if let Some(link) = ended.connection {
            self.close_primary_link(link);
        }
        self.close_probe(ended.probe);
    }

    pub(in crate::server) fn stop_standby(&mut self, stop: Stop) {
        log::error!("{}", report::describe_stop(&stop, self.cluster.standby_state()));
        self.close_standby_link();
        self.standby_link().stop = Some(stop);
    }

    /// Changes how the dataset relates to the source. The record ends the running execution unit.
    fn propagate_standby_data(&mut self, data: StandbyData) {
        let mut state = self.cluster.standby_state().clone();
        state.standby.as_mut().expect("only a standby has a link").data = data;
        self.propagate_record(&PrivateRecord::Role(state.clone()));
        self.standby_link().position = state.position().cloned();
        self.adopt_standby_state(state);
    }

    fn propagate_record(&mut self, record: &PrivateRecord<'_>) {
        let args = record.encode(aikv_db::resp::OwnedArgs::from_slices);
        self.repl_stream.also_propagate(self.repl_stream.selected_db(), args);
    }

    fn standby_link(&mut self) -> &mut StandbyLink {
        &mut self.cluster.expect_primary_term().standby
    }
}
