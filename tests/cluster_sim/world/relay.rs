//! Runs the relay of each node, in place of `net::relay`. Only scenarios that open the service ports pay for
//! it.

use super::tcp::{SocketRef, Tcp, TcpLink};
use super::{SimEvent, World};
use aikv::testing::relay::{
    Arrival, Leader, LeaderChange, LinkId, MainThreadState, Network, Relay, ServiceConn,
};
use aikv::testing::server::Server;
use aikv_clients::client::ConnInfo;
use aikv_cluster::ids::{NodeId, Term};
use aikv_cluster::timing::Timing;
use aikv_sys::clock::MonoMs;
use std::collections::BTreeMap;
use std::io;

/// Interval at which packets arrive and the relays run.
pub const RELAY_TICK_US: u64 = 500;

/// The network of the service ports.
#[derive(Default)]
pub struct ServiceNetwork {
    tcp: Tcp,
    /// The longest delay of a packet.
    pub max_delay_us: u64,
}

/// The output of a main thread's iteration for its relay.
pub struct RelayInput {
    pub state: MainThreadState,
    pub returned: Vec<ServiceConn<TcpLink>>,
}

/// The leader's end of a connection that a follower has opened.
struct Dialed {
    link: TcpLink,
    preamble: Vec<u8>,
}

#[derive(Default)]
struct SimNetwork {
    tcp: Tcp,
    now: MonoMs,
    watched: BTreeMap<LinkId, SocketRef>,
    dialed: Vec<Dialed>,
    served: Vec<Arrival<TcpLink>>,
}

impl Network for SimNetwork {
    type Link = TcpLink;
    type Dial = TcpLink;

    fn now(&self) -> MonoMs {
        self.now
    }

    fn watch(&mut self, link: &mut TcpLink, id: LinkId) -> io::Result<()> {
        self.watched.insert(id, link.watch());
        Ok(())
    }

    fn unwatch(&mut self, link: &mut TcpLink) {
        self.watched.retain(|_, watched| !link.is(watched));
    }

    fn dial(&mut self, preamble: Vec<u8>, id: LinkId) -> io::Result<TcpLink> {
        let [mut own, link] = self.tcp.connect();
        self.dialed.push(Dialed { link, preamble });
        self.watch(&mut own, id).map(|()| own)
    }

    fn advance(&mut self, _dial: &mut TcpLink) -> io::Result<bool> {
        Ok(true)
    }

    fn serve(&mut self, conn: ServiceConn<TcpLink>) {
        self.served.push(Arrival::FromRelay(Box::new(conn)));
    }

    fn report(&mut self, term: Term) {
        self.served.push(Arrival::Report(term));
    }
}

/// A node's relay thread.
pub struct SimRelay {
    relay: Relay<SimNetwork>,
    leader: Option<(Term, NodeId)>,
    pub inbox: Vec<RelayInput>,
}

impl SimRelay {
    pub fn new(network: &ServiceNetwork, server: &Server) -> SimRelay {
        let net = SimNetwork { tcp: network.tcp.clone(), ..SimNetwork::default() };
        SimRelay { relay: Relay::new(net, server), leader: None, inbox: Vec::new() }
    }

    fn run(&mut self, now: MonoMs, leader: Option<(Term, NodeId)>, change: LeaderChange) {
        self.relay.network().now = now;
        self.read_inbox();
        if leader != self.leader {
            self.leader.clone_from(&leader);
            let (address, timing) = (([10, 0, 0, 0], 0).into(), Timing::default());
            let describe =
                |(term, node_id)| Leader { term, node_id, address, is_tls: false, timing, dials_max: 8 };
            self.relay.set_leader(leader.map(describe), change);
        }
        let watched = self.relay.network().watched.iter();
        let events: Vec<_> = watched.filter_map(|(id, socket)| Some((*id, socket.take_event()?))).collect();
        for (id, readiness) in events {
            self.relay.on_event(id, readiness);
        }
        self.relay.run();
    }

    fn read_inbox(&mut self) {
        for RelayInput { state, returned } in self.inbox.drain(..) {
            self.relay.set_main_state(state);
            for conn in returned {
                self.relay.take_back(conn);
            }
        }
    }
}

impl World {
    /// Gives each node that starts from now on a service port.
    pub fn open_service_ports(&mut self) {
        (self.is_ha_mode, self.service) = (true, Some(ServiceNetwork::default()));
        self.schedule(RELAY_TICK_US, SimEvent::RelayTick);
    }

