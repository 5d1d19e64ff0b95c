//! Puts the users and options of a sharded cluster's topology into effect, and blocks the clients that change
//! them. `cluster::settings::changes` has the steps of such a change. The rules of precedence are those of HA
//! mode, in `users` and `options`.

use super::options::put_into_effect;
use crate::cluster::fan_out::coordinator::ClusterCall;
use crate::cluster::settings::changes::{Attempt, Decision, Draft, Drafter, check_version};
use crate::cluster::settings::options::OptionValues;
use crate::server::commands::config::set_options;
use crate::server::users::UserAdmin;
use crate::server::{Server, ServerCtx};
use aikv_clients::acl::{CommandCounts, ReplicatedUsers, StoredUsers, UserRecord};
use aikv_clients::client::{BlockReason, Client};
use aikv_cluster::topology::TopologyError;
use aikv_cluster::topology::settings::SharedSettings;
use aikv_config::{ApplyHook, ConfigCaller};
use aikv_db::client_id::ClientId;
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_sys::log;
use std::sync::Arc;

const IN_TRANSACTION: CmdError = CmdError::new(
    "ERR With cluster-wide-settings, this command waits for the other nodes, which is not possible inside a \
     transaction",
);

impl ServerCtx<'_> {
    /// Returns true if a change of users or options by this command goes to the topology.
    pub(crate) fn has_cluster_wide_settings(&self) -> bool {
        self.server.config.cluster_wide_settings && self.server.cluster.is_sharded(&self.server.config)
    }

    /// Returns true if this command changes users for the whole cluster, in either mode.
    pub(crate) fn is_cluster_wide(&self) -> bool {
        self.client.conn.is_service() || self.has_cluster_wide_settings()
    }

    /// Checks that the UNSET of `container` can end an override. On shards, that needs no option.
    ///
    /// # Errors
    /// Fails on a standalone server, and on a node port in HA mode.
    pub(crate) fn check_can_unset(&self, container: &str) -> Result<(), CmdError> {
        if self.client.conn.is_service() || self.server.cluster.is_sharded(&self.server.config) {
            return Ok(());
        }
        Err(CmdError::text(format!(
            "ERR {container} UNSET is allowed only on the service port, or in a sharded cluster"
        )))
    }

    /// Runs the command for the whole cluster. On shards, that blocks its client. In HA mode, the command
    /// may change only users. `subjects` are for the server log.
    pub(crate) fn change_cluster_settings(&mut self, drafter: Drafter, subjects: &[&str]) -> CmdResult {
        if self.client.conn.is_service() {
            let (settings, args) = (SharedSettings::default(), self.args);
            let draft = self.server.with_cluster(|_, ctx| drafter(ctx, &settings, args))?;
            check_version(&draft.users, self.server.cluster.version())?;
            assert!(draft.options.is_empty(), "HA mode replicates the options that the leader has set");
            self.log_change(subjects);
            draft.write_reply(&mut self.client.reply);
            self.server.with_users(|users| users.replicate_change(draft.users, self.client));
            return Ok(Outcome::Done);
        }
        if self.server.unit.deny_blocking {
            return Err(IN_TRANSACTION);
        }
        let (client_id, proto) = (self.client.id, self.client.reply.proto);
        let call = ClusterCall { client_id, command: self.command, args: self.args.to_owned(), proto };
        self.server.with_cluster(|cluster, ctx| cluster.queue_settings_change(ctx, call, drafter))?;
        self.log_change(subjects);
        self.server.blocked.block(self.client, BlockReason::Cluster);
        Ok(Outcome::Done)
    }
}

fn record_of(rules: Option<&[u8]>) -> UserRecord {
    rules.map_or(UserRecord::Unset, UserRecord::from_bytes)
}

fn counts_of(settings: &SharedSettings) -> CommandCounts {
    CommandCounts { password_changes: settings.password_changes(), loads: settings.loads() }
}

fn replicated_users(settings: &SharedSettings) -> ReplicatedUsers {
    let mut users = ReplicatedUsers::default();
    for (name, rules) in settings.users() {
        users.insert(name, record_of(rules));
    }
    users.lacks_old_deletions = settings.has_forgotten_deletions();
    users.counts = counts_of(settings);
    users
}

