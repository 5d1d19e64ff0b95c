//! Checks that filters and sketches respect `maxmemory` and the request budget, and that a replica without
//! those limits still ends with the same data.

use crate::start;
use aikv_testkit::{Client, Reply, wait_until};
use std::io::Read;

#[track_caller]
fn assert_fails(client: &mut Client, line: &str, text: &str) {
    let reply = client.line(line);
    reply.assert_error(text);
}

#[test]
fn sketches_larger_than_maxmemory_are_not_created() {
    let server = start("--maxmemory 50mb");
    let mut client = server.connect();
    for policy in ["noeviction", "allkeys-lru"] {
        client.line(&format!("CONFIG SET maxmemory-policy {policy}"));
        assert_fails(&mut client, "BF.RESERVE k 0.01 100000000", "Insufficient memory");
        assert_fails(&mut client, "CF.INSERT k CAPACITY 100000000 ITEMS a", "Insufficient memory");
        assert_fails(&mut client, "CMS.INITBYDIM k 5000000 5", "Insufficient memory");
        assert_fails(&mut client, "TOPK.RESERVE k 5000000", "Insufficient memory");
        assert_fails(&mut client, "TDIGEST.CREATE k COMPRESSION 1000000", "Insufficient memory");
    }
    // Only eviction can make room for a second sketch of 32 MB.
    client.line("CONFIG SET maxmemory-policy noeviction");
    assert_eq!(client.line("CMS.INITBYDIM first 8000000 1"), Reply::Text("OK".into()));
    assert_fails(&mut client, "CMS.INITBYDIM second 8000000 1", "Insufficient memory");
    assert_eq!(client.line("DBSIZE"), Reply::Int(1));
}

#[test]
fn maxmemory_does_not_stop_a_filter_from_growing_within_a_command() {
    let server = start("--maxmemory 20mb");
    let mut client = server.connect();
    // Each sub-filter takes 1 MiB, and holds two copies of an item.
    client.line("CF.RESERVE k 1048576 BUCKETSIZE 1");
    let reply = client.line(&format!("CF.INSERT k ITEMS{}", " x".repeat(50)));
    assert_eq!(reply, Reply::Array(vec![Reply::Int(1); 50]));
    assert_fails(&mut client, "CF.ADD k y", "OOM");
}

#[test]
fn aof_rewrite_splits_large_filters_into_chunks() {
    let server = start("--appendonly yes --appendfsync no --aof-use-rdb-preamble no");
    let mut client = server.connect();
    let is_idle = |client: &mut Client| {
        client.info("aof_rewrite_in_progress") == "0" && client.info("aof_rewrite_scheduled") == "0"
    };
    client.line("BF.INSERT bloom CAPACITY 14000000 ITEMS a b c d e f g h");
    client.line("CF.RESERVE cuckoo 64");
    wait_until("the first AOF rewrite", || is_idle(&mut client));
    client.line("BGREWRITEAOF");
    wait_until("the AOF rewrite", || is_idle(&mut client));
    client.line("DEBUG LOADAOF");
    assert_eq!(client.line("BF.MEXISTS bloom a b c d e f g h"), Reply::Array(vec![Reply::Int(1); 8]));
    assert_eq!(client.line("EXISTS cuckoo"), Reply::Int(1));

    let dir = server.dir().join("appendonlydir");
    let manifest = std::fs::read_to_string(dir.join("appendonly.aof.manifest")).unwrap();
    let base = manifest.split_whitespace().find(|word| word.ends_with(".base.aof")).expect("a base");
    let mut first_bytes = vec![0; 1000];
    std::fs::File::open(dir.join(base)).unwrap().read_exact(&mut first_bytes).unwrap();
    let expected = "BF.LOADCHUNK\r\n$5\r\nbloom\r\n$8\r\n16777217\r\n$16777216\r\n";
    assert!(String::from_utf8_lossy(&first_bytes).contains(expected));
}

#[test]
fn refused_items_do_not_reach_a_replica() {
    let primary = start("--request-memory-limit 50mb --request-work-limit 1000");
    let replica = start(&format!("--replicaof 127.0.0.1 {} --cf-max-expansions 1", primary.port));
    let (mut client, mut reader) = (primary.connect(), replica.connect());
    wait_until("the full resync", || reader.info("master_link_status") == "up");

    // Both filters would next grow to 64 MB or more.
    client.line("CF.RESERVE cuckoo 2048 EXPANSION 32768");
    assert_fails(&mut client, "CF.INSERT cuckoo ITEMS a a a a a", "request-memory-limit");
    let items: String = (0..1100).map(|number| format!(" {number}")).collect();
    let line = format!("BF.INSERT bloom CAPACITY 1000 ERROR 0.001 EXPANSION 32768 ITEMS{items}");
    assert_fails(&mut client, &line, "request-memory-limit");
    // Each new sub-filter makes the remaining items more expensive.
    let line = format!("CF.INSERT chain CAPACITY 4 ITEMS{}", " a".repeat(1000));
    assert_fails(&mut client, &line, "request-work-limit");
    // A filter that cannot grow refuses single items, as in Redis.
    let line = format!("BF.INSERT fixed CAPACITY 10 NONSCALING ITEMS{items}");
    let Reply::Array(results) = client.line(&line) else { panic!("the reply must be an array") };
    assert!(matches!(results[..], [Reply::Int(1), .., Reply::Error(_)]), "{results:?}");

    assert_eq!(client.line("WAIT 1 0"), Reply::Int(1));
    assert_eq!(reader.line("DEBUG DIGEST"), client.line("DEBUG DIGEST"));
    assert_eq!(reader.info("unexpected_error_replies"), "0");
}
