//! Tests of quicklists against a `VecDeque` model, with small nodes and every kind of limit.

use super::*;
use crate::shared::testing::ReadViews;
use crate::testing::Random;
use aikv_sys::defrag::{DefragSelection, Defragger};

fn all(list: &Quicklist) -> Vec<Vec<u8>> {
    let mut found = vec![];
    list.visit_from(0, Direction::Forward, &mut |value| {
        found.push(value.to_vec());
        true
    });
    found
}

fn random_element(random: &mut Random) -> Vec<u8> {
    match random.below(40) {
        0 => vec![b'p'; 9_000],
        1 => vec![b'q'; 4_097],
        2..10 => random.below(50).to_string().into_bytes(),
        10..20 => format!("element with some length: {}", random.below(1000)).into_bytes(),
        _ => format!("e{}", random.below(30)).into_bytes(),
    }
}

fn step(random: &mut Random, list: &mut Quicklist, model: &mut VecDeque<Vec<u8>>, limits: &QuicklistLimits) {
    let index = random.below(model.len() as u64 + 1) as usize;
    let element = random_element(random);
    let growing = model.len() < 1_500;
    match random.below(12) {
        0..3 if growing => {
            list.push(ListEnd::Front, &element, limits);
            model.push_front(element);
        }
        3..6 if growing => {
            list.push(ListEnd::Back, &element, limits);
            model.push_back(element);
        }
        6..8 => {
            list.insert(index, &element, limits);
            model.insert(index, element);
        }
        8 if index < model.len() => {
            list.replace(index, &element, limits);
            model[index] = element;
        }
        9 => {
            let count = random.below(if growing { 6 } else { 900 }) as usize;
            let end = model.len().min(index + count);
            assert_eq!(list.remove_range(index, count, limits), end - index);
            model.drain(index..end);
        }
        10 if random.below(8) == 0 => {
            let max = random.below(20) as usize;
            let backward = random.below(2) == 0;
            let direction = if backward { Direction::Backward } else { Direction::Forward };
            let removed = list.remove_equal(&element, max, direction, limits);
            let mut indexes: Vec<_> = (0..model.len()).filter(|i| model[*i] == element).collect();
            if backward {
                indexes.reverse();
            }
            indexes.truncate(max);
            assert_eq!(removed, indexes.len());
            indexes.sort_unstable();
            for i in indexes.iter().rev() {
                model.remove(*i);
            }
        }
        _ => {
            let mut scratch = vec![];
            assert_eq!(list.get(index, &mut scratch).map(ListpackValue::to_vec), model.get(index).cloned());
        }
    }
}

fn run(random: &mut Random, limits: QuicklistLimits, steps: usize) {
    let (mut list, mut model) = (Quicklist::new(), VecDeque::new());
    let (mut defragger, mut cursor) = (Defragger::new(DefragSelection::All), 0);
    let mut views = ReadViews::new(all);
    for round in 0..steps {
        views.step(&mut list, 200);
        // Interleave defrag steps with the operations, as the server does.
        cursor = list.defrag_step(cursor, &mut defragger).unwrap_or(0);
        step(random, &mut list, &mut model, &limits);
        assert_eq!(list.len(), model.len());
        if round % 101 == 0 {
            list.check(&limits);
            assert_eq!(model, all(&list));
            let from = random.below(model.len() as u64 + 1) as usize;
            let mut left = 40;
            let mut seen = vec![];
            list.visit_from(from, Direction::Backward, &mut |value| {
                seen.push(value.to_vec());
                left -= 1;
                left > 0
            });
            let expected = model.iter().take(if from < model.len() { from + 1 } else { 0 }).rev().take(40);
            assert!(seen.iter().eq(expected));
        }
    }
    let mut copy = list.clone();
    copy.recompress_all(&QuicklistLimits { compress_depth: 3, ..limits });
    copy.check(&QuicklistLimits { compress_depth: 3, ..limits });
    assert_eq!(model, all(&copy));
    list.remove_range(0, usize::MAX, &limits);
    assert!(list.is_empty() && list.node_count() == 0);
}

#[test]
fn random_operations_match_vec_deque() {
    let mut random = Random::from_env();
    let steps = if cfg!(miri) { 60 } else { aikv_sys::util::rng::test_size(1_500, 6_000) };
    for fill in [-2, -1, 3, 1, 40, 0, -5] {
        for (compress_depth, plain_threshold) in [(0, 0), (1, 0), (2, 20), (1, 1)] {
            run(&mut random, QuicklistLimits { fill, compress_depth, plain_threshold }, steps);
        }
    }
}

#[test]
fn inner_nodes_are_compressed() {
    let limits = QuicklistLimits { fill: -1, compress_depth: 1, plain_threshold: 0 };
    let mut list = Quicklist::new();
    for i in 0..5_000 {
        list.push(ListEnd::Back, format!("some text that is much the same {i}").as_bytes(), &limits);
    }
    list.check(&limits);
    assert_eq!(list.nodes().filter(|node| node.lzf().is_some()).count(), list.node_count() - 2);
    assert!(list.memory_bytes() < 5_000 * 20, "{}", list.memory_bytes());
}

#[test]
fn plain_nodes_decode_integers() {
    let limits = QuicklistLimits { plain_threshold: 1, ..QuicklistLimits::default() };
    let mut list = Quicklist::new();
    list.push(ListEnd::Back, b"9", &limits);
    assert!(list.nodes().all(QuicklistNode::is_plain));
    assert_eq!(list.get(0, &mut Vec::new()), Some(ListpackValue::Int(9)));
    list.visit_from(0, Direction::Forward, &mut |value| {
        value == ListpackValue::Int(9) || panic!("{value:?}")
    });
}

#[test]
fn limits_follow_list_max_listpack_size() {
    let sizes = |fill| QuicklistLimits { fill, ..QuicklistLimits::default() }.sizes();
    assert_eq!(sizes(-2), (8192, usize::MAX));
    assert_eq!(sizes(-9), (65536, usize::MAX));
    assert_eq!(sizes(0), (usize::MAX, 1));
    let limits = QuicklistLimits { fill: 5, ..QuicklistLimits::default() };
    assert!(
        limits.is_exceeded_by(8193, 2) && limits.is_exceeded_by(100, 6) && !limits.is_exceeded_by(8192, 5)
    );
    assert!(limits.is_large(8193) && !limits.is_large(8192));
}
