//! Runs the examples of "Getting started", and of the guides for backups, the undo, persistence and
//! migration. Compares the output that they show.

use super::reader::{Reader, block};
use super::{run_all, send, start};
use crate::cluster::harness::ELECTION_TIMEOUT;
use crate::shown_output::{assert_shown, output_after};
use aikv_testkit::port::is_free;
use aikv_testkit::{LOG_FILE, Reply, ServerProcess, reference, wait_until};
use std::os::unix::process::CommandExt;
use std::process::Stdio;

const GETTING_STARTED: &str = include_str!("../../../docs/guides/getting-started.md");
pub(super) const BACKUP: &str = include_str!("../../../docs/guides/backup.md");
const UNDO: &str = include_str!("../../../docs/guides/undo.md");
pub(super) const PERSISTENCE: &str = include_str!("../../../docs/guides/persistence.md");
const MIGRATION: &str = include_str!("../../../docs/guides/migrating-from-redis.md");

#[test]
#[ignore = "needs redis-cli, redis-py"]
fn getting_started_runs_a_program_a_backup_and_an_undo() {
    let mut reader = Reader::new(GETTING_STARTED);
    for command in ["aikv status", "aikv backup"] {
        reader.replace(command, format!("{command} 127.0.0.1:{}", reader.port));
    }
    let server = reader.start();
    assert_shown(output_after(GETTING_STARTED, "make && ./aikv"), &server.log());
    reader.write("visits.py", block(GETTING_STARTED, "import redis"));
    reader.follow("visits.py");
    reader.wait_for("aikv status", "Undo: any time since");
    reader.follow("aikv status");
    reader.follow("aikv backup");
    reader.run("FLUSHALL");
    reader.wait_for("aikv history /var/lib/aikv", "FLUSHALL");
    let output = reader.follow("aikv undo");
    let plan = output.lines().skip_while(|line| !line.starts_with("Reading the logs"));
    // A slow copy adds lines of progress.
    let length = plan.filter(|line| !line.starts_with("Copying")).count();
    assert!((1..=10).contains(&length) && !output.contains("queue"), "{output}");
    assert!(reader.run("visits.py").contains("visit 2."));
}

/// Returns the first of nine free ports for `make ha`, below those of the other tests. A node also uses its
/// port plus 2,000 and plus 10,000.
fn free_port_range() -> u16 {
    let start = (std::process::id() % 100) as u16;
    let is_usable = |port: u16| [port, port + 2000, port + 10_000].into_iter().all(is_free);
    let mut candidates = (start..start + 100).map(|index| 3000 + index % 100 * 10);
    candidates.find(|first| (*first..first + 9).all(is_usable)).expect("free ports")
}

#[test]
#[ignore = "needs redis-cli"]
fn getting_started_survives_a_crash_of_the_leader() {
    let (mut reader, first) = (Reader::new(GETTING_STARTED), free_port_range());
    let (service, sentinel, reads) = (first + 3, first + 6, first + 2003);
    reader.replace("6381", service);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/local-cluster");
    // The process group ends when its input is closed, even if the test panics.
    let line = format!(
        "'{script}' ./aikv data/local-ha {first} {service} {sentinel} {reads} > ha.log 2>&1 & \
         read || kill -KILL 0"
    );
    let mut command = reader.shell.command(&line);
    command.env("AIKV_CLUSTER_ELECTION_TIMEOUT", ELECTION_TIMEOUT[1]);
    let mut group = command.stdin(Stdio::piped()).process_group(0).spawn().unwrap();
    reader.wait_for("cat ha.log", "Press Ctrl-C");
    assert_shown(output_after(GETTING_STARTED, "make ha"), &reader.shell.run("cat ha.log"));

    // On a busy machine, a follower can lag for longer than a plain status allows.
    reader.replace("127.0.0.1:6381", format!("127.0.0.1:{service} --wait 60"));
    reader.follow("SET greeting");
    reader.run("kill -9");
    reader.wait_for("cat ha.log", "Restarting");
    reader.replace("127.0.0.1:6381", format!("127.0.0.1:{service}"));
    assert_eq!(reader.follow("--wait 60").matches("  leader  ").count(), 1);
    reader.follow("GET greeting");
    drop(group.stdin.take());
    group.wait().unwrap();
}

