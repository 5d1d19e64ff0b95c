//! Fault injection for the simulated machines and network.

use super::{Disk, MemberKind, MemberLog, Network, Sim, SimEvent, WriteFault};
use crate::ids::MemberId;
use crate::timing::Timing;
use raft::eraftpb::HardState;
use std::collections::BTreeSet;

/// The kinds of faults that a run injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultProfile {
    /// All kinds, in random order.
    All,
    /// Faults that could produce two primaries at once. These faults test the lease rules.
    SplitBrain,
    /// All kinds, plus power losses of most or all members.
    PowerLoss,
    /// Frequent member replacements, mixed with power losses.
    Membership,
    /// All kinds, while members often erase their logs.
    Erasure,
    /// No random faults. The test injects its own.
    None,
}

/// The messages that an isolated machine loses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    Incoming,
    Outgoing,
    Both,
}

impl Sim {
    pub(super) fn leader(&self) -> Option<usize> {
        let is_leader =
            |idx: &usize| self.machines[*idx].group.as_ref().is_some_and(|group| group.is_leader());
        let term = |idx: &usize| self.machines[*idx].group.as_ref().map(|group| group.term());
        (0..self.machines.len()).filter(is_leader).max_by_key(term)
    }

    fn used_machines(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|idx| self.machines[*idx].id.is_some()).collect()
    }

    fn pick(&mut self, choices: &[usize]) -> usize {
        choices[self.rng.below(choices.len() as u64) as usize]
    }

    pub(super) fn inject_fault(&mut self) {
        let next = match self.config.faults {
            FaultProfile::None => return,
            FaultProfile::SplitBrain => self.split_brain_fault(),
            FaultProfile::Erasure if self.rng.below(3) > 0 => {
                let member = self.pick(&self.used_machines());
                if let Some(group) = &mut self.machines[member].group {
                    group.mark_dirty().erase_log();
                }
                100_000
            }
            FaultProfile::PowerLoss if self.rng.below(5) == 0 && self.power_losses.len() < 4 => {
                self.mass_power_loss();
                500_000
            }
            FaultProfile::Membership if self.rng.below(3) > 0 => {
                let used_machines = self.used_machines();
                let victim = self.pick(&used_machines);
                match self.rng.below(6) {
                    3 if self.power_losses.len() < 3 && self.dead.is_none() => self.mass_power_loss(),
                    0 => self.kill_and_restart(victim, 50_000),
                    1 if !self.machines.iter().any(|machine| machine.disk.written.lost_tail) => {
                        self.power_loss(&[victim])
                    }
                    // Delay messages, so that a message sent before a power loss can arrive after the power
                    // loss.
                    2 => self.network.delay_rate = [0, 100, 500][self.rng.below(3) as usize],
                    _ => self.maybe_replace_member(victim),
                }
                150_000
            }
            _ => {
                self.inject_random_fault();
                400_000
            }
        };
        let after = 30_000 + self.rng.below(next);
        self.schedule(after, SimEvent::Fault);
    }

    pub(super) fn isolate(&mut self, idx: usize, traffic: Traffic) {
        for other in (0..self.machines.len()).filter(|other| *other != idx) {
            if traffic != Traffic::Incoming {
                self.network.cut_links.insert((idx, other));
            }
            if traffic != Traffic::Outgoing {
                self.network.cut_links.insert((other, idx));
            }
        }
    }

    fn kill_and_restart(&mut self, idx: usize, max_down_us: u64) {
        self.kill(idx);
        let after = 2_000 + self.rng.below(max_down_us);
        self.schedule(after, SimEvent::Boot(idx));
    }

    /// Decides whether a machine's next WAL write gets a fault. Prefers batches that change several files.
    pub(super) fn should_disturb_write(&mut self, idx: usize) -> bool {
        let one_in = match self.machines[idx].disk.queue.front() {
            Some(batch) if batch.install_snapshot.is_some() || batch.last_erased.is_some() => 5,
            Some(batch) if batch.snapshot.is_some() || batch.must_sync => 100,
            _ => 2000,
        };
        let has_disk_faults =
            matches!(self.config.faults, FaultProfile::All | FaultProfile::PowerLoss | FaultProfile::Erasure);
        has_disk_faults && !self.healed && self.rng.below(one_in) == 0
    }

    pub(super) fn random_write_fault(&mut self) -> WriteFault {
        let after_changes = self.rng.below(12).saturating_sub(3);
        WriteFault { after_changes, written_percent: self.rng.below(101) as usize }
    }

    pub(super) fn crash_during_write(&mut self, idx: usize) {
        self.log_trace(|| format!("{idx} crashes during a write"));
        if self.rng.below(2) == 0 || self.machines.iter().any(|machine| machine.disk.written.lost_tail) {
            self.kill_and_restart(idx, 50_000)
        } else {
            self.power_loss(&[idx])
        }
    }

    fn inject_random_fault(&mut self) {
        let used_machines = self.used_machines();
        let random = self.pick(&used_machines);
        // Prefer the leader as the victim.
        let victim = if self.rng.below(2) == 0 { self.leader().unwrap_or(random) } else { random };
        let kind = self.rng.below(25);
        self.log_trace(|| format!("fault {kind} for {victim}"));
        match kind {
            0..=2 => self.isolate(victim, Traffic::Both),
            3 => self.isolate(victim, Traffic::Incoming),
            4 => self.isolate(victim, Traffic::Outgoing),
            5 => {
                let other = self.pick(&used_machines);
                self.network.cut_links.insert((victim, other));
            }
            6 => {
                let side = self.rng.next_u64();
                for a in 0..self.machines.len() {
                    for b in 0..self.machines.len() {
                        if (side >> a) & 1 != (side >> b) & 1 {
                            self.network.cut_links.insert((a, b));
                        }
                    }
                }
            }
            7..=10 => self.network.cut_links.clear(),
            11..=12 => {
                let max_us = [2_000, 50_000, 900_000][self.rng.below(3) as usize];
                self.kill_and_restart(victim, max_us);
            }
            13 => {
                let any_lost_tail =
                    |sim: &Sim| sim.machines.iter().any(|machine| machine.disk.written.lost_tail);
                if !any_lost_tail(self) && self.machines[victim].group.is_some() {
                    self.power_loss(&[victim]);
                }
            }
            14..=15 => {
                let max_us = [100_000, 400_000, 2_000_000][self.rng.below(3) as usize];
                self.machines[victim].paused_until = self.now + self.rng.below(max_us);
            }
            16..=17 => self.machines[victim].busy_until = self.now + self.rng.below(3_000_000),
            18 => self.machines[victim].disk.slow_until = self.now + 800_000,
            19 => {
                let mut pick = |choices: [u64; 3]| choices[self.rng.below(3) as usize];
                let (loss_rate, duplicate_rate, delay_rate) =
                    (pick([0, 20, 200]), pick([0, 50, 300]), pick([0, 20, 200]));
                self.network = Network {
                    cut_links: std::mem::take(&mut self.network.cut_links),
                    loss_rate,
                    duplicate_rate,
                    delay_rate,
                    ..Network::default()
                };
            }
            20..=21 => self.transfer_leadership(victim),
            22 if self.config.faults == FaultProfile::All => self.maybe_discard_log(victim),
            _ => self.maybe_replace_member(victim),
        }
    }

    /// Restarts a member with an empty log, as after corruption. Does nothing until the group has recovered
    /// from earlier losses, because a group cannot survive the loss of every copy of an entry.
    pub(super) fn maybe_discard_log(&mut self, idx: usize) {
        if self.machines.iter().any(|machine| machine.disk.written.lost_tail) || self.has_only_copy(idx) {
            return;
        }
        self.witness_has_lost_entries |= self.machines[idx].kind == MemberKind::Witness;
        self.kill_and_restart(idx, 50_000);
        let machine = &mut self.machines[idx];
        let mut log = MemberLog::default();
        log.hard_state = HardState { commit: 0, ..machine.disk.written.hard_state.clone() };
        (log.lost_tail, log.was_discarded) = (true, true);
        machine.disk = Disk::new(machine.kind, &log);
    }

    /// Returns true if some entries exist only on the data member `idx`. A witness that has lost entries may
    /// catch up from a snapshot, and then cannot supply those entries to a lagging replica.
    fn has_only_copy(&self, idx: usize) -> bool {
        let other_disks = |kind: MemberKind| {
            let others = self.machines.iter().enumerate().filter(|(other, _)| *other != idx);
            others.filter(move |(_, other)| other.kind == kind).map(|(_, other)| &other.disk)
        };
        let replica_end = other_disks(MemberKind::Data).map(|disk| disk.synced_commit).max();
        self.witness_has_lost_entries
            && self.machines[idx].kind == MemberKind::Data
            && other_disks(MemberKind::Witness).any(|disk| Some(disk.written.base.index) > replica_end)
    }

    pub(super) fn transfer_leadership(&mut self, to: usize) {
        let id = self.machines[to].id;
        let Some(idx) = self.leader() else { return };
        let mut out = super::GroupReady::default();
        if let Some(group) = &mut self.machines[idx].group
            && let Some(id) = id
        {
            group.transfer_leadership(id, &mut out);
        }
        // Starting a transfer produces only apply tasks.
        self.machines[idx].apply_tasks.extend(out.apply_tasks);
        self.wake_main_thread(idx, 0);
    }

    /// Replaces a member with a new one on a free machine, unless a membership change is in progress.
    fn maybe_replace_member(&mut self, old: usize) {
        let is_stable = self
            .leader()
            .and_then(|idx| self.machines[idx].group.as_ref())
            .is_some_and(|g| g.has_desired_membership());
        if !is_stable
            || self.machines.iter().filter(|machine| machine.id.is_some()).count()
                > self.desired.voters().len()
        {
            return;
        }
        self.replace_member(old);
    }

    /// Replaces a member even if a membership change is in progress. Does nothing if no machine is free.
    pub(super) fn replace_member(&mut self, old: usize) {
        if self.machines.iter().all(|machine| machine.id.is_some()) {
            return;
        }
        let (old_id, kind) = (self.machines[old].id, self.machines[old].kind);
        self.log_trace(|| format!("replacing member {old_id:?}"));
        self.desired_ids(kind).retain(|id| Some(*id) != old_id);
        self.add_member(kind);
    }

    fn desired_ids(&mut self, kind: MemberKind) -> &mut BTreeSet<MemberId> {
        if kind == MemberKind::Witness { &mut self.desired.witnesses } else { &mut self.desired.data_voters }
    }

    /// Adds a member to the desired membership. If no machine is free, the member never starts.
    pub(super) fn add_member(&mut self, kind: MemberKind) {
        let id = MemberId(self.next_id);
        self.next_id += 1;
        self.desired_ids(kind).insert(id);
        if let Some(free) = self.machines.iter().position(|machine| machine.id.is_none()) {
            self.log_trace(|| format!("new member {id} on machine {free}"));
            self.machines[free].replace(id, kind);
            self.boot(free);
        }
        self.publish_desired_membership();
    }

    pub(super) fn publish_desired_membership(&mut self) {
        let desired = self.desired.clone();
        for group in self.machines.iter_mut().filter_map(|m| m.group.as_mut()) {
            group.set_desired_membership(desired.clone());
        }
    }

    /// Called when a removed member shuts down. Sometimes kills the leader permanently at the same moment.
    pub(super) fn maybe_kill_leader_permanently(&mut self) {
        let any_lost_tail = self.machines.iter().any(|machine| machine.disk.written.lost_tail);
        if self.config.faults == FaultProfile::Membership
            && self.dead.is_none()
            && !any_lost_tail
            && !self.healed
        {
            self.dead = self.leader().filter(|_| self.rng.below(3) == 0);
            let dead = self.dead;
            self.log_trace(|| format!("{dead:?} fails permanently"));
            if let Some(idx) = dead {
                self.kill(idx);
            }
        }
    }

    /// Cuts the power of the given machines at the same time, and schedules their restarts.
    fn power_loss(&mut self, victims: &[usize]) {
        if self.dead.is_some() {
            return;
        }
        // A machine without power has no configuration to read.
        let mut groups = vec![self.desired.voters()];
        for members in self.machines.iter().filter_map(|machine| Some(machine.group.as_ref()?.conf_state())) {
            groups.push(members.voters.iter().copied().map(MemberId).collect());
            groups.push(members.voters_outgoing.iter().copied().map(MemberId).collect());
        }
        for idx in victims {
            self.cut_power(*idx);
            self.witness_has_lost_entries |= self.machines[*idx].kind == MemberKind::Witness;
            let after = 20_000 + self.rng.below(300_000);
            self.schedule(after, SimEvent::Boot(*idx));
        }
        let is_lost =
            |id: &MemberId| self.machines.iter().any(|m| m.id == Some(*id) && m.disk.written.lost_tail);
        let majority =
            groups.iter().any(|group| group.iter().filter(|id| is_lost(id)).count() > group.len() / 2);
        self.power_losses.push((self.now, majority));
        self.log_trace(|| format!("power loss on {victims:?}, majority: {majority}"));
    }

    fn mass_power_loss(&mut self) {
        let mut victims = self.used_machines();
        if self.rng.below(2) == 0 {
            let keep = self.rng.below(victims.len() as u64) as usize;
            victims.remove(keep);
        }
        self.power_loss(&victims);
    }

    /// Gives the members different election timeouts, as during a change of the option or an upgrade.
    fn change_timings(&mut self) {
        for machine in &mut self.machines {
            machine.timing = Timing::from_ms([400, 400, 800, 1600][self.rng.below(4) as usize]);
        }
    }

    /// Runs the next step of a four-step cycle: disturb one follower or start a slow transfer, isolate the
    /// leader, add pauses and delays, then heal. Returns the maximum random delay until the next step.
    fn split_brain_fault(&mut self) -> u64 {
        self.split_brain_step += 1;
        let Some(leader) = self.leader() else { return 50_000 };
        let others: Vec<usize> = self.used_machines().into_iter().filter(|idx| *idx != leader).collect();
        let other = self.pick(&others);
        match self.split_brain_step % 4 {
            1 => {
                self.change_timings();
                match self.rng.below(4) {
                    0 => drop(self.network.cut_links.insert((leader, other))),
                    // Cut the link, and also keep writes from reaching the leader. The partitioned follower
                    // then stays up to date and can be elected.
                    1 => {
                        self.network.cut_links.insert((leader, other));
                        self.isolated_leader = Some(leader);
                    }
                    2 => self.network.slow_receiver = Some((leader, self.rng.below(400_000))),
                    _ => {
                        self.network.timeout_now_delay_us = self.rng.below(700_000);
                        self.transfer_leadership(other);
                    }
                }
                self.rng.below(700_000) + 1
            }
            2 => {
                let receives = self.rng.below(3) == 0;
                self.isolate(leader, if receives { Traffic::Outgoing } else { Traffic::Both });
                self.isolated_leader = Some(leader);
                for idx in others {
                    if self.rng.below(2) == 0 {
                        self.kill_and_restart(idx, 3_000);
                    }
                }
                400_000
            }
            3 => {
                self.machines[other].paused_until = self.now + self.rng.below(400_000);
                self.network.delay_rate = [0, 100, 500][self.rng.below(3) as usize];
                200_000
            }
            _ => {
                self.network = Network::default();
                self.isolated_leader = None;
                500_000
            }
        }
    }

    pub(super) fn heal(&mut self) {
        self.log_trace(|| "all faults healed".to_owned());
        self.healed = true;
        self.network = Network::default();
        self.isolated_leader = None;
        for idx in 0..self.machines.len() {
            let machine = &mut self.machines[idx];
            machine.paused_until = 0;
            machine.busy_until = 0;
            machine.disk.slow_until = 0;
            machine.raft_scheduled = false;
            machine.main_scheduled = false;
            self.boot(idx);
            self.wake_raft_thread(idx, 0);
            self.wake_main_thread(idx, 0);
        }
        self.advance_final_check(false);
    }
}
