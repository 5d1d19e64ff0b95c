//! Listening sockets: TCP on each configured address, and a Unix socket.

use super::FIRST_LISTENER_TOKEN;
use super::stream::Stream;
use aikv_clients::client::{ConnInfo, PortKind};
use aikv_config::Config;
use aikv_sys::file::{Capability, error_at, socket_mode};
use aikv_sys::process;
use mio::net::{TcpListener, UnixListener};
use mio::{Interest, Registry, Token};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

enum Listener {
    Tcp { socket: TcpListener, address: SocketAddr, is_tls: bool },
    Unix(UnixListener, PathBuf),
}

/// The server's TCP, TLS and Unix listening sockets.
pub(super) struct Listeners {
    first_token: usize,
    /// Listener `i` has token `first_token + i`, so its index must not change while it is
    /// registered.
    list: Vec<Option<Listener>>,
}

impl Default for Listeners {
    fn default() -> Listeners {
        Listeners::starting_at(FIRST_LISTENER_TOKEN)
    }
}

impl Listeners {
    pub(super) fn starting_at(first_token: usize) -> Listeners {
        Listeners { first_token, list: Vec::new() }
    }

    /// Binds all configured addresses. An address with a leading `-` is skipped if this machine does not have
    /// it.
    pub(super) fn bind(&mut self, config: &Config, registry: &Registry) -> io::Result<()> {
        self.bind_tcp(config, registry)?;
        if !config.unixsocket.is_empty() {
            let path = Path::new(&config.unixsocket);
            let listener = bind_unix(path, config).map_err(|e| with_address(&config.unixsocket, &e))?;
            self.add(Listener::Unix(listener, path.to_path_buf()), registry)?;
        }
        Ok(())
    }

    fn bind_tcp(&mut self, config: &Config, registry: &Registry) -> io::Result<()> {
        let wanted = bind_addresses(config)?;
        if wanted.is_empty() {
            return Ok(());
        }
        for BindAddress { address, optional, is_tls } in wanted {
            if self.addresses_of(is_tls).contains(&address) {
                continue;
            }
            match open_tcp(address, config.tcp_backlog) {
                Ok(listener) => {
                    let socket = TcpListener::from_std(listener);
                    self.add(Listener::Tcp { socket, address, is_tls }, registry)?
                }
                Err(error) if optional && is_missing_address(&error) => {}
                Err(error) => return Err(with_address(&address.to_string(), &error)),
            }
        }
        if self.list.is_empty() && !config.bind.is_empty() {
            return Err(io::Error::other("no configured address could be bound"));
        }
        Ok(())
    }

    /// Binds the configured addresses, reusing the sockets from `old` whose address is unchanged.
    pub(crate) fn rebind(
        &mut self,
        old: &mut Listeners,
        config: &Config,
        registry: &Registry,
    ) -> io::Result<()> {
        let wanted = bind_addresses(config);
        let is_unchanged = |at: SocketAddr, tls: bool| {
            wanted.as_ref().is_ok_and(|all| all.iter().any(|w| (w.address, w.is_tls) == (at, tls)))
        };
        // Close obsolete TCP sockets first, because they may conflict with the new ones. Do not close a
        // socket whose address is unchanged, because clients may be connecting to it.
        let mut kept = Vec::new();
        for mut listener in std::mem::take(&mut old.list).into_iter().flatten() {
            match &mut listener {
                Listener::Tcp { socket, address, is_tls } => {
                    registry.deregister(socket)?;
                    if !is_unchanged(*address, *is_tls) {
                        continue;
                    }
                }
                Listener::Unix(socket, _) => registry.deregister(socket)?,
            }
            kept.push(listener);
        }
        for listener in kept {
            self.add(listener, registry)?;
        }
        self.bind_tcp(config, registry)
    }

    /// Returns the bound TCP addresses, both plaintext and TLS.
    pub(crate) fn tcp_addresses(&self) -> Vec<SocketAddr> {
        [false, true].into_iter().flat_map(|is_tls| self.addresses_of(is_tls)).collect()
    }

    fn addresses_of(&self, tls: bool) -> Vec<SocketAddr> {
        let tcp = |listener: &Listener| match listener {
            Listener::Tcp { address, is_tls, .. } if *is_tls == tls => Some(*address),
            _ => None,
        };
        self.list.iter().flatten().filter_map(tcp).collect()
    }

    pub(super) fn count(&self) -> usize {
        self.list.len()
    }

    /// Returns true if listener `i` accepts TLS connections.
    pub(crate) fn is_tls(&self, i: usize) -> bool {
        matches!(self.list.get(i), Some(Some(Listener::Tcp { is_tls: true, .. })))
    }

    fn add(&mut self, mut listener: Listener, registry: &Registry) -> io::Result<()> {
        let token = Token(self.first_token + self.list.len());
        match &mut listener {
            Listener::Tcp { socket, .. } => registry.register(socket, token, Interest::READABLE)?,
            Listener::Unix(unix, _) => registry.register(unix, token, Interest::READABLE)?,
        }
        self.list.push(Some(listener));
        Ok(())
    }

