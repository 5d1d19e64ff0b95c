//! Configuration errors and warnings reported at startup. An error (`Invalid configuration: ...`) names the
//! file, line, option, value and reason.

use super::OPTIONS;
use super::setting::ValueError;
use super::spec::{OptionSpec, SENSITIVE};
use aikv_sys::util::text::nearest;
use aikv_sys::version::AIKV_VERSION;
use std::fmt::{self, Display};
use std::path::PathBuf;

/// A configuration error that prevents startup. `Display` produces a single line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigError {
    /// The file path as given, or `None` for the command line.
    pub(crate) file: Option<PathBuf>,
    /// The 1-based line number.
    pub(crate) line: Option<usize>,
    /// The option name as written. Empty if the error is not about an option.
    pub(crate) option: String,
    /// The value as written, with secrets hidden.
    pub(crate) value: Option<String>,
    pub(crate) reason: String,
    /// This error in Redis' wording, for test harnesses that match it.
    redis: Box<RedisReport>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct RedisReport {
    line: Option<String>,
    reason: String,
}

/// The origin of a directive. `file` is `None` for the command line.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Location {
    pub(crate) file: Option<PathBuf>,
    pub(crate) line: Option<usize>,
}

impl Location {
    /// Returns the location of a source that is not a file.
    pub(super) fn named(source: impl Into<PathBuf>) -> Location {
        Location { file: Some(source.into()), line: None }
    }
}

impl ConfigError {
    /// Creates an error that is not about a particular option.
    pub(super) fn at(location: &Location, reason: impl Into<String>) -> ConfigError {
        let reason = reason.into();
        let redis = Box::new(RedisReport { line: None, reason: reason.clone() });
        let (option, value) = (String::new(), None);
        ConfigError { file: location.file.clone(), line: location.line, option, value, reason, redis }
    }

    /// Creates an error about the option or directive `key`.
    pub(super) fn about(
        key: &str,
        value: Option<String>,
        error: &ValueError,
        location: &Location,
    ) -> ConfigError {
        let reason = error.startup_message();
        let redis = Box::new(RedisReport { line: None, reason: error.redis_text.clone() });
        let (file, line) = (location.file.clone(), location.line);
        ConfigError { file, line, option: key.to_owned(), value, reason, redis }
    }

    /// Attaches the offending source line, which [`ConfigError::redis_report`] prints.
    pub(super) fn with_source(mut self, line: impl Into<String>) -> ConfigError {
        self.redis.line = Some(line.into());
        self
    }

    /// Returns the multi-line report in Redis' format, which the Redis test suite expects on standard error.
    /// The report is empty unless the error is in a line of redis.conf syntax. For other errors, a report
    /// would add nothing to the one-line message.
    pub fn redis_report(&self) -> String {
        let (Some(line), Some(text)) = (self.line, &self.redis.line) else { return String::new() };
        let source = match self.file {
            Some(_) => format!("the configuration file, at line {line}"),
            None => "the command line".to_owned(),
        };
        let reason = &self.redis.reason;
        format!(
            "\n*** FATAL CONFIG FILE ERROR (AiKv {AIKV_VERSION}) ***\n\
             Reading {source}\n>>> '{text}'\n{reason}\n"
        )
    }
}

impl Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Invalid configuration: ")?;
        match (&self.file, self.line) {
            (Some(file), Some(line)) => write!(f, "{}:{line}: ", file.display())?,
            (Some(file), None) => write!(f, "{}: ", file.display())?,
            (None, _) => f.write_str("command line: ")?,
        }
        match &self.value {
            Some(value) => write!(f, "{} = {value}: ", self.option)?,
            None if !self.option.is_empty() => write!(f, "{}: ", self.option)?,
            None => {}
        }
        f.write_str(&self.reason)
    }
}

impl std::error::Error for ConfigError {}

/// A configuration setting that is valid but may not have the intended effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigWarning {
    /// The file path as given. `None` if the setting comes from the command line, or if the warning is about
    /// a combination of options.
    pub(crate) file: Option<PathBuf>,
    /// The 1-based line number.
    pub(crate) line: Option<usize>,
    pub(crate) option: String,
    pub(crate) text: String,
}

impl Display for ConfigWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.file, self.line) {
            (Some(file), Some(line)) => write!(f, "{}:{line}: ", file.display())?,
            (Some(file), None) => write!(f, "{}: ", file.display())?,
            (None, _) => {}
        }
        write!(f, "{}: {}", self.option, self.text)
    }
}

/// Returns `value` for use in a message, with `(hidden)` in place of a secret.
pub(super) fn redact_value(option: &OptionSpec, value: &str) -> String {
    match value.rsplit_once('@') {
        _ if option.has(SENSITIVE) => "(hidden)".to_owned(),
        _ if value.is_empty() => "\"\"".to_owned(),
        // A URL with a password was given as an address.
        Some((_, address)) => format!("(hidden)@{address}"),
        None => value.to_owned(),
    }
}

/// Returns an unknown name for use in a message. After a wrong or missing separator, as in
/// `requirepass=SECRET`, the name includes the value, which is replaced by `...`.
pub(super) fn redact_name(name: &str) -> String {
    let is_start = |known: &&str| {
        name.get(..known.len()).is_some_and(|start| start.replace('_', "-").eq_ignore_ascii_case(known))
    };
    let secrets = OPTIONS.iter().filter(|option| option.has(SENSITIVE)).flat_map(|option| option.names());
    let separator = name.find(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c));
    match secrets.filter(is_start).map(str::len).max().or(separator) {
        Some(end) if end < name.len() => format!("{}...", &name[..end]),
        _ => name.to_owned(),
    }
}

/// Formats `unknown <kind> '<name>'` and suggests the closest of `names` if it is similar enough.
pub(super) fn unknown_name_message(kind: &str, name: &str, names: impl Iterator<Item = String>) -> String {
    let name = redact_name(name);
    match nearest(&name, names, 1.max(name.len() / 3)) {
        Some(known) => format!("unknown {kind} '{name}', did you mean '{known}'?"),
        None => format!("unknown {kind} '{name}'"),
    }
}

/// Returns all option names and aliases.
pub(super) fn option_names() -> impl Iterator<Item = String> {
    OPTIONS.iter().flat_map(|option| option.names()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::text::{Transposition, edit_distance};

    #[test]
    fn edit_distance_counts_transposition_as_one_edit() {
        assert_eq!(edit_distance("prot", "port", Transposition::OneEdit), 1);
        assert_eq!(edit_distance("", "port", Transposition::OneEdit), 4);
        assert_eq!(edit_distance("maxmemroy", "maxmemory", Transposition::OneEdit), 1);
        assert_eq!(
            unknown_name_message("option", "prot", option_names()),
            "unknown option 'prot', did you mean 'port'?"
        );
        assert_eq!(unknown_name_message("option", "zzz", option_names()), "unknown option 'zzz'");
    }
}
