//! Applies the primary's replication stream on a replica.
//!
//! Commands from the primary execute through the normal `call` path, with expiry ignored. Their bytes are
//! then appended unchanged to this server's own replication stream, so that every server in a replication
//! chain has the same stream and offsets.

use super::input::LinkStep;
use crate::server::Server;
use crate::server::exec::state::ResolvedCommand;
use crate::server::replication::primary::change_repl_id;
use aikv_clients::client::{AdmissionFlags, Client, ClientRole};
use aikv_config::PropagationErrorBehavior;
use aikv_db::command::Outcome;
use aikv_db::command::args::{db_index, is_keyword};
use aikv_db::command::error::DB_OUT_OF_RANGE;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::keyspace::Keyspace;
use aikv_db::resp::request::RequestLimits;
use aikv_db::resp::{Args, QueryBuffer, Reply, ReplyMark};
use aikv_sys::crash::{is_user_data_hidden, loggable};
use aikv_sys::log;

/// Describes a command that has failed `Budget::check_block`.
pub(crate) const OVERSIZED_VALUE: &str = "creates a value that is larger than the memory of this machine";
const NO_LIMITS: RequestLimits = RequestLimits { bulk_bytes_max: i64::MAX as u64, unauthenticated: false };

/// The outcome of a command from a primary, a Raft log or the AOF.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Applied {
    /// The command has run without an error, or has been queued in a transaction.
    Done,
    /// The command is unknown, or it or a command of its transaction has failed. Later commands may run.
    Failed,
    /// The rest of the stream cannot be applied safely.
    MustStop,
}

impl Server {
    /// Applies one batch from the link's query buffer.
    pub(super) fn apply_repl_stream(&mut self, client: &mut Client) -> LinkStep {
        let mut input = std::mem::take(&mut client.query_buf);
        self.apply_repl_batch(client, &mut input);
        client.query_buf = input;
        LinkStep::Stop
    }

    /// Applies one batch of the primary's commands, forwards their bytes and replies to a pending `REPLCONF
    /// GETACK`.
    pub(super) fn apply_repl_batch(&mut self, client: &mut Client, input: &mut QueryBuffer) {
        if self.lifecycle.is_standby() {
            self.apply_source_batch(client, input);
        } else {
            let complete_len = self.apply_replicated_batch(client, input);
            let taken = input.taken_bytes();
            self.replication.stats.input_bytes += taken.len() as u64;
            let (complete, partial) = taken.split_at(complete_len);
            self.replication.forward_repl_bytes(&mut self.repl_stream, client.db, complete, partial);
        }
        if let Some(error) = input.take_error() {
            log::warn!("Protocol error from the primary: {error}");
            client.close_now();
        }
        if self.primary_link().is_some_and(|link| link.ack_requested) {
            self.with_primary_conn(|conn| conn.write_ack(client));
        }
    }

    /// Applies one batch of replicated commands. Returns the number of input bytes up to the end of the last
    /// complete execution unit.
    pub(crate) fn apply_replicated_batch(&mut self, client: &mut Client, input: &mut QueryBuffer) -> usize {
        self.apply_batch_with(client, input, |server, client, resolved, args| {
            server.apply_replicated_command(client, resolved, args) != Applied::MustStop
        })
    }

    /// Applies all complete commands of `input`. Returns false, and closes `client`, at the first failure.
    pub(in crate::server) fn try_apply_all(&mut self, client: &mut Client, input: &mut QueryBuffer) -> bool {
        loop {
            self.apply_batch_with(client, input, |server, client, resolved, args| {
                server.apply_replicated_command(client, resolved, args) == Applied::Done
            });
            if client.close.is_some() || !input.has_more() {
                return client.close.is_none();
            }
        }
    }

