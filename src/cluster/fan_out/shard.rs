//! A primary's share of a command that involves all shards. The result that the primary sends to the
//! coordinator is called its *part*. A part is as consistent as any other read, because of two rules. First,
//! the primary must serve the requested slots during the whole computation. Second, the primary must not send
//! the part until all writes that the part depends on are committed.

use crate::cluster::state::ClusterState;
use crate::cluster::{Cluster, ClusterCtx};
use crate::lifecycle::Lifecycle;
use aikv_cluster::byte_string::ByteString;
use aikv_cluster::fan_out::{
    Body, FanOutMessage, OpenSlot, PROGRESS_INTERVAL_MS, Pacing, Refusal, Request, RequestId, Scope,
};
use aikv_cluster::ids::{NodeId, SlotRange, Term};
use aikv_cluster::topology::slots_in;
use aikv_config::WriteAcks;
use aikv_db::budget::Exceeded;
use aikv_db::command::cluster_scope::KeyFilter;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::task::{Progress, TaskRun};
use aikv_db::command::{CmdError, Ctx, DataFn, Outcome};
use aikv_db::keyspace::Keyspace;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::byte_list::decode_list;
use aikv_db::resp::{OwnedArgs, Proto, Reply};
use aikv_db::search::CatalogEntry;
use aikv_sys::clock::MonoMs;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use bytes::Bytes;
use std::collections::VecDeque;
use std::rc::Rc;

/// Limit for the requests that are in progress on this node.
const MAX_JOBS: usize = 4096;
/// Maximum size of a part. This is well below the size limit for messages between nodes.
const MAX_PART_BYTES: usize = 512 << 20;

const UNKNOWN_REQUEST: CmdError =
    CmdError::new("ERR A shard does not support this command; upgrade all nodes");

/// The sender of a request.
#[derive(Clone)]
struct Requester {
    node_id: NodeId,
    id: RequestId,
}

/// A request whose part is not computed yet.
pub(crate) struct Job {
    requester: Requester,
    request: Request,
    command: &'static Command,
    args: OwnedArgs,
    handler: DataFn,
    /// `None` until the handler has run.
    run: Option<TaskRun>,
    /// True if the handler ran with a key filter.
    is_filtered: bool,
}

/// A part that waits until `offset` is committed in `term`.
struct HeldPart {
    requester: Requester,
    term: Option<Term>,
    offset: ReplOffset,
    open_slots: Vec<OpenSlot>,
    payload: Bytes,
}

/// The requests that this node has accepted and that have no response yet.
#[derive(Default)]
pub(super) struct ShardWork {
    /// In the order in which the jobs get their next slice.
    jobs: VecDeque<Job>,
    held: Vec<HeldPart>,
    next_progress_report: MonoMs,
}

impl ShardWork {
    pub(crate) fn is_empty(&self) -> bool {
        self.jobs.is_empty() && self.held.is_empty()
    }

    pub(super) fn has_running_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }
}

/// A job that may run its next time slice now.
pub(crate) struct JobSlice {
    job: Job,
    pacing: Pacing,
    open_slots: Vec<OpenSlot>,
}

impl Job {
    pub(crate) fn is_write(&self) -> bool {
        self.command.has_flag(Flags::WRITE)
    }
}

