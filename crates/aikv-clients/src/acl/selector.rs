//! ACL selectors. A selector is a set of allowed commands, databases, key patterns and channel patterns. A
//! user may run a command if a single selector allows the command and everything that it accesses.

use super::catalog::{CommandCatalog, CommandId};
use super::databases::Databases;
use super::foreign::is_foreign;
use super::{AclRequest, Denial, DenialReason, RuleContext, RuleError};
use crate::pattern_index::PatternIndex;
use aikv_db::command::key_specs::{KeyRef, find_keys};
use aikv_db::command::spec::{ChannelArgs, Flags, Spec, access};
use aikv_db::resp::Args;
use aikv_sys::util::glob::{self, Case};
use aikv_sys::util::quote::push_quoted;
use std::collections::{BTreeMap, BTreeSet};

/// Key permission bit for `%R`.
pub(super) const READ: u8 = 1;
/// Key permission bit for `%W`.
pub(super) const WRITE: u8 = 2;

/// A glob pattern and the permissions for the keys that match it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    permissions: u8,
    pattern: Vec<u8>,
}

/// One set of command, database, key and channel permissions of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    /// Whether the rules start with `+@all` instead of `-@all`.
    starts_with_all: bool,
    /// The command rules after the initial `+@all` or `-@all`, in order. Each entry holds the sign (true for
    /// `+`) and a command or `@category`. Used only for display.
    rules: Vec<(bool, String)>,
    /// Bitmap of allowed commands, indexed by command ID.
    allowed: Vec<u64>,
    /// Set by `+@all`, and cleared when any command is removed.
    all_commands: bool,
    /// For otherwise denied commands, the first arguments that are allowed (`+select|0`).
    first_args: BTreeMap<CommandId, Vec<Vec<u8>>>,
    all_keys: bool,
    keys: Vec<KeyPattern>,
    /// Positions in `keys`.
    key_index: PatternIndex<usize>,
    all_channels: bool,
    channels: Vec<Vec<u8>>,
    /// Positions in `channels`.
    channel_index: PatternIndex<usize>,
    databases: Databases,
}

impl Selector {
    /// Creates a selector that allows all databases, but no commands and no keys. Depending on
    /// `acl-pubsub-default`, it allows either all channels or none.
    pub(crate) fn new(rules: RuleContext<'_>) -> Selector {
        let allowed = vec![0; rules.catalog.len().div_ceil(64)];
        Selector { all_channels: rules.all_channels, allowed, ..Selector::default() }
    }

    /// Returns true if all commands, databases, keys and channels are allowed.
    pub(crate) fn is_unrestricted(&self) -> bool {
        self.all_commands && self.all_keys && self.all_channels && self.has_all_databases()
    }

    pub(super) fn has_all_databases(&self) -> bool {
        self.databases.is_all()
    }

    pub(super) fn allows_database(&self, db: usize) -> bool {
        self.databases.contains(db)
    }

    pub(crate) fn has_all_channels(&self) -> bool {
        self.all_channels
    }

    pub(crate) fn channels(&self) -> &[Vec<u8>] {
        &self.channels
    }

    // ---- Applying rules ----

