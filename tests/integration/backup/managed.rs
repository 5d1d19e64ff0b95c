//! Imports from a source that refuses replication.

use super::{Shell, backup_line, digest, import_line, run_all, send, start};
use crate::cluster::harness::{Cluster, text};
use aikv_testkit::{Client, Reply};
use std::net::TcpListener;

#[test]
fn source_without_replication_is_scanned_but_not_followed_or_backed_up() {
    let (shell, source, target) = (Shell::new(), start("--rename-command PSYNC hidden"), start(""));
    let client = &mut source.connect();
    client.call(&[
        b"FUNCTION",
        b"LOAD",
        b"#!lua name=lib\nredis.register_function('f', function() return 1 end)",
    ]);
    run_all(client, "DEBUG POPULATE 3000,SET ttl 1 EX 9999,SELECT 3,RPUSH queue a b,JSON.SET json $ [1]");
    let import = |rest| import_line(source.port, &target, rest);
    shell.fails(&import("--follow"), "--follow needs REPLCONF and PSYNC");
    shell.fails(&backup_line(source.port, "backups"), "backup needs REPLCONF and PSYNC");
    assert!(
        shell.run(&import("--db 3 --match '[qt]*' --match json --exclude 'j*'")).contains("Copied 1 key.")
    );
    let output = shell.run(&import("--replace 2>&1"));
    for text in ["no snapshot", "Not copied", "1 function library", "the target has 3003 keys"] {
        assert!(output.contains(text), "{output}");
    }
    assert_eq!(digest(&target), digest(&source));
    assert!(matches!(send(&target, "TTL ttl"), Reply::Int(5000..15000)));
    send(&source, "FT.CREATE idx SCHEMA t TEXT");
    shell.fails(&import("--replace"), "lacks the search index 'idx'");
}

#[test]
fn scan_fails_without_the_functions_or_indexes_that_the_source_has() {
    let (shell, source, target) = (Shell::new(), start("--rename-command PSYNC hidden"), start(""));
    let client = &mut source.connect();
    client.call(&[
        b"FUNCTION",
        b"LOAD",
        b"#!lua name=l\nredis.register_function('f', function() return 7 end)",
    ]);
    let import = |rest: &str| import_line(source.port, &target, &format!("--from-user u --replace {rest}"));
    run_all(client, "SET a 1,ACL SETUSER u on nopass ~* +@all -function");
    shell.fails(&import(""), "its functions cannot be copied");
    shell.run(&import("--accept-loss"));
    run_all(client, "ACL SETUSER u +function|list -ft._list");
    shell.run(&import(""));
    assert_eq!(send(&target, "FCALL f 0"), Reply::Int(7));
    run_all(client, "FT.CREATE i SCHEMA t TAG");
    shell.fails(&import(""), "a scan copies no search indexes");
}

#[test]
fn each_primary_is_scanned_and_an_unreadable_key_is_named() {
    let (cluster, target) = (Cluster::start(2, &["--acl-strict-keys", "no"]), start(""));
    cluster.meet();
    cluster.assign_slots(2);
    for node in 0..2 {
        cluster.run_ok(node, "ACL SETUSER u on nopass ~? +@all -@admin");
        for key in ["a", "b", "secret"] {
            cluster.run(node, &format!("SET {key} 1"));
        }
    }
    Shell::new()
        .fails(&import_line(cluster.nodes[0].port, &target, "--from-user u"), "cannot read the key 'secret'");
    assert_eq!(send(&target, "EXISTS a b"), Reply::Int(2));
}

