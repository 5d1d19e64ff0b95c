//! Incremental active defragmentation of a timing wheel. Chains in the reschedule queue are skipped because
//! they are freed soon. Moving the allocations is safe, because a wheel stores hashes and not addresses, and
//! nothing outside the wheel points into it.

use super::{LEVELS, SLOTS, TimingWheel};
use crate::defrag::defrag_box;
use aikv_sys::defrag::Defragger;

/// Number of 256-byte chunks examined per call.
const CHUNKS_PER_STEP: usize = 256;
/// Chunks deeper than this in a chain (beyond 245,000 items in one slot) are not moved. Reaching them would
/// be slow, because every call must walk from the start of the chain to the cursor.
const MAX_CHAIN_DEPTH: usize = 1 << 13;

/// The position of a defrag pass over a [`TimingWheel`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WheelDefragCursor {
    /// The current slot, numbered consecutively across all levels. The number after the last slot stands for
    /// the overflow list.
    slot: usize,
    /// Number of chunks already processed in the current slot.
    chunk: usize,
}

impl TimingWheel {
    /// Defragments a few allocations. Returns the next cursor, or `None` when done.
    pub fn defrag_step(
        &mut self,
        cursor: WheelDefragCursor,
        defragger: &mut Defragger,
    ) -> Option<WheelDefragCursor> {
        let WheelDefragCursor { mut slot, chunk } = cursor;
        if slot == LEVELS * SLOTS {
            let more =
                self.overflow.defrag_step(chunk, CHUNKS_PER_STEP, defragger) && chunk < MAX_CHAIN_DEPTH;
            return more.then_some(WheelDefragCursor { slot, chunk: chunk + CHUNKS_PER_STEP });
        }
        let Some(level) = &mut self.levels[slot / SLOTS] else {
            return Some(WheelDefragCursor { slot: (slot / SLOTS + 1) * SLOTS, chunk: 0 });
        };
        if slot.is_multiple_of(SLOTS) && chunk == 0 {
            defrag_box(level, defragger);
        }
        if chunk == 0 {
            // Skip empty slots in one step.
            let from = slot % SLOTS;
            match level.distance_from(from) {
                Some(distance) if from + distance < SLOTS => slot += distance,
                _ => return Some(WheelDefragCursor { slot: slot - from + SLOTS, chunk: 0 }),
            }
        }
        let more = level.slots[slot % SLOTS].defrag_step(chunk, CHUNKS_PER_STEP, defragger)
            && chunk < MAX_CHAIN_DEPTH;
        Some(if more {
            WheelDefragCursor { slot, chunk: chunk + CHUNKS_PER_STEP }
        } else {
            WheelDefragCursor { slot: slot + 1, chunk: 0 }
        })
    }
}
