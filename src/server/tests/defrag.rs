//! Differential test of active defragmentation: two servers receive the same requests, and one of them
//! constantly moves every allocation.

use crate::memory::defrag::DefragPass;
use crate::testing::TestServer;
use aikv_collections::hash::swap_table_seed_counter;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_sys::defrag::{DefragSelection, Defragger};
use aikv_sys::util::rng::{Rng, test_seed};

const CLIENTS: u64 = 5;

/// A server without sockets.
struct Fixture {
    server: TestServer,
    client_indexes: Vec<ClientIndex>,
    defrag: Option<DefragPass>,
    seed_counter: u64,
}

impl Fixture {
    /// If `select` is set, defrag steps run between commands.
    fn new(select: Option<DefragSelection>) -> Fixture {
        let mut server = TestServer::new(Config::default());
        let client_indexes = (0..CLIENTS).map(|_| server.connect()).collect();
        let defrag = select.map(|select| DefragPass::new(Defragger::new(select), &server.config, 0));
        Fixture { server, client_indexes, defrag, seed_counter: 0 }
    }

    /// Runs a request and returns the output of every client.
    fn run(&mut self, client: usize, request: &str, wait_ms: u64) -> Vec<Vec<u8>> {
        swap_table_seed_counter(&mut self.seed_counter);
        let outputs = self.run_request(client, request, wait_ms);
        swap_table_seed_counter(&mut self.seed_counter);
        outputs
    }

    fn run_request(&mut self, client: usize, request: &str, wait_ms: u64) -> Vec<Vec<u8>> {
        self.server.advance_ms(wait_ms);
        let args: Vec<&str> = request.split_whitespace().collect();
        self.server.send_raw(self.client_indexes[client], &aikv_testkit::encode_request(&args));
        self.server.run_cron();
        while self.server.before_sleep() {}
        for index in self.server.clients.take_woken() {
            self.server.process_input(index);
        }
        if let Some(defrag) = &mut self.defrag {
            let (_, mut ctx) = self.server.defrag_targets();
            for _ in 0..25 {
                defrag.step(&mut ctx);
            }
        }
        let output = |index: &ClientIndex| self.server.clients.get_mut(*index).unwrap().reply.take();
        self.client_indexes.iter().map(output).collect()
    }
}

/// Generates a request from a template. Each `?` in the template becomes a number below 40, and each `*`
/// becomes a string of up to 300 bytes.
fn random_request(rng: &mut Rng) -> String {
    const REQUESTS: &[&str] = &[
        "SET s? *",
        "SET s? * PX ?",
        "APPEND s? *",
        "GET s?",
        "COPY s? s? REPLACE",
        "RENAME s? s?",
        "DEL s? h? S? z? l?",
        "PEXPIRE z? ?0",
        "RPUSH l? a?a * ? b b",
        "LPUSH l? * ?",
        "LRANGE l? 0 -1",
        "LREM l? 0 b",
        "LPOP l? ?",
        "LINSERT l? BEFORE b *",
        "HSET h? f? * f? ? g? *",
        "HSET H f?? *",
        "HPEXPIRE h? ?0 FIELDS 1 f?",
        "HPERSIST h? FIELDS 1 f?",
        "HGETALL h?",
        "HDEL h? f? g?",
        "SADD S? m? n? ? o?",
        "SADD big m?? n??",
        "SPOP S? 2",
        "SPOP big ?",
        "SSCAN big ?",
        "ZADD z? ? m? ? n? ?.5 o?",
        "ZADD zig ? m?? ?.25 n??",
        "ZRANGE zig 0 -1 WITHSCORES",
        "ZREMRANGEBYRANK zig ? ?",
        "ZREM z? m? n?",
        "ZRANGEBYSCORE zig ? ?",
        "XADD x? * f? * g ?",
        "XTRIM x? MAXLEN ?",
        "XGROUP CREATE x? g? 0",
        "XREADGROUP GROUP g? c? COUNT ? STREAMS x? >",
        "XACK x? g? 1-1",
        "XRANGE x? - +",
        "SCAN ? COUNT ?",
        "RANDOMKEY",
        "EVAL return{KEYS[1],#redis.call('keys','s*')} 1 k?",
        "SCRIPT LOAD return'?*'",
        "PUBLISH c? *",
        "SPUBLISH c? *",
        "DBSIZE",
    ];
    let mut out = String::new();
    for c in REQUESTS[rng.below(REQUESTS.len() as u64) as usize].chars() {
        match c {
            '?' => out.push_str(&rng.below(40).to_string()),
            '*' if !out.ends_with("x") && !out.ends_with("'s") => {
                out.push_str(&"v".repeat(1 + rng.below(300) as usize));
            }
            c => out.push(c),
        }
    }
    out
}

