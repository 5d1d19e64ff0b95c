//! A full resync keeps the data of a former primary, makes no copies on a plain replica, and uses a bounded
//! amount of disk space.

use super::*;
use aikv_testkit::Readiness;

const NO_SYNC_DELAY: &[&str] = &["--save", "", "--repl-diskless-sync-delay", "0"];

fn primary_with(count: usize) -> ServerProcess {
    let server = ServerProcess::start_in_temp_dir(AIKV, NO_SYNC_DELAY, Readiness::Serving);
    fill(&mut server.connect(), "primary", count);
    server
}

fn wait_for_link(server: &ServerProcess) {
    let mut client = server.connect();
    wait_until("the resync", || client.info("master_link_status") == "up");
}

pub(super) fn follow(server: &ServerProcess, primary: &ServerProcess) {
    assert_eq!(server.connect().inline(&format!("REPLICAOF 127.0.0.1 {}", primary.port)), "+OK");
    wait_for_link(server);
}

fn start_replica(dir: &Path, args: &[&str], primary: &ServerProcess) -> ServerProcess {
    let port = primary.port.to_string();
    let server = ServerProcess::aikv(dir, &[args, &["--replicaof", "127.0.0.1", &port]].concat());
    wait_for_link(&server);
    server
}

#[test]
fn replicaof_on_primary_keeps_its_data_and_logged_command_restores_it() {
    let wrong = primary_with(2);
    for args in [AIDB, MEMORY] {
        for load in ["disabled", "swapdb", "flushdb"] {
            let dir = TempDir::new().unwrap();
            let mut server =
                ServerProcess::aikv(dir.path(), &[args, &["--repl-diskless-load", load]].concat());
            fill(&mut server.connect(), "saved", 3);
            server.connect().inline("SAVE");
            fill(&mut server.connect(), "unsaved", 4);
            follow(&server, &wrong);
            assert_eq!(key_count(&server), 2);
            let log = server.log();
            server.kill();
            let (_, command) = log.split_once("remove any replicaof setting and run: ").expect(&log);
            shell(dir.path(), command.lines().next().unwrap());
            assert_eq!(keys_at_start(dir.path(), args), 7, "{args:?} {load}");
        }
    }
}

#[test]
fn former_primary_that_dies_in_its_resync_restarts_with_its_old_data() {
    let primary = primary_with(0);
    // The transfer starts at once, and lasts far longer than the test.
    let source = &mut primary.connect();
    assert_eq!(source.inline("CONFIG SET rdbcompression no rdb-key-save-delay 50000"), "+OK");
    for key in 0..2000 {
        source.inline(&format!("SETRANGE {key} 20000 x"));
    }
    let dir = TempDir::new().unwrap();
    let mut server = ServerProcess::aikv(dir.path(), &[AIDB, &["--repl-diskless-load", "flushdb"]].concat());
    fill(&mut server.connect(), "own", 5);
    assert_eq!(server.connect().inline(&format!("REPLICAOF 127.0.0.1 {}", primary.port)), "+OK");
    wait_until("the load", || server.log().contains("Loading DB in memory"));
    server.kill();
    forget_role(dir.path());
    assert_eq!((keys_at_start(dir.path(), AIDB), kept_keys(dir.path())), (5, 5));
}

#[test]
fn rdb_file_of_an_interrupted_resync_is_not_kept_as_a_foreign_one() {
    let (primary, dir) = (primary_with(2000), TempDir::new().unwrap());
    let mut server =
        ServerProcess::aikv(dir.path(), &[MEMORY_WITH_AOF, &["--key-load-delay", "50000"]].concat());
    fill(&mut server.connect(), "own", 5);
    assert_eq!(server.connect().inline(&format!("REPLICAOF 127.0.0.1 {}", primary.port)), "+OK");
    wait_until("the received file", || dir.path().join("dump.rdb").exists());
    server.kill();
    forget_role(dir.path());
    let server = ServerProcess::aikv(dir.path(), MEMORY_WITH_AOF);
    assert_eq!(server.connect().inline("SAVE"), "+OK");
    assert_eq!(kept_dirs(dir.path()).len(), 1, "only the old data is kept: {}", server.log());
}

