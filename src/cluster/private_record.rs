//! AiKv's own records in the replication stream, and so in the AOF and the Raft log.
//!
//! A Redis replica treats an unknown command as a divergence, and libraries that follow the stream, such as
//! redis-replicator, stop at any `REPLCONF` other than `GETACK`. A record is therefore
//! `REPLCONF GETACK aikv-<kind> ...`. Redis ignores the further arguments, provided that they come in pairs.
//! `server::cluster::private_records` applies the records.

use crate::cluster::ha::session_move::{Announcement, HandoverId, MovedScripts};
use crate::cluster::ha::standby::{Position, StandbyState, to_json};
use crate::cluster::settings::options::OptionValues;
use aikv_clients::acl::CommandCounts;
use aikv_cluster::ids::NodeId;
use aikv_db::propagation::{ReplOffset, ReplStream};
use aikv_db::resp::Args;
use aikv_persistence::manager::last_backup::LastBackup;
use aikv_persistence::replication::BacklogUse;
use aikv_sys::clock::UnixMs;
use std::fmt;

const REPLCONF: &[u8] = b"REPLCONF";
const ACK: &[u8] = b"ACK";
const GETACK: &[u8] = b"GETACK";
/// Starts the kind of every record, also in future releases.
const KIND_PREFIX: &[u8] = b"aikv-";
const ACL_USER: &[u8] = b"aikv-acl-user";
const ACL_COUNTS: &[u8] = b"aikv-acl-counts";
const OPTIONS: &[u8] = b"aikv-options";
const HANDOVER: &[u8] = b"aikv-handover";
const IMPORT_MODE: &[u8] = b"aikv-import-mode";
const SCRIPTS: &[u8] = b"aikv-scripts";
const BACKUP: &[u8] = b"aikv-backup";
const TIME: &[u8] = b"aikv-time";
const REPL_ID: &[u8] = b"aikv-repl-id";
const BACKLOG: &[u8] = b"aikv-backlog";
const UNDONE: &[u8] = b"aikv-undone";
const USERS_DIGEST: &[u8] = b"aikv-users-digest";
const USERS_MATCH: &[u8] = b"aikv-users-match";
const ROLE: &[u8] = b"aikv-role";
const POSITION: &[u8] = b"aikv-position";
const JSON: &[u8] = b"json";
const KEEP: &[u8] = b"keep";
const UNIX_MS: &[u8] = b"unix-ms";

pub(crate) enum PrivateRecord<'a> {
    /// `aikv-acl-user <name> <rules>`: a user after a change on the service port.
    AclUser { name: &'a [u8], rules: &'a [u8] },
    /// `aikv-acl-counts <password changes> <loads>`: follows the users of a command that raises a count.
    AclCounts(CommandCounts),
    /// `aikv-options [<name> <value> ...]`: all replicated options. Raft snapshots store this record too.
    Options(OptionValues),
    /// `aikv-handover <handover ID> <node ID>[,<node ID> ...]`.
    Handover(Announcement),
    /// `aikv-import-mode`: the last record of a leader that hands over while `import-mode` is on.
    ImportMode,
    /// `aikv-scripts <handover ID> [<body> ...]`. An empty body completes the last pair.
    Scripts(MovedScripts<'a>),
    /// `aikv-backup unix-ms <time>`: the last backup. A replica may send this record too.
    Backup(UnixMs),
    /// `aikv-time unix-ms <time>`: all earlier writes were made by this time. For restores and standbys.
    Time(UnixMs),
    /// `aikv-repl-id <replication ID> <offset>`: the first record of a term, with the offset at which that
    /// record starts in the leader's stream.
    ReplId { replid: &'a str, offset: ReplOffset },
    /// `aikv-backlog keep <0 | 1>`: whether the followers keep a backlog for the leader's replicas. The
    /// value 2 means that one of those is a standby cluster.
    Backlog(BacklogUse),
    /// `aikv-undone <digest> <time>`: a transaction or script that the next leader must refuse too.
    Undone { digest: u64, at: UnixMs },
    /// `aikv-role json <role>`: whether the cluster is a standby, with all its state.
    Role(StandbyState),
    /// `aikv-position json <position>`: ends each execution unit of a standby that has writes of its source.
    Position(Position),
    /// `aikv-users-digest <check ID> <digest>`: a standby sends the digest of its users to its source.
    UsersDigest { id: u64, digest: &'a [u8] },
    /// `aikv-users-match <check ID> <0 | 1>`: the source's reply.
    UsersMatch { id: u64, are_equal: bool },
}

/// A private record that this release cannot apply. Holds only the kind, because the other arguments can be
/// secrets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnreadableRecord<'a> {
    kind: &'a [u8],
}

impl fmt::Display for UnreadableRecord<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unknown or malformed record '{}'", self.kind.escape_ascii())
    }
}

