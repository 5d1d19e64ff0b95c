//! Runs a [`Plan`] one row at a time, so that the caller can pause between any two rows or expressions.
//!
//! A row passes through the stages until a stage drops it, or until a sort or grouping stage retains it. When
//! the source is exhausted, the sort and grouping stages are emptied from first to last. The rows from each
//! emptied stage pass through the stages after it.

use super::group::{Grouper, MAX_BYTES_PER_ROW};
use super::plan::{BoundExpr, Operation};
use super::sort::{Sorter, Window};
use super::value::cell;
use super::{AggregateError, Plan, Row, Value, row_bytes};
use crate::work::Progress;
use aikv_sys::budget::{Budget, Exceeded};

/// The work of moving one row through one stage.
const STAGE_WORK: usize = 4;
/// The work of one heap operation.
const SORT_WORK: usize = 16;
/// The number of row bytes that can be processed in one unit of work.
const BYTES_PER_WORK_UNIT: usize = 16;
/// Up to this size of a row, the sizes of its values do not matter to a stage.
const SMALL_ROW_BYTES: usize = 256;

/// The settings of one run.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// `search-max-aggregate-results`.
    pub max_rows: usize,
    /// `search-max-aggregate-groups`, which applies to each GROUPBY.
    pub max_groups: usize,
    /// The limit for the rows and groups that the stages retain.
    pub max_memory_bytes: usize,
    /// The seed of RANDOM_SAMPLE.
    pub seed: u64,
}

/// Supplies the input rows of a plan.
pub trait RowSource {
    /// Returns how many more times [`RowSource::next_row`] can be called.
    fn remaining(&self) -> usize;

    /// Replaces `row` with the next input row, and may reuse its allocation. Returns false if the document
    /// for the next row no longer exists or no longer matches.
    ///
    /// # Errors
    /// Fails if a changed document cannot be tested within the limits of the query.
    fn next_row(&mut self, row: &mut Row, work: &Budget) -> Result<bool, AggregateError>;
}

impl RowSource for std::vec::IntoIter<Row> {
    fn remaining(&self) -> usize {
        self.len()
    }

    fn next_row(&mut self, row: &mut Row, _work: &Budget) -> Result<bool, AggregateError> {
        Ok(self.next().map(|next| *row = next).is_some())
    }
}

/// The result of [`Pipeline::poll`].
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// The next row of the result.
    Row(Row),
    /// The budget of the time slice ran out. Call `poll` again.
    Pending,
    /// All rows have been returned.
    Done,
}

/// A pipeline never charges work, so only its memory can be exceeded.
impl From<Exceeded> for AggregateError {
    fn from(_: Exceeded) -> AggregateError {
        AggregateError::OutOfMemory
    }
}

/// An operation of the plan, with its running state.
enum Stage {
    Apply { expr: BoundExpr, column: usize },
    Filter(BoundExpr),
    Group(Box<Grouper>),
    Sort(Sorter),
    Limit { window: Window, input_rows: usize },
}

/// A row that was between two stages when the time slice ended.
struct PausedRow {
    row: Row,
    next_stage: usize,
}

/// A resumable run of a [`Plan`], which turns input rows into result rows.
pub struct Pipeline {
    stages: Vec<Stage>,
    /// The stage that is being emptied, or `None` while the source is read.
    draining: Option<usize>,
    paused: Option<PausedRow>,
    /// Tracks the memory of the values that the stages retain. A shared value is counted once for each use,
    /// just as a reply repeats the value for each use. The memory limit therefore also bounds the size of the
    /// results.
    memory: Budget,
    max_rows: usize,
    output_rows: usize,
}

impl Pipeline {
    /// # Errors
    /// Fails if a LIMIT of the plan exceeds `limits`.
    pub fn new(plan: &Plan, limits: &Limits) -> Result<Pipeline, AggregateError> {
        let mut stages = Vec::new();
        for operation in plan.operations().iter().cloned() {
            stages.push(match operation {
                Operation::Sort { window, .. } | Operation::Limit(window)
                    if window.count > limits.max_rows =>
                {
                    return Err(AggregateError::LimitTooLarge(limits.max_rows));
                }
                Operation::Apply { expr, column } => Stage::Apply { expr, column },
                Operation::Filter(expr) => Stage::Filter(expr),
                Operation::Group(grouping) => Stage::Group(Box::new(Grouper::new(grouping, limits))),
                Operation::Sort { keys, window } => Stage::Sort(Sorter::new(keys, window)),
                Operation::Limit(window) => Stage::Limit { window, input_rows: 0 },
            });
        }
        let memory = Budget::with_quota(usize::MAX, limits.max_memory_bytes);
        Ok(Pipeline {
            stages,
            draining: None,
            paused: None,
            memory,
            max_rows: limits.max_rows,
            output_rows: 0,
        })
    }

    /// Returns the total number of results, which comes from the last SORTBY, LIMIT or GROUPBY stage. SORTBY
    /// and LIMIT count their input rows, and GROUPBY counts its groups. Without such a stage, the total is
    /// the number of output rows. The number is final once the pipeline is done.
    pub fn total(&self) -> usize {
        let total = self.stages.iter().rev().find_map(|stage| match stage {
            Stage::Sort(sorter) => Some(sorter.input_rows()),
            Stage::Limit { input_rows, .. } => Some(*input_rows),
            Stage::Group(grouper) => Some(grouper.group_count()),
            Stage::Apply { .. } | Stage::Filter(_) => None,
        });
        total.unwrap_or(self.output_rows)
    }

