//! Command execution. Every command runs through [`Server::call`], whether it comes from a client, a
//! transaction, a script, the AOF or a primary.

use super::blocking;
use super::held_replies::record_keyless_read;
use super::limits::UnitUsage;
use super::request::RequestResult;
use crate::server::Server;
use crate::server::ServerCtx;
use crate::server::crash_report::command_activity;
use aikv_clients::client::{AdmissionFlags, Client, ClientRole};
use aikv_db::command::spec::{Acl, Flags};
use aikv_db::command::table::{Command, Handler};
use aikv_db::command::{CmdError, CmdResult, Ctx, KeyHashHint, Outcome, Propagate};
use aikv_db::resp::{Args, ReplyMark};
use aikv_sys::crash::with_activity;

/// The result of a command inside a transaction or script.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NestedOutcome {
    Done,
    /// The command is a script that exceeded `busy-reply-threshold` and resumes later.
    Suspended,
}

impl Server {
    /// Runs a command's handler, then updates statistics, tracking and propagation, like `call` in Redis. The
    /// reply is appended to the client's output buffer; an error replaces any partial reply. Must be called
    /// inside an execution unit.
    ///
    /// The command's duration starts at the cached time, which saves a clock read. Any long step between two
    /// commands must therefore refresh that time.
    #[inline]
    pub(crate) fn call(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hash_hint: KeyHashHint,
    ) -> Outcome {
        let max_reply_bytes = self.limits().begin_top_level_command(client, command);
        self.call_within_budget(client, command, args, hash_hint, max_reply_bytes)
    }

    /// Does the work of [`Server::call`], after the caller has prepared the request budget (see `limits`).
    #[inline]
    fn call_within_budget(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hash_hint: KeyHashHint,
        max_reply_bytes: usize,
    ) -> Outcome {
        debug_assert!(self.unit.depth > 0, "commands run inside a unit");
        if self.has_renamed_commands && self.cluster.is_enabled() && command.is_renamed_in(&args) {
            return call_by_original_name(self, client, command, args, max_reply_bytes);
        }
        let mark = client.reply.mark();
        let dirty = self.keyspace.changes.dirty();
        self.unit.atomic |= !command.has_flag(Flags::TOUCHES_ARBITRARY_KEYS);
        let start_ns = self.time.now.mono_ns;
        let (mut result, propagate) = with_activity(&command_activity(client, command, &args), || {
            self.run_handler(client, command, args, hash_hint)
        });
        self.enforce_budget(client, command, mark, max_reply_bytes, &mut result);
        self.time.refresh();
        let outcome = self.finish_call(client, command, args, mark, start_ns, result);
        if client.flags.is_tracking {
            self.track_reads(command, args);
        }
        let changed = self.keyspace.changes.dirty() != dirty
            || matches!(propagate, Propagate::Always | Propagate::AlwaysAs(_));
        if changed {
            // Skip EXEC and scripts, because the time of their commands has already been added.
            if !command.spec.flags.any(Flags::EXEC | Flags::SCRIPT_RUNNER) {
                self.unit.write_ns += self.time.now.mono_ns - start_ns;
            }
            client.mark_write_reply();
            self.propagate_change(client.db, command, args, propagate);
            if command.has_flag(Flags::LOGS_CALLER) {
                self.record_destruction(client, command, args, self.keyspace.changes.dirty() - dirty);
            }
        } else if command.has_flag(Flags::LOGS_CALLER) {
            self.record_started_destruction(client, command, args, &outcome);
        }
        outcome
    }

    /// Passes a command that has changed the dataset to the AOF and the replicas.
    #[inline(always)]
    pub(super) fn propagate_change(
        &mut self,
        db: usize,
        command: &'static Command,
        args: Args<'_>,
        propagate: Propagate,
    ) {
        if self.keyspace.is_propagating() && !self.unit.propagation_disabled {
            self.repl_stream.propagate(&mut self.keyspace.changes, db, command, args, propagate);
        } else if self.is_writable_replica() && !self.lifecycle.is_applying() {
            self.replication.has_local_writes = true;
        } else if self.unit.propagation_disabled {
            self.unit_undo.record_unlogged_write(&self.persistence.aof.rewrite);
        }
    }

    /// Counts a completed call and writes its error reply, if any. A blocked command, a task, a large read or
    /// a suspended script is counted when it completes.
    #[inline(always)]
    pub(crate) fn finish_call(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        mark: ReplyMark,
        start_ns: u64,
        result: CmdResult,
    ) -> Outcome {
        let ns = self.time.now.mono_ns - start_ns;
        self.unit.command_ns += ns;
        match &result {
            Ok(Outcome::Block(_) | Outcome::Continue(_) | Outcome::Defer(_)) => {}
            Ok(Outcome::Suspend) => self.scripting.push_suspended_call(command, args, mark, start_ns),
            _ => self.count_call(client, command, args, mark, ns),
        }
        match result {
            Ok(outcome) => outcome,
            Err(error) => {
                client.reply.discard_since(mark);
                self.stats.commands.record_failure(command.id);
                self.reply_error(client, &error);
                Outcome::Done
            }
        }
    }

    /// Updates the statistics and the slow log for a completed call.
    #[inline(always)]
    pub(super) fn count_call(
        &mut self,
        client: &Client,
        command: &Command,
        args: Args<'_>,
        mark: ReplyMark,
        ns: u64,
    ) {
        if client.role == ClientRole::Internal {
            return;
        }
        self.stats.commands.record_call(command.id, ns, self.config.latency_tracking);
        self.unit.commands += 1;
        if ns >= self.slow_threshold_ns {
            self.call_stats().record_call_details(client, command, args, mark, ns);
        }
    }

