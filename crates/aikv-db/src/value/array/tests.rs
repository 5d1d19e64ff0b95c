//! Compares arrays with a `BTreeMap` under random operations.

use super::*;
use aikv_sys::util::rng::{Rng, test_seed};
use std::collections::BTreeMap;

fn elements(entry: &Entry, range: IndexRange) -> Vec<(u64, Vec<u8>)> {
    let mut found = Vec::new();
    view(entry).visit(range, |index, value| {
        found.push((index, value.to_vec()));
        true
    });
    found
}

fn random_value(rng: &mut Rng) -> Vec<u8> {
    match rng.below(100) {
        0 => vec![b'x'; 100],
        1..50 => (rng.next_u64() as i64 >> rng.below(64)).to_string().into_bytes(),
        _ => vec![b'a'; rng.below(12) as usize],
    }
}

#[test]
fn random_operations_match_a_map() {
    let mut rng = Rng::from_seed(test_seed());
    for _ in 0..40 {
        let limits = ArrayLimits { slice_size: 256, sparse_kmax: rng.below(12) as usize, sparse_kmin: 5 };
        let width = 10 << rng.below(8);
        // Long values divide a dense slice into pages.
        let padding = [0, 0, 300, 2000][rng.below(4) as usize];
        let base = [0, 250, (1 << 63) - 5, INDEX_MAX - width + 1][rng.below(4) as usize];
        let (mut entry, mut model) = (empty_entry(ValueType::Array), BTreeMap::new());
        set_cursor(&mut entry, base);
        for _ in 0..400 {
            let (start, end) = (base + rng.below(width), base + rng.below(width));
            let range = IndexRange::between(start, end);
            match rng.below(30) {
                0 => {
                    let removed = model.extract_if(range.low..=range.high, |_, _| true).count();
                    assert_eq!(remove(&mut entry, &limits, range), removed);
                }
                1..5 => {
                    let removed = remove(&mut entry, &limits, IndexRange::between(start, start));
                    assert_eq!(removed, usize::from(model.remove(&start).is_some()));
                }
                5..8 => {
                    let expected = model.range(range.low..=range.high);
                    let mut expected: Vec<_> = expected.map(|(i, value)| (*i, Vec::clone(value))).collect();
                    expected.sort_by_key(|(index, _)| range.position_of(*index));
                    assert_eq!(elements(&entry, range), expected);
                }
                _ => {
                    let value = [random_value(&mut rng), vec![b'p'; padding]].concat();
                    let is_new = set(&mut entry, &limits, start, ListpackValue::new(&value));
                    assert_eq!(is_new, model.insert(start, value).is_none());
                }
            }
            let array = view(&entry);
            assert_eq!(array.get(end).map(ListpackValue::to_vec).as_ref(), model.get(&end));
            assert_eq!((array.count(), array.cursor()), (model.len(), base));
            assert_eq!(array.length(), model.last_key_value().map_or(0, |(index, _)| index + 1));
        }
    }
}

#[test]
fn memory_is_proportional_to_the_elements() {
    let limits = ArrayLimits { slice_size: 4096, sparse_kmax: 10, sparse_kmin: 5 };
    let bytes_per_element =
        |entry: &Entry| crate::value::memory_bytes_sampled(entry, 0) / view(entry).count();
    let fill = |indexes: &mut dyn Iterator<Item = u64>| {
        let mut entry = empty_entry(ValueType::Array);
        for index in indexes {
            set(&mut entry, &limits, index, ListpackValue::Int(1));
        }
        entry
    };
    assert_eq!(bytes_per_element(&fill(&mut (0..8192).rev())), 8);
    assert!(bytes_per_element(&fill(&mut (0..8192).step_by(100))) < 40);
    let mut entry = fill(&mut (0..8192));
    assert_eq!(bytes_per_element(&entry), 8);
    remove(&mut entry, &limits, IndexRange::between(20, 8170));
    assert!(bytes_per_element(&entry) < 40);
}
