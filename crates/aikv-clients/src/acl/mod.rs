//! Access control lists: users, roles, their permissions and the ACL log. Rule syntax and error texts follow
//! Redis 7.4. The caller reads and writes ACL files; this module only parses and formats their text.

mod catalog;
mod databases;
mod digest;
mod foreign;
mod log;
mod replicated;
mod request;
mod roles;
mod save;
mod selector;
mod sources;
#[cfg(test)]
mod tests;
mod user;

pub use catalog::CommandCatalog;
pub use digest::UsersDigest;
pub use log::{AclLog, DenialContext, DenialEvent, DenialReason};
pub use replicated::{CommandCounts, ReplicatedUsers, StoredUsers, UserRecord};
pub use request::AclRequest;
pub use roles::check_role_name;
pub use selector::Selector;
pub use sources::UserChange;
pub use user::{RuleContext, User};

use aikv_config::{Config, role_key, role_name};
use aikv_sys::util::quote::split_args;
use sources::NodeSources;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The user that a new connection starts as.
pub const DEFAULT_USER: &[u8] = b"default";

/// The result of a failed permission check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The check that failed.
    pub reason: DenialReason,
    /// Argument index of the denied key, channel or database, or 0 if no argument names what is denied.
    pub index: usize,
}

/// The reason why one ACL rule is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleError {
    /// Unknown command or category.
    Unknown,
    /// The rule is malformed.
    Syntax,
    /// A key pattern follows `allkeys`.
    AfterAllKeys,
    /// A channel pattern follows `allchannels`.
    AfterAllChannels,
    /// The password to remove does not exist.
    NoSuchPassword,
    /// A password hash is not 64 lowercase hex digits.
    InvalidHash,
    /// A first-argument rule on a subcommand, such as `+config|get|x`.
    FirstArgOfSubcommand,
    /// A number in a `db=` rule is negative or too large.
    DatabaseOutOfRange,
    /// A `role=` rule names a role that does not exist.
    NoSuchRole,
}

impl fmt::Display for RuleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RuleError::Unknown => "Unknown command or category name in ACL",
            RuleError::Syntax => "Syntax error",
            RuleError::AfterAllKeys => {
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have \
                 any effect. Try 'resetkeys' to start with an empty list of patterns"
            }
            RuleError::AfterAllChannels => {
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not \
                 have any effect. Try 'resetchannels' to start with an empty list of channels"
            }
            RuleError::NoSuchPassword => "The password you are trying to remove from the user does not exist",
            RuleError::InvalidHash => {
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal \
                 characters"
            }
            RuleError::FirstArgOfSubcommand => "Allowing first-arg of a subcommand is not supported",
            RuleError::DatabaseOutOfRange => "The provided database ID is out of range",
            RuleError::NoSuchRole => "The specified ACL role does not exist",
        })
    }
}

/// The reason why a list of ACL rules was rejected. The user is left unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuleListError {
    /// The selector that starts with this argument has no closing parenthesis.
    Unmatched(Vec<u8>),
    /// The invalid rule and its error.
    Rule(Vec<u8>, RuleError),
}

/// The origin of a list of rules, which decides how strictly they are checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RuleOrigin {
    /// A command, or a declaration that is read with all others.
    Complete,
    /// A command whose effect the user may have already. Removing a missing password succeeds, and no
    /// selector is added twice.
    Repetition,
    /// A declaration that is read without the others, and so may assign a role that is not in effect.
    Excerpt,
}

