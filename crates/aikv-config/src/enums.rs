//! Enum types for options that take one of a fixed set of names. The names are shared by redis.conf, TOML and
//! CONFIG GET.

use super::setting::Choice;
use aikv_sys::logging::LevelFilter;
use aikv_timeseries::{DuplicatePolicy, Encoding};

impl Choice for DuplicatePolicy {
    const NAMES: &'static [(&'static str, DuplicatePolicy)] = DuplicatePolicy::NAMES;
}

impl Choice for Encoding {
    const NAMES: &'static [(&'static str, Encoding)] =
        &[("compressed", Encoding::Compressed), ("uncompressed", Encoding::Uncompressed)];
}

macro_rules! choices {
    ($( $(#[doc = $doc:literal])+ $name:ident { $( $(#[doc = $vdoc:literal])+ $value:ident = $text:literal,
        )+ }
        $( also { $( $other:literal = $same:ident ),+ $(,)? } )?
        $( unlisted { $hidden:literal = $listed:ident } )? )+) => { $(
        $(#[doc = $doc])+
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $name { $( $(#[doc = $vdoc])+ $value, )+ }

        impl Choice for $name {
            const NAMES: &'static [(&'static str, $name)] =
                &[ $( ($text, $name::$value), )+ $( $( ($other, $name::$same), )+ )? ];
            $( const UNLISTED_NAMES: &'static [(&'static str, $name)] = &[($hidden, $name::$listed)]; )?
        }
    )+ };
}

