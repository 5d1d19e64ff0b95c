//! Slot assignment and migration.

use super::harness::{Cluster, append, text};
use aikv_testkit::{Reply, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

#[test]
fn reassigned_slot_is_trimmed_and_blocked_clients_redirected() {
    let cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(3);
    assert_eq!(cluster.run(0, "SET bar 1"), Reply::Text("OK".into()));
    let mut waiting = cluster.nodes[0].connect();
    let waiter = std::thread::spawn(move || waiting.try_call(&[b"BLPOP", b"{bar}:list", b"0"]));
    wait_until("a blocked client", || cluster.nodes[0].connect().info("blocked_clients") == "1");
    let other = text(cluster.run(1, "CLUSTER MYID"));
    assert_eq!(cluster.run(1, &format!("CLUSTER SETSLOT 5061 NODE {other}")), Reply::Text("OK".into()));
    let reply = waiter.join().expect("a reply");
    assert!(matches!(&reply, Some(Reply::Error(error)) if error.starts_with("MOVED 5061")), "{reply:?}");
    wait_until("the key to be trimmed", || cluster.run(0, "CLUSTER COUNTKEYSINSLOT 5061") == Reply::Int(0));
}

#[test]
fn delslots_preserves_keys() {
    let mut cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    assert_eq!(cluster.run(0, "SET bar 1"), Reply::Text("OK".into()));
    assert_eq!(cluster.run(0, "CLUSTER DELSLOTS 5061"), Reply::Text("OK".into()));
    assert_eq!(cluster.run(1, "CLUSTER ADDSLOTS 5061"), Reply::Text("OK".into()));
    cluster.nodes[0].kill();
    cluster.restart(0);
    wait_until("the primary role", || cluster.nodes[0].connect().info("role") == "master");
    // Use a proposal as a barrier. It is applied after any proposals that the node made when it became
    // primary.
    wait_until("the proposal", || cluster.run(0, "CLUSTER DELSLOTS 1") == Reply::Text("OK".into()));
    assert_eq!(cluster.run(0, "CLUSTER COUNTKEYSINSLOT 5061"), Reply::Int(1));
}

#[test]
fn shard_subscriber_is_unsubscribed_when_slot_moves() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    let mut listener = cluster.nodes[0].connect();
    assert!(matches!(listener.line("SSUBSCRIBE alpha"), Reply::Array(_)));
    let to = text(cluster.run(1, "CLUSTER MYID"));
    assert_eq!(cluster.run(0, &format!("CLUSTER SETSLOT 865 NODE {to}")), Reply::Text("OK".into()));
    let push = [Reply::Text("sunsubscribe".into()), Reply::Text("alpha".into()), Reply::Int(0)];
    assert_eq!(listener.read(), Some(Reply::Array(push.into())));
}

#[test]
fn atomic_slot_migration_preserves_concurrent_writes() {
    let cluster = Cluster::with_replicas(2);
    let ports = cluster.ports();
    for line in
        ["SET {bar}:1 text EX 1000", "HSET {bar}:2 f v", "ZADD {bar}:3 1 a 2 b", "XADD {bar}:4 1-1 f v"]
    {
        assert!(!matches!(cluster.run(0, line), Reply::Error(_)), "{line}");
    }
    let stop = Arc::new(AtomicBool::new(false));
    let write = |key: &'static str| {
        let (ports, stop) = (ports.clone(), Arc::clone(&stop));
        std::thread::spawn(move || append(&ports, key, &stop, &Mutex::default()))
    };
    let writers = ["{bar}:5", "{bar}:6", "{bar}:7"].map(|key| (key, write(key)));
    let name = |index: usize| text(cluster.run(index, "CLUSTER MYID"));
    let has = |index: usize| {
        let is_left = cluster.run(1 - index, "CLUSTER COUNTKEYSINSLOT 5061") != Reply::Int(0);
        !is_left && cluster.run(index, "STRLEN {bar}:1") == Reply::Int(4)
    };
    let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 5000 5100 7000 7000 NODE {}", name(1));
    assert_eq!(cluster.run(0, &line), Reply::Text("OK".into()));
    wait_until("the migration", || has(1));
    let id = cluster.run(0, "CLUSTER MIGRATION IMPORT 5051 5100 5000 5050");
    assert!(matches!(&id, Reply::Text(id) if id.len() == 40), "{id:?}");
    let status = format!("{:?}", cluster.run(0, &format!("CLUSTER MIGRATION STATUS ID {}", text(id))));
    assert!(status.contains("5000-5100"), "{status}");
    wait_until("the reverse migration", || has(0));
    assert!(text(cluster.run(0, "CLUSTER INFO")).contains("cluster_slot_migration_active_tasks:0"));
    stop.store(true, Ordering::Relaxed);
    for (key, writer) in writers {
        let acknowledged = writer.join().expect("the writer does not panic");
        let Reply::Array(found) = cluster.run(0, &format!("LRANGE {key} 0 -1")) else { panic!("{key}") };
        let found: Vec<i64> =
            found.into_iter().map(|text_of| text(text_of).parse().expect("a number")).collect();
        assert!(found.is_sorted() && !acknowledged.is_empty(), "{key}: {found:?}");
        assert!(acknowledged.iter().all(|number| found.contains(number)), "{key}: {found:?}");
    }
    assert_eq!(cluster.run(0, "HGET {bar}:2 f"), Reply::Text("v".into()));
    assert!(matches!(cluster.run(0, "TTL {bar}:1"), Reply::Int(1..=1000)));
}