/// The reason why users cannot be loaded from `user` directives or an ACL file, or saved to that file.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    /// A directive is empty or cannot be split into words.
    #[error("user: missing name")]
    MissingName,
    /// The name in a directive contains whitespace.
    #[error("Spaces not allowed in ACL usernames")]
    InvalidName,
    /// Two directives declare this user.
    #[error("Error in user declaration '{0}': {DUPLICATE_USER}")]
    Duplicate(String),
    /// The directive of this role is invalid for this reason.
    #[error("Error in role declaration '{0}': {1}")]
    InvalidRole(String, String),
    /// The selector that starts with this argument has no closing parenthesis.
    #[error("Unmatched parenthesis in acl selector starting at '{0}'.")]
    Unmatched(String),
    /// A directive names an unknown command or category.
    #[error("Error loading ACL rule '{rule}' for the user named '{user}': {}", RuleError::Unknown)]
    UnknownRule {
        /// The name of the declared user.
        user: String,
        /// The rule as written.
        rule: String,
    },
    /// The directive of this user has a rule that is invalid for another reason.
    #[error("Error in user declaration '{0}': {1}")]
    InvalidRule(String, RuleError),
    /// An ACL file has invalid lines, all of which the text describes.
    #[error("{0}WARNING: ACL errors detected, no change to the previously active ACL rules was performed")]
    InvalidFile(String),
    /// Loading the saved file would not recreate this user.
    #[error("an ACL file cannot represent the user '{}'", .0.escape_ascii())]
    Unrepresentable(Vec<u8>),
}

/// Users by name, and roles by their [`role_key`].
pub type Users = BTreeMap<Vec<u8>, Arc<User>>;

/// The server's ACL state: users, the command catalog and the ACL log.
pub struct Acl {
    /// Changes go through [`Acl::users_mut`].
    users: Users,
    digest: OnceCell<UsersDigest>,
    lines: OnceCell<Vec<Vec<u8>>>,
    node: NodeSources,
    /// The users that were changed for the whole cluster. `users` already includes these changes.
    pub replicated: ReplicatedUsers,
    /// The state of this node's file of replicated users.
    pub stored: StoredUsers,
    /// A cluster-wide ACL LOAD has failed on this node, and no load has succeeded since then.
    pub has_failed_load: bool,
    catalog: CommandCatalog,
    /// Recent denials, for ACL LOG.
    pub log: AclLog,
}

impl Acl {
    /// Creates the state with only the `default` user, which has all permissions and no password.
    pub fn new(catalog: CommandCatalog) -> Acl {
        let mut acl = Acl {
            users: Users::new(),
            digest: OnceCell::new(),
            lines: OnceCell::new(),
            node: NodeSources::default(),
            replicated: ReplicatedUsers::default(),
            stored: StoredUsers::Current,
            has_failed_load: false,
            catalog,
            log: AclLog::default(),
        };
        let user = acl.unrestricted_default_user();
        acl.users.insert(DEFAULT_USER.to_vec(), Arc::new(user));
        acl
    }

