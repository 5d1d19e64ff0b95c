//! The replies of the queries that select series by label.

use super::Record;
use super::request::{Grouping, Output, Ranges, Request, ShownLabels};
use crate::timeseries::reply::{self, list_entry, nested_map};
use aikv_db::command::{CmdError, Ctx};
use aikv_db::resp::{Proto, Reply};
use aikv_timeseries::{Label, RangeQuery, reduce, rows};
use std::collections::{BTreeMap, BTreeSet};

const NOT_READABLE: CmdError = CmdError::new(
    "NOPERM TSDB: current user doesn't have read permission to one or more keys that match the specified \
     filter",
);

/// Writes the reply from records that are sorted by key.
///
/// # Errors
/// A query that returns samples fails if a matching series is not readable by the user. Other queries omit
/// such a series instead of failing.
pub(super) fn write(
    ctx: &mut Ctx<'_>,
    request: &Request,
    mut records: Vec<Record<'_>>,
) -> Result<(), CmdError> {
    if let Some(is_readable) = ctx.readable_keys {
        let matches = records.len();
        records.retain(|record| is_readable(record.key));
        if records.len() < matches && matches!(request.output, Output::NewestSamples | Output::Ranges(_)) {
            return Err(NOT_READABLE);
        }
    }
    for record in &records {
        ctx.budget.allow_pass(record.key.len() + record.labels.as_bytes().len());
        ctx.budget.charge(label_steps(request, record))?;
    }
    let (reply, labels) = (&mut *ctx.reply, records.iter().flat_map(|record| record.labels.iter()));
    match &request.output {
        Output::Keys => write_set(reply, records.iter().map(|record| record.key)),
        Output::LabelNames => write_distinct(reply, labels.map(|label| label.name)),
        Output::LabelValues(name) => {
            write_distinct(reply, labels.filter(|label| label.name == name).map(|label| label.value))
        }
        Output::NewestSamples => write_newest_samples(reply, &request.labels, &records),
        Output::Ranges(ranges) => match &ranges.grouping {
            Some(grouping) => write_groups(reply, &request.labels, &ranges.query, grouping, &records),
            None => write_ranges(reply, &request.labels, ranges, &records),
        },
    }
    Ok(())
}

/// Returns the work of writing the selected labels of one series.
fn label_steps(request: &Request, record: &Record<'_>) -> usize {
    match &request.labels {
        ShownLabels::Selected(names) => names.len() * (2 + record.labels.iter().count() / 2),
        _ => 0,
    }
}

fn write_set<'a>(reply: &mut Reply, members: impl ExactSizeIterator<Item = &'a [u8]>) {
    reply.set(members.len());
    for member in members {
        reply.bulk(member);
    }
}

fn write_distinct<'a>(reply: &mut Reply, members: impl Iterator<Item = &'a [u8]>) {
    write_set(reply, members.collect::<BTreeSet<_>>().into_iter());
}

fn write_labels<'a>(reply: &mut Reply, shown: &ShownLabels, labels: impl Iterator<Item = Label<'a>>) {
    let labels: Vec<Label<'_>> = labels.collect();
    let ShownLabels::Selected(names) = shown else { return reply::labels(reply, &labels) };
    nested_map(reply, names.len());
    for name in names {
        match labels.iter().find(|label| label.name.eq_ignore_ascii_case(name)) {
            Some(label) => reply::label(reply, label.name, Some(label.value)),
            None => reply::label(reply, name, None),
        }
    }
}

fn write_newest_samples(reply: &mut Reply, shown: &ShownLabels, records: &[Record<'_>]) {
    nested_map(reply, records.len());
    for record in records {
        list_entry(reply, record.key, 2);
        write_labels(reply, shown, record.labels.iter());
        match rows(record.rows, 1).next() {
            Some(row) => reply::row(reply, row),
            None => reply.array(0),
        }
    }
}

/// Writes a map with one entry. RESP3 replies have such maps between the labels and the samples.
fn write_metadata(reply: &mut Reply, name: &str, items: &[&[u8]]) {
    reply.map(1);
    reply.bulk_str(name);
    reply.array(items.len());
    for item in items {
        reply.bulk(item);
    }
}

fn write_ranges(reply: &mut Reply, shown: &ShownLabels, ranges: &Ranges, records: &[Record<'_>]) {
    let aggregators = ranges.query.aggregation.iter().flat_map(|aggregation| &aggregation.aggregators);
    let names: Vec<&[u8]> = aggregators.map(|aggregator| aggregator.name().as_bytes()).collect();
    let records = records.iter().filter(|record| !(ranges.excludes_empty && record.rows.is_empty()));
    let has_metadata = reply.proto == Proto::Resp3;
    nested_map(reply, records.clone().count());
    for record in records {
        list_entry(reply, record.key, if has_metadata { 3 } else { 2 });
        write_labels(reply, shown, record.labels.iter());
        if has_metadata {
            write_metadata(reply, "aggregators", &names);
        }
        reply::result(reply, record.rows, ranges.query.width());
    }
}

/// Writes the reply for GROUPBY. A series without the GROUPBY label is omitted.
fn write_groups(
    reply: &mut Reply,
    shown: &ShownLabels,
    query: &RangeQuery,
    grouping: &Grouping,
    records: &[Record<'_>],
) {
    let mut groups: BTreeMap<&[u8], Vec<&Record<'_>>> = BTreeMap::new();
    for record in records {
        if let Some(value) = record.labels.get(&grouping.label) {
            groups.entry(value).or_default().push(record);
        }
    }
    let (name, reducer) = (&grouping.label[..], grouping.reducer.name().as_bytes());
    let has_metadata = reply.proto == Proto::Resp3;
    nested_map(reply, groups.len());
    for (value, members) in groups {
        let keys: Vec<&[u8]> = members.iter().map(|record| record.key).collect();
        let sources = keys.join(&b',');
        let labels = [
            Label { name, value },
            Label { name: b"__reducer__", value: reducer },
            Label { name: b"__source__", value: &sources },
        ];
        let repeats_metadata = has_metadata && matches!(shown, ShownLabels::All);
        list_entry(reply, &[name, value].join(&b'='), if has_metadata { 4 } else { 2 });
        write_labels(reply, shown, labels.into_iter().take(if repeats_metadata { 1 } else { labels.len() }));
        if has_metadata {
            write_metadata(reply, "reducers", &[reducer]);
            write_metadata(reply, "sources", &keys);
        }
        reply::result(reply, &reduce(query, grouping.reducer, members.iter().map(|record| record.rows)), 1);
    }
}
