//! Data files that the server did not write are loaded, reported or kept, but never overwritten.

use super::*;
use aikv_testkit::reference;

#[test]
fn foreign_rdb_is_loaded_if_aof_has_no_keys() {
    let backup = data_dir_with(MEMORY, "backup", 10);
    for args in [AIDB, MEMORY_WITH_AOF] {
        let dir = data_dir_with(args, "old", 0);
        copy_rdb(&backup, &dir);
        let mut server = ServerProcess::aikv(dir.path(), args);
        assert_contains(&server.log(), &format!("Loading RDB file {}/dump.rdb", dir.path().display()));
        assert_eq!(key_count(&server), 10);
        // The RDB file has been loaded into the new AOF. After a flush, a restart must not load that file
        // again.
        server.connect().inline("FLUSHDB");
        server.shut_down(b"NOSAVE");
        assert_eq!(keys_at_start(dir.path(), args), 0, "{args:?}");
    }
}

#[test]
fn foreign_rdb_beside_aof_with_keys_stops_startup_and_both_printed_commands_work() {
    let backup = data_dir_with(MEMORY, "backup", 10);
    for (choice, keys) in [("To use dump.rdb", 10), ("To use the AOF", 3)] {
        let dir = data_dir_with(AIDB, "old", 3);
        copy_rdb(&backup, &dir);
        let error = failure_of(dir.path(), AIDB);
        assert_contains(&error, "/dump.rdb, which this server did not write");
        assert_contains(&error, "appendonly.aof.manifest with 3 keys");
        let command = error.lines().skip_while(|line| !line.starts_with(choice)).nth(1).unwrap();
        shell(backup.path(), command);
        assert_eq!(keys_at_start(dir.path(), AIDB), keys, "{command}");
    }
}

#[test]
fn earlier_snapshot_of_same_server_is_foreign_but_copied_directory_is_not() {
    let (dir, copy) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut server = ServerProcess::aikv(dir.path(), AIDB);
    let mut client = server.connect();
    for prefix in ["first", "second"] {
        fill(&mut client, prefix, 2);
        client.inline("BGSAVE");
        wait_until("the save", || client.info("rdb_bgsave_in_progress") == "0");
        shell(dir.path(), &format!("cp dump.rdb {prefix}.rdb"));
    }
    server.kill();
    shell(dir.path(), &format!("cp -r . {}", copy.path().display()));
    assert_eq!(keys_at_start(copy.path(), AIDB), 4);
    assert!(kept_dirs(copy.path()).is_empty());
    shell(dir.path(), "mv first.rdb dump.rdb");
    assert_eq!((keys_at_start(dir.path(), AIDB), kept_keys(dir.path())), (4, 2));
}

#[test]
fn memory_engine_prefers_aof_but_names_and_keeps_foreign_rdb() {
    let (backup, dir) = (data_dir_with(MEMORY, "backup", 10), data_dir_with(MEMORY_WITH_AOF, "old", 3));
    copy_rdb(&backup, &dir);
    let mut server = ServerProcess::aikv(dir.path(), MEMORY_WITH_AOF);
    assert_eq!(key_count(&server), 3);
    assert_contains(&server.log(), "dump.rdb, which this server did not write");
    server.shut_down(b"SAVE");
    assert_eq!(kept_keys(dir.path()), 10);
}

#[test]
fn rdb_dropped_into_running_server_is_kept_by_every_kind_of_save() {
    let backup = data_dir_with(MEMORY, "backup", 10);
    for (args, command) in [(AIDB, "BGSAVE"), (MEMORY, "SAVE"), (MEMORY, "FLUSHALL")] {
        let dir = data_dir_with(args, "old", 3);
        let mut server = ServerProcess::aikv(dir.path(), args);
        copy_rdb(&backup, &dir);
        let mut client = server.connect();
        client.inline(command);
        wait_until("the save", || client.info("rdb_bgsave_in_progress") == "0");
        server.shut_down(b"SAVE");
        assert_eq!(kept_keys(dir.path()), 10, "{command}");
    }
}

#[test]
fn saves_keep_the_first_and_the_newest_rdb_of_each_name_and_each_one_that_a_start_declined() {
    let (dir, other) = (data_dir_with(MEMORY_WITH_AOF, "own", 20), TempDir::new().unwrap());
    let source = ServerProcess::aikv(other.path(), MEMORY);
    let drop_in = |keys: usize, name: &str| {
        fill(&mut source.connect(), "key", keys);
        assert_eq!(source.connect().inline("SAVE"), "+OK");
        fs::copy(other.path().join("dump.rdb"), dir.path().join(name)).unwrap();
    };
    for (declined, name) in [(1, "dump.rdb"), (5, "dump.rdb"), (9, "other.rdb")] {
        drop_in(declined, name);
        let server =
            ServerProcess::aikv(dir.path(), &["--appendonly", "yes", "--save", "", "--dbfilename", name]);
        assert_eq!(server.connect().inline("SAVE"), "+OK");
        for keys in declined + 1..declined + 4 {
            drop_in(keys, name);
            assert_eq!(server.connect().inline("SAVE"), "+OK");
        }
    }
    assert_eq!(kept_key_counts(dir.path()), [1, 2, 5, 8, 9, 10, 12]);
}

