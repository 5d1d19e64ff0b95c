//! Reads a node's files again for ACL UNSET. One reading serves all the names of a command.

use aikv_clients::acl::{Acl, RuleOrigin, User};
use aikv_config::{Config, role_key};
use aikv_sys::file::read_user_text;
use aikv_sys::util::quote::split_args;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The text that declares each user, by name.
type Lines = BTreeMap<Vec<u8>, Vec<u8>>;

/// The users in a configuration or its ACL file. Each is parsed on demand, so an invalid line affects only
/// its own user.
pub(crate) struct Declarations {
    config: Config,
    /// `None` if the ACL file is unreadable.
    lines: Option<Lines>,
}

impl Declarations {
    pub(crate) fn read(config: Config) -> Declarations {
        let lines = if config.aclfile.is_empty() { Some(directives(&config)) } else { file_lines(&config) };
        Declarations { config, lines }
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the user `name` as it is declared. If that declaration is unreadable, returns the user as it
    /// was last loaded or saved.
    pub(crate) fn user(&self, acl: &Acl, name: &[u8]) -> Option<Arc<User>> {
        let parsed = match &self.lines {
            Some(lines) => self.parse(acl, name, lines.get(name)?),
            None => None,
        };
        parsed.or_else(|| acl.file_users().get(name).cloned())
    }

    fn parse(&self, acl: &Acl, name: &[u8], text: &[u8]) -> Option<Arc<User>> {
        let (file, all_channels) = (&self.config.aclfile, self.config.new_users_have_all_channels());
        if !file.is_empty() {
            return acl.parse_lines(file, text, all_channels, RuleOrigin::Excerpt).ok()?.remove(name);
        }
        let args = split_args(text)?;
        let rules = Vec::from_iter(args[1..].iter().map(Vec::as_slice));
        acl.apply_rules(name, None, &rules, all_channels, RuleOrigin::Excerpt).ok().map(Arc::new)
    }
}

/// The first of several directives for one user wins.
fn directives(config: &Config) -> Lines {
    let named = |line: &String| Some((split_args(line.as_bytes())?.into_iter().next()?, line.clone().into()));
    config.users.iter().rev().filter_map(named).collect()
}

fn file_lines(config: &Config) -> Option<Lines> {
    let mut lines = Lines::new();
    for line in read_user_text(&config.aclfile).ok()?.split_inclusive(|byte| *byte == b'\n') {
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        if let (Some(first), Some(name)) = (words.next(), words.next())
            && !first.starts_with(b"#")
        {
            let key = if first == b"role" { role_key(name) } else { name.to_vec() };
            lines.entry(key).or_default().extend_from_slice(line);
        }
    }
    Some(lines)
}
