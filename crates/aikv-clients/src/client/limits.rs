//! Client limits (output buffer, query buffer, idle timeout and `maxmemory-clients`) and buffer resizing.

use super::backpressure::{Backpressure, BackpressureLimits};
use super::{BlockedClients, Client, ClientRole, Clients, CloseMode};
use crate::tracking::Tracking;
use aikv_config::{BufferLimits, Config, MemoryOrPercent};
use aikv_db::client_id::ClientIndex;
use aikv_db::resp::QueryBuffer;
use aikv_sys::alloc::ledger::OutputMemory;
use aikv_sys::alloc::thresholds::ORDINARY_INPUT_BYTES;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;

/// After a client has been idle for this long, its query buffer is shrunk.
const IDLE_SHRINK_MS: u64 = 2000;
/// How long a half-closed client may leave its last replies unread, unless `timeout` is set.
const HALF_CLOSED_TIMEOUT_S: u32 = 60;
/// Minimum size in bytes to which an output buffer is resized.
const REPLY_BUFFER_MIN: usize = 1024;
/// Maximum size in bytes that is preallocated for an output buffer.
const REPLY_BUFFER_MAX: usize = 16 * 1024;
/// A query buffer above this size is shrunk if less than half of the buffer was used recently.
const QUERY_BUF_SHRINK_THRESHOLD: usize = 32 * 1024;

/// Output up to this size never counts as over a limit.
pub(super) const UNLIMITED_OUTPUT_BYTES: usize = 16 * 1024;

/// Length of the periods over which buffer peaks are recorded. INFO reports the largest buffer of the current
/// and the previous period.
const PEAK_PERIOD_MS: u64 = 4000;

/// The recent sizes of one client's buffers, which drive buffer resizing and the client limits.
#[derive(Default)]
pub struct BufferStats {
    /// Length of the query buffer. Saved here because the buffer is moved out of the client while requests
    /// run.
    pub(super) saved_query_len: usize,
    /// Capacity of the query buffer, saved likewise.
    pub(super) saved_query_capacity: usize,
    /// Peak pending output since the last reset. Determines the size of the output buffer.
    pub(super) reply_peak: usize,
    reply_peak_reset_at: MonoMs,
    /// When the output went over the soft limit. `None` while it is below.
    soft_limit_since: Option<MonoMs>,
    /// The memory currently counted for this client in the total of all clients.
    accounted_bytes: usize,
    /// An upper bound of the unsent invalidations, which do not cause back pressure.
    pub(super) invalidation_bytes: usize,
    /// The query buffer, as far as it has grown during back pressure.
    pub(super) delayed_input: OutputMemory,
    /// The output offset at which the reply to the last write ends.
    pub(super) write_reply_end: u64,
}

impl BufferStats {
    pub(super) fn new(now: MonoMs) -> BufferStats {
        BufferStats { reply_peak_reset_at: now, ..BufferStats::default() }
    }

    /// Records the size of the query buffer, which has been taken out of the client to run requests.
    #[inline]
    pub fn record_query_buffer(&mut self, input: &QueryBuffer) {
        self.saved_query_len = input.pending_bytes();
        self.saved_query_capacity = input.buffer_capacity();
    }

    /// Returns true if the output buffer exceeded its soft limit at the last check.
    #[inline]
    pub fn is_over_soft_limit(&self) -> bool {
        self.soft_limit_since.is_some()
    }

    /// Returns the memory currently counted for this client in the total of all clients.
    pub fn accounted_bytes(&self) -> usize {
        self.accounted_bytes
    }
}

/// The sizes of a query buffer and an output buffer, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BufferSizes {
    /// The query buffer.
    pub input: usize,
    /// The output buffer.
    pub output: usize,
}

impl BufferSizes {
    #[inline]
    fn max(self, other: BufferSizes) -> BufferSizes {
        BufferSizes { input: self.input.max(other.input), output: self.output.max(other.output) }
    }
}

/// The largest recent buffers of all clients, for `client_recent_max_*_buffer` in INFO.
#[derive(Clone, Copy, Debug, Default)]
pub struct BufferPeaks {
    current: BufferSizes,
    previous: BufferSizes,
    /// Start of the current period.
    since: MonoMs,
}

impl BufferPeaks {
    #[inline]
    fn record(&mut self, input: usize, output: usize) {
        self.current = self.current.max(BufferSizes { input, output });
    }

    /// Starts a new period if the current one is over.
    fn rotate(&mut self, now: MonoMs) {
        if now.ms_since(self.since) >= PEAK_PERIOD_MS {
            *self = BufferPeaks { previous: self.current, since: now, ..BufferPeaks::default() };
        }
    }

