//! A deterministic simulator of declarative bootstrap. It runs the real decisions and the real Raft groups
//! under a random start order, crashes, pauses, wiped disks, changed addresses, and partial or stale DNS.
//!
//! - **Safety:** no two disks hold members of different clusters. Also, once a cluster has accepted a write,
//!   no other cluster accepts one as long as any disk has state of the first cluster.
//! - **Liveness:** when the faults end, all machines form one cluster in which every shard accepts writes. If
//!   more disks were wiped than the layout tolerates, the simulator first wipes the remaining disks, as an
//!   operator would.

mod faults;
mod machine;
mod member;
mod tests;

use super::{Decision, EmptyNode, ProbeRequest, Round, SeedReply, Settings, provisional_members};
use crate::ids::{ClusterId, NodeId, ShardId};
use crate::meet::MeetError;
use crate::message::ClusterMessage;
use crate::topology::TopologyMode;
use crate::version::PROTOCOL_VERSION;
use aikv_sys::util::rng::{Rng, random_hex};
use bytes::Bytes;
use faults::Faults;
use machine::{Disk, Machine, OpenRound, PORT, Process, Role};
use member::{AcceptedWrite, Member};
use std::collections::BTreeSet;

const TICK_US: u64 = 50_000;
/// Time limit for forming the cluster after the faults have ended.
const SETTLE_TIMEOUT_US: u64 = 40_000_000;
const MEMBER_ROUND_INTERVAL_US: u64 = 500_000;
const WRITE_INTERVAL_US: u64 = 400_000;

/// Counts what the runs have covered.
#[derive(Debug, Default)]
struct Coverage {
    crashes: u64,
    wipes: u64,
    /// Number of times that a node replaced its accepted plan with a different plan.
    replaced_plans: u64,
    admissions: u64,
    /// Runs in which more disks were wiped than the layout tolerates.
    lost_majorities: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FoundingRule {
    AllNodes,
    Majority,
}

struct Sim<'a> {
    rng: Rng,
    now_us: u64,
    rule: FoundingRule,
    settings: Settings,
    machines: Vec<Machine>,
    /// The addresses that machines had before, which DNS may still list.
    former_hosts: Vec<String>,
    faults: Faults,
    /// The clusters that have accepted a write.
    writers: BTreeSet<ClusterId>,
    /// The shards that have accepted a write since the faults ended.
    serving_shards: BTreeSet<ShardId>,
    coverage: &'a mut Coverage,
}

/// Runs one seed, and describes the first violation.
fn run(seed: u64, rule: FoundingRule, coverage: &mut Coverage) -> Result<(), String> {
    let mut sim = Sim::new(seed, rule, coverage);
    while sim.now_us < sim.faults.end_us {
        sim.inject_faults();
        sim.step()?;
    }
    sim.end_faults();
    while !sim.has_formed() {
        sim.step()?;
        if sim.now_us > sim.faults.end_us + SETTLE_TIMEOUT_US {
            return Err(format!("the cluster did not form:\n{}", sim.describe()));
        }
    }
    Ok(())
}

