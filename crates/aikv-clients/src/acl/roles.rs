//! Roles, as in Valkey 9.2: named selectors that users hold in addition to their own. A role is a [`User`]
//! that cannot log in, and whose name is a [`role_key`].
//!
//! Each user in effect is linked to the current version of its roles. A role only grants, so a missing one
//! counts as empty. Users and roles may therefore arrive in any order, and from different sources.

use super::{Acl, User, Users};
use aikv_config::{role_key, role_name};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Checks that files and `role=` rules can represent the name of a role.
///
/// # Errors
/// Returns the reason in Valkey's words.
pub fn check_role_name(name: &[u8]) -> Result<(), &'static str> {
    match name.iter().find(|byte| !byte.is_ascii_graphic() || b",\"'\\".contains(byte)) {
        None if name.is_empty() => Err("Role names can't be empty"),
        None => Ok(()),
        Some(b',') => Err("Role names can't contain commas"),
        Some(b'"' | b'\'' | b'\\') => Err("Role names can't contain quotes or backslashes"),
        Some(_) => Err("Role names can only contain printable ASCII characters"),
    }
}

/// Links the users for which `is_affected` returns true to the roles in `users`.
pub(super) fn link_roles(users: &mut Users, is_affected: impl Fn(&User) -> bool) {
    let affected = users.values().filter(|user| is_affected(user));
    for user in Vec::from_iter(affected.map(|user| User::clone(user).linked_to(users))) {
        users.insert(user.name.clone(), Arc::new(user));
    }
}

impl Acl {
    /// Looks up a user by a name from a client, which must not reach a role this way.
    pub fn named_user(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.users.get(name).filter(|user| !user.is_role())
    }

    /// Iterates over the users that hold the role `name`.
    pub fn role_members<'a>(&'a self, name: &'a [u8]) -> impl Iterator<Item = &'a Arc<User>> {
        self.users.values().filter(move |user| user.has_role(name))
    }

    /// Updates the members if `key` is that of a role that was added or removed.
    pub(super) fn on_entry_changed(&mut self, key: &[u8]) {
        if let Some(name) = role_name(key) {
            link_roles(&mut self.users, |user| user.has_role(name));
        }
    }

    /// Returns the roles and then the users, as a file must declare them. A missing role that a user holds is
    /// included as an empty one, because the file could not be loaded otherwise.
    pub(super) fn declared_entries(&self) -> Vec<Arc<User>> {
        let (mut roles, users): (Vec<_>, Vec<_>) = self.users.values().cloned().partition(|it| it.is_role());
        let incomplete = users.iter().filter(|user| user.linked_roles().len() < user.roles().len());
        let held = BTreeSet::from_iter(incomplete.flat_map(|user| user.roles()).map(|name| role_key(name)));
        let missing = held.iter().filter(|key| !self.users.contains_key(*key));
        roles.extend(missing.map(|key| self.blank_user(key)));
        [roles, users].concat()
    }
}
