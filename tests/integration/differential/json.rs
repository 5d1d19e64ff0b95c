//! Differential test against RedisJSON, with random documents, paths and commands. The replies, and the
//! documents after each command, must be byte-identical.

use super::{Session, format_command, from_env, pick};
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::reference;

const KEYS: &[&str] = &["a", "b", "c", "ab", "x y", "10", "0", "longer-than-fourteen", "q'q"];
const SCALARS: &[&str] = &[
    "null",
    "true",
    "false",
    "0",
    "1",
    "2",
    "-5",
    "127",
    "100000",
    "1099511627776",
    "1.5",
    "-0.25",
    "3.0",
    "1e20",
    "\"\"",
    "\"a\"",
    "\"foo\"",
    "\"FOO bar\"",
    "\"a string that is longer\"",
    "\"\\n\\\"\\\\\\u0001\"",
];

fn value(rng: &mut Rng, depth: u64) -> String {
    let members = |rng: &mut Rng, make: &dyn Fn(&mut Rng) -> String| {
        (0..rng.below(5)).map(|_| make(rng)).collect::<Vec<_>>().join(",")
    };
    match rng.below(8) {
        _ if depth > 3 => pick(rng, SCALARS).to_owned(),
        0..4 => pick(rng, SCALARS).to_owned(),
        4 | 5 => format!("[{}]", members(rng, &|rng| value(rng, depth + 1))),
        _ => {
            let member = |rng: &mut Rng| format!("\"{}\":{}", pick(rng, KEYS), value(rng, depth + 1));
            format!("{{{}}}", members(rng, &member))
        }
    }
}

const TERMS: &[&str] = &[
    "1",
    "2",
    "0",
    "1.5",
    "-5",
    "\"foo\"",
    "'a'",
    "true",
    "false",
    "null",
    "3.0",
    "\"(?i)foo\"",
    "\"^a\"",
    "@",
    "$.a",
    "@.a",
    "@.b",
    "$",
    "@[0]",
    "@.*",
    "''",
    "01",
    "x",
];

fn filter(rng: &mut Rng, depth: u64) -> String {
    let term = pick(rng, TERMS);
    match rng.below(8) {
        0 => term.to_owned(),
        1 if depth < 2 => format!("({}&&{})", filter(rng, depth + 1), filter(rng, depth + 1)),
        2 if depth < 2 => format!("{} || {}", filter(rng, depth + 1), filter(rng, depth + 1)),
        _ => format!(
            "{term}{}{}",
            pick(rng, &["==", " != ", "<", "<=", ">", ">=", "=~", "="]),
            pick(rng, TERMS)
        ),
    }
}

/// The kind of command that a generated path is for.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    Read,
    Write,
}

/// Generates one path segment. Filters are used only in reads, because RedisJSON 2.8 cannot modify values
/// that a filter selects in an object.
fn path_segment(rng: &mut Rng, access: Access) -> String {
    match rng.below(20) {
        0..6 => format!(".{}", pick(rng, &["a", "b", "c", "ab", "10", "0"])),
        6..8 => format!("[{}]", rng.below(9) as i64 - 4),
        8 => format!("[\"{}\"]", pick(rng, KEYS).replace('\'', "x")),
        9 | 10 => pick(rng, &[".*", "[*]"]).to_owned(),
        11 | 12 => pick(rng, &["..a", "..b", "..*", "..[0]", "..[*]"]).to_owned(),
        13 => pick(rng, &["[1:]", "[:2]", "[0:3:2]", "[-2:]", "[::2]", "[0,1]", "[-1,1]", "[\"a\",\"b\"]"])
            .to_owned(),
        14..18 if access == Access::Read => format!("[?({})]", filter(rng, 0)),
        18 if access == Access::Read => {
            pick(rng, &[".", "[", "[a]", ". a", "[ 0 ]", "[?@.a]", "[1:0:0]", "..", "[0,]", "[?()]"])
                .to_owned()
        }
        _ => ".a".to_owned(),
    }
}

fn path(rng: &mut Rng, access: Access) -> String {
    let steps: String = (0..1 + rng.below(3)).map(|_| path_segment(rng, access)).collect();
    match rng.below(10) {
        0 => "$".to_owned(),
        1 => ".".to_owned(),
        2 | 3 => steps,
        _ => format!("${steps}"),
    }
}

