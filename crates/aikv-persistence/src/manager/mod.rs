//! Persistence state and scheduling: the AOF, RDB files, backups and the background snapshot job.
//!
//! Each operation borrows the server state that it needs through a [`PersistCtx`]. Results that affect
//! clients or replicas are queued as [`PersistEvent`]s, which the server handles after the call.
//!
//! - `aof`: appending, fsync, loading, rewriting, error handling and `CONFIG SET appendonly`.
//! - `rdb`: `SAVE`, `BGSAVE`, save points and loading.
//! - `child`: the background job that writes an RDB file or an AOF base, in a forked process or a thread.
//! - `snapshot_file`: the contents of such a file.
//! - `snapshot_thread`: running the background job in a thread.
//! - `spool`: buffering the output of that thread for slow replicas.
//! - `backup`: the `BACKUP` command.
//! - `data_dir`: locks, and changes of the data directory.
//! - `error`: the errors of these operations.
//! - `kept`: moving files aside instead of overwriting them.
//! - `last_backup`: the time of the last successful backup.
//! - `leftovers`: the files that an erasure only lists.
//! - `resync_copy`: keeping the data of a former primary before a full resync.
//! - `start`: deciding which file a start loads.

pub mod aof;
pub mod backup;
pub mod child;
pub mod data_dir;
pub mod error;
pub mod kept;
pub mod last_backup;
mod leftovers;
pub mod rdb;
mod resync_copy;
mod snapshot_file;
mod snapshot_thread;
mod spool;
pub mod start;

use self::rdb::load::DuplicateKeyPolicy;
use self::rdb::save::RdbState;
use crate::history::History;
use crate::rdb::read::RejectReason;
use aikv_config::Config;
use aikv_db::client_id::ClientId;
use aikv_db::keyspace::Keyspace;
use aikv_db::keyspace::snapshot::Barrier;
use aikv_db::propagation::{ReplId, ReplOffset, ReplStream};
use aikv_db::search::Catalog;
use aikv_db::stats::Stats;
use aikv_sys::background::Background;
use aikv_sys::clock::{Clock, Now};
use aikv_sys::{file, log};
pub use aof::failure::AofFailure;
pub use aof::open::aof_dir_in;
pub use aof::rewrite::RewriteStatus;
pub use aof::room::RoomState;
pub use aof::{Aof, AofState};
use backup::Backup;
use child::Child;
use data_dir::DataLocks;
use last_backup::LastBackup;
use resync_copy::PrimaryIds;
use std::path::Path;

/// The function libraries, as far as persistence needs them. The implementation runs Lua.
pub trait FunctionStore {
    /// Returns the source of every library. An RDB file stores nothing else about a library.
    fn sources(&self) -> Vec<&[u8]>;

    /// Loads a library that was accepted earlier, so no time or memory limit applies.
    ///
    /// # Errors
    /// Fails if the source is invalid, or if the library exists and `duplicates` rejects that.
    fn load_saved(&mut self, source: &[u8], duplicates: DuplicateKeyPolicy) -> Result<(), RejectReason>;

    /// Deletes all libraries.
    fn clear(&mut self);
}

/// The server state that persistence operations borrow for one call.
pub struct PersistCtx<'a> {
    /// The keys to save, or the destination of a load.
    pub keyspace: &'a mut Keyspace,
    /// The threads that run fsyncs and other file jobs.
    pub background: &'a Background,
    /// Function libraries, which are persisted along with the keys.
    pub functions: &'a mut dyn FunctionStore,
    /// The search indexes, whose definitions and vector graphs are persisted too.
    pub search: &'a mut Catalog,
    /// The writes that the AOF consumes.
    pub repl_stream: &'a mut ReplStream,
    /// The server's counters and latency monitor.
    pub stats: &'a mut Stats,
    /// The options currently in effect.
    pub config: &'a Config,
    /// The `run_id` of INFO.
    pub run_id: &'a str,
    /// Measures durations within an operation.
    pub clock: &'a Clock,
    /// The server's cached reading of `clock`.
    pub now: Now,
    /// True while a dataset is being loaded.
    pub loading: bool,
    /// True inside a transaction or script, when a fork would capture a partial result.
    pub in_execution_unit: bool,
    /// The `oom_score_adj` that the process had before the server changed it.
    pub oom_base: Option<i32>,
}

impl PersistCtx<'_> {
    /// Deletes everything that a data file stores, before another dataset is loaded. The search indexes are
    /// dropped when the catalog reads the flush from the change log.
    pub fn clear_dataset(&mut self) {
        let flushed = self.keyspace.flush(None);
        self.keyspace.drop_databases(flushed);
        self.repl_stream.set_skipped_writes(0);
        self.functions.clear();
        self.search.dictionaries = Default::default();
    }
}

/// The replication ID and offset stored in an RDB file or an AOF.
#[derive(Clone, Debug, Default)]
pub struct StoredReplPosition {
    /// Empty if the file has no replication ID.
    pub replid: String,
    /// The number of bytes of the replication stream that the file's data reflects.
    pub offset: u64,
}

