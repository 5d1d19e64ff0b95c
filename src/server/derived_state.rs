//! State that is derived from the configuration and the subsystems, and cached for the hot path: the active
//! admission checks, the change log's observers, client limits and the expire policy. Never write these
//! values directly. After changing any of their inputs, call `Server::refresh_derived_state`.

use super::Server;
use super::memory_guard::guard_role;
use crate::lifecycle::Accessor;
use crate::server::exec::call_stats::slow_threshold_ns;
use aikv_clients::client::AdmissionFlags;
use aikv_clients::client::backpressure::BackpressureLimits;
use aikv_clients::client::limits::{ClientLimits, client_memory_max};
use aikv_config::ClusterVersion;
use aikv_db::budget::request_limits;
use aikv_db::keyspace::change_log::{EventClass, Subscribers};
use aikv_sys::alloc::headroom::{GuardRole, Pressure};

impl Server {
    /// Recomputes all derived state.
    pub(super) fn refresh_derived_state(&mut self) {
        if let Some(cluster) = self.cluster.node() {
            cluster.fsync_policy.set(cluster.wanted_fsync_policy(&self.config));
        }
        self.active_checks = self.compute_active_checks();
        self.keyspace.cluster_version = self.cluster.version();
        let has_cache = self.cluster.version() >= ClusterVersion::V7;
        self.repl_stream.set_cache_databases(if has_cache { &self.config.cache_databases } else { &[] });
        self.keyspace.has_raft_log = self.cluster.is_enabled();
        self.memory.eviction.eviction_paused = self.is_eviction_paused();
        self.slow_threshold_ns = slow_threshold_ns(&self.config, &self.stats, &self.cluster);
        self.budget.set_limits(request_limits(&self.config));
        self.refresh_index_limits();
        self.refresh_expire_policy();
        let had_limit = self.clients.limits.memory_max > 0;
        self.clients.limits = self.compute_client_limits();
        if !had_limit {
            self.clients.mark_all_memory_dirty();
        }
        self.refresh_change_observers();
    }

    fn compute_active_checks(&self) -> AdmissionFlags {
        let checks = [
            (AdmissionFlags::LOADING, self.lifecycle.is_loading()),
            (AdmissionFlags::NO_CLUSTER, self.cluster.is_waiting_for_cluster()),
            (AdmissionFlags::USERS, self.may_lack_users()),
            (AdmissionFlags::CLUSTER, self.cluster.is_enabled()),
            (AdmissionFlags::UPGRADE, self.cluster.is_upgrading()),
            (AdmissionFlags::ASYNC_LOADING, self.lifecycle.is_async_loading()),
            (AdmissionFlags::MEMORY, self.config.maxmemory.bytes() > 0 && !self.ignores_maxmemory()),
            (
                AdmissionFlags::CONTAINER,
                self.memory.guard.pressure() >= Pressure::Short && guard_role(self) != GuardRole::Applier,
            ),
            (AdmissionFlags::DISK, self.persistence.should_reject_writes(&self.config)),
            (AdmissionFlags::DISK, self.cluster.is_out_of_space()),
            (AdmissionFlags::PAUSE, self.lifecycle.current_pause().is_some()),
            (AdmissionFlags::MONITORS, self.clients.has_monitors()),
            (AdmissionFlags::TRACKING, !self.tracking.is_empty()),
            (AdmissionFlags::BUSY, self.scripting.scripts.is_busy()),
            (AdmissionFlags::WRITES, self.lifecycle.is_replica() || self.config.requires_replicas()),
            (AdmissionFlags::WRITES, self.lifecycle.is_standby()),
            (AdmissionFlags::INCOMPLETE_COPY, self.cluster.standby_state().is_incomplete()),
            (AdmissionFlags::READERS, self.keyspace.has_readers()),
            (AdmissionFlags::UNDONE, self.unit_undo.has_refusals()),
            (AdmissionFlags::IMPORT, self.config.import_mode),
            (
                AdmissionFlags::STALE,
                !self.replication.is_primary_or_connected() && !self.config.replica_serve_stale_data,
            ),
        ];
        checks.into_iter().filter(|(_, on)| *on).map(|(flag, _)| flag).collect()
    }

    fn compute_client_limits(&self) -> ClientLimits {
        ClientLimits {
            output: self.config.client_output_buffer_limit,
            must_authenticate: self.acl.must_authenticate(),
            memory_max: client_memory_max(&self.config),
            backpressure: BackpressureLimits::from_config(&self.config),
            peak_reset_ms: self.config.debug.reply_peak_reset_ms,
            keep_reply_buffers: self.config.debug.keep_reply_buffers,
            idle_timeout_s: self.config.timeout,
            now: self.time.now.mono(),
        }
    }

    /// Marks the start or end of applying commands from the primary.
    pub(super) fn set_applying(&mut self, applying: bool) {
        self.lifecycle.set_applying(applying);
        self.refresh_expire_policy();
    }

    /// Recomputes only the expire policy. Unlike a full refresh, this is cheap enough to run on every call of
    /// `set_applying`.
    fn refresh_expire_policy(&mut self) {
        self.keyspace.expire_policy = self.lifecycle.expire_policy(&self.config, Accessor::Ordinary);
    }

