//! Who waits for what: for keys (BLPOP), for a change of keys (WATCH), for positions of the log (WAITAOF),
//! and until when. One index of keys serves both BLPOP and WATCH. Leaving costs O(log n) for each key,
//! however many others wait for it. Knows not how a command runs.

use super::client::{Blocked, Client, ClientId, Waiting};
use crate::effects::Position;
use crate::keyspace::change::{Change, Effect};
use crate::keyspace::{Key, Keyspace};
use crate::util::roomy::give_back;
use crate::value::Kind;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

/// A key of a database.
pub type Place = (usize, Box<[u8]>);

/// The order in which clients came to wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ticket(u64);

impl Ticket {
    const LAST: Ticket = Ticket(u64::MAX);

    /// The one behind it.
    pub fn next(self) -> Ticket {
        Ticket(self.0 + 1)
    }
}

impl Ord for Ticket {
    fn cmp(&self, other: &Ticket) -> Ordering {
        #[cfg(test)]
        tests::note_comparison();
        self.0.cmp(&other.0)
    }
}

impl PartialOrd for Ticket {
    fn partial_cmp(&self, other: &Ticket) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Who is interested in a key.
#[derive(Default)]
struct Interest {
    /// Clients that wait, by what wakes them and the order in which they came.
    waiters: BTreeMap<(Wakes, Ticket), ClientId>,
    /// Clients that watch it, and whether it existed when they began to.
    watchers: BTreeMap<ClientId, bool>,
    /// Whether it is on the list of keys whose waiters are to be served.
    ready: bool,
}

/// What wakes a waiter: any write to the key, or a value of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Wakes(u8);

impl Wakes {
    const ANY_WRITE: Wakes = Wakes(0);

    fn of(kind: Option<Kind>) -> Wakes {
        kind.map_or(Wakes::ANY_WRITE, |kind| Wakes(1 + kind as u8))
    }
}

impl Interest {
    fn first_from(&self, wakes: Wakes, from: Ticket) -> Option<(Ticket, ClientId)> {
        let mut later = self.waiters.range((wakes, from)..=(wakes, Ticket::LAST));
        later.next().map(|((_, ticket), id)| (*ticket, *id))
    }

    fn wakes_any_write(&self) -> bool {
        self.first_from(Wakes::ANY_WRITE, Ticket::default()).is_some()
    }
}

/// The keys that a client watches.
#[derive(Default)]
pub struct Watching {
    /// With each whether it existed, its time not over, when WATCH came.
    keys: Vec<(Place, bool)>,
    /// Bytes of the keys.
    keys_bytes: usize,
    /// Whether one of them has changed since.
    pub changed: bool,
}

impl Watching {
    /// Number of keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The databases of the keys.
    pub fn databases(&self) -> impl Iterator<Item = usize> + '_ {
        self.keys.iter().map(|((db, _), _)| *db)
    }

    /// Heap bytes.
    pub fn memory_bytes(&self) -> usize {
        self.keys.len() * size_of::<(Place, bool)>() + self.keys_bytes
    }
}

/// Figures for INFO.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Clients that wait for something of their own: not for the end of a pause, a script or a loading.
    pub clients: usize,
    /// Keys that are waited for.
    pub keys: usize,
    /// Keys that wake somebody whatever becomes of them.
    pub any_write_keys: usize,
    /// Keys that are watched.
    pub watched_keys: usize,
}

/// Who waits for what.
#[derive(Default)]
pub struct Waits {
    /// By database.
    interests: Vec<HashMap<Box<[u8]>, Interest>>,
    watching: HashMap<ClientId, Watching>,
    /// Monotonic milliseconds.
    deadlines: BTreeSet<(u64, ClientId)>,
    /// When clients have to look again whatever happens.
    looks: BTreeSet<(u64, ClientId)>,
    /// Positions of the log that have to be durable here.
    positions: BTreeSet<(Position, ClientId)>,
    /// Positions that replicas have to have.
    replicated: BTreeSet<(Position, ClientId)>,
    ready: VecDeque<Place>,
    last_ticket: Ticket,
    figures: Figures,
}

