//! Changes the ACL users, and applies each change to the clients of that user. `settings::users` adds
//! the changes that a cluster replicates. The checks of commands and passwords are in `exec::auth`.

use super::Server;
use super::effects::Effects;
use super::exec::auth::{KeepClient, switch_user};
use super::settings::users::UserFiles;
use crate::cluster::Cluster;
use crate::lifecycle::Lifecycle;
use aikv_clients::acl::{Acl, DEFAULT_USER, User, Users};
use aikv_clients::client::{Client, Clients, CloseMode};
use aikv_config::{Config, role_name};
use aikv_db::command::table::CommandTable;
use aikv_db::propagation::ReplStream;
use aikv_sys::file::read_user_text;
use std::sync::Arc;

/// Maps a user name to its change: `None` if unchanged, `Some(None)` if deleted, or `Some(Some(new))`.
type UserChanges<'a> = dyn Fn(&Acl, &[u8]) -> Option<Option<Arc<User>>> + 'a;

/// The parts of the server that a change of users can access.
pub(super) struct UserAdmin<'a> {
    pub acl: &'a mut Acl,
    pub files: &'a mut UserFiles,
    pub clients: &'a mut Clients,
    pub repl_stream: &'a mut ReplStream,
    pub table: &'a CommandTable,
    pub cluster: &'a mut Cluster,
    pub lifecycle: &'a Lifecycle,
    pub config: &'a mut Config,
    pub effects: &'a mut Effects,
}

impl Server {
    /// Changes users. The clients that have lost their rights are closed before this function returns.
    pub(super) fn with_users<R>(&mut self, work: impl FnOnce(&mut UserAdmin<'_>) -> R) -> R {
        // A BCAST client has cached keys under its old rights, so those decide about the earlier writes.
        if self.tracking.prefix_count() > 0 && !self.scripting.scripts.is_busy() {
            self.notify_pending_changes();
            self.notifier().broadcast_invalidations();
        }
        let mut effects = Effects::default();
        let result = work(&mut UserAdmin {
            acl: &mut self.acl,
            files: &mut self.user_files,
            clients: &mut self.clients,
            repl_stream: &mut self.repl_stream,
            table: &self.table,
            cluster: &mut self.cluster,
            lifecycle: &self.lifecycle,
            config: &mut self.config,
            effects: &mut effects,
        });
        self.apply_effects(effects);
        result
    }
}

impl UserAdmin<'_> {
    /// Stores a modified user and applies it to its clients. A client is disconnected if the user no longer
    /// allows the client's subscriptions, MONITOR feed or replication stream. `running` is the client whose
    /// command is executing, if any.
    pub(crate) fn change_user(&mut self, user: User, running: Option<&mut Client>) {
        let old = self.acl.user(&user.name).cloned();
        let new = self.acl.replace(user);
        if let Some(role) = role_name(&new.name) {
            return self.refresh_members(role, running);
        }
        let Some(old) = old else { return };
        let change_of = |_: &Acl, name: &[u8]| (name == old.name.as_slice()).then(|| Some(new.clone()));
        self.refresh_users(running, &change_of);
    }

    /// Replaces all users (ACL LOAD) and updates or disconnects their clients.
    pub(crate) fn change_all_users(&mut self, users: Users) {
        let old = self.acl.users().clone();
        self.acl.replace_all(users, self.config);
        let new = self.acl.users().clone();
        let change_of = |_: &Acl, name: &[u8]| old.contains_key(name).then(|| new.get(name).cloned());
        self.refresh_users(None, &change_of);
    }

    /// Removes a user and disconnects its clients. Returns false if the user does not exist.
    pub(crate) fn remove_user(&mut self, name: &[u8], running: Option<&mut Client>) -> bool {
        if !self.acl.remove(name) {
            return false;
        }
        match role_name(name) {
            Some(role) => self.refresh_members(role, running),
            None => self.refresh_users(running, &|_, other| (other == name).then_some(None)),
        }
        true
    }

    /// Applies a change of a role as a change of each user that holds the role.
    fn refresh_members(&mut self, role: &[u8], running: Option<&mut Client>) {
        self.refresh_users(running, &|acl, id| acl.user(id).filter(|u| u.has_role(role)).cloned().map(Some));
    }