#[test]
fn setup_backup_undo_and_restore_work_in_order_on_one_installation() {
    let mut reader = Reader::new(BACKUP);
    let mut server = reader.start();
    send(&server, "MSET a 1 b 1 c 1");
    reader.follow("--to /backup/aikv");
    reader.follow("aikv backups");
    run_all(&mut server.connect(), &block(BACKUP, "ACL SETUSER").replace('\n', ","));
    reader.write("backup-password", "SECRET\n");
    reader.replace("0 3 * * *", "");
    assert!(reader.run("--keep 14").contains("Backed up 3 keys"));
    reader.follow("aikv inspect /backup/aikv\n");
    reader.replace("0 5 * * 0", "");
    reader.run("> /dev/null");
    reader.replace("/backup/aikv --match 'user:42:*'", "backup/aikv --match a");
    reader.follow("--match");
    run_all(&mut server.connect(), "SET session:1 x,WAITAOF 1 0 0");
    reader.follow("--compare");

    run_all(&mut server.connect(), "DEL session:1,FLUSHALL,WAITAOF 1 0 0");
    let status = reader.shell.run(&format!("aikv status 127.0.0.1:{}", reader.port));
    assert!(status.contains("Recent flush: FLUSHALL deleted 3 keys at 2"), "{status}");
    reader.turn_to(UNDO);
    reader.follow("aikv undo\n");

    reader.turn_to(BACKUP);
    send(&server, "SET later 1");
    server.shut_down(b"SAVE");
    reader.follow("systemctl stop");
    reader.run("rehearsal");

    let server = reader.start();
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(3));
    send(&server, "SET later 1");
    reader.follow("--save-to");
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(3));
    send(&server, "SET user:42:cart 1");
    reader.run("--keep 14");
    reader.run("--prefix old:");
    assert_eq!(send(&server, "DEL user:42:cart old:user:42:cart"), Reply::Int(2));
    reader.follow("--parts users");
}

#[test]
fn undo_guide_reverses_a_bad_deploy_and_a_flush() {
    let mut reader = Reader::new(UNDO);
    reader.write("config.toml", block(UNDO, "history_max_size"));
    reader.shell.variables.push(("AIKV_DIR", format!("data/{}", reader.port)));
    let server = reader.start();
    let client = &mut server.connect();
    let now_s = || server.connect().info("server_time_usec").parse::<u64>().unwrap() / 1_000_000;
    run_all(client, "MSET session:1 a session:2 b bull:id 1,FT.CREATE i SCHEMA t TAG");
    let library = b"#!lua name=l\nredis.register_function('f', function() return 7 end)";
    client.call(&[b"FUNCTION", b"LOAD", library]);
    client.line("WAITAOF 1 0 0");
    let deploy_s = now_s() + 1;
    wait_until("the next second", || now_s() >= deploy_s);
    run_all(client, "DEL session:1 session:2,FT.DROPINDEX i,FUNCTION DELETE l,WAITAOF 1 0 0");
    reader.replace("2027-01-02T22:11:48Z", deploy_s);
    reader.follow("--match");
    assert_eq!(client.line("DBSIZE"), Reply::Int(3));
    client.line("DEL bull:id");
    reader.replace("/var/tmp/rescued", "$PWD/rescued");
    let output = reader.run("aikv restore");
    for text in ["Created the search index 'i'.", "Copied 0 keys, 1 function library and 1 search index."] {
        assert!(output.contains(text) && !output.contains("--exclude leaves"), "{output}");
    }
    run_all(client, "FT.INFO i,FCALL f 0,FUNCTION DELETE l,FT.DROPINDEX i");
    assert_eq!(client.line("INCR bull:id"), Reply::Int(1));

    run_all(client, "FLUSHALL,WAITAOF 1 0 0");
    reader.follow("aikv history");
    reader.follow("--exclude 'bull");
    assert_eq!(client.line("DEL session:1 session:2 bull:id"), Reply::Int(2));
    reader.follow("aikv undo\n");
    assert_eq!(client.line("DBSIZE"), Reply::Int(3));
}

