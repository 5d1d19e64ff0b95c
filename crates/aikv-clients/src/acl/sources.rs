//! Decides which user is in effect on a cluster node. A cluster-wide command overrides the node's files until
//! it is unset, and [`Sources::effective_user`] is the one place that knows the exceptions.

use super::replicated::RECENT_DELETIONS;
use super::{
    Acl, AclRequest, CommandCounts, DEFAULT_USER, ReplicatedUsers, StoredUsers, User, UserRecord, Users,
    merge_selector_args,
};
use aikv_config::{Config, EditWatch, EntryDigests, role_key, role_name};
use aikv_sys::log;
use aikv_sys::util::checksum::crc64;
use aikv_sys::util::digest::sha256_hex;
use aikv_sys::util::quote::{join_delimited, split_args};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The first words of the node's own lines in the stored copy.
const DIGESTS: &str = "user-digests";
const KEPT: &[u8] = b"kept";

/// What the cluster says about a user.
enum Override {
    None,
    Deleted,
    User(Arc<User>),
}

/// Everything that decides one user. The last two fields concern only the default user.
struct Sources<'a> {
    file: Option<&'a Arc<User>>,
    cluster: Override,
    /// A user that has the passwords from the environment.
    environment: Option<&'a User>,
    /// The user as it was when ACL UNSET ended its override.
    kept: Option<&'a Arc<User>>,
}

impl Sources<'_> {
    /// Returns `None` if the user does not exist.
    fn effective_user(self) -> Option<Arc<User>> {
        let mut user = match self.cluster {
            Override::Deleted => return None,
            Override::User(user) => user,
            Override::None => Arc::clone(self.file?),
        };
        if let Some(environment) = self.environment {
            Arc::make_mut(&mut user).copy_passwords(environment);
        }
        Some(self.kept.filter(|_| user.is_open()).map_or(user, Arc::clone))
    }
}

/// The sources of users that belong to this node, and how far the node has followed its cluster.
#[derive(Default)]
pub(super) struct NodeSources {
    /// The users in the configuration or the ACL file, as last loaded or saved.
    files: Users,
    /// The default user that the configured `requirepass` gives if the files declare none.
    implied_default: Option<Arc<User>>,
    environment: Option<User>,
    /// The count of the last cluster-wide ACL LOAD that this node has acted on.
    applied_loads: u64,
    /// The default user that stays in effect after ACL UNSET, because the files give it no password.
    kept_default: Option<Arc<User>>,
    edits: EditWatch,
    /// The number of records in the stored copy, including those that later lines replace.
    stored_records: usize,
}

/// The effect of one cluster-wide command.
#[derive(Default)]
pub struct UserChange {
    /// The new record of each user that the command changes.
    pub records: BTreeMap<Vec<u8>, UserRecord>,
    /// The command sets the passwords of the default user, even if to those that the record has already.
    pub sets_password: bool,
    /// For ACL LOAD, the users in the file of the node that runs the command.
    pub file_users: Option<Users>,
}

impl UserChange {
    /// Names a feature in the records that needs cluster version 7: roles, or a rule for a newer command.
    pub fn newer_feature(&self) -> Option<&[u8]> {
        self.records.iter().find_map(|(name, record)| match role_name(name) {
            Some(_) => Some(&b"role"[..]),
            None => record.as_bytes().split(|byte| *byte == b' ').find_map(super::foreign::newer_name),
        })
    }
}

/// The node's files.
impl Acl {
    /// Records the users that the configuration or the ACL file declares.
    pub fn set_file_users(&mut self, users: Users) {
        self.node.files = users;
        self.on_files_changed();
    }

    /// Like [`Acl::set_file_users`], for one user. `None` means that the files do not declare it.
    pub fn set_file_user(&mut self, name: &[u8], user: Option<Arc<User>>) {
        match user {
            Some(user) => self.node.files.insert(name.to_vec(), user),
            None => self.node.files.remove(name),
        };
    }

    /// Returns the users of [`Acl::set_file_users`].
    pub fn file_users(&self) -> &Users {
        &self.node.files
    }

