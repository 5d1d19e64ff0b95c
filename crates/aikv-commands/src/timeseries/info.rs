//! TS.INFO.

use super::options::Words;
use super::read::touch;
use super::{reply, rules, series_of};
use aikv_config::Choice;
use aikv_db::command::{CmdResult, Ctx, Outcome};
use aikv_db::resp::Reply;
use aikv_db::value;
use aikv_timeseries::{BlockInfo, Rule, Series};

pub(super) fn info(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, words) = (ctx.key(1), Words::new(ctx, 2));
    if words.len() > 1 {
        return Err(words.wrong_arity());
    }
    touch(ctx, key)?;
    let entry = ctx.ks.peek(ctx.db, key);
    let series = series_of(entry.as_deref())?;
    let (source, rules) = (
        rules::active_source(ctx, key.bytes, series),
        rules::active_rules(ctx, key.bytes, series).collect::<Vec<_>>(),
    );
    let (reply, settings, is_debug) = (&mut *ctx.reply, series.settings(), words.has("DEBUG"));
    reply.map(if is_debug { 16 } else { 14 });
    int_field(reply, "totalSamples", series.sample_count() as i64);
    int_field(reply, "memoryUsage", entry.as_deref().map_or(0, value::memory_bytes) as i64);
    int_field(reply, "firstTimestamp", series.first().unwrap_or_default().timestamp as i64);
    int_field(reply, "lastTimestamp", series.last().unwrap_or_default().timestamp as i64);
    int_field(reply, "retentionTime", settings.retention_ms as i64);
    int_field(reply, "chunkCount", series.block_count() as i64);
    int_field(reply, "chunkSize", i64::from(settings.chunk_bytes));
    reply.simple("chunkType");
    reply.simple(settings.encoding.name());
    reply.simple("duplicatePolicy");
    match settings.duplicate_policy {
        Some(policy) => reply.simple(policy.name()),
        None => reply.null(),
    }
    reply.simple("labels");
    reply::labels(reply, &series.labels().iter().collect::<Vec<_>>());
    reply.simple("sourceKey");
    match source {
        Some(source) => reply.bulk(source),
        None => reply.null(),
    }
    reply.simple("rules");
    reply::nested_map(reply, rules.len());
    for rule in rules {
        write_rule(reply, rule);
    }
    int_field(reply, "ignoreMaxTimeDiff", settings.ignore_time_diff_ms as i64);
    reply.simple("ignoreMaxValDiff");
    reply.double(settings.ignore_value_diff);
    if is_debug {
        reply.simple("keySelfName");
        reply.bulk(key.bytes);
        write_blocks(reply, series);
    }
    Ok(Outcome::Done)
}

fn int_field(reply: &mut Reply, name: &str, number: i64) {
    reply.simple(name);
    reply.int(number);
}

fn write_rule(reply: &mut Reply, rule: &Rule) {
    reply::list_entry(reply, rule.destination(), 3);
    reply.int(rule.buckets().duration_ms as i64);
    reply.simple(&rule.aggregator().name().to_uppercase());
    reply.int(rule.buckets().alignment as i64);
}

fn write_blocks(reply: &mut Reply, series: &Series) {
    reply.simple("Chunks");
    reply.array(series.block_count());
    for BlockInfo { span, samples, bytes } in series.describe_blocks() {
        reply.map(5);
        int_field(reply, "startTimestamp", span.map_or(-1, |span| span.from as i64));
        int_field(reply, "endTimestamp", span.map_or(-1, |span| span.to as i64));
        int_field(reply, "samples", samples as i64);
        int_field(reply, "size", bytes as i64);
        reply.simple("bytesPerSample");
        reply.double(if samples == 0 { 0.0 } else { bytes as f64 / samples as f64 });
    }
}
