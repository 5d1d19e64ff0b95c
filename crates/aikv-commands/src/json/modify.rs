//! JSON commands that modify numbers, Booleans, strings and arrays in place.

use super::common::{
    self, NO_KEY, NOT_ON_RESP2, PathArg, ReplyFormat, RewrittenKeys, Update, VisitOrder, WRONG_FORMAT,
    check_depth, expected, missing_or, modify_each, text, value, with_code,
};
use super::read::{expand, parse_index, reply_text};
use aikv_db::budget::{Estimate, Exceeded};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::{Ctx, Outcome};
use aikv_db::resp::{Proto, Reply};
use aikv_db::value::json::NodeExt;
use aikv_db::value::json::cost::{CopyCost, NODE_STEPS, text_bytes};
use aikv_db::value::json::print::print_list;
use aikv_db::value::json::{JsonView, Node, PrintOptions, parse, print};

const NOT_FINITE: CmdError = CmdError::new("ERR result is not a number");
const OVERFLOW: CmdError = CmdError::new("ERR numeric overflow");
const OUT_OF_BOUNDS: CmdError = CmdError::new("ERR index out of bounds");

/// Applies a closure to each value that matches the path and passes the filter, and records the change. The
/// result has `None` for each match that the filter rejected.
fn modify_matches<T>(
    ctx: &mut Ctx<'_>,
    path_arg: &PathArg<'_>,
    update: &Update<'_>,
    modify: impl FnMut(&mut Node) -> Result<T, CmdError>,
) -> Result<Vec<Option<T>>, CmdError> {
    let key = ctx.key(1);
    let rewritten = RewrittenKeys::plan(ctx, std::slice::from_ref(path_arg))?;
    let mut entry = ctx.ks.write(ctx.db, key);
    let document = entry.as_deref_mut().map(common::of_mut).transpose()?.ok_or(NO_KEY)?;
    let path = path_arg.compile_for_write(document, ctx.budget, ctx.is_applying)?;
    let results = modify_each(document, &path, ctx.budget, update, modify)?;
    drop(entry);
    if results.is_empty() && ctx.is_applying {
        return Err(common::NO_MATCH_IN_LOG);
    }
    if results.iter().any(Option::is_some) {
        ctx.ks.record_write(ctx.db, key.bytes, common::event(update.event));
        rewritten.propagate(ctx);
    }
    Ok(results)
}

/// Returns the result for the last modified value, which is the reply for a legacy path.
fn last_result<T>(results: Vec<Option<T>>, error: impl FnOnce() -> CmdError) -> Result<T, CmdError> {
    results.into_iter().flatten().next_back().ok_or_else(error)
}

// ---- numbers ----

/// An arithmetic operation, with its implementations for integers and for doubles.
pub(super) struct Operation {
    event: &'static str,
    integers: fn(i128, i128) -> Option<i128>,
    /// Replaces `integers` for commands from the AOF or a primary. Such a command may come from Redis Stack,
    /// where an integer overflow wraps around instead of failing.
    wrapping: fn(i64, i64) -> i64,
    doubles: fn(f64, f64) -> f64,
}

impl Operation {
    /// Returns `None` unless both operands and the result are signed or unsigned 64-bit integers.
    fn apply_exactly(&self, a: &Node, b: &Node) -> Option<Node> {
        let integer = |node: &Node| match node.view() {
            JsonView::Int(n) => Some(i128::from(n)),
            JsonView::UInt(n) => Some(i128::from(n)),
            _ => None,
        };
        let result = (self.integers)(integer(a)?, integer(b)?)?;
        result.try_into().map(Node::int).or_else(|_| result.try_into().map(Node::uint)).ok()
    }
}

pub(super) const ADD: Operation = Operation {
    event: "json.numincrby",
    integers: i128::checked_add,
    wrapping: i64::wrapping_add,
    doubles: |a, b| a + b,
};
pub(super) const MULTIPLY: Operation = Operation {
    event: "json.nummultby",
    integers: i128::checked_mul,
    wrapping: i64::wrapping_mul,
    doubles: |a, b| a * b,
};
pub(super) const POWER: Operation = Operation {
    event: "json.numpowby",
    integers: |a, b| a.checked_pow(u32::try_from(b).ok()?),
    wrapping: |a, b| a.wrapping_pow(b as u32),
    doubles: f64::powf,
};

