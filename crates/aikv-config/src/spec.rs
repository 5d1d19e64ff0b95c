//! Defines [`OptionSpec`] (the metadata of one option) and the `options!` macro. For each entry of the option
//! table, the macro generates a `Config` field, a default value and an `OptionSpec`.

use super::setting::OptionValue;
use super::{Config, Occurrence, ValueError};
pub use aikv_sys::version::ClusterVersion;

/// Bit flags of an option, modeled on the `*_CONFIG` flags in Redis.
pub type OptionFlags = u16;
/// CONFIG SET can change the option.
pub(crate) const MODIFIABLE: OptionFlags = 0;
/// The option can be set only at startup.
pub const IMMUTABLE: OptionFlags = 1;
/// The option takes several arguments.
pub(crate) const MULTI_ARG: OptionFlags = 2;
/// The value is hidden in logs and error messages.
pub const SENSITIVE: OptionFlags = 4;
/// CONFIG SET requires `enable-protected-configs`.
pub(crate) const PROTECTED: OptionFlags = 8;
/// CONFIG GET returns the option only when given its exact name.
pub(crate) const HIDDEN: OptionFlags = 16;
/// CONFIG SET is rejected while the dataset is loading.
pub(crate) const DENY_LOADING: OptionFlags = 32;
/// The option's `ApplyHook` runs even if the value is unchanged, because the value names a file whose
/// contents may have changed.
pub(crate) const VOLATILE: OptionFlags = 64;
/// Lets CONFIG SET set an `IMMUTABLE` option to its current value. Some tools write back everything that
/// CONFIG GET returns, skipping only the options that are immutable in Redis. Options that are immutable only
/// in AiKv have this flag, so that those tools work.
pub(crate) const ALLOW_SAME_VALUE: OptionFlags = 128;
/// Despite its scope and `cluster-wide-settings`, the option changes only one node of a sharded cluster.
pub(crate) const LOCAL_IF_SHARDED: OptionFlags = 256;
/// CONFIG REWRITE leaves the option alone, because it is meant for an emergency.
pub(crate) const NEVER_REWRITTEN: OptionFlags = 512;

/// The reach of an option or an administrative command. The scope decides how the service port of
/// `cluster-mode ha` treats a request. The node port accepts every scope.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// One machine, such as its files or sockets. The service port refuses the request, because its clients
    /// cannot choose the machine.
    Node,
    /// The whole cluster. A change is replicated.
    Cluster,
    /// The cluster's connections, statistics and temporary modes, which exist only on the current leader.
    Leader,
}

impl Scope {
    /// Returns the name that the documentation uses.
    pub fn name(self) -> &'static str {
        match self {
            Scope::Node => "node",
            Scope::Cluster => "cluster",
            Scope::Leader => "leader",
        }
    }
}

/// The action needed to put a changed option into effect. The server performs the action, so that this
/// crate does not depend on other subsystems. Variants are named after their option or subsystem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ApplyHook {
    /// No action is needed, because the server reads the option each time it needs the value.
    None,
    /// Deletes the AOF history files if that is now allowed.
    AofGc,
    /// The fsync policy has changed.
    Appendfsync,
    /// Starts or stops the AOF.
    Appendonly,
    /// Listens on the new addresses.
    Bind,
    /// A setting that is cached for clients, such as `maxmemory-clients`, has changed.
    ClientMemory,
    /// Passes the node's new settings to the cluster.
    Cluster,
    /// Enables or disables crash reports.
    CrashLog,
    /// The path of the RDB file has changed.
    Dir,
    /// A size limit of a compact encoding has changed.
    Encodings,
    /// `min-replicas-to-write` or `min-replicas-max-lag` has changed.
    GoodReplicas,
    /// The frequency of the periodic jobs has changed.
    Hz,
    /// Starts or stops jemalloc's background thread.
    JemallocThread,
    /// Checks that the locale in `locale-collate` exists.
    Locale,
    /// Reconfigures the server log.
    Log,
    /// Checks `maxclients` against the limit of open files.
    Maxclients,
    /// The memory limit or the eviction policy has changed.
    Maxmemory,
    /// `notify-keyspace-events` has changed.
    Notify,
    /// Checks that the directory of the disk tier is usable.
    Tier,
    /// Updates the OOM score of the process.
    OomScoreAdj,
    /// Listens on the new port.
    Port,
    /// Updates the process title.
    ProcTitle,
    /// Resizes the replication backlog.
    ReplBacklog,
    /// Applies the cluster's users again, unless they are ignored now.
    ReplicatedAcl,
    /// Updates the password of the default user.
    RequirePass,
    /// The save points have changed.
    Save,
    /// The Lua memory limit has changed.
    Scripts,
    /// Trims the command logs to their new lengths.
    Slowlog,
    /// Changes the group of the Unix socket.
    SocketGroup,
    /// Reloads the TLS certificates and settings.
    Tls,
    /// Reloads the TLS settings and listens on the new TLS port.
    TlsPort,
    /// Starts, changes or stops the watchdog.
    Watchdog,
}

