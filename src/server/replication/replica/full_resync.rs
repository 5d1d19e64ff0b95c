//! The replica's handling of input from its primary: handshake replies, the RDB of a full resync, and the
//! replication stream.
//!
//! Commands from the primary execute through the normal `call` path, with expiry ignored. Their bytes are
//! then forwarded unchanged, so that every server in a replication chain has the same stream and offsets.
//!
//! Until a full resync replaces the old dataset, `replica-serve-stale-data` decides whether clients can read
//! it.

use crate::client::admission_flags;
use crate::client::state::{BlockReason, Client, ClientRole};
use crate::command::Outcome;
use crate::command::args::{db_index, is_keyword};
use crate::command::error::DB_OUT_OF_RANGE;
use crate::command::spec::Flags;
use crate::config::{DisklessLoadMode, PropagationErrorBehavior};
use crate::keyspace::lru_lfu::{AccessClock, AccessPolicy};
use crate::keyspace::{Db, ExpirePolicy, Keyspace};
use crate::persistence::Persistence;
use crate::persistence::rdb::load::{DuplicateKeyPolicy, RdbLoad};
use crate::propagation::{ReplId, ReplIds, ReplOffset};
use crate::rdb::RdbLoadStatus;
use crate::replication::primary_link::{HandshakeEvent, LinkState};
use crate::replication::rdb_receiver::{HeaderLine, RdbFraming, ReceiveProgress};
use crate::resp::request::RequestLimits;
use crate::resp::{Args, QueryBuffer};
use crate::scripting::functions::RestorePolicy as LibraryPolicy;
use crate::server::Server;
use crate::server::exec::request::BatchResult;
use crate::server::exec::state::ResolvedCommand;
use crate::server::lifecycle::LoadSource;
use crate::server::persistence::state::{DisklessLoadState, LoadInput, LoadJob, LoadRequester};
use aikv_sys::background::Background;
use aikv_sys::file::{self, rename_durably};
use aikv_sys::log;
use aikv_sys::process;
use aikv_sys::signals::{self, SignalMode};
use std::path::{Path, PathBuf};

/// Length limit for a handshake reply or RDB header.
const MAX_LINE_BYTES: usize = 64 * 1024;
/// Query buffer capacity during an RDB transfer.
const TRANSFER_BUFFER_BYTES: usize = 256 * 1024;
/// In a diskless load, reading from the socket pauses while more than this many bytes await parsing.
const MAX_UNPARSED_BYTES: usize = 4 << 20;

/// Whether `process_primary_input` should take another step with the buffered input.
#[derive(PartialEq, Eq)]
enum LinkStep {
    Continue,
    Stop,
}

impl Server {
    /// Processes the buffered input of the client that represents the primary.
    #[cold]
    pub(crate) fn process_primary_input(&mut self, mut client: Box<Client>) -> BatchResult {
        client.last_active_ms = self.time.now.mono_ms();
        self.keyspace.touch_on_access = true;
        if self.scripting.is_suspended() {
            // Nothing else may access the keyspace while a script is busy.
            client.query_buf.set_read_paused(true);
            self.clients.check_in(client);
            return BatchResult::More;
        }
        while client.close.is_none()
            && client.blocked.is_none()
            && self.step_primary_link(&mut client) == LinkStep::Continue
        {}
        let is_stalled = self.replication.link.as_ref().is_some_and(|link| link.stalled_on_disk);
        let can_continue = client.close.is_none() && client.blocked.is_none() && !is_stalled;
        let more = can_continue && client.query_buf.has_more();
        self.clients.check_in(client);
        if more { BatchResult::More } else { BatchResult::Done }
    }

