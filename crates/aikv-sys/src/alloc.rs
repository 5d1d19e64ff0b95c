//! The global allocator, which wraps jemalloc in a custom `GlobalAlloc`. This module also provides the memory
//! counters for `maxmemory` and `INFO memory`.
//!
//! Used memory is the total size of live allocations, rounded up to their size classes. jemalloc counts
//! allocated and freed bytes per thread. The main thread reads its own two counters, which takes about a
//! nanosecond. Other threads add their net change to a shared total when they call [`publish`] and when they
//! exit. Reading used memory takes no lock, so it is also safe in a fork child.

use crate::crash::note_allocation;
use ledger::Ledger;
use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

mod cgroup;
pub mod headroom;
pub mod ledger;
pub mod limit;
#[cfg(any(miri, feature = "sanitizer"))]
mod system;
pub mod thresholds;

/// True in builds for Miri and for sanitizers, which must see each allocation. Such builds use the system
/// allocator, and must not keep freed blocks for reuse.
pub const IS_INSTRUMENTED: bool = cfg!(any(miri, feature = "sanitizer"));

/// The allocator for all other binaries, including tests.
#[cfg_attr(not(any(miri, feature = "sanitizer")), global_allocator)]
#[cfg_attr(any(miri, feature = "sanitizer"), expect(dead_code))]
static GLOBAL: Jemalloc = Jemalloc;

/// jemalloc built with 8-byte size classes (`JEMALLOC_SYS_WITH_LG_QUANTUM=3` in `.cargo/config.toml`). The
/// usual Rust wrapper for jemalloc assumes 16-byte classes and would return misaligned blocks. `Jemalloc`
/// avoids that problem: if a block needs an alignment above 8, it requests that alignment explicitly. Without
/// the 8-byte build setting, the allocator is still correct but uses more memory.
pub(crate) struct Jemalloc;

/// Options that jemalloc reads on first use:
///
/// - One arena, because the main thread does nearly all allocation.
/// - Free pages return to the OS after only 500 ms. Loading small keys leaves many free pages behind, about a
///   tenth of the memory that the keys use.
/// - No thread caching of blocks above 4 KiB.
/// - With pages of 4 KiB, the powers of two from 256 bytes to 4 KiB get slabs as large as those of the
///   adjacent size classes. The default is one page, whose metadata adds 3%, for example to a stream.
#[cfg(not(miri))]
#[used]
// SAFETY: jemalloc documents this symbol as an override point, and the type matches its weak `const char
// *malloc_conf`.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub(crate) static MALLOC_CONF: Option<&'static std::ffi::c_char> = {
    const TEXT: &std::ffi::CStr = if cfg!(target_arch = "x86_64") {
        c"narenas:1,background_thread:false,dirty_decay_ms:500,muzzy_decay_ms:0,tcache_max:4096,\
          slab_sizes:256-256:4|512-512:4|1024-1024:4|2048-2048:4|4096-4096:8"
    } else {
        c"narenas:1,background_thread:false,dirty_decay_ms:500,muzzy_decay_ms:0,tcache_max:4096"
    };
    // SAFETY: the pointer refers to a `'static` C string.
    Some(unsafe { &*TEXT.as_ptr() })
};

/// The minimum alignment of every block, equal to the smallest size class.
const QUANTUM: usize = 8;
/// The option `tcache_max`.
const MAX_CACHED_BYTES: usize = 4096;

fn alignment_flags(layout: Layout) -> std::ffi::c_int {
    if layout.align() <= QUANTUM { 0 } else { tikv_jemalloc_sys::MALLOCX_ALIGN(layout.align()) }
}

