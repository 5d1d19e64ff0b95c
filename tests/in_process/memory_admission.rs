//! Requests under a simulated limit: what fits is applied whole, and a known excess is refused whole.

use crate::fixture::Fixture;
use aikv_clients::client::multi::MultiQueue;
use aikv_db::command::KeyHashHint;
use aikv_db::propagation::{ReplOffset, SinkKind};
use aikv_db::resp::OwnedArgs;
use aikv_sys::alloc::{headroom, limit};
use aikv_testkit::encode_request;

const FREE_BYTES: usize = 12_000_000;
const VALUE_BYTES: usize = 10_000;
const NO_MEMORY: &str = "more memory than request-memory-limit";

impl Fixture {
    /// Returns a guarded server that propagates its writes.
    fn guarded() -> Fixture {
        headroom::simulate(1 << 40);
        limit::simulate(1 << 40, 1 << 38, 3 << 38);
        let mut test = Fixture::with_options(&[]);
        test.server.add_sink(SinkKind::Replica);
        test.run("PING");
        test
    }

    /// Runs `statement` for each `i` up to `count`, with a distinct value `v`, and then limits the memory.
    fn with_data(count: usize, statement: &str) -> Fixture {
        let mut test = Fixture::guarded();
        let body = format!("local r, v = redis.call, i .. ARGV[1] {statement}");
        let script = format!("for i = 1, {count} do {body} end");
        assert_eq!(test.send_in_parts(&encode_request(&["EVAL", &script, "0", &value()])), "$-1\r\n");
        headroom::simulate(FREE_BYTES);
        test
    }

    /// Sends in parts, as a socket does.
    fn send_in_parts(&mut self, bytes: &[u8]) -> String {
        for part in bytes.chunks(16 << 10) {
            self.server.send_raw(self.client, part);
        }
        self.server.output(self.client)
    }

    fn is_interrupted(&mut self) -> bool {
        self.request("INFO stats").contains("interrupted_transactions:1")
    }

    fn is_closed_after(&mut self, ms: u64) -> bool {
        self.server.advance_ms(ms);
        self.server.begin_iteration();
        self.server.run_cron();
        self.server.before_sleep();
        self.is_closed(self.client)
    }
}

