//! Reads options from environment variables.
//!
//! A variable such as `AIKV_MAXMEMORY` overrides the configuration file. A variable such as
//! `AIKV_DEFAULT_MAXMEMORY` replaces only the built-in default, so a container image can set defaults that
//! the user's file overrides. A secret can also be read from a file: for example, `AIKV_REQUIREPASS_FILE`
//! names a file that contains the password.
//!
//! Other programs use the same prefix. Kubernetes sets `AIKV_SERVICE_PORT` and `AIKV_PORT=tcp://...` in every
//! pod of a namespace that has a Service named `aikv`. An unknown name, or a value such as `tcp://...`, is
//! therefore not an error, unless it seems meant for the password and the server would have none.
//!
//! The container image also honors the password variables of other Redis images, such as `REDIS_PASSWORD`.
//! Elsewhere these are never read, because they usually configure a client.

use super::error::{ConfigError, Location};
use super::load::Loader;
use super::spec::{OptionSpec, SENSITIVE};
use super::{Config, OPTIONS, Secret, SecretFile, redis_conf};
use aikv_sys::util::text::nearest;
use std::collections::BTreeMap;
use std::ffi::OsString;

const PREFIX: &str = "AIKV_";
const DEFAULT_PREFIX: &str = "AIKV_DEFAULT_";
const FILE_SUFFIX: &str = "_FILE";
const PASSWORD_KEY: &str = "REQUIREPASS";
/// The container image sets this variable to `yes`.
const IMAGE_MARKER: &str = "AIKV_IN_IMAGE";
const IMAGE_PREFIXES: [&str; 2] = ["REDIS_", "VALKEY_"];
/// The file of this option exists only during a rotation.
const OPTIONAL_SECRET: &str = "second-password";

/// An unknown variable is reported as a typo if its name is at most this many edits away from the name of an
/// option.
const MAX_TYPO_EDITS: usize = 2;

/// The environment variables that may set options.
#[derive(Default)]
pub(super) struct Variables(Vec<Variable>);

struct Variable {
    name: String,
    value: OsString,
    /// Names the option, as `MAXMEMORY` does.
    key: String,
    precedence: Precedence,
}

/// Whether the configuration file overrides a variable, or the variable overrides the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Precedence {
    BelowFile,
    AboveFile,
}

impl Variables {
    pub(super) fn new(all: impl Iterator<Item = (OsString, OsString)>) -> Variables {
        let all: BTreeMap<String, OsString> =
            all.filter_map(|(name, value)| Some((name.into_string().ok()?, value))).collect();
        let mut variables: Vec<Variable> = all
            .iter()
            .filter_map(|(name, value)| Variable::with_prefix(name, value))
            .filter(|variable| !variable.is_service_link())
            .collect();
        // For a Service named `aikv`, Kubernetes sets `AIKV_SERVICE_HOST` and `AIKV_SERVICE_PORT`. Drop both,
        // so that the latter is not mistaken for the option `service-port`.
        if variables.iter().any(|variable| variable.name == "AIKV_SERVICE_HOST") {
            variables
                .retain(|variable| !["AIKV_SERVICE_HOST", "AIKV_SERVICE_PORT"].contains(&&*variable.name));
        }
        if all.get(IMAGE_MARKER).is_some_and(|value| value == "yes") {
            let files = image_defaults(&all, "PASSWORD_FILE", "REQUIREPASS_FILE");
            // A start script may export the contents of the file as well.
            variables.extend(if files.is_empty() {
                image_defaults(&all, "PASSWORD", "REQUIREPASS")
            } else {
                files
            });
            variables.extend(image_defaults(&all, "ACLFILE", "ACLFILE"));
        }
        Variables(variables)
    }

