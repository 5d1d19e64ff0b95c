//! Fault injection on a primary and two replicas under load. Processes are killed or suspended, roles change,
//! and links are cut, including during a full resync.
//!
//! After each round, all three servers must have the same data, and the guarantee of `WAIT` must hold: a
//! write acknowledged by one replica is on the replica with the highest offset, and a write acknowledged by
//! both is on both.
//!
//! The seed is printed and can be set with `AIKV_SEED`. The long variant runs `AIKV_ROUNDS` rounds (default
//! 200). Run it with `cargo test --test integration replication:: -- --ignored`.

use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::fault_proxy::FaultProxy;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Number of writing connections.
const WORKERS: usize = 4;
const NODES: usize = 3;
/// Limit for every wait, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(40);
/// Number of rounds after which the servers are replaced by new ones with different options.
const ROUNDS_PER_TRIO: u64 = 8;

/// Command templates. `#` is a small number, `%` a large number and `$` a duration in milliseconds.
const WRITES: &[&str] = &[
    "SET s:# %",
    "SET s:# % PX $",
    "SET s:# % KEEPTTL",
    "APPEND s:# %",
    "GETEX s:# PX $",
    "GETDEL s:#",
    "INCR n:#",
    "INCRBYFLOAT f:# 0.1",
    "SETBIT b:# % 1",
    "MSET s:# % s:# %",
    "PFADD p:# % %",
    "RPUSH l:# % %",
    "LPUSH l:# %",
    "LPOP l:#",
    "LTRIM l:# 0 50",
    "PEXPIRE l:# $",
    "BLPOP l:# l:# 0.01",
    "BLMOVE l:# l:# LEFT RIGHT 0.01",
    "BLMPOP 0.01 2 l:# l:# RIGHT COUNT 2",
    "SORT l:# ALPHA STORE l:#",
    "HSET h:# # % # %",
    "HINCRBY h:# # %",
    "HINCRBYFLOAT h:# f 0.7",
    "HPEXPIRE h:# $ FIELDS 2 # #",
    "HDEL h:# #",
    "SADD u:# % % %",
    "SPOP u:#",
    "SPOP u:# 3",
    "SUNIONSTORE u:# u:# u:#",
    "ZADD z:# % # % %",
    "ZPOPMIN z:#",
    "BZPOPMAX z:# 0.01",
    "XADD x:# MAXLEN ~ 100 * a %",
    "XGROUP CREATE x:# g 0 MKSTREAM",
    "XREADGROUP GROUP g # COUNT 3 BLOCK 5 STREAMS x:# >",
    "XAUTOCLAIM x:# g # 0 0 COUNT 2",
    "UNLINK l:# x:#",
    "RENAME s:# s:#",
    "COPY h:# h:# DB 1 REPLACE",
    "MOVE s:# 2",
    "SELECT 0",
    "SELECT 1",
    "SELECT 2",
    "SWAPDB 1 2",
    "PUBLISH c %",
];

/// A nondeterministic script. Replicas stay consistent only if its effects are replicated instead of its
/// source.
const SCRIPT: &str = "redis.call('SADD', 'u:1', math.random(1000), redis.call('TIME')[2]) \
    redis.call('SPOP', 'u:1') redis.call('SET', KEYS[1], ARGV[1]) redis.call('SET', KEYS[2], ARGV[1])";

/// The increasing sequence numbers that a worker wrote to its marker key.
#[derive(Default, Clone)]
struct History {
    /// The last number sent.
    sent: u64,
    /// The last number acknowledged by the primary, by one replica and by both replicas.
    acked: [u64; NODES],
}

fn one_of<T: Copy>(rng: &mut Rng, list: &[T]) -> T {
    list[rng.below(list.len() as u64) as usize]
}

// ---- workload ----

/// Worker threads that write to a primary.
struct Workload {
    stop: Arc<AtomicBool>,
    workers: Vec<JoinHandle<History>>,
}

