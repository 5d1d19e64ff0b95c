//! What is done for memory beside commands: keys make room when there is too much data (`room`), blocks are
//! moved out of pages that are nearly empty (`defrag`, `tables`), and the biggest keys are looked for
//! (`big`). Knows no command and no log: whoever calls it opens a unit, whose change log tells what was
//! removed.

pub mod big;
pub mod defrag;
pub mod room;
pub mod tables;

use big::BigKeys;
use defrag::Defrag;
use room::Room;
use tables::Packing;

/// The state of all.
#[derive(Default)]
pub struct Upkeep {
    /// Eviction.
    pub room: Room,
    /// Active defragmentation.
    pub defrag: Defrag,
    /// The same for tables of keys alone.
    pub packing: Packing,
    /// The biggest keys.
    pub big_keys: BigKeys,
}

impl Upkeep {
    /// CONFIG RESETSTAT.
    pub fn reset(&mut self, now_ns: u64) {
        self.room.reset();
        self.defrag.reset(now_ns);
    }
}
