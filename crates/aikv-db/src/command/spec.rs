//! Command metadata. Each command declares one constant [`Spec`] next to its handler.
//!
//! COMMAND, COMMAND DOCS, ACL checks, cluster routing and `docs/reference/commands.md` all derive from the
//! spec, so no code needs to compare command names. Flags, ACL categories and key specs have the same names
//! and meanings as in the COMMAND INFO reply of Redis.

use super::cluster_scope::ClusterScope;
use aikv_config::ClusterVersion;
pub use aikv_config::Scope;

/// The static metadata of a command. Each subcommand has its own spec, with a name like `config|get`.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// Lowercase name, or `container|subcommand`.
    pub name: &'static str,
    /// Number of arguments, including the name. A negative value `-n` means at least `n`.
    pub arity: i32,
    /// The properties by which the server decides how to admit and run the command.
    pub flags: Flags,
    /// The reach of the command. The command table requires a scope for the category `@admin`.
    pub scope: Option<Scope>,
    /// The reply on the service port, for a command that a standalone server would refuse.
    pub service_port_error: Option<&'static str>,
    /// The command changes the role of a whole HA cluster, which no transaction may do.
    pub changes_role: bool,
    /// How the reader port treats the command.
    pub on_reader_port: OnReaderPort,
    /// ACL categories in addition to those implied by the flags.
    pub acl: Acl,
    /// Where the keys are among the arguments, and how they are accessed.
    pub keys: &'static [KeySpec],
    /// Index of the first argument that names a collection member, such as a hash field, or 0 if there is
    /// none. The member belongs to the command's first key. Used for prefetching.
    pub member: usize,
    /// The arguments that are channel names, for ACL checks.
    pub channels: ChannelArgs,
    /// The databases that the command accesses, for ACL checks.
    pub databases: DbAccess,
    /// The command group in COMMAND DOCS.
    pub group: &'static str,
    /// The Redis version that introduced the command, or a Valkey version in the form `valkey 9.0.0`.
    pub since: &'static str,
    /// A one-sentence description.
    pub summary: &'static str,
    /// The time complexity, for COMMAND DOCS.
    pub complexity: &'static str,
    /// The syntax in Redis notation, such as `key [NX | XX] [EX seconds]`. The argument tree of COMMAND DOCS
    /// is parsed from it.
    pub usage: &'static str,
    /// Command tips for clients and proxies, as reported by COMMAND INFO.
    pub tips: &'static [&'static str],
    /// The deprecation notice for COMMAND DOCS, if there is one.
    pub deprecated: Option<Deprecated>,
    /// Later changes, as pairs of version and description.
    pub history: &'static [(&'static str, &'static str)],
    /// The reply of a blocking command that times out. Also used inside MULTI or a script, where the command
    /// cannot block.
    pub on_timeout: OnTimeout,
    /// A function that finds the keys if the key specs cannot describe them, as for the STORE option of SORT.
    pub get_keys: Option<GetKeys>,
    /// Set if a short request can pad the string in its only key to a length that the arguments give.
    pub padded_len: Option<PaddedLen>,
    /// The nodes that run the command in a sharded cluster. A scope other than `Node` is valid only for a
    /// data command that has no keys and has the `MODULE` flag.
    pub cluster_scope: ClusterScope,
    /// The cluster version from which a node accepts the command from clients.
    pub min_cluster_version: ClusterVersion,
}

/// Default values for struct update syntax: `Spec { name: "get", ..SPEC }`.
pub const SPEC: Spec = Spec {
    name: "",
    arity: 0,
    flags: Flags(0),
    scope: None,
    service_port_error: None,
    changes_role: false,
    on_reader_port: OnReaderPort::ByFlags,
    acl: Acl(0),
    keys: &[],
    member: 0,
    channels: ChannelArgs::None,
    databases: DbAccess::Implied,
    group: "generic",
    since: "1.0.0",
    summary: "",
    complexity: "O(1)",
    usage: "",
    min_cluster_version: ClusterVersion::ANY,
    tips: &[],
    deprecated: None,
    history: &[],
    on_timeout: OnTimeout::Null,
    get_keys: None,
    padded_len: None,
    cluster_scope: ClusterScope::Node,
};