impl Waits {
    /// Figures for INFO.
    pub fn figures(&self) -> Figures {
        self.figures
    }

    /// Whether nobody waits for a key.
    pub fn no_waiters(&self) -> bool {
        self.figures.keys == 0
    }

    /// Whether nobody watches a key.
    pub fn no_watchers(&self) -> bool {
        self.watching.is_empty()
    }

    /// Number of clients that watch.
    pub fn watching_clients(&self) -> usize {
        self.watching.len()
    }

    /// Number of clients with a deadline.
    pub fn deadlines(&self) -> usize {
        self.deadlines.len()
    }

    // ---- waiting ----

    /// Lets a client wait.
    pub fn wait(&mut self, client: &mut Client, mut what: Blocked) {
        if let Blocked::Keys(waiting) = &mut what {
            self.last_ticket = self.last_ticket.next();
            waiting.ticket = self.last_ticket;
            self.add_waiter(client.id, waiting);
            self.looks.extend(waiting.look_at_ms.map(|at_ms| (at_ms, client.id)));
        }
        if let Blocked::Log(wait) = &what {
            self.positions.extend(wait.position.map(|position| (position, client.id)));
            self.replicated.extend((wait.replicas > 0).then_some((wait.written, client.id)));
        }
        if let Some(deadline_ms) = what.deadline_ms() {
            self.deadlines.insert((deadline_ms, client.id));
        }
        self.figures.clients += usize::from(what.is_own());
        client.blocked = Some(Box::new(what));
    }

    /// Ends a client's wait, whatever it waits for: its input may run again. Says what it was.
    pub fn leave(&mut self, client: &mut Client) -> Option<Blocked> {
        let what = *client.blocked.take()?;
        client.woken = true;
        match &what {
            Blocked::Keys(waiting) => {
                self.remove_waiter(waiting);
                waiting.look_at_ms.iter().for_each(|at_ms| {
                    self.looks.remove(&(*at_ms, client.id));
                });
            }
            Blocked::Log(wait) => {
                if let Some(position) = wait.position {
                    self.positions.remove(&(position, client.id));
                }
                self.replicated.remove(&(wait.written, client.id));
            }
            _ => {}
        }
        if let Some(deadline_ms) = what.deadline_ms() {
            self.deadlines.remove(&(deadline_ms, client.id));
        }
        self.figures.clients -= usize::from(what.is_own());
        Some(what)
    }

    fn add_waiter(&mut self, id: ClientId, waiting: &Waiting) {
        let wakes = Wakes::of(waiting.on.kind);
        for key in &waiting.on.keys {
            let interest = interest_in(&mut self.interests, waiting.db, key);
            self.figures.keys += usize::from(interest.waiters.is_empty());
            self.figures.any_write_keys +=
                usize::from(wakes == Wakes::ANY_WRITE && !interest.wakes_any_write());
            interest.waiters.insert((wakes, waiting.ticket), id);
        }
    }

    fn remove_waiter(&mut self, waiting: &Waiting) {
        let wakes = Wakes::of(waiting.on.kind);
        for key in &waiting.on.keys {
            let Some(interest) = self.interests[waiting.db].get_mut(&**key) else { continue };
            if interest.waiters.remove(&(wakes, waiting.ticket)).is_none() {
                // The key was named twice.
                continue;
            }
            self.figures.keys -= usize::from(interest.waiters.is_empty());
            self.figures.any_write_keys -=
                usize::from(wakes == Wakes::ANY_WRITE && !interest.wakes_any_write());
            if interest.waiters.is_empty() && interest.watchers.is_empty() {
                self.interests[waiting.db].remove(&**key);
                give_back(&mut self.interests[waiting.db]);
            }
        }
    }