/// Picks a client and its next request: a data command, transaction, blocking command or subscription.
fn random_client_request(rng: &mut Rng) -> (usize, String) {
    let number = rng.below(8);
    match rng.below(20) {
        0 => (1, format!("WATCH s{number} l{number}")),
        1 => (1, ["MULTI", "EXEC", "DISCARD"][rng.below(3) as usize].to_owned()),
        2 => (1, random_request(rng)),
        3 => (2, format!("BLPOP l{number} l{} 0.02", rng.below(8))),
        4 => (3, format!("{} c{number}", ["SUBSCRIBE", "UNSUBSCRIBE"][rng.below(2) as usize])),
        5 => (3, format!("{}{number}", ["SSUBSCRIBE c", "PSUBSCRIBE *"][rng.below(2) as usize])),
        6 => (4, format!("BZPOPMIN z{number} 0.02")),
        _ => (0, random_request(rng)),
    }
}

#[test]
fn defrag_does_not_change_replies() {
    let mut rng = Rng::from_seed(test_seed());
    let mut baseline = Fixture::new(None);
    let mut defragged = Fixture::new(Some(DefragSelection::All));
    let options = "CONFIG SET hash-max-listpack-entries 8 set-max-listpack-entries 8 \
        set-max-intset-entries 8 zset-max-listpack-entries 8 list-max-listpack-size 4 \
        stream-node-max-entries 5 active-defrag-max-scan-fields 20 notify-keyspace-events KEA \
        list-compress-depth 1";
    for node in [&mut baseline, &mut defragged] {
        assert_eq!(node.run(0, options, 0)[0], b"+OK\r\n");
    }
    let (mut errors, mut replies) = (0, 0);
    for round in 0..6_000 {
        let (client, request) = random_client_request(&mut rng);
        let wait_ms = [0, 0, 0, 7, 60][rng.below(5) as usize];
        let expected = baseline.run(client, &request, wait_ms);
        let actual = defragged.run(client, &request, wait_ms);
        errors += actual.iter().filter(|reply| reply.starts_with(b"-")).count();
        replies += actual.iter().filter(|reply| !reply.is_empty()).count();
        if actual != expected {
            let text = |replies: &[Vec<u8>]| String::from_utf8_lossy(&replies.concat()).into_owned();
            panic!(
                "round {round}: {request}\nwith defrag: {}\nwithout defrag: {}",
                text(&actual),
                text(&expected)
            );
        }
    }
    for node in [&mut baseline, &mut defragged] {
        node.server.keyspace.check_invariants();
    }
    let digest = defragged.run(0, "DEBUG DIGEST", 0);
    assert!(digest == baseline.run(0, "DEBUG DIGEST", 0) && digest[0].len() == 43, "{digest:?}");
    println!("{replies} replies, {errors} errors");
    assert!(replies > 5_000 && errors < replies / 4, "most requests must succeed");
    let defrag = defragged.defrag.unwrap();
    assert!(defrag.defragger.hits > 10_000, "{} hits", defrag.defragger.hits);
}
