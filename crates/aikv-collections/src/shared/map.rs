//! [`SharedMap`], an ordered map that is shared in constant time. It is a B+ tree of [`Shared`] pages, so a
//! write copies at most the pages on one path and their siblings. Methods work like those of `BTreeMap`.

use super::{Share, Shared, reserve_one};
use crate::defrag::defrag_vec;
use crate::size_class;
use aikv_sys::defrag::Defragger;
use std::borrow::Borrow;
use std::fmt;
use std::mem::{replace, take};
use std::ops::{Bound, RangeBounds};

/// The maximum number of entries or children in a page.
const PAGE_LEN: usize = 64;
/// A leaf is also full once a write would copy this much of its values. A page takes about 1% of that.
const LEAF_COPIED_BYTES: usize = 8 << 10;
/// A shorter page is merged with a sibling if the two fit in one page.
const MERGE_BELOW_LEN: usize = PAGE_LEN / 4;
/// The pages of a larger map are not defragmented, because that would take too long for one step.
const MAX_DEFRAG_LEN: usize = 16_384;

/// A page with a lower bound of its keys. The bound of the first child of a branch has no meaning.
type Child<K, V> = (K, Shared<Page<K, V>>);

/// Only the root can be empty, and all leaves are at the same depth.
#[derive(Clone)]
enum Page<K: Share, V: Share> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

impl<K: Share, V: Share> Default for Page<K, V> {
    fn default() -> Self {
        Page::Leaf(Vec::new())
    }
}

impl<K: Share, V: Share> Share for Page<K, V> {
    fn share(&self) -> Self {
        match self {
            Page::Leaf(entries) => Page::Leaf(entries.share()),
            Page::Branch(children) => Page::Branch(children.share()),
        }
    }

    fn retire(&self) -> usize {
        match self {
            Page::Leaf(entries) => entries.retire(),
            Page::Branch(children) => children.retire(),
        }
    }
}

/// Returns the number of leading items whose key `is_before` accepts. Streams and queues work at the two
/// ends, so those are tried first.
#[inline]
fn count_before<K, T>(items: &[(K, T)], is_before: impl Fn(&K) -> bool) -> usize {
    match items {
        [.., last] if is_before(&last.0) => items.len(),
        [first, inner @ .., _] if is_before(&first.0) => 1 + inner.partition_point(|item| is_before(&item.0)),
        _ => 0,
    }
}

#[inline]
fn child_index<K: Borrow<Q>, T, Q: Ord + ?Sized>(children: &[(K, T)], key: &Q) -> usize {
    count_before(&children[1..], |bound| bound.borrow() <= key)
}

#[inline]
fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    let at = count_before(entries, |other| other.borrow() < key);
    if entries.get(at).is_some_and(|entry| entry.0.borrow() == key) { Ok(at) } else { Err(at) }
}

/// Inserts an item. If the page is full, splits it and returns the upper part. The last page of its level
/// splits at the item, so that keys that mostly rise leave full pages behind. Elsewhere, that would give each
/// of a run of falling keys its own page.
fn insert_or_split<K, T: Share>(
    items: &mut Vec<(K, T)>,
    at: usize,
    item: (K, T),
    is_last_page: bool,
) -> Option<Vec<(K, T)>> {
    let len = items.len();
    let is_heavy = len > 1 && copied_bytes(items) >= LEAF_COPIED_BYTES;
    if len < PAGE_LEN && !is_heavy {
        reserve_one(items, PAGE_LEN);
        items.insert(at, item);
        return None;
    }
    let kept = if is_last_page { at.max(len / 2) } else { len / 2 };
    let mut upper = Vec::with_capacity(len - kept + 1);
    upper.extend(items.drain(kept..));
    match at.checked_sub(kept) {
        Some(at) => upper.insert(at, item),
        None => items.insert(at, item),
    }
    if is_heavy {
        items.shrink_to_fit();
    }
    Some(upper)
}

#[inline]
fn copied_bytes<K, T: Share>(items: &[(K, T)]) -> usize {
    items.iter().map(|(_, value)| value.copied_bytes()).sum()
}

fn append_exact<T>(lower: &mut Vec<T>, upper: &mut Vec<T>) {
    lower.reserve_exact(upper.len());
    lower.append(upper);
}

enum Insertion<K: Share, V: Share> {
    Added,
    Replaced(V),
    /// The entry was added, and the parent must adopt this new sibling.
    Split(Child<K, V>),
}

