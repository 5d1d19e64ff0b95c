//! The command logic that Bloom and cuckoo filters share.
//!
//! The server's configuration determines the parameters of a new filter, and whether a filter may grow. A
//! replica may be configured differently, so it must not make these decisions itself. The creation of a
//! filter is therefore propagated as a LOADCHUNK command with the filter's header, and an insertion is
//! propagated without the items that were refused.

use super::{Call, RequestLimits, check_unused, store, store_and_reply};
use aikv_db::budget::Budget;
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome, Propagate, error};
use aikv_db::keyspace::change_log::event;
use aikv_db::resp::{Args, OwnedArgs, Reply};
use aikv_db::value::module_type;
use aikv_db::value::sketch::filter::{Filter, HEADER_CURSOR};
use aikv_db::value::sketch::{Failure, Limits};

pub(super) const NOT_FOUND: CmdError = CmdError::new("ERR not found");
pub(super) const ITEM_EXISTS: CmdError = CmdError::new("ERR item exists");
pub(super) const NO_MEMORY: CmdError = CmdError::new("ERR Insufficient memory to create filter");
pub(super) const BAD_CAPACITY: CmdError = CmdError::new("Bad capacity");
pub(super) const UNKNOWN_ARGUMENT: CmdError = CmdError::new("Unknown argument received");

pub(super) const MAX_CAPACITY: u64 = 1 << 30;
pub(super) const MAX_EXPANSION: u16 = 32_768;

/// `Ok(true)` if an item was added, and `Ok(false)` if it was skipped because the filter already contains it.
pub(super) type AddResult = Result<bool, Failure>;

/// A parsed command that adds items to a filter.
pub(super) trait Insertion {
    type Filter: Filter;

    /// Creates a new filter. Called if the key does not exist.
    fn create(&self, limits: &dyn Limits) -> Result<Self::Filter, CmdError>;
    /// Adds the items to the filter, and returns one result per item. An error changes nothing.
    fn add_items(
        &self,
        filter: &mut Self::Filter,
        items: Args<'_>,
        budget: &Budget,
    ) -> Result<Vec<AddResult>, CmdError>;
}

/// Adds the arguments from index `first_item` onward to the filter, and returns one result per item. Writes
/// no reply.
pub(super) fn insert<I: Insertion>(
    ctx: &mut Ctx<'_>,
    insertion: &I,
    first_item: usize,
) -> Result<Vec<AddResult>, CmdError> {
    let (key, items, budget) = (ctx.key(1), ctx.args.skip(first_item), ctx.budget);
    let existing = ctx.ks.write(ctx.db, key).map(|mut entry| {
        insertion.add_items(module_type::view_mut(&mut entry).ok_or(error::WRONG_TYPE)?, items, budget)
    });
    let mut creation = None;
    let results = if let Some(results) = existing.transpose()? {
        if results.contains(&Ok(true)) {
            ctx.ks.record_write(ctx.db, key.bytes, event::NONE);
        }
        results
    } else {
        let mut filter = insertion.create(&RequestLimits::for_creation(ctx))?;
        creation = ctx.is_propagating().then(|| creation_command(key.bytes, &filter));
        let results = insertion.add_items(&mut filter, items, budget)?;
        store(ctx, filter);
        results
    };
    if creation.is_some() || (ctx.is_propagating() && results.iter().any(Result::is_err)) {
        let command = without_refused_items(ctx.args, &results);
        ctx.propagate = Propagate::As(creation.into_iter().chain([command]).collect());
    }
    Ok(results)
}

/// Copies the command, omitting the items whose result is an error. The items must be the last arguments, and
/// `results` must have one entry for each item.
fn without_refused_items(args: Args<'_>, results: &[AddResult]) -> OwnedArgs {
    let first_item = args.len() - results.len();
    let mut command = OwnedArgs::default();
    for index in (0..args.len()).filter(|index| *index < first_item || results[index - first_item].is_ok()) {
        command.push_from(&args, index);
    }
    command
}

fn creation_command<F: Filter>(key: &[u8], filter: &F) -> OwnedArgs {
    OwnedArgs::from_slices(&[F::LOAD_COMMAND.as_bytes(), key, b"1", &filter.header()])
}

/// Runs a command that creates a filter without adding items.
pub(super) fn reserve<F: Filter>(
    ctx: &mut Ctx<'_>,
    create: impl FnOnce(&dyn Limits) -> Result<F, CmdError>,
) -> CmdResult {
    check_unused::<F>(ctx, ITEM_EXISTS)?;
    let filter = create(&RequestLimits::for_creation(ctx))?;
    if ctx.is_propagating() {
        ctx.propagate = Propagate::As(vec![creation_command(ctx.args.get(1), &filter)]);
    }
    store_and_reply(ctx, filter)
}

/// Runs a lookup. As in Redis, a key of another type counts as a missing filter.
#[inline]
pub(super) fn look_up<F: Filter>(
    ctx: &mut Ctx<'_>,
    run: impl FnOnce(Option<&F>, Call<'_>) -> Result<(), CmdError>,
) -> CmdResult {
    let key = ctx.key(1);
    let entry = ctx.ks.read(ctx.db, key);
    let call = Call { args: ctx.args, budget: ctx.budget, reply: ctx.reply };
    run(entry.as_deref().and_then(module_type::view), call)?;
    Ok(Outcome::Done)
}

pub(super) fn exists<F: Filter>(ctx: &mut Ctx<'_>) -> CmdResult {
    look_up::<F>(ctx, |filter, call| {
        call.reply.bool(filter.is_some_and(|filter| filter.contains(call.args.get(2))));
        Ok(())
    })
}

pub(super) fn mexists<F: Filter>(ctx: &mut Ctx<'_>) -> CmdResult {
    look_up::<F>(ctx, |filter, call| {
        call.reply_per_item(filter.map_or(0, F::probes), |item, reply| {
            reply.bool(filter.is_some_and(|filter| filter.contains(item)));
        })
    })
}

/// Replies to SCANDUMP. Returns false, and writes nothing, if the cursor is past the last chunk.
pub(super) fn reply_chunk(filter: &impl Filter, cursor: i64, reply: &mut Reply) -> bool {
    let mut write = |next_cursor, data: &[u8]| {
        reply.array(2);
        reply.int(next_cursor);
        reply.bulk(data);
    };
    if cursor == 0 {
        write(HEADER_CURSOR, &filter.header());
        return true;
    }
    filter.chunk_after(cursor).map(|chunk| write(cursor + chunk.len() as i64, &chunk)).is_some()
}
