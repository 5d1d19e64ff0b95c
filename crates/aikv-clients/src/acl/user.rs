//! ACL users. A stored user is never modified. Rules are applied to a copy, which then replaces the stored
//! user, so an invalid rule changes nothing.

use super::catalog::{CommandCatalog, CommandId};
use super::selector::{ChannelMatch, READ, Selector, WRITE};
use super::{AclRequest, Denial, RuleError, Users, check_role_name};
use crate::pubsub::{SubscriptionKind, Subscriptions};
use aikv_config::{role_key, role_name};
use aikv_db::command::spec::access;
use aikv_db::keyspace::listing::ReadableKeys;
use aikv_db::value::{Entry, timeseries};
use aikv_sys::util::digest::sha256_hex;
use aikv_sys::util::quote::split_args;
use std::sync::Arc;

/// An ACL user: credentials, one or more selectors, and roles. This type also represents a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The case-sensitive name that AUTH takes, or the key of a role.
    pub name: Vec<u8>,
    /// The `on` flag. Clients cannot authenticate as a disabled user.
    pub enabled: bool,
    /// Whether any password is accepted.
    pub nopass: bool,
    /// The `sanitize-payload` flag. RESTORE payloads are always validated, so the flag only affects the
    /// statistics. When the `sanitize-dump-payload` option is `clients`, this user's payloads are counted as
    /// sanitized only if the flag is set.
    pub sanitize_payload: bool,
    /// SHA-256 hashes of the passwords, in hex.
    passwords: Vec<String>,
    /// Never empty. The first one is the root selector.
    selectors: Vec<Selector>,
    /// The names of the roles that this user holds, in the order of their assignment.
    roles: Vec<Vec<u8>>,
    linked: LinkedRoles,
}

/// The versions of a user's roles that are in effect. They are no part of the user's definition, so
/// comparisons ignore them.
#[derive(Clone, Debug, Default, Eq)]
struct LinkedRoles(Vec<Arc<User>>);

impl PartialEq for LinkedRoles {
    fn eq(&self, _: &LinkedRoles) -> bool {
        true
    }
}

/// The inputs needed to apply ACL rules.
#[derive(Clone, Copy)]
pub struct RuleContext<'a> {
    /// The commands to which rules can refer.
    pub catalog: &'a CommandCatalog,
    /// `acl-pubsub-default`: whether new selectors allow all channels.
    pub all_channels: bool,
    /// Has the roles that a rule may assign. With `None`, a rule may also assign a missing role.
    pub known: Option<&'a Users>,
}

impl User {
    /// Creates a disabled user that has no passwords and may not run any command.
    pub fn new(name: &[u8], rules: RuleContext<'_>) -> User {
        User {
            name: name.to_vec(),
            enabled: false,
            nopass: false,
            sanitize_payload: true,
            passwords: Vec::new(),
            selectors: vec![Selector::new(rules)],
            roles: Vec::new(),
            linked: LinkedRoles::default(),
        }
    }

    /// Returns the user's own selectors, starting with the root selector.
    pub fn selectors(&self) -> &[Selector] {
        &self.selectors
    }

    /// Iterates over the own selectors and those of the roles. Every permission check must use these.
    fn granting_selectors(&self) -> impl Iterator<Item = &Selector> {
        self.selectors.iter().chain(self.linked.0.iter().flat_map(|role| &role.selectors))
    }

    /// Returns true if this is a role and not a user.
    pub fn is_role(&self) -> bool {
        role_name(&self.name).is_some()
    }

    /// Returns the names of the roles that this user holds.
    pub fn roles(&self) -> &[Vec<u8>] {
        &self.roles
    }

    /// Returns true if this user holds the role `name`.
    pub fn has_role(&self, name: &[u8]) -> bool {
        self.roles.iter().any(|held| held == name)
    }

    /// Returns the roles that grant permissions to this version of the user.
    pub fn linked_roles(&self) -> &[Arc<User>] {
        &self.linked.0
    }

