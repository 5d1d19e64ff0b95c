//! Index definitions in a sharded cluster. The topology holds the authoritative definitions, and each node
//! updates its search catalog to match. A command that changes the definitions takes these steps:
//!
//! 1. The command's ordinary handler runs on a copy of the definitions. This run produces the reply and the
//!    change.
//! 2. The shards do any work that must precede the change, such as deleting documents.
//! 3. The node proposes the change. If a concurrent change was committed first, the handler runs again.
//! 4. The node waits until the other nodes have the change, so that the client can send its next command to
//!    any node.

use super::coordinator::{ClusterCall, Completion, Continuation};
use super::shard::step_job;
use crate::server::Server;
use crate::server::commands::cluster::{DISABLED, topology_error};
use aikv_cluster::byte_string::ByteString;
use aikv_cluster::ids::ProposalId;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::definitions::{DefinitionChange, DefinitionMap};
use aikv_cluster::topology::{Topology, TopologyChange, TopologyError};
use aikv_db::budget::{Budget, request_limits};
use aikv_db::command::table::Handler;
use aikv_db::command::task::Progress;
use aikv_db::command::{CmdError, Ctx};
use aikv_db::resp::Reply;
use aikv_db::search::Catalog;
use aikv_db::search::saved::SavedCatalog;
use aikv_sys::log;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of times that a change may conflict with a concurrent change before its client gets `TRYAGAIN`.
const MAX_CONFLICTS: u32 = 100;

const INVALID_ENTRY: &str = "The topology has an index definition that this release cannot read";
const TEMPORARY: CmdError = CmdError::new("ERR TEMPORARY indexes are not supported in a sharded cluster");

/// The effect that a command would have.
struct Draft {
    reply: Vec<u8>,
    /// `None` if the command changes nothing.
    change: Option<DefinitionChange>,
}

struct ProposedChange {
    call: ClusterCall,
    reply: Vec<u8>,
    conflicts: u32,
}

/// The definition changes that this node has started, and the definitions that its catalog currently has.
#[derive(Default)]
pub(crate) struct DefinitionState {
    proposed: BTreeMap<ProposalId, ProposedChange>,
    /// The topology from which the catalog was last updated.
    applied: Option<Arc<Topology>>,
}

impl Server {
    /// Starts a command that changes definitions. Returns the reply if it is known at once, or `None` if the
    /// client must wait.
    pub(super) fn start_definition_change(&mut self, call: ClusterCall) -> Option<Completion> {
        match self.draft_change(&call) {
            Err(error) => return Some(Completion::Error(error)),
            Ok(Draft { reply, change: None }) => return Some(Completion::Reply(reply)),
            Ok(_) if call.command.spec.cluster_scope.shard_handler(&call.args.as_args()).is_some() => {
                self.start_gather(call, Continuation::Define)
            }
            Ok(Draft { reply, change: Some(change) }) => {
                self.propose_definitions(ProposedChange { call, reply, conflicts: 0 }, change)
            }
        }
        None
    }

    /// Runs the command of a blocked client again on the newest definitions, and proposes the resulting
    /// change.
    pub(super) fn resume_definition_change(&mut self, call: ClusterCall, conflicts: u32) {
        match self.draft_change(&call) {
            Err(error) => self.complete_call(&call, Completion::Error(error)),
            Ok(Draft { reply, change: None }) => self.complete_call(&call, Completion::Reply(reply)),
            Ok(Draft { reply, change: Some(change) }) => {
                self.propose_definitions(ProposedChange { call, reply, conflicts }, change)
            }
        }
    }

