//! The options that locate the data, the startup log, and failures that must not lose acknowledged writes.

use super::*;
use aikv_testkit::Readiness;

const PROTECTED: &[&str] = &["--enable-protected-configs", "yes"];

#[test]
fn port_placeholder_survives_config_rewrite_while_it_finds_the_data() {
    for (name, text) in [("a.toml", "[storage]\ndata_dir = \"./a/{port}\"\n"), ("a.conf", "dir ./a/{port}\n")]
    {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join(name), text).unwrap();
        let args = ["--config", name, "--bind", "127.0.0.1"];
        let mut server = ServerProcess::start(AIKV, dir.path(), &args, Readiness::Serving);
        let mut client = server.connect();
        fill(&mut client, "key", 3);
        assert_eq!([client.inline("SAVE"), client.inline("CONFIG REWRITE")], ["+OK", "+OK"]);
        assert!(dir.path().join(format!("a/{}/dump.rdb", server.port)).is_file());
        assert_contains(&fs::read_to_string(dir.path().join(name)).unwrap(), text);
        // After a port change, `{port}` would expand to an empty directory, so CONFIG REWRITE must not keep
        // the placeholder.
        assert_eq!(client.inline(&format!("CONFIG SET port {}", free_port())), "+OK");
        assert_eq!(client.inline("CONFIG REWRITE"), "+OK");
        server.kill();
        assert_eq!(key_count(&ServerProcess::start(AIKV, dir.path(), &args, Readiness::Serving)), 3);
    }
}

#[test]
fn relative_data_dir_option_is_not_nested_in_port_directory() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("config.toml"), "[storage]\ndata_dir = \"./data/{port}\"\n").unwrap();
    let args = ["--bind", "127.0.0.1", "--data-dir", "other"];
    ServerProcess::start(AIKV, dir.path(), &args, Readiness::Serving).shut_down(b"SAVE");
    assert!(dir.path().join("other/dump.rdb").is_file());
}

#[test]
fn options_that_would_prevent_a_save_or_start_are_rejected() {
    let dir = TempDir::new().unwrap();
    let long = "x".repeat(250);
    let cases: [(&[&str], &str); 8] = [
        (&["--engine", "aidb", "--appendonly", "no"], "cannot be disabled with engine aidb"),
        (&["--dbfilename", ""], "dbfilename can't be empty"),
        (&["--backupdirname", "a/b"], "backupdirname can't be a path"),
        (&["--appendfilename", &long], "longer than"),
        (&["--appenddirname", ".."], "can't be '.' or '..'"),
        (&["--appendfilename", "dump.rdb"], "dbfilename and appendfilename"),
        (&["--pidfile", "./dump.rdb"], "dbfilename and pidfile"),
        (&["--dir", "/proc"], "data_dir /proc"),
    ];
    for (args, error) in cases {
        assert_contains(&failure_of(dir.path(), args), error);
    }
    fs::create_dir(dir.path().join("directory")).unwrap();
    let server = ServerProcess::aikv(dir.path(), PROTECTED);
    let mut client = server.connect();
    let names = ["''", ".", "appendonlydir", "aikv.lock", "temp-1.rdb", "directory", "server.log", &long];
    let changes = names.map(|name| format!("dbfilename {name}"));
    for change in changes.iter().map(String::as_str).chain(["dir /proc", "backupdirname appendonlydir"]) {
        assert!(client.inline(&format!("CONFIG SET {change}")).starts_with("-ERR"), "{change}");
    }
    assert_eq!(client.inline("SAVE"), "+OK");
    assert!(dir.path().join("dump.rdb").is_file());
}

#[test]
fn config_set_dir_needs_aof_off_and_saves_to_the_new_directory() {
    let (dir, new) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let server = ServerProcess::aikv(dir.path(), &[MEMORY_WITH_AOF, PROTECTED].concat());
    let mut client = server.connect();
    fill(&mut client, "key", 3);
    let change = format!("CONFIG SET dir {}", new.path().display());
    assert_contains(&client.inline(&change), "Set appendonly to no first");
    assert_eq!([client.inline("CONFIG SET appendonly no"), client.inline(&change)], ["+OK", "+OK"]);
    wait_until("the save", || new.path().join("dump.rdb").exists());
    assert_eq!(keys_in_backup(new.path()), 3);
}

#[test]
fn startup_log_names_loaded_files_and_states_durability() {
    let dir = data_dir_with(AIDB, "key", 1);
    let cases: [(&[&str], &[&str]); 3] = [
        (AIDB, &["1.base.rdb (", "1.incr.aof (", "and a power cut loses about 2 seconds"]),
        (
            MEMORY,
            &["Loading RDB file", "Durability: a kill or a power cut loses all writes since the last snap"],
        ),
        (&["--save", "", "--appendonly", "no"], &["loses all writes since the last SAVE"]),
    ];
    for (args, lines) in cases {
        fs::remove_file(dir.path().join(aikv_testkit::LOG_FILE)).unwrap();
        let log = ServerProcess::aikv(dir.path(), args).log();
        for line in lines {
            assert_contains(&log, line);
        }
    }
}

