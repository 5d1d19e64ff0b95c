//! The commands of cuckoo filters.

use super::filter::{
    self, AddResult, BAD_CAPACITY, Insertion, MAX_CAPACITY, MAX_EXPANSION, NO_MEMORY, NOT_FOUND,
    UNKNOWN_ARGUMENT,
};
use super::{
    RequestLimits, after_keyword, charge_item, check_arity, fast, parse_within, read, reply_map, write,
};
use aikv_db::budget::Budget;
use aikv_db::command::args::ArgCursor;
use aikv_db::command::spec::{Acl, Flags, Spec};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn, Outcome, error};
use aikv_db::keyspace::change_log::event;
use aikv_db::resp::{Args, Proto};
use aikv_db::value::module_type::{self, ModuleValue};
use aikv_db::value::sketch::cuckoo::{Compaction, CuckooFilter, CuckooOptions, HEADER_BYTES, Shape};
use aikv_db::value::sketch::filter::{Filter, HEADER_CURSOR};
use aikv_db::value::sketch::{Failure, Limits};
use aikv_sys::util::num::parse_i64;
use std::fmt::Display;
use std::ops::RangeInclusive;

const READ: Spec = Spec { group: "cf", acl: Acl::CUCKOO.with(Acl::READ), ..super::READ_FAST };
const WRITE: Spec = Spec { group: "cf", acl: Acl::CUCKOO.with(Acl::WRITE), ..super::WRITE };
const SHRINK: Spec = Spec { flags: Flags::MODULE.with(Flags::WRITE).with(Flags::FAST), ..WRITE };
const PER_LOOKUP: &str = "O(K) for each item, where K is the number of sub-filters.";
const PER_INSERTION: &str = "O(K+I) for each item, with K sub-filters and at most I iterations.";
const INSERT_USAGE: &str = "key [CAPACITY capacity] [NOCREATE] ITEMS item [item ...]";

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "cf.reserve",
            arity: -3,
            summary: "Creates an empty cuckoo filter.",
            usage: "key capacity [BUCKETSIZE bucket-size] [MAXITERATIONS max-iterations] \
                    [EXPANSION expansion]",
            ..fast(WRITE)
        },
        reserve,
    ),
    (
        Spec {
            name: "cf.add",
            arity: 3,
            summary: "Adds an item to a cuckoo filter. Creates the key if it doesn't exist.",
            complexity: PER_INSERTION,
            usage: "key item",
            ..WRITE
        },
        |ctx| add(ctx, Duplicates::Add),
    ),
    (
        Spec {
            name: "cf.addnx",
            arity: 3,
            summary: "Adds an item to a cuckoo filter, unless the filter probably contains it.",
            complexity: PER_INSERTION,
            usage: "key item",
            ..WRITE
        },
        |ctx| add(ctx, Duplicates::Skip),
    ),
    (
        Spec {
            name: "cf.insert",
            arity: -4,
            summary: "Adds items to a cuckoo filter. Can create the filter with the given capacity.",
            complexity: PER_INSERTION,
            usage: INSERT_USAGE,
            ..WRITE
        },
        |ctx| insert(ctx, Duplicates::Add),
    ),
    (
        Spec {
            name: "cf.insertnx",
            arity: -4,
            summary: "Adds items to a cuckoo filter, except those that the filter probably contains.",
            complexity: PER_INSERTION,
            usage: INSERT_USAGE,
            ..WRITE
        },
        |ctx| insert(ctx, Duplicates::Skip),
    ),
    (
        Spec {
            name: "cf.exists",
            arity: 3,
            summary: "Determines whether a cuckoo filter probably contains an item.",
            complexity: PER_LOOKUP,
            usage: "key item",
            ..READ
        },
        filter::exists::<CuckooFilter>,
    ),
    (
        Spec {
            name: "cf.mexists",
            arity: -3,
            summary: "Determines for several items whether a cuckoo filter probably contains them.",
            complexity: PER_LOOKUP,
            usage: "key item [item ...]",
            ..READ
        },
        filter::mexists::<CuckooFilter>,
    ),
    (
        Spec {
            name: "cf.count",
            arity: 3,
            summary: "Returns an estimate of how many copies of an item a cuckoo filter contains.",
            complexity: PER_LOOKUP,
            usage: "key item",
            ..READ
        },
        count,
    ),
    (
        Spec {
            name: "cf.del",
            arity: 3,
            summary: "Removes one copy of an item from a cuckoo filter.",
            complexity: "O(K) for K sub-filters. After many deletions, the filter is also compacted.",
            usage: "key item",
            ..SHRINK
        },
        del,
    ),
    (
        Spec {
            name: "cf.compact",
            acl: READ.acl,
            arity: 2,
            summary: "Moves the items of a cuckoo filter to its older sub-filters, and frees the others.",
            complexity: "O(N*K) for a capacity of N in K sub-filters.",
            usage: "key",
            ..SHRINK
        },
        compact,
    ),
    (
        Spec {
            name: "cf.info",
            arity: 2,
            summary: "Returns information about a cuckoo filter.",
            usage: "key",
            ..fast(READ)
        },
        info,
    ),
    (
        Spec {
            name: "cf.debug",
            arity: 2,
            summary: "Describes a cuckoo filter in one line.",
            usage: "key",
            ..READ
        },
        debug,
    ),
    (
        Spec {
            name: "cf.scandump",
            arity: 3,
            summary: "Returns the next chunk of a cuckoo filter, for CF.LOADCHUNK.",
            complexity: "O(N) for a chunk of N bytes.",
            usage: "key iterator",
            ..READ
        },
        scandump,
    ),
    (
        Spec {
            name: "cf.loadchunk",
            arity: 4,
            summary: "Restores a chunk of a cuckoo filter that CF.SCANDUMP has returned.",
            complexity: "O(N) for a chunk of N bytes.",
            usage: "key iterator data",
            ..WRITE
        },
        loadchunk,
    ),
];

