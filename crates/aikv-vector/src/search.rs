//! [`Search`], a resumable search for the nearest vectors.
//!
//! A search first estimates distances from the codes, which are the stored and possibly quantized vectors.
//! Each estimate has a known error bound. A node is a *contender* if, allowing for that error, it could be
//! among the results. The search gets the exact distance of each contender from its [`Source`], so the
//! results of a scan are exact.

use crate::axis::Axis;
use crate::code::OwnedCode;
use crate::code::estimate::{Measure, Precision, Probe, SCAN_BATCH};
use crate::traversal::{Nearest, Packed, Traversal};
use crate::{Metric, Neighbor, NodeId, Quantization, VectorIndex};
use std::cmp::Reverse;

/// If a filter is known to match at most this many nodes, scanning them is faster than traversing the graph.
pub const SCAN_LIMIT: usize = 5_000;
/// Comparing two codes of this size is one unit of work.
const BYTES_PER_WORK_UNIT: usize = 384;
/// The error bound of a scanned row costs as much as comparing this many bytes.
const SCAN_ROW_OVERHEAD: usize = 32;
/// Computing one exact distance (rescoring a node) costs as much as this many comparisons of codes.
const RESCORE_COST: usize = 20;
/// Expanding one node in a traversal costs about as much as scanning this many nodes. A traversal is
/// therefore replaced by a scan if its filter is expected to reject more than `index.len() / EXPANSION_COST`
/// nodes.
const EXPANSION_COST: usize = 64;
/// A scan collects this many contenders per result, and then examines the most promising ones first. Their
/// exact distances rule out most of the other contenders. Examining the contenders in scan order would need
/// many more exact distances.
const CONTENDERS_PER_RESULT: usize = 64;
const MIN_CONTENDERS: usize = 256;
const MAX_CONTENDERS: usize = 8_192;
/// The nearest contenders are sorted first, which are this fraction of all. The others are rarely needed.
const CONTENDERS_PER_SORTED: usize = 16;
/// The number of nodes that are passed to [`Source::prefetch`] at once.
const PREFETCH_BATCH: usize = 16;
/// The largest acceptable error of an estimated distance, as a fraction of the distance to the farthest
/// candidate. If an error is larger, the search replaces the traversal with a scan. Such errors occur if the
/// differences between the vectors are too small for the codes to represent.
const MAX_RELATIVE_ERROR: f32 = 0.25;
/// A range search also follows nodes that lie beyond the radius by up to this fraction of the radius.
const RADIUS_MARGIN: f32 = 0.05;

/// The owner of the vectors.
pub trait Source {
    /// Returns true if the node passes the filter. Only nodes that could become results are tested.
    fn accepts(&mut self, id: NodeId) -> bool;
    /// Returns the units of work that the last call of `accepts` took.
    fn filter_work(&self) -> usize {
        0
    }
    /// Returns the exact distance of a node, or `None` to exclude the node from the results. Not called for
    /// [`Quantization::Float`], except after [`Search::allow_for_doubles`].
    fn rescore(&mut self, id: NodeId, estimate: f32) -> Option<f32>;
    /// Announces nodes for which `rescore` will probably be called next.
    fn prefetch(&self, _nodes: &[Neighbor]) {}
    /// Returns true if `rescore` has used up the time slice.
    fn must_pause(&self) -> bool {
        false
    }
}

/// How a [`Search`] finds its candidates.
pub enum Strategy {
    /// An exact scan of all nodes.
    Scan,
    /// An exact scan of these distinct nodes.
    Among(Vec<NodeId>),
    /// A graph traversal that keeps at least `ef` candidates. The search falls back to a scan if the index
    /// has no graph, the filter rejects too many nodes, or the traversal finds too few results.
    Graph {
        /// A higher number improves recall and costs more comparisons.
        ef: usize,
    },
}

/// What a [`Search`] must find.
pub struct SearchOptions {
    /// The maximum number of results. With a radius, `usize::MAX` requests all nodes within it.
    pub limit: usize,
    /// The largest distance of a result.
    pub radius: Option<f32>,
    /// Determines the cost, and whether the result is exact.
    pub strategy: Strategy,
}

enum Phase {
    /// Scans the IDs from `next` on.
    Scan {
        next: u32,
    },
    /// Scans the remaining IDs, from the back.
    Among(Vec<NodeId>),
    Traverse(Box<GraphWalk>),
    /// Rescores the candidates of a traversal, which are in `Search::upcoming`. `reach` is the estimated
    /// distance of the farthest candidate in `GraphWalk::beam`.
    Rescore {
        reach: f32,
    },
    Done,
}

