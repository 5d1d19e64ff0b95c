//! The replica's side of a full resync: receives the primary's RDB and replaces the dataset with it.
//!
//! The old dataset stays in memory until the full resync replaces it. `replica-serve-stale-data` decides
//! whether clients can read the old dataset in the meantime.

use super::input::{LinkStep, take_line};
use super::link_of;
use crate::lifecycle::LoadSource;
use crate::server::Server;
use crate::server::persistence::state::{DisklessLoadState, LoadInput, LoadJob, LoadRequester};
use crate::server::replication::primary::change_repl_id;
use aikv_clients::client::Client;
use aikv_config::{Config, DisklessLoadMode};
use aikv_db::keyspace::Keyspace;
use aikv_db::propagation::{ReplId, ReplIds, ReplOffset};
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::rdb::load::{DuplicateKeyPolicy, RdbLoad, StepLimit};
use aikv_persistence::rdb::RdbLoadStatus;
use aikv_persistence::replication::primary_link::PrimaryLink;
use aikv_persistence::replication::rdb_receiver::{HeaderLine, RdbFraming, RdbReceiver, ReceiveProgress};
use aikv_sys::log;
use aikv_sys::process;
use aikv_sys::signals::{self, SignalMode};
use aikv_sys::util::text::io_error_text;
use std::io;
use std::path::{Path, PathBuf};

/// Query buffer capacity during an RDB transfer.
pub(super) const TRANSFER_BUFFER_BYTES: usize = 256 * 1024;
/// In a diskless load, reading from the socket pauses while more than this many bytes await parsing.
const MAX_UNPARSED_BYTES: usize = 4 << 20;

impl Server {
    pub(super) fn receive_rdb(&mut self, client: &mut Client) -> LinkStep {
        let Some(receiver) = self.primary_link_mut().and_then(PrimaryLink::receiver_mut) else {
            return LinkStep::Stop;
        };
        if receiver.framing.is_some() {
            return if receiver.has_file() {
                self.receive_rdb_to_file(client)
            } else {
                self.receive_rdb_diskless(client)
            };
        }
        let is_saving = !self.lifecycle.is_standby()
            && !self.is_dataset_empty()
            && self.with_persistence(Persistence::save_former_primary);
        let Some(link) = self.primary_link_mut() else { return LinkStep::Stop };
        link.stalled_on_disk = is_saving;
        client.query_buf.set_read_paused(is_saving);
        let Some(receiver) = link.receiver_mut().filter(|_| !is_saving) else { return LinkStep::Stop };
        let Some(line) = take_line(client) else { return LinkStep::Stop };
        match receiver.parse_header(&line) {
            HeaderLine::Keepalive => LinkStep::Continue,
            HeaderLine::Start => self.start_rdb_receive(client),
            HeaderLine::Failed(reason) => {
                log::warn!("{reason}");
                link.back_off();
                client.close_now();
                LinkStep::Stop
            }
        }
    }

    fn start_rdb_receive(&mut self, client: &mut Client) -> LinkStep {
        client.query_buf.reserve(TRANSFER_BUFFER_BYTES);
        let diskless = !self.lifecycle.is_standby() && should_load_diskless(&self.config, &self.keyspace);
        let path =
            self.cluster.node().map_or(Path::new(""), |node| node.dir()).join(temp_sync_path(process::pid()));
        let Some(link) = link_of(&mut self.replication, &mut self.cluster) else { return LinkStep::Stop };
        let Some(receiver) = link.receiver_mut() else { return LinkStep::Stop };
        let (to, total) = (if diskless { "to parser" } else { "to disk" }, receiver.total);
        match &receiver.framing {
            Some(RdbFraming::EofMark(_)) => {
                log::info!("MASTER <-> REPLICA sync: receiving streamed RDB from master with EOF {to}")
            }
            _ => log::info!("MASTER <-> REPLICA sync: receiving {total} bytes from master {to}"),
        }
        if !diskless {
            if let Err(error) = receiver.write_to(path) {
                log::warn!("Opening the temp file needed for MASTER <-> REPLICA synchronization: {error}");
                link.back_off();
                client.close_now();
            }
            return LinkStep::Continue;
        }
        // If the replication ID is unchanged, the old dataset is only an earlier state of the same history,
        // so `swapdb` can serve reads from it during the load.
        let same_replid = link.full_resync_id().is_some_and(|id| *id == self.repl_stream.repl_ids().replid);
        let swap = self.config.repl_diskless_load == DisklessLoadMode::Swapdb;
        if !swap {
            if let Err(error) = self.keep_data_before_full_resync() {
                self.fail_before_load(client, &error);
                return LinkStep::Stop;
            }
            self.empty_for_full_resync();
        }
        let temp_keyspace = swap.then(|| self.keyspace.new_temp(&self.config, self.time.now.wall_ms));
        let rdb_load = Box::new(self.with_persistence(|_, ctx| RdbLoad::diskless(total, ctx)));
        log::info!("MASTER <-> REPLICA sync: Loading DB in memory");
        let load = LoadJob {
            input: LoadInput::Diskless(DisklessLoadState { rdb_load, temp_keyspace }),
            requester: LoadRequester::FullResync,
        };
        if swap && same_replid {
            self.load = Some(load);
            self.lifecycle.start_async_loading();
            self.refresh_derived_state();
        } else {
            self.start_load(LoadSource::FullResync, load)
        }
        LinkStep::Continue
    }

