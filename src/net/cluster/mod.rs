//! The Raft thread and the node-to-node transport. The thread has its own epoll loop, so a slow command on
//! the main thread does not look like a node failure. It drives [`MultiRaft`], exchanges its messages with
//! other nodes and passes its WAL batches to the writer thread. The main thread communicates with it through
//! channels.
//!
//! - `connection`: one connection to another node, with authentication and framing.
//! - `send_queue`: the output queue of a connection.
//! - `address_book`: finds nodes whose address has changed.
//! - `wal_writer`: the threads that write and fsync the WAL.
//! - `snapshot_transfer` and `meet`: blocking exchanges, each with its own thread and connection.

mod address_book;
mod connection;
mod send_queue;
mod snapshot_transfer;
mod wal_writer;

use crate::resp::push_request;
use crate::server::environment::RemoteAddress;
use crate::tls::TlsContext;
use address_book::AddressBook;
use aikv_cluster::message::{ClusterMessage, is_meta_group};
use aikv_cluster::multi_raft::{
    ClusterEvent, ClusterRequest, MultiRaft, MultiRaftReady, RecoveredMember, SharedRaftStatus,
};
use aikv_cluster::node_file::{self, NodeIdentity};
use aikv_cluster::raft_group::RaftMessage;
use aikv_cluster::topology::JoinTarget;
use aikv_cluster::topology::NodeId;
use aikv_sys::clock::boot_time_us;
use aikv_sys::log;
use aikv_sys::{alloc, background};
use bytes::Bytes;
pub use connection::ClusterTls;
use connection::{ConnState, NodeConn};
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token, Waker};
use snapshot_transfer::DialParams;
use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use wal_writer::{WalCompletion, WalJob, WalWriter};

const LISTENER: Token = Token(usize::MAX - 1);
const WAKER: Token = Token(usize::MAX - 2);
/// Interval between Raft ticks.
const TICK_INTERVAL_US: u64 = 10_000;
/// Minimum interval between connection attempts to a node.
const REDIAL_INTERVAL_US: u64 = 100_000;
/// Time limit for connecting and completing the node handshake.
const HANDSHAKE_TIMEOUT_US: u64 = 2_000_000;
/// How long messages queue on a new bulk connection before they fall back to the control connection.
const BULK_CONNECT_GRACE_US: u64 = 300_000;
/// Time budget per iteration for unauthenticated connections, because TLS signatures are expensive.
const HANDSHAKE_BUDGET_US: u64 = 2_000;
/// Maximum number of incoming connections that have not authenticated yet.
const UNAUTHENTICATED_MAX: usize = 256;
/// How long sent data may remain unacknowledged before the kernel closes the connection.
const TCP_USER_TIMEOUT: Duration = Duration::from_millis(1500);
/// Minimum interval between warnings about failed connections or snapshot transfers.
const WARNING_LOG_INTERVAL_US: u64 = 5_000_000;
/// Send queue size in bytes above which messages are dropped. Raft retransmits what it needs.
const SEND_QUEUE_MAX: usize = 64 << 20;

/// Frame types, sent in the byte after the length prefix: a cluster message, a chunk of a snapshot file, and
/// the Raft message that ends a snapshot transfer.
const FRAME_MESSAGE: u8 = b'P';
const FRAME_SNAPSHOT_CHUNK: u8 = b'F';
const FRAME_SNAPSHOT_END: u8 = b'E';

/// Input to the Raft thread, from the main thread or a helper thread.
pub enum RaftThreadMsg {
    /// A request from the main thread.
    Request(ClusterRequest),
    /// From the main thread: adopt the given cluster secret and connect to the given node.
    Join(JoinTarget),
    /// From the main thread: new TLS settings for node-to-node connections.
    SetTls(ClusterTls),
    /// From the WAL writer: these batches have been written.
    WalWritten(Vec<WalCompletion>),
    /// An outgoing snapshot transfer has finished: sending member, receiving member, success.
    SnapshotSent(u64, u64, bool),
    /// A snapshot received over this connection is on disk. The message refers to the local file.
    SnapshotReceived(Box<NodeConn>, ClusterMessage),
    /// The result of a DNS lookup, or `None` if it failed.
    HostResolved(String, Option<IpAddr>),
    /// The result of an address probe: the node, its address in the topology, and the address at which it
    /// responded.
    AddressProbed(NodeId, SocketAddr, SocketAddr),
    /// Flush the WAL and exit.
    Shutdown,
}

