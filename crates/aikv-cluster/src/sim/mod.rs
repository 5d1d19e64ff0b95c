//! Deterministic simulator for one Raft group. Members run on simulated machines with their own clocks and
//! disks, connected by a simulated network. The whole simulation runs in one process and is driven by a seed.
//!
//! While random faults are injected, clients append numbers to lists and read the lists. At the end, the
//! history must be linearizable and all data members must be equal. `tests/cluster_sim` does the same with
//! whole servers.
//!
//! - `state_machine`: the replicated data.
//! - `disk`, `files`: the real WAL on simulated files.
//! - `faults`: fault injection.
//! - `promises`: the check of each vote and acknowledgment.
//! - `linearizability`, `check`: the final checks.
//! - `tests`, `cost_tests`, `repair_tests`, `rule_tests`, `peer_tests`, `timing_tests`: the scenarios.

mod check;
mod cost_tests;
mod disk;
mod faults;
mod files;
mod peer_tests;
mod promises;
mod repair_tests;
mod rule_tests;
mod state_machine;
mod tests;
mod timing_tests;

use crate::ids::{LogIndex, MemberId, Term};
use crate::linearizability::{Op, Reply};
use crate::node_file::DiskIntegrity;
use crate::raft_group::ApplyResult;
use crate::raft_group::safety_rules::{SafetyRule, SafetyRules};
use crate::raft_group::{
    ApplyTask, DesiredMembership, GroupEvent, GroupParams, GroupReady, MemberKind, MemberLog, MessageBody,
    RaftConfig, RaftGroup, RaftMessage,
};
use crate::timing::Timing;
use crate::wal::FsyncPolicy;
use aikv_sys::util::rng::Rng;
use disk::Disk;
use faults::FaultProfile;
use files::WriteFault;
use raft::eraftpb::{ConfState, MessageType};
use state_machine::{Request, StepOutput, TestStateMachine};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque};

const KEYS: u64 = 4;
const CLIENTS: usize = 4;
/// In a `FaultProfile::SplitBrain` run, this many clients are read-only. Each reader keeps using the same
/// machine as long as that machine responds.
const READERS: usize = 2;
/// Time after which a client abandons a request.
const CLIENT_TIMEOUT_US: u64 = 700_000;

/// Parameters of one simulation run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimConfig {
    /// Number of data members.
    pub(crate) data_members: usize,
    /// Number of witnesses.
    pub(crate) witnesses: usize,
    pub(crate) faults: FaultProfile,
    /// Logs are fsynced periodically instead of before each acknowledgment.
    pub(crate) everysec: bool,
    pub(crate) rules: SafetyRules,
    pub(crate) raft_config: RaftConfig,
    /// Duration of the fault injection phase.
    pub(crate) fault_duration_us: u64,
}

/// A scheduled event. `idx` is a machine index. An `incarnation` identifies one run of that machine's
/// process, and the event is ignored if that run has ended.
enum SimEvent {
    /// Runs one iteration of the Raft thread.
    RaftThread {
        idx: usize,
        incarnation: u64,
    },
    /// Runs one iteration of the main thread.
    MainThread {
        idx: usize,
        incarnation: u64,
    },
    Tick {
        idx: usize,
        incarnation: u64,
    },
    DiskDone {
        idx: usize,
        incarnation: u64,
    },
    Fsync {
        idx: usize,
        incarnation: u64,
    },
    /// A snapshot is complete. `data` is `None` if it failed.
    SnapshotFinished {
        idx: usize,
        incarnation: u64,
        seq: u64,
        data: Option<bytes::Bytes>,
    },
    /// A snapshot transfer ended.
    SnapshotSent {
        idx: usize,
        incarnation: u64,
        to: MemberId,
        succeeded: bool,
    },
    Deliver(RaftMessage),
    /// A client request arrives.
    ClientRequest {
        idx: usize,
        request: Request,
    },
    /// A reply arrives at the client.
    ClientReply {
        op_id: usize,
        reply: Reply,
    },
    /// The client's timeout for this operation expires.
    ClientTimeout(usize),
    /// This client sends its next request.
    NextRequest(usize),
    Fault,
    /// Starts this machine's process.
    Boot(usize),
    Heal,
}

