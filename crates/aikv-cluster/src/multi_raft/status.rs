//! Publishes the state of the groups to the main thread, through [`SharedRaftStatus`].

use super::{ClusterEvent, LEADERLESS_TIMEOUT_US, MultiRaft, MultiRaftReady, SharedRaftStatus};
use crate::ids::{MemberId, NodeId, Term};
use crate::raft_group::Follower;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

/// If no message arrives from any node for this long, this node assumes that it is partitioned. The value
/// equals the default election timeout, so the other nodes may have elected a new leader by then.
const PARTITION_TIMEOUT_US: u64 = 400_000;
/// If no message arrives from any node for this long, this node assumes that no group uses its votes.
const UNUSED_VOTE_TIMEOUT_US: u64 = 1_000_000;
/// Interval at which the shared status is refreshed while the main thread is not watching the followers.
const STATUS_INTERVAL_US: u64 = 10_000;

/// The times from which the shared status is derived.
pub(super) struct StatusTimes {
    /// When the next refresh of the shared status is due.
    refresh_due_us: u64,
    /// When the metadata group last had a reachable leader.
    meta_leader_seen_us: u64,
    /// When the shard last had a reachable leader.
    shard_leader_seen_us: u64,
    /// When this node was last in step with the group that holds the users.
    users_current_us: u64,
}

impl StatusTimes {
    pub(super) fn new(now_us: u64) -> StatusTimes {
        StatusTimes {
            refresh_due_us: 0,
            meta_leader_seen_us: now_us,
            shard_leader_seen_us: now_us,
            users_current_us: now_us,
        }
    }

    /// Refreshes the shared status before the main thread receives the events of this iteration.
    pub(super) fn expedite_refresh(&mut self) {
        self.refresh_due_us = 0;
    }
}

impl MultiRaft {
    /// Returns the shard's current term and the ID of the node that runs its leader. Returns `None` unless
    /// the leader is another data member and is in contact with this node.
    pub fn remote_shard_leader(&self) -> Option<(Term, &NodeId)> {
        let group = self.groups.data();
        group.live_leader_id().filter(|leader| *leader != group.id())?;
        Some((group.term(), self.shard_leader()?))
    }

    /// Returns the data node that leads this node's shard and is in contact. That can be this node.
    pub fn shard_leader(&self) -> Option<&NodeId> {
        let leader = self.groups.data().live_leader_id()?;
        self.topology().shards.get(&self.groups.shard_id())?.members.get(&leader)
    }

    fn report_fsyncs(&mut self, ready: &mut MultiRaftReady) {
        if let Some(offsets) = self.groups.data().fsynced_offsets()
            && offsets != self.reported_fsyncs
        {
            self.reported_fsyncs = offsets.clone();
            ready.events.push(ClusterEvent::WalFsynced(offsets));
        }
    }

    /// Contact with a leader is not enough, because the revocation may be among the entries that this node
    /// has yet to apply.
    fn publish_user_staleness(&mut self, status: &SharedRaftStatus) {
        let is_sharded = self.topology().mode.is_sharded();
        let group = if is_sharded { &self.groups.meta().group } else { self.groups.data() };
        if group.has_leader() && group.is_current() {
            self.status_times.users_current_us = self.now_us;
        }
        let timeout_us = self.detector.node_timeout_us().max(self.extend_timeout_us(LEADERLESS_TIMEOUT_US));
        let is_stale = self.now_us.saturating_sub(self.status_times.users_current_us) > timeout_us;
        status.has_stale_users.store(is_stale, Ordering::Relaxed);
    }

    /// Refreshes the status that the main thread reads, and emits events for write stalls and follower
    /// progress.
    pub fn publish_status(&mut self, status: &SharedRaftStatus, ready: &mut MultiRaftReady) {
        status.lease_expiry_us.store(self.groups.data().lease_expiry_us().unwrap_or(0), Ordering::Release);
        status.commit_index.store(self.groups.data().commit_index().0, Ordering::Relaxed);
        let groups = self.groups.current().map(|(_, group)| group);
        self.log_memory.set(groups.map(|group| group.log().list_bytes()).sum());
        self.check_vitals(status, ready);
        self.update_write_stall(ready);
        self.report_fsyncs(ready);
        self.publish_health(status, ready);
        let is_watched = status.watch_followers.load(Ordering::SeqCst);
        if is_watched || self.now_us >= self.status_times.refresh_due_us {
            self.status_times.refresh_due_us = self.now_us + STATUS_INTERVAL_US;
            let (now_us, timing) = (self.now_us, self.timing);
            let has_passed = |since_us: u64, timeout_us: u64| now_us > since_us + timing.scale(timeout_us);
            if status.is_lease_used.swap(false, Ordering::Relaxed) {
                self.groups.data_mut().mark_active();
            }
            // A stalled disk makes the topology stale even if the leader is reachable, because this node then
            // cannot apply topology changes.
            if self.groups.meta().group.has_leader() && !self.groups.meta().group.is_disk_stalled() {
                self.status_times.meta_leader_seen_us = self.now_us;
            }
            let is_topology_stale = has_passed(self.status_times.meta_leader_seen_us, LEADERLESS_TIMEOUT_US);
            status.is_topology_stale.store(is_topology_stale, Ordering::Relaxed);
            if self.groups.data().has_leader() {
                self.status_times.shard_leader_seen_us = self.now_us;
            }
            let is_stale = has_passed(self.status_times.shard_leader_seen_us, LEADERLESS_TIMEOUT_US);
            status.is_stale.store(is_stale, Ordering::Relaxed);
            if is_stale {
                self.groups.data_mut().reset_staleness_probe();
            }
            self.publish_user_staleness(status);
            status.leader_id.store(MemberId::to_raw(self.groups.data().live_leader_id()), Ordering::Relaxed);
            let nodes = &self.groups.meta().topology().nodes;
            let is_other = |node_id: &NodeId| *node_id != self.node_id && nodes.contains_key(node_id);
            let seen_us = self.detector.last_contact_us(is_other);
            let is_partitioned = seen_us.is_some_and(|seen_us| has_passed(seen_us, PARTITION_TIMEOUT_US));
            status.is_partitioned.store(is_partitioned, Ordering::Relaxed);
            let is_in_contact = seen_us.is_some_and(|seen_us| !has_passed(seen_us, UNUSED_VOTE_TIMEOUT_US));
            status.is_vote_in_use.store(is_in_contact && self.has_shared_vote(), Ordering::Relaxed);
            status.is_voter.store(self.groups.data().is_voter(), Ordering::Relaxed);
            status.is_forgotten.store(self.is_forgotten, Ordering::Relaxed);
            status.has_caught_up.store(self.groups.data().has_caught_up(), Ordering::Relaxed);
            let followers = self.groups.data().followers();
            let mut published = status.followers.lock().unwrap_or_else(PoisonError::into_inner);
            let has_advanced = |(old, new): (&Follower, &Follower)| old.acked_offset != new.acked_offset;
            if is_watched
                && (published.len() != followers.len() || published.iter().zip(&followers).any(has_advanced))
            {
                ready.events.push(ClusterEvent::FollowersAdvanced);
            }
            *published = followers;
        }
    }
}
