//! Connects cold values (`aikv_db::keyspace::cold`) to the request path and the event loop. To *freeze* a
//! value is to compress it or move it to disk, and to *thaw* it is to bring it back. A request waits for its
//! values on disk, and for memory, while other clients continue. Its retry repeats all admission checks,
//! because the server's role or slots may have changed.

use super::waiting::Waits;
use crate::memory::MemoryState;
use crate::rejection::queued_commands;
use crate::server::Server;
use crate::server::scheduler::Due;
use aikv_clients::client::Client;
use aikv_clients::client::waiting::WaitCause;
use aikv_config::Config;
use aikv_db::command::key_specs::find_cold_values;
use aikv_db::command::metering::can_thaw;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::{Command, CommandTable};
use aikv_db::keyspace::cold::{ColdWork, Fetch, probe_dir};
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::resp::request::RequestLimits;
use aikv_db::resp::{Args, QueryBuffer};
use aikv_db::search::Catalog;
use aikv_sys::clock::CachedClock;
use aikv_sys::log;
use aikv_sys::util::text::error_with_hint;

/// The length of a time slice for freezing while memory is not short. If these slices fall behind, memory
/// becomes short, and freezing then gets time in proportion to the requests.
const BACKGROUND_SLICE_NS: u64 = 200_000;
const BACKGROUND_INTERVAL_MS: u64 = 1;
/// The part of an AOF that is searched for keys to read ahead.
const AOF_READ_AHEAD_BYTES: usize = 8 << 10;

/// Spaces out the time slices for freezing.
#[derive(Default)]
pub(in crate::server) struct ColdPacing {
    next_slice_ns: u64,
}

/// Checks that the disk tier can be used if it is enabled.
///
/// # Errors
/// Returns a message for the operator.
pub fn check_tier_dir(config: &Config) -> Result<(), String> {
    if config.tier_max_size == 0 {
        return Ok(());
    }
    let dir = config.tier_path();
    let available = probe_dir(&dir)
        .map_err(|error| format!("tier-dir {}: {}", dir.display(), error_with_hint(&error)))?;
    if let Some(bytes) = available.filter(|bytes| *bytes < config.tier_max_size) {
        log::warn!(
            "The disk tier can fill {}, which has only {bytes} bytes free. Lower tier-max-size.",
            dir.display()
        );
    }
    Ok(())
}

/// Returns false if every value can be thawed at once: none is on disk, and memory is available.
#[inline]
pub(super) fn may_wait_for_values(keyspace: &Keyspace) -> bool {
    keyspace.uses_cold_values()
        && (keyspace.cold_stats().tier_keys.get() > 0 || keyspace.is_freezing_behind())
}

/// Returns true if the requests that have waited for memory may continue.
pub(super) fn has_room(keyspace: &Keyspace, memory: &MemoryState, config: &Config) -> bool {
    !memory.guard.is_waiting() && !memory.eviction.is_reclaim_behind(keyspace, config) && keyspace.can_fetch()
}

/// The parts of the server that the work on cold values can access.
pub(in crate::server) struct ColdValues<'a> {
    keyspace: &'a mut Keyspace,
    pacing: &'a mut ColdPacing,
    waits: Waits<'a>,
    memory: &'a MemoryState,
    search: &'a Catalog,
    table: &'a CommandTable,
    config: &'a Config,
    time: &'a CachedClock,
}

impl Server {
    #[inline]
    pub(in crate::server) fn cold_values(&mut self) -> ColdValues<'_> {
        ColdValues {
            keyspace: &mut self.keyspace,
            pacing: &mut self.cold,
            waits: Waits { clients: &mut self.clients, blocked: &mut self.blocked, tasks: &mut self.tasks },
            memory: &self.memory,
            search: &self.search,
            table: &self.table,
            config: &self.config,
            time: &self.time,
        }
    }

    /// Returns when [`ColdValues::advance`] must run.
    pub(in crate::server) fn cold_values_due(&self) -> Due {
        let has_waiters = self.blocked.waiting().has(WaitCause::Memory);
        let can_wake = has_waiters && has_room(&self.keyspace, &self.memory, &self.config);
        match self.keyspace.cold_work() {
            _ if can_wake || self.keyspace.has_unsignaled_cold_work() => Due::Now,
            ColdWork::Urgent => Due::Now,
            ColdWork::Background => Due::WithinMs(BACKGROUND_INTERVAL_MS),
            ColdWork::Waiting if has_waiters || self.keyspace.has_cold_jobs() => Due::POLLED,
            ColdWork::Waiting => Due::Never,
        }
    }
}

