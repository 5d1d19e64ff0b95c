//! Finds free TCP ports for the servers that tests start.

use socket2::{Domain, Socket, Type};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};

/// The first port and the number of ports to use. The range is below the kernel's ephemeral ports (32768 and
/// up, `ip_local_port_range`), so that an outgoing connection cannot take a port between the check and the
/// server's start. Override it with `AIKV_PORTS=first:count` on a shared machine. A full run of the
/// integration tests uses several thousand ports. The range must be large enough not to wrap around, or
/// another test could take the port of a server that is restarting.
const PORTS: (u32, u32) = (11_000, 21_000);

/// Returns a free port, a different one on each call. Each process starts at a different offset in the range.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let range = std::env::var("AIKV_PORTS").ok();
    let range = range.as_deref().and_then(|ports| ports.split_once(':'));
    let (first, count) =
        range.and_then(|(first, count)| Some((first.parse().ok()?, count.parse().ok()?))).unwrap_or(PORTS);
    let start = std::process::id().wrapping_mul(977);
    for _ in 0..count {
        let offset = start.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % count;
        let port = u16::try_from(first + offset).expect("a port");
        if is_free(port) {
            return port;
        }
    }
    panic!("all of {count} ports are in use");
}

/// Checks a port by binding without listening. If another thread is spawning a child process, the child holds
/// a copy of this socket until it calls `exec`. If the socket were listening, that copy would make the
/// server's own bind fail.
pub fn is_free(port: u16) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.set_reuse_address(true).expect("a socket option");
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into()).is_ok()
}