// SAFETY: jemalloc returns blocks with at least the layout's size and alignment (sizes below 8 round up to
// the 8-byte class, which is 8-aligned), and they stay valid until freed. Failure returns null, and no path
// unwinds.
unsafe impl GlobalAlloc for Jemalloc {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= QUANTUM {
            // SAFETY: malloc may be called with any size.
            return note_allocation(unsafe { tikv_jemalloc_sys::malloc(layout.size()) }, layout.size());
        }
        // SAFETY: `GlobalAlloc` guarantees a nonzero size, which mallocx requires.
        let block = unsafe { tikv_jemalloc_sys::mallocx(layout.size(), alignment_flags(layout)) };
        note_allocation(block, layout.size())
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= QUANTUM {
            // SAFETY: calloc may be called with any size.
            return note_allocation(unsafe { tikv_jemalloc_sys::calloc(1, layout.size()) }, layout.size());
        }
        let flags = alignment_flags(layout) | tikv_jemalloc_sys::MALLOCX_ZERO;
        // SAFETY: `GlobalAlloc` guarantees a nonzero size, which mallocx requires.
        note_allocation(unsafe { tikv_jemalloc_sys::mallocx(layout.size(), flags) }, layout.size())
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller passes a live block from this allocator with its original layout, so the size is
        // within the block's size class and the flags match the allocation.
        unsafe { tikv_jemalloc_sys::sdallocx(block.cast(), layout.size(), alignment_flags(layout)) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if layout.align() <= QUANTUM && layout.size().max(new_size) <= MAX_CACHED_BYTES {
            // SAFETY: the caller's guarantees are those of `realloc`.
            return unsafe { self.resize_cached_block(block, layout, new_size) };
        }
        if layout.align() <= QUANTUM {
            // SAFETY: the caller guarantees a live block from this allocator with this layout, and a nonzero
            // new size.
            let new_block = unsafe {
                if layout.size() >= COPY_LIMIT_BYTES.load(Ordering::Relaxed) && new_size > layout.size() {
                    grow_large_block(block, layout.size(), new_size)
                } else {
                    tikv_jemalloc_sys::realloc(block.cast(), new_size)
                }
            };
            return note_allocation(new_block, new_size);
        }
        // SAFETY: the caller guarantees a live block from this allocator and a nonzero new size. The flags
        // preserve the alignment.
        let block = unsafe { tikv_jemalloc_sys::rallocx(block.cast(), new_size, alignment_flags(layout)) };
        note_allocation(block, new_size)
    }
}

impl Jemalloc {
    /// jemalloc's `realloc` also moves such a block whenever its class changes, but lacks the fast paths of
    /// `malloc` and `sdallocx`.
    ///
    /// # Safety
    /// As for [`GlobalAlloc::realloc`].
    #[inline]
    unsafe fn resize_cached_block(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if is_same_small_class(layout.size(), new_size) {
            return block;
        }
        // SAFETY: the new size is valid for this alignment, and both blocks have the bytes that are copied.
        unsafe {
            let new_block = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
            if !new_block.is_null() {
                new_block.copy_from_nonoverlapping(block, layout.size().min(new_size));
                self.dealloc(block, layout);
            }
            new_block
        }
    }
}

/// Classes are 8 bytes apart up to 64 bytes, and then there are four for each doubling. Neither size is zero.
#[inline]
fn is_same_small_class(one: usize, other: usize) -> bool {
    let step_bits = ((one - 1) | (other - 1) | 63).ilog2() - 2;
    (one - 1) >> step_bits == (other - 1) >> step_bits
}

/// The calling thread's view of jemalloc's counters.
#[derive(Clone, Copy)]
struct Counters {
    allocated: *const u64,
    deallocated: *const u64,
    /// This thread's contribution to the [`Ledger`]. The thread's own counters include these bytes too, so
    /// they must not be counted twice when the thread reads the used memory.
    published: i64,
}

thread_local! {
    static COUNTERS: Cell<Counters> = const {
        Cell::new(Counters { allocated: std::ptr::null(), deallocated: std::ptr::null(), published: 0 })
    };
    /// Publishes the thread's final counts on exit. This is separate from `COUNTERS`, so that `COUNTERS` has
    /// no destructor and can be read without checking whether it has been destroyed.
    static AT_EXIT: PublishAtExit = const { PublishAtExit };
}

struct PublishAtExit;

impl Drop for PublishAtExit {
    fn drop(&mut self) {
        publish();
    }
}

#[inline]
fn counters() -> Counters {
    let counters = COUNTERS.get();
    if counters.allocated.is_null() { init_counters() } else { counters }
}

