//! The commands that read a vector set without searching it.

use super::set_of;
use super::similar::{Details, reply_neighbors, reply_optional};
use aikv_db::command::args::{PICK_STEPS, is_keyword, repeated_count};
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome, error};
use aikv_db::resp::Reply;
use aikv_db::value::vectorset::VectorSet;
use aikv_sys::util::num::parse_i64;
use aikv_sys::util::rng::Rng;
use aikv_vector::{Neighbor, NodeId, Quantization};
use std::collections::HashMap;
use std::ops::Bound;

/// Calls `write_reply` with the set at the command's key, or with `None` if the key is missing.
fn with_set(ctx: &mut Ctx<'_>, write_reply: impl FnOnce(Option<&VectorSet>, &mut Reply)) -> CmdResult {
    let entry = ctx.ks.read(ctx.db, ctx.key(1));
    write_reply(set_of(entry.as_deref())?, ctx.reply);
    Ok(Outcome::Done)
}

/// Calls `write_reply` with the element whose name is at argument 2. Replies with null if the key or the
/// element is missing.
fn with_element(ctx: &mut Ctx<'_>, write_reply: impl FnOnce(&VectorSet, NodeId, &mut Reply)) -> CmdResult {
    let name = ctx.args.get(2);
    with_set(ctx, |set, reply| match set.and_then(|set| Some((set, set.find(name)?))) {
        Some((set, id)) => write_reply(set, id, reply),
        None => reply.null(),
    })
}

fn quantization_name(quantization: Quantization) -> &'static str {
    match quantization {
        Quantization::Float => "f32",
        Quantization::Int8 => "int8",
        Quantization::Binary => "bin",
    }
}

pub(super) fn vcard(ctx: &mut Ctx<'_>) -> CmdResult {
    with_set(ctx, |set, reply| reply.len_int(set.map_or(0, VectorSet::len)))
}

pub(super) fn vdim(ctx: &mut Ctx<'_>) -> CmdResult {
    let entry = ctx.ks.read(ctx.db, ctx.key(1));
    let set = set_of(entry.as_deref())?.ok_or(CmdError::new("ERR key does not exist"))?;
    ctx.reply.len_int(set.shape().dim);
    Ok(Outcome::Done)
}

pub(super) fn vismember(ctx: &mut Ctx<'_>) -> CmdResult {
    let name = ctx.args.get(2);
    with_set(ctx, |set, reply| reply.bool(set.is_some_and(|set| set.find(name).is_some())))
}

pub(super) fn vgetattr(ctx: &mut Ctx<'_>) -> CmdResult {
    with_element(ctx, |set, id, reply| reply_optional(reply, set.attributes(id)))
}

pub(super) fn vemb(ctx: &mut Ctx<'_>) -> CmdResult {
    if !(3..ctx.args.len()).all(|at| is_keyword(ctx.args.get(at), "RAW")) {
        return Err(CmdError::new("ERR invalid option"));
    }
    if ctx.args.len() > 3 {
        return with_element(ctx, reply_code);
    }
    with_element(ctx, |set, id, reply| {
        reply.array(set.shape().dim);
        for component in set.index().vector(id) {
            reply.double(f64::from(component));
        }
    })
}

fn reply_code(set: &VectorSet, id: NodeId, reply: &mut Reply) {
    let (code, quantization) = (set.index().code(id), set.shape().quantization);
    let has_range = quantization == Quantization::Int8;
    reply.array(3 + usize::from(has_range));
    reply.simple(quantization_name(quantization));
    reply.bulk(code.bytes());
    reply.double(f64::from(code.norm()));
    if has_range {
        reply.double(f64::from(code.range()));
    }
}

pub(super) fn vinfo(ctx: &mut Ctx<'_>) -> CmdResult {
    with_set(ctx, |set, reply| {
        let Some(set) = set else { return reply.null_array() };
        let numbers = [
            ("hnsw-m", set.shape().m),
            ("vector-dim", set.shape().dim),
            ("projection-input-dim", set.projection().map_or(0, |projection| projection.input_dim())),
            ("size", set.len()),
            ("max-level", set.index().max_level()),
            ("attributes-count", set.attributes_count()),
            ("vset-uid", set.uid() as usize),
            ("hnsw-max-node-uid", set.insertions() as usize),
        ];
        reply.map(1 + numbers.len());
        reply.simple("quant-type");
        reply.simple(quantization_name(set.shape().quantization));
        for (field, number) in numbers {
            reply.simple(field);
            reply.len_int(number);
        }
    })
}