pub(super) fn number(ctx: &mut Ctx<'_>, operation: &Operation) -> CmdResult {
    let path_arg = PathArg::new(ctx.args.get(2))?;
    let raw = text(ctx.args.get(3))?;
    let operand = parse(raw).map_err(with_code);
    let is_applying = ctx.is_applying;
    let is_number = |node: &Node| node.as_f64().is_some();
    let update =
        Update { event: operation.event, order: VisitOrder::MatchOrder, filter: &is_number, cost: None };
    let results = modify_matches(ctx, &path_arg, &update, |node| {
        let operand = operand.as_ref().map_err(CmdError::clone)?;
        let result = match (node.view(), operand.view()) {
            (JsonView::Int(a), JsonView::Int(b)) if is_applying => Node::int((operation.wrapping)(a, b)),
            (JsonView::Int(a), JsonView::Int(b)) => {
                let result = (operation.integers)(a.into(), b.into());
                Node::int(result.and_then(|result| result.try_into().ok()).ok_or(OVERFLOW)?)
            }
            _ if let Some(exact) = operation.apply_exactly(node, operand) => exact,
            _ => {
                let b = operand.as_f64().ok_or(CmdError::new("bad input number"))?;
                let result = (operation.doubles)(node.as_f64().unwrap_or_default(), b);
                if !result.is_finite() {
                    return Err(NOT_FINITE);
                }
                Node::float(result)
            }
        };
        *node = result.clone();
        Ok(result)
    })?;
    if ctx.reply.proto == Proto::Resp3 {
        ctx.reply.array(results.len());
        for result in &results {
            expand(
                result.as_ref().unwrap_or(&Node::NULL),
                ReplyFormat::Expand,
                &PrintOptions::default(),
                ctx.reply,
            );
        }
    } else if path_arg.legacy {
        let result = last_result(results, || path_arg.missing_or("does not contains a number"))?;
        reply_text(&result, ctx.reply);
    } else {
        let (layout, mut out) = (PrintOptions::default(), Vec::with_capacity(24));
        print_list(results.iter(), b'[', b']', &layout, 0, &mut out, |result, out| {
            print(result.as_ref().unwrap_or(&Node::NULL), &layout, 1, out);
        });
        ctx.reply.bulk(&out);
    }
    Ok(Outcome::Done)
}

/// Replies with one integer per match, or null for a match of the wrong type. For a legacy path, replies with
/// only the last integer, or fails with `error` if there is none.
fn reply_counts(
    ctx: &mut Ctx<'_>,
    legacy: bool,
    results: Vec<Option<usize>>,
    error: impl FnOnce() -> CmdError,
) -> CmdResult {
    if legacy {
        ctx.reply.len_int(last_result(results, error)?);
        return Ok(Outcome::Done);
    }
    ctx.reply.array(results.len());
    for result in results {
        match result {
            Some(count) => ctx.reply.len_int(count),
            None => ctx.reply.null(),
        }
    }
    Ok(Outcome::Done)
}

// ---- Booleans, strings and CLEAR ----

pub(super) fn toggle(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::new(ctx.args.get(2))?;
    let is_bool = |node: &Node| matches!(node.view(), JsonView::Bool(_));
    let update = Update { event: "json.toggle", order: VisitOrder::MatchOrder, filter: &is_bool, cost: None };
    let results = modify_matches(ctx, &path_arg, &update, |node| {
        let new = !matches!(node.view(), JsonView::Bool(true));
        *node = Node::bool(new);
        Ok(usize::from(new))
    })?;
    if path_arg.legacy {
        let new = last_result(results, || path_arg.missing_or("not a bool"))?;
        ctx.reply.bulk_str(if new == 1 { "true" } else { "false" });
        return Ok(Outcome::Done);
    }
    reply_counts(ctx, false, results, || NO_KEY)
}

pub(super) fn strappend(ctx: &mut Ctx<'_>) -> CmdResult {
    let (path_arg, raw) = match ctx.args.try_get(3) {
        Some(raw) => (PathArg::new(ctx.args.get(2))?, raw),
        None => (PathArg::ROOT, ctx.args.get(2)),
    };
    let raw = text(raw)?;
    let tail = parse(raw).map_err(with_code);
    let bytes_max = ctx.max_value_bytes();
    let is_text = |node: &Node| matches!(node.view(), JsonView::Text(_));
    let cost = |estimate: &mut Estimate<'_>, node: &Node, earlier: usize| {
        // The string is copied twice, so count twice its new size.
        estimate.add(0, 2 * (node.block_bytes() + (earlier + 1) * raw.len()))
    };
    let update = Update {
        event: "json.strappend",
        order: VisitOrder::MatchOrder,
        filter: &is_text,
        cost: Some(&cost),
    };
    let results = modify_matches(ctx, &path_arg, &update, |node| {
        let JsonView::Text(tail) = tail.as_ref().map_err(CmdError::clone)?.view() else {
            return Err(expected("string", raw));
        };
        let JsonView::Text(old) = node.view() else { return Ok(0) };
        if old.len() + tail.len() > bytes_max {
            return Err(error::STRING_TOO_LONG);
        }
        let new = [old, tail].concat();
        *node = Node::text(&new);
        Ok(new.len())
    })?;
    reply_counts(ctx, path_arg.legacy, results, || path_arg.missing_or("not a string"))
}

