//! Runs a scenario on one deployment, and reduces what the clients saw to a [`Measurement`].

use crate::actors::{Actor, BALANCES, Habit, KEY_BYTES, NO_SNAPSHOT, Node, Role};
use crate::clients::{ActorClient, Exchange, Record};
use crate::disturbances::Effect;
use crate::memory::{Memory, MemoryGauge};
use crate::requests::Endpoint;
use crate::scenario::Scenario;
use crate::servers::{Deployment, Server, eventually};
use aikv_testkit::Reply;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

/// The time that a server gets to recover from a disturbance.
const RECOVERY_TIME: Duration = Duration::from_millis(700);

/// Above this number of elements, DEBUG DIGEST would take longer than the run.
const MAX_DIGEST_LEN: usize = 200_000;

/// The INFO fields that count the snapshots that have started.
const SNAPSHOT_COUNTERS: &[&str] = &["rdb_saves", "aof_rewrites", "sync_full", "rdb_bgsave_in_progress"];

#[derive(Serialize, Deserialize)]
pub struct ActorMeasurement {
    pub name: String,
    pub role: Role,
    pub batches: usize,
    /// Replies per second, from the start until the last reply.
    pub rate: f64,
    /// Replies per second before the disturbances, and after the time for recovery.
    pub rate_before: f64,
    pub rate_after: f64,
    pub batches_before: usize,
    /// The longest time from a batch to its last reply, without the deliberate pauses.
    pub longest_wait_ms: f64,
    /// The share of the reads after the recovery that found their key, and that may have read the disk.
    pub hit_percent: f64,
    pub disk_percent: f64,
    pub errors: BTreeSet<String>,
    pub closes: usize,
    pub timeouts: usize,
    /// The writes that are missing from the actor's counter. Negative if the counter is too high.
    pub lost_writes: i64,
}

/// The raw result of one side. The checks use nothing else.
#[derive(Serialize, Deserialize)]
pub struct Measurement {
    pub program: String,
    pub is_cluster: bool,
    pub has_cold_values: bool,
    #[serde(default)]
    pub has_container: bool,
    pub was_disturbed: bool,
    pub had_slow_disk: bool,
    pub actors: Vec<ActorMeasurement>,
    /// The RSS of each server. The primary of a standalone deployment is first.
    pub memory: Vec<Memory>,
    /// The part of the replication stream that the replica had not applied at the end.
    pub replica_lag_mb: u64,
    /// 0 if there is no limit.
    pub maxmemory_mb: u64,
    /// The memory above `maxmemory` that the primary still used after the run.
    pub overfill_mb: u64,
    /// The share of the free memory that the filler's accepted keys take. 0 unless the policy is
    /// `noeviction`.
    #[serde(default)]
    pub filled_share: f64,
    pub evicted_keys: u64,
    /// A lower bound for the expired keys that were still stored when the load ended.
    pub overdue_keys: u64,
    /// True if a server has started a snapshot.
    pub took_snapshot: bool,
    pub evicted_dataset: bool,
    pub full_resyncs: u64,
    /// The full resyncs that the scenario caused on purpose.
    pub forced_resyncs: u64,
    /// Set if the servers did not end up with the same data.
    pub divergence: Option<String>,
    pub crash: Option<String>,
    /// The sum of the [`BALANCES`] after the run.
    #[serde(default)]
    pub imbalance: i64,
}

impl Measurement {
    /// Returns true if the deployment cannot be used for another run.
    pub fn is_damaged(&self) -> bool {
        let has_timeout = self.actors.iter().any(|actor| actor.timeouts > 0);
        has_timeout || self.evicted_dataset || self.divergence.is_some() || self.crash.is_some()
    }

    pub fn unforced_resyncs(&self) -> u64 {
        self.full_resyncs.saturating_sub(self.forced_resyncs)
    }
}

/// The phases of a run.
struct Timeline {
    before: Range<Instant>,
    pauses: Vec<Range<Instant>>,
    /// Equal to `before` in a run without disturbances.
    after: Range<Instant>,
    tier_reads_after: u64,
    /// The keys that the primary has expired or evicted, counted just after the last phase.
    removed_keys: u64,
}

