//! Randomized tests of `Dict` against a `HashMap`, with both good and crafted hashes.

use super::segment::MAX_DEPTH;
use super::*;
use crate::hash::hash_key;
use crate::read_view_tests::Readers;
use crate::testing::Random;
use aikv_sys::defrag::{DefragSelection, Defragger};
use std::collections::{HashMap, HashSet};

/// A boxed value and key. With `CRAFTED`, the first eight key bytes are used as the hash.
#[repr(transparent)]
struct Item<const CRAFTED: bool>(Box<(u64, Vec<u8>)>);

type HashedItem = Item<false>;

// SAFETY: the type is a transparent wrapper around a box of an 8-aligned type. Tests replace an item in a
// table only with one that has the same key.
unsafe impl<const CRAFTED: bool> DictElement for Item<CRAFTED> {
    const SHARING: Option<Sharing<Self>> =
        Some(Sharing { copy: |item| Item(item.0.clone()), allocated_bytes: |_| 0 });

    fn into_ptr(self) -> NonNull<u8> {
        NonNull::from(Box::leak(self.0)).cast()
    }

    unsafe fn from_ptr(address: NonNull<u8>) -> Self {
        // SAFETY: the caller guarantees that the address came from `into_ptr`.
        Item(unsafe { Box::from_raw(address.cast().as_ptr()) })
    }

    fn key(&self) -> &[u8] {
        &self.0.1
    }

    fn hash(&self) -> u64 {
        hash_of::<CRAFTED>(self.key())
    }
}

fn hash_of<const CRAFTED: bool>(key: &[u8]) -> u64 {
    if CRAFTED {
        u64::from_be_bytes(key[..8].try_into().expect("crafted keys have at least 8 bytes"))
    } else {
        hash_key(key)
    }
}

/// Creates a table. With `CRAFTED`, the seed is 1 so that crafted hashes are used unchanged.
fn table<const CRAFTED: bool>() -> Dict<Item<CRAFTED>> {
    let mut dict = Dict::new();
    dict.seed = u64::from(CRAFTED);
    dict
}

fn scaled(count: usize) -> usize {
    if cfg!(miri) { count / 100 } else { count }
}

fn key_of(number: u64) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

/// Checks the invariants that hold between operations.
fn check<const CRAFTED: bool>(dict: &Dict<Item<CRAFTED>>) {
    let mut bytes = crate::size_class(dict.directory.capacity() * 8);
    let (mut index, mut elements, mut segments, mut deepest) = (0, 0, 0, 0);
    while index < dict.directory.len() {
        // SAFETY: every directory word refers to a live segment.
        let segment = unsafe { Segment::unpack(dict.directory[index]) };
        let words = 1 << (dict.depth() - segment.depth);
        assert_eq!(index % words, 0);
        assert!(dict.directory[index..index + words].iter().all(|&word| word == segment.pack()));
        let (mut count, mut steps) = (0, 0);
        for bucket_index in 0..segment.length {
            let bucket = segment.bucket(bucket_index);
            assert!(bucket.words[bucket.occupied().len()..].iter().all(|&word| word == 0));
            for lane in bucket.occupied() {
                let word = bucket.words[lane as usize];
                let address = slot_address(word);
                // SAFETY: the lane is occupied.
                let hash = unsafe { borrow_element::<Item<CRAFTED>>(&address) }.hash();
                let seeded = dict.seeded(hash);
                assert_eq!(dict.index(seeded) & !(words - 1), index);
                assert_eq!(slot_window(word), segment.window(seeded));
                let mut passed = segment.home_of(word);
                while passed != bucket_index {
                    assert!(segment.bucket(passed).is_full(), "a lookup must reach the element");
                    passed = segment.next_bucket(passed);
                    steps += 1;
                }
                count += 1;
            }
        }
        let extra_slack = segment.header().slack - (2 * i64::from(count) - steps);
        assert!(count == segment.header().count && extra_slack >= 0 && segment.header().slack >= 0);
        assert!(segment.is_salted() || extra_slack == 0 && segment.length <= MAX_REGULAR_LENGTH);
        assert!(segment.length == 1 || count <= segment.header().limit);
        bytes += segment.bytes();
        elements += count as usize;
        segments += 1;
        deepest += u32::from(segment.depth == dict.depth());
        index += words;
    }
    assert_eq!((elements, segments, deepest), (dict.len, dict.segments, dict.full_depth_segments));
    assert_eq!(bytes, dict.memory_bytes());
}