impl Workload {
    fn start(server: &ServerProcess, histories: &[History], rng: &mut Rng) -> Workload {
        let stop = Arc::new(AtomicBool::new(false));
        let start = |(worker, history): (usize, &History)| {
            let (client, history) = (server.connect(), history.clone());
            let (stop, seed) = (Arc::clone(&stop), Rng::from_seed(rng.below(u64::MAX)));
            std::thread::spawn(move || run_worker(client, worker, history, seed, &stop))
        };
        let workers = histories.iter().enumerate().map(start).collect();
        Workload { stop, workers }
    }

    fn finish(self) -> Vec<History> {
        self.stop.store(true, Ordering::Relaxed);
        self.workers.into_iter().map(|worker| worker.join().expect("no worker fails")).collect()
    }
}

/// Writes until `stop` is set, or the server is gone or has become a replica.
fn run_worker(
    mut client: Client,
    worker: usize,
    mut history: History,
    mut rng: Rng,
    stop: &AtomicBool,
) -> History {
    while !stop.load(Ordering::Relaxed) {
        let can_continue = match rng.below(12) {
            0 => write_marker(&mut client, worker, &mut history, &mut rng),
            1 => write_twins(&mut client, worker, &mut rng),
            2 => {
                // Large values quickly overflow the backlog.
                let value = vec![b'x'; rng.below(20_000) as usize];
                is_still_primary(client.try_call(&[
                    b"SET",
                    format!("big:{}", rng.below(50)).as_bytes(),
                    &value,
                ]))
            }
            _ => is_still_primary(line(&mut client, &random_command(&mut rng))),
        };
        if !can_continue {
            break;
        }
    }
    history
}

fn random_command(rng: &mut Rng) -> String {
    let template = one_of(rng, WRITES);
    let expand = |symbol: char| match symbol {
        '#' => rng.below(5).to_string(),
        '%' => rng.below(100_000).to_string(),
        '$' => (1 + rng.below(300)).to_string(),
        other => other.to_string(),
    };
    template.chars().map(expand).collect()
}

fn line(client: &mut Client, line: &str) -> Option<Reply> {
    client.try_call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

/// Returns true if the reply shows that the server is reachable and still a primary.
fn is_still_primary(reply: Option<Reply>) -> bool {
    const ROLE_ERRORS: [&str; 4] = ["READONLY", "UNBLOCKED", "EXECABORT", "MASTERDOWN"];
    match reply {
        None => false,
        Some(Reply::Error(text)) => !ROLE_ERRORS.iter().any(|prefix| text.starts_with(prefix)),
        Some(_) => true,
    }
}

/// Writes the next number to the worker's marker key and uses `WAIT` to count the replicas that have it.
fn write_marker(client: &mut Client, worker: usize, history: &mut History, rng: &mut Rng) -> bool {
    if !is_still_primary(line(client, "SELECT 0")) {
        return false;
    }
    history.sent += 1;
    let number = history.sent;
    match line(client, &format!("SET mark:{worker} {number}")) {
        Some(Reply::Text(_)) => history.acked[0] = number,
        other => return is_still_primary(other),
    }
    match line(client, &format!("WAIT {} {}", 1 + rng.below(2), 1 + rng.below(300))) {
        Some(Reply::Int(replicas)) => {
            let replicas = usize::try_from(replicas).expect("a number of replicas");
            history.acked[..=replicas.min(NODES - 1)].fill(number);
            true
        }
        other => is_still_primary(other),
    }
}

/// Atomically writes the same value to two keys.
fn write_twins(client: &mut Client, worker: usize, rng: &mut Rng) -> bool {
    let value = rng.below(1 << 30).to_string();
    let (one, other) = (format!("twin:{worker}"), format!("twin:{worker}:other"));
    if !is_still_primary(line(client, "SELECT 0")) {
        return false;
    }
    if rng.below(2) == 0 {
        let args = [SCRIPT, "2", &one, &other, &value].map(str::as_bytes);
        return is_still_primary(client.try_call(&[&[&b"EVAL"[..]], &args[..]].concat()));
    }
    let requests = ["MULTI".to_owned(), format!("SET {one} {value}"), format!("SET {other} {value}")];
    requests.iter().chain([&"EXEC".to_owned()]).all(|request| is_still_primary(line(client, request)))
}

// ---- servers ----

/// A server, which may be down, and the proxy through which its replicas connect.
struct Node {
    dir: tempfile::TempDir,
    running: Option<ServerProcess>,
    proxy: FaultProxy,
}

impl Node {
    fn client(&self) -> Client {
        self.running.as_ref().expect("the server is running").connect()
    }

    fn info(&self, field: &str) -> String {
        self.client().info(field)
    }

    /// Returns the server's replication offset.
    fn offset(&self) -> u64 {
        self.info("master_repl_offset").parse().expect("an offset")
    }

    fn signal(&self, signal: i32) {
        aikv_testkit::signal(self.running.as_ref().expect("the server is running").child.id(), signal);
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("server.log")).unwrap_or_default()
    }
}