fn value() -> String {
    "x".repeat(VALUE_BYTES)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Applied {
    Whole,
    Nothing,
    Prefix,
}

/// Sends requests that create the keys from 0 to `count`.
fn apply(requests: &[u8], count: usize) -> Applied {
    let mut test = Fixture::guarded();
    headroom::simulate(FREE_BYTES);
    let (reply, keys) = (test.send_in_parts(requests), test.server.keyspace.db(0).len());
    assert_eq!(reply.contains(NO_MEMORY), keys < count, "{keys} of {count} keys");
    assert_eq!(test.is_interrupted(), (1..count).contains(&keys));
    assert!((0..keys).all(|key| test.request(&format!("EXISTS {key}")) == ":1\r\n"), "there is a gap");
    match keys {
        0 => Applied::Nothing,
        _ if keys == count => Applied::Whole,
        _ => Applied::Prefix,
    }
}

/// Tries sizes from 100 KB to twice the free memory. A request needs `copies` times its size.
fn sweep(copies: usize, excess: Applied, encode: fn(usize) -> Vec<u8>) {
    let most = FREE_BYTES / VALUE_BYTES / copies;
    for count in [10, 40, 100, most / 2, most * 9 / 10, most * 11 / 10, 2 * most, 2 * copies * most] {
        let expected = if count < most { Applied::Whole } else { excess };
        assert_eq!(apply(&encode(count), count), expected, "{count} values");
    }
    for count in (most * 9 / 10..=most).step_by(most / 60) {
        assert!([Applied::Whole, excess].contains(&apply(&encode(count), count)), "{count} values");
    }
}

#[test]
fn plain_write_is_applied_whole_or_refused() {
    sweep(3, Applied::Nothing, |count| {
        let pairs = (0..count).flat_map(|key| [key.to_string(), value()]);
        encode_request(&Vec::from_iter(["MSET".to_owned()].into_iter().chain(pairs)))
    });
}

#[test]
fn transaction_is_applied_whole_or_refused() {
    sweep(3, Applied::Nothing, |count| {
        let sets = Vec::from_iter((0..count).map(|key| encode_request(&["SET", &key.to_string(), &value()])));
        [b"MULTI\r\n", &sets.concat()[..], b"EXEC\r\n"].concat()
    });
}

#[test]
fn script_leaves_a_prefix_only_if_it_outgrows_all_memory() {
    sweep(2, Applied::Prefix, |count| {
        let script = format!("for i = 0, {count} - 1 do redis.call('set', i, ARGV[1]) end");
        encode_request(&["EVAL", &script, "0", &value()])
    });
}

#[test]
fn large_script_leaves_room_for_a_health_check() {
    const MIB: usize = 1 << 20;
    for (spare_mib, is_interrupted) in [(8, false), (3, true)] {
        let mut test = Fixture::guarded();
        headroom::simulate(32 * MIB);
        // Each value is stored and propagated.
        let count = (32 - spare_mib) * MIB / VALUE_BYTES / 2;
        let script = format!("for i = 1, {count} do redis.call('set', i, ARGV[1]) end");
        test.send_in_parts(&encode_request(&["EVAL", &script, "0", &value()]));
        assert_eq!(test.is_interrupted(), is_interrupted, "{spare_mib} MiB");
    }
}

#[test]
fn endless_script_leaves_a_copy_of_its_writes_for_followers() {
    let mut test = Fixture::guarded();
    test.server.keyspace.has_raft_log = true;
    headroom::simulate(FREE_BYTES);
    let script = "for i = 1, 1e9 do redis.call('set', i, ARGV[1]) end";
    assert!(test.send_in_parts(&encode_request(&["EVAL", script, "0", &value()])).contains(NO_MEMORY));
    // The copies are the stored values, the propagated commands, the Raft entry and the reserve.
    let (keys, most) = (test.server.keyspace.db(0).len(), FREE_BYTES / VALUE_BYTES / 4);
    assert!((most * 9 / 10..=most).contains(&keys), "{keys} keys");
}

#[test]
fn endless_script_leaves_room_for_its_replay() {
    let mut test = Fixture::guarded();
    headroom::simulate(FREE_BYTES / 4);
    let script = "while true do redis.call('incr', 'n') end";
    assert!(test.send_in_parts(&encode_request(&["EVAL", script, "0"])).contains(NO_MEMORY));
    let writes: usize = test.request("GET n").lines().nth(1).unwrap().parse().unwrap();
    let (mut queue, incr) = (MultiQueue::default(), OwnedArgs::from_slices(&[b"incr", b"n"]));
    let command = test.server.table.resolve_original(&incr.as_args()).unwrap();
    for _ in 0..writes {
        queue.push(command, &incr.as_args(), KeyHashHint::default());
    }
    assert!((FREE_BYTES / 5..=FREE_BYTES / 4).contains(&queue.used_bytes()), "{writes} writes");
}

#[test]
fn large_string_is_copied_only_for_propagation() {
    for (percent, expected) in [(42, Applied::Whole), (55, Applied::Nothing)] {
        let request = encode_request(&["SET", "0", &"x".repeat(FREE_BYTES * percent / 100)]);
        assert_eq!(apply(&request, 1), expected);
    }
}

#[test]
fn backlog_keeps_only_the_tail_of_a_large_write_that_all_sinks_have_read() {
    const BACKLOG_BYTES: usize = 100_000;
    let mut test = Fixture::with_options(&[]);
    let sink = test.server.add_sink(SinkKind::Replica);
    let request = encode_request(&["SET", "k", &"1234567".repeat(600_000)]);
    test.send_in_parts(&request);
    let stream = &mut test.server.repl_stream;
    stream.set_backlog_size(BACKLOG_BYTES as u64);
    while stream.read_chunk(sink, 1 << 20).is_some() {
        assert!(stream.memory_bytes() > request.len());
        stream.trim();
    }
    assert!(stream.memory_bytes() < 2 * BACKLOG_BYTES);
    let from = ReplOffset(stream.end_offset().0 - BACKLOG_BYTES as u64);
    let resumed = stream.add_sink(SinkKind::Replica, from).unwrap();
    assert!(
        *stream.read_chunk(resumed, usize::MAX).unwrap().bytes == request[request.len() - BACKLOG_BYTES..]
    );
}

#[test]
fn list_is_deleted_only_if_its_read_has_succeeded() {
    let script = "EVAL \"redis.pcall('lrange', 'q', 0, -1) redis.call('del', 'q')\" 0";
    for (request, fitting_count) in [("MULTI; LRANGE q 0 -1; DEL q; EXEC", 1050), (script, 500)] {
        for (count, left) in [(fitting_count, 0), (1300, 1)] {
            let mut test = Fixture::with_data(count, "r('rpush', 'q', v)");
            assert_eq!(test.request(request).contains(NO_MEMORY), left == 1, "{request} {count}");
            assert_eq!(test.server.keyspace.db(0).len(), left);
            assert!(!test.is_interrupted());
        }
    }
}

#[test]
fn pop_whose_reply_does_not_fit_deletes_nothing() {
    let cases = [
        ("r('rpush', 'q', v)", "LPOP q 3000; LMPOP 1 q LEFT COUNT 2000; LLEN q"),
        ("r('zadd', 'q', i, v)", "ZPOPMIN q 3000; ZMPOP 1 q MAX COUNT 2000; ZCARD q"),
        ("r('sadd', 'q', v)", "SPOP q 3000; SPOP q 2000; SCARD q"),
    ];
    for (statement, requests) in cases {
        let mut test = Fixture::with_data(3000, statement);
        headroom::simulate(5_000_000);
        let reply = test.request(requests);
        assert!(reply.matches(NO_MEMORY).count() == 2 && reply.ends_with(":3000\r\n"), "{reply:.300}");
    }
}

#[test]
fn pop_may_use_the_memory_that_its_pipeline_has_freed() {
    let mut test = Fixture::with_data(1000, "r('rpush', 'q', v) r('append', 'old', v .. v)");
    headroom::simulate(2_000_000);
    assert!(test.request("DEL old; LPOP q 1000").starts_with(":1\r\n*1000\r\n"));
}

#[test]
fn no_command_runs_after_any_limit_of_the_budget() {
    let heap = "EVAL \"pcall(string.rep, 'x', 2e7) redis.call('incr', 'b')\" 0";
    // After a command without keys, the size of a string is not checked in advance.
    for failing in ["PING; SETBIT bits 200000000 1", "LCS 1 1 LEN", heap] {
        let mut test = Fixture::with_data(1, "r('set', i, v)");
        test.run(&format!("CONFIG SET request-work-limit 100000; MULTI; INCR a; {failing}; INCR b"));
        assert!(test.request("EXEC").contains("\r\n-"), "{failing}");
        assert_eq!(test.request("EXISTS a; EXISTS b"), ":1\r\n:0\r\n", "{failing}");
        assert!(test.is_interrupted());
    }
}

#[test]
fn unit_that_has_written_may_use_nearly_all_free_memory() {
    let heap = "EVAL \"local t = {} for i = 1, 850 do t[i] = string.rep('x', 9000 + i) end\" 0";
    for large in ["SETBIT bits 80000000 1", heap] {
        let mut test = Fixture::with_data(0, "");
        let reply = test.request(&format!("MULTI; INCR a; {large}; INCR b; EXEC"));
        assert!(reply.ends_with(":1\r\n") && !test.is_interrupted(), "{reply}");
    }
}

#[test]
fn transaction_whose_padding_cannot_fit_is_refused_before_its_first_write() {
    for (setup, steps) in [
        ("PING", "SETBIT bits 200000000 1"),
        ("PING", "SETRANGE text 25000000 x; DEL text"),
        ("PING", "BITFIELD bits SET u8 0 1 INCRBY u8 #25000000 1"),
        ("PING", "SETBIT day 64000000 1; EXPIRE day 9; SETBIT week 64000000 1"),
        ("CONFIG SET request-memory-limit 9mb", "SETBIT bits 80000000 1"),
    ] {
        let mut test = Fixture::with_data(0, "");
        let reply = test.request(&format!("{setup}; MULTI; INCR a; SET at 1; {steps}; EXEC"));
        assert!(reply.contains("-EXECABORT") && reply.contains(NO_MEMORY), "{steps}: {reply}");
        assert_eq!(test.request("DBSIZE"), ":0\r\n", "{steps}");
    }
}

#[test]
fn transaction_is_not_refused_for_padding_that_fits_or_never_happens() {
    for steps in [
        "SETBIT old 159000000 1",
        "RENAME old new; SETBIT new 159000000 1",
        "DEL old; SETBIT new 159000000 1",
        "FLUSHALL SYNC; SETBIT new 159000000 1",
        "EVAL \"redis.call('rename', 'old', 'new')\" 0; SETBIT new 159000000 1",
        "SETBIT new 64000000 1; SETBIT new 64000001 1",
        "SETBIT day 64000000 1; DEL day; SETBIT week 64000000 1",
        "BITFIELD new GET u8 4000000000; SETRANGE new 500000000 \"\"",
        "SETBIT new 5000000000 1; SETRANGE new 600000000 x",
    ] {
        let mut test = Fixture::with_data(1, "r('setrange', 'old', 20000000, 'x')");
        let reply = test.request(&format!("MULTI; INCR a; {steps}; INCR b; EXEC"));
        assert!(reply.ends_with(":1\r\n") && !reply.contains(NO_MEMORY), "{steps}: {reply}");
    }
}

#[test]
fn small_unit_runs_without_any_free_memory() {
    let mut test = Fixture::with_data(30, "r('rpush', 'q', v)");
    headroom::simulate(0);
    let script = "EVAL \"for i = 1, 10 do redis.call('set', i, redis.call('lindex', 'q', i)) end\" 0";
    let reply = test.request(&format!("MULTI; LRANGE q 0 -1; {script}; DEL q; EXEC"));
    assert!(reply.ends_with("$-1\r\n:1\r\n"));
}

#[test]
fn copy_of_stored_data_is_made_only_if_it_fits() {
    let (set, zset, string) = ("r('sadd', 'k', v)", "r('zadd', 'k', i, v)", "r('append', 'k', v)");
    for (setup, request) in [
        (set, "COPY k to REPLACE"),
        (set, "SUNIONSTORE to k none"),
        (set, "SDIFFSTORE to k none"),
        (set, "CONFIG SET rdbcompression no; MULTI; DUMP k; DEL to; EXEC"),
        (zset, "ZUNIONSTORE to 1 k"),
        (zset, "ZRANGESTORE to k 0 -1"),
        (string, "BITOP NOT to k"),
        (string, "MULTI; COPY k shared; APPEND k x; DEL to; EXEC"),
    ] {
        for (count, is_refused) in [(800, false), (1300, true)] {
            let mut test = Fixture::with_data(count, setup);
            let reply = test.request(&format!("LPUSH to old; {request}"));
            assert_eq!(reply.contains(NO_MEMORY), is_refused, "{request} {count}");
            assert_eq!(test.request("TYPE to") == "+list\r\n", is_refused, "{request} {count}");
        }
    }
}

#[test]
fn compressed_payload_is_restored_only_if_its_value_fits() {
    for (count, is_refused) in [(700, false), (2500, true)] {
        let mut test = Fixture::with_data(count, "r('rpush', 'k', v)");
        let reply = test.request("EVAL \"return redis.call('restore', 'to', 0, redis.call('dump', 'k'))\" 0");
        assert_eq!(reply.contains(NO_MEMORY), is_refused, "{reply}");
    }
}

#[test]
fn large_reply_is_dropped_only_after_ten_seconds_without_a_read() {
    for (last, free_bytes) in [("INCR n", 0), ("GET n", 1_000_000)] {
        let mut test = Fixture::with_data(1000, "r('rpush', 'q', v)");
        headroom::simulate(13_000_000);
        test.server.send(test.client, &format!("MULTI\r\nLRANGE q 0 -1\r\n{last}\r\nEXEC"));
        headroom::simulate(free_bytes);
        for _ in 0..2 {
            let client = test.server.clients.get_mut(test.client).unwrap();
            client.reply.advance(100);
            client.bytes_out += 100;
            assert!(!test.is_closed_after(100) && !test.is_closed_after(9900));
        }
        assert!(test.is_closed_after(100), "{last}");
    }
}

#[test]
fn without_memory_only_a_consumer_that_never_acknowledges_is_refused() {
    let mut test = Fixture::with_data(2000, "r('xadd', 's', i, 'f', i)");
    test.run("XGROUP CREATE s g 0; XREADGROUP GROUP g lazy COUNT 1001 STREAMS s >");
    let read = |consumer: &str| format!("XREADGROUP GROUP g {consumer} COUNT 1 STREAMS s >");
    test.run(&read("lazy"));
    headroom::simulate(0);
    let _excess = std::hint::black_box(vec![1_u8; 2 << 20]);
    assert!(test.request(&read("lazy")).contains(NO_MEMORY));
    test.run(&format!("{}; XACK s g 1 2; {}", read("other"), read("lazy")));
}

/// Each entry that is read again is propagated as a command of its own, which repeats the key.
#[test]
fn pending_entries_are_reread_only_if_their_propagation_fits() {
    let (mut test, key) = (Fixture::with_data(2000, "r('xadd', ARGV[1], i, 'f', i)"), value());
    let read = |count: usize, id: &str| format!("XREADGROUP GROUP g c COUNT {count} STREAMS {key} {id}");
    headroom::simulate(1 << 40);
    test.run(&format!("XGROUP CREATE {key} g 0; {}", read(0, ">")));
    headroom::simulate(FREE_BYTES);
    assert!(test.request(&read(0, "0")).contains(NO_MEMORY));
    test.run(&format!("{}; {}", read(10, "0"), read(0, "1990")));
}
