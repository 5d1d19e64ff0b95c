//! The sessions of the service port across handovers, drains and crashes.

use super::disasters::{layout, pause, random, wait_for_placement};
use super::fitness::set_priorities;
use super::halts::raft_field;
use super::liveness::{begin_outage, expect_within, sleep_ms};
use super::operator::{call, make_cluster, send_command, shard_primary_of, wait_for_reply};
use super::promises::expect_error;
use super::run_in_world;
use crate::client::{RespReply, numbers};
use crate::node::{PORT, host};
use crate::run_seeds;
use crate::world::outages::Outage;
use crate::world::tcp::TcpLink;
use crate::world::{SimStats, World, step_until, world};
use aikv::testing::relay::Link;
use aikv_sys::util::digest::sha1_hex;
use aikv_testkit::encode_request;
use std::collections::{BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::time::Duration;

/// The length of the large reply, which fills the buffers of a connection.
const PAGE_BYTES: usize = 3_000;

/// A client's connection to a service port.
pub struct Connection {
    link: TcpLink,
    unsent: Vec<u8>,
    input: Vec<u8>,
    pub has_ended: bool,
}

impl Connection {
    pub fn open(idx: usize) -> Option<Connection> {
        let link = world(|world| world.connect_to_service(idx))?;
        Some(Connection { link, unsent: Vec::new(), input: Vec::new(), has_ended: false })
    }

    /// Opens a connection, and sends requests that are separated by commas.
    pub fn with(idx: usize, lines: &str) -> Connection {
        let mut connection = Connection::open(idx).expect("the service port is open");
        for line in lines.split(", ") {
            connection.send(&line.split(' ').collect::<Vec<_>>());
        }
        connection.exchange(0);
        connection
    }

    pub fn send(&mut self, args: &[&str]) {
        self.unsent.extend(encode_request(args));
    }

    /// Writes, and reads up to `max_bytes`. Like Node.js, it abandons its unread input if a write fails.
    pub fn exchange(&mut self, max_bytes: usize) {
        let mut buffer = vec![0; max_bytes];
        let written = if self.unsent.is_empty() { Ok(0) } else { self.link.write(&self.unsent) };
        match written {
            Ok(len) => drop(self.unsent.drain(..len)),
            Err(error) => self.has_ended |= error.kind() != ErrorKind::WouldBlock,
        }
        match (max_bytes > 0 && !self.has_ended).then(|| self.link.read(&mut buffer)) {
            Some(Ok(len @ 1..)) => self.input.extend(&buffer[..len]),
            Some(result) => {
                self.has_ended = !result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
            }
            None => {}
        }
    }

    pub fn take_reply(&mut self) -> Option<RespReply> {
        let mut rest = &self.input[..];
        let reply = RespReply::parse(&mut rest)?;
        self.input.drain(..self.input.len() - rest.len());
        Some(reply)
    }

    /// Returns the next reply, or `None` if there is none within `ms`.
    pub fn receive(&mut self, ms: u64) -> Option<RespReply> {
        (0..ms).find_map(|_| {
            self.exchange(4096);
            self.take_reply().or_else(|| {
                sleep_ms(1);
                None
            })
        })
    }

    pub fn expect(&mut self, replies: &[&str]) {
        for expected in replies {
            assert_eq!(self.receive(5_000).map(|reply| reply.text()).as_deref(), Some(*expected));
        }
    }
}

/// A request whose reply has not arrived.
enum Awaited {
    /// A command that only gets a fixed reply.
    Status(&'static str),
    Page,
    /// Appends this number to `log`.
    Write(u32),
    /// EXEC, which appends this number to `log`, and with a script to `scripted`.
    Transaction(u32),
}

/// Shares one connection among many callers, as ioredis does. It keeps sending while it reads behind, and
/// sends its script only once per connection.
#[derive(Default)]
struct Library {
    connection: Option<Connection>,
    awaited: VecDeque<Awaited>,
    /// Differs for each connection, so that no other one loads it.
    script: Option<String>,
    /// A node has crashed while the connection was open.
    has_seen_crash: bool,
}

/// The clients and what they have seen.
#[derive(Default)]
struct Clients {
    libraries: Vec<Library>,
    acknowledged: BTreeSet<u32>,
    transactions: BTreeSet<u32>,
    /// Writes whose connection was closed without a crash. The library would send them again.
    dropped: BTreeSet<u32>,
    is_recovering: bool,
    is_stopping: bool,
}

impl Library {
    fn send_request(&mut self, transactions: &mut BTreeSet<u32>) {
        let Some(connection) = &mut self.connection else { return };
        let number = world(World::next_value);
        let text = number.to_string();
        match random(4) {
            0 => {
                connection.send(&["LRANGE", "page", "0", "-1"]);
                self.awaited.push_back(Awaited::Page);
            }
            1 => {
                connection.send(&["MULTI"]);
                connection.send(&["RPUSH", "log", &text]);
                if let Some(script) = &self.script {
                    let sha = sha1_hex(script.as_bytes());
                    connection.send(&["EVALSHA", &String::from_utf8_lossy(&sha), "1", "scripted", &text]);
                } else {
                    let script = format!("return redis.call('RPUSH', KEYS[1], ARGV[1]) -- {number}");
                    connection.send(&["EVAL", self.script.insert(script), "1", "scripted", &text]);
                }
                connection.send(&["EXEC"]);
                self.awaited.extend(["OK", "QUEUED", "QUEUED"].map(Awaited::Status));
                self.awaited.push_back(Awaited::Transaction(number));
                transactions.insert(number);
            }
            _ => {
                connection.send(&["RPUSH", "log", &text]);
                self.awaited.push_back(Awaited::Write(number));
            }
        }
    }

    fn receive_replies(&mut self, acknowledged: &mut BTreeSet<u32>) -> Result<(), String> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        connection.exchange(random(150));
        while let Some(reply) = connection.take_reply() {
            match (self.awaited.pop_front().ok_or("a reply without a request")?, &reply) {
                (Awaited::Status(text), _) if reply.text() == text => {}
                (Awaited::Page, RespReply::Array(page)) if page[0].text().len() == PAGE_BYTES => {}
                (Awaited::Write(number), RespReply::Int(_)) => drop(acknowledged.insert(number)),
                (Awaited::Transaction(number), RespReply::Array(replies))
                    if matches!(replies[..], [RespReply::Int(_), RespReply::Int(_)]) =>
                {
                    acknowledged.insert(number);
                }
                _ => return Err(format!("unexpected reply {reply:?}")),
            }
        }
        Ok(())
    }
}

impl Clients {
    fn run_for(&mut self, ms: usize) -> Result<(), String> {
        for _ in 0..ms {
            for library in &mut self.libraries {
                if library.connection.is_none() {
                    *library = Library { connection: Connection::open(random(3)), ..Library::default() };
                }
                library.has_seen_crash |= self.is_recovering;
                if !self.is_stopping && library.awaited.len() < 30 && random(12) == 0 {
                    library.send_request(&mut self.transactions);
                }
                library.receive_replies(&mut self.acknowledged)?;
                if library.connection.take_if(|connection| connection.has_ended).is_some() {
                    let writes = library.awaited.drain(..).filter_map(|awaited| match awaited {
                        Awaited::Write(number) | Awaited::Transaction(number) => Some(number),
                        Awaited::Status(_) | Awaited::Page => None,
                    });
                    self.dropped.extend(writes.filter(|_| !library.has_seen_crash));
                }
            }
            sleep_ms(1);
        }
        Ok(())
    }

    fn run_until(&mut self, goal: &str, is_done: impl Fn(&Clients) -> bool) -> Result<(), String> {
        for _ in 0..1_500 {
            if is_done(self) {
                return Ok(());
            }
            self.run_for(20)?;
        }
        Err(format!("no {goal}\n{}", world(|world| world.describe())))
    }

    /// Waits until every node is ready and follows a leader that has its lease.
    fn wait_until_healthy(&mut self) -> Result<(), String> {
        self.run_until("lease", |_| world(World::is_service_healthy))?;
        self.run_for(50 + random(200))
    }

    fn crash(&mut self, idx: usize) -> Result<(), String> {
        self.is_recovering = true;
        world(|world| world.kill(idx));
        self.run_for(2_000)?;
        world(|world| world.boot(idx));
        Ok(())
    }

    fn disturb(&mut self) -> Result<(), String> {
        let (leader, victim) = (leader(), random(3));
        let successor = (leader + 1 + random(2)) % 3;
        world(|world| world.stats.faults += 1);
        match random(9) {
            0..=2 => {
                send_command(successor, &["CLUSTER", "FAILOVER"]);
                self.run_until("handover", |_| shard_primary_of(successor) == Some(successor))?;
            }
            3 => {
                world(|world| world.stall_disk(successor));
                send_command(successor, &["CLUSTER", "FAILOVER"]);
                self.run_for(random(2_500))?;
                world(|world| world.clear_node_faults(successor));
                // The request is repeated until it succeeds or times out.
                self.run_for(2_000)?;
            }
            4 | 5 => {
                send_command(victim, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
                self.run_until("exit", |_| !world(|world| world.nodes[victim].up))?;
                world(|world| world.boot(victim));
            }
            6 => {
                // The successor dies after `MsgTimeoutNow`, while it persists its vote.
                world(|world| world.nodes[successor].fsync_us = 200_000);
                send_command(successor, &["CLUSTER", "FAILOVER"]);
                self.run_for(random(200))?;
                world(|world| world.nodes[successor].fsync_us = 0);
                self.crash(successor)?;
            }
            kind => {
                if kind == 7 {
                    send_command(successor, &["CLUSTER", "FAILOVER"]);
                    self.run_for(random(15))?;
                }
                self.crash(victim)?;
            }
        }
        self.wait_until_healthy()?;
        self.is_recovering = false;
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        let list = |key| numbers(&call(leader(), &["LRANGE", key, "0", "-1"])?).ok_or("no list".to_owned());
        let (log, scripted) = (list("log")?, list("scripted")?);
        let ran: BTreeSet<u32> = log.iter().copied().collect();
        let transactions = log.iter().filter(|number| self.transactions.contains(number));
        if ran.len() < log.len() {
            Err("a request has run twice".to_owned())
        } else if let Some(number) = self.acknowledged.difference(&ran).next() {
            Err(format!("the acknowledged write {number} is lost"))
        } else if let Some(number) = self.dropped.intersection(&ran).next() {
            Err(format!("write {number} has run, and lost its reply without a crash"))
        } else if !transactions.eq(&scripted) {
            Err("a transaction has run without its script".to_owned())
        } else {
            Ok(())
        }
    }
}

fn leader() -> usize {
    shard_primary_of(0).expect("the shard has a primary")
}

/// Runs a scenario on three nodes with service ports. Node 0 leads.
pub fn run_service(seed: u64, scenario: fn() -> Result<(), String>) -> Result<SimStats, String> {
    run_in_world(seed, &layout(1, 3, true), &|config, size| {
        world(World::open_service_ports);
        make_cluster(config, size)?;
        wait_for_placement()?;
        expect_within(5_000, "open service ports", || world(World::is_service_healthy))?;
        scenario()
    })
}

pub fn hand_over() -> Result<(), String> {
    let successor = (leader() + 1) % 3;
    call(successor, &["CLUSTER", "FAILOVER"])?;
    expect_within(1_000, "topology", || leader() == successor)
}

pub fn run_under_faults(seed: u64) -> Result<SimStats, String> {
    run_service(seed, || {
        call(0, &["RPUSH", "page", &"x".repeat(PAGE_BYTES)])?;
        let mut clients = Clients::default();
        clients.libraries.resize_with(4, Library::default);
        world(|world| world.service.as_mut().unwrap().max_delay_us = 30_000 * world.rng.below(2));
        clients.run_for(200)?;
        (0..3).try_for_each(|_| clients.disturb())?;
        clients.is_stopping = true;
        clients.run_until("replies", |all| all.libraries.iter().all(|library| library.awaited.is_empty()))?;
        assert!(clients.acknowledged.len() > 20);
        clients.check()
    })
}

#[test]
fn no_request_runs_twice_and_only_a_crash_loses_a_reply() {
    run_seeds(8, run_under_faults);
}

#[test]
fn sessions_survive_a_failed_handover_and_the_new_term_after_it() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let mut clients = [0, 2].map(|idx| Connection::with(idx, &format!("MULTI, INCR n{idx}")));
            for client in &mut clients {
                client.expect(&["OK", "QUEUED"]);
            }
            world(|world| world.stall_disk(1));
            send_command(1, &["CLUSTER", "FAILOVER"]);
            expect_within(1_000, "handover", || world(|world| world.lease_us(0)) == 0)?;
            expect_within(3_000, "lease", || world(|world| world.lease_us(0)) > 0)?;
            sleep_ms(2_000);
            assert_eq!(moved_sessions(), 2, "the clients are paused once");
            for client in &mut clients {
                client.send(&["EXEC"]);
                client.expect(&["Array([Int(1)])"]);
            }
            Ok(())
        })
    });
}

