//! Limits and eviction must not break what works in Redis. `budget` tests the requests that they do refuse.

mod differential;
mod eviction;
mod exhaustion;
pub mod ledger;
mod slow_readers;
mod undo;

use crate::budget::run;
use crate::cold_values::number;
use crate::start;
use aikv_testkit::{Client, Reply, encode_request};

/// Stores `count` values of `bytes` each under the keys `k1`, `k2` and so on. They hardly compress.
fn fill(client: &mut Client, count: usize, bytes: usize) {
    let text = aikv_sys::util::rng::random_hex(&mut aikv_sys::util::rng::Rng::from_seed(1), bytes + count);
    for key in 1..=count {
        client.assert_reply(&encode_request(&["SET", &format!("k{key}"), &text[key..][..bytes]]), "+OK\r\n");
    }
}

#[test]
fn script_and_sort_go_through_more_cold_values_than_fit_in_memory() {
    let server = start("--maxmemory 6mb --tier-max-size 256mb --request-work-limit 100000");
    let client = &mut server.connect();
    fill(client, 1600, 40_000);
    let script =
        "local~n=0~for~i=1,1600~do~n=n+#redis.call('get','k'..i)~redis.call('rpush','ids',i)~end~return~n";
    assert_eq!(run(client, &format!("EVAL {script} 0")), Reply::Int(1600 * 40_000));
    assert!(number(client, "used_memory_peak") < 24 << 20);
    assert_eq!(client.line("SORT ids BY nosort GET k* LIMIT 0 400 STORE out"), Reply::Int(400));
    assert_eq!(client.info("interrupted_transactions"), "0");
}

#[test]
fn command_with_many_items_adds_all_or_none() {
    let server = start("--request-work-limit 20000 --request-memory-limit 4mb");
    let client = &mut server.connect();
    let items: String = (0..3000).map(|item| format!(" {item}")).collect();
    for (setup, command) in [
        ("BF.RESERVE k 0.01 100 EXPANSION 32768", "BF.MADD k"),
        ("CF.RESERVE k 256 EXPANSION 32768", "CF.INSERT k ITEMS"),
    ] {
        let digest = run(client, &format!("FLUSHALL ; {setup} ; DEBUG DIGEST"));
        client.line(&format!("{command}{items}")).assert_error("request-memory-limit");
        assert_eq!(client.line("DEBUG DIGEST"), digest, "{command}");
    }
}

#[test]
fn deleted_fields_of_a_long_key_are_propagated_without_repeating_it() {
    let server = start("--appendonly yes --auto-aof-rewrite-percentage 0");
    let client = &mut server.connect();
    let fields: String = (0..1000).map(|i| format!(" f{i}")).collect();
    let pairs = fields.replace(" f", " v f");
    run(client, &format!("HSET «k»20000 kept{pairs} v ; HPEXPIREAT «k»20000 1 FIELDS 1000{fields}"));
    assert_eq!(run(client, "DEBUG LOADAOF ; HLEN «k»20000"), Reply::Int(1));
    assert!(number(client, "aof_current_size") < 1 << 20);
}

#[test]
fn replica_reads_the_tier_ahead_of_a_long_transaction() {
    let primary = start("");
    let replica =
        start(&format!("--maxmemory 8mb --tier-max-size 64mb --replicaof 127.0.0.1 {}", primary.port));
    let (client, reader) = (&mut primary.connect(), &mut replica.connect());
    aikv_testkit::wait_until("the resync", || reader.info("master_link_status") == "up");
    fill(client, 8000, 2000);
    let appends: String = (1..400).map(|key| format!(" ; APPEND k{key} x")).collect();
    assert_eq!(run(client, &format!("WAIT 1 0 ; MULTI{appends} ; EXEC ; WAIT 1 0")), Reply::Int(1));
    assert!(number(reader, "tier_reads") > 100 && number(reader, "tier_blocking_reads") < 10);
}
