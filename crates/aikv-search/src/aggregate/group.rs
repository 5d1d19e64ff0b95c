//! The GROUPBY stage. Groups are returned in the order of their first row.

use super::pipeline::Memory;
use super::reducer::{Accumulator, Reducer};
use super::sort::Sorter;
use super::value::{cell, row_bytes};
use super::{AggregateError, Limits, Row, Value};
use crate::work::Work;
use aikv_sys::util::rng::Rng;
use hashbrown::HashMap;
use std::collections::VecDeque;
use std::sync::Arc;

/// A row belongs to one group for each combination of the elements of its array keys. One row is processed
/// without a pause, so their number is limited.
const MAX_GROUPS_PER_ROW: usize = 1 << 16;
/// Limits the bytes that are processed for a row that belongs to several groups. A row is never split over
/// time slices.
const MAX_BYTES_PER_ROW: usize = 64 << 20;
/// The work of finding a row's group.
const LOOKUP_WORK: usize = 4;

#[derive(Clone, Debug)]
pub(super) struct Grouping {
    pub keys: Vec<usize>,
    pub reducers: Vec<Reducer<usize>>,
}

struct Group {
    key: Arc<[Value]>,
    accumulators: Vec<Accumulator>,
}

pub(super) struct Grouper {
    grouping: Grouping,
    /// Maps each key to its position in `groups`. The positions are invalid after the first `pop`.
    positions: HashMap<Arc<[Value]>, usize>,
    groups: VecDeque<Group>,
    /// The key of the current row. The buffer is reused.
    key: Vec<Value>,
    max_groups: usize,
    rng: Rng,
}

impl Grouper {
    pub(super) fn new(grouping: Grouping, limits: &Limits) -> Grouper {
        Grouper {
            grouping,
            positions: HashMap::new(),
            groups: VecDeque::new(),
            key: Vec::new(),
            max_groups: limits.max_groups,
            rng: Rng::from_seed(limits.seed),
        }
    }

    pub(super) fn group_count(&self) -> usize {
        self.positions.len()
    }

    pub(super) fn push(
        &mut self,
        row: &Row,
        memory: &mut Memory,
        work: &mut Work,
    ) -> Result<(), AggregateError> {
        let mut lengths = self.grouping.keys.iter().map(|column| key_values(row, *column).len());
        let combinations =
            lengths.try_fold(1, usize::checked_mul).filter(|count| *count <= MAX_GROUPS_PER_ROW);
        let combinations = combinations.ok_or(AggregateError::TooManyGroups)?;
        let passes = combinations * (1 + self.grouping.reducers.len());
        if combinations > 1 && passes.saturating_mul(row_bytes(row)) > MAX_BYTES_PER_ROW {
            return Err(AggregateError::TooComplex);
        }
        for mut combination in 0..combinations {
            self.key.clear();
            for column in &self.grouping.keys {
                let values = key_values(row, *column);
                self.key.push(values[combination % values.len()].clone());
                combination /= values.len();
            }
            let position = match self.positions.get(self.key.as_slice()) {
                Some(position) => *position,
                None => self.add_group(memory)?,
            };
            work.charge(LOOKUP_WORK + self.key.len());
            for (reducer, accumulator) in
                self.grouping.reducers.iter().zip(&mut self.groups[position].accumulators)
            {
                reducer.add(accumulator, row, memory, &mut self.rng)?;
                work.charge(1 + reducer.width());
            }
        }
        Ok(())
    }

    fn add_group(&mut self, memory: &mut Memory) -> Result<usize, AggregateError> {
        if self.groups.len() >= self.max_groups {
            return Err(AggregateError::TooManyGroups);
        }
        let key_bytes: usize = self.key.iter().map(Value::size_bytes).sum();
        let state_bytes = self.grouping.reducers.len() * (size_of::<Accumulator>() + size_of::<Sorter>());
        memory.reserve(2 * size_of::<Group>() + key_bytes + state_bytes)?;
        let key: Arc<[Value]> = self.key.as_slice().into();
        let accumulators = self.grouping.reducers.iter().map(Reducer::start).collect();
        self.positions.insert(key.clone(), self.groups.len());
        self.groups.push_back(Group { key, accumulators });
        Ok(self.groups.len() - 1)
    }

    /// Returns the next group as a row: its keys and then the results of its reducers.
    pub(super) fn pop(&mut self) -> Option<Row> {
        let group = self.groups.pop_front()?;
        let results = self.grouping.reducers.iter().zip(group.accumulators);
        let results = results.map(|(reducer, accumulator)| reducer.finish(accumulator));
        Some(group.key.iter().cloned().chain(results).map(Some).collect())
    }
}

/// Returns the values by which a row is grouped in one column. The result is never empty.
fn key_values(row: &[Option<Value>], column: usize) -> &[Value] {
    match cell(row, column) {
        Some(Value::Array(items)) if !items.is_empty() => items,
        Some(Value::Array(_)) | None => &[Value::Null],
        Some(value) => std::slice::from_ref(value),
    }
}
