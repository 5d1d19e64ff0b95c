//! Selects and orders the best matches.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::ops::RangeInclusive;

use roaring::RoaringBitmap;

use super::context::{Context, Step};
use super::plan::Plan;
use super::score::{Scoring, ScoringWork};
use super::{Direction, ExecError, Hit, Order};
use crate::document::{Attribute, Value};
use crate::index::{ColumnValue, DocId, Index, record};
use crate::schema::{FieldId, FieldKind};
use crate::work::{Progress, QUANTUM};

/// The work of opening a key and reading one field.
const LOAD_WORK: usize = 50;
const HEAP_WORK: usize = 10;
/// The maximum number of matches in a batch, chosen so that the batch's data fits in the L1 cache.
const MAX_BATCH_LEN: usize = 512;

/// The value by which a hit was sorted.
#[derive(Clone, Debug, PartialEq)]
pub enum SortKey {
    /// A numeric value or a vector distance.
    Number(f64),
    /// A text or a tag.
    String(Vec<u8>),
}

impl SortKey {
    fn new(value: ColumnValue<'_>) -> SortKey {
        match value {
            ColumnValue::Number(number) => SortKey::Number(number),
            ColumnValue::String(text) => SortKey::String(text.to_vec()),
        }
    }

    #[inline]
    fn as_value(&self) -> ColumnValue<'_> {
        match self {
            SortKey::Number(number) => ColumnValue::Number(*number),
            SortKey::String(text) => ColumnValue::String(text),
        }
    }
}

/// Returns `Less` if `a` comes first. A missing key is last in both directions.
pub fn compare_sort_keys(a: Option<&SortKey>, b: Option<&SortKey>, direction: Direction) -> Ordering {
    compare_values(a.map(SortKey::as_value), b.map(SortKey::as_value), direction)
}

#[inline]
fn compare_values(a: Option<ColumnValue<'_>>, b: Option<ColumnValue<'_>>, direction: Direction) -> Ordering {
    let ascending = match (a, b) {
        (Some(ColumnValue::Number(a)), Some(ColumnValue::Number(b))) => a.total_cmp(&b),
        (Some(ColumnValue::String(a)), Some(ColumnValue::String(b))) => a.cmp(b),
        (Some(ColumnValue::Number(_)), Some(_)) => Ordering::Less,
        (Some(_), Some(_)) => Ordering::Greater,
        _ => return a.is_none().cmp(&b.is_none()),
    };
    if direction == Direction::Ascending { ascending } else { ascending.reverse() }
}

/// An [`Order`] with its names resolved.
#[derive(Clone, Copy)]
pub(super) enum Criterion {
    Id,
    Score,
    Column(FieldId, Direction),
    /// A field that must be read from each key.
    Stored(FieldId, Direction),
    Distance(usize, Direction),
}

impl Criterion {
    pub(super) fn new(order: &Order, index: &Index, plan: &Plan) -> Result<Criterion, ExecError> {
        Ok(match order {
            Order::Score | Order::Unordered if plan.knn.is_some() => {
                Criterion::Distance(0, Direction::Ascending)
            }
            Order::Score => Criterion::Score,
            Order::Unordered => Criterion::Id,
            Order::Field { field, direction } if index.has_column(*field) => {
                Criterion::Column(*field, *direction)
            }
            Order::Field { field, direction } => Criterion::Stored(*field, *direction),
            Order::Distance { name, direction } => {
                let position = plan.distance_names.iter().position(|known| known == name);
                let unknown = || ExecError::UnknownSortKey(String::from_utf8_lossy(name).into());
                Criterion::Distance(position.ok_or_else(unknown)?, *direction)
            }
        })
    }

    fn comparison(self) -> Comparison {
        match self {
            Criterion::Id | Criterion::Score => {
                Comparison { keys: Direction::Descending, ids: Direction::Ascending }
            }
            Criterion::Column(_, it) | Criterion::Stored(_, it) | Criterion::Distance(_, it) => {
                Comparison { keys: it, ids: it }
            }
        }
    }
}

/// The sort directions for keys and for document IDs. The ID breaks ties between equal keys.
#[derive(Clone, Copy)]
struct Comparison {
    keys: Direction,
    ids: Direction,
}

/// A hit with the value by which it competes for a place in the result.
struct Candidate {
    key: Option<SortKey>,
    hit: Hit,
    comparison: Comparison,
}

impl Candidate {
    #[inline]
    fn compare_with(&self, key: Option<ColumnValue<'_>>, id: DocId) -> Ordering {
        let by_id = self.hit.id.cmp(&id);
        compare_values(self.key.as_ref().map(SortKey::as_value), key, self.comparison.keys)
            .then(if self.comparison.ids == Direction::Ascending { by_id } else { by_id.reverse() })
    }

