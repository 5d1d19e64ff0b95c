//! Blocking connections to other servers, for the helper threads that send `CLUSTER MEET` requests, transfer
//! snapshots and probe addresses.

use super::RaftThread;
use super::connection::{Hello, LINE_MAX, auth_tag, new_nonce, random_token};
use crate::environment::migrate_conn::MigrateTransport;
use crate::net::blocking_conn::dial_from;
use aikv_cluster::ids::NodeId;
use aikv_cluster::meet::auth::tags_match;
use aikv_cluster::version::{check_greeting, greeting};
use aikv_tls::TlsContext;
use std::io::{self, BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::time::Duration;

/// Timeout for each step of an address probe.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A blocking connection and the timeout for each read or write.
pub(super) struct BlockingConn {
    transport: Box<dyn MigrateTransport>,
    pub timeout: Duration,
}

impl BlockingConn {
    /// `from` is the source address, or empty.
    pub(super) fn dial(
        from: &str,
        host: &str,
        port: u16,
        timeout: Duration,
        tls: Option<&TlsContext>,
    ) -> io::Result<BlockingConn> {
        Ok(BlockingConn { transport: dial_from(from, host, port, timeout, tls)?, timeout })
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.transport.send(bytes, self.timeout)
    }

    pub(crate) fn send_frame(&mut self, kind: u8, bytes: &[u8]) -> io::Result<()> {
        let length = (bytes.len() as u32 + 1).to_le_bytes();
        self.send(&[&length[..], &[kind]].concat())?;
        self.send(bytes)
    }
}

impl Read for BlockingConn {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.transport.receive(buffer, self.timeout)
    }
}

/// Reads a line of at most `max_bytes`, and returns it without the line ending.
pub(super) fn read_line(conn: &mut BufReader<BlockingConn>, max_bytes: u64) -> io::Result<String> {
    let mut line = String::new();
    let length = conn.take(max_bytes).read_line(&mut line)?;
    if line.ends_with('\n') {
        line.truncate(line.trim_end().len());
        Ok(line)
    } else if length as u64 == max_bytes {
        Err(io::Error::other("the peer sent a line that is too long"))
    } else {
        Err(io::Error::other("the peer closed the connection"))
    }
}

/// Everything needed to open an authenticated connection to a node.
pub(super) struct DialParams {
    pub my_id: NodeId,
    /// ID of the node that is expected at `address`.
    pub node_id: NodeId,
    pub address: SocketAddr,
    /// The secret of the expected node. If the secret is unknown, this is a random value, so that the
    /// handshake fails.
    pub cluster_secret: String,
    /// `None` for a plaintext connection.
    pub tls: Option<TlsContext>,
}

/// Opens a one-way connection to a node and performs the node handshake.
pub(super) fn connect_authenticated(params: &DialParams, timeout: Duration) -> io::Result<BlockingConn> {
    let DialParams { my_id, node_id, address, cluster_secret, tls } = params;
    let nonce = new_nonce();
    let conn = BlockingConn::dial("", &address.ip().to_string(), address.port(), timeout, tls.as_ref())?;
    let mut conn = BufReader::new(conn);
    conn.get_mut().send(format!("{} {my_id} {nonce} -\n", greeting()).as_bytes())?;
    let line = read_line(&mut conn, LINE_MAX as u64)?;
    let tokens: Vec<&str> = line.split(' ').collect();
    check_greeting(tokens[0])?;
    let [_, their_id, other_nonce, their_tag] = tokens[..] else {
        return Err(io::Error::other("the peer is not an AiKv cluster node"));
    };
    let dialer = Hello { node_id: my_id, nonce: &nonce };
    let acceptor = Hello { node_id, nonce: other_nonce };
    if *their_id != **node_id || !tags_match(their_tag, &auth_tag(cluster_secret, "accept", dialer, acceptor))
    {
        return Err(io::Error::other("authentication failed: the peer does not belong to this cluster"));
    }
    let mut conn = conn.into_inner();
    conn.send(format!("{}\n", auth_tag(cluster_secret, "dial", dialer, acceptor)).as_bytes())?;
    Ok(conn)
}

/// Returns true if the expected node completes the handshake at the given address.
pub(super) fn probe(params: &DialParams) -> bool {
    connect_authenticated(params, PROBE_TIMEOUT).is_ok()
}

impl RaftThread {
    /// Returns the parameters that a helper thread needs to open its own connection to a node.
    pub(super) fn dial_params(&self, node_id: &NodeId, address: SocketAddr) -> DialParams {
        DialParams {
            my_id: self.my_id.clone(),
            node_id: node_id.clone(),
            address,
            cluster_secret: self.secret_of(node_id).unwrap_or_else(random_token),
            tls: self.tls.outgoing().cloned(),
        }
    }
}
