//! The interface between [`MultiRaft`](super::MultiRaft) and the server: requests from the main thread,
//! events for the main thread, the work for the Raft thread, and the status that both threads share.

use crate::byte_string::ByteString;
use crate::fan_out::FanOutMessage;
use crate::health::{ClusterHealth, DefaultUser, SettingDigests};
use crate::ids::{ClusterVersion, GroupId, MemberId, MigrationId, NodeId, ProposalId};
use crate::message::{ClusterMessage, MessageBatch};
use crate::raft_group::{ApplyResult, ApplyTask, Follower, MemberKind, WalBatch};
use crate::timing::Timing;
use crate::topology::slot_migration::{ImportStatus, MigrationChunk};
use crate::topology::{Topology, TopologyChange, TopologyError};
use crate::version::NodeVersions;
use aikv_sys::clock::MonoMs;
use bytes::Bytes;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// The variant of `CLUSTER FAILOVER`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverMode {
    /// No option or `FORCE`: requests a leadership transfer, or starts an election if there is no leader.
    Elect(FailoverWait),
    /// `TAKEOVER`: first tries a regular failover. After that, the takeover checks the shard's group and the
    /// metadata group, and replaces each one that has no quorum. The field is the proposal ID under which the
    /// result is reported.
    Takeover(ProposalId),
}

/// How long a failover is attempted, and where its result goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverWait {
    /// The ID under which the result is reported.
    pub proposal_id: ProposalId,
    /// The duration after which the failover is abandoned.
    pub timeout_us: u64,
    /// The safeguards that the operator has turned off.
    pub overrides: FailoverOverride,
}

/// The obstacles that a failover ignores. Each variant includes the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailoverOverride {
    /// All safeguards apply.
    #[default]
    Nothing,
    /// This node is unfit; see [`crate::health::Unfitness`].
    Unfitness,
    /// The primary is running a command (`FORCE`).
    RunningCommand,
}

/// A message from the main thread to the Raft thread.
#[derive(Clone, Debug)]
pub enum ClusterRequest {
    /// A report from the state machine of a member.
    ApplyResult {
        /// The member to which the state machine belongs.
        member_id: MemberId,
        /// The progress that the state machine has made.
        result: ApplyResult,
    },
    /// The file of an [`ApplyTask::LoadSnapshot`] does not exist. The state machine runs no further task
    /// until it gets another snapshot.
    SnapshotMissing {
        /// The member to which the state machine belongs.
        member_id: MemberId,
        /// The snapshot's `data`.
        data: Bytes,
    },
    /// Proposes a topology change. If there is an ID, the result arrives as [`ClusterEvent::ProposalResult`].
    Propose {
        /// `None` if no result is needed.
        proposal_id: Option<ProposalId>,
        /// The entry for the metadata log.
        change: TopologyChange,
    },
    /// A new `cluster-node-timeout`, in microseconds.
    SetNodeTimeout(u64),
    /// A new `cluster-election-timeout` of this node.
    SetTiming(Timing),
    /// The versions of this node, at its start and after [`ClusterEvent::RaiseFormat`].
    SetVersions(NodeVersions),
    /// A client waits until replicas have applied the writes that were submitted before this request.
    AwaitReplicas,
    /// Starts the read round with this number, which [`ApplyTask::ServeReads`] ends. A message can be lost,
    /// so the request must be repeated until then.
    ReadIndex(u64),
    /// Makes this node the primary of its shard (`CLUSTER FAILOVER`).
    Failover(FailoverMode),
    /// Invites the replicas to take over from this primary, which is about to shut down.
    HandOver,
    /// Invites the fit replicas to take over from this primary, which serves no data.
    YieldToFitMember,
    /// Hands over on behalf of `FAILOVER`. Exactly one [`ClusterEvent::LeaderChangeEnded`] follows, and the
    /// request must not be repeated before that event.
    ChangeLeader {
        /// `None` invites the replicas that have caught up.
        to: Option<MemberId>,
        /// How long the replicas are invited.
        timeout_us: u64,
    },
    /// Sends the halted followers a snapshot of all submitted writes, so that they can take over.
    RepairFollowers,
    /// Takes a snapshot as soon as possible, unless one is in progress.
    TakeSnapshot,
    /// Removes the present entries of this node's shard members from the disk, for which the data member
    /// takes a snapshot. The field numbers the request; see [`SharedRaftStatus::finished_erasure`].
    EraseLogs(u64),
    /// Like [`ClusterRequest::EraseLogs`], but causes no snapshot.
    SweepLogs,
    /// Forwards Pub/Sub messages to other nodes.
    Publish(MessageBatch),
    /// Counts messages without sending them, so that their receivers notice a gap.
    CountAsLost(MessageBatch),
    /// Requests [`ClusterEvent::MessagesForwarded`].
    ConfirmMessages,
    /// Sends a message to the main thread of another node.
    Send {
        /// The receiving node.
        to: NodeId,
        /// The message to deliver.
        message: ClusterMessage,
    },
}

