//! Compares search results with a model that reads every key, after random writes, expiry and eviction, on a
//! replica, and after a restart. The seed is printed; set `AIKV_SEED` to repeat a run.
//!
//! The queries and the model's reads share one transaction, so both see the same time. `cluster::search::model`
//! applies the same model to a cluster.

use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};

const ROUNDS: usize = 40;
const WRITES_PER_ROUND: usize = 25;
const KEYS: u64 = 12;
/// The indexes do not cover the last prefix.
const PREFIXES: [&str; 3] = ["a:", "b:", "other:"];
const TAGS: [&str; 3] = ["red", "green", "blue"];
const WORDS: [&str; 3] = ["alpha", "beta", "gamma"];
const OPTIONS: &[&str] = &[
    "--enable-debug-command",
    "yes",
    "--appendonly",
    "yes",
    "--save",
    "",
    "--repl-diskless-sync-delay",
    "0",
];

/// Reads a key of any type as its kind, `tag`, `num` and `word`, with empty strings for what is missing.
pub const READ_KEYS: &str = "\
    local rows = {} \
    for i, key in ipairs(KEYS) do \
        local kind, doc = redis.call('type', key).ok, {} \
        if kind == 'hash' then \
            for _, field in ipairs({'tag', 'num', 'word'}) do doc[field] = redis.call('hget', key, field) end \
            if not (doc.tag or doc.num or doc.word) then kind = 'none' end \
        elseif kind == 'ReJSON-RL' then \
            doc = cjson.decode(redis.call('json.get', key)) \
        end \
        rows[i] = {kind, doc.tag or '', tostring(doc.num or ''), doc.word or ''} \
    end \
    return rows";

/// An index on each type of key.
pub struct IndexSpec {
    pub name: &'static str,
    /// The reply to TYPE.
    kind: &'static str,
    definition: &'static str,
}

impl IndexSpec {
    pub fn create_command(&self) -> String {
        format!("FT.CREATE {} {}", self.name, self.definition)
    }
}

pub const INDEXES: [IndexSpec; 2] = [
    IndexSpec { name: "h", kind: "hash", definition: "PREFIX 2 a: b: SCHEMA tag TAG num NUMERIC word TEXT" },
    IndexSpec {
        name: "j",
        kind: "ReJSON-RL",
        definition: "ON JSON PREFIX 2 a: b: SCHEMA $.tag AS tag TAG $.num AS num NUMERIC $.word AS word TEXT",
    },
];

pub struct Document {
    key: String,
    kind: String,
    tag: String,
    num: String,
    word: String,
}

struct Query {
    text: &'static str,
    matches: fn(&Document) -> bool,
}

const QUERIES: [Query; 5] = [
    Query { text: "*", matches: |_| true },
    Query { text: "@tag:{red}", matches: |doc| doc.tag == "red" },
    Query { text: "@num:[3 6]", matches: |doc| doc.num.parse().is_ok_and(|num: i64| (3..=6).contains(&num)) },
    Query { text: "alpha|beta", matches: |doc| doc.word == "alpha" || doc.word == "beta" },
    Query { text: "gamma -@tag:{blue}", matches: |doc| doc.word == "gamma" && doc.tag != "blue" },
];

/// One query on one index.
pub struct Case {
    index: &'static IndexSpec,
    query: &'static Query,
}

impl Case {
    pub fn all() -> impl Iterator<Item = Case> {
        INDEXES.iter().flat_map(|index| QUERIES.iter().map(move |query| Case { index, query }))
    }

