//! Compares series with a model that keeps its samples in a plain map.

use crate::file::{self, FieldSink, FieldSource};
use crate::*;
use aikv_collections::shared::testing::ReadViews;
use aikv_sys::budget::{Budget, Exceeded};
use aikv_sys::util::rng::{Rng, test_seed};
use std::collections::{BTreeMap, VecDeque};

type Model = BTreeMap<u64, f64>;

const SETTINGS: Settings = Settings {
    retention_ms: 0,
    chunk_bytes: 4096,
    encoding: Encoding::Compressed,
    duplicate_policy: None,
    ignore_time_diff_ms: 0,
    ignore_value_diff: 0.0,
};

#[derive(Clone, Debug, PartialEq)]
enum Field {
    Unsigned(u64),
    Double(u64),
    String(Vec<u8>),
}

impl FieldSink for VecDeque<Field> {
    fn unsigned(&mut self, number: u64) {
        self.push_back(Field::Unsigned(number));
    }

    fn double(&mut self, number: f64) {
        self.push_back(Field::Double(number.to_bits()));
    }

    fn string(&mut self, bytes: &[u8]) {
        self.push_back(Field::String(bytes.to_vec()));
    }
}

impl FieldSource for VecDeque<Field> {
    fn unsigned(&mut self) -> Option<u64> {
        if let Field::Unsigned(number) = self.pop_front()? { Some(number) } else { None }
    }

    fn double(&mut self) -> Option<f64> {
        if let Field::Double(bits) = self.pop_front()? { Some(f64::from_bits(bits)) } else { None }
    }

    fn string(&mut self) -> Option<Vec<u8>> {
        if let Field::String(bytes) = self.pop_front()? { Some(bytes) } else { None }
    }
}

fn save(series: &Series) -> VecDeque<Field> {
    let mut fields = VecDeque::new();
    file::save(series, b"key", &mut fields);
    fields
}

fn reload(series: &Series) -> Series {
    let mut fields = save(series);
    let loaded = file::load(file::version(series), &mut fields).unwrap();
    assert!(fields.is_empty());
    loaded
}

fn run(series: &Series, query: &RangeQuery) -> Vec<Sample> {
    let mut out = Vec::new();
    query.run(series, None, &mut out, &Budget::unlimited()).unwrap();
    rows(&out, 1)
        .map(|row| Sample { timestamp: row.timestamp(), value: row.values().next().unwrap() })
        .collect()
}

fn contents(series: &Series) -> Vec<Sample> {
    run(series, &RangeQuery::new(Span::ALL))
}

fn samples_of(model: &Model) -> Vec<Sample> {
    model.iter().map(|(&timestamp, &value)| Sample { timestamp, value }).collect()
}

fn series_of(samples: impl IntoIterator<Item = Sample>) -> Series {
    let mut series = Series::new(SETTINGS, Labels::default());
    for sample in samples {
        series.add(sample, DuplicatePolicy::Block, &mut Compaction::default()).unwrap();
    }
    series
}

fn bits_of(samples: &[Sample]) -> Vec<[u64; 2]> {
    samples.iter().map(|sample| [sample.timestamp, sample.value.to_bits()]).collect()
}

#[track_caller]
fn assert_close(found: &[Sample], expected: &[Sample], context: &dyn std::fmt::Debug) {
    assert_eq!(found.len(), expected.len(), "{context:?}");
    for (a, b) in found.iter().zip(expected) {
        let is_close = (a.value - b.value).abs() < 1e-4 || (a.value.is_nan() && b.value.is_nan());
        assert!(a.timestamp == b.timestamp && is_close, "{a:?} is not {b:?} in {context:?}");
    }
}

fn decimal(rng: &mut Rng) -> f64 {
    (rng.below(2001) as f64 - 1000.0) / 100.0
}

fn random_span(rng: &mut Rng, end: u64) -> Span {
    let (from, max_len) = (rng.below(end + 1), [10, 100, end + 1][rng.below(3) as usize]);
    Span { from, to: (from + rng.below(max_len)).saturating_sub(1) }
}

