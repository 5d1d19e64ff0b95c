//! Compares a keyspace with one table per slot, as in cluster mode, against a standalone keyspace. This is a
//! separate test binary because embedding the slot in key hashes is a process-wide setting that must precede
//! the first key.

use aikv_collections::entry::NewPayload;
use aikv_collections::hash::enable_slot_hashes;
use aikv_config::Config;
use aikv_db::command::large_read::{ReadLimits, advance_listing};
use aikv_db::keyspace::dataset::Dataset;
use aikv_db::keyspace::defrag::KeyspaceDefrag;
use aikv_db::keyspace::evict::{EvictionOrder, EvictionScope};
use aikv_db::keyspace::listing::{KeyQuery, ScanRange};
use aikv_db::keyspace::lru_lfu::{AccessClock, AccessPolicy};
use aikv_db::keyspace::snapshot::{Barrier, SnapshotOptions, SnapshotWriter};
use aikv_db::keyspace::{DeleteReason, HashedKey, Keyspace, LazyFreeHandle, TtlUpdate};
use aikv_db::resp::Proto;
use aikv_db::value::{EncodingLimits, Entry, ValueType};
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_persistence::rdb::{
    self, AccessInfo, Compression, RdbLoadStatus, RdbLoader, RdbVisitor, RdbWriteOptions,
};
use aikv_sys::defrag::{DefragSelection, Defragger};
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::Reply;
use std::collections::{BTreeMap, BTreeSet};

const START_MS: i64 = 1_767_225_600_000;

type Keys = BTreeMap<Vec<u8>, Option<i64>>;

fn keyspace(by_slot: bool) -> Keyspace {
    enable_slot_hashes();
    let mut ks = Keyspace::new(2, AccessClock::new(AccessPolicy::Lru, START_MS), 5, LazyFreeHandle::inline());
    if by_slot {
        ks.use_slot_tables();
    }
    ks.begin(START_MS);
    ks
}

fn set(ks: &mut Keyspace, db: usize, name: &str, number: i64, ttl: TtlUpdate) -> bool {
    ks.set(db, HashedKey::new(name.as_bytes()), ValueType::String, NewPayload::Int(number), ttl)
}

fn keys(ks: &Keyspace, db: usize) -> Keys {
    ks.entries(db).map(|entry| (entry.key().to_vec(), entry.expiry())).collect()
}

fn scanned(ks: &mut Keyspace, db: usize, count: usize) -> Keys {
    let (mut keys, mut cursor) = (Keys::new(), 0);
    loop {
        let step = ks.scan(db, cursor, count, &mut |entry| {
            let old = keys.insert(entry.key().to_vec(), entry.expiry());
            assert!(old.is_none(), "SCAN returned a key twice");
        });
        cursor = step.next_cursor;
        if cursor == 0 {
            return keys;
        }
    }
}

/// Generates a key name from a small set of hash tags, so that few slots have keys and some have many.
fn random_key_name(rng: &mut Rng) -> String {
    let tags = 1 << rng.below(10);
    format!("{{{}}}:{}", rng.below(tags), rng.below(12))
}

/// Runs one random operation and returns a description of its result.
fn random_op(ks: &mut Keyspace, rng: &mut Rng) -> String {
    let (db, name, other) = (rng.below(2) as usize, random_key_name(rng), random_key_name(rng));
    let (key, to) = (HashedKey::new(name.as_bytes()), HashedKey::new(other.as_bytes()));
    let (now_ms, at) = (ks.now_ms(), ks.now_ms() + (1 << rng.below(20)));
    let number = rng.below(1000) as i64;
    match rng.below(10) {
        0..=2 => set(ks, db, &name, number, TtlUpdate::Clear).to_string(),
        3 => set(ks, db, &name, number, TtlUpdate::At(at)).to_string(),
        4 => ks.remove(db, key, DeleteReason::User).to_string(),
        5 if ks.exists(db, key) => {
            ks.set_expiry(db, key, (number % 2 == 0).then_some(at));
            String::new()
        }
        6 if name != other && ks.exists(db, key) => {
            ks.move_key((db, key), (1 - db, to));
            String::new()
        }
        7 if !ks.exists(db, to) && ks.exists(db, key) => {
            ks.copy((db, key), (db, to));
            String::new()
        }
        8 => {
            ks.begin(now_ms + (1 << rng.below(12)));
            while ks.next_expiry_ms().is_some_and(|at| at <= ks.now_ms()) {
                ks.active_expire_cycle(&|| false);
            }
            ks.stats.expired.to_string()
        }
        _ => format!("{:?}", ks.read(db, key).map(|entry| entry.expiry())),
    }
}

