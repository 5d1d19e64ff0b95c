//! Atomic slot migration: its state in the topology and the data that the two primaries exchange.
//!
//! The source shard serves the slots until a single topology change, the cutover, assigns them to the target.
//! The server's `slot_migration` module moves the keys.

use super::{NodeId, Topology, TopologyError};

/// Number of finished migrations that the topology keeps for status queries.
const MAX_FINISHED_MIGRATIONS: usize = 16;

/// The state of an atomic slot migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    const ALL: [(MigrationState, &'static str); 4] = [
        (MigrationState::InProgress, "moving"),
        (MigrationState::Succeeded, "success"),
        (MigrationState::Cancelled, "cancelled"),
        (MigrationState::Failed, "failed"),
    ];

    /// Returns the name used in the topology encoding and in status replies.
    pub fn as_str(self) -> &'static str {
        MigrationState::ALL.iter().find(|(state, _)| *state == self).expect("ALL lists every state").1
    }

    /// Parses a name that [`MigrationState::as_str`] returned.
    pub fn parse(text: &str) -> Option<MigrationState> {
        MigrationState::ALL.iter().find(|(_, name)| *name == text).map(|(state, _)| *state)
    }
}

/// An atomic migration of slots from one shard to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotMigration {
    pub id: u64,
    /// The source shard ID, and the node that was its primary when the migration started.
    pub source: (u64, NodeId),
    /// The target shard ID, and the node that was its primary when the migration started.
    pub target: (u64, NodeId),
    /// Inclusive slot ranges.
    pub slots: Vec<(u16, u16)>,
    /// The only cutover attempt that may still succeed. Earlier attempts were aborted.
    pub attempt: u64,
    pub state: MigrationState,
    /// Unix time in milliseconds.
    pub start_ms: i64,
    /// Unix time in milliseconds of the cutover or cancellation. Otherwise equal to `start_ms`.
    pub end_ms: i64,
}

/// The source primary's permission to switch ownership, sent with the last chunk. The topology accepts it
/// only if the attempt is current and the sender is still recorded as the source shard's primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cutover {
    /// Must match [`SlotMigration::attempt`].
    pub attempt: u64,
    /// Member ID of the source primary.
    pub member: u64,
    /// Raft term of the source primary.
    pub term: u64,
}

/// A chunk of the command stream that recreates the migrating keys on the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationChunk {
    pub migration_id: u64,
    /// Identifies the stream. A restarted stream gets a new ID.
    pub stream_id: u64,
    /// Offset of the first byte within the stream.
    pub offset: u64,
    /// RESP commands, split at arbitrary byte boundaries.
    pub bytes: Vec<u8>,
    /// Set on the last chunk. The source has paused all commands on the slots.
    pub cutover: Option<Cutover>,
}

/// Sent instead of an offset in an acknowledgment: the source must restart the stream.
pub const ACK_RESTART: u64 = u64::MAX;
/// Sent instead of an offset in an acknowledgment: the target cannot apply the stream, and a retry will not
/// help.
pub const ACK_REJECTED: u64 = u64::MAX - 1;

/// Returns true if `slot` is in one of the inclusive ranges.
pub fn ranges_contain(ranges: &[(u16, u16)], slot: u16) -> bool {
    ranges.iter().any(|(first, last)| (*first..=*last).contains(&slot))
}

impl SlotMigration {
    pub fn contains(&self, slot: u16) -> bool {
        ranges_contain(&self.slots, slot)
    }

    pub fn iter_slots(&self) -> impl Iterator<Item = u16> + '_ {
        self.slots.iter().flat_map(|(first, last)| *first..=*last)
    }
}

impl Topology {
    /// Returns the migrations that are in progress.
    pub fn active_migrations(&self) -> impl Iterator<Item = &SlotMigration> {
        self.migrations.iter().filter(|migration| migration.state == MigrationState::InProgress)
    }

    /// Returns true if an atomic migration of `slot` to `shard` is in progress.
    pub fn is_migrating_to(&self, slot: u16, shard: u64) -> bool {
        self.active_migrations().any(|migration| migration.target.0 == shard && migration.contains(slot))
    }

    /// Validates and starts migrations. If any of them is invalid, none is started.
    pub(crate) fn start_migrations(&mut self, new: &[SlotMigration]) -> Result<(), TopologyError> {
        for (i, migration) in new.iter().enumerate() {
            let (source, target) = (migration.source.0, migration.target.0);
            if source == target || !self.shards.contains_key(&target) {
                return Err("ERR The target must be a primary of another shard".to_owned());
            }
            for slot in migration.iter_slots() {
                if self.slot_owners[usize::from(slot)] != source {
                    return Err(format!("ERR Slot {slot} is not served by this node"));
                }
                let others = new[..i].iter().chain(self.active_migrations());
                let mut others = others.map(|other| other.contains(slot));
                if others.any(|has| has)
                    || self.migrating.contains_key(&slot)
                    || self.importing.contains_key(&slot)
                {
                    return Err(format!("ERR Slot {slot} is already being migrated"));
                }
            }
        }
        self.migrations.extend(new.iter().cloned());
        Ok(())
    }