#[cold]
fn init_counters() -> Counters {
    let found = Counters {
        allocated: read_ctl(c"thread.allocatedp").unwrap_or(&ZERO),
        deallocated: read_ctl(c"thread.deallocatedp").unwrap_or(&ZERO),
        published: 0,
    };
    #[cfg(any(miri, feature = "sanitizer"))]
    let found = Counters { allocated: system::NET_ALLOCATED.with(Cell::as_ptr), ..found };
    COUNTERS.set(found);
    // Accessing `AT_EXIT` registers its destructor. The access can fail if the thread is already exiting. The
    // thread's remaining frees are then not counted.
    let _ = AT_EXIT.try_with(|_| ());
    found
}

/// Replaces jemalloc's counters when they are unavailable.
static ZERO: u64 = 0;

impl Counters {
    #[inline]
    fn net_allocated(self) -> i64 {
        // SAFETY: both pointers refer either to `ZERO` or to this thread's counters, which live as long as
        // the thread and are written by no other thread.
        unsafe { (*self.allocated).wrapping_sub(*self.deallocated) as i64 }
    }
}

/// Returns the allocated bytes, rounded to size classes. The calling thread's share is exact. The share of
/// each other thread dates from that thread's last [`publish`]. Takes about a nanosecond, so the main thread
/// can call it before every command.
#[inline]
pub fn used_memory() -> usize {
    let local = counters();
    let total = local.net_allocated() - local.published + Ledger::current().published.load(Ordering::Relaxed);
    usize::try_from(total).unwrap_or(0)
}

/// Updates the shared total with the net bytes that the calling thread has allocated since it last published.
/// Background threads call this after each job. A thread that has called this function once also publishes on
/// exit.
pub fn publish() {
    let mut local = counters();
    let net_allocated = local.net_allocated();
    Ledger::current().published.fetch_add(net_allocated - local.published, Ordering::Relaxed);
    local.published = net_allocated;
    COUNTERS.set(local);
}

/// Excludes a block of `bytes` bytes from [`used_memory`]. The calling thread must have just allocated the
/// block, and must not have called [`publish`] since then. Otherwise, other threads will count the block. The
/// thread that frees the block must undo the exclusion by passing the negated size.
pub fn exclude_from_used_memory(bytes: i64) {
    let mut local = counters();
    local.published += bytes;
    COUNTERS.set(local);
}

/// Returns the block size that jemalloc uses for `size` bytes with an alignment of at most 8. Does not
/// allocate.
#[inline]
pub fn size_class(size: usize) -> usize {
    if cfg!(miri) {
        return size.next_multiple_of(QUANTUM);
    }
    // SAFETY: nallocx has no side effects and is defined for every nonzero size.
    unsafe { tikv_jemalloc_sys::nallocx(size.max(1), 0) }
}

/// Returns the usable size of an allocation, which is at least the requested size. Returns 0 for null and
/// without jemalloc.
///
/// # Safety
/// `block` must be null or the start of a live allocation of the global allocator.
#[cfg(test)]
#[inline]
pub(crate) unsafe fn usable_size<T: ?Sized>(block: *const T) -> usize {
    if IS_INSTRUMENTED {
        return 0;
    }
    // SAFETY: the caller guarantees that `block` is null or a live jemalloc allocation.
    unsafe { tikv_jemalloc_sys::malloc_usable_size(block.cast()) }
}

/// jemalloc's totals over all threads, in bytes, for `INFO memory`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AllocStats {
    /// Allocated bytes as counted by jemalloc, including blocks in thread caches.
    pub allocated: usize,
    /// Bytes in pages that hold at least one live block.
    pub active: usize,
    /// Physical memory mapped by jemalloc.
    pub resident: usize,
    /// Bytes in pages that were released lazily and that the kernel may not have reclaimed yet.
    pub muzzy: usize,
    /// Address space kept for reuse, without physical memory.
    pub retained: usize,
    /// Free bytes inside slabs (runs of pages with blocks of one size). Active defragmentation can reclaim
    /// these.
    pub fragmented: usize,
}

impl AllocStats {
    /// Returns [`AllocStats::fragmented`] as a percentage of the allocated bytes.
    pub fn fragmented_percent(&self) -> f64 {
        self.fragmented as f64 * 100.0 / self.allocated.max(1) as f64
    }
}