pub(super) fn clear(ctx: &mut Ctx<'_>) -> CmdResult {
    if ctx.args.len() > 3 && !ctx.is_applying {
        return Err(error::wrong_arity(ctx.name));
    }
    let path_arg = PathArg::or_root(ctx.args.try_get(2))?;
    let not_clear = |node: &Node| {
        if node.is_container() { node.count() > 0 } else { node.as_f64().is_some_and(|n| n != 0.0) }
    };
    let update =
        Update { event: "json.clear", order: VisitOrder::MatchOrder, filter: &not_clear, cost: None };
    let results = modify_matches(ctx, &path_arg, &update, |node| {
        *node = node.cleared();
        Ok(())
    })?;
    ctx.reply.len_int(results.iter().flatten().count());
    Ok(Outcome::Done)
}

// ---- arrays ----

/// Elements of an array that are shifted in one step of the request budget.
const ELEMENTS_PER_STEP: usize = 4;

/// Adds the cost of shifting all elements of an array.
fn add_shift(estimate: &mut Estimate<'_>, array: &Node, _earlier: usize) -> Result<(), Exceeded> {
    estimate.add(array.count() / ELEMENTS_PER_STEP, 0)
}

/// Returns the position of the element that JSON.ARRPOP removes from an array of `len` elements.
fn pop_position(index: i64, len: usize) -> usize {
    match usize::try_from(index) {
        Ok(at) => at.min(len.saturating_sub(1)),
        Err(_) => len.saturating_sub(index.unsigned_abs() as usize),
    }
}

/// Adds the cost of popping from an array and of replying with the element. `earlier` is the number of
/// elements that the command will already have popped from this array.
fn add_pop(estimate: &mut Estimate<'_>, array: &Node, index: i64, earlier: usize) -> Result<(), Exceeded> {
    let JsonView::Array(elements) = array.view() else { return Ok(()) };
    let Some(len @ 1..) = elements.len().checked_sub(earlier) else { return Ok(()) };
    let at = pop_position(index, len);
    estimate.add((len - at) / ELEMENTS_PER_STEP, 0)?;
    // The cost is estimated before any pop runs, so `elements` still includes the elements that the earlier
    // pops will remove. This pop will return `elements[at + earlier]` if the earlier pops remove elements
    // before it, or `elements[at]` if they remove elements after it. Charge for both candidates.
    for element in (at..=at + earlier).step_by(earlier.max(1)).filter_map(|at| elements.get(at)) {
        let steps = NODE_STEPS * CopyCost::of(std::slice::from_ref(&*element)).steps;
        // The text is printed first and then copied into the reply.
        estimate.add(steps, 2 * text_bytes(&element))?;
    }
    Ok(())
}

/// Parses argument `from` and all later arguments as JSON. Depth and size limits are checked later, when the
/// target arrays are known.
fn values(ctx: &Ctx<'_>, from: usize) -> Result<Vec<Node>, CmdError> {
    (from..ctx.args.len()).map(|at| value(ctx, at)).collect()
}

/// Inserts values into every array that matches the path. The values go before index `at`, or at the end of
/// the array if `at` is `None`.
fn insert(
    ctx: &mut Ctx<'_>,
    path_arg: &PathArg<'_>,
    event: &'static str,
    at: Option<i64>,
    values: &[Node],
) -> Result<Vec<Option<usize>>, CmdError> {
    let resolve_index = |len: usize| match at {
        None => Some(len),
        Some(at) if at < 0 => len.checked_sub(at.unsigned_abs() as usize),
        Some(at) => Some(at as usize).filter(|at| *at <= len),
    };
    let entry = ctx.ks.write(ctx.db, ctx.key(1));
    let document = entry.as_deref().map(common::of).transpose()?.ok_or(NO_KEY)?;
    let outside = std::cell::Cell::new(false);
    let path = path_arg.compile_for_write(document, ctx.budget, ctx.is_applying)?;
    let locations = path.locate(document, ctx.budget, |node| {
        let JsonView::Array(elements) = node.view() else { return false };
        outside.set(outside.get() || resolve_index(elements.len()).is_none());
        true
    })?;
    if outside.get() {
        return Err(OUT_OF_BOUNDS);
    }
    check_depth(locations.iter().filter(|(_, is_array)| *is_array).map(|(location, _)| location), values)?;
    drop((entry, locations));
    let copy = CopyCost::of(values);
    let cost = |estimate: &mut Estimate<'_>, node: &Node, earlier: usize| {
        let moved = if at.is_some() { node.count() + earlier * values.len() } else { 0 };
        estimate.add(copy.steps + moved / ELEMENTS_PER_STEP, copy.bytes + size_of_val(values))
    };
    let update =
        Update { event, order: VisitOrder::InnermostFirst, filter: &Node::is_array, cost: Some(&cost) };
    modify_matches(ctx, path_arg, &update, |node| {
        let Some(mut elements) = node.elements_mut() else { return Ok(0) };
        // This cannot fail. The index was checked against this array before the first change, and the array
        // can only have grown since then.
        let at = resolve_index(elements.len()).ok_or(OUT_OF_BOUNDS)?;
        if at < elements.len() {
            elements.reserve(values.len());
        }
        for value in values {
            elements.push(value.clone());
        }
        elements[at..].rotate_right(values.len());
        Ok(elements.len())
    })
}