/// Checks that a worker of node 1 takes no job after `drop_relays`, and that a later one does.
fn check_forgotten_worker(drop_relays: fn()) -> Result<(), String> {
    let _forgotten = Connection::with(1, "BLPOP jobs 0");
    let mut bystander = Connection::with(2, "BLPOP other 0");
    sleep_ms(2_500);
    world(|world| world.forget_relayed_connections(1));
    drop_relays();
    sleep_ms(1);
    expect_within(5_000, "open service ports", || world(World::is_service_healthy))?;
    let mut worker = Connection::with(1, "BLPOP jobs 0");
    sleep_ms(4_000);
    for (key, client) in [("jobs", &mut worker), ("other", &mut bystander)] {
        call(0, &["RPUSH", key, "job"])?;
        let reply = client.receive(1_000);
        assert!(matches!(reply, Some(RespReply::Array(_))), "{key}: {reply:?}");
    }
    Ok(())
}

#[test]
fn relay_that_its_follower_has_dropped_takes_no_job() {
    run_seeds(2, |seed| {
        run_service(seed, || check_forgotten_worker(|| world(|world| world.interrupt_relay(1))))
    });
}

#[test]
fn relay_of_a_quickly_restarted_follower_takes_no_job() {
    fn restart() {
        world(|world| world.kill(1));
        world(|world| world.boot(1));
    }
    run_seeds(2, |seed| {
        run_service(seed, || {
            // The new process must outrank a count that has grown.
            for _ in 0..5 {
                world(|world| world.interrupt_relay(1));
                sleep_ms(1);
            }
            check_forgotten_worker(restart)
        })
    });
}

