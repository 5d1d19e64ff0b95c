//! The part of the option table for the links between servers: replication, the cluster and TLS.

/// Generates `Config` and `OPTIONS` from the given table, these entries and the ignored options.
#[rustfmt::skip]
macro_rules! options_with_links { ($($table:tt)*) => { options_with_ignored! {
    $($table)*
    Replication(Scope::Node) {
        /// Host and port of the primary to replicate from.
        /// With AiKv's own defaults and an AOF, REPLICAOF and FAILOVER override it.
        "replicaof" replicaof: Option<PrimaryAddress> = None, ReplicaOf, IMMUTABLE | MULTI_ARG,
            aliases: &["slaveof"];
        /// User name that a replica uses to authenticate with its primary.
        "masteruser" masteruser: Secret = Secret::default(), TEXT, MODIFIABLE | SENSITIVE,
            aliases: &["primaryuser"];
        /// Password that a replica uses to authenticate with its primary.
        "masterauth" masterauth: Password = Password::default(), AnyBytes, MODIFIABLE | SENSITIVE,
            aliases: &["primaryauth"];
        /// Suspend expiration and eviction while a migration tool imports data into this server.
        /// The tool identifies itself with CLIENT IMPORT-SOURCE and can then access expired keys.
        /// If `aikv import` is killed, the mode ends ten seconds after its last connection.
        "import-mode" import_mode: bool = false, YesNo, MODIFIABLE, apply: ApplyHook::ClientMemory,
            scope: Scope::Leader;
        /// Let a replica serve possibly stale data while it is disconnected from its primary.
        "replica-serve-stale-data" replica_serve_stale_data: bool = true, YesNo, MODIFIABLE,
            aliases: &["slave-serve-stale-data"];
        /// Reject writes on a replica. Cluster replicas are always read-only.
        "replica-read-only" replica_read_only: bool = true, YesNo, MODIFIABLE, aliases: &["slave-read-only"];
        /// Ignore `maxmemory` on a replica and leave eviction to the primary.
        /// Cluster replicas always do this.
        "replica-ignore-maxmemory" replica_ignore_maxmemory: bool = true, YesNo, MODIFIABLE,
            aliases: &["slave-ignore-maxmemory"];
        /// Free a replica's old data in the background during a full resync.
        /// AiKv always does this, regardless of this option.
        "replica-lazy-flush" replica_lazy_flush: bool = false, YesNo, MODIFIABLE,
            aliases: &["slave-lazy-flush"];
        /// Let Redis Sentinel announce this replica to clients. AiKv only reports the value in INFO.
        "replica-announced" replica_announced: bool = true, YesNo, MODIFIABLE;
        /// Let a replica keep applying writes when it cannot write its AOF or RDB file.
        /// If disabled, replication pauses until the disk error clears.
        "replica-ignore-disk-write-errors" replica_ignore_disk_write_errors: bool = false, YesNo, MODIFIABLE;
        /// IP address that a replica reports to its primary. Empty uses the connection's address.
        "replica-announce-ip" replica_announce_ip: String = String::new(), TEXT, MODIFIABLE,
            aliases: &["slave-announce-ip"];
        /// Port that a replica reports to its primary. 0 uses the listening port.
        "replica-announce-port" replica_announce_port: u16 = 0, int(0, 65535), MODIFIABLE,
            aliases: &["slave-announce-port"];
        /// Priority for promotion, by Sentinel or at a planned leader change of a cluster.
        /// Lower values are preferred. Sentinel never promotes a replica with 0, and a cluster chooses such a
        /// node only if no other fit node can lead.
        "replica-priority" replica_priority: u32 = 100, int(0, INT_MAX), MODIFIABLE,
            aliases: &["slave-priority"];
        /// Close a replication connection after this many seconds without data from the other side.
        "repl-timeout" repl_timeout: u32 = 60, int(1, INT_MAX), MODIFIABLE, scope: Scope::Cluster;
        /// Interval in seconds at which a primary pings its replicas.
        "repl-ping-replica-period" repl_ping_replica_period: u32 = 10, int(1, INT_MAX), MODIFIABLE,
            aliases: &["repl-ping-slave-period"], scope: Scope::Cluster;
        /// Size of the replication backlog, which keeps recent writes for partial resyncs.
        /// Unless it is set, a server that has had a standby cluster keeps 256 MB, or a sixteenth of its
        /// memory if that is less. That extension does not count toward `maxmemory`.
        "repl-backlog-size" repl_backlog_size: u64 = 1 << 20, Memory { min: 1, max: SIGNED_MAX }, MODIFIABLE,
            apply: ApplyHook::ReplBacklog, scope: Scope::Cluster;
        /// Free the replication backlog after this many seconds without replicas. 0 never frees it.
        "repl-backlog-ttl" repl_backlog_ttl: u64 = 3600, int(0, LONG_MAX), MODIFIABLE, scope: Scope::Cluster;
        /// Warn if fewer than this many replicas and standby clusters have kept up for `repl-timeout`.
        /// Raft followers do not count, and a standby ignores the option. Above 0, the backlog is kept.
        "expected-replicas" expected_replicas: u32 = 0, int(0, INT_MAX), MODIFIABLE, scope: Scope::Cluster;
        /// Disable TCP_NODELAY on replica connections, so that the kernel coalesces small packets.
        "repl-disable-tcp-nodelay" repl_disable_tcp_nodelay: bool = false, YesNo, MODIFIABLE;
        /// Stream the RDB to replicas during a full resync instead of writing it to disk first.
        "repl-diskless-sync" repl_diskless_sync: bool = true, YesNo, MODIFIABLE;
        /// Time in seconds to wait for more replicas before starting a diskless full resync.
        "repl-diskless-sync-delay" repl_diskless_sync_delay: u32 = 5, int(0, INT_MAX), MODIFIABLE,
            scope: Scope::Cluster;
        /// Start a diskless full resync as soon as this many replicas are waiting.
        /// 0 always waits for the whole `repl-diskless-sync-delay`.
        "repl-diskless-sync-max-replicas" repl_diskless_sync_max_replicas: u32 = 0, int(0, INT_MAX),
            MODIFIABLE;
        /// Whether a replica loads the RDB directly from the socket during a full resync.
        /// `disabled` writes it to disk first, `on-empty-db` loads directly only if the replica has no data,
        /// and `swapdb` loads directly and keeps the old data in memory until the load is complete.
        /// `flushdb` deletes the old data and loads directly, so a failed transfer leaves the replica empty.
        "repl-diskless-load" repl_diskless_load: DisklessLoadMode = DisklessLoadMode::Disabled, OneOf,
            MODIFIABLE | DENY_LOADING;
        /// Maximum amount of the primary's writes that a replica buffers while it loads the RDB of a full
        /// resync. 0 uses the hard limit of `client-output-buffer-limit replica`.
        "replica-full-sync-buffer-limit" replica_full_sync_buffer_limit: u64 = 0,
            Memory { min: 0, max: SIGNED_MAX }, MODIFIABLE;
        /// Reject writes if fewer than this many replicas are within `min-replicas-max-lag`.
        /// 0 disables the check.
        "min-replicas-to-write" min_replicas_to_write: u32 = 0, int(0, INT_MAX), MODIFIABLE,
            aliases: &["min-slaves-to-write"], apply: ApplyHook::GoodReplicas, scope: Scope::Cluster;
        /// Maximum lag in seconds for a replica to count toward `min-replicas-to-write`.
        "min-replicas-max-lag" min_replicas_max_lag: u32 = 10, int(0, INT_MAX), MODIFIABLE,
            aliases: &["min-slaves-max-lag"], apply: ApplyHook::GoodReplicas, scope: Scope::Cluster;
        /// How to react when a command from the primary or the AOF fails.
        "propagation-error-behavior" propagation_error_behavior: PropagationErrorBehavior =
            PropagationErrorBehavior::Ignore, OneOf, MODIFIABLE;
    }
    Cluster(Scope::Node) {
        /// Run as a cluster node.
        "cluster-enabled" cluster_enabled: bool = false, YesNo, IMMUTABLE;
        /// How the cluster divides its data.
        /// `sharded` distributes hash slots over shards. `ha` keeps all databases in one replicated
        /// shard, for clients without cluster support. Setting either value implies `cluster-enabled`.
        "cluster-mode" cluster_mode: ClusterMode = ClusterMode::Sharded, OneOf, IMMUTABLE | ALLOW_SAME_VALUE;
        /// TCP port on which a node with `cluster-mode ha` acts as a standalone server. 0 disables it.
        /// The leader serves this port, and a follower relays each connection to the leader.
        "service-port" service_port: u16 = 0, PORT, IMMUTABLE | ALLOW_SAME_VALUE;
        /// Like `service-port`, for TLS connections. Requires `tls-cluster`.
        "service-tls-port" service_tls_port: u16 = 0, PORT, IMMUTABLE | ALLOW_SAME_VALUE;
        /// TCP port on which a node with `cluster-mode ha` serves reads from its own data. 0 disables it.
        /// The port acts as a replica whose data is never stale. Requires `cluster-write-acks quorum`.
        "reader-port" reader_port: u16 = 0, PORT, IMMUTABLE | ALLOW_SAME_VALUE;
        /// Like `reader-port`, for TLS connections.
        "reader-tls-port" reader_tls_port: u16 = 0, PORT, IMMUTABLE | ALLOW_SAME_VALUE;
        /// TCP port on which a node names the leader's service port to Sentinel clients. 0 disables it.
        /// Requires a service port. The port has no password, and reveals only addresses.
        "sentinel-port" sentinel_port: u16 = 0, PORT, IMMUTABLE | ALLOW_SAME_VALUE;
        /// Like `sentinel-port`, for TLS connections.
        "sentinel-tls-port" sentinel_tls_port: u16 = 0, PORT, IMMUTABLE | ALLOW_SAME_VALUE;
        /// The name for which Sentinel clients ask. Must be equal on all nodes.
        "sentinel-master-name" sentinel_master_name: String = "mymaster".to_owned(),
            checked("a word", checks::master_name), IMMUTABLE | ALLOW_SAME_VALUE;
        /// In a sharded cluster, make ACL changes on this node apply to all nodes, and survive restarts.
        /// So does CONFIG SET for the options with the scope `cluster`, except `cluster-election-timeout`.
        /// Every node follows such changes, whatever its own value of this option.
        "cluster-wide-settings" cluster_wide_settings: bool = false, YesNo, MODIFIABLE;
        /// Stop following the cluster-wide ACL commands, and permit local changes of every user. This is for
        /// a lost password, or an emergency without a quorum. Turning it off applies the cluster's users
        /// again. CONFIG REWRITE never saves it.
        "cluster-ignore-replicated-acl" cluster_ignore_replicated_acl: bool = false, YesNo,
            MODIFIABLE | NEVER_REWRITTEN, apply: ApplyHook::ReplicatedAcl;
        /// Client addresses through which this node founds or finds its cluster. Implies `cluster-enabled`.
        /// A name may have many addresses. A seed without a port uses this node's port. With `tls-cluster`,
        /// seeds name TLS ports. Requires `cluster-secret-file`.
        "cluster-seeds" cluster_seeds: Vec<Seed> = Vec::new(), Seeds,
            IMMUTABLE | ALLOW_SAME_VALUE | MULTI_ARG;
        /// Exact number of empty nodes that found a new cluster through `cluster-seeds`.
        /// With 0, the node only joins an existing cluster. Has no effect once the cluster exists.
        "cluster-initial-nodes" cluster_initial_nodes: usize = 0, int(0, 1000), IMMUTABLE | ALLOW_SAME_VALUE;
        /// Number of shards over which a new cluster distributes its initial nodes and the hash slots.
        /// A node that joins a cluster with fewer shards starts a new one, for `aikv rebalance` to fill.
        /// With a value above `cluster-initial-nodes`, a node can only join.
        "cluster-shards" cluster_shards: usize = 1, int(1, 1000), IMMUTABLE | ALLOW_SAME_VALUE;
        /// File with the secret that a node needs in order to join the cluster.
        /// It replaces the passwords that CLUSTER MEET accepts otherwise. A relative path starts at the
        /// directory in which the server is started.
        "cluster-secret-file" cluster_secret_file: String = String::new(), TEXT, IMMUTABLE | ALLOW_SAME_VALUE;
        /// Time in milliseconds after which an unreachable node is considered to be failing.
        /// A node that has been cut off for this long serves no data, if its cluster has a password or users.
        "cluster-node-timeout" cluster_node_timeout: u64 = 15000, int(0, LONG_MAX), MODIFIABLE,
            apply: ApplyHook::Cluster, scope: Scope::Cluster;
        /// Time in milliseconds without a leader after which a node starts an election. The heartbeat
        /// interval, the read lease and the other timeouts between nodes grow in proportion. All nodes use
        /// the largest value that any node has. Choose at least three times the longest round trip.
        "cluster-election-timeout" cluster_election_timeout: u64 = 400, int(400, 30_000),
            MODIFIABLE | LOCAL_IF_SHARDED,
            apply: ApplyHook::Cluster, scope: Scope::Cluster;
        /// Time in milliseconds that one command or script may block a primary before a replica takes over.
        /// A replica that is blocked for this long does not become primary.
        /// A follower that no entries reach for this long counts as starved, and a leader whose entries reach
        /// no quorum steps down. 0 disables the timeout.
        "cluster-stuck-timeout" cluster_stuck_timeout: u64 = 15000, int(0, INT_MAX), MODIFIABLE,
            scope: Scope::Cluster;
        /// Raft entries, as `FIRST-LAST`, in which this node skips the commands that it cannot apply.
        /// Those writes are lost. This is the last resort if no node of a shard can apply its log.
        "cluster-skip-entries" cluster_skip_entries: String = String::new(),
            checked("a range such as 7-12", index_range), MODIFIABLE, apply: ApplyHook::Cluster;
        /// Disk space that a node keeps free for deletions, in addition to the room for its next snapshot.
        /// A shard without this space rejects new data. 0 uses an eighth of the disk, up to 256 MiB.
        "cluster-disk-reserve" cluster_disk_reserve: u64 = 0, Memory { min: 0, max: 1 << 60 }, MODIFIABLE;
        /// Port for node-to-node traffic.
        /// 0 uses the client port plus 43672, or plus 10000 if that would exceed 65535 or
        /// `cluster-announce-bus-port` is set.
        "cluster-port" cluster_port: u16 = 0, int(0, 65535), IMMUTABLE;
        /// Refuse to run as a cluster node without `tls-cluster`.
        "cluster-bus-port-protected-mode" cluster_bus_port_protected_mode: bool = false, YesNo, MODIFIABLE;
        /// IP address that this node announces to the cluster. Empty detects it automatically.
        "cluster-announce-ip" cluster_announce_ip: String = String::new(),
            checked("an address", address), MODIFIABLE, apply: ApplyHook::Cluster;
        /// Client port that this node announces to the cluster. 0 uses the listening port.
        "cluster-announce-port" cluster_announce_port: u16 = 0, int(0, 65535), MODIFIABLE,
            apply: ApplyHook::Cluster;
        /// TLS port that this node announces to the cluster. 0 uses the listening TLS port.
        "cluster-announce-tls-port" cluster_announce_tls_port: u16 = 0, int(0, 65535), MODIFIABLE,
            apply: ApplyHook::Cluster;
        /// Node-to-node port that this node announces to the cluster. 0 uses the listening port.
        "cluster-announce-bus-port" cluster_announce_bus_port: u16 = 0, int(0, 65535), MODIFIABLE,
            apply: ApplyHook::Cluster;
        /// Address of this node for clients that connect over IPv4. Empty uses the address between nodes.
        "cluster-announce-client-ipv4" cluster_announce_client_ipv4: String = String::new(),
            checked("an IPv4 address", ipv4), MODIFIABLE, apply: ApplyHook::Cluster;
        /// Address of this node for clients that connect over IPv6. Empty uses the address between nodes.
        "cluster-announce-client-ipv6" cluster_announce_client_ipv6: String = String::new(),
            checked("an IPv6 address", ipv6), MODIFIABLE, apply: ApplyHook::Cluster;
        /// Port of this node for clients only. 0 uses `cluster-announce-port`.
        "cluster-announce-client-port" cluster_announce_client_port: u16 = 0, int(0, 65535), MODIFIABLE,
            apply: ApplyHook::Cluster;
        /// TLS port of this node for clients only. 0 uses `cluster-announce-tls-port`.
        "cluster-announce-client-tls-port" cluster_announce_client_tls_port: u16 = 0, int(0, 65535),
            MODIFIABLE, apply: ApplyHook::Cluster;
        /// Hostname that this node announces to the cluster.
        "cluster-announce-hostname" cluster_announce_hostname: String = String::new(),
            checked("a hostname", host_name), MODIFIABLE, apply: ApplyHook::Cluster;
        /// How nodes are identified in MOVED and ASK redirections, and on the Sentinel port.
        "cluster-preferred-endpoint-type" cluster_preferred_endpoint_type: EndpointType = EndpointType::Ip,
            OneOf,
            MODIFIABLE;
        /// When a cluster primary acknowledges a write.
        /// `quorum` waits until a majority of the shard has the write. `local` replies immediately, as Redis
        /// does, so a failover can lose acknowledged writes.
        "cluster-write-acks" cluster_write_acks: WriteAcks = WriteAcks::Quorum, OneOf, MODIFIABLE,
            apply: ApplyHook::Cluster, scope: Scope::Cluster;
        /// Make each read on a cluster's replica see all writes that were acknowledged before it.
        /// The replica then needs a round trip to its primary. If that fails, a read of a key is redirected,
        /// and other reads get an error. With `cluster-write-acks local`, reads are not confirmed, and if you
        /// have set this option, those of a key are redirected. The reader port ignores this option.
        "cluster-consistent-reads" cluster_consistent_reads: bool = true, YesNo, MODIFIABLE,
            scope: Scope::Cluster;
        /// Reject all commands while any hash slot is not served.
        "cluster-require-full-coverage" cluster_require_full_coverage: bool = true, YesNo, MODIFIABLE;
        /// Serve reads while the cluster is down.
        /// A replica that is cut off from its primary then returns data of any age, or for
        /// `cluster-node-timeout` if the cluster shares a password or users.
        "cluster-allow-reads-when-down" cluster_allow_reads_when_down: bool = false, YesNo, MODIFIABLE;
        /// Serve sharded Pub/Sub while the cluster is down.
        "cluster-allow-pubsubshard-when-down" cluster_allow_pubsubshard_when_down: bool = true, YesNo,
            MODIFIABLE;
        /// Let replicas migrate automatically to primaries that have no replica.
        "cluster-allow-replica-migration" cluster_allow_replica_migration: bool = true, YesNo, MODIFIABLE;
        /// Minimum number of replicas that a primary keeps during replica migration.
        "cluster-migration-barrier" cluster_migration_barrier: u32 = 1, int(0, INT_MAX), MODIFIABLE;
        /// Prevent this replica from failing over automatically.
        /// Valkey's value `if-empty` means `no`, because only a replica with all data can be elected.
        "cluster-replica-no-failover" cluster_replica_no_failover: bool = false,
            YesNoOr(&["if-empty"], false), MODIFIABLE,
            aliases: &["cluster-slave-no-failover"], apply: ApplyHook::Cluster;
        /// Time in milliseconds after which CLUSTER FAILOVER, or FAILOVER on the service port, gives up.
        /// The time grows in proportion to `cluster-election-timeout`.
        "cluster-manual-failover-timeout" cluster_manual_failover_timeout: u32 = 5000, int(1, INT_MAX),
            MODIFIABLE;
        /// Name of the zone or rack that can fail together with this node.
        /// Votes are placed so that the cluster survives the loss of one zone.
        /// If empty, `availability-zone` is used.
        "cluster-zone" cluster_zone: String = String::new(), TEXT, MODIFIABLE, apply: ApplyHook::Cluster;
        /// Track CPU time and network bytes per hash slot for CLUSTER SLOT-STATS.
        /// `mem` is accepted, but AiKv does not track memory usage per slot.
        "cluster-slot-stats-enabled" cluster_slot_stats_enabled: SlotStats = SlotStats::NONE, SlotMetrics,
            MODIFIABLE | MULTI_ARG, apply: ApplyHook::Slowlog;
        /// Interval between pings to other nodes, in milliseconds. 0 uses the default. For tests.
        "cluster-ping-interval" cluster_ping_interval: u64 = 0, int(0, LONG_MAX), MODIFIABLE | HIDDEN;
    }
    Tls(Scope::Node) {
        /// TCP port for TLS connections. 0 disables it.
        "tls-port" tls_port: u16 = 0, int(0, 65535), MODIFIABLE, apply: ApplyHook::TlsPort;
        /// Server certificate file, in PEM format.
        "tls-cert-file" tls_cert_file: String = String::new(), FilePath, MODIFIABLE | VOLATILE,
            apply: ApplyHook::Tls;
        /// Private key file for the server certificate, in PEM format.
        "tls-key-file" tls_key_file: String = String::new(), FilePath, MODIFIABLE | VOLATILE,
            apply: ApplyHook::Tls;
        /// Passphrase for `tls-key-file`.
        "tls-key-file-pass" tls_key_file_pass: Secret = Secret::default(), TEXT, MODIFIABLE | SENSITIVE,
            apply: ApplyHook::Tls;
        /// Interval in seconds at which certificate and key files are reloaded if they have changed.
        /// With 0, they are reloaded only on SIGHUP and CONFIG SET.
        "tls-auto-reload-interval" tls_auto_reload_interval: u64 = 0, int(0, INT_MAX), MODIFIABLE;
        /// Client certificate file for outgoing connections, in PEM format.
        /// Empty uses `tls-cert-file`.
        "tls-client-cert-file" tls_client_cert_file: String = String::new(), FilePath, MODIFIABLE | VOLATILE,
            apply: ApplyHook::Tls;
        /// Private key file for `tls-client-cert-file`, in PEM format.
        "tls-client-key-file" tls_client_key_file: String = String::new(), FilePath, MODIFIABLE | VOLATILE,
            apply: ApplyHook::Tls;
        /// Passphrase for `tls-client-key-file`.
        "tls-client-key-file-pass" tls_client_key_file_pass: Secret = Secret::default(), TEXT,
            MODIFIABLE | SENSITIVE, apply: ApplyHook::Tls;
        /// File with trusted CA certificates, in PEM format.
        "tls-ca-cert-file" tls_ca_cert_file: String = String::new(), FilePath, MODIFIABLE | VOLATILE,
            apply: ApplyHook::Tls;
        /// Directory with trusted CA certificates.
        "tls-ca-cert-dir" tls_ca_cert_dir: String = String::new(), FilePath, MODIFIABLE | VOLATILE,
            apply: ApplyHook::Tls;
        /// Whether TLS clients must present a valid certificate.
        "tls-auth-clients" tls_auth_clients: TlsAuthClients = TlsAuthClients::Yes, OneOf, MODIFIABLE,
            apply: ApplyHook::Tls;
        /// Authenticate TLS clients by their certificate.
        /// With `CN`, a client is logged in as the ACL user named by the common name, if that user exists.
        /// With `URI`, the user is named by a URI among the subject alternative names.
        "tls-auth-clients-user" tls_auth_clients_user: TlsAuthClientsUser = TlsAuthClientsUser::Off, OneOf,
            MODIFIABLE;
        /// Use TLS for the connection from a replica to its primary.
        "tls-replication" tls_replication: bool = false, YesNo, MODIFIABLE, apply: ApplyHook::Tls;
        /// Use TLS between cluster nodes and for MIGRATE.
        "tls-cluster" tls_cluster: bool = false, YesNo, MODIFIABLE, apply: ApplyHook::Tls;
        /// DNS names, separated by spaces, of which the certificate of another server must have one.
        /// Applies to replication, MIGRATE and cluster nodes. `.example.com` stands for all its subdomains.
        /// If empty, AiKv's own defaults expect the host name that a replica or MIGRATE has dialed.
        "tls-expected-peer-name" tls_expected_peer_name: String = String::new(),
            checked("DNS names", peer_names), MODIFIABLE, apply: ApplyHook::Tls;
        /// Allowed TLS versions. Empty allows TLSv1.2 and TLSv1.3.
        "tls-protocols" tls_protocols: String = String::new(), TEXT, MODIFIABLE, apply: ApplyHook::Tls;
        /// Allowed ciphers for TLSv1.2.
        "tls-ciphers" tls_ciphers: String = String::new(), TEXT, MODIFIABLE, apply: ApplyHook::Tls;
        /// Allowed cipher suites for TLSv1.3.
        "tls-ciphersuites" tls_ciphersuites: String = String::new(), TEXT, MODIFIABLE, apply: ApplyHook::Tls;
        /// Prefer the server's cipher order to the client's.
        "tls-prefer-server-ciphers" tls_prefer_server_ciphers: bool = false, YesNo, MODIFIABLE,
            apply: ApplyHook::Tls;
        /// Allow clients to resume TLS sessions.
        "tls-session-caching" tls_session_caching: bool = true, YesNo, MODIFIABLE, apply: ApplyHook::Tls;
        /// Time in seconds for which a client can resume a TLS session.
        "tls-session-cache-timeout" tls_session_cache_timeout: u32 = 300, int(0, INT_MAX), MODIFIABLE,
            apply: ApplyHook::Tls;
    }
} } }
pub(super) use options_with_links;
