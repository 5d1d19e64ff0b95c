//! The RDB encoding of RedisTimeSeries, `TSDB-TYPE`. The fields are, in this order:
//!
//! 1. The key, retention, chunk size, encoding, last sample, number of samples and duplicate policy.
//! 2. A flag that indicates whether the series has a source key, and then that key if there is one. From
//!    version 8, the two numbers of the `IGNORE` option follow.
//! 3. The labels, the rules and the chunks. Each list starts with its length, and each rule includes the
//!    state of its open bucket.
//!
//! Each compressed chunk includes the state of its encoder, because Redis continues to append to the last
//! chunk after loading. Redis pads chunks to the chunk size, but also accepts shorter ones.

use crate::aggregate::{Accumulator, Integral, State};
use crate::bits::{BitReader, BitWriter};
use crate::gorilla::{TimestampCodec, ValueCodec};
use crate::rule::OpenBucket;
use crate::{
    Aggregator, Buckets, DuplicatePolicy, Encoding, Label, MAX_TIMESTAMP, Row, Rule, Sample, Series,
    Settings, rows,
};

/// The oldest encoding version that can be loaded. Only this version stores an extra flag after the state of
/// a `sum`, `count` or `last` aggregator.
const OLDEST_VERSION: u16 = 6;
/// The version that added `IGNORE`. Redis Stack cannot load any later version.
const IGNORE_VERSION: u16 = 8;
/// The version that added NaN values, with Redis 8.6.
const NAN_VERSION: u16 = 9;
/// The highest encoding version that can be loaded.
pub const NEWEST_VERSION: u16 = NAN_VERSION;

const UNCOMPRESSED: u64 = 1;
const COMPRESSED: u64 = 2;
/// Saved in place of the bucket start if a rule has no open bucket.
const NO_BUCKET: u64 = u64::MAX;
const MIN_CHUNK_BYTES: usize = *Settings::CHUNK_BYTES.start() as usize;
/// The size of a compressed sample whose value has random bits. Most samples are smaller.
const COMPRESSED_SAMPLE_BYTES: usize = 8;
/// The typical size of the header fields that precede the data of a compressed chunk.
const CHUNK_HEADER_BYTES: usize = 64;

/// Receives the fields of a value.
pub trait FieldSink {
    /// Writes a field like `RedisModule_SaveUnsigned`.
    fn unsigned(&mut self, number: u64);
    /// Writes a field like `RedisModule_SaveDouble`.
    fn double(&mut self, number: f64);
    /// Writes a field like `RedisModule_SaveStringBuffer`.
    fn string(&mut self, bytes: &[u8]);
}

/// Provides the fields of a value. A method returns `None` if the next field is missing or of another type.
pub trait FieldSource {
    /// Reads a field written by [`FieldSink::unsigned`].
    fn unsigned(&mut self) -> Option<u64>;
    /// Reads a field written by [`FieldSink::double`].
    fn double(&mut self) -> Option<f64>;
    /// Reads a field written by [`FieldSink::string`].
    fn string(&mut self) -> Option<Vec<u8>>;
}

/// Returns the version that [`save`] writes. This is version 8, unless the series has NaN values or a rule
/// that needs the NaN support of version 9.
pub fn version(series: &Series) -> u16 {
    let needs_nan = |rule: &Rule| {
        matches!(rule.aggregator(), Aggregator::CountNan | Aggregator::CountAll)
            || rule.open.is_some_and(|open| open.accumulator.count == 0)
    };
    let has_nan = series.rules().iter().any(needs_nan) || series.reader().count(Aggregator::CountNan) > 0;
    if has_nan { NAN_VERSION } else { IGNORE_VERSION }
}

