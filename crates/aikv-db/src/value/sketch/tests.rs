//! Model tests of the sketches. Transcripts and the differential test compare them with RedisBloom.

use super::bloom::{BloomFilter, BloomOptions};
use super::count_min::{CountMinSketch, Weighted};
use super::cuckoo::{Compaction, CuckooFilter, CuckooOptions};
use super::filter::{Filter, HEADER_CURSOR};
use super::t_digest::{Overflow, TDigest};
use super::top_k::TopK;
use super::{Failure, Grid, Limits, Modulus, Sketch};
use crate::value::module_type::{FieldReader, ModuleField};
use aikv_collections::shared::testing::ReadViews;
use aikv_sys::util::rng::{Rng, test_seed};

/// Allows allocations up to this size.
pub(crate) struct MaxBytes(usize);

pub(crate) const UNLIMITED: &MaxBytes = &MaxBytes(usize::MAX);

impl Limits for MaxBytes {
    fn can_allocate(&self, bytes: usize) -> bool {
        bytes <= self.0
    }

    fn record_probes(&self, _probes: usize) {}
}

struct Fields(std::vec::IntoIter<ModuleField<'static>>);

impl FieldReader for Fields {
    fn next_field(&mut self) -> Option<ModuleField<'static>> {
        self.0.next()
    }
}

fn encode(sketch: &impl Sketch) -> Vec<ModuleField<'static>> {
    let mut fields = Vec::new();
    sketch.encode(&mut |field| {
        fields.push(match field {
            ModuleField::Unsigned(number) => ModuleField::Unsigned(number),
            ModuleField::Double(number) => ModuleField::Double(number),
            ModuleField::String(bytes) => ModuleField::String(bytes.into_owned().into()),
            ModuleField::PagedString(bytes) => ModuleField::String(bytes.to_vec(0..bytes.len()).into()),
            other => panic!("unexpected field {other:?}"),
        });
    });
    fields
}

fn decode<T: Sketch>(fields: Vec<ModuleField<'static>>) -> Option<T> {
    T::decode(T::VERSION, &mut Fields(fields.into_iter()))
}

pub(crate) fn bloom(capacity: u64, expansion: u32) -> BloomFilter {
    BloomFilter::new(BloomOptions { error_rate: 0.01, capacity, expansion, can_scale: true }, UNLIMITED)
        .unwrap()
}

pub(crate) fn cuckoo(capacity: u64, expansion: u16) -> CuckooFilter {
    let options = CuckooOptions { capacity, bucket_size: 2, max_iterations: 10, expansion };
    CuckooFilter::new(options, UNLIMITED).unwrap()
}

pub(crate) fn top_k(k: u32, width: u64, depth: u64, decay: f64) -> TopK {
    TopK::new(k, Grid::new(width, depth).unwrap(), decay, UNLIMITED).unwrap()
}

#[test]
fn modulus_matches_division() {
    let mut rng = Rng::from_seed(test_seed());
    for _ in 0..10_000 {
        let divisor = (rng.next_u64() >> rng.below(64)).max(1);
        for number in [rng.next_u64(), u64::MAX, divisor, divisor - 1] {
            assert_eq!(Modulus::new(divisor).reduce(number) as u64, number % divisor);
        }
    }
}

/// Applies the same changes to a sketch and to a copy that is reloaded at random times.
fn assert_reloads_are_invisible<T: Sketch>(mut sketch: T, change: impl Fn(&mut T, u64)) {
    let (mut copy, mut rng) = (sketch.clone(), Rng::from_seed(test_seed()));
    let mut views = ReadViews::new(|sketch: &T| encode(sketch));
    for _ in 0..1_000 {
        views.step(&mut sketch, 50);
        let number = rng.below(300);
        change(&mut sketch, number);
        change(&mut copy, number);
        if rng.below(20) == 0 {
            copy = decode(encode(&copy)).unwrap();
        }
    }
    assert_eq!(encode(&sketch), encode(&copy));
}

