//! Access control lists: users, their permissions and the ACL log. Rule syntax and error texts follow Redis
//! 7.4. The caller reads and writes ACL files; this module only parses and formats their text.

mod catalog;
mod databases;
mod digest;
mod foreign;
mod log;
mod replicated;
mod request;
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
pub use selector::Selector;
pub use sources::UserChange;
pub use user::{RuleContext, User};

use aikv_config::Config;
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

/// Users by name.
pub type Users = BTreeMap<Vec<u8>, Arc<User>>;

/// The server's ACL state: users, the command catalog and the ACL log.
pub struct Acl {
    /// Changes go through [`Acl::users_mut`].
    users: Users,
    digest: OnceCell<UsersDigest>,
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
        RuleContext { catalog: &self.catalog, all_channels }
    }

    fn unrestricted_default_user(&self) -> User {
        let rules = self.rule_context(false);
        let mut user = User::new(DEFAULT_USER, rules);
        for rule in ["+@all", "~*", "&*", "on", "nopass"] {
            user.apply(rule.as_bytes(), rules).expect("the default user's rules are valid");
        }
        user
    }

    /// Returns the commands to which rules can refer.
    pub fn catalog(&self) -> &CommandCatalog {
        &self.catalog
    }

    /// Returns all users that are in effect.
    pub fn users(&self) -> &Users {
        &self.users
    }

    fn users_mut(&mut self) -> &mut Users {
        self.digest.take();
        &mut self.users
    }

    /// Looks up a user by its case-sensitive name.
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
        self.apply_rules(name, self.users.get(name), args, all_channels)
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
    ) -> Result<User, RuleListError> {
        let rules = self.rule_context(all_channels);
        let mut user = base.map_or_else(|| User::new(name, rules), |user| User::clone(user));
        for rule in merge_selector_args(args).map_err(|at| RuleListError::Unmatched(args[at].to_vec()))? {
            user.apply(&rule, rules).map_err(|error| RuleListError::Rule(rule, error))?;
        }
        Ok(user)
    }

    /// Like [`Acl::apply_rules`], for a user that may have the effect of these rules already. Removing a
    /// missing password succeeds, and no selector is added twice.
    ///
    /// # Errors
    /// Fails for an invalid rule.
    pub fn repeat_rules(
        &self,
        name: &[u8],
        base: Option<&Arc<User>>,
        args: &[&[u8]],
        all_channels: bool,
    ) -> Result<User, RuleListError> {
        let mut user = self.apply_rules(name, base, &[], all_channels)?;
        for rule in merge_selector_args(args).map_err(|at| RuleListError::Unmatched(args[at].to_vec()))? {
            match user.apply(&rule, self.rule_context(all_channels)) {
                Ok(()) | Err(RuleError::NoSuchPassword) => {}
                Err(error) => return Err(RuleListError::Rule(rule, error)),
            }
        }
        user.remove_repeated_selectors();
        Ok(user)
    }

    /// Stores a user, replacing any user of the same name.
    pub fn replace(&mut self, user: User) -> Arc<User> {
        let user = Arc::new(user);
        self.users_mut().insert(user.name.clone(), user.clone());
        user
    }

    /// Replaces all users. If `users` has no default user, adds one that has all permissions and the
    /// passwords of `config`.
    pub fn replace_all(&mut self, users: Users, config: &Config) {
        *self.users_mut() = self.with_default_user(users, config);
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
        self.users_mut().remove(name).is_some()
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

    /// Returns one `user <name> <rules>` line per user, in the format of ACL files.
    pub fn lines(&self) -> Vec<Vec<u8>> {
        let line = |u: &Arc<User>| [b"user ", u.name.as_slice(), b" ", &u.describe()].concat();
        self.users.values().map(line).collect()
    }

    /// Adds the users declared by `user` directives. Each line holds a name followed by rules.
    ///
    /// # Errors
    /// Fails at the first invalid or duplicate declaration. The users before it have been added.
    pub fn add_configured(&mut self, lines: &[String], all_channels: bool) -> Result<(), UsersError> {
        let mut seen = BTreeSet::new();
        for line in lines {
            let args = split_args(line.as_bytes()).unwrap_or_default();
            let [name, rules @ ..] = args.as_slice() else { return Err(UsersError::MissingName) };
            let display_name = String::from_utf8_lossy(name);
            if has_spaces(name) {
                return Err(UsersError::InvalidName);
            }
            if !seen.insert(name.clone()) {
                return Err(UsersError::Duplicate(display_name.into()));
            }
            let mut args: Vec<&[u8]> = if name == DEFAULT_USER { vec![b"reset"] } else { Vec::new() };
            args.extend(rules.iter().map(Vec::as_slice));
            let user = self.user_with_rules(name, &args, all_channels).map_err(|error| match error {
                RuleListError::Unmatched(arg) => UsersError::Unmatched(String::from_utf8_lossy(&arg).into()),
                // A rule may contain a password, so the message quotes the rule only if it names an unknown
                // command or category.
                RuleListError::Rule(rule, RuleError::Unknown) => {
                    let rule = String::from_utf8_lossy(&rule).into();
                    UsersError::UnknownRule { user: display_name.to_string(), rule }
                }
                RuleListError::Rule(_, error) => UsersError::InvalidRule(display_name.to_string(), error),
            })?;
            if !user.enabled {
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
        let rules = self.rule_context(all_channels);
        let mut users = Users::new();
        let mut errors = String::new();
        for (i, line) in text.split(|b| *b == b'\n').enumerate() {
            let line = line.trim_ascii();
            if !line.is_empty() && !line.starts_with(b"#") {
                parse_line(&format!("{file}:{}", i + 1), i + 1, line, rules, &mut users, &mut errors);
            }
        }
        if errors.is_empty() { Ok(users) } else { Err(UsersError::InvalidFile(errors)) }
    }
}

const DUPLICATE_USER: &str = "Duplicate user found. A user can only be defined once in config files";

fn parse_line(
    location: &str,
    line_number: usize,
    line: &[u8],
    rules: RuleContext<'_>,
    users: &mut Users,
    errors: &mut String,
) {
    let args: Vec<&[u8]> = line.split(|b| *b == b' ').filter(|arg| !arg.is_empty()).collect();
    let [b"user", name, args @ ..] = args.as_slice() else {
        errors.push_str(&format!("{location} should start with user keyword followed by the username. "));
        return;
    };
    let display_name = String::from_utf8_lossy(name);
    if has_spaces(name) {
        errors.push_str(&format!("'{location}: username '{display_name}' contains invalid characters. "));
        return;
    }
    if users.contains_key(*name) {
        errors.push_str(&format!("WARNING: Duplicate user '{display_name}' found on line {line_number}. "));
        return;
    }
    let mut user = User::new(name, rules);
    let Ok(merged) = merge_selector_args(args) else {
        errors.push_str(&format!("{location}: Unmatched parenthesis in selector definition."));
        return;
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
    users.insert(name.to_vec(), Arc::new(user));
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
