//! Tests of `io-threads`. Set `AIKV_IO_THREADS=3` to run the other tests with I/O threads (workers) too.

use crate::tls::{TlsServer, certificate_dir, client_context, handshake, start_tls};
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, encode_request, http_get, serial_guard, wait_until};
use aikv_tls::TlsContext;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;

/// A server with `io-threads 3`, a plaintext port and a TLS port.
struct Fixture {
    server: TlsServer,
    context: TlsContext,
    _dir: TempDir,
}

trait Transport: Read + Write {}

impl<T: Read + Write> Transport for T {}

impl Fixture {
    fn new(options: &[&str]) -> Fixture {
        let (dir, _) = certificate_dir();
        let server = start_tls(dir.path(), &[&["--io-threads", "3", "--save", ""], options].concat());
        Fixture { server, context: client_context(dir.path(), "ca", "client"), _dir: dir }
    }

    fn connect(&self) -> Client {
        self.server.process.connect()
    }

    /// Returns a client and a second handle to its socket.
    fn try_connect(&self, is_tls: bool) -> io::Result<(Client<Box<dyn Transport>>, TcpStream)> {
        if is_tls {
            let stream = handshake(self.server.tls_port, &self.context, "localhost")?.into_stream();
            let socket = stream.0.stream().try_clone()?;
            return Ok((Client::new(Box::new(stream)), socket));
        }
        let stream = self.connect().into_stream();
        Ok((Client::new(Box::new(stream.try_clone()?)), stream))
    }

    /// Returns the `status` files of the worker threads.
    fn worker_statuses(&self) -> Vec<String> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.server.process.child.id())).unwrap();
        let statuses = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("status")).ok());
        statuses.filter(|status| status.contains("aikv-io-")).collect()
    }

    /// Returns the number of context switches of all workers, or `None` if a worker is not sleeping.
    fn worker_switches(&self) -> Option<u64> {
        let statuses = self.worker_statuses();
        let lines = statuses.iter().flat_map(|status| status.lines());
        let switches =
            lines.filter_map(|line| line.split_once("ctxt_switches:")?.1.trim().parse::<u64>().ok());
        statuses.iter().all(|status| status.contains("S (sleeping)")).then(|| switches.sum())
    }
}

fn cpus() -> usize {
    std::thread::available_parallelism().unwrap().get()
}

fn number(client: &mut Client, field: &str) -> u64 {
    client.info(field).parse().unwrap()
}

fn bulk(value: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
}

#[test]
fn workers_share_the_clients_and_appear_in_info() {
    let metrics_port = free_port();
    let fixture = Fixture::new(&["--metrics-port", &metrics_port.to_string()]);
    let workers = cpus().min(2);
    let mut admin = fixture.connect();
    wait_until("the readiness probe is closed", || number(&mut admin, "connected_clients") == 1);
    let _others = [(); 3].map(|()| fixture.connect());
    wait_until("all clients are connected", || number(&mut admin, "connected_clients") == 4);
    assert_eq!(admin.info("io_threads_active"), "1");
    assert_eq!(admin.info("io_thread_0"), "clients=0,reads=0,writes=0");
    for worker in 1..=workers {
        assert!(admin.info(&format!("io_thread_{worker}")).starts_with(&format!("clients={},", 4 / workers)));
    }
    assert!(!admin.inline("CLIENT LIST").contains("io-thread=0"));
    let metric = format!("aikv_io_thread_clients{{thread=\"1\"}} {}\n", 4 / workers);
    wait_until("the metric is exported", || http_get(metrics_port, "/metrics").contains(&metric));
    admin.line("CONFIG RESETSTAT");
    let stats = admin.inline("INFO stats");
    for field in
        ["io_threaded_reads_processed:1\r", "io_threaded_writes_processed:1\r", "net_output_bytes:5\r"]
    {
        assert!(stats.contains(field), "{field} in {stats}");
    }
}

#[test]
fn worker_count_is_capped_by_the_cpus() {
    let dir = TempDir::new().unwrap();
    for (threads, workers) in [("1", 0), ("256", cpus().min(255))] {
        let server = ServerProcess::aikv(dir.path(), &["--io-threads", threads]);
        let info = server.connect().inline("INFO threads");
        assert_eq!(info.matches("io_thread_").count(), workers + 1, "{info}");
        assert_eq!(server.connect().info("io_threads_active"), u8::from(workers > 0).to_string());
        assert_eq!(server.log().contains("I/O worker threads"), (1..255).contains(&workers));
    }
}

