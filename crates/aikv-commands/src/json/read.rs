//! Read-only JSON commands.

use super::common::{
    self, NEWER_OPERATOR, NO_KEY, NOT_ON_RESP2, PathArg, ReplyFormat, WRONG_FORMAT, expected, missing,
    missing_or, text, with_code,
};
use aikv_db::budget::{BYTES_PER_STEP, Budget, Exceeded};
use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::error::{CmdError, CmdResult, wrong_arity};
use aikv_db::command::large_read::{ReadCtx, ReplyKind};
use aikv_db::command::{Ctx, Outcome};
use aikv_db::keyspace::HashedKey;
use aikv_db::resp::{Args, Proto, Reply};
use aikv_db::value::Entry;
use aikv_db::value::json::cost::{NODE_STEPS, charge_traversal, estimate_nodes, lookup_steps};
use aikv_db::value::json::print::{print_key, print_list, to_json_text};
use aikv_db::value::json::{Elements, Found, JsonView, Node, PrintOptions, parse, print};
use aikv_db::value::json::{NodeExt, ObjectExt};
use aikv_db::value::module_type::ModuleValue;
use std::collections::HashSet;

/// Calls the closure with the document at `key` (`None` if the key is missing), the reply and the budget.
fn with_document<T>(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    f: impl FnOnce(Option<&Node>, &mut Reply, &Budget) -> Result<T, CmdError>,
) -> Result<T, CmdError> {
    let entry = ctx.ks.read(ctx.db, key);
    let document = entry.as_deref().map(common::of).transpose()?;
    f(document, ctx.reply, ctx.budget)
}

/// Returns the values that match a path.
fn select<'d>(
    path_arg: &PathArg<'_>,
    document: &'d Node,
    budget: &Budget,
) -> Result<Vec<Found<'d>>, CmdError> {
    Ok(path_arg.compile_for(document, budget)?.select(document, budget)?)
}

/// Returns the first match, which is the value that a legacy path refers to.
fn first<'d>(path_arg: &PathArg<'_>, document: &'d Node, budget: &Budget) -> Result<Found<'d>, CmdError> {
    select(path_arg, document, budget)?.into_iter().next().ok_or_else(|| path_arg.missing())
}

/// Charges for writing one value or object key whose length is `bytes`. Returns false once the budget is
/// exceeded.
fn admit(budget: Option<&Budget>, bytes: usize) -> bool {
    budget.is_none_or(|budget| {
        budget.status().and_then(|()| budget.charge(NODE_STEPS + bytes / BYTES_PER_STEP)).is_ok()
    })
}

/// Returns the length of a string, and 0 for other values.
fn text_len(node: &Node) -> usize {
    if let JsonView::Text(text) = node.view() { text.len() } else { 0 }
}

// ---- GET, MGET ----

/// Serializes matches: only the first for a legacy path, or all of them as an array for JSONPath.
fn print_found(
    found: &[Found<'_>],
    legacy: bool,
    layout: &PrintOptions<'_>,
    level: usize,
    out: &mut Vec<u8>,
) {
    match found {
        [first, ..] if legacy => print(first, layout, level, out),
        _ => print_list(found.iter(), b'[', b']', layout, level, out, |node, out| {
            print(node, layout, level + 1, out);
        }),
    }
}

/// The arguments of JSON.GET after the key.
struct GetArgs<'a> {
    paths: Vec<PathArg<'a>>,
    layout: PrintOptions<'a>,
    format: ReplyFormat,
}

