//! The request path: parses a client's query buffer and runs the requests in order. `Server::begin_command`
//! and `Server::finish_command` surround every client command, including one that resumes after blocking or
//! after a busy script. All per-command cleanup belongs in `finish_unit_and_reply`, which is the part of
//! `finish_command` that the requests of a batch do not share.

use super::call::NestedOutcome;
use super::checks::any_queued;
use super::state::{CallStart, ResolvedCommand};
use crate::rejection::{Rejection, reveals_data};
use crate::server::Server;
use crate::server::crash_report::{client_activity, command_activity};
use crate::server::exec::held_replies::has_written;
use crate::server::notify::tracking::end_caching;
use crate::server::scheduler::SLICE_NS;
use aikv_clients::acl::Acl;
use aikv_clients::client::backpressure::BACKLOG_BYTES;
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::{BlockReason, Client, ClientRole, DebugMode, ReplyMode};
use aikv_collections::hash::slot_of_hash;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::{CmdError, KeyHashHint, Outcome};
use aikv_db::resp::request::RequestLimits;
use aikv_db::resp::{Args, QueryBuffer, ReplyMark};
use aikv_sys::crash::with_activity;

/// The result of processing one batch of a client's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchResult {
    /// No further request can run now.
    Done,
    /// More requests are buffered; process the client again.
    More,
}

/// Whether a request was consumed or must be retried later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestResult {
    Consumed,
    Postponed,
}

const NOT_IN_MULTI: CmdError = CmdError::new("ERR Command not allowed inside a transaction");

impl Server {
    /// Parses and runs at most one batch of a client's requests, like `processInputBuffer` in Redis.
    pub fn process_input(&mut self, index: ClientIndex) -> BatchResult {
        let Some(mut client) = self.clients.check_out(index) else { return BatchResult::Done };
        if client.role == ClientRole::Primary {
            return with_activity(&client_activity(&client), || self.process_primary_input(client));
        }
        if client.close.is_some() || client.blocked.is_some() {
            self.clients.check_in(client);
            return BatchResult::Done;
        }
        client.info.last_active_at = self.time.now.mono();
        // Take the query buffer out of the client, because the arguments borrow from the buffer.
        let mut input = std::mem::take(&mut client.query_buf);
        let limits = request_limits(&self.config, &self.acl, &client);
        input.parse(limits);
        client.buffer_stats.record_query_buffer(&input);
        let mut batch = std::mem::take(&mut self.batch);
        batch.clear();
        let start = client.output_end();
        let parsed = input.parsed_requests().len();
        with_activity(&client_activity(&client), || self.run_batch(&mut client, &mut input, &mut batch));
        let consumed = parsed - input.parsed_requests().len();
        client.pipelines.record(consumed);
        self.stats.counters.pipelines.record(consumed);
        self.stats.counters.input_events += 1;
        if std::mem::take(&mut self.unit.batch_needs_lease) {
            self.if_node(|node, ctx| node.hold_reply_without_lease(ctx, &mut client, start));
        }
        self.batch = batch;
        let is_active = client.close.is_none() && client.blocked.is_none();
        if is_active && let Some(error) = input.take_error() {
            self.protocol_error(&mut client, &error);
        }
        let more = is_active && input.has_more() && !client.is_paused();
        client.query_buf = input;
        self.clients.end_batch(&mut client);
        let is_paused = client.is_paused();
        match client.blocked.as_deref() {
            Some(BlockReason::Script) => self.scripting.store_suspended_client(client),
            _ => self.clients.check_in(client),
        }
        self.restore_from_log();
        if is_paused {
            // A slow reader stays paused until some of its output has been written. Schedule a write, because
            // an I/O thread reports its progress only when asked.
            self.clients.schedule_write(index);
        }
        if limits.unauthenticated {
            self.clients.limit_anonymous_input(index);
        }
        self.limit_unsent_output();
        // Check memory after each batch: a single loop iteration can allocate more than the guard keeps free.
        if self.memory.guard.is_due(self.time.now.mono_ns) {
            self.with_guard(|guard| guard.poll());
        }
        if more { BatchResult::More } else { BatchResult::Done }
    }

