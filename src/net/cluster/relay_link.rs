//! Relayed client connections on the cluster port. A follower opens a one-way node connection to its leader,
//! authenticates, and sends one [`FRAME_RELAY`] that describes the client. That frame is called the preamble.
//! From then on, the connection carries unframed bytes and belongs to `net::relay`.

use super::connection::{ConnState, LINE_MAX, NodeConn};
use super::transport::UNAUTHENTICATED_MAX;
use super::{ClusterTls, FRAME_RELAY, RaftThread};
use crate::net::relay::RelayLink;
use crate::net::stream::Stream;
use crate::relay::sentinel::Directory;
use crate::relay::{Leader, LeaderChange};
use aikv_cluster::ids::{NodeId, Term};
use aikv_cluster::message::EncodedMessage;
use aikv_cluster::multi_raft::MultiRaft;
use aikv_cluster::topology::Topology;
use aikv_sys::blocking_socket;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};

/// Interval at which the leader's address and the TLS settings are published again.
const REFRESH_INTERVAL_US: u64 = 500_000;
/// The number of clients for which all followers together dial the leader at the same time. The leader drops
/// connections if too many are unauthenticated, and the nodes' own connections need some of that room.
const DIALS_MAX: usize = UNAUTHENTICATED_MAX - 32;

/// The leader to which this node relays its clients, and everything needed to connect to it.
pub(crate) struct RelayTarget {
    leader: Leader,
    secret: String,
    my_id: NodeId,
    tls: ClusterTls,
}

impl RelayTarget {
    pub(crate) fn leader(&self) -> &Leader {
        &self.leader
    }
}

/// A connection to the leader whose node handshake is in progress.
pub(crate) struct RelayDial(Box<NodeConn>);

impl RelayDial {
    /// Starts a non-blocking connect. The preamble is sent once the leader has authenticated.
    pub(crate) fn start(target: &RelayTarget, preamble: Vec<u8>) -> io::Result<RelayDial> {
        let mut conn =
            NodeConn::dial(target.leader.address, None, target.leader.node_id.clone(), &target.tls)?;
        conn.one_way = true;
        conn.push_frame(FRAME_RELAY, &EncodedMessage { bytes: preamble, ..Default::default() });
        Ok(RelayDial(Box::new(conn)))
    }

    /// Continues the handshake. Returns true once the preamble has been sent.
    pub(crate) fn advance(&mut self, target: &RelayTarget) -> io::Result<bool> {
        let conn = &mut self.0;
        if !conn.poll_connected()? {
            return Ok(false);
        }
        if conn.state != ConnState::Open {
            conn.send_hello(&target.my_id, 0)?;
            conn.read(&mut [0; LINE_MAX])?;
            let Some(line) = conn.take_line()? else { return Ok(false) };
            conn.advance_handshake(&line, &target.my_id, Some(&target.secret))?;
        }
        while conn.flush()? {}
        Ok(conn.queued_bytes() == 0)
    }

    pub(crate) fn stream_mut(&mut self) -> &mut Stream {
        &mut self.0.stream
    }
}

impl From<RelayDial> for Stream {
    fn from(dial: RelayDial) -> Stream {
        dial.0.stream
    }
}

/// The Raft thread's side of the relay.
pub(super) struct RelayFeed {
    link: RelayLink,
    /// The term and the node of the leader that was last published.
    leader: Option<(Term, NodeId)>,
    refresh_at_us: u64,
    /// The leader and the topology that the Sentinel port has.
    directory_leader: Option<NodeId>,
    directory_topology: Weak<Topology>,
}

impl RelayFeed {
    pub(super) fn new(link: RelayLink) -> RelayFeed {
        // Clear the target, because the previous Raft thread may have published a leader before a CLUSTER
        // RESET.
        link.set_target(None, LeaderChange::Unplanned);
        link.set_directory(None);
        RelayFeed {
            link,
            leader: None,
            refresh_at_us: 0,
            directory_leader: None,
            directory_topology: Weak::new(),
        }
    }

    fn publish_directory(&mut self, raft: &MultiRaft, my_id: &NodeId) {
        let (leader, topology) = (raft.shard_leader(), raft.topology());
        if leader != self.directory_leader.as_ref()
            || Arc::as_ptr(topology) != self.directory_topology.as_ptr()
        {
            self.directory_leader = leader.cloned();
            self.directory_topology = Arc::downgrade(topology);
            self.link.set_directory(leader.and_then(|id| Directory::new(Arc::clone(topology), id, my_id)));
        }
    }
}

impl RaftThread {
    /// Sends the current leader to the relay thread. The main thread is not involved, so a node that is busy
    /// or loading a snapshot still follows a leader change.
    pub(super) fn publish_relay_target(&mut self, now_us: u64) {
        let Some(feed) = &mut self.relay else { return };
        if feed.link.has_sentinel_port() {
            feed.publish_directory(&self.multi_raft, &self.my_id);
        }
        let leader = self.multi_raft.remote_shard_leader();
        let published = feed.leader.as_ref().map(|(term, node_id)| (*term, node_id));
        if leader == published && (leader.is_none() || now_us < feed.refresh_at_us) {
            return;
        }
        // Wait for one refresh. A suspended script ends in that time, and its caller gets the error.
        let disconnects = leader == published && self.multi_raft.is_stuck();
        let change = LeaderChange::after(published.map(|(term, _)| term), &self.multi_raft);
        feed.leader = leader.map(|(term, node_id)| (term, node_id.clone()));
        feed.refresh_at_us = now_us + REFRESH_INTERVAL_US;
        let (link, leader) = (feed.link.clone(), feed.leader.clone());
        link.set_target(leader.and_then(|(term, node_id)| self.relay_target(term, node_id)), change);
        if disconnects {
            link.disconnect_direct_clients();
        }
    }

    fn relay_target(&mut self, term: Term, node_id: NodeId) -> Option<RelayTarget> {
        let (address, secret) = (self.address_of(&node_id)?, self.secret_of(&node_id)?);
        let followers = self.multi_raft.topology().nodes.len().saturating_sub(1).max(1);
        let (timing, dials_max) = (self.multi_raft.timing(), DIALS_MAX.div_ceil(followers));
        let (my_id, tls) = (self.my_id.clone(), self.tls.clone());
        let leader = Leader { term, node_id, address, is_tls: tls.outgoing().is_some(), timing, dials_max };
        Some(RelayTarget { leader, secret, my_id, tls })
    }

    /// Passes a connection to the main thread after its relay preamble has arrived.
    pub(super) fn receive_relay(&mut self, id: usize, preamble: &[u8]) -> io::Result<()> {
        let Some(feed) = &self.relay else {
            return Err(io::Error::other("the peer relays a client, but cluster-mode is not ha"));
        };
        let Some(mut conn) = self.connections.remove(&id) else { return Ok(()) };
        self.poll.registry().deregister(conn.stream.source())?;
        if let Some(tcp) = conn.stream.tcp() {
            // Remove the short TCP timeout that node connections have. That timeout would disconnect a client
            // that reads slowly.
            let _never_set_if_unsupported = blocking_socket::set_delivery_timeout(tcp.as_fd(), None);
        }
        feed.link.serve(conn.node_id, conn.stream, preamble.to_vec());
        Ok(())
    }
}
