//! Helpers shared by the JSON commands: argument parsing, document lookup, modification by path, and the
//! error texts of RedisJSON.

use aikv_collections::entry::{Payload, PayloadMut};
use aikv_db::budget::{Budget, Estimate, Exceeded};
use aikv_db::command::Ctx;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::CmdError;
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::resp::OwnedArgs;
use aikv_db::value::json::NodeExt;
use aikv_db::value::json::{self, DEPTH_MAX, Found, JsonError, JsonPath, Node, NodeLocation};
use aikv_db::value::{Entry, Object};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

const OTHER_TYPE: CmdError = CmdError::new("Existing key has wrong Redis type");
pub(super) const NO_KEY: CmdError =
    CmdError::new("ERR could not perform this operation on a key that doesn't exist");
pub(super) const NEWER_OPERATOR: CmdError = CmdError::new(
    "ERR JSONPath arithmetic and the ~ operator are not supported. \
     If the sign is part of a name, write ['name']",
);
/// A primary propagates only writes that have changed something, so such a write must not be lost silently.
pub(super) const NO_MATCH_IN_LOG: CmdError = CmdError::new(
    "ERR the path of a replicated write matches nothing. \
     AiKv supports neither json-auto-create-deep-paths nor JSONPath arithmetic",
);
const NO_UTF8: CmdError = CmdError::new("Couldn't parse as UTF-8 string");
const TOO_DEEP: CmdError = CmdError::new("ERR recursion limit exceeded");

/// Returns the keyspace event with this name, in the module event class.
pub(super) const fn event(name: &'static str) -> KeyspaceEvent {
    KeyspaceEvent::new(EventClass::MODULE, name)
}

/// Converts a JSON error and prefixes it with `ERR`, as RedisJSON does for some commands.
pub(super) fn with_code(error: JsonError) -> CmdError {
    CmdError::text(format!("ERR {}", error.0))
}

/// Validates an argument as UTF-8.
pub(super) fn text(bytes: &[u8]) -> Result<&str, CmdError> {
    std::str::from_utf8(bytes).map_err(|_| NO_UTF8)
}

/// A path argument. A path that does not start with `$` uses the legacy syntax, for which commands return a
/// single value instead of an array of matches.
pub(super) struct PathArg<'a> {
    /// The path as the client sent it.
    pub(crate) raw: &'a str,
    /// The equivalent JSONPath.
    pub(crate) path: Cow<'a, str>,
    pub(crate) legacy: bool,
}

impl<'a> PathArg<'a> {
    /// The root as a legacy path, which is the default for an omitted path.
    pub(super) const ROOT: PathArg<'static> = PathArg { raw: ".", path: Cow::Borrowed("$"), legacy: true };

