//! Kills a real server at random moments under load and checks the recovered data for each `appendfsync`
//! policy.
//!
//! Every acknowledged write must survive, because killing a process does not lose data already written to the
//! kernel. Transactions must be atomic.
//!
//! A second test runs under `always` while another client changes the policy, pauses clients, rewrites the
//! AOF and runs slow scripts. The long variants kill the server 200 to 300 times. Run them with
//! `cargo test --test integration crash:: -- --ignored`.

use aikv_sys::util::rng::test_seed;
use aikv_testkit::{Client, Reply, ServerProcess};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Number of writing connections.
const WORKERS: usize = 4;
/// Number of keys per worker.
const KEYS: usize = 5;

/// The increasing sequence numbers that a worker wrote to one key.
#[derive(Default, Clone)]
struct History {
    /// The last number sent.
    sent: u64,
    /// The last number acknowledged or recovered.
    acknowledged: u64,
}

/// A small deterministic random generator.
struct Lcg(u64);

impl Lcg {
    fn next(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % below
    }
}

/// Writes until the server is gone. Each key's numbers continue from the previous round.
fn run_worker(
    mut client: Client,
    worker: usize,
    mut histories: Vec<History>,
    stop: &AtomicBool,
) -> Vec<History> {
    let mut rng = Lcg(worker as u64 + 1);
    while !stop.load(Ordering::Relaxed) {
        let key = rng.next(KEYS as u64) as usize;
        let history = &mut histories[key];
        let number = history.sent + 1;
        history.sent = number;
        let name = format!("w{worker}:{key}");
        let value = format!("{number}:{}", "x".repeat(rng.next(200) as usize));
        let reply = match rng.next(4) {
            // A script and a transaction each write two keys, which must be recovered together.
            1 => {
                let twin = format!("{name}:twin");
                let both = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('SET', KEYS[2], ARGV[1])";
                let keys = [name.as_bytes(), twin.as_bytes()];
                client.try_call(&[b"EVAL", both.as_bytes(), b"2", keys[0], keys[1], value.as_bytes()])
            }
            0 => {
                let twin = format!("{name}:twin");
                let requests: [&[&[u8]]; 4] = [
                    &[b"MULTI"],
                    &[b"SET", name.as_bytes(), value.as_bytes()],
                    &[b"SET", twin.as_bytes(), value.as_bytes()],
                    &[b"EXEC"],
                ];
                requests.iter().try_for_each(|request| client.send(request)).and_then(|()| {
                    (0..3).try_for_each(|_| client.read().map(drop))?;
                    client.read()
                })
            }
            _ => client.try_call(&[b"SET", name.as_bytes(), value.as_bytes()]),
        };
        match reply {
            Some(Reply::Text(_) | Reply::Array(_)) => history.acknowledged = number,
            // A script is busy, so the write was not executed.
            Some(Reply::Error(text)) if text.starts_with("BUSY") || text.starts_with("EXECABORT") => {}
            Some(other) => panic!("{other:?}"),
            None => break,
        }
    }
    histories
}

fn number(reply: &Reply) -> u64 {
    match reply {
        Reply::Nil => 0,
        Reply::Text(text) => text.split(':').next().and_then(|n| n.parse().ok()).expect("a number"),
        other => panic!("{other:?}"),
    }
}

/// Checks the recovered values against the histories, and resets the histories for the next round.
fn check(client: &mut Client, all: &mut [Vec<History>], policy: &str, round: usize) {
    for (worker, histories) in all.iter_mut().enumerate() {
        for (key, history) in histories.iter_mut().enumerate() {
            let name = format!("w{worker}:{key}");
            let found = number(&client.call(&[b"GET", name.as_bytes()]));
            let kept = history.acknowledged;
            assert!(
                found >= kept && found <= history.sent,
                "{policy}, kill {round}: {name} is {found}, expected at least {kept}, last sent {}",
                history.sent
            );
            let twin = number(&client.call(&[b"GET", format!("{name}:twin").as_bytes()]));
            assert!(twin <= found, "{policy}, kill {round}: half a transaction on {name}");
            // The recovered value came from disk, so it must survive all later kills.
            history.acknowledged = found;
        }
    }
}