    /// Returns the peaks of the current and the previous period combined.
    pub fn largest(&self) -> BufferSizes {
        self.current.max(self.previous)
    }
}

/// Client limits, cached from the configuration for the hot path, and the current time for checking them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientLimits {
    /// The value of `client-output-buffer-limit`.
    pub output: BufferLimits,
    /// Whether new connections must authenticate.
    pub must_authenticate: bool,
    /// `maxmemory-clients` in bytes. 0 means no limit.
    pub memory_max: u64,
    /// `None` if slow readers are not paused.
    pub backpressure: Option<BackpressureLimits>,
    /// Interval at which a client's output peak is reset. `None` never resets it.
    pub peak_reset_ms: Option<u64>,
    /// Disables the resizing of output buffers (DEBUG REPLYBUFFER).
    pub keep_reply_buffers: bool,
    /// The `timeout` option. 0 never closes idle clients.
    pub idle_timeout_s: u32,
    /// Start of the current event-loop iteration.
    pub now: MonoMs,
}

/// Counters of client limit enforcement, for INFO.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientLimitStats {
    /// Clients closed for exceeding `client-query-buffer-limit`.
    pub query_limit_disconnects: u64,
    /// Clients closed for exceeding `client-output-buffer-limit`.
    pub output_limit_disconnects: u64,
    /// Clients evicted because of `maxmemory-clients`, or to save the process.
    pub evicted: u64,
    /// Number of times an output buffer was shrunk.
    pub buffer_shrinks: u64,
    /// Number of times an output buffer was expanded.
    pub buffer_expands: u64,
}

/// The total memory used by clients.
#[derive(Clone, Debug, Default)]
pub struct ClientMemory {
    /// Sum of `accounted_bytes` over all clients.
    pub bytes: usize,
    /// Indexes of clients whose usage must be recomputed. Maintained only while there is a limit.
    changed: Vec<ClientIndex>,
}

/// Lower bound of `maxmemory-clients`. A smaller limit could evict every client, so an operator could not
/// stay connected long enough to correct the setting.
const MIN_CLIENT_MEMORY_LIMIT: u64 = 128 * 1024;

/// Returns `maxmemory-clients` in bytes, or 0 if there is no limit.
pub fn client_memory_max(config: &Config) -> u64 {
    let max = match config.maxmemory_clients {
        MemoryOrPercent::Bytes(bytes) => bytes,
        MemoryOrPercent::Percent(percent) => {
            (u128::from(config.maxmemory.bytes()) * u128::from(percent) / 100) as u64
        }
    };
    if max == 0 { 0 } else { max.max(MIN_CLIENT_MEMORY_LIMIT) }
}

/// Returns a client's memory usage, including its tracking and WATCH state. Replication links have separate
/// limits and count as 0.
fn memory_of(client: &Client, tracking: &Tracking, blocked: &BlockedClients) -> usize {
    if matches!(client.role, ClientRole::Replica | ClientRole::Primary) {
        return 0;
    }
    let tracker = tracking.get(client.id).map_or(0, |tracker| tracker.memory_bytes());
    let watching = blocked.watching(client.id).map_or(0, |watching| watching.memory_bytes());
    client.memory_bytes() + tracker + watching
}

impl Clients {
    /// Marks a client for closing if its output exceeds the hard limit, or has exceeded the soft limit for
    /// too long.
    #[inline]
    pub(crate) fn check_output(&mut self, client: &mut Client) {
        let pending = client.reply.pending_bytes();
        self.peaks.record(0, pending);
        client.buffer_stats.reply_peak = client.buffer_stats.reply_peak.max(pending);
        // Redis does not count the output in its fixed 16 KiB buffer toward the limits. AiKv therefore allows
        // that much output too.
        if pending <= UNLIMITED_OUTPUT_BYTES {
            client.buffer_stats.soft_limit_since = None;
        } else {
            self.check_output_limits(client, pending as u64);
        }
    }

    fn check_output_limits(&mut self, client: &mut Client, pending: u64) {
        if client.role == ClientRole::Replica {
            // The replication code enforces a replica's limit, based on its lag.
            return;
        }
        let ClientLimits { output, must_authenticate, now, .. } = self.limits;
        let limit = client.output_limit(&output);
        // An unauthenticated client only receives errors, and must not be able to accumulate them.
        let unauthenticated = !client.authenticated && must_authenticate;
        let hard = unauthenticated || limit.hard > 0 && pending >= limit.hard;
        let soft = limit.soft > 0 && pending >= limit.soft;
        let since = soft.then(|| client.buffer_stats.soft_limit_since.unwrap_or(now));
        client.buffer_stats.soft_limit_since = since;
        let too_long =
            since.is_some_and(|since| now.ms_since(since) > limit.soft_seconds.saturating_mul(1000));
        if hard || too_long {
            self.close_for_output(client);
        }
    }

