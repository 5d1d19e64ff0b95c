//! Collects the [`MetricsSnapshot`] for the HTTP thread, in one cheap step between commands.

use super::Server;
use super::commands::cluster;
use super::commands::diagnostics::info;
use super::exec::auth::can_run;
use super::persistence::durability::describe_durability;
use crate::server::exec::call_stats::slow_threshold_ns;
use aikv_clients::acl::Acl;
use aikv_config::ValueCompression;
use aikv_db::command::table::CommandTable;
use aikv_db::stats::histogram::Durations;
use aikv_db::stats::latency::LatencySeries;
use aikv_db::stats::slowlog::SlowLogEntry;
use aikv_metrics::dashboard::{ClientRow, ClusterSnapshot, DashboardSnapshot, busiest_hosts};
use aikv_metrics::health::WarningKind;
use aikv_metrics::{CommandMetrics, EXPORTED_OPTIONS, HttpAccess, MetricsSnapshot, RaftDurations};
use aikv_sys::clock::{MonoMs, UnixMs};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

/// Maximum number of slow log entries in a metrics snapshot.
const SLOWLOG_ENTRIES_MAX: usize = 32;

impl Server {
    /// Takes a snapshot of the current metrics. While `dashboard_open` is true, clients are also listed and
    /// commands are sampled for hot keys.
    pub(crate) fn metrics_snapshot(&mut self, dashboard_open: bool) -> MetricsSnapshot {
        let start_ns = self.time.clock.mono_ns();
        self.stats.hot_keys.set_sampling(dashboard_open, MonoMs::from_ms(start_ns / 1_000_000));
        self.slow_threshold_ns = slow_threshold_ns(&self.config, &self.stats, &self.cluster);
        let recent = std::mem::take(&mut self.stats.recent);
        let mut durations = Durations::default();
        let mut commands = Vec::new();
        for command in self.table.commands() {
            let stats = self.stats.commands.get(command.id);
            let Some(histogram) = &stats.durations else { continue };
            durations.counts.add(histogram);
            durations.sum_ns += stats.ns;
            let buckets_us = histogram.powers_of_two_us();
            let (calls, total_us) = (stats.calls, stats.ns / 1000);
            commands.push(CommandMetrics { name: command.spec.name, calls, total_us, buckets_us });
        }
        let spike = |(event, series): (&'static str, &LatencySeries)| {
            series.samples.back().map(|last| (event, *last))
        };
        // A certificate, and the permissions of a Unix socket, are credentials too.
        let has_plain_port =
            self.config.port != 0 || self.env.process.port != 0 || self.config.service_port != 0;
        let access = HttpAccess {
            password: self.config.metrics_password.clone(),
            protected: self.config.protected_mode || self.acl.must_authenticate(),
            show_keys: self.knows_users()
                && ((has_plain_port && is_dataset_public(&self.acl, &self.table))
                    || !self.config.metrics_password.is_empty()),
        };
        let redact = |entry: &SlowLogEntry| {
            let args = entry.args.iter().take(if access.show_keys { usize::MAX } else { 1 });
            let client_addr = if access.show_keys { entry.client_addr.clone() } else { String::new() };
            SlowLogEntry { args: args.cloned().collect(), client_addr, ..entry.clone() }
        };
        let mut info = info::all_sections(self, access.show_keys);
        info.begin_section("Cluster");
        cluster::add_info_fields(self, &mut info);
        MetricsSnapshot {
            info,
            health: self.health(),
            is_script_busy: self.scripting.scripts.is_busy(),
            started_at: self.env.process.started_unix,
            is_primary: self
                .cluster
                .node()
                .map_or(!self.lifecycle.is_replica(), |cluster| cluster.is_primary()),
            raft: self.cluster.node().map(|cluster| RaftDurations {
                commits: cluster.stats.commits.clone(),
                wal_fsyncs: cluster.stats.wal_fsyncs.clone(),
            }),
            dashboard: self.dashboard_snapshot(dashboard_open, &access),
            timestamp: UnixMs::from_ms(self.time.clock.wall_ms()),
            mono_ns: start_ns,
            commands,
            durations,
            fsync_durations: self.persistence.aof.stats.fsync_durations.clone(),
            held_clients: self.clients.held_count(),
            longest_iteration_us: recent.longest_iteration_us,
            expiry_lag_ms: recent.expiry_lag_ms,
            latency_spikes: self.stats.latency.iter().filter_map(spike).collect(),
            slowlog: self.stats.slowlog.iter().take(SLOWLOG_ENTRIES_MAX).map(redact).collect(),
            slowlog_len: self.stats.slowlog.len(),
            options: self.config.get_all(EXPORTED_OPTIONS),
            collection_ns: self.time.clock.mono_ns() - start_ns,
            access,
        }
    }

    fn dashboard_snapshot(&mut self, dashboard_open: bool, access: &HttpAccess) -> DashboardSnapshot {
        let now = self.time.now.mono();
        let clients = dashboard_open.then(|| {
            let listed = self.clients.sample_notable(now).into_iter();
            listed.map(|client| ClientRow::new(client, now, access)).collect()
        });
        let cluster = self.cluster.node().map(|cluster| ClusterSnapshot {
            my_id: cluster.my_id().clone(),
            topology: Arc::clone(cluster.topology()),
            health: cluster.raft_status.health(),
        });
        let memory = self.memory.big_keys.last_pass().map(|pass| pass.report(now, access));
        let shows_hosts =
            dashboard_open && access.show_keys && self.warnings.has(WarningKind::ClientsNearLimit);
        let hosts = if shows_hosts { busiest_hosts(&self.clients) } else { Vec::new() };
        DashboardSnapshot {
            clients,
            hosts,
            cluster,
            memory,
            durability: describe_durability(&self.config, self.fsync_target()),
            is_compressing: self.config.value_compression != ValueCompression::No,
            undo_target: self.can_undo_last_flush().then(|| self.local_target()),
        }
    }

    /// Returns the arguments with which a tool on this machine reaches this server.
    fn local_target(&self) -> String {
        let process = &self.env.process;
        // The plaintext addresses come first.
        let Some(mut address) = process.addresses.first().copied() else {
            return self.config.unixsocket.clone();
        };
        if address.ip().is_unspecified() {
            address.set_ip(match address {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            });
        }
        format!("{address}{}", if process.port == 0 { " --tls" } else { "" })
    }
}

/// Returns true if a client needs no password to read every key.
fn is_dataset_public(acl: &Acl, table: &CommandTable) -> bool {
    let user = acl.default_user();
    !acl.must_authenticate() && user.can_read_all_keys() && can_run(table, user, &[b"get", b"key"])
}
