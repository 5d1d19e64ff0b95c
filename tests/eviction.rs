//! Eviction in a complete server without sockets: each policy must evict the right keys and no more than
//! necessary. This is a single test in its own binary, because used memory is measured per process.

#![allow(clippy::unwrap_used)] // test helpers may unwrap

use aikv::testing::{SEED, START_MS, TestServer, config_with};
use aikv_clients::client::ConnInfo;
use aikv_db::client_id::ClientIndex;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use std::ops::Range;

/// Value length, large enough that all overhead is negligible.
const VALUE_BYTES: usize = 1000;
/// Number of keys written before `maxmemory` is set.
const KEYS: usize = 2000;
/// Free memory in bytes when `maxmemory` is set. The tests then write several times as much.
const HEADROOM: usize = 100 * VALUE_BYTES;

struct Fixture {
    server: TestServer,
    client_index: ClientIndex,
}

impl Fixture {
    fn new(options: &[(&str, &str)]) -> Fixture {
        Fixture::with_background(Background::inline(), options)
    }

    fn with_background(background: Background, options: &[(&str, &str)]) -> Fixture {
        let mut server =
            TestServer::try_new(config_with(options), Clock::fake(START_MS), SEED, background).unwrap();
        let client_index = server.connect();
        Fixture { server, client_index }
    }

    /// Runs an inline command and returns its reply.
    fn request(&mut self, request: &str) -> String {
        self.server.send(self.client_index, request);
        while self.server.before_sleep() || self.server.memory.eviction.is_evicting() {}
        drop(self.server.clients.take_pending_writes(Vec::new()));
        let client = self.server.clients.get_mut(self.client_index).expect("client is connected");
        String::from_utf8_lossy(&client.reply.take()).into_owned()
    }

    fn set(&mut self, name: &str, i: usize, options: &str) -> String {
        self.request(&format!("SET {name}:{i} {} {options}", "v".repeat(VALUE_BYTES)))
    }

    /// Sets the policy, and sets `maxmemory` to `HEADROOM` bytes above used memory.
    fn limit(&mut self, policy: &str) {
        let limit = aikv_sys::alloc::used_memory() + HEADROOM;
        let reply = self.request(&format!("CONFIG SET maxmemory-policy {policy} maxmemory {limit}"));
        assert_eq!(reply, "+OK\r\n");
    }

    /// Returns how many of the keys `name:i` exist.
    fn count_existing(&mut self, name: &str, range: Range<usize>) -> usize {
        let names: Vec<String> = range.map(|i| format!("{name}:{i}")).collect();
        let reply = self.request(&format!("EXISTS {}", names.join(" ")));
        reply[1..].trim_end().parse().expect("EXISTS returns an integer")
    }

    fn advance_s(&mut self, seconds: u64) {
        self.server.time.clock.advance(seconds * 1_000_000_000);
        self.server.begin_iteration();
    }

    /// Writes 500 new keys, which must all succeed, and checks that memory stays within the limit.
    fn write_new(&mut self, options: &str) {
        for i in 0..500 {
            assert_eq!(self.set("new", i, options), "+OK\r\n");
        }
        let used = aikv_sys::alloc::used_memory();
        let limit = self.server.config.maxmemory.bytes() as usize;
        assert!(used < limit + 20 * VALUE_BYTES, "{used} of {limit}");
        assert!(self.server.keyspace.stats.evicted >= 350, "{}", self.server.keyspace.stats.evicted);
    }
}

#[test]
fn eviction_policies_select_expected_keys() {
    noeviction_rejects_writes();
    lru_evicts_idle_keys_first("allkeys-lru", "");
    lru_evicts_idle_keys_first("volatile-lru", "EX 100000");
    lfu_evicts_rarely_used_keys_first("allkeys-lfu", "");
    lfu_evicts_rarely_used_keys_first("volatile-lfu", "EX 100000");
    random_policy_evicts_uniformly("allkeys-random");
    volatile_ttl_evicts_nearest_expiry_first();
    for policy in ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"] {
        volatile_policy_keeps_persistent_keys(policy);
    }
    eviction_spreads_across_databases();
    for policy in ["allkeys-lru", "allkeys-hits", "allkeys-random", "volatile-random", "volatile-ttl"] {
        exempt_database_keeps_its_keys(policy);
    }
    invalidation_messages_do_not_cause_evictions();
    lazy_free_does_not_cause_extra_evictions();
    replica_evicts_unless_it_ignores_maxmemory();
}

