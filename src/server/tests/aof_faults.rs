//! AOF tests for unusual conditions: reloading during a rewrite, files left by crashes, deleted directories,
//! a full disk at startup and shutdown, and files written by Redis.

use super::aof::{TestEnv, create_at, inject_fault, query, start_at};
use crate::environment::NetOp;
use crate::server::ending::PeerState;
use crate::testing::{START_MS, TestServer};
use aikv_persistence::manager::aof::record::{AofRecord, AofUsage};
use aikv_persistence::manager::rdb::ownership::OwnRdbFiles;
use aikv_persistence::manager::{AofFailure, AofState, Persistence};
use aikv_sys::background::Background;
use aikv_sys::file::{DiskFault, FileOperation};
use aikv_sys::signals::Signal;
use std::path::Path;

const INCR: &str = "appendonlydir/appendonly.aof.1.incr.aof";
const MANIFEST: &str = "appendonlydir/appendonly.aof.manifest";

/// Starts a new server from the files on disk and asserts that the load succeeds.
fn restarted() -> TestServer {
    let mut server = start_at(&[("appendonly", "yes"), ("save", "")], Background::inline(), START_MS);
    let ops = server.env.take_net_requests();
    assert!(ops.is_empty(), "{ops:?}");
    server
}

#[test]
fn requests_wait_only_for_the_first_three_seconds_of_a_primarys_first_load() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    env.send(client, &[&*format!("SET key {}", "v".repeat(1000)); 10]);
    let options = [("appendonly", "yes"), ("loading-process-events-interval-bytes", "1024")];
    for (elapsed_ms, expected) in [(2999, ":1000"), (3000, "-LOADING")] {
        let server = &mut create_at(&options, Background::inline(), START_MS);
        let [patient, gone, probe] = [(); 3].map(|()| server.connect());
        assert_eq!([server.request(patient, "STRLEN key"), server.request(gone, "DEL key")], ["", ""]);
        assert!(query(server, "INFO persistence").contains("\nloading:1"));
        server.request(probe, "PING");
        server.wind_down(probe, PeerState::HalfClosed);
        assert!(server.output(probe).starts_with("-LOADING"));
        server.advance_ms(elapsed_ms);
        while server.is_loading() {
            server.begin_iteration();
            server.before_sleep();
            server.process_input(patient);
        }
        assert!(server.output(patient).starts_with(expected));
        server.wind_down(gone, PeerState::HalfClosed);
        assert_eq!(query(server, "EXISTS key"), ":1\r\n");
    }
    let replica = &mut create_at(&[options[0], ("replicaof", "127.0.0.1 1")], Background::inline(), START_MS);
    assert!(query(replica, "STRLEN key").starts_with("-LOADING"));
}

#[test]
fn long_pipeline_ends_the_wait_for_the_first_load_for_all_of_its_requests() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    env.send(client, &[&*format!("SET key {}", "v".repeat(1000)); 10]);
    let options = [("appendonly", "yes"), ("loading-process-events-interval-bytes", "1024")];
    let server = &mut create_at(&options, Background::inline(), START_MS);
    let [pipeline, upload] = [(); 2].map(|()| server.connect());
    assert_eq!(server.request(pipeline, "DEL key"), "");
    assert!(server.clients.get(pipeline).is_some_and(|client| client.wants_input()));
    let set = aikv_testkit::encode_request(&["SET", "large", &"v".repeat(200_000)]);
    for (client, input) in [(pipeline, set.clone()), (upload, [&b"INCR count\r\n"[..], &set].concat())] {
        server.clients.get_mut(client).unwrap().record_read(input.len());
        server.send_raw(client, &input);
        server.process_input(client);
    }
    let run_iteration = |server: &mut TestServer| {
        server.begin_iteration();
        server.before_sleep();
        for client in server.clients.take_woken() {
            server.process_input(client);
        }
    };
    run_iteration(server);
    assert!(server.is_loading() && server.output(pipeline).starts_with("-LOADING"));
    server.feed(pipeline, &b"DEL key\r\n".repeat(1000));
    server.wind_down(pipeline, PeerState::Reset);
    assert!(server.clients.get(pipeline).is_some_and(|client| client.close.is_some()));
    while server.is_loading() {
        run_iteration(server);
    }
    assert_eq!(server.output(upload).matches("-LOADING").count(), 2);
    assert_eq!([query(server, "EXISTS count large"), query(server, "EXISTS key")], [":0\r\n", ":1\r\n"]);
}