    fn memory_bytes(&self) -> usize {
        2 * size_of::<Candidate>() + if let Some(SortKey::String(text)) = &self.key { text.len() } else { 0 }
    }
}

impl Ord for Candidate {
    #[inline]
    fn cmp(&self, other: &Candidate) -> Ordering {
        self.compare_with(other.key.as_ref().map(SortKey::as_value), other.hit.id)
    }
}

impl PartialOrd for Candidate {
    fn partial_cmp(&self, other: &Candidate) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Candidate {
    fn eq(&self, other: &Candidate) -> bool {
        self.hit.id == other.hit.id
    }
}

impl Eq for Candidate {}

/// Hits in their final order.
#[derive(Default)]
pub(super) struct Ranked {
    pub(super) hits: Vec<Hit>,
    /// Parallel to `hits`, or empty if the hits are in the order of their IDs.
    pub(super) keys: Vec<Option<SortKey>>,
    /// The highest score of any match, including those that are not among the hits.
    pub(super) max_score: f64,
}

/// A resumable selection of the first `capacity` matches.
pub(super) struct Ranking {
    criterion: Criterion,
    capacity: usize,
    /// The IDs that remain to be ranked. `None` when all matches have been seen.
    unseen: Option<RangeInclusive<u32>>,
    /// `None` before the first batch.
    scoring_work: Option<ScoringWork>,
    /// The worst candidate is on top.
    heap: BinaryHeap<Candidate>,
    /// The hits selected so far. The heap yields the worst hit first, so `take` reverses hits that came from
    /// the heap.
    ranked: Ranked,
}

impl Ranking {
    pub(super) fn new(criterion: Criterion, capacity: usize) -> Ranking {
        let (unseen, (heap, ranked)) = ((capacity > 0).then_some(0..=u32::MAX), Default::default());
        Ranking { criterion, capacity, unseen, scoring_work: None, heap, ranked }
    }

    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        plan: &Plan,
        scoring: &Scoring,
        matches: &RoaringBitmap,
    ) -> Step {
        let estimate = || {
            if cx.needs.scores { ScoringWork::new(&plan.root, matches.len()) } else { ScoringWork::default() }
        };
        let ScoringWork { per_batch, per_match } = *self.scoring_work.get_or_insert_with(estimate);
        let is_first_come = matches!(self.criterion, Criterion::Id) && !cx.needs.scores;
        let max_len = MAX_BATCH_LEN.min(if is_first_come { self.capacity } else { matches.len() as usize });
        let (mut batch, last_match) = (Vec::with_capacity(max_len), matches.max().unwrap_or(0));
        while let Some(unseen) = self.unseen.take() {
            if cx.work.is_exhausted() {
                self.unseen = Some(unseen);
                return Ok(Progress::Pending);
            }
            let allowance = cx.work.steps_left().min(QUANTUM);
            let len = (allowance / (1 + per_match)).min(max_len).max(1);
            batch.clear();
            // Start with the IDs that win ties: the highest IDs for a descending sort by field or distance,
            // and otherwise the lowest. Sort values often grow with the ID, as timestamps do. In that case,
            // the best matches are seen first, and most others never enter the heap.
            if self.is_backward() {
                batch.extend(matches.range(unseen).rev().take(len).map(DocId));
                batch.reverse();
            } else {
                let mut ids = [0; MAX_BATCH_LEN];
                batch.extend(matches.range(unseen).next_many(&mut ids[..len]).iter().copied().map(DocId));
            }
            let Some(last) = self.rank_batch(cx, plan, scoring, &batch)? else { break };
            cx.work.spend(per_batch + batch.len() * (1 + per_match));
            self.unseen = match self.criterion {
                _ if last.0 >= last_match && !self.is_backward() => None,
                _ if is_first_come && self.ranked.hits.len() == self.capacity => None,
                _ if self.is_backward() => last.0.checked_sub(1).map(|end| 0..=end),
                _ => Some(last.0 + 1..=u32::MAX),
            };
        }
        while !cx.work.is_exhausted() && self.pop() {
            cx.work.spend(HEAP_WORK);
        }
        Ok(if self.heap.is_empty() { Progress::Done } else { Progress::Pending })
    }

    fn is_backward(&self) -> bool {
        self.criterion.comparison().ids == Direction::Descending
    }

