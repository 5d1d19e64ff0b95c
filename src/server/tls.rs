//! Loads and reloads the TLS certificates and keys.

use crate::environment::{Environment, NetOp};
use aikv_config::Config;
use aikv_sys::clock::Now;
use aikv_sys::log;
use aikv_tls::{self as tls, TlsContext, TlsError};

impl Environment {
    /// Loads the configured certificates and keys with `load`. Established connections keep their old TLS
    /// context.
    pub(crate) fn load_tls(
        &mut self,
        config: &Config,
        load: fn(&Config) -> Result<Option<TlsContext>, TlsError>,
    ) -> Result<(), String> {
        // Record the file versions first, so that a change during loading triggers another reload.
        let versions = tls::file_versions(config);
        self.tls = load(config).map_err(|error| error.to_string())?;
        self.tls_expiries = self.tls.iter().flat_map(|_| tls::certificate_expiries(config)).collect();
        self.tls_watch.mark_loaded(versions);
        // Close the cached MIGRATE connections, because they use either the old certificates or no TLS.
        self.migrate_conns = Default::default();
        self.request(NetOp::ReloadClusterTls);
        Ok(())
    }

    /// Reloads certificates and keys, and keeps the old ones on failure.
    pub(crate) fn reload_certificates(&mut self, config: &Config) {
        if let Err(error) = self.try_reload_certificates(config) {
            log_reload_failure(&error);
        }
    }

    /// Reloads certificates and keys if their files have changed (`tls-auto-reload-interval`).
    pub(super) fn maybe_reload_certificates(&mut self, config: &Config, now: Now) {
        let period_ms = config.tls_auto_reload_interval * 1000;
        if self.tls.is_some()
            && self.tls_watch.poll_changed(config, period_ms, now.mono())
            && let Err(error) = self.try_reload_certificates(config)
            && self.tls_watch.record_failure(&error)
        {
            log_reload_failure(&error);
        }
    }

    fn try_reload_certificates(&mut self, config: &Config) -> Result<(), String> {
        self.load_tls(config, TlsContext::reload)?;
        if self.tls.is_some() {
            log::info!("Reloaded TLS certificates and keys");
        }
        Ok(())
    }
}

fn log_reload_failure(error: &str) {
    log::error!("Failed to reload TLS certificates, keeping the old ones: {error}");
}
