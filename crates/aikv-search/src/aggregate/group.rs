//! The GROUPBY stage. Groups are returned in the order of their first row.

use super::reducer::{Accumulator, DistinctValue, Reducer};
use super::sort::Sorter;
use super::value::{cell, row_bytes};
use super::{AggregateError, Limits, Row, Value};
use crate::work::Progress;
use aikv_sys::budget::Budget;
use aikv_sys::util::rng::Rng;
use hashbrown::{DefaultHashBuilder, HashTable};
use std::collections::{VecDeque, btree_set};
use std::hash::BuildHasher;

/// If the GROUPBY properties of a row are arrays, the row belongs to one group for each combination of their
/// elements. For example, `[a, b]` and `[x, y]` give four groups. The query cannot pause in the middle of a
/// row, so the number of groups per row is limited.
const MAX_GROUPS_PER_ROW: usize = 1 << 16;
/// Limits the bytes that are processed for a row that belongs to several groups. Such a row is processed
/// again for each group, and the query cannot pause until the row is finished.
pub(super) const MAX_BYTES_PER_ROW: usize = 64 << 20;
/// The work of finding a row's group.
const LOOKUP_WORK: usize = 4;
/// The work of creating or freeing a group or a distinct value. This estimate includes a cache miss.
const ALLOCATION_WORK: usize = 16;

/// A GROUPBY step whose properties are bound to columns.
#[derive(Clone, Debug)]
pub(super) struct Grouping {
    pub(crate) keys: Vec<usize>,
    pub(crate) reducers: Vec<Reducer<usize>>,
}

/// The rows with one key, reduced to one accumulator per reducer.
struct Group {
    key: Box<[Value]>,
    accumulators: Vec<Accumulator>,
}

/// An entry of the hash table. The entry stores the hash of its key, so that the table can grow without
/// reading the groups.
struct GroupRef {
    hash: u32,
    position: u32,
}

/// Expands a 32-bit hash to 64 bits. Both halves must be filled, because the table takes the bucket from the
/// low bits and a tag from the high bits.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

/// The running state of a GROUPBY step.
pub(super) struct Grouper {
    grouping: Grouping,
    /// Maps each key to its position in `groups`. The positions are invalid after the first `pop`.
    positions: HashTable<GroupRef>,
    hasher: DefaultHashBuilder,
    groups: VecDeque<Group>,
    /// The key of the current row. The buffer is reused.
    key: Vec<Value>,
    /// The sets of distinct values from the group that was popped last. They are freed in steps, because they
    /// may be too large to free at once.
    garbage: Vec<btree_set::IntoIter<DistinctValue>>,
    max_groups: usize,
    rng: Rng,
}

impl Grouper {
    pub(super) fn new(grouping: Grouping, limits: &Limits) -> Grouper {
        Grouper {
            grouping,
            positions: HashTable::new(),
            hasher: DefaultHashBuilder::default(),
            groups: VecDeque::new(),
            key: Vec::new(),
            garbage: Vec::new(),
            max_groups: limits.max_groups.min(u32::MAX as usize),
            rng: Rng::from_seed(limits.seed),
        }
    }

    /// Returns the columns that are read from each row, once for each use.
    pub(super) fn columns(&self) -> impl Iterator<Item = usize> {
        self.grouping.keys.iter().copied().chain(self.grouping.reducers.iter().flat_map(Reducer::columns))
    }

    pub(super) fn group_count(&self) -> usize {
        self.positions.len()
    }

    #[inline]
    pub(super) fn push(&mut self, row: &Row, memory: &Budget, work: &Budget) -> Result<(), AggregateError> {
        if let [column] = self.grouping.keys[..]
            && let key @ [_] = key_values(row, column)
        {
            return self.add_to_group(key, row, memory, work);
        }
        self.push_combinations(row, memory, work)
    }

