//! Applies the source's stream on the leader of a standby. Each batch and its position form one execution
//! unit, and therefore commit together. No batch waits for a commit: only the acknowledgments do.

use super::NEEDS_QUORUM;
use crate::cluster::ha::standby::{Position, StandbyData, Token, new_token};
use crate::cluster::ha::standby_link::{MemoryWait, Stop};
use crate::cluster::private_record::PrivateRecord;
use crate::server::Server;
use crate::server::exec::state::ResolvedCommand;
use crate::server::replication::replica::apply::Applied;
use crate::server::replication::replica::apply::selects_missing_db;
use aikv_clients::client::Client;
use aikv_cluster::raft_group::storage::MAX_ENTRY_BYTES;
use aikv_config::WriteAcks;
use aikv_db::command::args::is_keyword;
use aikv_db::propagation::ReplId;
use aikv_db::resp::{Args, QueryBuffer};
use aikv_sys::alloc::headroom::Pressure;
use aikv_sys::log;

/// Leaves room for the earlier writes that share a Raft entry with the batch.
const MAX_BATCH_BYTES: usize = MAX_ENTRY_BYTES - (16 << 20);
/// The interval at which a position without writes is logged.
const IDLE_LOG_INTERVAL_MS: u64 = 1000;
/// While memory is out, the link waits at this much uncommitted data.
const SCARCE_UNCOMMITTED_BYTES: u64 = 1 << 20;
/// The time that defragmentation and lazy freeing get, before a lack of memory halts the link.
const MEMORY_WAIT_MS: u64 = 10_000;
const COPY_AGAIN: &str = "allow a new full copy by adding REPLACE";

/// The contents of a batch other than writes.
#[derive(Default)]
struct Findings {
    /// The last time mark of the source.
    marked_ms: Option<i64>,
    end: Option<BatchEnd>,
}

/// The reason why a batch has closed the connection.
enum BatchEnd {
    /// The source has become a standby.
    Demoted(Token),
    /// The next command cannot run here. Holds the cause and the remedy.
    Refused(String),
    /// This command has failed, possibly in the middle of a transaction.
    Failed(String),
}

impl Server {
    /// Returns the token for the handshake: 0 unless the source may translate it to a position.
    pub(in crate::server) fn handshake_token(&self) -> Option<u64> {
        let state = self.cluster.standby_state();
        let must_replace = state.standby.as_ref()?.must_replace;
        Some(state.token().filter(|_| !must_replace).map_or(0, Token::get))
    }

    /// Continues the stream after `+CONTINUE`, under the source's current replication ID.
    pub(in crate::server) fn resume_source_stream(&mut self, client: &mut Client, replid: Option<ReplId>) {
        let now_ms = self.time.now.wall_ms;
        let standby = self.standby_link();
        let Some(link) = &mut standby.connection else { return };
        let Some((requested_id, offset)) = link.resume_from().cloned() else { return };
        let point = (replid.unwrap_or(requested_id), offset);
        link.mark_up(now_ms / 1000);
        link.set_resume_from(point.clone());
        // After a translated token, the stream starts with a SELECT.
        let (db, as_of_ms) = standby.position.as_ref().map_or((0, now_ms), |at| (at.db, at.as_of_ms));
        let is_undated = standby.position.as_ref().is_some_and(|at| at.is_undated);
        let position = Position {
            lacks_messages: link.has_time_marks,
            is_undated,
            ..Position::new(point, db, as_of_ms)
        };
        (standby.position, standby.partial_bytes) = (Some(position), 0);
        client.db = db;
    }