impl<'a> GetArgs<'a> {
    #[inline]
    fn parse(args: Args<'a>, name: &str, proto: Proto) -> Result<GetArgs<'a>, CmdError> {
        let mut paths = Vec::with_capacity(1);
        let (mut layout, mut format) = (PrintOptions::default(), ReplyFormat::String);
        let mut args = ArgCursor::new(args, 2);
        while let Ok(arg) = args.take() {
            let mut next = || args.take().map_err(|_| wrong_arity(name));
            if ReplyFormat::is_keyword(arg) {
                if proto == Proto::Resp2 && paths.is_empty() {
                    return Err(NOT_ON_RESP2);
                }
                format = match ReplyFormat::parse(next()?)? {
                    ReplyFormat::Strings => return Err(WRONG_FORMAT),
                    format => format,
                };
            } else if is_keyword(arg, "INDENT") {
                layout.indent = text(next()?)?.as_bytes();
            } else if is_keyword(arg, "NEWLINE") {
                layout.newline = text(next()?)?.as_bytes();
            } else if is_keyword(arg, "SPACE") {
                layout.space = text(next()?)?.as_bytes();
            } else if !is_keyword(arg, "NOESCAPE") {
                paths.push(PathArg::new(arg)?);
            }
        }
        if paths.is_empty() {
            paths.push(PathArg::ROOT);
        }
        Ok(GetArgs { paths, layout, format })
    }

    fn write(&self, entry: &Entry, reply: &mut Reply, budget: &Budget) -> Result<(), CmdError> {
        let (document, layout) = (common::of(entry)?, PrintOptions { budget: Some(budget), ..self.layout });
        if reply.proto == Proto::Resp3 && self.format != ReplyFormat::String {
            reply.array(self.paths.len());
            for path_arg in &self.paths {
                let found = select(path_arg, document, budget)?;
                reply.array(found.len());
                expand_all(&found, self.format, &layout, reply);
            }
            return Ok(());
        }
        let mut out = Vec::with_capacity(64);
        if let [path_arg] = &self.paths[..] {
            let found = select(path_arg, document, budget)?;
            if path_arg.legacy && found.is_empty() {
                return Err(path_arg.missing());
            }
            print_found(&found, path_arg.legacy, &layout, 0, &mut out);
        } else {
            print_paths(&self.paths, document, budget, &layout, &mut out)?;
        }
        budget.status()?;
        reply.bulk(&out);
        Ok(())
    }

    /// Returns true if the read costs about as much as a copy of the document. A write makes that copy while
    /// another thread reads the document, so a cheaper read is not deferred.
    fn costs_a_copy(&self, document: &Node) -> bool {
        if self.paths.iter().any(PathArg::is_root) {
            return true;
        }
        let document_bytes = document.memory_bytes();
        let (budget, mut bytes) = (Budget::with_steps(document_bytes / COPIED_BYTES_PER_SEARCH_STEP), 0);
        self.paths.iter().any(|path_arg| match select(path_arg, document, &budget) {
            Ok(found) => found.iter().any(|node| {
                bytes += size_of::<Node>() + node.memory_bytes();
                bytes * COPIED_BYTES_PER_PRINTED_BYTE >= document_bytes
            }),
            Err(_) => true,
        })
    }
}

/// A copy takes 1 to 5 ms per MiB. These amounts of other work cost about a quarter of that, or more.
const COPIED_BYTES_PER_SEARCH_STEP: usize = 32;
const COPIED_BYTES_PER_PRINTED_BYTE: usize = 4;

pub(super) fn get(ctx: &mut Ctx<'_>) -> CmdResult {
    let (name, key, inline) = (ctx.name, ctx.key(1), ctx.inline_limit());
    let Some(entry) = ctx.ks.read(ctx.db, key) else {
        GetArgs::parse(ctx.args, name, ctx.reply.proto)?;
        ctx.reply.null();
        return Ok(Outcome::Done);
    };
    let write = move |read: ReadCtx<'_>| {
        GetArgs::parse(read.args, name, read.reply.proto)?.write(read.value(), read.reply, read.budget)
    };
    // Otherwise the main thread would print much of a large document before it defers the read.
    let is_whole = ctx.args.len() <= 3 && matches!(ctx.args.try_get(2), None | Some(b"$" | b"."));
    let is_large = |nodes| is_whole && common::of(&entry).is_ok_and(|root| estimate_nodes(root) >= nodes);
    let outcome = inline.reply_from(&[Some(&entry)], ReplyKind::Unknown, ctx.reply, is_large, write)?;
    if matches!(outcome, Outcome::Defer(_)) {
        let request = GetArgs::parse(ctx.args, name, ctx.reply.proto)?;
        if !request.costs_a_copy(common::of(&entry)?) {
            return request.write(&entry, ctx.reply, ctx.budget).map(|()| Outcome::Done);
        }
    }
    Ok(outcome)
}

