//! KNN and range searches in a vector field, restricted to a set of documents.
//!
//! The vector index has only the current vectors. A search therefore covers the documents that have not
//! changed since the start of the query, and then measures each of the others in its old version.

use aikv_vector::{Neighbor, NodeId, SCAN_LIMIT, Search, SearchOptions, Source, Strategy};
use hashbrown::HashMap;
use roaring::RoaringBitmap;

use super::context::{Context, Filter, Step};
use crate::index::vector::{VectorField, decode_blob, decode_doubles, read_blobs};
use crate::index::{DocId, Index};
use crate::schema::{FieldId, VectorType};
use crate::work::Progress;

/// The vector index counts work in its own units. Each of those units costs this many search work units.
const WORK_PER_COMPARISON: usize = 3;
/// A search of a FLAT field may first list the vector nodes of its candidate documents, and then scan only
/// that list. This is the maximum number of candidates for such a list, because building the list cannot be
/// interrupted.
const MAX_LISTED_NODES: u64 = 50_000;
/// The work of opening a key to measure its vectors.
const KEY_WORK: usize = 60;

/// What a vector clause selects: the k nearest documents, or all within a distance.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Nearest(usize),
    Radius(f64),
}

/// The vector that a clause compares with.
pub(super) struct QueryVector {
    floats: Vec<f32>,
    /// Set for a FLOAT64 field, whose distances have double precision.
    doubles: Option<Vec<f64>>,
}

impl QueryVector {
    /// Returns `None` unless each component is a finite float.
    pub(super) fn decode(blob: &[u8], element_type: VectorType) -> Option<QueryVector> {
        let floats = decode_blob(blob, element_type);
        let doubles = (element_type == VectorType::Float64).then(|| decode_doubles(blob));
        floats.iter().all(|component| component.is_finite()).then_some(QueryVector { floats, doubles })
    }

    /// Returns the distance to each vector of a document, which is read from its key.
    fn measure(&self, cx: &Context<'_>, field: FieldId, id: DocId) -> Option<Vec<f64>> {
        let (vectors, document) = (cx.index.field(field).vectors()?, cx.source.document(cx.index.key(id))?);
        let metric = vectors.index().options().metric;
        let distance = |blob: &[u8]| match &self.doubles {
            Some(doubles) => metric.precise_distance(doubles, &decode_doubles(blob)),
            None => vectors.distance(&self.floats, blob).into(),
        };
        let blobs = read_blobs(&*document, cx.index.schema(), field, cx.work)?;
        Some(blobs.iter().map(|blob| distance(blob)).collect())
    }
}

/// A KNN or VECTOR_RANGE clause in progress.
pub(super) struct VectorLeaf {
    field: FieldId,
    query: QueryVector,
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
    /// In a FLOAT64 field, the distance of each document that `search` has read. The search itself orders
    /// its results by rounded distances.
    precise: HashMap<DocId, f64>,
    /// The changed documents, with the pass that measures them. `None` until `search` is done.
    changed: Option<(RoaringBitmap, Filter)>,
    distances: HashMap<DocId, f64>,
}

