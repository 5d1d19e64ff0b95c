//! VECTOR fields: the mapping between documents and the nodes of a vector index.

use aikv_sys::budget::Budget;
use aikv_sys::prefetch::prefetch_bytes;
use aikv_vector::{GraphOptions, IndexOptions, Metric, MovedRow, NodeId, Quantization, Rows, VectorIndex};
use half::slice::HalfFloatSliceExt;
use half::{bf16, f16};
use std::cell::Cell;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::column::{Column, Values};
use super::saved_graph::{CorruptGraph, PendingGraph, SavedGraph};
use super::{DocId, record};
use crate::document::{Attribute, Document};
use crate::schema::{DistanceMetric, FieldId, FieldKind, Schema, VectorAlgorithm, VectorOptions, VectorType};
use crate::work::Progress;

/// A new vector is *unlinked* until it is added to the HNSW graph, and queries must scan the unlinked
/// vectors. To keep that scan short, each insertion links one vector if more than this many are unlinked.
const MAX_UNLINKED: usize = 1_024;
/// Stands in for the document of a node in `VectorField::orphans`.
const NO_DOCUMENT: u32 = u32::MAX;
/// The work of giving a node another ID.
const MOVE_WORK: usize = 300;
/// The axis of the codes is reviewed after this many insertions, and whenever their number has doubled.
const FIRST_REVIEW: u64 = 16;
/// The axis is also reviewed once searches have wasted this many key reads, which cost several reviews.
const MAX_WASTED_READS: usize = 2_048;
/// With precise codes, a search reads at most this many keys, plus two for each result.
const USUAL_READS: usize = 32;

/// Converts a blob to the `f32` components from which its code is made.
pub(crate) fn decode_blob(blob: &[u8], element_type: VectorType) -> Vec<f32> {
    fn convert<const N: usize, T>(blob: &[u8], component: impl Fn([u8; N]) -> T) -> Vec<T> {
        blob.as_chunks::<N>().0.iter().map(|bytes| component(*bytes)).collect()
    }
    match element_type {
        VectorType::Float32 => convert(blob, f32::from_le_bytes),
        VectorType::Float64 => convert(blob, |bytes| f64::from_le_bytes(bytes) as f32),
        VectorType::Float16 => convert(blob, f16::from_le_bytes).to_f32_vec(),
        VectorType::BFloat16 => convert(blob, |bytes| bf16::from_le_bytes(bytes).to_f32()),
        VectorType::Int8 => convert(blob, |bytes| f32::from(i8::from_le_bytes(bytes))),
        VectorType::Uint8 => convert(blob, |[byte]| f32::from(byte)),
    }
}

/// Returns the components of a FLOAT64 blob.
pub(crate) fn decode_doubles(blob: &[u8]) -> Vec<f64> {
    blob.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect()
}

/// Appends a JSON number to a blob.
pub(super) fn push_component(blob: &mut Vec<u8>, number: f64, element_type: VectorType) {
    match element_type {
        VectorType::Float32 => blob.extend((number as f32).to_le_bytes()),
        VectorType::Float64 => blob.extend(number.to_le_bytes()),
        VectorType::Float16 => blob.extend(f16::from_f64(number).to_le_bytes()),
        VectorType::BFloat16 => blob.extend(bf16::from_f64(number).to_le_bytes()),
        VectorType::Int8 => blob.extend((number as i8).to_le_bytes()),
        VectorType::Uint8 => blob.push(number as u8),
    }
}

/// Reads the vectors of a field in their binary form. Returns `None` if a value is invalid.
pub(crate) fn read_blobs<'d>(
    document: &'d dyn Document,
    schema: &Schema,
    id: FieldId,
    work: &Budget,
) -> Option<Vec<record::Text<'d>>> {
    let field = schema.field(id);
    let FieldKind::Vector(options) = &field.kind else { return None };
    let values = document.values(Attribute::Field(id), &field.path, work).ok()?;
    record::blobs(values, options, schema.key_type).ok()
}

/// A vector that was read from a document.
pub(super) struct Vector {
    pub(super) components: Vec<f32>,
    pub(super) fingerprint: u64,
}

/// The vectors of one field, with the mapping between documents and nodes.
pub(crate) struct VectorField {
    index: VectorIndex,
    element_type: VectorType,
    seed: u64,
    nodes: Column<Values<NodeId>>,
    /// `documents` holds the document ID of each node, and `fingerprints` holds a hash of each node's vector.
    /// Both keep a stale row for a removed node.
    documents: Rows<u32>,
    fingerprints: Rows<u64>,
    /// A graph from a file that has not been applied yet. While this is set, new vectors are not linked.
    pending_graph: Option<PendingGraph>,
    /// The nodes that belong to no document and have yet to be removed. A removal repairs the graph, so
    /// removing all vectors of a large document at once would take too long.
    orphans: Vec<NodeId>,
    is_compacting: bool,
    moved_nodes: u64,
    /// The insertions since the field was last empty.
    insertions: u64,
    /// The keys that searches have read because of imprecise codes. `None` if no vector has been added or
    /// removed since the last review of the axis, so that another review would have the same result.
    wasted_reads: Cell<Option<usize>>,
}

