//! The entries of the metadata Raft log, and the reasons for which one can be rejected.

use super::definitions::{DefinitionChange, MAX_DEFINITION_BYTES};
use super::libraries::{LibraryChange, MAX_LIBRARY_BYTES};
use super::merge::{MergeRank, PendingMerge};
use super::settings::SettingsChange;
use super::slot_migration::{Cutover, SlotMigration};
use super::{Admission, ClientAddress, JoiningNode, NodeAddress, Topology, TopologyMode, codec};
use crate::ids::{
    ClusterVersion, LogIndex, MemberId, MergeId, MigrationId, NodeId, ShardId, SlotRange, Term,
};
use aikv_sys::clock::UnixMs;
use serde::{Deserialize, Serialize};

/// The subcommand of `CLUSTER SETSLOT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SlotState {
    /// `MIGRATING`: the slot moves key by key to the given node.
    Migrating(NodeId),
    /// `IMPORTING`: the slot arrives key by key from the given node.
    Importing(NodeId),
    /// `NODE`: assigns the slot to the given node's shard.
    Owner(NodeId),
    /// `STABLE`: clears the migrating or importing state of the executing shard.
    Stable,
}

/// One entry of the metadata Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopologyChange {
    /// A change without effect, used as a read barrier. Once the result of a `Noop` arrives, the local
    /// topology includes every change that was committed before the `Noop` was proposed.
    Noop,
    /// The changes of one transaction, which take effect together.
    Batch(Vec<TopologyChange>),
    /// Adds a node with a shard of its own. This change is used to create the topology of a new single-node
    /// cluster.
    AddNode(JoiningNode),
    /// Adds an empty node that has discovered this cluster through `cluster-seeds`. If the new node replaces
    /// an old one, also removes the old node.
    AdmitNode(Box<Admission>),
    /// First step of a merge, in the cluster that will be absorbed. Seals this topology, provided that its
    /// rank is still below `target_rank`, the rank of the other cluster.
    JoinCluster {
        /// The merge to which this cluster commits.
        merge: PendingMerge,
        /// The rank of the absorbing cluster.
        target_rank: MergeRank,
    },
    /// Second step of a merge, in the absorbing cluster. Adds all nodes and shards of the sealed topology, or
    /// records that the merge is rejected.
    MergeIn(Box<Topology>),
    /// Unseals this topology after the other cluster has rejected the merge.
    AbortMerge(MergeId),
    /// Removes a node (`CLUSTER FORGET`).
    ForgetNode(NodeId),
    /// Assigns unassigned slots to a shard (`CLUSTER ADDSLOTS`).
    AddSlots {
        /// The new owner.
        shard_id: ShardId,
        /// The slots to assign.
        slots: Vec<SlotRange>,
    },
    /// `CLUSTER DELSLOTS`, as executed on a node of the shard.
    DelSlots {
        /// The shard of the node that executed the command.
        shard_id: ShardId,
        /// The slots to unassign.
        slots: Vec<SlotRange>,
    },
    /// `CLUSTER SETSLOT`, as executed on `node_id`.
    SetSlot {
        /// The slot whose state changes.
        #[serde(deserialize_with = "codec::slot")]
        slot: u16,
        /// The node that executed the command.
        node_id: NodeId,
        /// The subcommand and its argument.
        state: SlotState,
    },
    /// Records the primary that a shard elected.
    SetPrimary {
        /// The shard that held the election.
        shard_id: ShardId,
        /// The elected member.
        member_id: MemberId,
        /// The term in which the member was elected.
        term: Term,
    },
    /// Moves a node into the shard of the node `primary_id`, under a new member ID (`CLUSTER REPLICATE`).
    AddReplica {
        /// The node that becomes a replica.
        node_id: NodeId,
        /// The node to replicate.
        primary_id: NodeId,
        /// The node's member ID in its new shard.
        member_id: MemberId,
    },
    /// Replaces a shard that lost its quorum with a new shard (`CLUSTER FAILOVER TAKEOVER`). The new shard
    /// starts from the log of the node `node_id`, and that node becomes its member `member_id`.
    ForceNewShard {
        /// The node that takes over.
        node_id: NodeId,
        /// The shard that lost its quorum.
        old_shard_id: ShardId,
        /// The shard that inherits the slots.
        new_shard_id: ShardId,
        /// The node's member ID in its new shard.
        member_id: MemberId,
    },
    /// Makes a node a witness of a shard.
    AddWitness {
        /// The shard that gains a witness.
        shard_id: ShardId,
        /// The node on which the witness runs.
        node_id: NodeId,
        /// The ID of the witness within the shard.
        member_id: MemberId,
    },
    /// Removes a witness.
    RemoveWitness {
        /// The shard that loses a witness.
        shard_id: ShardId,
        /// The ID of the witness within the shard.
        member_id: MemberId,
    },
    /// Re-adds a replica or witness with a new ID and an empty log.
    ReplaceMember {
        /// The shard to which the member belongs.
        shard_id: ShardId,
        /// The ID that is retired.
        old_member_id: MemberId,
        /// The ID under which the member starts again.
        new_member_id: MemberId,
    },
    /// Re-adds a node to the metadata group with a new ID and an empty log.
    ReplaceMetaMember {
        /// The ID that is retired.
        old_member_id: MemberId,
        /// The ID under which the member starts again.
        new_member_id: MemberId,
    },
    /// Sets or clears a node's `fail` flag.
    SetFailed {
        /// The node to update.
        node_id: NodeId,
        /// The new value of the flag.
        failed: bool,
    },
    /// Updates a node's address.
    SetAddress {
        /// The node to update.
        node_id: NodeId,
        /// The address that replaces the recorded one.
        address: NodeAddress,
    },
    /// Updates a node's `cluster-announce-client-*` settings.
    SetClientAddress {
        /// The node to update.
        node_id: NodeId,
        /// The address that replaces the recorded one.
        address: ClientAddress,
    },
    /// Updates a node's `cluster-replica-no-failover` setting.
    SetNoFailover {
        /// The node to update.
        node_id: NodeId,
        /// True if the node must not become primary automatically.
        no_failover: bool,
    },
    /// Updates a node's `cluster-zone` setting.
    SetZone {
        /// The node to update.
        node_id: NodeId,
        /// The new zone, or empty.
        zone: String,
    },
    /// Starts atomic slot migrations, either all of them or none.
    StartMigrations(Vec<SlotMigration>),
    /// Records that the target shard starts importing. From now on, the target's keys in the migrating slots
    /// are only copies, and may be deleted if the migration fails.
    BeginImport(MigrationId),
    /// Switches ownership of the migration's slots to the target.
    Cutover {
        /// The migration to complete.
        migration_id: MigrationId,
        /// The attempt, and the source primary that made it.
        cutover: Cutover,
        /// The end time to record.
        #[serde(with = "codec::unix_ms")]
        time: UnixMs,
    },
    /// Invalidates all earlier attempts to commit this migration's `Cutover`.
    NewCutoverAttempt {
        /// The migration whose cutover is aborted.
        migration_id: MigrationId,
        /// The attempt number that a cutover must have from now on.
        attempt: u64,
    },
    /// Cancels migrations. Their slots stay with the source. If a migration has already failed, only its end
    /// time is recorded.
    CancelMigrations {
        /// The migrations to cancel.
        migration_ids: Vec<MigrationId>,
        /// The end time to record.
        #[serde(with = "codec::unix_ms")]
        time: UnixMs,
    },
    /// Changes the definitions that all shards share, such as search indexes.
    Define(DefinitionChange),
    /// Changes the function libraries that all shards share.
    Libraries(LibraryChange),
    /// Changes the users and options that all nodes share.
    Configure(SettingsChange),
    /// Raises the cluster version, unless a node has joined that is not among `nodes`.
    RaiseVersion {
        /// The new cluster version.
        version: ClusterVersion,
        /// The nodes whose directories have that format.
        nodes: Vec<NodeId>,
    },
}

