//! The commands of t-digests.

use super::{
    FIRST_SOURCE, MERGE_KEYS, RequestLimits, after_keyword, check_arity, check_unused, fast, read, reply_map,
    store_and_reply, write,
};
use aikv_db::command::spec::{Acl, Spec};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn, Outcome, check_type, error};
use aikv_db::keyspace::TtlUpdate;
use aikv_db::keyspace::change_log::event;
use aikv_db::resp::Reply;
use aikv_db::value::ValueType;
use aikv_db::value::module_type::{self, ModuleValue};
use aikv_db::value::sketch::t_digest::{Distribution, TDigest};
use aikv_sys::util::num::{parse_f64, parse_i64};
use std::ops::Range;

const READ: Spec =
    Spec { group: "tdigest", acl: Acl::TDIGEST.with(Acl::READ), since: "2.4.0", ..super::READ };
const WRITE: Spec =
    Spec { group: "tdigest", acl: Acl::TDIGEST.with(Acl::WRITE), since: "2.4.0", ..super::WRITE };
const QUERY: Spec = Spec {
    arity: -3,
    complexity: "O((C+N)*log(C)) for C centroids and N arguments.",
    usage: "key value [value ...]",
    ..fast(READ)
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "tdigest.create",
            arity: -2,
            summary: "Creates an empty t-digest, which estimates the quantiles of a series of numbers.",
            usage: "key [COMPRESSION compression]",
            ..fast(WRITE)
        },
        create,
    ),
    (
        Spec {
            name: "tdigest.reset",
            arity: 2,
            summary: "Removes all observations from a t-digest.",
            usage: "key",
            ..fast(WRITE)
        },
        reset,
    ),
    (
        Spec {
            name: "tdigest.add",
            arity: -3,
            summary: "Adds observations to a t-digest.",
            complexity: "O(log(C)) amortized for each value, where C is the compression.",
            usage: "key value [value ...]",
            ..WRITE
        },
        add,
    ),
    (
        Spec {
            name: "tdigest.merge",
            arity: -4,
            keys: MERGE_KEYS,
            summary: "Merges t-digests into another one. Creates the destination if it doesn't exist.",
            complexity: "O(N*C*log(C)) for N sources with C centroids each.",
            usage: "destination numkeys source [source ...] [COMPRESSION compression] [OVERRIDE]",
            ..WRITE
        },
        merge,
    ),
    (
        Spec {
            name: "tdigest.min",
            arity: 2,
            summary: "Returns the smallest observation of a t-digest.",
            usage: "key",
            ..fast(READ)
        },
        |ctx| extreme(ctx, TDigest::min),
    ),
    (
        Spec {
            name: "tdigest.max",
            arity: 2,
            summary: "Returns the largest observation of a t-digest.",
            usage: "key",
            ..fast(READ)
        },
        |ctx| extreme(ctx, TDigest::max),
    ),
    (
        Spec {
            name: "tdigest.quantile",
            summary: "Estimates the values of a t-digest at given quantiles.",
            usage: "key quantile [quantile ...]",
            ..QUERY
        },
        quantile,
    ),
    (
        Spec {
            name: "tdigest.cdf",
            summary: "Estimates the fractions of the observations of a t-digest that lie below given values.",
            ..QUERY
        },
        cdf,
    ),
    (
        Spec {
            name: "tdigest.rank",
            summary: "Estimates how many observations of a t-digest are smaller than given values.",
            ..QUERY
        },
        |ctx| rank(ctx, |all, value| all.rank(value)),
    ),
    (
        Spec {
            name: "tdigest.revrank",
            summary: "Estimates how many observations of a t-digest are larger than given values.",
            ..QUERY
        },
        |ctx| rank(ctx, |all, value| all.reverse_rank(value)),
    ),
    (
        Spec {
            name: "tdigest.byrank",
            summary: "Estimates the observations of a t-digest at given ranks, in ascending order.",
            usage: "key rank [rank ...]",
            ..QUERY
        },
        |ctx| by_rank(ctx, |all, rank| all.value_at_rank(rank)),
    ),
    (
        Spec {
            name: "tdigest.byrevrank",
            summary: "Estimates the observations of a t-digest at given ranks, in descending order.",
            usage: "key rank [rank ...]",
            ..QUERY
        },
        |ctx| by_rank(ctx, |all, rank| all.value_at_reverse_rank(rank)),
    ),
    (
        Spec {
            name: "tdigest.trimmed_mean",
            arity: 4,
            summary: "Estimates the mean of the observations of a t-digest between two quantiles.",
            complexity: "O(C*log(C)) for C centroids.",
            usage: "key low-cut-quantile high-cut-quantile",
            ..READ
        },
        trimmed_mean,
    ),
    (
        Spec {
            name: "tdigest.info",
            arity: 2,
            summary: "Returns information about a t-digest.",
            usage: "key",
            ..fast(READ)
        },
        info,
    ),
];

