//! The sessions of the service port across planned leader changes, and on a node that stops.

use super::failover::StopOnDrop;
use super::{ServiceCluster, ok};
use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed, test_size};
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, encode_request, http_get, wait_until};
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

const INVALIDATE_ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// Starts a cluster in which one node uses I/O threads.
fn start_service(args: &str) -> ServiceCluster {
    ServiceCluster::start_with(|index| {
        let line = format!("--io-threads {} {args}", 1 + index % 2);
        line.split_whitespace().map(str::to_owned).collect()
    })
}

/// Returns a client that has run `lines`.
fn session(service: &ServiceCluster, node: usize, lines: &[&str]) -> Client {
    let mut client = service.connect(node);
    for line in lines {
        client.try_call_raw(&line.split(' ').collect::<Vec<_>>()).expect("the server replies");
    }
    client
}

/// One connection for each kind of state, all to the same node.
struct Sessions {
    node: usize,
    plain: Client,
    id: Reply,
    silent: Client,
    transaction: Client,
    watcher: Client,
    stream_reader: Client,
    subscriber: Client,
    tracker: Client,
    redirect_target: Client,
    _redirecting: Client,
}

impl Sessions {
    fn open(service: &ServiceCluster, node: usize) -> Sessions {
        let mut plain = session(service, node, &["SELECT 3", "CLIENT SETNAME me", "CLIENT NO-TOUCH ON"]);
        let id = plain.line("CLIENT ID");
        plain.send_raw(b"*2\r\n$4\r\nECHO\r\n$4\r\nha");
        let mut silent = service.connect(node);
        silent.send_raw(b"CLIENT REPLY OFF\r\n");
        let mut stream_reader = service.connect(node);
        stream_reader.send_raw(b"XREAD BLOCK 0 STREAMS stream $\r\nPING\r\n");
        let mut redirect_target = service.connect(node);
        let Reply::Int(target) = redirect_target.line("CLIENT ID") else { panic!("an ID is an integer") };
        redirect_target.line("SUBSCRIBE __redis__:invalidate");
        Sessions {
            node,
            plain,
            id,
            silent,
            transaction: session(service, node, &["MULTI", &format!("INCR counter{node}")]),
            watcher: session(service, node, &["WATCH untouched", "MULTI"]),
            stream_reader,
            subscriber: session(service, node, &["PSUBSCRIBE n*"]),
            tracker: session(service, node, &["HELLO 3", "CLIENT TRACKING ON BCAST PREFIX cached"]),
            redirect_target,
            _redirecting: session(
                service,
                node,
                &[&format!("CLIENT TRACKING ON REDIRECT {target}"), "GET absent"],
            ),
        }
    }

    fn check(&mut self, handovers: usize) {
        self.plain.assert_reply(b"lf\r\n", "$4\r\nhalf\r\n");
        assert_eq!(self.plain.line("CLIENT ID"), self.id, "node {}", self.node);
        let info = self.plain.inline("CLIENT INFO");
        assert!([" name=me ", " db=3 ", " flags=T "].iter().all(|part| info.contains(part)), "{info}");
        self.silent.assert_reply(b"PING\r\nCLIENT REPLY ON\r\n", "+OK\r\n");
        assert_eq!(self.transaction.line("EXEC"), Reply::Array(vec![Reply::Int(1)]));
        assert_eq!(self.watcher.line("EXEC"), Reply::Nil);
        assert!(format!("{:?}", self.stream_reader.read()).contains("7-7"));
        self.stream_reader.assert_receives("+PONG\r\n");
        self.subscriber.assert_receives("*4\r\n$8\r\npmessage\r\n$2\r\nn*\r\n$4\r\nnews\r\n$1\r\nx\r\n");
        self.subscriber.line("GET key").assert_error("only (P|S)SUBSCRIBE");
        self.tracker.assert_receives(&INVALIDATE_ALL.repeat(handovers));
        self.tracker.assert_receives(">2\r\n$10\r\ninvalidate\r\n*1\r\n$6\r\ncached\r\n");
        assert!(format!("{:?}", self.redirect_target.read()).contains("absent"));
    }
}