    fn active_migration_mut(&mut self, id: u64) -> Result<&mut SlotMigration, TopologyError> {
        let mut active =
            self.migrations.iter_mut().filter(|migration| migration.state == MigrationState::InProgress);
        active.find(|migration| migration.id == id).ok_or_else(|| "ERR No such migration".to_owned())
    }

    /// Marks the target's keys in the migrating slots as copies. The target has verified that it had no keys
    /// there, and the source keeps all keys until the cutover.
    pub(crate) fn begin_import(&mut self, id: u64) -> Result<(), TopologyError> {
        let migration = self.active_migration_mut(id)?.clone();
        migration.iter_slots().for_each(|slot| self.set_migrated(slot, migration.target.0, true));
        Ok(())
    }

    /// Assigns the slots to the target, unless the attempt was aborted or the source has a newer primary.
    pub(crate) fn apply_cutover(
        &mut self,
        id: u64,
        cutover: Cutover,
        unix_ms: i64,
    ) -> Result<(), TopologyError> {
        let migration = self.active_migration_mut(id)?;
        if migration.attempt != cutover.attempt {
            return Err("ERR The cutover attempt was aborted".to_owned());
        }
        let (source, target, slots) = (migration.source.0, migration.target.0, migration.slots.clone());
        let is_current_primary =
            self.shards.get(&source).is_some_and(|s| s.primary == cutover.member && s.term <= cutover.term);
        if !is_current_primary {
            return Err("ERR The primary of the source shard has changed".to_owned());
        }
        for slot in slots.iter().flat_map(|(first, last)| *first..=*last) {
            self.slot_owners[usize::from(slot)] = target;
            self.set_migrated(slot, source, true);
            self.set_migrated(slot, target, false);
        }
        let migration = self.active_migration_mut(id)?;
        (migration.state, migration.end_ms) = (MigrationState::Succeeded, unix_ms);
        Ok(())
    }

    /// Invalidates all cutover attempts before `attempt`.
    pub(crate) fn start_cutover_attempt(&mut self, id: u64, attempt: u64) -> Result<(), TopologyError> {
        let migration = self.active_migration_mut(id)?;
        migration.attempt = migration.attempt.max(attempt);
        Ok(())
    }

    /// Cancels the listed migrations that are still in progress.
    pub(crate) fn cancel_migrations(&mut self, ids: &[u64], unix_ms: i64) {
        for migration in self.migrations.iter_mut().filter(|t| t.state == MigrationState::InProgress) {
            if ids.contains(&migration.id) {
                (migration.state, migration.end_ms) = (MigrationState::Cancelled, unix_ms);
            }
        }
    }

