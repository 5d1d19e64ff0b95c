//! Renders `/metrics` in the Prometheus text format. INFO fields use the metric names of redis_exporter.
//! Metrics that only AiKv has use the prefix `aikv_`.

use super::health::WarningKind;
use super::history::{MetricsHistory, REFUSAL_CODES};
use super::info::{Info, InfoField, InfoValue};
use super::info_metrics::INFO_METRICS;
use super::raft_metrics::add_raft_field;
use super::{CommandMetrics, MetricsSnapshot};
use aikv_db::stats::histogram::Durations;
use std::collections::{BTreeMap, HashSet};
use std::fmt::{Display, Write};

/// A Prometheus metric type, as written in the `# TYPE` line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MetricType {
    Counter,
    Gauge,
    Histogram,
    Summary,
}

impl MetricType {
    fn name(self) -> &'static str {
        match self {
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
            MetricType::Histogram => "histogram",
            MetricType::Summary => "summary",
        }
    }
}

/// Groups samples by metric family, because the text format requires the samples of a family to be adjacent.
#[derive(Default)]
pub(super) struct MetricsWriter {
    families: BTreeMap<String, (MetricType, &'static str, String)>,
    /// The names and labels of the samples so far, for skipping duplicates. Prometheus rejects a repeated
    /// series. Duplicates can occur because clients choose some labels, such as the address of a replica.
    series: HashSet<String>,
}

type Labels<'a> = &'a [(&'a str, &'a str)];

impl MetricsWriter {
    pub(super) fn add(
        &mut self,
        name: &str,
        kind: MetricType,
        help: &'static str,
        labels: Labels<'_>,
        value: impl Display,
    ) {
        self.sample(name, "", kind, help, labels, value);
    }

    /// Adds a value from INFO. Debug builds assert that it exists and is a number or a state.
    pub(super) fn add_value(
        &mut self,
        name: &str,
        kind: MetricType,
        help: &'static str,
        labels: Labels<'_>,
        value: Option<&InfoValue>,
    ) {
        match value.and_then(InfoValue::sample) {
            Some(sample) => self.add(name, kind, help, labels, sample),
            None => debug_assert!(false, "INFO has no number for the metric {name}"),
        }
    }

    /// Adds a gauge without labels.
    fn gauge(&mut self, name: &str, help: &'static str, value: impl Display) {
        self.add(name, MetricType::Gauge, help, &[], value);
    }

    fn sample(
        &mut self,
        name: &str,
        suffix: &str,
        kind: MetricType,
        help: &'static str,
        labels: Labels<'_>,
        value: impl Display,
    ) {
        if !self.families.contains_key(name) {
            self.families.insert(name.to_owned(), (kind, help, String::new()));
        }
        let (_, _, text) = self.families.get_mut(name).expect("the family was just inserted");
        let start = text.len();
        text.push_str(name);
        text.push_str(suffix);
        for (i, (label, value)) in labels.iter().enumerate() {
            text.push(if i == 0 { '{' } else { ',' });
            write!(text, "{label}=\"").expect("writing to a String cannot fail");
            for c in value.chars() {
                match c {
                    '\\' => text.push_str("\\\\"),
                    '"' => text.push_str("\\\""),
                    '\n' => text.push_str("\\n"),
                    c => text.push(c),
                }
            }
            text.push('"');
        }
        if !self.series.insert(text[start..].to_owned()) {
            return text.truncate(start);
        }
        let end = if labels.is_empty() { "" } else { "}" };
        writeln!(text, "{end} {value}").expect("writing to a String cannot fail");
    }

