//! The `KEEPREF`, `DELREF` and `ACKED` policies, which determine how deleting or trimming entries affects the
//! consumer groups that still refer to them.

use super::group::ConsumerGroup;
use super::id::StreamId;
use super::node;
use super::{Direction, Stream, TrimPrecision, TrimStrategy};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Bound::{Excluded, Included};

/// How a deletion treats consumer group references to an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RefPolicy {
    /// `KEEPREF`: delete the entry and leave its ID in the PELs.
    #[default]
    Keep,
    /// `DELREF`: delete the entry and remove its ID from all PELs.
    Delete,
    /// `ACKED`: delete the entry only if every group has read and acknowledged it.
    Acked,
}

/// The entries and PEL references removed by a deletion or trim.
#[derive(Debug, Default)]
pub struct RemovedIds {
    /// IDs of the deleted entries, in order of deletion.
    pub entries: Vec<StreamId>,
    /// The group index and ID of each removed PEL entry.
    pub pending: Vec<(usize, StreamId)>,
    /// True if an entry was kept although a newer one was deleted.
    pub has_holes: bool,
}

/// Merges the PELs of all groups for a walk over ascending IDs, so that an entry costs only the groups that
/// refer to it.
struct References {
    /// Every group has read the entries up to this ID.
    read_by_all: StreamId,
    /// The next pending ID of each group that has one, with the index of the group.
    pending: BinaryHeap<Reverse<(StreamId, usize)>>,
    /// The group that has kept the previous entry.
    last_holder: Option<usize>,
}

impl References {
    fn new(groups: &[ConsumerGroup]) -> References {
        let first = |(at, group): (usize, &ConsumerGroup)| Some(Reverse((group.pending_bounds()?.0, at)));
        References {
            read_by_all: groups.iter().map(|group| group.last_id).min().unwrap_or(StreamId::MAX),
            pending: groups.iter().enumerate().filter_map(first).collect(),
            last_holder: None,
        }
    }

    /// Returns true if `id` is in any PEL. Asks the last holder first, so that entries which all groups have
    /// pending do not cost every group.
    fn is_pending(&mut self, groups: &[ConsumerGroup], id: StreamId) -> bool {
        let last_holder = self.last_holder.filter(|at| groups[*at].get_pending(id).is_some());
        self.last_holder = last_holder.or_else(|| self.next_holder(groups, id));
        self.last_holder.is_some()
    }

    /// Returns the index of another group in whose PEL `id` is. `id` must not decrease between calls.
    fn next_holder(&mut self, groups: &[ConsumerGroup], id: StreamId) -> Option<usize> {
        loop {
            let Reverse((pending, at)) = *self.pending.peek().filter(|next| next.0.0 <= id)?;
            self.pending.pop();
            let from = if pending == id { Excluded(id) } else { Included(id) };
            self.pending.extend(groups[at].next_pending(from).map(|next| Reverse((next, at))));
            if pending == id {
                return Some(at);
            }
        }
    }
}

impl Stream {
    /// Returns true if any group has not read the entry yet, or still has the entry in its PEL.
    pub fn is_referenced(&self, id: StreamId) -> bool {
        self.groups.iter().any(|group| group.last_id < id || group.get_pending(id).is_some())
    }

    /// Removes an ID from the PEL of every group.
    pub fn unreference(&mut self, id: StreamId, removed: &mut RemovedIds) {
        let groups = self.groups.iter_mut().enumerate();
        let acknowledged = groups.filter_map(|(at, group)| group.acknowledge(id).map(|_| (at, id)));
        removed.pending.extend(acknowledged);
    }

    /// Like [`Stream::trim`], but applies a reference policy. A policy requires checking each entry, so an
    /// approximate trim can also remove part of a node. The trim stops before a node if deleting all entries
    /// of that node would exceed `LIMIT`.
    pub fn trim_with_policy(
        &mut self,
        strategy: TrimStrategy,
        precision: TrimPrecision,
        policy: RefPolicy,
    ) -> RemovedIds {
        let mut removed = RemovedIds::default();
        let (mut from, mut skipped) = (Some(StreamId::MIN), false);
        // An XADD that has nothing to trim does not visit the groups.
        let mut references = None;
        while let Some(start) = from {
            let Some((master, lp)) = self.nodes.iter(start).find(|(master, _)| *master >= start) else {
                break;
            };
            let live = node::header(lp).live;
            let last = node::NodeCursor::backward(lp, master).prev().map_or(master, |item| item.id);
            let at_most = removed.entries.len() as u64 + live;
            if matches!(precision, TrimPrecision::Approximate(limit) if limit != 0 && at_most > limit) {
                break;
            }
            let old = |id: &StreamId| {
                matches!(strategy, TrimStrategy::MaxLen(_))
                    || matches!(strategy, TrimStrategy::MinId(min) if *id < min)
            };
            let items = self.range(master, last, Direction::Forward).map(|item| item.id);
            let ids: Vec<StreamId> = items.take_while(old).collect();
            let done = ids.len() < live as usize;
            for id in ids {
                if matches!(strategy, TrimStrategy::MaxLen(max) if self.meta.len <= max) {
                    return self.finish_trim(removed);
                }
                let references = references.get_or_insert_with(|| References::new(&self.groups));
                match policy {
                    RefPolicy::Acked if id > references.read_by_all => return self.finish_trim(removed),
                    RefPolicy::Acked if references.is_pending(&self.groups, id) => {
                        skipped = true;
                        continue;
                    }
                    RefPolicy::Delete => {
                        while let Some(at) = references.next_holder(&self.groups, id) {
                            self.groups[at].acknowledge(id);
                            removed.pending.push((at, id));
                        }
                    }
                    RefPolicy::Acked | RefPolicy::Keep => {}
                }
                self.nodes.delete(id);
                self.meta.len -= 1;
                removed.entries.push(id);
                removed.has_holes |= skipped;
            }
            from = if done { None } else { last.next() };
        }
        self.finish_trim(removed)
    }

    /// Updates the metadata after a trim. If the trim kept an entry and deleted a newer one, updates the
    /// maximum deleted ID, because replicas receive such a trim as `XDEL`.
    fn finish_trim(&mut self, removed: RemovedIds) -> RemovedIds {
        if let Some(last) = removed.entries.last() {
            if removed.has_holes {
                self.meta.max_deleted_id = self.meta.max_deleted_id.max(*last);
            }
            self.update_first_id();
        }
        removed
    }
}
