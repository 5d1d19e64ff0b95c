//! The option table, grouped by TOML section. Adding an option requires only a new entry here.
//!
//! An entry lists the option name, the `Config` field (the name with `_` for `-`), its type, its default, the
//! `Setting` that parses it, and its flags. Optional attributes follow: the TOML key, a command line alias,
//! aliases and the apply hook. The sections for replication, the cluster and TLS are in the `links` module.
//! Options that are accepted but have no effect are in the `ignored` module.
//!
//! Each section declares the [`Scope`] of its options. An entry that differs has the attribute `scope`.
//!
//! The doc comment of an entry is the user-facing description in `docs/reference/config.md`. Its first line
//! is also the help text in zsh completion, so that line should be a complete sentence.
//!
//! Names, defaults, bounds and flags match Redis 7.4, except as listed in
//! `tests/fixtures/config-defaults.tsv`.

mod checks;
pub(crate) mod defaults;
mod links;

use super::compound::*;
use super::data_files::{aof_dir_name, aof_file_name, backup_dir_name, db_file_name};
use super::enums::*;
use super::ignored::*;
use super::setting::*;
use super::{
    ALLOW_SAME_VALUE, ApplyHook, ClusterVersion, DENY_LOADING, HIDDEN, IMMUTABLE, LOCAL_IF_SHARDED,
    MODIFIABLE, MULTI_ARG, NEVER_REWRITTEN, PROTECTED, SENSITIVE, Scope, VOLATILE,
};
use aikv_timeseries::{DuplicatePolicy, Encoding};
use checks::*;
use links::options_with_links;
use std::path::PathBuf;

