//! Backs up and restores each kind of source.

use super::guides::BACKUP;
use super::reader::block;
use super::{OPTIONS, Shell, backup_line, digest, send, start};
use crate::cluster::ha::ServiceCluster;
use crate::cluster::harness::{Cluster, call, text};
use aikv_testkit::{Reply, ServerProcess, reference, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};

const LIBRARY: &[u8] = b"#!lua name=lib\nredis.register_function('one', function() return 1 end)";

pub(super) fn route(ports: &[u16], line: &str) -> Reply {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let reply = call(ports, &mut ports[0].clone(), &args);
    assert!(!matches!(reply, None | Some(Reply::Error(_))), "{line}: {reply:?}");
    reply.unwrap()
}

/// Creates the classic types, each in its compact and its general encoding.
fn fill(ports: &[u16]) {
    for value in ["1".to_owned(), "long".repeat(3000)] {
        for line in [
            "SET string# $ EXAT 9000000000",
            "RPUSH list# $ $",
            "SADD set# $",
            "ZADD zset# 2 $",
            "HSET hash# f $",
            "HSET volatile# f $",
            "HEXPIREAT volatile# 9000000000 FIELDS 1 f",
            "XADD stream# 1-1 f $",
            "XGROUP CREATE stream# group 0",
            "XREADGROUP GROUP group consumer STREAMS stream# >",
        ] {
            route(ports, &line.replace('#', &value.len().to_string()).replace('$', &value));
        }
    }
}

/// Backs up `port` while a client sets pairs of counters through `ports`. The restored counters of a pair
/// must be equal, and not older than the start of the backup. Deletes the counters afterward.
fn assert_consistent_under_load(port: u16, ports: &[u16]) {
    // The tags are in different thirds of the slots.
    let (shell, is_done) = (Shell::new(), AtomicBool::new(false));
    let for_tags =
        |ports: &[u16], line: &str| ["{a}", "{b}", "{c}"].map(|tag| route(ports, &line.replace('#', tag)));
    for_tags(ports, "MSET #x 0 #y 0");
    wait_until("the counters", || route(&[&[port], ports].concat(), "EXISTS {c}y") == Reply::Int(1));
    let output = std::thread::scope(|scope| {
        let rounds = (1_u64..).take_while(|_| !is_done.load(Ordering::Relaxed));
        scope.spawn(|| {
            for n in rounds {
                for_tags(ports, &format!("MSET #x {n} #y {n}"));
            }
        });
        let output = shell.command(&backup_line(port, "backups")).output();
        is_done.store(true, Ordering::Relaxed);
        output.unwrap()
    });
    assert!(output.status.success(), "{output:?}");
    let restored = shell.restore("backups");
    let [x, y] = ["GET #x", "GET #y"].map(|line| for_tags(&[restored.port], line));
    assert!(x == y && !x.contains(&Reply::Nil), "{x:?} {y:?}");
    for_tags(ports, "DEL #x #y");
}

fn round_trip(shell: &Shell, port: u16) -> ServerProcess {
    assert_eq!(shell.run(&backup_line(port, &port.to_string())).lines().count(), 1);
    shell.restore(&port.to_string())
}

#[test]
fn primary_and_connected_replica_are_backed_up() {
    let (shell, mut primary) = (Shell::new(), start("--repl-diskless-sync no"));
    fill(&[primary.port]);
    for line in ["JSON.SET json $ [1]", "BF.ADD bloom a", "TS.ADD ts 1 1", "ARINSERT array a", "MOVE set1 5"]
    {
        send(&primary, line);
    }
    let replica = start(&format!("--replicaof 127.0.0.1:{}", primary.port));
    wait_until("the link", || replica.connect().info("master_link_status") == "up");
    for server in [&replica, &primary] {
        assert_eq!(digest(&round_trip(&shell, server.port)), digest(&primary));
        wait_until("the record", || primary.connect().info("last_backup_time") != "0");
        assert_consistent_under_load(server.port, &[primary.port]);
    }
    primary.kill();
    wait_until("the loss of the link", || replica.connect().info("master_link_status") == "down");
    shell.fails(&backup_line(replica.port, "backups"), "replica without a link");
}

