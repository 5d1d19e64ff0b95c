//! Applies the request budget (`aikv_db::budget`) to every command: limits its reply, and turns an exceeded
//! limit into an error. A transaction or script as a whole is stopped only if it would exhaust the headroom
//! of the process, or if it exceeds a configured `request-memory-limit`.

use super::state::ExecutionUnit;
use crate::cluster::Cluster;
use crate::lifecycle::Lifecycle;
use crate::server::Server;
use aikv_clients::client::{AdmissionFlags, Client, ClientRole, Clients, ReplyMode};
use aikv_config::Config;
use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::metering::source_bytes;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::{CmdError, CmdResult};
use aikv_db::keyspace::Keyspace;
use aikv_db::propagation::ReplStream;
use aikv_db::resp::{Args, ReplyMark};
use aikv_db::stats::Stats;
use aikv_sys::alloc::headroom::{self, GUARANTEED_BYTES};
use aikv_sys::budget::command_share;
use aikv_sys::log;

/// Under `request-memory-limit`, a transaction gets this many extra bytes for each byte that it has queued.
/// The extra bytes cover storing and propagating its writes.
const FREE_BYTES_PER_QUEUED_BYTE: usize = 16;
/// The further copies of a unit's queued writes that exist at once after it has ended. The copy in the
/// replication stream is made first, and the AOF buffer then takes the place of the queue. A cluster also
/// copies the writes into the Raft log and into the messages to the followers.
const PROPAGATION_COPIES: usize = 1;
const PROPAGATION_COPIES_IN_CLUSTER: usize = 3;

/// The error that a script gets if the reply to one of its writes is too large. In the same situation, a
/// normal client is disconnected.
const REPLY_DROPPED: CmdError =
    CmdError::new("ERR the command was executed, but its reply is larger than request-memory-limit allows");

/// The state of a transaction or script, and that of the server when it started.
#[derive(Clone, Copy)]
pub(super) struct UnitUsage {
    counted_bytes: usize,
    cold_savings_bytes: isize,
    dirty: u64,
    /// The size of a transaction's queued commands.
    transaction_bytes: usize,
    /// The size of the buffer for the arguments of a script's commands.
    script_arg_bytes: usize,
    /// Updated before each command.
    has_written: bool,
    /// Set once the unit is out of memory. All further commands fail, so that its writes have no gaps.
    is_stopped: bool,
    is_reported: bool,
}

impl UnitUsage {
    #[inline]
    pub(super) fn has_written(&self) -> bool {
        self.has_written
    }
}

/// The parts of the server that the request budget can access.
pub(in crate::server) struct Limits<'a> {
    budget: &'a mut Budget,
    unit: &'a mut ExecutionUnit,
    keyspace: &'a mut Keyspace,
    clients: &'a mut Clients,
    stats: &'a mut Stats,
    repl_stream: &'a ReplStream,
    cluster: &'a Cluster,
    lifecycle: &'a Lifecycle,
    config: &'a Config,
    active_checks: &'a AdmissionFlags,
}

impl Server {
    #[inline(always)]
    pub(in crate::server) fn limits(&mut self) -> Limits<'_> {
        Limits {
            budget: &mut self.budget,
            unit: &mut self.unit,
            keyspace: &mut self.keyspace,
            clients: &mut self.clients,
            stats: &mut self.stats,
            repl_stream: &self.repl_stream,
            cluster: &self.cluster,
            lifecycle: &self.lifecycle,
            config: &self.config,
            active_checks: &self.active_checks,
        }
    }

    /// Removes the limit that [`Limits::limit_reply`] set, and replaces `result` with an error if the command
    /// exceeded the budget. `max_bytes` is the value that `limit_reply` returned.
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

    /// Frees memory for the next command of a unit that has grown large. Returns the bytes that the command
    /// may allocate, or 0 if the unit must stop.
    #[inline(never)]
    pub(super) fn reclaim_memory_in_unit(
        &mut self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
    ) -> usize {
        if self.keyspace.uses_cold_values() {
            self.keyspace.freeze_growth();
        }
        if self.budget.configured_memory_limit().is_some() || self.budget.is_exempt() {
            return self.limits().memory_left_for(client);
        }
        // A command such as COPY does not check the budget. In a loop, its copies add up.
        let copied_bytes = source_bytes(&self.keyspace, client.db, command.spec, args);
        let needed_bytes = copied_bytes.min(self.limits().unit_growth().max(0) as usize);
        if self.limits().memory_left_for(client) <= needed_bytes.max(GUARANTEED_BYTES) {
            self.limit_unsent_output();
            if self.background.pending_objects() > 0 && !aikv_sys::fork::in_child() {
                self.background.wait_freed();
            }
            // A snapshot must not be the reason for which a unit is applied in part.
            let later_bytes = self.limits().propagation_copies() * self.repl_stream.queued_bytes()
                + client.reply.buffered_bytes();
            self.keyspace.wait_for_headroom(2 * needed_bytes.max(GUARANTEED_BYTES) + later_bytes);
        }
        let mut limits = self.limits();
        if limits.free_memory_for(client) > needed_bytes { limits.memory_left_for(client) } else { 0 }
    }
}