    fn receive_rdb_to_file(&mut self, client: &mut Client) -> LinkStep {
        let bytes = client.query_buf.unparsed();
        let length = bytes.len();
        self.replication.stats.input_bytes += length as u64;
        let Some(link) = self.primary_link_mut() else { return LinkStep::Stop };
        let Some(receiver) = link.receiver_mut() else { return LinkStep::Stop };
        match receiver.write_chunk(bytes) {
            Ok(ReceiveProgress::NeedMore) => {
                client.query_buf.consume(length);
                client.query_buf.reserve(TRANSFER_BUFFER_BYTES);
                LinkStep::Stop
            }
            Ok(ReceiveProgress::Complete(length)) => {
                client.query_buf.consume(length);
                // The next step then runs without new input, and buffers what follows the RDB.
                client.query_buf.set_read_paused(true);
                self.load_received_rdb(client)
            }
            Err(error) => {
                log::warn!(
                    "Write error or short write writing to the DB dump file needed for MASTER <-> REPLICA \
                     synchronization: {error}"
                );
                link.back_off();
                client.close_now();
                LinkStep::Stop
            }
        }
    }

    /// Installs the completely received file as this server's RDB file and starts loading it.
    fn load_received_rdb(&mut self, client: &mut Client) -> LinkStep {
        let Some(link) = self.primary_link_mut() else { return LinkStep::Stop };
        let Some(receiver) = link.start_loading() else {
            return LinkStep::Stop;
        };
        if self.lifecycle.is_standby() {
            self.start_full_copy(client, *receiver);
            return LinkStep::Stop;
        }
        match self.install_received_rdb(*receiver) {
            Ok(rdb_load) => {
                self.empty_for_full_resync();
                log::info!("MASTER <-> REPLICA sync: Loading DB in memory");
                let load = LoadJob {
                    input: LoadInput::Rdb(Box::new(rdb_load)),
                    requester: LoadRequester::FullResync,
                };
                self.start_load(LoadSource::FullResync, load);
                self.with_primary_conn(|conn| conn.write_ack(client));
            }
            Err(error) => self.fail_before_load(client, &error),
        }
        LinkStep::Stop
    }

    /// Makes the received file this server's RDB file, and opens it. Leaves the dataset unchanged.
    ///
    /// # Errors
    /// After an error, the temporary file is gone, but the AOF may be stopped.
    fn install_received_rdb(&mut self, receiver: RdbReceiver) -> io::Result<RdbLoad> {
        let temp = receiver.finish()?;
        self.keep_data_before_full_resync()?;
        // Kill a running `BGSAVE` first, so that it cannot overwrite the new file with the old dataset.
        self.with_persistence(Persistence::stop_for_full_resync);
        let opened = self.with_persistence(|persistence, ctx| {
            temp.install(|path| persistence.install_rdb(ctx, path))?;
            RdbLoad::open(Path::new(&ctx.config.dbfilename), ctx)
        });
        if opened.is_err() {
            // `stop_for_full_resync` has announced a flush, which will not happen.
            self.persistence.rdb.cancel_reload();
        }
        opened
    }

