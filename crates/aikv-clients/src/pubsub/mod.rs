//! The pub/sub registry: which clients are subscribed to which channels, patterns and shard channels.
//! Subscribers are identified by client index. Delivery is in `server::notify`.

use crate::pattern_index::PatternIndex;
use aikv_collections::defrag::{defrag_vec, rebuild_set};
use aikv_db::client_id::ClientIndex;
use aikv_sys::defrag::Defragger;
use aikv_sys::util::glob::{self, Case};
use aikv_sys::util::shrink::shrink_if_sparse;
use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

/// A channel name or pattern, shared between the registry and its subscribers.
pub type ChannelName = Arc<[u8]>;

/// The three pub/sub namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionKind {
    /// SUBSCRIBE.
    Channel,
    /// PSUBSCRIBE: all channels that match a glob pattern.
    Pattern,
    /// SSUBSCRIBE: a shard channel, which belongs to a hash slot.
    Shard,
}

/// The subscriptions of one client.
#[derive(Default)]
pub struct Subscriptions {
    names: [BTreeSet<ChannelName>; 3],
    bytes: usize,
}

/// Approximate overhead of a subscription: its entries in two sets and the name's reference counts.
const SUBSCRIPTION_BYTES: usize = 64;

impl Subscriptions {
    /// Returns true if there is no subscription of any kind.
    pub fn is_empty(&self) -> bool {
        self.names.iter().all(BTreeSet::is_empty)
    }

    /// Returns the number of subscriptions of one kind.
    pub fn len(&self, kind: SubscriptionKind) -> usize {
        self.names[kind as usize].len()
    }

    /// Returns the count used in subscribe and unsubscribe replies. Channels and patterns are counted
    /// together, shard channels separately.
    pub fn reply_count(&self, kind: SubscriptionKind) -> usize {
        match kind {
            SubscriptionKind::Channel | SubscriptionKind::Pattern => {
                self.len(SubscriptionKind::Channel) + self.len(SubscriptionKind::Pattern)
            }
            SubscriptionKind::Shard => self.len(SubscriptionKind::Shard),
        }
    }

    /// Iterates over the subscribed names in sorted order.
    pub fn iter(&self, kind: SubscriptionKind) -> impl Iterator<Item = &ChannelName> {
        self.names[kind as usize].iter()
    }

    /// Returns the approximate heap usage.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns up to `max` names that sort after `after`, in order. Starts at the first name if `after` is
    /// `None`.
    pub fn names_after(
        &self,
        kind: SubscriptionKind,
        after: Option<&ChannelName>,
        max: usize,
    ) -> Vec<ChannelName> {
        let from = after.map_or(Bound::Unbounded, |name| Bound::Excluded(&**name));
        let names = self.names[kind as usize].range::<[u8], _>((from, Bound::Unbounded));
        names.take(max).cloned().collect()
    }

    /// Replaces the client's reference to a name that [`Pubsub::defrag_name`] has reallocated. `name` is the
    /// new allocation. Does nothing if the client is not subscribed to that name.
    pub fn replace_name(&mut self, kind: SubscriptionKind, name: &ChannelName) {
        let names = &mut self.names[kind as usize];
        if names.contains(name) {
            names.replace(name.clone());
        }
    }

    /// Rebuilds the name sets, if they are small, for active defrag.
    pub fn defrag(&mut self, defragger: &mut Defragger) {
        for names in &mut self.names {
            rebuild_set(names, defragger);
        }
    }
}

/// A name with more than this many subscribers is not defragmented, because every subscriber would have to be
/// updated.
const DEFRAG_MAX_SUBSCRIBERS: usize = 64;

/// A set with more than this many subscribers is stored in a tree instead of a vector. Removal from a vector
/// is O(n), and subscribers often all leave at once.
const SMALL_MAX: usize = 256;

/// The client indexes subscribed to one name, sorted so that delivery visits clients in order. Most names
/// have one or two subscribers, and an exactly sized vector then takes a tenth of the memory of a tree.
#[derive(Default)]
pub struct Subscribers {
    /// Holds all subscribers while `large` is empty.
    small: Vec<ClientIndex>,
    large: BTreeSet<ClientIndex>,
}

