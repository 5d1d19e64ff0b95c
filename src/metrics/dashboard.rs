//! The built-in dashboard: a self-contained HTML page and the JSON that it polls from `/data`.

use super::history::{MetricsHistory, Row};
use super::{MetricsSnapshot, info_fields, json};
use crate::stats::slowlog::SlowLogEntry;
use std::fmt::Write;

pub const HTML: &str = include_str!("dashboard.html");

/// Renders the body of `/data`: the history rows newer than `since_ms` (Unix time), the slow log and the
/// current INFO fields.
pub fn render_data(snapshot: &MetricsSnapshot, history: &MetricsHistory, since_ms: i64) -> String {
    let mut out = String::with_capacity(32 * 1024);
    write!(out, "{{\"now\":{},\"names\":", snapshot.wall_ms).expect("writing to a String cannot fail");
    json::list(&mut out, Row::NAMES, |out, name| json::string(out, name));
    out.push_str(",\"rows\":");
    history.write_json(since_ms, &mut out);
    write!(out, ",\"keys\":{}", snapshot.access.show_keys).expect("writing to a String cannot fail");
    out.push_str(",\"trouble\":");
    json::string(&mut out, snapshot.unhealthy_reason.as_deref().unwrap_or_default());
    out.push_str(",\"slow\":");
    json::list(&mut out, &snapshot.slowlog, write_slowlog_entry);
    out.push_str(",\"info\":{");
    for (i, (_, name, value)) in info_fields(&snapshot.info).enumerate() {
        if i > 0 {
            out.push(',');
        }
        json::string(&mut out, name);
        out.push(':');
        json::string(&mut out, value);
    }
    out.push_str("}}");
    out
}

fn write_slowlog_entry(out: &mut String, entry: &SlowLogEntry) {
    write!(out, "{{\"id\":{},\"at\":{},\"us\":{},\"args\":", entry.id, entry.unix_seconds, entry.value)
        .expect("writing to a String cannot fail");
    json::list(out, &entry.args, |out, arg| json::bytes(out, arg));
    out.push_str(",\"client\":");
    json::string(out, &entry.client_addr);
    out.push('}');
}
