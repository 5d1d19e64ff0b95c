//! The queries that select series by label: TS.MGET, TS.MRANGE, TS.MREVRANGE, TS.QUERYINDEX and
//! TS.QUERYLABELS.
//!
//! Each query has two phases. A [`Scan`] writes one [`Record`] per matching series, in time slices. The
//! records are then sorted by key, checked against the user's key patterns and written as the reply. In a
//! sharded cluster, every shard runs the first phase, and sends its records to the coordinator. The
//! coordinator is the node that received the query, and it runs the second phase.

mod output;
mod request;

pub(super) use request::{Mget, Mrange, Mrevrange, QueryIndex, QueryLabels};

use super::rules;
use aikv_collections::dict::PREFETCH_BATCH_SIZE;
use aikv_db::budget::{BYTES_PER_STEP, Exceeded};
use aikv_db::command::cluster_scope::{ClusterScope, Distributed, INVALID_PART};
use aikv_db::command::task::{Progress, Task, continue_with};
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome};
use aikv_db::keyspace::snapshot::{KeyView, ViewScope};
use aikv_timeseries::{Labels, Row, Sample, Series};
use bytes::Bytes;
use request::{Output, Request, Syntax};

/// The work of finding one series, in the units of `Catalog::step_work`.
const WORK_PER_SERIES: usize = 16;
const LENGTH_BYTES: usize = size_of::<u64>();

/// The result of the scan for one series. Each field is encoded as its length and its bytes. Records are sent
/// between nodes, so changing this encoding changes the node protocol.
#[derive(Clone, Copy)]
struct Record<'a> {
    key: &'a [u8],
    /// Empty if the reply needs no labels.
    labels: Labels<&'a [u8]>,
    rows: &'a [u8],
}

impl<'a> Record<'a> {
    fn take(bytes: &mut &'a [u8]) -> Option<Record<'a>> {
        let mut field = || {
            let len = u64::from_le_bytes(bytes.split_off(..LENGTH_BYTES)?.try_into().ok()?);
            bytes.split_off(..len as usize)
        };
        Some(Record { key: field()?, labels: Labels::from_bytes(field()?), rows: field()? })
    }
}

/// Appends one field of a record: its length, followed by the bytes that `write` appends.
fn push_field<T>(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    let start = out.len() + LENGTH_BYTES;
    out.resize(start, 0);
    let result = write(out);
    let len = (out.len() - start) as u64;
    out[start - LENGTH_BYTES..start].copy_from_slice(&len.to_le_bytes());
    result
}

#[derive(Clone, Copy)]
enum Recipient {
    Client,
    /// The node that merges the records from all shards.
    Coordinator,
}

/// Visits the series as they were at its first step. Each series is read in one step.
struct Scan {
    request: Request,
    /// `None` before the first step.
    view: Option<KeyView>,
    records: Vec<u8>,
    recipient: Recipient,
}

impl Scan {
    fn start(request: Request, recipient: Recipient) -> CmdResult {
        continue_with(Scan { request, view: None, records: Vec::new(), recipient })
    }

    /// Takes the view, and returns it with the number of its database. The scan starts again after a flush.
    fn take_view(&mut self, ctx: &mut Ctx<'_>) -> (KeyView, usize) {
        if let Some(view) = self.view.take()
            && let Some(db) = ctx.ks.db_of_view(&view, ctx.db)
        {
            return (view, db);
        }
        self.records.clear();
        let span = match &self.request.output {
            Output::Ranges(ranges) => Some(ranges.query.dependent_span()),
            _ => None,
        };
        let unread = ctx.ks.series_candidates(ctx.db, &self.request.filter);
        let scope = ViewScope::Series { unread, span, reads_sources: self.request.includes_latest };
        (ctx.ks.open_view(ctx.db, scope, ctx.budget), ctx.db)
    }