#[test]
fn undo_guide_shows_a_conflict() {
    let reader = Reader::new(UNDO);
    let server = reader.start();
    run_all(&mut server.connect(), "SET next-order-id 100,FLUSHALL,SET next-order-id 3,WAITAOF 1 0 0");
    let shown = UNDO.split("```text\n").find(|text| text.starts_with("Found")).unwrap();
    let plan = reader.shell.run(&format!("aikv undo 127.0.0.1:{} --work-dir . --dry-run", reader.port));
    assert_shown(shown.split_once("```").unwrap().0, &plan);
}

#[test]
fn persistence_guide_shows_what_a_crash_loses() {
    let mut reader = Reader::new(PERSISTENCE);
    reader.replace("/var/log/aikv/aikv.log", LOG_FILE);
    let mut server = reader.start();
    reader.follow("grep Durability");
    reader.follow("aikv check aof");
    server.kill();
    reader.write("config.toml", block(PERSISTENCE, "appendfsync"));
    assert!(reader.start().log().contains("a power cut loses about 2 seconds"));
}

#[test]
fn migration_guide_restores_and_imports_files() {
    let (mut reader, old) = (Reader::new(MIGRATION), start(""));
    run_all(&mut old.connect(), "DEBUG POPULATE 25,SAVE");
    reader.replace("/var/lib/redis", old.dir().display());
    reader.replace("dump.rdb", old.dir().join("dump.rdb").display());
    reader.follow("aikv restore");
    let server = reader.start();
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(25));
    send(&server, "FLUSHALL");
    reader.follow("aikv import dump.rdb");
}

/// Starts Redis with 25 keys, and an empty AiKv. Both have the guide's password.
fn start_redis_and_aikv(reader: &mut Reader) -> [ServerProcess; 2] {
    let redis = crate::start_program(&reference("redis-8"), "");
    run_all(&mut redis.connect(), "DEBUG POPULATE 25,CONFIG SET requirepass SECRET");
    reader.write("config.toml", block(MIGRATION, "masterauth"));
    reader.shell.variables.push(("REDISCLI_AUTH", "SECRET".to_owned()));
    [redis, reader.start()]
}

#[test]
#[ignore = "needs redis-8, redis-cli"]
fn migration_guide_swaps_roles_with_redis_and_back() {
    let mut reader = Reader::new(MIGRATION);
    let [redis, _aikv] = start_redis_and_aikv(&mut reader);
    reader.replace("10.0.0.2", "127.0.0.1");
    reader.replace("-h 10.0.0.1", format!("-e -p {}", redis.port));
    reader.replace("10.0.0.1 6379", format!("127.0.0.1 {}", redis.port));
    reader.replace("TIMEOUT 10000", "TIMEOUT 60000");
    reader.follow("REPLICAOF");
    let output = reader.follow("DBSIZE");
    assert!(output.matches(" 25\n").count() == 2 && output.contains("skipped_writes:0"), "{output}");
    reader.wait_for("redis-cli -h 10.0.0.1 INFO replication", "state=online");
    reader.run("FAILOVER TO 10.0.0.2");
    reader.wait_for("redis-cli INFO replication", "state=online");
    reader.follow("grep role");
    reader.wait_for("redis-cli SET new 1", "OK");
    reader.run("FAILOVER TO 10.0.0.1");
    reader.wait_for("redis-cli -h 10.0.0.1 SET newer 1", "OK");
    reader.wait_for("redis-cli -h 10.0.0.1 DBSIZE", " 27");
}

#[test]
#[ignore = "needs redis-8, redis-cli"]
fn migration_guide_imports_with_and_without_replication() {
    let mut reader = Reader::new(MIGRATION);
    let [redis, aikv] = start_redis_and_aikv(&mut reader);
    reader.replace("-h old-1", format!("-e -p {}", redis.port));
    reader.replace("old-1:6379", format!("127.0.0.1:{}", redis.port));
    reader.replace("rediss://cache.example:6380", format!("redis://127.0.0.1:{}", redis.port));
    reader.run("client-output-buffer-limit");
    assert!(reader.follow("--cutover").contains("have 25 keys"));
    run_all(&mut redis.connect(), "AUTH SECRET,CLIENT UNPAUSE,ACL SETUSER default -psync -sync -config");
    run_all(&mut aikv.connect(), "AUTH SECRET,FLUSHALL");
    assert!(reader.follow("cache.example").contains("SCAN and DUMP"));
}
