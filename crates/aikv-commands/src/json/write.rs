//! JSON commands that add, replace and delete values: SET, MSET, MERGE and DEL.

use super::common::{self, PathArg, RewrittenKeys, check_depth, check_format, event, value};
use super::precision::FloatType;
use aikv_collections::entry::NewPayload;
use aikv_db::budget::{Budget, Estimate, Exceeded};
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{self, CmdError, CmdResult, wrong_arity};
use aikv_db::command::{Ctx, Outcome};
use aikv_db::keyspace::change_log::KeyspaceEvent;
use aikv_db::keyspace::{DeleteReason, HashedKey, TtlUpdate};
use aikv_db::value::json::NodeExt;
use aikv_db::value::json::cost::{CopyCost, add_member_change, add_merge};
use aikv_db::value::json::{Found, JsonPath, JsonString, Node, NodeLocation, PathSegment};
use aikv_db::value::{Object, ValueType};
use std::cmp::Ordering;

const SET: KeyspaceEvent = event("json.set");
const MSET: KeyspaceEvent = event("json.mset");
const MERGE: KeyspaceEvent = event("json.merge");
const DEL: KeyspaceEvent = event("json.del");

const NOT_THE_ROOT: CmdError = CmdError::new("ERR new objects must be created at the root");
const NOT_STATIC: CmdError = CmdError::new("Err wrong static path");
const NO_SUCH_ELEMENT: CmdError = CmdError::new("ERR array index out of range");

/// The NX or XX option of JSON.SET.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SetCondition {
    Always,
    /// NX: only create.
    IfMissing,
    /// XX: only replace.
    IfExists,
}

/// The destination of a new value.
enum Target {
    /// The value becomes the entire document.
    Root,
    /// The value replaces the values at these locations.
    Existing(Vec<NodeLocation>),
    /// The value is added as a new member, with the given name, to the objects at these locations.
    Members(Vec<NodeLocation>, JsonString),
}

impl Target {
    fn locations(&self) -> &[NodeLocation] {
        match self {
            Target::Root => &[],
            Target::Existing(locations) | Target::Members(locations, _) => locations,
        }
    }
}

/// Resolves a path to the destination of a new value in the document at `key`.
fn target(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    path_arg: &PathArg<'_>,
    condition: SetCondition,
) -> Result<Target, CmdError> {
    let entry = ctx.ks.write(ctx.db, key);
    let document = entry.as_deref().map(common::of).transpose()?;
    match document {
        None if condition == SetCondition::IfExists => Ok(Target::Existing(vec![])),
        Some(_) if path_arg.is_root() && condition == SetCondition::IfMissing => Ok(Target::Existing(vec![])),
        _ if path_arg.is_root() => Ok(Target::Root),
        None => Err(NOT_THE_ROOT),
        Some(document) => {
            let path =
                if ctx.is_applying { path_arg.compile_logged() } else { path_arg.compile(ctx.budget) }?;
            if condition != SetCondition::IfMissing {
                let locations = find_locations(&path, document, ctx.budget)?;
                if !locations.is_empty() || condition == SetCondition::IfExists {
                    return Ok(Target::Existing(locations));
                }
            }
            if !path.is_definite() {
                return Err(NOT_STATIC);
            }
            match path.split_key() {
                Ok((parents, key)) => {
                    Ok(Target::Members(find_locations(&parents, document, ctx.budget)?, key))
                }
                Err(path) if find_locations(&path, document, ctx.budget)?.is_empty() => Err(NO_SUCH_ELEMENT),
                Err(_) => Ok(Target::Existing(vec![])),
            }
        }
    }
}

fn find_locations(path: &JsonPath, document: &Node, budget: &Budget) -> Result<Vec<NodeLocation>, CmdError> {
    Ok(path.locate(document, budget, |_| true)?.into_iter().map(|(location, _)| location).collect())
}