    /// Adds a histogram from sparse cumulative `(upper bound in µs, count)` pairs. All [`BUCKETS`] bounds are
    /// written, so that every scrape has the same buckets. `scale` converts the bounds to the metric's unit.
    fn histogram(
        &mut self,
        name: &str,
        help: &'static str,
        labels: Labels<'_>,
        scale: f64,
        buckets: &[(u64, u64)],
        sum: f64,
    ) {
        let total = buckets.last().map_or(0, |(_, count)| *count);
        let mut bucket = |limit: &str, count: u64| {
            let labels: Vec<(&str, &str)> = labels.iter().copied().chain([("le", limit)]).collect();
            self.sample(name, "_bucket", MetricType::Histogram, help, &labels, count);
        };
        for limit in (0..BUCKETS).map(|power| 1u64 << power) {
            let count =
                buckets.iter().take_while(|(us, _)| *us <= limit).last().map_or(0, |(_, count)| *count);
            bucket(&(limit as f64 * scale).to_string(), count);
        }
        bucket("+Inf", total);
        self.sample(name, "_sum", MetricType::Histogram, help, labels, sum);
        self.sample(name, "_count", MetricType::Histogram, help, labels, total);
    }

    fn finish(self) -> String {
        let size = self.families.values().map(|(_, _, text)| text.len() + 128).sum();
        let mut out = String::with_capacity(size);
        for (name, (kind, help, text)) in &self.families {
            let kind = kind.name();
            write!(out, "# HELP {name} {help}\n# TYPE {name} {kind}\n{text}")
                .expect("writing to a String cannot fail");
        }
        out
    }
}

/// Number of histogram buckets. Their bounds are the powers of two from 1 µs to about a minute.
const BUCKETS: u32 = 27;

/// Whether the page has the metrics that are labeled with the name of a search index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IndexNames {
    Shown,
    Hidden,
}

/// Renders the body of the `/metrics` response.
pub(crate) fn render(
    snapshot: &MetricsSnapshot,
    history: &MetricsHistory,
    names: IndexNames,
    now_ns: u64,
) -> String {
    let mut text = MetricsWriter::default();
    add_info(&mut text, &snapshot.info);
    add_resources(&mut text, &snapshot.info);
    add_waits(&mut text, &snapshot.info);
    if names == IndexNames::Shown {
        for index in snapshot.info.section("Indexes") {
            add_index(&mut text, &index.value);
        }
    }
    add_instance(&mut text, snapshot);
    add_slowlog_and_latency(&mut text, snapshot);
    add_options(&mut text, snapshot);
    add_latencies(&mut text, snapshot);
    add_aikv_metrics(&mut text, snapshot, history);
    add_health(&mut text, snapshot, now_ns);
    text.finish()
}

fn add_info(text: &mut MetricsWriter, info: &Info) {
    type AddField = fn(&mut MetricsWriter, &str, &InfoValue);
    const LABELED: [(&str, AddField); 9] = [
        ("Server", add_certificate_expiry),
        ("Threads", add_io_thread),
        ("Stats", add_database_evictions),
        ("Replication", add_replica),
        ("Commandstats", add_command_stats),
        ("Errorstats", add_error_stats),
        ("Cluster", add_raft_field),
        ("Raft", add_raft_field),
        ("Keyspace", add_database),
    ];
    for (section, add) in LABELED {
        for InfoField { name, value } in info.section(section) {
            add(text, name, value);
        }
    }
    // `increase` misses the first errors of a series that does not start at 0. The writer skips duplicates.
    for code in REFUSAL_CODES {
        add_error_count(text, code, Some(&InfoValue::from(0)));
    }
    // Some fields exist only in some modes, such as those of the AOF.
    for metric in INFO_METRICS {
        if let Some(value) = info.get(metric.field) {
            text.add_value(&format!("redis_{}", metric.name), metric.kind, metric.help, &[], Some(value));
        }
    }
    add_primary_link(text, info);
    add_standby(text, info);
    let mut gauge = |field, name, help| text.add_value(name, MetricType::Gauge, help, &[], info.get(field));
    gauge(
        "last_backup_time",
        "aikv_last_backup_timestamp_seconds",
        "Unix time of the last successful backup in seconds, or 0 if none has been recorded.",
    );
    gauge(
        "current_cow_size",
        "aikv_copied_on_write_bytes",
        "Memory copied on write since the running child process was forked, in bytes.",
    );
}

