//! Refuses a transaction or script that was recently undone, so that a client that retries does not cause one
//! reload after another. The first undo refuses the same bytes. A retry may differ, as by a timestamp, so a
//! second undo refuses the unit's *shape*: its user, and the set of its scripts and command names.

use crate::rejection::{Rejection, queued_commands};
use crate::server::Server;
use aikv_clients::client::Client;
use aikv_config::Config;
use aikv_db::command::CmdError;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::{Command, Handler, ScriptSource};
use aikv_db::resp::Args;
use aikv_sys::clock::UnixMs;
use aikv_sys::util::checksum::Crc64;
use aikv_sys::util::digest::sha1_hex;
use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};

const REFUSAL_MS: u64 = 300_000;
/// Beyond this number, the oldest refusal ends early.
const MAX_REFUSALS: usize = 512;
const REFUSED: CmdError = CmdError::new(
    "ERR the same request was undone at request-memory-limit or request-work-limit, and is refused for five \
     minutes",
);
const SHAPE_REFUSED: CmdError = CmdError::new(
    "ERR two requests of this user with the same script or command names were undone at \
     request-memory-limit or request-work-limit, so such requests are refused for five minutes",
);

/// Identifies the requests or the shape of a unit, on every node. The digest covers the two limits, so that a
/// change of either ends the refusal.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct UnitDigest(pub u64);

impl UnitDigest {
    fn with(self, part: &[u8]) -> Self {
        let mut checksum = Crc64::resume(self.0);
        checksum.update(&(part.len() as u64).to_le_bytes());
        checksum.update(part);
        UnitDigest(checksum.value())
    }
}

/// The digests by which a retry of a unit is recognized.
#[derive(Clone, Copy, Default)]
pub(super) struct UnitIdentity {
    /// Has the same value as in release 0.2.0, whose nodes exchange it with this one.
    requests: UnitDigest,
    names: UnitDigest,
}

impl UnitIdentity {
    pub(super) fn new<'c, 'a>(
        config: &Config,
        db: usize,
        requests: impl Iterator<Item = (&'c Command, Args<'a>)>,
    ) -> Self {
        let mut checksum = Crc64::new();
        checksum.update(&config.request_memory_limit.to_le_bytes());
        checksum.update(&config.request_work_limit.to_le_bytes());
        let limits = UnitDigest(checksum.value());
        checksum.update(&(db as u64).to_le_bytes());
        // A set, because a retried batch may have grown.
        let (mut digest, mut names) = (UnitDigest(checksum.value()), BTreeSet::new());
        for (command, args) in requests {
            digest = args.iter().fold(digest, UnitDigest::with);
            names.insert(match command.handler {
                Handler::Script(_, ScriptSource::Body) => Cow::Owned(sha1_hex(args.get(1)).to_vec()),
                Handler::Script(..) => Cow::Owned(args.get(1).to_ascii_lowercase()),
                _ => Cow::Borrowed(command.spec.name.as_bytes()),
            });
        }
        UnitIdentity { requests: digest, names: names.iter().fold(limits, |digest, name| digest.with(name)) }
    }

    fn shape(self, client: &Client) -> UnitDigest {
        client.user().map_or(self.names, |user| self.names.with(&user.name))
    }
}

/// The refused units, each with the time of its undo. That is a wall-clock time, because a node also reads it
/// from old entries of the Raft log.
#[derive(Default)]
pub(super) struct Refusals(VecDeque<(UnitDigest, UnixMs)>);

impl Refusals {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, digest: UnitDigest, at: UnixMs) {
        if self.0.len() == MAX_REFUSALS {
            self.0.pop_front();
        }
        self.0.push_back((digest, at));
    }

    fn expire(&mut self, now: UnixMs) {
        self.0.retain(|(_, at)| is_recent(*at, now));
    }

    pub(super) fn has_recent(&self, now: UnixMs) -> bool {
        self.0.iter().any(|(_, at)| is_recent(*at, now))
    }

    /// Returns the digests to add for an undo of `unit`. The first undo of a shape adds a marker, which
    /// matches no request. A count would be wrong, because a node can apply the same record twice.
    pub(super) fn digests_for_undo(&self, unit: UnitIdentity, client: &Client) -> UndoDigests {
        let shape = unit.shape(client);
        let marker = UnitDigest(!shape.0);
        UndoDigests { requests: unit.requests, shape: if self.contains(marker) { shape } else { marker } }
    }

    fn contains(&self, digest: UnitDigest) -> bool {
        self.0.iter().any(|(refused, _)| *refused == digest)
    }
}

