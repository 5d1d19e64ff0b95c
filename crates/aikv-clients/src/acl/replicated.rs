//! The users that were changed for a whole cluster: on the service port of `cluster-mode ha`, or with
//! `cluster-wide-settings` in a sharded cluster. They are part of the replicated state. A changed user
//! overrides the user of the same name from the configuration or the ACL file. The exception is a password
//! from the environment, which replaces the passwords that were replicated before the node started.

use super::{Acl, DEFAULT_USER, User, Users, merge_selector_args};
use aikv_sys::log;
use aikv_sys::util::digest::sha256_hex;
use aikv_sys::util::quote::{join_args, split_args};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The number of recent deletions that a node remembers although its own files do not declare those users.
/// A secret manager can create and delete users without end, and each change rewrites the stored copy.
const RECENT_DELETIONS: usize = 1024;

/// The complete rules of each changed user, by name. The rules are those of ACL LIST, so they contain
/// password hashes and no passwords. A deleted user has a record without rules, so that the user stays
/// deleted even if a configuration file still declares it.
#[derive(Clone, Default)]
pub struct ReplicatedUsers {
    rules: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The names of the records without rules, oldest first.
    deleted: VecDeque<Vec<u8>>,
    /// The source of the records is known to have dropped old deletions.
    pub lacks_old_deletions: bool,
}

/// Each node keeps a copy of the replicated users in a file in its directory. This enum describes how that
/// copy compares with the user changes that the node has applied.
pub enum StoredUsers {
    /// The node has started and not yet caught up with its cluster. The users in the copy take precedence
    /// over the users in the replicated state. Otherwise, older versions of the users would take effect while
    /// the node loads the snapshot and replays the log.
    Recovering(ReplicatedUsers),
    /// The copy lacks changes and must be written again.
    Outdated,
    /// The copy has all applied changes.
    Current,
}

/// The state of a node whose `requirepass` came from the environment.
#[derive(Default)]
pub(super) struct ExternalPassword {
    /// The replicated rules of the default user when the node had caught up after its start. The passwords in
    /// these rules are ignored. A flag would not do, because the node replays its log to undo writes.
    superseded_rules: Option<Vec<u8>>,
}

impl ReplicatedUsers {
    /// Decodes the lines of [`ReplicatedUsers::encode`].
    pub fn decode(lines: &[String]) -> ReplicatedUsers {
        let decode = |line: &String| {
            let [name, rules] = <[Vec<u8>; 2]>::try_from(split_args(line.as_bytes())?).ok()?;
            Some((name, rules))
        };
        ReplicatedUsers::from_records(lines.iter().filter_map(decode))
    }

    /// Collects pairs of a name and its rules. The deletions must be in the order in which they were made.
    pub fn from_records<B: AsRef<[u8]>>(records: impl Iterator<Item = (B, B)>) -> ReplicatedUsers {
        let mut users = ReplicatedUsers::default();
        for (name, rules) in records {
            users.insert(name.as_ref(), rules.as_ref());
        }
        users
    }

    /// Returns one line per user, for a Raft snapshot.
    pub fn encode(&self) -> Vec<String> {
        let encode = |name: &Vec<u8>| {
            String::from_utf8(join_args([&name[..], &self.rules[name][..]]))
                .expect("non-ASCII bytes are escaped")
        };
        let existing = self.names().filter(|name| !self.rules[*name].is_empty());
        existing.chain(&self.deleted).map(encode).collect()
    }

    fn insert(&mut self, name: &[u8], rules: &[u8]) {
        let was_deleted = self.rules.insert(name.to_vec(), rules.to_vec()).is_some_and(|old| old.is_empty());
        match (was_deleted, rules.is_empty()) {
            (false, true) => self.deleted.push_back(name.to_vec()),
            (true, false) => self.deleted.retain(|other| other != name),
            _ => {}
        }
    }

    /// Iterates over the names of the recorded users.
    pub fn names(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.rules.keys()
    }
}

