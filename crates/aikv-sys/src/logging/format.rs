//! Formats the lines of the server log. The logfmt and JSON formats have the fields, level names and
//! timestamps of Valkey, so that log pipelines written for Valkey can parse them.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

use log::{Level, Record};

use crate::util::text::UtcTime;
use crate::{fork, process};

/// The layout of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineFormat {
    /// `<time> <level> <target>: <message>`.
    Plain,
    /// `key=value` pairs.
    Logfmt,
    /// One JSON object.
    Json,
}

/// The format of the time in a log line. All times are in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeFormat {
    /// ISO 8601 in plain lines, and `22 Nov 2026 13:18:30.874` in the other formats.
    Legacy,
    /// An ISO 8601 date and time.
    Iso8601,
    /// Unix time in milliseconds.
    Milliseconds,
}

/// The complete format of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogFormat {
    /// The layout of the fields (`log-format`).
    pub line: LineFormat,
    /// The format of the timestamp (`log-timestamp-format`).
    pub time: TimeFormat,
}

static IS_REPLICA: AtomicBool = AtomicBool::new(false);

/// Sets the role that structured log lines report.
pub fn set_replica(is_replica: bool) {
    IS_REPLICA.store(is_replica, Ordering::Relaxed);
}

impl LogFormat {
    pub(crate) const DEFAULT: LogFormat = LogFormat { line: LineFormat::Plain, time: TimeFormat::Legacy };

    /// Packs the format into a byte, so that it fits in an atomic.
    pub(super) const fn encode(self) -> u8 {
        (self.line as u8) << 4 | self.time as u8
    }

    pub(super) fn decode(byte: u8) -> LogFormat {
        let lines = [LineFormat::Plain, LineFormat::Logfmt, LineFormat::Json];
        let times = [TimeFormat::Legacy, TimeFormat::Iso8601, TimeFormat::Milliseconds];
        LogFormat { line: lines[usize::from(byte >> 4)], time: times[usize::from(byte & 15)] }
    }

    /// Returns the line for `record`, including the newline.
    pub(super) fn line(self, now_ms: i64, record: &Record<'_>) -> Vec<u8> {
        let mut line = Vec::with_capacity(128);
        let time = self.timestamp(now_ms);
        let (pid, role, level) = (process::pid(), role(), structured_level(record.level()));
        let message = record.args().to_string();
        let quoted = || serde_json::Value::from(message.as_str());
        // Writing to a Vec cannot fail.
        let _ = match self.line {
            LineFormat::Plain => {
                let (level, target) = (record.level(), target_of(record));
                writeln!(line, "{time} {level:<5} {target}: {}", escape_controls(&message))
            }
            LineFormat::Logfmt => {
                writeln!(
                    line,
                    "pid={pid} role={role} timestamp=\"{time}\" level={level} message={}",
                    quoted()
                )
            }
            LineFormat::Json => writeln!(
                line,
                r#"{{"pid":{pid},"role":"{role}","timestamp":"{time}","level":"{level}","message":{}}}"#,
                quoted()
            ),
        };
        line
    }

    fn timestamp(self, now_ms: i64) -> String {
        const MONTHS: [&str; 12] =
            ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
        let time = UtcTime::from_unix_ms(now_ms);
        match self.time {
            TimeFormat::Milliseconds => now_ms.to_string(),
            TimeFormat::Legacy if self.line != LineFormat::Plain => {
                let UtcTime { year, month, day, hour, minute, second, millisecond } = time;
                let month = MONTHS[month as usize - 1];
                format!("{day:02} {month} {year} {hour:02}:{minute:02}:{second:02}.{millisecond:03}")
            }
            TimeFormat::Legacy | TimeFormat::Iso8601 => time.to_string(),
        }
    }
}

fn role() -> &'static str {
    if fork::in_child() {
        "RDB/AOF"
    } else if IS_REPLICA.load(Ordering::Relaxed) {
        "replica"
    } else {
        "primary"
    }
}

/// Returns Valkey's name for a level. Valkey has no error level, so the name `error` is specific to AiKv.
fn structured_level(level: Level) -> &'static str {
    match level {
        Level::Error => "error",
        Level::Warn => "warning",
        Level::Info => "notice",
        Level::Debug | Level::Trace => "debug",
    }
}

/// Returns the target to print: the crate name at info level and above, and the module path for debug and
/// trace.
fn target_of<'a>(record: &'a Record<'_>) -> &'a str {
    let target = record.target();
    if record.level() >= Level::Debug {
        return target;
    }
    target.split("::").next().unwrap_or(target)
}

/// Escapes the characters that could forge a log line or control a terminal. Tabs are harmless.
pub(super) fn escape_controls(message: &str) -> String {
    let mut escaped = String::with_capacity(message.len());
    for character in message.chars() {
        match character {
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            _ if character != '\t' && character.is_ascii_control() => {
                escaped.push_str(&format!("\\x{:02x}", u32::from(character)));
            }
            _ => escaped.push(character),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format(format: LogFormat, level: Level, target: &str, message: &str) -> String {
        assert_eq!(LogFormat::decode(format.encode()), format);
        let args = format_args!("{message}");
        let line =
            format.line(1_795_353_510_874, &Record::builder().level(level).target(target).args(args).build());
        String::from_utf8(line).unwrap().replacen(&format!("{},", process::pid()), "PID,", 1)
    }

    fn plain(level: Level, target: &str, message: &str) -> String {
        format(LogFormat::DEFAULT, level, target, message)
    }

    #[test]
    fn formats_and_escapes_plain_lines() {
        assert_eq!(
            plain(Level::Info, "aikv::server::start", "Starting AiKv server on 127.0.0.1:6379"),
            "2026-11-22T13:18:30.874Z INFO  aikv: Starting AiKv server on 127.0.0.1:6379\n"
        );
        assert_eq!(
            plain(Level::Debug, "aikv::net", "x\ty"),
            "2026-11-22T13:18:30.874Z DEBUG aikv::net: x\ty\n"
        );
        assert!(plain(Level::Warn, "aikv", "a\nb\r\x1b[0m é").ends_with("WARN  aikv: a\\nb\\r\\x1b[0m é\n"));
    }

    #[test]
    fn formats_and_escapes_json_lines() {
        let json = LogFormat { line: LineFormat::Json, time: TimeFormat::Iso8601 };
        assert_eq!(
            format(json, Level::Error, "aikv", "echo \"hi\"\n\u{1}\\ é"),
            "{\"pid\":PID,\"role\":\"primary\",\"timestamp\":\"2026-11-22T13:18:30.874Z\",\
             \"level\":\"error\",\"message\":\"echo \\\"hi\\\"\\n\\u0001\\\\ é\"}\n"
        );
    }

    #[test]
    fn formats_logfmt_lines_and_timestamps() {
        let logfmt =
            |time| format(LogFormat { line: LineFormat::Logfmt, time }, Level::Info, "aikv", "a\"\n");
        let fields = r#"role=primary timestamp="22 Nov 2026 13:18:30.874" level=notice message="a\"\n""#;
        assert_eq!(logfmt(TimeFormat::Legacy), format!("pid={} {fields}\n", process::pid()));
        assert!(logfmt(TimeFormat::Milliseconds).contains(" timestamp=\"1795353510874\" "));
    }
}
