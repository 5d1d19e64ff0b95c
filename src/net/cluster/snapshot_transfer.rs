//! Blocking exchanges with another node: the `CLUSTER MEET` request, snapshot transfers and address probes.
//! Each runs on its own thread.

use super::connection::{self, auth_tag, new_nonce};
use super::{FRAME_SNAPSHOT_CHUNK, FRAME_SNAPSHOT_END};
use crate::net::blocking_conn::dial;
use crate::server::environment::RemoteAddress;
use crate::server::migrate_conn::MigrateTransport;
use crate::tls::TlsContext;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::raft_group::RaftMessage;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// Timeout for each step of a `CLUSTER MEET` request.
const MEET_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each step of an address probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for transferring one chunk of a snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the sender waits for the receiver to fsync a snapshot.
const FSYNC_TIMEOUT: Duration = Duration::from_secs(600);
/// Size of a snapshot chunk.
const CHUNK_BYTES: usize = 256 * 1024;

/// A blocking connection and the timeout for each read or write.
struct BlockingConn(Box<dyn MigrateTransport>, Duration);

impl BlockingConn {
    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.send(bytes, self.1)
    }

    fn send_frame(&mut self, kind: u8, bytes: &[u8]) -> io::Result<()> {
        let length = (bytes.len() as u32 + 1).to_le_bytes();
        self.send(&[&length[..], &[kind]].concat())?;
        self.send(bytes)
    }
}

impl Read for BlockingConn {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.receive(buffer, self.1)
    }
}

/// Sends a pipeline that produces `replies` single-line replies to a server's client port, and returns the
/// last reply.
///
/// # Errors
/// Returns the first error reply, or a description of the I/O error.
pub fn send_meet_request(
    to: &RemoteAddress,
    tls: Option<&TlsContext>,
    request: &[u8],
    replies: usize,
) -> Result<String, String> {
    let describe = |error: io::Error| aikv_sys::util::text::io_error_text(&error);
    let mut conn = BlockingConn(dial(&to.host, to.port, MEET_TIMEOUT, tls).map_err(describe)?, MEET_TIMEOUT);
    conn.send(request).map_err(describe)?;
    let mut lines = BufReader::new(conn).lines();
    for left in (0..replies).rev() {
        let line = lines.next().ok_or("the peer closed the connection")?.map_err(describe)?;
        match (line.strip_prefix('-'), left) {
            (Some(error), _) => return Err(error.to_owned()),
            (None, 0) => return Ok(line.trim_start_matches('+').to_owned()),
            (None, _) => {}
        }
    }
    Err("no reply received".to_owned())
}

/// Everything needed to open an authenticated connection to a node.
pub struct DialParams {
    pub my_id: String,
    /// ID of the node that is expected at `address`.
    pub node_id: String,
    pub address: SocketAddr,
    pub cluster_secret: String,
    /// `None` for a plaintext connection.
    pub tls: Option<TlsContext>,
}

/// Opens a one-way connection to a node and performs the node handshake.
fn connect_authenticated(params: &DialParams, timeout: Duration) -> io::Result<BlockingConn> {
    let DialParams { my_id: me, node_id: name, address: to, cluster_secret: key, tls } = params;
    let nonce = new_nonce();
    let socket = dial(&to.ip().to_string(), to.port(), timeout, tls.as_ref())?;
    let mut conn = BufReader::new(BlockingConn(socket, timeout));
    conn.get_mut().send(format!("AIKV {me} {nonce} -\n").as_bytes())?;
    let mut line = String::new();
    conn.read_line(&mut line)?;
    let tokens: Vec<&str> = line.trim_end().split(' ').collect();
    let ["AIKV", their_id, other_nonce, their_tag] = tokens[..] else {
        return Err(io::Error::other("the peer is not an AiKv cluster node"));
    };
    let (nonces, node_ids) = ((&nonce[..], other_nonce), (&me[..], &name[..]));
    if their_id != name || their_tag != auth_tag(key, "accept", nonces, node_ids) {
        return Err(io::Error::other("authentication failed: the peer does not belong to this cluster"));
    }
    let mut conn = conn.into_inner();
    conn.send(format!("{}\n", auth_tag(key, "dial", nonces, node_ids)).as_bytes())?;
    Ok(conn)
}

/// Returns true if the expected node completes the handshake at the given address.
pub fn probe(params: &DialParams) -> bool {
    connect_authenticated(params, PROBE_TIMEOUT).is_ok()
}

/// Sends the snapshot file that `message` refers to, followed by the message itself.
pub fn send_snapshot(params: &DialParams, group: u64, message: RaftMessage) -> io::Result<()> {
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
    conn.send_frame(FRAME_SNAPSHOT_END, &ClusterMessage::Raft(group, message).encode().to_vec())?;
    // The receiver closes the connection once the snapshot is on disk. Wait for that before reporting
    // completion, because the receiver could not use further entries until then.
    conn.1 = FSYNC_TIMEOUT;
    while conn.read(&mut chunk).is_ok_and(|n| n > 0) {}
    Ok(())
}

/// Receives the rest of a snapshot after its `first` chunk, writes it to `path` and fsyncs it. Returns the
/// Raft message that followed the file, changed to refer to `path`.
pub fn receive_snapshot(
    conn: &mut connection::NodeConn,
    first: &[u8],
    path: &Path,
) -> io::Result<ClusterMessage> {
    conn.set_blocking(CHUNK_TIMEOUT)?;
    let mut file = File::create(path)?;
    file.write_all(first)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match conn.take_frame()? {
            None => drop(conn.receive(&mut buffer)?),
            Some((FRAME_SNAPSHOT_CHUNK, chunk)) => file.write_all(&chunk)?,
            Some((FRAME_SNAPSHOT_END, bytes)) => {
                let Some(ClusterMessage::Raft(group, mut message)) = ClusterMessage::decode(&bytes) else {
                    return Err(io::Error::other("the snapshot was not followed by a Raft message"));
                };
                file.sync_all()?;
                message.set_snapshot_data(path.to_string_lossy().into_owned().into_bytes().into());
                return Ok(ClusterMessage::Raft(group, message));
            }
            Some(_) => return Err(io::Error::other("unexpected frame during a snapshot transfer")),
        }
    }
}
