//! The simulated machines, clocks, disks and network.
//!
//! Everything that happens is a timed event, and [`step`] runs the next one. A server's iteration runs
//! without borrowing the [`World`], so that a server that blocks on another one (MIGRATE) can keep stepping
//! the simulation.

use crate::client::{RespReply, WORKERS, Worker, request};
use crate::node::{LoopInput, LoopOutput, SimServer, host};
use aikv::testing::keyspace::HashedKey;
use aikv::testing::server::cluster::NodeBootstrap;
use aikv::testing::server::environment::{MeetRequest, NetOp};
use aikv::testing::value::{Direction, ListpackValue, list};
use aikv_cluster::ids::{GroupId, MemberId, NodeId, ProposalId};
use aikv_cluster::linearizability::Op;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::{
    ClusterEvent, ClusterRequest, MemberBatch, MultiRaft, MultiRaftReady, RecoveredMember, SharedRaftStatus,
};
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::raft_group::safety_rules::SafetyRules;
use aikv_cluster::raft_group::{MemberKind, MemberLog, RaftConfig, RaftMessage};
use aikv_sys::clock::Clock;
use aikv_sys::util::rng::{Rng, random_hex};
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Initial value of all wall clocks, as Unix time in milliseconds.
const START_MS: i64 = 1_767_225_600_000;
/// Raft tick duration. Longer than in production, which reduces the number of events.
pub const TICK_US: u64 = 20_000;

/// More consecutive iterations without sleeping than this indicate a busy loop.
const MAX_BUSY_ITERATIONS: u64 = 10_000;

/// A scheduled event. A leading `(usize, u64)` of a thread, timer or disk event is a node index and its
/// incarnation; the event is ignored if that process has ended.
pub enum SimEvent {
    /// Runs one iteration of the node's Raft thread.
    RaftThread(usize, u64),
    /// Runs one iteration of the node's main thread.
    MainThread(usize, u64),
    Tick(usize, u64),
    DiskDone(usize, u64),
    Fsync(usize, u64),
    /// A snapshot transfer ended.
    SnapshotSent(usize, u64, SnapshotReport),
    /// `(receiver, sender_node_id, message)`: a cluster message arrives.
    Deliver(usize, NodeId, Box<ClusterMessage>),
    /// `(conn_id, bytes)`: request bytes reach the server.
    RequestBytes(u64, Vec<u8>),
    /// `(conn_id, bytes)`: reply bytes reach the client.
    ReplyBytes(u64, Vec<u8>),
    /// `(conn_id)`: the server notices that the client has closed the connection.
    ClientClosed(u64),
    /// `(conn_id)`: the client notices that the server has closed the connection.
    ServerClosed(u64),
    /// `(worker)`: the worker starts its next operation.
    StartOp(usize),
    /// The worker resends an operation, after ASKING if `asking` is set.
    RetryOp {
        worker: usize,
        op: usize,
        asking: bool,
    },
    /// The timeout of an operation expires.
    OpTimeout {
        worker: usize,
        op: usize,
    },
    Fault,
    Boot(usize),
}

/// The result of a snapshot transfer between two members.
pub struct SnapshotReport {
    from: MemberId,
    to: MemberId,
    succeeded: bool,
}

/// The client side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnOwner {
    Worker(usize),
    /// A node that runs MIGRATE. Like the operator, it polls the connection for replies.
    Node(usize),
    Operator,
    /// `(node, proposal_id)`: a node that runs the CLUSTER MEET handshake.
    Meet(usize, ProposalId),
}

/// A simulated client connection to a server.
pub struct Connection {
    pub to: usize,
    incarnation: u64,
    pub owner: ConnOwner,
    pub input: Vec<u8>,
    pub ended: bool,
    /// Arrival time of the last reply bytes.
    last_reply_at: u64,
}

enum DiskJob {
    Write(Box<MemberBatch>),
    Drop(MemberId),
}

/// A member's log on a simulated disk: `written` survives a process crash, and `synced` also a power loss.
struct MemberDisk {
    group_id: GroupId,
    kind: MemberKind,
    written: MemberLog,
    synced: MemberLog,
}

#[derive(Default)]
struct Disk {
    members: BTreeMap<MemberId, MemberDisk>,
    queue: VecDeque<DiskJob>,
    free_at: u64,
}

/// A written WAL batch, and the messages that waited for it.
struct WrittenBatch {
    group_id: GroupId,
    member_id: MemberId,
    ready_number: Option<u64>,
    messages: Vec<RaftMessage>,
}

