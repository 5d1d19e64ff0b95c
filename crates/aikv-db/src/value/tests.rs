//! Model tests for lists and sets, with limits low enough to cause frequent encoding conversions, and tests
//! that apply to all types.

use super::*;
use aikv_collections::buffer::Buffer;
use aikv_collections::testing::Random;
use aikv_sys::defrag::{DefragSelection, Defragger};
use std::collections::{BTreeMap, HashSet, VecDeque};

pub(super) fn tight_limits(random: &mut Random) -> EncodingLimits {
    // Only a limit of 0 gives a few elements a real table.
    let entries = random.below(15).saturating_sub(3) as usize;
    EncodingLimits {
        list: list::QuicklistLimits {
            fill: [3, 10, -1, 1][random.below(4) as usize],
            compress_depth: random.below(2) as u32,
            plain_threshold: 0,
        },
        set: set::SetLimits {
            max_intset_entries: random.below(20) as usize,
            max_listpack_entries: entries,
            max_listpack_value: 8,
        },
        zset: zset::ZsetLimits { max_listpack_entries: entries, max_listpack_value: 8 },
        hash: hash::HashLimits { max_listpack_entries: entries, max_listpack_value: 8 },
        array: array::ArrayLimits { slice_size: 256, sparse_kmax: entries, sparse_kmin: 2 },
    }
}

pub(super) fn random_member(random: &mut Random) -> Vec<u8> {
    match random.below(20) {
        0 => vec![b'l'; 9 + random.below(300) as usize],
        1..10 => (random.next() as i64 >> (random.below(3) * 20 + 20)).to_string().into_bytes(),
        _ => format!("m{}", random.below(30)).into_bytes(),
    }
}

/// With a probability of 50%, defragments all or part of a value.
pub(super) fn maybe_defrag(entry: &mut Entry, random: &mut Random) {
    let mut defragger = Defragger::new(DefragSelection::All);
    match random.below(4) {
        0 => defrag::defrag_all(entry, &mut defragger),
        1 => drop(defrag::defrag_step(entry, defrag::ValueDefragCursor::Start, &mut defragger)),
        _ => {}
    }
}

pub(super) fn rounds() -> u64 {
    if cfg!(miri) { 3 } else { 120 }
}

/// Changes a random member of a set, a sorted set or a hash.
fn change_member(entry: &mut Entry, limits: &EncodingLimits, random: &mut Random) {
    let (member, value) = (format!("m{}", random.below(2000)).into_bytes(), random_member(random));
    let number = random.below(1000) as i64;
    match (entry_type(entry), random.below(6)) {
        (ValueType::Set, 0) => _ = set::remove(entry, &set::Probe::new(&member)),
        (ValueType::Set, _) => _ = set::add(entry, &limits.set, &set::Probe::new(&member)),
        (ValueType::Zset, 0) => _ = zset::remove(entry, &member),
        (ValueType::Zset, _) => _ = zset::set(entry, &limits.zset, &member, number as f64),
        (_, 0) => _ = hash::remove(entry, &member),
        (_, 1) => _ = hash::remove_expired(entry, number, 1, &mut |_| {}),
        (_, 2) => _ = hash::set_expiry(entry, &member, Some(number).filter(|at| at % 2 == 1)),
        (_, 3) => _ = hash::set(entry, &limits.hash, &member, &value, hash::FieldTtl::Keep),
        _ => _ = hash::set(entry, &limits.hash, &member, &value, hash::FieldTtl::At(number + 1)),
    }
    maybe_defrag(entry, random);
}

