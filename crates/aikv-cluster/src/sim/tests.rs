//! Simulation scenarios: random runs for each fault profile, directed tests, and a search that shows each
//! safety rule to be necessary.

use super::faults::Traffic;
use super::{
    FaultProfile, GroupParams, GroupReady, MemberKind, MemberLog, MessageBody, MessageType, RaftConfig,
    RaftGroup, RaftMessage, Sim, SimConfig,
};
use crate::ids::{LogIndex, MemberId, Term};
use crate::raft_group::safety_rules::{SafetyRule, SafetyRules};
use crate::raft_group::{ApplyResult, ApplyTask, LogId, SenderStatus};
use aikv_sys::util::rng::test_size;
use raft::eraftpb::{Entry, Message};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Derives the group size and configuration from a seed.
pub(super) fn sim_config(seed: u64, faults: FaultProfile, disabled: Option<SafetyRule>) -> SimConfig {
    let sizes = [(3, 0), (2, 1), if seed % 2 == 1 { (5, 0) } else { (2, 3) }];
    let (data_members, witnesses) = sizes[(seed % 3) as usize];
    let raft_config = RaftConfig {
        tick_us: 20_000,
        heartbeat_ticks: 2,
        election_ticks: 10,
        max_election_ticks: 20,
        max_message_bytes: if seed % 11 < 4 { 64 } else { 1 << 20 },
        max_inflight_messages: if seed % 13 < 4 { 3 } else { 128 },
        retained_entries: 10,
        snapshot_threshold_bytes: 300,
        max_witness_log_bytes: u64::MAX,
        max_pending_bytes: u64::MAX,
        max_apply_queue_bytes: if seed % 7 < 3 { 300 } else { 1 << 20 },
        max_idle_commits_per_tick: if seed % 4 >= 2 { 0 } else { 8 },
        max_paced_commit_us: if seed % 4 >= 2 { 1_000_000 } else { 500 },
    };
    let everysec = matches!(faults, FaultProfile::PowerLoss | FaultProfile::Membership)
        || (faults == FaultProfile::All && seed / 3 % 2 == 1);
    let fault_duration_us = 3_000_000 + seed % 5 * 1_000_000;
    SimConfig {
        data_members,
        witnesses,
        faults,
        everysec,
        rules: SafetyRules { disabled },
        raft_config,
        fault_duration_us,
    }
}

fn run(seed: u64, faults: FaultProfile, disabled: Option<SafetyRule>) -> Result<super::SimStats, String> {
    let mut sim = Sim::new(seed, sim_config(seed, faults, disabled));
    sim.trace = std::env::var("AIKV_TRACE").is_ok();
    let outcome = catch_unwind(AssertUnwindSafe(|| sim.run()));
    let text = |panic: Box<dyn std::any::Any + Send>| match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(other) => other.downcast_ref::<&str>().map_or("a panic", |text| text).to_owned(),
    };
    outcome.unwrap_or_else(|panic| Err(text(panic))).map(|()| sim.stats)
}

pub(super) fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Runs `AIKV_SEEDS` seeds, starting at `AIKV_SEED`.
fn run_many(faults: FaultProfile, default_count: u64) -> super::SimStats {
    let (first, count) = (env_or("AIKV_SEED", 1), env_or("AIKV_SEEDS", default_count));
    let mut total = super::SimStats::default();
    let mut failed = Vec::new();
    for seed in first..first + count {
        match run(seed, faults, None) {
            Ok(stats) => {
                total.elections += stats.elections;
                total.lossy_elections += stats.lossy_elections;
                total.loads += stats.loads;
                total.succeeded += stats.succeeded;
                total.unknown += stats.unknown;
                total.snapshots += stats.snapshots;
                total.snapshot_requests += stats.snapshot_requests;
                total.removal_notices += stats.removal_notices;
                total.late_writes += stats.late_writes;
            }
            Err(error) => failed.push(format!("AIKV_SEED={seed}: {error}")),
        }
        if failed.len() > 9 {
            break;
        }
    }
    println!("{faults:?}: {count} seeds from {first}: {total:?}");
    assert!(failed.is_empty(), "{faults:?}\n{}", failed.join("\n"));
    assert!(total.succeeded > 0 && total.elections > 0);
    total
}