struct Machine {
    /// The member on this machine, or `None` if the machine is unused.
    id: Option<MemberId>,
    kind: MemberKind,
    disk: Disk,
    incarnation: u64,
    group: Option<RaftGroup>,
    state_machine: TestStateMachine,
    inbox: Vec<RaftMessage>,
    apply_results: VecDeque<ApplyResult>,
    persisted: Vec<u64>,
    snapshot_reports: Vec<(MemberId, bool)>,
    tick_due: bool,
    apply_tasks: Vec<ApplyTask>,
    requests: Vec<Request>,
    lease_expiry_us: Option<u64>,
    /// The primary is rejecting writes because of backpressure.
    writes_stalled: bool,
    raft_scheduled: bool,
    main_scheduled: bool,
    /// The whole process is paused until this time.
    paused_until: u64,
    /// The main thread runs a slow command until this time.
    busy_until: u64,
    /// The machine's `cluster-election-timeout`. A restart resets it.
    timing: Timing,
    /// Clock speed in thousandths of real time.
    clock_rate: u64,
}

struct ClientOp {
    client: usize,
    op: Op,
}

/// The current network faults.
#[derive(Default)]
pub(crate) struct Network {
    /// Directed links `(from, to)` that drop all messages.
    cut_links: BTreeSet<(usize, usize)>,
    /// Loss rate. This and the next two rates are per thousand messages.
    loss_rate: u64,
    duplicate_rate: u64,
    delay_rate: u64,
    timeout_now_delay_us: u64,
    snapshot_delay_us: u64,
    /// A machine, and the extra delay in microseconds of all messages to it.
    slow_receiver: Option<(usize, u64)>,
    /// A machine that receives no appends or snapshots.
    no_log_to: Option<usize>,
}

/// Counters of one simulation run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SimStats {
    pub(crate) elections: u64,
    pub(crate) lossy_elections: u64,
    pub(crate) loads: u64,
    pub(crate) succeeded: u64,
    pub(crate) unknown: u64,
    pub(crate) snapshots: u64,
    /// Snapshots requested, whether or not they were adopted.
    pub(crate) snapshot_requests: u64,
    /// Removal notices sent, whether or not they were delivered.
    pub(crate) removal_notices: u64,
    /// Batches of writes that a state machine has executed in a term that had ended.
    pub(crate) late_writes: u64,
}

/// One simulation run. All times are in microseconds.
pub(crate) struct Sim {
    now: u64,
    event_seq: u64,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: HashMap<u64, SimEvent>,
    rng: Rng,
    config: SimConfig,
    machines: Vec<Machine>,
    network: Network,
    ops: Vec<ClientOp>,
    /// The operation that each client is waiting for. The last client performs the final check.
    pending_ops: Vec<Option<usize>>,
    /// The machine that each client believes to be the primary.
    primary_guesses: Vec<usize>,
    last_value: u32,
    desired: DesiredMembership,
    next_id: u64,
    /// The leader of each term.
    leaders: BTreeMap<Term, Option<MemberId>>,
    /// The time of each power loss, and whether a majority of the voters had lost their log tails at that
    /// point.
    power_losses: Vec<(u64, bool)>,
    healed: bool,
    witness_has_lost_entries: bool,
    final_check_step: u64,
    split_brain_step: u64,
    /// A partitioned leader, if any. The simulator rejects writes before they reach this leader, but lets
    /// reads through.
    isolated_leader: Option<usize>,
    /// A machine that never restarts.
    dead: Option<usize>,
    /// The membership at each log index, as reported by the first member that applied the log up to that
    /// index.
    membership: BTreeMap<LogIndex, Vec<BTreeSet<u64>>>,
    pub(crate) stats: SimStats,
    pub(crate) trace: bool,
}

