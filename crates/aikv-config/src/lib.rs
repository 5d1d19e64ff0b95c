//! Server configuration: the option table and the code that parses, stores, prints and rewrites option
//! values.
//!
//! [`Config::get`] and [`Config::set`] implement CONFIG GET and CONFIG SET. The `options` module declares
//! every option, and `load` reads the configuration at startup. This crate never acts on a change itself: it
//! returns an [`ApplyHook`] that the caller must run. Options know no server state, and a rejected change
//! leaves every option as it was.
#![forbid(unsafe_code)]

mod command_line;
mod compound;
mod data_files;
mod debug;
pub mod docs;
mod edits;
mod enums;
mod environment;
mod error;
mod ignored;
mod info;
mod load;
mod modules;
mod options;
mod process;
mod redis_conf;
mod rewrite;
mod roles;
mod secret_file;
mod setting;
mod spec;
mod text;
mod toml_file;

pub use command_line::{CliAction, CommandLine, ValueCount};
pub use compound::{
    BufferLimit, BufferLimits, NotifyFlags, PrimaryAddress, SavePoint, Seed, ShutdownFlags, SlotStats,
};
pub use data_files::{KEPT_DIR_PREFIX, LOCK_FILE};
pub(crate) use debug::DebugSettings;
pub use debug::REPLY_PEAK_RESET_MS;
pub use edits::{EditWatch, EntryDigests};
pub use enums::*;
pub(crate) use environment::ExternalValue;
pub use error::{ConfigError, ConfigWarning};
pub use info::ValueKind;
pub use load::{ConfigSyntax, OptionSources};
pub use modules::OldOption;
pub use options::Config;
pub use options::OPTIONS;
pub use options::defaults::Defaults;
pub use process::OomClass;
pub use rewrite::RewriteScope;
pub use roles::{role_key, role_name};
pub use secret_file::SecretFile;
pub use setting::tilde_advice;
pub use setting::{Choice, Maxmemory, MemoryOrPercent, Secret, TomlValue};
pub(crate) use setting::{Occurrence, ValueError};
pub use spec::*;
pub use text::check_line_ends;

use aikv_sys::util::glob::{Case, matches};
use std::fmt::{self, Display};
use std::sync::LazyLock;

/// Looks up an option by name or alias, ignoring case.
pub fn lookup(name: &[u8]) -> Option<&'static OptionSpec> {
    static BY_NAME: LazyLock<Box<[(&str, &OptionSpec)]>> = LazyLock::new(|| {
        let names = OPTIONS.iter().flat_map(|option| option.names().map(move |name| (name, option)));
        let mut names = Vec::from_iter(names);
        names.sort_by_key(|(name, _)| *name);
        names.into()
    });
    let found =
        BY_NAME.binary_search_by(|(known, _)| known.bytes().cmp(name.iter().map(u8::to_ascii_lowercase)));
    found.ok().map(|position| BY_NAME[position].1)
}

/// The client and server state during a CONFIG SET. This state determines whether protected and
/// `DENY_LOADING` options may be set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfigCaller {
    /// The client is connected through the Unix socket or loopback.
    pub local: bool,
    /// The server is loading the dataset.
    pub loading: bool,
}

/// A side effect of a successful [`Config::set`] that the caller still has to apply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingApply {
    /// The action that puts the new value into effect.
    pub apply: ApplyHook,
    /// The first option that triggered the hook. The error reply names this option if the hook fails.
    pub option: &'static str,
}

/// The result of a successful [`Config::set`].
#[derive(Debug)]
pub struct ConfigChange {
    /// The hooks to apply, without duplicates.
    pub pending: Vec<PendingApply>,
    /// The configuration to return to if a hook fails.
    pub previous: Config,
}

/// The reason CONFIG SET was rejected. `Display` produces the error reply without the `ERR ` prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SetError {
    /// No option has this name.
    Unknown(String),
    /// The option cannot be set while the dataset is loading. The client gets the LOADING error.
    Loading,
    /// The value was rejected or could not be applied.
    Failed {
        /// The option name, either canonical or as the client spelled it.
        option: String,
        /// The explanation for the error reply.
        reason: String,
    },
}

