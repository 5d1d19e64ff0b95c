//! Real servers that hold several times their `maxmemory`, through compression or the disk tier.

mod faults;

use crate::{AIKV, start};
use aikv_sys::util::rng::Rng;
use aikv_testkit::resp::encode_request;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::ops::Range;
use std::sync::LazyLock;

const MAXMEMORY: usize = 6 << 20;
const VALUE_BYTES: usize = 8000;
/// Five times `MAXMEMORY`.
pub const KEYS: usize = 4000;
pub const TIER: &str = "--maxmemory 6mb --tier-max-size 128mb --rdbcompression no --repl-backlog-size 64kb";

pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

pub fn number(client: &mut Client, field: &str) -> usize {
    client.info(field).parse().expect(field)
}

/// Returns a value that is unique to its key, and that compresses to about an eighth.
fn value(key: usize) -> String {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| aikv_sys::util::rng::random_hex(&mut Rng::from_seed(1), 1 << 20));
    format!("{key:08}{}", &TEXT[key * 7919 % 300_000..][..VALUE_BYTES / 5 - 8]).repeat(5)
}

/// Sends pipelines of one request per key, and returns the replies.
fn for_keys(
    client: &mut Client,
    keys: impl Iterator<Item = usize>,
    request: fn(usize) -> Vec<u8>,
) -> Vec<Reply> {
    let mut replies = Vec::new();
    for chunk in Vec::from_iter(keys).chunks(16) {
        client.send_raw(&Vec::from_iter(chunk.iter().map(|key| request(*key))).concat());
        replies.extend(chunk.iter().map(|_| client.read().expect("a reply")));
    }
    replies
}

fn set(key: usize) -> Vec<u8> {
    encode_request(&["SET", &format!("{{k}}{key}"), &value(key)])
}

#[track_caller]
pub fn write(client: &mut Client, keys: impl Iterator<Item = usize>) {
    let failure = for_keys(client, keys, set).into_iter().find(|reply| matches!(reply, Reply::Error(_)));
    assert_eq!(failure, None, "{}", client.line("INFO memory").text());
}

#[track_caller]
pub fn verify(client: &mut Client, keys: Range<usize>) {
    // Leave the order in which the values went to disk.
    let shuffled = || keys.clone().map(|at| keys.start + at * 7919 % keys.len());
    let replies = for_keys(client, shuffled(), |key| encode_request(&["GET", &format!("{{k}}{key}")]));
    assert_eq!(shuffled().zip(replies).find(|(key, reply)| *reply != Reply::Text(value(*key))), None);
}

/// Leaves a margin for buffers, but fails if a large part of the data was ever hot at once.
#[track_caller]
fn assert_stayed_small(client: &mut Client) {
    assert!(number(client, "used_memory_peak") < 3 * MAXMEMORY, "{}", client.line("INFO memory").text());
}

#[test]
fn data_beyond_maxmemory_survives_reads_a_resync_and_a_restart() {
    let compression = "--tier-max-size 0 --value-compression isolated --snapshot-method fork";
    for (mode, keys) in
        [("--snapshot-method fork", KEYS), (compression, KEYS / 2), ("--value-compression yes", KEYS)]
    {
        let options = format!("{TIER} {mode} --appendonly yes --repl-diskless-sync-delay 0");
        let mut primary = start(&options);
        let client = &mut primary.connect();
        write(client, 0..keys * 3 / 4);
        let replica =
            start(&format!("{options} --repl-diskless-load swapdb --replicaof 127.0.0.1 {}", primary.port));
        wait_until("the resync", || replica.connect().info("master_link_status") == "up");
        assert_stayed_small(client);
        write(client, keys * 3 / 4..keys);
        verify(client, 0..keys);
        for_keys(client, 0..keys / 4, |key| encode_request(&["APPEND", &format!("{{k}}{key}"), "x"]));
        wait_until("the replica", || client.line("WAIT 1 100") == Reply::Int(1));
        assert!(number(client, "tier_blocking_reads") <= keys / 100);
        let digest = client.line("DEBUG DIGEST");
        primary.kill();
        let restarted = ServerProcess::aikv(primary.dir(), &words(&options));
        for client in &mut [replica.connect(), restarted.connect()] {
            assert_eq!(client.line("DEBUG DIGEST"), digest, "{mode}");
            assert!(number(client, "cold_saved_bytes") > MAXMEMORY);
        }
        assert_stayed_small(&mut restarted.connect());
    }
}

#[test]
fn cache_evicts_only_once_the_tier_is_full() {
    let server = start(&format!("{TIER} --tier-max-size 24mb --maxmemory-policy allkeys-hits"));
    let client = &mut server.connect();
    write(client, 0..KEYS / 2);
    for _ in 0..3 {
        verify(client, 0..KEYS / 2);
    }
    assert_eq!(number(client, "evicted_keys"), 0);
    write(client, KEYS / 2..2 * KEYS);
    assert!(number(client, "evicted_keys") > 0 && number(client, "tier_live_bytes") > 16 << 20);
    assert!(number(client, "tier_disk_bytes") <= 24 << 20);
    assert_stayed_small(client);
}

#[test]
fn compaction_keeps_up_with_overwrites_in_a_tier_that_is_two_thirds_full() {
    let server = start(&format!("{TIER} --tier-max-size 24mb"));
    let (client, mut rng) = (&mut server.connect(), Rng::from_seed(1));
    write(client, 0..2500);
    write(client, (0..2 * KEYS).map(|_| rng.below(2500) as usize));
    assert!(number(client, "tier_reads") > 0, "compaction has moved records");
    verify(client, 0..2500);
    client.line("CONFIG SET tier-max-size 16mb");
    for_keys(client, 1000..2500, |key| encode_request(&["DEL", &format!("{{k}}{key}")]));
    wait_until("the tier to shrink", || number(client, "tier_disk_bytes") < 16 << 20);
}

