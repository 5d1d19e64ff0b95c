//! The commands of top-k sketches.

use super::{
    Call, READS_AND_UPDATES_KEY, RequestLimits, charge_item, check_arity, fast, parse_within, read,
    reply_fields, store_and_reply, write,
};
use aikv_db::command::spec::{Acl, Spec};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn};
use aikv_db::value::sketch::Grid;
use aikv_db::value::sketch::top_k::{MAX_INCREMENT, TopK};
use aikv_sys::util::num::parse_f64;

const READ: Spec = Spec { group: "topk", acl: Acl::TOPK.with(Acl::READ), since: "2.0.0", ..super::READ };
const WRITE: Spec = Spec { group: "topk", acl: Acl::TOPK.with(Acl::WRITE), since: "2.0.0", ..super::WRITE };
const PER_ITEM: &str = "O(K+D) for each item, where K is the size of the list and D is the depth.";
const SEEDED: Spec = Spec {
    keys: READS_AND_UPDATES_KEY,
    since: "8.12.0",
    summary: "An internal form that a Redis primary replicates. The seed has no effect.",
    complexity: PER_ITEM,
    ..WRITE
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "topk.reserve",
            arity: -3,
            summary: "Creates a top-k sketch, which tracks the most frequent items.",
            complexity: "O(K) where K is the size of the list.",
            usage: "key topk [width depth decay]",
            ..fast(WRITE)
        },
        reserve,
    ),
    (
        Spec {
            name: "topk.add",
            arity: -3,
            keys: READS_AND_UPDATES_KEY,
            summary: "Counts items in a top-k sketch. Returns the items that they expel from the list.",
            complexity: PER_ITEM,
            usage: "key item [item ...]",
            ..WRITE
        },
        |ctx| add(ctx, 2),
    ),
    (
        Spec {
            name: "topk.incrby",
            arity: -4,
            keys: READS_AND_UPDATES_KEY,
            summary: "Increases the counts of items in a top-k sketch. Returns the items that they expel.",
            complexity: PER_ITEM,
            usage: "key item increment [item increment ...]",
            ..WRITE
        },
        |ctx| incrby(ctx, 2),
    ),
    (Spec { name: "topk._add_seeded", arity: -4, usage: "key seed item [item ...]", ..SEEDED }, |ctx| {
        drop_seed(ctx, b"TOPK.ADD").and_then(|first| add(ctx, first))
    }),
    (
        Spec {
            name: "topk._incrby_seeded",
            arity: -5,
            usage: "key seed item increment [item increment ...]",
            ..SEEDED
        },
        |ctx| drop_seed(ctx, b"TOPK.INCRBY").and_then(|first| incrby(ctx, first)),
    ),
    (
        Spec {
            name: "topk.query",
            arity: -3,
            summary: "Determines whether items are in the list of a top-k sketch.",
            complexity: PER_ITEM,
            usage: "key item [item ...]",
            ..READ
        },
        query,
    ),
    (
        Spec {
            name: "topk.count",
            arity: -3,
            summary: "Returns the estimated counts of items in a top-k sketch.",
            complexity: PER_ITEM,
            usage: "key item [item ...]",
            ..READ
        },
        count,
    ),
    (
        Spec {
            name: "topk.list",
            arity: -2,
            summary: "Returns the most frequent items of a top-k sketch.",
            complexity: "O(K*log(K)) where K is the size of the list.",
            usage: "key [WITHCOUNT]",
            ..READ
        },
        list,
    ),
    (
        Spec {
            name: "topk.info",
            arity: 2,
            summary: "Returns the parameters of a top-k sketch.",
            usage: "key",
            ..fast(READ)
        },
        info,
    ),
];

const MISSING: CmdError = CmdError::new("TopK: key does not exist");
const NO_MEMORY: CmdError = CmdError::new("ERR Insufficient memory to create topk data structure");
/// The error text in Redis contains the same run of 28 spaces.
const INVALID_INCREMENT: CmdError = CmdError::new(concat!(
    "TopK: increment must be an integer greater or equal to 0",
    "                            and smaller or equal to 100,000"
));

const DEFAULT_WIDTH: u32 = 8;
const DEFAULT_DEPTH: u32 = 7;
const DEFAULT_DECAY: f64 = 0.9;

