//! The node's input to its shard's Raft log: executed writes, lease probes, and the results of apply tasks.

use super::Cluster;
use super::ClusterCtx;
use super::state::ClusterState;
use super::state::data_state::DataUse;
use aikv_clients::client::{Client, HeldReply};
use aikv_cluster::ids::LogIndex;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::raft_group::ApplyResult;
use aikv_cluster::raft_group::storage::MAX_ENTRY_BYTES;
use aikv_config::{Config, WriteAcks};
use aikv_db::keyspace::Keyspace;
use aikv_db::propagation::{ReplOffset, ReplStream};
use aikv_sys::alloc::headroom;
use aikv_sys::alloc::ledger::Buffer;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_sys::util::hash_slot::SLOTS;
use bytes::Bytes;
use std::sync::atomic::Ordering;

/// Target size of a Raft entry. An entry can be larger, because an execution unit is never split across
/// entries.
const ENTRY_BYTES: usize = 1 << 20;
/// The largest write that is admitted. Its entry also has up to [`ENTRY_BYTES`] of earlier writes, and the
/// commands that frame it.
pub(crate) const MAX_WRITE_BYTES: usize = MAX_ENTRY_BYTES - 2 * ENTRY_BYTES;
/// How long a node counts as observed after its last observer, so that short connections read fresh data too.
const OBSERVED_MS: u64 = 300_000;

/// Runs between two entries, so that the writes of an iteration never exist twice. The freed blocks are too
/// small for the next entry to reuse, and the memory guard cannot return their pages before this loop ends.
fn free_copied_writes(repl_stream: &mut ReplStream) {
    repl_stream.trim();
    headroom::purge_for_buffer(repl_stream.memory_bytes());
}

impl ClusterState {
    /// Records that a client would notice if this node, as a replica, applied the log late.
    pub(crate) fn record_observer(&mut self, now: MonoMs) {
        self.observed_until = now.plus_ms(OBSERVED_MS);
        self.expire_observers(now);
    }

    pub(crate) fn expire_observers(&self, now: MonoMs) {
        self.raft_status.is_unobserved.store(now >= self.observed_until, Ordering::Relaxed);
    }

    pub(crate) fn send_apply_result(&mut self, result: ApplyResult) {
        self.send(ClusterRequest::ApplyResult { member_id: self.shard.member_id(), result });
    }

    /// Returns the index of the entry that this follower is applying.
    fn applying_index(&self) -> LogIndex {
        self.shard.applied_index().expect("a follower records its position before each entry") + 1
    }

    /// Handles a failure in the entry that is being applied: halts, unless the operator accepts the loss.
    #[cold]
    pub(crate) fn skip_or_halt(&mut self, config: &Config, cause: String) {
        let index = self.applying_index();
        if config.can_skip_entry(index.0) {
            log::warn!("Skipping a write of the Raft entry {index} (cluster-skip-entries): {cause}");
            self.send_apply_result(ApplyResult::Skipped(index));
        } else {
            self.shard.halt(index);
            self.send_apply_result(ApplyResult::Halted { index, cause });
        }
    }

    /// Submits newly executed writes to the Raft thread as log entries. Does nothing on a replica.
    pub(crate) fn submit_writes(&mut self, ctx: &mut ClusterCtx<'_>) {
        self.append_fsync_barrier(ctx.repl_stream);
        let Some(primary) = self.shard.primary_term() else { return };
        let (sink, term) = (primary.sink(), primary.term());
        debug_assert!(primary.can_log_reach(ctx.repl_stream.end_offset()), "a write follows a handover");
        let mut entry = Vec::new();
        while let Some(chunk) = ctx.repl_stream.read_chunk(sink, usize::MAX) {
            let offset = ctx.repl_stream.read_offset(sink);
            if entry.is_empty() {
                let unread = (ctx.repl_stream.end_offset().0 - offset.0) as usize;
                entry.reserve_exact(chunk.bytes.len() + unread.min(ENTRY_BYTES));
            }
            entry.extend_from_slice(&chunk.bytes);
            if (chunk.ends_unit && entry.len() >= ENTRY_BYTES) || offset == ctx.repl_stream.end_offset() {
                entry.shrink_to_fit();
                let commands = Bytes::from(Buffer::from(std::mem::take(&mut entry)));
                self.track_writes_for_export(ctx, &commands);
                if let Some(primary) = self.shard.primary_term_mut() {
                    primary.commit_times.on_submitted(offset, ctx.time.now.mono_ns);
                }
                self.send_apply_result(ApplyResult::ProposeWrites { term, commands, end_offset: offset.0 });
                drop(chunk);
                if offset < ctx.repl_stream.end_offset() {
                    free_copied_writes(ctx.repl_stream);
                }
            }
        }
        ctx.repl_stream.trim();
        self.request_replica_reports();
    }

    /// Reports to the Raft thread that clients are paused, which lets a leadership transfer proceed. In
    /// HA mode, the clients move to the next leader. The primary therefore delays the report until all
    /// its writes are committed, so that every executed request gets its reply first. An import needs
    /// those replies in either mode, to know which writes it must send again. Held messages need the commit
    /// too, because the step-down would drop them.
    pub(crate) fn maybe_report_pause(&mut self, ctx: &ClusterCtx<'_>) {
        let Some(primary) = self.shard.primary_term_mut() else { return };
        let needs_replies = ctx.config.is_ha_mode() || ctx.config.import_mode;
        if (needs_replies || !primary.held_messages.is_empty())
            && primary.has_uncommitted_writes(ctx.repl_stream)
        {
            return;
        }
        if primary.take_unreported_pause() {
            let term = primary.term();
            self.send_apply_result(ApplyResult::Paused(term));
        }
    }

