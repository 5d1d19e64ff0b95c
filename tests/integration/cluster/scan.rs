//! CLUSTERSCAN, and blessed keys in a sharded cluster.

use super::harness::{Cluster, call, text};
use aikv_testkit::{Reply, wait_until};
use std::collections::BTreeSet;

/// Follows redirects, like a cluster client.
fn run(cluster: &Cluster, line: &str) -> Reply {
    let args = Vec::from_iter(line.split_whitespace().map(str::as_bytes));
    call(&cluster.ports(), &mut cluster.nodes[0].port.clone(), &args).expect("a reply")
}

/// Runs a whole scan, and calls `after_page` with the number of each page.
fn scan(cluster: &Cluster, options: &str, mut after_page: impl FnMut(usize)) -> BTreeSet<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), BTreeSet::new());
    for number in 0..1000 {
        let reply = run(cluster, &format!("CLUSTERSCAN {cursor} {options}"));
        let Reply::Array(page) = &reply else { panic!("{reply:?}") };
        let [next, Reply::Array(names)] = &page[..] else { panic!("{reply:?}") };
        keys.extend(names.iter().cloned().map(text));
        cursor = text(next.clone());
        if cursor == "0" {
            return keys;
        }
        after_page(number);
    }
    panic!("the scan does not end");
}

/// Moves slot 865, which has the tag `alpha`, from the first shard to the second.
fn move_alpha(cluster: &Cluster) {
    cluster.run(1, "CLUSTER MIGRATION IMPORT 865 865");
    let has_slot = |node| format!("{:?}", cluster.run(node, "CLUSTER NODES")).contains(" 0-864 ");
    wait_until("the migration", || (0..cluster.nodes.len()).all(has_slot));
}

#[test]
fn clusterscan_returns_every_key_although_a_slot_moves() {
    let cluster = Cluster::with_replicas(2);
    let tagged = BTreeSet::from_iter((0..150).map(|number| format!("{{alpha}}{number}")));
    let mut all = BTreeSet::from_iter((0..100).map(|number| format!("k{number}")));
    all.extend(tagged.clone());
    for key in &all {
        run(&cluster, &format!("SET {key} v"));
    }
    assert_eq!(scan(&cluster, "", |page| _ = (page == 3).then(|| move_alpha(&cluster))), all);
    assert_eq!(scan(&cluster, "COUNT 1000", drop), all);
    for options in ["SLOT 865", "MATCH {alpha}*", "MATCH *alpha* TYPE string"] {
        assert_eq!(scan(&cluster, options, drop), tagged, "{options}");
    }
    for options in ["SLOT 1 MATCH {alpha}*", "TYPE list"] {
        assert!(scan(&cluster, options, drop).is_empty(), "{options}");
    }
    for (args, error) in [
        ("0-{alpha}", "ERR Invalid cursor"),
        ("0-{alpha}-0 SLOT 1", "ERR Cursor slot mismatch with SLOT argument"),
        ("0 SLOT 16384", "ERR Invalid or out of range slot"),
        ("0 SLOT 1 SLOT 1", "ERR SLOT option can only be specified once"),
        ("0 TYPE x", "ERR unknown type name 'x'"),
    ] {
        assert_eq!(run(&cluster, &format!("CLUSTERSCAN {args}")), Reply::Error(error.into()));
    }
}

#[test]
fn clusterscan_obeys_key_patterns_and_a_replica_serves_it_like_a_read() {
    let cluster = Cluster::with_replicas(1);
    cluster.run_ok(0, "ACL SETUSER narrow on nopass +@all ~{alpha}mine*");
    let (mut primary, mut replica) = (cluster.nodes[0].connect(), cluster.nodes[1].connect());
    let request = "CLUSTERSCAN 0-{alpha}-0 COUNT 100";
    assert!(matches!(replica.line(request), Reply::Error(error) if error.starts_with("MOVED 865")));
    replica.line("READONLY");
    cluster.run_ok(0, "MSET {alpha}mine 1 {alpha}min 1");
    primary.line("AUTH narrow x");
    let page = vec![Reply::Text("0".into()), Reply::Array(vec![Reply::Text("{alpha}mine".into())])];
    assert_eq!(primary.line(request), Reply::Array(page));
    wait_until("the replica to serve", || matches!(replica.line(request), Reply::Array(_)));
    for number in 0..30 {
        cluster.run_ok(0, &format!("SET {{alpha}}new{number} 1"));
        assert!(format!("{:?}", replica.line(request)).contains(&format!("new{number}")));
    }
}

#[test]
fn blessings_survive_a_slot_migration_and_a_failover() {
    let cluster = Cluster::with_replicas(2);
    for line in ["SET {alpha}small v", "SETRANGE {alpha}large 2000000 v", "SET {alpha}plain v"] {
        cluster.run(0, line);
    }
    for name in ["small", "large"] {
        assert_eq!(cluster.run(0, &format!("BLESS SET {{alpha}}{name} NO-EVICT")), Reply::Int(1));
    }
    move_alpha(&cluster);
    cluster.run_ok(3, "CLUSTER FAILOVER");
    wait_until("the failover", || cluster.nodes[3].connect().info("role") == "master");
    assert_eq!(run(&cluster, "BLESS GET {alpha}large"), Reply::Array(vec![Reply::Text("NO-EVICT".into())]));
    let count = |node: usize| cluster.nodes[node].connect().info("blessed_keys");
    wait_until("the old owner to drop the slot", || [0, 1, 2, 3].map(count) == ["0", "2", "0", "2"]);
}
