//! The memory guard, in a simulated container whose free memory each test sets.

use crate::fixture::Fixture;
use aikv_db::client_id::ClientIndex;
use aikv_sys::alloc::ledger::{Buffer, BufferMemory};
use aikv_sys::alloc::{headroom, limit};

const MIB: usize = 1 << 20;
/// The margin is 256 MiB.
const LARGE: usize = 65_536 * MIB;
const AMPLE: usize = 600 * MIB;
const SHORT: usize = 300 * MIB;
/// After growth, only small requests are admitted here, and none at `OUT`.
const NEARLY_OUT: usize = 200 * MIB;
const OUT: usize = 80 * MIB;
/// No write is admitted here, even without growth.
const EXHAUSTED: usize = 40 * MIB;
const OK: &str = "+OK\r\n";

impl Fixture {
    fn in_container(limit_bytes: usize, options: &[(&str, &str)]) -> Fixture {
        let mut test = Fixture::with_options(options);
        limit::simulate(limit_bytes, limit_bytes, 0);
        test.set_free(limit_bytes / 3);
        test
    }

    fn set_free(&mut self, free_bytes: usize) {
        let limit_bytes = limit::MemoryLimit::lowest().measure_container().unwrap().limit_bytes;
        limit::simulate(limit_bytes, free_bytes, limit_bytes - free_bytes);
        self.advance(1000);
    }

    /// Lets memory run out, and the server grow by the returned block afterward.
    #[must_use]
    fn grow_to_nearly_out(&mut self) -> Vec<u8> {
        self.set_free(NEARLY_OUT);
        let data = Vec::with_capacity(40 * MIB);
        self.advance(1000);
        data
    }

    /// Runs an iteration after `ms`.
    fn advance(&mut self, ms: u64) {
        self.server.advance_ms(ms);
        self.server.begin_iteration();
        let start_ns = self.server.time.now.mono_ns;
        self.server.run_cron();
        self.server.before_sleep();
        for index in self.server.clients.take_woken() {
            self.server.process_input(index);
        }
        self.server.end_iteration(start_ns);
    }

    fn info(&mut self, field: &str) -> String {
        let observer = self.server.connect();
        let info = self.server.request(observer, "INFO");
        info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap().to_owned()
    }

    /// Connects a client that sends `sent_bytes` of a value of `bytes`.
    fn upload(&mut self, sent_bytes: usize, bytes: usize) -> ClientIndex {
        let client = self.server.connect();
        self.server.send(client, &format!("*3\r\n$3\r\nSET\r\n$1\r\nu\r\n${bytes}"));
        self.server.send_raw(client, &vec![b'x'; sent_bytes]);
        client
    }
}

#[test]
fn full_container_refuses_only_growth_and_only_until_memory_is_free() {
    let mut test = Fixture::in_container(LARGE, &[]);
    test.set_free(SHORT);
    assert!(!test.request("MSET a 1 b 1; RPUSH queue 1").contains("OOM"));
    test.set_free(EXHAUSTED);
    assert!(!test.request("SCRIPT LOAD return; RPOPLPUSH queue taken").contains("OOM"));
    test.set_free(SHORT);
    for number in 0..20 {
        test.run(&format!("SCRIPT LOAD --{number}{}", "x".repeat(60_000)));
    }
    test.set_free(EXHAUSTED);
    for growth in
        ["SET c 1", "SCRIPT LOAD 'return 1'", "EVAL \"redis.call('set', 'c', 1)\" 0", "MULTI; SET c 1; EXEC"]
    {
        assert!(test.request(growth).contains("-OOM"), "{growth}");
    }
    let has_written = "EVAL \"redis.call('del', 'b') redis.call('set', 'b', 2)\" 0";
    for other in ["GET a", "DEL a", "SCRIPT LOAD return", "EXPIRE b 99", has_written] {
        assert!(test.request(other).starts_with(['$', ':']), "{other}");
    }
    assert_eq!([test.info("memory_guard_state"), test.info("memory_guard_refusals")], ["refusing", "4"]);
    test.set_free(SHORT);
    assert_eq!(test.request("SET c 1"), OK);
}