    /// Returns `None` if the node's service port is closed.
    pub fn connect_to_service(&mut self, idx: usize) -> Option<TcpLink> {
        let relay = &mut self.nodes[idx].relay.as_mut()?.relay;
        let [client, link] = relay.accepts_clients().then(|| relay.network().tcp.connect())?;
        relay.accept(link, ConnInfo { addr: "127.0.0.1:1".to_owned(), ..ConnInfo::default() });
        Some(client)
    }

    /// Returns true if all service ports are open, and two nodes follow a leader that has its lease.
    pub fn is_service_healthy(&mut self) -> bool {
        let relays = || self.nodes.iter().filter_map(|node| node.relay.as_ref());
        relays().filter(|relay| relay.relay.accepts_clients()).count() == self.nodes.len()
            && relays().filter(|relay| relay.leader.is_some()).count() == self.nodes.len() - 1
            && (0..self.nodes.len()).any(|idx| self.lease_us(idx) > 0)
    }

    /// Acts like a firewall that has forgotten the node's relayed connections.
    pub fn forget_relayed_connections(&mut self, idx: usize) {
        let relay = &mut self.nodes[idx].relay.as_mut().expect("the node has a relay").relay;
        for (_, socket) in relay.network().watched.iter().filter(|(id, _)| matches!(id, LinkId::Leader(_))) {
            socket.filter();
        }
    }

    /// Makes the node's relay, and nothing else, lose its leader for a moment.
    pub fn interrupt_relay(&mut self, idx: usize) {
        let relay = self.nodes[idx].relay.as_mut().expect("the node has a relay");
        relay.leader = None;
        relay.relay.set_leader(None, LeaderChange::Unplanned);
    }

    pub fn server_mut(&mut self, idx: usize) -> &mut Server {
        &mut self.nodes[idx].server.as_mut().expect("the server is between iterations").server
    }

    /// Like CLIENT SETNAME, for a name that would take long to send.
    pub fn rename_last_service_client(&mut self, idx: usize, name: &str) {
        let clients = &mut self.server_mut(idx).clients;
        let last = clients.iter().filter(|client| client.conn.is_service()).max_by_key(|client| client.id);
        clients.get_mut(last.unwrap().index).unwrap().info.name = name.into();
    }

    /// Stops the main thread. The process ends when the relay has closed its connections.
    pub(super) fn exit(&mut self, idx: usize) {
        let node = &mut self.nodes[idx];
        node.exits += 1;
        let Some(relay) = &mut node.relay else { return };
        node.busy_until = u64::MAX / 2;
        relay.read_inbox();
        relay.relay.shut_down();
    }

    pub(super) fn run_relays(&mut self) {
        let network = self.service.as_ref().expect("the service ports are open");
        network.tcp.transmit(self.now, &mut self.rng, network.max_delay_us);
        for idx in 0..self.nodes.len() {
            self.run_relay(idx);
        }
        self.schedule(RELAY_TICK_US, SimEvent::RelayTick);
    }

    fn run_relay(&mut self, idx: usize) {
        let now = MonoMs::from_ms(self.local_us(idx) / 1000);
        let node = &mut self.nodes[idx];
        let Some(relay) = node.relay.as_mut().filter(|_| node.paused_until <= self.now) else { return };
        let leader = node.raft.as_ref().and_then(|raft| raft.remote_shard_leader());
        let leader = leader.map(|(term, node_id)| (term, node_id.clone()));
        let former_term = relay.leader.as_ref().map(|(term, _)| *term);
        let change = node.raft.as_ref().map(|raft| LeaderChange::after(former_term, raft));
        relay.run(now, leader.clone(), change.unwrap_or(LeaderChange::Unplanned));
        if relay.relay.has_stopped() {
            return self.kill(idx);
        }
        let network = relay.relay.network();
        let dialed = std::mem::take(&mut network.dialed);
        node.input.arrivals.append(&mut network.served);
        let (from, has_input) = (node.node_id.clone(), !node.input.arrivals.is_empty());
        if node.server.as_ref().is_some_and(|server| server.take_service_events()) || has_input {
            self.wake_main_thread(idx, 0);
        }
        let to =
            self.nodes.iter().position(|node| leader.as_ref().is_some_and(|(_, id)| *id == node.node_id));
        if let Some(to) = to.filter(|to| self.nodes[*to].up && !dialed.is_empty() && self.can_dial(idx, *to))
        {
            let arrival =
                |Dialed { link, preamble }| Arrival::FromFollower { node_id: from.clone(), link, preamble };
            self.nodes[to].input.arrivals.extend(dialed.into_iter().map(arrival));
            self.wake_main_thread(to, 0);
        }
    }
}
