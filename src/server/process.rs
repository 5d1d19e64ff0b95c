//! Applies process-level options: the OOM score, the watchdog and jemalloc's background thread.

use crate::environment::ProcessInfo;
use crate::lifecycle::Lifecycle;
use aikv_clients::client::PortKind;
use aikv_config::{Config, OomClass, OomScoreAdj};
use aikv_sys::log;
use aikv_sys::{alloc, crash, process};

/// Minimum watchdog period. An idle event loop sleeps for less than this, so idle time cannot trigger the
/// watchdog.
const WATCHDOG_MIN_MS: u64 = 500;

fn log_oom_error(error: &std::io::Error) {
    log::warn!("Unable to write oom_score_adj: {error}");
}

impl ProcessInfo {
    /// Updates the process title if `set-proc-title` is enabled.
    pub(crate) fn set_process_title(&self, config: &Config) {
        if config.set_proc_title {
            process::set_title(&self.process_title(config));
        }
    }

    fn process_title(&self, config: &Config) -> String {
        let port = if config.port > 0 { config.port } else { config.tls_port };
        let address = match config.bind.first() {
            Some(bind) if port > 0 => format!("{}:{port}", bind.trim_start_matches('-')),
            _ => config.unixsocket.clone(),
        };
        let (port, tls_port) = (config.port.to_string(), config.tls_port.to_string());
        let variables = [
            ("{title}", self.argv0.as_str()),
            ("{listen-addr}", address.as_str()),
            ("{server-mode}", if config.cluster_enabled { "[cluster]" } else { "" }),
            ("{port}", port.as_str()),
            ("{tls-port}", tls_port.as_str()),
            ("{unixsocket}", config.unixsocket.as_str()),
            ("{config-file}", self.config_file.as_str()),
        ];
        let expand = |text: String, (name, value): (&str, &str)| text.replace(name, value);
        variables.into_iter().fold(config.proc_title_template.clone(), expand).trim_end().to_string()
    }

    /// Applies the process-level options at startup. Failures are logged and are not fatal.
    pub(crate) fn tune_process(&mut self, config: &Config, lifecycle: &Lifecycle) {
        apply_watchdog(config);
        for applied in [self.apply_oom_score(config, lifecycle), apply_jemalloc_thread(config)] {
            if let Err(error) = applied {
                log::warn!("{error}");
            }
        }
    }

    /// Sets the OOM score for the current role, or restores the original score if `oom-score-adj` is `no`.
    pub(super) fn apply_oom_score(&mut self, config: &Config, lifecycle: &Lifecycle) -> Result<(), String> {
        let score = match (config.oom_score_adj, self.oom_base) {
            (OomScoreAdj::No, None) => return Ok(()),
            (OomScoreAdj::No, base) => base,
            _ => {
                self.oom_base = self.oom_base.or_else(process::oom_score_adj).or(Some(0));
                let class = if lifecycle.is_replica() { OomClass::Replica } else { OomClass::Primary };
                config.oom_score(class, self.oom_base)
            }
        };
        let set = |score| process::set_oom_score_adj(score).inspect_err(log_oom_error);
        match score.map(set) {
            Some(Ok(())) => {
                if config.oom_score_adj == OomScoreAdj::No {
                    self.oom_base = None;
                }
                Ok(())
            }
            _ => Err("Failed to set current oom_score_adj. Check server logs.".to_owned()),
        }
    }
}

/// Returns the mode that INFO and HELLO report on a port.
pub(crate) fn mode(config: &Config, port: PortKind) -> &'static str {
    if config.cluster_enabled && port == PortKind::Node { "cluster" } else { "standalone" }
}

/// Restarts the watchdog timer. Every cron run calls this, so the timer fires only if the event loop is
/// stuck.
pub(super) fn apply_watchdog(config: &Config) {
    let period_ms = u64::from(config.watchdog_period);
    crash::set_watchdog(if period_ms > 0 { period_ms.max(WATCHDOG_MIN_MS) } else { 0 });
}

pub(super) fn apply_jemalloc_thread(config: &Config) -> Result<(), String> {
    if alloc::set_background_thread(config.jemalloc_bg_thread) {
        Ok(())
    } else {
        Err("Failed to configure the jemalloc background thread".to_owned())
    }
}
