//! Repairs with the real `redis-cli --cluster fix`, and the commands on which it relies. The same cases run
//! against Redis 8.8, which confirms the results that the tables record for Redis.

use super::harness::{Cluster, ELECTION_TIMEOUT, call, text};
use aikv_sys::util::hash_slot::key_slot;
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, reference, wait_until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

/// Number of keys in the slot of each case.
const KEYS: usize = 10;

/// A step that leaves a slot of node 0 in a broken state. The numbers are node indexes.
#[derive(Clone, Copy, Debug)]
enum Step {
    Importing(usize),
    Migrating(usize),
    Stable(usize),
    /// Migrates this many more keys to the node.
    Move {
        keys: usize,
        to: usize,
    },
    /// Sends DELSLOTS to every node.
    Unassign,
}
use Step::{Importing, Migrating, Move, Stable, Unassign};

struct Case {
    steps: &'static [Step],
    /// Number of keys that are reachable after the repair on Redis 8.8. Redis hides the keys of a slot that a
    /// node neither owns nor imports, so the tool cannot find them. `None` means that the result depends on
    /// the tool's random choice of an owner, or on timing: the old owner can lose its keys if it learns of
    /// the new owner before the tool has moved them. AiKv must keep all keys in every case.
    on_redis: Option<usize>,
}

const fn case(steps: &'static [Step]) -> Case {
    Case { steps, on_redis: Some(KEYS) }
}

const fn to_1(keys: usize) -> Step {
    Move { keys, to: 1 }
}

const OPEN_SLOTS: &[Case] = &[
    case(&[Importing(1)]),
    case(&[Migrating(1)]),
    case(&[Importing(1), Migrating(1)]),
    case(&[Importing(1), Migrating(1), to_1(3)]),
    Case { steps: &[Importing(1), Migrating(1), to_1(7)], on_redis: None },
    case(&[Importing(1), Migrating(1), to_1(KEYS)]),
    case(&[Importing(1), Migrating(1), to_1(3), Stable(0)]),
    Case { steps: &[Importing(1), Migrating(1), to_1(7), Stable(0)], on_redis: None },
    Case { steps: &[Importing(1), Migrating(1), to_1(3), Stable(1)], on_redis: Some(7) },
    case(&[Importing(1), Importing(2), Migrating(1)]),
    case(&[Importing(1), Importing(2), to_1(2), Move { keys: 3, to: 2 }]),
    Case {
        steps: &[Importing(1), Importing(2), Migrating(2), to_1(2), Move { keys: 6, to: 2 }],
        on_redis: None,
    },
];

/// A slot without an owner takes the cluster down, which makes MIGRATE fail. Each of these cases is therefore
/// repaired on its own.
const UNCOVERED_SLOTS: &[Case] = &[
    Case { steps: &[Unassign], on_redis: None },
    Case { steps: &[Importing(1), to_1(KEYS), Stable(1), Unassign], on_redis: None },
    Case { steps: &[Importing(1), to_1(3), Stable(1), Unassign], on_redis: None },
    Case { steps: &[Importing(1), to_1(7), Unassign], on_redis: None },
];

const MULTIPLE_OWNERS: &[Case] = &[
    Case { steps: &[Importing(1), to_1(3), Stable(1)], on_redis: Some(7) },
    Case { steps: &[Importing(1), to_1(7), Stable(1)], on_redis: Some(3) },
];

/// Three primaries. Node 2 has only four slots, so that they are quickly reassigned.
struct RepairTest {
    cluster: Cluster,
    ids: Vec<String>,
    is_peer: bool,
    last_tag: usize,
}

