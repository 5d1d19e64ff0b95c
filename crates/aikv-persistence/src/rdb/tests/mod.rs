//! Round-trip tests for `DUMP` payloads and RDB files of random values, including truncation and bit flips.

mod foreign;

use super::format::{VERSION_DEFAULT, VERSION_FIELD_EXPIRY};
use super::read::{ChecksumMode, RejectReason, read};
use super::*;
use aikv_collections::entry::NewPayload;
use aikv_db::keyspace::dataset::Dataset;
use aikv_db::keyspace::lru_lfu::{AccessClock, AccessPolicy};
use aikv_db::keyspace::{Keyspace, LazyFreeHandle};
use aikv_db::value::digest::value_digest;
use aikv_db::value::stream::{self, Stream};
use aikv_db::value::{EncodingLimits, Entry, Object, ValueType, hash, json, list, set, string, zset};
use aikv_sys::util::rng::Rng;
use std::io::Cursor;
use std::ops::ControlFlow;

/// Returns low limits, so that collections convert to their large encodings early.
fn small_limits() -> EncodingLimits {
    EncodingLimits {
        list: list::QuicklistLimits { fill: 8, compress_depth: 0, plain_threshold: 0 },
        set: set::SetLimits { max_intset_entries: 8, max_listpack_entries: 8, max_listpack_value: 32 },
        zset: zset::ZsetLimits { max_listpack_entries: 8, max_listpack_value: 32 },
        hash: hash::HashLimits { max_listpack_entries: 8, max_listpack_value: 32 },
        ..EncodingLimits::from_config(&aikv_config::Config::default())
    }
}

fn text(rng: &mut Rng) -> Vec<u8> {
    match rng.below(6) {
        0 => (rng.next_u64() as i64 >> rng.below(64)).to_string().into_bytes(),
        1 => vec![b'a' + rng.below(3) as u8; rng.below(200) as usize],
        2 => (0..rng.below(100)).map(|_| rng.next_u64() as u8).collect(),
        _ => format!("word:{}", rng.below(40)).into_bytes(),
    }
}

/// Returns an entry of a random type with up to a few dozen elements.
pub(super) fn random_entry(rng: &mut Rng, key: &[u8], limits: &EncodingLimits) -> Entry {
    let kind = {
        use ValueType::{Hash, Json, List, Set, Stream, String, Zset};
        [String, List, Set, Zset, Hash, Stream, Json][rng.below(7) as usize]
    };
    let expiry = (rng.below(3) == 0).then(|| START_MS + 1 + rng.below(1 << 40) as i64);
    let mut draft = aikv_db::value::empty_entry(kind);
    if kind == ValueType::String {
        let text = text(rng);
        return Entry::new(key, kind as u8, string::payload(&text, None), expiry);
    }
    if kind == ValueType::Json {
        let document = json::parse(&json::random::random_text(rng, 0)).unwrap();
        let payload = NewPayload::Object(Box::new(Object::Json(document)));
        return Entry::new(key, kind as u8, payload, expiry);
    }
    if kind == ValueType::Stream {
        let stream = random_stream(rng);
        return Entry::new(key, kind as u8, stream::payload(stream), expiry);
    }
    let max_len = if rng.below(3) == 0 { 60 } else { 6 };
    for i in 0..=rng.below(max_len) {
        let (text, other) = (text(rng), text(rng));
        match kind {
            ValueType::List => {
                list::push(&mut draft, &limits.list, list::ListEnd::Back, std::iter::once(&text[..]));
            }
            ValueType::Set if rng.below(3) > 0 => {
                set::add(&mut draft, &limits.set, &set::Probe::new(i.to_string().as_bytes()));
            }
            ValueType::Set => {
                let expiry = (rng.below(4) == 0).then(|| 1 + rng.below(1 << 44) as i64);
                set::put(&mut draft, &limits.set, &set::Probe::new(&text), expiry);
            }
            ValueType::Zset => {
                let scores = [f64::INFINITY, -0.0, 1.5, rng.next_u64() as i64 as f64, 3.0];
                zset::set(&mut draft, &limits.zset, &text, scores[rng.below(5) as usize]);
            }
            _ => {
                let ttl = match rng.below(8) {
                    0 => hash::FieldTtl::At(1 + rng.below(1 << 44) as i64),
                    _ => hash::FieldTtl::Clear,
                };
                hash::set(&mut draft, &limits.hash, &text, &other, ttl);
            }
        }
    }
    let mut inline = Vec::new();
    Entry::new(key, kind as u8, draft.take_payload().into_new_payload(&mut inline), expiry)
}

