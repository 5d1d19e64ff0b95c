//! The simulated machines, clocks, disks and network.
//!
//! Everything that happens is a timed event, and [`step`] runs the next one. A server's iteration runs
//! without borrowing the [`World`], so that a server that blocks on another one (MIGRATE) can keep stepping
//! the simulation.

pub mod disk;
pub mod faults;
mod founding;
mod links;
mod network;
pub mod outages;
mod process;
mod regions;
pub mod relay;
mod replica;
pub mod tcp;

use crate::client::{WORKERS, Worker};
use crate::node::{LoopInput, SimServer};
use aikv::testing::net::Ticker;
use aikv::testing::server::Server;
use aikv::testing::server::cluster::MeetId;
use aikv_clients::client::PortKind;
use aikv_cluster::ids::{ClusterVersion, GroupId, LogIndex, MemberId, NodeId};
use aikv_cluster::linearizability::Op;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::{LocalInput, MemberBatch, MultiRaft, SharedRaftStatus};
use aikv_cluster::raft_group::safety_rules::SafetyRules;
use aikv_cluster::raft_group::{MemberKind, MemberLog, RaftConfig};
use aikv_cluster::version::PROTOCOL_VERSION;
use aikv_cluster::wal::ResetMode;
use aikv_db::keyspace::HashedKey;
use aikv_db::value::{Direction, ListpackValue, list};
use aikv_sys::clock::Clock;
use aikv_sys::util::rng::{Rng, random_hex};
use faults::{COMMON_FAULTS, Fault};
use links::Links;
pub use process::small_raft_config;
use relay::{ServiceNetwork, SimRelay};
use replica::SimReplica;
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Initial value of all wall clocks, as Unix time in milliseconds.
const START_MS: i64 = 1_767_225_600_000;
/// Initial value of the simulated time.
const START_US: u64 = 1_000_000;
/// Raft tick duration. Longer than in production, which reduces the number of events.
pub const TICK_US: u64 = 20_000;

/// A thread that runs more than this many iterations without sleeping is in a busy loop.
const MAX_BUSY_ITERATIONS: u64 = 10_000;

/// A scheduled event. Thread, timer and disk events start with `(usize, u64)`, which are a node index and the
/// incarnation of its process. Such an event is ignored if that process has ended.
pub enum SimEvent {
    /// Runs one iteration of the node's Raft thread.
    RaftThread(usize, u64),
    /// Runs one iteration of the node's main thread.
    MainThread(usize, u64),
    Tick(usize, u64),
    DiskDone(usize, u64),
    Fsync(usize, u64),
    /// A snapshot transfer ended.
    SnapshotSent(usize, u64, LocalInput),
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
    /// Delivers the packets of the service ports, and runs all relays.
    RelayTick,
    /// Runs one iteration of the attached replica.
    ReplicaTick,
    Fault,
    /// Runs [`World::heal`].
    Heal,
    Boot(usize),
    /// Completes `CLUSTER RESET`.
    Reset(usize, ResetMode),
}

/// The client side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnOwner {
    Worker(usize),
    /// A node that runs MIGRATE. Like the operator, it polls the connection for replies.
    Node(usize),
    /// The leader of a standby, which replicates from its source.
    Standby(usize),
    Operator,
    /// `(node, meet_id)`: a node that runs the CLUSTER MEET handshake.
    Meet(usize, MeetId),
}

/// A simulated client connection to a server.
pub struct Connection {
    pub to: usize,
    incarnation: u64,
    pub owner: ConnOwner,
    pub port: PortKind,
    /// The address of a client that does not count as local. Must be set before the first request.
    pub remote_host: Option<String>,
    pub input: Vec<u8>,
    pub ended: bool,
    /// The connection of a standby has lost bytes, and delivers no more. Both ends must time out.
    has_gap: bool,
    /// Arrival time of the last reply bytes.
    last_reply_at: u64,
}

enum DiskJob {
    Write(Box<MemberBatch>),
    Drop(MemberId),
}

/// A member's log on a simulated disk: `written` survives a process crash, and `synced` also a power loss.
#[derive(Clone)]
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
    /// When the fsync for the last queued job starts. `None` if later jobs cannot share it.
    shared_fsync_at: Option<u64>,
    /// The term and the vote of each member, as of its last queued batch.
    votes: BTreeMap<MemberId, (u64, u64)>,
    /// When the first slow fsync ends, so that the node knows how long it takes.
    measured_at: Option<u64>,
}