impl Sim {
    pub(crate) fn new(seed: u64, config: SimConfig) -> Sim {
        let size = config.data_members + config.witnesses;
        let mut sim = Sim {
            now: 1_000_000,
            event_seq: 0,
            queue: BinaryHeap::new(),
            events: HashMap::new(),
            rng: Rng::from_seed(seed),
            config,
            machines: Vec::new(),
            network: Network::default(),
            ops: Vec::new(),
            pending_ops: vec![None; CLIENTS + 1],
            primary_guesses: vec![0; CLIENTS + 1],
            last_value: 0,
            desired: DesiredMembership::default(),
            next_id: size as u64 + 1,
            leaders: BTreeMap::new(),
            power_losses: Vec::new(),
            healed: false,
            witness_has_lost_entries: false,
            final_check_step: 0,
            split_brain_step: 0,
            isolated_leader: None,
            dead: None,
            membership: BTreeMap::new(),
            stats: SimStats::default(),
            trace: false,
        };
        let voters: Vec<MemberId> = (1..=size as u64).map(MemberId).collect();
        for id in &voters {
            let is_witness = id.0 as usize > config.data_members;
            let list = if is_witness { &mut sim.desired.witnesses } else { &mut sim.desired.data_voters };
            list.insert(*id);
        }
        for idx in 0..size + 3 {
            let (id, log) = if idx < size {
                (Some(voters[idx]), MemberLog::bootstrap(&voters))
            } else {
                (None, MemberLog::default())
            };
            let kind =
                if idx >= config.data_members && idx < size { MemberKind::Witness } else { MemberKind::Data };
            let clock_rate = 980 + sim.rng.below(41);
            sim.machines.push(Machine::new(id, kind, Disk::new(kind, &log), clock_rate));
            sim.boot(idx);
        }
        for client in 0..CLIENTS {
            let after = sim.rng.below(50_000);
            sim.schedule(after, SimEvent::NextRequest(client));
        }
        sim.schedule(300_000, SimEvent::Fault);
        sim.schedule(config.fault_duration_us, SimEvent::Heal);
        sim
    }

    fn schedule(&mut self, after_us: u64, event: SimEvent) {
        self.event_seq += 1;
        self.queue.push(Reverse((self.now + after_us, self.event_seq)));
        self.events.insert(self.event_seq, event);
    }

    fn log_trace(&self, line: impl FnOnce() -> String) {
        if self.trace {
            println!("{:>9} {}", self.now, line());
        }
    }

    /// Prints the status of all members if tracing is enabled.
    fn describe(&self) {
        for (idx, machine) in self.machines.iter().enumerate() {
            self.log_trace(|| match &machine.group {
                Some(group) => format!("{idx}: {}", group.describe()),
                None => format!("{idx}: member {:?} is down", machine.id),
            });
        }
    }

    fn local_time_us(&self, idx: usize) -> u64 {
        self.now * self.machines[idx].clock_rate / 1000
    }

    fn machine_of(&self, id: MemberId) -> Option<usize> {
        self.machines.iter().position(|machine| machine.id == Some(id))
    }

    // ---- starting and stopping machines ----

    fn boot(&mut self, idx: usize) {
        let (seed, config) = (self.rng.next_u64(), self.config);
        let machine = &mut self.machines[idx];
        let Some(id) = machine.id else { return };
        if machine.group.is_some() || self.dead == Some(idx) {
            return;
        }
        machine.incarnation += 1;
        machine.disk.open();
        let (log, incarnation) = (machine.disk.written.clone(), machine.incarnation);
        let (raft_config, rules) = (config.raft_config, config.rules);
        let params =
            GroupParams { id, kind: machine.kind, log, incarnation, config: raft_config, rules, seed };
        let mut group = RaftGroup::new(params);
        group.set_desired_membership(self.desired.clone());
        machine.reset(group, rules);
        self.schedule(1000, SimEvent::Tick { idx, incarnation });
        self.schedule(50_000, SimEvent::Fsync { idx, incarnation });
    }

    /// A group has members with and without a journal, as during an upgrade.
    fn fsync_policy(&self, idx: usize) -> FsyncPolicy {
        let durable = [FsyncPolicy::Journal, FsyncPolicy::Always][idx % 2];
        if self.config.everysec { FsyncPolicy::EverySecond } else { durable }
    }