#[test]
fn any_samples_survive_blocks_and_files_bit_for_bit() {
    const SPECIAL: [f64; 8] = [0.0, -0.0, f64::NAN, f64::INFINITY, f64::MIN, 5e-324, 9.3e18, -9.2e18];
    let mut rng = Rng::from_seed(test_seed());
    for round in 0..200 {
        let (max_step, mut timestamp) = (1 << rng.below(54), 0);
        let mut next = || {
            timestamp += 1 + rng.below(max_step);
            let value = match round % 5 {
                0 => decimal(&mut rng),
                1 => rng.next_u64() as i64 as f64,
                2 => f64::from_bits(rng.next_u64()),
                3 => SPECIAL[rng.below(8) as usize],
                _ => rng.below(2) as f64 / 3.0,
            };
            Sample { timestamp, value }
        };
        let mut samples: Vec<Sample> = (0..round * 3).map(|_| next()).collect();
        samples.push(Sample { timestamp: MAX_TIMESTAMP, value: 1.0 });
        let series = series_of(samples.iter().copied());
        assert_eq!(bits_of(&contents(&series)), bits_of(&samples));
        assert_eq!(bits_of(&contents(&reload(&series))), bits_of(&samples));
    }
}

#[test]
fn gauge_with_two_decimals_takes_less_than_one_and_a_half_bytes_per_sample() {
    let (mut rng, mut hundredths) = (Rng::from_seed(1), 5000);
    let series = series_of((0..20_000).map(|second| {
        hundredths += rng.below(101) as i64 - 50;
        Sample { timestamp: second * 1000, value: hundredths as f64 / 100.0 }
    }));
    assert!(series.memory_bytes() < 30_000, "{}", series.memory_bytes());
}

#[test]
fn writes_and_retention_match_the_model_and_a_reloaded_copy() {
    let mut rng = Rng::from_seed(test_seed());
    for encoding in [Encoding::Compressed, Encoding::Uncompressed] {
        let (mut series, mut model) =
            (Series::new(Settings { encoding, ..SETTINGS }, Labels::default()), Model::new());
        let (mut copy, mut views) = (series.clone(), ReadViews::new(save));
        for step in 0..5000 {
            views.step(&mut series, 100);
            let (newest, retention_ms) =
                (model.keys().last().copied().unwrap_or(0), series.settings().retention_ms);
            let (kind, span) = (rng.below(400), random_span(&mut rng, newest + 20));
            let timestamp = if kind < 100 { span.from } else { newest + 1 + rng.below(5) };
            let (sample, both) = (Sample { timestamp, value: decimal(&mut rng) }, [&mut series, &mut copy]);
            if kind == 0 {
                let retention_ms = rng.below(3) * 1500;
                for series in both {
                    series.configure(Settings { retention_ms, ..SETTINGS });
                }
            } else if kind < 4 {
                let count = model.extract_if(.., |timestamp, _| span.contains(*timestamp)).count();
                assert_eq!(both.map(|series| series.delete(span, &mut Compaction::default())), [count; 2]);
            } else {
                let results =
                    both.map(|series| series.add(sample, DuplicatePolicy::Sum, &mut Compaction::default()));
                let is_too_old = retention_ms > 0 && timestamp + retention_ms < newest;
                assert_eq!(results, [if is_too_old { Err(AddError::TooOld) } else { Ok(Added::Stored) }; 2]);
                model.entry(timestamp).and_modify(|old| *old += sample.value).or_insert(sample.value);
            }
            if let (Some(newest), retention_ms @ 1..) = (model.keys().last(), series.settings().retention_ms)
            {
                model = model.split_off(&newest.saturating_sub(retention_ms));
            }
            if step % 200 == 0 {
                assert_eq!(contents(&series), samples_of(&model));
                assert_eq!(series.sample_count(), model.len());
                assert_eq!(save(&series), save(&copy));
                copy = reload(&copy);
            }
        }
    }
}

#[test]
fn retention_frees_old_blocks() {
    let mut series = Series::new(Settings { retention_ms: 500, ..SETTINGS }, Labels::default());
    for timestamp in 0..10_000 {
        series.apply(Change::Put(Sample { timestamp, value: 1.0 }));
    }
    assert_eq!(series.sample_count(), 501);
    assert!(series.block_count() <= 5);
}

/// Integrates the line through `numbers` in steps of one millisecond.
fn model_twa(numbers: &[Sample], from: u64, end: u64) -> f64 {
    let at = |time: u64| match numbers.binary_search_by_key(&time, |sample| sample.timestamp) {
        Ok(index) => numbers[index].value,
        Err(index) => aggregate::interpolate(numbers[index - 1], numbers[index], time).value,
    };
    let (Some(first), Some(last)) = (numbers.first(), numbers.last()) else { return f64::NAN };
    let (from, end) = (from.max(first.timestamp), end.min(last.timestamp));
    match from.cmp(&end) {
        std::cmp::Ordering::Less => {
            (from..end).map(|t| at(t) + at(t + 1)).sum::<f64>() / (2 * (end - from)) as f64
        }
        std::cmp::Ordering::Equal => at(from),
        std::cmp::Ordering::Greater => f64::NAN,
    }
}

