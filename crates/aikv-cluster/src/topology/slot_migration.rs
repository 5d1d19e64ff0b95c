//! Atomic slot migration: its state in the topology and the data that the two primaries exchange.
//!
//! The source shard serves the slots until a single topology change, the cutover, assigns them to the target.
//! The server's `slot_migration` module moves the keys.

use super::{Topology, TopologyError, codec, slots_in};
use crate::ids::{MemberId, MigrationId, NodeId, ShardId, SlotRange, Term};
use aikv_sys::clock::UnixMs;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Number of finished migrations that the topology keeps for status queries.
const MAX_FINISHED_MIGRATIONS: usize = 16;

/// The state of an atomic slot migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationState {
    /// The source still owns the slots.
    InProgress,
    /// The target owns the slots.
    Succeeded,
    /// Canceled on request. The slots stay with the source.
    Cancelled,
    /// Aborted because the source lost one of the slots or the target shard no longer exists.
    Failed,
}

impl MigrationState {
    /// Returns the name used in status replies.
    pub fn as_str(self) -> &'static str {
        match self {
            MigrationState::InProgress => "moving",
            MigrationState::Succeeded => "success",
            MigrationState::Cancelled => "cancelled",
            MigrationState::Failed => "failed",
        }
    }
}

/// The source or the target of a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationEndpoint {
    /// The shard that gives up or receives the slots.
    pub shard_id: ShardId,
    /// The node that was the shard's primary when the migration started.
    pub node_id: NodeId,
}

/// An atomic migration of slots from one shard to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMigration {
    /// Identifies the migration in topology changes and messages.
    pub id: MigrationId,
    /// The owner of the slots before the cutover.
    pub source: MigrationEndpoint,
    /// The owner of the slots after the cutover.
    pub target: MigrationEndpoint,
    /// The slots that move together.
    pub slots: Vec<SlotRange>,
    /// The only cutover attempt that may still succeed. Earlier attempts were aborted.
    pub attempt: u64,
    /// Whether the migration is running, or how it ended.
    pub state: MigrationState,
    /// When the migration was requested.
    #[serde(with = "codec::unix_ms")]
    pub start_time: UnixMs,
    /// When the migration ended. Equal to `start_time` until an end time is recorded.
    #[serde(with = "codec::unix_ms")]
    pub end_time: UnixMs,
}

/// The permission to assign the slots to the target. The source primary sends this permission with the last
/// chunk of keys. The topology accepts the permission only if the attempt is current and the sender is still
/// recorded as the source shard's primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cutover {
    /// Must match [`SlotMigration::attempt`].
    pub attempt: u64,
    /// Member ID of the source primary.
    pub member: MemberId,
    /// Raft term of the source primary.
    pub term: Term,
}

/// A chunk of the command stream that recreates the migrating keys on the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationChunk {
    /// The migration to which the chunk belongs.
    pub migration_id: MigrationId,
    /// Identifies the stream. A restarted stream gets a new ID.
    pub stream_id: u64,
    /// Offset of the first byte within the stream.
    pub offset: u64,
    /// RESP commands, split at arbitrary byte boundaries.
    pub bytes: Bytes,
    /// Set on the last chunk. The source has paused all commands on the slots.
    pub cutover: Option<Cutover>,
}

/// The target's response to a [`MigrationChunk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportStatus {
    /// Acknowledges the stream up to this offset.
    Received(u64),
    /// The source must restart the stream.
    Restart,
    /// The target cannot apply the stream, and a retry will not help.
    Rejected,
}

/// Returns true if `slot` is in one of the ranges.
#[inline]
pub fn ranges_contain(ranges: &[SlotRange], slot: u16) -> bool {
    ranges.iter().any(|range| range.contains(slot))
}

impl SlotMigration {
    /// Returns true if the migration includes `slot`.
    pub fn contains(&self, slot: u16) -> bool {
        ranges_contain(&self.slots, slot)
    }

    /// Returns true if the migration has failed and no end time is recorded yet. A migration fails as a side
    /// effect of a topology change that has no timestamp, so a node must supply the end time in a later
    /// change.
    pub fn needs_end_time(&self) -> bool {
        self.state == MigrationState::Failed && self.end_time == self.start_time
    }

    /// Iterates over the individual slots of the migration.
    pub fn iter_slots(&self) -> impl Iterator<Item = u16> + '_ {
        slots_in(&self.slots)
    }
}

impl Topology {
    /// Returns the migrations that are in progress.
    pub fn active_migrations(&self) -> impl Iterator<Item = &SlotMigration> {
        self.migrations.iter().filter(|migration| migration.state == MigrationState::InProgress)
    }