/// A section of the TOML file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Section {
    /// Listeners and the process.
    Server,
    /// Limits and timeouts of client connections.
    Clients,
    /// The storage engine.
    Storage,
    /// RDB files and the AOF.
    Persistence,
    /// The server log.
    Logging,
    /// The slow log and the other command logs.
    Slowlog,
    /// Latency monitoring.
    Latency,
    /// The HTTP endpoint for monitoring.
    Metrics,
    /// Passwords and ACLs.
    Security,
    /// The memory limit and eviction.
    Memory,
    /// Encodings and limits of the data types.
    Types,
    /// Search indexes and queries.
    Search,
    /// Pub/Sub and keyspace notifications.
    Pubsub,
    /// Scripts and functions.
    Lua,
    /// Primaries and replicas.
    Replication,
    /// Cluster mode and Raft.
    Cluster,
    /// Certificates, protocols and ciphers.
    Tls,
}

impl Section {
    /// Every section with its TOML name and title, in the order of the generated files.
    pub(crate) const ALL: &'static [(Section, &'static str, &'static str)] = &[
        (Section::Server, "server", "Listeners, process settings and periodic tasks"),
        (Section::Clients, "clients", "Client connections and limits"),
        (Section::Storage, "storage", "Storage engine and data directory"),
        (Section::Persistence, "persistence", "RDB snapshots and the append-only file (AOF)"),
        (Section::Logging, "logging", "Server log"),
        (Section::Slowlog, "slowlog", "Slow log and command log"),
        (Section::Latency, "latency", "Latency events and histograms"),
        (Section::Metrics, "metrics", "Dashboard, Prometheus metrics and health checks"),
        (Section::Security, "security", "Passwords, ACL users and restricted commands"),
        (Section::Memory, "memory", "Memory limit, eviction, lazy freeing and defragmentation"),
        (Section::Types, "types", "Compact encodings and defaults of the data types"),
        (Section::Search, "search", "Search indexes and queries"),
        (Section::Pubsub, "pubsub", "Keyspace notifications"),
        (Section::Lua, "lua", "Scripts and functions"),
        (Section::Replication, "replication", "Replication"),
        (Section::Cluster, "cluster", "Cluster mode"),
        (Section::Tls, "tls", "TLS"),
    ];

    /// Returns the section's name in the TOML file.
    pub(crate) fn name(self) -> &'static str {
        let found = Section::ALL.iter().find(|(section, ..)| *section == self);
        found.expect("every section is listed").1
    }
}

/// Sets an option from its arguments and returns true if the value changed.
pub(crate) type SetFn = fn(&mut Config, &[&[u8]], Occurrence) -> Result<bool, ValueError>;

/// The metadata and accessors of one configuration option.
pub struct OptionSpec {
    /// The name used in redis.conf and in CONFIG commands. On the command line, it is written as `--name`.
    pub name: &'static str,
    /// Alternative names, accepted wherever `name` is.
    pub(crate) aliases: &'static [&'static str],
    /// The TOML section in which the option is written.
    pub section: Section,
    /// The TOML key, if it differs from `name`.
    pub(crate) toml: Option<&'static str>,
    /// An additional name on the command line.
    pub flag: Option<&'static str>,
    pub(crate) flags: OptionFlags,
    /// Defaults to the scope of the section, or to `Node` for an `IMMUTABLE` option.
    pub scope: Scope,
    /// The cluster version from which the option can be set on the service port.
    pub min_cluster_version: ClusterVersion,
    /// The action to run after a change.
    pub(crate) apply: ApplyHook,
    /// If set, the option is accepted but ignored, and this text explains why.
    pub(crate) note: Option<&'static str>,
    /// The lines of the user-facing description.
    pub doc: &'static [&'static str],
    /// Parses and stores a value.
    pub(crate) set: SetFn,
    /// Pairs the option's value with its syntax.
    pub(crate) view: fn(&Config) -> Box<dyn OptionValue + '_>,
    /// Returns true if the option has the same value in both configurations.
    pub(crate) is_equal: fn(&Config, &Config) -> bool,
}

impl OptionSpec {
    /// Defaults for the attributes that an entry of the option table omits.
    const BASE: OptionSpec = OptionSpec {
        name: "",
        aliases: &[],
        section: Section::Server,
        toml: None,
        flag: None,
        flags: 0,
        scope: Scope::Node,
        min_cluster_version: ClusterVersion::ANY,
        apply: ApplyHook::None,
        note: None,
        doc: &[],
        set: |_, _, _| Ok(false),
        view: |_| unreachable!("every entry sets `view`"),
        is_equal: |_, _| true,
    };