    /// Fails migrations whose source lost a slot or whose target shard is gone, and removes the oldest
    /// finished migrations beyond [`MAX_FINISHED_MIGRATIONS`].
    pub(crate) fn reconcile_migrations(&mut self) {
        let (owners, shards) = (&self.slot_owners, &self.shards);
        for migration in self.migrations.iter_mut().filter(|t| t.state == MigrationState::InProgress) {
            let is_valid = shards.contains_key(&migration.target.0)
                && migration.iter_slots().all(|slot| owners[usize::from(slot)] == migration.source.0);
            if !is_valid {
                migration.state = MigrationState::Failed;
            }
        }
        let finished = self.migrations.iter().filter(|t| t.state != MigrationState::InProgress).count();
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
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![(0, 100)]));
        topology
            .apply(2, &TopologyChange::AddNode(JoiningNode::example("b", 2, vec![(101, 200)])))
            .expect("valid change");
        topology
    }

    fn migration(id: u64, slots: Vec<(u16, u16)>) -> SlotMigration {
        let (source, target) = ((10, "a".to_owned()), (20, "b".to_owned()));
        SlotMigration {
            id,
            source,
            target,
            slots,
            attempt: 0,
            state: MigrationState::InProgress,
            start_ms: 5,
            end_ms: 5,
        }
    }

    #[test]
    fn cutover_succeeds_once_and_only_for_current_primary_and_attempt() {
        let mut topology = two_shards();
        let start = |slots| TopologyChange::StartMigrations(vec![migration(7, slots)]);
        assert!(topology.apply(3, &start(vec![(90, 101)])).is_err(), "the source does not own slot 101");
        assert!(topology.apply(3, &start(vec![(5, 6), (9, 9)])).is_ok());
        assert!(
            topology.apply(4, &TopologyChange::StartMigrations(vec![migration(8, vec![(6, 6)])])).is_err(),
            "slot 6 is already migrating"
        );
        let by_key = TopologyChange::SetSlot(6, "a".to_owned(), SlotState::Migrating("b".to_owned()));
        assert!(topology.apply(5, &by_key).is_err(), "key-by-key migration must be rejected too");
        assert!(topology.apply(5, &TopologyChange::SetPrimary(10, 100, 4)).is_ok());
        let cutover =
            |attempt, member, term| TopologyChange::Cutover(7, Cutover { attempt, member, term }, 9);
        assert!(topology.apply(6, &cutover(0, 100, 3)).is_err(), "the term is stale");
        assert!(topology.apply(7, &TopologyChange::NewCutoverAttempt(7, 1)).is_ok());
        assert!(topology.apply(8, &cutover(0, 100, 4)).is_err(), "the attempt was aborted");
        assert_eq!(topology.slot_ranges(20), [(101, 200)]);
        assert!(topology.apply(9, &cutover(1, 100, 4)).is_ok());
        assert_eq!(topology.slot_ranges(20), [(5, 6), (9, 9), (101, 200)]);
        assert!(topology.apply(10, &cutover(1, 100, 4)).is_err(), "the migration has finished");
        assert_eq!(
            (topology.migrations[0].state, topology.migrations[0].end_ms),
            (MigrationState::Succeeded, 9)
        );
    }

    #[test]
    fn slot_is_trimmable_only_if_another_shard_has_its_keys() {
        let (mut topology, name) = (two_shards(), |name: &str| name.to_owned());
        let mut version = 2;
        let mut apply = |topology: &mut Topology, change: TopologyChange| {
            version += 1;
            topology.apply(version, &change).expect("valid change");
            assert_eq!(Topology::decode(&topology.encode()).as_ref(), Some(&*topology));
        };
        // The slot is unassigned and then assigned to another shard, without moving its keys.
        apply(&mut topology, TopologyChange::DelSlots(10, vec![(5, 5)]));
        apply(&mut topology, TopologyChange::AddSlots(20, vec![(5, 5)]));
        assert!(!topology.can_trim_slot(5, 10));
        apply(&mut topology, TopologyChange::SetSlot(6, name("a"), SlotState::Owner(name("b"))));
        assert!(topology.can_trim_slot(6, 10) && !topology.can_trim_slot(6, 20));
        apply(&mut topology, TopologyChange::StartMigrations(vec![migration(7, vec![(7, 8)])]));
        assert!(
            !topology.can_trim_slot(7, 10) && !topology.can_trim_slot(7, 20),
            "the target may have keys of its own"
        );
        apply(&mut topology, TopologyChange::BeginImport(7));
        assert!(!topology.can_trim_slot(7, 10) && topology.can_trim_slot(7, 20));
        apply(&mut topology, TopologyChange::SetPrimary(10, 100, 4));
        apply(&mut topology, TopologyChange::Cutover(7, Cutover { attempt: 0, member: 100, term: 4 }, 9));
        assert!(topology.can_trim_slot(7, 10) && !topology.can_trim_slot(7, 20));
        apply(&mut topology, TopologyChange::StartMigrations(vec![migration(8, vec![(9, 9)])]));
        apply(&mut topology, TopologyChange::BeginImport(8));
        apply(&mut topology, TopologyChange::CancelMigrations(vec![8], 1));
        assert!(topology.can_trim_slot(9, 20));
        // A key-by-key import that was aborted may have moved the only copy of some keys.
        apply(&mut topology, TopologyChange::SetSlot(9, name("b"), SlotState::Importing(name("a"))));
        apply(&mut topology, TopologyChange::SetSlot(9, name("b"), SlotState::Stable));
        assert!(!topology.can_trim_slot(9, 20));
    }

    #[test]
    fn migration_fails_when_source_loses_a_slot() {
        let mut topology = two_shards();
        assert!(
            topology.apply(3, &TopologyChange::StartMigrations(vec![migration(7, vec![(5, 6)])])).is_ok()
        );
        assert!(topology.apply(4, &TopologyChange::DelSlots(10, vec![(6, 6)])).is_ok());
        assert_eq!(
            (topology.migrations[0].state, topology.active_migrations().count()),
            (MigrationState::Failed, 0)
        );
        for id in 10..40 {
            assert!(
                topology
                    .apply(id, &TopologyChange::StartMigrations(vec![migration(id, vec![(1, 1)])]))
                    .is_ok()
            );
            assert!(topology.apply(id, &TopologyChange::CancelMigrations(vec![id], 1)).is_ok());
        }
        assert_eq!((topology.migrations.len(), topology.migrations[0].id), (MAX_FINISHED_MIGRATIONS, 24));
        assert_eq!(Topology::decode(&topology.encode()), Some(topology));
    }

    #[test]
    fn migration_target_cannot_become_a_replica() {
        let mut topology = two_shards();
        assert!(topology.apply(3, &TopologyChange::DelSlots(20, vec![(101, 200)])).is_ok());
        assert!(topology.is_idle(20));
        assert!(
            topology.apply(4, &TopologyChange::StartMigrations(vec![migration(7, vec![(5, 6)])])).is_ok()
        );
        assert!(!topology.is_idle(20));
        let follow = TopologyChange::AddReplica("b".to_owned(), "a".to_owned(), 9);
        assert!(topology.apply(5, &follow).is_err());
        assert!(topology.apply(6, &TopologyChange::CancelMigrations(vec![7], 1)).is_ok());
        assert!(topology.apply(7, &follow).is_ok());
    }
}