impl SetError {
    /// Builds the error for an apply hook that failed.
    pub fn not_applied(pending: PendingApply, reason: &str) -> SetError {
        SetError::Failed { option: pending.option.to_owned(), reason: reason.to_owned() }
    }
}

impl Display for SetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SetError::Unknown(name) => {
                write!(f, "Unknown option or number of arguments for CONFIG SET - '{name}'")
            }
            SetError::Loading => f.write_str("LOADING Redis is loading the dataset in memory"),
            SetError::Failed { option, reason } => {
                write!(f, "CONFIG SET failed (possibly related to argument '{option}') - {reason}")
            }
        }
    }
}

/// The sensitive options that `CONFIG GET *` shows. Exporters publish that list, and hide only the passwords
/// that Redis has.
const SECRETS_IN_FULL_LIST: [&str; 6] = [
    "requirepass",
    "masterauth",
    "masteruser",
    "primaryuser",
    "tls-key-file-pass",
    "tls-client-key-file-pass",
];

/// Returns true if eviction spares `db`, given `maxmemory-exempt-databases` and `cache-databases`.
pub fn is_exempt_database(db: usize, exempt: &[usize], cache: &[usize]) -> bool {
    if exempt.is_empty() { !cache.is_empty() && !cache.contains(&db) } else { exempt.contains(&db) }
}

impl Config {
    /// The default of `request-work-limit`. Any other value is a limit that the operator has set.
    pub const DEFAULT_WORK_LIMIT: u64 = 30_000_000;

    /// Returns true if the server keeps an AOF. On a cluster node, the Raft WAL takes its place.
    pub fn writes_aof(&self) -> bool {
        self.appendonly && !self.cluster_enabled
    }

    /// Returns true for `cluster-mode ha`.
    #[inline]
    pub fn is_ha_mode(&self) -> bool {
        self.cluster_mode == ClusterMode::Ha
    }

    /// Returns true if `cluster-skip-entries` includes the Raft entry at `index`.
    pub fn can_skip_entry(&self, index: u64) -> bool {
        compound::parse_index_range(&self.cluster_skip_entries).is_some_and(|range| range.contains(&index))
    }

    /// Returns true if keys are divided into hash slots.
    pub fn uses_slots(&self) -> bool {
        self.cluster_enabled && !self.is_ha_mode()
    }

    /// Returns the maximum number of file descriptors per client. With `cluster-mode ha`, a follower
    /// needs a second connection to relay a client's requests to the leader. The Sentinel port takes a third.
    pub fn files_per_client(&self) -> u64 {
        1 + u64::from(self.is_ha_mode()) + u64::from(self.has_sentinel_port())
    }

    /// Returns true if `sentinel-port` or `sentinel-tls-port` is set.
    pub fn has_sentinel_port(&self) -> bool {
        self.sentinel_port != 0 || self.sentinel_tls_port != 0
    }

    /// Returns true if `reader-port` or `reader-tls-port` is set.
    #[inline]
    pub fn has_reader_port(&self) -> bool {
        self.reader_port != 0 || self.reader_tls_port != 0
    }

    /// Returns true if `cluster-consistent-reads` is on, and has an effect in this mode.
    #[inline]
    pub fn has_consistent_reads(&self) -> bool {
        self.cluster_consistent_reads && self.cluster_enabled
    }

    /// Returns true if a follower confirms some reads with its leader.
    #[inline]
    pub fn uses_read_rounds(&self) -> bool {
        self.has_reader_port() || self.has_consistent_reads()
    }

