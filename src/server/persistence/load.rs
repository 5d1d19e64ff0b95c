//! Drives the loading of an RDB or AOF, at startup, for `DEBUG LOADAOF` and during a full resync. Loading
//! runs in steps, and the event loop serves clients between them. AOF commands execute
//! through the normal `call` path, on behalf of a client without a connection.

use super::state::{LoadInput, LoadJob, LoadRequester};
use crate::environment::NetOp;
use crate::lifecycle::{LoadSource, STARTUP_WAIT_INPUT_BYTES};
use crate::server::Server;
use crate::server::replication::primary::new_repl_id;
use crate::server::replication::replica::apply::{
    Applied, OVERSIZED_VALUE, find_replay_error, selects_missing_db,
};
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockReason, Client, ClientRole, Clients};
use aikv_db::client_id::ClientId;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::{KeyHashHint, Outcome};
use aikv_db::propagation::{ReplIds, ReplOffset};
use aikv_db::resp::{Args, OwnedArgs, ReplyMark};
use aikv_persistence::manager::aof::load::{AofLoadStep, AofLoader, AofSource};
use aikv_persistence::manager::error::LoadError;
use aikv_persistence::manager::rdb::load::{DuplicateKeyPolicy, RdbLoad, StepLimit};
use aikv_persistence::manager::{Persistence, StoredReplPosition, child};
use aikv_persistence::rdb::RdbLoadStatus;
use aikv_sys::clock::Now;
use aikv_sys::log;
use aikv_sys::signals::{self, SignalMode};
use std::io;
use std::path::Path;

/// A replica's AOF contains the primary's stream verbatim, including `REPLCONF GETACK`. The loader skips that
/// command.
const REPLCONF: &[u8] = b"replconf";

/// A fatal load error, as a message for the operator.
pub(super) type LoadFailure = String;

impl Server {
    /// Adds the contents of the RDB file to the dataset. The shards of a cluster repeat their functions and
    /// indexes, so duplicates are replaced.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is invalid.
    pub fn merge_rdb(&mut self) -> Result<(), LoadError> {
        self.with_persistence(|persistence, ctx| {
            persistence.load_rdb_blocking(ctx, DuplicateKeyPolicy::Replace)
        })
    }

    /// Lets the waiting requests run if the load has finished, or fail if it takes too long or their client
    /// has sent too much.
    pub(in crate::server) fn check_startup_wait(&mut self) {
        let has_ended = self.lifecycle.end_startup_wait_if_due(self.time.now.mono());
        let must_retry = |client: &Client| has_ended || client.bytes_in > STARTUP_WAIT_INPUT_BYTES;
        self.waits().wake_if(WaitCause::Loading, must_retry);
    }

    /// Starts loading the RDB file at startup. Without one, the server starts empty.
    pub(in crate::server) fn start_rdb_load(&mut self, requester: LoadRequester) {
        let path = self.config.dbfilename.clone();
        match self.with_persistence(|_, ctx| RdbLoad::open(Path::new(&path), ctx)) {
            Ok(rdb_load) => {
                let full_path = self.config.dir.join(&path);
                log::info!("Loading RDB file {} ({} bytes)", full_path.display(), rdb_load.total_bytes);
                self.persistence.rdb.own_files.adopt(&path);
                let input = LoadInput::Rdb(Box::new(rdb_load));
                self.start_load(LoadSource::Rdb, LoadJob { input, requester });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                log::info!("No data files to load in {}", self.config.dir.display());
                let empty_load = new_aof_load(self.time.now, requester, Vec::new());
                self.finish_loading(empty_load);
            }
            Err(error) => {
                let text = format!("{}: {}", self.config.dir.join(path).display(), child::error_text(&error));
                log::error!("Fatal error loading the DB, check server logs. Exiting: {text}");
                self.env.request(NetOp::Fail(format!("Cannot read {text}")));
            }
        }
    }

    /// Implements `DEBUG LOADAOF`: empties the dataset and starts reloading the AOF.
    pub(crate) fn reload_aof(&mut self, id: ClientId) -> Result<(), LoadError> {
        let sources = self.with_persistence(Persistence::prepare_aof_reload)?;
        self.start_aof_load(LoadRequester::Client(id), sources);
        Ok(())
    }

    /// Starts loading AOF files. An empty list completes in the first step.
    pub(in crate::server) fn start_aof_load(&mut self, requester: LoadRequester, sources: Vec<AofSource>) {
        let load = new_aof_load(self.time.now, requester, sources);
        self.start_load(LoadSource::Aof, load);
    }