const INVALID_POSITION: CmdError = CmdError::new("Invalid position");
/// The lowest capacity that CF.INSERT accepts.
const MIN_CAPACITY: u64 = 4;

/// The treatment of an item that the filter seems to contain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Duplicates {
    Add,
    Skip,
}

struct CuckooInsertion {
    options: CuckooOptions,
    can_create: bool,
    duplicates: Duplicates,
    /// A filter with this many sub-filters accepts no further insertions.
    max_sub_filters: usize,
}

fn default_options(ctx: &Ctx<'_>) -> CuckooOptions {
    CuckooOptions {
        capacity: ctx.config.cf_initial_size,
        bucket_size: ctx.config.cf_bucket_size,
        max_iterations: ctx.config.cf_max_iterations,
        expansion: ctx.config.cf_expansion_factor,
    }
}

impl CuckooInsertion {
    fn with_defaults(ctx: &Ctx<'_>, duplicates: Duplicates) -> CuckooInsertion {
        let max_sub_filters = if ctx.is_applying { usize::MAX } else { ctx.config.cf_max_expansions };
        CuckooInsertion { options: default_options(ctx), can_create: true, duplicates, max_sub_filters }
    }
}

impl Insertion for CuckooInsertion {
    type Filter = CuckooFilter;

    fn create(&self, limits: &dyn Limits) -> Result<CuckooFilter, CmdError> {
        if self.can_create { create(self.options, limits) } else { Err(NOT_FOUND) }
    }

    /// Growth and displacements depend on the earlier items, so they cannot be charged in advance. If the
    /// budget runs out, the additions are undone instead.
    fn add_items(
        &self,
        filter: &mut CuckooFilter,
        items: Args<'_>,
        budget: &Budget,
    ) -> Result<Vec<AddResult>, CmdError> {
        if filter.sub_filter_count() >= self.max_sub_filters {
            return Err(CmdError::new("Maximum expansions reached"));
        }
        let (limits, mut additions) = (RequestLimits::for_growth(budget), Vec::new());
        let mut results = Vec::with_capacity(items.len());
        for item in items.iter() {
            let is_skipped = self.duplicates == Duplicates::Skip && filter.contains(item);
            let added = (!is_skipped).then(|| filter.add(item, &limits)).transpose();
            results.push(added.map(|addition| addition.is_some()));
            if let Err(limit) = budget.status().and_then(|()| charge_item(budget, b"", filter.probes())) {
                for addition in additions.into_iter().chain(added.unwrap_or(None)).rev() {
                    filter.undo(addition);
                }
                return Err(limit.into());
            }
            if results.len() < items.len() {
                additions.extend(added.unwrap_or(None));
            }
        }
        Ok(results)
    }
}

