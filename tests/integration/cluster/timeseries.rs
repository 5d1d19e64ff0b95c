//! Time series in a sharded cluster. A standalone server with the same series provides the expected replies.

use super::harness::{Cluster, call, text};
use aikv_testkit::{Reply, ServerProcess, wait_until};

const SERIES: usize = 24;
/// The slot of the hash tag `bar`. The first shard owns it.
const BUSY_SLOT: u16 = 5061;
const QUERIES: &[&str] = &[
    "TS.QUERYINDEX all=1",
    "TS.MGET LATEST WITHLABELS FILTER all=1 part!=0",
    "TS.MRANGE - + SELECTED_LABELS part AGGREGATION min,max 10 FILTER all=1",
    "TS.MREVRANGE - + COUNT 3 WITHLABELS FILTER all=1 GROUPBY part REDUCE sum",
    "TS.MRANGE 20 + EXCLUDEEMPTY FILTER part=(1,2)",
    "TS.QUERYLABELS VALUES part",
    "TS.MGET FILTER part!=1",
];

/// A cluster with two shards, and a standalone server that receives the same writes.
struct Fixture {
    cluster: Cluster,
    reference: ServerProcess,
}

impl Fixture {
    /// A third of the series are in [`BUSY_SLOT`], and each of those has a compaction rule.
    fn start(nodes: usize) -> Fixture {
        let cluster = Cluster::start(nodes, &["--cluster-enabled", "yes"]);
        cluster.meet();
        cluster.assign_slots(2);
        let reference = crate::start("");
        let fixture = Fixture { cluster, reference };
        for n in 0..SERIES {
            let key = if n % 3 == 0 { format!("{{bar}}{n}") } else { format!("series:{n}") };
            fixture.write(&format!("TS.CREATE {key} LABELS all 1 part {}", n % 4));
            if n % 3 == 0 {
                fixture.write(&format!("TS.CREATE {key}:sum LABELS all 1 part sums"));
                fixture.write(&format!("TS.CREATERULE {key} {key}:sum AGGREGATION sum 5"));
            }
            fixture.write(&format!("TS.MADD {key} 1 0.{n} {key} {} 2", n + 2));
        }
        fixture
    }

    fn write(&self, line: &str) {
        let (ports, args) = (self.cluster.ports(), line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        let reply = call(&ports, &mut ports[0].clone(), &args);
        assert_eq!(reply, Some(self.reference.connect().line(line)), "{line}");
    }

    #[track_caller]
    fn assert_same_replies(&self, node: usize) {
        let (mut node, mut reference) = (self.cluster.nodes[node].connect(), self.reference.connect());
        for line in QUERIES {
            assert_eq!(node.line(line), reference.line(line), "{line}");
        }
    }

    fn keys_in_busy_slot(&self, node: usize) -> Reply {
        self.cluster.run(node, &format!("CLUSTER COUNTKEYSINSLOT {BUSY_SLOT}"))
    }
}

#[test]
fn every_node_queries_all_shards_with_the_permissions_of_the_user() {
    let fixture = Fixture::start(3);
    for node in 0..3 {
        fixture.assert_same_replies(node);
    }
    let mut client = fixture.cluster.nodes[1].connect();
    client.line("TS.CREATERULE {bar}0 series:1 AGGREGATION sum 5").assert_error("CROSSSLOT");
    client.line("ACL SETUSER narrow on nopass +@all ~{bar}3");
    client.line("AUTH narrow x");
    client.line("TS.MGET FILTER all=1").assert_error("NOPERM");
    assert_eq!(client.line("TS.QUERYINDEX all=1"), Reply::Array(vec![Reply::Text("{bar}3".into())]));
    client.line("MULTI");
    client.line("TS.MGET FILTER all=1").assert_error("inside a transaction or script");
}

#[test]
fn series_count_once_and_keep_their_rules_while_slots_move() {
    let fixture = Fixture::start(2);
    let cluster = &fixture.cluster;
    let names = [0, 1].map(|node| text(cluster.run(node, "CLUSTER MYID")));
    let migrate = |key: &str, option: &str| {
        cluster.run_ok(0, &format!("MIGRATE 127.0.0.1 {} {key} 0 5000 {option}", cluster.nodes[1].port));
    };
    cluster.run_ok(1, &format!("CLUSTER SETSLOT {BUSY_SLOT} IMPORTING {}", names[0]));
    cluster.run_ok(0, &format!("CLUSTER SETSLOT {BUSY_SLOT} MIGRATING {}", names[1]));
    // One pair of keys is on the target, one key is on both shards, and the others are on the source.
    migrate("{bar}0", "");
    // A sample that closes a bucket must wait until both keys of the rule are on one shard.
    let mut target = cluster.nodes[1].connect();
    target.line("ASKING");
    target.line("TS.ADD {bar}0 50 1").assert_error("TRYAGAIN");
    cluster.nodes[0].connect().line("TS.ADD {bar}0:sum 50 1").assert_error("TRYAGAIN");
    migrate("{bar}0:sum", "");
    migrate("{bar}3", "COPY");
    fixture.assert_same_replies(0);
    for n in (3..SERIES).step_by(3) {
        migrate(&format!("{{bar}}{n}"), "REPLACE");
        migrate(&format!("{{bar}}{n}:sum"), "");
    }
    cluster.run_ok(1, &format!("CLUSTER SETSLOT {BUSY_SLOT} NODE {}", names[1]));

    let mut timestamp = 100;
    for (from, to) in [(1, 0), (0, 1)] {
        let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {BUSY_SLOT} {BUSY_SLOT} NODE {}", names[to]);
        wait_until("the new owner", || cluster.run(from, &line) == Reply::Text("OK".into()));
        // Each of these samples closes a bucket.
        wait_until("the migration", || {
            timestamp += 5;
            fixture.write(&format!("TS.MADD {{bar}}0 {timestamp} 1 {{bar}}21 {timestamp} 1"));
            fixture.assert_same_replies(to);
            fixture.keys_in_busy_slot(from) == Reply::Int(0)
        });
    }
    fixture.write("TS.ADD {bar}6 99999 1");
    for node in 0..2 {
        fixture.assert_same_replies(node);
    }
}