    pub fn request(&self) -> Vec<&'static str> {
        vec!["FT.SEARCH", self.index.name, self.query.text, "NOCONTENT", "LIMIT", "0", "99", "DIALECT", "2"]
    }

    /// Checks the reply to [`Case::request`], and returns the number of matches.
    #[track_caller]
    pub fn check(&self, reply: &Reply, documents: &[Document], when: &str) -> usize {
        let is_match = |doc: &&Document| {
            doc.kind == self.index.kind && doc.num != "invalid" && (self.query.matches)(doc)
        };
        let mut expected: Vec<String> =
            documents.iter().filter(is_match).map(|doc| doc.key.clone()).collect();
        let (total, found) = items(reply).split_first().unwrap();
        let mut found: Vec<String> = found.iter().map(text).collect();
        expected.sort();
        found.sort();
        let context = format!("{when}: index {}, query {}", self.index.name, self.query.text);
        assert_eq!(found, expected, "{context}");
        assert_eq!(*total, Reply::Int(expected.len() as i64), "{context}");
        found.len()
    }
}

/// Parses the reply of [`READ_KEYS`].
pub fn parse_documents(keys: &[String], rows: &Reply) -> Vec<Document> {
    let document = |(key, row): (&String, &Reply)| {
        let [kind, tag, num, word] = [0, 1, 2, 3].map(|column| text(&items(row)[column]));
        Document { key: key.clone(), kind, tag, num, word }
    };
    keys.iter().zip(items(rows)).map(document).collect()
}

/// Returns the keys that the indexes can cover. `hash_tag` follows the prefix.
pub fn indexed_keys(hash_tag: &str) -> Vec<String> {
    PREFIXES[..2].iter().flat_map(|prefix| (0..KEYS).map(move |n| format!("{prefix}{hash_tag}{n}"))).collect()
}

fn items(reply: &Reply) -> &[Reply] {
    let Reply::Array(items) = reply else { panic!("not an array: {reply:?}") };
    items
}

fn text(reply: &Reply) -> String {
    let Reply::Text(text) = reply else { panic!("not a string: {reply:?}") };
    text.clone()
}

fn call(client: &mut Client, args: &[&str]) -> Reply {
    client.call(&args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>())
}

#[track_caller]
fn run_ok(client: &mut Client, line: &str) {
    let reply = client.line(line);
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
}

fn random_key(rng: &mut Rng, hash_tag: &str) -> String {
    format!("{}{hash_tag}{}", PREFIXES[rng.below(3) as usize], rng.below(KEYS))
}

