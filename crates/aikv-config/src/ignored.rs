//! The options of Redis and Valkey that have no effect in AiKv. They are accepted so that existing
//! configuration files and tools work, and each has a note that explains why it is ignored.
//!
//! The entries have the same format as the option table in the `options` module. That module invokes the
//! macro below, which appends these entries to the table.

use super::setting::{Occurrence, Setting, ValueError, utf8};

pub(super) const NO_IO_TUNING: Option<&str> =
    Some("I/O threads do all reads and writes of their clients, and need no tuning");
pub(super) const UNSUPPORTED_TRANSPORT: Option<&str> = Some("AiKv supports only TCP, TLS and Unix sockets");
pub(super) const SINGLE_CONNECTION: Option<&str> = Some("replication uses a single connection");
pub(super) const NO_DH: Option<&str> =
    Some("key exchange uses elliptic curves, which need no parameter file");
pub(super) const NO_SESSIONS: Option<&str> = Some("sessions are stored by clients in encrypted tickets");
pub(super) const NO_MODULES: Option<&str> = Some("modules are not supported");
pub(super) const AUTOMATIC_PREFETCH: Option<&str> =
    Some("AiKv prefetches the keys of pipelined commands automatically");
pub(super) const FIXED_MIGRATION_LIMITS: Option<&str> = Some("the limits of slot migrations are fixed");
pub(super) const NO_SEARCH_THREADS: Option<&str> =
    Some("queries and indexing run on the main thread in short time slices");
pub(super) const NO_SEARCH_GC: Option<&str> =
    Some("indexes are updated in place and need no garbage collector");
pub(super) const NO_SEARCH_TUNING: Option<&str> = Some("AiKv's indexes use other data structures");
pub(super) const NO_TEMPLATES: Option<&str> = Some("AiKv shares the field names of small hashes by itself");
pub(super) const NO_FORK_POLICY: Option<&str> = Some("snapshot-method selects how snapshots are taken");
pub(super) const NO_REPL_COMPRESSION: Option<&str> = Some("the replication stream is not compressed");
pub(super) const OWN_HOT_KEYS: Option<&str> = Some("use HOTKEYS START or INFO hotkeys");
pub(super) const ONE_CERTIFICATE: Option<&str> = Some("every client gets the certificate in tls-cert-file");
pub(super) const NO_DISK_INDEX: Option<&str> = Some("indexes are always in memory");
pub(super) const OWN_AOF_THREAD: Option<&str> = Some("AiKv decides by itself which thread writes the AOF");
pub(super) const NO_TS_NETWORK: Option<&str> = Some("queries reach all shards without setup");
pub(super) const ONLY_DEFAULT: Option<&str> =
    Some("AiKv cannot do this, and refuses any value but the default");

/// Accepts only the empty value, for an option that would be dangerous to ignore.
pub(super) fn refuse(text: &str, reason: &'static str) -> Result<(), &'static str> {
    if text.is_empty() { Ok(()) } else { Err(reason) }
}

/// Accepts only `no`, for a feature that would change the replies of commands.
pub(super) fn only_no(text: &str) -> Result<(), &'static str> {
    if text.eq_ignore_ascii_case("no") {
        Ok(())
    } else {
        Err("AiKv lacks this feature, and accepts only 'no'")
    }
}

/// Any words, for an ignored option that takes several arguments.
pub(super) struct Words;

impl Setting<Vec<String>> for Words {
    fn parse(&self, args: &[&[u8]], _old: &Vec<String>, _: Occurrence) -> Result<Vec<String>, ValueError> {
        // A quote or a space would not survive CONFIG REWRITE.
        if !args.iter().all(|arg| arg.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-')) {
            return Err(ValueError::new("a word must consist of letters, digits and hyphens"));
        }
        args.iter().map(|arg| utf8(arg).map(str::to_owned)).collect()
    }

    fn show(&self, value: &Vec<String>) -> String {
        value.join(" ")
    }

    fn describe(&self) -> String {
        "words".to_owned()
    }
}

pub(super) const NO_GROUPS: &str =
    "AiKv always offers X25519 and P-256 for key exchange. Remove this option if you accept these";
pub(super) const NO_PRELOAD: &str =
    "AiKv would start with other data than this file. Run aikv restore FILE once, and remove this option";

