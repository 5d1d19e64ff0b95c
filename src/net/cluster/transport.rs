//! The Raft thread's connections to other nodes: accepting, dialing, choosing a connection for each message,
//! and receiving.

mod link_probe;

use super::connection::{ConnState, NodeConn, sender_of_hello};
use super::send_queue::IDLE_CAPACITY_MAX;
use super::{
    BULK, CONTROL, ClusterTls, FRAME_DUPLICATE, FRAME_FENCE, FRAME_FENCE_PASSED, FRAME_MESSAGE, FRAME_RELAY,
    FRAME_SNAPSHOT_CHUNK, RaftThread, RaftThreadMsg, WARNING_LOG_INTERVAL_US,
};
use crate::environment::loopback_alias;
use crate::relay::Link;
use aikv_cluster::ids::NodeId;
use aikv_cluster::message::{ClusterMessage, MessageBatch};
use aikv_cluster::multi_raft::{LocalInput, MultiRaftReady};
use aikv_sys::alloc::ledger::MessageMemory;
use aikv_sys::blocking_socket;
use aikv_sys::clock::boot_time_us;
use aikv_sys::log;
use mio::{Interest, Token};
use std::fmt;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Minimum interval between connection attempts to a node.
const REDIAL_INTERVAL_US: u64 = 100_000;
/// Time limit for connecting and completing the node handshake.
const HANDSHAKE_TIMEOUT_US: u64 = 2_000_000;
/// Maximum number of incoming connections that have not authenticated yet.
pub(super) const UNAUTHENTICATED_MAX: usize = 256;
/// How long sent data may remain unacknowledged before the kernel closes the connection.
const TCP_USER_TIMEOUT: Duration = Duration::from_millis(1500);
/// Send queue size in bytes above which messages are dropped. Raft retransmits what it needs. Published
/// messages can have a higher limit and do not count toward this one, so that they cannot shut out Raft.
const SEND_QUEUE_MAX: usize = 64 << 20;

impl RaftThread {
    // ---- accepting and dialing ----

    /// Closes connections whose handshake has timed out. In a network partition, TCP alone would wait for
    /// minutes.
    pub(super) fn time_out_handshakes(&mut self, now_us: u64) {
        let timeout_us = self.multi_raft.timing().scale(HANDSHAKE_TIMEOUT_US);
        let has_timed_out = |conn: &NodeConn| {
            if conn.is_probe {
                now_us > conn.created_us + timeout_us.max(link_probe::PROBE_TIMEOUT_US)
            } else {
                !conn.is_open() && now_us > conn.created_us + timeout_us
            }
        };
        let timed_out: Vec<usize> =
            self.connections.iter().filter(|(_, conn)| has_timed_out(conn)).map(|(id, _)| *id).collect();
        for id in timed_out {
            self.close(id, None);
        }
    }

    /// Cancels the connection attempts to a node whose address has changed, so that this node can dial the
    /// new address without waiting for those attempts to time out.
    pub(super) fn abandon_dials(&mut self, node_id: &NodeId) {
        let is_dial =
            |conn: &NodeConn| conn.dialed && conn.state != ConnState::Open && conn.node_id == *node_id;
        let dials: Vec<usize> =
            self.connections.iter().filter(|(_, conn)| is_dial(conn)).map(|(id, _)| *id).collect();
        for id in dials {
            self.close(id, None);
        }
    }

    pub(super) fn publish_connection_count(&self) {
        // An incoming probe is known only by its lack of messages.
        let is_link = |conn: &&NodeConn| conn.last_message_us.is_some() || (conn.dialed && !conn.is_probe);
        let open = self.connections.values().filter(|conn| conn.is_open()).filter(is_link).count();
        self.raft_status.connections.store(open as u64, Ordering::Relaxed);
    }