    pub(super) fn new(bytes: &'a [u8]) -> Result<PathArg<'a>, CmdError> {
        let raw = text(bytes)?;
        let path = json::path::from_any_syntax(raw);
        Ok(PathArg { raw, legacy: path != raw, path })
    }

    /// Parses an optional path argument, defaulting to the root.
    pub(crate) fn or_root(bytes: Option<&'a [u8]>) -> Result<PathArg<'a>, CmdError> {
        bytes.map_or(Ok(PathArg::ROOT), PathArg::new)
    }

    pub(crate) fn is_root(&self) -> bool {
        self.path == "$"
    }

    pub(crate) fn compile(&self, budget: &Budget) -> Result<JsonPath, CmdError> {
        Ok(JsonPath::parse_within(&self.path, Some(budget))?)
    }

    /// Like [`PathArg::compile`], for a write from the AOF or the primary.
    pub(super) fn compile_logged(&self) -> Result<JsonPath, CmdError> {
        Ok(JsonPath::parse_logged(&self.path)?)
    }

    /// Like [`PathArg::compile`], but refuses a path that seems to use an operator of Redis 8.10. Such a path
    /// is also valid in Redis 8.8, where the sign is part of a name, so it is accepted if it matches.
    pub(super) fn compile_for(&self, document: &Node, budget: &Budget) -> Result<JsonPath, CmdError> {
        let path = self.compile(budget)?;
        if path.has_newer_operator() && path.select(document, budget)?.is_empty() {
            return Err(NEWER_OPERATOR);
        }
        Ok(path)
    }

    /// Like [`PathArg::compile_for`], except that a write from the AOF or the primary is never refused.
    pub(super) fn compile_for_write(
        &self,
        document: &Node,
        budget: &Budget,
        is_applying: bool,
    ) -> Result<JsonPath, CmdError> {
        if is_applying { self.compile_logged() } else { self.compile_for(document, budget) }
    }

    /// Returns the "does not exist" error, quoting the JSONPath form of the path.
    pub(crate) fn missing(&self) -> CmdError {
        missing(&self.path)
    }

    /// Returns the error for a path that matches nothing or only values of the wrong type.
    pub(crate) fn missing_or(&self, other: &str) -> CmdError {
        missing_or(&self.path, other)
    }
}

/// The keys whose resulting documents a write propagates in place of its command. A path with a leading space
/// requires this, because a log would give it another meaning ([`JsonPath::parse_logged`]).
#[must_use]
pub(super) struct RewrittenKeys<'a>(BTreeSet<&'a [u8]>);

impl<'a> RewrittenKeys<'a> {
    /// Returns all keys of the command if one of its paths requires it, and otherwise none. Each path has its
    /// key, at the index that it has in JSON.MSET.
    ///
    /// # Errors
    /// Fails if the text of the results may exceed the budget, so call this before the first change.
    pub(super) fn plan(ctx: &Ctx<'a>, paths: &[PathArg<'_>]) -> Result<RewrittenKeys<'a>, CmdError> {
        let has_leading_space = |arg: &PathArg<'_>| {
            (arg.raw.contains("' ") || arg.raw.contains("\" "))
                && arg.compile(ctx.budget).is_ok_and(|path| path.has_leading_space())
        };
        let (mut keys, mut bytes, mut matches) = (BTreeSet::new(), 0, 1);
        if ctx.is_applying || !ctx.is_propagating() || !paths.iter().any(has_leading_space) {
            // A path that exceeded the budget may have a leading space.
            ctx.budget.status()?;
            return Ok(RewrittenKeys(keys));
        }
        for (path_arg, at) in paths.iter().zip((1..).step_by(3)) {
            let is_new = keys.insert(ctx.args.get(at));
            let Some(entry) = ctx.ks.peek(ctx.db, ctx.key(at)) else { continue };
            let document = of(&entry)?;
            bytes += if is_new { json::cost::text_bytes(document) } else { 0 };
            matches = path_arg.compile(ctx.budget)?.select(document, ctx.budget)?.len().max(matches);
        }
        // Each match can receive a copy of the new values.
        let value_bytes: usize = ctx.args.iter().skip(3).map(<[u8]>::len).sum();
        ctx.budget.reserve((bytes + matches * value_bytes) * (1 + ctx.rewritten_copies()))?;
        Ok(RewrittenKeys(keys))
    }

    /// Propagates the documents that still exist. Setting the root keeps the TTL of a key.
    pub(super) fn propagate(self, ctx: &mut Ctx<'_>) {
        for key in self.0 {
            if let Some(entry) = ctx.ks.peek(ctx.db, HashedKey::new(key))
                && let Ok(document) = of(&entry)
            {
                let text = json::print::to_json_text(document);
                ctx.propagate.extend([OwnedArgs::from_slices(&[b"JSON.SET", key, b"$", &text])]);
            }
        }
    }
}

pub(super) fn missing(path: &str) -> CmdError {
    CmdError::text(format!("ERR Path '{path}' does not exist"))
}

pub(super) fn missing_or(path: &str, other: &str) -> CmdError {
    CmdError::text(format!("ERR Path '{path}' does not exist or {other}"))
}

/// Returns the error for a value of the wrong JSON type.
pub(super) fn expected(expected_type: &str, found: &str) -> CmdError {
    CmdError::text(format!("WRONGTYPE wrong type of path value - expected {expected_type} but found {found}"))
}

/// Returns the document in an entry, or an error if the key has another type.
pub(super) fn of(entry: &Entry) -> Result<&Node, CmdError> {
    match entry.payload() {
        Payload::Object(Object::Json(document)) => Ok(document),
        _ => Err(OTHER_TYPE),
    }
}

/// Like [`of`], but for modifying the document.
pub(super) fn of_mut(entry: &mut Entry) -> Result<&mut Node, CmdError> {
    match entry.payload_mut() {
        PayloadMut::Object(Object::Json(document)) => Ok(document),
        _ => Err(OTHER_TYPE),
    }
}

/// Parses argument `at` as JSON. The FORMAT option does not affect parsing. JSON from the AOF or the primary
/// may be nested more deeply than JSON from a client, because an AOF rewrite stores a whole document in one
/// argument.
pub(super) fn value(ctx: &Ctx<'_>, at: usize) -> Result<Node, CmdError> {
    let parse = if ctx.is_applying { json::parse::parse_stored } else { json::parse };
    Ok(parse(text(ctx.args.get(at))?)?)
}

/// Validates the argument of the FORMAT option. BSON is not supported.
pub(super) fn check_format(bytes: Option<&[u8]>, name: &str) -> Result<(), CmdError> {
    match bytes {
        None => Err(aikv_db::command::error::wrong_arity(name)),
        Some(b"JSON" | b"STRING") => Ok(()),
        Some(_) => Err(CmdError::new("ERR wrong format")),
    }
}

/// Checks that inserting the values at all the locations stays within the nesting limit.
pub(super) fn check_depth<'l>(
    locations: impl Iterator<Item = &'l NodeLocation>,
    values: &[Node],
) -> Result<(), CmdError> {
    let Some(deepest) = locations.map(NodeLocation::depth).max() else { return Ok(()) };
    let value_depth = values.iter().map(Node::depth).max().unwrap_or(0);
    if deepest + 1 + value_depth > DEPTH_MAX { Err(TOO_DEEP) } else { Ok(()) }
}