#[test]
fn nothing_is_refused_without_the_option_or_on_a_replica() {
    for change in ["CONFIG SET memory-guard no", "REPLICAOF 127.0.0.1 1"] {
        let mut test = Fixture::in_container(LARGE, &[("replica-read-only", "no")]);
        test.set_free(EXHAUSTED);
        assert_eq!(test.request(&format!("{change}; SET a 1")), OK.repeat(2), "{change}");
    }
}

#[test]
fn server_does_not_yield_to_a_larger_process() {
    let mut test = Fixture::in_container(LARGE, &[]);
    let upload = test.upload(9 * MIB, 10 * MIB);
    limit::simulate(LARGE, 0, LARGE / 3);
    test.advance(1000);
    assert!(test.request("SET a 1") == OK && !test.is_closed(upload));
}

#[test]
fn largest_inputs_are_closed_until_8_mib_remain() {
    let mut test = Fixture::in_container(LARGE, &[]);
    let [small, large, medium] = [3, 6, 4].map(|mib| test.upload(mib * MIB, 7 * MIB));
    let transaction = test.server.connect();
    test.server.send(transaction, "MULTI");
    test.server.send_raw(transaction, &aikv_testkit::encode_request(&["SET", "k", &"x".repeat(5 * MIB)]));
    test.set_free(SHORT);
    assert_eq!(test.info("memory_guard_disconnections"), "0");
    test.set_free(OUT);
    assert_eq!([small, medium, transaction, large].map(|it| test.is_closed(it)), [false, false, true, true]);
}

#[test]
fn single_upload_may_use_the_start_of_the_margin() {
    let mut test = Fixture::in_container(LARGE, &[]);
    let upload = test.upload(20 * MIB, 20 * MIB);
    test.set_free(254 * MIB);
    assert!(test.request(&format!("SET a {}", "x".repeat(2000))) == OK && !test.is_closed(upload));
    test.server.advance_ms(10);
    test.server.begin_iteration();
    test.server.send_raw(upload, b"\r\n");
    assert_eq!(test.server.output(upload), OK);
}

#[test]
fn short_container_collects_the_garbage_of_scripts() {
    let mut test = Fixture::in_container(LARGE, &[]);
    test.run("EVAL \"local t = {} for i = 1, 200 do t[i] = string.rep('x', 1e5 + i) end\" 0");
    for (free_bytes, has_garbage) in [(AMPLE, true), (SHORT, false)] {
        test.set_free(free_bytes);
        assert_eq!(test.info("used_memory_lua").parse::<usize>().unwrap() > 10 * MIB, has_garbage);
    }
}

#[test]
fn server_near_its_smallest_size_takes_ordinary_writes_until_memory_is_exhausted() {
    let mut test = Fixture::in_container(LARGE, &[]);
    for (free_mib, is_accepted, step) in [
        (200, true, "memory runs out"),
        (170, true, "little growth"),
        (160, false, "an eighth of the margin"),
        (240, true, "a lower mark"),
        (200, false, "growth since that mark"),
        (300, true, "the mark is forgotten"),
        (80, true, "memory runs out again, and is critical"),
        (60, false, "memory is exhausted"),
    ] {
        // The allocator would round the size of one large block.
        let _data = Vec::from_iter((free_mib..300).map(|_| Vec::<u8>::with_capacity(MIB)));
        test.set_free(free_mib * MIB);
        assert_eq!(test.request("LPUSH jobs job").starts_with(':'), is_accepted, "{step}");
    }
}

#[test]
fn neither_a_neighbor_nor_a_temporary_buffer_is_growth() {
    let mut test = Fixture::in_container(LARGE, &[]);
    test.set_free(250 * MIB);
    let buffer = Buffer::with_capacity(50 * MIB);
    for free_mib in [250, 200] {
        test.set_free(free_mib * MIB);
        assert!(test.request("LPUSH jobs job").starts_with(':'));
    }
    drop(buffer);
    limit::simulate(LARGE, 150 * MIB, LARGE - 250 * MIB);
    test.advance(1000);
    assert_eq!([test.request("LPUSH jobs job"), test.info("memory_guard_state")], [":3\r\n", "out"]);
}

