//! Fuzzes RDB files and `RESTORE` payloads. Each corrupted input must either be rejected or produce a usable
//! value, without panics, hangs or memory use out of proportion to its size. The seed is printed; set
//! `AIKV_SEED` to repeat a run and `AIKV_ROUNDS` to change its length. For the long run, use `cargo test
//! --test fuzz_rdb -- --ignored`.

#[path = "guided/checks/mod.rs"]
mod checks;

use aikv_collections::hash::seed_hashes;
use aikv_db::keyspace::lru_lfu::{AccessClock, AccessPolicy};
use aikv_db::keyspace::{Keyspace, LazyFreeHandle};
use aikv_db::value::stream::{self, IdSpec, Stream};
use aikv_db::value::{
    EncodingLimits, Entry, ValueType, empty_entry, hash, list, module_type, set, string, value_types, zset,
};
use aikv_persistence::rdb::{self, Compression, RdbWriteOptions, dump};
use aikv_sys::alloc::used_memory;
use aikv_sys::util::quote::split_args;
use aikv_sys::util::rng::{Rng, test_size};
use aikv_testkit::resp::encode_request;
use aikv_timeseries::{
    Aggregator, Buckets, Compaction, DuplicatePolicy, Encoding, Label, Rule, Sample, Series, Settings,
};
use checks::{DEFAULT_LIMITS, TIGHT_LIMITS, assert_round_trips};

/// Number of rounds in the default run.
const ROUNDS: u64 = 5_000;
const ROUNDS_LONG: u64 = 500_000;
const NOW_MS: i64 = 1_767_225_600_000;
/// Memory limit for loading a few corrupted kilobytes. LZF can expand data 88 times, and tables have spare
/// capacity.
const MEMORY_MAX: usize = 64 << 20;

fn text(rng: &mut Rng) -> Vec<u8> {
    match rng.below(6) {
        0 => (rng.next_u64() as i64 >> rng.below(64)).to_string().into_bytes(),
        1 => vec![b'a' + rng.below(3) as u8; rng.below(200) as usize],
        2 => (0..rng.below(80)).map(|_| rng.next_u64() as u8).collect(),
        _ => format!("word:{}", rng.below(40)).into_bytes(),
    }
}

/// Returns a suggestion dictionary, loaded from the encoding of RediSearch.
fn random_suggestions(rng: &mut Rng, key: &[u8], count: u64, limits: &EncodingLimits) -> Entry {
    let mut payload = [&b"\x07\x81\xb6\xb8\x9e\xb7\x2a\x5e\xd0\x01\x02"[..], &[count as u8]].concat();
    for _ in 0..count {
        let string = [5, 3, rng.next_u64() as u8, rng.next_u64() as u8, 0];
        payload.extend([&string[..], &[4], &(rng.below(100) as f64).to_le_bytes(), &string].concat());
    }
    payload.extend([0, 10, 0].into_iter().chain([0; 8]));
    dump::restore(&payload, key, None, limits).expect("the payload is valid").expect("the value is not empty")
}

/// Returns an array, loaded from an encoding that has all of Redis' element types.
fn random_array(rng: &mut Rng, key: &[u8], count: u64, limits: &EncodingLimits) -> Entry {
    let mut payload = vec![28, count as u8, 1, rng.below(64) as u8];
    let step = 1 << (rng.below(4) * rng.below(20));
    for position in 0..count {
        let tag = rng.below(4) as u8;
        payload.extend([&[0x81][..], &(position * step).to_be_bytes(), &[tag]].concat());
        let length = (tag == 0 || tag == 3).then_some(8);
        payload.extend(length.into_iter().chain(rng.next_u64().to_le_bytes()));
    }
    payload.extend([14, 0].into_iter().chain([0; 8]));
    dump::restore(&payload, key, None, limits).expect("the payload is valid").expect("the value is not empty")
}