#[test]
fn debug_loadaof_succeeds_in_every_rewrite_phase() {
    let values = |range: std::ops::Range<usize>| -> Vec<String> {
        range.map(|i| format!("SET key:{i} {}", "v".repeat(100))).collect()
    };
    for iterations in 0..8 {
        // Make loading the base file take longer than the rewrite child needs to finish.
        let options = [
            ("rdb-key-save-delay", "100"),
            ("rdbcompression", "no"),
            ("key-load-delay", "500"),
            ("loading-process-events-interval-bytes", "1024"),
        ];
        let mut env = TestEnv::new(&options);
        let client = env.client();
        env.send(client, &values(0..200).iter().map(String::as_str).collect::<Vec<_>>());
        env.send(client, &["BGREWRITEAOF"]);
        env.wait_for_rewrite();
        env.send(client, &values(200..210).iter().map(String::as_str).collect::<Vec<_>>());
        env.send(client, &["BGREWRITEAOF"]);
        for _ in 0..iterations {
            env.server.begin_iteration();
            env.server.on_background_jobs_done();
            env.server.with_persistence(Persistence::check_child);
            std::thread::sleep(std::time::Duration::from_millis(4));
        }
        let other = env.client();
        env.send(other, &["DEBUG LOADAOF", "PING"]);
        assert_eq!(query(&mut env.server, "DEBUG LOADAOF").get(..8), Some("-LOADING"));
        for _ in 0..2000 {
            env.server.advance_ms(20);
            env.server.begin_iteration();
            env.server.on_background_jobs_done();
            env.server.run_cron();
            env.server.before_sleep();
            if !env.server.is_loading() && !env.server.persistence.aof.rewrite.is_running() {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        let ops = env.server.env.take_net_requests();
        assert!(ops.is_empty() && !env.server.is_loading(), "after {iterations} iterations: {ops:?}");
        assert_eq!(query(&mut env.server, "DBSIZE"), ":210\r\n", "after {iterations} iterations");
        env.send(other, &["SET last 1"]);
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        assert_eq!(query(&mut restarted(), "DBSIZE"), ":211\r\n", "after {iterations} iterations");
    }
}

#[test]
fn aof_with_redis_annotations_and_pings_loads() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    env.send(client, &["SET a 1"]);
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    let mut aof = std::fs::read(INCR).unwrap();
    aof.extend_from_slice(b"#TS:1600000000\r\n*1\r\n$4\r\nPING\r\n# a remark\n#\r\n");
    aof.extend_from_slice(b"*1\r\n$5\r\nMULTI\r\n# another\r\n*2\r\n$4\r\nping\r\n$1\r\nx\r\n");
    aof.extend_from_slice(b"*3\r\n$8\r\nREPLCONF\r\n$6\r\nGETACK\r\n$1\r\n*\r\n");
    aof.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$1\r\n2\r\n*1\r\n$4\r\nEXEC\r\n");
    aof.extend_from_slice(b"*3\r\n$8\r\nREPLCONF\r\n$6\r\nGETACK\r\n$1\r\n*\r\n");
    std::fs::write(INCR, &aof).unwrap();
    assert_eq!(query(&mut restarted(), "MGET a b"), "*2\r\n$1\r\n1\r\n$1\r\n2\r\n");
}

#[test]
fn startup_removes_only_files_left_by_crashed_servers() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    env.send(client, &["SET a 1"]);
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    let dir = "appendonlydir";
    // No process has such a high PID.
    let garbage = [
        "temp-4194304.rdb".to_owned(),
        "temp-rewriteaof-bg-4194304.aof".to_owned(),
        format!("{dir}/temp-appendonly.aof.incr.aof"),
        format!("{dir}/appendonly.aof.7.base.rdb"),
        format!("{dir}/appendonly.aof.3.base.aof"),
        format!("{dir}/appendonly.aof.9.incr.aof"),
        format!("{dir}/.appendonly.aof.manifest.4194304.tmp"),
    ];
    // Files that belong to the user or to other processes.
    let foreign = [
        "temp-notes.rdb".to_owned(),
        "temp-rewriteaof-bg-x.aof".to_owned(),
        format!("temp-{}.rdb", std::os::unix::process::parent_id()),
        format!("{dir}/other.aof.1.incr.aof"),
        format!("{dir}/appendonly.aof.1.incr.aof.copy"),
        format!("{dir}/appendonly.aof.x.incr.aof"),
    ];
    for name in garbage.iter().chain(&foreign) {
        std::fs::write(name, b"x").unwrap();
    }
    assert_eq!(query(&mut restarted(), "GET a"), "$1\r\n1\r\n");
    let left: Vec<&String> = garbage.iter().filter(|name| Path::new(name).exists()).collect();
    assert!(left.is_empty(), "{left:?}");
    assert!(foreign.iter().all(|name| Path::new(name).exists()));
}