impl VectorLeaf {
    pub(super) fn new(field: FieldId, query: QueryVector, target: Target, ef: usize) -> VectorLeaf {
        let target = match target {
            Target::Radius(radius) if query.doubles.is_none() => Target::Radius(f64::from(radius as f32)),
            target => target,
        };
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
            precise: HashMap::new(),
            changed: None,
            distances: HashMap::new(),
        }
    }

    pub(super) fn distance(&self, id: DocId) -> Option<f64> {
        self.distances.get(&id).copied()
    }

    /// Returns the distance of the farthest neighbor, or `None` unless a KNN search has found all k.
    pub(super) fn kth_distance(&self) -> Option<f64> {
        if !matches!(self.target, Target::Nearest(k) if k == self.distances.len()) {
            return None;
        }
        self.distances.values().copied().reduce(f64::max)
    }

    /// Replaces `out` with the documents found.
    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Step {
        if self.changed.is_none() && self.search_index(cx, within)? == Progress::Pending {
            return Ok(Progress::Pending);
        }
        let (changed, filter) = self.changed.get_or_insert_with(|| {
            (cx.index.documents().retired_among(within, cx.snapshot), Filter::default())
        });
        let bytes = self.distances.allocation_size();
        let progress = filter.run(changed, &mut RoaringBitmap::new(), cx.work, |id, work| {
            let distances = self.query.measure(cx, self.field, DocId(id)).unwrap_or_default();
            work.spend(KEY_WORK + distances.len() * self.query.floats.len() / 8);
            self.distances.extend(nearest(&distances).map(|distance| (DocId(id), distance)));
            false
        });
        cx.budget.allocate(self.distances.allocation_size().saturating_sub(bytes))?;
        if progress == Progress::Done {
            self.select();
            let mut ids = Vec::from_iter(self.distances.keys().map(|id| id.0));
            ids.sort_unstable();
            *out = RoaringBitmap::from_sorted_iter(ids).expect("the keys of a map are distinct");
        }
        Ok(progress)
    }

    /// Keeps only the distances that the target selects.
    fn select(&mut self) {
        self.distances.extend(std::mem::take(&mut self.precise));
        match self.target {
            Target::Radius(radius) => self.distances.retain(|_, distance| *distance <= radius),
            Target::Nearest(k) if k < self.distances.len() => {
                let mut all = Vec::from_iter(std::mem::take(&mut self.distances));
                all.select_nth_unstable_by(k, |a, b| a.1.total_cmp(&b.1).then(a.0.cmp(&b.0)));
                self.distances.extend(all.into_iter().take(k));
            }
            Target::Nearest(_) => {}
        }
    }

    fn rescored_bytes(&self) -> usize {
        self.rescored.allocation_size() + self.precise.allocation_size()
    }

    /// Finds the targets among the documents that are unchanged when the search ends.
    fn search_index(&mut self, cx: &mut Context<'_>, within: &RoaringBitmap) -> Step {
        let Some(vectors) = cx.index.field(self.field).vectors() else { return Ok(Progress::Done) };
        if std::mem::replace(&mut self.moved_nodes, vectors.moved_nodes()) != vectors.moved_nodes() {
            self.search = None;
            self.rescored.clear();
        }
        while !cx.work.is_exhausted() {
            let (wanted, radius) = match self.target {
                Target::Nearest(k) => (k, None),
                Target::Radius(radius) => (usize::MAX, Some(radius as f32)),
            };
            let limit = wanted.saturating_add(self.spare);
            let mut search = self.search.take().unwrap_or_else(|| {
                let strategy = self.strategy(cx, vectors, within);
                let options = SearchOptions { limit, radius, strategy };
                let mut search = Search::new(vectors.index(), &self.query.floats, options);
                if self.query.doubles.is_some() {
                    search.allow_for_doubles();
                } else if self.name_index.is_none() && radius.is_some() {
                    search.allow_estimates();
                }
                search
            });
            let rescored_bytes = self.rescored_bytes();
            let mut source = Candidates { cx, leaf: self, vectors, within };
            let granted = (cx.work.steps_left().min(1 << 30) / WORK_PER_COMPARISON).max(1);
            let mut remaining = granted;
            let is_done = search.step(vectors.index(), &mut source, &mut remaining);
            cx.work.spend((granted - remaining) * WORK_PER_COMPARISON);
            cx.budget.allocate(self.rescored_bytes() - rescored_bytes)?;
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
            let mut nodes = Vec::with_capacity(within.len() as usize);
            nodes.extend(within.iter().flat_map(|id| vectors.nodes(DocId(id))));
            return Strategy::Among(nodes);
        }
        Strategy::Graph { ef: self.ef }
    }

    /// Keeps the first `wanted` live documents.
    fn collect(&mut self, index: &Index, neighbors: &[Neighbor], within: &RoaringBitmap, wanted: usize) {
        self.distances = HashMap::with_capacity(neighbors.len());
        let Some(vectors) = index.field(self.field).vectors() else { return };
        for neighbor in neighbors {
            // The node may belong to a newer document by now.
            let id = vectors.document(neighbor.id).filter(|id| within.contains(id.0) && index.is_live(*id));
            if let Some(id) = id.filter(|_| self.distances.len() < wanted) {
                self.distances.entry(id).or_insert(neighbor.distance.into());
            }
        }
    }
}

/// The distance of a document is that of its nearest vector.
fn nearest(distances: &[f64]) -> Option<f64> {
    distances.iter().copied().reduce(f64::min)
}

/// Gives a vector search its filter and the exact distances.
struct Candidates<'a> {
    cx: &'a Context<'a>,
    leaf: &'a mut VectorLeaf,
    vectors: &'a VectorField,
    within: &'a RoaringBitmap,
}

impl Candidates<'_> {
    fn document(&self, node: NodeId) -> Option<DocId> {
        self.vectors.document(node).filter(|id| self.within.contains(id.0))
    }
}

impl Source for Candidates<'_> {
    fn accepts(&mut self, node: NodeId) -> bool {
        self.document(node).is_some()
    }

    fn rescore(&mut self, node: NodeId, _estimate: f32) -> Option<f32> {
        let (id, leaf) = (self.document(node)?, &mut *self.leaf);
        if let Some(distance) = leaf.rescored.get(&(id, node)) {
            return Some(*distance);
        }
        let distances = leaf.query.measure(self.cx, leaf.field, id)?;
        leaf.reads += 1;
        if leaf.query.doubles.is_some() {
            leaf.precise.insert(id, nearest(&distances)?);
        }
        if let [distance] = distances[..] {
            return Some(distance as f32);
        }
        let nodes = self.vectors.nodes(id).iter().map(|node| (id, *node));
        leaf.rescored.extend(nodes.zip(distances.iter().map(|distance| *distance as f32)));
        leaf.rescored.get(&(id, node)).copied()
    }

    fn prefetch(&self, nodes: &[Neighbor]) {
        let (index, mut keys) = (self.cx.index, Vec::with_capacity(nodes.len()));
        keys.extend(nodes.iter().filter_map(|node| Some(index.key(self.document(node.id)?))));
        self.cx.source.prefetch(&keys, &index.schema().field(self.leaf.field).path);
    }

    fn must_pause(&self) -> bool {
        self.cx.work.is_exhausted()
    }
}