    /// Applies user changes to all clients. The running client is closed only after its reply is sent.
    fn refresh_users(&mut self, running: Option<&mut Client>, change_of: &UserChanges<'_>) {
        if let Some(client) = running
            && self.refresh_user(client, change_of) == KeepClient::No
        {
            client.close_after_reply();
        }
        for index in self.clients.indexes() {
            let Some(mut client) = self.clients.check_out(index) else { continue };
            let keep = self.refresh_user(&mut client, change_of);
            // A client that is logged out during its own change is closed after the reply.
            let awaits_reply = !client.is_authenticated() && self.cluster.is_changing_settings(client.id);
            self.clients.check_in(client);
            if keep == KeepClient::No && !awaits_reply {
                self.effects.close_client(self.clients, index, CloseMode::Now);
            }
        }
        // The limits for unauthenticated clients depend on the default user.
        self.effects.refresh_derived_state();
    }

    /// Applies the changes of its user that a client has missed while it was checked out, as during its own
    /// ACL LOAD or a busy script.
    pub(crate) fn refresh_running_client(&mut self, client: &mut Client) {
        let Some(old) = client.user() else { return };
        let new = self.acl.user(&old.name).cloned();
        let is_current =
            new.as_ref().is_some_and(|new| new == old && new.linked_roles() == old.linked_roles());
        if !is_current && self.refresh_user(client, &|_, _| Some(new.clone())) == KeepClient::No {
            client.close_after_reply();
        }
    }

    fn refresh_user(&mut self, client: &mut Client, change_of: &UserChanges<'_>) -> KeepClient {
        let Some(user) = client.user() else { return KeepClient::Yes };
        match change_of(self.acl, &user.name) {
            None => KeepClient::Yes,
            // The leader may have acknowledged this change before the client connected to this follower.
            Some(Some(new))
                if client.has_unconfirmed_login() && (!new.enabled || new.name == DEFAULT_USER) =>
            {
                self.clients.set_user(client, self.acl.default_user().clone());
                client.set_authenticated(!self.acl.must_authenticate());
                KeepClient::Yes
            }
            Some(Some(new)) => switch_user(self.clients, self.table, client, new),
            Some(None) => {
                // The rest of a transaction runs before the client is closed, and checks only permissions.
                let blank = self.acl.blank_user(&user.name);
                self.clients.set_user(client, blank);
                client.set_authenticated(false);
                KeepClient::No
            }
        }
    }

    /// Applies `requirepass`, which is the password of the default user.
    pub(crate) fn apply_password(&mut self, running: Option<&mut Client>) {
        let user = self.acl.default_with_password(self.config);
        self.change_user(user, running);
    }

    /// Loads the users from the configuration or the ACL file at startup.
    pub(crate) fn load_users(&mut self) -> Result<(), String> {
        if !self.config.requirepass.is_empty() {
            self.apply_password(None);
        }
        let all_channels = self.config.new_users_have_all_channels();
        if !self.config.aclfile.is_empty() && !self.config.users.is_empty() {
            return Err(
                "users are defined both in the configuration and in an ACL file (aclfile): use only \
                        one of the two"
                    .into(),
            );
        }
        let lines = self.config.users.clone();
        self.acl.add_configured(&lines, all_channels).map_err(|error| error.to_string())?;
        if self.config.has_external_password() {
            self.apply_password(None);
            self.acl.set_environment_password();
        }
        let mut users = self.acl.users().clone();
        if !self.config.aclfile.is_empty() {
            users = read_acl_file(self.acl, self.config)
                .map_err(|e| format!("Aborting startup because of ACL errors: {e}"))?;
            self.acl.replace_all(users.clone(), self.config);
        }
        self.acl.set_file_password(self.config);
        self.acl.set_file_users(users);
        Ok(())
    }
}

/// Reads and parses the ACL file.
pub(crate) fn read_acl_file(acl: &Acl, config: &Config) -> Result<Users, String> {
    let file = &config.aclfile;
    let text = read_user_text(file).map_err(|e| format!("Error loading ACLs, opening file '{file}': {e}"))?;
    aikv_config::check_line_ends(&text).map_err(|reason| format!("{file}: {reason}"))?;
    let users = acl.parse_file(file, &text, config.new_users_have_all_channels());
    let mut users = users.map_err(|error| error.to_string())?;
    acl.apply_external_password(&mut users, config);
    Ok(users)
}