#[test]
fn reader_of_all_hot_keys_does_not_starve_a_writer() {
    let server = start(TIER);
    let (mut reader, mut writer) = (server.connect(), server.connect());
    let touch = (0..700).fold("TOUCH".to_owned(), |line, key| format!("{line} {{k}}{key}"));
    let writing = std::thread::spawn(move || write(&mut writer, 0..750));
    while !writing.is_finished() {
        reader.line(&touch);
    }
    writing.join().unwrap();
}

/// Starts a server with `free_bytes` left, whose values are too large to become cold. Then sends one
/// pipeline of `first` and 3 MB of values of `value_bytes` each, none of which may be refused.
fn write_to_nearly_full_server(free_bytes: usize, first: &[&[&str]], value_bytes: usize) {
    let server = start("--maxmemory 64mb --tier-max-size 128mb");
    let client = &mut server.connect();
    client.line("SETRANGE kept 6000000 x");
    client.line("SETRANGE large 1000000 x");
    let limit = number(client, "used_memory") + free_bytes;
    assert_eq!(client.line(&format!("CONFIG SET maxmemory {limit}")).text(), "OK");
    let set = |key| encode_request(&["SET", &format!("k{key}"), &"x".repeat(value_bytes)]);
    let first = first.iter().map(|args| encode_request(args));
    let requests: Vec<_> = first.chain((0..3_000_000 / value_bytes).map(set)).collect();
    client.send_raw(&requests.concat());
    for number in 0..requests.len() {
        let reply = client.read().expect("a reply");
        assert!(!matches!(reply, Reply::Error(_)), "request {number}, {value_bytes} bytes: {reply:?}");
    }
}

#[test]
fn writer_that_refills_what_the_scan_frees_is_not_refused() {
    for (free_bytes, value_bytes) in [(800_000, 10_000), (800_000, 100_000), (1_200_000, 100_000)] {
        write_to_nearly_full_server(free_bytes, &[], value_bytes);
    }
}

#[test]
fn writer_that_refills_what_a_deletion_frees_is_not_refused() {
    write_to_nearly_full_server(50_000, &[&["DEL", "large"]], 10_000);
}

#[test]
fn script_that_refills_what_it_deletes_does_not_fill_the_server() {
    let script = "redis.call('del','large') for i=1,130 do redis.call('setrange','new'..i,8000,'x') end";
    write_to_nearly_full_server(50_000, &[&["EVAL", script, "0"]], 10_000);
}

#[test]
fn snapshot_keeps_its_segments_and_dictionaries_until_it_ends() {
    let server = start(&format!("{TIER} --value-compression yes --snapshot-method thread"));
    let client = &mut server.connect();
    let mut written = (0..4 * KEYS).step_by(500).map(|first| first..first + 500);
    while number(client, "tier_keys") == 0 || number(client, "cold_dictionaries") == 0 {
        write(client, written.next().expect("a dictionary and a segment"));
    }
    let digest = client.line("DEBUG DIGEST");
    for command in [
        "DEBUG SNAPSHOT PAUSE",
        "BGSAVE",
        "APPEND {k}1 x",
        "DEL {k}2",
        "FLUSHDB ASYNC",
        "DEBUG SNAPSHOT RESUME",
    ] {
        assert!(!matches!(client.line(command), Reply::Error(_)), "{command}");
    }
    let fields = "rdb_bgsave_in_progress cold_keys cold_memory_bytes cold_dictionaries tier_live_bytes tier_disk_bytes";
    for field in words(fields) {
        wait_until(field, || number(client, field) == 0);
    }
    client.line("DEBUG RELOAD NOSAVE");
    assert_eq!(client.line("DEBUG DIGEST"), digest);
}

#[test]
fn hits_policies_prefer_small_keys_and_volatile_hits_spares_the_others() {
    for (policy, ttl) in [("allkeys-hits", "KEEPTTL"), ("volatile-hits", "EX 1000")] {
        let server = start(&format!("--maxmemory 4mb --maxmemory-policy {policy}"));
        let (client, large) = (&mut server.connect(), "x".repeat(30_000));
        client.line(&format!("SET persistent {large}{large}"));
        let small: Vec<String> = (0..30).map(|key| format!("small{key}")).collect();
        for key in &small {
            client.line(&format!("SET {key} x {ttl}"));
        }
        for key in 0..600 {
            client.line(&format!("SET large{key} {large} {ttl}"));
        }
        assert!(matches!(client.line(&format!("EXISTS {}", small.join(" "))), Reply::Int(28..)));
        assert_eq!(client.line("EXISTS persistent"), Reply::Int((policy == "volatile-hits").into()));
    }
}

#[test]
fn task_that_waits_for_memory_continues() {
    let server = start(TIER);
    let (mut creator, mut writer) = (server.connect(), server.connect());
    for_keys(&mut writer, 0..KEYS / 4, |key| encode_request(&["SET", &key.to_string(), &value(key)]));
    for_keys(&mut writer, 0..2000, |key| encode_request(&["HSET", &format!("doc:{key}"), "body", "a b c"]));
    // Both requests arrive in one iteration, so memory is short before the second slice of FT.CREATE.
    server.signal(libc::SIGSTOP);
    creator.send_raw(b"FT.CREATE idx PREFIX 1 doc: SCHEMA body TEXT\r\n");
    writer.send_raw(b"SETBIT bitmap 7000000 1\r\n");
    server.signal(libc::SIGCONT);
    assert_eq!(creator.read(), Some(Reply::Text("OK".into())));
}
