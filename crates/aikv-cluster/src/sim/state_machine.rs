//! The simulator's state machine: lists of numbers. Like the server, the state machine executes commands
//! before they are committed. Each reply is held until the writes that it depends on are committed.
//!
//! For an even key, a log entry holds only the appended number, which exposes duplicated entries. For an odd
//! key, the entry holds the whole list, which exposes entries that were computed from the wrong state.

use crate::ids::{LogIndex, Term};
use crate::linearizability::Reply;
use crate::raft_group::safety_rules::{SafetyRule, SafetyRules};
use crate::raft_group::{ApplyResult, ApplyTask, MemberLog, SnapshotSource};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};

pub(crate) type Lists = BTreeMap<u8, Vec<u32>>;

/// A command without effect. A read without a lease appends this command to the log and waits until the
/// command is committed.
const NOOP: u8 = 255;

/// A client request: an append, or a read if `append` is `None`.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub(crate) op_id: usize,
    pub(crate) key: u8,
    pub(crate) append: Option<u32>,
}

/// A reply that is held until `offset` is committed.
struct HeldReply {
    op_id: usize,
    reply: Reply,
    offset: u64,
}

/// The output of one main thread iteration.
#[derive(Default)]
pub(crate) struct StepOutput {
    pub(crate) results: Vec<ApplyResult>,
    pub(crate) replies: Vec<(usize, Reply)>,
}

#[derive(Default)]
pub(crate) struct TestStateMachine {
    pub(crate) lists: Lists,
    /// Index of the last applied entry. Reset to `None` when this member becomes primary.
    pub(crate) applied: Option<LogIndex>,
    term: Option<Term>,
    paused: bool,
    commands: Vec<u8>,
    end_offset: u64,
    committed_offset: u64,
    /// The offset after the last write of each key.
    last_write: HashMap<u8, u64>,
    /// Reads of the current iteration. The lease is checked after these reads have run.
    reads: Vec<HeldReply>,
    held: Vec<HeldReply>,
    snapshot_request: Option<u64>,
    pub(crate) finished_snapshot: Option<(u64, Option<Bytes>)>,
    pub(crate) rules: SafetyRules,
}

pub(crate) fn decode(mut bytes: &[u8], lists: &mut Lists) {
    while let Some((key, rest)) = bytes.split_first() {
        bytes = rest;
        if *key == NOOP {
            continue;
        }
        let read_u32 = |i: usize| u32::from_le_bytes(*rest[i * 4..].first_chunk().expect("complete record"));
        let length = read_u32(0) as usize;
        let list = lists.entry(*key).or_default();
        if key % 2 == 1 {
            list.clear();
        }
        list.extend((1..=length).map(read_u32));
        bytes = &rest[4 + 4 * length..];
    }
}

fn encode(key: u8, values: &[u32], bytes: &mut Vec<u8>) {
    bytes.push(key);
    bytes.extend((values.len() as u32).to_le_bytes());
    for value in values {
        bytes.extend(value.to_le_bytes());
    }
}

impl TestStateMachine {
    pub(crate) fn apply_task(&mut self, task: ApplyTask, disk: &MemberLog, output: &mut StepOutput) {
        match task {
            ApplyTask::Apply { payloads, last_index } => {
                for payload in &payloads {
                    decode(&payload.data, &mut self.lists);
                }
                self.applied = Some(last_index);
                output.results.push(ApplyResult::Applied(last_index));
            }
            ApplyTask::ServeReads(_) => unreachable!("this state machine starts no read round"),
            ApplyTask::Committed(offset) => self.committed_offset = offset,
            ApplyTask::BecomePrimary(term) => {
                self.term = Some(term);
                self.paused = false;
                self.applied = None;
                output.results.push(ApplyResult::BecamePrimary(term));
            }
            ApplyTask::Pause(term) => {
                self.paused = true;
                self.report_writes(output);
                output.results.push(ApplyResult::Paused(term));
            }
            ApplyTask::StepDown(term) => {
                self.report_writes(output);
                self.term = None;
                if self.rules.is_enabled(SafetyRule::Fence) {
                    let held = self.held.drain(..).chain(self.reads.drain(..));
                    output.replies.extend(held.map(|held| (held.op_id, Reply::Unknown)));
                }
                output.results.push(ApplyResult::SteppedDown(term));
            }
            ApplyTask::LoadSnapshot(snapshot) => {
                let has_all = disk.last_id().index >= snapshot.last_included.index;
                assert!(
                    disk.snapshot.last_included >= snapshot.last_included || has_all,
                    "a snapshot is loaded only after it is persisted"
                );
                self.lists.clear();
                decode(&snapshot.data, &mut self.lists);
                self.applied = Some(snapshot.last_included.index);
                self.last_write.clear();
                output.results.push(ApplyResult::SnapshotLoaded);
            }
            ApplyTask::SaveSnapshot(seq) => self.snapshot_request = Some(seq),
        }
    }

    pub(crate) fn execute(&mut self, request: Request, output: &mut StepOutput) {
        let Request { op_id, key, append } = request;
        if self.term.is_none() || self.paused {
            return output.replies.push((op_id, Reply::Rejected));
        }
        match append {
            Some(value) => {
                let list = self.lists.entry(key).or_default();
                list.push(value);
                let new = if key % 2 == 0 { &[value][..] } else { &list[..] };
                let before = self.commands.len();
                encode(key, new, &mut self.commands);
                self.end_offset += (self.commands.len() - before) as u64;
                self.last_write.insert(key, self.end_offset);
                self.held.push(HeldReply { op_id, reply: Reply::Done, offset: self.end_offset });
            }
            None => {
                let reply = Reply::Value(self.lists.get(&key).cloned().unwrap_or_default());
                let offset = self.last_write.get(&key).copied().unwrap_or(0);
                self.reads.push(HeldReply { op_id, reply, offset });
            }
        }
    }

    fn report_writes(&mut self, output: &mut StepOutput) {
        if let Some(term) = self.term
            && !self.commands.is_empty()
        {
            let commands = std::mem::take(&mut self.commands).into();
            output.results.push(ApplyResult::ProposeWrites { term, commands, end_offset: self.end_offset });
        }
    }

    /// Ends an iteration: checks the lease for the iteration's reads, reports the iteration's writes, and
    /// releases the replies whose offset is committed.
    pub(crate) fn end_iteration(
        &mut self,
        now_us: u64,
        lease_expiry_us: Option<u64>,
        output: &mut StepOutput,
    ) {
        let leased = lease_expiry_us.is_some_and(|expiry_us| now_us < expiry_us)
            || !self.rules.is_enabled(SafetyRule::Lease);
        if !self.reads.is_empty() && !leased {
            self.commands.push(NOOP);
            self.end_offset += 1;
            for read in &mut self.reads {
                read.offset = self.end_offset;
            }
        }
        self.held.append(&mut self.reads);
        self.report_writes(output);
        if let Some(seq) = self.snapshot_request.take() {
            let source = self.term.map(SnapshotSource::Primary).or(self.applied.map(SnapshotSource::Applied));
            let mut bytes = Vec::new();
            for (key, values) in &self.lists {
                encode(*key, values, &mut bytes);
            }
            self.finished_snapshot = Some((seq, source.map(|_| bytes.into())));
            output.results.extend(source.map(|source| ApplyResult::SnapshotStarted { seq, source }));
        }
        let committed_offset = self.committed_offset;
        let released = self.held.extract_if(.., |held| held.offset <= committed_offset);
        output.replies.extend(released.map(|held| (held.op_id, held.reply)));
    }
}
