//! LATENCY: the spikes that the latency monitor recorded, and the histograms of commands.

use crate::server::{Server, ServerCtx, ServerHandler};
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};
use aikv_db::command::table::Command;
use aikv_db::stats::latency::LatencySeries;
use aikv_sys::util::text::lowercase;
use std::fmt::Write;

const ADMIN: Flags = Flags::ADMIN.with(Flags::NOSCRIPT).with(Flags::LOADING).with(Flags::STALE);
const TIPS: &[&str] = &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"];

/// Builds the spec of a LATENCY subcommand.
const fn spec(name: &'static str, arity: i32, usage: &'static str, summary: &'static str) -> Spec {
    Spec {
        name,
        arity,
        scope: Some(Scope::Leader),
        flags: ADMIN,
        group: "server",
        since: "2.8.13",
        summary,
        usage,
        tips: TIPS,
        ..SPEC
    }
}

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            flags: Flags::CONTAINER,
            tips: &[],
            complexity: "Depends on subcommand.",
            ..spec("latency", -2, "", "Reports the delays that the latency monitor recorded.")
        },
        ServerHandler::Container,
    ),
    (
        spec("latency|latest", 2, "", "Lists the last and the longest delay of each event."),
        ServerHandler::Server(latest),
    ),
    (
        spec("latency|history", 3, "event", "Lists the recorded delays of one event with their times."),
        ServerHandler::Server(history),
    ),
    (
        Spec {
            tips: &["request_policy:all_nodes", "response_policy:agg_sum"],
            ..spec(
                "latency|reset",
                -2,
                "[event [event ...]]",
                "Forgets the delays of the named events, or of all.",
            )
        },
        ServerHandler::Server(reset),
    ),
    (
        spec("latency|graph", 3, "event", "Draws the delays of one event as text."),
        ServerHandler::Server(graph),
    ),
    (
        spec("latency|doctor", 2, "", "Explains the recorded delays, and suggests remedies."),
        ServerHandler::Server(doctor),
    ),
    (
        Spec {
            since: "7.0.0",
            complexity: "O(N) where N is the number of commands with latency information being retrieved.",
            ..spec(
                "latency|histogram",
                -2,
                "[command [command ...]]",
                "Counts the calls of each command by how long they ran.",
            )
        },
        ServerHandler::Server(histogram),
    ),
    (
        Spec {
            flags: Flags::LOADING.with(Flags::STALE),
            tips: &[],
            ..spec("latency|help", 2, "", "Returns help for the subcommands.")
        },
        ServerHandler::Server(help),
    ),
];

fn latest(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let latency = &ctx.server.stats.latency;
    let reply = &mut ctx.client.reply;
    reply.array(latency.iter().count());
    for (event, series) in latency.iter() {
        let last = series.samples.back().expect("a series has samples");
        reply.array(4);
        reply.bulk_str(event);
        reply.int(last.unix_seconds);
        reply.int(last.ms as i64);
        reply.int(series.max_ms as i64);
    }
    Ok(Outcome::Done)
}

fn history(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let series = ctx.server.stats.latency.get(&lowercase(ctx.args.get(2)));
    let reply = &mut ctx.client.reply;
    reply.array(series.map_or(0, |s| s.samples.len()));
    for sample in series.iter().flat_map(|s| &s.samples) {
        reply.array(2);
        reply.int(sample.unix_seconds);
        reply.int(sample.ms as i64);
    }
    Ok(Outcome::Done)
}

fn reset(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let latency = &mut ctx.server.stats.latency;
    let count = match ctx.args.len() {
        2 => latency.reset(None),
        _ => ctx.args.iter().skip(2).map(|event| latency.reset(Some(&lowercase(event)))).sum(),
    };
    ctx.client.reply.len_int(count);
    Ok(Outcome::Done)
}

/// Width of the graph: one column per sample, the newest on the right.
const GRAPH_COLUMNS: usize = 80;
/// Height of the graph.
const GRAPH_LINES: usize = 4;