    /// Marks a client for closing because its output is too large.
    pub fn close_for_output(&mut self, client: &mut Client) {
        if client.close != Some(CloseMode::Now) {
            log::limited!(
                Warn,
                "output buffer limits",
                "Client id={} ({}) closed for overcoming of output buffer limits.",
                client.id,
                client.log_label()
            );
            self.limit_stats.output_limit_disconnects += 1;
            client.close_now();
        }
    }

    /// Returns true if the client's output has reached `max_bytes`, or the hard limit at which it is closed.
    #[inline]
    pub fn has_enough_output(&self, client: &Client, max_bytes: usize) -> bool {
        let pending = client.reply.pending_bytes();
        pending > UNLIMITED_OUTPUT_BYTES && pending >= client.output_max(&self.limits.output).min(max_bytes)
    }

    /// Discards the output of a client that has reached the hard limit. Called between the commands of a
    /// transaction. The remaining commands must still run, so the client cannot be closed yet.
    pub fn drop_excess_output(&mut self, client: &mut Client) {
        if self.has_enough_output(client, usize::MAX) {
            self.check_output(client);
            client.reply.clear();
        }
    }

    /// Called after a socket write. Resets the soft limit timer if the pending output is now below the soft
    /// limit.
    pub fn on_output_written(&mut self, index: ClientIndex) {
        let output = self.limits.output;
        if let Some(client) = self.get_mut(index)
            && (client.reply.pending_bytes() as u64) < client.output_limit(&output).soft
        {
            client.buffer_stats.soft_limit_since = None;
        }
    }

    /// Closes a client whose query buffer exceeds `max` bytes. Called after each read.
    pub fn check_query_buffer(&mut self, index: ClientIndex, max: usize) {
        self.mark_memory_dirty(index);
        let Some(client) = self.get_mut(index) else { return };
        if client.has_delayed_requests() {
            client.count_delayed_input();
        }
        let (pending, is_primary) = (client.query_buf.pending_bytes(), client.role == ClientRole::Primary);
        // Commands queued by MULTI count toward the limit.
        let queued = client.multi.as_ref().map_or(0, |multi| multi.queue.used_bytes());
        self.peaks.record(pending, 0);
        if pending + queued > ORDINARY_INPUT_BYTES {
            self.mark_large_input(index);
        }
        if pending + queued <= max || is_primary {
            return;
        }
        if let Some(mut client) = self.check_out(index) {
            log::limited!(
                Warn,
                "query buffer limits",
                "Closing client that reached max query buffer length: {}",
                client.log_label()
            );
            self.limit_stats.query_limit_disconnects += 1;
            client.close_now();
            self.check_in(client);
        }
    }

    // ---- Periodic checks ----

    /// Visits a tenth of the clients to close idle ones, resize buffers and update memory accounting. Called
    /// every 100 ms, so each client is visited about once per second.
    pub fn cron(&mut self, tracking: &Tracking, blocked: &BlockedClients) {
        self.peaks.rotate(self.limits.now);
        self.spared_output_bytes = 0;
        self.recount_held_replies();
        let count = (self.len() / 10).max(5);
        for index in self.next_indexes(self.cron_cursor, count) {
            self.cron_cursor = index.position() + 1;
            let Some(mut client) = self.check_out(index) else { continue };
            let idle_ms = self.limits.now.ms_since(client.info.last_active_at);
            let idle_max_ms = 1000
                * u64::from(match self.limits.idle_timeout_s {
                    0 if client.has_hung_up() && client.close.is_some() => HALF_CLOSED_TIMEOUT_S,
                    timeout_s => timeout_s,
                });
            let is_waiting = client.blocked.is_some() || !client.held.is_empty();
            let may_idle = is_waiting || client.subscriptions.is_some() || client.role != ClientRole::Normal;
            let is_timed_out = idle_max_ms > 0 && idle_ms > idle_max_ms && !may_idle;
            if is_timed_out && client.is_paused() {
                self.set_backpressure(&mut client, Backpressure::Ended);
                client.wake();
            } else if is_timed_out {
                log::limited!(Debug, "idle clients", "Closing idle client: {}", client.log_label());
                client.close_now();
            }
            self.peaks.record(client.query_buf.pending_bytes(), client.reply.pending_bytes());
            self.resize_buffers(&mut client, idle_ms);
            self.account(&mut client, tracking, blocked);
            self.check_in(client);
        }
    }