struct GraphWalk {
    traversal: Traversal,
    beam: Nearest,
    /// The nodes that passed the filter and lie within the radius. Only a range search without a limit uses
    /// this list. These nodes do not take up room in `beam`, which holds the nearest of the other candidates.
    in_range: Vec<Neighbor>,
    rejected: usize,
}

impl GraphWalk {
    /// Estimates how many nodes the filter will have rejected by the time the beam is full, based on the
    /// rejection rate so far. Adds two to the number of accepted nodes, so that a few early rejections do not
    /// end the traversal.
    fn expected_rejections(&self) -> usize {
        let accepted = self.beam.len() + self.in_range.len() + 2;
        (self.rejected.saturating_mul(self.beam.limit()) / accepted).max(self.rejected)
    }
}

/// A search in progress. The index may change between its steps.
pub struct Search {
    vector: Vec<f32>,
    /// The code of `vector` on `axis`.
    query: OwnedCode,
    axis: Axis,
    radius: f32,
    is_range: bool,
    needs_distances: bool,
    phase: Phase,
    /// The nodes that were not in the graph when the traversal started. The search scans them after the
    /// traversal.
    unlinked: Vec<NodeId>,
    /// The number of nodes that a traversal may still visit, if the caller has limited it.
    visits_left: Option<usize>,
    /// The nodes that a scan could not exclude, with the lower bounds of their distances.
    contenders: Vec<Packed>,
    /// True while the scan pauses to examine `contenders`.
    is_examining: bool,
    /// The nodes to examine or rescore next, from the back.
    upcoming: Vec<Neighbor>,
    /// The [`Source`] has prefetched the nodes from this position of `upcoming` on.
    prefetched_from: usize,
    precision: Precision,
    results: Nearest,
}

impl Search {
    /// Starts a search for the neighbors of `query`, which must have the dimension of the index.
    pub fn new(index: &VectorIndex, query: &[f32], options: SearchOptions) -> Search {
        let mut search = Search {
            vector: query.to_vec(),
            query: index.codes().encode(query),
            axis: index.codes().axes().current().clone(),
            radius: options.radius.unwrap_or(f32::INFINITY),
            is_range: options.radius.is_some() && options.limit >= index.len(),
            needs_distances: true,
            phase: Phase::Scan { next: 0 },
            unlinked: Vec::new(),
            visits_left: None,
            contenders: Vec::new(),
            is_examining: false,
            upcoming: Vec::new(),
            prefetched_from: 0,
            precision: Precision::Single,
            results: Nearest::new(options.limit),
        };
        match options.strategy {
            _ if options.limit == 0 => search.phase = Phase::Done,
            Strategy::Scan => {}
            Strategy::Among(mut ids) => {
                ids.reverse();
                search.phase = Phase::Among(ids);
            }
            Strategy::Graph { ef } => {
                search.start_traversal(index, ef.max(if search.is_range { 1 } else { options.limit }));
            }
        }
        search
    }

    fn start_traversal(&mut self, index: &VectorIndex, ef: usize) {
        let graph = index.graph().filter(|_| ef < index.len());
        let probe = Probe::estimates(self.query.as_code(), f32::INFINITY);
        let Some(start) = graph.and_then(|graph| graph.descend(index.codes(), probe, 0)) else { return };
        let mut traversal = Traversal::new(index.codes(), 0);
        traversal.start_at(start);
        // The unlinked nodes are scanned after the traversal. Mark them as seen, because a node that is
        // linked in the meantime could otherwise be found twice.
        self.unlinked = index.unlinked().iter().copied().filter(|id| traversal.mark(*id)).collect();
        let walk = GraphWalk { traversal, beam: Nearest::new(ef), in_range: Vec::new(), rejected: 0 };
        self.phase = Phase::Traverse(Box::new(walk));
    }

    /// Limits a traversal to `visits` nodes, and disables the usual fallback to a scan. Results may therefore
    /// be missing.
    pub fn limit_visits(&mut self, visits: usize) {
        self.visits_left = Some(visits);
    }

    /// States that the query and the stored vectors were rounded from doubles. A scan then rescores every
    /// node that could be among the results in double precision, including those that tie as floats.
    pub fn allow_for_doubles(&mut self) {
        self.precision = Precision::Double;
    }

    /// States that only the IDs of the results are needed. A range search then returns the estimated distance
    /// of a node that is certainly within the radius, and does not rescore that node.
    pub fn allow_estimates(&mut self) {
        self.needs_distances = !self.is_range;
    }