#[test]
fn former_primary_serves_clients_while_it_saves_its_data() {
    let (primary, dir) = (primary_with(2), TempDir::new().unwrap());
    let server = ServerProcess::aikv(dir.path(), &[MEMORY, &["--enable-debug-command", "yes"]].concat());
    let client = &mut server.connect();
    fill(client, "own", 5);
    assert_eq!(client.inline("DEBUG SNAPSHOT PAUSE"), "+OK");
    assert_eq!(client.inline(&format!("REPLICAOF 127.0.0.1 {}", primary.port)), "+OK");
    wait_until("the background save", || client.info("rdb_bgsave_in_progress") == "1");
    assert_eq!(key_count(&server), 5);
    assert_eq!(client.inline("DEBUG SNAPSHOT RESUME"), "+OK");
    wait_for_link(&server);
    assert_eq!((key_count(&server), kept_keys(dir.path()), &*client.info("rdb_saves")), (2, 5, "1"));
}

#[test]
fn restart_with_old_replicaof_keeps_writes_made_after_promotion() {
    let old = primary_with(2);
    for args in [AIDB, MEMORY] {
        let dir = TempDir::new().unwrap();
        let mut server = start_replica(dir.path(), args, &old);
        assert_eq!(server.connect().inline("REPLICAOF NO ONE"), "+OK");
        fill(&mut server.connect(), "new", 5);
        server.shut_down(if args == AIDB { b"NOSAVE" } else { b"SAVE" });
        forget_role(dir.path());
        assert_eq!(key_count(&start_replica(dir.path(), args, &old)), 2);
        assert_eq!(kept_keys(dir.path()), 7, "{args:?}");
    }
}

#[test]
fn promoted_replica_without_writes_of_its_own_keeps_its_data() {
    let (old, empty, dir) = (primary_with(2), primary_with(0), TempDir::new().unwrap());
    let mut server = start_replica(dir.path(), MEMORY, &old);
    assert_eq!(server.connect().inline("REPLICAOF NO ONE"), "+OK");
    server.kill();
    assert_eq!(key_count(&start_replica(dir.path(), MEMORY, &empty)), 0);
    assert_eq!(kept_keys(dir.path()), 2);
}

#[test]
fn full_resyncs_of_plain_replica_make_no_copy() {
    let (first, second) = (primary_with(2), primary_with(3));
    for args in [AIDB, MEMORY] {
        let dir = TempDir::new().unwrap();
        let mut server = start_replica(dir.path(), args, &first);
        follow(&server, &second);
        assert_eq!(key_count(&server), 3);
        server.shut_down(b"SAVE");
        forget_role(dir.path());
        assert_eq!(key_count(&start_replica(dir.path(), args, &first)), 2);
        assert!(kept_dirs(dir.path()).is_empty(), "{args:?}");
    }
}

#[test]
fn repeated_failovers_leave_two_newest_copies_and_largest_one() {
    let (primary, dir) = (primary_with(0), TempDir::new().unwrap());
    let server = ServerProcess::aikv(dir.path(), AIDB);
    for count in [1, 200, 2, 3, 4, 5] {
        assert_eq!(server.connect().inline("REPLICAOF NO ONE"), "+OK");
        fill(&mut server.connect(), "key", count);
        follow(&server, &primary);
    }
    let mut counts: Vec<i64> = kept_dirs(dir.path()).iter().map(|kept| keys_in_backup(kept)).collect();
    counts.sort_unstable();
    assert_eq!(counts, [4, 5, 200]);
}

#[test]
fn full_resync_is_refused_while_data_cannot_be_kept() {
    let (wrong, dir) = (primary_with(2), TempDir::new().unwrap());
    let server = ServerProcess::aikv(dir.path(), &[MEMORY, &["--snapshot-method", "thread"]].concat());
    let mut client = server.connect();
    fill(&mut client, "key", 7);
    // A directory in the place of the temporary file makes a save fail. A fork would choose another name.
    let pid = client.info("process_id");
    let obstacles = ["temp", "temp-bg"].map(|prefix| dir.path().join(format!("{prefix}-{pid}.rdb")));
    for obstacle in &obstacles {
        fs::create_dir(obstacle).unwrap();
    }
    client.inline(&format!("REPLICAOF 127.0.0.1 {}", wrong.port));
    wait_until("the refusal", || server.log().contains("Refusing the full resync"));
    assert_eq!(key_count(&server), 7);
    for obstacle in &obstacles {
        fs::remove_dir(obstacle).unwrap();
    }
    wait_for_link(&server);
    assert_eq!(kept_keys(dir.path()), 7);
}
