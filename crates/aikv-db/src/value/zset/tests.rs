//! Model tests for sorted sets in both encodings.

use super::*;
use crate::value::tests::{maybe_defrag, random_member, rounds, tight_limits};
use crate::value::{empty_entry, encoding};
use aikv_collections::testing::Random;

type Model = Vec<(f64, Vec<u8>)>;

fn random_score(random: &mut Random) -> f64 {
    match random.below(8) {
        0 => f64::INFINITY,
        1 => f64::NEG_INFINITY,
        2 => random.next() as i64 as f64,
        3 => random.below(100) as f64 / 8.0,
        4 => -1e-9 * random.below(5) as f64,
        _ => random.below(5) as f64,
    }
}

fn sort(model: &mut Model) {
    model.sort_by(|a, b| a.partial_cmp(b).unwrap());
}

fn collect<'a>(items: impl Iterator<Item = (ListpackValue<'a>, f64)>) -> Model {
    items.map(|(member, score)| (score, member.to_vec())).collect()
}

fn check(entry: &Entry, model: &Model, random: &mut Random, rng: &mut Rng) {
    let set = view(entry);
    assert_eq!((collect(set.iter()), set.len()), (model.clone(), model.len()));
    let start = random.below(model.len() as u64 + 2) as usize;
    let end = start + random.below(8) as usize;
    let expected = &model[start.min(model.len())..end.min(model.len())];
    assert_eq!(collect(set.range(start..end, Direction::Forward)), expected);
    let backward = collect(set.range(start..end, Direction::Backward));
    assert!(backward.iter().eq(expected.iter().rev()));
    let (a, b) = (random_score(random), random_score(random));
    let ranks = set.ranks(SortedBound::Score(a, BoundSide::Before), SortedBound::Score(b, BoundSide::After));
    let between = model.iter().filter(|(score, _)| a <= *score && *score <= b).count();
    assert_eq!(ranks.len(), between);
    let exclusive =
        set.ranks(SortedBound::Score(a, BoundSide::After), SortedBound::Score(b, BoundSide::Before));
    assert_eq!(exclusive.len(), model.iter().filter(|(score, _)| a < *score && *score < b).count());
    let count = random.below(15) as usize;
    let mut seen = vec![];
    set.sample(count, rng, &mut |member, score| seen.push((score, member.to_vec())));
    sort(&mut seen);
    seen.dedup();
    assert_eq!(seen.len(), count.min(model.len()));
    assert!(seen.iter().all(|item| model.contains(item)));
    let mut seen = vec![];
    let mut cursor = set.scan(0, 3, &mut |member, score| seen.push((score, member.to_vec())));
    while cursor != 0 {
        cursor = set.scan(cursor, 3, &mut |member, score| seen.push((score, member.to_vec())));
    }
    sort(&mut seen);
    assert_eq!(seen, *model);
}

#[test]
fn zset_matches_sorted_vec_model() {
    let mut random = Random::from_env();
    let mut rng = Rng::from_seed(random.next());
    for _ in 0..rounds() {
        let limits = tight_limits(&mut random).zset;
        let (mut entry, mut model) = (empty_entry(ValueType::Zset), Model::new());
        for _ in 0..60 {
            maybe_defrag(&mut entry, &mut random);
            let member = random_member(&mut random);
            let pos = model.iter().position(|(_, other)| *other == member);
            match random.below(8) {
                0..5 => {
                    let score = random_score(&mut random);
                    let old = pos.map(|i| model.swap_remove(i).0);
                    assert_eq!(super::set(&mut entry, &limits, &member, score), old);
                    model.push((score, member));
                    sort(&mut model);
                }
                5 => {
                    assert_eq!(remove(&mut entry, &member), pos.map(|i| model.remove(i).0));
                }
                6 => {
                    let start = random.below(model.len() as u64 + 1) as usize;
                    let end = model.len().min(start + random.below(4) as usize);
                    assert_eq!(remove_range(&mut entry, start..end), model.drain(start..end).count());
                }
                _ => {
                    let expected = pos.map(|i| (i, model[i].0));
                    assert_eq!(view(&entry).rank(&member), expected);
                    assert_eq!(view(&entry).score(&member), expected.map(|(_, score)| score));
                }
            }
            check(&entry, &model, &mut random, &mut rng);
        }
        let copy = crate::value::duplicate(&entry, b"copy");
        assert_eq!(collect(view(&copy).iter()), model);
        let mut tree = copy;
        make_tree(&mut tree);
        let large = ZsetLimits { max_listpack_entries: 100, max_listpack_value: 1000 };
        maybe_convert_to_listpack(&mut tree, &large, 500);
        assert_eq!((collect(view(&tree).iter()), encoding(&tree)), (model, "listpack"));
    }
}

