//! Tests of the limits on a member's snapshots, queues and messages.

use super::tests::{append, deliver, single_member, witness};
use crate::ids::{LogIndex, MemberId, Term};
use crate::raft_group::safety_rules::SafetyRules;
use crate::raft_group::{
    ApplyResult, ApplyTask, FSYNC_BARRIER, GroupParams, GroupReady, LogId, MemberKind, MemberLog,
    MessageBody, RaftConfig, RaftGroup, RaftMessage,
};
use aikv_sys::alloc::ledger;

/// A group in which messages, disk writes and apply tasks take no time. Member 1 is the primary.
struct InstantGroup {
    members: Vec<RaftGroup>,
    end_offset: u64,
    /// The number of commit notices and apply reports so far.
    extra_messages: usize,
    /// The last index that each state machine has applied.
    applied: Vec<LogIndex>,
    /// The number of apply tasks so far, each of which wakes a main thread.
    apply_tasks: usize,
    /// `Some` while member 2 runs a long command. Holds back the results from that member's state machine.
    delayed: Option<Vec<ApplyResult>>,
    now_us: u64,
    /// The number of appends so far.
    appends: usize,
    /// The member that receives nothing.
    paused: Option<MemberId>,
}

pub(super) fn data_member(id: u64, log: MemberLog, config: RaftConfig) -> RaftGroup {
    let (id, kind, rules) = (MemberId(id), MemberKind::Data, SafetyRules::default());
    RaftGroup::new(GroupParams { id, kind, log, incarnation: 1, config, rules, seed: 1 })
}

impl InstantGroup {
    fn new() -> InstantGroup {
        InstantGroup::of(2)
    }

    fn of(size: u64) -> InstantGroup {
        let log = MemberLog::bootstrap(&(1..=size).map(MemberId).collect::<Vec<_>>());
        let members = (1..=size).map(|id| data_member(id, log.clone(), RaftConfig::default())).collect();
        let applied = vec![LogIndex::ZERO; size as usize];
        let mut group = InstantGroup {
            members,
            end_offset: 0,
            extra_messages: 0,
            applied,
            apply_tasks: 0,
            delayed: None,
            now_us: 0,
            appends: 0,
            paused: None,
        };
        for idx in 1..size as usize {
            group.run(idx, |_, _| {});
        }
        group.run(0, |member, _| member.campaign());
        assert!(group.members[0].is_serving());
        group
    }

    /// Returns a group whose replicas have no readers.
    fn unobserved(size: u64) -> InstantGroup {
        let mut group = InstantGroup::of(size);
        for member in &mut group.members {
            for id in 2..=size {
                member.set_member_observed(MemberId(id), false);
            }
        }
        group
    }

    /// Runs `action` on a member, and then everything that follows from it.
    fn run(&mut self, idx: usize, action: impl FnOnce(&mut RaftGroup, &mut GroupReady)) {
        let mut out = GroupReady::default();
        action(&mut self.members[idx], &mut out);
        self.members[idx].handle_ready(&mut out);
        self.members[idx].pace_appends(self.now_us, &mut out);
        self.dispatch(idx, out);
    }

    fn dispatch(&mut self, idx: usize, out: GroupReady) {
        for batch in out.wal_batches {
            self.run(idx, |member, out| member.on_persisted(batch.ready_number, out));
            for message in batch.messages {
                self.send(message);
            }
        }
        for message in out.messages {
            self.send(message);
        }
        for task in out.apply_tasks {
            let result = match task {
                ApplyTask::LoadSnapshot(_) => ApplyResult::SnapshotLoaded,
                ApplyTask::BecomePrimary(term) => ApplyResult::BecamePrimary(term),
                ApplyTask::Apply { last_index, .. } => {
                    self.apply_tasks += 1;
                    self.applied[idx] = self.applied[idx].max(last_index);
                    ApplyResult::Applied(last_index)
                }
                _ => continue,
            };
            match self.delayed.as_mut().filter(|_| idx == 1) {
                Some(delayed) => delayed.push(result),
                None => self.run(idx, |member, out| member.on_apply_result(result, out)),
            }
        }
    }

    fn send(&mut self, message: RaftMessage) {
        let is_extra = matches!(message.body, MessageBody::CommitNotice { .. } | MessageBody::ApplyReport);
        self.extra_messages += usize::from(is_extra);
        self.appends += usize::from(message.has_log_data());
        if self.paused != Some(message.to) {
            self.run(message.to.0 as usize - 1, |member, out| member.step(message, out));
        }
    }

    fn write(&mut self) {
        self.end_offset += 1;
        let (term, end_offset) = (self.members[0].term(), self.end_offset);
        let executed = ApplyResult::ProposeWrites { term, commands: "x".into(), end_offset };
        self.run(0, |member, out| member.on_apply_result(executed, out));
    }

    fn tick(&mut self) {
        self.run(0, |member, out| member.tick(0, out));
    }

