//! Input from clients that have not authenticated must not evict the keys of a full cache.

use crate::tls::{TlsServer, certificate_dir, client_context, handshake, start_tls};
use aikv_testkit::{Client, wait_until};
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;

const STRANGERS: usize = 200;
/// Far less than the strangers send.
const SPARE_BYTES: usize = 1 << 20;

/// A server with a password and some keys, and a client that has logged in.
struct Cache {
    server: TlsServer,
    admin: Client,
}

impl Cache {
    fn start(dir: &Path, io_threads: &str) -> Cache {
        let server = start_tls(dir, &["--io-threads", io_threads, "--maxmemory-policy", "allkeys-lru"]);
        let mut admin = server.process.connect();
        for line in ["CONFIG SET requirepass secret", "AUTH secret"] {
            assert_eq!(admin.inline(line), "+OK");
        }
        let fill = b"for i = 1, 10000 do redis.call('SET', i, string.rep('x', 1000)) end";
        admin.call(&[b"EVAL", fill, b"0"]);
        Cache { server, admin }
    }

    fn number(&mut self, field: &str) -> usize {
        self.admin.info(field).parse().unwrap()
    }

    /// Leaves only [`SPARE_BYTES`] free. Each stranger then sends `input`, and all of it arrives at once.
    fn flood(&mut self, strangers: &mut [TcpStream], input: &[u8]) {
        wait_until("the connections", || self.number("connected_clients") > STRANGERS);
        let counted_bytes = self.number("used_memory") - self.number("mem_not_counted_for_evict");
        assert_eq!(
            self.admin.inline(&format!("CONFIG SET maxmemory {}", counted_bytes + SPARE_BYTES)),
            "+OK"
        );
        self.server.process.signal(libc::SIGSTOP);
        for stranger in strangers {
            stranger.write_all(input).unwrap();
        }
        self.server.process.signal(libc::SIGCONT);
    }

    /// Writes until the INFO field has reached `goal`. Each write would evict if the input counted.
    fn assert_no_eviction_until(&mut self, field: &str, goal: usize) {
        wait_until(field, || {
            let has_arrived = self.number(field) >= goal;
            assert_eq!(self.admin.inline("SET key value"), "+OK");
            assert_eq!(self.number("evicted_keys"), 0);
            has_arrived
        });
    }
}

#[test]
fn partial_tls_records_evict_no_keys() {
    let (dir, _) = certificate_dir();
    let context = client_context(dir.path(), "ca", "client");
    // The header announces 16 KiB of application data.
    let record = [&[23, 3, 3, 0x40, 0][..], &[0; 16_000]].concat();
    for io_threads in ["1", "3"] {
        let mut cache = Cache::start(dir.path(), io_threads);
        let connect = |_| {
            let mut client = handshake(cache.server.tls_port, &context, "localhost").unwrap();
            assert!(client.inline("PING").starts_with("-NOAUTH"));
            client.into_stream().0.stream().try_clone().unwrap()
        };
        let mut strangers = Vec::from_iter((0..STRANGERS).map(connect));
        let used_bytes = cache.number("used_memory");
        cache.flood(&mut strangers, &record);
        cache.assert_no_eviction_until("used_memory", used_bytes + STRANGERS * record.len() * 3 / 4);
    }
}

#[test]
fn pipelines_that_wait_for_their_turn_evict_no_keys() {
    // A small reply buffer counts, as in Redis, and grows while an I/O thread lags. The requests are few, so
    // that even all their replies fit in the spare memory.
    const REQUESTS: usize = 20;
    let (dir, _) = certificate_dir();
    let pipeline = format!("GET {}\r\n", "k".repeat(1500)).repeat(REQUESTS);
    for io_threads in ["1", "3"] {
        let mut cache = Cache::start(dir.path(), io_threads);
        let connect = |_| cache.server.process.connect().into_stream();
        let mut strangers = Vec::from_iter((0..STRANGERS).map(connect));
        cache.flood(&mut strangers, pipeline.as_bytes());
        cache.assert_no_eviction_until("total_error_replies", STRANGERS * REQUESTS);
    }
}