fn has_failover_ended(operator: &mut Connection) -> bool {
    operator.send(&["INFO", "replication"]);
    operator.receive(5_000).expect("the connection stays open").text().contains(":no-failover")
}

#[test]
fn each_failover_command_changes_the_leader_once_and_closes_no_connection() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            call(0, &["RPUSH", "page", &"x".repeat(PAGE_BYTES)])?;
            let mut clients = Clients::default();
            clients.libraries.resize_with(4, Library::default);
            clients.run_for(1_000)?;
            let first_term = raft_field(0, "raft_term").expect("a term");
            let mut repetitions = 0;
            for round in 0..9 {
                let old = leader();
                let mut operator = Connection::with(round % 3, "FAILOVER, FAILOVER");
                clients.run_for(random(100))?;
                operator.expect(&["OK"]);
                // If a packet ends between the two commands, the second can reach the next leader.
                let second = operator.receive(5_000).expect("a reply").text();
                assert!(second == "OK" || second.contains("already in progress"), "{second}");
                repetitions += u64::from(second == "OK");
                while !has_failover_ended(&mut operator) {
                    clients.run_for(1)?;
                }
                assert!(leader() != old || second == "OK");
            }
            clients.run_for(1_000)?;
            assert!(repetitions <= 2);
            assert_eq!(raft_field(0, "raft_term"), Some(first_term + 9 + repetitions));
            assert!(clients.dropped.is_empty());
            clients.is_stopping = true;
            clients
                .run_until("replies", |all| all.libraries.iter().all(|library| library.awaited.is_empty()))?;
            clients.check()
        })
    });
}

