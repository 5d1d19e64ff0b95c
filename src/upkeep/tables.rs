//! Closes the holes that tables of keys leave in the allocator's slabs when their segments grow or shrink:
//! 2 to 3 resident bytes a key. Segments are few, and moving one looks at no key: so this is done whether
//! `activedefrag` is on or not, whenever the number of keys has come to rest somewhere else.

use crate::keyspace::Keyspace;
use crate::sys::defrag::Mover;

/// Fewer keys more or less leave no holes that count.
const CHANGE_MIN: usize = 50_000;
/// Nor do fewer than one in so many.
const CHANGE_SHARE: usize = 16;
/// The number of keys is at rest if it has changed by less since the last call.
const REST_MAX: usize = 1000;
/// Segments that a call may move, and look at: a fifth of a millisecond each.
const MOVES_MAX: u64 = 200;
const LOOKS_MAX: usize = 1000;
/// A pass empties the sparser half of the slabs that have holes.
const PASSES: u8 = 3;

/// The state of it.
#[derive(Default)]
pub struct Packing {
    /// Keys at the last call.
    keys: usize,
    /// Keys when it began last.
    packed_keys: usize,
    walk: Option<Box<Walk>>,
}

#[derive(Default)]
struct Walk {
    mover: Mover,
    passes: u8,
    db: usize,
    cursor: u64,
}

impl Packing {
    /// Moves some segments, if that is due. Not for times when a child shares the pages.
    pub fn go_on(&mut self, keyspace: &mut Keyspace) {
        let keys = (0..keyspace.databases()).map(|db| keyspace.db(db).len()).sum();
        if std::mem::replace(&mut self.keys, keys).abs_diff(keys) > REST_MAX {
            return;
        }
        if self.walk.is_none() && self.packed_keys.abs_diff(keys) >= CHANGE_MIN.max(keys / CHANGE_SHARE) {
            (self.packed_keys, self.walk) = (keys, Some(Box::default()));
        }
        self.walk.take_if(|walk| !walk.slice(keyspace));
    }
}

impl Walk {
    /// False at the end of the last pass.
    fn slice(&mut self, keyspace: &mut Keyspace) -> bool {
        self.mover.hits = 0;
        self.mover.begin_slice();
        for _ in 0..LOOKS_MAX {
            if self.passes == PASSES || self.mover.hits == MOVES_MAX {
                break;
            }
            self.step(keyspace);
        }
        self.mover.end_slice();
        self.passes < PASSES
    }

    fn step(&mut self, keyspace: &mut Keyspace) {
        if self.db >= keyspace.databases() {
            (self.db, self.cursor, self.passes) = (0, 0, self.passes + 1);
            return;
        }
        self.cursor = keyspace.relocate_segment(self.db, self.cursor, &mut self.mover);
        self.db += usize::from(self.cursor == 0);
    }
}