/// Adds the limits of the machine or container.
fn add_resources(text: &mut MetricsWriter, info: &Info) {
    for (field, name, help) in [
        (
            "process_memory_limit",
            "aikv_process_memory_limit_bytes",
            "Memory of the machine or container, in bytes.",
        ),
        ("data_dir_free_bytes", "aikv_data_dir_free_bytes", "Free space in the data directory, in bytes."),
        ("data_dir_total_bytes", "aikv_data_dir_total_bytes", "Size of the data directory's disk, in bytes."),
    ] {
        if let Some(value) = info.get(field) {
            text.add_value(name, MetricType::Gauge, help, &[], Some(value));
        }
    }
    if let Some(InfoValue::Parts(parts)) = info.get("mem_uncovered") {
        let help = "Resident memory that does not count toward maxmemory, in bytes.";
        for InfoField { name, value } in parts {
            text.add_value(
                "aikv_memory_uncovered_bytes",
                MetricType::Gauge,
                help,
                &[("part", name)],
                Some(value),
            );
        }
    }
}

/// Returns the value of a label, which is empty if INFO lacks it.
fn label(value: Option<&InfoValue>) -> String {
    value.map(InfoValue::to_string).unwrap_or_default()
}

/// Converts a duration that has `per_second` units in a second.
fn seconds(value: Option<&InfoValue>, per_second: f64) -> Option<InfoValue> {
    Some((value?.number()? / per_second).into())
}

fn add_io_thread(text: &mut MetricsWriter, name: &str, value: &InfoValue) {
    let Some(thread) = name.strip_prefix("io_thread_") else { return };
    let mut add =
        |part, name, kind, help| text.add_value(name, kind, help, &[("thread", thread)], value.part(part));
    add("clients", "aikv_io_thread_clients", MetricType::Gauge, "Number of clients that a thread serves.");
    add("reads", "aikv_io_thread_reads_total", MetricType::Counter, "Number of socket reads by a thread.");
    add("writes", "aikv_io_thread_writes_total", MetricType::Counter, "Number of socket writes by a thread.");
}

fn add_primary_link(text: &mut MetricsWriter, info: &Info) {
    let Some(host) = info.get("master_host").map(InfoValue::to_string) else { return };
    let port = label(info.get("master_port"));
    let labels = [("master_host", &*host), ("master_port", &*port)];
    let mut add = |field, name, help| text.add_value(name, MetricType::Gauge, help, &labels, info.get(field));
    add("master_link_status", "redis_master_link_up", "1 if the link to the primary is up, otherwise 0.");
    add(
        "master_last_io_seconds_ago",
        "redis_master_last_io_seconds_ago",
        "Time since the primary last sent data in seconds, or -1 if the link is down.",
    );
    add(
        "master_sync_in_progress",
        "redis_master_sync_in_progress",
        "1 if a full resync from the primary is in progress, otherwise 0.",
    );
    add(
        "slave_repl_offset",
        "redis_slave_repl_offset",
        "Replication offset that this replica has applied, in bytes.",
    );
}

fn add_standby(text: &mut MetricsWriter, info: &Info) {
    let Some(state) = info.get("standby_state").map(InfoValue::to_string) else { return };
    let help = "1 for the current state of a standby cluster's link to its source.";
    text.add_value("aikv_standby_state", MetricType::Gauge, help, &[("state", &state)], Some(&1.into()));
    let age_ms = info.get("standby_copy_age_ms").and_then(InfoValue::number);
    let age = age_ms.map(|ms| InfoValue::from(if ms < 0.0 { -1.0 } else { ms / 1000.0 }));
    let help = "Age of a standby cluster's copy in seconds, or -1 if it has no complete copy.";
    text.add_value("aikv_standby_copy_age_seconds", MetricType::Gauge, help, &[], age.as_ref());
}