#[test]
fn failover_follows_the_priorities_unless_it_names_a_node() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            set_priorities([10, 0, 20])?;
            let named = format!("FAILOVER TO {} {PORT}", host(1));
            let plain = "FAILOVER";
            for (line, next) in [(plain, 2), (plain, 0), (plain, 2), (&named, 1), (plain, 0)] {
                // The other follower would accept first if it were invited.
                world(|world| world.nodes[next].paused_until = world.now + 50_000);
                Connection::with(leader(), line).expect(&["OK"]);
                sleep_ms(800);
                assert_eq!(leader(), next, "{line}");
            }
            hand_over()?;
            sleep_ms(6_000);
            assert_eq!(leader(), 1);
            Ok(())
        })
    });
}

/// Starts a node's shutdown. The returned connection has an open transaction, which prolongs the drain.
fn stop_follower_slowly(idx: usize) -> Connection {
    let mut client = Connection::with(idx, "MULTI");
    client.expect(&["OK"]);
    send_command(idx, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
    sleep_ms(20);
    client
}

#[test]
fn stopping_follower_declines_the_leadership() {
    run_seeds(4, |seed| {
        run_service(seed, || {
            set_priorities([100, 1, 100])?;
            let term = raft_field(0, "raft_term").expect("a term");
            let _client = stop_follower_slowly(1);
            Connection::with(0, "FAILOVER").expect(&["OK"]);
            sleep_ms(1_000);
            assert_eq!((leader(), raft_field(0, "raft_term")), (2, Some(term + 1)));
            assert!(!call(0, &["CLUSTER", "RAFT"])?.text().contains("failures_tolerated=1"));
            let mut operator = Connection::with(0, &format!("FAILOVER TO {} {PORT}", host(1)));
            assert!(operator.receive(1_000).expect("a reply").text().contains("shutting down"));
            expect_error(call(1, &["CLUSTER", "FAILOVER"]), "shutting down")
        })
    });
}

#[test]
fn stopping_leader_does_not_wait_for_followers_that_stop_too() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let _clients = [1, 2].map(stop_follower_slowly);
            send_command(0, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
            expect_within(2_000, "exit", || !world(|world| world.nodes[0].up))
        })
    });
}

