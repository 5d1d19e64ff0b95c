//! The verdict of the health checks, and the warnings. `INFO health` and the HTTP port both render these.

use crate::info::{Info, InfoValue};
use serde::{Serialize, Serializer};

/// The main thread's assessment of the server.
pub struct Health {
    /// Why the server is not ready for clients, or `None` if it is ready.
    pub unready_reason: Option<String>,
    /// Why `cluster_state` is `fail`, or `None` if it is `ok` or the server is standalone.
    pub cluster_failure: Option<String>,
    /// Why the server has no room for new data, or `None` if it has room.
    pub capacity_failure: Option<&'static str>,
    /// Why this replica, or every follower of this leader, is missing writes.
    pub replication_failure: Option<String>,
    /// The problems that fail no health check.
    pub warnings: Vec<Warning>,
}

impl Health {
    /// Returns why `/health` fails, unless the main thread is stalled.
    pub(crate) fn failure(&self) -> Option<&str> {
        let service_failure = self.unready_reason.as_deref().or(self.cluster_failure.as_deref());
        service_failure.or(self.capacity_failure).or(self.replication_failure.as_deref())
    }

    /// Adds the fields of `INFO health`. A warning has no `name=value` parts, because clients split those at
    /// each comma.
    pub fn add_info_fields(&self, info: &mut Info) {
        info.add("health_status", InfoValue::state(self.failure().is_none(), "ok", "fail"));
        if let Some(reason) = self.failure() {
            info.add("health_reason", reason);
        }
        info.add("health_ready", u8::from(self.unready_reason.is_none()));
        info.add("health_warnings", self.warnings.len());
        for (index, Warning { kind, text }) in self.warnings.iter().enumerate() {
            info.add(format!("health_warning{index}"), format!("{} {text}", kind.name()));
        }
    }
}

/// A problem that needs an operator's attention.
#[derive(Clone, Serialize)]
pub struct Warning {
    /// Several warnings can have the same kind, such as one for each node.
    pub kind: WarningKind,
    /// One sentence with the next step. Contains no keys, values or secrets.
    pub text: String,
}

/// The subject of a [`Warning`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WarningKind {
    /// Clients got errors because memory was full, the disk failed or too few replicas were online.
    WritesRefused,
    /// A long CLIENT PAUSE is in effect.
    ClientsPaused,
    /// `import-mode` has suspended expiry and eviction.
    ImportMode,
    /// The disk of the data directory is nearly full.
    DiskFilling,
    /// The process nearly fills its machine or container.
    MemoryNearLimit,
    /// Data that cannot be evicted nearly fills `maxmemory`.
    MaxmemoryNearLimit,
    /// A transaction or script was recently undone by a reload of the data.
    TransactionUndone,
    /// The connections approach `maxclients`.
    ClientsNearLimit,
    /// The fsyncs of the AOF or the Raft log are slow.
    SlowFsync,
    /// The last AOF rewrite has failed, or the next one has no room.
    AofRewriteFailing,
    /// The last dump has failed or had no room, although the server has save points.
    DumpFailing,
    /// The last Raft snapshot of this node has failed, so its log cannot be compacted.
    RaftSnapshotFailing,
    /// A TLS certificate expires soon, or has expired.
    CertificateExpiring,
    /// The last recorded backup is old.
    BackupOverdue,
    /// A search index lacks a valid document that exceeds the limits of indexing.
    IndexIncomplete,
    /// The relay cannot reach the leader, or cannot open the Sentinel port.
    RelayFailing,
    /// A reader port is configured, but accepts no connections.
    ReaderPortClosed,
    /// A member of a Raft group is not online.
    NodeImpaired,
    /// The loss of one zone or host would stop a Raft group.
    CriticalFailureDomain,
    /// Two working voters of a Raft group cannot reach each other.
    BrokenLink,
    /// A node should not lead.
    UnfitNode,
    /// Two nodes, or a standby and its source, differ in a setting.
    SettingDiffers,
    /// An edit of a user or option in this node's files has no effect.
    EditOverridden,
    /// This node has not applied a cluster-wide change of users.
    UsersNotApplied,
    /// A slot has been `MIGRATING` or `IMPORTING` for a minute.
    OpenSlot,
    /// An atomic slot migration from this node has made no progress for a minute.
    MigrationStalled,
    /// A standby cluster has no complete copy, or one that is older than `repl-timeout`.
    StandbyBehind,
    /// A standby cluster follows its source no further until an operator acts.
    StandbyStopped,
    /// The ACL users of a standby cluster are not those of its source.
    StandbyUsersDiffer,
    /// The primary, or the source of a standby, forbids `PSYNC`.
    SourceRefuses,
    /// The last loaded RDB had data of a module, which is missing here.
    DataLeftOut,
    /// Fewer replicas keep up than `expected-replicas`.
    ReplicaMissing,
    /// A standby cluster is attached, and the backlog holds only a few minutes of writes.
    BacklogShort,
}