    /// Calls `accept` once on listener `i`. A listener that has been closed has no connections.
    pub(super) fn accept(&self, i: usize) -> io::Result<(Stream, ConnInfo)> {
        match self.list.get(i).and_then(Option::as_ref).ok_or(io::ErrorKind::WouldBlock)? {
            Listener::Tcp { socket, is_tls, .. } => {
                socket.accept().map(|(stream, address)| accepted_tcp(stream, address, *is_tls))
            }
            Listener::Unix(unix, path) => unix.accept().map(|(stream, _)| accepted_unix(stream, path)),
        }
    }

    /// Returns the listening addresses, formatted for the server log.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let show = |listener: &Listener| match listener {
            Listener::Tcp { address, is_tls: true, .. } => format!("{address} (TLS)"),
            Listener::Tcp { address, .. } => address.to_string(),
            Listener::Unix(_, path) => path.display().to_string(),
        };
        self.list.iter().flatten().map(show).collect()
    }

    /// Returns the values of the `listenerN` fields of INFO.
    pub(crate) fn descriptions(&self) -> Vec<String> {
        let describe = |name: &str, addresses: Vec<SocketAddr>| {
            let binds: Vec<String> = addresses.iter().map(|a| format!("bind={}", a.ip())).collect();
            let port = addresses.first()?.port();
            Some(format!("name={name},{},port={port}", binds.join(",")))
        };
        let mut out = Vec::from_iter(describe("tcp", self.addresses_of(false)));
        for listener in self.list.iter().flatten() {
            if let Listener::Unix(_, path) = listener {
                out.push(format!("name=unix,bind={}", path.display()));
            }
        }
        out.extend(describe("tls", self.addresses_of(true)));
        out
    }

    /// Removes the files of Unix sockets.
    pub(crate) fn remove_socket_files(&self) {
        for listener in self.list.iter().flatten() {
            if let Listener::Unix(_, path) = listener {
                let _gone_already = std::fs::remove_file(path);
            }
        }
    }
}

/// Checks that the configured TCP addresses can be bound, without keeping the sockets. A conflict with one of
/// the server's own `bound` addresses is not an error.
pub(crate) fn probe(config: &Config, bound: &[SocketAddr]) -> io::Result<()> {
    for BindAddress { address, optional, .. } in bind_addresses(config)? {
        let overlaps = |other: &SocketAddr| {
            let is_wildcard = other.ip().is_unspecified() || address.ip().is_unspecified();
            other.port() == address.port() && (is_wildcard || other.ip() == address.ip())
        };
        match open_tcp(address, config.tcp_backlog) {
            Err(error) if optional && is_missing_address(&error) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && bound.iter().any(overlaps) => {}
            Err(error) => return Err(with_address(&address.to_string(), &error)),
            Ok(_) => {}
        }
    }
    Ok(())
}

/// An address to listen on.
struct BindAddress {
    address: SocketAddr,
    /// True if the address had a leading `-` and may be missing on this machine.
    optional: bool,
    is_tls: bool,
}

/// Resolves the `bind` addresses for both `port` and `tls-port`.
///
/// # Errors
/// Fails if the two ports are equal or a mandatory address cannot be resolved.
fn bind_addresses(config: &Config) -> io::Result<Vec<BindAddress>> {
    if config.port > 0 && config.port == config.tls_port {
        return Err(io::Error::other(format!(
            "port and tls-port are both {}: change one of them, or set it to 0",
            config.port
        )));
    }
    let mut out = Vec::new();
    for (port, is_tls) in [(config.port, false), (config.tls_port, true)] {
        for bind in config.bind.iter().filter(|_| port > 0) {
            let (name, optional) = match bind.strip_prefix('-') {
                Some(name) => (name, true),
                None => (bind.as_str(), false),
            };
            match resolve_bind_address(name, port) {
                Ok(address) => out.push(BindAddress { address, optional, is_tls }),
                Err(_) if optional => {}
                Err(error) => return Err(with_address(name, &error)),
            }
        }
    }
    Ok(out)
}

/// Resolves one `bind` entry. As in Redis, a name stands for its IPv4 address if it has one, because that is
/// where most clients connect.
pub(super) fn resolve_bind_address(name: &str, port: u16) -> io::Result<SocketAddr> {
    match name {
        "*" => Ok((Ipv4Addr::UNSPECIFIED, port).into()),
        "::*" => Ok((Ipv6Addr::UNSPECIFIED, port).into()),
        _ => prefer_ipv4((name, port).to_socket_addrs()?),
    }
}

fn prefer_ipv4(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<SocketAddr> {
    addresses.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| io::ErrorKind::AddrNotAvailable.into())
}

pub(super) fn open_tcp(address: SocketAddr, backlog: u32) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    bind_and_listen(socket, address, backlog)
}

