//! A quicklist node and the limits on its size. A node holds either a listpack or one large element (a
//! *plain* node), and may be compressed.
//!
//! The allocation of a listpack can have spare space on either side, so that a push or pop at either end
//! moves only a few bytes. When a listpack grows, its allocation is rounded up to the allocator's size class,
//! and no further space is reserved.

use crate::buffer::Buffer;
use crate::listpack::{self, ListpackValue};
use crate::shared::{Share, SharedBytes};
use crate::size_class;
use aikv_sys::defrag::Defragger;
use aikv_sys::util::lzf;

/// Listpack size limits in bytes for `fill` values -1 to -5.
const SIZE_CLASSES: [usize; 5] = [4096, 8192, 16384, 32768, 65536];
/// Listpack size limit in bytes when `fill` limits the element count (`SIZE_SAFETY_LIMIT` in Redis).
const SIZE_SAFETY_LIMIT: usize = 8192;
/// Estimated encoding overhead of an element in bytes, used to check whether it fits.
const ELEMENT_OVERHEAD: usize = 8;
/// Nodes with fewer bytes than this are not compressed. A larger node is compressed only if that saves at
/// least `MIN_COMPRESS_GAIN` bytes.
const MIN_COMPRESS_BYTES: usize = 48;
const MIN_COMPRESS_GAIN: usize = 8;
/// Size of the header in front of compressed data. The header stores the uncompressed length.
const RAW_LEN_BYTES: usize = size_of::<u32>();

/// Settings that control the size and compression of quicklist nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuicklistLimits {
    /// `list-max-listpack-size`. A positive value is the maximum number of elements per node. The values -1
    /// to -5 select a maximum node size of 4, 8, 16, 32 or 64 KiB.
    pub fill: i32,
    /// `list-compress-depth`: the number of nodes at each end of the list that stay uncompressed. 0 disables
    /// compression.
    pub compress_depth: u32,
    /// Elements of at least this length get a plain node. If the threshold is 0, only elements above the node
    /// size limit get a plain node.
    pub plain_threshold: usize,
}

impl Default for QuicklistLimits {
    fn default() -> Self {
        QuicklistLimits { fill: -2, compress_depth: 0, plain_threshold: 0 }
    }
}

impl QuicklistLimits {
    /// Returns the maximum bytes and elements per node. `fill` limits only one of the two, and the other is
    /// `usize::MAX`.
    pub fn sizes(&self) -> (usize, usize) {
        match usize::try_from(self.fill) {
            Ok(count) => (usize::MAX, count.max(1)),
            Err(_) => {
                let class = (self.fill.unsigned_abs() as usize - 1).min(SIZE_CLASSES.len() - 1);
                (SIZE_CLASSES[class], usize::MAX)
            }
        }
    }

    /// Returns true if a listpack with this size and element count is too large for one node.
    pub fn is_exceeded_by(&self, bytes: usize, count: usize) -> bool {
        match self.sizes() {
            (usize::MAX, max) => bytes > SIZE_SAFETY_LIMIT || count > max,
            (max, _) => bytes > max,
        }
    }

    /// Returns true if an element of this length needs a plain node.
    pub(crate) fn is_large(&self, len: usize) -> bool {
        match (self.plain_threshold, self.sizes()) {
            (0, (usize::MAX, _)) => len > SIZE_SAFETY_LIMIT,
            (0, (max, _)) => len > max,
            (threshold, _) => len >= threshold,
        }
    }
}

/// The contents of a node: a listpack or a single element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Container {
    Listpack,
    Plain,
}

/// A quicklist node: a listpack or a single large element, optionally compressed with LZF.
#[derive(Clone, Debug)]
pub struct QuicklistNode {
    /// The plain element, the compressed data, or the allocation that contains the listpack.
    data: SharedBytes,
    pub(super) count: u32,
    /// Offset of the listpack in `data`. The total size in the listpack's header determines where the
    /// listpack ends.
    start: u16,
    container: Container,
    compressed: bool,
}