/// Returns an entry of a random type.
fn random_entry(rng: &mut Rng, key: &[u8], limits: &EncodingLimits) -> Entry {
    let kind = value_types().nth(rng.below(value_types().count() as u64) as usize).expect("a type");
    let max_len = if rng.below(4) == 0 { 40 } else { 5 };
    let count = 1 + rng.below(max_len);
    match kind {
        ValueType::Json => return random_json(rng, key, limits),
        ValueType::VectorSet => return random_vector_set(rng, key, count.min(6), limits),
        ValueType::Array => return random_array(rng, key, count, limits),
        ValueType::TimeSeries => return random_series(rng, key, count),
        ValueType::String => {
            let text = text(rng);
            return Entry::new(key, kind as u8, string::payload(&text, None), None);
        }
        ValueType::BloomFilter
        | ValueType::CuckooFilter
        | ValueType::CountMinSketch
        | ValueType::TopK
        | ValueType::TDigest => return random_sketch(rng, key, kind, limits),
        ValueType::Suggestions => return random_suggestions(rng, key, count, limits),
        ValueType::Stream => {
            let stream = random_stream(rng, count);
            return Entry::new(key, kind as u8, stream::payload(stream), None);
        }
        _ => {}
    }
    let mut entry = empty_entry(kind);
    for i in 0..count {
        let (text, other) = (text(rng), text(rng));
        match kind {
            ValueType::List => {
                list::push(&mut entry, &limits.list, list::ListEnd::Back, std::iter::once(&text[..]));
            }
            ValueType::Set if count > 3 => {
                set::add(&mut entry, &limits.set, &set::Probe::new(i.to_string().as_bytes()));
            }
            ValueType::Set => {
                let expiry = (rng.below(4) == 0).then(|| 1 + rng.below(1 << 44) as i64);
                set::put(&mut entry, &limits.set, &set::Probe::new(&text), expiry);
            }
            ValueType::Zset => drop(zset::set(&mut entry, &limits.zset, &text, rng.below(9) as f64 / 2.0)),
            _ => {
                let ttl = match rng.below(4) {
                    0 => hash::FieldTtl::At(1 + rng.below(1 << 44) as i64),
                    _ => hash::FieldTtl::Clear,
                };
                hash::set(&mut entry, &limits.hash, &text, &other, ttl);
            }
        }
    }
    let mut inline = Vec::new();
    Entry::new(key, kind as u8, entry.take_payload().into_new_payload(&mut inline), None)
}

/// The start of a JSON payload: the RDB type and the module ID, whose last byte is the encoding version.
const JSON_HEADER: &[u8] = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c";

