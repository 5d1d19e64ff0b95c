//! The commands of Bloom filters.

use super::filter::{
    self, AddResult, BAD_CAPACITY, Insertion, MAX_CAPACITY, MAX_EXPANSION, NO_MEMORY, NOT_FOUND,
    UNKNOWN_ARGUMENT,
};
use super::{RequestLimits, after_keyword, charge_item, check_arity, fast, parse_within, read, write};
use aikv_config::Config;
use aikv_db::budget::Budget;
use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::spec::{Acl, Spec};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn, Outcome, check_type, error};
use aikv_db::resp::Args;
use aikv_db::resp::{Proto, Reply};
use aikv_db::value::ValueType;
use aikv_db::value::module_type::{self, ModuleValue};
use aikv_db::value::sketch::bloom::{BloomFilter, BloomOptions};
use aikv_db::value::sketch::filter::{ChunkError, Filter, HEADER_CURSOR};
use aikv_db::value::sketch::{Failure, Limits};
use aikv_sys::util::num::{parse_f64, parse_i64};

const READ: Spec = Spec { group: "bf", acl: Acl::BLOOM.with(Acl::READ), ..super::READ_FAST };
const WRITE: Spec = Spec { group: "bf", acl: Acl::BLOOM.with(Acl::WRITE), ..super::WRITE };
const PER_ITEM: &str = "O(K) for each item, where K is the number of hash functions of all sub-filters.";

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "bf.reserve",
            arity: -4,
            summary: "Creates an empty Bloom filter.",
            usage: "key error-rate capacity [EXPANSION expansion] [NONSCALING]",
            ..fast(WRITE)
        },
        reserve,
    ),
    (
        Spec {
            name: "bf.add",
            arity: 3,
            member: 2,
            summary: "Adds an item to a Bloom filter. Creates the key if it doesn't exist.",
            complexity: PER_ITEM,
            usage: "key item",
            ..WRITE
        },
        add,
    ),
    (
        Spec {
            name: "bf.madd",
            arity: -3,
            summary: "Adds items to a Bloom filter. Creates the key if it doesn't exist.",
            complexity: PER_ITEM,
            usage: "key item [item ...]",
            ..WRITE
        },
        madd,
    ),
    (
        Spec {
            name: "bf.insert",
            arity: -4,
            summary: "Adds items to a Bloom filter. Can create the filter with the given parameters.",
            complexity: PER_ITEM,
            usage: "key [CAPACITY capacity] [ERROR error-rate] [EXPANSION expansion] [NOCREATE] [NONSCALING] \
                    ITEMS item [item ...]",
            ..WRITE
        },
        insert,
    ),
    (
        Spec {
            name: "bf.exists",
            arity: 3,
            member: 2,
            summary: "Determines whether an item was probably added to a Bloom filter.",
            complexity: PER_ITEM,
            usage: "key item",
            ..READ
        },
        filter::exists::<BloomFilter>,
    ),
    (
        Spec {
            name: "bf.mexists",
            arity: -3,
            summary: "Determines for several items whether they were probably added to a Bloom filter.",
            complexity: PER_ITEM,
            usage: "key item [item ...]",
            ..READ
        },
        filter::mexists::<BloomFilter>,
    ),
    (
        Spec {
            name: "bf.card",
            arity: 2,
            since: "2.4.4",
            summary: "Returns the number of items that a Bloom filter has accepted as new.",
            usage: "key",
            ..fast(READ)
        },
        card,
    ),
    (
        Spec {
            name: "bf.info",
            arity: -2,
            summary: "Returns information about a Bloom filter.",
            usage: "key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
            ..fast(READ)
        },
        info,
    ),
    (
        Spec {
            name: "bf.debug",
            arity: 2,
            summary: "Describes the sub-filters of a Bloom filter.",
            usage: "key",
            ..READ
        },
        debug,
    ),
    (
        Spec {
            name: "bf.scandump",
            arity: 3,
            summary: "Returns the next chunk of a Bloom filter, for BF.LOADCHUNK.",
            complexity: "O(N) for a chunk of N bytes.",
            usage: "key iterator",
            ..READ
        },
        scandump,
    ),
    (
        Spec {
            name: "bf.loadchunk",
            arity: 4,
            summary: "Restores a chunk of a Bloom filter that BF.SCANDUMP has returned.",
            complexity: "O(N) for a chunk of N bytes.",
            usage: "key iterator data",
            ..WRITE
        },
        loadchunk,
    ),
];