    /// Applies one rule.
    pub(crate) fn apply(&mut self, rule: &[u8], catalog: &CommandCatalog) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => self.set_all_keys(true),
            b"resetkeys" => self.set_all_keys(false),
            b"allchannels" | b"&*" => self.set_all_channels(true),
            b"resetchannels" => self.set_all_channels(false),
            b"allcommands" | b"+@all" => self.set_all_commands(true, catalog),
            b"nocommands" | b"-@all" => self.set_all_commands(false, catalog),
            b"alldbs" => self.databases = Databases::All,
            b"resetdbs" => self.databases = Databases::Only(BTreeSet::new()),
            [b'd', b'b', b'=', list @ ..] => self.databases = Databases::parse(list)?,
            [sign @ (b'+' | b'-'), name @ ..] if is_foreign(name, catalog) => {
                self.record_rule(*sign == b'+', String::from_utf8_lossy(name).into_owned());
            }
            lower => {
                return match rule {
                    // Redis reports this error before it checks the rule's syntax.
                    [b'~' | b'%', ..] if self.all_keys => Err(RuleError::AfterAllKeys),
                    [b'~', pattern @ ..] => self.add_key_pattern(READ | WRITE, pattern),
                    [b'%', rest @ ..] => {
                        let (permissions, pattern) = split_permissions(rest)?;
                        self.add_key_pattern(permissions, pattern)
                    }
                    [b'&', pattern @ ..] => self.add_channel_pattern(pattern),
                    [sign @ (b'+' | b'-'), b'@', ..] => {
                        self.set_category(*sign == b'+', &lower[2..], catalog)
                    }
                    [b'+', ..] => self.allow(&lower[1..], catalog),
                    [b'-', ..] => self.deny(&lower[1..], catalog),
                    _ => Err(RuleError::Syntax),
                };
            }
        }
        Ok(())
    }

    fn set_all_keys(&mut self, on: bool) {
        self.all_keys = on;
        self.keys.clear();
        self.key_index = PatternIndex::default();
    }

    fn set_all_channels(&mut self, on: bool) {
        self.all_channels = on;
        self.channels.clear();
        self.channel_index = PatternIndex::default();
    }

    fn set_all_commands(&mut self, on: bool, catalog: &CommandCatalog) {
        self.starts_with_all = on;
        self.all_commands = on;
        self.allowed = vec![if on { u64::MAX } else { 0 }; catalog.len().div_ceil(64)];
        self.rules.clear();
        self.first_args.clear();
    }

    fn add_key_pattern(&mut self, permissions: u8, pattern: &[u8]) -> Result<(), RuleError> {
        if super::has_spaces(pattern) {
            return Err(RuleError::Syntax);
        }
        if let Some(at) = find_pattern(&self.keys, &self.key_index, pattern, |it| it.pattern == pattern) {
            self.keys[at].permissions |= permissions;
        } else {
            self.key_index.insert(pattern, self.keys.len());
            self.keys.push(KeyPattern { permissions, pattern: pattern.to_vec() });
        }
        Ok(())
    }

    fn add_channel_pattern(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        if self.all_channels {
            return Err(RuleError::AfterAllChannels);
        }
        if super::has_spaces(pattern) {
            return Err(RuleError::Syntax);
        }
        if find_pattern(&self.channels, &self.channel_index, pattern, |known| known == pattern).is_none() {
            self.channel_index.insert(pattern, self.channels.len());
            self.channels.push(pattern.to_vec());
        }
        Ok(())
    }

    fn set_category(&mut self, on: bool, name: &[u8], catalog: &CommandCatalog) -> Result<(), RuleError> {
        let category = CommandCatalog::category(name).ok_or(RuleError::Unknown)?;
        self.record_rule(on, format!("@{}", String::from_utf8_lossy(name)));
        for id in catalog.in_category(category) {
            self.set_with_subcommands(id, on, catalog);
        }
        Ok(())
    }

    /// Allows a command, a subcommand, or a command with a specific first argument.
    fn allow(&mut self, name: &[u8], catalog: &CommandCatalog) -> Result<(), RuleError> {
        if let Some(at) = name.iter().rposition(|b| *b == b'|') {
            let (command, sub) = (&name[..at], &name[at + 1..]);
            let id = catalog.find(command).ok_or(RuleError::Unknown)?;
            if catalog.spec(id).container().is_some() {
                return Err(RuleError::FirstArgOfSubcommand);
            }
            // The rule must be one token of text when it is saved.
            if sub.is_empty() || super::has_spaces(sub) || std::str::from_utf8(sub).is_err() {
                return Err(RuleError::Syntax);
            }
            if catalog.subcommands(id).is_empty() {
                let args = self.first_args.entry(id).or_default();
                if !args.iter().any(|known| known == sub) {
                    args.push(sub.to_vec());
                }
                self.record_rule(true, String::from_utf8_lossy(name).into_owned());
                return Ok(());
            }
        }
        let id = catalog.find(name).ok_or(RuleError::Unknown)?;
        self.set_with_subcommands(id, true, catalog);
        self.record_rule(true, catalog.spec(id).name.to_owned());
        Ok(())
    }

    fn deny(&mut self, name: &[u8], catalog: &CommandCatalog) -> Result<(), RuleError> {
        let id = catalog.find(name).ok_or(RuleError::Unknown)?;
        self.set_with_subcommands(id, false, catalog);
        self.record_rule(false, catalog.spec(id).name.to_owned());
        Ok(())
    }

    fn set_with_subcommands(&mut self, id: CommandId, on: bool, catalog: &CommandCatalog) {
        self.first_args.remove(&id);
        self.set_bit(id, on);
        for sub in catalog.subcommands(id) {
            self.set_bit(*sub, on);
        }
    }

    fn set_bit(&mut self, id: CommandId, on: bool) {
        let (word, bit) = (&mut self.allowed[id / 64], 1 << (id % 64));
        if on {
            *word |= bit;
        } else {
            *word &= !bit;
            self.all_commands = false;
        }
    }

    /// Records a rule for display and drops the earlier rules that it overrides: those for the same name and
    /// for its subcommands.
    fn record_rule(&mut self, on: bool, rule: String) {
        self.rules.retain(|(_, old)| match old.strip_prefix(&rule) {
            Some(rest) => !rest.is_empty() && !rest.starts_with('|'),
            None => true,
        });
        self.rules.push((on, rule));
    }

    // ---- Permission checks ----

    /// Checks the databases, then the command, then its keys, then its channels. `keys` keeps the keys of
    /// `request` for the next selector, and must be `None` for the first.
    pub(crate) fn check(
        &self,
        request: &AclRequest<'_>,
        keys: &mut Option<Vec<KeyRef>>,
    ) -> Result<(), Denial> {
        self.databases.check(request)?;
        let (id, spec, args) = (request.id, request.spec, &request.args);
        if !self.all_commands && !spec.flags.has(Flags::NO_AUTH) && !self.allows_command(id, spec, args) {
            return Err(Denial { reason: DenialReason::Command, index: 0 });
        }
        if !self.covers_all_keys(request.permissions_for_all_keys()) {
            return Err(Denial { reason: DenialReason::Key, index: 0 });
        }
        if !self.all_keys && (!spec.keys.is_empty() || spec.get_keys.is_some()) {
            let keys = keys.get_or_insert_with(|| {
                let mut found = Vec::new();
                // If `numkeys` is invalid, `find_keys` stops early, and the command reports the error when it
                // runs. The keys found up to that point are still checked.
                find_keys(spec, args, &mut found);
                found
            });
            for &(index, flags) in keys.iter().filter(|(_, flags)| flags & access::NOT_KEY == 0) {
                if !self.allows_key(args.get(index), flags) {
                    return Err(Denial { reason: DenialReason::Key, index });
                }
            }
        }
        self.check_channels(spec, args)
    }

    fn check_channels(&self, spec: &Spec, args: &Args<'_>) -> Result<(), Denial> {
        let (count, match_as) = match spec.channels {
            _ if self.all_channels => return Ok(()),
            ChannelArgs::None => return Ok(()),
            ChannelArgs::First => (2.min(args.len()), ChannelMatch::Literal),
            ChannelArgs::All => (args.len(), ChannelMatch::Literal),
            ChannelArgs::Patterns => (args.len(), ChannelMatch::Pattern),
        };
        for index in 1..count {
            if !self.allows_channel(args.get(index), match_as) {
                return Err(Denial { reason: DenialReason::Channel, index });
            }
        }
        Ok(())
    }

    fn allows_command(&self, id: CommandId, spec: &Spec, args: &Args<'_>) -> bool {
        if self.has_command(id) {
            return true;
        }
        let first = args.try_get(if spec.container().is_some() { 2 } else { 1 });
        let with_first = |args: &Vec<Vec<u8>>| {
            first.is_some_and(|arg| args.iter().any(|allowed| arg.eq_ignore_ascii_case(allowed)))
        };
        self.first_args.get(&id).is_some_and(with_first)
    }

    /// Returns true if the command is allowed with any arguments.
    pub(super) fn has_command(&self, id: CommandId) -> bool {
        self.all_commands || self.allowed.get(id / 64).is_some_and(|word| word & (1 << (id % 64)) != 0)
    }

    pub(super) fn allows_key(&self, key: &[u8], flags: u32) -> bool {
        let writes = access::INSERT | access::DELETE | access::UPDATE;
        let mut needed = 0;
        if flags & access::ACCESS != 0 {
            needed |= READ;
        }
        if flags & writes != 0 {
            needed |= WRITE;
        }
        let allows = |p: &KeyPattern| {
            p.permissions & needed == needed && glob::matches(&p.pattern, key, Case::Sensitive)
        };
        self.all_keys || find_pattern(&self.keys, &self.key_index, key, allows).is_some()
    }

    /// Returns true if the channel or channel pattern is allowed.
    pub(crate) fn allows_channel(&self, name: &[u8], match_as: ChannelMatch) -> bool {
        let matches = |allowed: &Vec<u8>| match match_as {
            ChannelMatch::Pattern => allowed == name,
            ChannelMatch::Literal => glob::matches(allowed, name, Case::Sensitive),
        };
        self.all_channels || find_pattern(&self.channels, &self.channel_index, name, matches).is_some()
    }

    /// Returns true if the value of this key may be read.
    pub(crate) fn can_read_key(&self, key: &[u8]) -> bool {
        self.allows_key(key, access::ACCESS)
    }

    /// Returns true if one pattern grants `permissions` for every key that starts with `prefix`.
    pub(super) fn covers_prefix(&self, prefix: &[u8], permissions: u8) -> bool {
        let covers = |p: &KeyPattern| {
            p.permissions & permissions == permissions
                && glob::ends_with_wildcard(&p.pattern)
                && (p.pattern == b"*" || glob::matches(&p.pattern, prefix, Case::Sensitive))
        };
        self.all_keys || self.keys.iter().any(covers)
    }

    /// Returns true if every key may be read.
    pub(crate) fn can_read_all_keys(&self) -> bool {
        self.covers_all_keys(READ)
    }

    fn covers_all_keys(&self, permissions: u8) -> bool {
        let covers = |p: &KeyPattern| p.permissions & permissions == permissions && p.pattern == b"*";
        self.all_keys || permissions == 0 || self.keys.iter().any(covers)
    }

    // ---- Formatting ----

    /// Returns the `commands` field of ACL GETUSER.
    pub fn commands_text(&self) -> String {
        let mut text = String::from(if self.starts_with_all { "+@all" } else { "-@all" });
        for (on, rule) in &self.rules {
            text.push_str(if *on { " +" } else { " -" });
            text.push_str(rule);
        }
        text
    }

    /// Returns the `keys` field of ACL GETUSER.
    pub fn keys_text(&self) -> Vec<u8> {
        if self.all_keys {
            return b"~*".to_vec();
        }
        let show = |p: &KeyPattern| {
            let sign: &[u8] = match p.permissions {
                READ => b"%R~",
                WRITE => b"%W~",
                // Write `%RW~*` instead of `~*`. The parser treats `~*` as `allkeys` and would reject any key
                // pattern after it.
                _ if p.pattern == b"*" && self.keys.len() > 1 => b"%RW~",
                _ => b"~",
            };
            [sign, p.pattern.as_slice()].concat()
        };
        self.keys.iter().map(show).collect::<Vec<_>>().join(&b' ')
    }

    /// Returns the `channels` field of ACL GETUSER.
    pub fn channels_text(&self) -> Vec<u8> {
        if self.all_channels {
            return b"&*".to_vec();
        }
        self.channels.iter().map(|c| [b"&", c.as_slice()].concat()).collect::<Vec<_>>().join(&b' ')
    }

    /// Returns the `databases` field of ACL GETUSER.
    pub fn databases_text(&self) -> String {
        self.databases.text()
    }

    /// Returns a line of rules that recreates this selector.
    pub(crate) fn describe(&self) -> Vec<u8> {
        let mut parts = vec![self.keys_text()];
        if !self.all_channels {
            parts.push(b"resetchannels".to_vec());
        }
        parts.push(self.channels_text());
        // Leave out `alldbs`, which is the default, so that Redis can read the rules.
        if !self.has_all_databases() {
            let text = self.databases_text();
            parts.push(if text.is_empty() { b"resetdbs".to_vec() } else { text.into_bytes() });
        }
        parts.push(self.commands_text().into_bytes());
        parts.retain(|part| !part.is_empty());
        parts.join(&b' ')
    }

    /// Like [`Selector::describe`], but in parentheses. A rule is quoted in two cases: it contains a quote
    /// character, which is special inside parentheses, or it ends with `)`, which would close the selector.
    pub(crate) fn describe_in_parentheses(&self) -> Vec<u8> {
        let mut text = b"(".to_vec();
        for rule in self.describe().split(|byte| *byte == b' ') {
            if text.len() > 1 {
                text.push(b' ');
            }
            if rule.ends_with(b")") || rule.iter().any(|byte| b"\"'".contains(byte)) {
                push_quoted(&mut text, rule);
            } else {
                text.extend_from_slice(rule);
            }
        }
        text.push(b')');
        text
    }
}

