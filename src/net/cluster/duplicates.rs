//! Keeps a second process with the same node ID out of the cluster. Such a process runs on a copy of the
//! node's directory and has the same Raft member IDs as the original, so one member could vote twice in one
//! term.
//!
//! A node accepts one process for each node ID. Another process can replace the accepted one only after the
//! connections of the accepted process have closed or stopped delivering messages.

use super::connection::{ConnState, NodeConn, ProcessId};
use super::{FRAME_DUPLICATE, RaftThread};
use aikv_cluster::ids::NodeId;
use aikv_cluster::message::EncodedMessage;
use aikv_cluster::multi_raft::{ClusterEvent, MultiRaftReady};
use aikv_sys::clock::boot_time_us;
use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};

/// If the accepted process sends no message for this long, another process may replace it. A running node
/// sends a report twice per second. An open TCP connection does not prove that a process is running, because
/// a power loss leaves connections half-open.
const SILENCE_TIMEOUT_US: u64 = 3_000_000;
/// A refused process counts as a duplicate only if the accepted process is still sending this long after the
/// first refusal. The delay allows for a restart: messages from the old process can still be in transit when
/// the new process connects.
const OVERLAP_US: u64 = 1_000_000;
/// How long a refused process is remembered.
const REFUSAL_TTL_US: u64 = 60_000_000;

/// The refusals that this node has issued and received.
#[derive(Default)]
pub(super) struct Duplicates {
    /// When this node first refused each process.
    refused_us: HashMap<ProcessId, u64>,
    /// The nodes that have reported this process as a duplicate.
    refused_by: HashSet<NodeId>,
    /// This process is a duplicate, and has requested its exit.
    is_exiting: bool,
}

impl Duplicates {
    pub(super) fn is_exiting(&self) -> bool {
        self.is_exiting
    }
}

impl RaftThread {
    /// Decides whether to use a connection that has just authenticated. Closes the connections of a previous
    /// process of the same node.
    ///
    /// # Errors
    /// Fails if another process with that node ID is connected and has sent a message recently. The caller
    /// must close the connection.
    pub(super) fn admit_process(&mut self, id: usize) -> io::Result<()> {
        let Some(conn) = self.connections.get(&id) else { return Ok(()) };
        let is_rival = |other: &NodeConn| {
            other.state == ConnState::Open
                && other.node_id == conn.node_id
                && other.process_id != conn.process_id
        };
        let rivals = || self.connections.iter().filter(|(_, other)| is_rival(other));
        let now_us = boot_time_us();
        let newest = rivals().map(|(_, rival)| rival).max_by_key(|rival| rival.last_contact_us());
        let timeout_us = self.multi_raft.timing().scale(SILENCE_TIMEOUT_US);
        let Some(rival) = newest.filter(|rival| now_us < rival.last_contact_us() + timeout_us) else {
            self.duplicates.refused_us.remove(&conn.process_id);
            let silent: Vec<usize> = rivals().map(|(id, _)| *id).collect();
            for id in silent {
                self.close(id, None);
            }
            return Ok(());
        };
        let refused_us = &mut self.duplicates.refused_us;
        refused_us.retain(|_, since_us| now_us < *since_us + REFUSAL_TTL_US);
        if rival.last_contact_us() < *refused_us.entry(conn.process_id.clone()).or_insert(now_us) + OVERLAP_US
        {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        let host = rival.peer_addr().map_or_else(String::new, |address| address.ip().to_string());
        let error = io::Error::other(format!(
            "another process with the node ID {} is connected from {host}; stop the server that runs on a \
             copy of that node's data directory",
            conn.node_id
        ));
        // Notify the duplicate only on an incoming connection. A connection that this node dialed has queued
        // messages, which the duplicate must not receive.
        if let Some(conn) = self.connections.get_mut(&id).filter(|conn| !conn.dialed) {
            conn.push_frame(FRAME_DUPLICATE, &EncodedMessage { bytes: host.into(), ..Default::default() });
            let _repeated_on_redial = conn.flush();
        }
        Err(error)
    }

    /// Handles a report that another process uses this node's ID. The node `from` sent the report, and the
    /// other process runs on `host`. This process keeps running only if more nodes accept it than refuse it.
    /// The original process therefore survives if the copy was accepted first by only a minority of the
    /// nodes.
    pub(super) fn on_duplicate_report(&mut self, from: NodeId, host: &str, output: &mut MultiRaftReady) {
        // Ignore reports from outside this node's cluster. A copied node that was reset forms a separate
        // cluster and may keep running. If an operator tries to add it, CLUSTER MEET returns an error that
        // explains the conflict.
        if self.duplicates.is_exiting || !self.multi_raft.topology().nodes.contains_key(&from) {
            return;
        }
        let in_use = self.connections.values().filter(|conn| conn.last_message_us.is_some());
        let accepted_by: HashSet<&NodeId> = in_use.map(|conn| &conn.node_id).collect();
        self.duplicates.refused_by.insert(from.clone());
        self.duplicates.refused_by.retain(|node_id| !accepted_by.contains(node_id));
        if self.duplicates.refused_by.len() < accepted_by.len() {
            return;
        }
        self.duplicates.is_exiting = true;
        // The other process acknowledges entries that are missing from this directory, so the next start must
        // treat this directory as an outdated copy.
        self.identity.mark_copied();
        self.write_identity();
        output.events.push(ClusterEvent::Fatal(format!(
            "Another process with the node ID {} is running on {host}, as node {from} reports. One data \
             directory is a copy of the other, so this server exits. To add a node, start it with an empty \
             directory and run CLUSTER MEET. To move the node, stop the other process first",
            self.my_id
        )));
    }
}