    /// Keeps the data files if the dataset may contain writes that no other server has. This can happen
    /// if this server used to be a primary. The full resync would otherwise destroy those writes.
    fn keep_data_before_full_resync(&mut self) -> io::Result<()> {
        if self.is_dataset_empty() {
            return Ok(());
        }
        self.with_persistence(Persistence::keep_data_of_former_primary).map_err(|error| {
            io::Error::other(format!(
                "Refusing the full resync, because the current data cannot be kept in {}: {}. Fix that \
                 error, or discard the data with REPLICAOF NO ONE and FLUSHALL",
                self.config.dir.display(),
                io_error_text(&error)
            ))
        })
    }

    /// Aborts a full resync that has not changed the dataset, and retries later.
    fn fail_before_load(&mut self, client: &mut Client, error: &io::Error) {
        log::warn!("Failed trying to load the MASTER synchronization DB from disk: {error}");
        client.close_now();
        if let Some(link) = &mut self.replication.link {
            link.back_off();
        }
        self.restart_aof_if_stopped();
    }

    fn receive_rdb_diskless(&mut self, client: &mut Client) -> LinkStep {
        let Some(receiver) = self.replication.link.as_mut().and_then(PrimaryLink::receiver_mut) else {
            return LinkStep::Stop;
        };
        let Some(LoadInput::Diskless(diskless)) = self.load.as_mut().map(|load| &mut load.input) else {
            return LinkStep::Stop;
        };
        let loader = diskless.rdb_load.streaming_loader();
        if loader.unread_bytes() > MAX_UNPARSED_BYTES || loader.has_items() {
            // The data arrives faster than it is loaded. Apply backpressure.
            client.query_buf.set_read_paused(true);
            return LinkStep::Stop;
        }
        let bytes = client.query_buf.unparsed();
        let length = match &mut receiver.framing {
            Some(RdbFraming::Length(left)) => {
                let length = bytes.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= length as u64;
                length
            }
            _ => bytes.len(),
        };
        loader.push(&bytes[..length]);
        if receiver.framing == Some(RdbFraming::Length(0)) {
            // Signal the end of input. Otherwise the loader would wait forever for the rest of an RDB that is
            // longer than announced.
            loader.end_input();
        }
        receiver.received += length as u64;
        self.replication.stats.input_bytes += length as u64;
        client.query_buf.consume(length);
        client.query_buf.set_read_paused(matches!(receiver.framing, Some(RdbFraming::Length(0))));
        client.query_buf.reserve(TRANSFER_BUFFER_BYTES);
        LinkStep::Stop
    }

    /// Loads what has arrived of a diskless RDB, so that the link can take more. Does nothing during any
    /// other load.
    pub(crate) fn continue_diskless_load(&mut self, deadline_ns: u64) {
        let is_diskless = self.load.as_ref().is_some_and(|load| matches!(load.input, LoadInput::Diskless(_)));
        if is_diskless && !self.scripting.is_suspended() {
            self.step_load(deadline_ns);
        }
    }

    /// Runs one step of a diskless load. Returns true once the RDB is loaded and its EOF mark or length is
    /// verified.
    pub(crate) fn step_diskless_load(
        &mut self,
        diskless: &mut DisklessLoadState,
        deadline_ns: u64,
    ) -> Result<bool, String> {
        let DisklessLoadState { rdb_load, temp_keyspace } = diskless;
        let stepped = self.with_persistence(|_, ctx| {
            if let Some(temp_keyspace) = temp_keyspace {
                std::mem::swap(ctx.keyspace, temp_keyspace);
            }
            let stepped = rdb_load.step(ctx, StepLimit::until(deadline_ns), DuplicateKeyPolicy::Reject);
            if let Some(temp_keyspace) = temp_keyspace {
                std::mem::swap(ctx.keyspace, temp_keyspace);
            }
            stepped
        });
        if stepped.map_err(|error| error.to_string())? == RdbLoadStatus::More {
            return Ok(false);
        }
        let Some(receiver) = self.replication.link.as_mut().and_then(PrimaryLink::receiver_mut) else {
            return Err("lost the connection to the primary".to_owned());
        };
        let rest = rdb_load.streaming_loader().trailing_bytes();
        match &receiver.framing {
            Some(RdbFraming::EofMark(mark)) if rest.len() < mark.len() && mark.starts_with(rest) => Ok(false),
            Some(RdbFraming::EofMark(mark)) if rest == &mark[..] => Ok(true),
            Some(RdbFraming::Length(0)) if rest.is_empty() => Ok(true),
            _ => Err("Replication stream EOF marker is broken".to_owned()),
        }
    }

