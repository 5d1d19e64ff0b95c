//! Chooses the links of a new node, and repairs the graph after a removal. All distances between nodes are
//! link distances ([`Codes::link_probe`]).

use super::Graph;
use crate::code::Codes;
use crate::code::estimate::Probe;
use crate::traversal::{Nearest, Packed, Traversal};
use crate::{Neighbor, NodeId};

/// Links are chosen from at most this many candidates, which bounds the cost of a very large `ef`.
const MAX_CANDIDATES: usize = 2_048;
/// The neighbors of a removed node are reconnected in groups of at most this size, because a repair compares
/// all pairs of nodes in a group.
const REPAIR_GROUP: usize = 64;
/// An existing link makes a candidate unnecessary only if its target is this many times closer to the
/// candidate. With a factor of 1, a link to a nearly identical vector would rule out half of all candidates.
const COVER_FACTOR: f32 = 1.2;

/// Two members of a repair group. `a` and `b` are their positions in the group.
struct Pair {
    distance: f32,
    a: usize,
    b: usize,
}

impl Graph {
    /// Estimates how many codes [`Graph::insert`] compares.
    pub(crate) fn insertion_comparisons(&self, ef: usize) -> usize {
        ef.clamp(self.m, MAX_CANDIDATES).min(self.nodes.len()) * self.m
    }

    /// Estimates how many codes [`Graph::remove`] compares.
    pub(crate) fn removal_comparisons(&self, id: NodeId) -> usize {
        self.links(id, 0).len() * REPAIR_GROUP
    }

    /// Moves greedily from the entry node down to `level`, and returns the nearest node that it found.
    pub(crate) fn descend(&self, codes: &Codes, probe: Probe<'_>, level: usize) -> Option<Neighbor> {
        let mut nearest = codes.probe_one(probe, self.entry()?);
        let mut nearer = Vec::new();
        for level in (level + 1..self.levels(nearest.id)).rev() {
            loop {
                let (current, probe) = (nearest.id, Probe { cutoff: nearest.distance, ..probe });
                codes.probe_list(probe, self.links(current, level), &mut nearer);
                for next in nearer.drain(..).map(Packed::unpack) {
                    if next.distance < nearest.distance {
                        nearest = next;
                    }
                }
                if nearest.id == current {
                    break;
                }
            }
        }
        Some(nearest)
    }

    /// Returns up to `ef` nodes that are close to `id`, nearest first and without `id` itself.
    fn candidates(
        &self,
        codes: &Codes,
        id: NodeId,
        starts: &[NodeId],
        level: usize,
        ef: usize,
    ) -> Vec<Neighbor> {
        let probe = codes.link_probe(id);
        let mut traversal = Traversal::new(codes, level);
        traversal.mark(id);
        for start in starts {
            traversal.start_at(codes.probe_one(probe, *start));
        }
        let mut nearest = Nearest::new(ef.clamp(self.m, MAX_CANDIDATES));
        while let Some(next) = traversal.next_within(nearest.threshold()) {
            nearest.offer(next);
            traversal.expand(self, codes, Probe { cutoff: nearest.threshold(), ..probe }, next.id);
        }
        nearest.take_sorted()
    }

    /// Adds a node to the graph. `seed` determines its level.
    pub(crate) fn insert(&mut self, codes: &Codes, id: NodeId, seed: u64, ef: usize) {
        let levels = self.levels_for(seed);
        let shared_levels = self.entry().map_or(0, |entry| self.levels(entry).min(levels));
        let start = self.descend(codes, codes.link_probe(id), levels - 1);
        self.add_node(id, levels);
        let Some(Neighbor { id: mut start, .. }) = start else { return };
        for level in (0..shared_levels).rev() {
            let candidates = self.candidates(codes, id, &[start], level, ef);
            self.choose_links(codes, id, &candidates, level);
            start = candidates.first().map_or(start, |nearest| nearest.id);
        }
    }

    /// Returns the minimum number of links that a node should have. `make_room` never drops a link to a node
    /// that has this many links or fewer.
    fn min_degree(&self) -> usize {
        (self.m / 2).max(2)
    }

    fn choose_links(&mut self, codes: &Codes, id: NodeId, candidates: &[Neighbor], level: usize) {
        // Prefer links that point in different directions (algorithm 4 of the HNSW paper).
        for candidate in candidates {
            let links = self.links(id, level);
            if links.len() >= self.m {
                break;
            }
            let covers =
                |link: &NodeId| COVER_FACTOR * codes.between(*link, candidate.id) < candidate.distance;
            let is_covered = links.contains(&candidate.id) || links.iter().any(covers);
            if !is_covered && self.make_room(codes, *candidate, id, level) {
                self.connect(id, candidate.id, level);
            }
        }
        // Use up the remaining links, because a narrow search misses the nodes that have few.
        for candidate in candidates {
            let links = self.links(id, level);
            if links.len() >= self.m {
                return;
            }
            if !links.contains(&candidate.id) && self.has_room(candidate.id, level) {
                self.connect(id, candidate.id, level);
            }
        }
        for candidate in candidates {
            if self.links(id, level).len() >= self.min_degree() {
                return;
            }
            self.splice(codes, id, candidate.id, level);
        }
    }

