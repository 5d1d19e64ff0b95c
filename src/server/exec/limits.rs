//! Applies the request budget (`aikv_db::budget`) to every command: limits its reply, and turns an exceeded
//! limit into an error. A large write is admitted only if its copies fit. A transaction or script that has
//! written is stopped only to save the process, after ten times the usual work, or by a limit that the
//! operator has set. `server::unit_undo` handles its writes. See `docs/design/memory-guard.md`.

use super::state::ExecutionUnit;
use crate::lifecycle::Lifecycle;
use crate::rejection::{Rejection, queued_commands};
use crate::server::Server;
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::{AdmissionFlags, Client, ClientRole, Clients, CloseMode, ReplyMode};
use aikv_config::Config;
use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::key_specs::find_keys;
use aikv_db::command::spec::{Flags, access};
use aikv_db::command::table::Command;
use aikv_db::command::{CmdError, CmdResult};
use aikv_db::keyspace::room::PropagatedCopies;
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::propagation::ReplStream;
use aikv_db::resp::{Args, ReplyMark, request_len};
use aikv_db::stats::Stats;
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::alloc::thresholds::GUARANTEED_BYTES;
use aikv_sys::alloc::{self, headroom};
use aikv_sys::background::Background;
use aikv_sys::log;
use std::collections::HashMap;

/// Under `request-memory-limit`, a transaction gets this many extra bytes for each byte that it has queued.
/// The extra bytes cover storing and propagating its writes.
const FREE_BYTES_PER_QUEUED_BYTE: usize = 16;
/// The header of a stored argument, and its place in a table.
const STORED_ARG_OVERHEAD_BYTES: usize = 16;
/// The allocator rounds a large block up by more than this, but the further pages are never written, and so
/// never become resident.
const MAX_ROUNDING_BYTES: usize = 16 << 10;
/// A command of a transaction or script is checked in advance if its arguments are larger than this.
const UNCHECKED_ARG_BYTES: usize = 16 << 10;
/// The multiple of the default work limit that applies after the first write, because a stop costs a reload.
const WORK_FACTOR_AFTER_WRITE: usize = 10;

/// The error that a script gets if the reply to one of its writes is too large. In the same situation, a
/// normal client is disconnected.
const REPLY_DROPPED: CmdError =
    CmdError::new("ERR the command was executed, but its reply is larger than request-memory-limit allows");

/// The stop of a transaction or script that has written.
#[derive(Clone, Copy)]
pub(crate) struct Interruption {
    pub limit: Exceeded,
    /// True if the operator has set the limit. Such a stop is not undone.
    pub is_configured: bool,
}

impl Interruption {
    /// Returns the reason and the remedy, for the server log.
    pub(crate) fn cause(self) -> &'static str {
        match self.limit {
            Exceeded::Work => "it reached request-work-limit. Raise the limit",
            _ if self.is_configured => "it reached a memory limit. Raise the option in its error",
            _ => "it would have exhausted the memory of this machine or container. Add memory",
        }
    }
}

/// Tracks a transaction or script for the request budget. The first three fields are the server's counters at
/// its start, from which its growth and its writes are derived.
#[derive(Clone, Copy)]
pub(super) struct UnitUsage {
    counted_bytes: usize,
    cold_savings_bytes: isize,
    dirty: u64,
    /// The size of a transaction's queued commands.
    transaction_bytes: usize,
    /// The database that was selected when a transaction started.
    transaction_db: usize,
    /// The unused capacity of the query buffer and the transaction's queue.
    spare_input_bytes: usize,
    /// Whether the unit had changed the dataset when its current command started.
    has_written: bool,
    /// The limit that the unit has reached. All further commands fail, so that its effects have no gaps.
    stopped_by: Option<Exceeded>,
    /// Set if the unit had written when it was stopped.
    interruption: Option<Interruption>,
}

impl UnitUsage {
    #[inline]
    pub(super) fn has_written(&self) -> bool {
        self.has_written
    }

