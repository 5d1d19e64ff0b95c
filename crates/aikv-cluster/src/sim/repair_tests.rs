//! Tests of members whose log is corrupt, incomplete or no longer needed.

use super::faults::Traffic;
use super::tests::{deliver, sim_config, single_member};
use super::{
    FaultProfile, GroupParams, GroupReady, MemberKind, MemberLog, MessageBody, MessageType, RaftConfig,
    RaftGroup, Reply, Sim, SimConfig,
};
use crate::ids::{LogIndex, MemberId};
use crate::raft_group::safety_rules::SafetyRules;
use crate::raft_group::{DesiredMembership, GroupEvent, RaftMessage, SenderStatus};
use raft::eraftpb::{EntryType, Message};
use std::collections::BTreeSet;
use std::sync::Arc;

fn start_member(kind: MemberKind, log: MemberLog) -> RaftGroup {
    let (config, rules) = (RaftConfig::default(), SafetyRules::default());
    RaftGroup::new(GroupParams { id: MemberId(3), kind, log, incarnation: 1, config, rules, seed: 1 })
}

fn start_witness(log: MemberLog) -> RaftGroup {
    start_member(MemberKind::Witness, log)
}

/// Runs a member that receives no messages, and returns the members to which it sends recovery requests.
fn asked_members(group: &mut RaftGroup) -> BTreeSet<u64> {
    let mut out = GroupReady::default();
    for _ in 0..3 * RaftConfig::default().election_ticks {
        group.tick(0, &mut out);
    }
    out.messages.retain(|message| matches!(message.body, MessageBody::RecoveryRequest(_)));
    out.messages.iter().map(|message| message.to.0).collect()
}

#[test]
fn leader_that_steps_down_before_its_first_commit_resumes_recovery() {
    let mut log = MemberLog::bootstrap(&[MemberId(1), MemberId(2), MemberId(3)]);
    log.lost_tail = true;
    let mut group = start_witness(log);
    let term = group.term().0 + 1;
    group.campaign();
    for msg_type in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        for from in [1, 2] {
            deliver(&mut group, Message { msg_type, from, to: 3, term, ..Message::default() });
        }
    }
    assert!(group.is_leader());
    assert_eq!(asked_members(&mut group), BTreeSet::from([1, 2]));
}

#[test]
fn member_with_discarded_log_is_not_elected_by_recovering_members() {
    for was_discarded in [false, true] {
        let mut log = MemberLog::bootstrap(&[MemberId(1), MemberId(2), MemberId(3)]);
        (log.lost_tail, log.was_discarded) = (true, was_discarded);
        let mut group = start_member(MemberKind::Data, log);
        let (term, status) = (group.term().0 + 1, SenderStatus { lost_tail: true, ..Default::default() });
        group.campaign();
        for msg_type in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
            for from in [1, 2] {
                let body =
                    MessageBody::Raft(Message { msg_type, from, to: 3, term, ..Message::default() }.into());
                let vote = RaftMessage { from: MemberId(from), to: group.id(), status, body };
                group.step(vote, &mut GroupReady::default());
            }
        }
        assert_eq!(group.is_leader(), !was_discarded);
    }
}

#[test]
fn witness_that_was_never_added_asks_to_stop_when_it_leaves_the_topology() {
    let mut group = start_witness(MemberLog::default());
    let desired = DesiredMembership { data_voters: [MemberId(1), MemberId(2)].into(), ..Default::default() };
    group.set_desired_membership(DesiredMembership { witnesses: [group.id()].into(), ..desired.clone() });
    assert_eq!(asked_members(&mut group), BTreeSet::new());
    group.set_desired_membership(desired);
    assert_eq!(asked_members(&mut group), BTreeSet::from([1, 2]));
}

/// Delivers a removal notice from a leader whose last configuration change is at `conf_index`. Returns true
/// if the member accepts the notice.
fn accepts_removal(group: &mut RaftGroup, conf_index: u64) -> bool {
    let status = SenderStatus { conf_index: LogIndex(conf_index), ..SenderStatus::default() };
    let mut out = GroupReady::default();
    group.step(
        RaftMessage { from: MemberId(1), to: group.id(), status, body: MessageBody::MemberRemoved },
        &mut out,
    );
    out.events.contains(&GroupEvent::Removed)
}

#[test]
fn removal_notice_from_an_older_configuration_needs_confirmation_by_the_topology() {
    let unlisted = DesiredMembership { data_voters: [MemberId(1), MemberId(2)].into(), ..Default::default() };
    let listed = DesiredMembership { witnesses: [MemberId(3)].into(), ..unlisted.clone() };
    // The configuration of a bootstrapped log is at index 1.
    let mut group = start_witness(MemberLog::bootstrap(&[MemberId(1), MemberId(2), MemberId(3)]));
    assert!(!accepts_removal(&mut group, 0));
    group.set_desired_membership(listed.clone());
    assert!(!accepts_removal(&mut group, 0));
    assert!(accepts_removal(&mut group, 2));
    group.set_desired_membership(unlisted);
    assert!(accepts_removal(&mut group, 0));

    let mut empty = start_witness(MemberLog::default());
    empty.set_desired_membership(listed);
    assert!(!accepts_removal(&mut empty, 2));
}

