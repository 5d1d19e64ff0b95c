//! VSIM, which continues as a task if it needs more than one step.

use super::{
    EF_RANGE, INVALID_EF, dimension_mismatch, input_dimension_mismatch, parse_in, parse_vector, set_of,
};
use aikv_db::budget::Budget;
use aikv_db::command::args::ArgCursor;
use aikv_db::command::task::{Progress, Task, continue_with};
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome, error};
use aikv_db::resp::{Args, Proto, Reply};
use aikv_db::value::vectorset::filter::Filter;
use aikv_db::value::vectorset::search::{Query, SearchStep, SetSearch};
use aikv_db::value::vectorset::{VectorSet, score};
use aikv_sys::util::num::parse_f64;
use aikv_vector::{Neighbor, NodeId};

const DEFAULT_COUNT: usize = 10;
const DEFAULT_EF: usize = 100;
/// Maximum number of times that concurrent writes can make a search outdated. After that, the search runs
/// without interruption, so that it always finishes.
const MAX_RESTARTS: usize = 3;
/// Each time too many results have changed, the search keeps this many times as many. That ends at the latest
/// when it keeps all elements.
const SPARE_GROWTH: usize = 16;

const SYNTAX: CmdError = CmdError::new("ERR syntax error in VSIM command");
const INVALID_COUNT: CmdError = CmdError::new("ERR invalid COUNT");
const INVALID_EPSILON: CmdError = CmdError::new("ERR invalid EPSILON");
const INVALID_FILTER_EF: CmdError = CmdError::new("ERR invalid FILTER-EF");

/// Selects the details that follow the name of each element in the reply.
#[derive(Clone, Copy, Default)]
pub(super) struct Details {
    pub(crate) with_scores: bool,
    pub(crate) with_attributes: bool,
}

pub(super) fn vsim(ctx: &mut Ctx<'_>) -> CmdResult {
    let mut task = SimilarityTask::default();
    let entry = ctx.ks.read(ctx.db, ctx.key(1));
    match task.advance(set_of(entry.as_deref())?, ctx.args, ctx.budget, ctx.search.step_work(), ctx.reply)? {
        Progress::Done => Ok(Outcome::Done),
        Progress::Pending => continue_with(task),
    }
}

#[derive(Default)]
struct SimilarityTask {
    /// `None` before the search starts or restarts.
    search: Option<SetSearch>,
    details: Details,
    restarts: usize,
    spare_results: usize,
}

impl SimilarityTask {
    fn advance(
        &mut self,
        set: Option<&VectorSet>,
        args: Args<'_>,
        budget: &Budget,
        steps: usize,
        reply: &mut Reply,
    ) -> Result<Progress, CmdError> {
        let Some(set) = set else {
            reply.array(0);
            return Ok(Progress::Done);
        };
        let search = match self.search.take() {
            Some(search) => search,
            None => self.start(set, args, budget)?,
        };
        let step = search.step(set, budget, if self.restarts < MAX_RESTARTS { steps } else { usize::MAX });
        budget.status()?;
        match step {
            SearchStep::Pending(search) => self.search = Some(search),
            SearchStep::Outdated => self.restarts += 1,
            SearchStep::Displaced => {
                self.spare_results = self.spare_results.max(DEFAULT_COUNT) * SPARE_GROWTH
            }
            SearchStep::Done(neighbors) => {
                reply_neighbors(reply, set, &neighbors, self.details);
                return Ok(Progress::Done);
            }
        }
        Ok(Progress::Pending)
    }

    /// A restart parses the arguments again, because the key may hold another set by then.
    fn start(&mut self, set: &VectorSet, args: Args<'_>, budget: &Budget) -> Result<SetSearch, CmdError> {
        let mut cursor = ArgCursor::new(args, 2);
        let (vector, origin) = parse_target(&mut cursor, set, budget)?;
        let mut query = Query {
            vector,
            origin,
            count: DEFAULT_COUNT,
            ef: Some(DEFAULT_EF),
            epsilon: None,
            filter: None,
            filter_effort: None,
        };
        self.details = parse_options(&mut cursor, &mut query, budget)?;
        Ok(SetSearch::new(set, query, self.spare_results))
    }
}

