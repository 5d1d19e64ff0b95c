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

/// The result of resolving an address and starting to connect to it.
pub(super) struct Resolved {
    /// Index of the client that the connection is for.
    pub index: ClientIndex,
    /// The TLS server name, or `None` for a plaintext connection.
    pub tls: Option<String>,
    /// The socket, with its non-blocking connect in progress.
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
            let addresses = (address.host.as_str(), address.port).to_socket_addrs();
            let first =
                addresses.and_then(|mut all| all.next().ok_or(io::ErrorKind::AddrNotAvailable.into()));
            let result = first.and_then(|to| start_connect(to, &address.source_addr));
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

/// Starts a non-blocking connect to `to`. If `from` is a valid IP address, uses it as the source address.
pub(super) fn start_connect(to: SocketAddr, from: &str) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    if let Ok(from) = from.parse::<IpAddr>() {
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::new(from, 0).into())?;
    }
    match socket.connect(&to.into()) {
        Ok(()) => {}
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => {}
        Err(error) => return Err(error),
    }
    Ok(TcpStream::from_std(socket.into()))
}