#[test]
fn slot_tables_behave_like_a_single_table() {
    let mut rng = Rng::from_seed(test_seed());
    let (mut standalone, mut slotted) = (keyspace(false), keyspace(true));
    let (mut walk, mut mover) = (KeyspaceDefrag::default(), Defragger::new(DefragSelection::All));
    for round in 0..30_000 {
        let step = rng.next_u64();
        let expected = random_op(&mut standalone, &mut Rng::from_seed(step));
        assert_eq!(random_op(&mut slotted, &mut Rng::from_seed(step)), expected, "round {round}");
        slotted.defrag_step(&mut walk, 100, &mut mover);
        if round % 300 == 0 {
            for db in 0..2 {
                let all = keys(&standalone, db);
                assert_eq!(keys(&slotted, db), all);
                assert_eq!(scanned(&mut slotted, db, 1 + round % 50), all);
                assert_eq!(slotted.db(db).len(), standalone.db(db).len());
                assert_eq!(slotted.db(db).volatile(), standalone.db(db).volatile());
                assert_eq!(slotted.random_key(db).is_some(), !all.is_empty());
                assert!(slotted.random_key(db).is_none_or(|key| all.contains_key(&key)));
            }
            slotted.check_invariants();
        }
        if round == 20_000 {
            assert_eq!(slotted.flush(Some(0)).len(), standalone.flush(Some(0)).len());
        }
    }
    assert!(walk.key_hits > 1000);
}

#[test]
fn eviction_picks_same_keys_with_slot_tables() {
    for (scope, order) in
        [(EvictionScope::AllKeys, EvictionOrder::Idleness), (EvictionScope::Volatile, EvictionOrder::Ttl)]
    {
        let mut left = [false, true].map(|by_slot| {
            let mut ks = keyspace(by_slot);
            for number in 0..300 {
                ks.begin(START_MS + 1000 * number);
                let ttl = if number % 3 == 0 {
                    TtlUpdate::At(START_MS + 900_000 + number)
                } else {
                    TtlUpdate::Clear
                };
                set(&mut ks, 0, &format!("k{number}"), number, ttl);
            }
            // With as many samples as keys, eviction is exact.
            for _ in 0..50 {
                assert!(ks.evict_one(scope, order, 300).is_some());
            }
            ks.check_invariants();
            keys(&ks, 0)
        });
        assert_eq!(left[0].len(), 250);
        assert_eq!(std::mem::take(&mut left[0]), left[1], "{scope:?} {order:?}");
    }
    let mut ks = keyspace(true);
    for number in 0..20 {
        set(&mut ks, 0, &format!("k{number}"), number, TtlUpdate::Clear);
    }
    for _ in 0..20 {
        assert!(ks.evict_one(EvictionScope::AllKeys, EvictionOrder::Random, 5).is_some());
    }
    assert_eq!(ks.evict_one(EvictionScope::AllKeys, EvictionOrder::Random, 5), None);
}

#[test]
fn keys_in_hidden_slots_are_not_evicted() {
    let mut ks = keyspace(true);
    for number in 0..2000 {
        let ttl = if number % 2 == 0 { TtlUpdate::At(START_MS + 1_000_000) } else { TtlUpdate::Clear };
        set(&mut ks, 0, &format!("k{number}"), number, ttl);
    }
    let importing: Vec<u16> = (0..SLOTS).filter(|slot| slot % 50 > 0).collect();
    ks.set_invisible_slots(&importing);
    let visible = ks.visible_len(0);
    assert!(visible > 0);
    for (scope, order) in
        [(EvictionScope::Volatile, EvictionOrder::Random), (EvictionScope::AllKeys, EvictionOrder::Idleness)]
    {
        while ks.evict_one(scope, order, 5).is_some() {}
    }
    assert_eq!((ks.visible_len(0), ks.db(0).len()), (0, 2000 - visible));
}

