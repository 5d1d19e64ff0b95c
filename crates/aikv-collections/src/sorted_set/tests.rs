//! Tests of the sorted set against a model made of a `BTreeSet` and a `HashMap`.

use super::*;
use crate::read_view_tests::Readers;
use crate::testing::Random;
use aikv_sys::defrag::{DefragSelection, Defragger};
use std::collections::{BTreeSet, HashMap};

/// Maps a score to an integer with the same ordering.
fn ordered(score: f64) -> i64 {
    let bits = (score + 0.0).to_bits() as i64;
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}

#[derive(Default)]
struct Model {
    order: BTreeSet<(i64, Vec<u8>)>,
    scores: HashMap<Vec<u8>, f64>,
}

impl Model {
    fn insert(&mut self, bytes: &[u8], score: f64) -> Option<f64> {
        let old = self.remove(bytes);
        self.order.insert((ordered(score), bytes.to_vec()));
        self.scores.insert(bytes.to_vec(), score);
        old
    }

    fn remove(&mut self, bytes: &[u8]) -> Option<f64> {
        let old = self.scores.remove(bytes)?;
        assert!(self.order.remove(&(ordered(old), bytes.to_vec())));
        Some(old)
    }

    fn all(&self) -> Vec<(Vec<u8>, f64)> {
        self.order.iter().map(|(_, bytes)| (bytes.clone(), self.scores[bytes])).collect()
    }
}

impl SortedSet {
    /// Checks that the tree, the leaves, the index and the count of memory agree.
    fn check(&self) {
        let (mut spans, mut expected, mut bytes) = (vec![], vec![], 0);
        self.root.check(&mut spans);
        for span in &spans {
            let leaf = self.leaf(span.leaf);
            assert_eq!((leaf.key(0), leaf.len()), (span.key, span.len as usize));
            bytes += leaf.memory_bytes();
            for (hash, member) in leaf.rows(0..leaf.len()) {
                expected.push((self.index.fingerprint(hash).0, span.leaf));
                bytes += leaf::external_bytes(member);
            }
        }
        assert_eq!((bytes, spans.len()), (self.leaf_bytes, self.leaf_count as usize));
        assert_eq!(self.leaves.0.iter().flatten().count(), spans.len());
        assert!(self.leaves.0.len() <= 4 * spans.len());
        let mut pairs = vec![];
        self.index.collect(0..1 << FINGERPRINT_BITS, &mut pairs);
        pairs.sort_unstable();
        expected.sort_unstable();
        assert!(pairs == expected && pairs.len() == self.len());
    }
}

/// Some members are empty, or around the longest that a leaf stores itself.
fn member(number: u64, long_share: u64) -> Vec<u8> {
    let mut bytes = format!("m{number}").into_bytes();
    if number.is_multiple_of(long_share) {
        bytes.resize(if number == 0 { 0 } else { 240 + (number / long_share) as usize % 20 }, b'.');
    }
    bytes
}

/// A scan that runs between the writes, and must visit each lasting member exactly once.
#[derive(Default)]
struct Scan {
    cursor: u64,
    /// The visits of the members that have existed since the scan started.
    visits: HashMap<Vec<u8>, u32>,
}

impl Scan {
    fn step(&mut self, set: &SortedSet, model: &Model, count: usize) {
        if self.cursor == 0 {
            assert!(self.visits.values().all(|visits| *visits == 1));
            self.visits = model.scores.keys().map(|bytes| (bytes.clone(), 0)).collect();
        }
        self.cursor = set.scan(self.cursor, count, &mut |bytes, score| {
            assert_eq!(model.scores[bytes], score);
            self.visits.entry(bytes.to_vec()).and_modify(|visits| *visits += 1);
        });
    }
}