    /// Reads the variables that have the given precedence, and sets the corresponding options.
    pub(super) fn read(&self, loader: &mut Loader, precedence: Precedence) -> Result<(), ConfigError> {
        let mut seen: Vec<(&OptionSpec, &str)> = Vec::new();
        for variable in self.0.iter().filter(|variable| variable.precedence == precedence) {
            let location = Location::named(format!("environment variable {}", variable.name));
            let Some((option, value)) = variable.resolve(loader, &location)? else { continue };
            if let Some((_, other)) = seen.iter().find(|(other, _)| other.name == option.name) {
                return Err(ConfigError::at(
                    &location,
                    format!("{other} sets the same option; unset one of them"),
                ));
            }
            seen.push((option, &variable.name));
            // Repeated directives for an option such as `save` accumulate, but a variable must replace the
            // earlier value.
            loader.forget(option);
            redis_conf::set(loader, option, option.name, &[&value], &location)?;
            loader.external_options.push(option);
            if precedence == Precedence::BelowFile {
                loader.forget(option);
            }
        }
        Ok(())
    }
}

/// Returns the variables of other images that end in `suffix`, as defaults for `key`. Two variables remain
/// only if their values differ, which [`Variables::read`] rejects.
fn image_defaults(all: &BTreeMap<String, OsString>, suffix: &str, key: &str) -> Vec<Variable> {
    let mut found: Vec<Variable> = Vec::new();
    for prefix in IMAGE_PREFIXES {
        let name = format!("{prefix}{suffix}");
        if let Some(value) = all.get(&name).filter(|value| !value.is_empty()).cloned() {
            found.push(Variable { name, value, key: key.to_owned(), precedence: Precedence::BelowFile });
        }
    }
    found.dedup_by(|one, other| one.value == other.value);
    found
}

impl Variable {
    /// Returns `None` unless `name` starts with `AIKV_`.
    fn with_prefix(name: &str, value: &OsString) -> Option<Variable> {
        let (key, precedence) = match name.strip_prefix(DEFAULT_PREFIX) {
            Some(key) => (key, Precedence::BelowFile),
            None => (name.strip_prefix(PREFIX)?, Precedence::AboveFile),
        };
        Some(Variable { name: name.to_owned(), value: value.clone(), key: key.to_owned(), precedence })
    }

    /// Returns true for the address of a Kubernetes Service or a linked Docker container.
    fn is_service_link(&self) -> bool {
        let has_scheme = |scheme: &&str| self.value.as_encoded_bytes().starts_with(scheme.as_bytes());
        self.name.ends_with("_PORT") && ["tcp://", "udp://", "sctp://"].iter().any(has_scheme)
    }

    /// Returns true for a variable of `requirepass`, and for an unknown one that resembles a password.
    fn is_meant_as_password(&self) -> bool {
        let key = self.key.to_ascii_uppercase();
        let stem = key.strip_suffix(FILE_SUFFIX).unwrap_or(&key);
        if let Some(option) = by_key(stem) {
            return option.name == "requirepass";
        }
        // The variables of Kubernetes contain the names of a Service and its ports, such as `passthrough`.
        let is_of_service = key.ends_with("SERVICE_HOST") || key.split('_').any(|word| word == "PORT");
        (key.contains("PASS") && !is_of_service) || intended_key(stem).is_some_and(|it| it == PASSWORD_KEY)
    }