/// The order in which the matches of a path are modified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum VisitOrder {
    /// In the order in which the path finds the matches. Modifying a value can remove a later match that is
    /// nested inside it. Such a match is skipped.
    MatchOrder,
    /// Deepest first, so that every location is still valid when it is modified.
    InnermostFirst,
}

/// Adds the cost of modifying a node to the estimate. A path can match the same node several times. The
/// command modifies the node once per match, so the last argument is the number of modifications that will
/// precede this one on the same node.
pub(super) type CostFn<'c> = &'c dyn Fn(&mut Estimate<'_>, &Node, usize) -> Result<(), Exceeded>;

/// Describes which matches of a path a command modifies, and at what cost.
pub(super) struct Update<'u> {
    pub(crate) event: &'static str,
    pub(crate) order: VisitOrder,
    /// Returns true for the matches to modify.
    pub(crate) filter: &'u dyn Fn(&Node) -> bool,
    /// `None` if a modification takes constant time and memory.
    pub(crate) cost: Option<CostFn<'u>>,
}

/// Finds the matches of the path and applies a closure to each match that passes the filter. Returns one
/// result per match, with `None` for those that were skipped.
///
/// # Errors
/// Fails before the first change if the budget is exceeded. If the closure fails, scalar values that were
/// already modified are restored. Arrays and objects are not restored, so the closure must not fail for them.
pub(super) fn modify_each<T>(
    document: &mut Node,
    path: &JsonPath,
    budget: &Budget,
    update: &Update<'_>,
    mut modify: impl FnMut(&mut Node) -> Result<T, CmdError>,
) -> Result<Vec<Option<T>>, CmdError> {
    if let Some(found) = path.resolve_definite_mut(document) {
        let one = |node: &mut Node| {
            if !(update.filter)(node) {
                return Ok(None);
            }
            if let Some(cost) = update.cost {
                cost(&mut Estimate::new(budget), node, 0)?;
            }
            modify(node).map(Some)
        };
        return found.map(one).into_iter().collect();
    }
    let locations = path.locate(document, budget, update.filter)?;
    let mut indexes: Vec<usize> = (0..locations.len()).filter(|at| locations[*at].1).collect();
    if let Some(cost) = update.cost {
        let nodes = indexes.iter().filter_map(|at| locations[*at].0.resolve(document));
        charge_matches(nodes, budget, cost)?;
    }
    if update.order == VisitOrder::InnermostFirst {
        indexes.reverse();
        indexes.sort_by_key(|at| Reverse(locations[*at].0.depth()));
    }
    let mut results: Vec<Option<T>> = Vec::new();
    results.resize_with(locations.len(), || None);
    let mut old = Vec::new();
    for at in indexes {
        let location = &locations[at].0;
        let Some(node) = location.resolve_mut(document) else { continue };
        if !node.is_container() {
            old.push((location, node.clone()));
        }
        match modify(node) {
            Ok(result) => results[at] = Some(result),
            Err(error) => {
                for (location, node) in old.into_iter().rev() {
                    if let Some(now) = location.resolve_mut(document) {
                        *now = node.clone();
                    }
                }
                return Err(error);
            }
        }
    }
    Ok(results)
}

/// Charges for modifying each of the nodes. A path can match the same node many times.
fn charge_matches<'d>(
    nodes: impl Iterator<Item = Found<'d>>,
    budget: &Budget,
    cost: CostFn<'_>,
) -> Result<(), Exceeded> {
    let mut estimate = Estimate::new(budget);
    let mut matches: HashMap<*const Node, usize, foldhash::fast::RandomState> = HashMap::default();
    for node in nodes {
        let earlier = matches.entry(std::ptr::from_ref(&*node)).or_default();
        cost(&mut estimate, &node, *earlier)?;
        *earlier += 1;
    }
    Ok(())
}

/// The FORMAT option for replies: serialized JSON or native RESP3 types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyFormat {
    /// One JSON text for the entire result (JSON.GET).
    String,
    /// One JSON text per value (JSON.ARRPOP).
    Strings,
    /// Native types for numbers, Booleans and null; JSON text for other values.
    Expand1,
    /// Native types at every level.
    Expand,
}

impl ReplyFormat {
    pub(super) fn parse(bytes: &[u8]) -> Result<ReplyFormat, CmdError> {
        match bytes {
            b"STRING" => Ok(ReplyFormat::String),
            b"STRINGS" => Ok(ReplyFormat::Strings),
            b"EXPAND1" => Ok(ReplyFormat::Expand1),
            b"EXPAND" => Ok(ReplyFormat::Expand),
            _ => Err(WRONG_FORMAT),
        }
    }

    /// Returns true if the argument is the FORMAT keyword.
    pub(crate) fn is_keyword(bytes: &[u8]) -> bool {
        is_keyword(bytes, "FORMAT")
    }
}

pub(super) const WRONG_FORMAT: CmdError = CmdError::new("ERR wrong reply format");
/// The expanded formats require RESP3.
pub(super) const NOT_ON_RESP2: CmdError = CmdError::new("ERR FORMAT argument is not supported on RESP2");
