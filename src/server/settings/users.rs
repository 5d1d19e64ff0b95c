//! Replicates the ACL changes that clients make on the service port, so that a revoked user does not regain
//! access after a failover.
//!
//! The primary propagates the result of a change as a [`PrivateRecord::AclUser`]. As with any write,
//! the reply to the client waits for the commit. Raft snapshots contain all such changes as aux fields.
//!
//! A node accepts clients on its node port before it has loaded its snapshot and applied its log. The
//! node therefore stores a copy of the replicated users in its directory. After a restart, the node uses that
//! copy until it has caught up with the log, and `unknown_users` limits what its clients may do. The
//! copy also has the digests by which the node notices that an edit of its files loses to an override.
//!
//! A sharded cluster takes its replicated users from the topology instead; see `shards`. The rest of
//! this file serves both modes.

use super::declarations::Declarations;
use super::standalone::StandaloneOverrides;
use super::stored_copy::StoredCopy;
use crate::cluster::private_record::PrivateRecord;
use crate::server::users::{UserAdmin, read_acl_file};
use aikv_clients::acl::{
    Acl, CommandCounts, DEFAULT_USER, ReplicatedUsers, StoredUsers, User, UserChange, UserRecord, Users,
};
use aikv_clients::client::info::quoted_name;
use aikv_clients::client::{Client, CloseMode};
use aikv_cluster::node_file::USERS_FILE;
use aikv_db::client_id::ClientIndex;
use aikv_db::resp::OwnedArgs;
use aikv_sys::log;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A line of the server log names at most this many users.
pub(crate) const MAX_LOGGED_NAMES: usize = 100;

/// The node's access to its files of users.
#[derive(Default)]
pub(crate) struct UserFiles {
    pub(in crate::server) copy: StoredCopy,
    pub(in crate::server) standalone: StandaloneOverrides,
    /// Kept until the end of the command, or of the batch of log entries, that has needed them.
    declarations: Option<Declarations>,
}

/// Commands on this node.
impl UserAdmin<'_> {
    /// Applies and replicates the change that `client` makes on the service port. The stored copy follows
    /// once for all changes of a batch, before `run_apply_tasks` handles their commit.
    pub(crate) fn replicate_change(&mut self, change: UserChange, client: &mut Client) {
        let mut propagate = |record: PrivateRecord<'_>| {
            self.repl_stream.also_propagate(client.db, record.encode(OwnedArgs::from_slices));
        };
        for (name, record) in &change.records {
            self.acl.record_replicated(name, record.clone());
            propagate(PrivateRecord::AclUser { name, rules: record.as_bytes() });
        }
        if change.sets_password || change.file_users.is_some() {
            let mut counts = self.acl.replicated.counts;
            counts.password_changes += u64::from(change.sets_password);
            counts.loads += u64::from(change.file_users.is_some());
            self.acl.record_counts(counts);
            propagate(PrivateRecord::AclCounts(counts));
        }
        self.apply_own_change(change);
        self.refresh_running_client(client);
    }

    /// Puts a recorded change into effect on the node that has received its command, even if that node
    /// ignores the cluster's users.
    pub(in crate::server) fn apply_own_change(&mut self, change: UserChange) {
        if let Some(users) = change.file_users {
            self.acl.take_new_load();
            self.load_file_users(users);
        }
        for (name, record) in &change.records {
            // The record itself is already forgotten if the command has named very many users.
            if *record == UserRecord::Unset && self.acl.record(name).is_none() {
                self.return_to_files(name);
            }
            self.apply_record(name);
        }
    }

    /// Implements ACL LOAD for this node. The overridden users stay as they are.
    pub(crate) fn load_file_users(&mut self, users: Users) {
        self.acl.has_failed_load = false;
        self.acl.set_file_users(users.clone());
        let mut users = self.acl.with_default_user(users, self.config);
        if !self.config.cluster_ignore_replicated_acl {
            let kept_default = self.acl.has_kept_default_user().then_some(DEFAULT_USER);
            for name in self.acl.overrides().map(|(name, _)| name).chain(kept_default) {
                users.remove(name);
                // On a standalone server, a command replaces a password from the environment until a restart.
                let user = if self.cluster.is_enabled() {
                    self.acl.resolve_user(name)
                } else {
                    self.acl.user(name).cloned()
                };
                users.extend(user.map(|user| (name.to_vec(), user)));
            }
            log_overridden_users(self.acl);
        }
        self.change_all_users(users);
    }

    /// Catches up with the cluster's users after `cluster-ignore-replicated-acl` was turned off.
    pub(crate) fn resume_following(&mut self) {
        for name in Vec::from_iter(self.acl.records().map(|(name, _)| name.to_vec())) {
            // A standalone server has applied its own commands, which may replace the environment's password.
            if self.cluster.is_enabled() || self.acl.differs_from_override(&name) {
                self.follow_record(&name);
            }
        }
        self.acl.mark_stored_users_outdated();
        self.update_stored_users();
    }
}