#[test]
fn migration_is_started_and_listed_as_valkey_cli_expects() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    let to = text(cluster.run(1, "CLUSTER MYID"));
    cluster.run_ok(0, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE\0 5 5 7 9 NODE {to}"));
    let list = format!("{:?}", cluster.run(0, "CLUSTER GETSLOTMIGRATIONS"));
    assert!(list.contains("5-5 7-9"), "{list}");
}

#[test]
fn flushslot_deletes_one_slot_on_the_primary_and_its_replica() {
    let cluster = Cluster::with_replicas(1);
    cluster.run_ok(0, "MSET {bar}1 a {bar}2 b");
    cluster.run_ok(0, "SET alpha kept");
    let count = |node, slot| cluster.run(node, &format!("CLUSTER COUNTKEYSINSLOT {slot}"));
    wait_until("the keys on the replica", || count(1, 865) == Reply::Int(1));
    let mut watcher = cluster.nodes[0].connect();
    watcher.assert_reply(b"WATCH {bar}1\r\nMULTI\r\n", "+OK\r\n+OK\r\n");
    for (node, line) in [(1, "CLUSTER FLUSHSLOT 5061"), (0, "CLUSTER FLUSHSLOT 5061 NOW")] {
        assert!(matches!(cluster.run(node, line), Reply::Error(_)), "{line}");
        assert_eq!(count(node, 5061), Reply::Int(2));
    }
    cluster.run_ok(0, "CLUSTER FLUSHSLOT 5061 ASYNC");
    cluster.run_ok(0, "CLUSTER FLUSHSLOT 5061");
    wait_until("the log line", || cluster.nodes[0].log().contains("CLUSTER FLUSHSLOT 5061 by user"));
    assert_eq!(watcher.line("EXEC"), Reply::Nil);
    wait_until("the deletion", || [0, 1].map(|node| count(node, 5061)) == [Reply::Int(0), Reply::Int(0)]);
    assert_eq!([0, 1].map(|node| count(node, 865)), [Reply::Int(1), Reply::Int(1)]);
}

#[test]
fn arguments_that_valkey_has_added_are_understood() {
    let cluster = Cluster::with_replicas(1);
    cluster.run_ok(0, "CLUSTER SETSLOT 5 STABLE TIMEOUT 100");
    cluster.run_ok(0, "CLUSTER REPLICATE NO ONE");
    for (node, line, error) in [
        (0, "CLUSTER SETSLOT 5 STABLE TIMEOUT", "Missing timeout value"),
        (0, "CLUSTER SETSLOT 5 STABLE TIMEOUT -1", "timeout is negative"),
        (0, "CLUSTER SETSLOT 5 STABLE TIMEOUT 1 2", "Invalid CLUSTER SETSLOT action"),
        (0, "CLUSTER REPLICATE NO TWO", "syntax error"),
        (1, "CLUSTER REPLICATE NO ONE", "CLUSTER RESET SOFT"),
    ] {
        cluster.run(node, line).assert_error(error);
    }
}

/// Returns a two-node cluster in which slot 865 has two keys and is `MIGRATING` from the first node to the
/// second.
fn cluster_with_migrating_slot() -> Cluster {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    cluster.run_ok(0, "SET {alpha}1 10");
    cluster.run_ok(0, "SET {alpha}2 20");
    let names = [0, 1].map(|index| text(cluster.run(index, "CLUSTER MYID")));
    cluster.run_ok(1, &format!("CLUSTER SETSLOT 865 IMPORTING {}", names[0]));
    cluster.run_ok(0, &format!("CLUSTER SETSLOT 865 MIGRATING {}", names[1]));
    cluster
}