fn create(options: CuckooOptions, limits: &dyn Limits) -> Result<CuckooFilter, CmdError> {
    CuckooFilter::new(options, limits).map_err(|failure| match failure {
        Failure::OverLimit => NO_MEMORY,
        Failure::Invalid | Failure::Full => CmdError::new("ERR Could not create filter"),
    })
}

/// If the options of CF.RESERVE contain `keyword`, parses the number after it into `value`.
fn parse_option<N: TryFrom<i64> + PartialOrd + Copy + Display>(
    options: Args<'_>,
    keyword: &str,
    range: RangeInclusive<N>,
    value: &mut N,
) -> Result<(), CmdError> {
    let Some(rest) = after_keyword(options, keyword) else { return Ok(()) };
    let text = rest.try_get(0).filter(|text| parse_i64(text).is_some());
    let text = text.ok_or_else(|| CmdError::text(format!("Couldn't parse {keyword}")))?;
    let (min, max) = (*range.start(), *range.end());
    *value = parse_within(text, range)
        .ok_or_else(|| CmdError::text(format!("{keyword}: value must be in the range [{min}, {max}]")))?;
    Ok(())
}

fn reserve(ctx: &mut Ctx<'_>) -> CmdResult {
    check_arity(ctx, ctx.args.len() % 2 == 1)?;
    let (rest, mut options) = (ctx.args.skip(3), default_options(ctx));
    options.capacity = parse_i64(ctx.args.get(2)).ok_or(BAD_CAPACITY)?.max(0) as u64;
    parse_option(rest, "MAXITERATIONS", 1..=u16::MAX, &mut options.max_iterations)?;
    parse_option(rest, "BUCKETSIZE", 1..=u8::MAX, &mut options.bucket_size)?;
    parse_option(rest, "EXPANSION", 0..=MAX_EXPANSION, &mut options.expansion)?;
    if !options.has_two_buckets() || options.capacity > MAX_CAPACITY {
        return Err(CmdError::new("Capacity must be in the range [2 * BUCKETSIZE, 1073741824]"));
    }
    filter::reserve(ctx, |limits| create(options, limits))
}

fn add(ctx: &mut Ctx<'_>, duplicates: Duplicates) -> CmdResult {
    let results = filter::insert(ctx, &CuckooInsertion::with_defaults(ctx, duplicates), 2)?;
    ctx.reply.bool(results[0].map_err(|failure| match failure {
        Failure::Full => CmdError::new("Filter is full"),
        Failure::Invalid | Failure::OverLimit => CmdError::new("ERR Insufficient memory"),
    })?);
    Ok(Outcome::Done)
}

fn insert(ctx: &mut Ctx<'_>, duplicates: Duplicates) -> CmdResult {
    const CAPACITY_RANGE: CmdError =
        CmdError::new("Capacity must be in the range [cf-bucket-size * 2, 1073741824]");
    let mut insertion = CuckooInsertion::with_defaults(ctx, duplicates);
    let mut cursor = ArgCursor::new(ctx.args, 2);
    let mut next = || cursor.take().map_err(|_| error::wrong_arity(ctx.name));
    loop {
        // Redis looks only at the first letter of an option.
        match next()?.first().map(u8::to_ascii_uppercase) {
            Some(b'I') => break,
            Some(b'N') => insertion.can_create = false,
            Some(b'C') => {
                let text = next()?;
                parse_i64(text).ok_or(BAD_CAPACITY)?;
                insertion.options.capacity =
                    parse_within(text, MIN_CAPACITY..=MAX_CAPACITY).ok_or(CAPACITY_RANGE)?;
            }
            _ => return Err(UNKNOWN_ARGUMENT),
        }
    }
    check_arity(ctx, !cursor.is_done())?;
    let results = filter::insert(ctx, &insertion, cursor.index())?;
    ctx.reply.array(results.len());
    for result in results {
        if duplicates == Duplicates::Add && ctx.reply.proto == Proto::Resp3 {
            ctx.reply.bool(result.is_ok());
        } else {
            ctx.reply.int(result.map_or(-1, i64::from));
        }
    }
    Ok(Outcome::Done)
}

