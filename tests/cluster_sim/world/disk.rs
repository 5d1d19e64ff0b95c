//! The simulated disks, which complete WAL writes after a delay.

use super::{DiskJob, MemberDisk, SimEvent, World};
use aikv_cluster::ids::MemberId;
use aikv_cluster::multi_raft::{LocalInput, MemberBatch, WalCompletion};
use aikv_cluster::raft_group::{MemberKind, MemberLog, WalBatch};
use std::collections::BTreeMap;

/// A copy of a node's directory. It refers to the original snapshot files, which are never deleted.
pub struct DiskCopy(BTreeMap<MemberId, MemberDisk>);

impl World {
    /// Returns true if a data member is behind the snapshot that has replaced the log of its witness.
    pub fn has_gap_before_witness(&self) -> bool {
        self.nodes.iter().flat_map(|node| node.disk.members.values()).any(|stored| {
            let refill = self.witness_refills.get(&stored.group_id);
            stored.kind == MemberKind::Data
                && refill.is_some_and(|at| stored.written.hard_state.commit < at.0)
        })
    }

    /// Copies a node's directory at one instant, as a volume snapshot does.
    pub fn copy_disk(&self, idx: usize) -> DiskCopy {
        DiskCopy(self.nodes[idx].disk.members.clone())
    }

    /// Stops a node and replaces its directory. The node detects the copy at its next start.
    pub fn restore_disk(&mut self, idx: usize, DiskCopy(mut members): DiskCopy) {
        self.kill(idx);
        for stored in members.values_mut() {
            stored.written.lost_tail = true;
        }
        self.nodes[idx].disk.members = members;
    }

    /// Keeps the disk of a node busy for `delay_us`.
    pub fn delay_disk(&mut self, idx: usize, delay_us: u64) {
        let disk = &mut self.nodes[idx].disk;
        disk.free_at = disk.free_at.max(self.now) + delay_us;
    }

    pub(super) fn queue_for_disk(&mut self, idx: usize, job: DiskJob) {
        let quick = self.everysec && !matches!(&job, DiskJob::Write(write) if write.batch.must_sync);
        let mut latency = if quick { 10 } else { 60 + self.rng.below(300) };
        if self.nodes[idx].slow_disk_until > self.now {
            latency += self.rng.below(100_000);
        }
        let fsyncs_us = self.nodes[idx].fsync_us * self.count_fsyncs(idx, &job);
        let (now, node) = (self.now, &mut self.nodes[idx]);
        node.disk.free_at = node.disk.free_at.max(now) + latency + fsyncs_us;
        if fsyncs_us > 0 {
            node.disk.measured_at.get_or_insert(node.disk.free_at);
        }
        node.disk.queue.push_back(job);
        let (after, incarnation) = (node.disk.free_at - now, node.incarnation);
        self.schedule(after, SimEvent::DiskDone(idx, incarnation));
    }

    /// Returns the number of fsyncs that a new job adds to the WAL thread's work. Replacing a file takes two.
    /// Appends share an fsync that has not started yet.
    fn count_fsyncs(&mut self, idx: usize, job: &DiskJob) -> u64 {
        let DiskJob::Write(write) = job else { return 0 };
        let (batch, disk) = (&write.batch, &mut self.nodes[idx].disk);
        let vote = batch.hard_state.as_ref().map(|state| (state.term, state.vote));
        let is_new_vote = vote.is_some_and(|vote| disk.votes.insert(write.member_id, vote) != Some(vote));
        let replaced_files = u64::from(is_new_vote || batch.lost_tail.is_some() || batch.promise.is_some())
            + u64::from(batch.install_snapshot.is_some());
        if replaced_files > 0 {
            disk.shared_fsync_at = None;
        }
        let needs_fsync = batch.must_sync || (!self.everysec && !batch.entries.is_empty());
        let starts_fsync = needs_fsync && disk.shared_fsync_at.is_none_or(|at| at < self.now);
        if starts_fsync {
            disk.shared_fsync_at = Some(disk.free_at.max(self.now));
        }
        2 * replaced_files + u64::from(starts_fsync)
    }

    /// Fsyncs all logs of a node.
    pub fn sync(&mut self, idx: usize) {
        for stored in self.nodes[idx].disk.members.values_mut() {
            stored.synced = stored.written.clone();
        }
    }

    /// Completes the next pending disk job.
    pub(super) fn complete_disk_job(&mut self, idx: usize) {
        let everysec = self.everysec;
        let node = &mut self.nodes[idx];
        match node.disk.queue.pop_front() {
            None => {}
            Some(DiskJob::Drop(member)) => drop(node.disk.members.remove(&member)),
            Some(DiskJob::Write(write)) => {
                let MemberBatch { group_id, member_id, kind, ref batch } = *write;
                let new = || MemberDisk {
                    group_id,
                    kind,
                    written: MemberLog::default(),
                    synced: MemberLog::default(),
                };
                let stored = node.disk.members.entry(member_id).or_insert_with(new);
                if let Some(snapshot) = &batch.install_snapshot
                    && kind == MemberKind::Witness
                    && stored.written.lost_tail
                {
                    self.witness_refills.insert(group_id, snapshot.last_included.index);
                }
                stored.written.apply_batch(batch);
                let must_sync =
                    batch.must_sync || batch.snapshot.is_some() || batch.install_snapshot.is_some();
                if !everysec || must_sync || batch.lost_tail == Some(false) {
                    stored.synced = stored.written.clone();
                } else {
                    stored.synced.apply_batch(&WalBatch { promise: batch.promise, ..WalBatch::default() });
                    let state = &stored.written.hard_state;
                    stored.synced.hard_state.term = state.term;
                    stored.synced.hard_state.vote = state.vote;
                    stored.synced.lost_tail = stored.written.lost_tail;
                }
                if let Some(snapshot) = &batch.snapshot {
                    node.local_inputs
                        .push(LocalInput::SnapshotDurable(member_id, snapshot.last_included.index));
                }
                node.local_inputs.push(LocalInput::WalWritten(vec![WalCompletion::new(*write, Vec::new())]));
            }
        }
    }
}