#[test]
fn aof_with_out_of_range_db_fails_startup() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    env.send(client, &["SET a 1", "SELECT 3", "SET a 3"]);
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    let options = [("appendonly", "yes"), ("save", ""), ("databases", "3")];
    let mut server = start_at(&options, Background::inline(), START_MS);
    let [NetOp::Fail(failure)] = &server.env.take_net_requests()[..] else { panic!("startup must fail") };
    assert!(failure.contains("database 3 at offset"), "{failure}");
}

#[test]
fn new_incr_file_does_not_replay_stale_file() {
    // Old files remain, either by configuration or because deleting them failed.
    for keep in ["yes", "no"] {
        let mut env = TestEnv::new(&[]);
        let client = env.client();
        env.send(client, &["INCR a", "INCR a"]);
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        let old = std::fs::read(INCR).unwrap();
        let options = [("appendonly", "yes"), ("save", ""), ("aof-disable-auto-gc", keep)];
        env.server = start_at(&options, Background::start().unwrap(), START_MS);
        query(&mut env.server, "CONFIG SET appendonly no");
        query(&mut env.server, "BGREWRITEAOF");
        env.wait_for_rewrite();
        if keep == "no" {
            std::fs::write(INCR, old).unwrap();
        }
        for count in 3..6 {
            env.server = start_at(&options, Background::inline(), START_MS);
            assert_eq!(env.server.env.take_net_requests(), []);
            assert_eq!(query(&mut env.server, "INCR a"), format!(":{count}\r\n"), "{keep}");
            assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        }
    }
}

#[test]
fn aof_without_manifest_fails_startup_and_stays_in_place() {
    for kept in [None, Some("old"), Some("bak")] {
        let mut env = TestEnv::new(&[]);
        let client = env.client();
        env.send(client, &["SET a 1", "SAVE", "SET a 2"]);
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        let original = std::fs::read(INCR).unwrap();
        match kept {
            None => std::fs::remove_file(MANIFEST).unwrap(),
            Some(suffix) => std::fs::rename(MANIFEST, format!("{MANIFEST}.{suffix}")).unwrap(),
        }
        let mut server = start_at(&[("appendonly", "yes")], Background::inline(), START_MS);
        let [NetOp::Fail(failure)] = &server.env.take_net_requests()[..] else { panic!("startup must fail") };
        assert!(failure.contains("manifest appendonly.aof.manifest is missing"), "{kept:?}: {failure}");
        assert_eq!(std::fs::read(INCR).unwrap(), original);
    }
}

#[test]
fn rewrite_that_finishes_during_bgsave_keeps_the_new_rdb_file_listed() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    env.send(client, &["SET a 1", "BGSAVE"]);
    let has_saved = |_| {
        std::thread::sleep(std::time::Duration::from_millis(5));
        Path::new("dump.rdb").exists()
    };
    assert!((0..6000).any(has_saved), "the child did not save");
    // Store the list of the server's own RDB files, as the last step of a rewrite does. At this point, the
    // server has not yet seen the child exit.
    env.server.with_persistence(|persistence, ctx| persistence.store_own_rdb_files(ctx));
    assert!(OwnRdbFiles::load(Path::new("appendonlydir/appendonly.aof.rdb-files")).is_own("dump.rdb"));
    env.server.persistence.kill_child_now();
}

fn stored_usage() -> AofUsage {
    AofRecord::load(Path::new("appendonlydir/appendonly.aof.rdb-files")).usage()
}

#[test]
fn bgsave_that_outlasts_the_aof_does_not_mark_it_as_in_use_again() {
    let mut env = TestEnv::new(&[("snapshot-method", "thread")]);
    env.server.persistence.inline_child = true;
    let client = env.client();
    env.send(client, &["SET a 1", "BGSAVE", "CONFIG SET appendonly no"]);
    for _ in 0..5 {
        env.advance_time(100);
    }
    assert!(Path::new("dump.rdb").exists());
    assert_eq!(stored_usage(), AofUsage::TurnedOff);
}

