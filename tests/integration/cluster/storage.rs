//! Corrupt files, power loss, zones and memory limits on cluster nodes.

use super::harness::{Cluster, call, text};
use crate::AIKV;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Returns the files in `dir` and its subdirectories.
fn files_in(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).expect("read the directory").flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

/// Changes one byte of the first file that contains `marker` and has a name with the given prefix.
fn corrupt(dir: &Path, prefix: &str, marker: &[u8]) -> PathBuf {
    let has_prefix =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix));
    let damage = |path: &PathBuf| {
        let mut bytes = std::fs::read(path).expect("read the file");
        let pos = bytes.windows(marker.len()).position(|window| window == marker);
        pos.inspect(|pos| bytes[*pos] ^= 1).is_some() && std::fs::write(path, bytes).is_ok()
    };
    files_in(dir).into_iter().filter(has_prefix).find(damage).expect("a file has the marker")
}

fn write_keys(cluster: &Cluster) {
    for number in 0..20 {
        cluster.run_ok(0, &format!("SET key:{number} value-{number}"));
    }
}

fn has_keys(cluster: &Cluster, index: usize, count: i64) -> bool {
    cluster.run(index, "DBSIZE") == Reply::Int(count)
}

#[test]
fn corrupt_wal_of_the_only_copy_stops_the_node() {
    let mut cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    cluster.assign_slots(1);
    write_keys(&cluster);
    cluster.nodes[0].shut_down(b"NOSAVE");
    let segment = corrupt(cluster.dirs[0].path(), "log.", b"value-5");
    let port = cluster.nodes[0].port.to_string();
    let args = ["--cluster-enabled", "yes", "--port", &port, "--dir", "."];
    let output =
        Command::new(AIKV).args(args).current_dir(cluster.dirs[0].path()).output().expect("run aikv");
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let name = segment.file_name().expect("a file name").to_string_lossy();
    let report =
        log.split_once(&format!("{name}: the WAL record at offset ")).filter(|_| !output.status.success());
    let offset = report.and_then(|(_, rest)| rest.split(' ').next()?.parse().ok()).expect(&log);
    // The procedure in docs/guides/cluster-recovery.md that keeps the writes before the damage.
    std::fs::File::options()
        .write(true)
        .open(&segment)
        .and_then(|file| file.set_len(offset))
        .expect("truncate");
    let output =
        Command::new(AIKV).args(args).current_dir(cluster.dirs[0].path()).output().expect("run aikv");
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(log.contains("clean-stop to start") && !log.contains("directory away"), "{log}");
    std::fs::remove_file(cluster.dirs[0].path().join("cluster/clean-stop")).expect("remove the record");
    cluster.restart(0);
    wait_until("the first five keys", || has_keys(&cluster, 0, 5));
}

#[test]
fn corrupt_snapshot_or_wal_is_repaired_from_the_shard() {
    let mut cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    write_keys(&cluster);
    cluster.run_ok(1, &format!("CLUSTER REPLICATE {}", text(cluster.run(0, "CLUSTER MYID"))));
    let is_online = |cluster: &Cluster| text(cluster.run(0, "INFO replication")).contains("state=online");
    wait_until("the replica", || is_online(&cluster) && has_keys(&cluster, 1, 20));
    // The primary's copy of the snapshot is corrupt too, so the primary must write a new one.
    cluster.nodes[1].kill();
    // The new snapshot contains this write, which cannot reach the replica before the snapshot does.
    let mut writer = cluster.nodes[0].connect();
    writer.send(&[b"SET", b"key:0", b"uncommitted"]);
    corrupt(cluster.dirs[1].path(), "received-", b"value-5");
    corrupt(cluster.dirs[0].path(), "saved-", b"value-5");
    cluster.restart(1);
    wait_until("the repair of the replica", || is_online(&cluster) && has_keys(&cluster, 1, 20));
    let ports = cluster.ports();
    let run = |args: &[&[u8]]| call(&ports, &mut ports[0].clone(), args);
    wait_until("a write", || run(&[b"SET", b"last", b"newest-value"]).is_some());
    wait_until("the write to replicate", || (0..2).all(|index| has_keys(&cluster, index, 21)));
    cluster.nodes[0].kill();
    corrupt(cluster.dirs[0].path(), "log.", b"newest-value");
    cluster.restart(0);
    wait_until("the repair of the primary", || has_keys(&cluster, 0, 21));
    assert_eq!(run(&[b"GET", b"key:5"]), Some(Reply::Text("value-5".into())));
    for dir in &cluster.dirs {
        assert!(
            files_in(&dir.path().join("cluster/corrupt.1")).iter().any(|path| path.ends_with("snapshot"))
        );
    }
}

