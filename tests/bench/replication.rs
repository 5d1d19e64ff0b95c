//! Measures of replication: what the stream costs a primary and its replica, how long a replica takes to get
//! all data, and what the beginning of that costs clients. Both servers of a pair are of the same kind.

use crate::client::{Client, Fleet, encode};
use crate::load::{TURN, in_turn};
use crate::peer::{Kind, Peer};
use crate::probes::{all, line};
use crate::{Limit, Line, median, start};
use std::time::{Duration, Instant};

/// Keys that a full synchronization brings over, and bytes of each value.
const KEYS: u64 = 3_000_000;
const VALUE_BYTES: usize = 100;
/// Rounds of writes, and of full synchronizations.
const ROUNDS: usize = 3;
/// Connections that write, requests of each at once, and the keys they write to.
const CONNECTIONS: usize = 10;
const PIPELINE: usize = 16;
const WRITTEN_KEYS: u64 = 100_000;

/// Two servers, one of which copies the other.
struct Pair {
    primary: Peer,
    replica: Peer,
    fleet: Fleet,
    seed: u64,
}

/// Waits until a replica has what its primary has.
fn wait_until_even(primary: u16, replica: u16) {
    let (mut primary, mut replica) = (Client::connect(primary), Client::connect(replica));
    let begin = Instant::now();
    loop {
        let is_up = replica.line("INFO replication").contains("master_link_status:up");
        let has = replica.info("replication", "slave_repl_offset");
        if is_up && has >= primary.info("replication", "master_repl_offset") {
            return;
        }
        assert!(begin.elapsed() < Duration::from_secs(300), "the replica gets all data");
        std::thread::sleep(Duration::from_millis(5));
    }
}

impl Pair {
    fn start(kind: Kind) -> Pair {
        let primary = start(kind, &["--repl-diskless-sync-delay", "0"]);
        let replica = start(kind, &["--replicaof", &format!("127.0.0.1 {}", primary.port)]);
        wait_until_even(primary.port, replica.port);
        let fleet = Fleet::connect(primary.port, CONNECTIONS);
        Pair { primary, replica, fleet, seed: 1 }
    }

    /// Microseconds of CPU per SET, of the primary and of the replica.
    fn drive(&mut self) -> (f64, f64) {
        let before = (self.primary.cpu_ns(), self.replica.cpu_ns());
        let (begin, mut requests) = (Instant::now(), 0);
        let seed = &mut self.seed;
        while begin.elapsed() < TURN {
            requests += self.fleet.round(PIPELINE, 5, &mut |out| {
                *seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                let key = format!("key:{:012}", (*seed >> 20) % WRITTEN_KEYS);
                encode(out, &[b"SET", key.as_bytes(), b"a value of a few"]);
            });
        }
        wait_until_even(self.primary.port, self.replica.port);
        let each = |ns: u64| ns as f64 / 1000.0 / requests as f64;
        (each(self.primary.cpu_ns() - before.0), each(self.replica.cpu_ns() - before.1))
    }
}

/// CPU per SET of a primary with one replica, and of that replica.
pub fn stream(rivals: &[Kind]) -> Vec<Line> {
    let mut pairs: Vec<(Pair, Vec<f64>)> = all(rivals).map(|kind| (Pair::start(kind), Vec::new())).collect();
    let name = "SET pipeline 16 with a replica, primary";
    let primary = in_turn(name, 0.5, ROUNDS, &mut pairs, |(pair, replicas)| {
        let (primary, replica) = pair.drive();
        replicas.push(replica);
        primary
    });
    let replicas = pairs.into_iter().map(|(_, replicas)| median(replicas)).collect();
    vec![primary, line("the same, replica", replicas, "µs CPU", Limit::Ratio(0.4))]
}

/// The time in which a new replica gets three million keys, and the longest wait of a client of the primary
/// for a reply meanwhile, without the fork.
pub fn full_sync(rivals: &[Kind]) -> Vec<Line> {
    let (mut times, mut waits) = (Vec::new(), Vec::new());
    for kind in all(rivals) {
        let primary = start(kind, &["--repl-diskless-sync-delay", "0"]);
        fill(primary.port);
        let (mut time, mut wait) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let (seconds, ms) = copy(kind, &primary);
            time.push(seconds);
            wait.push(ms);
        }
        times.push(median(time));
        waits.push(median(wait));
    }
    vec![
        line("full synchronization, 3M keys of 100 B", times, "s", Limit::Ratio(0.5)),
        line("longest SET while it begins, fork apart", waits, "ms", Limit::AtMost(5.0)),
    ]
}

fn fill(port: u16) {
    let (mut fleet, mut next, value) = (Fleet::connect(port, CONNECTIONS), 0, [b'v'; VALUE_BYTES]);
    while next < KEYS {
        fleet.round(100, 5, &mut |out| {
            encode(out, &[b"SET", format!("key:{next:012}").as_bytes(), &value]);
            next += 1;
        });
    }
}

/// Lets a new replica copy all data: seconds, and the longest wait for a reply in its first half second.
fn copy(kind: Kind, primary: &Peer) -> (f64, f64) {
    let replica = start(kind, &[]);
    let (mut client, mut writer) = (Client::connect(replica.port), Client::connect(primary.port));
    let begin = Instant::now();
    client.line(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
    let mut longest = Duration::ZERO;
    while begin.elapsed() < Duration::from_millis(500) {
        let sent = Instant::now();
        writer.line("SET key:000000000001 value");
        longest = longest.max(sent.elapsed());
    }
    wait_until_even(primary.port, replica.port);
    let seconds = begin.elapsed().as_secs_f64();
    assert_eq!(client.line("DBSIZE"), writer.line("DBSIZE"), "everything was copied");
    let fork_ms = writer.info("stats", "latest_fork_usec") / 1000.0;
    (seconds, (longest.as_secs_f64() * 1000.0 - fork_ms).max(0.0))
}