    /// Ends a machine's process at a random point of its pending batches. Returns false if it was down.
    fn end_process(&mut self, idx: usize) -> bool {
        let (policy, machine) = (self.fsync_policy(idx), &mut self.machines[idx]);
        if machine.group.take().is_none() {
            return false;
        }
        let mut queue = std::mem::take(&mut machine.disk.queue);
        let written_count = self.rng.below(queue.len() as u64 + 1) as usize;
        for batch in queue.drain(..written_count) {
            machine.disk.persist(&batch, policy, None);
        }
        let fault = self.random_write_fault();
        self.machines[idx].disk.store_queued_snapshots(Some(fault));
        if let Some(batch) = queue.pop_front() {
            let fault = WriteFault { written_percent: 100, ..self.random_write_fault() };
            self.machines[idx].disk.interrupt(batch, policy, fault);
        }
        true
    }

    fn kill(&mut self, idx: usize) {
        if self.end_process(idx) {
            self.machines[idx].disk.replay(DiskIntegrity::Crashed);
        }
    }

    /// Simulates a power loss. A directed test loses everything that was not fsynced, and a random run may
    /// lose only a part.
    fn cut_power(&mut self, idx: usize) {
        self.end_process(idx);
        let is_partial = self.config.faults != FaultProfile::None && self.rng.below(4) > 0;
        let disk = &mut self.machines[idx].disk;
        let commit = disk.written.hard_state.commit;
        disk.cut_power(is_partial.then_some(&mut self.rng));
        if !self.config.rules.is_enabled(SafetyRule::CommitIndexWithLog) {
            disk.written.hard_state.commit = commit;
        }
    }

    // ---- thread iterations ----

    fn wake_raft_thread(&mut self, idx: usize, after_us: u64) {
        let machine = &mut self.machines[idx];
        if machine.group.is_some() && !std::mem::replace(&mut machine.raft_scheduled, true) {
            let (incarnation, wait) = (machine.incarnation, machine.paused_until.saturating_sub(self.now));
            self.schedule(after_us.max(wait), SimEvent::RaftThread { idx, incarnation });
        }
    }

    fn wake_main_thread(&mut self, idx: usize, after_us: u64) {
        let machine = &mut self.machines[idx];
        if machine.group.is_some() && !std::mem::replace(&mut machine.main_scheduled, true) {
            let until = machine.paused_until.max(machine.busy_until);
            let (incarnation, wait) = (machine.incarnation, until.saturating_sub(self.now));
            self.schedule(after_us.max(wait), SimEvent::MainThread { idx, incarnation });
        }
    }

    fn run_raft_thread(&mut self, idx: usize) -> Result<(), String> {
        let now_us = self.local_time_us(idx);
        let machine = &mut self.machines[idx];
        machine.raft_scheduled = false;
        let Some(mut group) = machine.group.take() else { return Ok(()) };
        let mut out = GroupReady::default();
        group.set_timing(machine.timing);
        if let Some(index) = machine.disk.stored_snapshot.take() {
            group.on_snapshot_durable(index);
        }
        for message in std::mem::take(&mut machine.inbox) {
            group.step(message, &mut out);
        }
        group.offload(machine.disk.take_offloaded());
        for ready_number in std::mem::take(&mut machine.persisted) {
            group.on_persisted(Some(ready_number), &mut out);
        }
        for result in std::mem::take(&mut machine.apply_results) {
            if let ApplyResult::ProposeWrites { term, .. } = &result {
                self.stats.late_writes += u64::from(!group.is_leader() || group.term() != *term);
            }
            group.on_apply_result(result, &mut out);
        }
        for (to, succeeded) in std::mem::take(&mut machine.snapshot_reports) {
            group.report_snapshot(to, succeeded);
        }
        if std::mem::take(&mut machine.tick_due) {
            group.tick(now_us, &mut out);
        }
        group.handle_ready(&mut out);
        group.pace_appends(now_us, &mut out);
        group.assert_nothing_skipped();
        let (incarnation, appends_due_us) = (machine.incarnation, group.appends_due_us());
        machine.lease_expiry_us = group.lease_expiry_us();
        machine.writes_stalled = group.should_stall_writes(machine.writes_stalled);
        let has_log_conflict = group.has_log_conflict();
        let (applied, members) = (group.applied_index(), group.conf_state().clone());
        machine.group = Some(group);
        if let Some(due_us) = appends_due_us {
            self.schedule(due_us - now_us, SimEvent::RaftThread { idx, incarnation });
        }
        self.check_membership(idx, applied, members)?;
        self.dispatch_output(idx, out)?;
        if has_log_conflict && !self.power_losses.iter().any(|(_, majority)| *majority) {
            return Err(format!("machine {idx} has committed an entry that its leader does not have"));
        }
        if has_log_conflict && self.machines[idx].id.is_some_and(|id| self.desired.voters().contains(&id)) {
            self.replace_member(idx);
        }
        Ok(())
    }

