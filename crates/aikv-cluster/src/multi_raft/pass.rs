//! One *pass* of the Raft thread: the order of its steps, and the path of a WAL batch from its submission to
//! its completion. The server and the cluster simulation both run this code. A [`RaftDriver`] supplies the
//! clock, the connections and the disk.

use super::{ClusterRequest, GroupMember, MemberBatch, MultiRaft, MultiRaftReady, SharedRaftStatus};
use crate::ids::{GroupId, LogIndex, MemberId};
use crate::raft_group::{Chunk, RaftMessage};
use bytes::Bytes;
use std::ops::ControlFlow;

/// Work for the disk. Jobs must run in the order of their submission.
pub enum WalJob {
    /// Write a batch to a member's WAL, and report that with [`LocalInput::WalWritten`].
    Write(Box<MemberBatch>),
    /// Keep a copy of a member's files.
    KeepMember(GroupMember),
    /// Delete all files of a member.
    RemoveMember(GroupMember),
    /// Delete an obsolete snapshot file.
    RemoveSnapshot(Bytes),
}

/// The completion of one WAL batch.
pub struct WalCompletion {
    group_id: GroupId,
    member_id: MemberId,
    ready_number: Option<u64>,
    /// The messages that had to wait for this batch.
    messages: Vec<RaftMessage>,
    is_plain_append: bool,
    offloaded: Vec<Chunk>,
}

impl WalCompletion {
    /// Reports that `write` is in the WAL. `offloaded` has the entries in the mapped WAL file that can
    /// replace their copies on the heap.
    pub fn new(write: MemberBatch, offloaded: Vec<Chunk>) -> WalCompletion {
        let MemberBatch { group_id, member_id, batch, .. } = write;
        WalCompletion {
            group_id,
            member_id,
            ready_number: batch.ready_number,
            is_plain_append: batch.is_plain_append(),
            messages: batch.messages,
            offloaded,
        }
    }
}

/// An input of the Raft groups from another thread of this node.
pub enum LocalInput {
    /// A request from the main thread.
    Request(ClusterRequest),
    /// These batches have been written.
    WalWritten(Vec<WalCompletion>),
    /// A member's own snapshot at this index is durable.
    SnapshotDurable(MemberId, LogIndex),
    /// An outgoing snapshot transfer has finished.
    SnapshotSent {
        /// The local member that sent the snapshot.
        from: MemberId,
        /// The member for which the snapshot was meant.
        to: MemberId,
        /// False if the transfer failed.
        is_delivered: bool,
    },
}

impl LocalInput {
    /// Returns true if the input can stay unread unless [`MultiRaft::awaits_local_progress`].
    pub fn is_progress_report(&self) -> bool {
        match self {
            LocalInput::Request(request) => request.is_progress_report(),
            LocalInput::WalWritten(batches) => batches.iter().all(|batch| batch.is_plain_append),
            LocalInput::SnapshotDurable(..) | LocalInput::SnapshotSent { .. } => false,
        }
    }

    /// Makes this input also stand for `next`, if both report writes that can share a log entry.
    pub fn try_merge(&mut self, next: &LocalInput) -> bool {
        match (self, next) {
            (LocalInput::Request(request), LocalInput::Request(next)) => request.try_merge(next),
            _ => false,
        }
    }
}

/// The state that a [`RaftDriver`] lends to a pass.
pub struct DriverState<'a> {
    /// The groups of the node.
    pub raft: &'a mut MultiRaft,
    /// The status that the main thread reads.
    pub status: &'a SharedRaftStatus,
}

/// The surroundings of a pass. All times are microseconds on the clock of [`MultiRaft::tick`].
pub trait RaftDriver {
    /// Lends the groups and their status.
    fn state(&mut self) -> DriverState<'_>;
    /// Reads the clock.
    fn now_us(&self) -> u64;
    /// Returns the time of the next tick that a planned sleep has skipped before `now_us`.
    fn take_skipped_tick(&mut self, now_us: u64) -> Option<u64>;
    /// Returns true if a tick is due, and counts that tick.
    fn take_due_tick(&mut self, now_us: u64) -> bool;
    /// Does the driver's own periodic work. Called once in each pass that has ticked.
    fn on_tick(&mut self, now_us: u64);
    /// Passes the messages from other nodes to [`MultiRaft::handle_message`].
    fn receive_messages(&mut self, ready: &mut MultiRaftReady);
    /// Passes the waiting inputs to [`MultiRaft::handle_input`]. Breaks if the node is shutting down.
    fn receive_inputs(&mut self, ready: &mut MultiRaftReady) -> ControlFlow<()>;
    /// Queues a job for the disk.
    fn submit(&mut self, job: WalJob);
    /// Sends the messages, events and log lines in `ready`, and removes them.
    fn dispatch(&mut self, now_us: u64, ready: &mut MultiRaftReady);
}

