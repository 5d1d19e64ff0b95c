//! What a connection that sends no request experiences when its cluster changes.

use super::liveness::{expect_within, sleep_ms};
use super::operator::{CLOSED, Conn, call, info_field, node_id_of, shard_primary_of};
use super::replica_reads::{PRIMARY, REPLICA, move_key, run_with};
use super::run_in_ha_cluster;
use super::sessions::{Connection, hand_over, run_service};
use crate::node::host;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{World, world};
use aikv_clients::client::PortKind;

/// `key` exists. The keys with its hash tag do not.
const BLOCK: &str = "XREAD BLOCK 0 STREAMS {key}stream $";
const CACHE: &str = "GET {key}miss";
const INVALIDATION: &str = "{key}miss";
/// The connection stays open, and receives nothing.
const SILENT: &str = "";

/// One connection in each state.
struct Waiting {
    blocked: Conn,
    tracking: Conn,
    /// Receives the invalidations of another connection.
    redirect_target: Conn,
    subscribed: Conn,
}

impl Waiting {
    fn open(idx: usize, port: PortKind) -> Waiting {
        let open = |lines: &[&str]| {
            let conn = Conn::open(idx, port);
            for line in ["READONLY"].iter().filter(|_| port == PortKind::Node).chain(lines) {
                let reply = conn.ask(line);
                assert!(!reply.starts_with("Error"), "{line}: {reply}");
            }
            conn
        };
        let redirect_target = open(&["HELLO 3"]);
        let id = redirect_target.ask("CLIENT ID").replace(|c: char| !c.is_ascii_digit(), "");
        open(&[&format!("CLIENT TRACKING ON REDIRECT {id}"), CACHE]);
        let waiting = Waiting {
            blocked: open(&[]).send(BLOCK),
            tracking: open(&["HELLO 3", "CLIENT TRACKING ON", CACHE]),
            redirect_target,
            subscribed: open(&["SSUBSCRIBE {key}news"]),
        };
        sleep_ms(100);
        waiting
    }

    /// Checks what each connection has received, in the order of the fields. An entry lists parts of the
    /// consecutive replies and pushes, and nothing else may arrive.
    fn expect(&self, cell: &str, expected: [&[&str]; 4]) {
        sleep_ms(8_000);
        let all = [self.blocked, self.tracking, self.redirect_target, self.subscribed];
        for (position, (conn, parts)) in all.into_iter().zip(expected).enumerate() {
            let mut received = Vec::new();
            while conn.has_input() {
                received.push(conn.reply());
            }
            received.push(if conn.is_closed() { CLOSED } else { SILENT }.to_owned());
            let last = if parts.last() == Some(&CLOSED) { None } else { Some(&SILENT) };
            let parts = Vec::from_iter(parts.iter().chain(last));
            let is_match = received.len() == parts.len()
                && received.iter().zip(&parts).all(|(text, part)| text.contains(**part))
                && conn.is_closed() == last.is_none();
            assert!(is_match, "{cell}, connection {position}: {received:?}");
        }
    }
}

fn write_all(idx: usize) {
    for line in ["XADD {key}stream 7-7 a b", "SET {key}miss new", "SPUBLISH {key}news hello"] {
        call(idx, &Vec::from_iter(line.split(' '))).unwrap();
    }
}

fn isolate(idx: usize) {
    world(|world| world.isolate(idx, Direction::Both));
}

struct Row {
    event: &'static str,
    /// The node to which the clients are connected.
    node: usize,
    act: fn(),
    expected: [&'static [&'static str]; 4],
}

const SERVED: [&[&str]; 4] = [&["7-7"], &[INVALIDATION], &[INVALIDATION], &["hello"]];
const MOVED: [&[&str]; 4] = [&["MOVED"], &[INVALIDATION], &[INVALIDATION], &["sunsubscribe"]];

#[test]
fn client_of_a_shard_is_served_redirected_or_closed() {
    let fail_over = || {
        call(REPLICA, &["CLUSTER", "FAILOVER"]).unwrap();
        write_all(REPLICA);
    };
    let demoted = [&["UNBLOCKED", CLOSED], SERVED[1], SERVED[2], SERVED[3]];
    let rows = [
        Row { event: "planned failover", node: PRIMARY, act: fail_over, expected: demoted },
        Row { event: "planned failover", node: REPLICA, act: fail_over, expected: SERVED },
        Row {
            event: "lost quorum",
            node: PRIMARY,
            act: || isolate(PRIMARY),
            expected: [&["UNBLOCKED", CLOSED], &[CLOSED], &[CLOSED], &[]],
        },
        Row {
            event: "lost quorum",
            node: REPLICA,
            act: || isolate(REPLICA),
            expected: [&["CLUSTERDOWN"], &[CLOSED], &[CLOSED], &[]],
        },
        Row { event: "atomic move", node: PRIMARY, act: || move_key(true, PRIMARY, 0), expected: MOVED },
        Row { event: "atomic move", node: REPLICA, act: || move_key(true, PRIMARY, 0), expected: MOVED },
        Row { event: "move by key", node: PRIMARY, act: || move_key(false, PRIMARY, 0), expected: MOVED },
        Row { event: "move by key", node: REPLICA, act: || move_key(false, PRIMARY, 0), expected: MOVED },
    ];
    for Row { event, node, act, expected } in rows {
        let scenario = || {
            let waiting = Waiting::open(node, PortKind::Node);
            act();
            waiting.expect(&format!("{event} on node {node}"), expected);
        };
        run_seeds(1, |seed| run_with(seed, |_| (), scenario));
    }
}

