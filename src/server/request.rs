//! The way of a client's requests: what has come is parsed and run in order. [`Server::begin`] and
//! [`Server::finish`] stand around every command of a client, whether it came just now, waited for a key or
//! was parked: what a finished command leaves is settled there and nowhere else.

use super::Server;
use super::gate::Reject;
use super::running::{Begun, Prepared};
use crate::collections::hash::slot_in;
use crate::command::spec::Flags;
use crate::command::table::{Command, Handler};
use crate::command::{CmdError, Hashed, Outcome};
use crate::resp::request::Limits;
use crate::resp::{Args, Input, Mark};
use crate::session::client::{Blocked, Client, ReplyMode, Role};
use crate::session::queue::Queue;

/// How a turn ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// All input that can be run was run.
    Done,
    /// There is more: another turn is due.
    More,
}

/// What became of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Processed {
    Ran,
    Postponed,
}

/// A command that may not be queued.
const NOT_IN_MULTI: CmdError = CmdError::new("ERR Command not allowed inside a transaction");

impl Server {
    /// Parses and runs a client's input, at most one batch of it.
    pub fn run(&mut self, slot: usize) -> Turn {
        let Some(mut client) = self.clients.take(slot) else { return Turn::Done };
        if client.role == Role::Primary {
            return self.run_link(client);
        }
        if client.close.is_some() || client.blocked.is_some() {
            self.clients.put(client);
            return Turn::Done;
        }
        client.active_ms = self.time.now.mono_ms();
        // A client takes its input out while it runs: arguments are borrowed from it.
        let mut input = std::mem::take(&mut client.input);
        input.parse(self.request_limits(&client));
        client.noted_input = (input.pending_bytes(), input.buffer_capacity());
        client.input_room_peak = client.input_room_peak.max(client.noted_input.1);
        client.input_room = client.input_room.max(client.input_room_peak);
        let mut batch = std::mem::take(&mut self.batch);
        batch.clear();
        let start = client.output_end();
        self.run_batch(&mut client, &mut input, &mut batch);
        if self.seat.is_some() {
            self.hold_unleased(&mut client, start, batch.iter().filter_map(|prepared| prepared.command));
        }
        self.batch = batch;
        let open = client.close.is_none() && client.blocked.is_none();
        if open && let Some(error) = input.take_error() {
            self.protocol_error(&mut client, error.0);
        }
        let more = open && input.has_more();
        client.input = input;
        match client.blocked.as_deref() {
            Some(Blocked::Script) => self.keep_parked(client),
            _ => self.clients.put(client),
        }
        if more { Turn::More } else { Turn::Done }
    }

    /// Leaves in `batch` what was found out of the requests, at least of all that ran.
    fn run_batch(&mut self, client: &mut Client, input: &mut Input, batch: &mut Vec<Prepared>) {
        self.keyspace.touching = !client.no_touch;
        for at in 0.. {
            let Some((prepared, request)) = self.next_prepared(client.db, input, batch, at) else { break };
            let args = input.args(request);
            if let Some(seat) = &mut self.seat {
                seat.first_key = (prepared.hashed.index, slot_in(prepared.hashed.hash) as u16);
            }
            if self.process(client, prepared, args) == Processed::Postponed {
                input.unget();
                break;
            }
            if client.close.is_some() || client.blocked.is_some() || self.clients.is_over_output_limit(client)
            {
                break;
            }
        }
    }

    fn request_limits(&self, client: &Client) -> Limits {
        Limits {
            bulk_bytes_max: self.config.proto_max_bulk_len as u64,
            unauthenticated: !client.authenticated && self.must_authenticate(),
        }
    }

    /// Runs one request, or refuses, queues or postpones it.
    #[inline]
    fn process(&mut self, client: &mut Client, prepared: Prepared, args: Args<'_>) -> Processed {
        client.last_command = prepared.command;
        let command = match prepared.command {
            Some(command) if self.is_runnable(command, &args) => command,
            _ => return self.refuse_unrunnable(client, prepared.command, args),
        };
        // What a script declares counts where anybody looks.
        let looks = self.has_gates(client) || client.multi.is_some();
        let command = match command.is(Flags::SCRIPT_RUNNER) && looks {
            true => self.script_variant(command, &args),
            false => command,
        };
        let admitted = self.admit(client, command, &args);
        self.take_letters(client);
        match admitted {
            Ok(()) => {}
            Err(Reject::Error(error)) => {
                let start = client.output_end();
                let processed = self.refuse(client, Some(command), args, &error);
                self.gate_redirect(client, start);
                return processed;
            }
            Err(Reject::Postpone) => return self.postpone(client),
        }
        client.commands += 1;
        if client.multi.is_some() && !command.is(Flags::IMMEDIATE_IN_MULTI) {
            return self.queue(client, command, args, prepared.hashed);
        }
        let begun = self.begin(client);
        self.call_for_client(client, command, args, prepared.hashed);
        self.finish(client, command, Some(&args), begun);
        Processed::Ran
    }

