//! Selects the clients that the dashboard lists, at a cost that does not grow with the number of clients.

use super::{Client, Clients};
use aikv_db::client_id::ClientIndex;
use aikv_sys::clock::MonoMs;
use std::cmp::Reverse;

const LISTED_MAX: usize = 20;
/// Number of clients that one call examines, in addition to the listed ones.
const EXAMINED_MAX: usize = 1_000;
/// A client that uses this much memory is listed ahead of the active ones.
const LARGE_CLIENT_BYTES: usize = 1024 * 1024;

/// The progress of [`Clients::sample_notable`] through the registry.
#[derive(Default)]
pub(super) struct ClientSample {
    /// Position at which the next call continues.
    cursor: usize,
    /// The clients that the last call returned.
    listed: Vec<ClientIndex>,
}

/// The position of a client in the list. The fields are compared in order, and the client with the smallest
/// rank is listed first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    large_bytes: Reverse<Option<usize>>,
    idle_s: u64,
    commands: Reverse<u64>,
    index: ClientIndex,
}

impl Rank {
    fn of(client: &Client, now: MonoMs) -> Rank {
        Rank {
            large_bytes: Reverse(Some(client.memory_bytes()).filter(|bytes| *bytes >= LARGE_CLIENT_BYTES)),
            idle_s: now.ms_since(client.info.last_active_at) / 1000,
            commands: Reverse(client.commands),
            index: client.index,
        }
    }
}

impl Clients {
    /// Returns the clients that use a lot of memory, followed by the most active ones. Each call ranks only
    /// two groups: the clients that the previous call returned, and the next [`EXAMINED_MAX`] clients of the
    /// registry. A full pass over 10,000 clients therefore takes ten calls.
    pub fn sample_notable(&mut self, now: MonoMs) -> Vec<&Client> {
        let mut indexes = self.next_indexes(self.sample.cursor, EXAMINED_MAX);
        self.sample.cursor = indexes.last().map_or(0, |index| index.position() + 1);
        indexes.append(&mut self.sample.listed);
        let clients = indexes.into_iter().filter_map(|index| self.get(index));
        let mut ranks: Vec<Rank> = clients.map(|client| Rank::of(client, now)).collect();
        ranks.sort();
        ranks.dedup();
        self.sample.listed = ranks.iter().take(LISTED_MAX).map(|rank| rank.index).collect();
        self.sample.listed.iter().filter_map(|index| self.get(*index)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ConnInfo;

    #[test]
    fn busiest_of_10000_clients_is_found_in_bounded_steps_and_stays_listed() {
        let (mut clients, now) = (Clients::default(), MonoMs::from_ms(0));
        let indexes: Vec<_> = (0..10_000).map(|_| clients.add(ConnInfo::default(), now)).collect();
        let busiest = indexes[9_999];
        clients.get_mut(busiest).unwrap().commands = 1;
        for call in 1..=25 {
            let listed = clients.sample_notable(now);
            assert_eq!(listed.len(), LISTED_MAX);
            assert_eq!(listed[0].index == busiest, call >= 10, "call {call}");
        }
    }
}