#[test]
fn follower_that_has_accepted_before_its_shutdown_hands_over_again() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let mut clients = [1, 2].map(|idx| Connection::with(idx, "MULTI"));
            sleep_ms(500);
            let term = raft_field(0, "raft_term").expect("a term");
            // The transfer waits for the leader's running command.
            world(|world| world.nodes[0].busy_until = world.now + 300_000);
            send_command(1, &["CLUSTER", "FAILOVER"]);
            sleep_ms(100);
            send_command(1, &["SHUTDOWN", "NOSAVE", "FAILOVER"]);
            expect_within(2_000, "two transfers", || raft_field(0, "raft_term") == Some(term + 2))?;
            expect_within(10_000, "exit", || !world(|world| world.nodes[1].up))?;
            assert_ne!(leader(), 1);
            clients[1].send(&["PING"]);
            clients[1].expect(&["OK", "QUEUED"]);
            Ok(())
        })
    });
}

#[test]
fn failover_command_that_has_ended_is_not_completed_by_a_slow_follower() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            sleep_ms(1_000);
            call(0, &["CONFIG", "SET", "cluster-manual-failover-timeout", "200"])?;
            let (_subscriber, other) = subscribe_on_stopped_follower();
            let mut operator = Connection::with(0, &format!("FAILOVER TO {} {PORT}", host(3 - other)));
            operator.expect(&["OK"]);
            assert!(!has_failover_ended(&mut operator));
            sleep_ms(400);
            assert!(has_failover_ended(&mut operator));
            sleep_ms(2_000);
            assert_eq!((leader(), moved_sessions()), (0, 0));
            Ok(())
        })
    });
}

#[test]
fn new_leader_reports_a_follower_as_unreachable_only_after_it_had_time_to_respond() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let (successor, late) = ((leader() + 1) % 3, (leader() + 2) % 3);
            let unreachable = || {
                Ok::<_, String>(call(successor, &["CLUSTER", "RAFT"])?.text().matches("unreachable").count())
            };
            sleep_ms(3_000);
            world(|world| world.nodes[late].paused_until = world.now + 300_000);
            send_command(successor, &["CLUSTER", "FAILOVER"]);
            for _ in 0..50 {
                sleep_ms(20);
                assert_eq!(unreachable()?, 0);
            }
            assert_eq!(leader(), successor);
            Ok(())
        })
    });
}

fn moved_sessions() -> u64 {
    world(|world| world.stats.moved_sessions)
}

/// What delays a handover.
#[derive(Clone, Copy, Debug)]
enum Delay {
    SuccessorDisk,
    SuccessorProcess,
    RunningCommand,
    /// The old leader gets no CPU time for a while, after it has paused.
    LeaderProcess,
    /// The old leader gets 15 ms of CPU time in every 100 ms.
    LeaderQuota,
}

/// Sends CLUSTER FAILOVER to `successor`, and returns the reply.
fn hand_over_slowly(successor: usize, delay: Delay) -> Result<RespReply, String> {
    let (old, moved, delay_us) = (leader(), moved_sessions(), 1_000 * (300 + random(1_300) as u64));
    let stop = |idx: usize, us: u64| world(|world| world.nodes[idx].paused_until = world.now + us);
    world(|world| match delay {
        Delay::SuccessorDisk => world.nodes[successor].fsync_us = delay_us / 2,
        Delay::RunningCommand => world.nodes[old].busy_until = world.now + delay_us,
        Delay::SuccessorProcess | Delay::LeaderProcess | Delay::LeaderQuota => {}
    });
    let request = send_command(successor, &["CLUSTER", "FAILOVER"]);
    assert!(step_until(Duration::from_secs(2), || moved_sessions() > moved), "no pause with {delay:?}");
    match delay {
        Delay::SuccessorProcess => stop(successor, delay_us * 3 / 2),
        Delay::LeaderProcess => {
            sleep_ms(1);
            stop(old, delay_us);
        }
        Delay::LeaderQuota => {
            for _ in 0..20 {
                stop(old, 85_000);
                sleep_ms(100);
            }
        }
        Delay::SuccessorDisk | Delay::RunningCommand => {}
    }
    let reply = wait_for_reply(request, successor, &[]);
    sleep_ms(1_500);
    world(|world| world.nodes[successor].fsync_us = 0);
    reply
}

