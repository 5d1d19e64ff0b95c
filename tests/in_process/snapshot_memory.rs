//! A snapshot neither evicts keys nor lifts `maxmemory`. One workload runs on two servers, of which one has a
//! snapshot whose writer never advances, and their counted memory must agree.

use aikv::testing::TestServer;
use aikv_config::Config;
use aikv_db::keyspace::snapshot::{SnapshotOptions, SnapshotWriter};
use aikv_sys::alloc::ledger::RetainedMemory;
use aikv_sys::util::rng::test_seed;

/// Lua statements that run for each `i`. `r` is a random number, and `text` has a random length.
const FILL: &str = "call('hset', 'hash', i, text) call('sadd', 'set', 'm' .. i) call('zadd', 'zset', r, i) \
    call('rpush', 'list', text) call('xadd', 'stream', '*', 'f', text) call('set', i, text) \
    call('hpexpire', 'hash', 1e9 + r, 'fields', 1, i) call('hset', 'small' .. i % 500, i, text)";
const CHANGES: &[&str] = &[
    "",
    "call('hset', 'hash', r, text) call('srem', 'set', 'm' .. r) call('zincrby', 'zset', i, r)",
    "call('lpop', 'list') call('xadd', 'stream', 'maxlen', 5000, '*', 'f', text) call('append', r, text)",
    "call('hdel', 'small' .. r % 500, r) call('del', r) call('setbit', 'bitmap', r, 1)",
    "call('del', 'hash', 'zset', 'stream', 'untouched') call('set', 'list', 1)",
    "if i == 1 then call('flushdb') end",
];
const ELEMENTS: usize = 10_000;

fn run(server: &mut TestServer, seed: u64, count: usize, statement: &str) {
    let client = server.connect();
    let script = format!(
        "local call = redis.call math.randomseed({}) for i = 1, {count} do \
         local r, text = math.random({ELEMENTS}), string.rep('x', math.random(400)) {statement} end \
         collectgarbage()",
        seed % 1000
    );
    assert_eq!(server.request(client, &format!("EVAL \"{script}\" 0")), "$-1\r\n", "{statement}");
}

/// Returns the counted memory after each of the [`CHANGES`]. Must run on a thread of its own.
fn counted_bytes(seed: u64, has_snapshot: bool) -> Vec<usize> {
    let mut server = TestServer::new(Config::default());
    let empty_bytes = server.keyspace.counted_bytes();
    run(&mut server, seed, ELEMENTS, FILL);
    run(&mut server, seed, 1, "call('setbit', 'bitmap', 3e7, 1) call('copy', 'hash', 'untouched')");
    let options =
        SnapshotOptions { writer: SnapshotWriter::Thread, stall_timeout_ms: 1, skipped_barrier: None };
    let snapshot = has_snapshot.then(|| server.keyspace.start_snapshot(options));
    let counted = Vec::from_iter(CHANGES.iter().map(|change| {
        run(&mut server, seed, ELEMENTS / 4, change);
        while server.keyspace.can_scan_for_snapshot() {
            server.keyspace.scan_for_snapshot(100);
        }
        server.keyspace.counted_bytes().saturating_sub(empty_bytes)
    }));
    assert_eq!(RetainedMemory::total_bytes() > 10 << 20, has_snapshot);
    drop(snapshot);
    server.before_sleep();
    assert_eq!(RetainedMemory::total_bytes(), 0);
    counted
}

#[test]
fn snapshot_that_never_advances_does_not_change_the_counted_memory() {
    let seed = test_seed();
    let threads =
        [false, true].map(|has_snapshot| std::thread::spawn(move || counted_bytes(seed, has_snapshot)));
    let [without, with] = threads.map(|thread| thread.join().unwrap());
    for ((without, with), change) in without.into_iter().zip(with).zip(CHANGES) {
        assert!(
            with.abs_diff(without) <= without * 3 / 100 + (1 << 20),
            "{with} for {without} after {change}"
        );
    }
}
