//! Blocking commands. A handler blocks by returning `Outcome::Block`. The command's arguments are stored, and
//! the command runs again when one of its keys is ready. On a shard, it is first routed again. If the command
//! blocks again, the client keeps its queue position and deadline. `Server::unblock_with_reply` handles a
//! timeout of such a command, and also ends other kinds of waits, such as WAIT.

use crate::rejection::Rejection;
use crate::server::Server;
use aikv_clients::client::blocked::{BlockSeq, DbKey};
use aikv_clients::client::{AckWait, AckWaitKind, BlockReason, BlockedOnKeys, Client, ReplyMode};
use aikv_config::Appendfsync;
use aikv_db::client_id::ClientId;
use aikv_db::command::error::CmdError;
use aikv_db::command::spec::{Flags, OnTimeout};
use aikv_db::command::table::Command;
use aikv_db::command::{BlockOn, Garbage, KeyHashHint, Outcome};
use aikv_db::keyspace::HashedKey;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::{Args, OwnedArgs};
use aikv_persistence::replication::AckRequest;
use aikv_sys::clock::MonoMs;

/// The reply to a client unblocked by CLIENT UNBLOCK ... ERROR.
pub(crate) const UNBLOCKED: CmdError = CmdError::new("UNBLOCKED client unblocked via CLIENT UNBLOCK");
/// Some blocked commands are retried on a timer. If such a command is a write and clients are paused, its
/// retry is postponed by this long.
const PAUSED_RETRY_INTERVAL_MS: u64 = 100;
pub(crate) const WAITAOF_WITHOUT_AOF: CmdError =
    CmdError::new("ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.");

impl Server {
    /// Blocks a client on keys and stores its command, like `blockForKeys` in Redis.
    pub(super) fn block_on_keys(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: OwnedArgs,
        mut on: BlockOn,
    ) {
        let args = on.args.take().map_or(args, |stored| *stored);
        let now = self.time.now.mono();
        let resumed_deadline = client.take_resumed_deadline();
        let deadline =
            deadline_after(self.time.now.mono_ns, on.timeout_ms).map(|full| resumed_deadline.unwrap_or(full));
        let retry_at = retry_time(now, &on);
        let seq = BlockSeq::default();
        let blocked = BlockedOnKeys { command, args, on, db: client.db, deadline, retry_at, seq };
        self.blocked.block(client, BlockReason::Keys(blocked));
        self.refresh_change_observers();
    }

    /// Unblocks a client without replying, and returns the reason why it was blocked.
    pub(crate) fn clear_blocked_state(&mut self, client: &mut Client) -> Option<BlockReason> {
        let reason = self.blocked.unblock(client)?;
        if let BlockReason::LargeRead(read) = &reason {
            self.cancel_large_read(client, read);
        }
        // Time spent blocked does not count as idle time.
        client.info.last_active_at = self.time.now.mono();
        self.refresh_change_observers();
        Some(reason)
    }

    /// Unblocks a client if `predicate` accepts its block reason, and calls `write` to produce the reply.
    /// Returns false if the client does not exist, is checked out, or is not blocked for such a reason.
    pub(crate) fn unblock_with_reply(
        &mut self,
        id: ClientId,
        predicate: impl FnOnce(&BlockReason) -> bool,
        write: impl FnOnce(&mut Server, &mut Client, &BlockReason),
    ) -> bool {
        let Some(mut client) = self.clients.check_out_by_id(id) else { return false };
        let matched = client.blocked.as_deref().is_some_and(predicate);
        if matched && let Some(reason) = self.clear_blocked_state(&mut client) {
            let call_start = self.begin_command(&client);
            write(self, &mut client, &reason);
            let command = match &reason {
                BlockReason::Keys(blocked) => Some(blocked.command),
                _ => client.last_command,
            };
            let command = command.expect("a blocked client has a command");
            // Even a timeout reveals that the keys are empty, so its reply must wait until the writes to
            // those keys are durable.
            let args = match &reason {
                BlockReason::Keys(blocked) => Some(blocked.args.as_args()),
                _ => None,
            };
            self.finish_command(&mut client, command, args.as_ref(), call_start);
        }
        self.clients.check_in(client);
        matched
    }

