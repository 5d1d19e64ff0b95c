//! The formats of a member's state file and snapshot file. This module also verifies the RDB file that a
//! shard's snapshot refers to. A function that finds corruption returns an error of the kind `InvalidData`.

use super::file_system::FileSystem;
use crate::ids::{MemberId, Term};
use crate::raft_group::{GroupSnapshot, LogId, MemberKind, MemberLog, WalBatch};
use crate::timing::Timing;
use aikv_sys::file;
use aikv_sys::util::checksum::{Crc64, crc64};
use raft::eraftpb::ConfState;
use std::fmt::Display;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Size of the chunks in which an RDB file is read.
const RDB_CHUNK_BYTES: usize = 256 * 1024;
/// The end of an RDB file that was written with `rdbchecksum no`: the EOF opcode and a checksum of 0.
const UNCHECKED_RDB_END: [u8; 9] = [0xff, 0, 0, 0, 0, 0, 0, 0, 0];

/// Determines when a member fsyncs the entries that it acknowledges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FsyncPolicy {
    /// About a second after the acknowledgment.
    EverySecond = 0,
    /// Before the acknowledgment (`appendfsync always`).
    Always = 1,
    /// Like `Always`, but the newest entries may be durable only in the member's journal. Needs directory
    /// format 7, because an earlier release would vote without them.
    Journal = 2,
}

/// The policies by their numbers, which the state file records.
const POLICIES: [FsyncPolicy; 3] = [FsyncPolicy::EverySecond, FsyncPolicy::Always, FsyncPolicy::Journal];

/// The policy that the main thread sets for the WAL thread.
#[derive(Default)]
pub struct SharedFsyncPolicy(AtomicUsize);

impl SharedFsyncPolicy {
    /// Returns the policy for the next batch.
    pub fn get(&self) -> FsyncPolicy {
        POLICIES[self.0.load(Ordering::Relaxed)]
    }

    /// Takes effect with the next batch.
    pub fn set(&self, policy: FsyncPolicy) {
        self.0.store(policy as usize, Ordering::Relaxed);
    }
}

/// The contents of a member's state file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct MemberState {
    pub(crate) kind: MemberKind,
    pub(crate) term: Term,
    pub(crate) vote: Option<MemberId>,
    /// See [`MemberLog::lost_tail`].
    pub(crate) lost_tail: bool,
    /// See [`MemberLog::was_discarded`].
    pub(crate) was_discarded: bool,
    /// `EverySecond` unless every entry acknowledged so far is durable.
    pub(crate) policy: FsyncPolicy,
    /// See [`MemberLog::promise`].
    pub(crate) promise: Timing,
}

impl MemberState {
    /// Returns the state of a member whose whole `log` is fsynced.
    pub(crate) fn of(kind: MemberKind, log: &MemberLog) -> MemberState {
        MemberState {
            kind,
            term: Term(log.hard_state.term),
            vote: MemberId::from_raw(log.hard_state.vote),
            lost_tail: log.lost_tail,
            was_discarded: log.was_discarded,
            policy: FsyncPolicy::Always,
            promise: log.promise,
        }
    }

    /// Returns the state after `batch`.
    pub(crate) fn after(mut self, batch: &WalBatch) -> MemberState {
        if let Some(hard_state) = &batch.hard_state {
            self.term = Term(hard_state.term);
            self.vote = MemberId::from_raw(hard_state.vote);
        }
        self.lost_tail = batch.lost_tail.unwrap_or(self.lost_tail);
        self.was_discarded &= self.lost_tail;
        self.promise = batch.promise.unwrap_or(self.promise);
        self
    }

    /// Returns a log with this state and without entries.
    pub(crate) fn to_empty_log(self) -> MemberLog {
        let mut log = MemberLog::default();
        log.hard_state.term = self.term.0;
        log.hard_state.vote = MemberId::to_raw(self.vote);
        log.lost_tail = self.lost_tail;
        log.was_discarded = self.was_discarded;
        log.promise = self.promise;
        log
    }

    /// Atomically writes the state file.
    pub(crate) fn store(self, files: &impl FileSystem, member_dir: &Path) -> io::Result<()> {
        let (kind, term, vote) = (kind_name(self.kind), self.term, MemberId::to_raw(self.vote));
        let [lost_tail, was_discarded] = [self.lost_tail, self.was_discarded].map(u8::from);
        let policy = self.policy as u8;
        let promise = self.promise.as_ms();
        let line =
            add_checksum(format!("{kind} {term} {vote} {lost_tail} {was_discarded} {policy} {promise}"));
        files.write_atomically(&member_dir.join("state"), line.as_bytes())
    }

    pub(crate) fn read(files: &impl FileSystem, member_dir: &Path) -> io::Result<MemberState> {
        let path = member_dir.join("state");
        MemberState::decode(&files.read(&path)?).ok_or_else(|| corrupt(&path, "the state file is corrupt"))
    }