impl Cluster {
    /// Migrates a key from the first node to the second.
    fn migrate(&self, key: &str) -> Reply {
        self.run(0, &format!("MIGRATE 127.0.0.1 {} {key} 0 5000", self.nodes[1].port))
    }

    fn redirection(&self, how: &str, to: usize) -> Reply {
        Reply::Error(format!("{how} 865 127.0.0.1:{}", self.nodes[to].port))
    }
}

#[test]
fn migrate_works_on_open_slot_regardless_of_owner() {
    let cluster = cluster_with_migrating_slot();
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    // A resharding tool may have listed a key before it moved.
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("NOKEY".into()));
    // The steps of `redis-cli --cluster fix` when most keys have already moved.
    let to = text(cluster.run(1, "CLUSTER MYID"));
    cluster.run_ok(1, "CLUSTER SETSLOT 865 STABLE");
    cluster.run_ok(0, "CLUSTER DELSLOTS 865");
    cluster.run_ok(0, &format!("CLUSTER SETSLOT 865 NODE {to}"));
    cluster.run_ok(0, &format!("CLUSTER SETSLOT 865 IMPORTING {to}"));
    // Node 1 may be a learner in the metadata group, so it may apply these changes later than node 0 replies.
    wait_until("node 1 to own the slot", || cluster.run(1, "EXISTS {alpha}1") == Reply::Int(1));
    assert_eq!(cluster.migrate("{alpha}2"), Reply::Text("OK".into()));
    assert_eq!(
        cluster.run(1, "MGET {alpha}1 {alpha}2"),
        Reply::Array(["10", "20"].map(|n| Reply::Text(n.into())).into())
    );
}