pub(super) fn arrappend(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::new(ctx.args.get(2))?;
    let values = values(ctx, 3)?;
    let results = insert(ctx, &path_arg, "json.arrappend", None, &values)?;
    reply_counts(ctx, path_arg.legacy, results, || missing_or(path_arg.raw, "not an array"))
}

pub(super) fn arrinsert(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::new(ctx.args.get(2))?;
    let at = parse_index(ctx.args.get(3))?;
    let values = values(ctx, 4)?;
    let results = insert(ctx, &path_arg, "json.arrinsert", Some(at), &values)?;
    reply_counts(ctx, path_arg.legacy, results, || path_arg.missing_or("not an array"))
}

pub(super) fn arrtrim(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::new(ctx.args.get(2))?;
    let (start, stop) = (parse_index(ctx.args.get(3))?, parse_index(ctx.args.get(4))?);
    let order = VisitOrder::InnermostFirst;
    let update = Update { event: "json.arrtrim", order, filter: &Node::is_array, cost: Some(&add_shift) };
    let results = modify_matches(ctx, &path_arg, &update, |node| {
        let Some(mut elements) = node.elements_mut() else { return Ok(0) };
        let len = elements.len();
        let clamp_index = |at: i64| match usize::try_from(at) {
            Ok(at) => at.min(len.saturating_sub(1)),
            Err(_) => len.saturating_sub(at.unsigned_abs() as usize),
        };
        let (first, last) = (clamp_index(start), clamp_index(stop));
        if len == 0 || first > last || start >= len as i64 {
            elements.truncate(0);
        } else {
            elements.rotate_left(first);
            elements.truncate(last + 1 - first);
        }
        Ok(elements.len())
    })?;
    reply_counts(ctx, path_arg.legacy, results, || path_arg.missing_or("not an array"))
}

pub(super) fn arrpop(ctx: &mut Ctx<'_>) -> CmdResult {
    let (mut at, mut format) = (2, ReplyFormat::Strings);
    if let (Some(arg), Some(format_arg)) = (ctx.args.try_get(2), ctx.args.try_get(3))
        && ReplyFormat::is_keyword(arg)
    {
        format = ReplyFormat::parse(format_arg)?;
        if format == ReplyFormat::String {
            return Err(WRONG_FORMAT);
        }
        if ctx.reply.proto == Proto::Resp2 {
            return Err(NOT_ON_RESP2);
        }
        at = 4;
    }
    let path_arg = PathArg::or_root(ctx.args.try_get(at))?;
    let pop_index = ctx.args.try_get(at + 1).and_then(|raw| parse_index(raw).ok()).unwrap_or(-1);
    if path_arg.legacy && format != ReplyFormat::Strings {
        return Err(CmdError::new("Legacy paths are supported only with FORMAT STRINGS"));
    }
    let poppable = |node: &Node| node.is_array() && (path_arg.legacy || node.count() > 0);
    let cost =
        |estimate: &mut Estimate<'_>, node: &Node, earlier| add_pop(estimate, node, pop_index, earlier);
    let order = VisitOrder::InnermostFirst;
    let update = Update { event: "json.arrpop", order, filter: &poppable, cost: Some(&cost) };
    let results = modify_matches(ctx, &path_arg, &update, |node| {
        let Some(mut elements) = node.elements_mut() else { return Ok(None) };
        let at = pop_position(pop_index, elements.len());
        Ok(elements.remove(at))
    })?;
    let write_reply = |node: Option<Node>, reply: &mut Reply| match node {
        None => reply.null(),
        Some(node) if format == ReplyFormat::Strings => reply_text(&node, reply),
        Some(node) => expand(&node, format, &PrintOptions::default(), reply),
    };
    if path_arg.legacy {
        write_reply(last_result(results, || path_arg.missing_or("not an array"))?, ctx.reply);
        return Ok(Outcome::Done);
    }
    ctx.reply.array(results.len());
    for node in results {
        write_reply(node.flatten(), ctx.reply);
    }
    Ok(Outcome::Done)
}
