//! `call`: the one function in which every command of every source runs.

use super::Server;
use super::{ServerCtx, wait};
use crate::command::redact::redact;
use crate::command::spec::Flags;
use crate::command::table::{Command, Handler};
use crate::command::{CmdError, CmdResult, Ctx, Hashed, Outcome, Propagate};
use crate::resp::{Args, Mark, request_len};
use crate::session::client::{Client, Role};
use crate::session::gates;
use crate::stats::slowlog::{SlowEntry, shorten, shorten_one};

impl Server {
    /// Runs a command for a client: the handler, then what is counted, logged and propagated of it. The
    /// reply is in the client's output; an error takes back a half-written one. Must run inside a unit.
    #[inline]
    pub(super) fn call(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hashed: Hashed,
    ) -> Outcome {
        debug_assert!(self.unit.depth > 0, "commands run inside a unit");
        let mark = client.reply.mark();
        let dirty = self.keyspace.changes.dirty;
        self.unit.together |= !command.is(Flags::TOUCHES_ARBITRARY_KEYS);
        let start_ns = self.time.now.mono_ns;
        let (result, propagate) = self.run_handler(client, command, args, hashed);
        self.time.read();
        let outcome = self.settle(client, command, args, mark, start_ns, result);
        if client.tracks {
            self.remember_reads(command, args);
        }
        let changed = self.keyspace.changes.dirty != dirty || matches!(propagate, Propagate::Always);
        if changed && self.propagating() && !self.unit.muted {
            self.effects.note(&mut self.keyspace.changes, client.db, command, args, propagate);
        } else if changed && self.is_writable_replica() && !self.life.applies() {
            self.replication.wrote_itself = true;
        }
        outcome
    }

    /// Counts a call that is complete and writes its error; one that goes on later is only noted.
    #[inline(always)]
    pub(super) fn settle(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        mark: Mark,
        start_ns: u64,
        result: CmdResult,
    ) -> Outcome {
        let ns = self.time.now.mono_ns - start_ns;
        self.unit.command_ns += ns;
        match &result {
            Ok(Outcome::Block(_)) => {}
            Ok(Outcome::Park) => self.note_parked(command, args, mark, start_ns),
            _ => self.count_call(client, command, args, mark, ns),
        }
        match result {
            Ok(outcome) => outcome,
            Err(error) => {
                client.reply.rewind(mark);
                self.stats.commands.failed(command.id);
                self.reply_error(client, &error);
                Outcome::Done
            }
        }
    }

    /// Counts a call that is complete (one that has to wait is counted when it comes to its end).
    #[inline]
    fn count_call(&mut self, client: &Client, command: &Command, args: Args<'_>, mark: Mark, ns: u64) {
        if client.role == Role::Internal {
            return;
        }
        self.stats.commands.ran(command.id, ns, self.config.latency_tracking);
        self.unit.commands += 1;
        if ns >= self.slow_ns {
            self.note_slow(client, command, args, mark, ns);
        }
    }

    #[inline]
    fn run_handler(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hashed: Hashed,
    ) -> (CmdResult, Propagate) {
        match command.handler {
            Handler::Data(run) => {
                let restricted = client.gates & gates::ACL != 0 && command.is(Flags::READS_OTHER_KEYS);
                let reads_all_keys = !restricted || self.reads_any_key(client, command, &args);
                let output_max = client.output_max(&self.clients.rules.output);
                let mut ctx = Ctx::new(
                    &mut self.keyspace,
                    client.db,
                    args,
                    &mut client.reply,
                    &self.config,
                    command.spec.name,
                    hashed,
                );
                ctx.reads_all_keys = reads_all_keys;
                ctx.in_script = client.role == Role::Script;
                ctx.from_log = self.armed & gates::LOADING != 0 || self.life.applies();
                ctx.output_max = output_max;
                let result = run(&mut ctx);
                (result, ctx.propagate)
            }
            Handler::Server(function) | Handler::Script(function, _) => {
                let run = self.functions[usize::from(function)];
                let mut ctx =
                    ServerCtx { server: self, client, args, command, propagate: Propagate::Verbatim };
                let result = run(&mut ctx);
                (result, ctx.propagate)
            }
            Handler::Container => unreachable!("containers are refused before they run"),
        }
    }

    /// Runs a command that a connected client sent and lets the client wait if the command has to.
    #[inline]
    pub(super) fn call_for_client(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hashed: Hashed,
    ) {
        match self.call(client, command, args, hashed) {
            Outcome::Done => {}
            Outcome::Block(on) => self.block(client, command, args.to_owned(), *on),
            Outcome::Park => self.park(client),
            Outcome::Free(garbage) => self.free_and_answer(client, *garbage),
        }
        if self.clients.has_monitors() {
            self.feed_monitors(client, command, args);
        }
    }