fn reserve(ctx: &mut Ctx<'_>) -> CmdResult {
    check_arity(ctx, matches!(ctx.args.len(), 3 | 6))?;
    let (key, args) = (ctx.key(1), ctx.args);
    if ctx.ks.exists(ctx.db, key) {
        return Err(CmdError::new("TopK: key already exists"));
    }
    let positive = |text: &[u8]| parse_within(text, 1..=u32::MAX);
    let k = positive(args.get(2)).ok_or(CmdError::new("TopK: invalid k"))?;
    let width = args.try_get(3).map_or(Some(DEFAULT_WIDTH), positive);
    let width = width.ok_or(CmdError::new("TopK: invalid width"))?;
    let depth = args.try_get(4).map_or(Some(DEFAULT_DEPTH), positive);
    let depth = depth.ok_or(CmdError::new("TopK: invalid depth"))?;
    let decay = args.try_get(5).map_or(Some(DEFAULT_DECAY), parse_f64);
    let decay = decay
        .filter(|decay| TopK::is_valid_decay(*decay))
        .ok_or(CmdError::new("TopK: invalid decay value. must be '<= 1' & '> 0'"))?;
    let grid = Grid::new(width.into(), depth.into()).ok_or(NO_MEMORY)?;
    // Unlike the cells, which start as zeroed pages, each entry of the heap must be written.
    ctx.budget.charge(2 * k as usize)?;
    let sketch = TopK::new(k, grid, decay, &RequestLimits::for_creation(ctx)).map_err(|_| NO_MEMORY)?;
    store_and_reply(ctx, sketch)
}

/// Propagates a seeded command as `name`, which any replica can apply. Returns the index of the first item.
/// A sketch has its own sequence of random numbers, so its estimates can differ from those in Redis.
fn drop_seed(ctx: &mut Ctx<'_>, name: &[u8]) -> Result<usize, CmdError> {
    let args = ctx.args;
    parse_within(args.get(2), 0..=u64::MAX).ok_or(CmdError::new("TopK: invalid seed"))?;
    ctx.propagate_as(&Vec::from_iter([name, args.get(1)].into_iter().chain(args.iter().skip(3))));
    Ok(3)
}

/// Adds every `step`th argument from `first` on to the sketch. `increment_of` receives the argument index of
/// an item and returns the item's increment.
fn add_items(
    sketch: &mut TopK,
    call: Call<'_>,
    first: usize,
    step: usize,
    increment_of: impl Fn(usize) -> Result<u32, CmdError>,
) -> Result<(), CmdError> {
    let indexes = (first..call.args.len()).step_by(step);
    for index in indexes.clone() {
        charge_item(call.budget, call.args.get(index), sketch.probes(increment_of(index)?))?;
    }
    call.reply.array(indexes.len());
    for index in indexes {
        match sketch.add(call.args.get(index), increment_of(index)?) {
            Some(expelled) => call.reply.bulk(&expelled),
            None => call.reply.null(),
        }
    }
    Ok(())
}

fn add(ctx: &mut Ctx<'_>, first: usize) -> CmdResult {
    write(ctx, MISSING, |sketch, call| add_items(sketch, call, first, 1, |_| Ok(1)))
}

fn incrby(ctx: &mut Ctx<'_>, first: usize) -> CmdResult {
    check_arity(ctx, (ctx.args.len() - first).is_multiple_of(2))?;
    let args = ctx.args;
    let increment_of =
        |index: usize| parse_within(args.get(index + 1), 0..=MAX_INCREMENT).ok_or(INVALID_INCREMENT);
    write(ctx, MISSING, |sketch, call| add_items(sketch, call, first, 2, increment_of))
}

fn query(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<TopK>(ctx, MISSING, |sketch, call| {
        call.reply_per_item(sketch.probes(1), |item, reply| reply.bool(sketch.contains(item)))
    })
}

fn count(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<TopK>(ctx, MISSING, |sketch, call| {
        call.reply_per_item(sketch.probes(1), |item, reply| reply.int(sketch.count(item).into()))
    })
}

fn list(ctx: &mut Ctx<'_>) -> CmdResult {
    check_arity(ctx, ctx.args.len() <= 3)?;
    let option = ctx.args.try_get(2);
    // Redis accepts any prefix of the keyword.
    if option.is_some_and(|option| !b"WITHCOUNT".starts_with(&option.to_ascii_uppercase())) {
        return Err(CmdError::new("WITHCOUNT keyword expected"));
    }
    let has_counts = option.is_some();
    read::<TopK>(ctx, MISSING, |sketch, call| {
        let list = sketch.list();
        call.reply.array(list.len() * (1 + usize::from(has_counts)));
        for ranked in list {
            call.reply.bulk(ranked.item);
            if has_counts {
                call.reply.int(ranked.count.into());
            }
        }
        Ok(())
    })
}

fn info(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<TopK>(ctx, MISSING, |sketch, call| {
        let grid = sketch.grid();
        let fields = [("k", sketch.k() as u64), ("width", grid.width()), ("depth", grid.depth())];
        call.reply.map(fields.len() + 1);
        reply_fields(call.reply, &fields);
        call.reply.simple("decay");
        call.reply.double(sketch.decay());
        Ok(())
    })
}
