//! The facts about a client that the leader cannot learn from a relayed socket. A follower sends them as the
//! preamble of the connection.

use super::Link;
use super::notice::Notice;
use aikv_clients::client::{ConnInfo, PortKind};
use aikv_cluster::ids::RelayDrops;
use aikv_config::TlsAuthClientsUser;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A client of the service port, as seen by the node that accepted it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ClientOrigin {
    addr: String,
    laddr: String,
    is_tls: bool,
    /// The names in the client's verified certificate. The value of `tls-auth-clients-user` on the leader
    /// decides which kind of name is used.
    common_names: Vec<Vec<u8>>,
    uris: Vec<Vec<u8>>,
    /// The secret that must precede a session that the leader returns on this connection. Each dial sets
    /// a new one.
    pub(super) marker: String,
    /// The follower's count at the dial. The leader closes the connection once that follower reports a higher
    /// one.
    pub(super) drops: RelayDrops,
    /// The session that the previous leader has returned, if the client is not new.
    pub(super) session: Option<String>,
    /// If the client has closed its connection while it waited for a leader, the length of that wait. The
    /// leader would see the EOF only behind the requests.
    pub(super) hangup_after_ms: Option<u64>,
    /// The next leader pauses all commands until that session has arrived.
    #[serde(skip)]
    pub(super) is_awaited: bool,
}

/// The only frame of a connection that a follower opens for the relay.
#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Preamble {
    Client(ClientOrigin),
    Notice(Notice),
}

impl Preamble {
    pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
        serde_json::to_vec(message).expect("a preamble has no maps")
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Preamble> {
        serde_json::from_slice(bytes).ok()
    }
}

impl ClientOrigin {
    pub(super) fn new(conn: ConnInfo) -> ClientOrigin {
        ClientOrigin { addr: conn.addr, laddr: conn.laddr, is_tls: conn.is_tls, ..ClientOrigin::default() }
    }

    pub(super) fn addr(&self) -> &str {
        &self.addr
    }

    pub(super) fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Records the names in the client's certificate, after the TLS handshake.
    pub(super) fn record_certificate(&mut self, client: &impl Link) {
        self.common_names = client.peer_names(TlsAuthClientsUser::CommonName);
        self.uris = client.peer_names(TlsAuthClientsUser::Uri);
    }

    pub(super) fn certificate_names(&self, field: TlsAuthClientsUser) -> &[Vec<u8>] {
        match field {
            TlsAuthClientsUser::Off => &[],
            TlsAuthClientsUser::CommonName => &self.common_names,
            TlsAuthClientsUser::Uri => &self.uris,
        }
    }

    /// Returns the connection info for serving this client on `link`. The link is either the client's own
    /// connection or a connection from the follower that relays the client.
    pub(super) fn conn_info(&self, link: &impl Link) -> ConnInfo {
        ConnInfo {
            addr: self.addr.clone(),
            laddr: self.laddr.clone(),
            fd: link.fd(),
            is_unix: false,
            is_tls: link.is_tls(),
            // A local client is exempt from protected mode and may be allowed to run DEBUG. Use the client's
            // address, not the socket's: a follower on the leader's host connects from the loopback address
            // on behalf of any client.
            is_local: self.addr.parse().is_ok_and(|addr: SocketAddr| addr.ip().is_loopback()),
            port: PortKind::Service,
        }
    }
}
