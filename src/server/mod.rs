//! The [`Server`] owns all subsystems and connects them. It does no socket I/O and takes its clock as a
//! parameter, so tests can drive it directly. The `net` module, or a test, accepts clients, fills their query
//! buffers, calls `Server::process_input`, and performs the I/O that [`Clients`] has queued.

mod audit;
pub(crate) mod cluster;
pub(crate) mod commands;
pub(crate) mod connections;
pub(crate) mod crash_report;
pub(crate) mod cron;
mod derived_state;
mod effects;
pub(crate) mod ending;
pub(crate) mod exec;
pub(crate) mod ha;
mod health;
mod import_mode;
mod init;
mod memory;
mod memory_guard;
mod metrics;
mod notify;
mod persistence;
mod process;
pub(crate) mod replication;
mod resources;
mod scheduler;
pub(crate) mod scripting;
pub(crate) mod search;
mod settings;
mod shutdown;
mod start;
#[cfg(test)]
mod tests;
mod tls;
pub(crate) mod unit_undo;
mod users;

pub(crate) use self::settings::overrides_file::overrides_file_name;
pub use self::settings::standalone::end_replica_override;

use self::exec::state::{ExecutionUnit, ResolvedCommand};
use crate::cluster::Cluster;
use crate::environment::Environment;
use crate::lifecycle::Lifecycle;
use crate::memory::MemoryState;
use aikv_clients::acl::Acl;
use aikv_clients::client::{AdmissionFlags, BlockedClients, Client, Clients};
use aikv_clients::pubsub::Pubsub;
use aikv_clients::tracking::Tracking;
use aikv_config::Config;
use aikv_db::budget::Budget;
use aikv_db::command::table::{Command, CommandTable, ScriptSource};
use aikv_db::command::{CmdResult, Propagate};
use aikv_db::keyspace::Keyspace;
use aikv_db::propagation::ReplStream;
use aikv_db::resp::Args;
use aikv_db::search::Catalog;
use aikv_db::stats::Stats;
use aikv_persistence::manager::Persistence;
use aikv_persistence::replication::Replication;
use aikv_sys::background::Background;
use aikv_sys::clock::CachedClock;
pub use commands::registry::command_table;
use cron::CronState;
use persistence::state::LoadJob;
use scripting::state::ScriptState;
use std::sync::Arc;

/// The handler of a command that needs the whole server instead of only the keyspace.
pub(crate) type ServerFn = fn(&mut ServerCtx<'_>) -> CmdResult;

/// How a server command is executed.
#[derive(Clone, Copy)]
pub(crate) enum ServerHandler {
    Server(ServerFn),
    /// A handler that runs a script. The flags that the script declares replace those of the command spec.
    Script(ServerFn, ScriptSource),
    /// A container such as CLIENT, which only has subcommands.
    Container,
}

/// The context passed to the handler of a server command.
pub(crate) struct ServerCtx<'a> {
    pub server: &'a mut Server,
    /// The calling client, checked out of [`Clients`] while the command runs.
    pub client: &'a mut Client,
    /// The arguments, starting with the command name.
    pub args: Args<'a>,
    /// The command's entry in the command table.
    pub command: &'static Command,
    /// How the command is propagated to the AOF and replicas.
    pub propagate: Propagate,
}

impl ServerCtx<'_> {
    /// Returns true if `acl-strict-keys` keeps the names of keys that others use from the calling client.
    fn hides_other_keys(&self) -> bool {
        self.server.config.acl_strict_keys && !self.client.can_read_all_keys()
    }
}

