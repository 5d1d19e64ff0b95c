//! Failovers and restarts. Every acknowledged write must survive them.

use super::harness::{Cluster, append, call, text};
use aikv_sys::util::rng::test_size;
use aikv_testkit::{Reply, wait_until};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[test]
fn acknowledged_writes_survive_killed_primaries() {
    let mut cluster = Cluster::with_replicas(2);
    let (ports, stop) = (cluster.ports(), Arc::new(AtomicBool::new(false)));
    let longest = Arc::new(Mutex::new(Duration::ZERO));
    let start = |key: usize| {
        let (ports, stop, longest) = (ports.clone(), Arc::clone(&stop), Arc::clone(&longest));
        std::thread::spawn(move || append(&ports, &format!("list:{key}"), &stop, &longest))
    };
    let workers: Vec<_> = (0..6).map(start).collect();
    for round in 0..4 {
        std::thread::sleep(Duration::from_millis(700));
        let is_primary = |index: &usize| cluster.nodes[*index].connect().info("role") == "master";
        let primary = (0..ports.len()).cycle().skip(round).find(is_primary).expect("a primary exists");
        cluster.nodes[primary].kill();
        std::thread::sleep(Duration::from_millis(1200));
        cluster.restart(primary);
    }
    std::thread::sleep(Duration::from_millis(500));
    stop.store(true, Ordering::Relaxed);
    for (key, worker) in workers.into_iter().enumerate() {
        let acknowledged = worker.join().expect("no worker fails");
        let key = format!("list:{key}");
        let found = call(&ports, &mut ports[0].clone(), &[b"LRANGE", key.as_bytes(), b"0", b"-1"]);
        let Some(Reply::Array(found)) = found else { panic!("{key} is a list: {found:?}") };
        let found: Vec<i64> = found.into_iter().map(|value| text(value).parse().expect("a number")).collect();
        let lost: Vec<&i64> = acknowledged.iter().filter(|number| !found.contains(number)).collect();
        assert!(
            lost.is_empty(),
            "{key}: {} of {} are lost: {lost:?} of {found:?}\n{}",
            lost.len(),
            acknowledged.len(),
            cluster.describe()
        );
        assert!(found.windows(2).all(|pair| pair[0] < pair[1]), "{key}: in order, and none twice");
    }
    println!("longest time without an acknowledgment: {:?}", longest.lock().expect("no worker fails"));
}

#[test]
fn restarted_cluster_recovers_its_data() {
    let mut cluster = Cluster::with_replicas(1);
    let ports = cluster.ports();
    for number in 0..200 {
        let (key, value) = (format!("key:{number}"), number.to_string());
        let set = call(&ports, &mut ports[0].clone(), &[b"SET", key.as_bytes(), value.as_bytes()]);
        assert_eq!(set, Some(Reply::Text("OK".into())));
    }
    let names: Vec<String> = (0..2).map(|index| text(cluster.run(index, "CLUSTER MYID"))).collect();
    cluster.nodes[0].shut_down(b"NOSAVE");
    cluster.nodes[1].kill();
    let left_behind = cluster.dirs[0].path().join("cluster/saved-1-1.rdb");
    std::fs::write(&left_behind, "half of").expect("a file");
    for index in 0..2 {
        cluster.restart(index);
    }
    assert!(!left_behind.exists());
    assert_eq!((0..2).map(|index| text(cluster.run(index, "CLUSTER MYID"))).collect::<Vec<_>>(), names);
    for number in (0..200).step_by(13) {
        let key = format!("key:{number}");
        let got = call(&ports, &mut ports[0].clone(), &[b"GET", key.as_bytes()]);
        assert_eq!(got, Some(Reply::Text(number.to_string())));
    }
    assert!(Path::new(cluster.dirs[0].path()).join("cluster/node").exists());
}

#[test]
fn forced_failover_aborts_endless_script() {
    let cluster = Cluster::with_replicas(1);
    let ports = cluster.ports();
    let mut client = cluster.nodes[0].connect();
    let script = b"while true do redis.call('INCR', KEYS[1]) end";
    let runs = std::thread::spawn(move || client.try_call(&[b"EVAL", script, b"1", b"count"]));
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(cluster.run(1, "CLUSTER FAILOVER FORCE"), Reply::Text("OK".into()));
    // The first attempt can reach the old primary just before it steps down. That node then disconnects the
    // client, because it cannot know whether the write will commit.
    let set = || call(&ports, &mut ports[1].clone(), &[b"SET", b"key", b"value"]);
    assert_eq!(set().or_else(set), Some(Reply::Text("OK".into())));
    assert!(!matches!(runs.join().expect("no panic"), Some(Reply::Int(_))), "the script must be aborted");
}