#[test]
fn deleted_or_moved_data_dir_is_recreated_with_all_data() {
    for (args, script) in [(AIDB, "rm -r data"), (AIDB, "mv data moved"), (MEMORY, "rm -r data")] {
        let dir = TempDir::new().unwrap();
        let all = [args, &["--bind", "127.0.0.1", "--dir", "data"]].concat();
        let mut server = ServerProcess::start(AIKV, dir.path(), &all, Readiness::Serving);
        let mut client = server.connect();
        fill(&mut client, "key", 3);
        shell(dir.path(), script);
        if args == AIDB {
            wait_for_aof(&mut client);
        } else {
            assert_eq!(client.inline("SAVE"), "+OK");
        }
        server.kill();
        assert_eq!(keys_at_start(&dir.path().join("data"), args), 3, "{script}");
    }
}

#[test]
fn deleted_base_file_loses_no_data() {
    for shuts_down in [false, true] {
        let dir = data_dir_with(AIDB, "key", 3);
        let mut server = ServerProcess::aikv(dir.path(), AIDB);
        let mut client = server.connect();
        shell(dir.path(), "rm appendonlydir/*.base.rdb");
        if shuts_down {
            assert!(client.try_inline("SHUTDOWN").is_err());
            server.wait_for_exit();
        } else {
            wait_for_aof(&mut client);
            server.kill();
        }
        assert_eq!(keys_at_start(dir.path(), AIDB), 3);
    }
}

#[test]
fn restart_after_failed_fsync_rewrites_the_aof() {
    let dir = TempDir::new().unwrap();
    let mut server = ServerProcess::aikv(dir.path(), AIDB);
    let mut client = server.connect();
    client.inline("DEBUG DISK-FAULT SYNC EIO");
    fill(&mut client, "key", 1);
    wait_until("the failure", || client.try_inline("PING").map_or(true, |reply| reply != "+PONG"));
    server.kill();
    let mut server = ServerProcess::aikv(dir.path(), AIDB);
    assert_eq!((key_count(&server), server.connect().info("aof_rewrites")), (1, "1".to_owned()));
    server.kill();
    assert_eq!(ServerProcess::aikv(dir.path(), AIDB).connect().info("aof_rewrites"), "0");
}

#[test]
fn emptied_base_file_stops_startup() {
    for (preamble, format) in [("yes", "rdb"), ("no", "aof")] {
        let dir = data_dir_with(&["--engine", "aidb", "--aof-use-rdb-preamble", preamble], "key", 1);
        fs::write(dir.path().join(format!("appendonlydir/appendonly.aof.1.base.{format}")), "").unwrap();
        assert_contains(&failure_of(dir.path(), AIDB), "the AOF base file is empty");
    }
}

#[test]
fn empty_base_file_from_redis_starts_repeatedly() {
    let dir = TempDir::new().unwrap();
    let manifest = "echo file a.1.base.aof seq 1 type b > appendonly.aof.manifest";
    shell(dir.path(), &format!("mkdir appendonlydir; cd appendonlydir; touch a.1.base.aof; {manifest}"));
    assert_eq!([keys_at_start(dir.path(), AIDB), keys_at_start(dir.path(), AIDB)], [0, 0]);
}

#[test]
fn truncated_earlier_file_does_not_suggest_aof_load_truncated() {
    let dir = data_dir_with(&["--engine", "aidb", "--aof-use-rdb-preamble", "no"], "key", 1);
    shell(dir.path(), "printf '*2\\r\\n' >> appendonlydir/appendonly.aof.1.base.aof");
    let error = failure_of(dir.path(), AIDB);
    assert!(error.contains("is not the last file") && !error.contains("aof-load-truncated"), "{error}");
}

