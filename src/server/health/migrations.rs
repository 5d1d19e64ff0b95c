//! The warnings about slot migrations that do not end. Backups and rebalancing fail until they do.

use crate::cluster::slot_migration::state::ExportPosition;
use crate::cluster::state::ClusterState;
use aikv_cluster::topology::Topology;
use aikv_metrics::health::{Warning, WarningKind};
use aikv_sys::clock::MonoMs;
use std::collections::BTreeMap;

const STUCK_MS: u64 = 60_000;

struct ExportProgress {
    position: ExportPosition,
    reached: MonoMs,
}

/// The times at which this node first saw the current state of each migration.
#[derive(Default)]
pub(super) struct MigrationWatch {
    open_since: BTreeMap<u16, MonoMs>,
    export: Option<ExportProgress>,
}

impl MigrationWatch {
    pub(super) fn check(&mut self, node: &ClusterState, now: MonoMs) -> impl Iterator<Item = Warning> {
        let open_slot = self.check_open_slots(node.topology(), now);
        open_slot
            .into_iter()
            .chain(self.check_export(node.migrations().and_then(|running| running.export_position()), now))
    }

    fn check_open_slots(&mut self, topology: &Topology, now: MonoMs) -> Option<Warning> {
        let before = std::mem::take(&mut self.open_since);
        let importing = topology.shards.values().flat_map(|shard| shard.importing.keys());
        for slot in topology.migrating.keys().chain(importing) {
            self.open_since.insert(*slot, before.get(slot).copied().unwrap_or(now));
        }
        let mut stuck = self.open_since.iter().filter(|(_, since)| now.ms_since(**since) >= STUCK_MS);
        let (first, _) = stuck.next()?;
        let subject = match stuck.count() {
            0 => format!("slot {first} has"),
            others => format!("slot {first} and {others} more have"),
        };
        Some(WarningKind::OpenSlot.warn(format!(
            "{subject} been open for over a minute, so backups and rebalancing fail; unless a reshard is \
             still running, run redis-cli --cluster fix"
        )))
    }

    fn check_export(&mut self, position: Option<ExportPosition>, now: MonoMs) -> Option<Warning> {
        self.export.take_if(|progress| Some(progress.position) != position);
        let position = position?;
        let progress = self.export.get_or_insert(ExportProgress { position, reached: now });
        (now.ms_since(progress.reached) >= STUCK_MS).then(|| {
            WarningKind::MigrationStalled.warn(format!(
                "slot migration {:040x} has made no progress for over a minute; check its target and the \
                 path to its cluster-port, or run CLUSTER CANCELSLOTMIGRATIONS on this node",
                position.id
            ))
        })
    }
}
