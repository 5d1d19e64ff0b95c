//! Changes the users and options that the nodes of a sharded cluster share (`cluster-wide-settings`). The
//! topology holds them. A command takes these steps:
//!
//! 1. It waits for the earlier commands of this node, which would otherwise invalidate each other.
//! 2. The node computes the change from the committed settings, and proposes it. If a concurrent change was
//!    committed first, the node computes the change again.
//! 3. The node waits until the other nodes have put the change into effect.
//!
//! `server::settings::shards` puts the settings into effect.

use crate::cluster::fan_out::coordinator::{ClusterCall, Continuation};
use crate::cluster::fan_out::definitions::MAX_CONFLICTS;
use crate::cluster::route_error::topology_error;
use crate::cluster::state::ClusterState;
use crate::cluster::state::proposals::Purpose;
use crate::cluster::{Cluster, ClusterCtx};
use aikv_clients::acl::{UserChange, UserRecord};
use aikv_cluster::fan_out::Audience;
use aikv_cluster::ids::Revision;
use aikv_cluster::topology::settings::{SettingsChange, SharedSettings};
use aikv_cluster::topology::{Topology, TopologyChange, TopologyError};
use aikv_config::ClusterVersion;
use aikv_db::client_id::ClientId;
use aikv_db::command::CmdError;
use aikv_db::command::error::check_cluster_version;
use aikv_db::resp::{Args, Reply};
use aikv_sys::clock::MonoMs;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// How long a change of options waits for a silent node. Frameworks set options at their start, and give up
/// after two seconds. A change of users waits longer, because it may revoke an access.
const OPTIONS_SILENCE_TIMEOUT_MS: u64 = 750;

/// How long requests wait for a node that has just started to learn its cluster's users.
const USERS_WAIT_MS: u64 = 2_000;

/// How to change one node while the cluster has no quorum.
const EMERGENCY_STEPS: &str = "To change only this node, first run CONFIG SET cluster-wide-settings no \
    cluster-ignore-replicated-acl yes. Repeat a change of a user cluster-wide before you turn the second \
    option off, because that applies the cluster's users again";

fn no_quorum_error() -> CmdError {
    CmdError::text(format!(
        "CLUSTERDOWN This node reaches no majority of its cluster, so nothing was changed. {EMERGENCY_STEPS}"
    ))
}

fn timeout_error() -> CmdError {
    CmdError::text(format!(
        "ERR Timed out waiting for a majority of the cluster nodes; the change may still take effect. \
         {EMERGENCY_STEPS}"
    ))
}

/// Checks that every node of a cluster with this version can apply `change`.
///
/// # Errors
/// Fails for roles and newer commands before version 7, because an older node would disable their users.
pub(crate) fn check_version(change: &UserChange, version: ClusterVersion) -> Result<(), CmdError> {
    let Some(feature) = change.newer_feature() else { return Ok(()) };
    check_cluster_version(version, ClusterVersion::V7, &String::from_utf8_lossy(feature))
}

/// Computes the effect of a command from the committed settings, and changes nothing.
pub(crate) type Drafter = fn(&ClusterCtx<'_>, &SharedSettings, Args<'_>) -> Result<Draft, CmdError>;

/// The effect that a command would have. Even a command that changes nothing in the topology ends the local
/// changes of the entries that it names, on the node that received it.
#[derive(Default)]
pub(crate) struct Draft {
    pub users: UserChange,
    /// Identifies an ACL SETUSER, so that its repetition is recognized.
    pub command_digest: String,
    /// `None` unsets the option.
    pub options: BTreeMap<&'static str, Option<Vec<u8>>>,
    /// The options that only this node sets, after the commit: those of one node, and `requirepass`, by which
    /// it admits other nodes.
    pub own_options: Vec<(&'static str, Vec<u8>)>,
    /// The reply of ACL DELUSER or DELROLE. `None` stands for OK.
    pub deleted_count: Option<usize>,
}

impl Draft {
    fn to_change(&self, settings: &SharedSettings) -> SettingsChange {
        let mut change = settings.begin_change();
        for (name, record) in &self.users.records {
            match record {
                UserRecord::Rules(rules) => change.set_user(name, rules.clone(), self.command_digest.clone()),
                UserRecord::Deleted => change.delete_user(name),
                UserRecord::Unset => change.unset_user(name),
            }
        }
        for (name, value) in &self.options {
            change.set_option(name, value.clone());
        }
        change.sets_password = self.users.sets_password;
        change.loads_files = self.users.file_users.is_some();
        change
    }

