//! Directed scenarios for the safety rules that random runs rarely need. Each scenario succeeds with all
//! rules, and fails without its rule.

use super::faults::Traffic;
use super::repair_tests::has_pending_promotion;
use super::tests::sim_config;
use super::{FaultProfile, MemberKind, Network, RaftConfig, RaftGroup, SafetyRule, Sim, SimConfig};
use crate::ids::{LogIndex, MemberId};
use raft::eraftpb::EntryType;

/// Runs with the given rule disabled. The error describes the violated property.
type Scenario = fn(Option<SafetyRule>) -> Result<(), String>;

const SCENARIOS: [(SafetyRule, Scenario); 7] = [
    (SafetyRule::CommitIndexWithLog, power_loss_revives_overwritten_entries),
    (SafetyRule::RecoverLostTail, power_loss_revives_overwritten_entries),
    (SafetyRule::SyncConfChanges, power_loss_follows_a_promotion),
    (SafetyRule::DelayRemoval, voters_crash_after_a_removal),
    (SafetyRule::NoLeaseAfterTransfer, leader_misses_the_election_of_its_successor),
    (SafetyRule::NoGapBeforeWitness, witness_joins_while_a_replica_lags),
    (SafetyRule::NoGapBeforeWitness, lagging_replica_joins_after_a_witness),
];

#[test]
pub(super) fn directed_scenarios_fail_only_without_their_rule() {
    for (rule, scenario) in SCENARIOS {
        assert_eq!(scenario(None), Ok(()), "with {rule:?}");
        println!("without {rule:?}: {}", scenario(Some(rule)).expect_err(&format!("{rule:?} is needed")));
    }
}

/// Starts a group that takes no periodic snapshots, because storing one fsyncs the log. Machine 0 leads.
pub(super) fn start(data_members: usize, disabled: Option<SafetyRule>) -> Sim {
    let config = SimConfig {
        data_members,
        everysec: true,
        raft_config: RaftConfig::default(),
        fault_duration_us: u64::MAX / 2,
        ..sim_config(0, FaultProfile::None, disabled)
    };
    let mut sim = Sim::new(1, config);
    if let Some(group) = &mut sim.machines[0].group {
        group.campaign();
    }
    sim.run_for(100_000);
    assert_eq!(sim.leader(), Some(0));
    sim
}

impl Sim {
    pub(super) fn group(&self, idx: usize) -> &RaftGroup {
        self.machines[idx].group.as_ref().expect("the member is running")
    }

    fn run_until(&mut self, mut is_done: impl FnMut(&mut Sim) -> bool) {
        while !is_done(self) {
            assert!(self.now < 20_000_000, "the scenario does not reach its next step");
            self.step().expect("no invariant is violated");
        }
    }

    fn finish(mut self) -> Result<(), String> {
        self.heal();
        self.config.fault_duration_us = 0;
        self.run()
    }
}

/// A former leader has fsynced its uncommitted entries, but not the committed ones that replace them. Neither
/// its own commit index nor that of a heartbeat may then apply to the old entries.
fn power_loss_revives_overwritten_entries(disabled: Option<SafetyRule>) -> Result<(), String> {
    let mut sim = start(3, disabled);
    sim.isolate(0, Traffic::Both);
    sim.run_for(1_600_000);
    let overwritten = sim.group(0).log().last_id();
    sim.network = Network::default();
    sim.run_until(|sim| sim.machines[0].disk.written.hard_state.commit > overwritten.index.0);
    sim.network.no_log_to = Some(0);
    sim.run_for(1_000);
    sim.cut_power(0);
    assert_eq!(sim.machines[0].disk.written.last_id(), overwritten);
    sim.boot(0);
    sim.run_for(200_000);
    if sim.group(0).commit_index() >= overwritten.index {
        return Err("an overwritten entry is committed".to_owned());
    }
    sim.finish()
}

