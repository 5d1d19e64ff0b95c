//! Restores to a time across rewrites, kills and failovers, and the limits of the history.

use super::{Shell, run_all, send, start};
use crate::cluster::ha::ServiceCluster;
use crate::cluster::harness::Cluster;
use aikv_sys::clock::Clock;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::path::Path;
use std::time::Duration;

fn number(server: &ServerProcess, field: &str) -> u64 {
    server.connect().info(field).parse().unwrap()
}

fn rewrite(server: &ServerProcess) {
    let before = number(server, "aof_rewrites");
    send(server, "BGREWRITEAOF");
    wait_until("the rewrite", || number(server, "aof_rewrites") > before);
}

pub(super) fn write_until_snapshot(client: &mut Client, node: &ServerProcess) {
    let before = number(node, "raft_snapshots_saved");
    while number(node, "raft_snapshots_saved") == before {
        client.call(&[b"SET", b"padding", &vec![0; 1 << 20]]);
    }
}

#[test]
fn raft_snapshot_counts_as_a_save_in_info_but_not_in_lastsave() {
    let cluster = Cluster::start(1, &["--cluster-enabled", "yes"]);
    cluster.assign_slots(1);
    let (node, mut client) = (&cluster.nodes[0], cluster.nodes[0].connect());
    wait_until("the primary", || !matches!(client.line("SET a 1"), Reply::Error(_)));
    let (lastsave, before_s) = (client.line("LASTSAVE"), number(node, "rdb_last_save_time"));
    client.call(&[b"EVAL", b"for i = 1, 5000 do redis.call('incr', KEYS[1]) end", b"1", b"a"]);
    wait_until("the next second", || number(node, "server_time_usec") / 1_000_000 > before_s);
    write_until_snapshot(&mut client, node);
    wait_until("the save", || {
        number(node, "rdb_last_save_time") > before_s && number(node, "rdb_changes_since_last_save") < 5000
    });
    assert_eq!(client.line("LASTSAVE"), lastsave);
}

struct Transaction {
    sent_ms: i64,
    acknowledged_ms: i64,
}

/// Numbered transactions, and the times to restore.
#[derive(Default)]
struct Journal {
    transactions: Vec<Transaction>,
    targets_ms: Vec<i64>,
}