    pub(crate) fn write_reply(&self, reply: &mut Reply) {
        match self.deleted_count {
            Some(count) => reply.len_int(count),
            None => reply.ok(),
        }
    }
}

struct QueuedCommand {
    call: ClusterCall,
    drafter: Drafter,
    conflicts: u32,
}

/// The proposal for the first command in the queue.
pub(crate) enum Attempt {
    /// A no-op, after which the topology is current.
    Barrier,
    Change(Box<Draft>),
}

/// The result of a command that has left the queue.
pub(crate) enum Decision {
    Committed(ClusterCall, Box<Draft>),
    Failed(ClientId, CmdError),
}

/// The commands of this node, and how far the node follows the settings in the topology.
#[derive(Default)]
pub(crate) struct SettingsState {
    queue: VecDeque<QueuedCommand>,
    /// The topology whose settings were last put into effect.
    applied: Option<Arc<Topology>>,
    /// The topology has all changes that were committed before this node started.
    is_caught_up: bool,
    /// Until this is set, the node keeps the settings with which it has started, because the replay of the
    /// metadata log passes through older ones.
    is_following: bool,
    /// When a request first found that this node does not know its users, in either cluster mode.
    users_awaited_since: Option<MonoMs>,
}

impl SettingsState {
    /// Returns the clients of the queued commands.
    pub(crate) fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.queue.iter().map(|command| command.call.client_id)
    }
}

impl ClusterState {
    pub(crate) fn on_topology_caught_up(&mut self) {
        self.settings.is_caught_up = true;
    }

    pub(crate) fn has_caught_up_with_settings(&self) -> bool {
        self.settings.is_caught_up
    }

    /// Returns true for [`USERS_WAIT_MS`] from the first call. An HA node outside the shard that holds the
    /// data has no users to wait for.
    pub(crate) fn should_wait_for_users(&mut self, now: MonoMs) -> bool {
        if self.settings.is_caught_up && !self.is_in_data_shard() {
            return false;
        }
        let since = *self.settings.users_awaited_since.get_or_insert(now);
        now < since.plus_ms(self.raft_status.timing().scale(USERS_WAIT_MS))
    }

    pub(crate) fn is_following_settings(&self) -> bool {
        self.settings.is_following
    }

    /// Returns the revision of the settings that are in effect, or `None` before this node has caught up.
    pub(in crate::cluster) fn settings_revision(&self) -> Option<Revision> {
        self.is_following_settings().then(|| self.topology().settings.revision())
    }

    /// Returns the previous topology if the settings of the current one must be put into effect now. For the
    /// first call, that is an empty topology.
    pub(crate) fn take_settings_update(&mut self) -> Option<Arc<Topology>> {
        let topology = Arc::clone(self.topology());
        let state = &mut self.settings;
        // A new node is a cluster of one, and has yet to catch up with the cluster that it will join.
        let is_new = topology.nodes.len() == 1 && topology.settings.is_initial() && state.queue.is_empty();
        state.is_following |= state.is_caught_up && !is_new;
        match &mut state.applied {
            None => {
                state.applied = Some(topology);
                Some(Arc::default())
            }
            Some(applied) if state.is_following && applied.settings != topology.settings => {
                Some(std::mem::replace(applied, topology))
            }
            Some(_) => None,
        }
    }

