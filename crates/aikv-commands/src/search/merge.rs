//! Merges the partial results ("parts") that the shards of a cluster have sent. A task decodes the rows of
//! the parts in steps, and then continues the command with those rows.

use aikv_db::command::cluster_scope::INVALID_PART;
use aikv_db::command::task::{Progress, Task, continue_with};
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome};
use bytes::{Buf, Bytes};
use std::collections::VecDeque;

/// The fixed work of allocating a row. The bytes of the row are charged separately.
const ROW_WORK: usize = 20;
const BYTES_PER_WORK_UNIT: usize = 4;

/// Removes one row from the front of a part. Returns `None` if the part is malformed.
type RowDecoder<T> = fn(&mut &[u8]) -> Option<T>;
/// Combines the rows of all shards. The rows are passed in the order of the parts.
type Combiner<T> = Box<dyn FnOnce(&mut Ctx<'_>, Vec<T>) -> CmdResult>;

/// Returns the task that decodes `parts` and passes their rows to `combine`.
pub(super) fn merge_rows<T: 'static>(
    parts: impl IntoIterator<Item = Bytes>,
    decode: RowDecoder<T>,
    combine: impl FnOnce(&mut Ctx<'_>, Vec<T>) -> CmdResult + 'static,
) -> CmdResult {
    let parts = parts.into_iter().filter(|part| !part.is_empty()).collect();
    continue_with(Merge { parts, decode, rows: Vec::new(), combine: Some(Box::new(combine)), next: None })
}

struct Merge<T> {
    /// The parts that still have rows to decode. A part is removed as soon as it is empty.
    parts: VecDeque<Bytes>,
    decode: RowDecoder<T>,
    rows: Vec<T>,
    /// `None` once all rows are decoded.
    combine: Option<Combiner<T>>,
    /// The task that `combine` has returned.
    next: Option<Box<dyn Task>>,
}

impl<T> Task for Merge<T> {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        let work = ctx.search.work();
        while let Some(part) = self.parts.front_mut() {
            if work.is_exhausted() {
                return Ok(Progress::Pending);
            }
            let mut rest = &part[..];
            self.rows.push((self.decode)(&mut rest).ok_or(INVALID_PART)?);
            let row_bytes = part.len() - rest.len();
            work.spend(ROW_WORK + row_bytes / BYTES_PER_WORK_UNIT);
            part.advance(row_bytes);
            if part.is_empty() {
                self.parts.pop_front();
            }
        }
        if let Some(combine) = self.combine.take()
            && let Outcome::Continue(task) = combine(ctx, std::mem::take(&mut self.rows))?
        {
            self.next = Some(*task);
        }
        self.next.as_mut().map_or(Ok(Progress::Done), |task| task.step(ctx))
    }
}