impl<K: Share + Ord, V: Share> Page<K, V> {
    fn len(&self) -> usize {
        match self {
            Page::Leaf(entries) => entries.len(),
            Page::Branch(children) => children.len(),
        }
    }

    fn can_merge(&self, other: &Self) -> bool {
        self.len() + other.len() <= PAGE_LEN
            && match (self, other) {
                (Page::Leaf(own), Page::Leaf(other)) => {
                    copied_bytes(own) + copied_bytes(other) <= LEAF_COPIED_BYTES
                }
                _ => true,
            }
    }

    fn into_child(self) -> Child<K, V> {
        let bound = match &self {
            Page::Leaf(entries) => entries[0].0.clone(),
            Page::Branch(children) => children[0].0.clone(),
        };
        (bound, Shared::new(self))
    }

    /// Descends to a leaf. `choose` returns the index of a child.
    #[inline]
    fn leaf(&self, choose: impl Fn(&[Child<K, V>]) -> usize) -> &Vec<(K, V)> {
        let mut page = self;
        loop {
            match page {
                Page::Leaf(entries) => return entries,
                Page::Branch(children) => page = &children[choose(children)].1,
            }
        }
    }

    /// Returns the first entry that `is_before` rejects, with the rest of its leaf.
    fn entries_from(&self, is_before: impl Fn(&K) -> bool + Copy) -> Option<&[(K, V)]> {
        match self {
            Page::Leaf(entries) => {
                Some(&entries[count_before(entries, is_before)..]).filter(|e| !e.is_empty())
            }
            Page::Branch(children) => {
                let candidates = &children[count_before(&children[1..], is_before)..];
                candidates.iter().find_map(|child| child.1.entries_from(is_before))
            }
        }
    }

    /// Returns the last entry that `is_before` accepts, with the start of its leaf.
    fn entries_until(&self, is_before: impl Fn(&K) -> bool + Copy) -> Option<&[(K, V)]> {
        match self {
            Page::Leaf(entries) => {
                Some(&entries[..count_before(entries, is_before)]).filter(|e| !e.is_empty())
            }
            Page::Branch(children) => {
                let candidates = &children[..=count_before(&children[1..], is_before)];
                candidates.iter().rev().find_map(|child| child.1.entries_until(is_before))
            }
        }
    }

    fn insert(&mut self, key: K, value: V, is_last_page: bool) -> Insertion<K, V> {
        let upper = match self {
            Page::Leaf(entries) => match search(entries, &key) {
                Ok(at) => return Insertion::Replaced(replace(&mut entries[at].1, value)),
                Err(at) => insert_or_split(entries, at, (key, value), is_last_page).map(Page::Leaf),
            },
            Page::Branch(children) => {
                let at = child_index(children, &key);
                let is_last_child = is_last_page && at + 1 == children.len();
                match children[at].1.make_mut().insert(key, value, is_last_child) {
                    Insertion::Split(new) => {
                        insert_or_split(children, at + 1, new, is_last_page).map(Page::Branch)
                    }
                    done => return done,
                }
            }
        };
        upper.map_or(Insertion::Added, |page| Insertion::Split(page.into_child()))
    }

    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        match self {
            Page::Leaf(entries) => search(entries, key).ok().map(|at| entries.remove(at)),
            Page::Branch(children) => {
                let at = child_index(children, key);
                let child = children[at].1.make_mut();
                let removed = child.remove(key);
                if child.len() < MERGE_BELOW_LEN {
                    Self::merge_child(children, at);
                }
                removed
            }
        }
    }

    /// Removes the child at `at` if it is empty, or else merges it with a sibling that has room.
    fn merge_child(children: &mut Vec<Child<K, V>>, at: usize) {
        if children[at].1.len() == 0 {
            children.remove(at);
            return;
        }
        let has_room = |sibling: usize| children.get(sibling).is_some_and(|c| c.1.can_merge(&children[at].1));
        let upper_at = if at > 0 && has_room(at - 1) {
            at
        } else if has_room(at + 1) {
            at + 1
        } else {
            return;
        };
        let (bound, mut upper) = children.remove(upper_at);
        match (children[upper_at - 1].1.make_mut(), upper.make_mut()) {
            (Page::Leaf(lower), Page::Leaf(upper)) => append_exact(lower, upper),
            (Page::Branch(lower), Page::Branch(upper)) => {
                upper[0].0 = bound;
                append_exact(lower, upper);
            }
            _ => unreachable!("siblings are at the same depth"),
        }
    }

    fn defrag(page: &mut Shared<Self>, defragger: &mut Defragger) {
        match page.defrag(defragger) {
            Some(Page::Leaf(entries)) => defrag_vec(entries, defragger),
            Some(Page::Branch(children)) => {
                defrag_vec(children, defragger);
                for (_, child) in children {
                    Self::defrag(child, defragger);
                }
            }
            None => {}
        }
    }
}

