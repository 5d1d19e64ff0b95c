//! Fault test with six real servers, each in its own network namespace. Primaries are killed, paused and
//! partitioned in one or both directions, while slots move between the shards. Clients can always reach every
//! node, so a write that an isolated primary acknowledged would show up as lost. Requires root, `ip`, `nft`
//! and `redis-cli`. A variant has three nodes with `cluster-mode ha`, and standalone clients in several
//! databases behind a round-robin balancer.
//!
//! Run with `make test-partitions`. `AIKV_SECONDS` sets the duration of the faults. Set
//! `AIKV_PEER` to the name of a reference server, such as `valkey`, to test that one instead.
#![allow(clippy::disallowed_types)] // These tests run in real time.

use aikv_sys::util::hash_slot::key_slot;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::collections::HashSet;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The path of the binary under test.
const AIKV: &str = env!("CARGO_BIN_EXE_aikv");

const NODES: usize = 6;
const WORKERS: usize = 12;
const PORT: u16 = 7000;
const SERVICE_NODES: usize = 3;
const SERVICE_PORT: u16 = 6379;
const REPLY_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns the server binary to test instead of AiKv, if any.
fn other_program() -> Option<String> {
    std::env::var("AIKV_PEER").ok().map(|name| aikv_testkit::reference(&name))
}

/// Returns the second octet of the subnet. Set `AIKV_NET=78` to run a second instance concurrently.
fn net() -> u8 {
    std::env::var("AIKV_NET").ok().and_then(|text| text.parse().ok()).unwrap_or(77)
}

fn subnet() -> String {
    format!("10.{}.0", net())
}

fn host(idx: usize) -> String {
    format!("{}.{}", subnet(), idx + 1)
}

/// Returns the name prefix of this run's namespaces and interfaces.
fn prefix() -> String {
    format!("aikv{}", net())
}

fn namespace(idx: usize) -> String {
    format!("{}-{}", prefix(), idx + 1)
}