#[test]
fn reloaded_sketches_continue_with_the_same_bytes() {
    assert_reloads_are_invisible(bloom(5, 2), |filter, n| {
        filter.add(&n.to_le_bytes(), UNLIMITED).unwrap();
    });
    assert_reloads_are_invisible(cuckoo(16, 2), |filter, n| {
        if !filter.remove(&n.to_le_bytes()) {
            filter.add(&n.to_le_bytes(), UNLIMITED).unwrap();
        }
    });
    let sketch = CountMinSketch::new(Grid::new(7, 3).unwrap(), UNLIMITED).unwrap();
    assert_reloads_are_invisible(sketch, |sketch, n| {
        sketch.add(&n.to_le_bytes(), n);
    });
    // The items are empty or end with NUL bytes.
    assert_reloads_are_invisible(top_k(5, 4, 2, 0.9), |sketch, n| {
        sketch.add(&n.to_le_bytes()[..n as usize % 4], n as u32 % 7);
    });
    assert_reloads_are_invisible(TDigest::new(20, UNLIMITED).unwrap(), |digest, n| {
        digest.add(&[(n % 50) as f64]).unwrap();
    });
}

fn assert_chunks_copy<F: Filter>(filter: &F) {
    let (mut copy, mut cursor) = (F::from_header(&filter.header(), UNLIMITED).unwrap(), HEADER_CURSOR);
    while let Some(chunk) = filter.chunk_after(cursor) {
        cursor += chunk.len() as i64;
        copy.load_chunk(cursor, &chunk).unwrap();
    }
    assert_eq!(encode(&copy), encode(filter));
    let bytes = cursor as usize - 1;
    assert_eq!(F::from_header(&filter.header(), &MaxBytes(bytes - 1)).err(), Some(Failure::OverLimit));
}

#[test]
fn corrupted_headers_are_rejected_or_give_usable_filters() {
    fn check<F: Filter>(filter: &F, add: impl Fn(&mut F, &[u8], &MaxBytes)) {
        let (mut rng, limits) = (Rng::from_seed(test_seed()), MaxBytes(1 << 16));
        for _ in 0..500 {
            let mut header = filter.header();
            let index = rng.below(header.len() as u64) as usize;
            header[index] = [0, 1, 0x7f, 0xff, rng.next_u64() as u8][rng.below(5) as usize];
            let Ok(mut loaded) = F::from_header(&header, &limits) else { continue };
            for item in 0..20u8 {
                add(&mut loaded, &[item], &limits);
            }
            assert!(decode::<F>(encode(&loaded)).is_some(), "{header:?}");
        }
    }
    check(&bloom(4, 2), |filter, item, limits| _ = filter.add(item, limits));
    check(&cuckoo(8, 2), |filter, item, limits| _ = filter.add(item, limits));
}

#[test]
fn growing_bloom_filter_keeps_its_items_and_its_error_rate() {
    let mut filter = bloom(200, 2);
    let added = (0..3_000u32).filter(|n| filter.add(&n.to_le_bytes(), UNLIMITED).unwrap()).count();
    assert_eq!((filter.items(), filter.capacity()), (added as u64, 3_000));
    assert!((0..3_000u32).all(|n| filter.contains(&n.to_le_bytes())));
    let false_positives = (3_000..13_000u32).filter(|n| filter.contains(&n.to_le_bytes())).count();
    assert!((50..130).contains(&false_positives), "{false_positives}");
    assert_chunks_copy(&filter);
}

#[test]
fn refused_growth_changes_nothing() {
    let (mut bloom, mut cuckoo) = (bloom(3, 2), cuckoo(8, 2));
    for n in 0..20u8 {
        let before = (encode(&bloom), encode(&cuckoo));
        if let Err(failure) = bloom.add(&[n], &MaxBytes(0)) {
            assert_eq!((failure, encode(&bloom)), (Failure::OverLimit, before.0));
        }
        if let Err(failure) = cuckoo.add(&[n], &MaxBytes(0)) {
            assert_eq!((failure, encode(&cuckoo)), (Failure::OverLimit, before.1));
        }
    }
    assert_eq!((bloom.items(), cuckoo.sub_filter_count()), (3, 1));
}