/// Reads jemalloc's totals. Takes about 20 µs and acquires jemalloc's locks, so call it from cron and not per
/// command.
pub fn stats() -> AllocStats {
    refresh_stats();
    let size = |name| read_ctl::<usize>(name).unwrap_or(0);
    let page = read_ctl::<usize>(c"arenas.page").unwrap_or(4096);
    AllocStats {
        allocated: size(c"stats.allocated"),
        active: size(c"stats.active"),
        resident: size(c"stats.resident"),
        // 4096 is MALLCTL_ARENAS_ALL.
        muzzy: size(c"stats.arenas.4096.pmuzzy") * page,
        retained: size(c"stats.retained"),
        fragmented: SMALL_BINS.with(|bins| bins.iter().map(SmallBin::free_bytes).sum()),
    }
}

/// Returns the number of small allocations up to the last [`stats`], without each thread's latest ones.
pub fn small_allocation_count() -> u64 {
    read_ctl(c"stats.arenas.4096.small.nrequests").unwrap_or(0)
}

/// Advances jemalloc's epoch. jemalloc caches its statistics and updates them only when the epoch advances.
pub(super) fn refresh_stats() {
    let _ = write_ctl(c"epoch", 1u64);
}

/// Cached lookups for the statistics of one small size class.
struct SmallBin {
    size: usize,
    blocks_per_slab: usize,
    slabs: Option<Mib<6>>,
    blocks: Option<Mib<6>>,
}

thread_local! {
    /// Caches the lookups of the `mallctl` names. The cache is per thread because a lock could deadlock a
    /// fork child.
    static SMALL_BINS: Vec<SmallBin> = {
        let count = read_ctl::<u32>(c"arenas.nbins").unwrap_or(0) as usize;
        (0..count).map(SmallBin::new).collect()
    };
}

impl SmallBin {
    fn new(index: usize) -> SmallBin {
        SmallBin {
            size: bin_size(index),
            blocks_per_slab: bin_property::<u32>(index, "nregs").unwrap_or(0) as usize,
            slabs: bin_stat(index, "curslabs"),
            blocks: bin_stat(index, "curregs"),
        }
    }

    fn free_bytes(&self) -> usize {
        self.usage().free() * self.size
    }

    fn usage(&self) -> BinUsage {
        let read = |stat: &Option<Mib<6>>| stat.as_ref().and_then(|stat| stat.read::<usize>()).unwrap_or(0);
        let (slabs, used) = (read(&self.slabs), read(&self.blocks));
        BinUsage { size: self.size, slabs, capacity: slabs * self.blocks_per_slab, used }
    }
}

/// Slab utilization of one jemalloc size class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BinUsage {
    /// Block size in bytes.
    pub size: usize,
    /// Number of slabs that the size class currently has.
    pub slabs: usize,
    /// Total number of blocks that the slabs can hold.
    pub(crate) capacity: usize,
    /// Number of blocks in use, including those in thread caches.
    pub used: usize,
}

impl BinUsage {
    /// Returns the number of free blocks.
    pub fn free(&self) -> usize {
        self.capacity.saturating_sub(self.used)
    }
}

/// Returns the utilization of each size class that has slabs, smallest first, as of the last [`stats`] call.
pub fn bin_usage() -> Vec<BinUsage> {
    SMALL_BINS.with(|bins| bins.iter().map(SmallBin::usage).filter(|usage| usage.slabs > 0).collect())
}

/// Returns the block size of a bin, in bytes.
pub(super) fn bin_size(index: usize) -> usize {
    bin_property(index, "size").unwrap_or(0)
}

fn bin_property<T: Copy>(index: usize, name: &str) -> Option<T> {
    let name = std::ffi::CString::new(format!("arenas.bin.{index}.{name}")).ok()?;
    read_ctl(&name)
}

/// Looks up a bin statistic that is summed over all arenas.
pub(super) fn bin_stat(index: usize, name: &str) -> Option<Mib<6>> {
    let name = std::ffi::CString::new(format!("stats.arenas.4096.bins.{index}.{name}")).ok()?;
    Mib::lookup(&name)
}

/// A `mallctl` name with `N` components, translated to a MIB (jemalloc's numeric form of a name) for fast
/// repeated access.
pub(super) struct Mib<const N: usize>([usize; N]);

