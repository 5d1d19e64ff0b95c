//! The service port of `cluster-mode single`. The relay thread (`aikv-relay`) accepts its clients. On the
//! leader, it passes each connection to the main thread. On a follower, it opens one connection per client to
//! the leader's cluster port, and copies bytes in both directions. A busy main thread on the follower
//! therefore does not delay relayed clients. See `docs/design/high-availability.md`.
//!
//! - `thread`: the event loop, with all deadlines and limits.
//! - `session`: the stages of one connection.
//! - `pipe`: copies the bytes.
//! - `origin`: the preamble that describes the client to the leader.
//! - `trailer`: the format in which a leader returns a session to a follower.
//! - `admit`: the main thread's side.
//!
//! This file holds the channels between the threads.

mod admit;
mod origin;
mod pipe;
mod session;
mod thread;
mod trailer;

use super::WAKER;
use super::cluster::RelayTarget;
use super::connection::Stream;
use super::listener::Listeners;
use crate::server::Server;
use crate::server::cluster::sessions::PendingBytes;
use aikv_cluster::ids::NodeId;
use aikv_db::client_id::ClientIndex;
use aikv_sys::{background, log};
use aikv_tls::TlsContext;
use mio::{Poll, Waker};
pub(super) use origin::Preamble;
use origin::{ClientOrigin, DrainNotice};
use socket2::Socket;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use thread::RelayThread;

/// The leader's one-byte response to a preamble. A node that does not serve clients closes the connection
/// instead, and the follower tries again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Response {
    /// The client starts with a new session. An older release also responds so to a moved session.
    Accepted = 0,
    /// The leader continues the moved session.
    Resumed = 1,
    /// The moved session cannot continue.
    Refused = 2,
    /// Like `Resumed`, but the first request had blocked. It must not run for a client that has disconnected,
    /// because it could pop an element that nobody receives.
    ResumedBlocked = 3,
}

/// The peer of a [`ServiceConn`].
enum Route {
    /// The client itself.
    Direct,
    /// A follower that waits for the [`Response`].
    Dialed(NodeId),
    /// A follower that has been accepted, and takes this node for the leader.
    Accepted(NodeId),
}

/// A client of the service port on its way between the relay thread and the main thread. Any TLS handshake is
/// complete.
struct ServiceConn {
    stream: Stream,
    origin: ClientOrigin,
    route: Route,
    /// Empty unless the session is moving.
    pending: PendingBytes,
    /// A second descriptor for the socket of a direct client, to be kept as long as the client. The relay
    /// thread has a weak reference, with which it disconnects the client from a stuck main thread.
    duplicate: Option<Arc<Socket>>,
}

/// A session that has left the main thread, without its socket.
pub(super) struct MovingSession {
    origin: ClientOrigin,
    route: Route,
    pub pending: PendingBytes,
}

/// Input to the main thread.
enum MainThreadMsg {
    Serve(Box<ServiceConn>),
    Drain(NodeId, DrainNotice),
}

/// The part of the main thread's state that the relay thread needs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct MainThreadState {
    is_serving: bool,
    /// The node is shutting down, and its clients must go to other nodes.
    is_draining: bool,
    /// The value of `tcp-keepalive`.
    keepalive_s: u32,
}

/// Input to the relay thread.
enum RelayMsg {
    MainThreadState(MainThreadState),
    Tls(Option<TlsContext>),
    /// From the Raft thread: the leader to relay to. `None` if there is no leader or if this node is the
    /// leader.
    Target(Option<RelayTarget>),
    /// A connection that the main thread sends back, because it does not serve clients any more.
    Declined(Box<ServiceConn>),
    /// From the Raft thread: the main thread is stuck, and another node leads.
    DisconnectDirectClients,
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
}

impl RelayLink {
    fn send(&self, message: RelayMsg) {
        if self.sender.send(message).is_ok() {
            let _gone = self.waker.wake();
        }
    }

