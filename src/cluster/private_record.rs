//! AiKv's own records in the replication stream, and so in the AOF and the Raft log.
//!
//! A Redis replica treats an unknown command as a divergence. All records but [`PrivateRecord::AclUser`] are
//! therefore a `REPLCONF ACK` without a numeric offset. Redis ignores that command, whether from a primary, a
//! replica or the AOF, provided that the arguments come in pairs. The encodings must not change.

use super::options::OptionValues;
use super::session_move::{Announcement, HandoverId, MovedScripts};
use aikv_db::command::args::is_keyword;
use aikv_db::resp::Args;
use aikv_persistence::manager::last_backup::LastBackup;
use aikv_sys::clock::UnixMs;

const REPLCONF: &[u8] = b"REPLCONF";
const ACK: &[u8] = b"ACK";
const ACL_USER: &str = "acl-user";
const OPTIONS: &[u8] = b"aikv-options";
const HANDOVER: &[u8] = b"aikv-handover";
const SCRIPTS: &[u8] = b"aikv-scripts";
const BACKUP: &[u8] = b"aikv-backup";
const UNIX_MS: &[u8] = b"unix-ms";

pub(crate) enum PrivateRecord<'a> {
    /// `REPLCONF acl-user <name> <rules>`: a user after a change on the service port.
    AclUser { name: &'a [u8], rules: &'a [u8] },
    /// `REPLCONF ACK aikv-options [<name> <value> ...]`: all replicated options. Raft snapshots store this
    /// record too.
    Options(OptionValues),
    /// `REPLCONF ACK aikv-handover <handover ID> <awaited sessions>`.
    Handover(Announcement),
    /// `REPLCONF ACK aikv-scripts <handover ID> [<body> ...]`. An empty body completes the last pair.
    Scripts(MovedScripts<'a>),
    /// `REPLCONF ACK aikv-backup unix-ms <time>`: the last backup. The only record that a replica may send.
    Backup(UnixMs),
}

impl<'a> PrivateRecord<'a> {
    /// Passes the record's arguments to `write`. A callback avoids a copy of the scripts, which can be large.
    pub(crate) fn encode<T>(&self, write: impl FnOnce(&[&[u8]]) -> T) -> T {
        match self {
            PrivateRecord::AclUser { name, rules } => write(&[REPLCONF, ACL_USER.as_bytes(), name, rules]),
            PrivateRecord::Options(values) => {
                let mut args = vec![REPLCONF, ACK, OPTIONS];
                args.extend(values.iter().flat_map(|(name, value)| [name, value]));
                write(&args)
            }
            PrivateRecord::Handover(Announcement { id, awaited }) => {
                write(&[REPLCONF, ACK, HANDOVER, id.0.to_string().as_bytes(), awaited.to_string().as_bytes()])
            }
            PrivateRecord::Scripts(MovedScripts { id, bodies }) => {
                let id = id.0.to_string();
                let mut args = vec![REPLCONF, ACK, SCRIPTS, id.as_bytes()];
                args.extend(bodies);
                if args.len().is_multiple_of(2) {
                    args.push(b"");
                }
                write(&args)
            }
            PrivateRecord::Backup(time) => {
                write(&[REPLCONF, ACK, BACKUP, UNIX_MS, time.as_ms().to_string().as_bytes()])
            }
        }
    }

    /// Parses a `REPLCONF` command. Returns `None`, without allocating, unless the command is a valid record.
    pub(crate) fn parse(args: Args<'a>) -> Option<PrivateRecord<'a>> {
        if args.len() == 4 && is_keyword(args.get(1), ACL_USER) {
            return Some(PrivateRecord::AclUser { name: args.get(2), rules: args.get(3) });
        }
        if !args.iter().take(2).eq([REPLCONF, ACK]) {
            return None;
        }
        let number = |i| std::str::from_utf8(args.try_get(i)?).ok()?.parse::<u64>().ok();
        Some(match args.try_get(2)? {
            OPTIONS => {
                let pairs = (4..args.len()).step_by(2).map(|i| (args.get(i - 1), args.get(i)));
                PrivateRecord::Options(OptionValues::from_pairs(pairs))
            }
            HANDOVER if args.len() == 5 => {
                PrivateRecord::Handover(Announcement { id: HandoverId(number(3)?), awaited: number(4)? })
            }
            SCRIPTS => PrivateRecord::Scripts(MovedScripts {
                id: HandoverId(number(3)?),
                bodies: args.iter().skip(4).filter(|body| !body.is_empty()).collect(),
            }),
            BACKUP if args.try_get(3)? == UNIX_MS => {
                PrivateRecord::Backup(LastBackup::parse(args.try_get(4)?)?)
            }
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_db::resp::{OwnedArgs, push_request};

    /// Checks the bytes that follow the command name, before and after a round trip through the parser.
    fn assert_bytes(record: PrivateRecord<'_>, arg_count: usize, rest: &str) {
        let args = record.encode(OwnedArgs::from_slices);
        for record in [record, PrivateRecord::parse(args.as_args()).expect(rest)] {
            let mut bytes = Vec::new();
            record.encode(|args| push_request(&mut bytes, args.iter().copied()));
            assert_eq!(String::from_utf8_lossy(&bytes), format!("*{arg_count}\r\n$8\r\nREPLCONF\r\n{rest}"));
        }
    }

    #[test]
    fn record_encodings_are_stable() {
        let (id, options) = (HandoverId(7), OptionValues::from_pairs([(&b"hz"[..], &b"20"[..])].into_iter()));
        let scripts = |count| PrivateRecord::Scripts(MovedScripts { id, bodies: vec![&b"x"[..]; count] });
        let user = PrivateRecord::AclUser { name: b"u", rules: b"on ~*" };
        assert_bytes(user, 4, "$8\r\nacl-user\r\n$1\r\nu\r\n$5\r\non ~*\r\n");
        let rest = "$3\r\nACK\r\n$12\r\naikv-options\r\n$2\r\nhz\r\n$2\r\n20\r\n";
        assert_bytes(PrivateRecord::Options(options), 5, rest);
        let rest = "$3\r\nACK\r\n$12\r\naikv-options\r\n";
        assert_bytes(PrivateRecord::Options(OptionValues::default()), 3, rest);
        let rest = "$3\r\nACK\r\n$13\r\naikv-handover\r\n$1\r\n7\r\n$1\r\n2\r\n";
        assert_bytes(PrivateRecord::Handover(Announcement { id, awaited: 2 }), 5, rest);
        assert_bytes(scripts(0), 5, "$3\r\nACK\r\n$12\r\naikv-scripts\r\n$1\r\n7\r\n$0\r\n\r\n");
        assert_bytes(scripts(1), 5, "$3\r\nACK\r\n$12\r\naikv-scripts\r\n$1\r\n7\r\n$1\r\nx\r\n");
        let rest = "$3\r\nACK\r\n$11\r\naikv-backup\r\n$7\r\nunix-ms\r\n$4\r\n7000\r\n";
        assert_bytes(PrivateRecord::Backup(UnixMs::from_ms(7000)), 5, rest);
    }
}
