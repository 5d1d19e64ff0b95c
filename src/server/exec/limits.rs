//! Applies the request budget (`aikv_db::budget`) to every command: limits its reply, stops a transaction or
//! script that holds too much memory, and turns an exceeded limit into an error.

use crate::server::Server;
use crate::server::scripting::state::ScriptState;
use aikv_clients::client::{AdmissionFlags, Client, ClientRole, Clients, ReplyMode};
use aikv_config::Config;
use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::{CmdError, CmdResult};
use aikv_db::resp::ReplyMark;

/// The error that a script gets if the reply to one of its writes is too large. In the same situation, a
/// normal client is disconnected.
const REPLY_DROPPED: CmdError =
    CmdError::new("ERR the command was executed, but its reply is larger than request-memory-limit allows");

impl Server {
    /// Returns true if the client's commands come from the AOF, a primary or an import source. Such commands
    /// were already accepted when they first ran, so the limits do not apply again.
    #[inline]
    pub(crate) fn is_applying_for(&self, client: &Client) -> bool {
        self.active_checks.contains(AdmissionFlags::LOADING)
            || self.lifecycle.is_applying()
            || matches!(client.role, ClientRole::Internal | ClientRole::Primary)
            || (client.flags.is_import_source && self.active_checks.contains(AdmissionFlags::IMPORT))
    }

    /// Prepares the budget for a command that is not part of a transaction or script. Returns the result of
    /// [`Server::limit_reply`].
    #[inline(always)]
    pub(super) fn begin_top_level_command(&mut self, client: &mut Client, command: &Command) -> usize {
        self.budget.set_exempt(self.is_applying_for(client));
        if matches!(client.role, ClientRole::Internal | ClientRole::Primary) {
            // The reply is discarded, so it needs no limit.
            return usize::MAX;
        }
        self.limit_reply(client, command, self.budget.memory_limit())
    }

    /// Prepares the budget for a command of a transaction or script. Returns the result of
    /// [`Server::limit_reply`].
    ///
    /// # Errors
    /// Fails if the earlier commands of the transaction or script have used up its memory budget.
    #[inline(always)]
    pub(super) fn begin_nested_command(
        &mut self,
        client: &mut Client,
        command: &Command,
    ) -> Result<usize, Exceeded> {
        match client.role {
            ClientRole::Script => self.budget.renew_work(),
            _ => self.budget.add_command_steps(),
        }
        self.budget.set_exempt(self.is_applying_for(client));
        match self.memory_left_for(client) {
            0 => Err(Exceeded::Memory),
            left => Ok(self.limit_reply(client, command, self.nested_reply_bytes(client, left))),
        }
    }

    /// Returns the bytes that the request may still use. Spare capacity of the output buffer does not count
    /// as used.
    #[inline]
    fn memory_left_for(&self, client: &Client) -> usize {
        // Count the queued writes twice. They will be copied into the replication stream, and from there into
        // the AOF buffer.
        let later_bytes = 2 * self.repl_stream.queued_bytes();
        let in_use = self.budget.allocated_bytes_with(later_bytes).saturating_sub(client.reply.spare_bytes());
        self.budget.memory_limit().saturating_sub(in_use)
    }

    /// Limits the reply of a command that is about to run. Returns the size in bytes that the budget allows
    /// for the client's unsent output. Unsent replies to earlier commands count toward that size, so that a
    /// pipeline cannot get the full limit once per command.
    #[inline(always)]
    fn limit_reply(&self, client: &mut Client, command: &Command, mut max_bytes: usize) -> usize {
        if command.spec.flags.any(Flags::EXEC | Flags::SCRIPT_RUNNER) {
            // Set no limit here. Each command in the transaction or script gets its own reply limit.
            return usize::MAX;
        }
        if command.has_flag(Flags::WRITE) {
            // Raise the reply limit for a write command, in case earlier replies have used up the limit. The
            // write cannot be undone if its reply does not fit.
            max_bytes = max_bytes.saturating_add(self.budget.memory_limit() / 2);
        }
        client.reply.set_limit(max_bytes.min(client.output_max(&self.clients.limits.output)));
        max_bytes
    }

