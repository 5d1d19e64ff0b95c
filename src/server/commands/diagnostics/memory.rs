//! MEMORY: USAGE, STATS, PREFIXES, DOCTOR, PURGE, MALLOC-STATS.

use super::info::{backlog_bytes, replica_bytes};
use crate::server::{Server, ServerCtx, ServerHandler};
use aikv_db::command::Outcome;
use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, OnReaderPort, SPEC, Scope, Spec, access, key};
use aikv_db::keyspace::HashedKey;
use aikv_db::resp::Reply;
use aikv_db::value::DEFAULT_MEMORY_SAMPLES;
use aikv_metrics::dashboard::KeyUsage;
use aikv_sys::alloc;

/// Builds the spec of a MEMORY subcommand.
const fn spec(name: &'static str, arity: i32, summary: &'static str) -> Spec {
    Spec { name, arity, group: "server", since: "4.0.0", summary, ..SPEC }
}

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            flags: Flags::CONTAINER,
            complexity: "Depends on subcommand.",
            ..spec("memory", -2, "Reports what the memory is used for.")
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            flags: Flags::READONLY.with(Flags::IGNORES_VALUES),
            keys: &[key(2, access::RO)],
            usage: "key [SAMPLES count]",
            complexity: "O(N) where N is the number of samples.",
            ..spec("memory|usage", -3, "Returns how many bytes a key and its value take.")
        },
        ServerHandler::Server(usage),
    ),
    (
        Spec {
            tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
            ..spec("memory|stats", 2, "Breaks the used memory down by purpose.")
        },
        ServerHandler::Server(stats),
    ),
    (
        Spec {
            flags: Flags::ADMIN.with(Flags::NOSCRIPT),
            scope: Some(Scope::Leader),
            since: "aikv 0.2.0",
            tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
            ..spec("memory|prefixes", 2, "Returns the key prefixes that use the most memory.")
        },
        ServerHandler::Server(prefixes),
    ),
    (
        Spec {
            tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
            ..spec("memory|doctor", 2, "Explains an unusual use of memory, and suggests remedies.")
        },
        ServerHandler::Server(doctor),
    ),
    (
        Spec {
            tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
            complexity: "Depends on how much memory is allocated, could be slow",
            on_reader_port: OnReaderPort::Refused,
            ..spec("memory|purge", 2, "Releases unused allocator memory to the OS.")
        },
        ServerHandler::Server(purge),
    ),
    (
        Spec {
            tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
            complexity: "Depends on how much memory is allocated, could be slow",
            ..spec("memory|malloc-stats", 2, "Returns the allocator's own report.")
        },
        ServerHandler::Server(malloc_stats),
    ),
    (
        Spec {
            flags: Flags::LOADING.with(Flags::STALE),
            ..spec("memory|help", 2, "Returns help for the subcommands.")
        },
        ServerHandler::Server(help),
    ),
];

/// Average hash table overhead per key, at the typical load factor.
const TABLE_BYTES_PER_KEY: usize = 11;

fn usage(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 3);
    let mut samples = DEFAULT_MEMORY_SAMPLES;
    while !cursor.is_done() {
        if !cursor.take_keyword("samples") {
            return Err(error::SYNTAX);
        }
        samples = usize::try_from(cursor.int()?).map_err(|_| error::SYNTAX)?;
    }
    // Even without sampling, this is one pass over stored data, which the work limit leaves free.
    let found = ctx.server.keyspace.peek(ctx.client.db, HashedKey::new(ctx.args.get(2)));
    match found.map(|entry| entry.memory_bytes_sampled(samples) + TABLE_BYTES_PER_KEY) {
        Some(bytes) => ctx.client.reply.len_int(bytes),
        None => ctx.client.reply.null(),
    }
    Ok(Outcome::Done)
}

/// A value in the reply of MEMORY STATS.
enum StatValue {
    Int(u64),
    Ratio(f64),
    /// The sizes of a database's tables, and of its index of blessed keys. Expire times have no table.
    Table(u64, u64),
}

