//! Selects and orders the best matches.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use roaring::RoaringBitmap;

use super::context::{Context, Step};
use super::plan::Plan;
use super::score::Scoring;
use super::{Direction, ExecError, Hit, Order};
use crate::document::{Attribute, Value};
use crate::index::{ColumnValue, DocId, Index, record};
use crate::schema::{FieldId, FieldKind};
use crate::work::Progress;

/// The work of opening a key and reading one field.
const LOAD_WORK: usize = 50;
const HEAP_WORK: usize = 10;

/// The value by which a hit was sorted.
#[derive(Clone, Debug, PartialEq)]
pub enum SortKey {
    Number(f64),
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

/// The directions of the sort key and of the ID, which breaks ties.
#[derive(Clone, Copy)]
struct Comparison {
    keys: Direction,
    ids: Direction,
}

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

impl Ranked {
    pub(super) fn retain(&mut self, is_kept: impl Fn(DocId) -> bool) {
        let mut hits = self.hits.iter();
        self.keys.retain(|_| hits.next().is_some_and(|hit| is_kept(hit.id)));
        self.hits.retain(|hit| is_kept(hit.id));
    }
}

/// A resumable selection of the first `capacity` matches.
pub(super) struct Ranking {
    criterion: Criterion,
    capacity: usize,
    /// `None` when all matches have been seen.
    next_id: Option<u32>,
    /// The worst candidate is on top.
    heap: BinaryHeap<Candidate>,
    /// Hits from the heap arrive worst first.
    ranked: Ranked,
}

impl Ranking {
    pub(super) fn new(criterion: Criterion, capacity: usize) -> Ranking {
        let next_id = (capacity > 0).then_some(0);
        Ranking { criterion, capacity, next_id, heap: BinaryHeap::new(), ranked: Ranked::default() }
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        plan: &Plan,
        scoring: &Scoring,
        matches: &RoaringBitmap,
    ) -> Step {
        let mut work_per_match = 1;
        if cx.needs.scores {
            plan.root.visit(&mut |_| work_per_match += if scoring.uses_positions() { 6 } else { 2 });
        }
        let distances =
            if let Criterion::Distance(name, _) = self.criterion { plan.vector_leaf(name) } else { None };
        for id in self.next_id.into_iter().flat_map(|from| matches.range(from..)).map(DocId) {
            if cx.work.is_exhausted() {
                self.next_id = Some(id.0);
                return Ok(Progress::Pending);
            }
            cx.work.charge(work_per_match);
            let score = if cx.needs.scores { scoring.score(cx.index, &plan.root, id) } else { 0.0 };
            self.ranked.max_score = self.ranked.max_score.max(score);
            let stored;
            let key = match self.criterion {
                Criterion::Id if self.ranked.hits.len() < self.capacity => {
                    cx.budget.allocate(size_of::<Hit>())?;
                    self.ranked.hits.push(Hit { id, score });
                    continue;
                }
                Criterion::Id if cx.needs.scores => continue,
                Criterion::Id => break,
                Criterion::Score => Some(ColumnValue::Number(score)),
                Criterion::Column(field, _) => cx.index.value(id, field),
                Criterion::Stored(field, _) => {
                    stored = load_sort_key(cx, id, field);
                    stored.as_ref().map(SortKey::as_value)
                }
                Criterion::Distance(..) => distances.and_then(|it| it.distance(id)).map(ColumnValue::Number),
            };
            self.offer(cx, key, Hit { id, score })?;
        }
        self.next_id = None;
        while !cx.work.is_exhausted() && self.pop() {
            cx.work.charge(HEAP_WORK);
        }
        Ok(if self.heap.is_empty() { Progress::Done } else { Progress::Pending })
    }

    #[inline]
    fn offer(
        &mut self,
        cx: &mut Context<'_>,
        key: Option<ColumnValue<'_>>,
        hit: Hit,
    ) -> Result<(), ExecError> {
        if self.heap.len() == self.capacity {
            if self.heap.peek().is_some_and(|worst| worst.compare_with(key, hit.id).is_lt()) {
                return Ok(());
            }
            cx.budget.release(self.heap.pop().map_or(0, |worst| worst.memory_bytes()));
        }
        let candidate =
            Candidate { key: key.map(SortKey::new), hit, comparison: self.criterion.comparison() };
        cx.work.charge(HEAP_WORK);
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
    cx.work.charge(LOAD_WORK);
    let field = cx.index.schema().field(field_id);
    let document = cx.source.document(cx.index.key(id))?;
    let values = document.values(Attribute::Field(field_id), &field.path);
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
