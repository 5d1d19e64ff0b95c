//! The options that were set on the service port, or with `cluster-wide-settings`. They are part of the
//! replicated state, and override the configuration of every node.

use aikv_config::{
    CommandLine, Config, EditWatch, EntryDigests, OPTIONS, OptionSpec, Scope, SetError, lookup,
};
use aikv_sys::log;
use aikv_sys::util::checksum::crc64;
use std::collections::{BTreeMap, BTreeSet};

/// The first word of an option's line in the stored copy.
const DIGESTS: &str = "option-digests";

/// The values of options by name, as CONFIG SET takes them.
#[derive(Clone, Default)]
pub(crate) struct OptionValues(BTreeMap<Vec<u8>, Vec<u8>>);

impl OptionValues {
    pub(crate) fn from_pairs<'a>(pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> OptionValues {
        OptionValues(pairs.map(|(name, value)| (name.to_vec(), value.to_vec())).collect())
    }

    fn of(config: &Config, options: impl Iterator<Item = &'static OptionSpec>) -> OptionValues {
        let mut values = OptionValues::default();
        for option in options {
            values.insert(option, config);
        }
        values
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().map(|(name, value)| (&name[..], &value[..]))
    }

    pub(crate) fn contains(&self, option: &OptionSpec) -> bool {
        self.0.contains_key(option.name.as_bytes())
    }

    /// Records the value that `option` has in `config`.
    pub(crate) fn insert(&mut self, option: &OptionSpec, config: &Config) {
        self.0.insert(option.name.into(), option.value(config).text().into_bytes());
    }

    pub(crate) fn remove(&mut self, option: &OptionSpec) {
        self.0.remove(option.name.as_bytes());
    }
}

/// The replicated options, and the values that they override on this node.
#[derive(Default)]
pub(crate) struct ClusterOptions {
    /// May include the options of a newer release, which this node passes on without applying them.
    replicated: OptionValues,
    /// The configuration as of the start or the last CONFIG REWRITE. UNSET reads an option again.
    configured: Box<Config>,
    /// `None` if the configuration cannot be loaded again, because it came from standard input.
    command_line: Option<CommandLine>,
    edits: EditWatch,
}

impl ClusterOptions {
    pub(crate) fn replicated(&self) -> &OptionValues {
        &self.replicated
    }

    pub(crate) fn set_configured(&mut self, config: &Config) {
        *self.configured = config.clone();
    }

    pub(crate) fn set_command_line(&mut self, line: &CommandLine) {
        self.command_line = (!line.stdin).then(|| line.clone());
    }

    /// Returns the configuration that a restart would load, or else the one that was last loaded or saved.
    pub(crate) fn read_files(&self) -> Config {
        match self.command_line.as_ref().map(|line| Config::load(line, &self.configured.start_dir)) {
            Some(Ok((config, _warnings))) => return config,
            Some(Err(error)) => log::warn!("Using the configuration as it was last loaded: {error}"),
            None => {}
        }
        Config::clone(&self.configured)
    }

    /// Reads the configured values of the options whose override ends with `values`.
    fn refresh_unset_options(&mut self, values: &OptionValues) {
        let unset = Vec::from_iter(self.overridden().filter(|option| !values.contains(option)));
        if unset.is_empty() {
            return;
        }
        let files = self.read_files();
        let current = OptionValues::of(&files, unset.into_iter());
        if let Err(error) = self.configured.set(&Vec::from_iter(current.iter())) {
            log::warn!("UNSET uses the configuration as it was last loaded: {error}");
        }
        self.configured.sources.is_backlog_size_explicit = files.sources.is_backlog_size_explicit;
    }

    /// Returns true if this node's files set `repl-backlog-size`.
    pub(crate) fn is_backlog_size_configured(&self) -> bool {
        self.configured.sources.is_backlog_size_explicit
    }

    /// Returns true if `repl-backlog-size` is set, even if to its default.
    pub(crate) fn has_backlog_size(&self, config: &Config) -> bool {
        config.sources.is_backlog_size_explicit
            || config.repl_backlog_size != self.configured.repl_backlog_size
            || self.replicated.0.contains_key(&b"repl-backlog-size"[..])
    }

