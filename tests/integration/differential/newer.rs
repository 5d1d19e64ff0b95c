//! Differential test for commands added after Redis 7.4, against Redis 8 and Valkey. The older commands are
//! also compared with Redis 8.

use super::Arg::{self, Field, Fixed, Generated, Int, Key, OneOf, Value};
use super::{COMMAND_GROUPS, Session, compare, is_known_difference, stream};
use aikv_testkit::reference;

const S: Arg = Generated(stream::key);
const I: Arg = Generated(stream::id);
const G: Arg = OneOf(&["g1", "g1", "g2", "none"]);
const REFS: Arg = OneOf(&["KEEPREF", "DELREF", "ACKED", "acked", "BAD"]);

/// Commands of Redis 8.2.
const REDIS: &[&[Arg]] = &[
    &[Fixed("BITOP"), OneOf(&["DIFF", "DIFF1", "ANDOR", "ONE", "one"]), Key, Key, Key],
    &[Fixed("BITOP"), OneOf(&["DIFF", "DIFF1", "ANDOR", "ONE"]), Key, Key, Key, Key, Key],
    &[Fixed("BITOP"), OneOf(&["DIFF", "DIFF1", "ANDOR", "ONE"]), Key, Key],
    &[Fixed("XADD"), S, I, Field, Value],
    &[Fixed("XADD"), S, I, Field, Value],
    &[Fixed("XDELEX"), S, REFS, Fixed("IDS"), OneOf(&["1", "2", "3", "0", "x"]), I, I],
    &[Fixed("XDELEX"), S, Fixed("IDS"), Fixed("2"), I, I],
    &[Fixed("XDELEX"), S, Fixed("IDS"), Fixed("2"), I, I, REFS],
    &[Fixed("XACKDEL"), S, G, REFS, Fixed("IDS"), Fixed("3"), I, I, I],
    &[Fixed("XACKDEL"), S, G, Fixed("IDS"), OneOf(&["1", "2"]), I, I],
    &[Fixed("XTRIM"), S, Fixed("MINID"), I, OneOf(&["KEEPREF", "DELREF"])],
    &[Fixed("XTRIM"), S, OneOf(&["MAXLEN", "MINID"]), OneOf(&["1", "3", "10"]), REFS],
    &[Fixed("XADD"), S, REFS, Fixed("MAXLEN"), OneOf(&["1", "3", "10"]), I, Field, Value],
    &[Fixed("XPENDING"), S, G],
    &[Fixed("XLEN"), S],
    &[Fixed("XRANGE"), S, Fixed("-"), Fixed("+")],
    &[Fixed("XGROUP"), Fixed("CREATE"), S, G, OneOf(&["$", "0", "5"]), Fixed("MKSTREAM")],
    &[
        Fixed("XREADGROUP"),
        Fixed("GROUP"),
        G,
        Fixed("Bob"),
        Fixed("COUNT"),
        Fixed("5"),
        Fixed("STREAMS"),
        S,
        Fixed(">"),
    ],
    &[Fixed("XACK"), S, G, I, I],
];

/// Commands of both Redis 8.2 and Valkey 9.1.
const BOTH: &[&[Arg]] = &[
    &[Fixed("HGETEX"), Key, Fixed("FIELDS"), OneOf(&["2", "1"]), Field, Field],
    &[Fixed("HGETEX"), Key, Fixed("EX"), Fixed("10000"), Fixed("FIELDS"), Fixed("2"), Field, Field],
    &[Fixed("HGETEX"), Key, Fixed("PERSIST"), Fixed("FIELDS"), Fixed("2"), Field, Field],
    &[Fixed("HGETDEL"), Key, Fixed("FIELDS"), Fixed("2"), Field, Field],
    &[Fixed("HSETEX"), Key, OneOf(&["FNX", "FXX"]), Fixed("FIELDS"), Fixed("2"), Field, Value, Field, Value],
    &[Fixed("HSETEX"), Key, Fixed("EX"), Fixed("9999"), Fixed("FIELDS"), Fixed("1"), Field, Value],
    &[Fixed("HGETALL"), Key],
    &[Fixed("HSET"), Key, Field, Value, Field, Value],
];

