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
    assert!(shell.run(&import("--db 3 --match '[qt]*'")).contains("Copied 1 key and 0 function"));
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
fn each_primary_is_scanned_and_an_unreadable_key_is_named() {
    let (cluster, target) = (Cluster::start(2, &[]), start(""));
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

/// Starts a source whose keys are named after their replies to PTTL. Returns its port.
fn fake_source(psync_error: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let serve = move |mut client: Client| {
        while let Some(Reply::Array(args)) = client.read() {
            let args: Vec<String> = args.into_iter().map(text).collect();
            let reply = match args[0].as_str() {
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
    for error in ["LOADING the dataset", "NOMASTERLINK no link", "ERR BGSAVE failed"] {
        shell.fails(&import_line(fake_source(error), &target, ""), error);
    }
    let output = shell.run(&import_line(fake_source("ERR command is not allowed"), &target, "2>&1"));
    assert!(output.contains("3 keys that expired") && output.contains("no functions are copied"), "{output}");
    assert_eq!(send(&target, "KEYS *"), Reply::Array(vec![Reply::Text("-1".into())]));
}
