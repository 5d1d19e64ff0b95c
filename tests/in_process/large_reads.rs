//! Large reads without a thread. A job runs a few iterations after its command, and a listing takes one step
//! per iteration, so a test can run other commands in between. Tests with the thread are in
//! `tests/integration`.

use crate::fixture::Fixture;
use aikv_clients::client::CloseMode;
use aikv_config::{Config, YesNoLocal};
use aikv_db::client_id::ClientIndex;
use aikv_db::keyspace::snapshot::{SnapshotOptions, SnapshotWriter};
use aikv_sys::util::rng::{Rng, test_seed, test_size};
use aikv_testkit::Reply;

impl Fixture {
    fn with_large_reads(large_elements: usize) -> Fixture {
        let mut test =
            Fixture::new(Config { debug_large_read_elements: large_elements, ..Config::default() });
        test.server.persistence.inline_child = true;
        test
    }

    /// Runs a command in a transaction, where no read is deferred, and returns its reply.
    fn inline(&mut self, request: &str) -> String {
        let output = self.server.request(self.client, &format!("MULTI\r\n{request}\r\nEXEC"));
        output.strip_prefix("+OK\r\n+QUEUED\r\n*1\r\n").expect("the transaction has run").to_owned()
    }

    /// Sends requests on a new connection.
    fn start(&mut self, requests: &str) -> ClientIndex {
        let client = self.server.connect();
        self.server.send(client, requests);
        client
    }

    fn is_blocked(&self, client: ClientIndex) -> bool {
        self.server.clients.get(client).unwrap().blocked.is_some()
    }

    fn is_reading(&self, client: ClientIndex) -> bool {
        self.server.clients.get(client).unwrap().awaits_large_read()
    }

    fn iterate(&mut self) {
        self.server.begin_iteration();
        self.server.before_sleep();
        for index in self.server.clients.take_woken() {
            self.server.process_input(index);
        }
    }

    fn finish(&mut self, client: ClientIndex) -> String {
        for _ in 0..10_000 {
            if !self.is_blocked(client) {
                return self.server.output(client);
            }
            self.iterate();
        }
        panic!("the client stays blocked");
    }
}

/// Each `?` becomes a number below 2000, and each `#` a number below 30.
const WRITES: &[&str] = &[
    "SET k? v",
    "SET k? v PX #1",
    "SET k# v",
    "DEL k? k? k? k#",
    "PEXPIRE k? #1",
    "PERSIST k?",
    "GET k?",
    "RENAME k? k?",
    "MOVE k? 1",
    "SADD k? member",
    "EVAL \"for i = ?, ? do redis.call('del', 'k' .. i) end\" 0",
    "EVAL \"for i = ?, ? do redis.call('set', 'k' .. i, i, 'px', 20 + i) end\" 0",
    "HSET h f# ?",
    "HPEXPIRE h #1 FIELDS 1 f#",
    "HGET h f#",
    "SADD s m# m#",
    "SADD t m# m#",
    "SREM s m#",
    "RPUSH l ?",
    "LPOP l",
    "ZADD z ? m#",
    "ZREM z m#",
    "XADD x MAXLEN 20 * f ?",
    "JSON.SET j $ [?,#]",
    "JSON.ARRAPPEND j $ ?",
    "EVAL \"redis.call('hset', 'h', 'f#', ?) redis.call('rpush', 'l', ?)\" 0",
    "RENAME s t",
    "PEXPIRE z #1",
    "UNLINK l",
];
const RARE_WRITES: &[&str] = &["FLUSHDB", "FLUSHALL ASYNC", "SWAPDB 0 1", "DEL h s z x j"];
const READS: &[&str] = &[
    "HGETALL h",
    "HKEYS h",
    "HVALS h",
    "SMEMBERS s",
    "LRANGE l 1 -1",
    "ZRANGE z 0 -1 WITHSCORES",
    "ZREVRANGEBYSCORE z ? 0",
    "XRANGE x - +",
    "XREVRANGE x + - COUNT #",
    "XREAD COUNT # STREAMS x none x 0 0 +",
    "DUMP z",
    "JSON.GET j",
    "SUNION s t none",
    "SINTER s t",
    "SDIFF s t",
    "ZUNION 2 z s WITHSCORES",
    "ZINTER 2 z t",
    "ZDIFF 2 z s",
    "SORT l DESC LIMIT 0 #",
    "SORT s ALPHA",
];
const LISTINGS: &[&str] =
    &["KEYS *", "KEYS k1*", "SCAN 0 COUNT 100000", "SCAN 0 COUNT 100000 TYPE string MATCH *2*"];