#[test]
fn cuckoo_filter_never_loses_an_item_and_shrinks_when_emptied() {
    let (mut filter, mut rng) = (cuckoo(32, 1), Rng::from_seed(test_seed()));
    let mut model: Vec<[u8; 8]> = Vec::new();
    for _ in 0..1_000 {
        if rng.below(3) == 0 && !model.is_empty() {
            assert!(filter.remove(&model.swap_remove(rng.below(model.len() as u64) as usize)));
        } else {
            let item = rng.below(200).to_le_bytes();
            filter.add(&item, UNLIMITED).unwrap();
            model.push(item);
        }
    }
    assert_chunks_copy(&filter);
    filter.compact(Compaction::Complete);
    assert_eq!(filter.items(), model.len() as u64);
    while let Some(item) = model.pop() {
        assert!(filter.count(&item) > model.iter().filter(|other| **other == item).count());
        assert!(filter.remove(&item));
    }
    assert_eq!((filter.items(), filter.sub_filter_count()), (0, 1));
}

#[test]
fn undone_additions_leave_a_cuckoo_filter_exactly_as_it_was() {
    let (mut filter, mut rng) = (cuckoo(32, 1), Rng::from_seed(test_seed()));
    for count in 1..40 {
        let before = encode(&filter);
        let mut add =
            |filter: &mut CuckooFilter| filter.add(&rng.below(1000).to_le_bytes(), UNLIMITED).unwrap();
        let additions: Vec<_> = (0..count).map(|_| add(&mut filter)).collect();
        for addition in additions.into_iter().rev() {
            filter.undo(addition);
        }
        assert_eq!(encode(&filter), before);
        add(&mut filter);
    }
}

#[test]
fn deletion_does_not_compact_a_large_cuckoo_filter() {
    let mut filter = cuckoo(1 << 20, 1);
    assert!((0..30).all(|_| filter.add(b"item", UNLIMITED).is_ok()));
    let sub_filters = filter.sub_filter_count();
    assert!((0..30).all(|_| filter.remove(b"item")));
    assert_eq!((filter.sub_filter_count(), filter.deletions()), (sub_filters, 30));
}

#[test]
fn top_k_finds_frequent_items_among_rare_ones() {
    let (mut sketch, mut rng) = (top_k(3, 50, 4, 0.9), Rng::from_seed(test_seed()));
    for _ in 0..5_000 {
        let number = if rng.below(2) == 0 { rng.below(3) } else { 3 + rng.below(100_000) };
        sketch.add(number.to_string().as_bytes(), 1);
    }
    let mut items: Vec<_> = sketch.list().iter().map(|ranked| ranked.item).collect();
    items.sort_unstable();
    assert_eq!(items, [b"0", b"1", b"2"]);
}

/// Most single additions in this test change no cell. If the next addition reused the random numbers of such
/// an addition, the cell would stop decaying. The test therefore also shows that each addition draws new
/// random numbers.
#[test]
fn large_increments_decay_a_cell_like_single_additions() {
    const OWNER_COUNT: u32 = 20;
    const OCCURRENCES: u32 = 300;
    let expected_losses = (1..=OWNER_COUNT).map(|count| 0.9f64.powi(-(count as i32))).sum::<f64>() - 1.0;
    for increment in [1, OCCURRENCES] {
        let losses = (0..200u8).map(|item| {
            let mut sketch = top_k(2, 1, 1, 0.9);
            sketch.add(b"owner", OWNER_COUNT);
            for _ in 0..OCCURRENCES / increment {
                sketch.add(&[item], increment);
            }
            OCCURRENCES - sketch.count(&[item])
        });
        let mean = f64::from(losses.sum::<u32>()) / 200.0;
        assert!((mean - expected_losses).abs() < 4.0, "{mean} instead of {expected_losses}");
    }
}

#[test]
fn t_digest_has_small_rank_errors() {
    let (mut digest, mut rng) = (TDigest::new(100, UNLIMITED).unwrap(), Rng::from_seed(test_seed()));
    let mut values: Vec<f64> = (0..10_000).map(|_| rng.next_f64().powi(2)).collect();
    digest.add(&values).unwrap();
    values.sort_by(f64::total_cmp);
    let distribution = digest.distribution().unwrap();
    for rank in [0, 10, 100, 2_500, 5_000, 9_900, 9_999] {
        let allowed = 2 + rank.min(9_999 - rank) / 5;
        let found = values.partition_point(|value| *value < distribution.value_at_rank(rank as u64));
        assert!(found.abs_diff(rank) <= allowed, "{found} instead of {rank}");
        assert!((distribution.rank(values[rank]) as usize).abs_diff(rank) <= allowed, "{rank}");
    }
    digest.add(&[2.0]).unwrap();
    assert!(digest.heap_bytes() <= 16 * digest.capacity());
    assert_eq!(digest.distribution().unwrap().quantile(1.0), 2.0);
}

