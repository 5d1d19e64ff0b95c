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

/// The meaning of a client's cursor.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScanPosition {
    /// A cursor of [`Dict::scan`].
    pub cursor: u64,
    restarts: u64,
}

impl ScanPosition {
    /// Returns the number of elements to visit if the client asks for `count`.
    pub fn count(self, count: usize) -> usize {
        if self.restarts > MAX_RESTARTS { usize::MAX } else { count }
    }

    /// Returns the position of the same scan at another cursor.
    pub fn at(self, cursor: u64) -> ScanPosition {
        ScanPosition { cursor, ..self }
    }
}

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
        let start = self.decode_cursor(cursor, width);
        self.encode_cursor(start.at(self.scan(start.cursor, start.count(count), visit)), width)
    }

    /// Returns the position at which [`Dict::scan_checked`] continues.
    #[inline]
    pub fn decode_cursor(&self, cursor: u64, width: u32) -> ScanPosition {
        if cursor == 0 {
            return ScanPosition::default();
        }
        let width = width - RESTART_BITS;
        let checked_bits = width.saturating_sub(window_start(self.depth()) + 16).min(MAX_CHECKED_BITS);
        let unmasked = cursor ^ self.cursor_mask(width);
        match cursor >> width {
            restarts if restarts > MAX_RESTARTS => ScanPosition { cursor: 0, restarts: 1 },
            restarts if unmasked.trailing_zeros() >= checked_bits => {
                ScanPosition { cursor: unmasked << (64 - width) >> (64 - CURSOR_BITS), restarts }
            }
            restarts => ScanPosition { cursor: 0, restarts: restarts + 1 },
        }
    }

    /// The inverse of [`Dict::decode_cursor`].
    #[inline]
    pub fn encode_cursor(&self, ScanPosition { cursor, restarts }: ScanPosition, width: u32) -> u64 {
        if cursor == 0 {
            return 0;
        }
        let width = width - RESTART_BITS;
        restarts << width | ((cursor << (64 - CURSOR_BITS) >> (64 - width)) ^ self.cursor_mask(width))
    }

    /// The lowest bit keeps a masked position from being 0.
    fn cursor_mask(&self, width: u32) -> u64 {
        hash_bytes(&self.seed.to_le_bytes()) >> (64 - width) | 1
    }
}