    fn step_primary_link(&mut self, client: &mut Client) -> LinkStep {
        let now_ms = self.time.now.mono_ms();
        let has_disk_error = self.is_replica_stalled_on_disk();
        let Some(link) = &mut self.replication.link else { return LinkStep::Stop };
        if link.client != Some(client.id) {
            return LinkStep::Stop;
        }
        link.last_io_ms = now_ms;
        match &link.state {
            LinkState::Handshake(_) => self.handle_handshake_reply(client),
            LinkState::Receiving(_) => self.receive_rdb(client),
            LinkState::Up if self.lifecycle.current_pause().is_some() => {
                client.query_buf.set_read_paused(true);
                self.blocked.block(client, BlockReason::Postponed);
                LinkStep::Stop
            }
            LinkState::Up if has_disk_error => {
                if !std::mem::replace(&mut link.stalled_on_disk, true) {
                    log::warn!(
                        "Replica is unable to write to disk. Replication is paused until the error is \
                         resolved (see replica-ignore-disk-write-errors)"
                    );
                }
                client.query_buf.set_read_paused(true);
                LinkStep::Stop
            }
            LinkState::Up => self.apply_repl_stream(client),
            // Any input after the RDB stays buffered until loading has finished.
            LinkState::Loading | LinkState::Down(_) | LinkState::Connecting => {
                client.query_buf.set_read_paused(true);
                LinkStep::Stop
            }
        }
    }

    /// Returns true if a persistence error must stop the replica from applying the primary's writes.
    pub(crate) fn is_replica_stalled_on_disk(&self) -> bool {
        self.active_checks & admission_flags::DISK != 0 && !self.config.replica_ignore_disk_write_errors
    }

    // ---- handshake ----

    fn handle_handshake_reply(&mut self, client: &mut Client) -> LinkStep {
        let Some(line) = take_line(client) else { return LinkStep::Stop };
        let params = self.handshake_params();
        let Some(link) = &mut self.replication.link else { return LinkStep::Stop };
        match link.handle_reply(&line, &params) {
            HandshakeEvent::Pending => {}
            HandshakeEvent::Send(bytes) => client.reply.raw(&bytes),
            HandshakeEvent::Continue(id) => {
                self.on_failover_psync_result(true);
                client.db = self.repl_stream.selected_db();
                self.finish_partial_resync(id);
                self.repl_stream.forward(&[], client.db);
            }
            HandshakeEvent::FullResync => self.on_failover_psync_result(true),
            HandshakeEvent::Failed(reason) => {
                log::warn!("{reason}");
                client.close_now();
                self.on_failover_psync_result(false);
            }
        }
        LinkStep::Continue
    }

    /// Completes a partial resync after `+CONTINUE`. `id` is the primary's replication ID, if the reply
    /// included one.
    fn finish_partial_resync(&mut self, id: Option<ReplId>) {
        let Some(link) = &mut self.replication.link else { return };
        let Some((requested_id, offset)) = link.resume_from.clone() else { return };
        (link.state, link.down_since_s) = (LinkState::Up, None);
        let id = id.unwrap_or_else(|| requested_id.clone());
        if id != self.repl_stream.repl_ids().replid {
            log::info!("Master replication ID changed to {id}");
            // Disconnect sub-replicas, so that they learn the new ID through a partial resync.
            self.close_replicas();
            let previous = (requested_id != id).then_some((requested_id, offset));
            self.repl_stream.set_repl_ids(ReplIds { replid: id, previous }, offset);
        }
        self.repl_stream.mark_shared();
        self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
        log::info!("MASTER <-> REPLICA sync: Master accepted a Partial Resynchronization.");
        self.refresh_derived_state();
        self.restart_aof_if_stopped();
    }

    // ---- full resync ----

    fn receive_rdb(&mut self, client: &mut Client) -> LinkStep {
        let Some(LinkState::Receiving(receiver)) = self.replication.link.as_mut().map(|link| &mut link.state)
        else {
            return LinkStep::Stop;
        };
        if receiver.framing.is_some() {
            return if receiver.has_file() {
                self.receive_rdb_to_file(client)
            } else {
                self.receive_rdb_diskless(client)
            };
        }
        let Some(line) = take_line(client) else { return LinkStep::Stop };
        match receiver.parse_header(&line) {
            HeaderLine::Keepalive => LinkStep::Continue,
            HeaderLine::Start => self.start_rdb_receive(client),
            HeaderLine::Failed(reason) => {
                log::warn!("{reason}");
                if let Some(link) = &mut self.replication.link {
                    link.back_off();
                }
                client.close_now();
                LinkStep::Stop
            }
        }
    }

