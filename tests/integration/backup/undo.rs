//! Undoes a flush as the README and the troubleshooting guide describe, and restores the directory of a node.

use super::scripts::script_in;
use super::{Shell, import_line, run_all, send, start};
use crate::cluster::ha::ServiceCluster;
use crate::cluster::harness::Cluster;
use aikv_cluster::ids::{GroupId, MemberId};
use aikv_cluster::raft_group::{MemberKind, MemberLog, WalBatch};
use aikv_cluster::wal::Wal;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::path::Path;

#[test]
#[ignore = "needs redis-cli"]
fn readme_undoes_a_flush_with_the_shipped_configuration() {
    let shell = Shell::new();
    shell.run(&format!("ln -s {} aikv; cp {}/config.toml .", crate::AIKV, env!("CARGO_MANIFEST_DIR")));
    let server = ServerProcess::aikv(shell.dir.path(), &["--metrics-port", "0", "--dir", "data/6379"]);
    send(&server, "SET greeting hello");
    let script = script_in("README.md", "undo")
        .replace("redis-cli", &format!("redis-cli -p {}", server.port))
        .replace("localhost", &format!("127.0.0.1:{}", server.port));
    let output = shell.run(&script);
    assert!(output.contains("FLUSHALL at about") && output.ends_with("hello\n"), "{output}");
    // A second paste into an interactive shell must not import the old file.
    shell.fails(&format!("set +e\n{script}"), "new or empty directory");
}

fn guide_script(dir: &Path, port: u16, steps: &[&str]) -> String {
    let mut script = format!("DATA={} HOST=127.0.0.1 PORT={port} RESCUED=rescued", dir.display());
    for step in steps {
        let commands = script_in("docs/TROUBLESHOOTING.md", step);
        assert_eq!(commands, script_in("docs/TROUBLESHOOTING.zh-CN.md", step));
        script = format!("{script}\n{commands}");
    }
    script
}

/// Runs the steps while a client keeps writing.
fn follow_guide(mut client: Client, dir: &Path, port: u16, steps: &[&str]) {
    let script = guide_script(dir, port, steps);
    run_all(
        &mut client,
        "SET zero 1,SELECT 3,MSET a 1 counter 1000000,MULTI,SET half 1,FLUSHALL,EXEC,SET counter 0",
    );
    let list = format!("aikv history {}", dir.display());
    wait_until("the flush in the log", || Shell::new().run(&list).contains("FLUSHALL at about"));
    let (operator, mut count) = (std::thread::spawn(move || Shell::new().run(&script)), 0);
    while !operator.is_finished() {
        count += 1;
        assert_eq!(client.line("INCR counter"), Reply::Int(count));
    }
    let output = operator.join().unwrap();
    assert!(output.contains("Verified: restored 2 keys, and kept 1 existing key."), "{output}");
    assert_eq!([client.line("EXISTS a"), client.line("EXISTS half")], [Reply::Int(1), Reply::Int(0)]);
}

#[test]
#[ignore = "needs redis-cli"]
fn guide_undoes_a_flush_standalone_and_in_ha_mode() {
    let steps = ["undo-hold", "undo-restore", "undo-import", "undo-release"];
    let server = start("--engine aidb --aof-timestamp-enabled yes");
    follow_guide(server.connect(), server.dir(), server.port, &steps);
    let service = ServiceCluster::start(&[]);
    follow_guide(service.connect(0), service.cluster.dirs[1].path(), service.service_ports[1], &steps[1..3]);
}

#[test]
#[ignore = "needs redis-cli"]
fn guide_merges_collections_that_exist_again() {
    let (shell, server) = (Shell::new(), start("--appendonly yes"));
    let client = &mut server.connect();
    run_all(
        client,
        "SELECT 1,RPUSH l a b c,SADD s 1,ZADD z 1 a 2 b,SET text old,SELECT 2,SET other 1,FLUSHALL",
    );
    run_all(client, "SELECT 1,RPUSH l d,SADD s 2,ZADD z 3 a,SET text new,WAITAOF 1 0 0");
    let steps = guide_script(
        server.dir(),
        server.port,
        &["undo-restore", "undo-import", "undo-copies", "undo-merge"],
    );
    let output = shell.run(&format!("exec 2>&1\n{steps}\nDB=1; merge l; merge s; merge z"));
    for text in [
        "largest:\n    'l' in database 1: list of length 3, restored as 'l:rescued'",
        "DB=1 zset z:rescued",
        "until you merge",
    ] {
        assert!(output.contains(text) && !output.contains("Verified"), "{output}");
    }
    for (line, expected) in [
        ("LRANGE l 0 -1", "a b c d"),
        ("SMEMBERS s", "1 2"),
        ("ZRANGE z 0 -1", "b a"),
        ("MGET text", "new"),
        ("KEYS *:*", ""),
    ] {
        let expected = expected.split_whitespace().map(|text| Reply::Text(text.into()));
        assert_eq!(client.line(line), Reply::Array(expected.collect()), "{line}");
    }
    let output = shell.run(&format!(
        "aikv import rescued/imported.rdb --skip-existing --to 127.0.0.1:{} 2>&1",
        server.port
    ));
    assert!(output.contains("length 3, not restored") && !output.contains("Verified"), "{output}");
}

