//! Runs commands that work in time slices; see [`aikv_db::command::task`]. Such a command is called a task.
//! Between slices, the client is blocked and the task is stored in the client's [`BlockReason`], so the task
//! is dropped if the client disconnects. One task runs per event-loop iteration, in round-robin order, so the
//! latency of other clients does not grow with the number of tasks. Tasks cannot pile up, because a client
//! has at most one.

use crate::rejection::Rejection;
use crate::server::Server;
use crate::server::crash_report::{client_activity, command_activity};
use crate::server::scheduler::SLICE_NS;
use crate::server::search::named_index;
use aikv_clients::acl::AclRequest;
use aikv_clients::client::{BlockReason, BlockedTask, Client, ClientRole};
use aikv_db::client_id::ClientId;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::task::{Progress, Task, TaskRun};
use aikv_db::command::{CmdError, Ctx, Outcome, Propagate};
use aikv_db::resp::Args;
use aikv_sys::crash::with_activity;
use std::collections::VecDeque;

/// The clients that are blocked on a task, in the order in which their tasks continue.
pub(crate) struct TaskQueue {
    /// May contain clients that have disconnected.
    clients: VecDeque<ClientId>,
    slice_ns: u64,
}

impl Default for TaskQueue {
    fn default() -> TaskQueue {
        TaskQueue { clients: VecDeque::new(), slice_ns: SLICE_NS }
    }
}

impl TaskQueue {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    pub(super) fn push(&mut self, id: ClientId) {
        self.clients.push_back(id);
    }

    /// Returns the time for which a task runs before other clients are served.
    pub(crate) fn slice_ns(&self) -> u64 {
        self.slice_ns
    }
}

/// The limits of one time slice.
#[derive(Clone, Copy)]
struct Slice {
    /// `None` inside a transaction or script, where the task runs to its end.
    deadline_ns: Option<u64>,
    max_reply_bytes: usize,
}

/// Replaces a task that is no longer admitted, and writes its reply.
struct Rejected(Result<(), CmdError>);

impl Task for Rejected {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        self.0.clone()?;
        ctx.reply.ok();
        Ok(Progress::Done)
    }
}

/// Runs the admission checks of a new command before a later slice of a task.
fn admit_slice(server: &mut Server, client: &mut Client, blocked: &BlockedTask) -> Result<(), Rejection> {
    let (command, args) = (blocked.command, blocked.args.as_args());
    if let Some(node) = server.cluster.node_mut() {
        // Forget the cached hash slot, because it belongs to whichever request was parsed last.
        node.routing.set_first_key(0, 0);
    }
    let admitted = server.admit(client, command, &args);
    server.flush_pending_pushes(client);
    admitted?;
    let may_delete = command.has_flag(Flags::DELETES_DOCUMENTS);
    if let Some((user, entry)) = client.user().zip(blocked.index.and_then(|id| server.search.get(id)))
        // SWAPDB may have moved the index to another database.
        && let request = AclRequest::new(command, args, entry.db(), server.keyspace.databases())
        && !user.can_use_index(&request, &entry.schema().prefixes, may_delete)
    {
        return Err(Rejection::Error(CmdError::new("NOPERM No permissions to access a key")));
    }
    Ok(())
}

impl Server {
    /// Makes every time slice run a single step, which does `step_work` units of work. Tests use this to run
    /// writes between the steps of a task.
    pub fn use_single_step_slices(&mut self, step_work: usize) {
        self.tasks.slice_ns = 0;
        self.search.set_step_work(step_work);
    }

    /// Runs the first slice of a top-level command, and blocks the client if the task needs more slices.
    #[inline(never)]
    pub(crate) fn start_task(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        task: Box<dyn Task>,
    ) {
        debug_assert!(command.has_flag(Flags::MODULE), "`Ctx::run` must have started to measure memory");
        let mut run = TaskRun::new(task, self.time.now.mono());
        run.busy_ns = self.time.now.mono_ns - self.unit.time_ns;
        let slice = self.begin_timed_slice(client, command, self.time.now.mono_ns + self.tasks.slice_ns);
        if self.run_slice(client, command, args, &mut run, slice) == Progress::Pending {
            let index = named_index(&self.search, client.db, command, &args);
            let blocked = BlockedTask { command, args: args.to_owned(), run, index, ticket: None };
            self.blocked.block(client, BlockReason::Task(Box::new(blocked)));
            self.tasks.push(client.id);
        }
    }

    /// Runs a task to completion. Used inside a transaction or script, where the client cannot block.
    #[inline(never)]
    pub(super) fn complete_task(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        task: Box<dyn Task>,
        max_reply_bytes: usize,
    ) {
        let mut run = TaskRun::new(task, self.time.now.mono());
        let slice = Slice { deadline_ns: None, max_reply_bytes };
        let progress = self.run_slice(client, command, args, &mut run, slice);
        debug_assert_eq!(progress, Progress::Done);
    }

    /// Runs one slice of the task that has waited longest.
    pub(crate) fn resume_next_task(&mut self, deadline_ns: u64) {
        let Some(id) = self.tasks.clients.pop_front() else { return };
        let Some(mut client) = self.clients.check_out_by_id(id) else { return };
        match client.blocked.take().map(|reason| *reason) {
            Some(BlockReason::Task(blocked)) => with_activity(&client_activity(&client), || {
                self.resume_task(&mut client, blocked, deadline_ns)
            }),
            reason => client.blocked = reason.map(Box::new),
        }
        self.clients.check_in(client);
    }