#[test]
fn atomic_migration_is_canceled_if_target_has_keys_in_slot() {
    let cluster = cluster_with_migrating_slot();
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    for index in 0..2 {
        cluster.run_ok(index, "CLUSTER SETSLOT 865 STABLE");
    }
    let names = [0, 1].map(|index| text(cluster.run(index, "CLUSTER MYID")));
    let move_it = |outcome: &str| {
        cluster.run_ok(0, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE 865 865 NODE {}", names[1]));
        wait_until(outcome, || {
            format!("{:?}", cluster.run(0, "CLUSTER GETSLOTMIGRATIONS")).contains(outcome)
        });
    };
    move_it("cancelled");
    assert_eq!([0, 1].map(|index| cluster.run(index, "CLUSTER COUNTKEYSINSLOT 865")), [1, 1].map(Reply::Int));
    // The recovery procedure from docs/guides/cluster-recovery.md.
    cluster.run_ok(1, &format!("CLUSTER SETSLOT 865 IMPORTING {}", names[0]));
    cluster.run_ok(1, &format!("MIGRATE 127.0.0.1 {} {{alpha}}1 0 5000", cluster.nodes[0].port));
    cluster.run_ok(1, "CLUSTER SETSLOT 865 STABLE");
    move_it("success");
    // The source may apply the cutover before the target does.
    wait_until("node 1 to own the slot", || matches!(cluster.run(1, "EXISTS {alpha}1"), Reply::Int(_)));
    assert_eq!(
        cluster.run(1, "MGET {alpha}1 {alpha}2"),
        Reply::Array(["10", "20"].map(|n| Reply::Text(n.into())).into())
    );
}

#[test]
fn transaction_on_migrated_key_gets_ask_redirect() {
    let cluster = cluster_with_migrating_slot();
    let mut client = cluster.nodes[0].connect();
    assert_eq!(client.line("MULTI"), Reply::Text("OK".into()));
    assert_eq!(client.line("INCR {alpha}1"), Reply::Text("QUEUED".into()));
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    assert_eq!(client.line("EXEC"), cluster.redirection("ASK", 1));
    assert_eq!(cluster.run(0, "CLUSTER COUNTKEYSINSLOT 865"), Reply::Int(1));
}

#[test]
fn script_cannot_access_migrated_undeclared_key() {
    let cluster = cluster_with_migrating_slot();
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    let mut client = cluster.nodes[0].connect();
    let mut eval = |script: &str| client.try_call(&[b"EVAL", script.as_bytes(), b"1", b"{alpha}2"]);
    let rejected = eval("return redis.call('INCR', '{alpha}1')");
    assert!(
        matches!(&rejected, Some(Reply::Error(error)) if error.contains("non local key")),
        "{rejected:?}"
    );
    // A declared key that the script itself deleted still counts as local.
    let recreate = "redis.call('DEL', KEYS[1]) return redis.call('INCR', KEYS[1])";
    assert_eq!(eval(recreate), Some(Reply::Int(1)));
    assert_eq!(cluster.run(0, "CLUSTER COUNTKEYSINSLOT 865"), Reply::Int(1));
}

#[test]
fn asking_lasts_for_whole_transaction() {
    let cluster = cluster_with_migrating_slot();
    assert_eq!(cluster.migrate("{alpha}1"), Reply::Text("OK".into()));
    let mut client = cluster.nodes[1].connect();
    let script: [&[u8]; 4] = [b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"{alpha}1"];
    for line in ["ASKING", "MULTI"] {
        assert_eq!(client.line(line), Reply::Text("OK".into()));
    }
    assert_eq!(client.line("INCR {alpha}1"), Reply::Text("QUEUED".into()));
    assert_eq!(client.try_call(&script), Some(Reply::Text("QUEUED".into())));
    assert_eq!(client.line("EXEC"), Reply::Array(vec![Reply::Int(11), Reply::Int(12)]));
    assert_eq!(client.line("GET {alpha}1"), cluster.redirection("MOVED", 0));
    for line in ["ASKING", "MULTI", "ASKING"] {
        client.line(line);
    }
    client.try_call(&script);
    assert_eq!(client.line("EXEC"), Reply::Array(vec![Reply::Text("OK".into()), Reply::Int(13)]));
}

#[test]
fn asking_ends_with_a_rejected_command() {
    let cluster = cluster_with_migrating_slot();
    let mut client = cluster.nodes[1].connect();
    for rejected in ["GET", "MGET {alpha}1 {alpha}2"] {
        assert_eq!(client.line("ASKING"), Reply::Text("OK".into()));
        assert!(matches!(client.line(rejected), Reply::Error(_)), "{rejected}");
        assert_eq!(client.line("SET {alpha}1 misplaced"), cluster.redirection("MOVED", 0), "{rejected}");
    }
    for line in ["ASKING", "MULTI", "SET {alpha}1 a", "SET {alpha}2 b"] {
        assert!(matches!(client.line(line), Reply::Text(_)), "{line}");
    }
    assert!(matches!(client.line("EXEC"), Reply::Error(error) if error.starts_with("TRYAGAIN")));
    assert_eq!(client.line("SET {alpha}1 misplaced"), cluster.redirection("MOVED", 0));
}

#[test]
fn setslot_node_on_the_owner_ends_the_migration_of_an_empty_slot() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    let [owner, target] = [0, 1].map(|index| text(cluster.run(index, "CLUSTER MYID")));
    cluster.run_ok(0, "SET bar 1");
    cluster.run_ok(0, &format!("CLUSTER SETSLOT 5061 MIGRATING {target}"));
    for is_migrating in [true, false] {
        cluster.run_ok(0, &format!("CLUSTER SETSLOT 5061 NODE {owner}"));
        assert_eq!(text(cluster.run(0, "CLUSTER NODES")).contains("[5061->-"), is_migrating);
        cluster.run(0, "DEL bar");
    }
}

#[test]
fn slot_larger_than_maxmemory_migrates_between_disk_tiers() {
    use crate::cold_values::{KEYS, TIER, verify, words, write};
    // The tables of the slots and the buffers of the migration take half of the memory.
    let cluster = Cluster::start(2, &words(&format!("--cluster-enabled yes {TIER} --maxmemory 20mb")));
    cluster.meet();
    cluster.assign_slots(2);
    write(&mut cluster.nodes[0].connect(), 0..KEYS);
    let (slot, target) = (aikv_sys::util::hash_slot::key_slot(b"k"), text(cluster.run(1, "CLUSTER MYID")));
    cluster.run_ok(0, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {target}"));
    wait_until("the cutover", || cluster.run(1, "EXISTS {k}0") == Reply::Int(1));
    verify(&mut cluster.nodes[1].connect(), 0..KEYS);
    wait_until("the source to free its disk", || cluster.nodes[0].connect().info("tier_disk_bytes") == "0");
}

#[test]
fn migration_does_not_change_the_counted_memory() {
    let cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    let mut data = crate::limits::ledger::Baseline::new(&cluster.nodes[0]);
    let target = text(cluster.run(1, "CLUSTER MYID"));
    cluster.run_ok(0, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 16383 NODE {target}"));
    cluster.nodes[1].signal(libc::SIGSTOP);
    data.assert_unchanged("the export", 512 << 10);
    cluster.nodes[1].signal(libc::SIGCONT);
}