/// The arguments of a command that ACL checks treat as channel names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChannelArgs {
    /// The command has no channels, or needs no permission for them (UNSUBSCRIBE).
    None,
    /// The first argument.
    First,
    /// All arguments.
    All,
    /// All arguments are patterns, which an ACL rule must match literally.
    Patterns,
}

/// The databases that a user needs in order to run a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DbAccess {
    /// The selected database if the flags, categories or keys show that the command accesses data.
    Implied,
    /// The selected database.
    Selected,
    /// The database in the first argument, which becomes the selected one (SELECT).
    Selects,
    /// The databases in the first two arguments (SWAPDB).
    Pair,
    /// The selected database and the one in the second argument (MOVE).
    Destination,
    /// The selected database and the one in the option `DB`, which follows two keys (COPY).
    DestinationOption,
    /// All databases.
    All,
}

/// How the reader port of HA mode treats a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnReaderPort {
    /// Writes, pub/sub and administrative commands are refused.
    ByFlags,
    /// The command runs despite its flags.
    Allowed,
    /// The command runs without waiting for the leader, because it must work during an outage.
    Immediate,
    /// The command is refused, although its flags would allow it.
    Refused,
}

/// The deprecation notice of a command.
#[derive(Clone, Copy, Debug)]
pub struct Deprecated {
    /// The Redis version that deprecated the command.
    pub since: &'static str,
    /// The recommended replacement.
    pub replaced_by: &'static str,
}

/// The reply of a blocking command that times out or is not allowed to block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnTimeout {
    /// A null bulk string.
    Null,
    /// A null array, as for BLPOP.
    NullArray,
    /// A null array on timeout, but a null bulk string if the command is not allowed to block (BLMOVE).
    NullArrayOrNull,
    /// On timeout, the command runs again without its last `blocking_args` arguments, and returns the data
    /// that is available (TS.READ). Inside MULTI or a script, where it cannot block, the command fails with
    /// the error `refusal`.
    Rerun {
        /// Number of trailing arguments that request blocking.
        blocking_args: usize,
        /// The text of the error reply.
        refusal: &'static str,
    },
}