    #[inline]
    fn run_handler(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hash_hint: KeyHashHint,
    ) -> (CmdResult, Propagate) {
        match command.handler {
            Handler::Data(run) => {
                let is_restricted = client.active_checks().contains(AdmissionFlags::ACL);
                let reads_all_keys = !(is_restricted && command.has_flag(Flags::READS_OTHER_KEYS))
                    || client.can_read_any_key(&client.acl_request(
                        command,
                        args,
                        self.keyspace.databases(),
                        &self.config,
                    ));
                let is_filtered =
                    is_restricted && command.has_flag(Flags::LISTS_KEYS) && self.config.acl_strict_keys;
                let readable_keys = if is_filtered { client.readable_keys() } else { None };
                let mut ctx = Ctx::new(
                    &mut self.keyspace,
                    &mut self.search,
                    client.db,
                    args,
                    &mut client.reply,
                    &self.config,
                    &self.budget,
                    command.spec.name,
                );
                ctx.hash_hint = hash_hint;
                ctx.reads_all_keys = reads_all_keys;
                ctx.readable_keys = readable_keys.as_ref();
                ctx.in_script = client.role == ClientRole::Script;
                ctx.may_defer = !self.unit.deny_blocking;
                ctx.is_pipelined = self.unit.is_pipelined;
                ctx.is_applying = self.budget.is_exempt();
                ctx.follows_write = self.unit.usage.as_ref().is_some_and(UnitUsage::has_written);
                let result = ctx.run(command, run);
                (result, ctx.propagate)
            }
            Handler::Server(function) | Handler::Script(function, _) => {
                if command.acl.has(Acl::SCRIPTING) && !self.scripting.scripts.is_running() {
                    self.limits().begin_script_budget(client);
                    self.scripting.limit_heap(&self.budget, &self.config);
                }
                let run = self.handlers[usize::from(function)];
                let mut ctx =
                    ServerCtx { server: self, client, args, command, propagate: Propagate::Verbatim };
                let result = run(&mut ctx);
                (result, ctx.propagate)
            }
            Handler::Container => unreachable!("container commands are rejected earlier"),
        }
    }

    /// Runs a top-level command of a connected client, and blocks the client if the command requests it.
    #[inline]
    pub(super) fn call_for_client(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hash_hint: KeyHashHint,
    ) -> RequestResult {
        let outcome = if self.cluster.is_cluster_wide(&self.config, command) {
            self.call_cluster_wide(client, command, args)
        } else {
            self.call(client, command, args, hash_hint)
        };
        match outcome {
            Outcome::Done => {}
            Outcome::Block(on) => self.block_on_keys(client, command, args.to_owned(), *on),
            Outcome::Suspend => self.suspend(client),
            Outcome::FreeThenReply(garbage) => self.free_then_reply(client, *garbage),
            Outcome::Continue(task) => self.start_task(client, command, args, *task),
            Outcome::Defer(read) => {
                if self.start_large_read(client, command, args, *read) == RequestResult::Postponed {
                    return RequestResult::Postponed;
                }
            }
        }
        if self.clients.has_monitors() {
            self.notifier().feed_monitors(client, command, args);
        }
        RequestResult::Consumed
    }

    /// Runs a command inside a transaction or script, where a blocking command replies immediately as if it
    /// had timed out.
    pub(crate) fn call_non_blocking(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hash_hint: KeyHashHint,
    ) -> NestedOutcome {
        self.wait_for_readers(command);
        record_keyless_read(self.keyspace.reads(), client.db, command);
        let max_reply_bytes = match self.limits().begin_nested_command(client, command, &args) {
            Ok(bytes) => bytes,
            Err(limit) => {
                self.stats.commands.record_rejection(command.id);
                self.reply_error(client, &limit.into());
                return NestedOutcome::Done;
            }
        };
        let outer = std::mem::replace(&mut self.unit.deny_blocking, true);
        let outcome = self.call_within_budget(client, command, args, hash_hint, max_reply_bytes);
        self.unit.deny_blocking = outer;
        match outcome {
            Outcome::Done => {}
            Outcome::Block(on) => {
                // Drop the payload explicitly. If every arm moves its payload out, the compiler need not call
                // the destructor of `Outcome` after the match.
                drop(on);
                blocking::write_would_block_reply(client, command.spec.on_timeout);
                self.count_call(client, command, args, client.reply.mark(), 0);
            }
            Outcome::FreeThenReply(garbage) => {
                // The client cannot block here, but a command such as FLUSHALL SYNC must free the memory
                // before it replies. Free the memory inline, as Redis does.
                drop(garbage);
                client.reply.ok();
            }
            Outcome::Continue(task) => self.complete_task(client, command, args, *task, max_reply_bytes),
            Outcome::Suspend => return NestedOutcome::Suspended,
            Outcome::Defer(_read) => unreachable!("a nested command may not defer"),
        }
        self.maybe_drain_changes();
        if self.clients.has_monitors() {
            self.notifier().feed_monitors(client, command, args);
        }
        NestedOutcome::Done
    }

    /// Writes an error reply and counts it for INFO errorstats.
    pub(crate) fn reply_error(&mut self, client: &mut Client, error: &CmdError) {
        client.reply.error(error.as_bytes());
        if !error.is_counted() {
            self.stats.count_error(error.code());
        }
    }
}

/// Runs a renamed command on a cluster node. Handlers copy the name into what they propagate, and a log with
/// that name would halt each node whose `rename-command` differs, now or after a restart.
#[cold]
#[inline(never)]
fn call_by_original_name(
    server: &mut Server,
    client: &mut Client,
    command: &'static Command,
    args: Args<'_>,
    max_reply_bytes: usize,
) -> Outcome {
    let args = command.with_original_name(&args);
    server.call_within_budget(client, command, args.as_args(), KeyHashHint::default(), max_reply_bytes)
}