#[test]
fn aof_copied_over_running_server_is_kept_and_no_write_is_lost() {
    let backup = data_dir_with(AIDB, "backup", 10);
    let from = backup.path().display();
    // `cp` overwrites the open file, and `tar` replaces it.
    for script in [format!("cp -r {from}/appendonlydir ."), format!("tar -cC {from} appendonlydir | tar -x")]
    {
        let dir = data_dir_with(AIDB, "old", 3);
        let mut server = ServerProcess::aikv(dir.path(), AIDB);
        // Suspend the server during the copy. Otherwise it could detect a partial copy, and preserve the
        // files in two separate parts.
        server.signal(libc::SIGSTOP);
        shell(dir.path(), &script);
        server.signal(libc::SIGCONT);
        wait_for_aof(&mut server.connect());
        fill(&mut server.connect(), "new", 1);
        server.shut_down(b"SAVE");
        assert_eq!((keys_at_start(dir.path(), AIDB), kept_keys(dir.path())), (4, 10), "{script}");
    }
}

#[test]
fn aof_that_was_not_loaded_is_named_and_survives_enabling_the_aof() {
    let dir = data_dir_with(AIDB, "old", 3);
    fs::remove_file(dir.path().join("dump.rdb")).unwrap();
    let server = ServerProcess::aikv(dir.path(), MEMORY);
    assert_contains(&server.log(), "appendonly.aof.manifest, because appendonly is no");
    assert_eq!(server.connect().inline("CONFIG SET appendonly yes"), "+OK");
    wait_for_aof(&mut server.connect());
    assert_eq!(kept_keys(dir.path()), 3);
}

#[test]
fn aof_files_that_the_manifest_does_not_list_are_kept() {
    let dir = data_dir_with(AIDB, "old", 3);
    let name = "appendonlydir/appendonly.aof.7.incr.aof";
    fs::write(dir.path().join(name), "data").unwrap();
    assert_eq!(keys_at_start(dir.path(), AIDB), 3);
    assert_eq!(fs::read(kept_dirs(dir.path())[0].join(name)).unwrap(), b"data");
}

#[test]
fn servers_that_share_a_directory_keep_separate_rdb_files() {
    let dir = data_dir_with(MEMORY, "first", 3);
    let mut first = ServerProcess::aikv(dir.path(), MEMORY);
    let mut second = ServerProcess::aikv(dir.path(), MEMORY);
    assert_eq!(key_count(&second), 0);
    fill(&mut second.connect(), "second", 5);
    second.shut_down(b"SAVE");
    assert_contains(&failure_of(dir.path(), AIDB), "--data-dir");
    first.kill();
    // The order in which the servers start does not matter.
    let second = ServerProcess::aikv(dir.path(), &["--port", &second.port.to_string()]);
    assert_eq!((key_count(&second), keys_at_start(dir.path(), MEMORY)), (5, 3));
}

#[test]
fn memory_engine_stays_out_of_locked_directory() {
    let dir = TempDir::new().unwrap();
    let _first = ServerProcess::aikv(dir.path(), AIDB);
    assert_contains(&failure_of(dir.path(), MEMORY), "--data-dir");
}

#[test]
fn aof_without_manifest_yet_is_locked_against_other_servers() {
    let dir = TempDir::new().unwrap();
    let first = ServerProcess::aikv(dir.path(), &["--save", "", "--rdb-key-save-delay", "100000000"]);
    let second = ServerProcess::aikv(dir.path(), &["--dbfilename", "second.rdb"]);
    fill(&mut first.connect(), "first", 1);
    assert_eq!(first.connect().inline("CONFIG SET appendonly yes"), "+OK");
    assert!(second.connect().inline("CONFIG SET appendonly yes").starts_with("-ERR"));
    assert_contains(&failure_of(dir.path(), MEMORY_WITH_AOF), "in use by a running server");
}

#[test]
fn aof_extracted_over_the_temporary_aof_of_a_backup_is_kept() {
    let (backup, dir) = (data_dir_with(AIDB, "backup", 10), TempDir::new().unwrap());
    let mut server = ServerProcess::aikv(dir.path(), MEMORY);
    let mut client = server.connect();
    assert_eq!(client.inline("BACKUP START"), "+OK");
    wait_for_aof(&mut client);
    server.kill();
    shell(dir.path(), &format!("cp -r {}/appendonlydir .", backup.path().display()));
    drop(ServerProcess::aikv(dir.path(), MEMORY_WITH_AOF));
    assert_eq!(kept_keys(dir.path()), 10);
}