    /// Checks that the service, reader and Sentinel ports do not conflict with other options.
    ///
    /// # Errors
    /// Fails if such a port equals another port, or lacks an option that it requires.
    pub fn check_service_ports(&self) -> Result<(), data_files::Conflict> {
        let mut in_use = vec![self.port, self.tls_port, self.cluster_port, self.metrics_port];
        let ports = [
            ("service-port", self.service_port),
            ("service-tls-port", self.service_tls_port),
            ("reader-port", self.reader_port),
            ("reader-tls-port", self.reader_tls_port),
            ("sentinel-port", self.sentinel_port),
            ("sentinel-tls-port", self.sentinel_tls_port),
        ];
        for (option, port) in ports.into_iter().filter(|(_, port)| *port != 0) {
            let reason = if self.service_port == 0 && self.service_tls_port == 0 {
                "a reader port or a Sentinel port requires a service port and cluster-mode ha"
            } else if !self.is_ha_mode() {
                "a service port requires cluster-mode ha"
            } else if in_use.contains(&port) {
                "another option uses the same port. The node, service, reader and Sentinel ports must differ"
            } else if port == self.service_tls_port && !self.tls_cluster {
                "a TLS service port requires tls-cluster yes, because a follower relays its clients' data"
            } else if [self.reader_tls_port, self.sentinel_tls_port].contains(&port)
                && !self.tls_cluster
                && self.tls_port == 0
            {
                "a TLS reader port or a TLS Sentinel port requires tls-port or tls-cluster yes"
            } else {
                in_use.push(port);
                continue;
            };
            return Err(data_files::Conflict { option, reason: reason.to_owned() });
        }
        Ok(())
    }

    /// Checks that `cluster-bus-port-protected-mode` lets this server be a cluster node.
    ///
    /// # Errors
    /// Fails if the option is set without `tls-cluster`.
    pub fn check_bus_protection(&self) -> Result<(), data_files::Conflict> {
        if self.cluster_bus_port_protected_mode && !self.tls_cluster {
            let reason = "with cluster-bus-port-protected-mode, a cluster node requires tls-cluster yes";
            return Err(data_files::Conflict { option: "tls-cluster", reason: reason.to_owned() });
        }
        Ok(())
    }

    /// Checks the rules between options that both the start and CONFIG SET must keep.
    fn check_combination(&self) -> Result<(), data_files::Conflict> {
        if self.cluster_enabled {
            self.check_bus_protection()?;
        }
        if self.has_reader_port() && self.cluster_write_acks != WriteAcks::Quorum {
            let reason = "a reader port requires cluster-write-acks quorum. Keep that value, or restart the \
                          nodes without reader-port and reader-tls-port";
            return Err(data_files::Conflict { option: "cluster-write-acks", reason: reason.to_owned() });
        }
        self.check_distinct_files()?;
        self.check_exempt_databases()?;
        self.check_cache_databases()?;
        self.check_tier()
    }

    fn check_exempt_databases(&self) -> Result<(), data_files::Conflict> {
        let count = if self.cluster_enabled && !self.is_ha_mode() { 1 } else { self.databases as usize };
        let Some(db) = self.maxmemory_exempt_databases.iter().find(|db| **db >= count) else { return Ok(()) };
        let reason = format!("the exempt database {db} does not exist. The highest number is {}", count - 1);
        Err(data_files::Conflict { option: "maxmemory-exempt-databases", reason })
    }

    fn check_cache_databases(&self) -> Result<(), data_files::Conflict> {
        let highest = self.databases as usize - 1;
        let reason = match self.cache_databases.last() {
            Some(_) if self.cluster_enabled && !self.is_ha_mode() => {
                "a sharded cluster has one database, and no cache databases. Use cluster-mode ha, or a \
                 second cluster with cluster-write-acks local"
                    .to_owned()
            }
            Some(db) if *db > highest => {
                format!("the cache database {db} does not exist. The highest number is {highest}")
            }
            _ => return Ok(()),
        };
        Err(data_files::Conflict { option: "cache-databases", reason })
    }

    /// Returns true if no `maxmemory-policy` evicts the keys of `db`.
    pub fn is_exempt_database(&self, db: usize) -> bool {
        is_exempt_database(db, &self.maxmemory_exempt_databases, &self.cache_databases)
    }

    /// Lists the databases of [`Config::is_exempt_database`], in ascending order.
    pub fn exempt_databases(&self) -> Vec<usize> {
        if self.cache_databases.is_empty() {
            return self.maxmemory_exempt_databases.clone();
        }
        (0..self.databases as usize).filter(|db| self.is_exempt_database(*db)).collect()
    }