/// Commands on other nodes.
impl UserAdmin<'_> {
    /// Applies an ACL change from the Raft log to the user `name`. A standalone server that replicates from a
    /// cluster node ignores the change, because in Redis each replica has its own users.
    pub(crate) fn apply_replicated_user(&mut self, name: &[u8], record: &[u8]) {
        if self.config.is_ha_mode() {
            self.adopt_record(name, UserRecord::from_bytes(record));
        }
    }

    pub(super) fn adopt_record(&mut self, name: &[u8], record: UserRecord) {
        let was_overridden = self.acl.is_overridden(name);
        self.acl.record_replicated(name, record);
        if was_overridden || self.acl.is_overridden(name) {
            self.follow_record(name);
        }
    }

    /// Applies the counts from the Raft log. A new load happens in [`UserAdmin::update_stored_users`].
    pub(crate) fn apply_command_counts(&mut self, counts: CommandCounts) {
        if self.config.is_ha_mode() {
            self.adopt_counts(counts);
        }
    }

    pub(super) fn adopt_counts(&mut self, counts: CommandCounts) {
        self.acl.record_counts(counts);
        if self.acl.is_overridden(DEFAULT_USER) {
            self.follow_record(DEFAULT_USER);
        }
    }

    /// Switches to the replicated users of a Raft snapshot. This also undoes uncommitted changes.
    pub(in crate::server) fn restore_replicated_users(&mut self, users: ReplicatedUsers) {
        if self.config.is_ha_mode() {
            self.switch_replicated_users(users);
        }
    }

    pub(in crate::server) fn switch_replicated_users(&mut self, users: ReplicatedUsers) {
        self.change_records(|acl| acl.replace_replicated(users));
    }

    /// Runs `change`, and updates the users whose override it has begun, changed or ended. The passwords of
    /// the default user also depend on other state.
    pub(super) fn change_records(&mut self, change: impl FnOnce(&mut Acl)) {
        let overrides = |acl: &Acl| {
            BTreeMap::from_iter(acl.overrides().map(|(name, record)| (name.to_vec(), record.clone())))
        };
        let old = overrides(self.acl);
        change(self.acl);
        let new = overrides(self.acl);
        let is_affected = |name: &&Vec<u8>| *name == DEFAULT_USER || old.get(*name) != new.get(*name);
        for name in BTreeSet::from_iter(old.keys().chain(new.keys()).filter(is_affected)) {
            self.follow_record(name);
        }
    }

    fn follow_record(&mut self, name: &[u8]) {
        if !self.config.cluster_ignore_replicated_acl {
            self.apply_record(name);
        }
    }

    /// Puts the user into effect as its sources define it, which ends any local change.
    fn apply_record(&mut self, name: &[u8]) {
        if self.acl.record(name) == Some(&UserRecord::Unset) {
            self.return_to_files(name);
        }
        let resolved = self.acl.resolve_user(name);
        if self.acl.user(name) == resolved.as_ref() {
            return;
        }
        match resolved {
            Some(user) => {
                // As in Redis, removing a password normally leaves the user's sessions open. While this node
                // still uses its stored copy of the users, however, a client may have logged in with a
                // password that the cluster had already revoked, so close the user's sessions.
                let is_recovering = matches!(self.acl.stored, StoredUsers::Recovering(_));
                if is_recovering && self.acl.user(name).is_some_and(|old| old.loses_password(&user)) {
                    self.close_clients_of_user(name);
                }
                self.change_user(User::clone(&user), None);
            }
            None => _ = self.remove_user(name, None),
        }
    }

    fn return_to_files(&mut self, name: &[u8]) {
        let read = || Declarations::read(self.cluster.options().read_files());
        let files = self.files.declarations.get_or_insert_with(read);
        self.acl.set_file_user(name, files.user(self.acl, name));
        if name == DEFAULT_USER {
            // A password from the environment is read only at the start.
            if !self.config.has_external_password() {
                self.acl.set_file_password(files.config());
                self.config.requirepass.clone_from(&files.config().requirepass);
            }
            self.acl.return_default_user_to_files();
        }
    }

    fn close_clients_of_user(&mut self, name: &[u8]) {
        let is_session = |client: &&Client| {
            client.is_authenticated() && client.user().is_some_and(|user| user.name == name)
        };
        let indexes: Vec<ClientIndex> =
            self.clients.iter().filter(is_session).map(|client| client.index).collect();
        for index in indexes {
            self.effects.close_client(self.clients, index, CloseMode::Now);
        }
    }

    /// Loads this node's ACL file if a cluster-wide ACL LOAD has arrived.
    fn follow_loads(&mut self) {
        let is_following = !self.config.cluster_ignore_replicated_acl;
        if !is_following || !self.acl.take_new_load() || self.config.aclfile.is_empty() {
            return;
        }
        let is_recovering = matches!(self.acl.stored, StoredUsers::Recovering(_));
        match read_acl_file(self.acl, self.config) {
            // The command may be older than the start, which has loaded the same file.
            Ok(users) if is_recovering && users == *self.acl.file_users() => {}
            Ok(users) => self.load_file_users(users),
            Err(error) => {
                log::warn!("A cluster-wide ACL LOAD has failed on this node, which keeps its users: {error}");
                self.acl.has_failed_load = true;
            }
        }
    }
}

