//! Decides whose defaults apply. AiKv's own defaults are safe. The names `redis-server` and `valkey-server`,
//! and a file in Redis' syntax, give Redis' defaults. An explicit setting wins over both.
//!
//! The option table, and so `Config::default`, has Redis' defaults. [`AIKV_DEFAULTS`] lists the differences.
//! Behavior that has no option depends on [`Config::defaults`].

use crate::setting::Occurrence;
use crate::spec::OptionSpec;
use crate::{Appendfsync, Config, Engine, FsyncJournal, lookup};

/// The options whose default under [`Defaults::Aikv`] differs from the one in the option table.
const AIKV_DEFAULTS: &[(&str, &str)] = &[
    ("acl-strict-keys", "yes"),
    ("appendfsync", "always"),
    ("cluster-wide-settings", "yes"),
    ("fsync-journal", "auto"),
    ("hide-user-data-from-log", "yes"),
    ("history-max-size", "1gb"),
    ("search-on-timeout", "fail"),
];

/// The source of the values of the options that are not set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Defaults {
    /// The safe values.
    Aikv,
    /// The values of Redis, for a server that replaces it.
    Redis,
}

impl Config {
    /// Gives each option that is not `is_given` its value under [`Config::defaults`].
    pub(crate) fn apply_defaults(&mut self, is_given: impl Fn(&str) -> bool) {
        if self.defaults == Defaults::Aikv {
            for (name, value) in AIKV_DEFAULTS.iter().filter(|(name, _)| !is_given(name)) {
                let option = lookup(name.as_bytes()).expect("a default belongs to an option");
                (option.set)(self, &[value.as_bytes()], Occurrence::First).expect("a default is valid");
            }
        }
        self.sources.is_engine_derived = !is_given("storage-engine");
        if !is_given("appendonly") {
            self.appendonly = self.has_aof_by_default();
        }
        self.derive_engine();
    }

    /// Returns true if these settings turn the AOF on, unless `appendonly` is set.
    fn has_aof_by_default(&self) -> bool {
        let is_aidb_by_default =
            self.defaults == Defaults::Aikv && self.sources.is_engine_derived && !self.save.is_empty();
        is_aidb_by_default || self.has_explicit_aidb()
    }

    /// An engine that is not set follows `appendonly`, and so is the same after CONFIG REWRITE and a restart.
    pub(crate) fn derive_engine(&mut self) {
        if self.sources.is_engine_derived {
            let is_aidb = self.defaults == Defaults::Aikv && self.appendonly;
            self.storage_engine = if is_aidb { Engine::Aidb } else { Engine::Memory };
        }
    }

    /// Turns the AOF on, because `aof-autodetect` has found one.
    pub fn continue_aof(&mut self) {
        self.appendonly = true;
        self.derive_engine();
    }

    /// Returns true if the engine is set to `aidb`. Only then does the server lock its whole directory, and
    /// refuse to turn the AOF off.
    pub fn has_explicit_aidb(&self) -> bool {
        self.storage_engine == Engine::Aidb && !self.sources.is_engine_derived
    }

    /// Returns true if the server keeps its files from other users, although the umask would not.
    pub fn has_private_files(&self) -> bool {
        self.defaults == Defaults::Aikv
    }

    /// Returns true if a log is rewritten once its oldest write has reached `history-max-age`, and if the
    /// AOF is kept within its volume.
    pub fn has_own_rewrites(&self) -> bool {
        self.defaults == Defaults::Aikv && self.auto_aof_rewrite_percentage > 0
    }

    /// Returns true if `engine memory` or `save ""` is set. Only `appendonly yes` then asks for an AOF.
    pub fn is_set_to_memory(&self) -> bool {
        self.save.is_empty() || (self.storage_engine == Engine::Memory && !self.sources.is_engine_derived)
    }

    /// Returns true if `stop-writes-on-bgsave-error` does not apply while the AOF has every write.
    pub fn can_aof_excuse_failed_dump(&self) -> bool {
        self.defaults == Defaults::Aikv && !self.sources.is_stop_writes_explicit
    }

    /// Returns true if commits should go through a journal. `suits` is true if the file system gains from
    /// it.
    pub fn wants_journal(&self, suits: impl FnOnce() -> bool) -> bool {
        let is_on =
            self.fsync_journal == FsyncJournal::Yes || (self.fsync_journal == FsyncJournal::Auto && suits());
        is_on && self.appendfsync == Appendfsync::Always
    }

    /// Returns true if no setting turns the AOF on or off.
    pub fn is_aof_unset(&self) -> bool {
        !self.sources.is_appendonly_explicit && !self.has_explicit_aidb()
    }

    /// Returns true if a start without a line for `option` would behave as this configuration does.
    pub(crate) fn is_implied(&self, option: &OptionSpec) -> bool {
        match option.name {
            "appendonly" => {
                !self.sources.is_appendonly_explicit && self.appendonly == self.has_aof_by_default()
            }
            "cluster-consistent-reads" if self.sources.is_consistent_reads_explicit => false,
            "repl-backlog-size" if self.sources.is_backlog_size_explicit => false,
            "stop-writes-on-bgsave-error" if self.sources.is_stop_writes_explicit => false,
            "storage-engine" if self.defaults == Defaults::Aikv => self.sources.is_engine_derived,
            _ => (option.is_equal)(self, &self.without_settings()),
        }
    }

    /// Returns the configuration of a server with these `defaults` and no settings.
    pub fn with_defaults(defaults: Defaults) -> Config {
        let mut config = Config { defaults, ..Config::default() };
        config.apply_defaults(|_| false);
        config
    }
}
