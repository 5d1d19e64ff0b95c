//! Loads and reloads the TLS certificates and keys.

use super::Server;
use super::environment::NetOp;
use aikv_sys::log;
use aikv_tls::{self as tls, TlsContext};

impl Server {
    /// Loads the configured certificates and keys. Established connections keep their old TLS context.
    pub(crate) fn load_tls(&mut self) -> Result<(), String> {
        // Record the file versions first, so that a change during loading triggers another reload.
        let versions = tls::file_versions(&self.config);
        self.env.tls = TlsContext::load(&self.config).map_err(|error| error.to_string())?;
        self.env.tls_expiries =
            self.env.tls.iter().flat_map(|_| tls::certificate_expiries(&self.config)).collect();
        self.env.tls_watch.mark_loaded(versions);
        // Close the cached MIGRATE connections, because they use either the old certificates or no TLS.
        self.env.migrate_conns = Default::default();
        self.env.request(NetOp::ReloadClusterTls);
        Ok(())
    }

    /// Reloads certificates and keys, and keeps the old ones on failure.
    pub(crate) fn reload_certificates(&mut self) {
        match self.load_tls() {
            Ok(()) if self.env.tls.is_none() => {}
            Ok(()) => log::info!("Reloaded TLS certificates and keys"),
            Err(error) => {
                log::error!("Failed to reload TLS certificates, keeping the old ones: {error}");
            }
        }
    }

    /// Reloads certificates and keys if their files have changed (`tls-auto-reload-interval`).
    pub(super) fn maybe_reload_certificates(&mut self) {
        let period_ms = self.config.tls_auto_reload_interval * 1000;
        let now = self.time.now.mono();
        if self.env.tls.is_some() && self.env.tls_watch.poll_changed(&self.config, period_ms, now) {
            self.reload_certificates();
        }
    }
}
