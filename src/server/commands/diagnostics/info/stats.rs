//! The sections with counters.

use super::{Fields, kilobytes, milliseconds};
use crate::server::Server;
use aikv_clients::pubsub::SubscriptionKind;
use aikv_db::stats::IoThreadStats;
use aikv_metrics::info::{InfoValue, field};

pub(super) fn stats(s: &Server, f: &mut Fields) {
    let (c, r, k) = (&s.stats.counters, &s.stats.rates, &s.keyspace.stats);
    f.add("total_connections_received", c.connections);
    f.add("total_commands_processed", c.commands + s.unit.commands);
    f.add("instantaneous_ops_per_sec", r.commands.per_second());
    f.add("total_net_input_bytes", c.net_input_bytes);
    f.add("total_net_output_bytes", c.net_output_bytes);
    f.add("total_net_repl_input_bytes", s.replication.stats.input_bytes);
    f.add("total_net_repl_output_bytes", s.replication.stats.output_bytes);
    f.add("instantaneous_input_kbps", kilobytes(r.input_bytes.per_second()));
    f.add("instantaneous_output_kbps", kilobytes(r.output_bytes.per_second()));
    f.add("instantaneous_input_repl_kbps", InfoValue::real(0.0, 2));
    f.add("instantaneous_output_repl_kbps", InfoValue::real(0.0, 2));
    f.add("rejected_connections", c.rejected_connections);
    f.add("sync_full", s.replication.stats.sync_full);
    f.add("sync_partial_ok", s.replication.stats.sync_partial_ok);
    f.add("sync_partial_err", s.replication.stats.sync_partial_err);
    expiry(s, f);
    f.add("evicted_keys", k.evicted);
    for (db, count) in &k.evicted_by_db {
        f.add(format!("evicted_keys_db{db}"), *count);
    }
    f.add("blessed_keys", s.keyspace.total_blessed());
    f.add("evicted_clients", s.clients.limit_stats.evicted);
    f.add("memory_guard_disconnections", s.memory.guard_stats.disconnections);
    f.add("memory_guard_refusals", s.memory.guard_stats.refusals);
    f.add("evicted_scripts", c.evicted_scripts);
    f.add("interrupted_transactions", c.interrupted_transactions);
    f.add("undone_transactions", c.undone_transactions);
    f.add("large_reads", c.large_reads);
    f.add("large_reads_canceled", c.large_reads_canceled);
    let now_ns = s.time.now.mono_ns;
    f.add("total_eviction_exceeded_time", s.memory.eviction.total_exceeded_us(now_ns) / 1000);
    f.add("current_eviction_exceeded_time", s.memory.eviction.current_exceeded_us(now_ns) / 1000);
    f.add("keyspace_hits", k.hits);
    f.add("keyspace_misses", k.misses);
    f.add("pubsub_channels", s.pubsub.len(SubscriptionKind::Channel));
    f.add("pubsub_patterns", s.pubsub.len(SubscriptionKind::Pattern));
    f.add("pubsubshard_channels", s.pubsub.len(SubscriptionKind::Shard));
    f.add("latest_fork_usec", c.latest_fork_us);
    f.add("total_forks", c.forks);
    let defrag = &s.memory.defrag.stats;
    f.add("active_defrag_hits", defrag.hits);
    f.add("active_defrag_misses", defrag.misses);
    f.add("active_defrag_key_hits", defrag.key_hits);
    f.add("active_defrag_key_misses", defrag.key_misses);
    f.add("total_active_defrag_time", s.memory.defrag.total_run_us(now_ns) / 1000);
    f.add("current_active_defrag_time", s.memory.defrag.current_run_us(now_ns) / 1000);
    f.add("migrate_cached_sockets", s.env.migrate_conns.len());
    f.add("slave_expires_tracked_keys", s.replication.local_expires.key_count());
    f.add("tracking_total_keys", s.tracking.key_count());
    f.add("tracking_total_items", s.tracking.item_count());
    f.add("tracking_total_prefixes", s.tracking.prefix_count());
    f.add("unexpected_error_replies", c.unexpected_error_replies);
    f.add("total_error_replies", c.error_replies);
    f.add("dump_payload_sanitizations", c.sanitized_payloads);
    f.add("total_reads_processed", c.reads);
    f.add("total_writes_processed", c.writes);
    let workers = IoThreadStats::sum(&s.stats.io_workers);
    f.add("io_threaded_reads_processed", workers.reads);
    f.add("io_threaded_writes_processed", workers.writes);
    f.add("client_query_buffer_limit_disconnections", s.clients.limit_stats.query_limit_disconnects);
    f.add("client_output_buffer_limit_disconnections", s.clients.limit_stats.output_limit_disconnects);
    f.add("reply_buffer_shrinks", s.clients.limit_stats.buffer_shrinks);
    f.add("reply_buffer_expands", s.clients.limit_stats.buffer_expands);
    event_loop(s, f);
    denials(s, f);
    slow_commands(s, f);
}