fn add_replica(text: &mut MetricsWriter, _name: &str, value: &InfoValue) {
    if value.parts().is_empty() {
        return;
    }
    let [ip, port, state] = ["ip", "port", "state"].map(|part| label(value.part(part)));
    let labels = [("slave_ip", &*ip), ("slave_port", &*port), ("slave_state", &*state)];
    let mut add = |part, name, help| text.add_value(name, MetricType::Gauge, help, &labels, value.part(part));
    add(
        "offset",
        "redis_connected_slave_offset_bytes",
        "Replication offset that the replica has acknowledged, in bytes.",
    );
    add(
        "lag",
        "redis_connected_slave_lag_seconds",
        "Time since the replica's last acknowledgment, in seconds.",
    );
    add(
        "lagbytes",
        "aikv_replica_lag_bytes",
        "Replication data that the replica has not acknowledged, in bytes.",
    );
    add(
        "lagms",
        "aikv_replica_lag_milliseconds",
        "Age of the oldest unacknowledged write (in a cluster: idle time), in milliseconds.",
    );
}

fn add_command_stats(text: &mut MetricsWriter, name: &str, value: &InfoValue) {
    let Some(command) = name.strip_prefix("cmdstat_") else { return };
    let duration = seconds(value.part("usec"), 1e6);
    let mut add =
        |name, help, value| text.add_value(name, MetricType::Counter, help, &[("cmd", command)], value);
    add("redis_commands_total", "Number of executed calls per command.", value.part("calls"));
    add(
        "redis_commands_duration_seconds_total",
        "Total execution time per command, in seconds.",
        duration.as_ref(),
    );
    add(
        "redis_commands_rejected_calls_total",
        "Number of calls per command that were rejected before execution.",
        value.part("rejected_calls"),
    );
    add(
        "redis_commands_failed_calls_total",
        "Number of calls per command that were executed and returned an error.",
        value.part("failed_calls"),
    );
}

fn add_error_stats(text: &mut MetricsWriter, name: &str, value: &InfoValue) {
    let Some(code) = name.strip_prefix("errorstat_") else { return };
    add_error_count(text, code, value.part("count"));
}

fn add_error_count(text: &mut MetricsWriter, code: &str, count: Option<&InfoValue>) {
    let help = "Number of error replies per error code.";
    text.add_value("redis_errors_total", MetricType::Counter, help, &[("err", code)], count);
}

/// Adds the delays that are not part of a command's execution time.
fn add_waits(text: &mut MetricsWriter, info: &Info) {
    let causes = |field| info.get(field).into_iter().flat_map(InfoValue::parts);
    for InfoField { name, value } in causes("total_waits_by_cause") {
        let help = "Number of requests and replies that have waited, per cause.";
        text.add_value("aikv_waits_total", MetricType::Counter, help, &[("cause", name)], Some(value));
    }
    for InfoField { name, value } in causes("total_wait_usec_by_cause") {
        let help = "Time that requests and replies have waited, per cause, in seconds.";
        let time = seconds(Some(value), 1e6);
        text.add_value(
            "aikv_wait_seconds_total",
            MetricType::Counter,
            help,
            &[("cause", name)],
            time.as_ref(),
        );
    }
    let help = "Number of replies that are held until a write is durable.";
    text.add_value("aikv_held_replies", MetricType::Gauge, help, &[], info.get("held_replies"));
    let help = "Mean time that the held replies of the last 10 seconds waited for the disk or the quorum.";
    let wait = seconds(info.get("durability_wait_usec"), 1e6);
    text.add_value("aikv_durability_wait_seconds", MetricType::Gauge, help, &[], wait.as_ref());
    let help = "1 if the wait for the disk or the quorum is most of the latency, otherwise 0.";
    let dominates = info.get("durability_wait_dominates");
    text.add_value("aikv_durability_wait_dominates", MetricType::Gauge, help, &[], dominates);
    let help = "Age of the running fsync of the AOF or the Raft log in seconds, or 0 if none is running.";
    let age = seconds(info.get("current_fsync_usec"), 1e6);
    text.add_value("aikv_current_fsync_seconds", MetricType::Gauge, help, &[], age.as_ref());
}

