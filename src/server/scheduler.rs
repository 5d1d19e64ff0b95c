//! The background work of each event-loop iteration, like `beforeSleep` in Redis. One table, [`JOBS`],
//! determines both what runs and how long the event loop may sleep. Jobs with a fixed period are in `cron`.
//!
//! Each iteration has one time budget, which is divided equally among the sliced jobs that have work. A job
//! that overruns its deadline does not shorten the slices of the others, so no job can starve.

use super::Server;
use super::persistence::snapshot;
use aikv_sys::clock::MonoMs;

/// Default length of a time slice. Another client's request can be delayed by up to two slices: if it arrives
/// during one slice, its reply is sent after the next slice.
pub(super) const SLICE_NS: u64 = 400_000;
/// If iterations are long, the budget grows from one slice to this fraction of an iteration.
pub(super) const BUSY_SHARE_DIVISOR: u64 = 4;
/// The limit of that growth.
const MAX_BUDGET_NS: u64 = 1_000_000;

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

    fn now_if(has_work: bool, otherwise: Due) -> Due {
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
    /// The job does at least one step, and continues until the given monotonic time in nanoseconds.
    Sliced(fn(&mut Server, u64)),
    /// The job is outside the budget, because its work cannot wait or has a limit of its own.
    Whole(fn(&mut Server)),
}

struct Job {
    /// Uses only the cached time, so that an idle iteration does not read the clock.
    next_due: fn(&Server) -> Due,
    run: Run,
    /// The dataset must not change while a busy script is suspended.
    waits_for_script: bool,
}

impl Job {
    const fn new(run: Run, next_due: fn(&Server) -> Due) -> Job {
        Job { next_due, run, waits_for_script: true }
    }

    const fn even_during_script(run: Run, next_due: fn(&Server) -> Due) -> Job {
        Job { next_due, run, waits_for_script: false }
    }

    #[inline]
    fn due(&self, server: &Server) -> Due {
        let must_wait = self.waits_for_script && server.scripting.is_suspended();
        if must_wait { Due::Never } else { (self.next_due)(server) }
    }
}

/// The jobs in the order in which they run. Jobs that can write must precede `flush_propagated`.
const JOBS: &[Job] = &[
    Job::even_during_script(Run::Sliced(Server::continue_busy_script), |s| {
        Due::now_if(s.scripting.is_suspended(), Due::Never)
    }),
    // Limited by `active-defrag-cycle-min` and `active-defrag-cycle-max`.
    Job::new(Run::Whole(Server::defragment), |s| {
        match s.memory.defrag.next_slice_in_ms(s.time.now.mono_ns, s.config.hz) {
            _ if s.config.debug.pause_cron || s.lifecycle.is_exiting() => Due::Never,
            Some(ms) => Due::WithinMs(ms),
            None if s.config.activedefrag => Due::POLLED,
            None => Due::Never,
        }
    }),
    Job::new(Run::Sliced(Server::scan_big_keys), |s| {
        Due::now_if(s.memory.big_keys.is_due() && s.load.is_none(), Due::Never)
    }),
    Job::new(Run::Sliced(Server::step_load), |s| {
        s.load.as_ref().map_or(Due::Never, |load| Due::now_if(!load.needs_input(), Due::POLLED))
    }),
    Job::new(Run::Whole(Server::handle_blocked_timeouts), |s| {
        Due::at(s.blocked.next_deadline(), s.time.now.mono())
    }),
    Job::new(Run::Whole(Server::end_expired_pauses), |s| {
        Due::at(s.lifecycle.current_pause().map(|pause| pause.until), s.time.now.mono())
    }),
    Job::new(Run::Sliced(Server::resume_next_task), |s| Due::now_if(!s.tasks.is_empty(), Due::Never)),
    Job::new(Run::Sliced(Server::advance_large_reads), Server::large_reads_due),
    Job::new(Run::Sliced(Server::advance_fan_out), |s| match s.cluster.fan_out() {
        fan_out if fan_out.is_idle() => Due::Never,
        fan_out if fan_out.has_urgent_work() => Due::Now,
        fan_out => Due::WithinMs(Due::at(fan_out.next_deadline(), s.time.now.mono()).sleep_ms()),
    }),
    // The indexes are not notified of each loaded key. They scan the keys after the load has finished.
    Job::new(Run::Sliced(Server::run_index_slice), |s| {
        Due::now_if(s.search.has_background_work() && !s.is_loading(), Due::Never)
    }),
    Job::new(Run::Sliced(Server::advance_cold_values), |s| {
        if s.keyspace.uses_cold_values() { s.cold_values_due() } else { Due::Never }
    }),
    // Limited by `maxmemory-eviction-tenacity`.
    Job::new(Run::Whole(|s| _ = s.perform_evictions()), |s| {
        Due::now_if(s.memory.eviction.is_evicting() && !s.keyspace.can_make_room(), Due::Never)
    }),
    // Limited by a number of keys.
    Job::new(Run::Whole(|s| s.cron.scheduler.has_expired_keys = s.active_expire_cycle()), |s| {
        let after = |at_ms: i64| Due::AfterMs((at_ms - s.time.now.wall_ms).max(0) as u64);
        s.keyspace.next_expiry_ms().map_or(Due::Never, after)
    }),
    Job::even_during_script(Run::Whole(Server::broadcast_invalidations), |_| Due::POLLED),
    Job::even_during_script(Run::Whole(Server::evict_clients), |s| {
        Due::now_if(s.clients.has_work(), Due::POLLED)
    }),
    Job::even_during_script(Run::Whole(Server::flush_propagated), |s| {
        let is_exporting = s.cluster.node().is_some_and(|node| node.slot_migrations.has_work());
        let is_serializing = s.cluster.node().is_some_and(|node| node.slot_migrations.is_serializing());
        let idle = if is_serializing { Due::WithinMs(1) } else { Due::POLLED };
        Due::now_if(s.persistence.aof.is_delaying_batch() || is_exporting, idle)
    }),
    Job::even_during_script(Run::Whole(Server::feed_replicas), |s| {
        Due::now_if(!s.replication.replicas.is_empty() && s.has_pending_replica_output(), Due::POLLED)
    }),
    Job::even_during_script(Run::Sliced(Server::advance_snapshot), |s| {
        snapshot::next_due(&s.keyspace, &s.config)
    }),
];

