//! Deleted data leaves the disks by its age, or with `aikv erase`.

use super::guides::PERSISTENCE;
use super::reader::Reader;
use super::{Shell, send, start};
use crate::cluster::ha::ServiceCluster;
use crate::cluster::harness::{Cluster, text};
use crate::cold_values::{number, words};
use aikv_sys::process::os_random_u64;
use aikv_sys::util::rng::Rng;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const TIER: &str = "--maxmemory 6mb --tier-max-size 64mb --value-compression yes --repl-backlog-size 64kb \
                    --history-max-size 1gb";
/// The values are several times larger than `maxmemory`, so that every old one moves to the tier.
const KEYS: i64 = 1000;

/// A random text, and the search for it.
struct Secret(String);

impl Secret {
    fn new() -> Secret {
        Secret(format!("{:016x}{:016x}", os_random_u64(), os_random_u64()))
    }

    /// Stores the text under `secret`, amid other keys. No value compresses, which would hide the text.
    fn store_with_tier(&self, client: &mut Client) {
        let mut rng = Rng::from_seed(1);
        for key in 0..=KEYS {
            let mut value = Vec::from_iter((0..4000).flat_map(|_| (rng.below(1 << 32) as u32).to_le_bytes()));
            let name = if key == 10 { "secret".to_owned() } else { key.to_string() };
            value.extend(self.0.bytes().filter(|_| key == 10));
            assert_eq!(client.call(&[b"SET", name.as_bytes(), &value]), Reply::Text("OK".into()));
        }
    }

    /// Lists the files with the text, including those that are only open.
    fn files_of(&self, server: &ServerProcess) -> String {
        let (grep, dir, pid) = (format!("grep -slaF -D skip {}", self.0), server.dir(), server.child.id());
        let open = format!("{grep} -d skip /proc/{pid}/fd/* | xargs -r readlink");
        Shell::new().run(&format!("export LC_ALL=C; {grep} -r {} || true; {open} || true", dir.display()))
    }

    fn wait_until_in(&self, servers: &[ServerProcess], file_name: &str) {
        wait_until(file_name, || servers.iter().all(|server| self.files_of(server).contains(file_name)));
    }

    /// Leaves out the unlinked files that are still open.
    #[track_caller]
    fn assert_gone(&self, servers: &[ServerProcess]) {
        for server in servers {
            let files = self.files_of(server);
            assert!(files.lines().all(|file| file.ends_with("(deleted)")), "{files}");
        }
    }

    fn wait_until_gone(&self, servers: &[ServerProcess]) {
        wait_until("the erasure", || servers.iter().all(|server| self.files_of(server).is_empty()));
    }
}

fn follow_guide(port: u16) {
    let mut reader = Reader::new(PERSISTENCE);
    reader.replace("aikv erase db-1:6379", format!("aikv erase 127.0.0.1:{port} --yes"));
    reader.run("aikv erase");
}

fn erase_line(port: u16, rest: &str) -> String {
    format!("aikv erase 127.0.0.1:{port} --timeout 60 {rest}")
}

/// Returns a primary, its replica and a witness, which have the secret in their logs.
fn shard_with_witness(secret: &Secret) -> Cluster {
    let cluster = Cluster::start(3, &words(&format!("--cluster-enabled yes {TIER}")));
    cluster.meet();
    cluster.assign_slots(1);
    cluster.run_ok(1, &format!("CLUSTER REPLICATE {}", text(cluster.run(0, "CLUSTER MYID"))));
    wait_until("a witness", || {
        let groups = text(cluster.run(0, "CLUSTER RAFT"));
        groups.contains("witness online") && groups.matches("voters=3 voters_available=3").count() == 2
    });
    secret.store_with_tier(&mut cluster.nodes[0].connect());
    secret.wait_until_in(&cluster.nodes, "/log.");
    secret.wait_until_in(&cluster.nodes[..2], "temp-tier");
    cluster
}

/// Runs `work` while a counter grows, so that each snapshot ends within a segment. Returns the count.
fn while_writing(mut client: Client, work: impl FnOnce() + Send) -> Reply {
    let is_started = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            wait_until("the first write", || is_started.load(Relaxed));
            work();
        });
        while !worker.is_finished() {
            assert!(matches!(client.line("INCR count"), Reply::Int(_)));
            is_started.store(true, Relaxed);
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    client.line("GET count")
}

