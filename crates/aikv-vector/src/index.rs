//! [`VectorIndex`], which owns the codes, the graph and the node IDs.

use crate::axis::Placement;
use crate::code::{Code, Codes, Metric, Quantization};
use crate::graph::{Graph, GraphOptions};
use crate::saved::{self, GraphSnapshot, InvalidGraph, SavedNode};
use crate::{MAX_DIMENSIONS, NodeId, mix};
use aikv_collections::shared::Share;
use std::collections::BTreeSet;

/// The unused rows are worth freeing if they are this fraction of all rows and have `MIN_UNUSED_BYTES`.
const ROWS_PER_UNUSED_ROW: usize = 8;
const MIN_UNUSED_BYTES: usize = 64 << 10;
/// An axis is chosen from a sample with about this many components, which takes about a millisecond.
const SAMPLE_COMPONENTS: usize = 100_000;
const MIN_SAMPLE_LEN: usize = 16;
const MAX_SAMPLE_LEN: usize = 128;

/// The last row was dropped, after its contents were copied to another row.
#[derive(Clone, Copy, Debug)]
pub struct MovedRow {
    /// The ID of the dropped row.
    pub from: NodeId,
    /// The new ID of its vector. Equals `from` if the row was unused.
    pub to: NodeId,
}

/// The settings with which a [`VectorIndex`] is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexOptions {
    /// The number of components, from 1 to [`MAX_DIMENSIONS`].
    pub dim: usize,
    /// The distance by which neighbors are ranked.
    pub metric: Metric,
    /// The precision with which vectors are stored.
    pub quantization: Quantization,
    /// With `None`, the index is flat, and every search is a scan.
    pub graph: Option<GraphOptions>,
}

/// A collection of vectors that can be searched by distance.
///
/// A new vector is *unlinked*: it is not part of the graph yet, so every search must compare it with the
/// query directly. Linking costs about as much as a thorough search, so the owner of the index decides when
/// to link the vector.
#[derive(Clone)]
pub struct VectorIndex {
    options: IndexOptions,
    codes: Codes,
    graph: Option<Graph>,
    /// A bitmap of the rows that hold a vector.
    live: Vec<u64>,
    free: BTreeSet<NodeId>,
    unlinked: BTreeSet<NodeId>,
    /// The number of vectors that were linked or imported. `link_next` uses this counter as the seed that
    /// determines the level of a node.
    link_count: u64,
}

/// Copies one bit per vector, and the free and unlinked IDs, of which a vector set has none.
impl Share for VectorIndex {
    fn share(&self) -> VectorIndex {
        VectorIndex {
            codes: self.codes.share(),
            graph: self.graph.share(),
            live: self.live.share(),
            free: self.free.clone(),
            unlinked: self.unlinked.clone(),
            ..*self
        }
    }
}

impl VectorIndex {
    /// # Panics
    /// Panics if the dimension is out of range.
    pub fn new(options: IndexOptions) -> Self {
        assert!((1..=MAX_DIMENSIONS).contains(&options.dim), "invalid dimension");
        VectorIndex {
            options,
            codes: Codes::new(options.dim, options.metric, options.quantization),
            graph: options.graph.map(|graph| Graph::new(graph.m)),
            live: Vec::new(),
            free: BTreeSet::new(),
            unlinked: BTreeSet::new(),
            link_count: 0,
        }
    }

    /// Returns the settings of the index.
    pub fn options(&self) -> IndexOptions {
        self.options
    }

    pub(crate) fn len(&self) -> usize {
        self.codes.rows() - self.free.len()
    }

