//! The record of the AOF's use decides between the AOF and a foreign RDB file.

use super::*;

/// Starts a server without save points, and runs `commands`.
fn server_after(dir: &TempDir, args: &[&str], commands: &[&str]) -> ServerProcess {
    let server =
        ServerProcess::aikv(dir.path(), &[args, &["--save", "", "--appendfsync", "always"]].concat());
    let mut client = server.connect();
    for command in commands {
        assert!(!client.inline(command).starts_with('-'), "{command}");
        if ["BGREWRITEAOF", "CONFIG SET appendonly yes"].contains(command) {
            wait_for_aof(&mut client);
        }
    }
    server
}

/// Writes a dump with one key, and without the aux field of AiKv.
fn write_redis_rdb(dir: &TempDir) {
    fs::write(dir.path().join("dump.rdb"), b"REDIS0009\xfe\x00\x00\x01k\x01v\xff\0\0\0\0\0\0\0\0").unwrap();
}

#[test]
fn dump_that_is_copied_in_after_a_kill_needs_the_printed_command() {
    let backup = data_dir_with(MEMORY, "backup", 10);
    for args in [AIDB, MEMORY_WITH_AOF] {
        let dir = TempDir::new().unwrap();
        server_after(&dir, MEMORY, &["CONFIG SET appendonly yes", "MSET a 1 b 2"]).kill();
        copy_rdb(&backup, &dir);
        assert_eq!((keys_in_backup(dir.path()), keys_at_start(dir.path(), args)), (2, 2), "{args:?}");
        let mut server = ServerProcess::aikv(dir.path(), args);
        server.shut_down(b"SAVE");
        assert_eq!(kept_keys(dir.path()), 10);
        shell(dir.path(), &printed_command(&server.log()));
        assert_eq!(keys_at_start(dir.path(), args), 10, "{args:?}");
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn download_over_the_dump_does_not_prevent_a_start_even_if_it_was_cut_short() {
    let dir = TempDir::new().unwrap();
    let mut server = server_after(&dir, AIDB, &["CONFIG SET repl-diskless-sync-delay 0", "SET a 1"]);
    shell(dir.path(), &format!("redis-cli -p {0} --rdb dump.rdb; redis-cli -p {0} SET b 2", server.port));
    server.kill();
    assert_eq!(keys_at_start(dir.path(), AIDB), 2);
    shell(dir.path(), "truncate -s 80 dump.rdb");
    assert_eq!(keys_at_start(dir.path(), AIDB), 2);
}

#[test]
fn dump_does_not_refill_a_drained_aof_unless_it_is_restored() {
    let backup = data_dir_with(MEMORY, "job", 10);
    for last_command in ["PING", "BGREWRITEAOF"] {
        let dir = TempDir::new().unwrap();
        server_after(&dir, AIDB, &["RPUSH jobs a", "DEL jobs", last_command]).kill();
        copy_rdb(&backup, &dir);
        server_after(&dir, AIDB, &["BGREWRITEAOF"]).shut_down(b"NOSAVE");
        assert_eq!((keys_in_backup(dir.path()), keys_at_start(dir.path(), AIDB)), (10, 0), "{last_command}");
    }
}

#[test]
fn dump_that_was_present_at_the_end_of_the_aof_is_declined_and_stays_foreign() {
    for ending in ["SHUTDOWN", "CONFIG SET appendonly no"] {
        let dir = TempDir::new().unwrap();
        let mut server = server_after(&dir, MEMORY_WITH_AOF, &["MSET a 1 b 2"]);
        write_redis_rdb(&dir);
        let _may_exit = server.connect().try_inline(ending);
        server.kill();
        assert_eq!(key_count(&server_after(&dir, AIDB, &[])), 2, "{ending}");
        assert_eq!(key_count(&server_after(&dir, AIDB, &["SAVE"])), 2, "{ending}");
        assert_eq!(kept_keys(dir.path()), 1);
    }
}

#[test]
fn dump_that_a_start_has_declined_stays_declined_after_a_kill() {
    let dir = TempDir::new().unwrap();
    server_after(&dir, MEMORY_WITH_AOF, &["SET job 1"]).kill();
    write_redis_rdb(&dir);
    server_after(&dir, MEMORY_WITH_AOF, &["DEL job"]).kill();
    assert_eq!(key_count(&server_after(&dir, MEMORY_WITH_AOF, &[])), 0);
}

#[test]
fn dump_of_redis_is_refused_after_a_kill_and_the_refusal_changes_nothing() {
    let dir = TempDir::new().unwrap();
    server_after(&dir, AIDB, &["MSET a 1 b 2"]).kill();
    write_redis_rdb(&dir);
    // The start needs the contents of the AOF, and so applies and removes its journal.
    let list = || shell(dir.path(), "find . -type f ! -name '*.journal' | sort | xargs cksum");
    let before = list();
    assert_contains(&failure_of(dir.path(), AIDB), "two datasets");
    assert_eq!(list(), before);
}

#[test]
fn dump_is_loaded_in_an_empty_directory_and_beside_an_aof_that_never_held_a_key() {
    let backup = data_dir_with(MEMORY, "backup", 10);
    for args in [AIDB, MEMORY_WITH_AOF, &["--engine", "memory"]] {
        let [empty, killed, stopped] = [(); 3].map(|()| TempDir::new().unwrap());
        copy_rdb(&backup, &empty);
        server_after(&killed, AIDB, &["FLUSHALL", "BGREWRITEAOF"]).kill();
        copy_rdb(&backup, &killed);
        let mut server = server_after(&stopped, AIDB, &[]);
        copy_rdb(&backup, &stopped);
        server.shut_down(b"NOSAVE");
        assert_eq!([empty, killed, stopped].map(|dir| keys_at_start(dir.path(), args)), [10; 3], "{args:?}");
    }
}

#[test]
fn dump_that_is_copied_in_after_a_clean_stop_replaces_a_flushed_aof() {
    let (backup, dir) = (data_dir_with(MEMORY, "backup", 10), TempDir::new().unwrap());
    server_after(&dir, AIDB, &["SET a 1", "FLUSHALL"]).shut_down(b"SAVE");
    copy_rdb(&backup, &dir);
    assert_eq!(keys_at_start(dir.path(), AIDB), 10);
}

#[test]
fn aidb_refuses_an_old_aof_after_a_run_without_it() {
    for (args, first_command) in [(MEMORY, "PING"), (MEMORY_WITH_AOF, "CONFIG SET appendonly no")] {
        let dir = TempDir::new().unwrap();
        server_after(&dir, AIDB, &["SET old 1"]).kill();
        server_after(&dir, args, &[first_command, "SET new 1", "SAVE"]).kill();
        assert_contains(&failure_of(dir.path(), AIDB), "two datasets");
    }
}

#[test]
fn start_without_the_aof_leaves_the_mark_of_a_running_server() {
    let (backup, dir) = (data_dir_with(MEMORY, "backup", 10), TempDir::new().unwrap());
    let mut owner = server_after(&dir, MEMORY_WITH_AOF, &["SET a 1"]);
    server_after(&dir, MEMORY, &[]).shut_down(b"SAVE");
    owner.kill();
    copy_rdb(&backup, &dir);
    assert_eq!(keys_at_start(dir.path(), AIDB), 1);
}

#[test]
fn aof_that_was_turned_off_counts_only_after_it_was_used_again() {
    let dir = TempDir::new().unwrap();
    server_after(&dir, MEMORY_WITH_AOF, &["SET a 1", "CONFIG SET appendonly no"]).kill();
    assert_eq!([&[][..], &[], MEMORY_WITH_AOF].map(|args| keys_at_start(dir.path(), args)), [0, 0, 1]);
    assert_contains(&failure_of(dir.path(), &["--engine", "memory"]), "--appendonly yes");
}

#[test]
fn own_dump_that_is_copied_back_is_kept_if_the_aof_is_requested() {
    let dir = TempDir::new().unwrap();
    server_after(&dir, MEMORY_WITH_AOF, &["SET a 1", "SAVE", "SET b 2"]).kill();
    shell(dir.path(), "touch -d '1 minute' dump.rdb");
    assert_eq!(key_count(&server_after(&dir, MEMORY_WITH_AOF, &["SAVE"])), 2);
    assert_eq!(kept_keys(dir.path()), 1);
}
