//! Chooses this node's cluster port, announces its address, and selects the addresses that clients get.

use super::ClusterCtx;
use super::state::ClusterState;
use crate::environment::ProcessInfo;
use aikv_clients::client::ConnInfo;
use aikv_cluster::node_file;
use aikv_cluster::topology::{ClientAddress, ClusterNode, NodeAddress, PortPair};
use aikv_config::{Config, EndpointType};
use aikv_sys::interfaces::is_local_ip;
use std::net::IpAddr;
use std::path::Path;

/// The default cluster port is the client port plus this offset, so 6379 maps to 50051. If the sum exceeds
/// 65535, [`REDIS_BUS_PORT_OFFSET`] is used instead.
const CLUSTER_PORT_OFFSET: u32 = 43_672;

/// The offset of the cluster bus port in Redis.
const REDIS_BUS_PORT_OFFSET: u32 = 10_000;

/// Returns the default cluster port for a client port.
pub(crate) fn default_cluster_port(port: u16) -> u16 {
    let port = u32::from(port);
    let fits = |port: &u32| *port <= u32::from(u16::MAX);
    let first_fit = [port + CLUSTER_PORT_OFFSET, port + REDIS_BUS_PORT_OFFSET].into_iter().find(fits);
    first_fit.map_or(port.saturating_sub(REDIS_BUS_PORT_OFFSET) as u16, |port| port as u16)
}

fn client_ports(config: &Config, process: &ProcessInfo) -> PortPair {
    PortPair { plain: process.port.max(config.port), tls: process.tls_port.max(config.tls_port) }
}

/// Returns the port that identifies this server among those that share a data directory.
pub(crate) fn identifying_port(config: &Config, process: &ProcessInfo) -> u16 {
    let PortPair { plain, tls } = client_ports(config, process);
    if plain == 0 { tls } else { plain }
}

/// Returns true if this node must listen on exactly [`cluster_port`], because other nodes depend
/// on that port.
pub(crate) fn has_fixed_cluster_port(config: &Config) -> bool {
    config.cluster_port != 0 || config.cluster_announce_bus_port != 0
}

/// Returns the cluster port for a client port. If `cluster-announce-bus-port` is set, the result is the
/// bus port that Redis would use, which is the client port plus 10000. That option indicates a deployment
/// that was set up for Redis. Such a deployment forwards traffic from the announced port to the port on
/// which Redis would listen.
fn derive_cluster_port(config: &Config, port: u16) -> u16 {
    let redis_port = u16::try_from(u32::from(port) + REDIS_BUS_PORT_OFFSET).ok();
    redis_port.filter(|_| config.cluster_announce_bus_port != 0).unwrap_or(default_cluster_port(port))
}

pub(crate) fn cluster_port(ctx: &ClusterCtx<'_>) -> u16 {
    match (ctx.config.cluster_port, ctx.env.process.cluster_port) {
        (0, 0) => {
            let PortPair { plain, tls } = client_ports(ctx.config, &ctx.env.process);
            let uses_tls_port = plain == 0 || (ctx.config.tls_cluster && tls > 0);
            derive_cluster_port(ctx.config, if uses_tls_port { tls } else { plain })
        }
        (0, port) | (port, _) => port,
    }
}

/// Keeps the cluster port of the previous run, provided that it derives from the current plaintext or TLS
/// client port. Normally, `tls-cluster` decides which of those two ports the cluster port derives from.
/// Without this function, changing that option would move every node to another cluster port at its next
/// restart, and the nodes could not find each other.
pub(super) fn restore_cluster_port(ctx: &mut ClusterCtx<'_>, dir: &Path) {
    let PortPair { plain, tls } = client_ports(ctx.config, &ctx.env.process);
    let is_derived = |candidate: &u16| {
        [plain, tls].iter().any(|port| *port > 0 && derive_cluster_port(ctx.config, *port) == *candidate)
    };
    if let Some(port) = node_file::last_cluster_port(dir).filter(is_derived) {
        ctx.env.process.cluster_port = port;
    }
}

pub(super) fn zone(config: &Config) -> &str {
    let zone = &config.cluster_zone;
    if zone.is_empty() { &config.availability_zone } else { zone }
}

/// Returns the address that this node announces. The host is empty unless `cluster-announce-ip` is set.
pub(super) fn my_address(ctx: &ClusterCtx<'_>) -> NodeAddress {
    let config = ctx.config;
    let PortPair { plain, tls } = client_ports(ctx.config, &ctx.env.process);
    let or = |announced: u16, actual: u16| if announced == 0 { actual } else { announced };
    NodeAddress {
        host: config.cluster_announce_ip.clone(),
        port: or(config.cluster_announce_port, plain),
        tls_port: or(config.cluster_announce_tls_port, tls),
        cluster_port: or(config.cluster_announce_bus_port, cluster_port(ctx)),
        hostname: config.cluster_announce_hostname.clone(),
    }
}

/// Returns true if a server with `config` has the host and the client ports of `address`.
pub(super) fn is_own_address(config: &Config, address: &NodeAddress) -> bool {
    let or = |announced: u16, actual: u16| if announced == 0 { actual } else { announced };
    let has_ports = address.port == or(config.cluster_announce_port, config.port)
        && address.tls_port == or(config.cluster_announce_tls_port, config.tls_port);
    let listens_on = |ip: IpAddr| {
        // A wildcard or a name may stand for any local address.
        let mut bound = config.bind.iter().map(|host| host.trim_start_matches('-').parse::<IpAddr>().ok());
        is_local_ip(ip) && bound.any(|own| own.is_none_or(|own| own == ip || own.is_unspecified()))
    };
    match config.cluster_announce_ip.as_str() {
        "" => has_ports && address.host.parse().is_ok_and(listens_on),
        announced => has_ports && address.host == announced,
    }
}