    /// Runs the handler of a command on a copy of the definitions, in an empty keyspace.
    fn draft_change(&mut self, call: &ClusterCall) -> Result<Draft, CmdError> {
        let (Some(cluster), Handler::Data(handler)) = (&self.cluster, call.command.handler) else {
            return Err(DISABLED);
        };
        let definitions = &cluster.topology().definitions;
        let (mut keyspace, mut catalog) = (self.new_temp_keyspace(), Catalog::default());
        let before = decode_catalog(definitions.entries()).ok_or_else(|| INVALID_ENTRY.to_owned());
        before
            .and_then(|before| {
                before.install(&mut catalog, &mut keyspace, &self.config).map_err(|error| error.to_string())
            })
            .map_err(|error| CmdError::text(format!("ERR {error}")))?;
        let (args, mut reply, mut run) = (call.args.as_args(), Reply::new(call.proto), None);
        let name = call.command.spec.name;
        let budget = Budget::new(request_limits(&self.config));
        let mut ctx = Ctx::new(&mut keyspace, &mut catalog, 0, args, &mut reply, &self.config, &budget, name);
        while step_job(handler, &mut run, &mut ctx, self.time.now.mono())? == Progress::Pending {}
        if catalog.iter().any(|entry| entry.schema().idle_timeout_s.is_some()) {
            return Err(TEMPORARY);
        }
        let after = encode_catalog(&SavedCatalog::definitions_of(&catalog));
        let change = (after != *definitions.entries())
            .then(|| definitions.change_to(after))
            .transpose()
            .map_err(topology_error)?;
        Ok(Draft { reply: reply.take(), change })
    }

    fn propose_definitions(&mut self, proposed: ProposedChange, change: DefinitionChange) {
        self.with_cluster(|cluster| {
            let proposal_id = cluster.proposals.add(proposed.call.client_id);
            cluster.definitions.proposed.insert(proposal_id, proposed);
            let change = TopologyChange::Define(change);
            cluster.send(ClusterRequest::Propose { proposal_id: Some(proposal_id), change });
        });
    }

    /// If this proposal is a change to the definitions, continues the command that waits for it.
    pub(in crate::server::cluster) fn on_definition_result(
        &mut self,
        proposal_id: ProposalId,
        result: &Result<(), TopologyError>,
    ) {
        let Some(cluster) = &mut self.cluster else { return };
        let Some(ProposedChange { call, reply, conflicts }) =
            cluster.definitions.proposed.remove(&proposal_id)
        else {
            return;
        };
        cluster.proposals.take(proposal_id);
        match result {
            Ok(()) => self.start_gather(call, Continuation::Reply(reply)),
            Err(TopologyError::DefinitionsChanged) if conflicts < MAX_CONFLICTS => {
                self.resume_definition_change(call, conflicts + 1)
            }
            Err(error) => self.complete_call(&call, Completion::Error(topology_error(error.clone()))),
        }
    }

    /// Updates the catalog if the definitions in the topology have changed.
    pub(in crate::server::cluster) fn follow_definitions(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let is_current = |applied: &Arc<Topology>| applied.definitions == cluster.topology().definitions;
        if !cluster.definitions.applied.as_ref().is_some_and(is_current) {
            self.impose_definitions();
        }
    }

    /// Makes the catalog match the topology. This overrides any definitions that were loaded from a file.
    pub(crate) fn impose_definitions(&mut self) {
        let is_sharded = self.is_sharded();
        let Some(cluster) = self.cluster.as_mut().filter(|_| is_sharded) else { return };
        let topology = Arc::clone(cluster.topology());
        let wanted = decode_catalog(topology.definitions.entries());
        cluster.definitions.applied = Some(topology);
        let result = wanted.ok_or_else(|| INVALID_ENTRY.to_owned()).and_then(|wanted| {
            wanted
                .impose_on(&mut self.search, &mut self.keyspace, &self.config)
                .map_err(|error| error.to_string())
        });
        if let Err(error) = result {
            // The node can safely keep running. A query fails if any shard lacks the index, so clients never
            // get an incomplete result.
            log::error!("{error}. Queries fail on this node; check that all nodes run the same release");
        }
    }
}

fn encode_catalog(catalog: &SavedCatalog) -> DefinitionMap {
    catalog.to_entries().map(|(name, contents)| (ByteString(name), ByteString(contents))).collect()
}

fn decode_catalog(entries: &DefinitionMap) -> Option<SavedCatalog> {
    SavedCatalog::from_entries(entries.iter().map(|(name, contents)| (&*name.0, &*contents.0)))
}
