//! Active defragmentation at the allocator level: decides which blocks to move, and moves them, so that
//! sparse slabs become empty and return to the OS. Data structures pass in their blocks and update their own
//! pointers.
//!
//! jemalloc serves blocks below four pages from slabs, which are runs of pages with blocks of one size class
//! (a *bin*). A slab is released only when all its blocks are free. As in Redis, the utilization of a block's
//! slab is compared with the average utilization of the non-full slabs in the same bin. The block is moved if
//! its slab is at most one eighth fuller than that average. Blocks are never moved out of the *current* slab,
//! which serves new allocations. The block counts come from jemalloc's `experimental.utilization.query`, at
//! about 70 ns per query. The query does not report the number of full slabs, so that number is read from the
//! bin statistics once per time slice and then tracked incrementally.

use crate::alloc;
use std::alloc::{Layout, handle_alloc_error};
use std::ptr::NonNull;
use std::sync::Arc;

/// The blocks for which [`Defragger::should_move`] returns true.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefragSelection {
    /// Blocks in sparsely used slabs.
    Sparse,
    /// All blocks. Used to test the pointer updates of data structures.
    All,
}

/// Size classes are multiples of this.
const QUANTUM: usize = 8;

/// Decides which blocks are moved, and moves them.
pub struct Defragger {
    selection: DefragSelection,
    query: Option<alloc::Mib<3>>,
    batch_query: Option<alloc::Mib<3>>,
    bins: Vec<Bin>,
    /// Maps a block size, in multiples of `QUANTUM`, to its bin index.
    bin_of: Vec<u8>,
    /// Sequence number of the current time slice. Bin state from an earlier slice is stale.
    slice: u64,
    /// Number of blocks moved.
    pub hits: u64,
    /// Number of blocks checked but not moved.
    pub misses: u64,
}

/// Cached state of one jemalloc bin.
struct Bin {
    size: usize,
    /// MIBs under `stats.arenas.<all>.bins.<i>`.
    curslabs: Option<alloc::Mib<6>>,
    nonfull: Option<alloc::Mib<6>>,
    /// The time slice in which `full_slabs` was read.
    slice: u64,
    full_slabs: usize,
    /// Address of the slab that served allocations at the last query. A change of this address means that the
    /// previous slab has become full.
    current: usize,
}

/// The output of `experimental.utilization.query`: the slab that serves allocations, and the block counts of
/// the queried slab and of its bin.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Utilization {
    current: usize,
    free: usize,
    blocks: usize,
    bytes: usize,
    bin_free: usize,
    bin_blocks: usize,
}

/// The output of `experimental.utilization.batch_query` for one address.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Slab {
    free: usize,
    blocks: usize,
    bytes: usize,
}

impl Default for Defragger {
    fn default() -> Self {
        Defragger::new(DefragSelection::Sparse)
    }
}

impl Defragger {
    /// Reads jemalloc's size classes. `selection` decides which blocks will be moved.
    pub fn new(selection: DefragSelection) -> Defragger {
        let count = alloc::read::<u32>(c"arenas.nbins").unwrap_or(0) as usize;
        let bins: Vec<Bin> = (0..count).map(Bin::new).collect();
        // This is 14 KiB with 4 KiB pages, and 224 KiB with the 64 KiB pages of an arm64 build.
        let largest = bins.last().map_or(0, |bin| bin.size);
        let bin_of = |quanta: usize| bins.partition_point(|bin| bin.size < quanta * QUANTUM) as u8;
        Defragger {
            selection,
            query: alloc::Mib::lookup(c"experimental.utilization.query"),
            batch_query: alloc::Mib::lookup(c"experimental.utilization.batch_query"),
            bin_of: (0..=largest / QUANTUM).map(bin_of).collect(),
            bins,
            slice: 0,
            hits: 0,
            misses: 0,
        }
    }

    /// Starts a time slice and disables the thread cache until [`Defragger::end_slice`]. The cache would
    /// otherwise hand out blocks from sparse slabs again. Cached blocks would also keep empty slabs from
    /// being released.
    pub fn begin_slice(&mut self) {
        alloc::set_thread_cache(false);
        alloc::refresh_stats();
        self.slice += 1;
    }

    /// Ends a time slice and re-enables the thread cache.
    pub fn end_slice(&mut self) {
        alloc::set_thread_cache(true);
    }