/// Handles all inputs and a due tick, and passes the resulting work to the driver. `ready` only lends its
/// allocations.
pub fn run_pass(driver: &mut impl RaftDriver, ready: &mut MultiRaftReady) {
    // A promise is counted in ticks from a heartbeat, so no earlier tick may follow that heartbeat.
    let (woken_us, mut has_ticked) = (driver.now_us(), false);
    while let Some(tick_us) = driver.take_skipped_tick(woken_us) {
        driver.state().raft.tick(tick_us, ready);
        has_ticked = true;
    }
    driver.receive_messages(ready);
    if driver.receive_inputs(ready).is_break() {
        return;
    }
    // The lease is checked against this time, so the clock is read after the requests have arrived.
    let now_us = driver.now_us();
    if driver.take_due_tick(now_us) {
        driver.state().raft.tick(now_us, ready);
        has_ticked = true;
    }
    if has_ticked {
        driver.on_tick(now_us);
    }
    let DriverState { raft, status } = driver.state();
    raft.handle_ready(now_us, ready);
    raft.complete_empty_batches(ready);
    // The lease must be withdrawn before a message lets another node lead.
    raft.publish_status(status, ready);
    raft.pending_batches += ready.wal_batches.len();
    submit_wal_jobs(driver, ready);
    driver.dispatch(now_us, ready);
    ready.release_spare();
}

/// A member's files are kept before they change, and are deleted only after their replacement is written.
fn submit_wal_jobs(driver: &mut impl RaftDriver, ready: &mut MultiRaftReady) {
    for member in ready.kept_members.drain(..) {
        driver.submit(WalJob::KeepMember(member));
    }
    for write in ready.wal_batches.drain(..) {
        driver.submit(WalJob::Write(Box::new(write)));
    }
    for member in ready.dropped_members.drain(..) {
        driver.submit(WalJob::RemoveMember(member));
    }
    for path in ready.obsolete_files.drain(..) {
        driver.submit(WalJob::RemoveSnapshot(path));
    }
}

impl MultiRaft {
    /// Handles an input from another thread of this node.
    pub fn handle_input(&mut self, input: LocalInput, ready: &mut MultiRaftReady) {
        match input {
            LocalInput::Request(request) => self.handle_request(request, ready),
            LocalInput::WalWritten(completions) => {
                for completion in completions {
                    self.on_wal_completion(completion, ready);
                }
            }
            LocalInput::SnapshotDurable(member, index) => self.on_snapshot_durable(member, index),
            LocalInput::SnapshotSent { from, to, is_delivered } => {
                self.report_snapshot(from, to, is_delivered, ready)
            }
        }
    }

    fn on_wal_completion(&mut self, completion: WalCompletion, ready: &mut MultiRaftReady) {
        let WalCompletion { group_id, member_id, ready_number, messages, offloaded, .. } = completion;
        self.pending_batches -= 1;
        self.offload(member_id, offloaded);
        self.on_persisted(member_id, ready_number, ready);
        for message in messages {
            self.route(group_id, message, ready);
        }
    }

    /// Completes the batches of heartbeats and commits without the disk. If a write is pending, such batches
    /// must queue behind it, because a completion also covers all earlier batches of its member. That is also
    /// how an idle group detects a stalled disk.
    fn complete_empty_batches(&mut self, ready: &mut MultiRaftReady) {
        if self.pending_batches == 0 && ready.wal_batches.iter().all(|write| write.batch.is_empty()) {
            for MemberBatch { member_id, batch, .. } in std::mem::take(&mut ready.wal_batches) {
                self.on_persisted(member_id, batch.ready_number, ready);
            }
        }
    }
}