    /// Runs the pipeline until it produces a row, finishes, or uses up the allowance in `work`.
    ///
    /// # Errors
    /// Fails if an expression fails or a limit is exceeded. The pipeline must not be used after that.
    pub fn poll(&mut self, source: &mut dyn RowSource, work: &Budget) -> Result<Output, AggregateError> {
        let mut row = Row::new();
        while !work.is_exhausted() {
            work.spend(STAGE_WORK);
            let resumed_stage = self.paused.take().map(|paused| {
                row = paused.row;
                paused.next_stage
            });
            let has_row = match self.draining {
                _ if resumed_stage.is_some() => true,
                None => self.read(source, &mut row, work)?,
                Some(position) if position < self.stages.len() => {
                    self.drain(position, work).map(|next| row = next).is_some()
                }
                Some(_) => return Ok(Output::Done),
            };
            let first_stage = resumed_stage.unwrap_or(self.draining.map_or(0, |position| position + 1));
            if has_row && self.process(first_stage, &mut row, work)? {
                self.output_rows += 1;
                let is_allowed = self.output_rows <= self.max_rows;
                return if is_allowed { Ok(Output::Row(row)) } else { Err(AggregateError::TooManyRows) };
            }
        }
        Ok(Output::Pending)
    }

    fn read(
        &mut self,
        source: &mut dyn RowSource,
        row: &mut Row,
        work: &Budget,
    ) -> Result<bool, AggregateError> {
        // If no stage before a LIMIT can drop or reorder rows, the rows after the LIMIT's window only have to
        // be counted, not read.
        let first = self.stages.iter_mut().find(|stage| !matches!(stage, Stage::Apply { .. }));
        match first {
            Some(Stage::Limit { window, input_rows }) if *input_rows >= window.end() => {
                *input_rows += source.remaining();
            }
            _ if source.remaining() > 0 => return source.next_row(row, work),
            _ => {}
        }
        self.draining = Some(0);
        Ok(false)
    }

    fn drain(&mut self, position: usize, work: &Budget) -> Option<Row> {
        let row = match &mut self.stages[position] {
            Stage::Sort(sorter) => {
                if sorter.settle() {
                    work.spend(SORT_WORK);
                    return None;
                }
                sorter.pop()
            }
            Stage::Group(grouper) => {
                if grouper.free_garbage(work) == Progress::Pending {
                    return None;
                }
                grouper.pop(work)
            }
            _ => None,
        };
        if row.is_none() {
            self.draining = Some(position + 1);
        }
        row
    }

    /// Returns true if the row passes the last stage.
    #[inline]
    fn process(&mut self, first_stage: usize, row: &mut Row, work: &Budget) -> Result<bool, AggregateError> {
        let mut bytes = row_bytes(row);
        work.spend(bytes / BYTES_PER_WORK_UNIT);
        for (stage, position) in self.stages[first_stage..].iter_mut().zip(first_stage..) {
            if position > first_stage && work.is_exhausted() {
                self.paused = Some(PausedRow { row: std::mem::take(row), next_stage: position });
                return Ok(false);
            }
            work.spend(STAGE_WORK);
            match stage {
                Stage::Apply { expr, column } => {
                    row.resize_with(row.len().max(*column + 1), || None);
                    match calculate(expr, row, work) {
                        Some(number) => row[*column] = Some(Value::Number(number)),
                        None => row[*column] = Some(evaluate(expr, row, work)?),
                    }
                    bytes += cell(row, *column).map_or(0, Value::size_bytes);
                    if bytes > self.memory.quota_bytes() {
                        return Err(AggregateError::OutOfMemory);
                    }
                }
                Stage::Filter(expr) => match calculate(expr, row, work) {
                    Some(0.0) => return Ok(false),
                    None if !evaluate(expr, row, work)?.is_true() => return Ok(false),
                    _ => {}
                },
                Stage::Limit { window, input_rows } => {
                    *input_rows += 1;
                    if *input_rows <= window.offset || *input_rows > window.end() {
                        return Ok(false);
                    }
                }
                Stage::Group(grouper) => {
                    count_reads(grouper.columns(), row, bytes, work)?;
                    return grouper.push(row, &self.memory, work).map(|()| false);
                }
                Stage::Sort(sorter) => {
                    count_reads(sorter.columns(), row, bytes, work)?;
                    work.spend(SORT_WORK);
                    return sorter.push(row, &self.memory).map(|()| false);
                }
            }
        }
        Ok(true)
    }
}

/// Counts the work of a stage that reads `columns` of a row of `bytes`. The stage can name one large value
/// thousands of times.
#[inline]
fn count_reads(
    mut columns: impl Iterator<Item = usize>,
    row: &Row,
    bytes: usize,
    work: &Budget,
) -> Result<(), AggregateError> {
    if bytes > SMALL_ROW_BYTES {
        let add = |sum: usize, column| {
            Some(sum + cell(row, column).map_or(0, Value::size_bytes))
                .filter(|sum| *sum <= bytes + MAX_BYTES_PER_ROW)
        };
        work.spend(columns.try_fold(0, add).ok_or(AggregateError::TooComplex)? / BYTES_PER_WORK_UNIT);
    }
    Ok(())
}

fn calculate(bound: &BoundExpr, row: &[Option<Value>], work: &Budget) -> Option<f64> {
    bound.expr.calculate(&|position| cell(row, bound.columns[position]), work)
}

fn evaluate(bound: &BoundExpr, row: &[Option<Value>], work: &Budget) -> Result<Value, AggregateError> {
    Ok(bound.expr.evaluate(&|position| cell(row, bound.columns[position]).cloned(), work)?)
}
