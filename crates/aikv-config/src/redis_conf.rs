//! Parser for redis.conf syntax: one directive per line, with arguments quoted as in redis-cli. Standard
//! input and command line options use the same syntax. Directives that are not options (`include`, `user`,
//! `role`, `rename-command`) are handled here; each option parses its own arguments.

use super::error::{ConfigError, Location, option_names, redact_name, redact_value, unknown_name_message};
use super::load::{Loader, read_error};
use super::roles::role_entry;
use super::setting::ValueError;
use super::spec::{MULTI_ARG, OptionSpec};
use super::{Defaults, check_line_ends, lookup, lossy, modules};
use aikv_sys::file::read_user_text;
use aikv_sys::util::glob::{Case, matches};
use aikv_sys::util::quote::{join_args, split_args};
use std::path::{Path, PathBuf};

/// Maximum nesting of `include`. Anything deeper is assumed to be a cycle.
const INCLUDE_DEPTH_MAX: usize = 16;

/// Obsolete single-argument options that are accepted and ignored, as in Redis.
const OBSOLETE_OPTIONS: [&str; 3] =
    ["list-max-ziplist-entries", "list-max-ziplist-value", "lua-replicate-commands"];

/// Parses the lines of `text` into `loader`. `location` identifies the file in error messages.
pub(super) fn read(loader: &mut Loader, text: &[u8], location: &Location) -> Result<(), ConfigError> {
    read_at_depth(loader, text, location, 0)
}

fn read_at_depth(
    loader: &mut Loader,
    text: &[u8],
    location: &Location,
    depth: usize,
) -> Result<(), ConfigError> {
    // A NUL would end its line, and hide the rest, such as a password.
    if text.contains(&0) {
        return Err(ConfigError::at(location, "the file has a NUL byte. Save it as UTF-8 text"));
    }
    check_line_ends(text).map_err(|reason| ConfigError::at(location, reason))?;
    for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let line = line.trim_ascii();
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        let location = Location { line: Some(index + 1), ..location.clone() };
        let add_source_line = |error: ConfigError| {
            if error.file == location.file && error.line == location.line {
                error.with_source(redact_line(line))
            } else {
                error
            }
        };
        let tokens = split_args(line).ok_or_else(|| {
            add_source_line(ConfigError::at(&location, "Unbalanced quotes in configuration line"))
        })?;
        if let Some((name, args)) = tokens.split_first() {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let name = lossy(name).to_ascii_lowercase();
            match lookup(name.as_bytes()) {
                Some(option) => set(loader, option, &name, &args, &location),
                None => run_directive(loader, &name, &args, &location, depth),
            }
            .map_err(add_source_line)?;
        }
    }
    Ok(())
}

/// Returns `line` for use in an error message, with secrets hidden.
fn redact_line(line: &[u8]) -> String {
    let name = line.split(|byte| byte.is_ascii_whitespace()).next().unwrap_or_default();
    let bare = name.trim_ascii_start().strip_prefix(b"\"").unwrap_or(name);
    let bare = lossy(bare.strip_suffix(b"\"").unwrap_or(bare));
    let value = lossy(line[name.len()..].trim_ascii_start());
    match lookup(bare.as_bytes()) {
        Some(_) if value.is_empty() => lossy(line),
        Some(option) => format!("{} {}", lossy(name), redact_value(option, &value)),
        None if bare == "include" || (bare == "loadmodule" && !modules::has_password(line)) => lossy(line),
        None if value.is_empty() => redact_name(&bare),
        // The line may declare a user, rename a command, or misspell the option for a password.
        None => format!("{} (hidden)", redact_name(&bare)),
    }
}

/// Sets `option` from the arguments of a line. A `MULTI_ARG` option also accepts all its arguments in one
/// quoted string.
pub(super) fn set(
    loader: &mut Loader,
    option: &'static OptionSpec,
    name: &str,
    args: &[&[u8]],
    location: &Location,
) -> Result<(), ConfigError> {
    let split = match args {
        [arg] if option.has(MULTI_ARG) && !arg.is_empty() => split_args(arg),
        _ if !option.has(MULTI_ARG) && args.len() != 1 => {
            return Err(ConfigError::about(name, None, &ValueError::wrong_arg_count(), location));
        }
        _ => None,
    };
    match split {
        Some(tokens) => {
            let tokens: Vec<&[u8]> = tokens.iter().map(Vec::as_slice).collect();
            loader.set(option, name, &tokens, location)
        }
        None => loader.set(option, name, args, location),
    }
}

