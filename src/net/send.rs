//! The end of a turn: output leaves, in the order in which clients got some. That of many leaves in one
//! system call where the system can; what that leaves undone, errors too, is met by the plain way behind it.

use super::Reactor;
use crate::session::client::{Close, Role};
use crate::sys::ring::SOCKETS_MAX;
use std::os::fd::BorrowedFd;

impl Reactor {
    pub(super) fn send_replies(&mut self) {
        let room = std::mem::take(&mut self.senders);
        let mut senders = self.server.clients.take_senders(room);
        let mut rest = &senders[..];
        while let Some(&first) = rest.first() {
            let together = self.send_together(rest);
            if together == 0 {
                self.send(first, 0);
            }
            rest = &rest[together.max(1)..];
        }
        senders.clear();
        self.senders = senders;
    }

    /// Sends for the first of these clients at once; for how many.
    fn send_together(&mut self, slots: &[usize]) -> usize {
        if slots.len() < 2 || self.ring.is_none() {
            return 0;
        }
        // A slot that has changed hands may be on the list twice; its bytes must not leave twice.
        let joins = |slot: &&usize| {
            self.server.clients.is_sending(**slot)
                && self.server.clients.sender(**slot).is_some()
                && self.plain_output(**slot).is_some()
        };
        let slots = &slots[..slots.iter().take(SOCKETS_MAX).take_while(joins).count()];
        let Some(mut ring) = self.ring.take_if(|_| slots.len() > 1) else { return 0 };
        let sent = ring.send(slots.iter().map_while(|slot| self.plain_output(*slot)));
        self.ring = Some(ring);
        slots.iter().zip(sent).for_each(|(slot, early)| self.send(*slot, early));
        slots.len()
    }

    /// A client's socket and output, if all of that may leave as it is.
    fn plain_output(&self, slot: usize) -> Option<(BorrowedFd<'_>, &[u8])> {
        let client = self.server.clients.get(slot).filter(|c| c.held.is_empty() && c.close.is_none())?;
        let socket = self.connections.get(slot)?.as_ref()?.plain_socket()?;
        Some((socket, client.reply.plain().filter(|bytes| !bytes.is_empty())?))
    }

    /// Sends what may leave of a client's output, of which the ring has sent `early` bytes just now.
    fn send(&mut self, slot: usize, early: usize) {
        let Some(client) = self.server.clients.sender(slot) else { return };
        let Some(connection) = self.connections.get_mut(slot).and_then(Option::as_mut) else { return };
        if client.close == Some(Close::Now) {
            return;
        }
        let open = client.open_bytes(self.server.effects.open());
        let result = connection.write(&mut client.reply, open, early);
        let mut drains = false;
        if let Ok(n) = result {
            client.bytes_out += n as u64;
            if n > 0 {
                client.active_ms = self.server.time.now.mono_ms();
                drains = client.soft_limit_since_ms.is_some();
            }
            self.server.stats.counters.net_output_bytes += n as u64;
            if client.role == Role::Replica {
                self.server.replication.counts.output_bytes += n as u64;
            }
            self.server.stats.counters.writes += 1;
        }
        let sent = client.reply.is_empty();
        // What waits for the log is asked for again when the log is durable.
        let held = client.open_bytes(self.server.effects.open()) == 0;
        let ends = result.is_err() || (sent && client.close == Some(Close::AfterReply));
        connection.blocked_on_write = result.is_ok() && !sent && !connection.writable;
        // Where the budget ended, not the room in the socket, there will be no event.
        let goes_on = result.is_ok() && !sent && !held && connection.writable;
        if drains {
            self.server.clients.note_drained(slot);
        }
        if goes_on {
            self.server.clients.send_on(slot);
        }
        if ends {
            self.server.close_client(slot, Close::Now);
        }
    }
}