#[test]
fn expired_value_leaves_a_quiet_server_through_the_history_after_one_rewrite() {
    let (secret, server) = (Secret::new(), [start("--appendonly yes")]);
    let client = &mut server[0].connect();
    client.line(&format!("SET secret {}", secret.0));
    client.line("BGREWRITEAOF");
    wait_until("the rewrite", || number(client, "aof_rewrites") == 1);
    secret.wait_until_in(&server, "base.rdb");
    client.line("PEXPIRE secret 1");
    wait_until("the expiry", || number(client, "expired_keys") == 1);
    client.line("CONFIG SET history-max-age 3");
    secret.wait_until_in(&server, "history/");
    secret.wait_until_gone(&server);
    assert_eq!(number(client, "aof_rewrites"), 2);
}

#[test]
fn restart_does_not_postpone_the_rewrite_by_age() {
    let (secret, shell) = (Secret::new(), Shell::new());
    let start = || ServerProcess::aikv(shell.dir.path(), &words("--appendonly yes --history-max-size 0"));
    let mut server = start();
    send(&server, &format!("SET secret {}", secret.0));
    send(&server, "DEL secret");
    server.shut_down(b"NOSAVE");
    shell.run(&format!("grep -r {} appendonlydir; touch -d yesterday appendonlydir/*", secret.0));
    secret.wait_until_gone(&[start()]);
}

#[test]
fn restart_does_not_postpone_the_snapshot_by_age() {
    const OPTIONS: &[&str] = &["--cluster-enabled", "yes", "--history-max-size", "0"];
    let (secret, mut cluster) = (Secret::new(), Cluster::start(1, OPTIONS));
    cluster.assign_slots(1);
    wait_until("the primary", || !matches!(cluster.run(0, &format!("SET a {}", secret.0)), Reply::Error(_)));
    cluster.run_ok(0, "SET a other");
    secret.wait_until_in(&cluster.nodes, "/log.");
    cluster.nodes[0].kill();
    Shell::new().run(&format!("touch -d yesterday {}/cluster/*/log.*", cluster.dirs[0].path().display()));
    cluster.restart_with(0, OPTIONS);
    secret.wait_until_gone(&cluster.nodes);
    assert_eq!(text(cluster.run(0, "GET a")), "other");
}

#[test]
fn deleted_value_leaves_the_tier_and_the_logs_by_age_but_a_witness_waits_for_each_data_member() {
    let secret = Secret::new();
    let mut cluster = shard_with_witness(&secret);
    cluster.nodes[1].kill();
    cluster.run(0, "DEL secret");
    for node in [0, 2] {
        cluster.run_ok(node, "CONFIG SET history-max-age 2");
    }
    secret.wait_until_gone(&cluster.nodes[..1]);
    assert!(secret.files_of(&cluster.nodes[2]).contains("/log."));
    cluster.restart_with(1, &words(&format!("--cluster-enabled yes {TIER} --history-max-age 2")));
    secret.wait_until_gone(&cluster.nodes);
    assert_eq!(cluster.run(0, "DBSIZE"), Reply::Int(KEYS));
}

#[test]
fn guide_erases_a_value_from_a_busy_shard_and_its_witness() {
    let secret = Secret::new();
    let cluster = shard_with_witness(&secret);
    cluster.run(0, "DEL secret");
    while_writing(cluster.nodes[0].connect(), || {
        follow_guide(cluster.nodes[2].port);
        secret.assert_gone(&cluster.nodes);
        secret.wait_until_gone(&cluster.nodes);
    });
    assert_eq!(cluster.run(0, "DBSIZE"), Reply::Int(KEYS + 1));
}

#[test]
fn guide_erases_a_value_from_a_busy_ha_cluster_and_loses_no_other() {
    let (secret, mut service) =
        (Secret::new(), ServiceCluster::start(&words(&format!("{TIER} --appendfsync always"))));
    let nodes = &service.cluster.nodes;
    secret.store_with_tier(&mut service.connect(0));
    for node in nodes {
        send(node, "SAVE");
        send(node, "BGREWRITEAOF");
    }
    for file_name in ["temp-tier", "dump.rdb", "cluster/saved-", "history/"] {
        secret.wait_until_in(nodes, file_name);
    }
    service.connect(0).line("DEL secret");
    let count = while_writing(service.connect(0), || {
        follow_guide(nodes[1].port);
        secret.assert_gone(nodes);
        assert!(nodes.iter().all(|node| !node.dir().join("appendonlydir").exists()));
        secret.wait_until_gone(nodes);
    });
    for node in &mut service.cluster.nodes {
        node.kill();
    }
    for index in 0..3 {
        service.restart(index, &[]);
    }
    let client = &mut service.connect(service.leader(&[0, 1, 2]));
    assert_eq!([client.line("GET count"), client.line("DBSIZE")], [count, Reply::Int(KEYS + 1)]);
}