#[test]
fn forced_failover_replaces_stalled_primary() {
    for _ in 0..test_size(1, 2) {
        replace_sleeping_primaries();
    }
}

fn replace_sleeping_primaries() {
    let cluster = Cluster::with_replicas(1);
    // Fail over in both directions, because either node may campaign first.
    for round in 0..2 {
        let (primary, replica) = (round % 2, (round + 1) % 2);
        let mut sleeper = cluster.nodes[primary].connect();
        let sleeps = std::thread::spawn(move || sleeper.line("DEBUG SLEEP 10"));
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(cluster.run(replica, "CLUSTER FAILOVER FORCE"), Reply::Text("OK".into()));
        wait_until("the failover", || cluster.nodes[replica].connect().info("role") == "master");
        assert!(
            !sleeps.is_finished(),
            "round {round}: the failover must finish while the old primary is stalled"
        );
        sleeps.join().expect("no panic");
        wait_until("the replica role", || cluster.nodes[primary].connect().info("role") == "slave");
        let could_take_over = || text(cluster.run(replica, "INFO replication")).contains("state=online");
        wait_until("the replica to come online", could_take_over);
    }
}

#[test]
fn replicas_are_reported_and_no_failover_is_respected() {
    let mut cluster = Cluster::with_replicas(2);
    let reply_contains = |index: usize, line: &str, what: &str| text(cluster.run(index, line)).contains(what);
    wait_until("the replica to come online", || reply_contains(0, "INFO replication", "state=online"));
    wait_until("the replication link", || reply_contains(2, "INFO replication", "master_link_status:up"));
    let mut client = cluster.nodes[0].connect();
    // Slot 865.
    assert_eq!(client.line("SET alpha 1"), Reply::Text("OK".into()));
    assert_eq!(client.line("WAIT 1 10000"), Reply::Int(1));
    assert_eq!(client.line("WAIT 2 10"), Reply::Int(1));
    assert_eq!(cluster.run(2, "CONFIG SET cluster-replica-no-failover yes"), Reply::Text("OK".into()));
    wait_until("the nofailover flag", || reply_contains(1, "CLUSTER NODES", "slave,nofailover"));
    cluster.nodes[0].kill();
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(cluster.nodes[2].connect().info("role"), "slave");
    cluster.restart(0);
    wait_until("the primary role", || matches!(cluster.run(0, "SET alpha 2"), Reply::Text(_)));
}

/// All nodes have `cluster-replica-no-failover`, as they would with a shared configuration file.
#[test]
fn forced_failover_overrides_no_failover() {
    const OPTION: [&str; 2] = ["--cluster-replica-no-failover", "yes"];
    let mut cluster = Cluster::start(3, &[&["--cluster-enabled", "yes"], &OPTION[..]].concat());
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    assert_eq!(cluster.run(1, &format!("CLUSTER REPLICATE {primary}")), Reply::Text("OK".into()));
    let could_take_over =
        |cluster: &Cluster| text(cluster.run(0, "INFO replication")).contains("state=online");
    wait_until("the replica to come online", || could_take_over(&cluster));
    cluster.nodes[0].kill();
    cluster.restart_with(0, &OPTION);
    wait_until("the primary role", || matches!(cluster.run(0, "SET key value"), Reply::Text(_)));
    wait_until("the replica to come online again", || could_take_over(&cluster));
    cluster.nodes[0].kill();
    // During this time the witness on the third node is the Raft leader.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(cluster.nodes[1].connect().info("role"), "slave");
    assert_eq!(cluster.run(1, "CLUSTER FAILOVER FORCE"), Reply::Text("OK".into()));
    wait_until("the failover", || matches!(cluster.run(1, "SET key other"), Reply::Text(_)));
}

