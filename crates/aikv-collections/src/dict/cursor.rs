//! The scan cursors that clients get.
//!
//! A position means something only in the table that issued it, but a client sends its cursor again after a
//! failover, a restart, a slot migration or the replacement of a key. The position is therefore masked with a
//! hash of the table's seed. Its low bits are zero, so they show whether a cursor had another mask. The scan
//! then starts again, which can repeat elements but skips none.
//!
//! Programs keep cursors in 32-bit integers, or print them from Lua with 14 digits. A scan therefore stops
//! only at positions that are about a bucket apart, and a cursor is *short* if its position allows that:
//!
//! ```text
//!          short: 31 bits              long: 2^31 + 46 bits
//! table    restarts:2 position:29      restarts:2 position:44
//! slot     3:2 position:15 slot:14     3:2 restarts:2 position:28 slot:14
//! ```
//!
//! A key can be replaced faster than it is scanned, and a load balancer can send each call to another server.
//! The count of restarts lets such a scan end too: see [`Dict::is_last_restart`].

use super::Dict;
use super::handle::{DictElement, DictRef};
use super::scan::CURSOR_BITS;
use crate::hash::hash_bytes;

const SHORT_BITS: u32 = 31;
/// 2^31 + 2^46 is below 10^14.
const LONG_BITS: u32 = 46;
const RESTART_BITS: u32 = 2;
const SLOT_BITS: u32 = 14;
/// Takes the place of the restarts in the cursor of a slot, which no other table may mistake for its own.
const SLOT_TAG: u64 = 3;
/// This restart visits the whole table in one call, unless it has more than [`MAX_ELEMENTS_IN_ONE_CALL`].
const LAST_RESTART: u64 = 3;
const MAX_ELEMENTS_IN_ONE_CALL: usize = 10_000;
/// The position bits that distinguish the buckets of a full segment.
const SEGMENT_BITS: u32 = 6;

/// The part of the keyspace that a table holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CursorScope {
    /// A whole database or collection.
    Table,
    /// The keys of this hash slot.
    Slot(u16),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Size {
    Short,
    Long,
}

/// The parts of a client's cursor.
struct Fields {
    size: Size,
    scope: CursorScope,
    restarts: u64,
    /// The masked position. 0 only at the start of a slot.
    masked: u64,
}

fn low_bits(value: u64, count: u32) -> u64 {
    value & ((1 << count) - 1)
}

impl CursorScope {
    /// Returns the slot at which the scan of a database with per-slot tables continues.
    pub fn slot_of(cursor: u64) -> u16 {
        match Fields::unpack(cursor).map(|fields| fields.scope) {
            Some(CursorScope::Slot(slot)) => slot,
            Some(CursorScope::Table) | None => 0,
        }
    }

    /// Returns the cursor for the start of `slot`, which is valid on every node.
    pub fn start_of(slot: u16) -> u64 {
        Fields { size: Size::Short, scope: CursorScope::Slot(slot), restarts: 0, masked: 0 }.pack()
    }

    /// Returns the width of the masked position.
    fn width(self, size: Size) -> u32 {
        match (self, size) {
            (CursorScope::Table, Size::Short) => SHORT_BITS - RESTART_BITS,
            (CursorScope::Table, Size::Long) => LONG_BITS - RESTART_BITS,
            (CursorScope::Slot(_), Size::Short) => SHORT_BITS - RESTART_BITS - SLOT_BITS,
            (CursorScope::Slot(_), Size::Long) => LONG_BITS - 2 * RESTART_BITS - SLOT_BITS,
        }
    }

    /// Returns how many of those bits a position may use. The others check the cursor's origin.
    fn max_position_bits(self, size: Size) -> u32 {
        self.width(size) - if size == Size::Short { 12 } else { 8 }
    }
}

impl Fields {
    fn pack(self) -> u64 {
        let Fields { size, scope, restarts, masked } = self;
        let (tag, body) = match (scope, size) {
            (CursorScope::Table, _) => (restarts, masked),
            (CursorScope::Slot(slot), Size::Short) => (SLOT_TAG, masked << SLOT_BITS | u64::from(slot)),
            (CursorScope::Slot(slot), Size::Long) => {
                (SLOT_TAG, (restarts << scope.width(size) | masked) << SLOT_BITS | u64::from(slot))
            }
        };
        let offset = if size == Size::Long { 1 << SHORT_BITS } else { 0 };
        offset + (tag << CursorScope::Table.width(size) | body)
    }