impl RepairTest {
    /// Starts a cluster of AiKv nodes, or of the given peer program.
    fn start(peer: Option<&str>) -> RepairTest {
        let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("create a directory")).collect();
        let cluster_ports: Vec<String> = dirs.iter().map(|_| free_port().to_string()).collect();
        let start = |(dir, port): (&tempfile::TempDir, &String)| {
            let args = ["--cluster-enabled", "yes", "--cluster-port", port];
            match peer {
                Some(program) => ServerProcess::program(program, dir.path(), &args),
                None => ServerProcess::aikv(dir.path(), &[ELECTION_TIMEOUT, &args].concat()),
            }
        };
        let nodes = dirs.iter().zip(&cluster_ports).map(start).collect();
        let cluster = Cluster { dirs, nodes, cluster_ports };
        for (index, slots) in ["0 9999", "10000 16379", "16380 16383"].into_iter().enumerate() {
            cluster.run_ok(index, &format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1));
            cluster.run_ok(index, &format!("CLUSTER ADDSLOTSRANGE {slots}"));
        }
        for index in 1..3 {
            let (port, cluster_port) = (cluster.nodes[index].port, &cluster.cluster_ports[index]);
            cluster.run_ok(0, &format!("CLUSTER MEET 127.0.0.1 {port} {cluster_port}"));
        }
        let ids = (0..3).map(|index| text(cluster.run(index, "CLUSTER MYID"))).collect();
        let test = RepairTest { cluster, ids, is_peer: peer.is_some(), last_tag: 0 };
        test.wait_for_agreement(3);
        test
    }

    /// Waits until the first `nodes` nodes are up and have the same slot map.
    fn wait_for_agreement(&self, nodes: usize) {
        let agrees = |index| {
            text(self.cluster.run(index, "CLUSTER INFO")).contains("cluster_state:ok")
                && self.cluster.run(index, "CLUSTER SLOTS") == self.cluster.run(0, "CLUSTER SLOTS")
        };
        wait_until("the nodes to agree", || (0..nodes).all(agrees));
    }

    /// Fills a new slot of node 0, applies the steps to it and returns its hash tag.
    fn break_slot(&mut self, steps: &[Step]) -> String {
        let slot_of = |tag: &usize| key_slot(tag.to_string().as_bytes());
        self.last_tag = (self.last_tag + 1..).find(|tag| slot_of(tag) < 10_000).expect("a tag");
        let (tag, slot, cluster) = (format!("{{{}}}", self.last_tag), slot_of(&self.last_tag), &self.cluster);
        for key in 0..KEYS {
            cluster.run_ok(0, &format!("SET {tag}{key} {key}"));
        }
        let set_slot =
            |index, state: String| cluster.run_ok(index, &format!("CLUSTER SETSLOT {slot} {state}"));
        let mut unmoved = 0..KEYS;
        for step in steps {
            match *step {
                Importing(index) => set_slot(index, format!("IMPORTING {}", self.ids[0])),
                Migrating(to) => set_slot(0, format!("MIGRATING {}", self.ids[to])),
                Stable(index) => set_slot(index, "STABLE".to_owned()),
                Move { keys, to } => {
                    for key in unmoved.by_ref().take(keys) {
                        cluster.run_ok(
                            0,
                            &format!("MIGRATE 127.0.0.1 {} {tag}{key} 0 30000", cluster.nodes[to].port),
                        );
                    }
                }
                Unassign => {
                    for index in 0..3 {
                        cluster.run(index, &format!("CLUSTER DELSLOTS {slot}"));
                    }
                }
            }
        }
        tag
    }

    /// Runs `redis-cli --cluster fix` and returns its output.
    fn fix(&self, options: &[&str]) -> String {
        let mut command = Command::new("redis-cli");
        command
            .args(["--cluster", "fix", &format!("127.0.0.1:{}", self.cluster.nodes[0].port)])
            .args(options);
        let mut tool = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run redis-cli");
        tool.stdin.take().expect("a pipe").write_all(b"yes\nyes\nyes\n").expect("confirm");
        let output = tool.wait_with_output().expect("wait for redis-cli");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() || self.is_peer, "{text}");
        text
    }

    fn reachable_keys(&self, tag: &str) -> usize {
        let mut port = self.cluster.nodes[0].port;
        let is_reachable = |key: &usize| {
            let reply = call(&self.cluster.ports(), &mut port, &[b"GET", format!("{tag}{key}").as_bytes()]);
            reply == Some(Reply::Text(key.to_string()))
        };
        (0..KEYS).filter(is_reachable).count()
    }

    /// Breaks one slot for each case, repairs them together and checks the keys.
    fn check(&mut self, cases: &[Case], options: &[&str]) {
        let tags: Vec<String> = cases.iter().map(|case| self.break_slot(case.steps)).collect();
        let output = self.fix(options);
        self.wait_for_agreement(3);
        for (case, tag) in cases.iter().zip(&tags) {
            let expected = if self.is_peer { case.on_redis } else { Some(KEYS) };
            let found = self.reachable_keys(tag);
            assert!(
                expected.is_none_or(|keys| keys == found),
                "{found} keys after {:?}\n{output}",
                case.steps
            );
        }
        for index in (0..3).filter(|_| !self.is_peer) {
            assert!(!text(self.cluster.run(index, "CLUSTER NODES")).contains('['), "an open slot\n{output}");
            assert!(
                text(self.cluster.run(index, "CLUSTER INFO")).contains("cluster_stray_keys:0\r"),
                "{output}"
            );
        }
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn fix_closes_open_slots_and_keeps_all_keys() {
    fix_open_slots(RepairTest::start(None));
}

fn fix_open_slots(mut test: RepairTest) {
    test.check(OPEN_SLOTS, &[]);
}

#[test]
#[ignore = "needs redis-cli"]
fn fix_covers_slots_and_keeps_all_keys() {
    fix_uncovered_slots(RepairTest::start(None));
}

fn fix_uncovered_slots(mut test: RepairTest) {
    for case in UNCOVERED_SLOTS.chunks(1) {
        test.check(case, &[]);
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn fix_merges_the_keys_of_multiple_owners() {
    fix_multiple_owners(RepairTest::start(None));
}

fn fix_multiple_owners(mut test: RepairTest) {
    test.check(MULTIPLE_OWNERS, &["--cluster-search-multiple-owners"]);
}

#[test]
#[ignore = "needs redis-cli"]
fn fix_reassigns_the_slots_of_an_unreachable_primary() {
    fix_unreachable_primary(RepairTest::start(None));
}

fn fix_unreachable_primary(mut test: RepairTest) {
    let tag = test.break_slot(&[Importing(1), Migrating(1), to_1(3)]);
    test.cluster.nodes[2].kill();
    let output = test.fix(&["--cluster-fix-with-unreachable-masters"]);
    test.wait_for_agreement(2);
    assert_eq!(test.reachable_keys(&tag), KEYS, "{output}");
    assert!(!format!("{:?}", test.cluster.run(0, "CLUSTER SLOTS")).contains(&test.ids[2]), "{output}");
    test.cluster.run_ok(0, &format!("CLUSTER FORGET {}", test.ids[2]));
}

#[test]
#[ignore = "needs redis-8, redis-cli"]
fn fix_has_the_recorded_results_on_redis() {
    for fix in [fix_open_slots, fix_uncovered_slots, fix_multiple_owners, fix_unreachable_primary] {
        fix(RepairTest::start(Some(&reference("redis-8"))));
    }
}

#[test]
fn stray_keys_are_reported() {
    let mut test = RepairTest::start(None);
    let metrics_port = free_port();
    test.cluster.nodes[1].kill();
    test.cluster.restart_with(1, &["--metrics-port", &metrics_port.to_string()]);
    test.wait_for_agreement(3);
    test.break_slot(&[Importing(1), Migrating(1), to_1(4)]);
    // The keys must become stray together, because the warning is not repeated for the same slots.
    test.break_slot(&[Importing(1), Migrating(1), to_1(3), Stable(1)]);
    assert!(text(test.cluster.run(1, "CLUSTER INFO")).contains("cluster_stray_keys:3\r"));
    wait_until("the warning", || test.cluster.nodes[1].log().contains("has 3 keys in 1 slots"));
    wait_until("the metric", || {
        let mut stream = TcpStream::connect(("127.0.0.1", metrics_port)).expect("connect");
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("send the request");
        let mut response = String::new();
        stream.read_to_string(&mut response).is_ok() && response.contains("redis_cluster_stray_keys 3\n")
    });
}

#[test]
fn transaction_returns_the_result_of_each_cluster_command() {
    let test = RepairTest::start(None);
    let mut client = test.cluster.nodes[0].connect();
    let mut exec = |lines: &[&str]| {
        client.line("MULTI");
        for line in lines {
            assert_eq!(client.line(line), Reply::Text("QUEUED".into()));
        }
        client.line("EXEC")
    };
    let (ok, error) = (|| Reply::Text("OK".into()), |text: &str| Reply::Error(text.into()));
    let lines = [
        "INCR bar",
        "CLUSTER ADDSLOTS 12000",
        "CLUSTER DELSLOTS 12000",
        "INCR bar",
        "CLUSTER ADDSLOTS 12000",
        "CLUSTER FORGET missing",
        "PING",
    ];
    let (busy, unknown) = (error("ERR Slot 12000 is already busy"), error("ERR Unknown node missing"));
    let replies = vec![Reply::Int(1), busy, ok(), Reply::Int(2), ok(), unknown, Reply::Text("PONG".into())];
    assert_eq!(exec(&lines), Reply::Array(replies));
    assert!(text(test.cluster.run(0, "CLUSTER NODES")).contains(" 0-9999 12000\n"));

    // A takeover in a transaction and a slot change in a script cannot wait for their result, so they must
    // not report success.
    let takeover = error("ERR CLUSTER FAILOVER is not allowed inside a transaction");
    assert_eq!(exec(&["CLUSTER FAILOVER TAKEOVER"]), Reply::Array(vec![takeover]));
    let reply = test.cluster.run(0, "EVAL return(redis.call('cluster','addslots',1)) 0");
    reply.assert_error("script");
}

#[test]
fn reset_inside_a_transaction_is_complete_when_exec_replies() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    let old_id = cluster.run(0, "CLUSTER MYID");
    let mut client = cluster.nodes[0].connect();
    let mut exec = |lines: &[&str]| {
        client.line("MULTI");
        for line in lines {
            assert_eq!(client.line(line), Reply::Text("QUEUED".into()));
        }
        client.line("EXEC")
    };
    let rejected = exec(&["CLUSTER RESET HARD", "DBSIZE"]);
    assert!(format!("{rejected:?}").contains("cannot share a transaction"), "{rejected:?}");
    assert_eq!(cluster.run(0, "CLUSTER MYID"), old_id);

    let replies = ["PONG", "OK", "OK", "PONG"].map(|text| Reply::Text(text.into()));
    let lines = ["PING", "CLUSTER RESET HARD", "CLUSTER SET-CONFIG-EPOCH 1", "PING"];
    assert_eq!(exec(&lines), Reply::Array(replies.to_vec()));
    assert_ne!(cluster.run(0, "CLUSTER MYID"), old_id);
    assert_eq!(text(cluster.run(0, "CLUSTER NODES")).lines().count(), 1);
}