#[test]
fn every_kind_of_session_survives_a_round_of_handovers() {
    let (service, nodes) = (start_service(""), [0, 1, 2]);
    let mut operator = service.connect(0);
    let mut sessions = nodes.map(|node| Sessions::open(&service, node));
    wait_until("the blocked clients", || operator.info("blocked_clients") == nodes.len().to_string());
    let handovers = 3;
    for _ in 0..handovers {
        // The write waits until the subscribers have arrived.
        assert_eq!(service.connect(service.hand_over()).line("SET key value"), ok());
    }
    assert_eq!(operator.line("PUBLISH news x"), Reply::Int(nodes.len() as i64));
    assert_eq!(operator.line("XADD stream 7-7 a b").text(), "7-7");
    assert_eq!(operator.line("SET cached 1"), ok());
    for sessions in &mut sessions {
        sessions.check(handovers);
    }
    assert!((0..3).all(|node| service.info(node, "service_connections_moved") != "0"));
}

#[test]
fn moved_session_stays_limited_to_its_databases() {
    let service = start_service("");
    assert_eq!(service.connect(0).line("ACL SETUSER app on nopass +@all ~* db=1"), ok());
    let has_user = |node| service.connect(node).line("AUTH app x") == ok();
    wait_until("the user", || (0..3).all(has_user));
    let mut clients = [0, 1, 2].map(|node| session(&service, node, &["AUTH app x", "MULTI", "SELECT 1"]));
    service.hand_over();
    for client in &mut clients {
        assert_eq!(client.line("GET key").text(), "QUEUED");
        assert_eq!(client.line("EXEC"), Reply::Array(vec![ok(), Reply::Nil]));
        client.line("SELECT 0").assert_error("NOPERM");
    }
}

#[test]
fn large_transaction_moves_and_closes_no_other_connection() {
    // Both timeouts limit the handover, in which a debug build on a busy machine encodes for seconds.
    let service = start_service("--cluster-stuck-timeout 0");
    service.cluster.run_ok(0, "CONFIG SET cluster-election-timeout 30000");
    let is_raised = |node| service.info(node, "raft_election_timeout_seconds") == "30";
    wait_until("the longer timeout", || (0..3).all(is_raised));
    let mut bystanders = [0, 1, 2].map(|node| session(&service, node, &["PING"]));
    let set = format!("SET key {}", "x".repeat(3 << 20));
    let mut large = session(&service, service.leader(&[0, 1, 2]), &["MULTI", &set]);
    service.hand_over();
    assert_eq!(large.line("EXEC"), Reply::Array(vec![ok()]));
    for client in &mut bystanders {
        assert_eq!(client.line("STRLEN key"), Reply::Int(3 << 20));
    }
}

#[test]
fn sessions_that_cannot_move_are_closed_and_counted() {
    let service = start_service("");
    let old = service.leader(&[0, 1, 2]);
    let (new, relay) = ((old + 1) % 3, (old + 2) % 3);
    service.cluster.run_ok(old, "ACL SETUSER missing on nopass +@all");
    service.cluster.run_ok(old, "ACL SETUSER differs on nopass +ping");
    service.cluster.run_ok(new, "ACL SETUSER differs on nopass +@all");
    let mut operator = service.cluster.nodes[old].connect();
    // The leader would not count a relayed monitor whose EOF arrives before the step-down.
    let lines = [(relay, "AUTH missing x"), (relay, "AUTH differs x"), (old, "MONITOR")];
    let mut clients = lines.map(|(node, line)| session(&service, node, &[line]));
    service.hand_over();
    for client in &mut clients {
        client.read_until_closed();
        assert_eq!(client.try_call(&[b"PING"]), None);
    }
    assert!(operator.info("service_connections_closed").contains(",state=1,"));
    assert!(service.info(new, "service_connections_closed").contains(",user=2,"));
}

