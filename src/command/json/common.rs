//! Helpers shared by the JSON commands: argument parsing, document lookup, modification by path, and the
//! error texts of RedisJSON.

use crate::command::args::is_keyword;
use crate::command::error::CmdError;
use crate::keyspace::change_log::{EventClass, KeyspaceEvent};
use crate::value::json::NodeExt;
use crate::value::json::{self, DEPTH_MAX, JsonError, JsonPath, Node, NodeLocation};
use crate::value::module_type::ModuleValue;
use crate::value::{Entry, Object};
use aikv_collections::entry::{Payload, PayloadMut};
use std::borrow::Cow;

const OTHER_TYPE: CmdError = CmdError::new("Existing key has wrong Redis type");
pub(super) const NO_KEY: CmdError =
    CmdError::new("ERR could not perform this operation on a key that doesn't exist");
const NO_UTF8: CmdError = CmdError::new("Couldn't parse as UTF-8 string");
const TOO_DEEP: CmdError = CmdError::new("ERR recursion limit exceeded");
const TOO_LARGE: CmdError = CmdError::new("ERR the change would add more than proto-max-bulk-len bytes");

/// Returns the keyspace event with this name, in the module event class.
pub(super) const fn event(name: &'static str) -> KeyspaceEvent {
    KeyspaceEvent::new(EventClass::MODULE, name)
}

impl From<JsonError> for CmdError {
    fn from(error: JsonError) -> CmdError {
        CmdError::text(error.0.into_owned())
    }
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
    pub raw: &'a str,
    /// The equivalent JSONPath.
    pub path: Cow<'a, str>,
    pub legacy: bool,
}

impl<'a> PathArg<'a> {
    /// The root as a legacy path, which is the default for an omitted path.
    pub(super) const ROOT: PathArg<'static> = PathArg { raw: ".", path: Cow::Borrowed("$"), legacy: true };

    pub(super) fn new(bytes: &'a [u8]) -> Result<PathArg<'a>, CmdError> {
        let raw = text(bytes)?;
        let path = match raw.as_bytes() {
            [b'$'] | [b'$', b'.' | b'[', ..] => {
                return Ok(PathArg { raw, path: Cow::Borrowed(raw), legacy: false });
            }
            [b'.'] => Cow::Borrowed("$"),
            [b'.', ..] => Cow::Owned(format!("${raw}")),
            _ => Cow::Owned(format!("$.{raw}")),
        };
        Ok(PathArg { raw, path, legacy: true })
    }

    /// Parses an optional path argument, defaulting to the root.
    pub(crate) fn or_root(bytes: Option<&'a [u8]>) -> Result<PathArg<'a>, CmdError> {
        bytes.map_or(Ok(PathArg::ROOT), PathArg::new)
    }

    pub(crate) fn is_root(&self) -> bool {
        self.path == "$"
    }

    pub(crate) fn compile(&self) -> Result<JsonPath, CmdError> {
        Ok(JsonPath::parse(&self.path)?)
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

/// Parses an argument as JSON. The FORMAT option does not affect parsing.
pub(super) fn value(bytes: &[u8]) -> Result<Node, CmdError> {
    Ok(json::parse(text(bytes)?)?)
}

/// Validates the argument of the FORMAT option. BSON is not supported.
pub(super) fn check_format(bytes: Option<&[u8]>, name: &str) -> Result<(), CmdError> {
    match bytes {
        None => Err(crate::command::error::wrong_arity(name)),
        Some(b"JSON" | b"STRING") => Ok(()),
        Some(_) => Err(CmdError::new("ERR wrong format")),
    }
}

/// Checks that inserting the values at all the locations stays within the nesting limit and, for multiple
/// locations, the size limit.
pub(super) fn check_insert_limits(
    bytes_max: usize,
    locations: &[&NodeLocation],
    values: &[Node],
) -> Result<(), CmdError> {
    let value_depth = values.iter().map(Node::depth).max().unwrap_or(0);
    if locations.iter().any(|location| location.depth() + 1 + value_depth > DEPTH_MAX) {
        return Err(TOO_DEEP);
    }
    if locations.len() > 1 {
        let bytes: usize = values.iter().map(|value| size_of::<Node>() + value.memory_bytes()).sum();
        check_bytes(bytes_max, bytes.saturating_mul(locations.len()))?;
    }
    Ok(())
}

/// Returns an error if a command would produce more than the maximum number of bytes.
pub(super) fn check_bytes(bytes_max: usize, bytes: usize) -> Result<(), CmdError> {
    if bytes > bytes_max { Err(TOO_LARGE) } else { Ok(()) }
}

/// The order in which the matches of a path are modified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum VisitOrder {
    /// In match order. A match nested in an already modified value may no longer exist and is then skipped.
    MatchOrder,
    /// Innermost first, so that every location is still valid when it is modified.
    InnermostFirst,
}

/// Applies a closure to each match of the path that passes the filter. Returns one result per match, with
/// `None` for those that were skipped.
///
/// # Errors
/// If the closure fails, scalar values that were already modified are restored. Arrays and objects are not
/// restored, so the closure must not fail for them.
pub(super) fn modify_each<T>(
    document: &mut Node,
    path: &JsonPath,
    order: VisitOrder,
    filter: impl Fn(&Node) -> bool,
    mut modify: impl FnMut(&mut Node) -> Result<T, CmdError>,
) -> Result<Vec<Option<T>>, CmdError> {
    if let Some(found) = path.resolve_definite_mut(document) {
        let one = |node: &mut Node| if filter(node) { modify(node).map(Some) } else { Ok(None) };
        return found.map(one).into_iter().collect();
    }
    let locations = path.locate(document, filter)?;
    let mut results: Vec<Option<T>> = Vec::new();
    results.resize_with(locations.len(), || None);
    let mut old = Vec::new();
    for at in 0..locations.len() {
        let at = if order == VisitOrder::InnermostFirst { locations.len() - 1 - at } else { at };
        let (location, true) = &locations[at] else { continue };
        let Some(node) = location.resolve_mut(document) else { continue };
        if !node.is_container() {
            old.push((location, node.clone()));
        }
        match modify(node) {
            Ok(result) => results[at] = Some(result),
            Err(error) => {
                for (location, node) in old.into_iter().rev() {
                    location.resolve_mut(document).into_iter().for_each(|now| *now = node.clone());
                }
                return Err(error);
            }
        }
    }
    Ok(results)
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
