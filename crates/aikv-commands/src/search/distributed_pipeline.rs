//! FT.AGGREGATE and FT.HYBRID in a sharded cluster. Each shard sends one row per match. The node that
//! received the command runs the pipeline on these rows and keeps the cursor.

use super::aggregate::AggregateCall;
use super::hybrid::{Candidates, HybridCall};
use super::merge::merge_rows;
use super::pipeline::LocalQuery;
use super::start_with_timeout;
use aikv_db::command::cluster_scope::Distributed;
use aikv_db::command::task::{Progress, Task};
use aikv_db::command::{CmdError, CmdResult, Ctx};
use aikv_search::aggregate::{Value, decode_row, encode_rows};
use bytes::Bytes;

pub(super) const AGGREGATE: Distributed = Distributed::new(aggregate_part, merge_aggregate);
pub(super) const HYBRID: Distributed = Distributed::new(hybrid_part, merge_hybrid);

fn aggregate_part(ctx: &mut Ctx<'_>) -> CmdResult {
    let call = AggregateCall::parse(ctx)?;
    let request = call.engine_request(ctx);
    let query = LocalQuery::new(call.id, request, call.request.options.json_format(ctx.config));
    let timeout_ms = call.request.timeout_ms(ctx.config);
    start_with_timeout(ctx, call.id, AggregatePart { call, query, encoded: Vec::new() }, timeout_ms)
}

struct AggregatePart {
    call: AggregateCall,
    query: LocalQuery,
    encoded: Vec<u8>,
}

impl Task for AggregatePart {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if self.query.step(ctx)? == Progress::Pending {
            return Ok(Progress::Pending);
        }
        let progress = self.query.read_rows(ctx, &self.call.plan, |mut hit| {
            // With KNN, each row ends with its distance.
            hit.row.extend(self.call.query.knn.as_ref().map(|_| hit.distance.map(Value::Number)));
            self.encoded.extend(encode_rows(&[hit.row]));
        })?;
        if progress == Progress::Done {
            ctx.reply.raw(&self.encoded);
        }
        Ok(progress)
    }
}

fn merge_aggregate(ctx: &mut Ctx<'_>, parts: &[Bytes]) -> CmdResult {
    let call = AggregateCall::parse(ctx)?;
    merge_rows(parts.to_vec(), decode_row, move |ctx, mut rows| {
        // Each shard has sent its own k nearest documents. Keep only the k nearest overall.
        if let Some(knn) = &call.query.knn {
            rows.sort_by(|left, right| left.last().cmp(&right.last()));
            rows.truncate(knn.k);
            for row in &mut rows {
                row.pop();
            }
        }
        call.start(ctx, Some(rows.into()))
    })
}

fn hybrid_part(ctx: &mut Ctx<'_>) -> CmdResult {
    let call = HybridCall::parse(ctx)?;
    let queries = call.local_queries(ctx)?;
    let timeout_ms = call.request.timeout_ms(ctx.config);
    start_with_timeout(
        ctx,
        call.id,
        HybridPart { call, candidates: Candidates::new(queries, Vec::new()) },
        timeout_ms,
    )
}

struct HybridPart {
    call: HybridCall,
    candidates: Candidates,
}

impl Task for HybridPart {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        let progress = self.candidates.step(ctx, &self.call)?;
        if progress == Progress::Done {
            ctx.reply.raw(&encode_rows(&self.candidates.take_rows()));
        }
        Ok(progress)
    }
}

fn merge_hybrid(ctx: &mut Ctx<'_>, parts: &[Bytes]) -> CmdResult {
    let call = HybridCall::parse(ctx)?;
    merge_rows(parts.to_vec(), decode_row, move |ctx, rows| {
        call.start(ctx, Candidates::new(Vec::new(), rows))
    })
}