#[test]
fn small_requests_may_use_half_of_the_margin() {
    let mut test = Fixture::in_container(LARGE, &[]);
    let _data = test.grow_to_nearly_out();
    let script = format!("EVAL \"redis.call('set', 'k', ARGV[1]) --{}\" 0 VALUE", "x".repeat(2000));
    for request in ["SET k VALUE", "MULTI; SET a HALF; SET b HALF; EXEC", &script] {
        for (bytes, is_refused) in [(900, false), (1100, true)] {
            let request = request.replace("VALUE", "HALFHALF").replace("HALF", &"x".repeat(bytes / 2));
            let reply = test.request(&request);
            assert_eq!(reply.contains("'maxmemory'. The container is full."), is_refused, "{reply}");
        }
    }
}

#[test]
fn worker_can_save_a_large_job_again_while_even_small_new_jobs_are_refused() {
    let (mut test, data) = (Fixture::in_container(LARGE, &[]), "x".repeat(5000));
    test.run(&format!("HSET job data {data}"));
    let _data = test.grow_to_nearly_out();
    assert!(test.request(&format!("MULTI; HSET job data {data} status done; EXEC")).ends_with(":1\r\n"));
    assert_eq!(test.request(&format!("HSET new data {data}; RPUSH queue new")).matches("-OOM").count(), 2);
}

#[test]
fn script_is_refused_until_it_has_changed_something() {
    let mut test = Fixture::in_container(LARGE, &[]);
    test.run("ZADD old 0 a");
    test.set_free(EXHAUSTED);
    let script = "redis.call('zremrangebyscore', KEYS[1], 0, 0) return redis.call('zadd', KEYS[1], 1, 'b')";
    assert!(test.request(&format!("EVAL \"{script}\" 1 new")).starts_with("-OOM"));
    assert_eq!(test.request(&format!("EVAL \"{script}\" 1 old")), ":1\r\n");
}

#[test]
fn small_write_waits_although_larger_ones_have_been_refused() {
    let (mut test, _buffer) = (Fixture::in_container(LARGE, &[]), Buffer::with_capacity(100 * MIB));
    let _data = test.grow_to_nearly_out();
    test.advance(1000);
    assert_eq!(test.info("memory_guard_state"), "refusing");
    test.set_free(OUT);
    assert_eq!(test.request("SET a 1"), "");
    test.set_free(NEARLY_OUT);
    assert_eq!(test.server.output(test.client), OK);
}

#[test]
fn guard_visits_only_the_clients_with_much_input() {
    let mut test = Fixture::in_container(LARGE, &[]);
    let [_small, large] = [1000, MIB].map(|bytes| test.upload(bytes, bytes));
    assert_eq!(test.server.clients.with_large_input().count(), 1);
    test.server.send_raw(large, b"\r\n");
    test.server.send(large, "PING");
    test.advance(1000);
    assert_eq!(test.server.clients.with_large_input().count(), 0);
}

#[test]
fn stalled_replica_is_closed_unless_the_backlog_has_its_writes() {
    for (backlog_mib, must_close) in [(1, true), (20, false)] {
        let mut test = Fixture::in_container(LARGE, &[("repl-diskless-sync-delay", "0")]);
        test.server.repl_stream.set_backlog_size(backlog_mib << 20);
        let (replica, id) = (test.server.connect(), test.info("master_replid"));
        test.server.send(replica, &format!("PSYNC {id} 1"));
        for _ in 0..16 {
            test.run("EVAL \"redis.call('set', 'k', string.rep('x', 1e6))\" 0");
            test.advance(1);
        }
        test.set_free(OUT);
        assert_eq!(test.is_closed(replica), must_close);
        if must_close {
            let again = test.server.connect();
            test.server.send(again, "REPLCONF capa eof");
            test.server.output(again);
            test.server.send(again, "PSYNC ? -1");
            test.set_free(AMPLE);
            assert!(test.info("slave0").contains("wait_bgsave") && !test.server.persistence.has_child());
        }
    }
}