/// A simulated machine with one server process.
pub struct SimNode {
    pub node_id: NodeId,
    cluster_secret: String,
    incarnation: u64,
    pub up: bool,
    clock: Clock,
    /// Clock speed in thousandths of real time.
    clock_rate: u64,
    /// `None` while the server runs an iteration or is down.
    server: Option<SimServer>,
    pub raft: Option<MultiRaft>,
    status: Arc<SharedRaftStatus>,
    disk: Disk,
    input: LoopInput,
    inbox: Vec<(NodeId, ClusterMessage)>,
    cluster_requests: Vec<ClusterRequest>,
    written: Vec<WrittenBatch>,
    snapshot_reports: Vec<SnapshotReport>,
    tick_due: bool,
    raft_scheduled: bool,
    /// When the main thread's next iteration is scheduled.
    main_due_at: u64,
    /// The whole process is paused until this time.
    pub paused_until: u64,
    /// The main thread runs a slow command until this time.
    pub busy_until: u64,
    pub slow_disk_until: u64,
    /// The machine lost power and has not restarted since.
    lost_power: bool,
    /// Consecutive iterations without sleeping.
    busy_iterations: u64,
}

/// The current network faults: directed links that are cut, and rates per thousand messages.
#[derive(Default)]
pub struct Network {
    pub cut_links: BTreeSet<(usize, usize)>,
    pub loss_rate: u64,
    pub delay_rate: u64,
}

/// Counters of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimStats {
    pub elections: u64,
    pub succeeded: u64,
    pub unknown: u64,
    pub snapshots: u64,
    pub key_migrations: u64,
    pub atomic_migrations: u64,
    pub failovers: u64,
    /// Members that were replaced because their committed log conflicted with the leader's.
    pub replaced_members: u64,
}

impl SimStats {
    pub fn add(&mut self, other: &SimStats) {
        self.elections += other.elections;
        self.succeeded += other.succeeded;
        self.unknown += other.unknown;
        self.snapshots += other.snapshots;
        self.key_migrations += other.key_migrations;
        self.atomic_migrations += other.atomic_migrations;
        self.failovers += other.failovers;
        self.replaced_members += other.replaced_members;
    }
}

/// The state of one simulation run. All times are in microseconds.
pub struct World {
    pub now: u64,
    event_seq: u64,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, SimEvent>,
    pub rng: Rng,
    pub everysec: bool,
    dir: PathBuf,
    file_count: u64,
    pub nodes: Vec<SimNode>,
    pub network: Network,
    pub connections: BTreeMap<u64, Connection>,
    last_connection: u64,
    /// Arrival time of the last request bytes between each pair of nodes, which keeps them in order.
    last_request_at: BTreeMap<(usize, usize), u64>,
    running: Vec<usize>,
    pub workers: Vec<Worker>,
    pub owner_before_ask: BTreeMap<usize, (u8, usize)>,
    last_value: u32,
    pub ops: Vec<Op>,
    /// Reads from replicas: key, node, time and list.
    pub replica_reads: Vec<(u8, usize, u64, Vec<u32>)>,
    pub healed: bool,
    pub failure: Option<String>,
    pub stats: SimStats,
    trace: bool,
}

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

/// Installs the thread's world, or removes it.
pub fn set_world(new: Option<World>) {
    let old = WORLD.replace(new);
    drop(old);
}

/// Runs a function on the thread's world.
pub fn world<R>(action: impl FnOnce(&mut World) -> R) -> R {
    WORLD.with_borrow_mut(|world| action(world.as_mut().expect("a simulation is running")))
}

/// Closes a connection. Does nothing if the world is borrowed, which happens when it drops the server that
/// owns the connection.
pub fn close_connection(conn_id: u64) {
    WORLD.with(|world| {
        if let Ok(mut world) = world.try_borrow_mut()
            && let Some(world) = world.as_mut()
        {
            world.close_connection(conn_id);
        }
    });
}

/// Runs the next event.
pub fn step() {
    let Some(event) = world(World::next) else { return };
    if let SimEvent::MainThread(idx, incarnation) = event {
        run_main_thread(idx, incarnation);
    } else {
        world(|world| world.handle_event(event));
    }
}

/// Runs events until `done` returns true. Returns false on timeout or failure.
pub fn step_until(timeout: Duration, done: impl Fn() -> bool) -> bool {
    let until = world(|world| world.now) + timeout.as_micros() as u64;
    while !done() {
        if world(|world| world.now >= until || world.failure.is_some()) {
            return false;
        }
        step();
    }
    world(World::set_running_clock);
    true
}

fn run_main_thread(idx: usize, incarnation: u64) {
    let Some((mut server, input)) = world(|world| world.start_iteration(idx, incarnation)) else { return };
    let output = server.run_iteration(input);
    world(|world| world.finish_iteration(idx, incarnation, server, output));
}

