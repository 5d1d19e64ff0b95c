//! Settings of the process that depend on several options: daemonizing, the server log and `oom_score_adj`.

use super::{Config, LogFormat, LogTimestampFormat, OomScoreAdj, Supervised, YesNoAuto};
use aikv_sys::logging as logger;
use std::path::PathBuf;

impl Config {
    /// Returns true if the server should daemonize. A supervised server never does, because the supervisor
    /// would treat the parent's exit as the end of the service.
    pub fn should_daemonize(&self) -> bool {
        self.daemonize && !is_supervised(self.supervised)
    }

    /// Returns the settings of the server log.
    pub fn log_options(&self) -> logger::LogOptions {
        let to_file = !self.logfile.is_empty();
        logger::LogOptions {
            level: self.loglevel.filter(),
            console: match self.log_console {
                YesNoAuto::Yes => true,
                YesNoAuto::No => false,
                YesNoAuto::Auto => !to_file && !self.should_daemonize(),
            },
            file: to_file.then(|| PathBuf::from(&self.logfile)),
            rotate_bytes: self.log_rotate_size,
            rotate_count: self.log_rotate_count,
            format: self.log_line_format(),
            syslog: self.syslog_enabled.then(|| logger::SyslogOptions {
                socket: PathBuf::from(&self.syslog_socket),
                ident: self.syslog_ident.clone(),
                facility: self.syslog_facility.number(),
            }),
        }
    }

    fn log_line_format(&self) -> logger::LogFormat {
        logger::LogFormat {
            line: match self.log_format {
                LogFormat::Legacy => logger::LineFormat::Plain,
                LogFormat::Logfmt => logger::LineFormat::Logfmt,
                LogFormat::Json => logger::LineFormat::Json,
            },
            time: match self.log_timestamp_format {
                LogTimestampFormat::Legacy => logger::TimeFormat::Legacy,
                LogTimestampFormat::Iso8601 => logger::TimeFormat::Iso8601,
                LogTimestampFormat::Milliseconds => logger::TimeFormat::Milliseconds,
            },
        }
    }
}

/// Returns true if the process runs under systemd or upstart.
fn is_supervised(supervised: Supervised) -> bool {
    match supervised {
        Supervised::No => false,
        Supervised::Auto => {
            ["NOTIFY_SOCKET", "UPSTART_JOB"].iter().any(|name| std::env::var_os(name).is_some())
        }
        Supervised::Systemd | Supervised::Upstart => true,
    }
}

/// The role of a process, used as an index into `oom-score-adj-values`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OomClass {
    /// The server, as a primary.
    Primary = 0,
    /// The server, as a replica.
    Replica = 1,
    /// A fork child.
    Child = 2,
}

/// The kernel accepts scores from -1000 to 1000.
const OOM_SCORE_MAX: i32 = 1000;

impl Config {
    /// Returns the score for `class`. `base` is the process's score before any adjustment. Returns `None` if
    /// `oom-score-adj` is `no`. Also returns `None` if the adjustment is relative and `base` is unknown.
    pub fn oom_score(&self, class: OomClass, base: Option<i32>) -> Option<i32> {
        let value = self.oom_score_adj_values[class as usize];
        let score = match self.oom_score_adj {
            OomScoreAdj::No => return None,
            OomScoreAdj::Relative => base? + value,
            _ => value,
        };
        Some(score.clamp(-OOM_SCORE_MAX, OOM_SCORE_MAX))
    }
}