/// Returns a stream with groups, consumers and pending entries.
fn random_stream(rng: &mut Rng) -> Stream {
    let limits = stream::StreamLimits { node_max_bytes: 200, node_max_entries: 1 + rng.below(9) };
    let mut stream = Stream::default();
    let mut ids = Vec::new();
    for i in 0..rng.below(40) {
        let id = stream.next_id(stream::IdSpec::Auto, START_MS + rng.below(3) as i64).unwrap();
        let fields: Vec<_> = (0..rng.below(3)).map(|_| (text(rng), text(rng))).collect();
        stream.append(&limits, id, fields.iter().map(|(field, value)| (&field[..], &value[..])));
        ids.push(id);
        if rng.below(4) == 0 {
            stream.delete(ids[rng.below(i + 1) as usize]);
            stream.update_first_id();
        }
    }
    for name in [b"one", b"two"].iter().take(rng.below(3) as usize) {
        let read = (rng.below(2) == 0).then_some(3);
        stream.create_group(*name, stream::StreamId::MIN, read).unwrap();
        for consumer in [b"Alice", b"Bobby"] {
            let group = stream.group_mut(*name).unwrap();
            let at = START_MS + rng.below(3) as i64;
            let id = group.create_consumer(consumer, at).unwrap();
            stream.deliver(*name, Some(id), 1 + rng.below(5) as usize, at, &mut |_, _| {});
        }
        if rng.below(2) == 0 {
            let group = stream.group_mut(*name).unwrap();
            group.create_consumer(b"Zoe", START_MS).unwrap();
        }
    }
    stream
}

const START_MS: i64 = 1_767_225_600_000;

pub(super) fn keyspace() -> Keyspace {
    aikv_collections::hash::seed_hashes(7);
    let mut ks = Keyspace::new(4, AccessClock::new(AccessPolicy::Lru, START_MS), 1, LazyFreeHandle::inline());
    ks.begin(START_MS);
    ks
}

pub(super) fn random_keyspace(rng: &mut Rng, keys: u64) -> Keyspace {
    let mut ks = keyspace();
    for i in 0..keys {
        let db = rng.below(2) as usize * 3;
        let mut entry = random_entry(rng, format!("key:{i}").as_bytes(), &small_limits());
        entry.set_clock(ks.access.encode_idle_seconds(rng.below(1000) as u32));
        assert!(ks.insert_restored(db, entry).is_ok());
    }
    ks
}

pub(super) fn options() -> RdbWriteOptions {
    RdbWriteOptions {
        compression: Compression::Lzf,
        checksum: true,
        version: VersionPolicy::Lowest,
        purpose: RdbPurpose::Snapshot,
        content: RdbContent::ALL,
        access_info: AccessInfoKind::Idle,
        server_version: "7.4.1",
        created_s: START_MS / 1000,
        used_memory: 1 << 20,
        aux_fields: Vec::new(),
        search: Default::default(),
    }
}

pub(super) fn save(ks: &Keyspace, options: &RdbWriteOptions) -> (Vec<u8>, write::RdbWriteStats) {
    let libraries: [&[u8]; 1] = [b"#!lua name=lib\n"];
    let (sink, written) = write(Cursor::new(Vec::new()), ks, &libraries, options, &mut ()).unwrap();
    (sink.into_inner(), written)
}

/// A visitor that loads everything into a keyspace.
pub(super) struct KeyspaceVisitor<'a> {
    pub(super) ks: &'a mut Keyspace,
    pub(super) db: usize,
    pub(super) libraries: usize,
    pub(super) skipped: usize,
}

impl<'a> KeyspaceVisitor<'a> {
    pub(super) fn new(ks: &'a mut Keyspace) -> Self {
        KeyspaceVisitor { ks, db: 0, libraries: 0, skipped: 0 }
    }
}