impl VectorField {
    pub(super) fn new(options: &VectorOptions, seed: u64) -> VectorField {
        let metric = match options.metric {
            DistanceMetric::L2 => Metric::L2,
            DistanceMetric::InnerProduct => Metric::InnerProduct,
            DistanceMetric::Cosine => Metric::Cosine,
        };
        let graph = GraphOptions { m: options.m, ef_construction: options.ef_construction };
        let index = VectorIndex::new(IndexOptions {
            dim: options.dimensions,
            metric,
            quantization: Quantization::for_dimension(options.dimensions),
            graph: (options.algorithm != VectorAlgorithm::Flat).then_some(graph),
        });
        VectorField {
            index,
            element_type: options.element_type,
            seed,
            nodes: Column::default(),
            documents: Rows::new(1),
            fingerprints: Rows::new(1),
            pending_graph: None,
            orphans: Vec::new(),
            is_compacting: false,
            moved_nodes: 0,
            insertions: 0,
            wasted_reads: Cell::new(None),
        }
    }

    pub(crate) fn index(&self) -> &VectorIndex {
        &self.index
    }

    /// Returns the exact distance between a query and a stored vector.
    pub(crate) fn distance(&self, query: &[f32], blob: &[u8]) -> f32 {
        let metric = self.index.options().metric;
        // The sum would wait for a few cache lines at a time.
        prefetch_bytes(blob);
        match self.element_type {
            VectorType::Float32 => metric.distance(query, blob.as_chunks::<4>().0),
            _ => metric.distance(query, &self.decode(blob)),
        }
    }

    pub(crate) fn decode(&self, blob: &[u8]) -> Vec<f32> {
        decode_blob(blob, self.element_type)
    }

    pub(crate) fn has_graph(&self) -> bool {
        self.index.options().graph.is_some()
    }

    pub(super) fn fingerprint(&self, blob: &[u8]) -> u64 {
        xxh3_64_with_seed(blob, self.seed)
    }

    pub(crate) fn nodes(&self, id: DocId) -> &[NodeId] {
        self.nodes.get(id).map_or(&[], Values::as_slice)
    }

    #[inline]
    pub(crate) fn document(&self, node: NodeId) -> Option<DocId> {
        self.documents
            .contains(node)
            .then(|| DocId(self.documents.row(node)[0]))
            .filter(|id| id.0 != NO_DOCUMENT)
    }

    /// Returns how often a node has received another ID. A search must start again when this number changes.
    pub(crate) fn moved_nodes(&self) -> u64 {
        self.moved_nodes
    }

    pub(super) fn has_vectors(&self, id: DocId, vectors: &[Vector]) -> bool {
        let stored = self.nodes(id).iter().map(|node| self.fingerprints.row(*node)[0]);
        stored.eq(vectors.iter().map(|vector| vector.fingerprint))
    }

    /// Replaces the vectors of a document. If the document already has the same vector at the same position
    /// in its list, the existing node is kept. Graph changes beyond `work` are left to the maintenance.
    pub(super) fn set(&mut self, id: DocId, vectors: &[Vector], work: &Budget) {
        let previous = self.nodes.take(id);
        let mut previous = previous.as_slice().iter().copied();
        let mut nodes = Vec::with_capacity(vectors.len());
        for vector in vectors {
            match previous.next() {
                Some(node) if self.fingerprints.row(node)[0] == vector.fingerprint => nodes.push(node),
                replaced => {
                    if let Some(node) = replaced {
                        self.detach(node, work);
                    }
                    nodes.push(self.insert(id, vector, work));
                }
            }
        }
        for node in previous {
            self.detach(node, work);
        }
        self.nodes.set(id, Values::new(nodes));
    }

    fn insert(&mut self, document: DocId, vector: &Vector, work: &Budget) -> NodeId {
        let node = self.index.insert(&vector.components);
        self.documents.set(node, &[document.0]);
        self.fingerprints.set(node, &[vector.fingerprint]);
        if let Some(graph) = &mut self.pending_graph {
            graph.claim(node, vector.fingerprint);
        }
        self.wasted_reads.get_mut().get_or_insert(0);
        self.insertions += 1;
        if self.insertions >= FIRST_REVIEW && self.insertions.is_power_of_two() {
            self.review_axis(work);
        }
        if self.index.unlinked_len() > MAX_UNLINKED && !work.is_exhausted() {
            self.link_next(work);
        }
        node
    }

    fn detach(&mut self, node: NodeId, work: &Budget) {
        self.documents.set(node, &[NO_DOCUMENT]);
        if work.is_exhausted() { self.orphans.push(node) } else { self.remove(node, work) }
    }

    fn remove(&mut self, node: NodeId, work: &Budget) {
        work.spend(self.index.removal_steps(node));
        self.index.remove(node);
        if let Some(graph) = &mut self.pending_graph {
            graph.release(node);
        }
        self.wasted_reads.get_mut().get_or_insert(0);
        if self.index.is_empty() {
            (self.documents, self.fingerprints, self.insertions) = (Rows::new(1), Rows::new(1), 0);
        }
    }

