//! The commands of count-min sketches.

use super::{
    FIRST_SOURCE, MERGE_KEYS, READS_AND_UPDATES_KEY, RequestLimits, after_keyword, charge_item, check_arity,
    fast, parse_within, read, reply_map, store_and_reply, write,
};
use aikv_db::command::spec::{Acl, Spec};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn, error};
use aikv_db::resp::Args;
use aikv_db::value::module_type::{self, ModuleValue};
use aikv_db::value::sketch::Grid;
use aikv_db::value::sketch::count_min::{CountMinSketch, Weighted};
use aikv_sys::util::num::{parse_f64, parse_i64};

const READ: Spec = Spec { group: "cms", acl: Acl::CMS.with(Acl::READ), since: "2.0.0", ..super::READ };
const WRITE: Spec = Spec { group: "cms", acl: Acl::CMS.with(Acl::WRITE), since: "2.0.0", ..super::WRITE };
const PER_ITEM: &str = "O(D) for each item, where D is the depth.";

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "cms.initbydim",
            arity: -4,
            summary: "Creates a count-min sketch with the given dimensions.",
            usage: "key width depth [CELL_SIZE bytes]",
            ..fast(WRITE)
        },
        |ctx| create(ctx, parse_dimensions),
    ),
    (
        Spec {
            name: "cms.initbyprob",
            arity: -4,
            summary: "Creates a count-min sketch that exceeds an error rate only with the given probability.",
            usage: "key error-rate probability [CELL_SIZE bytes]",
            ..fast(WRITE)
        },
        |ctx| create(ctx, parse_probabilities),
    ),
    (
        Spec {
            name: "cms.incrby",
            arity: -4,
            keys: READS_AND_UPDATES_KEY,
            summary: "Increases the counts of items in a count-min sketch.",
            complexity: PER_ITEM,
            usage: "key item increment [item increment ...]",
            ..WRITE
        },
        incrby,
    ),
    (
        Spec {
            name: "cms.query",
            arity: -3,
            summary: "Returns the estimated counts of items in a count-min sketch.",
            complexity: PER_ITEM,
            usage: "key item [item ...]",
            ..READ
        },
        query,
    ),
    (
        Spec {
            name: "cms.merge",
            arity: -4,
            keys: MERGE_KEYS,
            summary: "Replaces the counts of a count-min sketch with the weighted sum of other sketches.",
            complexity: "O(N*C) for N sources with C counters each.",
            usage: "destination numkeys source [source ...] [WEIGHTS weight [weight ...]]",
            ..WRITE
        },
        merge,
    ),
    (
        Spec {
            name: "cms.info",
            arity: 2,
            summary: "Returns the dimensions and the total count of a count-min sketch.",
            usage: "key",
            ..fast(READ)
        },
        info,
    ),
];

const MISSING: CmdError = CmdError::new("CMS: key does not exist");
const INVALID_DIMENSIONS: CmdError = CmdError::new("CMS: invalid init arguments");

fn parse_dimensions(args: Args<'_>) -> Result<Grid, CmdError> {
    let width = parse_within(args.get(2), 1..=u64::MAX).ok_or(CmdError::new("CMS: invalid width"))?;
    let depth = parse_within(args.get(3), 1..=u64::MAX).ok_or(CmdError::new("CMS: invalid depth"))?;
    Grid::new(width, depth).ok_or(INVALID_DIMENSIONS)
}

fn parse_probabilities(args: Args<'_>) -> Result<Grid, CmdError> {
    let fraction = |index| parse_f64(args.get(index)).filter(|number| *number > 0.0 && *number < 1.0);
    let error_rate = fraction(2).ok_or(CmdError::new("CMS: invalid overestimation value"))?;
    let probability = fraction(3).ok_or(CmdError::new("CMS: invalid prob value"))?;
    // Compute the logarithms in single precision, as Redis does. Double precision could give a different
    // depth if the probability is close to a power of two.
    let depth = ((probability as f32).log10() / 0.5f32.log10()).ceil();
    Grid::new((2.0 / error_rate).ceil() as u64, depth as u64).ok_or(INVALID_DIMENSIONS)
}

fn create(ctx: &mut Ctx<'_>, parse: fn(Args<'_>) -> Result<Grid, CmdError>) -> CmdResult {
    let cell_size = after_keyword(ctx.args.skip(4), "CELL_SIZE").and_then(|rest| rest.try_get(0));
    check_arity(ctx, ctx.args.len() == if cell_size.is_some() { 6 } else { 4 })?;
    if cell_size.is_some_and(|bytes| bytes != b"4") {
        return Err(CmdError::new("CMS: a CELL_SIZE other than 4 is not supported"));
    }
    let key = ctx.key(1);
    if ctx.ks.exists(ctx.db, key) {
        return Err(CmdError::new("CMS: key already exists"));
    }
    let grid = parse(ctx.args)?;
    let sketch = CountMinSketch::new(grid, &RequestLimits::for_creation(ctx))
        .map_err(|_| CmdError::new("CMS: Insufficient memory to create the key"))?;
    // Propagate the computed dimensions, because the math library of a replica might round a logarithm
    // differently.
    let [width, depth] = [grid.width(), grid.depth()].map(|number| number.to_string());
    ctx.propagate_as(&[b"CMS.INITBYDIM", key.bytes, width.as_bytes(), depth.as_bytes()]);
    store_and_reply(ctx, sketch)
}