    fn check_tier(&self) -> Result<(), data_files::Conflict> {
        const MIN_TIER_BYTES: u64 = 16 << 20;
        let reason = match self.tier_max_size {
            1..MIN_TIER_BYTES => "the disk tier needs at least 16mb. Raise tier-max-size, or set it to 0",
            1.. if self.maxmemory.bytes() == 0 => {
                "the disk tier requires a memory limit. Set maxmemory, or set tier-max-size to 0"
            }
            _ => return Ok(()),
        };
        Err(data_files::Conflict { option: "tier-max-size", reason: reason.to_owned() })
    }

    /// Returns the directory of the disk tier.
    pub fn tier_path(&self) -> std::path::PathBuf {
        self.dir.join(&self.tier_dir)
    }

    /// Returns true if values are compressed or moved to disk.
    pub fn has_cold_values(&self) -> bool {
        self.value_compression != ValueCompression::No || self.tier_max_size > 0
    }

    /// Returns the Redis version reported to clients in INFO and HELLO.
    pub fn announced_version(&self) -> &str {
        match &*self.announce_redis_version {
            "" => aikv_sys::version::REDIS_VERSION,
            version => version,
        }
    }

    /// Returns true if the announced Redis version is at least `major.minor`. Clients then expect the replies
    /// of that version.
    pub fn is_announced_at_least(&self, major: u32, minor: u32) -> bool {
        let mut numbers = self.announced_version().split('.').map(|number| number.parse().unwrap_or(0));
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= (major, minor)
    }

    /// Returns true if `acl-pubsub-default` grants all channels to new users and selectors.
    pub fn new_users_have_all_channels(&self) -> bool {
        self.acl_pubsub_default == AclPubsubDefault::Allchannels
    }

    /// Returns true if `min-replicas-to-write` is in effect, so that writes need enough good replicas.
    pub fn requires_replicas(&self) -> bool {
        self.min_replicas_to_write > 0 && self.min_replicas_max_lag > 0
    }

    /// Returns the name and value of every option that matches the glob `pattern`. An option with the
    /// `HIDDEN` flag is returned only if `pattern` is its exact name. If `pattern` matches an alias, the
    /// result lists the option under that alias.
    pub fn get(&self, pattern: &[u8]) -> Vec<(&'static str, String)> {
        self.get_all(&[pattern])
    }

    /// Returns the name and value of every option that matches any of `patterns`, without duplicates.
    pub fn get_all(&self, patterns: &[&[u8]]) -> Vec<(&'static str, String)> {
        self.get_bytes(patterns).into_iter().map(|(name, value)| (name, lossy(&value))).collect()
    }

    /// Like [`Config::get_all`], but returns the values as bytes, so that a password that is not valid UTF-8
    /// stays intact.
    pub fn get_bytes(&self, patterns: &[&[u8]]) -> Vec<(&'static str, Vec<u8>)> {
        let is_glob = |pattern: &&[u8]| pattern.iter().any(|byte| b"*?[".contains(byte));
        let (globs, names): (Vec<&[u8]>, Vec<&[u8]>) = patterns.iter().copied().partition(is_glob);
        let is_match = |name: &str, option: &OptionSpec| {
            let is_unknown_secret = option.has(SENSITIVE) && !SECRETS_IN_FULL_LIST.contains(&name);
            let selects = |glob: &&[u8]| {
                matches(glob, name.as_bytes(), Case::Insensitive) && !(is_unknown_secret && *glob == b"*")
            };
            names.iter().any(|wanted| wanted.eq_ignore_ascii_case(name.as_bytes()))
                || !option.has(HIDDEN) && globs.iter().any(selects)
        };
        let candidates = match patterns {
            [name] if globs.is_empty() => lookup(name).map(std::slice::from_ref).unwrap_or_default(),
            _ => OPTIONS,
        };
        let mut found = Vec::new();
        for option in candidates {
            for name in option.names().filter(|name| is_match(name, option)) {
                found.push((name, option.value(self).bytes()));
            }
        }
        found
    }

