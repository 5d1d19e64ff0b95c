//! The safeguards of `aikv restore --to`. `sources` rolls back both kinds of cluster.

use super::{Shell, backup_line, run_all, send, start};
use aikv_testkit::{Reply, ServerProcess, wait_until};

fn rollback_line(server: &ServerProcess, rest: &str) -> String {
    format!("aikv restore --to 127.0.0.1:{} {rest}", server.port)
}

/// Returns a server with two keys, whose backup has one.
fn start_with_backup(shell: &Shell) -> ServerProcess {
    let server = start("");
    run_all(&mut server.connect(), "SET old 1,FT.CREATE i SCHEMA t TAG");
    shell.run(&backup_line(server.port, "backups"));
    send(&server, "SET new 1");
    server
}

#[test]
fn refused_rollback_changes_nothing() {
    let shell = Shell::new();
    let server = start_with_backup(&shell);
    shell.run("ln -s backups link; cp -r backups damaged; sed -i s/old/odd/ damaged/*/shard-0.rdb");
    for (rest, reason) in [
        ("backups --yes", "--save-to"),
        ("backups --no-save", "no terminal"),
        ("- --no-save --yes", "standard input"),
        ("backups --no-save --yes --port 1", "no server options"),
        ("typo --no-save --yes", "typo"),
        ("damaged --no-save --yes", "shard-0.rdb"),
        ("backups --save-to link/ --yes", "another location"),
        ("backups/2* --save-to backups --yes", "another location"),
        ("backups --save-to /dev/null/x --yes", "Nothing was changed"),
    ] {
        shell.fails(&rollback_line(&server, rest), reason);
    }
    for command in ["restore", "flushall", "ft.create"] {
        send(&server, &format!("ACL SETUSER u on nopass ~* +@all -{command}"));
        shell.fails(&rollback_line(&server, "backups --no-save --yes --user u"), "NOPERM");
    }
    shell.run(&rollback_line(&server, "backups --no-save --dry-run"));
    shell.fails("aikv restore backups --data-dir data --dry-run", "--dry-run");
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(2));
    send(&server, "FT.INFO i");
    assert!(shell.run(&rollback_line(&start(""), "backups --yes 2>&1")).contains("another source"));
    let with_index = start("");
    send(&with_index, "FT.CREATE only SCHEMA t TAG");
    shell.fails(&rollback_line(&with_index, "backups --yes"), "The target has data");
}

#[test]
fn failed_rollback_prints_the_command_that_goes_back() {
    let shell = Shell::new();
    let server = start_with_backup(&shell);
    send(&server, "ACL SETUSER u on nopass +@all ~* -restore");
    server.connect().call(&[b"ACL", b"SETUSER", b"u", b"(+restore ~aikv-*)"]);
    let output =
        shell.run(&format!("! {}", rollback_line(&server, "backups --save-to saved --yes --user u 2>&1")));
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(0), "{output}");
    shell.run(&format!("{} --yes", output.lines().last().unwrap()));
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(2));
}

#[test]
fn signal_ends_a_blocked_rollback_and_deletes_the_extracted_archive() {
    let shell = Shell::new();
    let server = start_with_backup(&shell);
    shell.run(&backup_line(server.port, "- > backup.tar; mkdir tmp"));
    send(&server, "CLIENT PAUSE 9999999 WRITE");
    let line = format!("TMPDIR=tmp exec {}", rollback_line(&server, "backup.tar --no-save --yes"));
    let mut tool = ServerProcess::spawn(&mut shell.command(&line), shell.dir.path(), 0);
    wait_until("the check", || tool.log().contains("Checking"));
    tool.signal(libc::SIGTERM);
    assert_eq!(tool.wait_for_exit().code(), Some(1));
    assert!(tool.log().contains("Nothing was changed") && shell.subdirectories("tmp").is_empty());
}

#[test]
fn rollback_survives_that_the_flush_replaces_its_file() {
    let server = start("");
    server.connect().call(&[b"CONFIG", b"SET", b"save", b"9999 1"]);
    run_all(&mut server.connect(), "SET old 1,SAVE,SET new 1");
    Shell::new()
        .run(&rollback_line(&server, &format!("{}/dump.rdb --no-save --yes", server.dir().display())));
    assert_eq!(send(&server, "KEYS *"), Reply::Array(vec![Reply::Text("old".into())]));
}

#[test]
fn rollback_of_a_full_server_checks_the_room_before_the_flush() {
    let (shell, server) = (Shell::new(), start(""));
    send(&server, "DEBUG POPULATE 16000 key 1000");
    shell.run(&backup_line(server.port, "backups"));
    let used: u64 = server.connect().info("used_memory").parse().unwrap();
    let limit = format!("CONFIG SET maxmemory {}", used - (1 << 20));
    let rollback = rollback_line(&server, "backups --save-to saved --yes");
    send(&server, &format!("{limit} maxmemory-policy allkeys-lru maxmemory-exempt-databases 0"));
    let error = String::from_utf8(shell.command(&rollback).output().unwrap().stderr).unwrap();
    let (_, needed) = error.trim().split_once("It needs maxmemory ").expect(&error);
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(16000));
    run_all(&mut server.connect(), "CONFIG SET maxmemory 0,DEBUG POPULATE 100 excess 100000");
    send(&server, &format!("CONFIG SET maxmemory {needed}"));
    shell.run(&rollback);
    send(&server, &format!("{limit} maxmemory-exempt-databases 2"));
    shell.fails(&rollback, "has evicted");
    assert!(
        shell.run(&format!("{rollback} --allow-eviction 2>&1")).contains("Warning: the target has evicted")
    );
}

#[test]
fn rollback_sees_the_real_policy_from_an_exempt_database() {
    let options = "--maxmemory 8mb --maxmemory-policy allkeys-lru --maxmemory-exempt-databases 0";
    let (shell, source, target) = (Shell::new(), start(""), start(options));
    run_all(&mut source.connect(), "SELECT 1,DEBUG POPULATE 100 key 100000");
    shell.run(&backup_line(source.port, "backups"));
    shell.run(&rollback_line(&target, "backups --dry-run"));
}

#[test]
fn named_backup_is_recognized_by_the_id_of_its_source() {
    let (shell, server) = (Shell::new(), start(""));
    shell.run(&backup_line(server.port, "backups --name shop"));
    let plan = |target: &ServerProcess| shell.run(&rollback_line(target, "backups --dry-run 2>&1"));
    assert!(!plan(&server).contains("another source") && plan(&start("")).contains("another source"));
}

#[test]
fn plan_does_not_count_expired_keys() {
    let (shell, server) = (Shell::new(), start(""));
    run_all(
        &mut server.connect(),
        "CONFIG SET import-mode yes,CLIENT IMPORT-SOURCE ON,SET a 1,SET b 1 PXAT 1",
    );
    assert!(shell.run(&backup_line(server.port, "backups")).contains("2 keys"));
    assert!(shell.run(&rollback_line(&server, "backups --dry-run")).contains("with 1 unexpired key,"));
}