/// Runs the actors for `phase` before the disturbances, and again after them. The dataset must be loaded.
pub fn measure(deployment: &mut Deployment<'_>, scenario: &Scenario, phase: Duration) -> Measurement {
    prepare(deployment, scenario);
    let sum =
        |deployment: &Deployment<'_>, fields: &[&str]| deployment.server(Node::Primary).info_sum(fields);
    let (snapshots, resyncs) = (count_snapshots(deployment), sum(deployment, &["sync_full"]));
    let evicted_keys = sum(deployment, &["evicted_keys"]);
    let gauges: Vec<_> = deployment.servers().iter().map(MemoryGauge::start).collect();
    let (timeline, records) = run_actors(deployment, scenario, phase);
    let replica_lag_mb = if scenario.options.has_replica() { replica_lag_mb(deployment) } else { 0 };
    let memory =
        gauges.into_iter().zip(deployment.servers()).map(|(gauge, server)| gauge.finish(server)).collect();
    let crash = deployment.servers_mut().iter_mut().find_map(Server::crash_log);
    let divergence = if crash.is_none() { find_divergence(deployment, scenario) } else { None };
    let stored_len = deployment.data_client().and_then(|mut client| scenario.dataset.stored_len(&mut client));
    let mut actors = vec![];
    for (actor, records) in scenario.actors.iter().zip(&records) {
        actors.push(summarize(actor, records, &timeline, count_lost_writes(deployment, actor, records)));
    }
    let resync_jobs = actors.iter().filter(|actor| actor.name == "full-resync").map(|actor| actor.batches);
    let resync_faults = scenario.disturbances.iter().filter(|fault| fault.kind.name.ends_with("resync"));
    Measurement {
        program: deployment.program().name().to_owned(),
        is_cluster: deployment.is_cluster(),
        has_cold_values: scenario.options.has_cold_values(),
        has_container: deployment.has_container(),
        was_disturbed: !scenario.disturbances.is_empty(),
        had_slow_disk: scenario.parts().contains(&"slow-fsync"),
        forced_resyncs: (resync_jobs.sum::<usize>() + resync_faults.count()) as u64,
        actors,
        memory,
        replica_lag_mb,
        maxmemory_mb: scenario.options.memory_limit.map_or(0, |limit| limit.maxmemory as u64 >> 20),
        overfill_mb: overfill_mb(deployment.server(Node::Primary)),
        filled_share: filled_share(scenario, &records).unwrap_or(0.0),
        evicted_keys: sum(deployment, &["evicted_keys"]).saturating_sub(evicted_keys),
        overdue_keys: count_overdue_keys(scenario, &records, &timeline),
        took_snapshot: count_snapshots(deployment) != snapshots,
        evicted_dataset: stored_len < Some(scenario.dataset.len / 2),
        full_resyncs: sum(deployment, &["sync_full"]).saturating_sub(resyncs),
        divergence,
        crash,
        imbalance: sum_balances(deployment),
    }
}

fn sum_balances(deployment: &Deployment<'_>) -> i64 {
    let server = deployment.server(Node::Primary);
    eventually(|| !server.info().contains("\nloading:1"));
    let balance = |key| match deployment.data_client()?.try_call(&[b"GET", str::as_bytes(key)])? {
        Reply::Text(text) => text.parse::<i64>().ok(),
        _ => None,
    };
    BALANCES.into_iter().filter_map(balance).sum()
}

fn count_snapshots(deployment: &Deployment<'_>) -> u64 {
    deployment.servers().iter().map(|server| server.info_sum(SNAPSHOT_COUNTERS)).sum()
}

fn overfill_mb(server: &Server) -> u64 {
    if server.info_sum(&["maxmemory"]) == 0 {
        return 0;
    }
    // A running snapshot may keep memory that does not count.
    eventually(|| !server.info().contains("_in_progress:1"));
    let allowed = server.info_sum(&["maxmemory", "mem_not_counted_for_evict"]);
    server.info_sum(&["used_memory"]).saturating_sub(allowed) >> 20
}

fn filled_share(scenario: &Scenario, records: &[Vec<Record>]) -> Option<f64> {
    let limit = scenario.options.memory_limit.filter(|limit| limit.policy == "noeviction")?;
    let (filler, records) = scenario.actors.iter().zip(records).find(|(actor, _)| actor.name == "filler")?;
    let keys: usize = records.iter().map(|record| record.acknowledged).sum();
    Some((keys * (filler.value_bytes + KEY_BYTES)) as f64 / limit.free_bytes as f64)
}