impl<'a> PrivateRecord<'a> {
    /// Passes the record's arguments to `write`. A callback avoids a copy of the scripts, which can be large.
    pub(crate) fn encode<T>(&self, write: impl FnOnce(&[&[u8]]) -> T) -> T {
        self.encode_as(GETACK, write)
    }

    /// Appends the record to the stream, outside any execution unit.
    pub(crate) fn append_to(&self, repl_stream: &mut ReplStream) {
        self.encode(|args| repl_stream.append_control_command(args));
    }

    /// Encodes the record as a `REPLCONF ACK`, which is its form outside the replication stream: from a
    /// replica to its primary, and in a Raft snapshot. Redis ignores an `ACK` without a numeric offset.
    pub(crate) fn encode_as_ack<T>(&self, write: impl FnOnce(&[&[u8]]) -> T) -> T {
        self.encode_as(ACK, write)
    }

    fn encode_as<T>(&self, option: &[u8], write: impl FnOnce(&[&[u8]]) -> T) -> T {
        match self {
            PrivateRecord::AclUser { name, rules } => write(&[REPLCONF, option, ACL_USER, name, rules]),
            PrivateRecord::AclCounts(counts) => {
                let [passwords, loads] = [counts.password_changes, counts.loads].map(|n| n.to_string());
                write(&[REPLCONF, option, ACL_COUNTS, passwords.as_bytes(), loads.as_bytes()])
            }
            PrivateRecord::Options(values) => {
                let mut args = vec![REPLCONF, option, OPTIONS];
                args.extend(values.iter().flat_map(|(name, value)| [name, value]));
                write(&args)
            }
            PrivateRecord::Handover(Announcement { id, relays }) => {
                let relays = Vec::from_iter(relays.iter().cloned()).join(",");
                write(&[REPLCONF, option, HANDOVER, id.0.to_string().as_bytes(), relays.as_bytes()])
            }
            PrivateRecord::ImportMode => write(&[REPLCONF, option, IMPORT_MODE]),
            PrivateRecord::Scripts(MovedScripts { id, bodies }) => {
                let id = id.0.to_string();
                let mut args = vec![REPLCONF, option, SCRIPTS, id.as_bytes()];
                args.extend(bodies);
                if args.len().is_multiple_of(2) {
                    args.push(b"");
                }
                write(&args)
            }
            PrivateRecord::Time(time) => {
                write(&[REPLCONF, option, TIME, UNIX_MS, time.as_ms().to_string().as_bytes()])
            }
            PrivateRecord::ReplId { replid, offset } => {
                write(&[REPLCONF, option, REPL_ID, replid.as_bytes(), offset.0.to_string().as_bytes()])
            }
            PrivateRecord::Backlog(backlog_use) => {
                write(&[REPLCONF, option, BACKLOG, KEEP, backlog_use.encode().as_bytes()])
            }
            PrivateRecord::Undone { digest, at } => write(&[
                REPLCONF,
                option,
                UNDONE,
                digest.to_string().as_bytes(),
                at.as_ms().to_string().as_bytes(),
            ]),
            PrivateRecord::UsersDigest { id, digest } => {
                write(&[REPLCONF, option, USERS_DIGEST, id.to_string().as_bytes(), digest])
            }
            PrivateRecord::UsersMatch { id, are_equal } => write(&[
                REPLCONF,
                option,
                USERS_MATCH,
                id.to_string().as_bytes(),
                if *are_equal { b"1" } else { b"0" },
            ]),
            PrivateRecord::Role(role) => write(&[REPLCONF, option, ROLE, JSON, to_json(role).as_bytes()]),
            PrivateRecord::Position(at) => write(&[REPLCONF, option, POSITION, JSON, to_json(at).as_bytes()]),
            PrivateRecord::Backup(time) => {
                write(&[REPLCONF, option, BACKUP, UNIX_MS, time.as_ms().to_string().as_bytes()])
            }
        }
    }