    /// Unblocks a client that is blocked on keys or in WAIT or WAITAOF. The client receives `error`, or its
    /// timeout reply if `error` is `None`. Returns false for any other client.
    pub(crate) fn unblock(&mut self, id: ClientId, error: Option<&CmdError>) -> bool {
        let predicate = |reason: &BlockReason| matches!(reason, BlockReason::Keys(_) | BlockReason::Acks(..));
        self.unblock_with_reply(id, predicate, |server, client, reason| match reason {
            BlockReason::Keys(blocked) => server.reply_to_unserved(client, blocked, error),
            BlockReason::Acks(wait, _) => server.reply_to_ack_wait(client, *wait, error),
            _ => unreachable!("excluded by the predicate"),
        })
    }

    fn reply_to_unserved(&mut self, client: &mut Client, blocked: &BlockedOnKeys, error: Option<&CmdError>) {
        if let (None, OnTimeout::Rerun { blocking_args, .. }) = (error, blocked.command.spec.on_timeout) {
            let args = blocked.args.slice(0..blocked.args.len() - blocking_args);
            // The deadline holds in a paused slot too, where this read deletes no expired key.
            let route = self.route_blocked(client, blocked);
            return match self.admit_again(client, blocked.command, args).and(route) {
                Err(Rejection::Error(error)) => self.reply_to_unserved(client, blocked, Some(&error)),
                _ => drop(self.call(client, blocked.command, args, KeyHashHint::default())),
            };
        }
        let id = blocked.command.id;
        self.unit.commands += 1;
        self.stats.commands.record_call(id, 0, self.config.latency_tracking);
        match error {
            Some(error) => {
                self.stats.commands.record_failure(id);
                self.reply_error(client, error);
            }
            None => match blocked.command.spec.on_timeout {
                OnTimeout::Null => client.reply.null(),
                _ => client.reply.null_array(),
            },
        }
    }

    /// Unblocks the clients that have timed out, and retries the commands whose retry timer has fired.
    pub(crate) fn handle_blocked_timeouts(&mut self) {
        while let Some(id) = self.blocked.next_timed_out(self.time.now.mono()) {
            assert!(self.unblock(id, None), "only key and ack waits have a deadline");
        }
        while let Some(id) = self.blocked.pop_due_retry(self.time.now.mono()) {
            self.serve_blocked_client(id);
        }
        if self.can_run_postponed_retries() {
            for id in self.blocked.take_postponed_retries() {
                self.serve_blocked_client(id);
            }
        }
    }

    /// Returns true if a cutover has postponed some retries and has ended, and writes are not paused.
    #[inline]
    pub(crate) fn can_run_postponed_retries(&self) -> bool {
        self.blocked.has_postponed_retries()
            && !self.keyspace.has_paused_slots()
            && self.lifecycle.current_pause().is_none()
    }

    // ---- Blocking on keys ----

    /// Serves the clients blocked on ready keys in FIFO order, like `handleClientsBlockedOnKeys` in Redis.
    /// Keys that become ready in the process are served afterwards instead of recursively.
    pub(crate) fn serve_ready_keys(&mut self) {
        if self.unit_undo.is_active() || std::mem::replace(&mut self.unit.serving_blocked, true) {
            return;
        }
        // A write from the primary may have made the keys ready. The blocked clients' commands are still
        // local commands, so clear the `is_applying` flag while they run.
        let was_applying = self.lifecycle.is_applying();
        if was_applying {
            self.set_applying(false);
        }
        while let Some(key) = self.blocked.pop_ready_key() {
            self.serve_key(&key);
        }
        if was_applying {
            self.set_applying(true);
        }
        self.unit.serving_blocked = false;
    }

