//! [`SetSearch`], a similarity search that runs in steps, between which the set may change.
//!
//! The search only collects the IDs that change while it runs. Its unchanged results are the best of the
//! unchanged elements, so ranking them together with the changed and the new elements produces the
//! up-to-date results. If too few results are unchanged, the caller must start again with a larger limit.

use super::filter::{Evaluator, Filter};
use super::{Element, VectorSet, score};
use crate::budget::Budget;
use aikv_collections::shared::SharedVec;
use aikv_vector::{Neighbor, NodeId, Search, SearchOptions, Source, Strategy};
use std::collections::{BTreeSet, VecDeque};

/// The list of recent changes holds one ID per this many elements of the set, up to [`MAX_RECENT_CHANGES`].
const ELEMENTS_PER_RECENT_CHANGE: usize = 8;
const MAX_RECENT_CHANGES: usize = 4_096;
/// One unit of work of a [`Search`] equals this many steps of the request budget.
const STEPS_PER_WORK_UNIT: usize = 2;

/// The node IDs affected by the most recent changes. An ID is recorded when its element is updated or
/// removed, or when another element takes over the ID.
#[derive(Clone, Default)]
pub(super) struct RecentChanges {
    ids: VecDeque<NodeId>,
    /// The number of changes, including those that are no longer in `ids`.
    total: u64,
}

impl RecentChanges {
    pub(super) fn record(&mut self, id: NodeId, set_len: usize) {
        let limit = (set_len / ELEMENTS_PER_RECENT_CHANGE).min(MAX_RECENT_CHANGES);
        self.ids.drain(..(self.ids.len() + 1).saturating_sub(limit).min(self.ids.len()));
        self.ids.extend((limit > 0).then_some(id));
        self.total += 1;
    }

    /// Returns the IDs that have changed since the change count was `total`. Returns `None` if some of those
    /// changes are no longer in `ids`.
    fn since(&self, total: u64) -> Option<BTreeSet<NodeId>> {
        let first = self.ids.len().checked_sub(usize::try_from(self.total - total).ok()?)?;
        Some(self.ids.range(first..).copied().collect())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.ids.capacity() * size_of::<NodeId>()
    }
}

/// The parameters of a similarity search.
pub struct Query {
    /// A vector with the dimension of the set.
    pub vector: Vec<f32>,
    /// The element that `vector` was taken from (`ELE`).
    pub origin: Option<NodeId>,
    /// The maximum number of results (`COUNT`).
    pub count: usize,
    /// The number of candidates in the graph search. `None` requests an exact scan.
    pub ef: Option<usize>,
    /// The search drops results whose score is below `1 - epsilon`.
    pub epsilon: Option<f64>,
    /// The condition on the attributes. `None` accepts every element.
    pub filter: Option<Filter>,
    /// A filtered search visits at most about `filter_effort * 2 * M` elements, where `2 * M` is the number
    /// of links per element on level 0.
    pub filter_effort: Option<usize>,
}

impl Query {
    fn start(&self, set: &VectorSet, strategy: Strategy, limit: usize) -> Search {
        Search::new(&set.index, &self.vector, SearchOptions { limit, radius: None, strategy })
    }

    /// Returns the best matches among the distinct `ids`, in one step. Skips the IDs that are no longer used.
    fn rank(&self, set: &VectorSet, budget: &Budget, ids: Vec<NodeId>) -> Vec<Neighbor> {
        let mut search = self.start(set, Strategy::Among(ids), self.count);
        let mut unlimited_work = usize::MAX;
        let is_done = search.step(&set.index, &mut Matches::new(set, self, budget), &mut unlimited_work);
        debug_assert!(is_done, "only the limit of work interrupts a search");
        search.into_neighbors()
    }
}

/// The result of one step of a [`SetSearch`].
pub enum SearchStep {
    /// The search needs another step.
    Pending(SetSearch),
    /// The most similar elements, best first.
    Done(Vec<Neighbor>),
    /// The set has changed in a way that invalidates the search, so the caller must start again.
    Outdated,
    /// Too many of the results have changed, so the caller must start again with more spare results.
    Displaced,
}

/// A similarity search that runs in steps, between which the set may change.
pub struct SetSearch(Box<State>);

struct State {
    query: Query,
    search: Search,
    set_uid: u64,
    /// The number of results to find, including the spare ones.
    limit: usize,
    /// The IDs that have changed since the start, up to the change count `seen_changes`.
    changed: BTreeSet<NodeId>,
    seen_changes: u64,
    /// A new element has an ID from here on, or one that a recorded removal has freed.
    len_at_start: usize,
}