impl ColdValues<'_> {
    pub(super) fn must_wait_for_memory(&self, client: &Client) -> bool {
        !client.has_waited_for(WaitCause::Memory)
            && self.memory.eviction.is_reclaim_behind(self.keyspace, self.config)
    }

    /// Returns the cause for which an admitted request must be postponed, so that thawing its values does not
    /// delay other clients. Starts to read the values that are on disk. `pipeline` holds the client's next
    /// requests.
    #[inline(never)]
    #[must_use]
    pub(super) fn prepare_request(
        &mut self,
        client: &Client,
        command: &Command,
        args: Args<'_>,
        pipeline: &QueryBuffer,
    ) -> Option<WaitCause> {
        if self.is_only_value_hot(client.db, command, &args) {
            return None;
        }
        let is_sequence = command.spec.flags.any(Flags::EXEC | Flags::SCRIPT_RUNNER);
        let mut fetch = if is_sequence { Fetch::for_sequence(self.keyspace) } else { Fetch::default() };
        let mut add = |command: &Command, args| {
            find_cold_values(command.spec, &args, self.keyspace, client.db, &mut fetch)
        };
        match queued_commands(client, command) {
            Some(queue) => {
                for (queued, args) in queue.iter() {
                    add(queued, args);
                }
            }
            None if client.multi.is_none() => add(command, args),
            None => {}
        }
        // A command whose values do not fit is refused when it runs.
        if fetch.hot_bytes() == 0 || client.has_waited_for(WaitCause::Disk) || !can_thaw(fetch.hot_bytes()) {
            return None;
        }
        if self.must_wait_for_memory(client) || (fetch.needs_disk() && !self.keyspace.can_fetch()) {
            return Some(WaitCause::Memory);
        }
        if !fetch.needs_disk() {
            return None;
        }
        fetch.start_reading_ahead(self.keyspace);
        self.add_pipeline(&mut fetch, client.db, pipeline);
        self.keyspace.start_fetch(client.id, fetch);
        Some(WaitCause::Disk)
    }

    /// A fast check for the common case that no value is cold. A missing key is not cold. Does not allocate.
    #[inline]
    fn is_only_value_hot(&self, db: usize, command: &Command, args: &Args<'_>) -> bool {
        let key = args.try_get(command.first_key).filter(|_| command.has_one_key);
        key.is_some_and(|key| {
            self.keyspace.db(db).find(HashedKey::new(key)).is_none_or(|entry| entry.hot().is_some())
        })
    }

    /// Adds the values that the client's next requests will need, so that they are read from disk together. A
    /// SELECT among those requests makes this read the wrong keys, which is harmless.
    fn add_pipeline(&self, fetch: &mut Fetch, db: usize, pipeline: &QueryBuffer) {
        for request in pipeline.parsed_requests() {
            let args = pipeline.args(*request);
            if let Some(command) = self.table.resolve(&args).filter(|command| command.is_runnable(&args)) {
                find_cold_values(command.spec, &args, self.keyspace, db, fetch);
            }
        }
    }

    /// Waits for freezing, and reads the values of a batch of replicated commands, which cannot be postponed.
    #[cold]
    pub(in crate::server) fn prepare_replicated_batch(&mut self, db: usize, input: &QueryBuffer) {
        self.keyspace.wait_for_freezing();
        if self.keyspace.cold_stats().tier_keys.get() > 0 {
            let mut fetch = Fetch::for_sequence(self.keyspace);
            self.add_pipeline(&mut fetch, db, input);
            self.keyspace.fetch_now(fetch);
        }
    }

    /// Like [`ColdValues::prepare_replicated_batch`], for a command from the AOF. `upcoming` are the bytes
    /// that follow the command.
    #[cold]
    pub(in crate::server) fn prepare_aof_command(
        &mut self,
        db: usize,
        command: &Command,
        args: &Args<'_>,
        upcoming: &[u8],
    ) {
        self.keyspace.wait_for_freezing_in_load();
        let mut fetch = Fetch::default();
        find_cold_values(command.spec, args, self.keyspace, db, &mut fetch);
        if fetch.needs_disk() {
            let mut input = QueryBuffer::new();
            input.feed(&upcoming[..upcoming.len().min(AOF_READ_AHEAD_BYTES)]);
            input
                .parse(RequestLimits { bulk_bytes_max: AOF_READ_AHEAD_BYTES as u64, unauthenticated: false });
            fetch.start_reading_ahead(self.keyspace);
            self.add_pipeline(&mut fetch, db, &input);
            self.keyspace.fetch_now(fetch);
        }
    }

    /// Runs a slice of freezing, and resumes the clients whose wait is over.
    pub(in crate::server) fn advance(&mut self, deadline_ns: u64) {
        // Take all results, because the threads do not signal them again.
        while self.keyspace.install_frozen() {}
        match self.keyspace.cold_work() {
            ColdWork::Urgent => self.freeze_until(deadline_ns),
            ColdWork::Background if self.time.now.mono_ns >= self.pacing.next_slice_ns => {
                let now_ns = self.time.clock.mono_ns();
                self.pacing.next_slice_ns = now_ns + BACKGROUND_INTERVAL_MS * 1_000_000;
                self.freeze_until(now_ns + BACKGROUND_SLICE_NS);
            }
            _ => {}
        }
        // This comes last, so that nothing freezes the fetched values before their commands have run.
        for id in self.keyspace.poll_fetches() {
            self.waits.wake_client(id, WaitCause::Disk);
        }
        if self.waits.blocked.waiting().has(WaitCause::Memory)
            && has_room(self.keyspace, self.memory, self.config)
        {
            self.waits.wake(WaitCause::Memory);
        }
    }

    fn freeze_until(&mut self, deadline_ns: u64) {
        let is_indexed = |db, key: &[u8]| self.search.covers(db, key);
        while self.keyspace.freeze_step(&is_indexed) && self.time.clock.mono_ns() < deadline_ns {}
    }
}