    /// Checks that all members agree on the membership at each index, unless an election has lost entries.
    fn check_membership(&mut self, idx: usize, applied: LogIndex, members: ConfState) -> Result<(), String> {
        let lists = [members.voters, members.learners, members.voters_outgoing, members.learners_next];
        let members: Vec<BTreeSet<u64>> = lists.into_iter().map(|list| list.into_iter().collect()).collect();
        match self.membership.entry(applied).or_insert_with(|| members.clone()) {
            known if *known == members || applied == LogIndex::ZERO || self.stats.lossy_elections > 0 => {
                Ok(())
            }
            known => Err(format!(
                "at index {applied}, machine {idx} has membership {members:?}, others have {known:?}"
            )),
        }
    }

    fn dispatch_output(&mut self, idx: usize, out: GroupReady) -> Result<(), String> {
        let id = self.machines[idx].id;
        if let Some(error) = out.invalid_message {
            return Err(format!("machine {idx} ignored a message: {error}"));
        }
        for event in out.events {
            self.log_trace(|| format!("{idx} {event:?}"));
            match event {
                GroupEvent::Elected { term, may_have_lost_writes } => {
                    self.stats.elections += 1;
                    self.stats.lossy_elections += u64::from(may_have_lost_writes);
                    if *self.leaders.entry(term).or_insert(id) != id {
                        return Err(format!("two leaders in term {term}"));
                    }
                    if may_have_lost_writes && !self.power_losses.iter().any(|(_, majority)| *majority) {
                        return Err(format!("lossy election in term {term} without a majority power loss"));
                    }
                }
                GroupEvent::SteppedDown { .. } | GroupEvent::Paused { .. } | GroupEvent::SeeksReelection => {}
                GroupEvent::Removed => {
                    self.machines[idx].group = None;
                    self.machines[idx].id = None;
                    self.maybe_kill_leader_permanently();
                    return Ok(());
                }
            }
        }
        for message in out.messages {
            self.send(idx, message);
        }
        if !out.apply_tasks.is_empty() {
            self.machines[idx].apply_tasks.extend(out.apply_tasks);
            let after = self.rng.below(200);
            self.wake_main_thread(idx, after);
        }
        for batch in out.wal_batches {
            self.stats.snapshots += u64::from(batch.snapshot.is_some());
            let slow = self.machines[idx].disk.slow_until > self.now && !batch.entries.is_empty();
            let changes_term = batch
                .hard_state
                .as_ref()
                .is_some_and(|s| s.term != self.machines[idx].disk.written.hard_state.term);
            let quick = self.config.everysec && !changes_term;
            let latency = if quick { 0 } else { 60 + self.rng.below(300) };
            let latency = latency + if slow { self.rng.below(200_000) } else { 0 };
            let disk = &mut self.machines[idx].disk;
            disk.free_at = disk.free_at.max(self.now + latency);
            disk.queue.push_back(batch);
            let (after, incarnation) = (disk.free_at - self.now, self.machines[idx].incarnation);
            self.schedule(after, SimEvent::DiskDone { idx, incarnation });
        }
        Ok(())
    }

