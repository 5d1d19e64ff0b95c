//! A standby cluster and its source, each in its own region. The workers write wherever a write is accepted, so
//! their history is linearizable only if at most one region accepts writes, and has all earlier ones.

use super::checks::{append_to_all, check_linearizable, check_settled, read_lists, summarize_data};
use super::disasters::{layout, pause, random, wait_for_placement};
use super::failures::start_workers_and_faults;
use super::liveness::{expect_within, sleep_ms};
use super::operator::{Conn, call, form_cluster, shard_primary_of};
use super::swarm::{Background, COMMANDS, pick_some};
use super::{RECOVERY_TIMEOUT, run_in_world};
use crate::client::{RespReply, WORKERS, numbers};
use crate::node::{PORT, host};
use crate::run_seeds;
use crate::world::faults::{COMMON_FAULTS, Fault};
use crate::world::{SimEvent, SimStats, World, small_raft_config, step_until, world};
use aikv_cluster::raft_group::RaftConfig;
use std::cell::Cell;
use std::time::Duration;

const MEMBERS: usize = 3;
const FAULT_DURATION_US: u64 = 10_000_000;
/// The time in which the operator must reach each goal.
const GOAL_BOUND_MS: u64 = FAULT_DURATION_US / 1000 + RECOVERY_TIMEOUT.as_millis() as u64;
/// The number of keys in database 9, which no client changes.
const FIXED_KEYS: i64 = 60;
const OPTIONS: [(&str, &str); 3] =
    [("repl-timeout", "2"), ("repl-ping-replica-period", "1"), ("repl-backlog-size", "64mb")];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Logs {
    /// No log grows enough for a snapshot, so a restart rebuilds the whole backlog.
    Kept,
    Compacted,
}

/// The point at which the operator abandons a switchover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Abandon {
    AfterDemotion,
    WhenDrained,
    OnTimeout,
}

/// The operator of both regions. Each is identified by its first node.
struct Regions {
    source: usize,
    standby: usize,
    /// The number of snapshots before the first `REPLICAOF`.
    initial_snapshots: u64,
    /// Further commands for the source, which are sent while the operator waits.
    background: Option<Background>,
}

/// Connects to the service port of a region.
fn connect(region: usize) -> Result<Conn, String> {
    let leader = world(|world| world.pick_leader(region)).ok_or("no leader")?;
    Ok(Conn::open(leader, world(|world| world.service_port_of(leader))))
}

fn ask(region: usize, line: &str) -> Result<RespReply, String> {
    connect(region)?.finish(line)
}

/// Returns `None` if no leader replies, and an empty string if the field is absent.
fn service_info(region: usize, field: &str) -> Option<String> {
    let info = ask(region, "INFO replication").ok()?.text();
    let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    Some(value.unwrap_or_default().to_owned())
}

fn replicaof(region: usize) -> String {
    format!("REPLICAOF {} {PORT}", host(region))
}

fn leader_of(region: usize) -> usize {
    shard_primary_of(region).unwrap_or(region)
}

fn crash(idx: usize) {
    world(|world| {
        world.kill(idx);
        world.boot_after(idx, 700_000);
    });
}

fn split_regions(are_split: bool) {
    world(|world| {
        world.log_trace(|| format!("regions are split: {are_split}"));
        world.are_regions_split = are_split;
    });
}

/// Starts one worker that uses the source, and the one that reads anywhere.
fn start_workers() {
    for worker in [0, WORKERS - 1] {
        world(|world| world.schedule(1_000, SimEvent::StartOp(worker)));
    }
}

/// Fails the run if a standby serves half a copy.
fn check_fixed_keys(region: usize) {
    let count = ask(region, "EVAL \"redis.call('select', 9) return redis.call('dbsize')\" 0");
    if let Ok(RespReply::Int(count @ 1..FIXED_KEYS)) = count {
        world(|world| world.failure = Some(format!("the standby serves {count} of {FIXED_KEYS} keys")));
    }
}

fn expect_lists(region: usize, expected: &[Vec<u32>]) -> Result<(), String> {
    let found = read_lists(region)?;
    if found == expected { Ok(()) } else { Err(format!("region {region} has {found:?}, not {expected:?}")) }
}