/// A custom key finder, like `getkeys_proc` in Redis. Appends the argument index and the access flags of each
/// key to the vector. Returns false if the arguments are malformed.
pub type GetKeys = fn(&crate::resp::Args<'_>, &mut Vec<(usize, u32)>) -> bool;

/// Returns the least length in bytes that a command leaves its string with. The second parameter is the
/// maximum length of a string. Returns `None` if the arguments are invalid, or write nothing.
pub type PaddedLen = fn(&crate::resp::Args<'_>, usize) -> Option<usize>;

/// A set of command flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(pub u64);

/// A set of ACL categories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acl(pub u64);

macro_rules! bits {
    ($type:ident, $table:ident, $doc:literal; $($(#[$meta:meta])* $name:ident = $bit:expr, $text:expr;)*) => {
        impl $type {
            $($(#[$meta])* pub const $name: $type = $type(1 << $bit);)*

            /// Returns true if all bits of `other` are set.
            #[inline]
            pub const fn has(self, other: $type) -> bool {
                self.0 & other.0 == other.0
            }

            /// Returns true if any bit of `other` is set.
            #[inline]
            pub const fn any(self, other: $type) -> bool {
                self.0 & other.0 != 0
            }

            /// Returns the union of both sets. Unlike `|`, this works in constants.
            pub const fn with(self, other: $type) -> $type {
                $type(self.0 | other.0)
            }
        }

        impl std::ops::BitOr for $type {
            type Output = $type;
            fn bitor(self, other: $type) -> $type {
                self.with(other)
            }
        }

        const _: () = {
            let used_bits = (0u64 $(| 1 << $bit)*).count_ones();
            assert!(used_bits as usize == $table.len(), "two flags share a bit");
        };

        #[doc = $doc]
        pub const $table: &[($type, &str)] = &[$(($type::$name, $text)),*];
    };
}

bits! { Flags, FLAG_NAMES, "The flags and their names in COMMAND INFO. Internal flags have no name.";
    /// May modify the dataset.
    WRITE = 0, "write";
    /// Reads keys without modifying them.
    READONLY = 1, "readonly";
    /// Rejected when used memory exceeds `maxmemory`.
    DENYOOM = 2, "denyoom";
    /// An administrative command.
    ADMIN = 3, "admin";
    /// A Pub/Sub command.
    PUBSUB = 4, "pubsub";
    /// Not allowed in scripts.
    NOSCRIPT = 5, "noscript";
    /// May block the client.
    BLOCKING = 6, "blocking";
    /// Allowed while the dataset is loading.
    LOADING = 7, "loading";
    /// Allowed on a replica with stale data.
    STALE = 8, "stale";
    /// Not shown to MONITOR.
    SKIP_MONITOR = 9, "skip_monitor";
    /// Not recorded in the slow log.
    SKIP_SLOWLOG = 10, "skip_slowlog";
    /// Implies ASKING in cluster mode.
    ASKING = 11, "asking";
    /// Runs in constant or logarithmic time.
    FAST = 12, "fast";
    /// Allowed before authentication.
    NO_AUTH = 13, "no_auth";
    /// May be propagated although it is not a write command.
    MAY_REPLICATE = 14, "";
    /// Like `MAY_REPLICATE`, but only on a cluster node.
    WRITE_IN_CLUSTER = 37, "";
    /// Has key specs, but may be called without keys.
    NO_MANDATORY_KEYS = 15, "no_mandatory_keys";
    /// Must be enabled by an `enable-*-command` option.
    PROTECTED = 16, "";
    /// Allowed while a script is busy.
    ALLOW_BUSY = 17, "allow_busy";
    /// Not allowed during async loading.
    NO_ASYNC_LOADING = 18, "no_async_loading";
    /// Not allowed inside MULTI.
    NO_MULTI = 19, "no_multi";
    /// The legacy key range (first key, last key and step) does not cover all keys. COMMAND INFO derives this
    /// flag with `legacy_range`.
    MOVABLEKEYS = 20, "movablekeys";
    /// Accesses keys that are not among its arguments.
    TOUCHES_ARBITRARY_KEYS = 21, "";
    /// Executes immediately inside MULTI instead of being queued.
    IMMEDIATE_IN_MULTI = 22, "";
    /// Allowed for a RESP2 client in subscribed mode.
    PUBSUB_OK = 23, "";
    /// A command such as CONFIG, which only groups subcommands. The command itself is never executed.
    CONTAINER = 24, "";
    /// Runs a script. Any writes come from the commands that the script calls.
    SCRIPT_RUNNER = 25, "script_runner";
    /// Not delayed by CLIENT PAUSE ALL.
    PAUSE_OK = 26, "";
    /// The arguments contain secrets, which are redacted in MONITOR, the slow log and crash reports.
    SENSITIVE = 27, "";
    /// A container that has its own handler, which runs if the first argument is not a known subcommand.
    OPEN_CONTAINER = 28, "";
    /// Executes the commands queued by MULTI.
    EXEC = 29, "";
    /// Stores a big argument by taking over its buffer, or else reserves the memory of the copy itself.
    ADOPTS_BLOBS = 30, "";
    /// Sets fields of the first key, as a queue's worker does when it saves a job.
    SETS_FIELDS = 31, "";
    /// Adds elements to a list, as a queue's producer does.
    ENQUEUES = 32, "";
    /// Replies with push messages, which CLIENT REPLY does not suppress (SUBSCRIBE).
    PUSH_REPLY = 40, "";
    /// Does not reset the client's CLIENT CACHING state, which otherwise lasts for one command.
    KEEPS_CACHING = 41, "";
    /// May read keys that are not among its arguments, which requires read access to all keys (SORT BY).
    READS_OTHER_KEYS = 42, "";
    /// Lists key names. Under `acl-strict-keys`, the handler gets `Ctx::readable_keys`, and omits the others.
    LISTS_KEYS = 36, "";
    /// Under `acl-strict-keys`, the user needs read access to all keys of the command's databases.
    READS_ALL_KEYS = 38, "";
    /// Under `acl-strict-keys`, the user needs write access to all keys of the command's databases.
    WRITES_ALL_KEYS = 39, "";
    /// The arguments are option-value pairs. The values of sensitive options are redacted.
    SENSITIVE_OPTIONS = 43, "";
    /// Serves as a health check, and therefore returns an error while writes to disk are failing.
    HEALTH_CHECK = 44, "";
    /// Reveals no key and no secret, and is needed to check or recover a node that does not know its users.
    WITHOUT_USERS = 59, "";
    /// Gives a node a new identity, so a node that its cluster has forgotten admits it.
    RESETS_NODE = 63, "";
    /// Often takes a large fraction of a millisecond, so the server lets other clients run between such
    /// commands in a pipeline.
    YIELDS = 55, "";
    /// Moves keys of a migrating slot, and therefore runs locally instead of being redirected.
    MOVES_KEYS = 46, "";
    /// Reads only a part of each key and charges for that part, so a repeated key is not charged in full.
    READS_PARTS = 61, "";
    /// Takes the first key to a place where its compaction rules can become active again. The user needs
    /// access to the keys at the other end of those rules.
    CARRIES_LINKS = 62, "";
    /// The reply depends on the dataset, although the command has neither `READONLY` nor `WRITE`.
    REVEALS_DATA = 47, "";
    /// Needs only the metadata of its keys, so it does not wait for values that are on disk.
    IGNORES_VALUES = 48, "";
    /// The first argument names a search index. The user must be allowed to read every key that the index
    /// could contain.
    NAMES_INDEX = 50, "";
    /// With `NAMES_INDEX`: the user must also be allowed to delete every key that the index could contain.
    DELETES_DOCUMENTS = 51, "";
    /// With `NAMES_INDEX`: the index is new, and the remaining arguments define it.
    CREATES_INDEX = 52, "";
    /// With `NAMES_INDEX`: the first argument is an alias, and the second is the index that the alias will
    /// refer to.
    NAMES_TARGET_INDEX = 53, "";
    /// The reply is the only copy of what the command removes, so a client that has gone would lose it.
    TAKES_DATA = 54, "";
    /// Concerns only its own connection, so a node serves it wherever the slots of its channels are.
    NOT_ROUTED = 56, "";
    /// A data command that destroys data, so that the server log records its user and client address.
    LOGS_CALLER = 49, "";
    /// In Redis, a module provides this command. As for all module commands, the flags imply neither the ACL
    /// category `@fast` nor `@slow`.
    MODULE = 45, "module";
}

bits! { Acl, ACL_NAMES, "The ACL categories and their names, in the order of ACL CAT.";
    /// Commands on keys and databases, regardless of type.
    KEYSPACE = 0, "keyspace";
    /// Commands that read keys.
    READ = 1, "read";
    /// Commands that may modify keys.
    WRITE = 2, "write";
    /// Set commands.
    SET = 3, "set";
    /// Sorted set commands.
    SORTEDSET = 4, "sortedset";
    /// List commands.
    LIST = 5, "list";
    /// Hash commands.
    HASH = 6, "hash";
    /// String commands.
    STRING = 7, "string";
    /// Array commands.
    ARRAY = 23, "array";
    /// Bitmap commands.
    BITMAP = 8, "bitmap";
    /// HyperLogLog commands.
    HYPERLOGLOG = 9, "hyperloglog";
    /// Geospatial commands.
    GEO = 10, "geo";
    /// Stream commands.
    STREAM = 11, "stream";
    /// Pub/Sub commands.
    PUBSUB = 12, "pubsub";
    /// Administrative commands.
    ADMIN = 13, "admin";
    /// Commands that run in constant or logarithmic time.
    FAST = 14, "fast";
    /// Every command that is not fast, except module commands.
    SLOW = 15, "slow";
    /// Commands that may block the client.
    BLOCKING = 16, "blocking";
    /// Potentially dangerous commands.
    DANGEROUS = 17, "dangerous";
    /// Commands that affect connections.
    CONNECTION = 18, "connection";
    /// MULTI, EXEC, WATCH and their relatives.
    TRANSACTION = 19, "transaction";
    /// Scripts and functions.
    SCRIPTING = 20, "scripting";
    /// `JSON.*` commands.
    JSON = 21, "json";
    /// `FT.*` commands.
    SEARCH = 22, "search";
    /// `BF.*` commands.
    BLOOM = 24, "bloom";
    /// `CF.*` commands.
    CUCKOO = 25, "cuckoo";
    /// `CMS.*` commands.
    CMS = 26, "cms";
    /// `TOPK.*` commands.
    TOPK = 27, "topk";
    /// `TDIGEST.*` commands.
    TDIGEST = 28, "tdigest";
    /// `TS.*` commands.
    TIMESERIES = 29, "timeseries";
}

impl Spec {
    /// Returns the declared ACL categories plus those implied by the flags. As in Redis, the flags of a
    /// module command imply none.
    pub const fn acl_categories(&self) -> Acl {
        let mut acl = self.acl;
        let f = self.flags;
        if f.has(Flags::MODULE) {
            return acl;
        }
        if f.has(Flags::WRITE) {
            acl = acl.with(Acl::WRITE);
        }
        if f.has(Flags::READONLY) && !self.acl.has(Acl::SCRIPTING) {
            acl = acl.with(Acl::READ);
        }
        if f.has(Flags::ADMIN) {
            acl = acl.with(Acl::ADMIN).with(Acl::DANGEROUS);
        }
        if f.has(Flags::PUBSUB) {
            acl = acl.with(Acl::PUBSUB);
        }
        if f.has(Flags::BLOCKING) {
            acl = acl.with(Acl::BLOCKING);
        }
        acl.with(if f.has(Flags::FAST) { Acl::FAST } else { Acl::SLOW })
    }

    /// Returns true if the command accepts `argc` arguments, including its name.
    #[inline]
    pub const fn accepts_argc(&self, argc: usize) -> bool {
        if self.arity >= 0 { argc == self.arity as usize } else { argc >= (-self.arity) as usize }
    }

    /// Returns the server (Redis or Valkey) and the version that introduced the command.
    pub fn origin(&self) -> (&'static str, &'static str) {
        origin(self.since)
    }

    /// Returns the name of the container if this is a subcommand.
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
    }

    /// Returns the name without the container prefix.
    pub fn short_name(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, sub)| sub)
    }
}

/// Splits a `since` string into the server name and the version.
pub(crate) fn origin(since: &'static str) -> (&'static str, &'static str) {
    match since.split_once(' ') {
        Some(("valkey", version)) => ("Valkey", version),
        Some(("aikv", version)) => ("AiKv", version),
        _ => ("Redis", since),
    }
}

/// The access flags of key specs, as defined by Redis.
pub mod access {
    /// The value is only read.
    pub const RO: u32 = 1 << 0;
    /// The value is read and modified.
    pub const RW: u32 = 1 << 1;
    /// The value is overwritten.
    pub const OW: u32 = 1 << 2;
    /// The key is deleted.
    pub const RM: u32 = 1 << 3;
    /// The command returns, copies or uses user data from the value.
    pub const ACCESS: u32 = 1 << 4;
    /// The command updates data, possibly based on the old value.
    pub const UPDATE: u32 = 1 << 5;
    /// The command only adds data.
    pub const INSERT: u32 = 1 << 6;
    /// The command deletes data.
    pub const DELETE: u32 = 1 << 7;
    /// The argument is not a key but is routed like one, such as a shard channel.
    pub const NOT_KEY: u32 = 1 << 8;
    /// The spec may miss keys.
    pub const INCOMPLETE: u32 = 1 << 9;
    /// The flags depend on the arguments.
    pub const VARIABLE_FLAGS: u32 = 1 << 10;
    /// The flag names, in the order that COMMAND INFO uses.
    pub const NAMES: &[(u32, &str)] = &[
        (RO, "RO"),
        (RW, "RW"),
        (OW, "OW"),
        (RM, "RM"),
        (ACCESS, "access"),
        (UPDATE, "update"),
        (INSERT, "insert"),
        (DELETE, "delete"),
        (NOT_KEY, "not_key"),
        (INCOMPLETE, "incomplete"),
        (VARIABLE_FLAGS, "variable_flags"),
    ];
}

/// Describes where one group of keys appears among the arguments. See "Key specifications" in the Redis
/// documentation.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    /// Locates the first key.
    pub begin: BeginSearch,
    /// Locates the remaining keys, relative to the first.
    pub find: FindKeys,
    /// [`access`] flags.
    pub access: u32,
    /// The `notes` field in COMMAND INFO, or an empty string.
    pub notes: &'static str,
}

/// The `begin_search` step of a key spec: where the keys start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BeginSearch {
    /// At a fixed argument index.
    Index(i32),
    /// After a keyword. The search for the keyword starts at the given index. If the index is negative, it
    /// counts from the end of the arguments, and the search runs backward.
    Keyword(&'static str, i32),
    /// The position cannot be described by a key spec.
    Unknown,
}

/// The `find_keys` step of a key spec: which arguments are keys, given the start position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FindKeys {
    /// Every `step`th argument from the start position to `last`.
    Range {
        /// Index of the last key, relative to the first. A negative index counts from the end of the
        /// arguments.
        last: i32,
        /// Distance between consecutive keys.
        step: i32,
        /// If `last` is -1, only the first `1/limit` of the remaining arguments are keys. 0 and 1 mean all.
        limit: i32,
    },
    /// An argument holds the number of keys. Both indexes are relative to the start position.
    KeyNum {
        /// Index of the key count.
        at: i32,
        /// Index of the first key.
        first: i32,
        /// Distance between consecutive keys.
        step: i32,
    },
    /// The keys cannot be described by a key spec.
    Unknown,
}

/// Flags of a read command that runs in constant or logarithmic time.
pub const READS_FAST: Flags = Flags::READONLY.with(Flags::FAST);
/// Flags of a write command that runs in constant or logarithmic time and is allowed above `maxmemory`.
pub const WRITES_FAST: Flags = Flags::WRITE.with(Flags::FAST);
/// Flags of a write command that may allocate memory.
pub const WRITE_DENYOOM: Flags = Flags::WRITE.with(Flags::DENYOOM);
/// Key specs of a command that reads a single key.
pub const READS_KEY: &[KeySpec] = &[key(1, access::RO | access::ACCESS)];

/// Returns a key spec for a single key at argument `index`.
pub const fn key(index: i32, access: u32) -> KeySpec {
    range(index, 0, 1, access)
}

/// Returns a key spec for every `step`th argument from `first` to `last`. `last` is relative to `first`. A
/// negative `last` counts from the end of the arguments.
pub const fn range(first: i32, last: i32, step: i32, access: u32) -> KeySpec {
    KeySpec {
        begin: BeginSearch::Index(first),
        find: FindKeys::Range { last, step, limit: 0 },
        access,
        notes: "",
    }
}

/// Returns a key spec for a key count at argument `index`, followed by the keys.
pub const fn keynum(index: i32, access: u32) -> KeySpec {
    KeySpec {
        begin: BeginSearch::Index(index),
        find: FindKeys::KeyNum { at: 0, first: 1, step: 1 },
        access,
        notes: "",
    }
}

/// Returns a key spec for a single key after a keyword.
pub const fn keyword(token: &'static str, from: i32, access: u32) -> KeySpec {
    KeySpec {
        begin: BeginSearch::Keyword(token, from),
        find: FindKeys::Range { last: 0, step: 1, limit: 0 },
        access,
        notes: "",
    }
}
