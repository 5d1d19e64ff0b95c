//! Index definitions in a sharded cluster. The topology holds the authoritative definitions, and each node
//! updates its search catalog to match. A command that changes the definitions takes these steps:
//!
//! 1. The command's ordinary handler runs on a copy of the definitions that it names. This run produces the
//!    reply and the change.
//! 2. The shards do any work that must precede the change, such as deleting documents.
//! 3. The node proposes the change. If a concurrent change was committed first, the handler runs again.
//! 4. The node waits until the other nodes have the change, so that the client can send its next command to
//!    any node.
//!
//! If all shards have flushed the index that a command creates, steps 3 and 4 first drop that index. If the
//! command seems to fail or to change nothing, the node brings its topology up to date, and starts again.

use super::coordinator::{ClusterCall, Completion, Continuation, FinishedCall};
use super::shard::step_job;
use super::word_lists;
use crate::cluster::route_error::{DISABLED, topology_error};
use crate::cluster::state::ClusterState;
use crate::cluster::state::proposals::Purpose;
use crate::cluster::{Cluster, ClusterCtx};
use aikv_cluster::byte_string::ByteString;
use aikv_cluster::fan_out::Audience;
use aikv_cluster::topology::definitions::{DefinitionChange, DefinitionMap, Definitions};
use aikv_cluster::topology::{TopologyChange, TopologyError};
use aikv_config::Config;
use aikv_db::budget::{Budget, request_limits};
use aikv_db::client_id::ClientId;
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::table::Handler;
use aikv_db::command::task::Progress;
use aikv_db::command::{CmdError, Ctx};
use aikv_db::keyspace::Keyspace;
use aikv_db::resp::Reply;
use aikv_db::search::saved::{AliasUse, SavedCatalog};
use aikv_db::search::{Catalog, CatalogEntry};
use aikv_sys::log;

/// Number of times that a change may conflict with a concurrent change before its client gets `TRYAGAIN`.
pub(in crate::cluster) const MAX_CONFLICTS: u32 = 100;

const INVALID_ENTRY: &str = "The topology has an index definition that this release cannot read";
const TEMPORARY: CmdError = CmdError::new("ERR TEMPORARY indexes are not supported in a sharded cluster");
/// Each node scans its keys when it learns of an index, and slots bring their keys along.
const SKIP_INITIAL_SCAN: CmdError = CmdError::new(
    "ERR SKIPINITIALSCAN is not supported in a sharded cluster, where an index also covers the existing keys",
);

/// The effect that a command would have.
struct Draft {
    reply: Vec<u8>,
    /// `None` if the command changes nothing.
    change: Option<DefinitionChange>,
}

pub(crate) struct ProposedChange {
    pub call: ClusterCall,
    step: Step,
    /// Includes a barrier. Above 0, the topology has all changes from before the command.
    conflicts: u32,
}

impl ProposedChange {
    pub(crate) fn client_id(&self) -> ClientId {
        self.call.client_id
    }

    pub(crate) fn is_barrier(&self) -> bool {
        matches!(self.step, Step::Barrier)
    }
}

/// The part of a command that a proposal carries out.
enum Step {
    /// The change of the command itself, with its reply.
    Command(Vec<u8>),
    DropFlushed,
    /// A no-op. A node that lags may lack a word or an index, or still have a deleted one.
    Barrier,
}

/// The definitions that this node's catalog currently has.
#[derive(Default)]
pub(crate) enum DefinitionState {
    #[default]
    Unknown,
    /// The catalog has exactly these definitions, so it can resolve aliases and follow single entries.
    Exact(Definitions),
    /// These definitions have an entry that this node rejects, or a contested alias. The outcome then depends
    /// on all entries, so every step uses all of them. The next command leaves each alias to one index.
    Inexact(Definitions),
}

impl Cluster {
    /// Starts a command that changes definitions. Returns that command if it has finished.
    pub(super) fn start_definition_change(
        &mut self,
        ctx: &ClusterCtx<'_>,
        call: ClusterCall,
        conflicts: u32,
    ) -> Option<FinishedCall> {
        let node = self.expect_node();
        let continuation = if node.may_be_flushed(ctx, &call) {
            Continuation::DropFlushed { conflicts }
        } else if node.needs_preparation(ctx, &call) {
            Continuation::Define
        } else {
            return node.resume_definition_change(ctx, call, conflicts);
        };
        self.start_gather(ctx, call, continuation);
        None
    }

    /// Continues the command that has proposed a change. Returns that command if it has finished.
    pub(crate) fn on_definition_result(
        &mut self,
        ctx: &ClusterCtx<'_>,
        ProposedChange { call, step, conflicts }: ProposedChange,
        result: &Result<(), TopologyError>,
    ) -> Option<FinishedCall> {
        let node = self.expect_node();
        let may_retry = *result == Err(TopologyError::DefinitionsChanged) && conflicts < MAX_CONFLICTS;
        let continuation = match (result, step) {
            (Ok(()), Step::Command(reply)) => Continuation::Reply(Audience::Nodes, reply),
            (Ok(()), Step::DropFlushed) => Continuation::Create,
            (Ok(()), Step::Barrier) => return self.start_definition_change(ctx, call, conflicts + 1),
            (Err(_), Step::Command(_)) if may_retry => {
                return node.resume_definition_change(ctx, call, conflicts + 1);
            }
            (Err(_), Step::DropFlushed) if may_retry => {
                Continuation::DropFlushed { conflicts: conflicts + 1 }
            }
            (Err(error), _) => {
                return Some(FinishedCall {
                    call,
                    completion: Completion::Error(topology_error(error.clone())),
                });
            }
        };
        self.start_gather(ctx, call, continuation);
        None
    }
}

