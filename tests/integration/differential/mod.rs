//! Differential test: sends random command sequences to AiKv and to a real `redis-server`, and requires
//! byte-identical replies.
//!
//! The reference is Redis 7.0. The seed is printed and can be set with `AIKV_SEED`.
//! `AIKV_DIFF_COMMANDS` sets the number of commands (default 20,000). Intentional differences are listed in
//! `KNOWN_DIFFERENCES`. The submodule `replicas` compares primaries with their replicas, and `newer` compares
//! with later Redis and Valkey versions.

pub(crate) mod all_types;
mod array;
mod command_list;
mod database_acls;
mod json;
mod multi_client;
mod multi_script;
mod newer;
mod replicas;
mod search;
mod sketch;
mod stream;
mod timeseries;
mod vectorset;
mod zset;

use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::{Client, Readiness, ServerProcess, reference};

/// An intentional difference: the command, the reason, and a predicate on the two replies (Redis, AiKv).
type KnownDifference = (&'static str, &'static str, fn(&[u8], &[u8]) -> bool);
const KNOWN_DIFFERENCES: &[KnownDifference] = &[
    ("BITCOUNT", "since 7.2, arguments are validated before the key lookup", now_an_error),
    ("BITPOS", "since 7.2, arguments are validated before the key lookup", now_an_error),
    ("XSETID", "since 7.2, the largest deleted ID is checked first", both_errors),
    ("XGROUP", "since 7.2, a claim creates its consumer even if it claims nothing", consumer_already_exists),
    ("EXPIRETIME", "the two servers may execute the same EXPIRE in different seconds", differ_by_one),
    ("ACL", "Redis has the categories of modules only if they are loaded", differs_by_module_categories),
];

fn differ_by_one(theirs: &[u8], ours: &[u8]) -> bool {
    let number = |reply: &[u8]| String::from_utf8_lossy(reply).trim_start_matches(':').trim().parse::<i64>();
    matches!((number(theirs), number(ours)), (Ok(a), Ok(b)) if (a - b).abs() <= 1)
}

fn differs_by_module_categories(theirs: &[u8], ours: &[u8]) -> bool {
    // The categories of the modules, and `array`, which Redis added in 8.8.
    const OPTIONAL: &[&str] =
        &["array", "json", "search", "bloom", "cuckoo", "cms", "topk", "tdigest", "timeseries"];
    let names = |reply: &[u8]| -> Vec<String> {
        let is_name = |line: &&str| !line.starts_with(['*', '$']) && !OPTIONAL.contains(line);
        String::from_utf8_lossy(reply).split("\r\n").filter(is_name).map(str::to_owned).collect()
    };
    names(ours) == names(theirs)
}

fn now_an_error(theirs: &[u8], ours: &[u8]) -> bool {
    (theirs.starts_with(b":") || theirs.starts_with(b"-WRONGTYPE")) && ours.starts_with(b"-ERR")
}

/// Returns true if the replies differ only in the formatting of numbers.
fn same_numbers(theirs: &[u8], ours: &[u8]) -> bool {
    let (theirs, ours) = (String::from_utf8_lossy(theirs), String::from_utf8_lossy(ours));
    let lines = |text: &str| -> Vec<String> {
        text.split("\r\n").filter(|line| !line.starts_with('$')).map(str::to_string).collect()
    };
    let number = |line: &str| line.parse::<f64>().ok().filter(|n| !n.is_nan());
    let (theirs, ours) = (lines(&theirs), lines(&ours));
    theirs.len() == ours.len()
        && theirs.iter().zip(&ours).all(|(a, b)| a == b || (number(a).is_some() && number(a) == number(b)))
}

/// Returns true if the difference between two replies to the command `name` is intentional.
fn is_known_difference(name: &str, theirs: &[u8], ours: &[u8]) -> bool {
    (zset::SCORE_REPLY_COMMANDS.contains(&name) && same_numbers(theirs, ours))
        || KNOWN_DIFFERENCES.iter().any(|(command, _, accepts)| *command == name && accepts(theirs, ours))
}

/// Returns true if the command has any intentional difference.
fn has_known_difference(name: &str) -> bool {
    zset::SCORE_REPLY_COMMANDS.contains(&name)
        || KNOWN_DIFFERENCES.iter().any(|(command, ..)| *command == name)
}

fn both_errors(theirs: &[u8], ours: &[u8]) -> bool {
    theirs.starts_with(b"-ERR") && ours.starts_with(b"-ERR")
}

