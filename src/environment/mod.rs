//! The server's environment: information about the process, and the requests and callbacks through which the
//! server uses the network layer. Tests replace the callbacks.

pub(crate) mod migrate_conn;

use crate::scripting::debugger::DebuggerConn;
use aikv_cluster::formation::ProbeRequest;
use aikv_cluster::ids::ProposalId;
use aikv_cluster::meet::auth::{Credential, Initiator};
use aikv_cluster::multi_raft::{MultiRaft, RecoveredMember, SharedRaftStatus};
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::topology::merge::NodeContact;
use aikv_cluster::wal::{ResetMode, SharedFsyncPolicy};
use aikv_config::{Config, Seed};
use aikv_db::client_id::ClientIndex;
use aikv_persistence::history::History;
use aikv_sys::clock::UnixMs;
use aikv_tls::{CertWatcher, TlsContext};
use migrate_conn::{Dial, MigrateConnCache, no_network};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::Arc;

/// A request from the server to the network layer.
#[derive(Debug, PartialEq, Eq)]
pub enum NetOp {
    /// Reopen the listeners, because `port`, `bind` or a socket option has changed.
    Rebind,
    /// Open or close the listeners of the reader port, as its state requires.
    UpdateReaderPort,
    /// Tries again to start the HTTP thread.
    StartHttp,
    /// Exit the process with this status.
    Exit(i32),
    /// Exit the process with this error message.
    Fail(String),
    /// Open an outgoing connection for the client with this index.
    Connect(ClientIndex, RemoteAddress),
    /// Set the socket options of a client that has become a replica.
    TuneForReplica(ClientIndex),
    /// Start the Raft thread.
    StartRaftThread(Box<RaftStartParams>),
    /// Apply changed certificates or TLS options to the cluster connections.
    ReloadClusterTls,
    /// Connect to a node that was discovered by `CLUSTER MEET` or by a probe.
    ConnectToNode(NodeContact),
    /// Stop the Raft thread and complete `CLUSTER RESET`.
    LeaveCluster {
        /// Whether the reset is soft or hard.
        mode: ResetMode,
        /// Identifies the client that waits for the reply.
        proposal_id: ProposalId,
    },
    /// Send a `CLUSTER MEET` handshake request to another server.
    Meet(Box<MeetExchange>),
    /// Probe all of `cluster-seeds`, and report the replies together.
    ProbeSeeds(Box<SeedRound>),
    /// Notify the server when this descriptor is readable. Used for the RDB pipe of a full resync.
    WatchFd(RawFd),
}

/// Matches a response to its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MeetId(pub(crate) u64);

/// One exchange of a `CLUSTER MEET` handshake with another server's client port.
#[derive(Debug, PartialEq, Eq)]
pub struct MeetExchange {
    /// The response is reported under this ID.
    pub id: MeetId,
    /// The other server's client address.
    pub to: RemoteAddress,
    /// This server's side of the handshake.
    pub initiator: Initiator,
}

/// One probe of every address of every seed.
#[derive(Debug, PartialEq, Eq)]
pub struct SeedRound {
    pub(crate) seeds: Vec<Seed>,
    /// The port to use for a seed that is listed without one.
    pub default_port: u16,
    pub timing: aikv_cluster::timing::Timing,
    pub tls: bool,
    pub credentials: Vec<Credential>,
    pub request: ProbeRequest,
}

/// Chooses one of the listening addresses in `bound` as the source address for a connection to the loopback
/// address `peer`. Without an explicit source address, the kernel uses 127.0.0.1 for every loopback
/// connection, even if the server listens on 127.0.0.2.
pub(crate) fn loopback_alias(mut bound: impl Iterator<Item = IpAddr>, peer: IpAddr) -> Option<IpAddr> {
    bound.find(|ip| ip.is_loopback() && peer.is_loopback() && ip.is_ipv4() == peer.is_ipv4())
}

/// A guard that keeps a port open. Dropping the guard closes the port.
pub(crate) type PortReservation = Box<dyn Send>;

/// The parameters for starting the Raft thread.
pub struct RaftStartParams {
    /// This node's Raft groups.
    pub multi_raft: MultiRaft,
    pub identity: NodeIdentity,
    /// The group members recovered from disk.
    pub recovered: Vec<RecoveredMember>,
    /// The members in `recovered` are the first ones of the node, and are not on disk yet.
    pub is_new: bool,
    /// The directory of the cluster files.
    pub dir: PathBuf,
    /// The port for node-to-node connections.
    pub cluster_port: u16,
    /// Status shared with the main thread.
    pub raft_status: Arc<SharedRaftStatus>,
    /// When and how the WAL is fsynced.
    pub fsync_policy: Arc<SharedFsyncPolicy>,
    /// Receives the logs that snapshots replace.
    pub history: History,
}

impl std::fmt::Debug for RaftStartParams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {}", self.identity.node_id)
    }
}