/// A simulated machine with one server process.
pub struct SimNode {
    pub node_id: NodeId,
    /// The `cluster-zone` that the node uses at its next start. By default, each node has its own zone.
    pub zone: String,
    cluster_secret: String,
    incarnation: u64,
    pub up: bool,
    /// The number of completed shutdowns. A node without a relay keeps running until the scenario kills it.
    pub exits: u32,
    clock: Clock,
    /// Clock speed in thousandths of real time.
    clock_rate: u64,
    /// `None` while the server runs an iteration or is down.
    // Both are large, and every event moves one of them out of the node and back. Boxing avoids the copies.
    server: Option<Box<SimServer>>,
    pub raft: Option<Box<MultiRaft>>,
    relay: Option<Box<SimRelay>>,
    status: Arc<SharedRaftStatus>,
    disk: Disk,
    links: Links,
    input: LoopInput,
    inbox: Vec<(NodeId, ClusterMessage)>,
    /// The inputs that the other threads have sent to the Raft thread.
    local_inputs: Vec<LocalInput>,
    tick_due: bool,
    /// Replaces `tick_due` if the node skips ticks.
    ticker: Option<Ticker>,
    /// When the sleep that `ticker` has planned ends.
    sleep_end_at: u64,
    raft_scheduled: bool,
    /// When the main thread's next iteration is scheduled.
    main_due_at: u64,
    /// The whole process is paused until this time.
    pub paused_until: u64,
    /// The main thread runs a slow command until this time.
    pub busy_until: u64,
    pub slow_disk_until: u64,
    /// The duration of each fsync. [`World::heal`] does not change it.
    pub fsync_us: u64,
    /// The `cluster-election-timeout` that the node uses at its next start.
    pub election_timeout_ms: u64,
    /// The version of the release that the node runs from its next start.
    pub release: ClusterVersion,
    /// The `rename-command` directives that the node uses at its next start.
    pub renamed_commands: Vec<(String, String)>,
    pub free_bytes: u64,
    /// `None` unless the scenario counts the messages.
    pub sent: Option<Traffic>,
    /// The machine does not boot.
    is_absent: bool,
    /// The machine lost power and has not restarted since.
    lost_power: bool,
    /// Consecutive iterations without sleeping.
    busy_iterations: u64,
}

/// The messages that a node has sent to other nodes, and their encoded size.
#[derive(Clone, Copy, Default)]
pub struct Traffic {
    pub messages: usize,
    pub bytes: usize,
}

/// The current network faults: directed links that are cut, and rates per thousand messages.
#[derive(Default)]
pub struct Network {
    pub cut_links: BTreeSet<(usize, usize)>,
    /// The first node cannot open new connections to the second. Open connections keep working.
    pub blocked_dials: BTreeSet<(usize, usize)>,
    /// Large messages and snapshots from or to this node are lost, as with a wrong MTU.
    pub small_mtu: Option<usize>,
    /// Messages from the first node to the second take 20 ms longer.
    pub slow_link: Option<(usize, usize)>,
    /// The chunks of all slot migrations are lost.
    pub loses_chunks: bool,
    pub loss_rate: u64,
    pub delay_rate: u64,
}

/// Counters of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimStats {
    pub seeds: u64,
    pub simulated_us: u64,
    /// The faults and outages that were chosen at random.
    pub faults: u64,
    /// The elections in shards, without those in the metadata group.
    pub elections: u64,
    pub succeeded: u64,
    pub unknown: u64,
    pub snapshots: u64,
    pub key_migrations: u64,
    pub atomic_migrations: u64,
    pub failovers: u64,
    /// Members that were replaced because their committed log conflicted with the leader's.
    pub replaced_members: u64,
    pub kept_members: u64,
    pub moved_sessions: u64,
    /// Sessions that moved while they waited for a large read.
    pub moved_reads: u64,
    pub full_resyncs: u64,
    pub partial_resyncs: u64,
    /// The reads that a follower has served after a read round.
    pub reader_replies: u64,
    /// The checked operations that have succeeded through a relay.
    pub relayed_replies: u64,
    pub switchovers: u64,
    /// The writes for which `WAIT` has counted a standby.
    pub confirmed_writes: u64,
}

