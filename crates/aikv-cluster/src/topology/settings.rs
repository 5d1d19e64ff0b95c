//! The ACL users and the options that all nodes of a sharded cluster share (`cluster-wide-settings`). Their
//! contents are opaque here. The proposing node computes a change from one revision, and the topology accepts
//! the change only if that revision is still current.

use super::shared_map::SharedMap;
use super::{TopologyChange, TopologyError};
use crate::byte_string::ByteString;
use crate::ids::Revision;
use aikv_sys::util::digest::sha256_hex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// Limit for the size of the users and options. The Raft thread encodes all of them for each snapshot.
const MAX_SETTINGS_BYTES: usize = 8 << 20;
/// Limit for the names of the deletions that the topology remembers.
const MAX_DELETED_BYTES: usize = 1 << 20;
/// The number of deletions that the topology remembers. Each node keeps the older ones that its files need.
const MAX_DELETIONS: usize = 1024;

/// The name and the rules of a user. The rules are empty for a deleted user, and `None` for an unset one.
pub type UserRules<'a> = (&'a [u8], Option<&'a [u8]>);

/// A user that was changed, deleted or unset.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SharedUser {
    /// The rules of ACL LIST, which include password hashes. Empty if the user was deleted or unset.
    rules: ByteString,
    /// The digest of the `ACL SETUSER` that made the latest change, or empty.
    command_digest: String,
    /// The user was returned to each node's files. Such an entry is forgotten like a deletion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_unset: bool,
}

impl SharedUser {
    fn is_deleted(&self) -> bool {
        self.rules.0.is_empty()
    }

    /// Returns `None` for an unset user.
    fn rules(&self) -> Option<&[u8]> {
        (!self.is_unset).then_some(&self.rules.0)
    }
}

impl fmt::Debug for SharedUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_deleted() { "deleted" } else { "SharedUser(..)" })
    }
}

/// The shared users and options of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSettings {
    revision: Revision,
    users: SharedMap<SharedUser>,
    /// The names of the deleted entries in `users`, oldest first.
    deleted: VecDeque<ByteString>,
    /// Some older deletions have been dropped.
    has_forgotten_deletions: bool,
    options: BTreeMap<ByteString, ByteString>,
    /// Counts the commands that have set the passwords of the default user.
    #[serde(default)]
    password_changes: u64,
    /// Counts the ACL LOAD commands.
    #[serde(default)]
    loads: u64,
}

/// A change of [`SharedSettings`]. An empty change only confirms that its base is the current revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsChange {
    /// The revision from which the change was computed.
    base: Revision,
    users: BTreeMap<ByteString, SharedUser>,
    /// `None` removes the option.
    options: BTreeMap<ByteString, Option<ByteString>>,
    /// The change counts toward [`SharedSettings::password_changes`].
    #[serde(default)]
    pub sets_password: bool,
    /// The change counts toward [`SharedSettings::loads`].
    #[serde(default)]
    pub loads_files: bool,
}

impl SettingsChange {
    /// Returns true if this entry of the metadata log holds such a change.
    pub(crate) fn is_in_entry(entry: &[u8]) -> bool {
        #[derive(Deserialize)]
        struct Entry {
            change: TopologyChange,
        }
        matches!(serde_json::from_slice(entry), Ok(Entry { change: TopologyChange::Configure(_) }))
    }

    /// Sets a user. `command_digest` is what [`SharedSettings::is_latest_command`] will recognize.
    pub fn set_user(&mut self, name: &[u8], rules: Vec<u8>, command_digest: String) {
        self.users
            .insert(name.into(), SharedUser { rules: ByteString(rules), command_digest, is_unset: false });
    }

    /// Deletes a user, even one that only a node's files declare.
    pub fn delete_user(&mut self, name: &[u8]) {
        self.users.insert(name.into(), SharedUser::default());
    }

    /// Returns a user to each node's files.
    pub fn unset_user(&mut self, name: &[u8]) {
        self.users.insert(name.into(), SharedUser { is_unset: true, ..SharedUser::default() });
    }

    /// Sets an option. `None` returns it to each node's own configuration.
    pub fn set_option(&mut self, name: &str, value: Option<Vec<u8>>) {
        self.options.insert(name.as_bytes().into(), value.map(ByteString));
    }
}