/// Starts a replica with its own old keys, and waits for a full resync of `primary`.
fn resynced_replica(dir: &Path, primary: &ServerProcess, args: &[&str]) -> ServerProcess {
    let replica = ServerProcess::aikv(dir, &[AIDB, &["--appendfsync", "always"], args].concat());
    let mut client = replica.connect();
    fill(&mut client, "old", 1);
    client.inline(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
    wait_until("the full resync", || client.info("master_link_status") == "up");
    replica
}

#[test]
fn replica_killed_before_its_aof_rewrite_has_all_acknowledged_data() {
    let dir = TempDir::new().unwrap();
    let primary = ServerProcess::aikv(dir.path(), &["--repl-diskless-sync-delay", "0"]);
    fill(&mut primary.connect(), "key", 10);

    let dir = TempDir::new().unwrap();
    resynced_replica(dir.path(), &primary, &["--rdb-key-save-delay", "100000000"]).kill();
    forget_role(dir.path());
    assert_eq!(keys_at_start(dir.path(), AIDB), 10, "the restart must load the received RDB file");

    for mode in ["disabled", "swapdb"] {
        let dir = TempDir::new().unwrap();
        let args = ["--rdb-key-save-delay", "50000", "--repl-diskless-load", mode];
        let mut replica = resynced_replica(dir.path(), &primary, &args);
        // Promote the replica in a transaction, as Sentinel does. There, the command cannot wait for the AOF
        // rewrite.
        let mut client = replica.connect();
        client.assert_reply(b"MULTI\r\nREPLICAOF NO ONE\r\nEXEC\r\n", "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n");
        fill(&mut client, "new", 2);
        replica.kill();
        assert_eq!(keys_at_start(dir.path(), AIDB), 12, "{mode}");
    }

    let dir = TempDir::new().unwrap();
    let mut replica = resynced_replica(dir.path(), &primary, &["--replica-read-only", "no"]);
    let mut client = replica.connect();
    wait_for_aof(&mut client);
    fill(&mut client, "local", 1);
    client.inline("CONFIG SET rdb-key-save-delay 20000");
    assert_eq!(client.inline("REPLICAOF NO ONE"), "+OK");
    replica.kill();
    assert_eq!(keys_at_start(dir.path(), AIDB), 11, "the promotion must persist local writes");
    assert_eq!(kept_keys(dir.path()), 1, "only the key from before the full resync is kept");
}

#[test]
fn corrupt_aof_tail_within_the_limit_is_kept_and_none_of_it_is_executed() {
    let dir = data_dir_with(MEMORY_WITH_AOF, "key", 1000);
    let path = dir.path().join("appendonlydir/appendonly.aof.1.incr.aof");
    let mut damaged = fs::read(&path).unwrap();
    // The damaged command is still valid, so only the next checksum reveals the damage.
    let at = damaged.windows(7).position(|bytes| bytes == b"key:900").unwrap();
    damaged[at] = b'X';
    fs::write(&path, &damaged).unwrap();
    let with_limit = |bytes| {
        let step = ["--loading-process-events-interval-bytes", "1024"];
        [MEMORY_WITH_AOF, &step, &["--aof-load-corrupt-tail-max-size", bytes]].concat()
    };
    assert_contains(&failure_of(dir.path(), &with_limit("100")), "more than aof-load-corrupt-tail-max-size");
    assert!(fs::read(&path).unwrap() == damaged && kept_dirs(dir.path()).is_empty());

    let mut server = ServerProcess::aikv(dir.path(), &with_limit("20kb"));
    let (count, kept) = (key_count(&server), fs::read(&kept_dirs(dir.path())[0]).unwrap());
    assert!((700..=900).contains(&count), "{count}");
    assert_eq!(server.connect().line("EXISTS Xey:900"), Reply::Int(0));
    let (head, tail) = damaged.split_at(damaged.len() - kept.len());
    assert!(fs::read(&path).unwrap().starts_with(head) && kept == tail);
    fill(&mut server.connect(), "later", 200);
    server.shut_down(b"NOSAVE");
    assert_eq!(keys_at_start(dir.path(), MEMORY_WITH_AOF), count + 200);
}

#[test]
fn repair_of_garbage_keeps_the_writes_after_the_last_checksum() {
    let dir = data_dir_with(MEMORY_WITH_AOF, "checked", 3);
    let unchecked = ["--appendfsync", "always", "--aof-checksum", "no"];
    let mut server = ServerProcess::aikv(dir.path(), &[MEMORY_WITH_AOF, &unchecked].concat());
    fill(&mut server.connect(), "unchecked", 10);
    server.kill();
    let open_transaction = r"*1\r\n$5\r\nMULTI\r\n*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n";
    let damage =
        format!("printf '{open_transaction}garbage\\r\\n' >> appendonlydir/appendonly.aof.1.incr.aof");
    shell(dir.path(), &damage);
    let limit = ["--aof-load-corrupt-tail-max-size", "1mb", "--aof-load-truncated", "no"];
    assert_eq!(keys_at_start(dir.path(), &[MEMORY_WITH_AOF, &limit].concat()), 13);
    shell(dir.path(), &format!("{damage}; echo y | {AIKV} check aof --fix appendonlydir"));
    assert_eq!(keys_at_start(dir.path(), MEMORY_WITH_AOF), 13);
}
