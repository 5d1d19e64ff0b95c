//! The Raft thread and the node-to-node transport. The thread has its own epoll loop, so a slow command on
//! the main thread does not look like a node failure. It drives [`MultiRaft`], exchanges its messages with
//! other nodes and passes its WAL batches to the writer thread. The main thread communicates with the Raft
//! thread through channels.
//!
//! - `listener`: the cluster port.
//! - `transport`: accepts and dials connections, and sends and receives messages.
//! - `detour`: keeps bulk messages in order when they change connections.
//! - `connection`: one connection to another node, with authentication and framing.
//! - `send_queue`: the output queue of a connection.
//! - `discovery`: the address and the secret with which to dial a node.
//! - `duplicates`: refuses a second process with the ID of a running node.
//! - `relay_link`: the connections on which a follower relays clients to its leader.
//! - `ticker`: when the Raft thread ticks and sleeps.
//! - `inbox`: the channel to the Raft thread.
//! - `wal_reader`: the thread that reads old entries for lagging members.
//! - `wal_writer`, `wal_sync`: the threads that write and fsync the WAL.
//! - `disk_gauge`: measures the free disk space.
//! - `snapshot_transfer`, `meet` and `seeds`: blocking exchanges, each with its own thread and connection.
//! - `blocking`: the connection type that those exchanges and the address probes use.

mod blocking;
mod connection;
mod detour;
mod discovery;
mod disk_gauge;
mod duplicates;
mod inbox;
mod listener;
mod meet;
mod relay_link;
mod seeds;
mod send_queue;
mod snapshot_transfer;
mod ticker;
mod transport;
mod wal_reader;
mod wal_sync;
mod wal_writer;

use crate::environment::RaftStartParams;
use crate::net::relay::RelayLink;
use aikv_cluster::address_book::{AddressChange, ProbeResult};
use aikv_cluster::ids::NodeId;
use aikv_cluster::message::{ClusterMessage, EncodedMessage};
use aikv_cluster::multi_raft::{
    ClusterEvent, DriverState, LocalInput, MultiRaft, MultiRaftReady, RaftDriver, SharedRaftStatus, WalJob,
    run_pass,
};
use aikv_cluster::node_file::{self, NodeIdentity};
use aikv_cluster::timing::Timing;
use aikv_cluster::topology::merge::NodeContact;
use aikv_sys::clock::boot_time_us;
use aikv_sys::{alloc, log};
pub(super) use connection::ClusterTls;
use connection::NodeConn;
use discovery::Discovery;
use duplicates::Duplicates;
use foldhash::{HashMap, HashSet};
use inbox::{Inbox, RaftThreadSender, WakeOn};
pub(super) use listener::{ClusterListener, PortChoice, reserve_port};
pub(super) use meet::{MeetClient, MeetResult};
use mio::{Events, Poll, Token, Waker};
use relay_link::RelayFeed;
pub(super) use relay_link::{RelayDial, RelayTarget};
pub(super) use seeds::SeedProber;
use snapshot_transfer::IncomingSnapshot;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
pub use ticker::Ticker;
use wal_reader::{DelayedAppend, WalReader};
use wal_writer::WalWriter;

const LISTENER: Token = Token(usize::MAX - 1);
const WAKER: Token = Token(usize::MAX - 2);
/// Interval between Raft ticks.
const TICK_INTERVAL_US: u64 = 10_000;
/// Maximum number of events per poll.
const EVENTS_MAX: usize = 256;
/// Time budget per iteration for unauthenticated connections, because TLS signatures are expensive.
const HANDSHAKE_BUDGET_US: u64 = 2_000;
/// Minimum interval between warnings about failed connections or snapshot transfers.
const WARNING_LOG_INTERVAL_US: u64 = 5_000_000;

