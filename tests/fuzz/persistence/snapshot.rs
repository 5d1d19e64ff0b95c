//! Reads everything that a server reports about its data, in a form that does not depend on encodings or on
//! the time of reading.

use super::generator::Request;
use aikv_testkit::resp::Token;
use aikv_testkit::{Client, wait_until};
use std::collections::BTreeMap;
use std::fmt;
use std::time::SystemTime;

/// Number of databases that the test uses.
pub const DATABASES: usize = 2;
/// The spelling dictionaries that the test uses. No command lists them.
const DICTIONARIES: [&str; 2] = ["a", "b"];

/// A binary-safe RESP2 reply.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    Bytes(Vec<u8>),
    Error(String),
    Int(i64),
    Nil,
    Array(Vec<Value>),
}

impl Value {
    /// Parses the complete reply at the start of `input` and advances past it.
    pub fn parse(input: &mut &[u8]) -> Value {
        let Token { kind, text, number } = Token::parse(input).expect("a complete reply");
        match kind {
            b'-' => Value::Error(String::from_utf8_lossy(text).into_owned()),
            b':' => Value::Int(number),
            _ if number < 0 => Value::Nil,
            b'*' => Value::Array((0..number).map(|_| Value::parse(input)).collect()),
            _ => Value::Bytes(text.to_vec()),
        }
    }

    #[track_caller]
    pub fn items(&self) -> &[Value] {
        let Value::Array(items) = self else { panic!("expected an array, got {self:?}") };
        items
    }

    #[track_caller]
    pub fn bytes(&self) -> &[u8] {
        let Value::Bytes(bytes) = self else { panic!("expected a string, got {self:?}") };
        bytes
    }

    fn sorted(self) -> Value {
        let mut items = self.items().to_vec();
        items.sort();
        Value::Array(items)
    }

    /// Removes the named fields and their values at any depth.
    fn remove_fields(&mut self, names: &[&str]) {
        let Value::Array(items) = self else { return };
        let is_named = |item: &Value| matches!(item, Value::Bytes(text) if names.iter().any(|name| name.as_bytes() == text));
        while let Some(at) = items.iter().position(is_named) {
            items.drain(at..at + 2);
        }
        for item in items.iter_mut() {
            item.remove_fields(names);
        }
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Bytes(bytes) => f.write_str(&abbreviate(bytes)),
            Value::Error(error) => write!(f, "-{error}"),
            Value::Int(number) => write!(f, ":{number}"),
            Value::Nil => f.write_str("nil"),
            Value::Array(items) => f.debug_list().entries(items).finish(),
        }
    }
}

fn abbreviate(bytes: &[u8]) -> String {
    const SHOWN: usize = 60;
    match bytes.len() {
        0 => "\"\"".to_owned(),
        1..=SHOWN => bytes.escape_ascii().to_string(),
        len => format!("{}...({len} bytes)", bytes[..SHOWN / 2].escape_ascii()),
    }
}

#[track_caller]
pub fn call(client: &mut Client, args: &[impl AsRef<[u8]>]) -> Value {
    match client.try_call_raw(args) {
        Ok(reply) => Value::parse(&mut &reply[..]),
        Err(error) => panic!("no reply to {}: {error}", format_request(args)),
    }
}

fn format_request(args: &[impl AsRef<[u8]>]) -> String {
    args.iter().map(|arg| abbreviate(arg.as_ref())).collect::<Vec<_>>().join(" ")
}

/// The location of a value in a snapshot.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The database index. `None` means the selected database, or no database for functions and
    /// dictionaries.
    db: Option<usize>,
    pub key: Vec<u8>,
}

pub type Snapshot = BTreeMap<Location, Value>;

/// Whether a snapshot has the times at which stream consumers were last seen and active. Like the idle time of a
/// key, they are not propagated, because every poll would then be a write. RDB files do store them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    Include,
    Ignore,
}

/// Reads snapshots. A key or field counts as deleted if it could expire before the test ends.
pub struct Inspector {
    /// Unix time in ms before which the test ends.
    horizon_ms: i64,
    /// Whether to read the active compaction rules and the documents of each index. Both change when another
    /// key or a field expires, so nothing may be about to expire.
    pub reads_links: bool,
}