impl ClusterState {
    /// Returns true if the command creates an index that exists, and that all shards may have flushed.
    fn may_be_flushed(&self, ctx: &ClusterCtx<'_>, call: &ClusterCall) -> bool {
        let has_keys = self.is_primary() && self.shard_id().is_some_and(|id| self.topology().has_slots(id));
        created_index(call, ctx.search).is_some_and(|entry| entry.is_flushed() || !has_keys)
    }

    /// Returns true if the command would make a change that some work of the shards must precede.
    fn needs_preparation(&self, ctx: &ClusterCtx<'_>, call: &ClusterCall) -> bool {
        let ClusterScope::Definitions { prepare } = call.command.spec.cluster_scope else { return false };
        prepare(&call.args.as_args()).is_some() && self.would_change_definitions(ctx, call)
    }

    pub(crate) fn would_change_definitions(&self, ctx: &ClusterCtx<'_>, call: &ClusterCall) -> bool {
        self.draft_change(ctx, call, &self.topology().definitions).is_ok_and(|it| it.change.is_some())
    }

    /// Proposes to drop the index that the command creates. Returns the call if the command would then fail.
    pub(super) fn drop_flushed_index(
        &mut self,
        ctx: &ClusterCtx<'_>,
        call: ClusterCall,
        conflicts: u32,
    ) -> Option<FinishedCall> {
        let definitions = &self.topology().definitions;
        let name = SavedCatalog::index_entry_name(call.args.as_args().get(1));
        let draft = self.draft_change(ctx, &call, &definitions.without(&name));
        let removal = definitions.replacement(&definitions.select([name]), DefinitionMap::new());
        match draft.and_then(|_| removal.map_err(topology_error)) {
            Ok(change) => {
                self.propose_definitions(ProposedChange { call, step: Step::DropFlushed, conflicts }, change);
                None
            }
            Err(error) => Some(FinishedCall { call, completion: Completion::Error(error) }),
        }
    }

    /// Runs the command on this node's definitions, and proposes the resulting change. Returns the call if
    /// there is nothing to propose.
    pub(super) fn resume_definition_change(
        &mut self,
        ctx: &ClusterCtx<'_>,
        call: ClusterCall,
        conflicts: u32,
    ) -> Option<FinishedCall> {
        let completion = match self.draft_change(ctx, &call, &self.topology().definitions) {
            Err(_) | Ok(Draft { change: None, .. }) if conflicts == 0 => {
                let barrier = ProposedChange { call, step: Step::Barrier, conflicts };
                self.propose_for(Purpose::Definition(Box::new(barrier)), TopologyChange::Noop);
                return None;
            }
            Err(error) => Completion::Error(error),
            Ok(Draft { reply, change: None }) => Completion::Reply(reply),
            Ok(Draft { reply, change: Some(change) }) => {
                self.propose_definitions(
                    ProposedChange { call, step: Step::Command(reply), conflicts },
                    change,
                );
                return None;
            }
        };
        Some(FinishedCall { call, completion })
    }

    /// Returns the names of the entries that a command can read or change.
    fn entry_names(&self, ctx: &ClusterCtx<'_>, call: &ClusterCall) -> Vec<Vec<u8>> {
        let current = &self.topology().definitions;
        if !matches!(&self.definitions, DefinitionState::Exact(applied) if applied == current) {
            return current.entries().iter().map(|(name, _)| name.to_vec()).collect();
        }
        let args = call.args.as_args();
        let names = [1, 2].into_iter().filter_map(|position| args.try_get(position));
        names.flat_map(|name| SavedCatalog::entry_names_for(name, ctx.search)).collect()
    }