#[test]
fn majority_serves_after_power_loss_under_fsync_always() {
    const OPTIONS: [&str; 4] = ["--cluster-enabled", "yes", "--appendfsync", "always"];
    let mut cluster = Cluster::start(3, &OPTIONS);
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    for index in 1..3 {
        cluster.run_ok(index, &format!("CLUSTER REPLICATE {primary}"));
    }
    let online = || text(cluster.run(0, "INFO replication")).matches("state=online").count();
    wait_until("two online replicas", || online() == 2);
    write_keys(&cluster);
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("the boot ID");
    for node in &mut cluster.nodes {
        node.kill();
    }
    for index in 0..2 {
        let path = cluster.dirs[index].path().join("cluster/node");
        let node_file = std::fs::read_to_string(&path).expect("read the node file");
        assert!(node_file.contains(boot_id.trim()));
        std::fs::write(&path, node_file.replace(boot_id.trim(), "earlier-boot"))
            .expect("write the node file");
        cluster.restart_with(index, &OPTIONS[2..]);
    }
    let ports = &cluster.ports()[..2];
    wait_until("a read", || {
        call(ports, &mut ports[0].clone(), &[b"GET", b"key:19"]) == Some(Reply::Text("value-19".into()))
    });
}

#[test]
fn migration_is_canceled_before_the_target_evicts_or_exceeds_maxmemory() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes", "--maxmemory-policy", "volatile-lru"]);
    cluster.meet();
    cluster.assign_slots(2);
    for number in 0..8 {
        assert_eq!(cluster.run(0, &format!("SETRANGE {{alpha}}{number} 999999 x")), Reply::Int(1_000_000))
    }
    cluster.run_ok(1, "SET foo own EX 9999");
    let used: u64 = cluster.nodes[1].connect().info("used_memory").parse().expect("a number");
    limit_memory(&cluster, 1, used + 5_000_000);
    let migrate =
        format!("CLUSTER MIGRATESLOTS SLOTSRANGE 865 865 NODE {}", text(cluster.run(1, "CLUSTER MYID")));
    let has_state = |state| format!("{:?}", cluster.run(0, "CLUSTER GETSLOTMIGRATIONS")).contains(state);
    cluster.run_ok(0, &migrate);
    wait_until("the cancellation", || {
        // Each request starts an eviction if the target is above its limit.
        for _ in 0..100 {
            assert_eq!(cluster.run(1, "GET foo"), Reply::Text("own".into()));
        }
        has_state("cancelled")
    });
    assert!(cluster.nodes[1].log().contains("Raise maxmemory") && has_keys(&cluster, 0, 8));
    assert_eq!(cluster.run(1, "GET foo"), Reply::Text("own".into()));
    assert!(has_status(&cluster, 0, "rejected by the target") && has_status(&cluster, 1, "Raise maxmemory"));
    cluster.run_ok(1, "CONFIG SET maxmemory 100mb");
    cluster.run_ok(0, &migrate);
    wait_until("the second migration", || has_state("success"));
}

/// Sets `maxmemory` on only one node.
fn limit_memory(cluster: &Cluster, node: usize, bytes: u64) {
    cluster.run_ok(node, "CONFIG SET cluster-wide-settings no");
    cluster.run_ok(node, &format!("CONFIG SET maxmemory {bytes}"));
}

fn has_status(cluster: &Cluster, node: usize, text: &str) -> bool {
    format!("{:?}", cluster.run(node, "CLUSTER MIGRATION STATUS ALL")).contains(text)
}