fn add_database_evictions(text: &mut MetricsWriter, name: &str, value: &InfoValue) {
    if let Some(db) = name.strip_prefix("evicted_keys_") {
        let help = "Number of keys evicted from a database because of maxmemory.";
        text.add_value("aikv_db_evicted_keys_total", MetricType::Counter, help, &[("db", db)], Some(value));
    }
}

fn add_database(text: &mut MetricsWriter, db: &str, value: &InfoValue) {
    let ttl = seconds(value.part("avg_ttl"), 1000.0);
    let mut add = |name, help, value| text.add_value(name, MetricType::Gauge, help, &[("db", db)], value);
    add("redis_db_keys", "Number of keys per database.", value.part("keys"));
    add("redis_db_keys_expiring", "Number of keys with a TTL per database.", value.part("expires"));
    add(
        "redis_db_avg_ttl_seconds",
        "Mean remaining TTL of the keys that have one, in seconds.",
        ttl.as_ref(),
    );
}

fn add_index(text: &mut MetricsWriter, value: &InfoValue) {
    let (db, quoted) = (format!("db{}", label(value.part("db"))), label(value.part("name")));
    let name = quoted.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or_default();
    let labels = [("db", db.as_str()), ("index", name)];
    let mut gauge =
        |part, name, help| text.add_value(name, MetricType::Gauge, help, &labels, value.part(part));
    gauge("docs", "aikv_index_documents", "Number of documents in a search index.");
    gauge("bytes", "aikv_index_memory_bytes", "Memory used by a search index, in bytes.");
    gauge("indexed", "aikv_index_scanned_ratio", "Progress of an index's initial scan, from 0 to 1.");
    let mut counter =
        |part, name, help| text.add_value(name, MetricType::Counter, help, &labels, value.part(part));
    counter("uses", "aikv_index_uses_total", "Number of commands that used a search index.");
    counter("failures", "aikv_index_failures_total", "Number of times that a key could not be indexed.");
}

/// Adds the instance-wide metrics that redis_exporter derives from INFO.
fn add_instance(text: &mut MetricsWriter, snapshot: &MetricsSnapshot) {
    let get = |name| label(snapshot.info.get(name));
    const INSTANCE_LABELS: [&str; 10] = [
        "role",
        "redis_version",
        "redis_build_id",
        "redis_mode",
        "os",
        "maxmemory_policy",
        "tcp_port",
        "run_id",
        "process_id",
        "master_replid",
    ];
    let values = INSTANCE_LABELS.map(get);
    let labels = Vec::from_iter(INSTANCE_LABELS.into_iter().zip(values.iter().map(String::as_str)));
    text.add(
        "redis_instance_info",
        MetricType::Gauge,
        "Always 1. The labels identify the server, its version and its role.",
        &labels,
        1,
    );
    if get("role") == "slave" {
        let [host, port, read_only] = ["master_host", "master_port", "slave_read_only"].map(get);
        let labels = [("master_host", &*host), ("master_port", &*port), ("read_only", &*read_only)];
        text.add(
            "redis_slave_info",
            MetricType::Gauge,
            "Always 1. The labels identify the primary of this replica.",
            &labels,
            1,
        );
    }
    let start = InfoValue::from(snapshot.started_at.as_secs());
    let fork = seconds(snapshot.info.get("latest_fork_usec"), 1e6);
    let mut gauge = |name, help, value| text.add_value(name, MetricType::Gauge, help, &[], value);
    gauge("redis_start_time_seconds", "Unix time at which the server started, in seconds.", Some(&start));
    gauge("redis_latest_fork_seconds", "Duration of the last fork call, in seconds.", fork.as_ref());
    text.gauge(
        "redis_exporter_last_scrape_duration_seconds",
        "Time spent collecting the latest metrics, in seconds.",
        snapshot.collection_ns as f64 / 1e9,
    );
}