    #[inline]
    pub(super) fn interruption(&self) -> Option<Interruption> {
        self.interruption
    }
}

/// The parts of the server that the request budget can access.
pub(in crate::server) struct RequestLimiter<'a> {
    budget: &'a mut Budget,
    unit: &'a mut ExecutionUnit,
    keyspace: &'a mut Keyspace,
    clients: &'a mut Clients,
    stats: &'a mut Stats,
    repl_stream: &'a ReplStream,
    background: &'a Background,
    lifecycle: &'a Lifecycle,
    config: &'a Config,
    active_checks: &'a AdmissionFlags,
}

impl Server {
    #[inline(always)]
    pub(in crate::server) fn limits(&mut self) -> RequestLimiter<'_> {
        RequestLimiter {
            budget: &mut self.budget,
            unit: &mut self.unit,
            keyspace: &mut self.keyspace,
            clients: &mut self.clients,
            stats: &mut self.stats,
            repl_stream: &self.repl_stream,
            background: &self.background,
            lifecycle: &self.lifecycle,
            config: &self.config,
            active_checks: &self.active_checks,
        }
    }

    /// Removes the limit that [`RequestLimiter::limit_reply`] set, and replaces `result` with an error if
    /// the command exceeded the budget. `max_bytes` is the value that `limit_reply` returned.
    #[inline]
    pub(super) fn enforce_budget(
        &mut self,
        client: &mut Client,
        command: &Command,
        mark: ReplyMark,
        max_bytes: usize,
        result: &mut CmdResult,
    ) {
        if client.reply.is_full() || client.reply.shared_bytes() > max_bytes || self.budget.status().is_err()
        {
            self.limits().handle_exceeded_budget(client, command, mark, max_bytes, result);
        }
        client.reply.remove_limit();
    }
}

/// The admission check for a client with much input. Refuses a command or transaction whose copies do not
/// fit, before it writes.
pub(super) fn check_large_request(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    let mut limits = server.limits();
    let queue = queued_commands(client, command);
    let bytes = match queue {
        Some(queue) => queue.iter().map(|(command, args)| limits.copy_bytes(command, &args)).sum(),
        None if client.multi.is_some() => queuing_bytes(args),
        None => limits.copy_bytes(command, args),
    };
    limits.update_exemption(client);
    if headroom::is_small(bytes) || limits.budget.is_exempt() {
        return Ok(());
    }
    let spare_bytes = client.spare_input_bytes() + queue.map_or(0, MultiQueue::spare_bytes);
    let request = headroom::Request { has_written: false, spare_bytes, owed_bytes: 0 };
    if limits.try_make_fit(request, bytes) { Ok(()) } else { Err(Rejection::Error(Exceeded::Memory.into())) }
}

/// Returns the memory that queuing a command takes. The queue shares the buffers of big arguments.
fn queuing_bytes(args: &Args<'_>) -> usize {
    let shared_bytes: usize = (0..args.len()).filter_map(|at| args.blob(at)).map(|blob| blob.len()).sum();
    args.bytes() - shared_bytes
}

/// Estimates the memory that a command's arguments take in the keyspace, or those of a script in its heap.
fn stored_bytes(command: &Command, args: &Args<'_>) -> usize {
    if !command.spec.flags.any(Flags::DENYOOM | Flags::SCRIPT_RUNNER) {
        return 0;
    }
    let is_adopted = |at: usize| command.has_flag(Flags::ADOPTS_BLOBS) && args.blob(at).is_some();
    (1..args.len()).filter(|at| !is_adopted(*at)).map(|at| stored_arg_bytes(args[at].len())).sum()
}

fn stored_arg_bytes(len: usize) -> usize {
    let block_bytes = len + STORED_ARG_OVERHEAD_BYTES;
    alloc::size_class(block_bytes).min(block_bytes + MAX_ROUNDING_BYTES)
}

/// Returns true if the command's arguments are copied into the replication stream. Those of a script are not,
/// and each command that it calls has its own check.
pub(super) fn is_propagated(command: &Command) -> bool {
    command.spec.flags.any(Flags::WRITE | Flags::MAY_REPLICATE) && !command.has_flag(Flags::SCRIPT_RUNNER)
}