impl Subscribers {
    /// Iterates over the client indexes in ascending order.
    pub fn indexes(&self) -> impl Iterator<Item = ClientIndex> + Clone {
        self.small.iter().chain(&self.large).copied()
    }

    /// Returns the number of subscribed clients.
    pub fn len(&self) -> usize {
        self.small.len() + self.large.len()
    }

    /// Returns true if no client is subscribed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a client. Returns false if it was already present.
    fn insert(&mut self, index: ClientIndex) -> bool {
        if !self.large.is_empty() {
            return self.large.insert(index);
        }
        let Err(pos) = self.small.binary_search(&index) else { return false };
        if self.small.is_empty() {
            self.small.reserve_exact(1);
        }
        self.small.insert(pos, index);
        if self.small.len() > SMALL_MAX {
            self.large = std::mem::take(&mut self.small).into_iter().collect();
        }
        true
    }

    /// Removes a client. Returns false if it was not present.
    fn remove(&mut self, index: ClientIndex) -> bool {
        if self.large.remove(&index) {
            if self.large.len() < SMALL_MAX / 2 {
                self.small = std::mem::take(&mut self.large).into_iter().collect();
            }
            return true;
        }
        let Ok(pos) = self.small.binary_search(&index) else { return false };
        self.small.remove(pos);
        if self.small.len() < self.small.capacity() / 4 {
            self.small.shrink_to(self.small.capacity() / 2);
        }
        true
    }
}

/// The subscriptions of all clients, indexed by name.
#[derive(Default)]
pub struct Pubsub {
    names: [HashMap<ChannelName, Subscribers>; 3],
    /// `None` until a client subscribes to a pattern.
    pattern_index: Option<Box<PatternIndex<ChannelName>>>,
    clients: usize,
}

impl Pubsub {
    /// Returns true if no client is subscribed to a channel or pattern, so that keyspace events have no
    /// receiver.
    pub fn has_no_event_subscribers(&self) -> bool {
        self.names[SubscriptionKind::Channel as usize].is_empty()
            && self.names[SubscriptionKind::Pattern as usize].is_empty()
    }

    /// Returns the number of clients with at least one subscription.
    pub fn client_count(&self) -> usize {
        self.clients
    }

    /// Returns the number of names that have subscribers.
    pub fn len(&self, kind: SubscriptionKind) -> usize {
        self.names[kind as usize].len()
    }

    /// Returns the number of subscribers of a name.
    pub fn subscriber_count(&self, kind: SubscriptionKind, name: &[u8]) -> usize {
        self.get(kind, name).map_or(0, Subscribers::len)
    }

    /// Returns the subscribers of exactly this channel or pattern, or `None` if there are none.
    pub fn get(&self, kind: SubscriptionKind, name: &[u8]) -> Option<&Subscribers> {
        self.names[kind as usize].get(name)
    }

    /// Visits the patterns that match a channel, each with its subscribers.
    pub fn for_each_matching(&self, channel: &[u8], mut visit: impl FnMut(&[u8], &Subscribers)) {
        let patterns = &self.names[SubscriptionKind::Pattern as usize];
        let is_match = |pattern: &[u8]| glob::matches(pattern, channel, Case::Sensitive);
        if let Some(candidates) = self.pattern_index.as_ref().and_then(|index| index.candidates(channel)) {
            for pattern in candidates.filter(|pattern| is_match(pattern)) {
                visit(pattern, &patterns[pattern]);
            }
        } else {
            for (pattern, subscribers) in patterns.iter().filter(|(pattern, _)| is_match(pattern)) {
                visit(pattern, subscribers);
            }
        }
    }

    /// Returns the names that have subscribers and satisfy `is_wanted`, sorted.
    pub fn active(
        &self,
        kind: SubscriptionKind,
        is_wanted: impl Fn(&ChannelName) -> bool,
    ) -> Vec<&ChannelName> {
        let mut names: Vec<&ChannelName> =
            self.names[kind as usize].keys().filter(|name| is_wanted(name)).collect();
        names.sort();
        names
    }