fn parse_increment(bytes: &[u8]) -> Result<u64, CmdError> {
    let number = parse_i64(bytes).ok_or(CmdError::new("CMS: Cannot parse number"))?;
    number.try_into().map_err(|_| CmdError::new("CMS: Number cannot be negative"))
}

fn incrby(ctx: &mut Ctx<'_>) -> CmdResult {
    check_arity(ctx, ctx.args.len().is_multiple_of(2))?;
    write::<CountMinSketch>(ctx, MISSING, |sketch, call| {
        let item_indexes = (2..call.args.len()).step_by(2);
        for index in item_indexes.clone() {
            parse_increment(call.args.get(index + 1))?;
            charge_item(call.budget, call.args.get(index), sketch.grid().depth() as usize)?;
        }
        call.reply.array(item_indexes.len());
        for index in item_indexes {
            match sketch.add(call.args.get(index), parse_increment(call.args.get(index + 1))?) {
                u32::MAX => call.reply.error(b"CMS: INCRBY overflow"),
                count => call.reply.int(count.into()),
            }
        }
        Ok(())
    })
}

fn query(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<CountMinSketch>(ctx, MISSING, |sketch, call| {
        call.reply_per_item(sketch.grid().depth() as usize, |item, reply| {
            reply.int(sketch.count(item).into())
        })
    })
}

/// Returns the dimensions of the sketch that an argument names.
fn grid_of(ctx: &mut Ctx<'_>, index: usize) -> Result<Grid, CmdError> {
    let key = ctx.key(index);
    let entry = ctx.ks.read(ctx.db, key).ok_or(MISSING)?;
    module_type::view(&entry).map(CountMinSketch::grid).ok_or(error::WRONG_TYPE)
}

/// Checks the sources of CMS.MERGE, and returns the weight of each.
fn parse_sources(ctx: &mut Ctx<'_>, grid: Grid) -> Result<Vec<i64>, CmdError> {
    let count = parse_i64(ctx.args.get(2)).ok_or(CmdError::new("CMS: invalid numkeys"))?;
    if count <= 0 {
        return Err(CmdError::new("CMS: Number of keys must be positive"));
    }
    let (count, rest) = (count as usize, ctx.args.skip(FIRST_SOURCE));
    let weights = after_keyword(rest, "WEIGHTS");
    match weights {
        None if rest.len() != count => return Err(CmdError::new("CMS: wrong number of keys")),
        Some(weights) if weights.len() != count || rest.len() != 2 * count + 1 => {
            return Err(CmdError::new("CMS: wrong number of keys/weights"));
        }
        _ => {}
    }
    let check_source = |index: usize| {
        let weight = weights.map_or(Some(1), |weights| parse_i64(weights.get(index)));
        let weight = weight.ok_or(CmdError::new("CMS: invalid weight value"))?;
        if grid_of(ctx, FIRST_SOURCE + index)? != grid {
            return Err(CmdError::new("CMS: width/depth is not equal"));
        }
        Ok(weight)
    };
    (0..count).map(check_source).collect()
}

fn sum_sources(ctx: &Ctx<'_>, grid: Grid, weights: Vec<i64>) -> Result<CountMinSketch, CmdError> {
    let indexes = FIRST_SOURCE..FIRST_SOURCE + weights.len();
    let entries: Vec<_> = indexes.map(|index| ctx.ks.peek(ctx.db, ctx.key(index))).collect();
    let sources = entries
        .iter()
        .zip(weights)
        .map(|(entry, weight)| Some(Weighted { sketch: module_type::view(entry.as_deref()?)?, weight }));
    let sources: Vec<_> = sources.collect::<Option<_>>().ok_or(MISSING)?;
    ctx.budget.reserve(sources[0].sketch.memory_bytes())?;
    CountMinSketch::sum(grid, &sources).ok_or(CmdError::new("CMS: MERGE overflow"))
}

fn merge(ctx: &mut Ctx<'_>) -> CmdResult {
    let grid = grid_of(ctx, 1)?;
    let weights = parse_sources(ctx, grid)?;
    let sum = sum_sources(ctx, grid, weights)?;
    write::<CountMinSketch>(ctx, MISSING, |sketch, call| {
        *sketch = sum;
        call.reply.ok();
        Ok(())
    })
}

fn info(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<CountMinSketch>(ctx, MISSING, |sketch, call| {
        let grid = sketch.grid();
        reply_map(call.reply, &[("width", grid.width()), ("depth", grid.depth()), ("count", sketch.total())]);
        Ok(())
    })
}