#[test]
fn slow_handover_closes_no_connection_and_pauses_once() {
    use Delay::*;
    run_seeds(10, |seed| {
        run_service(seed, || {
            let mut counters: Vec<_> =
                (0..30).map(|n| Connection::with(n % 3, &format!("INCR n{n}"))).collect();
            let mut subscribers = [0, 1, 2].map(|idx| Connection::with(idx, "SUBSCRIBE news"));
            for subscriber in &mut subscribers {
                assert!(subscriber.receive(1_000).is_some());
            }
            let delays = [SuccessorDisk, SuccessorProcess, RunningCommand, LeaderProcess, LeaderQuota];
            for (round, delay) in (1..).zip(delays) {
                expect_within(10_000, "lease", || world(World::is_service_healthy))?;
                sleep_ms(1_000);
                let (successor, moved) = ((leader() + 1 + random(2)) % 3, moved_sessions());
                for (n, counter) in counters.iter_mut().enumerate() {
                    counter.expect(&[&format!("Int({round})")]);
                    counter.send(&["INCR", &format!("n{n}")]);
                    counter.exchange(0);
                }
                let is_ok = hand_over_slowly(successor, delay).is_ok();
                // A new leader whose disk is far behind hands over again.
                let has_yielded = is_ok && leader() != successor;
                assert!(!has_yielded || matches!(delay, SuccessorDisk), "{delay:?}");
                assert_eq!(moved_sessions() - moved, if has_yielded { 66 } else { 33 }, "{delay:?}");
                Connection::with(0, "PUBLISH news text").expect(&["Int(3)"]);
            }
            Ok(())
        })
    });
}

#[test]
fn failover_reports_a_failed_transfer_before_its_timeout() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            call(1, &["CONFIG", "SET", "cluster-manual-failover-timeout", "11000"])?;
            let mut client = Connection::with(2, "INCR n");
            client.expect(&["Int(1)"]);
            let request = send_command(1, &["CLUSTER", "FAILOVER"]);
            step_until(Duration::from_secs(1), || moved_sessions() > 0);
            world(|world| world.nodes[1].paused_until = world.now + 2_500_000);
            expect_error(wait_for_reply(request, 1, &[]), "not elected in time")?;
            sleep_ms(3_000);
            client.send(&["INCR", "n"]);
            client.expect(&["Int(2)"]);
            assert_eq!((leader(), moved_sessions()), (0, 1));
            Ok(())
        })
    });
}

/// The main thread finds two pauses in its queue, with a resume between them.
#[test]
fn failover_that_times_out_behind_a_command_changes_nothing_and_can_be_repeated() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            call(0, &["CONFIG", "SET", "cluster-stuck-timeout", "60000"])?;
            let mut client = Connection::with(2, "INCR n");
            client.expect(&["Int(1)"]);
            let block_leader = |us: u64| world(|world| world.nodes[0].busy_until = world.now + us);
            block_leader(3_000_000);
            expect_error(call(1, &["CLUSTER", "FAILOVER"]), "add FORCE")?;
            sleep_ms(2_000);
            assert_eq!(leader(), 0);
            block_leader(3_500_000);
            expect_error(call(1, &["CLUSTER", "FAILOVER"]), "add FORCE")?;
            hand_over()?;
            client.send(&["INCR", "n"]);
            client.expect(&["Int(2)"]);
            Ok(())
        })
    });
}

#[test]
fn blocked_command_keeps_its_deadline_across_handovers() {
    run_seeds(1, |seed| {
        run_service(seed, || {
            let (start, mut client) = (world(|world| world.now), Connection::with(0, "BLPOP jobs 3"));
            for _ in 0..3 {
                assert_eq!(client.receive(500), None);
                hand_over()?;
            }
            client.expect(&["Nil"]);
            let (waited_ms, moves) = world(|world| ((world.now - start) / 1000, world.stats.moved_sessions));
            assert!(moves == 3 && (2_950..3_300).contains(&waited_ms), "{moves} moves in {waited_ms} ms");
            Ok(())
        })
    });
}

#[test]
fn waits_for_copies_keep_their_deadline_across_handovers() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let mut wait = Connection::with(0, "SET a 1, WAIT 3 3000, PING");
            let mut wait_aof = Connection::with(1, "SET b 1, WAITAOF 0 3 3000");
            let start = world(|world| world.now);
            wait.expect(&["OK"]);
            wait_aof.expect(&["OK"]);
            for _ in 0..3 {
                hand_over()?;
                assert_eq!([wait.receive(250), wait_aof.receive(250)], [None, None]);
            }
            wait.expect(&["Int(2)", "PONG"]);
            wait_aof.expect(&["Array([Int(1), Int(2)])"]);
            let waited_ms = world(|world| (world.now - start) / 1000);
            // The clocks of the nodes can run fast.
            assert!((2_950..3_500).contains(&waited_ms), "{waited_ms} ms");
            Ok(())
        })
    });
}