/// A writable replica evicts only if `replica-ignore-maxmemory` is off.
fn replica_evicts_unless_it_ignores_maxmemory() {
    let mut node = Fixture::new(&[("replica-read-only", "no"), ("replica-ignore-maxmemory", "no")]);
    for i in 0..KEYS {
        node.set("old", i, "");
    }
    node.request("REPLICAOF 127.0.0.1 1");
    node.limit("allkeys-random");
    node.write_new("");
    node.request("CONFIG SET replica-ignore-maxmemory yes");
    let evicted = node.server.keyspace.stats.evicted;
    node.limit("allkeys-random");
    for i in 0..500 {
        assert_eq!(node.set("newer", i, ""), "+OK\r\n");
    }
    node.request("CONFIG SET maxmemory 1mb");
    assert_eq!(node.server.keyspace.stats.evicted, evicted);
}

/// Large values are freed in the background, and that delay must not cause extra evictions.
fn lazy_free_does_not_cause_extra_evictions() {
    let background = Background::start().expect("threads start");
    let mut node = Fixture::with_background(background, &[]);
    let members: Vec<String> = (0..2000).map(|i| format!("member:{i}")).collect();
    for i in 0..100 {
        node.request(&format!("SADD set:{i} {}", members.join(" ")));
    }
    node.limit("allkeys-random");
    for i in 0..300 {
        assert_eq!(node.set("new", i, ""), "+OK\r\n");
    }
    let left = node.count_existing("set", 0..100);
    assert!(left >= 90, "only {left} of 100 sets remain, although each is as large as 50 new keys");
}

fn noeviction_rejects_writes() {
    let mut node = Fixture::new(&[]);
    for i in 0..KEYS {
        node.set("old", i, "");
    }
    node.limit("noeviction");
    let rejected = (0..500).filter(|i| node.set("new", *i, "").starts_with("-OOM ")).count();
    assert!((350..=450).contains(&rejected), "{rejected}");
    assert_eq!(node.count_existing("old", 0..KEYS), KEYS);
    assert_eq!(node.request("GET nosuch"), "$-1\r\n");
    assert_eq!(node.request("DEL old:1"), ":1\r\n");
    // A transaction also rejects writes that need memory.
    assert_eq!(node.request("MULTI"), "+OK\r\n");
    assert_eq!(node.request("DEL old:1"), "+QUEUED\r\n");
    assert!(node.request("SET old:1 x").starts_with("-OOM "));
    assert!(node.request("EXEC").starts_with("-EXECABORT "));
    assert_eq!(node.server.keyspace.stats.evicted, 0);
}

fn lru_evicts_idle_keys_first(policy: &str, options: &str) {
    let mut node = Fixture::new(&[("maxmemory-samples", "10")]);
    for i in 0..KEYS {
        assert_eq!(node.set("old", i, options), "+OK\r\n");
    }
    node.limit(policy);
    node.advance_s(1000);
    for i in KEYS / 2..KEYS {
        node.request(&format!("GET old:{i}"));
    }
    node.advance_s(10);
    node.write_new(options);
    let (idle, used) = (node.count_existing("old", 0..KEYS / 2), node.count_existing("old", KEYS / 2..KEYS));
    assert!(idle < 700 && used > 980, "{policy}: {idle} idle and {used} used keys of 1000 are left");
}

fn lfu_evicts_rarely_used_keys_first(policy: &str, options: &str) {
    let mut node = Fixture::new(&[("maxmemory-samples", "10"), ("maxmemory-policy", policy)]);
    for i in 0..KEYS {
        assert_eq!(node.set("old", i, options), "+OK\r\n");
    }
    node.limit(policy);
    for _ in 0..20 {
        for i in KEYS / 2..KEYS {
            node.request(&format!("GET old:{i}"));
        }
    }
    // Let the counters of unused keys decay, while those of used keys stay above the initial value.
    node.advance_s(120);
    node.write_new(options);
    let (rare, often) = (node.count_existing("old", 0..KEYS / 2), node.count_existing("old", KEYS / 2..KEYS));
    assert!(rare < 700 && often > 950, "{policy}: {rare} rare and {often} frequent keys of 1000 are left");
}

fn random_policy_evicts_uniformly(policy: &str) {
    let mut node = Fixture::new(&[]);
    for i in 0..KEYS {
        node.set("old", i, "");
    }
    node.limit(policy);
    node.write_new("");
    let (first, second) =
        (node.count_existing("old", 0..KEYS / 2), node.count_existing("old", KEYS / 2..KEYS));
    assert!(first.abs_diff(second) < 150, "{first} and {second} are about equal");
    assert!(node.count_existing("new", 0..500) < 500);
}

fn volatile_ttl_evicts_nearest_expiry_first() {
    let mut node = Fixture::new(&[("maxmemory-samples", "10")]);
    for i in 0..KEYS {
        assert_eq!(node.set("old", i, &format!("EX {}", 10_000 + 10 * i)), "+OK\r\n");
    }
    node.limit("volatile-ttl");
    node.write_new("EX 100000");
    let (near, far) = (node.count_existing("old", 0..KEYS / 2), node.count_existing("old", KEYS / 2..KEYS));
    assert!(near < 650 && far > 950, "{near} near and {far} far keys of 1000 are left");
    assert_eq!(node.count_existing("new", 0..500), 500);
}