impl PartialEq for RaftStartParams {
    fn eq(&self, other: &RaftStartParams) -> bool {
        self.identity == other.identity
    }
}

impl Eq for RaftStartParams {}

/// The address of another server, and how to connect to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteAddress {
    /// A host name, or an IPv4 or IPv6 address.
    pub host: String,
    pub port: u16,
    /// The local source address. Empty means any.
    pub source_addr: String,
    /// Whether to connect with TLS.
    pub tls: bool,
}

/// Information about the server process, mostly for INFO.
#[derive(Clone, Debug, Default)]
pub struct ProcessInfo {
    /// 40 random hex digits, regenerated at each start.
    pub run_id: String,
    pub executable: String,
    /// The original `oom_score_adj`, saved when `oom-score-adj` first changes it.
    pub oom_base: Option<i32>,
    /// The name under which the binary was invoked.
    pub argv0: String,
    /// Path of the configuration file. Empty if there is none.
    pub config_file: String,
    /// The bound plaintext port, or 0.
    pub port: u16,
    /// The bound TLS port, or 0.
    pub tls_port: u16,
    /// The bound port for node-to-node connections, or 0.
    pub cluster_port: u16,
    /// The bound address of the metrics port. `None` if the port is not open.
    pub metrics_address: Option<SocketAddr>,
    /// The HTTP thread could not start, and must be tried again.
    pub is_http_pending: bool,
    /// The limit of open files. `None` for a server that has no sockets.
    pub open_files: Option<u64>,
    /// Start time on the wall clock.
    pub started_unix: UnixMs,
    /// Descriptions of the listeners for INFO.
    pub listeners: Vec<String>,
    /// The bound TCP addresses.
    pub addresses: Vec<SocketAddr>,
    /// The value of `bind` that is currently in effect.
    pub bind: Vec<String>,
}

/// Tests whether the configured addresses can be bound, given those that are already bound. Provided by
/// `net`.
pub(crate) type ListenCheck = fn(&Config, &[SocketAddr]) -> std::io::Result<()>;

/// Opens a blocking socket on a client's descriptor, bypassing the event loop. Used by the Lua debugger.
pub(crate) type OpenBlockingSocket = fn(i32) -> Box<dyn DebuggerConn>;

/// The server's interface to its process and to the network layer.
pub struct Environment {
    pub process: ProcessInfo,
    net_requests: Vec<NetOp>,
    has_failed: bool,
    /// Lets CONFIG SET validate new listener addresses.
    pub listen_check: ListenCheck,
    /// Opens a port on the IP addresses of the given listeners.
    pub(crate) reserve_port: fn(&[SocketAddr], u16) -> std::io::Result<PortReservation>,
    /// `None` if clients have no real sockets, as in tests.
    pub open_blocking_socket: Option<OpenBlockingSocket>,
    /// Shuts down a connection by descriptor, so that the other side notices before the current event-loop
    /// iteration ends. The descriptor stays valid as long as the connection's `Client` exists, even if an I/O
    /// thread owns the socket.
    pub shutdown_socket: fn(i32),
    /// Opens a blocking connection to another server.
    pub dial: Dial,
    /// Certificates and keys. `None` unless an option enables TLS.
    pub tls: Option<TlsContext>,
    /// Detects changes to the TLS files.
    pub tls_watch: CertWatcher,
    /// When the loaded certificates expire.
    pub(crate) tls_expiries: Vec<aikv_tls::CertificateExpiry>,
    /// Idle connections cached by MIGRATE.
    pub migrate_conns: MigrateConnCache,
}

impl Default for Environment {
    fn default() -> Environment {
        Environment {
            process: ProcessInfo::default(),
            net_requests: Vec::new(),
            has_failed: false,
            listen_check: |_, _| Ok(()),
            reserve_port: |_, _| Ok(Box::new(())),
            open_blocking_socket: None,
            shutdown_socket: |_| {},
            dial: no_network,
            tls: None,
            tls_watch: CertWatcher::default(),
            tls_expiries: Vec::new(),
            migrate_conns: MigrateConnCache::default(),
        }
    }
}

impl ProcessInfo {
    /// Returns the port to report in places that can show only one port: the plaintext port, or else the TLS
    /// port.
    pub(crate) fn any_port(&self) -> u16 {
        if self.port > 0 { self.port } else { self.tls_port }
    }
}

impl Environment {
    /// Queues a request for the network layer.
    pub fn request(&mut self, op: NetOp) {
        self.has_failed |= matches!(op, NetOp::Fail(_));
        self.net_requests.push(op);
    }

    /// Returns true once a fatal error has been reported with [`NetOp::Fail`].
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Takes the queued requests.
    pub fn take_net_requests(&mut self) -> Vec<NetOp> {
        std::mem::take(&mut self.net_requests)
    }
}