    /// Runs the parsed requests. On return, `batch` holds the resolved command of every request that ran, and
    /// possibly of some later requests.
    fn run_batch(&mut self, client: &mut Client, input: &mut QueryBuffer, batch: &mut Vec<ResolvedCommand>) {
        self.keyspace.touch_on_access = !client.flags.no_touch;
        // Once the slice is used up, the batch ends after the next command that has `Flags::YIELDS`. While a
        // search index exists, the batch ends after the next command even without that flag.
        let slice_end_ns = self.time.now.mono_ns + SLICE_NS;
        let is_slow_reader = self.clients.begin_batch(client, input, self.repl_stream.durable_offset());
        let max_output_bytes = client.reply.pending_bytes() + BACKLOG_BYTES;
        let may_stop = is_slow_reader || client.has_hung_up();
        self.budget.refresh_memory_limit();
        for at in 0.. {
            let Some((resolved, request)) = self.next_resolved(client.db, input, batch, at) else { break };
            if may_stop && let Some(command) = resolved.command {
                if client.has_abandoned(command) {
                    // The client has disconnected while this request waited, so drop the request. The later
                    // ones may depend on it, and are dropped too.
                    client.close_after_reply();
                    break;
                }
                if is_slow_reader && only_reads(client, command) {
                    self.clients.pause(client);
                    input.unget();
                    break;
                }
            }
            let args = input.args(request);
            client.locate_request(input);
            if let Some(cluster) = self.cluster.node_mut() {
                cluster
                    .routing
                    .set_first_key(resolved.hash_hint.index, slot_of_hash(resolved.hash_hint.hash) as u16);
            }
            if self.process_command(client, resolved, args, input) == RequestResult::Postponed {
                input.unget();
                break;
            }
            // Also end the batch after SCRIPT DEBUG. The debugger uses the client's socket directly, so an
            // I/O thread must release the socket first.
            let must_yield =
                client.close.is_some() || client.blocked.is_some() || client.debug != DebugMode::Off;
            // While a search index exists, any write can be slow: it may have to insert a vector into an
            // index or analyze a long text.
            let is_slice_over = self.time.now.mono_ns >= slice_end_ns
                && (!self.search.is_empty()
                    || resolved.command.is_some_and(|command| command.has_flag(Flags::YIELDS)));
            if self.clients.has_enough_output(client, max_output_bytes) {
                client.delay_requests();
                break;
            }
            if must_yield || is_slice_over {
                break;
            }
        }
    }

    /// Runs, rejects, queues or postpones one request, like `processCommand` in Redis.
    #[inline]
    fn process_command(
        &mut self,
        client: &mut Client,
        resolved: ResolvedCommand,
        args: Args<'_>,
        pipeline: &QueryBuffer,
    ) -> RequestResult {
        client.last_command = resolved.command;
        let command = match resolved.command {
            Some(command) if command.is_runnable(&args) => command,
            _ => return self.reject_invalid_command(client, resolved.command, args),
        };
        // A script can declare flags, such as `no-writes`. Only admission checks and transactions need them.
        let needs_flags = self.has_active_checks(client) || client.multi.is_some();
        let command = if command.has_flag(Flags::SCRIPT_RUNNER) && needs_flags {
            self.scripting.script_variant(command, &args)
        } else {
            command
        };
        let admitted = self.admit(client, command, &args);
        self.flush_pending_pushes(client);
        match admitted {
            Ok(()) => {}
            Err(Rejection::Error(error)) => {
                let start = client.output_end();
                let processed = self.reject_command(client, Some(command), args, &error);
                if self.cluster.node().is_some_and(|node| !node.topology().migrating.is_empty()) {
                    // The error may be a redirect, which reveals that this node has deleted a migrated key.
                    self.holds().hold_behind_all_writes(client, start);
                }
                self.unit.batch_needs_lease |= reveals_data(command);
                return processed;
            }
            Err(Rejection::Disconnect(error)) => {
                client.close_after_reply();
                return self.reject_command(client, Some(command), args, &error);
            }
            Err(Rejection::Wait(cause)) => return self.postpone(client, cause),
        }
        if resolved.may_be_cold
            && let Some(cause) = self.cold_values().prepare_request(client, command, args, pipeline)
        {
            return self.postpone(client, cause);
        }
        if client.multi.is_some() {
            if !command.has_flag(Flags::IMMEDIATE_IN_MULTI) {
                return self.queue_command(client, command, args, resolved.hash_hint);
            }
            // Restart the timer, so that the slow log does not charge the queuing to EXEC or to its first
            // command.
            self.time.refresh();
        }
        if command.has_flag(Flags::TOUCHES_ARBITRARY_KEYS) {
            self.unit.is_pipelined = pipeline.has_more();
        }
        let call_start = self.begin_command(client);
        let result = self.call_for_client(client, command, args, resolved.hash_hint);
        if self.finish_unit_and_reply(client, command, Some(&args), call_start) {
            self.unit.batch_needs_lease = true;
        }
        result
    }

