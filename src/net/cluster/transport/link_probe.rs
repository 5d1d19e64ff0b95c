//! Runs the link probes that `aikv_cluster::health` schedules. A probe is a new one-way connection with one
//! large fence, which every build echoes.

use crate::net::cluster::connection::NodeConn;
use crate::net::cluster::{FRAME_FENCE, RaftThread};
use aikv_cluster::health::PROBE_BYTES;
use aikv_cluster::ids::NodeId;
use std::io::{self, ErrorKind};

/// Time limit for a whole probe. It allows for several retransmissions, because a probe must not fail on a
/// link that only loses some packets.
pub(super) const PROBE_TIMEOUT_US: u64 = 8_000_000;

impl RaftThread {
    pub(in crate::net::cluster) fn start_link_probe(&mut self, node_id: NodeId) {
        if self.connections.values().any(|conn| conn.is_probe && conn.node_id == node_id) {
            return;
        }
        let started = self.dial(&node_id).and_then(|mut conn| {
            (conn.one_way, conn.is_probe) = (true, true);
            self.register(conn)
        });
        match started {
            Ok(id) => self.push_short_frame(id, FRAME_FENCE, &[0; PROBE_BYTES]),
            Err(error) => self.multi_raft.on_probe_result(node_id, Err(error.to_string())),
        }
    }

    /// Closes the connection of a probe, and reports the result.
    pub(super) fn end_link_probe(&mut self, id: usize, result: Result<(), Option<&io::Error>>) {
        let Some(mut conn) = self.connections.remove(&id) else { return };
        let _closed_anyway = self.poll.registry().deregister(conn.stream.source());
        let result = result.map_err(|cause| describe_failure(&conn, cause));
        self.multi_raft.on_probe_result(conn.node_id, result);
    }
}

/// `cause` is `None` after a timeout.
fn describe_failure(conn: &NodeConn, cause: Option<&io::Error>) -> String {
    let error = match cause {
        Some(error) if error.kind() == ErrorKind::UnexpectedEof => "closed by the peer".to_owned(),
        Some(error) if error.kind() != ErrorKind::TimedOut => error.to_string(),
        _ => "timed out".to_owned(),
    };
    if conn.is_open() { format!("{error} after the handshake, as if large packets were lost") } else { error }
}