/// Runs a complete defrag pass and returns the visited keys.
fn defrag_all<const CRAFTED: bool>(
    dict: &mut Dict<Item<CRAFTED>>,
    defragger: &mut Defragger,
) -> Vec<Vec<u8>> {
    let (mut cursor, mut seen) = (0, Vec::new());
    loop {
        cursor = dict.defrag_step(cursor, defragger, &mut |item, defragger| {
            seen.push(item.0.1.clone());
            crate::defrag::defrag_box(&mut item.0, defragger);
        });
        if cursor == 0 {
            return seen;
        }
    }
}

/// Replaces `dict` with its successor. Returns a check that owns the read view.
fn take_read_view<const CRAFTED: bool>(
    dict: &mut Dict<Item<CRAFTED>>,
    model: &HashMap<Vec<u8>, u64>,
) -> impl Fn() + Send + use<CRAFTED> {
    let (view, model) = (std::mem::replace(dict, dict.share()), model.clone());
    move || {
        check(&view);
        assert_eq!(view.len(), model.len());
        assert!(view.iter().all(|item| model.get(item.key()) == Some(&item.0.0)));
    }
}

/// Compares random operations on `keys` with a `HashMap`, in growing, steady and shrinking phases. Read
/// views come and go meanwhile.
fn check_against_model<const CRAFTED: bool>(random: &mut Random, keys: &[Vec<u8>], operations: usize) {
    let mut dict = table::<CRAFTED>();
    let mut model = HashMap::<Vec<u8>, u64>::new();
    let (mut defragger, mut cursor) = (Defragger::new(DefragSelection::All), 0);
    let phase = operations / 5 + 1;
    let mut readers = Readers::default();
    for operation in 0..operations {
        if random.below(operations as u64 / 60) == 0 {
            readers.step(random, || take_read_view(&mut dict, &model));
        }
        // Interleave defrag steps with the operations, as the server does.
        cursor = dict.defrag_step(cursor, &mut defragger, &mut |item, defragger| {
            crate::defrag::defrag_box(&mut item.0, defragger);
        });
        dict.defrag_segment(random.next() >> 16, &mut defragger);
        let key = &keys[random.below(keys.len() as u64) as usize];
        let hash = hash_of::<CRAFTED>(key);
        let insert_percent = [90, 50, 10, 70, 0][operation / phase];
        if random.below(100) < insert_percent {
            let value = random.next();
            let old = model.insert(key.clone(), value);
            if let Some(mut item) = dict.get_mut(hash, key) {
                assert_eq!(Some(item.0.0), old);
                // Reallocate the element, as happens with real entries.
                if value.is_multiple_of(2) {
                    *item = Item(Box::new((value, key.clone())));
                }
                item.0.0 = value;
            } else {
                assert_eq!(old, None);
                assert_eq!(dict.insert_new(hash, Item(Box::new((value, key.clone())))).0.0, value);
            }
        } else {
            let removed = match random.below(4) {
                0 => dict.remove(hash, key).map(|item| item.0.0),
                1 => dict.remove_by_hash(hash, |item| item.key() == key).map(|item| item.0.0),
                _ => dict.delete(hash, key, |item| item.0.0),
            };
            assert_eq!(removed, model.remove(key));
        }
        assert_eq!(dict.len(), model.len());
        let probe = &keys[random.below(keys.len() as u64) as usize];
        let probe_hash = hash_of::<CRAFTED>(probe);
        assert_eq!(dict.get(probe_hash, probe).map(|item| item.0.0), model.get(probe).copied());
        let by_hash = dict.get_by_hash(probe_hash, |item| item.key() == probe);
        assert_eq!(by_hash.map(|item| item.0.0), model.get(probe).copied());
        if operation % (operations / 20 + 1) == 0 {
            check(&dict);
        }
    }
    readers.end_all(random);
    check(&dict);
    let seen = defrag_all(&mut dict, &mut defragger);
    assert_eq!(seen.len(), dict.len(), "every element is seen once");
    check(&dict);
    let all: HashMap<_, _> = dict.iter().map(|item| (item.key().to_vec(), item.0.0)).collect();
    assert_eq!(all, model);
    for key in keys {
        assert_eq!(dict.remove(hash_of::<CRAFTED>(key), key).is_some(), model.contains_key(key));
    }
    check(&dict);
    assert!(dict.is_empty() && dict.memory_bytes() < 1024, "{:?}", dict.stats());
}