    /// Returns true if the RDB should be loaded directly from the socket (`repl-diskless-load`).
    fn should_load_diskless(&self) -> bool {
        match self.config.repl_diskless_load {
            DisklessLoadMode::Disabled => false,
            DisklessLoadMode::Swapdb => true,
            DisklessLoadMode::OnEmptyDb => {
                (0..self.keyspace.databases()).all(|db| self.keyspace.db(db).is_empty())
            }
        }
    }

    fn start_rdb_receive(&mut self, client: &mut Client) -> LinkStep {
        client.query_buf.reserve(TRANSFER_BUFFER_BYTES);
        let diskless = self.should_load_diskless();
        let Some(link) = &mut self.replication.link else { return LinkStep::Stop };
        let LinkState::Receiving(receiver) = &mut link.state else { return LinkStep::Stop };
        let (to, total) = (if diskless { "to parser" } else { "to disk" }, receiver.total);
        match &receiver.framing {
            Some(RdbFraming::EofMark(_)) => {
                log::info!("MASTER <-> REPLICA sync: receiving streamed RDB from master with EOF {to}")
            }
            _ => log::info!("MASTER <-> REPLICA sync: receiving {total} bytes from master {to}"),
        }
        if !diskless {
            if let Err(error) = receiver.write_to(temp_sync_path(process::pid())) {
                log::warn!("Opening the temp file needed for MASTER <-> REPLICA synchronization: {error}");
                link.back_off();
                client.close_now();
            }
            return LinkStep::Continue;
        }
        // If the replication ID is unchanged, the old dataset is only an earlier state of the same history,
        // so `swapdb` can serve reads from it during the load.
        let same_replid =
            link.full_resync_point.as_ref().is_some_and(|(id, _)| *id == self.repl_stream.repl_ids().replid);
        let swap = self.config.repl_diskless_load == DisklessLoadMode::Swapdb;
        if !swap {
            self.empty_for_full_resync();
        }
        let temp_keyspace = swap.then(|| self.new_temp_keyspace());
        let rdb_load = Box::new(self.with_persistence(|_, world| RdbLoad::diskless(total, world)));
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

    fn new_temp_keyspace(&self) -> Box<Keyspace> {
        let access = AccessClock::new(AccessPolicy::from_config(&self.config), self.time.now.wall_ms);
        // This keyspace only receives inserts, so it needs no lazy-free thread.
        let (seed, background) = (process::os_random_u64(), Background::inline());
        let mut temp_keyspace = Keyspace::new(self.keyspace.databases(), access, seed, background);
        temp_keyspace.expire_policy = ExpirePolicy::Ignore;
        temp_keyspace.begin(self.time.now.wall_ms);
        Box::new(temp_keyspace)
    }

    fn receive_rdb_to_file(&mut self, client: &mut Client) -> LinkStep {
        let Some(link) = &mut self.replication.link else { return LinkStep::Stop };
        let LinkState::Receiving(receiver) = &mut link.state else { return LinkStep::Stop };
        let bytes = client.query_buf.unparsed();
        let length = bytes.len();
        let taken = receiver.write_chunk(bytes);
        self.replication.stats.input_bytes += length as u64;
        match taken {
            Ok(ReceiveProgress::NeedMore) => {
                client.query_buf.consume(length);
                client.query_buf.reserve(TRANSFER_BUFFER_BYTES);
                LinkStep::Stop
            }
            Ok(ReceiveProgress::Complete(length)) => {
                client.query_buf.consume(length);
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
        let Some(link) = &mut self.replication.link else { return LinkStep::Stop };
        let LinkState::Receiving(receiver) = std::mem::replace(&mut link.state, LinkState::Loading) else {
            return LinkStep::Stop;
        };
        let path = PathBuf::from(&self.config.dbfilename);
        let opened = receiver.finish().and_then(|temporary| {
            // Kill a running `BGSAVE` first, so that it cannot overwrite the new file with the old dataset.
            self.with_persistence(Persistence::stop_for_full_resync);
            rename_durably(&temporary, &path)
                .inspect_err(|_| drop(file::remove(&temporary)))
                .and_then(|()| self.with_persistence(|_, world| RdbLoad::open(&path, world)))
                .inspect_err(|_| self.persistence.rdb.cancel_reload())
        });
        match opened {
            Ok(rdb_load) => {
                self.empty_for_full_resync();
                log::info!("MASTER <-> REPLICA sync: Loading DB in memory");
                let load = LoadJob {
                    input: LoadInput::Rdb(Box::new(rdb_load)),
                    requester: LoadRequester::FullResync,
                };
                self.start_load(LoadSource::FullResync, load);
            }
            Err(error) => {
                log::warn!("Failed trying to load the MASTER synchronization DB from disk: {error}");
                client.close_now();
                if let Some(link) = &mut self.replication.link {
                    link.back_off();
                }
                self.restart_aof_if_stopped();
            }
        }
        LinkStep::Stop
    }

    fn receive_rdb_diskless(&mut self, client: &mut Client) -> LinkStep {
        let Some(LinkState::Receiving(receiver)) = self.replication.link.as_mut().map(|link| &mut link.state)
        else {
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

    /// Runs one step of a diskless load. Returns true once the RDB is loaded and its EOF mark or length is
    /// verified.
    pub(crate) fn step_diskless_load(&mut self, diskless: &mut DisklessLoadState) -> Result<bool, String> {
        let DisklessLoadState { rdb_load: loading, temp_keyspace: spare } = diskless;
        let stepped = self.with_persistence(|_, world| {
            if let Some(temp_keyspace) = spare {
                std::mem::swap(world.keyspace, temp_keyspace);
            }
            let stepped = loading.step(world, u64::MAX, DuplicateKeyPolicy::Reject);
            if let Some(temp_keyspace) = spare {
                std::mem::swap(world.keyspace, temp_keyspace);
            }
            stepped
        });
        if stepped.map_err(|error| error.to_string())? == RdbLoadStatus::More {
            return Ok(false);
        }
        let Some(LinkState::Receiving(receiver)) = self.replication.link.as_mut().map(|link| &mut link.state)
        else {
            return Err("lost the connection to the primary".to_owned());
        };
        let rest = loading.streaming_loader().trailing_bytes();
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
        self.close_replicas();
        self.with_persistence(Persistence::stop_for_full_resync);
        log::info!("MASTER <-> REPLICA sync: Flushing old data");
        self.enter_unit();
        let flushed = self.keyspace.flush(None);
        self.drop_databases(flushed);
        drop(self.scripting.scripts.functions.flush());
        self.leave_unit();
        // Until loading completes, the dataset matches no replication history. Change the ID, so that no
        // partial resync can start from it in either direction.
        self.change_repl_id();
        if let Some(link) = &mut self.replication.link {
            link.resume_from = None;
        }
    }

    fn drop_databases(&self, databases: Vec<Db>) {
        let weight = databases.iter().map(Db::len).sum();
        self.keyspace.drop_later(Box::new(databases), weight);
    }

    /// Aborts the load of a full resync, if there is one, because the connection is gone. Only `swapdb`
    /// preserves the old dataset.
    pub(crate) fn abort_full_resync(&mut self) {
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
        if let LoadInput::Diskless(DisklessLoadState { temp_keyspace: Some(mut temp_keyspace), .. }) =
            load.input
        {
            log::info!("MASTER <-> REPLICA sync: Discarding temporary DB in background");
            self.drop_databases(temp_keyspace.flush(None));
        } else {
            self.empty_for_full_resync();
        }
        self.lifecycle.finish_loading();
        signals::set_mode(SignalMode::Normal);
        let Some(link) = &mut self.replication.link else { return self.refresh_derived_state() };
        if link.client.is_some() {
            // The connection is intact, so the RDB itself is the problem and an immediate retry would fail
            // too.
            link.back_off();
        }
        link.state = LinkState::Down(self.time.now.mono_ms() + std::mem::take(&mut link.backoff_ms));
        if let Some(index) = link.client.take().and_then(|id| self.clients.index_of(id)) {
            self.close_client(index, crate::client::state::CloseMode::Now);
        }
        self.refresh_derived_state();
    }

    /// Completes a full resync: activates the loaded data, adopts the primary's replication ID and offset,
    /// and restarts the AOF.
    pub(crate) fn finish_full_resync(&mut self, input: LoadInput) {
        let (stream_db, libraries) = match input {
            LoadInput::Rdb(rdb_load) => {
                self.remove_sync_file();
                (rdb_load.stream_db(), None)
            }
            LoadInput::Diskless(DisklessLoadState { rdb_load: mut loading, temp_keyspace: spare }) => {
                if let Some(temp_keyspace) = spare {
                    self.swap_in_temp_keyspace(*temp_keyspace);
                }
                (loading.stream_db(), Some(loading.take_libraries()))
            }
            LoadInput::Aof(..) => unreachable!("a full resync never loads an AOF"),
        };
        if let Some(libraries) = libraries {
            drop(self.scripting.scripts.functions.flush());
            for source in libraries {
                let functions = &mut self.scripting.scripts.functions;
                let loaded = functions.without_limit(|f| f.load(&source, LibraryPolicy::Append, || false));
                if let Err(error) = loaded {
                    let error = String::from_utf8_lossy(error.as_bytes()).into_owned();
                    log::warn!("Failed to load a function library from the primary: {error}");
                }
            }
        }
        let Some(link) = &mut self.replication.link else { return };
        let (id, offset) = link
            .full_resync_point
            .take()
            .unwrap_or_else(|| (crate::server::replication::primary::new_repl_id(), ReplOffset::default()));
        (link.state, link.down_since_s, link.failures) = (LinkState::Up, None, 0);
        let client = link.client.and_then(|id| self.clients.index_of(id));
        self.reset_repl_stream(id, offset);
        self.repl_stream.forward(&[], stream_db);
        self.repl_stream.mark_shared();
        self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
        log::info!("MASTER <-> REPLICA sync: Finished with success");
        self.keyspace.changes.dirty += 1;
        self.replication.has_local_writes = false;
        if client.is_none() {
            // The connection closed during the load. Keep the data and reconnect with a partial resync.
            let (resume_from, now) = (self.repl_stream.psync_point(), self.time.now);
            if let Some(link) = &mut self.replication.link {
                (link.state, link.resume_from) = (LinkState::Down(now.mono_ms()), resume_from);
                link.down_since_s = Some(now.wall_ms / 1000);
            }
        }
        if let Some(mut client) = client.and_then(|index| self.clients.check_out(index)) {
            client.db = stream_db;
            client.woken = true;
            self.clients.check_in(client);
        }
        self.refresh_derived_state();
        self.send_ack_to_primary();
        self.restart_aof_if_stopped();
        self.serve_blocked_after_load();
    }

    /// Restarts the replication stream at the given ID and offset after the dataset was replaced.
    pub(crate) fn reset_repl_stream(&mut self, id: ReplId, offset: ReplOffset) {
        self.repl_stream.reset(ReplIds { replid: id, previous: None }, offset);
        self.clients.clamp_write_offsets(offset);
    }

    /// Serves the blocked clients whose keys exist in a newly loaded dataset.
    pub(crate) fn serve_blocked_after_load(&mut self) {
        self.blocked.on_dataset_replaced();
        self.serve_ready_keys();
    }

    /// Replaces the dataset with the one loaded under `repl-diskless-load swapdb`.
    fn swap_in_temp_keyspace(&mut self, temp_keyspace: Keyspace) {
        self.close_replicas();
        self.with_persistence(Persistence::stop_for_full_resync);
        log::info!("MASTER <-> REPLICA sync: Swapping active DB with loaded DB");
        self.enter_unit();
        let old = self.keyspace.replace_data(temp_keyspace);
        self.drop_databases(old);
        self.leave_unit();
        log::info!("MASTER <-> REPLICA sync: Discarding old DB in background");
    }

    // ---- applying the stream ----

    /// Applies one batch of the primary's commands, forwards their bytes and replies to a pending `REPLCONF
    /// GETACK`.
    fn apply_repl_stream(&mut self, client: &mut Client) -> LinkStep {
        let mut input = std::mem::take(&mut client.query_buf);
        let complete_len = self.apply_replicated_batch(client, &mut input);
        let taken = input.taken_bytes();
        self.replication.stats.input_bytes += taken.len() as u64;
        self.forward_repl_bytes(client.db, &taken[..complete_len], &taken[complete_len..]);
        if let Some(error) = input.take_error() {
            log::warn!("Protocol error from the primary: {}", error.0);
            client.close_now();
        }
        client.query_buf = input;
        if self.replication.link.as_ref().is_some_and(|link| link.ack_requested) {
            client.reply.raw(&self.encode_replconf_ack());
            if let Some(link) = &mut self.replication.link {
                link.ack_requested = false;
            }
        }
        LinkStep::Stop
    }

    /// Applies one batch of replicated commands. Returns the number of input bytes up to the end of the last
    /// complete execution unit.
    pub(crate) fn apply_replicated_batch(&mut self, client: &mut Client, input: &mut QueryBuffer) -> usize {
        input.parse(RequestLimits { bulk_bytes_max: i64::MAX as u64, unauthenticated: false });
        let mut batch = std::mem::take(&mut self.batch);
        batch.clear();
        self.set_applying(true);
        if self.active_checks & admission_flags::MEMORY != 0 {
            self.perform_evictions();
        }
        let outer = std::mem::replace(&mut self.unit.deny_blocking, true);
        let mut complete_len = 0;
        for index in 0.. {
            let Some((resolved, request)) = self.next_resolved(client.db, input, &mut batch, index) else {
                break;
            };
            if !self.apply_replicated_command(client, resolved, input.args(request)) {
                client.close_now();
                break;
            }
            if client.multi.is_none() {
                complete_len = input.taken_bytes().len();
            }
            if client.close.is_some() {
                break;
            }
        }
        self.unit.deny_blocking = outer;
        self.set_applying(false);
        self.batch = batch;
        complete_len
    }

    /// Appends complete execution units to this server's stream unchanged. An incomplete transaction is
    /// buffered until its `EXEC`, so that the offset never points inside one.
    fn forward_repl_bytes(&mut self, db: usize, complete: &[u8], partial: &[u8]) {
        let Some(link) = &mut self.replication.link else { return };
        if !complete.is_empty() {
            if link.partial_unit.is_empty() {
                self.repl_stream.forward(complete, db);
            } else {
                let mut unit = std::mem::take(&mut link.partial_unit);
                unit.extend_from_slice(complete);
                self.repl_stream.forward(&unit, db);
            }
            self.repl_stream.trim();
        }
        link.partial_unit.extend_from_slice(partial);
    }

    /// Applies one replicated command. Returns false if the rest of the stream cannot be applied safely.
    fn apply_replicated_command(
        &mut self,
        client: &mut Client,
        resolved: ResolvedCommand,
        args: Args<'_>,
    ) -> bool {
        // Fall back to the original name of a renamed or disabled command. The primary generates such
        // commands itself, for example `DEL` when a key expires.
        let command = resolved.command.or_else(|| self.table.resolve_original(&args));
        client.last_command = command;
        client.commands += 1;
        let Some(command) = command.filter(|command| self.is_runnable(command, &args)) else {
            self.report_unknown_command(ClientRole::Primary, &String::from_utf8_lossy(args.get(0)));
            return true;
        };
        if let Some(multi) = &mut client.multi
            && !command.has_flag(Flags::IMMEDIATE_IN_MULTI)
        {
            let db_exists = !self.selects_missing_db(&args);
            if db_exists {
                multi.queue.push(command, &args, resolved.hash_hint);
            } else {
                self.on_missing_db();
            }
            return db_exists;
        }
        let (call_start, errors) = (self.begin_command(client), self.stats.counters.error_replies);
        // Replicated commands never block, so only the lazy-free outcome needs handling.
        if let Outcome::FreeThenReply(garbage) = self.call(client, command, args, resolved.hash_hint) {
            self.keyspace.background().drop_later(garbage.value, garbage.free_effort);
        }
        if self.clients.has_monitors() {
            self.feed_monitors(client, command, args);
        }
        let mut db_exists = true;
        if errors != self.stats.counters.error_replies
            && let Some(error) = first_error(&client.reply.copy_since(call_start.mark))
        {
            self.report_divergence(ClientRole::Primary, &error, command.spec.name);
            db_exists = error.as_bytes() != DB_OUT_OF_RANGE.as_bytes();
        }
        client.reply.rewind(call_start.mark);
        self.finish_command(client, command, Some(&args), call_start);
        if !db_exists {
            self.on_missing_db();
        }
        db_exists
    }

    /// Returns true for a `SELECT` of a database that does not exist here. Continuing after it would apply
    /// the following commands to the wrong database.
    pub(crate) fn selects_missing_db(&self, args: &Args<'_>) -> bool {
        is_keyword(args.get(0), "select") && db_index(args.get(1), self.keyspace.databases()).is_err()
    }

    /// Logs that the primary selected a database that does not exist here, and delays the reconnect.
    fn on_missing_db(&mut self) {
        log::error!("The primary selected a database that does not exist here; raise `databases`");
        if let Some(link) = &mut self.replication.link {
            link.back_off();
        }
    }

    /// Reports an unknown command from the primary or the AOF as a divergence.
    pub(crate) fn report_unknown_command(&mut self, role: ClientRole, name: &str) {
        self.report_divergence(role, &format!("ERR unknown command '{name}'"), name);
    }

    /// Reports that a command from the primary or the AOF failed, so that the dataset may have diverged.
    /// Exits if `propagation-error-behavior` requires it.
    #[cold]
    pub(crate) fn report_divergence(&mut self, role: ClientRole, error: &str, command: &str) {
        let (this_role, other) = match role {
            ClientRole::Primary => ("replica", "master"),
            _ => ("server", "AOF-loading-client"),
        };
        self.stats.counters.unexpected_error_replies += 1;
        let after = format!("'{error}' after processing the command '{command}'");
        log::warn!("== CRITICAL == This {this_role} is sending an error to its {other}: {after}");
        let should_exit = match self.config.propagation_error_behavior {
            PropagationErrorBehavior::Ignore => false,
            PropagationErrorBehavior::Panic => role != ClientRole::Primary || self.config.replica_read_only,
            PropagationErrorBehavior::PanicOnReplicas => {
                role == ClientRole::Primary && self.config.replica_read_only
            }
        };
        if should_exit {
            self.exit_with_error(format!(
                "This {this_role} panicked sending an error to its {other} after {after}"
            ));
        }
    }
}

/// Limit on the logged part of an error reply. A script can produce errors of any length.
const MAX_LOGGED_ERROR_BYTES: usize = 4096;

/// Returns the first error in a reply, including one nested in the reply to `EXEC`.
pub(crate) fn first_error(reply: &[u8]) -> Option<String> {
    let line = reply.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"-"))?;
    let logged = &line[..line.len().min(MAX_LOGGED_ERROR_BYTES)];
    Some(String::from_utf8_lossy(logged).trim_end().to_owned())
}

/// Consumes one line of input and returns it without the line ending, or `None` if it is incomplete. Closes
/// the connection if the line exceeds [`MAX_LINE_BYTES`].
fn take_line(client: &mut Client) -> Option<Vec<u8>> {
    let bytes = client.query_buf.unparsed();
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
        if bytes.len() > MAX_LINE_BYTES {
            log::warn!("The primary sent an overlong reply line; disconnecting");
            client.close_now();
        }
        return None;
    };
    let line = bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]).to_vec();
    client.query_buf.consume(end + 1);
    Some(line)
}

/// Returns the temporary file in which a process receives the RDB of a full resync.
pub(crate) fn temp_sync_path(pid: u32) -> PathBuf {
    Path::new(".").join(format!("temp-sync-{pid}.rdb"))
}
