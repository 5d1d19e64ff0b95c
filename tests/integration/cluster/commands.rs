//! Commands that behave differently on a cluster node.

use super::harness::{Cluster, text};
use aikv_testkit::{Reply, ServerProcess, wait_until};

#[test]
fn published_message_is_delivered_once() {
    let cluster = Cluster::with_replicas(1);
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let primary = format!("127.0.0.1 {}", cluster.nodes[0].port);
    let outside = ServerProcess::aikv(dir.path(), &["--replicaof", &primary]);
    wait_until("the replication link", || outside.connect().info("master_link_status") == "up");
    let mut listener = cluster.nodes[0].connect();
    assert!(matches!(listener.line("SUBSCRIBE news"), Reply::Array(_)));
    cluster.run(0, "PUBLISH news first");
    assert_eq!(cluster.run(0, "SET key value"), Reply::Text("OK".into()));
    let mut replica = cluster.nodes[1].connect();
    assert_eq!(replica.line("READONLY"), Reply::Text("OK".into()));
    wait_until("the write to replicate", || replica.line("GET key") == Reply::Text("value".into()));
    replica.line("PUBLISH news second");
    for expected in ["first", "second"] {
        let Some(Reply::Array(message)) = listener.read() else { panic!("{expected}") };
        assert_eq!(message[2], Reply::Text(expected.into()));
    }
}

/// The publishing nodes dial their bulk connections while the receiver is frozen. The messages wait for
/// those connections, then take the control connections, and return while a large message is still there.
#[test]
fn published_messages_keep_their_order_when_they_change_connections() {
    const MESSAGES: usize = 300;
    let cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(3);
    let mut subscriber = cluster.nodes[2].connect();
    subscriber.line("PSUBSCRIBE *");
    // The metadata leader already has its bulk connections, and either of these nodes may be that leader.
    let mut publishers = [0, 1].map(|index| cluster.nodes[index].connect());
    let mut publish = |number: usize, bytes: usize| {
        for (index, publisher) in publishers.iter_mut().enumerate() {
            publisher.call(&[b"PUBLISH", format!("{index} {number}").as_bytes(), &vec![b'x'; bytes]]);
        }
    };
    cluster.nodes[2].signal(libc::SIGSTOP);
    publish(0, 1);
    std::thread::sleep(std::time::Duration::from_millis(400));
    publish(1, 1);
    publish(2, 12 << 20);
    cluster.nodes[2].signal(libc::SIGCONT);
    for number in 3..MESSAGES {
        publish(number, 1);
    }
    let mut next = [0, 0];
    for _ in 0..2 * MESSAGES {
        let Some(Reply::Array(mut message)) = subscriber.read() else { panic!("expected {next:?}") };
        let channel = text(message.swap_remove(2));
        let index = usize::from(channel.starts_with('1'));
        assert_eq!(channel, format!("{index} {}", next[index]));
        next[index] += 1;
    }
}

#[test]
fn burst_of_100_mb_arrives_whole() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    let mut subscriber = cluster.nodes[1].connect();
    subscriber.line("SUBSCRIBE quiet");
    let burst = b"local text = string.rep('x', 1e6) \
        for n = 1, 100 do redis.call('publish', 'loud', text) redis.call('publish', 'quiet', n) end";
    cluster.nodes[0].connect().call(&[b"EVAL", burst, b"0"]);
    for number in 1..=100 {
        let Some(Reply::Array(message)) = subscriber.read() else { panic!("expected message {number}") };
        assert_eq!(message[2], Reply::Text(number.to_string()));
    }
}

#[test]
fn cluster_node_writes_rdb_only_on_request() {
    let mut cluster = Cluster::start(1, &["--cluster-enabled", "yes", "--save", "1 1"]);
    let snapshot = cluster.dirs[0].path().join("dump.rdb");
    std::fs::write(&snapshot, "the only copy of the data").unwrap();
    cluster.assign_slots(1);
    assert_eq!(cluster.run(0, "SET key 1"), Reply::Text("OK".into()));
    cluster.nodes[0].shut_down(b"NOW");
    assert_eq!(std::fs::read_to_string(&snapshot).unwrap(), "the only copy of the data");
    cluster.restart(0);
    wait_until("the primary role", || cluster.run(0, "GET key") == Reply::Text("1".into()));
    assert_eq!(cluster.run(0, "SAVE"), Reply::Text("OK".into()));
    assert!(std::fs::read(&snapshot).unwrap().starts_with(b"REDIS"), "an explicit SAVE writes the file");
}