#[test]
#[ignore = "needs redis-8, valkey"]
fn redis_and_valkey_are_backed_up_and_load_the_files() {
    let aikv = start("");
    fill(&[aikv.port]);
    for name in ["redis-8", "valkey"] {
        let (shell, peer) = (Shell::new(), crate::start_program(&reference(name), ""));
        fill(&[peer.port]);
        assert_consistent_under_load(peer.port, &[peer.port]);
        assert_eq!(digest(&round_trip(&shell, peer.port)), digest(&aikv), "{name}");
        // Valkey cannot load Redis' encoding of field TTLs.
        shell.run(&backup_line(if name == "valkey" { peer.port } else { aikv.port }, "files"));
        shell.run("cp files/*/shard-0.rdb dump.rdb");
        assert_eq!(
            digest(&ServerProcess::program(&reference(name), shell.dir.path(), OPTIONS)),
            digest(&peer)
        );
    }
}

#[test]
fn service_port_is_backed_up_by_the_documented_user_and_settings_are_restored_on_request() {
    let (shell, service) = (Shell::new(), ServiceCluster::start(&OPTIONS[2..]));
    let follower = (service.leader(&[0, 1, 2]) + 1) % 3;
    let port = service.service_ports[follower];
    route(&[port], block(BACKUP, "ACL SETUSER").lines().next().unwrap());
    route(&[port], "ACL SETUSER app on >app +get ~a* (+set ~b*)");
    route(&[port], "CONFIG SET maxmemory-policy allkeys-lfu maxmemory 40%");
    fill(&[port]);
    assert_consistent_under_load(port, &[port]);
    let leader = &service.cluster.nodes[service.leader(&[0, 1, 2])];
    let from_file = "REDISCLI_AUTH_FILE=password";
    shell.fails(&format!("{from_file} {}", backup_line(port, "node")), "password: No such file");
    shell.run("echo SECRET > password");
    for (port, dir, login) in [(port, "service", "REDISCLI_AUTH=SECRET"), (leader.port, "node", from_file)] {
        shell.run(&format!("{login} {} --user backup", backup_line(port, dir)));
        assert_eq!(digest(&shell.restore(dir)), digest(leader));
    }
    let target = start("");
    let import = format!("aikv import service --to 127.0.0.1:{}", target.port);
    let are_equal = || {
        ["ACL GETUSER app", "CONFIG GET maxmemory-policy"]
            .map(|line| send(&target, line) == route(&[port], line))
    };
    shell.run(&import);
    assert_eq!(are_equal(), [false, false]);
    shell.run(&format!("{import} --parts users"));
    assert_eq!(are_equal(), [true, false]);
    shell.run(&format!("{import} --parts options"));
    assert_eq!(are_equal(), [true, true]);
    assert_eq!(target.connect().info("maxmemory_percent"), "40");
    send(&target, "DEL list1");
    shell.fails(&import, "--replace");
    assert_eq!(send(&target, "EXISTS list1"), Reply::Int(0));
}

#[test]
fn backup_user_gets_the_options_of_shards_but_no_password() {
    let (shell, cluster) = (Shell::new(), start_shards(2));
    cluster.run_ok(0, "CONFIG SET cluster-wide-settings yes");
    cluster.run_ok(0, block(BACKUP, "ACL SETUSER").lines().next().unwrap());
    cluster.run_ok(0, "CONFIG SET maxmemory-policy volatile-ttl requirepass hidden-word");
    let backup = backup_line(cluster.nodes[0].port, "backups --user backup -a SECRET");
    shell.run(&format!("{backup}; grep volatile-ttl backups/*/options.json; ! grep -r hidden-word backups"));
}

#[test]
fn backup_without_the_options_is_stored_but_fails() {
    let (shell, cluster) = (Shell::new(), start_shards(1));
    cluster.run_ok(0, "CONFIG SET cluster-wide-settings yes");
    cluster.run_ok(0, "CONFIG SET maxmemory-policy volatile-ttl");
    // Like AiKv 0.1.0, the server then refuses the list.
    cluster.run_ok(0, "ACL SETUSER u on nopass +@all -config -replconf +replconf|capa");
    let backup =
        |rest: &str| backup_line(cluster.nodes[0].port, &format!("backups --user u --keep 1 {rest}"));
    for _ in 0..2 {
        shell.fails(&backup(""), "not the cluster's options");
    }
    assert_eq!(shell.list("backups").len(), 2);
    shell.run(&backup("--accept-loss"));
    assert_eq!(shell.list("backups").len(), 1);
}

