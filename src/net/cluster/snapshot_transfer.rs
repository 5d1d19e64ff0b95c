//! Sends and receives Raft snapshots. Each transfer has its own thread and connection.

use super::blocking::{DialParams, connect_authenticated};
use super::connection::NodeConn;
use super::{FRAME_SNAPSHOT_CHUNK, FRAME_SNAPSHOT_END, RaftThread, RaftThreadMsg, WARNING_LOG_INTERVAL_US};
use aikv_cluster::ids::{GroupId, NodeId};
use aikv_cluster::message::{ClusterMessage, EncodedMessage};
use aikv_cluster::multi_raft::LocalInput;
use aikv_cluster::raft_group::RaftMessage;
use aikv_cluster::wal;
use aikv_sys::clock::boot_time_us;
use aikv_sys::file::{directory_of, error_at, fsync_dir};
use aikv_sys::{background, log};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Timeout for transferring one chunk of a snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the sender waits for the receiver to fsync a snapshot.
const FSYNC_TIMEOUT: Duration = Duration::from_secs(600);
/// Size of the receive buffer.
const CHUNK_BYTES: usize = 256 * 1024;
/// The empty frame with which the receiver confirms a snapshot.
const RECEIPT: [u8; 5] = [1, 0, 0, 0, FRAME_SNAPSHOT_END];

/// The progress of a thread that receives a snapshot.
pub(super) struct IncomingSnapshot {
    sender: NodeId,
    /// Since when the thread has waited for the network, as the time since boot. [`u64::MAX`] while it works
    /// or waits for its disk.
    waiting_since_us: AtomicU64,
}

impl RaftThread {
    /// Lets the leaders know that their snapshots make progress, so that they do not count as lost.
    pub(super) fn report_incoming_snapshots(&mut self, now_us: u64) {
        const RECENT_US: u64 = 200_000;
        self.incoming_snapshots.retain(|incoming| incoming.strong_count() > 0);
        for incoming in self.incoming_snapshots.iter().filter_map(Weak::upgrade) {
            if now_us.saturating_sub(incoming.waiting_since_us.load(Relaxed)) < RECENT_US {
                self.multi_raft.on_partial_delivery(&incoming.sender);
            }
        }
    }

    /// Moves a connection to a separate thread once a snapshot starts to arrive on it. Writing the snapshot
    /// to disk can be slow, and must not block the Raft thread.
    pub(super) fn receive_snapshot(&mut self, id: usize, first: Bytes) -> io::Result<()> {
        let Some(mut conn) = self.connections.remove(&id) else { return Ok(()) };
        self.poll.registry().deregister(conn.stream.source())?;
        self.snapshots_received += 1;
        let path = self.dir.join(format!("received-{}-{}.rdb", boot_time_us(), self.snapshots_received));
        let (thread_sender, should_warn) = (self.thread_sender.clone(), self.should_warn_about_snapshot());
        let incoming =
            Arc::new(IncomingSnapshot { sender: conn.node_id.clone(), waiting_since_us: u64::MAX.into() });
        self.incoming_snapshots.push(Arc::downgrade(&incoming));
        let work = move || match receive_snapshot(&mut conn, &first, &path, &incoming) {
            Ok(message) => thread_sender.send(RaftThreadMsg::SnapshotReceived(Box::new(conn), message)),
            Err(error) => {
                if should_warn {
                    let (from, path) = (&conn.node_id, path.display());
                    log::warn!("Receiving snapshot from node {from} into {path}: {error}");
                }
                let _left_for_the_next_start = std::fs::remove_file(&path);
            }
        };
        background::spawn_thread("aikv-transfer", work)
    }

    /// Rate-limits warnings about snapshot transfers. Without a limit, they could flood the log, because a
    /// failed transfer is retried at once and can keep failing for hours.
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
        let failure =
            move || RaftThreadMsg::Local(LocalInput::SnapshotSent { from, to, is_delivered: false });
        let (Some(address), Some(data)) = (self.address_of(node_id), message.snapshot_data().cloned()) else {
            return thread_sender.send(failure());
        };
        let params = self.dial_params(node_id, address);
        let should_warn = self.should_warn_about_snapshot();
        let work = move || {
            let Err(error) = send_snapshot(&params, &wal::snapshot_data_path(&data), group_id, message)
            else {
                return thread_sender.send(RaftThreadMsg::Local(LocalInput::SnapshotSent {
                    from,
                    to,
                    is_delivered: true,
                }));
            };
            if should_warn {
                log::warn!("Failed to send snapshot to node at {address}: {error}");
            }
            if error.kind() == ErrorKind::InvalidData {
                thread_sender.send(RaftThreadMsg::SnapshotCorrupt(data));
            }
            thread_sender.send(failure());
        };
        if background::spawn_thread("aikv-transfer", work).is_err() {
            self.thread_sender.send(failure());
        }
    }
}