/// The state of one AiKv server. Only the main thread accesses it.
pub struct Server {
    /// The options currently in effect.
    pub config: Config,
    /// The databases.
    pub keyspace: Keyspace,
    /// The search indexes.
    pub search: Catalog,
    /// The lazy-free and fsync threads, shared only with `keyspace`. Dropping this field waits for the queued
    /// jobs, which rely on files and locks that `persistence` holds. This field must therefore be declared
    /// before `persistence`, so that it is dropped first.
    pub background: Arc<Background>,
    /// The client registry. A client is absent while it is checked out.
    pub clients: Clients,
    /// The command table.
    pub table: CommandTable,
    /// True if `rename-command` has given a command another name, which must not enter a Raft log.
    pub has_renamed_commands: bool,
    /// Handlers of server commands. The command table refers to them by index, because the table is defined
    /// in a lower layer that cannot use [`ServerCtx`].
    handlers: Vec<ServerFn>,
    command_listings: commands::command::CommandListings,
    /// The current execution unit.
    pub unit: ExecutionUnit,
    /// The memory and work that the current execution unit may still use.
    pub budget: Budget,
    /// Blocked clients and watched keys.
    pub blocked: BlockedClients,
    /// The clients whose commands run in time slices.
    tasks: exec::tasks::TaskQueue,
    cold: exec::cold::ColdPacing,
    large_reads: exec::large_reads::LargeReads,
    unit_undo: unit_undo::UnitUndo,
    /// Loading, pause, replica and shutdown state.
    pub lifecycle: Lifecycle,
    /// The ACL users.
    pub acl: Acl,
    user_files: settings::users::UserFiles,
    /// The subscribers of each channel and pattern.
    pub pubsub: Pubsub,
    /// Client-side caching (CLIENT TRACKING).
    pub tracking: Tracking,
    /// Scripts, function libraries and the suspended busy script.
    pub scripting: ScriptState,
    /// The stream of propagated commands, consumed by the AOF, replicas and the Raft log.
    pub repl_stream: ReplStream,
    /// Counters, the slow log and the latency monitor.
    pub stats: Stats,
    /// Eviction and active defrag.
    pub memory: MemoryState,
    /// The clock and its cached reading.
    pub time: CachedClock,
    /// The AOF, RDB saving and the running snapshot job.
    pub persistence: Persistence,
    /// The attached replicas and the link to the primary.
    pub replication: Replication,
    /// Cluster mode.
    pub cluster: Cluster,
    role: cluster::role::RoleOwner,
    /// The dataset load in progress. Temporarily taken out while one of its steps runs.
    pub load: Option<LoadJob>,
    /// Process information and the interface to the network layer.
    pub env: Environment,
    /// The admission checks that apply to all clients.
    active_checks: AdmissionFlags,
    /// Commands that take at least this long are passed to the slow log, the latency monitor and hot-key
    /// tracking.
    slow_threshold_ns: u64,
    resources: resources::Resources,
    warnings: health::warnings::Warnings,
    /// The monotonic time up to which the wait statistics are complete.
    waits_measured_us: u64,
    cron: CronState,
    batch: Vec<ResolvedCommand>,
}

impl Server {
    /// Reads the monotonic and wall clocks. Called at the start of each event-loop iteration.
    pub fn begin_iteration(&mut self) {
        self.time.begin_iteration();
        self.cron.scheduler.begin_iteration(self.time.now.mono_ns);
        self.clients.limits.now = self.time.now.mono();
        self.advance_wait_meters();
        self.sample_cpu_time();
    }

    /// Returns the Unix time in µs as seen by commands. It is constant within an execution unit, except while
    /// a busy script is suspended.
    fn command_time_us(&self) -> i64 {
        self.time.wall_us_at(self.unit.time_ns)
    }

    /// Updates the statistics for an event-loop iteration that started at the monotonic time `start_ns`.
    pub fn end_iteration(&mut self, start_ns: u64) {
        self.time.refresh();
        self.advance_wait_meters();
        let us = (self.time.now.mono_ns - start_ns) / 1000;
        self.cron.scheduler.record_iteration(us * 1000);
        let commands = std::mem::take(&mut self.unit.commands);
        let counters = &mut self.stats.counters;
        counters.loop_iterations += 1;
        counters.loop_iterations_with_commands += u64::from(commands > 0);
        counters.loop_us += us;
        counters.loop_us_max = counters.loop_us_max.max(us);
        self.stats.recent.longest_iteration_us = self.stats.recent.longest_iteration_us.max(us);
        counters.commands += commands;
        counters.loop_commands_max = counters.loop_commands_max.max(commands);
        counters.loop_command_us += std::mem::take(&mut self.unit.command_ns) / 1000;
        if self.stats.hot_keys.is_sampling() {
            self.call_stats().update_hot_key_sampling();
        }
        self.resources.watch_resident_memory(&mut self.stats, &self.config, &self.time.now);
        let needs_disk_checks = self.config.has_history() || self.config.writes_aof();
        if needs_disk_checks && self.resources.poll_disk_check(self.repl_stream.end_offset()) {
            self.measure_resources();
        }
        if cfg!(debug_assertions) {
            self.assert_no_lost_wakeup();
            self.check_derived_state();
        }
        if self.config.enable_debug_assert && !self.scripting.is_suspended() {
            self.check_invariants();
        }
    }

    /// Returns true while a dataset is being loaded, and commands that need it are rejected.
    pub fn is_loading(&self) -> bool {
        self.lifecycle.is_loading()
    }

    /// Checks invariants across subsystems. Must be called outside of any execution unit.
    fn check_invariants(&self) {
        assert_eq!(self.unit.depth, 0, "no execution unit is open");
        self.keyspace.check_invariants();
    }
}