impl Regions {
    /// Calls `attempt` until it returns a value.
    fn retry<T>(&mut self, goal: &str, mut attempt: impl FnMut() -> Option<T>) -> Result<T, String> {
        let mut result = None;
        expect_within(GOAL_BOUND_MS, goal, || {
            if let Some(background) = &mut self.background {
                background.send_command_to(|_| world(|world| world.pick_leader(self.source)));
            }
            result = attempt();
            result.is_some()
        })?;
        Ok(result.expect("the goal is reached"))
    }

    fn insist(&mut self, region: usize, line: &str) -> Result<RespReply, String> {
        self.retry(&format!("success of {line} in region {region}"), || ask(region, line).ok())
    }

    fn idle(&mut self, max_ms: usize) -> Result<(), String> {
        let until = random(max_ms) as u64 * 1000 + world(|world| world.now);
        self.retry("end of a pause", || world(|world| world.now >= until).then_some(()))
    }

    /// Waits until the standby streams. Only a snapshot excuses another full copy, because a node that has
    /// loaded one has no backlog before it.
    fn wait_for_stream(&mut self) -> Result<(), String> {
        let (standby, initial, replace) =
            (self.standby, self.initial_snapshots, replicaof(self.source) + " REPLACE");
        self.retry("streaming standby", || {
            check_fixed_keys(standby);
            match &service_info(standby, "standby_state")?[..] {
                "streaming" => Some(Ok(())),
                "connecting" | "copying" | "drained" => None,
                "needs_copy" if world(|world| world.stats.snapshots > initial) => {
                    world(|world| world.stats.full_resyncs += 1);
                    let _retried_later = ask(standby, &replace);
                    None
                }
                state => Some(Err(format!("the standby_state of region {standby} is {state:?}"))),
            }
        })?
    }

    /// Waits until the standby has the same data as its source, and all nodes are at rest.
    fn check_copy(&mut self) -> Result<(), String> {
        self.background = None;
        let regions = [self.source, self.standby];
        let mut summaries = Default::default();
        let deadline = world(|world| world.now) + RECOVERY_TIMEOUT.as_micros() as u64;
        while world(|world| world.now < deadline) {
            self.wait_for_stream()?;
            summaries = regions.map(|region| summarize_data(leader_of(region)).ok());
            if summaries[0].is_some() && summaries[0] == summaries[1] {
                return Ok(());
            }
            sleep_ms(100);
        }
        Err(format!("the source and the standby differ: {summaries:?}"))
    }

    /// Ends the faults and the workers, and checks the history and all copies.
    fn check(&mut self) -> Result<(), String> {
        world(World::heal);
        check_linearizable(self.source)?;
        self.check_copy()?;
        check_settled(world(|world| world.cluster_nodes().len()))
    }

    /// Follows the steps of `aikv switchover`, and its advice after a failure.
    fn switch_over(&mut self, abandon: Abandon) -> Result<(), String> {
        let (source, target) = (self.source, self.standby);
        self.wait_for_stream()?;
        self.insist(source, &replicaof(target))?;
        let deadline = world(|world| world.now) + 5_000_000;
        let is_promoted = self.retry("end of a switchover", || {
            if service_info(target, "role")? == "master" {
                return Some(true);
            }
            if abandon == Abandon::AfterDemotion || world(|world| world.now > deadline) {
                return Some(false);
            }
            let token = service_info(source, "standby_token").filter(|token| !token.is_empty())?;
            service_info(target, "standby_source_token").filter(|seen| *seen == token)?;
            if abandon == Abandon::WhenDrained {
                return Some(false);
            }
            ask(target, "REPLICAOF NO ONE").ok().map(|_| true)
        })?;
        if is_promoted {
            (self.source, self.standby) = (target, source);
            world(|world| world.stats.switchovers += 1);
            return Ok(());
        }
        self.insist(source, "REPLICAOF NO ONE").map(drop)
    }

