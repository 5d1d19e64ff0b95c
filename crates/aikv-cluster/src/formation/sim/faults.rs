//! The faults of the bootstrap simulator. Half of the crashes and wipes strike around a durable step, where a
//! mistake in the protocol would show.

use super::Sim;
use super::machine::{Disk, Role};
use aikv_sys::util::rng::Rng;

/// The faults of one run. Each probability is in percent.
pub(super) struct Faults {
    pub(crate) end_us: u64,
    /// Probability of a crash or a pause in each tick.
    tick_percent: u64,
    /// Probability of a crash before and after each durable step.
    decision_percent: u64,
    /// Probability that a crash wipes the disk.
    wipe_percent: u64,
    /// Probability that DNS omits an address.
    dns_percent: u64,
    loss_percent: u64,
    /// Number of wiped disks that the layout is sure to survive.
    tolerated_wipes: u64,
    max_wipes: u64,
    wipes: u64,
}

impl Faults {
    pub(super) fn random(rng: &mut Rng, nodes: usize, shards: usize) -> Faults {
        let mut pick = |choices: &[u64]| choices[rng.below(choices.len() as u64) as usize];
        let tolerated_wipes = if shards == 1 { (nodes as u64 - 1) / 2 } else { 1 };
        Faults {
            end_us: pick(&[1_000_000, 2_000_000, 3_000_000, 6_000_000]),
            tick_percent: pick(&[0, 3, 10]),
            decision_percent: pick(&[5, 15, 30]),
            wipe_percent: pick(&[20, 60]),
            dns_percent: pick(&[0, 3, 15]),
            loss_percent: pick(&[0, 0, 3]),
            tolerated_wipes,
            max_wipes: pick(&[tolerated_wipes, tolerated_wipes, u64::MAX]),
            wipes: 0,
        }
    }
}

impl Sim<'_> {
    fn strikes(&mut self, percent: u64) -> bool {
        self.now_us < self.faults.end_us && self.rng.below(100) < percent
    }

    pub(super) fn loses_message(&mut self) -> bool {
        self.strikes(self.faults.loss_percent)
    }

    /// Returns the addresses that one DNS lookup finds. A former address may belong to another machine now.
    pub(super) fn resolve_seeds(&mut self) -> Vec<String> {
        let mut hosts: Vec<String> = self.machines.iter().map(|machine| machine.host.clone()).collect();
        hosts.retain(|_| !self.strikes(self.faults.dns_percent));
        let mut stale = self.former_hosts.clone();
        stale.retain(|_| self.strikes(30));
        [hosts, stale].concat()
    }

    pub(super) fn inject_faults(&mut self) {
        if !self.strikes(self.faults.tick_percent) {
            return;
        }
        let index = self.rng.below(self.machines.len() as u64) as usize;
        match self.rng.below(10) {
            0 => {
                for index in 0..self.machines.len() {
                    self.crash(index);
                }
            }
            1..=3 => {
                let until_us = self.now_us + self.rng.below(1_000_000);
                if let Some(process) = &mut self.machines[index].process {
                    process.paused_until_us = until_us;
                }
            }
            _ => self.crash(index),
        }
    }

    /// Returns true if the machine has crashed.
    pub(super) fn maybe_fail_at_decision(&mut self, index: usize) -> bool {
        let fails = self.strikes(self.faults.decision_percent);
        if fails {
            self.crash(index);
        }
        fails
    }

    /// Stops a machine in the middle of its writes. It may return with an empty disk or another address.
    fn crash(&mut self, index: usize) {
        self.coverage.crashes += 1;
        let machine = &mut self.machines[index];
        if let Some(Role::Member(mut member)) = machine.process.take().map(|process| process.role) {
            member.run_disk_jobs(self.rng.below(4) as usize, &mut machine.disk.members);
        }
        machine.boot_us = self.now_us + self.rng.below(2) * self.rng.below(700_000);
        // Never wipe the disk with the initial data. It is the only copy until the first snapshot has been
        // sent.
        let may_wipe = !machine.disk.has_rdb_file && self.faults.wipes < self.faults.max_wipes;
        if may_wipe && self.strikes(self.faults.wipe_percent) {
            self.machines[index].disk = Disk::default();
            self.faults.wipes += 1;
            self.coverage.wipes += 1;
        }
        if self.strikes(40) {
            self.change_address(index);
        }
    }

    fn change_address(&mut self, index: usize) {
        let reused = self.former_hosts.len() > 1 && self.strikes(50);
        let new_host =
            if reused { self.former_hosts.remove(0) } else { format!("10.0.1.{}", self.former_hosts.len()) };
        self.former_hosts.push(std::mem::replace(&mut self.machines[index].host, new_host));
    }

    pub(super) fn end_faults(&mut self) {
        self.serving_shards.clear();
        if self.faults.wipes > self.faults.tolerated_wipes {
            self.coverage.lost_majorities += 1;
            for machine in &mut self.machines {
                (machine.process, machine.disk) = (None, Disk::default());
            }
        }
    }
}
