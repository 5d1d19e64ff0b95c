//! Refuses a transaction or script that was recently undone, so that a client that retries does not cause one
//! reload after another.

use crate::rejection::{Rejection, queued_commands};
use crate::server::Server;
use aikv_clients::client::Client;
use aikv_config::Config;
use aikv_db::command::CmdError;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_sys::clock::UnixMs;
use aikv_sys::util::checksum::Crc64;
use std::collections::VecDeque;

const REFUSAL_MS: u64 = 300_000;
/// Beyond this number, the oldest refusal ends early.
const MAX_REFUSALS: usize = 256;
const REFUSED: CmdError = CmdError::new(
    "ERR the same request was undone at request-memory-limit or request-work-limit, and is refused for five \
     minutes",
);

/// Identifies the requests of a unit, on every node. The digest covers the two limits, so that a change of
/// either ends the refusal.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct UnitDigest(pub u64);

impl UnitDigest {
    pub(super) fn new<'a>(config: &Config, db: usize, requests: impl Iterator<Item = Args<'a>>) -> Self {
        let mut checksum = Crc64::new();
        for number in [config.request_memory_limit, config.request_work_limit, db as u64] {
            checksum.update(&number.to_le_bytes());
        }
        for args in requests {
            for arg in args.iter() {
                checksum.update(&(arg.len() as u64).to_le_bytes());
                checksum.update(arg);
            }
        }
        UnitDigest(checksum.value())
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

    /// A step of the clock in either direction ends a refusal, and never prolongs it by much.
    fn expire(&mut self, now: UnixMs) {
        self.0.retain(|(_, at)| now.as_ms().abs_diff(at.as_ms()) < REFUSAL_MS);
    }

    fn contains(&self, digest: UnitDigest) -> bool {
        self.0.iter().any(|(refused, _)| *refused == digest)
    }
}

impl Server {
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
    let digest = match queued_commands(client, command) {
        Some(queue) => UnitDigest::new(&server.config, client.db, queue.iter().map(|(_, args)| args)),
        None if command.has_flag(Flags::SCRIPT_RUNNER) => {
            UnitDigest::new(&server.config, client.db, std::iter::once(*args))
        }
        None => return Ok(()),
    };
    if server.unit_undo.refusals.contains(digest) { Err(Rejection::Error(REFUSED)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestServer;

    #[test]
    fn refusal_ends_after_five_minutes_of_retries() {
        let mut server = TestServer::new(Config::default());
        let (client, now) = (server.connect(), server.time.now.unix());
        let script = aikv_db::resp::OwnedArgs::from_slices(&[b"EVAL", b"return(1)", b"0"]);
        let digest = UnitDigest::new(&server.config, 0, std::iter::once(script.as_args()));
        server.refuse_unit(digest, now);
        for _ in 0..5 {
            assert!(server.request(client, "EVAL return(1) 0").contains("refused for five minutes"));
            assert_eq!(server.request(client, "EVAL return(2) 0"), ":2\r\n");
            server.advance_ms(60_000);
        }
        assert_eq!(server.request(client, "EVAL return(1) 0"), ":1\r\n");
        assert!(!server.unit_undo.has_refusals());
    }
}