impl UserAdmin<'_> {
    /// Applies only the changed users, except after a start or a merge.
    fn follow_shared_users(&mut self, old: &SharedSettings, new: &SharedSettings) {
        let is_recovering = matches!(self.acl.stored, StoredUsers::Recovering(_));
        let Some(changes) = new.user_changes_since(old).filter(|_| !is_recovering) else {
            return self.switch_replicated_users(replicated_users(new));
        };
        for (name, rules) in changes {
            let record = record_of(rules);
            if self.acl.record(name) != Some(&record) {
                self.adopt_record(name, record);
            }
        }
        if counts_of(new) != counts_of(old) {
            self.adopt_counts(counts_of(new));
        }
        if new.options().ne(old.options()) {
            self.acl.mark_stored_copy_incomplete();
        }
    }
}

impl Server {
    /// Puts the changed users and options of the topology into effect. In HA mode, the topology decides only
    /// whether this node's shard is the one that has the users.
    pub(in crate::server) fn follow_settings(&mut self) {
        let node = self.cluster.expect_node();
        if !self.config.is_ha_mode()
            && let Some(previous) = node.take_settings_update()
        {
            let topology = Arc::clone(node.topology());
            let (old, new) = (&previous.settings, &topology.settings);
            if previous.nodes.len() == 1 && topology.nodes.len() > 1 {
                for name in old.missing_in(new) {
                    log::warn!(
                        "Dropping this node's replicated setting '{}', which its new cluster does not have",
                        name.escape_ascii()
                    );
                }
            }
            self.with_users(|admin| admin.follow_shared_users(old, new));
            let options = self.cluster.options_mut().update(OptionValues::from_pairs(new.options()), &[]);
            put_into_effect(self, &options);
        }
        self.with_users(|admin| admin.update_stored_users());
    }

    pub(in crate::server) fn on_settings_result(
        &mut self,
        attempt: Attempt,
        result: &Result<(), TopologyError>,
    ) {
        if let Some(decision) = self.cluster.expect_node().on_settings_result(attempt, result) {
            self.on_settings_decided(decision);
        }
        while let Some(decision) = self.with_node(|node, ctx| node.propose_next_settings(ctx)) {
            self.on_settings_decided(decision);
        }
    }

    fn on_settings_decided(&mut self, decision: Decision) {
        match decision {
            Decision::Failed(client_id, error) => self.reply_to_settings_change(client_id, Err(error)),
            Decision::Committed(call, draft) => {
                match self.set_own_options(&draft) {
                    Ok(()) => self.with_cluster(|cluster, ctx| cluster.confirm_settings(ctx, call, &draft)),
                    Err(error) => self.reply_to_settings_change(call.client_id, Err(error)),
                }
                self.apply_local_effect(*draft);
            }
        }
    }

    /// The command has checked the caller and the values, but a step such as opening a port can still fail.
    fn set_own_options(&mut self, draft: &Draft) -> Result<(), CmdError> {
        if draft.own_options.is_empty() {
            return Ok(());
        }
        let pairs =
            Vec::from_iter(draft.own_options.iter().map(|(name, value)| (name.as_bytes(), &value[..])));
        let hooks =
            set_options(self, &pairs, ConfigCaller { local: true, loading: false }).map_err(|error| {
                CmdError::text(format!("ERR {error}. Only the cluster-wide options have been set"))
            })?;
        if hooks.iter().any(|hook| hook.apply == ApplyHook::ReplicatedAcl) {
            self.with_users(|admin| admin.resume_following());
        }
        Ok(())
    }

    fn apply_local_effect(&mut self, draft: Draft) {
        self.with_users(|admin| {
            admin.apply_own_change(draft.users);
            admin.update_stored_users();
        });
        let (replicated, names) = (self.cluster.options().replicated().clone(), draft.options.into_keys());
        let options = self.cluster.options_mut().update(replicated, &Vec::from_iter(names));
        put_into_effect(self, &options);
    }

    /// As in Redis, a client that has deleted its own user gets the reply before it is disconnected.
    pub(in crate::server) fn reply_to_settings_change(
        &mut self,
        client_id: ClientId,
        reply: Result<Vec<u8>, CmdError>,
    ) {
        let write = |server: &mut Server, client: &mut Client, _: &BlockReason| {
            match &reply {
                Ok(bytes) => client.reply.raw(bytes),
                Err(error) => server.reply_error(client, error),
            }
            if !client.is_authenticated() {
                client.close_after_reply();
            }
        };
        self.unblock_with_reply(client_id, |reason| matches!(reason, BlockReason::Cluster), write);
    }
}