const MISSING: CmdError = CmdError::new("ERR T-Digest: key does not exist");
const WRONG_KEYWORD: CmdError = CmdError::new("ERR T-Digest: wrong keyword");
const DEFAULT_COMPRESSION: u64 = 100;
/// The rank of every value in an empty digest.
const EMPTY_RANK: i64 = -2;

fn parse_compression(bytes: &[u8]) -> Result<u64, CmdError> {
    match parse_i64(bytes) {
        None => Err(CmdError::new("ERR T-Digest: error parsing compression parameter")),
        Some(..=0) => {
            Err(CmdError::new("ERR T-Digest: compression parameter needs to be a positive integer"))
        }
        Some(compression) => Ok(compression as u64),
    }
}

fn create(ctx: &mut Ctx<'_>) -> CmdResult {
    check_arity(ctx, matches!(ctx.args.len(), 2 | 4))?;
    check_unused::<TDigest>(ctx, CmdError::new("ERR T-Digest: key already exists"))?;
    let mut compression = DEFAULT_COMPRESSION;
    if let Some(text) = ctx.args.try_get(3) {
        after_keyword(ctx.args.skip(2), "COMPRESSION").ok_or(WRONG_KEYWORD)?;
        compression = parse_compression(text)?;
    }
    let digest = TDigest::new(compression, &RequestLimits::for_creation(ctx))
        .map_err(|_| CmdError::new("ERR T-Digest: allocation failed"))?;
    store_and_reply(ctx, digest)
}

fn reset(ctx: &mut Ctx<'_>) -> CmdResult {
    write::<TDigest>(ctx, MISSING, |digest, call| {
        digest.reset();
        call.reply.ok();
        Ok(())
    })
}

fn parse_observation(bytes: &[u8]) -> Result<f64, CmdError> {
    match parse_f64(bytes) {
        None => Err(CmdError::new("ERR T-Digest: error parsing val parameter")),
        Some(value) if value.is_finite() => Ok(value),
        Some(_) => Err(CmdError::new("ERR T-Digest: val parameter needs to be a finite number")),
    }
}

fn add(ctx: &mut Ctx<'_>) -> CmdResult {
    write::<TDigest>(ctx, MISSING, |digest, call| {
        let values: Vec<f64> = call.args.skip(2).iter().map(parse_observation).collect::<Result<_, _>>()?;
        digest.add(&values)?;
        call.reply.ok();
        Ok(())
    })
}

/// The arguments of TDIGEST.MERGE.
struct MergeRequest {
    /// The indexes of the source arguments.
    sources: Range<usize>,
    compression: Option<u64>,
    is_override: bool,
}

