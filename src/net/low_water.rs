//! Raises the receive low-water mark (`SO_RCVLOWAT`) of a connection that is sending a big argument.
//! Otherwise each packet of that argument could cost one iteration.

use super::connection::Connection;
use super::poller::ClientSocket;
use aikv_db::client_id::ClientIndex;
use aikv_sys::clock::MonoMs;

/// For fewer bytes, the system call that sets the mark would cost as much as the iteration that it saves.
const MARK_BYTES_MIN: usize = 64 * 1024;
const MARK_BYTES_MAX: usize = 1024 * 1024;
/// Short enough that a slow sender never hits the idle `timeout`.
pub(super) const RESET_INTERVAL_MS: u64 = 500;

/// The connections of one thread whose marks may be raised.
#[derive(Default)]
pub(super) struct LowWaterMarks {
    raised: Vec<ClientIndex>,
    reset_at: MonoMs,
}

impl LowWaterMarks {
    /// Must follow each read. Delays the next event until the `missing` bytes of a big argument have arrived,
    /// or the receive buffer is full.
    #[inline]
    pub(super) fn update(
        &mut self,
        index: ClientIndex,
        connection: &mut Connection<impl ClientSocket>,
        missing: usize,
    ) {
        let is_worthwhile = missing >= MARK_BYTES_MIN && !connection.is_readable();
        if connection.set_low_water_mark(is_worthwhile.then(|| missing.min(MARK_BYTES_MAX))) {
            self.raised.push(index);
        }
    }

    #[inline]
    pub(super) fn has_raised(&self) -> bool {
        !self.raised.is_empty()
    }

    /// Periodically returns the connections whose marks must be reset, so that the server reads the bytes
    /// that have arrived so far. A slow sender would otherwise look idle. The reset also works around older
    /// kernels, which report no event if the socket buffer becomes full before the mark is reached.
    pub(super) fn take_due(&mut self, now: MonoMs) -> Vec<ClientIndex> {
        if now < self.reset_at {
            return Vec::new();
        }
        self.reset_at = now.plus_ms(RESET_INTERVAL_MS);
        std::mem::take(&mut self.raised)
    }
}