    /// Empties the dataset for a full resync. Also disconnects sub-replicas and stops the AOF, which cannot
    /// continue from the old stream.
    pub(crate) fn empty_for_full_resync(&mut self) {
        self.with_primary(|primary| primary.close_replicas());
        self.with_persistence(Persistence::stop_for_full_resync);
        if !self.cluster.is_enabled() {
            log::info!("MASTER <-> REPLICA sync: Flushing old data");
        }
        self.enter_unit();
        self.with_persistence(|_, ctx| ctx.clear_dataset());
        self.leave_unit();
        // Until loading completes, the dataset matches no replication history. Change the ID, so that this
        // server can neither request nor serve a partial resync from that dataset.
        change_repl_id(&mut self.repl_stream);
        if let Some(link) = &mut self.replication.link {
            link.require_full_resync();
        }
    }

    /// Aborts the load of a full resync after the connection to the primary is lost or closed. Does nothing
    /// if no such load is running. Only `swapdb` preserves the old dataset.
    pub(super) fn abort_full_resync(&mut self) {
        let Some(load) = self.load.take_if(|load| matches!(load.requester, LoadRequester::FullResync)) else {
            return;
        };
        log::warn!(
            "Internal error in RDB reading offset {}: lost the connection to the primary",
            load.progress().loaded_bytes
        );
        self.on_full_resync_failed(load);
    }

    pub(crate) fn on_full_resync_failed(&mut self, load: LoadJob) {
        let has_old_data = load.has_temp_keyspace();
        if let LoadInput::Diskless(DisklessLoadState { temp_keyspace: Some(mut temp_keyspace), .. }) =
            load.input
        {
            log::info!("MASTER <-> REPLICA sync: Discarding temporary DB in background");
            self.keyspace.drop_databases(temp_keyspace.flush(None));
        } else {
            self.empty_for_full_resync();
        }
        self.lifecycle.finish_loading();
        signals::set_mode(SignalMode::Normal);
        if has_old_data {
            self.restart_aof_if_stopped();
        }
        let Some(link) = &mut self.replication.link else { return self.refresh_derived_state() };
        if link.client.is_some() {
            // The connection is intact, so the RDB itself is the problem and an immediate retry would fail
            // too.
            link.back_off();
        }
        link.mark_down(self.time.now.mono());
        if let Some(index) = link.client.take().and_then(|id| self.clients.index_of(id)) {
            self.close_client(index, aikv_clients::client::CloseMode::Now);
        }
        self.refresh_derived_state();
    }

    /// Runs the steps of a full resync that can still fail once the RDB is loaded. Checks that this server
    /// has the database that the primary has selected. After a diskless load, also installs the function
    /// libraries. On an error, the old libraries remain. Under `swapdb`, the old dataset is still intact at
    /// this point. If that dataset may contain writes that no other server has, this function keeps the data
    /// files before installing the libraries.
    pub(crate) fn accept_full_resync(&mut self, load: &mut LoadJob) -> Result<(), String> {
        let (stream_db, libraries) = match &mut load.input {
            LoadInput::Rdb(rdb_load) => (rdb_load.stream_db(), None),
            LoadInput::Diskless(DisklessLoadState { rdb_load, .. }) => {
                self.persistence.record_load_stats(rdb_load);
                (rdb_load.stream_db(), Some(rdb_load.take_libraries()))
            }
            LoadInput::Aof(..) => unreachable!("a full resync never loads an AOF"),
        };
        let databases = self.keyspace.databases();
        if stream_db >= databases {
            return Err(format!(
                "The primary has selected database {stream_db}, but there are only {databases} here; raise \
                 `databases`"
            ));
        }
        if load.has_temp_keyspace() {
            self.keep_data_before_full_resync().map_err(|error| error.to_string())?;
        }
        let Some(libraries) = libraries else { return Ok(()) };
        self.scripting.scripts.functions.replace_all(&libraries).map_err(|error| {
            let error = String::from_utf8_lossy(error.as_bytes()).into_owned();
            format!("Failed to load a function library from the primary: {error}")
        })
    }