impl RequestLimiter<'_> {
    /// Estimates the memory that a command allocates to store and propagate its arguments.
    fn copy_bytes(&self, command: &Command, args: &Args<'_>) -> usize {
        let propagation_bytes = if is_propagated(command) { self.propagation_bytes(args) } else { 0 };
        stored_bytes(command, args) + propagation_bytes
    }

    /// Returns the memory that propagating a command takes.
    pub(crate) fn propagation_bytes(&self, args: &Args<'_>) -> usize {
        PropagatedCopies::of(self.keyspace, self.has_written()).verbatim() * request_len(args.iter())
    }

    /// Returns true if `request` can allocate `bytes`. If necessary, waits for other threads to free memory.
    #[cold]
    fn try_make_fit(&mut self, request: headroom::Request, bytes: usize) -> bool {
        if request.can_allocate(bytes) {
            return true;
        }
        if self.background.pending_objects() > 0 && !aikv_sys::fork::in_child() {
            self.background.wait_freed();
        }
        if bytes <= request.headroom_bytes() + RetainedMemory::total_bytes() {
            self.keyspace.wait_for_headroom(request, bytes);
        }
        request.can_allocate(bytes)
    }

    /// Exempts the client's commands from the limits if they come from the AOF, a primary or an import
    /// source. Such commands were already accepted when they first ran.
    #[inline(always)]
    pub(crate) fn update_exemption(&mut self, client: &Client) {
        self.budget.set_exempt(
            self.active_checks.contains(AdmissionFlags::LOADING)
                || self.lifecycle.is_applying()
                || client.role.is_replaying()
                || (client.flags.is_import_source && self.active_checks.contains(AdmissionFlags::IMPORT)),
        );
    }

    /// Prepares the budget for a command that is not part of a transaction or script. Returns the result of
    /// [`RequestLimiter::limit_reply`].
    #[inline(always)]
    pub(super) fn begin_top_level_command(&mut self, client: &mut Client, command: &Command) -> usize {
        self.update_exemption(client);
        if client.role.is_replaying() {
            // The reply is discarded, so it needs no limit.
            return usize::MAX;
        }
        self.limit_reply(client, command, self.budget.memory_limit())
    }

    /// Returns the state of the running transaction or script. The first call in a unit starts it.
    #[inline]
    fn usage(&mut self) -> &mut UnitUsage {
        self.unit.usage.get_or_insert_with(|| UnitUsage {
            counted_bytes: self.budget.counted_bytes(),
            cold_savings_bytes: self.keyspace.cold_savings_bytes(),
            dirty: self.keyspace.changes.dirty(),
            transaction_bytes: 0,
            transaction_db: 0,
            spare_input_bytes: 0,
            has_written: false,
            stopped_by: None,
            interruption: None,
        })
    }

    /// Records the size of a transaction's queue when EXEC starts.
    pub(crate) fn begin_transaction_budget(&mut self, client: &Client, queue: &MultiQueue) {
        let usage = self.usage();
        usage.transaction_bytes = queue.used_bytes();
        usage.spare_input_bytes = client.spare_input_bytes() + queue.spare_bytes();
        usage.transaction_db = client.db;
    }

    /// Returns false if a transaction would pad strings beyond the memory that it can get, as with a mistyped
    /// offset of SETBIT. The estimate is a lower bound, unless a key has another type.
    pub(crate) fn has_room_for_padding(&mut self, client: &Client, queue: &MultiQueue) -> bool {
        let len_max = self.config.proto_max_bulk_len;
        let padded_len = |command: &Command, args: &Args<'_>| (command.spec.padded_len?)(args, len_max);
        // A script, or a command such as FLUSHALL or SELECT, makes all later sizes unknown.
        let known = queue.iter().take_while(|(command, _)| {
            !command.spec.keys.is_empty() && !command.has_flag(Flags::SCRIPT_RUNNER)
        });
        if self.budget.is_exempt()
            || queue.iter().all(|(command, args)| padded_len(command, &args).is_none_or(headroom::is_small))
        {
            return true;
        }
        let (mut lens, mut total_bytes, mut peak_bytes) = (HashMap::new(), 0usize, 0);
        for (command, args) in known {
            let mut keys = Vec::new();
            find_keys(command.spec, &args, &mut keys);
            for (at, flags) in keys {
                let len = lens.entry(args.get(at)).or_insert(0);
                let is_freed = flags & (access::DELETE | access::OW) != 0;
                let new_len = if is_freed { 0 } else { padded_len(command, &args).unwrap_or(0).max(*len) };
                total_bytes = total_bytes.saturating_sub(*len).saturating_add(new_len);
                (*len, peak_bytes) = (new_len, total_bytes.max(peak_bytes));
            }
        }
        // Each value that the transaction names may be a padded string already, or be deleted before.
        let values = lens.keys().filter_map(|key| self.keyspace.peek(client.db, HashedKey::new(key)));
        let bytes = peak_bytes.saturating_sub(values.map(|value| value.memory_bytes()).sum());
        let spare_bytes = client.spare_input_bytes() + queue.spare_bytes();
        let request = headroom::Request { has_written: true, spare_bytes, owed_bytes: 0 };
        match self.budget.configured_memory_limit() {
            Some(limit) => bytes.saturating_sub(queue.used_bytes() * FREE_BYTES_PER_QUEUED_BYTE) <= limit,
            None => headroom::is_small(bytes) || self.try_make_fit(request, bytes),
        }
    }

    /// Returns the database that was selected when the running transaction started.
    pub(super) fn transaction_db(&mut self) -> usize {
        self.usage().transaction_db
    }

    /// Starts a scripting command, so that its heap counts toward the unit.
    pub(super) fn begin_script_budget(&mut self, client: &Client) {
        let usage = self.usage();
        usage.spare_input_bytes = usage.spare_input_bytes.max(client.spare_input_bytes());
    }

    /// Ends the commands of a transaction or script, whose reply is now complete.
    #[inline]
    pub(crate) fn end_nested_commands(&mut self, client: &mut Client) {
        headroom::set_request(headroom::Request::default());
        if self.has_written() {
            client.mark_write_reply();
        }
    }

    /// Returns true if the running transaction or script has changed the dataset.
    #[inline]
    pub(crate) fn has_written(&self) -> bool {
        self.unit.usage.as_ref().is_some_and(|usage| usage.dirty != self.keyspace.changes.dirty())
    }

    /// Checks that a script may copy `bytes` of arguments for a command, and stops it otherwise.
    #[inline]
    pub(crate) fn reserve_script_args(&mut self, client: &Client, bytes: usize) -> Result<(), Exceeded> {
        if bytes <= UNCHECKED_ARG_BYTES { Ok(()) } else { self.reserve(client, bytes).map(drop) }
    }

    /// Returns the bytes that a transaction or script has left, and stops it unless those exceed `bytes`.
    #[inline]
    fn reserve(&mut self, client: &Client, bytes: usize) -> Result<usize, Exceeded> {
        if let Some(limit) = self.usage().stopped_by {
            return Err(limit);
        }
        let left = self.make_room(client, bytes);
        if left > bytes { Ok(left) } else { Err(self.stop_unit(Exceeded::Memory)) }
    }

    /// Returns the bytes that a transaction or script has left, after an attempt to make `bytes` fit.
    #[inline]
    fn make_room(&mut self, client: &Client, bytes: usize) -> usize {
        let mut left = self.memory_left_for(client);
        if left / 2 < bytes + GUARANTEED_BYTES && self.budget.configured_memory_limit().is_none() {
            self.try_make_fit(headroom::Request::running(), bytes + GUARANTEED_BYTES);
            left = self.memory_left_for(client);
        }
        left
    }

    /// Returns true if the operator has set the option of `limit`.
    #[inline]
    fn is_configured(&self, limit: Exceeded) -> bool {
        match limit {
            Exceeded::Work => self.config.request_work_limit != Config::DEFAULT_WORK_LIMIT,
            Exceeded::Memory | Exceeded::Maxmemory => self.budget.configured_memory_limit().is_some(),
        }
    }

    /// Returns true if the unit must continue when the client's reply reaches `limit`. A script cannot,
    /// because it needs the replies to its commands.
    #[inline]
    fn can_lose_reply(&self, client: &Client, limit: Exceeded) -> bool {
        client.role != ClientRole::Script && self.has_written() && !self.is_configured(limit)
    }

    /// Frees the replies of a transaction and closes its client, if they leave no room for `bytes`.
    #[cold]
    fn drop_replies_for_room(&mut self, client: &mut Client, bytes: usize) {
        if self.can_lose_reply(client, Exceeded::Memory)
            && (client.close == Some(CloseMode::Now)
                || self.make_room(client, bytes) <= bytes + GUARANTEED_BYTES)
        {
            self.clients.close_for_output(client);
            client.reply.release();
        }
    }

    /// Returns by how much the transaction or script has increased the used memory.
    #[inline(always)]
    fn unit_growth(&mut self) -> isize {
        let counted_bytes = self.usage().counted_bytes;
        self.budget.growth_since(counted_bytes)
    }

    /// Prepares the budget for a command of a transaction or script. Returns the result of
    /// [`RequestLimiter::limit_reply`].
    ///
    /// # Errors
    /// Fails if the transaction or script has reached a limit, or lacks the memory for this command.
    #[inline(always)]
    pub(super) fn begin_nested_command(
        &mut self,
        client: &mut Client,
        command: &Command,
        args: &Args<'_>,
    ) -> Result<usize, Exceeded> {
        self.update_exemption(client);
        self.keyspace.release_thawed_values();
        self.keyspace.track_usage_between_commands();
        if self.keyspace.uses_cold_values() && !headroom::is_small(self.unit_growth().max(0) as usize) {
            self.keyspace.freeze_growth();
        }
        // Under `request-memory-limit`, a queued command needs no check, because it has raised that limit by
        // [`FREE_BYTES_PER_QUEUED_BYTE`].
        let is_checked = client.role == ClientRole::Script || self.budget.configured_memory_limit().is_none();
        let is_large = is_checked && args.bytes() > UNCHECKED_ARG_BYTES;
        let copy_bytes = if is_large { self.copy_bytes(command, args) } else { 0 };
        if client.reply.buffered_bytes() > GUARANTEED_BYTES && self.usage().stopped_by.is_none() {
            self.drop_replies_for_room(client, copy_bytes);
        }
        let mut left = self.reserve(client, copy_bytes)?;
        let has_more_work = self.has_written() && !self.is_configured(Exceeded::Work);
        self.budget.begin_nested_command(left, if has_more_work { WORK_FACTOR_AFTER_WRITE } else { 1 });
        if self.can_lose_reply(client, Exceeded::Memory) {
            client.reply.allow_loss();
        }
        if client.role == ClientRole::Script && self.config.lua_memory_limit > 0 && !self.budget.is_exempt() {
            // The reply must fit into the Lua heap.
            left = left.min(self.config.lua_memory_limit as usize);
        }
        Ok(self.limit_reply(client, command, left))
    }

    /// Publishes what the checks of free memory (`headroom`) must know about this unit, and returns it:
    /// whether the unit has written, its unused buffer space, and the memory that propagating its writes will
    /// still need.
    #[inline]
    pub(crate) fn update_request(&mut self, client: &Client) -> headroom::Request {
        let (has_written, capacity) = (self.has_written(), client.reply.buffer_capacity());
        self.usage().has_written = has_written;
        let spare_reply_bytes = alloc::spare_bytes(capacity, capacity - client.reply.spare_bytes());
        let request = headroom::Request {
            has_written,
            spare_bytes: spare_reply_bytes + self.repl_stream.spare_queue_bytes(),
            owed_bytes: self.owed_bytes(client, has_written),
        };
        let spare_bytes = request.spare_bytes + self.usage().spare_input_bytes;
        headroom::set_request(headroom::Request { spare_bytes, ..request });
        request
    }

    /// Returns the memory that the unit must leave free for the propagation of its writes.
    #[inline]
    fn owed_bytes(&self, client: &Client, has_written: bool) -> usize {
        // A restart or a follower queues the writes of a script as a transaction. The script has no such
        // queue, so if it took all free memory, its replay would need more than there is.
        let is_script = client.role == ClientRole::Script;
        let replay_bytes =
            if is_script { MultiQueue::overhead_bytes(self.repl_stream.queued_count()) } else { 0 };
        let copies = PropagatedCopies::of(self.keyspace, has_written && !is_script).later();
        copies * self.repl_stream.queued_bytes() + replay_bytes
    }

    /// Returns the bytes that the next command of a transaction or script may allocate.
    #[inline]
    fn memory_left_for(&mut self, client: &Client) -> usize {
        if self.budget.is_exempt() {
            return usize::MAX;
        }
        let (request, growth) = (self.update_request(client), self.unit_growth());
        let used_bytes =
            |growth| request.owed_bytes.saturating_add_signed(growth).saturating_sub(request.spare_bytes);
        let Some(limit) = self.budget.configured_memory_limit() else {
            return match client.role {
                ClientRole::Script => headroom::for_script(used_bytes(growth)),
                _ => headroom::for_request(used_bytes(growth)),
            };
        };
        let UnitUsage { cold_savings_bytes, transaction_bytes, .. } = *self.usage();
        // Ignore the memory that compressing or expanding values has changed, so that a request has the same
        // outcome whether or not its values were cold.
        let growth = growth + self.keyspace.cold_savings_bytes() - cold_savings_bytes;
        limit
            .saturating_sub(used_bytes(growth).saturating_sub(transaction_bytes * FREE_BYTES_PER_QUEUED_BYTE))
    }

    /// Fails all later commands of the running transaction or script, if any, and returns `limit`. The errors
    /// of `maxmemory` fail only one command, as in Redis.
    #[cold]
    fn stop_unit(&mut self, limit: Exceeded) -> Exceeded {
        self.stop(Interruption { limit, is_configured: self.is_configured(limit) })
    }

    /// Like [`RequestLimiter::stop_unit`], for something that does not fit into the Lua heap.
    #[cold]
    pub(crate) fn stop_for_lua_heap(&mut self) -> Exceeded {
        let is_configured = self.config.lua_memory_limit > 0 || self.is_configured(Exceeded::Memory);
        self.stop(Interruption { limit: Exceeded::Memory, is_configured })
    }

    /// Like [`RequestLimiter::stop_unit`], for a reply that reaches `limit`. A unit that has written
    /// continues instead, and its client is closed.
    #[cold]
    pub(crate) fn stop_for_reply(&mut self, client: &mut Client, limit: Exceeded) -> Exceeded {
        if client.role == ClientRole::Script {
            self.stop_for_lua_heap()
        } else if self.can_lose_reply(client, limit) {
            close_for_output(self.clients, client);
            limit
        } else {
            self.stop_unit(limit)
        }
    }

    fn stop(&mut self, interruption: Interruption) -> Exceeded {
        let (limit, has_written) = (interruption.limit, self.has_written());
        if let Some(usage) = self.unit.usage.as_mut().filter(|usage| usage.stopped_by.is_none())
            && limit != Exceeded::Maxmemory
        {
            usage.stopped_by = Some(limit);
            usage.interruption = has_written.then_some(interruption);
        }
        limit
    }

    /// Counts and logs a stopped unit whose writes remain.
    pub(crate) fn report_partial_unit(&mut self, client: &Client, interruption: Interruption) {
        self.stats.counters.interrupted_transactions += 1;
        log::warn!(
            "A transaction or script of client id={} ({}) was applied only in part, because {}, or split the \
             request.",
            client.id,
            client.log_label(),
            interruption.cause()
        );
    }

    /// Limits the reply of a command that is about to run to `max_bytes`, and returns the limit that applies.
    #[inline(always)]
    fn limit_reply(&self, client: &mut Client, command: &Command, mut max_bytes: usize) -> usize {
        if command.spec.flags.any(Flags::EXEC | Flags::SCRIPT_RUNNER) {
            // Set no limit here. Each command in the transaction or script gets its own reply limit.
            return usize::MAX;
        }
        if command.has_flag(Flags::WRITE) {
            max_bytes = max_bytes.saturating_add(self.budget.write_grace_bytes());
        }
        client.reply.set_limit(max_bytes.min(client.output_max(&self.clients.limits.output)));
        max_bytes
    }

    /// Like [`RequestLimiter::limit_reply`], for the next chunk of the return value of a script.
    pub(crate) fn limit_script_reply(&mut self, client: &mut Client) -> usize {
        self.update_exemption(client);
        let max_bytes = self.memory_left_for(client);
        client.reply.set_limit(max_bytes.min(client.output_max(&self.clients.limits.output)));
        max_bytes
    }

    #[cold]
    fn handle_exceeded_budget(
        &mut self,
        client: &mut Client,
        command: &Command,
        mark: ReplyMark,
        max_bytes: usize,
        result: &mut CmdResult,
    ) {
        let exceeded = self.budget.take_exceeded();
        let has_effects = command.spec.flags.any(Flags::WRITE | Flags::PUSH_REPLY);
        // All that a read needs memory for is its reply.
        let is_read = command.has_flag(Flags::READONLY);
        // A shared string is a value that the reply refers to instead of copying it. For a script, all shared
        // strings count toward the limit, because they are copied into the Lua heap. For other clients, the
        // largest shared string is exempt, so that a client can read one value of any size.
        let shared_bytes = match client.role {
            ClientRole::Script => client.reply.shared_bytes(),
            _ => client.reply.repeated_shared_bytes(mark),
        };
        if let Some(limit) = exceeded.filter(|_| !has_effects || result.is_err()) {
            // Replace any error of the handler with one that names the option to raise.
            if limit == Exceeded::Memory && is_read {
                self.stop_for_reply(client, limit);
            } else {
                self.stop_unit(limit);
            }
            *result = Err(limit.into());
        } else if result.is_err() && client.reply.is_full() {
            if is_read {
                self.stop_for_reply(client, Exceeded::Memory);
            } else {
                self.stop_unit(Exceeded::Memory);
            }
        } else if result.is_ok() && (client.reply.is_full() || shared_bytes > max_bytes) {
            let error = self.drop_reply(client, max_bytes);
            *result = Err(if has_effects { REPLY_DROPPED } else { error });
            if has_effects {
                // Disconnect the client, because an error reply would imply that the command changed nothing.
                close_for_output(self.clients, client);
            }
        }
    }

    /// Returns the error for a reply that has reached its limit. As in Redis, the client is disconnected if
    /// that limit was `client-output-buffer-limit`.
    #[cold]
    pub(crate) fn drop_reply(&mut self, client: &mut Client, max_bytes: usize) -> CmdError {
        if client.output_max(&self.clients.limits.output) >= max_bytes {
            self.stop_for_reply(client, Exceeded::Memory);
        }
        self.drop_deferred_reply(client, max_bytes)
    }

    /// Like [`RequestLimiter::drop_reply`], for a reply that is not part of the current execution unit.
    pub(super) fn drop_deferred_reply(&mut self, client: &mut Client, max_bytes: usize) -> CmdError {
        if client.output_max(&self.clients.limits.output) < max_bytes {
            close_for_output(self.clients, client);
        }
        Exceeded::Memory.into()
    }
}

fn close_for_output(clients: &mut Clients, client: &mut Client) {
    if client.role != ClientRole::Script && client.reply_mode == ReplyMode::On {
        clients.close_for_output(client);
    }
}