#[test]
fn random_operations_match_hash_map() {
    let mut random = Random::from_env();
    for distinct in [3, 40, 1000, scaled(30_000)] {
        let keys: Vec<_> = (0..distinct as u64).map(key_of).collect();
        check_against_model::<false>(&mut random, &keys, scaled(distinct * 20).clamp(100, 300_000));
    }
}

#[test]
fn memory_stays_bounded_during_growth_and_shrinking() {
    let mut dict = Dict::<HashedItem>::new();
    let count = scaled(300_000) as u64;
    for number in 0..count {
        dict.insert_new(hash_key(&key_of(number)), Item(Box::new((number, key_of(number)))));
    }
    check(&dict);
    let full = dict.stats();
    println!("{full:?}");
    assert!(cfg!(miri) || full.bytes < 11 * count as usize);
    for number in 0..count {
        assert_eq!(dict.get(hash_key(&key_of(number)), &key_of(number)).map(|item| item.0.0), Some(number));
    }
    for number in 0..count {
        assert!(dict.remove(hash_key(&key_of(number)), &key_of(number)).is_some());
        if number % (count / 10) == 0 {
            check(&dict);
            let left = (count - number) as usize;
            assert!(dict.memory_bytes() < 30 * left + 4096, "{:?}", dict.stats());
        }
    }
    assert!(dict.memory_bytes() < 1024);
}

/// Generates keys whose hashes share the top `prefix_bits` bits and differ only within `random_mask`.
fn crafted_keys(random: &mut Random, count: usize, prefix_bits: u32, random_mask: u64) -> Vec<Vec<u8>> {
    let prefix = random.next() & !(u64::MAX >> prefix_bits);
    let mut keys = HashSet::new();
    while keys.len() < count {
        let hash = prefix | random.next() & random_mask & (u64::MAX >> prefix_bits);
        keys.insert([&hash.to_be_bytes()[..], &random.next().to_be_bytes()[..]].concat());
    }
    keys.into_iter().collect()
}

#[test]
fn colliding_hashes_match_hash_map() {
    let mut random = Random::from_env();
    for (prefix_bits, random_mask) in
        [(12, u64::MAX), (29, u64::MAX), (40, u64::MAX), (8, 0xff), (50, 0), (1, 0x00f0_0000)]
    {
        let keys = crafted_keys(&mut random, scaled(3000), prefix_bits, random_mask);
        check_against_model::<true>(&mut random, &keys, scaled(12_000));
    }
}

#[test]
fn reserve_presizes_only_unused_tables() {
    for (expected, inserted) in
        [(0, 10), (410, 460), (411, 411), (1_000, 3_000), (50_000, 50_000), (100_000, 7)]
    {
        let (mut dict, mut grown) = (Dict::<HashedItem>::new(), Dict::<HashedItem>::new());
        dict.reserve(expected);
        check(&dict);
        let before = dict.memory_bytes();
        for number in 0..inserted {
            let key = key_of(number);
            let hash = hash_of::<false>(&key);
            dict.insert_new(hash, Item(Box::new((number, key.clone()))));
            grown.insert_new(hash, Item(Box::new((number, key))));
        }
        check(&dict);
        assert!(before <= expected * 16, "{expected}: {before} bytes");
        let size_ratio = dict.memory_bytes() as f64 / grown.memory_bytes() as f64;
        assert!(size_ratio < 1.2 || inserted < expected as u64, "{expected}: {size_ratio}");
        dict.reserve(1_000_000);
        assert!(dict.memory_bytes() < 2_000_000, "reserve must not resize a table in use");
        assert!((0..inserted).all(|number| {
            let key = key_of(number);
            dict.remove(hash_of::<false>(&key), &key).is_some()
        }));
        check(&dict);
    }
}

#[test]
fn crafted_hashes_keep_directory_small() {
    let mut random = Random::new(5);
    let count = scaled(15_000);
    let mut dict = table::<true>();
    let keys = crafted_keys(&mut random, count, 30, u64::MAX);
    for key in &keys {
        dict.insert_new(hash_of::<true>(key), Item(Box::new((0, key.clone()))));
    }
    check(&dict);
    let stats = dict.stats();
    println!("{stats:?}");
    assert!(stats.depth <= MAX_DEPTH && stats.bytes < 24 * count + 4096, "{stats:?}");
    for key in &keys[count / 2..] {
        assert!(dict.remove(hash_of::<true>(key), key).is_some());
    }
    check(&dict);
    assert!(dict.stats().bytes < 30 * dict.len() + 4096, "{:?}", dict.stats());
}