/// Returns the actors' keys whose TTL had passed at the end, minus all keys that the server had removed.
fn count_overdue_keys(scenario: &Scenario, records: &[Vec<Record>], timeline: &Timeline) -> u64 {
    let mut due = 0;
    for (actor, records) in scenario.actors.iter().zip(records) {
        let Some(ttl) = actor.ttl else { continue };
        let exchanges = records.iter().flat_map(|record| &record.exchanges);
        let expired = exchanges.filter(|exchange| exchange.replied + ttl < timeline.after.end);
        due += expired.map(|exchange| exchange.hits as u64).sum::<u64>();
    }
    due.saturating_sub(timeline.removed_keys)
}

fn replica_lag_mb(deployment: &Deployment<'_>) -> u64 {
    let offset = |node| deployment.server(node).info_sum(&["master_repl_offset"]);
    offset(Node::Primary).saturating_sub(offset(Node::Replica)) >> 20
}

fn prepare(deployment: &mut Deployment<'_>, scenario: &Scenario) {
    let mut client = deployment.data_client().expect("the server is running");
    client.line("DEL inbox other");
    for actor in &scenario.actors {
        for preload in &actor.preloads {
            preload.send(&mut client, actor.value_bytes);
        }
        if let Some(counter) = &actor.counter {
            client.line(&format!("DEL {counter}"));
        }
    }
    if scenario.options.has_replica() {
        deployment.add_replica();
    }
    for server in deployment.servers() {
        eventually(|| NO_SNAPSHOT.iter().all(|line| server.info().contains(line)));
    }
}

/// Returns the records of the clients of each actor.
fn run_actors(
    deployment: &mut Deployment<'_>,
    scenario: &Scenario,
    phase: Duration,
) -> (Timeline, Vec<Vec<Record>>) {
    let (stop, port) = (AtomicBool::new(false), deployment.server(Node::Primary).port());
    scope(|scope| {
        let mut threads = vec![];
        for (position, actor) in scenario.actors.iter().enumerate() {
            let start = |number| {
                let endpoint = match actor.habit {
                    // A service port refuses the commands that start jobs.
                    Habit::Awaits(_) => Endpoint::Tcp(deployment.server(actor.node).port()),
                    _ => deployment.endpoint(actor.node, position + number),
                };
                let client = ActorClient::new(actor, number, endpoint, port, &stop);
                scope.spawn(|| client.run())
            };
            threads.push((0..actor.clients).map(start).collect::<Vec<_>>());
        }
        let timeline = {
            let _stop_even_on_panic = StopOnDrop(&stop);
            run_phases(deployment, scenario, phase)
        };
        let join_all = |threads: Vec<std::thread::ScopedJoinHandle<'_, Record>>| {
            threads.into_iter().map(|thread| thread.join().expect("no client panics")).collect()
        };
        (timeline, threads.into_iter().map(join_all).collect())
    })
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn timed(work: impl FnOnce()) -> Range<Instant> {
    let start = Instant::now();
    work();
    start..Instant::now()
}

fn run_phases(deployment: &mut Deployment<'_>, scenario: &Scenario, phase: Duration) -> Timeline {
    let removed = |deployment: &Deployment<'_>| {
        deployment.server(Node::Primary).info_sum(&["expired_keys", "evicted_keys"])
    };
    let before = timed(|| sleep(phase));
    if scenario.disturbances.is_empty() && scenario.options.memory_limit.is_none() {
        let removed_keys = removed(deployment);
        return Timeline { after: before.clone(), before, pauses: vec![], tier_reads_after: 0, removed_keys };
    }
    let mut pauses = vec![];
    for disturbance in &scenario.disturbances {
        let time = timed(|| disturbance.run(deployment, scenario.dataset));
        pauses.extend((disturbance.kind.effect == Effect::Pauses).then_some(time));
    }
    if deployment.is_cluster() {
        eventually(|| deployment.is_ready());
    }
    sleep(RECOVERY_TIME);
    let counters =
        || ["tier_reads", "cold_thaws"].map(|name| deployment.server(Node::Primary).info_sum(&[name]));
    let ([reads_before, thaws_before], after, [reads, thaws]) =
        (counters(), timed(|| sleep(phase)), counters());
    // A snapshot also reads the tier, but thaws nothing.
    let tier_reads_after = reads.saturating_sub(reads_before).min(thaws.saturating_sub(thaws_before));
    Timeline { before, pauses, after, tier_reads_after, removed_keys: removed(deployment) }
}

fn overlap(exchange: &Exchange, time: &Range<Instant>) -> Duration {
    exchange.replied.min(time.end).saturating_duration_since(exchange.sent.max(time.start))
}

