//! Differential test of vector sets, and their exchange in RDB files and `DUMP` payloads.

use super::{Session, format_command, pick, words};
use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::resp::Token;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, reference};

/// The arguments before and after the vector and element of `VADD`, for each key.
const SETS: &[(&str, &str, &str)] = &[
    ("q8", "", ""),
    ("f32", "", "NOQUANT"),
    ("bin", "", "BIN"),
    ("reduced", "REDUCE 8", ""),
    ("sparse", "", "M 4 EF 20"),
];
const DIM: usize = 20;

fn vector(rng: &mut Rng) -> String {
    (0..DIM).fold(format!("VALUES {DIM}"), |text, _| format!("{text} {:.3}", rng.next_f64() * 8.0 - 4.0))
}

fn attributes(rng: &mut Rng) -> String {
    let other = pick(rng, &["null", "true", "\"7\"", "\"\"", "[1,\"ab\"]", "{}", "-2.5"]);
    format!(r#"{{"n":{},"s":"{}","x":{other}}}"#, rng.below(4), pick(rng, &["a", "ab", "b"]))
}

fn filter(rng: &mut Rng, depth: usize) -> String {
    const OPERANDS: &[&str] = &[".n", ".n", ".s", ".x", ".y", "1", "2", "-1", "'ab'", "null", "[1,'a']"];
    const OPERATORS: &[&str] = &["==", "!=", "<", ">=", "and", "||", "in", "+", "-", "*", "%", "**"];
    if depth == 0 {
        return pick(rng, OPERANDS).to_owned();
    }
    // A tab separates tokens without splitting the argument. A tab also precedes `)`, because Redis rejects
    // `null)`.
    let text = format!("{}\t{}\t{}", filter(rng, depth - 1), pick(rng, OPERATORS), filter(rng, depth - 1));
    match rng.below(4) {
        0 => format!("({text}\t)"),
        1 => format!("!({text}\t)"),
        _ => text,
    }
}

fn call(client: &mut Client, line: &str) -> Reply {
    client.call(&words(line).iter().map(Vec::as_slice).collect::<Vec<_>>())
}

fn texts(reply: Reply) -> Vec<String> {
    let Reply::Array(items) = reply else { panic!("not an array: {reply:?}") };
    items
        .into_iter()
        .map(|item| if let Reply::Text(text) = item { text } else { format!("{item:?}") })
        .collect()
}

/// Compares the replies to a `VSIM ... WITHSCORES` that returns all matches, allowing for rounding.
fn assert_same_scores(theirs: &mut Client, ours: &mut Client, line: &str) {
    let [theirs, ours] = [theirs, ours].map(|client| {
        let texts = texts(call(client, line));
        let mut scores: Vec<(String, f64)> =
            texts.chunks(2).map(|pair| (pair[0].clone(), pair[1].parse().unwrap())).collect();
        scores.sort_by(|a, b| a.0.cmp(&b.0));
        scores
    });
    let is_same = theirs.iter().zip(&ours).all(|(a, b)| a.0 == b.0 && (a.1 - b.1).abs() < 1e-6);
    assert!(is_same && theirs.len() == ours.len(), "{line}\nRedis: {theirs:?}\nAiKv: {ours:?}");
}

#[test]
#[ignore = "needs redis-8"]
fn vector_set_commands_match_redis() {
    let program = reference("redis-8");
    let (mut redis, mut aikv) = (Session::start(&program), Session::start(AIKV));
    let mut rng = Rng::from_seed(test_seed());
    for _ in 0..5_000 {
        let (key, before, after) = SETS[rng.below(SETS.len() as u64) as usize];
        let name = format!("e{}", rng.below(12));
        let line = match rng.below(12) {
            0 | 1 => format!("VADD {key} {before} {} {name} {after}", vector(&mut rng)),
            2 => format!("VREM {key} {name}"),
            3 | 4 => format!("VSETATTR {key} {name} {}", attributes(&mut rng)),
            5 => format!("{} {key} {name}", pick(&mut rng, &["VGETATTR", "VISMEMBER", "VEMB"])),
            6 => format!("VEMB {key} {name} RAW"),
            7 => format!("{} {key}", pick(&mut rng, &["VCARD", "VDIM", "TYPE"])),
            8 => format!(
                "VRANGE {key} {}{name} {} 3",
                pick(&mut rng, &["[", "("]),
                pick(&mut rng, &["+", "(e5"])
            ),
            kind => {
                let mut line = format!("VSIM {key} {} WITHSCORES COUNT 20 TRUTH", vector(&mut rng));
                if kind > 9 {
                    line = format!("{line} FILTER {}", filter(&mut rng, kind as usize - 9));
                }
                assert_same_scores(&mut redis.client, &mut aikv.client, &line);
                continue;
            }
        };
        let args = words(&line);
        let [theirs, ours] = [&mut redis, &mut aikv].map(|session| session.call(&args));
        assert!(
            theirs == ours || super::same_numbers(&theirs, &ours),
            "{}\n{}\n{}",
            format_command(&args),
            theirs.escape_ascii(),
            ours.escape_ascii()
        );
    }
}

fn fill(client: &mut Client, rng: &mut Rng) {
    for (key, before, after) in SETS {
        for _ in 0..400 {
            let (name, text) = (rng.below(300), attributes(rng));
            let line = format!("VADD {key} {before} {} e{name} {after} SETATTR {text}", vector(rng));
            assert!(matches!(call(client, &line), Reply::Int(_)));
            if rng.below(5) == 0 {
                call(client, &format!("VREM {key} e{}", rng.below(300)));
            }
        }
    }
}

/// Checks that the copy has the same elements, and that a search of its graph finds the nearest one.
fn assert_copied(original: &mut Client, copy: &mut Client, rng: &mut Rng) {
    for (key, ..) in SETS {
        let names = texts(call(original, &format!("VRANGE {key} - +")));
        assert_eq!(texts(call(copy, &format!("VRANGE {key} - +"))), names);
        for name in names {
            for line in [format!("VEMB {key} {name} RAW"), format!("VGETATTR {key} {name}")] {
                let [a, b] =
                    [&mut *original, &mut *copy].map(|client| client.try_call_raw(&words(&line)).unwrap());
                assert!(a == b || super::same_numbers(&a, &b), "{line}");
            }
        }
        let line = format!("VSIM {key} {} WITHSCORES", vector(rng));
        assert_same_scores(original, copy, &format!("{line} COUNT 300 TRUTH"));
        let [exact, found] = ["TRUTH", "EF 100"].map(|option| texts(call(copy, &format!("{line} {option}"))));
        assert_eq!((found.len(), &found[1]), (20, &exact[1]), "{line}");
    }
}

#[test]
#[ignore = "needs redis-8"]
fn vector_sets_move_between_aikv_and_redis() {
    let program = reference("redis-8");
    let mut rng = Rng::from_seed(test_seed());
    for (from, to) in [(AIKV, &program[..]), (&program[..], AIKV)] {
        let mut source = Session::start(from);
        fill(&mut source.client, &mut rng);
        assert_eq!(source.client.line("SAVE"), Reply::Text("OK".into()));
        let dir = tempfile::tempdir().unwrap();
        std::fs::copy(source.process.dir().join("dump.rdb"), dir.path().join("dump.rdb")).unwrap();
        let process = ServerProcess::start(to, dir.path(), &["--save", ""], Readiness::Logged);
        let mut target = process.connect();
        assert_copied(&mut source.client, &mut target, &mut rng);

        // The loaded sets accept changes, and can be sent back.
        fill(&mut target, &mut rng);
        for (key, ..) in SETS {
            let reply = target.try_call_raw(&["DUMP", key]).unwrap();
            let payload = Token::parse(&mut &reply[..]).unwrap().text;
            let restored = source.client.call(&[b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"]);
            assert_eq!(restored, Reply::Text("OK".into()), "{key}");
        }
        assert_copied(&mut target, &mut source.client, &mut rng);
    }
}
