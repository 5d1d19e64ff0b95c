//! Back pressure for clients that read their replies more slowly than they request them.
//!
//! Such a client is *paused* before its next read-only command. Its input is still read, because many
//! libraries send a whole pipeline before they read a reply. Each read from the client and each write to it
//! decides anew.

use super::{Client, ClientRole, Clients, CloseMode};
use aikv_config::{BufferLimit, Config};
use aikv_db::client_id::ClientIndex;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::QueryBuffer;
use aikv_sys::alloc::ledger::OutputMemory;
use aikv_sys::alloc::{headroom, thresholds};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;

/// A client with less unsent output is never paused. A batch of requests ends once it has added this much.
pub const BACKLOG_BYTES: usize = 1 << 20;
/// Clients are paused once all unsent output reaches this fraction of `maxmemory`, or else `UNLIMITED_BYTES`.
const MAXMEMORY_DIVISOR: u64 = 20;
const UNLIMITED_BYTES: usize = 64 << 20;
/// A reply is dropped for memory only after its client has read nothing for this long.
const STALL_MS: u64 = 10_000;
/// The timeout while memory is out, unless the reply may be the only copy of what a write has deleted. The
/// memory guard lets writes wait for longer than this.
const URGENT_STALL_MS: u64 = 500;

/// The time since which a client's count of sent bytes has not changed.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadProgress {
    bytes_out: u64,
    since: MonoMs,
}

/// Whether a client's requests are delayed until it has read its replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Backpressure {
    #[default]
    Off,
    Paused,
    /// The requests that a pause or a large reply has delayed are running.
    Resumed,
    /// The client has closed the connection or timed out. Its remaining requests run without a pause.
    Ended,
}

/// The sizes at which back pressure starts and stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackpressureLimits {
    total_output_bytes: usize,
    /// A client with this much input is resumed, so that it does not reach `client-query-buffer-limit`.
    input_bytes: usize,
}

impl BackpressureLimits {
    /// Returns `None` if an option asks for slow readers to be disconnected instead.
    pub fn from_config(config: &Config) -> Option<BackpressureLimits> {
        let BufferLimit { hard, soft, .. } = config.client_output_buffer_limit.normal;
        let total_output_bytes = match config.maxmemory.bytes() {
            0 => UNLIMITED_BYTES,
            max => (max / MAXMEMORY_DIVISOR) as usize,
        };
        (hard == 0 && soft == 0 && super::limits::client_memory_max(config) == 0).then_some(
            BackpressureLimits { total_output_bytes, input_bytes: config.client_query_buffer_limit / 2 },
        )
    }
}

impl Client {
    /// Returns true if the next request waits until the client has read more of its replies.
    #[inline]
    pub fn is_paused(&self) -> bool {
        self.backpressure == Backpressure::Paused
    }

    /// Returns true if requests may be waiting only because of a pause. Redis would already have run them, so
    /// they must run even if the connection is lost.
    #[inline]
    pub fn has_delayed_requests(&self) -> bool {
        self.backpressure != Backpressure::Off && self.close.is_none()
    }

    /// Returns false while requests wait for their turn, so that a client cannot fill the memory by sending
    /// faster than it is served. A client that waits for the load at startup is still read, because TCP
    /// delivers a close only after all input. Much input ends that wait.
    #[inline]
    pub fn wants_input(&self) -> bool {
        !self.query_buf.needs_processing() || self.is_paused() || self.has_waited_for_load()
    }

    /// Called when a batch ends early because of its output. Redis would have run the remaining requests.
    pub fn delay_requests(&mut self) {
        if self.backpressure == Backpressure::Off && self.role == ClientRole::Normal {
            self.backpressure = Backpressure::Resumed;
        }
    }

    /// Drops the output of a client whose connection is lost, as if it had been sent.
    pub fn discard_output(&mut self) {
        self.bytes_out = self.output_end();
        self.reply.release();
    }

    /// Records that the output ends with the reply of a request that has written.
    #[inline]
    pub fn mark_write_reply(&mut self) {
        self.buffer_stats.write_reply_end = self.output_end();
    }

    /// Returns for how long the client may read nothing before its output is dropped for memory.
    fn max_stall_ms(&self) -> u64 {
        if self.reply.is_empty() || self.close == Some(CloseMode::Now) {
            0
        } else if self.bytes_out < self.buffer_stats.write_reply_end {
            STALL_MS
        } else if self.role == ClientRole::Normal
            && self.subscriptions.is_none()
            && headroom::for_large_request() > 0
        {
            if headroom::for_buffers() > 0 { STALL_MS } else { URGENT_STALL_MS }
        } else {
            // Pushes and guaranteed replies continue to grow without any headroom.
            0
        }
    }

    /// Counts the input behind a pause as unsent output, until the query buffer shrinks again.
    pub(super) fn count_delayed_input(&mut self) {
        let (bytes, counted) = (self.query_buf.memory_bytes(), &mut self.buffer_stats.delayed_input);
        counted.set(if self.backpressure == Backpressure::Off { counted.bytes().min(bytes) } else { bytes });
    }
}