/// The frame type of a cluster message. A frame's type is the byte after its length prefix.
const FRAME_MESSAGE: u8 = b'P';
/// A chunk of a snapshot file.
const FRAME_SNAPSHOT_CHUNK: u8 = b'F';
/// The Raft message that ends a snapshot transfer.
const FRAME_SNAPSHOT_END: u8 = b'E';
/// Notifies the receiver that another process is already using its node ID. The payload is the host of that
/// other process. The sender then closes the connection.
const FRAME_DUPLICATE: u8 = b'D';
/// The only frame of a relayed client connection. The payload describes the client.
const FRAME_RELAY: u8 = b'R';
/// Asks the receiver to confirm that it has handled all earlier frames of this connection. Also serves as the
/// payload of a link probe.
const FRAME_FENCE: u8 = b'B';
/// The confirmation, on the same connection and with the payload of the fence.
const FRAME_FENCE_PASSED: u8 = b'b';

/// Input to the Raft thread, from the main thread or a helper thread.
pub(super) enum RaftThreadMsg {
    /// An input of the Raft groups.
    Local(LocalInput),
    /// From the main thread: connect to the given node.
    Connect(NodeContact),
    /// From the main thread: new TLS settings for node-to-node connections.
    SetTls(ClusterTls),
    /// From the main thread: this node has a relay thread.
    SetRelay(RelayLink),
    /// From the WAL reader: the entries of this append are in memory.
    AppendRead(Box<DelayedAppend>),
    /// A snapshot file turned out to be missing or corrupt. Holds the Raft snapshot data that refers to the
    /// file.
    SnapshotCorrupt(bytes::Bytes),
    /// A snapshot received over this connection is on disk. The `ClusterMessage` refers to the local snapshot
    /// file.
    SnapshotReceived(Box<NodeConn>, ClusterMessage),
    /// The result of a DNS lookup, or `None` if it failed.
    HostResolved(NodeId, Option<IpAddr>),
    /// A node responded to a probe.
    AddressProbed(AddressChange, ProbeResult),
    /// Flush the WAL and exit.
    Shutdown,
}

impl RaftThreadMsg {
    /// Returns true if the message can stay unread unless [`MultiRaft::awaits_local_progress`].
    fn is_progress_report(&self) -> bool {
        matches!(self, RaftThreadMsg::Local(input) if input.is_progress_report())
    }
}

/// The main thread's handle to the Raft thread. Dropping it stops and joins the thread.
pub(super) struct RaftThreadHandle {
    sender: RaftThreadSender,
    /// Events from the Raft thread.
    pub events: Receiver<ClusterEvent>,
    thread: Option<JoinHandle<()>>,
}

impl RaftThreadHandle {
    /// Starts the Raft thread and the WAL writer. `main_waker` wakes the main thread when events are
    /// available.
    pub(super) fn start(
        params: RaftStartParams,
        mut listener: ClusterListener,
        tls: ClusterTls,
        main_waker: Arc<Waker>,
    ) -> io::Result<RaftThreadHandle> {
        let poll = Poll::new()?;
        listener.register(poll.registry(), LISTENER)?;
        let (sender, inbox) = Inbox::new(Waker::new(poll.registry(), WAKER)?);
        let (event_tx, events) = channel();
        let thread_sender = sender.clone();
        let writer = wal_writer::start(&params, thread_sender.clone())?;
        params.identity.write(&params.dir)?;
        node_file::save_cluster_port(&params.dir, listener.port())?;
        let thread = RaftThread {
            poll,
            inbox,
            event_tx,
            main_waker,
            reader: WalReader::start(thread_sender.clone())?,
            thread_sender,
            writer: Some(writer),
            multi_raft: params.multi_raft,
            my_id: params.identity.node_id.clone(),
            identity: params.identity,
            tls,
            dir: params.dir,
            raft_status: params.raft_status,
            listener,
            connections: HashMap::default(),
            unflushed: Vec::new(),
            encoded: EncodedMessage::default(),
            spare_output: MultiRaftReady::default(),
            pending_conns: Vec::new(),
            read_buffer: vec![0; READ_BUFFER_BYTES].into_boxed_slice(),
            pools: [ConnPool::default(), ConnPool::default()],
            discovery: Discovery::default(),
            duplicates: Duplicates::default(),
            relay: None,
            ticker: Ticker::new(TICK_INTERVAL_US, boot_time_us()),
            last_conn_warning_us: 0,
            last_snapshot_warning_us: 0,
            last_conn_id: 0,
            snapshots_received: 0,
            incoming_snapshots: Vec::new(),
        };
        let thread = std::thread::Builder::new().name("aikv-peers".to_owned()).spawn(|| thread.run())?;
        Ok(RaftThreadHandle { sender, events, thread: Some(thread) })
    }

