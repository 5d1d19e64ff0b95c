//! Sends and receives Raft snapshots. Each transfer has its own thread and connection.

use super::blocking::{DialParams, connect_authenticated};
use super::connection::NodeConn;
use super::{FRAME_SNAPSHOT_CHUNK, FRAME_SNAPSHOT_END, RaftThread, RaftThreadMsg, WARNING_LOG_INTERVAL_US};
use aikv_cluster::ids::{GroupId, NodeId};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::raft_group::RaftMessage;
use aikv_sys::clock::boot_time_us;
use aikv_sys::{background, log};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

/// Timeout for transferring one chunk of a snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the sender waits for the receiver to fsync a snapshot.
const FSYNC_TIMEOUT: Duration = Duration::from_secs(600);
/// Size of a snapshot chunk.
const CHUNK_BYTES: usize = 256 * 1024;

impl RaftThread {
    /// Moves a connection on which a snapshot has started to a separate thread, because disk writes can be
    /// slow.
    pub(super) fn receive_snapshot(&mut self, id: usize, first: Bytes) -> io::Result<()> {
        let Some(mut conn) = self.connections.remove(&id) else { return Ok(()) };
        self.poll.registry().deregister(conn.stream.source())?;
        self.snapshots_received += 1;
        let path = self.dir.join(format!("received-{}-{}.rdb", boot_time_us(), self.snapshots_received));
        let (thread_sender, should_warn) = (self.thread_sender.clone(), self.should_warn_about_snapshot());
        let work = move || match receive_snapshot(&mut conn, &first, &path) {
            Ok(message) => thread_sender.send(RaftThreadMsg::SnapshotReceived(Box::new(conn), message)),
            Err(error) => {
                if should_warn {
                    let (from, path) = (&conn.node_id, path.display());
                    log::warn!("Receiving snapshot from node {from} into {path}: {error}");
                }
                let _left_for_the_next_start = std::fs::remove_file(&path);
            }
        };
        background::spawn_thread("aikv-snapshot", work)
    }

    /// Rate-limits warnings about snapshot transfers. A failed transfer is retried at once, possibly for
    /// hours.
    fn should_warn_about_snapshot(&mut self) -> bool {
        let now_us = boot_time_us();
        let is_allowed = now_us > self.last_snapshot_warning_us + WARNING_LOG_INTERVAL_US;
        if is_allowed {
            self.last_snapshot_warning_us = now_us;
        }
        is_allowed
    }

    /// Sends a Raft snapshot on a separate thread and connection, because the transfer can take a long time.
    pub(super) fn send_snapshot(&mut self, node_id: &NodeId, group_id: GroupId, message: RaftMessage) {
        let (from, to, thread_sender) = (message.from, message.to, self.thread_sender.clone());
        let Some(address) = self.address_of(node_id) else {
            return thread_sender.send(RaftThreadMsg::SnapshotSent { from, to, is_delivered: false });
        };
        let params = self.dial_params(node_id, address);
        let should_warn = self.should_warn_about_snapshot();
        let work = move || {
            let sent = send_snapshot(&params, group_id, message);
            if let Err(error) = sent.as_ref()
                && should_warn
            {
                log::warn!("Failed to send snapshot to node at {address}: {error}");
            }
            thread_sender.send(RaftThreadMsg::SnapshotSent { from, to, is_delivered: sent.is_ok() });
        };
        if background::spawn_thread("aikv-snapshot", work).is_err() {
            self.thread_sender.send(RaftThreadMsg::SnapshotSent { from, to, is_delivered: false });
        }
    }
}

/// Sends the snapshot file that `message` refers to, followed by the message itself.
fn send_snapshot(params: &DialParams, group_id: GroupId, message: RaftMessage) -> io::Result<()> {
    let path = String::from_utf8_lossy(message.snapshot_data().expect("the message carries a snapshot"))
        .into_owned();
    let mut file = File::open(path)?;
    let mut conn = connect_authenticated(params, CHUNK_TIMEOUT)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut chunk)? {
            0 => break,
            n => conn.send_frame(FRAME_SNAPSHOT_CHUNK, &chunk[..n])?,
        }
    }
    conn.send_frame(
        FRAME_SNAPSHOT_END,
        &ClusterMessage::Raft { group_id, envelope: message }.encode().to_vec(),
    )?;
    // The receiver closes the connection once the snapshot is on disk. Wait for that before reporting
    // completion, because the receiver could not use further entries until then.
    conn.timeout = FSYNC_TIMEOUT;
    while conn.read(&mut chunk).is_ok_and(|n| n > 0) {}
    Ok(())
}

/// Receives the rest of a snapshot after its `first` chunk, writes it to `path` and fsyncs it. Returns the
/// Raft message that followed the file, changed to refer to `path`.
fn receive_snapshot(conn: &mut NodeConn, first: &[u8], path: &Path) -> io::Result<ClusterMessage> {
    conn.set_blocking(CHUNK_TIMEOUT)?;
    let mut file = File::create(path)?;
    file.write_all(first)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match conn.take_frame()? {
            None => drop(conn.receive(&mut buffer)?),
            Some((FRAME_SNAPSHOT_CHUNK, chunk)) => file.write_all(&chunk)?,
            Some((FRAME_SNAPSHOT_END, bytes)) => {
                let Some(ClusterMessage::Raft { group_id, envelope: mut message }) =
                    ClusterMessage::decode(&bytes)
                else {
                    return Err(io::Error::other("the snapshot was not followed by a Raft message"));
                };
                file.sync_all()?;
                message.set_snapshot_data(path.to_string_lossy().into_owned().into_bytes().into());
                return Ok(ClusterMessage::Raft { group_id, envelope: message });
            }
            Some(_) => return Err(io::Error::other("unexpected frame during a snapshot transfer")),
        }
    }
}