/// Executes a directive that is not an option.
fn run_directive(
    loader: &mut Loader,
    name: &str,
    args: &[&[u8]],
    location: &Location,
    depth: usize,
) -> Result<(), ConfigError> {
    let reject = |reason: &str| Err(ConfigError::about(name, None, &ValueError::new(reason), location));
    match (name, args) {
        ("include", [pattern]) => {
            loader.config.defaults = Defaults::Redis;
            include(loader, &lossy(pattern), location, depth + 1)
        }
        ("rename-command", [old, new]) => {
            loader.config.renamed_commands.push((lossy(old), lossy(new)));
            Ok(())
        }
        ("user" | "role", [first, rules @ ..]) => {
            let directive = if name == "role" {
                role_entry(first, rules)
            } else {
                lossy(&join_args(args.iter().copied()))
            };
            if depth > 0 {
                loader.config.included_users.push(directive.clone());
            }
            loader.add_user(directive, location);
            Ok(())
        }
        ("loadmodule", [path, args @ ..]) => modules::load(loader, &lossy(path), args, location),
        ("sentinel", _) => reject("sentinel mode is not supported. For Sentinel clients, see sentinel-port"),
        (_, [_]) if OBSOLETE_OPTIONS.contains(&name) => {
            loader.warn(location, name, "accepted but ignored: this option is obsolete in Redis");
            Ok(())
        }
        _ => {
            let startup_text = if ["include", "rename-command", "user", "role", "loadmodule"].contains(&name)
            {
                format!("{name}: wrong number of arguments")
            } else if name == "password" {
                "unknown option 'password', did you mean 'requirepass'?".to_owned()
            } else {
                unknown_name_message("option", name, option_names())
            };
            let redis_text = "Bad directive or wrong number of arguments".to_owned();
            let error = ValueError { redis_text, startup_text: Some(startup_text) };
            Err(ConfigError::about("", None, &error, location))
        }
    }
}

/// Reads the files that match `pattern`, which is relative to the current value of `dir`. If a pattern with
/// wildcards matches no file, that is not an error.
pub(super) fn include(
    loader: &mut Loader,
    pattern: &str,
    location: &Location,
    depth: usize,
) -> Result<(), ConfigError> {
    if depth > INCLUDE_DEPTH_MAX {
        return Err(ConfigError::about(
            "include",
            None,
            &ValueError::new("include cycle detected"),
            location,
        ));
    }
    let (base, is_glob) = (loader.config.base_dir().to_owned(), pattern.contains(['*', '?', '[']));
    let files = if is_glob { expand_glob(base, Path::new(pattern)) } else { vec![base.join(pattern)] };
    for file in files {
        let location = Location { file: Some(file.clone()), line: None };
        let text = read_user_text(&file).map_err(|error| read_error(&location, &error))?;
        read_at_depth(loader, &text, &location, depth)?;
    }
    Ok(())
}

/// Returns the files that match a path with wildcards, sorted by name. `base` is taken literally.
fn expand_glob(base: PathBuf, pattern: &Path) -> Vec<PathBuf> {
    let mut found = vec![base];
    for part in pattern.components() {
        let name = part.as_os_str().as_encoded_bytes();
        if !name.iter().any(|byte| b"*?[".contains(byte)) {
            for path in &mut found {
                path.push(part);
            }
            continue;
        }
        let mut next = Vec::new();
        for directory in &found {
            let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
            next.extend(entries.map(|entry| entry.path()).filter(|path| {
                let entry = path.file_name().unwrap_or_default().as_encoded_bytes();
                let hidden = entry.starts_with(b".") && !name.starts_with(b".");
                !hidden && matches(name, entry, Case::Sensitive)
            }));
        }
        next.sort();
        found = next;
    }
    // A file that cannot be examined stays in the list, so that reading it reports the error.
    found.retain(|path| aikv_sys::file::exists(path).unwrap_or(true));
    found
}