    /// The client whose deadline has passed first, if any has.
    pub fn next_due(&self, now_ms: u64) -> Option<ClientId> {
        self.deadlines.first().filter(|(at, _)| *at <= now_ms).map(|(_, id)| *id)
    }

    /// The earliest deadline, or time at which a client has to look again, in monotonic milliseconds.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.deadlines.first().into_iter().chain(self.looks.first()).map(|(at, _)| *at).min()
    }

    /// Takes a client whose command is to be run again by now, if there is one.
    pub fn next_look(&mut self, now_ms: u64) -> Option<ClientId> {
        let due = *self.looks.first().filter(|(at, _)| *at <= now_ms)?;
        self.looks.remove(&due);
        Some(due.1)
    }

    /// Sets when the command of a client that waits on is run again.
    pub fn look_again(&mut self, id: ClientId, waiting: &mut Waiting, at_ms: Option<u64>) {
        if let Some(old) = std::mem::replace(&mut waiting.look_at_ms, at_ms) {
            self.looks.remove(&(old, id));
        }
        self.looks.extend(at_ms.map(|at_ms| (at_ms, id)));
    }

    /// Clients that wait for a position of the log up to this one.
    pub fn reached(&self, position: Position) -> Vec<ClientId> {
        self.positions.range(..=(position, ClientId::MAX)).map(|(_, id)| *id).collect()
    }

    /// Clients that wait for replicas to have a position up to this one.
    pub fn replicated(&self, position: Position) -> Vec<ClientId> {
        self.replicated.range(..=(position, ClientId::MAX)).map(|(_, id)| *id).collect()
    }

    // ---- keys that are ready ----

    /// The next key whose waiters are to be served.
    pub fn next_ready(&mut self) -> Option<Place> {
        let (db, key) = self.ready.pop_front()?;
        if let Some(interest) = self.interests[db].get_mut(&key) {
            interest.ready = false;
        }
        Some((db, key))
    }

    /// The number of the last ticket: who comes to wait from now on has a higher one.
    pub fn last_ticket(&self) -> Ticket {
        self.last_ticket
    }

    /// The first client, by its ticket from `from` on, that a key with this kind of value wakes.
    pub fn next_waiter(
        &self,
        (db, key): &Place,
        found: Option<Kind>,
        from: Ticket,
    ) -> Option<(Ticket, ClientId)> {
        let interest = self.interests.get(*db)?.get(key)?;
        let any = interest.first_from(Wakes::ANY_WRITE, from);
        let of_kind = found.and_then(|kind| interest.first_from(Wakes::of(Some(kind)), from));
        any.into_iter().chain(of_kind).min()
    }

    fn note_ready(&mut self, db: usize, key: &[u8]) {
        if let Some(interest) = self.interests.get_mut(db).and_then(|keys| keys.get_mut(key))
            && !interest.waiters.is_empty()
            && !std::mem::replace(&mut interest.ready, true)
        {
            self.ready.push_back((db, key.into()));
        }
    }

    /// All keys of a database may be ready: it was emptied, or is another one now. Who came first is served
    /// first.
    fn note_db_ready(&mut self, db: usize) {
        let Some(keys) = self.interests.get(db) else { return };
        let first = |interest: &Interest| interest.waiters.keys().map(|(_, ticket)| *ticket).min();
        let waited_for = keys.iter().filter_map(|(key, interest)| Some((first(interest)?, key.clone())));
        let mut waited_for: Vec<(Ticket, Box<[u8]>)> = waited_for.collect();
        waited_for.sort_unstable();
        waited_for.iter().for_each(|(_, key)| self.note_ready(db, key));
    }

    // ---- watching ----

    /// Lets a client watch a key of its database.
    pub fn watch(&mut self, client: &Client, keyspace: &Keyspace, key: &[u8]) {
        let interest = interest_in(&mut self.interests, client.db, key);
        if interest.watchers.contains_key(&client.id) {
            return;
        }
        let existed = keyspace.peek(client.db, Key::new(key)).is_some();
        self.figures.watched_keys += usize::from(interest.watchers.is_empty());
        interest.watchers.insert(client.id, existed);
        let watching = self.watching.entry(client.id).or_default();
        watching.keys.push(((client.db, key.into()), existed));
        watching.keys_bytes += key.len();
    }

    /// Ends all watches of a client.
    pub fn unwatch(&mut self, id: ClientId) {
        let Some(watching) = self.watching.remove(&id) else { return };
        for ((db, key), _) in watching.keys {
            let Some(interest) = self.interests[db].get_mut(&key) else { continue };
            interest.watchers.remove(&id);
            self.figures.watched_keys -= usize::from(interest.watchers.is_empty());
            if interest.waiters.is_empty() && interest.watchers.is_empty() {
                self.interests[db].remove(&key);
                give_back(&mut self.interests[db]);
            }
        }
    }

    /// What a client watches.
    pub fn watching(&self, id: ClientId) -> Option<&Watching> {
        self.watching.get(&id)
    }

    /// Whether a key that a client watches has changed, or was there and its time has come since.
    pub fn watched_changed(&self, id: ClientId, keyspace: &Keyspace) -> bool {
        let gone = |((db, key), existed): &(Place, bool)| *existed && keyspace.is_expired(*db, Key::new(key));
        self.watching.get(&id).is_some_and(|watching| watching.changed || watching.keys.iter().any(gone))
    }

    fn mark(&mut self, ids: impl IntoIterator<Item = ClientId>) {
        for id in ids {
            self.watching.get_mut(&id).expect("who watches a key is known").changed = true;
        }
    }

    /// Marks who watches a key of these databases for which `touched` says so; it is told whether the key
    /// existed when it was watched.
    fn mark_all(&mut self, dbs: &[usize], touched: impl Fn(&Place, bool) -> bool) {
        for watching in self.watching.values_mut() {
            let is_touched =
                |(place, existed): &(Place, bool)| dbs.contains(&place.0) && touched(place, *existed);
            watching.changed = watching.changed || watching.keys.iter().any(is_touched);
        }
    }

    // ---- changes ----

    /// Takes note of a change: who watches what it touches is marked, and keys that are waited for are ready.
    pub fn changed(&mut self, change: &Change, keyspace: &Keyspace) {
        match change {
            Change::Key { effect: Effect::EventOnly | Effect::Aside, .. } | Change::Fields { .. } => {}
            Change::Key { db, key, effect, .. } => self.key_changed(*db, key, *effect),
            Change::Flush(Some(db)) => self.flushed(&[*db]),
            Change::Flush(None) => self.flushed(&Vec::from_iter(0..self.interests.len())),
            Change::Swap(a, b) => {
                // A key that did not exist when it was watched and does not exist now is not touched.
                let is_there = |(db, key): &Place| keyspace.peek(*db, Key::new(key)).is_some();
                self.mark_all(&[*a, *b], |place, existed| existed || is_there(place));
                self.note_db_ready(*a);
                self.note_db_ready(*b);
            }
        }
    }

    /// All data are others now: everybody who waits has to look, and what was watched is not what it was.
    pub fn replaced(&mut self) {
        self.watching.values_mut().for_each(|watching| watching.changed = true);
        (0..self.interests.len()).for_each(|db| self.note_db_ready(db));
    }

    fn key_changed(&mut self, db: usize, key: &[u8], effect: Effect) {
        let Some(interest) = self.interests.get(db).and_then(|keys| keys.get(key)) else { return };
        if !interest.watchers.is_empty() {
            let touched = |existed: bool| existed || effect != Effect::Expired;
            let watchers = interest.watchers.iter().filter(|(_, existed)| touched(**existed));
            let watchers: Vec<ClientId> = watchers.map(|(id, _)| *id).collect();
            self.mark(watchers);
        }
        self.note_ready(db, key);
    }

    /// Whoever waits for a key whatever becomes of it has to look again.
    fn flushed(&mut self, dbs: &[usize]) {
        self.mark_all(dbs, |_, existed| existed);
        dbs.iter().for_each(|db| self.note_db_ready(*db));
    }
}