#[test]
fn queue_returns_after_the_data_of_its_jobs() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    run_all(&mut source.connect(), "RPUSH queue job,SELECT 1,HSET job f v,SAVE");
    let mut monitor = target.connect();
    monitor.line("MONITOR");
    shell.run(&format!(
        "aikv import {}/dump.rdb --skip-existing --to 127.0.0.1:{}",
        source.dir().display(),
        target.port
    ));
    let first = std::iter::from_fn(|| monitor.read())
        .map(|line| format!("{line:?}"))
        .find(|line| line.contains("RESTORE"));
    assert!(!first.unwrap().contains("queue"));
}

#[test]
fn large_skipped_collection_stays_in_its_slot() {
    let (shell, source, cluster) = (Shell::new(), start(""), Cluster::start(1, &[]));
    cluster.assign_slots(1);
    let target = &cluster.nodes[0];
    wait_until("the first write", || target.connect().line("RPUSH q new") == Reply::Int(1));
    source.connect().call(&[b"RPUSH", b"q", &vec![0; 5 << 20], b"old"]);
    shell.run(&import_line(source.port, target, "--skip-existing --skipped-suffix :old"));
    assert_eq!(send(target, "LMOVE {q}:old q RIGHT LEFT"), Reply::Text("old".into()));
}

/// Writes an AOF to the directory `log`. Each command has its second after 2020-09-13T12:26:40Z.
fn write_timed_aof(shell: &Shell, commands: &[(u32, &str)]) {
    let mut bytes = Vec::new();
    for (second, line) in commands {
        bytes.extend(format!("#TS:{}\r\n", 1_600_000_000 + second).bytes());
        aikv_db::resp::push_request(
            &mut bytes,
            Vec::from_iter(line.split(' ').map(str::as_bytes)).into_iter(),
        );
    }
    shell.run("mkdir log; echo 'file a.1.incr.aof seq 1 type i' > log/appendonly.aof.manifest");
    std::fs::write(shell.dir.path().join("log/a.1.incr.aof"), bytes).unwrap();
}

fn restore_until(shell: &Shell, until: &str) -> String {
    shell.run(&format!("rm -rf new; aikv restore log --data-dir new --until '{until}' 2>&1 || echo failed"))
}

#[test]
fn time_after_a_flush_is_warned_about() {
    let shell = Shell::new();
    write_timed_aof(&shell, &[(0, "SET a 1"), (30, "FLUSHALL"), (60, "SET b 1")]);
    for time in
        ["1600000020", "@1600000020", "1600000020000", "2020-09-13 12:27 UTC", "2020-09-13 13:27 UTC+01:00"]
    {
        let output = restore_until(&shell, time);
        assert!(output.contains("up to 2020-09-13T12:27:00.000Z") && !output.contains("Warning"), "{output}");
        assert!(output.contains("--match 'PATTERN' --replace"), "{output}");
    }
    let output = restore_until(&shell, "1600000040");
    assert!(output.contains("FLUSHALL at about") && output.contains("has no keys"), "{output}");
    let target = start("");
    let import = format!("aikv import new/dump.rdb --skip-existing --to 127.0.0.1:{} 2>&1", target.port);
    assert!(shell.run(&import).ends_with("Warning: the source has no keys\n"));
}

#[test]
fn time_that_occurs_twice_is_an_error() {
    let shell = Shell::new();
    write_timed_aof(
        &shell,
        &[(20, "SET a 1"), (40, "SET b 1"), (0, "SET c 1"), (45, "SET d 1"), (60, "SET e 1")],
    );
    let output = restore_until(&shell, "1600000030");
    assert!(output.contains("is ambiguous") && output.ends_with("failed\n"), "{output}");
    let positions = Vec::from_iter(output.lines().filter_map(|line| line.split("--until ").nth(1)));
    for (until, keys) in [(positions[0], 1), (positions[1], 3), ("1600000010", 3), ("1600000050", 4)] {
        let output = restore_until(&shell, until);
        assert!(output.contains(&format!("Restored {keys} key")), "{until}: {output}");
    }
}