impl SetSearch {
    /// Starts a graph search, or an exact scan if the query has no `ef`. The `spare` results replace
    /// those that change.
    pub fn new(set: &VectorSet, query: Query, spare: usize) -> SetSearch {
        let effort = query.filter_effort.filter(|_| query.filter.is_some());
        let visits = effort.map(|effort| effort.saturating_mul(2 * set.shape.m));
        let visits = visits.filter(|visits| *visits < set.len());
        let strategy = match query.ef {
            Some(ef) => Strategy::Graph { ef: ef.min(visits.unwrap_or(ef)) },
            None => Strategy::Scan,
        };
        let limit = query.count.saturating_add(spare);
        let mut search = query.start(set, strategy, limit);
        if let Some(visits) = visits {
            search.limit_visits(visits);
        }
        let (changed, seen_changes, len_at_start) = (BTreeSet::new(), set.changes.total, set.len());
        SetSearch(Box::new(State {
            query,
            search,
            set_uid: set.uid,
            limit,
            changed,
            seen_changes,
            len_at_start,
        }))
    }

    /// Continues the search for about `steps` budget steps, each of which takes roughly 10 ns. If evaluating
    /// the filter exceeds the budget, the results are incomplete.
    pub fn step(mut self, set: &VectorSet, budget: &Budget, steps: usize) -> SearchStep {
        if set.uid != self.0.set_uid {
            return SearchStep::Outdated;
        }
        let State { query, search, changed, seen_changes, .. } = &mut *self.0;
        let Some(ids) = set.changes.since(*seen_changes) else { return SearchStep::Outdated };
        changed.extend(ids);
        *seen_changes = set.changes.total;
        if query.origin.is_some_and(|id| changed.contains(&id)) {
            return SearchStep::Outdated;
        }
        if !search.step(&set.index, &mut Matches::new(set, query, budget), &mut (steps / STEPS_PER_WORK_UNIT))
        {
            return SearchStep::Pending(self);
        }
        self.0.finish(set, budget)
    }
}

impl State {
    /// Brings the results of the completed search up to date.
    fn finish(self, set: &VectorSet, budget: &Budget) -> SearchStep {
        let (mut neighbors, mut changed) = (self.search.into_neighbors(), self.changed);
        let is_full = neighbors.len() >= self.limit;
        neighbors.retain(|neighbor| !changed.contains(&neighbor.id));
        if is_full && neighbors.len() < self.query.count {
            // A changed result may have displaced an element that belongs in the results now.
            return SearchStep::Displaced;
        }
        neighbors.truncate(self.query.count);
        // A removal records both the ID that it reuses and the ID that it frees.
        debug_assert!(neighbors.iter().all(|neighbor| neighbor.id.index() < set.len()));
        changed.extend((self.len_at_start..set.len()).map(|id| NodeId::new(id as u32)));
        if !changed.is_empty() {
            // The unchanged elements have lost against these results, so only a changed one can beat them.
            changed.extend(neighbors.iter().map(|neighbor| neighbor.id));
            neighbors = self.query.rank(set, budget, changed.into_iter().collect());
        }
        if let Some(epsilon) = self.query.epsilon {
            neighbors.retain(|neighbor| score(neighbor.distance) >= 1.0 - epsilon);
        }
        SearchStep::Done(neighbors)
    }
}

/// Applies the filter of a query.
struct Matches<'a> {
    elements: &'a SharedVec<Element>,
    evaluator: Option<Evaluator<'a>>,
}

impl<'a> Matches<'a> {
    fn new(set: &'a VectorSet, query: &'a Query, budget: &'a Budget) -> Matches<'a> {
        let evaluator = query.filter.as_ref().map(|filter| Evaluator::new(filter, budget));
        Matches { elements: &set.elements, evaluator }
    }
}

impl Source for Matches<'_> {
    fn accepts(&mut self, id: NodeId) -> bool {
        let Some(evaluator) = &mut self.evaluator else { return true };
        self.elements[id.index()]
            .attributes
            .as_deref()
            .is_some_and(|attributes| evaluator.matches(attributes.buffer()))
    }

    fn filter_work(&self) -> usize {
        self.evaluator.as_ref().map_or(0, |evaluator| evaluator.steps() / STEPS_PER_WORK_UNIT)
    }

    /// Returns the estimate unchanged. A vector set stores only the encoded vectors, so it cannot compute a
    /// more exact distance.
    fn rescore(&mut self, _: NodeId, estimate: f32) -> Option<f32> {
        Some(estimate)
    }
}