/// Adds the metrics that redis_exporter derives from the slow log and the latency monitor.
fn add_slowlog_and_latency(text: &mut MetricsWriter, snapshot: &MetricsSnapshot) {
    text.gauge("redis_slowlog_length", "Number of entries in the slow log.", snapshot.slowlog_len);
    let last = snapshot.slowlog.first();
    text.gauge(
        "redis_slowlog_last_id",
        "ID of the newest slow log entry, or 0 if the log is empty.",
        last.map_or(0, |e| e.id),
    );
    let last_s = last.map_or(0.0, |entry| entry.value as f64 / 1e6);
    text.gauge(
        "redis_last_slow_execution_duration_seconds",
        "Execution time of the newest slow log entry, in seconds.",
        last_s,
    );
    for (event, spike) in &snapshot.latency_spikes {
        let labels = [("event_name", *event)];
        text.add(
            "redis_latency_spike_last",
            MetricType::Gauge,
            "Unix time of the event's latest latency spike, in seconds.",
            &labels,
            spike.unix_seconds,
        );
        let seconds = spike.ms as f64 / 1000.0;
        let name = "redis_latency_spike_duration_seconds";
        text.add(
            name,
            MetricType::Gauge,
            "Duration of the event's latest latency spike, in seconds.",
            &labels,
            seconds,
        );
    }
}

/// Returns the help text if `name` is one of the numeric [`super::EXPORTED_OPTIONS`].
fn numeric_option_help(name: &str) -> Option<&'static str> {
    match name {
        "maxclients" => Some("Value of the maxclients option, in connections."),
        "maxmemory" => Some("Value of the maxmemory option, in bytes."),
        "repl-backlog-size" => Some("Value of the repl-backlog-size option, in bytes."),
        "io-threads" => Some("Value of the io-threads option, in threads."),
        _ => None,
    }
}

fn add_options(text: &mut MetricsWriter, snapshot: &MetricsSnapshot) {
    for (name, value) in &snapshot.options {
        if let Some(help) = numeric_option_help(name) {
            text.gauge(&format!("redis_config_{}", name.replace('-', "_")), help, value);
            continue;
        }
        // `client-output-buffer-limit` has four values per client class: the class name, the hard limit, the
        // soft limit and the duration in seconds.
        let tokens: Vec<&str> = value.split(' ').collect();
        for group in tokens.chunks_exact(4) {
            let mut add = |name, help, limit, value| {
                text.add(name, MetricType::Gauge, help, &[("class", group[0]), ("limit", limit)], value);
            };
            let bytes = "redis_config_client_output_buffer_limit_bytes";
            let help = "Output buffer limit per client class in bytes, or 0 if there is none.";
            add(bytes, help, "hard", group[1]);
            add(bytes, help, "soft", group[2]);
            let seconds = "redis_config_client_output_buffer_limit_overcome_seconds";
            add(
                seconds,
                "Time that an output buffer may stay above the soft limit, in seconds.",
                "soft",
                group[3],
            );
        }
    }
}

fn add_latencies(text: &mut MetricsWriter, snapshot: &MetricsSnapshot) {
    for CommandMetrics { name, total_us, buckets_us, .. } in &snapshot.commands {
        let help = "Execution time per command, in microseconds.";
        text.histogram(
            "redis_commands_latencies_usec",
            help,
            &[("cmd", name)],
            1.0,
            buckets_us,
            *total_us as f64,
        );
    }
    for InfoField { name, value } in snapshot.info.section("Latencystats") {
        let Some(command) = name.strip_prefix("latency_percentiles_usec_") else { continue };
        let family = "redis_latency_percentiles_usec";
        let help = "Percentiles of the execution time per command, in microseconds.";
        for InfoField { name: percentile, value: us } in value.parts() {
            let labels = [("cmd", command), ("quantile", percentile.trim_start_matches('p'))];
            text.add_value(family, MetricType::Summary, help, &labels, Some(us));
        }
        if let Some(found) = snapshot.commands.iter().find(|found| found.name == command) {
            text.sample(family, "_sum", MetricType::Summary, help, &[("cmd", command)], found.total_us);
            text.sample(family, "_count", MetricType::Summary, help, &[("cmd", command)], found.calls);
        }
    }
}