/// Writes a series in the format of RedisTimeSeries, which repeats the key inside the value.
pub fn save(series: &Series, key: &[u8], out: &mut dyn FieldSink) {
    let (settings, last) = (series.settings(), series.last().unwrap_or_default());
    out.string(key);
    out.unsigned(settings.retention_ms);
    out.unsigned(u64::from(settings.chunk_bytes));
    out.unsigned(if settings.encoding == Encoding::Compressed { COMPRESSED } else { UNCOMPRESSED });
    out.unsigned(last.timestamp);
    out.double(last.value);
    out.unsigned(series.sample_count() as u64);
    out.unsigned(settings.duplicate_policy.map_or(0, |policy| policy as u64 + 1));
    out.unsigned(u64::from(series.source().is_some()));
    if let Some(source) = series.source() {
        out.string(source);
    }
    out.unsigned(settings.ignore_time_diff_ms);
    out.double(settings.ignore_value_diff);
    out.unsigned(series.labels().iter().count() as u64);
    for text in series.labels().iter().flat_map(|label| [label.name, label.value]) {
        out.string(text);
    }
    out.unsigned(series.rules().len() as u64);
    if !series.rules().is_empty() {
        let version = version(series);
        for rule in series.rules() {
            save_rule(rule, version, out);
        }
    }
    save_chunks(series, out);
}

/// Returns `None` if the version is unknown or the fields are invalid.
pub fn load(version: u16, input: &mut dyn FieldSource) -> Option<Series> {
    if !(OLDEST_VERSION..=NEWEST_VERSION).contains(&version) {
        return None;
    }
    let (_key, retention_ms) = (input.string()?, load_time(input)?);
    let chunk_bytes =
        u32::try_from(input.unsigned()?).ok().filter(|bytes| *bytes > 0 && bytes.is_multiple_of(8))?;
    let encoding =
        if input.unsigned()? & UNCOMPRESSED == 0 { Encoding::Compressed } else { Encoding::Uncompressed };
    // Skip the last sample and the number of samples, because both can be derived from the chunks.
    let _ = (input.unsigned()?, input.double()?, input.unsigned()?);
    let duplicate_policy = match input.unsigned()?.checked_sub(1) {
        Some(index) => Some(DuplicatePolicy::NAMES.get(index as usize)?.1),
        None => None,
    };
    let source = if input.unsigned()? == 0 { None } else { Some(input.string()?) };
    let (ignore_time_diff_ms, ignore_value_diff) =
        if version >= IGNORE_VERSION { (load_time(input)?, input.double()?) } else { (0, 0.0) };
    let texts: Vec<Vec<u8>> =
        (0..input.unsigned()?.checked_mul(2)?).map(|_| input.string()).collect::<Option<_>>()?;
    let labels = texts.as_chunks().0.iter().map(|[name, value]| Label { name, value }).collect();
    let settings = Settings {
        retention_ms,
        chunk_bytes,
        encoding,
        duplicate_policy,
        ignore_time_diff_ms,
        ignore_value_diff,
    };
    let mut series = Series::new(settings, labels);
    series.set_source(source.as_deref());
    for _ in 0..input.unsigned()? {
        series.add_rule(load_rule(version, input)?);
    }
    for _ in 0..input.unsigned()? {
        match encoding {
            Encoding::Compressed => load_compressed_chunk(input, &mut series)?,
            Encoding::Uncompressed => load_uncompressed_chunk(input, &mut series)?,
        }
    }
    series.samples.finish_loading(encoding);
    Some(series)
}

/// Reads a timestamp or a duration.
fn load_time(input: &mut dyn FieldSource) -> Option<u64> {
    input.unsigned().filter(|time| *time <= MAX_TIMESTAMP)
}

// ---- Rules ----

fn save_rule(rule: &Rule, version: u16, out: &mut dyn FieldSink) {
    let Accumulator { count, state, .. } =
        rule.open.map_or(Accumulator::new(rule.aggregator()), |open| open.accumulator);
    let (buckets, start) = (rule.buckets(), rule.open.map(|open| open.start));
    out.string(rule.destination());
    for number in
        [buckets.duration_ms, buckets.alignment, rule.aggregator() as u64 + 1, start.unwrap_or(NO_BUCKET)]
    {
        out.unsigned(number);
    }
    if version >= NAN_VERSION {
        out.unsigned(u64::from(count > 0));
    }
    let mut emit = |doubles: &[f64], integers: &[u64]| {
        for number in doubles {
            out.double(*number);
        }
        for number in integers {
            out.unsigned(*number);
        }
    };
    match state {
        State::Count => emit(&[count as f64], &[]),
        State::Sum(value) | State::Last(value) => emit(&[value], &[]),
        State::First(value) => emit(&[value], &[u64::from(count == 0)]),
        State::Mean { total, has_overflowed } => emit(&[total, count as f64], &[u64::from(has_overflowed)]),
        State::Extremes { min, max } => emit(&[max, min], &[]),
        State::Moments { sum, squares } => emit(&[sum, squares], &[count]),
        State::Integral(Integral { area, from, to, previous }) => {
            let end = start.map_or(0, |start| buckets.containing(start).to + 1);
            let (is_first_bucket, previous) = (u64::from(previous.is_none()), previous.unwrap_or_default());
            emit(&[area], &[previous.timestamp]);
            emit(&[previous.value], &[start.unwrap_or(0), end, from, to, is_first_bucket, count, 0]);
        }
    }
}