    /// Gives this user the permissions that its roles have in `users`.
    pub(super) fn linked_to(mut self, users: &Users) -> User {
        self.linked.0 = self.roles.iter().filter_map(|name| users.get(&role_key(name)).cloned()).collect();
        self
    }

    /// Replaces the linked version of `role`, if `user` has one. Copies the user only if it is shared, as
    /// with a client, which keeps the old version.
    pub(super) fn relink(user: &mut Arc<User>, role: &Arc<User>) {
        if let Some(at) = user.linked.0.iter().position(|old| old.name == role.name) {
            Arc::make_mut(user).linked.0[at] = Arc::clone(role);
        }
    }

    /// Returns the SHA-256 digests of the passwords, in hex.
    pub fn passwords(&self) -> &[String] {
        &self.passwords
    }

    /// Returns true if anybody can log in as this user.
    pub fn is_open(&self) -> bool {
        self.enabled && self.nopass
    }

    /// Returns true if permission checks can be skipped for this user.
    pub(crate) fn is_unrestricted(&self) -> bool {
        self.granting_selectors().any(Selector::is_unrestricted)
    }

    /// Returns true if a selector allows the command regardless of its arguments. Key and channel permissions
    /// are not checked.
    pub fn has_command(&self, id: CommandId) -> bool {
        self.granting_selectors().any(|selector| selector.has_command(id))
    }

    /// Returns true if the user is enabled and `password` is valid. Hashes are compared in constant time.
    pub(crate) fn check_password(&self, password: &[u8]) -> bool {
        if !self.enabled {
            return false;
        }
        if self.nopass {
            return true;
        }
        let given = sha256_hex(password);
        let same = |known: &String| {
            known.bytes().zip(given.bytes()).fold(0, |diff, (a, b)| diff | (a ^ b)) == 0
                && known.len() == given.len()
        };
        self.passwords.iter().filter(|known| same(known)).count() > 0
    }

    /// Returns true if replacing this user with `new` would make a currently valid password stop working.
    pub fn loses_password(&self, new: &User) -> bool {
        let keeps_all = !self.nopass && self.passwords.iter().all(|digest| new.passwords.contains(digest));
        self.enabled && !(new.enabled && (new.nopass || keeps_all))
    }

    // ---- Permission checks ----

    /// Checks whether any selector allows the command.
    ///
    /// # Errors
    /// If no selector does, returns the denial of the selector that passed the most checks.
    pub fn check(&self, request: &AclRequest<'_>) -> Result<(), Denial> {
        let mut closest: Option<Denial> = None;
        let mut keys = None;
        for selector in self.granting_selectors() {
            let Err(denied) = selector.check(request, &mut keys) else { return Ok(()) };
            if closest.is_none_or(|old| (denied.reason, denied.index) > (old.reason, old.index)) {
                closest = Some(denied);
            }
        }
        Err(closest.expect("a user has a selector"))
    }

    /// Returns true if a selector allows reading the key, regardless of which commands that selector allows.
    /// If the key's database is unknown, the selector must allow all databases.
    pub fn can_read_key(&self, db: Option<usize>, key: &[u8]) -> bool {
        let allows_db = |s: &Selector| db.map_or(s.has_all_databases(), |db| s.allows_database(db));
        self.granting_selectors().any(|s| allows_db(s) && s.can_read_key(key))
    }

    /// Returns true if a selector allows reading every key in every database. Diagnostics show the key
    /// names and arguments of other clients only to such a user.
    pub fn can_read_all_keys(&self) -> bool {
        self.granting_selectors().any(|s| s.has_all_databases() && s.can_read_all_keys())
    }

    /// Returns [`User::can_read_key`] as a filter, or `None` if the user may read every key of database `db`.
    pub fn readable_keys(self: &Arc<User>, db: usize) -> Option<ReadableKeys> {
        if self.granting_selectors().any(|s| s.allows_database(db) && s.can_read_all_keys()) {
            return None;
        }
        let user = Arc::clone(self);
        Some(Arc::new(move |key: &[u8]| user.can_read_key(Some(db), key)))
    }