    /// Returns the option that this variable sets and the option's new value, or `None` if the variable is
    /// ignored.
    fn resolve(
        &self,
        loader: &mut Loader,
        location: &Location,
    ) -> Result<Option<(&'static OptionSpec, Vec<u8>)>, ConfigError> {
        let file_of = || self.key.strip_suffix(FILE_SUFFIX).and_then(by_key);
        // A deployment template produces an empty value when one of its variables is undefined. That would
        // remove a password, and as a size of 0 it would remove a limit or delete the history.
        let needs_value =
            |option: &OptionSpec| option.has(SENSITIVE) || option.value(&loader.config).is_size();
        let reason = match (by_key(&self.key), file_of()) {
            (Some(option), _) | (_, Some(option)) if self.value.is_empty() && needs_value(option) => {
                "the variable is empty".to_owned()
            }
            (Some(option), _) => return Ok(Some((option, self.value.as_encoded_bytes().to_vec()))),
            (_, Some(option)) if option.has(SENSITIVE) => {
                let path = loader.config.start_dir.join(&self.value);
                if option.name == OPTIONAL_SECRET && matches!(path.try_exists(), Ok(false)) {
                    return Ok(None);
                }
                let file = SecretFile::read(&path).map_err(|reason| ConfigError::at(location, reason))?;
                if let Some(warning) = file.warning {
                    loader.warn(location, option.name, warning);
                }
                return Ok(Some((option, file.secret)));
            }
            (_, Some(option)) => {
                format!("only secrets can be read from a file; set {}", variable_name(option))
            }
            (None, None) => match intended_key(&self.key) {
                Some(key) => format!("unknown option, did you mean {PREFIX}{key}?"),
                None if self.is_meant_as_password() => {
                    format!("unknown option, did you mean {PREFIX}{PASSWORD_KEY}?")
                }
                None => return Ok(None),
            },
        };
        if self.is_meant_as_password() {
            loader.config.sources.ignored_password = Some(format!("{}: {reason}", self.name));
        }
        loader.warn(location, "ignored", reason);
        Ok(None)
    }
}

/// Returns the variable that sets `option`.
pub(super) fn variable_name(option: &OptionSpec) -> String {
    format!("{PREFIX}{}", key_of(option.flag.unwrap_or(option.name)))
}

fn key_of(name: &str) -> String {
    name.to_ascii_uppercase().replace('-', "_")
}

fn keys(option: &OptionSpec) -> impl Iterator<Item = String> {
    option.names().chain(option.flag).map(key_of)
}

fn by_key(key: &str) -> Option<&'static OptionSpec> {
    OPTIONS.iter().find(|option| keys(option).any(|known| known == key))
}

/// Returns the option key that the operator probably meant by the unknown `key`. Typos are worth reporting,
/// because an unnoticed one could leave the server without its password.
fn intended_key(key: &str) -> Option<String> {
    if let Some(stem) = key.strip_suffix(FILE_SUFFIX)
        && let Some(intended) = intended_key(stem)
    {
        return Some(intended + FILE_SUFFIX);
    }
    if key == "PASSWORD" {
        return Some(PASSWORD_KEY.to_owned());
    }
    // Allow fewer edits for a short name. A short variable of another program, such as `AIKV_PORTS`, can
    // resemble an option by chance.
    nearest(key, OPTIONS.iter().flat_map(keys), MAX_TYPO_EDITS.min(key.len() / 6))
}

/// The value that an option received from the environment or the operating system. CONFIG REWRITE leaves the
/// option alone while it has this value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExternalValue {
    option: &'static str,
    args: Secret,
}

impl ExternalValue {
    fn of(option: &OptionSpec, config: &Config) -> ExternalValue {
        let args = option.value(&config.for_next_start()).conf_args().join("\n");
        ExternalValue { option: option.name, args: Secret::from(args.as_str()) }
    }
}

impl Config {
    /// Marks the current value of the option `name` as external, so that CONFIG REWRITE does not save it.
    pub fn mark_external(&mut self, name: &str) {
        let value = super::lookup(name.as_bytes()).map(|option| ExternalValue::of(option, self));
        self.external_values.extend(value);
    }

    /// Returns true if `option` had an external value at startup.
    pub(super) fn was_external(&self, option: &OptionSpec) -> bool {
        self.external_values.iter().any(|value| value.option == option.name)
    }

    /// Returns true if `option` still has the external value that it had at startup.
    pub(super) fn is_external(&self, option: &OptionSpec) -> bool {
        self.was_external(option) && self.external_values.contains(&ExternalValue::of(option, self))
    }

    /// Returns true if `requirepass` comes from the environment. That password overrides the passwords that
    /// files declare for the default user, and those that a cluster has stored. CONFIG REWRITE never saves
    /// it, not even as a hash.
    pub fn has_external_password(&self) -> bool {
        super::lookup(b"requirepass").is_some_and(|option| self.is_external(option))
    }
}