fn consumer_already_exists(theirs: &[u8], ours: &[u8]) -> bool {
    (theirs, ours) == (&b":1\r\n"[..], &b":0\r\n"[..])
}

/// A template for one argument of a generated command.
enum Arg {
    Fixed(&'static str),
    Key,
    Value,
    /// One of a few values, so that lookups hit. Some match key names in `SORT BY` patterns.
    Element,
    /// One of a few hash fields or set members.
    Field,
    Int,
    Float,
    /// A small offset, possibly negative.
    Offset,
    Bit,
    Pattern,
    /// A TTL that does not expire during the test, or an invalid one.
    FarSeconds,
    /// A long TTL that is practically never repeated, so that `GT` and `LT` do not depend on timing.
    AnySeconds,
    OneOf(&'static [&'static str]),
    /// `(prefix, count)`: one of `count` keys with this prefix.
    KeyOf(&'static str, u64),
    /// Produced by the given function.
    Generated(fn(&mut Rng) -> Vec<u8>),
}
use Arg::*;

/// Command templates. A repeated template is chosen more often.
const COMMANDS: &[&[Arg]] = &[
    &[Fixed("SET"), Key, Value],
    &[Fixed("SET"), Key, Int],
    &[Fixed("SET"), Key, Value, OneOf(&["NX", "XX", "GET", "KEEPTTL", "BAD"])],
    &[Fixed("SET"), Key, Value, OneOf(&["NX", "XX"]), Fixed("GET")],
    &[Fixed("SET"), Key, Value, Fixed("EX"), FarSeconds],
    &[Fixed("SET"), Key, Value, Fixed("PX"), OneOf(&["99999999", "0", "-1", "x"])],
    &[Fixed("SETNX"), Key, Value],
    &[Fixed("SETEX"), Key, FarSeconds, Value],
    &[Fixed("GET"), Key],
    &[Fixed("GET"), Key],
    &[Fixed("GETSET"), Key, Value],
    &[Fixed("GETDEL"), Key],
    &[Fixed("GETEX"), Key, OneOf(&["PERSIST", "BAD"])],
    &[Fixed("GETEX"), Key, Fixed("EX"), FarSeconds],
    &[Fixed("MGET"), Key, Key, Key],
    &[Fixed("MSET"), Key, Value, Key, Value],
    &[Fixed("MSETNX"), Key, Value, Key, Value],
    &[Fixed("APPEND"), Key, Value],
    &[Fixed("STRLEN"), Key],
    &[Fixed("SETRANGE"), Key, Offset, Value],
    &[Fixed("GETRANGE"), Key, Offset, Offset],
    &[Fixed("SUBSTR"), Key, Offset, Offset],
    &[Fixed("INCR"), Key],
    &[Fixed("DECR"), Key],
    &[Fixed("INCRBY"), Key, Int],
    &[Fixed("DECRBY"), Key, Int],
    &[Fixed("INCRBYFLOAT"), Key, Float],
    &[Fixed("LCS"), Key, Key],
    &[Fixed("LCS"), Key, Key, OneOf(&["LEN", "IDX", "BAD"])],
    &[Fixed("LCS"), Key, Key, Fixed("IDX"), Fixed("WITHMATCHLEN"), Fixed("MINMATCHLEN"), Offset],
    &[Fixed("SETBIT"), Key, Offset, Bit],
    &[Fixed("GETBIT"), Key, Offset],
    &[Fixed("BITCOUNT"), Key],
    &[Fixed("BITCOUNT"), Key, Offset, Offset],
    &[Fixed("BITCOUNT"), Key, Offset, Offset, OneOf(&["BIT", "BYTE", "BAD"])],
    &[Fixed("BITPOS"), Key, Bit],
    &[Fixed("BITPOS"), Key, Bit, Offset],
    &[Fixed("BITPOS"), Key, Bit, Offset, Offset, OneOf(&["BIT", "BYTE"])],
    &[Fixed("BITOP"), OneOf(&["AND", "OR", "XOR", "NOT"]), Key, Key, Key],
    &[Fixed("BITOP"), Fixed("NOT"), Key, Key],
    &[Fixed("BITFIELD"), Key, Fixed("SET"), OneOf(&["u8", "i5", "u63", "i64", "u64"]), Offset, Int],
    &[
        Fixed("BITFIELD"),
        Key,
        Fixed("OVERFLOW"),
        OneOf(&["WRAP", "SAT", "FAIL"]),
        Fixed("INCRBY"),
        OneOf(&["u8", "i5", "i64", "u2"]),
        Fixed("#3"),
        Int,
    ],
    &[Fixed("BITFIELD_RO"), Key, Fixed("GET"), OneOf(&["u8", "i7", "u1"]), Offset],
    &[Fixed("LPUSH"), Key, Element, Element],
    &[Fixed("RPUSH"), Key, Element, Element, Element],
    &[Fixed("RPUSH"), Key, Element, Value, Element, Int, Element, Element],
    &[Fixed("LPUSHX"), Key, Element],
    &[Fixed("RPUSHX"), Key, Value],
    &[Fixed("LPOP"), Key],
    &[Fixed("RPOP"), Key],
    &[Fixed("LPOP"), Key, Offset],
    &[Fixed("RPOP"), Key, Offset],
    &[Fixed("LLEN"), Key],
    &[Fixed("LINDEX"), Key, Offset],
    &[Fixed("LRANGE"), Key, Offset, Offset],
    &[Fixed("LRANGE"), Key, Fixed("0"), Fixed("-1")],
    &[Fixed("LSET"), Key, Offset, Element],
    &[Fixed("LINSERT"), Key, OneOf(&["BEFORE", "after", "BAD"]), Element, Element],
    &[Fixed("LTRIM"), Key, Offset, Offset],
    &[Fixed("LREM"), Key, Offset, Element],
    &[Fixed("LPOS"), Key, Element],
    &[Fixed("LPOS"), Key, Element, Fixed("RANK"), Offset],
    &[Fixed("LPOS"), Key, Element, Fixed("RANK"), Offset, Fixed("COUNT"), Offset, Fixed("MAXLEN"), Offset],
    &[Fixed("LMOVE"), Key, Key, OneOf(&["LEFT", "RIGHT", "BAD"]), OneOf(&["LEFT", "right"])],
    &[Fixed("RPOPLPUSH"), Key, Key],
    &[Fixed("LMPOP"), OneOf(&["2", "1", "0", "9"]), Key, Key, OneOf(&["LEFT", "RIGHT", "BAD"])],
    &[Fixed("LMPOP"), Fixed("2"), Key, Key, Fixed("LEFT"), Fixed("COUNT"), Offset],
    &[Fixed("BLPOP"), Key, Key, Key, OneOf(&["0.001", "-1", "x"])],
    &[Fixed("BRPOP"), Key, Fixed("0.001")],
    &[Fixed("BLMOVE"), Key, Key, Fixed("LEFT"), OneOf(&["LEFT", "RIGHT"]), Fixed("0.001")],
    &[Fixed("BRPOPLPUSH"), Key, Key, Fixed("0.001")],
    &[Fixed("BLMPOP"), Fixed("0.001"), Fixed("2"), Key, Key, Fixed("RIGHT"), Fixed("COUNT"), Offset],
    &[Fixed("SORT"), Key],
    &[Fixed("SORT"), Key, Fixed("ALPHA"), OneOf(&["ASC", "DESC", "BAD"])],
    &[Fixed("SORT"), Key, Fixed("LIMIT"), Offset, Offset, Fixed("ALPHA")],
    &[
        Fixed("SORT_RO"),
        Key,
        Fixed("BY"),
        Fixed("key:*"),
        Fixed("GET"),
        Fixed("#"),
        Fixed("GET"),
        Fixed("key:*"),
    ],
    &[Fixed("SORT"), Key, Fixed("BY"), Fixed("key:*"), Fixed("DESC"), Fixed("STORE"), Key],
    &[Fixed("SORT"), Key, Fixed("DESC"), Fixed("GET"), Fixed("key:*"), Fixed("STORE"), Key],
    &[Fixed("HSET"), Key, Field, Value],
    &[Fixed("HSET"), Key, Field, Value, Field, Int, Field, Value],
    &[Fixed("HMSET"), Key, Field, Value, Field, Float],
    &[Fixed("HSETNX"), Key, Field, Value],
    &[Fixed("HGET"), Key, Field],
    &[Fixed("HMGET"), Key, Field, Field, Field],
    &[Fixed("HDEL"), Key, Field],
    &[Fixed("HDEL"), Key, Field, Field],
    &[Fixed("HLEN"), Key],
    &[Fixed("HSTRLEN"), Key, Field],
    &[Fixed("HEXISTS"), Key, Field],
    &[Fixed("HGETALL"), Key],
    &[Fixed("HKEYS"), Key],
    &[Fixed("HVALS"), Key],
    &[Fixed("HINCRBY"), Key, Field, Int],
    &[Fixed("HINCRBYFLOAT"), Key, Field, Float],
    &[Fixed("HRANDFIELD"), Key, OneOf(&["100", "0", "x"])],
    &[Fixed("HSCAN"), Key, Fixed("0"), Fixed("COUNT"), OneOf(&["1000", "0", "x"])],
    &[Fixed("SADD"), Key, Field],
    &[Fixed("SADD"), Key, Int, Value, Field, Float],
    &[Fixed("SADD"), Key, Offset, Offset, Offset],
    &[Fixed("SREM"), Key, Field, Offset],
    &[Fixed("SREM"), Key, Int],
    &[Fixed("SMOVE"), Key, Key, Field],
    &[Fixed("SMOVE"), Key, Key, Offset],
    &[Fixed("SISMEMBER"), Key, Field],
    &[Fixed("SMISMEMBER"), Key, Field, Int, Offset],
    &[Fixed("SCARD"), Key],
    &[Fixed("SMEMBERS"), Key],
    &[Fixed("SPOP"), Key, OneOf(&["100000", "0", "-1", "x"])],
    &[Fixed("SRANDMEMBER"), Key, OneOf(&["100000", "0", "x"])],
    &[Fixed("SINTER"), Key, Key],
    &[Fixed("SINTER"), Key, Key, Key],
    &[Fixed("SUNION"), Key, Key, Key],
    &[Fixed("SDIFF"), Key, Key],
    &[Fixed("SDIFF"), Key, Key, Key, Key],
    &[Fixed("SINTERSTORE"), Key, Key, Key],
    &[Fixed("SUNIONSTORE"), Key, Key, Key],
    &[Fixed("SDIFFSTORE"), Key, Key, Key],
    &[Fixed("SINTERCARD"), OneOf(&["2", "1", "3", "x"]), Key, Key],
    &[Fixed("SINTERCARD"), Fixed("2"), Key, Key, Fixed("LIMIT"), Offset],
    &[Fixed("SSCAN"), Key, Fixed("0"), Fixed("COUNT"), OneOf(&["1000", "0", "x"])],
    &[Fixed("DEL"), Key],
    &[Fixed("UNLINK"), Key, Key],
    &[Fixed("EXISTS"), Key, Key, Key],
    &[Fixed("TYPE"), Key],
    &[Fixed("KEYS"), Pattern],
    &[Fixed("RENAME"), Key, Key],
    &[Fixed("RENAMENX"), Key, Key],
    &[Fixed("COPY"), Key, Key],
    &[Fixed("COPY"), Key, Key, Fixed("DB"), OneOf(&["0", "1", "99"]), Fixed("REPLACE")],
    &[Fixed("MOVE"), Key, OneOf(&["0", "1", "2", "99"])],
    &[Fixed("SELECT"), OneOf(&["0", "1", "99", "x"])],
    &[Fixed("TOUCH"), Key, Key],
    &[Fixed("EXPIRE"), Key, FarSeconds],
    &[Fixed("EXPIRE"), Key, AnySeconds, OneOf(&["NX", "XX", "GT", "LT", "BAD"])],
    &[Fixed("PEXPIRE"), Key, OneOf(&["-1", "99999999", "9223372036854775807", "x"])],
    &[Fixed("EXPIREAT"), Key, OneOf(&["1", "99999999999", "9223372036854775807"])],
    &[Fixed("EXPIRETIME"), Key],
    &[Fixed("PERSIST"), Key],
    &[Fixed("DEBUG"), Fixed("DIGEST-VALUE"), Key],
    &[Fixed("DEBUG"), Fixed("DIGEST-VALUE"), Key],
    &[Fixed("DBSIZE")],
    &[Fixed("SWAPDB"), OneOf(&["0", "1"]), OneOf(&["0", "1", "x"])],
    &[Fixed("OBJECT"), Fixed("REFCOUNT"), Fixed("nokey")],
    &[Fixed("ECHO"), Value],
    &[Fixed("MULTI")],
    &[Fixed("EXEC")],
    &[Fixed("DISCARD")],
    &[Fixed("WATCH"), Key],
    &[Fixed("NOSUCH"), Key, Value],
    &[Fixed("GET")],
    &[Fixed("SET"), Key],
];

/// All template groups. Each group is chosen equally often.
const COMMAND_GROUPS: &[&[&[Arg]]] =
    &[COMMANDS, zset::ZSET, zset::SET_OPS, zset::GEO, zset::HLL, stream::STREAMS, multi_script::MULTI_SCRIPT];

impl Arg {
    fn generate(&self, rng: &mut Rng) -> Vec<u8> {
        let pick =
            |rng: &mut Rng, list: &[&str]| list[rng.below(list.len() as u64) as usize].as_bytes().to_vec();
        match self {
            Fixed(arg) => arg.as_bytes().to_vec(),
            Key => format!("key:{}", rng.below(12)).into_bytes(),
            Value => value(rng),
            Element => pick(rng, &["a", "b", "c", "1", "2", "3", "7", "11", "", "-1.5"]),
            Field => format!("f{}", rng.below(20)).into_bytes(),
            Int => pick(
                rng,
                &[
                    "0",
                    "1",
                    "-1",
                    "7",
                    "100",
                    "9223372036854775807",
                    "-9223372036854775808",
                    "3.5",
                    "",
                    "abc",
                    " 1",
                ],
            ),
            Float => {
                pick(rng, &["1", "0.1", "-0.3", "3.14159", "1e5", "1e-5", "inf", "nan", "x", "5000000000000"])
            }
            Offset => pick(rng, &["0", "1", "2", "5", "7", "30", "-1", "-2", "-5", "-100", "1000", "x"]),
            Bit => pick(rng, &["0", "1", "2", "x"]),
            Pattern => {
                pick(rng, &["*", "key:*", "key:?", "key:[1-5]", "k*y:1*", "[^k]*", "nokey", "\\key:1"])
            }
            FarSeconds => pick(rng, &["10000", "20000", "100000", "0", "-5", "x", "9223372036854775807"]),
            AnySeconds => (1000 + rng.below(1 << 40)).to_string().into_bytes(),
            OneOf(list) => pick(rng, list),
            KeyOf(prefix, count) => format!("{prefix}:{}", rng.below(*count)).into_bytes(),
            Generated(generate) => generate(rng),
        }
    }
}

fn value(rng: &mut Rng) -> Vec<u8> {
    match rng.below(6) {
        0 => rng.below(100_000).to_string().into_bytes(),
        1 => Vec::new(),
        2 => b"10.5".to_vec(),
        3 => vec![rng.below(256) as u8; rng.below(300) as usize],
        _ => (0..rng.below(60)).map(|_| b'a' + rng.below(4) as u8).collect(),
    }
}

/// One side of a comparison: a server process and the connection that receives the generated commands.
struct Session {
    process: ServerProcess,
    client: Client,
}

impl Session {
    fn start(program: &str) -> Session {
        Session::start_with(program, &[])
    }