impl<const N: usize> Mib<N> {
    /// Translates a name. Returns `None` if the name is unknown to jemalloc or does not have `N` components.
    pub(super) fn lookup(name: &std::ffi::CStr) -> Option<Mib<N>> {
        if IS_INSTRUMENTED {
            return None;
        }
        let (mut mib, mut parts) = ([0; N], N);
        // SAFETY: `name` is NUL-terminated, `mib` has space for `N` components, and `parts` is `N`.
        let code =
            unsafe { tikv_jemalloc_sys::mallctlnametomib(name.as_ptr(), mib.as_mut_ptr(), &mut parts) };
        (code == 0 && parts == N).then_some(Mib(mib))
    }

    /// Reads the value. `T` must be the type that jemalloc documents for the name.
    pub(super) fn read<T: Copy>(&self) -> Option<T> {
        self.call::<(), T>(None)
    }

    /// Passes `input` to jemalloc and returns its output. Both types must be the ones documented for the
    /// name, and every bit pattern must be valid for `A`.
    pub(super) fn query<Q: Copy, A: Copy>(&self, input: Q) -> Option<A> {
        self.call(Some(input))
    }

    #[inline]
    fn call<Q: Copy, A: Copy>(&self, mut input: Option<Q>) -> Option<A> {
        let mut output = std::mem::MaybeUninit::<A>::uninit();
        let mut size = size_of::<A>();
        let (new, new_size) = match &mut input {
            Some(input) => ((&raw mut *input).cast(), size_of::<Q>()),
            None => (std::ptr::null_mut(), 0),
        };
        // SAFETY: the pointers and sizes describe one `A` for the output and either one `Q` or null for the
        // input. jemalloc rejects sizes that do not match the name.
        let code = unsafe {
            let out = output.as_mut_ptr().cast();
            tikv_jemalloc_sys::mallctlbymib(self.0.as_ptr(), N, out, &mut size, new, new_size)
        };
        // SAFETY: on success with a matching size, jemalloc has initialized the entire value.
        (code == 0 && size == size_of::<A>()).then(|| unsafe { output.assume_init() })
    }
}

/// Reads a `mallctl` value. `T` must be the type that jemalloc documents for the name.
pub(super) fn read<T: Copy>(name: &std::ffi::CStr) -> Option<T> {
    read_ctl(name)
}

/// Enables or disables the calling thread's cache. Disabling it returns all cached blocks to their slabs.
pub(super) fn set_thread_cache(on: bool) {
    let _ = write_ctl(c"thread.tcache.enabled", on);
}

/// Allocates from the slab that jemalloc is currently filling, bypassing the thread cache. Returns null on
/// failure.
///
/// # Safety
/// The size of `layout` must not be 0.
pub(super) unsafe fn allocate_uncached(layout: Layout) -> *mut u8 {
    if IS_INSTRUMENTED {
        // SAFETY: the caller guarantees a nonzero size.
        return unsafe { std::alloc::alloc(layout) };
    }
    let flags = alignment_flags(layout) | tikv_jemalloc_sys::MALLOCX_TCACHE_NONE;
    // SAFETY: the caller guarantees a nonzero size.
    unsafe { tikv_jemalloc_sys::mallocx(layout.size(), flags) }.cast()
}

/// Frees a block, bypassing the thread cache.
///
/// # Safety
/// `block` must be a live block of the global allocator that was allocated with `layout`.
pub(super) unsafe fn free_uncached(block: *mut u8, layout: Layout) {
    if IS_INSTRUMENTED {
        // SAFETY: the caller guarantees a live block that was allocated with `layout`.
        return unsafe { std::alloc::dealloc(block, layout) };
    }
    let flags = alignment_flags(layout) | tikv_jemalloc_sys::MALLOCX_TCACHE_NONE;
    // SAFETY: the caller guarantees a live block that was allocated with `layout`, so the size and alignment
    // match the allocation.
    unsafe { tikv_jemalloc_sys::sdallocx(block.cast(), layout.size(), flags) }
}

/// Returns the size of the free pages that the kernel still counts as used. As slow as [`stats`].
pub fn dirty_bytes() -> usize {
    refresh_stats();
    let number = |name| read_ctl::<usize>(name).unwrap_or(0);
    number(c"stats.arenas.4096.pdirty") * number(c"arenas.page")
}