#[test]
fn replica_in_its_handshake_is_closed_and_not_moved() {
    let service = start_service("");
    let mut replica = session(&service, 0, &["REPLCONF capa psync2"]);
    service.hand_over();
    assert_eq!(replica.try_call(&[b"PING"]), None);
}

#[test]
fn sessions_that_are_too_large_to_move_get_their_replies_however_late_they_read() {
    const READS: usize = 48;
    let service = start_service("--maxmemory 64mb");
    let (old, value) = (service.leader(&[0, 1, 2]), "x".repeat(1 << 20));
    let mut operator = session(&service, old, &[&format!("SET big {value}")]);
    let mut clients = [old, (old + 2) % 3].map(|node| service.connect(node));
    for client in &mut clients {
        client.send_raw(format!("MULTI\r\n{}INCR n\r\nEXEC\r\n", "GET big\r\n".repeat(READS)).as_bytes());
    }
    wait_until("the transactions", || operator.line("GET n").text() == "2");
    service.hand_over();
    assert_eq!(operator.line("BLPOP nothing 1"), Reply::Nil);
    // Like a library that sends its whole pipeline before it reads.
    clients[0].send_raw(&encode_request(&["ECHO", &value]).repeat(16));
    for client in &mut clients {
        let exec = std::iter::from_fn(|| client.read()).nth(READS + 2);
        assert!(matches!(exec, Some(Reply::Array(replies)) if replies.len() == READS + 1));
    }
}

#[test]
fn unauthenticated_client_stays_unauthenticated() {
    let service = start_service("");
    let mut clients = [0, 1, 2].map(|node| service.connect(node));
    let next = &service.cluster.nodes[(service.leader(&[0, 1, 2]) + 1) % 3];
    assert_eq!(clients[0].line("CONFIG SET requirepass secret"), ok());
    let mut strangers = [0, 1, 2].map(|node| service.connect(node));
    wait_until("the password", || next.connect().line("AUTH secret") == ok());
    let mut operator = next.connect();
    assert_eq!([operator.line("AUTH secret"), operator.line("CLUSTER FAILOVER")], [ok(), ok()]);
    wait_until("the handover", || operator.info("service_connections_moved") == "6");
    for (client, stranger) in clients.iter_mut().zip(&mut strangers) {
        assert_eq!(client.line("GET key"), Reply::Nil);
        stranger.line("GET key").assert_error("NOAUTH");
    }
}

#[test]
fn stopping_leader_hands_over_and_closes_connections_at_quiet_moments() {
    let ports = [(); 3].map(|()| free_port().to_string());
    let mut service =
        ServiceCluster::start_with(|node| ["--metrics-port", &ports[node]].map(str::to_owned).to_vec());
    let old = service.leader(&[0, 1, 2]);
    let [mut idle, mut blocked] = [(); 2].map(|()| service.connect(old));
    let mut transaction = session(&service, old, &["MULTI", "INCR counter"]);
    let mut other = service.connect((old + 1) % 3);
    blocked.send_raw(b"BLPOP jobs 0\r\n");
    service.cluster.nodes[old].signal(libc::SIGTERM);
    assert_eq!([blocked.read_until_closed(), idle.read_until_closed()], ["", ""]);
    assert!(ServerProcess::try_connect(service.service_ports[old]).is_none());
    wait_until("the failed check", || http_get(ports[old].parse().unwrap(), "/readyz").contains(" 503 "));
    assert_eq!(transaction.line("EXEC"), Reply::Array(vec![Reply::Int(1)]));
    assert!(service.cluster.nodes[old].wait_for_exit().success());
    assert_eq!(other.line("RPUSH jobs 1"), Reply::Int(1));
    assert_eq!(other.line("LLEN jobs"), Reply::Int(1));
    let new = service.leader(&[(old + 1) % 3, (old + 2) % 3]);
    let sample = "aikv_service_connections_closed_total{reason=\"drain\"} 3";
    wait_until(sample, || http_get(ports[new].parse().unwrap(), "/metrics").contains(sample));
}

