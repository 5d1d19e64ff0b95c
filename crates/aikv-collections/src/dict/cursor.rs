//! The scan cursors that clients get.
//!
//! A position means something only in the table that issued it, but a client sends its cursor again after a
//! failover, a restart, a slot migration or the replacement of a key. The position is therefore masked with a
//! hash of the table's seed. Its low bits are zero, so they show whether a cursor had another mask. The scan
//! then starts again, which can repeat elements but skips none.
//!
//! A key can be replaced faster than it is scanned, and a load balancer can send each call to another server.
//! The top bits of a cursor count the restarts, so that such a scan ends too.

use super::Dict;
use super::handle::{DictElement, DictRef};
use super::scan::CURSOR_BITS;
use super::segment::window_start;
use crate::hash::hash_bytes;

/// The width of a client's cursor. One more bit still fits a double, in which some libraries store it.
pub const CLIENT_CURSOR_BITS: u32 = 52;
/// Checking more bits would make the scan of a shrinking table start again.
const MAX_CHECKED_BITS: u32 = 20;
const RESTART_BITS: u32 = 2;
/// The next restart visits the whole table in one call.
const MAX_RESTARTS: u64 = (1 << RESTART_BITS) - 1;

impl<E: DictElement> Dict<E> {
    /// Like [`Dict::scan`], with cursors of `width` bits. Starts at the beginning if `cursor` comes from
    /// another table. With [`CLIENT_CURSOR_BITS`], about one such cursor in 500,000 goes unnoticed.
    pub fn scan_checked(
        &self,
        cursor: u64,
        width: u32,
        count: usize,
        visit: &mut dyn FnMut(DictRef<'_, E>),
    ) -> u64 {
        let width = width - RESTART_BITS;
        // The lowest bit keeps a masked position from being 0.
        let mask = hash_bytes(&self.seed.to_le_bytes()) >> (64 - width) | 1;
        let checked_bits = width.saturating_sub(window_start(self.depth()) + 16).min(MAX_CHECKED_BITS);
        let position = (cursor ^ mask) << (64 - width);
        let (start, restarts) = match cursor >> width {
            _ if cursor == 0 => (0, 0),
            restarts if restarts > MAX_RESTARTS => (0, 1),
            restarts if (cursor ^ mask).trailing_zeros() >= checked_bits => {
                (position >> (64 - CURSOR_BITS), restarts)
            }
            restarts => (0, restarts + 1),
        };
        match self.scan(start, if restarts > MAX_RESTARTS { usize::MAX } else { count }, visit) {
            0 => 0,
            next => restarts << width | ((next << (64 - CURSOR_BITS) >> (64 - width)) ^ mask),
        }
    }
}