/// Generates a random command. Array commands never match nested arrays, which RedisJSON mishandles.
fn command(rng: &mut Rng) -> Vec<String> {
    let key = format!("doc:{}", rng.below(3));
    let (read_path, write_path) = (path(rng, Access::Read), path(rng, Access::Write));
    // Avoid recursive descent. When a value and its descendant are both replaced, RedisJSON treats array
    // indexes as member names or crashes.
    let outer = write_path.replace("..", ".");
    let single = format!("$.{}", pick(rng, &["a", "b", "a[0]", "c.a", "*"]));
    let number = pick(rng, &["1", "2", "-3", "1.5", "0", "0.5", "x"]).to_owned();
    let index = |rng: &mut Rng| (rng.below(7) as i64 - 3).to_string();
    let args: Vec<String> = match rng.below(24) {
        0..3 => vec!["SET".into(), key, outer, value(rng, 2)],
        3 => vec!["SET".into(), key, outer, value(rng, 2), pick(rng, &["NX", "XX", "BAD"]).into()],
        4..10 => vec!["GET".into(), key, read_path],
        10 => vec!["GET".into(), key, "INDENT".into(), "  ".into(), "NEWLINE".into(), "\n".into(), read_path],
        11 => {
            vec![pick(rng, &["TYPE", "STRLEN", "ARRLEN", "OBJLEN", "OBJKEYS", "RESP"]).into(), key, read_path]
        }
        12 => vec!["ARRINDEX".into(), key, read_path, value(rng, 3), index(rng), index(rng)],
        13 => vec![pick(rng, &["NUMINCRBY", "NUMMULTBY"]).into(), key, write_path, number],
        14 => vec!["TOGGLE".into(), key, write_path],
        15 => vec![
            "STRAPPEND".into(),
            key,
            write_path,
            pick(rng, &["\"x\"", "\"abcdefghijk\"", "1", "\"a"]).into(),
        ],
        16 => vec!["ARRAPPEND".into(), key, single, value(rng, 3), value(rng, 3)],
        // Avoid wildcards. If one of several arrays is too short, RedisJSON keeps the earlier changes, while
        // AiKv changes nothing.
        17 => {
            vec!["ARRINSERT".into(), key, single.replace('*', "ab"), index(rng), value(rng, 3), value(rng, 3)]
        }
        18 => vec!["ARRPOP".into(), key, single, index(rng)],
        19 => vec!["ARRTRIM".into(), key, single, index(rng), index(rng)],
        20 => vec!["CLEAR".into(), key, write_path],
        21 => vec!["MERGE".into(), key, outer, value(rng, 1)],
        22 => vec!["MGET".into(), key, "doc:1".into(), "none".into(), read_path],
        _ => vec!["DEL".into(), key, write_path],
    };
    [vec![format!("JSON.{}", args[0])], args[1..].to_vec()].concat()
}

/// Returns true for known `JSON.DEL` bugs in RedisJSON. If member names share a prefix, RedisJSON deletes too
/// few members. If recursive descent matches an element twice, RedisJSON keeps that element or also deletes
/// the next one.
fn is_known_del_bug(args: &[Vec<u8>], theirs: &[u8], ours: &[u8]) -> bool {
    let count = |reply: &[u8]| String::from_utf8_lossy(reply).trim().strip_prefix(':')?.parse::<u64>().ok();
    let is_recursive = args.iter().any(|arg| arg.windows(2).any(|two| two == b".."));
    let differs = |(theirs, ours)| theirs < ours || (is_recursive && theirs > ours);
    args[0] == b"JSON.DEL" && count(theirs).zip(count(ours)).is_some_and(differs)
}

#[test]
#[ignore = "needs redis-8, rejson.so"]
fn json_commands_match_redisjson() {
    let mut redis = Session::start_with(&reference("redis-8"), &["--loadmodule", &reference("rejson.so")]);
    // Before Redis 8, JSON.DEL keeps a document that it has emptied.
    let mut aikv = Session::start_with(crate::AIKV, &["--announce-redis-version", "7.4.0"]);
    let seed = test_seed();
    let mut rng = Rng::from_seed(seed);
    let count = from_env("AIKV_DIFF_COMMANDS").unwrap_or(20_000);
    let mut history: Vec<String> = Vec::new();
    let mut differ = false;
    for round in 0..count {
        if round % 40 == 0 || differ {
            for key in 0..3 {
                let args = ["JSON.SET", &format!("doc:{key}"), "$", &value(&mut rng, 0)]
                    .map(|arg| arg.as_bytes().to_vec());
                assert_eq!(redis.call(&args), aikv.call(&args));
                history.push(format_command(&args));
            }
        }
        let args: Vec<Vec<u8>> = command(&mut rng).into_iter().map(String::into_bytes).collect();
        history.push(format_command(&args));
        let get_all: Vec<Vec<u8>> =
            ["JSON.MGET", "doc:0", "doc:1", "doc:2", "$"].map(|arg| arg.as_bytes().to_vec()).into();
        let (theirs, ours) =
            ((redis.call(&args), redis.call(&get_all)), (aikv.call(&args), aikv.call(&get_all)));
        differ = theirs != ours;
        // Several reads of RedisJSON give null for a path that cannot be parsed, or omit that path.
        let hiding: [&[u8]; 5] = [b"JSON.MGET", b"JSON.GET", b"JSON.TYPE", b"JSON.OBJLEN", b"JSON.OBJKEYS"];
        let is_hidden_error = ours.0.starts_with(b"-Error occurred on position")
            && hiding.iter().any(|name| args[0] == *name)
            && theirs.1 == ours.1;
        if differ && !is_hidden_error && !is_known_del_bug(&args, &theirs.0, &ours.0) {
            let text = |(reply, all): &(Vec<u8>, Vec<u8>)| {
                format!("{}\n{}", String::from_utf8_lossy(reply), String::from_utf8_lossy(all))
            };
            let recent = &history[history.len().saturating_sub(45)..];
            panic!(
                "seed {seed}:\n redis: {}\n aikv:  {}\n before:\n  {}",
                text(&theirs),
                text(&ours),
                recent.join("\n  ")
            );
        }
    }
}