impl Journal {
    /// Writes for longer than the precision, so that a restore cannot pass by leaving out a whole phase.
    fn write(&mut self, mut client: Client) {
        let clock = Clock::real();
        client.line("SELECT 5");
        for step in 0..50 {
            let (push, sent_ms) = (format!("RPUSH list {}", self.transactions.len()), clock.wall_ms());
            let [.., reply] = ["MULTI", &push, "INCR count", "EXEC"].map(|line| client.line(line));
            assert!(matches!(reply, Reply::Array(_)), "{reply:?}");
            self.transactions.push(Transaction { sent_ms, acknowledged_ms: clock.wall_ms() });
            if step == 49 || (step == 5 && !self.targets_ms.is_empty()) {
                self.targets_ms.push(clock.wall_ms());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn check(&self, dir: &Path) {
        for target_ms in &self.targets_ms {
            let time = format!("$(date -u -d @{}.{:03} +%FT%T.%3NZ)", target_ms / 1000, target_ms % 1000);
            let shell = Shell::new();
            let restored = shell.restore(&format!("{} --until {time}", dir.display()));
            let client = &mut restored.connect();
            client.line("SELECT 5");
            let Reply::Int(count) = client.line("INCRBY count 0") else { panic!("expected a number") };
            let prefix = (0..count).map(|number| Reply::Text(number.to_string())).collect();
            assert_eq!(client.line("LRANGE list 0 -1"), Reply::Array(prefix));
            let (applied, omitted) = self.transactions.split_at(count as usize);
            assert!(applied.iter().all(|write| write.sent_ms <= *target_ms), "{count} at {target_ms}");
            assert!(
                omitted.iter().all(|write| write.acknowledged_ms >= target_ms - 2000),
                "{count} at {target_ms}"
            );
        }
    }
}

#[test]
fn restore_to_a_time_gives_a_prefix_across_rewrites_and_kills() {
    let (shell, mut journal) = (Shell::new(), Journal::default());
    let dir = shell.dir.path();
    for preamble in ["yes", "no", "yes"] {
        let options = format!(
            "--engine aidb --appendfsync always --history-max-size 1gb --aof-use-rdb-preamble {preamble}"
        );
        let mut server = ServerProcess::aikv(dir, &options.split(' ').collect::<Vec<_>>());
        journal.write(server.connect());
        rewrite(&server);
        send(&server, "CONFIG SET rdb-key-save-delay 100000");
        send(&server, "BGREWRITEAOF");
        server.kill();
    }
    journal.check(dir);
    assert!(!shell.run("aikv history .").contains("Gap"));
    let other = Shell::new();
    other.run(&format!("cp -r {0}/history copy; tar -cf all.tar -C {0} .", dir.display()));
    journal.check(&other.dir.path().join("copy"));
    let newest = Shell::new();
    let restored = newest.restore(&other.dir.path().join("copy").display().to_string());
    let client = &mut restored.connect();
    client.line("SELECT 5");
    assert_eq!(client.line("LLEN list"), Reply::Int(150));
    other.fails("aikv restore all.tar --until 2001-01-01T00:00:00Z --data-dir new", "Log from 2");
    other.run("aikv restore all.tar --data-dir new");
}

#[test]
fn restore_to_a_time_gives_a_prefix_across_snapshots_and_failovers() {
    let (mut service, mut journal) =
        (ServiceCluster::start(&["--history-max-size", "1gb"]), Journal::default());
    journal.write(service.connect(0));
    let first = service.leader(&[0, 1, 2]);
    write_until_snapshot(&mut service.connect(0), &service.cluster.nodes[first]);
    wait_until("the history", || number(&service.cluster.nodes[first], "history_generations") > 0);
    let second = service.hand_over();
    journal.write(service.connect(second));
    service.cluster.nodes[second].kill();
    let third = service.leader(&[first, (second + 1) % 3]);
    journal.write(service.connect(third));
    journal.check(service.cluster.dirs[first].path());
}

#[test]
fn full_resync_leaves_a_gap_and_a_position_survives_the_replacement() {
    let (shell, primary, server) =
        (Shell::new(), start(""), start("--appendonly yes --history-max-size 1gb"));
    for line in ["SET a 1", "FLUSHALL"] {
        send(&server, line);
    }
    let list = format!("aikv history {}", server.dir().display());
    wait_until("the flush in the log", || shell.run(&list).contains("FLUSHALL"));
    let until = shell.run(&format!("{list} | grep -o -e '--until .*'"));
    send(&server, &format!("REPLICAOF 127.0.0.1 {}", primary.port));
    wait_until("the new AOF", || number(&server, "aof_rewrites") > 0);
    assert!(shell.run(&list).contains("Gap"));
    assert_eq!(send(&shell.restore(&format!("{} {until}", server.dir().display())), "DBSIZE"), Reply::Int(1));
}

#[test]
fn each_limit_deletes_generations_and_nothing_else() {
    const UNLIMITED: &str = "CONFIG SET history-max-size 1gb history-max-age 9999 cluster-disk-reserve 1";
    let shell = Shell::new();
    let server = ServerProcess::aikv(shell.dir.path(), &["--appendonly", "yes"]);
    send(&server, UNLIMITED);
    shell.run("touch history");
    rewrite(&server);
    assert!(server.log().contains("Failed to keep the replaced log"));
    shell.run("rm history");
    for limit in ["history-max-size 0", "history-max-age 1", "cluster-disk-reserve 9999999gb"] {
        send(&server, UNLIMITED);
        rewrite(&server);
        assert_eq!(shell.run("stat -c %a history history/?????????????"), "700\n700\n");
        shell.run("mkdir -p history/notes; cp -r history/????????????? copy; mv copy history/1.partial");
        send(&server, &format!("CONFIG SET {limit}"));
        wait_until(limit, || shell.run("ls history") == "notes\n");
    }
    assert!(server.log().contains("for lack of space"));
    for reason in ["history-max-size is 0", "older than history-max-age", "the disk has room for"] {
        assert!(server.log().lines().any(|line| line.contains("the whole history") && line.contains(reason)));
    }
    assert!(number(&server, "oldest_recoverable_time") > 0);
}

#[test]
fn generation_with_a_flush_outlasts_rewrites_and_restarts_but_not_its_age() {
    let shell = Shell::new();
    let start_with = |options: &[&str]| {
        ServerProcess::aikv(shell.dir.path(), &[&["--appendonly", "yes"], options].concat())
    };
    let mut server = start_with(&["--history-max-size", "0"]);
    run_all(&mut server.connect(), "SET a 1,FLUSHALL,WAITAOF 1 0 0");
    assert!(number(&server, "last_flush_time") > 0);
    server.kill();
    let mut server = start_with(&["--history-max-size", "1"]);
    // That log has no times.
    assert_eq!(number(&server, "last_flush_time"), 0);
    for _ in 0..3 {
        rewrite(&server);
    }
    server.kill();
    let server = start_with(&[]);
    rewrite(&server);
    wait_until("a check of the history", || number(&server, "history_generations") == 2);
    let restore = format!("aikv restore {} --until flush --data-dir new", shell.dir.path().display());
    assert!(Shell::new().run(&restore).contains("Restored 1 key "));
    send(&server, "CONFIG SET history-max-age 1");
    wait_until("the age limit", || shell.run("ls history").is_empty());
}

#[test]
fn server_without_settings_keeps_the_log_with_a_flush() {
    let (shell, port) = (Shell::new(), free_port());
    let command = &mut shell.command(&format!("exec aikv --port {port} --bind 127.0.0.1"));
    let server = ServerProcess::spawn(command, shell.dir.path(), port);
    wait_until("the server", || server.log().contains("Ready to accept"));
    run_all(&mut server.connect(), "SET a 1,FLUSHALL");
    rewrite(&server);
    let undo = format!("aikv undo 127.0.0.1:{port} --yes --work-dir .");
    assert!(Shell::new().run(&undo).contains("Restored 1 key"));
}

#[test]
fn restart_keeps_the_time_of_the_flush_and_the_recoverable_range() {
    for log in ["--appendonly", "--cluster-enabled"] {
        let (options, is_node) = ([log, "yes", "--history-max-size", "1gb"], log == "--cluster-enabled");
        let mut cluster = Cluster::start(1, &options);
        if is_node {
            cluster.assign_slots(1);
        }
        let now_s = |node: &ServerProcess| number(node, "server_time_usec") / 1_000_000;
        wait_until("the primary", || !matches!(cluster.run(0, "SET a 1"), Reply::Error(_)));
        cluster.run_ok(0, "FLUSHALL");
        let flushed_s = number(&cluster.nodes[0], "last_flush_time");
        wait_until("a later time", || now_s(&cluster.nodes[0]) > flushed_s + 2);
        let stopped_s = now_s(&cluster.nodes[0]);
        cluster.nodes[0].kill();
        if is_node {
            cluster.restart_with(0, &options[2..]);
        } else {
            cluster.nodes[0] = ServerProcess::aikv(cluster.nodes[0].dir(), &options);
        }
        // The range begins two seconds after the first time in the log.
        for (field, expected) in [
            ("last_flush_time", flushed_s..=stopped_s),
            ("oldest_recoverable_time", 1..=stopped_s + 1),
            ("recent_flush_keys", 1..=1),
        ] {
            wait_until(&format!("{field} with {log}"), || {
                expected.contains(&number(&cluster.nodes[0], field))
            });
        }
    }
}

#[test]
fn history_gives_way_to_a_save_a_rewrite_and_the_log() {
    for request in [&[&b"BGSAVE"[..]][..], &[b"BGREWRITEAOF"], &[b"INCR", b"a"]] {
        let server = start(
            "--appendonly yes --history-max-size 1gb --enable-debug-command yes --snapshot-method fork",
        );
        rewrite(&server);
        send(&server, "DEBUG DISK-FAULT WRITE ENOSPC");
        server.connect().try_call(request);
        wait_until("the deletion", || server.dir().join("history").read_dir().unwrap().next().is_none());
        assert!(server.log().contains("Limiting the history to"));
    }
}

#[test]
fn node_keeps_the_generation_with_a_flush() {
    let cluster = Cluster::start(1, &["--history-max-size", "1"]);
    cluster.assign_slots(1);
    let client = &mut cluster.nodes[0].connect();
    wait_until("the first write", || client.line("INCR a") == Reply::Int(1));
    client.line("FLUSHALL");
    // A snapshot is reported before its generation is kept, so the third proves that the second was judged.
    for _ in 0..3 {
        write_until_snapshot(client, &cluster.nodes[0]);
    }
    let restore =
        format!("aikv restore {} --until flush --data-dir new --one-shard", cluster.dirs[0].path().display());
    assert!(Shell::new().run(&restore).contains("Restored 1 key "));
}

fn start_on_small_disk(disk_bytes: u64, options: &str) -> (Shell, ServerProcess) {
    let (shell, port) = (Shell::new(), free_port());
    let line = format!(
        "mkdir disk; exec unshare -rm sh -c 'mount -t tmpfs -o size={disk_bytes} none disk && exec aikv \
         --port {port} --dir disk {options}'"
    );
    let server = ServerProcess::spawn(&mut shell.command(&line), shell.dir.path(), port);
    wait_until("the server", || server.log().contains("Ready to accept"));
    (shell, server)
}

/// Fills a small disk after some rewrites, and returns the number of accepted writes.
fn count_writes_on_small_disk(history_bytes: u64) -> usize {
    const DISK_BYTES: u64 = 64 << 20;
    let options = format!("--engine aidb --auto-aof-rewrite-percentage 0 --history-max-size {history_bytes}");
    let (_shell, server) = start_on_small_disk(DISK_BYTES, &options);
    let write =
        || matches!(server.connect().try_call(&[b"SET", b"k", &vec![0; 3 << 20]]), Some(Reply::Text(_)));
    for _ in 0..30 {
        assert!(write());
        rewrite(&server);
    }
    let has_history = history_bytes > 0 && !server.log().contains("Keeping no history");
    wait_until("the history", || (number(&server, "history_bytes") > DISK_BYTES / 2) == has_history);
    let mut count = 0;
    while write() {
        count += 1;
        // On a busy machine, this disk can fill before the thread that prunes gets to run.
        let room_bytes = (DISK_BYTES / 100 * 85).saturating_sub(2 * number(&server, "aof_current_size"));
        wait_until("the history to yield", || number(&server, "history_bytes") <= room_bytes);
    }
    count
}

fn can_mount() -> bool {
    let can_mount = Shell::new().command("unshare -rm mount -t tmpfs none .").status().unwrap().success();
    if !can_mount {
        eprintln!("Skipped: this machine allows no mounts in a user namespace");
    }
    can_mount
}

#[test]
#[ignore = "needs unshare"]
fn default_aof_and_history_take_many_times_the_size_of_their_disk() {
    if !can_mount() {
        return;
    }
    let (_shell, server) = start_on_small_disk(16 << 20, "");
    let (client, value) = (&mut server.connect(), vec![b'x'; 100_000]);
    for key in (0..20).cycle().take(1000) {
        let reply = client.call(&[b"SET", key.to_string().as_bytes(), &value]);
        assert!(matches!(reply, Reply::Text(_)), "{reply:?}");
    }
    assert!(!server.log().contains("Failed to persist"), "{}", server.log());
}

#[test]
#[ignore = "needs unshare"]
fn small_disk_accepts_as_many_writes_with_a_history() {
    if !can_mount() {
        return;
    }
    assert_eq!(count_writes_on_small_disk(1 << 30), count_writes_on_small_disk(0));
}