impl RdbVisitor for KeyspaceVisitor<'_> {
    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.db = db as usize;
        if self.db < self.ks.databases() { Ok(()) } else { Err(RejectReason::other("too many databases")) }
    }

    fn on_entry(&mut self, mut entry: Entry, age: AccessInfo) -> Result<(), RejectReason> {
        let idle = age.idle_seconds.unwrap_or(0) as u32;
        entry.set_clock(self.ks.access.encode_idle_seconds(idle));
        self.ks.insert_restored(self.db, entry).map_err(|_| RejectReason::other("duplicate"))
    }

    fn on_empty_key(&mut self, _: &[u8]) {
        self.skipped += 1;
    }

    fn on_function_library(&mut self, _: &[u8]) -> Result<(), RejectReason> {
        self.libraries += 1;
        Ok(())
    }

    fn on_module_aux(&mut self, _: &str) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_unknown_module_value(&mut self, module: &str, _: &[u8]) -> Result<(), RejectReason> {
        Err(RejectReason::Other(format!("module {module}")))
    }
}

/// Returns all keys with their value digests, expire times and access clocks, sorted.
pub(super) fn contents(ks: &Keyspace) -> Vec<impl Ord + std::fmt::Debug> {
    sorted_keys(ks, |db, e| (db, e.key().to_vec(), value_digest(e), e.expiry(), e.clock()))
}

/// Describes every stored key, including expired ones.
pub(super) fn sorted_keys<T: Ord>(ks: &Keyspace, describe: impl Fn(usize, &Entry) -> T) -> Vec<T> {
    let mut all = Vec::new();
    ks.for_each_key(&mut |key| {
        all.push(describe(key.db, key.entry));
        Ok(())
    })
    .unwrap();
    all.sort();
    all
}

#[test]
fn dump_payloads_round_trip() {
    let mut rng = Rng::from_seed(11);
    for round in 0..3_000 {
        let (from, to) = if round % 2 == 0 { (small_limits(), limits()) } else { (limits(), small_limits()) };
        let entry = random_entry(&mut rng, b"k", &from);
        let compression = if round % 3 == 0 { Compression::Off } else { Compression::Lzf };
        let payload = dump::dump(&entry, compression);
        assert!(dump::verify(&payload, dump::PayloadChecksum::Verify));
        let loaded = dump::restore(&payload, b"k", entry.expiry(), &to).unwrap().unwrap();
        assert_eq!(value_digest(&loaded), value_digest(&entry), "round {round}");
        let again = dump::restore(&dump::dump(&loaded, compression), b"k", entry.expiry(), &from);
        assert_eq!(value_digest(&again.unwrap().unwrap()), value_digest(&entry), "round {round}");
    }
}

pub(super) fn limits() -> EncodingLimits {
    EncodingLimits::from_config(&aikv_config::Config::default())
}

#[test]
fn rdb_round_trips_with_any_step_budget() {
    let mut rng = Rng::from_seed(12);
    for budget in [1, 100, 4_000, u64::MAX] {
        let ks = random_keyspace(&mut rng, 400);
        let (file, written) = save(&ks, &options());
        assert_eq!((written.bytes, written.keys), (file.len() as u64, 400));
        let (mut loaded, mut steps) = (keyspace(), 0);
        let mut sink = KeyspaceVisitor::new(&mut loaded);
        let mut loader = RdbLoader::new(&file[..], small_limits(), ChecksumMode::Verify);
        while loader.step(&mut sink, budget).unwrap() == RdbLoadStatus::More {
            steps += 1;
        }
        assert!(steps >= 300 || budget > 1);
        assert_eq!((sink.libraries, loader.position()), (1, file.len() as u64));
        assert_eq!(contents(&loaded), contents(&ks));
    }
}