#[test]
fn random_key_is_uniform_across_slots() {
    let mut ks = keyspace(true);
    // One slot with 90 keys, and ten slots with one key each.
    for number in 0..90 {
        set(&mut ks, 0, &format!("{{big}}{number}"), number, TtlUpdate::Clear);
    }
    for number in 0..10 {
        set(&mut ks, 0, &format!("small{number}"), number, TtlUpdate::Clear);
    }
    let drawn = (0..10_000).filter_map(|_| ks.random_key(0));
    let small = drawn.filter(|key| key.starts_with(b"small")).count();
    assert!((800..1200).contains(&small), "{small} of 10,000");
}

#[test]
fn slots_can_be_counted_listed_and_moved() {
    let (mut from, mut to) = (keyspace(true), keyspace(true));
    for number in 0..5_000 {
        let ttl = if number % 2 == 0 { TtlUpdate::At(START_MS + 1 + number) } else { TtlUpdate::Clear };
        set(&mut from, 0, &format!("{{{}}}{number}", number % 70), number, ttl);
    }
    let all = keys(&from, 0);
    let mut by_slot = vec![BTreeSet::new(); usize::from(SLOTS)];
    for key in all.keys() {
        by_slot[usize::from(key_slot(key))].insert(key.clone());
    }
    for (first, last) in [(0, SLOTS - 1), (0, 127), (128, 5460), (5461, 10_922), (16_000, SLOTS - 1)] {
        let keys: usize = by_slot[usize::from(first)..=usize::from(last)].iter().map(BTreeSet::len).sum();
        assert_eq!(from.db(0).slot_range_len(first, last), keys);
    }
    for (slot, expected) in (0..SLOTS).zip(by_slot) {
        assert_eq!(from.db(0).slot_range_len(slot, slot), expected.len());
        assert_eq!(from.db(0).slot_len(slot), expected.len());
        let listed = from.db(0).slot_keys(slot, usize::MAX);
        assert_eq!(listed.into_iter().map(Vec::from).collect::<BTreeSet<_>>(), expected);
        assert!(from.db(0).slot_keys(slot, 7).len() <= 7);
        let table = from.db_mut(0).take_slot(slot);
        assert_eq!((table.len(), from.db(0).slot_len(slot)), (expected.len(), 0));
        to.db_mut(0).put_slot(slot, table, START_MS);
    }
    assert!(from.db(0).is_empty() && from.db(0).volatile() == 0);
    from.check_invariants();
    assert_eq!(keys(&to, 0), all);
    // The expire times moved with the keys, and the stale timers in the source have no effect.
    for ks in [&mut from, &mut to] {
        ks.begin(START_MS + 5_001);
        while ks.next_expiry_ms().is_some_and(|at| at <= ks.now_ms()) {
            ks.active_expire_cycle(&|| false);
        }
    }
    assert_eq!((from.stats.expired, to.stats.expired, to.db(0).len()), (0, 2_500, 2_500));
}

/// Loads RDB entries into a keyspace.
struct KeyspaceLoader<'a> {
    ks: &'a mut Keyspace,
    db: usize,
}

impl RdbVisitor for KeyspaceLoader<'_> {
    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.db = db as usize;
        Ok(())
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        self.ks.insert_restored(self.db, entry).map_err(|_| RejectReason::other("duplicate"))
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, _: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_module_aux(&mut self, _: &str) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_unknown_module_value(&mut self, _: &str, _: &[u8]) -> Result<(), RejectReason> {
        Err(RejectReason::other("no modules"))
    }
}

