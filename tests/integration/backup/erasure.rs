//! Deleted data leaves the disks by its age, or after the steps of the persistence guide.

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

    fn wait_until_gone(&self, servers: &[ServerProcess]) {
        wait_until("the erasure", || servers.iter().all(|server| self.files_of(server).is_empty()));
    }
}

fn follow_guide(server: &ServerProcess) {
    let mut reader = Reader::new(PERSISTENCE);
    reader.replace("6379", server.port);
    reader.replace("/var/lib/aikv", server.dir().display());
    reader.run("history-max-size 0");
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
#[ignore = "needs redis-cli"]
fn guide_erases_a_value_from_a_busy_shard_and_its_witness() {
    let secret = Secret::new();
    let cluster = shard_with_witness(&secret);
    cluster.run(0, "DEL secret");
    while_writing(cluster.nodes[0].connect(), || {
        for node in &cluster.nodes {
            follow_guide(node);
        }
        secret.wait_until_gone(&cluster.nodes);
    });
    assert_eq!(cluster.run(0, "DBSIZE"), Reply::Int(KEYS + 1));
}

#[test]
#[ignore = "needs redis-cli"]
fn guide_erases_a_value_from_a_busy_ha_cluster_and_loses_no_other() {
    let (secret, mut service) = (Secret::new(), ServiceCluster::start(&words(TIER)));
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
        for node in nodes {
            follow_guide(node);
            assert!(!node.dir().join("appendonlydir").exists());
        }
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