fn collect_stats(server: &Server) -> Vec<(String, StatValue)> {
    let m = &server.stats.memory;
    let used = alloc::used_memory() as u64;
    let keys: usize = (0..server.keyspace.databases()).map(|db| server.keyspace.db(db).len()).sum();
    let overhead = server.overhead_bytes() as u64;
    let net = used.saturating_sub(m.startup as u64);
    let ratio = |a: u64, b: u64| StatValue::Ratio(a as f64 / b.max(1) as f64);
    let mut out = vec![
        ("peak.allocated".to_string(), StatValue::Int((m.peak as u64).max(used))),
        ("total.allocated".to_string(), StatValue::Int(used)),
        ("startup.allocated".to_string(), StatValue::Int(m.startup as u64)),
        ("replication.backlog".to_string(), StatValue::Int(backlog_bytes(server))),
        ("clients.slaves".to_string(), StatValue::Int(replica_bytes(server) as u64)),
        ("clients.normal".to_string(), StatValue::Int(server.clients.memory.bytes as u64)),
        ("cluster.links".to_string(), StatValue::Int(0)),
        ("aof.buffer".to_string(), StatValue::Int(server.persistence.aof.buffered_bytes() as u64)),
        ("lua.caches".to_string(), StatValue::Int(server.scripting.scripts.cache.memory_bytes() as u64)),
        (
            "functions.caches".to_string(),
            StatValue::Int(server.scripting.scripts.functions.memory_bytes() as u64),
        ),
    ];
    for db in (0..server.keyspace.databases()).filter(|db| server.keyspace.db(*db).overhead_bytes() > 0) {
        let bytes = server.keyspace.db(db).overhead_bytes() as u64;
        let blessed_bytes = server.keyspace.db(db).blessed().memory_bytes() as u64;
        out.push((format!("db.{db}"), StatValue::Table(bytes - blessed_bytes, blessed_bytes)));
    }
    let (active, allocated) = (m.allocator.active as u64, m.allocator.allocated as u64);
    let fragmented = m.allocator.fragmented as u64;
    let resident = m.allocator.resident as u64;
    let tables: usize =
        (0..server.keyspace.databases()).map(|db| server.keyspace.db(db).overhead_bytes()).sum();
    out.extend([
        ("overhead.db.hashtable.lut".to_string(), StatValue::Int(tables as u64)),
        // Tables split one segment at a time, so there is never a second table for rehashing.
        ("overhead.db.hashtable.rehashing".to_string(), StatValue::Int(0)),
        ("db.dict.rehashing.count".to_string(), StatValue::Int(0)),
        ("overhead.total".to_string(), StatValue::Int(overhead)),
        ("keys.count".to_string(), StatValue::Int(keys as u64)),
        ("keys.bytes-per-key".to_string(), StatValue::Int(net / keys.max(1) as u64)),
        ("dataset.bytes".to_string(), StatValue::Int(used.saturating_sub(overhead))),
        (
            "dataset.percentage".to_string(),
            StatValue::Ratio(used.saturating_sub(overhead).min(net) as f64 * 100.0 / net.max(1) as f64),
        ),
        ("peak.percentage".to_string(), StatValue::Ratio(used as f64 * 100.0 / m.peak.max(1) as f64)),
        ("allocator.allocated".to_string(), StatValue::Int(allocated)),
        ("allocator.active".to_string(), StatValue::Int(active)),
        ("allocator.resident".to_string(), StatValue::Int(resident)),
        ("allocator.muzzy".to_string(), StatValue::Int(m.allocator.muzzy as u64)),
        ("allocator-fragmentation.ratio".to_string(), ratio(allocated + fragmented, allocated)),
        ("allocator-fragmentation.bytes".to_string(), StatValue::Int(fragmented)),
        ("allocator-rss.ratio".to_string(), ratio(resident, active)),
        ("allocator-rss.bytes".to_string(), StatValue::Int(resident.saturating_sub(active))),
        ("rss-overhead.ratio".to_string(), ratio(m.rss, resident)),
        ("rss-overhead.bytes".to_string(), StatValue::Int(m.rss.saturating_sub(resident))),
        ("fragmentation".to_string(), ratio(m.rss, used)),
        ("fragmentation.bytes".to_string(), StatValue::Int(m.rss.saturating_sub(used))),
    ]);
    out
}

fn stats(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.stats.memory.sample(ctx.server.time.now.unix());
    let values = collect_stats(ctx.server);
    let reply = &mut ctx.client.reply;
    reply.map(values.len());
    for (name, value) in values {
        reply.bulk_str(&name);
        match value {
            StatValue::Int(n) => reply.int(n as i64),
            StatValue::Ratio(r) => reply.double(r),
            StatValue::Table(bytes, blessed_bytes) => {
                reply.map(3);
                reply.bulk_str("overhead.hashtable.main");
                reply.int(bytes as i64);
                reply.bulk_str("overhead.hashtable.expires");
                reply.int(0);
                reply.bulk_str("overhead.hashtable.blessed");
                reply.int(blessed_bytes as i64);
            }
        }
    }
    Ok(Outcome::Done)
}

const NEEDS_ALL_KEYS: CmdError = CmdError::new("NOPERM MEMORY PREFIXES needs read access to all keys");
const NO_SCAN: CmdError = CmdError::new("ERR The background scan of the keys runs only with metrics-port");
const NO_PASS: CmdError =
    CmdError::new("ERR The background scan has not visited all keys yet. Try again later");