    /// Resizes a client's buffers according to recent use.
    fn resize_buffers(&mut self, client: &mut Client, idle_ms: u64) {
        let (capacity, peak) = (client.query_buf.buffer_capacity(), client.query_buf.take_peak());
        if idle_ms >= IDLE_SHRINK_MS || (capacity > QUERY_BUF_SHRINK_THRESHOLD && capacity / 2 > peak) {
            client.query_buf.shrink();
        }
        client.count_delayed_input();
        self.resize_reply_buffer(client);
    }

    /// Resizes the output buffer to the recent peak of pending output. The buffer shrinks only if that peak
    /// is less than half of the buffer's capacity.
    fn resize_reply_buffer(&mut self, client: &mut Client) {
        if self.limits.keep_reply_buffers || !client.reply.is_empty() {
            return;
        }
        let before = client.reply.buffer_capacity();
        let target = client.buffer_stats.reply_peak.clamp(REPLY_BUFFER_MIN, REPLY_BUFFER_MAX);
        // Grow at most fourfold per visit, so that one burst does not enlarge the buffers of many clients.
        let target = target.min((4 * before).max(REPLY_BUFFER_MIN));
        if target > before {
            client.reply.resize_buffer(target);
            self.limit_stats.buffer_expands += u64::from(before >= REPLY_BUFFER_MIN);
        } else if target < before / 2 {
            client.reply.resize_buffer(target);
            self.limit_stats.buffer_shrinks += 1;
        }
        let now = self.limits.now;
        let has_elapsed = |after_ms: u64| now.ms_since(client.buffer_stats.reply_peak_reset_at) >= after_ms;
        if self.limits.peak_reset_ms.is_some_and(has_elapsed) {
            client.buffer_stats.reply_peak = client.reply.pending_bytes();
            client.buffer_stats.reply_peak_reset_at = now;
        }
    }

    // ---- Memory accounting ----

    /// Updates the client's share of the total.
    fn account(&mut self, client: &mut Client, tracking: &Tracking, blocked: &BlockedClients) {
        let bytes = memory_of(client, tracking, blocked);
        self.memory.bytes = self.memory.bytes + bytes - client.buffer_stats.accounted_bytes;
        client.buffer_stats.accounted_bytes = bytes;
    }

    /// Marks a client's memory usage for recomputation if `maxmemory-clients` is set.
    #[inline]
    pub(super) fn mark_memory_dirty(&mut self, index: ClientIndex) {
        if self.limits.memory_max > 0 {
            self.memory.changed.push(index);
        }
    }

    /// Marks all clients for recomputation. Called when a limit is first set.
    pub fn mark_all_memory_dirty(&mut self) {
        self.memory.changed = if self.limits.memory_max > 0 { self.indexes() } else { Vec::new() };
    }

    /// Updates the memory accounting, and returns the clients that must be closed to bring the total within
    /// `maxmemory-clients`. The largest clients are chosen first.
    pub fn clients_to_evict(&mut self, tracking: &Tracking, blocked: &BlockedClients) -> Vec<ClientIndex> {
        for index in std::mem::take(&mut self.memory.changed) {
            let Some(client) = self.get_mut(index) else { continue };
            let bytes = memory_of(client, tracking, blocked);
            let before = std::mem::replace(&mut client.buffer_stats.accounted_bytes, bytes);
            self.memory.bytes = self.memory.bytes + bytes - before;
        }
        self.largest_above_limit()
    }

    fn largest_above_limit(&mut self) -> Vec<ClientIndex> {
        let max = self.limits.memory_max;
        if max == 0 || self.memory.bytes as u64 <= max {
            return Vec::new();
        }
        let (closing, remaining): (Vec<&Client>, Vec<&Client>) =
            self.iter().partition(|c| c.close == Some(CloseMode::Now));
        let closing_bytes: usize = closing.iter().map(|c| c.buffer_stats.accounted_bytes).sum();
        let is_repl_link =
            |client: &&&Client| matches!(client.role, ClientRole::Replica | ClientRole::Primary);
        let evictable = remaining.iter().filter(|c| !c.flags.no_evict && !is_repl_link(c));
        let mut sizes: Vec<(usize, ClientIndex)> =
            evictable.map(|c| (c.buffer_stats.accounted_bytes, c.index)).collect();
        sizes.sort();
        let mut total = self.memory.bytes.saturating_sub(closing_bytes) as u64;
        let mut largest = Vec::new();
        while total > max
            && let Some((bytes, index)) = sizes.pop()
        {
            total -= bytes as u64;
            self.limit_stats.evicted += 1;
            let client = self.get(index).expect("the client was listed above");
            log::limited!(
                Warn,
                "evicted clients",
                "Evicting client: {}. Its {bytes} bytes do not fit in maxmemory-clients",
                client.log_label()
            );
            largest.push(index);
        }
        largest
    }
}
