//! Renders `/metrics` in the Prometheus text format. INFO fields use the metric names of redis_exporter.
//! Metrics that only AiKv has use the prefix `aikv_`.

use super::history::MetricsHistory;
use super::prometheus_names::INFO_METRICS;
use super::{CommandMetrics, MetricsSnapshot, info_fields, info_subfield};
use crate::stats::histogram::Durations;
use std::collections::BTreeMap;
use std::fmt::{Display, Write};

/// A Prometheus metric type, as written in the `# TYPE` line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetricType {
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
struct MetricsWriter {
    families: BTreeMap<String, (MetricType, &'static str, String)>,
}

type Labels<'a> = &'a [(&'a str, &'a str)];

impl MetricsWriter {
    fn add(
        &mut self,
        name: &str,
        kind: MetricType,
        help: &'static str,
        labels: Labels<'_>,
        value: impl Display,
    ) {
        self.sample(name, "", kind, help, labels, value);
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
        text.push_str(name);
        text.push_str(suffix);
        for (i, (label, value)) in labels.iter().enumerate() {
            text.push(if i == 0 { '{' } else { ',' });
            write!(text, "{label}=\"").expect("writing to a String cannot fail");
            value.chars().for_each(|c| match c {
                '\\' => text.push_str("\\\\"),
                '"' => text.push_str("\\\""),
                '\n' => text.push_str("\\n"),
                c => text.push(c),
            });
            text.push('"');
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

/// Number of histogram buckets. Their bounds are the powers of two from 1 µs to about 1 second.
const BUCKETS: u32 = 21;
const FROM_INFO: &str = "A field of INFO.";

/// Renders the body of the `/metrics` response.
pub fn render(snapshot: &MetricsSnapshot, history: &MetricsHistory) -> String {
    let mut text = MetricsWriter::default();
    let mut primary = (String::new(), String::new());
    for (section, name, value) in info_fields(&snapshot.info) {
        match section {
            "Replication" => add_replication(&mut text, &mut primary, name, value),
            "Commandstats" => add_command_stats(&mut text, name, value),
            "Errorstats" => add_error_stats(&mut text, name, value),
            "Keyspace" => add_database(&mut text, name, value),
            _ => {}
        }
        if let Some((_, metric_name, kind)) = INFO_METRICS.iter().find(|(field, ..)| *field == name) {
            add_info_field(&mut text, &format!("redis_{metric_name}"), *kind, value);
        } else if name.starts_with("cluster_") {
            add_info_field(&mut text, &format!("redis_{name}"), MetricType::Gauge, value);
        }
    }
    add_instance(&mut text, snapshot);
    add_options(&mut text, snapshot);
    add_latencies(&mut text, snapshot);
    add_aikv_metrics(&mut text, snapshot, history);
    text.finish()
}

/// Adds an INFO field whose value is a number or a status word such as `ok`. If INFO repeats a field, the
/// first value wins.
fn add_info_field(text: &mut MetricsWriter, name: &str, kind: MetricType, value: &str) {
    if text.families.contains_key(name) {
        return;
    }
    match value {
        "ok" | "true" => text.add(name, kind, FROM_INFO, &[], 1),
        "err" | "fail" | "false" => text.add(name, kind, FROM_INFO, &[], 0),
        _ if value.parse::<f64>().is_ok() => text.add(name, kind, FROM_INFO, &[], value),
        _ => {}
    }
}

fn add_replication(text: &mut MetricsWriter, primary: &mut (String, String), name: &str, value: &str) {
    let primary_labels =
        |(host, port): &(String, String)| [("master_host", host.clone()), ("master_port", port.clone())];
    let mut link = |name: &str, help, value: &dyn Display| {
        let labels = primary_labels(primary);
        let labels = labels.each_ref().map(|(label, value)| (*label, value.as_str()));
        text.add(name, MetricType::Gauge, help, &labels, value);
    };
    match name {
        "master_host" => primary.0 = value.to_owned(),
        "master_port" => primary.1 = value.to_owned(),
        "master_link_status" => {
            link("redis_master_link_up", "Whether the primary is connected.", &u8::from(value == "up"));
        }
        "master_last_io_seconds_ago" => {
            link("redis_master_last_io_seconds_ago", "Seconds since the primary was heard.", &value);
        }
        "master_sync_in_progress" => {
            link("redis_master_sync_in_progress", "Whether all data is being copied.", &value);
        }
        "slave_repl_offset" => link("redis_slave_repl_offset", "How far this replica is.", &value),
        _ if name.strip_prefix("slave").is_some_and(|n| n.parse::<u32>().is_ok()) => {
            let get = |part_name| info_subfield(value, part_name).unwrap_or_default();
            let labels =
                [("slave_ip", get("ip")), ("slave_port", get("port")), ("slave_state", get("state"))];
            let mut add = |name, help, value| text.add(name, MetricType::Gauge, help, &labels, value);
            add("redis_connected_slave_offset_bytes", "How far a replica is.", get("offset"));
            add("redis_connected_slave_lag_seconds", "Seconds since a replica was heard.", get("lag"));
            add("aikv_replica_lag_bytes", "Bytes that a replica lacks.", get("lag_bytes"));
            add("aikv_replica_lag_milliseconds", "Age of what a replica lacks.", get("lag_ms"));
        }
        _ => {}
    }
}

fn add_command_stats(text: &mut MetricsWriter, name: &str, value: &str) {
    let Some(command) = name.strip_prefix("cmdstat_") else { return };
    let get = |name| info_subfield(value, name).unwrap_or("0");
    let seconds = get("usec").parse::<f64>().unwrap_or_default() / 1e6;
    let labels = [("cmd", command)];
    let mut add = |name, help, value: &dyn Display| text.add(name, MetricType::Counter, help, &labels, value);
    add("redis_commands_total", "Calls of a command.", &get("calls"));
    add("redis_commands_duration_seconds_total", "Time spent in a command.", &seconds);
    add("redis_commands_rejected_calls_total", "Calls refused before they ran.", &get("rejected_calls"));
    add("redis_commands_failed_calls_total", "Calls that ran and failed.", &get("failed_calls"));
}

fn add_error_stats(text: &mut MetricsWriter, name: &str, value: &str) {
    if let (Some(code), Some(count)) = (name.strip_prefix("errorstat_"), info_subfield(value, "count")) {
        text.add(
            "redis_errors_total",
            MetricType::Counter,
            "Error replies by their code.",
            &[("err", code)],
            count,
        );
    }
}

fn add_database(text: &mut MetricsWriter, name: &str, value: &str) {
    let get = |name| info_subfield(value, name).unwrap_or("0");
    let labels = [("db", name)];
    let mut add = |name, help, value: &dyn Display| text.add(name, MetricType::Gauge, help, &labels, value);
    add("redis_db_keys", "Keys of a database.", &get("keys"));
    add("redis_db_keys_expiring", "Keys with a deadline.", &get("expires"));
    let ttl_s = get("avg_ttl").parse::<f64>().unwrap_or_default() / 1000.0;
    add("redis_db_avg_ttl_seconds", "Mean time to live of keys with a deadline.", &ttl_s);
}

/// Adds the instance-wide metrics that redis_exporter derives from INFO, the slow log and the latency
/// monitor.
fn add_instance(text: &mut MetricsWriter, snapshot: &MetricsSnapshot) {
    let get =
        |wanted| info_fields(&snapshot.info).find(|(_, name, _)| *name == wanted).map_or("", |found| found.2);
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
    let labels = INSTANCE_LABELS.map(|name| (name, get(name)));
    text.add("redis_instance_info", MetricType::Gauge, "What this server is.", &labels, 1);
    if get("role") == "slave" {
        let labels = [
            ("master_host", get("master_host")),
            ("master_port", get("master_port")),
            ("read_only", get("slave_read_only")),
        ];
        text.add("redis_slave_info", MetricType::Gauge, "What this replica is.", &labels, 1);
    }
    let up_s: i64 = get("uptime_in_seconds").parse().unwrap_or_default();
    text.gauge(
        "redis_start_time_seconds",
        "Seconds since 1970 of the start.",
        snapshot.wall_ms / 1000 - up_s,
    );
    let fork_us: f64 = get("latest_fork_usec").parse().unwrap_or_default();
    text.gauge("redis_latest_fork_seconds", "How long the last fork took.", fork_us / 1e6);
    text.gauge("redis_up", "Whether the server answers.", 1);
    text.gauge(
        "redis_exporter_last_scrape_duration_seconds",
        "What this cost.",
        snapshot.collection_ns as f64 / 1e9,
    );
    text.add("redis_exporter_last_scrape_error", MetricType::Gauge, "None.", &[("err", "")], 0);
    text.gauge("redis_slowlog_length", "Entries of the slow log.", snapshot.slowlog_len);
    let last = snapshot.slowlog.first();
    text.gauge("redis_slowlog_last_id", "Number of the newest slow command.", last.map_or(0, |e| e.id));
    let last_s = last.map_or(0.0, |entry| entry.value as f64 / 1e6);
    text.gauge("redis_last_slow_execution_duration_seconds", "How long the last slow command took.", last_s);
    for (event, unix_s, ms) in &snapshot.latency_spikes {
        let labels = [("event_name", *event)];
        text.add("redis_latency_spike_last", MetricType::Gauge, "When it was last slow.", &labels, unix_s);
        let seconds = *ms as f64 / 1000.0;
        let name = "redis_latency_spike_duration_seconds";
        text.add(name, MetricType::Gauge, "How slow it was last.", &labels, seconds);
    }
}

fn add_options(text: &mut MetricsWriter, snapshot: &MetricsSnapshot) {
    for (name, value) in &snapshot.options {
        if value.parse::<f64>().is_ok() {
            text.gauge(&format!("redis_config_{}", name.replace('-', "_")), "An option.", value);
            continue;
        }
        let tokens: Vec<&str> = value.split(' ').collect();
        for group in tokens.chunks_exact(4) {
            let mut add = |name, help, limit, value| {
                text.add(name, MetricType::Gauge, help, &[("class", group[0]), ("limit", limit)], value);
            };
            let bytes = "redis_config_client_output_buffer_limit_bytes";
            add(bytes, "Most bytes that wait for a client.", "hard", group[1]);
            add(bytes, "Most bytes that wait for a client.", "soft", group[2]);
            let seconds = "redis_config_client_output_buffer_limit_overcome_seconds";
            add(seconds, "How long they may wait above the soft limit.", "soft", group[3]);
        }
    }
}

fn add_latencies(text: &mut MetricsWriter, snapshot: &MetricsSnapshot) {
    for CommandMetrics { name, total_us: us, buckets_us: up_to_us, .. } in &snapshot.commands {
        let help = "Microseconds that calls of a command took.";
        text.histogram("redis_commands_latencies_usec", help, &[("cmd", name)], 1.0, up_to_us, *us as f64);
    }
    for (_, name, value) in info_fields(&snapshot.info).filter(|(section, ..)| *section == "Latencystats") {
        let Some(command) = name.strip_prefix("latency_percentiles_usec_") else { continue };
        let family = "redis_latency_percentiles_usec";
        let help = "Microseconds that calls of a command took.";
        for (percent, us) in value.split(',').filter_map(|part| part.strip_prefix('p')?.split_once('=')) {
            let labels = [("cmd", command), ("quantile", percent)];
            text.add(family, MetricType::Summary, help, &labels, us);
        }
        if let Some(found) = snapshot.commands.iter().find(|found| found.name == command) {
            text.sample(family, "_sum", MetricType::Summary, help, &[("cmd", command)], found.total_us);
            text.sample(family, "_count", MetricType::Summary, help, &[("cmd", command)], found.calls);
        }
    }
}

/// Adds the `aikv_*` metrics, which have no redis_exporter counterpart.
fn add_aikv_metrics(text: &mut MetricsWriter, snapshot: &MetricsSnapshot, history: &MetricsHistory) {
    let iteration_s = history.recent_max(|row| row.longest_turn_us as f64) / 1e6;
    text.gauge(
        "aikv_longest_turn_seconds",
        "Longest turn of the event loop in the last minute.",
        iteration_s,
    );
    let lag_s = history.recent_max(|row| row.expiry_lag_ms as f64) / 1000.0;
    text.gauge("aikv_expiry_lag_seconds", "Latest removal of an expired key in the last minute.", lag_s);
    text.gauge("aikv_held_clients", "Clients whose replies wait for the disk.", snapshot.held_clients);
    text.gauge(
        "aikv_ready",
        "Whether the server is ready, as /health tells.",
        u8::from(snapshot.unhealthy_reason.is_none()),
    );
    text.gauge(
        "aikv_figures_seconds",
        "What these figures cost the loop.",
        snapshot.collection_ns as f64 / 1e9,
    );
    let copied = info_fields(&snapshot.info).find(|(_, name, _)| *name == "current_cow_size");
    let help = "Bytes copied on write since the running child was forked.";
    text.gauge("aikv_copied_on_write_bytes", help, copied.map_or("0", |found| found.2));
    add_seconds_histogram(text, "aikv_command_seconds", "How long commands took.", &snapshot.durations);
    add_seconds_histogram(
        text,
        "aikv_fsync_seconds",
        "How long the log took to get to the disk.",
        &snapshot.fsync_durations,
    );
}

fn add_seconds_histogram(text: &mut MetricsWriter, name: &str, help: &'static str, durations: &Durations) {
    let sum_s = durations.sum_ns as f64 / 1e9;
    text.histogram(name, help, &[], 1e-6, &durations.counts.powers_of_two_us(), sum_s);
}