#[test]
fn witness_lets_last_of_three_data_nodes_take_over() {
    let mut cluster = Cluster::start(4, &["--cluster-enabled", "yes", "--cluster-node-timeout", "1000"]);
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    for index in [1, 2] {
        assert_eq!(cluster.run(index, &format!("CLUSTER REPLICATE {primary}")), Reply::Text("OK".into()));
    }
    let online = || text(cluster.run(0, "INFO replication")).matches("state=online").count();
    wait_until("two online replicas", || online() == 2);
    let ports = cluster.ports();
    let run = |index: usize, args: &[&[u8]]| call(&ports, &mut ports[index].clone(), args);
    assert_eq!(run(0, &[b"SET", b"key", b"value"]), Some(Reply::Text("OK".into())));
    cluster.nodes[1].kill();
    wait_until("the fail flag", || text(cluster.run(3, "CLUSTER NODES")).contains(",fail"));
    let Reply::Array(slots) = cluster.run(3, "CLUSTER SLOTS") else { panic!("a list of slots") };
    assert!(matches!(&slots[0], Reply::Array(range) if range.len() == 4), "expected two nodes: {slots:?}");
    // The fourth node becomes a witness and replaces the killed node as a voter. It then has three WALs: one
    // each for this shard, the metadata group and its own shard.
    let logs = || {
        std::fs::read_dir(cluster.dirs[3].path().join("cluster"))
            .expect("read the cluster directory")
            .flatten()
    };
    wait_until("the witness", || logs().filter(|entry| entry.path().join("state").exists()).count() == 3);
    // There is no way to observe when the witness becomes a voter.
    std::thread::sleep(Duration::from_secs(12));
    cluster.nodes[0].kill();
    assert_eq!(run(2, &[b"GET", b"key"]), Some(Reply::Text("value".into())));
    assert_eq!(run(2, &[b"SET", b"key", b"other"]), Some(Reply::Text("OK".into())));
}

#[test]
fn node_killed_during_replicate_restarts_as_replica() {
    let mut cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    assert_eq!(cluster.run(1, &format!("CLUSTER REPLICATE {primary}")), Reply::Text("OK".into()));
    cluster.nodes[1].kill();
    cluster.restart(1);
    wait_until("the replica role", || cluster.nodes[1].connect().info("role") == "slave");
}

#[test]
fn takeover_recovers_shard_without_quorum() {
    let mut cluster = Cluster::with_replicas(1);
    let ports = cluster.ports();
    let run = |index: usize, args: &[&[u8]]| call(&ports, &mut ports[index].clone(), args);
    assert_eq!(run(0, &[b"SET", b"key", b"value"]), Some(Reply::Text("OK".into())));
    let has =
        |cluster: &Cluster, index: usize| cluster.nodes[index].connect().line("DBSIZE") == Reply::Int(1);
    wait_until("the data to replicate", || has(&cluster, 1));
    assert!(matches!(cluster.run(0, "CLUSTER FAILOVER TAKEOVER"), Reply::Error(_)), "already the primary");
    // Keep the primary from being marked as failed, so that only staleness can cause the rejection.
    assert_eq!(cluster.run(1, "CONFIG SET cluster-node-timeout 600000"), Reply::Text("OK".into()));
    let mut reader = cluster.nodes[1].connect();
    assert_eq!(reader.line("READONLY"), Reply::Text("OK".into()));
    // A new replica redirects reads until messages from the leader have shown that it has caught up.
    wait_until("the replica read", || reader.line("GET key") == Reply::Text("value".into()));
    cluster.nodes[0].kill();
    // Without contact to a leader, the replica's data may be stale.
    let down = |reply: Reply| matches!(reply, Reply::Error(error) if error.starts_with("CLUSTERDOWN"));
    wait_until("reads to be rejected", || down(reader.line("GET key")));
    for option in ["cluster-wide-settings no", "cluster-allow-reads-when-down yes"] {
        cluster.run_ok(1, &format!("CONFIG SET {option}"));
    }
    assert_eq!(reader.line("GET key"), Reply::Text("value".into()));
    assert_eq!(cluster.run(1, "CLUSTER FAILOVER TAKEOVER"), Reply::Text("OK".into()));
    assert_eq!(
        cluster.run(1, "CLUSTER FAILOVER TAKEOVER"),
        Reply::Text("OK".into()),
        "TAKEOVER is idempotent"
    );
    assert_eq!(run(1, &[b"GET", b"key"]), Some(Reply::Text("value".into())));
    assert_eq!(run(1, &[b"SET", b"key", b"other"]), Some(Reply::Text("OK".into())));
    cluster.restart(0);
    wait_until("the replica role", || cluster.nodes[0].connect().info("role") == "slave");
    // Retry the read. When the old primary learns of the takeover, it disconnects any client whose reply it
    // is holding.
    let reply = (0..3).find_map(|_| run(0, &[b"GET", b"key"]));
    assert_eq!(reply, Some(Reply::Text("other".into())), "{}", cluster.describe());
    wait_until("the old primary to load the data", || has(&cluster, 0));
}