    /// Makes replies to writes wait for a quorum if this node is primary and `cluster-write-acks` is
    /// `quorum`.
    pub(crate) fn update_quorum_durability(&mut self, ctx: &mut ClusterCtx<'_>) {
        let needs_quorum = ctx.config.cluster_write_acks == WriteAcks::Quorum;
        self.raft_status.has_local_acks.store(!needs_quorum, Ordering::Relaxed);
        let is_required = needs_quorum && self.shard.sink().is_some();
        ctx.repl_stream.set_quorum_required(is_required);
        if let Some(primary) = self.shard.primary_term_mut() {
            primary.held_messages.is_holding = is_required;
        }
    }

    /// Schedules the deletion of keys in slots that have migrated to another shard. A previous primary may
    /// have left such keys behind.
    pub(crate) fn find_slots_to_trim(&mut self, keyspace: &Keyspace) {
        let is_migrated = |slot: &u16| self.can_trim_slot(*slot) && !self.may_hold_keys(*slot);

        let migrated = (0..SLOTS).filter(|slot| keyspace.db(0).slot_len(*slot) > 0).filter(is_migrated);
        self.schedule_trim(migrated.collect());
    }

    /// Checks the leader lease after a read. Without a lease, another node may already be primary, and the
    /// read could be stale. Returns the offset whose commit proves otherwise, if that proof is needed.
    pub(crate) fn confirm_leadership(&self, ctx: &mut ClusterCtx<'_>) -> Option<ReplOffset> {
        if ctx.config.cluster_write_acks != WriteAcks::Quorum
            || self.shard.term().is_none()
            || self.has_valid_lease(ctx.time.clock.boot_time_us())
        {
            return None;
        }
        if !self.is_primary() {
            // The log must not grow during a leadership transfer. If the transfer fails, a probe follows.
            return Some(ctx.repl_stream.end_offset() + 1);
        }
        self.append_lease_probe(ctx.repl_stream);
        Some(ctx.repl_stream.end_offset())
    }

    /// Ensures that the stream ends with a command that the Raft thread has not seen, by appending a PING if
    /// necessary. A submitted command proves nothing, because a quorum may have accepted it before the read.
    pub(crate) fn append_lease_probe(&self, repl_stream: &mut ReplStream) {
        if self.shard.sink().is_some_and(|sink| repl_stream.read_offset(sink) == repl_stream.end_offset()) {
            repl_stream.append_control_command(&[b"PING"]);
        }
    }

    /// Holds the client's replies from output offset `start` onward until the leadership is confirmed.
    pub(crate) fn hold_reply_without_lease(&self, ctx: &mut ClusterCtx<'_>, client: &mut Client, start: u64) {
        if client.has_output_from(start)
            && let Some(repl_offset) = self.confirm_leadership(ctx)
        {
            ctx.clients.hold(client, HeldReply { output_offset: start, repl_offset, wrote: false });
        }
    }

    /// Returns true on a primary, and on a follower that keeps up with its leader.
    pub(crate) fn has_applied_log(&self) -> bool {
        // `has_caught_up` is true for a leader as soon as it is elected. However, a new leader may not have
        // applied its whole log yet, so a leader counts as caught up only once it has become primary.
        let is_follower = || self.raft_status.leader_id() != Some(self.shard.member_id());
        self.is_primary() || (self.has_caught_up() && is_follower())
    }

    /// Returns false on a replica whose data may be outdated or uncommitted. A primary holds its output
    /// instead.
    pub(crate) fn can_serve_sync(&self) -> bool {
        self.is_primary()
            || (self.has_applied_log() && !self.is_stale() && self.shard.data().allows(DataUse::ReplicaRead))
    }

    /// Publishes the size of the latest snapshot, from which the Raft thread derives the snapshot interval.
    pub(crate) fn record_snapshot_size(&mut self, bytes: u64) {
        self.raft_status.snapshot_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Reports to the Raft thread that the child process writing a Raft snapshot has exited.
    pub(crate) fn on_raft_snapshot_saved(&mut self, saved: bool, now: MonoMs) {
        let Some((request_id, file)) = self.snapshots.finish() else { return };
        if saved {
            self.stats.snapshots_saved += 1;
        } else {
            self.stats.record_failed_snapshot();
        }
        if let Some(metadata) = file.metadata().ok().filter(|_| saved) {
            self.record_snapshot_size(metadata.len());
            self.replay_cost.on_snapshot_saved(now);
        }
        self.send_apply_result(ApplyResult::SnapshotFinished {
            seq: request_id,
            data: saved.then(|| file.into_os_string().into_encoded_bytes().into()),
        });
    }
}

impl Cluster {
    /// Handles a write that could not be applied. A replica skips it, as in Redis. Returns false if this
    /// server is a Raft follower, and has halted instead. Does nothing on a primary that imports slots, which
    /// rejects the migration.
    #[cold]
    pub(crate) fn try_skip_write(&mut self, ctx: &mut ClusterCtx<'_>, cause: String) -> bool {
        if !ctx.lifecycle.is_replica() {
            return true;
        }
        if let Some(node) = self.node_mut() {
            node.skip_or_halt(ctx.config, cause);
        }
        if self.is_halted() {
            return false;
        }
        ctx.repl_stream.record_skipped_write();
        true
    }
}