#[test]
fn moved_wait_counts_a_follower_only_when_it_has_applied_the_write() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            begin_outage(2, Outage::StuckMainThread);
            let mut client = Connection::with(0, "SET key 1, WAIT 2 0");
            client.expect(&["OK"]);
            hand_over()?;
            assert_eq!(client.receive(500), None);
            world(World::heal);
            client.expect(&["Int(2)"]);
            Ok(())
        })
    });
}

#[test]
fn blocked_client_that_disconnects_during_a_handover_pops_nothing() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let workers: Vec<_> =
                (0..30).map(|n| Connection::with(n % 3, &format!("BRPOP jobs{n} 0"))).collect();
            sleep_ms(500);
            send_command(1, &["CLUSTER", "FAILOVER"]);
            let mut producers = Vec::new();
            for (n, worker) in workers.into_iter().enumerate() {
                drop(worker);
                sleep_ms(1);
                // An earlier push could overtake the disconnect, as it can in Redis.
                producers.extend(
                    n.checked_sub(10).map(|n| Connection::with(random(3), &format!("LPUSH jobs{n} 1"))),
                );
            }
            for producer in &mut producers {
                producer.expect(&["Int(1)"]);
            }
            assert!(world(|world| world.stats.moved_sessions) > 0);
            Connection::with(0, "DBSIZE").expect(&["Int(20)"]);
            Ok(())
        })
    });
}

#[test]
fn worker_that_gives_up_during_an_election_pops_nothing() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            Connection::with(0, "RPUSH jobs 1 2").expect(&["Int(2)"]);
            world(|world| world.kill(0));
            sleep_ms(20);
            let workers = [1, 2].map(|idx| Connection::with(idx, "BRPOP jobs 1"));
            sleep_ms(50);
            drop(workers);
            sleep_ms(5_000);
            Connection::with(1, "LLEN jobs").expect(&["Int(2)"]);
            Ok(())
        })
    });
}

/// Fails if the leader pauses for a session that does not arrive, which takes 2 seconds.
fn expect_no_session_pause(successor: usize, client: &mut Connection) -> Result<(), String> {
    expect_within(1_000, "topology", || leader() == successor)?;
    client.send(&["PING"]);
    client.receive(1_000).map(drop).ok_or("the new leader waits for a session".to_owned())
}

#[test]
fn subscribers_that_disconnect_during_a_handover_delay_no_client() {
    run_seeds(4, |seed| {
        run_service(seed, || {
            let mut staying = [0, 1, 2].map(|idx| Connection::with(idx, "SUBSCRIBE other"));
            for successor in [1, 2, 0] {
                let mut client = Connection::with(random(3), "PING");
                let subscribers: Vec<_> =
                    (0..60).map(|n| Connection::with(n % 3, "SUBSCRIBE news")).collect();
                client.expect(&["PONG"]);
                sleep_ms(1_000);
                let mut publisher = Connection::with(leader(), "PING");
                send_command(successor, &["CLUSTER", "FAILOVER"]);
                for subscriber in subscribers {
                    // The unread replies make this a reset, so that the relay fails to write the next push.
                    drop(subscriber);
                    publisher.send(&["PUBLISH", "news", "text"]);
                    publisher.exchange(4096);
                    step_until(Duration::from_micros(200), || false);
                }
                expect_no_session_pause(successor, &mut client)?;
                Connection::with(0, "PUBLISH other text").expect(&["Int(3)"]);
            }
            assert!(staying.iter_mut().all(|subscriber| subscriber.receive(100).is_some()));
            Ok(())
        })
    });
}

/// Returns a subscriber whose follower is stopped for 700 ms, and that follower's peer, which can lead.
fn subscribe_on_stopped_follower() -> (Connection, usize) {
    let leads_metadata = call(2, &["INFO", "raft"]).unwrap().text().contains("raft_meta_role:leader");
    let (stopped, successor) = if leads_metadata { (1, 2) } else { (2, 1) };
    let mut subscriber = Connection::with(stopped, "SUBSCRIBE news");
    assert!(subscriber.receive(1_000).is_some());
    world(|world| world.nodes[stopped].paused_until = world.now + 700_000);
    (subscriber, successor)
}

#[test]
fn subscriber_that_leaves_with_a_backlog_delays_no_client() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let (subscriber, successor) = subscribe_on_stopped_follower();
            call(0, &["PUBLISH", "news", &"x".repeat(600_000)])?;
            drop(subscriber);
            call(successor, &["CLUSTER", "FAILOVER"])?;
            expect_no_session_pause(successor, &mut Connection::with(0, "PING"))
        })
    });
}