    /// Serves the clients blocked on one key. Stops when none of the remaining clients can be woken by the
    /// key's current value. For example, a list wakes a client in BLPOP. A client that blocks during this
    /// call waits for the next change.
    fn serve_key(&mut self, key: &DbKey) {
        let (last, mut from) = (self.blocked.last_seq(), BlockSeq::default());
        loop {
            let name = HashedKey::new(&key.1);
            // On a follower, wake the clients of read rounds even if the key has expired by the local
            // clock. Their retry uses the leader's clock.
            let found = if self.lifecycle.is_replica() && self.config.uses_read_rounds() {
                self.keyspace.db(key.0).find(name).map(|entry| entry.value_type())
            } else {
                self.keyspace.peek(key.0, name).map(|entry| entry.value_type())
            };
            match self.blocked.next_waiter(key, found, from) {
                Some((seq, id)) if seq <= last => {
                    from = seq.next();
                    self.serve_blocked_client(id);
                }
                _ => return,
            }
        }
    }

    /// Retries a client's stored command. If the command blocks again, the client keeps its queue position
    /// and deadline.
    fn serve_blocked_client(&mut self, id: ClientId) {
        let Some(mut client) = self.clients.check_out_by_id(id) else { return };
        let is_open = client.close.is_none();
        match client.blocked.take().map(|reason| *reason) {
            Some(BlockReason::Keys(blocked)) if is_open => self.retry_blocked_command(&mut client, blocked),
            reason => client.blocked = reason.map(Box::new),
        }
        self.clients.check_in(client);
    }

    fn route_blocked(&mut self, client: &Client, blocked: &BlockedOnKeys) -> Result<(), Rejection> {
        let Some(mut router) = self.router() else { return Ok(()) };
        router.route_blocked(client, blocked.command, &blocked.args.as_args())
    }

    fn retry_blocked_command(&mut self, client: &mut Client, mut blocked: BlockedOnKeys) {
        let command = blocked.command;
        if blocked.retry_at.is_some()
            && command.has_flag(Flags::WRITE)
            && self.lifecycle.current_pause().is_some()
        {
            // Postpone the retry, because the command might write, which the pause forbids.
            let retry_at = self.time.now.mono().plus_ms(PAUSED_RETRY_INTERVAL_MS);
            self.blocked.set_retry(client.id, &mut blocked, Some(retry_at));
            client.blocked = Some(Box::new(BlockReason::Keys(blocked)));
            return;
        }
        let route = self.route_blocked(client, &blocked);
        if let Err(Rejection::Wait(_)) = route {
            self.blocked.postpone_retry(client.id, &blocked);
            client.blocked = Some(Box::new(BlockReason::Keys(blocked)));
            return;
        }
        let admitted = self.admit_again(client, command, blocked.args.as_args()).and(route);
        self.time.refresh();
        let call_start = self.begin_command(client);
        // Forbid large reads here. They may have to be postponed, and a woken command is no longer in the
        // query buffer.
        let outer = std::mem::replace(&mut self.unit.deny_blocking, true);
        let still_blocked = match &admitted {
            Err(Rejection::Error(error)) => {
                self.stats.commands.record_rejection(command.id);
                self.reply_error(client, error);
                false
            }
            _ => match self.call(client, command, blocked.args.as_args(), KeyHashHint::default()) {
                Outcome::Block(on) => {
                    let retry_at = retry_time(self.time.now.mono(), &on);
                    self.blocked.set_retry(client.id, &mut blocked, retry_at);
                    true
                }
                Outcome::Done => false,
                Outcome::FreeThenReply(_) | Outcome::Suspend | Outcome::Continue(_) | Outcome::Defer(_) => {
                    unreachable!("a key-blocking command only completes or blocks")
                }
            },
        };
        self.unit.deny_blocking = outer;
        client.blocked = Some(Box::new(BlockReason::Keys(blocked)));
        if still_blocked {
            return self.finish_command(client, command, None, call_start);
        }
        let Some(BlockReason::Keys(blocked)) = self.clear_blocked_state(client) else {
            unreachable!("blocked on keys")
        };
        self.finish_command(client, command, Some(&blocked.args.as_args()), call_start);
    }

    // ---- Lazy free ----

