//! Measures what long queries cost a client that writes to the keys that they read.

use crate::start;
use aikv_sys::util::rng::Rng;
use aikv_testkit::{Client, Reply};
use std::time::{Duration, Instant};

const ACCOUNTS: u64 = 100_000;
const BATCH: u64 = 1_000;
const DURATION: Duration = Duration::from_secs(3);
const QUERIES: [&str; 5] = [
    "FT.AGGREGATE i * LOAD 1 @balance GROUPBY 0 REDUCE SUM 1 @balance",
    "FT.SEARCH i * SORTBY name LIMIT 0 10000",
    "FT.SEARCH i *=>[KNN~10~@v~$v] PARAMS 2 v abcd DIALECT 2",
    "TS.MGET FILTER kind=bank",
    "TS.MRANGE - + FILTER kind=bank GROUPBY kind REDUCE sum",
];

fn fill(client: &mut Client) {
    let schema = "name TEXT n NUMERIC v VECTOR FLAT 6 TYPE UINT8 DIM 4 DISTANCE_METRIC L2";
    assert_eq!(client.line(&format!("FT.CREATE i PREFIX 1 a: SCHEMA {schema}")).text(), "OK");
    for first in (0..ACCOUNTS).step_by(BATCH as usize) {
        let script = format!(
            "for n = {first}, {first} + {BATCH} - 1 do \
             redis.call('HSET', 'a:' .. n, 'name', n, 'balance', 100, 'v', struct.pack('<I4', n)) \
             redis.call('TS.ADD', 's:' .. n, 1, 100, 'LABELS', 'kind', 'bank') end"
        );
        assert_eq!(client.call(&[b"EVAL", script.as_bytes(), b"0"]), Reply::Nil);
    }
}

/// Runs transfers for [`DURATION`], and returns their latencies in ascending order.
fn transfer(client: &mut Client) -> Vec<Duration> {
    let (mut rng, mut latencies, started) = (Rng::from_seed(1), Vec::new(), Instant::now());
    while started.elapsed() < DURATION {
        let [from, to] = [(); 2].map(|()| rng.below(ACCOUNTS));
        let requests = format!(
            "MULTI\r\nHINCRBY a:{from} balance -1\r\nHINCRBY a:{to} balance 1\r\nHINCRBY a:{to} n 1\r\n\
             TS.DECRBY s:{from} 1 TIMESTAMP 1\r\nTS.INCRBY s:{to} 1 TIMESTAMP 1\r\nEXEC\r\n"
        );
        let sent = Instant::now();
        client.send_raw(requests.as_bytes());
        let last = requests.lines().map(|_| client.read()).collect::<Vec<_>>().pop();
        latencies.push(sent.elapsed());
        assert!(matches!(last, Some(Some(Reply::Array(_)))), "{last:?}");
    }
    latencies.sort();
    latencies
}

/// Repeats a query for [`DURATION`], and returns its mean time. A `~` is a space within an argument.
fn repeat(client: &mut Client, query: &str) -> Duration {
    let args = Vec::from_iter(query.split(' ').map(|arg| arg.replace('~', " ")));
    let (args, started, mut count) = (Vec::from_iter(args.iter().map(String::as_bytes)), Instant::now(), 0);
    while started.elapsed() < DURATION {
        client.send(&args).unwrap();
        let reply = client.skim().unwrap();
        assert!(!matches!(reply, Reply::Error(_)), "{query}: {reply:?}");
        count += 1;
    }
    started.elapsed() / count
}

#[test]
#[ignore = "measures latency; run with make bench-stalls"]
fn queries_under_writes() {
    let server = start("");
    let (mut writer, mut reader) = (server.connect(), server.connect());
    fill(&mut writer);
    println!("transfers  median ms  p99 ms  longest ms  query ms");
    for query in [None].into_iter().chain(QUERIES.map(Some)) {
        let (latencies, query_time) = std::thread::scope(|scope| {
            let reads = scope.spawn(|| query.map(|query| repeat(&mut reader, query)));
            (transfer(&mut writer), reads.join().unwrap().unwrap_or_default())
        });
        let count = latencies.len();
        let times = [latencies[count / 2], latencies[count * 99 / 100], latencies[count - 1], query_time];
        let [median, p99, longest, query_ms] = times.map(|time| time.as_secs_f64() * 1000.0);
        let query = query.unwrap_or("no query");
        println!("{count:9} {median:10.2} {p99:7.2} {longest:11.2} {query_ms:9.1}  {query}");
    }
}