#[test]
fn t_digest_queries_change_neither_centroids_nor_later_answers() {
    let mut rng = Rng::from_seed(test_seed());
    let [mut queried, mut untouched] = [(); 2].map(|()| TDigest::new(20, UNLIMITED).unwrap());
    for _ in 0..300 {
        let count = [1, 1, 3, 40][rng.below(4) as usize];
        let values = Vec::from_iter((0..count).map(|_| rng.below(60) as f64 / 7.0 - 4.0));
        let fraction = rng.next_f64();
        let answers = |digest: &TDigest| {
            let all = digest.distribution().unwrap();
            [all.quantile(fraction), all.cdf(values[0]), all.trimmed_mean(0.1, 0.8)].map(f64::to_bits)
        };
        queried.add(&values).unwrap();
        untouched.add(&values).unwrap();
        assert_eq!(answers(&queried), answers(&untouched.clone()));
    }
    assert_eq!(encode(&queried), encode(&untouched));
}

/// An old log must give the same centroids, so the arithmetic of a merge must never change.
#[test]
fn t_digest_estimates_keep_all_their_digits() {
    let mut digest = TDigest::new(30, UNLIMITED).unwrap();
    digest.add(&Vec::from_iter((0..5000).map(|n| f64::from(n * n % 1009) / 7.0))).unwrap();
    let all = digest.distribution().unwrap();
    assert_eq!(
        [all.quantile(0.5), all.cdf(20.0), all.trimmed_mean(0.1, 0.8)],
        [71.77820731340842, 0.13358567854663367, 65.30986157107328]
    );
}

#[test]
fn count_min_sum_covers_all_pages_and_rejects_overflow() {
    for width in [3, 300, 30_001] {
        let grid = Grid::new(width, 2).unwrap();
        let [mut a, mut b, mut expected] = [(); 3].map(|()| CountMinSketch::new(grid, UNLIMITED).unwrap());
        for item in (0..width).map(u64::to_le_bytes) {
            a.add(&item, 5);
            b.add(&item, 2);
            expected.add(&item, 3 * 5 - 2);
        }
        let sum = |of_b, of_a| {
            let sources = [Weighted { sketch: &b, weight: of_b }, Weighted { sketch: &a, weight: of_a }];
            CountMinSketch::sum(grid, &sources).as_ref().map(encode)
        };
        assert_eq!(sum(-1, 3), Some(encode(&expected)));
        assert_eq!([sum(-3, 1), sum(1, 1 << 30), sum(1, i64::MAX)], [None, None, None]);
    }
}

#[test]
fn t_digest_with_extreme_values_and_weights_stays_valid() {
    let mut digest = TDigest::new(1, UNLIMITED).unwrap();
    digest.add(&[f64::MIN, -1e308, 0.0, 1e308, f64::MAX]).unwrap();
    let overflow = (0..60).try_for_each(|_| digest.add_digest(&digest.clone()));
    assert_eq!(overflow, Err(Overflow));
    let loaded: TDigest = decode(encode(&digest)).unwrap();
    let distribution = loaded.distribution().unwrap();
    for fraction in [0.0, 0.1, 0.5, 0.9, 1.0] {
        assert!((0.0..=1.0).contains(&distribution.cdf(distribution.quantile(fraction))));
        assert!(distribution.quantile(fraction).is_finite());
    }
}

#[test]
fn t_digest_from_redis_keeps_its_only_observation() {
    let doubles = |numbers: &[f64]| numbers.iter().copied().map(ModuleField::Double).collect::<Vec<_>>();
    let counts = [610, 0, 1, 0].map(ModuleField::Unsigned).to_vec();
    let digest: TDigest =
        decode([doubles(&[100.0, 7.0, 7.0]), counts, doubles(&[0.0, 1.0])].concat()).unwrap();
    assert_eq!((digest.totals().observations, digest.distribution().unwrap().quantile(0.5)), (1, 7.0));
}