    fn decode(line: &[u8]) -> Option<MemberState> {
        let fields: Vec<&str> = strip_checksum(line)?.split(' ').collect();
        let [name, term, vote, lost_tail, was_discarded, policy, promise] = fields[..] else {
            return None;
        };
        let kinds = [MemberKind::Data, MemberKind::Meta, MemberKind::Witness];
        Some(MemberState {
            kind: kinds.into_iter().find(|kind| kind_name(*kind) == name)?,
            term: term.parse().ok()?,
            vote: MemberId::from_raw(vote.parse().ok()?),
            lost_tail: lost_tail == "1",
            was_discarded: was_discarded == "1",
            policy: *POLICIES.get(policy.parse::<usize>().ok()?)?,
            promise: Timing::from_ms(promise.parse().ok()?),
        })
    }
}

fn kind_name(kind: MemberKind) -> &'static str {
    match kind {
        MemberKind::Data => "data",
        MemberKind::Meta => "meta",
        MemberKind::Witness => "witness",
    }
}

/// Returns the error for a missing file. Unlike a corrupt file, that is never replaced from other nodes,
/// because the same mistake may have removed it there.
pub(super) fn missing(path: &Path, reason: impl Display) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{}: {reason}", path.display()))
}

/// Returns the error for a corrupt file.
pub(super) fn corrupt(path: &Path, reason: impl Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{}: {reason}", path.display()))
}

/// Appends the low 32 bits of the line's checksum, followed by CRLF.
pub(super) fn add_checksum(mut line: String) -> String {
    let checksum = crc64(line.as_bytes()) as u32;
    push_hex_field(&mut line, checksum.into());
    line + "\r\n"
}

/// Appends a space and `number` in hexadecimal. Each entry has two such fields, and `format!` is slow.
pub(super) fn push_hex_field(line: &mut String, number: u64) {
    line.push(' ');
    for position in (0..=(number | 1).ilog2() / 4).rev() {
        line.push(b"0123456789abcdef"[(number >> (4 * position) & 15) as usize].into());
    }
}

/// The inverse of [`add_checksum`]. Returns `None` if the checksum does not match.
pub(super) fn strip_checksum(line: &[u8]) -> Option<&str> {
    let (text, checksum) = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?.rsplit_once(' ')?;
    (u32::from_str_radix(checksum, 16) == Ok(crc64(text.as_bytes()) as u32)).then_some(text)
}

// ---- snapshots ----

pub(super) fn encode_snapshot(snapshot: &GroupSnapshot) -> Vec<u8> {
    let GroupSnapshot { last_included: LogId { term, index }, conf_state, data } = snapshot;
    let lists =
        [&conf_state.voters, &conf_state.learners, &conf_state.voters_outgoing, &conf_state.learners_next];
    let members = lists.map(|ids| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",")).join(" ");
    let auto_leave = u8::from(conf_state.auto_leave);
    let header = add_checksum(format!("{index} {term} {members} {auto_leave} {}", crc64(data)));
    [header.as_bytes(), data].concat()
}

/// Reads a snapshot file. If the file does not exist, returns the empty snapshot at index 0.
pub(super) fn read_snapshot(files: &impl FileSystem, path: &Path) -> io::Result<GroupSnapshot> {
    match files.read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(GroupSnapshot::default()),
        bytes => decode_snapshot(&bytes?).ok_or_else(|| corrupt(path, "the snapshot file is corrupt")),
    }
}

fn decode_snapshot(bytes: &[u8]) -> Option<GroupSnapshot> {
    let (line, data) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
    let fields: Vec<&str> = strip_checksum(line)?.split(' ').collect();
    let [index, term, voters, learners, outgoing, next, auto_leave, checksum] = fields[..] else {
        return None;
    };
    let ids = |field: &str| field.split(',').filter_map(|id| id.parse().ok()).collect::<Vec<u64>>();
    let conf_state = ConfState {
        voters: ids(voters),
        learners: ids(learners),
        voters_outgoing: ids(outgoing),
        learners_next: ids(next),
        auto_leave: auto_leave == "1",
        ..ConfState::default()
    };
    let last_included = LogId { term: term.parse().ok()?, index: index.parse().ok()? };
    (checksum.parse() == Ok(crc64(data))).then(|| GroupSnapshot {
        last_included,
        conf_state,
        data: data.to_vec().into(),
    })
}

/// Passes the contents of a snapshot's RDB file to `consume`, and verifies the checksum at its end.
///
/// # Errors
/// Fails with the kind `InvalidData` if the file is missing or corrupt.
pub fn read_rdb_file(path: &Path, mut consume: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut rdb = match file::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(corrupt(path, "the snapshot's data file is missing"));
        }
        rdb => rdb?,
    };
    let (mut chunk, mut checksum, mut size) = (vec![0; RDB_CHUNK_BYTES], Crc64::new(), 0);
    while let length @ 1.. = rdb.read(&mut chunk).map_err(file::error_at("read", path))? {
        checksum.update(&chunk[..length]);
        consume(&chunk[..length])?;
        size += length as u64;
    }
    let mut end = [0; UNCHECKED_RDB_END.len()];
    if let Some(offset) = size.checked_sub(end.len() as u64) {
        rdb.read_exact_at(&mut end, offset)?;
    }
    // The CRC of any data followed by its own CRC is 0.
    if end == UNCHECKED_RDB_END || (end[0] == UNCHECKED_RDB_END[0] && checksum.value() == 0) {
        return Ok(());
    }
    Err(corrupt(path, "the snapshot's data file is corrupt"))
}