/// Scans while elements are added and removed in waves. The first `stable` keys stay in the table throughout,
/// and each of them must be visited exactly once.
fn scan_under_change<const CRAFTED: bool>(random: &mut Random, keys: &[Vec<u8>], stable: usize) {
    let (stable, others) = keys.split_at(stable);
    let mut dict = table::<CRAFTED>();
    for key in stable {
        dict.insert_new(hash_of::<CRAFTED>(key), Item(Box::new((0, key.clone()))));
    }
    let mut seen = HashMap::<Vec<u8>, u32>::new();
    let (mut cursor, mut calls, mut wave) = (0, 0, 50);
    loop {
        cursor = dict.scan(cursor, 1 + random.below(60) as usize, &mut |item| {
            *seen.entry(item.key().to_vec()).or_default() += 1
        });
        calls += 1;
        if cursor == 0 {
            break;
        }
        assert!(cursor < 1 << 48 && calls < 1_000_000);
        if random.below(8) == 0 {
            wave = [0, 5, 50, 95, 100][random.below(5) as usize];
        }
        for _ in 0..random.below(others.len() as u64 / 4 + 1) {
            let key = &others[random.below(others.len() as u64) as usize];
            let hash = hash_of::<CRAFTED>(key);
            if random.below(100) >= wave {
                dict.remove(hash, key);
            } else if !dict.contains(hash, key) {
                dict.insert_new(hash, Item(Box::new((0, key.clone()))));
            }
        }
    }
    assert!(seen.values().all(|&times| times == 1));
    assert!(stable.iter().all(|key| seen.contains_key(key)));
}

#[test]
fn scan_visits_stable_elements_exactly_once() {
    let mut random = Random::from_env();
    let keys: Vec<_> = (0..scaled(12_000) as u64).map(key_of).collect();
    for stable in [0, 1, 100, keys.len() / 3] {
        scan_under_change::<false>(&mut random, &keys, stable);
    }
    for (prefix_bits, random_mask) in
        [(10, u64::MAX), (33, u64::MAX), (46, u64::MAX), (60, u64::MAX), (6, 0xff)]
    {
        let keys = crafted_keys(&mut random, scaled(4000).max(10), prefix_bits, random_mask);
        // A 60-bit prefix leaves only 16 different hashes, but the keys are still distinct.
        scan_under_change::<true>(&mut random, &keys, keys.len() / 3);
    }
}

fn table_of(count: usize) -> Dict<HashedItem> {
    filled::<false>(&(0..count as u64).map(key_of).collect::<Vec<_>>())
}

/// Deletes what it has visited, so that the table shrinks while its remaining segments stay full.
#[test]
fn client_cursors_are_small_and_survive_a_shrinking_table() {
    for (scope, count, limit) in [
        (CursorScope::Table, 30, 1 << 31),
        (CursorScope::Table, 100_000, 1 << 31),
        (CursorScope::Slot(16_383), 120, 1 << 31),
        (CursorScope::Slot(1), 20_000, 100_000_000_000_000),
    ] {
        let (mut dict, mut cursor) = (table_of(scaled(count)), 0);
        loop {
            let mut keys = Vec::new();
            cursor = dict.scan_checked(cursor, scope, 10, &mut |item| keys.push(item.key().to_vec()));
            // The remaining keys crowd into a part of their segment, which can then come in one step.
            let max_keys = if dict.len() == scaled(count) { 70 } else { 500 };
            assert!(
                cursor < limit && keys.len() <= max_keys,
                "{scope:?}: {} keys up to {cursor}",
                keys.len()
            );
            for key in keys {
                assert!(dict.remove(hash_key(&key), &key).is_some());
            }
            if cursor == 0 {
                break;
            }
            assert_ne!(dict.decode_cursor(cursor, scope).cursor, 0, "the scan has started again");
        }
        assert!(dict.is_empty());
    }
}

#[test]
#[cfg_attr(miri, ignore)]
fn client_cursors_are_short_up_to_a_million_elements() {
    let mut dict = Dict::<HashedItem>::new();
    let mut largest_cursor = |count| {
        dict.clear();
        dict.reserve(count);
        let cursors = std::iter::successors(Some(0), |cursor| {
            Some(dict.scan_checked(*cursor, CursorScope::Table, 1, &mut |_| {}))
        });
        cursors.take(100).max().expect("a cursor")
    };
    assert!(largest_cursor(1_000_000) < 1 << 31);
    assert!((1 << 31..100_000_000_000_000).contains(&largest_cursor(4_000_000)));
}