options_with_links! {
    Server(Scope::Node) {
        /// Addresses to listen on.
        /// `*` means all IPv4 addresses and `::*` all IPv6 addresses. Prefix an address with `-` to skip it
        /// if it is unavailable on this host.
        "bind" bind: Vec<String> = vec!["*".to_owned(), "-::*".to_owned()], Addresses,
            MODIFIABLE | MULTI_ARG,
            toml: Some("host"), flag: Some("host"), apply: ApplyHook::Bind;
        /// TCP port for plaintext client connections. 0 disables it.
        "port" port: u16 = 6379, PORT, MODIFIABLE, apply: ApplyHook::Port;
        /// Maximum number of connections waiting to be accepted (the `listen` backlog).
        "tcp-backlog" tcp_backlog: u32 = 511, int(0, INT_MAX), IMMUTABLE;
        /// Path of a Unix socket to listen on in addition to TCP. Empty disables it.
        "unixsocket" unixsocket: String = String::new(), FilePath, IMMUTABLE;
        /// File permissions of the Unix socket. 0 uses the umask.
        "unixsocketperm" unixsocketperm: u32 = 0, OctalMode, IMMUTABLE;
        /// Group that owns the Unix socket. Empty uses the group of the process.
        "unixsocketgroup" unixsocketgroup: String = String::new(), TEXT, MODIFIABLE,
            apply: ApplyHook::SocketGroup;
        /// Source address for connections to a primary and for CLUSTER MEET.
        /// Empty lets the kernel choose.
        "bind-source-addr" bind_source_addr: String = String::new(), TEXT, MODIFIABLE;
        /// Reject clients from other hosts while the default user has no password.
        "protected-mode" protected_mode: bool = true, YesNo, MODIFIABLE;
        /// Number of databases available to SELECT.
        "databases" databases: u32 = 16, int(1, INT_MAX), IMMUTABLE;
        /// Detach from the terminal and run in the background.
        "daemonize" daemonize: bool = false, YesNo, IMMUTABLE;
        /// Process supervisor to notify when the server is ready.
        "supervised" supervised: Supervised = Supervised::No, OneOf, IMMUTABLE;
        /// Path of the PID file. If empty, a PID file is written only when `daemonize` is enabled.
        "pidfile" pidfile: String = String::new(), FilePath, IMMUTABLE;
        /// Frequency of periodic background tasks, in runs per second.
        "hz" hz: u32 = 10, Int { clamp: Some((1, 500)), ..int(0, INT_MAX) }, MODIFIABLE, apply: ApplyHook::Hz,
            scope: Scope::Cluster;
        /// Maximum delay of a shutdown, in seconds, while replicas receive the last writes.
        "shutdown-timeout" shutdown_timeout: u32 = 10, int(0, INT_MAX), MODIFIABLE;
        /// SHUTDOWN modifiers to apply on SIGINT.
        "shutdown-on-sigint" shutdown_on_sigint: ShutdownFlags = ShutdownFlags::DEFAULT, OnSignal,
            MODIFIABLE | MULTI_ARG;
        /// SHUTDOWN modifiers to apply on SIGTERM.
        /// With `failover`, a primary first hands its role over to a replica. With `safe`, a cluster node
        /// keeps running if it is still the primary of any slot, or if a quorum needs it, unless `force` is
        /// given too.
        /// With `cluster-mode ha`, the default is `failover`.
        "shutdown-on-sigterm" shutdown_on_sigterm: ShutdownFlags = ShutdownFlags::DEFAULT, OnSignal,
            MODIFIABLE | MULTI_ARG;
        /// Availability zone reported by INFO and HELLO, so that clients can prefer nearby replicas.
        "availability-zone" availability_zone: String = String::new(), TEXT, MODIFIABLE,
            apply: ApplyHook::Cluster;
        /// Set the process title shown by `ps` from `proc-title-template`.
        "set-proc-title" set_proc_title: bool = true, YesNo, IMMUTABLE;
        /// Template for the process title shown by `ps`.
        /// Variables: {title} {listen-addr} {server-mode} {port} {tls-port} {unixsocket} {config-file}.
        "proc-title-template" proc_title_template: String = "{title} {listen-addr} {server-mode}".to_owned(),
            checked("text with variables in braces", proc_title), MODIFIABLE, apply: ApplyHook::ProcTitle;
        /// Locale used to compare strings in SORT ... ALPHA.
        "locale-collate" locale_collate: String = String::new(), TEXT, MODIFIABLE, apply: ApplyHook::Locale,
            scope: Scope::Cluster;
        /// CPUs to pin the server to.
        "server-cpulist" server_cpulist: String = String::new(), CpuList, IMMUTABLE,
            aliases: &["server_cpulist"];
        /// CPUs to pin the AOF rewrite thread or process to.
        "aof-rewrite-cpulist" aof_rewrite_cpulist: String = String::new(), CpuList, IMMUTABLE,
            aliases: &["aof_rewrite_cpulist"];
        /// CPUs to pin the BGSAVE thread or process to.
        "bgsave-cpulist" bgsave_cpulist: String = String::new(), CpuList, IMMUTABLE,
            aliases: &["bgsave_cpulist"];
        /// Redis version reported to clients in INFO and HELLO. Empty reports 8.12.2.
        /// Clients enable features by this version. It also selects the default scorer of search, the
        /// error for a missing index and the layout of a few replies. Below 8, JSON.DEL keeps a document
        /// that it has emptied.
        "announce-redis-version" announce_redis_version: String = String::new(),
            checked("a version such as 8.2.0", version), MODIFIABLE, scope: Scope::Cluster;
    }
    Clients(Scope::Cluster) {
        /// Maximum number of connected clients.
        "maxclients" maxclients: u32 = 10000, int(1, UINT_MAX), MODIFIABLE, apply: ApplyHook::Maxclients,
            scope: Scope::Node;
        /// Number of connections within `maxclients` that only clients from `priority-subnets` can use.
        "maxclients-reserved" maxclients_reserved: u32 = 0, int(0, UINT_MAX), MODIFIABLE, scope: Scope::Node;
        /// Client addresses that can use `maxclients-reserved`. Empty reserves nothing.
        "priority-subnets" priority_subnets: Vec<Subnet> = Vec::new(), Subnets, MODIFIABLE | MULTI_ARG,
            scope: Scope::Node;
        /// Disconnect a client after it has been idle for this many seconds. 0 disables the timeout.
        "timeout" timeout: u32 = 0, int(0, INT_MAX), MODIFIABLE;
        /// Interval between TCP keepalive probes, in seconds. 0 disables keepalive.
        "tcp-keepalive" tcp_keepalive: u32 = 300, int(0, INT_MAX), MODIFIABLE;
        /// Output buffer limits for clients that read their replies too slowly.
        /// A client is disconnected as soon as it reaches the hard limit, or after it has stayed above the
        /// soft limit for the given number of seconds. 0 disables a limit.
        "client-output-buffer-limit" client_output_buffer_limit: BufferLimits = BufferLimits::DEFAULT,
            OutputLimits, MODIFIABLE | MULTI_ARG;
        /// Maximum size of a client's query buffer, which holds incomplete requests.
        "client-query-buffer-limit" client_query_buffer_limit: usize = 1 << 30,
            Memory { min: 1 << 20, max: SIGNED_MAX }, MODIFIABLE;
        /// Maximum total memory of all client connections. 0 means no limit.
        /// Above the limit, the clients that use the most memory are disconnected. Values below 128kb are
        /// treated as 128kb.
        "maxmemory-clients" maxmemory_clients: MemoryOrPercent = MemoryOrPercent::Bytes(0), SizeOrPercent,
            MODIFIABLE,
            apply: ApplyHook::ClientMemory;
        /// Maximum size of a single command argument.
        "proto-max-bulk-len" proto_max_bulk_len: usize = 512 << 20, Memory { min: 1 << 20, max: SIGNED_MAX },
            MODIFIABLE;
        /// Maximum memory that one command, transaction or script may allocate, including its reply.
        /// 0 refuses only what would exhaust the memory of the machine or container. With another value, a
        /// transaction or script can be stopped halfway.
        /// All running queries and cursors share one such limit.
        "request-memory-limit" request_memory_limit: u64 = 0, Memory { min: 0, max: SIGNED_MAX }, MODIFIABLE;
        /// Maximum work that one command may spend on JSON paths, glob patterns, repeated keys and similar
        /// arguments, in steps of about 10 nanoseconds. 0 means no limit.
        /// One pass over the request and its values is free. Each command of a transaction or script has its
        /// own limit. After the first write of a transaction or script, the default is ten times higher. With
        /// another value, a transaction or script can be stopped halfway.
        "request-work-limit" request_work_limit: u64 = Config::DEFAULT_WORK_LIMIT, int(0, LONG_MAX),
            MODIFIABLE;
        /// Maximum number of plaintext connections accepted per event loop iteration.
        "max-new-connections-per-cycle" max_new_connections_per_cycle: u32 = 10, int(1, 1000), MODIFIABLE;
        /// Maximum number of TLS connections accepted per event loop iteration.
        "max-new-tls-connections-per-cycle" max_new_tls_connections_per_cycle: u32 = 1, int(1, 1000),
            MODIFIABLE;
        /// Maximum number of keys tracked for client-side caching. 0 means no limit.
        /// Above the limit, the oldest keys are invalidated.
        "tracking-table-max-keys" tracking_table_max_keys: usize = 1_000_000, int(0, LONG_MAX), MODIFIABLE;
    }
    Storage(Scope::Node) {
        /// Storage engine. Both engines serve all data from memory.
        /// `aidb` keeps an append-only file (AOF), and `memory` only with `appendonly yes`. The default is
        /// `memory` if `appendonly no` or `save ""` is set. If you set `aidb`, the AOF cannot be turned off,
        /// and `data_dir` is locked against use by another server.
        "storage-engine" storage_engine: Engine = Engine::Memory, OneOf, IMMUTABLE | ALLOW_SAME_VALUE,
            toml: Some("engine"), flag: Some("engine");
        /// Directory for data files. The server uses it as its working directory.
        /// `{port}` stands for the server's port. Missing directories are created at startup.
        "dir" dir: PathBuf = PathBuf::from("."), Directory, MODIFIABLE | PROTECTED | DENY_LOADING | VOLATILE,
            toml: Some("data_dir"), flag: Some("data-dir"), apply: ApplyHook::Dir;
    }
    Persistence(Scope::Node) {
        /// Save points for RDB snapshots, as pairs of seconds and changes. Empty disables them.
        /// A snapshot is saved when, for any pair, that much time has passed and at least that many changes
        /// were made since the last snapshot.
        "save" save: Vec<SavePoint> = default_save_points(), SavePoints, MODIFIABLE | MULTI_ARG,
            apply: ApplyHook::Save;
        /// Name of the RDB file in the data directory.
        "dbfilename" dbfilename: String = "dump.rdb".to_owned(), checked("a file name", db_file_name),
            MODIFIABLE | PROTECTED, apply: ApplyHook::Dir;
        /// Compress long strings in RDB files.
        /// Valkey's values `lzf`, `lz4` and `zstd` mean `yes`.
        "rdbcompression" rdbcompression: bool = true, YesNoOr(&["lzf", "lz4", "zstd"], true), MODIFIABLE;
        /// Write a checksum at the end of RDB files and verify it when loading.
        "rdbchecksum" rdbchecksum: bool = true, YesNo, IMMUTABLE;
        /// RDB format version to write: 0 for automatic, or a fixed version.
        /// Automatic uses the lowest version that can hold the data, so that older servers can load the file.
        /// With a fixed version, saving fails if the data needs a newer one.
        "rdb-version" rdb_version: u16 = 0, ZeroOr(int(10, 17)), MODIFIABLE;
        /// Reject writes while the most recent RDB snapshot has failed.
        /// With AiKv's own defaults and a working AOF, this applies only if you set the option.
        "stop-writes-on-bgsave-error" stop_writes_on_bgsave_error: bool = true, YesNo, MODIFIABLE,
            apply: ApplyHook::Save;
        /// How BGSAVE, AOF rewrites, full resyncs and Raft snapshots read the dataset.
        /// `thread` copies only the parts of a value that change, and pauses writes before it would run out
        /// of memory. `fork` can need twice the memory, but never copies a whole JSON document.
        /// A change applies from the next snapshot.
        "snapshot-method" snapshot_method: SnapshotMethod = SnapshotMethod::Thread, OneOf, MODIFIABLE;
        /// Abort a snapshot if writes are waiting for the memory that it holds, and it has written nothing
        /// for this many milliseconds.
        "snapshot-stall-timeout" snapshot_stall_timeout: u64 = 10_000, int(1, INT_MAX), MODIFIABLE;
        /// Call fsync periodically while writing an RDB file, instead of only at the end.
        "rdb-save-incremental-fsync" rdb_save_incremental_fsync: bool = true, YesNo, MODIFIABLE;
        /// Delete RDB files that were created only for replication, if persistence is disabled.
        "rdb-del-sync-files" rdb_del_sync_files: bool = false, YesNo, MODIFIABLE;
        /// Count the deep validation of RESTORE payloads in INFO.
        /// AiKv always validates payloads fully, regardless of this option.
        "sanitize-dump-payload" sanitize_dump_payload: SanitizeDumpPayload = SanitizeDumpPayload::No, OneOf,
            MODIFIABLE, scope: Scope::Cluster;
        /// Log every write to the append-only file (AOF).
        /// A cluster node always has a log. There, only an explicit `no` hides it from INFO and WAITAOF.
        "appendonly" appendonly: bool = false, YesNo, MODIFIABLE | DENY_LOADING, apply: ApplyHook::Appendonly;
        /// If `appendonly` is not set, continue an AOF that AiKv has written.
        /// Redis' defaults move that AOF aside for an RDB file from another server or a backup.
        /// With `engine memory` or `save ""`, the AOF stays unchanged if the RDB file has all its writes.
        /// If it lacks some, AiKv's own defaults refuse to start.
        "aof-autodetect" aof_autodetect: bool = true, YesNo, IMMUTABLE | ALLOW_SAME_VALUE;
        /// Base name of the AOF files.
        "appendfilename" appendfilename: String = "appendonly.aof".to_owned(),
            checked("a file name", aof_file_name), IMMUTABLE;
        /// Name of the directory for AOF files, inside the data directory.
        "appenddirname" appenddirname: String = "appendonlydir".to_owned(),
            checked("a directory name", aof_dir_name), IMMUTABLE;
        /// Name of the directory that BACKUP writes to, inside the data directory.
        "backupdirname" backupdirname: String = "backupdir".to_owned(),
            checked("a directory name", backup_dir_name), MODIFIABLE;
        /// Clean up a sealed backup after this many seconds. 0 keeps it.
        "backup-sealed-ttl" backup_sealed_ttl: u64 = 0, int(0, 31_536_000), MODIFIABLE;
        /// When to fsync the AOF.
        /// `always` does so before replying to a write, `everysec` once per second, and `no` leaves flushing
        /// to the kernel.
        "appendfsync" appendfsync: Appendfsync = Appendfsync::Everysec, OneOf, MODIFIABLE,
            apply: ApplyHook::Appendfsync;
        /// Under `appendfsync always`, fsync a small journal for each write instead of the log.
        /// That is faster, and loses no write. After a power cut, AiKv must start once before Redis can load
        /// all of the AOF. `auto` uses the journal on ext4 and XFS, also below overlayfs.
        "fsync-journal" fsync_journal: FsyncJournal = FsyncJournal::No, OneOf, MODIFIABLE,
            scope: Scope::Node;
        /// Numbers of the databases that are a cache, whose writes wait for no fsync or quorum.
        /// Such writes survive a crash of the process, and are synced within about a second. A
        /// `maxmemory-policy` evicts only from these databases, unless `maxmemory-exempt-databases` is set.
        "cache-databases" cache_databases: Vec<usize> = Vec::new(), DatabaseNumbers, MODIFIABLE | MULTI_ARG,
            scope: Scope::Cluster, min_cluster_version: ClusterVersion::V7, apply: ApplyHook::Maxmemory;
        /// Skip fsync of the AOF while a background save or AOF rewrite is in progress.
        "no-appendfsync-on-rewrite" no_appendfsync_on_rewrite: bool = false, YesNo, MODIFIABLE;
        /// Rewrite the AOF when it has grown by this percentage since the last rewrite.
        /// 0 disables automatic rewrites, including the rewrites and Raft snapshots by `history-max-age`, and
        /// the rewrites for lack of space.
        "auto-aof-rewrite-percentage" auto_aof_rewrite_percentage: u32 = 100, int(0, INT_MAX), MODIFIABLE;
        /// Minimum AOF size for an automatic rewrite.
        /// With AiKv's own defaults, a smaller AOF is rewritten too if it would fill its volume.
        "auto-aof-rewrite-min-size" auto_aof_rewrite_min_size: u64 = 64 << 20,
            Memory { min: 0, max: SIGNED_MAX }, MODIFIABLE;
        /// Start even if the AOF has a truncated tail, and discard the incomplete part.
        "aof-load-truncated" aof_load_truncated: bool = true, YesNo, MODIFIABLE;
        /// Start even if the AOF is corrupt, provided that at most this many bytes at its end are lost.
        /// They move to a `kept-*` file. Unless this is 0, each start reads the last AOF file twice.
        "aof-load-corrupt-tail-max-size" aof_load_corrupt_tail_max_size: u64 = 0,
            Memory { min: 0, max: SIGNED_MAX }, MODIFIABLE;
        /// Use the RDB format for the base file when rewriting the AOF.
        "aof-use-rdb-preamble" aof_use_rdb_preamble: bool = true, YesNo, MODIFIABLE;
        /// Write timestamp annotations to the AOF.
        /// `aikv restore --until TIME` needs them. `history-max-size` implies this option.
        "aof-timestamp-enabled" aof_timestamp_enabled: bool = false, YesNo, MODIFIABLE;
        /// Disk space for replaced AOFs or Raft logs, from which `aikv restore --until` recovers data.
        /// They are kept in `history/`, and deleted earlier if the disk runs low. Two logs may exceed this
        /// size: the one with the latest flush (or else the newest), and the largest one with a flush or a
        /// full resync. An explicit 0 deletes the history. In a cluster, each node has its own history.
        "history-max-size" history_max_size: u64 = 0, Memory { min: 0, max: SIGNED_MAX }, MODIFIABLE,
            scope: Scope::Node;
        /// Time for which the history keeps an AOF or Raft log after its replacement.
        /// A log is also replaced once its oldest write has this age, so deleted data leaves the disk within
        /// twice this time. Redis' defaults and `auto-aof-rewrite-percentage 0` turn that replacement off.
        "history-max-age" history_max_age: u32 = 86400, Seconds(int(1, INT_MAX)), MODIFIABLE,
            scope: Scope::Node;
        /// Age of the last backup, in hours, at which the server warns. 0 disables the warning.
        /// The default suits a daily backup. The alert `AiKvBackupOverdue` has its own limit.
        "backup-warning-hours" backup_warning_hours: u32 = 26, int(0, INT_MAX), MODIFIABLE;
        /// Write checksums to the AOF and verify them when loading.
        /// This detects corruption in the middle of a file. Redis ignores the `#CRC:...` annotations.
        "aof-checksum" aof_checksum: bool = true, YesNo, MODIFIABLE;
        /// Call fsync periodically during an AOF rewrite, instead of only at the end.
        "aof-rewrite-incremental-fsync" aof_rewrite_incremental_fsync: bool = true, YesNo, MODIFIABLE;
        /// Keep old AOF files after a rewrite.
        "aof-disable-auto-gc" aof_disable_auto_gc: bool = false, YesNo, MODIFIABLE | HIDDEN,
            apply: ApplyHook::AofGc;
        /// Number of bytes to load before serving clients again while the dataset is loading.
        "loading-process-events-interval-bytes" loading_process_events_interval_bytes: u64 = 2 << 20,
            int(1024, INT_MAX), MODIFIABLE | HIDDEN;
        /// Delay in microseconds after writing each key to an RDB file. For tests.
        "rdb-key-save-delay" rdb_key_save_delay: i32 = 0, int(i32::MIN as i128, INT_MAX), MODIFIABLE | HIDDEN;
        /// For tests: how long requests wait for the load at startup before they get `LOADING`.
        "debug-startup-wait-ms" debug_startup_wait_ms: u64 = 3000, int(0, INT_MAX), IMMUTABLE | HIDDEN;
        /// Delay in microseconds after loading each key. For tests.
        "key-load-delay" key_load_delay: i32 = 0, int(i32::MIN as i128, INT_MAX), MODIFIABLE | HIDDEN;
    }
    Logging(Scope::Node) {
        /// Minimum severity of messages in the server log.
        /// Use `error`, `warn`, `info`, `debug` or `trace`, or the Redis names `warning`, `notice` (same as
        /// `info`), `verbose`, `debug` and `nothing`.
        "loglevel" loglevel: LogLevel = LogLevel::Notice, OneOf, MODIFIABLE, toml: Some("level"),
            apply: ApplyHook::Log, scope: Scope::Cluster;
        /// Path of the server log file. Empty logs to standard output.
        "logfile" logfile: String = String::new(), FilePath, IMMUTABLE, toml: Some("file");
        /// Write the server log to standard output. `auto` does so only if there is no log file.
        "log-console" log_console: YesNoAuto = YesNoAuto::Auto, OneOf, MODIFIABLE, toml: Some("console"),
            apply: ApplyHook::Log;
        /// Format of log lines. `legacy` is plain text.
        /// `logfmt` and `json` have the fields `pid`, `role`, `timestamp`, `level` and `message`.
        "log-format" log_format: LogFormat = LogFormat::Legacy, OneOf, MODIFIABLE, toml: Some("format"),
            apply: ApplyHook::Log;
        /// Format of the timestamps in log lines, which are in UTC.
        /// `legacy` is ISO 8601 in plain text, and `22 Nov 2026 13:18:30.874` in the other formats.
        "log-timestamp-format" log_timestamp_format: LogTimestampFormat = LogTimestampFormat::Legacy, OneOf,
            MODIFIABLE, toml: Some("timestamp_format"), apply: ApplyHook::Log;
        /// Rotate the log file when it reaches this size. 0 disables rotation.
        "log-rotate-size" log_rotate_size: u64 = 0, Memory { min: 0, max: SIGNED_MAX }, MODIFIABLE,
            toml: Some("rotate_size"), apply: ApplyHook::Log;
        /// Number of rotated log files to keep.
        "log-rotate-count" log_rotate_count: u32 = 5, int(1, 1000), MODIFIABLE, toml: Some("rotate_count"),
            apply: ApplyHook::Log;
        /// Also send log messages to syslog.
        "syslog-enabled" syslog_enabled: bool = false, YesNo, IMMUTABLE;
        /// Program name in syslog messages.
        "syslog-ident" syslog_ident: String = "redis".to_owned(), TEXT, IMMUTABLE;
        /// Facility of syslog messages.
        "syslog-facility" syslog_facility: SyslogFacility = SyslogFacility::Local0, OneOf, IMMUTABLE;
        /// Path of the syslog daemon's datagram socket.
        "syslog-socket" syslog_socket: String = "/dev/log".to_owned(), TEXT, IMMUTABLE | ALLOW_SAME_VALUE;
        /// Log a stack trace, the running command and a recent INFO when the process crashes.
        "crash-log-enabled" crash_log_enabled: bool = true, YesNo, MODIFIABLE, apply: ApplyHook::CrashLog;
        /// Omit key names, patterns, client names and the texts of error replies from the server log.
        "hide-user-data-from-log" hide_user_data_from_log: bool = false, YesNo, MODIFIABLE,
            apply: ApplyHook::CrashLog, scope: Scope::Cluster;
        /// Check internal invariants after every event loop iteration. For tests.
        /// A debug build then also checks them after every command, instead of a sample.
        "enable-debug-assert" enable_debug_assert: bool = false, YesNo, IMMUTABLE | HIDDEN;
        /// Exit instead of aborting on a panic. For tests.
        "use-exit-on-panic" use_exit_on_panic: bool = false, YesNo, MODIFIABLE | HIDDEN;
        /// Log a stack trace when the event loop stalls for this many milliseconds. 0 disables it.
        "watchdog-period" watchdog_period: u32 = 0, int(0, INT_MAX), MODIFIABLE | HIDDEN,
            apply: ApplyHook::Watchdog;
        /// File to which all requests and replies are written. For tests.
        "req-res-logfile" req_res_logfile: String = String::new(), FilePath, IMMUTABLE | HIDDEN;
    }
    Slowlog(Scope::Cluster) {
        /// Record commands in the slow log if they take longer than this many microseconds.
        /// 0 records every command, and -1 disables the slow log.
        "slowlog-log-slower-than" slowlog_log_slower_than: i64 = 10000, int(-1, LONG_MAX), MODIFIABLE,
            aliases: &["commandlog-execution-slower-than"];
        /// Maximum number of entries in the slow log.
        "slowlog-max-len" slowlog_max_len: usize = 128, int(0, LONG_MAX), MODIFIABLE,
            aliases: &["commandlog-slow-execution-max-len"], apply: ApplyHook::Slowlog;
        /// Maximum number of arguments that an entry of the slow log or COMMANDLOG keeps.
        "slowlog-entry-max-argc" slowlog_entry_max_argc: usize = 32, int(2, INT_MAX), MODIFIABLE;
        /// Maximum number of bytes of each argument that an entry of the slow log or COMMANDLOG keeps.
        "slowlog-entry-max-string-len" slowlog_entry_max_string_len: usize = 128, int(1, LONG_MAX),
            MODIFIABLE;
        /// Report in SLOWLOG GET the CPU time of each command that took at least 10 ms.
        /// A time far below the duration means that the server has waited, for example for a CPU.
        "off-cpu-tracking" off_cpu_tracking: bool = true, YesNo, MODIFIABLE,
            min_cluster_version: ClusterVersion::V7;
        /// Request size in bytes at which a command is recorded in COMMANDLOG. -1 disables this.
        "commandlog-request-larger-than" commandlog_request_larger_than: i64 = -1, SizeOrOff,
            MODIFIABLE, apply: ApplyHook::Slowlog;
        /// Maximum number of large-request entries in COMMANDLOG.
        "commandlog-large-request-max-len" commandlog_large_request_max_len: usize = 128, int(0, LONG_MAX),
            MODIFIABLE, apply: ApplyHook::Slowlog;
        /// Reply size in bytes at which a command is recorded in COMMANDLOG. -1 disables this.
        "commandlog-reply-larger-than" commandlog_reply_larger_than: i64 = -1, SizeOrOff, MODIFIABLE,
            apply: ApplyHook::Slowlog;
        /// Maximum number of large-reply entries in COMMANDLOG.
        "commandlog-large-reply-max-len" commandlog_large_reply_max_len: usize = 128, int(0, LONG_MAX),
            MODIFIABLE, apply: ApplyHook::Slowlog;
    }
    Latency(Scope::Cluster) {
        /// Duration in milliseconds at which an event is recorded for LATENCY. 0 disables this.
        "latency-monitor-threshold" latency_monitor_threshold: u64 = 0, int(0, LONG_MAX), MODIFIABLE;
        /// Keep a latency histogram for each command.
        "latency-tracking" latency_tracking: bool = true, YesNo, MODIFIABLE;
        /// Latency percentiles reported by INFO latencystats.
        "latency-tracking-info-percentiles" latency_tracking_info_percentiles: Vec<f64> = vec![50.0, 99.0,
            99.9],
            Percentiles, MODIFIABLE | MULTI_ARG;
    }
    Metrics(Scope::Node) {
        /// HTTP port for the dashboard (`/`), Prometheus (`/metrics`) and health checks (`/health`).
        /// 0 disables the HTTP server.
        "metrics-port" metrics_port: u16 = 0, PORT, IMMUTABLE | ALLOW_SAME_VALUE, toml: Some("port");
        /// Address on which the HTTP server for the dashboard and metrics listens.
        /// `::` stands for all addresses of both IP versions.
        "metrics-host" metrics_host: String = "127.0.0.1".to_owned(), TEXT, IMMUTABLE | ALLOW_SAME_VALUE,
            toml: Some("host");
        /// Password for the dashboard and metrics (HTTP basic authentication, any user name).
        /// If empty, only local requests are served, unless `protected-mode` is disabled and clients need no
        /// password.
        "metrics-password" metrics_password: Secret = Secret::default(), TEXT, MODIFIABLE | SENSITIVE,
            toml: Some("password");
    }
    Security(Scope::Cluster) {
        /// Password for the `default` user. Empty means no password.
        "requirepass" requirepass: Password = Password::default(), AnyBytes, MODIFIABLE | SENSITIVE,
            apply: ApplyHook::RequirePass;
        /// Another password that is accepted together with `requirepass`, while clients change from one to
        /// the other. The file that `AIKV_SECOND_PASSWORD_FILE` names may be missing.
        "second-password" second_password: Password = Password::default(), AnyBytes,
            IMMUTABLE | ALLOW_SAME_VALUE | SENSITIVE;
        /// Path of a file that defines ACL users. Empty means no file.
        "aclfile" aclfile: String = String::new(), FilePath, IMMUTABLE;
        /// Pub/Sub channel permissions of a new ACL user.
        "acl-pubsub-default" acl_pubsub_default: AclPubsubDefault = AclPubsubDefault::Resetchannels, OneOf,
            MODIFIABLE;
        /// Apply a user's key patterns to key listings, keyspace events, flushes and SWAPDB.
        /// With `no`, these ignore the patterns, as in Redis.
        "acl-strict-keys" acl_strict_keys: bool = false, YesNo, MODIFIABLE,
            min_cluster_version: ClusterVersion::V7;
        /// Maximum number of entries in ACL LOG.
        "acllog-max-len" acllog_max_len: usize = 128, int(0, LONG_MAX), MODIFIABLE;
        /// Which clients may use CONFIG SET on options that control file paths (`dir`, `dbfilename`).
        "enable-protected-configs" enable_protected_configs: YesNoLocal = YesNoLocal::No, OneOf, IMMUTABLE;
        /// Which clients may run DEBUG.
        "enable-debug-command" enable_debug_command: YesNoLocal = YesNoLocal::Local, OneOf, IMMUTABLE;
    }
    Memory(Scope::Cluster) {
        /// Memory limit, enforced according to `maxmemory-policy`. 0 means no limit.
        /// A percentage refers to the container's limit, or else to the machine's memory. Each node of a
        /// cluster computes its own size, which CONFIG GET returns.
        "maxmemory" maxmemory: Maxmemory = Maxmemory::from_bytes(0), SizeOrHostPercent, MODIFIABLE,
            apply: ApplyHook::Maxmemory;
        /// Which keys to evict when `maxmemory` is reached.
        /// With `noeviction`, commands that need more memory are rejected instead.
        "maxmemory-policy" maxmemory_policy: MaxmemoryPolicy = MaxmemoryPolicy::Noeviction, OneOf, MODIFIABLE,
            apply: ApplyHook::Maxmemory;
        /// Numbers of the databases whose keys no `maxmemory-policy` evicts.
        /// When nothing else is left to evict, commands that need more memory are rejected.
        "maxmemory-exempt-databases" maxmemory_exempt_databases: Vec<usize> = Vec::new(), DatabaseNumbers,
            MODIFIABLE | MULTI_ARG, apply: ApplyHook::Maxmemory;
        /// Keep the server within the memory limit of its container.
        /// Near that limit, the server reclaims memory, disconnects the clients and replicas with the largest
        /// buffers, and then refuses new data. Has no effect without a cgroup limit.
        "memory-guard" memory_guard: bool = true, YesNo, MODIFIABLE;
        /// Number of keys sampled for each eviction.
        /// Higher values approximate true LRU, LFU or TTL order better but use more CPU.
        "maxmemory-samples" maxmemory_samples: u32 = 5, int(1, 64), MODIFIABLE;
        /// How long eviction may delay commands.
        /// 0 minimizes latency, and 100 evicts until memory usage is below `maxmemory`.
        "maxmemory-eviction-tenacity" maxmemory_eviction_tenacity: u32 = 10, int(0, 100), MODIFIABLE;
        /// Compress idle values in memory.
        /// `yes` uses a dictionary that all keys share. `isolated` saves less, but suits users who distrust
        /// each other. Both enable active defragmentation.
        "value-compression" value_compression: ValueCompression = ValueCompression::No, OneOf, MODIFIABLE;
        /// Minimum idle time before a value is compressed.
        /// It can take twice as long. Above 90% of `maxmemory`, values are compressed earlier.
        "cold-after-seconds" cold_after_seconds: u32 = 60, int(0, INT_MAX), MODIFIABLE;
        /// Disk space for values that do not fit in `maxmemory`. 0 disables the disk tier.
        /// Values fill up to three quarters of it. Requires `maxmemory` and at least 16mb.
        "tier-max-size" tier_max_size: u64 = 0, Memory { min: 0, max: 32 << 40 }, MODIFIABLE,
            apply: ApplyHook::Tier;
        /// Existing directory for the disk tier, absolute or relative to `dir`. Empty selects `dir`.
        /// The tier is rebuilt at each start, so this may be an ephemeral disk.
        "tier-dir" tier_dir: String = String::new(), FilePath, IMMUTABLE | ALLOW_SAME_VALUE,
            scope: Scope::Node;
        /// For tests: compress each value or move it to disk after every command.
        "debug-cold-values" debug_cold_values: bool = false, YesNo, IMMUTABLE | HIDDEN, scope: Scope::Node;
        /// For tests: the number of elements from which a read is a large read. 0 selects all reads, and the
        /// maximum selects none, whatever the size of the reply.
        "debug-large-read-elements" debug_large_read_elements: usize = 20_000, int(0, INT_MAX),
            MODIFIABLE | HIDDEN, scope: Scope::Node;
        /// Logarithmic factor of the LFU counter. Higher values make it saturate more slowly.
        "lfu-log-factor" lfu_log_factor: u32 = 10, int(0, INT_MAX), MODIFIABLE;
        /// Idle time in minutes after which a key's LFU counter is decremented. 0 disables decay.
        "lfu-decay-time" lfu_decay_time: u32 = 1, int(0, INT_MAX), MODIFIABLE;
        /// Free the values of evicted keys on a background thread.
        "lazyfree-lazy-eviction" lazyfree_lazy_eviction: bool = false, YesNo, MODIFIABLE;
        /// Free the values of expired keys on a background thread.
        "lazyfree-lazy-expire" lazyfree_lazy_expire: bool = false, YesNo, MODIFIABLE;
        /// Free values that commands overwrite on a background thread.
        "lazyfree-lazy-server-del" lazyfree_lazy_server_del: bool = false, YesNo, MODIFIABLE;
        /// Make DEL free values on a background thread, like UNLINK.
        "lazyfree-lazy-user-del" lazyfree_lazy_user_del: bool = false, YesNo, MODIFIABLE;
        /// Make ASYNC the default mode of FLUSHALL, FLUSHDB, FUNCTION FLUSH and SCRIPT FLUSH.
        "lazyfree-lazy-user-flush" lazyfree_lazy_user_flush: bool = false, YesNo, MODIFIABLE;
        /// Let jemalloc return unused memory to the OS from a background thread.
        "jemalloc-bg-thread" jemalloc_bg_thread: bool = true, YesNo, MODIFIABLE,
            apply: ApplyHook::JemallocThread, scope: Scope::Node;
        /// Number of threads for client sockets and TLS, including the main thread, which runs all commands.
        /// Raise it if the main thread is saturated by clients that do not pipeline, and other CPUs are idle.
        /// At most one additional thread is started for each available CPU.
        "io-threads" io_threads: u32 = 1, int(1, 256), IMMUTABLE;
        /// Use io_uring, if available, to read from and write to many clients in one system call.
        "io-uring" io_uring: bool = true, YesNo, IMMUTABLE | ALLOW_SAME_VALUE;
        /// Disable transparent huge pages for this process.
        "disable-thp" disable_thp: bool = true, YesNo, IMMUTABLE;
        /// Adjust the score that the kernel's OOM killer uses for this process.
        /// `yes` and `relative` add `oom-score-adj-values` to the initial score; `absolute` replaces it.
        "oom-score-adj" oom_score_adj: OomScoreAdj = OomScoreAdj::No, OneOf, MODIFIABLE,
            apply: ApplyHook::OomScoreAdj, scope: Scope::Node;
        /// OOM score adjustments for a primary, a replica and a background child process.
        "oom-score-adj-values" oom_score_adj_values: [i32; 3] = [0, 200, 800], OomScores,
            MODIFIABLE | MULTI_ARG,
            apply: ApplyHook::OomScoreAdj, scope: Scope::Node;
        /// Enable active defragmentation.
        /// Keys and values are moved incrementally so that fragmented pages can be returned to the OS.
        "activedefrag" activedefrag: bool = false, YesNo, MODIFIABLE;
        /// Minimum amount of fragmented memory for active defragmentation to start.
        "active-defrag-ignore-bytes" active_defrag_ignore_bytes: u64 = 100 << 20,
            Memory { min: 1, max: SIGNED_MAX }, MODIFIABLE;
        /// Minimum fragmentation, in percent, for active defragmentation to start.
        "active-defrag-threshold-lower" active_defrag_threshold_lower: u32 = 10, int(0, 1000), MODIFIABLE;
        /// Fragmentation, in percent, at which active defragmentation uses maximum effort.
        "active-defrag-threshold-upper" active_defrag_threshold_upper: u32 = 100, int(0, 1000), MODIFIABLE;
        /// Minimum CPU usage of active defragmentation, in percent.
        "active-defrag-cycle-min" active_defrag_cycle_min: u32 = 1, int(1, 99), MODIFIABLE;
        /// Maximum CPU usage of active defragmentation, in percent.
        "active-defrag-cycle-max" active_defrag_cycle_max: u32 = 25, int(1, 99), MODIFIABLE;
        /// Maximum number of elements of one value that active defragmentation processes at once.
        "active-defrag-max-scan-fields" active_defrag_max_scan_fields: usize = 1000, int(1, LONG_MAX),
            MODIFIABLE;
    }
    Types(Scope::Cluster) {
        /// Maximum number of fields in a hash that uses the compact listpack encoding.
        "hash-max-listpack-entries" hash_max_listpack_entries: usize = 512, int(0, LONG_MAX), MODIFIABLE,
            aliases: &["hash-max-ziplist-entries"], apply: ApplyHook::Encodings;
        /// Maximum size of a field or value in a hash that uses the compact listpack encoding.
        "hash-max-listpack-value" hash_max_listpack_value: usize = 64, Memory { min: 0, max: SIGNED_MAX },
            MODIFIABLE, aliases: &["hash-max-ziplist-value"], apply: ApplyHook::Encodings;
        /// Maximum size of each listpack node in a list.
        /// A positive value is a number of elements. A negative value selects a size: -1 is 4 kB, -2 is 8 kB,
        /// -3 is 16 kB, -4 is 32 kB and -5 is 64 kB.
        "list-max-listpack-size" list_max_listpack_size: i32 = -2, int(i32::MIN as i128, INT_MAX), MODIFIABLE,
            aliases: &["list-max-ziplist-size"], apply: ApplyHook::Encodings;
        /// Number of uncompressed nodes at each end of a list. 0 disables list compression.
        "list-compress-depth" list_compress_depth: u32 = 0, int(0, INT_MAX), MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Maximum number of members in a set of integers that uses the compact intset encoding.
        "set-max-intset-entries" set_max_intset_entries: usize = 512, int(0, LONG_MAX), MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Maximum number of members in a set that uses the compact listpack encoding.
        "set-max-listpack-entries" set_max_listpack_entries: usize = 128, int(0, LONG_MAX), MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Maximum member size in bytes in a set that uses the compact listpack encoding.
        "set-max-listpack-value" set_max_listpack_value: usize = 64, int(0, LONG_MAX), MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Maximum number of members in a sorted set that uses the compact listpack encoding.
        "zset-max-listpack-entries" zset_max_listpack_entries: usize = 128, int(0, LONG_MAX), MODIFIABLE,
            aliases: &["zset-max-ziplist-entries"], apply: ApplyHook::Encodings;
        /// Maximum member size in a sorted set that uses the compact listpack encoding.
        "zset-max-listpack-value" zset_max_listpack_value: usize = 64, Memory { min: 0, max: SIGNED_MAX },
            MODIFIABLE, aliases: &["zset-max-ziplist-value"], apply: ApplyHook::Encodings;
        /// Maximum size of a HyperLogLog that uses the sparse encoding.
        "hll-sparse-max-bytes" hll_sparse_max_bytes: usize = 3000, Memory { min: 0, max: SIGNED_MAX },
            MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Error rate of a Bloom filter that is created without one. Rates above 0.25 count as 0.25.
        "bf-error-rate" bf_error_rate: f64 = 0.01, Fraction, MODIFIABLE;
        /// Capacity of a Bloom filter that is created without one.
        "bf-initial-size" bf_initial_size: u64 = 100, int(1, 1 << 30), MODIFIABLE;
        /// Default factor by which a full Bloom filter grows. 0 disables growth.
        "bf-expansion-factor" bf_expansion_factor: u16 = 2, int(0, 32_768), MODIFIABLE;
        /// Default number of items in each bucket of a cuckoo filter.
        "cf-bucket-size" cf_bucket_size: u8 = 2, int(1, 255), MODIFIABLE;
        /// Capacity of a cuckoo filter that is created without one. Must be at least twice the bucket size.
        "cf-initial-size" cf_initial_size: u64 = 1024, int(4, 1 << 30), MODIFIABLE;
        /// Default number of items that a cuckoo filter moves to make room, before it grows instead.
        "cf-max-iterations" cf_max_iterations: u16 = 20, int(1, 65_535), MODIFIABLE;
        /// Default factor by which a full cuckoo filter grows. 0 disables growth.
        "cf-expansion-factor" cf_expansion_factor: u16 = 1, int(0, 32_768), MODIFIABLE;
        /// Number of sub-filters at which a cuckoo filter rejects further items.
        "cf-max-expansions" cf_max_expansions: usize = 32, int(1, 65_536), MODIFIABLE;
        /// Maximum size of a stream node. 0 means no limit.
        "stream-node-max-bytes" stream_node_max_bytes: usize = 4096, Memory { min: 0, max: SIGNED_MAX },
            MODIFIABLE, apply: ApplyHook::Encodings;
        /// Maximum number of entries in a stream node. 0 means no limit.
        "stream-node-max-entries" stream_node_max_entries: usize = 100, int(0, LONG_MAX), MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Number of indexes in each slice of an array.
        /// Existing large arrays keep their slice size until they are loaded again.
        "array-slice-size" array_slice_size: u32 = 4096, SliceSize(int(256, 65_536)), MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Number of elements above which a slice of an array can become dense.
        /// A slice also stays sparse while its elements fill less than a quarter of the range that they span.
        "array-sparse-kmax" array_sparse_kmax: usize = 10, int(0, 256), MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Number of elements at which a shrinking dense slice of an array becomes sparse.
        /// A value above `array-sparse-kmax` has the effect of that option's value.
        "array-sparse-kmin" array_sparse_kmin: usize = 5, int(0, 256), MODIFIABLE,
            apply: ApplyHook::Encodings;
        /// Default time in seconds for which a stream remembers idempotency IDs (XADD IDMP).
        "stream-idmp-duration" stream_idmp_duration: u64 = 100, int(1, 86_400), MODIFIABLE;
        /// Default number of idempotency IDs that a stream remembers per producer (XADD IDMP).
        "stream-idmp-maxsize" stream_idmp_maxsize: u64 = 100, int(1, 10_000), MODIFIABLE;
        /// Default retention period of a time series in milliseconds. 0 keeps all samples.
        "ts-retention-policy" ts_retention_policy: u64 = 0, int(0, LONG_MAX), MODIFIABLE;
        /// Default handling of a sample whose timestamp a time series already has.
        "ts-duplicate-policy" ts_duplicate_policy: DuplicatePolicy = DuplicatePolicy::Block, OneOf,
            MODIFIABLE;
        /// Default encoding of a time series.
        "ts-encoding" ts_encoding: Encoding = Encoding::Compressed, OneOf, MODIFIABLE;
        /// Default size of the chunks of a time series in RDB files.
        /// The size is rounded up to a multiple of 8, and has no effect on memory usage.
        "ts-chunk-size-bytes" ts_chunk_size_bytes: u32 = 4096, int(48, 1_048_576), MODIFIABLE;
        /// Default time in milliseconds within which a time series ignores a similar sample (IGNORE).
        "ts-ignore-max-time-diff" ts_ignore_max_time_diff: u64 = 0, int(0, LONG_MAX), MODIFIABLE;
        /// Default difference up to which two values of a time series count as similar (IGNORE).
        "ts-ignore-max-val-diff" ts_ignore_max_val_diff: String = "0".to_owned(),
            checked("a number that is not negative", value_distance), MODIFIABLE;
        /// Compaction rules of each time series that TS.ADD, TS.INCRBY or TS.DECRBY creates.
        /// A rule is `aggregator:bucket:retention[:alignment]`, and `;` separates rules. The units are `m`
        /// (milliseconds), `s`, `M` (minutes), `h` and `d`. With `avg:1M:30d`, the series `cpu` gets the
        /// destination `cpu_AVG_60000`. In a sharded cluster, the key needs a hash tag.
        "ts-compaction-policy" ts_compaction_policy: String = String::new(),
            checked("rules such as avg:1M:30d", compaction_policy), MODIFIABLE;
    }
    Search(Scope::Cluster) {
        /// Whether this server adds keys to its search indexes.
        /// Start with `no` to load the data without building the indexes, for example to drop one. The
        /// definitions are still saved and replicated. A query fails if its index is not up to date.
        "search-indexing" search_indexing: bool = true, YesNo, MODIFIABLE, scope: Scope::Node;
        /// Dialect of queries that have no DIALECT argument.
        /// A query with a KNN clause uses at least dialect 2.
        "search-default-dialect" search_default_dialect: u8 = 1, int(1, 4), MODIFIABLE;
        /// Scoring function of queries that have no SCORER argument.
        /// If empty, the scorer is `BM25STD` when the announced Redis version is 8 or later, and `TFIDF`
        /// otherwise.
        "search-default-scorer" search_default_scorer: String = String::new(),
            checked("a scorer such as BM25STD", scorer), MODIFIABLE;
        /// Time limit in milliseconds for queries that have no TIMEOUT argument. 0 means no limit.
        /// Redis defaults to 500. In AiKv, a long query does not block other clients, so it may finish.
        "search-timeout" search_timeout: u64 = 0, int(0, LONG_MAX), MODIFIABLE;
        /// Whether a query that exceeds its time limit returns partial results or an error.
        "search-on-timeout" search_on_timeout: OnTimeout = OnTimeout::Return, OneOf, MODIFIABLE;
        /// Minimum number of characters in a prefix, suffix or infix query.
        "search-min-prefix" search_min_prefix: usize = 2, int(1, LONG_MAX), MODIFIABLE;
        /// Minimum number of characters in a word that is stemmed.
        "search-min-stem-len" search_min_stem_len: usize = 4, int(2, UINT_MAX), MODIFIABLE;
        /// Minimum number of characters in a word that is matched phonetically.
        "search-min-phonetic-term-len" search_min_phonetic_term_len: usize = 3, int(1, LONG_MAX), MODIFIABLE;
        /// Distance in words between the elements of a JSON array in a TEXT field.
        /// The distance keeps a phrase from matching across two elements.
        "search-multi-text-slop" search_multi_text_slop: u32 = 100, int(0, UINT_MAX),
            IMMUTABLE | ALLOW_SAME_VALUE;
        /// Divisor that the `BM25STD.TANH` scorer applies to a score before normalizing it.
        "search-bm25std-tanh-factor" search_bm25std_tanh_factor: u32 = 4, int(1, 10_000), MODIFIABLE;
        /// Maximum number of terms that a prefix, wildcard or fuzzy query may match.
        /// A query that matches more terms fails. Redis silently uses only the first 200.
        "search-max-prefix-expansions" search_max_prefix_expansions: usize = 100_000, int(1, LONG_MAX),
            MODIFIABLE;
        /// Maximum number of results of FT.SEARCH, including those that LIMIT skips.
        "search-max-search-results" search_max_search_results: usize = 1_000_000, int(0, 1 << 31), MODIFIABLE;
        /// Maximum number of rows that FT.AGGREGATE may return without a cursor.
        "search-max-aggregate-results" search_max_aggregate_results: usize = 1 << 31, int(0, 1 << 31),
            MODIFIABLE;
        /// Maximum number of groups in one GROUPBY step.
        "search-max-aggregate-groups" search_max_aggregate_groups: usize = 1_000_000, int(1, LONG_MAX),
            MODIFIABLE;
        /// Maximum nesting depth of a query.
        "search-max-query-depth" search_max_query_depth: usize = 256, int(1, 256), MODIFIABLE;
        /// Maximum number of dimensions of a new VECTOR field.
        "search-max-dimensions" search_max_dimensions: usize = 32_768, int(1, 32_768), MODIFIABLE;
        /// Maximum number of open cursors per index.
        "search-index-cursor-limit" search_index_cursor_limit: usize = 128, int(0, LONG_MAX), MODIFIABLE;
        /// Time in milliseconds after which an unused cursor is closed. MAXIDLE can only shorten this time.
        "search-cursor-max-idle" search_cursor_max_idle: u64 = 300_000, int(1, LONG_MAX), MODIFIABLE;
        /// Number of rows per read of a cursor that has no COUNT argument.
        "search-cursor-read-size" search_cursor_read_size: usize = 1000, int(1, INT_MAX), MODIFIABLE;
    }
    Pubsub(Scope::Cluster) {
        /// Keyspace notifications to publish, as flag characters. Empty disables them.
        /// Channel types: `K` per key, `E` per event. Event classes: `g` generic, `$` string, `l` list, `s`
        /// set, `h` hash, `z` sorted set, `x` expired, `e` evicted, `t` stream, `d` module, `A` all of these;
        /// `m` key miss, `n` new key. Channel types that also name the affected hash fields: `S` per key, `T`
        /// per event, `I` per field, `V` per event and key.
        "notify-keyspace-events" notify_keyspace_events: NotifyFlags = NotifyFlags::NONE, EventClasses,
            MODIFIABLE,
            apply: ApplyHook::Notify;
    }
    Lua(Scope::Cluster) {
        /// Time in milliseconds after which a running script is considered busy. 0 means no limit.
        /// Other clients then get BUSY errors and can run SCRIPT KILL or FUNCTION KILL.
        "busy-reply-threshold" busy_reply_threshold: u64 = 5000, int(0, LONG_MAX), MODIFIABLE,
            aliases: &["lua-time-limit"];
        /// Memory limit for Lua. A script that exceeds it fails. 0 means no limit.
        /// The limit applies separately to EVAL scripts and to functions. `request-memory-limit` applies too.
        "lua-memory-limit" lua_memory_limit: u64 = 0, Memory { min: 0, max: SIGNED_MAX }, MODIFIABLE,
            apply: ApplyHook::Scripts;
    }
}

fn default_save_points() -> Vec<SavePoint> {
    [(3600, 1), (300, 100), (60, 10000)].map(|(seconds, changes)| SavePoint { seconds, changes }).to_vec()
}