impl World {
    pub fn new(seed: u64, size: usize, everysec: bool, dir: PathBuf) -> World {
        let mut world = World {
            now: 1_000_000,
            event_seq: 0,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            rng: Rng::from_seed(seed),
            everysec,
            dir,
            file_count: 0,
            nodes: Vec::new(),
            network: Network::default(),
            connections: BTreeMap::new(),
            last_connection: 0,
            last_request_at: BTreeMap::new(),
            running: Vec::new(),
            workers: (0..WORKERS).map(|_| Worker::default()).collect(),
            owner_before_ask: BTreeMap::new(),
            last_value: 0,
            ops: Vec::new(),
            replica_reads: Vec::new(),
            healed: false,
            failure: None,
            stats: SimStats::default(),
            trace: std::env::var("AIKV_TRACE").is_ok(),
        };
        for _ in 0..size {
            let node = SimNode::new(&mut world.rng);
            world.nodes.push(node);
        }
        world
    }

    pub fn schedule(&mut self, after_us: u64, event: SimEvent) {
        self.event_seq += 1;
        self.queue.push(Reverse((self.now + after_us, self.event_seq)));
        self.events.insert(self.event_seq, event);
    }

    pub fn log_trace(&self, line: impl FnOnce() -> String) {
        if self.trace {
            println!("{:>9} {}", self.now, line());
        }
    }

    pub fn next_value(&mut self) -> u32 {
        self.last_value += 1;
        self.last_value
    }

    fn local_us(&self, idx: usize) -> u64 {
        self.now * self.nodes[idx].clock_rate / 1000
    }

    fn set_clock(&mut self, idx: usize) {
        let (now_us, clock) = (self.local_us(idx), &self.nodes[idx].clock);
        clock.advance((now_us * 1000).saturating_sub(clock.mono_ns()));
    }

    /// Returns the node whose main thread is running.
    pub fn running(&self) -> usize {
        *self.running.last().expect("only servers dial")
    }

    fn set_running_clock(&mut self) {
        if let Some(idx) = self.running.last().copied() {
            self.set_clock(idx);
        }
    }

    // ---- starting and stopping machines ----

    /// Starts a node's process, unless it is running.
    pub fn boot(&mut self, idx: usize) {
        let seed = self.rng.next_u64();
        self.set_clock(idx);
        let node_dir = self.dir.join(format!("node-{idx}"));
        std::fs::create_dir_all(&node_dir).expect("create node directory");
        let node = &mut self.nodes[idx];
        if node.up {
            return;
        }
        let lost_power = std::mem::take(&mut node.lost_power);
        node.up = true;
        node.incarnation += 1;
        let mut members = Vec::new();
        for (member, stored) in &mut node.disk.members {
            stored.written.lost_tail |= lost_power;
            stored.written.recover(stored.kind);
            // Like `Wal::open`, fsync the recovered log before sending anything.
            stored.synced = stored.written.clone();
            members.push(RecoveredMember {
                group_id: stored.group_id,
                member_id: *member,
                kind: stored.kind,
                log: stored.written.clone(),
            });
        }
        let identity = NodeIdentity {
            node_id: node.node_id.clone(),
            cluster_secret: node.cluster_secret.clone(),
            incarnation: node.incarnation,
            boot_id: String::new(),
        };
        let config = RaftConfig {
            tick_us: TICK_US,
            heartbeat_ticks: 2,
            election_ticks: 15,
            max_election_ticks: 27,
            retained_entries: 20,
            snapshot_threshold_bytes: 2_000,
            max_witness_log_bytes: u64::MAX,
            max_pending_bytes: 4_000,
            ..RaftConfig::default()
        };
        let bootstrap = NodeBootstrap {
            identity,
            recovered: members,
            dir: node_dir,
            raft_config: config,
            rules: SafetyRules::default(),
            seed,
        };
        let clock = node.clock.clone();
        node.server = Some(SimServer::start(idx, clock, bootstrap));
        self.log_trace(|| format!("node {idx} starts"));
        self.wake_main_thread(idx, 0);
    }

