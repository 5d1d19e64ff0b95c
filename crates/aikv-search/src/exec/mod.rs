//! Query execution in time slices.
//!
//! An [`Execution`] sees the documents as they were when it started. The execution computes the exact set of
//! matches, narrows that set to the nearest neighbors for KNN, and selects the best hits. The index keeps the
//! old versions of changed documents, except for their vectors, which the execution reads from its source.

mod context;
mod front;
mod node;
mod plan;
mod proximity;
mod rank;
mod request;
mod retest;
mod score;
mod stop_words;
mod terms;
#[cfg(test)]
mod tests;
mod values;
mod vector;

pub use rank::{SortKey, compare_sort_keys};
pub use request::{Counting, Direction, ExecError, KeyFilter, Limits, Order, Request, Scorer};
pub use retest::Retest;
pub use score::Explanation;

use aikv_sys::budget::Budget;
use std::cell::OnceCell;

use roaring::RoaringBitmap;

use self::context::{Context, Filter, Needs, Step};
use self::front::Front;
use self::node::Kind;
use self::plan::Plan;
use self::rank::{Criterion, Ranked, Ranking};
use self::score::Scoring;
use crate::document::DocumentSource;
use crate::index::documents::{Expiry, Snapshot};
use crate::index::text::display_term;
use crate::index::{DocId, Index};
use crate::work::Progress;

/// The first sample is expected to have this many matches for each hit.
const SAMPLE_MARGIN: u64 = 4;
/// A sample with too few matches grows by this factor.
const SAMPLE_GROWTH: u64 = 8;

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
    /// Fills [`State::sample`].
    Sample,
    Match,
    /// Applies the key filter. The bitmap holds the documents that have passed the filter so far.
    FilterKeys(Filter, RoaringBitmap),
    Neighbors,
    /// Fills [`State::shortlist`].
    Shortlist,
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
}

/// The progress of an execution, which lasts from one time slice to the next.
struct State {
    plan: Plan,
    scoring: Scoring,
    criterion: Criterion,
    request: Request,
    can_pause: bool,
    phase: Phase,
    /// The documents that can match. `None` means the whole snapshot.
    candidates: Option<RoaringBitmap>,
    /// The first candidates. A query that need not count tries these before all others.
    sample: Option<Front>,
    /// The matches of the query without its KNN clause.
    matches: RoaringBitmap,
    /// The first matches, which are the only ones that need ranking.
    shortlist: Option<Front>,
    neighbors: RoaringBitmap,
    ranking: Ranking,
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
            sample: first_sample(index, &plan, criterion, &request),
            shortlist: None,
            plan,
            scoring,
            criterion,
            can_pause: true,
            phase: Phase::Expire(None),
            candidates: request.in_keys.as_ref().map(ids),
            matches: RoaringBitmap::new(),
            neighbors: RoaringBitmap::new(),
            ranking: Ranking::new(criterion, request.limit),
            request,
        };
        let limits = state.request.limits;
        // The memory limit is capped, because each `Occurrence` refers to its positions with a 32-bit offset.
        let budget =
            Budget::with_quota(limits.max_pause_work, limits.max_memory_bytes.min(i32::MAX as usize));
        let expansions_left = limits.max_expansions;
        Ok(Execution { snapshot, needs, budget, expansions_left, epoch: index.epoch(), state })
    }

    /// Continues the query. `source` must show the keys as they were at [`Execution::new`].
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
        Ok(Progress::Done)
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

    /// Returns the results. If the query is not done, the hits are the best of the matches that have been
    /// ranked so far.
    pub fn finish(self) -> Results {
        let Execution { snapshot, needs, mut state, .. } = self;
        let total = if matches!(state.phase, Phase::Shortlist | Phase::Rank | Phase::Done) {
            state.result_set().len()
        } else {
            0
        };
        let mut ranked = state.ranking.take();
        if matches!(state.criterion, Criterion::Score) {
            ranked.keys.clear();
        }
        let State { plan, scoring, request, .. } = state;
        if scoring.scorer() == Scorer::Bm25StdNorm && ranked.max_score > 0.0 {
            for hit in &mut ranked.hits {
                hit.score /= ranked.max_score;
            }
        }
        let request = Request { in_keys: None, key_filter: None, ..request };
        Results { request, snapshot, needs, plan, scoring, total, ranked, terms: OnceCell::new() }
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
            Phase::Sample => {
                fill(&mut self.sample, cx, self.candidates.as_ref().unwrap_or(&cx.snapshot.live))
            }
            Phase::Match => {
                let candidates = self.sample.as_ref().map(Front::ids).or(self.candidates.as_ref());
                self.plan.root.run(cx, candidates.unwrap_or(&cx.snapshot.live))?
            }
            Phase::FilterKeys(filter, passed) => filter.run(&self.matches, passed, cx.work, |id, work| {
                work.spend(4);
                self.request.key_filter.as_ref().is_none_or(|accepts| accepts(cx.index.key(DocId(id))))
            }),
            Phase::Neighbors => match &mut self.plan.knn {
                Some(knn) => knn.run(cx, &self.matches, &mut self.neighbors)?,
                None => Progress::Done,
            },
            Phase::Shortlist => fill(&mut self.shortlist, cx, &self.matches),
            Phase::Rank => {
                let matches = if self.plan.knn.is_some() { &self.neighbors } else { &self.matches };
                let matches = self.shortlist.as_ref().map_or(matches, Front::ids);
                self.ranking.run(cx, &self.plan, &self.scoring, matches)?
            }
            Phase::Done => Progress::Done,
        };
        if progress == Progress::Done {
            self.phase = self.next_phase(cx)?;
        }
        Ok(progress)
    }

    fn next_phase(&mut self, cx: &Context<'_>) -> Result<Phase, ExecError> {
        Ok(match &mut self.phase {
            Phase::Expire(_) => Phase::Sample,
            Phase::Sample => Phase::Match,
            Phase::Match => {
                self.matches = std::mem::take(&mut self.plan.root.matches);
                if self.request.key_filter.is_none() {
                    return self.phase_after_matching(cx);
                }
                Phase::FilterKeys(Filter::default(), RoaringBitmap::new())
            }
            Phase::FilterKeys(_, passed) => {
                self.matches = std::mem::take(passed);
                self.phase_after_matching(cx)?
            }
            Phase::Neighbors | Phase::Shortlist => Phase::Rank,
            Phase::Rank | Phase::Done => Phase::Done,
        })
    }

    fn phase_after_matching(&mut self, cx: &Context<'_>) -> Result<Phase, ExecError> {
        let (count, limit) = (self.matches.len(), self.request.limit as u64);
        if let Some(sample) = self.sample.as_mut().filter(|_| count < limit) {
            sample.grow(SAMPLE_GROWTH);
            // Matches that are too rare for a sample are cheap to find in full.
            self.sample.take_if(|_| count == 0);
            self.plan = Plan::new(cx.index, &self.request)?;
            cx.work.spend(std::mem::take(&mut self.plan.unspent_steps));
            return Ok(Phase::Sample);
        }
        if self.plan.knn.is_some() {
            return Ok(Phase::Neighbors);
        }
        // A score can depend on the highest score of all matches.
        if !cx.needs.scores && matches!(self.criterion, Criterion::Column(..)) {
            self.shortlist = Front::new(cx.index, &self.plan, self.criterion, limit, count);
        }
        Ok(Phase::Shortlist)
    }
}