impl<'a> Sim<'a> {
    fn new(seed: u64, rule: FoundingRule, coverage: &'a mut Coverage) -> Sim<'a> {
        /// The numbers of nodes and shards. Every shard has a replica, so that it survives a wiped disk.
        const LAYOUTS: [(usize, usize); 8] = [(3, 1), (3, 1), (3, 1), (3, 1), (3, 1), (4, 2), (5, 1), (6, 3)];
        let mut rng = Rng::from_seed(seed);
        let (initial_nodes, shards) = LAYOUTS[rng.below(LAYOUTS.len() as u64) as usize];
        let mode = if shards == 1 { TopologyMode::Ha { databases: 16 } } else { TopologyMode::Sharded };
        let has_data = shards == 1 && rng.below(4) == 0;
        let faults = Faults::random(&mut rng, initial_nodes, shards);
        let machine = |index: usize| Machine {
            name: format!("node-{index}"),
            zone: format!("zone-{}", index % 3),
            host: format!("10.0.0.{index}"),
            disk: Disk { has_rdb_file: has_data && index == 0, ..Disk::default() },
            process: None,
            boot_us: rng.below(500_000),
        };
        Sim {
            machines: (0..initial_nodes).map(machine).collect(),
            rng,
            now_us: 0,
            rule,
            settings: Settings { mode, initial_nodes, shards, protocol_version: PROTOCOL_VERSION },
            former_hosts: Vec::new(),
            faults,
            writers: BTreeSet::new(),
            serving_shards: BTreeSet::new(),
            coverage,
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.now_us += TICK_US;
        let count = self.machines.len();
        for index in 0..count {
            if self.machines[index].process.is_none() && self.now_us >= self.machines[index].boot_us {
                self.boot(index);
            }
        }
        // The machines take turns at random, so that their probes and decisions interleave in every way.
        for _ in 0..3 * count {
            let index = self.rng.below(count as u64) as usize;
            self.advance_round(index);
            self.check_one_cluster()?;
        }
        (0..count).try_for_each(|index| self.run_raft(index))
    }

    fn boot(&mut self, index: usize) {
        let (disk, now_us) = (&mut self.machines[index].disk, self.now_us);
        if disk.node_id.is_empty() {
            disk.node_id = random_hex(&mut self.rng, 8).into();
        }
        disk.incarnation += 1;
        let role = if disk.members.is_empty() {
            let mut node = EmptyNode::new(disk.plans.clone(), self.rng.next_u64());
            node.founds_with_majority = self.rule == FoundingRule::Majority;
            Role::Empty(Box::new(node))
        } else {
            Role::Member(Box::new(Member::start(&disk.node_id, &disk.members, disk.incarnation, now_us)))
        };
        self.machines[index].process =
            Some(Process { role, started_us: now_us, round: None, next_round_us: 0, paused_until_us: 0 });
    }

    // ---- probes ----

    /// Starts a round, sends one of its probes, or ends the round.
    fn advance_round(&mut self, index: usize) {
        let now_us = self.now_us;
        let Some(process) = self.machines[index].running(now_us) else { return };
        let next_round = match process.round.take() {
            None if now_us < process.next_round_us => return,
            None => {
                let request = match &process.role {
                    Role::Empty(node) => node.request((now_us - process.started_us) / 1000),
                    Role::Member(_) => ProbeRequest::default(),
                };
                OpenRound { request, unprobed_hosts: self.resolve_seeds(), replies: Vec::new() }
            }
            Some(round) if round.unprobed_hosts.is_empty() => {
                return self.finish_round(index, &Round::new(round.replies));
            }
            Some(mut round) => {
                let choice = self.rng.below(round.unprobed_hosts.len() as u64) as usize;
                let host = round.unprobed_hosts.swap_remove(choice);
                round.replies.push(self.probe(index, host, &round.request));
                round
            }
        };
        if let Some(process) = &mut self.machines[index].process {
            process.round = Some(next_round);
        }
    }

    fn probe(&mut self, from: usize, host: String, request: &ProbeRequest) -> SeedReply {
        let (prober_host, settings, now_us) = (self.machines[from].host.clone(), self.settings, self.now_us);
        let target = self.machines.iter_mut().find(|machine| machine.host == host);
        let response = target.and_then(|machine| machine.respond(request, prober_host, settings, now_us));
        let result = response.filter(|_| !self.loses_message());
        SeedReply {
            seed_index: 0,
            host,
            port: PORT,
            result: result.ok_or(MeetError::Disconnected(String::new())),
        }
    }

    fn finish_round(&mut self, index: usize, round: &Round) {
        let machine = &mut self.machines[index];
        let profile = machine.profile();
        let Some(process) = &mut machine.process else { return };
        let node = match &mut process.role {
            Role::Empty(node) => node,
            Role::Member(member) => {
                process.next_round_us = self.now_us + MEMBER_ROUND_INTERVAL_US;
                let contacts = round.contacts(member.topology.cluster_id());
                return member.found_at.extend(contacts.map(|contact| (contact.node_id, contact.host)));
            }
        };
        let decision = node.on_round(&profile, &self.settings, round);
        let plans = node.accepted_plans().to_vec();
        if matches!(decision, Decision::Wait(_)) || self.maybe_fail_at_decision(index) {
            return;
        }
        let disk = &mut self.machines[index].disk;
        match decision {
            Decision::Wait(_) | Decision::Accept => {
                self.coverage.replaced_plans += u64::from(plans.len() > 1);
                disk.plans = plans;
            }
            Decision::Found(plan) => {
                let members = plan.members(&profile.node_id, Bytes::from_static(b"initial.rdb"));
                disk.create_members(plan.cluster_id(), members);
            }
            Decision::Join(cluster_id) => {
                self.coverage.admissions += 1;
                disk.create_members(cluster_id, provisional_members(&profile, &self.settings, cluster_id));
            }
        }
        if !disk.members.is_empty() {
            self.boot(index);
        }
        self.maybe_fail_at_decision(index);
    }

    // ---- Raft ----

    fn run_raft(&mut self, index: usize) -> Result<(), String> {
        let (now_us, Machine { disk, process, .. }) = (self.now_us, &mut self.machines[index]);
        let Some(Process { role: Role::Member(member), paused_until_us, .. }) = process else {
            return Ok(());
        };
        if now_us < *paused_until_us {
            return Ok(());
        }
        if now_us.is_multiple_of(WRITE_INTERVAL_US) {
            member.try_write();
        }
        let was_provisional = member.topology.is_provisional();
        let messages = member.tick(now_us, &mut disk.members);
        let has_joined = was_provisional && !member.topology.is_provisional();
        let writes = std::mem::take(&mut member.accepted_writes);
        for (to, message) in messages {
            self.deliver(index, &to, message);
        }
        if has_joined {
            self.maybe_fail_at_decision(index);
        }
        writes.into_iter().try_for_each(|write| self.check_write(&write))
    }

    /// Delivers a message if either node knows the current address of the other.
    fn deliver(&mut self, from: usize, to: &NodeId, message: ClusterMessage) {
        let Some(target) = self.machines.iter().position(|machine| machine.disk.node_id == *to) else {
            return;
        };
        let can_dial = |dialer: usize, other: usize| {
            let Machine { disk, host, .. } = &self.machines[other];
            self.machines[dialer].member().is_some_and(|member| member.knows(&disk.node_id, host))
        };
        if (can_dial(from, target) || can_dial(target, from)) && !self.loses_message() {
            let sender = self.machines[from].disk.node_id.clone();
            if let Some(member) = self.machines[target].running_member(self.now_us) {
                member.receive(&sender, message);
            }
        }
    }

    // ---- invariants ----

    fn check_one_cluster(&self) -> Result<(), String> {
        let mut clusters = self.machines.iter().filter_map(|machine| machine.disk.cluster_id);
        match clusters.next() {
            Some(first) if clusters.any(|other| other != first) => {
                Err(format!("two clusters exist:\n{}", self.describe()))
            }
            _ => Ok(()),
        }
    }

    fn check_write(&mut self, write: &AcceptedWrite) -> Result<(), String> {
        self.writers.insert(write.cluster_id);
        self.serving_shards.insert(write.shard_id);
        let is_remembered =
            |id: &ClusterId| self.machines.iter().any(|machine| machine.disk.has_state_of(*id));
        if self.writers.iter().filter(|id| **id != write.cluster_id).any(is_remembered) {
            return Err(format!("two clusters have accepted writes:\n{}", self.describe()));
        }
        Ok(())
    }

    /// Returns true if the cluster has formed: every shard accepts writes, and every machine has settled. A
    /// settled machine lists exactly the current nodes, holds the data of its shard, and sees the planned
    /// voters in each of its groups.
    fn has_formed(&self) -> bool {
        let is_settled = |machine: &Machine| {
            let Some(member) = machine.member() else { return false };
            let (topology, data_member_id) = (&member.topology, member.raft.data_member_id());
            let shard = topology.shard_of(&machine.disk.node_id);
            topology.nodes.len() == self.machines.len()
                && self.machines.iter().all(|other| topology.nodes.contains_key(&other.disk.node_id))
                && shard.is_some_and(|(_, shard)| shard.members.contains_key(&data_member_id))
                && topology.shards.keys().all(|shard_id| self.serving_shards.contains(shard_id))
                && member.raft.is_placement_done()
        };
        self.serving_shards.len() >= self.settings.shards && self.machines.iter().all(is_settled)
    }

    fn describe(&self) -> String {
        let describe = |machine: &Machine| {
            let Disk { node_id, plans, cluster_id, .. } = &machine.disk;
            let plans: Vec<ClusterId> = plans.iter().map(super::Plan::cluster_id).collect();
            let groups = machine.member().map(|member| member.raft.describe()).unwrap_or_default();
            format!(
                "{} {node_id} plans {plans:x?} cluster {cluster_id:x?}\n  {}",
                machine.name,
                groups.join("\n  ")
            )
        };
        self.machines.iter().map(describe).collect::<Vec<_>>().join("\n")
    }
}