    /// Kills a node's process. A random prefix of its pending disk jobs still completes.
    pub fn kill(&mut self, idx: usize) {
        let queued = self.nodes[idx].disk.queue.len() as u64;
        let completed = self.rng.below(queued + 1);
        if !self.nodes[idx].up {
            return;
        }
        self.log_trace(|| format!("node {idx} is killed"));
        for _ in 0..completed {
            self.complete_disk_job(idx);
        }
        let node = &mut self.nodes[idx];
        node.disk.queue.clear();
        node.up = false;
        node.server = None;
        node.raft = None;
        node.input = LoopInput::default();
        node.inbox.clear();
        node.cluster_requests.clear();
        node.written.clear();
        node.snapshot_reports.clear();
        node.raft_scheduled = false;
        node.main_due_at = u64::MAX;
        node.tick_due = false;
        node.paused_until = 0;
        node.busy_until = 0;
        let broken: Vec<u64> =
            self.connections.iter().filter(|(_, c)| c.to == idx).map(|(conn_id, _)| *conn_id).collect();
        broken.into_iter().for_each(|conn_id| self.schedule(100, SimEvent::ServerClosed(conn_id)));
        let is_outgoing = |connection: &Connection| connection.owner == ConnOwner::Node(idx);
        let outgoing: Vec<u64> =
            self.connections.iter().filter(|(_, c)| is_outgoing(c)).map(|(conn_id, _)| *conn_id).collect();
        outgoing.into_iter().for_each(|conn_id| self.close_connection(conn_id));
    }

    /// Simulates a power loss: kills the process and discards everything that was not fsynced.
    pub fn cut_power(&mut self, idx: usize) {
        self.kill(idx);
        let everysec = self.everysec;
        let node = &mut self.nodes[idx];
        node.lost_power = everysec;
        for stored in node.disk.members.values_mut() {
            if everysec {
                let state = &stored.written.hard_state;
                stored.synced.hard_state.term = state.term;
                stored.synced.hard_state.vote = state.vote;
                stored.written = stored.synced.clone();
            }
        }
    }

    /// Returns true if any node may be missing entries that it acknowledged.
    pub fn any_lost_tail(&self) -> bool {
        self.nodes
            .iter()
            .any(|node| node.lost_power || node.disk.members.values().any(|stored| stored.written.lost_tail))
    }

    // ---- main thread ----

    fn wake_main_thread(&mut self, idx: usize, after_us: u64) {
        let now = self.now;
        let node = &mut self.nodes[idx];
        let due = (now + after_us).max(node.paused_until).max(node.busy_until);
        if node.up && due < node.main_due_at {
            node.main_due_at = due;
            let incarnation = node.incarnation;
            self.schedule(due - now, SimEvent::MainThread(idx, incarnation));
        }
    }

    /// Ends all pauses and disk faults of a node. Pending disk jobs complete at once, because a slow disk
    /// could take minutes to drain them.
    pub fn clear_node_faults(&mut self, idx: usize) {
        while !self.nodes[idx].disk.queue.is_empty() {
            self.complete_disk_job(idx);
        }
        let node = &mut self.nodes[idx];
        node.disk.free_at = 0;
        node.paused_until = 0;
        node.busy_until = 0;
        node.slow_disk_until = 0;
        node.raft_scheduled = false;
        node.main_due_at = u64::MAX;
        self.wake_raft_thread(idx, 0);
        self.wake_main_thread(idx, 0);
    }

    /// Stalls a node's disk until [`World::clear_node_faults`] is called.
    pub fn stall_disk(&mut self, idx: usize) {
        self.nodes[idx].disk.free_at = u64::MAX / 2;
    }

    fn start_iteration(&mut self, idx: usize, incarnation: u64) -> Option<(SimServer, LoopInput)> {
        let now = self.now;
        let node = &mut self.nodes[idx];
        if node.incarnation != incarnation || node.main_due_at != now {
            return None;
        }
        node.main_due_at = u64::MAX;
        let due = node.paused_until.max(node.busy_until);
        if due > now {
            self.wake_main_thread(idx, 0);
            return None;
        }
        // A server that is blocked on another one is rescheduled when its current iteration ends.
        let server = node.server.take()?;
        let input = std::mem::take(&mut node.input);
        self.set_clock(idx);
        self.running.push(idx);
        Some((server, input))
    }

    fn finish_iteration(&mut self, idx: usize, incarnation: u64, server: SimServer, output: LoopOutput) {
        self.running.pop();
        if self.nodes[idx].incarnation != incarnation || !self.nodes[idx].up {
            return;
        }
        self.nodes[idx].server = Some(server);
        for op in output.net_ops {
            self.handle_net_op(idx, op);
        }
        if !output.cluster_requests.is_empty() {
            self.nodes[idx].cluster_requests.extend(output.cluster_requests);
            let after = self.rng.below(100);
            self.wake_raft_thread(idx, after);
        }
        for (conn_id, bytes) in output.replies {
            let earliest = self.now + 50 + self.rng.below(200);
            let Some(connection) = self.connections.get_mut(&conn_id) else { continue };
            // Keep the bytes of a connection in order.
            connection.last_reply_at = earliest.max(connection.last_reply_at + 1);
            let after = connection.last_reply_at - self.now;
            self.schedule(after, SimEvent::ReplyBytes(conn_id, bytes));
        }
        output
            .closed
            .into_iter()
            .for_each(|connection| self.schedule(300, SimEvent::ServerClosed(connection)));
        let next_us = if self.nodes[idx].input.is_empty() { output.next_us } else { 50 };
        let busy_iterations = if output.next_us == 50 { self.nodes[idx].busy_iterations + 1 } else { 0 };
        self.nodes[idx].busy_iterations = busy_iterations;
        if busy_iterations > MAX_BUSY_ITERATIONS {
            self.failure.get_or_insert(format!("the server of node {idx} is in a busy loop"));
        }
        self.wake_main_thread(idx, next_us);
    }

