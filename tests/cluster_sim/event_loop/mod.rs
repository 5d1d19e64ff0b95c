//! Runs the real event loop and its I/O threads from a seed.
//!
//! In each tick, the seed selects which of the threads, the network and the clients take a step. A thread
//! sleeps as it would in its poll. Each round lasts until nothing can take a step. No client may then be
//! waiting, so neither a later request nor the cron can hide a lost event. A thread that never sleeps must
//! make progress.
//!
//! In some rounds, writes wait as they do for a slow Raft log, and workers give up meanwhile. With half of
//! the seeds, replies are held until a simulated log has committed their writes.
//!
//! - `system`: the system calls.
//! - `client`: the requests, and the checks of replies and stored data.

mod client;
mod system;

use crate::world::SimStats;
use crate::world::tcp::{Faults, Tcp, TcpLink};
use aikv::testing::net::{ClientSocket, Poller, Reactor, Worker};
use aikv::testing::relay::Link;
use aikv::testing::{START_MS, TestServer, config_with};
use aikv_clients::client::ConnInfo;
use aikv_config::{Config, TlsAuthClients};
use aikv_db::propagation::{SinkAck, SinkId, SinkKind};
use aikv_sys::alloc::ledger::{self, OutputMemory};
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::util::rng::{Rng, test_size};
use aikv_tls::TlsContext;
use client::{SHARED_QUEUE, Visitor, Wire, address, choose};
use system::{SimListeners, SimPoller, SimSocket};

const ROUNDS: usize = 12;
const TICK_NS: u64 = 20_000;
/// The sleep of a main thread that waits only for the cron.
const IDLE_SLEEP_MS: u64 = 1000;
/// The limit of consecutive ticks in which no byte is transferred and no command runs.
const STALLED_TICKS_MAX: u64 = 3000;
const FAST_BUFFER_BYTES: usize = 128 * 1024;