impl ClusterRequest {
    /// Returns true if the request can stay unread unless
    /// [`MultiRaft::awaits_local_progress`](super::MultiRaft::awaits_local_progress).
    pub(super) fn is_progress_report(&self) -> bool {
        matches!(self, ClusterRequest::ApplyResult { result: ApplyResult::Applied(_), .. })
    }

    /// Makes this request also stand for `next`, if both report writes that can share a log entry.
    pub(super) fn try_merge(&mut self, next: &ClusterRequest) -> bool {
        match (self, next) {
            (
                ClusterRequest::ApplyResult { member_id, result },
                ClusterRequest::ApplyResult { member_id: next_id, result: next },
            ) => member_id == next_id && result.try_merge(next),
            _ => false,
        }
    }
}

/// A message from the Raft thread to the main thread.
#[derive(Clone, Debug)]
pub enum ClusterEvent {
    /// The topology has changed.
    Topology(Arc<Topology>),
    /// The latest topology has all changes that were committed before this node started.
    TopologyCaughtUp,
    /// A task for the state machine of a member.
    ApplyTask {
        /// The member to which the state machine belongs.
        member_id: MemberId,
        /// The next step for the state machine.
        task: ApplyTask,
    },
    /// A proposal was applied, was rejected or timed out.
    ProposalResult {
        /// The ID that was given with the request.
        proposal_id: ProposalId,
        /// `Ok` if the change was applied.
        result: Result<(), TopologyError>,
    },
    /// Another node reached this node at the given host, which differs from the one in the topology.
    ObservedAddress(String),
    /// Another node reached this node at the given host. This node announces the host only if it has none.
    FallbackHost(String),
    /// Pub/Sub messages from another node.
    Publish {
        /// The sending node.
        from: NodeId,
        /// The messages.
        batch: MessageBatch,
    },
    /// The contents of a [`ClusterMessage::IndexesUsed`].
    IndexesUsed(Vec<(usize, ByteString)>),
    /// The messages before a [`ClusterRequest::ConfirmMessages`] have left the Raft thread's inbox.
    MessagesForwarded,
    /// Data of a slot migration to this shard.
    MigrationChunk {
        /// The sending node.
        from: NodeId,
        /// A part of the migration's command stream.
        chunk: MigrationChunk,
    },
    /// This shard is migrating slots, and the target has responded to a chunk of the data.
    MigrationAck {
        /// The migration to which the chunk belongs.
        migration_id: MigrationId,
        /// The [`MigrationChunk::stream_id`] of the chunk.
        stream_id: u64,
        /// The state of the import on the target.
        status: ImportStatus,
    },
    /// Another node of this shard has reported its settings.
    Settings {
        /// The sending node.
        from: NodeId,
        /// Its settings.
        digests: SettingDigests,
    },
    /// The response to the ping that was sent at this time.
    Pong(MonoMs),
    /// A request to all shards, or a response to such a request.
    FanOut {
        /// The sending node.
        from: NodeId,
        /// The request or response, with its payload.
        message: FanOutMessage,
    },
    /// [`SharedRaftStatus::followers`] changed while the main thread had set `watch_followers`.
    FollowersAdvanced,
    /// A member of the shard has acknowledged an fsync barrier.
    WalFsynced(crate::raft_group::FsyncedOffsets),
    /// Client writes must pause (`true`) or may resume (`false`). See `RaftGroup::should_stall_writes`.
    WriteStall(bool),
    /// A [`ClusterRequest::ChangeLeader`] has succeeded or failed.
    LeaderChangeEnded,
    /// This leader must reject new data for lack of disk space (`true`), or may accept it again (`false`).
    OutOfSpace(bool),
    /// The node directory must get this format. Repeated until [`ClusterRequest::SetVersions`] confirms it.
    RaiseFormat(ClusterVersion),
    /// The process must exit with this error.
    Fatal(String),
}