#[test]
fn transactions_and_scripts_are_limited_to_one_slot() {
    let cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    cluster.assign_slots(1);
    let mut client = cluster.nodes[0].connect();
    let mut error_of = |args: &[&[u8]]| match client.try_call(args) {
        Some(Reply::Error(error)) => error,
        other => format!("{other:?}"),
    };
    for args in [&[&b"MULTI"[..]][..], &[b"GET", b"hello"], &[b"GET", b"bar"]] {
        assert!(!error_of(args).starts_with("ERR"));
    }
    assert!(error_of(&[b"EXEC"]).starts_with("CROSSSLOT"));
    let script = b"#!lua\nredis.call('GET', 'hello')";
    assert!(error_of(&[b"EVAL", script, b"1", b"bar"]).contains("do not hash to the same slot"));
    assert!(!error_of(&[b"EVAL", b"redis.call('GET', 'hello')", b"1", b"bar"]).contains("slot"));
}

#[test]
fn node_at_maxmemory_evicts_and_accepts_writes() {
    let args = ["--cluster-enabled", "yes", "--maxmemory", "30mb", "--maxmemory-policy", "allkeys-lru"];
    let cluster = Cluster::start(1, &args);
    cluster.assign_slots(1);
    let (mut client, value) = (cluster.nodes[0].connect(), vec![b'v'; 1 << 20]);
    // Write ten times `maxmemory`, which is also more than the Raft log retains.
    for number in 0..300 {
        let set = client.try_call(&[b"SET", format!("key:{number}").as_bytes(), &value]);
        assert_eq!(set, Some(Reply::Text("OK".into())), "{number}");
    }
    // Poll, because values that a running Raft snapshot holds do not count toward `maxmemory`, which delays
    // eviction.
    wait_until("eviction down to maxmemory", || matches!(client.line("DBSIZE"), Reply::Int(..=30)));
    assert!(matches!(client.line("DBSIZE"), Reply::Int(10..)), "{:?}", client.line("DBSIZE"));
}

#[test]
fn script_on_replica_requires_readonly() {
    let cluster = Cluster::with_replicas(1);
    assert_eq!(cluster.run(0, "SET key value"), Reply::Text("OK".into()));
    let mut client = cluster.nodes[1].connect();
    let script: [&[u8]; 3] = [b"EVAL", b"return redis.call('GET', 'key')", b"0"];
    let rejected = client.try_call(&script);
    assert!(
        matches!(&rejected, Some(Reply::Error(error)) if error.contains("non local key")),
        "{rejected:?}"
    );
    assert_eq!(client.line("READONLY"), Reply::Text("OK".into()));
    wait_until("the replica read", || client.try_call(&script) == Some(Reply::Text("value".into())));
    for script in ["redis.call('SET',KEYS[1],1) 1 key", "return(redis.pcall('SET','key',1)) 0"] {
        let rejected = client.line(&format!("EVAL {script}"));
        assert!(matches!(&rejected, Reply::Error(error) if error.starts_with("READONLY")), "{rejected:?}");
    }
}

#[test]
fn cluster_replica_rejects_writes_despite_replica_read_only_no() {
    let cluster = Cluster::with_replicas(1);
    assert_eq!(cluster.run(1, "CONFIG SET replica-read-only no"), Reply::Text("OK".into()));
    let mut client = cluster.nodes[1].connect();
    for args in [&[&b"FLUSHALL"[..]][..], &[b"EVAL", b"return redis.call('FLUSHALL')", b"0"]] {
        let rejected = client.try_call(args);
        assert!(matches!(&rejected, Some(Reply::Error(error)) if error.contains("READONLY")), "{rejected:?}");
    }
}

#[test]
fn slot_stats_count_shard_messages_but_no_imports() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes", "--cluster-slot-stats-enabled", "net"]);
    cluster.meet();
    cluster.assign_slots(2);
    let stats = || format!("{:?}", cluster.run(1, "CLUSTER SLOT-STATS SLOTSRANGE 865 865"));
    cluster.run_ok(0, "SET alpha 1");
    cluster.run(1, "CLUSTER MIGRATION IMPORT 865 865");
    wait_until("the migration", || stats().contains("key-count"));
    assert_eq!(stats().matches(&format!("{:?}", Reply::Int(0))).count(), 2, "{}", stats());
    let mut listener = cluster.nodes[1].connect();
    listener.line("SSUBSCRIBE alpha");
    cluster.run_ok(1, "CONFIG RESETSTAT");
    cluster.run(1, "SPUBLISH alpha hello");
    // The message has 40 bytes, and the reply to the publisher has 4.
    assert!(stats().contains("44"), "{}", stats());
}

