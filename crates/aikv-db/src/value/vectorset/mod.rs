//! The vector set type of Redis 8: named vectors with optional JSON attributes, searchable by cosine
//! similarity. The vectors and their graph are in a [`VectorIndex`].
//!
//! - `attributes`, `filter`: the attributes of an element, and the `FILTER` expressions that select elements
//!   by their attributes.
//! - `projection`: the matrix of `REDUCE`.
//! - `search`: similarity searches in time slices.
//! - `module_type`: RDB encoding, memory usage, copying and defragmentation.

mod attributes;
pub mod filter;
mod module_type;
pub mod projection;
pub mod search;

pub(crate) use module_type::TYPE;

use aikv_collections::shared::{Share, SharedBytes, SharedMap, SharedVec};
use aikv_collections::size_class;
use aikv_vector::{GraphOptions, IndexOptions, Metric, NodeId, Quantization, VectorIndex};
use attributes::Attributes;
use projection::Projection;
use search::RecentChanges;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_64;

/// The graph's `M` if `VADD` gives none.
pub const DEFAULT_M: usize = 16;
/// The largest `M` that `VADD` accepts.
pub const MAX_M: usize = 4_096;
/// The default for the `EF` option of `VADD`: how many candidates are considered when choosing the neighbors
/// of a new element.
pub const DEFAULT_BUILD_EF: usize = 200;
/// The average size of an entry of [`VectorSet::ids`], including spare room in the nodes of the tree.
const NAME_ENTRY_BYTES: usize = 36;

/// The properties that the first `VADD` fixes for a set.
#[derive(Clone, Copy)]
pub struct Shape {
    /// The dimension after any projection.
    pub dim: usize,
    /// The encoding of the stored components.
    pub quantization: Quantization,
    /// The HNSW parameter `M`, which limits the links per node.
    pub m: usize,
}

#[derive(Clone)]
struct Element {
    name: Arc<[u8]>,
    attributes: Option<Box<SharedBytes<Attributes>>>,
}

impl Share for Element {
    fn share(&self) -> Element {
        Element { name: self.name.share(), attributes: self.attributes.share() }
    }

    fn retire(&self) -> usize {
        self.attributes.retire()
    }
}

/// A set of named vectors. Node IDs have no gaps. When a command finishes, every vector has been linked into
/// the graph.
#[derive(Clone)]
pub struct VectorSet {
    shape: Shape,
    projection: Option<Projection>,
    index: VectorIndex,
    /// The elements by node ID.
    elements: SharedVec<Element>,
    ids: SharedMap<Arc<[u8]>, NodeId>,
    attributes_count: usize,
    /// The memory of all names and attributes.
    element_bytes: usize,
    uid: u64,
    /// The number of vectors that were stored since the set was created or loaded, including updates.
    insertions: u64,
    changes: RecentChanges,
}

/// The successor keeps the `uid`, so that running searches go on.
impl Share for VectorSet {
    fn share(&self) -> VectorSet {
        VectorSet {
            projection: self.projection.share(),
            index: self.index.share(),
            elements: self.elements.share(),
            ids: self.ids.share(),
            changes: self.changes.clone(),
            ..*self
        }
    }
}

fn next_uid() -> u64 {
    static NEXT_UID: AtomicU64 = AtomicU64::new(0);
    NEXT_UID.fetch_add(1, Ordering::Relaxed)
}

fn name_bytes(name: &[u8]) -> usize {
    // An `Arc` starts with two reference counts.
    size_class(2 * size_of::<usize>() + name.len()) + NAME_ENTRY_BYTES
}

/// Converts a cosine distance to a score from 0 (opposite) to 1 (same direction).
pub fn score(distance: f32) -> f64 {
    1.0 - f64::from(distance.clamp(0.0, 2.0)) / 2.0
}

