//! Blocking outgoing connections with a timeout on each operation. MIGRATE uses them on the main thread, and
//! the cluster uses them on helper threads.

use super::resolver::connect_to_any;
use crate::environment::migrate_conn::MigrateTransport;
use aikv_sys::log;
use aikv_tls::{TlsContext, TlsStream, describe_error};
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

/// Connects to a hostname or an IPv4 or IPv6 address, trying each resolved address in turn. Uses TLS if `tls`
/// is given. `timeout` applies to each connect but, as in Redis, not to the DNS lookup.
///
/// # Errors
/// Returns the error of the last attempt, which has the kind `TimedOut` if the timeout has expired.
pub fn dial(
    host: &str,
    port: u16,
    timeout: Duration,
    tls: Option<&TlsContext>,
) -> io::Result<Box<dyn MigrateTransport>> {
    dial_from("", host, port, timeout, tls)
}

/// Like [`dial`] with TLS, but asks for and verifies the certificate of `name` instead of that of `host`.
///
/// # Errors
/// Returns the error of the connection or of the handshake.
pub fn dial_with_name(
    host: &str,
    port: u16,
    timeout: Duration,
    tls: &TlsContext,
    name: &str,
) -> io::Result<Box<dyn MigrateTransport>> {
    let mut conn = BlockingSocketConn::connect("", host, port, timeout)?;
    conn.start_tls(tls, name, timeout)?;
    Ok(Box::new(conn))
}

/// Like [`dial`], from the source address `from`, which may be empty.
pub(super) fn dial_from(
    from: &str,
    host: &str,
    port: u16,
    timeout: Duration,
    tls: Option<&TlsContext>,
) -> io::Result<Box<dyn MigrateTransport>> {
    let mut conn = BlockingSocketConn::connect(from, host, port, timeout)?;
    if let Some(context) = tls {
        conn.start_tls(context, host, timeout)?;
    }
    Ok(Box::new(conn))
}

/// A blocking socket and the timeouts currently set on it.
struct BlockingSocketConn {
    stream: Stream,
    read_timeout: Option<Duration>,
    write_timeout: Option<Duration>,
}

enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    fn socket(&self) -> &TcpStream {
        match self {
            Stream::Plain(socket) => socket,
            Stream::Tls(tls) => tls.stream(),
        }
    }
}

impl BlockingSocketConn {
    fn connect(from: &str, host: &str, port: u16, timeout: Duration) -> io::Result<BlockingSocketConn> {
        let stream = connect_to_any((host, port).to_socket_addrs()?, from, timeout)?;
        stream.set_nodelay(true)?;
        Ok(BlockingSocketConn { stream: Stream::Plain(stream), read_timeout: None, write_timeout: None })
    }

    /// Performs the TLS handshake. `timeout` applies to each read and write.
    fn start_tls(&mut self, context: &TlsContext, host: &str, timeout: Duration) -> io::Result<()> {
        let socket = self.stream.socket().try_clone()?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        self.read_timeout = Some(timeout);
        self.write_timeout = Some(timeout);
        let mut tls = TlsStream::connect(socket, context, host)?;
        match tls.handshake() {
            Ok(true) => {}
            Ok(false) => return Err(io::ErrorKind::TimedOut.into()),
            Err(error) => {
                log::warn!("TLS handshake with {host} failed: {}", describe_error(&error));
                return Err(error);
            }
        }
        self.stream = Stream::Tls(Box::new(tls));
        Ok(())
    }
}

impl MigrateTransport for BlockingSocketConn {
    fn send(&mut self, mut bytes: &[u8], idle: Duration) -> io::Result<()> {
        if self.write_timeout != Some(idle) {
            self.stream.socket().set_write_timeout(Some(idle))?;
            self.write_timeout = Some(idle);
        }
        while !bytes.is_empty() {
            let written = match &mut self.stream {
                Stream::Plain(socket) => socket.write(bytes),
                Stream::Tls(tls) => tls.write(bytes),
            };
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => bytes = &bytes[n..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(map_timeout(error)),
            }
        }
        Ok(())
    }

    fn receive(&mut self, buf: &mut [u8], idle: Duration) -> io::Result<usize> {
        if self.read_timeout != Some(idle) {
            self.stream.socket().set_read_timeout(Some(idle))?;
            self.read_timeout = Some(idle);
        }
        loop {
            let read = match &mut self.stream {
                Stream::Plain(socket) => socket.read(buf),
                Stream::Tls(tls) => tls.read(buf),
            };
            match read {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result.map_err(map_timeout),
            }
        }
    }
}

/// Converts `WouldBlock`, which is how the kernel reports a socket timeout, to `TimedOut`.
fn map_timeout(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::WouldBlock { io::ErrorKind::TimedOut.into() } else { error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    const SHORT: Duration = Duration::from_millis(30);
    const LONG: Duration = Duration::from_secs(30);

    #[test]
    fn dial_by_name_or_address_exchanges_bytes() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        for host in ["127.0.0.1", "localhost"] {
            let mut conn = dial(host, port, LONG, None).unwrap();
            let (mut peer, _) = listener.accept().unwrap();
            conn.send(b"ping", LONG).unwrap();
            let mut buf = [0; 8];
            peer.read_exact(&mut buf[..4]).unwrap();
            peer.write_all(b"pong").unwrap();
            assert_eq!((conn.receive(&mut buf, LONG).unwrap(), &buf[..4]), (4, &b"pong"[..]));
            assert_eq!(conn.receive(&mut buf, SHORT).unwrap_err().kind(), io::ErrorKind::TimedOut);
            drop(peer);
            assert_eq!(conn.receive(&mut buf, LONG).unwrap(), 0);
        }
        assert!(dial("", port, LONG, None).is_err());
        drop(listener);
        assert_eq!(
            dial("127.0.0.1", port, LONG, None).err().unwrap().kind(),
            io::ErrorKind::ConnectionRefused
        );
    }

    #[test]
    #[ignore = "needs ipv6"]
    fn dial_accepts_an_ipv6_address() {
        let listener = TcpListener::bind(("::1", 0)).unwrap();
        assert!(dial("::1", listener.local_addr().unwrap().port(), LONG, None).is_ok());
    }

    #[test]
    fn send_times_out_if_peer_does_not_read() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let mut conn = dial("127.0.0.1", listener.local_addr().unwrap().port(), LONG, None).unwrap();
        let payload = vec![0; 64 << 20];
        assert_eq!(conn.send(&payload, SHORT).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
