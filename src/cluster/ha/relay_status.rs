//! The counters and failures of the relay thread, which the main thread reports.

use super::session_move::CloseReason;
use aikv_sys::clock::MonoMs;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Mutex, PoisonError};

/// How long a warning shows a failure to connect to the leader.
const DIAL_FAILURE_SHOWN_MS: u64 = 60_000;

/// A failure to connect a client to the leader.
struct DialFailure {
    /// On the boot time clock.
    at: MonoMs,
    reason: String,
}

/// Status that the relay thread and the main thread share. The relay thread writes all fields unless noted
/// otherwise.
#[derive(Default)]
pub(crate) struct RelayStatus {
    /// The limit of the service port minus the number of clients on the main thread, which writes this field.
    client_room: AtomicUsize,
    /// The node has not been ready yet, or is draining.
    pub is_port_closed: AtomicBool,
    /// Another node is known to be the leader.
    pub has_leader: AtomicBool,
    /// The [`RelayDrops`](aikv_cluster::ids::RelayDrops) that this node reports.
    pub drops: AtomicU64,
    /// Connections that are relayed or waiting.
    pub connections: AtomicUsize,
    /// Connections that a leader has accepted from this node.
    pub connections_total: AtomicU64,
    /// Connections that were closed because there was no leader or `maxclients` was reached.
    pub refused: AtomicU64,
    /// The refusals by `maxclients` that the main thread has not logged yet.
    limit_refusals: AtomicU64,
    /// Bytes relayed from clients.
    pub input_bytes: AtomicU64,
    /// Bytes relayed to clients.
    pub output_bytes: AtomicU64,
    /// Connections closed by a leader change or a shutdown, by [`CloseReason`]. Written by both threads.
    pub(super) closed: [AtomicU64; CloseReason::ALL.len()],
    pub(super) dial_failures: AtomicU64,
    last_dial_failure: Mutex<Option<DialFailure>>,
    /// Why the Sentinel port could not be opened.
    sentinel_failure: Mutex<Option<String>>,
}

impl RelayStatus {
    pub(crate) fn client_room(&self) -> usize {
        self.client_room.load(Relaxed)
    }

    pub(crate) fn set_client_room(&self, room: usize) {
        self.client_room.store(room, Relaxed);
    }

    pub(crate) fn count_limit_refusal(&self) {
        self.refused.fetch_add(1, Relaxed);
        self.limit_refusals.fetch_add(1, Relaxed);
    }

    pub(crate) fn take_limit_refusals(&self) -> u64 {
        self.limit_refusals.swap(0, Relaxed)
    }

    /// Returns why the service port accepts no connections, or `None` if it does.
    pub(crate) fn port_failure(&self) -> Option<String> {
        self.is_port_closed.load(Relaxed).then(|| "the service port is not open".to_owned())
    }

    pub(crate) fn report_dial_failure(&self, at: MonoMs, reason: String) {
        self.dial_failures.fetch_add(1, Relaxed);
        *self.last_dial_failure.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(DialFailure { at, reason });
    }

    pub(crate) fn set_sentinel_failure(&self, failure: Option<String>) {
        *self.sentinel_failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    }

    /// Describes a failure that leaves the node ready. `now` is the boot time.
    pub(crate) fn warning(&self, now: MonoMs) -> Option<String> {
        let failure = self.sentinel_failure.lock().unwrap_or_else(PoisonError::into_inner).clone();
        failure.or_else(|| self.recent_dial_failure(now))
    }

    fn recent_dial_failure(&self, now: MonoMs) -> Option<String> {
        let last = self.last_dial_failure.lock().unwrap_or_else(PoisonError::into_inner);
        let DialFailure { at, reason } = last.as_ref()?;
        let age_ms = now.ms_since(*at);
        (age_ms < DIAL_FAILURE_SHOWN_MS).then(|| {
            let age_s = age_ms / 1000;
            format!("relaying a client to the leader failed {age_s} s ago: {reason}; check that node")
        })
    }

    pub(crate) fn count_closed(&self, reason: CloseReason) {
        self.closed[reason as usize].fetch_add(1, Relaxed);
    }
}