    /// Returns the replicated options that this release knows.
    pub(crate) fn overridden(&self) -> impl Iterator<Item = &'static OptionSpec> {
        self.replicated.iter().filter_map(|(name, _)| lookup(name).filter(|option| option.is_replicated()))
    }

    /// Returns `config` with the configured values of the overridden options, as CONFIG REWRITE saves it.
    ///
    /// # Errors
    /// Fails if another option in `config` depends on an overridden value, so that no start would succeed.
    pub(crate) fn without_overrides(&self, config: &Config) -> Result<Config, SetError> {
        let mut saved = config.clone();
        saved.set(&Vec::from_iter(self.configured_values(self.overridden()).iter()))?;
        saved.sources.clone_from(&config.sources);
        Ok(saved)
    }

    /// Returns the names of the options whose edit in the files has no effect.
    pub(crate) fn edited_names(&self) -> &BTreeSet<Vec<u8>> {
        self.edits.edited()
    }

    /// Takes the lines of [`ClusterOptions::update_stored_copy`] from an earlier run.
    pub(crate) fn recover_stored_copy(&mut self, lines: &[String]) {
        self.edits = EditWatch::decode(DIGESTS, lines);
    }

    /// Compares the files with the overrides, and returns the lines that the node must store.
    pub(crate) fn update_stored_copy(&mut self) -> Vec<String> {
        let digests = |(name, own): (Vec<u8>, Vec<u8>)| {
            let digests = EntryDigests { cluster: crc64(&self.replicated.0[&name]), files: crc64(&own) };
            (name, digests)
        };
        self.edits.update(self.configured_values(self.overridden()).0.into_iter().map(digests));
        self.edits.encode(DIGESTS)
    }

    /// Like [`ClusterOptions::update_stored_copy`], but returns only the new lines. Returns `None` if an
    /// override has ended, because no line can remove its digests.
    pub(crate) fn update_changed_lines(&mut self) -> Option<Vec<String>> {
        if self.edits.names().any(|name| !self.replicated.0.contains_key(name)) {
            return None;
        }
        let old = self.edits.encode(DIGESTS);
        Some(self.update_stored_copy().into_iter().filter(|line| !old.contains(line)).collect())
    }

    /// Replaces the replicated options, and returns the values that the server must put into effect. An
    /// option that is no longer replicated returns to its configured value.
    pub(crate) fn replace(&mut self, values: OptionValues) -> OptionValues {
        self.refresh_unset_options(&values);
        let mut effective = self.configured_values(self.overridden());
        let old = std::mem::replace(&mut self.replicated, values);
        for (name, value) in &self.replicated.0 {
            let Some(option) = lookup(name).filter(|option| option.is_replicated()) else {
                log::warn!("Ignoring the replicated option {}. Upgrade this node", name.escape_ascii());
                continue;
            };
            let own = option.value(&self.configured).text().into_bytes();
            if own != *value && old.0.get(name) != Some(value) {
                let (name, value, own) = (option.name, value.escape_ascii(), own.escape_ascii());
                log::warn!(
                    "The replicated option {name} '{value}' overrides this node's configuration ('{own}'). \
                     To return to the files, run CONFIG UNSET {name}"
                );
            }
            effective.0.insert(name.clone(), value.clone());
        }
        effective
    }

    /// Like [`ClusterOptions::replace`], but returns only the options that have changed or are in `names`.
    /// The other options keep their local changes.
    pub(crate) fn update(&mut self, values: OptionValues, names: &[&str]) -> OptionValues {
        let old = self.replicated.clone();
        let mut effective = self.configured_values(names.iter().filter_map(|name| lookup(name.as_bytes())));
        let is_named = |name: &[u8]| names.iter().any(|named| named.as_bytes() == name);
        for (name, value) in self.replace(values).0 {
            if is_named(&name) || old.0.get(&name) != self.replicated.0.get(&name) {
                effective.0.insert(name, value);
            }
        }
        effective
    }

    /// Returns the values to which a leader's temporary options return when it steps down.
    pub(crate) fn values_after_leadership(&self) -> OptionValues {
        self.configured_values(OPTIONS.iter().filter(|option| option.scope == Scope::Leader))
    }

    fn configured_values(&self, options: impl Iterator<Item = &'static OptionSpec>) -> OptionValues {
        OptionValues::of(&self.configured, options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::config_with;

    #[test]
    fn percentage_of_memory_is_replicated_and_restored_as_a_percentage() {
        let (mut options, mut values) = (ClusterOptions::default(), OptionValues::default());
        options.set_configured(&config_with(&[("maxmemory", "50%")]));
        values.insert(lookup(b"maxmemory").unwrap(), &config_with(&[("maxmemory", "75%")]));
        assert_eq!(options.replace(values).0[&b"maxmemory"[..]], b"75%");
        assert_eq!(options.replace(OptionValues::default()).0[&b"maxmemory"[..]], b"50%");
    }
}
