//! Construction and initialization of a [`Server`].

use super::Server;
use super::cluster::role::RoleOwner;
use super::commands::registry;
use super::cron::CronState;
use super::exec::state::ExecutionUnit;
use super::resources::Resources;
use super::scripting::state::ScriptState;
use crate::cluster::Cluster;
use crate::environment::Environment;
use crate::lifecycle::Lifecycle;
use crate::memory::MemoryState;
use crate::server::exec::large_reads::LargeReads;
use aikv_clients::acl::{Acl, CommandCatalog};
use aikv_clients::client::{AdmissionFlags, BlockedClients, Clients};
use aikv_clients::pubsub::Pubsub;
use aikv_clients::tracking::Tracking;
use aikv_config::Config;
use aikv_db::budget::{Budget, request_limits};
use aikv_db::keyspace::lru_lfu::{AccessClock, AccessPolicy};
use aikv_db::keyspace::{Keyspace, LazyFreeHandle};
use aikv_db::propagation::{ReplIds, ReplOffset, ReplStream};
use aikv_db::stats::Stats;
use aikv_persistence::manager::Persistence;
use aikv_persistence::replication::Replication;
use aikv_sys::background::Background;
use aikv_sys::clock::{CachedClock, Clock};
use std::sync::Arc;

impl Server {
    /// Creates a server with empty databases. `seed` makes its random choices reproducible.
    ///
    /// # Errors
    /// Returns a message if a `rename-command` directive or an ACL user definition is invalid, or if a
    /// mistake in the environment has left the default user without a password.
    pub fn new(config: Config, clock: Clock, seed: u64, background: Background) -> Result<Server, String> {
        let (table, handlers) = registry::build_table(&config)?;
        let access = AccessClock::new(AccessPolicy::from_config(&config), clock.wall_ms());
        let background = Arc::new(background);
        let keyspace =
            Keyspace::new(config.databases as usize, access, seed, LazyFreeHandle::new(&background));
        let acl = Acl::new(CommandCatalog::new(table.commands().iter().map(|c| c.spec).collect()));
        let stats = Stats::new(table.commands().len());
        let scripting = ScriptState::new(config.lua_memory_limit as usize, seed);
        let budget = Budget::new(request_limits(&config));
        let (cluster, role_key) = Cluster::with_role_key();
        let mut server = Server {
            has_renamed_commands: config.renamed_commands.iter().any(|(_, new)| !new.is_empty()),
            config,
            keyspace,
            search: Default::default(),
            large_reads: LargeReads::new(background.pool_host()),
            resources: Resources::new(background.pool_host()),
            background,
            clients: Clients::default(),
            table,
            handlers,
            command_listings: super::commands::command::CommandListings::default(),
            unit: ExecutionUnit::default(),
            budget,
            blocked: BlockedClients::default(),
            tasks: Default::default(),
            cold: Default::default(),
            unit_undo: Default::default(),
            lifecycle: Lifecycle::default(),
            acl,
            user_files: Default::default(),
            pubsub: Pubsub::default(),
            tracking: Tracking::default(),
            scripting,
            repl_stream: ReplStream::default(),
            stats,
            memory: MemoryState::default(),
            time: CachedClock::new(clock),
            persistence: Persistence::default(),
            replication: Replication::default(),
            cluster,
            role: RoleOwner::new(role_key),
            load: None,
            env: Environment::default(),
            active_checks: AdmissionFlags::empty(),
            slow_threshold_ns: u64::MAX,
            warnings: Default::default(),
            waits_measured_us: 0,
            cron: CronState::default(),
            batch: Vec::new(),
        };
        server.init(seed)?;
        Ok(server)
    }

    /// Generates the run ID and replication ID, applies the configuration, and loads the ACL users.
    fn init(&mut self, seed: u64) -> Result<(), String> {
        self.begin_iteration();
        let mut rng = aikv_sys::util::rng::Rng::from_seed(seed);
        self.env.process.run_id = aikv_sys::util::rng::random_hex(&mut rng, 40);
        let replid = aikv_sys::util::rng::random_hex(&mut rng, 40);
        self.repl_stream.set_repl_ids(ReplIds { replid, previous: None }, ReplOffset::default());
        self.lifecycle.set_replica(self.config.replicaof.is_some());
        self.env.process.started_unix = self.time.now.unix();
        self.apply_all();
        self.with_users(|users| users.load_users())?;
        if let Some(mistake) = &self.config.sources.ignored_password
            && !self.acl.must_authenticate()
        {
            return Err(format!(
                "Refusing to start without a password, because of the environment variable {mistake}\n\
                 Set AIKV_REQUIREPASS to a password, or unset that variable to run without one"
            ));
        }
        self.cluster.options_mut().set_configured(&self.config);
        // The limits for unauthenticated clients depend on the default user.
        self.refresh_derived_state();
        self.stats.memory.startup = aikv_sys::alloc::used_memory();
        Ok(())
    }
}