#[test]
fn history_is_linearizable_under_all_faults() {
    const SEEDS: u64 = 50;
    let total = run_many(FaultProfile::All, SEEDS);
    // Few seeds have a write from an ended term, so other seeds than these may have none.
    let has_default_seeds = env_or("AIKV_SEED", 1) == 1 && env_or("AIKV_SEEDS", SEEDS) >= SEEDS;
    assert!(total.late_writes > 0 || !has_default_seeds);
}

#[test]
fn history_is_linearizable_while_logs_are_erased() {
    run_many(FaultProfile::Erasure, 12);
}

#[test]
fn history_is_linearizable_under_split_brain_faults() {
    run_many(FaultProfile::SplitBrain, test_size(3, 12));
}

#[test]
fn history_is_linearizable_under_membership_changes() {
    run_many(FaultProfile::Membership, test_size(3, 12));
}

#[test]
fn fsynced_writes_survive_power_loss() {
    run_many(FaultProfile::PowerLoss, test_size(3, 12));
}

/// Returns the microseconds from a fault on the primary until another member serves.
fn failover_time_us(seed: u64, fault: &str) -> u64 {
    let raft_config = RaftConfig::default();
    let config = SimConfig {
        data_members: 2,
        witnesses: 1,
        raft_config,
        fault_duration_us: u64::MAX / 2,
        ..sim_config(1, FaultProfile::None, None)
    };
    let mut sim = Sim::new(seed, config);
    sim.trace = std::env::var("AIKV_TRACE").is_ok();
    sim.run_for(2_000_000 + seed * 7919 % 500_000);
    let old = sim.leader().expect("a leader is elected");
    match fault {
        "killed" => sim.kill(old),
        "cannot send" => sim.isolate(old, Traffic::Outgoing),
        "cannot receive" => sim.isolate(old, Traffic::Incoming),
        _ => sim.isolate(old, Traffic::Both),
    }
    let start = sim.now;
    let is_serving =
        |sim: &Sim, idx: usize| sim.machines[idx].group.as_ref().is_some_and(RaftGroup::is_serving);
    while !(0..3).any(|idx| idx != old && is_serving(&sim, idx)) {
        sim.step().expect("no invariant is violated");
    }
    sim.now - start
}

/// The first election can fail, for example if the replica lacks an entry that the witness has. The failover
/// then takes a second election timeout.
#[test]
fn failover_usually_takes_less_than_a_second() {
    let first = env_or("AIKV_SEED", 1);
    let samples = env_or("AIKV_SEEDS", 0).max(20);
    // Only `make sim` has enough samples for p98. If 2% of failovers are slow, p75 of 20 samples is slow in
    // two runs of a million.
    let usual_percentile = if samples >= 2_000 { 98 } else { 75 };
    for fault in ["killed", "partitioned", "cannot send", "cannot receive"] {
        let seeds = first..first + samples;
        let mut times: Vec<_> = seeds.map(|seed| (failover_time_us(seed, fault), seed)).collect();
        times.sort_unstable();
        for (percentile, limit_us) in [(usual_percentile, 1_000_000), (100, 2_000_000)] {
            let (time_us, seed) = times[(times.len() * percentile).div_ceil(100) - 1];
            assert!(time_us < limit_us, "{fault}: p{percentile} is {time_us} us with AIKV_SEED={seed}");
        }
    }
}

/// Creates a single-member group with spare machines.
pub(super) fn single_member(seed: u64) -> Sim {
    let raft_config = RaftConfig { snapshot_threshold_bytes: u64::MAX, ..RaftConfig::default() };
    let config =
        SimConfig { data_members: 1, witnesses: 0, raft_config, ..sim_config(1, FaultProfile::None, None) };
    let mut sim = Sim::new(seed, SimConfig { fault_duration_us: u64::MAX / 2, ..config });
    sim.run_for(1_000_000);
    sim
}