/// Disruptive commands for a server that starts under `always`. None of them permits data loss on a process
/// kill.
const DISRUPTIONS: &[&str] = &[
    "CONFIG SET appendfsync no",
    "CONFIG SET appendfsync always",
    "CONFIG SET appendfsync always",
    "CONFIG SET no-appendfsync-on-rewrite yes",
    "CONFIG SET no-appendfsync-on-rewrite no",
    "CONFIG SET aof-timestamp-enabled yes",
    "CONFIG SET busy-reply-threshold 5",
    "CLIENT PAUSE 30 ALL",
    "CLIENT PAUSE 30 WRITE",
    "CLIENT UNPAUSE",
    "BGREWRITEAOF",
    "BGREWRITEAOF",
    "BGSAVE SCHEDULE",
    "CONFIG SET snapshot-method fork",
    "CONFIG SET snapshot-method thread",
    "EVAL for_i=1,300000_do_end_redis.call('INCR','long') 0",
];

/// Sends random disruptive commands until the server is gone.
fn disrupt(mut client: Client, seed: u64) {
    let mut rng = Lcg(seed);
    loop {
        let line = DISRUPTIONS[rng.next(DISRUPTIONS.len() as u64) as usize];
        let script = line.replace('_', " ");
        let args: Vec<&[u8]> = if line.starts_with("EVAL") {
            vec![b"EVAL", &script.as_bytes()[5..script.len() - 2], b"0"]
        } else {
            line.split(' ').map(str::as_bytes).collect()
        };
        if client.try_call(&args).is_none() {
            return;
        }
        std::thread::sleep(Duration::from_millis(rng.next(15)));
    }
}

/// Checks that the killed servers left no orphan or temporary files.
fn check_files(dir: &Path) {
    let manifest = std::fs::read_to_string(dir.join("appendonlydir/appendonly.aof.manifest"));
    let manifest = manifest.expect("read the AOF manifest");
    let names = |dir: &Path| -> Vec<String> {
        let entries = std::fs::read_dir(dir).expect("a directory");
        entries.map(|entry| entry.expect("a file").file_name().to_string_lossy().into_owned()).collect()
    };
    let is_known = |name: &String| {
        [".manifest", ".rdb-files", ".lock"].iter().any(|end| name.ends_with(end))
            || manifest.contains(name.as_str())
    };
    let unknown: Vec<String> =
        names(&dir.join("appendonlydir")).into_iter().filter(|name| !is_known(name)).collect();
    let unfinished: Vec<String> = names(dir).into_iter().filter(|name| name.starts_with("temp-")).collect();
    assert!(unknown.is_empty() && unfinished.len() <= 1, "{unknown:?} {unfinished:?}\n{manifest}");
}