    /// Continues the search until it is finished or `work` is used up, and returns true if it is finished.
    /// Each call makes progress. A unit of work is about 25 ns.
    pub fn step(&mut self, index: &VectorIndex, source: &mut dyn Source, work: &mut usize) -> bool {
        let (options, axis) = (index.options(), index.codes().axes().current());
        if !axis.is_same(&self.axis) {
            (self.query, self.axis) = (index.codes().encode(&self.vector), axis.clone());
        }
        let unit = options.quantization.code_bytes(options.dim).div_ceil(BYTES_PER_WORK_UNIT);
        loop {
            let limit = (*work / unit).clamp(1, SCAN_BATCH);
            let comparisons = match &self.phase {
                _ if self.is_examining => self.examine_next_contender(index, source),
                Phase::Done => return true,
                Phase::Scan { next } if (*next as usize) < index.codes().rows() => self.scan(index, limit),
                Phase::Among(ids) if !ids.is_empty() => self.scan(index, limit),
                Phase::Scan { .. } | Phase::Among(_) => {
                    self.phase = Phase::Done;
                    self.is_examining = true;
                    1
                }
                Phase::Traverse(_) => self.visit_next(index, source),
                Phase::Rescore { .. } => self.rescore_next(index, source),
            };
            *work = work.saturating_sub(comparisons * unit);
            if *work == 0 || (comparisons >= RESCORE_COST && source.must_pause()) {
                return false;
            }
        }
    }

    /// Returns the results, nearest first.
    pub fn into_neighbors(mut self) -> Vec<Neighbor> {
        self.results.take_sorted()
    }

    /// Returns the distance beyond which a node is not among the results.
    #[inline]
    fn cutoff(&self) -> f32 {
        self.results.threshold().min(self.radius)
    }

    /// Returns true if a node could be among the results, allowing for the error of its estimated distance.
    fn is_contender(&self, index: &VectorIndex, estimate: Neighbor) -> bool {
        let (query, code) = (self.query.as_code(), index.code(estimate.id));
        index.codes().lower_bound(query, code, estimate.distance, self.precision) <= self.cutoff()
    }

    /// Scans as many nodes as cost up to `limit` comparisons, and returns the cost.
    fn scan(&mut self, index: &VectorIndex, limit: usize) -> usize {
        let measure = Measure::LowerBound(self.precision);
        let probe = Probe { query: self.query.as_code(), measure, cutoff: self.cutoff() };
        let count = match &mut self.phase {
            Phase::Scan { next } => {
                // Several short rows in sequence cost as much as one comparison.
                let rows = (BYTES_PER_WORK_UNIT / (probe.query.bytes().len() + SCAN_ROW_OVERHEAD)).max(1);
                // The smallest step is still one row, so that tests can write between any two rows.
                let limit = 1 + (limit - 1) * rows;
                let count = index.codes().probe_rows(probe, NodeId(*next), limit, &mut self.contenders);
                *next += count as u32;
                count.div_ceil(rows)
            }
            Phase::Among(ids) => {
                let mut batch = ids.split_off(ids.len().saturating_sub(limit));
                let count = batch.len();
                batch.retain(|id| index.contains(*id));
                batch.reverse();
                index.codes().probe_list(probe, &batch, &mut self.contenders);
                count
            }
            _ => 1,
        };
        let enough = self.results.limit().saturating_mul(CONTENDERS_PER_RESULT);
        self.is_examining = self.contenders.len() >= enough.clamp(MIN_CONTENDERS, MAX_CONTENDERS);
        count
    }

    /// Examines the contender whose lower bound is smallest. Ends the batch if no remaining contender can be
    /// among the results. Returns the cost.
    fn examine_next_contender(&mut self, index: &VectorIndex, source: &mut dyn Source) -> usize {
        if self.upcoming.is_empty() && !self.contenders.is_empty() {
            let len = self.contenders.len();
            let count = (len / CONTENDERS_PER_SORTED).max(self.results.limit().min(len)) + PREFETCH_BATCH;
            let first = len.saturating_sub(count);
            self.contenders.select_nth_unstable_by_key(first, |bound| Reverse(*bound));
            self.contenders[first..].sort_unstable_by_key(|bound| Reverse(*bound));
            let nearest = self.contenders.drain(first..).map(Packed::unpack).collect();
            self.set_upcoming(nearest);
        }
        match self.upcoming.pop() {
            Some(bound) if bound.distance <= self.cutoff() => self.examine(index, source, bound.id),
            _ => {
                self.contenders.clear();
                self.upcoming.clear();
                self.is_examining = false;
                1
            }
        }
    }

    fn set_upcoming(&mut self, nodes: Vec<Neighbor>) {
        (self.prefetched_from, self.upcoming) = (nodes.len(), nodes);
    }