fn my_client_address(config: &Config, default_host: &str) -> ClientAddress {
    let or_default = |host: &str| if host.is_empty() { default_host } else { host }.to_owned();
    ClientAddress {
        ipv4: or_default(&config.cluster_announce_client_ipv4),
        ipv6: or_default(&config.cluster_announce_client_ipv6),
        port: config.cluster_announce_client_port,
        tls_port: config.cluster_announce_client_tls_port,
        service: PortPair { plain: config.service_port, tls: config.service_tls_port },
        sentinel: PortPair { plain: config.sentinel_port, tls: config.sentinel_tls_port },
    }
}

/// The address of a node in the replies on one connection.
pub(crate) struct ShownAddress<'a> {
    pub ip: &'a str,
    /// Empty if the node announces none.
    pub hostname: &'a str,
    pub port: u16,
}

impl<'a> ShownAddress<'a> {
    pub(crate) fn for_client(node: &'a ClusterNode, conn: &ConnInfo) -> ShownAddress<'a> {
        let is_ipv6 = conn.addr.starts_with('[');
        let (ip, port) = (node.client_host(is_ipv6), node.client_port(conn.is_tls));
        ShownAddress { ip, hostname: &node.address.hostname, port }
    }

    /// Ignores the `cluster-announce-client-*` options.
    pub(crate) fn internal(node: &'a ClusterNode, conn: &ConnInfo) -> ShownAddress<'a> {
        let address = &node.address;
        ShownAddress { ip: &address.host, hostname: &address.hostname, port: address.port_for(conn.is_tls) }
    }

    /// Like [`ShownAddress::endpoint`], for a client without cluster support, which needs a real host.
    pub(crate) fn host(&self, preferred: EndpointType) -> &'a str {
        if preferred == EndpointType::Hostname && !self.hostname.is_empty() { self.hostname } else { self.ip }
    }

    /// Returns the host that `cluster-preferred-endpoint-type` selects.
    pub(crate) fn endpoint(&self, config: &Config) -> &'a str {
        match config.cluster_preferred_endpoint_type {
            EndpointType::Ip => self.ip,
            EndpointType::Hostname if self.hostname.is_empty() => "?",
            EndpointType::Hostname => self.hostname,
            EndpointType::UnknownEndpoint => "",
        }
    }
}

impl ClusterState {
    /// Proposes a topology update if this node's address, zone or `cluster-replica-no-failover` has changed.
    pub(crate) fn announce(&mut self, ctx: &ClusterCtx<'_>) {
        self.announce_at(ctx, None);
    }

    /// Like [`ClusterState::announce`], but announces `observed_host`, the host at which other nodes have
    /// reached this node. If `cluster-announce-ip` is set, `observed_host` is ignored.
    pub(crate) fn announce_at(&mut self, ctx: &ClusterCtx<'_>, observed_host: Option<String>) {
        let (mut address, zone) = (my_address(ctx), zone(ctx.config));
        let Some(myself) = self.topology().nodes.get(self.my_id()) else { return };
        if address.host.is_empty() {
            // No IP address is configured, so use the one that other nodes observed.
            address.host = observed_host.unwrap_or_else(|| myself.address.host.clone());
        }
        // After a reset, only clients get the former host. The next cluster may be on another network.
        let default_host = if address.host.is_empty() { self.last_host() } else { "" };
        let client_address = my_client_address(ctx.config, default_host);
        self.announce_address(address, ctx.config.cluster_replica_no_failover);
        self.announce_client_address(client_address);
        self.announce_zone(zone);
    }

    /// Announces `host`, unless the topology already has a host for this node.
    pub(crate) fn announce_first_host(&mut self, ctx: &ClusterCtx<'_>, host: String) {
        let myself = self.topology().nodes.get(self.my_id());
        if myself.is_some_and(|myself| myself.address.host.is_empty()) {
            self.announce_at(ctx, Some(host));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_address_needs_the_host_and_the_ports() {
        let is_own = |config: &Config, host: &str, port| {
            is_own_address(config, &NodeAddress { host: host.to_owned(), port, ..NodeAddress::default() })
        };
        let anywhere = Config { port: 7000, ..Config::default() };
        assert!(is_own(&anywhere, "127.0.0.2", 7000));
        // This range is reserved for documentation.
        assert!(!is_own(&anywhere, "127.0.0.2", 7001) && !is_own(&anywhere, "192.0.2.1", 7000));
        assert!(!is_own(&Config { tls_port: 7100, ..anywhere.clone() }, "127.0.0.2", 7000));

        let bound = Config { bind: vec!["127.0.0.1".to_owned(), "-::1".to_owned()], ..anywhere.clone() };
        assert!(is_own(&bound, "127.0.0.1", 7000) && !is_own(&bound, "127.0.0.2", 7000));

        let announced =
            Config { cluster_announce_ip: "192.0.2.1".to_owned(), cluster_announce_port: 80, ..anywhere };
        assert!(is_own(&announced, "192.0.2.1", 80));
        assert!(!is_own(&announced, "192.0.2.1", 7000) && !is_own(&announced, "127.0.0.1", 80));
    }
}
