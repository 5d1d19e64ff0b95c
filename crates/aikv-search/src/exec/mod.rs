//! Query execution in time slices.
//!
//! An [`Execution`] sees the documents that were live when it started. The execution computes the exact set
//! of matches, narrows that set to the nearest neighbors for KNN, and selects the best hits. A hit that was
//! deleted, changed or expired in the meantime is replaced by the next best match. The last slice then runs
//! the query again on the documents that have changed, and merges the new hits into the result. A key is
//! therefore never missed just because it was written during the query.

mod context;
mod node;
mod plan;
mod proximity;
mod rank;
mod request;
mod retest;
mod score;
mod terms;
#[cfg(test)]
mod tests;
mod values;
mod vector;

pub use rank::{SortKey, compare_sort_keys};
pub use request::{Direction, ExecError, KeyFilter, Limits, Order, Request, Scorer};
pub use retest::Retest;
pub use score::Explanation;

use aikv_sys::budget::Budget;
use std::cell::OnceCell;

use roaring::RoaringBitmap;

use self::context::{Context, Filter, Needs, Step};
use self::node::Kind;
use self::plan::Plan;
use self::rank::{Criterion, Ranked, Ranking};
use self::score::Scoring;
use crate::document::DocumentSource;
use crate::index::documents::{Expiry, Snapshot};
use crate::index::text::display_term;
use crate::index::{DocId, Index};
use crate::work::Progress;

/// A matching document that was selected for the result.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Hit {
    /// The ID that the document had when the query found it.
    pub id: DocId,
    /// Zero if the request needed no scores.
    pub score: f64,
}

/// The stages of an execution, in order.
enum Phase {
    /// Removes the expired documents from the candidates. Holds the last expiry that was processed, so that
    /// the next slice can resume after it.
    Expire(Option<Expiry>),
    Match,
    /// Applies the key filter. The bitmap holds the documents that have passed the filter so far.
    FilterKeys(Filter, RoaringBitmap),
    Neighbors,
    Rank,
    Done,
}

/// A query in progress. While it exists, the index keeps deleted documents readable.
pub struct Execution {
    snapshot: Snapshot,
    needs: Needs,
    budget: Budget,
    /// The number of terms and tags that patterns may still expand to.
    expansions_left: usize,
    epoch: u64,
    state: State,
    /// The finished first pass, whose hits `finish` merges into the result. Set only in the catch-up pass of
    /// a query without KNN. The catch-up pass searches the documents written during the query.
    earlier: Option<Box<Execution>>,
}

/// The progress of an execution, which lasts from one time slice to the next.
struct State {
    plan: Plan,
    scoring: Scoring,
    criterion: Criterion,
    request: Request,
    has_lost_hits: bool,
    can_pause: bool,
    phase: Phase,
    /// The documents that can match. `None` means the whole snapshot.
    candidates: Option<RoaringBitmap>,
    /// The matches of the query without its KNN clause.
    matches: RoaringBitmap,
    neighbors: RoaringBitmap,
    ranking: Ranking,
    ranked: Ranked,
}

impl Execution {
    /// # Errors
    /// Fails if the query does not fit the schema.
    pub fn new(index: &Index, request: Request) -> Result<Execution, ExecError> {
        let plan = Plan::new(index, &request)?;
        let criterion = Criterion::new(&request.order, index, &plan)?;
        let snapshot = index.documents().snapshot();
        let scoring = Scoring::new(&request, snapshot.average_length);
        let scores = request.needs_scores();
        let needs = Needs { scores, positions: plan.has_proximity || (scores && scoring.uses_positions()) };
        let ids =
            |keys: &Vec<Vec<u8>>| keys.iter().filter_map(|key| index.doc_id(key)).map(|id| id.0).collect();
        let state = State {
            plan,
            scoring,
            criterion,
            has_lost_hits: false,
            can_pause: true,
            phase: Phase::Expire(None),
            candidates: request.in_keys.as_ref().map(ids),
            matches: RoaringBitmap::new(),
            neighbors: RoaringBitmap::new(),
            ranking: Ranking::new(criterion, request.limit),
            ranked: Ranked::default(),
            request,
        };
        let limits = state.request.limits;
        // The memory limit is capped, because each `Occurrence` refers to its positions with a 32-bit offset.
        let budget =
            Budget::with_quota(limits.max_pause_work, limits.max_memory_bytes.min(i32::MAX as usize));
        let expansions_left = limits.max_expansions;
        Ok(Execution { snapshot, needs, budget, expansions_left, epoch: index.epoch(), state, earlier: None })
    }

