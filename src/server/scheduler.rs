//! The background work of each event-loop iteration, like `beforeSleep` in Redis. One table, [`JOBS`],
//! determines both what runs and how long the event loop may sleep. Jobs with a fixed period are in `cron`.
//!
//! **Work that requests create gets as much time as the iteration's requests took.** A fixed amount per
//! iteration would fall behind when iterations get long. The jobs that have work divide that time equally.
//! Each of them does at least one step, and an overrun does not shorten the shares of the others, so no job
//! can starve. Work outside the table gets its share from [`Server::proportional_deadline_ns`].

use super::Server;
use aikv_sys::alloc::thresholds::MIN_INTERVAL_MS;
use aikv_sys::clock::MonoMs;

/// Default length of a time slice. Another client's request can be delayed by up to two slices: if it arrives
/// during one slice, its reply is sent after the next slice.
pub(super) const SLICE_NS: u64 = 400_000;
/// If iterations are long, the slice grows to this fraction of an iteration.
const BUSY_SHARE_DIVISOR: u64 = 4;
/// The longest time slice, however long the iterations are.
const MAX_SLICE_NS: u64 = 1_000_000;
/// An iteration that takes more than this is long. After a single long iteration, as for a slow command, the
/// jobs get no more time than this, so that they do not double the stall. It is the limit of the expiry cycle
/// in Redis.
const LONG_ITERATION_NS: u64 = 25_000_000;
/// Long iterations that follow each other within this time are sustained traffic, with which the jobs must
/// keep up.
const SUSTAINED_WINDOW_NS: u64 = 1_000_000_000;

/// When a job must run next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Due {
    /// The job has nothing to do.
    Never,
    /// The job has work that waits for neither a timer nor an event.
    Now,
    /// The job runs once this many milliseconds have passed.
    AfterMs(u64),
    /// The job runs in every iteration, and the next iteration must start within this many milliseconds.
    WithinMs(u64),
}

impl Due {
    /// The job runs in every iteration, but does not wake the event loop.
    pub(super) const POLLED: Due = Due::WithinMs(u64::MAX);

    pub(super) fn now_if(has_work: bool, otherwise: Due) -> Due {
        if has_work { Due::Now } else { otherwise }
    }

    fn at(time: Option<MonoMs>, now: MonoMs) -> Due {
        time.map_or(Due::Never, |time| Due::AfterMs(time.ms_since(now)))
    }

    fn sleep_ms(self) -> u64 {
        match self {
            Due::Never => u64::MAX,
            Due::Now => 0,
            Due::AfterMs(ms) | Due::WithinMs(ms) => ms,
        }
    }
}

/// How the work of a job is limited.
enum Run {
    /// The job does at least one step, and continues until the given monotonic time in nanoseconds. It gets
    /// its share of one slice, which suits only work that does not grow with the requests.
    Sliced(fn(&mut Server, u64)),
    /// Like `Sliced`, but the job may run for as long as its share of the time that this iteration's requests
    /// took. It thus keeps up with the work that they create.
    Proportional(fn(&mut Server, u64)),
    /// Like `Proportional`, for a job that works in steps of a fixed size. The scheduler repeats the step
    /// until the job is done or its time is over. The argument is that deadline.
    Repeated(fn(&mut Server, u64)),
    /// The job gets no deadline, because its work cannot wait or has a limit of its own.
    Unbudgeted(fn(&mut Server)),
}

struct Job {
    /// Returns when the job must run. Must use only the cached time, so that an idle iteration does not read
    /// the clock.
    next_due: fn(&Server) -> Due,
    run: Run,
    during_script: DuringScript,
}

/// The behavior of a job while a busy script is suspended.
#[derive(PartialEq, Eq)]
enum DuringScript {
    /// The job does not run, because it could change the dataset in the middle of the script.
    Waits,
    Runs,
}

impl Job {
    #[inline]
    fn due(&self, server: &Server) -> Due {
        let must_wait = self.during_script == DuringScript::Waits && server.scripting.is_suspended();
        if must_wait { Due::Never } else { (self.next_due)(server) }
    }