    /// Computes and checks the effect of a command. Returns `None` before this node has caught up.
    fn draft_settings(
        &self,
        ctx: &ClusterCtx<'_>,
        drafter: Drafter,
        call: &ClusterCall,
    ) -> Result<Option<Draft>, CmdError> {
        if !self.has_current_topology() {
            return Err(no_quorum_error());
        }
        if !self.is_following_settings() {
            return Ok(None);
        }
        let settings = &self.topology().settings;
        let draft = drafter(ctx, settings, call.args.as_args())?;
        check_version(&draft.users, self.topology().cluster_version())?;
        settings.check_size(&draft.to_change(settings)).map_err(topology_error)?;
        Ok(Some(draft))
    }

    /// Proposes the first command in the queue, if there is one. Returns that command if it fails instead.
    pub(crate) fn propose_next_settings(&mut self, ctx: &ClusterCtx<'_>) -> Option<Decision> {
        let command = self.settings.queue.front()?;
        match self.draft_settings(ctx, command.drafter, &command.call) {
            Ok(draft) => self.propose_settings(draft),
            Err(error) => return Some(Decision::Failed(self.dequeue_settings().client_id, error)),
        }
        None
    }

    fn propose_settings(&mut self, draft: Option<Draft>) {
        let (attempt, change) = match draft {
            Some(draft) => {
                let change = draft.to_change(&self.topology().settings);
                (Attempt::Change(Box::new(draft)), TopologyChange::Configure(change))
            }
            None => (Attempt::Barrier, TopologyChange::Noop),
        };
        self.propose_for(Purpose::Settings(attempt), change);
    }

    fn dequeue_settings(&mut self) -> ClusterCall {
        self.settings.queue.pop_front().expect("a command is being decided").call
    }

    /// Handles the result for the first command in the queue. Returns `None` if it needs another attempt.
    pub(crate) fn on_settings_result(
        &mut self,
        attempt: Attempt,
        result: &Result<(), TopologyError>,
    ) -> Option<Decision> {
        let command = self.settings.queue.front_mut().expect("the command is still queued");
        let error = match (result, attempt) {
            (Ok(()), Attempt::Barrier) => return None,
            (Ok(()), Attempt::Change(draft)) => {
                return Some(Decision::Committed(self.dequeue_settings(), draft));
            }
            (Err(TopologyError::SettingsChanged), _) if command.conflicts < MAX_CONFLICTS => {
                command.conflicts += 1;
                return None;
            }
            (Err(TopologyError::NoQuorum), _) => timeout_error(),
            (Err(error), _) => topology_error(error.clone()),
        };
        Some(Decision::Failed(self.dequeue_settings().client_id, error))
    }
}

impl Cluster {
    /// Queues a command whose client must then be blocked.
    ///
    /// # Errors
    /// Fails if the command is already known to fail.
    pub(crate) fn queue_settings_change(
        &mut self,
        ctx: &ClusterCtx<'_>,
        call: ClusterCall,
        drafter: Drafter,
    ) -> Result<(), CmdError> {
        if self.is_waiting_for_cluster() {
            return Err(no_quorum_error());
        }
        let node = self.expect_node();
        let draft = node.draft_settings(ctx, drafter, &call)?;
        if node.settings.queue.is_empty() {
            node.propose_settings(draft);
        }
        node.settings.queue.push_back(QueuedCommand { call, drafter, conflicts: 0 });
        Ok(())
    }

    /// Delays the reply to a committed command until the other nodes have put it into effect.
    pub(crate) fn confirm_settings(&mut self, ctx: &ClusterCtx<'_>, call: ClusterCall, draft: &Draft) {
        let mut reply = Reply::new(call.proto);
        draft.write_reply(&mut reply);
        let audience = Audience::Settings(self.expect_node().topology().settings.revision());
        let gather = self.start_gather(ctx, call, Continuation::Reply(audience, reply.take()));
        if !draft.options.is_empty() && draft.users.records.is_empty() {
            gather.set_silence_timeout(OPTIONS_SILENCE_TIMEOUT_MS);
        }
    }

    /// Returns true if the client waits for the result of its change of the settings.
    pub(crate) fn is_changing_settings(&self, client_id: ClientId) -> bool {
        let is_queued = |node: &ClusterState| node.settings.clients().any(|id| id == client_id);
        self.node().is_some_and(is_queued) || self.fan_out.confirms_settings_of(client_id)
    }
}