    /// Advances the time without a tick.
    fn wait(&mut self, us: u64) {
        self.now_us += us;
        self.run(0, |_, _| {});
    }

    /// Returns a group of three members whose leader has just started an interval of pacing.
    fn paced() -> InstantGroup {
        let mut group = InstantGroup::unobserved(3);
        for _ in 0..20 {
            group.write();
        }
        group.wait(1_000);
        group
    }

    fn last_indexes(&self) -> Vec<LogIndex> {
        self.members.iter().map(|member| member.log().last_id().index).collect()
    }

    fn acked_offset(&self) -> Option<u64> {
        self.members[0].followers()[0].acked_offset
    }
}

#[test]
fn only_an_observed_replica_applies_each_write_at_once_under_load() {
    let mut group = InstantGroup::of(3);
    group.members[0].set_member_observed(MemberId(3), false);
    let notices = group.extra_messages;
    for _ in 0..100 {
        group.write();
        assert_eq!(group.applied[1], group.members[0].commit_index());
    }
    assert_eq!(group.extra_messages, notices + 100);
}

#[test]
fn unobserved_replica_gets_a_notice_only_after_a_tick_without_appends() {
    let mut group = InstantGroup::unobserved(2);
    let (notices, tasks) = (group.extra_messages, group.apply_tasks);
    let tick_both = |group: &mut InstantGroup| {
        group.tick();
        group.run(1, |member, out| member.tick(0, out));
    };
    for _ in 0..10 {
        for _ in 0..3 {
            group.write();
        }
        tick_both(&mut group);
    }
    assert_eq!(group.extra_messages, notices);
    assert!(group.apply_tasks <= tasks + 11, "one task per tick");
    group.write();
    assert!(group.applied[1] < group.members[0].commit_index());
    tick_both(&mut group);
    tick_both(&mut group);
    assert_eq!(group.applied[1], group.members[0].commit_index());
    group.write();
    group.run(0, |member, _| member.request_apply_reports());
    assert_eq!(group.acked_offset(), Some(group.end_offset), "WAIT needs no tick");
}

#[test]
fn follower_outside_the_quorum_gets_one_append_per_millisecond() {
    let mut group = InstantGroup::paced();
    let (appends, first) = (group.appends, group.members[0].commit_index());
    for _ in 0..10 {
        group.write();
    }
    assert_eq!(group.members[0].commit_index(), first + 10);
    assert_eq!(group.last_indexes(), [first + 10, first, first + 10]);
    assert_eq!(group.members[0].appends_due_us(), Some(group.now_us + 1_000));
    group.wait(1_000);
    assert_eq!((group.last_indexes(), group.appends), (vec![first + 10; 3], appends + 11));
}

#[test]
fn paused_follower_delays_one_commit_by_a_millisecond() {
    let mut group = InstantGroup::paced();
    let first = group.members[0].commit_index();
    group.paused = Some(MemberId(3));
    group.write();
    assert_eq!(group.members[0].commit_index(), first);
    group.wait(1_000);
    for count in 1..10 {
        assert_eq!(group.members[0].commit_index(), first + count);
        group.write();
    }
}

#[test]
fn follower_with_the_newer_log_campaigns_once_the_other_has() {
    let mut group = InstantGroup::paced();
    group.write();
    group.paused = Some(MemberId(1));
    let mut ticks = 0;
    while !group.members[2].is_leader() {
        for idx in 1..3 {
            group.run(idx, |member, out| member.tick(0, out));
        }
        ticks += 1;
    }
    // The timeouts of members 2 and 3 are at most 53 and at least 54 ticks.
    assert!(ticks <= 53, "{ticks}");
}

#[test]
fn writes_share_an_entry_unless_they_are_large_or_follow_a_barrier() {
    let executed = |commands: &[u8], term, end_offset| ApplyResult::ProposeWrites {
        term: Term(term),
        commands: commands.to_vec().into(),
        end_offset,
    };
    ledger::isolate_thread();
    let mut first = executed(b"a", 1, 1);
    assert!(!first.try_merge(&executed(b"b", 2, 2)) && !first.try_merge(&executed(&[0; 1 << 20], 1, 2)));
    assert!(first.try_merge(&executed(FSYNC_BARRIER, 1, 2)) && !first.try_merge(&executed(b"c", 1, 3)));
    assert_eq!(format!("{first:?}"), format!("{:?}", executed(&[b"a", FSYNC_BARRIER].concat(), 1, 2)));
    assert!(ledger::total_bytes() > FSYNC_BARRIER.len(), "the merged writes cause no eviction");
}

#[test]
fn awaited_entry_is_applied_although_more_entries_follow() {
    let mut group = InstantGroup::unobserved(2);
    for _ in 0..20 {
        group.write();
    }
    let (leader, replica) = (&group.members[0], &group.members[1]);
    let committed = LogId { term: leader.term(), index: replica.commit_index() };
    assert!(group.applied[1] < committed.index && committed.index < replica.log().last_id().index);
    let body = MessageBody::CommitNotice { committed, wants_report: true };
    group.send(RaftMessage { from: MemberId(1), to: MemberId(2), status: Default::default(), body });
    assert_eq!(group.applied[1], committed.index);
}