    pub(crate) fn start_load(&mut self, source: LoadSource, load: LoadJob) {
        self.load = Some(load);
        self.lifecycle.start_loading(source);
        signals::set_mode(SignalMode::Loading);
        self.refresh_derived_state();
    }

    /// Runs one step of the current load. The deadline applies to a
    /// diskless load. A file is limited by `loading-process-events-interval-bytes` instead.
    pub(crate) fn step_load(&mut self, deadline_ns: u64) {
        let Some(mut load) = self.load.take() else { return };
        let finished = match &mut load.input {
            LoadInput::Rdb(rdb_load) => self.step_rdb_load(rdb_load),
            LoadInput::Aof(loader, client) => self.step_aof_replay(loader, client),
            LoadInput::Diskless(diskless) => self.step_diskless_load(diskless, deadline_ns),
        };
        let finished = match finished {
            Ok(true) if matches!(load.requester, LoadRequester::FullResync) => {
                self.accept_full_resync(&mut load).map(|()| true)
            }
            other => other,
        };
        match finished {
            Ok(false) => self.load = Some(load),
            Ok(true) => self.finish_loading(load),
            Err(failure) if matches!(load.requester, LoadRequester::FullResync) => {
                log::warn!("Internal error in RDB: {failure}");
                log::warn!("Failed trying to load the MASTER synchronization DB");
                self.on_full_resync_failed(load);
            }
            Err(failure) => {
                if matches!(load.input, LoadInput::Rdb(_)) {
                    log::error!("Terminating server after rdb file reading failure.");
                }
                self.exit_with_error(failure);
            }
        }
        self.check_startup_wait();
    }

    /// Loads part of an RDB file. Returns true when the load is complete.
    fn step_rdb_load(&mut self, rdb_load: &mut RdbLoad) -> Result<bool, LoadFailure> {
        /// Each step is followed by a read of up to 256 KiB from the primary. With longer steps, the writes
        /// would pile up on the primary, until it drops the link.
        const RESYNC_STEP_BYTES: u64 = 32 << 10;
        let max_bytes = if self.primary_link_index().is_some() { RESYNC_STEP_BYTES } else { u64::MAX };
        let budget = match self.config.loading_process_events_interval_bytes {
            0 => StepLimit::bytes(max_bytes),
            bytes => StepLimit::bytes(bytes.min(max_bytes)),
        };
        match self.with_persistence(|_, ctx| rdb_load.step(ctx, budget, DuplicateKeyPolicy::Reject)) {
            Ok(RdbLoadStatus::More) => Ok(false),
            Ok(RdbLoadStatus::Done) => {
                self.with_persistence(|persistence, ctx| persistence.finish_rdb_load(ctx, rdb_load));
                Ok(true)
            }
            Err(error) => Err(rdb_load.log_failure(&error, &self.config.dir)),
        }
    }

    /// Loads part of an AOF. Returns true when the load is complete.
    fn step_aof_replay(
        &mut self,
        loader: &mut AofLoader,
        client: &mut Box<Client>,
    ) -> Result<bool, LoadFailure> {
        let until = loader.loaded_bytes() + self.config.loading_process_events_interval_bytes;
        loop {
            let step =
                self.with_persistence(|persistence, ctx| persistence.step_aof_load(ctx, loader, until));
            match step.map_err(|error| error.to_string())? {
                AofLoadStep::NewFile => client.db = 0,
                AofLoadStep::Command => {
                    self.replay_aof_command(client, loader)?;
                    self.stats.last_flush.record_log_time(loader.written_at());
                    loader.command_executed(client.db, client.multi.is_some());
                    if self.scripting.is_suspended() {
                        return Ok(false);
                    }
                }
                AofLoadStep::Yield => return Ok(false),
                AofLoadStep::Done => {
                    self.finish_aof_load(loader);
                    return Ok(true);
                }
            }
        }
    }

    fn finish_aof_load(&mut self, loader: &AofLoader) {
        if let Some(time) = loader.timed_since() {
            self.persistence.aof_history(&self.config, self.time.now.unix()).record_log_time(time);
        }
        // A client that waits for BGSAVE watches LASTSAVE, so an undo must not change it.
        if !self.unit_undo.is_active() {
            self.with_persistence(|persistence, ctx| {
                persistence.mark_saved(ctx, ctx.keyspace.changes.dirty())
            });
        }
        if loader.opened_any {
            let ns = self.time.clock.mono_ns() - loader.started.mono_ns;
            log::info!("DB loaded from append only file: {:.3} seconds", ns as f64 / 1e9);
        }
    }