/// Releases all of jemalloc's free pages to the OS (`MEMORY PURGE`). The result is false if jemalloc reports
/// an error.
pub fn purge() -> bool {
    flush_thread_cache();
    trigger_ctl(c"arena.4096.purge")
}

/// Flushes the calling thread's cache to the arena. Returns true on success.
pub fn flush_thread_cache() -> bool {
    trigger_ctl(c"thread.tcache.flush")
}

/// Enables or disables jemalloc's background purge thread (`jemalloc-bg-thread`). Without it, as always on
/// macOS, threads purge pages inline when they free memory. Call this after daemonizing. Returns true on
/// success.
pub fn set_background_thread(on: bool) -> bool {
    if !crate::platform::HAS_PURGE_THREAD {
        return true;
    }
    if !on {
        return write_ctl(c"background_thread", false);
    }
    // The purge thread inherits its creator's priority, so create it from a low-priority thread. At normal
    // priority, the purge thread would stall the event loop for milliseconds if the two shared a core.
    const NICE_STEPS: i32 = 10;
    let set = move || {
        crate::platform::lower_thread_priority(NICE_STEPS);
        // This thread frees memory that the spawning thread allocated. Calling `publish` once makes the
        // thread publish again when it exits, so that those frees are subtracted from the used memory.
        publish();
        write_ctl(c"background_thread", on)
    };
    std::thread::Builder::new().spawn(set).is_ok_and(|thread| thread.join().unwrap_or(false))
}

/// A growing block of this size or more never exists twice. A smaller one is copied as usual, so that its old
/// pages can be reused without page faults.
static COPY_LIMIT_BYTES: AtomicUsize = AtomicUsize::new(MAX_COPY_LIMIT_BYTES);
const MAX_COPY_LIMIT_BYTES: usize = 8 << 20;
/// A multiple of every page size.
const MOVED_PART_BYTES: usize = 256 << 10;

fn set_copy_limit(bytes: usize) {
    COPY_LIMIT_BYTES.store(bytes.clamp(MOVED_PART_BYTES, MAX_COPY_LIMIT_BYTES), Ordering::Relaxed);
}

/// Like `realloc`, but returns each part of the old block to the kernel as soon as it is copied. A buffer or
/// a string can thus grow into all free memory, and no limit has to leave room for a second copy.
///
/// # Safety
/// `block` must be a live allocation of `size` bytes, and `new_size` must be larger.
#[cold]
unsafe fn grow_large_block(block: *mut u8, size: usize, new_size: usize) -> *mut std::ffi::c_void {
    // SAFETY: the two blocks are distinct, and each has at least `size` bytes. A discarded part consists of
    // whole pages inside the old block, which is freed without being read again.
    unsafe {
        if tikv_jemalloc_sys::xallocx(block.cast(), new_size, 0, 0) >= new_size {
            return block.cast();
        }
        let moved = tikv_jemalloc_sys::malloc(new_size);
        if moved.is_null() {
            return moved;
        }
        let mut at = 0;
        while at < size {
            let part = block.add(at);
            let len = (MOVED_PART_BYTES - part.addr() % MOVED_PART_BYTES).min(size - at);
            part.copy_to_nonoverlapping(moved.byte_add(at).cast(), len);
            if len == MOVED_PART_BYTES {
                libc::madvise(part.cast(), len, libc::MADV_DONTNEED);
            }
            at += len;
        }
        tikv_jemalloc_sys::sdallocx(block.cast(), size, 0);
        moved
    }
}

/// Returns the unused bytes of a buffer's block. The rounding of a small block is not worth the lookup.
#[inline]
pub fn spare_bytes(capacity: usize, len: usize) -> usize {
    if capacity < MOVED_PART_BYTES { capacity - len } else { size_class(capacity) - len }
}

/// Makes the C library return large blocks to the OS when they are freed. By default, glibc keeps megabytes
/// for each thread that has used such blocks.
pub fn release_large_libc_blocks() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointers. Setting the threshold, even to its default, stops its growth.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
}