impl Share for QuicklistNode {
    fn share(&self) -> QuicklistNode {
        QuicklistNode { data: self.data.share(), ..*self }
    }

    fn retire(&self) -> usize {
        self.data.retire()
    }
}

impl QuicklistNode {
    /// Creates a node from a non-empty listpack.
    pub(super) fn from_listpack(listpack: Box<[u8]>) -> QuicklistNode {
        let count = listpack::len(&listpack) as u32;
        QuicklistNode { count, ..QuicklistNode::from_data(listpack, Container::Listpack) }
    }

    fn from_data(data: Box<[u8]>, container: Container) -> QuicklistNode {
        QuicklistNode { data: SharedBytes::new(data), count: 1, start: 0, container, compressed: false }
    }

    /// Creates a listpack or plain node for one element, depending on its size.
    pub(super) fn from_element(element: &[u8], limits: &QuicklistLimits) -> QuicklistNode {
        if limits.is_large(element.len()) {
            QuicklistNode::plain(element)
        } else {
            QuicklistNode::from_listpack(
                listpack::from_values([ListpackValue::new(element)]).into_boxed_slice(),
            )
        }
    }

    /// Creates a plain node.
    pub(super) fn plain(element: &[u8]) -> QuicklistNode {
        QuicklistNode::from_data(element.into(), Container::Plain)
    }

    /// Returns the number of elements, without decompressing the node.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns true if the node has no elements, which never happens within a list.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns true if the node holds a single element instead of a listpack.
    pub fn is_plain(&self) -> bool {
        self.container == Container::Plain
    }

    /// Returns the LZF data and the uncompressed length, or `None` if the node is not compressed.
    pub fn lzf(&self) -> Option<(&[u8], usize)> {
        let (len, data) = self.data.split_first_chunk::<RAW_LEN_BYTES>().filter(|_| self.compressed)?;
        Some((data, u32::from_le_bytes(*len) as usize))
    }

    /// Returns the listpack or plain element, decompressing it into `scratch` if necessary.
    #[inline]
    pub fn contents<'a>(&'a self, scratch: &'a mut Vec<u8>) -> &'a [u8] {
        match self.lzf() {
            None => self.uncompressed(),
            Some((data, len)) => {
                lzf::decompress_into(data, len, scratch).expect("compressed node must hold valid LZF data");
                scratch
            }
        }
    }

    /// Decompresses a listpack node and returns it for modification as a [`Buffer`].
    #[inline]
    pub(super) fn listpack_mut(&mut self) -> &mut QuicklistNode {
        assert!(self.container == Container::Listpack, "node must be a listpack");
        self.decompress();
        self
    }

    /// Returns the listpack or plain element of an uncompressed node.
    #[inline(always)]
    fn uncompressed(&self) -> &[u8] {
        debug_assert!(!self.compressed);
        match self.container {
            Container::Plain => &self.data,
            Container::Listpack => {
                let listpack = &self.data[usize::from(self.start)..];
                &listpack[..listpack::total_bytes(listpack)]
            }
        }
    }

    pub(super) fn decompress(&mut self) {
        if self.compressed {
            let mut raw = Vec::new();
            self.contents(&mut raw);
            self.data = SharedBytes::new(raw.into_boxed_slice());
            self.start = 0;
            self.compressed = false;
        }
    }

    /// Compresses the node if that saves enough space.
    pub(super) fn compress(&mut self) {
        if self.compressed {
            return;
        }
        let raw = self.uncompressed();
        let Some(len) = u32::try_from(raw.len()).ok().filter(|_| raw.len() >= MIN_COMPRESS_BYTES) else {
            return;
        };
        if let Some(small) = lzf::compress(raw, raw.len() - MIN_COMPRESS_GAIN - RAW_LEN_BYTES) {
            self.data = SharedBytes::new([&len.to_le_bytes()[..], &small].concat().into_boxed_slice());
            self.compressed = true;
        }
    }