    /// Frees a value in the background and then replies OK. If CLIENT REPLY suppresses the reply, the value
    /// is freed inline instead. A deferred OK might be sent despite the suppression, and the client would
    /// mistake it for the reply to a later command.
    pub(super) fn free_then_reply(&mut self, client: &mut Client, garbage: Garbage) {
        if client.reply_mode != ReplyMode::On {
            drop(garbage);
            return client.reply.ok();
        }
        let background = &self.background;
        background.drop_later(garbage.value, garbage.free_effort);
        if background.pending_objects() == 0 {
            return client.reply.ok();
        }
        background.notify_when_freed(client.id.get());
        self.blocked.block(client, BlockReason::LazyFree);
    }

    /// Replies to the clients whose background free has finished.
    pub(crate) fn unblock_lazy_free_clients(&mut self) {
        for token in self.background.take_freed_tokens() {
            self.unblock_with_reply(
                ClientId::new(token),
                |reason| matches!(reason, BlockReason::LazyFree),
                |_, client, _| client.reply.ok(),
            );
        }
    }

    // ---- WAIT and WAITAOF ----

    /// Replies to WAIT or WAITAOF immediately if enough acknowledgments have arrived, or if blocking is not
    /// allowed. Otherwise blocks the client.
    pub(crate) fn wait_for_acks(&mut self, client: &mut Client, mut wait: AckWait, args: Args<'_>) {
        wait.deadline = client.take_resumed_deadline().or(wait.deadline);
        // On a cluster node, ask the Raft thread to report the followers' progress. Do this before the check
        // below, so that no acknowledgment is missed.
        if wait.replicas > 0 && !self.unit.deny_blocking {
            self.cluster.watch_followers(true);
        }
        let replicas = self.count_acks(wait);
        if self.is_satisfied(wait, replicas) || self.unit.deny_blocking {
            self.acks().write_acks(client, wait.kind, replicas);
        } else {
            if wait.replicas > 0 {
                self.replication.request_acks(match wait.kind {
                    AckWaitKind::Wait => AckRequest::Offset,
                    AckWaitKind::WaitAof => AckRequest::Fsync,
                });
            }
            if let Some(primary) = self.cluster.primary_term_mut() {
                primary.has_new_replica_wait |= wait.replicas > 0;
                if wait.kind == AckWaitKind::WaitAof {
                    primary.wal_fsyncs.request_barrier();
                }
            }
            self.blocked.block(client, BlockReason::Acks(wait, args.to_owned()));
        }
    }

    /// Starts an fsync for a WAITAOF on this server or its primary. A client cannot force one if the operator
    /// chose `appendfsync no`.
    pub(crate) fn request_aof_fsync(&mut self) {
        if self.config.appendfsync != Appendfsync::No {
            self.persistence.aof.request_fsync();
        }
    }

    fn count_acks(&self, wait: AckWait) -> usize {
        self.acks().count_replicas_at(wait.replica_offset, wait.kind.durability())
    }

    /// Returns true if WAIT or WAITAOF can reply. The reply must use the same count of `replicas`. A second
    /// count could be lower, because the Raft thread resets the progress of the followers at a leader change.
    fn is_satisfied(&mut self, wait: AckWait, replicas: usize) -> bool {
        let fsynced = wait.local_offset.is_none_or(|offset| self.acks().is_fsynced(offset));
        if !fsynced {
            self.request_aof_fsync();
        }
        fsynced && replicas as u64 >= wait.replicas
    }

    fn unblock_if_acked(&mut self, id: ClientId) {
        let client = self.clients.index_of(id).and_then(|index| self.clients.get(index));
        let Some(&BlockReason::Acks(wait, _)) = client.and_then(|client| client.blocked.as_deref()) else {
            return;
        };
        let replicas = self.count_acks(wait);
        if self.is_satisfied(wait, replicas) {
            self.unblock_with_reply(
                id,
                |_| true,
                |server, client, _| server.acks().write_acks(client, wait.kind, replicas),
            );
        }
    }

    /// Unblocks the clients whose writes have reached enough replicas.
    pub(crate) fn process_replica_waits(&mut self) {
        let candidates = self.blocked.replica_waiters_up_to(self.repl_stream.end_offset());
        self.cluster.watch_followers(!candidates.is_empty());
        for id in candidates {
            self.unblock_if_acked(id);
        }
    }