#[test]
fn new_member_needs_only_one_snapshot() {
    for seed in 1..6 {
        let mut sim = single_member(seed);
        sim.add_member(MemberKind::Data);
        sim.run_for(3_000_000);
        let members = sim.machines[0].group.as_ref().expect("the member is running").conf_state();
        assert_eq!((members.voters.len(), sim.stats.snapshot_requests), (2, 1), "seed {seed}");
    }
}

/// During the transfer, the log grows past the snapshot threshold.
#[test]
fn slow_snapshot_transfer_needs_only_one_snapshot() {
    for seed in 1..6 {
        let mut sim = single_member(seed);
        sim.config.raft_config = RaftConfig {
            snapshot_threshold_bytes: 3_000,
            max_witness_log_bytes: 5_000,
            ..sim.config.raft_config
        };
        sim.kill(0);
        sim.boot(0);
        sim.run_for(1_000_000);
        sim.machines[0].group.as_mut().expect("the member is running").set_snapshot_bytes(1 << 20);
        sim.network.snapshot_delay_us = 2_000_000;
        sim.add_member(MemberKind::Data);
        let loads_before = sim.stats.loads;
        sim.run_for(8_000_000);
        let group = sim.machines[0].group.as_ref().expect("the member is running");
        // Expect two loads: the new member loads its own empty snapshot, and then the leader's.
        assert_eq!((group.conf_state().voters.len(), sim.stats.loads - loads_before), (2, 2), "seed {seed}");
    }
}

#[test]
fn sole_voter_promotes_ready_members_without_missing_ones() {
    let mut sim = single_member(1);
    // Add more members than there are free machines.
    for _ in 0..4 {
        sim.add_member(MemberKind::Data);
    }
    sim.run_for(3_000_000);
    sim.kill(0);
    sim.run_for(1_000_000);
    assert!(sim.leader().is_some(), "two of three voters are running");
}

/// Creates member 3 of a three-member group, as a witness.
pub(super) fn witness(raft_config: RaftConfig) -> RaftGroup {
    let (kind, log, rules) = (
        MemberKind::Witness,
        MemberLog::bootstrap(&[MemberId(1), MemberId(2), MemberId(3)]),
        SafetyRules::default(),
    );
    RaftGroup::new(GroupParams {
        id: MemberId(3),
        kind,
        log,
        incarnation: 1,
        config: raft_config,
        rules,
        seed: 1,
    })
}