    /// Queues a command for EXEC.
    fn queue_command(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hash_hint: KeyHashHint,
    ) -> RequestResult {
        if command.has_flag(Flags::NO_MULTI) || (command.spec.changes_role && self.config.is_ha_mode()) {
            return self.reject_command(client, Some(command), args, &NOT_IN_MULTI);
        }
        client.complete_request();
        let mark = client.reply.mark();
        let multi = client.multi.as_mut().expect("a transaction is open");
        // EXEC will fail, so an aborted transaction need not store its commands.
        if !multi.aborted {
            multi.queue.push(command, &args, hash_hint);
        }
        client.reply.raw(b"+QUEUED\r\n");
        if client.reply_mode != ReplyMode::On {
            self.suppress_reply(client, mark);
        }
        RequestResult::Consumed
    }

    // ---- Before and after each client command ----

    /// Starts a client's command in a new execution unit.
    #[inline]
    pub(crate) fn begin_command(&mut self, client: &Client) -> CallStart {
        let call_start = self.resume_command(client);
        self.enter_unit();
        let is_replica_client = self.lifecycle.is_replica() && client.role == ClientRole::Normal;
        if client.conn.is_reader() || (is_replica_client && self.config.has_consistent_reads()) {
            self.use_leader_time();
        }
        if self.repl_stream.is_holding_replies() {
            self.keyspace.reads().begin();
        }
        call_start
    }

    /// Starts a client's command in the execution unit that is already open. Used to resume a busy script.
    #[inline]
    pub(crate) fn resume_command(&mut self, client: &Client) -> CallStart {
        CallStart {
            mark: client.reply.mark(),
            output_offset: client.output_end(),
            repl_offset: self.repl_stream.end_offset(),
            outer_client_id: std::mem::replace(&mut self.unit.client_id, client.id),
            reply_mode: client.reply_mode,
        }
    }

    /// Finishes a client's command: leaves the execution unit, applies CLIENT REPLY, ends CLIENT CACHING,
    /// holds the reply if the writes that it depends on are not durable yet, and appends pending pushes. If
    /// the client is blocked, this function still leaves the unit, but the reply is handled when the client
    /// is unblocked. If `args` is `None`, the reply depends on the client's last write. A cluster primary
    /// without a leader lease also holds every reply that depends on data.
    #[inline]
    pub(crate) fn finish_command(
        &mut self,
        client: &mut Client,
        command: &Command,
        args: Option<&Args<'_>>,
        call_start: CallStart,
    ) {
        let start = call_start.output_offset;
        if self.finish_unit_and_reply(client, command, args, call_start) {
            self.if_node(|node, ctx| node.hold_reply_without_lease(ctx, client, start));
        }
    }

    /// Does all of [`Server::finish_command`] except for checking that this node still holds its leader
    /// lease. Returns true if the reply needs that check. The check reads a clock, so the requests of a batch
    /// share one.
    #[inline(always)]
    #[must_use]
    fn finish_unit_and_reply(
        &mut self,
        client: &mut Client,
        command: &Command,
        args: Option<&Args<'_>>,
        mut call_start: CallStart,
    ) -> bool {
        // Find the writes that this command has seen before leaving the unit. Leaving it can run the commands
        // of blocked clients, which overwrite the record of the keys that were read.
        let dependency = if self.repl_stream.is_holding_replies() {
            self.finish_reads(client, command, args)
        } else {
            None
        };
        if self.unit.interruption().is_some() && self.try_undo_unit(client, command, args, &call_start) {
            return false;
        }
        match args {
            // The search indexes process the writes at the end of the unit. If that crashes, the crash report
            // should still name this command.
            Some(args) if !self.search.is_empty() => {
                with_activity(&command_activity(client, command, args), || self.leave_unit());
            }
            _ => self.leave_unit(),
        }
        self.unit.client_id = call_start.outer_client_id;
        if self.persistence.aof.failure().is_some() && command.has_flag(Flags::READONLY) {
            // A read that has expired a key does not wait for the end of the failure.
            call_start.repl_offset = self.repl_stream.end_offset();
        }
        if has_written(&self.repl_stream, command, &call_start) {
            self.record_client_write(client, &call_start);
        }
        // A large read blocks its client while another thread writes the reply. But the read has already
        // chosen its data, so its future reply is held like a finished one.
        if client.blocked.is_none() {
            client.complete_request();
        } else if !client.awaits_large_read() {
            self.defer_reply(client, &call_start);
            return false;
        }
        if client.reply_mode != ReplyMode::On {
            // Subscription confirmations are pushes, which CLIENT REPLY does not suppress. Inside a
            // transaction, it does not affect the replies before it.
            let is_exempt = command.has_flag(Flags::PUSH_REPLY)
                || (command.has_flag(Flags::EXEC) && call_start.reply_mode == ReplyMode::On);
            let is_kept = is_exempt && client.reply_mode != ReplyMode::Replica;
            let mark = if is_kept { client.reply.mark() } else { call_start.mark };
            self.suppress_reply(client, mark);
        }
        if client.flags.is_tracking {
            end_caching(&mut self.tracking, client, Some(command));
        }
        if self.repl_stream.is_holding_replies() {
            self.holds().hold_reply(
                client,
                command,
                args.map(|_| dependency.unwrap_or_default()),
                &call_start,
            );
        }
        self.flush_pending_pushes(client);
        dependency.is_some()
    }