#[test]
fn indexing_pauses_only_while_memory_is_exhausted() {
    let mut test = Fixture::in_container(LARGE, &[]);
    test.run("EVAL \"for i = 1, 5000 do redis.call('hset', i, 't', i) end\" 0");
    test.run("CONFIG SET search-indexing no; FT.CREATE i SCHEMA t TAG");
    test.set_free(EXHAUSTED);
    test.run("CONFIG SET search-indexing yes");
    assert!(test.request("FT.SEARCH i * LIMIT 0 0").starts_with("-OOM The index is incomplete"));
    test.set_free(OUT + MIB);
    test.advance(100);
    assert_eq!(test.request("FT.SEARCH i * LIMIT 0 0"), "*1\r\n:5000\r\n");
}

#[test]
fn write_that_a_full_server_admits_is_indexed() {
    let mut test = Fixture::in_container(LARGE, &[]);
    test.run("FT.CREATE i SCHEMA views NUMERIC; HSET page views 0");
    let _data = test.grow_to_nearly_out();
    assert_eq!(
        test.request("HINCRBY page views 1; FT.SEARCH i '@views:[1 1]' LIMIT 0 0"),
        ":1\r\n*1\r\n:1\r\n"
    );
}

#[test]
fn rebuild_without_maxmemory_follows_the_headroom_and_its_pause_leaves_the_server_ready() {
    let mut test = Fixture::with_options(&[("search-indexing", "no")]);
    test.run("FT.CREATE i SCHEMA t TEXT SORTABLE UNF NOINDEX");
    test.run("EVAL \"for i = 1, 200 do redis.call('hset', i, 't', string.rep('a', 20000)) end\" 0");
    test.server.search.rescan_all();
    for (room_mib, expected) in [(1, "-OOM The index is incomplete"), (8, ":200")] {
        headroom::simulate(room_mib * MIB);
        let reply = test.request("CONFIG SET search-indexing yes; MULTI; FT.SEARCH i * LIMIT 0 0; EXEC");
        assert!(reply.contains(expected), "{reply}");
        assert_eq!(test.server.search.unready_reason(), None);
    }
}

#[test]
fn tracked_keys_are_small_and_are_invalidated_early_only_while_memory_is_out() {
    const KEYS: usize = 5000;
    let mut test = Fixture::in_container(LARGE, &[("tracking-table-max-keys", "0")]);
    test.run("HELLO 3; CLIENT TRACKING ON");
    let old_bytes = test.server.keyspace.counted_bytes();
    for (free_bytes, expected) in [(AMPLE, 0), (NEARLY_OUT, KEYS), (SHORT, 0)] {
        test.set_free(free_bytes);
        let mut invalidations = 0;
        for first in (0..KEYS).step_by(500) {
            let keys = Vec::from_iter((first..first + 500).map(|key| format!("user:{free_bytes}:{key:07}")));
            invalidations +=
                test.request(&format!("MGET {}; PING", keys.join(" "))).matches("invalidate").count();
        }
        assert_eq!(invalidations, expected);
    }
    let bytes_per_key = (test.server.keyspace.counted_bytes() - old_bytes) / (2 * KEYS);
    assert!(bytes_per_key <= 100, "{bytes_per_key}");
}

/// Returns a server on which a write waits, because the returned buffer is expected to be freed.
fn waiting_write(options: &[(&str, &str)]) -> (Fixture, BufferMemory) {
    let (mut test, buffer) = (Fixture::in_container(LARGE, options), BufferMemory::new(100 * MIB));
    test.set_free(EXHAUSTED);
    assert_eq!(test.request("EXISTS a; SET a 1"), ":0\r\n");
    (test, buffer)
}

