//! Members with different election timeouts, and the timing of snapshots.

use super::cost_tests::data_member;
use super::rule_tests::start;
use super::tests::{deliver, heartbeat, witness};
use super::{
    GroupParams, GroupReady, MemberKind, MemberLog, MessageBody, MessageType, RaftConfig, RaftGroup,
};
use crate::ids::MemberId;
use crate::raft_group::{ApplyResult, ApplyTask};
use crate::timing::Timing;
use raft::eraftpb::Message;

fn tick(group: &mut RaftGroup, ticks: u64) {
    for _ in 0..ticks {
        group.tick(0, &mut GroupReady::default());
    }
}

/// Delivers a heartbeat and completes the resulting writes. Returns the promise in the response.
fn promised_ms(group: &mut RaftGroup, disk: &mut MemberLog) -> u64 {
    let out = deliver(group, heartbeat());
    for batch in &out.wal_batches {
        disk.apply_batch(batch);
        group.on_persisted(batch.ready_number, &mut GroupReady::default());
    }
    let MessageBody::Raft(response) = &out.messages[0].body else { panic!("{out:?}") };
    response.reject_hint
}

fn grants_vote(group: &mut RaftGroup) -> bool {
    let request =
        Message { term: 9, log_term: 9, index: 9, msg_type: MessageType::MsgRequestVote, ..heartbeat() };
    deliver(group, request);
    group.log().hard_state.vote == 1
}

#[test]
fn promise_is_durable_before_it_is_made_and_until_it_ends() {
    let config = RaftConfig::default();
    let mut group = witness(config);
    let mut disk = group.log().clone();
    group.set_timing(Timing::from_ms(4_000));
    assert_eq!([(); 2].map(|()| promised_ms(&mut group, &mut disk)), [400, 4_000]);
    group.set_timing(Timing::default());
    assert_eq!((promised_ms(&mut group, &mut disk), disk.promise.as_ms()), (400, 4_000));

    let (id, kind, log, rules) = (MemberId(3), MemberKind::Witness, disk.clone(), Default::default());
    let mut restarted = RaftGroup::new(GroupParams { id, kind, log, incarnation: 2, config, rules, seed: 1 });
    for member in [&mut group, &mut restarted] {
        tick(member, 399);
        member.campaign();
        assert!(!grants_vote(member) && !member.describe().contains("Candidate"));
    }
    assert_eq!((promised_ms(&mut group, &mut disk), disk.promise.as_ms()), (400, 400));
    tick(&mut restarted, 2);
    assert!(grants_vote(&mut restarted));
}

#[test]
fn lease_and_heartbeats_follow_the_timeouts_of_the_followers() {
    let mut sim = start(3, None);
    for (timeouts_ms, lease_ms) in
        [([4_000, 400, 400], 367), ([4_000, 2_000, 400], 1_871), ([800, 4_000, 4_000], 743)]
    {
        for (machine, ms) in sim.machines.iter_mut().zip(timeouts_ms) {
            machine.timing = Timing::from_ms(ms);
        }
        sim.run_for(3_000_000);
        let left_ms = (sim.machines[0].lease_expiry_us.expect("a lease") - sim.local_time_us(0)) / 1000;
        assert!((lease_ms / 2..=lease_ms).contains(&left_ms), "{left_ms} ms with {timeouts_ms:?}");
    }
    assert_eq!(sim.stats.elections, 1);
}

#[test]
fn failed_handover_needs_a_new_term_for_the_lease_only_if_timeout_now_was_sent() {
    let mut sim = start(3, None);
    for (is_target_behind, elections) in [(true, 1), (false, 2)] {
        sim.network.no_log_to = is_target_behind.then_some(1);
        sim.network.timeout_now_delay_us = 60_000_000;
        sim.run_for(500_000);
        sim.transfer_leadership(1);
        sim.run_for(500_000);
        assert_eq!((sim.stats.elections, sim.machines[0].lease_expiry_us.is_some()), (1, is_target_behind));
        let succeeded = sim.stats.succeeded;
        sim.run_for(2_500_000);
        assert!(sim.stats.succeeded > succeeded && sim.stats.elections == elections);
        assert!(sim.machines[0].lease_expiry_us.is_some());
    }
}

#[test]
fn members_with_the_same_log_take_their_snapshots_at_different_entries() {
    let config = RaftConfig { snapshot_threshold_bytes: 10_000, ..RaftConfig::default() };
    let first_snapshots = [2, 3, 4].map(|id| {
        let mut group = data_member(id, MemberLog::bootstrap(&[1, 2, 3, 4].map(MemberId)), config);
        group.handle_ready(&mut GroupReady::default());
        group.on_apply_result(ApplyResult::SnapshotLoaded, &mut GroupReady::default());
        (2..200).find(|index| {
            let mut append = super::tests::append(2, *index, (*index - 1).min(2), *index);
            (append.to, append.entries[0].data) = (id, vec![0; 100].into());
            let mut out = deliver(&mut group, append);
            group.on_persisted(out.wal_batches[0].ready_number, &mut out);
            group.handle_ready(&mut out);
            out.apply_tasks.iter().any(|task| matches!(task, ApplyTask::SaveSnapshot(_)))
        })
    });
    let [a, b, c] = first_snapshots.map(|index| index.expect("a snapshot"));
    assert!(a != b && b != c && a != c, "{first_snapshots:?}");
}