/// Returns contexts for TLS 1.2, for TLS 1.3, and for both. With Ed25519, each message has a fixed length.
fn tls_contexts() -> [TlsContext; 3] {
    let (dir, key) =
        (tempfile::tempdir().unwrap(), rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap());
    let mut params = rcgen::CertificateParams::default();
    params.serial_number = Some(1.into());
    let file = dir.path().join("pem").display().to_string();
    std::fs::write(&file, params.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
    ["TLSv1.2", "TLSv1.3", ""].map(|protocols| {
        let config = Config {
            tls_replication: true,
            tls_cert_file: file.clone(),
            tls_key_file: file.clone(),
            tls_ca_cert_file: file.clone(),
            tls_auth_clients: TlsAuthClients::No,
            tls_protocols: protocols.to_owned(),
            ..Config::default()
        };
        TlsContext::load(&config).unwrap().unwrap()
    })
}

/// The scheduler's state of a thread.
struct Thread {
    poller: SimPoller,
    /// The timeout of the poll that the thread is in.
    timeout_ms: Option<u64>,
    since_ns: u64,
}

impl Thread {
    fn new(rng: &mut Rng) -> Thread {
        Thread { poller: SimPoller::new(Rng::from_seed(rng.next_u64())), timeout_ms: Some(0), since_ns: 0 }
    }

    fn is_awake(&self, clock: &Clock) -> bool {
        let has_timed_out = |ms| clock.mono_ns() >= self.since_ns + ms * 1_000_000;
        self.timeout_ms.is_some_and(has_timed_out) || self.poller.has_events()
    }

    fn sleep(&mut self, timeout_ms: Option<u64>, clock: &Clock) {
        (self.timeout_ms, self.since_ns) = (timeout_ms, clock.mono_ns());
    }
}

struct IoThread {
    worker: Worker<SimPoller>,
    thread: Thread,
    is_mid_iteration: bool,
}

impl IoThread {
    /// Runs half an iteration. Returns false if the thread sleeps.
    fn step(&mut self, clock: &Clock) -> bool {
        if self.is_mid_iteration {
            self.worker.handle_mail();
            self.thread.sleep(self.worker.prepare_sleep(), clock);
        } else if self.thread.is_awake(clock) {
            self.worker.read_input(self.thread.timeout_ms);
        } else {
            return false;
        }
        self.is_mid_iteration = !self.is_mid_iteration;
        true
    }
}

/// For each kind of actor, a tick includes its step with a chance of one in this many.
#[derive(Clone, Copy)]
struct Pace {
    main: u64,
    io_threads: u64,
    network: u64,
    clients: u64,
    log: u64,
}

impl Pace {
    const FULL: Pace = Pace { main: 1, io_threads: 1, network: 1, clients: 1, log: 1 };

    fn random(rng: &mut Rng) -> Pace {
        let [main, io_threads, network, clients] = [(); 4].map(|()| choose(rng, &[1, 1, 2, 5]));
        Pace { main, io_threads, network, clients, log: choose(rng, &[1, 20]) }
    }
}

struct Simulation {
    rng: Rng,
    clock: Clock,
    tcp: Tcp,
    listeners: SimListeners,
    reactor: Reactor<SimListeners>,
    main: Thread,
    io_threads: Vec<IoThread>,
    /// Counts as so much unsent output that any slow reader is paused.
    _other_output: OutputMemory,
    client_tls: [TlsContext; 2],
    admin: Wire,
    visitors: Vec<Visitor>,
    last_id: usize,
    buffer: Vec<u8>,
    stalled_ticks: u64,
    /// The consumer of the writes, if replies wait for it.
    log: Option<SinkId>,
}

fn conn_info(id: usize, is_tls: bool) -> ConnInfo {
    ConnInfo { addr: address(id), is_tls, is_local: true, ..ConnInfo::default() }
}

impl Simulation {
    fn new(seed: u64, io_threads: u64) -> Simulation {
        crate::prepare_hashes();
        let (mut rng, clock, tcp) = (Rng::from_seed(seed), Clock::fake(START_MS), Tcp::default());
        let options = [("save", ""), ("hz", "1"), ("enable-debug-command", "yes")];
        let config = Config { debug_large_read_elements: 0, ..config_with(&options) };
        let mut server = TestServer::try_new(config, clock.clone(), seed, Background::inline()).unwrap();
        let [tls12, tls13, server_tls] = tls_contexts();
        server.env.tls = Some(server_tls);
        let holds_replies = seed % 8 >= 4;
        server.repl_stream.set_quorum_required(holds_replies);
        let log = holds_replies.then(|| server.add_sink(SinkKind::RaftGroup));
        let main = Thread::new(&mut rng);
        let listeners = SimListeners::new(main.poller.clone());
        let mut reactor = Reactor::new(server.into_inner(), main.poller.clone(), listeners.clone());
        let start_io_thread = |_| {
            let thread = Thread::new(&mut rng);
            IoThread { worker: reactor.add_worker(thread.poller.clone()), thread, is_mid_iteration: false }
        };
        let [admin, accepted] = tcp.connect_with_buffers(FAST_BUFFER_BYTES);
        listeners.push(accepted, conn_info(0, false));
        Simulation {
            io_threads: (0..io_threads).map(start_io_thread).collect(),
            rng,
            clock,
            tcp,
            listeners,
            reactor,
            main,
            _other_output: OutputMemory::new(64 << 20),
            client_tls: [tls12, tls13],
            admin: Wire::new(0, SimSocket::new(admin)),
            visitors: Vec::new(),
            last_id: 0,
            buffer: vec![0; FAST_BUFFER_BYTES / 2],
            stalled_ticks: 0,
            log,
        }
    }

    fn connect(&mut self) {
        self.last_id += 1;
        let rng = &mut self.rng;
        let buffer_bytes = choose(rng, &[500, 4096, FAST_BUFFER_BYTES, FAST_BUFFER_BYTES]);
        let [own, accepted] = self.tcp.connect_with_buffers(buffer_bytes);
        let (is_tls, are_fatal) = (rng.below(6) == 0, rng.below(12) == 0);
        if are_fatal || rng.below(3) > 0 {
            *accepted.faults() = Some(Faults { rng: Rng::from_seed(rng.next_u64()), are_fatal });
        }
        self.listeners.push(accepted, conn_info(self.last_id, is_tls));
        let mut socket = SimSocket::new(own);
        if is_tls {
            // A session is resumed only under the same host name.
            let host = format!("host{}", rng.below(8));
            socket = socket.into_tls(choose(rng, &self.client_tls.each_ref()), Some(&host)).unwrap();
        }
        let mut wire = Wire::new(self.last_id, socket);
        wire.may_break = are_fatal;
        self.visitors.push(Visitor::new(wire, buffer_bytes == FAST_BUFFER_BYTES && !is_tls, rng));
    }

    /// Returns an accepted connection without faults, whose bytes the caller sends and checks.
    fn connect_raw(&mut self) -> TcpLink {
        self.last_id += 1;
        let [own, accepted] = self.tcp.connect_with_buffers(FAST_BUFFER_BYTES);
        self.listeners.push(accepted, conn_info(self.last_id, false));
        // After a failed accept, only a timer retries.
        while self.reactor.server_mut().clients.len() <= self.last_id {
            self.clock.advance(1_000_000);
            self.tick(Pace::FULL);
        }
        own
    }

    /// Lets the I/O threads read all that has been sent.
    fn run_without_main_thread(&mut self) {
        while self.tcp.has_packets() {
            self.tcp.transmit(0, &mut self.rng, 0);
        }
        for thread in &mut self.io_threads {
            while thread.step(&self.clock) {}
        }
    }

    fn commands(&mut self) -> u64 {
        self.reactor.server_mut().stats.counters.commands
    }

    /// Runs an iteration of the main thread. Returns false if that thread sleeps.
    fn step_main(&mut self) -> bool {
        let is_awake = self.main.is_awake(&self.clock);
        if is_awake {
            self.reactor.run_iteration(0);
            self.main.sleep(Some(self.reactor.prepare_sleep()), &self.clock);
        }
        is_awake
    }

    /// Commits all writes. Returns false if there are none.
    fn commit(&mut self) -> bool {
        let server = self.reactor.server_mut();
        let (stream, Some(log)) = (&mut server.repl_stream, self.log) else { return false };
        if std::iter::from_fn(|| stream.read_chunk(log, usize::MAX).map(drop)).count() == 0 {
            return false;
        }
        stream.ack(log, SinkAck::Fsynced(stream.end_offset()));
        stream.trim();
        server.clients.release_held_replies(stream.durable_offset());
        self.main.poller.wake_fn()();
        true
    }

    fn set_write_stall(&mut self, is_stalled: bool) {
        self.reactor.server_mut().set_write_stall(is_stalled);
        self.main.poller.wake_fn()();
    }

    /// Returns false if nothing has happened.
    fn tick(&mut self, pace: Pace) -> bool {
        self.clock.advance(TICK_NS);
        let (commands, rng) = (self.commands(), &mut self.rng);
        let mut has_progress = self.admin.transfer(rng, &mut self.buffer);
        for visitor in &mut self.visitors {
            has_progress |=
                rng.below(pace.clients) == 0 && visitor.step(rng, &mut self.buffer, &mut self.admin);
        }
        if rng.below(pace.network) == 0 && self.tcp.has_packets() {
            self.tcp.transmit(0, rng, 0);
            has_progress = true;
        }
        let mut is_busy = false;
        for thread in &mut self.io_threads {
            is_busy |= rng.below(pace.io_threads) == 0 && thread.step(&self.clock);
        }
        is_busy |= rng.below(pace.main) == 0 && self.step_main();
        is_busy |= self.rng.below(pace.log) == 0 && self.commit();
        has_progress |= self.commands() > commands;
        self.stalled_ticks = if has_progress { 0 } else { self.stalled_ticks + 1 };
        assert!(self.stalled_ticks < STALLED_TICKS_MAX, "the loop is busy without progress");
        has_progress || is_busy
    }

    fn run_until_asleep(&mut self, pace: Pace) {
        loop {
            while self.tick(pace) || self.tick(Pace::FULL) {}
            let Some(timer_ms @ ..IDLE_SLEEP_MS) = self.main.timeout_ms else { break };
            self.clock.advance(timer_ms * 1_000_000);
        }
    }

    /// Runs until all threads sleep, and checks that they have no work.
    fn settle(&mut self, pace: Pace) {
        self.run_until_asleep(pace);
        self.admin.assert_served();
        for visitor in &self.visitors {
            visitor.wire.assert_served();
        }
        for visitor in self.visitors.extract_if(.., |visitor| !visitor.wire.is_open()) {
            visitor.audit(&mut self.admin);
        }
        let threads = self.io_threads.iter().map(|io| &io.thread).chain([&self.main]);
        let sockets: usize = threads.map(|thread| thread.poller.socket_count()).sum();
        assert_eq!(sockets, self.reactor.server_mut().clients.len(), "each client has one watched socket");
        assert!(sockets <= self.visitors.len() + 1, "the client of a closed connection remains");
    }

    /// Starts a stall with one job in the shared queue.
    fn begin_stall(&mut self, pace: Pace) {
        self.admin.request(&["RPUSH", SHARED_QUEUE, "job"], ":1\r\n");
        self.settle(pace);
        self.set_write_stall(true);
    }

    /// Lets workers give up on that job, and ends the stall once the server knows. The job must remain.
    fn end_stall(&mut self, pace: Pace) {
        let wait_ms = choose(&mut self.rng, &[0, 1000]);
        for _ in 0..4 {
            self.connect();
            self.visitors.last_mut().unwrap().give_up_on_job(&mut self.rng, wait_ms);
        }
        self.run_until_asleep(pace);
        self.clock.advance(wait_ms * 1_000_000);
        self.set_write_stall(false);
        self.settle(pace);
        self.admin.request(&["LPOP", SHARED_QUEUE], "$3\r\njob\r\n");
    }

    fn run_round(&mut self) {
        let (pace, is_stalled) = (Pace::random(&mut self.rng), self.rng.below(3) == 0);
        if is_stalled {
            self.begin_stall(pace);
        }
        for visitor in &mut self.visitors {
            visitor.wire.is_deaf = self.rng.below(6) == 0;
        }
        let visitors_max = choose(&mut self.rng, &[3, 8, 24]);
        for _ in 0..choose(&mut self.rng, &[2, 20, 80]) {
            let rng = &mut self.rng;
            let is_open = |visitor: &&mut Visitor| visitor.wire.is_open();
            match self.visitors.iter_mut().filter(is_open).nth(rng.below(visitors_max) as usize) {
                Some(visitor) if rng.below(4) == 0 => visitor.end(rng),
                Some(visitor) => visitor.add_requests(rng, &mut self.admin),
                None => self.connect(),
            }
            for _ in 0..self.rng.below(3) {
                self.tick(pace);
            }
        }
        if is_stalled {
            self.end_stall(pace);
        }
        self.settle(pace);
    }

    fn run(mut self) {
        for _ in 0..ROUNDS {
            self.run_round();
        }
        while !self.visitors.is_empty() {
            for visitor in &mut self.visitors {
                visitor.wire.is_deaf = false;
                visitor.end(&mut self.rng);
            }
            self.settle(Pace::FULL);
        }
        // The last audits are still to run.
        self.settle(Pace::FULL);
    }
}

/// Counts only the seed, because this simulation has no `World`.
pub fn run(seed: u64) -> Result<SimStats, String> {
    Simulation::new(seed, [0, 1, 0, 2][seed as usize % 4]).run();
    Ok(SimStats { seeds: 1, ..SimStats::default() })
}

#[test]
fn every_client_gets_its_exact_replies_under_faults() {
    let (first, count) = (crate::env_or("AIKV_SEED", 1), crate::env_or("AIKV_SEEDS", test_size(8, 100)));
    for seed in first..first + count {
        assert!(crate::run_seed(seed, run).is_ok(), "AIKV_SEED={seed}");
    }
}

#[test]
fn pipeline_gets_as_much_time_as_a_slow_client() {
    for io_threads in [0, 1] {
        let mut sim = Simulation::new(1, io_threads);
        let mut links = [(); 2].map(|()| sim.connect_raw());
        // A poll may report the two requests separately, so they are sent several times.
        for _ in 0..5 {
            links[0].write(b"DEBUG SLEEP 0.01\r\n").unwrap();
            links[1].write(&b"DEBUG SLEEP 0.00005\r\n".repeat(500)).unwrap();
            while sim.tick(Pace::FULL) {}
        }
        let most = sim.reactor.server_mut().stats.counters.loop_commands_max;
        assert!((200..400).contains(&most), "{most} commands in an iteration with {io_threads} I/O threads");
    }
}

#[test]
fn input_before_auth_does_not_count_for_a_request_that_runs_before_it() {
    const STRANGERS: usize = 50;
    const INPUT_BYTES: usize = 12_000;
    let mut sim = Simulation::new(1, 1);
    let mut admin = sim.connect_raw();
    admin.write(b"CONFIG SET requirepass secret\r\n").unwrap();
    while sim.tick(Pace::FULL) {}
    let mut strangers = Vec::from_iter((0..STRANGERS).map(|_| sim.connect_raw()));
    while sim.tick(Pace::FULL) {}

    admin.write(b"INFO memory\r\n").unwrap();
    sim.run_without_main_thread();
    for stranger in &mut strangers {
        stranger.write(&b"PING\r\n".repeat(INPUT_BYTES / 6)).unwrap();
    }
    sim.run_without_main_thread();
    let old_bytes = ledger::total_bytes();
    while sim.tick(Pace::FULL) {}

    let len = admin.read(&mut sim.buffer).unwrap();
    let info = String::from_utf8_lossy(&sim.buffer[..len]);
    let uncounted = info.lines().find_map(|line| line.strip_prefix("mem_not_counted_for_evict:")).unwrap();
    assert!(uncounted.parse::<usize>().unwrap() >= old_bytes + STRANGERS * INPUT_BYTES, "{uncounted}");
}
