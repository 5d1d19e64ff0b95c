//! The description of an option in CONFIG INFO, with the words of Valkey 9.2.

use super::spec::{DENY_LOADING, HIDDEN, IMMUTABLE, MULTI_ARG, OptionSpec, PROTECTED, SENSITIVE, VOLATILE};

/// The type of an option's value.
pub enum ValueKind {
    /// `yes` or `no`.
    Bool,
    /// An integer or a size, with its smallest and largest value.
    Numeric(i128, i128),
    /// A single text.
    Text,
    /// One of these names.
    Enum(Vec<&'static str>),
    /// A value with a syntax of its own.
    Special,
}

impl OptionSpec {
    /// Returns the names of the option's flags. `name` is the option's name or an alias.
    pub fn flag_names(&self, name: &str) -> impl Iterator<Item = &'static str> {
        let flags = [
            (self.has(IMMUTABLE), "immutable"),
            (self.has(SENSITIVE), "sensitive"),
            (self.has(MULTI_ARG), "multi-arg"),
            (self.has(HIDDEN), "hidden"),
            (self.has(PROTECTED), "protected"),
            (self.has(DENY_LOADING), "deny-loading"),
            (name != self.name, "alias"),
            (self.has(VOLATILE), "volatile"),
        ];
        flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag)
    }

    /// Returns the first of the option's names other than `name`.
    pub fn other_name(&self, name: &str) -> Option<&'static str> {
        self.names().find(|other| *other != name)
    }
}
