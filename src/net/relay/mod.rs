//! The sockets of the service port. The relay thread (`aikv-relay`) accepts its clients and runs
//! [`crate::relay`], so a busy main thread on a follower does not delay relayed clients.
//!
//! - `thread`: the event loop.
//! - `admit`: the main thread's side.
//! - `sentinel`: the sockets of the Sentinel port.
//!
//! This file holds the channels between the threads.

mod admit;
mod sentinel;
mod thread;

use super::cluster::RelayTarget;
use super::stream::Stream;
use super::{WAKER, listener};
use crate::relay::sentinel::Directory;
use crate::relay::{Arrival, LeaderChange, MainThreadState, ServiceConn};
use crate::server::Server;
use aikv_cluster::ids::NodeId;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_sys::{background, log};
use aikv_tls::TlsContext;
use mio::{Poll, Waker};
use sentinel::SentinelPort;
use socket2::Socket;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use thread::RelayThread;

/// Input to the main thread.
struct MainThreadMsg {
    arrival: Arrival<Stream>,
    /// A second descriptor for the socket of a direct client, to be kept as long as the client. The relay
    /// thread has a weak reference, with which it disconnects the client from a stuck main thread.
    duplicate: Option<Arc<Socket>>,
}

/// Input to the relay thread.
enum RelayMsg {
    MainThreadState(MainThreadState),
    Tls(Option<TlsContext>),
    /// From the Raft thread: the leader to relay to. `None` if there is no leader or if this node is the
    /// leader.
    Target(Option<RelayTarget>, LeaderChange),
    /// From the Raft thread: the addresses for the Sentinel port. `None` if there is no leader.
    Directory(Option<Directory>),
    /// A connection that the main thread does not serve any more.
    Returned(Box<ServiceConn<Stream>>),
    /// From the Raft thread: the main thread is stuck, and another node leads.
    DisconnectDirectClients,
    /// Is dropped once all earlier messages have been handled.
    Barrier(Sender<()>),
    Shutdown,
}

/// Sends messages to the main thread.
#[derive(Clone)]
struct MainThreadSender {
    sender: Sender<MainThreadMsg>,
    waker: Arc<Waker>,
}

impl MainThreadSender {
    fn send(&self, message: MainThreadMsg) {
        if self.sender.send(message).is_ok() {
            let _gone = self.waker.wake();
        }
    }
}

/// Lets another thread reach the relay thread and the main thread.
#[derive(Clone)]
pub(super) struct RelayLink {
    sender: Sender<RelayMsg>,
    waker: Arc<Waker>,
    main_thread: MainThreadSender,
    has_sentinel_port: bool,
}

impl RelayLink {
    fn send(&self, message: RelayMsg) {
        if self.sender.send(message).is_ok() {
            let _gone = self.waker.wake();
        }
    }

    pub(super) fn set_target(&self, target: Option<RelayTarget>, change: LeaderChange) {
        self.send(RelayMsg::Target(target, change));
    }

    pub(super) fn has_sentinel_port(&self) -> bool {
        self.has_sentinel_port
    }

    pub(super) fn set_directory(&self, directory: Option<Directory>) {
        self.send(RelayMsg::Directory(directory));
    }

    pub(super) fn disconnect_direct_clients(&self) {
        self.send(RelayMsg::DisconnectDirectClients);
    }

    /// Passes a connection from the follower `node_id` to the main thread.
    pub(super) fn serve(&self, node_id: NodeId, link: Stream, preamble: Vec<u8>) {
        let arrival = Arrival::FromFollower { node_id, link, preamble };
        self.main_thread.send(MainThreadMsg { arrival, duplicate: None });
    }
}

/// The main thread's handle to the relay thread. Dropping the handle closes the service port, then waits a
/// limited time for the replies to requests that were already relayed.
pub(super) struct RelayHandle {
    link: RelayLink,
    incoming: Receiver<MainThreadMsg>,
    published: MainThreadState,
    /// See [`MainThreadMsg::duplicate`].
    duplicates: BTreeMap<ClientIndex, Arc<Socket>>,
    /// The sessions have left for a handover, and the relay thread does not have all of their sockets yet.
    pub(super) is_moving_sessions: bool,
    /// Disconnects when the thread has exited.
    exited: Receiver<()>,
}

impl RelayHandle {
    /// Starts the thread, which opens the service ports once the node is ready. Returns `None` unless
    /// `cluster-mode` is `ha`. The thread also runs on a node without a service port, because that node
    /// must serve relayed clients when it is the leader.
    ///
    /// # Errors
    /// Fails if a port is not available. The error names the address.
    pub(super) fn start(server: &Server, main_waker: Arc<Waker>) -> io::Result<Option<RelayHandle>> {
        if !server.config.is_ha_mode() {
            return Ok(None);
        }
        let poll = Poll::new()?;
        let config = with_ports(&server.config, server.config.service_port, server.config.service_tls_port);
        listener::probe(&config, &[])?;
        let sentinel = config.has_sentinel_port().then(|| SentinelPort::new(&config)).transpose()?;
        log::info!("The service port opens when this node is ready");
        let (conn_sender, incoming) = channel();
        let (sender, inbox) = channel();
        let main_thread = MainThreadSender { sender: conn_sender, waker: main_waker };
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let link = RelayLink { sender, waker, main_thread, has_sentinel_port: sentinel.is_some() };
        let thread = RelayThread::new(server, poll, config, sentinel, inbox, link.main_thread.clone());
        let (running, exited) = channel();
        let mut handle = RelayHandle {
            link,
            incoming,
            published: MainThreadState::default(),
            duplicates: BTreeMap::new(),
            is_moving_sessions: false,
            exited,
        };
        handle.publish(server);
        background::spawn_thread("aikv-relay", move || {
            thread.run();
            drop(running);
        })?;
        Ok(Some(handle))
    }

    pub(super) fn link(&self) -> RelayLink {
        self.link.clone()
    }

    /// Passes a connection that the main thread does not serve any more to the relay thread.
    pub(super) fn take_back(&mut self, server: &Server, conn: ServiceConn<Stream>) {
        // Otherwise the relay thread would return the connection at once.
        self.publish(server);
        self.link.send(RelayMsg::Returned(Box::new(conn)));
    }

    pub(super) fn on_client_closed(&mut self, index: ClientIndex) {
        self.duplicates.remove(&index);
    }

    pub(super) fn set_tls(&self, tls: Option<TlsContext>) {
        self.link.send(RelayMsg::Tls(tls));
    }

    /// Blocks until the relay thread has handled all messages. That thread never waits for this one.
    fn wait_until_received(&self) {
        let (sender, receiver) = channel();
        self.link.send(RelayMsg::Barrier(sender));
        let _disconnected = receiver.recv();
    }

    /// Publishes the server's state to the relay thread. Called once per event loop iteration.
    pub(super) fn publish(&mut self, server: &Server) {
        let state = self.published.update(server);
        if std::mem::replace(&mut self.published, state) != state {
            self.link.send(RelayMsg::MainThreadState(state));
        }
    }
}

/// Returns the configuration with which listeners bind these ports instead of the node ports.
pub(super) fn with_ports(config: &Config, port: u16, tls_port: u16) -> Config {
    Config { port, tls_port, unixsocket: String::new(), ..config.clone() }
}

impl Drop for RelayHandle {
    fn drop(&mut self) {
        self.link.send(RelayMsg::Shutdown);
        let _disconnected = self.exited.recv();
    }
}