    /// Appends a value on the source, and returns it if `WAIT` has counted the standby.
    fn write_and_wait(&self) -> Option<u32> {
        let (value, copies) = world(|world| (world.next_value(), world.region_of(self.source).len()));
        let conn = connect(self.source).ok()?.send(&format!("RPUSH safe {value}"));
        if !step_until(Duration::from_secs(1), || conn.has_input()) || !conn.reply().starts_with("Int") {
            conn.close();
            return None;
        }
        let count = conn.finish(&format!("WAIT {copies} 300"));
        (count == Ok(RespReply::Int(copies as i64))).then_some(value)
    }

    /// Checks that a write that `WAIT` has confirmed outlives both the source and the standby's leader.
    fn lose_leader_after_wait(&mut self) -> Result<(), String> {
        let leader = leader_of(self.standby);
        let Some(value) = self.write_and_wait() else { return Ok(()) };
        split_regions(true);
        crash(leader);
        let list = numbers(&self.insist(self.standby, "LRANGE safe 0 -1")?).ok_or("no list")?;
        split_regions(false);
        world(|world| world.stats.confirmed_writes += 1);
        list.contains(&value).then_some(()).ok_or(format!("the standby has lost the confirmed write {value}"))
    }

    /// Cuts the standby's leader off from its followers, but not from the source.
    fn isolate_standby_leader(&self) {
        let leader = leader_of(self.standby);
        world(|world| {
            let links = world.region_of(leader).flat_map(|other| [(leader, other), (other, leader)]);
            world.network.cut_links.extend(links);
        });
    }

    /// Kills the standby's leader just after a transaction that is large enough to end a log entry.
    fn lose_leader_after_large_write(&self) {
        let (leader, value) = (leader_of(self.standby), world(World::next_value));
        let Ok(conn) = connect(self.source) else { return };
        conn.send(&format!(
            "EVAL \"redis.call('rpush', 'wide', {value}) redis.call('set', 'pad', string.rep('x', 2^20)) \
             redis.call('del', 'pad')\" 0"
        ));
        let has_run =
            |it: &mut World| it.server(leader).is_some() && it.list(leader, "wide").contains(&value);
        step_until(Duration::from_secs(1), || world(has_run));
        step_until(Duration::from_micros(300), || false);
        crash(leader);
        conn.close();
    }

    /// Kills the standby's leader after it has received, written or committed something `steps` times. Returns
    /// false if the leader has gone idle before that.
    fn lose_leader_after(&self, steps: usize) -> bool {
        let leader = leader_of(self.standby);
        let progress = |world: &mut World| {
            let server = world.server(leader)?;
            let stream = &server.repl_stream;
            Some((server.replication.stats.input_bytes, stream.end_offset(), stream.durable_offset()))
        };
        let (last, count) = (Cell::new(world(progress)), Cell::new(0));
        let is_reached = step_until(Duration::from_millis(300), || {
            count.set(count.get() + usize::from(last.replace(world(progress)) != last.get()));
            count.get() >= steps
        });
        crash(leader);
        is_reached
    }

    /// Promotes the standby while the source is out of reach, and then makes the old source its standby.
    fn promote_unplanned(&mut self) -> Result<(), String> {
        let (old, new) = (self.source, self.standby);
        split_regions(true);
        append_to_all(old)?;
        self.insist(new, "REPLICAOF NO ONE")?;
        (self.source, self.standby) = (new, old);
        append_to_all(new)?;
        let new_lists = read_lists(new)?;
        split_regions(false);
        append_to_all(old)?;
        let old_lists = read_lists(old)?;
        self.insist(old, &replicaof(new))?;
        self.retry("needs_copy", || {
            service_info(old, "standby_state").filter(|state| state == "needs_copy")
        })?;
        pause(2_000);
        expect_lists(old, &old_lists)?;
        self.insist(old, &(replicaof(new) + " REPLACE"))?;
        world(World::heal);
        self.check_copy()?;
        expect_lists(old, &new_lists)
    }

