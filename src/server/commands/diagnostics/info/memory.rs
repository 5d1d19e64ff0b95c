//! The section Memory.

use super::{Fields, percent, status};
use crate::server::Server;
use crate::server::resources::uncovered_memory;
use aikv_clients::client::Client;
use aikv_config::{Choice, MaxmemoryPolicy};
use aikv_metrics::info::{InfoValue, field};
use aikv_sys::{alloc, process};

pub(super) fn memory(s: &Server, f: &mut Fields) {
    let (m, used) = (&s.stats.memory, f.used_memory);
    let peak = (m.peak as u64).max(used);
    let overhead = s.overhead_bytes() as u64;
    let dataset = used.saturating_sub(overhead);
    f.size("used_memory", used);
    f.size("used_memory_rss", m.rss);
    f.size("used_memory_peak", peak);
    f.add("used_memory_peak_time", m.peak_time_s);
    f.add("used_memory_peak_perc", format!("{:.2}%", percent(used, peak)));
    f.add("used_memory_overhead", overhead);
    f.add("used_memory_startup", m.startup);
    f.add("used_memory_dataset", dataset);
    let net = used.saturating_sub(m.startup as u64);
    f.add("used_memory_dataset_perc", format!("{:.2}%", percent(dataset.min(net), net)));
    f.add("allocator_allocated", m.allocator.allocated);
    f.add("allocator_active", m.allocator.active);
    f.add("allocator_resident", m.allocator.resident);
    f.add("allocator_muzzy", m.allocator.muzzy);
    f.size("total_system_memory", process::total_system_memory());
    f.size("process_memory_limit", s.resources.memory_limit_bytes());
    script_memory(s, f);
    f.size("maxmemory", s.config.maxmemory.bytes());
    if let Some(percent) = s.config.maxmemory.percent() {
        f.add("maxmemory_percent", percent);
    }
    // Some programs set `noeviction` for the whole server if they see another policy.
    let policy = if f.is_exempt { MaxmemoryPolicy::Noeviction } else { s.config.maxmemory_policy };
    f.add("maxmemory_policy", policy.name());
    f.add("configured_eviction_policy", s.config.maxmemory_policy.name());
    f.add("maxmemory_effective", s.keyspace.maxmemory_bytes().unwrap_or(0));
    f.add("memory_guard_state", s.memory.guard.state_name());
    let (fragmented, allocated) = (m.allocator.fragmented as u64, m.allocator.allocated as u64);
    ratios(allocated + fragmented, allocated, "allocator_frag", f);
    ratios(m.allocator.resident as u64, m.allocator.active as u64, "allocator_rss", f);
    ratios(m.rss, m.allocator.resident as u64, "rss_overhead", f);
    f.add("mem_fragmentation_ratio", InfoValue::real(m.rss as f64 / m.used.max(1) as f64, 2));
    f.add("mem_fragmentation_bytes", m.rss as i64 - m.used as i64);
    f.add("mem_not_counted_for_evict", s.keyspace.tolerated_bytes());
    f.add("mem_exempt", m.exempt);
    f.add(
        "mem_uncovered",
        InfoValue::Parts(uncovered_memory(&s.stats).map(|it| field(it.name, it.bytes)).into()),
    );
    let buffered = s.repl_stream.end_offset() - s.repl_stream.start_offset();
    f.add("mem_replication_backlog", backlog_bytes(s));
    f.add("mem_total_replication_buffers", if s.repl_stream.backlog_size() > 0 { buffered } else { 0 });
    f.add("mem_replica_full_sync_buffer", s.primary_link().map_or(0, |link| link.buffered_bytes()));
    f.add("mem_clients_slaves", replica_bytes(s));
    f.add("mem_clients_normal", s.clients.memory.bytes);
    f.add("mem_cluster_links", 0);
    f.add("mem_aof_buffer", s.persistence.aof.buffered_bytes());
    f.add("mem_allocator", alloc::name());
    f.add("mem_overhead_db_hashtable_rehashing", 0);
    f.add("active_defrag_running", s.memory.defrag.cpu_percent);
    f.add("lazyfree_pending_objects", s.background.pending_objects());
    f.add("lazyfreed_objects", s.background.freed_objects());
    f.add("hash_shapes", aikv_db::value::hash::shape_count());
    cold_values(s, f);
}

fn script_memory(s: &Server, f: &mut Fields) {
    let scripts = &s.scripting.scripts;
    let (eval, functions) = (scripts.cache.vm.used_bytes() as u64, scripts.functions.vm.used_bytes() as u64);
    let (scripts_bytes, functions_bytes) =
        (scripts.cache.memory_bytes() as u64, scripts.functions.memory_bytes() as u64);
    f.size("used_memory_lua", eval);
    f.add("used_memory_vm_eval", eval);
    f.add("used_memory_scripts_eval", scripts_bytes);
    f.add("number_of_cached_scripts", scripts.cache.len());
    f.add("number_of_functions", scripts.functions.function_count());
    f.add("number_of_libraries", scripts.functions.len());
    f.add("used_memory_vm_functions", functions);
    f.size("used_memory_vm_total", eval + functions);
    f.add("used_memory_functions", functions_bytes);
    f.size("used_memory_scripts", scripts_bytes + functions_bytes);
}

fn cold_values(s: &Server, f: &mut Fields) {
    let cold = s.keyspace.cold_stats();
    f.add("cold_keys", cold.keys.get());
    f.add("cold_original_bytes", cold.original_bytes.get());
    f.add("cold_memory_bytes", cold.memory_bytes.get());
    f.add("cold_saved_bytes", cold.saved_bytes());
    f.add("cold_thaws", cold.thaws.get());
    f.add("cold_dictionaries", s.keyspace.dictionary_count());
    f.add("tier_keys", cold.tier_keys.get());
    f.add("tier_live_bytes", cold.tier_live_bytes.get());
    f.add("tier_disk_bytes", cold.tier_disk_bytes.get());
    f.add("tier_reads", cold.tier_reads.get());
    f.add("tier_reads_per_sec", s.stats.rates.tier_reads.per_second());
    f.add("tier_max_size", s.config.tier_max_size);
    f.add("tier_blocking_reads", cold.tier_blocking_reads.get());
    f.add("tier_write_errors", cold.tier_write_errors.get());
    f.add("tier_last_write_status", status(!s.keyspace.is_tier_failing()));
}

/// Returns the size of the replication backlog.
pub(crate) fn backlog_bytes(s: &Server) -> u64 {
    (s.repl_stream.end_offset() - s.repl_stream.start_offset()).min(s.repl_stream.backlog_size())
}

/// Returns the memory used for replicas: the memory of their connections, plus the part of the replication
/// buffer that exceeds the backlog size.
pub(crate) fn replica_bytes(s: &Server) -> usize {
    let clients =
        s.replication.replicas.iter().filter_map(|(_, replica)| s.clients.get(replica.client_index));
    let beyond = (s.repl_stream.end_offset() - s.repl_stream.start_offset())
        .saturating_sub(s.repl_stream.backlog_size());
    clients.map(Client::memory_bytes).sum::<usize>()
        + if s.replication.replicas.is_empty() { 0 } else { beyond as usize }
}

/// Adds the fields `<name>_ratio` and `<name>_bytes`.
fn ratios(total: u64, part: u64, name: &str, f: &mut Fields) {
    f.add(format!("{name}_ratio"), InfoValue::real(total as f64 / part.max(1) as f64, 2));
    f.add(format!("{name}_bytes"), total as i64 - part as i64);
}