/// How an argument is compared with a selector's channel patterns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelMatch {
    /// The argument is a channel name, which must match an allowed pattern.
    Literal,
    /// The argument is a PSUBSCRIBE pattern, which must be equal to an allowed pattern.
    Pattern,
}

/// Returns the position of a pattern that `is_match` accepts, among those that can match `text`. These
/// include a pattern that equals `text`, because a pattern starts with its own literal prefix.
#[inline]
fn find_pattern<T>(
    patterns: &[T],
    index: &PatternIndex<usize>,
    text: &[u8],
    is_match: impl Fn(&T) -> bool,
) -> Option<usize> {
    match index.candidates(text) {
        Some(positions) => positions.copied().find(|at| is_match(&patterns[*at])),
        None => patterns.iter().position(is_match),
    }
}

/// Splits `RW~pattern` into permission bits and pattern. As in Redis, `RW` alone has an empty pattern.
fn split_permissions(rest: &[u8]) -> Result<(u8, &[u8]), RuleError> {
    let at = rest.iter().position(|b| *b == b'~').unwrap_or(rest.len());
    let mut permissions = 0;
    for flag in &rest[..at] {
        let bit = match flag.to_ascii_uppercase() {
            b'R' => READ,
            b'W' => WRITE,
            _ => return Err(RuleError::Syntax),
        };
        if permissions & bit != 0 {
            return Err(RuleError::Syntax);
        }
        permissions |= bit;
    }
    if permissions == 0 {
        Err(RuleError::Syntax)
    } else {
        Ok((permissions, rest.get(at + 1..).unwrap_or_default()))
    }
}