    /// Adds a record for the series if the series matches the filter. Returns the units of work spent.
    /// `latest` is the sample of the `LATEST` option.
    fn visit(
        &mut self,
        ctx: &Ctx<'_>,
        key: &[u8],
        series: &Series,
        latest: Option<Sample>,
    ) -> Result<usize, Exceeded> {
        let (request, labels) = (&self.request, series.labels());
        let filter_work =
            request.filter.comparisons(labels) + (key.len() + labels.as_bytes().len()) / BYTES_PER_STEP;
        ctx.budget.charge(filter_work)?;
        if !request.filter.matches(labels) || ctx.key_filter.is_some_and(|is_in_scope| !is_in_scope(key)) {
            return Ok(filter_work);
        }
        let needed_labels = if request.needs_labels() { labels.as_bytes() } else { &[] };
        for bytes in [key, needed_labels] {
            push_field(&mut self.records, |out| out.extend_from_slice(bytes));
        }
        push_field(&mut self.records, |out| match &request.output {
            Output::Keys | Output::LabelNames | Output::LabelValues(_) => Ok(filter_work),
            Output::NewestSamples => {
                if let Some(sample) = latest.or(series.last()) {
                    Row::push(out, sample);
                }
                Ok(filter_work)
            }
            Output::Ranges(ranges) => {
                let start = out.len();
                ctx.budget.allow_pass(series.decoded_bytes());
                let samples_read = ranges.query.run(series, latest, out, ctx.budget)?;
                Ok(filter_work + samples_read + (out.len() - start) / BYTES_PER_STEP)
            }
        })
    }
}

impl Task for Scan {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        let (view, db) = self.take_view(ctx);
        view.status()?;
        let mut work = 0;
        while let Some(hash) = view.next_series(|unread| prefetch(ctx, db, unread)) {
            ctx.ks.visit_series(db, &view, hash, |key, series| {
                let find_latest = || rules::latest_sample_in_view(ctx, db, &view, key, series);
                let latest = self.request.includes_latest.then(find_latest).flatten();
                // The budget stores an error, and `status` returns it below.
                work += self.visit(ctx, key, series, latest).unwrap_or(0);
            });
            ctx.budget.status()?;
            work += WORK_PER_SERIES;
            if work >= ctx.search.step_work() {
                self.view = Some(view);
                return Ok(Progress::Pending);
            }
        }
        match self.recipient {
            Recipient::Client => reply_from_parts(ctx, &self.request, [&self.records[..]])?,
            Recipient::Coordinator => ctx.reply.raw(&self.records),
        }
        Ok(Progress::Done)
    }
}

/// Prefetches a batch from the end of `unread`, if one starts there.
fn prefetch(ctx: &Ctx<'_>, db: usize, unread: &[u64]) {
    if unread.len().is_multiple_of(PREFETCH_BATCH_SIZE) {
        ctx.ks.prefetch(unread.iter().rev().take(PREFETCH_BATCH_SIZE).map(|hash| (db, *hash)));
    }
}

fn reply_from_parts<'a>(
    ctx: &mut Ctx<'_>,
    request: &Request,
    parts: impl IntoIterator<Item = &'a [u8]>,
) -> Result<(), CmdError> {
    let mut records = Vec::new();
    for mut part in parts {
        while !part.is_empty() {
            records.push(Record::take(&mut part).ok_or(INVALID_PART)?);
        }
    }
    records.sort_unstable_by_key(|record| record.key);
    output::write(ctx, request, records)
}

/// Runs both phases locally. This is the handler for a server that has all keys.
pub(super) fn select<S: Syntax>(ctx: &mut Ctx<'_>) -> CmdResult {
    Scan::start(S::parse(ctx)?, Recipient::Client)
}

fn part<S: Syntax>(ctx: &mut Ctx<'_>) -> CmdResult {
    Scan::start(S::parse(ctx)?, Recipient::Coordinator)
}

fn merge<S: Syntax>(ctx: &mut Ctx<'_>, parts: &[Bytes]) -> CmdResult {
    let request = S::parse(ctx)?;
    reply_from_parts(ctx, &request, parts.iter().map(|part| &part[..]))?;
    Ok(Outcome::Done)
}

pub(super) const fn scope<S: Syntax>() -> ClusterScope {
    ClusterScope::Shards(const { &Distributed::new(part::<S>, merge::<S>) })
}