    /// Records the `requirepass` that the next start would use.
    pub fn set_file_password(&mut self, config: &Config) {
        self.node.implied_default = Some(self.implied_default_user(config));
        self.on_files_changed();
    }

    /// Returns the default user that `config` gives if the files declare none.
    pub fn implied_default_user(&self, config: &Config) -> Arc<User> {
        Arc::new(self.with_password(self.unrestricted_default_user(), config))
    }

    /// Records that the current users were written to the file from which this node loads its users.
    pub fn on_users_saved(&mut self) {
        self.node.edits = EditWatch::default();
        self.node.kept_default = None;
        self.set_file_users(self.users.clone());
    }

    fn on_files_changed(&mut self) {
        if !self.is_open_without_override(self.node.files.get(DEFAULT_USER)) {
            self.node.kept_default = None;
        }
        self.mark_stored_users_outdated();
    }

    /// Records that the current passwords of the default user come from the environment.
    pub fn set_environment_password(&mut self) {
        self.node.environment = Some(User::clone(self.default_user()));
    }

    /// Returns true if `user` is the default user, and the environment gives it other passwords.
    pub fn contradicts_environment(&self, user: &User) -> bool {
        let passwords = |user: &User| (user.nopass, BTreeSet::from_iter(user.passwords().to_vec()));
        user.name == DEFAULT_USER
            && self.node.environment.as_ref().is_some_and(|own| passwords(own) != passwords(user))
    }

    /// Returns true if a restart without an override would admit clients without a password. `declared` is
    /// the default user in the files.
    pub fn is_open_without_override(&self, declared: Option<&Arc<User>>) -> bool {
        let file = declared.or(self.node.implied_default.as_ref());
        self.node.environment.is_none() && file.is_none_or(|user| user.is_open())
    }

    /// Ends the override of the default user. The user stays as it is if it would lose its last password.
    pub fn return_default_user_to_files(&mut self) {
        self.node.kept_default = self.must_authenticate().then(|| Arc::clone(self.default_user()));
        self.on_files_changed();
    }

    /// Returns true while [`Acl::return_default_user_to_files`] has kept the user.
    pub fn has_kept_default_user(&self) -> bool {
        self.node.kept_default.is_some() && !self.is_overridden(DEFAULT_USER)
    }

    /// Returns true if the default user would get other passwords, at once or at the next start, from files
    /// that do not declare it.
    pub fn has_password_beyond_requirepass(&self, config: &Config) -> bool {
        let passwords = self.default_user().passwords();
        let differs = |user: &Arc<User>| user.passwords() != passwords;
        self.node.environment.is_none()
            && !passwords.is_empty()
            && (differs(&self.implied_default_user(config)) || self.node.implied_default.iter().any(differs))
    }

    /// Returns the default user with the passwords in the files, if its override has none and the files
    /// have been edited since.
    pub fn default_with_edited_password(&self) -> Option<User> {
        let file = self.file_user(&self.node.files, DEFAULT_USER)?;
        let mut user = User::clone(self.default_user());
        let wins = user.nopass && !file.passwords().is_empty() && self.edited_names().contains(DEFAULT_USER);
        user.copy_passwords(file);
        wins.then_some(user)
    }

    fn file_user<'a>(&'a self, files: &'a Users, name: &[u8]) -> Option<&'a Arc<User>> {
        files.get(name).or(self.node.implied_default.as_ref().filter(|_| name == DEFAULT_USER))
    }
}

/// The cluster's records.
impl Acl {
    /// Records the result of a cluster-wide command for one user.
    pub fn record_replicated(&mut self, name: &[u8], record: UserRecord) {
        if record == UserRecord::Unset {
            self.node.edits.remove(name);
        }
        self.replicated.insert(name, record);
        for forgotten in self.replicated.forget_old_records(|name| self.node.files.contains_key(name)) {
            self.node.edits.remove(&forgotten);
        }
        self.mark_missing_in_copy(name);
    }