    fn run_main_thread(&mut self, idx: usize) {
        let now_us = self.local_time_us(idx);
        let machine = &mut self.machines[idx];
        machine.main_scheduled = false;
        if machine.group.is_none() {
            return;
        }
        let mut output = StepOutput::default();
        for task in std::mem::take(&mut machine.apply_tasks) {
            self.stats.loads += u64::from(matches!(task, ApplyTask::LoadSnapshot(_)));
            self.stats.snapshot_requests += u64::from(matches!(task, ApplyTask::SaveSnapshot(_)));
            machine.state_machine.apply_task(task, &machine.disk.written, &mut output);
        }
        for request in std::mem::take(&mut machine.requests) {
            machine.state_machine.execute(request, &mut output);
        }
        machine.state_machine.end_iteration(now_us, machine.lease_expiry_us, &mut output);
        machine.apply_results.extend(output.results);
        let (saved, incarnation) = (machine.state_machine.finished_snapshot.take(), machine.incarnation);
        if let Some((seq, data)) = saved {
            let latency = 1000 + self.rng.below(100_000);
            let fails = self.rng.below(20) == 0 && !self.healed;
            if fails {
                self.log_trace(|| format!("{idx} fails to write a snapshot"));
            }
            let data = if fails { None } else { data };
            self.schedule(latency, SimEvent::SnapshotFinished { idx, incarnation, seq, data });
        }
        for (op_id, reply) in output.replies {
            let after = 50 + self.rng.below(200);
            self.schedule(after, SimEvent::ClientReply { op_id, reply });
        }
        let after = self.rng.below(100);
        self.wake_raft_thread(idx, after);
    }

    // ---- network ----

    fn send(&mut self, idx: usize, envelope: RaftMessage) {
        self.assert_backed_by_disk(idx, &envelope);
        self.stats.removal_notices += u64::from(matches!(envelope.body, MessageBody::MemberRemoved));
        let to = self.machine_of(envelope.to);
        let msg_type =
            if let MessageBody::Raft(message) = &envelope.body { Some(message.get_msg_type()) } else { None };
        let is_starved = envelope.has_log_data() && self.network.no_log_to == to;
        let cut = is_starved || to.is_none_or(|to| self.network.cut_links.contains(&(idx, to)));
        let lost = cut || self.rng.below(1000) < self.network.loss_rate;
        if msg_type == Some(MessageType::MsgSnapshot) {
            let (after, incarnation) = (2000 + self.rng.below(3000), self.machines[idx].incarnation);
            let after = after + self.network.snapshot_delay_us;
            self.schedule(
                after,
                SimEvent::SnapshotSent { idx, incarnation, to: envelope.to, succeeded: !lost },
            );
        }
        if lost {
            return;
        }
        let copies = if self.rng.below(1000) < self.network.duplicate_rate { 2 } else { 1 };
        for _ in 0..copies {
            let mut after = 80 + self.rng.below(150);
            if self.rng.below(1000) < self.network.delay_rate {
                let max_delay = [3_000, 40_000, 400_000, 1_500_000][self.rng.below(4) as usize];
                after += self.rng.below(max_delay);
            }
            if msg_type == Some(MessageType::MsgTimeoutNow) {
                after += self.network.timeout_now_delay_us;
            }
            if msg_type == Some(MessageType::MsgSnapshot) {
                after += self.network.snapshot_delay_us;
            }
            after += self.network.slow_receiver.filter(|(slow, _)| Some(*slow) == to).map_or(0, |(_, us)| us);
            self.schedule(after, SimEvent::Deliver(envelope.clone()));
        }
    }

    // ---- clients ----

    fn send_request(&mut self, client: usize, key: u8, append: Option<u32>) {
        let op_id = self.ops.len();
        let request = Request { op_id, key, append };
        let op = Op { key, append, began: self.now, ended: u64::MAX, reply: None };
        self.ops.push(ClientOp { client, op });
        self.pending_ops[client] = Some(op_id);
        let after = 50 + self.rng.below(200);
        self.schedule(after, SimEvent::ClientRequest { idx: self.primary_guesses[client], request });
        self.schedule(CLIENT_TIMEOUT_US, SimEvent::ClientTimeout(op_id));
    }

    fn next_value(&mut self) -> u32 {
        self.last_value += 1;
        self.last_value
    }

    fn on_reply(&mut self, op_id: usize, reply: Reply) {
        let ClientOp { client, op } = &mut self.ops[op_id];
        if op.ended != u64::MAX {
            return;
        }
        let (client, ok) = (*client, matches!(reply, Reply::Done | Reply::Value(_)));
        self.stats.succeeded += u64::from(ok);
        self.stats.unknown += u64::from(reply == Reply::Unknown);
        op.ended = self.now;
        op.reply = Some(reply);
        if self.pending_ops[client] == Some(op_id) {
            self.continue_client(client, ok);
        }
    }