    fn handle_net_op(&mut self, idx: usize, op: NetOp) {
        match op {
            NetOp::StartRaftThread(params) => {
                let node = &mut self.nodes[idx];
                node.status = params.raft_status;
                for RecoveredMember { group_id, member_id, kind, log } in params.recovered {
                    let stored = MemberDisk { group_id, kind, written: log.clone(), synced: log };
                    node.disk.members.entry(member_id).or_insert(stored);
                }
                node.raft = Some(params.multi_raft);
                let incarnation = node.incarnation;
                self.schedule(TICK_US, SimEvent::Tick(idx, incarnation));
                if self.everysec {
                    self.schedule(50_000, SimEvent::Fsync(idx, incarnation));
                }
            }
            NetOp::JoinCluster(target) => self.nodes[idx].cluster_secret = target.cluster_secret,
            NetOp::Meet(MeetRequest { proposal_id, to: address, args, .. }) => {
                let to = self.node_at(&address.host).expect("meet with a known node");
                let args: Vec<String> =
                    args.iter().map(|arg| String::from_utf8_lossy(arg).into_owned()).collect();
                let connection = self.connect(to, ConnOwner::Meet(idx, proposal_id));
                self.send_request(connection, request(&args.iter().map(String::as_str).collect::<Vec<_>>()));
            }
            NetOp::Fail(error) => drop(self.failure.get_or_insert(format!("node {idx} fails: {error}"))),
            _ => {}
        }
    }

    // ---- Raft thread ----

    fn wake_raft_thread(&mut self, idx: usize, after_us: u64) {
        let now = self.now;
        let node = &mut self.nodes[idx];
        if node.up && !std::mem::replace(&mut node.raft_scheduled, true) {
            let (incarnation, wait) = (node.incarnation, node.paused_until.saturating_sub(now));
            self.schedule(after_us.max(wait), SimEvent::RaftThread(idx, incarnation));
        }
    }

    fn run_raft_thread(&mut self, idx: usize) {
        let now_us = self.local_us(idx);
        let node = &mut self.nodes[idx];
        node.raft_scheduled = false;
        if node.paused_until > self.now {
            return self.wake_raft_thread(idx, 0);
        }
        let Some(mut raft) = node.raft.take() else { return };
        let mut ready = MultiRaftReady::default();
        for (from, message) in std::mem::take(&mut node.inbox) {
            raft.handle_message(&from, message, &mut ready);
        }
        for WrittenBatch { group_id, member_id, ready_number, messages } in std::mem::take(&mut node.written)
        {
            raft.on_persisted(member_id, ready_number, &mut ready);
            messages.into_iter().for_each(|envelope| raft.route(group_id, envelope, &mut ready));
        }
        for cluster_request in std::mem::take(&mut node.cluster_requests) {
            raft.handle_request(cluster_request, &mut ready);
        }
        for SnapshotReport { from, to, succeeded } in std::mem::take(&mut node.snapshot_reports) {
            raft.report_snapshot(from, to, succeeded, &mut ready);
        }
        if std::mem::take(&mut node.tick_due) {
            raft.tick(now_us, &mut ready);
        }
        raft.handle_ready(&mut ready);
        raft.publish_status(&node.status, &mut ready);
        node.raft = Some(raft);
        self.deliver(idx, ready);
    }

    fn deliver(&mut self, idx: usize, ready: MultiRaftReady) {
        ready.messages.into_iter().for_each(|(node_id, message)| self.send(idx, &node_id, message));
        for line in &ready.log_lines {
            self.log_trace(|| format!("node {idx}: {line}"));
            self.stats.elections += u64::from(line.starts_with("Elected"));
            self.stats.replaced_members += u64::from(line.ends_with("resynchronizing"));
        }
        for write in ready.wal_batches {
            self.stats.snapshots += u64::from(write.batch.snapshot.is_some() && !write.group_id.is_meta());
            self.queue_for_disk(idx, DiskJob::Write(Box::new(write)));
        }
        ready
            .dropped_members
            .into_iter()
            .for_each(|member| self.queue_for_disk(idx, DiskJob::Drop(member.member_id)));
        if !ready.events.is_empty() {
            self.nodes[idx].input.events.extend(ready.events);
            let after = self.rng.below(150);
            self.wake_main_thread(idx, after);
        }
    }