/// A primary and its replicas.
struct Trio {
    nodes: Vec<Node>,
    primary: usize,
    options: Vec<String>,
    histories: Vec<History>,
    rng: Rng,
}

impl Trio {
    fn start(seed: u64) -> Trio {
        let mut rng = Rng::from_seed(seed);
        let mut options: Vec<String> = "--save|--enable-debug-command yes --repl-diskless-sync-delay 0 \
            --replica-announce-ip 127.0.0.1"
            .split(' ')
            .flat_map(|arg| arg.split('|'))
            .map(str::to_owned)
            .collect();
        options.insert(1, String::new());
        let varied: &[(&str, &[&str])] = &[
            ("--appendonly", &["yes", "no"]),
            ("--appendfsync", &["always", "everysec", "no"]),
            ("--repl-diskless-sync", &["yes", "no"]),
            ("--repl-diskless-load", &["disabled", "on-empty-db", "swapdb", "flushdb"]),
            ("--repl-backlog-size", &["16kb", "200kb", "10mb"]),
        ];
        for (name, values) in varied {
            options.extend([(*name).to_owned(), one_of(&mut rng, values).to_owned()]);
        }
        println!("AIKV_SEED={seed}: {}", options.join(" "));
        let node = |_| Node {
            dir: tempfile::TempDir::new().expect("a directory"),
            running: None,
            proxy: FaultProxy::start(),
        };
        let nodes = (0..NODES).map(node).collect();
        let histories = vec![History::default(); WORKERS];
        let mut trio = Trio { nodes, primary: 0, options, histories, rng };
        for node in 0..NODES {
            trio.start_node(node, &[]);
        }
        // Load enough data for a fault to hit in the middle of a full resync.
        let mut primary = trio.nodes[0].client();
        let value = vec![b'v'; 1000];
        for number in 0..2_000 {
            primary.send(&[b"SET", format!("old:{number}").as_bytes(), &value]).expect("send SET");
        }
        for _ in 0..2_000 {
            primary.read();
        }
        trio.attach_replicas();
        trio
    }

    fn has_option(&self, name: &str, value: &str) -> bool {
        self.options.windows(2).any(|pair| pair == [name, value])
    }

    fn start_node(&mut self, node: usize, more: &[&str]) {
        let Node { dir, running, proxy } = &mut self.nodes[node];
        let port = proxy.port.to_string();
        let options = self.options.iter().map(String::as_str);
        let args: Vec<&str> =
            options.chain(["--replica-announce-port", &port]).chain(more.iter().copied()).collect();
        let server = ServerProcess::aikv(dir.path(), &args);
        proxy.set_target(server.port);
        *running = Some(server);
    }

    fn kill(&mut self, node: usize) {
        self.nodes[node].running.take().expect("the server is running").kill();
        self.nodes[node].proxy.cut();
    }

    fn replicate_from(&self, node: usize, primary: usize) {
        let request = format!("REPLICAOF 127.0.0.1 {}", self.nodes[primary].proxy.port);
        // The server rejects `REPLICAOF` while it is loading.
        self.wait_for("REPLICAOF", || {
            matches!(self.nodes[node].client().line(&request), Reply::Text(text) if text.starts_with("OK"))
        });
    }

    fn replicas(&self) -> Vec<usize> {
        (0..NODES).filter(|node| *node != self.primary).collect()
    }