fn pick(rng: &mut Rng, templates: &[&str]) -> String {
    let template = templates[rng.below(templates.len() as u64) as usize];
    let expand = |c| match c {
        '?' => rng.below(2000).to_string(),
        '#' => rng.below(30).to_string(),
        other => other.to_string(),
    };
    template.chars().map(expand).collect()
}

/// Sorts the replies whose order is unspecified.
fn normalize(request: &str, output: &str) -> Vec<String> {
    let mut lines: Vec<String> = output.split("\r\n").map(str::to_owned).collect();
    if ["KEYS", "SCAN", "SUNION"].iter().any(|name| request.starts_with(name)) {
        lines.sort();
    }
    lines
}

#[test]
fn deferred_reply_equals_the_inline_reply_at_its_start() {
    let (mut test, mut rng) = (Fixture::with_large_reads(0), Rng::from_seed(test_seed()));
    for option in [
        "hash-max-listpack-entries",
        "set-max-listpack-entries",
        "zset-max-listpack-entries",
        "list-max-listpack-size",
    ] {
        test.inline(&format!("CONFIG SET {option} 2"));
    }
    let [reader, others @ ..] = [(); 6].map(|()| test.server.connect());
    let (mut _snapshot, mut compared) = (None, 0);
    let rounds = test_size(400, 20_000);
    for round in 0..rounds {
        let request = pick(&mut rng, if round % 3 == 0 { LISTINGS } else { READS });
        let expected = test.inline(&request);
        test.server.send(reader, &request);
        // A read that waits behind other reads takes effect later.
        let has_started = test.is_reading(reader);
        while test.is_blocked(reader) {
            for other in others {
                let templates = match rng.below(300) {
                    0 => RARE_WRITES,
                    1..20 => READS,
                    _ => WRITES,
                };
                if !test.is_blocked(other) {
                    test.server.request(other, &pick(&mut rng, templates));
                }
            }
            if rng.below(50) == 0 {
                let options = SnapshotOptions {
                    writer: SnapshotWriter::AfterScan,
                    stall_timeout_ms: 1,
                    skipped_barrier: None,
                };
                _snapshot = Some(test.server.keyspace.start_snapshot(options));
            }
            test.server.advance_ms(rng.below(5));
            test.iterate();
        }
        let output = test.server.output(reader);
        if has_started {
            assert_eq!(normalize(&request, &output), normalize(&request, &expected), "{round}: {request}");
            compared += 1;
        }
    }
    assert!(compared > rounds / 2, "only {compared} reads were deferred");
}

#[test]
fn scan_in_slices_and_inline_scan_share_their_cursors() {
    let mut test = Fixture::with_large_reads(400);
    test.inline("EVAL \"for i = 1, 5000 do redis.call('set', i, i) end\" 0");
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    for count in [700, 10].into_iter().cycle() {
        let client = test.start(&format!("SCAN {cursor} COUNT {count}"));
        assert_eq!(test.is_reading(client), count == 700);
        let Some(Reply::Array(reply)) = Reply::parse(&mut test.finish(client).as_bytes()) else { panic!() };
        let [next, Reply::Array(found)] = &reply[..] else { panic!("{reply:?}") };
        assert!(found.len() < count + 30, "{} keys for COUNT {count}", found.len());
        keys.extend(found.iter().map(|key| key.text().parse::<u32>().unwrap()));
        cursor = next.text();
        if cursor == "0" {
            break;
        }
    }
    keys.sort();
    assert_eq!(keys, Vec::from_iter(1..=5000));
}

#[test]
fn scan_with_a_pattern_skips_empty_pages_only_for_a_client_that_waits_for_it() {
    let mut test = Fixture::with_options(&[]);
    test.run("EVAL \"for i = 1, 5000 do redis.call('set', i, i) end\" 0");
    for (request, expected_calls, expected_keys) in [
        ("SCAN @ MATCH *000", 5..7, 5),
        ("SCAN @ MATCH *000 COUNT 2000", 3..4, 5),
        ("SCAN @ MATCH *0", 30..52, 500),
        ("SCAN @ TYPE list", 200..502, 0),
        ("SCAN @ MATCH *000\r\nPING", 200..502, 5),
        ("EVAL \"return redis.call('scan', ARGV[1], 'match', '*000')\" 0 @", 200..502, 5),
    ] {
        let (mut cursor, mut calls, mut keys) = ("0".to_owned(), 0, 0);
        while calls == 0 || cursor != "0" {
            let reply = test.server.request(test.client, &request.replace('@', &cursor));
            let Some(Reply::Array(page)) = Reply::parse(&mut reply.as_bytes()) else { panic!("{reply}") };
            let [next, Reply::Array(found)] = &page[..] else { panic!("{reply}") };
            (cursor, calls, keys) = (next.text(), calls + 1, keys + found.len());
        }
        assert!(expected_calls.contains(&calls) && keys == expected_keys, "{request}: {calls}, {keys}");
    }
}