fn load_rule(version: u16, input: &mut dyn FieldSource) -> Option<Rule> {
    let destination = input.string()?;
    let buckets =
        Buckets { duration_ms: load_time(input).filter(|ms| *ms > 0)?, alignment: load_time(input)? };
    let aggregator = Aggregator::NAMES.get(input.unsigned()?.checked_sub(1)? as usize)?.1;
    let start = input.unsigned().filter(|start| *start <= MAX_TIMESTAMP || *start == NO_BUCKET)?;
    let has_samples = version < NAN_VERSION || input.unsigned()? != 0;
    let mut accumulator = Accumulator { count: u64::from(has_samples), ..Accumulator::new(aggregator) };
    load_state(&mut accumulator, input)?;
    if version == OLDEST_VERSION && matches!(accumulator.state, State::Count | State::Sum(_) | State::Last(_))
    {
        input.unsigned()?;
    }
    let mut rule = Rule::new(&destination, aggregator, buckets);
    rule.open = (start != NO_BUCKET).then_some(OpenBucket { start, accumulator });
    Some(rule)
}

/// Reads the state of an accumulator. Only some aggregators save their sample count. For the others, `count`
/// stays unchanged.
fn load_state(Accumulator { count, state, .. }: &mut Accumulator, input: &mut dyn FieldSource) -> Option<()> {
    match state {
        State::Count => *count = input.double()? as u64,
        State::Sum(value) | State::Last(value) => *value = input.double()?,
        State::First(value) => (*value, *count) = (input.double()?, u64::from(input.unsigned()? == 0)),
        State::Mean { total, has_overflowed } => {
            (*total, *count, *has_overflowed) =
                (input.double()?, input.double()? as u64, input.unsigned()? != 0);
        }
        State::Extremes { min, max } => (*max, *min) = (input.double()?, input.double()?),
        State::Moments { sum, squares } => {
            (*sum, *squares, *count) = (input.double()?, input.double()?, input.unsigned()?);
        }
        State::Integral(integral) => {
            let (area, previous) =
                (input.double()?, Sample { timestamp: input.unsigned()?, value: input.double()? });
            let numbers: Vec<u64> = (0..7).map(|_| input.unsigned()).collect::<Option<_>>()?;
            let [start, _end, from, to, is_first_bucket, samples, _is_reversed] = numbers[..] else {
                return None;
            };
            let previous = (samples > 0 || is_first_bucket == 0).then_some(previous);
            let (from, to) = if samples > 0 { (from, to) } else { (start, start) };
            (*integral, *count) = (Integral { area, from, to, previous }, samples);
        }
    }
    Some(())
}

// ---- Chunks ----

fn sample_bytes(encoding: Encoding) -> usize {
    if encoding == Encoding::Compressed { COMPRESSED_SAMPLE_BYTES } else { size_of::<Sample>() }
}

/// Returns the number of samples in a full saved chunk. A series loaded from an old file can have a
/// `chunk_bytes` below the minimum, in which case the minimum is used.
fn samples_per_chunk(settings: &Settings) -> usize {
    (settings.chunk_bytes as usize).max(MIN_CHUNK_BYTES) / sample_bytes(settings.encoding)
}

/// Returns the approximate size of the output of [`save`], which can be far more than the memory usage.
pub fn saved_bytes(series: &Series) -> usize {
    let (settings, samples) = (series.settings(), series.sample_count());
    let headers = samples.div_ceil(samples_per_chunk(settings)) * CHUNK_HEADER_BYTES;
    series.memory_bytes() + headers + samples * sample_bytes(settings.encoding)
}

/// A chunk under construction.
struct Chunk {
    encoding: Encoding,
    first: Sample,
    len: usize,
    bits: BitWriter,
    timestamps: TimestampCodec,
    values: ValueCodec,
}