#[test]
#[cfg_attr(miri, ignore)]
fn foreign_cursor_starts_again_and_only_a_small_table_is_finished_in_one_call() {
    for scope in [CursorScope::Table, CursorScope::Slot(7)] {
        for (count, is_finished) in [(10_000, true), (10_001, false)] {
            let tables = [table_of(count), table_of(count)];
            let (mut cursor, mut steps) = (0, Vec::new());
            while steps.len() < 8 && (steps.is_empty() || cursor != 0) {
                let (table, mut visited) = (&tables[steps.len() % 2], 0);
                assert_eq!(table.decode_cursor(cursor, scope).cursor, 0);
                cursor = table.scan_checked(cursor, scope, 10, &mut |_| visited += 1);
                steps.push(visited);
            }
            assert_eq!((steps.len(), cursor == 0), (if is_finished { 4 } else { 8 }, is_finished));
            assert!(steps.iter().filter(|visited| **visited >= 70).eq(is_finished.then_some(&count)));
        }
    }
    // Redis' cursors, and those of a server without slots, name no slot.
    let standalone = table_of(100).scan_checked(0, CursorScope::Table, 10, &mut |_| {});
    assert_eq!([22, standalone, u64::MAX].map(CursorScope::slot_of), [0; 3]);
}

#[test]
fn scan_accepts_any_cursor_and_respects_count() {
    let mut dict = Dict::<HashedItem>::new();
    assert_eq!(dict.scan(0, 10, &mut |_| panic!("empty")), 0);
    for number in 0..scaled(10_000) as u64 {
        dict.insert_new(hash_key(&key_of(number)), Item(Box::new((number, key_of(number)))));
    }
    let mut random = Random::from_env();
    for _ in 0..scaled(1000) {
        let cursor = random.next() >> random.below(64);
        let mut visited = 0;
        let next = dict.scan(cursor, 10, &mut |item| {
            visited += 1;
            assert!(dict.seeded(item.hash()) >> 16 >= cursor & ((1 << 48) - 1));
        });
        assert!(visited < 10 + 30 && (next == 0 || next > cursor & ((1 << 48) - 1)));
    }
}

#[test]
fn random_elements_are_uniform() {
    let mut random = Random::from_env();
    for count in [1u64, 5, 100, 2000] {
        let mut dict = Dict::<HashedItem>::new();
        for number in 0..count {
            dict.insert_new(hash_key(&key_of(number)), Item(Box::new((number, key_of(number)))));
        }
        let draws = if cfg!(miri) { 50 } else { 200 * count };
        let mut hits = vec![0u32; count as usize];
        for _ in 0..draws {
            hits[dict.random(&mut || random.next()).expect("not empty").0.0 as usize] += 1;
        }
        if !cfg!(miri) {
            // Each element is expected to be drawn 200 times, with a standard deviation of 14.
            assert!(hits.iter().all(|&hits| (100..=300).contains(&hits)), "{hits:?}");
        }
        hits.fill(0);
        for _ in 0..draws / count.min(5) {
            dict.sample(&mut || random.next(), 5, &mut |item| hits[item.0.0 as usize] += 1);
        }
        assert!(cfg!(miri) || hits.iter().all(|&hits| (100..=300).contains(&hits)), "samples: {hits:?}");
        let mut sampled = HashSet::new();
        dict.sample(&mut || random.next(), 16, &mut |item| assert!(sampled.insert(item.0.0)));
        assert_eq!(sampled.len(), count.min(16) as usize);
    }
    assert!(Dict::<HashedItem>::new().random(&mut || random.next()).is_none());
}

#[test]
fn drain_some_and_clear_empty_the_table() {
    let mut dict = Dict::<HashedItem>::new();
    let count = scaled(5000) as u64;
    for _ in 0..2 {
        for number in 0..count {
            dict.insert_new(hash_key(&key_of(number)), Item(Box::new((number, key_of(number)))));
        }
        let mut left = dict.len();
        while !dict.drain_some(7) {
            assert_eq!(dict.len(), left - 7);
            left = dict.len();
            // Lookups must remain memory safe during a drain.
            dict.get(hash_key(b"key:1"), b"key:1");
        }
        assert!(dict.is_empty() && dict.memory_bytes() == 0);
    }
    dict.insert_new(hash_key(b"a"), Item(Box::new((1, b"a".to_vec()))));
    dict.clear();
    assert!(dict.get(hash_key(b"a"), b"a").is_none() && dict.iter().next().is_none());
}