    /// Returns true if an atomic migration of `slot` to `shard` is in progress.
    pub fn is_migrating_to(&self, slot: u16, shard: ShardId) -> bool {
        self.active_migrations()
            .any(|migration| migration.target.shard_id == shard && migration.contains(slot))
    }

    /// Validates and starts migrations. If any of them is invalid, none is started.
    pub(crate) fn start_migrations(&mut self, new: &[SlotMigration]) -> Result<(), TopologyError> {
        for (i, migration) in new.iter().enumerate() {
            let (source, target) = (migration.source.shard_id, migration.target.shard_id);
            if source == target || !self.shards.contains_key(&target) {
                return Err(TopologyError::InvalidMigrationTarget);
            }
            for slot in migration.iter_slots() {
                if self.owner_of(slot) != Some(source) {
                    return Err(TopologyError::SlotNotServed(slot));
                }
                let others = new[..i].iter().chain(self.active_migrations());
                let mut others = others.map(|other| other.contains(slot));
                if others.any(|has| has) || self.is_slot_open(slot) {
                    return Err(TopologyError::SlotMigrating(slot));
                }
            }
        }
        self.migrations.extend(new.iter().cloned());
        Ok(())
    }

    fn active_migration_mut(&mut self, id: MigrationId) -> Result<&mut SlotMigration, TopologyError> {
        let mut active =
            self.migrations.iter_mut().filter(|migration| migration.state == MigrationState::InProgress);
        active.find(|migration| migration.id == id).ok_or(TopologyError::UnknownMigration)
    }

    /// Marks the target's keys in the migrating slots as copies, which may be deleted if the migration fails.
    /// Deleting them is safe: the target has verified that it had no keys of its own in those slots, and the
    /// source keeps all keys until the cutover.
    pub(crate) fn begin_import(&mut self, id: MigrationId) -> Result<(), TopologyError> {
        let migration = self.active_migration_mut(id)?.clone();
        for slot in migration.iter_slots() {
            self.set_migrated(slot, migration.target.shard_id, true);
        }
        Ok(())
    }

    /// Assigns the slots to the target, unless the attempt was aborted or the source has a newer primary.
    pub(crate) fn apply_cutover(
        &mut self,
        id: MigrationId,
        cutover: Cutover,
        time: UnixMs,
    ) -> Result<(), TopologyError> {
        let migration = self.active_migration_mut(id)?;
        if migration.attempt != cutover.attempt {
            return Err(TopologyError::CutoverAborted);
        }
        let (source, target, slots) =
            (migration.source.shard_id, migration.target.shard_id, migration.slots.clone());
        let is_current_primary =
            self.shards.get(&source).is_some_and(|s| s.primary == cutover.member && s.term <= cutover.term);
        if !is_current_primary {
            return Err(TopologyError::SourcePrimaryChanged);
        }
        for slot in slots_in(&slots) {
            self.set_owner(slot, Some(target));
            self.set_migrated(slot, source, true);
            self.set_migrated(slot, target, false);
        }
        let migration = self.active_migration_mut(id)?;
        migration.state = MigrationState::Succeeded;
        migration.end_time = time;
        Ok(())
    }

    /// Invalidates all cutover attempts before `attempt`.
    pub(crate) fn start_cutover_attempt(
        &mut self,
        id: MigrationId,
        attempt: u64,
    ) -> Result<(), TopologyError> {
        let migration = self.active_migration_mut(id)?;
        migration.attempt = migration.attempt.max(attempt);
        Ok(())
    }

    /// Cancels the listed migrations that are still in progress, and records the end time of failed ones.
    pub(crate) fn cancel_migrations(&mut self, ids: &[MigrationId], time: UnixMs) {
        for migration in self.migrations.iter_mut().filter(|migration| ids.contains(&migration.id)) {
            if migration.state == MigrationState::InProgress {
                migration.state = MigrationState::Cancelled;
                migration.end_time = time;
            } else if migration.needs_end_time() {
                migration.end_time = time.max(UnixMs::from_ms(migration.start_time.as_ms() + 1));
            }
        }
    }