impl SimStats {
    pub fn add(&mut self, other: &SimStats) {
        self.seeds += other.seeds;
        self.simulated_us += other.simulated_us;
        self.faults += other.faults;
        self.elections += other.elections;
        self.succeeded += other.succeeded;
        self.unknown += other.unknown;
        self.snapshots += other.snapshots;
        self.key_migrations += other.key_migrations;
        self.atomic_migrations += other.atomic_migrations;
        self.failovers += other.failovers;
        self.replaced_members += other.replaced_members;
        self.kept_members += other.kept_members;
        self.moved_sessions += other.moved_sessions;
        self.moved_reads += other.moved_reads;
        self.full_resyncs += other.full_resyncs;
        self.partial_resyncs += other.partial_resyncs;
        self.reader_replies += other.reader_replies;
        self.relayed_replies += other.relayed_replies;
        self.switchovers += other.switchovers;
        self.confirmed_writes += other.confirmed_writes;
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
    /// For each shard, the last snapshot that has replaced the log of a witness after a power loss.
    witness_refills: BTreeMap<GroupId, LogIndex>,
    /// The nodes start with `cluster-mode ha`, and the keys are in several databases.
    pub is_ha_mode: bool,
    /// The first node of a second region, which forms its own cluster. A single node is a standalone server.
    pub second_region: Option<usize>,
    /// No packet passes between the regions. [`World::heal`] does not change that.
    pub are_regions_split: bool,
    /// `None` unless the nodes have relays.
    pub service: Option<ServiceNetwork>,
    pub replica: Option<Box<SimReplica>>,
    /// Further options with which all nodes start.
    pub options: Vec<(&'static str, &'static str)>,
    pub rules: SafetyRules,
    /// Replaces the small limits and the coarse timing with which the nodes start.
    pub raft_config: Option<RaftConfig>,
    dir: PathBuf,
    file_count: u64,
    pub nodes: Vec<SimNode>,
    pub network: Network,
    /// The one-way delay of all messages between nodes. [`World::heal`] does not change it.
    pub distance_us: u64,
    /// A further delay for each direction of a link, which [`World::heal`] does not change either.
    pub link_us: BTreeMap<(usize, usize), u64>,
    /// Arrival time of the last message on each link. `None` while messages may overtake each other.
    last_message_at: Option<BTreeMap<(usize, usize), u64>>,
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
    /// The choices of [`World::inject_fault`].
    pub faults: Vec<Fault>,
    /// The nodes that start from now on sleep through idle ticks, as a real Raft thread does.
    pub skips_ticks: bool,
    pub healed: bool,
    /// The scenario writes entries that some nodes cannot apply. Otherwise a halt is a failure.
    pub expects_halts: bool,
    pub failure: Option<String>,
    pub stats: SimStats,
    trace: bool,
}

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

/// Installs the thread's world, or removes it.
pub fn set_world(new: Option<World>) {
    crate::node::reset_hosts();
    let old = WORLD.replace(new);
    drop(old);
}

/// Runs a function on the thread's world.
pub fn world<R>(action: impl FnOnce(&mut World) -> R) -> R {
    WORLD.with_borrow_mut(|world| action(world.as_mut().expect("a simulation is running")))
}

/// Closes a connection. Does nothing if the `World` is borrowed. That happens when the `World` drops the
/// server that owns the connection.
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

fn read_list(server: &Server, db: usize, key: &str) -> Vec<u32> {
    let entry = server.keyspace.peek(db, HashedKey::new(key.as_bytes()));
    let mut all = Vec::new();
    let mut add = |value: ListpackValue<'_>| match value {
        ListpackValue::Int(number) => all.push(number as u32),
        ListpackValue::Str(other) => panic!("{other:?} is not a number"),
    };
    if let Some(entry) = &entry {
        let list = list::view(entry);
        list.range(0, list.len(), Direction::Forward, &mut add);
    }
    all
}