    /// Returns true if `candidate` can take a link to `id`. If `candidate` is full, tries to drop one of its
    /// links, starting with the longest. A link can be dropped only if its target is closer to `id` than to
    /// `candidate`. A search can then reach that target by way of `id`.
    fn make_room(&mut self, codes: &Codes, candidate: Neighbor, id: NodeId, level: usize) -> bool {
        if self.has_room(candidate.id, level) {
            return true;
        }
        let mut longer = Vec::with_capacity(self.capacity(level));
        codes.probe_list(codes.link_probe(candidate.id), self.links(candidate.id, level), &mut longer);
        longer.retain(|link| link.unpack().distance > candidate.distance);
        longer.sort_unstable();
        let redundant = longer.into_iter().rev().map(Packed::unpack).find(|link| {
            self.links(link.id, level).len() > self.min_degree() && codes.between(id, link.id) < link.distance
        });
        let Some(redundant) = redundant else { return false };
        self.disconnect(candidate.id, redundant.id, level);
        true
    }

    /// Inserts `id` into a link between `full` and one of its neighbors, so that `full - neighbor` becomes
    /// `full - id - neighbor`. Neither `full` nor the neighbor needs room for an additional link, and every
    /// node stays reachable.
    fn splice(&mut self, codes: &Codes, id: NodeId, full: NodeId, level: usize) {
        let links = self.links(id, level);
        if links.contains(&full) || links.len() + 2 > self.capacity(level) {
            return;
        }
        let others = self.links(full, level).iter().filter(|other| !links.contains(other));
        let probe = codes.link_probe(id);
        let Some(other) = others.map(|other| codes.probe_one(probe, *other)).min() else { return };
        self.disconnect(full, other.id, level);
        self.connect(id, full, level);
        self.connect(id, other.id, level);
    }

    /// Removes a node from the graph, and links its neighbors to each other.
    pub(crate) fn remove(&mut self, codes: &Codes, id: NodeId) {
        for level in 0..self.levels(id) {
            let neighbors = self.links(id, level).to_vec();
            for neighbor in &neighbors {
                self.prefetch_links(*neighbor);
                codes.prefetch(*neighbor);
            }
            for neighbor in &neighbors {
                self.disconnect(id, *neighbor, level);
            }
            self.reconnect(codes, &neighbors, level);
        }
        self.remove_node(id);
    }

    /// Links the former neighbors of a removed node to each other. They must be distinct, and on `level`.
    pub(crate) fn reconnect(&mut self, codes: &Codes, neighbors: &[NodeId], level: usize) {
        // Consecutive groups share a node, which connects the groups to each other.
        for start in (0..neighbors.len()).step_by(REPAIR_GROUP - 1) {
            self.repair(codes, &neighbors[start..neighbors.len().min(start + REPAIR_GROUP)], level);
        }
        for neighbor in neighbors {
            self.replenish(codes, *neighbor, neighbors, level);
        }
    }

    /// Adds the shortest links that connect the group again (Kruskal's algorithm). Also links two members if
    /// neither has received a new link yet, even if a path already connects them. This makes up for the link
    /// that each member had to the removed node.
    fn repair(&mut self, codes: &Codes, group: &[NodeId], level: usize) {
        let mut components: Vec<usize> = (0..group.len()).collect();
        let mut pairs = Vec::with_capacity(group.len() * group.len() / 2);
        for (a, id) in group.iter().enumerate() {
            for (b, other) in group[..a].iter().enumerate() {
                if self.has_link(*id, *other, level) {
                    merge(&mut components, a, b);
                } else {
                    pairs.push(Pair { distance: codes.between(*id, *other), a, b });
                }
            }
        }
        pairs.sort_by(|x, y| x.distance.total_cmp(&y.distance));
        let mut has_replacement = vec![false; group.len()];
        for Pair { a, b, .. } in pairs {
            let is_needed = components[a] != components[b] || !(has_replacement[a] || has_replacement[b]);
            if is_needed && self.has_room(group[a], level) && self.has_room(group[b], level) {
                self.connect(group[a], group[b], level);
                merge(&mut components, a, b);
                (has_replacement[a], has_replacement[b]) = (true, true);
            }
        }
    }

    /// If too few of the saved links of a loaded node could be restored, finds more links for that node.
    pub(crate) fn replenish_loaded(&mut self, codes: &Codes, id: NodeId, level: usize) {
        let nearest = self.descend(codes, codes.link_probe(id), level).map(|nearest| nearest.id);
        let mut starts = self.links(id, level).to_vec();
        starts.extend(nearest.into_iter().chain(self.entry()));
        self.replenish(codes, id, &starts, level);
    }

    /// Finds more links for a node that has very few left, by a search from `starts`.
    fn replenish(&mut self, codes: &Codes, id: NodeId, starts: &[NodeId], level: usize) {
        if self.links(id, level).len() <= self.min_degree() / 2 {
            let candidates = self.candidates(codes, id, starts, level, 2 * self.m);
            self.choose_links(codes, id, &candidates, level);
        }
    }
}

/// Merges the component of member `b` into that of member `a`.
fn merge(components: &mut [usize], a: usize, b: usize) {
    let (kept, replaced) = (components[a], components[b]);
    if kept != replaced {
        for label in components.iter_mut().filter(|label| **label == replaced) {
            *label = kept;
        }
    }
}