pub(super) fn start_shards(count: usize) -> Cluster {
    let cluster = Cluster::start(count, &[&OPTIONS[2..], &["--cluster-enabled", "yes"]].concat());
    cluster.meet();
    cluster.assign_slots(count);
    cluster
}

#[test]
fn cluster_wide_settings_are_backed_up_restored_and_kept_through_a_reset() {
    let (shell, source, mut target) = (Shell::new(), start_shards(2), start_shards(2));
    for cluster in [&source, &target] {
        cluster.run_ok(1, "CONFIG SET cluster-wide-settings yes");
    }
    source.run_ok(1, "ACL SETUSER app on >app +get ~a* (+set ~b*)");
    source.run_ok(1, "CONFIG SET maxmemory-policy allkeys-lfu maxmemory 40%");
    assert!(source.nodes[1].log().contains("ACL SETUSER 'app' by "));
    shell.run(&backup_line(source.nodes[0].port, "shards"));
    let output = shell
        .run(&format!("aikv import shards --to 127.0.0.1:{} --parts users,options", target.nodes[1].port));
    assert!(output.contains("Restored 2 ACL users and 2 options") && !output.contains("REWRITE"), "{output}");
    assert!(output.contains("Copied options: maxmemory, maxmemory-policy."), "{output}");
    // The default user was equal, so it still belongs to the files.
    let status = shell.run(&format!("aikv status 127.0.0.1:{} --wait 30", target.nodes[1].port));
    assert!(status.contains("for 1 user and 2 options: app, maxmemory, maxmemory-policy\n"), "{status}");
    target.nodes[0].signal(libc::SIGKILL);
    target.nodes[0].wait_for_exit();
    target.restart(0);
    assert_eq!(target.run(0, "ACL LIST"), source.run(0, "ACL LIST"));
    wait_until("the options", || target.nodes[0].connect().info("maxmemory_percent") == "40");
    target.run_ok(0, "CLUSTER RESET HARD FORCE");
    wait_until("a cluster of one", || target.run(0, "CLUSTER ADDSLOTS 1") == Reply::Text("OK".into()));
    target.run_ok(0, "CONFIG SET cluster-wide-settings yes");
    target.run_ok(0, "ACL SETUSER app on");
    assert_eq!(target.run(0, "ACL LIST"), source.run(0, "ACL LIST"));
}

#[test]
fn node_that_waits_for_its_cluster_does_not_call_a_password_wrong() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "a secret of sufficient length").unwrap();
    let seeds = format!("--cluster-seeds 127.0.0.1:1 --cluster-secret-file {}", secret.path().display());
    for (is_on, error) in [("yes", "CLUSTERDOWN"), ("no", "WRONGPASS")] {
        let node = start(&format!("{seeds} --cluster-wide-settings {is_on}"));
        node.connect().line("AUTH app secret").assert_error(error);
    }
}

#[test]
fn user_that_another_node_deletes_during_its_busy_script_is_logged_out() {
    const SCRIPT: &[u8] = b"while not redis.call('info', 'commandstats'):find('dbsize') do end return 1";
    let cluster = start_shards(3);
    cluster.run_ok(1, "CONFIG SET cluster-wide-settings yes");
    cluster.run_ok(1, "CONFIG SET busy-reply-threshold 10");
    cluster.run_ok(1, "ACL SETUSER app on >app +@all");
    let mut app = cluster.nodes[0].connect();
    app.line("AUTH app app");
    app.send(&[b"EVAL", SCRIPT, b"0"]).unwrap();
    wait_until("the script", || cluster.run(0, "ECHO x").text().contains("BUSY"));
    assert_eq!(cluster.run(1, "ACL DELUSER app"), Reply::Int(1));
    cluster.run(0, "DBSIZE");
    assert_eq!(app.read_until_closed(), ":1\r\n");
}