impl WarningKind {
    pub(crate) const ALL: [WarningKind; 33] = [
        Self::WritesRefused,
        Self::ClientsPaused,
        Self::ImportMode,
        Self::DiskFilling,
        Self::MemoryNearLimit,
        Self::MaxmemoryNearLimit,
        Self::TransactionUndone,
        Self::ClientsNearLimit,
        Self::SlowFsync,
        Self::AofRewriteFailing,
        Self::DumpFailing,
        Self::RaftSnapshotFailing,
        Self::CertificateExpiring,
        Self::BackupOverdue,
        Self::IndexIncomplete,
        Self::RelayFailing,
        Self::ReaderPortClosed,
        Self::NodeImpaired,
        Self::CriticalFailureDomain,
        Self::BrokenLink,
        Self::UnfitNode,
        Self::SettingDiffers,
        Self::EditOverridden,
        Self::UsersNotApplied,
        Self::OpenSlot,
        Self::MigrationStalled,
        Self::StandbyBehind,
        Self::StandbyStopped,
        Self::StandbyUsersDiffer,
        Self::SourceRefuses,
        Self::DataLeftOut,
        Self::ReplicaMissing,
        Self::BacklogShort,
    ];

    /// Returns the name that operators see. Scripts match it, so it must not change.
    pub fn name(self) -> &'static str {
        match self {
            WarningKind::WritesRefused => "writes_refused",
            WarningKind::ClientsPaused => "clients_paused",
            WarningKind::ImportMode => "import_mode",
            WarningKind::DiskFilling => "disk_filling",
            WarningKind::MemoryNearLimit => "memory_near_limit",
            WarningKind::MaxmemoryNearLimit => "maxmemory_near_limit",
            WarningKind::TransactionUndone => "transaction_undone",
            WarningKind::ClientsNearLimit => "clients_near_limit",
            WarningKind::SlowFsync => "slow_fsync",
            WarningKind::AofRewriteFailing => "aof_rewrite_failing",
            WarningKind::DumpFailing => "dump_failing",
            WarningKind::RaftSnapshotFailing => "raft_snapshot_failing",
            WarningKind::CertificateExpiring => "certificate_expiring",
            WarningKind::BackupOverdue => "backup_overdue",
            WarningKind::IndexIncomplete => "index_incomplete",
            WarningKind::RelayFailing => "relay_failing",
            WarningKind::ReaderPortClosed => "reader_port_closed",
            WarningKind::NodeImpaired => "node_impaired",
            WarningKind::CriticalFailureDomain => "critical_failure_domain",
            WarningKind::BrokenLink => "broken_link",
            WarningKind::UnfitNode => "unfit_node",
            WarningKind::SettingDiffers => "setting_differs",
            WarningKind::EditOverridden => "edit_overridden",
            WarningKind::UsersNotApplied => "users_not_applied",
            WarningKind::OpenSlot => "open_slot",
            WarningKind::MigrationStalled => "migration_stalled",
            WarningKind::StandbyBehind => "standby_behind",
            WarningKind::StandbyStopped => "standby_stopped",
            WarningKind::StandbyUsersDiffer => "standby_users_differ",
            WarningKind::SourceRefuses => "source_refuses",
            WarningKind::DataLeftOut => "data_left_out",
            WarningKind::ReplicaMissing => "replica_missing",
            WarningKind::BacklogShort => "backlog_short",
        }
    }

    /// Creates a warning of this kind.
    pub fn warn(self, text: String) -> Warning {
        debug_assert!(Self::ALL.contains(&self), "each kind has a metric");
        Warning { kind: self, text }
    }
}

impl Serialize for WarningKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