    fn rule_context(&self, all_channels: bool) -> RuleContext<'_> {
        RuleContext { catalog: &self.catalog, all_channels, known: None }
    }

    fn unrestricted_default_user(&self) -> User {
        let rules = self.rule_context(false);
        let mut user = User::new(DEFAULT_USER, rules);
        for rule in ["+@all", "~*", "&*", "on", "nopass"] {
            user.apply(rule.as_bytes(), rules).expect("the default user's rules are valid");
        }
        user
    }

    /// Returns a user that may run no command.
    pub fn blank_user(&self, name: &[u8]) -> Arc<User> {
        Arc::new(User::new(name, self.rule_context(false)))
    }

    /// Returns the commands to which rules can refer.
    pub fn catalog(&self) -> &CommandCatalog {
        &self.catalog
    }

    /// Returns all users and roles that are in effect.
    pub fn users(&self) -> &Users {
        &self.users
    }

    fn users_mut(&mut self) -> &mut Users {
        self.digest.take();
        self.lines.take();
        &mut self.users
    }

    /// Looks up a user by its case-sensitive name, or a role by its key.
    pub fn user(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// Returns the user `default`, which always exists.
    pub fn default_user(&self) -> &Arc<User> {
        &self.users[DEFAULT_USER]
    }

    /// Returns true if the default user has a password or is disabled, so that new connections must
    /// authenticate.
    pub fn must_authenticate(&self) -> bool {
        !self.default_user().is_open()
    }

    /// Returns the user if it is enabled and the password matches.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<&Arc<User>> {
        self.users.get(name).filter(|user| user.check_password(password))
    }

    /// Applies the rules in `args` to a copy of the named user and returns the copy. If there is no such
    /// user, starts from a new one. The stored user is not modified.
    ///
    /// # Errors
    /// Fails if a rule is invalid or a selector has no closing parenthesis.
    pub fn user_with_rules(
        &self,
        name: &[u8],
        args: &[&[u8]],
        all_channels: bool,
    ) -> Result<User, RuleListError> {
        self.apply_rules(name, self.users.get(name), args, all_channels, RuleOrigin::Complete)
    }

    /// Like [`Acl::user_with_rules`], but starts from `base` instead of the user in effect.
    ///
    /// # Errors
    /// Fails if a rule is invalid or a selector has no closing parenthesis.
    pub fn apply_rules(
        &self,
        name: &[u8],
        base: Option<&Arc<User>>,
        args: &[&[u8]],
        all_channels: bool,
        origin: RuleOrigin,
    ) -> Result<User, RuleListError> {
        let known = (origin != RuleOrigin::Excerpt).then_some(&self.users);
        let rules = RuleContext { known, ..self.rule_context(all_channels) };
        let mut user = base.map_or_else(|| User::new(name, rules), |user| User::clone(user));
        for rule in merge_selector_args(args).map_err(|at| RuleListError::Unmatched(args[at].to_vec()))? {
            match user.apply(&rule, rules) {
                Err(RuleError::NoSuchPassword) if origin == RuleOrigin::Repetition => {}
                result => result.map_err(|error| RuleListError::Rule(rule, error))?,
            }
        }
        if origin == RuleOrigin::Repetition {
            user.remove_repeated_selectors();
        }
        Ok(user)
    }

    /// Stores a user, replacing any user of the same name.
    pub fn replace(&mut self, user: User) -> Arc<User> {
        let user = Arc::new(user.linked_to(&self.users));
        if self.users_mut().insert(user.name.clone(), user.clone()).is_some() && user.is_role() {
            for member in self.users.values_mut() {
                User::relink(member, &user);
            }
        } else {
            self.on_entry_changed(&user.name);
        }
        user
    }

    /// Replaces all users. If `users` has no default user, adds one that has all permissions and the
    /// passwords of `config`.
    pub fn replace_all(&mut self, users: Users, config: &Config) {
        *self.users_mut() = self.with_default_user(users, config);
        roles::link_roles(&mut self.users, |user| !user.roles().is_empty());
    }

    /// Returns `users` with the default user that [`Acl::replace_all`] would add.
    pub fn with_default_user(&self, mut users: Users, config: &Config) -> Users {
        if !users.contains_key(DEFAULT_USER) {
            let user = self.with_password(self.unrestricted_default_user(), config);
            users.insert(DEFAULT_USER.to_vec(), Arc::new(user));
        }
        users
    }

    /// Removes a user and returns true if it existed.
    ///
    /// # Panics
    /// Panics if `name` is the default user.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        assert_ne!(name, DEFAULT_USER, "the default user cannot be removed");
        let removed = self.users_mut().remove(name);
        self.on_entry_changed(name);
        removed.is_some()
    }

    /// Returns a copy of the default user with only the passwords `requirepass` and `second-password`, or
    /// with `nopass` if `requirepass` is empty.
    pub fn default_with_password(&self, config: &Config) -> User {
        self.with_password(User::clone(self.default_user()), config)
    }

    /// Like [`Acl::default_with_password`], for `user`.
    pub fn with_password(&self, mut user: User, config: &Config) -> User {
        let rules = self.rule_context(false);
        let mut apply = |rule: &[u8]| user.apply(rule, rules).expect("password rules are always valid");
        apply(b"nopass");
        for password in [&config.requirepass, &config.second_password] {
            if password.is_empty() {
                break;
            }
            apply(&[b">", password.as_bytes()].concat());
        }
        user
    }

    /// Returns one line per role and user, in the format of ACL files. Only the first call after a change
    /// formats them.
    pub fn lines(&self) -> &[Vec<u8>] {
        // The key of a role starts with its keyword.
        let keyword = |user: &User| if user.is_role() { &b""[..] } else { b"user " };
        let line = |user: &Arc<User>| [keyword(user), user.name.as_slice(), b" ", &user.describe()].concat();
        self.lines.get_or_init(|| self.declared_entries().iter().map(line).collect())
    }

    /// Adds the roles and users of the directives. Each line holds a name or key, followed by rules.
    ///
    /// # Errors
    /// Fails at the first invalid or duplicate declaration. Some of the others have then been added.
    pub fn add_configured(&mut self, lines: &[String], all_channels: bool) -> Result<(), UsersError> {
        let mut seen = BTreeSet::new();
        let mut lines =
            Vec::from_iter(lines.iter().map(|line| split_args(line.as_bytes()).unwrap_or_default()));
        lines.sort_by_key(|args| args.first().and_then(|key| role_name(key)).is_none());
        for args in lines {
            let [name, rules @ ..] = args.as_slice() else { return Err(UsersError::MissingName) };
            let role = role_name(name);
            let display_name = String::from_utf8_lossy(role.unwrap_or(name));
            let invalid_role =
                |reason: &str| UsersError::InvalidRole(display_name.to_string(), reason.into());
            match role {
                Some(role) => check_role_name(role).map_err(invalid_role)?,
                None if has_spaces(name) => return Err(UsersError::InvalidName),
                None => {}
            }
            if !seen.insert(name.clone()) {
                let duplicate = UsersError::Duplicate(display_name.to_string());
                return Err(if role.is_some() { invalid_role(DUPLICATE_ROLE) } else { duplicate });
            }
            let mut args: Vec<&[u8]> = if name == DEFAULT_USER { vec![b"reset"] } else { Vec::new() };
            args.extend(rules.iter().map(Vec::as_slice));
            let user = self.user_with_rules(name, &args, all_channels).map_err(|error| match error {
                RuleListError::Unmatched(arg) => UsersError::Unmatched(String::from_utf8_lossy(&arg).into()),
                // A rule may contain a password, so the message quotes the rule only if it names an unknown
                // command or category.
                RuleListError::Rule(rule, RuleError::Unknown) => {
                    let rule = String::from_utf8_lossy(&rule).into();
                    UsersError::UnknownRule { user: String::from_utf8_lossy(name).into(), rule }
                }
                RuleListError::Rule(_, error) if role.is_some() => invalid_role(&error.to_string()),
                RuleListError::Rule(_, error) => UsersError::InvalidRule(display_name.to_string(), error),
            })?;
            if !user.enabled && role.is_none() {
                aikv_sys::log::info!(
                    "The user '{display_name}' is disabled (there is no 'on' modifier in the user \
                     description). Make sure this is not a configuration error."
                );
            }
            self.replace(user);
        }
        Ok(())
    }

    /// Parses the text of an ACL file.
    ///
    /// # Errors
    /// The error lists every invalid line.
    pub fn parse_file(&self, file: &str, text: &[u8], all_channels: bool) -> Result<Users, UsersError> {
        self.parse_lines(file, text, all_channels, RuleOrigin::Complete)
    }

    /// Like [`Acl::parse_file`], but also for some lines of a file.
    ///
    /// # Errors
    /// The error lists every invalid line.
    pub fn parse_lines(
        &self,
        file: &str,
        text: &[u8],
        all_channels: bool,
        origin: RuleOrigin,
    ) -> Result<Users, UsersError> {
        let mut users = Users::new();
        let mut errors = String::new();
        let lines = (1_usize..).zip(text.split(|b| *b == b'\n').map(<[u8]>::trim_ascii));
        let mut lines = Vec::from_iter(lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(b"#")));
        lines.sort_by_key(|(_, line)| role_name(line).is_none());
        for (number, line) in lines {
            let known = (origin != RuleOrigin::Excerpt).then_some(&users);
            let rules = RuleContext { known, ..self.rule_context(all_channels) };
            if let Some(user) =
                parse_line(&format!("{file}:{number}"), number, line, rules, &users, &mut errors)
            {
                users.insert(user.name.clone(), Arc::new(user));
            }
        }
        if errors.is_empty() { Ok(users) } else { Err(UsersError::InvalidFile(errors)) }
    }
}