/// Checks the nesting limit and adds the cost of writing `value` to `target`.
fn check(
    ctx: &Ctx<'_>,
    key: HashedKey<'_>,
    target: &Target,
    value: &Node,
    mode: WriteMode,
    estimate: &mut Estimate<'_>,
) -> Result<(), CmdError> {
    let (locations, values) = (target.locations(), std::slice::from_ref(value));
    check_depth(locations.iter(), values)?;
    // With a single location, the value is moved instead of copied, so there is no copy cost.
    let copy = if locations.len() > 1 { CopyCost::of(values) } else { CopyCost::default() };
    if mode == WriteMode::Replace && !matches!(target, Target::Members(..)) {
        return Ok(estimate.add(locations.len() * copy.steps, locations.len() * copy.bytes)?);
    }
    let Some(entry) = ctx.ks.peek(ctx.db, key) else { return Ok(()) };
    let document = common::of(&entry)?;
    let root = matches!(target, Target::Root).then_some(Found::Borrowed(document));
    for node in locations.iter().filter_map(|location| location.resolve(document)).chain(root) {
        estimate.add(copy.steps, 0)?;
        match target {
            Target::Members(_, name) => add_member_change(estimate, &node, 0, name.bytes())?,
            Target::Root | Target::Existing(_) => add_merge(estimate, &node, value)?,
        }
    }
    Ok(())
}

/// Writes a value to its target. Returns true if the document changed.
fn apply(
    ctx: &mut Ctx<'_>,
    key: HashedKey<'_>,
    target: &Target,
    value: Node,
    mode: WriteMode,
) -> Result<bool, CmdError> {
    if matches!(target, Target::Root) && (mode == WriteMode::Replace || !ctx.ks.exists(ctx.db, key)) {
        let new = NewPayload::Object(Box::new(Object::Json(value)));
        ctx.ks.update(ctx.db, key, ValueType::Json, new, TtlUpdate::Keep);
        return Ok(true);
    }
    let Some(mut entry) = ctx.ks.write(ctx.db, key) else { return Ok(false) };
    let document = common::of_mut(&mut entry)?;
    let join = |old: &mut Node, new: Node| match mode {
        WriteMode::Replace => *old = new,
        WriteMode::Merge => old.merge(&new),
    };
    let (mut value, mut changed) = (Some(value), false);
    let mut copies = target.locations().len();
    let mut next = || {
        copies = copies.saturating_sub(1);
        // Move the value into the last location instead of cloning it.
        if copies == 0 { value.take() } else { value.clone() }
    };
    match target {
        Target::Root => {
            if let Some(value) = next() {
                join(document, value);
                changed = true;
            }
        }
        Target::Existing(locations) => {
            for location in locations {
                let (Some(node), Some(value)) = (location.resolve_mut(document), next()) else { continue };
                join(node, value);
                changed = true;
            }
        }
        Target::Members(locations, key) => {
            for location in locations {
                let (Some(node), Some(value)) = (location.resolve_mut(document), next()) else { continue };
                if node.member_mut(key.bytes()).is_none() {
                    changed |= node.insert(key.bytes(), value);
                }
            }
        }
    }
    Ok(changed)
}

/// How a new value is combined with an existing one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    Replace,
    Merge,
}