#[test]
fn listpack_bytes_match_redis() {
    // From `DUMP` in Redis 7.0.15 after `ZADD z 1 a 2.5 b inf c`.
    let redis = [
        0x1c, 0, 0, 0, 6, 0, 0x81, b'a', 2, 1, 1, 0x81, b'b', 2, 0x83, b'2', b'.', b'5', 4, 0x81, b'c', 2,
        0x83, b'i', b'n', b'f', 4, 0xff,
    ];
    let limits = ZsetLimits { max_listpack_entries: 128, max_listpack_value: 64 };
    let mut entry = empty_entry(ValueType::Zset);
    for (member, score) in [("c", f64::INFINITY), ("a", 1.0), ("b", 2.5)] {
        super::set(&mut entry, &limits, member.as_bytes(), score);
    }
    assert_eq!(packed::bytes(&entry), Some(&redis[..]));
}

#[test]
fn lex_ranges_match_in_both_encodings() {
    let limits = ZsetLimits { max_listpack_entries: 128, max_listpack_value: 64 };
    for small in [true, false] {
        let mut entry = empty_entry(ValueType::Zset);
        for member in ["a", "b", "bb", "c", "7"] {
            super::set(&mut entry, &limits, member.as_bytes(), 0.0);
        }
        if !small {
            make_tree(&mut entry);
        }
        let ranks = |from: &'static str, to: &'static str| {
            let from = SortedBound::Lex(from.as_bytes(), BoundSide::Before);
            view(&entry).ranks(from, SortedBound::Lex(to.as_bytes(), BoundSide::After))
        };
        assert_eq!(
            [ranks("b", "c"), ranks("", "a"), ranks("bc", "bd"), ranks("c", "a")],
            [2..5, 0..2, 4..4, 4..4]
        );
    }
}

#[test]
fn filled_set_and_search_in_groups_match_the_plain_versions() {
    let mut random = Random::from_env();
    for len in [0, 1, 7, 8, 9, 16, 17, 100, 129, 400] {
        let limits = ZsetLimits { max_listpack_entries: 128, max_listpack_value: 64 };
        let mut members = Vec::from_iter((0..len).map(|i| (i.to_string(), random_score(&mut random) + 0.0)));
        let (mut added, mut filled) = (empty_entry(ValueType::Zset), empty_entry(ValueType::Zset));
        for (member, score) in &members {
            set(&mut added, &limits, member.as_bytes(), *score);
        }
        members.sort_by(|a, b| a.1.total_cmp(&b.1).then(a.0.cmp(&b.0)));
        fill(&mut filled, &limits, &members);
        assert_eq!(encoding(&added), encoding(&filled));
        for zset in [view(&added), view(&filled)] {
            assert_eq!(zset.len(), len);
            for (rank, (member, score)) in members.iter().enumerate() {
                assert_eq!(zset.rank(member.as_bytes()), Some((rank, *score)));
                let before = members.iter().filter(|other| other.1 < *score).count();
                assert_eq!(zset.count_before(SortedBound::Score(*score, BoundSide::Before)), before);
            }
        }
        for ((_, text), (_, score)) in view(&added).stored_pairs().into_iter().flatten().zip(&members) {
            let mut expected = Vec::new();
            aikv_sys::util::num::push_f64(&mut expected, *score);
            assert_eq!(text.to_vec(), expected);
        }
    }
}
