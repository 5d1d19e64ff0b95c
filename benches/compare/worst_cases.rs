//! Requests whose time goes into one loop over bytes, bits or elements. Each of them was once slower than in
//! Redis.

use crate::client::encode;
use crate::load::Benchmark;
use aikv_testkit::Client;
use std::sync::LazyLock;

pub const BENCHMARKS: &[Benchmark] = &[
    case("PFMERGE of 3 dense keys", |out, _| encode_line(out, "PFMERGE all hll1 hll2 hll3"), "+OK"),
    case("PFCOUNT of 3 dense keys", |out, _| encode_line(out, "PFCOUNT hll1 hll2 hll3"), ":24000"),
    case("BITCOUNT of 1 MB", |out, _| encode_line(out, "BITCOUNT bitmap"), ":4000000"),
    Benchmark {
        reply_len: "*50\r\n".len() + 50 * ":1\r\n".len(),
        ..case("HPEXPIRE of 50 fields", hpexpire, "")
    },
    case("ZADD among 100 fractional scores", zadd, ":0"),
    case("ZRANK among 100 fractional scores", |out, _| encode_line(out, "ZRANK small m99"), ":99"),
    case("ZRANGESTORE of 1,000 members", |out, _| encode_line(out, "ZRANGESTORE copy places 0 -1"), ":1000"),
    case("GEOSEARCH among 1,000 points", geosearch, "*1\r\n$5\r\np1001"),
    case("KEYS with a pattern among 1,000", |out, _| encode_line(out, "KEYS user:*:missing"), "*0"),
    case("SADD of 100 integers to a new set", sadd, ":100"),
    case("Lua gsub over 1 KB", |out, _| encode(out, &[b"EVAL", GSUB, b"0"]), ":40"),
];

const GSUB: &[u8] = b"return select(2, string.rep('some words of a text 123 ', 40):gsub('%d+', '#'))";

/// `reply` is a reply of the right length, without its last line ending.
const fn case(name: &'static str, make: fn(&mut Vec<u8>, u64), reply: &str) -> Benchmark {
    Benchmark { name, pipeline: 4, prepare: create_keys, make, reply_len: reply.len() + 2 }
}

fn create_keys(client: &mut Client, _: u16) {
    const SCRIPT: &[u8] = b"
        for i = 1, 24000 do redis.call('PFADD', 'hll' .. (i % 3 + 1), i) end
        redis.call('SET', 'bitmap', string.rep('x', 1000000))
        for i = 0, 49 do redis.call('HSET', 'hash', 'field' .. i, 'some value') end
        for i = 0, 99 do redis.call('ZADD', 'small', i + 1 / 3, 'm' .. i) end
        for i = 1, 1000 do
            redis.call('GEOADD', 'places', 13 + i / 10000, 52 + i % 37 / 1000, 'p' .. (1000 + i))
            redis.call('SET', 'user:' .. i .. ':some-longer-name-of-a-key', i)
        end
        return 1";
    assert_eq!(client.call(&[b"EVAL", SCRIPT, b"0"]), aikv_testkit::Reply::Int(1));
}

fn encode_line(out: &mut Vec<u8>, line: &str) {
    encode(out, &Vec::from_iter(line.split(' ').map(str::as_bytes)));
}

fn hpexpire(out: &mut Vec<u8>, n: u64) {
    static FIELDS: LazyLock<String> = LazyLock::new(|| (0..50).map(|i| format!(" field{i}")).collect());
    encode_line(out, &format!("HPEXPIRE hash {} FIELDS 50{}", 1_000_000 + n % 1_000_000, *FIELDS));
}

fn zadd(out: &mut Vec<u8>, n: u64) {
    encode_line(out, &format!("ZADD small {} m{}", (n % 99_000) as f64 / 999.0, n % 97));
}

fn geosearch(out: &mut Vec<u8>, _: u64) {
    encode_line(out, "GEOSEARCH places FROMLONLAT 13.05 52.02 BYRADIUS 10 km ASC COUNT 1");
}

fn sadd(out: &mut Vec<u8>, n: u64) {
    static MEMBERS: LazyLock<String> =
        LazyLock::new(|| (0..100).map(|i| format!(" {}", i * 7919 % 1000)).collect());
    encode_line(out, &format!("SADD set:{n}{}", *MEMBERS));
}