/// The main thread's handle to the Raft thread. Dropping it stops and joins the thread.
pub struct RaftThreadHandle {
    sender: Sender<RaftThreadMsg>,
    waker: Arc<Waker>,
    /// Events from the Raft thread.
    pub events: Receiver<ClusterEvent>,
    event_tx: Sender<ClusterEvent>,
    main_waker: Arc<Waker>,
    thread: Option<JoinHandle<()>>,
}

/// Everything that the Raft thread needs to start.
pub struct RaftThreadParams {
    pub multi_raft: MultiRaft,
    pub identity: NodeIdentity,
    /// The members recovered from disk.
    pub recovered: Vec<RecoveredMember>,
    /// Directory that holds the WAL and the Raft snapshots.
    pub dir: PathBuf,
    pub listening: ClusterListener,
    /// Status published to the main thread.
    pub raft_status: Arc<SharedRaftStatus>,
    /// True if entries must be fsynced before they are acknowledged.
    pub fsync_always: Arc<AtomicBool>,
    pub tls: ClusterTls,
}

/// The listening socket for node-to-node connections.
pub struct ClusterListener {
    pub address: SocketAddr,
    /// `None` if binding failed. The Raft thread keeps retrying.
    listener: Option<TcpListener>,
}

/// Binds the cluster port. The kernel may have assigned that port to an outgoing connection. In that case, if
/// `allow_fallback` is set, any free port is used instead; other nodes learn it from the topology.
pub fn listen(address: SocketAddr, allow_fallback: bool) -> ClusterListener {
    let listener = TcpListener::bind(address);
    if allow_fallback
        && listener.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        && let Ok(other) = TcpListener::bind(SocketAddr::new(address.ip(), 0))
        && let Ok(other_address) = other.local_addr()
    {
        log::warn!(
            "Cluster port {} is in use; listening on {} instead. Set cluster-port to use a fixed port",
            address.port(),
            other_address.port()
        );
        return ClusterListener { address: other_address, listener: Some(other) };
    }
    ClusterListener { address, listener: listener.ok() }
}

impl RaftThreadHandle {
    /// Starts the Raft thread and the WAL writer. `main_waker` wakes the main thread when events are
    /// available.
    pub fn start(mut params: RaftThreadParams, main_waker: Arc<Waker>) -> io::Result<RaftThreadHandle> {
        let poll = Poll::new()?;
        if let Some(listener) = &mut params.listening.listener {
            poll.registry().register(listener, LISTENER, Interest::READABLE)?;
            log::info!("Listening for cluster connections on {}", params.listening.address);
        }
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let (sender, inbox) = channel();
        let (event_tx, events) = channel();
        let thread_sender = RaftThreadSender { sender: sender.clone(), waker: Arc::clone(&waker) };
        let writer = wal_writer::start(&params, thread_sender.clone())?;
        params.identity.write(&params.dir)?;
        node_file::save_cluster_port(&params.dir, params.listening.address.port())?;
        let mut thread = RaftThread {
            poll,
            inbox,
            event_tx: event_tx.clone(),
            main_waker: Arc::clone(&main_waker),
            thread_sender,
            writer: Some(writer),
            multi_raft: params.multi_raft,
            my_id: params.identity.node_id.clone(),
            identity: params.identity,
            tls: params.tls,
            dir: params.dir,
            listen_address: params.listening.address,
            raft_status: params.raft_status,
            listener: params.listening.listener,
            listen_retry_at_us: 0,
            connections: HashMap::new(),
            pending_conns: Vec::new(),
            read_buffer: vec![0; READ_BUFFER_BYTES].into_boxed_slice(),
            pools: [ConnPool::default(), ConnPool::default()],
            address_book: AddressBook::default(),
            last_conn_warning_us: 0,
            last_snapshot_warning_us: 0,
            last_conn_id: 0,
            snapshots_received: 0,
        };
        let thread = std::thread::Builder::new().name("aikv-peers".to_owned()).spawn(move || thread.run())?;
        Ok(RaftThreadHandle { sender, waker, events, event_tx, main_waker, thread: Some(thread) })
    }

