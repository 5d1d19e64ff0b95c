//! Differential test against RediSearch, with random writes and queries.
//!
//! Set `AIKV_REDISEARCH=PROGRAM:MODULE` to a `redis-server` 7.2 or later and the RediSearch module. Results
//! are compared as sets unless the query fixes their order. Text scores are not compared, because RediSearch
//! counts deleted documents until its garbage collector runs.

use super::{Session, format_command, from_env};
use crate::common::{AIKV, Reply};
use aikv_sys::util::rng::{Rng, test_seed};

type Request = Vec<Vec<u8>>;

const SCHEMA: &str = "FT.CREATE docs PREFIX 1 doc: SCHEMA title TEXT WEIGHT 2 body TEXT color TAG \
    size TAG SORTABLE price NUMERIC SORTABLE serial NUMERIC SORTABLE place GEO \
    vector VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2";
const KEYS: u64 = 40;
const WORDS: &[&str] = &[
    "run",
    "running",
    "runs",
    "runner",
    "dog",
    "dogs",
    "cat",
    "catalog",
    "Hello",
    "help",
    "held",
    "world",
    "word",
    "words",
    "snake_case",
    "42nd",
    "über",
];
const COLORS: &[&str] = &["red", "Green", "blue", "black"];
const SIZES: &[&str] = &["small", "medium", "large"];

fn pick<'a>(rng: &mut Rng, all: &[&'a str]) -> &'a str {
    all[rng.below(all.len() as u64) as usize]
}

fn words(line: &str) -> Request {
    line.split_whitespace().map(Vec::from).collect()
}

fn text(rng: &mut Rng) -> Vec<u8> {
    let word = |_| [pick(rng, WORDS), pick(rng, &[" ", " ", " ", ", ", " the ", "-"])].concat();
    (0..6).map(word).collect::<String>().into_bytes()
}

fn vector(rng: &mut Rng) -> Vec<u8> {
    (0..4).flat_map(|_| (rng.below(1 << 20) as f32 / (1 << 20) as f32).to_le_bytes()).collect()
}

/// Generates a write. `serial` is unique, which gives SORTBY a total order.
fn write(rng: &mut Rng, serial: u64) -> Request {
    let key = format!("doc:{}", rng.below(KEYS));
    if rng.below(8) == 0 {
        return words(&format!("DEL {key}"));
    }
    let mut request = words(&format!("HSET {key} serial {serial} size {}", pick(rng, SIZES)));
    let fields = [
        ("title", text(rng)),
        ("body", text(rng)),
        ("color", format!("{}, {}", pick(rng, COLORS), pick(rng, COLORS)).into()),
        ("price", if rng.below(20) == 0 { "free".into() } else { rng.below(20).to_string().into() }),
        ("place", format!("{},{}", rng.below(4), rng.below(4)).into()),
        ("vector", vector(rng)),
    ];
    for (name, value) in fields.into_iter().filter(|_| rng.below(4) > 0) {
        request.extend([name.into(), value]);
    }
    request
}

fn clause(rng: &mut Rng, depth: u64) -> String {
    let (word, other) = (pick(rng, WORDS), pick(rng, WORDS));
    match rng.below(if depth < 2 { 15 } else { 10 }) {
        0 | 1 => word.to_owned(),
        2 => format!("\"{word} {other}\""),
        3 => pick(rng, &["he*", "wor*", "cat*", "*ing", "*or*", "%wold%", "%hell%"]).to_owned(),
        4 | 5 => format!("(@{}:{word})", pick(rng, &["title", "body", "title|body"])),
        6 => format!("@color:{{{}}}", pick(rng, &["red", "GREEN", "blue | black", "bl*", "pink"])),
        7 | 8 => format!("@price:[{} {}]", pick(rng, &["-inf", "3", "(5"]), pick(rng, &["+inf", "12", "(9"])),
        9 => format!("@place:[{} 1 {} km]", rng.below(4), pick(rng, &["50", "130", "280"])),
        10 | 11 => format!("({} {})", clause(rng, depth + 1), clause(rng, depth + 1)),
        12 | 13 => format!("({} | {})", clause(rng, depth + 1), clause(rng, depth + 1)),
        _ => format!("(-{})", clause(rng, depth + 1)),
    }
}

/// How the elements of two replies are compared.
#[derive(Clone, Copy)]
enum Comparison {
    InOrder,
    AsSet,
}