    /// Records the counts of the cluster-wide commands.
    pub fn record_counts(&mut self, counts: CommandCounts) {
        self.replicated.counts = counts;
        self.mark_stored_copy_incomplete();
    }

    /// Replaces all records, as from a snapshot.
    pub fn replace_replicated(&mut self, users: ReplicatedUsers) {
        let old = std::mem::replace(&mut self.replicated, users);
        self.replicated.keep_deletions(&old, |name| self.node.files.contains_key(name));
        self.mark_stored_users_outdated();
    }

    /// Returns the record that counts for the user `name`.
    pub fn record(&self, name: &[u8]) -> Option<&UserRecord> {
        self.recovered().and_then(|users| users.records.get(name)).or(self.replicated.records.get(name))
    }

    /// Returns all records that count.
    pub fn records(&self) -> impl Iterator<Item = (&[u8], &UserRecord)> {
        let recovered = self.recovered().map(|users| &users.records);
        let counts = move |(name, _): &(&Vec<u8>, _)| !recovered.is_some_and(|it| it.contains_key(*name));
        let records = self.replicated.records.iter().filter(counts).chain(recovered.into_iter().flatten());
        records.map(|(name, record)| (&name[..], record))
    }

    /// Returns the records that override the files.
    pub fn overrides(&self) -> impl Iterator<Item = (&[u8], &UserRecord)> {
        self.records().filter(|(_, record)| **record != UserRecord::Unset)
    }

    /// Returns true if a cluster-wide command has changed or deleted the user, and was not unset.
    pub fn is_overridden(&self, name: &[u8]) -> bool {
        self.record(name).is_some_and(|record| *record != UserRecord::Unset)
    }

    /// Returns true if the user `name` has an override that differs from the user in effect.
    pub fn differs_from_override(&self, name: &[u8]) -> bool {
        let current = self.user(name).map_or(UserRecord::Deleted, |user| UserRecord::Rules(user.describe()));
        self.is_overridden(name) && self.record(name) != Some(&current)
    }

    /// Returns true if this node's own files and environment would admit a client of `user`, and its request.
    pub fn is_allowed_without_cluster(&self, user: &User, request: &AclRequest<'_>) -> bool {
        let is_kept = user.name == DEFAULT_USER && self.has_kept_default_user();
        let has_overridden_role = user.roles().iter().any(|name| self.is_overridden(&role_key(name)));
        if !is_kept && !has_overridden_role && !self.is_overridden(&user.name) {
            return true;
        }
        self.file_user(&self.node.files, &user.name).is_some_and(|own| {
            own.enabled
                && own.nopass == user.nopass
                && !user.loses_password(own)
                && User::clone(own).linked_to(&self.node.files).check(request).is_ok()
        })
    }

    /// Returns the names of the overridden users that exist, or that the files would create.
    pub fn overridden_names(&self) -> impl Iterator<Item = &[u8]> {
        let matters = |(name, record): &(&[u8], &UserRecord)| {
            **record != UserRecord::Deleted || self.node.files.contains_key(*name)
        };
        self.overrides().filter(matters).map(|(name, _)| name)
    }

    /// Returns the user `name` as it is without local changes, or `None` if there is no such user.
    pub fn resolve_user(&self, name: &[u8]) -> Option<Arc<User>> {
        let is_default = name == DEFAULT_USER;
        let sources = Sources {
            file: self.file_user(&self.node.files, name),
            cluster: match self.cluster_user(name) {
                Some(user) => Override::User(Arc::new(user)),
                None if self.is_overridden(name) && !is_default => Override::Deleted,
                None => Override::None,
            },
            environment: self.node.environment.as_ref().filter(|_| is_default),
            kept: self.node.kept_default.as_ref().filter(|_| is_default && self.has_kept_default_user()),
        };
        sources.effective_user()
    }

    /// Builds a user from its replicated rules. Rules from a newer release may name unknown commands. The
    /// user is then disabled, because skipping a rule could grant a permission that the rule denies.
    pub fn cluster_user(&self, name: &[u8]) -> Option<User> {
        let UserRecord::Rules(rules) = self.record(name)? else { return None };
        Some(self.parse_rules(name, rules))
    }