/// A sole voter loses power after a second member has learned of its promotion.
fn power_loss_follows_a_promotion(disabled: Option<SafetyRule>) -> Result<(), String> {
    let mut sim = start(1, disabled);
    sim.add_member(MemberKind::Data);
    sim.run_until(|sim| has_pending_promotion(sim, 0));
    sim.machines[0].disk.free_at = u64::MAX / 2;
    sim.run_until(|sim| sim.group(1).is_voter());
    sim.machines[0].disk.queue.clear();
    sim.cut_power(0);
    sim.power_losses.push((sim.now, true));
    sim.isolate(0, Traffic::Both);
    sim.boot(0);
    while sim.now < 4_000_000 {
        sim.step()?;
    }
    sim.finish()
}

/// A group shrinks from four voters to three, and loses its leader. The other two restart before they have
/// stored that joint consensus is over, so they need the vote of the removed member.
fn voters_crash_after_a_removal(disabled: Option<SafetyRule>) -> Result<(), String> {
    let mut sim = start(4, disabled);
    sim.network.no_log_to = Some(3);
    sim.desired.data_voters.pop_last();
    sim.publish_desired_membership();
    sim.run_until(|sim| {
        for disk in sim.machines[1..3].iter_mut().map(|machine| &mut machine.disk) {
            let entries = (2..).map_while(|index| disk.written.entry(LogIndex(index)));
            if entries.filter(|entry| entry.get_entry_type() != EntryType::EntryNormal).count() == 2 {
                disk.free_at = u64::MAX / 2;
            }
        }
        sim.group(0).has_desired_membership()
    });
    sim.run_for(2_000_000);
    sim.dead = Some(0);
    for idx in 0..3 {
        sim.machines[idx].disk.queue.clear();
        sim.kill(idx);
    }
    sim.finish()
}

/// A transfer starts its election late, and the old leader receives no more messages. The promises that the
/// followers have made to that leader have not expired.
fn leader_misses_the_election_of_its_successor(disabled: Option<SafetyRule>) -> Result<(), String> {
    let mut sim = start(3, disabled);
    sim.network.timeout_now_delay_us = 50_000;
    sim.transfer_leadership(1);
    sim.run_for(40_000);
    sim.isolate(0, Traffic::Incoming);
    sim.run_until(|sim| sim.group(1).is_leader());
    if sim.group(0).lease_expiry_us().is_some_and(|expiry_us| sim.local_time_us(0) < expiry_us) {
        return Err("a deposed leader has a lease".to_owned());
    }
    sim.finish()
}

/// A group is to replace a data member with a witness, just after another data member has stopped receiving
/// the log. That member still keeps pace for half an election timeout. The leader then fails for good.
fn witness_joins_while_a_replica_lags(disabled: Option<SafetyRule>) -> Result<(), String> {
    let mut sim = start(3, disabled);
    sim.run_for(500_000);
    sim.network.no_log_to = Some(1);
    sim.desired.data_voters.pop_last();
    sim.add_member(MemberKind::Witness);
    sim.run_for(1_000_000);
    sim.dead = Some(0);
    sim.kill(0);
    sim.finish()
}

/// A witness starts its log at a snapshot, while a learner that keeps pace lacks the entries before it.
fn lagging_replica_joins_after_a_witness(disabled: Option<SafetyRule>) -> Result<(), String> {
    let mut sim = start(3, disabled);
    let learner = MemberId(sim.next_id);
    sim.add_member(MemberKind::Data);
    sim.desired.data_voters.remove(&learner);
    sim.desired.learners.insert(learner);
    sim.publish_desired_membership();
    sim.run_for(1_000_000);
    sim.network.no_log_to = Some(3);
    sim.add_member(MemberKind::Witness);
    sim.run_until(|sim| sim.group(4).last_index() > LogIndex::ZERO);
    sim.run_for(10_000);
    sim.desired.data_voters.append(&mut sim.desired.learners);
    sim.publish_desired_membership();
    sim.run_for(1_000_000);
    if sim.group(0).conf_state().voters.contains(&learner.0) {
        return Err("a voter cannot catch up from the witness".to_owned());
    }
    sim.finish()
}
