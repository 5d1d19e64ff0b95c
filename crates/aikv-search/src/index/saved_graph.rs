//! Saves and loads the graph of a vector field.
//!
//! The encoding is the fingerprint seed, the number of nodes, the fingerprint of each node's vector, the
//! links and a checksum. The numbers are little-endian and have 64 bits. Links depend only on the vectors, so
//! a saved node does not record the key of its document. After loading, any vector with the same fingerprint
//! (a hash of the vector's bytes) can take the node's place.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use aikv_sys::budget::Budget;
use aikv_vector::{GraphImport, GraphSnapshot, ImportStep, NodeId, Rows, VectorIndex};
use hashbrown::HashMap;
use xxhash_rust::xxh3::xxh3_64;

use crate::work::Progress;

/// The work of copying the links of one node.
const COPY_WORK: usize = 100;

/// The bytes of a saved graph are invalid, so its links must be computed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the saved vector graph is corrupt")]
pub struct CorruptGraph;

/// The graph of a field on its way to or from a file. Encoding is deferred until the file is written. In a
/// background save, encoding therefore runs on the snapshot thread or in the child process.
#[derive(Clone)]
pub struct SavedGraph(Form);

/// A graph as bytes from a file, or as a copy-on-write view that has yet to be encoded.
#[derive(Clone)]
enum Form {
    Encoded(Arc<Vec<u8>>),
    Snapshot { seed: u64, fingerprints: Arc<Rows<u64>>, links: Arc<GraphSnapshot> },
}

impl SavedGraph {
    pub(super) fn new(seed: u64, fingerprints: Rows<u64>, links: GraphSnapshot) -> SavedGraph {
        SavedGraph(Form::Snapshot { seed, fingerprints: Arc::new(fingerprints), links: Arc::new(links) })
    }

    /// Appends a piece that was read from a file.
    pub fn append(&mut self, piece: &[u8]) {
        let mut data = std::mem::take(self).into_encoded();
        Arc::make_mut(&mut data).extend_from_slice(piece);
        self.0 = Form::Encoded(data);
    }

    /// Returns the bytes for a file: the hash seed, a fingerprint of each vector, and the links.
    pub fn encode(&self) -> Cow<'_, [u8]> {
        let (seed, fingerprints, links) = match &self.0 {
            Form::Encoded(data) => return Cow::Borrowed(data),
            Form::Snapshot { seed, fingerprints, links } => (*seed, fingerprints, links),
        };
        let fingerprints = links.ids().map(|node| fingerprints.row(node)[0]);
        let numbers = [seed, links.ids().count() as u64].into_iter().chain(fingerprints);
        let mut data: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        links.encode(&mut data);
        data.extend(xxh3_64(&data).to_le_bytes());
        Cow::Owned(data)
    }

    fn into_encoded(self) -> Arc<Vec<u8>> {
        match self.0 {
            Form::Encoded(data) => data,
            Form::Snapshot { .. } => Arc::new(self.encode().into_owned()),
        }
    }
}

impl Default for SavedGraph {
    fn default() -> SavedGraph {
        SavedGraph(Form::Encoded(Arc::default()))
    }
}

impl PartialEq for SavedGraph {
    fn eq(&self, other: &SavedGraph) -> bool {
        self.encode() == other.encode()
    }
}

impl fmt::Debug for SavedGraph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedGraph").finish_non_exhaustive()
    }
}

/// The parts of an encoded graph.
struct Layout<'a> {
    seed: u64,
    fingerprints: &'a [[u8; 8]],
    /// The links and the checksum.
    rest: &'a [u8],
}

impl Layout<'_> {
    fn parse(data: &[u8]) -> Option<Layout<'_>> {
        let (seed, rest) = data.split_first_chunk::<8>()?;
        let (count, rest) = rest.split_first_chunk::<8>()?;
        let count = u32::try_from(u64::from_le_bytes(*count)).ok()?;
        let (fingerprints, rest) = rest.split_at_checked((count as usize).checked_mul(8)?)?;
        Some(Layout { seed: u64::from_le_bytes(*seed), fingerprints: fingerprints.as_chunks().0, rest })
    }
}

/// A graph that was loaded from a file. While the keys are indexed, each vector claims a saved node with the
/// same fingerprint. The links are then copied into the index in steps. A position is the index of a node in
/// the saved graph.
pub(super) struct PendingGraph {
    data: Arc<Vec<u8>>,
    seed: u64,
    /// For each fingerprint, the position of a saved node that no vector has claimed yet.
    unclaimed: HashMap<u64, u32>,
    /// For each position, another position with the same fingerprint, if there is one.
    duplicates: Vec<Option<u32>>,
    /// For each position, the node ID of the vector that has claimed the position.
    nodes: Vec<Option<NodeId>>,
    /// The inverse of `nodes`, indexed by node ID.
    positions: Vec<Option<u32>>,
    import: GraphImport,
}

impl PendingGraph {
    pub(super) fn new(saved: &SavedGraph) -> Result<PendingGraph, CorruptGraph> {
        let data = saved.clone().into_encoded();
        let (body, checksum) = data.split_last_chunk::<8>().ok_or(CorruptGraph)?;
        let layout = Layout::parse(body).filter(|_| xxh3_64(body) == u64::from_le_bytes(*checksum));
        let Layout { seed, fingerprints, .. } = layout.ok_or(CorruptGraph)?;
        let mut unclaimed = HashMap::with_capacity(fingerprints.len());
        let numbered = fingerprints.iter().zip(0..);
        let duplicates =
            numbered.map(|(bytes, at)| unclaimed.insert(u64::from_le_bytes(*bytes), at)).collect();
        let (nodes, positions) = (vec![None; fingerprints.len()], Vec::with_capacity(fingerprints.len()));
        Ok(PendingGraph {
            data,
            seed,
            unclaimed,
            duplicates,
            nodes,
            positions,
            import: GraphImport::default(),
        })
    }

    pub(super) fn seed(&self) -> u64 {
        self.seed
    }

    pub(super) fn to_saved(&self) -> SavedGraph {
        SavedGraph(Form::Encoded(Arc::clone(&self.data)))
    }

    /// Assigns a new vector to a saved node with the same fingerprint, if one is left.
    pub(super) fn claim(&mut self, node: NodeId, fingerprint: u64) {
        let Some(position) = self.unclaimed.remove(&fingerprint) else { return };
        self.unclaimed.extend(self.duplicates[position as usize].map(|other| (fingerprint, other)));
        self.nodes[position as usize] = Some(node);
        self.positions.resize(self.positions.len().max(node.index() + 1), None);
        self.positions[node.index()] = Some(position);
    }

    /// Drops the claim of a removed vector. The claim must not remain, because the vector's node ID will be
    /// reused.
    pub(super) fn release(&mut self, node: NodeId) {
        if let Some(position) = self.positions.get_mut(node.index()).and_then(Option::take) {
            self.nodes[position as usize] = None;
        }
    }

    /// Continues to link the vectors that have claimed a saved node.
    pub(super) fn apply(&mut self, index: &mut VectorIndex, work: &Budget) -> Progress {
        let links = Layout::parse(&self.data).map_or(&[][..], |layout| layout.rest);
        while !work.is_exhausted() {
            work.spend(match self.import.step(index, links, &self.nodes) {
                ImportStep::Copied => COPY_WORK,
                ImportStep::Repaired => index.link_steps() / 8,
                ImportStep::Finished => return Progress::Done,
            });
        }
        Progress::Pending
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.data.len() + self.unclaimed.allocation_size() + 3 * size_of_val(&self.nodes[..])
    }
}