    /// Completes a full resync: activates the loaded data, adopts the primary's replication ID and offset,
    /// and restarts the AOF.
    pub(crate) fn finish_full_resync(&mut self, input: LoadInput) {
        let stream_db = match input {
            LoadInput::Rdb(rdb_load) => {
                self.persistence.remove_sync_file(&self.config);
                if self.config.appendonly && self.persistence.rdb.own_files.is_own(&self.config.dbfilename) {
                    // Archive the old AOF. If the server restarts before the new AOF is complete, it must
                    // load the received RDB file.
                    self.with_persistence(Persistence::archive_incomplete_aof);
                }
                rdb_load.stream_db()
            }
            LoadInput::Diskless(DisklessLoadState { mut rdb_load, temp_keyspace }) => {
                if let Some(temp_keyspace) = temp_keyspace {
                    self.swap_in_temp_keyspace(*temp_keyspace);
                }
                if let Err(error) = self.with_persistence(|_, ctx| rdb_load.install_search_indexes(ctx)) {
                    log::error!("MASTER <-> REPLICA sync: {error}");
                }
                rdb_load.stream_db()
            }
            LoadInput::Aof(..) => unreachable!("a full resync never loads an AOF"),
        };
        let Some(link) = &mut self.replication.link else { return };
        let (id, offset) = link.finish_full_resync(self.time.now.wall_ms / 1000);
        let client = link.client.and_then(|id| self.clients.index_of(id));
        self.reset_repl_stream(id, offset);
        self.repl_stream.forward(&[], stream_db);
        self.repl_stream.mark_shared();
        self.with_persistence(Persistence::record_primary_id);
        self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
        log::info!("MASTER <-> REPLICA sync: Finished with success");
        self.keyspace.record_keyless_writes(1);
        self.replication.has_local_writes = false;
        if client.is_none() {
            // The connection closed during the load. Keep the data and reconnect with a partial resync.
            let (resume_from, now) = (self.repl_stream.psync_point(), self.time.now);
            if let Some(link) = &mut self.replication.link {
                link.reconnect_at(now.mono());
                link.record_outage(resume_from, now.wall_ms / 1000);
            }
        }
        if let Some(mut client) = client.and_then(|index| self.clients.check_out(index)) {
            client.db = stream_db;
            client.wake();
            self.clients.check_in(client);
        }
        self.refresh_derived_state();
        self.with_primary_conn(|conn| conn.send_ack_to_primary());
        self.restart_aof_if_stopped();
        self.serve_blocked_after_load();
    }

    /// Restarts the replication stream at the given ID and offset after the dataset was replaced.
    pub(crate) fn reset_repl_stream(&mut self, replid: ReplId, offset: ReplOffset) {
        self.repl_stream.reset(ReplIds { replid, previous: None }, offset);
        self.clients.clamp_write_offsets(offset);
    }

    /// Serves the blocked clients whose keys exist in a newly loaded dataset.
    pub(crate) fn serve_blocked_after_load(&mut self) {
        self.blocked.on_dataset_replaced();
        self.serve_ready_keys();
    }

    /// Replaces the dataset with the one loaded under `repl-diskless-load swapdb`.
    fn swap_in_temp_keyspace(&mut self, temp_keyspace: Keyspace) {
        self.with_primary(|primary| primary.close_replicas());
        self.with_persistence(Persistence::stop_for_full_resync);
        log::info!("MASTER <-> REPLICA sync: Swapping active DB with loaded DB");
        self.enter_unit();
        let old = self.keyspace.replace_data(temp_keyspace);
        self.keyspace.drop_databases(old);
        self.leave_unit();
        log::info!("MASTER <-> REPLICA sync: Discarding old DB in background");
    }
}

/// Returns the temporary file in which a process receives the RDB of a full resync.
pub(crate) fn temp_sync_path(pid: u32) -> PathBuf {
    Path::new(".").join(format!("temp-sync-{pid}.rdb"))
}

/// Returns true if the RDB should be loaded directly from the socket (`repl-diskless-load`).
fn should_load_diskless(config: &Config, keyspace: &Keyspace) -> bool {
    match config.repl_diskless_load {
        DisklessLoadMode::Disabled => false,
        DisklessLoadMode::Swapdb | DisklessLoadMode::Flushdb => true,
        DisklessLoadMode::OnEmptyDb => (0..keyspace.databases()).all(|db| keyspace.db(db).is_empty()),
    }
}
