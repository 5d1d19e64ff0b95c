//! Runs the full copy of a standby as ordinary writes, so that the followers get it through the Raft log. The
//! link buffers the source's stream until the copy is complete.

use crate::cluster::ha::standby::{Position, StandbyData};
use crate::cluster::ha::standby_copy::{CopyLimits, CopyStep, FullCopy};
use crate::cluster::ha::standby_link::Stop;
use crate::server::Server;
use crate::server::scheduler::Due;
use aikv_clients::client::{AdmissionFlags, Client, ClientRole, Clients};
use aikv_persistence::replication::rdb_receiver::RdbReceiver;
use aikv_sys::alloc::thresholds::Margin;
use aikv_sys::log;
use std::fs::{self, File};
use std::io;

/// The load waits at this much uncommitted data, which each member holds several times.
const MAX_UNCOMMITTED_BYTES: u64 = 4 << 20;

impl Server {
    /// Stops at `+FULLRESYNC`, unless the copy destroys nothing or the operator has requested it.
    pub(in crate::server) fn on_full_copy_offered(&mut self, client: &mut Client) {
        let state = self.cluster.standby_state();
        let must_replace = state.standby.as_ref().is_some_and(|standby| standby.must_replace);
        let replid = self.primary_link().and_then(|link| link.full_resync_id());
        let stop = if replid == Some(&self.repl_stream.repl_ids().replid) {
            // Each write, starting with the copy's FLUSHALL, would circulate forever.
            Stop::Halted("its source is a replica of this cluster; promote that source".to_owned())
        } else if must_replace || state.is_incomplete() || self.is_dataset_empty() {
            self.standby_link().copy_as_of_ms = self.time.now.wall_ms;
            return;
        } else {
            Stop::NeedsCopy
        };
        client.close_now();
        self.stop_standby(stop);
    }

    /// Starts checking an RDB that has arrived completely.
    pub(in crate::server) fn start_full_copy(&mut self, client: &mut Client, receiver: RdbReceiver) {
        let files = open_unlinked(receiver).map_err(|error| error.to_string());
        match files.and_then(|(file, pieces)| FullCopy::new(file, pieces, &self.config, self.copy_limits())) {
            Ok(copy) => {
                self.standby_link().copy = Some(Box::new(copy));
                self.with_primary_conn(|conn| conn.write_ack(client));
            }
            Err(error) => {
                client.close_now();
                self.fail_full_copy(&error);
            }
        }
    }

    /// A copy may take what a leader would accept from clients, which leaves two margins free.
    fn copy_limits(&self) -> CopyLimits {
        let version = self.cluster.version();
        if self.keyspace.uses_cold_values() {
            return CopyLimits { maxmemory: u64::MAX, memory: u64::MAX, version };
        }
        let limit_bytes = self.resources.memory_limit_bytes();
        let reserved_bytes =
            Margin::of(limit_bytes as usize).short() as u64 + self.stats.memory.startup as u64;
        CopyLimits {
            maxmemory: Some(self.config.maxmemory.bytes()).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX),
            memory: limit_bytes.saturating_sub(reserved_bytes),
            version,
        }
    }

    pub(in crate::server) fn full_copy(&self) -> Option<&FullCopy> {
        self.lifecycle.is_standby().then(|| self.cluster.primary_term()?.standby.copy.as_deref())?
    }

    pub(in crate::server) fn full_copy_due(&self) -> Due {
        let Some(copy) = self.full_copy() else { return Due::Never };
        // The check does not wait for free memory, because it ends by deleting the old data.
        let can_check = !self.active_checks.intersects(AdmissionFlags::PAUSE | AdmissionFlags::DISK);
        let can_load = self.can_log_source_writes() && self.uncommitted_bytes() < MAX_UNCOMMITTED_BYTES;
        Due::now_if(if copy.is_checking() { can_check } else { can_load }, Due::Never)
    }

    pub(in crate::server) fn continue_full_copy(&mut self) {
        let Some(mut copy) = self.standby_link().copy.take() else { return };
        match self.step_full_copy(&mut copy) {
            Ok(None) => self.standby_link().copy = Some(copy),
            Ok(Some(stream_db)) => self.finish_full_copy(stream_db),
            Err(error) => self.fail_full_copy(&error),
        }
    }

    /// Returns the database that the source's stream has selected, once the copy is complete.
    fn step_full_copy(&mut self, copy: &mut FullCopy) -> Result<Option<usize>, String> {
        let step = copy.step()?;
        if let CopyStep::Checked = step {
            log::info!("The full copy is valid, and replaces the data of this standby");
            self.apply_copied_users(copy.file())?;
            copy.start_loading(&self.config, &self.search)?;
            self.enter_unit();
            self.propagate_standby_data(StandbyData::Incomplete);
            self.leave_unit();
        }
        let mut client = Clients::internal(self.time.now.mono());
        (client.role, client.db) = (ClientRole::Primary, copy.db);
        if copy.commands().is_some_and(|commands| !self.try_apply_all(&mut client, commands)) {
            return Err("a command has failed, as the server log shows".to_owned());
        }
        copy.db = client.db;
        Ok(if let CopyStep::Done(stream_db) = step { Some(stream_db) } else { None })
    }

    fn finish_full_copy(&mut self, stream_db: usize) {
        let now = self.time.now;
        let standby = &mut self.cluster.expect_primary_term().standby;
        let link = standby.connection.as_mut().expect("a copy ends with its link");
        let point = link.finish_full_resync(now.wall_ms / 1000);
        link.set_resume_from(point.clone());
        if let Some(mut client) = link.client.and_then(|id| self.clients.check_out_by_id(id)) {
            client.db = stream_db;
            link.last_io_at = now.mono();
            client.wake();
            self.clients.check_in(client);
        } else {
            link.reconnect_at(now.mono());
            link.record_outage(Some(point.clone()), now.wall_ms / 1000);
        }
        let position = Position::new(point, stream_db, standby.copy_as_of_ms);
        standby.position = Some(Position { lacks_messages: link.has_time_marks, ..position });
        standby.partial_bytes = 0;
        self.enter_unit();
        self.propagate_position();
        self.leave_unit();
        self.with_primary_conn(|conn| conn.send_ack_to_primary());
        log::info!("The full copy is complete");
    }

    /// The next attempt would fail too, and cost the source another snapshot.
    fn fail_full_copy(&mut self, error: &str) {
        self.stop_standby(Stop::Halted(format!("the full copy cannot be loaded: {error}; remove the cause")));
    }
}

/// Opens the received file and an empty one. Neither keeps a name, so that nothing remains after a crash.
fn open_unlinked(receiver: RdbReceiver) -> io::Result<(File, File)> {
    let mut files = None;
    receiver.finish()?.install(|path| {
        let received = File::open(path)?;
        fs::remove_file(path)?;
        files = Some((received, aikv_sys::file::create_unlinked(path)?));
        Ok(())
    })?;
    Ok(files.expect("the files have been opened"))
}