    fn has_work(&self, server: &Server) -> bool {
        self.due(server).sleep_ms() == 0
    }
}

/// The jobs in the order in which they run. Jobs that can write must precede [`PROPAGATION`].
const JOBS: &[Job] = &[
    BUSY_SCRIPT,
    DEFRAG,
    BIG_KEY_SCAN,
    LOAD,
    STANDBY_COPY,
    BLOCKED_TIMEOUTS,
    PAUSE_TIMEOUTS,
    TASKS,
    READ_ROUNDS,
    LARGE_READS,
    FAN_OUT,
    INDEXING,
    COLD_VALUES,
    EVICTION,
    EXPIRY,
    INVALIDATIONS,
    MEMORY_GUARD,
    CLIENT_EVICTION,
    PROPAGATION,
    FSYNC_REPORT,
    REPLICA_OUTPUT,
    SNAPSHOT,
];

/// Continues a script that has exceeded `busy-reply-threshold`. The job is not proportional, because the
/// seconds that the script has already run would count as request time, and delay SCRIPT KILL by as much
/// again.
const BUSY_SCRIPT: Job = Job {
    run: Run::Sliced(Server::continue_busy_script),
    next_due: |s| Due::now_if(s.scripting.is_suspended(), Due::Never),
    during_script: DuringScript::Runs,
};
/// Defragmentation limits its own CPU time, by `active-defrag-cycle-min` and `active-defrag-cycle-max` or as
/// the memory guard demands.
const DEFRAG: Job = Job {
    run: Run::Unbudgeted(Server::defragment),
    next_due: defrag_due,
    during_script: DuringScript::Waits,
};
/// A fixed slice is enough to find the big keys. A slow scan leaves no backlog, because the next one starts
/// only when it has ended.
const BIG_KEY_SCAN: Job = Job {
    run: Run::Sliced(Server::scan_big_keys),
    next_due: |s| Due::now_if(s.memory.big_keys.is_due() && s.load.is_none(), Due::Never),
    during_script: DuringScript::Waits,
};
const LOAD: Job = Job {
    run: Run::Repeated(|s, _| s.step_load(s.time.clock.mono_ns() + SLICE_NS)),
    next_due: |s| s.load.as_ref().map_or(Due::Never, |load| Due::now_if(!load.needs_input(), Due::POLLED)),
    during_script: DuringScript::Waits,
};
const STANDBY_COPY: Job = Job {
    run: Run::Repeated(|s, _| s.continue_full_copy()),
    next_due: Server::full_copy_due,
    during_script: DuringScript::Waits,
};
const BLOCKED_TIMEOUTS: Job = Job {
    run: Run::Unbudgeted(Server::handle_blocked_timeouts),
    next_due: |s| {
        Due::now_if(s.can_run_postponed_retries(), Due::at(s.blocked.next_deadline(), s.time.now.mono()))
    },
    during_script: DuringScript::Waits,
};
const PAUSE_TIMEOUTS: Job = Job {
    run: Run::Unbudgeted(Server::end_expired_pauses),
    next_due: |s| Due::at(s.lifecycle.current_pause().map(|pause| pause.until), s.time.now.mono()),
    during_script: DuringScript::Waits,
};
const TASKS: Job = Job {
    run: Run::Proportional(Server::resume_next_task),
    next_due: |s| Due::now_if(!s.tasks.is_empty(), Due::Never),
    during_script: DuringScript::Waits,
};
const READ_ROUNDS: Job = Job {
    run: Run::Unbudgeted(Server::advance_read_rounds),
    next_due: Server::read_rounds_due,
    during_script: DuringScript::Runs,
};
/// Large reads can continue during a busy script, because each sees the data as of its own start.
const LARGE_READS: Job = Job {
    run: Run::Proportional(Server::advance_large_reads),
    next_due: Server::large_reads_due,
    during_script: DuringScript::Runs,
};
const FAN_OUT: Job = Job {
    run: Run::Proportional(Server::advance_fan_out),
    next_due: fan_out_due,
    during_script: DuringScript::Waits,
};
/// The indexes are not notified of each loaded key. They scan the keys after the load has finished.
const INDEXING: Job = Job {
    run: Run::Proportional(Server::run_index_slice),
    next_due: |s| Due::now_if(s.search.has_background_work() && !s.is_loading(), Due::Never),
    during_script: DuringScript::Waits,
};
const COLD_VALUES: Job = Job {
    run: Run::Proportional(|s, deadline_ns| s.cold_values().advance(deadline_ns)),
    next_due: |s| if s.keyspace.uses_cold_values() { s.cold_values_due() } else { Due::Never },
    during_script: DuringScript::Waits,
};
/// Continues an eviction that a command has started, but could not finish within
/// `maxmemory-eviction-tenacity`.
const EVICTION: Job = Job {
    run: Run::Proportional(Server::continue_evictions),
    next_due: |s| {
        Due::now_if(s.memory.eviction.is_evicting() && !s.keyspace.can_free_by_freezing(), Due::Never)
    },
    during_script: DuringScript::Waits,
};
const EXPIRY: Job = Job {
    run: Run::Repeated(|s, end_ns| s.cron.scheduler.has_expired_keys = s.active_expire_cycle(end_ns)),
    next_due: expiry_due,
    during_script: DuringScript::Waits,
};
const INVALIDATIONS: Job = Job {
    run: Run::Unbudgeted(|s| s.notifier().broadcast_invalidations()),
    next_due: |_| Due::POLLED,
    during_script: DuringScript::Runs,
};
const MEMORY_GUARD: Job = Job {
    run: Run::Unbudgeted(|server| server.with_guard(|guard| guard.poll())),
    next_due: memory_guard_due,
    during_script: DuringScript::Runs,
};
const CLIENT_EVICTION: Job = Job {
    run: Run::Unbudgeted(Server::evict_clients),
    next_due: |s| Due::now_if(s.clients.has_work(), Due::POLLED),
    during_script: DuringScript::Runs,
};
const PROPAGATION: Job = Job {
    run: Run::Unbudgeted(Server::flush_propagated),
    next_due: propagation_due,
    during_script: DuringScript::Runs,
};
const FSYNC_REPORT: Job = Job {
    run: Run::Unbudgeted(|s| s.with_primary_conn(|conn| conn.send_ack_to_primary())),
    next_due: |s| Due::now_if(s.acks().has_unreported_fsync(), Due::Never),
    during_script: DuringScript::Runs,
};
const REPLICA_OUTPUT: Job = Job {
    run: Run::Unbudgeted(Server::feed_replicas),
    next_due: |s| {
        Due::now_if(!s.replication.replicas.is_empty() && s.replica_output().is_pending(), Due::POLLED)
    },
    during_script: DuringScript::Runs,
};
const SNAPSHOT: Job = Job {
    run: Run::Proportional(|s, deadline_ns| s.with_snapshot_scan(|scan| scan.advance(deadline_ns))),
    next_due: |s| if s.keyspace.has_readers() { s.snapshot_due() } else { Due::Never },
    during_script: DuringScript::Runs,
};