impl Acl {
    /// Records the replicated rules of a user, replacing any earlier record. Forgets the old deletions that
    /// have no effect on this node.
    pub fn record_replicated(&mut self, name: &[u8], rules: &[u8]) {
        self.replicated.insert(name, rules);
        let old_count = self.replicated.deleted.len().saturating_sub(RECENT_DELETIONS);
        let old: Vec<Vec<u8>> = self.replicated.deleted.drain(..old_count).collect();
        for name in old.into_iter().rev() {
            if self.is_declared(&name) {
                self.replicated.deleted.push_front(name);
            } else {
                self.replicated.rules.remove(&name);
            }
        }
    }

    /// Keeps the deletions in `earlier` that this node needs, and that the node from which a snapshot came
    /// may have forgotten. In a snapshot with few deletions, a missing one was never committed instead.
    pub fn keep_needed_deletions(&mut self, earlier: &ReplicatedUsers) {
        // Users that were created again have shortened the list.
        if self.replicated.deleted.len() < RECENT_DELETIONS / 2 && !self.replicated.lacks_old_deletions {
            return;
        }
        for name in &earlier.deleted {
            if self.is_declared(name) && !self.replicated.rules.contains_key(name) {
                self.replicated.insert(name, &[]);
            }
        }
    }

    /// Records that the current users were written to the file from which this node loads its users.
    pub fn on_users_saved(&mut self) {
        self.saved_names = self.users.keys().cloned().collect();
    }

    /// Returns true if this node's files would create the user `name`.
    fn is_declared(&self, name: &[u8]) -> bool {
        self.configured.contains_key(name) || self.saved_names.contains(name)
    }

    /// Makes the configured passwords of the default user replace those that have been replicated so far.
    pub fn prefer_external_password(&mut self) {
        self.external_password = Some(ExternalPassword::default());
    }

    /// Records that the node has caught up, so that later changes of the default user apply in full.
    pub fn on_caught_up(&mut self) {
        if let StoredUsers::Recovering(stored) = &self.stored {
            self.keep_needed_deletions(&stored.clone());
        }
        if let Some(external) = &mut self.external_password {
            external.superseded_rules = self.replicated.rules.get(DEFAULT_USER).cloned();
        }
    }

    fn has_superseded_passwords(&self, name: &[u8], rules: &Vec<u8>) -> bool {
        let Some(external) = self.external_password.as_ref().filter(|_| name == DEFAULT_USER) else {
            return false;
        };
        matches!(self.stored, StoredUsers::Recovering(_)) || external.superseded_rules.as_ref() == Some(rules)
    }

    /// Records that the file of replicated users must be written again. Does nothing during recovery.
    pub fn mark_stored_users_outdated(&mut self) {
        if matches!(self.stored, StoredUsers::Current) {
            self.stored = StoredUsers::Outdated;
        }
    }

    /// Returns true if the user was changed or deleted for the whole cluster. For the default user, this
    /// node's `requirepass` may then differ from the password, because another node may have made the change.
    pub fn is_replicated(&self, name: &[u8]) -> bool {
        self.replicated.rules.contains_key(name)
    }

    /// Returns true if loading `file_users` for the whole cluster keeps the replicated default user, because
    /// the file does not define it. Rebuilding that user from this node's `requirepass` could bring back an
    /// old password, or remove the password.
    pub fn keeps_default_user(&self, file_users: &Users) -> bool {
        self.is_replicated(DEFAULT_USER) && !file_users.contains_key(DEFAULT_USER)
    }

    /// Returns the names of the users that loading `file_users` can create, change or delete.
    pub fn names_affected_by(&self, file_users: &Users) -> BTreeSet<Vec<u8>> {
        file_users.keys().chain(self.users.keys()).chain(self.replicated.names()).cloned().collect()
    }

