//! Replicates the ACL changes that clients make on the service port, so that a revoked user does not return
//! after a failover.
//!
//! The primary propagates the result of a change as `REPLCONF ACL-USER <name> <rules>`, so its reply waits
//! for the commit like that of any write. Raft snapshots contain all such changes as aux fields.

use crate::acl::{ReplicatedUsers, User, Users};
use crate::client::Client;
use crate::resp::OwnedArgs;
use crate::server::Server;
use std::collections::BTreeSet;

/// The `REPLCONF` option that carries a user.
pub(crate) const REPLCONF_ACL_USER: &str = "acl-user";

impl Server {
    /// Replicates the current state of the user `name`, if `client` has changed it on the service port.
    pub(crate) fn replicate_user(&mut self, client: &Client, name: &[u8]) {
        if !client.conn.is_service {
            return;
        }
        let rules = self.acl.rules_to_replicate(name);
        self.acl.replicated.insert(name, &rules);
        let args = OwnedArgs::from_slices(&[b"REPLCONF", REPLCONF_ACL_USER.as_bytes(), name, &rules]);
        self.repl_stream.also_propagate(client.db, args);
    }

    /// Applies a user from the Raft log. A standalone replica of a node ignores it, because Redis replicas
    /// have their own users.
    pub(crate) fn apply_replicated_user(&mut self, name: &[u8], rules: &[u8]) {
        if self.config.is_single_mode() {
            self.acl.replicated.insert(name, rules);
            self.refresh_replicated_user(name);
        }
    }

    /// Switches to the replicated users of a Raft snapshot. This also undoes uncommitted changes.
    pub(crate) fn restore_replicated_users(&mut self, users: ReplicatedUsers) {
        let old = std::mem::replace(&mut self.acl.replicated, users);
        let names: BTreeSet<Vec<u8>> = old.names().chain(self.acl.replicated.names()).cloned().collect();
        names.iter().for_each(|name| self.refresh_replicated_user(name));
    }

    fn refresh_replicated_user(&mut self, name: &[u8]) {
        if self.config.cluster_ignore_replicated_acl {
            return;
        }
        match self.acl.resolve_user(name) {
            Some(user) if self.acl.user(name) == Some(&user) => {}
            Some(user) => self.change_user(User::clone(&user), None),
            None => _ = self.remove_user(name, None),
        }
    }

    /// Implements ACL LOAD. On the service port, the file replaces the users of the whole cluster. On the
    /// node's own port, it replaces only those that were never changed on the service port.
    pub(crate) fn load_users_from_file(&mut self, users: Users, client: &mut Client) {
        let mut users = self.acl.with_default_user(users, self.config.requirepass.as_bytes());
        self.acl.set_configured_users(users.clone());
        let all_names = users.keys().chain(self.acl.users().keys()).chain(self.acl.replicated.names());
        let all_names: BTreeSet<Vec<u8>> = all_names.cloned().collect();
        if !client.conn.is_service && !self.config.cluster_ignore_replicated_acl {
            let resolve = |name: &Vec<u8>| Some((name.clone(), self.acl.resolve_user(name)?));
            users = all_names.iter().filter_map(resolve).collect();
        }
        self.change_all_users(users, client);
        all_names.iter().for_each(|name| self.replicate_user(client, name));
    }
}