    /// Sets several options atomically and returns the hooks that the caller must apply.
    /// [`Config::set_for`] also checks that the client may set the options.
    ///
    /// # Errors
    ///
    /// Returns [`SetError`] if an option or a value is rejected. No option is changed in that case.
    pub fn set(&mut self, pairs: &[(&[u8], &[u8])]) -> Result<ConfigChange, SetError> {
        let mut options = Vec::with_capacity(pairs.len());
        for (name, _) in pairs {
            options.push(lookup(name).ok_or_else(|| SetError::Unknown(lossy(name)))?);
        }
        let mut next = self.clone();
        let mut pending: Vec<PendingApply> = Vec::new();
        for (option, (_, value)) in options.into_iter().zip(pairs) {
            let args: Vec<&[u8]> = if !option.has(MULTI_ARG) {
                vec![value]
            } else if value.is_empty() {
                Vec::new()
            } else {
                value.split(|byte| *byte == b' ').collect()
            };
            next.sources.record(option);
            let set = (option.set)(&mut next, &args, Occurrence::First);
            let changed = set.map_err(|error| SetError::Failed {
                option: option.name.to_owned(),
                reason: error.redis_text,
            })?;
            let needs_apply = option.apply != ApplyHook::None && (changed || option.has(VOLATILE));
            if needs_apply && !pending.iter().any(|earlier| earlier.apply == option.apply) {
                pending.push(PendingApply { apply: option.apply, option: option.name });
            }
        }
        next.expand_dir();
        next.derive_engine();
        next.check_combination().map_err(|conflict| SetError::Failed {
            option: pairs.first().map_or_else(|| conflict.option.to_owned(), |(name, _)| lossy(name)),
            reason: conflict.reason,
        })?;
        Ok(ConfigChange { pending, previous: std::mem::replace(self, next) })
    }

    /// Implements CONFIG SET: checks that `caller` may set each option and that none is given twice, then
    /// calls [`Config::set`].
    ///
    /// # Errors
    /// Fails if a check fails or a value is rejected. No option is changed in that case.
    pub fn set_for(
        &mut self,
        pairs: &[(&[u8], &[u8])],
        caller: ConfigCaller,
    ) -> Result<ConfigChange, SetError> {
        self.check_settable(pairs, caller)?;
        self.set(pairs)
    }

    fn check_settable(&self, pairs: &[(&[u8], &[u8])], caller: ConfigCaller) -> Result<(), SetError> {
        let mut seen: Vec<&str> = Vec::new();
        for (name, value) in pairs {
            let option = lookup(name).ok_or_else(|| SetError::Unknown(lossy(name)))?;
            let reject = |reason: &str| SetError::Failed { option: lossy(name), reason: reason.to_owned() };
            let is_same_value =
                || option.has(ALLOW_SAME_VALUE) && option.value(self).text().as_bytes() == *value;
            if option.has(IMMUTABLE) && !is_same_value() {
                return Err(reject("can't set immutable config"));
            }
            if option.has(PROTECTED) && !self.enable_protected_configs.allows(caller) {
                return Err(reject("can't set protected config"));
            }
            if option.has(DENY_LOADING) && caller.loading {
                return Err(SetError::Loading);
            }
            if seen.contains(&option.name) {
                return Err(reject("duplicate parameter"));
            }
            seen.push(option.name);
        }
        Ok(())
    }
}

impl YesNoLocal {
    /// Returns true if this setting permits `caller` to use the guarded feature.
    pub fn allows(self, caller: ConfigCaller) -> bool {
        self == YesNoLocal::Yes || (self == YesNoLocal::Local && caller.local)
    }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    const REDIS_DEFAULTS: &str = include_str!("../../../tests/fixtures/config-defaults.tsv");

    fn value(config: &Config, name: &str) -> String {
        let found = config.get(name.as_bytes());
        assert_eq!(found.len(), 1, "{name}");
        found[0].1.clone()
    }