fn summarize(actor: &Actor, records: &[Record], timeline: &Timeline, lost_writes: i64) -> ActorMeasurement {
    let exchanges = || records.iter().flat_map(|record| &record.exchanges);
    let within = |time: &Range<Instant>| {
        exchanges().filter(|exchange| time.contains(&exchange.replied)).collect::<Vec<_>>()
    };
    let replies = |time: &Range<Instant>| within(time).iter().map(|exchange| exchange.replies).sum::<usize>();
    let rate = |time: &Range<Instant>| replies(time) as f64 / (time.end - time.start).as_secs_f64();
    let wait = |exchange: &Exchange| {
        let paused: Duration = timeline.pauses.iter().map(|pause| overlap(exchange, pause)).sum();
        (exchange.replied - exchange.sent).saturating_sub(paused)
    };
    let end = exchanges().map(|exchange| exchange.replied).fold(timeline.after.end, Instant::max);
    let hits: usize = within(&timeline.after).iter().map(|exchange| exchange.hits).sum();
    let percent = |count: usize| 100.0 * count as f64 / replies(&timeline.after).max(1) as f64;
    ActorMeasurement {
        name: actor.name.to_owned(),
        role: actor.role,
        batches: exchanges().count(),
        rate: rate(&(timeline.before.start..end + Duration::from_micros(1))),
        rate_before: rate(&timeline.before),
        rate_after: rate(&timeline.after),
        batches_before: within(&timeline.before).len(),
        longest_wait_ms: exchanges().map(wait).max().unwrap_or_default().as_secs_f64() * 1000.0,
        hit_percent: percent(hits),
        disk_percent: percent(hits.min(timeline.tier_reads_after as usize)),
        errors: records.iter().flat_map(|record| record.errors.clone()).collect(),
        closes: records.iter().map(|record| record.closes).sum(),
        timeouts: records.iter().map(|record| record.timeouts).sum(),
        lost_writes,
    }
}

/// Compares an actor's counter with its writes. Returns 0 if `maxmemory` could explain a difference.
fn count_lost_writes(deployment: &Deployment<'_>, actor: &Actor, records: &[Record]) -> i64 {
    let Some(counter) = &actor.counter else { return 0 };
    let sum = |count: fn(&Record) -> usize| records.iter().map(count).sum::<usize>() as i64;
    let (least, most) = (sum(|record| record.acknowledged), sum(|record| record.sent));
    let difference = || {
        let value = match deployment.data_client()?.try_call(&[b"GET", counter.as_bytes()])? {
            Reply::Text(text) => text.parse().ok()?,
            Reply::Nil => 0,
            _ => return None,
        };
        Some(value.clamp(least, most) - value)
    };
    let is_short_of_memory =
        |server: &Server| server.info_sum(&["evicted_keys"]) > 0 || server.info().contains("errorstat_OOM");
    if difference() == Some(0) || deployment.servers().iter().any(is_short_of_memory) {
        return 0;
    }
    // The last writes of a client that sends and closes may still be running.
    sleep(RECOVERY_TIME);
    difference().unwrap_or(0)
}

/// Waits until all servers have the same data. Returns their fingerprints if they never do.
fn find_divergence(deployment: &Deployment<'_>, scenario: &Scenario) -> Option<String> {
    let mut queries = vec!["DBSIZE".to_owned()];
    queries
        .extend(scenario.actors.iter().filter_map(|actor| Some(format!("GET {}", actor.counter.as_ref()?))));
    if scenario.dataset.len <= MAX_DIGEST_LEN && !scenario.options.has_cold_values() {
        queries.push("DEBUG DIGEST".to_owned());
    }
    let fingerprint = |server: &Server| {
        let mut client = server.connect()?;
        // A follower serves reads only after this command, which other servers reject.
        client.try_inline("READONLY").ok()?;
        let replies: Vec<String> =
            queries.iter().map(|query| client.try_inline(query).ok()).collect::<Option<_>>()?;
        Some(format!("{replies:?}, {} elements", scenario.dataset.stored_len(&mut client)?))
    };
    let mut fingerprints = vec![];
    let is_equal = deployment.servers().len() == 1
        || eventually(|| {
            fingerprints = deployment.servers().iter().map(fingerprint).collect();
            fingerprints.iter().all(|other| other.is_some() && *other == fingerprints[0])
        });
    (!is_equal).then(|| format!("{queries:?}: {fingerprints:?}"))
}