#[test]
fn writes_lowest_version_that_represents_the_data() {
    let mut ks = keyspace();
    let plain = Entry::new(b"k", ValueType::String as u8, string::payload(b"v", None), None);
    ks.insert_restored(0, plain).unwrap();
    let (file, written) = save(&ks, &options());
    assert_eq!((written.version, &file[..9]), (VERSION_DEFAULT, &b"REDIS0010"[..]));
    let mut hash = aikv_db::value::empty_entry(ValueType::Hash).renamed(b"h");
    hash::set(&mut hash, &limits().hash, b"f", b"v", hash::FieldTtl::At(START_MS + 5));
    assert_eq!(dump::dump(&hash, Compression::Lzf).iter().rev().nth(9), Some(&12));
    ks.insert_restored(0, hash).unwrap();
    let (file, written) = save(&ks, &options());
    assert_eq!((written.version, &file[..9]), (VERSION_FIELD_EXPIRY, &b"REDIS0012"[..]));
    read(&file[..], limits(), ChecksumMode::Verify, &mut KeyspaceVisitor::new(&mut keyspace())).unwrap();
    let pinned = RdbWriteOptions { version: VersionPolicy::Pinned(11), ..options() };
    let error = write(Cursor::new(Vec::new()), &ks, &[], &pinned, &mut ()).unwrap_err();
    assert_eq!(error.to_string(), "the data requires RDB version 12, but rdb-version is 11");
    let no_checksum = RdbWriteOptions { checksum: false, version: VersionPolicy::Pinned(12), ..options() };
    let (file, _) = save(&ks, &no_checksum);
    assert_eq!(file[file.len() - 8..], [0; 8]);
    read(&file[..], limits(), ChecksumMode::Verify, &mut KeyspaceVisitor::new(&mut keyspace())).unwrap();
}

#[test]
fn an_array_raises_the_file_version_to_14() {
    let mut ks = keyspace();
    let mut entry = aikv_db::value::empty_entry(ValueType::Array).renamed(b"a");
    aikv_db::value::array::set(&mut entry, &limits().array, 7, aikv_db::value::ListpackValue::Int(1));
    assert_eq!(&save(&ks, &options()).0[..9], b"REDIS0010");
    ks.insert_restored(0, entry).unwrap();
    assert_eq!(&save(&ks, &options()).0[..9], b"REDIS0014");
}

#[test]
fn truncation_or_bit_flip_at_any_offset_is_detected() {
    let ks = random_keyspace(&mut Rng::from_seed(13), 12);
    let (file, _) = save(&ks, &options());
    let load = |bytes: &[u8], verify| {
        read(bytes, small_limits(), verify, &mut KeyspaceVisitor::new(&mut keyspace()))
    };
    load(&file, ChecksumMode::Verify).unwrap();
    let skim = |mut bytes: &[u8]| super::skim::skim(&mut bytes, &mut |_| {}).map(|summary| summary.keys);
    assert!(skim(&file).unwrap() > 0);
    for at in 0..file.len() {
        assert!(skim(&file[..at]).is_err(), "truncated at {at}");
        assert!(load(&file[..at], ChecksumMode::Verify).is_err(), "truncated at {at}");
        let mut flipped = file.clone();
        for bits in [1 << (at % 8), 0xff] {
            flipped[at] = file[at] ^ bits;
            assert!(load(&flipped, ChecksumMode::Verify).is_err(), "byte {at} with {bits:x} flipped");
            assert!(skim(&flipped).is_err(), "byte {at} with {bits:x} flipped");
            // Without the checksum the load may succeed, but it must not panic.
            let _ = load(&flipped, ChecksumMode::Skip);
        }
    }
}

#[test]
fn write_returns_sink_error_or_stops_when_observer_breaks() {
    #[derive(Debug)]
    struct FullDisk(usize);
    impl io::Write for FullDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let written = bytes.len().min(self.0);
            self.0 -= written;
            if written == 0 { Err(io::Error::from_raw_os_error(28)) } else { Ok(written) }
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    impl io::Seek for FullDisk {
        fn seek(&mut self, _: io::SeekFrom) -> io::Result<u64> {
            Ok(0)
        }
    }
    struct StopAfterThree;
    impl SaveObserver for StopAfterThree {
        fn key_saved(&mut self, count: u64) -> ControlFlow<()> {
            if count == 3 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        }
    }
    let ks = random_keyspace(&mut Rng::from_seed(14), 8);
    let (file, _) = save(&ks, &options());
    for capacity in 0..file.len() {
        let error = write(FullDisk(capacity), &ks, &[b"#!lua name=lib\n"], &options(), &mut ()).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(28), "capacity {capacity}");
    }
    let error = write(Cursor::new(Vec::new()), &ks, &[], &options(), &mut StopAfterThree).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Interrupted);
}