    /// Replies to WAIT or WAITAOF with an error or with the current counts.
    fn reply_to_ack_wait(&mut self, client: &mut Client, wait: AckWait, error: Option<&CmdError>) {
        match error {
            Some(error) => self.reply_error(client, error),
            None => self.acks().write_acks(client, wait.kind, self.count_acks(wait)),
        }
    }

    /// Unblocks the clients whose writes are now fsynced. If the AOF was turned off, all clients that wait
    /// for a local fsync get an error.
    pub(crate) fn process_aof_waits(&mut self) {
        let aof_off = !self.acks().has_append_only_log();
        let reached = if aof_off { ReplOffset::MAX } else { self.acks().fsynced_offset() };
        for id in self.blocked.aof_waiters_up_to(reached) {
            if aof_off {
                self.unblock(id, Some(&WAITAOF_WITHOUT_AOF));
            } else {
                self.unblock_if_acked(id);
            }
        }
    }
}

/// Converts a timeout to a monotonic deadline. A timeout of 0 means no deadline.
pub(crate) fn deadline_after(now_ns: u64, timeout_ms: i64) -> Option<MonoMs> {
    // Rounding down would end the wait up to a millisecond early.
    let now = MonoMs::from_ms(now_ns.div_ceil(1_000_000));
    (timeout_ms > 0).then(|| now.plus_ms(timeout_ms.unsigned_abs()))
}

/// Returns the time at which a blocked command is retried even if no key is ready.
fn retry_time(now: MonoMs, on: &BlockOn) -> Option<MonoMs> {
    on.retry_after_ms.map(|ms| now.plus_ms(ms.max(1).unsigned_abs()))
}

/// Writes the reply of a command that would block inside a transaction or script.
pub(crate) fn write_would_block_reply(client: &mut Client, on_timeout: OnTimeout) {
    match on_timeout {
        OnTimeout::Null | OnTimeout::NullArrayOrNull => client.reply.null(),
        OnTimeout::NullArray => client.reply.null_array(),
        OnTimeout::Rerun { refusal, .. } => client.reply.error(refusal.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::TestServer;
    use aikv_config::Config;
    use aikv_db::client_id::ClientIndex;

    fn send(server: &mut TestServer, index: ClientIndex, request: &str) -> String {
        server.send(index, request);
        server.before_sleep();
        server.output(index)
    }

    #[test]
    fn timeout_does_not_end_early() {
        let mut server = TestServer::new(Config::default());
        let [blocked, other] = [server.connect(), server.connect()];
        server.time.clock.advance(900_000);
        assert_eq!(send(&mut server, blocked, "BLPOP k 1"), "");
        for (advance_ns, reply) in [(999_500_000, ""), (1_000_000, "*-1\r\n")] {
            server.time.clock.advance(advance_ns);
            send(&mut server, other, "PING");
            assert_eq!(server.output(blocked), reply);
        }
    }

    #[test]
    fn timeouts_ignore_wall_clock_jumps() {
        let mut server = TestServer::new(Config::default());
        let indexes = [server.connect(), server.connect()];
        assert_eq!(send(&mut server, indexes[0], "BLPOP k 1"), "");
        for (jump_ms, advance_ms, reply) in [(3_600_000, 500, ""), (-7_200_000, 600, "*-1\r\n")] {
            server.time.clock.jump_wall_ms(jump_ms);
            server.advance_ms(advance_ms);
            assert_eq!(send(&mut server, indexes[1], "PING"), "+PONG\r\n");
            assert_eq!(server.output(indexes[0]), reply, "after {jump_ms}");
        }
        send(&mut server, indexes[0], "CLIENT PAUSE 1000");
        server.time.clock.jump_wall_ms(-3_600_000);
        server.advance_ms(1_001);
        server.begin_iteration();
        server.before_sleep();
        assert_eq!(send(&mut server, indexes[1], "PING"), "+PONG\r\n");
    }
}