impl SharedSettings {
    /// Returns the revision that identifies this state of the settings.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns true if the settings have never been changed.
    pub fn is_initial(&self) -> bool {
        self.revision == Revision::default()
    }

    /// Iterates over the users. The deleted and unset ones come last, with the oldest first.
    pub fn users(&self) -> impl Iterator<Item = UserRules<'_>> {
        let existing = self.existing_users().map(|(name, user)| (name, user.rules()));
        existing.chain(self.deleted.iter().map(|name| (&name.0[..], self.rules(&name.0))))
    }

    fn existing_users(&self) -> impl Iterator<Item = (&[u8], &SharedUser)> {
        self.users.iter().filter(|(_, user)| !user.is_deleted())
    }

    fn rules(&self, name: &[u8]) -> Option<&[u8]> {
        self.users.get(name)?.rules()
    }

    /// Returns the entries of [`SharedSettings::users`] that are new since `old`. Returns `None` if more
    /// than old deletions have disappeared, as in a merge.
    pub fn user_changes_since<'a>(&'a self, old: &'a SharedSettings) -> Option<Vec<UserRules<'a>>> {
        let mut changes = Vec::new();
        for (name, user) in self.users.changes_since(&old.users) {
            match user {
                Some(user) => changes.push((name, user.rules())),
                None if self.has_forgotten_deletions && old.users.get(name)?.is_deleted() => {}
                None => return None,
            }
        }
        (!old.is_initial()).then_some(changes)
    }

    /// Returns the number of commands that have set the passwords of the default user.
    pub fn password_changes(&self) -> u64 {
        self.password_changes
    }

    /// Returns the number of ACL LOAD commands.
    pub fn loads(&self) -> u64 {
        self.loads
    }

    /// Iterates over the names and values of the options.
    pub fn options(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.options.iter().map(|(name, value)| (&name.0[..], &value.0[..]))
    }

    /// Returns true if the command with this digest has made the latest change of the user `name`.
    pub fn is_latest_command(&self, name: &[u8], command_digest: &str) -> bool {
        self.users.get(name).is_some_and(|user| user.command_digest == command_digest)
    }

    /// Returns the names of the existing users and of the options that `other` has no entry for.
    pub fn missing_in<'a>(&'a self, other: &'a SharedSettings) -> impl Iterator<Item = &'a [u8]> {
        let users = self.existing_users().map(|(name, _)| name).filter(|it| other.users.get(it).is_none());
        let options = self.options.keys().filter(|name| !other.options.contains_key(name));
        users.chain(options.map(|name| &name.0[..]))
    }

    /// Returns an empty change that is based on this revision.
    pub fn begin_change(&self) -> SettingsChange {
        SettingsChange {
            base: self.revision,
            users: BTreeMap::new(),
            options: BTreeMap::new(),
            sets_password: false,
            loads_files: false,
        }
    }

    /// Checks the size of a change before it is proposed.
    ///
    /// # Errors
    /// Fails if the settings would grow beyond their limit, or if the change alone exceeds it. The names of
    /// all users are below the limit, so users can always be deleted.
    pub fn check_size(&self, change: &SettingsChange) -> Result<(), TopologyError> {
        let mut after = self.clone();
        after.apply(change)?;
        let name_bytes: usize = change.users.keys().map(|name| name.0.len()).sum();
        if name_bytes > MAX_SETTINGS_BYTES || after.bytes() > MAX_SETTINGS_BYTES.max(self.bytes()) {
            return Err(TopologyError::SettingsTooLarge(MAX_SETTINGS_BYTES));
        }
        Ok(())
    }

    fn bytes(&self) -> usize {
        let entries = self.existing_users().map(|(name, user)| (name, &user.rules.0[..]));
        entries.chain(self.options()).map(|(name, contents)| name.len() + contents.len()).sum()
    }

    pub(super) fn apply(&mut self, change: &SettingsChange) -> Result<(), TopologyError> {
        if change.base != self.revision {
            return Err(TopologyError::SettingsChanged);
        }
        self.password_changes += u64::from(change.sets_password);
        self.loads += u64::from(change.loads_files);
        // Every release must reach the same revision, or their nodes would accept different changes.
        let mut is_changed = change.sets_password || change.loads_files;
        for (name, user) in &change.users {
            is_changed |= self.insert_user(&name.0, user);
        }
        for (name, value) in &change.options {
            let old = match value {
                Some(value) => self.options.insert(name.clone(), value.clone()),
                None => self.options.remove(name),
            };
            is_changed |= old != *value;
        }
        self.forget_old_deletions(change);
        self.revision.0 += u64::from(is_changed);
        Ok(())
    }

    /// Returns false if the entry was there already.
    fn insert_user(&mut self, name: &[u8], user: &SharedUser) -> bool {
        let old = self.users.get(name);
        match (old.is_some_and(SharedUser::is_deleted), user.is_deleted()) {
            (false, true) => self.deleted.push_back(name.into()),
            (true, false) => self.deleted.retain(|other| other.0 != name),
            _ => {}
        }
        let is_new = old != Some(user);
        self.users.insert(name, user.clone());
        is_new
    }

    /// Keeps all deletions of `change`, however many they are, so that every running node sees them.
    fn forget_old_deletions(&mut self, change: &SettingsChange) {
        let mut bytes: usize = self.deleted.iter().map(|name| name.0.len()).sum();
        while (self.deleted.len() > MAX_DELETIONS || bytes > MAX_DELETED_BYTES)
            && let Some(name) = self.deleted.pop_front_if(|name| !change.users.contains_key(name))
        {
            bytes -= name.0.len();
            self.users.remove(&name.0);
            self.has_forgotten_deletions = true;
        }
    }

    /// Returns true if a user without an entry may have been deleted all the same.
    pub fn has_forgotten_deletions(&self) -> bool {
        self.has_forgotten_deletions
    }

    /// Replaces the rules of each user with their digest, which suffices to check a merge.
    pub fn hide_rules(&mut self) {
        for (name, user) in self.clone().existing_users() {
            let rules = ByteString(sha256_hex(&user.rules.0).into_bytes());
            self.users.insert(name, SharedUser { rules, ..SharedUser::default() });
        }
    }

    /// Returns the settings after a merge. No cluster of several nodes changes its users or options that way.
    /// The new revision is higher than both, so that no pending change of either cluster is applied.
    pub(super) fn merge(own: MergeSide<'_>, other: MergeSide<'_>) -> Result<SharedSettings, TopologyError> {
        if own.settings.is_initial() && other.settings.is_initial() {
            return Ok(SharedSettings::default());
        }
        let mut merged = match (own.is_single_node, other.is_single_node) {
            (true, false) => other.settings.clone(),
            (false, true) => own.settings.clone(),
            (true, true) => own.settings.with_entries_of(other.settings)?,
            (false, false) => {
                other.settings.check_contained_in(own.settings)?;
                own.settings.check_contained_in(other.settings)?;
                own.settings.clone()
            }
        };
        merged.revision = Revision(own.settings.revision.max(other.settings.revision).0 + 1);
        Ok(merged)
    }

    fn with_entries_of(&self, other: &SharedSettings) -> Result<SharedSettings, TopologyError> {
        let mut merged = self.clone();
        for (name, user) in other.users.iter().filter(|(_, user)| !user.is_unset) {
            merged.insert_user(name, user);
        }
        merged.options.extend(other.options.clone());
        self.check_contained_in(&merged)?;
        Ok(merged)
    }

    fn check_contained_in(&self, other: &SharedSettings) -> Result<(), TopologyError> {
        let differs = |name: &&[u8]| self.rules(name).is_some_and(|own| other.rules(name) != Some(own));
        if let Some(name) = self.users.iter().map(|(name, _)| name).find(differs) {
            return Err(TopologyError::UserDiffers(name.escape_ascii().to_string()));
        }
        match self.options.iter().find(|(name, value)| other.options.get(name) != Some(value)) {
            Some((name, _)) => Err(TopologyError::OptionDiffers(name.0.escape_ascii().to_string())),
            None => Ok(()),
        }
    }
}