    /// Like [`Server::limit_reply`], for the return value of a script.
    pub(crate) fn limit_script_reply(&mut self, client: &mut Client) -> usize {
        self.budget.set_exempt(self.is_applying_for(client));
        let max_bytes = self.nested_reply_bytes(client, self.memory_left_for(client));
        client.reply.set_limit(max_bytes.min(client.output_max(&self.clients.limits.output)));
        max_bytes
    }

    /// Returns the maximum size of the client's unsent output inside a transaction or script, where a reply
    /// shares the budget with the earlier commands. `left` is the result of [`Server::memory_left_for`].
    #[inline(always)]
    fn nested_reply_bytes(&self, client: &Client, left: usize) -> usize {
        match client.role {
            _ if self.budget.is_exempt() => usize::MAX,
            // The reply must fit into the Lua heap.
            ClientRole::Script if self.config.lua_memory_limit > 0 => {
                left.min(self.config.lua_memory_limit as usize)
            }
            ClientRole::Script => left,
            // Once a reply was dropped, allow no more output. Otherwise each further command could build and
            // discard another huge reply.
            _ if self.unit.has_dropped_reply => 0,
            _ => left.saturating_add(client.reply.buffered_bytes()).min(self.budget.memory_limit()),
        }
    }

    /// Removes the limit that [`Server::limit_reply`] set, and replaces `result` with an error if the command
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
            self.handle_excess(client, command, mark, max_bytes, result);
        }
        client.reply.remove_limit();
    }

    #[cold]
    fn handle_excess(
        &mut self,
        client: &mut Client,
        command: &Command,
        mark: ReplyMark,
        max_bytes: usize,
        result: &mut CmdResult,
    ) {
        let exceeded = self.budget.take_exceeded();
        if result.is_err() {
            return;
        }
        let has_effects = command.spec.flags.any(Flags::WRITE | Flags::PUSH_REPLY);
        // A shared string is a value that the reply refers to instead of copying it. For a script, all shared
        // strings count toward the limit, because they are copied into the Lua heap. For other clients, the
        // largest shared string is exempt, so that a client can read one value of any size.
        let shared_bytes = match client.role {
            ClientRole::Script => client.reply.shared_bytes(),
            _ => client.reply.repeated_shared_bytes(mark),
        };
        if let Some(limit) = exceeded.filter(|_| !has_effects) {
            *result = Err(limit.into());
        } else if client.reply.is_full() || shared_bytes > max_bytes {
            let error = self.drop_reply(client, max_bytes);
            *result = Err(if has_effects { REPLY_DROPPED } else { error });
            if has_effects {
                // Disconnect the client, because an error reply would imply that the command changed nothing.
                close_for_output(&mut self.clients, client);
            }
        }
    }

    /// Returns the error for a reply that has reached its limit. As in Redis, the client is disconnected if
    /// that limit was `client-output-buffer-limit`.
    #[cold]
    pub(crate) fn drop_reply(&mut self, client: &mut Client, max_bytes: usize) -> CmdError {
        self.unit.has_dropped_reply |= client.role != ClientRole::Script;
        if client.output_max(&self.clients.limits.output) < max_bytes {
            close_for_output(&mut self.clients, client);
        }
        Exceeded::Memory.into()
    }
}

impl ScriptState {
    /// Sets the limit of the Lua heap before a scripting command runs. The limit is `lua-memory-limit` or a
    /// value derived from the request budget, whichever is lower.
    pub(super) fn limit_lua_memory(&mut self, config: &Config, budget: &Budget) {
        let scripts = &mut self.scripts;
        if scripts.is_running() {
            return;
        }
        let (left, used) = (budget.bytes_left(), scripts.used_bytes());
        // `used` includes cached scripts and garbage. If the limit were `used` plus the whole budget, the
        // garbage of each request would raise the limit for the next request. The limit is therefore the
        // larger of two values: the remaining budget (`left`), or `used` plus half of `left`. The VM collects
        // garbage when the heap reaches half of its limit.
        let budget = left.max(used + left / 2);
        let configured = config.lua_memory_limit as usize;
        self.is_limited_by_budget = configured == 0 || budget < configured;
        scripts.set_limit(if self.is_limited_by_budget { budget } else { configured });
    }
}

fn close_for_output(clients: &mut Clients, client: &mut Client) {
    if client.role != ClientRole::Script && client.reply_mode == ReplyMode::On {
        clients.close_for_output(client);
    }
}
