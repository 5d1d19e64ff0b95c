//! The memory of small sets, hashes and sorted sets, and the scans of values that are replaced.

use crate::fixture::Fixture;
use aikv_db::keyspace::HashedKey;
use std::collections::HashSet;

/// The last reply of a scan, and the number of its calls.
struct ScanEnd {
    reply: String,
    calls: usize,
}

impl Fixture {
    fn is_packed(&self, key: &str) -> bool {
        self.server.keyspace.peek(0, HashedKey::new(key.as_bytes())).unwrap().object().is_none()
    }

    /// Adds `count` elements to the key `a`, and copies it to `b`. In `element`, `#` is the name.
    fn fill(&mut self, command: &str, element: &str, count: usize) {
        let elements = Vec::from_iter((0..count).map(|i| element.replace('#', &format!("m{i}"))));
        for chunk in elements.chunks(2000) {
            self.run(&format!("{command} a {}", chunk.join(" ")));
        }
        assert_eq!(self.request("COPY a b"), ":1\r\n");
    }

    /// Scans `a` and `b` in turn, so that each call after the first restarts. In `request`, `#` is
    /// the key and the cursor. Leaves room for the rare restart that goes unnoticed.
    fn scan_in_turn(&mut self, request: &str) -> Option<ScanEnd> {
        let mut cursor = "0".to_owned();
        for calls in 1..=6 {
            let reply = self.request(&request.replace('#', &format!("{} {cursor}", ["a", "b"][calls % 2])));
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

/// The keys of [`Fixture::add_to_each`], with the encodings that a long element gives them in Redis.
const KEYS: [(&str, &str); 4] =
    [("set", "hashtable"), ("zset", "btree"), ("hash", "hashtable"), ("expiring", "hashtable")];

fn long_name() -> String {
    "x".repeat(1000)
}

impl Fixture {
    fn with_stand_ins() -> Fixture {
        let mut test = Fixture::with_options(&[("enable-debug-command", "yes")]);
        test.add_to_each(&long_name());
        test
    }

    /// Returns stand-ins whose only element is `1`.
    fn with_shrunk_stand_ins() -> Fixture {
        let (mut test, long) = (Fixture::with_stand_ins(), long_name());
        test.add_to_each("1");
        test.run(&format!("SREM set {long}; ZREM zset {long}; HDEL hash {long}; HDEL expiring {long}"));
        test
    }

    fn add_to_each(&mut self, name: &str) {
        self.run(&format!("SADD set {name}; ZADD zset 1.5 {name}; HSET hash {name} v"));
        self.run(&format!("HSETEX expiring EX 99 FIELDS 1 {name} v"));
    }

    fn packed_keys(&self) -> [bool; 4] {
        KEYS.map(|(key, _)| self.is_packed(key))
    }
}

#[test]
fn stand_in_has_the_statistics_of_a_table() {
    let mut test = Fixture::with_shrunk_stand_ins();
    for (key, _) in KEYS {
        assert!(test.request(&format!("DEBUG HTSTATS-KEY {key}")).contains("number of elements: 1"), "{key}");
    }
}

#[test]
fn copy_of_a_growing_stand_in_reports_the_encoding_of_redis() {
    let mut test = Fixture::with_shrunk_stand_ins();
    for len in 1..=17 {
        test.add_to_each(&len.to_string());
        for (key, encoding) in KEYS {
            test.run(&format!("COPY {key} copy REPLACE"));
            assert!(test.request("OBJECT ENCODING copy").contains(encoding), "{key} of {len}");
        }
    }
}

#[test]
fn stand_in_stays_packed_up_to_16_elements() {
    let mut test = Fixture::with_shrunk_stand_ins();
    for len in 1..=17 {
        test.add_to_each(&len.to_string());
        assert_eq!(test.packed_keys(), [len <= 16; 4], "{len}");
    }
}

#[test]
fn restore_creates_a_stand_in() {
    let mut test = Fixture::with_stand_ins();
    for (key, encoding) in KEYS {
        test.run(&format!(
            "EVAL \"redis.call('RESTORE', 'new', 0, redis.call('DUMP', '{key}'), 'REPLACE')\" 0"
        ));
        assert!(test.is_packed("new") && test.request("OBJECT ENCODING new").contains(encoding), "{key}");
    }
}

#[test]
fn stand_in_with_too_many_bytes_becomes_a_table() {
    let mut test = Fixture::with_stand_ins();
    test.add_to_each(&"y".repeat(900));
    assert_eq!(test.packed_keys(), [true; 4]);
    test.add_to_each(&"z".repeat(200));
    assert_eq!(test.packed_keys(), [false; 4]);
}

#[test]
fn listpack_limit_of_zero_selects_real_tables() {
    let mut test = Fixture::with_options(&[]);
    test.run("CONFIG SET set-max-listpack-entries 0 zset-max-listpack-entries 0 hash-max-listpack-entries 0");
    test.add_to_each("a");
    assert_eq!(test.packed_keys(), [false; 4]);
}

#[test]
fn third_restart_returns_the_whole_value_except_in_scripts_and_transactions() {
    const LEN: usize = 10_001;
    for (add, element, scan, width) in
        [("SADD", "#", "SSCAN", 1), ("HSET", "# v", "HSCAN", 2), ("ZADD", "1 #", "ZSCAN", 2)]
    {
        let mut test = Fixture::with_options(&[]);
        test.fill(add, element, LEN);
        test.scan_in_turn(&format!("{scan} #")).unwrap().assert_whole(LEN, width * LEN);
        test.scan_in_turn(&format!("{scan} # MATCH m?")).unwrap().assert_whole(10, width * 10);
        assert!(test.scan_in_turn(&format!("MULTI\r\n{scan} #\r\nEXEC")).is_none());
        assert!(test.scan_in_turn(&format!("EVAL 'return redis.call(unpack(ARGV))' 0 {scan} #")).is_none());
    }
}

#[test]
fn third_restart_fails_for_too_many_elements_or_bytes() {
    let mut test = Fixture::with_options(&[]);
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