pub(super) fn vlinks(ctx: &mut Ctx<'_>) -> CmdResult {
    let with_scores = ctx.args.try_get(3).is_some_and(|option| is_keyword(option, "WITHSCORES"));
    if ctx.args.len() != 3 + usize::from(with_scores) {
        return Err(error::wrong_arity("VLINKS"));
    }
    with_element(ctx, |set, id, reply| {
        let index = set.index();
        reply.array(index.levels(id));
        for level in (0..index.levels(id)).rev() {
            let neighbor = |link: &NodeId| Neighbor { id: *link, distance: index.distance(id, *link) };
            let neighbors: Vec<Neighbor> = index.links(id, level).iter().map(neighbor).collect();
            reply_neighbors(reply, set, &neighbors, Details { with_scores, with_attributes: false });
        }
    })
}

/// Parses the optional count at index `at`, which must be the last argument.
fn parse_count(ctx: &Ctx<'_>, at: usize, invalid: CmdError) -> Result<Option<i64>, CmdError> {
    if ctx.args.len() > at + 1 {
        return Err(error::wrong_arity(&ctx.name.to_uppercase()));
    }
    ctx.args.try_get(at).map(|count| parse_i64(count).ok_or(invalid)).transpose()
}

pub(super) fn vrandmember(ctx: &mut Ctx<'_>) -> CmdResult {
    let count = parse_count(ctx, 2, CmdError::new("ERR COUNT value is not an integer"))?;
    if count == Some(i64::MIN) {
        return Err(CmdError::new("ERR COUNT value is out of range"));
    }
    let mut rng = Rng::from_seed(ctx.ks.rng.next_u64());
    let entry = ctx.ks.read(ctx.db, ctx.key(1));
    let mut pick = |set: &VectorSet| NodeId::new(rng.below(set.len() as u64) as u32);
    match (set_of(entry.as_deref())?, count) {
        (set, None) => reply_optional(ctx.reply, set.map(|set| set.name(pick(set)))),
        (None, Some(_)) => ctx.reply.array(0),
        (Some(set), Some(count @ 0..)) => reply_sample(ctx.reply, set, count as usize, &mut rng),
        (Some(set), Some(count)) => {
            let picks = repeated_count(count)?;
            ctx.reply.array(picks);
            for _ in 0..picks {
                if ctx.reply.is_full() {
                    break;
                }
                // Reading the name of a random element misses the CPU cache several times.
                ctx.budget.charge(3 * PICK_STEPS)?;
                ctx.reply.bulk(set.name(pick(set)));
            }
        }
    }
    Ok(Outcome::Done)
}

/// Replies with distinct elements, using a Fisher-Yates shuffle that stores only the displaced positions.
fn reply_sample(reply: &mut Reply, set: &VectorSet, count: usize, rng: &mut Rng) {
    let count = count.min(set.len());
    let mut displaced: HashMap<u32, u32> = HashMap::new();
    reply.array(count);
    for last in (0..set.len() as u32).rev().take(count) {
        let position = rng.below(u64::from(last) + 1) as u32;
        let replacement = displaced.get(&last).copied().unwrap_or(last);
        let chosen = displaced.insert(position, replacement).unwrap_or(position);
        reply.bulk(set.name(NodeId::new(chosen)));
    }
}

fn parse_bound(bytes: &[u8]) -> Option<Bound<&[u8]>> {
    match bytes {
        b"-" | b"+" => Some(Bound::Unbounded),
        [b'[', name @ ..] if !name.is_empty() => Some(Bound::Included(name)),
        [b'(', name @ ..] if !name.is_empty() => Some(Bound::Excluded(name)),
        _ => None,
    }
}

pub(super) fn vrange(ctx: &mut Ctx<'_>) -> CmdResult {
    let count = parse_count(ctx, 4, CmdError::new("ERR invalid COUNT value"))?;
    let limit = count.and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX);
    let (min, max) = (ctx.args.get(2), ctx.args.get(3));
    let start = parse_bound(min).ok_or(CmdError::new("ERR invalid start range format"))?;
    let end = parse_bound(max).ok_or(CmdError::new("ERR invalid end range format"))?;
    if min == b"+" || max == b"-" {
        return Err(CmdError::new("ERR '-' can only be used as first argument, '+' only as second"));
    }
    with_set(ctx, |set, reply| {
        let names: Vec<&[u8]> = set.into_iter().flat_map(|set| set.range(start, end)).take(limit).collect();
        reply.array(names.len());
        for name in names {
            reply.bulk(name);
        }
    })
}