/// What is known of a key, made if nobody was interested in it.
fn interest_in<'a>(
    interests: &'a mut Vec<HashMap<Box<[u8]>, Interest>>,
    db: usize,
    key: &[u8],
) -> &'a mut Interest {
    if interests.len() <= db {
        interests.resize_with(db + 1, HashMap::new);
    }
    interests[db].entry(key.into()).or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::BlockOn;
    use crate::command::table::{Command, Table};
    use crate::keyspace::access::{AccessClock, Policy};
    use crate::keyspace::change::event;
    use crate::resp::OwnedArgs;
    use crate::session::Peer;
    use crate::sys::background::Background;
    use crate::util::rng::Rng;
    use std::cell::Cell;

    thread_local! {
        static COMPARISONS: Cell<u64> = const { Cell::new(0) };
    }

    pub(super) fn note_comparison() {
        COMPARISONS.set(COMPARISONS.get() + 1);
    }

    fn command() -> &'static Command {
        Table::new(std::iter::empty(), &[]).unwrap().get(b"blpop").unwrap()
    }

    fn keyspace() -> Keyspace {
        Keyspace::new(2, AccessClock::new(Policy::Lru, 0), 1, Background::inline())
    }

    fn client(id: ClientId) -> Client {
        Client::new(id, id as usize, Peer::default(), 0)
    }

    fn for_keys(command: &'static Command, keys: Vec<Vec<u8>>, kind: Option<Kind>) -> Blocked {
        let on = BlockOn { keys, kind, timeout_ms: 0, args: None, look_again_ms: None };
        let (args, ticket) = (OwnedArgs::default(), Ticket::default());
        Blocked::Keys(Waiting { command, args, on, db: 0, deadline_ms: None, look_at_ms: None, ticket })
    }

    fn written(key: &[u8]) -> Change {
        Change::Key { db: 0, key: key.into(), event: event::NEW, effect: Effect::Modified }
    }

    #[test]
    fn a_crowd_that_shares_its_keys_leaves_without_looking_at_each_other() {
        const CLIENTS: u64 = 3000;
        const KEYS: u64 = 20;
        let (command, keyspace, mut waits) = (command(), keyspace(), Waits::default());
        let keys: Vec<Vec<u8>> = (0..KEYS).map(|key| key.to_string().into_bytes()).collect();
        let mut crowd: Vec<Client> = (1..=CLIENTS).map(client).collect();
        for client in &mut crowd {
            waits.wait(client, for_keys(command, keys.clone(), Some(Kind::List)));
            keys.iter().for_each(|key| waits.watch(client, &keyspace, key));
        }
        assert_eq!(waits.figures(), Figures { clients: 3000, keys: 20, any_write_keys: 0, watched_keys: 20 });
        waits.changed(&written(b"7"), &keyspace);
        let place = waits.next_ready().unwrap();
        COMPARISONS.set(0);
        let first = waits.next_waiter(&place, Some(Kind::List), Ticket::default());
        assert_eq!(first.map(|(_, id)| id), Some(1));
        assert_eq!(waits.next_waiter(&place, Some(Kind::Set), Ticket::default()), None);
        assert!(COMPARISONS.get() < 200, "{}", COMPARISONS.get());
        COMPARISONS.set(0);
        for client in &mut crowd {
            assert!(waits.watching(client.id).unwrap().changed);
            waits.leave(client).unwrap();
            waits.unwatch(client.id);
        }
        let each = COMPARISONS.get() / (CLIENTS * KEYS);
        assert!(each < 60, "{each} comparisons to leave a key");
        assert_eq!(
            (waits.figures(), waits.no_waiters(), waits.no_watchers()),
            (Figures::default(), true, true)
        );
        assert!(waits.interests.iter().all(HashMap::is_empty));
    }

    #[test]
    fn who_waits_is_accounted_with_his_keys() {
        let (mut waits, mut client) = (Waits::default(), client(1));
        let before = client.memory_bytes();
        waits.wait(&mut client, for_keys(command(), vec![vec![b'k'; 1_000_000]], Some(Kind::List)));
        assert!(client.memory_bytes() > before + 2_000_000, "the client and the index have it");
    }

    #[test]
    fn who_watches_sees_that_all_data_are_others() {
        let (mut waits, keyspace, client) = (Waits::default(), keyspace(), client(1));
        waits.watch(&client, &keyspace, b"not there yet");
        assert!(!waits.watched_changed(1, &keyspace));
        waits.replaced();
        assert!(waits.watched_changed(1, &keyspace));
    }

    /// Random waits, watches, changes and departures against plain lists.
    #[test]
    fn waits_agree_with_a_plain_list() {
        let (command, keyspace) = (command(), keyspace());
        for seed in 0..30 {
            let (mut rng, mut waits) = (Rng::from_seed(seed), Waits::default());
            let mut clients: Vec<Client> = (1..8).map(client).collect();
            // Who waits, in order, for which keys and kind; who watches what, and whether it changed.
            let mut waiting: Vec<(ClientId, Vec<Vec<u8>>, Option<Kind>)> = Vec::new();
            let mut watching: Vec<(ClientId, Vec<u8>, bool)> = Vec::new();
            for _ in 0..500 {
                let client = &mut clients[rng.below(7) as usize];
                let id = client.id;
                let key = vec![b'a' + rng.below(4) as u8];
                match rng.below(6) {
                    0 if client.blocked.is_none() => {
                        let kind = [None, Some(Kind::List), Some(Kind::Zset)][rng.below(3) as usize];
                        let keys = vec![key, vec![b'a' + rng.below(4) as u8]];
                        waits.wait(client, for_keys(command, keys.clone(), kind));
                        waiting.push((id, keys, kind));
                    }
                    1 => {
                        waits.leave(client);
                        waiting.retain(|(waiter, ..)| *waiter != id);
                    }
                    2 if watching.iter().all(|(watcher, watched, _)| (*watcher, watched) != (id, &key)) => {
                        waits.watch(client, &keyspace, &key);
                        watching.push((id, key, false));
                    }
                    3 => {
                        waits.unwatch(id);
                        watching.retain(|(watcher, ..)| *watcher != id);
                    }
                    _ => {
                        waits.changed(&written(&key), &keyspace);
                        watching.iter_mut().for_each(|(_, watched, changed)| *changed |= *watched == key);
                        let waited_for = waiting.iter().any(|(_, keys, _)| keys.contains(&key));
                        assert_eq!(waits.next_ready().is_some(), waited_for, "seed {seed}");
                        let found = [None, Some(Kind::List), Some(Kind::Zset)][rng.below(3) as usize];
                        let (place, mut from, mut woken) =
                            ((0, key.clone().into()), Ticket::default(), vec![]);
                        while let Some((ticket, id)) = waits.next_waiter(&place, found, from) {
                            from = ticket.next();
                            woken.push(id);
                        }
                        let wakes = |kind: Option<Kind>| kind.is_none() || kind == found;
                        let expected =
                            waiting.iter().filter(|(_, keys, kind)| keys.contains(&key) && wakes(*kind));
                        let expected: Vec<ClientId> = expected.map(|(id, ..)| *id).collect();
                        assert_eq!(woken, expected, "seed {seed}");
                    }
                }
                for client in &clients {
                    let own =
                        |(watcher, _, changed): &(ClientId, Vec<u8>, bool)| *watcher == client.id && *changed;
                    let marked = waits.watching(client.id).is_some_and(|watching| watching.changed);
                    assert_eq!(marked, watching.iter().any(own), "seed {seed}");
                }
                assert_eq!(waits.figures().clients, waiting.len(), "seed {seed}");
            }
        }
    }
}