    /// Returns true if the block of `shared` should be replaced by a copy.
    pub fn should_copy(&mut self, shared: &Arc<[u8]>) -> bool {
        // SAFETY: the bytes are inside the block, unless there are none.
        !shared.is_empty() && unsafe { self.should_move(shared.as_ptr()) }
    }

    /// Returns true if the block that contains `address` should be moved. Does not update `hits` or `misses`.
    ///
    /// # Safety
    /// `address` must be inside a live block of the global allocator. jemalloc does not check that.
    pub unsafe fn should_move(&mut self, address: *const u8) -> bool {
        if self.selection == DefragSelection::All {
            return true;
        }
        let Some(found) = self.query.as_ref().and_then(|query| query.query::<_, Utilization>(address)) else {
            return false;
        };
        // Skip full slabs, large blocks (which have their own pages) and the current slab (which is the
        // destination).
        let in_current = address.addr().wrapping_sub(found.current) < found.bytes;
        if found.free == 0 || found.blocks <= 1 || in_current {
            return false;
        }
        let slice = self.slice;
        let quanta = found.bytes / found.blocks / QUANTUM;
        let Some(bin) = self.bin_of.get(quanta).and_then(|bin| self.bins.get_mut(usize::from(*bin))) else {
            return false;
        };
        bin.update_full_slabs(slice, found.current);
        let (mut slabs, mut used) = (found.bin_blocks / found.blocks, found.bin_blocks - found.bin_free);
        let full = bin.full_slabs.min(slabs);
        slabs -= full;
        used = used.saturating_sub(full * found.blocks);
        if found.current != 0
            && let Some(query) = &self.batch_query
            && let Some(current) = query.query::<_, Slab>(found.current as *const u8)
        {
            slabs = slabs.saturating_sub(1);
            used = used.saturating_sub(current.blocks - current.free);
        }
        // Also move blocks out of a slab that is up to one eighth fuller than the average. Otherwise, slabs
        // that are all equally full would never be compacted.
        (found.blocks - found.free) * slabs <= used + used / 8
    }

    /// Moves a block if [`Defragger::should_move`] selects it. Returns the new address, or `None` if the
    /// block stays in place.
    ///
    /// # Safety
    /// `block` must be a live block of the global allocator, allocated with `layout` and owned exclusively by
    /// the caller. If a new address is returned, the old block has been freed, and the caller must update
    /// every pointer to it before that pointer is used.
    #[inline]
    pub unsafe fn maybe_move(&mut self, block: NonNull<u8>, layout: Layout) -> Option<NonNull<u8>> {
        // SAFETY: the caller guarantees a live block.
        if !unsafe { self.should_move(block.as_ptr()) } {
            self.misses += 1;
            return None;
        }
        // SAFETY: `move_block` has the same requirements as this function, and the caller upholds them.
        Some(unsafe { self.move_block(block, layout) })
    }

    /// Moves a block unconditionally.
    ///
    /// # Safety
    /// The requirements of [`Defragger::maybe_move`] apply.
    unsafe fn move_block(&mut self, block: NonNull<u8>, layout: Layout) -> NonNull<u8> {
        self.hits += 1;
        // SAFETY: `layout` belongs to a live block, so its size is nonzero. Both blocks are valid for that
        // size, and a new block cannot overlap a live one. The caller owns the old block, which is freed once
        // with its layout.
        unsafe {
            let new = alloc::allocate_uncached(layout);
            let Some(new) = NonNull::new(new) else { handle_alloc_error(layout) };
            block.copy_to_nonoverlapping(new, layout.size());
            alloc::free_uncached(block.as_ptr(), layout);
            new
        }
    }

    /// Adds a rebuilt container to `hits`. A container whose blocks cannot be moved directly, such as a
    /// `BTreeMap`, is defragmented by rebuilding it.
    pub fn record_rebuild(&mut self) {
        self.hits += 1;
    }
}

impl Bin {
    fn new(index: usize) -> Bin {
        Bin {
            size: alloc::bin_size(index),
            curslabs: alloc::bin_stat(index, "curslabs"),
            nonfull: alloc::bin_stat(index, "nonfull_slabs"),
            slice: u64::MAX,
            full_slabs: 0,
            current: 0,
        }
    }