fn random_score(random: &mut Random, style: u64) -> f64 {
    match style {
        0 => random.below(10) as f64 - 4.0,
        1 => random.next() as i64 as f64,
        2 => 1.7e12 + random.below(1000) as f64,
        3 => 0.0,
        _ => match random.below(6) {
            0 => f64::INFINITY,
            1 => f64::NEG_INFINITY,
            2 => f64::MAX * random.below(2) as f64,
            3 => 5e-324 * random.below(100) as f64,
            _ => random.next() as i64 as f64 / 1e30,
        },
    }
}

fn compare(set: &SortedSet, model: &Model, random: &mut Random) {
    set.check();
    let all = model.all();
    let forward: Vec<_> =
        set.range(0..usize::MAX, Direction::Forward).map(|(b, s)| (b.to_vec(), s)).collect();
    assert_eq!(forward, all);
    let asked = Vec::from_iter((0..random.below(50)).map(|_| member(random.below(6_000), 50)));
    let asked = || asked.iter().chain(all.iter().map(|(bytes, _)| bytes)).map(|bytes| &bytes[..]);
    let mut scores = vec![];
    set.scores(asked(), |score| scores.push(score));
    assert!(asked().map(|bytes| model.scores.get(bytes).copied()).eq(scores));
    let start = random.below(all.len() as u64 + 2) as usize;
    let end = start + random.below(50) as usize;
    let expected = &all[start.min(all.len())..end.min(all.len())];
    let backward = set.range(start..end, Direction::Backward).map(|(b, s)| (b.to_vec(), s));
    assert!(backward.eq(expected.iter().rev().cloned()));
    for _ in 0..20.min(all.len()) {
        let rank = random.below(all.len() as u64) as usize;
        let (bytes, score) = &all[rank];
        assert_eq!(set.rank(hash_bytes(bytes), bytes), Some((rank, *score)));
        let before = all.iter().filter(|(_, s)| s < score).count();
        assert_eq!(set.count_before(SortedBound::Score(*score, BoundSide::Before)), before);
        let up_to = all.iter().filter(|(_, s)| s <= score).count();
        assert_eq!(set.count_before(SortedBound::Score(*score, BoundSide::After)), up_to);
    }
}

/// Replaces `set` with its successor. Returns a check that owns the read view.
fn take_read_view(set: &mut SortedSet, model: &Model) -> impl Fn() + Send + use<> {
    let (view, all) = (std::mem::replace(set, set.share()), model.all());
    move || {
        view.check();
        let expected = all.iter().rev().map(|(bytes, score)| (&bytes[..], *score));
        assert!(view.range(0..usize::MAX, Direction::Backward).eq(expected));
        assert!(all.iter().all(|(bytes, score)| view.score(hash_bytes(bytes), bytes) == Some(*score)));
    }
}

fn run(random: &mut Random, style: u64, steps: u64) {
    let (mut set, mut model) = (SortedSet::new(), Model::default());
    let keys = 1 + random.below(6_000);
    let (mut defragger, mut cursor) = (Defragger::new(DefragSelection::All), 0);
    let mut readers = Readers::default();
    let (mut scan, long_share) = (Scan::default(), [1, 3, 50, 10_000][random.below(4) as usize]);
    for step in 0..steps {
        if random.below(8) == 0 {
            scan.step(&set, &model, 1 + random.below(20) as usize);
        }
        if random.below(steps / 100) == 0 {
            readers.step(random, || take_read_view(&mut set, &model));
        }
        // Interleave defrag steps with the operations, as the server does.
        if random.below(3) == 0 {
            cursor = set.defrag_step(cursor, &mut defragger).unwrap_or(0);
        }
        let bytes = member(random.below(keys), long_share);
        let hash = hash_bytes(&bytes);
        let growing = step % (steps / 2) < steps / 3;
        match random.below(100) {
            0 => {
                let start = random.below(set.len() as u64 + 1) as usize;
                let end = start + random.below(if growing { 20 } else { 500 }) as usize;
                let all = model.all();
                let expected = &all[start.min(all.len())..end.min(all.len())];
                assert_eq!(set.remove_range(start..end), expected.len());
                for (bytes, _) in expected {
                    assert!(model.remove(bytes).is_some());
                    scan.visits.remove(bytes);
                }
            }
            1..70 if growing => {
                let score = random_score(random, style);
                assert_eq!(set.insert(hash, &bytes, score), model.insert(&bytes, score));
            }
            1..20 => {
                let score = model.scores.get(&bytes).map_or(0.5, |score| score + 1.0);
                assert_eq!(set.insert(hash, &bytes, score), model.insert(&bytes, score));
            }
            _ => {
                assert_eq!(set.remove(hash, &bytes), model.remove(&bytes));
                scan.visits.remove(&bytes);
            }
        }
        assert_eq!(set.len(), model.scores.len());
        assert_eq!(set.score(hash, &bytes), model.scores.get(&bytes).copied());
        if step % 500 == 0 {
            compare(&set, &model, random);
        }
    }
    compare(&set.duplicate(), &model, random);
    drop(set);
    readers.end_all(random);
}

