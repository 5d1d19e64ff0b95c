//! Parser for TOML configuration files. Keys may use `_` or `-`, and options that take several arguments may
//! be arrays. Each value is converted to the arguments of the equivalent redis.conf line, so both syntaxes
//! accept the same values.

use super::error::{ConfigError, Location, redact_name, unknown_name_message};
use super::load::Loader;
use super::roles::role_entry;
use super::setting::{OptionValue, ValueError};
use super::spec::{OptionSpec, Section};
use super::{OPTIONS, redis_conf};
use aikv_sys::util::quote::split_args;
use std::ops::Range;
use std::path::Path;
use toml::de::{DeTable, DeValue};

/// The file being parsed, for mapping byte offsets to line numbers.
struct SourceFile<'a> {
    path: &'a Path,
    text: &'a str,
}

impl SourceFile<'_> {
    /// Returns the location at which the byte range `span` starts.
    fn location(&self, span: Range<usize>) -> Location {
        let before = &self.text.as_bytes()[..span.start.min(self.text.len())];
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        Location { file: Some(self.path.to_owned()), line: Some(line) }
    }

    /// Converts an error from the TOML parser. Adds the key where possible, because the parser's messages do
    /// not name it.
    fn syntax_error(&self, error: &toml::de::Error) -> ConfigError {
        let span = error.span().unwrap_or(0..0);
        let location = self.location(span.clone());
        let lines: Vec<&str> = self.text.lines().take(location.line.unwrap_or(0)).map(str::trim).collect();
        let (line, earlier) = lines.split_last().map_or(("", &[][..]), |(line, earlier)| (*line, earlier));
        let message = error.message();
        let reason = match key_of_line(line) {
            _ if message.starts_with("duplicate key") => {
                duplicate_message(self.text.get(span).unwrap_or_default(), line, earlier)
            }
            // The value is not shown, because it may be a password.
            Some(key) => format!("not valid TOML in the value of '{}': {message}", redact_name(key)),
            None => format!("not valid TOML: {message}"),
        };
        ConfigError::at(&location, reason)
    }
}

/// Returns the key of a `key = value` line.
fn key_of_line(line: &str) -> Option<&str> {
    Some(line.split_once('=')?.0.trim()).filter(|key| !key.contains(' '))
}

/// Builds the error message for a duplicate section or key called `name`. `line` is the second definition.
/// `earlier` holds the lines before `line`.
fn duplicate_message(name: &str, line: &str, earlier: &[&str]) -> String {
    let place =
        |index: Option<usize>| index.map_or_else(String::new, |index| format!(" on line {}", index + 1));
    if line.starts_with('[') {
        let first = place(earlier.iter().position(|line| line.starts_with(&format!("[{name}]"))));
        format!("section [{name}] is already defined{first}; move these settings there")
    } else {
        let first = place(earlier.iter().rposition(|line| key_of_line(line) == Some(name)));
        format!("key '{name}' is already defined{first}; keep only one of the two")
    }
}

/// Returns true if `key` equals `name`, ignoring case and treating `_` and `-` as equal.
pub(super) fn is_key(key: &str, name: &str) -> bool {
    let same = |(one, other): (u8, u8)| one.eq_ignore_ascii_case(&other) || (one == b'_' && other == b'-');
    key.len() == name.len()
        && key.bytes().zip(name.bytes().map(|b| if b == b'_' { b'-' } else { b })).all(same)
}

/// Returns true if `key` is the TOML key, name or alias of `option`.
pub(super) fn is_key_of(key: &str, option: &OptionSpec) -> bool {
    option.toml.into_iter().chain(option.names()).any(|name| is_key(key, name))
}

/// Keys in the `security` section that are directives rather than options.
pub(super) const USERS: &str = "users";
pub(super) const ROLES: &str = "roles";
pub(super) const RENAME: &str = "rename_command";

/// Parses `text`, the contents of the file at `path`, into `loader`.
pub(super) fn read(loader: &mut Loader, text: &str, path: &Path) -> Result<(), ConfigError> {
    let file = SourceFile { path, text };
    let table = DeTable::parse(text).map_err(|error| file.syntax_error(&error))?;
    let mut sections: Vec<_> = table.get_ref().iter().collect();
    sections.sort_by_key(|(name, _)| name.span().start);
    for (name, value) in sections {
        let location = file.location(name.span());
        let found = Section::ALL.iter().find(|(_, known, _)| known == name.get_ref());
        match (found, value.get_ref()) {
            (Some((section, ..)), DeValue::Table(keys)) => read_section(loader, &file, *section, keys)?,
            _ => return Err(ConfigError::at(&location, unknown_key_message(name.get_ref(), None))),
        }
    }
    Ok(())
}