#[test]
fn idle_workers_do_not_wake_up() {
    let fixture = Fixture::new(&["--hz", "100"]);
    let mut admin = fixture.connect();
    admin.call(&[b"SET", b"big", &vec![b'v'; 1 << 20]]);
    // One client is idle, one is blocked, and one does not read its replies.
    let mut clients = [true, false, false].map(|is_tls| fixture.try_connect(is_tls).unwrap().0);
    clients[0].inline("PING");
    clients[1].send_raw(b"BLPOP list 0\r\n");
    clients[2].send_raw(&b"GET big\r\n".repeat(50));
    wait_until("the requests have run", || {
        number(&mut admin, "keyspace_hits") == 50 && number(&mut admin, "blocked_clients") == 1
    });
    assert_eq!(fixture.worker_statuses().len(), cpus().min(2));
    // The interval is longer than a worker's timer, and cron visits every client during it.
    wait_until("the workers sleep for a whole interval", || {
        let before = fixture.worker_switches();
        std::thread::sleep(Duration::from_millis(1200));
        before.is_some() && fixture.worker_switches() == before
    });
}

#[test]
fn written_replies_do_not_wake_the_main_thread() {
    const REQUESTS: u64 = 200;
    let fixture = Fixture::new(&["--hz", "1"]);
    let mut client = fixture.connect();
    let before = number(&mut client, "eventloop_cycles");
    for _ in 0..REQUESTS {
        client.assert_reply(b"PING\r\n", "+PONG\r\n");
        // Without a pause, the worker's acknowledgment of a written reply could share an iteration with the
        // next request, which would hide an extra wakeup.
        std::thread::sleep(Duration::from_millis(1));
    }
    let iterations = number(&mut client, "eventloop_cycles") - before;
    assert!(iterations < REQUESTS * 3 / 2, "{iterations} iterations");
}

#[test]
fn input_of_a_postponed_client_is_limited_and_its_disconnect_is_detected() {
    let fixture = Fixture::new(&[]);
    let mut admin = fixture.connect();
    admin.line("CLIENT PAUSE 1000000 WRITE");
    let mut flooder = fixture.connect().into_stream();
    flooder.write_all(b"SET k v\r\n").unwrap();
    wait_until("the client is postponed", || number(&mut admin, "blocked_clients") == 1);
    flooder.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
    assert!(flooder.write_all(&b"SET k v\r\n".repeat(4 << 20)).is_err(), "the socket must fill up");
    assert!(number(&mut admin, "total_net_input_bytes") < 1 << 20);
    socket2::SockRef::from(&flooder).set_linger(Some(Duration::ZERO)).unwrap();
    drop(flooder);
    wait_until("the reset is detected", || number(&mut admin, "connected_clients") == 1);
    // This input is more than a worker may read ahead, but it fits in the socket buffer. The half-close
    // therefore reaches the server while some input is unread.
    let mut client = fixture.connect();
    client.send_raw(&b"SET k v\r\n".repeat(5000));
    client.stream().shutdown(Shutdown::Write).unwrap();
    assert_eq!(client.read_until_closed(), "");
    assert_eq!(number(&mut admin, "connected_clients"), 1);
}

#[test]
fn half_closed_client_gets_a_reply_that_exceeds_the_socket_buffer() {
    let fixture = Fixture::new(&[]);
    let mut value = vec![0; 12 << 20];
    Rng::from_seed(1).fill(&mut value);
    fixture.connect().call(&[b"SET", b"big", &value]);
    for is_tls in [false, true] {
        let (mut client, socket) = fixture.try_connect(is_tls).unwrap();
        client.send_raw(b"GET big\r\n");
        socket.shutdown(Shutdown::Write).unwrap();
        let expected = bulk(&value);
        assert!(client.read_bytes(expected.len()).unwrap() == expected);
        assert_eq!(client.read_until_closed(), "");
    }
}