#[test]
fn mark_that_a_full_disk_has_left_is_cleared_by_the_next_save() {
    let mut env = TestEnv::new(&[]);
    DiskFault::inject(Some(DiskFault {
        operation: FileOperation::Write,
        errno: libc::ENOSPC,
        after_bytes: 0,
    }));
    assert_eq!(query(&mut env.server, "CONFIG SET appendonly no"), "+OK\r\n");
    DiskFault::inject(None);
    assert_ne!(stored_usage(), AofUsage::TurnedOff);
    query(&mut env.server, "SAVE");
    assert_eq!(stored_usage(), AofUsage::TurnedOff);
}

#[test]
fn crash_while_writing_first_base_leaves_no_partial_base() {
    let mut env = TestEnv::new(&[("appendonly", "no")]);
    let client = env.client();
    env.send(client, &[&format!("SET a {}", "v".repeat(100_000)), "SAVE"]);
    let options = [("appendonly", "yes"), ("save", ""), ("rdbcompression", "no")];
    for nth in 0.. {
        DiskFault::fail_nth(nth, i64::MAX);
        // Vary the time, which is part of the names of archived files.
        start_at(&options, Background::inline(), START_MS + nth * 1000);
        let no_fault_hit = DiskFault::until_nth() >= 0;
        DiskFault::fail_nth(i64::MAX, 0);
        if no_fault_hit {
            break;
        }
    }
    assert_eq!(query(&mut restarted(), "STRLEN a"), ":100000\r\n");
    for entry in std::fs::read_dir("appendonlydir").unwrap().map(Result::unwrap) {
        let (name, bytes) = (entry.file_name(), std::fs::read(entry.path()).unwrap());
        // A complete RDB ends with the EOF opcode and an 8-byte checksum.
        let is_complete = bytes.len() > 100_000 && bytes[bytes.len() - 9] == 0xff;
        assert!(is_complete || !name.to_string_lossy().contains(".base."), "{name:?}");
    }
    let files = std::fs::read_dir(".").unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(files.filter(|name| name.to_string_lossy().starts_with("temp-")).count(), 0);
}

#[test]
fn enabling_aof_fails_while_another_server_uses_it() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    env.send(client, &["SET a 1"]);
    let manifest = std::fs::read(MANIFEST).unwrap();
    let mut other = start_at(&[("appendonly", "no"), ("save", "")], Background::inline(), START_MS);
    for request in ["CONFIG SET appendonly yes", "BGREWRITEAOF", "BACKUP START"] {
        assert!(query(&mut other, request).starts_with("-ERR"), "{request}");
    }
    assert_eq!(std::fs::read(MANIFEST).unwrap(), manifest);
    env.send(client, &["CONFIG SET appendonly no"]);
    assert_eq!(query(&mut other, "CONFIG SET appendonly yes"), "+OK\r\n");
}

#[test]
fn repair_of_a_hole_in_the_unsynced_tail_keeps_fsynced_writes() {
    for policy in ["always", "everysec"] {
        let mut env = TestEnv::new(&[("appendfsync", policy)]);
        let (client, other) = (env.client(), env.client());
        env.send(client, &["SET promised 1", "WAITAOF 1 0 0"]);
        env.drain_background();
        let synced_len = std::fs::read(INCR).unwrap().len();
        env.send(other, &[&format!("SET large {}", "x".repeat(9000))]);
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        let mut bytes = std::fs::read(INCR).unwrap();
        bytes[synced_len..4096].fill(0);
        std::fs::write(INCR, bytes).unwrap();
        let options = [("appendonly", "yes"), ("aof-load-corrupt-tail-max-size", "100000")];
        let mut server = start_at(&options, Background::inline(), START_MS);
        assert_eq!(query(&mut server, "MGET promised large"), "*2\r\n$1\r\n1\r\n$-1\r\n", "{policy}");
    }
}