    // ---- disks ----

    fn queue_for_disk(&mut self, idx: usize, job: DiskJob) {
        let quick = self.everysec && !matches!(&job, DiskJob::Write(write) if write.batch.must_sync);
        let mut latency = if quick { 10 } else { 60 + self.rng.below(300) };
        if self.nodes[idx].slow_disk_until > self.now {
            latency += self.rng.below(100_000);
        }
        let (now, node) = (self.now, &mut self.nodes[idx]);
        node.disk.free_at = node.disk.free_at.max(now) + latency;
        node.disk.queue.push_back(job);
        let (after, incarnation) = (node.disk.free_at - now, node.incarnation);
        self.schedule(after, SimEvent::DiskDone(idx, incarnation));
    }

    /// Fsyncs all logs of a node.
    pub fn sync(&mut self, idx: usize) {
        self.nodes[idx].disk.members.values_mut().for_each(|stored| stored.synced = stored.written.clone());
    }

    /// Completes the next pending disk job.
    fn complete_disk_job(&mut self, idx: usize) {
        let everysec = self.everysec;
        let node = &mut self.nodes[idx];
        match node.disk.queue.pop_front() {
            None => {}
            Some(DiskJob::Drop(member)) => drop(node.disk.members.remove(&member)),
            Some(DiskJob::Write(write)) => {
                let MemberBatch { group_id, member_id, kind, batch } = *write;
                let new = || MemberDisk {
                    group_id,
                    kind,
                    written: MemberLog::default(),
                    synced: MemberLog::default(),
                };
                let stored = node.disk.members.entry(member_id).or_insert_with(new);
                stored.written.apply_batch(&batch);
                let must_sync =
                    batch.must_sync || batch.snapshot.is_some() || batch.install_snapshot.is_some();
                if !everysec || must_sync || batch.lost_tail == Some(false) {
                    stored.synced = stored.written.clone();
                } else {
                    let state = &stored.written.hard_state;
                    stored.synced.hard_state.term = state.term;
                    stored.synced.hard_state.vote = state.vote;
                    stored.synced.lost_tail = stored.written.lost_tail;
                }
                let (ready_number, messages) = (batch.ready_number, batch.messages);
                node.written.push(WrittenBatch { group_id, member_id, ready_number, messages });
            }
        }
    }

    // ---- node-to-node network ----

    /// Returns true if two nodes can communicate in both directions.
    pub fn can_reach(&self, from: usize, to: usize) -> bool {
        !self.network.cut_links.contains(&(from, to)) && !self.network.cut_links.contains(&(to, from))
    }

    fn send(&mut self, idx: usize, node_id: &NodeId, mut message: ClusterMessage) {
        let to =
            self.nodes.iter().position(|node| node.node_id == *node_id).expect("message to a known node");
        let same_cluster = self.nodes[idx].cluster_secret == self.nodes[to].cluster_secret;
        let cut = self.network.cut_links.contains(&(idx, to)) || !same_cluster;
        let lost = cut || !self.nodes[to].up || self.rng.below(1000) < self.network.loss_rate;
        let mut after = 80 + self.rng.below(150);
        if let ClusterMessage::Raft { group_id, envelope } = &mut message
            && let Some(data) = envelope.snapshot_data()
        {
            let mut succeeded = !lost;
            if !group_id.is_meta() && !data.is_empty() {
                let path = PathBuf::from(String::from_utf8_lossy(data).into_owned());
                self.file_count += 1;
                let copy = self.dir.join(format!("received-{}.rdb", self.file_count));
                succeeded &= std::fs::copy(path, &copy).is_ok();
                envelope.set_snapshot_data(copy.to_string_lossy().into_owned().into_bytes().into());
                after += 2_000 + self.rng.below(5_000);
            }
            let (group, incarnation) = (*group_id, self.nodes[idx].incarnation);
            self.log_trace(|| format!("node {idx} sends a snapshot of {group:x} to node {to}: {succeeded}"));
            let report = SnapshotReport { from: envelope.from, to: envelope.to, succeeded };
            self.schedule(after, SimEvent::SnapshotSent(idx, incarnation, report));
        }
        if lost {
            return;
        }
        if self.rng.below(1000) < self.network.delay_rate {
            let max_delay = [3_000, 40_000, 400_000][self.rng.below(3) as usize];
            after += self.rng.below(max_delay);
        }
        let from = self.nodes[idx].node_id.clone();
        self.schedule(after, SimEvent::Deliver(to, from, Box::new(message)));
    }