#[test]
fn reply_is_held_until_its_write_is_in_the_aof() {
    let fixture =
        Fixture::new(&["--appendonly", "yes", "--appendfsync", "always", "--enable-debug-command", "yes"]);
    let mut client = fixture.connect();
    assert_eq!(client.inline("DEBUG AOF-FLUSH-SLEEP 100000"), "+OK");
    client.assert_reply(b"PING\r\nSET k durable\r\n", "+PONG\r\n+OK\r\n");
    let mut files = fs::read_dir(fixture.server.process.dir().join("appendonlydir")).unwrap();
    assert!(files.any(|file| String::from_utf8_lossy(&fs::read(file.unwrap().path()).unwrap()).contains("durable")));
}

#[test]
fn input_that_arrives_during_a_busy_script_runs_after_it() {
    let fixture = Fixture::new(&["--busy-reply-threshold", "1"]);
    let (mut admin, mut client) = (fixture.connect(), fixture.connect());
    client.send_raw(b"PING\r\nEVAL \"while true do end\" 0\r\n");
    wait_until("the script is busy", || admin.inline("GET k").starts_with("-BUSY"));
    client.send_raw(&b"INCR n\r\n".repeat(5000));
    admin.line("SCRIPT KILL");
    client.assert_receives("+PONG\r\n");
    assert!(matches!(client.read(), Some(Reply::Error(_))));
    for n in 1..=5000 {
        assert_eq!(client.read(), Some(Reply::Int(n)));
    }
}

#[test]
fn replicas_and_debugged_clients_move_to_the_main_thread() {
    let fixture = Fixture::new(&["--repl-diskless-sync-delay", "0"]);
    let (mut admin, dir) = (fixture.connect(), TempDir::new().unwrap());
    let replica = ServerProcess::aikv(dir.path(), &["--io-threads", "3"]);
    replica.connect().line(&format!("REPLICAOF 127.0.0.1 {}", fixture.server.process.port));
    admin.line("SET k v");
    wait_until("the key is replicated", || replica.connect().inline("GET k") == "v");
    assert!(admin.inline("CLIENT LIST TYPE replica").contains(" io-thread=0 "));
    // The debugging session must not start before the worker has stopped reading the socket, or the worker
    // could consume the debugger's commands.
    let mut client = fixture.connect();
    client.assert_reply(b"SCRIPT DEBUG SYNC\r\nEVAL \"return 7\" 0\r\n", "+OK\r\n");
    assert!(format!("{:?}", client.read()).contains("Stopped at 1"));
    client.send(&[b"continue"]);
    assert!(client.read_until_closed().ends_with(":7\r\n"));
}

#[test]
fn shutdown_sends_pending_output_and_does_not_wait_for_slow_readers() {
    let mut fixture = Fixture::new(&[]);
    let (mut admin, mut slow) = (fixture.connect(), fixture.connect());
    admin.call(&[b"SET", b"big", &vec![b'v'; 1 << 20]]);
    slow.send_raw(&b"GET big\r\n".repeat(50));
    wait_until("the requests have run", || number(&mut admin, "keyspace_hits") == 50);
    let mut subscriber = fixture.connect();
    subscriber.line("SUBSCRIBE news");
    admin.send_raw(b"PUBLISH news last\r\nSHUTDOWN NOSAVE\r\n");
    assert!(subscriber.read_until_closed().ends_with("$4\r\nlast\r\n"));
    assert!(fixture.server.process.wait_for_exit().success());
}

#[test]
fn client_that_kills_itself_after_its_output_was_dropped_is_closed() {
    let fixture = Fixture::new(&["--client-output-buffer-limit", "normal 1mb 0 0"]);
    let (mut admin, mut client) = (fixture.connect(), fixture.connect());
    admin.call(&[b"SET", b"k", &vec![b'v'; 600_000]]);
    let id = client.inline("CLIENT ID");
    // The worker still holds the first reply when the second batch of requests exceeds the output buffer
    // limit, which drops the client's output.
    let first_batch = format!("GET k\r\n{}", "PING\r\n".repeat(63));
    let kill = format!("CLIENT KILL ID {} SKIPME no", &id[1..]);
    client.send_raw(format!("{first_batch}MULTI\r\nGET k\r\nGET k\r\n{kill}\r\nEXEC\r\n").as_bytes());
    assert!(!client.read_until_closed().ends_with(":1\r\n"), "a reply must not follow dropped output");
    admin.assert_reply(b"PING\r\n", "+PONG\r\n");
}