#[test]
fn aborted_drain_reopens_the_service_port() {
    let service = ServiceCluster::start(&[]);
    let follower = (service.leader(&[0, 1, 2]) + 1) % 3;
    let mut transaction = session(&service, follower, &["MULTI"]);
    let mut operator = service.cluster.nodes[follower].connect();
    service.cluster.nodes[follower].signal(libc::SIGTERM);
    wait_until("the port to close", || ServerProcess::try_connect(service.service_ports[follower]).is_none());
    assert_eq!(operator.line("SHUTDOWN ABORT"), ok());
    assert_eq!(service.connect(follower).line("SET key value"), ok());
    assert_eq!(transaction.line("EXEC"), Reply::Array(Vec::new()));
}

// ---- random requests ----

/// `@` stands for the session's own key prefix.
const REQUESTS: &[&str] = &[
    "AUTH default any",
    "AUTH limited word",
    "AUTH limited wrong",
    "RESET",
    "ACL WHOAMI",
    "GET forbidden",
    "HELLO 2",
    "HELLO 3",
    "SELECT 0",
    "SELECT 1",
    "CLIENT SETNAME @",
    "CLIENT GETNAME",
    "CLIENT TRACKING ON BCAST PREFIX unused",
    "CLIENT TRACKING OFF",
    "CLIENT TRACKINGINFO",
    "MULTI",
    "EXEC",
    "EXEC",
    "DISCARD",
    "UNKNOWN",
    "SUBSCRIBE @",
    "UNSUBSCRIBE @",
    "UNSUBSCRIBE @",
    "PING",
    "INCR @count",
    "INCR @count",
    "INCR @count",
    "HINCRBY @hash field 1",
    "HGETALL @hash",
    "APPEND @text BIG",
    "GETDEL @text",
    "RPUSH @list x",
    "BLPOP @list 0.02",
];

/// The state that the clients share with the thread that changes the leader.
#[derive(Default)]
struct Run {
    /// Odd while a node is killed and restarted, which may close any connection.
    crash_phase: AtomicU64,
    batches: AtomicU64,
    messages: AtomicU64,
    is_over: AtomicBool,
}