#[test]
fn scan_with_a_pattern_counts_expired_keys_and_long_names() {
    for (name_bytes, expected_keys) in [(1, 1000..1100), (1280, 90..200)] {
        let mut test = Fixture::with_options(&[("enable-debug-command", "yes")]);
        test.run("DEBUG SET-ACTIVE-EXPIRE 0");
        let script = "for i = 1, 5000 do redis.call('psetex', ARGV[1] .. i, 1, i) end";
        test.run(&format!("EVAL \"{script}\" 0 {}", "a".repeat(name_bytes)));
        test.server.advance_ms(5);
        test.run("SCAN 0 MATCH z*");
        let left: usize = test.inline("DBSIZE")[1..].trim().parse().unwrap();
        assert!(expected_keys.contains(&(5000 - left)), "{left}");
    }
}

#[test]
fn xread_of_many_entries_is_deferred_unless_it_was_blocked() {
    let mut test = Fixture::with_large_reads(50);
    let woken = test.start("XREAD BLOCK 0 STREAMS x 0");
    // The stream fills several chunks of a reply.
    test.inline("EVAL \"for i = 1, 100 do redis.call('xadd', 'x', i, 'f', ('v'):rep(2000)) end\" 0");
    assert!(test.server.output(woken) == test.inline("XREAD STREAMS x 0"));
    for (options, is_deferred) in [
        ("BLOCK 0 STREAMS x none x x x 0 0 99 $ 30", true),
        ("COUNT 60 MAXCOUNT 110 STREAMS x x x 0 0 0", true),
        ("MAXSIZE 1100000 STREAMS x x x x x x x 0 0 0 0 0 0 0", true),
        ("COUNT 49 STREAMS x 0", false),
        ("MAXSIZE 9000 STREAMS x 0", false),
        ("STREAMS x 95", false),
    ] {
        let request = format!("XREAD {options}");
        let (expected, reader) = (test.inline(&request), test.start(&request));
        assert_eq!(test.is_reading(reader), is_deferred, "{request}");
        assert!(test.finish(reader) == expected, "{request}");
    }
}

/// Returns a server on which a read of more than one element is large, with the lists `a` and `b`.
fn with_lists() -> Fixture {
    let mut test = Fixture::with_large_reads(2);
    for request in ["CONFIG SET list-max-listpack-size 1", "RPUSH a 1 2", "RPUSH b 1 2", "CONFIG RESETSTAT"] {
        test.inline(request);
    }
    test
}

#[test]
fn no_write_waits_and_each_read_keeps_its_version() {
    let mut test = with_lists();
    let writes =
        ["RPUSH a 3", "MULTI\r\nRPUSH a 4\r\nEXEC", "EVAL \"redis.call('rpush', 'a', 5)\" 0", "DEL a"];
    let readers = writes.map(|write| {
        let (reader, writer) = (test.start("LRANGE a 0 -1"), test.start(write));
        assert!(test.is_reading(reader) && !test.is_blocked(writer), "{write}");
        reader
    });
    assert_eq!(readers.map(|reader| test.finish(reader)[..2].to_owned()), ["*2", "*3", "*4", "*5"]);
    test.iterate();
    assert!(!test.server.keyspace.has_readers());
}

#[test]
fn ninth_read_waits_before_it_takes_effect_and_info_shows_the_cause() {
    let mut test = with_lists();
    let readers = ["LRANGE a 0 -1"; 11].map(|request| test.start(request));
    assert_eq!(readers.map(|reader| test.is_reading(reader)), std::array::from_fn(|i| i < 8));
    test.inline("RPUSH a 3");
    test.server.close_client(readers[10], CloseMode::Now);
    test.server.advance_ms(7);
    test.server.begin_iteration();
    let fields = "waiting_requests:2\r\n\
        waiting_requests_by_cause:pause=0,loading=0,throttle=0,routing=0,read_index=0,listing=0,\
        large_read=2,memory=0,disk=0\r\n\
        oldest_waiting_request_ms:7\r\n";
    assert!(test.inline("INFO clients").contains(fields));
    test.finish(readers[0]);
    assert!(test.is_reading(readers[8]) && !test.is_reading(readers[9]), "the oldest gets the free place");
    assert!(test.finish(readers[7]).starts_with("*2") && test.finish(readers[9]).starts_with("*3"));
    assert_eq!(test.server.keyspace.stats.hits, 10);
    assert!(test.inline("INFO commandstats").contains("cmdstat_lrange:calls=10,"));
}