    fn start_with(program: &str, args: &[&str]) -> Session {
        let base = ["--save", "", "--enable-debug-command", "yes"];
        // The references are older than the version that AiKv follows.
        let version: &[&str] = if program == AIKV { &["--announce-redis-version", "8.8.0"] } else { &[] };
        let args = [&base, version, args].concat();
        let process = ServerProcess::start_in_temp_dir(program, &args, Readiness::Logged);
        Session { client: process.connect(), process }
    }

    /// Returns the end of the server log.
    fn log(&self) -> String {
        let log = self.process.log();
        log[log.ceil_char_boundary(log.len().saturating_sub(14_000))..].to_owned()
    }

    /// Runs a command and returns the encoded reply.
    fn call(&mut self, args: &[Vec<u8>]) -> Vec<u8> {
        let reply = self.client.try_call_raw(args);
        reply.unwrap_or_else(|error| panic!("no reply to {}: {error}\n{}", format_command(args), self.log()))
    }
}

fn format_command(args: &[Vec<u8>]) -> String {
    args.iter().map(|w| format!("{:?}", String::from_utf8_lossy(w))).collect::<Vec<_>>().join(" ")
}

/// Commands whose reply order is unspecified.
const UNORDERED: &[&str] = &[
    "KEYS",
    "HGETALL",
    "HKEYS",
    "HVALS",
    "HRANDFIELD",
    "HSCAN",
    "SMEMBERS",
    "SPOP",
    "SRANDMEMBER",
    "SINTER",
    "SUNION",
    "SDIFF",
    "SSCAN",
];

/// Removes the parts of a reply that may legitimately differ: element order, idle times and some `XINFO`
/// fields.
fn normalize(name: &str, reply: Vec<u8>) -> Vec<u8> {
    if name == "XPENDING" {
        return stream::without_idle_times(&reply);
    }
    if name == "XINFO" {
        return stream::without_reads(&stream::without_consumers(&reply));
    }
    if !UNORDERED.contains(&name) {
        return reply;
    }
    let mut lines: Vec<&[u8]> = reply.split(|byte| *byte == b'\n').collect();
    lines.sort_unstable();
    lines.join(&b'\n')
}

/// Returns true for a `DEBUG DIGEST-VALUE` of a sorted set. Its digest depends on the formatting of
/// non-integer scores, which changed in Redis 7.2.
fn digests_may_differ(aikv: &mut Session, args: &[Vec<u8>]) -> bool {
    args[0] == b"DEBUG" && aikv.call(&[b"TYPE".to_vec(), args[2].clone()]) == b"+zset\r\n"
}

/// Returns the options that load all four modules.
fn all_module_options() -> Vec<String> {
    let modules = ["rejson.so", "redisearch.so", "redisbloom.so", "redistimeseries.so"];
    modules.into_iter().flat_map(|name| ["--loadmodule".to_owned(), reference(name)]).collect()
}

fn pick<'a>(rng: &mut Rng, all: &[&'a str]) -> &'a str {
    all[rng.below(all.len() as u64) as usize]
}

