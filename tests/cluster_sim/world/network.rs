//! The simulated network: messages between nodes, and client connections.

use super::{ConnOwner, Connection, SimEvent, World};
use crate::node::host;
use aikv_clients::client::PortKind;
use aikv_cluster::ids::NodeId;
use aikv_cluster::meet::MeetError;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::LocalInput;
use std::path::PathBuf;

fn fits_small_mtu(message: &ClusterMessage) -> bool {
    let is_snapshot =
        matches!(message, ClusterMessage::Raft { envelope, .. } if envelope.snapshot_data().is_some());
    !is_snapshot && message.encode().to_vec().len() < 1_400
}

impl World {
    /// Returns true if two nodes can communicate in both directions.
    pub fn can_reach(&self, from: usize, to: usize) -> bool {
        !self.network.cut_links.contains(&(from, to)) && !self.network.cut_links.contains(&(to, from))
    }

    /// Gives each link its own one-way delay of up to 20 ms, as between zones.
    pub fn randomize_link_delays(&mut self) {
        for (a, b) in (0..self.nodes.len()).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let delay_us = self.rng.below(20_000);
            self.link_us.extend([((a, b), delay_us), ((b, a), delay_us)]);
        }
    }

    /// Makes each link deliver in order, as TCP does. Otherwise the jitter acts as a fault: a migration drops
    /// a chunk that has overtaken another, and waits for its retransmission.
    pub fn keep_messages_in_order(&mut self) {
        self.last_message_at.get_or_insert_default();
    }

    pub(super) fn send(&mut self, idx: usize, node_id: &NodeId, mut message: ClusterMessage) {
        if let Some(sent) = &mut self.nodes[idx].sent {
            sent.messages += 1;
            sent.bytes += message.encode().to_vec().len();
        }
        let to = self.link_to(idx, node_id).filter(|to| !self.network.cut_links.contains(&(idx, *to)));
        let to = to.filter(|_| self.rng.below(1000) >= self.network.loss_rate);
        let to = to
            .filter(|_| !self.network.loses_chunks || !matches!(message, ClusterMessage::MigrationChunk(_)));
        let mut to = to.filter(|to| !self.loses_large_packets(idx, *to) || fits_small_mtu(&message));
        let mut after = self.distance_us + 80 + self.rng.below(150);
        after += to.and_then(|to| self.link_us.get(&(idx, to))).unwrap_or(&0);
        if to.is_some_and(|to| self.network.slow_link == Some((idx, to))) {
            after += 20_000;
        }
        if let ClusterMessage::Raft { group_id, envelope } = &mut message
            && let Some(data) = envelope.snapshot_data()
        {
            let needs_dial = !group_id.is_meta() && !data.is_empty();
            to = to.filter(|to| !needs_dial || self.can_dial(idx, *to));
            let mut succeeded = to.is_some();
            if needs_dial {
                let path = PathBuf::from(String::from_utf8_lossy(data).into_owned());
                self.file_count += 1;
                let copy = self.dir.join(format!("received-{}.rdb", self.file_count));
                succeeded &= std::fs::copy(path, &copy).is_ok();
                envelope.set_snapshot_data(copy.to_string_lossy().into_owned().into_bytes().into());
                after += 2_000 + self.rng.below(5_000);
            }
            let (group, incarnation) = (*group_id, self.nodes[idx].incarnation);
            self.log_trace(|| {
                format!("node {idx} sends a snapshot of {group:x} to node {to:?}: {succeeded}")
            });
            let report =
                LocalInput::SnapshotSent { from: envelope.from, to: envelope.to, is_delivered: succeeded };
            self.schedule(after, SimEvent::SnapshotSent(idx, incarnation, report));
        }
        let Some(to) = to else { return };
        if self.rng.below(1000) < self.network.delay_rate {
            let max_delay = [3_000, 40_000, 400_000][self.rng.below(3) as usize];
            after += self.rng.below(max_delay);
        }
        if let Some(links) = &mut self.last_message_at {
            let arrival = links.entry((idx, to)).or_default();
            *arrival = (self.now + after).max(*arrival);
            after = *arrival - self.now;
        }
        let from = self.nodes[idx].node_id.clone();
        self.schedule(after, SimEvent::Deliver(to, from, Box::new(message)));
    }

    // ---- client connections ----

    /// Opens a connection to a node port and returns its ID.
    pub fn connect(&mut self, to: usize, owner: ConnOwner) -> u64 {
        self.connect_to_port(to, PortKind::Node, owner)
    }

    pub fn connect_to_port(&mut self, to: usize, port: PortKind, owner: ConnOwner) -> u64 {
        self.last_connection += 1;
        let incarnation = self.nodes[to].incarnation;
        let (input, ended, has_gap) = (Vec::new(), false, false);
        let connection = Connection {
            to,
            incarnation,
            owner,
            port,
            remote_host: None,
            input,
            ended,
            has_gap,
            last_reply_at: 0,
        };
        self.connections.insert(self.last_connection, connection);
        self.last_connection
    }

    /// Returns the IP address of a connection's client.
    pub fn client_host(&self, conn_id: u64) -> String {
        match self.connections.get(&conn_id).map(|connection| connection.owner) {
            Some(ConnOwner::Node(idx) | ConnOwner::Standby(idx) | ConnOwner::Meet(idx, _)) => host(idx),
            _ => "10.0.1.1".to_owned(),
        }
    }

    /// Sends request bytes on a connection.
    pub fn send_request(&mut self, conn_id: u64, bytes: Vec<u8>) {
        let Some(connection) = self.connections.get(&conn_id) else { return };
        let (to, from) = (connection.to, connection.owner);
        let after = self.delay_us(conn_id) + 50 + self.rng.below(200);
        let time = match from {
            ConnOwner::Node(from) | ConnOwner::Standby(from) => {
                let last = self.last_request_at.entry((from, to)).or_insert(0);
                *last = (*last + 1).max(self.now + after);
                *last
            }
            _ => self.now + after,
        };
        self.schedule(time - self.now, SimEvent::RequestBytes(conn_id, bytes));
    }

    /// Sends reply bytes on a connection, and keeps them in order.
    pub(super) fn send_reply(&mut self, conn_id: u64, mut bytes: Vec<u8>) {
        let earliest = self.now + self.delay_us(conn_id) + 50 + self.rng.below(200);
        let Some(connection) = self.connections.get_mut(&conn_id) else { return };
        connection.last_reply_at = earliest.max(connection.last_reply_at + 1);
        let mut after = connection.last_reply_at - self.now;
        // A standby also receives parts of commands and transactions.
        if matches!(connection.owner, ConnOwner::Standby(_)) && self.rng.below(2) == 0 {
            let first = bytes.drain(..self.rng.below(bytes.len() as u64) as usize).collect();
            let gap_us = self.rng.below(2_000);
            connection.last_reply_at += gap_us;
            self.schedule(after, SimEvent::ReplyBytes(conn_id, first));
            after += gap_us;
        }
        self.schedule(after, SimEvent::ReplyBytes(conn_id, bytes));
    }

    /// Returns the one-way delay that a connection has because it leads to another region.
    pub(super) fn delay_us(&self, conn_id: u64) -> u64 {
        match self.connections.get(&conn_id) {
            Some(Connection { owner: ConnOwner::Standby(from), to, .. }) => {
                self.link_us.get(&(*from, *to)).copied().unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Closes a connection from the client side.
    pub fn close_connection(&mut self, conn_id: u64) {
        self.schedule(200, SimEvent::ClientClosed(conn_id));
        if let Some(connection) = self.connections.get_mut(&conn_id) {
            connection.ended = true;
        }
    }

    /// Returns true if the bytes that arrive on a connection now are lost.
    fn loses_bytes(&mut self, conn_id: u64) -> bool {
        let Connection { owner, to, has_gap, .. } = self.connections[&conn_id];
        match owner {
            ConnOwner::Standby(from) => {
                let has_gap = has_gap || self.are_regions_split || !self.can_reach(from, to);
                self.connections.get_mut(&conn_id).expect("the connection exists").has_gap = has_gap;
                has_gap
            }
            ConnOwner::Node(from) | ConnOwner::Meet(from, _) => !self.can_reach(from, to),
            ConnOwner::Worker(_) | ConnOwner::Operator => false,
        }
    }

    pub(super) fn on_request_bytes(&mut self, conn_id: u64, bytes: Vec<u8>) {
        let Some(connection) = self.connections.get(&conn_id) else { return };
        let (to, node) = (connection.to, &self.nodes[connection.to]);
        if !node.up || node.incarnation != connection.incarnation {
            return self.schedule(50, SimEvent::ServerClosed(conn_id));
        }
        if !self.loses_bytes(conn_id) {
            self.nodes[to].input.requests.push((conn_id, bytes));
            let after = self.rng.below(100);
            self.wake_main_thread(to, after);
        }
    }

    pub(super) fn on_reply_bytes(&mut self, conn_id: u64, bytes: &[u8]) {
        let Some(connection) = self.connections.get(&conn_id) else { return };
        let owner = connection.owner;
        if connection.ended || self.loses_bytes(conn_id) {
            return;
        }
        self.connections.get_mut(&conn_id).expect("the connection exists").input.extend_from_slice(bytes);
        match owner {
            ConnOwner::Worker(worker) => self.on_worker_input(worker, conn_id),
            ConnOwner::Meet(idx, id) => self.on_exchange_input(idx, id, conn_id),
            ConnOwner::Standby(idx) => self.wake_main_thread(idx, 0),
            ConnOwner::Node(_) | ConnOwner::Operator => {}
        }
    }

    pub(super) fn on_server_closed(&mut self, conn_id: u64) {
        let Some(connection) = self.connections.get_mut(&conn_id) else { return };
        let (owner, was_open) = (connection.owner, !connection.ended);
        connection.ended = true;
        match owner {
            ConnOwner::Worker(worker) if was_open => self.on_worker_disconnected(worker, conn_id),
            ConnOwner::Meet(idx, id) if was_open => {
                let error = MeetError::Disconnected("connection closed".to_owned());
                self.finish_exchange(idx, id, conn_id, Err(error));
            }
            ConnOwner::Standby(idx) => self.wake_main_thread(idx, 0),
            _ => {}
        }
    }
}