    /// Handles a command that has blocked and will complete its reply later. If replies are off, any partial
    /// reply is dropped.
    #[cold]
    pub(crate) fn defer_reply(&mut self, client: &mut Client, call_start: &CallStart) {
        if client.reply_mode != ReplyMode::On {
            client.reply.rewind(call_start.mark);
        }
        // A suspended script, or the EXEC around it, may have written part of a reply. A push must not be
        // inserted in the middle of that reply.
        if !matches!(client.blocked.as_deref(), Some(BlockReason::Script)) {
            self.flush_pending_pushes(client);
        }
    }

    /// Drops the reply written since `mark`, for CLIENT REPLY OFF and SKIP. Also used for replicas, which
    /// would mistake a reply for the replication stream.
    #[cold]
    pub(super) fn suppress_reply(&mut self, client: &mut Client, mark: ReplyMark) {
        if client.reply_mode == ReplyMode::Replica && client.reply.wrote_since(mark) {
            self.with_primary(|primary| primary.disconnect_replica_after_reply(client, mark));
        }
        client.reply.rewind(mark);
        client.reply_mode = client.reply_mode.after_command();
    }

    // ---- Transactions ----

    /// Runs the queued commands of a transaction. If one of them is a script that gets suspended, the rest of
    /// the queue is saved and runs when the script has finished.
    pub(crate) fn exec_queue(&mut self, client: &mut Client, mut queue: MultiQueue) -> Outcome {
        while let Some((command, args, hash_hint)) = queue.take_next() {
            // Cluster mode hashes keys differently, and may have been enabled since the command was queued.
            let hash_hint =
                if self.cluster.is_sharded(&self.config) { KeyHashHint::default() } else { hash_hint };
            let mark = client.reply.mark();
            match self.admit_queued(client, command, &args) {
                Err(Rejection::Error(error)) => self.reply_error(client, &error),
                _ => {
                    if self.call_non_blocking(client, command, args, hash_hint) == NestedOutcome::Suspended {
                        self.scripting.suspend_queue(queue);
                        return Outcome::Suspend;
                    }
                }
            }
            // In a replay, the replies can be far larger than the commands, and a script never held them all.
            if (client.role.is_replaying() && !client.reply.is_error_since(mark))
                || (client.reply_mode == ReplyMode::Off && !command.has_flag(Flags::PUSH_REPLY))
            {
                client.reply.rewind(mark);
            }
            self.clients.drop_excess_output(client);
        }
        if self.unit.interruption().is_some() {
            let db = self.limits().transaction_db();
            self.record_stopped_transaction(db, &queue);
        }
        self.scripting.spare_queue = queue.recycle();
        self.limits().end_nested_commands(client);
        Outcome::Done
    }
}

/// Returns true if running `command` now reads data and changes none.
#[cold]
fn only_reads(client: &Client, command: &Command) -> bool {
    let may_write =
        |queued: &Command| queued.spec.flags.any(Flags::WRITE | Flags::MAY_REPLICATE | Flags::SCRIPT_RUNNER);
    match client.multi {
        Some(_) => command.has_flag(Flags::EXEC) && !any_queued(client, command, may_write),
        None => command.has_flag(Flags::READONLY),
    }
}

fn request_limits(config: &Config, acl: &Acl, client: &Client) -> RequestLimits {
    RequestLimits {
        bulk_bytes_max: config.proto_max_bulk_len as u64,
        unauthenticated: client.needs_auth(acl),
    }
}
