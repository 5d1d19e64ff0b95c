//! Tests of members whose log or snapshot was corrupt.

use super::MemberKind;
use super::tests::single_member;

/// The repaired member receives a snapshot from the time when it was the only voter.
#[test]
fn member_with_discarded_log_does_not_lead_an_old_configuration() {
    let mut sim = single_member(1);
    sim.add_member(MemberKind::Data);
    sim.run_for(3_000_000);
    sim.maybe_discard_log(0);
    let conf_state =
        |sim: &super::Sim| sim.machines[0].group.as_ref().map(|group| group.conf_state().clone());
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