fn event_loop(s: &Server, f: &mut Fields) {
    let (c, r) = (&s.stats.counters, &s.stats.rates);
    f.add("eventloop_cycles", c.loop_iterations);
    f.add("eventloop_duration_sum", c.loop_us);
    f.add("eventloop_duration_cmd_sum", c.loop_command_us);
    f.add("instantaneous_eventloop_cycles_per_sec", r.iterations.per_second());
    let per_iteration = r.iteration_us.per_second() / r.iterations.per_second().max(1);
    f.add("instantaneous_eventloop_duration_usec", per_iteration);
    f.add("eventloop_cycles_with_clients_processing", c.loop_iterations_with_commands);
    f.add("total_client_processing_events", c.input_events);
    f.add("avg_pipeline_length_sum", c.pipelines.requests);
    f.add("avg_pipeline_length_cnt", c.pipelines.batches);
    let average = c.pipelines.requests as f64 / c.pipelines.batches.max(1) as f64;
    f.add("avg_pipeline_length", InfoValue::real(average, 2));
}

fn expiry(s: &Server, f: &mut Fields) {
    let (c, k) = (&s.stats.counters, &s.keyspace.stats);
    f.add("expired_keys", k.expired);
    f.add("expired_keys_active", c.expired_active);
    f.add("expired_subkeys", k.expired_fields);
    f.add("expired_subkeys_active", c.expired_fields_active);
    f.add("expired_stale_perc", InfoValue::real(0.0, 2));
    f.add("expired_time_cap_reached_count", k.expire_cap_reached);
    f.add("expire_cycle_cpu_milliseconds", k.expire_us / 1000);
}

fn denials(s: &Server, f: &mut Fields) {
    let c = &s.stats.counters;
    f.add("acl_access_denied_auth", c.denied_auth);
    f.add("acl_access_denied_cmd", c.denied_command);
    f.add("acl_access_denied_key", c.denied_key);
    f.add("acl_access_denied_channel", c.denied_channel);
    f.add("acl_access_denied_db", c.denied_db);
    f.add("acl_access_denied_tls_cert", c.denied_certificate);
}

fn slow_commands(s: &Server, f: &mut Fields) {
    let slow = s.stats.counters.slow_calls;
    f.add("slowlog_commands_count", slow.count);
    f.add("slowlog_commands_time_ms_max", milliseconds(slow.max_us));
    f.add("slowlog_commands_time_ms_sum", milliseconds(slow.total_us));
}

pub(super) fn commandstats(s: &Server, f: &mut Fields) {
    for command in s.table.commands() {
        let c = s.stats.commands.get(command.id);
        if c.calls == 0 && c.rejected == 0 && c.failed == 0 {
            continue;
        }
        let per_call = if c.calls == 0 { 0.0 } else { c.ns as f64 / 1000.0 / c.calls as f64 };
        let mut parts = vec![
            field("calls", c.calls),
            field("usec", c.ns / 1000),
            field("usec_per_call", InfoValue::real(per_call, 2)),
            field("rejected_calls", c.rejected),
            field("failed_calls", c.failed),
        ];
        if c.slow.count > 0 {
            parts.extend([
                field("slowlog_count", c.slow.count),
                field("slowlog_time_ms_sum", milliseconds(c.slow.total_us)),
                field("slowlog_time_ms_max", milliseconds(c.slow.max_us)),
            ]);
        }
        f.add(format!("cmdstat_{}", command.spec.name), InfoValue::Parts(parts));
    }
}

pub(super) fn errorstats(s: &Server, f: &mut Fields) {
    for (code, count) in s.stats.errors.iter() {
        let code = String::from_utf8_lossy(code);
        f.add(format!("errorstat_{code}"), [field("count", count)]);
    }
}

pub(super) fn latencystats(s: &Server, f: &mut Fields) {
    if !s.config.latency_tracking {
        return;
    }
    let percentiles: Vec<f64> = s.config.latency_tracking_info_percentiles.clone();
    for command in s.table.commands() {
        let Some(durations) = &s.stats.commands.get(command.id).durations else { continue };
        let show =
            |p: &f64| field(format!("p{p}"), InfoValue::real(durations.percentile(*p) as f64 / 1000.0, 3));
        let parts = InfoValue::Parts(percentiles.iter().map(show).collect());
        f.add(format!("latency_percentiles_usec_{}", command.spec.name), parts);
    }
}