impl MergeRequest {
    fn parse(ctx: &Ctx<'_>) -> Result<MergeRequest, CmdError> {
        let end = match parse_i64(ctx.args.get(2)) {
            None => return Err(CmdError::new("ERR T-Digest: error parsing numkeys")),
            Some(..=0) => return Err(CmdError::new("ERR T-Digest: numkeys needs to be a positive integer")),
            Some(count) => FIRST_SOURCE + count as usize,
        };
        check_arity(ctx, end <= ctx.args.len())?;
        let options = ctx.args.skip(end);
        let compression = after_keyword(options, "COMPRESSION")
            .map(|rest| parse_compression(rest.try_get(0).ok_or_else(|| error::wrong_arity(ctx.name))?))
            .transpose()?;
        let is_override = after_keyword(options, "OVERRIDE").is_some();
        if !options.is_empty() && compression.is_none() && !is_override {
            return Err(WRONG_KEYWORD);
        }
        Ok(MergeRequest { sources: FIRST_SOURCE..end, compression, is_override })
    }
}

/// Returns the compression of the digest that an argument names, or `None` if there is no such key.
fn compression_of(ctx: &mut Ctx<'_>, index: usize) -> Result<Option<u64>, CmdError> {
    let key = ctx.key(index);
    let entry = check_type(ctx.ks.read(ctx.db, key), ValueType::TDigest)?;
    Ok(entry.as_deref().and_then(module_type::view::<TDigest>).map(|digest| digest.compression().into()))
}

fn merge(ctx: &mut Ctx<'_>) -> CmdResult {
    let old_compression = compression_of(ctx, 1)?;
    let request = MergeRequest::parse(ctx)?;
    let mut highest = 0;
    for index in request.sources.clone() {
        highest = highest.max(compression_of(ctx, index)?.ok_or(MISSING)?);
    }
    let kept_compression = old_compression.filter(|_| !request.is_override);
    let compression = request.compression.or(kept_compression).unwrap_or(highest);
    let mut result = TDigest::new(compression, &RequestLimits::for_creation(ctx))
        .map_err(|_| CmdError::new("ERR T-Digest: allocation of destination digest failed"))?;
    for index in kept_compression.map(|_| 1).into_iter().chain(request.sources) {
        let entry = ctx.ks.peek(ctx.db, ctx.key(index));
        let source: &TDigest = entry.as_deref().and_then(module_type::view).ok_or(MISSING)?;
        // Both digests are sorted, which costs more per centroid in a large digest.
        let centroids = result.totals().centroids + source.totals().centroids;
        ctx.budget.charge(centroids * ((centroids >> 10) + 2).ilog2() as usize)?;
        result.add_digest(source)?;
    }
    // As in Redis, the result is a new key without a TTL.
    let key = ctx.key(1);
    ctx.ks.set(ctx.db, key, ValueType::TDigest, module_type::payload(result), TtlUpdate::Clear);
    ctx.ks.record_write(ctx.db, key.bytes, event::NONE);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn extreme(ctx: &mut Ctx<'_>, get: fn(&TDigest) -> Option<f64>) -> CmdResult {
    read::<TDigest>(ctx, MISSING, |digest, call| {
        reply_estimate(call.reply, get(digest));
        Ok(())
    })
}

/// Writes an estimate. `None`, the result for an empty digest, is written as NaN.
fn reply_estimate(reply: &mut Reply, estimate: Option<f64>) {
    reply.double(estimate.unwrap_or(f64::NAN));
}

/// Replies with an estimate for each argument after the key. If the digest is empty, `write_estimate`
/// receives `None`.
fn query<I, E>(
    ctx: &mut Ctx<'_>,
    parse: impl Fn(&[u8]) -> Result<I, CmdError>,
    estimate: impl Fn(&Distribution<'_>, I) -> E,
    write_estimate: impl Fn(&mut Reply, Option<E>),
) -> CmdResult {
    read::<TDigest>(ctx, MISSING, |digest, call| {
        let (distribution, arguments) = (digest.distribution(), call.args.skip(2));
        call.reply.array(arguments.len());
        for argument in arguments.iter() {
            let input = parse(argument)?;
            write_estimate(call.reply, distribution.map(|distribution| estimate(&distribution, input)));
        }
        Ok(())
    })
}

fn is_fraction(number: f64) -> bool {
    (0.0..=1.0).contains(&number)
}

fn quantile(ctx: &mut Ctx<'_>) -> CmdResult {
    let parse = |bytes: &[u8]| match parse_f64(bytes) {
        None => Err(CmdError::new("ERR T-Digest: error parsing quantile")),
        Some(fraction) if is_fraction(fraction) => Ok(fraction),
        Some(_) => Err(CmdError::new("ERR T-Digest: quantile should be in [0,1]")),
    };
    query(ctx, parse, |all, fraction| all.quantile(fraction), reply_estimate)
}

fn cdf(ctx: &mut Ctx<'_>) -> CmdResult {
    let parse = |bytes: &[u8]| parse_f64(bytes).ok_or(CmdError::new("ERR T-Digest: error parsing cdf"));
    query(ctx, parse, |all, value| all.cdf(value), reply_estimate)
}

fn rank(ctx: &mut Ctx<'_>, estimate: fn(&Distribution<'_>, f64) -> i64) -> CmdResult {
    let parse = |bytes: &[u8]| parse_f64(bytes).ok_or(CmdError::new("ERR T-Digest: error parsing value"));
    query(ctx, parse, estimate, |reply, rank| reply.int(rank.unwrap_or(EMPTY_RANK)))
}

fn by_rank(ctx: &mut Ctx<'_>, estimate: fn(&Distribution<'_>, u64) -> f64) -> CmdResult {
    let parse = |bytes: &[u8]| {
        let rank = parse_i64(bytes).ok_or(CmdError::new("ERR T-Digest: error parsing rank"))?;
        u64::try_from(rank).map_err(|_| CmdError::new("ERR T-Digest: rank needs to be non negative"))
    };
    query(ctx, parse, estimate, reply_estimate)
}