impl Cluster {
    /// Returns the job for a request, or `None` if the request already has its response.
    pub(super) fn accept_shard_request(
        &mut self,
        ctx: &ClusterCtx<'_>,
        from: NodeId,
        id: RequestId,
        request: Request,
        payload: &[u8],
    ) -> Option<Job> {
        let requester = Requester { node_id: from, id };
        let node = self.node()?;
        match request.scope {
            Scope::Node
                if node.topology().definitions.revision() < request.revision
                    || node.has_outdated_libraries(ctx.functions) =>
            {
                self.refuse_request(requester, Refusal::OtherRevision);
                return None;
            }
            Scope::Settings if node.settings_revision() < Some(request.revision) => {
                self.refuse_request(requester, Refusal::OtherRevision);
                return None;
            }
            Scope::Node | Scope::Settings => {
                self.respond_to(requester, Body::Part { open_slots: Vec::new() }, Bytes::new());
                return None;
            }
            // The coordinator may have started a new attempt. Drop the jobs of its earlier attempts.
            Scope::Owned(_) => self
                .fan_out
                .shard_work
                .jobs
                .retain(|job| job.requester.id.gather != id.gather || job.requester.id.seq > id.seq),
            Scope::Imported { .. } => {}
        }
        let work = &self.fan_out.shard_work;
        if work.jobs.len() + work.held.len() >= MAX_JOBS {
            self.refuse_request(requester, Refusal::Overloaded);
            return None;
        }
        let args = OwnedArgs::from_slices(&decode_list(payload).unwrap_or_default());
        let Some((command, handler)) = resolve_shard_handler(ctx, &args) else {
            self.fail_request(requester, &UNKNOWN_REQUEST);
            return None;
        };
        Some(Job { requester, request, command, args, handler, run: None, is_filtered: false })
    }

    /// Takes the job that has waited longest for its next slice.
    pub(crate) fn take_oldest_job(&mut self) -> Option<Job> {
        self.fan_out.shard_work.jobs.pop_front()
    }

    /// Sends the parts that are ready, and reports progress.
    pub(crate) fn report_shard_work(&mut self, ctx: &ClusterCtx<'_>) {
        for part in std::mem::take(&mut self.fan_out.shard_work.held) {
            self.send_or_hold(ctx, part);
        }
        let (work, now) = (&mut self.fan_out.shard_work, ctx.time.now.mono());
        if now >= work.next_progress_report {
            work.next_progress_report = now.plus_ms(PROGRESS_INTERVAL_MS);
            let running = work.jobs.iter().map(|job| &job.requester);
            let all: Vec<_> = running.chain(work.held.iter().map(|part| &part.requester)).cloned().collect();
            for requester in all {
                self.respond_to(requester, Body::Progress, Bytes::new());
            }
        }
    }

    /// Refuses the jobs that a new topology has invalidated. Without this check, a slot could move to another
    /// shard and back, unnoticed, between two time slices of a job.
    pub(crate) fn recheck_shard_jobs(&mut self, lifecycle: &Lifecycle) {
        for job in std::mem::take(&mut self.fan_out.shard_work.jobs) {
            match self.check_job(lifecycle, &job) {
                Ok(_) => self.fan_out.shard_work.jobs.push_back(job),
                Err(refusal) => self.refuse_request(job.requester, refusal),
            }
        }
    }

    /// Checks that this node can work on the job now. Returns the slots that are migrating key by key.
    fn check_job(&self, lifecycle: &Lifecycle, job: &Job) -> Result<Vec<OpenSlot>, Refusal> {
        let node = self.node.as_ref().filter(|node| node.is_primary()).ok_or(Refusal::NotPrimary)?;
        let is_paused = job.is_write() && lifecycle.current_pause().is_some();
        let shard_id =
            node.shard_id().filter(|_| !lifecycle.is_loading() && !is_paused).ok_or(Refusal::NotPrimary)?;
        if node.topology().definitions.revision() != job.request.revision {
            return Err(Refusal::OtherRevision);
        }
        let open_slots = job.request.scope.check(node.topology(), shard_id)?;
        let is_in_cutover =
            node.is_in_cutover() && slots_in(job.request.scope.slots()).any(|slot| node.is_slot_paused(slot));
        if is_in_cutover || (job.run.is_some() && !open_slots.is_empty()) {
            return Err(Refusal::SlotsMoved);
        }
        Ok(open_slots)
    }