    /// Queues messages for the Raft thread and wakes it once.
    pub(super) fn send(&self, messages: impl Iterator<Item = RaftThreadMsg>) {
        self.sender.send_all(messages);
    }
}

impl Drop for RaftThreadHandle {
    fn drop(&mut self) {
        self.send([RaftThreadMsg::Shutdown].into_iter());
        if let Some(thread) = self.thread.take() {
            let _panicked = thread.join();
        }
    }
}

// ---- Raft thread ----

/// Size of the receive buffer in bytes.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// The connections of one class (control or bulk), by node ID.
#[derive(Default)]
struct ConnPool {
    connections: HashMap<NodeId, usize>,
    /// Nodes for which the last connection attempt failed.
    unreachable: HashSet<NodeId>,
    dial_at_us: HashMap<NodeId, u64>,
    /// The connection on which each node last sent an append. Used only in the [`BULK`] pool.
    inbound: HashMap<NodeId, usize>,
    /// The control connections that may still have bulk messages in transit. Used only in the [`BULK`] pool.
    detours: HashMap<NodeId, usize>,
}

/// Connection class for short messages: heartbeats, votes and responses. Both nodes share one connection.
const CONTROL: usize = 0;
/// Connection class for messages that can be large, such as log entries. A separate connection keeps a value
/// of many megabytes from delaying heartbeats.
const BULK: usize = 1;

struct RaftThread {
    poll: Poll,
    inbox: Inbox,
    event_tx: Sender<ClusterEvent>,
    main_waker: Arc<Waker>,
    thread_sender: RaftThreadSender,
    /// `None` after shutdown.
    writer: Option<WalWriter>,
    reader: WalReader,
    multi_raft: MultiRaft,
    my_id: NodeId,
    identity: NodeIdentity,
    tls: ClusterTls,
    dir: PathBuf,
    raft_status: Arc<SharedRaftStatus>,
    listener: ClusterListener,
    connections: HashMap<usize, NodeConn>,
    /// Connections to serve again in the next iteration without waiting for an event.
    pending_conns: Vec<usize>,
    /// Connections with messages that were queued in this iteration.
    unflushed: Vec<usize>,
    /// An empty message whose allocation the next one reuses.
    encoded: EncodedMessage,
    /// Empty lists whose allocations the next iteration reuses.
    spare_output: MultiRaftReady,
    /// Receive buffer shared by all connections.
    read_buffer: Box<[u8]>,
    /// The connections used for sending, indexed by [`CONTROL`] and [`BULK`].
    pools: [ConnPool; 2],
    discovery: Discovery,
    duplicates: Duplicates,
    /// `None` unless `cluster-mode` is `ha`.
    relay: Option<RelayFeed>,
    ticker: Ticker,
    /// When the last warning about a failed connection was logged.
    last_conn_warning_us: u64,
    last_snapshot_warning_us: u64,
    last_conn_id: usize,
    snapshots_received: u64,
    incoming_snapshots: Vec<Weak<IncomingSnapshot>>,
}

/// Logs a pause that is too long for the election timeout, so that an operator can explain a failover.
fn warn_if_stalled(subject: &str, start_us: u64, end_us: u64, timing: Timing) {
    const MAX_PAUSE_MS: u64 = 250;
    let ms = end_us.saturating_sub(start_us) / 1000;
    if ms > timing.scale(MAX_PAUSE_MS) {
        log::warn!("{subject} stalled for {ms} ms, which can cause an election. Check the CPU and disk load");
    }
}

impl RaftThread {
    /// Runs the loop until shutdown.
    fn run(mut self) {
        alloc::ledger::mark_background_thread();
        let mut events = Events::with_capacity(EVENTS_MAX);
        while self.is_running() {
            self.poll(&mut events);
            self.process(&events);
        }
    }

    fn is_running(&self) -> bool {
        self.writer.is_some()
    }

