//! Tests of the shared containers against models, and of their memory accounting.

use super::testing::ReadViews;
use super::*;
use crate::testing::Random;
use aikv_sys::alloc::{ledger, used_memory};
use aikv_sys::defrag::DefragSelection;
use std::collections::BTreeMap;
use std::ops::Bound;

#[test]
fn map_matches_btree_map_beside_views() {
    let (mut random, mut defragger) = (Random::from_env(), Defragger::new(DefragSelection::All));
    let (mut map, mut model) = (SharedMap::<u64, u64>::new(), BTreeMap::new());
    let mut views =
        ReadViews::new(|map: &SharedMap<u64, u64>| map.iter().map(|(k, v)| (*k, *v)).collect::<Vec<_>>());
    let phase_len = if cfg!(miri) { 200 } else { 40_000 };
    for round in 0..4 * phase_len {
        views.step(&mut map, 500);
        let key = random.below(phase_len);
        let is_growing = round / phase_len % 2 == 0;
        match random.below(8) {
            0..4 if is_growing => assert_eq!(map.insert(key, round), model.insert(key, round)),
            4 => {
                let next = model.last_key_value().map_or(0, |(last, _)| last + 1);
                assert_eq!(map.insert(next, round), model.insert(next, round));
            }
            5 => assert_eq!(map.get_mut(&key).map(take), model.get_mut(&key).map(take)),
            _ => {
                let key = model.range(key..).chain(&model).next().map_or(key, |(key, _)| *key);
                assert_eq!(map.remove(&key), model.remove(&key));
            }
        }
        assert_eq!((map.len(), map.get(&key)), (model.len(), model.get(&key)));
        assert_eq!((map.first(), map.last()), (model.first_key_value(), model.last_key_value()));
        assert_eq!(map.floor(&key), model.range(..=key).next_back());
        let ends = [key, key + 1 + random.below(200)];
        let [start, end] =
            ends.map(|k| if random.below(2) == 0 { Bound::Included(k) } else { Bound::Excluded(k) });
        let (mut range, mut expected) = (map.range((start, end)), model.range((start, end)));
        assert_eq!((range.next(), range.next_back()), (expected.next(), expected.next_back()));
        assert!(range.clone().eq(expected.clone()) && range.rev().eq(expected.rev()));
        assert_eq!(map.range(ends[1]..=ends[0]).next(), None);
        if round % 1_000 == 0 {
            map.defrag(&mut defragger);
            assert!(map.clone().iter().eq(&model));
        }
    }
}

#[test]
fn map_pages_stay_filled_in_any_order_of_insertion() {
    const LEN: u64 = 64 * 200;
    ledger::isolate_thread();
    let bytes_per_key = |keys: &mut dyn Iterator<Item = u64>| {
        let (before, mut set) = (used_memory(), SharedSet::new());
        for key in keys {
            set.insert(key, ());
        }
        let bytes = used_memory() - before;
        assert!(set.memory_bytes().abs_diff(bytes) < bytes / 10);
        bytes / set.len()
    };
    assert!(bytes_per_key(&mut (0..LEN)) <= 9);
    assert!(bytes_per_key(&mut (0..64).chain((64..LEN).rev())) <= 19);
}

#[test]
fn map_of_large_values_keeps_its_leaves_small() {
    ledger::isolate_thread();
    let (mut random, mut map, mut model) =
        (Random::from_env(), SharedMap::<u64, SharedBytes>::new(), BTreeMap::new());
    for _ in 0..if cfg!(miri) { 50 } else { 5_000 } {
        let (key, len, _view) = (random.below(1_000), 1_000 + random.below(2_000) as usize, map.read_view());
        if let Some(len) = model.remove(&key) {
            assert_eq!(map.remove(&key).unwrap().len(), len);
        } else {
            model.insert(key, len);
            map.insert(key, vec![0; len][..].into());
        }
        assert!(RetainedMemory::total_bytes() < 32 << 10);
    }
    assert!(map.iter().map(|(key, value)| (*key, value.len())).eq(model));
}

#[test]
fn vec_matches_vec_beside_views() {
    let mut random = Random::from_env();
    let (mut items, mut model) = (SharedVec::<u64, 4>::filled(7, 9), vec![7; 9]);
    let mut views = ReadViews::new(|items: &SharedVec<u64, 4>| Vec::from_iter(items.iter().copied()));
    for round in 0..if cfg!(miri) { 200 } else { 5_000 } {
        views.step(&mut items, 20);
        let index = random.below(model.len().max(1) as u64) as usize;
        match random.below(8) {
            0..3 if model.len() < 20 => {
                items.push(round);
                model.push(round);
            }
            3 if !model.is_empty() => (items[index], model[index]) = (round, round),
            4 => items = model.clone().into(),
            _ => assert_eq!(items.pop(), model.pop()),
        }
        assert!(items.len() == model.len() && items.iter().eq(&model));
    }
}

#[test]
fn paged_bytes_are_read_and_written_across_pages() {
    let mut random = Random::from_env();
    let bytes = Vec::from_iter((0..if cfg!(miri) { 100 } else { 200_003 }).map(|_| random.next() as u8));
    let mut paged = PagedBytes::filled(0, bytes.len());
    paged.write_at(0, &bytes);
    assert!(paged.to_vec(5..bytes.len()) == bytes[5..] && paged == bytes.into());
}

#[test]
fn chunks_are_retained_from_when_the_owner_lets_go_until_they_are_freed() {
    ledger::isolate_thread();
    let mut views = Vec::with_capacity(3);
    let before = used_memory();
    let counted = || used_memory() - before - RetainedMemory::total_bytes();
    let mut map = SharedMap::<u64, SharedBytes>::new();
    for key in 0..5_000 {
        map.insert(key, vec![0; if key % 50 == 0 { 10_000 } else { 100 }][..].into());
    }
    let alone = counted();
    for step in [700, 75, 50] {
        views.push(map.read_view());
        for key in (0..5_000).step_by(step) {
            map.get_mut(&key).unwrap().make_mut()[0] += 1;
        }
        assert!(RetainedMemory::total_bytes() > 0);
        assert_eq!(counted(), alone);
    }
    views.remove(1);
    assert_eq!(counted(), alone);
    let successor = map.share();
    views.push(map);
    drop(successor);
    assert_eq!(counted(), 0);
    views.clear();
    assert_eq!((used_memory(), RetainedMemory::total_bytes()), (before, 0));
}