impl World {
    pub fn new(seed: u64, size: usize, everysec: bool, dir: PathBuf) -> World {
        let mut world = World {
            now: START_US,
            event_seq: 0,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            rng: Rng::from_seed(seed),
            everysec,
            witness_refills: BTreeMap::new(),
            is_ha_mode: false,
            second_region: None,
            are_regions_split: false,
            service: None,
            replica: None,
            options: Vec::new(),
            rules: SafetyRules::default(),
            raft_config: None,
            dir,
            file_count: 0,
            nodes: Vec::new(),
            network: Network::default(),
            distance_us: 0,
            link_us: BTreeMap::new(),
            connections: BTreeMap::new(),
            last_message_at: None,
            last_connection: 0,
            last_request_at: BTreeMap::new(),
            running: Vec::new(),
            workers: (0..WORKERS).map(|_| Worker::default()).collect(),
            owner_before_ask: BTreeMap::new(),
            last_value: 0,
            ops: Vec::new(),
            replica_reads: Vec::new(),
            faults: COMMON_FAULTS.to_vec(),
            skips_ticks: false,
            healed: false,
            expects_halts: false,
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

    pub fn final_stats(&self) -> SimStats {
        SimStats { seeds: 1, simulated_us: self.now - START_US, ..self.stats }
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

    /// Reads a list directly from a node's keyspace, regardless of its role and slots.
    pub fn list(&mut self, idx: usize, key: &str) -> Vec<u32> {
        let server = self.nodes[idx].server.as_ref().expect("the server is between iterations");
        read_list(&server.server, self.db_of(key), key)
    }

    /// Returns the server of a node, unless the node is down or runs an iteration.
    pub fn server(&self, idx: usize) -> Option<&Server> {
        self.nodes[idx].server.as_ref().map(|server| &server.server)
    }

    /// Returns the entry at which a running node has halted.
    pub fn halted_index(&self, idx: usize) -> Option<LogIndex> {
        self.server(idx)?.cluster.node()?.shard.halted_index()
    }

    /// Returns the database that holds a test key.
    pub fn db_of(&self, key: &str) -> usize {
        if self.is_ha_mode { key.len() % 4 } else { 0 }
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
            SimEvent::Tick(idx, _) => self.on_tick(idx),
            SimEvent::DiskDone(idx, _) => {
                self.complete_disk_job(idx);
                self.wake_raft_thread(idx, 0);
            }
            SimEvent::Fsync(idx, incarnation) => {
                self.sync(idx);
                self.schedule(400_000, SimEvent::Fsync(idx, incarnation));
            }
            SimEvent::SnapshotSent(idx, _, report) => {
                self.nodes[idx].local_inputs.push(report);
                self.wake_raft_thread(idx, 0);
            }
            SimEvent::Deliver(to, from, message) => {
                if self.nodes[to].up {
                    self.receive(to, from, *message);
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
            SimEvent::RelayTick => self.run_relays(),
            SimEvent::ReplicaTick => self.run_replica(),
            SimEvent::Fault => self.inject_fault(),
            SimEvent::Heal => self.heal(),
            SimEvent::Boot(idx) => self.boot(idx),
            SimEvent::Reset(idx, mode) => self.reset(idx, mode),
            SimEvent::MainThread(..) => {}
        }
    }
}

impl SimNode {
    fn new(rng: &mut Rng) -> SimNode {
        let node_id = random_hex(rng, 40);
        SimNode {
            zone: node_id.clone(),
            node_id: node_id.into(),
            cluster_secret: random_hex(rng, 64),
            incarnation: 0,
            up: false,
            exits: 0,
            clock: Clock::fake(START_MS),
            clock_rate: 990 + rng.below(21),
            server: None,
            raft: None,
            relay: None,
            status: Arc::default(),
            disk: Disk::default(),
            links: Links::default(),
            input: LoopInput::default(),
            inbox: Vec::new(),
            local_inputs: Vec::new(),
            tick_due: false,
            ticker: None,
            sleep_end_at: 0,
            raft_scheduled: false,
            main_due_at: u64::MAX,
            paused_until: 0,
            busy_until: 0,
            slow_disk_until: 0,
            fsync_us: 0,
            election_timeout_ms: 400,
            release: PROTOCOL_VERSION,
            renamed_commands: Vec::new(),
            free_bytes: outages::DISK_BYTES,
            sent: None,
            is_absent: false,
            lost_power: false,
            busy_iterations: 0,
        }
    }

    /// Moves the node's wall clock by `ms`.
    pub fn jump_clock(&self, ms: i64) {
        self.clock.jump_wall_ms(ms);
    }
}