    #[test]
    fn option_names_are_unique_and_match_config_fields() {
        let mut seen = HashSet::new();
        let config = format!("{:?}", Config::default());
        for option in OPTIONS {
            for name in option.names().chain(option.flag) {
                assert!(seen.insert(name), "{name} is used by two options");
                let is_valid = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
                assert!(name.bytes().all(is_valid), "{name}");
            }
            let field = option.name.replace("-_", "-").replace('-', "_");
            assert!(config.contains(&format!(" {field}: ")), "{field} is not a field");
            assert!(!option.doc.is_empty() && option.doc.iter().all(|line| line.starts_with(' ')));
            assert!(option.doc.last().unwrap().ends_with('.'), "{}", option.name);
            assert!(!option.value(&Config::default()).describe().is_empty());
        }
        let mut keys = HashSet::new();
        for option in OPTIONS {
            assert!(keys.insert((option.section.name(), option.toml_key())), "{}", option.name);
        }
    }

    #[test]
    fn default_values_round_trip() {
        let default = Config::default();
        for option in OPTIONS {
            let mut config = default.clone();
            let text = option.value(&default).text();
            let args: Vec<&[u8]> = if option.has(MULTI_ARG) && !text.is_empty() {
                text.split(' ').map(str::as_bytes).collect()
            } else {
                vec![text.as_bytes()]
            };
            assert_eq!((option.set)(&mut config, &args, Occurrence::First), Ok(false), "{}", option.name);
            assert!(config == default, "{}", option.name);
        }
    }

    #[test]
    fn defaults_match_redis_except_listed_differences() {
        let config = Config::default();
        for line in REDIS_DEFAULTS.lines().skip(1) {
            let columns: Vec<&str> = line.split('\t').collect();
            let [name, redis, ours, reason] = columns[..] else { panic!("four columns: {line}") };
            assert_eq!(
                ours != redis,
                !reason.is_empty(),
                "a default needs a reason exactly when it differs from Redis: {line}"
            );
            assert_eq!(value(&config, name), ours, "{name}");
        }
    }

    #[test]
    fn get_supports_globs_aliases_and_hidden_options() {
        let config = Config::default();
        let names: Vec<_> = config.get(b"maxmemory*").into_iter().map(|(name, _)| name).collect();
        assert!(names.contains(&"maxmemory") && names.contains(&"maxmemory-clients"));
        assert_eq!(config.get(b"LUA-time-limit"), [("lua-time-limit", "5000".to_owned())]);
        assert_eq!(config.get(b"*of").len(), 2);
        assert!(config.get(b"*").iter().all(|(name, _)| *name != "key-load-delay"));
        assert_eq!(config.get(b"key-load-delay").len(), 1);
        assert_eq!(config.get_all(&[b"maxmemory", b"max*memory", b"maxmemory"]).len(), 1);
        assert!(config.get(b"nothing").is_empty());
    }

    #[test]
    fn set_is_atomic() {
        let mut config = Config::default();
        let before = config.clone();
        let pairs: &[(&[u8], &[u8])] =
            &[(b"maxmemory", b"10000001"), (b"maxmemory-clients", b"200%"), (b"hz", b"x")];
        assert_eq!(
            config.set(pairs).unwrap_err().to_string(),
            "CONFIG SET failed (possibly related to argument 'maxmemory-clients') - \
             percentage argument must be less or equal to 100"
        );
        assert!(config == before);
        let pairs: &[(&[u8], &[u8])] = &[
            (b"MAXMEMORY", b"1mb"),
            (b"maxmemory-policy", b"allkeys-LRU"),
            (b"save", b"3000 5"),
            (b"hz", b"100000"),
            (b"timeout", b"5"),
            (b"port", b"6379"),
        ];
        let ConfigChange { pending, previous } = config.set(pairs).unwrap();
        let applies: Vec<_> = pending.iter().map(|pending| (pending.apply, pending.option)).collect();
        assert_eq!(
            applies,
            [(ApplyHook::Maxmemory, "maxmemory"), (ApplyHook::Save, "save"), (ApplyHook::Hz, "hz")]
        );
        assert_eq!((config.maxmemory.bytes(), config.hz, config.timeout), (1 << 20, 500, 5));
        assert_eq!(value(&config, "save"), "3000 5");
        config.set(&[(b"save", b"")]).unwrap();
        assert_eq!(value(&config, "save"), "");
        assert!(previous == before);
    }