    fn continue_client(&mut self, client: usize, ok: bool) {
        self.pending_ops[client] = None;
        if client == CLIENTS {
            return self.advance_final_check(ok);
        }
        let sticky = self.config.faults == FaultProfile::SplitBrain && client < READERS;
        if !ok || (!sticky && self.rng.below(8) == 0) {
            self.primary_guesses[client] = self.rng.below(self.machines.len() as u64) as usize;
        }
        if !self.healed {
            let pause = if ok { 12_000 } else { 3_000 };
            let after = pause / 4 + self.rng.below(pause);
            self.schedule(after, SimEvent::NextRequest(client));
        }
    }

    /// Runs the next step of the final check: one append to every key, then one read of every key.
    fn advance_final_check(&mut self, ok: bool) {
        if ok {
            self.final_check_step += 1;
        } else {
            self.primary_guesses[CLIENTS] = (self.primary_guesses[CLIENTS] + 1) % self.machines.len();
        }
        if self.final_check_step < 2 * KEYS {
            let append = if self.final_check_step < KEYS { Some(self.next_value()) } else { None };
            self.send_request(CLIENTS, (self.final_check_step % KEYS) as u8, append);
        }
    }

    // ---- running ----

    /// Runs the simulation to the end. The error describes the violated property.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        let limit = self.now + self.config.fault_duration_us + 15_000_000;
        while self.final_check_step < 2 * KEYS {
            if self.now > limit {
                self.describe();
                return Err("no progress after all faults have ended".to_owned());
            }
            self.step()?;
        }
        let quiet = self.now + 3_000_000;
        while self.now < quiet {
            self.step()?;
        }
        self.describe();
        self.check()
    }

    /// Runs for `us` microseconds. Panics if an invariant is violated.
    fn run_for(&mut self, us: u64) {
        let until = self.now + us;
        while self.now < until {
            self.step().expect("no invariant is violated");
        }
    }

    fn step(&mut self) -> Result<(), String> {
        let Some(Reverse((time, event_seq))) = self.queue.pop() else {
            return Err("the event queue is empty".to_owned());
        };
        self.now = time;
        let event = self.events.remove(&event_seq).expect("the event was scheduled");
        let is_running = |sim: &Sim, idx: usize, incarnation: u64| {
            sim.machines[idx].incarnation == incarnation && sim.machines[idx].group.is_some()
        };
        match event {
            SimEvent::RaftThread { idx, incarnation } if is_running(self, idx, incarnation) => {
                if self.machines[idx].paused_until > self.now {
                    self.machines[idx].raft_scheduled = false;
                    self.wake_raft_thread(idx, 0);
                    return Ok(());
                }
                return self.run_raft_thread(idx);
            }
            SimEvent::MainThread { idx, incarnation } if is_running(self, idx, incarnation) => {
                let machine = &mut self.machines[idx];
                if machine.paused_until.max(machine.busy_until) > self.now {
                    machine.main_scheduled = false;
                    self.wake_main_thread(idx, 0);
                } else {
                    self.run_main_thread(idx);
                }
            }
            SimEvent::Tick { idx, incarnation } if is_running(self, idx, incarnation) => {
                self.machines[idx].tick_due = true;
                self.wake_raft_thread(idx, 0);
                let after = self.config.raft_config.tick_us * 1000 / self.machines[idx].clock_rate;
                self.schedule(after, SimEvent::Tick { idx, incarnation });
            }
            SimEvent::DiskDone { idx, incarnation } if is_running(self, idx, incarnation) => {
                self.disk_done(idx)
            }
            SimEvent::Fsync { idx, incarnation } if is_running(self, idx, incarnation) => {
                self.machines[idx].disk.sync();
                self.machines[idx].disk.store_queued_snapshots(None);
                self.schedule(400_000, SimEvent::Fsync { idx, incarnation });
            }
            SimEvent::SnapshotFinished { idx, incarnation, seq, data }
                if is_running(self, idx, incarnation) =>
            {
                self.machines[idx].apply_results.push_back(ApplyResult::SnapshotFinished { seq, data });
                self.wake_raft_thread(idx, 0);
            }
            SimEvent::SnapshotSent { idx, incarnation, to, succeeded }
                if is_running(self, idx, incarnation) =>
            {
                self.machines[idx].snapshot_reports.push((to, succeeded));
                self.wake_raft_thread(idx, 0);
            }
            other => self.handle_global_event(other),
        }
        Ok(())
    }

    /// Handles the events that do not belong to one machine's process.
    fn handle_global_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::Deliver(message) => {
                if let Some(idx) =
                    self.machine_of(message.to).filter(|idx| self.machines[*idx].group.is_some())
                {
                    self.machines[idx].inbox.push(message);
                    let after = self.rng.below(60);
                    self.wake_raft_thread(idx, after);
                }
            }
            SimEvent::ClientRequest { idx, request } => {
                let rejects_writes = self.isolated_leader == Some(idx) || self.machines[idx].writes_stalled;
                let rejected = rejects_writes && request.append.is_some();
                if self.machines[idx].group.is_some() && !rejected {
                    self.machines[idx].requests.push(request);
                    let after = self.rng.below(100);
                    self.wake_main_thread(idx, after);
                } else {
                    self.schedule(
                        100,
                        SimEvent::ClientReply { op_id: request.op_id, reply: Reply::Rejected },
                    );
                }
            }
            SimEvent::ClientReply { op_id, reply } => self.on_reply(op_id, reply),
            SimEvent::ClientTimeout(op_id) => {
                let client = self.ops[op_id].client;
                if self.pending_ops[client] == Some(op_id) {
                    self.continue_client(client, false);
                }
            }
            SimEvent::NextRequest(client) if !self.healed => {
                let writes = match self.config.faults {
                    FaultProfile::SplitBrain => client >= READERS,
                    _ => self.rng.below(2) == 0,
                };
                let append = writes.then(|| self.next_value());
                let key = self.rng.below(KEYS) as u8;
                self.send_request(client, key, append);
            }
            SimEvent::Fault if !self.healed => self.inject_fault(),
            SimEvent::Boot(idx) => self.boot(idx),
            SimEvent::Heal => self.heal(),
            _ => {}
        }
    }

    fn disk_done(&mut self, idx: usize) {
        if self.should_disturb_write(idx) {
            return self.crash_during_write(idx);
        }
        let fault = self.should_disturb_write(idx).then(|| self.random_write_fault());
        let (policy, machine) = (self.fsync_policy(idx), &mut self.machines[idx]);
        let Some(batch) = machine.disk.queue.pop_front() else { return };
        machine.disk.persist(&batch, policy, fault);
        machine.persisted.extend(batch.ready_number);
        for message in batch.messages {
            self.send(idx, message);
        }
        self.wake_raft_thread(idx, 0);
    }
}