fn defrag_due(s: &Server) -> Due {
    match s.memory.defrag.next_slice_in_ms(s.time.now.mono_ns, s.config.hz) {
        _ if s.config.debug.pause_cron || s.lifecycle.is_exiting() => Due::Never,
        Some(ms) => Due::WithinMs(ms),
        None if s.memory.defrag.needs_polling(&s.config) => Due::POLLED,
        None => Due::Never,
    }
}

/// An idle server does not grow, so it need not wake up for a measurement unless requests wait.
fn memory_guard_due(s: &Server) -> Due {
    if s.memory.guard.is_due(s.time.now.mono_ns) {
        Due::now_if(s.memory.guard.is_waiting(), Due::POLLED)
    } else if s.memory.guard.is_waiting() {
        Due::AfterMs(MIN_INTERVAL_MS)
    } else {
        Due::Never
    }
}

fn fan_out_due(s: &Server) -> Due {
    match s.cluster.fan_out() {
        fan_out if fan_out.is_idle() => Due::Never,
        fan_out if fan_out.has_urgent_work() => Due::Now,
        fan_out => Due::WithinMs(Due::at(fan_out.next_deadline(), s.time.now.mono()).sleep_ms()),
    }
}

fn expiry_due(s: &Server) -> Due {
    let after = |at_ms: i64| Due::AfterMs((at_ms - s.time.now.wall_ms).max(0) as u64);
    s.keyspace.next_expiry_ms().map_or(Due::Never, after)
}