#[test]
fn slot_stats_and_hotkeys_report_per_slot_usage() {
    let cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    cluster.assign_slots(1);
    let list = |line: &str| match cluster.run(0, line) {
        Reply::Array(list) => list,
        other => panic!("{line}: {other:?}"),
    };
    let word = |text: &str| Reply::Text(text.into());
    for key in ["{a}1", "{a}2", "b"] {
        cluster.run(0, &format!("SET {key} value"));
    }
    let (a, b) = (cluster.run(0, "CLUSTER KEYSLOT a"), cluster.run(0, "CLUSTER KEYSLOT b"));
    let row = |slot: &Reply, keys| {
        Reply::Array(vec![slot.clone(), Reply::Array(vec![word("key-count"), Reply::Int(keys)])])
    };
    assert_eq!(list("CLUSTER SLOT-STATS ORDERBY key-count LIMIT 2"), [row(&a, 2), row(&b, 1)]);
    assert_eq!(list("CLUSTER SLOT-STATS SLOTSRANGE 1 2"), [row(&Reply::Int(1), 0), row(&Reply::Int(2), 0)]);
    let rejected = |line: &str| matches!(cluster.run(0, line), Reply::Error(_));
    assert!(rejected("CLUSTER SLOT-STATS ORDERBY cpu-usec") && rejected("CLUSTER SLOT-STATS SLOTSRANGE 2 1"));

    cluster.run_ok(0, "CONFIG SET cluster-slot-stats-enabled cpu");
    let only_cpu = format!("{:?}", cluster.run(0, "CLUSTER SLOT-STATS SLOTSRANGE 0 0"));
    assert!(only_cpu.contains("cpu-usec") && !only_cpu.contains("network"), "{only_cpu}");
    assert_eq!(cluster.run(0, "CONFIG SET cluster-slot-stats-enabled yes"), word("OK"));
    let Reply::Int(slot) = b else { panic!("a slot is a number") };
    assert_eq!(cluster.run(0, &format!("HOTKEYS START METRICS 1 NET SLOTS 1 {slot}")), word("OK"));
    cluster.run(0, "GET b");
    cluster.run(0, "GET {a}1");
    let Reply::Array(busiest) = &list("CLUSTER SLOT-STATS ORDERBY network-bytes-out LIMIT 1")[0] else {
        panic!("expected a slot with its metrics")
    };
    let Reply::Array(metrics) = &busiest[1] else { panic!("expected metrics") };
    assert_eq!(metrics.len(), 8);
    assert_eq!((&metrics[6], &metrics[7]), (&word("network-bytes-out"), &Reply::Int(11)));
    let session_field = |name: &str| {
        let Reply::Array(session) = &list("HOTKEYS GET")[0] else { panic!("a session") };
        let index = session.iter().position(|part| *part == word(name)).expect("the field is present");
        let Reply::Array(values) = &session[index + 1] else { panic!("{name}") };
        values.clone()
    };
    let keys = session_field("by-net-bytes");
    assert_eq!((keys.len(), &keys[0]), (2, &word("b")));

    cluster.run_ok(0, "CONFIG RESETSTAT");
    cluster.run(0, "SPUBLISH a message");
    let busiest = list("CLUSTER SLOT-STATS ORDERBY network-bytes-in LIMIT 1");
    assert!(matches!(&busiest[0], Reply::Array(row) if row[0] == a), "{busiest:?}");

    // Without SLOTS, the session reports the slots that the node owns.
    for line in ["HOTKEYS STOP", "CLUSTER DELSLOTS 1", "HOTKEYS START METRICS 1 CPU DURATION 0"] {
        assert_eq!(cluster.run(0, line), word("OK"));
    }
    let range = |slots: &[i64]| Reply::Array(slots.iter().map(|slot| Reply::Int(*slot)).collect());
    assert_eq!(session_field("selected-slots"), [range(&[0]), range(&[2, 16383])]);
}