/// The entries that one undo adds to the [`Refusals`].
#[derive(Clone, Copy)]
pub(super) struct UndoDigests {
    pub requests: UnitDigest,
    /// The shape, or the marker of its first undo.
    pub shape: UnitDigest,
}

/// A step of the clock in either direction ends a refusal, and never prolongs it by much.
fn is_recent(at: UnixMs, now: UnixMs) -> bool {
    now.as_ms().abs_diff(at.as_ms()) < REFUSAL_MS
}

impl Server {
    pub(super) fn refuse_retries(&mut self, digests: UndoDigests) {
        self.refuse_unit(digests.requests, self.time.now.unix());
        self.refuse_unit(digests.shape, self.time.now.unix());
    }

    /// Refuses a unit that this server or its primary has undone at the time `at`.
    pub(in crate::server) fn refuse_unit(&mut self, digest: UnitDigest, at: UnixMs) {
        self.unit_undo.refusals.add(digest, at);
        self.refresh_derived_state();
    }
}

/// The admission check while a unit is refused.
pub(in crate::server) fn check_undone(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    server.unit_undo.refusals.expire(server.time.now.unix());
    if server.unit_undo.refusals.is_empty() {
        server.refresh_derived_state();
        return Ok(());
    }
    // A log or an import can have harmless units of a refused shape.
    server.limits().update_exemption(client);
    let unit = match queued_commands(client, command) {
        _ if server.budget.is_exempt() => return Ok(()),
        Some(queue) => UnitIdentity::new(&server.config, client.db, queue.iter()),
        None if command.has_flag(Flags::SCRIPT_RUNNER) => {
            UnitIdentity::new(&server.config, client.db, std::iter::once((command, *args)))
        }
        None => return Ok(()),
    };
    let refusals = &server.unit_undo.refusals;
    if refusals.contains(unit.shape(client)) {
        return Err(Rejection::Error(SHAPE_REFUSED));
    }
    if refusals.contains(unit.requests) { Err(Rejection::Error(REFUSED)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::command_table;
    use crate::testing::TestServer;
    use aikv_db::client_id::ClientIndex;
    use aikv_db::resp::OwnedArgs;

    const SAME: &str = "the same request was undone";
    const SHAPE: &str = "the same script or command names";

    /// Records an undo of the requests in `unit`, which `;` separates.
    fn undo(server: &mut TestServer, client: ClientIndex, unit: &str) {
        let parse = |line: &str| OwnedArgs::from_slices(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
        let (requests, table) = (Vec::from_iter(unit.split(';').map(parse)), command_table());
        let requests = requests.iter().map(OwnedArgs::as_args).map(|args| {
            let is_named = |name: &str| name.as_bytes().eq_ignore_ascii_case(args.get(0));
            (*table.commands().iter().find(|command| is_named(command.spec.name)).unwrap(), args)
        });
        let unit = UnitIdentity::new(&server.config, 0, requests);
        let digests = server.unit_undo.refusals.digests_for_undo(unit, server.clients.get(client).unwrap());
        server.refuse_retries(digests);
    }

    fn exec(server: &mut TestServer, client: ClientIndex, unit: &str) -> String {
        server.request(client, &format!("MULTI\r\n{}\r\nEXEC", unit.replace(';', "\r\n")))
    }

    #[test]
    fn refusal_ends_after_five_minutes_of_retries() {
        let server = &mut TestServer::new(Config::default());
        let client = server.connect();
        undo(server, client, "EVAL return(1) 0");
        for _ in 0..5 {
            assert!(server.request(client, "EVAL return(1) 0").contains(SAME));
            assert_eq!(server.request(client, "EVAL return(1) 0 other"), ":1\r\n");
            server.update_warnings();
            assert!(server.request(client, "INFO health").contains("transaction_undone"));
            server.advance_ms(60_000);
        }
        assert_eq!(server.request(client, "EVAL return(1) 0"), ":1\r\n");
        assert!(!server.unit_undo.has_refusals());
        server.update_warnings();
        assert!(!server.request(client, "INFO health").contains("transaction_undone"));
    }

    #[test]
    fn shape_is_refused_for_five_minutes_from_its_second_undo() {
        let server = &mut TestServer::new(Config::default());
        let client = server.connect();
        undo(server, client, "INCR a;SET at 1");
        server.advance_ms(299_000);
        assert!(exec(server, client, "INCR a;SET at 2").ends_with(":1\r\n+OK\r\n"));
        undo(server, client, "INCR a;SET at 2");
        server.advance_ms(299_000);
        for unit in ["INCR b;SET at 3", "set at 3;incr b;incr c"] {
            assert!(exec(server, client, unit).contains(SHAPE), "{unit}");
        }
        server.advance_ms(1000);
        assert!(exec(server, client, "INCR b;SET at 3").ends_with(":1\r\n+OK\r\n"));
    }

    #[test]
    fn shape_covers_one_user_and_one_set_of_names_under_the_same_limits() {
        let server = &mut TestServer::new(Config::default());
        let (client, other) = (server.connect(), server.connect());
        server.run(other, "ACL SETUSER other on nopass ~* +@all\r\nAUTH other x");
        undo(server, client, "INCR a;SET at 1");
        undo(server, client, "INCR a;SET at 2");
        assert!(exec(server, client, "INCR a;SET at 3").contains(SHAPE));
        for (sender, unit) in [
            (other, "INCR a;SET at 3"),
            (client, "DECR a;SET at 3"),
            (client, "SET at 3"),
            (client, "INCR a;GET a;SET at 3"),
        ] {
            assert!(exec(server, sender, unit).ends_with("\r\n+OK\r\n"), "{unit}");
        }
        server.run(client, "CONFIG SET request-work-limit 0");
        assert!(exec(server, client, "INCR a;SET at 3").ends_with("\r\n+OK\r\n"));
    }

    #[test]
    fn undos_of_other_users_or_names_or_long_ago_do_not_add_up() {
        let server = &mut TestServer::new(Config::default());
        let (client, other) = (server.connect(), server.connect());
        server.run(other, "ACL SETUSER other on nopass ~* +@all\r\nAUTH other x");
        undo(server, client, "INCR a;SET at 1");
        server.advance_ms(300_000);
        assert!(exec(server, client, "INCR a;SET at 2").ends_with("\r\n+OK\r\n"));
        undo(server, other, "INCR a;SET at 2");
        undo(server, client, "DECR a;SET at 3");
        undo(server, client, "INCR a;SET at 4");
        for sender in [client, other] {
            assert!(exec(server, sender, "INCR a;SET at 5").ends_with("\r\n+OK\r\n"));
        }
    }

    #[test]
    fn script_has_one_shape_by_body_and_by_digest() {
        let server = &mut TestServer::new(Config::default());
        let client = server.connect();
        let sha = String::from_utf8_lossy(&sha1_hex(b"return(1)")).to_uppercase();
        undo(server, client, "EVAL return(1) 0 first");
        undo(server, client, &format!("EVALSHA {sha} 0 second"));
        for request in ["EVAL return(1) 1 key".to_owned(), format!("EVALSHA {sha} 0")] {
            assert!(server.request(client, &request).contains(SHAPE), "{request}");
        }
        assert_eq!(server.request(client, "EVAL return(2) 0 first"), ":2\r\n");
    }

    #[test]
    fn digest_of_the_requests_is_that_of_the_last_release() {
        let server = &mut TestServer::new(Config::default());
        let (client, now) = (server.connect(), server.time.now.unix());
        let limits = [server.config.request_memory_limit, server.config.request_work_limit, 0];
        let mut bytes = limits.map(u64::to_le_bytes).concat();
        for arg in ["EVAL", "return(1)", "0"] {
            bytes.extend((arg.len() as u64).to_le_bytes().into_iter().chain(arg.bytes()));
        }
        server.refuse_unit(UnitDigest(aikv_sys::util::checksum::crc64(&bytes)), now);
        assert!(server.request(client, "EVAL return(1) 0").contains(SAME));
    }
}