fn model_value(aggregator: Aggregator, values: &[f64]) -> f64 {
    let (count, sum) = (values.len() as f64, values.iter().sum::<f64>());
    let deviations: f64 = values.iter().map(|value| (value - sum / count).powi(2)).sum();
    let [min, max] = [f64::min, f64::max].map(|pick| values.iter().copied().fold(f64::NAN, pick));
    match aggregator.name() {
        "sum" => sum,
        "count" | "countnan" | "countall" => count,
        _ if values.is_empty() => f64::NAN,
        "min" => min,
        "max" => max,
        "range" => max - min,
        "avg" => sum / count,
        "first" => values[0],
        "last" => values[values.len() - 1],
        "var.p" => deviations / count,
        "std.p" => (deviations / count).sqrt(),
        "var.s" => deviations / (count - 1.0).max(1.0),
        _ => (deviations / (count - 1.0).max(1.0)).sqrt(),
    }
}

/// Returns one row for each bucket with samples, oldest first.
fn model_buckets(samples: &[Sample], span: Span, aggregator: Aggregator, buckets: Buckets) -> Vec<Sample> {
    let is_accepted = |sample: &Sample| {
        aggregator == Aggregator::CountAll || sample.value.is_nan() == (aggregator == Aggregator::CountNan)
    };
    let accepted: Vec<Sample> = samples.iter().copied().filter(is_accepted).collect();
    let inside: Vec<Sample> =
        accepted.iter().copied().filter(|sample| span.contains(sample.timestamp)).collect();
    let duration = buckets.duration_ms as i64;
    let start_of = |sample: &Sample| {
        sample.timestamp as i64 - (sample.timestamp as i64 - buckets.alignment as i64).rem_euclid(duration)
    };
    let to_row = |group: &[Sample]| {
        let (timestamp, end) = (start_of(&group[0]).max(0) as u64, (start_of(&group[0]) + duration) as u64);
        let value = match aggregator {
            Aggregator::Twa => model_twa(&accepted, timestamp.max(span.from), end.min(span.to)),
            _ => model_value(aggregator, &group.iter().map(|sample| sample.value).collect::<Vec<_>>()),
        };
        Sample { timestamp, value }
    };
    inside.chunk_by(|a, b| start_of(a) == start_of(b)).map(to_row).collect()
}

fn aggregation(aggregator: Aggregator, buckets: Buckets, reports_empty: bool) -> Option<Aggregation> {
    Some(Aggregation {
        aggregators: vec![aggregator],
        buckets,
        timestamp: BucketTimestamp::Start,
        reports_empty,
    })
}

#[test]
fn aggregations_match_the_model_in_both_directions() {
    let mut rng = Rng::from_seed(test_seed());
    let mut random_sample = |n: u64| {
        let value = if n > 1000 && rng.below(20) == 0 { f64::NAN } else { decimal(&mut rng) };
        Sample { timestamp: n * 3 + rng.below(3), value }
    };
    let samples: Vec<Sample> = (5..1500).map(&mut random_sample).collect();
    let series = series_of(samples.iter().copied());
    for round in 0..600 {
        let (aggregator, mut query) =
            (Aggregator::NAMES[round % 15].1, RangeQuery::new(random_span(&mut rng, 4600)));
        let buckets =
            Buckets { duration_ms: [1, 7, 100, 2000][rng.below(4) as usize], alignment: rng.below(5000) };
        query.aggregation = aggregation(aggregator, buckets, false);
        query.filter.values = (rng.below(4) == 0).then_some(9.0..=9.9);
        query.filter.timestamps = (rng.below(9) == 0).then(|| (0..100).map(|n| n * n).collect());
        query.max_rows = [3, usize::MAX][rng.below(2) as usize];
        let passing: Vec<Sample> =
            samples.iter().copied().filter(|sample| query.filter.accepts(sample)).collect();
        let mut expected = model_buckets(&passing, query.span, aggregator, buckets);
        if rng.below(2) == 0 {
            query.direction = Direction::Backward;
            expected.reverse();
        }
        expected.truncate(query.max_rows);
        assert_close(&run(&series, &query), &expected, &query);
        (query.aggregation, query.max_rows) = (aggregation(aggregator, buckets, true), usize::MAX);
        let mut rows = run(&series, &query);
        rows.retain(|row| expected.iter().any(|other| other.timestamp == row.timestamp));
        assert_close(&rows, &expected, &query);
    }
}

