//! Blocking connections to other servers, and the cache in which MIGRATE keeps them. The network layer, or a
//! test, supplies the [`Dial`] function that opens them.

use aikv_sys::clock::MonoMs;
use aikv_tls::TlsContext;
use std::collections::HashMap;
use std::io;
use std::time::Duration;

/// Connects to a host (name or IP address) and port with a timeout. Uses TLS if a context is passed.
pub(crate) type Dial = fn(&str, u16, Duration, Option<&TlsContext>) -> io::Result<Box<dyn MigrateTransport>>;

/// A blocking byte stream. A call fails with `TimedOut` if it makes no progress for the `idle` duration.
pub trait MigrateTransport: Send {
    /// Sends all bytes.
    ///
    /// # Errors
    /// Fails on a timeout or a broken connection.
    fn send(&mut self, bytes: &[u8], idle: Duration) -> io::Result<()>;
    /// Receives some bytes. Returns 0 at end of stream.
    ///
    /// # Errors
    /// Fails on a timeout or a broken connection.
    fn receive(&mut self, buf: &mut [u8], idle: Duration) -> io::Result<usize>;
}

/// The default [`Dial`], which always fails.
pub(crate) fn no_network(
    _: &str,
    _: u16,
    _: Duration,
    _: Option<&TlsContext>,
) -> io::Result<Box<dyn MigrateTransport>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Maximum number of cached connections, as in Redis.
const CACHE_MAX_CONNS: usize = 64;
/// Idle time after which a cached connection is closed, as in Redis.
const CACHE_IDLE_TIMEOUT_MS: u64 = 10_000;
/// Longer reply lines are truncated to this many bytes, as in Redis.
const LINE_MAX: usize = 1023;
/// A reply line that exceeds this many bytes is a protocol error.
const LINE_LIMIT: usize = 64 * 1024;
/// Maximum number of reads per line. The limit is needed because each read can block the whole server until
/// MIGRATE's timeout expires.
const LINE_MAX_READS: usize = 16;
/// Size of one read.
const READ_BYTES: usize = 4096;

/// The key of the connection cache.
///
/// The cache key includes the credentials, so that a MIGRATE without credentials cannot reuse a connection
/// that another client authenticated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct MigrateDestination {
    /// The host, exactly as passed to MIGRATE.
    pub host: Vec<u8>,
    /// The port, exactly as passed to MIGRATE.
    pub port: Vec<u8>,
    /// The arguments of AUTH: none, a password, or a user name and a password.
    pub login: Vec<Vec<u8>>,
}

/// A connection to a MIGRATE target.
pub struct MigrateConn {
    transport: Box<dyn MigrateTransport>,
    /// The database selected on the target, if known.
    pub selected_db: Option<i64>,
    /// Set after an error. A broken connection is not cached.
    pub broken: bool,
    last_used: MonoMs,
    input: Vec<u8>,
    /// Number of bytes of `input` already consumed.
    consumed: usize,
}

impl MigrateConn {
    pub fn new(transport: Box<dyn MigrateTransport>) -> MigrateConn {
        MigrateConn {
            transport,
            selected_db: None,
            broken: false,
            last_used: MonoMs::default(),
            input: Vec::new(),
            consumed: 0,
        }
    }

    /// Sends all bytes. An error marks the connection as broken.
    pub fn send(&mut self, bytes: &[u8], idle: Duration) -> io::Result<()> {
        let result = self.transport.send(bytes, idle);
        self.broken |= result.is_err();
        result
    }

    /// Receives one line without its terminator, truncating a long one. An error marks the connection as
    /// broken.
    pub(crate) fn receive_line(&mut self, idle: Duration) -> io::Result<Vec<u8>> {
        let result = self.read_line(idle);
        self.broken |= result.is_err();
        result
    }

    fn read_line(&mut self, idle: Duration) -> io::Result<Vec<u8>> {
        let (mut line, mut length, mut reads) = (Vec::new(), 0, 0);
        while length <= LINE_LIMIT && reads <= LINE_MAX_READS {
            reads += 1;
            let input = &self.input[self.consumed..];
            let end = input.iter().position(|byte| *byte == b'\n');
            let part = &input[..end.unwrap_or(input.len())];
            length += part.len();
            line.extend_from_slice(&part[..part.len().min(LINE_MAX - line.len())]);
            self.consumed += part.len() + usize::from(end.is_some());
            if end.is_some() {
                line.pop_if(|byte| *byte == b'\r');
                return Ok(line);
            }
            self.input.resize(READ_BYTES, 0);
            self.consumed = 0;
            let received = self.transport.receive(&mut self.input, idle);
            self.input.truncate(*received.as_ref().unwrap_or(&0));
            if received? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Err(io::ErrorKind::InvalidData.into())
    }

    /// Returns true if all received bytes were consumed. If bytes are left over, later replies would be
    /// matched to the wrong requests.
    fn is_drained(&self) -> bool {
        self.consumed == self.input.len()
    }
}

/// Idle MIGRATE connections, like `migrate_cached_sockets` in Redis.
#[derive(Default)]
pub struct MigrateConnCache {
    conns: HashMap<MigrateDestination, MigrateConn>,
}

impl MigrateConnCache {
    pub fn len(&self) -> usize {
        self.conns.len()
    }