    /// Updates the number of full slabs.
    fn update_full_slabs(&mut self, slice: u64, current: usize) {
        if self.slice != slice {
            let read = |stat: &Option<alloc::Mib<6>>| stat.as_ref().and_then(|stat| stat.read::<usize>());
            let (slabs, nonfull) = (read(&self.curslabs).unwrap_or(0), read(&self.nonfull).unwrap_or(0));
            // jemalloc counts the current slab as neither full nor non-full.
            let others = slabs.saturating_sub(usize::from(current != 0));
            self.slice = slice;
            self.full_slabs = others.saturating_sub(nonfull);
        } else if self.current != current {
            self.full_slabs += 1;
        }
        self.current = current;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::Rng;
    use std::alloc::{alloc, dealloc};

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn blocks_in_sparse_slabs_are_compacted() {
        // Use an uncommon size class, so that concurrent tests barely affect the stats.
        let layout = Layout::from_size_align(3_000, 8).unwrap();
        let mut rng = Rng::from_seed(3);
        // SAFETY: the size is nonzero, and each new block is large enough and aligned for a `u32`.
        let blocks: Vec<NonNull<u8>> = (0..4_000u32)
            .map(|i| unsafe {
                let block = NonNull::new(alloc(layout)).unwrap();
                block.cast().write(i);
                block
            })
            .collect();
        let (mut live, dead): (Vec<_>, Vec<_>) = blocks.into_iter().partition(|_| rng.below(10) < 3);
        for block in dead {
            // SAFETY: the block is live and is freed once, with its layout.
            unsafe { dealloc(block.as_ptr(), layout) }
        }
        // SAFETY: these blocks are live and were initialized above.
        let mut marks: Vec<u32> = live.iter().map(|block| unsafe { block.cast().read() }).collect();
        let before = alloc::stats().fragmented;
        let mut defragger = Defragger::default();
        for _ in 0..3 {
            defragger.begin_slice();
            for block in &mut live {
                // SAFETY: the block is live, was allocated with `layout`, and `live` holds the only pointer
                // to it.
                if let Some(new) = unsafe { defragger.maybe_move(*block, layout) } {
                    *block = new;
                }
            }
            defragger.end_slice();
        }
        let after = alloc::stats().fragmented;
        let (hits, count) = (defragger.hits, live.len() as u64);
        assert!(hits > count / 3 && hits < count, "{hits} of {count}");
        assert!(before > after + 3_000_000, "{before} {after}");
        for block in live.into_iter().rev() {
            // SAFETY: the block is live and initialized, and is freed once, with its layout.
            unsafe {
                assert_eq!(Some(block.cast().read()), marks.pop());
                dealloc(block.as_ptr(), layout);
            }
        }
    }

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn bin_is_derived_from_slab_geometry() {
        let defragger = Defragger::default();
        assert!(defragger.bins.len() > 30 && defragger.query.is_some() && defragger.batch_query.is_some());
        for (i, bin) in defragger.bins.iter().enumerate() {
            // SAFETY: the size is not 0; the block is freed with its layout.
            unsafe {
                let layout = Layout::from_size_align(bin.size, 8).unwrap();
                let block = alloc(layout);
                let found: Utilization = defragger.query.as_ref().unwrap().query(block.cast_const()).unwrap();
                assert_eq!(found.bytes / found.blocks, bin.size);
                assert_eq!(usize::from(defragger.bin_of[bin.size / QUANTUM]), i);
                dealloc(block, layout);
            }
        }
    }

    #[test]
    fn move_preserves_alignment_and_contents() {
        let mut defragger = Defragger::new(DefragSelection::All);
        for (size, align) in [(1, 1), (24, 8), (192, 64), (4096, 64), (100_000, 8), (40, 32)] {
            let layout = Layout::from_size_align(size, align).unwrap();
            // SAFETY: the size is nonzero. The test owns the block, accesses only `size` bytes of it, and
            // frees it once with its layout.
            unsafe {
                let block = NonNull::new(alloc(layout)).unwrap();
                block.write_bytes(0x5a, size);
                let held = alloc::thread_net_allocated();
                let new = defragger.maybe_move(block, layout).unwrap();
                assert_eq!(alloc::thread_net_allocated(), held);
                assert!(new.addr().get().is_multiple_of(align));
                assert!((0..size).all(|i| new.add(i).read() == 0x5a));
                dealloc(new.as_ptr(), layout);
            }
        }
        assert_eq!((defragger.hits, defragger.misses), (6, 0));
    }
}