    /// Adds a node to the results if it qualifies. First estimates its distance again, because the vector may
    /// have changed since the scan. Returns the cost.
    fn examine(&mut self, index: &VectorIndex, source: &mut dyn Source, id: NodeId) -> usize {
        if !index.contains(id) {
            return 1;
        }
        let estimate = index.codes().neighbor(self.query.as_code(), id);
        if !self.is_contender(index, estimate) {
            return 1;
        }
        if !source.accepts(id) {
            return 1 + source.filter_work();
        }
        self.add_result(index, source, estimate);
        RESCORE_COST + source.filter_work()
    }

    /// Offers a node to the results, and returns its exact distance.
    fn add_result(
        &mut self,
        index: &VectorIndex,
        source: &mut dyn Source,
        estimate: Neighbor,
    ) -> Option<f32> {
        let distance = match (index.options().quantization, self.precision) {
            (Quantization::Float, Precision::Single) => estimate.distance,
            (Quantization::Int8, Precision::Single)
                if !self.needs_distances
                    && index.codes().upper_bound(self.query.as_code(), estimate) <= self.radius =>
            {
                estimate.distance
            }
            _ => {
                if self.upcoming.len() < self.prefetched_from {
                    self.prefetched_from = self.upcoming.len().saturating_sub(PREFETCH_BATCH);
                    source.prefetch(&self.upcoming[self.prefetched_from..]);
                }
                source.rescore(estimate.id, estimate.distance)?
            }
        };
        if distance <= self.radius {
            self.results.offer(Neighbor { id: estimate.id, distance });
        }
        Some(distance)
    }

    /// Visits the nearest node of the frontier and returns the cost.
    fn visit_next(&mut self, index: &VectorIndex, source: &mut dyn Source) -> usize {
        let (Phase::Traverse(walk), Some(graph)) = (&mut self.phase, index.graph()) else {
            return self.restart_as_scan();
        };
        let next = walk.traversal.next_within(walk.beam.threshold()).filter(|_| self.visits_left != Some(0));
        let Some(next) = next else { return self.finish_traversal() };
        self.visits_left = self.visits_left.map(|visits| visits - 1);
        if !index.contains(next.id) || !source.accepts(next.id) {
            walk.rejected += 1;
            if walk.expected_rejections() > index.len() / EXPANSION_COST && self.visits_left.is_none() {
                return self.restart_as_scan();
            }
        } else if self.is_range && next.distance <= self.radius + RADIUS_MARGIN * self.radius.abs() {
            walk.in_range.push(next);
        } else {
            walk.beam.offer(next);
        }
        let probe = Probe::estimates(self.query.as_code(), walk.beam.threshold());
        1 + source.filter_work() + walk.traversal.expand(graph, index.codes(), probe, next.id)
    }

    fn finish_traversal(&mut self) -> usize {
        // If the beam is not full, the traversal ran out of reachable nodes. The index may have other nodes
        // that are unreachable, so fall back to a scan.
        let walk = match &mut self.phase {
            Phase::Traverse(walk) if walk.beam.is_full() || self.visits_left.is_some() => walk,
            _ => return self.restart_as_scan(),
        };
        let mut candidates = walk.beam.take_sorted();
        let reach = candidates.last().map_or(f32::INFINITY, |farthest| farthest.distance);
        candidates.reverse();
        candidates.append(&mut walk.in_range);
        self.set_upcoming(candidates);
        self.phase = Phase::Rescore { reach };
        1
    }

    /// Rescores the nearest remaining candidate of a traversal and returns the cost.
    fn rescore_next(&mut self, index: &VectorIndex, source: &mut dyn Source) -> usize {
        let Phase::Rescore { reach } = self.phase else { return 1 };
        let Some(candidate) = self.upcoming.pop() else {
            let is_short = !self.results.is_full() && self.radius == f32::INFINITY;
            if is_short && self.visits_left.is_none() {
                return self.restart_as_scan();
            }
            self.phase = Phase::Among(std::mem::take(&mut self.unlinked));
            return 1;
        };
        if !index.contains(candidate.id) || !self.is_contender(index, candidate) {
            return 1;
        }
        let exact = self.add_result(index, source, candidate);
        let error = exact.map_or(0.0, |exact| (exact - candidate.distance).abs());
        // Skip this check for the inner product. That distance has no natural zero, so a relative error has
        // no meaning.
        if error > MAX_RELATIVE_ERROR * reach.abs() && index.options().metric != Metric::InnerProduct {
            self.restart_as_scan();
        }
        RESCORE_COST
    }

    /// Discards the results so far and returns the cost of doing so.
    fn restart_as_scan(&mut self) -> usize {
        self.results.take_sorted();
        self.upcoming.clear();
        self.phase = Phase::Scan { next: 0 };
        1
    }
}