/// Serializes the result for multiple paths as an object keyed by path.
fn print_paths(
    paths: &[PathArg<'_>],
    document: &Node,
    budget: &Budget,
    layout: &PrintOptions<'_>,
    out: &mut Vec<u8>,
) -> Result<(), CmdError> {
    let legacy = paths.iter().all(|path_arg| path_arg.legacy);
    let (mut all, mut seen) = (Vec::with_capacity(paths.len()), HashSet::new());
    for path_arg in paths {
        let found = select(path_arg, document, budget)?;
        if legacy && found.is_empty() {
            return Err(missing(path_arg.raw));
        }
        if seen.insert(path_arg.raw) {
            all.push((path_arg.raw, found));
        }
    }
    print_list(all.iter(), b'{', b'}', layout, 0, out, |(path, found), out| {
        print_key(path.as_bytes(), layout, out);
        print_found(found, legacy, layout, 1, out);
    });
    Ok(())
}

fn expand_all(found: &[Found<'_>], format: ReplyFormat, layout: &PrintOptions<'_>, reply: &mut Reply) {
    for node in found {
        expand(node, format, layout, reply);
    }
}

/// Writes a value as native RESP3 types, to the extent that `format` requests.
pub(super) fn expand(node: &Node, format: ReplyFormat, layout: &PrintOptions<'_>, reply: &mut Reply) {
    if !admit(layout.budget, text_len(node)) {
        return;
    }
    match node.view() {
        JsonView::Null => reply.null(),
        JsonView::Bool(value) => reply.bool(value),
        JsonView::Int(n) => reply.int(n),
        JsonView::UInt(n) => reply.double(n as f64),
        JsonView::Float(n) => reply.double(n),
        JsonView::Text(text) if format == ReplyFormat::Expand => reply.bulk(text),
        JsonView::Array(elements) if format == ReplyFormat::Expand => {
            reply.array(elements.len());
            for element in elements.iter().take_while(|_| admit(layout.budget, 0)) {
                expand(&element, format, layout, reply);
            }
        }
        JsonView::JsonObjectView(object) if format == ReplyFormat::Expand => {
            reply.map(object.len());
            for (key, value) in
                object.members().take_while(|(key, _)| admit(layout.budget, key.bytes().len()))
            {
                reply.bulk(key.bytes());
                expand(value, format, layout, reply);
            }
        }
        _ => {
            let mut out = Vec::new();
            print(node, layout, 0, &mut out);
            reply.bulk(&out);
        }
    }
}

pub(super) fn mget(ctx: &mut Ctx<'_>) -> CmdResult {
    let last = ctx.args.len() - 1;
    let path_arg = PathArg::new(ctx.args.get(last))?;
    let (path, budget) = (path_arg.compile(ctx.budget)?, ctx.budget);
    let layout = PrintOptions { budget: Some(budget), ..PrintOptions::default() };
    ctx.reply.array(last - 1);
    for at in 1..last {
        let entry = ctx.ks.read(ctx.db, ctx.key(at));
        let document = entry.as_deref().and_then(|entry| common::of(entry).ok());
        match document.map(|document| path.select(document, budget)).transpose()? {
            Some(found) if found.is_empty() && path.has_newer_operator() => return Err(NEWER_OPERATOR),
            Some(found) if !(path_arg.legacy && found.is_empty()) => {
                let mut out = Vec::with_capacity(64);
                print_found(&found, path_arg.legacy, &layout, 0, &mut out);
                budget.status()?;
                ctx.reply.bulk(&out);
            }
            _ => ctx.reply.null(),
        }
    }
    Ok(Outcome::Done)
}

// ---- TYPE, lengths, OBJKEYS and ARRINDEX ----

pub(super) fn type_of(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::or_root(ctx.args.try_get(2))?;
    let key = ctx.key(1);
    with_document(ctx, key, |document, reply, budget| {
        if reply.proto == Proto::Resp3 {
            reply.array(1);
        }
        let Some(document) = document else {
            reply.null();
            return Ok(());
        };
        if path_arg.legacy {
            match select(&path_arg, document, budget)?.first() {
                Some(node) => reply.bulk_str(node.type_name()),
                None => reply.null(),
            }
            return Ok(());
        }
        let found = select(&path_arg, document, budget)?;
        reply.array(found.len());
        for node in &found {
            reply.bulk_str(node.type_name());
        }
        Ok(())
    })?;
    Ok(Outcome::Done)
}

/// Replies with an array that has one element per match. The closure returns false for a value of the wrong
/// type, which is written as null.
fn reply_per_match(found: &[Found<'_>], reply: &mut Reply, write_reply: impl Fn(&Node, &mut Reply) -> bool) {
    reply.array(found.len());
    for node in found {
        if !write_reply(node, reply) {
            reply.null();
        }
    }
}

pub(super) fn strlen(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::or_root(ctx.args.try_get(2))?;
    let key = ctx.key(1);
    with_document(ctx, key, |document, reply, budget| {
        let write_reply = |node: &Node, reply: &mut Reply| {
            let JsonView::Text(text) = node.view() else { return false };
            reply.len_int(text.len());
            true
        };
        match document {
            None if path_arg.legacy => reply.null(),
            None => return Err(NO_KEY),
            Some(document) if path_arg.legacy => {
                let node = first(&path_arg, document, budget)?;
                if !write_reply(&node, reply) {
                    return Err(expected("string", node.type_name()));
                }
            }
            Some(document) => reply_per_match(&select(&path_arg, document, budget)?, reply, write_reply),
        }
        Ok(())
    })?;
    Ok(Outcome::Done)
}

pub(super) fn arrlen(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::or_root(ctx.args.try_get(2))?;
    let key = ctx.key(1);
    with_document(ctx, key, |document, reply, budget| {
        let write_reply = |node: &Node, reply: &mut Reply| {
            let JsonView::Array(elements) = node.view() else { return false };
            reply.len_int(elements.len());
            true
        };
        match document {
            None if path_arg.legacy => reply.null(),
            None => return Err(NO_KEY),
            Some(document) => {
                let found = select(&path_arg, document, budget)?;
                if !path_arg.legacy {
                    reply_per_match(&found, reply, write_reply);
                    return Ok(());
                }
                let first = found.first().ok_or_else(|| missing(path_arg.raw))?;
                if !write_reply(first, reply) {
                    return Err(missing_or(path_arg.raw, "not an array"));
                }
            }
        }
        Ok(())
    })?;
    Ok(Outcome::Done)
}

pub(super) fn objlen(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::or_root(ctx.args.try_get(2))?;
    let key = ctx.key(1);
    with_document(ctx, key, |document, reply, budget| {
        let write_reply = |node: &Node, reply: &mut Reply| {
            let JsonView::JsonObjectView(object) = node.view() else { return false };
            reply.len_int(object.len());
            true
        };
        match document {
            None if path_arg.legacy => reply.null(),
            None => return Err(path_arg.missing_or("not an object")),
            Some(document) if path_arg.legacy => match select(&path_arg, document, budget)?.first() {
                Some(node) if !write_reply(node, reply) => return Err(expected("object", node.type_name())),
                Some(_) => {}
                None => reply.null(),
            },
            Some(document) => reply_per_match(&select(&path_arg, document, budget)?, reply, write_reply),
        }
        Ok(())
    })?;
    Ok(Outcome::Done)
}

pub(super) fn objkeys(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::or_root(ctx.args.try_get(2))?;
    let key = ctx.key(1);
    with_document(ctx, key, |document, reply, budget| {
        let write_reply = |node: &Node, reply: &mut Reply| {
            let JsonView::JsonObjectView(object) = node.view() else { return false };
            reply.array(object.len());
            let keys = object.keys().iter().map(|key| key.bytes());
            for key in keys.take_while(|key| admit(Some(budget), key.len())) {
                reply.bulk(key);
            }
            true
        };
        match document {
            None if path_arg.legacy => reply.null(),
            None => return Err(NO_KEY),
            Some(document) if path_arg.legacy => match select(&path_arg, document, budget)?.first() {
                Some(node) if !write_reply(node, reply) => return Err(path_arg.missing_or("not an object")),
                Some(_) => {}
                None => reply.null(),
            },
            Some(document) => reply_per_match(&select(&path_arg, document, budget)?, reply, write_reply),
        }
        Ok(())
    })?;
    Ok(Outcome::Done)
}

/// Parses an array index argument.
pub(super) fn parse_index(bytes: &[u8]) -> Result<i64, CmdError> {
    aikv_sys::util::num::parse_i64(bytes).ok_or(CmdError::new("Couldn't parse as integer"))
}

/// Searches the array `node` for `value` between the indexes `start` and `end`. Returns the index of the
/// value, or -1 if the value is not found. Returns `None` if `node` is not an array. An `end` of 0 means the
/// end of the array.
fn index_of(node: &Node, value: &Node, start: i64, end: i64, budget: &Budget) -> Option<i64> {
    let JsonView::Array(elements) = node.view() else { return None };
    let len = elements.len() as i64;
    let from = if start < 0 { (len + start).max(0) } else { start.min(len - 1) };
    let to = match end {
        0 => len,
        end if end < 0 => (len + end).max(0),
        end => end.min(len),
    };
    if let (Elements::Packed(floats), JsonView::Float(wanted)) = (elements, value.view()) {
        let range = from.min(to) as usize..to as usize;
        let found = floats.position(range.clone(), wanted);
        let is_paid = budget.charge(found.unwrap_or(range.end) - range.start).is_ok();
        return Some(found.filter(|_| is_paid).map_or(-1, |at| at as i64));
    }
    let mut range = (from.max(0)..to).take_while(|_| budget.status().is_ok());
    let is_match =
        |at: &i64| elements.get(*at as usize).is_some_and(|it| is_strictly_equal(&it, value, budget));
    Some(range.find(is_match).unwrap_or(-1))
}

/// Compares two values strictly, so that the integer 1 differs from the float 1.0. Returns false if the
/// budget is exceeded.
fn is_strictly_equal(a: &Node, b: &Node, budget: &Budget) -> bool {
    if budget.charge(2 + text_len(a).min(text_len(b)) / BYTES_PER_STEP).is_err() {
        return false;
    }
    match (a.view(), b.view()) {
        (JsonView::Int(_), JsonView::Float(_) | JsonView::UInt(_))
        | (JsonView::Float(_) | JsonView::UInt(_), JsonView::Int(_)) => false,
        (JsonView::Array(a), JsonView::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b.iter()).all(|(a, b)| is_strictly_equal(&a, &b, budget))
        }
        (JsonView::JsonObjectView(a), JsonView::JsonObjectView(b)) => {
            let same = |key: &[u8], a: &Node| {
                budget.charge(lookup_steps(key)).is_ok()
                    && b.get(key).is_some_and(|b| is_strictly_equal(a, b, budget))
            };
            a.len() == b.len() && a.members().all(|(key, value)| same(key.bytes(), value))
        }
        _ => a == b,
    }
}

pub(super) fn arrindex(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::new(ctx.args.get(2))?;
    let value = text(ctx.args.get(3))?;
    let start = ctx.args.try_get(4).map_or(Ok(0), parse_index)?;
    let end = ctx.args.try_get(5).map_or(Ok(0), parse_index)?;
    if ctx.args.len() > 6 {
        return Err(wrong_arity(ctx.name));
    }
    let key = ctx.key(1);
    with_document(ctx, key, |document, reply, budget| {
        let value = parse(value).map_err(with_code)?;
        let document = document.ok_or_else(|| missing(path_arg.raw))?;
        if path_arg.legacy {
            let node = first(&path_arg, document, budget)?;
            let position = index_of(&node, &value, start, end, budget);
            reply.int(position.ok_or_else(|| expected("array", node.type_name()))?);
            return Ok(());
        }
        let found = select(&path_arg, document, budget)?;
        reply_per_match(&found, reply, |node, reply| {
            let position = index_of(node, &value, start, end, budget);
            if let Some(position) = position {
                reply.int(position);
            }
            position.is_some()
        });
        Ok(())
    })?;
    Ok(Outcome::Done)
}

// ---- RESP, DEBUG ----

/// Writes a value in the JSON.RESP format. A JSON array becomes a RESP array that starts with `[`, and a JSON
/// object becomes a RESP array that starts with `{`.
fn as_resp(node: &Node, reply: &mut Reply, budget: &Budget) -> Result<(), Exceeded> {
    budget.charge(NODE_STEPS + text_len(node) / BYTES_PER_STEP)?;
    match node.view() {
        JsonView::Null => reply.null(),
        JsonView::Bool(value) => reply.simple(if value { "true" } else { "false" }),
        JsonView::Int(n) => reply.int(n),
        JsonView::UInt(n) => reply.double(n as f64),
        JsonView::Float(n) => reply.double(n),
        JsonView::Text(text) => reply.bulk(text),
        JsonView::Array(elements) => {
            reply.array(elements.len() + 1);
            reply.simple("[");
            elements.iter().try_for_each(|element| as_resp(&element, reply, budget))?;
        }
        JsonView::JsonObjectView(object) => {
            reply.array(2 * object.len() + 1);
            reply.simple("{");
            for (key, value) in object.members() {
                budget.charge(lookup_steps(key.bytes()))?;
                reply.bulk(key.bytes());
                as_resp(value, reply, budget)?;
            }
        }
    }
    Ok(())
}

pub(super) fn resp(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::or_root(ctx.args.try_get(2))?;
    let key = ctx.key(1);
    with_document(ctx, key, |document, reply, budget| {
        match document {
            None => reply.null(),
            Some(document) if path_arg.legacy => {
                let node = first(&path_arg, document, budget)?;
                as_resp(&node, reply, budget)?;
            }
            Some(document) => {
                let found = select(&path_arg, document, budget)?;
                reply.array(found.len());
                found.iter().try_for_each(|node| as_resp(node, reply, budget))?;
            }
        }
        Ok(())
    })?;
    Ok(Outcome::Done)
}

pub(super) fn debug(ctx: &mut Ctx<'_>) -> CmdResult {
    let subcommand = ctx.args.get(1);
    if is_keyword(subcommand, "HELP") {
        ctx.reply.array(2);
        ctx.reply.bulk_str("MEMORY <key> [path] - reports memory usage");
        ctx.reply.bulk_str("HELP                - this message");
        return Ok(Outcome::Done);
    }
    if !is_keyword(subcommand, "MEMORY") {
        return Err(CmdError::new("ERR unknown subcommand - try `JSON.DEBUG HELP`"));
    }
    if ctx.args.len() < 3 {
        return Err(wrong_arity(ctx.name));
    }
    let path_arg = PathArg::or_root(ctx.args.try_get(3))?;
    let key = ctx.key(2);
    with_document(ctx, key, |document, reply, budget| {
        let bytes =
            |node: &Node| charge_traversal(node, budget).map(|()| size_of::<Node>() + node.memory_bytes());
        match document {
            None if path_arg.legacy => reply.int(0),
            None => reply.array(0),
            Some(document) if path_arg.legacy => reply.len_int(bytes(&*first(&path_arg, document, budget)?)?),
            Some(document) => {
                let found = select(&path_arg, document, budget)?;
                reply.array(found.len());
                for node in found {
                    reply.len_int(bytes(&node)?);
                }
            }
        }
        Ok(())
    })?;
    Ok(Outcome::Done)
}

/// Writes a value as serialized JSON.
pub(super) fn reply_text(node: &Node, reply: &mut Reply) {
    reply.bulk(&to_json_text(node));
}
