//! Replicates the ACL changes that clients make on the service port, so that a revoked user does not regain
//! access after a failover.
//!
//! The primary propagates the result of a change as a [`PrivateRecord::AclUser`]. As with any write,
//! the reply to the client waits for the commit. Raft snapshots contain all such changes as aux fields.
//!
//! A node accepts clients on its node port before it has loaded its snapshot and applied its log. The
//! node therefore stores a copy of the replicated users in its directory. After a restart, the node uses that
//! copy until it has caught up with the log.
//!
//! A sharded cluster takes its replicated users from the topology instead; see `shared_settings`.

use super::shared_settings::warn_of_local_change;
use crate::cluster::private_record::PrivateRecord;
use crate::server::users::UserAdmin;
use aikv_clients::acl::{DEFAULT_USER, ReplicatedUsers, StoredUsers, User, Users};
use aikv_clients::client::{Client, CloseMode};
use aikv_cluster::node_file::USERS_FILE;
use aikv_db::client_id::ClientIndex;
use aikv_db::resp::OwnedArgs;
use aikv_sys::{file, log};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

impl UserAdmin<'_> {
    /// Replicates the current state of the user `name`, if `client` has changed it on the service port.
    pub(crate) fn replicate_user(&mut self, client: &Client, name: &[u8]) {
        if !client.conn.is_service() {
            if self.cluster.is_sharded(self.config) && self.acl.is_replicated(name) {
                warn_of_local_change(name);
            }
            return;
        }
        let rules = self.acl.rules_to_replicate(name);
        self.acl.record_replicated(name, &rules);
        self.acl.warn_if_overridden(name);
        self.acl.mark_stored_users_outdated();
        let args = PrivateRecord::AclUser { name, rules: &rules }.encode(OwnedArgs::from_slices);
        self.repl_stream.also_propagate(client.db, args);
    }

    /// Applies an ACL change from the Raft log to the user `name`. A standalone server that replicates from a
    /// cluster node ignores the change, because in Redis each replica has its own users.
    pub(crate) fn apply_replicated_user(&mut self, name: &[u8], rules: &[u8]) {
        if self.config.is_ha_mode() {
            self.acl.record_replicated(name, rules);
            self.acl.mark_stored_users_outdated();
            self.refresh_replicated_user(name);
        }
    }

    /// Switches to the replicated users of a Raft snapshot. This also undoes uncommitted changes.
    pub(super) fn restore_replicated_users(&mut self, users: ReplicatedUsers) {
        if self.config.is_ha_mode() {
            let names = self.acl.replicated.names().chain(users.names()).cloned().collect();
            self.switch_replicated_users(users, &names);
        }
    }

    /// Replaces the replicated users, and puts those in `changed` into effect.
    pub(super) fn switch_replicated_users(&mut self, users: ReplicatedUsers, changed: &BTreeSet<Vec<u8>>) {
        let old = std::mem::replace(&mut self.acl.replicated, users);
        self.acl.keep_needed_deletions(&old);
        self.refresh_replicated_users(changed);
        if !changed.is_empty() {
            self.acl.mark_stored_users_outdated();
        }
    }

    pub(super) fn refresh_replicated_users<'n>(&mut self, names: impl IntoIterator<Item = &'n Vec<u8>>) {
        for name in names {
            self.refresh_replicated_user(name);
        }
    }

    /// Loads the copy of the replicated users that this node stored in `dir` when it last ran. These users
    /// apply until the node has caught up.
    pub(super) fn recover_stored_users(&mut self, dir: &Path) {
        if !self.config.is_ha_mode() {
            // After CLUSTER RESET, the users of the former cluster stay in effect until a restart.
            self.acl.keep_current_users();
            self.acl.stored = StoredUsers::Current;
        }
        let path = dir.join(USERS_FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                log::warn!("Ignoring the copy of the replicated users in {}: {error}", path.display());
            }
            String::new()
        });
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        self.override_with_stored_users(ReplicatedUsers::decode(&lines));
    }

    /// Makes `users` override the ACL changes that were applied from the Raft log.
    fn override_with_stored_users(&mut self, users: ReplicatedUsers) {
        let mut names: BTreeSet<Vec<u8>> = users.names().cloned().collect();
        let old = std::mem::replace(&mut self.acl.stored, StoredUsers::Recovering(users));
        if let StoredUsers::Recovering(old) = old {
            names.extend(old.names().cloned());
        }
        self.refresh_replicated_users(&names);
    }

    /// Keeps the copy of the replicated users in the node directory current. After a restart, this function
    /// first waits until the node has caught up, and then switches from the stored copy to the users from the
    /// Raft log.
    pub(super) fn update_stored_users(&mut self) {
        let Some(node) = self.cluster.node() else { return };
        let has_caught_up = || {
            if self.config.is_ha_mode() {
                node.has_applied_acl_changes(self.lifecycle)
            } else {
                node.is_following_settings()
            }
        };
        match self.acl.stored {
            StoredUsers::Current => return,
            StoredUsers::Recovering(_) if !has_caught_up() => return,
            StoredUsers::Recovering(_) => {
                self.acl.on_caught_up();
                self.override_with_stored_users(ReplicatedUsers::default());
            }
            StoredUsers::Outdated => {}
        }
        self.acl.stored = StoredUsers::Current;
        let (path, lines) = (node.dir().join(USERS_FILE), self.acl.replicated.encode());
        if lines.is_empty() && matches!(file::exists(&path), Ok(false)) {
            return;
        }
        if let Err(error) = file::write_atomically(&path, lines.join("\n").as_bytes()) {
            log::warn!("Failed to write the copy of the replicated users to {}: {error}", path.display());
            file::remove_if_exists(&path);
        }
    }

    fn refresh_replicated_user(&mut self, name: &[u8]) {
        if self.config.cluster_ignore_replicated_acl {
            return;
        }
        let resolved = self.acl.resolve_user(name);
        if self.acl.user(name) == resolved.as_ref() {
            return;
        }
        self.acl.warn_if_overridden(name);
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

    /// Implements ACL LOAD. On the service port, the file replaces the users of the whole cluster. On the
    /// node port, the file replaces only the users that were never changed on the service port.
    pub(crate) fn load_users_from_file(&mut self, users: Users, client: &mut Client) {
        let keeps_default = client.conn.is_service() && self.acl.keeps_default_user(&users);
        let mut users = self.acl.with_default_user(users, self.config);
        self.acl.set_configured_users(users.clone());
        if keeps_default {
            users.extend(self.acl.resolve_user(DEFAULT_USER).map(|user| (DEFAULT_USER.to_vec(), user)));
        }
        let all_names = self.acl.names_affected_by(&users);
        if !client.conn.is_service() && !self.config.cluster_ignore_replicated_acl {
            let resolve = |name: &Vec<u8>| Some((name.clone(), self.acl.resolve_user(name)?));
            users = all_names.iter().filter_map(resolve).collect();
            for name in &all_names {
                self.acl.warn_if_overridden(name);
            }
        }
        self.change_all_users(users, client);
        for name in all_names.iter().filter(|_| client.conn.is_service()) {
            self.replicate_user(client, name);
        }
    }
}
