//! Tests that the time of `BACKUP RECORD` survives crashes, reaches all replicas and does not disturb Redis.

use super::{AIDB, MEMORY, MEMORY_WITH_AOF, fill, key_count};
use crate::AIKV;
use aikv_testkit::{ServerProcess, reference, wait_until};
use tempfile::TempDir;

fn backup_time(server: &ServerProcess) -> String {
    server.connect().info("last_backup_time")
}

fn record(server: &ServerProcess) {
    assert_eq!(server.connect().inline("BACKUP RECORD"), "+OK");
    assert_ne!(backup_time(server), "0");
}

fn replicate(replica: &ServerProcess, primary: &ServerProcess) {
    primary.connect().line("CONFIG SET repl-diskless-sync-delay 0");
    replica.connect().line(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
    wait_until("the link", || replica.connect().info("master_link_status") == "up");
}

#[test]
fn record_of_a_restricted_user_survives_a_crash() {
    for args in [AIDB, MEMORY] {
        let dir = TempDir::new().unwrap();
        let mut server = ServerProcess::aikv(dir.path(), args);
        let mut client = server.connect();
        assert_eq!(client.info("last_backup_age_seconds"), "-1");
        for line in
            ["SAVE", "ACL SETUSER cron on >secret +backup|record", "AUTH cron secret", "BACKUP RECORD"]
        {
            assert_eq!(client.inline(line), "+OK");
        }
        let time = backup_time(&server);
        assert_ne!(time, "0");
        server.kill();
        assert_eq!(backup_time(&ServerProcess::aikv(dir.path(), args)), time);
    }
}

#[test]
fn record_on_a_replica_reaches_the_primary_and_other_replicas() {
    let dirs = [(); 4].map(|()| TempDir::new().unwrap());
    let [primary, source, sibling, late] = dirs.each_ref().map(|dir| ServerProcess::aikv(dir.path(), MEMORY));
    replicate(&source, &primary);
    replicate(&sibling, &primary);
    record(&source);
    wait_until("the notice", || backup_time(&sibling) != "0");
    late.connect().line("CONFIG SET repl-diskless-load swapdb");
    replicate(&late, &primary);
    late.connect().line("REPLICAOF NO ONE");
    assert_eq!(backup_time(&late), backup_time(&sibling));
}

#[test]
#[ignore = "needs redis-8"]
fn redis_ignores_the_record_as_replica_as_primary_and_in_the_aof() {
    let (redis, dirs) = (reference("redis-8"), [(); 3].map(|()| TempDir::new().unwrap()));
    let start = |program: &str, i: usize| ServerProcess::program(program, dirs[i].path(), MEMORY_WITH_AOF);
    let (mut first, middle, last) = (start(AIKV, 0), start(&redis, 1), start(AIKV, 2));
    record(&first);
    replicate(&middle, &first);
    replicate(&last, &middle);
    record(&last);
    record(&first);
    fill(&mut first.connect(), "key", 1);
    wait_until("the write", || key_count(&last) == 1);
    first.shut_down(b"NOSAVE");
    for server in [middle, start(&redis, 0)] {
        assert_eq!(key_count(&server), 1);
        assert_eq!(server.connect().info("unexpected_error_replies"), "0");
    }
}