    /// Returns true if the index holds no vector.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.live.get(id.index() / 64).is_some_and(|word| (word >> (id.index() % 64)) & 1 == 1)
    }

    /// Returns the IDs of all vectors in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        (0..self.codes.rows() as u32).map(NodeId).filter(|id| self.contains(*id))
    }

    fn toggle_live(&mut self, id: NodeId) {
        if id.index() / 64 == self.live.len() {
            self.live.push(0);
        }
        self.live[id.index() / 64] ^= 1 << (id.index() % 64);
    }

    /// Adds an unlinked vector.
    pub fn insert(&mut self, vector: &[f32]) -> NodeId {
        let code = self.codes.encode(vector);
        self.insert_code(code.as_code())
    }

    /// Adds an unlinked vector that is already encoded.
    ///
    /// # Panics
    /// Panics if the length of the code is not [`Quantization::code_bytes`].
    pub fn insert_code(&mut self, code: Code<'_>) -> NodeId {
        let next = NodeId(u32::try_from(self.codes.rows()).expect("an index has fewer than 2^32 vectors"));
        let id = self.free.pop_first().unwrap_or(next);
        self.codes.set(id, code);
        self.toggle_live(id);
        if let Some(graph) = &mut self.graph {
            if id == next {
                graph.push();
            }
            self.unlinked.insert(id);
        }
        id
    }

    /// Replaces the vector of an existing node, which becomes unlinked.
    pub fn replace(&mut self, id: NodeId, vector: &[f32]) {
        if let Some(graph) = &mut self.graph {
            graph.remove(&self.codes, id);
            self.unlinked.insert(id);
        }
        let code = self.codes.encode(vector);
        self.codes.set(id, code.as_code());
    }

    /// Looks at a sample for a direction that many vectors share, such as a large component or a mean.
    /// If such an axis makes the codes much more precise, all codes become *outdated*. Searches stay exact,
    /// but are slower until the owner has passed each outdated vector to [`VectorIndex::encode_again`].
    /// Does nothing while a code is outdated. Returns the work, in steps of about 10 ns.
    pub fn review_axis(&mut self) -> usize {
        if self.options.quantization != Quantization::Int8 || self.next_outdated().is_some() {
            return 0;
        }
        let rows = self.codes.rows() as u64;
        let count =
            rows.min((SAMPLE_COMPONENTS / self.options.dim).clamp(MIN_SAMPLE_LEN, MAX_SAMPLE_LEN) as u64);
        // Take one row from each of `count` equal ranges.
        let ids = (0..count).map(|range| NodeId(((range * rows + mix(range) % rows) / count) as u32));
        if let Some(axis) = self.codes.find_better_axis(ids.filter(|id| self.contains(*id))) {
            self.codes.axes_mut().change(axis, &self.live, rows as usize);
        }
        count as usize * self.options.dim
    }

    /// Returns a vector whose code is outdated.
    pub fn next_outdated(&self) -> Option<NodeId> {
        self.codes.axes().last_outdated()
    }

    /// Replaces the code of an existing vector if that code is outdated. The links stay. `vector` must be the
    /// one that was inserted. With `None`, every later scan needs the exact distance of the vector.
    pub fn encode_again(&mut self, id: NodeId, vector: Option<&[f32]>) {
        if self.codes.axes().placement(id).is_outdated {
            let code = match vector {
                Some(vector) => self.codes.encode(vector),
                None => self.codes.encode_unbounded(self.code(id)),
            };
            self.codes.set(id, code.as_code());
        }
    }

    /// Returns the number of vectors that are waiting to be linked into the graph.
    pub fn unlinked_len(&self) -> usize {
        self.unlinked.len()
    }

    /// Links one vector into the graph. Returns false if all vectors were linked already.
    pub fn link_next(&mut self) -> bool {
        let (Some(&id), Some(graph)) = (self.unlinked.first(), self.options.graph) else { return false };
        self.link_count += 1;
        self.link(id, self.link_count, graph.ef_construction);
        true
    }

    /// Links a vector if it is unlinked. `seed` determines its level, and `ef` is the number of candidates.
    pub fn link(&mut self, id: NodeId, seed: u64, ef: usize) {
        if let Some(graph) = &mut self.graph
            && self.unlinked.remove(&id)
        {
            graph.insert(&self.codes, id, seed, ef);
        }
    }

    /// Removes a vector if it exists. Its row stays until an insertion reuses the ID, or until
    /// [`VectorIndex::compact_one`] frees the row.
    pub fn remove(&mut self, id: NodeId) {
        if !self.contains(id) {
            return;
        }
        if self.len() == 1 {
            *self = VectorIndex::new(self.options);
            return;
        }
        if let Some(graph) = &mut self.graph {
            graph.remove(&self.codes, id);
        }
        self.unlinked.remove(&id);
        self.codes.axes_mut().set(id, Placement::default());
        self.toggle_live(id);
        self.free.insert(id);
    }

    /// Removes the vector `id` and reassigns that ID to the last vector, like [`Vec::swap_remove`]. Unlike
    /// [`VectorIndex::remove`], this releases memory.
    ///
    /// # Panics
    /// Panics if the vector does not exist, another vector is unlinked, or the IDs have gaps.
    pub fn swap_remove(&mut self, id: NodeId) {
        self.unlinked.remove(&id);
        assert!(self.contains(id) && self.free.is_empty() && self.unlinked.is_empty());
        if let Some(graph) = &mut self.graph {
            graph.remove(&self.codes, id);
            graph.swap_remove(id);
        }
        self.codes.swap_remove(id);
        self.toggle_live(NodeId(self.codes.rows() as u32));
    }

    /// Returns true if removals have left so many unused rows that the owner should compact the index.
    pub fn is_sparse(&self) -> bool {
        let (unused, rows) = (self.free.len(), self.codes.rows());
        unused > rows / ROWS_PER_UNUSED_ROW && self.memory_bytes() / rows * unused >= MIN_UNUSED_BYTES
    }

    /// Frees one unused row, or returns `None` if there is none. A running search must start again,
    /// because a vector can get another ID.
    pub fn compact_one(&mut self) -> Option<MovedRow> {
        let from = NodeId(self.codes.rows().checked_sub(1)? as u32);
        let to = self.free.take(&from).or_else(|| self.free.pop_first())?;
        if let Some(graph) = &mut self.graph {
            graph.swap_remove(to);
        }
        self.codes.swap_remove(to);
        self.toggle_live(from);
        self.toggle_live(to);
        if self.unlinked.remove(&from) {
            self.unlinked.insert(to);
        }
        Some(MovedRow { from, to })
    }

    /// Estimates the work of [`VectorIndex::link_next`], in steps of about 10 ns.
    pub fn link_steps(&self) -> usize {
        let ef = self.options.graph.map_or(0, |graph| graph.ef_construction);
        self.steps_for(self.graph.as_ref().map_or(0, |graph| graph.insertion_comparisons(ef)))
    }

    /// Estimates the work of [`VectorIndex::remove`], in steps of about 10 ns.
    pub fn removal_steps(&self, id: NodeId) -> usize {
        self.steps_for(self.graph.as_ref().map_or(0, |graph| graph.removal_comparisons(id)))
    }

    /// Returns the memory that each vector reserves for its links.
    pub fn link_bytes(&self) -> usize {
        self.graph.as_ref().map_or(0, |graph| graph.capacity(0) * size_of::<NodeId>())
    }

    fn steps_for(&self, comparisons: usize) -> usize {
        (comparisons + 4) * (4 + self.options.quantization.code_bytes(self.options.dim) / 192)
    }

    /// Returns the stored form of a vector, which must exist.
    pub fn code(&self, id: NodeId) -> Code<'_> {
        self.codes.get(id)
    }

    /// Returns an approximation of the vector that was inserted. Binary codes decode to 1 and -1.
    pub fn vector(&self, id: NodeId) -> Vec<f32> {
        self.codes.decode(self.code(id))
    }

    /// Returns the distance between the codes of two nodes.
    pub fn distance(&self, a: NodeId, b: NodeId) -> f32 {
        self.codes.neighbor(self.code(a), b).distance
    }

    /// Returns the number of levels that a node is part of, which is 0 if it is unlinked.
    pub fn levels(&self, id: NodeId) -> usize {
        self.graph.as_ref().map_or(0, |graph| graph.levels(id))
    }

    /// Returns the highest level of the graph, or 0 if no node is linked.
    pub fn max_level(&self) -> usize {
        self.graph.as_ref().and_then(Graph::entry).map_or(0, |entry| self.levels(entry) - 1)
    }

    /// Returns the neighbors of a node on one level. A flat index has none.
    pub fn links(&self, id: NodeId, level: usize) -> &[NodeId] {
        self.graph.as_ref().map_or(&[], |graph| graph.links(id, level))
    }

    /// Returns the estimated heap size of the codes, the graph and the ID sets.
    pub fn memory_bytes(&self) -> usize {
        let id_bytes = 2 * (self.free.len() + self.unlinked.len()) * size_of::<NodeId>();
        let graph_bytes = self.graph.as_ref().map_or(0, Graph::memory_bytes);
        self.codes.memory_bytes() + graph_bytes + self.live.capacity() * size_of::<u64>() + id_bytes
    }

    /// Returns `None` for a flat index.
    pub fn graph_snapshot(&self) -> Option<GraphSnapshot> {
        let graph = self.graph.as_ref()?.read_view();
        Some(GraphSnapshot { graph, version: saved::version(self.options.metric) })
    }

    /// Restores the links of all vectors, in the order of their IDs.
    ///
    /// # Errors
    /// Fails if the links are inconsistent, a vector is already linked, or the IDs have gaps. The index is
    /// then unchanged.
    pub fn restore_links(&mut self, saved: &[SavedNode]) -> Result<(), InvalidGraph> {
        let rows = self.codes.rows();
        let is_valid = self.unlinked.len() == rows && saved.len() == rows && saved::is_consistent(saved);
        let graph = self.graph.as_mut().filter(|_| is_valid).ok_or(InvalidGraph)?;
        saved::restore(graph, &self.codes, saved);
        self.unlinked.retain(|id| graph.levels(*id) == 0);
        Ok(())
    }

    /// Removes a vector from the set of unlinked vectors, and returns true if it was in that set. In that
    /// case, the caller must add it to the graph.
    pub(crate) fn take_unlinked(&mut self, id: NodeId) -> bool {
        self.link_count += 1;
        self.unlinked.remove(&id)
    }

    pub(crate) fn graph_mut(&mut self) -> Option<(&mut Graph, &Codes)> {
        Some((self.graph.as_mut()?, &self.codes))
    }

    #[inline]
    pub(crate) fn codes(&self) -> &Codes {
        &self.codes
    }

    pub(crate) fn graph(&self) -> Option<&Graph> {
        self.graph.as_ref()
    }

    pub(crate) fn unlinked(&self) -> &BTreeSet<NodeId> {
        &self.unlinked
    }
}
