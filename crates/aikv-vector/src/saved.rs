//! Saves and restores the links of a graph.
//!
//! A vector set restores its [`SavedNode`]s in one call. That call validates the links and keeps their order,
//! so that a replica has the same graph as its primary. For a search index, in contrast, the graph is only a
//! cache. That graph is saved from a [`GraphSnapshot`] and restored node by node with a [`GraphImport`].
//!
//! The serialized form of a snapshot is a version byte, followed by the nodes. A node starts with one byte
//! that holds its number of levels. Each level consists of a `u16` count of neighbors, followed by the
//! position of each neighbor as a `u32`. A position is an index into the list of nodes in the snapshot. All
//! numbers are little-endian.

use crate::code::Codes;
use crate::graph::{Graph, MAX_LEVEL};
use crate::{Metric, NodeId, VectorIndex, mix};
use std::fmt;
use std::hint::select_unpredictable;

/// An import copies nothing if more than one in this many saved nodes has lost its vector. A repair cannot
/// replace a path through several missing nodes, and such paths are then common.
const NODES_PER_MISSING_NODE: usize = 8;

/// Returns the version of the snapshots of an index. An import ignores any other version, so that the owner
/// builds a new graph. Both versions have one layout, but version 1 chose links by the inner product itself.
pub(crate) fn version(metric: Metric) -> u8 {
    if metric == Metric::InnerProduct { 2 } else { 1 }
}

/// Saved links are corrupt, or do not belong to the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidGraph;

impl fmt::Display for InvalidGraph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the saved vector graph is invalid")
    }
}

impl std::error::Error for InvalidGraph {}

/// The saved links of one node.
#[derive(Clone, Debug, Default)]
pub struct SavedNode {
    /// For each level from 0 upward, the positions of the neighbors. An unlinked node has no levels.
    pub levels: Vec<Vec<u32>>,
}

/// The links of an index at one moment. Taking a snapshot copies no links, and any thread can encode it.
pub struct GraphSnapshot {
    pub(crate) graph: Graph,
    pub(crate) version: u8,
}

impl GraphSnapshot {
    /// Returns the linked nodes in the order in which they are encoded.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.graph.ids()
    }

    /// Appends the links in the format that [`GraphImport`] reads.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut positions = vec![0u32; self.ids().last().map_or(0, |id| id.index() + 1)];
        for (id, position) in self.ids().zip(0..) {
            positions[id.index()] = position;
        }
        out.push(self.version);
        for id in self.ids() {
            out.push(self.graph.levels(id) as u8);
            for level in 0..self.graph.levels(id) {
                let links = self.graph.links(id, level);
                out.extend((links.len() as u16).to_le_bytes());
                for link in links {
                    out.extend(positions[link.index()].to_le_bytes());
                }
            }
        }
    }
}

/// Restores an encoded [`GraphSnapshot`] in small steps, between which vectors may be added and removed.
///
/// A link is created in both directions when the second of its two nodes is read. The graph is therefore
/// valid after every step, whatever the input. Do not search the graph before the last step, however, because
/// links are still missing.
///
/// The neighbors of a node whose vector is gone are linked to each other, as after a removal. If too many
/// vectors are gone, all others stay unlinked, so that the owner builds a new graph.
#[derive(Default)]
pub struct GraphImport {
    /// The number of bytes that have been read after the version.
    offset: usize,
    /// The position of the next node.
    position: usize,
    /// The offsets of the saved nodes whose vectors are gone.
    missing: Vec<usize>,
    /// The nodes for which some saved links could not be restored.
    damaged: Vec<NodeId>,
}

/// The result of [`GraphImport::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportStep {
    /// The links of one node were copied, which takes about a microsecond.
    Copied,
    /// Links to a missing node were replaced, which can take as long as a search.
    Repaired,
    /// No node is left to copy or repair.
    Finished,
}

impl GraphImport {
    /// Handles one node. `nodes` holds the current ID of each saved node, or `None` if its vector is gone.
    /// The import stops reading at malformed data, and the remaining vectors stay unlinked.
    pub fn step(&mut self, index: &mut VectorIndex, saved: &[u8], nodes: &[Option<NodeId>]) -> ImportStep {
        let is_usable = saved.first() == Some(&version(index.options().metric));
        if !is_usable || (self.position == 0 && is_outdated(nodes)) {
            return ImportStep::Finished;
        }
        if self.position < nodes.len() {
            let is_valid = self.copy_next(index, saved, nodes).is_some();
            self.position = if is_valid { self.position + 1 } else { nodes.len() };
            return ImportStep::Copied;
        }
        if let Some(offset) = self.missing.pop() {
            if let (Some((graph, codes)), Some(node)) = (index.graph_mut(), EncodedNode::read(saved, offset))
            {
                node.reconnect_neighbors(graph, codes, nodes);
            }
            return ImportStep::Repaired;
        }
        let Some(id) = self.damaged.pop() else { return ImportStep::Finished };
        if let Some((graph, codes)) = index.graph_mut() {
            for level in 0..graph.levels(id) {
                graph.replenish_loaded(codes, id, level);
            }
        }
        ImportStep::Repaired
    }