/// An ordered map whose pages are shared with read views.
#[derive(Clone)]
pub struct SharedMap<K: Share, V: Share> {
    root: Option<Shared<Page<K, V>>>,
    len: usize,
}

/// An ordered set whose pages are shared with read views.
pub type SharedSet<K> = SharedMap<K, ()>;

impl<K: Share + Ord, V: Share> SharedMap<K, V> {
    /// Creates an empty map, without allocating.
    pub const fn new() -> Self {
        SharedMap { root: None, len: 0 }
    }

    /// See [`Shared::read_view`].
    pub fn read_view(&self) -> Self {
        SharedMap { root: self.root.as_ref().map(Shared::read_view), len: self.len }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the entry with the lowest key.
    #[inline]
    pub fn first(&self) -> Option<(&K, &V)> {
        self.root.as_ref()?.leaf(|_| 0).first().map(|(key, value)| (key, value))
    }

    /// Returns the entry with the highest key.
    pub fn last(&self) -> Option<(&K, &V)> {
        self.root.as_ref()?.leaf(|children| children.len() - 1).last().map(|(key, value)| (key, value))
    }

    /// Returns the entry with the highest key that is at most `key`.
    pub fn floor(&self, key: &K) -> Option<(&K, &V)> {
        self.root.as_ref()?.entries_until(|other| other <= key)?.last().map(|(key, value)| (key, value))
    }

    /// Looks up a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    /// Like [`Self::get`], but also returns the stored key.
    #[inline]
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let entries = self.root.as_ref()?.leaf(|children| child_index(children, key));
        search(entries, key).ok().map(|at| (&entries[at].0, &entries[at].1))
    }

    /// Looks up a key for writing. Copies the shared pages on its path, even if the key is absent.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.find_mut(key, |page| Some(page.make_mut()))
    }

    #[inline]
    fn find_mut<Q: Ord + ?Sized>(
        &mut self,
        key: &Q,
        open: impl Fn(&mut Shared<Page<K, V>>) -> Option<&mut Page<K, V>>,
    ) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let mut page = self.root.as_mut()?;
        loop {
            match open(page)? {
                Page::Leaf(entries) => return search(entries, key).ok().map(|at| &mut entries[at].1),
                Page::Branch(children) => {
                    let at = child_index(children, key);
                    page = &mut children[at].1;
                }
            }
        }
    }

    /// Sets the value of a key, and returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = self.root.get_or_insert_default().make_mut();
        match root.insert(key, value, true) {
            Insertion::Replaced(old) => return Some(old),
            Insertion::Split(upper) => *root = Page::Branch(vec![take(root).into_child(), upper]),
            Insertion::Added => {}
        }
        self.len += 1;
        None
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let root = self.root.as_mut()?.make_mut();
        let (_, value) = root.remove(key)?;
        self.len -= 1;
        while let Page::Branch(children) = root
            && children.len() <= 1
        {
            *root = children.pop().map(|(_, mut child)| take(child.make_mut())).unwrap_or_default();
        }
        // A small leaf stays, so that a queue that is drained after every few entries does not allocate.
        if let Page::Leaf(entries) = root
            && entries.is_empty()
        {
            entries.shrink_to(MERGE_BELOW_LEN);
        }
        Some(value)
    }

    /// Iterates over the entries in the order of their keys.
    pub fn iter(&self) -> Range<'_, K, V> {
        self.range::<K>(..)
    }

    /// Iterates over the keys in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// Iterates over the values in the order of their keys.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Iterates over the entries within `bounds`. An inverted range is empty.
    #[inline]
    pub fn range<Q: Ord + ?Sized>(&self, bounds: impl RangeBounds<Q>) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        Range(self.root.as_deref().and_then(|root| Remaining::new(root, &bounds)))
    }

    /// Estimates the heap memory of the pages, without what the keys and values own.
    pub fn memory_bytes(&self) -> usize {
        let page_bytes = |len| Shared::<Page<K, V>>::BLOCK_BYTES + size_class(len * size_of::<(K, V)>());
        match self.root.as_deref() {
            None => 0,
            Some(Page::Leaf(entries)) => page_bytes(entries.capacity()),
            Some(root) => {
                let sample = root.leaf(|children| (children.len() - 1) / 2);
                let pages = self.len as f64 / sample.len().max(PAGE_LEN / 2) as f64;
                let capacity = sample.capacity().max(PAGE_LEN / 2);
                (pages * (page_bytes(capacity) + size_of::<Child<K, V>>()) as f64) as usize
            }
        }
    }

    /// Passes up to `count` values to `defrag`, starting at the key `from`, and skips those that a read
    /// view has too. Returns the key at which to resume, or `None` when done.
    pub fn defrag_values(&mut self, from: K, count: usize, mut defrag: impl FnMut(&mut V)) -> Option<K> {
        let keys: Vec<K> = self.range(from..).take(count + 1).map(|(key, _)| key.clone()).collect();
        for key in keys.iter().take(count) {
            if let Some(value) = self.find_mut(key, Shared::get_mut) {
                defrag(value);
            }
        }
        keys.get(count).cloned()
    }

    /// Moves the pages of a small map, except those that a read view has too.
    pub fn defrag(&mut self, defragger: &mut Defragger) {
        if let Some(root) = self.root.as_mut().filter(|_| self.len <= MAX_DEFRAG_LEN) {
            Page::defrag(root, defragger);
        }
    }
}