    /// Parses a `REPLCONF` command. Returns `None`, without allocating, if the command is not a private
    /// record, as for `GETACK *`.
    ///
    /// # Errors
    /// Fails for a private record of an unknown kind, or with arguments that its kind does not have.
    pub(crate) fn parse(args: Args<'a>) -> Result<Option<PrivateRecord<'a>>, UnreadableRecord<'a>> {
        let kind = match (args.try_get(1), args.try_get(2)) {
            (Some(GETACK | ACK), Some(kind)) if kind.starts_with(KIND_PREFIX) => kind,
            _ => return Ok(None),
        };
        Self::parse_kind(kind, args).map(Some).ok_or(UnreadableRecord { kind })
    }

    fn parse_kind(kind: &[u8], args: Args<'a>) -> Option<PrivateRecord<'a>> {
        if args.len().is_multiple_of(2) {
            return None;
        }
        let number = |i| std::str::from_utf8(args.try_get(i)?).ok()?.parse::<u64>().ok();
        let has_one_pair = args.len() == 5;
        Some(match kind {
            ACL_USER if has_one_pair => PrivateRecord::AclUser { name: args.get(3), rules: args.get(4) },
            ACL_COUNTS if has_one_pair => {
                PrivateRecord::AclCounts(CommandCounts { password_changes: number(3)?, loads: number(4)? })
            }
            OPTIONS => {
                let pairs = (4..args.len()).step_by(2).map(|i| (args.get(i - 1), args.get(i)));
                PrivateRecord::Options(OptionValues::from_pairs(pairs))
            }
            HANDOVER if has_one_pair => {
                let relays = std::str::from_utf8(args.get(4)).ok()?.split(',').map(NodeId::from).collect();
                PrivateRecord::Handover(Announcement { id: HandoverId(number(3)?), relays })
            }
            IMPORT_MODE if args.len() == 3 => PrivateRecord::ImportMode,
            SCRIPTS => PrivateRecord::Scripts(MovedScripts {
                id: HandoverId(number(3)?),
                bodies: args.iter().skip(4).filter(|body| !body.is_empty()).collect(),
            }),
            BACKUP if has_one_pair && args.get(3) == UNIX_MS => {
                PrivateRecord::Backup(LastBackup::parse(args.get(4))?)
            }
            TIME if has_one_pair && args.get(3) == UNIX_MS => {
                PrivateRecord::Time(UnixMs::from_ms(aikv_sys::util::num::parse_i64(args.get(4))?))
            }
            REPL_ID if has_one_pair => PrivateRecord::ReplId {
                replid: std::str::from_utf8(args.get(3)).ok()?,
                offset: ReplOffset(number(4)?),
            },
            BACKLOG if has_one_pair && args.get(3) == KEEP => {
                PrivateRecord::Backlog(BacklogUse::decode(args.get(4))?)
            }
            UNDONE if has_one_pair => PrivateRecord::Undone {
                digest: number(3)?,
                at: UnixMs::from_ms(aikv_sys::util::num::parse_i64(args.get(4))?),
            },
            USERS_DIGEST if has_one_pair => {
                PrivateRecord::UsersDigest { id: number(3)?, digest: args.get(4) }
            }
            USERS_MATCH if has_one_pair => {
                PrivateRecord::UsersMatch { id: number(3)?, are_equal: number(4)? != 0 }
            }
            ROLE if has_one_pair && args.get(3) == JSON => {
                PrivateRecord::Role(serde_json::from_slice(args.get(4)).ok()?)
            }
            POSITION if has_one_pair && args.get(3) == JSON => {
                PrivateRecord::Position(serde_json::from_slice(args.get(4)).ok()?)
            }
            _ => return None,
        })
    }
}

/// Returns the time in a command of a Raft log, or `None` if the command is not a time mark.
///
/// # Errors
/// Fails for a private record at which a follower would halt.
pub fn read_time_mark(args: Args<'_>) -> Result<Option<UnixMs>, String> {
    if !args.get(0).eq_ignore_ascii_case(REPLCONF) {
        return Ok(None);
    }
    match PrivateRecord::parse(args).map_err(|unreadable| unreadable.to_string())? {
        Some(PrivateRecord::Time(time)) => Ok(Some(time)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_db::resp::OwnedArgs;

    fn join(args: &[&[u8]]) -> String {
        String::from_utf8_lossy(&args.join(&b'|')).into_owned()
    }

    /// Parses the arguments of `REPLCONF`, which `|` separates, and encodes the record again.
    fn reencode(line: &str) -> Result<Option<String>, String> {
        let words: Vec<&[u8]> = [REPLCONF].into_iter().chain(line.split('|').map(str::as_bytes)).collect();
        let args = OwnedArgs::from_slices(&words);
        let record = PrivateRecord::parse(args.as_args()).map_err(|error| error.to_string())?;
        Ok(record.map(|record| record.encode(join)))
    }

    fn assert_encoding(record: PrivateRecord<'_>, rest: &str) {
        let expected = format!("REPLCONF|GETACK|{rest}");
        assert_eq!(record.encode(join), expected);
        assert_eq!(record.encode_as_ack(join), format!("REPLCONF|ACK|{rest}"));
        for option in ["GETACK", "ACK"] {
            assert_eq!(reencode(&format!("{option}|{rest}")), Ok(Some(expected.clone())));
        }
    }

    #[test]
    fn record_encodings_are_stable() {
        let (id, options) = (HandoverId(7), OptionValues::from_pairs([(&b"hz"[..], &b"20"[..])].into_iter()));
        let scripts = |count| PrivateRecord::Scripts(MovedScripts { id, bodies: vec![&b"x"[..]; count] });
        assert_encoding(PrivateRecord::AclUser { name: b"u", rules: b"on ~*" }, "aikv-acl-user|u|on ~*");
        let counts = CommandCounts { password_changes: 2, loads: 3 };
        assert_encoding(PrivateRecord::AclCounts(counts), "aikv-acl-counts|2|3");
        assert_encoding(PrivateRecord::Options(options), "aikv-options|hz|20");
        assert_encoding(PrivateRecord::Options(OptionValues::default()), "aikv-options");
        let relays = ["a", "b"].map(NodeId::from).into();
        assert_encoding(PrivateRecord::Handover(Announcement { id, relays }), "aikv-handover|7|a,b");
        assert_encoding(PrivateRecord::ImportMode, "aikv-import-mode");
        assert_encoding(scripts(0), "aikv-scripts|7|");
        assert_encoding(scripts(1), "aikv-scripts|7|x");
        assert_encoding(PrivateRecord::Backup(UnixMs::from_ms(7000)), "aikv-backup|unix-ms|7000");
        assert_encoding(PrivateRecord::Time(UnixMs::from_ms(7000)), "aikv-time|unix-ms|7000");
        assert_encoding(PrivateRecord::ReplId { replid: "ab", offset: ReplOffset(7) }, "aikv-repl-id|ab|7");
        assert_encoding(PrivateRecord::Backlog(BacklogUse::Replicas), "aikv-backlog|keep|1");
        assert_encoding(PrivateRecord::Undone { digest: 5, at: UnixMs::from_ms(7000) }, "aikv-undone|5|7000");
    }

    #[test]
    fn standby_encodings_are_stable() {
        let position = r#"{"replid":"ab","offset":7,"db":1,"as_of_ms":9,"source_token":5}"#;
        let role = |data: &str| {
            let standby =
                format!(r#"{{"host":"h","port":1,"demoted_at":2,"must_replace":true,"data":{data}}}"#);
            format!(
                r#"aikv-role|json|{{"standby":{standby},"promotion":{{"token":3,"replid":"cd","offset":4}}}}"#
            )
        };
        let roles = [r#"{"own":6}"#, r#""incomplete""#, &format!(r#"{{"at":{position}}}"#)].map(role);
        for rest in roles.into_iter().chain([format!("aikv-position|json|{position}")]) {
            assert_eq!(reencode(&format!("GETACK|{rest}")), Ok(Some(format!("REPLCONF|GETACK|{rest}"))));
        }
    }

    #[test]
    fn unreadable_records_differ_from_plain_commands() {
        for line in ["GETACK|*", "GETACK|fsync", "GETACK", "ACK|7|FACK|7", "ip-address|aikv-0"] {
            assert_eq!(reencode(line), Ok(None), "{line}");
        }
        assert_eq!(reencode("GETACK|aikv-new|a|b"), Err("unknown or malformed record 'aikv-new'".to_owned()));
        for line in [
            "ACK|aikv-new",
            "GETACK|aikv-acl-user|u|on|a|b",
            "GETACK|aikv-options|hz",
            "GETACK|aikv-handover|x|a",
            "GETACK|aikv-scripts",
            "GETACK|aikv-backup|unix-s|7",
        ] {
            assert!(reencode(line).is_err(), "{line}");
        }
    }
}
