//! CLUSTER SLOT-STATS: key count, CPU time and network traffic for each slot of this node's shard.

use super::info::parse_slot;
use super::sharded_state;
use crate::server::ServerCtx;
use aikv_config::SlotStats;
use aikv_db::command::Outcome;
use aikv_db::command::args::{ArgCursor, int_in, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::resp::Args;
use aikv_db::stats::slots::SlotUsage;
use aikv_sys::util::hash_slot::SLOTS;

const NO_METRIC: CmdError = CmdError::new("ERR Unrecognized sort metric for ORDERBY.");
const BAD_LIMIT: CmdError =
    CmdError::new("ERR Limit has to lie in between 1 and 16384 (maximum number of slots).");
const DUPLICATE_FILTER: CmdError = CmdError::new("ERR Multiple filters of the same type are disallowed.");

/// The statistics of one slot.
struct SlotRow {
    slot: u16,
    key_count: u64,
    usage: SlotUsage,
}

/// A column of the reply.
struct Metric {
    name: &'static str,
    /// The value of `cluster-slot-stats-enabled` that the metric needs.
    requires: SlotStats,
    value: fn(&SlotRow) -> u64,
}

const METRICS: &[Metric] = &[
    Metric { name: "key-count", requires: SlotStats::NONE, value: |row| row.key_count },
    Metric { name: "cpu-usec", requires: SlotStats::CPU, value: |row| row.usage.ns / 1000 },
    Metric { name: "network-bytes-in", requires: SlotStats::NETWORK, value: |row| row.usage.bytes_in },
    Metric { name: "network-bytes-out", requires: SlotStats::NETWORK, value: |row| row.usage.bytes_out },
];

pub(super) fn slot_stats(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let args = ctx.args;
    sharded_state(ctx)?;
    let enabled = ctx.server.config.cluster_slot_stats_enabled;
    let metrics: Vec<&Metric> = METRICS.iter().filter(|metric| enabled.contains(metric.requires)).collect();
    let rows = match args.len() {
        5 if is_keyword(args.get(2), "slotsrange") => {
            let (first, last) = (parse_slot(args.get(3))?, parse_slot(args.get(4))?);
            if first > last {
                let text = format!("ERR Start slot number {first} is greater than end slot number {last}");
                return Err(CmdError::text(text));
            }
            collect_rows(ctx, first, last)
        }
        _ if is_keyword(args.get(2), "orderby") => {
            let order = OrderBy::parse(args, &metrics)?;
            let mut rows = collect_rows(ctx, 0, SLOTS - 1);
            // The sort is stable, so ties stay in slot order.
            rows.sort_by_key(|row| if order.ascending { (order.metric)(row) } else { !(order.metric)(row) });
            rows.truncate(order.limit);
            rows
        }
        _ => return Err(error::wrong_subcommand(&args)),
    };
    let reply = &mut ctx.client.reply;
    reply.array(rows.len());
    for row in &rows {
        reply.array(2);
        reply.int(i64::from(row.slot));
        reply.map(metrics.len());
        for Metric { name, value, .. } in &metrics {
            reply.bulk_str(name);
            reply.int(value(row) as i64);
        }
    }
    Ok(Outcome::Done)
}

/// Returns the statistics of this shard's slots in `first..=last`.
fn collect_rows(ctx: &ServerCtx<'_>, first: u16, last: u16) -> Vec<SlotRow> {
    let Some(cluster) = ctx.server.cluster.node() else { return Vec::new() };
    let (db, usage) = (ctx.server.keyspace.db(0), &ctx.server.stats.slots);
    let owned = (first..=last).filter(|slot| cluster.owns_slot(*slot));
    owned.map(|slot| SlotRow { slot, key_count: db.slot_len(slot) as u64, usage: usage.get(slot) }).collect()
}

/// `ORDERBY metric [LIMIT limit] [ASC | DESC]`.
struct OrderBy {
    metric: fn(&SlotRow) -> u64,
    limit: usize,
    ascending: bool,
}

impl OrderBy {
    fn parse(args: Args<'_>, metrics: &[&Metric]) -> Result<OrderBy, CmdError> {
        let metric =
            metrics.iter().find(|metric| is_keyword(args.get(3), metric.name)).ok_or(NO_METRIC)?.value;
        let (mut limit, mut ascending) = (None, None);
        let mut cursor = ArgCursor::new(args, 4);
        while !cursor.is_done() {
            let is_duplicate = if cursor.remaining() > 1 && cursor.take_keyword("limit") {
                let value = int_in(cursor.take()?, 1, i64::from(SLOTS), BAD_LIMIT).map_err(|_| BAD_LIMIT)?;
                limit.replace(value as usize).is_some()
            } else if cursor.take_keyword("asc") {
                ascending.replace(true).is_some()
            } else if cursor.take_keyword("desc") {
                ascending.replace(false).is_some()
            } else {
                return Err(error::SYNTAX);
            };
            if is_duplicate {
                return Err(DUPLICATE_FILTER);
            }
        }
        let (limit, ascending) = (limit.unwrap_or(usize::from(SLOTS)), ascending.unwrap_or(false));
        Ok(OrderBy { metric, limit, ascending })
    }
}
