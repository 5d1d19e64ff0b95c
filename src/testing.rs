//! [`TestServer`], and the internals that the integration tests use, under their usual module paths.
//!
//! This is not a stable API. Everything else is private to the crate, so that the compiler reports dead code.

use crate::server::Server;
use aikv_clients::client::ConnInfo;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use std::error::Error;
use std::ops::{Deref, DerefMut};

/// The time at which the fake clock starts: 2026-01-01T00:00:00Z as Unix time in ms.
pub const START_MS: i64 = 1_767_225_600_000;
/// The seed of the hash functions and of each server's random generator.
pub const SEED: u64 = 7;

/// Returns the default configuration with some options changed. Panics if one is invalid.
pub fn config_with(options: &[(&str, &str)]) -> Config {
    let pairs: Vec<_> = options.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
    let mut config = Config::default();
    config.set(&pairs).expect("the options are valid");
    config
}

/// A [`Server`] without sockets, whose event loop the test runs. The methods fail by panicking. The binary
/// calls none of them, so the linker leaves them out.
pub struct TestServer(Server);

impl TestServer {
    /// Creates a deterministic server without threads, whose fake clock starts at [`START_MS`].
    pub fn new(config: Config) -> TestServer {
        TestServer::try_new(config, Clock::fake(START_MS), SEED, Background::inline()).expect("valid options")
    }

    /// Creates a server from all of its inputs. The first `seed` in a process also seeds the hash functions.
    ///
    /// # Errors
    /// Fails if [`Server::new`] rejects the configuration.
    pub fn try_new(
        config: Config,
        clock: Clock,
        seed: u64,
        background: Background,
    ) -> Result<TestServer, Box<dyn Error>> {
        // KEYS and SCAN return keys in hash order, which must be the same in every run.
        aikv_collections::hash::seed_hashes(seed);
        if !background.pool_host().has_threads() {
            aikv_sys::alloc::ledger::isolate_thread();
        }
        Ok(TestServer(Server::new(config, clock, seed, background)?))
    }

    /// Returns the plain server, for tests that borrow several of its fields at once.
    pub fn into_inner(self) -> Server {
        self.0
    }

    /// Adds a client on the local host.
    pub fn connect(&mut self) -> ClientIndex {
        self.accept(ConnInfo { is_local: true, ..ConnInfo::default() }).expect("the client is accepted")
    }

    /// Appends to a client's input without executing anything.
    pub fn feed(&mut self, client: ClientIndex, bytes: &[u8]) {
        self.clients.get_mut(client).expect("the client exists").query_buf.feed(bytes);
        self.clients.check_query_buffer(client, usize::MAX);
    }

    /// Begins an event-loop iteration and executes one batch of requests. Does not call `before_sleep`.
    pub fn send_raw(&mut self, client: ClientIndex, bytes: &[u8]) {
        self.begin_iteration();
        self.feed(client, bytes);
        self.process_input(client);
    }

    /// Like [`TestServer::send_raw`], for inline requests without the last line ending.
    pub fn send(&mut self, client: ClientIndex, requests: &str) {
        self.send_raw(client, format!("{requests}\r\n").as_bytes());
    }

    /// Removes and returns a client's output, even if it is held for durability.
    pub fn output(&mut self, client: ClientIndex) -> String {
        let bytes = self.clients.get_mut(client).expect("the client exists").reply.take();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Calls [`TestServer::send`] and then [`TestServer::output`].
    pub fn request(&mut self, client: ClientIndex, requests: &str) -> String {
        self.send(client, requests);
        self.output(client)
    }

    /// Sends the requests of a test's setup. Panics if there is no reply, or if any reply is an error.
    #[track_caller]
    pub fn run(&mut self, client: ClientIndex, requests: &str) {
        let output = self.request(client, requests);
        let is_error = |line: &str| matches!(line.as_bytes(), [b'-', b'A'..=b'Z', ..]);
        assert!(!output.is_empty() && !output.lines().any(is_error), "{requests:.300}: {output:.300}");
    }

    /// Advances the fake clock. The server reads the new time in its next iteration.
    pub fn advance_ms(&mut self, ms: u64) {
        self.time.clock.advance(ms * 1_000_000);
    }
}

impl Server {
    /// Completes a `NetOp::Connect` in a test, which starts the handshake with the primary.
    pub fn on_primary_connected(&mut self, link: ClientIndex) {
        self.with_primary_conn(|conn| conn.on_primary_connected(link, ConnInfo::default()));
    }
}

impl Deref for TestServer {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.0
    }
}

impl DerefMut for TestServer {
    fn deref_mut(&mut self) -> &mut Server {
        &mut self.0
    }
}

pub mod net {
    pub use crate::net::{
        ClientSocket, Event, FIRST_LISTENER_TOKEN, Host, Poller, Reactor, Ticker, Wake, Worker,
    };
    pub use crate::server::ending::PeerState;
}

pub mod relay {
    pub use crate::relay::{
        Admission, Arrival, BATCH_MAX, BUFFER_BYTES, DetachedSession, Forwarded, Leader, LeaderChange, Link,
        LinkId, MainThreadState, Network, Readiness, Relay, ServiceConn, Transfer, admit, closed_session,
        take_departures,
    };
}

pub mod server {
    pub use crate::server::{Server, command_table};

    pub mod cluster {
        pub use crate::cluster::bootstrap::NodeBootstrap;
        pub use crate::environment::MeetId;
    }

    pub mod environment {
        pub use crate::environment::{MeetExchange, NetOp};
    }

    pub mod exec {

        pub mod request {
            pub use crate::server::exec::request::BatchResult;
        }
    }

    pub mod migrate_conn {
        pub use crate::environment::migrate_conn::MigrateTransport;
    }
}
