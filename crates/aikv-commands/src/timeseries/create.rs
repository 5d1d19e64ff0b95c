//! TS.CREATE, TS.ALTER, and the creation of a series by its first sample.
//!
//! The defaults of a new series come from the configuration, which can differ on a replica or after a
//! restart. Each creation is therefore propagated as a TS.CREATE with all options.

use super::options::{Words, fail};
use super::{event, rules, series_of_mut};
use aikv_config::{Choice, Config};
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome, Propagate};
use aikv_db::keyspace::HashedKey;
use aikv_db::resp::OwnedArgs;
use aikv_db::value::{ValueType, module_type};
use aikv_sys::util::num::{parse_f64, parse_i64, push_f64};
use aikv_timeseries::{
    Buckets, DefaultRule, DuplicatePolicy, Encoding, Label, Labels, Rule, Series, Settings,
    parse_compaction_policy,
};

pub(super) fn create(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, series) = (ctx.key(1), parse_series(Words::new(ctx, 2), ctx.config)?);
    if ctx.ks.exists(ctx.db, key) {
        return Err(fail("key already exists"));
    }
    insert(ctx, key, series);
    ctx.ks.record_write(ctx.db, key.bytes, event("ts.create"));
    ctx.reply.ok();
    Ok(Outcome::Done)
}

pub(super) fn alter(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, words) = (ctx.key(1), Words::new(ctx, 2));
    // Invalid options take precedence over a missing key.
    let labels = parse_labels(words)?;
    parse_settings(words, default_settings(ctx.config))?;
    {
        let mut entry = ctx.ks.write(ctx.db, key);
        let series = series_of_mut(entry.as_deref_mut())?;
        series.configure(parse_settings(words, *series.settings())?);
    }
    if let Some(labels) = labels {
        ctx.ks.relabel_series(ctx.db, key, labels);
    }
    ctx.ks.record_write(ctx.db, key.bytes, event("ts.alter"));
    ctx.reply.ok();
    Ok(Outcome::Done)
}

/// Creates the series when a write such as TS.ADD finds that `key` is missing. Also creates the compaction
/// rules that `ts-compaction-policy` defines, and their destination series. The caller must record the write
/// to `key`.
///
/// # Errors
/// Fails without a change if an option is invalid.
#[cold]
pub(super) fn create_implicitly(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    words: Words<'_>,
) -> Result<(), CmdError> {
    let series = parse_series(words, ctx.config)?;
    let labels: Labels = series.labels().iter().collect();
    insert(ctx, key, series);
    for rule in parse_compaction_policy(&ctx.config.ts_compaction_policy).unwrap_or_default() {
        create_destination(ctx, key.bytes, &labels, rule);
    }
    Ok(())
}

/// Creates one rule of `ts-compaction-policy` and its destination series. As in Redis, the rule is skipped if
/// the destination key already exists or could be on a different shard than `source`.
fn create_destination(ctx: &mut Ctx<'_>, source: &[u8], labels: &Labels, rule: DefaultRule) {
    let DefaultRule { aggregator, buckets, retention_ms } = rule;
    let Buckets { duration_ms, alignment } = buckets;
    let (name, duration) = (aggregator.name().to_uppercase(), duration_ms.to_string());
    let suffix = if alignment == 0 {
        format!("_{name}_{duration}")
    } else {
        format!("_{name}_{duration}_{alignment}")
    };
    let destination = [source, suffix.as_bytes()].concat();
    let key = HashedKey::new(&destination);
    if !rules::can_link(ctx.config, source, key.bytes) || ctx.ks.exists(ctx.db, key) {
        return;
    }
    let added = [
        Label { name: b"aggregation", value: name.as_bytes() },
        Label { name: b"time_bucket", value: duration.as_bytes() },
    ];
    let settings = Settings { retention_ms, ..default_settings(ctx.config) };
    insert(ctx, key, Series::new(settings, labels.view().iter().chain(added).collect()));
    rules::link(ctx, source, Rule::new(key.bytes, aggregator, buckets));
    ctx.ks.record_silent_writes(ctx.db, key.bytes, 0);
    let alignment = alignment.to_string();
    propagate_also(
        ctx,
        &[
            b"TS.CREATERULE",
            source,
            key.bytes,
            b"AGGREGATION",
            name.as_bytes(),
            duration.as_bytes(),
            alignment.as_bytes(),
        ],
    );
}

fn insert(ctx: &mut Ctx<'_>, key: HashedKey<'_>, series: Series) {
    if ctx.is_propagating() {
        propagate_creation(ctx, key.bytes, &series);
    }
    ctx.ks.insert(ctx.db, key, ValueType::TimeSeries, module_type::payload(series), None);
}

