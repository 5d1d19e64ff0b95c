//! Formats users for CONFIG REWRITE and ACL SAVE. When the server restarts and loads this output, it must get
//! the same users.

use super::{Acl, DEFAULT_USER, RuleOrigin, User, Users, UsersError};
use aikv_config::Config;
use aikv_sys::util::quote::{join_args, split_args};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Acl {
    /// Returns the contents of the ACL file.
    ///
    /// # Errors
    /// Fails if loading the file would not recreate the current users, for example because a user has an
    /// empty name.
    pub fn file_text(&self, config: &Config) -> Result<Vec<u8>, UsersError> {
        let text = [self.lines().join(&b'\n').as_slice(), b"\n"].concat();
        let loaded = self.parse_file(&config.aclfile, &text, config.new_users_have_all_channels())?;
        let is_lost =
            |user: &&Arc<User>| loaded.get(&user.name).is_none_or(|new| new.describe() != user.describe());
        match self.users.values().find(is_lost) {
            Some(user) => Err(UsersError::Unrepresentable(user.name.clone())),
            None => Ok(text),
        }
    }

    /// Returns the roles and users for CONFIG REWRITE. A user is omitted if `requirepass` or an included
    /// file already produces the same user. If such a user had a directive, the directive would override
    /// later edits to `requirepass` or to the included file.
    pub fn directives(&self, config: &Config) -> Vec<String> {
        let implied = self.implied_users(config);
        let is_needed =
            |user: &&Arc<User>| implied.get(&user.name).is_none_or(|old| old.describe() != user.describe());
        let entries = self.declared_entries();
        let mut users: Vec<User> = entries.iter().filter(is_needed).map(|user| User::clone(user)).collect();
        let rules = self.rule_context(false);
        if config.has_external_password()
            && let Some(default) = users.iter_mut().find(|user| user.name == DEFAULT_USER)
        {
            // A password from the environment must not be saved, so remove it from this copy of the user. The
            // removal fails harmlessly if ACL SETUSER has already removed the password.
            for password in [&config.requirepass, &config.second_password] {
                let _ = default.apply(&[b"<", password.as_bytes()].concat(), rules);
            }
        }
        // An included file would recreate a user that has been deleted. A directive cannot delete that user,
        // but it can replace the user with a disabled one.
        let names = BTreeSet::from_iter(entries.iter().map(|user| &user.name));
        let deleted = implied.keys().filter(|name| !names.contains(name));
        users.extend(deleted.map(|name| User::new(name, rules)));
        let directive = |user: &User| {
            let rules = user.describe();
            let tokens = std::iter::once(&user.name[..]).chain(rules.split(|byte| *byte == b' '));
            String::from_utf8(join_args(tokens)).expect("non-ASCII bytes are escaped")
        };
        users.iter().map(directive).collect()
    }

    /// Returns the users that the server would create at startup if the main configuration file declared
    /// none.
    fn implied_users(&self, config: &Config) -> Users {
        let default = self.with_password(self.unrestricted_default_user(), config);
        let included = config.included_users.iter().filter_map(|directive| {
            let args = split_args(directive.as_bytes())?;
            let (name, rules) = args.split_first()?;
            let rules = Vec::from_iter(rules.iter().map(Vec::as_slice));
            self.apply_rules(name, None, &rules, config.new_users_have_all_channels(), RuleOrigin::Excerpt)
                .ok()
        });
        let mut users: Users = std::iter::once(default)
            .chain(included)
            .map(|user| (user.name.clone(), Arc::new(user)))
            .collect();
        self.apply_external_password(&mut users, config);
        users
    }

    /// If `requirepass` comes from the environment, makes it and `second-password` the only passwords of the
    /// default user in `users`.
    pub fn apply_external_password(&self, users: &mut Users, config: &Config) {
        if let Some(default) = users.get_mut(DEFAULT_USER).filter(|_| config.has_external_password()) {
            *default = Arc::new(self.with_password(User::clone(default), config));
        }
    }
}