impl Clients {
    /// Returns the number of paused clients.
    pub fn paused_count(&self) -> usize {
        self.paused
    }

    pub(super) fn set_backpressure(&mut self, client: &mut Client, state: Backpressure) {
        self.paused -= usize::from(client.is_paused());
        client.backpressure = state;
        self.paused += usize::from(client.is_paused());
    }

    /// Starts a batch of the requests in `input`. Returns true if it must pause before a read-only command.
    #[inline]
    pub fn begin_batch(&mut self, client: &mut Client, input: &QueryBuffer, durable: ReplOffset) -> bool {
        if client.is_paused() {
            self.set_backpressure(client, Backpressure::Resumed);
        }
        client.reply.pending_bytes() > BACKLOG_BYTES && self.is_slow_reader(client, input, durable)
    }

    /// The state of the socket is not needed: if it has space, the next write ends the pause.
    #[cold]
    fn is_slow_reader(&self, client: &mut Client, input: &QueryBuffer, durable: ReplOffset) -> bool {
        if client.role != ClientRole::Normal {
            return false;
        }
        client.reply.seal();
        let sendable = client.sendable_bytes(durable).min(client.reply.pending_bytes());
        let replies = sendable.saturating_sub(client.buffer_stats.invalidation_bytes);
        let queued =
            input.pending_bytes() + client.multi.as_ref().map_or(0, |multi| multi.queue.used_bytes());
        let is_significant = |limits: BackpressureLimits| {
            OutputMemory::total_bytes() >= limits.total_output_bytes && queued < limits.input_bytes
        };
        replies > queued.max(BACKLOG_BYTES)
            && client.subscriptions.is_none()
            && client.backpressure != Backpressure::Ended
            && self.limits.backpressure.is_some_and(is_significant)
    }

    /// Pauses a client for which [`Clients::begin_batch`] has returned true.
    pub fn pause(&mut self, client: &mut Client) {
        self.set_backpressure(client, Backpressure::Paused);
    }

    /// Ends a batch, after the client has its query buffer back.
    #[inline]
    pub fn end_batch(&mut self, client: &mut Client) {
        if client.backpressure != Backpressure::Off {
            client.count_delayed_input();
            if client.backpressure == Backpressure::Resumed && !client.query_buf.has_more() {
                client.backpressure = Backpressure::Off;
            }
        }
    }

    /// Lets the delayed requests of a client run, because it has closed its end of the connection.
    pub fn end_backpressure(&mut self, index: ClientIndex) {
        let Some(mut client) = self.check_out(index) else { return };
        if client.has_delayed_requests() {
            client.woken |= client.is_paused();
            self.set_backpressure(&mut client, Backpressure::Ended);
        }
        self.check_in(client);
    }

    /// Returns true if unsent output leaves too little headroom. Back pressure does not bound a thousand
    /// clients with one large reply each, or a monitor.
    #[inline]
    pub fn is_output_excessive(&self) -> bool {
        let bytes = OutputMemory::total_bytes();
        bytes > self.spared_output_bytes && is_excessive(bytes)
    }

    /// Frees the output of the clients that have the most, until the headroom suffices. Returns these
    /// clients, which the caller must close. Clients that are checked out keep their output.
    #[cold]
    pub fn release_largest_outputs(&mut self) -> Vec<ClientIndex> {
        let clients = self.iter().filter(|client| client.role != ClientRole::Replica);
        let mut sizes: Vec<_> = clients.map(|client| (client.reply.memory_bytes(), client.index)).collect();
        sizes.sort();
        let (now, spared) = (self.limits.now, std::mem::take(&mut self.spared_readers));
        let (mut total_bytes, mut released) =
            (sizes.iter().map(|(bytes, _)| bytes).sum::<usize>(), Vec::new());
        while is_excessive(total_bytes.min(OutputMemory::total_bytes()))
            && let Some((bytes, index)) = sizes.pop()
        {
            total_bytes -= bytes;
            let client = self.get_mut(index).expect("the client was just listed");
            let stalled =
                spared.get(&index).filter(|it| it.bytes_out == client.bytes_out && !client.has_held_output());
            let progress = *stalled.unwrap_or(&ReadProgress { bytes_out: client.bytes_out, since: now });
            if now.ms_since(progress.since) < client.max_stall_ms() {
                self.spared_readers.insert(index, progress);
                continue;
            }
            let is_lost = !client.reply.is_empty() && client.close != Some(CloseMode::Now);
            client.reply.release();
            if is_lost {
                log::limited!(
                    Warn,
                    "unsent output",
                    "Closing client id={} ({}): its {bytes} bytes of unsent output would exhaust the \
                     memory of this machine or container. Make the client read its replies sooner.",
                    client.id,
                    client.log_label()
                );
                self.limit_stats.evicted += 1;
                released.push(index);
            }
        }
        self.spared_output_bytes = OutputMemory::total_bytes() + headroom::margin().step();
        released
    }
}

#[inline]
fn is_excessive(output_bytes: usize) -> bool {
    output_bytes > headroom::margin().tolerated_buffers()
        && output_bytes / thresholds::MAX_HEADROOM_MULTIPLE > headroom::for_buffers()
}