    /// Returns true if this server does not evict keys, either because `import-mode` is on or because it is a
    /// standby, or a replica that leaves eviction to its primary. Cluster replicas always do.
    fn ignores_maxmemory(&self) -> bool {
        let ignores = self.config.replica_ignore_maxmemory || self.cluster.is_enabled();
        self.config.import_mode || self.lifecycle.is_standby() || (self.lifecycle.is_replica() && ignores)
    }

    /// Returns true if eviction is currently not allowed. Evictions are writes, so they also stop while
    /// clients are paused.
    fn is_eviction_paused(&self) -> bool {
        let is_loading = self.lifecycle.is_loading() || self.lifecycle.is_async_loading();
        is_loading || self.ignores_maxmemory() || self.lifecycle.current_pause().is_some()
    }

    /// Recomputes the mask of subsystems that observe the change log. `refresh_derived_state` calls this
    /// function. It is also called directly when clients block, watch or subscribe.
    pub(super) fn refresh_change_observers(&mut self) {
        self.keyspace.changes.subscriptions = self.compute_change_observers();
        if !self.repl_stream.is_holding_replies() {
            self.keyspace.reads().end();
        }
    }

    fn compute_change_observers(&self) -> Subscribers {
        let mut mask = Subscribers::empty();
        let mut observe =
            |on: bool, flags: Subscribers| mask |= if on { flags } else { Subscribers::empty() };
        // The test mode for cold values needs the same changes as WATCH.
        observe(!self.blocked.has_no_watchers() || self.config.debug_cold_values, Subscribers::WATCH);
        observe(!self.blocked.has_no_blocked_keys(), Subscribers::BLOCKED_CLIENTS);
        // A replica forwards the primary's stream unchanged and does not propagate local writes.
        let propagates = !self.lifecycle.is_loading() && !self.lifecycle.is_replica();
        observe(self.repl_stream.has_sinks() && propagates, Subscribers::PROPAGATION);
        observe(self.is_writable_replica(), Subscribers::WRITABLE_REPLICA);
        observe(self.repl_stream.is_holding_replies(), Subscribers::DURABILITY);
        observe(!self.tracking.is_empty(), Subscribers::TRACKING);
        observe(!self.search.is_empty(), Subscribers::SEARCH);
        // Keyspace events are not recorded while they have no subscriber.
        let published = EventClass::published(self.config.notify_keyspace_events);
        observe(!self.pubsub.has_no_event_subscribers(), Subscribers::of_events(published));
        let fields = self.config.notify_keyspace_events.has_field_channels();
        observe(!self.pubsub.has_no_event_subscribers() && fields, Subscribers::FIELDS);
        mask
    }

    /// Asserts that the cached state equals a fresh computation, to detect a missing refresh. Debug builds
    /// call this at the end of each event-loop iteration.
    pub(super) fn check_derived_state(&self) {
        // Skip the check after a fatal error. If a load fails fatally, the server keeps rejecting commands
        // until the process exits, so the cached state may differ from a fresh computation.
        if self.env.has_failed() {
            return;
        }
        if let Some(cluster) = self.cluster.node() {
            assert_eq!(cluster.fsync_policy.get(), cluster.wanted_fsync_policy(&self.config));
        }
        // Tolerate a leftover MONITORS flag. It stays set if a monitor turns into a replica and then
        // disconnects.
        let checks = self.compute_active_checks() | (self.active_checks & AdmissionFlags::MONITORS);
        // `SnapshotScan::advance` sets READERS for the loan of a slot migration, at most one iteration later.
        let readers = AdmissionFlags::READERS;
        assert_eq!(self.active_checks | readers, checks | readers, "stale admission checks");
        assert_eq!(self.memory.eviction.eviction_paused, self.is_eviction_paused(), "stale eviction pause");
        assert_eq!(
            self.slow_threshold_ns,
            slow_threshold_ns(&self.config, &self.stats, &self.cluster),
            "stale slow threshold"
        );
        assert_eq!(self.keyspace.cluster_version, self.cluster.version(), "stale cluster version");
        // In import mode, an admission check sets the policy for each command.
        if !self.config.import_mode {
            let policy = self.lifecycle.expire_policy(&self.config, Accessor::Ordinary);
            assert_eq!(self.keyspace.expire_policy, policy, "stale expire policy");
        }
        let limits = ClientLimits { now: self.clients.limits.now, ..self.compute_client_limits() };
        assert_eq!(self.clients.limits, limits, "stale client limits");
        // Two observers can stay enabled after they are no longer needed. The only effect is that extra
        // changes are recorded. After a switch to a weaker durability policy, the server holds replies until
        // an acknowledgment makes the last pending write durable. DURABILITY stays enabled after that
        // acknowledgment. WATCH stays enabled if the AOF contains a WATCH command.
        let observers = self.keyspace.changes.subscriptions;
        let lingering = observers & (Subscribers::DURABILITY | Subscribers::WATCH);
        assert_eq!(observers, self.compute_change_observers() | lingering, "stale change observers");
    }
}