    // ---- client connections ----

    /// Opens a connection to a server and returns its ID.
    pub fn connect(&mut self, to: usize, owner: ConnOwner) -> u64 {
        self.last_connection += 1;
        let incarnation = self.nodes[to].incarnation;
        let connection =
            Connection { to, incarnation, owner, input: Vec::new(), ended: false, last_reply_at: 0 };
        self.connections.insert(self.last_connection, connection);
        self.last_connection
    }

    /// Returns the client's IP address of a connection.
    pub fn client_host(&self, conn_id: u64) -> String {
        match self.connections.get(&conn_id).map(|connection| connection.owner) {
            Some(ConnOwner::Node(idx) | ConnOwner::Meet(idx, _)) => host(idx),
            _ => "10.0.1.1".to_owned(),
        }
    }

    /// Sends request bytes on a connection.
    pub fn send_request(&mut self, conn_id: u64, bytes: Vec<u8>) {
        let Some(connection) = self.connections.get(&conn_id) else { return };
        let (to, from) = (connection.to, connection.owner);
        let after = 50 + self.rng.below(200);
        let time = match from {
            ConnOwner::Node(from) => {
                let last = self.last_request_at.entry((from, to)).or_insert(0);
                *last = (*last + 1).max(self.now + after);
                *last
            }
            _ => self.now + after,
        };
        self.schedule(time - self.now, SimEvent::RequestBytes(conn_id, bytes));
    }

    /// Closes a connection from the client side.
    pub fn close_connection(&mut self, conn_id: u64) {
        self.schedule(200, SimEvent::ClientClosed(conn_id));
        if let Some(connection) = self.connections.get_mut(&conn_id) {
            connection.ended = true;
        }
    }

    fn is_cut(&self, connection: &Connection) -> bool {
        match connection.owner {
            ConnOwner::Node(from) | ConnOwner::Meet(from, _) => !self.can_reach(from, connection.to),
            ConnOwner::Worker(_) | ConnOwner::Operator => false,
        }
    }

    fn on_request_bytes(&mut self, conn_id: u64, bytes: Vec<u8>) {
        let Some(connection) = self.connections.get(&conn_id) else { return };
        let (to, node) = (connection.to, &self.nodes[connection.to]);
        if !node.up || node.incarnation != connection.incarnation {
            return self.schedule(50, SimEvent::ServerClosed(conn_id));
        }
        if !self.is_cut(connection) {
            self.nodes[to].input.requests.push((conn_id, bytes));
            let after = self.rng.below(100);
            self.wake_main_thread(to, after);
        }
    }

    fn on_reply_bytes(&mut self, conn_id: u64, bytes: &[u8]) {
        let Some(connection) = self.connections.get(&conn_id) else { return };
        if self.is_cut(connection) || connection.ended {
            return;
        }
        let owner = connection.owner;
        self.connections.get_mut(&conn_id).expect("the connection exists").input.extend_from_slice(bytes);
        match owner {
            ConnOwner::Worker(worker) => self.on_worker_input(worker, conn_id),
            ConnOwner::Meet(idx, proposal_id) => {
                let reply = RespReply::parse(&self.connections[&conn_id].input);
                let Some((reply, _)) = reply else { return };
                let reply = match reply {
                    RespReply::Error(error) => Err(error),
                    other => Ok(other.text()),
                };
                self.close_connection(conn_id);
                self.nodes[idx]
                    .input
                    .events
                    .push(ClusterEvent::MeetResponse { proposal_id, response: reply });
                self.wake_main_thread(idx, 0);
            }
            ConnOwner::Node(_) | ConnOwner::Operator => {}
        }
    }

    fn on_server_closed(&mut self, conn_id: u64) {
        let Some(connection) = self.connections.get_mut(&conn_id) else { return };
        let (owner, was_open) = (connection.owner, !connection.ended);
        connection.ended = true;
        match owner {
            ConnOwner::Worker(worker) if was_open => self.on_worker_disconnected(worker, conn_id),
            ConnOwner::Meet(idx, proposal_id) if was_open => {
                let error = Err("connection closed".to_owned());
                self.nodes[idx]
                    .input
                    .events
                    .push(ClusterEvent::MeetResponse { proposal_id, response: error });
                self.wake_main_thread(idx, 0);
            }
            _ => {}
        }
    }