// ---- stress ----

/// Sends a random pipeline and checks that every byte that comes back belongs to it. The connection ends with
/// a reset, an unread reply, a half-close or QUIT. If the connection is named `victim`, CLIENT KILL can also
/// end it at any point.
fn run_session(fixture: &Fixture, rng: &mut Rng) {
    let (mut client, socket) = fixture.try_connect(rng.below(2) == 0).unwrap();
    let is_victim = rng.below(2) == 0;
    let mut requests =
        format!("CLIENT SETNAME {}\r\n", if is_victim { "victim" } else { "other" }).into_bytes();
    let mut expected = b"+OK\r\n".to_vec();
    for _ in 0..rng.below(40) {
        let max_len = [10, 10, 10, 3000, 40_000, 600_000][rng.below(6) as usize];
        let mut value = vec![0; rng.below(max_len) as usize];
        rng.fill(&mut value);
        // A reply to GET shares a large value with the keyspace, and a reply to ECHO is copied.
        if rng.below(2) == 0 {
            let key = rng.next_u64().to_string().into_bytes();
            requests.extend(encode_request(&[&b"SET"[..], &key, &value]));
            requests.extend(encode_request(&[&b"GETDEL"[..], &key]));
            expected.extend(b"+OK\r\n");
        } else {
            requests.extend(encode_request(&[&b"ECHO"[..], &value]));
        }
        expected.extend(bulk(&value));
    }
    let ending = rng.below(4);
    if ending == 0 {
        requests.extend(b"QUIT\r\n");
        expected.extend(b"+OK\r\n");
    }
    // A small buffer and late reads make the server's socket fill up.
    socket2::SockRef::from(&socket).set_recv_buffer_size(128 * 1024).unwrap();
    assert!(client.try_send_raw(&requests).is_ok() || is_victim, "the server must accept the requests");
    match ending {
        1 => drop(socket.shutdown(Shutdown::Write)),
        2 => {
            socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO)).unwrap();
            expected.truncate(rng.below(expected.len() as u64) as usize);
        }
        _ => {}
    }
    for chunk in expected.chunks(100_000) {
        std::thread::sleep(Duration::from_micros(rng.below(2000)));
        match client.read_bytes(chunk.len()) {
            Ok(received) => assert!(received == chunk, "wrong reply bytes"),
            Err(error) => return assert!(is_victim && error.kind() != io::ErrorKind::WouldBlock, "{error}"),
        }
    }
    if ending < 2 {
        assert_eq!(client.read_until_closed(), "");
    }
}

#[test]
fn kills_resets_and_slow_readers_do_not_disturb_other_clients() {
    run_disturbed_sessions("no");
}

#[test]
#[ignore = "needs io_uring"]
fn kills_resets_and_slow_readers_do_not_disturb_other_clients_with_io_uring() {
    run_disturbed_sessions("yes");
}

fn run_disturbed_sessions(io_uring: &str) {
    let _serial = serial_guard();
    let seed = test_seed();
    let fixture = &Fixture::new(&["--io-uring", io_uring]);
    assert!(!fixture.server.process.log().contains("No io_uring"));
    let (mut admin, is_done) = (fixture.connect(), AtomicBool::new(false));
    let open_files = || fs::read_dir(format!("/proc/{}/fd", fixture.server.process.child.id())).unwrap();
    admin.line("PING");
    let files_before = open_files().count();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert!(matches!(admin.line("CLIENT KILL NAME victim"), Reply::Int(_)));
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let sessions = [0, 1, 2, 3, 4, 5].map(|thread| {
            let mut rng = Rng::from_seed(seed.wrapping_add(thread));
            scope.spawn(move || {
                for _ in 0..10 {
                    run_session(fixture, &mut rng);
                }
            })
        });
        let results = sessions.map(|session| session.join());
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok), "{}", fixture.server.process.log());
    });
    wait_until("all clients are closed", || number(&mut admin, "connected_clients") == 1);
    wait_until("all sockets are closed", || open_files().count() <= files_before);
}