/// One of the two clusters of a merge.
pub(super) struct MergeSide<'a> {
    pub(super) settings: &'a SharedSettings,
    pub(super) is_single_node: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Empty rules delete the user.
    fn change(settings: &SharedSettings, users: &[(&str, &str)]) -> SettingsChange {
        let mut change = settings.begin_change();
        for (name, rules) in users {
            change.set_user(name.as_bytes(), rules.as_bytes().to_vec(), String::new());
        }
        change
    }

    fn with_users(users: &[(&str, &str)]) -> SharedSettings {
        let mut settings = SharedSettings::default();
        assert_eq!(settings.apply(&change(&settings, users)), Ok(()));
        settings
    }

    #[test]
    fn change_needs_the_current_revision_even_if_it_is_empty() {
        let mut settings = with_users(&[("app", "on")]);
        let [same, first, empty] =
            [&[("app", "on")][..], &[("app", "off")], &[]].map(|users| change(&settings, users));
        let results = [same, first, empty].map(|change| settings.apply(&change));
        assert_eq!(results, [Ok(()), Ok(()), Err(TopologyError::SettingsChanged)]);
    }

    #[test]
    fn full_settings_refuse_a_user_and_accept_a_deletion() {
        let settings = with_users(&[("a", &"x".repeat(MAX_SETTINGS_BYTES - 4))]);
        let check = |name, rules| settings.check_size(&change(&settings, &[(name, rules)]));
        assert_eq!(check("b", "off"), Err(TopologyError::SettingsTooLarge(MAX_SETTINGS_BYTES)));
        assert_eq!([check("b", "on"), check("b", "")], [Ok(()), Ok(())]);
    }

    #[test]
    fn setting_the_same_password_again_raises_the_revision() {
        let user = [("default", "on #hash")];
        let mut settings = with_users(&user);
        let repeated = SettingsChange { sets_password: true, ..change(&settings, &user) };
        assert_eq!(settings.apply(&repeated), Ok(()));
        assert_eq!((settings.revision(), settings.password_changes()), (Revision(2), 1));
    }

    #[test]
    fn changes_of_users_are_listed_unless_a_user_has_disappeared() {
        let old = with_users(&[("app", "on"), ("web", "on")]);
        let mut new = old.clone();
        assert_eq!(new.apply(&change(&old, &[("app", ""), ("web", "on")])), Ok(()));
        assert_eq!(new.user_changes_since(&old), Some(vec![(&b"app"[..], Some(&b""[..]))]));
        assert_eq!(with_users(&[("web", "on")]).user_changes_since(&new), None);
    }

    #[test]
    fn only_the_latest_deletions_are_kept() {
        let mut settings = with_users(&[("kept", "on")]);
        for number in 0..=MAX_DELETIONS {
            assert_eq!(settings.apply(&change(&settings, &[(&number.to_string(), "")])), Ok(()));
        }
        let first = Vec::from_iter(settings.users().take(2));
        assert_eq!(first, [(&b"kept"[..], Some(&b"on"[..])), (b"1", Some(b""))]);
        assert_eq!(settings.users().count(), MAX_DELETIONS + 1);
        assert!(settings.has_forgotten_deletions());

        let names = Vec::from_iter((0..2 * MAX_DELETIONS).map(|number| format!("u{number}")));
        let settings = with_users(&Vec::from_iter(names.iter().map(|name| (&name[..], ""))));
        assert!(settings.users().count() == names.len() && !settings.has_forgotten_deletions());
    }

    #[test]
    fn merge_changes_no_cluster_of_several_nodes() {
        let (app, other_app, web) = ([("app", "on")], [("app", "off")], [("web", "on")]);
        let merge = |own: &[(&str, &str)], is_own_single, other: &[(&str, &str)], is_other_single| {
            let own = MergeSide { settings: &with_users(own), is_single_node: is_own_single };
            let other = MergeSide { settings: &with_users(other), is_single_node: is_other_single };
            SharedSettings::merge(own, other).map(|merged| merged.users)
        };
        let (only_app, differs) =
            (Ok(with_users(&app).users), Err(TopologyError::UserDiffers("app".to_owned())));
        assert_eq!(merge(&app, false, &other_app, true), only_app);
        assert_eq!(merge(&web, true, &app, false), only_app);
        assert_eq!(merge(&app, false, &app, false), only_app);
        assert_eq!(merge(&app, true, &web, true), Ok(with_users(&[app[0], web[0]]).users));
        assert_eq!(merge(&app, true, &other_app, true), differs);
        assert_eq!(merge(&app, false, &[], false), differs);
        assert_eq!(merge(&[], false, &[("app", "")], false), differs);
    }

    #[test]
    fn debug_output_and_handshake_show_no_rules() {
        let mut settings = with_users(&[("app", "#hash")]);
        assert!(!format!("{settings:?}").contains(&format!("{:?}", b"#hash")));
        settings.hide_rules();
        assert!(settings.users().all(|(_, rules)| !rules.unwrap().starts_with(b"#")));
    }
}