#[test]
fn write_waits_for_as_long_as_memory_is_being_freed() {
    // Cold values wake the same queue.
    for compression in ["no", "yes"] {
        let (mut test, _buffer) = waiting_write(&[("value-compression", compression)]);
        for step in 1..4 {
            test.set_free(EXHAUSTED + step * 10 * MIB);
            assert_eq!(test.server.output(test.client), "");
        }
        test.set_free(SHORT);
        assert_eq!(test.server.output(test.client), OK);
    }
}

#[test]
fn after_a_second_without_progress_writes_fail_at_once_until_the_episode_ends() {
    let (mut test, _buffer) = waiting_write(&[]);
    test.advance(990);
    assert_eq!(test.server.output(test.client), "");
    test.advance(10);
    assert!(test.server.output(test.client).starts_with("-OOM"));
    test.set_free(EXHAUSTED + 20 * MIB);
    assert!(test.request("SET a 1").starts_with("-OOM"));
    test.set_free(SHORT);
    test.set_free(EXHAUSTED);
    assert_eq!(test.request("SET a 1"), "");
}

#[test]
fn short_container_is_defragmented_without_activedefrag() {
    let mut test = Fixture::in_container(64 * MIB, &[]);
    test.run("EVAL \"for i = 1, 8000 do redis.call('setrange', i, 1200, 'x') end\" 0");
    test.run("EVAL \"for i = 1, 8000, 2 do redis.call('del', i) end\" 0");
    limit::simulate_fragmentation(5 * MIB);
    for (free_mib, must_move) in [(10, false), (6, true)] {
        test.set_free(free_mib * MIB);
        test.advance(10);
        assert_eq!(test.info("active_defrag_hits") != "0", must_move);
    }
}

#[test]
fn pause_after_a_useless_defrag_pass_ends_with_activedefrag() {
    let options = [("active-defrag-threshold-lower", "0"), ("active-defrag-ignore-bytes", "1")];
    let mut test = Fixture::with_options(&options);
    test.run("SET key value");
    for _ in 0..2 {
        test.run("CONFIG SET activedefrag yes");
        test.run("CONFIG RESETSTAT");
        for _ in 0..3 {
            test.advance(1000);
        }
        assert_ne!([test.info("active_defrag_key_hits"), test.info("active_defrag_key_misses")], ["0", "0"]);
        test.run("CONFIG SET activedefrag no");
        test.advance(10);
    }
}

#[test]
fn fragmentation_is_no_growth_and_even_a_little_is_reclaimed_before_a_refusal() {
    let mut test = Fixture::in_container(LARGE, &[]);
    // Holes that are too small for a pass make memory critical, and larger ones then exhaust it.
    for (fragmented_mib, expected) in [(0, ":1\r\n"), (10, ":2\r\n"), (70, "")] {
        limit::simulate_fragmentation(fragmented_mib * MIB);
        test.set_free((130 - fragmented_mib) * MIB);
        assert_eq!(test.request("LPUSH jobs job"), expected);
    }
    test.set_free(130 * MIB);
    assert_eq!(test.server.output(test.client), ":3\r\n");
}

/// The margin is 1 MiB.
const SMALL: usize = 16 * MIB;

impl Fixture {
    /// Returns a cache with about 13 MiB of data.
    fn cache(options: &[(&str, &str)]) -> Fixture {
        let defaults = [("maxmemory", "16mb"), ("maxmemory-policy", "allkeys-lru")];
        let mut test = Fixture::in_container(SMALL, &defaults);
        while test.server.keyspace.counted_bytes() < 13 * MIB {
            test.run(&format!("SETRANGE {} 16000 x", test.server.keyspace.db(0).len()));
        }
        for (name, value) in options {
            assert_eq!(test.request(&format!("CONFIG SET {name} {value}")), OK);
        }
        test
    }

    /// Writes once any wait is over, and returns true if that succeeds.
    fn can_write_at(&mut self, free_kib: usize) -> bool {
        self.set_free(free_kib << 10);
        for _ in 0..20 {
            self.advance(50);
        }
        let reply = self.request(&format!("SET a {}", "x".repeat(2000)));
        self.advance(1);
        reply == OK
    }