    fn attach_replicas(&self) {
        for node in self.replicas() {
            self.replicate_from(node, self.primary);
        }
    }

    fn random_replica(&mut self) -> usize {
        let replicas = self.replicas();
        one_of(&mut self.rng, &replicas)
    }

    fn proxy(&self) -> &FaultProxy {
        &self.nodes[self.primary].proxy
    }

    fn pause(&mut self, ms: u64) {
        std::thread::sleep(Duration::from_millis(self.rng.below(ms)));
    }

    fn start_workload(&mut self) -> Workload {
        let server = self.nodes[self.primary].running.as_ref().expect("the server is running");
        Workload::start(server, &self.histories, &mut self.rng)
    }

    /// Polls until `condition` holds, and panics after [`TIMEOUT`].
    fn wait_for(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < TIMEOUT, "{what}: not within {TIMEOUT:?}\n{}", self.state());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn state(&self) -> String {
        let show = |node: &Node| match &node.running {
            Some(server) => format!("{:?}", server.connect().line("INFO replication")),
            None => "down".to_owned(),
        };
        self.nodes.iter().map(show).collect::<Vec<_>>().join("\n")
    }
}

// ---- faults ----

/// Runs one round with a random fault and returns a description of the fault.
fn run_fault_round(trio: &mut Trio) -> &'static str {
    let load = trio.start_workload();
    trio.pause(250);
    let kind = trio.rng.below(8);
    // When the primary is lost, only writes acknowledged by replicas are guaranteed to survive.
    match kind {
        0 | 1 => {
            let node = trio.random_replica();
            trio.kill(node);
            trio.pause(100);
            let cut = 1_000 << trio.rng.below(12);
            trio.proxy().cut_after(cut);
            let port = trio.proxy().port.to_string();
            let replicaof = format!("127.0.0.1 {port}");
            trio.start_node(node, &["--replicaof", &replicaof]);
            trio.pause(200);
            trio.histories = load.finish();
            "a replica was killed"
        }
        2 | 3 => {
            let old = trio.primary;
            if trio.rng.below(2) == 0 && !trio.has_option("--repl-backlog-size", "16kb") {
                // Cut the links first, so that the replicas have different offsets. Skip the cut if the
                // backlog is small, because the replicas could then be in a full resync when the primary
                // dies.
                trio.proxy().cut();
                trio.pause(30);
            }
            trio.kill(old);
            trio.histories = load.finish();
            promote(trio);
            let load = trio.start_workload();
            trio.pause(100);
            trio.start_node(old, &[]);
            trio.pause(50);
            trio.replicate_from(old, trio.primary);
            trio.pause(100);
            trio.histories = load.finish();
            "the primary was killed"
        }
        4 => {
            let node = trio.rng.below(NODES as u64) as usize;
            trio.nodes[node].signal(libc::SIGSTOP);
            trio.pause(400);
            trio.nodes[node].signal(libc::SIGCONT);
            trio.histories = load.finish();
            "a server was suspended"
        }
        5 => {
            for _ in 0..=trio.rng.below(3) {
                trio.proxy().cut();
                trio.pause(60);
                let bytes = 100 << trio.rng.below(14);
                trio.proxy().cut_after(bytes);
                trio.pause(200);
            }
            trio.histories = load.finish();
            "links were cut"
        }
        6 if trio.has_option("--appendonly", "yes") => {
            // The primary recovers all acknowledged writes from its AOF and keeps its role.
            let primary = trio.primary;
            trio.kill(primary);
            trio.histories = load.finish();
            trio.start_node(primary, &[]);
            let load = trio.start_workload();
            trio.pause(200);
            trio.histories = load.finish();
            "the primary was restarted"
        }
        _ => {
            run_failover(trio);
            trio.histories = load.finish();
            "the roles were changed"
        }
    }
}