    /// Does the work of [`Server::apply_replicated_batch`]. If `apply` returns false, the client is closed.
    #[inline]
    pub(in crate::server) fn apply_batch_with(
        &mut self,
        client: &mut Client,
        input: &mut QueryBuffer,
        mut apply: impl FnMut(&mut Server, &mut Client, ResolvedCommand, Args<'_>) -> bool,
    ) -> usize {
        input.parse(NO_LIMITS);
        let mut batch = std::mem::take(&mut self.batch);
        batch.clear();
        self.set_applying(true);
        if self.keyspace.uses_cold_values() {
            self.cold_values().prepare_replicated_batch(client.db, input);
        }
        if self.active_checks.contains(AdmissionFlags::MEMORY) {
            self.perform_evictions();
        }
        let outer = std::mem::replace(&mut self.unit.deny_blocking, true);
        let mut complete_len = 0;
        for index in 0.. {
            let Some((resolved, request)) = self.next_resolved(client.db, input, &mut batch, index) else {
                break;
            };
            if !apply(self, client, resolved, input.args(request)) {
                client.close_now();
                break;
            }
            if client.multi.is_none() {
                complete_len = input.taken_len();
            }
            if client.close.is_some() {
                break;
            }
        }
        self.unit.deny_blocking = outer;
        self.set_applying(false);
        self.batch = batch;
        complete_len
    }

    #[inline]
    pub(in crate::server) fn apply_replicated_command(
        &mut self,
        client: &mut Client,
        resolved: ResolvedCommand,
        args: Args<'_>,
    ) -> Applied {
        let command = if self.has_renamed_commands && self.cluster.is_enabled() {
            self.table.resolve_in_cluster(&args)
        } else {
            // A primary uses original names for the commands that it generates itself, such as `DEL` when a
            // key expires.
            resolved.command.or_else(|| self.table.resolve_original(&args))
        };
        client.last_command = command;
        let Some(command) = command.filter(|command| command.is_runnable(&args)) else {
            let name = String::from_utf8_lossy(args.get(0));
            self.report_unknown_command(ClientRole::Primary, &name);
            let cause = format!("the command '{name}' is unknown, or has other arguments");
            return self.skip_failed_write(cause);
        };
        if self.primary_link().is_some() && !is_replicable(command, &args) {
            log::error!("The primary sent '{}', which is never replicated; disconnecting", command.spec.name);
            self.delay_reconnect();
            return Applied::MustStop;
        }
        if let Some(multi) = &mut client.multi
            && !command.has_flag(Flags::IMMEDIATE_IN_MULTI)
        {
            if selects_missing_db(&self.keyspace, &args) {
                self.on_missing_db();
                return Applied::MustStop;
            }
            multi.queue.push(command, &args, resolved.hash_hint);
            client.complete_request();
            return Applied::Done;
        }
        self.wait_for_readers(command);
        let call_start = self.begin_command(client);
        let refused_allocations = self.budget.refused_allocations();
        // Replicated commands never block, so only the lazy-free outcome needs handling.
        match self.call(client, command, args, resolved.hash_hint) {
            Outcome::FreeThenReply(garbage) => self.background.drop_later(garbage.value, garbage.free_effort),
            Outcome::Block(on) => drop(on),
            // The remaining work of a time-sliced command only builds the reply, which is discarded.
            Outcome::Continue(task) => drop(task),
            Outcome::Defer(read) => drop(read),
            Outcome::Done | Outcome::Suspend => {}
        }
        if self.clients.has_monitors() {
            self.notifier().feed_monitors(client, command, args);
        }
        let error = find_replay_error(&client.reply, call_start.mark, command);
        if let Some(error) = &error {
            self.report_divergence(ClientRole::Primary, error, command.spec.name);
        }
        let db_exists = error.as_ref().is_none_or(|error| error.as_bytes() != DB_OUT_OF_RANGE.as_bytes());
        client.reply.rewind(call_start.mark);
        self.finish_command(client, command, Some(&args), call_start);
        let fits = refused_allocations == self.budget.refused_allocations();
        if !db_exists {
            self.on_missing_db();
        } else if !fits {
            self.on_oversized_value(command);
        }
        let can_continue = db_exists && fits;
        let mut applied = Applied::Done;
        if error.is_some() && (can_continue || self.replication.link.is_none() || self.cluster.is_enabled()) {
            applied = self.skip_failed_write(format!("the command '{}' failed", command.spec.name));
        } else if error.is_some() && command.has_flag(Flags::EXEC) {
            // A partial resync would repeat the commands of the transaction that have succeeded.
            change_repl_id(&mut self.repl_stream);
        }
        if can_continue { applied } else { Applied::MustStop }
    }

    #[cold]
    fn skip_failed_write(&mut self, cause: String) -> Applied {
        let is_skipped = self.with_cluster(|cluster, ctx| cluster.try_skip_write(ctx, cause));
        if is_skipped { Applied::Failed } else { Applied::MustStop }
    }

    /// Delays the next reconnect, because the primary will send the same failing command again.
    fn delay_reconnect(&mut self) {
        if let Some(link) = self.primary_link_mut() {
            link.back_off();
        }
    }

    #[cold]
    fn on_missing_db(&mut self) {
        log::error!("The primary selected a database that does not exist here; raise `databases`");
        self.delay_reconnect();
    }

    #[cold]
    fn on_oversized_value(&mut self, command: &Command) {
        let failure = format!("The primary sent '{}', which {OVERSIZED_VALUE}", command.spec.name);
        if self.replication.link.is_none() && self.lifecycle.is_replica() {
            // The Raft log has no link to break, and a follower without this write must not be elected.
            return self.exit_with_error(failure);
        }
        log::error!("{failure}; disconnecting");
        self.delay_reconnect();
    }

    /// Reports an unknown command from the primary or the AOF as a divergence.
    pub(crate) fn report_unknown_command(&mut self, role: ClientRole, name: &str) {
        self.record_divergence(role, &format!("ERR unknown command '{name}'"), name);
    }

    /// Reports that a command from the primary or the AOF failed, which means that the dataset may have
    /// diverged. Exits if `propagation-error-behavior` requires it.
    #[cold]
    pub(crate) fn report_divergence(&mut self, role: ClientRole, error: &str, command: &str) {
        self.record_divergence(role, &loggable_error(error), command);
    }

    /// Does the work of [`Server::report_divergence`], for an `error` that has no user data.
    fn record_divergence(&mut self, role: ClientRole, error: &str, command: &str) {
        let (this_role, other) = match role {
            ClientRole::Primary => ("replica", "master"),
            _ => ("server", "AOF-loading-client"),
        };
        self.stats.counters.unexpected_error_replies += 1;
        let after = format!("'{error}' after processing the command '{command}'");
        log::warn!("== CRITICAL == This {this_role} is sending an error to its {other}: {after}");
        let should_exit = match self.config.propagation_error_behavior {
            PropagationErrorBehavior::Ignore => false,
            PropagationErrorBehavior::Panic => role != ClientRole::Primary || self.config.replica_read_only,
            PropagationErrorBehavior::PanicOnReplicas => {
                role == ClientRole::Primary && self.config.replica_read_only
            }
        };
        // A standby halts its link instead. Each of its leaders would otherwise exit at the same command.
        if should_exit && !self.primary_link().is_some_and(|link| link.is_standby()) {
            self.exit_with_error(format!(
                "This {this_role} panicked sending an error to its {other} after {after}"
            ));
        }
    }
}

/// Returns false for commands that would reconfigure this server or repurpose the link, such as `REPLICAOF`,
/// `SYNC` and `SUBSCRIBE`.
fn is_replicable(command: &Command, args: &Args<'_>) -> bool {
    command.has_flag(Flags::WRITE)
        || !command.spec.flags.any(Flags::ADMIN | Flags::PUSH_REPLY)
        || is_keyword(args.get(0), "replconf")
}

/// Limit on the logged part of an error reply. A script can produce errors of any length.
const MAX_LOGGED_ERROR_BYTES: usize = 4096;

/// Returns the error with which a replayed command has failed. An error inside a reply, as from `TS.MADD`, is
/// no failure. In a replay, [`Server::exec_queue`] keeps only the replies of the commands that have failed.
#[inline]
pub(crate) fn find_replay_error(reply: &Reply, start: ReplyMark, command: &Command) -> Option<String> {
    let may_have_failed = reply.is_error_since(start) || command.has_flag(Flags::EXEC);
    if may_have_failed { first_error(&reply.copy_since(start)) } else { None }
}

/// Returns the first error in a reply, including one nested in the reply to `EXEC`.
pub(crate) fn first_error(reply: &[u8]) -> Option<String> {
    let line = reply.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"-"))?;
    let logged = &line[..line.len().min(MAX_LOGGED_ERROR_BYTES)];
    Some(String::from_utf8_lossy(logged).trim_end().to_owned())
}

/// Returns an error reply for the server log. The text after the code can quote keys and values.
pub(crate) fn loggable_error(error: &str) -> String {
    match error.split_once(' ') {
        Some((code, text)) if is_user_data_hidden() => format!("{code} {}", loggable(text.as_bytes())),
        _ => error.to_owned(),
    }
}

/// Returns true for a `SELECT` of a database that does not exist here. Continuing after such a `SELECT`
/// would apply the following commands to the wrong database.
pub(crate) fn selects_missing_db(keyspace: &Keyspace, args: &Args<'_>) -> bool {
    is_keyword(args.get(0), "select") && db_index(args.get(1), keyspace.databases()).is_err()
}