#[test]
fn full_cache_evicts_for_an_import_and_rejects_only_one_that_exceeds_maxmemory() {
    let options =
        ["--cluster-enabled", "yes", "--maxmemory-policy", "allkeys-lru", "--debug-cold-values", "no"];
    let cluster = Cluster::start(2, &options);
    cluster.meet();
    cluster.assign_slots(2);
    // Random bytes do not compress, so the keys arrive in many chunks.
    let mut rng = aikv_sys::util::rng::Rng::from_seed(1);
    let value = Vec::from_iter((0..100_000).map(|_| rng.next_u64() as u8));
    for (node, tag, count) in [(0, "alpha", 30), (0, "b", 100), (1, "foo", 50)] {
        let mut client = cluster.nodes[node].connect();
        for number in 0..count {
            client.call(&[b"SET", format!("{{{tag}}}{number}").as_bytes(), &value]);
        }
    }
    let mut target = cluster.nodes[1].connect();
    let [used, uncounted] =
        ["used_memory", "mem_not_counted_for_evict"].map(|it| target.info(it).parse::<u64>().unwrap());
    limit_memory(&cluster, 1, used - uncounted);
    target.line("CLUSTER MIGRATION IMPORT 865 865");
    wait_until("the migration", || has_status(&cluster, 1, "completed"));
    assert!(target.info("evicted_keys").parse::<u64>().unwrap() > 10);
    target.line("CLUSTER MIGRATION IMPORT 3300 3300");
    wait_until("the rejection", || has_status(&cluster, 1, "the keys alone exceed maxmemory"));
    assert_eq!(cluster.run(0, "CLUSTER COUNTKEYSINSLOT 3300"), Reply::Int(100));
}

#[test]
fn migration_of_a_large_value_evicts_nothing_on_the_source() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes", "--maxmemory-policy", "allkeys-lru"]);
    cluster.meet();
    cluster.assign_slots(2);
    assert_eq!(cluster.run(0, "SETRANGE {alpha}large 7999999 x"), Reply::Int(8_000_000));
    let source = &mut cluster.nodes[0].connect();
    let used: u64 = source.info("used_memory").parse().expect("a number");
    limit_memory(&cluster, 0, used + 2_000_000);
    let target = text(cluster.run(1, "CLUSTER MYID"));
    cluster.run_ok(0, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE 865 865 NODE {target}"));
    wait_until("the migration", || {
        format!("{:?}", source.line("CLUSTER GETSLOTMIGRATIONS")).contains("success")
    });
    assert_eq!(source.info("evicted_keys"), "0");
}

#[test]
fn failed_migration_has_an_end_time() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes", "--enable-debug-command", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    let target = text(cluster.run(1, "CLUSTER MYID"));
    // Block only the target's main thread. Its Raft thread must keep running, because the target can be the
    // metadata leader.
    let mut sleeper = cluster.nodes[1].connect();
    sleeper.send(&[b"DEBUG", b"SLEEP", b"600"]);
    cluster.run_ok(0, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE 865 865 NODE {target}"));
    cluster.run_ok(0, "CLUSTER DELSLOTS 865");
    wait_until("the end time", || {
        let Reply::Array(mut tasks) = cluster.run(0, "CLUSTER MIGRATION STATUS ALL") else { return false };
        let Some(Reply::Array(fields)) = tasks.pop() else { return false };
        let value = |name: &str| fields.iter().skip_while(|field| **field != Reply::Text(name.into())).nth(1);
        value("state") == Some(&Reply::Text("failed".into())) && value("end_time") != value("start_time")
    });
}

#[test]
fn zone_reaches_all_nodes_and_its_risk_is_reported() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.run_ok(1, "CONFIG SET cluster-zone east");
    cluster.meet();
    cluster.assign_slots(2);
    let reports = |part: &str| text(cluster.run(0, "CLUSTER RAFT")).contains(part);
    wait_until("the zone", || reports("the loss of zone east would stop") && reports("not set on 1 nodes"));
    cluster.run_ok(0, "CONFIG SET availability-zone west");
    wait_until("the second zone", || reports("the loss of zone west would stop") && !reports("not set"));
}

