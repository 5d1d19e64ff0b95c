//! Applies process-level options: the OOM score, the crash handler, the watchdog and jemalloc's background
//! thread.

use super::Server;
use aikv_config::{OomClass, OomScoreAdj};
use aikv_sys::log;
use aikv_sys::{alloc, crash, process};

/// Minimum watchdog period. An idle event loop sleeps for less than this, so idle time cannot trigger the
/// watchdog.
const WATCHDOG_MIN_MS: u64 = 500;

impl Server {
    /// Updates the process title if `set-proc-title` is enabled.
    pub(crate) fn set_process_title(&self) {
        if self.config.set_proc_title {
            process::set_title(&self.process_title());
        }
    }

    /// Returns the mode that INFO and HELLO report. `is_service` is true for a client of the service port
    /// (`cluster-mode single`), where the server always reports `standalone`.
    pub(crate) fn mode(&self, is_service: bool) -> &'static str {
        if self.config.cluster_enabled && !is_service { "cluster" } else { "standalone" }
    }

    fn process_title(&self) -> String {
        let config = &self.config;
        let port = if config.port > 0 { config.port } else { config.tls_port };
        let address = match config.bind.first() {
            Some(bind) if port > 0 => format!("{}:{port}", bind.trim_start_matches('-')),
            _ => config.unixsocket.clone(),
        };
        let (port, tls_port) = (config.port.to_string(), config.tls_port.to_string());
        let variables = [
            ("{title}", self.env.process.argv0.as_str()),
            ("{listen-addr}", address.as_str()),
            ("{server-mode}", if config.cluster_enabled { "[cluster]" } else { "" }),
            ("{port}", port.as_str()),
            ("{tls-port}", tls_port.as_str()),
            ("{unixsocket}", config.unixsocket.as_str()),
            ("{config-file}", self.env.process.config_file.as_str()),
        ];
        let expand = |text: String, (name, value): (&str, &str)| text.replace(name, value);
        variables.into_iter().fold(config.proc_title_template.clone(), expand).trim_end().to_string()
    }

    /// Applies the process-level options at startup. Failures are logged and are not fatal.
    pub(crate) fn tune_process(&mut self) {
        self.apply_watchdog();
        for applied in [self.apply_oom_score(), self.apply_jemalloc_thread()] {
            if let Err(error) = applied {
                log::warn!("{error}");
            }
        }
    }

    pub(super) fn apply_crash_log(&self) {
        if !self.config.crash_log_enabled {
            return crash::remove_crash_handler();
        }
        if let Err(error) = crash::install_crash_handler(env!("AIKV_GIT_SHA1")) {
            log::warn!("Failed to install the crash handler: {error}");
        }
    }

    /// Restarts the watchdog timer. Every cron run calls this, so the timer fires only if the event loop is
    /// stuck.
    pub(super) fn apply_watchdog(&self) {
        let period_ms = u64::from(self.config.watchdog_period);
        crash::set_watchdog(if period_ms > 0 { period_ms.max(WATCHDOG_MIN_MS) } else { 0 });
    }

    pub(super) fn apply_jemalloc_thread(&self) -> Result<(), String> {
        if alloc::set_background_thread(self.config.jemalloc_bg_thread) {
            Ok(())
        } else {
            Err("Failed to configure the jemalloc background thread".to_owned())
        }
    }

    /// Sets the OOM score for the current role, or restores the original score if `oom-score-adj` is `no`.
    pub(super) fn apply_oom_score(&mut self) -> Result<(), String> {
        let score = match (self.config.oom_score_adj, self.env.process.oom_base) {
            (OomScoreAdj::No, None) => return Ok(()),
            (OomScoreAdj::No, base) => base,
            _ => {
                self.env.process.oom_base = self.env.process.oom_base.or_else(process::oom_score_adj);
                let class = if self.lifecycle.is_replica() { OomClass::Replica } else { OomClass::Primary };
                self.config.oom_score(class, self.env.process.oom_base)
            }
        };
        let set = |score| process::set_oom_score_adj(score).inspect_err(log_oom_error);
        match score.map(set) {
            Some(Ok(())) => {
                if self.config.oom_score_adj == OomScoreAdj::No {
                    self.env.process.oom_base = None;
                }
                Ok(())
            }
            _ => Err("Failed to set current oom_score_adj. Check server logs.".to_owned()),
        }
    }
}

fn log_oom_error(error: &std::io::Error) {
    log::warn!("Unable to write oom_score_adj: {error}");
}
