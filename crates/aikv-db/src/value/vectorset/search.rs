//! [`SetSearch`], a similarity search that runs in steps, between which the set may change.
//!
//! The search ignores changes while it runs. When it finishes, it looks up the IDs that have changed since it
//! started. If one of the results has changed, the caller must start the search again. Otherwise the results
//! are still the best of the unchanged elements. Ranking the results together with the changed elements then
//! produces the up-to-date results.
//!
//! An insertion is not such a change, because every existing ID keeps its element. A scan reaches the new
//! element if it has not passed the last ID yet. Otherwise the element, which is newer than the request, may
//! be missing from the results.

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
    fn start(&self, set: &VectorSet, strategy: Strategy) -> Search {
        Search::new(&set.index, &self.vector, SearchOptions { limit: self.count, radius: None, strategy })
    }

    /// Returns the best matches among the distinct `ids`, in one step. Skips the IDs that are no longer used.
    fn rank(&self, set: &VectorSet, budget: &Budget, ids: Vec<NodeId>) -> Vec<Neighbor> {
        let mut search = self.start(set, Strategy::Among(ids));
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
}

/// A similarity search that runs in steps, between which the set may change.
pub struct SetSearch(Box<State>);

struct State {
    query: Query,
    search: Search,
    set_uid: u64,
    changes_at_start: u64,
}

impl SetSearch {
    /// Starts a graph search, or an exact scan if the query has no `ef`.
    pub fn new(set: &VectorSet, query: Query) -> SetSearch {
        let effort = query.filter_effort.filter(|_| query.filter.is_some());
        let visits = effort.map(|effort| effort.saturating_mul(2 * set.shape.m));
        let visits = visits.filter(|visits| *visits < set.len());
        let strategy = match query.ef {
            Some(ef) => Strategy::Graph { ef: ef.min(visits.unwrap_or(ef)) },
            None => Strategy::Scan,
        };
        let mut search = query.start(set, strategy);
        if let Some(visits) = visits {
            search.limit_visits(visits);
        }
        SetSearch(Box::new(State { query, search, set_uid: set.uid, changes_at_start: set.changes.total }))
    }

    /// Continues the search for about `steps` budget steps, each of which takes roughly 10 ns. If evaluating
    /// the filter exceeds the budget, the results are incomplete.
    pub fn step(mut self, set: &VectorSet, budget: &Budget, steps: usize) -> SearchStep {
        if set.uid != self.0.set_uid {
            return SearchStep::Outdated;
        }
        let State { query, search, .. } = &mut *self.0;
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
        let Some(changed) = set.changes.since(self.changes_at_start) else { return SearchStep::Outdated };
        let mut neighbors = self.search.into_neighbors();
        if neighbors.iter().any(|neighbor| changed.contains(&neighbor.id)) {
            // That result may have displaced an element that belongs in the results now.
            return SearchStep::Outdated;
        }
        // A removal records both the ID that it reuses and the ID that it frees.
        debug_assert!(neighbors.iter().all(|neighbor| neighbor.id.index() < set.len()));
        if !changed.is_empty() {
            // The unchanged elements have lost against these results, so only a changed one can beat them.
            let candidates = neighbors.iter().map(|neighbor| neighbor.id).chain(changed).collect();
            neighbors = self.query.rank(set, budget, candidates);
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