impl VectorSet {
    /// Creates an empty set that uses cosine distance. `projection` is given for `REDUCE`.
    pub fn new(shape: Shape, projection: Option<Projection>) -> VectorSet {
        let Shape { dim, quantization, m } = shape;
        let graph = Some(GraphOptions { m, ef_construction: DEFAULT_BUILD_EF });
        VectorSet {
            shape,
            projection,
            index: VectorIndex::new(IndexOptions { dim, metric: Metric::Cosine, quantization, graph }),
            elements: SharedVec::default(),
            ids: SharedMap::new(),
            attributes_count: 0,
            element_bytes: 0,
            uid: next_uid(),
            insertions: 0,
            changes: RecentChanges::default(),
        }
    }

    /// Returns the properties that were fixed at creation.
    pub fn shape(&self) -> Shape {
        self.shape
    }

    /// Returns the matrix of `REDUCE`, or `None` if vectors keep their dimension.
    pub fn projection(&self) -> Option<&Projection> {
        self.projection.as_ref()
    }

    /// Returns the vectors and their HNSW graph.
    pub fn index(&self) -> &VectorIndex {
        &self.index
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// Returns true if [`Self::len`] is 0.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of elements that have attributes.
    pub fn attributes_count(&self) -> usize {
        self.attributes_count
    }

    /// Returns a number that no other set in this process has.
    pub fn uid(&self) -> u64 {
        self.uid
    }

    /// Returns the number of vectors stored since the set was created or loaded, including updates.
    pub fn insertions(&self) -> u64 {
        self.insertions
    }

    /// Looks up an element by name.
    pub fn find(&self, name: &[u8]) -> Option<NodeId> {
        self.ids.get(name).copied()
    }

    /// Returns the name of an element. `id` must refer to an existing element.
    pub fn name(&self, id: NodeId) -> &[u8] {
        &self.elements[id.index()].name
    }

    /// Returns the JSON text of an element's attributes, if it has any.
    pub fn attributes(&self, id: NodeId) -> Option<&[u8]> {
        self.elements[id.index()].attributes.as_deref().map(|attributes| &**attributes)
    }

    /// Returns the names between two bounds in lexicographic order.
    pub fn range<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&'a [u8]>,
    ) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.ids.range::<[u8]>((start, end)).map(|(name, _)| &**name)
    }

    /// Adds an element, or replaces its vector and keeps its attributes.
    pub fn put(&mut self, name: &[u8], vector: &[f32], ef: usize) -> NodeId {
        let id = match self.find(name) {
            Some(id) => {
                self.index.replace(id, vector);
                self.changes.record(id, self.len());
                id
            }
            None => {
                let id = self.index.insert(vector);
                self.push_element(name, id);
                id
            }
        };
        // Derive the element's graph level from its name, not from a counter. The RDB format cannot store a
        // counter, so after a full resync a replica would choose different levels and build a different graph
        // than its primary.
        self.index.link(id, xxh3_64(name), ef);
        self.insertions += 1;
        id
    }

    fn push_element(&mut self, name: &[u8], id: NodeId) {
        self.element_bytes += name_bytes(name);
        let name: Arc<[u8]> = name.into();
        self.ids.insert(name.clone(), id);
        self.elements.push(Element { name, attributes: None });
    }

    /// Replaces the attributes of an element. Empty text removes them.
    pub fn set_attributes(&mut self, id: NodeId, text: &[u8]) {
        self.changes.record(id, self.len());
        let slot = &mut self.elements[id.index()].attributes;
        if let Some(old) = slot.take() {
            self.attributes_count -= 1;
            self.element_bytes -= old.buffer().memory_bytes();
        }
        if !text.is_empty() {
            self.attributes_count += 1;
            self.element_bytes +=
                slot.insert(Box::new(SharedBytes::new(Attributes::parse(text)))).buffer().memory_bytes();
        }
    }

    /// Removes an element, and returns true if it existed. The element with the highest ID takes over the ID
    /// of the removed element.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        let Some(id) = self.ids.remove(name) else { return false };
        // `set_attributes` also adds `id` to `changes`, so that running searches notice the removal.
        self.set_attributes(id, b"");
        self.element_bytes -= name_bytes(name);
        self.index.swap_remove(id);
        let last = self.elements.pop().expect("the element exists");
        self.changes.record(NodeId::new(self.len() as u32), self.len());
        if id.index() < self.len() {
            self.ids.insert(last.name.clone(), id);
            self.elements[id.index()] = last;
        }
        true
    }
}