impl Limits<'_> {
    /// Exempts the client's commands from the limits if they come from the AOF, a primary or an import
    /// source. Such commands were already accepted when they first ran.
    #[inline(always)]
    pub(crate) fn update_exemption(&mut self, client: &Client) {
        self.budget.set_exempt(
            self.active_checks.contains(AdmissionFlags::LOADING)
                || self.lifecycle.is_applying()
                || matches!(client.role, ClientRole::Internal | ClientRole::Primary)
                || (client.flags.is_import_source && self.active_checks.contains(AdmissionFlags::IMPORT)),
        );
    }

    /// Prepares the budget for a command that is not part of a transaction or script. Returns the result of
    /// [`Limits::limit_reply`].
    #[inline(always)]
    pub(super) fn begin_top_level_command(&mut self, client: &mut Client, command: &Command) -> usize {
        self.update_exemption(client);
        if matches!(client.role, ClientRole::Internal | ClientRole::Primary) {
            // The reply is discarded, so it needs no limit.
            return usize::MAX;
        }
        self.limit_reply(client, command, self.budget.memory_limit())
    }

    /// Returns the state of the running transaction or script. The first call in a unit starts it.
    #[inline]
    pub(super) fn usage(&mut self) -> &mut UnitUsage {
        self.unit.usage.get_or_insert_with(|| UnitUsage {
            counted_bytes: self.budget.counted_bytes(),
            cold_savings_bytes: self.keyspace.cold_savings_bytes(),
            dirty: self.keyspace.changes.dirty(),
            transaction_bytes: 0,
            script_arg_bytes: 0,
            has_written: false,
            is_stopped: false,
            is_reported: false,
        })
    }

    /// Starts a transaction whose queued commands have a total size of `queued_bytes`.
    pub(crate) fn begin_transaction_budget(&mut self, queued_bytes: usize) {
        self.usage().transaction_bytes = queued_bytes;
    }

    /// Returns true if a script may pass `bytes` of arguments to a command, which may store and propagate
    /// them.
    pub(crate) fn reserve_script_args(&mut self, client: &Client, bytes: usize) -> bool {
        let new_bytes = bytes.saturating_sub(self.usage().script_arg_bytes);
        // The value and the queued write. The first later copy takes the place of the arguments.
        let needed_bytes = bytes.saturating_mul(1 + self.propagation_copies()).saturating_add(new_bytes);
        let fits = needed_bytes <= self.free_memory_for(client);
        self.usage().script_arg_bytes += if fits { new_bytes } else { 0 };
        fits
    }

    /// Returns by how much the transaction or script has increased the used memory.
    #[inline(always)]
    fn unit_growth(&mut self) -> isize {
        let counted_bytes = self.usage().counted_bytes;
        self.budget.growth_since(counted_bytes)
    }

    /// Releases what the previous command of a transaction or script has used. Returns the bytes that the
    /// next command may allocate, or `None` if [`Server::reclaim_memory_in_unit`] must determine them.
    #[inline(always)]
    pub(super) fn prepare_nested_command(&mut self, client: &Client) -> Option<usize> {
        self.update_exemption(client);
        self.keyspace.release_thawed_values();
        self.keyspace.track_usage_between_commands();
        let left = self.memory_left_for(client);
        (left > 0 && self.unit_growth() <= GUARANTEED_BYTES as isize).then_some(left)
    }

    /// Gives a command of a transaction or script a budget of `left` bytes. Returns the result of
    /// [`Limits::limit_reply`].
    ///
    /// # Errors
    /// Fails if the transaction or script has run out of memory.
    #[inline(always)]
    pub(super) fn begin_nested_command(
        &mut self,
        client: &mut Client,
        command: &Command,
        mut left: usize,
    ) -> Result<usize, Exceeded> {
        let dirty = self.keyspace.changes.dirty();
        let usage = self.usage();
        usage.has_written = dirty != usage.dirty;
        usage.is_stopped |= left == 0;
        if usage.is_stopped {
            self.report_partial_unit();
            return Err(Exceeded::Memory);
        }
        self.budget.begin_nested_command(left);
        if client.role == ClientRole::Script && self.config.lua_memory_limit > 0 && !self.budget.is_exempt() {
            // The reply must fit into the Lua heap.
            left = left.min(self.config.lua_memory_limit as usize);
        }
        Ok(self.limit_reply(client, command, left))
    }

    fn propagation_copies(&self) -> usize {
        if self.cluster.is_enabled() { PROPAGATION_COPIES_IN_CLUSTER } else { PROPAGATION_COPIES }
    }

    /// Returns the bytes that the next command of a transaction or script may allocate.
    #[inline]
    fn memory_left_for(&mut self, client: &Client) -> usize {
        self.unit_allowance(client, command_share)
    }

    /// Like [`Limits::memory_left_for`], for allocations whose size is known, and which need no room to grow.
    fn free_memory_for(&mut self, client: &Client) -> usize {
        self.unit_allowance(client, std::convert::identity)
    }

    #[inline]
    fn unit_allowance(&mut self, client: &Client, share_of_headroom: impl Fn(usize) -> usize) -> usize {
        if self.budget.is_exempt() {
            return usize::MAX;
        }
        let UnitUsage { cold_savings_bytes, transaction_bytes, script_arg_bytes, .. } = *self.usage();
        let copies = self.propagation_copies();
        let (queued_bytes, growth) = (self.repl_stream.queued_bytes(), self.unit_growth());
        // The spare capacity of the buffers is allocated already, but not in use.
        let spare_bytes = client.reply.spare_bytes() + self.repl_stream.spare_queue_bytes();
        let used_bytes =
            |growth: isize| (copies * queued_bytes).saturating_add_signed(growth).saturating_sub(spare_bytes);
        let Some(limit) = self.budget.configured_memory_limit() else {
            // The arguments are freed before the later copies are made.
            let copy_bytes = (copies * queued_bytes).saturating_sub(transaction_bytes + script_arg_bytes);
            // The output buffer is copied when it grows.
            let later_bytes = copy_bytes + client.reply.buffered_bytes();
            let free_bytes = (headroom::available_bytes() + spare_bytes).saturating_sub(later_bytes);
            return share_of_headroom(free_bytes).max(GUARANTEED_BYTES.saturating_sub(used_bytes(growth)));
        };
        // Thawing and freezing do not count, so that the outcome is the same for hot and cold values.
        let growth = growth + self.keyspace.cold_savings_bytes() - cold_savings_bytes;
        limit
            .saturating_sub(used_bytes(growth).saturating_sub(transaction_bytes * FREE_BYTES_PER_QUEUED_BYTE))
    }

    /// Called when a command or script has failed for lack of memory. Logs and counts the failure if it
    /// leaves a transaction or script applied in part.
    #[cold]
    pub(crate) fn report_partial_unit(&mut self) {
        let dirty = self.keyspace.changes.dirty();
        let Some(usage) = self.unit.usage.as_mut().filter(|usage| usage.dirty != dirty) else { return };
        if std::mem::replace(&mut usage.is_reported, true) {
            return;
        }
        self.stats.counters.interrupted_transactions += 1;
        let cause = match self.budget.configured_memory_limit() {
            _ if self.config.lua_memory_limit > 0 => {
                "it reached a memory limit. Raise the option in its error"
            }
            Some(_) => "it reached request-memory-limit. Raise the limit",
            None => "it would have exhausted the memory of this machine or container. Add memory",
        };
        log::warn!(
            "A transaction or script of client id={} was applied only in part, because {cause}, or split the \
             request.",
            self.unit.client_id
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
            // Allow more than a configured limit, because the write cannot be undone if its reply does not
            // fit.
            max_bytes = max_bytes.saturating_add(self.config.request_memory_limit as usize / 2);
        }
        client.reply.set_limit(max_bytes.min(client.output_max(&self.clients.limits.output)));
        max_bytes
    }

    /// Like [`Limits::limit_reply`], for the next chunk of the return value of a script.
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
        // A shared string is a value that the reply refers to instead of copying it. For a script, all shared
        // strings count toward the limit, because they are copied into the Lua heap. For other clients, the
        // largest shared string is exempt, so that a client can read one value of any size.
        let shared_bytes = match client.role {
            ClientRole::Script => client.reply.shared_bytes(),
            _ => client.reply.repeated_shared_bytes(mark),
        };
        if let Some(limit) = exceeded.filter(|_| !has_effects || result.is_err()) {
            // Unlike the error of the handler, this one names the option.
            *result = Err(limit.into());
            if limit == Exceeded::Memory {
                self.report_partial_unit();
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
            self.report_partial_unit();
        }
        self.drop_deferred_reply(client, max_bytes)
    }

    /// Like [`Limits::drop_reply`], for a reply that is not part of the current execution unit.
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