impl Run {
    /// Runs `converse` on one connection after another. It returns when its connection is closed.
    fn keep_connected(&self, port: u16, mut converse: impl FnMut(Client) -> Option<()>) {
        while !self.is_over.load(SeqCst) {
            let phase = self.crash_phase.load(SeqCst);
            let is_closed = ServerProcess::try_connect(port).and_then(&mut converse).is_none();
            let has_crashed = phase % 2 == 1 || self.crash_phase.load(SeqCst) != phase;
            assert!(!is_closed || has_crashed, "a planned leader change has closed a connection");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Compares the replies to random pipelines with those of a standalone server.
    fn compare(&self, mut client: Client, mut reference: Client, rng: &mut Rng, prefix: &str) -> Option<()> {
        let (big, id_field) = ("x".repeat(40_000), regex::bytes::Regex::new(r"id\r\n:\d+").unwrap());
        while !self.is_over.load(SeqCst) {
            let (count, mut bytes) = (1 + rng.below(20), Vec::new());
            for _ in 0..count {
                let line = REQUESTS[rng.below(REQUESTS.len() as u64) as usize];
                let line = line.replace('@', prefix).replace("BIG", &big);
                bytes.extend(encode_request(&line.split(' ').collect::<Vec<_>>()));
            }
            reference.send_raw(&bytes);
            let expected: Vec<_> = (0..count).map(|_| reference.read_frame().unwrap()).collect();
            let (first, second) = bytes.split_at(rng.below(bytes.len() as u64) as usize);
            client.try_send_raw(first).ok()?;
            std::thread::sleep(Duration::from_millis(rng.below(5)));
            client.try_send_raw(second).ok()?;
            for expected in expected {
                let mut frames = std::iter::from_fn(|| client.read_frame().ok());
                let reply = frames.find(|frame| frame != INVALIDATE_ALL.as_bytes())?;
                let [reply, expected] = [&reply, &expected].map(|frame| id_field.replace_all(frame, b""));
                assert_eq!(reply.escape_ascii().to_string(), expected.escape_ascii().to_string());
            }
            self.batches.fetch_add(1, SeqCst);
        }
        Some(())
    }

    fn publish(&self, mut client: Client, epoch: u64) -> Option<()> {
        for number in (0..).take_while(|_| !self.is_over.load(SeqCst)) {
            client.try_call(&[b"PUBLISH", b"numbers", format!("{epoch} {number}").as_bytes()])?;
            std::thread::sleep(Duration::from_millis(1));
        }
        client.try_call(&[b"PUBLISH", b"numbers", b"end"]).map(drop)
    }

    /// Checks that the messages of one publishing connection arrive exactly once and in order.
    fn listen(&self, mut client: Client) -> Option<()> {
        client.try_call(&[b"SUBSCRIBE", b"numbers"])?;
        let mut last: Option<(String, u64)> = None;
        while !self.is_over.load(SeqCst) {
            let Reply::Array(message) = client.read()? else { panic!("a message is an array") };
            let text = message[2].text();
            let Some((epoch, number)) = text.split_once(' ') else { break };
            let number = number.parse().unwrap();
            if let Some((_, last)) = last.replace((epoch.to_owned(), number)).filter(|last| last.0 == epoch) {
                assert_eq!(number, last + 1);
            }
            self.messages.fetch_add(1, SeqCst);
        }
        Some(())
    }

    fn wait_for_progress(&self) {
        for counter in [&self.batches, &self.messages] {
            let target = counter.load(SeqCst) + 20;
            wait_until("progress", || counter.load(SeqCst) >= target);
        }
    }
}

/// Sums a counter over the databases that [`REQUESTS`] use.
fn total(client: &mut Client, key: &str) -> u64 {
    let count = |db: u8| {
        assert_eq!(client.line(&format!("SELECT {db}")), ok());
        client.line(&format!("GET {key}")).text().parse().unwrap_or(0)
    };
    [0, 1].map(count).iter().sum()
}

/// Hands over leadership repeatedly, and kills a random node in the middle of some handovers.
fn change_leaders(service: &mut ServiceCluster, run: &Run, rng: &mut Rng) {
    for round in 0..test_size(12, 120) {
        run.wait_for_progress();
        if round % 6 != 3 {
            service.hand_over();
            continue;
        }
        run.crash_phase.fetch_add(1, SeqCst);
        let mut next = service.cluster.nodes[(service.leader(&[0, 1, 2]) + 1) % 3].connect();
        next.send_raw(b"CLUSTER FAILOVER\r\n");
        std::thread::sleep(Duration::from_micros(rng.below(20_000)));
        let victim = rng.below(3) as usize;
        service.cluster.nodes[victim].kill();
        service.restart(victim, &[]);
        // Until it has replied, the command can still take the leadership from a later handover.
        next.read();
        service.wait_until_redundant();
        service.wait_until_ports_are_open();
        run.wait_for_progress();
        run.crash_phase.fetch_add(1, SeqCst);
    }
}

#[test]
fn random_sessions_get_the_replies_of_a_standalone_server_or_are_closed_by_a_crash() {
    let (mut service, seed, run) = (start_service(""), test_seed(), &Run::default());
    let standalone = &ServerProcess::start_in_temp_dir(AIKV, &[], Readiness::Logged);
    for mut client in [service.connect(0), standalone.connect()] {
        assert_eq!(client.line("ACL SETUSER limited on >word ~own* &* +@all"), ok());
    }
    let (ports, prefixes) = (service.service_ports.clone(), &Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&run.is_over);
        for (index, &port) in ports.iter().cycle().take(6).enumerate() {
            let mut rng = Rng::from_seed(seed + index as u64);
            scope.spawn(move || {
                run.keep_connected(port, |client| {
                    let prefix = format!("own{}", rng.next_u64());
                    prefixes.lock().unwrap().push(prefix.clone());
                    run.compare(client, standalone.connect(), &mut rng, &prefix)
                })
            });
        }
        for &port in &ports {
            scope.spawn(move || run.keep_connected(port, |client| run.listen(client)));
        }
        let (port, mut epochs) = (ports[0], 0..);
        scope.spawn(move || run.keep_connected(port, |client| run.publish(client, epochs.next()?)));
        change_leaders(&mut service, run, &mut Rng::from_seed(seed));
    });
    // The standalone server has also run the requests that a closed connection did not answer.
    let [mut client, mut reference] = [service.connect(0), standalone.connect()];
    for key in prefixes.lock().unwrap().iter().map(|prefix| format!("{prefix}count")) {
        assert!(total(&mut client, &key) <= total(&mut reference, &key), "a request has run twice");
    }
}