#[test]
fn erase_covers_every_file_of_a_server_and_its_replica_and_changes_no_option() {
    let options = format!("{TIER} --appendonly yes --appendfsync always");
    let (secret, shell, servers) = (Secret::new(), Shell::new(), [start(&options), start(&options)]);
    let (port, client) = (servers[0].port, &mut servers[0].connect());
    send(&servers[1], &format!("REPLICAOF 127.0.0.1 {port}"));
    wait_until("the replica", || client.line("INFO replication").text().contains("state=online"));
    secret.store_with_tier(client);
    client.line("WAIT 1 0");
    for server in &servers {
        send(server, "SAVE");
        send(server, "BGREWRITEAOF");
    }
    for file_name in ["temp-tier", "dump.rdb", "base.rdb", "history/"] {
        secret.wait_until_in(&servers, file_name);
    }
    client.line(&format!("SET secret {}", secret.0));
    client.line("DEL secret");
    shell.fails(&erase_line(port, ""), "Add --yes");
    assert!(shell.run(&erase_line(port, "--dry-run")).contains(&format!(":{}", servers[1].port)));
    secret.wait_until_in(&servers, "history/");
    let config = client.line("CONFIG GET history-max-size");
    shell.run(&erase_line(port, "--yes"));
    secret.assert_gone(&servers);
    secret.wait_until_gone(&servers);
    assert_eq!(
        [client.line("CONFIG GET history-max-size"), client.line("DBSIZE")],
        [config, Reply::Int(KEYS)]
    );
    shell.fails(&erase_line(servers[1].port, "--yes"), "which is not erased");
    client.line("CONFIG SET expected-replicas 2");
    shell.fails(&erase_line(port, "--yes"), "is not connected");
}

#[test]
fn erase_lists_the_files_that_were_moved_aside_and_deletes_none() {
    const FILES: [&str; 5] = [
        "kept-1",
        "dump.rdb",
        "history/copy",
        "appendonlydir/lost-1-appendonly.aof.1.incr.aof",
        "appendonlydir/appendonly.aof.1.incr.aof.cut-1",
    ];
    let (shell, server) = (Shell::new(), start("--appendonly yes"));
    std::fs::create_dir_all(server.dir().join("history")).unwrap();
    for name in FILES {
        std::fs::write(server.dir().join(name), "last copy").unwrap();
    }
    let output = shell.command(&erase_line(server.port, "--yes")).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    for name in FILES {
        assert!(String::from_utf8_lossy(&output.stdout).contains(name), "{name}: {output:?}");
        assert_eq!(std::fs::read(server.dir().join(name)).unwrap(), b"last copy");
        std::fs::remove_file(server.dir().join(name)).unwrap();
    }
    shell.run(&erase_line(server.port, "--yes"));
}

#[test]
fn erase_fails_while_a_member_is_down_and_its_witness_keeps_the_value() {
    let secret = Secret::new();
    let mut cluster = shard_with_witness(&secret);
    cluster.nodes[1].kill();
    cluster.run(0, "DEL secret");
    Shell::new().fails(&erase_line(cluster.nodes[0].port, "--yes"), "witness");
    secret.assert_gone(&cluster.nodes[..1]);
}

#[test]
fn erase_fails_until_the_standby_is_named() {
    let (secret, shell) = (Secret::new(), Shell::new());
    let (source, standby) = (start("--appendonly yes"), ServiceCluster::start(&[]));
    let (nodes, client) = (&standby.cluster.nodes, &mut standby.connect(0));
    client.line(&format!("REPLICAOF 127.0.0.1 {}", source.port));
    wait_until("the standby", || client.line("INFO replication").text().contains("standby_state:streaming"));
    send(&source, &format!("SET secret {}", secret.0));
    secret.wait_until_in(nodes, "/log.");
    send(&source, "DEL secret");
    shell.fails(&erase_line(source.port, "--yes"), "--standby");
    shell.run(&erase_line(source.port, &format!("--yes --standby 127.0.0.1:{}", nodes[0].port)));
    secret.assert_gone(nodes);
    secret.assert_gone(&[source]);
}