/// The stored copy.
impl UserAdmin<'_> {
    /// Loads the copy of the replicated users that this node stored in `dir` when it last ran. These users
    /// apply until the node has caught up.
    pub(in crate::server) fn recover_stored_users(&mut self, dir: &Path) {
        if !self.config.is_ha_mode() {
            // After CLUSTER RESET, the users of the former cluster stay in effect until a restart.
            self.acl.replicated = ReplicatedUsers::default();
            self.acl.stored = StoredUsers::Current;
        }
        *self.files = UserFiles::default();
        let path = dir.join(USERS_FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                log::warn!("Ignoring the copy of the replicated users in {}: {error}", path.display());
            }
            String::new()
        });
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        self.cluster.options_mut().recover_stored_copy(&lines);
        self.change_records(|acl| acl.recover_stored_copy(&lines));
        if self.acl.has_kept_default_user() && !self.config.cluster_ignore_replicated_acl {
            let user = self.acl.resolve_user(DEFAULT_USER).expect("the default user always exists");
            self.change_user(User::clone(&user), None);
        }
    }

    /// Acts on the changes of users and options that the node has applied: loads the ACL file if the cluster
    /// demands that, looks for edits that lose, and writes the stored copy. Waits while the node passes
    /// through old states. After a restart, it first switches from the stored copy to the replicated users.
    pub(crate) fn update_stored_users(&mut self) {
        if let Some(path) = self.path_of_due_copy() {
            if matches!(self.acl.stored, StoredUsers::Recovering(_)) {
                self.change_records(Acl::on_caught_up);
                self.effects.refresh_derived_state();
            }
            self.follow_loads();
            let options = self.cluster.options_mut().update_changed_lines();
            let changed =
                options.and_then(|options| Some([self.acl.update_changed_lines()?, options].concat()));
            if !changed.is_some_and(|lines| self.files.copy.append(&lines)) {
                let lines = [self.acl.update_stored_copy(), self.cluster.options_mut().update_stored_copy()];
                self.files.copy.replace(&path, &lines.concat());
            }
        }
        self.files.declarations = None;
    }

    /// Returns the path of the stored copy if that must be written now.
    fn path_of_due_copy(&self) -> Option<PathBuf> {
        let node = self.cluster.node()?;
        let is_due = match self.acl.stored {
            StoredUsers::Current => false,
            _ if !self.config.is_ha_mode() => node.is_following_settings(),
            StoredUsers::Recovering(_) => node.has_applied_acl_changes(self.lifecycle),
            StoredUsers::Outdated | StoredUsers::Lacks(_) => {
                !node.shard.is_replaying() && !self.lifecycle.is_loading()
            }
        };
        is_due.then(|| node.dir().join(USERS_FILE))
    }
}

/// Lists users in a message.
pub(crate) fn quote_names(names: &[Vec<u8>]) -> String {
    Vec::from_iter(names.iter().take(MAX_LOGGED_NAMES).map(|name| quoted_name(name))).join(", ")
}

fn log_overridden_users(acl: &Acl) {
    let names = acl.names_that_resist_load(acl.file_users());
    if !names.is_empty() {
        log::warn!(
            "ACL LOAD has left these users as they are, because cluster-wide commands override the file: {}. \
             To return a user to the file, run ACL UNSET",
            quote_names(&names)
        );
    }
}