#[test]
fn three_shards_are_restored_into_one_server_and_into_four_shards() {
    let (shell, three, expected) = (Shell::new(), start_shards(3), start(""));
    let port = three.nodes[0].port;
    fill(&three.ports());
    fill(&[expected.port]);
    three.run_ok(0, "FT.CREATE index SCHEMA f TAG");
    for node in &three.nodes {
        node.connect().call(&[b"FUNCTION", b"LOAD", LIBRARY]);
    }
    assert_consistent_under_load(port, &three.ports());
    assert!(three.nodes.iter().all(|node| node.connect().info("last_backup_time") != "0"));
    let check = |restored: ServerProcess| {
        assert_eq!(digest(&restored), digest(&expected));
        assert_eq!(send(&restored, "FCALL one 0"), Reply::Int(1));
        wait_until("the index", || {
            restored.connect().line("FT.SEARCH index * LIMIT 0 0") == Reply::Array(vec![Reply::Int(4)])
        });
    };
    check(round_trip(&shell, port));

    let empty = start("");
    empty.connect().call(&[b"FUNCTION", b"LOAD", &[LIBRARY, b" "].concat()]);
    shell.fails(&format!("aikv import {port} --to 127.0.0.1:{}", empty.port), "different function library");
    assert_eq!(send(&empty, "DBSIZE"), Reply::Int(0));

    three.run_ok(2, &format!("CLUSTER SETSLOT 6000 IMPORTING {}", text(three.run(1, "CLUSTER MYID"))));
    three.run_ok(1, &format!("CLUSTER SETSLOT 6000 MIGRATING {}", text(three.run(2, "CLUSTER MYID"))));
    shell.fails(&backup_line(port, "moving"), "resharding");
    assert!(shell.subdirectories("moving").is_empty());
    drop(three);

    let four = start_shards(4);
    shell.run(&format!("aikv import {port} --to 127.0.0.1:{}", four.nodes[0].port));
    check(round_trip(&shell, four.nodes[0].port));
}

#[test]
fn documented_backup_user_survives_a_restart() {
    let shell = Shell::new();
    shell.run("touch aikv.conf");
    let start = || {
        let port = aikv_testkit::port::free_port();
        let mut command = shell.command(&format!("exec aikv aikv.conf --port {port}"));
        let server = ServerProcess::spawn(&mut command, shell.dir.path(), port);
        wait_until("the server", || server.log().contains(&format!(":{port}")));
        wait_until("the data", || server.connect().line("DBSIZE") == Reply::Int(0));
        server
    };
    let server = start();
    for line in block(BACKUP, "ACL SETUSER").lines() {
        send(&server, line);
    }
    drop(server);
    let server = start();
    shell.run(&backup_line(server.port, "backups --user backup -a SECRET"));
}

/// Changes the data after a backup, and runs the guide's rollback. `ports` reach all primaries.
fn assert_documented_rollback_works(ports: &[u16]) {
    let (shell, port) = (Shell::new(), ports[0]);
    fill(ports);
    route(ports, "FT.CREATE kept SCHEMA f TAG");
    route(ports, "FT.DICTADD kept old");
    shell.run(&backup_line(port, "backups"));
    route(ports, "FT.DICTADD kept new");
    route(ports, "FT.DICTADD late word");
    for line in
        ["SET {a}late 1", "SET {b}late 1", "SET {c}late 1", "DEL list1", "FT.CREATE late SCHEMA f TAG"]
    {
        route(ports, line);
    }
    for port in ports {
        ServerProcess::try_connect(*port).unwrap().call(&[b"FUNCTION", b"LOAD", LIBRARY]);
    }
    let script = block(BACKUP, "--save-to")
        .replace("/backup/aikv", "backups")
        .replace("/backup/before-rollback", "undo")
        .replace("db-1:6379", &format!("127.0.0.1:{port}"));
    let output = shell.run(&format!("{script} --yes"));
    assert!(output.contains("Verified"), "{output}");
    for port in ports {
        assert_eq!(route(&[*port], "FUNCTION LIST"), Reply::Array(Vec::new()));
        assert_eq!(route(&[*port], "FT._LIST"), Reply::Array(vec![Reply::Text("kept".into())]));
        assert_eq!(route(&[*port], "FT._LIST DICTIONARIES"), Reply::Array(vec![Reply::Text("kept".into())]));
        assert_eq!(route(&[*port], "FT.DICTDUMP kept"), Reply::Array(vec![Reply::Text("old".into())]));
    }
    let after = digest(&round_trip(&shell, port));
    assert_eq!(after, digest(&shell.restore("backups")));
    assert_eq!(send(&shell.restore("undo"), "EXISTS {a}late {b}late {c}late"), Reply::Int(3));
}

#[test]
fn documented_rollback_removes_later_changes_in_both_cluster_modes() {
    assert_documented_rollback_works(&start_shards(3).ports());
    assert_documented_rollback_works(&ServiceCluster::start(&OPTIONS[2..]).service_ports[..1]);
}