    pub(super) fn accept(&mut self) {
        while let Some(stream) = self.listener.accept() {
            self.limit_unauthenticated();
            let _dialed_again = self.register(NodeConn::accepted(stream));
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
    pub(super) fn set_tls(&mut self, tls: ClusterTls) {
        self.tls = tls;
        let is_plaintext = |conn: &NodeConn| !conn.stream.is_tls();
        let plaintext: Vec<usize> =
            self.connections.iter().filter(|(_, conn)| is_plaintext(conn)).map(|(id, _)| *id).collect();
        if self.tls.required {
            for id in plaintext {
                self.close(id, None);
            }
        }
    }

    /// Without a timeout, TCP's exponential backoff would delay recovery after a partition.
    pub(super) fn set_tcp_timeout(&self, conn: &NodeConn) {
        if let Some(tcp) = conn.stream.tcp() {
            let timeout = self.multi_raft.timing().scale_duration(TCP_USER_TIMEOUT);
            let _gone = blocking_socket::set_delivery_timeout(tcp.as_fd(), Some(timeout));
        }
    }

    fn register(&mut self, mut conn: NodeConn) -> io::Result<usize> {
        // Errors are ignored here. The first read detects a closed connection.
        if let Some(tcp) = conn.stream.tcp() {
            let _gone = tcp.set_nodelay(true);
        }
        if !conn.is_probe {
            self.set_tcp_timeout(&conn);
        }
        self.last_conn_id += 1;
        let both = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(conn.stream.source(), Token(self.last_conn_id), both)?;
        self.connections.insert(self.last_conn_id, conn);
        Ok(self.last_conn_id)
    }

    /// Returns the ID of the connection of the given class to a node, dialing one if needed. Returns `None`
    /// if the node cannot be dialed now.
    pub(super) fn connection_to(&mut self, node_id: &NodeId, class: usize) -> Option<usize> {
        if let Some(existing) = self.pools[class].connections.get(node_id) {
            return Some(*existing);
        }
        let now_us = boot_time_us();
        let dial_at_us = &mut self.pools[class].dial_at_us;
        if dial_at_us.get(node_id).is_some_and(|at_us| now_us < *at_us) {
            return None;
        }
        dial_at_us.insert(node_id.clone(), now_us + REDIAL_INTERVAL_US);
        let mut conn = self.dial(node_id).ok()?;
        conn.one_way = class == BULK;
        let id = self.register(conn).ok()?;
        self.pools[class].connections.insert(node_id.clone(), id);
        Some(id)
    }

    fn dial(&mut self, node_id: &NodeId) -> io::Result<NodeConn> {
        let address = self.secret_of(node_id).and_then(|_| self.address_of(node_id));
        let address = address.ok_or_else(|| io::Error::other("the address is unknown"))?;
        let source = loopback_alias(self.listener.ips().iter().copied(), address.ip());
        NodeConn::dial(address, source, node_id.clone(), &self.tls)
    }

    /// Chooses the connection for a message.
    ///
    /// The acknowledgment of an append returns on the connection of the append, so that TCP needs no segments
    /// of its own for either. Nothing large travels in that direction of a bulk connection.
    fn connection_for(&mut self, node_id: &NodeId, message: &ClusterMessage) -> Option<usize> {
        if message.is_bulk() {
            return self.connection_for_bulk(node_id);
        }
        if message.is_acknowledgment()
            && let Some(id) = self.pools[BULK].inbound.get(node_id)
        {
            return Some(*id);
        }
        self.connection_to(node_id, CONTROL)
    }

    pub(super) fn send(&mut self, node_id: &NodeId, message: ClusterMessage) {
        if let ClusterMessage::Raft { group_id, envelope: raft_message } = &message
            && let Some(data) = raft_message.snapshot_data()
        {
            let (from, to) = (raft_message.from, raft_message.to);
            if !group_id.is_meta() && !data.is_empty() {
                return self.send_snapshot(node_id, *group_id, raft_message.clone());
            }
            self.thread_sender.send(RaftThreadMsg::Local(LocalInput::SnapshotSent {
                from,
                to,
                is_delivered: true,
            }));
        }
        let Some(id) = self.connection_for(node_id, &message) else { return };
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let span = message.entry_span();
        if conn.queued_bytes() > 0 && span.is_some() && span == conn.last_span {
            // Drop the message, because the same entries are already queued. Raft resends them on every
            // heartbeat until they are acknowledged.
            return;
        }
        let (queued_bytes, is_published) =
            (conn.queued_bytes(), matches!(message, ClusterMessage::Publish(_)));
        conn.published_bytes = conn.published_bytes.min(queued_bytes);
        let max_bytes = if is_published {
            self.raft_status.max_queued_message_bytes.load(Ordering::Relaxed).max(SEND_QUEUE_MAX)
        } else {
            SEND_QUEUE_MAX + conn.published_bytes
        };
        if queued_bytes < max_bytes {
            conn.last_span = span;
            message.encode_into(&mut self.encoded);
            conn.push_frame(FRAME_MESSAGE, &self.encoded);
            if is_published {
                conn.published_bytes += conn.queued_bytes() - queued_bytes;
            }
            self.encoded.bytes.clear();
            self.encoded.bytes.shrink_to(IDLE_CAPACITY_MAX);
            self.encoded.large_payloads.clear();
            self.flush_soon(id);
        } else if let ClusterMessage::Publish(batch) = &message {
            self.raft_status.dropped_messages.fetch_add(batch.count, Ordering::Relaxed);
            log_dropped(batch, format_args!("the link to node {node_id} is too slow"));
        }
    }

    /// Keeps received messages out of `maxmemory`. Returns `None` if too many are waiting already.
    pub(super) fn admit_messages(&self, batch: MessageBatch) -> Option<MessageBatch> {
        if MessageMemory::total_bytes() > self.raft_status.max_queued_message_bytes.load(Ordering::Relaxed) {
            // With a position, the main thread counts these messages when it sees the gap.
            if batch.link.is_none() {
                self.raft_status.dropped_messages.fetch_add(batch.count, Ordering::Relaxed);
            }
            log_dropped(&batch, format_args!("this node is too busy to deliver them"));
            return None;
        }
        let heap_bytes = batch.bytes.len() + MessageBatch::OVERHEAD_BYTES;
        Some(MessageBatch { bytes: MessageMemory::share(batch.bytes, heap_bytes), ..batch })
    }

    pub(super) fn flush_soon(&mut self, id: usize) {
        if !self.unflushed.contains(&id) {
            self.unflushed.push(id);
        }
    }

    pub(super) fn flush(&mut self, id: usize) {
        let Some(conn) = self.connections.get_mut(&id) else { return };
        if conn.state == ConnState::Open || !conn.dialed {
            match conn.flush() {
                Ok(true) => self.serve_again(id),
                Ok(false) => {}
                Err(error) => {
                    let cause = conn.is_probe.then_some(&error);
                    self.close(id, cause);
                }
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

    pub(super) fn close(&mut self, id: usize, cause: Option<&io::Error>) {
        if self.connections.get(&id).is_some_and(|conn| conn.is_probe) {
            return self.end_link_probe(id, Err(cause));
        }
        self.reroute_before_close(id);
        let Some(mut conn) = self.connections.remove(&id) else { return };
        if let Some(error) = cause {
            let peer =
                conn.peer_addr().map_or_else(|| conn.node_id.to_string(), |address| address.to_string());
            self.warn_conn_error(&peer, error);
        }
        let _closed_anyway = self.poll.registry().deregister(conn.stream.source());
        for pool in &mut self.pools {
            pool.connections.retain(|_, pooled| *pooled != id);
            pool.inbound.retain(|_, pooled| *pooled != id);
        }
        if let Some((other, address)) = conn.unexpected_node.take().zip(conn.peer_addr()) {
            self.discovery.addresses.observe(other, address);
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
    pub(super) fn is_unauthenticated(&self, id: usize) -> bool {
        self.connections.get(&id).is_some_and(|conn| conn.state != ConnState::Open)
    }

    /// Schedules a connection for the next iteration, which then starts without sleeping.
    pub(super) fn serve_again(&mut self, id: usize) {
        if !self.pending_conns.contains(&id) {
            self.pending_conns.push(id);
        }
    }

    pub(super) fn serve(&mut self, id: usize, output: &mut MultiRaftReady) {
        if self.connections.get(&id).is_some_and(|conn| conn.state == ConnState::Accepted) {
            self.detect_tls(id);
        }
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let (my_id, port) = (&self.my_id, self.listener.port());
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

    /// Detects from the first byte whether an incoming connection uses TLS or plaintext. Drops the connection
    /// if this node's TLS settings do not allow that choice.
    fn detect_tls(&mut self, id: usize) {
        let Some(conn) = self.connections.remove(&id) else { return };
        let peer = conn.peer_addr().map_or_else(String::new, |address| address.to_string());
        match conn.detect_tls(&self.tls) {
            Ok(conn) => drop(self.connections.insert(id, conn)),
            Err(error) => self.warn_conn_error(&peer, &error),
        }
    }

    /// Makes an admitted connection available for sending, and records the address that it announced.
    fn start_using(&mut self, id: usize) {
        let Some(conn) = self.connections.get(&id).filter(|conn| !conn.is_probe) else { return };
        if conn.one_way {
            return self.on_bulk_opened(id);
        }
        // The first bidirectional connection becomes the control connection, whichever node dialed it.
        if conn.is_bidirectional() {
            self.pools[CONTROL].connections.entry(conn.node_id.clone()).or_insert(id);
        }
        if let Some(address) = conn.listen_address {
            self.discovery.addresses.observe(conn.node_id.clone(), address);
        }
    }

    fn process_input(&mut self, id: usize, output: &mut MultiRaftReady) -> io::Result<()> {
        let now_us = boot_time_us();
        while let Some(conn) = self.connections.get_mut(&id) {
            if conn.state != ConnState::Open {
                let Some(line) = conn.take_line()? else { return Ok(()) };
                let secret = if conn.dialed {
                    // The node that answers may not be the one that was dialed.
                    self.secret_of(sender_of_hello(&line))
                } else {
                    Some(self.identity.cluster_secret.clone())
                };
                let Some(conn) = self.connections.get_mut(&id) else { return Ok(()) };
                conn.advance_handshake(&line, &self.my_id, secret.as_deref())?;
                if conn.state == ConnState::Open {
                    self.admit_process(id)?;
                    self.start_using(id);
                }
                continue;
            }
            let Some((kind, bytes)) = conn.take_frame()? else {
                if conn
                    .take_partial_progress()
                    .is_some_and(|kind| kind != FRAME_FENCE && kind != FRAME_FENCE_PASSED)
                {
                    self.multi_raft.on_partial_delivery(&conn.node_id);
                }
                return Ok(());
            };
            let node_id = conn.node_id.clone();
            if kind == FRAME_MESSAGE {
                conn.last_message_us = Some(now_us);
            }
            match kind {
                FRAME_MESSAGE => match ClusterMessage::decode(&bytes) {
                    Some(ClusterMessage::ObservedAddress(_)) if self.is_at_recorded_address() => {}
                    // The data of a shard's snapshot is a local path, which only `receive_snapshot` may set.
                    Some(ClusterMessage::Raft { group_id, envelope })
                        if !group_id.is_meta()
                            && envelope.snapshot_data().is_some_and(|path| !path.is_empty()) =>
                    {
                        return Err(io::Error::other("a snapshot arrived without its file"));
                    }
                    Some(message) => {
                        let inbound = &mut self.pools[BULK].inbound;
                        if message.is_append() && inbound.get(&node_id) != Some(&id) {
                            inbound.insert(node_id.clone(), id);
                        }
                        self.discovery.addresses.on_message(&message);
                        self.multi_raft.handle_message(&node_id, message, output);
                    }
                    None => {}
                },
                FRAME_FENCE => self.push_short_frame(id, FRAME_FENCE_PASSED, &bytes),
                FRAME_FENCE_PASSED if conn.is_probe => self.end_link_probe(id, Ok(())),
                FRAME_FENCE_PASSED => self.on_fence_passed(&node_id, &bytes),
                FRAME_SNAPSHOT_CHUNK => return self.receive_snapshot(id, bytes),
                FRAME_RELAY => return self.receive_relay(id, &bytes),
                FRAME_DUPLICATE => {
                    self.on_duplicate_report(node_id, &String::from_utf8_lossy(&bytes), output)
                }
                _ => return Err(io::Error::other("unknown frame type")),
            }
        }
        Ok(())
    }
}

fn log_dropped(batch: &MessageBatch, reason: fmt::Arguments<'_>) {
    if batch.count > 0 {
        log::limited!(
            Warn,
            "dropped messages",
            "Dropping published messages, because {reason}. Publish less at once. \
             total_cluster_links_buffer_limit_exceeded in CLUSTER INFO counts them"
        );
    }
}