/// The cluster was restored from a backup that was taken before this node joined.
#[test]
fn metadata_member_accepts_a_removal_notice_from_an_older_configuration() {
    let members = [MemberId(1), MemberId(2), MemberId(3)];
    let mut group = start_member(MemberKind::Meta, MemberLog::bootstrap(&members));
    group.set_desired_membership(DesiredMembership { data_voters: members.into(), ..Default::default() });
    assert!(accepts_removal(&mut group, 0));
}

fn three_members() -> Sim {
    let config = SimConfig { fault_duration_us: u64::MAX / 2, ..sim_config(3, FaultProfile::None, None) };
    let mut sim = Sim::new(1, config);
    sim.run_for(1_000_000);
    sim
}

/// Delivers a request from an unknown member to the leader on machine `idx`, and runs the simulation for a
/// second. Returns true if the leader replies with a removal notice.
fn notifies_unknown_member(sim: &mut Sim, idx: usize) -> bool {
    let (from, body) = (MemberId(99), MessageBody::RecoveryRequest(0));
    let to = sim.machines[idx].id.expect("the machine has a member");
    sim.machines[idx].inbox.push(RaftMessage { from, to, status: SenderStatus::default(), body });
    let notices_before = sim.stats.removal_notices;
    sim.run_for(1_000_000);
    sim.stats.removal_notices > notices_before
}

/// The other voters may have elected a new leader, which may have added the unknown member.
#[test]
fn isolated_leader_sends_no_removal_notice() {
    let mut sim = three_members();
    let leader = sim.leader().expect("a leader is elected");
    assert!(notifies_unknown_member(&mut sim, leader));
    sim.isolate(leader, Traffic::Outgoing);
    assert!(!notifies_unknown_member(&mut sim, leader));
}

/// The leader's applied index stays behind its commit index, because the followers commit without it.
#[test]
fn leader_with_slow_disk_sends_removal_notice() {
    let mut sim = three_members();
    let leader = sim.leader().expect("a leader is elected");
    sim.machines[leader].disk.slow_until = u64::MAX;
    assert!(notifies_unknown_member(&mut sim, leader));
}

/// The member whose log was discarded receives an old snapshot, which lists that member as the only voter.
#[test]
fn member_with_discarded_log_does_not_lead_an_old_configuration() {
    let mut sim = single_member(1);
    sim.add_member(MemberKind::Data);
    sim.run_for(3_000_000);
    sim.maybe_discard_log(0);
    let conf_state = |sim: &Sim| sim.machines[0].group.as_ref().map(|group| group.conf_state().clone());
    while conf_state(&sim).is_none_or(|conf_state| conf_state.voters != [1]) {
        assert!(sim.now < 10_000_000, "the old snapshot never arrived");
        sim.step().expect("no invariant is violated");
    }
    sim.kill(1);
    sim.network.no_log_to = Some(0);
    sim.run_for(3_000_000);
    assert_eq!((sim.leader(), conf_state(&sim).map(|conf_state| conf_state.voters)), (None, Some(vec![1])));
    sim.heal();
    sim.config.fault_duration_us = 0;
    sim.run().expect("the history is linearizable");
}

/// The replica and one witness lag behind, and only that witness catches up, from a snapshot. It then wins
/// the election after the primary has failed. Only the other two witnesses can supply the replica.
#[test]
fn witness_without_old_entries_transfers_leadership_to_another_witness() {
    let config = SimConfig { data_members: 2, witnesses: 3, ..sim_config(4, FaultProfile::None, None) };
    let mut sim = Sim::new(1, SimConfig { fault_duration_us: u64::MAX / 2, ..config });
    sim.run_for(1_000_000);
    let primary = sim.leader().expect("a leader is elected");
    let (replica, witness) = (1 - primary, 2);
    sim.kill(replica);
    sim.kill(witness);
    sim.run_for(4_000_000);
    sim.boot(witness);
    sim.run_for(1_000_000);
    sim.kill(primary);
    while sim.leader() != Some(witness) {
        assert!(sim.now < 10_000_000, "the witness was never elected");
        sim.transfer_leadership(witness);
        sim.run_for(50_000);
    }
    assert!(
        sim.machines[witness].disk.written.base.index > sim.machines[replica].disk.written.last_id().index
    );
    sim.boot(replica);
    sim.run_for(3_000_000);
    assert_eq!(sim.leader(), Some(replica));
}