impl Inspector {
    pub fn new() -> Inspector {
        const HORIZON_MS: i64 = 10 * 3600 * 1000;
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set");
        Inspector { horizon_ms: now.as_millis() as i64 + HORIZON_MS, reads_links: false }
    }

    /// Reads the function libraries, the search definitions and all keys. Changes the selected database.
    pub fn read_all(&self, client: &mut Client, activity: Activity) -> Snapshot {
        let libraries = call(client, &["FUNCTION", "LIST", "WITHCODE"]).sorted();
        let mut snapshot = Snapshot::from([(Location { db: None, key: b"function".to_vec() }, libraries)]);
        for name in DICTIONARIES {
            snapshot.insert(Location { db: None, key: name.into() }, call(client, &["FT.DICTDUMP", name]));
        }
        for db in 0..DATABASES {
            call(client, &["SELECT", &db.to_string()]);
            for name in call(client, &["FT._LIST"]).items() {
                let location = Location { db: Some(db), key: name.bytes().to_vec() };
                snapshot.insert(location, self.read_index(client, name.bytes()));
            }
            for key in call(client, &["KEYS", "*"]).items() {
                let location = Location { db: Some(db), key: key.bytes().to_vec() };
                snapshot.extend(self.read_key(client, key.bytes(), activity).map(|value| (location, value)));
            }
        }
        snapshot
    }

    fn read_index(&self, client: &mut Client, name: &[u8]) -> Value {
        const DEFINITION: [&[u8]; 4] =
            [b"index_options", b"index_definition", b"attributes", b"stopwords_list"];
        let info = call(client, &[b"FT.INFO", name]);
        let definition = info.items().chunks(2).filter(|pair| DEFINITION.contains(&pair[0].bytes()));
        let mut parts: Vec<Value> = definition.flatten().cloned().collect();
        parts.push(call(client, &[b"FT.ALIASLIST", name]).sorted());
        parts.push(call(client, &[b"FT.SYNDUMP", name]));
        if self.reads_links {
            wait_until("the index to finish its scan", || {
                let is_idle = [Value::Bytes(b"indexing".to_vec()), Value::Int(0)];
                call(client, &[b"FT.INFO", name]).items().chunks(2).any(|pair| pair == is_idle)
            });
            for query in [&b"*"[..], b"car", b"boat"] {
                parts.push(call(client, &[b"FT.SEARCH", name, query, b"NOCONTENT"]).sorted());
            }
        }
        Value::Array(parts)
    }

    /// Reads some keys of the selected database.
    pub fn read_keys(&self, client: &mut Client, keys: &[Vec<u8>]) -> Snapshot {
        let read = |key: &Vec<u8>| {
            Some((Location { db: None, key: key.clone() }, self.read_key(client, key, Activity::Include)?))
        };
        keys.iter().filter_map(read).collect()
    }

    /// Returns true for a reply of PEXPIRETIME or HPEXPIRETIME that means "exists until the test ends".
    fn is_lasting(&self, expire_time: &Value) -> bool {
        matches!(expire_time, Value::Int(at) if *at == -1 || *at > self.horizon_ms)
    }