    /// Sends a `CLUSTER MEET` handshake request to another server's client port, on a helper thread. `login`
    /// holds the AUTH arguments, if any. The response arrives as a [`ClusterEvent`] with the same proposal
    /// ID.
    pub fn send_meet(
        &self,
        proposal_id: u64,
        (to, tls): (&RemoteAddress, Option<&TlsContext>),
        login: &[Vec<u8>],
        args: &[Vec<u8>],
    ) {
        let tls = tls.cloned();
        let (event_tx, main_waker, to) = (self.event_tx.clone(), Arc::clone(&self.main_waker), to.clone());
        let mut request = Vec::new();
        if !login.is_empty() {
            let mut auth: Vec<&[u8]> = vec![b"AUTH"];
            auth.extend(login.iter().map(Vec::as_slice));
            push_request(&mut request, auth.into_iter());
        }
        push_request(&mut request, args.iter().map(Vec::as_slice));
        let replies = 1 + usize::from(!login.is_empty());
        let work = move || {
            let response = snapshot_transfer::send_meet_request(&to, tls.as_ref(), &request, replies);
            drop(event_tx.send(ClusterEvent::MeetResponse(proposal_id, response)));
            let _gone = main_waker.wake();
        };
        if let Err(error) = background::spawn_thread("aikv-meet", work) {
            drop(self.event_tx.send(ClusterEvent::MeetResponse(proposal_id, Err(error.to_string()))));
            let _gone = self.main_waker.wake();
        }
    }