const DUPLICATE_ROLE: &str = "Duplicate role found. A role can only be defined once in config files";
const DUPLICATE_USER: &str = "Duplicate user found. A user can only be defined once in config files";

fn parse_line(
    location: &str,
    line_number: usize,
    line: &[u8],
    rules: RuleContext<'_>,
    users: &Users,
    errors: &mut String,
) -> Option<User> {
    let args: Vec<&[u8]> = line.split(|b| *b == b' ').filter(|arg| !arg.is_empty()).collect();
    let [kind @ (b"user" | b"role"), name, args @ ..] = args.as_slice() else {
        errors.push_str(&format!("{location} should start with user keyword followed by the username. "));
        return None;
    };
    let (kind, display_name) = (String::from_utf8_lossy(kind), String::from_utf8_lossy(name));
    let key = if kind == "role" { role_key(name) } else { name.to_vec() };
    if let Some(Err(reason)) = role_name(&key).map(check_role_name) {
        errors.push_str(&format!("{location}: invalid role name '{display_name}': {reason}. "));
        return None;
    }
    if has_spaces(name) {
        errors.push_str(&format!("'{location}: username '{display_name}' contains invalid characters. "));
        return None;
    }
    if users.contains_key(&key) {
        errors.push_str(&format!("WARNING: Duplicate {kind} '{display_name}' found on line {line_number}. "));
        return None;
    }
    let mut user = User::new(&key, rules);
    let Ok(merged) = merge_selector_args(args) else {
        errors.push_str(&format!("{location}: Unmatched parenthesis in selector definition."));
        return None;
    };
    let mut reported = false;
    for rule in merged {
        match user.apply(rule.trim_ascii(), rules) {
            Ok(()) => {}
            Err(RuleError::Unknown) => {
                let rule = String::from_utf8_lossy(&rule);
                let error = RuleError::Unknown;
                errors.push_str(&format!("{location}: Error in applying operation '{rule}': {error}. "));
            }
            // For all other kinds of error, report only the first on each line, because the later errors may
            // be caused by the first.
            Err(error) if !reported => {
                errors.push_str(&format!("{location}: {error}. "));
                reported = true;
            }
            Err(_) => {}
        }
    }
    Some(user)
}

/// Joins the arguments of each parenthesized selector into one rule, like `ACLMergeSelectorArguments` in
/// Redis. The error is the index of an unmatched opening parenthesis.
fn merge_selector_args(args: &[&[u8]]) -> Result<Vec<Vec<u8>>, usize> {
    let mut merged: Vec<Vec<u8>> = Vec::new();
    let mut open: Option<usize> = None;
    for (i, arg) in args.iter().enumerate() {
        match open {
            Some(_) => {
                let selector = merged.last_mut().expect("a selector is open");
                selector.push(b' ');
                selector.extend_from_slice(arg);
                if arg.ends_with(b")") {
                    open = None;
                }
            }
            None => {
                open = (arg.starts_with(b"(") && !arg.ends_with(b")")).then_some(i);
                merged.push(arg.to_vec());
            }
        }
    }
    open.map_or(Ok(merged), Err)
}

/// Returns true if `text` contains whitespace or NUL, which an ACL line cannot represent.
pub fn has_spaces(text: &[u8]) -> bool {
    text.iter().any(|b| b.is_ascii_whitespace() || matches!(b, 0 | 0x0b))
}