#[test]
fn second_handover_waits_for_the_subscribers_of_the_first() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let (mut subscriber, successor) = subscribe_on_stopped_follower();
            send_command(successor, &["CLUSTER", "FAILOVER"]);
            sleep_ms(200);
            assert_eq!(leader(), successor);
            call(0, &["CLUSTER", "FAILOVER"])?;
            Connection::with(0, "PUBLISH news text").expect(&["Int(1)"]);
            assert!(subscriber.receive(1_000).is_some() && leader() == 0);
            Ok(())
        })
    });
}

#[test]
fn subscribers_beyond_maxclients_of_the_next_leader_delay_no_client() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let subscribers: Vec<_> = (0..30).map(|_| Connection::with(2, "SUBSCRIBE news")).collect();
            call(1, &["CONFIG", "SET", "maxclients", "20"])?;
            sleep_ms(500);
            send_command(1, &["CLUSTER", "FAILOVER"]);
            sleep_ms(300);
            drop(subscribers);
            sleep_ms(100);
            expect_no_session_pause(1, &mut Connection::with(2, "PING"))
        })
    });
}

#[test]
fn unfinished_large_read_continues_on_the_next_leader() {
    run_seeds(1, |seed| {
        run_service(seed, || {
            call(0, &["RPUSH", "list", "3", "1", "2"])?;
            for idx in 0..3 {
                call(idx, &["CONFIG", "SET", "debug-large-read-elements", "0"])?;
            }
            for _ in 0..20 {
                let mut readers =
                    [0, 1, 2].map(|idx| Connection::with(idx, &["SORT_RO list"; 100].join(", ")));
                pause(4);
                hand_over()?;
                let sorted = r#"Array([Text("1"), Text("2"), Text("3")])"#;
                for reader in &mut readers {
                    reader.expect(&[sorted; 100]);
                }
                if world(|world| world.stats.moved_reads) > 0 {
                    return Ok(());
                }
                sleep_ms(500);
            }
            Err("no read has moved".to_owned())
        })
    });
}

#[test]
fn only_sessions_whose_scripts_or_record_are_too_large_are_closed() {
    run_seeds(1, |seed| {
        run_service(seed, || {
            let mut clients = ["INCR n", "EVAL return(1) 0", "INCR m"].map(|line| Connection::with(0, line));
            for client in &mut clients {
                client.expect(&["Int(1)"]);
            }
            let large = "x".repeat(16 << 20);
            call(0, &["EVAL", &format!("--{large}"), "0"])?;
            world(|world| world.rename_last_service_client(0, &large));
            hand_over()?;
            let [other, scripter, named] = &mut clients;
            other.send(&["INCR", "n"]);
            other.expect(&["Int(2)"]);
            assert!(
                [scripter, named].into_iter().all(|client| client.receive(100).is_none() && client.has_ended)
            );
            Ok(())
        })
    });
}

#[test]
fn costly_writes_cause_a_snapshot_while_running_but_delay_no_shutdown() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let write_for = |seconds: u64| {
                call(0, &["INCR", "n"])?;
                sleep_ms(500);
                let index = raft_field(1, "raft_applied_index");
                world(|world| world.server_mut(1).unit.write_ns += seconds * 1_000_000_000);
                sleep_ms(1_000);
                Ok::<_, String>(index)
            };
            let has_snapshot = |index| raft_field(1, "raft_snapshot_index") >= index;
            assert!(has_snapshot(write_for(3_600)?));
            let index = write_for(9)?;
            assert!(!has_snapshot(index));
            send_command(1, &["SHUTDOWN", "FAILOVER"]);
            expect_within(3_000, "exit", || !world(|world| world.nodes[1].up))?;
            world(|world| world.boot(1));
            expect_within(3_000, "replay", || raft_field(1, "raft_applied_index") >= index)?;
            assert!(!has_snapshot(index));
            Ok(())
        })
    });
}

#[test]
fn followers_are_listed_only_on_the_node_port_but_count_for_wait() {
    run_seeds(1, |seed| {
        run_service(seed, || {
            let mut client = Connection::with(1, "SET key 1, WAIT 2 0, INFO replication, ROLE");
            client.expect(&["OK", "Int(2)"]);
            let [info, role] = [(); 2].map(|()| client.receive(1_000).expect("a reply").text());
            assert!(info.contains("connected_slaves:0") && !info.contains("slave0"), "{info}");
            assert!(role.contains("master") && !role.contains(&host(1)), "{role}");
            assert!(call(0, &["ROLE"])?.text().contains(&host(1)));
            let info = call(0, &["INFO", "replication"])?.text();
            assert!(info.lines().any(|line| line.starts_with("slave1:") && !line.contains('_')), "{info}");
            Ok(())
        })
    });
}