    pub fn is_empty(&self) -> bool {
        self.conns.is_empty()
    }

    /// Removes and returns the cached connection to a destination.
    pub fn take(&mut self, destination: &MigrateDestination) -> Option<MigrateConn> {
        self.conns.remove(destination)
    }

    /// Caches a connection unless it is broken or has unread data. Evicts the least recently used one if the
    /// cache is full.
    pub(crate) fn put(&mut self, destination: MigrateDestination, mut conn: MigrateConn, now: MonoMs) {
        if conn.broken || !conn.is_drained() {
            return;
        }
        if self.conns.len() >= CACHE_MAX_CONNS
            && let Some(oldest) = self.conns.iter().min_by_key(|(_, cached)| cached.last_used)
        {
            let oldest = oldest.0.clone();
            self.conns.remove(&oldest);
        }
        conn.last_used = now;
        self.conns.insert(destination, conn);
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn close_unused(&mut self, now: MonoMs) {
        self.conns.retain(|_, conn| now.ms_since(conn.last_used) <= CACHE_IDLE_TIMEOUT_MS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Duration = Duration::from_secs(1);

    /// A transport that returns these chunks and then end of stream.
    struct Chunks(Vec<Vec<u8>>);

    impl MigrateTransport for Chunks {
        fn send(&mut self, _: &[u8], _: Duration) -> io::Result<()> {
            Ok(())
        }

        fn receive(&mut self, buf: &mut [u8], _: Duration) -> io::Result<usize> {
            if self.0.is_empty() {
                return Ok(0);
            }
            let chunk = self.0.remove(0);
            buf[..chunk.len()].copy_from_slice(&chunk);
            Ok(chunk.len())
        }
    }

    fn target(chunks: &[&[u8]]) -> MigrateConn {
        MigrateConn::new(Box::new(Chunks(chunks.iter().map(|chunk| chunk.to_vec()).collect())))
    }

    #[test]
    fn lines_are_reassembled_from_any_chunks() {
        let mut split = target(&[b"+O", b"K\r", b"\n-ERR no\r\n+OK\n", b"+half"]);
        assert_eq!(split.receive_line(IDLE).unwrap(), b"+OK");
        assert_eq!(split.receive_line(IDLE).unwrap(), b"-ERR no");
        assert!(!split.is_drained());
        assert_eq!(split.receive_line(IDLE).unwrap(), b"+OK");
        assert!(split.is_drained() && !split.broken);
        assert_eq!(split.receive_line(IDLE).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert!(split.broken);
    }

    #[test]
    fn long_lines_are_truncated_and_endless_lines_fail() {
        let long = [&[b'x'; 3000][..], b"\r\n+next\r\n"].concat();
        let mut truncated = target(&[&long]);
        assert_eq!(truncated.receive_line(IDLE).unwrap(), [b'x'; LINE_MAX]);
        assert_eq!(truncated.receive_line(IDLE).unwrap(), b"+next");
        let mut dripping = target(&[&b"x"[..]; 100]);
        assert_eq!(dripping.receive_line(IDLE).unwrap_err().kind(), io::ErrorKind::InvalidData);
        let mut endless = target(&[&[b'x'; READ_BYTES][..]; 100]);
        assert_eq!(endless.receive_line(IDLE).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn cache_limits_connection_count_and_idle_time() {
        let mut cache = MigrateConnCache::default();
        let at = |i: usize| MigrateDestination {
            port: i.to_string().into_bytes(),
            ..MigrateDestination::default()
        };
        for i in 0..CACHE_MAX_CONNS + 3 {
            cache.put(at(i), target(&[]), MonoMs::from_ms(i as u64));
        }
        assert_eq!(cache.len(), CACHE_MAX_CONNS);
        assert!(cache.take(&at(2)).is_none() && cache.take(&at(3)).is_some());
        cache.close_unused(MonoMs::from_ms(CACHE_IDLE_TIMEOUT_MS + 10));
        assert!(cache.take(&at(9)).is_none() && cache.take(&at(10)).is_some());
        let mut broken = target(&[]);
        broken.broken = true;
        cache.put(at(1), broken, MonoMs::default());
        assert!(cache.take(&at(1)).is_none());
        let login = MigrateDestination { login: vec![b"secret".to_vec()], ..at(20) };
        assert!(cache.take(&login).is_none() && cache.take(&at(20)).is_some());
        cache.close_unused(MonoMs::MAX);
        assert!(cache.is_empty());
    }
}