impl Chunk {
    fn new(encoding: Encoding, first: Sample) -> Chunk {
        let (timestamps, values) = (TimestampCodec::new(first.timestamp), ValueCodec::new(first.value));
        Chunk { encoding, first, len: 0, bits: BitWriter::default(), timestamps, values }
    }

    fn push(&mut self, sample: Sample) {
        if self.encoding == Encoding::Uncompressed {
            self.bits.write(sample.timestamp, 64);
            self.bits.write(sample.value.to_bits(), 64);
        } else if self.len > 0 {
            self.timestamps.write(&mut self.bits, sample.timestamp);
            self.values.write(&mut self.bits, sample.value);
        }
        self.len += 1;
    }

    fn save(&self, out: &mut dyn FieldSink) {
        let mut bytes: Vec<u8> = self.bits.words().iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.resize(bytes.len().max(MIN_CHUNK_BYTES), 0);
        let Chunk { first, timestamps, values, .. } = self;
        let (size, len) = (bytes.len() as u64, self.len as u64);
        let header: &[u64] = match self.encoding {
            Encoding::Uncompressed => &[first.timestamp, len, size],
            Encoding::Compressed => &[
                size,
                len,
                self.bits.len() as u64,
                first.value.to_bits(),
                first.timestamp,
                timestamps.previous,
                timestamps.delta as u64,
                values.previous,
                u64::from(values.leading),
                u64::from(values.trailing),
            ],
        };
        for number in header {
            out.unsigned(*number);
        }
        out.string(&bytes);
    }
}

/// Writes the number of chunks, followed by the chunks. Each chunk except the last holds a fixed number of
/// samples, so the number of chunks is known in advance and only one chunk needs to be in memory at a time.
/// The chunks can differ in their size in bytes, which Redis accepts.
fn save_chunks(series: &Series, out: &mut dyn FieldSink) {
    let (encoding, samples_per_chunk) = (series.settings().encoding, samples_per_chunk(series.settings()));
    out.unsigned(series.sample_count().div_ceil(samples_per_chunk).max(1) as u64);
    let mut chunk = Chunk::new(encoding, series.first().unwrap_or_default());
    series.reader().for_each(|sample| {
        if chunk.len == samples_per_chunk {
            chunk.save(out);
            chunk = Chunk::new(encoding, sample);
        }
        chunk.push(sample);
    });
    chunk.save(out);
}

/// Appends a loaded sample. Returns `None` if its timestamp is out of range or is not after the previous
/// sample's timestamp.
fn push_loaded(series: &mut Series, sample: Sample) -> Option<()> {
    let is_next = series.last().is_none_or(|last| last.timestamp < sample.timestamp);
    let encoding = series.settings().encoding;
    (is_next && sample.timestamp <= MAX_TIMESTAMP).then(|| series.samples.push_loaded(sample, encoding))
}

fn load_uncompressed_chunk(input: &mut dyn FieldSource, series: &mut Series) -> Option<()> {
    let (_first_timestamp, len, _size) = (input.unsigned()?, input.unsigned()?, input.unsigned()?);
    // An uncompressed chunk has the same layout as a query result, so `rows` can parse it.
    let bytes = input.string()?;
    let mut stored = rows(&bytes, 1);
    (0..len).try_for_each(|_| {
        let row: Row<'_> = stored.next()?;
        push_loaded(series, Sample { timestamp: row.timestamp(), value: row.values().next()? })
    })
}

fn load_compressed_chunk(input: &mut dyn FieldSource, series: &mut Series) -> Option<()> {
    let header: Vec<u64> = (0..10).map(|_| input.unsigned()).collect::<Option<_>>()?;
    let [_size, len, _bits, first_value, first_timestamp, ..] = header[..] else { return None };
    let words: Vec<u64> =
        input.string()?.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let mut sample = Sample { timestamp: first_timestamp, value: f64::from_bits(first_value) };
    let (mut timestamps, mut values) = (TimestampCodec::new(sample.timestamp), ValueCodec::new(sample.value));
    let mut bits = BitReader::new(&words);
    for index in 0..len {
        if index > 0 {
            sample = Sample { timestamp: timestamps.read(&mut bits), value: values.read(&mut bits)? };
        }
        if bits.position() > words.len() * 64 {
            return None;
        }
        push_loaded(series, sample)?;
    }
    Some(())
}
