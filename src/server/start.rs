//! Chooses whether the server starts as a cluster node or standalone, and starts the load of its data.

use super::persistence::state::LoadRequester;
use crate::cluster::bootstrap::should_start_in_cluster_mode;
use crate::cluster::data_files::check_node_dirs;
use crate::server::Server;
use crate::server::replication::replica::full_resync::temp_sync_path;
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::last_backup::LastBackup;
use aikv_sys::file;
use aikv_sys::log;
use std::path::Path;

impl Server {
    /// Enables automatic saves and starts loading the AOF or RDB file, if there is one. Calls `on_ready` when
    /// loading has finished.
    pub fn start_with_data(&mut self, on_ready: impl FnOnce() + Send + 'static) {
        self.with_persistence(Persistence::enable_saving);
        self.persistence.last_backup = LastBackup::open(&self.config);
        self.resources.measure_disk_at_start(&self.config);
        file::remove_stale_temp_files(Path::new("."), temp_sync_path);
        let is_node = match should_start_in_cluster_mode(&self.config, &self.env.process) {
            Ok(is_node) => is_node,
            Err(error) => return self.exit_with_error(format!("{}: {error}", self.config.dir.display())),
        };
        log::info!(
            "Running mode={}, port={}.",
            if is_node { "cluster" } else { "standalone" },
            self.config.port
        );
        if is_node {
            // A cluster node recovers its data from the Raft snapshot and the Raft log instead.
            return match self.start_as_node() {
                Ok(()) => {
                    if let Some(node) = self.cluster.node() {
                        file::remove_stale_temp_files(node.dir(), temp_sync_path);
                    }
                    self.persistence.record_start_without_aof(&self.config);
                    self.startup_checks().log_durability();
                    on_ready();
                }
                Err(error) => self.exit_with_error(error),
            };
        }
        if let Err(error) = check_node_dirs(&self.config) {
            return self.exit_with_error(error);
        }
        // The clients of a replica need the error, on which they choose another server.
        if self.config.replicaof.is_none() {
            self.lifecycle
                .begin_startup_wait(self.time.now.mono().plus_ms(self.config.debug_startup_wait_ms));
        }
        self.start_first_load(LoadRequester::Startup(Box::new(on_ready)));
        self.check_startup_wait();
    }
}