    /// Advances the expiry cutoff. A document that expires at or before the cutoff cannot be a hit.
    pub fn set_expiry_cutoff(&mut self, expiry_cutoff_ms: i64) {
        self.state.request.expiry_cutoff_ms = expiry_cutoff_ms;
    }

    /// Continues the query. `index` must be up to date with `source`.
    ///
    /// # Errors
    /// Fails if the query exceeds a limit or the index was cleared. The execution cannot continue then.
    pub fn step(
        &mut self,
        index: &Index,
        source: &dyn DocumentSource,
        work: &Budget,
    ) -> Result<Progress, ExecError> {
        if index.epoch() != self.epoch {
            return Err(ExecError::IndexCleared);
        }
        let (snapshot, budget, expansions_left) = (&self.snapshot, &self.budget, &mut self.expansions_left);
        let (needs, max_pause_work) = (self.needs, self.state.request.limits.max_pause_work);
        let can_pause = self.state.can_pause;
        let mut cx = Context {
            index,
            source,
            snapshot,
            needs,
            budget,
            work,
            max_pause_work,
            can_pause,
            expansions_left,
        };
        work.spend(std::mem::take(&mut self.state.plan.unspent_steps));
        while !matches!(self.state.phase, Phase::Done) {
            if self.state.run_phase(&mut cx)? == Progress::Pending {
                return Ok(Progress::Pending);
            }
        }
        // A write can remove a document's nodes from the vector graph before the vector search reaches them.
        // The document then never becomes a hit, so `has_lost_hits` is not set. A query with a vector search
        // therefore catches up if any document of the snapshot has changed.
        let live = index.documents().live();
        if self.state.has_lost_hits
            || (self.state.plan.has_vector_search() && !self.snapshot.live.is_subset(live))
        {
            self.catch_up(index, source)?;
        }
        Ok(Progress::Done)
    }

    /// Brings a finished query up to date. An up-to-date hit is either a hit of the finished pass, or a
    /// document that was written since the snapshot. Every document written since the snapshot has a new ID,
    /// so a second pass searches the new IDs. The second pass runs in one time slice. Otherwise, writes
    /// between its slices could keep the query from ever finishing.
    fn catch_up(&mut self, index: &Index, source: &dyn DocumentSource) -> Result<(), ExecError> {
        let (state, live) = (&mut self.state, index.documents().live());
        state.matches &= live;
        let mut candidates = live - &*self.snapshot.live;
        if candidates.is_empty() {
            return Ok(());
        }
        candidates |= &state.neighbors;
        let next = Execution::new(index, state.request.clone())?;
        let earlier = std::mem::replace(self, next);
        // With KNN, the second pass selects the neighbors again from the old neighbors and the new documents,
        // so the first pass is dropped. Without KNN, `finish` merges the hits of both passes.
        self.earlier = earlier.state.plan.knn.is_none().then(|| Box::new(earlier));
        if let Some(in_keys) = &self.state.candidates {
            candidates &= in_keys;
        }
        self.run_without_pause(candidates, index, source).map(|_| ())
    }

    /// Runs a new execution to its end on only `candidates`. Returns the work, including that of planning.
    fn run_without_pause(
        &mut self,
        candidates: RoaringBitmap,
        index: &Index,
        source: &dyn DocumentSource,
    ) -> Result<usize, ExecError> {
        self.state.candidates = Some(candidates);
        self.state.can_pause = false;
        let planning_steps = std::mem::take(&mut self.state.plan.unspent_steps);
        let work = Budget::with_steps(self.state.request.limits.max_pause_work);
        match self.step(index, source, &work)? {
            Progress::Done => Ok(planning_steps + work.spent_steps()),
            Progress::Pending => Err(ExecError::TooMuchWork),
        }
    }

    /// Returns the results. All hits are live if the index has not changed since the last step. If the query
    /// is not done, the hits are the best of the matches that have been ranked so far.
    pub fn finish(mut self, index: &Index) -> Results {
        let (limit, criterion, earlier) =
            (self.state.request.limit, self.state.criterion, self.earlier.take());
        let mut results = self.into_results(index);
        if let Some(earlier) = earlier {
            let mut earlier = earlier.into_results(index);
            results.total += earlier.total;
            results.ranked.merge(std::mem::take(&mut earlier.ranked), criterion);
            results.earlier = Some(Box::new(earlier));
        }
        let ranked = &mut results.ranked;
        ranked.hits.truncate(limit);
        ranked.keys.truncate(if matches!(criterion, Criterion::Score) { 0 } else { limit });
        if results.scoring.scorer() == Scorer::Bm25StdNorm && ranked.max_score > 0.0 {
            for hit in &mut ranked.hits {
                hit.score /= ranked.max_score;
            }
        }
        results
    }