#[test]
fn replica_counts_for_wait_only_after_it_has_applied_the_write() {
    let mut group = InstantGroup::new();
    for _ in 0..20 {
        group.write();
    }
    group.delayed = Some(Vec::new());
    group.write();
    group.run(0, |member, _| member.request_apply_reports());
    assert!(group.acked_offset() < Some(21));
    for result in group.delayed.take().unwrap_or_default() {
        group.run(1, |member, out| member.on_apply_result(result, out));
    }
    assert_eq!(group.acked_offset(), Some(21), "the report needs no tick, even under load");
}

#[test]
fn stuck_state_machine_has_a_bounded_queue_and_log() {
    let config = RaftConfig {
        max_apply_queue_bytes: 5_000,
        max_pending_bytes: 20_000,
        snapshot_threshold_bytes: 20_000,
        ..RaftConfig::default()
    };
    let mut group = data_member(3, MemberLog::bootstrap(&[MemberId(1), MemberId(3)]), config);
    group.handle_ready(&mut GroupReady::default());
    group.on_apply_result(ApplyResult::SnapshotLoaded, &mut GroupReady::default());
    let offer = |group: &mut RaftGroup| {
        let last = group.log().last_id();
        let mut message = append(2, last.index.0 + 1, last.term.0, last.index.0 + 1);
        message.entries[0].data = vec![b'x'; 1_000].into();
        let out = deliver(group, message);
        for batch in &out.wal_batches {
            group.on_persisted(batch.ready_number, &mut GroupReady::default());
        }
        out.apply_tasks.len()
    };
    assert_eq!((0..200).map(|_| offer(&mut group)).sum::<usize>(), 5);
    let last = group.log().last_id().index;
    assert!((40..50).contains(&last.0) && !group.is_ready_to_lead(), "{last}");
    group.on_apply_result(ApplyResult::Applied(LogIndex(6)), &mut GroupReady::default());
    assert_eq!((offer(&mut group), offer(&mut group), group.log().last_id().index), (1, 0, last + 1));
}

/// Runs a single-member group for three seconds and returns the number of snapshots that it takes. The group
/// treats `snapshot_bytes` as the size of each snapshot.
fn snapshot_count(snapshot_bytes: u64, max_pending_bytes: u64) -> u64 {
    let mut sim = single_member(1);
    sim.config.raft_config =
        RaftConfig { snapshot_threshold_bytes: 300, max_pending_bytes, ..RaftConfig::default() };
    sim.kill(0);
    sim.boot(0);
    sim.machines[0].group.as_mut().expect("the member is running").set_snapshot_bytes(snapshot_bytes);
    sim.run_for(3_000_000);
    sim.stats.snapshots
}

#[test]
fn snapshot_interval_grows_with_the_snapshot_unless_entries_use_too_much_memory() {
    let counts = [(0, u64::MAX), (20_000, u64::MAX), (20_000, 10_000)].map(|(a, b)| snapshot_count(a, b));
    let [small, large, short_of_memory] = counts;
    assert!(large > 0 && small > 3 * large && short_of_memory > large, "{counts:?}");
}

#[test]
fn recovery_requests_back_off_without_a_leader() {
    let mut log = witness(RaftConfig::default()).log().clone();
    log.lost_tail = true;
    let (mut group, mut out) = (data_member(3, log, RaftConfig::default()), GroupReady::default());
    for _ in 0..1_000 {
        group.tick(0, &mut out);
    }
    let is_request = |message: &&RaftMessage| matches!(message.body, MessageBody::RecoveryRequest(_));
    let rounds = out.messages.iter().filter(is_request).count() / 2;
    assert!((25..35).contains(&rounds), "{rounds} rounds in ten seconds");
}

#[test]
fn idle_leader_sends_ten_heartbeats_per_second_and_keeps_its_lease() {
    let (mut group, mut now_us) = (InstantGroup::new(), 0);
    let mut run_for_a_second = |has_readers: bool| {
        let (mut messages, mut wakeups, mut leased_ticks) = (0, 0, 0);
        for _ in 0..100 {
            let (leader, mut out) = (&mut group.members[0], GroupReady::default());
            if has_readers {
                leader.mark_active();
            }
            now_us += 10_000;
            wakeups += u32::from(leader.ticks_until_due() == 1);
            leased_ticks += u32::from(leader.lease_expiry_us() > Some(now_us + 250_000));
            leader.tick(now_us, &mut out);
            leader.handle_ready(&mut out);
            messages += out.messages.len();
            group.dispatch(0, out);
        }
        (messages, wakeups, leased_ticks)
    };
    run_for_a_second(false);
    assert_eq!([run_for_a_second(false), run_for_a_second(true)], [(10, 10, 100), (20, 100, 100)]);
}