    /// Prepares the next slice of a job. Returns `None` after responding or queuing the job again.
    /// `write_error` is set if the job writes and this server rejects writes.
    pub(crate) fn begin_slice(
        &mut self,
        ctx: &ClusterCtx<'_>,
        job: Job,
        write_error: Option<CmdError>,
    ) -> Option<JobSlice> {
        let mut open_slots = match self.check_job(ctx.lifecycle, &job) {
            Ok(open_slots) => open_slots,
            Err(refusal) => {
                self.refuse_request(job.requester, refusal);
                return None;
            }
        };
        if let Some(error) = write_error {
            self.fail_request(job.requester, &error);
            return None;
        }
        // Run a write command to completion, without time slicing. Do the same for a read if any slot is
        // migrating key by key. The response then lists the keys of each such slot, and these lists must
        // describe the same moment as the part.
        let pacing =
            if job.is_write() || !open_slots.is_empty() { Pacing::Atomic } else { job.request.pacing };
        let is_behind =
            |entry: &CatalogEntry| if job.is_write() { entry.is_building() } else { !entry.can_answer() };
        if pacing == Pacing::Atomic && ctx.search.pause().is_none() && ctx.search.iter().any(is_behind) {
            // An index is still being built. Requeue the job and let the background task finish the index,
            // because finishing it here would block all clients.
            self.fan_out.shard_work.jobs.push_back(job);
            return None;
        }
        for open in &mut open_slots {
            let keys = ctx.keyspace.db(0).slot_keys(open.slot.first, usize::MAX);
            open.covered = keys.into_iter().map(|key| ByteString(key.into())).collect();
        }
        Some(JobSlice { job, pacing, open_slots })
    }

    /// Responds with the result of [`JobSlice::run_job_steps`], or queues the job again.
    pub(crate) fn finish_slice(
        &mut self,
        ctx: &mut ClusterCtx<'_>,
        JobSlice { job, open_slots, .. }: JobSlice,
        result: Result<Option<Bytes>, CmdError>,
    ) {
        match result {
            Ok(None) => self.fan_out.shard_work.jobs.push_back(job),
            Ok(Some(payload)) => {
                let node = self.expect_node();
                let term = node.shard.term();
                let offset = node.offset_that_confirms_read(ctx);
                self.send_or_hold(
                    ctx,
                    HeldPart { requester: job.requester, term, offset, open_slots, payload },
                );
            }
            Err(error) => self.fail_request(job.requester, &error),
        }
    }

    fn send_or_hold(&mut self, ctx: &ClusterCtx<'_>, part: HeldPart) {
        if self.node.as_ref().and_then(|node| node.shard.term()) != part.term {
            self.refuse_request(part.requester, Refusal::NotPrimary);
        } else if ctx.repl_stream.durable_offset() >= part.offset {
            self.respond_to(part.requester, Body::Part { open_slots: part.open_slots }, part.payload);
        } else {
            self.fan_out.shard_work.held.push(part);
        }
    }

    fn refuse_request(&mut self, requester: Requester, refusal: Refusal) {
        self.respond_to(requester, Body::Refused(refusal), Bytes::new());
    }

    fn fail_request(&mut self, requester: Requester, error: &CmdError) {
        self.respond_to(requester, Body::Failed, Bytes::copy_from_slice(error.as_bytes()));
    }

    fn respond_to(&mut self, requester: Requester, body: Body, payload: Bytes) {
        self.send_fan_out(requester.node_id, FanOutMessage { id: requester.id, body, payload });
    }
}

fn resolve_shard_handler(ctx: &ClusterCtx<'_>, args: &OwnedArgs) -> Option<(&'static Command, DataFn)> {
    let args = Some(args.as_args()).filter(|args| !args.is_empty())?;
    let command = ctx.table.resolve_in_cluster(&args);
    let command = command.filter(|command| command.is_runnable(&args))?;
    Some((command, command.spec.cluster_scope.shard_handler(&args)?))
}

/// Returns the filter for the keys in `scope`, or `None` if all keys on this node are in `scope`.
fn key_filter(keyspace: &Keyspace, scope: &Scope) -> Option<KeyFilter> {
    let db = keyspace.db(0);
    let count = |range: &SlotRange| db.slot_range_len(range.first, range.last);
    let mut covered = match scope {
        Scope::Imported { covered, .. } => covered.clone(),
        _ if scope.slots().iter().map(count).sum::<usize>() == db.len() => return None,
        _ => Vec::new(),
    };
    covered.sort_unstable();
    let mut is_in_scope = vec![false; usize::from(SLOTS)];
    for slot in slots_in(scope.slots()) {
        is_in_scope[usize::from(slot)] = true;
    }
    Some(Rc::new(move |key: &[u8]| {
        is_in_scope[usize::from(key_slot(key))]
            && covered.binary_search_by(|other| other.0.as_slice().cmp(key)).is_err()
    }))
}