    /// Returns what CONFIG GET shows instead of `requirepass` if the replicated default user has another
    /// password: `#` and the hash, as in ACL LIST, or nothing for a user without a password.
    pub fn overriding_password(&self, requirepass: &[u8]) -> Option<Vec<u8>> {
        self.replicated_rules(DEFAULT_USER)?;
        let hashes = self.default_user().passwords();
        let is_current =
            hashes.contains(&sha256_hex(requirepass)) || (hashes.is_empty() && requirepass.is_empty());
        (!is_current).then(|| hashes.first().map(|hash| format!("#{hash}").into_bytes()).unwrap_or_default())
    }

    /// Logs a warning if this node's files define the user `name` differently from the replicated state.
    pub fn warn_if_overridden(&self, name: &[u8]) {
        let replicated = self.replicated_rules(name).zip(self.configured.get(name));
        let Some((rules, configured)) = replicated else { return };
        if self.has_superseded_passwords(name, rules) {
            log::info!(
                "The default user has its replicated permissions, and the password of the environment"
            );
        } else if *rules != configured.describe() {
            log::warn!(
                "The replicated user '{}' overrides this node's configuration, including its password. To \
                 change the user, run ACL SETUSER or ACL LOAD on the service port, or in a sharded cluster \
                 with cluster-wide-settings",
                name.escape_ascii()
            );
        }
    }

    fn replicated_rules(&self, name: &[u8]) -> Option<&Vec<u8>> {
        let stored = match &self.stored {
            StoredUsers::Recovering(users) => users.rules.get(name),
            StoredUsers::Outdated | StoredUsers::Current => None,
        };
        stored.or_else(|| self.replicated.rules.get(name))
    }

    /// Returns the rules that replicate the current state of the user `name`.
    pub fn rules_to_replicate(&self, name: &[u8]) -> Vec<u8> {
        self.users.get(name).map_or_else(Vec::new, |user| user.describe())
    }

    /// Records the users from the configuration or the ACL file. If the replicated change of a user is
    /// undone, the user reverts to this definition.
    pub fn set_configured_users(&mut self, users: Users) {
        self.configured = users;
    }

    /// Makes the users in effect those to which a replicated user reverts, and on which a change builds.
    pub fn keep_current_users(&mut self) {
        self.configured = self.users.clone();
    }

    /// Returns the user on which a change for the whole cluster builds. A change on this node alone does not
    /// spread that way, except for the only password of the default user, without which all nodes are open.
    pub fn user_to_change(&self, name: &[u8]) -> Option<Arc<User>> {
        let mut user = self.resolve_user(name)?;
        if name == DEFAULT_USER && user.nopass && !self.is_replicated(name) {
            Arc::make_mut(&mut user).copy_passwords(self.default_user());
        }
        Some(user)
    }

    /// Returns the user `name`, built from its replicated rules or, if it has not been changed, taken from
    /// the configuration. Returns `None` if the user was deleted or is not defined.
    pub fn resolve_user(&self, name: &[u8]) -> Option<Arc<User>> {
        match self.replicated_rules(name) {
            None => self.configured.get(name).cloned(),
            Some(rules) if rules.is_empty() && name != DEFAULT_USER => None,
            Some(rules) => {
                let mut user = self.parse_replicated(name, rules);
                if self.has_superseded_passwords(name, rules) {
                    user.copy_passwords(&self.configured[DEFAULT_USER]);
                }
                Some(Arc::new(user))
            }
        }
    }

    /// Builds a user from replicated rules. Rules from a newer release may name unknown commands. The user is
    /// then disabled, because skipping a rule could grant a permission that the rule denies.
    fn parse_replicated(&self, name: &[u8], rules: &[u8]) -> User {
        let context = self.rule_context(false);
        let args: Vec<&[u8]> = rules.split(|byte| *byte == b' ').collect();
        let mut user = User::new(name, context);
        let is_valid = merge_selector_args(&args)
            .is_ok_and(|merged| merged.iter().all(|rule| user.apply(rule, context).is_ok()));
        if is_valid {
            return user;
        }
        log::warn!(
            "Disabling the replicated user '{}', because this release does not support its rules. Upgrade \
             this node",
            name.escape_ascii()
        );
        User::new(name, context)
    }
}