    /// Adds a subscription to both the registry and the client's set. Returns false if it already existed.
    pub fn subscribe(
        &mut self,
        subscriptions: &mut Subscriptions,
        index: ClientIndex,
        kind: SubscriptionKind,
        name: &[u8],
    ) -> bool {
        if subscriptions.names[kind as usize].contains(name) {
            return false;
        }
        self.clients += usize::from(subscriptions.is_empty());
        let by_name = &mut self.names[kind as usize];
        let shared = match by_name.get_key_value(name) {
            Some((shared, _)) => shared.clone(),
            None => ChannelName::from(name),
        };
        if kind == SubscriptionKind::Pattern {
            self.pattern_index.get_or_insert_default().insert(name, shared.clone());
        }
        subscriptions.names[kind as usize].insert(shared.clone());
        subscriptions.bytes += name.len() + SUBSCRIPTION_BYTES;
        let is_new = by_name.entry(shared).or_default().insert(index);
        assert!(is_new, "a client's subscriptions and the registry agree");
        true
    }

    /// Removes a subscription from both the registry and the client's set. Returns false if it did not exist.
    pub fn unsubscribe(
        &mut self,
        subscriptions: &mut Subscriptions,
        index: ClientIndex,
        kind: SubscriptionKind,
        name: &[u8],
    ) -> bool {
        if !subscriptions.names[kind as usize].remove(name) {
            return false;
        }
        subscriptions.bytes -= name.len() + SUBSCRIPTION_BYTES;
        let by_name = &mut self.names[kind as usize];
        let subscribers = by_name.get_mut(name).expect("a subscribed name is registered");
        let was_present = subscribers.remove(index);
        assert!(was_present, "a client's subscriptions and the registry agree");
        if subscribers.is_empty()
            && let Some((shared, _)) = by_name.remove_entry(name)
        {
            if kind == SubscriptionKind::Pattern {
                self.pattern_index.get_or_insert_default().remove(name, shared);
            }
            shrink_if_sparse(by_name);
        }
        self.clients -= usize::from(subscriptions.is_empty());
        true
    }

    /// Reallocates a name if active defrag selects it. Returns the new allocation and the indexes of the
    /// subscribers. The caller must call `Subscriptions::replace_name` for each of those clients. Skipping a
    /// client is safe: names are reference counted, so that client only keeps the old allocation alive.
    pub fn defrag_name(
        &mut self,
        kind: SubscriptionKind,
        name: &[u8],
        defragger: &mut Defragger,
    ) -> Option<(ChannelName, Vec<ClientIndex>)> {
        let by_name = &mut self.names[kind as usize];
        defrag_vec(&mut by_name.get_mut(name)?.small, defragger);
        let (shared, subscribers) = by_name.get_key_value(name)?;
        if subscribers.len() > DEFRAG_MAX_SUBSCRIBERS || !defragger.should_copy(shared) {
            defragger.misses += 1;
            return None;
        }
        let indexes = subscribers.indexes().collect();
        let (old, subscribers) = by_name.remove_entry(name)?;
        let new = ChannelName::from(&*old);
        by_name.insert(new.clone(), subscribers);
        if kind == SubscriptionKind::Pattern {
            self.pattern_index.get_or_insert_default().insert(name, new.clone());
        }
        defragger.record_rebuild();
        Some((new, indexes))
    }