#[test]
fn until_never_guesses_and_explains_its_result() {
    let (shell, server) = (Shell::new(), start("--appendonly yes"));
    let dir = server.dir().display();
    let restore = |rest: &str| format!("aikv restore {dir} --until {rest}");
    run_all(&mut server.connect(), "DEBUG SET-ACTIVE-EXPIRE 0,SET a 1,SELECT 2,MSET b 1 c 1,SET gone 1 PX 1");
    shell.fails(&restore("flush --data-dir new"), "has no flush");
    run_all(&mut server.connect(), "SELECT 2,FLUSHDB,FLUSHALL,WAITAOF 1 0 0");
    for (rest, reason) in [
        ("flush", "needs --data-dir"),
        ("flush --data-dir .", "needs --data-dir"),
        (&format!("flush --data-dir {dir}/new"), "outside the source"),
        ("flush --data-dir new", "several flushes"),
        ("flush --data-dir new --cluster-disk-reserve 9999999gb", "less than its reserve"),
        ("2020-01-01T00:00:00 --data-dir new", "a time with a zone"),
        ("2020-01-01T00:00:00+01:00 --data-dir new", "Log without times"),
    ] {
        shell.fails(&restore(rest), reason);
    }
    let position = shell.run(&format!("aikv history {dir} | sed -n 's/.*FLUSHDB.*--until //p'"));
    let until = format!("--until {}", position.trim());
    // A torn tail is accepted from a running server, and beyond the cut.
    shell.run(&format!("cp -r {dir} copy; printf '*3' >> copy/appendonlydir/*.incr.aof"));
    shell.fails("aikv restore copy --data-dir whole", "unexpected end");
    let _lock = aikv_sys::file::try_lock(&shell.dir.path().join("copy/appendonlydir/appendonly.aof.lock"));
    shell.run("aikv restore copy --data-dir whole");
    let output = shell.run(&format!("aikv restore copy {until} --data-dir new"));
    for text in ["Database 0: 1 keys\nDatabase 2: 2 keys\n1 more keys have expired", "dump.rdb --db 2"] {
        assert!(output.contains(text), "{output}");
    }
    shell.run("mkdir both; mv copy new both");
    shell.fails("aikv restore both --data-dir new", "several datasets");
}

#[test]
fn restore_of_a_node_applies_its_log_to_its_snapshot() {
    let shell = Shell::new();
    let cluster = Cluster::start(1, &[]);
    cluster.assign_slots(1);
    let client = &mut cluster.nodes[0].connect();
    wait_until("the first write", || !matches!(client.line("SET old 1"), Reply::Error(_)));
    super::history::write_until_snapshot(client, &cluster.nodes[0]);
    run_all(client, "DEL padding,SET new 1,SET newer 1");
    let dir = cluster.dirs[0].path().display();
    let output = shell.run(&format!("aikv restore {dir} --data-dir data"));
    assert!(output.contains("Restored 3 keys") && output.contains("one shard"), "{output}");
    shell.run(&format!("cp data/dump.rdb {dir}"));
    shell.fails(&format!("aikv restore {dir} --data-dir data"), "several datasets");
}

/// Writes a Raft log from the index and the command of each record.
fn write_member(dir: &Path, kind: MemberKind, records: &[(u64, &str)]) {
    let mut wal = Wal::open(dir, GroupId(1), MemberId(1), kind, &MemberLog::default()).unwrap();
    for (term, (index, line)) in (1..).zip(records) {
        let (mut commands, args) = (Vec::new(), line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        aikv_db::resp::push_request(&mut commands, args.into_iter());
        let mut batch = WalBatch { entries: vec![Default::default()], ..WalBatch::default() };
        let entry = &mut batch.entries[0];
        (entry.index, entry.term, entry.data) = (*index, term, commands.into());
        wal.write(&batch).unwrap();
    }
}

#[test]
fn restore_of_a_node_drops_overwritten_entries_and_refuses_what_it_cannot_apply() {
    let shell = Shell::new();
    let write = |name, kind, records| write_member(&shell.dir.path().join(name), kind, records);
    write("deposed", MemberKind::Data, &[(1, "SET a 1"), (2, "SET b 1"), (3, "SET c 1"), (2, "SET d 1")]);
    shell.run("printf '#RAFT:ent' >> deposed/*/log.*");
    let output = shell.run("aikv restore deposed --data-dir data");
    assert!(output.contains("2 entries beyond") && output.contains("Restored 2 keys"), "{output}");
    shell.run("cp -r deposed damaged; sed -i 's/^b/x/' damaged/*/log.*");
    write("witness", MemberKind::Witness, &[(1, "SET a 1")]);
    write("newer", MemberKind::Data, &[(1, "REPLCONF GETACK aikv-new a b")]);
    write("trimmed", MemberKind::Data, &[(1, "CLUSTER TRIMSLOTS RANGES 1 0 0")]);
    for (name, reason) in [
        ("damaged", "is corrupt"),
        ("witness", "has no dataset"),
        ("newer", "aikv-new"),
        ("trimmed", "cannot be applied"),
    ] {
        shell.fails(&format!("aikv restore {name} --data-dir data"), reason);
    }
}