impl TopologyChange {
    /// Returns the cluster version from which this change may take effect. A new kind
    /// of change requires the version of the release that added it. Likewise, a change that sets a new field
    /// to a non-default value requires the version of the release that added the field.
    pub(crate) fn required_version(&self) -> ClusterVersion {
        match self {
            TopologyChange::Batch(changes) => {
                changes.iter().map(Self::required_version).fold(ClusterVersion::ANY, Ord::max)
            }
            TopologyChange::Libraries(_) => ClusterVersion::V7,
            _ => ClusterVersion::ANY,
        }
    }
}

/// The reason why a topology change or a failover did not succeed. `Display` gives the RESP error text,
/// which starts with the error code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopologyError {
    /// The proposal timed out. The change may still be committed later.
    #[error("ERR Timed out waiting for a majority of the cluster nodes; the change was probably not applied")]
    NoQuorum,
    /// The change cannot be decoded, perhaps because a newer release proposed it.
    #[error("ERR Unknown topology change; it may come from a newer version")]
    UnknownChange,
    /// This node's protocol version does not support the change.
    #[error("ERR Node {0} runs an older AiKv release than this operation needs; upgrade that node first")]
    NodeTooOld(NodeId),
    /// The change, or the other cluster of a merge, needs a higher cluster version.
    #[error(
        "ERR A cluster has version {current}, and this operation needs {required}; upgrade all of its nodes"
    )]
    ClusterTooOld {
        /// The lower version.
        current: ClusterVersion,
        /// The version that is needed.
        required: ClusterVersion,
    },
    /// The topology has no node with this ID.
    #[error("ERR Unknown node {0}")]
    UnknownNode(NodeId),
    /// The topology has no such shard.
    #[error("ERR Unknown shard")]
    UnknownShard,
    /// The node no longer belongs to the shard that the change names.
    #[error("ERR The node has moved to another shard")]
    NodeMoved,
    /// This node cannot be removed while its slots depend on it.
    #[error(
        "ERR Node {0} still has slots; move them to other nodes first. If the node is lost, wait until \
         CLUSTER NODES flags it as fail"
    )]
    NodeHasSlots(NodeId),
    /// At least one change of a [`TopologyChange::Batch`] was rejected. Holds the result of each change.
    #[error("ERR A command of the transaction failed")]
    InBatch(Vec<Result<(), TopologyError>>),
    /// Only an empty node without slots can become a replica.
    #[error("ERR To set a master the node must be empty and without assigned slots.")]
    NodeNotEmpty,
    /// The slot to assign already has an owner.
    #[error("ERR Slot {0} is already busy")]
    SlotBusy(u16),
    /// The slot to unassign has no owner.
    #[error("ERR Slot {0} is already unassigned")]
    SlotUnassigned(u16),
    /// Both nodes of a MEET own this slot.
    #[error("ERR Slot {0} is assigned on both nodes; delete it from one of them first")]
    SlotOnBothNodes(u16),
    /// Both clusters of a merge own this slot.
    #[error("ERR Slot {0} is assigned in both clusters; delete it from one of them first")]
    SlotInBothClusters(u16),
    /// The change would divide or move the slots under `cluster-mode ha`.
    #[error(
        "ERR With cluster-mode ha, one shard owns all slots, and they cannot be divided or moved. Assign \
         them once with CLUSTER ADDSLOTSRANGE 0 16383, and add nodes with CLUSTER REPLICATE"
    )]
    SingleShard,
    /// The two servers differ in `cluster-mode` or `databases`.
    #[error("ERR One server has {0} and the other has {1}; all nodes of a cluster need the same settings")]
    ModeMismatch(TopologyMode, TopologyMode),
    /// Two clusters with `cluster-mode ha` cannot merge, because both have data.
    #[error("ERR Both clusters have cluster-mode ha and their own data; only an empty node can join")]
    DataInBothClusters,
    /// Another migration includes this slot.
    #[error("ERR Slot {0} is already being migrated")]
    SlotMigrating(u16),
    /// The source of a migration does not own this slot.
    #[error("ERR Slot {0} is not served by this node")]
    SlotNotServed(u16),
    /// `CLUSTER SETSLOT MIGRATING` named a slot that the node does not own.
    #[error("ERR I'm not the owner of hash slot {0}")]
    NotSlotOwner(u16),
    /// `CLUSTER SETSLOT IMPORTING` named a slot that the node owns.
    #[error("ERR I'm already the owner of hash slot {0}")]
    AlreadySlotOwner(u16),
    /// The node that the change names is not a primary.
    #[error("ERR Target node is not a master")]
    TargetNotPrimary,
    /// The target of a migration is not the primary of another shard.
    #[error("ERR The target must be a primary of another shard")]
    InvalidMigrationTarget,
    /// The change refers to a migration that is not in progress.
    #[error("ERR No such migration")]
    UnknownMigration,
    /// A later attempt has invalidated this cutover.
    #[error("ERR The cutover attempt was aborted")]
    CutoverAborted,
    /// The cutover comes from a former primary of the source shard.
    #[error("ERR The primary of the source shard has changed")]
    SourcePrimaryChanged,
    /// This node was removed with `CLUSTER FORGET` and has not been reset.
    #[error("ERR Node {0} was removed from its cluster; run CLUSTER RESET on it first")]
    NodeForgotten(NodeId),
    /// The topology is sealed until it merges into the cluster of this node.
    #[error(
        "TRYAGAIN This cluster is waiting to join the cluster of node {0}; if that node is gone for good, \
         run CLUSTER FORGET {0}"
    )]
    Merging(NodeId),
    /// A merge completed while the change was pending, so its outcome is unknown.
    #[error("TRYAGAIN The cluster has just merged with another one; check whether the change was applied")]
    ChangedDuringMerge,
    /// The nodes have changed since the admission was proposed.
    #[error("TRYAGAIN The nodes of the cluster have changed since the admission was proposed")]
    OutdatedAdmission,
    /// The change is based on an older revision of the index definitions.
    #[error("TRYAGAIN Another client has changed the index definitions at the same time")]
    DefinitionsChanged,
    /// The index definitions would exceed their size limit.
    #[error("ERR The index definitions of a cluster are limited to {} bytes", MAX_DEFINITION_BYTES)]
    DefinitionsTooLarge,
    /// The clusters of a merge have different definitions with this name.
    #[error("ERR The two clusters define '{0}' differently; drop it from one of them first")]
    DefinitionInBothClusters(String),
    /// A library of this name has other code.
    #[error("ERR Library '{0}' already exists")]
    LibraryExists(String),
    /// Another library has a function of this name.
    #[error("ERR Function {0} already exists")]
    FunctionExists(String),
    /// The function libraries would exceed their size limit.
    #[error("ERR The function libraries of a cluster are limited to {} bytes", MAX_LIBRARY_BYTES)]
    LibrariesTooLarge,
    /// The change is based on an older revision of the shared users and options.
    #[error("TRYAGAIN Other clients keep changing the users or options of the cluster")]
    SettingsChanged,
    /// The shared users and options would exceed their size limit.
    #[error("ERR The users and options of a cluster are limited to {0} bytes")]
    SettingsTooLarge(usize),
    /// A merge would change this user in one of the clusters.
    #[error("ERR The user '{0}' differs between the two clusters; set or delete it in both of them first")]
    UserDiffers(String),
    /// A merge would change this option in one of the clusters.
    #[error("ERR The option '{0}' differs between the two clusters; set or unset it in both of them first")]
    OptionDiffers(String),
    /// A takeover was requested on a node that is already the primary.
    #[error("ERR You should send CLUSTER FAILOVER to a replica")]
    AlreadyPrimary,
    /// A failover was requested, but another member remains the leader.
    #[error(
        "ERR Failover rejected: the primary is reachable and did not transfer leadership. If a command \
         blocks the primary, wait for that command or add FORCE"
    )]
    PrimaryReachable,
    /// The primary has paused for a failover, and then kept the leadership.
    #[error(
        "ERR Failover failed: this replica was not elected in time, so the primary continues. Check this \
         node's disk and server log"
    )]
    TransferFailed,
    /// A failover was requested on an unfit node. The text is that of [`crate::health::Unfitness`].
    #[error("ERR Failover rejected: this node is unfit to lead, because {0}. Correct that, or add FORCE")]
    Unfit(String),
    /// A failover was requested on a node that has halted at this entry.
    #[error("ERR Failover rejected: this node cannot apply the Raft entry {0}; see its server log")]
    Halted(LogIndex),
    /// A failover was requested on a node that is shutting down.
    #[error("ERR Failover rejected: this node is shutting down")]
    Stopping,
    /// A failover cannot reach a majority of the shard.
    #[error(
        "ERR Failover failed: a majority of the shard is unreachable; restart its nodes, or run CLUSTER \
         FAILOVER TAKEOVER if they are lost"
    )]
    NoShardQuorum,
    /// A failover cannot reach a majority of the metadata group.
    #[error(
        "ERR Failover failed: a majority of the metadata group is unreachable; restart its nodes, or run \
         CLUSTER FAILOVER TAKEOVER if they are lost"
    )]
    NoMetaQuorum,
    /// A failover has timed out although a majority is reachable. The text says what a group is waiting for.
    #[error(
        "ERR Failover not finished: a majority is reachable, but {0}. Watch CLUSTER RAFT, and raise \
         cluster-election-timeout if the network is slow"
    )]
    NotServingYet(String),
    /// The replica has not caught up with its shard.
    #[error("ERR Failover failed: this replica has not caught up with its shard; try again when it has")]
    ReplicaNotReady,
    /// A takeover was requested on a replica with an empty log.
    #[error("ERR Failover rejected: this node has not received any data from its shard yet")]
    NoData,
    /// This node is already running a takeover.
    #[error("ERR A takeover is already in progress on this node; wait for its result")]
    TakeoverInProgress,
}

impl TopologyError {
    /// Returns true if a part of the change took effect despite this error.
    pub(crate) fn is_partial(&self) -> bool {
        matches!(self, TopologyError::InBatch(results) if results.iter().any(Result::is_ok))
    }
}
