//! A round: each client that is ready is read once and runs a batch, in the order of their events. Those who
//! send little are read together and wait for each other, as the requests of one pipeline do. Sends nothing.

use super::Reactor;
use super::connection::{Connection, Flow};
use crate::server::ahead::CLIENTS_AHEAD;
use crate::server::request::Turn;
use crate::session::client::{Blocked, Client, Close, Role};
use std::os::fd::BorrowedFd;

/// Bytes read from one connection in one turn.
pub(super) const READ_BUDGET: usize = 16 * 1024;
/// The same from a primary, which sends a lot at once.
const PRIMARY_READ_BUDGET: usize = 256 * 1024;
/// Input up to so many bytes is too short a pipeline to overlap its own cache misses.
const SHORT_INPUT: usize = 256;
/// Bytes read from each of those who are read together, and from all of them.
const ROOM_BYTES: usize = 2048;
pub(super) const ROOMS_BYTES: usize = ROOM_BYTES * CLIENTS_AHEAD;

/// The socket of a plain client that is between two requests, and sent little last time.
fn brief_socket<'a>(connection: &'a Connection, client: &Client) -> Option<BorrowedFd<'a>> {
    let is_plain = client.role == Role::Normal && client.close.is_none();
    let is_between = !client.input.has_more() && !client.input.is_mid_request();
    let is_brief = connection.readable && connection.last_read <= SHORT_INPUT;
    connection.plain_socket().filter(|_| is_plain && is_between && is_brief)
}

impl Reactor {
    pub(super) fn run_round(&mut self) {
        let mut round = std::mem::take(&mut self.round);
        round.chunks(CLIENTS_AHEAD).for_each(|slots| self.run_some(slots));
        round.clear();
        self.round = round;
    }

    fn run_some(&mut self, slots: &[usize]) {
        let are_read = self.read_together(slots);
        for (&slot, is_read) in slots.iter().zip(are_read) {
            let Some(connection) = self.connections.get_mut(slot).and_then(Option::as_mut) else { continue };
            connection.queued = false;
            if !(is_read || self.read_client(slot)) || (slots.len() > 1 && self.gather(slot)) {
                continue;
            }
            self.run_gathered();
            let mut goes_on = self.run_client(slot);
            if is_read && let Some(client) = self.server.clients.get_mut(slot) {
                // It has read into a buffer of its own, and keeps no more of that than of a lent one.
                client.input.give_back(&mut Vec::new());
            }
            // The rest of a big argument is most likely here already: saves a turn of the loop.
            if goes_on && self.is_amid_big(slot) {
                goes_on = self.read_client(slot) && self.run_client(slot);
            }
            if goes_on {
                self.enqueue_next(slot);
            }
        }
        self.run_gathered();
    }

    /// Reads for those who are likely to have sent little, in one system call; tells who has given bytes.
    fn read_together(&mut self, slots: &[usize]) -> [bool; CLIENTS_AHEAD] {
        let mut are_read = [false; CLIENTS_AHEAD];
        let Some(ring) = self.ring.as_mut().filter(|_| slots.len() > 1) else { return are_read };
        let sockets: [_; CLIENTS_AHEAD] = std::array::from_fn(|at| {
            let slot = *slots.get(at)?;
            brief_socket(self.connections.get(slot)?.as_ref()?, self.server.clients.get(slot)?)
        });
        if sockets.iter().flatten().count() < 2 {
            return are_read;
        }
        let lengths = ring.receive(sockets.into_iter().flatten().zip(self.rooms.chunks_mut(ROOM_BYTES)));
        let were_asked = sockets.map(|socket| socket.is_some());
        for (room, at) in (0..slots.len()).filter(|at| were_asked[*at]).enumerate() {
            let (slot, mut n) = (slots[at], lengths[room]);
            if n > 0
                && let Some(connection) = &mut self.connections[slot]
                && let Some(client) = self.server.clients.get_mut(slot)
            {
                connection.note_read(n, ROOM_BYTES);
                client.input.feed(&self.rooms[room * ROOM_BYTES..][..n]);
                // As much runs as after a plain read: who sends and leaves gets no second turn. An end is
                // found again by the next read.
                if n == ROOM_BYTES
                    && let Flow::Bytes(more) = connection.read(&mut client.input, READ_BUDGET - n)
                {
                    n += more;
                }
                self.count_read(slot, n);
                are_read[at] = true;
            }
        }
        are_read
    }