#[derive(Clone, Copy, PartialEq)]
enum Workload {
    WritesOnly,
    /// Another client runs [`disrupt`] during the writes.
    WithDisruptions,
    /// Snapshots with this `snapshot-method` run back to back, and the server is killed after one of them has
    /// started.
    DuringSnapshots(&'static str),
}

/// Keys that make a snapshot last for tens of milliseconds.
const FILLER_KEYS: usize = 1500;

/// Starts a snapshot after a random number of others have completed.
fn start_snapshots(admin: &mut Client, method: &str, rng: &mut Lcg) {
    admin.line(&format!("CONFIG SET snapshot-method {method} rdb-key-save-delay -4"));
    for _ in 0..=rng.next(2) {
        aikv_testkit::wait_until("the previous snapshot", || {
            admin.info("aof_rewrite_in_progress") == "0" && admin.info("rdb_bgsave_in_progress") == "0"
        });
        admin.line(["BGREWRITEAOF", "BGREWRITEAOF", "BGSAVE"][rng.next(3) as usize]);
    }
}

fn fillers() -> impl Iterator<Item = String> {
    (0..FILLER_KEYS).map(|i| format!("filler:{i}"))
}

fn run_kill_rounds(policy: &str, count: usize, seed: u64, workload: Workload) {
    let with_disruptions = workload == Workload::WithDisruptions;
    let dir = tempfile::TempDir::new().expect("a directory");
    let mut rng = Lcg(seed);
    let mut all = vec![vec![History::default(); KEYS]; WORKERS];
    let mut server = start_with_fsync_policy(dir.path(), policy);
    let has_fillers = matches!(workload, Workload::DuringSnapshots(_));
    if has_fillers {
        server.connect().line(&format!("MSET {} 1", fillers().collect::<Vec<_>>().join(" 1 ")));
    }
    for round in 0..count {
        let stop = Arc::new(AtomicBool::new(false));
        let workers: Vec<_> = (0..WORKERS)
            .map(|worker| {
                let (client, histories) = (server.connect(), std::mem::take(&mut all[worker]));
                let stop = Arc::clone(&stop);
                std::thread::spawn(move || run_worker(client, worker, histories, &stop))
            })
            .collect();
        let disruptor = with_disruptions.then(|| {
            let (client, seed) = (server.connect(), rng.next(u32::MAX as u64));
            std::thread::spawn(move || disrupt(client, seed))
        });
        std::thread::sleep(Duration::from_millis(rng.next(250)));
        let mut admin = server.connect();
        match (workload, rng.next(if with_disruptions { 1 } else { 4 })) {
            (Workload::DuringSnapshots(method), _) => start_snapshots(&mut admin, method, &mut rng),
            (_, 0) => drop(admin.try_call(&[b"BGREWRITEAOF"])),
            (_, 1) => drop(admin.try_call(&[b"BGSAVE"])),
            _ => {}
        }
        std::thread::sleep(Duration::from_millis(rng.next(if has_fillers { 60 } else { 150 })));
        server.kill();
        stop.store(true, Ordering::Relaxed);
        all = workers.into_iter().map(|worker| worker.join().expect("no worker fails")).collect();
        if let Some(disruptor) = disruptor {
            disruptor.join().expect("the disruptor must not panic");
        }
        server = start_with_fsync_policy(dir.path(), policy);
        check(&mut server.connect(), &mut all, policy, round);
        if has_fillers {
            let found = server.connect().line(&format!("EXISTS {}", fillers().collect::<Vec<_>>().join(" ")));
            assert_eq!(found, Reply::Int(FILLER_KEYS as i64), "kill {round}");
        }
    }
    check_files(dir.path());
    let log = std::fs::read_to_string(dir.path().join("server.log")).expect("read the server log");
    assert!(!log.contains("panicked") && !log.contains("Corrupted data file"), "{log}");
    let sent: u64 = all.iter().flatten().map(|history| history.sent).sum();
    println!("{policy}: {count} kills survived, {sent} writes");
}

fn start_with_fsync_policy(dir: &Path, policy: &str) -> ServerProcess {
    let args =
        ["--engine", "aidb", "--appendfsync", policy, "--save", "", "--auto-aof-rewrite-min-size", "64kb"];
    ServerProcess::aikv(dir, &args)
}

#[test]
fn acknowledged_writes_survive_kills() {
    for (policy, seed) in [("always", 1), ("everysec", 2), ("no", 3)] {
        run_kill_rounds(policy, 7, seed, Workload::WritesOnly);
    }
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn acknowledged_writes_survive_many_kills() {
    for (policy, seed) in [("always", 11), ("everysec", 12), ("no", 13)] {
        run_kill_rounds(policy, 70, test_seed().wrapping_add(seed), Workload::WritesOnly);
    }
}

#[test]
fn acknowledged_writes_survive_kills_during_config_changes() {
    run_kill_rounds("always", 12, 4, Workload::WithDisruptions);
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn acknowledged_writes_survive_300_kills_during_config_changes() {
    run_kill_rounds("always", 300, test_seed(), Workload::WithDisruptions);
}

#[test]
fn acknowledged_writes_survive_kills_during_snapshots() {
    run_kill_rounds("always", 5, 5, Workload::DuringSnapshots("thread"));
    run_kill_rounds("always", 3, 6, Workload::DuringSnapshots("fork"));
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn acknowledged_writes_survive_200_kills_during_threaded_snapshots() {
    run_kill_rounds("always", 200, test_seed(), Workload::DuringSnapshots("thread"));
}

#[test]
fn second_server_cannot_use_locked_data_dir() {
    let dir = tempfile::TempDir::new().expect("a directory");
    let mut first = start_with_fsync_policy(dir.path(), "always");
    let second = std::process::Command::new(crate::AIKV)
        .args(["--port", &aikv_testkit::port::free_port().to_string(), "--engine", "aidb"])
        .args(["--dir", dir.path().to_str().expect("a plain path")])
        .output()
        .expect("the program runs");
    let error = String::from_utf8_lossy(&second.stderr);
    assert!(!second.status.success() && error.contains("is in use by another server"), "{error}");
    let mut client = first.connect();
    assert!(matches!(client.line("CONFIG SET appendonly no"), Reply::Error(_)));
    assert_eq!(client.line("SET k v"), Reply::Text("OK".into()));
    first.shut_down(b"NOSAVE");
    let second = start_with_fsync_policy(dir.path(), "always");
    assert_eq!(second.connect().line("GET k"), Reply::Text("v".into()));
}

#[test]
fn second_server_cannot_use_locked_aof() {
    let dir = tempfile::TempDir::new().expect("a directory");
    let options = ["--appendonly", "yes", "--dir", dir.path().to_str().unwrap()];
    let spawn_server = |engine: &str, name: &str| {
        let port = aikv_testkit::port::free_port().to_string();
        std::process::Command::new(crate::AIKV)
            .args(options)
            .args(["--engine", engine, "--port", &port, "--appendfilename", name])
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .expect("the program runs")
    };
    let mut first = spawn_server("memory", "one");
    let aof_dir = dir.path().join("appendonlydir");
    wait_for_file(&aof_dir.join("one.1.incr.aof"));
    // The `aidb` attempt leaves a lock file, which no server holds afterward.
    for engine in ["memory", "aidb", "memory"] {
        let mut second = spawn_server(engine, "one");
        let rejected = exits_by_itself(&mut second);
        second.kill().expect("poll the server process");
        let output = second.wait_with_output().expect("wait for the server");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(rejected && error.contains("is in use by a running server"), "{engine}: {error}");
    }
    let mut other = spawn_server("memory", "other");
    wait_for_file(&aof_dir.join("other.1.incr.aof"));
    for server in [&mut first, &mut other] {
        server.kill().expect("kill the server");
        server.wait().expect("wait for the server");
    }
}

/// Returns true if the process exits by itself within 10 seconds.
fn exits_by_itself(process: &mut std::process::Child) -> bool {
    let started = std::time::Instant::now();
    while started.elapsed() < std::time::Duration::from_secs(10) {
        if process.try_wait().expect("poll the server process").is_some() {
            return true;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    false
}

fn wait_for_file(path: &std::path::Path) {
    let started = std::time::Instant::now();
    while !path.exists() {
        assert!(started.elapsed() < aikv_testkit::TEST_TIMEOUT, "{} does not appear", path.display());
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

#[test]
fn truncated_aof_is_repaired_and_corrupt_aof_is_reported() {
    let dir = tempfile::TempDir::new().expect("a directory");
    let mut server = start_with_fsync_policy(dir.path(), "always");
    let mut client = server.connect();
    for i in 0..200 {
        client.line(&format!("SET key:{i} {}", "v".repeat(60)));
    }
    server.kill();
    let path = dir.path().join("appendonlydir/appendonly.aof.1.incr.aof");
    let original = std::fs::read(&path).expect("read the incr file");
    // With a truncated tail and no journal, the server logs the repair and starts.
    let _absent_on_some_file_systems = std::fs::remove_file(path.with_extension("journal"));
    std::fs::write(&path, &original[..original.len() - 50]).expect("writing");
    let mut server = start_with_fsync_policy(dir.path(), "always");
    assert_eq!(server.connect().line("DBSIZE"), Reply::Int(199));
    server.shut_down(b"NOSAVE");
    let log = std::fs::read_to_string(dir.path().join("server.log")).expect("read the server log");
    assert!(log.contains("AOF loaded anyway") && log.contains("were removed"), "{log}");
    // With corruption in the middle, the server exits and reports the location.
    let mut corrupt = original.clone();
    corrupt[5000] ^= 1;
    std::fs::write(&path, &corrupt).expect("writing");
    let output = std::process::Command::new(crate::AIKV)
        .args(["--port", &aikv_testkit::port::free_port().to_string(), "--engine", "aidb", "--save", ""])
        .args(["--dir", dir.path().to_str().expect("a plain path")])
        .output()
        .expect("the program runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("Error: Corrupted data file"), "{error}");
    assert!(error.contains("appendonly.aof.1.incr.aof") && error.contains("offset"), "{error}");
}