    /// Removes all subscriptions of a client.
    pub fn unsubscribe_all(&mut self, subscriptions: &mut Subscriptions, index: ClientIndex) {
        for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
            while let Some(name) = subscriptions.names[kind as usize].first().cloned() {
                self.unsubscribe(subscriptions, index, kind, &name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::defrag::DefragSelection;
    use aikv_sys::util::rng::Rng;

    const KINDS: [SubscriptionKind; 3] =
        [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];

    fn new_indexes<const N: usize>() -> [ClientIndex; N] {
        let mut issuer = aikv_db::handle::HandleIssuer::default();
        [(); N].map(|()| issuer.issue())
    }

    #[test]
    fn random_subscriptions_match_model() {
        let indexes = new_indexes::<5>();
        for seed in 0..20 {
            let mut rng = Rng::from_seed(seed);
            let mut registry = Pubsub::default();
            let mut defragger = Defragger::new(DefragSelection::All);
            let mut clients: Vec<Subscriptions> = (0..5).map(|_| Subscriptions::default()).collect();
            let mut model: BTreeSet<(usize, ClientIndex, Vec<u8>)> = BTreeSet::new();
            for _ in 0..2000 {
                let index = indexes[rng.below(5) as usize];
                let kind = KINDS[rng.below(3) as usize];
                let name = format!("n{}", rng.below(8)).into_bytes();
                let entry = (kind as usize, index, name.clone());
                match rng.below(20) {
                    1 => {
                        if let Some((new, indexes)) = registry.defrag_name(kind, &name, &mut defragger) {
                            for index in &indexes {
                                clients[index.position()].replace_name(kind, &new);
                            }
                            assert_eq!(
                                Arc::strong_count(&new),
                                indexes.len() + 2 + usize::from(kind == SubscriptionKind::Pattern),
                                "the old name is unreferenced"
                            );
                        }
                        clients[index.position()].defrag(&mut defragger);
                    }
                    0 => {
                        registry.unsubscribe_all(&mut clients[index.position()], index);
                        model.retain(|(_, s, _)| *s != index);
                    }
                    2..=9 => {
                        let removed =
                            registry.unsubscribe(&mut clients[index.position()], index, kind, &name);
                        assert_eq!(removed, model.remove(&entry), "seed {seed}");
                    }
                    _ => {
                        let added = registry.subscribe(&mut clients[index.position()], index, kind, &name);
                        assert_eq!(added, model.insert(entry), "seed {seed}");
                    }
                }
                let expected = model.iter().filter(|(k, _, n)| *k == kind as usize && *n == name).count();
                assert_eq!(registry.subscriber_count(kind, &name), expected, "seed {seed}");
                let client_count =
                    model.iter().filter(|(k, s, _)| *k == kind as usize && *s == index).count();
                assert_eq!(clients[index.position()].len(kind), client_count, "seed {seed}");
                let names: BTreeSet<&Vec<u8>> =
                    model.iter().filter(|(k, ..)| *k == kind as usize).map(|(.., n)| n).collect();
                assert_eq!(registry.len(kind), names.len(), "seed {seed}");
            }
        }
    }

    #[test]
    fn large_subscriber_set_switches_to_tree() {
        let indexes = new_indexes::<2000>();
        let (mut subscribers, mut model) = (Subscribers::default(), BTreeSet::new());
        let mut rng = Rng::from_seed(3);
        for growing in [true, false, true, false] {
            for _ in 0..6000 {
                let index = indexes[rng.below(2000) as usize];
                if growing == (rng.below(5) > 0) {
                    assert_eq!(subscribers.insert(index), model.insert(index));
                } else {
                    assert_eq!(subscribers.remove(index), model.remove(&index));
                }
                // The vector's length bounds the cost of a removal.
                assert!(subscribers.small.len() <= SMALL_MAX);
                assert!(subscribers.small.is_empty() || subscribers.large.is_empty());
                assert_eq!(subscribers.len(), model.len());
            }
            assert!(subscribers.indexes().eq(model.iter().copied()));
        }
    }

    #[test]
    fn patterns_match_channels() {
        let [index] = new_indexes();
        let mut registry = Pubsub::default();
        let mut subscriptions = Subscriptions::default();
        for pattern in ["news.*", "news.??", "other"] {
            registry.subscribe(&mut subscriptions, index, SubscriptionKind::Pattern, pattern.as_bytes());
        }
        // The later rounds have enough patterns to use the index.
        for others in 0..100 {
            let mut matching = Vec::new();
            registry.for_each_matching(b"news.it", |pattern, _| matching.push(pattern.to_vec()));
            matching.sort_unstable();
            assert_eq!(matching, [&b"news.*"[..], b"news.??"]);
            assert_eq!(subscriptions.reply_count(SubscriptionKind::Channel), 3 + others);
            let other = format!("news.{others}*");
            registry.subscribe(&mut subscriptions, index, SubscriptionKind::Pattern, other.as_bytes());
        }
        assert_eq!(subscriptions.reply_count(SubscriptionKind::Shard), 0);
        assert!(!registry.has_no_event_subscribers());
        registry.unsubscribe_all(&mut subscriptions, index);
        assert!(
            registry.has_no_event_subscribers() && subscriptions.is_empty() && registry.client_count() == 0
        );
    }
}