const BAD_DATA: CmdError = CmdError::new("ERR received bad data");
/// Higher error rates are accepted, and replaced with this one.
const MAX_ERROR_RATE: f64 = 0.25;
/// The bits of an item are prefetched this many items ahead.
const PREFETCH_DISTANCE: usize = 2;

struct BloomInsertion {
    options: BloomOptions,
    can_create: bool,
}

impl BloomInsertion {
    fn with_defaults(config: &Config) -> BloomInsertion {
        let options = BloomOptions {
            error_rate: config.bf_error_rate,
            capacity: config.bf_initial_size,
            expansion: config.bf_expansion_factor.into(),
            can_scale: true,
        };
        BloomInsertion { options, can_create: true }
    }
}

impl Insertion for BloomInsertion {
    type Filter = BloomFilter;

    fn create(&self, limits: &dyn Limits) -> Result<BloomFilter, CmdError> {
        if self.can_create { create(self.options, limits) } else { Err(NOT_FOUND) }
    }

    fn add_items(
        &self,
        filter: &mut BloomFilter,
        items: Args<'_>,
        budget: &Budget,
    ) -> Result<Vec<AddResult>, CmdError> {
        // Set bits cannot be cleared again, so the budget decides before the first item.
        let probes = filter.probes();
        (1..items.len()).try_for_each(|_| charge_item(budget, b"", probes))?;
        let bytes = match filter.growth_bytes(items.len()) {
            0 => 0,
            _ => filter.growth_bytes(items.iter().filter(|item| !filter.contains(item)).count()),
        };
        budget.check_block(bytes).and_then(|()| budget.reserve(bytes))?;
        let unlimited = Budget::unlimited();
        let add = |(index, item): (usize, &[u8])| {
            if let Some(later) = items.try_get(index + PREFETCH_DISTANCE) {
                filter.prefetch(later);
            }
            filter.add(item, &RequestLimits::for_growth(&unlimited))
        };
        Ok(items.iter().enumerate().map(add).collect())
    }
}

fn create(options: BloomOptions, limits: &dyn Limits) -> Result<BloomFilter, CmdError> {
    let options = BloomOptions { error_rate: options.error_rate.min(MAX_ERROR_RATE), ..options };
    BloomFilter::new(options, limits).map_err(|failure| match failure {
        Failure::OverLimit => NO_MEMORY,
        Failure::Invalid | Failure::Full => CmdError::new("ERR could not create filter"),
    })
}

fn is_valid_error_rate(rate: &f64) -> bool {
    *rate > 0.0 && *rate < 1.0
}

fn parse_expansion(bytes: &[u8]) -> Option<u32> {
    parse_within(bytes, 0..=MAX_EXPANSION.into())
}

fn reserve(ctx: &mut Ctx<'_>) -> CmdResult {
    check_arity(ctx, ctx.args.len() <= 7)?;
    let (args, mut options) = (ctx.args, BloomInsertion::with_defaults(ctx.config).options);
    options.error_rate = parse_f64(args.get(2)).ok_or(CmdError::new("ERR bad error rate"))?;
    if !is_valid_error_rate(&options.error_rate) {
        return Err(CmdError::new("ERR error rate must be in the range (0.000000, 1.000000)"));
    }
    parse_i64(args.get(3)).ok_or(CmdError::new("ERR bad capacity"))?;
    options.capacity = parse_within(args.get(3), 1..=MAX_CAPACITY)
        .ok_or(CmdError::new("ERR capacity must be in the range [1, 1073741824]"))?;
    options.can_scale = after_keyword(args.skip(4), "NONSCALING").is_none();
    if let Some(rest) = after_keyword(args.skip(4), "EXPANSION") {
        let text = rest.try_get(0).ok_or(CmdError::new("ERR no expansion"))?;
        if parse_i64(text).ok_or(CmdError::new("ERR bad expansion"))? != 0 && !options.can_scale {
            return Err(CmdError::new("Nonscaling filters cannot expand"));
        }
        options.expansion =
            parse_expansion(text).ok_or(CmdError::new("ERR expansion must be in the range [0, 32768]"))?;
    }
    filter::reserve(ctx, |limits| create(options, limits))
}