    /// Runs a command inside a transaction or script: one that has to wait answers at once as if its time
    /// were over. `Park`: it is a script that goes on later; otherwise it is done.
    pub(super) fn call_without_waiting(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hashed: Hashed,
    ) -> Outcome {
        let outer = std::mem::replace(&mut self.unit.no_waiting, true);
        let outcome = self.call(client, command, args, hashed);
        self.unit.no_waiting = outer;
        match outcome {
            Outcome::Done => {}
            Outcome::Block(_) => {
                wait::write_no_wait(client, command.spec.on_timeout);
                self.count_call(client, command, args, client.reply.mark(), 0);
            }
            Outcome::Free(garbage) => {
                // Nobody can be made to wait here, and who asked for SYNC wants the memory back: as in Redis.
                drop(garbage);
                client.reply.ok();
            }
            Outcome::Park => return Outcome::Park,
        }
        self.read_many_changes();
        if self.clients.has_monitors() {
            self.feed_monitors(client, command, args);
        }
        Outcome::Done
    }

    /// Writes an error reply and counts it.
    pub(super) fn reply_error(&mut self, client: &mut Client, error: &CmdError) {
        client.reply.error(error.as_bytes());
        if !error.is_counted() {
            self.stats.count_error(error.code());
        }
    }

    /// Records a slow command in the slow log, the latency monitor and the server's log.
    #[cold]
    fn note_slow(&mut self, client: &Client, command: &Command, args: Args<'_>, mark: Mark, ns: u64) {
        if self.stats.hot.tracking || self.stats.hot.is_glancing() {
            self.note_keys(client, command, args, mark, ns);
        }
        if self.seat.is_some() && self.config.cluster_slot_stats_enabled {
            self.note_slot(client, command, args, mark, ns);
        }
        let (us, ms) = (ns / 1000, ns / 1_000_000);
        self.note_latency(if command.is(Flags::FAST) { "fast-command" } else { "command" }, ms);
        if command.is(Flags::SKIP_SLOWLOG) {
            return;
        }
        self.note_large(client, command, args, mark);
        let slower_than = self.config.slowlog_log_slower_than;
        let off = slower_than < 0 || self.config.slowlog_max_len == 0;
        if off || us < slower_than as u64 {
            return;
        }
        self.look_at_slow(client.db, command, args);
        let entry = self.log_entry(client, command, args, us);
        if us >= SLOW_LOG_LINE_US {
            let count = if self.config.hide_user_data_from_log { 1 } else { entry.args.len() };
            let words: Vec<_> = entry.args[..count].iter().map(|a| String::from_utf8_lossy(a)).collect();
            log::warn!(target: "aikv", "Slow command: {} took {}ms", words.join(" "), ms);
        }
        self.stats.slowlog.add(entry, self.config.slowlog_max_len);
    }

    /// What the logs keep of a command, by its duration or bytes.
    fn log_entry(&self, client: &Client, command: &Command, args: Args<'_>, value: u64) -> SlowEntry {
        SlowEntry {
            id: 0,
            unix_seconds: self.time.now.wall_ms / 1000,
            value,
            args: shorten(redact(command, args).iter().map(Vec::as_slice)),
            argc: args.len(),
            peer: client.peer.addr.clone(),
            client_name: shorten_one(&client.name),
        }
    }

    /// Records a command whose request or reply is large, where that is wanted.
    fn note_large(&mut self, client: &Client, command: &Command, args: Args<'_>, mark: Mark) {
        let is_large = |bytes: usize, max: i64| max >= 0 && bytes as u64 > max as u64;
        let (request, reply) = (request_len(args.iter()), client.reply.bytes_since(mark));
        if is_large(request, self.config.commandlog_request_larger_than) {
            let entry = self.log_entry(client, command, args, request as u64);
            self.stats.large_requests.add(entry, self.config.commandlog_large_request_max_len);
        }
        if is_large(reply, self.config.commandlog_reply_larger_than) {
            let entry = self.log_entry(client, command, args, reply as u64);
            self.stats.large_replies.add(entry, self.config.commandlog_large_reply_max_len);
        }
    }
}

/// Only commands at least this slow get a line in the server's log, whatever the slow log records.
const SLOW_LOG_LINE_US: u64 = 10_000;

#[cfg(test)]
mod tests {
    use crate::config::Config;
    use crate::server::Server;
    use crate::session::Peer;
    use crate::sys::background::Background;
    use crate::sys::clock::Clock;

    #[test]
    fn the_slow_log_keeps_little_of_a_long_name() {
        let config = Config { slowlog_log_slower_than: 0, ..Config::default() };
        let mut server = Server::new(config, Clock::fake(0), 7, Background::inline()).unwrap();
        let slot = server.accept(Peer { is_local: true, ..Peer::default() }).unwrap();
        let requests = format!("CLIENT SETNAME {}\r\nSET k v\r\n", "n".repeat(5000));
        server.clients.get_mut(slot).unwrap().input.feed(requests.as_bytes());
        server.run(slot);
        let entry = server.stats.slowlog.iter().next().unwrap();
        assert_eq!((entry.args[0].as_slice(), entry.client_name.len() < 200), (&b"SET"[..], true));
    }
}