#[test]
fn scan_fails_if_the_source_hides_keys_from_the_user() {
    let (shell, source, target) = (Shell::new(), start("--acl-strict-keys yes"), start(""));
    let import =
        |options: &str| import_line(source.port, &target, &format!("--from-user u --replace {options}"));
    run_all(&mut source.connect(), "ACL SETUSER u on nopass ~app:* +@all -@admin,SET app:1 1");
    shell.run(&import(""));
    run_all(&mut source.connect(), "SET app:2 1,SET apple 1");
    shell.fails(&import(""), "may hide keys from this user");
    shell.fails(&import("--match app*"), "may hide keys from this user");
    shell.run(&import("--match app:*"));
    shell.run(&import("--accept-loss"));
    assert_eq!(send(&target, "DBSIZE"), Reply::Int(2));
}

/// Starts a source whose keys are named after their replies to PTTL. Its INFO has `fields`, in which `$` is 0
/// before a connection's first DUMP, and 1 afterward. `!` is the reverse. Returns its port.
fn fake_source(psync_error: &'static str, fields: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let serve = move |mut client: Client| {
        let mut has_dumped = false;
        while let Some(Reply::Array(args)) = client.read() {
            let args: Vec<String> = args.into_iter().map(text).collect();
            has_dumped |= args[0] == "DUMP";
            let reply = match args[0].as_str() {
                "INFO" => {
                    let [rising, falling] = if has_dumped { ["1", "0"] } else { ["0", "1"] };
                    let info = fields.replace('$', rising).replace('!', falling).replace(' ', "\r\n");
                    format!("${}\r\n{info}", info.len())
                }
                "PSYNC" | "FUNCTION" | "FT._LIST" => format!("-{psync_error}"),
                "SCAN" if args[1] == "0" => "*2\r\n+1\r\n*3\r\n+-1\r\n+-2\r\n+0".to_owned(),
                "SCAN" => "*2\r\n+0\r\n*2\r\n+-1\r\n+5".to_owned(),
                "DUMP" if args[1] == "5" => "$-1".to_owned(),
                // The string `v` in RDB version 9, without a checksum.
                "DUMP" => "$13\r\n\0\x01v\x09\0\0\0\0\0\0\0\0\0".to_owned(),
                "PTTL" => format!(":{}", args[1]),
                _ => "+OK".to_owned(),
            };
            let _gone = client.try_send_raw(format!("{reply}\r\n").as_bytes());
        }
    };
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve(Client::new(stream)));
        }
    });
    port
}

#[test]
fn scan_tolerates_repeated_and_vanished_keys_and_never_follows_a_temporary_error() {
    let (shell, target) = (Shell::new(), start(""));
    for error in ["LOADING the dataset", "NOMASTERLINK no link"] {
        shell.fails(&import_line(fake_source(error, ""), &target, ""), error);
    }
    let output = shell.run(&import_line(fake_source("ERR not in your plan", ""), &target, "2>&1"));
    assert!(output.contains("3 keys that expired") && !output.contains("functions"), "{output}");
    assert_eq!(send(&target, "KEYS *"), Reply::Array(vec![Reply::Text("-1".into())]));
}

#[test]
fn scan_is_verified_only_if_the_source_neither_evicts_nor_takes_writes() {
    let (shell, target) = (Shell::new(), start(""));
    let import = |fields| import_line(fake_source("NOPERM", fields), &target, "--replace");
    for (fields, finding) in [
        ("evicted_keys:$ rdb_changes_since_last_save:0", "has evicted 1 key"),
        ("evicted_keys:0 rdb_changes_since_last_save:$", "takes writes"),
    ] {
        shell.fails(&import(fields), finding);
        let output = shell.run(&format!("{} --allow-live-source 2>&1", import(fields)));
        assert!(output.contains(finding) && !output.contains("Verified"), "{output}");
    }
    let output = shell.run(&format!("{} 2>&1", import("evicted_keys:0")));
    assert!(output.contains("could not be checked") && !output.contains("Verified"), "{output}");
    let saving =
        "evicted_keys:7 rdb_changes_since_last_save:! maxmemory:10 used_memory:9 maxmemory_policy:lru";
    let output = shell.run(&format!("{} 2>&1", import(saving)));
    assert!(output.contains("90% full") && output.contains("Verified"), "{output}");
}