    /// Records that a search has read `reads` vectors from their keys to find `results` of them.
    pub(crate) fn record_search(&self, reads: usize, results: usize) {
        let wasted = reads.saturating_sub(USUAL_READS + 2 * results);
        self.wasted_reads.set(self.wasted_reads.get().map(|total| total + wasted));
    }

    fn review_axis(&mut self, work: &Budget) {
        if self.index.next_outdated().is_none() {
            self.wasted_reads.set(None);
            work.spend(self.index.review_axis());
        }
    }

    fn is_review_due(&self) -> bool {
        self.wasted_reads.get().is_some_and(|reads| reads >= MAX_WASTED_READS)
    }

    pub(super) fn needs_encoding(&self) -> bool {
        self.index.next_outdated().is_some() || self.is_review_due()
    }

    /// Reviews the axis if that is due, and returns a node whose code refers to an earlier axis.
    pub(super) fn next_outdated(&mut self, work: &Budget) -> Option<NodeId> {
        if self.is_review_due() {
            self.review_axis(work);
        }
        self.index.next_outdated()
    }

    /// Replaces the outdated codes of `node` and of the other nodes of its document. `blobs` are the vectors
    /// that the key has now. They differ from the indexed ones if an update is still to come.
    pub(super) fn encode_again(&mut self, node: NodeId, blobs: &[record::Text<'_>], work: &Budget) {
        let nodes = self.document(node).map_or(vec![node], |id| self.nodes(id).to_vec());
        work.spend(nodes.len() * self.index.options().dim);
        for (position, node) in nodes.into_iter().enumerate() {
            let is_indexed =
                |blob: &&record::Text<'_>| self.fingerprint(blob) == self.fingerprints.row(node)[0];
            let vector = blobs.get(position).filter(is_indexed).map(|blob| self.decode(blob));
            self.index.encode_again(node, vector.as_deref());
        }
    }

    pub(super) fn has_garbage(&self) -> bool {
        !self.orphans.is_empty()
            || (self.pending_graph.is_none() && (self.is_compacting || self.index.is_sparse()))
    }

    /// Removes the orphans, and then frees the unused rows.
    pub(super) fn collect_garbage(&mut self, work: &Budget) {
        while !work.is_exhausted() && self.has_garbage() {
            match self.orphans.pop() {
                Some(node) => self.remove(node, work),
                None => self.compact_one(work),
            }
        }
        if self.orphans.is_empty() {
            self.orphans = Vec::new();
        }
    }

    fn compact_one(&mut self, work: &Budget) {
        let moved = self.index.compact_one();
        self.is_compacting = moved.is_some();
        let Some(MovedRow { from, to }) = moved else { return };
        self.documents.swap_remove(to);
        self.fingerprints.swap_remove(to);
        self.moved_nodes += 1;
        work.spend(MOVE_WORK);
        if let Some(id) = self.document(to) {
            let nodes: Vec<_> =
                self.nodes(id).iter().map(|node| if *node == from { to } else { *node }).collect();
            work.spend(nodes.len() / 16);
            self.nodes.set(id, Values::new(nodes));
        }
    }

    /// Moves the nodes of a document to its new ID.
    pub(super) fn transfer(&mut self, from: DocId, to: DocId) {
        let nodes = self.nodes.take(from);
        for node in nodes.as_slice() {
            self.documents.set(*node, &[to.0]);
        }
        self.nodes.set(to, nodes);
    }

    pub(super) fn can_link(&self) -> bool {
        self.pending_graph.is_none() && self.index.unlinked_len() > 0
    }

    pub(super) fn link_next(&mut self, work: &Budget) {
        if self.can_link() {
            work.spend(self.index.link_steps());
            self.index.link_next();
        }
    }

    pub(super) fn save_graph(&self) -> Option<SavedGraph> {
        match &self.pending_graph {
            Some(graph) => Some(graph.to_saved()),
            None => {
                Some(SavedGraph::new(self.seed, self.fingerprints.read_view(), self.index.graph_snapshot()?))
            }
        }
    }

    pub(super) fn load_graph(&mut self, saved: &SavedGraph) -> Result<(), CorruptGraph> {
        if !self.has_graph() || !self.index.is_empty() {
            return Err(CorruptGraph);
        }
        self.seed = self.pending_graph.insert(PendingGraph::new(saved)?).seed();
        Ok(())
    }

    /// Restores the links of the vectors that are part of the loaded graph. All other vectors are then linked
    /// as usual.
    pub(super) fn finish_loading(&mut self, work: &Budget) -> Progress {
        let Some(graph) = &mut self.pending_graph else { return Progress::Done };
        let progress = graph.apply(&mut self.index, work);
        if progress == Progress::Done {
            self.pending_graph = None;
        }
        progress
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.index.memory_bytes()
            + self.nodes.memory_bytes()
            + self.documents.memory_bytes()
            + self.fingerprints.memory_bytes()
            + self.pending_graph.as_ref().map_or(0, PendingGraph::memory_bytes)
    }
}
