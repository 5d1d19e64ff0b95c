//! Measures how much other clients stall while the server frees a collection of five million elements. The
//! collection is deleted, is overwritten or expires. A shared machine pauses any process occasionally, so
//! slow PINGs are also counted on the idle server as a baseline.

use crate::client::{connect, number};
use crate::probes::{COLLECTIONS, bench_result};
use crate::server::ServerKind;
use crate::{BenchResult, start};
use aikv_testkit::Client;
use std::time::{Duration, Instant};

/// Number of elements in each collection.
const LEN: u64 = 5_000_000;
/// How long PINGs are sent before and after the collection is freed.
const PING_DURATION: Duration = Duration::from_secs(1);
/// A reply that takes longer than this counts as a stall.
const STALL: Duration = Duration::from_millis(1);

/// Requests that cause the collection `big` to be freed.
const FREE_REQUESTS: &[(&str, &[&[u8]])] = &[
    ("deleted", &[b"DEL", b"big"]),
    ("overwritten", &[b"SET", b"big", b"value"]),
    ("replaced", &[b"RENAME", b"other", b"big"]),
    ("expired", &[b"PEXPIRE", b"big", b"100"]),
];

/// Counts the PINGs and the commands that take more than 1 ms.
pub fn stalls(_: &[ServerKind]) -> Vec<BenchResult> {
    let server = start(ServerKind::Aikv, &["--slowlog-log-slower-than", "1000", "--slowlog-max-len", "1000"]);
    let (mut client, mut watcher) = (connect(server.port), connect(server.port));
    let (mut before, mut during, mut commands) = (0, 0, 0.0);
    for collection in COLLECTIONS {
        for (cause, request) in FREE_REQUESTS {
            // Print the progress. Building the 16 collections takes minutes, which would otherwise look like
            // a hang.
            println!("  {}, {cause}", collection.command.escape_ascii());
            collection.fill(&mut client, b"big", LEN);
            client.call(&[b"SET", b"other", b"value"]);
            before += count_stalls(&mut watcher);
            client.line("SLOWLOG RESET");
            client.call(request);
            during += count_stalls(&mut watcher);
            commands += number(&mut client, "SLOWLOG LEN");
            assert_eq!(client.inline("DEL other big").len(), 2, "DEL must return an integer");
        }
    }
    let before = f64::from(before);
    vec![
        bench_result("commands over 1 ms, freeing 5M elements", vec![commands], "count"),
        bench_result("PINGs over 1 ms during free", vec![f64::from(during)], "count"),
        bench_result("PINGs over 1 ms before free", vec![before], "count"),
    ]
}

/// Sends PINGs for `PING_DURATION` and returns how many stalled.
fn count_stalls(watcher: &mut Client) -> u32 {
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < PING_DURATION {
        let sent = Instant::now();
        watcher.line("PING");
        count += u32::from(sent.elapsed() > STALL);
    }
    count
}