impl Task for SimilarityTask {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        let entry = ctx.ks.peek(ctx.db, ctx.key(1));
        self.advance(set_of(entry.as_deref())?, ctx.args, ctx.budget, ctx.search.step_work(), ctx.reply)
    }
}

/// Consumes the element or vector to search for. If the set has a projection (`REDUCE`), the vector may have
/// either the original dimension or the reduced one.
fn parse_target(
    cursor: &mut ArgCursor<'_>,
    set: &VectorSet,
    budget: &Budget,
) -> Result<(Vec<f32>, Option<NodeId>), CmdError> {
    if cursor.take_keyword("ELE") {
        let id = set.find(cursor.take()?).ok_or(CmdError::new("ERR element not found in set"))?;
        return Ok((set.index().vector(id), Some(id)));
    }
    let vector = parse_vector(cursor)?;
    match set.projection() {
        Some(projection) if vector.len() == projection.input_dim() => {
            Ok((projection.apply(&vector, budget)?, None))
        }
        _ if vector.len() == set.shape().dim => Ok((vector, None)),
        Some(projection) => Err(input_dimension_mismatch(vector.len(), projection.input_dim())),
        None => Err(dimension_mismatch(vector.len(), set)),
    }
}

fn parse_options(
    cursor: &mut ArgCursor<'_>,
    query: &mut Query,
    budget: &Budget,
) -> Result<Details, CmdError> {
    let mut details = Details::default();
    while let Ok(option) = cursor.take() {
        let mut value = || cursor.take().map_err(|_| SYNTAX);
        match &option.to_ascii_uppercase()[..] {
            b"WITHSCORES" => details.with_scores = true,
            b"WITHATTRIBS" => details.with_attributes = true,
            b"TRUTH" => query.ef = None,
            b"NOTHREAD" => {}
            b"COUNT" => query.count = parse_in(value()?, 1..=usize::MAX).ok_or(INVALID_COUNT)?,
            // An earlier TRUTH has set `ef` to `None`, and EF must not override that.
            b"EF" => query.ef = query.ef.and(Some(parse_in(value()?, EF_RANGE).ok_or(INVALID_EF)?)),
            b"EPSILON" => {
                query.epsilon =
                    Some(parse_f64(value()?).filter(|delta| *delta > 0.0).ok_or(INVALID_EPSILON)?);
            }
            b"FILTER" => query.filter = Some(parse_filter(value()?, budget)?),
            b"FILTER-EF" => {
                query.filter_effort = Some(parse_in(value()?, 1..=usize::MAX).ok_or(INVALID_FILTER_EF)?);
            }
            _ => return Err(SYNTAX),
        }
    }
    Ok(details)
}

fn parse_filter(text: &[u8], budget: &Budget) -> Result<Filter, CmdError> {
    budget.reserve(text.len().saturating_mul(Filter::BYTES_PER_TEXT_BYTE))?;
    Filter::parse(text).map_err(|invalid| {
        let near = error::clip(invalid.near, error::MAX_QUOTED_BYTES);
        CmdError::text([&b"ERR syntax error in FILTER expression near: "[..], near].concat())
    })
}

/// Writes an array of element names. If scores or attributes are requested, writes a map from each name to
/// those details instead. In RESP2, the map becomes a flat array.
pub(super) fn reply_neighbors(reply: &mut Reply, set: &VectorSet, neighbors: &[Neighbor], details: Details) {
    let detail_count = usize::from(details.with_scores) + usize::from(details.with_attributes);
    let is_map = reply.proto == Proto::Resp3 && detail_count > 0;
    if is_map {
        reply.map(neighbors.len());
    } else {
        reply.array(neighbors.len() * (1 + detail_count));
    }
    for neighbor in neighbors {
        reply.bulk(set.name(neighbor.id));
        if is_map && detail_count > 1 {
            reply.array(detail_count);
        }
        if details.with_scores {
            reply.double(score(neighbor.distance));
        }
        if details.with_attributes {
            reply_optional(reply, set.attributes(neighbor.id));
        }
    }
}

pub(super) fn reply_optional(reply: &mut Reply, bytes: Option<&[u8]>) {
    match bytes {
        Some(bytes) => reply.bulk(bytes),
        None => reply.null(),
    }
}
