//! KNN and range searches in a vector field, restricted to a set of documents.

use aikv_sys::budget::Budget;
use aikv_vector::{Neighbor, NodeId, SCAN_LIMIT, Search, SearchOptions, Source, Strategy};
use hashbrown::HashMap;
use roaring::RoaringBitmap;

use super::context::{Context, Step};
use crate::document::DocumentSource;
use crate::index::vector::{VectorField, read_blobs};
use crate::index::{DocId, Index};
use crate::schema::FieldId;
use crate::work::Progress;

/// The vector index counts work in its own units. Each of those units costs this many search work units.
const WORK_PER_COMPARISON: usize = 3;
/// A search of a FLAT field may first list the vector nodes of its candidate documents, and then scan only
/// that list. This is the maximum number of candidates for such a list, because building the list cannot be
/// interrupted.
const MAX_LISTED_NODES: u64 = 50_000;

/// What a vector clause selects: the k nearest documents, or all within a distance.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Nearest(usize),
    Radius(f32),
}

/// A KNN or VECTOR_RANGE clause in progress.
pub(super) struct VectorLeaf {
    field: FieldId,
    query: Vec<f32>,
    target: Target,
    ef: usize,
    /// The query can yield the distances from this search under a name. This field is the position of that
    /// name in `Plan::distance_names`.
    pub(super) name_index: Option<usize>,
    /// The number of nodes to find in addition to k. Some nodes yield no new hit, because their document is
    /// dead or has several vectors.
    spare: usize,
    search: Option<Search>,
    /// [`VectorField::moved_nodes`] at the start of `search`.
    moved_nodes: u64,
    /// The keys that `search` has read.
    reads: usize,
    /// The exact distances in documents with several vectors, so that each document is read only once.
    rescored: HashMap<(DocId, NodeId), f32>,
    distances: HashMap<DocId, f32>,
}

impl VectorLeaf {
    pub(super) fn new(field: FieldId, query: Vec<f32>, target: Target, ef: usize) -> VectorLeaf {
        VectorLeaf {
            field,
            query,
            target,
            ef,
            name_index: None,
            spare: 0,
            search: None,
            moved_nodes: 0,
            reads: 0,
            rescored: HashMap::new(),
            distances: HashMap::new(),
        }
    }

    pub(super) fn distance(&self, id: DocId) -> Option<f64> {
        self.distances.get(&id).copied().map(f64::from)
    }

    /// Returns the distance of the farthest neighbor, or `None` unless a KNN search has found all k.
    pub(super) fn kth_distance(&self) -> Option<f64> {
        if !matches!(self.target, Target::Nearest(k) if k == self.distances.len()) {
            return None;
        }
        self.distances.values().copied().reduce(f32::max).map(f64::from)
    }

    /// Replaces `out` with the documents found. The search can run again after it is done.
    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Step {
        let Some(vectors) = cx.index.field(self.field).vectors() else { return Ok(Progress::Done) };
        if std::mem::replace(&mut self.moved_nodes, vectors.moved_nodes()) != vectors.moved_nodes() {
            self.search = None;
            self.rescored.clear();
        }
        while !cx.work.is_exhausted() {
            let (wanted, radius) = match self.target {
                Target::Nearest(k) => (k, None),
                Target::Radius(radius) => (usize::MAX, Some(radius)),
            };
            let limit = wanted.saturating_add(self.spare);
            let mut search = self.search.take().unwrap_or_else(|| {
                let strategy = self.strategy(cx, vectors, within);
                Search::new(vectors.index(), &self.query, SearchOptions { limit, radius, strategy })
            });
            let rescored_bytes = self.rescored.allocation_size();
            let mut source =
                Candidates { index: cx.index, keys: cx.source, leaf: self, vectors, within, work: cx.work };
            let granted = (cx.work.steps_left().min(1 << 30) / WORK_PER_COMPARISON).max(1);
            let mut remaining = granted;
            let is_done = search.step(vectors.index(), &mut source, &mut remaining);
            cx.work.spend((granted - remaining) * WORK_PER_COMPARISON);
            cx.budget.allocate(self.rescored.allocation_size() - rescored_bytes)?;
            if !is_done {
                self.search = Some(search);
                continue;
            }
            let neighbors = search.into_neighbors();
            vectors.record_search(std::mem::take(&mut self.reads), neighbors.len());
            cx.work.spend(4 * neighbors.len());
            cx.budget.allocate(4 * size_of_val(&neighbors[..]))?;
            self.collect(cx.index, &neighbors, within, wanted);
            if self.distances.len() == wanted || neighbors.len() < limit {
                *out = self.distances.keys().map(|id| id.0).collect();
                return Ok(Progress::Done);
            }
            self.spare = limit.saturating_add(self.spare);
        }
        Ok(Progress::Pending)
    }

    fn strategy(&self, cx: &mut Context<'_>, vectors: &VectorField, within: &RoaringBitmap) -> Strategy {
        let max_listed = if vectors.has_graph() { SCAN_LIMIT as u64 } else { MAX_LISTED_NODES };
        // List the nodes of `within` and scan them only if `within` excludes more than a tenth of the
        // documents. Otherwise a graph search is faster, even in a small graph.
        if within.len() <= max_listed && within.len() < cx.snapshot.live.len() * 9 / 10 {
            cx.work.spend(within.len() as usize);
            return Strategy::Among(within.iter().flat_map(|id| vectors.nodes(DocId(id))).copied().collect());
        }
        Strategy::Graph { ef: self.ef }
    }

    /// Keeps the first `wanted` live documents. The distance of a document is that of its nearest vector.
    fn collect(&mut self, index: &Index, neighbors: &[Neighbor], within: &RoaringBitmap, wanted: usize) {
        self.distances.clear();
        let Some(vectors) = index.field(self.field).vectors() else { return };
        for neighbor in neighbors {
            // The node may belong to a newer document by now.
            let id = vectors.document(neighbor.id).filter(|id| within.contains(id.0) && index.is_live(*id));
            if let Some(id) = id.filter(|_| self.distances.len() < wanted) {
                self.distances.entry(id).or_insert(neighbor.distance);
            }
        }
    }
}

/// Gives a vector search its filter and the exact distances.
struct Candidates<'a> {
    index: &'a Index,
    keys: &'a dyn DocumentSource,
    leaf: &'a mut VectorLeaf,
    vectors: &'a VectorField,
    within: &'a RoaringBitmap,
    work: &'a Budget,
}

impl Source for Candidates<'_> {
    fn accepts(&mut self, node: NodeId) -> bool {
        self.vectors.document(node).is_some_and(|id| self.within.contains(id.0))
    }

    fn rescore(&mut self, node: NodeId, _estimate: f32) -> Option<f32> {
        let id = self.vectors.document(node)?;
        if let Some(distance) = self.leaf.rescored.get(&(id, node)) {
            return Some(*distance);
        }
        let document = self.keys.document(self.index.key(id))?;
        let blobs = read_blobs(&*document, self.index.schema(), self.leaf.field, self.work)?;
        self.leaf.reads += 1;
        let (metric, nodes) = (self.vectors.index().options().metric, self.vectors.nodes(id));
        let mut distances =
            blobs.iter().map(|blob| metric.distance(&self.leaf.query, &self.vectors.decode(blob)));
        if nodes == [node] {
            return distances.next();
        }
        self.leaf.rescored.extend(nodes.iter().map(|node| (id, *node)).zip(distances));
        self.leaf.rescored.get(&(id, node)).copied()
    }

    fn must_pause(&self) -> bool {
        self.work.is_exhausted()
    }
}