/// Returns `None` if the query must visit all matches, or would gain little from a sample.
fn first_sample(index: &Index, plan: &Plan, criterion: Criterion, request: &Request) -> Option<Front> {
    let needs_all = request.counting == Counting::All || request.needs_scores() || plan.knn.is_some();
    if needs_all || plan.has_fixed_cost || request.in_keys.is_some() {
        return None;
    }
    let documents = index.len() as u64;
    let matches = plan.root.estimate.min(documents);
    let wanted = (request.limit as u64).saturating_mul(SAMPLE_MARGIN * documents).checked_div(matches)?;
    Front::new(index, plan, criterion, wanted, matches)
}

/// Continues to fill a front, and drops it if it cannot be filled.
fn fill(front: &mut Option<Front>, cx: &Context<'_>, within: &RoaringBitmap) -> Progress {
    let progress = front.as_mut().map_or(Progress::Done, |front| front.fill(cx, within));
    front.take_if(|front| progress == Progress::Done && !front.is_full());
    progress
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
}

impl Results {
    /// Returns the number of matches, which is at most k with KNN, and exact with [`Counting::All`].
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
        self.plan.vector_leaf(name_index)?.distance(id)
    }

    /// Returns true if the document of a hit is unchanged and expires after the cutoff.
    #[inline]
    pub fn is_visible(&self, index: &Index, id: DocId, expiry_cutoff_ms: i64) -> bool {
        let documents = index.documents();
        (std::ptr::eq(documents.live(), &*self.snapshot.live) && !documents.has_expiries())
            || index.is_visible(id, expiry_cutoff_ms)
    }

    /// Explains the score of a hit. The explanation is empty if the request needed no scores.
    pub fn explain(&self, index: &Index, id: DocId, work: &Budget) -> Explanation {
        const WORK_PER_CLAUSE: usize = 100;
        work.spend(self.plan.root.size() * WORK_PER_CLAUSE);
        if self.needs.scores {
            self.scoring.explain(index, &self.plan.root, id, self.ranked.max_score)
        } else {
            Explanation::default()
        }
    }

    /// Returns the indexed terms that the query read. A stem starts with `+`.
    pub fn matched_terms(&self) -> &[Vec<u8>] {
        self.terms.get_or_init(|| {
            let mut terms = Vec::new();
            self.plan.root.visit(&mut |node| {
                if let Kind::Terms(leaf) = &node.kind {
                    terms.extend(leaf.terms().iter().map(|term| display_term(&term.text).to_vec()));
                }
            });
            terms
        })
    }
}