/// Commands of Valkey 9.1.
const VALKEY: &[&[Arg]] = &[
    &[Fixed("SET"), Key, Int],
    &[Fixed("SET"), Key, Int, Fixed("IFEQ"), Int],
    &[Fixed("SET"), Key, Value, Fixed("IFEQ"), Value, Fixed("GET")],
    &[Fixed("SET"), Key, Int, Fixed("IFEQ"), Int, OneOf(&["GET", "KEEPTTL", "NX", "XX"])],
    &[Fixed("DELIFEQ"), Key, Int],
    &[Fixed("DELIFEQ"), Key, Value],
    &[Fixed("MSETEX"), Fixed("2"), Key, Int, Key, Value],
    &[Fixed("MSETEX"), Fixed("2"), Key, Int, Key, Value, OneOf(&["NX", "XX", "KEEPTTL", "BAD"])],
    &[Fixed("MSETEX"), Fixed("1"), Key, Int, Fixed("EX"), OneOf(&["9999", "0", "x"])],
    &[Fixed("GET"), Key],
    &[Fixed("EXPIRETIME"), Key],
];

/// Returns true if two reply lines are equivalent. Error texts vary between versions, so any two errors
/// match. Redis 8 also prints coordinates with fewer digits.
fn is_equivalent(theirs: &[u8], ours: &[u8]) -> bool {
    let number =
        |line: &[u8]| std::str::from_utf8(line).ok().and_then(|text| text.trim().parse::<f64>().ok());
    let both = |first: &[u8]| theirs.starts_with(first) && ours.starts_with(first);
    theirs == ours
        || both(b"$")
        || (theirs.starts_with(b"-") && ours.starts_with(b"-") && number(theirs).is_none())
        || number(theirs).zip(number(ours)).is_some_and(|(a, b)| (a - b).abs() <= a.abs() * 1e-12)
}

/// Accepts equivalent replies, and any reply to XINFO or ACL: later versions count deleted entries
/// differently, and Valkey's ACL has database rules.
fn is_known_in_newer(name: &str, theirs: &[u8], ours: &[u8]) -> bool {
    let lines = |reply: &[u8]| reply.split(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect::<Vec<_>>();
    let (a, b) = (lines(theirs), lines(ours));
    let same = a.len() == b.len() && a.iter().zip(&b).all(|(a, b)| is_equivalent(a, b));
    same || ["XINFO", "ACL"].contains(&name) || is_known_difference(name, theirs, ours)
}

/// Returns true for commands that trigger bugs in Redis 8.2.3. FUNCTION FLUSH sometimes crashes it
/// (`freeClient` in `functionsLibCtxClearCurrent`). After XGROUP DESTROY, `ACKED` still retains entries for
/// the destroyed group.
fn triggers_redis_bug(args: &[Vec<u8>]) -> bool {
    let has = |subcommand: &[u8]| args.iter().any(|arg| arg == subcommand);
    (args[0] == b"FUNCTION" && has(b"FLUSH")) || (args[0] == b"XGROUP" && has(b"DESTROY"))
}

#[test]
#[ignore = "needs redis-8"]
fn newer_commands_match_redis_8() {
    let groups = [&[REDIS, BOTH], COMMAND_GROUPS].concat();
    compare(&mut Session::start(&reference("redis-8")), &groups, is_known_in_newer, triggers_redis_bug);
}

#[test]
#[ignore = "needs valkey"]
fn newer_commands_match_valkey() {
    let mut valkey = Session::start(&reference("valkey"));
    // Valkey has changed the behavior of some older commands.
    compare(&mut valkey, &[VALKEY, BOTH], is_known_in_newer, triggers_redis_bug);
}