fn propagation_due(s: &Server) -> Due {
    let is_exporting = s.cluster.migrations().is_some_and(|running| running.has_work());
    let is_serializing = s.cluster.migrations().is_some_and(|running| running.is_serializing());
    let is_timed = is_serializing || s.persistence.aof.batch_deadline_ns().is_some();
    Due::now_if(is_exporting, if is_timed { Due::WithinMs(1) } else { Due::POLLED })
}

/// The state that the background jobs keep between iterations.
#[derive(Default)]
pub(super) struct Scheduler {
    iteration_start_ns: u64,
    /// The part of this iteration that background work has taken. The rest counts as the requests' time.
    background_ns: u64,
    last_iteration_ns: u64,
    /// The end of the [`SUSTAINED_WINDOW_NS`] after the last long iteration.
    sustained_until_ns: u64,
    has_expired_keys: bool,
}

impl Scheduler {
    pub(super) fn begin_iteration(&mut self, now_ns: u64) {
        (self.iteration_start_ns, self.background_ns) = (now_ns, 0);
    }

    pub(super) fn iteration_start_ns(&self) -> u64 {
        self.iteration_start_ns
    }

    pub(super) fn record_iteration(&mut self, duration_ns: u64) {
        self.last_iteration_ns = duration_ns;
        if duration_ns > LONG_ITERATION_NS {
            self.sustained_until_ns = self.iteration_start_ns + duration_ns + SUSTAINED_WINDOW_NS;
        }
    }

    /// Keeps background work from counting as the time of requests.
    pub(super) fn record_background(&mut self, duration_ns: u64) {
        self.background_ns += duration_ns;
    }

    fn requests_ns(&self, now_ns: u64) -> u64 {
        self.background_budget_ns(now_ns.saturating_sub(self.iteration_start_ns + self.background_ns))
    }

    /// Returns the time that background work gets for requests that have taken `taken_ns`.
    pub(super) fn background_budget_ns(&self, taken_ns: u64) -> u64 {
        if self.iteration_start_ns < self.sustained_until_ns {
            taken_ns
        } else {
            taken_ns.min(LONG_ITERATION_NS)
        }
    }

    fn slice_ns(&self, min_ns: u64) -> u64 {
        (self.last_iteration_ns / BUSY_SHARE_DIVISOR).clamp(min_ns, MAX_SLICE_NS)
    }
}

impl Server {
    /// Runs the background jobs that are due. Returns true if expired keys remain for the next iteration.
    pub fn before_sleep(&mut self) -> bool {
        self.run_due_jobs(JOBS);
        std::mem::take(&mut self.cron.scheduler.has_expired_keys)
    }

    #[inline]
    fn run_due_jobs(&mut self, jobs: &[Job]) {
        let requests_ns = self.cron.scheduler.requests_ns(self.time.now.mono_ns);
        let mut busy_jobs = None;
        for job in jobs {
            match (job.due(self), &job.run) {
                (Due::Never | Due::AfterMs(1..), _) => {}
                (_, Run::Unbudgeted(run)) => run(self),
                _ => {
                    let busy_jobs = *busy_jobs.get_or_insert_with(|| self.count_busy_jobs(jobs).max(1));
                    let slice_ns = self.cron.scheduler.slice_ns(self.tasks.slice_ns());
                    self.run_share(job, slice_ns / busy_jobs, requests_ns / busy_jobs);
                }
            }
        }
    }