#[test]
fn shared_tables_keep_their_contents_while_the_successor_changes() {
    assert!(size_of::<Object>() <= 128, "an object must stay in its size class");
    let mut random = Random::from_env();
    let limits = tight_limits(&mut random);
    let contents = |entry: &Entry| {
        let live_fields = (entry_type(entry) == ValueType::Hash).then(|| hash::view(entry, 500).live_len());
        (digest::value_digest(entry), next_field_expiry(entry), live_fields)
    };
    for kind in [ValueType::Set, ValueType::Zset, ValueType::Hash] {
        let (mut entry, mut views) = (empty_entry(kind), Vec::new());
        for _ in 0..4 {
            for _ in 0..600 {
                change_member(&mut entry, &limits, &mut random);
            }
            let expected = contents(&entry);
            let Payload::Object(object) = entry.payload() else { panic!("{kind:?} must be a table") };
            let payload = NewPayload::Object(Box::new(share_object(object)));
            let view = std::mem::replace(&mut entry, Entry::new(b"", kind.tag(), payload, None));
            assert_eq!(contents(&entry), expected, "{kind:?}");
            views.push((view, expected));
        }
        drop(entry);
        while !views.is_empty() {
            let (view, expected) = views.swap_remove(random.below(views.len() as u64) as usize);
            assert_eq!(contents(&view), expected, "{kind:?}");
        }
    }
}

#[test]
fn list_matches_vecdeque_model() {
    let mut random = Random::from_env();
    for _ in 0..rounds() {
        let limits = tight_limits(&mut random).list;
        let (mut entry, mut model) = (empty_entry(ValueType::List), VecDeque::<Vec<u8>>::new());
        for _ in 0..80 {
            maybe_defrag(&mut entry, &mut random);
            let index = random.below(model.len() as u64 + 1) as usize;
            let element = random_member(&mut random);
            match random.below(8) {
                0 | 1 => {
                    let all = [element, random_member(&mut random)];
                    list::push(&mut entry, &limits, list::ListEnd::Back, all.iter().map(|e| &e[..]));
                    model.extend(all);
                }
                2 => {
                    list::push(&mut entry, &limits, list::ListEnd::Front, [&element[..]].into_iter());
                    model.push_front(element);
                }
                3 => {
                    list::insert(&mut entry, &limits, index, &element);
                    model.insert(index, element);
                }
                4 if index < model.len() => {
                    list::replace(&mut entry, &limits, index, &element);
                    model[index] = element;
                }
                5 => {
                    let count = random.below(10) as usize;
                    let end = model.len().min(index + count);
                    assert_eq!(list::remove_range(&mut entry, &limits, index, count), end - index);
                    model.drain(index..end);
                }
                _ => {
                    let before = model.len();
                    model.retain(|other| *other != element);
                    let removed =
                        list::remove_equal(&mut entry, &limits, &element, usize::MAX, Direction::Backward);
                    assert_eq!(removed, before - model.len());
                }
            }
            let view = list::view(&entry);
            let mut seen = vec![];
            view.range(0, usize::MAX, Direction::Forward, &mut |value| seen.push(value.to_vec()));
            assert_eq!(model, seen);
            assert_eq!((view.len(), is_empty(&entry)), (model.len(), model.is_empty()));
            let mut scratch = vec![];
            let expected = model.get(index).cloned();
            assert_eq!(view.get(index, &mut scratch).map(ListpackValue::to_vec), expected);
        }
        let copy = duplicate(&entry, b"copy");
        assert_eq!(digest::value_digest(&copy), digest::value_digest(&entry));
    }
}

#[test]
fn quicklist_converts_back_to_listpack_at_half_limit() {
    let limits = list::QuicklistLimits { fill: 10, ..Default::default() };
    let mut entry = empty_entry(ValueType::List);
    list::push(&mut entry, &limits, list::ListEnd::Back, [&b"x"[..]; 11].into_iter());
    assert_eq!(encoding(&entry), "quicklist");
    list::remove_range(&mut entry, &limits, 0, 5);
    assert_eq!(encoding(&entry), "quicklist", "six elements are more than half the limit");
    list::remove_range(&mut entry, &limits, 0, 1);
    assert_eq!(encoding(&entry), "listpack");
}

