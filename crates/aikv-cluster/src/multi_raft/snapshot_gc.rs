//! Garbage collection of RDB snapshot files. These files are written by the main thread or received from a
//! leader.
//!
//! A member's log *adopts* a file by making it the log's snapshot. A file is tracked here until that happens,
//! and is deleted if no log adopts it. After adoption, the WAL deletes the file together with the snapshot
//! that refers to it.

use super::{ClusterEvent, ClusterRequest, MultiRaft, MultiRaftReady};
use crate::ids::MemberId;
use crate::message::ClusterMessage;
use crate::raft_group::{ApplyResult, RaftGroup};
use bytes::Bytes;

impl MultiRaft {
    /// Reports that a snapshot's file is missing or corrupt, so that a new snapshot replaces it. `data` is
    /// the snapshot's data, which is the path of the file.
    pub fn reject_snapshot(&mut self, data: &[u8]) {
        self.groups.data_mut().reject_snapshot(data);
    }

    pub(super) fn track_snapshot_file(&mut self, path: &Bytes) {
        if !path.is_empty() {
            self.unclaimed_files.push(path.clone());
        }
    }

    pub(super) fn track_file_in_request(&mut self, request: &ClusterRequest) {
        if let ClusterRequest::ApplyResult {
            result: ApplyResult::SnapshotFinished { data: Some(path), .. },
            ..
        } = request
        {
            self.track_snapshot_file(path);
        }
    }

    pub(super) fn track_file_in_message(&mut self, message: &ClusterMessage) {
        if let ClusterMessage::Raft { group_id, envelope } = message
            && !group_id.is_meta()
            && let Some(path) = envelope.snapshot_data()
        {
            self.track_snapshot_file(path);
        }
    }

    /// A file is deleted as soon as its snapshot is superseded or its member is dropped, possibly before the
    /// main thread has opened it. Only the loss of the current snapshot is an error.
    pub(super) fn on_snapshot_missing(
        &mut self,
        member_id: MemberId,
        data: &Bytes,
        ready: &mut MultiRaftReady,
    ) {
        let is_dropped = member_id != self.data_member_id();
        if !is_dropped && !self.groups.data_mut().replace_missing_snapshot(data) {
            ready.events.push(ClusterEvent::Fatal(format!(
                "The Raft snapshot {} is missing. Put the file back, or replace this node with an empty one",
                String::from_utf8_lossy(data)
            )));
        }
    }

    pub(super) fn collect_obsolete_files(&mut self, ready: &mut MultiRaftReady) {
        for path in std::mem::take(&mut self.unclaimed_files) {
            let mut members = self.groups.shards().map(|local| &local.group);
            let is_adopted = |group: &RaftGroup| group.log().snapshot.data == path;
            if members.clone().any(|group| group.is_snapshot_pending(&path)) {
                self.unclaimed_files.push(path);
            } else if !members.any(is_adopted) {
                ready.obsolete_files.push(path);
            }
        }
    }
}