    fn resume_task(&mut self, client: &mut Client, mut blocked: Box<BlockedTask>, deadline_ns: u64) {
        let command = blocked.command;
        self.time.refresh();
        let rejection = match admit_slice(self, client, &blocked) {
            Ok(()) => None,
            Err(Rejection::Error(error)) => Some(error),
            Err(Rejection::Disconnect(error)) => {
                client.close_after_reply();
                Some(error)
            }
            Err(Rejection::Wait(cause)) => {
                client.blocked = Some(Box::new(BlockReason::Task(blocked)));
                self.postpone(client, cause);
                return;
            }
        };
        let call_start = self.begin_command(client);
        // The keys that earlier slices have read are no longer known, so the reply must wait until all writes
        // to the database are durable.
        self.keyspace.reads().record_db(client.db);
        if let Some(error) = rejection {
            let result = if blocked.run.task.has_succeeded() { Ok(()) } else { Err(error) };
            blocked.run.task = Box::new(Rejected(result));
        }
        self.budget.measure_command(blocked.run.held_bytes());
        let slice = self.begin_timed_slice(client, command, deadline_ns);
        let progress = self.run_slice(client, command, blocked.args.as_args(), &mut blocked.run, slice);
        client.blocked = Some(Box::new(BlockReason::Task(blocked)));
        if progress == Progress::Pending {
            self.tasks.push(client.id);
            return self.finish_command(client, command, None, call_start);
        }
        let Some(BlockReason::Task(blocked)) = self.clear_blocked_state(client) else {
            unreachable!("blocked on a task")
        };
        // Track the command's keys again, because the client may cache this reply. A write between two slices
        // may have sent an invalidation, which ends the tracking of a key.
        if client.flags.is_tracking {
            self.track_reads(command, blocked.args.as_args());
        }
        self.finish_command(client, command, Some(&blocked.args.as_args()), call_start);
    }

    fn begin_timed_slice(&mut self, client: &mut Client, command: &Command, deadline_ns: u64) -> Slice {
        let max_reply_bytes = self.limits().begin_top_level_command(client, command);
        Slice { deadline_ns: Some(deadline_ns), max_reply_bytes }
    }

    /// Runs a task until it ends or the slice is over. A task that ends is counted as one call.
    fn run_slice(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        run: &mut TaskRun,
        slice: Slice,
    ) -> Progress {
        let (mark, start_ns) = (client.reply.mark(), self.time.now.mono_ns);
        client.reply.set_limit(slice.max_reply_bytes.min(client.output_max(&self.clients.limits.output)));
        let (progress, propagate) = with_activity(&command_activity(client, command, &args), || {
            self.run_steps(client, command, args, run, slice)
        });
        if matches!(propagate, Propagate::As(_)) {
            self.propagate_change(client.db, command, args, propagate);
        }
        let is_pending = progress == Ok(Progress::Pending);
        let mut result = progress.map(|_| Outcome::Done);
        self.enforce_budget(client, command, mark, slice.max_reply_bytes, &mut result);
        self.time.refresh();
        if is_pending && result.is_ok() {
            run.busy_ns += self.time.now.mono_ns - start_ns;
            return Progress::Pending;
        }
        self.finish_call(client, command, args, mark, start_ns.saturating_sub(run.busy_ns), result);
        Progress::Done
    }

    fn run_steps(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
        run: &mut TaskRun,
        slice: Slice,
    ) -> (Result<Progress, CmdError>, Propagate) {
        let readable_keys =
            command.has_flag(Flags::READS_OTHER_KEYS).then(|| client.readable_keys()).flatten();
        let (ks, search, reply) = (&mut self.keyspace, &mut self.search, &mut client.reply);
        let mut ctx =
            Ctx::new(ks, search, client.db, args, reply, &self.config, &self.budget, command.spec.name);
        ctx.readable_keys = readable_keys.as_ref();
        ctx.in_script = client.role == ClientRole::Script;
        ctx.is_nested_task = slice.deadline_ns.is_none();
        ctx.is_applying = self.budget.is_exempt();
        let mut run_until_pause = |ctx: &mut Ctx<'_>| loop {
            self.budget.reserve(run.held_bytes())?;
            if run.step(ctx)? == Progress::Done {
                return Ok(Progress::Done);
            }
            self.time.refresh();
            if run.take_timeout(self.time.now.mono()) && run.task.on_timeout(ctx)? == Progress::Done {
                return Ok(Progress::Done);
            }
            match slice.deadline_ns {
                Some(ns) if self.time.now.mono_ns < ns => {}
                // A write allocates data, which must count toward `maxmemory` and not as the task's temporary
                // memory.
                Some(_) if command.has_flag(Flags::WRITE) => return Ok(Progress::Pending),
                Some(_) => return run.pause(&self.budget).map(|()| Progress::Pending),
                None => {}
            }
        };
        (run_until_pause(&mut ctx), ctx.propagate)
    }
}
