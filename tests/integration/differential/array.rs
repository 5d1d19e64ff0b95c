//! Differential test of arrays, and their exchange in RDB files and `DUMP` payloads.

use super::Arg::{self, Fixed, Generated, KeyOf, OneOf};
use super::{Session, compare};
use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::resp::Token;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, reference};

const KEY_COUNT: u64 = 5;
const K: Arg = KeyOf("array", KEY_COUNT);
const I: Arg = Generated(index);
const V: Arg = Generated(value);
const BOUND: Arg = OneOf(&["-", "-", "+", "+", "20", "4100", "x"]);
const COUNT: Arg = OneOf(&["1", "3", "8", "50", "50", "500", "0", "-1", "x"]);
const PREDICATE: Arg = OneOf(&["EXACT", "MATCH", "match", "GLOB"]);
const PATTERN: Arg = OneOf(&["a", "aB", "1", ".5", "", "a*", "*b?", "[A-b]*", "12"]);
const OPTION: Arg = OneOf(&["AND", "OR", "NOCASE", "nocase", "WITHVALUES", "LIMIT"]);

const COMMANDS: &[&[Arg]] = &[
    &[Fixed("ARSET"), K, I, V],
    &[Fixed("ARSET"), K, I, V, V, V, V, V, V, V, V, V, V, V, V],
    &[Fixed("ARMSET"), K, I, V, I, V, I, V],
    &[Fixed("ARINSERT"), K, V, V, V, V],
    &[Fixed("ARRING"), KeyOf("array", 2), COUNT, V, V, V, V, V],
    &[Fixed("ARSEEK"), K, I],
    &[Fixed("ARDEL"), K, I, I, I],
    &[Fixed("ARDELRANGE"), KeyOf("array", 4), I, I],
    &[OneOf(&["ARDELRANGE", "ARMSET", "ARSCAN", "ARLASTITEMS", "ARINFO"]), K, I, I, I],
    &[Fixed("ARGET"), K, I],
    &[Fixed("ARMGET"), K, I, I, I],
    &[Fixed("ARGETRANGE"), K, I, I],
    &[OneOf(&["ARLEN", "ARCOUNT", "ARNEXT", "ARINFO", "TYPE"]), K],
    &[Fixed("ARSCAN"), K, I, I],
    &[Fixed("ARSCAN"), K, I, I, OneOf(&["LIMIT", "limit", "x"]), COUNT],
    &[Fixed("ARLASTITEMS"), K, COUNT],
    &[Fixed("ARLASTITEMS"), K, COUNT, OneOf(&["REV", "rev", "x"])],
    &[Fixed("AROP"), K, I, I, OneOf(&["SUM", "MIN", "MAX", "AND", "OR", "XOR", "USED", "MATCH", "x"])],
    &[Fixed("AROP"), K, I, I, OneOf(&["SUM", "sum", "MIN", "MAX"])],
    &[Fixed("AROP"), K, I, I, OneOf(&["MATCH", "match", "SUM"]), V],
    &[Fixed("ARGREP"), K, I, I, PREDICATE, PATTERN, OPTION],
    &[
        Fixed("ARGREP"),
        K,
        BOUND,
        BOUND,
        OPTION,
        PREDICATE,
        PATTERN,
        PREDICATE,
        PATTERN,
        Fixed("LIMIT"),
        COUNT,
    ],
    &[Fixed("ARGREP"), K, BOUND, BOUND, Fixed("RE"), Generated(regex), OPTION],
    &[Fixed("COPY"), K, K],
    &[OneOf(&["DEL", "APPEND", "APPEND"]), OneOf(&["array:0"])],
    &[OneOf(&["SET", "ARINSERT", "ARSEEK", "ARGET", "ARDEL", "ARLASTITEMS"]), Fixed("string"), I],
    &[Fixed("HELLO"), OneOf(&["2", "3"])],
];

fn pick(rng: &mut Rng, words: &str) -> Vec<u8> {
    let words: Vec<&str> = words.split_whitespace().collect();
    words[rng.below(words.len() as u64) as usize].into()
}

fn index(rng: &mut Rng) -> Vec<u8> {
    let index = match rng.below(20) {
        0 => {
            return pick(rng, "-1 x 1.5 007 +3 18446744073709551616 9223372036854775807 9223372036854775808");
        }
        1 => u64::MAX - rng.below(20),
        2 => rng.next_u64() | 1 << 40,
        3 => rng.below(5000),
        4..7 => 4070 + rng.below(50),
        _ => rng.below(90),
    };
    index.to_string().into_bytes()
}