    /// Returns `None` for a number that is too large.
    fn unpack(cursor: u64) -> Option<Fields> {
        let (size, bits) =
            cursor.checked_sub(1 << SHORT_BITS).map_or((Size::Short, cursor), |n| (Size::Long, n));
        let width = CursorScope::Table.width(size);
        let (tag, body) = (bits >> width, low_bits(bits, width));
        if tag != SLOT_TAG {
            return (tag < SLOT_TAG).then_some(Fields {
                size,
                scope: CursorScope::Table,
                restarts: tag,
                masked: body,
            });
        }
        let (scope, rest) = (CursorScope::Slot(low_bits(body, SLOT_BITS) as u16), body >> SLOT_BITS);
        // A short cursor comes from a slot of about a hundred keys at most, so one restart is enough.
        let restarts = if size == Size::Long { rest >> scope.width(size) } else { LAST_RESTART - 1 };
        Some(Fields { size, scope, restarts, masked: low_bits(rest, scope.width(size)) })
    }
}

/// The meaning of a client's cursor.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScanPosition {
    /// A cursor of [`Dict::scan`].
    pub cursor: u64,
    restarts: u64,
}

impl ScanPosition {
    fn restart_after(earlier_restarts: u64) -> ScanPosition {
        ScanPosition { cursor: 0, restarts: LAST_RESTART.min(earlier_restarts + 1) }
    }

    /// Returns the number of elements to visit if the client asks for `count`.
    pub fn count(self, count: usize) -> usize {
        if self.restarts == LAST_RESTART { count.max(MAX_ELEMENTS_IN_ONE_CALL + 1) } else { count }
    }

    /// Returns the position of the same scan at another cursor.
    pub fn at(self, cursor: u64) -> ScanPosition {
        ScanPosition { cursor, ..self }
    }
}