/// Replies with the dashboard's table of prefixes.
fn prefixes(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if !ctx.client.can_read_all_keys() {
        return Err(NEEDS_ALL_KEYS);
    }
    let Some(pass) = ctx.server.memory.big_keys.last_pass() else {
        return Err(if ctx.server.config.metrics_port == 0 { NO_SCAN } else { NO_PASS });
    };
    let (table, reply) = (pass.prefixes(), &mut ctx.client.reply);
    reply.map(3);
    reply.bulk_str("age-seconds");
    reply.int(pass.age_s(ctx.server.time.now.mono()) as i64);
    reply.bulk_str("prefixes");
    reply.array(table.rows.len());
    for row in &table.rows {
        reply.map(2 + USAGE_FIELDS);
        reply.bulk_str("db");
        reply.len_int(row.group.db);
        reply.bulk_str("prefix");
        reply.bulk(&row.group.prefix);
        reply_usage_fields(reply, row.usage);
    }
    reply.bulk_str("other");
    reply.map(USAGE_FIELDS);
    reply_usage_fields(reply, table.other);
    Ok(Outcome::Done)
}

const USAGE_FIELDS: usize = 3;

fn reply_usage_fields(reply: &mut Reply, usage: KeyUsage) {
    let fields: [_; USAGE_FIELDS] =
        [("keys", usage.keys), ("bytes", usage.bytes), ("persistent-bytes", usage.persistent_bytes)];
    for (name, value) in fields {
        reply.bulk_str(name);
        reply.len_int(value);
    }
}

fn doctor(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.stats.memory.sample(ctx.server.time.now.unix());
    let text = diagnose(ctx.server);
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// Below this memory usage, the ratios checked by MEMORY DOCTOR are meaningless.
const DOCTOR_MIN_BYTES: usize = 5 << 20;

fn diagnose(server: &Server) -> String {
    let (m, used) = (&server.stats.memory, alloc::used_memory());
    if used < DOCTOR_MIN_BYTES {
        return "This instance uses too little memory for a diagnosis. Add data and try again.\n".to_string();
    }
    let clients = server.clients.len().max(1);
    let checks = [
        (
            m.peak > used * 3 / 2,
            "Peak: memory usage was once much higher than it is now. The allocator may still hold \
             the difference; MEMORY PURGE releases it.",
        ),
        (
            m.allocator.fragmented > m.allocator.allocated * 2 / 5,
            "Fragmentation: the allocator holds many partly used pages. Enable activedefrag to \
             compact them.",
        ),
        (
            m.rss > used as u64 * 7 / 5,
            "RSS: the resident set is much larger than the used memory. MEMORY PURGE may help.",
        ),
        (
            server.clients.memory.bytes / clients > 200 << 10,
            "Clients: client buffers are large on average. Check omem and qbuf in CLIENT LIST.",
        ),
    ];
    let found: Vec<String> =
        checks.into_iter().filter(|(hit, _)| *hit).map(|(_, text)| format!("* {text}\n")).collect();
    if found.is_empty() {
        return "No memory problem was found in this instance.\n".to_string();
    }
    found.concat()
}

fn purge(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if !alloc::purge() {
        return Err(CmdError::new("ERR Error purging dirty pages"));
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn malloc_stats(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let s = alloc::stats();
    let mut text = format!(
        "{}\nallocated: {}\nactive: {}\nresident: {}\nmuzzy: {}\nretained: {}\nfragmented: {}\n",
        alloc::name(),
        s.allocated,
        s.active,
        s.resident,
        s.muzzy,
        s.retained,
        s.fragmented
    );
    text.push_str(&format!("small allocations: {}\n", alloc::small_allocation_count()));
    text.push_str("blocks of    slabs       used       free  free bytes\n");
    for bin in alloc::bin_usage() {
        let (free, bytes) = (bin.free(), bin.free() * bin.size);
        let line = format!("{:9} {:8} {:10} {:10} {:11}\n", bin.size, bin.slabs, bin.used, free, bytes);
        text.push_str(&line);
    }
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    crate::server::commands::help(
        ctx,
        "MEMORY",
        &[
            "DOCTOR",
            "    Return a human-readable report of memory problems.",
            "MALLOC-STATS",
            "    Return the allocator's statistics.",
            "PREFIXES",
            "    Return the key prefixes that use the most memory.",
            "PURGE",
            "    Release unused allocator memory to the OS.",
            "STATS",
            "    Return a breakdown of memory usage.",
            "USAGE <key> [SAMPLES <count>]",
            "    Return the memory used by a key and its value, in bytes.",
        ],
    );
    Ok(Outcome::Done)
}