fn value(rng: &mut Rng) -> Vec<u8> {
    match rng.below(200) {
        0 => pick(rng, "inf -inf nan 1e400 0x1f -0 -0.0 1e19 9223372036854775807 -9223372036854775808"),
        1 => super::value(rng),
        2..20 => (rng.next_u64() as i64 >> rng.below(64)).to_string().into_bytes(),
        20..60 => rng.below(20).to_string().into_bytes(),
        60..100 => format!("{:.*}", 1 + rng.below(7) as usize, rng.next_f64() * 200.0 - 50.0).into_bytes(),
        _ => (0..rng.below(11)).map(|_| b"aabbAB-\n\xe9"[rng.below(9) as usize]).collect(),
    }
}

fn regex(rng: &mut Rng) -> Vec<u8> {
    const PARTS: &str = r"a a b b B 1 . - ^a b$ | (a|b) (?:ab) a* b+ .? a{2} (ab){1,2} .{3,} [ab] [^a] [a-z]+
        [[:digit:]] []a] [a-] [\d] \d \w \W \s \. \xe9 \n [b-a] b{2,1}";
    (0..1 + rng.below(4)).flat_map(|_| pick(rng, PARTS)).collect()
}

/// The statistics of `ARINFO` describe each server's own data structure. `ARLASTITEMS` of Redis 8.8 omits
/// elements after an unused position, so only its errors are compared.
fn is_known_difference(name: &str, theirs: &[u8], ours: &[u8]) -> bool {
    let before_statistics =
        |reply: &[u8]| String::from_utf8_lossy(reply).split("directory-size").next().map(str::to_owned);
    name == "HELLO"
        || (name == "ARINFO" && before_statistics(theirs) == before_statistics(ours))
        || (name == "ARLASTITEMS" && theirs.starts_with(b"*") && ours.starts_with(b"*"))
        || (name == "ARLASTITEMS" && ours.starts_with(b"-ERR count exceeds"))
}

#[test]
#[ignore = "needs redis-8"]
fn array_commands_match_redis() {
    let program = reference("redis-8");
    compare(&mut Session::start(&program), &[COMMANDS], is_known_difference, |_| false);
}

/// Runs the commands that add elements or move the cursor.
fn fill(client: &mut Client, rng: &mut Rng) {
    for template in COMMANDS[..6].iter().cycle().take(600) {
        let request: Vec<Vec<u8>> = template.iter().map(|arg| arg.generate(rng)).collect();
        client.try_call_raw(&request).unwrap();
    }
}

fn contents(client: &mut Client) -> Vec<Vec<u8>> {
    let mut replies = Vec::new();
    for key in (0..KEY_COUNT).map(|number| format!("array:{number}")) {
        replies.push(client.try_call_raw(&["ARSCAN", &key, "0", "18446744073709551614"]).unwrap());
        replies.push(client.try_call_raw(&["ARNEXT", &key]).unwrap());
    }
    replies
}

#[test]
#[ignore = "needs redis-8"]
fn arrays_move_between_aikv_and_redis() {
    let program = reference("redis-8");
    let mut rng = Rng::from_seed(test_seed());
    for (from, to) in [(AIKV, &program[..]), (&program[..], AIKV)] {
        let mut source = Session::start(from);
        fill(&mut source.client, &mut rng);
        assert_eq!(source.client.inline("SAVE"), "+OK");
        let process = ServerProcess::start(to, source.process.dir(), &["--save", ""], Readiness::Logged);
        let mut target = process.connect();
        assert!(contents(&mut source.client) == contents(&mut target), "RDB file from {from}");

        fill(&mut target, &mut rng);
        for key in (0..KEY_COUNT).map(|number| format!("array:{number}")) {
            let reply = target.try_call_raw(&["DUMP", &key]).unwrap();
            let payload = Token::parse(&mut &reply[..]).unwrap().text;
            let restored = source.client.call(&[b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"]);
            assert_eq!(restored, Reply::Text("OK".into()), "{key}");
        }
        assert!(contents(&mut source.client) == contents(&mut target), "payloads from {to}");
    }
}