    #[inline(never)]
    fn push_combinations(&mut self, row: &Row, memory: &Budget, work: &Budget) -> Result<(), AggregateError> {
        let mut lengths = self.grouping.keys.iter().map(|column| key_values(row, *column).len());
        let combinations =
            lengths.try_fold(1, usize::checked_mul).filter(|count| *count <= MAX_GROUPS_PER_ROW);
        let combinations = combinations.ok_or(AggregateError::TooManyGroups)?;
        let passes = combinations * (1 + self.grouping.reducers.len());
        if combinations > 1 && passes.saturating_mul(row_bytes(row)) > MAX_BYTES_PER_ROW {
            return Err(AggregateError::TooComplex);
        }
        if let [column] = self.grouping.keys[..] {
            return key_values(row, column)
                .chunks(1)
                .try_for_each(|key| self.add_to_group(key, row, memory, work));
        }
        let mut key = std::mem::take(&mut self.key);
        for mut combination in 0..combinations {
            key.clear();
            for column in &self.grouping.keys {
                let values = key_values(row, *column);
                key.push(values[combination % values.len()].clone());
                combination /= values.len();
            }
            self.add_to_group(&key, row, memory, work)?;
        }
        self.key = key;
        Ok(())
    }

    #[inline]
    fn add_to_group(
        &mut self,
        key: &[Value],
        row: &Row,
        memory: &Budget,
        work: &Budget,
    ) -> Result<(), AggregateError> {
        let hash = self.hasher.hash_one(key) as u32;
        let has_key = |it: &GroupRef| it.hash == hash && *self.groups[it.position as usize].key == *key;
        let position = match self.positions.find(widen(hash), has_key) {
            Some(found) => found.position as usize,
            None => {
                work.spend(ALLOCATION_WORK);
                self.add_group(key, hash, memory)?
            }
        };
        work.spend(LOOKUP_WORK + key.len());
        let accumulators = &mut self.groups[position].accumulators;
        for (reducer, accumulator) in self.grouping.reducers.iter().zip(accumulators) {
            if !reducer.try_add(accumulator, row) {
                reducer.add(accumulator, row, memory, &mut self.rng)?;
            }
            let is_distinct = matches!(accumulator, Accumulator::Distinct(_));
            work.spend(1 + reducer.width() + if is_distinct { 4 * ALLOCATION_WORK } else { 0 });
        }
        Ok(())
    }

    #[cold]
    fn add_group(&mut self, key: &[Value], hash: u32, memory: &Budget) -> Result<usize, AggregateError> {
        let position = self.groups.len();
        if position >= self.max_groups {
            return Err(AggregateError::TooManyGroups);
        }
        let key_bytes: usize = key.iter().map(Value::size_bytes).sum();
        let state_bytes = self.grouping.reducers.len() * (size_of::<Accumulator>() + size_of::<Sorter>());
        memory.allocate(2 * size_of::<Group>() + key_bytes + state_bytes)?;
        let accumulators = self.grouping.reducers.iter().map(Reducer::start).collect();
        let entry = GroupRef { hash, position: position as u32 };
        self.positions.insert_unique(widen(hash), entry, |entry| widen(entry.hash));
        self.groups.push_back(Group { key: key.into(), accumulators });
        Ok(position)
    }

    /// Frees the values that the last [`Grouper::pop`] moved to `garbage`.
    pub(super) fn free_garbage(&mut self, work: &Budget) -> Progress {
        while let Some(values) = self.garbage.last_mut() {
            work.spend(ALLOCATION_WORK);
            if values.next().is_none() {
                self.garbage.pop();
            } else if work.is_exhausted() {
                return Progress::Pending;
            }
        }
        Progress::Done
    }

    /// Returns the next group as a row: its keys and then the results of its reducers.
    pub(super) fn pop(&mut self, work: &Budget) -> Option<Row> {
        let group = self.groups.pop_front()?;
        work.spend(ALLOCATION_WORK);
        let results = self.grouping.reducers.iter().zip(group.accumulators);
        let results = results.map(|(reducer, accumulator)| reducer.finish(accumulator, &mut self.garbage));
        Some(group.key.into_iter().chain(results).map(Some).collect())
    }
}

/// Returns the row's values in `column`, for use as group keys. The result is never empty.
fn key_values(row: &[Option<Value>], column: usize) -> &[Value] {
    match cell(row, column) {
        Some(Value::Array(items)) if !items.is_empty() => items,
        Some(Value::Array(_)) | None => &[Value::Null],
        Some(value) => std::slice::from_ref(value),
    }
}
