//! The AOF with its journal: restarts from the fsynced bytes alone, and rings that do not fit their file.

use super::aof::{TestEnv, inject_fault, query, start_at};
use crate::testing::START_MS;
use aikv_db::client_id::ClientIndex;
use aikv_persistence::aof::check::{AofChecker, CheckMode, CheckResult};
use aikv_persistence::aof::opened::{IncrItem, OpenedAof};
use aikv_sys::background::Background;
use aikv_sys::file::{self, DiskFault, FileOperation};
use aikv_sys::journal::JournalTail;
use std::fs;

const LOG: &str = "appendonlydir/appendonly.aof.1.incr.aof";
const RING: &str = "appendonlydir/appendonly.aof.1.incr.journal";
const MANIFEST: &str = "appendonlydir/appendonly.aof.manifest";
const OPTIONS: &[(&str, &str)] =
    &[("appendonly", "yes"), ("save", ""), ("appendfsync", "always"), ("fsync-journal", "yes")];

/// Returns a server whose counter `n` is 3. Only the ring has the last two increments durably.
fn server_with_open_ring() -> (TestEnv, ClientIndex) {
    let mut env = TestEnv::new(OPTIONS);
    let client = env.client();
    for _ in 0..3 {
        write(&mut env, client, &["INCR n"]);
    }
    assert!(env.disk.synced_bytes(LOG.as_ref()) < log_length() && is_ring_open());
    (env, client)
}

fn write(env: &mut TestEnv, client: ClientIndex, requests: &[&str]) {
    env.send(client, requests);
    env.drain_background();
    assert!(!env.take_output(client).is_empty(), "{:.40} has no reply", requests[0]);
}

fn log_length() -> u64 {
    fs::metadata(LOG).unwrap().len()
}

fn is_ring_open() -> bool {
    JournalTail::read(RING.as_ref()).unwrap().is_some()
}

fn counter_after_restart() -> u64 {
    let reply = query(&mut start_at(OPTIONS, Background::inline(), START_MS), "GET n");
    reply.lines().nth(1).map_or(0, |count| count.parse().unwrap())
}

fn counter_for_the_tools() -> u64 {
    let (aof, mut count) = (OpenedAof::open(MANIFEST.as_ref()).unwrap(), 0);
    let mut visit = |item: IncrItem<'_>| {
        count += u64::from(matches!(item, IncrItem::Command(args) if args.get(0) == b"INCR"));
        Ok(())
    };
    aof.read_incrs(&Default::default(), &mut visit).unwrap();
    count
}

fn check(mode: CheckMode) -> CheckResult {
    AofChecker::new(mode, &mut Vec::new(), &mut || true).run(MANIFEST.as_ref()).unwrap()
}

fn kept_files() -> Vec<String> {
    let names =
        file::list("appendonlydir".as_ref()).unwrap().into_iter().map(|path| path.display().to_string());
    names.filter(|name| name.contains(".cut-")).collect()
}

fn edit_log(edit: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(LOG).unwrap();
    edit(&mut bytes);
    fs::write(LOG, bytes).unwrap();
}

#[test]
fn reply_waits_for_the_fsync_of_the_ring() {
    let (mut env, client) = server_with_open_ring();
    env.disk.block();
    env.send(client, &["INCR n"]);
    aikv_testkit::wait_until("the record is written", || {
        JournalTail::read(RING.as_ref()).unwrap().is_some_and(|tail| tail.end() == log_length())
            && counter_for_the_tools() == 4
    });
    env.server.on_background_jobs_done();
    assert_eq!((env.take_output(client), env.after_power_cut(counter_after_restart)), (Vec::new(), 3));
    env.disk.unblock();
    env.drain_background();
    assert_eq!((env.take_output(client), env.after_power_cut(counter_after_restart)), (b":4\r\n".into(), 4));
}

#[test]
fn acknowledged_writes_survive_a_power_cut_at_each_step_of_two_laps() {
    let (mut env, client) = server_with_open_ring();
    for count in 4..50 {
        // Two batches are too large for the ring.
        let bytes = if [5, 45].contains(&count) { 300_000 } else { 240_000 };
        write(
            &mut env,
            client,
            &["INCR n", &format!("EVAL \"redis.call('set', 'v', ('x'):rep({bytes}))\" 0")],
        );
        let found = env.after_power_cut(|| (counter_for_the_tools(), counter_after_restart()));
        assert_eq!(found, (count, count));
    }
}

#[test]
fn start_completes_the_file_despite_a_failure_at_each_step() {
    let (env, _) = server_with_open_ring();
    let complete = fs::read(LOG).unwrap();
    for step in 0..12 {
        env.after_power_cut(|| {
            assert!(log_length() < complete.len() as u64);
            assert_eq!(check(CheckMode::ReadOnly), CheckResult::Valid);
            DiskFault::fail_nth(step, i64::MAX);
            let _failed =
                AofChecker::new(CheckMode::Fix, &mut Vec::new(), &mut || true).run(MANIFEST.as_ref());
            DiskFault::fail_nth(i64::MAX, 0);
            assert_eq!((counter_after_restart(), kept_files()), (3, Vec::new()), "step {step}");
            assert!(fs::read(LOG).unwrap() == complete && !file::exists(RING.as_ref()).unwrap());
        });
    }
}