/// Sends the snapshot file at `path`, followed by the message that refers to it.
///
/// # Errors
/// Fails with the kind `InvalidData` only if the file is missing or corrupt.
fn send_snapshot(
    params: &DialParams,
    path: &Path,
    group_id: GroupId,
    message: RaftMessage,
) -> io::Result<()> {
    // Wrap connection errors. TLS errors also have the kind `InvalidData`, and the caller would mistake them
    // for a corrupt file.
    let mut conn = connect_authenticated(params, CHUNK_TIMEOUT).map_err(io::Error::other)?;
    wal::read_rdb_file(path, |chunk| conn.send_frame(FRAME_SNAPSHOT_CHUNK, chunk).map_err(io::Error::other))?;
    let end = ClusterMessage::Raft { group_id, envelope: message }.encode().to_vec();
    conn.send_frame(FRAME_SNAPSHOT_END, &end).map_err(io::Error::other)?;
    conn.timeout = FSYNC_TIMEOUT;
    wait_for_receipt(&mut conn).map_err(io::Error::other)
}

/// Waits for two signals from the receiver. First, the receiver confirms that the snapshot is on its disk.
/// Then the receiver closes the connection, which shows that its Raft thread has the snapshot. The second
/// signal matters because that thread needs the snapshot before it can use later log entries.
fn wait_for_receipt(conn: &mut impl Read) -> io::Result<()> {
    let mut receipt = [0; RECEIPT.len()];
    conn.read_exact(&mut receipt)?;
    if receipt != RECEIPT {
        return Err(io::Error::other("unexpected response to a snapshot"));
    }
    match conn.read(&mut receipt) {
        Err(error) if error.kind() == ErrorKind::TimedOut => Err(error),
        // TLS reports a close as an error.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Receives the rest of a snapshot after its `first` chunk, writes it to `path` and fsyncs it. Returns the
/// Raft message that followed the file, after changing the message to refer to `path`.
fn receive_snapshot(
    conn: &mut NodeConn,
    first: &[u8],
    path: &Path,
    incoming: &IncomingSnapshot,
) -> io::Result<ClusterMessage> {
    conn.set_blocking(CHUNK_TIMEOUT)?;
    let mut file = File::create(path).map_err(error_at("create", path))?;
    file.write_all(first).map_err(error_at("write", path))?;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match conn.take_frame()? {
            None => {
                incoming.waiting_since_us.store(boot_time_us(), Relaxed);
                conn.receive(&mut buffer)?;
                incoming.waiting_since_us.store(u64::MAX, Relaxed);
            }
            Some((FRAME_SNAPSHOT_CHUNK, chunk)) => file.write_all(&chunk).map_err(error_at("write", path))?,
            Some((FRAME_SNAPSHOT_END, bytes)) => {
                let Some(ClusterMessage::Raft { group_id, envelope: mut message }) =
                    ClusterMessage::decode(&bytes)
                else {
                    return Err(io::Error::other("the snapshot was not followed by a Raft message"));
                };
                file.sync_all().map_err(error_at("fsync", path))?;
                fsync_dir(directory_of(path))?;
                conn.push_frame(FRAME_SNAPSHOT_END, &EncodedMessage::default());
                conn.flush()?;
                message.set_snapshot_data(path.to_string_lossy().into_owned().into_bytes().into());
                return Ok(ClusterMessage::Raft { group_id, envelope: message });
            }
            Some(_) => return Err(io::Error::other("unexpected frame during a snapshot transfer")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct SilentReceiver;

    impl Read for SilentReceiver {
        fn read(&mut self, _buffer: &mut [u8]) -> io::Result<usize> {
            Err(ErrorKind::TimedOut.into())
        }
    }

    #[test]
    fn transfer_succeeds_only_with_a_receipt_and_a_close() {
        assert!(wait_for_receipt(&mut &RECEIPT[..]).is_ok());
        assert!(wait_for_receipt(&mut io::empty()).is_err(), "the receiver failed and closed");
        assert!(wait_for_receipt(&mut SilentReceiver).is_err());
        assert!(wait_for_receipt(&mut Read::chain(&RECEIPT[..], SilentReceiver)).is_err());
    }
}
