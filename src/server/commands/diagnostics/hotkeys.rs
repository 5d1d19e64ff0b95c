//! The HOTKEYS command, which finds the keys that use the most CPU time and network traffic during a tracking
//! session.

use crate::cluster::state::ClusterState;
use crate::server::commands::cluster::parse_slot;
use crate::server::{ServerCtx, ServerHandler};
use aikv_db::command::Outcome;
use aikv_db::command::args::{ArgCursor, int_in};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};
use aikv_db::resp::Reply;
use aikv_db::stats::hotkeys::{CpuTime, HotkeysOptions};
use aikv_db::stats::top_k::WeightedKey;
use aikv_sys::process;
use aikv_sys::util::hash_slot::SLOTS;

const ADMIN: Flags = Flags::ADMIN.with(Flags::NOSCRIPT);

/// Builds the spec of a HOTKEYS subcommand.
const fn spec(name: &'static str, arity: i32, usage: &'static str, summary: &'static str) -> Spec {
    let tips = &["request_policy:special"];
    Spec {
        name,
        arity,
        scope: Some(Scope::Leader),
        flags: ADMIN,
        group: "server",
        since: "8.6.0",
        summary,
        usage,
        tips,
        ..SPEC
    }
}

const START_USAGE: &str = "METRICS count [CPU] [NET] [COUNT k] [DURATION seconds] [SAMPLE ratio] \
    [SLOTS count slot [slot ...]]";

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            flags: Flags::CONTAINER,
            tips: &[],
            ..spec("hotkeys", -2, "", "A container for hot-key commands.")
        },
        ServerHandler::Container,
    ),
    (spec("hotkeys|start", -2, START_USAGE, "Starts tracking hot keys."), ServerHandler::Server(start)),
    (spec("hotkeys|stop", 2, "", "Stops tracking and keeps the results."), ServerHandler::Server(stop)),
    (
        Spec {
            tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
            ..spec("hotkeys|get", 2, "", "Returns the hottest keys.")
        },
        ServerHandler::Server(get),
    ),
    (spec("hotkeys|reset", 2, "", "Discards the results."), ServerHandler::Server(reset)),
    (
        Spec {
            flags: Flags::LOADING.with(Flags::STALE),
            since: "8.6.1",
            tips: &[],
            ..spec("hotkeys|help", 2, "", "Returns help for the subcommands.")
        },
        ServerHandler::Server(help),
    ),
];

const RUNNING: CmdError = CmdError::new("ERR hotkey tracking session already in progress");
const STILL_RUNNING: CmdError = CmdError::new("ERR hotkey tracking session in progress, stop tracking first");
const NO_METRICS: CmdError = CmdError::new("ERR METRICS parameter is required");
const METRICS_COUNT: CmdError = CmdError::new("ERR METRICS count must be > 0 and <= 2");
const METRICS_TOO_FEW: CmdError =
    CmdError::new("ERR METRICS count does not match number of metric types provided");
const METRICS_UNKNOWN: CmdError = CmdError::new("ERR METRICS no valid metrics passed. Supported: CPU|NET");
const COUNT_RANGE: CmdError = CmdError::new("ERR COUNT must be between 1 and 64");
const SAMPLE_RANGE: CmdError = CmdError::new("ERR SAMPLE ratio must be positive");
const DURATION_RANGE: CmdError = CmdError::new("ERR DURATION must be between 0 and 1000000");
const NO_CLUSTER: CmdError = CmdError::new("ERR SLOTS parameter cannot be used in non-cluster mode");
const SLOTS_REPEATED: CmdError = CmdError::new("ERR SLOTS parameter already specified");
const SLOTS_COUNT: CmdError = CmdError::new("ERR SLOTS count must be between 1 and 16384");
const SLOTS_TOO_FEW: CmdError = CmdError::new("ERR not enough slot numbers provided");
const DUPLICATE_SLOT: CmdError = CmdError::new("ERR duplicate slot number");

/// Default number of keys to report.
const DEFAULT_COUNT: usize = 10;
const MAX_DURATION_S: i64 = 1_000_000;
/// Larger sampling ratios are clamped to this value, which samples only about one command in a million.
const MAX_SAMPLE_RATIO: i64 = 1 << 20;