/// Returns the `mem_allocator` field of INFO, such as `jemalloc-5.3.1`.
pub fn name() -> String {
    let Some(version) = read_ctl::<*const std::ffi::c_char>(c"version") else {
        return "libc".to_owned();
    };
    // SAFETY: jemalloc returns a static, NUL-terminated string.
    let version = unsafe { std::ffi::CStr::from_ptr(version) }.to_string_lossy();
    format!("jemalloc-{}", version.split('-').next().unwrap_or_default())
}

/// Reads an integer `mallctl` value of 64, 32 or 8 bits (`DEBUG MALLCTL`).
pub fn control_value(name: &std::ffi::CStr) -> Option<i64> {
    let wide = read_ctl::<u64>(name).map(|value| value as i64);
    let narrow = || read_ctl::<u32>(name).map(i64::from);
    wide.or_else(narrow).or_else(|| read_ctl::<u8>(name).map(i64::from))
}

/// Triggers a `mallctl` action (`DEBUG MALLCTL-STR name VOID`). Returns false if it is unknown or fails.
pub fn control_action(name: &std::ffi::CStr) -> bool {
    trigger_ctl(name)
}

/// Reads a `mallctl` value. `T` must be the type that jemalloc documents for the name.
fn read_ctl<T: Copy>(name: &std::ffi::CStr) -> Option<T> {
    if IS_INSTRUMENTED {
        return None;
    }
    let mut value = std::mem::MaybeUninit::<T>::uninit();
    let mut size = size_of::<T>();
    // SAFETY: the output pointer and size describe one `T`. jemalloc rejects a size that does not match the
    // value.
    let code = unsafe {
        let out = value.as_mut_ptr().cast();
        tikv_jemalloc_sys::mallctl(name.as_ptr(), out, &mut size, std::ptr::null_mut(), 0)
    };
    // SAFETY: on success with a matching size, jemalloc has initialized the entire value.
    (code == 0 && size == size_of::<T>()).then(|| unsafe { value.assume_init() })
}

/// Writes a `mallctl` value and returns true on success. `T` must be the type that jemalloc documents for the
/// name.
fn write_ctl<T: Copy>(name: &std::ffi::CStr, mut value: T) -> bool {
    if IS_INSTRUMENTED {
        return false;
    }
    let none = std::ptr::null_mut();
    let new = (&raw mut value).cast();
    // SAFETY: the input pointer and size describe one `T`. jemalloc rejects a size that does not match the
    // value.
    unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), none, none.cast(), new, size_of::<T>()) == 0 }
}

/// Triggers a `mallctl` action that has no input or output. Returns true on success.
fn trigger_ctl(name: &std::ffi::CStr) -> bool {
    let none = std::ptr::null_mut();
    // SAFETY: `name` is NUL-terminated, and with null pointers jemalloc reads and writes no value.
    !IS_INSTRUMENTED && unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), none, none.cast(), none, 0) == 0 }
}

/// Returns the bytes that the calling thread has ever allocated.
fn thread_total_allocated() -> u64 {
    // SAFETY: as in `Counters::net_allocated`.
    unsafe { *counters().allocated }
}

