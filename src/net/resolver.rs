//! Resolves hostnames for outgoing connections. A lookup can be slow, so it runs on its own thread instead of
//! blocking the event loop. IP addresses are handled inline.

use crate::environment::RemoteAddress;
use aikv_db::client_id::ClientIndex;
use aikv_sys::background;
use mio::Waker;
use mio::net::TcpStream;
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// The time that one address of a name gets before the next is tried. It allows for three lost SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of resolving an address and starting to connect to it.
pub(super) struct Resolved {
    /// Index of the client that the connection is for.
    pub index: ClientIndex,
    /// The TLS server name, or `None` for a plaintext connection.
    pub tls: Option<String>,
    /// The socket, whose non-blocking connect may be in progress.
    pub result: io::Result<TcpStream>,
}

/// Runs DNS lookups in the background and wakes the event loop with their results.
pub(super) struct Resolver {
    sender: Sender<Resolved>,
    receiver: Receiver<Resolved>,
    waker: Arc<Waker>,
}

impl Resolver {
    pub(super) fn new(waker: Arc<Waker>) -> Resolver {
        let (sender, receiver) = channel();
        Resolver { sender, receiver, waker }
    }

    /// Starts connecting a client to `address`. Returns the result at once for an IP address. For a hostname,
    /// returns `None` and delivers the result through [`Resolver::take_resolved`].
    pub(crate) fn resolve(&self, index: ClientIndex, address: RemoteAddress) -> Option<Resolved> {
        let host = address.host.trim_matches(['[', ']']);
        let tls = address.tls.then(|| host.to_owned());
        if let Ok(ip) = host.parse::<IpAddr>() {
            let result = start_connect(SocketAddr::new(ip, address.port), &address.source_addr);
            return Some(Resolved { index, tls, result });
        }
        let (sender, waker) = (self.sender.clone(), Arc::clone(&self.waker));
        let work = move || {
            let stream = (address.host.as_str(), address.port)
                .to_socket_addrs()
                .and_then(|all| connect_to_any(all, &address.source_addr, CONNECT_TIMEOUT));
            let result = stream.and_then(|it| it.set_nonblocking(true).map(|()| TcpStream::from_std(it)));
            // Both calls fail only if the event loop has exited.
            let _gone = sender.send(Resolved { index, tls, result });
            let _gone = waker.wake();
        };
        let started = background::spawn_thread("aikv-names", work);
        started.err().map(|error| Resolved { index, tls: None, result: Err(error) })
    }

    /// Returns the lookups that have finished since the last call.
    pub(crate) fn take_resolved(&self) -> Vec<Resolved> {
        self.receiver.try_iter().collect()
    }
}

/// Connects to the first of `addresses` that accepts. Blocks for up to `timeout` for each of them.
///
/// # Errors
/// Returns the error of the last attempt.
pub(super) fn connect_to_any(
    addresses: impl IntoIterator<Item = SocketAddr>,
    from: &str,
    timeout: Duration,
) -> io::Result<std::net::TcpStream> {
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    for to in addresses {
        match open_socket(to, from)
            .and_then(|socket| socket.connect_timeout(&to.into(), timeout).map(|()| socket))
        {
            Ok(socket) => return Ok(socket.into()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Returns a socket that can connect to `to`. If `from` is a valid IP address, it is the source address.
fn open_socket(to: SocketAddr, from: &str) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, Some(Protocol::TCP))?;
    if let Ok(from) = from.parse::<IpAddr>() {
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::new(from, 0).into())?;
    }
    Ok(socket)
}

/// Starts a non-blocking connect to `to`, from the source address `from`, which may be empty.
pub(super) fn start_connect(to: SocketAddr, from: &str) -> io::Result<TcpStream> {
    let socket = open_socket(to, from)?;
    socket.set_nonblocking(true)?;
    match socket.connect(&to.into()) {
        Ok(()) => {}
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => {}
        Err(error) => return Err(error),
    }
    Ok(TcpStream::from_std(socket.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_address_is_tried_after_a_failure() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 1], 1));
        let stream = connect_to_any([closed, open], "127.0.0.1", CONNECT_TIMEOUT).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
        assert!(connect_to_any([closed], "", CONNECT_TIMEOUT).is_err());
    }
}