    fn count_busy_jobs(&self, jobs: &[Job]) -> u64 {
        jobs.iter().filter(|job| !matches!(job.run, Run::Unbudgeted(_)) && job.has_work(self)).count() as u64
    }

    /// Runs a job with its shares of the slice and of the requests' time.
    fn run_share(&mut self, job: &Job, slice_ns: u64, requests_ns: u64) {
        // A job that only polls is not worth two clock reads.
        let is_timed = job.has_work(self);
        let start_ns = if is_timed { self.time.clock.mono_ns() } else { self.time.now.mono_ns };
        match job.run {
            Run::Unbudgeted(run) => run(self),
            Run::Sliced(run) => run(self, start_ns + slice_ns),
            Run::Proportional(run) => run(self, start_ns + slice_ns.max(requests_ns)),
            Run::Repeated(step) => {
                step(self, start_ns + requests_ns);
                while job.has_work(self) && self.time.clock.mono_ns() < start_ns + requests_ns {
                    step(self, start_ns + requests_ns);
                }
            }
        }
        if is_timed {
            self.cron.scheduler.record_background(self.time.clock.mono_ns() - start_ns);
        }
    }

    /// Returns a deadline, in monotonic nanoseconds, for background work outside [`JOBS`] that starts now.
    /// The work gets the share that one more proportional job would get. The caller must do one step even if
    /// that share is 0.
    pub(crate) fn proportional_deadline_ns(&self) -> u64 {
        let now_ns = self.time.clock.mono_ns();
        now_ns + self.cron.scheduler.requests_ns(now_ns) / (self.count_busy_jobs(JOBS) + 1)
    }

    /// Returns true if a job has work that waits for neither a timer nor an event.
    pub fn has_urgent_work(&self) -> bool {
        JOBS.iter().any(|job| job.due(self) == Due::Now)
    }

    /// Returns how long the event loop may sleep before a job or the cron is due, in milliseconds.
    pub fn sleep_ms(&self) -> u64 {
        let cron_ms = 1000 / u64::from(self.config.hz.max(1));
        JOBS.iter().map(|job| job.due(self).sleep_ms()).fold(cron_ms, u64::min)
    }