    /// Marks a migration as failed if its source has lost one of its slots or its target shard is gone. Then
    /// removes the oldest finished migrations until at most [`MAX_FINISHED_MIGRATIONS`] remain.
    pub(crate) fn reconcile_migrations(&mut self) {
        let (owners, shards) = (&self.slot_owners, &self.shards);
        for migration in
            self.migrations.iter_mut().filter(|migration| migration.state == MigrationState::InProgress)
        {
            let is_valid = shards.contains_key(&migration.target.shard_id)
                && migration
                    .iter_slots()
                    .all(|slot| owners[usize::from(slot)] == Some(migration.source.shard_id));
            if !is_valid {
                migration.state = MigrationState::Failed;
            }
        }
        let finished =
            self.migrations.iter().filter(|migration| migration.state != MigrationState::InProgress).count();
        let mut surplus = finished.saturating_sub(MAX_FINISHED_MIGRATIONS);
        self.migrations.retain(|migration| {
            let remove = surplus > 0 && migration.state != MigrationState::InProgress;
            surplus -= usize::from(remove);
            !remove
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{JoiningNode, SlotState, TopologyChange};

    fn two_shards() -> Topology {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 100)]));
        topology
            .apply(2, &TopologyChange::AddNode(JoiningNode::example("b", 2, vec![SlotRange::new(101, 200)])))
            .expect("valid change");
        topology
    }

    fn migration(id: u64, slots: Vec<SlotRange>) -> SlotMigration {
        let source = MigrationEndpoint { shard_id: ShardId::new(10), node_id: "a".into() };
        let target = MigrationEndpoint { shard_id: ShardId::new(20), node_id: "b".into() };
        SlotMigration {
            id: MigrationId(id),
            source,
            target,
            slots,
            attempt: 0,
            state: MigrationState::InProgress,
            start_time: UnixMs::from_ms(5),
            end_time: UnixMs::from_ms(5),
        }
    }

    #[test]
    fn cutover_succeeds_once_and_only_for_current_primary_and_attempt() {
        let mut topology = two_shards();
        let start = |slots| TopologyChange::StartMigrations(vec![migration(7, slots)]);
        assert!(
            topology.apply(3, &start(vec![SlotRange::new(90, 101)])).is_err(),
            "the source does not own slot 101"
        );
        assert!(topology.apply(3, &start(vec![SlotRange::new(5, 6), SlotRange::new(9, 9)])).is_ok());
        assert!(
            topology
                .apply(4, &TopologyChange::StartMigrations(vec![migration(8, vec![SlotRange::new(6, 6)])]))
                .is_err(),
            "slot 6 is already migrating"
        );
        let by_key = TopologyChange::SetSlot {
            slot: 6,
            node_id: ("a".to_owned()).into(),
            state: SlotState::Migrating(("b".to_owned()).into()),
        };
        assert!(topology.apply(5, &by_key).is_err(), "key-by-key migration must be rejected too");
        assert!(
            topology
                .apply(
                    5,
                    &TopologyChange::SetPrimary {
                        shard_id: ShardId::new(10),
                        member_id: MemberId(100),
                        term: Term(4)
                    }
                )
                .is_ok()
        );
        let cutover = |attempt, member, term| TopologyChange::Cutover {
            migration_id: MigrationId(7),
            cutover: Cutover { attempt, member: MemberId(member), term: Term(term) },
            time: UnixMs::from_ms(9),
        };
        assert!(topology.apply(6, &cutover(0, 100, 3)).is_err(), "the term is stale");
        assert!(
            topology
                .apply(7, &TopologyChange::NewCutoverAttempt { migration_id: MigrationId(7), attempt: 1 })
                .is_ok()
        );
        assert!(topology.apply(8, &cutover(0, 100, 4)).is_err(), "the attempt was aborted");
        assert_eq!(topology.slot_ranges(ShardId::new(20)), [SlotRange::new(101, 200)]);
        assert!(topology.apply(9, &cutover(1, 100, 4)).is_ok());
        assert_eq!(
            topology.slot_ranges(ShardId::new(20)),
            [SlotRange::new(5, 6), SlotRange::new(9, 9), SlotRange::new(101, 200)]
        );
        assert!(topology.apply(10, &cutover(1, 100, 4)).is_err(), "the migration has finished");
        assert_eq!(
            (topology.migrations[0].state, topology.migrations[0].end_time),
            (MigrationState::Succeeded, UnixMs::from_ms(9))
        );
    }

    #[test]
    fn slot_is_trimmable_only_if_another_shard_has_its_keys() {
        let (mut topology, name) = (two_shards(), |name: &str| NodeId::from(name));
        let mut version = 2;
        let mut apply = |topology: &mut Topology, change: TopologyChange| {
            version += 1;
            topology.apply(version, &change).expect("valid change");
            assert_eq!(Topology::decode(&topology.encode()).as_ref(), Some(&*topology));
        };
        // The slot is unassigned and then assigned to another shard, without moving its keys.
        apply(
            &mut topology,
            TopologyChange::DelSlots { shard_id: ShardId::new(10), slots: vec![SlotRange::new(5, 5)] },
        );
        apply(
            &mut topology,
            TopologyChange::AddSlots { shard_id: ShardId::new(20), slots: vec![SlotRange::new(5, 5)] },
        );
        assert!(!topology.can_trim_slot(5, ShardId::new(10)));
        apply(
            &mut topology,
            TopologyChange::SetSlot { slot: 6, node_id: name("b"), state: SlotState::Owner(name("b")) },
        );
        assert!(topology.can_trim_slot(6, ShardId::new(10)) && !topology.can_trim_slot(6, ShardId::new(20)));
        apply(&mut topology, TopologyChange::StartMigrations(vec![migration(7, vec![SlotRange::new(7, 8)])]));
        assert!(
            !topology.can_trim_slot(7, ShardId::new(10)) && !topology.can_trim_slot(7, ShardId::new(20)),
            "the target may have keys of its own"
        );
        apply(&mut topology, TopologyChange::BeginImport(MigrationId(7)));
        assert!(!topology.can_trim_slot(7, ShardId::new(10)) && topology.can_trim_slot(7, ShardId::new(20)));
        apply(
            &mut topology,
            TopologyChange::SetPrimary {
                shard_id: ShardId::new(10),
                member_id: MemberId(100),
                term: Term(4),
            },
        );
        apply(
            &mut topology,
            TopologyChange::Cutover {
                migration_id: MigrationId(7),
                cutover: Cutover { attempt: 0, member: MemberId(100), term: Term(4) },
                time: UnixMs::from_ms(9),
            },
        );
        assert!(topology.can_trim_slot(7, ShardId::new(10)) && !topology.can_trim_slot(7, ShardId::new(20)));
        apply(&mut topology, TopologyChange::StartMigrations(vec![migration(8, vec![SlotRange::new(9, 9)])]));
        apply(&mut topology, TopologyChange::BeginImport(MigrationId(8)));
        apply(
            &mut topology,
            TopologyChange::CancelMigrations {
                migration_ids: vec![MigrationId(8)],
                time: UnixMs::from_ms(1),
            },
        );
        assert!(topology.can_trim_slot(9, ShardId::new(20)));
        // A key-by-key import that was aborted may have moved the only copy of some keys.
        apply(
            &mut topology,
            TopologyChange::SetSlot { slot: 9, node_id: name("b"), state: SlotState::Importing(name("a")) },
        );
        apply(
            &mut topology,
            TopologyChange::SetSlot { slot: 9, node_id: name("b"), state: SlotState::Stable },
        );
        assert!(!topology.can_trim_slot(9, ShardId::new(20)));
    }

    #[test]
    fn migration_fails_when_source_loses_a_slot() {
        let mut topology = two_shards();
        assert!(
            topology
                .apply(3, &TopologyChange::StartMigrations(vec![migration(7, vec![SlotRange::new(5, 6)])]))
                .is_ok()
        );
        assert!(
            topology
                .apply(
                    4,
                    &TopologyChange::DelSlots {
                        shard_id: ShardId::new(10),
                        slots: vec![SlotRange::new(6, 6)]
                    }
                )
                .is_ok()
        );
        assert_eq!(
            (topology.migrations[0].state, topology.active_migrations().count()),
            (MigrationState::Failed, 0)
        );
        for id in 10..40 {
            assert!(
                topology
                    .apply(
                        id,
                        &TopologyChange::StartMigrations(vec![migration(id, vec![SlotRange::new(1, 1)])])
                    )
                    .is_ok()
            );
            assert!(
                topology
                    .apply(
                        id,
                        &TopologyChange::CancelMigrations {
                            migration_ids: vec![MigrationId(id)],
                            time: UnixMs::from_ms(1)
                        }
                    )
                    .is_ok()
            );
        }
        assert_eq!(
            (topology.migrations.len(), topology.migrations[0].id),
            (MAX_FINISHED_MIGRATIONS, MigrationId(24))
        );
        assert_eq!(Topology::decode(&topology.encode()), Some(topology));
    }

    #[test]
    fn migration_target_cannot_become_a_replica() {
        let mut topology = two_shards();
        assert!(
            topology
                .apply(
                    3,
                    &TopologyChange::DelSlots {
                        shard_id: ShardId::new(20),
                        slots: vec![SlotRange::new(101, 200)]
                    }
                )
                .is_ok()
        );
        assert!(topology.is_idle(ShardId::new(20)));
        assert!(
            topology
                .apply(4, &TopologyChange::StartMigrations(vec![migration(7, vec![SlotRange::new(5, 6)])]))
                .is_ok()
        );
        assert!(!topology.is_idle(ShardId::new(20)));
        let follow = TopologyChange::AddReplica {
            node_id: ("b".to_owned()).into(),
            primary_id: ("a".to_owned()).into(),
            member_id: MemberId(9),
        };
        assert!(topology.apply(5, &follow).is_err());
        assert!(
            topology
                .apply(
                    6,
                    &TopologyChange::CancelMigrations {
                        migration_ids: vec![MigrationId(7)],
                        time: UnixMs::from_ms(1)
                    }
                )
                .is_ok()
        );
        assert!(topology.apply(7, &follow).is_ok());
    }
}