fn propagate_creation(ctx: &mut Ctx<'_>, key: &[u8], series: &Series) {
    let Settings {
        retention_ms,
        chunk_bytes,
        encoding,
        duplicate_policy,
        ignore_time_diff_ms,
        ignore_value_diff,
    } = *series.settings();
    let (encoding, policy) =
        (encoding.name(), duplicate_policy.unwrap_or(ctx.config.ts_duplicate_policy).name());
    let mut options = format!(
        "RETENTION {retention_ms} ENCODING {encoding} CHUNK_SIZE {chunk_bytes} DUPLICATE_POLICY {policy} \
         IGNORE {ignore_time_diff_ms} "
    )
    .into_bytes();
    push_f64(&mut options, ignore_value_diff);
    let mut argv: Vec<&[u8]> = vec![b"TS.CREATE", key];
    argv.extend(options.split(|byte| *byte == b' '));
    argv.push(b"LABELS");
    argv.extend(series.labels().iter().flat_map(|label| [label.name, label.value]));
    propagate_also(ctx, &argv);
}

/// Appends a command to those that are propagated instead of the original one.
pub(super) fn propagate_also(ctx: &mut Ctx<'_>, argv: &[&[u8]]) {
    match &mut ctx.propagate {
        Propagate::As(commands) => commands.push(OwnedArgs::from_slices(argv)),
        _ => ctx.propagate_as(argv),
    }
}

// ---- Options ----

fn default_settings(config: &Config) -> Settings {
    Settings {
        retention_ms: config.ts_retention_policy,
        chunk_bytes: config.ts_chunk_size_bytes.next_multiple_of(8),
        encoding: config.ts_encoding,
        duplicate_policy: Some(config.ts_duplicate_policy),
        ignore_time_diff_ms: config.ts_ignore_max_time_diff,
        ignore_value_diff: parse_f64(config.ts_ignore_max_val_diff.as_bytes()).unwrap_or_default(),
    }
}

fn parse_series(words: Words<'_>, config: &Config) -> Result<Series, CmdError> {
    let labels = parse_labels(words)?.unwrap_or_default();
    Ok(Series::new(parse_settings(words, default_settings(config))?, labels))
}

/// Parses the words after `LABELS` as name-value pairs, and ignores an unpaired last word. If an option such
/// as `RETENTION 100` follows `LABELS`, it takes effect as an option and also becomes a label.
fn parse_labels(words: Words<'_>) -> Result<Option<Labels>, CmdError> {
    let Some(at) = words.find("LABELS") else { return Ok(None) };
    let texts: Vec<&[u8]> = words.after(at).collect();
    let is_valid = |&[name, value]: &[&'_ [u8]; 2]| {
        !name.is_empty() && !value.is_empty() && !value.iter().any(|byte| b"(),".contains(byte))
    };
    let pairs = texts.as_chunks().0;
    if !pairs.iter().all(is_valid) {
        return Err(fail("Couldn't parse LABELS"));
    }
    Ok(Some(pairs.iter().map(|&[name, value]| Label { name, value }).collect()))
}

fn parse_settings(words: Words<'_>, mut settings: Settings) -> Result<Settings, CmdError> {
    let integer = |keyword: &str| {
        let invalid = || fail(&format!("Couldn't parse {keyword}"));
        words.value(keyword, invalid)?.map(|word| parse_i64(word).ok_or_else(invalid)).transpose()
    };
    if let Some(ms) = integer("RETENTION")? {
        settings.retention_ms =
            u64::try_from(ms).map_err(|_| CmdError::new("TSDB: Couldn't parse RETENTION"))?;
    }
    if let Some(bytes) = integer("CHUNK_SIZE")? {
        let is_valid = |bytes: &u32| Settings::CHUNK_BYTES.contains(bytes) && bytes.is_multiple_of(8);
        let invalid = || fail("CHUNK_SIZE value must be a multiple of 8 in the range [48 .. 1048576]");
        settings.chunk_bytes = u32::try_from(bytes).ok().filter(is_valid).ok_or_else(invalid)?;
    }
    settings.encoding = match words.value("ENCODING", || words.wrong_arity())? {
        Some(name) => Encoding::by_name(name).ok_or_else(|| fail("unknown ENCODING parameter"))?,
        // Old clients send the name of the encoding without the `ENCODING` keyword.
        None => Encoding::NAMES
            .iter()
            .find(|(name, _)| words.has(name))
            .map_or(settings.encoding, |found| found.1),
    };
    settings.duplicate_policy = parse_policy(words, "DUPLICATE_POLICY")?.or(settings.duplicate_policy);
    if let Some(at) = words.find("IGNORE") {
        let distances = words.get(at + 1).and_then(parse_i64).zip(words.get(at + 2).and_then(parse_f64));
        let (time, value) = distances.ok_or_else(|| fail("Couldn't parse IGNORE"))?;
        if time < 0 || value < 0.0 {
            return Err(fail("IGNORE arguments cannot be negative"));
        }
        (settings.ignore_time_diff_ms, settings.ignore_value_diff) = (time as u64, value);
    }
    Ok(settings)
}

#[inline]
pub(super) fn parse_policy(words: Words<'_>, keyword: &str) -> Result<Option<DuplicatePolicy>, CmdError> {
    let name = words.value(keyword, || fail("Couldn't parse DUPLICATE_POLICY"))?;
    name.map(|name| DuplicatePolicy::by_name(name).ok_or_else(|| fail("Unknown DUPLICATE_POLICY")))
        .transpose()
}