    fn can_write_when_out(&mut self) -> bool {
        self.can_write_at(750)
    }

    /// Adds keys of 16 KiB without a TTL until one is blocked, and returns their number.
    fn count_accepted_keys(&mut self) -> usize {
        let (writer, value) = (self.server.connect(), "x".repeat(16_000));
        let prefix = self.server.time.now.mono_ns;
        let is_accepted =
            |key: &usize| self.server.request(writer, &format!("SET {prefix}:{key} {value}")) == OK;
        let count = (0..100).take_while(is_accepted).count();
        self.server.on_connection_closed(writer);
        count
    }

    fn effective_mib(&mut self) -> usize {
        (self.info("maxmemory_effective").parse::<usize>().unwrap() + MIB / 2) / MIB
    }
}

#[test]
fn cache_that_is_out_of_memory_stops_growing_and_takes_every_write() {
    let mut test = Fixture::cache(&[]);
    for round in 0..5 {
        assert!(test.can_write_when_out());
        for key in 0..100 {
            assert_eq!(test.request(&format!("SETRANGE {round}:{key} 16000 x")), ":16001\r\n");
        }
        test.advance(60_000);
    }
    assert!(test.effective_mib() == 13 && test.server.keyspace.counted_bytes() < 13 * MIB + MIB / 2);
    assert_eq!(test.info("memory_guard_state"), "out");
}

#[test]
fn oversized_cache_shrinks_slowly_to_half_of_its_first_cap_and_grows_back() {
    let mut test = Fixture::cache(&[]);
    for expected_mib in [12, 11, 10, 9, 8, 7, 7, 7] {
        assert!(test.can_write_at(400) && test.can_write_at(400));
        assert_eq!(test.request("CONFIG SET timeout 0"), OK);
        assert_eq!(test.effective_mib(), expected_mib);
        assert!(test.server.keyspace.counted_bytes() < expected_mib * MIB + MIB / 2);
        test.advance(10_000);
    }
    assert!(!test.can_write_at(100));
    assert!(test.request("CONFIG GET maxmemory").contains(&SMALL.to_string()));
    test.set_free(MIB + MIB / 2);
    for expected_mib in [7, 16] {
        assert_eq!(test.effective_mib(), expected_mib);
        test.advance(60_000);
    }
}

#[test]
fn temporary_memory_does_not_shrink_a_cache() {
    let mut test = Fixture::cache(&[]);
    let _buffer = Buffer::zeroed(MIB);
    assert!(test.can_write_at(400) && test.effective_mib() == 13);
    test.set_free(5 * MIB);
    assert_eq!(test.effective_mib(), 16);
}

#[test]
fn server_without_evictable_keys_grows_by_an_eighth_of_the_margin() {
    for option in
        [("maxmemory", "0"), ("maxmemory-policy", "volatile-lru"), ("maxmemory-exempt-databases", "0")]
    {
        let mut test = Fixture::cache(&[option]);
        assert!(test.can_write_when_out());
        let count = test.count_accepted_keys();
        assert!((1..=9).contains(&count) && test.info("evicted_keys") == "0", "{option:?}: {count}");
    }
}

#[test]
fn few_volatile_keys_are_evicted_before_a_refusal_and_allow_no_further_growth() {
    let mut test = Fixture::cache(&[("maxmemory-policy", "volatile-lru")]);
    for key in 0..20 {
        test.run(&format!("EXPIRE {key} 999"));
    }
    assert!(test.can_write_when_out() && test.server.keyspace.stats.evicted == 0);
    let mut count = test.count_accepted_keys();
    assert_eq!(test.server.keyspace.stats.evicted, 20);
    assert!(count > 15, "{count}");
    for _ in 0..20 {
        test.run("SET heartbeat 1 EX 999");
        test.advance(1000);
        count += test.count_accepted_keys();
    }
    assert!(count < 35, "{count}");
}

