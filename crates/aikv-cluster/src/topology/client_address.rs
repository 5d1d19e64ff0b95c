//! The addresses of a node that only clients use. Nodes never connect to them.

use super::ClusterNode;
use serde::{Deserialize, Serialize};

/// A plaintext port and its TLS counterpart. 0 means disabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortPair {
    /// The port for plaintext clients.
    pub plain: u16,
    /// The port for TLS clients.
    pub tls: u16,
}

impl PortPair {
    /// Returns true if both ports are disabled.
    pub fn is_unset(&self) -> bool {
        *self == PortPair::default()
    }

    /// Returns the port for the given kind of connection, or the other one if that port is disabled.
    pub fn port_for(self, is_tls: bool) -> u16 {
        let (preferred, other) = if is_tls { (self.tls, self.plain) } else { (self.plain, self.tls) };
        if preferred > 0 { preferred } else { other }
    }
}

/// A node's ports for HA mode, and its `cluster-announce-client-*` options. Where such an option is empty
/// or 0, clients get the node's [`super::NodeAddress`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientAddress {
    /// The host for clients that do not connect over IPv6.
    pub ipv4: String,
    /// The host for clients that connect over IPv6.
    pub ipv6: String,
    /// The port for plaintext clients.
    pub port: u16,
    /// The port for TLS clients.
    pub tls_port: u16,
    /// The service ports.
    #[serde(default, skip_serializing_if = "PortPair::is_unset")]
    pub service: PortPair,
    /// The Sentinel ports.
    #[serde(default, skip_serializing_if = "PortPair::is_unset")]
    pub sentinel: PortPair,
}

impl ClientAddress {
    pub(super) fn is_unset(&self) -> bool {
        *self == ClientAddress::default()
    }
}

impl ClusterNode {
    /// Returns true if the node announces `host`, and `port` as a node port or a service port.
    pub fn has_address(&self, host: &str, port: u16) -> bool {
        let (own, client) = (&self.address, &self.client_address);
        let hosts = [&own.host, &own.hostname, &client.ipv4, &client.ipv6];
        let ports =
            [own.port, own.tls_port, client.port, client.tls_port, client.service.plain, client.service.tls];
        port != 0
            && ports.contains(&port)
            && hosts.iter().any(|known| !known.is_empty() && known.eq_ignore_ascii_case(host))
    }

    /// Returns the node's IP address for a client with the given kind of connection.
    pub fn client_host(&self, is_ipv6: bool) -> &str {
        let host = if is_ipv6 { &self.client_address.ipv6 } else { &self.client_address.ipv4 };
        if host.is_empty() { &self.address.host } else { host }
    }

    /// Returns the node's port for a client with the given kind of connection.
    pub fn client_port(&self, is_tls: bool) -> u16 {
        let port = if is_tls { self.client_address.tls_port } else { self.client_address.port };
        if port == 0 { self.address.port_for(is_tls) } else { port }
    }
}