    /// Reads a list directly from a node's keyspace, regardless of its role and slots.
    pub fn list(&mut self, idx: usize, key: &str) -> Vec<u32> {
        let server = self.nodes[idx].server.as_ref().expect("the server is between iterations");
        let entry = server.server.keyspace.peek(0, HashedKey::new(key.as_bytes()));
        let mut all = Vec::new();
        let mut add = |value: ListpackValue<'_>| match value {
            ListpackValue::Int(number) => all.push(number as u32),
            ListpackValue::Str(other) => panic!("{other:?} is not a number"),
        };
        entry.iter().for_each(|entry| {
            let list = list::view(entry);
            list.range(0, list.len(), Direction::Forward, &mut add);
        });
        all
    }

    // ---- events ----

    fn next(&mut self) -> Option<SimEvent> {
        let Reverse((time, event_seq)) = self.queue.pop().expect("ticks keep the queue non-empty");
        self.now = time;
        let event = self.events.remove(&event_seq).expect("the event was scheduled");
        let is_running = |idx: &usize, incarnation: &u64| {
            self.nodes[*idx].up && self.nodes[*idx].incarnation == *incarnation
        };
        let is_current = match &event {
            SimEvent::RaftThread(idx, incarnation)
            | SimEvent::MainThread(idx, incarnation)
            | SimEvent::Tick(idx, incarnation)
            | SimEvent::DiskDone(idx, incarnation)
            | SimEvent::Fsync(idx, incarnation)
            | SimEvent::SnapshotSent(idx, incarnation, _) => is_running(idx, incarnation),
            _ => true,
        };
        is_current.then_some(event)
    }

    fn handle_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::RaftThread(idx, _) => self.run_raft_thread(idx),
            SimEvent::Tick(idx, incarnation) => {
                self.nodes[idx].tick_due = true;
                self.wake_raft_thread(idx, 0);
                let after = TICK_US * 1000 / self.nodes[idx].clock_rate;
                self.schedule(after, SimEvent::Tick(idx, incarnation));
            }
            SimEvent::DiskDone(idx, _) => {
                self.complete_disk_job(idx);
                self.wake_raft_thread(idx, 0);
            }
            SimEvent::Fsync(idx, incarnation) => {
                self.sync(idx);
                self.schedule(400_000, SimEvent::Fsync(idx, incarnation));
            }
            SimEvent::SnapshotSent(idx, _, report) => {
                self.nodes[idx].snapshot_reports.push(report);
                self.wake_raft_thread(idx, 0);
            }
            SimEvent::Deliver(to, from, message) => {
                if self.nodes[to].up {
                    self.nodes[to].inbox.push((from, *message));
                    let after = self.rng.below(60);
                    self.wake_raft_thread(to, after);
                }
            }
            SimEvent::RequestBytes(conn_id, bytes) => self.on_request_bytes(conn_id, bytes),
            SimEvent::ReplyBytes(conn_id, bytes) => self.on_reply_bytes(conn_id, &bytes),
            SimEvent::ClientClosed(conn_id) => {
                if let Some(connection) = self.connections.remove(&conn_id)
                    && self.nodes[connection.to].incarnation == connection.incarnation
                {
                    self.nodes[connection.to].input.disconnected.push(conn_id);
                    self.wake_main_thread(connection.to, 0);
                }
            }
            SimEvent::ServerClosed(conn_id) => self.on_server_closed(conn_id),
            SimEvent::StartOp(worker) => self.start_op(worker),
            SimEvent::RetryOp { worker, op, asking } => self.retry_op(worker, op, asking),
            SimEvent::OpTimeout { worker, op } => self.on_op_timeout(worker, op),
            SimEvent::Fault => self.inject_fault(),
            SimEvent::Boot(idx) => self.boot(idx),
            SimEvent::MainThread(..) => {}
        }
    }
}

impl SimNode {
    fn new(rng: &mut Rng) -> SimNode {
        SimNode {
            node_id: random_hex(rng, 40).into(),
            cluster_secret: random_hex(rng, 64),
            incarnation: 0,
            up: false,
            clock: Clock::fake(START_MS),
            clock_rate: 990 + rng.below(21),
            server: None,
            raft: None,
            status: Arc::default(),
            disk: Disk::default(),
            input: LoopInput::default(),
            inbox: Vec::new(),
            cluster_requests: Vec::new(),
            written: Vec::new(),
            snapshot_reports: Vec::new(),
            tick_due: false,
            raft_scheduled: false,
            main_due_at: u64::MAX,
            paused_until: 0,
            busy_until: 0,
            slow_disk_until: 0,
            lost_power: false,
            busy_iterations: 0,
        }
    }

    /// Moves the node's wall clock by `ms`.
    pub fn jump_clock(&self, ms: i64) {
        self.clock.jump_wall_ms(ms);
    }
}