#[test]
fn volatile_cache_takes_writes_although_most_keys_have_no_ttl() {
    let mut test = Fixture::cache(&[("maxmemory-policy", "volatile-lru")]);
    for key in 0..test.server.keyspace.db(0).len() / 4 {
        test.run(&format!("EXPIRE {key} 999"));
    }
    assert!(test.can_write_when_out() && test.effective_mib() == 13);
}

#[test]
fn effective_maxmemory_causes_no_error() {
    let mut test = Fixture::cache(&[]);
    assert!(test.can_write_when_out());
    test.set_free(3 * MIB);
    test.run("CONFIG SET maxmemory-exempt-databases 0");
    for key in 0..100 {
        assert_eq!(test.request(&format!("SETRANGE new{key} 16000 x")), ":16001\r\n");
    }
}

#[test]
fn uploads_evict_only_a_quarter_of_a_guarded_cache() {
    for (guard, expected_percent) in [("yes", 68..80), ("no", 0..1)] {
        let mut test = Fixture::cache(&[("maxmemory", "13mb"), ("memory-guard", guard)]);
        let keys = test.server.keyspace.db(0).len();
        let uploads = [(); 30].map(|()| test.upload(10, MIB + 1));
        test.run("PING");
        let percent = test.server.keyspace.db(0).len() * 100 / keys;
        assert!(expected_percent.contains(&percent), "{percent}%");
        for upload in uploads {
            test.server.on_connection_closed(upload);
        }
        test.advance(10);
        assert!(test.server.keyspace.tolerated_bytes() < MIB);
    }
}

#[test]
fn unfinished_input_before_auth_shares_a_budget_and_spares_honest_clients() {
    let mut test = Fixture::in_container(LARGE, &[("requirepass", "secret")]);
    let mut connect = |input: &str| {
        let client = test.server.connect();
        test.server.send_raw(client, input.as_bytes());
        client
    };
    let line = "a".repeat(60_000);
    let pipelines = [(); 100].map(|()| connect(&format!("AUTH secret\r\nSET k {line}")));
    let counted_bytes = aikv_sys::alloc::used_memory();
    let strangers = [(); 100].map(|()| connect(&line));
    let _finished = [(); 100].map(|()| connect(&format!("{}\r\n", "a ".repeat(20_000))));
    let split_logins = [(); 100].map(|()| connect("AUTH sec"));
    assert!(test.server.keyspace.counted_bytes() < counted_bytes + MIB);
    assert!(strangers[..60].iter().all(|it| test.is_closed(*it)) && !test.is_closed(strangers[99]));
    assert!(!pipelines.iter().chain(&split_logins).any(|it| test.is_closed(*it)));
}

#[test]
fn backlog_for_a_standby_evicts_nothing_and_yields_to_a_full_container() {
    let mut test = Fixture::in_container(LARGE, &[("maxmemory", "1gb")]);
    test.server.repl_stream.set_backlog_size(MIB as u64);
    let (standby, id) = (test.server.connect(), test.info("master_replid"));
    test.server.request(standby, "REPLCONF standby 0");
    test.server.send(standby, &format!("PSYNC {id} 1"));
    test.advance(1000);
    assert_eq!(test.request("CLIENT KILL TYPE replica"), ":1\r\n");
    for _ in 0..20 {
        test.run("EVAL \"redis.call('set', 'k', string.rep('x', 1e6))\" 0");
        test.advance(1);
    }
    let bytes = |test: &mut Fixture, field| test.info(field).parse::<usize>().unwrap();
    assert_eq!(bytes(&mut test, "repl_backlog_size"), 64 * MIB);
    assert!(bytes(&mut test, "repl_backlog_histlen") > 20_000_000);
    assert!(bytes(&mut test, "mem_not_counted_for_evict") > 18_000_000);
    test.set_free(OUT);
    assert!(bytes(&mut test, "repl_backlog_histlen") < 3 * MIB);
    test.set_free(AMPLE);
    test.advance(1000);
    assert_eq!(bytes(&mut test, "repl_backlog_size"), 64 * MIB);
    test.run("CONFIG SET repl-backlog-size 1mb");
    assert_eq!(bytes(&mut test, "repl_backlog_size"), MIB);
}