impl<E: DictElement> Dict<E> {
    /// Like [`Dict::scan`], with the cursors of clients. Starts at the beginning if `cursor` comes from
    /// another table. One such cursor in 4,096 goes unnoticed with half a million elements, and one in 8
    /// million with a few hundred.
    pub fn scan_checked(
        &self,
        cursor: u64,
        scope: CursorScope,
        count: usize,
        visit: &mut dyn FnMut(DictRef<'_, E>),
    ) -> u64 {
        let start = self.decode_cursor(cursor, scope);
        self.encode_cursor(
            start.at(self.scan_coarsely(start.cursor, scope, start.count(count), visit)),
            scope,
        )
    }

    /// Like [`Dict::scan`], but continues to the next position that [`Dict::encode_cursor`] accepts.
    pub fn scan_coarsely(
        &self,
        cursor: u64,
        scope: CursorScope,
        count: usize,
        visit: &mut dyn FnMut(DictRef<'_, E>),
    ) -> u64 {
        let mut at = self.scan(cursor, count, visit);
        let end = at.next_multiple_of(1 << (CURSOR_BITS - self.cursor_format().position_bits(scope)));
        while at != 0 && at < end {
            at = self.scan(at, 1, &mut |element| {
                if self.seeded(element.hash()) >> (64 - CURSOR_BITS) < end {
                    visit(element);
                }
            });
        }
        low_bits(end, CURSOR_BITS)
    }

    /// Returns the position at which [`Dict::scan_checked`] continues.
    #[inline]
    pub fn decode_cursor(&self, cursor: u64, scope: CursorScope) -> ScanPosition {
        self.cursor_format().decode(cursor, scope)
    }

    /// The inverse of [`Dict::decode_cursor`]. The position must come from [`Dict::scan_coarsely`].
    #[inline]
    pub fn encode_cursor(&self, position: ScanPosition, scope: CursorScope) -> u64 {
        self.cursor_format().encode(position, scope)
    }

    /// Returns true if `cursor` would start the scan of a collection again for at least the third time.
    /// [`Dict::scan_checked`] then visits all of a small table, but only the start of a large one.
    #[inline]
    pub fn is_last_restart(&self, cursor: u64) -> bool {
        self.cursor_format().is_last_restart(cursor)
    }

    #[inline]
    fn cursor_format(&self) -> CursorFormat {
        CursorFormat { seed: self.seed, len: self.len, depth: self.depth(), peak_depth: self.peak_depth }
    }
}

/// The properties of a table that determine its cursors. The index of a sorted set has them too.
pub(crate) struct CursorFormat {
    pub(crate) seed: u64,
    pub(crate) len: usize,
    /// The table has about 2^depth segments.
    pub(crate) depth: u32,
    /// The greatest depth that the table has had with this seed.
    pub(crate) peak_depth: u8,
}

impl CursorFormat {
    /// The width of [`ScanPosition::cursor`].
    pub(crate) const BITS: u32 = CURSOR_BITS;

    /// Returns the resolution at which a scan stops now. A short cursor is worth steps of two buckets.
    pub(crate) fn position_bits(&self, scope: CursorScope) -> u32 {
        let wanted = match self.depth {
            0 => (self.len / 4).max(1).ilog2().min(SEGMENT_BITS),
            depth => depth + SEGMENT_BITS,
        };
        let size = if wanted <= scope.max_position_bits(Size::Short) + 1 { Size::Short } else { Size::Long };
        wanted.min(scope.max_position_bits(size))
    }

    /// Returns the position that a client's cursor stands for.
    #[inline]
    pub(crate) fn decode(&self, cursor: u64, scope: CursorScope) -> ScanPosition {
        let mut position = self.unmask_cursor(cursor, scope);
        if self.len > MAX_ELEMENTS_IN_ONE_CALL {
            position.restarts = position.restarts.min(LAST_RESTART - 1);
        }
        position
    }

    #[inline]
    pub(crate) fn is_last_restart(&self, cursor: u64) -> bool {
        self.unmask_cursor(cursor, CursorScope::Table).restarts == LAST_RESTART
    }

    #[inline]
    fn unmask_cursor(&self, cursor: u64, scope: CursorScope) -> ScanPosition {
        if cursor == 0 {
            return ScanPosition::default();
        }
        let Some(fields) = Fields::unpack(cursor).filter(|fields| fields.scope == scope) else {
            return ScanPosition::restart_after(0);
        };
        let is_start_of_slot = fields.masked == 0 && scope != CursorScope::Table;
        if is_start_of_slot {
            return ScanPosition::default();
        }
        match self.own_position(&fields) {
            // Only the call that restarts may visit the whole table.
            Some(cursor) => ScanPosition { cursor, restarts: fields.restarts.min(LAST_RESTART - 1) },
            None => ScanPosition::restart_after(fields.restarts),
        }
    }

    /// Returns the cursor for [`Dict::scan`], or `None` if another table has issued `fields`.
    #[inline]
    fn own_position(&self, &Fields { size, scope, masked, .. }: &Fields) -> Option<u64> {
        let width = scope.width(size);
        // The table may have shrunk since it issued the cursor.
        let position_bits = (u32::from(self.peak_depth) + SEGMENT_BITS).min(scope.max_position_bits(size));
        let unmasked = masked ^ self.cursor_mask(width);
        (low_bits(unmasked, width - position_bits) == 0).then_some(unmasked << (CURSOR_BITS - width))
    }

    /// The inverse of [`Self::decode`]. The position must be no finer than [`Self::position_bits`].
    #[inline]
    pub(crate) fn encode(&self, ScanPosition { cursor, restarts }: ScanPosition, scope: CursorScope) -> u64 {
        if cursor == 0 {
            return 0;
        }
        let bits = CURSOR_BITS - cursor.trailing_zeros();
        let size = if bits <= scope.max_position_bits(Size::Short) { Size::Short } else { Size::Long };
        debug_assert!(bits <= scope.max_position_bits(size), "the position is too fine");
        let masked = cursor >> (CURSOR_BITS - scope.width(size)) ^ self.cursor_mask(scope.width(size));
        Fields { size, scope, restarts: restarts.min(LAST_RESTART - 1), masked }.pack()
    }

    /// The lowest byte of a position is 0, and that of the mask is not, so a masked position is never 0.
    fn cursor_mask(&self, width: u32) -> u64 {
        let mask = low_bits(hash_bytes(&self.seed.to_le_bytes()), width);
        mask | u64::from(mask as u8 == 0)
    }
}