/// Starts one shard of three nodes, in which `DEBUG DISK-FAULT` is allowed.
fn shard_of_three() -> Cluster {
    let cluster = Cluster::start(3, &["--cluster-enabled", "yes", "--enable-debug-command", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    for index in 1..3 {
        cluster.run_ok(index, &format!("CLUSTER REPLICATE {primary}"));
    }
    let has_voters =
        |index| text(cluster.run(index, "INFO replication")).matches("state=online").count() == 2;
    wait_until("both replicas to come online", || (0..3).any(has_voters));
    cluster
}

/// Reads one of the files in `/proc` that describe a node's thread.
fn read_thread_file(node: &ServerProcess, name: &str, file: &str) -> String {
    let pid = node.connect().info("process_id");
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("list the threads").flatten();
    let read = |thread: &Path, file| std::fs::read_to_string(thread.join(file)).unwrap_or_default();
    let thread = threads.map(|entry| entry.path()).find(|thread| read(thread, "comm").trim() == name);
    read(&thread.expect("the node has the thread"), file)
}

#[test]
fn old_entries_for_a_lagging_replica_are_paged_in_by_the_reader_thread() {
    let mut cluster = shard_of_three();
    cluster.nodes[2].kill();
    let (ports, value) = (cluster.ports(), vec![b'v'; 1 << 20]);
    for key in 0..10 {
        wait_until("the write", || call(&ports, &mut ports[0].clone(), &[b"SET", &[key], &value]).is_some());
    }
    let page_faults = |cluster: &Cluster| {
        let stats = [0, 1].map(|index| read_thread_file(&cluster.nodes[index], "aikv-log-read", "stat"));
        stats.map(|stat| stat.split(' ').nth(9).map(str::to_owned))
    };
    let before = page_faults(&cluster);
    cluster.restart(2);
    wait_until("the replica to catch up", || has_keys(&cluster, 2, 10));
    assert_ne!(page_faults(&cluster), before);
}

#[test]
fn replica_stays_in_contact_and_can_shut_down_while_a_wal_write_is_blocked() {
    const VALUE: &[u8] = &[b'v'; 60_000];
    let mut cluster = shard_of_three();
    let (ports, mut port) = (cluster.ports(), cluster.nodes[0].port);
    let mut set = |key: &[u8]| {
        wait_until("the write", || call(&ports, &mut port, &[b"SET", key, VALUE]).is_some());
    };
    set(b"first");

    let mut subscriber = cluster.nodes[2].connect();
    subscriber.line("SUBSCRIBE channel");
    subscriber.stream().set_read_timeout(Some(Duration::from_millis(500))).expect("set a timeout");
    let failures = |node: &ServerProcess| node.log().matches("Failed to write the WAL").count();
    cluster.run_ok(2, "DEBUG DISK-FAULT WRITE ENOSPC");
    set(b"second");
    wait_until("the write to fail", || failures(&cluster.nodes[2]) > 0);
    wait_until("a message from another node", || {
        cluster.run(0, "PUBLISH channel message");
        subscriber.read().is_some()
    });
    cluster.run_ok(2, "DEBUG DISK-FAULT NONE");
    wait_until("the replica to catch up", || has_keys(&cluster, 2, 2));

    let earlier_failures = failures(&cluster.nodes[2]);
    cluster.run_ok(2, "DEBUG DISK-FAULT WRITE ENOSPC");
    set(b"third");
    wait_until("the write to fail again", || failures(&cluster.nodes[2]) > earlier_failures);
    cluster.nodes[2].shut_down(b"NOSAVE");
    cluster.restart(2);
    wait_until("the restarted replica to catch up", || has_keys(&cluster, 2, 3));
}

#[test]
fn only_an_io_error_of_a_wal_write_marks_the_log_as_incomplete() {
    let mut cluster = shard_of_three();
    let (ports, mut port) = (cluster.ports(), cluster.nodes[0].port);
    let marker = cluster.dirs[2].path().join("cluster/fsync-failed");
    for (keys, (error, text)) in (1..).zip([("ENOSPC", "No space left"), ("EIO", "Input/output error")]) {
        cluster.run_ok(2, &format!("DEBUG DISK-FAULT WRITE {error}"));
        wait_until("the write", || call(&ports, &mut port, &[b"SET", error.as_bytes(), b"1"]).is_some());
        wait_until("the failure", || cluster.nodes[2].log().contains(&format!("write the WAL: {text}")));
        cluster.run_ok(2, "DEBUG DISK-FAULT NONE");
        wait_until("the retry", || has_keys(&cluster, 2, keys));
        assert_eq!(marker.exists(), error == "EIO");
    }
    cluster.nodes[2].kill();
    cluster.restart(2);
    assert!(cluster.nodes[2].log().contains("This node will recover"), "{}", cluster.nodes[2].log());
}

#[test]
fn failed_periodic_fsync_stops_the_node_and_marks_the_log_as_incomplete() {
    let options = ["--cluster-enabled", "yes", "--appendfsync", "everysec", "--enable-debug-command", "yes"];
    let mut cluster = Cluster::start(1, &options);
    cluster.assign_slots(1);
    cluster.run_ok(0, "SET key 1");
    // The node can exit before it replies.
    let mut client = cluster.nodes[0].connect();
    client.send_raw(b"DEBUG DISK-FAULT SYNC EIO\r\nSET key 2\r\n");
    assert_eq!(cluster.nodes[0].wait_for_exit().code(), Some(1));
    assert!(cluster.nodes[0].log().contains("Failed to fsync the Raft WAL"));
    assert!(cluster.dirs[0].path().join("cluster/fsync-failed").exists());
}