    fn act(&mut self) -> Result<(), String> {
        let can_swap = !world(|world| world.is_standalone(self.source));
        match random(12) {
            0..=2 if can_swap => self.switch_over(Abandon::OnTimeout)?,
            3 if can_swap => self.switch_over([Abandon::AfterDemotion, Abandon::WhenDrained][random(2)])?,
            4 => {
                let _may_fail = call(random(world(|world| world.nodes.len())), &["CLUSTER", "FAILOVER"]);
            }
            5 => {
                split_regions(true);
                self.idle(3_000)?;
                split_regions(false);
            }
            6 | 7 => {
                self.wait_for_stream()?;
                if random(2) == 0 {
                    self.isolate_standby_leader();
                }
                self.lose_leader_after_wait()?;
            }
            8 => self.lose_leader_after_large_write(),
            _ => self.wait_for_stream()?,
        }
        self.idle(700)
    }
}

/// Runs a scenario from the reply to the first `REPLICAOF`. A source with one node is a standalone server.
fn run_in_regions(
    seed: u64,
    source_nodes: usize,
    logs: Logs,
    scenario: impl Fn(&mut Regions) -> Result<(), String>,
) -> Result<SimStats, String> {
    run_in_world(seed, &layout(1, MEMBERS + source_nodes, seed % 2 == 1), &|_, size| {
        // With one message in flight, a leader can die between any two entries that do not share a message.
        let small = RaftConfig { max_inflight_messages: 1, ..small_raft_config(seed / 2) };
        let kept = RaftConfig { snapshot_threshold_bytes: 1 << 30, max_pending_bytes: 1 << 30, ..small };
        world(|world| {
            world.raft_config = (logs == Logs::Kept).then_some(kept);
            (world.is_ha_mode, world.second_region, world.options) = (true, Some(MEMBERS), OPTIONS.to_vec());
            for idx in 0..size {
                world.boot(idx);
            }
        });
        for nodes in [0..MEMBERS, MEMBERS..size].into_iter().filter(|nodes| nodes.len() > 1) {
            form_cluster(1, nodes)?;
        }
        wait_for_placement()?;
        let initial_snapshots = world(|world| world.stats.snapshots);
        let mut regions = Regions { source: MEMBERS, standby: 0, initial_snapshots, background: None };
        let fill = format!("for i = 1, {FIXED_KEYS} do redis.call('set', i, string.rep(i, 100)) end");
        regions.insist(regions.source, &format!("EVAL \"redis.call('select', 9) {fill}\" 0"))?;
        append_to_all(regions.source)?;
        regions.insist(regions.standby, &replicaof(regions.source))?;
        scenario(&mut regions)
    })
}

/// Picks some kinds of faults, and the distance between the regions.
fn pick_faults() {
    let mut faults = Vec::from_iter(COMMON_FAULTS.into_iter().filter(|_| random(2) == 0));
    faults.extend([Fault::Reconnect; 2]);
    let (delay_us, loses_majority) = ([0, 2_000, 35_000][random(3)], random(3) == 0);
    world(|world| {
        faults.extend((loses_majority && !world.everysec).then_some(Fault::PowerLossOfMajority));
        world.log_trace(|| format!("{faults:?}, one-way delay {delay_us} us"));
        world.faults = faults;
        let size = world.nodes.len();
        for (a, b) in (0..MEMBERS).flat_map(|a| (MEMBERS..size).map(move |b| (a, b))) {
            world.link_us.extend([((a, b), delay_us), ((b, a), delay_us)]);
        }
    });
}

pub fn run(seed: u64) -> Result<SimStats, String> {
    run_under_faults(seed, FAULT_DURATION_US)
}

fn run_under_faults(seed: u64, duration_us: u64) -> Result<SimStats, String> {
    let source_nodes = if seed % 7 == 6 { 1 } else { MEMBERS };
    let logs = if (seed / 4).is_multiple_of(2) { Logs::Compacted } else { Logs::Kept };
    run_in_regions(seed, source_nodes, logs, |regions| {
        pick_faults();
        regions.background = Some(Background::new(pick_some(COMMANDS)));
        start_workers_and_faults();
        world(|world| world.schedule(duration_us, SimEvent::Heal));
        if random(2) == 0 {
            regions.lose_leader_after(random(12));
        }
        while !world(|world| world.healed) {
            regions.act()?;
        }
        regions.check()?;
        if source_nodes > 1 && random(2) == 0 {
            world(|world| {
                world.healed = false;
                world.schedule(0, SimEvent::Fault);
                world.schedule(duration_us / 2, SimEvent::Heal);
            });
            regions.promote_unplanned()?;
        }
        Ok(())
    })
}

