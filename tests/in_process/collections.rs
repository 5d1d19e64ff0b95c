//! The memory of small sets, hashes and sorted sets, and the scans of values that are replaced.

use aikv::testing::{TestServer, config_with};
use aikv_db::client_id::ClientIndex;
use aikv_db::keyspace::HashedKey;
use std::collections::HashSet;

struct Fixture {
    server: TestServer,
    client: ClientIndex,
}

/// The last reply of a scan, and the number of its calls.
struct ScanEnd {
    reply: String,
    calls: usize,
}

impl Fixture {
    fn new() -> Fixture {
        let mut server = TestServer::new(config_with(&[("enable-debug-command", "yes")]));
        Fixture { client: server.connect(), server }
    }

    fn run(&mut self, requests: &str) -> String {
        self.server.request(self.client, requests)
    }

    fn is_packed(&self, key: &str) -> bool {
        self.server.keyspace.peek(0, HashedKey::new(key.as_bytes())).unwrap().object().is_none()
    }

    /// Adds `count` elements to the key `a`, and copies it to `b`. In `element`, `#` is the name.
    fn fill(&mut self, command: &str, element: &str, count: usize) {
        let elements = Vec::from_iter((0..count).map(|i| element.replace('#', &format!("m{i}"))));
        for chunk in elements.chunks(2000) {
            self.run(&format!("{command} a {}", chunk.join(" ")));
        }
        assert_eq!(self.run("COPY a b"), ":1\r\n");
    }

    /// Scans `a` and `b` in turn, so that each call after the first restarts. In `request`, `#` is
    /// the key and the cursor. Leaves room for the rare restart that goes unnoticed.
    fn scan_in_turn(&mut self, request: &str) -> Option<ScanEnd> {
        let mut cursor = "0".to_owned();
        for calls in 1..=6 {
            let reply = self.run(&request.replace('#', &format!("{} {cursor}", ["a", "b"][calls % 2])));
            cursor = reply.lines().find(|line| line.parse::<u64>().is_ok()).unwrap_or("0").to_owned();
            if cursor == "0" {
                return Some(ScanEnd { reply, calls });
            }
        }
        None
    }
}

impl ScanEnd {
    #[track_caller]
    fn assert_whole(&self, names: usize, replies: usize) {
        let distinct: HashSet<&str> = self.reply.lines().filter(|line| line.starts_with('m')).collect();
        assert!(self.calls >= 4 && self.reply.starts_with(&format!("*2\r\n$1\r\n0\r\n*{replies}\r\n")));
        assert_eq!((distinct.len(), self.reply.lines().count()), (names, 4 + 2 * replies));
    }

    #[track_caller]
    fn assert_refused(&self) {
        assert!(self.calls >= 4 && self.reply.starts_with("-ERR the key was replaced"));
        assert!(self.reply.ends_with("Start again from cursor 0\r\n"));
    }
}

#[test]
fn small_collection_stays_packed_and_reports_the_encoding_of_redis() {
    for (kind, add, remove, encoding) in [
        ("set", "SADD k #", "SREM", "hashtable"),
        ("zset", "ZADD k 1.5 #", "ZREM", "skiplist"),
        ("hash", "HSET k # v", "HDEL", "hashtable"),
        ("hash", "HSETEX k EX 99 FIELDS 1 # v", "HDEL", "hashtable"),
    ] {
        let mut test = Fixture::new();
        let add = |name: &str| add.replace('#', name);
        let long = "x".repeat(1000);
        test.run(&format!("{}\r\n{}\r\n{remove} k {long}", add("1"), add(&long)));
        assert!(test.run("DEBUG HTSTATS-KEY k").contains("number of elements: 1"));
        for len in 1..=17 {
            test.run(&format!("{}\r\nCOPY k copy REPLACE", add(&len.to_string())));
            assert!(test.run("OBJECT ENCODING copy").contains(encoding), "{kind} of {len}");
            assert_eq!(test.is_packed("k"), len <= 16, "{kind} of {len}");
        }
        test.run(&format!("DEL k\r\n{}", add(&long)));
        test.run("EVAL \"redis.call('RESTORE', 'restored', 0, redis.call('DUMP', 'k'))\" 0");
        assert!(test.is_packed("restored") && test.run("OBJECT ENCODING restored").contains(encoding));
        test.run(&add(&"y".repeat(400)));
        assert!(!test.is_packed("k"), "{kind}");
        test.run(&format!("DEL k\r\nCONFIG SET {kind}-max-listpack-entries 0\r\n{}", add("a")));
        assert!(!test.is_packed("k"), "{kind}");
    }
}

#[test]
fn third_restart_returns_the_whole_value_except_in_scripts_and_transactions() {
    const LEN: usize = 10_001;
    for (add, element, scan, width) in
        [("SADD", "#", "SSCAN", 1), ("HSET", "# v", "HSCAN", 2), ("ZADD", "1 #", "ZSCAN", 2)]
    {
        let mut test = Fixture::new();
        test.fill(add, element, LEN);
        test.scan_in_turn(&format!("{scan} #")).unwrap().assert_whole(LEN, width * LEN);
        test.scan_in_turn(&format!("{scan} # MATCH m?")).unwrap().assert_whole(10, width * 10);
        assert!(test.scan_in_turn(&format!("MULTI\r\n{scan} #\r\nEXEC")).is_none());
        assert!(test.scan_in_turn(&format!("EVAL 'return redis.call(unpack(ARGV))' 0 {scan} #")).is_none());
    }
}

#[test]
fn third_restart_fails_for_too_many_elements_or_bytes() {
    let mut test = Fixture::new();
    test.fill("SADD", "#", 100_001);
    test.scan_in_turn("SSCAN #").unwrap().assert_refused();
    test.run("DEL a b");
    test.run(
        "EVAL \"local v = ('v'):rep(20000) for i = 1, 999 do redis.call('HSET', 'a', 'm' .. i, v) end\" 0",
    );
    test.run("COPY a b");
    test.scan_in_turn("HSCAN #").unwrap().assert_refused();
    test.scan_in_turn("HSCAN # NOVALUES").unwrap().assert_whole(999, 999);
}
