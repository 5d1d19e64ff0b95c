//! Reclaims the gaps that key tables leave in allocator slabs when their segments grow or shrink. These gaps
//! cost 2 to 3 resident bytes per key. Compaction runs whenever the key count has stabilized at a new level.
//! Compaction does not depend on `activedefrag`, because it is cheap: there are few segments, and moving a
//! segment does not read its keys.

use aikv_db::keyspace::Keyspace;
use aikv_sys::defrag::Defragger;

/// Minimum change in the key count that starts a compaction. A smaller change leaves no significant gaps.
const MIN_KEY_CHANGE: usize = 50_000;
/// The key count must also have changed by at least `1 / MIN_CHANGE_RATIO` of its current value.
const MIN_CHANGE_RATIO: usize = 16;
/// The key count is stable if it changed by at most this much since the last call to `maybe_compact`.
const MAX_STABLE_CHANGE: usize = 1000;
/// Maximum number of segments moved per time slice. Moving this many takes about 0.2 ms. Work cannot pile up,
/// because a compaction starts only once the key count is stable.
const MAX_MOVES_PER_SLICE: u64 = 200;
/// Maximum number of segments examined per time slice. Examining this many also takes about 0.2 ms.
const MAX_STEPS_PER_SLICE: usize = 1000;
/// Number of passes in one compaction. Each pass empties the sparser half of the partly filled slabs.
const PASSES: u8 = 3;

/// The state of key table compaction.
#[derive(Default)]
pub struct TableCompaction {
    /// Key count at the last call.
    last_keys: usize,
    /// Key count when the last compaction started.
    compacted_keys: usize,
    job: Option<Box<CompactionJob>>,
}

#[derive(Default)]
struct CompactionJob {
    defragger: Defragger,
    passes: u8,
    db: usize,
    cursor: u64,
}

impl TableCompaction {
    /// Moves some segments if a compaction is due or in progress. Do not call this while a fork child shares
    /// the pages.
    pub(crate) fn maybe_compact(&mut self, keyspace: &mut Keyspace) {
        let keys = keyspace.total_keys();
        if std::mem::replace(&mut self.last_keys, keys).abs_diff(keys) > MAX_STABLE_CHANGE {
            return;
        }
        if self.job.is_none()
            && self.compacted_keys.abs_diff(keys) >= MIN_KEY_CHANGE.max(keys / MIN_CHANGE_RATIO)
        {
            self.compacted_keys = keys;
            self.job = Some(Box::default());
        }
        self.job.take_if(|job| !job.run_slice(keyspace));
    }
}

impl CompactionJob {
    /// Runs one time slice. Returns false after the last pass.
    fn run_slice(&mut self, keyspace: &mut Keyspace) -> bool {
        self.defragger.hits = 0;
        self.defragger.begin_slice();
        for _ in 0..MAX_STEPS_PER_SLICE {
            if self.passes == PASSES || self.defragger.hits == MAX_MOVES_PER_SLICE {
                break;
            }
            self.step(keyspace);
        }
        self.defragger.end_slice();
        self.passes < PASSES
    }

    fn step(&mut self, keyspace: &mut Keyspace) {
        if self.db >= keyspace.databases() {
            self.db = 0;
            self.cursor = 0;
            self.passes += 1;
            return;
        }
        self.cursor = keyspace.defrag_segment(self.db, self.cursor, &mut self.defragger);
        self.db += usize::from(self.cursor == 0);
    }
}