#[test]
fn hole_after_the_acknowledged_bytes_is_moved_aside_but_no_earlier_one() {
    let (env, _) = server_with_open_ring();
    let complete = fs::read(LOG).unwrap();
    let with_zeros =
        |count| [&b"*2\r\n$4\r\nINCR\r\n"[..], &vec![0; count], b"*1\r\n$4\r\nPING\r\n"].concat();
    let tail = &with_zeros(1024)[..];
    env.after_power_cut(|| {
        fs::write(LOG, [complete.clone(), with_zeros(7)].concat()).unwrap();
        assert_eq!(check(CheckMode::ReadOnly), CheckResult::Invalid, "no disk leaves such a hole");
    });
    env.after_power_cut(|| {
        fs::write(LOG, [&complete[..], tail].concat()).unwrap();
        assert_eq!((counter_for_the_tools(), counter_after_restart()), (3, 3));
        assert_eq!(fs::read(&kept_files()[0]).unwrap(), tail);
    });
    env.after_power_cut(|| {
        fs::write(LOG, [&complete[..], tail].concat()).unwrap();
        edit_log(|bytes| bytes[..4].fill(0));
        assert_eq!(check(CheckMode::ReadOnly), CheckResult::Invalid);
    });
}

#[test]
fn ring_that_does_not_fit_is_kept_aside_and_changes_nothing() {
    let (env, _) = server_with_open_ring();
    let appended = |bytes: &mut Vec<u8>| bytes.extend(b"*3\r\n$3\r\nSET\r\n$1\r\nn\r\n$2\r\n70\r\n");
    for (edit, counter) in [(appended as fn(&mut Vec<u8>), 70), (Vec::clear, 0)] {
        env.after_power_cut(|| {
            edit_log(edit);
            assert_eq!(counter_after_restart(), counter);
            assert!(JournalTail::read(kept_files()[0].as_ref()).unwrap().is_some());
        });
    }
}

#[test]
fn damaged_ring_is_kept_aside() {
    let (env, _) = server_with_open_ring();
    env.after_power_cut(|| {
        fs::write(RING, "garbage").unwrap();
        assert_eq!((counter_after_restart(), fs::read(&kept_files()[0]).unwrap()), (1, b"garbage".into()));
    });
}

#[test]
fn recovery_keeps_the_time_of_the_file_and_accepts_any_name_in_the_manifest() {
    let (env, _) = server_with_open_ring();
    for (name, counter) in [("old.aof.1.incr", 3), ("tail", 1)] {
        env.after_power_cut(|| {
            let path = format!("appendonlydir/{name}.aof");
            fs::rename(LOG, &path).unwrap();
            fs::rename(RING, format!("appendonlydir/{name}.journal")).unwrap();
            fs::write(MANIFEST, fs::read_to_string(MANIFEST).unwrap().replace("appendonly.aof.1.incr", name))
                .unwrap();
            fs::File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            let mut server = start_at(OPTIONS, Background::inline(), START_MS);
            assert_eq!(fs::metadata(&path).unwrap().modified().unwrap(), std::time::UNIX_EPOCH);
            assert_eq!(query(&mut server, "INCR n"), format!(":{}\r\n", counter + 1));
        });
    }
}

#[test]
fn ring_does_not_bring_back_what_a_truncation_has_removed() {
    let mut env = TestEnv::new(&[OPTIONS, &[("aof-timestamp-enabled", "yes")]].concat());
    let client = env.client();
    write(&mut env, client, &["INCR n"]);
    write(&mut env, client, &["INCR n"]);
    env.server.time.clock.advance(5_000_000_000);
    env.server.begin_iteration();
    write(&mut env, client, &["FLUSHALL"]);
    env.after_power_cut(|| {
        assert_eq!(check(CheckMode::TruncateTo(START_MS / 1000 + 1)), CheckResult::Valid);
        assert_eq!(counter_after_restart(), 2);
    });
}

#[test]
fn file_stands_alone_when_idle_and_its_ring_ends_with_it() {
    let (mut env, client) = server_with_open_ring();
    aikv_testkit::wait_until("the ring is closed", || {
        env.advance_time(1000);
        !is_ring_open()
    });
    assert_eq!(env.disk.synced_bytes(LOG.as_ref()), log_length());
    for request in ["CONFIG SET fsync-journal no", "CONFIG SET appendfsync everysec", "BGREWRITEAOF"] {
        write(&mut env, client, &["CONFIG SET appendfsync always fsync-journal yes", "INCR n"]);
        assert!(is_ring_open(), "{request}");
        write(&mut env, client, &[request, "INCR n"]);
        env.advance_time(1000);
        env.wait_for_rewrite();
        assert!(!file::exists(RING.as_ref()).unwrap(), "{request}");
    }
    write(&mut env, client, &["INCR n"]);
    env.send(client, &["SHUTDOWN NOSAVE"]);
    let files = file::list("appendonlydir".as_ref()).unwrap();
    assert!(files.iter().all(|path| path.extension() != Some("journal".as_ref())), "{files:?}");
    assert_eq!(env.after_power_cut(counter_after_restart), 10);
}

#[test]
fn ring_outlasts_a_failed_fsync_until_the_rewrite_has_succeeded() {
    let (mut env, _) = server_with_open_ring();
    inject_fault(FileOperation::Sync, libc::EIO);
    aikv_testkit::wait_until("the background fsync has failed", || {
        env.advance_time(1000);
        env.server.persistence.aof.is_broken()
    });
    env.advance_time(1000);
    DiskFault::inject(None);
    assert_eq!(env.after_power_cut(counter_after_restart), 3);
    env.advance_time(11_000);
    env.wait_for_rewrite();
    assert!(!env.server.persistence.aof.is_broken() && !file::exists(RING.as_ref()).unwrap());
    assert_eq!(env.after_power_cut(counter_after_restart), 3);
}

#[test]
fn deleted_ring_is_created_again() {
    let (mut env, client) = server_with_open_ring();
    fs::remove_file(RING).unwrap();
    env.advance_time(1000);
    write(&mut env, client, &["INCR n"]);
    assert!(is_ring_open());
    assert_eq!(env.after_power_cut(counter_after_restart), 4);
}