#[test]
fn rdb_round_trips_between_table_layouts() {
    let mut rng = Rng::from_seed(3);
    for by_slot in [false, true] {
        let (mut from, mut to) = (keyspace(by_slot), keyspace(!by_slot));
        for _ in 0..3000 {
            random_op(&mut from, &mut rng);
        }
        let options = RdbWriteOptions {
            compression: Compression::Lzf,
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
        let file = std::io::Cursor::new(Vec::new());
        let file = rdb::write(file, &from, &[], &options, &mut ()).expect("write RDB to memory").0;
        let limits = EncodingLimits::from_config(&Config::default());
        let bytes = file.into_inner();
        let mut loader = RdbLoader::new(&bytes[..], limits, ChecksumMode::Verify);
        let mut sink = KeyspaceLoader { ks: &mut to, db: 0 };
        while loader.step(&mut sink, 1000).expect("valid RDB") == RdbLoadStatus::More {}
        for db in 0..2 {
            assert!(from.db(db).len() > 50);
            assert_eq!(keys(&to, db), keys(&from, db));
        }
        to.check_invariants();
    }
}

#[test]
fn snapshot_keeps_dropped_slots_and_evicted_keys() {
    for skipped_barrier in [None, Some(Barrier::Flush)] {
        let (mut ks, mut rng) = (keyspace(true), Rng::from_seed(test_seed()));
        for _ in 0..3000 {
            random_op(&mut ks, &mut rng);
        }
        let contents = |dataset: &dyn Dataset| {
            let mut keys = BTreeSet::new();
            let result = dataset.for_each_key(&mut |key| {
                keys.insert(format!("{} {:?}", key.db, key.entry));
                Ok(())
            });
            result.ok().map(|()| keys)
        };
        let expected = contents(&ks);
        let writer = SnapshotWriter::AfterScan;
        let snapshot = ks.start_snapshot(SnapshotOptions { writer, stall_timeout_ms: 1, skipped_barrier });
        while ks.can_scan_for_snapshot() {
            ks.drop_slot(rng.below(2) as usize, key_slot(random_key_name(&mut rng).as_bytes()));
            ks.evict_one(EvictionScope::AllKeys, EvictionOrder::Random, 1);
            random_op(&mut ks, &mut rng);
            ks.scan_for_snapshot(1);
        }
        assert_eq!(contents(&snapshot), expected.filter(|_| skipped_barrier.is_none()));
        ks.check_invariants();
    }
}

/// Runs a listing with `between` after each step, and returns its reply.
fn list(ks: &mut Keyspace, scan: Option<ScanRange>, mut between: impl FnMut(&mut Keyspace)) -> Vec<Reply> {
    let limits = ReadLimits {
        used_bytes: 0,
        proto: Proto::Resp2,
        reply_bytes: usize::MAX,
        memory_bytes: usize::MAX,
        steps: usize::MAX,
        total_output_bytes: usize::MAX,
    };
    limits.start_listing(ks, 0, KeyQuery { scan, ..KeyQuery::default() });
    loop {
        match advance_listing(ks, &mut || true) {
            None => between(ks),
            Some(chunks) => {
                let bytes = chunks.ok().expect("there is no limit").concat();
                let Some(Reply::Array(reply)) = Reply::parse(&mut &bytes[..]) else { panic!("not an array") };
                return reply;
            }
        }
    }
}

fn sorted_names(names: &[Reply]) -> Vec<Vec<u8>> {
    let mut names = Vec::from_iter(names.iter().map(|name| name.text().into_bytes()));
    names.sort();
    names
}

#[test]
fn listing_is_exact_while_slots_are_dropped_hidden_and_refilled() {
    let (mut ks, mut rng) = (keyspace(true), Rng::from_seed(test_seed()));
    let large_slot = key_slot(b"large");
    for round in 0..20 {
        for number in 0..1500 {
            set(&mut ks, 0, &format!("{{large}}{number}"), 0, TtlUpdate::Clear);
            random_op(&mut ks, &mut rng);
        }
        let (expected, mut drops) = (Vec::from_iter(keys(&ks, 0).into_keys()), 0);
        let listed = list(&mut ks, None, |ks| {
            let slot = key_slot(random_key_name(&mut rng).as_bytes());
            match rng.below(8) {
                0 => ks.drop_slot(0, slot),
                1 => ks.set_invisible_slots(&[slot]),
                2 if round % 2 == 0 && drops < 20 => {
                    drops += 1;
                    ks.drop_slot(0, large_slot);
                    for number in 0..600 {
                        set(ks, 0, &format!("{{large}}new{number}"), 0, TtlUpdate::Clear);
                    }
                }
                3 => _ = ks.evict_one(EvictionScope::AllKeys, EvictionOrder::Random, 1),
                _ => _ = random_op(ks, &mut rng),
            }
        });
        assert!(sorted_names(&listed) == expected, "round {round}");
    }
    let (mut cursor, mut found) = (0, Vec::new());
    loop {
        let reply = list(&mut ks, Some(ScanRange { cursor, count: 300 }), |_| {});
        let [next, Reply::Array(names)] = &reply[..] else { panic!("{reply:?}") };
        found.extend_from_slice(names);
        cursor = next.text().parse().expect("a cursor is a number");
        if cursor == 0 {
            break;
        }
    }
    assert!(sorted_names(&found) == Vec::from_iter(keys(&ks, 0).into_keys()));
}