    /// Applies one batch, and logs its effects together with the position after its last whole transaction.
    pub(in crate::server) fn apply_source_batch(&mut self, client: &mut Client, input: &mut QueryBuffer) {
        if self.standby_link().partial_bytes + input.pending_bytes() > MAX_BATCH_BYTES {
            client.close_now();
            let cause = format!("a transaction exceeds the size limit of a Raft entry; {COPY_AGAIN}");
            return self.stop_standby(Stop::Halted(cause));
        }
        let mut found = Findings::default();
        self.enter_unit();
        let complete_bytes = self.apply_batch_with(client, input, |server, client, resolved, args| {
            server.apply_source_command(client, resolved, args, &mut found)
        });
        self.replication.stats.input_bytes += input.taken_len() as u64;
        self.advance_position(client.db, complete_bytes, &found);
        self.standby_link().partial_bytes += input.taken_len() - complete_bytes;
        if let Some(BatchEnd::Failed(_)) = found.end {
            self.propagate_standby_data(StandbyData::Own(new_token()));
        } else if !self.repl_stream.is_pending_empty() || found.end.is_some() {
            self.propagate_position();
        }
        self.set_applying(true);
        self.leave_unit();
        self.set_applying(false);
        match found.end {
            None => {}
            Some(BatchEnd::Demoted(_)) => {
                log::info!("The source has become a standby, and all its writes are here");
                self.submit_with_fsync();
                self.standby_link().drained_at = self.repl_stream.end_offset();
            }
            Some(BatchEnd::Refused(cause)) => self.stop_standby(Stop::Halted(cause)),
            Some(BatchEnd::Failed(name)) => {
                let cause =
                    format!("the source's '{name}' has failed here, so the data differs; {COPY_AGAIN}");
                self.stop_standby(Stop::Halted(cause));
            }
        }
    }

    /// Returns false if the command does not count as applied.
    fn apply_source_command(
        &mut self,
        client: &mut Client,
        resolved: ResolvedCommand,
        args: Args<'_>,
        found: &mut Findings,
    ) -> bool {
        if is_keyword(args.get(0), "replconf") {
            self.read_source_record(client, args, found);
            return true;
        }
        if let Some(cause) = self.source_command_refusal(resolved, &args) {
            found.end = Some(BatchEnd::Refused(cause));
            return false;
        }
        let is_applied = self.apply_replicated_command(client, resolved, args) == Applied::Done;
        if !is_applied {
            found.end = Some(BatchEnd::Failed(args.get(0).escape_ascii().to_string()));
        }
        is_applied
    }

    /// Returns why a command must not reach this cluster's log.
    fn source_command_refusal(&self, resolved: ResolvedCommand, args: &Args<'_>) -> Option<String> {
        let command = resolved.command.or_else(|| self.table.resolve_original(args));
        let version = self.cluster.version();
        if !command.is_some_and(|it| it.is_runnable(args) && it.spec.min_cluster_version <= version) {
            let name = args.get(0).escape_ascii();
            return Some(format!("the source's command '{name}' is unknown here; upgrade all nodes"));
        }
        selects_missing_db(&self.keyspace, args).then(|| {
            "the source uses a database that is missing here; raise databases on all nodes".to_owned()
        })
    }

    /// Handles a `REPLCONF`. The source's options and other records have no effect here.
    fn read_source_record(&mut self, client: &mut Client, args: Args<'_>, found: &mut Findings) {
        match (PrivateRecord::parse(args), self.primary_link_mut()) {
            (Ok(None), Some(link)) => link.ack_requested = true,
            (Ok(Some(PrivateRecord::AclUser { name, rules })), _) => self.apply_source_user(name, rules),
            _ if client.multi.is_some() => {}
            (Ok(Some(PrivateRecord::Time(time))), _) => found.marked_ms = Some(time.as_ms()),
            (Ok(Some(PrivateRecord::UsersMatch { id, are_equal })), _) => {
                self.record_users_match(id, are_equal)
            }
            (Ok(Some(PrivateRecord::Role(state))), _) => {
                if let Some(token) = state.token() {
                    found.end = Some(BatchEnd::Demoted(token));
                    client.close_now();
                }
            }
            _ => {}
        }
    }

    fn advance_position(&mut self, db: usize, complete_bytes: usize, found: &Findings) {
        let standby = &mut self.cluster.expect_primary_term().standby;
        let (Some(position), Some(link), 1..) =
            (&mut standby.position, &mut standby.connection, complete_bytes)
        else {
            return;
        };
        position.offset += (std::mem::take(&mut standby.partial_bytes) + complete_bytes) as u64;
        position.db = db;
        if let Some(marked_ms) = found.marked_ms {
            (position.as_of_ms, position.is_undated) = (marked_ms, false);
        } else if standby.probe.is_refused && standby.probe.reports.is_empty() {
            (position.as_of_ms, position.is_undated) = (self.time.now.wall_ms, true);
        }
        position.source_token =
            if let Some(BatchEnd::Demoted(token)) = found.end { Some(token) } else { None };
        link.set_resume_from(position.psync_point());
    }