fn trimmed_mean(ctx: &mut Ctx<'_>) -> CmdResult {
    const BAD_LOW: CmdError = CmdError::new("ERR T-Digest: error parsing low_cut_percentile");
    const BAD_HIGH: CmdError = CmdError::new("ERR T-Digest: error parsing high_cut_percentile");
    const OUT_OF_RANGE: CmdError =
        CmdError::new("ERR T-Digest: low_cut_percentile and high_cut_percentile should be in [0,1]");
    const EMPTY_RANGE: CmdError =
        CmdError::new("ERR T-Digest: low_cut_percentile should be lower than high_cut_percentile");
    read::<TDigest>(ctx, MISSING, |digest, call| {
        let low = parse_f64(call.args.get(2)).ok_or(BAD_LOW)?;
        let high = parse_f64(call.args.get(3)).ok_or(BAD_HIGH)?;
        if !is_fraction(low) || !is_fraction(high) {
            return Err(OUT_OF_RANGE);
        }
        if low >= high {
            return Err(EMPTY_RANGE);
        }
        reply_estimate(call.reply, digest.distribution().map(|all| all.trimmed_mean(low, high)));
        Ok(())
    })
}

fn info(ctx: &mut Ctx<'_>) -> CmdResult {
    read::<TDigest>(ctx, MISSING, |digest, call| {
        let (all, merged) = (digest.totals(), digest.merged());
        let fields = [
            ("Compression", digest.compression().into()),
            ("Capacity", digest.capacity() as u64),
            ("Merged nodes", merged.centroids as u64),
            ("Unmerged nodes", (all.centroids - merged.centroids) as u64),
            ("Merged weight", merged.observations),
            ("Unmerged weight", all.observations - merged.observations),
            ("Observations", all.observations),
            ("Total compressions", digest.merges()),
            ("Memory usage", digest.memory_bytes() as u64),
        ];
        reply_map(call.reply, &fields);
        Ok(())
    })
}
