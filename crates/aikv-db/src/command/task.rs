//! [`Task`], a command that runs in time slices so that other clients are served in between.
//!
//! A handler parses its arguments and returns [`Outcome::Continue`]. The server runs the first slice at once.
//! If the task is not finished by then, the client blocks and the task continues in the following event-loop
//! iterations. Inside MULTI and scripts, the task runs to completion.

use super::{CmdError, CmdResult, Ctx, Outcome};
use crate::budget::{Budget, NoTemporaryMemory, TemporaryMemory};
use aikv_sys::clock::MonoMs;

pub use aikv_search::work::Progress;

/// The remaining work of a command.
///
/// A time slice consists of one or more calls to `step`. The dataset can change between two steps, so a task
/// holds names and IDs but no references. The server drops a task without notice if its client disconnects. A
/// task that changes the dataset must add the equivalent commands to `ctx.propagate`. Each slice passes the
/// admission checks of a new command.
pub trait Task {
    /// Does about `ctx.search.step_work()` units of work. Only the step that returns `Done` writes a reply.
    /// `ctx.args` holds the original arguments.
    ///
    /// # Errors
    /// An error ends the task and becomes the reply.
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError>;

    /// Returns the time limit of the task, or `None` for no limit. When the limit is reached, the server
    /// calls [`Task::on_timeout`] instead of the next step.
    fn timeout_ms(&self) -> Option<u64> {
        None
    }

    /// Called once, when the time limit is reached. Returns `Pending` if the task needs further steps to
    /// write its partial result.
    ///
    /// # Errors
    /// An error becomes the reply.
    fn on_timeout(&mut self, _ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        Err(TIMED_OUT)
    }

    /// Returns true if the command has already succeeded and the task only delays its OK. If a later slice is
    /// not admitted, the server then replies OK instead of the error.
    fn has_succeeded(&self) -> bool {
        false
    }
}

/// A task has exceeded its time limit.
pub const TIMED_OUT: CmdError = CmdError::new("SEARCH_TIMEOUT Timeout limit was reached");

impl From<NoTemporaryMemory> for CmdError {
    fn from(_: NoTemporaryMemory) -> CmdError {
        CmdError::new(
            "ERR running queries and open cursors need more memory than request-memory-limit allows",
        )
    }
}

/// Wraps a task in a command result. A handler returns this result so that the server runs the task.
///
/// # Errors
/// Never fails. The return type is that of a handler.
pub fn continue_with(task: impl Task + 'static) -> CmdResult {
    // Every command returns an `Outcome`, so that type must stay small. A `Box<dyn Task>` takes two machine
    // words. Boxing it again leaves a one-word pointer, which keeps `Outcome` at two words.
    Ok(Outcome::Continue(Box::new(Box::new(task))))
}

/// A task together with the time and memory that its slices have used.
pub struct TaskRun {
    /// The work that remains.
    pub task: Box<dyn Task>,
    /// When the task runs out of time. `None` sets no limit.
    pub(crate) deadline: Option<MonoMs>,
    /// The duration of the earlier slices, which the statistics and the slow log attribute to the command.
    pub busy_ns: u64,
    /// The memory that the earlier slices have allocated, which counts toward the request budget.
    memory: TemporaryMemory,
}

impl TaskRun {
    /// Starts the accounting for `task`. Its timeout counts from `now`.
    pub fn new(task: Box<dyn Task>, now: MonoMs) -> TaskRun {
        let deadline = task.timeout_ms().map(|ms| now.plus_ms(ms));
        TaskRun { task, deadline, busy_ns: 0, memory: TemporaryMemory::default() }
    }

    /// Runs the next step. Each step has the full work limit, so the outcome of a task depends neither on the
    /// length of its slices nor on whether it runs in a transaction.
    ///
    /// # Errors
    /// Returns the error of the task, or the limit that the step has exceeded.
    pub fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        ctx.budget.renew_work();
        self.task.step(ctx)
    }

    /// Returns the memory that the earlier slices have left allocated.
    pub fn held_bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Accounts for the memory that a read-only task keeps until its next slice.
    ///
    /// # Errors
    /// Fails if the task has grown, and all tasks and cursors together exceed the limit.
    pub fn pause(&mut self, budget: &Budget) -> Result<(), CmdError> {
        let before = self.memory.bytes();
        self.memory.set(budget.command_bytes());
        let fits = self.memory.bytes() <= before || TemporaryMemory::total_bytes() <= budget.memory_limit();
        if fits { Ok(()) } else { Err(NoTemporaryMemory.into()) }
    }

    /// Returns true on the first call after the task has run out of time, and false on all other calls.
    pub fn take_timeout(&mut self, now: MonoMs) -> bool {
        self.deadline.take_if(|deadline| *deadline <= now).is_some()
    }
}