fn volatile_policy_keeps_persistent_keys(policy: &str) {
    let mut node = Fixture::new(&[]);
    for i in 0..KEYS {
        node.set("lasting", i, "");
    }
    for i in 0..KEYS {
        node.set("volatile", i, "EX 1000");
    }
    // Keys whose TTL is removed leave stale items in the timing wheel.
    for i in 0..KEYS / 2 {
        node.request(&format!("PERSIST volatile:{i}"));
    }
    node.limit(policy);
    let rejected = (0..1500).filter(|i| node.set("new", *i, "").starts_with("-OOM ")).count();
    assert_eq!(node.count_existing("lasting", 0..KEYS), KEYS, "{policy}");
    assert_eq!(node.count_existing("volatile", 0..KEYS / 2), KEYS / 2, "{policy}");
    assert_eq!(
        node.count_existing("volatile", KEYS / 2..KEYS),
        0,
        "{policy}: all volatile keys must be evicted"
    );
    assert!((350..=450).contains(&rejected), "{policy}: {rejected}");
}

fn eviction_spreads_across_databases() {
    let mut node = Fixture::new(&[]);
    for db in 0..4 {
        node.request(&format!("SELECT {db}"));
        for i in 0..KEYS / 4 {
            node.set("old", i, "");
        }
    }
    node.limit("allkeys-lru");
    node.advance_s(10);
    node.request("SELECT 0");
    node.write_new("");
    for db in 0..4 {
        node.request(&format!("SELECT {db}"));
        let left = node.count_existing("old", 0..KEYS / 4);
        assert!((300..480).contains(&left), "{left} of 500 in database {db}");
    }
}

fn exempt_database_keeps_its_keys(policy: &str) {
    let mut node = Fixture::new(&[("maxmemory-exempt-databases", "2,0")]);
    assert!(node.request("CONFIG SET maxmemory-exempt-databases 16").contains("does not exist"));
    for i in 0..KEYS {
        node.set("job", i, "EX 1000");
    }
    node.limit(policy);
    node.advance_s(10);
    node.request("SELECT 1");
    node.write_new("EX 100000");
    let evicted = format!("evicted_keys_db1:{}\r\n", node.server.keyspace.stats.evicted);
    assert!(node.request("INFO stats").contains(&evicted));

    node.request("SELECT 0");
    let accepted = (KEYS..KEYS + 500).take_while(|i| node.set("job", *i, "EX 1000") == "+OK\r\n").count();
    assert!((10..150).contains(&accepted) && node.set("job", 0, "").starts_with("-OOM "), "{accepted}");
    assert_eq!(node.count_existing("job", 0..KEYS + accepted), KEYS + accepted);
    node.request("DEL job:1 job:2 job:3 job:4 job:5 job:6 job:7 job:8 job:9");
    assert!(node.request("SETRANGE large 1500000 x").starts_with("-OOM "));

    // The exemption belongs to the number.
    node.request("SWAPDB 0 1");
    node.write_new("");
}

/// Evicting a tracked key sends invalidation messages, which use more memory than the eviction frees.
fn invalidation_messages_do_not_cause_evictions() {
    let mut node =
        Fixture::new(&[("maxmemory-policy", "allkeys-lru"), ("maxmemory-eviction-tenacity", "100")]);
    let writer = node.client_index;
    let accept = |node: &mut Fixture| node.server.accept(ConnInfo { is_local: true, ..ConnInfo::default() });
    let trackers: Vec<ClientIndex> = (0..10).map(|_| accept(&mut node).expect("accept client")).collect();
    for client_index in &trackers {
        node.client_index = *client_index;
        node.request("HELLO 3");
        assert_eq!(node.request("CLIENT TRACKING ON"), "+OK\r\n");
    }
    let name = "x".repeat(VALUE_BYTES);
    for i in 0..300 {
        node.client_index = writer;
        node.request(&format!("SET {i}{name} x"));
        for client_index in &trackers {
            node.client_index = *client_index;
            node.request(&format!("GET {i}{name}"));
        }
    }
    node.client_index = writer;
    let limit = aikv_sys::alloc::used_memory() - 40 * VALUE_BYTES;
    node.request(&format!("CONFIG SET maxmemory {limit}"));
    for client_index in &trackers {
        let invalidations =
            node.server.clients.get_mut(*client_index).expect("client is connected").reply.take();
        let invalidations = String::from_utf8_lossy(&invalidations).matches("invalidate").count() as u64;
        assert_eq!(invalidations, node.server.keyspace.stats.evicted);
    }
    let left = node.request("DBSIZE");
    let evicted = node.server.keyspace.stats.evicted;
    assert!((10..=50).contains(&evicted), "{evicted} evicted");
    assert_eq!(left, format!(":{}\r\n", 300 - evicted));
}