#[test]
fn set_matches_hashset_model() {
    let mut random = Random::from_env();
    let mut rng = Rng::from_seed(random.next());
    for _ in 0..rounds() {
        let limits = tight_limits(&mut random).set;
        let (mut entry, mut model) = (empty_entry(ValueType::Set), HashSet::<Vec<u8>>::new());
        let ints_only = random.below(2) == 0;
        if random.below(4) == 0 {
            set::prepare(&mut entry, &limits, b"1", random.below(30) as usize);
        }
        for _ in 0..60 {
            maybe_defrag(&mut entry, &mut random);
            let mut member = random_member(&mut random);
            if ints_only {
                member = (random.next() as i64 >> 40 >> (random.below(4) * 8)).to_string().into_bytes();
            }
            let probe = set::Probe::new(&member);
            match random.below(5) {
                0 => assert_eq!(set::remove(&mut entry, &probe), model.remove(&member)),
                1 if random.below(4) == 0 && !model.is_empty() => {
                    set::pop(&mut entry, &mut rng, &mut |value| assert!(model.remove(&value.to_vec())));
                }
                _ => {
                    assert_eq!(set::add(&mut entry, &limits, &probe), model.insert(member.clone()));
                }
            }
            let view = set::view(&entry);
            assert_eq!((view.len(), view.contains(&probe)), (model.len(), model.contains(&member)));
            assert_eq!(view.iter().map(ListpackValue::to_vec).collect::<HashSet<_>>(), model);
            let mut seen = HashSet::new();
            let count = random.below(20) as usize;
            view.sample(count, &mut rng, &mut |value| assert!(seen.insert(value.to_vec())));
            assert_eq!(seen.len(), count.min(model.len()));
            assert!(seen.is_subset(&model));
            let mut see = |value: ListpackValue<'_>| {
                seen.insert(value.to_vec());
            };
            let mut cursor = view.scan(0, 3, &mut see);
            while cursor != 0 {
                cursor = view.scan(cursor, 3, &mut see);
            }
            assert_eq!(seen, model);
        }
        assert_eq!(digest::value_digest(&duplicate(&entry, b"copy")), digest::value_digest(&entry));
    }
}

#[test]
fn set_encodings_match_redis() {
    let limits = set::SetLimits { max_intset_entries: 4, max_listpack_entries: 6, max_listpack_value: 5 };
    let encoding_of = |members: &[&str]| {
        let mut entry = empty_entry(ValueType::Set);
        for member in members {
            set::add(&mut entry, &limits, &set::Probe::new(member.as_bytes()));
        }
        encoding(&entry)
    };
    assert_eq!(encoding_of(&["1", "2", "3", "4"]), "intset");
    assert_eq!(encoding_of(&["1", "2", "3", "4", "5"]), "hashtable");
    assert_eq!(encoding_of(&["1", "2", "3", "a"]), "listpack");
    assert_eq!(encoding_of(&["1", "123456", "a"]), "hashtable");
    assert_eq!(encoding_of(&["1", "abcdef"]), "hashtable");
    assert_eq!(encoding_of(&["a", "b", "c", "d", "e", "f"]), "listpack");
    assert_eq!(encoding_of(&["a", "b", "c", "d", "e", "f", "g"]), "hashtable");
    let prepared = |first: &str, adding| {
        let mut entry = empty_entry(ValueType::Set);
        set::prepare(&mut entry, &limits, first.as_bytes(), adding);
        encoding(&entry)
    };
    assert_eq!([prepared("1", 4), prepared("1", 5), prepared("1", 7)], ["intset", "listpack", "hashtable"]);
    assert_eq!([prepared("a", 6), prepared("a", 7)], ["listpack", "hashtable"]);
}

#[test]
fn random_members_are_uniform() {
    let mut rng = Rng::from_seed(3);
    for members in [20, 600] {
        let (mut entry, limits) =
            (empty_entry(ValueType::Set), EncodingLimits::from_config(&Config::default()).set);
        for i in 0..members {
            set::add(&mut entry, &limits, &set::Probe::new(format!("m{i}").as_bytes()));
        }
        let mut counts = BTreeMap::new();
        for _ in 0..members * 100 {
            let member = set::view(&entry).random(&mut rng).unwrap().to_vec();
            *counts.entry(member).or_insert(0) += 1;
        }
        assert_eq!(counts.len(), members);
        assert!(counts.values().all(|count| (50..160).contains(count)), "{counts:?}");
        let mut counts = BTreeMap::new();
        for _ in 0..100 {
            let half = members / 2;
            set::view(&entry).sample(half, &mut rng, &mut |value| {
                *counts.entry(value.to_vec()).or_insert(0) += 1;
            });
        }
        assert!(counts.values().all(|count| (20..80).contains(count)), "{counts:?}");
    }
}

