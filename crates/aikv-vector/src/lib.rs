//! Quantized vectors and the HNSW graph of AiKv. Vector sets and the vector fields of search indexes are both
//! built on [`VectorIndex`], and queried with [`Search`].
//!
//! An index stores each vector as a [`Code`] under a [`NodeId`], and knows no keys or documents. The caller
//! maps IDs to its own names, and gives a search its filter and the exact distances through a [`Source`].
//! [`GraphSnapshot`] and [`GraphImport`] save and restore the links.
//!
//! The crate has no I/O, clock or randomness: the same operations always produce the same graph.
#![forbid(unsafe_code)]

mod axis;
mod code;
mod graph;
mod index;
mod kernels;
mod rows;
mod saved;
mod search;
#[cfg(test)]
mod tests;
mod traversal;

pub use code::{Code, Metric, Quantization};
pub use graph::GraphOptions;
pub use index::{IndexOptions, MovedRow, VectorIndex};
pub use kernels::Component;
pub use rows::Rows;
pub use saved::{GraphImport, GraphSnapshot, ImportStep, InvalidGraph, SavedNode};
pub use search::{SCAN_LIMIT, Search, SearchOptions, Source, Strategy};

use std::cmp::Ordering;

/// The largest dimension for which the dot product of two codes cannot overflow.
pub const MAX_DIMENSIONS: usize = 65_536;

/// Identifies a vector in a [`VectorIndex`]. IDs are dense, and are reused after a removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u32);

impl aikv_collections::shared::Share for NodeId {}

impl NodeId {
    /// Wraps a number without checking that the node exists.
    pub const fn new(id: u32) -> NodeId {
        NodeId(id)
    }

    /// Returns the number, for compact storage.
    pub const fn get(self) -> u32 {
        self.0
    }

    /// Returns the number as a position in an array.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// A node and its distance from a query. Neighbors are ordered by distance, and then by ID.
#[derive(Clone, Copy, Debug)]
pub struct Neighbor {
    /// The node that was found.
    pub id: NodeId,
    /// The distance in the index's [`Metric`]. Smaller is nearer.
    pub distance: f32,
}

impl Ord for Neighbor {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.distance.total_cmp(&other.distance).then(self.id.cmp(&other.id))
    }
}

impl PartialOrd for Neighbor {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Neighbor {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Neighbor {}

/// Returns the positions of the bits that are set, with a known length, which makes `extend` a plain loop.
#[inline(always)]
fn set_bits(mut bits: u64) -> impl Iterator<Item = usize> {
    (0..bits.count_ones()).map(move |_| {
        let position = bits.trailing_zeros();
        bits &= bits - 1;
        position as usize
    })
}

/// Scrambles a number with the finalizer of SplitMix64.
fn mix(seed: u64) -> u64 {
    let x = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