    /// Returns the results of this pass alone. They can include spare hits beyond the request's limit.
    fn into_results(self, index: &Index) -> Results {
        let Execution { snapshot, needs, mut state, .. } = self;
        if matches!(state.phase, Phase::Rank) {
            state.take_ranked(index);
        }
        let total =
            if matches!(state.phase, Phase::Rank | Phase::Done) { state.result_set().len() } else { 0 };
        let State { plan, scoring, ranked, request, .. } = state;
        let request = Request { in_keys: None, key_filter: None, ..request };
        Results {
            request,
            snapshot,
            needs,
            plan,
            scoring,
            total,
            ranked,
            terms: OnceCell::new(),
            earlier: None,
        }
    }
}

impl State {
    fn result_set(&self) -> &RoaringBitmap {
        if self.plan.knn.is_some() { &self.neighbors } else { &self.matches }
    }

    /// Runs the current phase, and enters the next one if it is done.
    fn run_phase(&mut self, cx: &mut Context<'_>) -> Step {
        let progress = match &mut self.phase {
            Phase::Expire(last) => {
                remove_expired(cx, &mut self.candidates, last, self.request.expiry_cutoff_ms)
            }
            Phase::Match => self.plan.root.run(cx, self.candidates.as_ref().unwrap_or(&cx.snapshot.live))?,
            Phase::FilterKeys(filter, passed) => filter.run(&self.matches, passed, cx.work, |id, work| {
                work.spend(4);
                self.request.key_filter.as_ref().is_none_or(|accepts| accepts(cx.index.key(DocId(id))))
            }),
            Phase::Neighbors => match &mut self.plan.knn {
                Some(knn) => knn.run(cx, &self.matches, &mut self.neighbors)?,
                None => Progress::Done,
            },
            Phase::Rank => {
                let matches = if self.plan.knn.is_some() { &self.neighbors } else { &self.matches };
                self.ranking.run(cx, &self.plan, &self.scoring, matches)?
            }
            Phase::Done => Progress::Done,
        };
        if progress == Progress::Done {
            self.phase = self.next_phase(cx.index);
        }
        Ok(progress)
    }

    fn next_phase(&mut self, index: &Index) -> Phase {
        match &mut self.phase {
            Phase::Expire(_) => Phase::Match,
            Phase::Match => {
                self.matches = std::mem::take(&mut self.plan.root.matches);
                if self.request.key_filter.is_none() {
                    return Phase::Neighbors;
                }
                Phase::FilterKeys(Filter::default(), RoaringBitmap::new())
            }
            Phase::FilterKeys(_, passed) => {
                self.matches = std::mem::take(passed);
                Phase::Neighbors
            }
            Phase::Neighbors => Phase::Rank,
            Phase::Rank => {
                if self.take_ranked(index) {
                    return Phase::Done;
                }
                // Each retry has fewer matches and ranks twice as many hits, so the retries end even if
                // writes continue.
                self.ranking = Ranking::new(self.criterion, self.ranking.capacity().saturating_mul(2));
                Phase::Neighbors
            }
            Phase::Done => Phase::Done,
        }
    }

    /// Takes the hits from the ranking, without those that are no longer visible. Returns false if the
    /// ranking must run again to replace the lost hits or neighbors.
    fn take_ranked(&mut self, index: &Index) -> bool {
        self.ranked = self.ranking.take();
        if self.request.keeps_changed_hits && !self.plan.has_vector_search() {
            return true;
        }
        let has_expired = index
            .documents()
            .expiries(None)
            .next()
            .is_some_and(|it| it.at_ms <= self.request.expiry_cutoff_ms);
        if !has_expired && self.result_set().is_subset(index.documents().live()) {
            return true;
        }
        let is_visible = |id| index.is_visible(id, self.request.expiry_cutoff_ms);
        // `catch_up` chooses among the neighbors, so those beyond the request's limit must be replaced too.
        let ids = self.ranked.hits.iter().map(|hit| hit.id).chain(self.neighbors.iter().map(DocId));
        let lost: RoaringBitmap = ids.filter(|id| !is_visible(*id)).map(|id| id.0).collect();
        if lost.is_empty() {
            return true;
        }
        self.ranked.retain(is_visible);
        self.has_lost_hits = true;
        self.matches -= &lost;
        self.neighbors -= &lost;
        let has_enough = self.ranked.hits.len() as u64 >= self.matches.len().min(self.request.limit as u64);
        if has_enough && self.plan.knn.is_none() {
            return true;
        }
        if self.plan.knn.is_some() {
            self.matches &= index.documents().live();
        }
        false
    }
}

