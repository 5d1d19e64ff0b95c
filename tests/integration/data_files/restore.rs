//! `aikv restore`.

use super::*;

#[test]
fn every_backup_format_is_restored_and_previous_data_is_kept() {
    let source = data_dir_with(AIDB, "backup", 10);
    let mut server = ServerProcess::aikv(source.path(), AIDB);
    let mut client = server.connect();
    fill(&mut client, "newer", 1);
    client.inline("BACKUP START");
    wait_until("the backup to be sealed", || client.inline("BACKUP SEAL") == "+OK");
    fill(&mut client, "newest", 1);
    server.shut_down(b"NOSAVE");
    let backups = TempDir::new().unwrap();
    let from = source.path().display();
    shell(
        backups.path(),
        &format!(
            "cp -a {from} top; cp top/dump.rdb a.rdb; gzip -c a.rdb > a.gz; tar -cf flat.tar -C top .
             tar -czf top.tgz top; tar -czf rdb.tgz a.rdb; tar -czf sealed.tgz -C top/backupdir .
             cat top/appendonlydir/*.base.rdb top/appendonlydir/*.incr.aof > single.aof"
        ),
    );
    let cases = [
        ("a.rdb", 10),
        ("a.gz", 10),
        ("rdb.tgz", 10),
        ("sealed.tgz", 11),
        ("top/backupdir", 11),
        ("flat.tar", 12),
        ("top.tgz", 12),
        ("single.aof", 12),
    ];
    for (name, keys) in cases {
        assert_eq!(keys_in_backup(&backups.path().join(name)), keys, "{name}");
    }

    let dir = data_dir_with(AIDB, "old", 3);
    fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    let exit = run_aikv(backups.path(), &["restore", "top.tgz", "--data-dir", dir.path().to_str().unwrap()]);
    assert_contains(&exit.text, "Restored 12 keys");
    assert_eq!((keys_at_start(dir.path(), AIDB), kept_keys(dir.path())), (12, 3));
    assert!(dir.path().join("notes.txt").exists());
    shell(backups.path(), exit.text.lines().find(|line| line.contains("aikv restore")).unwrap());
    assert_eq!(keys_at_start(dir.path(), AIDB), 3, "the printed command must undo the restore");
}

#[test]
fn sealed_backup_that_was_cut_between_commands_needs_an_option() {
    let dir = data_dir_with(AIDB, "base", 3);
    let server = ServerProcess::aikv(dir.path(), AIDB);
    let mut client = server.connect();
    client.inline("BACKUP START");
    wait_until("the base file", || format!("{:?}", client.line("BACKUP STATUS")).contains("incrementing"));
    fill(&mut client, "incr", 2);
    assert_eq!(client.inline("BACKUP SEAL"), "+OK");
    shell(dir.path(), "cp -r backupdir cut; truncate -s 0 cut/*.incr.aof");
    let args = ["restore", "cut", "--data-dir", "scratch", "--aof-load-truncated", "yes"];
    assert_contains(&failure_of(dir.path(), &args[..4]), "since it was sealed");
    assert_contains(&run_aikv(dir.path(), &args).text, "Restored 3 keys");
}

#[test]
fn invalid_backup_changes_nothing() {
    let (backups, dir) = (data_dir_with(AIDB, "backup", 200), data_dir_with(AIDB, "old", 3));
    shell(
        backups.path(),
        "head -c 500 dump.rdb > cut.rdb; touch empty.rdb; echo text > text; tar -czf text.tgz text
         tar -czf good.tgz appendonlydir; head -c -6 good.tgz > cut.tgz
         tar -cf no-base.tar --exclude '*.base.rdb' appendonlydir
         tar -cf no-manifest.tar --exclude '*.manifest' appendonlydir dump.rdb
         tar -cf all.tar dump.rdb appendonlydir
         head -c $((($(stat -c %s dump.rdb) + 1023) / 512 * 512)) all.tar > cut.tar
         cp -r appendonlydir other; tar -cf two.tar appendonlydir other
         sed -i s/backup:7/backup:x/ other/*.incr.aof; tar -cf flipped.tar other
         cp -r appendonlydir torn; truncate -s -50 torn/*.incr.aof
         mkdir fake; printf '*1\\r\\n$8\\r\\nFLUSHALL\\r\\n' > fake/dump.rdb
         cat dump.rdb fake/dump.rdb > tail
         cp -r appendonlydir base-tail; cp tail base-tail/*.base.rdb",
    );
    let list = || shell(dir.path(), "find . -type f | sort | xargs cksum; ls -a");
    let before = list();
    let cases = [
        ("missing", "No such file"),
        ("cut.rdb", "Corrupted data file cut.rdb"),
        ("empty.rdb", "not an RDB file"),
        ("text.tgz", "no RDB file and no AOF"),
        ("cut.tgz", "unchanged"),
        ("cut.tar", "the archive is truncated"),
        ("no-base.tar", "appendonly.aof.1.base.rdb: No such file"),
        ("no-manifest.tar", "manifest of the AOF file"),
        ("torn", "Unexpected end of file"),
        ("tail", "not named like an AOF"),
        ("fake", "not named like an AOF"),
        ("base-tail", "not named like an AOF"),
        ("two.tar", "several datasets"),
        ("flipped.tar", "Corrupted data file appendonly.aof.1.incr.aof"),
        ("appendonlydir/appendonly.aof.1.base.rdb", "only one part"),
    ];
    for (name, error) in cases {
        let path = backups.path().join(name);
        assert_contains(&failure_of(dir.path(), &["restore", path.to_str().unwrap()]), error);
        assert_eq!(list(), before, "{name}");
    }
}

#[test]
fn restore_is_rejected_while_a_server_runs_and_on_a_cluster_node() {
    let dir = data_dir_with(MEMORY, "old", 3);
    for args in [MEMORY, AIDB] {
        let _server = ServerProcess::aikv(dir.path(), args);
        assert_contains(&failure_of(dir.path(), &["restore", "dump.rdb"]), "stop it first");
    }
    let args = ["restore", "dump.rdb", "--cluster-enabled", "yes"];
    assert_contains(&failure_of(dir.path(), &args), "cluster node");
    assert!(kept_dirs(dir.path()).is_empty());
}

#[test]
fn restore_is_rejected_in_the_directory_of_a_stopped_node() {
    let (backup, dir) = (data_dir_with(MEMORY, "backup", 3), TempDir::new().unwrap());
    let mut node = ServerProcess::aikv(dir.path(), &["--cluster-enabled", "yes", "--save", ""]);
    node.connect().line("CLUSTER ADDSLOTSRANGE 0 16383");
    node.shut_down(b"NOSAVE");
    let args = ["restore", backup.path().to_str().unwrap(), "--data-dir", "."];
    assert_contains(&failure_of(dir.path(), &args), "Use aikv restore --to");
    // A server that became a node at run time has its port in the name.
    fs::rename(dir.path().join("cluster"), dir.path().join("cluster-1")).unwrap();
    assert_contains(&run(Command::new(AIKV).current_dir(&dir).args(args)).text, "pass its --port");
    assert!(!dir.path().join("dump.rdb").exists());
    assert_contains(&run_aikv(dir.path(), &args).text, "Restored 3 keys");
}

#[test]
fn aof_that_lost_its_manifest_is_restored_from_its_base_file() {
    let dir = data_dir_with(AIDB, "key", 3);
    shell(dir.path(), "rm dump.rdb appendonlydir/*.manifest");
    let base = dir.path().join("appendonlydir/appendonly.aof.1.base.rdb");
    assert_eq!(keys_in_backup(&base), 3);
    shell(dir.path(), "rm appendonlydir/*.incr.aof");
    assert_contains(
        &failure_of(dir.path(), &["restore", base.to_str().unwrap(), "--dir", "."]),
        "only one part",
    );
}

#[test]
fn misplaced_data_is_named_at_startup_and_the_printed_command_loads_it() {
    let source = data_dir_with(AIDB, "backup", 10);
    // Each script runs in the parent of `data`, and `data/own` stands for the server's data directory. The
    // number after a script is how many keys the server already has.
    let cases = [
        ("cp -r $FROM/appendonlydir $FROM/dump.rdb .", 0),
        ("cp $FROM/dump.rdb .", 3),
        ("cp -r $FROM/appendonlydir data", 3),
        ("cp $FROM/appendonlydir/* data/own", 0),
        ("cp -r $FROM/appendonlydir data/own/earlier-name", 3),
        ("cp $FROM/dump.rdb data/own/backup.rdb", 0),
        ("mkdir -p data/own/var/lib; cp -r $FROM data/own/var/lib/aikv", 0),
        ("mkdir etc/data; cp -r $FROM etc/data/own", 0),
    ];
    for (script, own_keys) in cases {
        let (dir, port) = (TempDir::new().unwrap(), free_port().to_string());
        shell(dir.path(), "mkdir etc; echo 'dir ./data/{port}' > etc/a.conf");
        let args = ["--config", "etc/a.conf", "--bind", "127.0.0.1", "--engine", "aidb", "--port", &port];
        let start = || ServerProcess::start(AIKV, dir.path(), &args, aikv_testkit::Readiness::Serving);
        let mut server = start();
        fill(&mut server.connect(), "own", own_keys);
        server.shut_down(b"SAVE");
        let script = script.replace("own", &port).replace("$FROM", source.path().to_str().unwrap());
        shell(dir.path(), &script);
        let mut server = start();
        assert_eq!(key_count(&server), own_keys as i64, "{script}");
        server.shut_down(b"SAVE");
        shell(dir.path(), &printed_command(&server.log()));
        assert_eq!(key_count(&start()), 10, "{script}");
    }
}

#[test]
fn latest_snapshot_is_kept_if_all_its_keys_were_deleted() {
    let dir = data_dir_with(AIDB, "key", 3);
    let mut server = ServerProcess::aikv(dir.path(), AIDB);
    server.connect().inline("FLUSHDB");
    server.shut_down(b"NOSAVE");
    for _ in 0..2 {
        server = ServerProcess::aikv(dir.path(), AIDB);
        assert_eq!(key_count(&server), 0);
        server.shut_down(b"SAVE");
    }
    assert_eq!(kept_keys(dir.path()), 3);
    shell(dir.path(), &printed_command(&server.log()));
    assert_eq!(keys_at_start(dir.path(), AIDB), 3);
}

#[test]
fn definitions_in_an_aof_without_keys_do_not_hide_the_snapshot() {
    let dir = data_dir_with(AIDB, "key", 3);
    let mut server = ServerProcess::aikv(dir.path(), AIDB);
    let library = b"#!lua name=a\nredis.register_function('a', function() end)";
    server.connect().call(&[b"FUNCTION", b"LOAD", library]);
    for line in ["FT.DICTADD words a", "SAVE", "FLUSHDB", "FT.CREATE i SCHEMA t TEXT"] {
        server.connect().inline(line);
    }
    server.shut_down(b"NOSAVE");
    assert_eq!(keys_in_backup(dir.path()), 3);
    ServerProcess::aikv(dir.path(), AIDB).shut_down(b"SAVE");
    assert_eq!(kept_keys(dir.path()), 3);
    shell(dir.path(), "cp kept-*/dump.rdb .");
    assert_eq!(keys_at_start(dir.path(), AIDB), 3);
}

#[test]
fn aof_is_not_restored_silently_if_a_later_run_has_saved_other_data() {
    let dir = data_dir_with(AIDB, "old", 3);
    let mut server = ServerProcess::aikv(dir.path(), MEMORY);
    fill(&mut server.connect(), "newer", 2);
    server.shut_down(b"SAVE");
    let error = failure_of(dir.path(), &["restore", ".", "--dir", "scratch"]);
    for (name, keys) in [("dump.rdb", 5), ("appendonlydir/appendonly.aof.manifest", 3)] {
        assert_contains(&error, name);
        assert_eq!(keys_in_backup(&dir.path().join(name)), keys);
    }
}

#[test]
fn kept_aof_still_supersedes_its_own_snapshot() {
    let (dir, backup) = (data_dir_with(AIDB, "saved", 3), data_dir_with(MEMORY, "backup", 10));
    let mut server = ServerProcess::aikv(dir.path(), AIDB);
    fill(&mut server.connect(), "newer", 1);
    server.shut_down(b"NOSAVE");
    // A background save can finish after the last write.
    shell(dir.path(), "touch -t 202001010000 appendonlydir/*");
    assert!(run_aikv(dir.path(), &["restore", backup.path().to_str().unwrap()]).is_success);
    assert_eq!(kept_keys(dir.path()), 4);
}

#[test]
fn snapshot_without_keys_is_neither_restored_nor_suggested_instead_of_an_aof() {
    let (dir, empty) = (data_dir_with(AIDB, "key", 3), data_dir_with(MEMORY, "none", 0));
    fs::copy(empty.path().join("dump.rdb"), dir.path().join("dump.rdb")).unwrap();
    assert_eq!(keys_in_backup(dir.path()), 3);
    for text in [
        failure_of(dir.path(), AIDB),
        failure_of(dir.path(), &["--engine", "memory"]),
        ServerProcess::aikv(dir.path(), MEMORY_WITH_AOF).log(),
    ] {
        assert!(text.contains("dump.rdb, which has no keys") && !text.contains("aikv restore"), "{text}");
    }
}

#[test]
fn empty_server_suggests_its_newest_backup_with_keys_first() {
    let (dir, source) = (TempDir::new().unwrap(), data_dir_with(MEMORY, "key", 1));
    let copy = format!("cp {}/dump.rdb $n.rdb; touch -t 20${{n}}01010000 $n.rdb", source.path().display());
    shell(dir.path(), &format!("for n in $(seq 10 17) 25 $(seq 18 24); do {copy}; done"));
    let empty = data_dir_with(MEMORY, "none", 0);
    shell(dir.path(), &format!("cp {}/dump.rdb empty.rdb", empty.path().display()));
    shell(dir.path(), "mkdir kept-1; cp empty.rdb kept-1/dump.rdb");
    let command = printed_command(&ServerProcess::aikv(dir.path(), MEMORY).log());
    assert!(command.contains("/25.rdb"), "{command}");
}