#[test]
fn random_operations_match_model() {
    let mut random = Random::from_env();
    for style in 0..5 {
        run(&mut random, style, if cfg!(miri) { 300 } else { 24_000 });
    }
}

/// Ranges of any size are copied and then removed, during a scan and under read views.
#[test]
fn copying_and_removing_ranges_match_model() {
    let mut random = Random::from_env();
    for round in 0..if cfg!(miri) { 1 } else { 20 } {
        let (mut set, mut model) = (SortedSet::new(), Model::default());
        for number in 0..if cfg!(miri) { 300 } else { random.below(4_000) } {
            let bytes = member(number, [1, 3, 50, 10_000][round as usize % 4]);
            let score = random_score(&mut random, round % 5);
            assert_eq!(set.insert(hash_bytes(&bytes), &bytes, score), model.insert(&bytes, score));
        }
        let (mut readers, mut scan) = (Readers::default(), Scan::default());
        while set.len() > 20 {
            scan.step(&set, &model, 1 + random.below(set.len() as u64 / 2) as usize);
            readers.step(&mut random, || take_read_view(&mut set, &model));
            let len = random.below(set.len() as u64 + 1) as usize;
            let last = set.len() - len;
            let start = [0, last, random.below(last as u64 + 1) as usize][random.below(3) as usize];
            let (mut copy, mut copied) = (set.copy_range(start..start + len), Model::default());
            for (bytes, score) in &model.all()[start..start + len] {
                model.remove(bytes);
                scan.visits.remove(bytes);
                copied.insert(bytes, *score);
            }
            assert_eq!(set.remove_range(start..start + len), len);
            compare(&set, &model, &mut random);
            for bytes in (9_000..9_050).map(|number| member(number, 50)) {
                assert_eq!(copy.insert(hash_bytes(&bytes), &bytes, 0.0), copied.insert(&bytes, 0.0));
            }
            compare(&copy, &copied, &mut random);
            assert_eq!(copy.remove_range(0..usize::MAX), copied.scores.len());
            copy.check();
        }
        while scan.cursor != 0 {
            scan.step(&set, &model, 10);
        }
        assert!(scan.visits.values().all(|visits| *visits == 1));
        drop(set);
        readers.end_all(&mut random);
    }
}

#[test]
fn ordered_insertion_fills_leaves() {
    for descending in [false, true] {
        let mut set = SortedSet::new();
        for i in 0..if cfg!(miri) { 500 } else { 60_000 } {
            let score = f64::from(if descending { -i } else { i });
            let bytes = format!("{i}");
            set.insert(hash_bytes(bytes.as_bytes()), bytes.as_bytes(), score);
        }
        set.check();
        let per_member = set.memory_bytes() as f64 / set.len() as f64;
        assert!(per_member < 17.0 || cfg!(miri), "{per_member}");
        // The set is large enough for pops to prefetch.
        for count in (1..20).chain([1; if cfg!(miri) { 9 } else { 100 }]) {
            assert_eq!(set.remove_range(0..count), count);
            assert_eq!(set.remove_range(set.len() - count..usize::MAX), count);
        }
        let all = set.len();
        assert_eq!(set.remove_range(1..all - 1), all - 2);
        set.check();
        assert!(set.memory_bytes() < 8192, "{}", set.memory_bytes());
        assert_eq!(set.remove_range(0..9), 2);
        set.check();
    }
}