/// Returns a `RESTORE` payload with a JSON document in one of the encodings of RedisJSON.
fn json_payload(rng: &mut Rng) -> Vec<u8> {
    let string = |bytes: &[u8]| [&[5][..], &(0x4000 | bytes.len() as u16).to_be_bytes(), bytes].concat();
    let (version, fields) = match rng.below(4) {
        // {"a":[7,null]}, with a module field for each type tag, count and value.
        0 => {
            (0, b"\x02\x20\x02\x01\x02\x40\x80\x05\x01a\x02\x40\x40\x02\x02\x02\x08\x02\x07\x02\x01".to_vec())
        }
        1 => (3, string(br#"{"a":[1,-2.5e3,null,true,"\u00e9"],"b":{"c":18446744073709551615}}"#)),
        // CBOR with a typed array.
        2 => (4, string(b"\xa2aa\x83\x01\xf9\x3e\x00\xf6ab\xd8\x48\x43\x01\xff\x80")),
        // CBOR at the nesting limit.
        _ => (4, string(&[&[0x81; 255][..], &[0x80]].concat())),
    };
    // The end marker is followed by the RDB version and the checksum, which `restore` does not verify.
    [JSON_HEADER, &[version], &fields, &[0], &[10, 0], &[0; 8]].concat()
}

fn random_json(rng: &mut Rng, key: &[u8], limits: &EncodingLimits) -> Entry {
    let restored = dump::restore(&json_payload(rng), key, None, limits).expect("the payload is valid");
    restored.expect("a document is never empty")
}

/// Returns a vector set whose elements are all linked to each other, loaded from the encoding of Redis 8.8.
fn random_vector_set(rng: &mut Rng, key: &[u8], count: u64, limits: &EncodingLimits) -> Entry {
    const HEADER: &[u8] = b"\x07\x81\xbd\xe7\x2d\xa2\xbb\x1e\xb4\x00";
    let numbers = |all: &[u64]| {
        all.iter().flat_map(|n| [&[2, 0x81][..], &n.to_be_bytes()].concat()).collect::<Vec<u8>>()
    };
    let string = |bytes: &[u8]| [&[5, bytes.len() as u8][..], bytes].concat();
    let (quantization, flags, top_level) = (rng.below(3), rng.below(4), rng.below(2));
    let mut payload = [HEADER, &numbers(&[2, count, quantization | (4 << 8), flags])].concat();
    if flags & 1 != 0 {
        payload.extend([numbers(&[3]), string(&[0x3f; 24])].concat());
    }
    for id in 0..count {
        payload.extend(string(id.to_string().as_bytes()));
        if flags & 2 != 0 {
            payload.extend(string(br#"{"a":[1,"x"],"b":null}"#));
        }
        payload.extend(string(&rng.next_u64().to_le_bytes()[..if quantization == 1 { 2 } else { 8 }]));
        let mut params = vec![id, top_level | (1 << 24)];
        for _ in 0..=top_level {
            params
                .extend([count - 1, 8].into_iter().chain((0..count).filter(|other| *other != id)).chain([0]));
        }
        params.push(rng.next_u64());
        payload.extend([numbers(&[params.len() as u64]), numbers(&params)].concat());
    }
    payload.extend([0, 10, 0].into_iter().chain([0; 8]));
    dump::restore(&payload, key, None, limits).expect("the payload is valid").expect("the set is not empty")
}

fn random_series(rng: &mut Rng, key: &[u8], count: u64) -> Entry {
    let settings = Settings {
        retention_ms: rng.below(2) * 500,
        chunk_bytes: 48,
        encoding: [Encoding::Compressed, Encoding::Uncompressed][rng.below(2) as usize],
        duplicate_policy: None,
        ignore_time_diff_ms: 0,
        ignore_value_diff: 0.0,
    };
    let mut series =
        Series::new(settings, [Label { name: b"name", value: &text(rng) }].into_iter().collect());
    let name = ["twa", "avg", "first", "range", "std.p", "countnan"][rng.below(6) as usize];
    let aggregator = Aggregator::from_name(name.as_bytes()).expect("a known aggregator");
    series.add_rule(Rule::new(b"destination", aggregator, Buckets { duration_ms: 100, alignment: 3 }));
    for n in 0..count {
        let sample = Sample { timestamp: n * 50 + rng.below(50), value: rng.below(100) as f64 / 10.0 };
        series.add(sample, DuplicatePolicy::Block, &mut Compaction::default()).expect("timestamps ascend");
    }
    // All module types share the type tag of JSON.
    Entry::new(key, ValueType::Json as u8, module_type::payload(series), None)
}

/// Returns a probabilistic value, loaded from the encoding of RedisBloom.
fn random_sketch(rng: &mut Rng, key: &[u8], kind: ValueType, limits: &EncodingLimits) -> Entry {
    const ID_CHARSET: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let small = |all: &[u8]| all.iter().flat_map(|n| [2, *n]).collect::<Vec<u8>>();
    let double = |n: f64| [&[4][..], &n.to_le_bytes()].concat();
    let mut bytes = |len: u8| [5, len].into_iter().chain((0..len).map(|_| rng.next_u64() as u8)).collect();
    let (version, fields): (u64, Vec<Vec<u8>>) = match kind {
        ValueType::BloomFilter => {
            let shape = [small(&[3]), double(0.01), small(&[7]), double(9.6), small(&[32, 0])].concat();
            (
                4,
                vec![
                    small(&[4, 2, 5, 1]),
                    shape.clone(),
                    bytes(4),
                    small(&[3]),
                    shape,
                    bytes(4),
                    small(&[1]),
                ],
            )
        }
        ValueType::CuckooFilter => {
            (4, vec![small(&[2, 2, 9, 1, 2, 20, 2, 2]), bytes(4), small(&[4]), bytes(8)])
        }
        ValueType::CountMinSketch => (0, vec![small(&[3, 2, 9]), bytes(24)]),
        ValueType::TopK => {
            (0, vec![small(&[2, 2, 1]), double(0.9), bytes(16), bytes(48), b"\x05\x02a\0\x05\x01\0".to_vec()])
        }
        _ => {
            let [before, after] = [&[2.0, 1.0, 7.0][..], &[4.0, 0.0, 1.0, 2.5, 7.0, 1.0, 2.0, 1.0]]
                .map(|numbers| numbers.iter().copied().flat_map(double).collect());
            (0, vec![before, small(&[22, 3, 0, 1]), after])
        }
    };
    let name =
        kind.name().chars().fold(0, |id, c| id << 6 | ID_CHARSET.find(c).expect("a valid name") as u64);
    let id = (name << 10 | version).to_be_bytes();
    let payload = [&[7, 0x81][..], &id, &fields.concat(), &[0, 10, 0], &[0; 8]].concat();
    dump::restore(&payload, key, None, limits)
        .expect("the payload is valid")
        .expect("a sketch is never empty")
}

fn random_stream(rng: &mut Rng, count: u64) -> Stream {
    let limits = stream::StreamLimits { node_max_bytes: 300, node_max_entries: 1 + rng.below(9) };
    let mut stream = Stream::default();
    for _ in 0..count {
        let id = stream.next_id(IdSpec::Auto, NOW_MS + rng.below(3) as i64).expect("IDs ascend");
        let pair = (text(rng), text(rng));
        stream.append(&limits, id, std::iter::once((&pair.0[..], &pair.1[..])));
    }
    if let Some(group) = stream.create_group(b"group", stream::StreamId::MIN, Some(1)) {
        let consumer = group.create_consumer(b"Alice", NOW_MS).expect("the name is unused");
        stream.deliver(b"group", Some(consumer), 3, NOW_MS, &mut |_, _| {});
    }
    stream
}

/// Modifies, inserts, duplicates or removes a few bytes before offset `end`, or truncates there.
fn corrupt(rng: &mut Rng, bytes: &mut Vec<u8>, end: usize) {
    for _ in 0..1 + rng.below(3) {
        let at = rng.below(end.min(bytes.len()).max(1) as u64) as usize;
        if at >= bytes.len() {
            return;
        }
        match rng.below(8) {
            0 => bytes[at] ^= 1 << rng.below(8),
            1 => bytes[at] = [0, 0xff, 0x80, 0x81, 0xc3, 0x7f][rng.below(6) as usize],
            2 => drop(bytes.remove(at)),
            3 => bytes.insert(at, rng.next_u64() as u8),
            4 if rng.below(4) == 0 => bytes.truncate(at),
            5 => {
                let part = bytes[at..(at + rng.below(20) as usize).min(bytes.len())].to_vec();
                bytes.splice(at..at, part);
            }
            _ => bytes[at] = rng.next_u64() as u8,
        }
    }
}

fn snapshot(rng: &mut Rng, limits: &EncodingLimits) -> Vec<u8> {
    let mut ks = Keyspace::new(2, AccessClock::new(AccessPolicy::Lru, NOW_MS), 1, LazyFreeHandle::inline());
    ks.begin(NOW_MS);
    for i in 0..1 + rng.below(5) {
        assert!(ks.insert_restored(0, random_entry(rng, format!("key:{i}").as_bytes(), limits)).is_ok());
    }
    let options = RdbWriteOptions {
        compression: if rng.below(2) == 0 { Compression::Lzf } else { Compression::Off },
        checksum: true,
        version: rdb::VersionPolicy::Lowest,
        purpose: rdb::RdbPurpose::Snapshot,
        content: rdb::RdbContent::ALL,
        access_info: rdb::AccessInfoKind::Idle,
        server_version: "7.4.1",
        created_s: 1,
        used_memory: 1,
        aux_fields: Vec::new(),
        search: Default::default(),
    };
    let sink = std::io::Cursor::new(Vec::new());
    rdb::write(sink, &ks, &[b"library"], &options, &mut ()).expect("writing to a Vec succeeds").0.into_inner()
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn run(default_rounds: u64) {
    let (seed, rounds) =
        (env_number("AIKV_SEED").unwrap_or(1), env_number("AIKV_ROUNDS").unwrap_or(default_rounds));
    println!("AIKV_SEED={seed} AIKV_ROUNDS={rounds}");
    seed_hashes(seed);
    let mut rng = Rng::from_seed(seed);
    let before = used_memory();
    let (mut accepted, mut rejected) = (0, 0);
    for round in 0..rounds {
        let (from, to) = if round % 2 == 0 {
            (&*DEFAULT_LIMITS, &*TIGHT_LIMITS)
        } else {
            (&*TIGHT_LIMITS, &*DEFAULT_LIMITS)
        };
        let mut payload = match rng.below(8) {
            0 => json_payload(&mut rng),
            _ => dump::dump(&random_entry(&mut rng, b"k", from), Compression::Lzf),
        };
        let end = payload.len() - 10;
        corrupt(&mut rng, &mut payload, end);
        match dump::restore(&payload, b"k", None, to) {
            Ok(Some(entry)) => {
                accepted += 1;
                assert_round_trips(&entry, from);
            }
            Ok(None) | Err(_) => rejected += 1,
        }
        let mut file = snapshot(&mut rng, from);
        let end = file.len();
        corrupt(&mut rng, &mut file, end);
        for entry in &checks::load_rdb(&file, to, 1 + rng.below(500)) {
            assert_round_trips(entry, from);
        }
        let used = used_memory().saturating_sub(before);
        assert!(used < MEMORY_MAX, "round {round}: {used} bytes in use");
    }
    println!("payloads accepted: {accepted}, rejected: {rejected}");
    assert!(accepted > 0 && rejected > accepted);
}

#[test]
fn corrupted_rdbs_and_payloads_load_safely() {
    run(test_size(ROUNDS / 4, ROUNDS));
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn corrupted_rdbs_and_payloads_load_safely_long() {
    run(ROUNDS_LONG);
}

/// Returns the arguments of the requests in the transcripts.
fn transcript_requests() -> Vec<Vec<Vec<u8>>> {
    let files = std::fs::read_dir("tests/transcripts").expect("list the transcripts").flatten();
    let text: String = files.map(|file| std::fs::read_to_string(file.path()).expect("read a file")).collect();
    text.lines().filter_map(|line| split_args(line.strip_prefix("> ")?.as_bytes())).collect()
}

/// Runs a fuzz target on `inputs`. If `AIKV_CORPUS` is set, also writes the inputs to that directory.
fn seed_target(name: &str, check: fn(&[u8]), inputs: impl Iterator<Item = Vec<u8>>) {
    let inputs: Vec<_> = inputs.inspect(|input| check(input)).collect();
    assert!(!inputs.is_empty(), "{name} has no seeds");
    let Some(corpus) = std::env::var_os("AIKV_CORPUS") else { return };
    let dir = std::path::Path::new(&corpus).join(name);
    std::fs::create_dir_all(&dir).expect("create the corpus");
    for (number, input) in inputs.iter().enumerate() {
        std::fs::write(dir.join(format!("seed-{number}")), input).expect("write a seed");
    }
}

#[test]
fn guided_fuzz_targets_pass_on_their_seeds() {
    const DOCUMENT: &[u8] = br#"{"a":1,"b":[1,2.5,{"x":[null]}],"c":{"x":true,"a":"s"},"d":"str"}"#;
    const ANNOTATIONS: &[u8] = b"#CRC:0000000000000000@0\r\n#TS:1\r\n#AT:a:1:0\r\n";
    seed_hashes(env_number("AIKV_SEED").unwrap_or(1));
    let (rng, requests) = (&mut Rng::from_seed(1), transcript_requests());
    let streams = requests.chunks(4).step_by(40);
    let streams = streams.map(|chunk| chunk.iter().flat_map(|args| encode_request(args)).collect::<Vec<_>>());
    let second_args = |prefix: &'static [u8]| {
        requests.iter().filter_map(move |args| args.get(2).filter(|_| args[0].starts_with(prefix)).cloned())
    };
    let limits = [&*DEFAULT_LIMITS, &*TIGHT_LIMITS].into_iter().cycle();
    seed_target("resp", checks::resp, streams.clone());
    seed_target("aof", checks::aof, streams.map(|stream| [ANNOTATIONS, &stream].concat()));
    seed_target("query", checks::query, second_args(b"FT."));
    seed_target(
        "jsonpath",
        checks::jsonpath,
        second_args(b"JSON.").map(|path| [&path, DOCUMENT].join(&b'\n')),
    );
    let indexes = include_bytes!("../fixtures/search-indexes-redis-stack.rdb").to_vec();
    seed_target(
        "rdb",
        checks::rdb,
        limits.clone().take(50).map(|limits| snapshot(rng, limits)).chain([indexes]),
    );
    let entries = limits.take(300).map(|limits| random_entry(rng, b"k", limits));
    seed_target("restore", checks::restore, entries.map(|entry| dump::dump(&entry, Compression::Off)));
    let runs = (0..16).map(|kind| [kind].into_iter().chain((0..40).map(|_| rng.below(64) as u8)).collect());
    seed_target("collections", checks::collections, runs);
}