    fn read_key(&self, client: &mut Client, key: &[u8], activity: Activity) -> Option<Value> {
        let mut read = |before: &str, after: &str| {
            let words = |text: &str| text.split_whitespace().map(Vec::from).collect::<Request>();
            call(client, &[words(before), vec![key.to_vec()], words(after)].concat())
        };
        let expire_time = Some(read("PEXPIRETIME", "")).filter(|at| self.is_lasting(at))?;
        let kind = read("TYPE", "");
        let content = match kind.bytes() {
            b"none" => return None,
            b"string" => read("GET", ""),
            b"list" => read("LRANGE", "0 -1"),
            b"set" => self.read_fields(client, key, ["SMEMBERS", "SPEXPIRETIME", "MEMBERS"], 1)?,
            b"zset" => read("ZRANGE", "0 -1 WITHSCORES"),
            b"hash" => self.read_fields(client, key, ["HGETALL", "HPEXPIRETIME", "FIELDS"], 2)?,
            b"array" => Value::Array(vec![read("ARSCAN", "0 18446744073709551614"), read("ARNEXT", "")]),
            b"ReJSON-RL" => read("JSON.GET", ""),
            b"vectorset" => read_vector_set(client, key),
            b"TSDB-TYPE" => {
                let mut info = read("TS.INFO", "");
                info.remove_fields(&["memoryUsage", "chunkCount"]);
                if !self.reads_links {
                    info.remove_fields(&["sourceKey", "rules"]);
                }
                let samples = read("TS.RANGE", if self.reads_links { "- + LATEST" } else { "- +" });
                Value::Array(vec![info, samples, read("DEBUG DIGEST-VALUE", "")])
            }
            // The digest covers every saved byte.
            b"MBbloom--" | b"MBbloomCF" | b"CMSk-TYPE" | b"TopK-TYPE" | b"TDIS-TYPE" => {
                read("DEBUG DIGEST-VALUE", "")
            }
            b"trietype0" => {
                call(client, &[&b"FT.SUGGET"[..], key, b"", b"MAX", b"99999", b"WITHSCORES", b"WITHPAYLOADS"])
            }
            b"stream" => {
                let mut info = read("XINFO STREAM", "FULL COUNT 0");
                info.remove_fields(&["radix-tree-keys", "radix-tree-nodes"]);
                if activity == Activity::Ignore {
                    info.remove_fields(&["seen-time", "active-time"]);
                }
                info
            }
            _ => panic!("add the type {kind:?} to the snapshot"),
        };
        assert!(!matches!(content, Value::Error(_)), "reading a {kind:?}: {content:?}");
        Some(Value::Array(vec![kind, expire_time, content]))
    }

    /// Reads a set or a hash, whose elements take `width` items in the reply of the command `list`.
    fn read_fields(&self, client: &mut Client, key: &[u8], words: [&str; 3], width: usize) -> Option<Value> {
        let [list, get_times, keyword] = words.map(str::as_bytes);
        let all = call(client, &[list, key]);
        let pairs = Some(all.items().chunks(width)).filter(|pairs| pairs.len() > 0)?;
        let count = pairs.len().to_string();
        let mut request = vec![get_times, key, keyword, count.as_bytes()];
        request.extend(pairs.clone().map(|pair| pair[0].bytes()));
        let times = call(client, &request);
        let lasting = pairs.zip(times.items()).filter(|(_, at)| self.is_lasting(at));
        let fields: Vec<Value> =
            lasting.map(|(pair, at)| Value::Array([pair, std::slice::from_ref(at)].concat())).collect();
        (!fields.is_empty()).then(|| Value::Array(fields).sorted())
    }
}

/// Includes the links, because a replica and a reloaded server must have the same graph.
fn read_vector_set(client: &mut Client, key: &[u8]) -> Value {
    let names = call(client, &[&b"VRANGE"[..], key, b"-", b"+"]);
    let mut contents = Vec::new();
    for name in names.items() {
        contents.push(name.clone());
        for command in [&b"VEMB"[..], b"VGETATTR", b"VLINKS"] {
            contents.push(call(client, &[command, key, name.bytes()]));
        }
    }
    Value::Array(contents)
}

/// Panics at the first difference, and shows the latest requests that name its key.
#[track_caller]
pub fn assert_equal(after: &str, expected: &Snapshot, found: &Snapshot, history: &[Request]) {
    const SHOWN_REQUESTS: usize = 25;
    let differs = |location: &&Location| expected.get(location) != found.get(location);
    let Some(location) = expected.keys().chain(found.keys()).find(differs) else { return };
    let related = history.iter().rev().filter(|request| request.contains(&location.key));
    let mut related: Vec<String> =
        related.take(SHOWN_REQUESTS).map(|request| format_request(request)).collect();
    related.reverse();
    panic!(
        "{} (database {:?}) differs after {after}\nexpected {:?}\n   found {:?}\n{}",
        abbreviate(&location.key),
        location.db,
        expected.get(location),
        found.get(location),
        related.join("\n")
    );
}