#[test]
fn members_with_equal_fingerprints_stay_distinct() {
    let (mut set, mut seen) = (SortedSet::new(), HashMap::new());
    let collision = (0..u64::MAX).find_map(|number| {
        let print = set.index.fingerprint(hash_bytes(&number.to_le_bytes()));
        Some([seen.insert(print.0, number)?, number].map(u64::to_le_bytes))
    });
    let [one, other] = collision.unwrap();
    let mut model = Model::default();
    let mut random = Random::from_env();
    // The two members share a leaf at first, and are then driven apart.
    let fillers = (0..300).map(|number| (member(number, 50), 1.5));
    for (bytes, score) in [(one.to_vec(), 1.0), (other.to_vec(), 2.0)].into_iter().chain(fillers) {
        assert_eq!(set.insert(hash_bytes(&bytes), &bytes, score), model.insert(&bytes, score));
        let mut scan = Scan::default();
        scan.step(&set, &model, usize::MAX);
        assert!(scan.cursor == 0 && scan.visits.values().all(|visits| *visits == 1));
    }
    assert_eq!(set.insert(hash_bytes(&one), &one, 3.0), model.insert(&one, 3.0));
    assert_eq!(set.remove(hash_bytes(&other), &other), model.remove(&other));
    assert_eq!(set.score(hash_bytes(&one), &one), Some(3.0));
    compare(&set, &model, &mut random);
}

#[test]
fn index_keeps_ids_that_exceed_its_words() {
    let (mut index, mut random) = (MemberIndex::default(), Random::from_env());
    let random_id = |random: &mut Random| LeafId(random.next() as u32 >> random.below(32));
    let mut pairs = vec![];
    for _ in 0..if cfg!(miri) { 200 } else { 2_000 } {
        let (hash, first, id) = (random.next(), LeafId(random.below(9) as u32), random_id(&mut random));
        index.insert(index.bucket(hash), first);
        index.relocate(index.bucket(hash), first, id);
        pairs.push((hash, id));
    }
    while let Some((hash, id)) = pairs.pop() {
        assert!(index.find(hash).1.any(|found| found == id));
        index.remove(index.bucket(hash), id);
    }
    assert_eq!(index.len(), 0);
}

#[test]
fn thinning_a_set_frees_its_memory() {
    let (mut set, mut random) = (SortedSet::new(), Random::from_env());
    let members = Vec::from_iter((0..if cfg!(miri) { 500 } else { 40_000u64 }).map(u64::to_le_bytes));
    for bytes in &members {
        set.insert(hash_bytes(bytes), bytes, random.below(1 << 20) as f64);
    }
    let (kept, removed) = members.split_at(members.len() / 20);
    let before = set.memory_bytes();
    assert!(removed.iter().all(|bytes| set.remove(hash_bytes(bytes), bytes).is_some()));
    set.check();
    assert!(kept.iter().all(|bytes| set.score(hash_bytes(bytes), bytes).is_some()));
    assert!(set.memory_bytes() < before / 12 || cfg!(miri), "{} of {before}", set.memory_bytes());
}