fn query(rng: &mut Rng) -> (Request, Comparison) {
    let mut filter = if rng.below(10) == 0 { "*".to_owned() } else { clause(rng, 0) };
    let dialect = 1 + rng.below(2);
    let mut binary_args = Vec::new();
    let (command, options, comparison) = match rng.below(9) {
        0..3 => ("SEARCH", format!("NOCONTENT LIMIT 0 100 DIALECT {dialect}"), Comparison::AsSet),
        3 => ("SEARCH", "NOCONTENT VERBATIM LIMIT 0 100 DIALECT 2".to_owned(), Comparison::AsSet),
        4 => {
            let (order, offset) = (pick(rng, &["ASC", "DESC"]), rng.below(3));
            let options = format!("RETURN 1 serial SORTBY serial {order} LIMIT {offset} 5 DIALECT {dialect}");
            ("SEARCH", options, Comparison::InOrder)
        }
        5 => {
            filter = format!("({filter})=>[KNN 3 @vector $v AS distance]");
            binary_args.push(vector(rng));
            (
                "SEARCH",
                "RETURN 1 distance SORTBY distance DIALECT 2 PARAMS 2 v".to_owned(),
                Comparison::InOrder,
            )
        }
        6 => {
            let reducer = pick(rng, &["SUM", "MIN", "MAX", "AVG", "COUNT_DISTINCT"]);
            let steps = format!("GROUPBY 1 @size REDUCE COUNT 0 AS n REDUCE {reducer} 1 @serial AS value");
            ("AGGREGATE", format!("{steps} DIALECT 2"), Comparison::AsSet)
        }
        7 => {
            let steps = "LOAD 1 @serial APPLY @serial%7+1 AS day FILTER @day>2 GROUPBY 1 @day REDUCE COUNT 0";
            ("AGGREGATE", format!("{steps} SORTBY 2 @day DESC DIALECT 2"), Comparison::InOrder)
        }
        _ => {
            filter = format!("@title:{}", pick(rng, WORDS));
            let markup = pick(rng, &["HIGHLIGHT", "SUMMARIZE LEN 4 HIGHLIGHT", "SUMMARIZE"]);
            ("SEARCH", format!("RETURN 1 title {markup} LIMIT 0 100 DIALECT 2"), Comparison::AsSet)
        }
    };
    let head = words(&format!("FT.{command} docs"));
    ([head, vec![filter.into_bytes()], words(&options), binary_args].concat(), comparison)
}

fn suggestion_command(rng: &mut Rng) -> Request {
    words(&match rng.below(3) {
        0 => format!("FT.SUGADD names {} {} INCR PAYLOAD p", pick(rng, WORDS), 1 + rng.below(1000)),
        1 => "FT.SUGLEN names".to_owned(),
        _ => format!("FT.SUGGET names {} MAX 100 WITHSCORES", pick(rng, &["r", "ru", "H", "wo", "üb", "x"])),
    })
}

/// Returns true if two replies are equal, apart from the rounding of numbers.
fn is_equivalent(theirs: &Reply, ours: &Reply) -> bool {
    match (theirs, ours) {
        (Reply::Array(a), Reply::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_equivalent(a, b))
        }
        (Reply::Text(a), Reply::Text(b)) if a != b => {
            matches!((a.parse::<f64>(), b.parse::<f64>()), (Ok(a), Ok(b)) if (a - b).abs() <= 1e-6)
        }
        _ => theirs == ours,
    }
}

fn call(session: &mut Session, request: &Request, comparison: Comparison) -> Reply {
    let mut reply = session.client.call(&request.iter().map(Vec::as_slice).collect::<Vec<_>>());
    if let (Reply::Array(items), Comparison::AsSet) = (&mut reply, comparison) {
        items.sort_by_cached_key(|item| format!("{item:?}"));
    }
    reply
}

#[test]
fn search_commands_match_redisearch() {
    let Ok(setting) = std::env::var("AIKV_REDISEARCH") else {
        println!("skipped: AIKV_REDISEARCH=PROGRAM:MODULE is not set");
        return;
    };
    let (program, module) = setting.split_once(':').expect("a program and a module");
    let mut redis = Session::start_with(program, &["--loadmodule", module, "TIMEOUT", "0"]);
    let mut aikv = Session::start(AIKV);
    let seed = test_seed();
    let mut rng = Rng::from_seed(seed);
    let mut differences = Vec::new();
    for round in 0..from_env("AIKV_DIFF_COMMANDS").unwrap_or(5000) {
        let (request, comparison) = match rng.below(10) {
            _ if round == 0 => (words(SCHEMA), Comparison::InOrder),
            _ if round == 1 => (words("FT.SUGADD names first 1"), Comparison::InOrder),
            0..3 => (write(&mut rng, round), Comparison::InOrder),
            3 => (suggestion_command(&mut rng), Comparison::AsSet),
            _ => query(&mut rng),
        };
        let (theirs, ours) = (call(&mut redis, &request, comparison), call(&mut aikv, &request, comparison));
        if !is_equivalent(&theirs, &ours) {
            differences.push(format!("{}\n redis: {theirs:?}\n aikv:  {ours:?}", format_command(&request)));
        }
    }
    // The shortest examples are the easiest to examine.
    differences.sort_by_key(String::len);
    let count = differences.len();
    assert!(count == 0, "seed {seed}, {count} differences:\n{}", differences[..count.min(20)].join("\n"));
}
