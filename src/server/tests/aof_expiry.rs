//! Tests that load an AOF after the TTLs in it have passed. During the replay, every command must have the
//! same effect as when it first ran, even if its keys or fields have expired since then. The result must
//! match a server that never stopped. The tests use random command sequences and a fake clock.

use super::aof::{TestEnv, create_at, query, start_at};
use crate::testing::START_MS;
use aikv_persistence::manager::Persistence;
use aikv_sys::background::Background;
use aikv_sys::util::rng::{Rng, test_seed, test_size};

/// Upper bound of the generated TTLs.
const MAX_TTL_MS: u64 = 4_000;

/// Command templates. `K` is a key of any type. `S`, `Z`, `H` and `L` are keys that usually hold a set,
/// sorted set, hash or list. `F` is a field, `T` a TTL and `N` a number.
const REQUESTS: &[&str] = &[
    "SET K N PX T",
    "SET K N",
    "SET K N PXAT 1",
    "SETNX K N",
    "PEXPIREAT K 1",
    "SET K N XX KEEPTTL",
    "PSETEX K T N",
    "GETEX K PX T",
    "GETEX K PERSIST",
    "GETDEL K",
    "APPEND K N",
    "INCRBY K N",
    "PEXPIRE K T",
    "PEXPIRE S T",
    "PEXPIRE Z T",
    "PEXPIRE H T",
    "PEXPIRE L T",
    "PEXPIRE K T GT",
    "PERSIST K",
    "PERSIST S",
    "PERSIST H",
    "COPY K K REPLACE",
    "COPY H H REPLACE",
    "COPY S S",
    "RENAME K K",
    "RENAME H H",
    "RENAMENX S S",
    "MOVE K 1",
    "SADD S N N N",
    "SREM S N",
    "SMOVE S S N",
    "SUNIONSTORE S S S",
    "SINTERSTORE S S S",
    "SDIFFSTORE S S S",
    "SPOP S",
    "SPOP S 2",
    "SADDEX S PX T MEMBERS 2 N N",
    "SADDEX S MNX PX T MEMBERS 1 N",
    "SADDEX S MXX MEMBERS 1 N",
    "SADDEX S KEEPTTL MEMBERS 2 N N",
    "SPEXPIRE S T MEMBERS 3 N N N",
    "SPEXPIRE S T LT MEMBERS 2 N N",
    "SPERSIST S MEMBERS 2 N N",
    "SMISMEMBER S N N",
    "ZADD Z N N N N",
    "ZINCRBY Z 1 N",
    "ZUNIONSTORE Z 2 Z S",
    "ZINTERSTORE Z 2 Z Z",
    "ZDIFFSTORE Z 2 Z Z",
    "ZRANGESTORE Z Z 0 -1",
    "ZPOPMIN Z",
    "RPUSH L N N",
    "LPUSHX L N",
    "LMOVE L L LEFT RIGHT",
    "LPOP L",
    "LMOVEM L L LEFT RIGHT COUNT 9 OBO",
    "SORT S STORE L",
    "SORT L BY H->F GET H->F GET # STORE L",
    "BITOP OR K K K",
    "HSET H F N F N",
    "HSETNX H F N",
    "HINCRBY H F N",
    "HDEL H F",
    "HPEXPIRE H T FIELDS 1 F",
    "HPEXPIRE H T FIELDS 2 F F",
    "HPEXPIRE H T GT FIELDS 1 F",
    "HPERSIST H FIELDS 1 F",
    "HGETEX H PERSIST FIELDS 1 F",
    "HGETEX H PX T FIELDS 1 F",
    "HSETEX H FXX PX T FIELDS 1 F N",
    "HSETEX H KEEPTTL FIELDS 1 F N",
    "HGETDEL H FIELDS 1 F",
    "HGETALL H",
    "EXISTS K",
    "RANDOMKEY",
    "DEL K",
];

fn request(rng: &mut Rng) -> String {
    let template = REQUESTS[rng.below(REQUESTS.len() as u64) as usize];
    let args = template.split(' ').map(|token| match token {
        "K" | "S" | "Z" | "H" | "L" => format!("{}{}", token.to_lowercase(), rng.below(3)),
        "H->F" => format!("h*->f{}", rng.below(4)),
        "F" => format!("f{}", rng.below(4)),
        "T" => (1 + rng.below(MAX_TTL_MS)).to_string(),
        "N" => rng.below(9).to_string(),
        token => token.to_owned(),
    });
    args.collect::<Vec<_>>().join(" ")
}

#[test]
fn aof_replay_after_ttls_passed_matches_running_server() {
    let mut rng = Rng::from_seed(test_seed());
    for round in 0..test_size(10, 30) {
        let mut env = TestEnv::new(&[("appendfsync", "no")]);
        let (client, mut elapsed_ms) = (env.client(), 0);
        let mut program = Vec::new();
        for _ in 0..150 {
            let mut requests = vec![request(&mut rng)];
            if rng.below(5) == 0 {
                requests.extend((0..1 + rng.below(3)).map(|_| request(&mut rng)));
                requests.insert(0, "MULTI".to_owned());
                requests.push("EXEC".to_owned());
            }
            env.send(client, &requests.iter().map(String::as_str).collect::<Vec<_>>());
            env.take_output(client);
            program.append(&mut requests);
            if rng.below(3) == 0 {
                let ms = rng.below(600);
                elapsed_ms += ms;
                env.advance_time(ms);
            }
        }
        if round % 2 == 1 {
            // Let every TTL pass. The same keys must survive with and without the restart.
            elapsed_ms += MAX_TTL_MS;
            env.advance_time(MAX_TTL_MS);
        }
        let expected = query(&mut env.server, "DEBUG DIGEST");
        assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
        let later_ms = START_MS + elapsed_ms as i64;
        let mut restarted = start_at(&[("appendonly", "yes"), ("save", "")], Background::inline(), later_ms);
        let found = query(&mut restarted, "DEBUG DIGEST");
        assert_eq!(found, expected, "round {round}\n{}", program.join("\n"));
    }
}

#[test]
fn client_pause_during_aof_load_does_not_expire_keys() {
    let mut env = TestEnv::new(&[("appendfsync", "no")]);
    let client = env.client();
    env.send(client, &["SET k v PX 100"]);
    let long = "x".repeat(500);
    for i in 0..50 {
        env.send(client, &[&format!("SET filler:{i} {long}")]);
    }
    env.send(client, &["PERSIST k"]);
    assert!(env.server.with_persistence(Persistence::flush_aof_blocking));
    let options = [("appendonly", "yes"), ("save", ""), ("loading-process-events-interval-bytes", "1024")];
    let mut restarted = create_at(&options, Background::inline(), START_MS + 1000);
    let client = restarted.connect();
    let mut iterations = 0;
    while restarted.is_loading() {
        iterations += 1;
        restarted.begin_iteration();
        if iterations == 3 {
            restarted.feed(client, b"CLIENT PAUSE 5 WRITE\r\n");
            restarted.process_input(client);
            assert_eq!(restarted.output(client), "+OK\r\n");
        }
        restarted.advance_ms(2);
        restarted.before_sleep();
    }
    assert!(iterations > 10, "{iterations}");
    assert_eq!(query(&mut restarted, "GET k"), "$1\r\nv\r\n");
}