    /// Returns true if a single selector allows the command and also allows access to all keys of a search
    /// index. The index covers the keys that start with one of `prefixes`. `may_delete` is true if the
    /// command can cause those keys to be deleted.
    pub fn can_use_index(&self, request: &AclRequest<'_>, prefixes: &[Vec<u8>], may_delete: bool) -> bool {
        let permissions = if may_delete { READ | WRITE } else { READ };
        let covers = |s: &Selector| prefixes.iter().all(|prefix| s.covers_prefix(prefix, permissions));
        self.granting_selectors().any(|s| covers(s) && s.check(request, &mut None).is_ok())
    }

    /// Returns false if `entry` is a time series with a compaction rule whose keys the user could not pass to
    /// TS.CREATERULE in database `db`. Inactive rules count too, because they can become active later.
    pub fn can_create_links_of(&self, db: usize, entry: &Entry) -> bool {
        let Some(series) = timeseries::view(entry) else { return true };
        let can_link = |source: &[u8], destination: &[u8]| {
            self.granting_selectors().any(|s| {
                s.allows_database(db)
                    && s.allows_key(source, access::ACCESS | access::UPDATE)
                    && s.allows_key(destination, access::UPDATE)
            })
        };
        series.source().is_none_or(|source| can_link(source, entry.key()))
            && series.rules().iter().all(|rule| can_link(entry.key(), rule.destination()))
    }

    /// Returns true if one of the own selectors is limited to some databases.
    pub fn has_database_rules(&self) -> bool {
        !self.selectors.iter().all(Selector::has_all_databases)
    }

    /// Returns true if a selector allows every channel.
    pub(crate) fn has_all_channels(&self) -> bool {
        self.granting_selectors().any(Selector::has_all_channels)
    }

    /// Returns true if a single selector allows the command and also allows reading every key. SORT with BY
    /// or GET requires this permission.
    pub fn can_read_all_keys_in(&self, request: &AclRequest<'_>) -> bool {
        self.granting_selectors().any(|s| s.can_read_all_keys() && s.check(request, &mut None).is_ok())
    }

    /// Returns true if replacing this user with `new` revokes one of `subscriptions`. The client with that
    /// subscription must then be disconnected.
    pub fn loses_channels(&self, new: &User, subscriptions: &Subscriptions) -> bool {
        if new.has_all_channels() {
            return false;
        }
        let is_still_allowed =
            |channel: &Vec<u8>| new.granting_selectors().any(|s| s.channels().contains(channel));
        let is_unaffected =
            |old: &Selector| !old.has_all_channels() && old.channels().iter().all(is_still_allowed);
        if self.granting_selectors().all(is_unaffected) {
            return false;
        }
        let allowed = |name: &[u8], kind: SubscriptionKind| {
            let match_as =
                if kind == SubscriptionKind::Pattern { ChannelMatch::Pattern } else { ChannelMatch::Literal };
            new.granting_selectors().any(|s| s.allows_channel(name, match_as))
        };
        let is_denied = |kind: SubscriptionKind| subscriptions.iter(kind).any(|name| !allowed(name, kind));
        [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard]
            .into_iter()
            .any(is_denied)
    }

    // ---- Applying rules ----