/// Identifies a member of a Raft group, and thus its directory on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupMember {
    /// The group to which the member belongs.
    pub group_id: GroupId,
    /// The member's ID within its group.
    pub member_id: MemberId,
}

/// A batch for the WAL of one member.
#[derive(Debug)]
pub struct MemberBatch {
    /// The group to which the member belongs.
    pub group_id: GroupId,
    /// The member's ID within its group.
    pub member_id: MemberId,
    /// Whether the member holds a dataset, the topology or only a log.
    pub kind: MemberKind,
    /// The entries, state and snapshots to persist.
    pub batch: WalBatch,
}

/// The work that `MultiRaft` produced. Each list must be processed in order.
#[derive(Debug, Default)]
pub struct MultiRaftReady {
    /// Messages to send, with the destination node.
    pub messages: Vec<(NodeId, ClusterMessage)>,
    /// Data members that may have the only copy of acknowledged writes. Pass each to
    /// [`keep_member`](crate::wal::keep_member) before `wal_batches` are written.
    pub kept_members: Vec<GroupMember>,
    /// Batches to persist. Report each completion to
    /// [`MultiRaft::on_persisted`](super::MultiRaft::on_persisted).
    pub wal_batches: Vec<MemberBatch>,
    /// Members whose files must be deleted, after `wal_batches` are written.
    pub dropped_members: Vec<GroupMember>,
    /// Paths of RDB files to delete.
    pub obsolete_files: Vec<Bytes>,
    /// The nodes to probe. Report each result to
    /// [`MultiRaft::on_probe_result`](super::MultiRaft::on_probe_result).
    pub probes: Vec<NodeId>,
    /// Events for the main thread.
    pub events: Vec<ClusterEvent>,
    /// Lines for the server log.
    pub log_lines: Vec<String>,
    /// Lines for the server log at the warning level.
    pub log_warnings: Vec<String>,
}

impl MultiRaftReady {
    /// Frees what a burst has added to the empty lists. That memory would count as data for good.
    pub(super) fn release_spare(&mut self) {
        const KEPT_ITEMS: usize = 1024;
        self.messages.shrink_to(KEPT_ITEMS);
        self.events.shrink_to(KEPT_ITEMS);
    }
}