    fn continue_busy_script(&mut self, deadline_ns: u64) {
        self.resume_suspended(deadline_ns);
        // A script in the AOF suspends the load.
        self.check_startup_wait();
        // Run the cron now, because back-to-back busy scripts would otherwise starve it.
        self.run_cron();
        // In a cluster, the tasks that apply the Raft log were deferred while the script ran.
        self.run_apply_tasks();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::background::Background;
    use aikv_sys::clock::Clock;

    const fn job(run: Run, next_due: fn(&Server) -> Due) -> Job {
        Job { run, next_due, during_script: DuringScript::Waits }
    }

    const GREEDY: Job =
        job(Run::Sliced(|s, end_ns| s.time.clock.advance(end_ns - s.time.clock.mono_ns())), |_| Due::Now);

    fn new_server() -> Server {
        Server::new(Default::default(), Clock::fake(1_000_000), 1, Background::inline()).unwrap()
    }

    fn elapsed_ns(server: &mut Server, jobs: &[Job]) -> u64 {
        let start_ns = server.time.clock.mono_ns();
        server.run_due_jobs(jobs);
        server.time.clock.mono_ns() - start_ns
    }

    #[test]
    fn due_jobs_share_one_budget_that_grows_with_long_iterations() {
        let mut server = new_server();
        for (iteration_ns, budget_ns) in [(0, SLICE_NS), (3_000_000, 750_000), (1_000_000_000, MAX_SLICE_NS)]
        {
            server.cron.scheduler.record_iteration(iteration_ns);
            let later = job(Run::Sliced(|_, _| panic!("not due")), |_| Due::AfterMs(1));
            assert_eq!(elapsed_ns(&mut server, &[GREEDY]), budget_ns);
            assert_eq!(elapsed_ns(&mut server, &[GREEDY, later, GREEDY]), budget_ns);
        }
    }

    /// Starts an iteration whose requests take `requests_ns`.
    fn serve_requests(server: &mut Server, requests_ns: u64) {
        server.begin_iteration();
        server.time.clock.advance(requests_ns);
        server.time.refresh();
    }

    #[test]
    fn jobs_that_keep_up_share_as_much_time_as_the_requests_took() {
        const STEP_NS: u64 = 100_000;
        let mut server = new_server();
        let Run::Sliced(greedy) = GREEDY.run else { unreachable!() };
        let proportional = || job(Run::Proportional(greedy), |_| Due::Now);
        let repeated = || job(Run::Repeated(|s, _| s.time.clock.advance(STEP_NS)), |_| Due::Now);
        for (jobs, min_ns) in [
            (vec![proportional()], SLICE_NS),
            (vec![repeated()], STEP_NS),
            (vec![proportional(), repeated()], SLICE_NS / 2 + STEP_NS),
        ] {
            for requests_ns in [0, 9_000_000, LONG_ITERATION_NS] {
                serve_requests(&mut server, requests_ns);
                assert_eq!(elapsed_ns(&mut server, &jobs), requests_ns.max(min_ns));
                let share_ns = server.proportional_deadline_ns() - server.time.clock.mono_ns();
                assert_eq!(share_ns, requests_ns, "the time of jobs is not that of requests");
            }
        }
        serve_requests(&mut server, 9_000_000);
        assert_eq!(elapsed_ns(&mut server, &[GREEDY]), SLICE_NS);
    }

    #[test]
    fn long_iteration_earns_its_full_share_only_soon_after_another() {
        const REQUESTS_NS: u64 = 2_000_000_000;
        let mut server = new_server();
        for (pause_ns, share_ns) in [
            (0, LONG_ITERATION_NS),
            (SUSTAINED_WINDOW_NS / 2, REQUESTS_NS),
            (SUSTAINED_WINDOW_NS, LONG_ITERATION_NS),
        ] {
            server.time.clock.advance(pause_ns);
            serve_requests(&mut server, REQUESTS_NS);
            assert_eq!(server.proportional_deadline_ns() - server.time.clock.mono_ns(), share_ns);
            server.cron.scheduler.record_iteration(REQUESTS_NS);
        }
    }

    #[test]
    fn expiry_takes_one_step_when_idle_and_keeps_up_with_long_iterations() {
        let mut server = crate::testing::TestServer::new(Default::default());
        let client = server.connect();
        let fill = "for i=1,5000 do redis.call('set',i,1,'px',5) redis.call('hset','h',i,1) \
            redis.call('hpexpire','h',5,'fields',1,i) end";
        server.request(client, &format!("EVAL \"{fill}\" 0"));
        server.advance_ms(10);
        serve_requests(&mut server, 0);
        server.before_sleep();
        assert!((4500..5001).contains(&server.keyspace.db(0).len()));
        serve_requests(&mut server, 50_000_000);
        server.before_sleep();
        assert!(server.keyspace.db(0).is_empty());
    }

    #[test]
    fn job_keeps_its_share_after_another_job_overruns() {
        let slow = job(Run::Sliced(|s, _| s.time.clock.advance(9 * SLICE_NS)), |_| Due::Now);
        assert_eq!(elapsed_ns(&mut new_server(), &[slow, GREEDY]), 9 * SLICE_NS + SLICE_NS / 2);
    }

    #[test]
    fn idle_server_runs_no_sliced_job_and_sleeps_until_cron() {
        let mut server = new_server();
        server.memory.eviction.schedule_eviction();
        assert_eq!((server.has_urgent_work(), server.sleep_ms()), (true, 0));
        server.before_sleep();
        assert_eq!((server.has_urgent_work(), server.sleep_ms()), (false, 100));
        assert!(
            JOBS.iter().all(|job| matches!(job.run, Run::Unbudgeted(_)) || job.due(&server) == Due::Never)
        );
    }
}