fn count(ctx: &mut Ctx<'_>) -> CmdResult {
    filter::look_up::<CuckooFilter>(ctx, |filter, call| {
        call.reply.len_int(filter.map_or(0, |filter| filter.count(call.args.get(2))));
        Ok(())
    })
}

/// Runs a command that removes or moves fingerprints. As in Redis, a key of another type counts as missing.
/// `run` must return true if it changed the filter. This function returns the result of `run`.
fn shrink(
    ctx: &mut Ctx<'_>,
    missing: CmdError,
    run: impl FnOnce(&mut CuckooFilter) -> Result<bool, CmdError>,
) -> Result<bool, CmdError> {
    let key = ctx.key(1);
    let is_changed =
        run(ctx.ks.write(ctx.db, key).as_deref_mut().and_then(module_type::view_mut).ok_or(missing)?)?;
    if is_changed {
        ctx.ks.record_write(ctx.db, key.bytes, event::NONE);
    }
    Ok(is_changed)
}

fn del(ctx: &mut Ctx<'_>) -> CmdResult {
    let item = ctx.args.get(2);
    let is_removed = shrink(ctx, CmdError::new("Not found"), |filter| Ok(filter.remove(item)))?;
    ctx.reply.bool(is_removed);
    Ok(Outcome::Done)
}

fn compact(ctx: &mut Ctx<'_>) -> CmdResult {
    let budget = ctx.budget;
    shrink(ctx, CmdError::new("Cuckoo filter was not found"), |filter| {
        budget.charge(filter.compaction_probes())?;
        filter.compact(Compaction::Complete);
        Ok(true)
    })?;
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn info(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<CuckooFilter>(ctx, NOT_FOUND, |filter, call| {
        let shape = filter.shape();
        let fields = [
            ("Size", filter.memory_bytes() as u64),
            ("Number of buckets", shape.buckets),
            ("Number of filters", filter.sub_filter_count() as u64),
            ("Number of items inserted", filter.items()),
            ("Number of items deleted", filter.deletions()),
            ("Bucket size", shape.bucket_size.into()),
            ("Expansion rate", shape.expansion.into()),
            ("Max iterations", shape.max_iterations.into()),
        ];
        reply_map(call.reply, &fields);
        Ok(())
    })
}

fn debug(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<CuckooFilter>(ctx, NOT_FOUND, |filter, call| {
        let Shape { buckets, bucket_size, max_iterations, expansion } = filter.shape();
        let (items, deletions, filters) = (filter.items(), filter.deletions(), filter.sub_filter_count());
        call.reply.bulk_str(&format!(
            "bktsize:{bucket_size} buckets:{buckets} items:{items} deletes:{deletions} filters:{filters} \
             max_iterations:{max_iterations} expansion:{expansion}"
        ));
        Ok(())
    })
}

fn scandump(ctx: &mut Ctx<'_>) -> CmdResult {
    let cursor = parse_within(ctx.args.get(2), 0..=i64::MAX).ok_or(INVALID_POSITION)?;
    read::<CuckooFilter>(ctx, NOT_FOUND, |filter, call| {
        // As in Redis, SCANDUMP of an empty filter ends immediately, without returning a header.
        if filter.items() == 0 || !filter::reply_chunk(filter, cursor, call.reply) {
            call.reply.array(2);
            call.reply.int(0);
            call.reply.null();
        }
        Ok(())
    })
}

fn loadchunk(ctx: &mut Ctx<'_>) -> CmdResult {
    let cursor = parse_i64(ctx.args.get(2)).filter(|cursor| *cursor != 0).ok_or(INVALID_POSITION)?;
    let data = ctx.args.get(3);
    if cursor == HEADER_CURSOR {
        return filter::reserve(ctx, |limits| {
            CuckooFilter::from_header(data, limits).map_err(|failure| match failure {
                Failure::OverLimit => NO_MEMORY,
                _ if data.len() != HEADER_BYTES => CmdError::new("Invalid header"),
                _ => CmdError::new("Couldn't create filter!"),
            })
        });
    }
    write::<CuckooFilter>(ctx, NOT_FOUND, |filter, call| {
        if data.is_empty() || filter.load_chunk(cursor, data).is_err() {
            return Err(CmdError::new("Couldn't load chunk!"));
        }
        call.reply.ok();
        Ok(())
    })
}