    fn parse_rules(&self, name: &[u8], rules: &[u8]) -> User {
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

    /// Returns what CONFIG GET shows instead of `requirepass` if the cluster has given the default user
    /// another password: `#` and the hash, as in ACL LIST, or nothing for a user without a password.
    pub fn overriding_password(&self, requirepass: &[u8]) -> Option<Vec<u8>> {
        if !self.is_overridden(DEFAULT_USER) && !self.has_kept_default_user() {
            return None;
        }
        let hashes = self.default_user().passwords();
        let is_current =
            hashes.contains(&sha256_hex(requirepass)) || (hashes.is_empty() && requirepass.is_empty());
        (!is_current).then(|| hashes.first().map(|hash| format!("#{hash}").into_bytes()).unwrap_or_default())
    }
}

/// Cluster-wide commands.
impl Acl {
    /// Returns the user on which a cluster-wide command builds. That is the user in effect, except on a node
    /// that ignores the cluster's users.
    pub fn user_to_change(&self, name: &[u8]) -> Option<Arc<User>> {
        if self.is_overridden(name) { self.resolve_user(name) } else { self.user(name).cloned() }
    }

    /// Adds `user` to `change`. Unless the command `sets_password`, the cluster's passwords for the default
    /// user stay, because those of `user` may be from this node's environment.
    pub fn add_to_change(&self, change: &mut UserChange, mut user: User, sets_password: bool) {
        if user.name == DEFAULT_USER {
            match self.cluster_user(DEFAULT_USER).filter(|_| !sets_password) {
                Some(old) => user.copy_passwords(&old),
                None => change.sets_password |= sets_password,
            }
        }
        change.records.insert(user.name.clone(), UserRecord::Rules(user.describe()));
    }

    /// Returns the effect of a cluster-wide ACL LOAD, in which the edits in `file_users` replace their
    /// overrides. A file that lacks the default user does not define it, so that user keeps its password.
    pub fn change_for_load(&self, file_users: Users) -> UserChange {
        let mut change = UserChange::default();
        for (name, digests) in self.override_digests(&file_users) {
            match file_users.get(&name) {
                _ if !self.node.edits.is_edited(&name, digests) => {}
                Some(user) => {
                    self.add_to_change(&mut change, User::clone(user), self.node.environment.is_none())
                }
                None if name == DEFAULT_USER => {}
                None => _ = change.records.insert(name, UserRecord::Deleted),
            }
        }
        UserChange { file_users: Some(file_users), ..change }
    }

    /// Returns the names of the users that would still differ from `file_users` after loading them.
    pub fn names_that_resist_load(&self, file_users: &Users) -> Vec<Vec<u8>> {
        let digests = self.override_digests(file_users).into_iter();
        let overridden =
            digests.filter(|(_, digests)| digests.cluster != digests.files).map(|(name, _)| name);
        let is_kept =
            self.has_kept_default_user() && self.is_open_without_override(file_users.get(DEFAULT_USER));
        let names = overridden.chain(is_kept.then(|| DEFAULT_USER.to_vec()));
        names.filter(|name| name != DEFAULT_USER || file_users.contains_key(name)).collect()
    }

    /// Returns true once for each cluster-wide ACL LOAD, or for several that have arrived together.
    pub fn take_new_load(&mut self) -> bool {
        let loads = self.replicated.counts.loads;
        std::mem::replace(&mut self.node.applied_loads, loads) < loads
    }
}

/// The stored copy, and the edits that lose to an override.
impl Acl {
    fn recovered(&self) -> Option<&ReplicatedUsers> {
        match &self.stored {
            StoredUsers::Recovering(users) => Some(users),
            StoredUsers::Outdated | StoredUsers::Lacks(_) | StoredUsers::Current => None,
        }
    }

    /// Records that the stored copy must be written again. Does nothing during recovery.
    pub fn mark_stored_users_outdated(&mut self) {
        if self.recovered().is_none() {
            self.stored = StoredUsers::Outdated;
        }
    }

