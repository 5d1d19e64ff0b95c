//! Holds replies until the writes that they depend on are as durable as the configuration requires. This
//! module decides which replication offset a reply depends on. `Clients` stores and releases the held output,
//! and `ReplStream` tracks the durable offset.
//!
//! "All writes" and "the client's writes" exclude the relaxed units of `cache-databases`.
//!
//! - The reply to a write depends on that write. A relaxed unit counts as a read.
//! - The reply to a read depends on any non-durable writes to the keys that it has looked up or watched. A
//!   transaction or script depends on the reads of all its commands.
//! - A data command without key arguments, such as SCAN, depends on all writes to its database.
//! - Those commands, transactions and scripts also depend on the changes of functions, scripts and indexes.
//!   On the service and reader ports, so do the replies about the replicated users, options and scripts.
//! - The replies to all remaining commands, such as PING, depend on no write.
//! - A push, such as a keyspace event, may reveal the writes of the execution unit that caused it. The push
//!   therefore depends on all writes up to the end of that unit.
//! - A message from a top-level PUBLISH depends only on the publisher's own writes. The publisher composed
//!   the message before sending PUBLISH, so the message cannot reveal a write that the publisher has not
//!   already made or seen.

use super::state::{CallStart, ExecutionUnit};
use crate::rejection::reveals_data;
use crate::server::Server;
use aikv_clients::client::{Client, Clients, HeldReply, PortKind};
use aikv_db::client_id::ClientIndex;
use aikv_db::command::key_specs::{KeyRef, find_keys};
use aikv_db::command::spec::{Flags, Scope};
use aikv_db::command::table::Command;
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::change_log::{ChangeKind, KeyspaceChange};
use aikv_db::keyspace::reads::ReadSet;
use aikv_db::propagation::{OtherReads, ReplOffset, ReplStream};
use aikv_db::resp::Args;

const RUNS_COMMANDS: Flags = Flags::EXEC.with(Flags::SCRIPT_RUNNER);

/// The parts of the server that holding output can access.
pub(in crate::server) struct Holds<'a> {
    pub clients: &'a mut Clients,
    pub unit: &'a mut ExecutionUnit,
    pub repl_stream: &'a ReplStream,
}

impl Server {
    #[inline]
    pub(in crate::server) fn holds(&mut self) -> Holds<'_> {
        Holds { clients: &mut self.clients, unit: &mut self.unit, repl_stream: &self.repl_stream }
    }

    /// Ends the recording of a command's reads, and returns their [`read_dependency`]. Must precede the end
    /// of the unit, which the reads can keep from being relaxed.
    #[inline]
    pub(super) fn finish_reads(
        &mut self,
        client: &Client,
        command: &Command,
        args: Option<&Args<'_>>,
    ) -> Option<ReplOffset> {
        let (stream, reads) = (&mut self.repl_stream, self.keyspace.reads());
        let dependency = read_dependency(stream, reads, client, command, args);
        // A command that runs beside a busy script must not relax the unit of that script.
        if stream.has_cache() && self.unit.depth == 1 {
            stream.relax_if_cached(reads, dependency.unwrap_or_default());
        }
        reads.end();
        dependency
    }

    /// Records the end of a write for WAIT, for the client's later output and for group commit.
    #[inline]
    pub(super) fn record_client_write(&mut self, client: &mut Client, call_start: &CallStart) {
        client.write_offset = self.repl_stream.end_offset();
        if self.repl_stream.strict_end() > call_start.repl_offset {
            self.persistence.aof.count_write(client.strict_write_offset, self.time.now.mono_ns);
            client.strict_write_offset = self.repl_stream.strict_end();
        }
    }

    /// Reads do not wait for such a change, because a restart repeats it. Otherwise, expiry would make ever
    /// more reads wait for the end of the failure.
    #[inline]
    pub(super) fn is_expiry_during_aof_failure(&self, change: &KeyspaceChange) -> bool {
        self.persistence.aof.failure().is_some()
            && matches!(change, KeyspaceChange::Key { kind: ChangeKind::Expired, .. })
    }
}

