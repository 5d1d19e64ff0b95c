//! A primary's share of a command that involves all shards. The result that the primary sends to the
//! coordinator is called its *part*. A part is as consistent as any other read, because of two rules. First,
//! the primary must serve the requested slots during the whole computation. Second, the primary must not send
//! the part until all writes that the part depends on are committed.

use crate::server::Server;
use aikv_cluster::byte_string::ByteString;
use aikv_cluster::fan_out::{
    Body, FanOutMessage, OpenSlot, PROGRESS_INTERVAL_MS, Pacing, Refusal, Request, RequestId, Scope,
};
use aikv_cluster::ids::{NodeId, Term};
use aikv_cluster::topology::slots_in;
use aikv_config::WriteAcks;
use aikv_db::budget::Exceeded;
use aikv_db::command::cluster_scope::KeyFilter;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::task::{Progress, TaskRun};
use aikv_db::command::{CmdError, Ctx, DataFn, Outcome};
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
struct Job {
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
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty() && self.held.is_empty()
    }

    pub(super) fn has_running_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }
}

impl Server {
    pub(super) fn accept_shard_request(
        &mut self,
        from: NodeId,
        id: RequestId,
        request: Request,
        payload: &[u8],
    ) {
        let requester = Requester { node_id: from, id };
        let Some(cluster) = &self.cluster else { return };
        match request.scope {
            Scope::Node if cluster.topology().definitions.revision() < request.revision => {
                return self.refuse_request(requester, Refusal::OtherRevision);
            }
            Scope::Node => {
                return self.respond_to(requester, Body::Part { open_slots: Vec::new() }, Bytes::new());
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
            return self.refuse_request(requester, Refusal::Overloaded);
        }
        let args = OwnedArgs::from_slices(&decode_list(payload).unwrap_or_default());
        match self.resolve_shard_handler(&args) {
            Some((command, handler)) => {
                let job = Job { requester, request, command, args, handler, run: None, is_filtered: false };
                self.run_job(job, self.time.clock.mono_ns() + self.tasks.slice_ns());
            }
            None => self.fail_request(requester, &UNKNOWN_REQUEST),
        }
    }

    fn resolve_shard_handler(&self, args: &OwnedArgs) -> Option<(&'static Command, DataFn)> {
        let args = Some(args.as_args()).filter(|args| !args.is_empty())?;
        let command = self.table.resolve(&args).or_else(|| self.table.resolve_original(&args));
        let command = command.filter(|command| command.is_runnable(&args))?;
        Some((command, command.spec.cluster_scope.shard_handler(&args)?))
    }

    /// Runs a slice of the job that has waited longest, sends the parts that are ready, and reports progress.
    pub(super) fn continue_shard_work(&mut self, deadline_ns: u64) {
        if let Some(job) = self.fan_out.shard_work.jobs.pop_front() {
            self.run_job(job, deadline_ns);
        }
        std::mem::take(&mut self.fan_out.shard_work.held)
            .into_iter()
            .for_each(|part| self.send_or_hold(part));
        let (work, now) = (&mut self.fan_out.shard_work, self.time.now.mono());
        if now >= work.next_progress_report {
            work.next_progress_report = now.plus_ms(PROGRESS_INTERVAL_MS);
            let running = work.jobs.iter().map(|job| &job.requester);
            let all: Vec<_> = running.chain(work.held.iter().map(|part| &part.requester)).cloned().collect();
            all.into_iter().for_each(|requester| self.respond_to(requester, Body::Progress, Bytes::new()));
        }
    }

    /// Refuses the jobs that a new topology has invalidated. Without this check, a slot could move to another
    /// shard and back, unnoticed, between two time slices of a job.
    pub(in crate::server::cluster) fn recheck_shard_jobs(&mut self) {
        for job in std::mem::take(&mut self.fan_out.shard_work.jobs) {
            match self.check_job(&job) {
                Ok(_) => self.fan_out.shard_work.jobs.push_back(job),
                Err(refusal) => self.refuse_request(job.requester, refusal),
            }
        }
    }

    /// Checks that this node can work on the job now. Returns the slots that are migrating key by key.
    fn check_job(&self, job: &Job) -> Result<Vec<OpenSlot>, Refusal> {
        let cluster =
            self.cluster.as_ref().filter(|cluster| cluster.is_primary()).ok_or(Refusal::NotPrimary)?;
        let is_paused = job.command.has_flag(Flags::WRITE) && self.lifecycle.current_pause().is_some();
        let shard_id =
            cluster.shard_id().filter(|_| !self.is_loading() && !is_paused).ok_or(Refusal::NotPrimary)?;
        if cluster.topology().definitions.revision() != job.request.revision {
            return Err(Refusal::OtherRevision);
        }
        let open_slots = job.request.scope.check(cluster.topology(), shard_id)?;
        let is_in_cutover = cluster.routing.is_in_cutover()
            && slots_in(job.request.scope.slots()).any(|slot| cluster.routing.is_slot_paused(slot));
        if is_in_cutover || (job.run.is_some() && !open_slots.is_empty()) {
            return Err(Refusal::SlotsMoved);
        }
        Ok(open_slots)
    }

    /// Runs one slice of a job, and then responds or queues the job again.
    fn run_job(&mut self, mut job: Job, deadline_ns: u64) {
        let mut open_slots = match self.check_job(&job) {
            Ok(open_slots) => open_slots,
            Err(refusal) => return self.refuse_request(job.requester, refusal),
        };
        let writes = job.command.has_flag(Flags::WRITE);
        if writes && let Some(error) = self.write_rejection() {
            return self.fail_request(job.requester, &error);
        }
        // Run a write command to completion, without time slicing. Do the same for a read if any slot is
        // migrating key by key. The response then lists the keys of each such slot, and these lists must
        // describe the same moment as the part.
        let pacing = if writes || !open_slots.is_empty() { Pacing::Atomic } else { job.request.pacing };
        if pacing == Pacing::Atomic && self.search.iter().any(CatalogEntry::is_building) {
            // An index is still being built. Requeue the job and let the background task finish the index,
            // because finishing it here would block all clients.
            return self.fan_out.shard_work.jobs.push_back(job);
        }
        for open in &mut open_slots {
            let keys = self.keyspace.db(0).slot_keys(open.slot.first, usize::MAX);
            open.covered = keys.into_iter().map(|key| ByteString(key.into())).collect();
        }
        self.time.refresh();
        self.enter_unit();
        let result = self.run_job_steps(&mut job, pacing, deadline_ns);
        self.leave_unit();
        match result {
            Ok(None) => self.fan_out.shard_work.jobs.push_back(job),
            Ok(Some(payload)) => {
                let term = self.cluster.as_ref().and_then(|cluster| cluster.shard.term());
                let offset = self.offset_that_confirms_read();
                self.send_or_hold(HeldPart { requester: job.requester, term, offset, open_slots, payload });
            }
            Err(error) => self.fail_request(job.requester, &error),
        }
    }

    /// Returns the part, or `None` if the job needs another slice. Must be called inside an execution unit.
    fn run_job_steps(
        &mut self,
        job: &mut Job,
        pacing: Pacing,
        deadline_ns: u64,
    ) -> Result<Option<Bytes>, CmdError> {
        let (key_filter, dirty) = (self.key_filter(&job.request.scope), self.keyspace.changes.dirty);
        if job.run.is_none() || (key_filter.is_some() && !job.is_filtered) {
            // Start the task. Also restart a task that began without a key filter and now needs one. Without
            // the filter, the task could see keys that have been imported since it began.
            (job.run, job.is_filtered) = (None, key_filter.is_some());
        }
        // Always use RESP3, because RESP3 permits all command options. The part is the same in RESP2 and
        // RESP3, and the coordinator checks whether the client's protocol permits the options.
        let (args, mut reply) = (job.args.as_args(), Reply::new(Proto::Resp3));
        self.budget.set_exempt(false);
        let max_bytes = self.budget.memory_limit().min(MAX_PART_BYTES);
        reply.set_limit(max_bytes);
        let (keyspace, search, name) = (&mut self.keyspace, &mut self.search, job.command.spec.name);
        let mut ctx = Ctx::new(keyspace, search, 0, args, &mut reply, &self.config, &self.budget, name);
        ctx.key_filter = key_filter.as_ref();
        let progress = loop {
            let progress = step_job(job.handler, &mut job.run, &mut ctx, self.time.now.mono());
            self.time.refresh();
            let is_slice_over = pacing == Pacing::Sliced && self.time.now.mono_ns >= deadline_ns;
            if !matches!(progress, Ok(Progress::Pending)) || is_slice_over {
                break progress;
            }
        };
        let propagate = ctx.propagate;
        if self.keyspace.changes.dirty != dirty && self.keyspace.is_propagating() {
            self.repl_stream.propagate(&mut self.keyspace.changes, 0, job.command, args, propagate);
        }
        match (self.budget.take_exceeded(), progress?) {
            (Some(limit), _) => Err(limit.into()),
            _ if reply.is_full() || reply.shared_bytes() > max_bytes => Err(Exceeded::Memory.into()),
            (None, Progress::Done) => Ok(Some(reply.take().into())),
            (None, Progress::Pending) => {
                job.run.iter_mut().for_each(|run| run.allocated_bytes += self.budget.allocated_bytes());
                Ok(None)
            }
        }
    }

    /// Returns the filter for the keys in `scope`, or `None` if all keys on this node are in `scope`.
    fn key_filter(&self, scope: &Scope) -> Option<KeyFilter> {
        let db = self.keyspace.db(0);
        let mut covered = match scope {
            Scope::Imported { covered, .. } => covered.clone(),
            _ if slots_in(scope.slots()).map(|slot| db.slot_len(slot)).sum::<usize>() == db.len() => {
                return None;
            }
            _ => Vec::new(),
        };
        covered.sort_unstable();
        let mut is_in_scope = vec![false; usize::from(SLOTS)];
        slots_in(scope.slots()).for_each(|slot| is_in_scope[usize::from(slot)] = true);
        Some(Rc::new(move |key: &[u8]| {
            is_in_scope[usize::from(key_slot(key))]
                && covered.binary_search_by(|other| other.0.as_slice().cmp(key)).is_err()
        }))
    }

    /// Called right after a read. Returns the offset that must be committed before the result may be sent.
    /// Waiting for that commit makes the read linearizable. The rules are the same as for a client's reply;
    /// see [`Server::hold_reply_without_lease`].
    fn offset_that_confirms_read(&mut self) -> ReplOffset {
        if self.config.cluster_write_acks != WriteAcks::Quorum {
            return ReplOffset::default();
        }
        let now_us = self.time.clock.boot_time_us();
        if !self.cluster.as_ref().is_some_and(|cluster| cluster.has_valid_lease(now_us)) {
            self.append_lease_probe();
        }
        self.repl_stream.end_offset()
    }

    fn send_or_hold(&mut self, part: HeldPart) {
        if self.cluster.as_ref().and_then(|cluster| cluster.shard.term()) != part.term {
            self.refuse_request(part.requester, Refusal::NotPrimary);
        } else if self.repl_stream.durable_offset() >= part.offset {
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
        return run.task.step(ctx);
    };
    ctx.budget.reserve(run.allocated_bytes)?;
    if run.take_timeout(now) {
        return run.task.on_timeout(ctx);
    }
    run.task.step(ctx)
}