/// Returns the calling thread's net allocated bytes, which other threads do not affect.
#[inline]
pub fn thread_net_allocated() -> i64 {
    counters().net_allocated()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_block_keeps_its_contents_while_it_grows() {
        let pattern = Vec::from_iter((0..100_003).map(|n| n as u8));
        // Two buffers keep each other from growing in place.
        let mut buffers = [Vec::new(), Vec::new()];
        for turn in 0..600 {
            buffers[turn % 2].extend_from_slice(&pattern);
        }
        assert!(buffers.iter().all(|buffer| buffer.chunks(pattern.len()).all(|part| part == pattern)));
    }
    use crate::util::rng::Rng;

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn small_block_moves_exactly_when_its_class_changes() {
        for old in 1..=MAX_CACHED_BYTES + 1 {
            for new in [1, old / 2 + 1, old - old / 9, old + 1, old + 7, 2 * old] {
                let mut bytes = Vec::from_iter((0..old).map(|n| n as u8));
                let address = bytes.as_ptr();
                bytes.truncate(new);
                bytes.reserve_exact(new - bytes.len());
                bytes.shrink_to(new);
                assert_eq!(bytes.as_ptr() == address, size_class(old) == size_class(new), "{old} to {new}");
                assert!(bytes.iter().enumerate().all(|(n, byte)| *byte == n as u8));
            }
        }
    }

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn malloc_conf_is_applied() {
        assert_eq!(read_ctl::<u32>(c"opt.narenas"), Some(1));
        assert_eq!(read_ctl::<isize>(c"opt.dirty_decay_ms"), Some(500));
        assert_eq!(read_ctl::<usize>(c"arenas.quantum"), Some(8));
        let page_bin = (0..64).find(|index| bin_property::<usize>(*index, "size") == Some(4096)).unwrap();
        assert!(bin_property::<u32>(page_bin, "nregs") > Some(1));
        assert!(name().starts_with("jemalloc-5."), "{}", name());
    }

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn blocks_are_aligned_zeroed_and_preserved_by_realloc() {
        let mut rng = Rng::from_seed(17);
        let mut live: Vec<(*mut u8, Layout)> = Vec::new();
        for _ in 0..5_000 {
            let layout = Layout::from_size_align(1 + rng.below(600) as usize, 1 << rng.below(9)).unwrap();
            // SAFETY: the size is not 0; every block is freed once, with its layout.
            unsafe {
                let block = match rng.below(2) {
                    0 => Jemalloc.alloc(layout),
                    _ => Jemalloc.alloc_zeroed(layout),
                };
                assert!(!block.is_null() && block.addr().is_multiple_of(layout.align()), "{layout:?}");
                block.write_bytes(0xaa, layout.size());
                live.push((block, layout));
                if live.len() > 100 {
                    let (block, layout) = live.swap_remove(rng.below(100) as usize);
                    let grown = Layout::from_size_align(layout.size() * 2, layout.align()).unwrap();
                    let moved = Jemalloc.realloc(block, layout, grown.size());
                    assert!(
                        moved.addr().is_multiple_of(layout.align()) && *moved.add(layout.size() - 1) == 0xaa
                    );
                    assert!(usable_size(moved) >= grown.size());
                    Jemalloc.dealloc(moved, grown);
                    let zeroed = Jemalloc.alloc_zeroed(layout);
                    assert!((0..layout.size()).all(|i| *zeroed.add(i) == 0), "{layout:?}");
                    Jemalloc.dealloc(zeroed, layout);
                }
            }
        }
        for (block, layout) in live {
            // SAFETY: each remaining block is live and is freed once, with its layout.
            unsafe { Jemalloc.dealloc(block, layout) }
        }
    }

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn size_classes_use_8_byte_quantum() {
        assert_eq!([1, 8, 9, 17, 24, 33, 49].map(size_class), [8, 8, 16, 24, 24, 40, 56]);
        let text = vec![0u8; 33].into_boxed_slice();
        // SAFETY: `text` is a live allocation.
        assert_eq!(unsafe { usable_size(text.as_ptr()) }, 40);
    }

    #[test]
    fn used_memory_is_exact_and_includes_other_threads() {
        // Other tests may publish concurrently, so check this thread's counters and not the total.
        let before = counters().net_allocated();
        let block = std::hint::black_box(vec![1u8; 1000]);
        assert_eq!(counters().net_allocated() - before, size_class(1000) as i64);
        drop(block);
        assert_eq!(counters().net_allocated(), before);
        let thread = std::thread::spawn(|| {
            let kept = std::hint::black_box(vec![1u8; 64 << 20]);
            publish();
            kept
        });
        let kept = thread.join().expect("the thread does not panic");
        // Expect only half of the 64 MiB. Other tests pass memory between threads, and a free that is
        // published before its allocation lowers the total.
        assert!(Ledger::current().published.load(Ordering::Relaxed) > 32 << 20);
        assert!(used_memory() > 32 << 20);
        drop(kept);
    }

    #[test]
    #[cfg_attr(feature = "sanitizer", ignore = "needs jemalloc")]
    fn stats_are_consistent() {
        let block = std::hint::black_box(vec![1u8; 8 << 20]);
        let stats = stats();
        assert!(stats.allocated >= block.len() && stats.active >= stats.allocated, "{stats:?}");
        assert!(stats.resident >= stats.active);
        assert!(purge());
    }
}