    #[test]
    fn set_for_rejects_immutable_protected_and_duplicate_options() {
        let mut config = Config::default();
        let caller = ConfigCaller { local: true, loading: false };
        let mut set = |pairs: &[(&[u8], &[u8])], caller| match config.set_for(pairs, caller) {
            Ok(_) => String::new(),
            Err(error) => error.to_string(),
        };
        assert_eq!(
            set(&[(b"no-such", b"1")], caller),
            "Unknown option or number of arguments for CONFIG SET - 'no-such'"
        );
        assert!(
            set(&[(b"daemonize", b"yes")], caller).ends_with("'daemonize') - can't set immutable config")
        );
        let engine = |value: &'static [u8]| [(&b"storage-engine"[..], value)];
        assert!(set(&engine(b"aidb"), caller).ends_with("can't set immutable config"));
        assert_eq!(set(&engine(b"memory"), caller), "");
        assert!(set(&[(b"dir", b"/")], caller).ends_with("'dir') - can't set protected config"));
        let twice: &[(&[u8], &[u8])] =
            &[(b"hash-max-listpack-value", b"1"), (b"hash-max-ziplist-value", b"2")];
        assert!(set(twice, caller).ends_with("'hash-max-ziplist-value') - duplicate parameter"));
        let loading = ConfigCaller { loading: true, ..caller };
        assert!(set(&[(b"appendonly", b"yes")], loading).starts_with("LOADING "));
        assert_eq!(set(&[(b"loglevel", b"warn")], loading), "");
        config.enable_protected_configs = YesNoLocal::Local;
        let pending = config.set_for(&[(b"dir", b"/")], caller).unwrap().pending;
        assert_eq!(pending, [PendingApply { apply: ApplyHook::Dir, option: "dir" }]);
        assert!(config.set_for(&[(b"dir", b"/")], ConfigCaller { local: false, ..caller }).is_err());
        let error = SetError::not_applied(pending[0], "No such file or directory");
        assert_eq!(
            error.to_string(),
            "CONFIG SET failed (possibly related to argument 'dir') - No such file or directory"
        );
    }

    #[test]
    fn full_list_has_only_the_passwords_that_redis_has() {
        let config = Config::default();
        let has = |pattern: &str, name| config.get_bytes(&[pattern.as_bytes()]).iter().any(|it| it.0 == name);
        for name in ["metrics-password", "second-password", "primaryauth", "tls-alt-key-file-pass"] {
            assert!(!has("*", name) && has(name, name), "{name}");
        }
        assert!(has("*", "requirepass") && has("*", "masterauth") && has("primary*", "primaryauth"));
    }

    #[test]
    fn commandlog_sizes_accept_a_unit_and_minus_one() {
        let mut config = Config::default();
        for name in ["commandlog-request-larger-than", "commandlog-reply-larger-than"] {
            for (text, shown) in [("1mb", "1048576"), ("-1", "-1")] {
                config.set(&[(name.as_bytes(), text.as_bytes())]).unwrap();
                assert_eq!(value(&config, name), shown);
            }
            assert!(config.set(&[(name.as_bytes(), b"-2")]).is_err());
        }
    }

    #[test]
    fn loglevel_accepts_redis_and_conventional_names() {
        let mut config = Config::default();
        for (name, shown) in
            [("info", "notice"), ("warn", "warning"), ("trace", "trace"), ("VERBOSE", "verbose")]
        {
            config.set(&[(b"loglevel", name.as_bytes())]).unwrap();
            assert_eq!(value(&config, "loglevel"), shown);
        }
    }

    #[test]
    fn features_that_would_change_replies_can_only_be_off() {
        for name in [&b"bitmap-default-roaring"[..], b"json-auto-create-deep-paths"] {
            assert!(Config::default().set(&[(name, b"no")]).is_ok());
            assert!(Config::default().set(&[(name, b"yes")]).is_err());
        }
    }
}