    /// Ranks at least one match, and continues until the batch ends or the work allowance runs out. `batch`
    /// is in ascending order. Returns the match that was ranked last.
    fn rank_batch(
        &mut self,
        cx: &mut Context<'_>,
        plan: &Plan,
        scoring: &Scoring,
        batch: &[DocId],
    ) -> Result<Option<DocId>, ExecError> {
        if batch.is_empty() || (matches!(self.criterion, Criterion::Id) && !cx.needs.scores) {
            self.append(cx, batch.iter().map(|id| Hit { id: *id, score: 0.0 }))?;
            return Ok(batch.last().copied());
        }
        let mut evaluation = scoring.evaluation(cx.index, &plan.root);
        let clause_scores = if cx.needs.scores { evaluation.clause_scores(batch) } else { Vec::new() };
        let distances =
            if let Criterion::Distance(name, _) = self.criterion { plan.vector_leaf(name) } else { None };
        let (is_backward, mut threshold, mut last) = (self.is_backward(), self.score_threshold(), None);
        for step in 0..batch.len() {
            if step > 0 && cx.work.is_exhausted() {
                break;
            }
            let position = if is_backward { batch.len() - 1 - step } else { step };
            let id = *last.insert(batch[position]);
            let score =
                clause_scores.get(position).map_or(0.0, |it| evaluation.total(id, *it, threshold, cx.work));
            if threshold.is_some_and(|threshold| score <= threshold) {
                continue;
            }
            self.ranked.max_score = self.ranked.max_score.max(score);
            let stored;
            let key = match self.criterion {
                Criterion::Id => {
                    self.append(cx, std::iter::once(Hit { id, score }))?;
                    continue;
                }
                Criterion::Score => Some(ColumnValue::Number(score)),
                Criterion::Column(field, _) => cx.index.value(id, field),
                Criterion::Stored(field, _) => {
                    stored = load_sort_key(cx, id, field);
                    stored.as_ref().map(SortKey::as_value)
                }
                Criterion::Distance(..) => distances.and_then(|it| it.distance(id)).map(ColumnValue::Number),
            };
            self.offer(cx, key, Hit { id, score })?;
            threshold = self.score_threshold();
        }
        Ok(last)
    }

    /// Returns the score that a further match must exceed to become a hit. Returns `None` unless the order is
    /// by score and the heap is full.
    #[inline]
    fn score_threshold(&self) -> Option<f64> {
        let is_full = matches!(self.criterion, Criterion::Score) && self.heap.len() == self.capacity;
        self.heap.peek().filter(|_| is_full).map(|worst| worst.hit.score)
    }

    /// Adds hits that need no sorting, up to the capacity.
    fn append(&mut self, cx: &mut Context<'_>, hits: impl Iterator<Item = Hit>) -> Result<(), ExecError> {
        let len = self.ranked.hits.len();
        self.ranked.hits.extend(hits.take(self.capacity - len));
        Ok(cx.budget.allocate((self.ranked.hits.len() - len) * size_of::<Hit>())?)
    }

    #[inline]
    fn offer(
        &mut self,
        cx: &mut Context<'_>,
        key: Option<ColumnValue<'_>>,
        hit: Hit,
    ) -> Result<(), ExecError> {
        if let Some(ColumnValue::String(text)) = key {
            cx.work.spend(text.len() / 32);
        }
        if self.heap.len() == self.capacity {
            if self.heap.peek().is_some_and(|worst| worst.compare_with(key, hit.id).is_lt()) {
                return Ok(());
            }
            cx.budget.release(self.heap.pop().map_or(0, |worst| worst.memory_bytes()));
        }
        let candidate =
            Candidate { key: key.map(SortKey::new), hit, comparison: self.criterion.comparison() };
        cx.work.spend(HEAP_WORK);
        cx.budget.allocate(candidate.memory_bytes())?;
        self.heap.push(candidate);
        Ok(())
    }

    fn pop(&mut self) -> bool {
        let Some(Candidate { key, hit, .. }) = self.heap.pop() else { return false };
        self.ranked.hits.push(hit);
        self.ranked.keys.push(key);
        true
    }

    /// Takes the best of the matches seen so far.
    pub(super) fn take(&mut self) -> Ranked {
        while self.pop() {}
        let mut ranked = std::mem::take(&mut self.ranked);
        if !ranked.keys.is_empty() {
            ranked.hits.reverse();
            ranked.keys.reverse();
        }
        ranked
    }
}

fn load_sort_key(cx: &mut Context<'_>, id: DocId, field_id: FieldId) -> Option<SortKey> {
    cx.work.spend(LOAD_WORK);
    let field = cx.index.schema().field(field_id);
    let document = cx.source.document(cx.index.key(id))?;
    let values = document.values(Attribute::Field(field_id), &field.path, cx.work).ok()?;
    cx.work.spend(record::reading_steps(&values) / 8);
    if field.kind != FieldKind::Numeric {
        let first = record::strings(values, field).ok()?.into_iter().next()?;
        return Some(SortKey::String(first.into_owned()));
    }
    match values.into_iter().next()? {
        Value::Number(number) => Some(SortKey::Number(number)),
        Value::String(text) => aikv_sys::util::num::parse_f64(&text).map(SortKey::Number),
        _ => None,
    }
}