    /// Queues messages for the Raft thread and wakes it once.
    pub fn send(&self, messages: impl Iterator<Item = RaftThreadMsg>) {
        let mut any = false;
        for message in messages {
            // Sending fails only if the thread has already exited.
            any |= self.sender.send(message).is_ok();
        }
        if any {
            let _gone = self.waker.wake();
        }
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

/// Lets helper threads send a message to the Raft thread and wake it.
#[derive(Clone)]
struct RaftThreadSender {
    sender: Sender<RaftThreadMsg>,
    waker: Arc<Waker>,
}

impl RaftThreadSender {
    fn send(&self, message: RaftThreadMsg) {
        if self.sender.send(message).is_ok() {
            let _gone = self.waker.wake();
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
}

/// Connection class for short messages: heartbeats, votes and responses. Both nodes share one connection.
const CONTROL: usize = 0;
/// Connection class for messages that can be large, such as log entries. A separate connection keeps a value
/// of many megabytes from delaying heartbeats.
const BULK: usize = 1;

struct RaftThread {
    poll: Poll,
    inbox: Receiver<RaftThreadMsg>,
    event_tx: Sender<ClusterEvent>,
    main_waker: Arc<Waker>,
    thread_sender: RaftThreadSender,
    writer: Option<WalWriter>,
    multi_raft: MultiRaft,
    my_id: NodeId,
    identity: NodeIdentity,
    tls: ClusterTls,
    dir: PathBuf,
    listen_address: SocketAddr,
    raft_status: Arc<SharedRaftStatus>,
    listener: Option<TcpListener>,
    listen_retry_at_us: u64,
    connections: HashMap<usize, NodeConn>,
    /// Connections to serve again in the next iteration without waiting for an event.
    pending_conns: Vec<usize>,
    /// Receive buffer shared by all connections.
    read_buffer: Box<[u8]>,
    /// The connections used for sending, indexed by [`CONTROL`] and [`BULK`].
    pools: [ConnPool; 2],
    address_book: AddressBook,
    /// When the last warning about a failed connection was logged.
    last_conn_warning_us: u64,
    last_snapshot_warning_us: u64,
    last_conn_id: usize,
    snapshots_received: u64,
}

impl RaftThread {
    fn run(&mut self) {
        let mut events = Events::with_capacity(256);
        let mut tick_us = 0;
        loop {
            let now_us = boot_time_us();
            let until_tick_us =
                (tick_us + TICK_INTERVAL_US).saturating_sub(now_us).clamp(100, TICK_INTERVAL_US);
            let wait = Duration::from_micros(if self.pending_conns.is_empty() { until_tick_us } else { 0 });
            if let Err(error) = self.poll.poll(&mut events, Some(wait))
                && error.kind() != ErrorKind::Interrupted
            {
                log::error!("poll failed: {error}");
            }
            let mut output = MultiRaftReady::default();
            // Serve the connections left over from the previous iteration first.
            let mut ready: Vec<Token> = self.pending_conns.drain(..).map(Token).collect();
            ready.extend(events.iter().map(mio::event::Event::token));
            let mut handshake_deadline_us = None;
            let mut is_over_budget = || {
                boot_time_us() > *handshake_deadline_us.get_or_insert(boot_time_us() + HANDSHAKE_BUDGET_US)
            };
            for token in ready {
                match token {
                    LISTENER => self.accept(),
                    WAKER => {}
                    Token(id) if self.is_unauthenticated(id) && is_over_budget() => self.serve_again(id),
                    Token(id) => self.serve(id, &mut output),
                }
            }
            while let Ok(message) = self.inbox.try_recv() {
                if matches!(message, RaftThreadMsg::Shutdown) {
                    return self.shutdown();
                }
                self.handle_message(message, &mut output);
            }
            let now_us = boot_time_us();
            // After a stall, tick once instead of catching up on missed ticks.
            if now_us >= tick_us + TICK_INTERVAL_US {
                tick_us = now_us;
                self.maybe_retry_listen(now_us);
                self.time_out_handshakes(now_us);
                self.reconcile_addresses(now_us);
                self.multi_raft.tick(now_us, &mut output);
            }
            self.multi_raft.handle_ready(&mut output);
            self.multi_raft.publish_status(&self.raft_status, &mut output);
            self.dispatch(output);
            // This thread frees buffers that the main thread allocated. Without publishing its counter,
            // `used_memory` would only grow.
            alloc::publish();
        }
    }

    /// Flushes the WAL, stops its writer and, if that succeeded, records a clean shutdown in the node file.
    fn shutdown(&mut self) {
        if self.writer.take().is_some_and(WalWriter::shutdown) {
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
            RaftThreadMsg::Request(request) => self.multi_raft.handle_request(request, output),
            RaftThreadMsg::Join(JoinTarget {
                cluster_secret: key,
                node_id: node,
                host,
                cluster_port: link_port,
            }) => {
                if self.identity.cluster_secret != key {
                    self.identity.cluster_secret = key;
                    self.write_identity();
                }
                // Connect first: the other node may be unable to reach this one if the cluster port was in
                // use.
                let address =
                    (host.as_str(), link_port).to_socket_addrs().ok().and_then(|mut results| results.next());
                address.into_iter().for_each(|address| self.record_observed_address(node.clone(), address));
                self.connection_to(&node, CONTROL);
            }
            RaftThreadMsg::SetTls(tls) => self.set_tls(tls),
            RaftThreadMsg::WalWritten(results) => {
                for WalCompletion { member, number, messages: letters, offloaded: filed } in results {
                    self.multi_raft.offload(member, filed);
                    self.multi_raft.on_persisted(member, number, output);
                    letters
                        .into_iter()
                        .for_each(|(group, message)| self.multi_raft.route(group, message, output));
                }
            }
            RaftThreadMsg::SnapshotSent(from, to, arrived) => {
                self.multi_raft.report_snapshot(from, to, arrived, output)
            }
            // Dropping the connection closes it, which is the acknowledgment that the sender waits for.
            RaftThreadMsg::SnapshotReceived(conn, message) => {
                self.multi_raft.handle_message(&conn.node_id, message, output)
            }
            RaftThreadMsg::HostResolved(host, ip) => self.on_host_resolved(host, ip),
            RaftThreadMsg::AddressProbed(node_id, known, address) => {
                self.on_address_probed(node_id, known, address)
            }
            RaftThreadMsg::Shutdown => {}
        }
    }

    fn dispatch(&mut self, output: MultiRaftReady) {
        for (node_id, message) in output.messages {
            self.send(&node_id, message);
        }
        for (group, member, kind, write) in output.wal_batches {
            self.submit_wal_job(WalJob::Write(group, member, kind, Box::new(write)));
        }
        for (group, member) in output.dropped_members {
            self.submit_wal_job(WalJob::RemoveMember(group, member));
        }
        output.obsolete_files.into_iter().for_each(|path| self.submit_wal_job(WalJob::RemoveSnapshot(path)));
        output.log_lines.iter().for_each(|line| log::info!("{line}"));
        if !output.events.is_empty() {
            // Sending fails only if the main thread has exited.
            output.events.into_iter().for_each(|event| drop(self.event_tx.send(event)));
            let _gone = self.main_waker.wake();
        }
        let connections: Vec<usize> =
            self.pools.iter().flat_map(|pool| pool.connections.values()).copied().collect();
        connections.into_iter().for_each(|id| self.flush(id));
    }

    fn submit_wal_job(&self, submit_wal_job: WalJob) {
        self.writer.as_ref().expect("the WAL writer runs until shutdown").submit(submit_wal_job);
    }

    // ---- listening and dialing ----

    /// Closes connections whose handshake has timed out. In a network partition, TCP alone would wait for
    /// minutes.
    fn time_out_handshakes(&mut self, now_us: u64) {
        let has_timed_out = |conn: &NodeConn| {
            conn.state != ConnState::Open && now_us > conn.created_us + HANDSHAKE_TIMEOUT_US
        };
        let timed_out: Vec<usize> =
            self.connections.iter().filter(|(_, conn)| has_timed_out(conn)).map(|(id, _)| *id).collect();
        timed_out.into_iter().for_each(|id| self.close(id, None));
    }

    /// Retries binding the cluster port if it was in use. Outgoing connections work without it.
    fn maybe_retry_listen(&mut self, now_us: u64) {
        if self.listener.is_some() || now_us < self.listen_retry_at_us {
            return;
        }
        let bound = TcpListener::bind(self.listen_address).and_then(|mut listener| {
            self.poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
            Ok(listener)
        });
        match bound {
            Ok(listener) => {
                log::info!("Listening for cluster connections on {}", self.listen_address);
                self.listener = Some(listener);
            }
            Err(error) => {
                if self.listen_retry_at_us == 0 {
                    let address = self.listen_address;
                    log::warn!("Cannot listen on cluster port {address}: {error}; retrying");
                }
                self.listen_retry_at_us = now_us + 10 * REDIAL_INTERVAL_US;
            }
        }
    }

    fn accept(&mut self) {
        while let Some(Ok((stream, _))) = self.listener.as_ref().map(TcpListener::accept) {
            self.limit_unauthenticated();
            self.register(NodeConn::accepted(stream));
        }
    }

    /// Closes the oldest unauthenticated incoming connection if there are too many, so that they cannot
    /// exhaust the file descriptors.
    fn limit_unauthenticated(&mut self) {
        let is_unauthenticated = |conn: &NodeConn| !conn.dialed && conn.state != ConnState::Open;
        let unauthenticated = self.connections.iter().filter(|(_, conn)| is_unauthenticated(conn));
        let unauthenticated: Vec<(u64, usize)> =
            unauthenticated.map(|(id, conn)| (conn.created_us, *id)).collect();
        if unauthenticated.len() >= UNAUTHENTICATED_MAX
            && let Some((_, first)) = unauthenticated.iter().min()
        {
            self.close(*first, None);
        }
    }

    /// Uses the new TLS settings for future connections. If TLS is now required, closes all plaintext
    /// connections.
    fn set_tls(&mut self, tls: ClusterTls) {
        self.tls = tls;
        let is_plaintext = |conn: &NodeConn| !conn.stream.is_tls();
        let plaintext: Vec<usize> =
            self.connections.iter().filter(|(_, conn)| is_plaintext(conn)).map(|(id, _)| *id).collect();
        if self.tls.required {
            plaintext.into_iter().for_each(|id| self.close(id, None));
        }
    }

    fn register(&mut self, mut conn: NodeConn) -> Option<usize> {
        // Errors are ignored here. The first read detects a closed connection.
        if let Some(tcp) = conn.stream.tcp() {
            let _gone = tcp.set_nodelay(true);
            // Without this, TCP's exponential backoff would delay recovery after a partition.
            let _gone = socket2::SockRef::from(tcp).set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
        }
        self.last_conn_id += 1;
        let both = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(conn.stream.source(), Token(self.last_conn_id), both).ok()?;
        self.connections.insert(self.last_conn_id, conn);
        Some(self.last_conn_id)
    }

    /// Returns the ID of the connection of the given class to a node, dialing one if needed. Returns `None`
    /// if the node cannot be dialed now.
    fn connection_to(&mut self, node_id: &NodeId, class: usize) -> Option<usize> {
        if let Some(existing) = self.pools[class].connections.get(node_id) {
            return Some(*existing);
        }
        let now_us = boot_time_us();
        let dial_at_us = &mut self.pools[class].dial_at_us;
        if dial_at_us.get(node_id).is_some_and(|address| now_us < *address) {
            return None;
        }
        dial_at_us.insert(node_id.clone(), now_us + REDIAL_INTERVAL_US);
        let mut conn = NodeConn::dial(self.address_of(node_id)?, node_id.clone(), &self.tls).ok()?;
        conn.one_way = class == BULK;
        let id = self.register(conn)?;
        self.pools[class].connections.insert(node_id.clone(), id);
        Some(id)
    }

    /// Chooses the connection for a message. Large messages use the control connection until a bulk
    /// connection is established, because this node may be able to accept connections but not to dial.
    fn connection_for(&mut self, node_id: &NodeId, message: &ClusterMessage) -> Option<usize> {
        let bulk = if message.is_bulk() { self.connection_to(node_id, BULK) } else { None };
        let grace_cutoff_us = boot_time_us().saturating_sub(BULK_CONNECT_GRACE_US);
        let is_unreachable = self.pools[BULK].unreachable.contains(node_id);
        let is_usable = |conn: &NodeConn| {
            conn.state == ConnState::Open || (conn.created_us > grace_cutoff_us && !is_unreachable)
        };
        let bulk = bulk.filter(|id| self.connections.get(id).is_some_and(is_usable));
        bulk.or_else(|| self.connection_to(node_id, CONTROL))
    }

    fn send(&mut self, node_id: &NodeId, message: ClusterMessage) {
        if let ClusterMessage::Raft(group, raft_message) = &message
            && let Some(data) = raft_message.snapshot_data()
        {
            let (from, to) = (raft_message.from, raft_message.to);
            if !is_meta_group(*group) && !data.is_empty() {
                return self.send_snapshot(node_id, *group, raft_message.clone());
            }
            self.thread_sender.send(RaftThreadMsg::SnapshotSent(from, to, true));
        }
        let Some(id) = self.connection_for(node_id, &message) else { return };
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let span = message.entry_span();
        if conn.queued_bytes() > 0 && span.is_some() && span == conn.last_span {
            // These entries are already queued. Raft resends them on every heartbeat until they are
            // acknowledged.
            return;
        }
        if conn.queued_bytes() < SEND_QUEUE_MAX {
            conn.last_span = span;
            conn.push_frame(FRAME_MESSAGE, message.encode());
        }
    }

    fn flush(&mut self, id: usize) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        if conn.state == ConnState::Open || !conn.dialed {
            match conn.flush() {
                Ok(true) => self.serve_again(id),
                Ok(false) => {}
                Err(_) => self.close(id, None),
            }
        }
    }

    /// Logs a rate-limited warning for a protocol or authentication error. Ordinary I/O errors are not
    /// logged.
    fn warn_conn_error(&mut self, peer: &str, error: &io::Error) {
        let now_us = boot_time_us();
        if error.kind() == ErrorKind::Other && now_us > self.last_conn_warning_us + WARNING_LOG_INTERVAL_US {
            self.last_conn_warning_us = now_us;
            log::warn!("Closed cluster connection with {peer}: {error}");
        }
    }

    fn close(&mut self, id: usize, cause: Option<&io::Error>) {
        let Some(mut conn) = self.connections.remove(&id) else { return };
        if let Some(error) = cause {
            let peer = conn.peer_addr().map_or_else(|| conn.node_id.clone(), |address| address.to_string());
            self.warn_conn_error(&peer, error);
        }
        let _closed_anyway = self.poll.registry().deregister(conn.stream.source());
        self.pools.iter_mut().for_each(|pool| pool.connections.retain(|_, pooled| *pooled != id));
        if let Some((other, address)) = conn.unexpected_node.take().zip(conn.peer_addr()) {
            self.record_observed_address(other, address);
        }
        if conn.one_way && conn.state != ConnState::Open {
            // The bulk connection never opened. Its queued messages and later ones use the control
            // connection.
            self.pools[BULK].unreachable.insert(conn.node_id.clone());
            if let Some(control) =
                self.pools[CONTROL].connections.get(&conn.node_id).and_then(|id| self.connections.get_mut(id))
            {
                control.take_queue_from(&mut conn);
            }
        }
        // Fall back to a connection that the other node dialed, if there is one.
        if !conn.one_way
            && let Some((other, _)) = self
                .connections
                .iter()
                .find(|(_, candidate)| candidate.node_id == conn.node_id && candidate.is_bidirectional())
        {
            self.pools[CONTROL].connections.entry(conn.node_id).or_insert(*other);
        }
    }

    // ---- receiving ----

    /// Returns true if the connection has not completed the node handshake.
    fn is_unauthenticated(&self, id: usize) -> bool {
        self.connections.get(&id).is_some_and(|conn| conn.state != ConnState::Open)
    }

    /// Schedules a connection for the next iteration, which then starts without sleeping.
    fn serve_again(&mut self, id: usize) {
        if !self.pending_conns.contains(&id) {
            self.pending_conns.push(id);
        }
    }

    fn serve(&mut self, id: usize, output: &mut MultiRaftReady) {
        if self.connections.get(&id).is_some_and(|conn| conn.state == ConnState::Accepted) {
            self.detect_tls(id);
        }
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let (my_id, port) = (&self.my_id, self.listen_address.port());
        let more = match conn.poll_connected() {
            Ok(false) => return,
            Ok(true) => conn.send_hello(my_id, port).and_then(|()| conn.read(&mut self.read_buffer)),
            Err(error) => Err(error),
        };
        if more.as_ref().is_ok_and(|more| *more) {
            self.serve_again(id);
        }
        if let Err(error) = self.process_input(id, output) {
            return self.close(id, Some(&error));
        }
        if let Err(error) = more {
            return self.close(id, Some(&error));
        }
        self.flush(id);
    }

    /// Detects from its first byte whether an incoming connection uses TLS, and drops it if that is not
    /// allowed.
    fn detect_tls(&mut self, id: usize) {
        let Some(conn) = self.connections.remove(&id) else { return };
        let peer = conn.peer_addr().map_or_else(String::new, |address| address.to_string());
        match conn.detect_tls(&self.tls) {
            Ok(conn) => drop(self.connections.insert(id, conn)),
            Err(error) => self.warn_conn_error(&peer, &error),
        }
    }

    fn process_input(&mut self, id: usize, output: &mut MultiRaftReady) -> io::Result<()> {
        while let Some(conn) = self.connections.get_mut(&id) {
            if conn.state != ConnState::Open {
                if !conn.advance_handshake(&self.my_id, &self.identity.cluster_secret)? {
                    return Ok(());
                }
                if conn.state == ConnState::Open {
                    // The first bidirectional connection becomes the control connection, whichever node
                    // dialed it.
                    if conn.one_way {
                        self.pools[BULK].unreachable.remove(&conn.node_id);
                    }
                    if conn.is_bidirectional() {
                        self.pools[CONTROL].connections.entry(conn.node_id.clone()).or_insert(id);
                    }
                    if let Some(address) = conn.listen_address {
                        let node_id = conn.node_id.clone();
                        self.record_observed_address(node_id, address);
                    }
                }
                continue;
            }
            let Some((kind, bytes)) = conn.take_frame()? else { return Ok(()) };
            let node_id = conn.node_id.clone();
            match kind {
                FRAME_MESSAGE => match ClusterMessage::decode(&bytes) {
                    Some(ClusterMessage::ObservedAddress(_)) if self.is_at_recorded_address() => {}
                    Some(message) => self.multi_raft.handle_message(&node_id, message, output),
                    None => {}
                },
                FRAME_SNAPSHOT_CHUNK => return self.receive_snapshot(id, bytes),
                _ => return Err(io::Error::other("unknown frame type")),
            }
        }
        Ok(())
    }

    // ---- snapshots ----

    /// Moves a connection on which a snapshot has started to a separate thread, because disk writes can be
    /// slow.
    fn receive_snapshot(&mut self, id: usize, first: Bytes) -> io::Result<()> {
        let Some(mut conn) = self.connections.remove(&id) else { return Ok(()) };
        self.poll.registry().deregister(conn.stream.source())?;
        self.snapshots_received += 1;
        let path = self.dir.join(format!("received-{}-{}.rdb", boot_time_us(), self.snapshots_received));
        let (thread_sender, should_warn) = (self.thread_sender.clone(), self.should_warn_about_snapshot());
        let work = move || match snapshot_transfer::receive_snapshot(&mut conn, &first, &path) {
            Ok(message) => thread_sender.send(RaftThreadMsg::SnapshotReceived(Box::new(conn), message)),
            Err(error) => {
                if should_warn {
                    let (from, path) = (&conn.node_id, path.display());
                    log::warn!("Receiving snapshot from node {from} into {path}: {error}");
                }
                let _left_for_the_next_start = std::fs::remove_file(&path);
            }
        };
        background::spawn_thread("aikv-snapshot", work)
    }

    /// Rate-limits warnings about snapshot transfers. A failed transfer is retried at once, possibly for
    /// hours.
    fn should_warn_about_snapshot(&mut self) -> bool {
        let now_us = boot_time_us();
        let is_allowed = now_us > self.last_snapshot_warning_us + WARNING_LOG_INTERVAL_US;
        if is_allowed {
            self.last_snapshot_warning_us = now_us;
        }
        is_allowed
    }

    /// Returns the parameters that a helper thread needs to open its own connection to a node.
    fn dial_params(&self, node_id: &NodeId, to: SocketAddr) -> DialParams {
        let (my_id, cluster_secret) = (self.my_id.clone(), self.identity.cluster_secret.clone());
        DialParams {
            my_id,
            node_id: node_id.clone(),
            address: to,
            cluster_secret,
            tls: self.tls.outgoing().cloned(),
        }
    }

    /// Sends a Raft snapshot on a separate thread and connection, because the transfer can take a long time.
    fn send_snapshot(&mut self, node_id: &NodeId, group: u64, message: RaftMessage) {
        let (from, to, thread_sender) = (message.from, message.to, self.thread_sender.clone());
        let Some(address) = self.address_of(node_id) else {
            return thread_sender.send(RaftThreadMsg::SnapshotSent(from, to, false));
        };
        let params = self.dial_params(node_id, address);
        let should_warn = self.should_warn_about_snapshot();
        let work = move || {
            let sent = snapshot_transfer::send_snapshot(&params, group, message);
            if let Err(error) = sent.as_ref()
                && should_warn
            {
                log::warn!("Failed to send snapshot to node at {address}: {error}");
            }
            thread_sender.send(RaftThreadMsg::SnapshotSent(from, to, sent.is_ok()));
        };
        if background::spawn_thread("aikv-snapshot", work).is_err() {
            self.thread_sender.send(RaftThreadMsg::SnapshotSent(from, to, false));
        }
    }
}