impl Machine {
    fn new(id: Option<MemberId>, kind: MemberKind, disk: Disk, clock_rate: u64) -> Machine {
        Machine {
            id,
            kind,
            disk,
            incarnation: 0,
            group: None,
            state_machine: TestStateMachine::default(),
            inbox: Vec::new(),
            apply_results: VecDeque::new(),
            persisted: Vec::new(),
            snapshot_reports: Vec::new(),
            tick_due: false,
            apply_tasks: Vec::new(),
            requests: Vec::new(),
            lease_expiry_us: None,
            writes_stalled: false,
            raft_scheduled: false,
            main_scheduled: false,
            paused_until: 0,
            busy_until: 0,
            timing: Timing::default(),
            clock_rate,
        }
    }

    /// Starts a new process on this machine, keeping only the disk contents.
    fn reset(&mut self, group: RaftGroup, rules: SafetyRules) {
        let incarnation = self.incarnation;
        *self = Machine::new(self.id, self.kind, std::mem::take(&mut self.disk), self.clock_rate);
        self.incarnation = incarnation;
        self.group = Some(group);
        self.state_machine.rules = rules;
    }

    /// Wipes this machine for a new member.
    fn replace(&mut self, id: MemberId, kind: MemberKind) {
        let incarnation = self.incarnation;
        *self = Machine::new(Some(id), kind, Disk::new(kind, &MemberLog::default()), self.clock_rate);
        self.incarnation = incarnation;
    }
}