#[test]
fn endless_script_does_not_keep_a_stopping_leader_beyond_the_shutdown_timeout() {
    let mut service = ServiceCluster::start(&["--cluster-stuck-timeout", "0", "--shutdown-timeout", "3"]);
    let old = service.leader(&[0, 1, 2]);
    assert_eq!(service.cluster.run(old, "CONFIG SET busy-reply-threshold 10"), ok());
    let mut client = service.connect(old);
    let script = "EVAL \"while true do redis.call('INCR', 'count') end\" 0\r\n";
    client.send_raw(format!("MULTI\r\n{script}{script}EXEC\r\n").as_bytes());
    wait_until("the script", || format!("{:?}", service.cluster.run(old, "PING")).contains("BUSY"));
    service.cluster.nodes[old].signal(libc::SIGTERM);
    assert!(service.cluster.nodes[old].wait_for_exit().success());
    assert_eq!(service.connect((old + 1) % 3).line("EXISTS count"), Reply::Int(0));
}

#[test]
fn failover_command_takes_either_port_of_a_working_follower() {
    let mut service = start_service("");
    let (first, mut client) = (service.leader(&[0, 1, 2]), service.connect(0));
    let to = |port: u16| format!("FAILOVER TO 127.0.0.1 {port}");
    for line in ["FAILOVER ABORT", "FAILOVER TIMEOUT 5", "FAILOVER TO a 1 FORCE", "CLUSTER FAILOVER"] {
        client.line(line).assert_error("FAILOVER [TO host port]");
    }
    service.cluster.run(first, "FAILOVER").assert_error("on the service port");
    for port in [0, service.service_ports[first]] {
        client.line(&to(port)).assert_error("is not a replica");
    }
    let [second, third] = [(first + 1) % 3, (first + 2) % 3];
    for (node, port) in [(second, service.service_ports[second]), (third, service.cluster.nodes[third].port)]
    {
        wait_until("the start", || client.line(&to(port)) == ok());
        wait_until("the end", || client.info("master_failover_state") == "no-failover");
        assert_eq!(service.info(node, "service_state"), "serving");
    }
    service.cluster.nodes[first].kill();
    let mut client = service.connect(third);
    let unreachable = format!(":{} voter unreachable", service.cluster.nodes[first].port);
    wait_until("the report", || client.line("CLUSTER RAFT").text().matches(&unreachable).count() == 2);
    client.line(&to(service.service_ports[first])).assert_error("its state is unreachable");
}