fn add_error(failure: Failure) -> CmdError {
    match failure {
        Failure::Full => CmdError::new("ERR non scaling filter is full"),
        Failure::Invalid | Failure::OverLimit => CmdError::new("ERR problem inserting into filter"),
    }
}

fn add(ctx: &mut Ctx<'_>) -> CmdResult {
    let results = filter::insert(ctx, &BloomInsertion::with_defaults(ctx.config), 2)?;
    // RedisBloom also replicates an addition that it has refused, so this refusal is no divergence.
    let is_repeated_refusal = ctx.is_applying && results[0] == Err(Failure::Full);
    ctx.reply.bool(!is_repeated_refusal && results[0].map_err(add_error)?);
    Ok(Outcome::Done)
}

/// Adds items and replies with one result per item. As in Redis, if an item is rejected because the filter is
/// full, the reply ends with that error.
fn add_several(ctx: &mut Ctx<'_>, insertion: &BloomInsertion, first_item: usize) -> CmdResult {
    let mut results = filter::insert(ctx, insertion, first_item)?;
    if let Some(index) = results.iter().position(|result| *result == Err(Failure::Full)) {
        results.truncate(index + 1);
    }
    ctx.reply.array(results.len());
    for result in results {
        match result {
            Ok(is_new) => ctx.reply.bool(is_new),
            Err(failure) => ctx.reply.error(add_error(failure).as_bytes()),
        }
    }
    Ok(Outcome::Done)
}

fn madd(ctx: &mut Ctx<'_>) -> CmdResult {
    add_several(ctx, &BloomInsertion::with_defaults(ctx.config), 2)
}

fn insert(ctx: &mut Ctx<'_>) -> CmdResult {
    let (mut insertion, mut cursor) =
        (BloomInsertion::with_defaults(ctx.config), ArgCursor::new(ctx.args, 2));
    let mut next = || cursor.take().map_err(|_| error::wrong_arity(ctx.name));
    let options = &mut insertion.options;
    loop {
        // Redis looks only at the letters that distinguish the options, so applications may abbreviate them.
        match next()? {
            [b'i' | b'I', ..] => break,
            [b'e' | b'E', b'r' | b'R', ..] => {
                let rate = parse_f64(next()?).filter(is_valid_error_rate);
                options.error_rate = rate.ok_or(CmdError::new("Bad error rate"))?;
            }
            [b'e' | b'E', ..] => {
                options.expansion = parse_expansion(next()?).ok_or(CmdError::new("Bad expansion"))?;
            }
            [b'c' | b'C', ..] => {
                options.capacity = parse_within(next()?, 1..=MAX_CAPACITY).ok_or(BAD_CAPACITY)?
            }
            [b'n' | b'N', _, b'c' | b'C', ..] => insertion.can_create = false,
            [b'n' | b'N', ..] => options.can_scale = false,
            _ => return Err(UNKNOWN_ARGUMENT),
        }
    }
    check_arity(ctx, !cursor.is_done())?;
    add_several(ctx, &insertion, cursor.index())
}

fn card(ctx: &mut Ctx<'_>) -> CmdResult {
    let key = ctx.key(1);
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::BloomFilter)?;
    ctx.reply.int(entry.as_deref().and_then(module_type::view).map_or(0, BloomFilter::items) as i64);
    Ok(Outcome::Done)
}

/// A field of BF.INFO.
struct InfoField {
    keyword: &'static str,
    name: &'static str,
    value: fn(&BloomFilter) -> Option<u64>,
}