impl<K: Share, V: Share> Share for SharedMap<K, V> {
    fn share(&self) -> Self {
        SharedMap { root: self.root.share(), len: self.len }
    }

    fn retire(&self) -> usize {
        self.root.retire()
    }
}

impl<K: Share + Ord, V: Share> Default for SharedMap<K, V> {
    fn default() -> Self {
        SharedMap::new()
    }
}

impl<K: Share + Ord + fmt::Debug, V: Share + fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// An iterator over entries of a [`SharedMap`]. It finds each leaf from the root, and needs no stack.
#[derive(Clone)]
pub struct Range<'a, K: Share, V: Share>(Option<Remaining<'a, K, V>>);

/// At least one entry: all from the first of `front` to the last of `back`, which are parts of leaves.
#[derive(Clone)]
struct Remaining<'a, K: Share, V: Share> {
    root: &'a Page<K, V>,
    front: &'a [(K, V)],
    back: &'a [(K, V)],
}

impl<'a, K: Share + Ord, V: Share> Remaining<'a, K, V> {
    fn new<Q: Ord + ?Sized>(root: &'a Page<K, V>, bounds: &impl RangeBounds<Q>) -> Option<Self>
    where
        K: Borrow<Q>,
    {
        let front = match bounds.start_bound() {
            Bound::Included(start) => root.entries_from(|key| key.borrow() < start)?,
            Bound::Excluded(start) => root.entries_from(|key| key.borrow() <= start)?,
            Bound::Unbounded => root.leaf(|_| 0),
        };
        let back = match bounds.end_bound() {
            Bound::Included(end) => root.entries_until(|key| key.borrow() <= end)?,
            Bound::Excluded(end) => root.entries_until(|key| key.borrow() < end)?,
            Bound::Unbounded => root.leaf(|children| children.len() - 1),
        };
        (front.first()?.0 <= back.last()?.0).then_some(Remaining { root, front, back })
    }
}

impl<K: Share, V: Share> Default for Range<'_, K, V> {
    fn default() -> Self {
        Range(None)
    }
}

impl<'a, K: Share + Ord, V: Share> Iterator for Range<'a, K, V> {
    type Item = (&'a K, &'a V);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let remaining = self.0.as_mut()?;
        let entry = remaining.front.split_off_first()?;
        if std::ptr::eq(entry, remaining.back.last()?) {
            self.0 = None;
        } else if remaining.front.is_empty() {
            remaining.front = remaining.root.entries_from(|key| *key <= entry.0)?;
        }
        Some((&entry.0, &entry.1))
    }
}

impl<K: Share + Ord, V: Share> DoubleEndedIterator for Range<'_, K, V> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        let remaining = self.0.as_mut()?;
        let entry = remaining.back.split_off_last()?;
        if std::ptr::eq(entry, remaining.front.first()?) {
            self.0 = None;
        } else if remaining.back.is_empty() {
            remaining.back = remaining.root.entries_until(|key| *key < entry.0)?;
        }
        Some((&entry.0, &entry.1))
    }
}