/// Loads mostly descending members in chunks, as the RDB loader does.
#[test]
fn load_accepts_members_in_any_order() {
    let mut random = Random::from_env();
    for round in 0..if cfg!(miri) { 5 } else { 200 } {
        let (mut set, mut model) = (SortedSet::new(), Model::default());
        for _ in 0..random.below(600) {
            let bytes = format!("{}", random.below(100_000)).into_bytes();
            model.insert(&bytes, random_score(&mut random, round % 5));
        }
        let mut all = model.all();
        all.reverse();
        for _ in 0..round % 4 * all.len() as u64 / 50 {
            let two = [0, 1].map(|_| random.below(all.len() as u64) as usize);
            all.swap(two[0], two[1]);
        }
        let mut rest = &all[..];
        let (mut readers, mut loaded) = (Readers::default(), Model::default());
        while !rest.is_empty() {
            readers.step(&mut random, || take_read_view(&mut set, &loaded));
            let (chunk, later) = rest.split_at(rest.len().min(1 + random.below(100) as usize));
            assert!(set.load(chunk.iter().map(|(bytes, score)| (&bytes[..], *score))));
            for (bytes, score) in chunk {
                loaded.insert(bytes, *score);
            }
            rest = later;
        }
        readers.end_all(&mut random);
        compare(&set, &model, &mut random);
        if let Some((bytes, score)) = all.first() {
            assert!(!set.load([(&b"new"[..], f64::NEG_INFINITY), (bytes, *score)].into_iter()));
            model.insert(b"new", f64::NEG_INFINITY);
            compare(&set, &model, &mut random);
        }
    }
}

#[test]
fn window_functions_match_plain_loops() {
    let mut random = Random::from_env();
    for len in 0..=packed::WINDOW + 9 {
        let bytes = Vec::from_iter((0..len).map(|_| [0, 1, 127, 128, 255][random.below(5) as usize]));
        let seen = &bytes[..len.min(packed::WINDOW)];
        for byte in [0, 1, 127, 128, 255] {
            let hits = packed::positions_of(&bytes, byte);
            assert!(seen.iter().enumerate().all(|(at, other)| (hits >> at & 1 == 1) == (*other == byte)));
        }
        for count in 0..=seen.len() {
            let expected: usize = seen[..count].iter().map(|byte| usize::from(*byte)).sum();
            assert_eq!(packed::sum_of_first(&bytes, count), expected);
        }
    }
}

#[test]
fn loading_in_descending_order_fills_leaves_and_finds_duplicates() {
    let mut random = Random::from_env();
    for long_share in [1, 7, 10_000] {
        let (mut set, mut model) = (SortedSet::new(), Model::default());
        for number in 0..if cfg!(miri) { 200 } else { 3000 } {
            model.insert(&member(number, long_share), (number / 3) as f64);
        }
        let all = model.all();
        let descending = || all.iter().rev().map(|(bytes, score)| (&bytes[..], *score));
        assert!(set.load(descending()));
        compare(&set, &model, &mut random);
        assert!(long_share < 10_000 || set.leaf_count as usize == all.len().div_ceil(leaf::MAX_MEMBERS));
        // The duplicate is in order, and its twin is in the same run or in an older leaf.
        for twin in [1, all.len() / 2] {
            let mut set = SortedSet::new();
            assert!(!set.load(descending().chain([(&all[twin].0[..], -1.0), (b"later", -2.0)])));
            compare(&set, &model, &mut random);
        }
    }
}

#[test]
fn count_before_handles_lex_bounds() {
    let mut set = SortedSet::new();
    for i in 0..1000u32 {
        let bytes = format!("{i:04}");
        set.insert(hash_bytes(bytes.as_bytes()), bytes.as_bytes(), 0.0);
    }
    assert_eq!(set.count_before(SortedBound::Lex(b"0500", BoundSide::Before)), 500);
    assert_eq!(set.count_before(SortedBound::Lex(b"0500", BoundSide::After)), 501);
    assert_eq!(set.count_before(SortedBound::Lex(b"", BoundSide::Before)), 0);
    assert_eq!(set.count_before(SortedBound::Lex(b"1", BoundSide::After)), 1000);
}