#[test]
fn small_collections_are_stored_inline() {
    let limits = EncodingLimits::from_config(&Config::default());
    let mut entry = Entry::new(b"key:000000000001", ValueType::Hash as u8, hash::empty(), None);
    for i in 0..5 {
        let (field, value) = (format!("f{i}"), format!("value:{i:04}"));
        hash::set(&mut entry, &limits.hash, field.as_bytes(), value.as_bytes(), hash::FieldTtl::Clear);
    }
    assert_eq!(memory_bytes(&entry), 112);
    for i in 0..100 {
        let field = format!("field:{i}");
        hash::set(&mut entry, &limits.hash, field.as_bytes(), &[b'v'; 30], hash::FieldTtl::Clear);
    }
    assert_eq!((encoding(&entry), len(&entry), free_effort_exceeds(&entry, 1)), ("listpack", 105, false));
    assert!(matches!(entry.payload(), Payload::Blob(_)));
    assert_eq!(memory_bytes(&entry), memory_bytes_sampled(&entry, 0));
}

#[test]
fn load_validates_packed_values() {
    let limits = EncodingLimits::from_config(&Config::default());
    let lp = |values: &[&str]| {
        listpack::from_values(values.iter().map(|text| ListpackValue::new(text.as_bytes())))
    };
    let try_load = |kind, bytes: &[u8]| {
        let new_key = NewKey { key: b"k", expiry: Some(7) };
        let loaded = load(new_key, &limits, kind, bytes);
        loaded.map(|entry| (self::entry_type(&entry), encoding(&entry), len(&entry)))
    };
    assert_eq!(try_load(PackedKind::List, &lp(&["a", "a"])), Ok((ValueType::List, "listpack", 2)));
    assert_eq!(try_load(PackedKind::Set, &lp(&["a", "1"])), Ok((ValueType::Set, "listpack", 2)));
    assert_eq!(try_load(PackedKind::Set, &lp(&["a", "a"])), Err(CorruptValue));
    assert_eq!(try_load(PackedKind::Hash, &lp(&["a", "a"])), Ok((ValueType::Hash, "listpack", 1)));
    assert_eq!(try_load(PackedKind::Hash, &lp(&["a", "1", "a", "2"])), Err(CorruptValue));
    assert_eq!(try_load(PackedKind::Hash, &lp(&["a", "1", "b"])), Err(CorruptValue));
    assert_eq!(
        try_load(PackedKind::Zset, &lp(&["a", "1", "b", "1.5"])),
        Ok((ValueType::Zset, "listpack", 2))
    );
    assert_eq!(
        try_load(PackedKind::Zset, &lp(&["a", "2", "b", "1.5"])),
        Ok((ValueType::Zset, "skiplist", 2))
    );
    assert_eq!(try_load(PackedKind::Zset, &lp(&["a", "x"])), Err(CorruptValue));
    let triples = lp(&["a", "1", "500", "b", "2", "0"]);
    assert_eq!(try_load(PackedKind::HashWithExpiry, &triples), Ok((ValueType::Hash, "listpackex", 2)));
    assert_eq!(try_load(PackedKind::HashWithExpiry, &lp(&["a", "1", "0", "b", "2", "5"])), Err(CorruptValue));
    let mut ints = aikv_collections::intset::EMPTY.to_vec();
    aikv_collections::intset::insert(&mut ints, 7);
    assert_eq!(try_load(PackedKind::Intset, &ints), Ok((ValueType::Set, "intset", 1)));
    ints.bytes_mut()[4] = 9;
    assert_eq!(try_load(PackedKind::Intset, &ints), Err(CorruptValue));
}