#[test]
fn cluster_node_replaces_its_own_rdb_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let (port, cluster_port) = (free_port().to_string(), free_port().to_string());
    let args = ["--cluster-enabled", "yes", "--port", &port, "--cluster-port", &cluster_port];
    for _ in 0..2 {
        let node = ServerProcess::aikv(dir.path(), &args);
        wait_until("the save", || node.connect().inline("SAVE") == "+OK");
        wait_until("the reset", || node.connect().inline("CLUSTER RESET") == "+OK");
    }
    assert!(kept_dirs(dir.path()).is_empty());
}

/// Starts AiKv in directories in which `program` has left both an AOF and an RDB file.
fn take_over_directory_of(program: &str) {
    let run_other = |dir: &Path, args: &[&str], commands: &[&str]| {
        let mut server = ServerProcess::program(program, dir, args);
        for command in commands {
            assert!(!server.connect().inline(command).starts_with('-'));
        }
        server.kill();
        // The other program may be AiKv, and only this file would reveal that.
        shell(dir, "rm -f appendonlydir/*.rdb-files");
    };
    let with_aof = ["--appendonly", "yes", "--appendfsync", "always"];
    let run_other_with_aof = |last_command| {
        let dir = TempDir::new().unwrap();
        run_other(dir.path(), &with_aof, &["MSET a 1 b 2", "SAVE", last_command]);
        dir
    };
    let dir = run_other_with_aof("SAVE");
    assert_eq!(keys_in_backup(dir.path()), 2);
    assert_eq!([keys_at_start(dir.path(), AIDB), keys_at_start(dir.path(), AIDB)], [2; 2]);
    assert_eq!(kept_keys(dir.path()), 2);
    for (last_command, keys) in [("FLUSHDB", 0), ("SET c 3", 3)] {
        let dir = run_other_with_aof(last_command);
        assert_contains(&failure_of(dir.path(), &[]), "two datasets");
        assert_eq!([MEMORY_WITH_AOF, AIDB].map(|args| keys_at_start(dir.path(), args)), [keys; 2]);
        assert_eq!(kept_keys(dir.path()), 2);
    }
    for change in ["INCR a", "DEL a"] {
        let dir = TempDir::new().unwrap();
        run_other(dir.path(), &with_aof, &["MSET a 1 b 2", "SAVE"]);
        run_other(dir.path(), &[], &[change, "SAVE"]);
        // A copy of the directory can give the outdated AOF the later time.
        shell(dir.path(), "touch -t 202001010000 dump.rdb");
        assert_contains(&failure_of(dir.path(), &["restore", "."]), "two datasets");
        assert_contains(&failure_of(dir.path(), AIDB), "two datasets");
        assert_contains(
            &run_aikv(dir.path(), &["restore", ".", "--appendonly", "yes"]).text,
            "Restored 2 keys",
        );
    }
}

#[test]
fn aof_of_another_server_is_loaded_unless_its_rdb_has_newer_data() {
    take_over_directory_of(AIKV);
}

#[test]
#[ignore = "needs redis-7, redis-8, valkey"]
fn aof_of_redis_or_valkey_is_loaded_unless_its_rdb_has_newer_data() {
    for name in &["redis-7", "redis-8", "valkey"] {
        take_over_directory_of(&reference(name));
    }
}

/// The files are made by hand. Each has the signature of its server, and the first bytes of the feature.
#[test]
fn features_of_other_servers_are_named_and_not_called_corrupt() {
    let files: [(&[u8], &str); 7] = [
        (b"VALKEY081\xf2*1", "run SAVE"),
        (b"REDIS0018\x63\x01k", "type 99 of RDB version 18"),
        (b"REDIS0017\x21\x01k\x80\x40\0\0\0\x08\0\0\0\0\0\0\0\0", "a compressed bitmap"),
        (b"VALKEY081\x17\x01p", "a path hash"),
        (b"VCS\x01\x09\x00\x01\x04\x22", "rdbcompression yes"),
        (b"REDIS0009\xfa\x13keydb-subexpire-key\x01f", "EXPIREMEMBER"),
        (b"REDIS0009\xfa\x06df-ver\x011\x1e\x01k", "type 30 of Dragonfly"),
    ];
    for (head, feature) in files {
        let contents = [head, b"\xff", &[0; 8]].concat();
        for (name, args) in [("dump.rdb", MEMORY), ("appendonly.aof", MEMORY_WITH_AOF)] {
            let dir = TempDir::new().unwrap();
            fs::write(dir.path().join(name), &contents).unwrap();
            let check = if name == "dump.rdb" { "rdb" } else { "aof" };
            let report = run(Command::new(AIKV).current_dir(dir.path()).args(["check", check, name])).text;
            for text in [report, failure_of(dir.path(), args)] {
                assert_contains(&text, feature);
                assert!(!text.to_lowercase().contains("corrupt"), "{text}");
            }
        }
    }
}