choices! {
    /// Storage engine (`storage-engine`).
    Engine {
        /// In memory. Writes to disk only for SAVE, save points or `appendonly`.
        Memory = "memory",
        /// In memory, always with an AOF, plus RDB snapshots in `data_dir`.
        Aidb = "aidb",
    }

    /// Selects the keys to evict when `maxmemory` is reached (`maxmemory-policy`).
    MaxmemoryPolicy {
        /// Approximated LRU among keys with a TTL.
        VolatileLru = "volatile-lru",
        /// The least recently modified key (approximated) among keys with a TTL.
        VolatileLrm = "volatile-lrm",
        /// Approximated LFU among keys with a TTL.
        VolatileLfu = "volatile-lfu",
        /// The key with the fewest expected hits per byte among keys with a TTL.
        VolatileHits = "volatile-hits",
        /// A random key with a TTL.
        VolatileRandom = "volatile-random",
        /// The key that would expire first.
        VolatileTtl = "volatile-ttl",
        /// Approximated LRU among all keys.
        AllkeysLru = "allkeys-lru",
        /// The least recently modified key (approximated) among all keys.
        AllkeysLrm = "allkeys-lrm",
        /// Approximated LFU among all keys.
        AllkeysLfu = "allkeys-lfu",
        /// The key with the fewest expected hits per byte among all keys.
        AllkeysHits = "allkeys-hits",
        /// A random key.
        AllkeysRandom = "allkeys-random",
        /// No eviction: commands that need more memory are rejected.
        Noeviction = "noeviction",
    }

    /// How idle values are compressed in memory (`value-compression`).
    ValueCompression {
        /// No further values are compressed.
        No = "no",
        /// With a dictionary that is trained on the values of all keys.
        Yes = "yes",
        /// Each value by itself, so that its size reveals nothing about other values.
        Isolated = "isolated",
    }

    /// How a background save gets a consistent view of the dataset (`snapshot-method`).
    SnapshotMethod {
        /// A thread writes the keys while the server keeps modifying them. Needs little extra memory.
        Thread = "thread",
        /// A child process writes the keys. The kernel copies each page that the server modifies meanwhile.
        Fork = "fork",
    }

    /// The reply to a query that exceeds its time limit (`search-on-timeout`).
    OnTimeout {
        /// The results that were found in time, with a warning in RESP3.
        Return = "return",
        /// An error.
        Fail = "fail",
        /// Equivalent to `return`, which always keeps to the time limit.
        ReturnStrict = "return-strict",
    }

    /// The values of `search-on-oom`, which has no effect.
    OnOom {
        /// Redis returns no results.
        Return = "return",
        /// Redis returns an error.
        Fail = "fail",
        /// Redis runs the query.
        Ignore = "ignore",
    }

    /// The fsync policy of the AOF (`appendfsync`).
    Appendfsync {
        /// Once per second.
        Everysec = "everysec",
        /// Before a write is acknowledged.
        Always = "always",
        /// Never; the kernel decides when to flush.
        No = "no",
    }

    /// Whether `appendfsync always` uses a journal (`fsync-journal`).
    FsyncJournal {
        /// Each commit fsyncs the log.
        No = "no",
        /// Only on the file systems where a journal gains.
        Auto = "auto",
        /// On any file system.
        Yes = "yes",
    }

    /// Server log verbosity (`loglevel`). CONFIG GET prints the Redis names; `info` and `warn` are accepted
    /// as aliases.
    LogLevel {
        /// Detailed output for debugging.
        Debug = "debug",
        /// Rarely useful details, such as each connection.
        Verbose = "verbose",
        /// The recommended level for production.
        Notice = "notice",
        /// Warnings and errors only.
        Warning = "warning",
        /// No messages.
        Nothing = "nothing",
        /// The most detailed output.
        Trace = "trace",
        /// Errors only.
        Error = "error",
    } also { "info" = Notice, "warn" = Warning }

    /// The layout of log lines (`log-format`).
    LogFormat {
        /// Plain text.
        Legacy = "legacy",
        /// `key=value` pairs.
        Logfmt = "logfmt",
        /// JSON objects.
        Json = "json",
    }

    /// The format of the time in log lines (`log-timestamp-format`).
    LogTimestampFormat {
        /// The default timestamp format of the selected `log-format`.
        Legacy = "legacy",
        /// ISO 8601.
        Iso8601 = "iso8601",
        /// Unix time in milliseconds.
        Milliseconds = "milliseconds",
    }

    /// The process supervisor to notify when the server is ready (`supervised`).
    Supervised {
        /// Upstart (discontinued).
        Upstart = "upstart",
        /// systemd, through NOTIFY_SOCKET.
        Systemd = "systemd",
        /// Detected from environment variables.
        Auto = "auto",
        /// No supervisor.
        No = "no",
    }

    /// The syslog facility.
    SyslogFacility {
        /// LOG_USER.
        User = "user",
        /// LOG_LOCAL0.
        Local0 = "local0",
        /// LOG_LOCAL1.
        Local1 = "local1",
        /// LOG_LOCAL2.
        Local2 = "local2",
        /// LOG_LOCAL3.
        Local3 = "local3",
        /// LOG_LOCAL4.
        Local4 = "local4",
        /// LOG_LOCAL5.
        Local5 = "local5",
        /// LOG_LOCAL6.
        Local6 = "local6",
        /// LOG_LOCAL7.
        Local7 = "local7",
    }

    /// Controls whether a replica loads the primary's RDB directly from the socket (`repl-diskless-load`).
    DisklessLoadMode {
        /// Write the RDB to a file first.
        Disabled = "disabled",
        /// Load from the socket only if the dataset is empty, so that a failure loses nothing.
        OnEmptyDb = "on-empty-db",
        /// Load from the socket and keep the old dataset in memory until the new one is complete.
        Swapdb = "swapdb",
        /// Delete the old dataset, then load from the socket.
        Flushdb = "flushdb",
    } also { "flush-before-load" = Flushdb }

    /// Controls whether TLS clients must present a certificate (`tls-auth-clients`).
    TlsAuthClients {
        /// No certificate is required.
        No = "no",
        /// A valid certificate is required.
        Yes = "yes",
        /// A certificate is optional, but must be valid if presented.
        Optional = "optional",
    }

    /// The client certificate field that selects the ACL user (`tls-auth-clients-user`).
    TlsAuthClientsUser {
        /// Certificates do not authenticate a user.
        Off = "off",
        /// The common name.
        CommonName = "CN",
        /// A URI among the subject alternative names.
        Uri = "URI",
    }

    /// Controls how the kernel's OOM score is adjusted (`oom-score-adj`).
    OomScoreAdj {
        /// The score is left unchanged.
        No = "no",
        /// `oom-score-adj-values` are added to the score that the process had at startup.
        Relative = "yes",
        /// `oom-score-adj-values` replace the score.
        Absolute = "absolute",
    } also { "relative" = Relative }

    /// The Pub/Sub channel permissions of a new ACL user (`acl-pubsub-default`).
    AclPubsubDefault {
        /// All channels.
        Allchannels = "allchannels",
        /// No channels.
        Resetchannels = "resetchannels",
    }

    /// Values of `sanitize-dump-payload`. AiKv always validates payloads fully. The option only selects the
    /// payloads that INFO counts as sanitized.
    SanitizeDumpPayload {
        /// No payloads.
        No = "no",
        /// All payloads.
        Yes = "yes",
        /// Payloads from clients whose ACL user has the `sanitize-payload` flag.
        Clients = "clients",
    }

    /// The clients that may use a dangerous feature, such as DEBUG.
    YesNoLocal {
        /// No client.
        No = "no",
        /// Any client.
        Yes = "yes",
        /// Clients connected through the Unix socket or loopback.
        Local = "local",
    }

    /// The endpoint that identifies a cluster node in redirections (`cluster-preferred-endpoint-type`).
    EndpointType {
        /// The IP address.
        Ip = "ip",
        /// The announced hostname.
        Hostname = "hostname",
        /// An empty endpoint: clients reuse the address they are connected to.
        UnknownEndpoint = "unknown-endpoint",
    }

    /// How a cluster divides its data (`cluster-mode`).
    ClusterMode {
        /// Hash slots are distributed over shards, and clients use the Redis Cluster protocol.
        Sharded = "sharded",
        /// One shard holds all databases, and clients see a standalone server.
        Ha = "ha",
    } unlisted { "single" = Ha }

    /// Controls when a cluster primary acknowledges a write (`cluster-write-acks`).
    WriteAcks {
        /// After a majority of the shard's members have the write, so that no failover loses it.
        Quorum = "quorum",
        /// Immediately, as Redis does. A failover can lose the most recent writes.
        Local = "local",
    }

    /// The reaction to a failing command from the primary or the AOF (`propagation-error-behavior`).
    PropagationErrorBehavior {
        /// Count the error and continue.
        Ignore = "ignore",
        /// Terminate the process.
        Panic = "panic",
        /// Terminate the process if it is a replica.
        PanicOnReplicas = "panic-on-replicas",
    }

    /// A boolean option with an automatic mode.
    YesNoAuto {
        /// On.
        Yes = "yes",
        /// Off.
        No = "no",
        /// Derived from other options.
        Auto = "auto",
    }
}

impl LogLevel {
    /// Returns the equivalent filter of the `log` crate.
    pub(crate) fn filter(self) -> LevelFilter {
        match self {
            LogLevel::Trace => LevelFilter::Trace,
            LogLevel::Debug | LogLevel::Verbose => LevelFilter::Debug,
            LogLevel::Notice => LevelFilter::Info,
            LogLevel::Warning => LevelFilter::Warn,
            LogLevel::Error => LevelFilter::Error,
            LogLevel::Nothing => LevelFilter::Off,
        }
    }
}

impl SyslogFacility {
    /// Returns the facility's number in the syslog protocol.
    pub(crate) fn number(self) -> u8 {
        match self {
            SyslogFacility::User => 1,
            local => 16 + (local as u8 - SyslogFacility::Local0 as u8),
        }
    }
}