#[test]
fn aof_that_keeps_being_replaced_is_moved_aside_three_times_until_bgrewriteaof() {
    let mut env = TestEnv::new(&[]);
    let client = env.client();
    env.send(client, &["SET a 1"]);
    for round in 1..=4 {
        std::fs::write(MANIFEST, "file other seq 1 type i\n").unwrap();
        env.advance_time(1100);
        if round < 4 {
            env.advance_time(60_000);
            env.wait_for_rewrite();
        }
    }
    for _ in 0..30 {
        env.advance_time(60_000);
    }
    let names = std::fs::read_dir(".").unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("kept-")).count(), 3);
    assert!(query(&mut env.server, "SET a 2").starts_with("-MISCONF"));
    env.send(client, &["BGREWRITEAOF"]);
    env.wait_for_rewrite();
    assert_eq!(query(&mut restarted(), "GET a"), "$1\r\n1\r\n");
}

#[test]
fn deleted_aof_dir_rejects_writes_until_rewrite() {
    for policy in ["always", "everysec", "no"] {
        let mut env = TestEnv::new(&[("appendfsync", policy)]);
        let (client, other) = (env.client(), env.client());
        env.send(client, &["SET a 1"]);
        env.advance_time(1100);
        env.take_output(client);
        std::fs::remove_dir_all("appendonlydir").unwrap();
        // Put a file in the way, so that the directory cannot be recreated.
        std::fs::write("appendonlydir", b"").unwrap();
        if policy == "always" {
            env.send(client, &["SET b 2"]);
            for _ in 0..5 {
                env.server.background.wait_idle();
                env.server.on_background_jobs_done();
            }
            let disconnected = env.server.clients.get(client).is_none_or(|client| client.close.is_some());
            assert!(disconnected, "a write to a deleted file must not be acknowledged");
        }
        env.advance_time(1100);
        env.advance_time(1100);
        assert!(matches!(env.server.persistence.aof.failure(), Some(AofFailure::Broken(_))), "{policy}");
        env.send(other, &["SET c 3"]);
        let rejection = String::from_utf8(env.take_output(other)).unwrap();
        assert!(rejection.starts_with("-MISCONF Errors writing to the AOF file"), "{policy}: {rejection}");
        std::fs::remove_file("appendonlydir").unwrap();
        env.send(other, &["BGREWRITEAOF"]);
        env.wait_for_rewrite();
        env.take_output(other);
        env.send(other, &["SET d 4"]);
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking), "{policy}");
        let values = env.after_power_cut(|| query(&mut restarted(), "MGET a c d"));
        assert_eq!(values, "*3\r\n$1\r\n1\r\n$-1\r\n$1\r\n4\r\n", "{policy}");
    }
}

#[test]
fn recreated_data_dir_receives_rewritten_aof() {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let client = env.client();
    env.send(client, &["SET a 1"]);
    env.drain_background();
    env.take_output(client);
    let dir = std::env::current_dir().unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    env.advance_time(1100);
    env.send(client, &["SET a 2"]);
    assert!(env.take_output(client).starts_with(b"-MISCONF"));
    // The automatic rewrite after the failure may have been first.
    std::fs::create_dir_all(&dir).unwrap();
    env.send(client, &["BGREWRITEAOF"]);
    env.wait_for_rewrite();
    env.take_output(client);
    env.send(client, &["SET b 2", "SAVE"]);
    env.drain_background();
    assert_eq!(env.take_output(client), b"+OK\r\n+OK\r\n");
    assert!(dir.join("dump.rdb").exists());
    assert_eq!(query(&mut restarted(), "MGET a b"), "*2\r\n$1\r\n1\r\n$1\r\n2\r\n");
}

#[test]
fn full_disk_does_not_prevent_shutdown_or_startup() {
    for policy in ["always", "everysec", "no"] {
        let mut env = TestEnv::new(&[("appendfsync", policy)]);
        env.server.config.set(&[(b"save", b"3600 1")]).unwrap();
        let client = env.client();
        env.send(client, &["SET a 1"]);
        env.advance_time(1100);
        let full = DiskFault { operation: FileOperation::Write, errno: libc::ENOSPC, after_bytes: 0 };
        DiskFault::inject(Some(full));
        env.send(client, &["SET a 2"]);
        env.advance_time(100);
        assert_eq!(env.server.persistence.aof.state(), AofState::On);
        env.server.shutdown_by_signal(Signal::Terminate);
        env.server.run_cron();
        assert!(env.server.env.take_net_requests().contains(&NetOp::Exit(0)), "{policy}");
        assert_eq!(query(&mut restarted(), "GET a"), "$1\r\n1\r\n", "{policy}");
        DiskFault::inject(None);
    }
}