/// Promotes the replica with the highest offset after the primary was killed.
fn promote(trio: &mut Trio) {
    let offset = |node: &usize| trio.nodes[*node].offset();
    let furthest = trio.replicas().into_iter().max_by_key(offset).expect("there are replicas");
    for node in trio.replicas() {
        // Even the replica with the lower offset must have the writes that both replicas acknowledged.
        check_markers(trio, node, if node == furthest { 1 } else { 2 });
    }
    assert_eq!(trio.nodes[furthest].client().line("REPLICAOF NO ONE"), Reply::Text("OK".into()));
    trio.primary = furthest;
    check_markers(trio, furthest, 1);
    for worker in 0..WORKERS {
        let Reply::Text(found) = trio.nodes[furthest].client().line(&format!("GET mark:{worker}")) else {
            continue;
        };
        let found = found.parse().expect("a number");
        trio.histories[worker].acked = [found, 0, 0];
    }
    for node in trio.replicas().into_iter().filter(|node| trio.nodes[*node].running.is_some()) {
        trio.replicate_from(node, furthest);
    }
}

/// Runs `FAILOVER`. The third server remains a replica of the old primary until the round ends.
fn run_failover(trio: &mut Trio) {
    let old = trio.primary;
    let target = trio.random_replica();
    let request = match trio.rng.below(2) {
        0 => "FAILOVER".to_owned(),
        _ => format!("FAILOVER TO 127.0.0.1 {}", trio.nodes[target].proxy.port),
    };
    trio.wait_for("FAILOVER", || trio.nodes[old].client().line(&request) == Reply::Text("OK".into()));
    trio.wait_for("the end of the failover", || {
        trio.nodes[old].info("master_failover_state") == "no-failover"
    });
    let new = trio.replicas().into_iter().find(|node| trio.nodes[*node].info("role") == "master");
    trio.primary = new.unwrap_or(old);
    assert!(new.is_some(), "no replica was promoted\n{}", trio.state());
}

// ---- invariants ----

/// Checks that a server has every write acknowledged by `replicas` replicas, and no partial execution unit.
fn check_markers(trio: &Trio, node: usize, replicas: usize) {
    let mut client = trio.nodes[node].client();
    for (worker, history) in trio.histories.iter().enumerate() {
        let found = match client.line(&format!("GET mark:{worker}")) {
            Reply::Nil => 0,
            Reply::Text(text) => text.parse().expect("a number"),
            other => panic!("{other:?}"),
        };
        assert!(
            (history.acked[replicas]..=history.sent).contains(&found),
            "mark:{worker} is {found} on {node}, kept by {replicas} replicas: {:?}, sent {}\n{}",
            history.acked,
            history.sent,
            trio.state()
        );
        let twins = client.line(&format!("MGET twin:{worker} twin:{worker}:other"));
        let Reply::Array(twins) = twins else { panic!("{twins:?}") };
        assert_eq!(twins[0], twins[1], "half a unit of {worker} on {node}");
    }
}

/// Waits until the replicas reach the primary's offset, then checks that all datasets are equal.
fn check_equal(trio: &Trio) {
    let digest = |node: &Node| node.client().line("DEBUG DIGEST");
    trio.wait_for("replicas have everything", || {
        let end = trio.nodes[trio.primary].offset();
        trio.replicas().iter().all(|node| {
            let info = |field| trio.nodes[*node].info(field);
            info("master_link_status") == "up" && info("slave_repl_offset") == end.to_string()
        })
    });
    // Replicas delete expired keys only on the primary's `DEL`, which may still be in flight.
    let started = Instant::now();
    loop {
        let digests: Vec<Reply> = trio.nodes.iter().map(digest).collect();
        if digests.iter().all(|digest| *digest == digests[0]) {
            return;
        }
        let late = started.elapsed() > TIMEOUT / 4;
        assert!(!late, "the data differs: {digests:?}\n{}\n{}", differences(trio), trio.state());
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Lists the keys whose value or expire time differs between the servers.
fn differences(trio: &Trio) -> String {
    let mut clients: Vec<Client> = trio.nodes.iter().map(Node::client).collect();
    let mut found = Vec::new();
    for db in 0..3 {
        let mut keys = std::collections::BTreeSet::new();
        for client in &mut clients {
            client.line(&format!("SELECT {db}"));
            let Reply::Array(all) = client.line("KEYS *") else { panic!("KEYS must return an array") };
            keys.extend(all.into_iter().map(|key| format!("{key:?}")));
        }
        for key in keys {
            let name = key.trim_start_matches("Text(\"").trim_end_matches("\")");
            let mut query_all = |request: &str| -> Vec<Reply> {
                clients.iter_mut().map(|client| client.line(&format!("{request} {name}"))).collect()
            };
            let digests = query_all("DEBUG DIGEST-VALUE");
            let expire_times = query_all("PEXPIRETIME");
            if digests.iter().any(|one| *one != digests[0])
                || expire_times.iter().any(|one| *one != expire_times[0])
            {
                found.push(format!("db {db} {name}: {digests:?} {expire_times:?}"));
            }
        }
    }
    found.join("\n")
}

fn check_logs(trio: &Trio) {
    for node in &trio.nodes {
        let log = node.log();
        let bad = |line: &&str| line.contains("panicked") || line.contains("CRITICAL");
        let bad: Vec<&str> = log.lines().filter(bad).take(5).collect();
        assert!(bad.is_empty(), "{bad:?}");
    }
}

impl Drop for Trio {
    /// Prints the end of each server log if the test failed.
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (number, node) in self.nodes.iter().enumerate() {
                let log = node.log();
                let lines: Vec<&str> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(60)..].join("\n");
                eprintln!("---- server {number}, proxy port {}\n{last}", node.proxy.port);
            }
        }
    }
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