#[test]
fn read_of_a_document_is_deferred_only_if_it_costs_as_much_as_a_copy() {
    let mut test = Fixture::with_large_reads(10);
    let array = |len| format!("[{}]", vec!["true"; len].join(","));
    test.inline(&format!(r#"JSON.SET j $ '{{"part":{},"rest":{}}}'"#, array(200), array(10_000)));
    for (path, is_deferred) in [("$.part", false), ("$.rest", true), ("$", true), ("$..none", true)] {
        let request = format!("JSON.GET j {path}");
        let (expected, reader) = (test.inline(&request), test.start(&request));
        assert_eq!(test.is_reading(reader), is_deferred, "{path}");
        assert!(test.finish(reader) == expected, "{path}");
    }
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "nothing will wake the requests that wait for Disk")]
fn forgotten_waiter_fails_an_assertion() {
    use aikv_clients::client::waiting::WaitCause;
    let mut test = Fixture::with_large_reads(2);
    let mut client = test.server.clients.check_out(test.client).unwrap();
    test.server.blocked.wait(&mut client, WaitCause::Disk, Default::default());
    test.server.clients.check_in(client);
    test.server.end_iteration(0);
}

#[test]
fn read_that_began_before_a_busy_script_replies_without_its_writes() {
    let mut fixture = Fixture::with_large_reads(0);
    fixture.server.config.enable_debug_command = YesNoLocal::Yes;
    fixture.server.config.debug.allow_denied_in_scripts = true;
    fixture.inline("RPUSH list old");
    let [values, keys, postponed] = ["LRANGE list 0 -1", "KEYS *", "KEYS *"].map(|read| fixture.start(read));
    // The fake clock advances only in DEBUG SLEEP, which thus ends each slice.
    let script = "redis.call('lset', 'list', 0, 'new') redis.call('rename', 'list', 'renamed') \
        for i = 1, 200 do redis.call('debug', 'sleep', 6) end";
    let caller = fixture.start(&format!("EVAL \"{script}\" 0"));
    assert_eq!(fixture.finish(values), "*1\r\n$3\r\nold\r\n");
    assert_eq!(fixture.finish(keys), "*1\r\n$4\r\nlist\r\n");
    assert!(fixture.server.request(keys, "PING").starts_with("-BUSY"));
    assert_eq!(fixture.finish(postponed), "*1\r\n$7\r\nrenamed\r\n");
    assert_eq!(fixture.server.output(caller), "$-1\r\n");
}

#[test]
fn listings_run_one_at_a_time_in_order() {
    let mut test = with_lists();
    let [first, second] = ["KEYS a*\r\nKEYS c*", "KEYS b*"].map(|requests| test.start(requests));
    assert!(test.is_reading(first) && test.is_blocked(second) && !test.is_reading(second));
    test.iterate();
    assert!(test.is_reading(second));
    test.inline("SET c 1");
    assert_eq!(test.finish(second), "*1\r\n$1\r\nb\r\n");
    assert_eq!(test.finish(first), "*1\r\n$1\r\na\r\n*1\r\n$1\r\nc\r\n");
}

#[test]
fn closing_a_client_cancels_its_read_and_logs_it() {
    let mut test = with_lists();
    test.inline("CONFIG SET slowlog-log-slower-than 0");
    for request in ["LRANGE a 0 -1", "KEYS *"] {
        let reader = test.start(request);
        assert!(test.is_reading(reader));
        test.server.close_client(reader, CloseMode::Now);
        let logged = &test.server.stats.slowlog.iter().next().unwrap().args[0];
        assert!(request.as_bytes().starts_with(logged));
    }
    let lister = test.start("KEYS b*");
    assert!(test.is_reading(lister));
    assert_eq!(test.finish(lister), "*1\r\n$1\r\nb\r\n");
}

#[test]
fn reads_that_a_push_could_overtake_are_inline() {
    let mut test = with_lists();
    for prefix in ["HELLO 3\r\nCLIENT TRACKING ON", "HELLO 3\r\nSUBSCRIBE news"] {
        let client = test.start(&format!("{prefix}\r\nLRANGE a 0 -1"));
        assert!(test.server.output(client).ends_with("*2\r\n$1\r\n1\r\n$1\r\n2\r\n"), "{prefix}");
    }
    let client = test.start("CLIENT REPLY SKIP\r\nKEYS *\r\nPING");
    assert_eq!(test.server.output(client), "+PONG\r\n");
    assert_eq!(test.server.keyspace.stats.hits, 2);
}

#[test]
fn reads_of_a_redirect_target_are_inline() {
    let mut test = with_lists();
    let target = test.start("HELLO 3");
    test.server.output(target);
    let id = test.server.request(target, "CLIENT ID");
    let tracker = test.start(&format!("CLIENT TRACKING ON REDIRECT {}", id.trim_matches([':', '\r', '\n'])));
    assert_eq!(test.server.output(tracker), "+OK\r\n");
    assert_eq!(test.server.request(target, "LRANGE a 0 -1"), "*2\r\n$1\r\n1\r\n$1\r\n2\r\n");
}

#[test]
fn fields_expire_and_defragmentation_runs_beside_a_loan() {
    let mut test = Fixture::with_large_reads(2);
    for request in ["CONFIG SET hash-max-listpack-entries 0", "HSET h a 1 b 2", "HPEXPIRE h 5 FIELDS 1 a"] {
        test.inline(request);
    }
    let loan = test.server.keyspace.lend(0, aikv_db::keyspace::HashedKey::new(b"h")).unwrap();
    for expected_len in [":2\r\n", ":1\r\n"] {
        assert_eq!(test.inline("HLEN h"), expected_len);
        let mut defragger = aikv_sys::defrag::Defragger::new(aikv_sys::defrag::DefragSelection::All);
        let mut pass = aikv_db::keyspace::defrag::KeyspaceDefrag::default();
        while test.server.keyspace.defrag_step(&mut pass, 1, &mut defragger) {}
        test.server.advance_ms(10);
        test.iterate();
    }
    let hash = aikv_db::value::hash::view_with_expired(loan.entry());
    assert!(hash.get(b"a").is_some() && hash.get(b"b").is_some());
}

/// Returns a server with default options whose key `h` has 20 fields of 1 MB.
fn with_large_fields() -> Fixture {
    let mut test = Fixture::with_large_reads(Config::default().debug_large_read_elements);
    test.inline("EVAL \"for i = 1, 20 do redis.call('hset', 'h', i, string.rep('x', 1e6)) end\" 0");
    test
}

#[test]
fn few_large_elements_are_deferred_and_count_as_freed_once_deleted() {
    for deletion in ["DEL h", "SET h 1", "FLUSHALL"] {
        let mut test = with_large_fields();
        let expected = test.inline("HVALS h");
        let reader = test.start("HVALS h");
        test.inline("EXPIRE h 99");
        let second_reader = test.start("HVALS h");
        assert!(test.is_reading(reader) && test.is_reading(second_reader));
        let before = test.server.keyspace.counted_bytes();
        test.inline(deletion);
        assert!(test.server.keyspace.counted_bytes() + 15_000_000 < before, "{deletion}");
        assert!(test.finish(reader) == expected);
    }
}

#[test]
fn limits_apply_to_a_deferred_reply() {
    let mut test = with_large_fields();
    test.inline("CONFIG SET request-memory-limit 8mb");
    let reader = test.start("HGETALL h\r\nPING");
    assert!(test.is_reading(reader));
    assert_eq!(
        test.finish(reader),
        "-ERR the request needs more memory than request-memory-limit allows\r\n+PONG\r\n"
    );
    test.inline("CONFIG SET request-memory-limit 0 client-output-buffer-limit \"normal 4mb 0 0\"");
    test.server.send(reader, "HGETALL h");
    assert!(test.is_reading(reader));
    test.finish(reader);
    assert!(test.server.clients.get(reader).unwrap().close.is_some());
}

#[test]
fn operations_on_large_sets_match_their_definition() {
    let mut test = Fixture::with_large_reads(5000);
    test.inline(
        "EVAL \"for i = 1, 6000 do redis.call('sadd', 'a', i) redis.call('sadd', 'b', i + 2000) end\" 0",
    );
    for (operation, members) in [("SUNION", 1..=8000), ("SINTER", 2001..=6000), ("SDIFF", 1..=2000)] {
        let expected = Vec::from_iter(members);
        assert_eq!(test.inline(&format!("{operation}STORE stored a b")), format!(":{}\r\n", expected.len()));
        test.inline("COPY stored copy REPLACE");
        for request in [&format!("{operation} a b"), "SMEMBERS stored", "SINTER copy stored"] {
            let client = test.start(request);
            let Some(Reply::Array(found)) = Reply::parse(&mut test.finish(client).as_bytes()) else {
                panic!()
            };
            let mut found = Vec::from_iter(found.iter().map(|member| member.text().parse::<u32>().unwrap()));
            found.sort();
            assert!(found == expected, "{operation}: {request}");
        }
    }
}