    /// Counts bytes that a client has sent, and closes it if too many wait.
    fn count_read(&mut self, slot: usize, bytes: usize) {
        if let Some(client) = self.server.clients.get_mut(slot) {
            client.bytes_in += bytes as u64;
        }
        self.server.stats.counters.net_input_bytes += bytes as u64;
        self.server.stats.counters.reads += 1;
        self.server.clients.check_input(slot, self.server.config.client_query_buffer_limit);
    }

    /// Lets a client that has sent little wait for the next ones of the round, so that their cache misses
    /// overlap: a twelfth of a single GET. False if it is not such a one.
    fn gather(&mut self, slot: usize) -> bool {
        let is_drained = self.connections[slot].as_ref().is_some_and(|connection| !connection.readable);
        let Some(client) = self.server.clients.get_mut(slot) else { return false };
        if !is_drained || client.input.pending_bytes() > SHORT_INPUT {
            return false;
        }
        client.input.give_back(&mut self.scratch);
        self.gathered.push(slot);
        true
    }

    /// Runs those who were gathered. None of them has the scratch buffer, which another may have now.
    fn run_gathered(&mut self) {
        let mut gathered = std::mem::take(&mut self.gathered);
        self.server.prefetch_for(&gathered);
        for slot in gathered.drain(..) {
            if self.server.run(slot) == Turn::More {
                self.enqueue_next(slot);
            }
            if let Some(client) = self.server.clients.get_mut(slot) {
                client.input.compact();
            }
        }
        self.gathered = gathered;
    }

    /// Whether a client has sent the beginning of a big argument.
    fn is_amid_big(&self, slot: usize) -> bool {
        self.server.clients.get(slot).is_some_and(|client| client.input.big_missing().is_some())
    }

    /// The first half of a client's turn: reads once. False if its turn is over with that.
    fn read_client(&mut self, slot: usize) -> bool {
        let Some(connection) = self.connections.get_mut(slot).and_then(Option::as_mut) else { return false };
        let Some(client) = self.server.clients.get_mut(slot) else { return false };
        if client.close.is_some() {
            // What is still to be sent to it goes out as the socket takes it, unless nobody is there.
            if connection.failed {
                self.server.close_client(slot, Close::Now);
            }
            return false;
        }
        // Input that was not run yet holds back further reading: a client cannot fill the memory by
        // sending faster than it is served. A blocked client is read on, to notice its end.
        if connection.readable && !client.input.has_more() {
            let budget = if client.role == Role::Primary { PRIMARY_READ_BUDGET } else { READ_BUDGET };
            client.input.lend(&mut self.scratch);
            let flow = connection.read(&mut client.input, budget);
            // Before a request runs: a debugger of scripts reads on from the same socket.
            if connection.await_bytes(client.input.big_missing().filter(|_| !connection.readable)) {
                self.awaiting.push(slot);
            }
            match flow {
                Flow::Bytes(n) => self.count_read(slot, n),
                Flow::Nothing => {}
                Flow::End => {
                    client.input.give_back(&mut self.scratch);
                    // It may have ended its own side only, and wait for a reply that waits for the disk.
                    let is_owed = !client.held.is_empty() && client.blocked.is_none() && !connection.failed;
                    let how = if is_owed { Close::AfterReply } else { Close::Now };
                    self.server.close_client(slot, how);
                    return false;
                }
            }
        } else if connection.ended && client.blocked.is_some() {
            // It has gone while it waits; the requests it left behind are nobody's any more.
            self.server.close_client(slot, Close::Now);
            return false;
        }
        true
    }

    /// The second half: runs a batch. Whether another turn is due at once.
    fn run_client(&mut self, slot: usize) -> bool {
        let turn = self.server.run(slot);
        if let Some(client) = self.server.clients.get_mut(slot) {
            client.input.give_back(&mut self.scratch);
        }
        if self.scratch.is_empty() {
            // A client kept the buffer for its unfinished batch.
            self.scratch = vec![0; READ_BUDGET];
        }
        turn == Turn::More || self.may_read_on(slot)
    }

    /// Whether there may be bytes to read, and reading on makes sense: not while requests wait that cannot
    /// run now, but for a client that has gone and now waits for others. (The edge that told of the bytes, or
    /// of the end, will not come again.)
    fn may_read_on(&self, slot: usize) -> bool {
        let Some(connection) = self.connections[slot].as_ref().filter(|c| c.readable) else { return false };
        let waits = |c: &Client| c.blocked.as_deref().is_some_and(Blocked::is_for_others);
        let may = |c: &Client| !c.input.has_more() || (connection.ended && waits(c));
        self.server.clients.get(slot).is_some_and(|c| c.close.is_none() && may(c))
    }
}