fn run_rounds(count: u64) {
    let seed = test_seed() % 1_000_000_007;
    let mut done = 0;
    while done < count {
        let mut trio = Trio::start(seed + done);
        check_equal(&trio);
        for _ in 0..ROUNDS_PER_TRIO.min(count - done) {
            let started = Instant::now();
            let what = run_fault_round(&mut trio);
            for node in &trio.nodes {
                node.proxy.cancel_cut();
            }
            if trio.rng.below(2) == 0 {
                trio.attach_replicas();
            }
            check_equal(&trio);
            check_markers(&trio, trio.primary, 0);
            check_logs(&trio);
            trio.attach_replicas();
            check_equal(&trio);
            done += 1;
            println!("round {done}: {what}, {} ms", started.elapsed().as_millis());
        }
    }
}

#[test]
fn replicas_converge_after_random_faults() {
    run_rounds(6);
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn replicas_converge_after_200_random_faults() {
    run_rounds(env_number("AIKV_ROUNDS").unwrap_or(200));
}

// ---- specific scenarios ----

/// Starts servers, each in a directory of its own.
fn start_all(dirs: &[tempfile::TempDir; NODES]) -> [ServerProcess; NODES] {
    [0, 1, 2].map(|node| {
        let args =
            "--appendonly no --enable-debug-command yes --repl-diskless-sync-delay 0 --repl-backlog-size";
        // Only the second server has a large backlog.
        let backlog = if node == 1 { "10mb" } else { "16kb" };
        let args: Vec<&str> = args.split(' ').chain([backlog, "--save", ""]).collect();
        ServerProcess::aikv(dirs[node].path(), &args)
    })
}

fn replicate_from(server: &ServerProcess, port: u16) {
    let request = format!("REPLICAOF 127.0.0.1 {port}");
    wait_until("REPLICAOF", || matches!(server.connect().line(&request), Reply::Text(_)));
}

fn digest(server: &ServerProcess) -> Reply {
    server.connect().line("DEBUG DIGEST")
}

fn fill(server: &ServerProcess, from: usize, to: usize) {
    let (mut client, value) = (server.connect(), [b'v'; 100]);
    for n in from..to {
        client.call(&[b"SET", format!("k:{n}").as_bytes(), &value]);
    }
}

/// Starts a fake primary that sends a corrupt RDB to every replica, and returns its port.
fn start_corrupt_primary() -> u16 {
    let port = aikv_testkit::port::free_port();
    let listener = std::net::TcpListener::bind(("127.0.0.1", port)).expect("a free port");
    let rdb = b"REDIS0011\x00\x01k\x01v\xc8";
    let header = format!("+PONG\r\n+OK\r\n+OK\r\n+OK\r\n+FULLRESYNC {} 7\r\n$14\r\n", "a".repeat(40));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _gone_already = stream.write_all(&[header.as_bytes(), rdb].concat());
            let _gone_already = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    port
}

/// A failed full resync has emptied the replica. The replica must not resume from its old offset, even though
/// another server could serve that offset.
#[test]
fn replica_emptied_by_failed_resync_does_full_resync() {
    let dirs = [(); NODES].map(|()| tempfile::TempDir::new().expect("a directory"));
    let [first, second, third] = start_all(&dirs);
    fill(&first, 0, 100);
    replicate_from(&second, first.port);
    replicate_from(&third, first.port);
    wait_until("both are up", || [&second, &third].iter().all(|server| digest(server) == digest(&first)));
    replicate_from(&third, start_corrupt_primary());
    wait_until("its data is gone", || third.connect().line("DBSIZE") == Reply::Int(0));
    replicate_from(&third, second.port);
    wait_until("it has all data", || digest(&third) == digest(&first));
}

#[test]
fn replica_behind_backlog_converges_through_full_resync() {
    let dirs = [(); 2].map(|()| tempfile::TempDir::new().expect("a directory"));
    let args = "--appendonly yes --enable-debug-command yes --repl-diskless-sync-delay 0";
    let args: Vec<&str> = args.split(' ').chain(["--repl-backlog-size", "16kb"]).collect();
    let [primary, replica] = [0, 1].map(|node| ServerProcess::aikv(dirs[node].path(), &args));
    replicate_from(&replica, primary.port);
    wait_until("the link is up", || replica.connect().info("master_link_status") == "up");
    let mut client = primary.connect();
    let failed_before: u64 = client.info("sync_partial_err").parse().expect("a number");
    // Nothing listens on port 1.
    replicate_from(&replica, 1);
    wait_until("the link is down", || client.info("connected_slaves") == "0");
    fill(&primary, 0, 3_000);
    replicate_from(&replica, primary.port);
    wait_until("the replica has all data", || digest(&replica) == digest(&primary));
    assert_eq!(client.info("sync_partial_err"), (failed_before + 1).to_string());
    assert_eq!(client.info("sync_full"), "2");
}

/// The primary dies while a replica loads the RDB that the primary sent. That RDB may be the only remaining
/// copy of the data.
#[test]
fn replica_keeps_received_rdb_when_primary_dies_during_load() {
    let dirs = [(); NODES].map(|()| tempfile::TempDir::new().expect("a directory"));
    let [mut first, second, third] = start_all(&dirs);
    fill(&first, 0, 2_000);
    let data = digest(&first);
    third.connect().line("CONFIG SET key-load-delay 1000 loading-process-events-interval-bytes 1024");
    replicate_from(&third, first.port);
    wait_until("it loads", || third.connect().info("loading") == "1");
    first.kill();
    wait_until("that ends", || third.connect().info("loading") == "0");
    assert_eq!((digest(&third), third.connect().info("master_link_status")), (data.clone(), "down".into()));
    assert_eq!(third.connect().line("REPLICAOF NO ONE"), Reply::Text("OK".into()));
    replicate_from(&second, third.port);
    wait_until("another one has it too", || digest(&second) == data);
}

/// Writes to a database that the replica does not have must not be applied to another database.
#[test]
fn replica_disconnects_on_select_of_missing_db() {
    let dirs = [(); 2].map(|()| tempfile::TempDir::new().expect("a directory"));
    let start = |node: usize, databases| {
        ServerProcess::aikv(dirs[node].path(), &["--save", "", "--databases", databases])
    };
    let (primary, replica) = (start(0, "32"), start(1, "16"));
    replicate_from(&replica, primary.port);
    let mut client = primary.connect();
    client.line("SET k 1");
    wait_until("it follows", || replica.connect().line("EXISTS k") == Reply::Int(1));
    for line in ["SELECT 20", "MULTI", "LPUSH q x", "EXEC"] {
        client.line(line);
    }
    wait_until("the link is down", || replica.connect().info("master_link_status") == "down");
    assert_eq!(replica.connect().line("EXISTS q"), Reply::Int(0));
}