    /// Restores the replication ID and offset stored with the loaded data, so that partial resyncs work
    /// across a restart. Does nothing if no ID was stored, or if the replication stream already has a
    /// consumer (a sink).
    fn restore_repl_ids(
        &mut self,
        position: StoredReplPosition,
        db: usize,
        expired_keys: Vec<(usize, Box<[u8]>)>,
    ) {
        let StoredReplPosition { replid, offset } = position;
        if replid.is_empty() || self.repl_stream.has_sinks() {
            return;
        }
        if db >= self.keyspace.databases() {
            log::info!("Ignoring the stored replication offset: its database {db} does not exist here");
            return;
        }
        let (offset, is_replica) = (ReplOffset(offset), self.lifecycle.is_replica());
        // Restore the selected database even on a primary, which may become a replica later.
        self.repl_stream.forward(&[], db);
        if is_replica {
            self.repl_stream.set_repl_ids(ReplIds { replid, previous: None }, offset);
            self.repl_stream.mark_shared();
        } else {
            // Replicas may have received writes that never reached this server's disk. Use a new ID, so that
            // new writes at those offsets cannot be mistaken for the lost ones.
            let previous = Some((replid, offset));
            self.repl_stream.set_repl_ids(ReplIds { replid: new_repl_id(), previous }, offset);
        }
        self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
        self.replication.no_replicas_since = self.time.now.mono();
        self.refresh_change_observers();
        if expired_keys.is_empty() || is_replica {
            return;
        }
        // The load skipped the keys that had expired. Replicas still have those keys, so propagate their
        // deletion.
        let command = self.keyspace.expire_command();
        for (db, key) in expired_keys {
            self.enter_unit();
            self.repl_stream.also_propagate(db, OwnedArgs::from_slices(&[command, &key]));
            self.leave_unit();
        }
    }

    /// Leaves the loading state and notifies the requester of the load.
    fn finish_loading(&mut self, load: LoadJob) {
        signals::set_mode(SignalMode::Normal);
        self.lifecycle.finish_loading();
        self.search.rescan_all();
        let LoadJob { mut input, requester } = load;
        let (repl_position, expired_keys, db) = match &mut input {
            LoadInput::Rdb(rdb_load) => {
                (rdb_load.repl_position(), rdb_load.take_expired_keys(), rdb_load.stream_db())
            }
            LoadInput::Aof(loader, _) => (loader.repl_position(), Vec::new(), loader.stream_db()),
            LoadInput::Diskless(_) => Default::default(),
        };
        match requester {
            LoadRequester::UnitUndo => self.on_aof_restored(),
            LoadRequester::FullResync => self.finish_full_resync(input),
            LoadRequester::RaftGroup => {
                let LoadInput::Rdb(snapshot) = &input else { unreachable!("a Raft snapshot is an RDB file") };
                self.on_raft_snapshot_loaded(snapshot)
            }
            LoadRequester::Startup(start) => {
                if let Some(on_ready) = self.continue_start(start) {
                    self.restore_repl_ids(repl_position, db, expired_keys);
                    self.finish_start(on_ready);
                }
            }
            LoadRequester::Client(id) => {
                self.refresh_derived_state();
                self.unblock_with_reply(
                    id,
                    |blocked| matches!(blocked, BlockReason::Loading),
                    |_, client, _| client.reply.ok(),
                );
            }
        }
    }