fn words(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').filter(|word| !word.is_empty()).map(Vec::from).collect()
}

fn from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
#[ignore = "needs redis-7"]
fn replies_match_redis() {
    compare(&mut Session::start(&reference("redis-7")), COMMAND_GROUPS, is_known_difference, |_| false);
}

/// Sends the same random commands to `redis` and to a new AiKv server, and panics on the first unexpected
/// difference. `is_known` accepts intentional differences, and `should_skip` filters out commands that
/// `redis` cannot handle.
fn compare(
    redis: &mut Session,
    groups: &[&[&[Arg]]],
    is_known: fn(&str, &[u8], &[u8]) -> bool,
    should_skip: fn(&[Vec<u8>]) -> bool,
) {
    let mut aikv = Session::start(AIKV);
    let seed = test_seed();
    let mut rng = Rng::from_seed(seed);
    let mut history: Vec<String> = Vec::new();
    let mut in_multi = false;
    for _ in 0..from_env("AIKV_DIFF_COMMANDS").unwrap_or(20_000) {
        let group = groups[rng.below(groups.len() as u64) as usize];
        let template = group[rng.below(group.len() as u64) as usize];
        let args: Vec<Vec<u8>> = template.iter().map(|arg| arg.generate(&mut rng)).collect();
        let name = String::from_utf8_lossy(&args[0]).into_owned();
        // Keep commands whose replies need special handling out of transactions, because their replies would
        // be nested in that of EXEC. Also keep AUTH out, because Redis 8.2 omits its reply in a transaction.
        let unordered = UNORDERED.contains(&name.as_str());
        let unordered = unordered || ["DEBUG", "XINFO", "XPENDING", "ACL", "AUTH"].contains(&name.as_str());
        if should_skip(&args) || (in_multi && (unordered || has_known_difference(&name))) {
            continue;
        }
        in_multi = if name == "MULTI" { true } else { in_multi && name != "EXEC" && name != "DISCARD" };
        history.push(format_command(&args));
        let theirs = normalize(&name, multi_script::normalize(&args, redis.call(&args)));
        let ours = normalize(&name, multi_script::normalize(&args, aikv.call(&args)));
        if name == "XSETID" && stream::is_below_deleted(&theirs, &ours) {
            // The two streams have diverged, so delete both.
            let removal = [b"DEL".to_vec(), args[1].clone()];
            assert_eq!(redis.call(&removal), aikv.call(&removal));
            continue;
        }
        if ours != theirs && !is_known(&name, &theirs, &ours) && !digests_may_differ(&mut aikv, &args) {
            let recent = &history[history.len().saturating_sub(30)..];
            panic!(
                "seed {seed}: {}\n redis: {}\n aikv:  {}\n before:\n  {}",
                format_command(&args),
                String::from_utf8_lossy(&theirs),
                String::from_utf8_lossy(&ours),
                recent.join("\n  ")
            );
        }
    }
}
