//! VECTOR fields: the mapping between documents and the nodes of a vector index, and saved graphs.
//!
//! A saved graph is the fingerprint seed, the number of nodes, the fingerprint of each node's vector, the
//! links and a checksum. The numbers are little-endian and have 64 bits. Links depend only on the vectors, so
//! a node needs no key: any vector with the same fingerprint can take its place.

use aikv_vector::{GraphOptions, IndexOptions, Metric, NodeId, Quantization, VectorIndex};
use half::{bf16, f16};
use hashbrown::HashMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::DocId;
use super::column::{Column, Values};
use crate::schema::{DistanceMetric, VectorAlgorithm, VectorOptions, VectorType};

/// With more unlinked vectors than this, each write links one, so that queries scan only a short list.
const MAX_UNLINKED: usize = 1_024;
const SAVED_CHUNK_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the saved vector graph is corrupt")]
pub struct CorruptGraph;

/// Converts a blob to the `f32` components that all distances are computed with.
pub(crate) fn decode_blob(blob: &[u8], element_type: VectorType) -> Vec<f32> {
    fn convert<const N: usize>(blob: &[u8], component: impl Fn([u8; N]) -> f32) -> Vec<f32> {
        blob.as_chunks::<N>().0.iter().map(|bytes| component(*bytes)).collect()
    }
    match element_type {
        VectorType::Float32 => convert(blob, f32::from_le_bytes),
        VectorType::Float64 => convert(blob, |bytes| f64::from_le_bytes(bytes) as f32),
        VectorType::Float16 => convert(blob, |bytes| f16::from_le_bytes(bytes).to_f32()),
        VectorType::BFloat16 => convert(blob, |bytes| bf16::from_le_bytes(bytes).to_f32()),
        VectorType::Int8 => convert(blob, |bytes| f32::from(i8::from_le_bytes(bytes))),
        VectorType::Uint8 => convert(blob, |[byte]| f32::from(byte)),
    }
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

/// A vector that was read from a document.
pub(super) struct Vector {
    pub(super) components: Vec<f32>,
    pub(super) fingerprint: u64,
}

#[derive(Clone, Copy)]
struct Label {
    document: DocId,
    fingerprint: u64,
}

struct SavedGraph<'a> {
    seed: u64,
    fingerprints: &'a [[u8; 8]],
    links: &'a [u8],
}

impl SavedGraph<'_> {
    fn parse(data: &[u8]) -> Option<SavedGraph<'_>> {
        let (body, checksum) = data.split_last_chunk::<8>()?;
        let (seed, rest) = body.split_first_chunk::<8>()?;
        let (count, rest) = rest.split_first_chunk::<8>()?;
        let len = usize::try_from(u64::from_le_bytes(*count)).ok()?.checked_mul(8)?;
        let (fingerprints, links) = rest.split_at_checked(len)?;
        let graph =
            SavedGraph { seed: u64::from_le_bytes(*seed), fingerprints: fingerprints.as_chunks().0, links };
        (xxh3_64(body) == u64::from_le_bytes(*checksum)).then_some(graph)
    }
}