fn read_section(
    loader: &mut Loader,
    file: &SourceFile,
    section: Section,
    table: &DeTable,
) -> Result<(), ConfigError> {
    let mut keys: Vec<_> = table.iter().collect();
    keys.sort_by_key(|(key, _)| key.span().start);
    let mut seen: Vec<(&str, &str)> = Vec::new();
    for (key, value) in keys {
        let (location, value) = (file.location(key.span()), value.get_ref());
        let key: &str = key.get_ref();
        if section == Section::Security && [USERS, ROLES, RENAME].iter().any(|name| is_key(key, name)) {
            read_directive(loader, key, value, &location)?;
            continue;
        }
        let option = OPTIONS.iter().find(|option| option.section == section && is_key_of(key, option));
        let option =
            option.ok_or_else(|| ConfigError::at(&location, unknown_key_message(key, Some(section))))?;
        if let Some((_, earlier)) = seen.iter().find(|(name, _)| *name == option.name) {
            let error = ValueError::new(format!("duplicates '{earlier}' above"));
            return Err(ConfigError::about(key, None, &error, &location));
        }
        seen.push((option.name, key));
        let args = to_args(value, &*option.value(&loader.config))
            .map_err(|reason| ConfigError::about(key, None, &ValueError::new(reason), &location))?;
        let args = match (value, args.as_slice()) {
            // The digits of a file mode are always interpreted as octal.
            (DeValue::Integer(mode), _) if option.name == "unixsocketperm" => vec![mode.as_str()],
            (DeValue::Array(_), _) => args.iter().flat_map(|arg| arg.split_ascii_whitespace()).collect(),
            (_, [arg]) => vec![arg.as_str()],
            _ => Vec::new(),
        };
        let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        redis_conf::set(loader, option, key, &args, &location)?;
        if option.name == "port" && loader.config.port == 0 {
            loader.port_zero_location = Some(location);
        }
    }
    Ok(())
}

/// Builds the message for a key that is unknown or in the wrong section. `section` is `None` at the top
/// level.
fn unknown_key_message(key: &str, section: Option<Section>) -> String {
    // `port` in `[tls]` means `tls_port`, although another section has that key.
    if let Some(section) = section {
        let prefixed = format!("{}_{key}", section.name());
        if OPTIONS.iter().any(|option| option.section == section && is_key_of(&prefixed, option)) {
            return format!("unknown option '{key}', did you mean '{prefixed}'?");
        }
    }
    let owner = OPTIONS.iter().find(|option| is_key_of(key, option));
    match (owner, section) {
        _ if is_key(key, "password") => {
            "unknown option 'password'. To protect the data, set 'requirepass' in \
                                         section [security]"
                .to_owned()
        }
        (Some(option), _) if Some(option.section) != section => {
            format!("option '{key}' belongs in section [{}]", option.section.name())
        }
        (_, Some(section)) => {
            let inside = OPTIONS.iter().filter(|option| option.section == section);
            let names = inside.flat_map(|option| [option.toml_key(), option.name.replace('-', "_")]);
            unknown_name_message("option", key, names)
        }
        _ => unknown_name_message("section", key, Section::ALL.iter().map(|(_, name, _)| (*name).to_owned())),
    }
}

/// Converts a value to redis.conf arguments for the option whose value is `current`.
fn to_args(value: &DeValue, current: &dyn OptionValue) -> Result<Vec<String>, String> {
    Ok(match value {
        DeValue::Boolean(_) if !current.takes_boolean() => {
            return Err(format!("is not a boolean option. Its values are: {}", current.describe()));
        }
        DeValue::String(text) => vec![text.to_string()],
        DeValue::Boolean(value) => vec![if *value { "yes" } else { "no" }.to_owned()],
        DeValue::Integer(number) => {
            let parsed = i128::from_str_radix(number.as_str(), number.radix());
            vec![parsed.map_or_else(|_| number.to_string(), |number| number.to_string())]
        }
        DeValue::Float(number) => vec![number.as_str().to_owned()],
        DeValue::Array(items) => {
            let items: Result<Vec<_>, _> =
                items.iter().map(|item| to_args(item.get_ref(), current)).collect();
            items?.concat()
        }
        DeValue::Datetime(_) | DeValue::Table(_) => {
            return Err("must be a string, number, boolean or an array of these".to_owned());
        }
    })
}

/// Parses `users = ["name rules", ...]`, `roles` in that form, or `rename_command = { old = "new", ... }`.
fn read_directive(
    loader: &mut Loader,
    key: &str,
    value: &DeValue,
    location: &Location,
) -> Result<(), ConfigError> {
    let reject = |form: &str| {
        Err(ConfigError::about(key, None, &ValueError::new(format!("must be {form}")), location))
    };
    match value {
        DeValue::Array(items) if !is_key(key, RENAME) => {
            for item in items {
                let DeValue::String(user) = item.get_ref() else { return reject("an array of strings") };
                let entry = match split_args(user.as_bytes()).as_deref() {
                    _ if is_key(key, USERS) => user.to_string(),
                    Some([name, rules @ ..]) => role_entry(name, rules),
                    _ => return reject("an array of strings that each have a name and rules"),
                };
                loader.add_user(entry, location);
            }
            Ok(())
        }
        DeValue::Table(names) if is_key(key, RENAME) => {
            for (old, new) in names {
                let DeValue::String(new) = new.get_ref() else { return reject("a table of strings") };
                loader.config.renamed_commands.push((old.get_ref().to_string(), new.to_string()));
            }
            Ok(())
        }
        _ if !is_key(key, RENAME) => reject("an array of strings"),
        _ => reject("a table of strings"),
    }
}
