//! Chooses whether the server starts as a cluster node or standalone, and runs the loads of its start.

use super::persistence::state::{LoadRequester, PendingStart};
use crate::cluster::bootstrap::should_start_in_cluster_mode;
use crate::cluster::data_files::check_node_dirs;
use crate::server::Server;
use crate::server::replication::replica::full_resync::temp_sync_path;
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::error::LoadError;
use aikv_persistence::manager::last_backup::LastBackup;
use aikv_persistence::manager::start::{LoadedAof, Plan, Start};
use aikv_sys::file;
use aikv_sys::log;
use std::path::{Path, PathBuf};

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
        if let Err(error) = self.start_first_load(Box::new(on_ready)) {
            self.exit_with_error(error);
        }
        self.check_startup_wait();
    }

    /// Describes the dataset after an AOF has been loaded.
    pub fn loaded_aof(&self) -> LoadedAof<'_> {
        LoadedAof {
            keyspace: &self.keyspace,
            functions: &self.scripting.scripts.functions,
            search: &self.search,
            now_ms: self.time.now.wall_ms,
        }
    }

    fn start_first_load(&mut self, on_ready: Box<dyn FnOnce() + Send>) -> Result<(), String> {
        let survey = |dir: PathBuf| Start::of_server(&dir, &self.config, self.time.now.wall_ms);
        let failed =
            |error| LoadError::Io(format!("data_dir {}", self.config.dir.display()), error).to_string();
        let mut start = std::env::current_dir().and_then(survey).map_err(failed)?;
        if let Some(plan) = start.plan(None) {
            self.carry_out(&start, &plan)?;
            self.start_rdb_load(LoadRequester::Startup(PendingStart { decision: None, on_ready }));
        } else {
            let sources = self.with_persistence(Persistence::prepare_aof_load).map_err(|e| e.to_string())?;
            let pending = PendingStart { decision: Some(Box::new(start)), on_ready };
            self.start_aof_load(LoadRequester::Startup(pending), sources);
        }
        Ok(())
    }

    /// Runs after each load of a start. Returns the callback if the loaded data is the dataset.
    pub(super) fn continue_start(&mut self, pending: PendingStart) -> Option<Box<dyn FnOnce() + Send>> {
        let PendingStart { decision, on_ready } = pending;
        let Some(mut start) = decision else { return Some(on_ready) };
        let plan = start.plan(Some(&self.loaded_aof())).expect("the AOF is loaded");
        match self.carry_out(&start, &plan) {
            Ok(()) if matches!(plan, Plan::Aof(_)) => return Some(on_ready),
            Ok(()) => self.start_rdb_load(LoadRequester::Startup(PendingStart { decision: None, on_ready })),
            Err(error) => self.exit_with_error(error),
        }
        None
    }

    fn carry_out(&mut self, start: &Start, plan: &Plan) -> Result<(), String> {
        if matches!(plan, Plan::Aof(_)) && !self.config.appendonly {
            let path = self.persistence.aof.files().dir().path();
            log::warn!("Continuing the AOF in {}. To stop using it, set appendonly no.", path.display());
            self.config.continue_aof();
        }
        self.with_persistence(|persistence, ctx| persistence.carry_out(ctx, start, plan))
    }

    pub(super) fn finish_start(&mut self, on_ready: Box<dyn FnOnce() + Send>) {
        self.connect_to_configured_primary();
        if let Err(failure) = self.with_persistence(Persistence::open_aof) {
            return self.exit_with_error(failure.to_string());
        }
        self.refresh_derived_state();
        self.persistence.record_start_without_aof(&self.config);
        self.startup_checks().log_unloaded_data();
        self.startup_checks().log_durability();
        on_ready();
    }
}