/// Generates `Config` and `OPTIONS` from the given table followed by the ignored options.
#[rustfmt::skip]
macro_rules! options_with_ignored { ($($table:tt)*) => { super::spec::options! {
    $($table)*
    Server(Scope::Node) {
        /// Accept Multipath TCP connections from clients.
        "mptcp" mptcp: bool = false, YesNo, MODIFIABLE, note: UNSUPPORTED_TRANSPORT;
        /// Addresses to listen on for RDMA connections.
        "rdma-bind" rdma_bind: String = String::new(), TEXT, MODIFIABLE, note: UNSUPPORTED_TRANSPORT;
        /// Port to listen on for RDMA connections.
        "rdma-port" rdma_port: u16 = 0, int(0, 65_535), MODIFIABLE, note: UNSUPPORTED_TRANSPORT;
        /// Receive buffer size of each RDMA connection, in bytes.
        "rdma-rx-size" rdma_rx_size: u32 = 1 << 20, int(64 << 10, 16 << 20), MODIFIABLE,
            note: UNSUPPORTED_TRANSPORT;
        /// Completion vector (interrupt) used for RDMA connections.
        "rdma-completion-vector" rdma_completion_vector: i32 = -1, int(-1, 1024), MODIFIABLE,
            note: UNSUPPORTED_TRANSPORT;
        /// Firewall mark (SO_MARK) for listening sockets. 0 sets no mark.
        "socket-mark-id" socket_mark_id: u32 = 0, int(0, UINT_MAX), IMMUTABLE,
            note: Some("AiKv does not set socket marks");
        /// Raise `hz` automatically when many clients are connected.
        "dynamic-hz" dynamic_hz: bool = true, YesNo, MODIFIABLE,
            note: Some("each periodic task has its own interval");
        /// Use I/O threads for reads as well as writes.
        "io-threads-do-reads" io_threads_do_reads: bool = false, YesNo, IMMUTABLE, note: NO_IO_TUNING;
        /// Number of pending events per active I/O thread.
        "events-per-io-thread" events_per_io_thread: u32 = 2, int(0, INT_MAX), MODIFIABLE,
            note: NO_IO_TUNING;
        /// Maximum number of commands whose keys are prefetched in one batch.
        "prefetch-batch-max-size" prefetch_batch_max_size: u32 = 16, int(0, 128), MODIFIABLE,
            note: AUTOMATIC_PREFETCH;
        /// Identify the server to clients as Redis.
        "extended-redis-compatibility" extended_redis_compatibility: bool = false, YesNo, MODIFIABLE,
            note: Some("AiKv always identifies itself as Redis");
        /// CPUs to pin the background threads to.
        "bio-cpulist" bio_cpulist: String = String::new(), CpuList, IMMUTABLE, aliases: &["bio_cpulist"],
            note: Some("background threads use the CPU affinity of the main thread");
        /// Names of startup checks whose failure should not stop the server.
        "ignore-warnings" ignore_warnings: String = String::new(), TEXT, MODIFIABLE,
            note: Some("AiKv has no such checks");
        /// Number of pipelined commands that are decoded and prefetched at once.
        "lookahead" lookahead: u32 = 16, int(1, INT_MAX), MODIFIABLE, note: AUTOMATIC_PREFETCH;
        /// Keep the I/O threads active even when there is no load.
        "io-threads-always-active" io_threads_always_active: bool = false, YesNo, MODIFIABLE | HIDDEN,
            note: NO_IO_TUNING;
        /// Minimum number of I/O threads needed to send replies without copying them.
        "min-io-threads-avoid-copy-reply" min_io_threads_avoid_copy_reply: u32 = 7, int(0, INT_MAX),
            MODIFIABLE | HIDDEN, note: NO_IO_TUNING;
        /// Minimum size in bytes of a string that is sent without being copied.
        "min-string-size-avoid-copy-reply" min_string_size_avoid_copy_reply: u32 = 16384, int(0, INT_MAX),
            MODIFIABLE | HIDDEN, note: Some("the size is fixed");
        /// Minimum size in bytes of a string that I/O threads send without copying it.
        "min-string-size-avoid-copy-reply-threaded" min_string_size_avoid_copy_reply_threaded: u32 = 65536,
            int(0, INT_MAX), MODIFIABLE | HIDDEN, note: NO_IO_TUNING;
        /// Interval in microseconds at which connections with priority are polled during heavy load.
        "priority-preemptive-poll-interval-us" priority_preemptive_poll_interval_us: u32 = 2000,
            int(0, INT_MAX), MODIFIABLE, note: Some("heartbeats between nodes have their own thread");
        /// Kinds of connections that I/O threads serve.
        "io-threads-client-types" io_threads_client_types: Vec<String> = vec!["all".to_owned()], Words,
            IMMUTABLE | MULTI_ARG, note: NO_IO_TUNING;
        /// Keep the settings of the command line and of included files out of CONFIG REWRITE.
        "config-rewrite-source-aware" config_rewrite_source_aware: bool = false, YesNo, IMMUTABLE | HIDDEN,
            note: Some("CONFIG REWRITE has one set of rules");
    }
    Clients(Scope::Cluster) {
        /// RESP version of new connections.
        "client-default-resp" client_default_resp: u8 = 2, int(2, 3), IMMUTABLE | HIDDEN,
            note: Some("connections always start with RESP2");
    }
    Persistence(Scope::Node) {
        /// Whether to reject RDB files with a newer format version.
        "rdb-version-check" rdb_version_check: String = "strict".to_owned(),
            checked("strict or relaxed", strict_or_relaxed), MODIFIABLE,
            note: Some("AiKv rejects RDB content that it does not support, regardless of the version");
        /// Reserve the memory that snapshots without a fork need.
        "forkless-infrastructure-enabled" forkless_infrastructure_enabled: bool = false, YesNo, MODIFIABLE,
            note: NO_FORK_POLICY;
        /// Whether snapshots use a fork.
        "forkless-policy" forkless_policy: String = "require-fork".to_owned(), TEXT, MODIFIABLE,
            note: NO_FORK_POLICY;
        /// Add checksums to the AOF (Valkey option).
        "aof-integrity-check" aof_integrity_check: bool = false, YesNo, MODIFIABLE,
            note: Some("aof-checksum selects whether the AOF has checksums");
        /// Record the replication offset in the AOF.
        "aof-replication-offset" aof_replication_offset: bool = false, YesNo, MODIFIABLE,
            note: Some("AiKv has its own annotations in the AOF");
        /// Write the AOF on a background thread.
        "bio-aof-offload-enabled" bio_aof_offload_enabled: bool = false, YesNo, MODIFIABLE,
            note: OWN_AOF_THREAD;
        /// Soft and hard time limits in milliseconds for a write to the AOF on a background thread.
        "aof-offload-write-timeout" aof_offload_write_timeout: Vec<String> =
            vec!["2000".to_owned(), "15000".to_owned()], Words, MODIFIABLE | MULTI_ARG, note: OWN_AOF_THREAD;
        /// RDB file or AOF to load at startup, in place of the files in the data directory.
        "preload-file" preload_file: String = String::new(),
            checked("empty", |text| refuse(text, NO_PRELOAD)), MODIFIABLE, note: ONLY_DEFAULT;
    }
    Logging(Scope::Node) {
        /// Run a memory test after a crash.
        "crash-memcheck-enabled" crash_memcheck_enabled: bool = true, YesNo, MODIFIABLE,
            note: Some("AiKv has no memory test");
        /// Print the logo at startup even if standard output is not a terminal.
        "always-show-logo" always_show_logo: bool = false, YesNo, IMMUTABLE, note: Some("AiKv has no logo");
        /// Text that is added to crash reports.
        "debug-context" debug_context: String = String::new(), TEXT, MODIFIABLE | HIDDEN,
            note: Some("crash reports have no such field");
    }
    Security(Scope::Cluster) {
        /// Which clients may run MODULE.
        "enable-module-command" enable_module_command: YesNoLocal = YesNoLocal::No, OneOf, IMMUTABLE,
            note: NO_MODULES;
    }
    Memory(Scope::Cluster) {
        /// Effort spent on deleting expired keys in the background, from 1 to 10.
        "active-expire-effort" active_expire_effort: u32 = 1, int(1, 10), MODIFIABLE,
            note: Some("AiKv always deletes keys when they expire");
        /// Seed for the hash function of the keyspace.
        "hash-seed" hash_seed: String = String::new(), TEXT, MODIFIABLE,
            note: Some("each hash table has its own random seed");
        /// Rehash the keyspace incrementally in the background.
        "activerehashing" activerehashing: bool = true, YesNo, MODIFIABLE,
            note: Some("AiKv's hash tables grow one segment at a time and need no full rehash");
        /// Duration of one active defragmentation cycle, in microseconds.
        "active-defrag-cycle-us" active_defrag_cycle_us: u32 = 500, int(0, 100_000), MODIFIABLE,
            note: Some("AiKv chooses the cycle duration automatically");
        /// Report histograms of the memory usage of keys in INFO.
        "key-memory-histograms" key_memory_histograms: bool = false, YesNo, MODIFIABLE,
            note: Some("AiKv does not track memory usage per key");
        /// Delete the expired keys that SCAN and RANDOMKEY find in a transaction or script.
        "lazyexpire-nested-arbitrary-keys" lazyexpire_nested_arbitrary_keys: bool = true, YesNo,
            MODIFIABLE | HIDDEN, note: Some("AiKv always deletes keys when they expire");
        /// Number of hot keys to detect (Valkey option).
        "hotkeys-top-k" hotkeys_top_k: u32 = 0, int(0, INT_MAX), MODIFIABLE, note: OWN_HOT_KEYS;
        /// Percentage of the accesses that are sampled to detect hot keys.
        "hotkeys-sampling-percentage" hotkeys_sampling_percentage: u32 = 1, int(1, 100), MODIFIABLE,
            note: OWN_HOT_KEYS;
        /// Length in seconds of the period for which hot keys are reported.
        "hotkeys-window-seconds" hotkeys_window_seconds: u32 = 1, int(1, INT_MAX), MODIFIABLE,
            note: OWN_HOT_KEYS;
    }
    Types(Scope::Cluster) {
        /// Minimum number of fields of a hash that is converted to a template. 0 converts none.
        "hash-min-template-entries" hash_min_template_entries: u64 = 0, int(0, LONG_MAX), MODIFIABLE,
            note: NO_TEMPLATES;
        /// Maximum number of fields of a hash that is converted to a template. 0 means no limit.
        "hash-max-template-entries" hash_max_template_entries: u64 = 0, int(0, LONG_MAX), MODIFIABLE,
            note: NO_TEMPLATES;
        /// Like `hash-min-template-entries`, while an RDB file is loaded.
        "hash-rdb-load-min-template-entries" hash_rdb_load_min_template_entries: u64 = 0, int(0, LONG_MAX),
            MODIFIABLE, note: NO_TEMPLATES;
        /// Like `hash-max-template-entries`, while an RDB file is loaded.
        "hash-rdb-load-max-template-entries" hash_rdb_load_max_template_entries: u64 = 0, int(0, LONG_MAX),
            MODIFIABLE, note: NO_TEMPLATES;
        /// Minimum number of keys that must share a template after an RDB file is loaded.
        "hash-rdb-load-template-disassembly-threshold" hash_rdb_load_template_disassembly_threshold: u64 = 0,
            int(0, LONG_MAX), MODIFIABLE, note: NO_TEMPLATES;
        /// Store new bitmaps as a compressed type of their own, and not as strings.
        "bitmap-default-roaring" bitmap_default_roaring: String = "no".to_owned(), checked("no", only_no),
            MODIFIABLE, note: ONLY_DEFAULT;
        /// Let JSON writes create the missing objects of their path.
        "json-auto-create-deep-paths" json_auto_create_deep_paths: String = "no".to_owned(),
            checked("no", only_no), MODIFIABLE, note: ONLY_DEFAULT;
        /// Load JSON documents with the nesting limit of older releases.
        "json-legacy-rdb-depth-limit" json_legacy_rdb_depth_limit: String = "no".to_owned(),
            checked("no", only_no), MODIFIABLE, note: ONLY_DEFAULT;
        /// Collect histograms of streams for INFO.
        "stream-stats" stream_stats: String = "no".to_owned(), checked("no", only_no), MODIFIABLE,
            note: ONLY_DEFAULT;
        /// Number of threads for time series queries that span shards.
        "ts-num-threads" ts_num_threads: u32 = 3, int(1, 16), MODIFIABLE,
            note: Some("time series queries run on the main thread, in time slices");
        /// Run vector set commands on the main thread.
        "vset-force-single-threaded-execution" vset_force_single_threaded_execution: bool = false, YesNo,
            MODIFIABLE, note: Some("vector set commands always run on the main thread");
    }
    Types(Scope::Node) {
        /// Protocol for time series queries that span shards.
        "ts-libmr-protocol" ts_libmr_protocol: String = "INTERNAL".to_owned(), TEXT, IMMUTABLE,
            note: NO_TS_NETWORK;
        /// Tell the time series module about changes of the cluster.
        "ts-topology-events" ts_topology_events: bool = true, YesNo, MODIFIABLE, note: NO_TS_NETWORK;
    }
    Replication(Scope::Node) {
        /// Send the RDB to replicas over a separate connection during a full resync.
        "dual-channel-replication-enabled" dual_channel_replication_enabled: bool = false, YesNo, MODIFIABLE,
            note: SINGLE_CONNECTION;
        /// Connect to the primary with Multipath TCP.
        "repl-mptcp" repl_mptcp: bool = false, YesNo, MODIFIABLE, note: UNSUPPORTED_TRANSPORT;
        /// Send the RDB to replicas over a separate connection (Redis option).
        "repl-rdb-channel" repl_rdb_channel: bool = true, YesNo, MODIFIABLE | HIDDEN, note: SINGLE_CONNECTION;
        /// Compression of the replication stream.
        "repl-compression" repl_compression: String = "no".to_owned(), TEXT, MODIFIABLE,
            note: NO_REPL_COMPRESSION;
        /// Maximum time in milliseconds for which compression delays the replication stream.
        "repl-compression-max-latency" repl_compression_max_latency: u32 = 100, int(0, INT_MAX), MODIFIABLE,
            note: NO_REPL_COMPRESSION;
        /// Slow down writes while a replica falls behind.
        "repl-throttling-enabled" repl_throttling_enabled: bool = false, YesNo, MODIFIABLE,
            note: Some("a replica that exceeds its output buffer limit resyncs");
    }
    Cluster(Scope::Node) {
        /// Rank of this replica in an automatic failover.
        "cluster-replica-priority" cluster_replica_priority: u32 = 0, int(0, UINT_MAX), MODIFIABLE,
            note: Some("a cluster uses replica-priority, in which 0 is the last choice");
        /// File in which a node stores its cluster configuration.
        "cluster-config-file" cluster_config_file: String = "nodes.conf".to_owned(), TEXT, IMMUTABLE,
            note: Some("the topology is stored in the `cluster` directory inside the data directory");
        /// Human-readable name of this node in log messages.
        "cluster-announce-human-nodename" cluster_announce_human_nodename: String = String::new(),
            checked("a name", node_name), MODIFIABLE, note: Some("log messages identify nodes by ID");
        /// A replica cannot be promoted if its data is older than this many node timeouts. 0 means no limit.
        "cluster-replica-validity-factor" cluster_replica_validity_factor: u32 = 10, int(0, INT_MAX),
            MODIFIABLE,
            aliases: &["cluster-slave-validity-factor"],
            note: Some("only a replica that has every committed write can be elected");
        /// Time in seconds for which a node removed by CLUSTER FORGET cannot rejoin.
        "cluster-blacklist-ttl" cluster_blacklist_ttl: u64 = 60, int(0, LONG_MAX), MODIFIABLE,
            note: Some("nodes join only through CLUSTER MEET");
        /// Percentage of commands that are checked for compatibility with cluster mode.
        "cluster-compatibility-sample-ratio" cluster_compatibility_sample_ratio: u32 = 0, int(0, 100),
            MODIFIABLE, note: Some("AiKv does not perform this check");
        /// Number of databases in cluster mode.
        "cluster-databases" cluster_databases: u32 = 1, int(1, INT_MAX), MODIFIABLE,
            note: Some("a sharded cluster supports only one database");
        /// How a node reacts when it cannot save its cluster configuration.
        "cluster-config-save-behavior" cluster_config_save_behavior: String = "sync".to_owned(),
            checked("sync or best-effort", sync_or_best_effort), MODIFIABLE,
            note: Some("topology changes are always written to disk before they take effect");
        /// Number of finished slot migrations to keep in the migration history.
        "cluster-slot-migration-log-max-len" cluster_slot_migration_log_max_len: u64 = 1000,
            int(0, LONG_MAX), MODIFIABLE, note: Some("the 16 most recent migrations are kept");
        /// Maximum number of unsent bytes at which a slot migration may switch ownership.
        "slot-migration-max-failover-repl-bytes" slot_migration_max_failover_repl_bytes:
            String = "0".to_owned(),
            checked("bytes, or -1", size_or_unlimited), MODIFIABLE,
            note: Some("AiKv waits until almost no data is pending");
        /// Maximum size of the send buffer of a link to another node. 0 means no limit.
        "cluster-link-sendbuf-limit" cluster_link_sendbuf_limit: u64 = 0, Memory { min: 0, max: u64::MAX },
            MODIFIABLE, note: Some("the limit is fixed at about 64 MiB");
        /// Maximum lag in bytes at which a slot migration pauses writes to switch ownership.
        "cluster-slot-migration-handoff-max-lag-bytes" cluster_slot_migration_handoff_max_lag_bytes:
            u64 = 1 << 20,
            Memory { min: 0, max: SIGNED_MAX }, MODIFIABLE, note: FIXED_MIGRATION_LIMITS;
        /// Maximum time in milliseconds for which a slot migration pauses writes.
        "cluster-slot-migration-write-pause-timeout" cluster_slot_migration_write_pause_timeout: u64 = 10_000,
            int(0, LONG_MAX), MODIFIABLE, note: FIXED_MIGRATION_LIMITS;
        /// Maximum time in milliseconds for the target of a slot migration to apply its buffer.
        "cluster-slot-migration-sync-buffer-drain-timeout" cluster_slot_migration_sync_buffer_drain_timeout:
            u64 = 60_000,
            int(0, LONG_MAX), MODIFIABLE | HIDDEN, note: FIXED_MIGRATION_LIMITS;
        /// Number of finished slot migrations to keep (Redis option).
        "cluster-slot-migration-max-archived-tasks" cluster_slot_migration_max_archived_tasks: u32 = 32,
            int(1, INT_MAX), MODIFIABLE | HIDDEN, note: FIXED_MIGRATION_LIMITS;
        /// Percentage of the nodes that each gossip message describes.
        "cluster-message-gossip-perc" cluster_message_gossip_perc: u32 = 10, int(1, 100), MODIFIABLE | HIDDEN,
            note: Some("nodes use Raft instead of gossip");
    }
    Search(Scope::Cluster) {
        /// Number of threads that run queries.
        "search-workers" search_workers: u32 = 0, int(0, UINT_MAX), MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Number of threads that run during loading and resharding.
        "search-min-operation-workers" search_min_operation_workers: u32 = 4, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_THREADS;
        /// Number of threads that give queries priority over indexing.
        "search-workers-priority-bias-threshold" search_workers_priority_bias_threshold: u32 = 1,
            int(0, UINT_MAX), MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Number of threads that coordinate queries in a cluster.
        "search-threads" search_threads: u32 = 20, int(0, UINT_MAX), MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Number of threads for the connections between shards.
        "search-io-threads" search_io_threads: u32 = 1, int(0, UINT_MAX), MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Number of connections per remote shard.
        "search-conn-per-shard" search_conn_per_shard: u32 = 0, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_THREADS;
        /// Number of pending shard replies below which a cursor requests more rows.
        "search-cursor-reply-threshold" search_cursor_reply_threshold: u32 = 1, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_THREADS;
        /// Time in milliseconds to wait for connections to all shards.
        "search-topology-validation-timeout" search_topology_validation_timeout: u32 = 30000,
            int(0, UINT_MAX), MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Number of keys that the initial scan indexes between pauses.
        "search-bg-index-sleep-gap" search_bg_index_sleep_gap: u32 = 100, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_THREADS;
        /// Number of indexing operations between pauses during loading.
        "search-indexer-yield-every-ops" search_indexer_yield_every_ops: u32 = 1000, int(0, UINT_MAX),
            MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Disable the garbage collection of indexes.
        "search-no-gc" search_no_gc: bool = false, YesNo, MODIFIABLE, note: NO_SEARCH_GC;
        /// Number of index blocks in one garbage collection step.
        "search-gc-scan-size" search_gc_scan_size: u32 = 100, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_GC;
        /// Start a garbage collection after this many documents have been deleted.
        "search-fork-gc-clean-threshold" search_fork_gc_clean_threshold: u32 = 100, int(0, UINT_MAX),
            MODIFIABLE, note: NO_SEARCH_GC;
        /// Interval between garbage collections, in seconds.
        "search-fork-gc-run-interval" search_fork_gc_run_interval: u32 = 30, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_GC;
        /// Delay before a failed garbage collection is retried, in seconds.
        "search-fork-gc-retry-interval" search_fork_gc_retry_interval: u32 = 5, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_GC;
        /// Delay before the garbage collection process exits, in seconds.
        "search-fork-gc-sleep-before-exit" search_fork_gc_sleep_before_exit: u32 = 0, int(0, UINT_MAX),
            MODIFIABLE, note: NO_SEARCH_GC;
        /// Maximum number of buckets in the document table.
        "search-max-doctablesize" search_max_doctablesize: u32 = 1_000_000, int(0, UINT_MAX),
            IMMUTABLE | ALLOW_SAME_VALUE,
            note: NO_SEARCH_TUNING;
        /// Disable memory pools.
        "search-no-mem-pools" search_no_mem_pools: bool = false, YesNo, MODIFIABLE, note: NO_SEARCH_TUNING;
        /// Store document IDs without compression.
        "search-raw-docid-encoding" search_raw_docid_encoding: bool = false, YesNo, MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Minimum number of alternatives for which a union query uses a heap.
        "search-union-iterator-heap" search_union_iterator_heap: u32 = 20, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Maximum growth of a vector index in one step, in bytes.
        "search-vss-max-resize" search_vss_max_resize: u32 = 0, int(0, UINT_MAX), MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Maximum number of vectors that wait for insertion into a graph.
        "search-tiered-hnsw-buffer-limit" search_tiered_hnsw_buffer_limit: u32 = 1024, int(0, UINT_MAX),
            MODIFIABLE, note: NO_SEARCH_TUNING;
        /// Skip reindexing when a write changes no indexed field.
        "search-partial-indexed-docs" search_partial_indexed_docs: bool = false, YesNo, MODIFIABLE,
            note: Some("AiKv always compares the indexed fields");
        /// Enable experimental features, such as the COLLECT reducer.
        "search-enable-unstable-features" search_enable_unstable_features: bool = false, YesNo, MODIFIABLE,
            note: Some("all search features are always enabled");
        /// How a query behaves when memory runs out.
        "search-on-oom" search_on_oom: OnOom = OnOom::Return, OneOf, MODIFIABLE,
            note: Some("a query that exceeds the request budget always fails");
        /// Length of a pause in the initial scan, in microseconds.
        "search-bg-index-sleep-duration-us" search_bg_index_sleep_duration_us: u32 = 1, int(1, 999_999),
            MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Time limit in milliseconds for connecting to a shard.
        "search-connect-timeout" search_connect_timeout: u32 = 10_000, int(0, INT_MAX), MODIFIABLE,
            note: NO_SEARCH_THREADS;
        /// Share of the memory that buffers writes to indexes on disk.
        "search-disk-buffer-percentage" search_disk_buffer_percentage: u32 = 20, int(0, 100), MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Hide expired keys and fields from queries.
        "search-monitor-expiration" search_monitor_expiration: bool = true, YesNo, MODIFIABLE,
            note: Some("queries never return expired keys or fields");
        /// Percentage of `maxmemory` at which the initial scan stops.
        "search-_bg-index-mem-pct-thr" search_bg_index_mem_pct_thr: u32 = 100, int(0, 100), MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Time in seconds that the initial scan waits for memory.
        "search-_bg-index-oom-pause-time" search_bg_index_oom_pause_time: u32 = 0, int(0, UINT_MAX),
            MODIFIABLE, note: NO_SEARCH_TUNING;
        /// Run the queries of transactions and scripts on the main thread.
        "search-_fallback-to-main-thread-when-block-client-unavailable"
            search_fallback_to_main_thread_when_block_client_unavailable: bool = true, YesNo, MODIFIABLE,
            note: NO_SEARCH_THREADS;
        /// Free a dropped index on another thread.
        "search-_free-resource-on-thread" search_free_resource_on_thread: bool = true, YesNo, MODIFIABLE,
            note: NO_SEARCH_THREADS;
        /// Report search statistics even if there is no index.
        "search-_info-on-zero-indexes" search_info_on_zero_indexes: bool = false, YesNo, MODIFIABLE,
            note: Some("INFO always has all search fields");
        /// Minimum delay before the keys of a migrated slot are deleted.
        "search-_min-trim-delay-ms" search_min_trim_delay_ms: u32 = 2000, int(1, UINT_MAX), MODIFIABLE,
            note: FIXED_MIGRATION_LIMITS;
        /// Maximum delay before the keys of a migrated slot are deleted.
        "search-_max-trim-delay-ms" search_max_trim_delay_ms: u32 = 5000, int(1, UINT_MAX), MODIFIABLE,
            note: FIXED_MIGRATION_LIMITS;
        /// Interval between checks for queries that read a migrated slot.
        "search-_trimming-state-check-delay-ms" search_trimming_state_check_delay_ms: u32 = 100,
            int(1, UINT_MAX), MODIFIABLE, note: FIXED_MIGRATION_LIMITS;
        /// Index numbers with single precision.
        "search-_numeric-compress" search_numeric_compress: bool = false, YesNo, MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Number of inner levels of a numeric index that store documents.
        "search-_numeric-ranges-parents" search_numeric_ranges_parents: u32 = 0, int(0, 2), MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Include times in FT.PROFILE.
        "search-_print-profile-clock" search_print_profile_clock: bool = true, YesNo, MODIFIABLE,
            note: Some("FT.PROFILE always reports times");
        /// Order the clauses of an intersection by their number of alternatives.
        "search-_prioritize-intersect-union-children"
            search_prioritize_intersect_union_children: bool = false, YesNo, MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Apply the restrictions of indexes on disk.
        "search-_simulate-in-flex" search_simulate_in_flex: bool = false, YesNo, MODIFIABLE,
            note: NO_SEARCH_TUNING;
        /// Upper limit in milliseconds for the timeout of a query that runs on the main thread.
        "search-_max-foreground-timeout-limit" search_max_foreground_timeout_limit: u64 = 60_000,
            int(0, LONG_MAX), MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Path of a library with scorers and query expanders.
        "search-ext-load" search_ext_load: String = String::new(), TEXT, IMMUTABLE | ALLOW_SAME_VALUE,
            note: NO_MODULES;
        /// Path of the configuration for Chinese word segmentation.
        "search-friso-ini" search_friso_ini: String = String::new(), TEXT, IMMUTABLE | ALLOW_SAME_VALUE,
            note: Some("Chinese text is indexed without a dictionary");
    }
    Search(Scope::Node) {
        /// Minimum number of threads that repair vector indexes.
        "search-min-maintenance-workers" search_min_maintenance_workers: u32 = 1, int(0, UINT_MAX),
            MODIFIABLE, note: NO_SEARCH_THREADS;
        /// Send the names of the columns only once in replies between shards.
        "search-internal-resp-schema" search_internal_resp_schema: bool = false, YesNo, MODIFIABLE,
            note: Some("shards use AiKv's own protocol");
        /// Reindex only the fields that a write has changed.
        "search-optimize-partial-update" search_optimize_partial_update: bool = true, YesNo, MODIFIABLE,
            note: Some("AiKv always compares the indexed fields");
        /// Share of the memory that indexes on disk may use.
        "search-disk-memory-limit-percentage" search_disk_memory_limit_percentage: u32 = 60,
            int(0, UINT_MAX), IMMUTABLE | HIDDEN, note: NO_DISK_INDEX;
        /// Minimum share of that memory for write buffers.
        "search-disk-write-buffer-min-percentage" search_disk_write_buffer_min_percentage: u32 = 20,
            int(0, UINT_MAX), IMMUTABLE | HIDDEN, note: NO_DISK_INDEX;
        /// Size in megabytes of the write buffer of an index on disk.
        "search-disk-write-buffer-per-index-mb" search_disk_write_buffer_per_index_mb: u32 = 3,
            int(0, UINT_MAX), IMMUTABLE | HIDDEN, note: NO_DISK_INDEX;
        /// Maximum number of open files of an index on disk.
        "search-disk-max-open-files" search_disk_max_open_files: i32 = 200,
            int(-1, INT_MAX), IMMUTABLE | HIDDEN, note: NO_DISK_INDEX;
        /// Number of concurrent reads of a query from the disk.
        "search-_disk-async-read-pool-size" search_disk_async_read_pool_size: u32 = 16,
            int(0, UINT_MAX), MODIFIABLE, note: NO_DISK_INDEX;
        /// Number of queued reads for each concurrent one.
        "search-_disk-async-read-queue-factor" search_disk_async_read_queue_factor: u32 = 1,
            int(0, UINT_MAX), MODIFIABLE, note: NO_DISK_INDEX;
        /// Drop the pages of an index from the page cache after a read.
        "search-disk-drop-read-cache" search_disk_drop_read_cache: bool = false,
            YesNo, IMMUTABLE, note: NO_DISK_INDEX;
        /// Read indexes on disk without the page cache.
        "search-disk-use-direct-reads" search_disk_use_direct_reads: bool = false,
            YesNo, IMMUTABLE, note: NO_DISK_INDEX;
    }
    Tls(Scope::Node) {
        /// Allowed groups for key exchange.
        "tls-groups" tls_groups: String = String::new(), checked("empty", |text| refuse(text, NO_GROUPS)),
            MODIFIABLE, note: ONLY_DEFAULT;
        /// Second server certificate, for clients that support its algorithm.
        "tls-alt-cert-file" tls_alt_cert_file: String = String::new(), TEXT, MODIFIABLE,
            note: ONE_CERTIFICATE;
        /// Private key file for `tls-alt-cert-file`.
        "tls-alt-key-file" tls_alt_key_file: String = String::new(), TEXT, MODIFIABLE, note: ONE_CERTIFICATE;
        /// Passphrase for `tls-alt-key-file`.
        "tls-alt-key-file-pass" tls_alt_key_file_pass: Secret = Secret::default(), TEXT,
            MODIFIABLE | SENSITIVE, note: ONE_CERTIFICATE;
        /// File with Diffie-Hellman parameters.
        "tls-dh-params-file" tls_dh_params_file: String = String::new(), TEXT, MODIFIABLE | VOLATILE,
            apply: ApplyHook::Tls, note: NO_DH;
        /// Maximum number of TLS sessions cached on the server.
        "tls-session-cache-size" tls_session_cache_size: u32 = 20480, int(0, INT_MAX), MODIFIABLE,
            note: NO_SESSIONS;
    }
    Lua(Scope::Cluster) {
        /// Memory limit for cached EVAL scripts. 0 means no limit.
        "maxmemory-scripts" maxmemory_scripts: MemoryOrPercent = MemoryOrPercent::Bytes(0), SizeOrPercent,
            MODIFIABLE, note: Some("the cache keeps a fixed number of EVAL scripts, within lua-memory-limit");
        /// Give scripts access to deprecated Lua functions.
        "lua-enable-deprecated-api" lua_enable_deprecated_api: bool = false, YesNo, MODIFIABLE | HIDDEN,
            aliases: &["lua-enable-insecure-api"],
            note: Some("scripts always have getfenv and setfenv, and never newproxy");
    }
} } }
pub(super) use options_with_ignored;