    /// Returns the defaults for an entry with `flags` in a section of the table that declares `scope`.
    pub(super) const fn base(scope: Scope, flags: OptionFlags) -> OptionSpec {
        OptionSpec { scope: if flags & IMMUTABLE == 0 { scope } else { Scope::Node }, ..OptionSpec::BASE }
    }

    /// Returns true if the Raft log may carry the option's value. The log holds no secrets, so `requirepass`
    /// is replicated as a password hash of the default user instead.
    pub fn is_replicated(&self) -> bool {
        self.scope == Scope::Cluster && !self.has(SENSITIVE)
    }

    /// Returns true if `cluster-wide-settings` makes CONFIG SET change the option on all nodes.
    pub fn is_cluster_wide(&self) -> bool {
        self.scope == Scope::Cluster && !self.has(LOCAL_IF_SHARDED)
    }

    /// Returns the option's value in `config`, for formatting.
    pub fn value<'a>(&self, config: &'a Config) -> Box<dyn OptionValue + 'a> {
        (self.view)(config)
    }

    /// Returns true if all of `flags` are set.
    pub fn has(&self, flags: OptionFlags) -> bool {
        self.flags & flags == flags
    }

    /// Returns the TOML key, with `_` in place of `-`.
    pub(crate) fn toml_key(&self) -> String {
        self.toml.unwrap_or(self.name).replace('-', "_")
    }

    /// Returns the name followed by the aliases.
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.aliases.iter().copied())
    }
}

/// Generates `Config`, its `Default` implementation and `OPTIONS` from entries of the form `"name" field:
/// type = default, setting, flags, attribute: value, ...;`.
macro_rules! options {
    ($( $section:ident ($scope:expr) { $(
        $(#[doc = $doc:literal])+
        $name:literal $field:ident : $type:ty = $default:expr, $kind:expr, $flags:expr $(,
            $attribute:ident : $value:expr)*;
    )+ } )+) => {
        /// The current value of every option, plus the directives that are not options.
        #[derive(Clone, PartialEq, Debug)]
        pub struct Config {
            $( $( $(#[doc = $doc])+ pub $field: $type, )+ )+
            /// `rename-command` directives as (old name, new name). An empty new name removes the command.
            pub renamed_commands: Vec<(String, String)>,
            /// `user` directives, each a user name followed by ACL rules. CONFIG REWRITE writes this list.
            pub users: Vec<String>,
            /// The `user` directives of included files, which CONFIG REWRITE must not repeat.
            pub included_users: Vec<String>,
            /// The values that CONFIG REWRITE must not save.
            pub external_values: Vec<super::ExternalValue>,
            /// Absolute path of the configuration file loaded at startup.
            pub config_file: Option<PathBuf>,
            /// The working directory at startup, against which relative paths were resolved.
            pub start_dir: PathBuf,
            /// The value of `dir` before `{port}` was expanded. `None` if it had no placeholder.
            pub dir_template: Option<PathBuf>,
            /// Whose defaults the options have that were not set.
            pub defaults: super::Defaults,
            /// Where some options were set at startup.
            pub sources: super::OptionSources,
            /// A digest of the contents of `cluster-secret-file`. Empty if that option is not set.
            pub cluster_secret: super::Secret,
            /// Settings changed by DEBUG.
            pub debug: super::DebugSettings,
        }

        impl Default for Config {
            fn default() -> Config {
                Config {
                    $( $( $field: $default, )+ )+
                    renamed_commands: Vec::new(),
                    users: Vec::new(),
                    included_users: Vec::new(),
                    external_values: Vec::new(),
                    config_file: None,
                    start_dir: PathBuf::from("."),
                    dir_template: None,
                    defaults: super::Defaults::Redis,
                    sources: super::OptionSources::default(),
                    cluster_secret: super::Secret::from(""),
                    debug: super::DebugSettings::default(),
                }
            }
        }

        /// Every option, in the order of the generated files.
        // Each entry is a constant of its own, because type checking is quadratic in the closures of an item.
        pub static OPTIONS: &[super::OptionSpec] = &[ $( $( {
            const SPEC: super::OptionSpec = super::OptionSpec {
                name: $name,
                section: super::Section::$section,
                flags: $flags,
                doc: &[$($doc),+],
                set: |config, args, occurrence| $kind.assign(&mut config.$field, args, occurrence),
                view: |config| Box::new(super::setting::Typed { setting: $kind, value: &config.$field }),
                is_equal: |one, other| one.$field == other.$field,
                $( $attribute: $value, )*
                ..super::OptionSpec::base($scope, $flags)
            };
            SPEC
        }, )+ )+ ];
    };
}
pub(super) use options;