#[test]
fn client_of_the_reader_port_is_served_or_closed() {
    let fail_over = || {
        call(1, &["CLUSTER", "FAILOVER"]).unwrap();
        write_all(1);
    };
    let cut_off_with_held_invalidation = || {
        isolate(0);
        Conn::open(0, PortKind::Node).send("SET {key}miss new");
    };
    let closed: [&[&str]; 4] = [&["LOADING", CLOSED], &[CLOSED], &[CLOSED], &[CLOSED]];
    let rows = [
        Row { event: "planned failover", node: 0, act: fail_over, expected: SERVED },
        Row { event: "planned failover", node: 2, act: fail_over, expected: SERVED },
        Row { event: "lost quorum", node: 0, act: cut_off_with_held_invalidation, expected: closed },
        Row { event: "lost quorum", node: 2, act: || isolate(2), expected: closed },
    ];
    let prepare = |world: &mut World| {
        world.options.push(("reader-port", "6390"));
        world.open_service_ports();
    };
    for Row { event, node, act, expected } in rows {
        let scenario = || {
            let waiting = Waiting::open(node, PortKind::Reader);
            act();
            waiting.expect(&format!("{event} on node {node}"), expected);
            Ok(())
        };
        run_seeds(1, |seed| run_in_ha_cluster(seed, 3, prepare, scenario));
    }
}

#[test]
fn redirect_target_on_the_service_port_moves_and_ends_with_its_tracker() {
    run_seeds(2, |seed| {
        run_service(seed, || {
            let mut target = Connection::with(0, "CLIENT ID, SUBSCRIBE __redis__:invalidate");
            let [id, _subscribed] = [(); 2].map(|()| target.receive(1_000).unwrap().text());
            let id = id.replace(|c: char| !c.is_ascii_digit(), "");
            let mut tracker = Connection::with(2, &format!("CLIENT TRACKING ON REDIRECT {id}, {CACHE}"));
            tracker.expect(&["OK", "Nil"]);
            let login = "ACL SETUSER other on nopass +@all, AUTH other any";
            Connection::with(2, &format!("{login}, CLIENT TRACKING ON REDIRECT {id}, QUIT"))
                .expect(&["OK"; 4]);
            assert_eq!((target.receive(500), target.has_ended), (None, false));
            hand_over()?;
            assert!(target.receive(1_000).unwrap().text().contains(INVALIDATION));
            world(|world| world.kill(2));
            assert_eq!((target.receive(10_000), target.has_ended), (None, true));
            Ok(())
        })
    });
}

/// Returns whether NODES, SLOTS and SHARDS on `observer` offer node `idx`.
fn offers(observer: usize, idx: usize) -> [bool; 3] {
    let [nodes, slots, shards] =
        ["NODES", "SLOTS", "SHARDS"].map(|name| call(observer, &["CLUSTER", name]).unwrap().text());
    let line = nodes.lines().find(|line| line.starts_with(&node_id_of(idx))).unwrap();
    [!line.contains("fail"), slots.contains(&host(idx)), !shards.contains("fail")]
}

#[test]
fn former_primary_is_hidden_at_once_but_not_after_a_planned_failover() {
    for is_planned in [true, false] {
        let scenario = || {
            if is_planned {
                Conn::open(REPLICA, PortKind::Node).send("CLUSTER FAILOVER");
            } else {
                world(|world| world.nodes[PRIMARY].paused_until = world.now + 10_000_000);
            }
            for observer in [REPLICA, 0] {
                let knows = |it: &mut World| {
                    it.topology_of(observer).is_some_and(|to| to.is_primary(&it.nodes[REPLICA].node_id))
                };
                assert!(crate::world::step_until(super::REPLY_TIMEOUT, || world(knows)));
                assert_eq!(offers(observer, PRIMARY), [is_planned; 3], "on node {observer}");
            }
            assert_eq!(shard_primary_of(PRIMARY), Some(REPLICA));
            expect_within(20_000, "the former primary", || offers(0, PRIMARY) == [true; 3]).unwrap();
        };
        run_seeds(3, |seed| run_with(seed, |_| (), scenario));
    }
}

#[test]
fn shard_answers_what_libraries_ask_at_their_start() {
    let scenario = || {
        let ask = |idx, line| Conn::open(idx, PortKind::Node).ask(line);
        assert!(ask(0, "SUNSUBSCRIBE {key}news").contains("sunsubscribe"));
        assert_eq!([PRIMARY, REPLICA].map(|idx| info_field(idx, "aof_enabled")), ["1"; 2]);
        assert_eq!(ask(PRIMARY, "WAITAOF 1 1 0"), "Array([Int(1), Int(1)])");
        assert_eq!(ask(PRIMARY, "CONFIG SET appendonly no"), "OK");
        assert_eq!(info_field(PRIMARY, "aof_enabled"), "0");
        assert_eq!(info_field(2, "connected_clients"), "2");
        assert_eq!(ask(0, "CONFIG SET cluster-node-timeout 15000"), "OK");
        world(|world| world.kill(REPLICA));
        sleep_ms(3_000);
        let takes_long = |line| {
            let start_us = world(|world| world.now);
            assert_eq!(ask(0, line), "OK");
            world(|world| world.now) > start_us + 1_000_000
        };
        assert!(!takes_long("CONFIG SET notify-keyspace-events Ex") && takes_long("ACL SETUSER app off"));
    };
    run_seeds(1, |seed| run_with(seed, |it| it.options.push(("cluster-wide-settings", "yes")), scenario));
}