    /// Ends the running execution unit with the position of the link.
    pub(super) fn propagate_position(&mut self) {
        let due = self.time.now.mono().plus_ms(IDLE_LOG_INTERVAL_MS);
        let standby = self.standby_link();
        let position = standby.position.clone().expect("a link that has been up has a position");
        standby.log_due = due;
        let position = position.for_version(self.cluster.version());
        self.propagate_record(&PrivateRecord::Position(position.clone()));
        self.adopt_position(position);
    }

    pub(in crate::server) fn adopt_position(&mut self, position: Position) {
        let was_incomplete = self.cluster.standby_state().is_incomplete();
        self.change_standby_state(|state| state.set_position(position));
        if was_incomplete {
            self.refresh_derived_state();
        }
    }

    /// Logs a position that has advanced without writes, before it leaves the source's backlog.
    pub(in crate::server) fn standby_cron(&mut self) {
        let Some(primary) = self.cluster.primary_term().filter(|_| self.lifecycle.is_standby()) else {
            return;
        };
        let standby = &primary.standby;
        let logged = self.cluster.standby_state().position().map(Position::without_time);
        let has_moved = standby.position.as_ref().map(Position::without_time) != logged;
        if self.config.cluster_write_acks != WriteAcks::Quorum && standby.stop.is_none() {
            self.stop_standby(Stop::Halted(format!("{NEEDS_QUORUM}; set that on all nodes")));
        } else if has_moved && self.time.now.mono() >= standby.log_due && self.can_log_source_writes() {
            self.enter_unit();
            self.propagate_position();
            self.leave_unit();
        }
        self.follow_memory();
    }

    /// Halts a link that has waited too long for memory, and opens it again once there is some.
    fn follow_memory(&mut self) {
        let (now, guard) = (self.time.now.mono(), &self.memory.guard);
        let is_waiting = self.full_copy().is_some_and(|copy| !copy.is_checking())
            || self.primary_link().is_some_and(|link| link.is_up() && link.stalled_on_disk);
        let is_stuck = is_waiting && guard.has_caused(Pressure::Exhausted) && self.uncommitted_bytes() == 0;
        // A copy that has not fit would fail again, and cost the source another snapshot.
        let can_resume =
            !guard.has_caused(Pressure::Critical) && !self.cluster.standby_state().is_incomplete();
        let wait = self.standby_link().memory_wait;
        match wait {
            MemoryWait::Halted if can_resume => {
                log::info!("This standby has free memory again, and reconnects to its source");
                self.open_standby_link();
            }
            MemoryWait::Halted => {}
            _ if !is_stuck => self.standby_link().memory_wait = MemoryWait::None,
            MemoryWait::None => self.standby_link().memory_wait = MemoryWait::Since(now),
            MemoryWait::Since(start) if now.ms_since(start) < MEMORY_WAIT_MS => {}
            MemoryWait::Since(_) => {
                let cause =
                    "its container is out of memory; add memory, or shrink the source and add REPLACE";
                self.stop_standby(Stop::Halted(cause.to_owned()));
                self.standby_link().memory_wait = MemoryWait::Halted;
            }
        }
    }

    /// Returns true if the source's writes must wait. A source in an equal container stops growing at `Out`,
    /// so the standby goes further, or it would never reach the deletions that follow.
    pub(in crate::server) fn is_standby_out_of_memory(&self) -> bool {
        let guard = &self.memory.guard;
        guard.has_caused(Pressure::Exhausted)
            || (guard.has_caused(Pressure::Out) && self.uncommitted_bytes() >= SCARCE_UNCOMMITTED_BYTES)
    }

    pub(super) fn uncommitted_bytes(&self) -> u64 {
        self.repl_stream.end_offset().0.saturating_sub(self.repl_stream.durable_offset().0)
    }

    pub(super) fn can_log_source_writes(&self) -> bool {
        self.lifecycle.current_pause().is_none() && !self.is_replica_stalled_on_disk()
    }
}