    /// Waits for socket events or messages, at most until the next tick that must be on time.
    fn poll(&mut self, events: &mut Events) {
        let now_us = boot_time_us();
        let until_tick_us = self.ticker.plan_sleep(self.multi_raft.ticks_until_due(), now_us);
        let until_appends_us = self.multi_raft.appends_due_us().map(|due_us| due_us.saturating_sub(now_us));
        let sleep_us = until_tick_us.min(until_appends_us.unwrap_or(u64::MAX)).max(100);
        let wake_on =
            if self.multi_raft.awaits_local_progress() { WakeOn::AnyMessage } else { WakeOn::UrgentMessage };
        let may_sleep = self.pending_conns.is_empty() && self.inbox.try_sleep(wake_on);
        let wait = Duration::from_micros(if may_sleep { sleep_us.min(self.listener.sleep_us()) } else { 0 });
        if let Err(error) = self.poll.poll(events, Some(wait))
            && error.kind() != ErrorKind::Interrupted
        {
            log::error!("poll failed: {error}");
        }
    }

    /// Handles the events, the inbox and a due tick, sends the resulting messages, and starts the WAL jobs.
    fn process(&mut self, events: &Events) {
        self.inbox.mark_awake();
        let (timing, mut output) = (self.multi_raft.timing(), std::mem::take(&mut self.spare_output));
        run_pass(&mut Pass { thread: self, events, has_ticked: false }, &mut output);
        self.spare_output = output;
        if let Some(writer) = &mut self.writer {
            writer.wake_if_needed();
        }
        if self.multi_raft.timing() != timing {
            for conn in self.connections.values() {
                self.set_tcp_timeout(conn);
            }
        }
        // This thread frees buffers that the main thread allocated. If this thread did not publish its
        // allocation counter, `used_memory` would only grow.
        alloc::publish();
    }

    fn handle_inbox(&mut self, output: &mut MultiRaftReady) {
        let mut next = self.inbox.messages().next();
        while let Some(mut message) = next.filter(|_| self.is_running()) {
            next = self.inbox.messages().find(|later| match (&mut message, later) {
                (RaftThreadMsg::Local(input), RaftThreadMsg::Local(later)) => !input.try_merge(later),
                _ => true,
            });
            self.handle_message(message, output);
            next = next.or_else(|| self.inbox.messages().next());
        }
    }

    fn serve_connections(&mut self, events: &Events, output: &mut MultiRaftReady) {
        for event in events.iter().filter(|event| event.is_read_closed() || event.is_error()) {
            self.connections.entry(event.token().0).and_modify(NodeConn::mark_read_closed);
        }
        // Serve the connections left over from the previous iteration first.
        let left_over = std::mem::take(&mut self.pending_conns).into_iter().map(Token);
        let ready = left_over.chain(events.iter().map(mio::event::Event::token));
        let mut handshake_deadline_us = None;
        let mut is_over_budget =
            || boot_time_us() > *handshake_deadline_us.get_or_insert(boot_time_us() + HANDSHAKE_BUDGET_US);
        for token in ready {
            match token {
                LISTENER => self.listener.on_event(),
                WAKER => {}
                Token(id) if self.is_unauthenticated(id) && is_over_budget() => self.serve_again(id),
                Token(id) => self.serve(id, output),
            }
        }
        self.accept();
    }

    /// Flushes the WAL and stops its writer. If that succeeds, records a clean shutdown in the node file.
    fn shutdown(&mut self) {
        if self.writer.take().is_some_and(WalWriter::shutdown) && !self.duplicates.is_exiting() {
            if let Err(error) = aikv_cluster::wal::record_clean_stop(&self.dir, &self.identity) {
                log::warn!("Failed to record the end of the Raft logs: {error}");
            }
            self.identity.mark_clean_shutdown();
            self.write_identity();
        }
    }

    fn write_identity(&self) {
        if let Err(error) = self.identity.write(&self.dir) {
            log::error!("Failed to write {}/node: {error}", self.dir.display());
        }
    }