/// Adds the `aikv_*` metrics, which have no redis_exporter counterpart.
fn add_aikv_metrics(text: &mut MetricsWriter, snapshot: &MetricsSnapshot, history: &MetricsHistory) {
    let iteration_s = history.recent_max(|row| row.longest_iteration_us as f64) / 1e6;
    text.gauge(
        "aikv_longest_iteration_seconds",
        "Longest event loop iteration in the last minute, in seconds.",
        iteration_s,
    );
    let lag_s = history.recent_max(|row| row.expiry_lag_ms as f64) / 1000.0;
    text.gauge(
        "aikv_expiry_lag_seconds",
        "Longest delay in deleting an expired key in the last minute, in seconds.",
        lag_s,
    );
    text.gauge(
        "aikv_held_clients",
        "Number of clients whose replies are held until a write is durable.",
        snapshot.held_clients,
    );
    text.gauge(
        "aikv_metrics_collection_seconds",
        "Main thread time spent taking the latest metrics snapshot, in seconds.",
        snapshot.collection_ns as f64 / 1e9,
    );
    add_seconds_histogram(
        text,
        "aikv_command_seconds",
        "Execution time of all commands, in seconds.",
        &snapshot.durations,
    );
    add_seconds_histogram(
        text,
        "aikv_fsync_seconds",
        "Duration of AOF fsyncs, in seconds.",
        &snapshot.fsync_durations,
    );
}

fn add_certificate_expiry(text: &mut MetricsWriter, name: &str, value: &InfoValue) {
    if let Some(usage) = name.strip_prefix("tls_").and_then(|name| name.strip_suffix("_cert_not_after")) {
        let help = "Unix time at which the first certificate in the file expires, in seconds.";
        let name = "aikv_tls_certificate_expiry_timestamp_seconds";
        text.add_value(name, MetricType::Gauge, help, &[("certificate", usage)], Some(value));
    }
}

fn add_health(text: &mut MetricsWriter, snapshot: &MetricsSnapshot, now_ns: u64) {
    let is_up = snapshot.is_up(now_ns);
    text.gauge("redis_up", "0 during a long stall or a busy script, otherwise 1.", u8::from(is_up));
    let help = "1 while redis_up is 0, otherwise 0.";
    text.add("redis_exporter_last_scrape_error", MetricType::Gauge, help, &[("err", "")], u8::from(!is_up));
    let is_healthy = snapshot.health_failure(now_ns).is_none();
    text.gauge("aikv_ready", "1 if /health reports the server as ready, otherwise 0.", u8::from(is_healthy));
    for kind in WarningKind::ALL {
        let count = snapshot.health.warnings.iter().filter(|warning| warning.kind == kind).count();
        let help = "Number of current warnings per kind, as in INFO health.";
        text.add("aikv_warnings", MetricType::Gauge, help, &[("kind", kind.name())], count);
    }
    let age_s = now_ns.saturating_sub(snapshot.mono_ns) as f64 / 1e9;
    let help = "Time since the main thread collected these metrics, in seconds.";
    text.gauge("aikv_metrics_age_seconds", help, age_s);
    if let Some(raft) = &snapshot.raft {
        let help = "Time from the submission of a batch of writes until its commit, in seconds.";
        add_seconds_histogram(text, "aikv_raft_commit_duration_seconds", help, &raft.commits);
        let help = "Duration of fsync calls on the Raft WAL, in seconds.";
        add_seconds_histogram(text, "aikv_raft_wal_fsync_duration_seconds", help, &raft.wal_fsyncs);
    }
}

fn add_seconds_histogram(text: &mut MetricsWriter, name: &str, help: &'static str, durations: &Durations) {
    let sum_s = durations.sum_ns as f64 / 1e9;
    text.histogram(name, help, &[], 1e-6, &durations.counts.powers_of_two_us(), sum_s);
}