    /// Applies one rule. A parenthesized selector counts as one rule.
    pub(crate) fn apply(&mut self, rule: &[u8], rules: RuleContext<'_>) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"" => {}
            b"clearselectors" => self.selectors.truncate(1),
            _ if self.is_role() => return self.apply_to_selectors(rule, rules),
            b"on" => self.enabled = true,
            b"off" => self.enabled = false,
            b"sanitize-payload" => self.sanitize_payload = true,
            b"skip-sanitize-payload" => self.sanitize_payload = false,
            b"nopass" => {
                self.nopass = true;
                self.passwords.clear();
            }
            b"resetpass" => {
                self.nopass = false;
                self.passwords.clear();
            }
            b"resetroles" => self.roles.clear(),
            [b'r', b'o', b'l', b'e', b'=', ..] => self.roles = parse_roles(&rule[b"role=".len()..], rules)?,
            b"reset" => *self = User::new(&self.name, rules),
            _ => match rule {
                [b'>', password @ ..] => self.add_password(sha256_hex(password)),
                [b'#', digest @ ..] => self.add_password(check_digest(digest)?),
                [b'<', password @ ..] => return self.remove_password(&sha256_hex(password)),
                [b'!', digest @ ..] => return self.remove_password(&check_digest(digest)?),
                _ => return self.apply_to_selectors(rule, rules),
            },
        }
        Ok(())
    }

    fn apply_to_selectors(&mut self, rule: &[u8], rules: RuleContext<'_>) -> Result<(), RuleError> {
        let [b'(', inner @ .., b')'] = rule else { return self.selectors[0].apply(rule, rules.catalog) };
        let mut selector = Selector::new(rules);
        for token in split_args(inner).ok_or(RuleError::Syntax)? {
            selector.apply(&token, rules.catalog)?;
        }
        self.selectors.push(selector);
        Ok(())
    }

    /// Returns true if `rule` adds or removes passwords.
    pub fn is_password_rule(rule: &[u8]) -> bool {
        matches!(
            &rule.to_ascii_lowercase()[..],
            b"nopass" | b"resetpass" | b"reset" | [b'>' | b'#' | b'<' | b'!', ..]
        )
    }

    /// Replaces this user's passwords with those of `other`.
    pub(super) fn copy_passwords(&mut self, other: &User) {
        self.nopass = other.nopass;
        self.passwords.clone_from(&other.passwords);
    }

    pub(super) fn remove_repeated_selectors(&mut self) {
        let (mut others, mut seen) = (self.selectors.split_off(1), std::collections::BTreeSet::new());
        others.retain(|selector| seen.insert(selector.describe()));
        self.selectors.extend(others);
    }

    fn add_password(&mut self, digest: String) {
        if !self.passwords.contains(&digest) {
            self.passwords.push(digest);
        }
        self.nopass = false;
    }

    fn remove_password(&mut self, digest: &str) -> Result<(), RuleError> {
        let at = self.passwords.iter().position(|known| known == digest).ok_or(RuleError::NoSuchPassword)?;
        self.passwords.remove(at);
        Ok(())
    }

    // ---- Formatting ----

    /// Returns the `flags` field of ACL GETUSER.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            (self.enabled, "on"),
            (!self.enabled, "off"),
            (self.nopass, "nopass"),
            (!self.sanitize_payload, "skip-sanitize-payload"),
            (self.sanitize_payload, "sanitize-payload"),
        ];
        flags.into_iter().filter(|(set, _)| *set).map(|(_, name)| name)
    }

    /// Returns a line of rules that recreates this user.
    pub fn describe(&self) -> Vec<u8> {
        let mut parts: Vec<Vec<u8>> =
            self.flags().filter(|_| !self.is_role()).map(|flag| flag.into()).collect();
        parts.extend(self.passwords.iter().map(|digest| format!("#{digest}").into_bytes()));
        parts.push(self.selectors[0].describe());
        parts.extend(self.selectors[1..].iter().map(Selector::describe_in_parentheses));
        if !self.roles.is_empty() {
            parts.push([&b"role="[..], &self.roles.join(&b',')].concat());
        }
        parts.join(&b' ')
    }
}

/// Parses the comma-separated names of a `role=` rule.
fn parse_roles(list: &[u8], rules: RuleContext<'_>) -> Result<Vec<Vec<u8>>, RuleError> {
    let (mut roles, mut seen) = (Vec::new(), std::collections::BTreeSet::new());
    for name in list.split(|byte| *byte == b',').filter(|name| seen.insert(*name)) {
        if name.is_empty() {
            return Err(RuleError::Syntax);
        }
        if check_role_name(name).is_err() || rules.known.is_some_and(|it| !it.contains_key(&role_key(name))) {
            return Err(RuleError::NoSuchRole);
        }
        roles.push(name.to_vec());
    }
    Ok(roles)
}

fn check_digest(digest: &[u8]) -> Result<String, RuleError> {
    let is_valid = digest.len() == 64 && digest.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if is_valid { Ok(String::from_utf8_lossy(digest).into_owned()) } else { Err(RuleError::InvalidHash) }
}