/// Implements JSON.SET and JSON.MERGE: resolves the target, writes the value and replies.
fn store(
    ctx: &mut Ctx<'_>,
    path_arg: &PathArg<'_>,
    condition: SetCondition,
    float_type: Option<&FloatType>,
    mode: WriteMode,
) -> CmdResult {
    let key = ctx.key(1);
    let entry = ctx.ks.write(ctx.db, key);
    entry.as_deref().map(common::of).transpose()?;
    drop(entry);
    let mut value = value(ctx, 3)?;
    // A primary or an AOF may come from a version that accepted a number that is out of range.
    if let Some(Err(error)) = float_type.map(|it| it.round_arrays(&mut value))
        && !ctx.is_applying
    {
        return Err(error);
    }
    let target = target(ctx, key, path_arg, condition)?;
    if ctx.is_applying && matches!(&target, Target::Members(parents, _) if parents.is_empty()) {
        return Err(common::NO_MATCH_IN_LOG);
    }
    let has_no_target = matches!(&target, Target::Existing(locations) if locations.is_empty());
    check(ctx, key, &target, &value, mode, &mut Estimate::new(ctx.budget))?;
    let rewritten = RewrittenKeys::plan(ctx, std::slice::from_ref(path_arg))?;
    if has_no_target || !apply(ctx, key, &target, value, mode)? {
        ctx.reply.null();
        return Ok(Outcome::Done);
    }
    ctx.ks.record_write(ctx.db, key.bytes, if mode == WriteMode::Merge { MERGE } else { SET });
    rewritten.propagate(ctx);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

pub(super) fn set(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::new(ctx.args.get(2))?;
    let (mut condition, mut at) = (SetCondition::Always, 4);
    let mut float_type = None;
    while let Some(arg) = ctx.args.try_get(at) {
        at += 1;
        if is_keyword(arg, "NX") && condition == SetCondition::Always {
            condition = SetCondition::IfMissing;
        } else if is_keyword(arg, "XX") && condition == SetCondition::Always {
            condition = SetCondition::IfExists;
        } else if is_keyword(arg, "FORMAT") {
            check_format(ctx.args.try_get(at), ctx.name)?;
            at += 1;
        } else if is_keyword(arg, "FPHA") {
            float_type = Some(FloatType::parse(ctx.args.try_get(at).ok_or_else(|| wrong_arity(ctx.name))?)?);
            at += 1;
        } else {
            return Err(error::SYNTAX);
        }
    }
    store(ctx, &path_arg, condition, float_type, WriteMode::Replace)
}

pub(super) fn merge(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::new(ctx.args.get(2))?;
    let mut at = 4;
    while let Some(arg) = ctx.args.try_get(at) {
        if !is_keyword(arg, "FORMAT") {
            return Err(error::SYNTAX);
        }
        check_format(ctx.args.try_get(at + 1), ctx.name)?;
        at += 2;
    }
    store(ctx, &path_arg, SetCondition::Always, None, WriteMode::Merge)
}

pub(super) fn mset(ctx: &mut Ctx<'_>) -> CmdResult {
    let argc = ctx.args.len();
    if !(argc - 1).is_multiple_of(3) {
        return Err(wrong_arity(ctx.name));
    }
    let (mut all, mut estimate) = (Vec::with_capacity(argc / 3), Estimate::new(ctx.budget));
    let mut paths = Vec::with_capacity(argc / 3);
    for at in (1..argc).step_by(3) {
        let path_arg = PathArg::new(ctx.args.get(at + 1))?;
        let target = target(ctx, ctx.key(at), &path_arg, SetCondition::Always)?;
        let value = value(ctx, at + 2)?;
        check(ctx, ctx.key(at), &target, &value, WriteMode::Replace, &mut estimate)?;
        all.push((at, target, value));
        paths.push(path_arg);
    }
    let rewritten = RewrittenKeys::plan(ctx, &paths)?;
    for (at, target, value) in all {
        let key = ctx.key(at);
        if apply(ctx, key, &target, value, WriteMode::Replace)? {
            ctx.ks.record_write(ctx.db, key.bytes, MSET);
        }
    }
    rewritten.propagate(ctx);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

// ---- DEL ----

/// Orders locations for deletion as RedisJSON does: member names come before numbers (array indexes and
/// numeric member names), and higher numbers come first. The order is visible to clients, because deleting a
/// member moves the object's last member into its place. AiKv also sorts a parent before its descendants.
fn deletion_order(a: &NodeLocation, b: &NodeLocation) -> Ordering {
    let number = |segment: &PathSegment| match segment {
        PathSegment::Index(index) => Some(*index as usize),
        PathSegment::Key(key) => std::str::from_utf8(key.bytes()).ok()?.parse().ok(),
    };
    let by_number = |a: &PathSegment, b: &PathSegment| match (number(a), number(b)) {
        (Some(a), Some(b)) => b.cmp(&a),
        (a, b) => a.cmp(&b),
    };
    let by_name = |a: &PathSegment, b: &PathSegment| match (a, b) {
        (PathSegment::Key(a), PathSegment::Key(b)) => a.bytes().cmp(b.bytes()),
        _ => Ordering::Equal,
    };
    let mut parts = a.0.iter().zip(&b.0).map(|(a, b)| by_number(a, b).then_with(|| by_name(a, b)));
    parts.find(|order| order.is_ne()).unwrap_or_else(|| a.0.len().cmp(&b.0.len()))
}

/// Charges for [`delete_at`], which sorts the locations and changes their parents.
fn charge_deletion(document: &Node, locations: &[NodeLocation], budget: &Budget) -> Result<(), Exceeded> {
    let comparisons = locations.len().max(1).ilog2() as usize;
    let mut estimate = Estimate::new(budget);
    for location in locations {
        estimate.add(comparisons * location.steps(), 0)?;
        if let Some(PathSegment::Key(key)) = location.0.last()
            && let Some(parent) = location.resolve_parent(document)
        {
            add_member_change(&mut estimate, &parent, 0, key.bytes())?;
        }
    }
    Ok(())
}

/// Deletes the values at the locations and returns how many were deleted. A value nested inside another
/// deleted value is not counted. The indexes to delete from an array are collected first, so that each array
/// is compacted only once.
fn delete_at(document: &mut Node, mut locations: Vec<NodeLocation>) -> usize {
    locations.sort_by(deletion_order);
    let mut outer: Vec<NodeLocation> = Vec::with_capacity(locations.len());
    for location in locations {
        if outer.last().is_none_or(|last| !location.0.starts_with(&last.0)) {
            outer.push(location);
        }
    }
    let count = outer.len();
    let mut arrays: Vec<(NodeLocation, Vec<u32>)> = Vec::new();
    for NodeLocation(mut segments) in outer {
        let last = segments.pop();
        let parent = NodeLocation(segments);
        match (last, parent.resolve_mut(document)) {
            (Some(PathSegment::Key(key)), Some(object)) => drop(object.remove(key.bytes())),
            (Some(PathSegment::Index(index)), _) => match arrays.last_mut() {
                Some((array, all)) if *array == parent => all.push(index),
                _ => arrays.push((parent, vec![index])),
            },
            _ => {}
        }
    }
    // Process the innermost arrays first, so that the paths to the others stay valid.
    arrays.sort_by(|(a, _), (b, _)| b.depth().cmp(&a.depth()).then_with(|| deletion_order(a, b)));
    arrays.dedup_by(|(location, more), (kept, all)| {
        let same = location == kept;
        if same {
            all.append(more);
        }
        same
    });
    for (location, mut indexes) in arrays {
        indexes.sort_unstable();
        if let Some(mut elements) = location.resolve_mut(document).and_then(Node::elements_mut) {
            let (mut kept, mut indexes) = (0, indexes.into_iter().peekable());
            for at in 0..elements.len() {
                if indexes.next_if_eq(&(at as u32)).is_none() {
                    elements.swap(kept, at);
                    kept += 1;
                }
            }
            elements.truncate(kept);
        }
    }
    count
}

pub(super) fn del(ctx: &mut Ctx<'_>) -> CmdResult {
    let path_arg = PathArg::or_root(ctx.args.try_get(2))?;
    let key = ctx.key(1);
    let rewritten = RewrittenKeys::plan(ctx, std::slice::from_ref(&path_arg))?;
    let mut entry = ctx.ks.write(ctx.db, key);
    let mut is_emptied = false;
    let count = match entry.as_deref_mut().map(common::of_mut).transpose()? {
        None => 0,
        Some(_) if path_arg.is_root() => 1,
        Some(document) => {
            let path = path_arg.compile_for_write(document, ctx.budget, ctx.is_applying)?;
            let locations = find_locations(&path, document, ctx.budget)?;
            charge_deletion(document, &locations, ctx.budget)?;
            let count = delete_at(document, locations);
            is_emptied = document.count() == 0;
            count
        }
    };
    drop(entry);
    // Redis 8 deletes an emptied document. A log from Redis 7 may go on to write to the document,
    // so replay keeps it, and the deletion of the key is propagated explicitly.
    let deletes_emptied = is_emptied && !ctx.is_applying && ctx.config.is_announced_at_least(8, 0);
    if count > 0 && deletes_emptied {
        ctx.propagate_as(&[b"JSON.DEL", key.bytes]);
    }
    if count > 0 && (path_arg.is_root() || deletes_emptied) {
        ctx.ks.remove(ctx.db, key, DeleteReason::User);
    }
    if count > 0 {
        ctx.ks.record_write(ctx.db, key.bytes, DEL);
        rewritten.propagate(ctx);
    }
    ctx.reply.len_int(count);
    Ok(Outcome::Done)
}