fn start(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (now, cpu_time) = (ctx.server.time.now, cpu_time());
    if ctx.server.stats.hot_keys.has_active_session(now.mono(), cpu_time) {
        return Err(RUNNING);
    }
    let cluster = ctx.server.cluster.node().filter(|_| ctx.server.cluster.is_sharded(&ctx.server.config));
    let options = parse_options(&mut ArgCursor::new(ctx.args, 2), cluster)?;
    ctx.server.stats.hot_keys.start_session(options, now, cpu_time);
    ctx.server.refresh_derived_state();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn parse_options(
    cursor: &mut ArgCursor<'_>,
    cluster: Option<&ClusterState>,
) -> Result<HotkeysOptions, CmdError> {
    let mut options = HotkeysOptions { count: DEFAULT_COUNT, sample: 1, ..HotkeysOptions::default() };
    let mut has_metrics = false;
    while !cursor.is_done() {
        if cursor.take_keyword("metrics") {
            parse_metrics(cursor, &mut options)?;
            has_metrics = true;
        } else if cursor.take_keyword("count") {
            options.count =
                usize::try_from(cursor.int()?).ok().filter(|n| (1..=64).contains(n)).ok_or(COUNT_RANGE)?;
        } else if cursor.take_keyword("duration") {
            options.duration_s = int_in(cursor.take()?, 0, MAX_DURATION_S, DURATION_RANGE)? as u64;
        } else if cursor.take_keyword("sample") {
            let ratio = cursor.int()?.min(MAX_SAMPLE_RATIO);
            options.sample = u64::try_from(ratio).ok().filter(|ratio| *ratio > 0).ok_or(SAMPLE_RANGE)?;
        } else if cursor.take_keyword("slots") {
            parse_slots(cursor, &mut options, cluster.ok_or(NO_CLUSTER)?)?;
        } else {
            return Err(error::SYNTAX);
        }
    }
    if has_metrics { Ok(options) } else { Err(NO_METRICS) }
}

/// Parses `count slot ...`. The slots must be distinct, and this node's shard must own or be importing each
/// slot.
fn parse_slots(
    cursor: &mut ArgCursor<'_>,
    options: &mut HotkeysOptions,
    cluster: &ClusterState,
) -> Result<(), CmdError> {
    if !options.slots.is_empty() {
        return Err(SLOTS_REPEATED);
    }
    let count = int_in(cursor.take()?, 1, i64::from(SLOTS), SLOTS_COUNT).map_err(|_| SLOTS_COUNT)?;
    for _ in 0..count {
        let slot = parse_slot(cursor.take().map_err(|_| SLOTS_TOO_FEW)?)?;
        if !cluster.owns_or_imports(slot) {
            return Err(CmdError::text(format!("ERR slot {slot} not handled by this node")));
        }
        let index = options.slots.binary_search(&slot).err().ok_or(DUPLICATE_SLOT)?;
        options.slots.insert(index, slot);
    }
    Ok(())
}

/// Parses `count name ...`. Unknown metric names are ignored, as in Redis.
fn parse_metrics(cursor: &mut ArgCursor<'_>, options: &mut HotkeysOptions) -> Result<(), CmdError> {
    let count = cursor.int().ok().filter(|count| (1..=2).contains(count)).ok_or(METRICS_COUNT)?;
    const OPTIONS: [&str; 5] = ["metrics", "count", "duration", "sample", "slots"];
    for _ in 0..count {
        let Some(name) = cursor.peek() else { return Err(METRICS_TOO_FEW) };
        if OPTIONS.iter().any(|option| name.eq_ignore_ascii_case(option.as_bytes())) {
            return Err(METRICS_TOO_FEW);
        }
        if cursor.take_keyword("cpu") {
            if std::mem::replace(&mut options.cpu, true) {
                return Err(CmdError::new("ERR METRICS CPU defined more than once!"));
            }
        } else if cursor.take_keyword("net") {
            if std::mem::replace(&mut options.net, true) {
                return Err(CmdError::new("ERR METRICS NET defined more than once!"));
            }
        } else {
            cursor.take()?;
        }
    }
    if options.cpu || options.net { Ok(()) } else { Err(METRICS_UNKNOWN) }
}

/// Replies null instead of an error if no session is active, because clients send STOP unconditionally.
fn stop(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let running = ctx.server.stats.hot_keys.stop_session(ctx.server.time.now.mono(), cpu_time());
    ctx.server.refresh_derived_state();
    if running {
        ctx.client.reply.ok()
    } else {
        ctx.client.reply.null()
    }
    Ok(Outcome::Done)
}

fn reset(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let hot_keys = &mut ctx.server.stats.hot_keys;
    if hot_keys.has_active_session(ctx.server.time.now.mono(), cpu_time()) {
        return Err(STILL_RUNNING);
    }
    hot_keys.discard_session();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

pub(crate) fn cpu_time() -> CpuTime {
    let usage = process::cpu_usage();
    CpuTime { user_us: usage.user_us, sys_us: usage.sys_us }
}

fn get(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (now, cpu_time) = (ctx.server.time.now.mono(), cpu_time());
    let active = ctx.server.stats.hot_keys.has_active_session(now, cpu_time);
    // Show key names only if the user may read all keys. Long names are stored truncated, so they cannot be
    // checked against the user's key patterns.
    let shows_keys = ctx.client.can_read_all_keys();
    let reply = &mut ctx.client.reply;
    let Some(session) = ctx.server.stats.hot_keys.session() else {
        reply.null();
        return Ok(Outcome::Done);
    };
    let CpuTime { user_us, sys_us } = session.cpu_time_used(cpu_time);
    let (options, totals) = (session.options(), session.totals());
    let (cpu, net) = (options.cpu, options.net);
    let has_slot_filter = !options.slots.is_empty();
    let is_sampled = has_slot_filter && options.sample > 1;
    reply.array(1);
    let slot_fields = 2 * (usize::from(has_slot_filter) + usize::from(is_sampled));
    reply.map(7 + slot_fields + 3 * usize::from(cpu) + 2 * usize::from(net));
    let mut int = |name: &str, value: u64| {
        reply.bulk_str(name);
        reply.int(value as i64);
    };
    int("tracking-active", u64::from(active));
    int("sample-ratio", options.sample);
    if is_sampled {
        int("sampled-commands-selected-slots-us", totals.sampled.ns / 1000);
        int("net-bytes-sampled-commands-selected-slots", totals.sampled.bytes);
    }
    if has_slot_filter {
        int("all-commands-selected-slots-us", totals.selected.ns / 1000);
        int("net-bytes-all-commands-selected-slots", totals.selected.bytes);
    }
    int("all-commands-all-slots-us", totals.all.ns / 1000);
    int("net-bytes-all-commands-all-slots", totals.all.bytes);
    int("collection-start-time-unix-ms", session.start_time().as_ms() as u64);
    int("collection-duration-ms", session.duration_ms(now));
    if cpu {
        int("total-cpu-time-user-ms", user_us / 1000);
        int("total-cpu-time-sys-ms", sys_us / 1000);
    }
    if net {
        int("total-net-bytes", session.key_bytes());
    }
    reply.bulk_str("selected-slots");
    let cluster = ctx.server.cluster.node();
    let is_local = |slot: &u16| cluster.is_none_or(|cluster| cluster.owns_or_imports(*slot));
    if has_slot_filter {
        reply_slots(reply, options.slots.iter().copied());
    } else {
        reply_slots(reply, (0..SLOTS).filter(is_local));
    }
    let mut list = |name: &str, keys: Vec<WeightedKey>, unit: u64| {
        let keys = if shows_keys { keys } else { Vec::new() };
        reply.bulk_str(name);
        reply.array(2 * keys.len());
        for hot in keys {
            reply.bulk(&hot.key);
            reply.int(hot.weight.div_ceil(unit) as i64);
        }
    };
    if cpu {
        list("by-cpu-time-us", session.by_ns(), 1000);
    }
    if net {
        list("by-net-bytes", session.by_bytes(), 1);
    }
    Ok(Outcome::Done)
}

/// Writes slots as `[first, last]` ranges. A single slot is a one-element array.
fn reply_slots(reply: &mut Reply, slots: impl Iterator<Item = u16>) {
    let mut ranges: Vec<Vec<u16>> = Vec::new();
    for slot in slots {
        match ranges.last_mut() {
            Some(range) if range.last().is_some_and(|last| last + 1 == slot) => {
                range.truncate(1);
                range.push(slot);
            }
            _ => ranges.push(vec![slot]),
        }
    }
    reply.array(ranges.len());
    for range in ranges {
        reply.array(range.len());
        for slot in &range {
            reply.int(i64::from(*slot));
        }
    }
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    crate::server::commands::help(
        ctx,
        "HOTKEYS",
        &[
            "START METRICS <count> [CPU] [NET] [COUNT <k>] [DURATION <seconds>] [SAMPLE <ratio>]",
            "      [SLOTS <count> <slot> ...]",
            "    Start tracking CPU time (CPU) and network bytes (NET) per key, for all commands or for one",
            "    in <ratio>.",
            "STOP",
            "    Stop tracking and keep the results.",
            "GET",
            "    Return the top <k> keys (default: 10) and the totals.",
            "RESET",
            "    Discard the results.",
        ],
    );
    Ok(Outcome::Done)
}