/// Runs a scenario without random faults, once the standby streams.
fn run_scripted(logs: Logs, scenario: impl Fn(&mut Regions) -> Result<(), String>) -> SimStats {
    run_seeds(2, |seed| {
        run_in_regions(seed, MEMBERS, logs, |regions| {
            regions.wait_for_stream()?;
            scenario(regions)
        })
    })
}

#[test]
fn standby_and_source_stay_consistent_under_random_faults() {
    let total = run_seeds(8, |seed| run_under_faults(seed, 1_500_000));
    assert!(total.faults > 0 && total.succeeded > 0);
}

#[test]
fn switchovers_are_linearizable_and_need_no_copy_even_if_abandoned() {
    use Abandon::{AfterDemotion, OnTimeout, WhenDrained};
    let total = run_scripted(Logs::Kept, |regions| {
        start_workers();
        for abandon in [WhenDrained, OnTimeout, AfterDemotion, OnTimeout] {
            regions.switch_over(abandon)?;
            regions.wait_for_stream()?;
            sleep_ms(100);
            // The next leader must continue from the last position, and not from the token.
            crash(leader_of(regions.standby));
            sleep_ms(100);
        }
        regions.check()
    });
    assert_eq!((total.switchovers, total.full_resyncs), (2 * total.seeds, 0));
}

#[test]
fn wait_counts_a_standby_only_after_its_commit() {
    let total = run_scripted(Logs::Kept, |regions| {
        regions.isolate_standby_leader();
        regions.lose_leader_after_wait()?;
        world(World::heal);
        regions.check_copy()?;
        regions.lose_leader_after_wait()
    });
    // The first write is confirmed too if the next leader is elected before the timeout.
    assert!(total.confirmed_writes >= total.seeds);
}

#[test]
fn write_that_ends_a_log_entry_applies_once() {
    run_scripted(Logs::Kept, |regions| {
        world(|world| world.distance_us = 2_000);
        regions.lose_leader_after_large_write();
        regions.check()
    });
}

#[test]
fn standby_of_a_standalone_server_continues_from_its_snapshots() {
    run_seeds(2, |seed| {
        run_in_regions(seed, 1, Logs::Compacted, |regions| {
            start_workers();
            sleep_ms(1_500);
            for idx in 0..MEMBERS {
                crash(idx);
            }
            regions.check()?;
            assert!(world(|world| world.stats.snapshots > 0 && world.stats.full_resyncs == 0));
            Ok(())
        })
    });
}

#[test]
fn full_copy_survives_the_loss_of_the_leader_at_each_step() {
    run_scripted(Logs::Kept, |regions| {
        for steps in 0.. {
            regions.insist(regions.standby, "REPLICAOF NO ONE")?;
            regions.insist(regions.standby, "INCR diverged")?;
            regions.insist(regions.standby, &(replicaof(regions.source) + " REPLACE"))?;
            let is_last = !regions.lose_leader_after(steps);
            regions.check_copy()?;
            wait_for_placement()?;
            if is_last {
                assert!(steps > 3, "the copy has ended after {steps} steps");
                break;
            }
        }
        regions.check()
    });
}

#[test]
fn changes_of_role_survive_a_power_loss_on_all_nodes() {
    run_scripted(Logs::Kept, |regions| {
        let (east, west) = (regions.source, regions.standby);
        for (region, line, role) in
            [(east, &replicaof(west)[..], "slave"), (west, "REPLICAOF NO ONE", "master")]
        {
            regions.insist(region, line)?;
            for idx in region..region + MEMBERS {
                world(|world| world.cut_power(idx));
                world(|world| world.boot_after(idx, 100_000));
            }
            assert_eq!(regions.retry("leader", || service_info(region, "role"))?, role);
        }
        Ok(())
    });
}

#[test]
fn old_source_overwrites_nothing_after_an_unplanned_promotion() {
    run_scripted(Logs::Compacted, Regions::promote_unplanned);
}