    fn handle_message(&mut self, message: RaftThreadMsg, output: &mut MultiRaftReady) {
        match message {
            RaftThreadMsg::Local(input) => self.multi_raft.handle_input(input, output),
            RaftThreadMsg::Connect(contact) => self.connect_to_node(contact),
            RaftThreadMsg::SetTls(tls) => self.set_tls(tls),
            RaftThreadMsg::SetRelay(link) => self.relay = Some(RelayFeed::new(link)),
            RaftThreadMsg::AppendRead(append) => self.on_append_read(*append),
            RaftThreadMsg::SnapshotCorrupt(data) => self.multi_raft.reject_snapshot(&data),
            // Dropping the connection closes it. The sender of the snapshot waits for that close.
            RaftThreadMsg::SnapshotReceived(conn, message) => {
                self.multi_raft.handle_message(&conn.node_id, message, output)
            }
            RaftThreadMsg::HostResolved(node_id, ip) => self.on_host_resolved(node_id, ip),
            RaftThreadMsg::AddressProbed(change, result) => self.on_address_probed(&change, result),
            RaftThreadMsg::Shutdown => self.shutdown(),
        }
    }

    /// Sends the messages, log lines and events in `output`.
    fn dispatch(&mut self, output: &mut MultiRaftReady) {
        for (node_id, message) in output.messages.drain(..) {
            self.send_when_read(node_id, message);
        }
        for node_id in output.probes.drain(..) {
            self.start_link_probe(node_id);
        }
        for line in output.log_warnings.drain(..) {
            log::warn!("{line}");
        }
        for line in output.log_lines.drain(..) {
            log::info!("{line}");
        }
        if !output.events.is_empty() {
            // Sending fails only if the main thread has exited.
            for event in output.events.drain(..) {
                let event = match event {
                    ClusterEvent::Publish { from, batch } => {
                        self.admit_messages(batch).map(|batch| ClusterEvent::Publish { from, batch })
                    }
                    event => Some(event),
                };
                if let Some(event) = event {
                    let _gone = self.event_tx.send(event);
                }
            }
            let _gone = self.main_waker.wake();
        }
        while let Some(id) = self.unflushed.pop() {
            self.flush(id);
        }
    }
}

/// The Raft thread during one pass.
struct Pass<'a> {
    thread: &'a mut RaftThread,
    events: &'a Events,
    has_ticked: bool,
}

impl RaftDriver for Pass<'_> {
    fn state(&mut self) -> DriverState<'_> {
        DriverState { raft: &mut self.thread.multi_raft, status: &self.thread.raft_status }
    }

    fn now_us(&self) -> u64 {
        boot_time_us()
    }

    fn take_skipped_tick(&mut self, now_us: u64) -> Option<u64> {
        self.thread.ticker.take_skipped(now_us)
    }

    fn take_due_tick(&mut self, now_us: u64) -> bool {
        let Some(previous_us) = self.thread.ticker.take_due(now_us) else { return false };
        warn_if_stalled("The Raft thread", previous_us, now_us, self.thread.multi_raft.timing());
        true
    }

    fn on_tick(&mut self, now_us: u64) {
        self.has_ticked = true;
        let thread = &mut *self.thread;
        thread.listener.maybe_retry(thread.poll.registry(), LISTENER, now_us);
        thread.time_out_handshakes(now_us);
        thread.raft_status.vitals.report_fsync_time(aikv_cluster::wal::latest_fsync_time_us());
        thread.publish_connection_count();
        thread.reconcile_addresses(now_us);
        thread.report_incoming_snapshots(now_us);
    }

    fn receive_messages(&mut self, output: &mut MultiRaftReady) {
        self.thread.serve_connections(self.events, output);
    }

    fn receive_inputs(&mut self, output: &mut MultiRaftReady) -> ControlFlow<()> {
        self.thread.handle_inbox(output);
        if self.thread.is_running() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    fn submit(&mut self, job: WalJob) {
        self.thread.writer.as_mut().expect("the WAL writer runs until shutdown").submit(job);
    }

    fn dispatch(&mut self, now_us: u64, output: &mut MultiRaftReady) {
        self.thread.dispatch(output);
        self.thread.publish_relay_target(now_us);
        if self.has_ticked
            && let Some(writer) = &mut self.thread.writer
        {
            writer.expedite_deferred_jobs();
        }
    }
}