    pub(super) fn set_target(&self, target: Option<RelayTarget>) {
        self.send(RelayMsg::Target(target));
    }

    pub(super) fn disconnect_direct_clients(&self) {
        self.send(RelayMsg::DisconnectDirectClients);
    }

    /// Passes a connection from the follower `node_id` to the main thread.
    pub(super) fn serve(&self, node_id: NodeId, stream: Stream, preamble: Preamble) {
        self.main_thread.send(match preamble {
            Preamble::Client(origin) => MainThreadMsg::Serve(Box::new(ServiceConn {
                stream,
                origin,
                route: Route::Dialed(node_id),
                pending: PendingBytes::default(),
                duplicate: None,
            })),
            Preamble::Drain(notice) => MainThreadMsg::Drain(node_id, notice),
        });
    }
}

/// The main thread's handle to the relay thread. Dropping the handle closes the service port, then waits a
/// limited time for the replies to requests that were already relayed.
pub(super) struct RelayHandle {
    link: RelayLink,
    incoming: Receiver<MainThreadMsg>,
    published: MainThreadState,
    /// See [`ServiceConn::duplicate`].
    duplicates: BTreeMap<ClientIndex, Arc<Socket>>,
    /// Disconnects when the thread has exited.
    exited: Receiver<()>,
}

impl RelayHandle {
    /// Opens the service ports and starts the thread. Returns `None` unless `cluster-mode` is `single`. The
    /// thread also runs on a node without a service port, because that node must serve relayed clients when
    /// it is the leader.
    ///
    /// # Errors
    /// Fails if a port cannot be opened. The error names the address.
    pub(super) fn start(server: &Server, main_waker: Arc<Waker>) -> io::Result<Option<RelayHandle>> {
        if !server.config.is_single_mode() {
            return Ok(None);
        }
        let poll = Poll::new()?;
        let mut config = server.config.clone();
        (config.port, config.tls_port) = (config.service_port, config.service_tls_port);
        config.unixsocket.clear();
        let mut listeners = Listeners::default();
        listeners.bind(&config, poll.registry())?;
        for address in &listeners.addresses() {
            log::info!("Service port open on {address}");
        }
        let (conn_sender, incoming) = channel();
        let (sender, inbox) = channel();
        let main_thread = MainThreadSender { sender: conn_sender, waker: main_waker };
        let link = RelayLink { sender, waker: Arc::new(Waker::new(poll.registry(), WAKER)?), main_thread };
        let (status, tls) = (Arc::clone(server.cluster.service().relay_status()), server.env.tls.clone());
        let thread = RelayThread::new(poll, config, listeners, inbox, link.main_thread.clone(), status, tls);
        let (running, exited) = channel();
        let mut handle = RelayHandle {
            link,
            incoming,
            published: MainThreadState::default(),
            duplicates: BTreeMap::new(),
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

    pub(super) fn on_client_closed(&mut self, index: ClientIndex) {
        self.duplicates.remove(&index);
    }

    pub(super) fn set_tls(&self, tls: Option<TlsContext>) {
        self.link.send(RelayMsg::Tls(tls));
    }

    /// Publishes the server's state to the relay thread. Called once per event loop iteration.
    pub(super) fn publish(&mut self, server: &Server) {
        let room = (server.config.maxclients as usize).saturating_sub(server.clients.len());
        server.cluster.service().relay_status().client_room.store(room, Ordering::Relaxed);
        let state = MainThreadState {
            is_serving: server.cluster.is_serving_service(&server.config),
            is_draining: server.lifecycle.is_draining(),
            keepalive_s: server.config.tcp_keepalive,
        };
        if std::mem::replace(&mut self.published, state) != state {
            self.link.send(RelayMsg::MainThreadState(state));
        }
    }
}

impl Drop for RelayHandle {
    fn drop(&mut self) {
        self.link.send(RelayMsg::Shutdown);
        let _disconnected = self.exited.recv();
    }
}