    /// Returns `None` if the data is malformed.
    fn copy_next(&mut self, index: &mut VectorIndex, saved: &[u8], nodes: &[Option<NodeId>]) -> Option<()> {
        let EncodedNode { levels, end } = EncodedNode::read(saved, self.offset)?;
        let offset = std::mem::replace(&mut self.offset, end);
        let Some(id) = nodes[self.position].filter(|id| !levels.is_empty() && index.take_unlinked(*id))
        else {
            self.missing.push(offset);
            return Some(());
        };
        let (graph, _) = index.graph_mut()?;
        graph.add_node(id, levels.len());
        let mut is_damaged = false;
        for (level, links) in levels.into_iter().enumerate() {
            for position in positions(links) {
                match nodes.get(position).copied().flatten() {
                    Some(_) if position >= self.position => {}
                    Some(other) if can_connect(graph, id, other, level) => graph.connect(id, other, level),
                    _ => is_damaged = true,
                }
            }
        }
        self.damaged.extend(is_damaged.then_some(id));
        Some(())
    }
}

fn is_outdated(nodes: &[Option<NodeId>]) -> bool {
    nodes.iter().filter(|id| id.is_none()).count() > nodes.len() / NODES_PER_MISSING_NODE
}

/// One node of an encoded [`GraphSnapshot`].
struct EncodedNode<'a> {
    /// For each level from 0 upward, the positions of the neighbors.
    levels: Vec<&'a [[u8; 4]]>,
    /// The offset of the next node.
    end: usize,
}

impl EncodedNode<'_> {
    /// Returns `None` if the data is malformed. Offsets do not count the version.
    fn read(saved: &[u8], offset: usize) -> Option<EncodedNode<'_>> {
        let (&levels, mut rest) = saved.get(1 + offset..)?.split_first()?;
        let levels = Some(usize::from(levels)).filter(|levels| *levels <= MAX_LEVEL + 1)?;
        let levels = (0..levels).map(|_| take_links(&mut rest)).collect::<Option<_>>()?;
        Some(EncodedNode { levels, end: saved.len() - 1 - rest.len() })
    }

    /// Repairs the graph as if this node had just been removed from it.
    fn reconnect_neighbors(&self, graph: &mut Graph, codes: &Codes, nodes: &[Option<NodeId>]) {
        for (level, links) in self.levels.iter().enumerate() {
            let ids =
                positions(links).take(graph.capacity(level)).filter_map(|position| *nodes.get(position)?);
            let mut neighbors: Vec<NodeId> = ids.filter(|id| graph.levels(*id) > level).collect();
            neighbors.sort_unstable();
            neighbors.dedup();
            graph.reconnect(codes, &neighbors, level);
        }
    }
}

fn positions(links: &[[u8; 4]]) -> impl Iterator<Item = usize> {
    links.iter().map(|link| u32::from_le_bytes(*link) as usize)
}

fn take_links<'a>(input: &mut &'a [u8]) -> Option<&'a [[u8; 4]]> {
    let (count, rest) = input.split_first_chunk()?;
    let (links, rest) = rest.split_at_checked(4 * usize::from(u16::from_le_bytes(*count)))?;
    *input = rest;
    Some(links.as_chunks().0)
}

fn can_connect(graph: &Graph, id: NodeId, other: NodeId, level: usize) -> bool {
    other != id
        && graph.levels(other) > level
        && graph.has_room(id, level)
        && graph.has_room(other, level)
        && !graph.has_link(id, other, level)
}

/// Returns true if every link is valid: its target is not the node itself, exists on the link's level, and
/// links back.
///
/// The symmetry is tested with a checksum, in which the two directions of a link cancel out. Crafted input
/// could pass that test, so [`restore`] also removes one-way links.
pub(crate) fn is_consistent(nodes: &[SavedNode]) -> bool {
    let mut balance = 0u64;
    for (node, from) in nodes.iter().zip(0u32..) {
        for (level, links) in node.levels.iter().enumerate() {
            let level_hash = mix(level as u64);
            for &to in links {
                if to == from || nodes.get(to as usize).is_none_or(|target| target.levels.len() <= level) {
                    return false;
                }
                let pair = (u64::from(from.min(to)) << 32) | u64::from(from.max(to));
                let hash = mix(pair ^ level_hash);
                balance = balance.wrapping_add(select_unpredictable(from < to, hash, hash.wrapping_neg()));
            }
        }
    }
    balance == 0 && nodes.iter().all(|node| node.levels.len() <= MAX_LEVEL + 1)
}

/// Copies links that passed `is_consistent` into an empty graph. The position of a node in `saved` becomes
/// its ID. A file from Redis can hold more links for a node than this graph has room for. The excess links
/// are dropped.
pub(crate) fn restore(graph: &mut Graph, codes: &Codes, saved: &[SavedNode]) {
    let nodes = || saved.iter().zip((0..).map(NodeId));
    // The last list in which each node has occurred, by which a repeated link is recognized.
    let mut last_list = vec![None; saved.len()];
    for (node, id) in nodes() {
        graph.add_node(id, node.levels.len());
        for (level, links) in node.levels.iter().enumerate() {
            let list = Some((id, level as u8));
            let is_new = |link: &NodeId| std::mem::replace(&mut last_list[link.index()], list) != list;
            graph.push_links(id, links.iter().copied().map(NodeId).filter(is_new), level);
        }
    }
    for (node, id) in nodes() {
        for level in 0..node.levels.len() {
            let links = graph.links(id, level).iter().copied();
            let one_way: Vec<NodeId> = links.filter(|link| !graph.has_link(*link, id, level)).collect();
            for link in one_way {
                graph.remove_link(id, link, level);
            }
        }
    }
    for (node, id) in nodes() {
        for (level, links) in node.levels.iter().enumerate() {
            if graph.links(id, level).len() < links.len() {
                graph.replenish_loaded(codes, id, level);
            }
        }
    }
}