    /// Runs the handler of a command on a copy of the `definitions` that it names, in an empty keyspace.
    fn draft_change(
        &self,
        ctx: &ClusterCtx<'_>,
        call: &ClusterCall,
        definitions: &Definitions,
    ) -> Result<Draft, CmdError> {
        let Handler::Data(handler) = call.command.handler else { return Err(DISABLED) };
        let (mut keyspace, mut catalog) =
            (ctx.keyspace.new_temp(ctx.config, ctx.time.now.wall_ms), Catalog::default());
        let before = definitions.select(self.entry_names(ctx, call));
        let (args, mut reply, mut run) = (call.args.as_args(), Reply::new(call.proto), None);
        let words = args.iter().collect();
        let named = word_lists::select_named(&before, &words);
        impose_all(entries_of(&named), &mut catalog, &mut keyspace, ctx.config)
            .map_err(|error| CmdError::text(format!("ERR {error}")))?;
        let name = call.command.spec.name;
        let budget = Budget::new(request_limits(ctx.config));
        let mut command_ctx =
            Ctx::new(&mut keyspace, &mut catalog, 0, args, &mut reply, ctx.config, &budget, name);
        while step_job(handler, &mut run, &mut command_ctx, ctx.time.now.mono())? == Progress::Pending {}
        if catalog.iter().any(|entry| entry.schema().idle_timeout_s.is_some()) {
            return Err(TEMPORARY);
        }
        let mut after = encode_catalog(&catalog);
        word_lists::restore_others(&before, &words, &mut after);
        // An import must go on. Its source, too, would cover the older keys after a restart.
        let skips_scan = created_index(call, &catalog).is_some_and(CatalogEntry::skips_initial_scan);
        if skips_scan && after != before && !ctx.config.import_mode {
            return Err(SKIP_INITIAL_SCAN);
        }
        let change = (after != before).then(|| definitions.replacement(&before, after));
        let mut change = change.transpose().map_err(topology_error)?;
        if let Some(change) = &mut change {
            change.shorten(&before, word_lists::splices);
        }
        Ok(Draft { reply: reply.take(), change })
    }

    fn propose_definitions(&mut self, proposed: ProposedChange, change: DefinitionChange) {
        self.propose_for(Purpose::Definition(Box::new(proposed)), TopologyChange::Define(change));
    }

    /// Updates the catalog if the definitions in the topology have changed.
    pub(crate) fn follow_definitions(&mut self, ctx: &mut ClusterCtx<'_>) {
        let wanted = self.topology().definitions.clone();
        match &mut self.definitions {
            DefinitionState::Exact(applied) if impose_changes(applied, &wanted, ctx) => *applied = wanted,
            DefinitionState::Inexact(applied) if *applied == wanted => *applied = wanted,
            _ => self.impose_definitions(ctx),
        }
    }

    /// Makes the catalog match the topology. This overrides any definitions that were loaded from a file.
    pub(crate) fn impose_definitions(&mut self, ctx: &mut ClusterCtx<'_>) {
        if ctx.config.is_ha_mode() {
            return;
        }
        let wanted = self.topology().definitions.clone();
        let result = impose_all(wanted.entries().iter(), ctx.search, ctx.keyspace, ctx.config);
        self.definitions = match result {
            Ok(AliasUse::Unique) => DefinitionState::Exact(wanted),
            Ok(AliasUse::Contested) | Err(_) => DefinitionState::Inexact(wanted),
        };
        if let Err(error) = result {
            // The node can safely keep running. A query fails if any shard lacks the index, so clients never
            // get an incomplete result.
            log::error!("{error}. Queries fail on this node; check that all nodes run the same release");
        }
    }
}

/// Returns the index that has the name of the one that the command creates.
fn created_index<'a>(call: &ClusterCall, catalog: &'a Catalog) -> Option<&'a CatalogEntry> {
    let ClusterScope::NewIndex { .. } = call.command.spec.cluster_scope else { return None };
    catalog.get(catalog.find_name(0, call.args.as_args().get(1))?)
}

fn impose_all<'a>(
    entries: impl Iterator<Item = (&'a [u8], &'a ByteString)>,
    catalog: &mut Catalog,
    keyspace: &mut Keyspace,
    config: &Config,
) -> Result<AliasUse, String> {
    let wanted = decode_catalog(entries).ok_or(INVALID_ENTRY)?;
    wanted.impose_on(catalog, keyspace, config).map_err(|error| error.to_string())
}

/// Updates only the entries that differ from `applied`. Returns true if the catalog then has exactly the
/// `wanted` definitions.
fn impose_changes(applied: &Definitions, wanted: &Definitions, ctx: &mut ClusterCtx<'_>) -> bool {
    let names =
        Vec::from_iter(wanted.entries().changes_since(applied.entries()).map(|(name, _)| name.to_vec()));
    if names.is_empty() {
        return true;
    }
    let (mut old, mut new) = (applied.select(names.clone()), wanted.select(names));
    word_lists::remove_common(&mut old, &mut new);
    let [Some(old), Some(new)] = [old, new].map(|entries| decode_catalog(entries_of(&entries))) else {
        return false;
    };
    new.impose_entries_on(&old, ctx.search, ctx.keyspace, ctx.config)
}

fn entries_of(map: &DefinitionMap) -> impl Iterator<Item = (&[u8], &ByteString)> {
    map.iter().map(|(name, contents)| (&name.0[..], contents))
}

fn encode_catalog(catalog: &Catalog) -> DefinitionMap {
    let entries = SavedCatalog::entries_of(catalog);
    entries.map(|(name, contents)| (ByteString(name), ByteString(contents))).collect()
}

fn decode_catalog<'a>(entries: impl Iterator<Item = (&'a [u8], &'a ByteString)>) -> Option<SavedCatalog> {
    SavedCatalog::from_entries(entries.map(|(name, contents)| (name, &contents.0[..])))
}