const INFO_FIELDS: &[InfoField] = &[
    InfoField { keyword: "CAPACITY", name: "Capacity", value: |filter| Some(filter.capacity()) },
    InfoField { keyword: "SIZE", name: "Size", value: |filter| Some(filter.memory_bytes() as u64) },
    InfoField {
        keyword: "FILTERS",
        name: "Number of filters",
        value: |filter| Some(filter.sub_filters().len() as u64),
    },
    InfoField { keyword: "ITEMS", name: "Number of items inserted", value: |filter| Some(filter.items()) },
    InfoField {
        keyword: "EXPANSION",
        name: "Expansion rate",
        value: |filter| filter.expansion().map(u64::from),
    },
];

impl InfoField {
    fn reply_value(&self, filter: &BloomFilter, reply: &mut Reply) {
        match (self.value)(filter) {
            Some(value) => reply.int(value as i64),
            None => reply.null(),
        }
    }
}

fn info(ctx: &mut Ctx<'_>) -> CmdResult {
    check_arity(ctx, ctx.args.len() <= 3)?;
    read::<BloomFilter>(ctx, NOT_FOUND, |filter, call| {
        let mut fields = INFO_FIELDS;
        if let Some(keyword) = call.args.try_get(2) {
            let field = INFO_FIELDS.iter().find(|field| is_keyword(keyword, field.keyword));
            let field = field.ok_or(CmdError::new("Invalid information value"))?;
            if call.reply.proto == Proto::Resp2 {
                call.reply.array(1);
                field.reply_value(filter, call.reply);
                return Ok(());
            }
            fields = std::slice::from_ref(field);
        }
        call.reply.map(fields.len());
        for field in fields {
            call.reply.simple(field.name);
            field.reply_value(filter, call.reply);
        }
        Ok(())
    })
}

/// Formats a number between 0 and 1 like `%g` in C.
fn format_rate(rate: f64) -> String {
    let trim = |digits: &str| digits.trim_end_matches('0').trim_end_matches('.').to_owned();
    let scientific = format!("{rate:.5e}");
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    match exponent.trim_start_matches('-').parse::<usize>().expect("the exponent is a number") {
        places @ ..=4 => trim(&format!("{rate:.*}", places + 5)),
        places => format!("{}e-{places:02}", trim(mantissa)),
    }
}

fn debug(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<BloomFilter>(ctx, NOT_FOUND, |filter, call| {
        call.reply.array(1 + filter.sub_filters().len());
        call.reply.bulk_str(&format!("size:{}", filter.items()));
        for sub_filter in filter.sub_filters() {
            let shape = sub_filter.shape();
            call.reply.bulk_str(&format!(
                "bytes:{} bits:{} hashes:{} hashwidth:{} capacity:{} size:{} ratio:{}",
                shape.bytes(),
                shape.bits,
                shape.hashes,
                filter.hash_bits(),
                shape.capacity,
                sub_filter.items(),
                format_rate(shape.error_rate)
            ));
        }
        Ok(())
    })
}

fn scandump(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<BloomFilter>(ctx, NOT_FOUND, |filter, call| {
        let cursor = parse_i64(call.args.get(2)).ok_or(CmdError::new("Second argument must be numeric"))?;
        if !filter::reply_chunk(filter, cursor, call.reply) {
            call.reply.array(2);
            call.reply.int(0);
            call.reply.bulk(b"");
        }
        Ok(())
    })
}

fn loadchunk(ctx: &mut Ctx<'_>) -> CmdResult {
    let cursor = parse_i64(ctx.args.get(2)).ok_or(CmdError::new("ERR Second argument must be numeric"))?;
    let (key, data) = (ctx.key(1), ctx.args.get(3));
    if cursor == HEADER_CURSOR && !ctx.ks.exists(ctx.db, key) {
        return filter::reserve(ctx, |limits| {
            let filter = BloomFilter::from_header(data, limits);
            filter.map_err(|failure| if failure == Failure::OverLimit { NO_MEMORY } else { BAD_DATA })
        });
    }
    write::<BloomFilter>(ctx, NOT_FOUND, |filter, call| {
        filter.load_chunk(cursor, data).map_err(|error| match error {
            ChunkError::InvalidCursor => BAD_DATA,
            ChunkError::OutsideArrays => CmdError::new("ERR invalid offset - no link found"),
            ChunkError::TooLong => CmdError::new("ERR invalid chunk - Too big for current filter"),
        })?;
        call.reply.ok();
        Ok(())
    })
}