pub(crate) struct VectorField {
    index: VectorIndex,
    seed: u64,
    nodes: Column<Values<NodeId>>,
    /// Indexed by node ID. The label of a removed node is stale.
    labels: Vec<Label>,
    /// A loaded graph that waits for its vectors. Nothing is linked in the meantime.
    saved_graph: Option<Vec<u8>>,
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
        VectorField { index, seed, nodes: Column::default(), labels: Vec::new(), saved_graph: None }
    }

    pub(crate) fn index(&self) -> &VectorIndex {
        &self.index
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
        self.labels.get(node.index()).map(|label| label.document)
    }

    pub(super) fn has_vectors(&self, id: DocId, vectors: &[Vector]) -> bool {
        let stored = self.nodes(id).iter().map(|node| self.labels[node.index()].fingerprint);
        stored.eq(vectors.iter().map(|vector| vector.fingerprint))
    }

    /// Replaces the vectors of a document. A vector that stays at its position keeps its node.
    pub(super) fn set(&mut self, id: DocId, vectors: &[Vector]) {
        let previous = self.nodes.take(id);
        let mut previous = previous.as_slice().iter().copied();
        let mut nodes = Vec::with_capacity(vectors.len());
        for vector in vectors {
            match previous.next() {
                Some(node) if self.labels[node.index()].fingerprint == vector.fingerprint => nodes.push(node),
                replaced => {
                    replaced.into_iter().for_each(|node| self.index.remove(node));
                    nodes.push(self.insert(id, vector));
                }
            }
        }
        previous.for_each(|node| self.index.remove(node));
        self.nodes.set(id, Values::new(nodes));
    }

    fn insert(&mut self, document: DocId, vector: &Vector) -> NodeId {
        let node = self.index.insert(&vector.components);
        let label = Label { document, fingerprint: vector.fingerprint };
        if self.labels.len() <= node.index() {
            self.labels.resize(node.index() + 1, label);
        }
        self.labels[node.index()] = label;
        if self.index.unlinked_len() > MAX_UNLINKED {
            self.link_next();
        }
        node
    }

    /// Moves the nodes of a document to its new ID.
    pub(super) fn transfer(&mut self, from: DocId, to: DocId) {
        let nodes = self.nodes.take(from);
        for node in nodes.as_slice() {
            self.labels[node.index()].document = to;
        }
        self.nodes.set(to, nodes);
    }

    pub(super) fn can_link(&self) -> bool {
        self.saved_graph.is_none() && self.index.unlinked_len() > 0
    }

    pub(super) fn link_next(&mut self) {
        if self.can_link() {
            self.index.link_next();
        }
    }

    pub(super) fn save_graph(&self, out: &mut dyn FnMut(&[u8])) {
        if let Some(data) = &self.saved_graph {
            return data.chunks(SAVED_CHUNK_BYTES).for_each(out);
        }
        let fingerprints = self.index.ids().map(|node| self.labels[node.index()].fingerprint);
        let numbers = [self.seed, self.index.len() as u64].into_iter().chain(fingerprints);
        let mut data: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        data.append(&mut self.index.export_graph());
        data.extend(xxh3_64(&data).to_le_bytes());
        data.chunks(SAVED_CHUNK_BYTES).for_each(out);
    }

    pub(super) fn load_graph(&mut self, data: &[u8]) -> Result<(), CorruptGraph> {
        let graph = SavedGraph::parse(data).filter(|_| self.has_graph() && self.index.is_empty());
        self.seed = graph.ok_or(CorruptGraph)?.seed;
        self.saved_graph = Some(data.to_vec());
        Ok(())
    }

    /// Applies the loaded graph to the vectors that it knows. All other vectors are linked as usual.
    pub(super) fn finish_loading(&mut self) {
        let data = self.saved_graph.take();
        let Some(graph) = data.as_deref().and_then(SavedGraph::parse) else { return };
        let mut unclaimed: HashMap<u64, Vec<NodeId>> = HashMap::with_capacity(self.index.len());
        for node in self.index.ids() {
            unclaimed.entry(self.labels[node.index()].fingerprint).or_default().push(node);
        }
        let claim = |fingerprint: &[u8; 8]| unclaimed.get_mut(&u64::from_le_bytes(*fingerprint))?.pop();
        let nodes: Vec<Option<NodeId>> = graph.fingerprints.iter().map(claim).collect();
        // The graph is only a cache. If its links are invalid, the vectors are linked again.
        let _ = self.index.import_graph(graph.links, &nodes);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.index.memory_bytes()
            + self.nodes.memory_bytes()
            + self.labels.capacity() * size_of::<Label>()
            + self.saved_graph.as_ref().map_or(0, Vec::len)
    }
}