/// A result of a persistence operation that the server must act on.
#[derive(Debug)]
pub enum PersistEvent {
    /// An AOF write or fsync failed. The server must disconnect clients with an unacknowledged write. A write
    /// is unacknowledged if the client's reply is being held for an offset greater than `durable`. A write is
    /// also unacknowledged if it ends after `written` and the client has unsent output.
    AofFailed {
        /// The durable offset at the time of the failure.
        durable: ReplOffset,
        /// The offset up to which the AOF was written to the kernel.
        written: ReplOffset,
    },
    /// A requested AOF rewrite has started, has been postponed, or has failed to start.
    RewriteStarted {
        /// IDs of the clients blocked in `BGREWRITEAOF`.
        clients: Vec<ClientId>,
        /// `None` if the rewrite failed to start.
        status: Option<RewriteStatus>,
    },
    /// The main thread waited until the background threads were idle. Unrelated jobs, such as lazy frees, may
    /// have finished during that wait.
    BackgroundJobsDone,
    /// A `BGSAVE` child exited.
    RdbSaved {
        /// True if the file was saved.
        success: bool,
    },
    /// The child that writes the shard's Raft snapshot exited.
    RaftSnapshotSaved {
        /// True if the file was saved.
        success: bool,
    },
}

/// The state of the AOF, RDB saving, `BACKUP` and the background snapshot job.
#[derive(Default)]
pub struct Persistence {
    /// The append-only file and its rewrite.
    pub aof: Aof,
    /// The state of RDB saving, and the results of the last save and load.
    pub rdb: RdbState,
    /// The progress of `BACKUP`.
    pub backup: Backup,
    /// The time of the last successful backup.
    pub last_backup: LastBackup,
    /// The AOFs that rewrites have replaced.
    history: History,
    /// The running snapshot job. There is at most one.
    pub child: Option<Child>,
    /// If true, the child's work runs on the main thread. Simulations set this, because they run many servers
    /// in one process. With `snapshot-method fork`, the work runs immediately. With `snapshot-method thread`,
    /// it runs after the incremental scan of the keyspace has finished.
    pub inline_child: bool,
    /// The write barrier that `DEBUG SNAPSHOT` has disabled for later snapshots.
    pub skipped_barrier: Option<Barrier>,
    /// Keeps other servers away from the data files.
    pub locks: DataLocks,
    /// True if the data directory was recreated and `locks` still refers to the old one.
    must_relock: bool,
    primary_ids: PrimaryIds,
    /// The replication ID of the former primary whose data a background save has started to keep.
    resync_save: Option<ReplId>,
    events: Vec<PersistEvent>,
}

impl Persistence {
    /// Removes and returns the queued events.
    #[inline]
    pub fn take_events(&mut self) -> Vec<PersistEvent> {
        std::mem::take(&mut self.events)
    }

    /// Returns true while a snapshot job runs, whether in a process or in a thread.
    pub fn has_child(&self) -> bool {
        self.child.is_some()
    }

    /// Returns true if a persistence error or a full volume requires rejecting writes with `MISCONF`.
    #[inline]
    pub fn should_reject_writes(&self, config: &Config) -> bool {
        let has_aof_error = self.aof.failure().is_some() || self.is_aof_missing(config);
        has_aof_error || self.is_stopped_by_bgsave_error(config) || self.room_state() == RoomState::Full
    }

    /// Returns the `MISCONF` error for rejected writes, or `None` if there is no persistence error.
    pub fn write_rejection(&self, config: &Config) -> Option<String> {
        if self.is_stopped_by_bgsave_error(config) {
            Some(self::rdb::save::MISCONF.to_owned())
        } else if self.is_aof_missing(config) {
            Some(aof::failure::AOF_START_FAILED.to_owned())
        } else {
            self.aof_error()
        }
    }

    /// Handles the file jobs that the fsync thread has finished.
    pub fn handle_completions(&mut self, ctx: &mut PersistCtx<'_>) {
        for completion in ctx.background.take_completions() {
            self.on_aof_job_done(ctx, completion);
        }
    }

    /// Blocks until the background threads are idle, then handles their results.
    fn wait_for_threads(&mut self, ctx: &mut PersistCtx<'_>) {
        ctx.background.wait_idle();
        self.handle_completions(ctx);
        self.events.push(PersistEvent::BackgroundJobsDone);
    }

    /// Returns true if save points or the AOF are enabled.
    pub fn is_persistence_enabled(&self, config: &Config) -> bool {
        self.has_save_points(config) || config.writes_aof()
    }

    /// Deletes the RDB file of a full resync if `rdb-del-sync-files` is set and persistence is disabled.
    pub fn remove_sync_file(&mut self, config: &Config) {
        if config.rdb_del_sync_files
            && !self.is_persistence_enabled(config)
            && self.rdb.own_files.is_own(&config.dbfilename)
        {
            log::info!("Removing the RDB file that was used for replication");
            if let Err(error) = file::remove(Path::new(&config.dbfilename)) {
                log::warn!("Failed to remove {}: {error}", config.dbfilename);
            }
        }
    }
}