/// Deletes the AOF, and requests a shutdown before the server has noticed.
fn stop_after_deleting_aof() -> TestEnv {
    let mut env = TestEnv::new(&[("shutdown-timeout", "0")]);
    let client = env.client();
    env.send(client, &["SET a 1"]);
    env.drain_background();
    std::fs::remove_dir_all("appendonlydir").unwrap();
    env.server.shutdown_by_signal(Signal::Terminate);
    env.server.shutdown_cron();
    assert!(env.server.lifecycle.pending_shutdown().is_some());
    env
}

#[test]
fn shutdown_stays_pending_until_the_aof_is_repaired() {
    let mut env = stop_after_deleting_aof();
    env.wait_for_rewrite();
    env.advance_time(100);
    assert!(env.server.lifecycle.is_exiting());
    assert_eq!(query(&mut restarted(), "GET a"), "$1\r\n1\r\n");
}

#[test]
fn pending_shutdown_fails_with_the_repair_of_the_aof_and_can_be_repeated() {
    let mut env = stop_after_deleting_aof();
    std::fs::write("appendonlydir", b"").unwrap();
    for _ in 0..5 {
        env.advance_time(100);
    }
    assert!(!env.server.lifecycle.is_shutting_down() && !env.server.lifecycle.is_exiting());
    std::fs::remove_file("appendonlydir").unwrap();
    env.server.shutdown_by_signal(Signal::Terminate);
    env.wait_for_rewrite();
    env.advance_time(100);
    assert!(env.server.lifecycle.is_exiting());
}

#[test]
fn forced_shutdown_ends_the_wait_for_the_repair_of_the_aof() {
    let mut env = stop_after_deleting_aof();
    query(&mut env.server, "SHUTDOWN FORCE");
    assert!(env.server.lifecycle.is_exiting());
}

#[test]
fn path_check_is_not_counted_as_fsync() {
    let mut env = TestEnv::new(&[]);
    env.server.advance_ms(1_100);
    env.server.begin_iteration();
    env.server.run_cron();
    assert_eq!(env.server.persistence.aof.pending_fsyncs(), 0);
    env.server.advance_ms(1);
    env.drain_background();
    assert_eq!(env.server.persistence.aof.stats.fsync_durations.sum_ns, 0);
}

/// Runs an AOF rewrite, with writes before, during and after it. After the first write, `count` file
/// operations fail, starting with operation number `nth`. Returns the last acknowledged value.
fn rewrite_under_faults(env: &mut TestEnv, nth: i64, count: i64) -> u64 {
    let (mut acknowledged, mut value) = (0, 0);
    let mut write = |env: &mut TestEnv| {
        value += 1;
        let client = env.client();
        env.send(client, &[&format!("SET k {value}")]);
        env.drain_background();
        if env.take_output(client) == b"+OK\r\n" {
            acknowledged = value;
        }
        env.server.on_connection_closed(client);
    };
    write(env);
    DiskFault::fail_nth(nth, count);
    write(env);
    let client = env.client();
    env.send(client, &["BGREWRITEAOF"]);
    for _ in 0..60 {
        write(env);
        env.advance_time(100);
        std::thread::sleep(std::time::Duration::from_millis(1));
        if !env.server.persistence.aof.rewrite.is_running() {
            break;
        }
    }
    write(env);
    acknowledged
}

#[test]
fn acknowledged_writes_survive_any_failed_file_operation() {
    for policy in ["always", "no"] {
        for (count, scenario) in [(1, "fails once"), (i64::MAX, "fails permanently")] {
            let mut operations = 0;
            for nth in 0.. {
                let mut env = TestEnv::new(&[("appendfsync", policy)]);
                let acknowledged = rewrite_under_faults(&mut env, nth, count);
                operations = nth;
                let no_fault_hit = DiskFault::until_nth() >= 0;
                DiskFault::fail_nth(i64::MAX, 0);
                let found = env.after_crash(|| query(&mut restarted(), "GET k"));
                let found: u64 = found.lines().nth(1).and_then(|line| line.parse().ok()).unwrap_or(0);
                assert!(found >= acknowledged, "{policy}: {nth} {scenario}: {found} of {acknowledged}");
                if no_fault_hit {
                    break;
                }
                if count == 1 {
                    // The server recovers from a single failure.
                    let client = env.client();
                    env.advance_time(1100);
                    env.send(client, &["BGREWRITEAOF"]);
                    env.wait_for_rewrite();
                    env.take_output(client);
                    env.send(client, &["SET k last"]);
                    env.drain_background();
                    assert_eq!(env.take_output(client), b"+OK\r\n", "{policy}: {nth} {scenario}");
                    assert_eq!(
                        env.after_crash(|| query(&mut restarted(), "GET k")),
                        "$4\r\nlast\r\n",
                        "{policy}: {nth} {scenario}"
                    );
                }
            }
            assert!(operations > 10, "a rewrite must perform more than 10 file operations");
        }
    }
}