    /// Returns true if an element of `element` bytes fits in this node's listpack.
    #[inline(always)]
    pub(super) fn can_fit(&self, element: usize, limits: &QuicklistLimits) -> bool {
        self.container == Container::Listpack
            && !limits.is_large(element)
            && !limits.is_exceeded_by(self.raw_len() + element + ELEMENT_OVERHEAD, self.len() + 1)
    }

    /// Returns true if both nodes are listpacks that fit in one node together.
    pub(super) fn can_merge(&self, other: &QuicklistNode, limits: &QuicklistLimits) -> bool {
        self.container == Container::Listpack
            && other.container == Container::Listpack
            && !limits.is_exceeded_by(
                self.raw_len() + other.raw_len() - listpack::EMPTY.len(),
                self.len() + other.len(),
            )
    }

    /// Returns the uncompressed size in bytes.
    pub(super) fn raw_len(&self) -> usize {
        self.lzf().map_or_else(|| self.uncompressed().len(), |(_, len)| len)
    }

    /// Moves the allocation for active defragmentation.
    pub(super) fn defrag(&mut self, defragger: &mut Defragger) {
        self.data.defrag(defragger);
    }

    /// Returns the size of the allocation in bytes.
    pub fn allocated_bytes(&self) -> usize {
        crate::allocation_bytes(self.data.len())
    }
}

const _: () = assert!(size_of::<QuicklistNode>() == 24);

/// Valid only for an uncompressed listpack node.
impl Buffer for QuicklistNode {
    #[inline]
    fn bytes(&self) -> &[u8] {
        self.uncompressed()
    }

    #[inline]
    fn bytes_mut(&mut self) -> &mut [u8] {
        let listpack = &mut self.data.make_mut()[usize::from(self.start)..];
        let len = listpack::total_bytes(listpack);
        &mut listpack[..len]
    }

    #[inline]
    fn splice(&mut self, at: usize, removed: usize, inserted: usize) -> &mut [u8] {
        debug_assert!(self.container == Container::Listpack && !self.compressed);
        let (data, start, tail) = (&mut **self.data.make_mut(), usize::from(self.start), at + removed);
        let old = listpack::total_bytes(&data[start..]);
        let new = old + inserted - removed;
        let too_big = data.len() > MIN_SHRINK_BYTES && new < data.len() / 4 * 3;
        // Move either the bytes before the change or the bytes after it, whichever are fewer.
        let moved = (start + removed).checked_sub(inserted).and_then(|start| u16::try_from(start).ok());
        let offset = match moved.filter(|_| at < old - tail && !too_big) {
            Some(moved) => {
                data.copy_within(start..start + at, usize::from(moved));
                self.start = moved;
                usize::from(moved)
            }
            None if at >= old - tail && start + new <= data.len() && !too_big => {
                data.copy_within(start + tail..start + old, start + at + inserted);
                start
            }
            None => self.reallocate(at, removed, inserted, old),
        };
        &mut self.data.make_mut()[offset..offset + new]
    }
}

/// Allocations up to this many bytes are never shrunk, so that a list that is repeatedly filled and emptied
/// does not call the allocator each time.
const MIN_SHRINK_BYTES: usize = 512;

impl QuicklistNode {
    /// Copies the listpack to a new allocation, and replaces the `removed` bytes at `at` with a gap of
    /// `inserted` bytes. `old` is the size of the listpack before the change, in bytes. Returns the offset of
    /// the listpack in the new allocation. The allocation is rounded up to a size class, and the spare space
    /// is placed before or after the listpack, on the side that is nearer to the change.
    fn reallocate(&mut self, at: usize, removed: usize, inserted: usize, old: usize) -> usize {
        let new = old + inserted - removed;
        let mut block = vec![0; size_class(new)].into_boxed_slice();
        let front = at < old - (at + removed);
        let start = if front { (block.len() - new).min(usize::from(u16::MAX)) } else { 0 };
        let bytes = self.uncompressed();
        block[start..start + at].copy_from_slice(&bytes[..at]);
        block[start + at + inserted..start + new].copy_from_slice(&bytes[at + removed..]);
        self.data.set(block);
        self.start = u16::try_from(start).expect("start was clamped to u16");
        start
    }
}