#[test]
fn empty_buckets_are_reported_only_between_samples() {
    let series = series_of([(15, 1.0), (45, 4.0)].map(|(timestamp, value)| Sample { timestamp, value }));
    let values = |aggregator, from, to| {
        let aggregation = aggregation(aggregator, Buckets { duration_ms: 10, alignment: 0 }, true);
        let rows = run(&series, &RangeQuery { aggregation, ..RangeQuery::new(Span { from, to }) });
        rows.iter().map(|row| format!("{}:{}", row.timestamp, row.value)).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(values(Aggregator::Sum, 0, 99), "10:1 20:0 30:0 40:4");
    assert_eq!(values(Aggregator::Max, 25, 99), "20:NaN 30:NaN 40:4");
    assert_eq!(values(Aggregator::Last, 20, 39), "20:1 30:1");
    assert_eq!(values(Aggregator::Twa, 20, 38), "20:2 30:2.9");
    assert_eq!(values(Aggregator::Sum, 46, 99), "");
}

#[test]
fn caller_can_end_every_kind_of_query_early() {
    let series = series_of((0..5000).map(|timestamp| Sample { timestamp, value: 0.0 }));
    let buckets = Buckets { duration_ms: 1, alignment: 0 };
    for aggregation in
        [None, aggregation(Aggregator::Min, buckets, false), aggregation(Aggregator::Min, buckets, true)]
    {
        let (query, mut out) = (RangeQuery { aggregation, ..RangeQuery::new(Span::ALL) }, Vec::new());
        assert_eq!(query.run(&series, None, &mut out, &Budget::with_steps(1000)), Err(Exceeded::Work));
        assert!(rows(&out, 1).len() <= 1024);
    }
}

#[test]
fn average_of_huge_values_does_not_overflow() {
    let series = series_of((0..600).map(|timestamp| Sample { timestamp, value: 1e308 }));
    let aggregation = aggregation(Aggregator::Avg, Buckets { duration_ms: 1000, alignment: 0 }, false);
    let average = run(&series, &RangeQuery { aggregation, ..RangeQuery::new(Span::ALL) })[0].value;
    assert!((average / 1e308 - 1.0).abs() < 1e-9);
}

#[test]
fn destination_and_open_bucket_equal_the_aggregated_source() {
    let mut rng = Rng::from_seed(test_seed());
    for (_, aggregator) in Aggregator::NAMES {
        let buckets = Buckets { duration_ms: 1 + rng.below(40), alignment: rng.below(50) };
        let (mut source, mut destination) = (series_of([]), series_of([]));
        source.add_rule(Rule::new(b"to", aggregator, buckets));
        for _ in 0..500 {
            let (newest, mut compaction) =
                (source.last().map_or(0, |last| last.timestamp), Compaction::default());
            // As in Redis, an out-of-order change does not update the time-weighted averages of the adjacent
            // buckets. The result would then differ from the model, so the test makes no out-of-order changes
            // for `Twa`.
            let kind = if aggregator == Aggregator::Twa { 9 } else { rng.below(20) };
            let timestamp = if kind < 4 { rng.below(newest + 1) } else { newest + 1 + rng.below(20) };
            let value = if aggregator.is_count() && kind > 15 { f64::NAN } else { decimal(&mut rng) };
            if kind == 0 {
                source.delete(random_span(&mut rng, newest + 5), &mut compaction);
            } else {
                let _ = source.add(Sample { timestamp, value }, DuplicatePolicy::Max, &mut compaction);
            }
            for update in &compaction.updates {
                destination.apply(update.change);
            }
            source = reload(&source);
            let found = [contents(&destination), source.rules()[0].latest().into_iter().collect()].concat();
            if kind == 0 || rng.below(20) == 0 {
                assert_close(
                    &found,
                    &model_buckets(&contents(&source), Span::ALL, aggregator, buckets),
                    &aggregator,
                );
            }
        }
    }
}

#[test]
fn reopening_a_bucket_keeps_the_later_samples_of_the_destination() {
    let sample = |timestamp| Sample { timestamp, value: 1.0 };
    let (mut source, mut destination) = (series_of([sample(5)]), series_of([0, 1000, 2000].map(sample)));
    let mut compaction = Compaction::default();
    source.add_rule(Rule::new(b"to", Aggregator::Sum, Buckets { duration_ms: 1000, alignment: 0 }));
    source.add(sample(5000), DuplicatePolicy::Block, &mut compaction).unwrap();
    source.delete(Span { from: 5000, to: 5000 }, &mut compaction);
    for update in &compaction.updates {
        destination.apply(update.change);
    }
    assert_eq!(contents(&destination), [1000, 2000].map(sample));
    assert_eq!(source.rules()[0].latest(), Some(sample(0)));
}

#[test]
fn open_bucket_with_only_nan_reloads_to_the_same_fields() {
    for (_, aggregator) in Aggregator::NAMES {
        let mut series = series_of([]);
        series.add_rule(Rule::new(b"to", aggregator, Buckets { duration_ms: 10, alignment: 0 }));
        let sample = Sample { timestamp: 791, value: f64::NAN };
        series.add(sample, DuplicatePolicy::Block, &mut Compaction::default()).unwrap();
        assert_eq!(save(&reload(&series)), save(&series), "{aggregator:?}");
    }
}

#[test]
fn damaged_fields_are_rejected_or_load_as_a_usable_series() {
    let mut rng = Rng::from_seed(test_seed());
    let mut series = series_of([]);
    for (_, aggregator) in Aggregator::NAMES {
        series.add_rule(Rule::new(b"to", aggregator, Buckets { duration_ms: 10, alignment: 3 }));
    }
    let add = |series: &mut Series, timestamp| {
        let _ = series.add(
            Sample { timestamp, value: 0.1 * timestamp as f64 },
            DuplicatePolicy::Sum,
            &mut Compaction::default(),
        );
    };
    for timestamp in 0..50 {
        add(&mut series, timestamp * timestamp);
    }
    for _ in 0..1000 {
        let mut fields = save(&series);
        let at =
            fields.len() - 1 - rng.below(fields.len() as u64) as usize % [12, 1000][rng.below(2) as usize];
        match &mut fields[at] {
            Field::String(bytes) => {
                for byte in bytes.iter_mut().step_by(1 + rng.below(99) as usize) {
                    *byte ^= rng.below(256) as u8;
                }
            }
            Field::Unsigned(n) | Field::Double(n) => {
                *n = [0, MAX_TIMESTAMP, u64::MAX, *n ^ 1 << rng.below(64)][rng.below(4) as usize]
            }
        }
        let Some(mut loaded) = file::load(file::version(&series), &mut fields) else { continue };
        for timestamp in [2402, 7, MAX_TIMESTAMP] {
            add(&mut loaded, timestamp);
        }
        loaded.delete(Span { from: 100, to: MAX_TIMESTAMP }, &mut Compaction::default());
        assert_eq!(save(&reload(&loaded)), save(&loaded));
    }
}

#[test]
fn index_returns_every_matching_series_and_forgets_removed_ones() {
    let text = |key: u64| [format!("{}", key % 2), format!("{}", key % 50), "x".repeat(300)];
    let labels = |key: u64| -> Labels {
        let names: [&[u8]; 3] = [b"half", b"part", b"long"];
        names
            .into_iter()
            .zip(&text(key))
            .map(|(name, value)| Label { name, value: value.as_bytes() })
            .collect()
    };
    let mut index = LabelIndex::default();
    for key in 0..1000 {
        index.insert(key, labels(key).view());
    }
    assert_eq!(labels(0).view().get(b"long"), Some(&[b'x'; 300][..]));
    let cases = [
        ("half=1 part=(3,4,3)", 40, 20),
        ("half=0 part!=2", 500, 480),
        ("part=7 long=", 20, 0),
        ("part=7 long!=", 20, 20),
        ("half=1 part=()", 0, 0),
    ];
    for (expressions, candidates, matches) in cases {
        let filter = LabelFilter::parse(expressions.split(' ').map(str::as_bytes)).unwrap();
        let found = index.candidates(&filter);
        assert_eq!(found.len(), candidates, "{expressions}");
        assert_eq!(
            found.iter().filter(|key| filter.matches(labels(**key).view())).count(),
            matches,
            "{expressions}"
        );
    }
    // Simulate a hash collision: add another series with the same key hash and labels as series 0.
    index.insert(0, labels(0).view());
    for key in 0..1000 {
        index.remove(key, labels(key).view());
    }
    assert_eq!(index.candidates(&LabelFilter::default()), [0]);
}

#[test]
fn compaction_policy_needs_units() {
    let buckets = Buckets { duration_ms: 60_000, alignment: 5 };
    let rule = DefaultRule { aggregator: Aggregator::Max, buckets, retention_ms: 0 };
    assert_eq!(parse_compaction_policy("max:1M:0:5m;MAX:60s:0d:5m"), Some(vec![rule; 2]));
    for invalid in
        ["max:1:1d", "max:0s:1d", "max:1s", "top:1s:1d", "max:1s:1d:0:0", "max:1s:999999999999999d"]
    {
        assert_eq!(parse_compaction_policy(invalid), None, "{invalid}");
    }
}