fn remove_expired(
    cx: &mut Context<'_>,
    candidates: &mut Option<RoaringBitmap>,
    last: &mut Option<Expiry>,
    cutoff_ms: i64,
) -> Progress {
    for expiry in cx.index.documents().expiries(*last).take_while(|expiry| expiry.at_ms <= cutoff_ms) {
        if cx.work.is_exhausted() {
            return Progress::Pending;
        }
        cx.work.spend(4);
        candidates.get_or_insert_with(|| RoaringBitmap::clone(&cx.snapshot.live)).remove(expiry.id.0);
        *last = Some(expiry);
    }
    Progress::Done
}

/// The outcome of a query. While this value exists, the index keeps the documents of the hits readable, even
/// if they are deleted.
pub struct Results {
    /// The request for a [`Retest`], without the conditions on keys, which every hit has passed.
    request: Request,
    snapshot: Snapshot,
    needs: Needs,
    plan: Plan,
    scoring: Scoring,
    total: u64,
    ranked: Ranked,
    terms: OnceCell<Vec<Vec<u8>>>,
    /// The results of the first pass, if a second pass had to catch up with writes during the query.
    earlier: Option<Box<Results>>,
}

impl Results {
    /// Returns the exact number of matches, which is at most k with KNN.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the selected documents in the requested order.
    pub fn hits(&self) -> &[Hit] {
        &self.ranked.hits
    }

    /// Returns the field value or distance by which the hit at `position` was sorted.
    pub fn sort_key(&self, position: usize) -> Option<&SortKey> {
        self.ranked.keys.get(position)?.as_ref()
    }

    /// Returns the names of the vector distances. The name from a KNN clause comes first.
    pub fn distance_names(&self) -> &[Vec<u8>] {
        &self.plan.distance_names
    }

    /// Returns the document's distance for the name at `name_index` in `distance_names`. Returns `None` if
    /// the vector search with that name did not find the document. Such a document can still be a hit,
    /// because it can match another clause.
    pub fn distance(&self, name_index: usize, id: DocId) -> Option<f64> {
        self.pass_of(id).plan.vector_leaf(name_index)?.distance(id)
    }

    /// Returns true if the document of a hit is unchanged and expires after the cutoff.
    #[inline]
    pub fn is_visible(&self, index: &Index, id: DocId, expiry_cutoff_ms: i64) -> bool {
        let documents = index.documents();
        (std::ptr::eq(documents.live(), &*self.snapshot.live) && !documents.has_expiries())
            || index.is_visible(id, expiry_cutoff_ms)
    }

    /// Returns the pass of the query that has found a hit.
    fn pass_of(&self, id: DocId) -> &Results {
        self.earlier.as_deref().filter(|earlier| earlier.snapshot.live.contains(id.0)).unwrap_or(self)
    }

    /// Explains the score of a hit. The explanation is empty if the request needed no scores.
    pub fn explain(&self, index: &Index, id: DocId, work: &Budget) -> Explanation {
        const WORK_PER_CLAUSE: usize = 100;
        let pass = self.pass_of(id);
        work.spend(pass.plan.root.size() * WORK_PER_CLAUSE);
        if self.needs.scores {
            pass.scoring.explain(index, &pass.plan.root, id, self.ranked.max_score)
        } else {
            Explanation::default()
        }
    }

    /// Returns the indexed terms that the query read. A stem starts with `+`.
    pub fn matched_terms(&self) -> &[Vec<u8>] {
        self.terms.get_or_init(|| {
            let mut terms = Vec::new();
            // Use the plan of the first pass. The catch-up pass may not have read all terms, because it stops
            // at the first clause that no changed document matches.
            self.earlier.as_deref().unwrap_or(self).plan.root.visit(&mut |node| {
                if let Kind::Terms(leaf) = &node.kind {
                    terms.extend(leaf.terms().iter().map(|term| display_term(&term.text).to_vec()));
                }
            });
            terms
        })
    }
}