/// A sole voter that removes a learner passes through this joint configuration.
#[test]
fn restored_sole_voter_does_not_lead_a_joint_configuration() {
    let mut log = MemberLog::bootstrap(&[MemberId(3)]);
    Arc::make_mut(&mut log.snapshot).conf_state.voters_outgoing = vec![3];
    log.lost_tail = true;
    let mut group = start_witness(log);
    group.mark_restored();
    let data_voters = [MemberId(1), MemberId(2)].into();
    group.set_desired_membership(DesiredMembership {
        data_voters,
        witnesses: [group.id()].into(),
        ..Default::default()
    });
    assert_eq!(asked_members(&mut group), BTreeSet::from([1, 2]));
    assert!(!group.is_leader());
}

/// Returns true if a member has stored a configuration change that it does not know to be committed, and that
/// follows the addition of a learner.
pub(super) fn has_pending_promotion(sim: &Sim, idx: usize) -> bool {
    let (group, log) = (sim.machines[idx].group.as_ref().expect("running"), &sim.machines[idx].disk.written);
    let mut uncommitted = (group.commit_index().0 + 1..).map_while(|index| log.entry(LogIndex(index)));
    !group.conf_state().learners.is_empty()
        && uncommitted.any(|entry| entry.get_entry_type() != EntryType::EntryNormal)
}

/// A group of four voters gains a fifth. Two voters are cut off before they learn that the change is
/// committed, and the leader later loses all entries after that change. With the vote of the recovering
/// leader, these two form a majority of the old voters. The other three members must therefore not have
/// committed a write without them.
#[test]
fn election_in_the_previous_configuration_loses_no_write() {
    for seed in 1..=8 {
        let config = SimConfig {
            data_members: 4,
            witnesses: 0,
            everysec: true,
            ..sim_config(6, FaultProfile::None, None)
        };
        let mut sim = Sim::new(seed, SimConfig { fault_duration_us: u64::MAX / 2, ..config });
        sim.run_for(1_000_000);
        let leader = sim.leader().expect("a leader is elected");
        let [candidate, lagging, current] = [1, 2, 3].map(|offset| (leader + offset) % 4);
        sim.isolate(lagging, Traffic::Incoming);
        sim.add_member(MemberKind::Data);
        while !has_pending_promotion(&sim, candidate) {
            assert!(sim.now < 10_000_000, "seed {seed}: the new member was never promoted");
            sim.step().expect("no invariant is violated");
        }
        sim.isolate(candidate, Traffic::Incoming);
        let mut old_log = sim.machines[leader].disk.written.clone();
        old_log.lost_tail = true;
        sim.run_for(100_000);
        sim.kill(leader);
        sim.machines[leader].disk = super::Disk::new(MemberKind::Data, &old_log);
        sim.kill(current);
        sim.kill(4);
        sim.network = Default::default();
        sim.boot(leader);
        sim.run_for(3_000_000);
        sim.heal();
        sim.config.fault_duration_us = 0;
        sim.run().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn corrupt_snapshot_is_replaced_before_it_is_sent() {
    let mut sim = single_member(1);
    sim.add_member(MemberKind::Data);
    sim.add_member(MemberKind::Witness);
    sim.run_for(3_000_000);
    sim.transfer_leadership(1);
    sim.run_for(1_000_000);
    let (requests, leader) = (sim.stats.snapshot_requests, sim.machines[1].group.as_mut().expect("running"));
    let corrupt = leader.log().snapshot.data.clone();
    leader.reject_snapshot(&corrupt);
    sim.maybe_discard_log(0);
    sim.run_for(5_000_000);
    let log = &sim.machines[0].disk.written;
    assert!(!log.lost_tail && log.snapshot.data != corrupt && sim.stats.snapshot_requests > requests);
}

/// The replica loses its log as soon as it votes, or later. The primary then has uncommitted entries, which
/// include the end of joint consensus in the first case. A long outage also makes the primary step down.
#[test]
fn pair_is_repaired_although_the_primary_has_a_corrupt_snapshot_and_uncommitted_entries() {
    for (voting_us, outage_us) in [(0, 100_000), (0, 1_000_000), (200_000, 100_000), (200_000, 1_000_000)] {
        let mut sim = single_member(1);
        sim.add_member(MemberKind::Data);
        while sim.machines[0].group.as_ref().is_some_and(|group| group.conf_state().voters.len() < 2) {
            sim.step().expect("no invariant is violated");
        }
        sim.run_for(voting_us);
        sim.kill(1);
        sim.run_for(outage_us);
        let primary = sim.machines[0].group.as_mut().expect("running");
        assert!(primary.commit_index() < primary.log().last_id().index);
        primary.reject_snapshot(&primary.log().snapshot.data.clone());
        let writes = |sim: &Sim| sim.ops.iter().filter(|entry| entry.op.reply == Some(Reply::Done)).count();
        let writes_before = writes(&sim);
        sim.network.snapshot_delay_us = 2_000_000;
        sim.maybe_discard_log(1);
        sim.run_for(2_000_000);
        assert_eq!(writes(&sim), writes_before, "a write with one copy was acknowledged");
        sim.heal();
        sim.config.fault_duration_us = 0;
        sim.run().unwrap_or_else(|error| panic!("after {voting_us} and {outage_us} us: {error}"));
    }
}
