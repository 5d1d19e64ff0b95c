//! The filters of CLIENT LIST and CLIENT KILL, including Valkey's additions.

use crate::server::{Server, ServerCtx};
use aikv_clients::client::info::{ClientType, FLAG_CHARS};
use aikv_clients::client::{AdmissionFlags, Client};
use aikv_db::client_id::ClientId;
use aikv_db::command::args::{ArgCursor, db_index, is_keyword};
use aikv_db::command::error::{self, CmdError};
use aikv_sys::util::num;
use std::collections::HashSet;
use std::mem::discriminant;

/// A set of conditions. A client matches if it meets all of them. Each condition is paired with its expected
/// result, which is false for a negated condition.
pub(crate) struct ClientFilter<'a> {
    conditions: Vec<(bool, Condition<'a>)>,
    skip_caller: bool,
}

/// The command whose arguments are parsed as a filter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FilterCommand {
    List,
    Kill,
}

enum Condition<'a> {
    /// The IDs in argument order, and as a set for fast lookup.
    Ids(Vec<i64>, HashSet<i64>),
    Type(ClientType),
    Addr(&'a [u8]),
    Laddr(&'a [u8]),
    Ip(&'a [u8]),
    User(&'a [u8]),
    Name(&'a [u8]),
    LibName(&'a [u8]),
    LibVersion(&'a [u8]),
    /// Flag characters that must all appear in the client's `flags` field in CLIENT LIST.
    Flags(&'a [u8]),
    Db(usize),
    /// Has announced the `redirect` capability.
    RedirectCapa,
    MinAgeSecs(u64),
    MinIdleSecs(u64),
}

impl<'a> ClientFilter<'a> {
    /// Creates a filter that matches one remote address.
    pub(super) fn by_addr(addr: &'a [u8]) -> ClientFilter<'a> {
        ClientFilter { conditions: vec![(true, Condition::Addr(addr))], skip_caller: false }
    }

    /// Parses the filters of CLIENT LIST or CLIENT KILL. KILL skips the caller unless SKIPME NO is passed.
    pub(crate) fn parse(ctx: &ServerCtx<'a>, command: FilterCommand) -> Result<ClientFilter<'a>, CmdError> {
        let is_kill = command == FilterCommand::Kill;
        let mut filter = ClientFilter { conditions: Vec::new(), skip_caller: is_kill };
        let mut cursor = ArgCursor::new(ctx.args, 2);
        while !cursor.is_done() {
            let option = cursor.take()?;
            if is_keyword(option, "skipme") {
                filter.skip_caller = match cursor.take()? {
                    value if is_keyword(value, "yes") => true,
                    value if is_keyword(value, "no") => false,
                    _ => return Err(error::SYNTAX),
                };
                continue;
            }
            let (expected, name) = match option.split_at_checked(4) {
                Some((not, name)) if is_keyword(not, "not-") => (false, name),
                _ => (true, option),
            };
            let condition = match name {
                name if is_keyword(name, "id") => parse_ids(&mut cursor, is_kill)?,
                name if is_keyword(name, "type") => Condition::Type(ClientType::parse(cursor.take()?)?),
                name if is_keyword(name, "addr") => Condition::Addr(cursor.take()?),
                name if is_keyword(name, "laddr") => Condition::Laddr(cursor.take()?),
                name if is_keyword(name, "ip") => Condition::Ip(cursor.take()?),
                name if is_keyword(name, "user") => Condition::User(parse_user(ctx, cursor.take()?)?),
                name if is_keyword(name, "name") => Condition::Name(cursor.take()?),
                name if is_keyword(name, "lib-name") => Condition::LibName(cursor.take()?),
                name if is_keyword(name, "lib-ver") => Condition::LibVersion(cursor.take()?),
                name if is_keyword(name, "flags") => Condition::Flags(parse_flags(cursor.take()?)?),
                name if is_keyword(name, "db") => {
                    Condition::Db(db_index(cursor.take()?, ctx.server.keyspace.databases())?)
                }
                name if is_keyword(name, "capa") && cursor.take_keyword("r") => Condition::RedirectCapa,
                name if is_keyword(name, "maxage") && expected => {
                    Condition::MinAgeSecs(parse_seconds(cursor.take()?, "maxage")?)
                }
                name if is_keyword(name, "idle") && expected => {
                    Condition::MinIdleSecs(parse_seconds(cursor.take()?, "idle")?)
                }
                // An unknown argument after a list of IDs is reported as an invalid ID.
                _ if !is_kill && matches!(filter.conditions.last(), Some((_, Condition::Ids(..)))) => {
                    return Err(INVALID_ID);
                }
                _ => return Err(error::SYNTAX),
            };
            filter.add(expected, condition);
        }
        Ok(filter)
    }

    /// Adds a condition, which replaces an earlier condition of the same kind. As an exception, a list of IDs
    /// is appended to the earlier list.
    fn add(&mut self, expected: bool, condition: Condition<'a>) {
        let is_same_kind = |(other_expected, other): &&mut (bool, Condition<'a>)| {
            *other_expected == expected && discriminant(other) == discriminant(&condition)
        };
        match (self.conditions.iter_mut().find(is_same_kind), condition) {
            (Some((_, Condition::Ids(ids, all))), Condition::Ids(more, _)) => {
                all.extend(&more);
                ids.extend(more);
            }
            (Some((_, earlier)), condition) => *earlier = condition,
            (None, condition) => self.conditions.push((expected, condition)),
        }
    }

    /// Returns the IDs that were passed to the `ID` option, or `None` if that option is absent.
    pub(crate) fn ids(&self) -> Option<&[i64]> {
        self.conditions.iter().find_map(|condition| match condition {
            (true, Condition::Ids(ids, _)) => Some(ids.as_slice()),
            _ => None,
        })
    }

    /// Returns true if the client matches. `caller` is the ID of the client running the command.
    pub(crate) fn matches(&self, server: &Server, client: &Client, caller: ClientId) -> bool {
        !(self.skip_caller && client.id == caller)
            && self
                .conditions
                .iter()
                .all(|(expected, condition)| condition.matches(server, client) == *expected)
    }
}

impl Condition<'_> {
    fn matches(&self, server: &Server, client: &Client) -> bool {
        let seconds_since = |time| server.time.now.mono().ms_since(time) / 1000;
        match *self {
            Condition::Ids(_, ref ids) => ids.contains(&(client.id.get() as i64)),
            Condition::Type(client_type) => client_type == ClientType::of(client),
            Condition::Addr(addr) => addr == client.conn.addr.as_bytes(),
            Condition::Laddr(addr) => addr == client.conn.laddr.as_bytes(),
            Condition::Ip(ip) => {
                let host = client.conn.addr.rsplit_once(':').map_or("", |(host, _)| host);
                ip == host.trim_matches(['[', ']']).as_bytes()
            }
            Condition::User(name) => client.user().is_some_and(|user| user.name == name),
            // An empty filter value does not match a client without a name.
            Condition::Name(name) => !name.is_empty() && name == client.info.name,
            Condition::LibName(name) => !name.is_empty() && name == client.info.lib_name,
            Condition::LibVersion(version) => !version.is_empty() && version == client.info.lib_version,
            Condition::Flags(flags) => {
                let actual = server.client_lines().flags(client);
                flags.iter().all(|flag| actual.as_bytes().contains(flag))
            }
            Condition::Db(db) => db == client.db,
            Condition::RedirectCapa => client.active_checks().contains(AdmissionFlags::REDIRECT),
            Condition::MinAgeSecs(min) => seconds_since(client.info.created_at) >= min,
            Condition::MinIdleSecs(min) => seconds_since(client.info.last_active_at) >= min,
        }
    }
}

const INVALID_ID: CmdError = CmdError::new("ERR Invalid client ID");
const NO_ID: CmdError = CmdError::new("ERR client-id should be greater than 0");

/// Parses one or more client IDs.
fn parse_ids<'a>(cursor: &mut ArgCursor<'_>, is_kill: bool) -> Result<Condition<'a>, CmdError> {
    let invalid = || if is_kill { NO_ID } else { INVALID_ID };
    let is_valid = |id: &i64| !is_kill || *id > 0;
    let mut ids = Vec::new();
    while ids.is_empty() || cursor.peek().and_then(num::parse_i64).is_some() {
        ids.push(num::parse_i64(cursor.take()?).filter(is_valid).ok_or_else(invalid)?);
    }
    let all = ids.iter().copied().collect();
    Ok(Condition::Ids(ids, all))
}

fn parse_user<'a>(ctx: &ServerCtx<'_>, name: &'a [u8]) -> Result<&'a [u8], CmdError> {
    let missing = || CmdError::text([b"ERR No such user '", name, b"'"].concat());
    ctx.server.acl.user(name).map(|_| name).ok_or_else(missing)
}

/// Other flag characters that a filter accepts: `N` (no flags), and flags that AiKv never sets.
const OTHER_FLAG_CHARS: &[u8] = b"NuIiE";

fn parse_flags(text: &[u8]) -> Result<&[u8], CmdError> {
    if text.iter().all(|flag| OTHER_FLAG_CHARS.contains(flag) || FLAG_CHARS.as_bytes().contains(flag)) {
        return Ok(text);
    }
    Err(CmdError::text([b"ERR Unknown flags found in the provided filter: ", text].concat()))
}

fn parse_seconds(value: &[u8], name: &str) -> Result<u64, CmdError> {
    let not_an_integer = || CmdError::text(format!("ERR {name} is not an integer or out of range"));
    let seconds = num::parse_i64(value).ok_or_else(not_an_integer)?;
    if seconds <= 0 {
        return Err(CmdError::text(format!("ERR {name} should be greater than 0")));
    }
    Ok(seconds.unsigned_abs())
}
