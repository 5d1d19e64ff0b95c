//! The end of `import-mode`, on a standalone server or a cluster node.

use crate::cluster::settings::options::OptionValues;
use crate::server::Server;
use crate::server::settings::options::put_into_effect;
use aikv_db::client_id::IMPORT_CLIENT_NAME;
use aikv_sys::log;

impl Server {
    /// Closes the connections of an import unless `import-mode` is on, so that the import cannot overwrite
    /// the writes of this server's own clients.
    pub(super) fn fence_imports(&mut self) {
        if !self.config.import_mode {
            self.cron.import_seen_at = None;
            let imports = self.clients.iter().filter(|client| client.flags.is_import_source);
            for index in Vec::from_iter(imports.map(|client| client.index)) {
                self.with_sessions(|sessions| sessions.close_after_released_replies(index));
            }
        }
    }

    /// Ends the `import-mode` of a killed `aikv import`, which cannot resume. As in Valkey, the mode outlasts
    /// the connections of any other tool.
    pub(super) fn end_abandoned_import(&mut self) {
        const RECONNECT_MS: u64 = 10_000;
        let now = self.time.now.mono();
        let Some(seen_at) = self.cron.import_seen_at.take().filter(|_| self.config.import_mode) else {
            return;
        };
        if self.clients.iter().any(|client| client.info.name == IMPORT_CLIENT_NAME) {
            self.cron.import_seen_at = Some(now);
        } else if now.ms_since(seen_at) < RECONNECT_MS {
            self.cron.import_seen_at = Some(seen_at);
        } else {
            log::warn!("Ending import-mode, because aikv import has gone. Its copy may be incomplete");
            put_into_effect(self, &OptionValues::from_pairs([(&b"import-mode"[..], &b"no"[..])].into_iter()));
            self.fence_imports();
        }
    }
}