fn graph(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let event = lowercase(ctx.args.get(2));
    let Some(series) = ctx.server.stats.latency.get(&event) else {
        let text = format!("ERR No samples available for event '{event}'");
        return Err(CmdError::text(text));
    };
    let now_s = ctx.server.time.now.wall_ms / 1000;
    let text = draw(&event, series, now_s);
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// Draws one bar per sample, with the sample's age written vertically below it.
fn draw(event: &str, series: &LatencySeries, now_s: i64) -> String {
    let skip = series.samples.len().saturating_sub(GRAPH_COLUMNS);
    let samples: Vec<_> = series.samples.iter().skip(skip).collect();
    let high = samples.iter().map(|s| s.ms).max().unwrap_or(0);
    let low = samples.iter().map(|s| s.ms).min().unwrap_or(0);
    let mut out = format!("{event} - high {high} ms, low {low} ms (all time high {} ms)\n", series.max_ms);
    out.push_str(&"-".repeat(GRAPH_COLUMNS));
    out.push('\n');
    let height = |ms: u64| match high - low {
        0 => GRAPH_LINES,
        range => 1 + ((ms - low) as usize * (GRAPH_LINES - 1)) / range as usize,
    };
    for line in (1..=GRAPH_LINES).rev() {
        let mark = |ms: u64| match height(ms) {
            h if h == line => '#',
            h if h > line => '|',
            _ => ' ',
        };
        let bars: String = samples.iter().map(|s| mark(s.ms)).collect();
        writeln!(out, "{}", bars.trim_end()).expect("writing to a String cannot fail");
    }
    let ages: Vec<String> = samples.iter().map(|s| age(now_s - s.unix_seconds)).collect();
    let rows = ages.iter().map(String::len).max().unwrap_or(0);
    out.push('\n');
    for row in 0..rows {
        let line: String = ages.iter().map(|a| a.as_bytes().get(row).map_or(' ', |b| *b as char)).collect();
        writeln!(out, "{}", line.trim_end()).expect("writing to a String cannot fail");
    }
    out
}

/// Formats an age in the largest unit that fits.
fn age(seconds: i64) -> String {
    match seconds {
        ..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..86_400 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

fn doctor(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let text = diagnose(ctx.server);
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// The explanation that LATENCY DOCTOR prints for each event.
const ADVICE: &[(&str, &str)] = &[
    ("command", "A command was slow. Check SLOWLOG GET; prefer SCAN to KEYS, and HSCAN for big hashes."),
    ("fast-command", "O(1) or O(log N) commands were slow. The host may be overloaded or swapping."),
    ("eviction-cycle", "Keys were evicted to stay within maxmemory. Raise the limit or store less."),
    ("expire-cycle", "Many keys expired at once. Add jitter to their TTLs."),
    ("aof-write", "Writing the AOF was slow. The disk is busy, possibly with other processes."),
    ("aof-fsync-always", "fsync was slow. Use a faster disk or 'appendfsync everysec'."),
    ("snapshot-copy", "A write copied a large string or JSON document. Consider snapshot-method fork."),
    ("snapshot-scan", "The scan for a snapshot was slow. The host may be overloaded or swapping."),
    ("fork", "fork was slow. Add free memory to the host and disable transparent huge pages."),
];

fn diagnose(server: &Server) -> String {
    let threshold_ms = server.config.latency_monitor_threshold;
    if threshold_ms == 0 {
        return "The latency monitor is off in this AiKv instance. Enable it with \
                'CONFIG SET latency-monitor-threshold <milliseconds>' and check again later.\n"
            .to_string();
    }
    let mut out = String::new();
    for (event, series) in server.stats.latency.iter() {
        let n = series.samples.len() as u64;
        let mean = series.samples.iter().map(|s| s.ms).sum::<u64>() / n.max(1);
        writeln!(out, "{event}: {n} latency spikes (mean {mean} ms, worst {} ms).", series.max_ms)
            .expect("writing to a String cannot fail");
        if let Some((_, advice)) = ADVICE.iter().find(|(name, _)| *name == event) {
            writeln!(out, "  {advice}").expect("writing to a String cannot fail");
        }
    }
    if out.is_empty() {
        return format!("No latency spike above {threshold_ms} ms was observed so far.\n");
    }
    out
}

fn histogram(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let commands: Vec<&'static Command> = match ctx.args.len() {
        2 => ctx.server.table.commands().to_vec(),
        _ => ctx.args.iter().skip(2).flat_map(|name| commands_named(ctx.server, name)).collect(),
    };
    let histograms: Vec<_> = commands
        .into_iter()
        .filter_map(|c| Some((c.spec.name, ctx.server.stats.commands.get(c.id).durations.as_ref()?)))
        .collect();
    let reply = &mut ctx.client.reply;
    reply.map(histograms.len());
    for (name, durations) in histograms {
        reply.bulk_str(name);
        reply.map(2);
        reply.bulk_str("calls");
        reply.int(durations.count() as i64);
        reply.bulk_str("histogram_usec");
        let powers = durations.powers_of_two_us();
        reply.map(powers.len());
        for (us, count) in powers {
            reply.int(us as i64);
            reply.int(count as i64);
        }
    }
    Ok(Outcome::Done)
}

/// Returns the named command and its subcommands.
fn commands_named(server: &Server, name: &[u8]) -> Vec<&'static Command> {
    let Some((container, sub)) =
        name.iter().position(|b| *b == b'|').map(|at| (&name[..at], &name[at + 1..]))
    else {
        let Some(command) = server.table.get(name) else { return Vec::new() };
        return std::iter::once(command).chain(command.subcommands.iter().map(|(_, c)| *c)).collect();
    };
    let found = server.table.get(container).and_then(|c| aikv_db::command::table::subcommand(c, sub));
    found.into_iter().collect()
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    crate::server::commands::help(
        ctx,
        "LATENCY",
        &[
            "DOCTOR",
            "    Return a human-readable latency report.",
            "GRAPH <event>",
            "    Return an ASCII graph of an event's latency spikes.",
            "HISTORY <event>",
            "    Return the timestamp and duration in milliseconds of an event's spikes.",
            "LATEST",
            "    Return the last spike of each event.",
            "RESET [<event> ...]",
            "    Reset the data of the named events (default: all).",
            "HISTOGRAM [<command> ...]",
            "    Return the cumulative distribution of latencies of commands.",
        ],
    );
    Ok(Outcome::Done)
}
