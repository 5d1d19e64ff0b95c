//! Computes the fewest slot moves that give all shards an equal share.

use std::cmp::Reverse;

/// Maximum number of slots in one migration. A failover repeats only the current migration, and the source
/// frees the memory of the moved keys after each one.
const MOVE_SLOTS_MAX: usize = 1024;

pub(super) struct Shard {
    /// In ascending order.
    pub slots: Vec<u16>,
    pub is_drained: bool,
}

/// One migration. `source` and `target` are positions in the list of shards.
pub(super) struct Move {
    pub source: usize,
    pub target: usize,
    /// In ascending order.
    pub slots: Vec<u16>,
}

/// Returns the moves, or `None` if all shards are drained.
pub(super) fn plan(mut shards: Vec<Shard>) -> Option<Vec<Move>> {
    let total: usize = shards.iter().map(|shard| shard.slots.len()).sum();
    let mut staying: Vec<usize> = (0..shards.len()).filter(|pos| !shards[*pos].is_drained).collect();
    let share = total.checked_div(staying.len())?;
    // The largest shards get the remainder, so that a balanced cluster needs no move.
    staying.sort_by_key(|pos| Reverse(shards[*pos].slots.len()));
    let mut shares = vec![0; shards.len()];
    for (rank, pos) in staying.iter().enumerate() {
        shares[*pos] = share + usize::from(rank < total % staying.len());
    }
    let mut moves = Vec::new();
    for target in staying {
        let mut missing = shares[target].saturating_sub(shards[target].slots.len());
        for (source, Shard { slots, .. }) in shards.iter_mut().enumerate() {
            let count = missing.min(slots.len().saturating_sub(shares[source]));
            missing -= count;
            let moved = slots.split_off(slots.len() - count);
            moves.extend(moved.rchunks(MOVE_SLOTS_MAX).map(|slots| Move {
                source,
                target,
                slots: slots.to_vec(),
            }));
        }
    }
    Some(moves)
}