    /// Executes one command from the AOF, or queues it if a transaction is open.
    fn replay_aof_command(
        &mut self,
        client: &mut Box<Client>,
        loader: &AofLoader,
    ) -> Result<(), LoadFailure> {
        let args = loader.args();
        if args.get(0).eq_ignore_ascii_case(REPLCONF) {
            return Ok(());
        }
        let found = self.table.resolve(&args).or_else(|| self.table.resolve_original(&args));
        let Some(command) = found.filter(|command| command.is_runnable(&args)) else {
            let (name, (path, at)) = (String::from_utf8_lossy(args.get(0)), loader.command_location());
            if loader.forwarded {
                // A replica copies the primary's stream into its AOF verbatim, including commands that the
                // replica does not know. The file is therefore not corrupt.
                self.report_unknown_command(ClientRole::Internal, &name);
                self.repl_stream.record_skipped_write();
                return Ok(());
            }
            log::error!("Unknown command '{name}' reading the append only file {path} at offset {at}");
            return Err(format!(
                "Cannot load {path}: unknown command '{name}' at offset {at}. If a newer server wrote the \
                 file, run BGREWRITEAOF there. Otherwise look for damage with aikv check aof"
            ));
        };
        if selects_missing_db(&self.keyspace, &args) {
            let (db, (path, at)) = (String::from_utf8_lossy(args.get(1)), loader.command_location());
            let databases = self.keyspace.databases();
            return Err(format!(
                "Cannot load {path}: database {db} at offset {at}, but there are only {databases}. Raise the \
                 option databases"
            ));
        }
        if command.has_flag(Flags::PUBSUB) {
            // Pub/sub messages are in the AOF only because they were propagated to replicas. Do not publish
            // them again.
            return Ok(());
        }
        if self.keyspace.uses_cold_values() {
            self.cold_values().prepare_aof_command(client.db, command, &args, loader.upcoming_bytes());
        }
        if let Some(multi) = &mut client.multi
            && !command.has_flag(Flags::IMMEDIATE_IN_MULTI)
        {
            multi.queue.push(command, &args, KeyHashHint::default());
            return Ok(());
        }
        let refused_allocations = self.budget.refused_allocations();
        let applied = self.execute_aof_command(client, command, args);
        if refused_allocations != self.budget.refused_allocations() {
            let (path, at) = loader.command_location();
            return Err(format!("Cannot load {path}: the command at offset {at} {OVERSIZED_VALUE}"));
        }
        if loader.forwarded && applied == Applied::Failed {
            self.repl_stream.record_skipped_write();
        }
        Ok(())
    }

    fn execute_aof_command(
        &mut self,
        client: &mut Box<Client>,
        command: &'static Command,
        args: Args<'_>,
    ) -> Applied {
        let outer = std::mem::replace(&mut self.unit.deny_blocking, true);
        self.enter_unit();
        client.last_command = Some(command);
        // Blocking and lazy-free outcomes are irrelevant during loading.
        let suspended = matches!(self.call(client, command, args, KeyHashHint::default()), Outcome::Suspend);
        if suspended {
            self.unit.keep_open();
        }
        self.leave_unit();
        self.unit.deny_blocking = outer;
        let has_failed = find_replay_error(&client.reply, ReplyMark::default(), command).is_some();
        if suspended {
            // The script is busy and now runs one time slice per iteration. Loading resumes when the script
            // ends. The suspended script takes the loading client with it, so leave a placeholder client
            // here.
            let mut placeholder = Clients::internal(self.time.now.mono());
            placeholder.db = client.db;
            self.scripting.store_suspended_client(std::mem::replace(client, placeholder));
        } else {
            self.finish_aof_command(client);
        }
        if has_failed { Applied::Failed } else { Applied::Done }
    }

    /// Restores the loading client after a busy script from the AOF has finished.
    #[cold]
    pub(crate) fn resume_aof_load_after_script(&mut self, mut client: Box<Client>) {
        self.finish_aof_command(&mut client);
        match self.load.as_mut().map(|load| &mut load.input) {
            Some(LoadInput::Aof(_, placeholder)) => *placeholder = client,
            _ => unreachable!("AOF loading is suspended while its script runs"),
        }
    }

    fn finish_aof_command(&mut self, client: &mut Client) {
        if client.reply.is_error_since(ReplyMark::default()) {
            let reply = client.reply.copy_since(ReplyMark::default());
            let error = String::from_utf8_lossy(&reply[1..]).trim_end().to_owned();
            self.report_divergence(
                ClientRole::Internal,
                &error,
                client.last_command.map_or("", |c| c.spec.name),
            );
        }
        client.reply.clear();
        self.blocked.unwatch(client.id);
        if self.config.key_load_delay > 0 {
            self.time.clock.sleep(self.config.key_load_delay as u64 * 1000);
        }
    }

    /// Requests process exit with an error, which is written to the server log and to standard error.
    pub(crate) fn exit_with_error(&mut self, failure: LoadFailure) {
        log::error!("{failure}");
        self.env.request(NetOp::Fail(failure));
    }
}

fn new_aof_load(now: Now, requester: LoadRequester, sources: Vec<AofSource>) -> LoadJob {
    let client = Clients::internal(now.mono());
    let loader = Box::new(AofLoader::new(sources, now));
    LoadJob { input: LoadInput::Aof(loader, client), requester }
}