    /// Records that lines about something other than users must be appended to the stored copy.
    pub fn mark_stored_copy_incomplete(&mut self) {
        self.mark_missing_in_copy(DEFAULT_USER);
    }

    fn mark_missing_in_copy(&mut self, name: &[u8]) {
        match &mut self.stored {
            StoredUsers::Current => self.stored = StoredUsers::Lacks([name.to_vec()].into()),
            // A long replay must not collect the names of all short-lived users.
            StoredUsers::Lacks(names) if names.len() < self.replicated.records.len() + RECENT_DELETIONS => {
                names.insert(name.to_vec());
            }
            _ => self.mark_stored_users_outdated(),
        }
    }

    /// Begins the recovery with the lines of [`Acl::update_stored_copy`].
    pub fn recover_stored_copy(&mut self, lines: &[String]) {
        let users = ReplicatedUsers::decode(lines);
        self.node.applied_loads = users.counts.loads;
        self.node.edits = EditWatch::decode(DIGESTS, lines);
        // No line removes the digests of an override that has ended.
        for (name, _) in users.records.iter().filter(|(_, record)| **record == UserRecord::Unset) {
            self.node.edits.remove(name);
        }
        let kept = lines.iter().find_map(|line| match &split_args(line.as_bytes())?[..] {
            [first, name, rules] if first == KEPT => Some(Arc::new(self.parse_rules(name, rules))),
            _ => None,
        });
        self.node.kept_default = kept;
        self.stored = StoredUsers::Recovering(users);
        self.on_files_changed();
    }

    /// Drops the records of the stored copy, because the node has caught up. The caller ends the recovery.
    pub fn on_caught_up(&mut self) {
        if let StoredUsers::Recovering(stored) = &mut self.stored {
            self.replicated
                .keep_deletions(&std::mem::take(stored), |name| self.node.files.contains_key(name));
        }
    }

    /// Like [`Acl::update_stored_copy`], but only for the changed users, whose lines can be appended. Returns
    /// `None` if more has changed, or if most lines of the copy would be obsolete.
    pub fn update_changed_lines(&mut self) -> Option<Vec<String>> {
        let StoredUsers::Lacks(names) = &mut self.stored else { return None };
        self.node.stored_records += names.len();
        if self.node.stored_records > 2 * self.replicated.records.len() + RECENT_DELETIONS {
            return None;
        }
        let mut lines = Vec::new();
        for name in std::mem::take(names) {
            // A deletion that is forgotten already has no line to replace the user's old one.
            if self.record(&name).is_none() && name != DEFAULT_USER {
                return None;
            }
            lines.extend(self.replicated.encode_record(&name));
            if let Some(record) = self.record(&name).filter(|record| **record != UserRecord::Unset) {
                let digests = self.digests(&self.node.files, &name, record);
                self.node.edits.update_entry(name.clone(), digests);
                lines.extend(self.node.edits.encode_entry(DIGESTS, &name));
            }
            lines.extend(self.replicated.encode_counts().filter(|_| name == DEFAULT_USER));
        }
        self.stored = StoredUsers::Current;
        Some(lines)
    }

    /// Compares the files with the overrides, and returns the new lines of the stored copy.
    pub fn update_stored_copy(&mut self) -> Vec<String> {
        self.replicated.forget_undeclared(|name| self.node.files.contains_key(name));
        let digests = self.override_digests(&self.node.files);
        let node = &mut self.node;
        node.edits.update(digests.into_iter());
        node.stored_records = self.replicated.records.len();
        self.stored = StoredUsers::Current;
        let mut lines = [self.replicated.encode(), node.edits.encode(DIGESTS)].concat();
        lines.extend(node.kept_default.iter().map(|it| join_delimited(&[KEPT, &it.name], &it.describe())));
        lines
    }

    /// Returns the names of the users whose edit in the files has no effect.
    pub fn edited_names(&self) -> &BTreeSet<Vec<u8>> {
        self.node.edits.edited()
    }