/// Returns a write within one database and one slot, which may fail because the key has another type.
pub fn random_key_write(rng: &mut Rng, hash_tag: &str) -> String {
    let (key, other, num) = (random_key(rng, hash_tag), random_key(rng, hash_tag), rng.below(10));
    let (tag, word) = (TAGS[rng.below(3) as usize], WORDS[rng.below(3) as usize]);
    let field = ["tag", "num", "word"][rng.below(3) as usize];
    match rng.below(22) {
        0..=4 => format!("HSET {key} tag {tag} num {num} word {word}"),
        5..=8 => format!(r#"JSON.SET {key} $ {{"tag":"{tag}","num":{num},"word":"{word}"}}"#),
        9 => format!("HSET {key} word {word}"),
        10 => format!("HINCRBY {key} num 1"),
        11 => format!("HSET {key} num invalid"),
        12 => format!("HDEL {key} {field}"),
        13 => format!("HPEXPIRE {key} {} FIELDS 1 {field}", 1 + num),
        14 => format!("JSON.DEL {key} $.{field}"),
        15 => format!("JSON.NUMINCRBY {key} $.num 1"),
        16 => format!("PEXPIRE {key} {}", 1 + num),
        17 => format!("PERSIST {key}"),
        18 => format!("UNLINK {key}"),
        19 => format!("SET {key} string PX 5"),
        20 => format!("RENAME {key} {other}"),
        _ => format!("COPY {key} {other} REPLACE"),
    }
}

fn random_write(rng: &mut Rng) -> String {
    let (key, other, bit) = (random_key(rng, ""), random_key(rng, ""), rng.below(2));
    match rng.below(27) {
        0 => format!("COPY {key} {other} DB {bit} REPLACE"),
        1 => format!("MOVE {key} {bit}"),
        2 => format!("SELECT {bit}"),
        3 => format!("DEBUG SET-ACTIVE-EXPIRE {bit}"),
        4 => "SWAPDB 0 1".to_owned(),
        _ => random_key_write(rng, ""),
    }
}

/// Returns the number of documents that the queries have found.
fn compare_database(client: &mut Client, db: usize, when: &str) -> usize {
    let keys = indexed_keys("");
    run_ok(client, &format!("SELECT {db}"));
    run_ok(client, "MULTI");
    for case in Case::all() {
        call(client, &case.request());
    }
    let count = keys.len().to_string();
    let read = ["EVAL_RO", READ_KEYS, &count].into_iter().chain(keys.iter().map(String::as_str));
    call(client, &read.collect::<Vec<_>>());
    let replies = client.line("EXEC");
    let (rows, results) = items(&replies).split_last().unwrap();
    let (documents, when) = (parse_documents(&keys, rows), format!("{when}, database {db}"));
    Case::all().zip(results).map(|(case, result)| case.check(result, &documents, &when)).sum()
}

fn compare(client: &mut Client, when: &str) -> usize {
    compare_database(client, 0, when) + compare_database(client, 1, when)
}

fn write_randomly(client: &mut Client, rng: &mut Rng) {
    let in_transaction = rng.below(2) == 0;
    if in_transaction {
        run_ok(client, "MULTI");
    }
    for _ in 0..WRITES_PER_ROUND {
        client.line(&random_write(rng));
    }
    if in_transaction {
        run_ok(client, "EXEC");
    }
}

fn evict_some_keys(client: &mut Client) {
    for db in 0..2 {
        run_ok(client, &format!("SELECT {db}"));
        for n in 0..KEYS / 2 {
            run_ok(client, &format!("EXPIRE a:{n} 1000"));
        }
    }
    run_ok(client, "DEL a:0");
    run_ok(client, "HSET a:0 tag red");
    run_ok(client, "EXPIRE a:0 1000");
    run_ok(client, "CONFIG SET maxmemory-policy volatile-random maxmemory 1");
    wait_until("an eviction", || client.info("evicted_keys") != "0");
    run_ok(client, "CONFIG SET maxmemory 0");
}

#[test]
fn indexes_agree_with_the_keys() {
    let mut rng = Rng::from_seed(test_seed());
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut primary = ServerProcess::aikv(dirs[0].path(), OPTIONS);
    let replica = ServerProcess::aikv(dirs[1].path(), OPTIONS);
    let (mut client, mut reader) = (primary.connect(), replica.connect());
    run_ok(&mut reader, &format!("REPLICAOF 127.0.0.1 {}", primary.port));
    wait_until("the replica to connect", || reader.info("master_link_status") == "up");
    write_randomly(&mut client, &mut rng);
    for db in 0..2 {
        run_ok(&mut client, &format!("SELECT {db}"));
        for index in &INDEXES {
            run_ok(&mut client, &index.create_command());
        }
    }
    assert_eq!(client.line("WAIT 1 0"), Reply::Int(1));
    let mut found = 0;
    for round in 0..ROUNDS {
        write_randomly(&mut client, &mut rng);
        if round == ROUNDS / 2 {
            evict_some_keys(&mut client);
        }
        compare(&mut reader, &format!("round {round} on the replica"));
        found += compare(&mut client, &format!("round {round}"));
    }
    assert!(found > ROUNDS, "the workload must produce matches");
    primary.shut_down(b"NOSAVE");
    let restarted = ServerProcess::aikv(dirs[0].path(), OPTIONS);
    compare(&mut restarted.connect(), "after a restart");
    run_ok(&mut reader, "REPLICAOF NO ONE");
    write_randomly(&mut reader, &mut rng);
    compare(&mut reader, "after a promotion");
}