#[test]
fn failed_switch_to_cluster_mode_keeps_standalone_server_working() {
    let faults: [fn(); 2] = [
        || std::fs::write("cluster-6379", "").unwrap(),
        || {
            DiskFault::inject(Some(DiskFault {
                operation: FileOperation::Rename,
                errno: libc::EIO,
                after_bytes: 0,
            }))
        },
    ];
    for (number, inject) in faults.into_iter().enumerate() {
        let mut env = TestEnv::new(&[]);
        inject();
        let client = env.client();
        env.send(client, &["SELECT 1", "CLUSTER ADDSLOTS 1"]);
        let replies = String::from_utf8(env.take_output(client)).unwrap();
        assert!(replies.starts_with("+OK\r\n-ERR ."), "{number}: {replies}");
        DiskFault::inject(None);
        env.send(client, &["SET a 1", "SELECT 2", "SET a 2"]);
        assert_eq!(env.take_output(client), b"+OK\r\n+OK\r\n+OK\r\n", "{number}");
        assert!(env.server.config.appendonly && !env.server.config.cluster_enabled, "{number}");
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        let mut server = restarted();
        assert_eq!(query(&mut server, "DBSIZE"), ":0\r\n", "{number}");
        assert_eq!(server.keyspace.db(2).len(), 1, "{number}");
    }
}

#[test]
fn successful_write_retry_is_followed_by_an_fsync() {
    let mut env = TestEnv::new(&[("appendfsync", "no")]);
    let writer = env.client();
    inject_fault(FileOperation::Write, libc::ENOSPC);
    env.send(writer, &["SET k 1"]);
    env.drain_background();
    inject_fault(FileOperation::Sync, libc::EIO);
    env.advance_time(1100);
    env.drain_background();
    assert!(matches!(env.server.persistence.aof.failure(), Some(AofFailure::Broken(_))));
}

#[test]
fn failed_write_is_revealed_only_once_it_is_durable_and_other_reads_continue() {
    let mut env = TestEnv::new(&[("appendfsync", "always"), ("notify-keyspace-events", "E$")]);
    let [writer, early, late, other, subscriber] = [(); 5].map(|()| env.client());
    env.send(writer, &["SET k 1", "SET other 1", "SET brief 1 PX 500"]);
    env.drain_background();
    env.send(subscriber, &["SUBSCRIBE __keyevent@0__:set"]);
    env.take_output(subscriber);
    inject_fault(FileOperation::Write, libc::ENOSPC);
    env.server.send(writer, "SET k 2");
    env.send(early, &["GET k"]);
    for _ in 0..3 {
        env.advance_time(1100);
    }
    env.send(late, &["GET k"]);
    for (request, reply) in [("GET other", "$1\r\n1\r\n"), ("GET brief", "$-1\r\n"), ("TTL brief", ":-2\r\n")]
    {
        env.send(other, &[request]);
        assert_eq!(env.take_text(other), reply, "{request}");
    }
    assert_eq!([early, late, subscriber].map(|client| env.take_text(client)), [""; 3]);
    DiskFault::inject(None);
    env.advance_time(1100);
    assert_eq!([early, late].map(|client| env.take_text(client)), ["$1\r\n2\r\n"; 2]);
    assert!(env.take_text(subscriber).ends_with("\r\nk\r\n"));
    assert_eq!(env.after_power_cut(|| query(&mut restarted(), "GET k")), "$1\r\n2\r\n");
}

#[test]
fn switch_to_always_during_a_failure_holds_no_earlier_write() {
    let mut env = TestEnv::new(&[("appendfsync", "no")]);
    let (writer, operator) = (env.client(), env.client());
    inject_fault(FileOperation::Write, libc::ENOSPC);
    env.send(writer, &["SET k 1"]);
    env.send(operator, &["CONFIG SET appendfsync always", "GET k"]);
    assert_eq!(env.take_text(operator), "+OK\r\n$1\r\n1\r\n");
    DiskFault::inject(None);
}