fn run(line: &str) -> bool {
    let argv: Vec<&str> = line.split_whitespace().collect();
    let status = Command::new(argv[0]).args(&argv[1..]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// The test network: a bridge and one namespace per node. A lock allows only one at a time per process.
struct Network {
    _lock: MutexGuard<'static, ()>,
}

impl Network {
    fn new() -> Network {
        static LOCK: Mutex<()> = Mutex::new(());
        let network = Network { _lock: LOCK.lock().unwrap_or_else(PoisonError::into_inner) };
        // Clean up after a run that was killed.
        network.remove();
        let must =
            |line: String| assert!(run(&line), "{line} failed; this test needs root, iproute2 and nftables");
        // The bridge has a namespace of its own, because Docker makes the host drop bridged traffic.
        let hub = format!("{}-hub", prefix());
        must(format!("ip netns add {hub}"));
        must(format!("ip -n {hub} link add name switch up type bridge"));
        must(format!("ip link add {hub} type veth peer name clients netns {hub}"));
        must(format!("ip -n {hub} link set clients master switch up"));
        must(format!("ip addr add {}.254/24 dev {hub}", subnet()));
        must(format!("ip link set {hub} up"));
        for idx in 0..NODES {
            let (name, link) = (namespace(idx), format!("{}-v{}", prefix(), idx + 1));
            must(format!("ip netns add {name}"));
            must(format!("ip -n {hub} link add {link} type veth peer name eth0 netns {name}"));
            must(format!("ip -n {hub} link set {link} master switch up"));
            must(format!("ip -n {name} addr add {}/24 dev eth0", host(idx)));
            must(format!("ip -n {name} link set eth0 up"));
            must(format!("ip -n {name} link set lo up"));
            // Allow binding to any address, as hosts with keepalived do.
            must(format!("ip netns exec {name} sysctl -qw net.ipv4.ip_nonlocal_bind=1"));
            must(format!("ip netns exec {name} nft add table inet cut"));
            for (chain, hook) in [("in", "input"), ("out", "output")] {
                let rule = format!("{{ type filter hook {hook} priority 0 ; }}");
                must(format!("ip netns exec {name} nft add chain inet cut {chain} {rule}"));
            }
        }
        network
    }

    fn remove(&self) {
        // Deleting the namespace would remove the interface too, but asynchronously.
        run(&format!("ip link del {}-hub", prefix()));
        run(&format!("ip netns del {}-hub", prefix()));
        for idx in 0..NODES {
            run(&format!("ip netns del {}", namespace(idx)));
        }
    }

    /// Drops a node's traffic from (`in`) or to (`out`) the other nodes. Clients are not affected.
    fn partition(&self, idx: usize, chain: &str) {
        let side = if chain == "in" { "saddr" } else { "daddr" };
        let rule = format!("ip {side} {}-{} ip {side} != {} drop", host(0), host(NODES - 1), host(idx));
        assert!(
            run(&format!("ip netns exec {} nft add rule inet cut {chain} {rule}", namespace(idx))),
            "{rule}"
        );
    }

    /// Changes a node's IP address.
    fn set_address(&self, idx: usize, host: &str) {
        let name = namespace(idx);
        assert!(run(&format!("ip -n {name} addr flush dev eth0")));
        assert!(run(&format!("ip -n {name} addr add {host}/24 dev eth0")));
        // Flush the ARP caches, which may hold the address's previous owner.
        for other in 0..NODES {
            run(&format!("ip -n {} neigh flush all", namespace(other)));
        }
        run(&format!("ip neigh flush dev {}-hub", prefix()));
    }

    fn heal(&self, idx: usize) {
        for chain in ["in", "out"] {
            assert!(run(&format!("ip netns exec {} nft flush chain inet cut {chain}", namespace(idx))));
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Starts node `idx` on its default address, without waiting for it.
fn start_node(program: &str, dir: &Path, idx: usize) -> ServerProcess {
    start_node_at(program, dir, idx, &host(idx))
}

fn start_node_at(program: &str, dir: &Path, idx: usize, host: &str) -> ServerProcess {
    start_node_with(program, dir, idx, host, &[])
}

/// `ip netns exec` replaces itself with the server, so signals reach the server directly.
fn start_node_with(program: &str, dir: &Path, idx: usize, host: &str, args: &[&str]) -> ServerProcess {
    let dir = dir.join(idx.to_string());
    std::fs::create_dir_all(&dir).expect("create directory");
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &namespace(idx), program]);
    command.args(["--port", &PORT.to_string(), "--bind", host, "--appendonly", "yes"]);
    command.args(["--cluster-enabled", "yes", "--protected-mode", "no", "--save", ""]);
    command.args(["--cluster-node-timeout", "2000", "--dir", &dir.display().to_string()]);
    ServerProcess::spawn(command.args(args), &dir, PORT)
}

/// The observations of one worker.
#[derive(Default)]
struct WorkerStats {
    acknowledged: Vec<i64>,
    /// The time of each acknowledgment.
    times: Vec<Instant>,
    /// Reads that missed a previously acknowledged write.
    stale: usize,
    /// Writes with an unknown outcome.
    unknown: usize,
}

fn connect(idx: usize) -> Option<Client> {
    Client::connect_timeout(&host(idx), PORT, REPLY_TIMEOUT)
}

/// Sends a request, following redirects and retrying after errors. Returns `None` if the outcome is unknown.
/// The key's numeric suffix selects the first node, so that every node has some clients.
fn call_cluster(client: &mut Option<(usize, Client)>, args: &[&str], stop: &AtomicBool) -> Option<Reply> {
    let argv: Vec<&[u8]> = args.iter().map(|word| word.as_bytes()).collect();
    let first = args[1].rsplit(':').next().and_then(|number| number.parse::<usize>().ok()).unwrap_or(0);
    let mut idx = client.as_ref().map_or(first % NODES, |(idx, _)| *idx);
    let mut is_asking = false;
    while !stop.load(Ordering::Relaxed) {
        if client.as_ref().is_none_or(|(connected, _)| *connected != idx) {
            *client = connect(idx).map(|new| (idx, new));
        }
        let Some((_, connection)) = client else {
            idx = (idx + 1) % NODES;
            std::thread::sleep(Duration::from_millis(2));
            continue;
        };
        let is_connected = !std::mem::take(&mut is_asking) || connection.try_call(&[b"ASKING"]).is_some();
        match is_connected.then(|| connection.try_call(&argv)).flatten() {
            None => {
                let next = (idx + 1) % NODES;
                *client = connect(next).map(|new| (next, new));
                return None;
            }
            Some(Reply::Error(error)) if error.starts_with("MOVED") || error.starts_with("ASK") => {
                let address = error.rsplit(' ').next().unwrap_or_default();
                idx = (0..NODES)
                    .find(|idx| address == format!("{}:{PORT}", host(*idx)))
                    .expect("redirect to a known node");
                is_asking = error.starts_with("ASK");
                std::thread::sleep(Duration::from_millis(1));
            }
            Some(Reply::Error(_)) => {
                idx = (idx + 1) % NODES;
                std::thread::sleep(Duration::from_millis(5));
            }
            reply => return reply,
        }
    }
    None
}

/// A worker's connection.
enum WorkerClient {
    /// A cluster client, and the node that it is connected to.
    Cluster(Option<(usize, Client)>),
    /// A standalone client of the balancer on this local port.
    Standalone(u16, Option<Client>),
}

impl WorkerClient {
    fn new(balancer_port: Option<u16>) -> WorkerClient {
        balancer_port.map_or(WorkerClient::Cluster(None), |port| WorkerClient::Standalone(port, None))
    }

    /// Sends a request. Returns `None` if the outcome is unknown.
    fn call(&mut self, args: &[&str], stop: &AtomicBool) -> Option<Reply> {
        match self {
            WorkerClient::Cluster(client) => call_cluster(client, args, stop),
            WorkerClient::Standalone(port, client) => call_standalone(*port, client, args, stop),
        }
    }
}

/// Sends a request through the balancer. The last digit of the key selects the database.
fn call_standalone(
    port: u16,
    client: &mut Option<Client>,
    args: &[&str],
    stop: &AtomicBool,
) -> Option<Reply> {
    let db = &args[1][args[1].len() - 1..];
    while client.is_none() && !stop.load(Ordering::Relaxed) {
        *client = Client::connect_timeout("127.0.0.1", port, REPLY_TIMEOUT);
        client.take_if(|client| client.try_call(&[b"SELECT", db.as_bytes()]).is_none());
    }
    let argv: Vec<&[u8]> = args.iter().map(|word| word.as_bytes()).collect();
    let reply = client.as_mut()?.try_call(&argv);
    assert!(!matches!(reply, Some(Reply::Error(_))), "a standalone client got {reply:?}");
    client.take_if(|_| reply.is_none());
    reply
}

/// Starts a TCP balancer without health checks for the service ports, and returns its local port.
fn start_balancer() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind the balancer");
    let port = listener.local_addr().expect("a bound socket").port();
    let copy = |from: &TcpStream, to: &TcpStream| {
        let _closed = from.set_nodelay(true).and_then(|()| std::io::copy(&mut &*from, &mut &*to));
        let _closed = to.shutdown(Shutdown::Both);
    };
    let forward = move |client: TcpStream, idx: usize| {
        let address = SocketAddr::new(host(idx).parse().expect("an IP address"), SERVICE_PORT);
        let Ok(server) = TcpStream::connect_timeout(&address, REPLY_TIMEOUT) else { return };
        std::thread::scope(|scope| {
            scope.spawn(|| copy(&client, &server));
            copy(&server, &client);
        });
    };
    std::thread::spawn(move || {
        for (client, idx) in listener.incoming().flatten().zip((0..SERVICE_NODES).cycle()) {
            std::thread::spawn(move || forward(client, idx));
        }
    });
    port
}

/// Reads the last `count` numbers of a list. A write that has timed out may still be executed after later
/// ones, so the last acknowledged write need not be the last element.
fn read_tail(client: &mut WorkerClient, key: &str, count: usize, stop: &AtomicBool) -> Option<Vec<i64>> {
    let Reply::Array(found) = client.call(&["LRANGE", key, &format!("-{count}"), "-1"], stop)? else {
        return None;
    };
    Some(found.iter().map(parse_number).collect())
}

fn parse_number(reply: &Reply) -> i64 {
    match reply {
        Reply::Text(text) => text.parse().expect("a number"),
        other => panic!("{other:?}"),
    }
}

fn run_worker(mut client: WorkerClient, key: &str, stop: &AtomicBool, stats: &Mutex<WorkerStats>) {
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let text = number.to_string();
        let pushed = client.call(&["RPUSH", key, &text], stop);
        let mut worker = stats.lock().expect("no worker panics");
        match pushed {
            Some(Reply::Int(_)) => {
                worker.acknowledged.push(number);
                worker.times.push(Instant::now());
            }
            _ => worker.unknown += 1,
        }
        let (last, unknown) = (worker.acknowledged.last().copied(), worker.unknown);
        drop(worker);
        if number % 4 == 0
            && let Some(last) = last
            && let Some(tail) = read_tail(&mut client, key, unknown + 1, stop)
        {
            let mut worker = stats.lock().expect("no worker panics");
            if !tail.contains(&last) {
                let node = match &client {
                    WorkerClient::Cluster(client) => client.as_ref().map(|(idx, _)| *idx),
                    WorkerClient::Standalone(..) => None,
                };
                println!("stale read of {key} on node {node:?}: {last} is not in {tail:?}");
                worker.stale += 1;
            } else if tail.last().is_some_and(|newest| *newest < last) {
                println!("a write to {key} that had timed out was executed after write {last}");
            }
        }
        std::thread::sleep(Duration::from_millis(8));
    }
}

/// Returns the nodes that report the role `master`.
fn primaries() -> Vec<usize> {
    let is_master =
        |idx: &usize| connect(*idx).and_then(|mut c| c.try_call(&[b"ROLE"])).is_some_and(is_primary);
    (0..NODES).filter(is_master).collect()
}

fn is_primary(role: Reply) -> bool {
    matches!(role, Reply::Array(argv) if argv.first() == Some(&Reply::Text("master".to_owned())))
}

// ---- resharding ----

/// A shard's primary, as it describes itself.
struct Primary {
    idx: usize,
    id: String,
}

/// Sends a command of the operator. Returns `None` after an error or a timeout.
fn operate(idx: usize, argv: &[&str]) -> Option<Reply> {
    let argv: Vec<&[u8]> = argv.iter().map(|word| word.as_bytes()).collect();
    let reply = Client::connect_timeout(&host(idx), PORT, Duration::from_secs(2))?.try_call(&argv);
    reply.filter(|reply| !matches!(reply, Reply::Error(_)))
}

/// Returns the current primary of the shard of node `idx`.
fn primary_of(idx: usize) -> Option<Primary> {
    let Reply::Array(role) = operate(idx, &["ROLE"])? else { return None };
    let followed = (0..NODES).find(|other| role.get(1) == Some(&Reply::Text(host(*other))));
    let idx = followed.unwrap_or(idx);
    let Reply::Text(id) = operate(idx, &["CLUSTER", "MYID"])? else { return None };
    Some(Primary { idx, id })
}

/// Returns the node that node `idx` lists as the primary of `slot`.
fn owner_of(slot: u16, idx: usize) -> Option<usize> {
    let Reply::Array(ranges) = operate(idx, &["CLUSTER", "SLOTS"])? else { return None };
    ranges.iter().find_map(|range| {
        let Reply::Array(range) = range else { return None };
        let [Reply::Int(first), Reply::Int(last), Reply::Array(primary), ..] = &range[..] else {
            return None;
        };
        let owner = (0..NODES).find(|idx| primary.first() == Some(&Reply::Text(host(*idx))));
        owner.filter(|_| (*first..=*last).contains(&i64::from(slot)))
    })
}

/// Makes one attempt to move a slot from the shard of node `from` to that of node `to`. A key-by-key move
/// follows the steps of `redis-cli`. Returns `None` if the attempt must be repeated.
fn try_move_slot(slot: u16, from: usize, to: usize, is_atomic: bool) -> Option<()> {
    let (source, target, number) = (primary_of(from)?, primary_of(to)?, slot.to_string());
    if owner_of(slot, target.idx)? == target.idx {
        return Some(());
    }
    if is_atomic {
        operate(source.idx, &["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &number, &number, "NODE", &target.id]);
        return None;
    }
    operate(target.idx, &["CLUSTER", "SETSLOT", &number, "IMPORTING", &source.id])?;
    operate(source.idx, &["CLUSTER", "SETSLOT", &number, "MIGRATING", &target.id])?;
    while let Reply::Array(keys) = operate(source.idx, &["CLUSTER", "GETKEYSINSLOT", &number, "1"])?
        && let Some(Reply::Text(key)) = keys.first()
    {
        let (host, port) = (host(target.idx), PORT.to_string());
        operate(source.idx, &["MIGRATE", &host, &port, key, "0", "1000", "REPLACE"])?;
    }
    operate(target.idx, &["CLUSTER", "SETSLOT", &number, "NODE", &target.id])?;
    operate(source.idx, &["CLUSTER", "SETSLOT", &number, "NODE", &target.id]).map(drop)
}

/// Moves the workers' slots between the shards until `stop` is set, alternating between key-by-key and atomic
/// migration. Each move is retried until it is complete. Returns the number of moves.
fn run_resharding(stop: &AtomicBool) -> usize {
    let mut moves = 0;
    for round in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        std::thread::sleep(Duration::from_millis(300));
        let slot = key_slot(format!("list:{}", round % WORKERS).as_bytes());
        let Some(to) = primary_of((round + round / WORKERS) % NODES) else { continue };
        let Some(from) = owner_of(slot, to.idx).filter(|from| *from != to.idx) else { continue };
        // A partitioned node has an outdated topology, so check that the supposed owner also lists itself as
        // the owner.
        if owner_of(slot, from) != Some(from) || primary_of(from).is_none_or(|source| source.idx == to.idx) {
            continue;
        }
        let started = Instant::now();
        while try_move_slot(slot, from, to.idx, moves % 2 == 1).is_none() {
            assert!(
                started.elapsed() < Duration::from_secs(120),
                "slot {slot} does not move to node {}",
                to.idx
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        moves += 1;
    }
    moves
}

// ---- faults ----

/// Injects the fault `FAULTS[kind]` on a node for a few seconds.
fn inject_fault(
    kind: usize,
    idx: usize,
    network: &Network,
    servers: &mut [ServerProcess],
    start_server: &dyn Fn(usize) -> ServerProcess,
) {
    match kind {
        0 => {
            servers[idx].signal(libc::SIGKILL);
            std::thread::sleep(Duration::from_secs(2));
            servers[idx] = start_server(idx);
        }
        1 => {
            servers[idx].signal(libc::SIGSTOP);
            std::thread::sleep(Duration::from_secs(5));
            servers[idx].signal(libc::SIGCONT);
        }
        _ => {
            if kind != 3 {
                network.partition(idx, "in");
            }
            if kind != 4 {
                network.partition(idx, "out");
            }
            std::thread::sleep(Duration::from_secs(5));
            network.heal(idx);
        }
    }
}

const FAULTS: [&str; 5] = ["kill -9", "SIGSTOP", "partitioned", "cannot send", "cannot receive"];

fn create_cluster(program: &str) {
    let nodes: Vec<String> = (0..NODES).map(|idx| format!("{}:{PORT}", host(idx))).collect();
    let started = Instant::now();
    while (0..NODES).any(|idx| connect(idx).is_none()) {
        assert!(started.elapsed() < Duration::from_secs(20), "{program} does not start");
        std::thread::sleep(Duration::from_millis(50));
    }
    let line = format!("redis-cli --cluster create {} --cluster-replicas 1 --cluster-yes", nodes.join(" "));
    assert!(run(&line), "{line}");
    let is_ok = |idx: usize| {
        let info = connect(idx).and_then(|mut client| client.try_call(&[b"CLUSTER", b"INFO"]));
        matches!(info, Some(Reply::Text(text)) if text.contains("cluster_state:ok"))
    };
    while !(0..NODES).all(is_ok) {
        assert!(started.elapsed() < Duration::from_secs(60), "the cluster did not reach state ok");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns the longest time between `from` and `to` during which any one worker had no write acknowledged.
fn longest_gap(stats: &[Arc<Mutex<WorkerStats>>], from: Instant, to: Instant) -> Duration {
    let gap = |worker: &Arc<Mutex<WorkerStats>>| {
        let worker = worker.lock().expect("no worker panics");
        let first = worker.times.partition_point(|time| *time < from).saturating_sub(1);
        let mut times: Vec<Instant> =
            worker.times[first..].iter().copied().take_while(|time| *time < to).collect();
        times.push(to);
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    };
    stats.iter().map(gap).max().unwrap_or_default()
}

#[test]
#[ignore = "changes the network; run with make test-partitions"]
fn acknowledged_writes_survive_kills_pauses_and_partitions() {
    let program = other_program().unwrap_or_else(|| AIKV.to_owned());
    let dir = tempfile::tempdir().expect("create directory");
    let network = Network::new();
    let start_server = |idx: usize| start_node(&program, dir.path(), idx);
    let mut servers: Vec<ServerProcess> = (0..NODES).map(start_server).collect();
    create_cluster(&program);
    run_under_faults(&program, None, &mut |kind, idx| {
        inject_fault(kind, idx, &network, &mut servers, &start_server)
    });
}

#[test]
#[ignore = "changes the network; run with make test-partitions"]
fn standalone_clients_behind_a_balancer_lose_no_write_in_ha_mode() {
    assert!(other_program().is_none(), "only AiKv has this mode");
    let dir = tempfile::tempdir().expect("create directory");
    let network = Network::new();
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "a secret of sufficient length").expect("write the secret");
    let (seeds, secret) = ((0..SERVICE_NODES).map(host).collect::<Vec<_>>().join(","), secret.display());
    let line = format!(
        "--cluster-mode ha --service-port {SERVICE_PORT} --cluster-seeds {seeds} --cluster-initial-nodes \
         {SERVICE_NODES} --cluster-secret-file {secret}"
    );
    let args: Vec<&str> = line.split(' ').collect();
    let start_server = |idx: usize| start_node_with(AIKV, dir.path(), idx, &host(idx), &args);
    let mut servers: Vec<ServerProcess> = (0..SERVICE_NODES).map(start_server).collect();
    wait_until("a leader", || primaries().len() == 1);
    let mut inject = |kind, idx| inject_fault(kind, idx, &network, &mut servers, &start_server);
    run_under_faults(AIKV, Some(start_balancer()), &mut inject);
}

/// Runs the workers while `inject` applies faults to the primaries, and checks the result. With a
/// `balancer_port`, the workers are standalone clients and no slots move.
fn run_under_faults(program: &str, balancer_port: Option<u16>, inject: &mut dyn FnMut(usize, usize)) {
    let seconds = std::env::var("AIKV_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(90);
    let stop = Arc::new(AtomicBool::new(false));
    let stats: Vec<Arc<Mutex<WorkerStats>>> = (0..WORKERS).map(|_| Arc::default()).collect();
    let start = |(number, stats): (usize, &Arc<Mutex<WorkerStats>>)| {
        let (stop, stats) = (Arc::clone(&stop), Arc::clone(stats));
        std::thread::spawn(move || {
            run_worker(WorkerClient::new(balancer_port), &format!("list:{number}"), &stop, &stats)
        })
    };
    let workers: Vec<_> = stats.iter().enumerate().map(start).collect();
    // Redis 7.0 has no atomic slot migration, so a server other than AiKv is tested with faults only, and no
    // slots move.
    let stop_resharding = Arc::clone(&stop);
    let moves_slots = other_program().is_none() && balancer_port.is_none();
    let resharding = moves_slots.then(|| std::thread::spawn(move || run_resharding(&stop_resharding)));
    let started = Instant::now();
    let mut gaps: Vec<(Duration, usize)> = Vec::new();
    for round in 0.. {
        std::thread::sleep(Duration::from_secs(3));
        if started.elapsed() > Duration::from_secs(seconds) {
            break;
        }
        let current_primaries = primaries();
        let Some(idx) = current_primaries.get(round / FAULTS.len() % current_primaries.len().max(1)).copied()
        else {
            continue;
        };
        let (kind, fault_time) = (round % FAULTS.len(), Instant::now());
        inject(kind, idx);
        std::thread::sleep(Duration::from_secs(4));
        gaps.push((longest_gap(&stats, fault_time, Instant::now()), kind));
    }
    std::thread::sleep(Duration::from_secs(3));
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.join().expect("no worker panics");
    }
    let moves = resharding.map(|resharding| resharding.join().expect("every slot move finishes"));
    println!("slots moved: {moves:?}");
    assert_ne!(moves, Some(0), "no slot has moved");
    let lost = report(program, balancer_port, &stats, gaps);
    assert!(lost == 0 || other_program().is_some(), "{lost} acknowledged writes are lost");
    let stale: usize = stats.iter().map(|worker| worker.lock().expect("no worker panics").stale).sum();
    assert!(stale == 0 || other_program().is_some(), "{stale} reads missed an acknowledged write");
}

/// On the throttled link, replicating the value takes longer than the election timeout.
#[test]
#[ignore = "changes the network; run with make test-partitions"]
fn large_value_on_slow_link_causes_no_failover() {
    let program = other_program().unwrap_or_else(|| AIKV.to_owned());
    let dir = tempfile::tempdir().expect("create directory");
    let _network = Network::new();
    let _servers: Vec<ServerProcess> = (0..NODES).map(|idx| start_node(&program, dir.path(), idx)).collect();
    create_cluster(&program);
    for idx in 0..NODES {
        let rule = "qdisc add dev eth0 root tbf rate 200mbit burst 256k latency 50ms";
        assert!(run(&format!("tc -n {} {rule}", namespace(idx))), "{rule}");
    }
    let (initial_primaries, value) = (primaries(), vec![b'x'; 30_000_000]);
    let set = |idx: &usize| {
        let mut client = Client::connect_timeout(&host(*idx), PORT, Duration::from_secs(30))?;
        client.try_call(&[b"SET", b"long", &value])
    };
    let replies: Vec<_> = initial_primaries.iter().map(set).collect();
    assert!(replies.contains(&Some(Reply::Text("OK".to_owned()))), "{replies:?}");
    assert_eq!(primaries(), initial_primaries);
}

/// Returns a node's string reply, or an empty string if there is none.
fn text_reply(host: &str, argv: &[&str]) -> String {
    let argv: Vec<&[u8]> = argv.iter().map(|word| word.as_bytes()).collect();
    let client = Client::connect_timeout(host, PORT, Duration::from_secs(5));
    match client.and_then(|mut client| client.try_call(&argv)) {
        Some(Reply::Text(text)) => text,
        _ => String::new(),
    }
}

/// Waits until every node lists all `node_ids` as healthy at the corresponding `hosts`.
fn wait_for_addresses(node_ids: &[String], hosts: &[String]) {
    let started = Instant::now();
    let is_found = |host: &String| {
        let nodes = text_reply(host, &["CLUSTER", "NODES"]);
        let has = |(name, host): (&String, &String)| {
            let start = format!("{name} {host}:{PORT}@");
            nodes.lines().any(|line| line.starts_with(&start) && !line.contains("fail"))
        };
        let is_ok = text_reply(host, &["CLUSTER", "INFO"]).contains("cluster_state:ok");
        is_ok && node_ids.iter().zip(hosts).all(has)
    };
    while !hosts.iter().all(is_found) {
        let nodes = || hosts.iter().map(|host| text_reply(host, &["CLUSTER", "NODES"])).collect::<Vec<_>>();
        assert!(started.elapsed() < Duration::from_secs(60), "{hosts:?}\n{}", nodes().join("\n"));
        std::thread::sleep(Duration::from_millis(100));
    }
    println!("found after {:?}", started.elapsed());
}

#[test]
#[ignore = "changes the network; run with make test-partitions"]
fn nodes_rejoin_after_address_change() {
    let program = AIKV;
    let dir = tempfile::tempdir().expect("create directory");
    let network = Network::new();
    let mut servers: Vec<ServerProcess> =
        (0..NODES).map(|idx| start_node(program, dir.path(), idx)).collect();
    create_cluster(program);
    let mut hosts: Vec<String> = (0..NODES).map(host).collect();
    let node_ids: Vec<String> = hosts.iter().map(|host| text_reply(host, &["CLUSTER", "MYID"])).collect();
    wait_for_addresses(&node_ids, &hosts);
    let move_all = |servers: &mut Vec<ServerProcess>, hosts: &[String], bind: Option<&str>| {
        servers.clear();
        for (idx, host) in hosts.iter().enumerate() {
            network.set_address(idx, host);
        }
        let start =
            |(idx, host): (usize, &String)| start_node_at(program, dir.path(), idx, bind.unwrap_or(host));
        servers.extend(hosts.iter().enumerate().map(start));
    };
    // Rotate the addresses, as when containers restart in a different order.
    hosts.rotate_left(1);
    move_all(&mut servers, &hosts, None);
    wait_for_addresses(&node_ids, &hosts);
    // Move a single node.
    drop(servers.remove(0));
    hosts[0] = host(50);
    network.set_address(0, &hosts[0]);
    servers.insert(0, start_node_at(program, dir.path(), 0, "0.0.0.0"));
    wait_for_addresses(&node_ids, &hosts);
    // Move all nodes to unknown addresses, which requires CLUSTER MEET.
    hosts = (100..100 + NODES).map(host).collect();
    move_all(&mut servers, &hosts, Some("0.0.0.0"));
    for other in &hosts[1..] {
        let started = Instant::now();
        while text_reply(&hosts[0], &["CLUSTER", "MEET", other, &PORT.to_string()]) != "OK" {
            assert!(started.elapsed() < Duration::from_secs(20), "CLUSTER MEET {other} keeps failing");
        }
    }
    wait_for_addresses(&node_ids, &hosts);
}

/// Reads a whole list in pages, so that each request stays within the timeout.
fn read_list(mut client: WorkerClient, key: &str) -> Vec<Reply> {
    const PAGE_LEN: usize = 1000;
    let (stop, mut all) = (AtomicBool::new(false), Vec::new());
    loop {
        let (first, last) = (all.len().to_string(), (all.len() + PAGE_LEN - 1).to_string());
        let found = (0..20).find_map(|_| client.call(&["LRANGE", key, &first, &last], &stop));
        let Some(Reply::Array(page)) = found else { panic!("{key} cannot be read: {found:?}") };
        if page.is_empty() {
            return all;
        }
        all.extend(page);
    }
}

/// Prints the results and returns the number of acknowledged writes that were lost.
fn report(
    program: &str,
    balancer_port: Option<u16>,
    stats: &[Arc<Mutex<WorkerStats>>],
    mut gaps: Vec<(Duration, usize)>,
) -> usize {
    let (mut all, mut lost, mut duplicated, mut stale, mut unknown) = (0, 0, 0, 0, 0);
    for (number, worker) in stats.iter().enumerate() {
        let worker = worker.lock().expect("no worker panics");
        let found = read_list(WorkerClient::new(balancer_port), &format!("list:{number}"));
        let found: Vec<i64> = found.iter().map(parse_number).collect();
        let present: HashSet<i64> = found.iter().copied().collect();
        all += worker.acknowledged.len();
        lost += worker.acknowledged.iter().filter(|number| !present.contains(number)).count();
        duplicated += found.len() - present.len();
        stale += worker.stale;
        unknown += worker.unknown;
    }
    for (kind, name) in FAULTS.iter().enumerate() {
        let is_kind = |gap: &&(Duration, usize)| gap.1 == kind;
        let longest = gaps.iter().filter(is_kind).map(|gap| gap.0).max().unwrap_or_default();
        println!(
            "{name}: {} times, longest time without a write {longest:?}",
            gaps.iter().filter(is_kind).count()
        );
    }
    gaps.sort_unstable();
    let percentile =
        |percent: usize| gaps.get((gaps.len() * percent / 100).min(gaps.len().saturating_sub(1)));
    let percentile = |percent: usize| percentile(percent).map_or(Duration::ZERO, |gap| gap.0);
    println!(
        "{program}: {all} writes acknowledged, {lost} lost, {duplicated} doubled, {stale} stale reads, \
         {unknown} unknown; {} faults, time without a write: median {:?}, p99 {:?}",
        gaps.len(),
        percentile(50),
        percentile(99)
    );
    lost
}