    /// Keeps a command of a transaction for EXEC.
    fn queue(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        hashed: Hashed,
    ) -> Processed {
        if command.is(Flags::NO_MULTI) {
            return self.refuse(client, Some(command), args, &NOT_IN_MULTI);
        }
        let mark = client.reply.mark();
        let multi = client.multi.as_mut().expect("a transaction is open");
        // EXEC refuses one that was aborted: nothing of it is kept.
        if !multi.aborted {
            multi.queue.push(command, &args, hashed);
        }
        client.reply.simple("QUEUED");
        if client.reply_mode != ReplyMode::On {
            self.suppress_reply(client, mark);
        }
        Processed::Ran
    }

    /// Whether a row can run with these arguments at all.
    #[inline]
    pub(super) fn is_runnable(&self, command: &Command, args: &Args<'_>) -> bool {
        command.spec.arity_ok(args.len())
            && !matches!(command.handler, Handler::Container)
            && (command.subcommands.is_empty() || args.len() == 1 || command.is(Flags::OPEN_CONTAINER))
    }

    fn postpone(&mut self, client: &mut Client) -> Processed {
        self.waits.wait(client, Blocked::Postponed);
        Processed::Postponed
    }

    // ---- around every command of a client ----

    /// Begins a command of a client: a unit of its own.
    #[inline]
    pub(super) fn begin(&mut self, client: &Client) -> Begun {
        let begun = self.begin_inside(client);
        self.enter_unit();
        begun
    }

    /// The same in a unit that is open: a parked script goes on.
    #[inline]
    pub(super) fn begin_inside(&mut self, client: &Client) -> Begun {
        Begun {
            mark: client.reply.mark(),
            start: client.output_end(),
            before: self.effects.end(),
            outer: std::mem::replace(&mut self.unit.client, client.id),
        }
    }

    /// Settles what a command leaves: its unit ends, and its reply is dropped or held as the client and the
    /// configuration want it. A command that has to wait is finished when it is answered. Without arguments
    /// the reply depends on what the client wrote last.
    #[inline(always)]
    pub(super) fn finish(
        &mut self,
        client: &mut Client,
        command: &Command,
        args: Option<&Args<'_>>,
        begun: Begun,
    ) {
        self.leave_unit();
        self.unit.client = begun.outer;
        if self.has_written(command, &begun) {
            self.persist.note_writer(&self.effects, client.log_position);
            client.log_position = self.effects.end();
        }
        if client.blocked.is_some() {
            return self.put_off(client, &begun);
        }
        if client.reply_mode != ReplyMode::On {
            // Confirmations of subscriptions are no replies.
            let pushes = command.is(Flags::PUSH_REPLY) && client.reply_mode != ReplyMode::Replica;
            let mark = if pushes { client.reply.mark() } else { begun.mark };
            self.suppress_reply(client, mark);
        }
        if client.tracks {
            self.end_caching(client, Some(command));
        }
        if self.effects.is_holding() {
            self.gate_reply(client, command, args, &begun);
        }
        self.take_letters(client);
    }

    /// The rest of the reply comes later; who wants none is not sent its beginning either.
    #[cold]
    pub(super) fn put_off(&mut self, client: &mut Client, begun: &Begun) {
        if client.reply_mode != ReplyMode::On {
            client.reply.rewind(begun.mark);
        }
        // A parked script may have written some of its reply, or its transaction: nothing comes in between.
        if !matches!(client.blocked.as_deref(), Some(Blocked::Script)) {
            self.take_letters(client);
        }
    }

    /// CLIENT REPLY OFF and SKIP; and replicas, which would take a reply for what others did.
    #[cold]
    pub(super) fn suppress_reply(&mut self, client: &mut Client, mark: Mark) {
        if client.reply_mode == ReplyMode::Replica && client.reply.wrote_since(mark) {
            self.cut_off_replica(client, mark);
        }
        client.reply.rewind(mark);
        client.reply_mode = match client.reply_mode {
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
            other => other,
        };
    }

    // ---- transactions ----

    /// Runs the commands of a transaction. `Park`: one is a script that goes on later, and the rest after it.
    pub(super) fn run_queue(&mut self, client: &mut Client, mut queue: Queue) -> Outcome {
        while let Some((command, args, hashed)) = queue.take_next() {
            // A node hashes keys in another way, which it may not have been when they came.
            let hashed = if self.seat.is_some() { Hashed::default() } else { hashed };
            match self.admit_queued(client, command, &args) {
                Err(Reject::Error(error)) => self.reply_error(client, &error),
                _ => {
                    if let Outcome::Park = self.call_without_waiting(client, command, args, hashed) {
                        self.park_queue(queue);
                        return Outcome::Park;
                    }
                }
            }
            self.clients.drop_excess_output(client);
        }
        self.runner.spare = queue.emptied();
        Outcome::Done
    }
}