#[test]
fn first_write_after_last_view_drops_the_link() {
    let view = filled::<false>(&[key_of(1)]);
    let mut dict = view.share();
    drop(view);
    assert!(dict.get_mut(hash_key(&key_of(1)), &key_of(1)).is_some());
    assert!(!dict.link.is_set());
}

#[test]
#[should_panic(expected = "hash does not match")]
fn misplaced_element_is_not_freed_under_a_view() {
    let (key, other) = ([0; 8], [0xff; 8]);
    let mut view = filled::<true>(&[key.to_vec()]);
    view.get_mut(0, &key).unwrap().0.1 = other.to_vec();
    drop(view.share());
}

#[test]
fn dict_is_send() {
    let mut dict = Dict::<HashedItem>::new();
    dict.insert_new(hash_key(b"a"), Item(Box::new((1, b"a".to_vec()))));
    std::thread::spawn(move || assert_eq!(dict.len(), 1)).join().unwrap();
}

/// Returns the mean number of buckets and elements that a lookup of these keys touches.
fn lookup_cost<const CRAFTED: bool>(dict: &Dict<Item<CRAFTED>>, keys: &[Vec<u8>]) -> f64 {
    let mut elements = 0;
    for key in keys {
        let found = dict.find(hash_of::<CRAFTED>(key), |item| {
            elements += 1;
            item.key() == key
        });
        assert!(found.is_some());
    }
    (elements + keys.len() + dict.stats().total_probe_distance) as f64 / keys.len() as f64
}

fn filled<const CRAFTED: bool>(keys: &[Vec<u8>]) -> Dict<Item<CRAFTED>> {
    let mut dict = table::<CRAFTED>();
    for key in keys {
        dict.insert_new(hash_of::<CRAFTED>(key), Item(Box::new((0, key.clone()))));
    }
    dict
}

#[test]
fn crafted_hashes_keep_lookup_cost_bounded() {
    let mut random = Random::from_env();
    let count = scaled(6025);
    for others in [0, count] {
        let others = crafted_keys(&mut random, others, 0, u64::MAX);
        for prefix_bits in [0, 4, 8, 12, 16, 20, 24, 30] {
            let keys = [&others[..], &crafted_keys(&mut random, count, prefix_bits, u64::MAX)].concat();
            let mut dict = filled::<true>(&keys);
            let cost = lookup_cost(&dict, &keys);
            println!("{prefix_bits} bits shared: {cost:.2}");
            assert!(cost < 3.0 * 2.2, "{prefix_bits} bits shared: {cost}");
            // Removals must not leave the remaining elements with long probes.
            let (removed, left) = keys.split_at(keys.len() / 3);
            for key in removed {
                dict.remove(hash_of::<true>(key), key);
            }
            let cost = lookup_cost(&dict, left);
            assert!(cost < 3.0 * 2.2, "{prefix_bits} bits shared, after removals: {cost}");
        }
    }
}

#[test]
fn scan_order_of_one_table_does_not_cluster_another() {
    // Pick members that a scan reveals to be adjacent in one table.
    let all: Vec<_> = (0..scaled(400_000) as u64).map(key_of).collect();
    let (scanned, mut chosen) = (filled::<false>(&all), Vec::new());
    let mut cursor = 0;
    while cursor < 1 << (48 - 9) {
        cursor = scanned.scan(cursor, 100, &mut |item| chosen.push(item.key().to_vec()));
    }
    // The cost of a small table varies with its seed, so take the median of several tables.
    let median_cost = |keys: &[Vec<u8>]| {
        let mut costs = [(); 9].map(|()| lookup_cost(&filled::<false>(keys), keys));
        costs.sort_by(f64::total_cmp);
        costs[costs.len() / 2]
    };
    let (cost, baseline) = (median_cost(&chosen), median_cost(&all[..chosen.len()]));
    assert!(cfg!(miri) || cost < 1.15 * baseline, "{} members: {cost}, others {baseline}", chosen.len());
}

#[test]
fn forgotten_guard_leaves_no_stale_address() {
    let item = |value| Item::<false>(Box::new((value, b"key".to_vec())));
    let mut dict = std::mem::ManuallyDrop::new(table());
    let mut guard = dict.insert_new(hash_key(b"key"), item(1));
    *guard = item(2);
    std::mem::forget(guard);
    assert!(dict.iter().next().is_none() && dict.get(hash_key(b"key"), b"key").is_none());
}