/// Builds an append from member 1 with one entry. `prev_term` is the term of the preceding entry.
pub(super) fn append(term: u64, index: u64, prev_term: u64, commit: u64) -> Message {
    let mut message =
        Message { from: 1, to: 3, term, log_term: prev_term, index: index - 1, commit, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    message.entries.push(Entry { term, index, ..Entry::default() });
    message
}

/// Builds a heartbeat from member 1 as leader of term 2.
pub(super) fn heartbeat() -> Message {
    let mut message = Message { from: 1, to: 3, term: 2, ..Message::default() };
    message.set_msg_type(MessageType::MsgHeartbeat);
    message
}

/// Delivers a message from member 1 and returns the resulting output.
pub(super) fn deliver(group: &mut RaftGroup, message: Message) -> GroupReady {
    let (mut out, to) = (GroupReady::default(), message.to);
    let (status, body) = (SenderStatus::default(), MessageBody::Raft(Box::new(message)));
    group.step(RaftMessage { from: MemberId(1), to: MemberId(to), status, body }, &mut out);
    group.handle_ready(&mut out);
    out
}

#[test]
fn heartbeat_responses_continue_on_slow_disk_and_report_a_stall() {
    let raft_config = RaftConfig::default();
    let mut group = witness(raft_config);
    let append = append(2, 2, 1, 1);
    let appended = deliver(&mut group, append);
    assert!(
        appended.messages.is_empty() && appended.wal_batches.iter().any(|batch| !batch.messages.is_empty())
    );
    // The heartbeat response must not wait for the pending write.
    let is_heartbeat_response = |envelope: &RaftMessage| {
        let kind =
            if let MessageBody::Raft(message) = &envelope.body { Some(message.get_msg_type()) } else { None };
        kind == Some(MessageType::MsgHeartbeatResponse)
    };
    assert!(is_heartbeat_response(&deliver(&mut group, heartbeat()).messages[0]));
    let responds_after = |group: &mut RaftGroup, ticks: usize| {
        for tick in 0..ticks {
            group.tick(tick as u64 * raft_config.tick_us, &mut GroupReady::default());
            if tick % 10 == 0 {
                deliver(group, heartbeat());
            }
        }
        let response = deliver(group, heartbeat()).messages.into_iter().find(is_heartbeat_response);
        !response.expect("the lease needs no disk").is_from_stalled_disk()
    };
    let stall_ticks = 10 * raft_config.election_ticks;
    assert!(responds_after(&mut group, stall_ticks / 2) && !responds_after(&mut group, stall_ticks / 2));
    // A large write extends the stall timeout.
    group.on_persisted(Some(u64::MAX), &mut GroupReady::default());
    let mut append = self::append(2, 3, 2, 1);
    append.entries[0].data = vec![b'x'; 50 << 20].into();
    deliver(&mut group, append);
    assert!(responds_after(&mut group, 2 * stall_ticks) && !responds_after(&mut group, stall_ticks));
}

#[test]
fn follower_that_is_short_of_memory_takes_an_append_only_after_the_last_is_written() {
    use aikv_sys::alloc::headroom::{GuardRole, MemoryGuard};
    aikv_sys::alloc::ledger::isolate_thread();
    let set_free = |mib: usize| {
        aikv_sys::alloc::limit::simulate(256 << 20, mib << 20, 0);
        MemoryGuard::default().measure(GuardRole::Applier, 0, Default::default());
    };
    set_free(20);
    let mut group = witness(RaftConfig::default());
    let is_taken = |group: &mut RaftGroup, index| {
        let mut message = append(2, index, if index == 2 { 1 } else { 2 }, 1);
        message.entries[0].data = vec![b'x'; 2 << 20].into();
        let before = group.unpersisted_bytes();
        deliver(group, message);
        group.unpersisted_bytes() > before
    };
    assert!(is_taken(&mut group, 2) && !is_taken(&mut group, 3));
    group.on_persisted(Some(u64::MAX), &mut GroupReady::default());
    assert!(is_taken(&mut group, 3) && !is_taken(&mut group, 4));
    set_free(200);
    assert!(is_taken(&mut group, 4));
}

/// Earlier large writes must not extend the timeout for later ones.
#[test]
fn stall_is_detected_promptly_after_sustained_writes() {
    let raft_config = RaftConfig { election_ticks: 10, max_election_ticks: 20, ..RaftConfig::default() };
    let mut group = witness(raft_config);
    let is_stalled_after = |group: &mut RaftGroup, ticks: usize| {
        for _ in 0..ticks {
            group.tick(0, &mut GroupReady::default());
        }
        group.is_disk_stalled()
    };
    let mut unwritten = Vec::new();
    for index in 2..40 {
        let mut message = append(2, index, if index == 2 { 1 } else { 2 }, index - 1);
        message.entries[0].data = vec![b'x'; 1 << 20].into();
        unwritten.extend(deliver(&mut group, message).wal_batches.iter().map(|batch| batch.ready_number));
        assert!(!is_stalled_after(&mut group, 2));
        let last = unwritten.len() - 1;
        for ready_number in unwritten.drain(..last) {
            group.on_persisted(ready_number, &mut GroupReady::default());
        }
    }
    deliver(&mut group, heartbeat());
    assert!(!is_stalled_after(&mut group, 90) && is_stalled_after(&mut group, 30));
}

/// The replica lags either because its disk is stalled or because appends arrive seconds late.
#[test]
fn lagging_replica_is_not_caught_up() {
    let raft_config = RaftConfig { max_pending_bytes: 1_000, ..RaftConfig::default() };
    let (log, rules) =
        (MemberLog::bootstrap(&[MemberId(1), MemberId(2), MemberId(3)]), SafetyRules::default());
    let mut group = RaftGroup::new(GroupParams {
        id: MemberId(3),
        kind: MemberKind::Data,
        log,
        incarnation: 1,
        config: raft_config,
        rules,
        seed: 1,
    });
    let (mut leader_last, mut unwritten, executes) = (1, Vec::new(), std::cell::Cell::new(false));
    // Runs for `seconds`. The leader appends ten entries per second. Its last `in_flight` entries have not
    // reached the replica yet. `writes` is false while the replica's disk is stalled.
    let mut run_for = |seconds: usize, writes: bool, in_flight: u64| {
        let mut deliver_with_last = |group: &mut RaftGroup, message: Message, leader_last: u64| {
            let status = SenderStatus {
                last_id: LogId { term: Term(2), index: LogIndex(leader_last) },
                ..SenderStatus::default()
            };
            let (mut out, body) = (GroupReady::default(), MessageBody::Raft(Box::new(message)));
            group.step(RaftMessage { from: MemberId(1), to: MemberId(3), status, body }, &mut out);
            group.handle_ready(&mut out);
            if out.apply_tasks.iter().any(|order| matches!(order, ApplyTask::LoadSnapshot(_))) {
                group.on_apply_result(ApplyResult::SnapshotLoaded, &mut out);
            }
            if let Some(ApplyTask::Apply { last_index, .. }) =
                out.apply_tasks.pop().filter(|_| executes.get())
            {
                group.on_apply_result(ApplyResult::Applied(last_index), &mut out);
            }
            unwritten.extend(out.wal_batches.iter().map(|batch| batch.ready_number));
            let written = unwritten.extract_if(.., |_| writes);
            for ready_number in written {
                group.on_persisted(ready_number, &mut GroupReady::default());
            }
        };
        for _ in 0..10 * seconds {
            for _ in 0..10 {
                group.tick(0, &mut GroupReady::default());
            }
            leader_last += 1;
            deliver_with_last(&mut group, heartbeat(), leader_last);
            let mut last = 0;
            while group.log().last_id().index.0 + in_flight < leader_last
                && group.log().last_id().index.0 > last
            {
                last = group.log().last_id().index.0;
                let message = append(2, last + 1, if last == 1 { 1 } else { 2 }, last);
                // The append carries the leader's last index as of the time it was sent.
                deliver_with_last(&mut group, message, last + 1);
            }
        }
        group.has_caught_up()
    };
    assert!(!run_for(1, true, 0), "the main thread has the entries, but has not executed them");
    executes.set(true);
    assert!(run_for(1, true, 0) && run_for(3, false, 0));
    assert!(!run_for(3, false, 0) && !run_for(60, false, 0));
    assert!(run_for(1, true, 0));
    assert!(!run_for(60, true, 100) && run_for(1, true, 0));
}

/// After an election that lost entries, the leader's log may conflict with entries committed here.
#[test]
fn append_conflicting_with_committed_entry_is_not_acknowledged() {
    let mut group = witness(RaftConfig::default());
    for (index, prev) in [(2, 1), (3, 2), (4, 2)] {
        let out = deliver(&mut group, append(2, index, prev, index));
        for batch in &out.wal_batches {
            group.on_persisted(batch.ready_number, &mut GroupReady::default());
        }
    }
    assert_eq!((group.commit_index(), group.has_log_conflict()), (LogIndex(4), false));
    for message in [append(3, 3, 2, 3), append(3, 5, 3, 3)] {
        let out = deliver(&mut group, message);
        let messages = out.messages.iter().chain(out.wal_batches.iter().flat_map(|batch| &batch.messages));
        assert!(messages.count() == 0 && group.has_log_conflict());
    }
}

#[test]
fn entries_that_replace_an_uncommitted_tail_are_no_conflict_before_the_next_ready() {
    let mut group = witness(RaftConfig::default());
    deliver(&mut group, append(2, 2, 1, 1));
    let (status, body) = (SenderStatus::default(), MessageBody::Raft(Box::new(append(3, 2, 1, 2))));
    group.step(RaftMessage { from: MemberId(1), to: MemberId(3), status, body }, &mut GroupReady::default());
    deliver(&mut group, append(3, 3, 3, 3));
    assert_eq!((group.commit_index(), group.has_log_conflict()), (LogIndex(3), false));
}

#[test]
fn restored_witness_does_not_help_a_former_leader_win_the_same_term_again() {
    let mut log = MemberLog::bootstrap(&[MemberId(1), MemberId(2), MemberId(3)]);
    let last_included = LogId { term: Term(4), index: LogIndex(100) };
    log.install_snapshot(std::sync::Arc::new(crate::raft_group::GroupSnapshot {
        last_included,
        ..(*log.snapshot).clone()
    }));
    (log.hard_state.term, log.hard_state.vote, log.hard_state.commit, log.lost_tail) = (4, 1, 100, true);
    let (id, kind, config, rules) =
        (MemberId(3), MemberKind::Witness, RaftConfig::default(), SafetyRules::default());
    let mut group = RaftGroup::new(GroupParams { id, kind, log, incarnation: 2, config, rules, seed: 1 });
    for _ in 0..=config.election_ticks + 1 {
        group.tick(0, &mut GroupReady::default());
    }
    let mut grants_vote_in = |term: u64| {
        let mut request = Message { from: 1, to: 3, term, log_term: 3, index: 50, ..Message::default() };
        request.set_msg_type(MessageType::MsgRequestVote);
        let out = deliver(&mut group, request);
        let mut messages =
            out.messages.iter().chain(out.wal_batches.iter().flat_map(|batch| &batch.messages));
        messages.any(|envelope| {
            matches!(&envelope.body, MessageBody::Raft(message)
                if message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject)
        })
    };
    assert_eq!([grants_vote_in(4), grants_vote_in(5)], [false, true]);
}

/// If the primary dies, the replica gets its missing entries from the witness. The witness retains only a
/// bounded log, so the primary must not run too far ahead of the replica.
#[test]
fn slow_replica_can_take_over_when_primary_dies() {
    for seed in 1..6 {
        let config = sim_config(1, FaultProfile::None, None);
        let raft_config =
            RaftConfig { max_pending_bytes: 100_000, max_witness_log_bytes: 100_000, ..config.raft_config };
        let mut sim = Sim::new(
            seed,
            SimConfig { data_members: 2, witnesses: 1, raft_config, fault_duration_us: 12_000_000, ..config },
        );
        sim.run_for(2_000_000);
        let primary = sim.leader().expect("a leader is elected");
        sim.machines[1 - primary].disk.slow_until = u64::MAX;
        let succeeded = sim.stats.succeeded;
        sim.run_for(8_000_000);
        assert!(sim.stats.succeeded > succeeded + 500);
        sim.dead = Some(primary);
        sim.kill(primary);
        sim.run().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// Applies `fault` to the only replica. Returns whether the primary stalls writes in the first five seconds,
/// and whether it does in the next three.
fn stalls_writes(fault: impl Fn(&mut Sim, usize)) -> (bool, bool) {
    let config = sim_config(1, FaultProfile::None, None);
    // Entries get larger as the lists grow. The limit must exceed the total size of the entries that the
    // clients can have in flight.
    let raft_config = RaftConfig { max_pending_bytes: 12_000, ..config.raft_config };
    let mut sim = Sim::new(
        1,
        SimConfig { data_members: 2, witnesses: 1, raft_config, fault_duration_us: u64::MAX / 2, ..config },
    );
    sim.run_for(2_000_000);
    let primary = sim.leader().expect("a leader is elected");
    fault(&mut sim, 1 - primary);
    let mut stalls_within = |seconds: usize| {
        let stalled_samples = (0..100 * seconds).filter(|_| {
            sim.run_for(10_000);
            sim.machines[primary].writes_stalled
        });
        stalled_samples.count() > 0
    };
    (stalls_within(5), stalls_within(3))
}

#[test]
fn writes_stall_only_for_failover_candidate_that_makes_progress() {
    let has_slow_disk = |sim: &mut Sim, idx: usize| sim.machines[idx].disk.slow_until = u64::MAX;
    assert_eq!(stalls_writes(has_slow_disk), (true, true));
    assert_eq!(stalls_writes(|sim, idx| sim.network.no_log_to = Some(idx)), (true, false));
    let returns_with_slow_disk = |sim: &mut Sim, idx: usize| {
        sim.network.no_log_to = Some(idx);
        sim.run_for(5_000_000);
        sim.network.no_log_to = None;
        has_slow_disk(sim, idx);
    };
    assert_eq!(stalls_writes(returns_with_slow_disk), (true, true));
    let has_no_failover = |sim: &mut Sim, idx: usize| {
        has_slow_disk(sim, idx);
        sim.desired.no_failover.extend(sim.machines[idx].id);
        let groups = sim.machines.iter_mut().filter_map(|machine| machine.group.as_mut());
        for group in groups {
            group.set_desired_membership(sim.desired.clone());
        }
    };
    assert_eq!(stalls_writes(has_no_failover), (false, false));
}

/// A primary with a stalled disk invites replicas to take over. The primary must invite all suitable
/// replicas, because the most up-to-date one may still be loading its data.
#[test]
fn primary_with_stalled_disk_invites_all_electable_successors() {
    let mut sim = Sim::new(
        1,
        SimConfig {
            data_members: 3,
            fault_duration_us: u64::MAX / 2,
            ..sim_config(3, FaultProfile::None, None)
        },
    );
    sim.run_for(1_000_000);
    let primary = sim.leader().expect("a leader is elected");
    sim.machines[primary].disk.free_at = u64::MAX / 2;
    let successors =
        |sim: &Sim| sim.machines[primary].group.as_ref().map_or(0, |g| g.faster_successors().len());
    sim.run_for(1_000_000);
    assert_eq!(successors(&sim), 0);
    sim.run_for(2_000_000);
    assert_eq!(successors(&sim), 2);
    // With one follower down, the other cannot be elected without the primary's vote.
    let others: Vec<usize> = (0..3).filter(|idx| *idx != primary).collect();
    sim.kill(others[0]);
    sim.run_for(1_000_000);
    assert_eq!(successors(&sim), 0);
    sim.transfer_leadership(others[1]);
    sim.run_for(1_000_000);
    assert!(
        sim.leader() == Some(primary)
            && sim.machines[primary].lease_expiry_us > Some(sim.local_time_us(primary))
    );
}

#[test]
fn primary_keeps_serving_if_witness_shares_its_stalled_disk() {
    let config = sim_config(1, FaultProfile::None, None);
    let mut sim =
        Sim::new(1, SimConfig { data_members: 2, witnesses: 1, fault_duration_us: u64::MAX / 2, ..config });
    sim.run_for(1_000_000);
    let primary = sim.leader().expect("a leader is elected");
    for idx in [primary, 2] {
        sim.machines[idx].disk.free_at = u64::MAX / 2;
    }
    for _ in 0..500 {
        sim.run_for(10_000);
        let group = sim.machines[primary].group.as_ref().expect("the member is running");
        assert!(group.is_serving() && group.faster_successors().is_empty());
    }
    assert!(sim.machines[primary].lease_expiry_us > Some(sim.local_time_us(primary)));
}

/// A witness normally removes an entry only after every data member has it in a snapshot. In this test, no
/// data member reports a snapshot, so the witness retains as much log as its limit allows.
#[test]
fn witness_log_is_bounded() {
    const MAX_BYTES: u64 = 100_000;
    let mut compactions = 0;
    let mut group = witness(RaftConfig {
        max_witness_log_bytes: MAX_BYTES,
        ..sim_config(1, FaultProfile::All, None).raft_config
    });
    for index in 2..2000 {
        let mut message = append(2, index, if index == 2 { 1 } else { 2 }, index - 1);
        message.entries[0].data = vec![b'x'; 100].into();
        let out = deliver(&mut group, message);
        for ready_number in out.wal_batches.iter().map(|batch| batch.ready_number) {
            group.on_persisted(ready_number, &mut GroupReady::default());
        }
        compactions += out.wal_batches.iter().filter(|batch| batch.snapshot.is_some()).count();
        // Compaction happens in batches, so allow some excess.
        assert!(
            group.log().heap_bytes() < MAX_BYTES * 3 / 2,
            "{} bytes at entry {index}",
            group.log().heap_bytes()
        );
    }
    assert_eq!(group.commit_index(), LogIndex(1998));
    assert!(group.log().heap_bytes() > MAX_BYTES / 2 && compactions < 40, "{compactions} compactions");
}

/// The follower's disk is stalled while the leader keeps appending.
#[test]
fn follower_with_stalled_disk_drops_appends_over_limit() {
    let raft_config = RaftConfig { max_pending_bytes: 10_000, ..RaftConfig::default() };
    let mut group = witness(raft_config);
    for index in 2..1000 {
        let mut message = append(2, index, if index == 2 { 1 } else { 2 }, 1);
        message.entries[0].data = vec![b'x'; 100].into();
        deliver(&mut group, message);
    }
    assert!(
        (10_000..11_000).contains(&group.log().bytes_after(LogIndex(1))),
        "{}",
        group.log().bytes_after(LogIndex(1))
    );
}

/// Each safety rule without a directed scenario, with the fault profile that fails when the rule is disabled.
const RULE_PROFILES: &[(SafetyRule, FaultProfile)] = &[
    (SafetyRule::Fence, FaultProfile::All),
    (SafetyRule::ApplyBeforeServing, FaultProfile::All),
    (SafetyRule::Lease, FaultProfile::SplitBrain),
    (SafetyRule::LeaseFromSendTime, FaultProfile::SplitBrain),
    (SafetyRule::VoteBlackout, FaultProfile::SplitBrain),
    (SafetyRule::UndoUncommitted, FaultProfile::All),
    (SafetyRule::SnapshotAfterCommit, FaultProfile::All),
    (SafetyRule::SnapshotMembership, FaultProfile::Membership),
    (SafetyRule::WitnessKeepsLog, FaultProfile::All),
    (SafetyRule::WitnessTransfers, FaultProfile::All),
    (SafetyRule::RecoveringVotes, FaultProfile::PowerLoss),
];

#[test]
#[ignore = "takes ten seconds; run with make sim"]
fn every_rule_is_needed() {
    super::rule_tests::directed_scenarios_fail_only_without_their_rule();
    let max_seeds = 2000;
    let mut unproven = Vec::new();
    let only = std::env::var("AIKV_RULE").ok();
    for (rule, faults) in
        RULE_PROFILES.iter().filter(|(rule, _)| only.as_ref().is_none_or(|o| format!("{rule:?}") == *o))
    {
        match (1..=max_seeds).find_map(|seed| Some((seed, run(seed, *faults, Some(*rule)).err()?))) {
            Some((seed, error)) => println!("without {rule:?}, seed {seed}: {error}"),
            None => unproven.push(format!("{rule:?} with {faults:?}")),
        }
    }
    assert!(unproven.is_empty(), "no failure in {max_seeds} seeds without: {}", unproven.join(", "));
}