/// Like [`open_tcp`], but the address `::` covers both IP versions, or only IPv4 on a kernel without IPv6.
pub(super) fn open_dual_stack(address: SocketAddr, backlog: u32) -> io::Result<std::net::TcpListener> {
    if address.ip() != Ipv6Addr::UNSPECIFIED {
        return open_tcp(address, backlog);
    }
    let both = Socket::new(Domain::IPV6, Type::STREAM, Some(Protocol::TCP)).and_then(|socket| {
        socket.set_only_v6(false)?;
        bind_and_listen(socket, address, backlog)
    });
    match both {
        Err(error) if is_missing_address(&error) => {
            open_tcp((Ipv4Addr::UNSPECIFIED, address.port()).into(), backlog)
        }
        result => result,
    }
}

fn bind_and_listen(socket: Socket, address: SocketAddr, backlog: u32) -> io::Result<std::net::TcpListener> {
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(listen(socket, backlog)?.into())
}

fn listen(socket: Socket, backlog: u32) -> io::Result<Socket> {
    socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Binds a Unix socket. Replaces a stale socket file, but fails if the existing socket still accepts
/// connections.
fn bind_unix(path: &Path, config: &Config) -> io::Result<UnixListener> {
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    if aikv_sys::file::exists(path)? {
        std::fs::remove_file(path)?;
    }
    // A connection that was made before the mode was set would outlast it (CVE-2023-45145). The kernel caps
    // the backlog.
    let socket = listen(create_socket_file(path, config)?, u32::MAX)?;
    Ok(UnixListener::from_std(OwnedFd::from(socket).into()))
}

/// Returns a socket whose file has its group and mode, and that accepts no connection yet.
fn create_socket_file(path: &Path, config: &Config) -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    process::set_file_group(path, &config.unixsocketgroup)?;
    if let Some(mode) = Some(config.unixsocketperm).filter(|mode| *mode != 0).or_else(socket_mode)
        && let Err(error) = std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
    {
        Capability::Modes.warn_missing(error_at("chmod", path)(error));
    }
    Ok(socket)
}

fn accepted_tcp(stream: mio::net::TcpStream, address: SocketAddr, is_tls: bool) -> (Stream, ConnInfo) {
    let local = stream.local_addr().map(|a| a.to_string()).unwrap_or_default();
    let is_local = match address.ip() {
        IpAddr::V4(ip) => ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_loopback(),
    };
    let conn_info = ConnInfo {
        addr: address.to_string(),
        laddr: local,
        fd: stream.as_raw_fd(),
        is_unix: false,
        is_tls,
        is_local,
        port: PortKind::Node,
    };
    (Stream::Tcp(stream), conn_info)
}

fn accepted_unix(stream: mio::net::UnixStream, path: &Path) -> (Stream, ConnInfo) {
    let addr = format!("{}:0", path.display());
    let (fd, laddr) = (stream.as_raw_fd(), addr.clone());
    let conn_info = ConnInfo { addr, laddr, fd, is_unix: true, is_local: true, ..ConnInfo::default() };
    (Stream::Unix(stream), conn_info)
}

fn is_missing_address(error: &io::Error) -> bool {
    const MISSING: [i32; 3] = [libc::EADDRNOTAVAIL, libc::EAFNOSUPPORT, libc::EPROTONOSUPPORT];
    error.raw_os_error().is_some_and(|code| MISSING.contains(&code))
}

/// Prefixes the error with the address and removes the `(os error N)` suffix.
fn with_address(address: &str, error: &io::Error) -> io::Error {
    let text = error.to_string();
    let message = text.split(" (os error").next().unwrap_or(&text);
    io::Error::new(error.kind(), format!("{address}: {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::config_with;

    #[test]
    fn name_stands_for_its_ipv4_address_if_it_has_one() {
        let choose =
            |all: &[&str]| prefer_ipv4(all.iter().map(|it| it.parse().unwrap())).unwrap().to_string();
        assert_eq!(choose(&["[::1]:1", "10.0.0.1:1", "10.0.0.2:1"]), "10.0.0.1:1");
        assert_eq!(choose(&["[::1]:1", "[::2]:1"]), "[::1]:1");
    }

    #[test]
    #[ignore = "needs ipv6"]
    fn dual_stack_listener_accepts_both_ip_versions() {
        let listener = open_dual_stack("[::]:0".parse().unwrap(), 8).unwrap();
        for host in ["127.0.0.1", "::1"] {
            std::net::TcpStream::connect((host, listener.local_addr().unwrap().port())).expect(host);
        }
    }

    #[test]
    fn unix_socket_gets_its_mode_before_it_accepts_connections() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let _socket = create_socket_file(&path, &config_with(&[("unixsocketperm", "700")])).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        let error = std::os::unix::net::UnixStream::connect(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn unix_socket_is_replaced_only_if_nothing_listens_on_it() {
        let (dir, config) = (tempfile::tempdir().unwrap(), Config::default());
        let path = dir.path().join("socket");
        drop(create_socket_file(&path, &config).unwrap());
        let _first = bind_unix(&path, &config).unwrap();
        assert_eq!(bind_unix(&path, &config).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