impl JobSlice {
    /// Returns the part, or `None` if the job needs another slice. Must be called inside an execution unit.
    pub(crate) fn run_job_steps(
        &mut self,
        ctx: &mut ClusterCtx<'_>,

        deadline_ns: u64,
    ) -> Result<Option<Bytes>, CmdError> {
        let (job, pacing) = (&mut self.job, self.pacing);
        let (key_filter, dirty) =
            (key_filter(ctx.keyspace, &job.request.scope), ctx.keyspace.changes.dirty());
        if job.run.is_none() || (key_filter.is_some() && !job.is_filtered) {
            // Start the task. Also restart a task that began without a key filter and now needs one. Without
            // the filter, the task could see keys that have been imported since it began.
            (job.run, job.is_filtered) = (None, key_filter.is_some());
        }
        // Always use RESP3, because RESP3 permits all command options. The part is the same in RESP2 and
        // RESP3, and the coordinator checks whether the client's protocol permits the options.
        let (args, mut reply) = (job.args.as_args(), Reply::new(Proto::Resp3));
        ctx.budget.set_exempt(false);
        ctx.budget.measure_command(job.run.as_ref().map_or(0, TaskRun::held_bytes));
        let max_bytes = ctx.budget.memory_limit().min(MAX_PART_BYTES);
        reply.set_limit(max_bytes);
        let name = job.command.spec.name;
        let mut command_ctx =
            Ctx::new(ctx.keyspace, ctx.search, 0, args, &mut reply, ctx.config, ctx.budget, name);
        command_ctx.key_filter = key_filter.as_ref();
        let progress = loop {
            let progress = step_job(job.handler, &mut job.run, &mut command_ctx, ctx.time.now.mono());
            ctx.time.refresh();
            let is_slice_over = pacing == Pacing::Sliced && ctx.time.now.mono_ns >= deadline_ns;
            if !matches!(progress, Ok(Progress::Pending)) || is_slice_over {
                break progress;
            }
        };
        let propagate = command_ctx.propagate;
        if ctx.keyspace.changes.dirty() != dirty && ctx.keyspace.is_propagating() {
            ctx.repl_stream.propagate(&mut ctx.keyspace.changes, 0, job.command, args, propagate);
        }
        match (ctx.budget.take_exceeded(), progress?) {
            (Some(limit), _) => Err(limit.into()),
            _ if reply.is_full() || reply.shared_bytes() > max_bytes => Err(Exceeded::Memory.into()),
            (None, Progress::Done) => Ok(Some(reply.take().into())),
            (None, Progress::Pending) => {
                job.run.iter_mut().try_for_each(|run| run.pause(ctx.budget))?;
                Ok(None)
            }
        }
    }
}

impl ClusterState {
    /// Called right after a read. Returns the offset that must be committed before the result may be sent.
    /// Waiting for that commit makes the read linearizable. The rules are the same as for a client's reply;
    /// see [`ClusterState::hold_reply_without_lease`].
    fn offset_that_confirms_read(&self, ctx: &mut ClusterCtx<'_>) -> ReplOffset {
        if ctx.config.cluster_write_acks != WriteAcks::Quorum {
            return ReplOffset::default();
        }
        self.confirm_leadership(ctx).unwrap_or(ctx.repl_stream.end_offset())
    }
}

/// Runs the handler on the first call. If the handler returns a task, that call and each later call run one
/// step of the task.
pub(super) fn step_job(
    handler: DataFn,
    run: &mut Option<TaskRun>,
    ctx: &mut Ctx<'_>,
    now: MonoMs,
) -> Result<Progress, CmdError> {
    let Some(run) = run else {
        let Outcome::Continue(task) = handler(ctx)? else { return Ok(Progress::Done) };
        let run = run.insert(TaskRun::new(*task, now));
        return run.step(ctx);
    };
    ctx.budget.reserve(run.held_bytes())?;
    if run.take_timeout(now) {
        return run.task.on_timeout(ctx);
    }
    run.step(ctx)
}