/// Status that the Raft thread and the main thread share without exchanging messages. The Raft thread writes
/// all fields unless noted otherwise.
///
/// Each atomic is an independent sample that may be milliseconds old, so `Relaxed` suffices. Only the lease
/// affects safety. It is withdrawn before any message is sent that lets another node lead, and the system
/// calls that lead from that message to a client's request order the two threads.
#[derive(Debug, Default)]
pub struct SharedRaftStatus {
    /// When the leader lease expires, on a clock that both threads read. 0 if there is no lease.
    pub lease_expiry_us: AtomicU64,
    /// Set by the main thread when a request relies on the lease, and cleared by the Raft thread.
    pub is_lease_used: AtomicBool,
    /// Size of the last snapshot of this node's data. Written by the main thread.
    pub snapshot_bytes: AtomicU64,
    /// The number of the last [`ClusterRequest::EraseLogs`] that the data member has passed on to its WAL.
    pub finished_erasure: AtomicU64,
    /// The commit index of this node's shard, as far as this node knows it.
    pub commit_index: AtomicU64,
    /// This node is a voter in its shard.
    pub is_voter: AtomicBool,
    /// Member ID of the shard's leader, or 0 if no leader is in contact.
    pub leader_id: AtomicU64,
    /// This node has been out of contact with all other nodes for an election timeout, so the others may have
    /// elected a new primary.
    pub is_partitioned: AtomicBool,
    /// The metadata group has had no reachable leader for seconds, so the topology may be outdated.
    pub is_topology_stale: AtomicBool,
    /// The shard has had no reachable leader for seconds, so the data may be outdated.
    pub is_stale: AtomicBool,
    /// For `cluster-node-timeout`, and for longer than an election, this node has not been in step with the
    /// group that holds the users: the shard in HA mode, and otherwise the metadata group.
    pub has_stale_users: AtomicBool,
    /// This node is the leader, or its data lags the primary's by at most a few seconds.
    pub has_caught_up: AtomicBool,
    /// The cluster has removed this node (`CLUSTER FORGET`).
    pub is_forgotten: AtomicBool,
    /// This node votes in a group that has other members, and another node is in contact.
    pub is_vote_in_use: AtomicBool,
    /// The shard's other data members, if this node is the leader. May be a few milliseconds old unless
    /// `watch_followers` is set.
    pub followers: Mutex<Vec<Follower>>,
    /// Set by the main thread to receive [`ClusterEvent::FollowersAdvanced`].
    pub watch_followers: AtomicBool,
    /// The replication offset, for the node's report. Written by the main thread.
    pub repl_offset: AtomicU64,
    /// The [`RelayDrops`](crate::ids::RelayDrops) for the node's report. Written by the main thread.
    pub relay_drops: AtomicU64,
    /// True while the node is loading its data. The node's health report includes this flag. Written by the
    /// main thread.
    pub is_loading: AtomicBool,
    /// A shutdown is in progress, so the node declines the leadership. Written by the main thread.
    pub is_stopping: AtomicBool,
    /// This node acknowledges writes before their commit, so a read index would not cover them. Written by
    /// the main thread.
    pub has_local_acks: AtomicBool,
    /// No client of this node has read from a replica lately, so the node may apply the log up to two ticks
    /// late. Written by the main thread.
    pub is_unobserved: AtomicBool,
    /// The limit for the Pub/Sub messages that wait for one connection, or for the main thread. Written by
    /// that thread.
    pub max_queued_message_bytes: AtomicUsize,
    /// The Pub/Sub messages that were dropped at the limit of a queue, or that this node has missed.
    pub dropped_messages: AtomicU64,
    /// The address of the metrics port, for the node's report. Set by the main thread if the port is open.
    pub metrics_address: OnceLock<SocketAddr>,
    /// The ID of the shard whose data this node stores. After a restart, the topology may be outdated and
    /// name another shard.
    pub shard_id: AtomicU64,
    /// The Unix time at which the Raft thread's clock was 0. Written by the main thread, and 0 until then.
    pub boot_wall_ms: AtomicI64,
    /// The largest difference between the wall clocks of this node and a reachable node.
    pub clock_skew_ms: AtomicU64,
    /// Number of open connections to other nodes. Written by the transport.
    pub connections: AtomicU64,
    /// Written by the main thread and the WAL thread.
    pub vitals: super::Vitals,
    pub(super) election_timeout_ms: AtomicU64,
    pub(super) default_user: Mutex<Option<DefaultUser>>,
    pub(super) priority: Mutex<Option<u32>>,
    pub(super) health: Mutex<Arc<ClusterHealth>>,
}

impl SharedRaftStatus {
    /// Returns the latest assessment of the cluster, which is refreshed several times per second.
    pub fn health(&self) -> Arc<ClusterHealth> {
        self.health.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }

    /// Passes on the state of the default user for the node's report, if the nodes share their users.
    pub fn set_default_user(&self, user: Option<DefaultUser>) {
        *self.default_user.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = user;
    }

    /// Passes on `replica-priority` for the node's report.
    pub fn set_priority(&self, priority: u32) {
        *self.priority.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = Some(priority);
    }

    /// See [`MultiRaft::timing`](super::MultiRaft::timing).
    pub fn timing(&self) -> Timing {
        Timing::from_ms(self.election_timeout_ms.load(Ordering::Relaxed))
    }

    /// Returns the shard's leader, or `None` if no leader is in contact.
    pub fn leader_id(&self) -> Option<MemberId> {
        MemberId::from_raw(self.leader_id.load(Ordering::Relaxed))
    }
}
