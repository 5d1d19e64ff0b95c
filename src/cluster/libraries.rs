//! The function libraries of a sharded cluster. The topology decides which libraries exist. Each primary
//! writes the difference to its shard's log, so replicas, snapshots and backups get them like any other data.

use super::fan_out::coordinator::{ClusterCall, Continuation};
use super::state::ClusterState;
use super::state::proposals::Purpose;
use super::{Cluster, ClusterCtx};
use crate::scripting::functions::Functions;
use aikv_cluster::byte_string::ByteString;
use aikv_cluster::fan_out::Audience;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::libraries::{Libraries, LibraryChange, SharedLibrary};
use aikv_config::ClusterVersion;

/// The steps from this node's libraries to those of the topology.
pub(crate) struct LibraryUpdate<'a> {
    /// The names of the libraries to delete.
    pub deleted: Vec<Vec<u8>>,
    /// The code of the libraries to add or replace.
    pub sources: Vec<&'a [u8]>,
}

/// Returns the libraries in the form that the topology stores.
pub(crate) fn to_shared(functions: &Functions) -> Libraries {
    let entries = functions.libraries().map(|(name, library)| {
        let names = library.functions.iter().map(|function| ByteString(function.name.to_ascii_lowercase()));
        (name.into(), SharedLibrary { code: library.code[..].into(), functions: names.collect() })
    });
    entries.collect()
}

impl ClusterState {
    pub(crate) fn shares_libraries(&self) -> bool {
        self.topology().mode.is_sharded() && self.topology().cluster_version() >= ClusterVersion::V7
    }

    /// Returns `None` if this node has the right libraries.
    pub(crate) fn library_update(&self, functions: &Functions) -> Option<LibraryUpdate<'_>> {
        let shard_id = self.shard_id().filter(|_| self.shares_libraries())?;
        let (mut wanted, mut deleted) = (self.topology().libraries_of(shard_id), Vec::new());
        let mut sources = Vec::new();
        for (name, library) in functions.libraries() {
            match wanted.remove(name) {
                Some(code) => sources.extend((*code != *library.code).then_some(code)),
                None => deleted.push(name.to_vec()),
            }
        }
        sources.extend(wanted.into_values());
        (!deleted.is_empty() || !sources.is_empty()).then_some(LibraryUpdate { deleted, sources })
    }

    /// Returns true if a client could still call an outdated function here. A replica that is catching up
    /// does not count, because every change of the definitions would then wait for it.
    pub(super) fn has_outdated_libraries(&self, functions: &Functions) -> bool {
        (self.is_primary() || self.has_caught_up()) && self.library_update(functions).is_some()
    }

    /// Proposes that the topology adopts this primary's libraries, unless it has done so. Returns false if
    /// the shard may follow the topology, which would delete any library that has not been adopted.
    pub(crate) fn await_adoption(&mut self, functions: &Functions) -> bool {
        let topology = self.topology();
        let Some((shard_id, shard)) = topology.shard_of(self.my_id()) else { return true };
        if shard.own_libraries.is_some() {
            return false;
        }
        let is_needed = self.shares_libraries() && !(functions.is_empty() && topology.libraries.is_empty());
        // A former primary may lack libraries, and a sealed topology rejects the change.
        let may_propose = topology.is_primary(self.my_id()) && topology.merging_into.is_none();
        if is_needed && may_propose && !self.proposals.purposes().any(|it| matches!(it, Purpose::Adoption)) {
            let mut offered = to_shared(functions);
            if !topology.has_slots(shard_id) {
                // Clients update only the shards that have slots, so the shared version is the newer one.
                offered = offered
                    .iter()
                    .filter(|(name, _)| topology.libraries.get(name).is_none())
                    .map(|(name, library)| (name.into(), library.clone()))
                    .collect();
            }
            let change = LibraryChange::Adopt(shard_id, offered);
            self.propose_for(Purpose::Adoption, TopologyChange::Libraries(change));
        }
        true
    }
}

impl Cluster {
    /// Delays the reply to a committed change until the nodes have the new libraries.
    pub(crate) fn confirm_libraries(&mut self, ctx: &ClusterCtx<'_>, call: ClusterCall, reply: Vec<u8>) {
        self.start_gather(ctx, call, Continuation::Reply(Audience::Nodes, reply));
    }
}