    fn override_digests(&self, files: &Users) -> Vec<(Vec<u8>, EntryDigests)> {
        self.overrides().map(|(name, record)| (name.to_vec(), self.digests(files, name, record))).collect()
    }

    fn digests(&self, files: &Users, name: &[u8], record: &UserRecord) -> EntryDigests {
        // CONFIG REWRITE saves a deletion as a blank user if an included file declares that user.
        let is_deletion = |user: &User| {
            *user == User::new(name, self.rule_context(false)) && user.describe() != record.as_bytes()
        };
        let file_user = self.file_user(files, name).filter(|user| !is_deletion(user));
        let file_rules = file_user.map(|user| user.describe()).unwrap_or_default();
        let [cluster, files] = [record.as_bytes(), &file_rules].map(|rules| self.digest(name, rules));
        EntryDigests { cluster, files }
    }

    /// Ignores the order of the passwords, and all of them if the environment replaces those in the files.
    fn digest(&self, name: &[u8], rules: &[u8]) -> u64 {
        let is_password = |word: &&[u8]| word.starts_with(b"#") || *word == b"nopass";
        let (mut passwords, others): (Vec<&[u8]>, _) =
            rules.split(|byte| *byte == b' ').partition(is_password);
        if name == DEFAULT_USER && self.node.environment.is_some() {
            passwords.clear();
        }
        passwords.sort();
        crc64(&[others, passwords].concat().join(&b' '))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{CommandCatalog, RuleOrigin};

    const PASSWORDS: [&str; 5] = ["file", "env", "a", "b", "any"];

    /// One node. `cluster` is the replicated state, and `copy` is the stored copy.
    struct Node {
        acl: Acl,
        cluster: ReplicatedUsers,
        copy: Vec<String>,
    }

    impl Node {
        /// Starts with a password from the file, from the environment or from neither.
        fn start(&mut self, password: &str) {
            let config = Config { requirepass: password.into(), ..Config::default() };
            let acl = &mut self.acl;
            *acl = Acl::new(CommandCatalog::new(Vec::new()));
            acl.replace(acl.default_with_password(&config));
            if password == "env" {
                acl.set_environment_password();
            }
            acl.set_file_password(&config);
            acl.recover_stored_copy(&self.copy);
            acl.replace_replicated(self.cluster.clone());
            acl.on_caught_up();
        }

        fn set_user(&mut self, rules: &str) {
            let (rules, acl) = (Vec::from_iter(rules.split(' ').map(str::as_bytes)), &mut self.acl);
            let base = acl.user_to_change(DEFAULT_USER);
            let user = acl.apply_rules(DEFAULT_USER, base.as_ref(), &rules, false, RuleOrigin::Complete);
            let mut change = UserChange::default();
            acl.add_to_change(
                &mut change,
                user.unwrap(),
                rules.iter().any(|rule| User::is_password_rule(rule)),
            );
            acl.record_replicated(DEFAULT_USER, change.records[DEFAULT_USER].clone());
        }

        /// Runs a step, and returns the passwords that then log in.
        fn run(&mut self, step: &str) -> String {
            match step.strip_prefix("start") {
                Some(password) => self.start(password.trim()),
                None if step == "other node" => {
                    let mut other = Node {
                        acl: Acl::new(CommandCatalog::new(Vec::new())),
                        copy: Vec::new(),
                        cluster: self.cluster.clone(),
                    };
                    other.run("start a");
                    other.run("-@all");
                    self.acl.replace_replicated(other.cluster);
                }
                None if step == "unset" => {
                    self.acl.record_replicated(DEFAULT_USER, UserRecord::Unset);
                    self.acl.return_default_user_to_files();
                }
                None => self.set_user(step),
            }
            (self.copy, self.cluster) = (self.acl.update_stored_copy(), self.acl.replicated.clone());
            let user = self.acl.resolve_user(DEFAULT_USER).unwrap();
            let user = self.acl.replace(User::clone(&user));
            Vec::from_iter(PASSWORDS.into_iter().filter(|word| user.check_password(word.as_bytes())))
                .join(" ")
        }
    }

    #[test]
    fn appended_lines_recover_like_a_new_copy_and_stay_few() {
        let acl = Acl::new(CommandCatalog::new(Vec::new()));
        let mut node = Node { acl, cluster: ReplicatedUsers::default(), copy: Vec::new() };
        node.run("start");
        let (acl, mut copy, mut rewrites) = (&mut node.acl, Vec::new(), 0);
        for step in 0..3000_u64 {
            let rules = match step % 7 {
                0 => String::new(),
                3 => "unset".to_owned(),
                _ => format!("on ~{step}"),
            };
            acl.record_replicated(
                format!("u {}", step % 50).as_bytes(),
                UserRecord::from_bytes(rules.as_ref()),
            );
            if step % 100 == 0 {
                acl.record_counts(CommandCounts { password_changes: step, loads: 12 });
            }
            match acl.update_changed_lines() {
                Some(lines) => copy.extend(lines),
                None => (copy, rewrites) = (acl.update_stored_copy(), rewrites + 1),
            }
        }
        assert_eq!(rewrites, 2);
        let recover = |lines: &[String]| {
            let mut acl = Acl::new(CommandCatalog::new(Vec::new()));
            acl.recover_stored_copy(lines);
            let mut records = acl.recovered().unwrap().encode();
            records.sort();
            (records, acl.node.edits.encode(DIGESTS))
        };
        let whole = acl.update_stored_copy();
        assert_eq!(recover(&copy), recover(&whole));
        // A power cut can leave any beginning of a line.
        let torn = whole.iter().flat_map(|line| (0..line.len()).map(|len| line[..len].to_owned()));
        let (users, edits) = recover(&[whole.clone(), torn.collect()].concat());
        assert_eq!((users, edits), recover(&whole));
    }

    #[test]
    fn stored_copy_has_no_user_of_a_batch_with_more_deletions_than_are_remembered() {
        let mut acl = Acl::new(CommandCatalog::new(Vec::new()));
        let names = Vec::from_iter((0..3 * RECENT_DELETIONS).map(|number| format!("u{number}").into_bytes()));
        for name in &names {
            acl.record_replicated(name, UserRecord::from_bytes(b"on nopass"));
        }
        let (copy, deleted) = (acl.update_stored_copy(), &names[..RECENT_DELETIONS + 1]);
        for name in deleted {
            acl.record_replicated(name, UserRecord::Deleted);
        }
        let appended = acl.update_changed_lines().map(|lines| [copy, lines].concat());
        let copy = appended.unwrap_or_else(|| acl.update_stored_copy());
        acl.recover_stored_copy(&copy);
        assert!(deleted.iter().all(|name| acl.resolve_user(name).is_none()));
    }

    #[test]
    fn default_user_has_the_right_passwords_through_restarts_and_repetitions() {
        const OPEN: &str = "file env a b any";
        let histories: [&[(&str, &str)]; 6] = [
            &[("start env", "env"), ("other node", "env")],
            &[("start file", "file"), (">a", "file a"), ("start b", "file a"), ("unset", "b")],
            &[("start", OPEN), (">a", "a"), ("start env", "env"), ("-@all", "env"), ("start", "a")],
            &[("start file", "file"), (">a", "file a"), ("start env", "env"), ("unset", "env")],
            &[
                ("start", OPEN),
                (">a", "a"),
                ("unset", "a"),
                ("start", "a"),
                ("start b", "b"),
                ("start", OPEN),
            ],
            &[("start", OPEN), (">a", "a"), ("unset", "a"), ("nopass", OPEN), ("unset", OPEN)],
        ];
        for history in histories {
            let acl = Acl::new(CommandCatalog::new(Vec::new()));
            let mut node = Node { acl, cluster: ReplicatedUsers::default(), copy: Vec::new() };
            for (step, expected) in history {
                assert_eq!(node.run(step), *expected, "'{step}' in {history:?}");
            }
        }
    }
}