/// The state that the background jobs keep between iterations.
#[derive(Default)]
pub(super) struct Scheduler {
    last_iteration_ns: u64,
    has_expired_keys: bool,
}

impl Scheduler {
    pub(super) fn record_iteration(&mut self, duration_ns: u64) {
        self.last_iteration_ns = duration_ns;
    }

    fn budget_ns(&self, slice_ns: u64) -> u64 {
        (self.last_iteration_ns / BUSY_SHARE_DIVISOR).clamp(slice_ns, MAX_BUDGET_NS)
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
        let mut share_ns = None;
        for job in jobs {
            match (job.due(self), &job.run) {
                (Due::Never | Due::AfterMs(1..), _) => {}
                (_, Run::Whole(run)) => run(self),
                (due, Run::Sliced(run)) => {
                    let share_ns = *share_ns.get_or_insert_with(|| {
                        let sliced = jobs.iter().filter(|job| matches!(job.run, Run::Sliced(_)));
                        let busy = sliced.filter(|job| job.due(self).sleep_ms() == 0).count();
                        self.cron.scheduler.budget_ns(self.tasks.slice_ns()) / busy.max(1) as u64
                    });
                    // A job that only polls is not worth a clock read.
                    let now_ns =
                        if due.sleep_ms() == 0 { self.time.clock.mono_ns() } else { self.time.now.mono_ns };
                    run(self, now_ns + share_ns);
                }
            }
        }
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

    const GREEDY: Job =
        Job::new(Run::Sliced(|s, end_ns| s.time.clock.advance(end_ns - s.time.clock.mono_ns())), |_| {
            Due::Now
        });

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
        for (iteration_ns, budget_ns) in [(0, SLICE_NS), (3_000_000, 750_000), (u64::MAX, MAX_BUDGET_NS)] {
            server.cron.scheduler.record_iteration(iteration_ns);
            let later = Job::new(Run::Sliced(|_, _| panic!("not due")), |_| Due::AfterMs(1));
            assert_eq!(elapsed_ns(&mut server, &[GREEDY]), budget_ns);
            assert_eq!(elapsed_ns(&mut server, &[GREEDY, later, GREEDY]), budget_ns);
        }
    }

    #[test]
    fn job_keeps_its_share_after_another_job_overruns() {
        let slow = Job::new(Run::Sliced(|s, _| s.time.clock.advance(9 * SLICE_NS)), |_| Due::Now);
        assert_eq!(elapsed_ns(&mut new_server(), &[slow, GREEDY]), 9 * SLICE_NS + SLICE_NS / 2);
    }

    #[test]
    fn idle_server_runs_no_sliced_job_and_sleeps_until_cron() {
        let mut server = new_server();
        server.memory.eviction.schedule_eviction();
        assert_eq!((server.has_urgent_work(), server.sleep_ms()), (true, 0));
        server.before_sleep();
        assert_eq!((server.has_urgent_work(), server.sleep_ms()), (false, 100));
        assert!(JOBS.iter().all(|job| matches!(job.run, Run::Whole(_)) || job.due(&server) == Due::Never));
    }
}
