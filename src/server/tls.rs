//! Loads and reloads the TLS certificates and keys.

use crate::environment::{Environment, NetOp};
use aikv_config::Config;
use aikv_sys::clock::Now;
use aikv_sys::log;
use aikv_tls::{self as tls, TlsContext};

impl Environment {
    /// Loads the configured certificates and keys. Established connections keep their old TLS context.
    pub(crate) fn load_tls(&mut self, config: &Config) -> Result<(), String> {
        // Record the file versions first, so that a change during loading triggers another reload.
        let versions = tls::file_versions(config);
        self.tls = TlsContext::load(config).map_err(|error| error.to_string())?;
        self.tls_expiries = self.tls.iter().flat_map(|_| tls::certificate_expiries(config)).collect();
        self.tls_watch.mark_loaded(versions);
        // Close the cached MIGRATE connections, because they use either the old certificates or no TLS.
        self.migrate_conns = Default::default();
        self.request(NetOp::ReloadClusterTls);
        Ok(())
    }

    /// Reloads certificates and keys, and keeps the old ones on failure.
    pub(crate) fn reload_certificates(&mut self, config: &Config) {
        match self.load_tls(config) {
            Ok(()) if self.tls.is_none() => {}
            Ok(()) => log::info!("Reloaded TLS certificates and keys"),
            Err(error) => {
                log::error!("Failed to reload TLS certificates, keeping the old ones: {error}");
            }
        }
    }

    /// Reloads certificates and keys if their files have changed (`tls-auto-reload-interval`).
    pub(super) fn maybe_reload_certificates(&mut self, config: &Config, now: Now) {
        let period_ms = config.tls_auto_reload_interval * 1000;
        let now = now.mono();
        if self.tls.is_some() && self.tls_watch.poll_changed(config, period_ms, now) {
            self.reload_certificates(config);
        }
    }
}
