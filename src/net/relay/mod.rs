//! The service port of `cluster-mode single`. The relay thread (`aikv-relay`) accepts its clients. On the
//! leader, it passes each connection to the main thread. On a follower, it opens one connection per client to
//! the leader's cluster port, and copies bytes in both directions. A busy main thread on the follower
//! therefore does not delay relayed clients. See `docs/design/high-availability.md`.
//!
//! - `thread`: the event loop, with all deadlines and limits.
//! - `session`: the stages of one connection.
//! - `pipe`: copies the bytes.
//! - `origin`: the preamble that describes the client to the leader.
//!
//! This file holds the channels between the threads, and the main thread's side.

mod origin;
mod pipe;
mod session;
mod thread;

use super::cluster::RelayTarget;
use super::connection::{Connection, Stream};
use super::listener::Listeners;
use super::{Reactor, WAKER, client_token};
use crate::server::Server;
use aikv_clients::client::CloseMode;
use aikv_cluster::ids::NodeId;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_sys::{background, log};
use aikv_tls::TlsContext;
use mio::{Poll, Waker};
pub(super) use origin::ClientOrigin;
use socket2::Socket;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use thread::RelayThread;

/// The leader's response to a preamble when it accepts the relayed client. A node that does not serve clients
/// closes the connection instead.
const ACCEPTED: [u8; 1] = [0];

/// A client of the service port on its way to the main thread. Any TLS handshake is complete.
pub(super) struct ServiceConn {
    pub stream: Stream,
    pub origin: ClientOrigin,
    /// The follower that relays the client, or `None` if the client connected to this node.
    pub relay_node: Option<NodeId>,
    /// A second descriptor for the socket of a direct client, to be kept as long as the client. The relay
    /// thread has a weak reference, with which it disconnects the client from a stuck main thread.
    pub duplicate: Option<Arc<Socket>>,
}

/// The part of the main thread's state that the relay thread needs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct MainThreadState {
    is_serving: bool,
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
    /// A connection that the main thread sends back, because it had stopped serving clients by the time the
    /// connection arrived.
    Declined(ServiceConn),
    /// From the Raft thread: the main thread is stuck, and another node leads.
    DisconnectDirectClients,
    Shutdown,
}

/// Sends connections to the main thread.
#[derive(Clone)]
struct ServiceConnSender {
    sender: Sender<ServiceConn>,
    waker: Arc<Waker>,
}

impl ServiceConnSender {
    fn send(&self, conn: ServiceConn) {
        if self.sender.send(conn).is_ok() {
            let _gone = self.waker.wake();
        }
    }
}

/// Lets another thread reach the relay thread and the main thread.
#[derive(Clone)]
pub(super) struct RelayLink {
    sender: Sender<RelayMsg>,
    waker: Arc<Waker>,
    main_thread: ServiceConnSender,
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

    /// Passes a client to the main thread.
    pub(super) fn serve(&self, conn: ServiceConn) {
        self.main_thread.send(conn);
    }
}

/// The main thread's handle to the relay thread. Dropping the handle closes the service port, then waits a
/// limited time for the replies to requests that were already relayed.
pub(super) struct RelayHandle {
    link: RelayLink,
    incoming: Receiver<ServiceConn>,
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
        listeners.addresses().iter().for_each(|address| log::info!("Service port open on {address}"));
        let (conn_sender, incoming) = channel();
        let (sender, inbox) = channel();
        let main_thread = ServiceConnSender { sender: conn_sender, waker: main_waker };
        let link = RelayLink { sender, waker: Arc::new(Waker::new(poll.registry(), WAKER)?), main_thread };
        let (status, tls) = (Arc::clone(server.cluster.service().relay_status()), server.env.tls.clone());
        let thread = RelayThread::new(poll, listeners, inbox, link.main_thread.clone(), status, tls);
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

impl Reactor {
    /// Serves the connections that the relay thread and the Raft thread have passed on.
    pub(super) fn receive_service_connections(&mut self) {
        while let Some(relay) = &mut self.relay
            && let Ok(conn) = relay.incoming.try_recv()
        {
            if self.server.cluster.is_serving_service(&self.server.config) {
                self.admit_service_connection(conn);
            } else if conn.relay_node.is_none() {
                relay.publish(&self.server);
                relay.link.send(RelayMsg::Declined(conn));
            }
            // If this node is not serving and another node relayed the connection, the connection is closed
            // here. Relaying it again could create a loop.
        }
    }

    fn admit_service_connection(&mut self, conn: ServiceConn) {
        let ServiceConn { mut stream, origin, relay_node, duplicate } = conn;
        if relay_node.is_some() && !matches!(stream.write(&ACCEPTED), Ok(1)) {
            return;
        }
        let index = match self.server.accept(origin.conn_info(&stream)) {
            Ok(index) => index,
            Err(rejection) => return drop(stream.write(rejection)),
        };
        let id = self.server.clients.get(index).map_or(ClientId::INTERNAL, |client| client.id);
        if let Some(node_id) = relay_node {
            self.server.cluster.service_mut().record_relayed_client(id, node_id);
        }
        if let Some((relay, duplicate)) = self.relay.as_mut().zip(duplicate) {
            relay.duplicates.insert(index, duplicate);
        }
        let is_tls = stream.is_tls();
        let token = client_token(index, id);
        if self.io_threads.is_active() {
            self.assign_to_worker(stream, token);
        } else {
            match Connection::register(stream, token, &self.server.config, self.poll.registry()) {
                Ok(connection) => self.connections.insert(index, connection),
                Err(error) => {
                    log::warn!("Failed to register client connection: {error}");
                    return self.server.close_client(index, CloseMode::Now);
                }
            }
        }
        if is_tls {
            let names = origin.certificate_names(self.server.config.tls_auth_clients_user);
            self.server.on_tls_established(index, names);
        }
        self.enqueue_next(index);
    }
}