impl Holds<'_> {
    /// Holds the reply of a finished command until the offset that it depends on is durable. `read_offset` is
    /// the result of [`read_dependency`]. If it is `None`, the reply depends on the client's last write.
    pub(super) fn hold_reply(
        &mut self,
        client: &mut Client,
        command: &Command,
        read_offset: Option<ReplOffset>,
        call_start: &CallStart,
    ) {
        let start = call_start.output_offset;
        if !client.has_output_from(start) {
            return;
        }
        let wrote = has_written(self.repl_stream, command, call_start);
        let strict_end = self.repl_stream.strict_end();
        let offset = match read_offset {
            _ if wrote && strict_end > call_start.repl_offset => strict_end,
            Some(offset) => offset,
            None => client.strict_write_offset,
        };
        let wrote = if wrote { !command.has_flag(Flags::READONLY) } else { read_offset.is_none() };
        self.hold_output(client, HeldReply { output_offset: start, repl_offset: offset, wrote });
    }

    pub(crate) fn hold_output(&mut self, client: &mut Client, held: HeldReply) {
        hold_output(self.clients, self.repl_stream, client, held);
    }

    /// Holds the client's output from offset `start` on, until all writes so far are durable.
    #[cold]
    pub(crate) fn hold_behind_all_writes(&mut self, client: &mut Client, start: u64) {
        let repl_offset = self.repl_stream.strict_end();
        self.hold_output(client, HeldReply { output_offset: start, repl_offset, wrote: false });
    }

    /// Holds a push, which starts at offset `start` of the client's output, until the writes of the current
    /// execution unit are durable.
    #[cold]
    pub(crate) fn hold_push(&mut self, index: ClientIndex, start: u64) {
        self.unit.pushes_to_hold.push((index, start));
        if self.unit.depth == 0 {
            self.hold_pushes(self.repl_stream.strict_end());
        }
    }

    /// Holds all pushes recorded in the current execution unit until `offset` is durable.
    pub(crate) fn hold_pushes(&mut self, offset: ReplOffset) {
        for (index, start) in std::mem::take(&mut self.unit.pushes_to_hold) {
            if let Some(mut client) = self.clients.check_out(index) {
                self.hold_output(
                    &mut client,
                    HeldReply { output_offset: start, repl_offset: offset, wrote: false },
                );
                self.clients.check_in(client);
            }
        }
    }
}

/// Holds the client's output from `held.output_offset` on, unless `held.repl_offset` is already durable.
pub(crate) fn hold_output(clients: &mut Clients, stream: &ReplStream, client: &mut Client, held: HeldReply) {
    if stream.is_holding_replies() && held.repl_offset > stream.durable_offset() {
        clients.hold(client, held);
    }
}

/// Returns the replication offset of the last write that a command may have seen. Returns `None` if the reply
/// does not depend on the replicated state, and so needs no leader lease either. That includes commands that
/// only count keys, such as INFO, because they must work during an outage.
#[inline]
fn read_dependency(
    repl_stream: &ReplStream,
    reads: &mut ReadSet,
    client: &Client,
    command: &Command,
    args: Option<&Args<'_>>,
) -> Option<ReplOffset> {
    let spec = command.spec;
    if !(reveals_data(command)
        || reads.starts_with_lookup()
        || (client.conn.port != PortKind::Node && spec.scope == Some(Scope::Cluster)))
    {
        return None;
    }
    let end = repl_stream.strict_end();
    let is_strict_write = !repl_stream.is_pending_empty() && !repl_stream.has_cache();
    if is_strict_write || (repl_stream.durable_offset() >= end && repl_stream.is_pending_empty()) {
        return Some(end);
    }
    let has_no_trace = repl_stream.is_pending_empty() && !reads.starts_with_lookup();
    if has_no_trace && !spec.keys.is_empty() && !spec.flags.any(RUNS_COMMANDS) {
        record_declared_keys(reads, client.db, command, args);
    }
    record_keyless_read(reads, client.db, command);
    let sees_definitions = spec.keys.is_empty() || spec.flags.any(RUNS_COMMANDS | Flags::NAMES_INDEX);
    let other = if sees_definitions { OtherReads::Definitions } else { OtherReads::None };
    Some(repl_stream.read_dependency(reads, other))
}

/// A timeout looks up nothing, but reveals that the command's keys have no data.
fn record_declared_keys(reads: &ReadSet, db: usize, command: &Command, args: Option<&Args<'_>>) {
    let mut declared: Vec<KeyRef> = Vec::new();
    let Some(args) = args.filter(|args| find_keys(command.spec, args, &mut declared)) else {
        return reads.record_db(db);
    };
    for (index, _) in declared {
        reads.record(db, HashedKey::new(args.get(index)));
    }
}

/// Records that a data command without keys reads its whole database. A query, for example, can answer from
/// its index without a lookup.
#[inline]
pub(super) fn record_keyless_read(reads: &ReadSet, db: usize, command: &Command) {
    let is_keyless = command.spec.keys.is_empty() || command.has_flag(Flags::NAMES_INDEX);
    if is_keyless
        && command.spec.flags.any(Flags::READONLY | Flags::WRITE)
        && !command.spec.flags.any(RUNS_COMMANDS)
    {
        reads.record_db(db);
    }
}

/// Returns true if the command wrote data. Published messages are also propagated, but do not count.
#[inline]
pub(super) fn has_written(repl_stream: &ReplStream, command: &Command, call_start: &CallStart) -> bool {
    repl_stream.end_offset() != call_start.repl_offset && !command.has_flag(Flags::PUBSUB)
}
