//! Saves the links of a graph, and validates and restores saved links.
//!
//! The serialized form is a version byte, followed by the nodes. A node is its number of levels in one byte,
//! and for each level a `u16` count and that many `u32` positions. All numbers are little-endian.

use crate::code::Codes;
use crate::graph::{Graph, MAX_LEVEL};
use crate::{NodeId, VectorIndex, mix};
use std::fmt;

const VERSION: u8 = 1;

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

pub(crate) fn encode(index: &VectorIndex) -> Vec<u8> {
    let mut positions = vec![0u32; index.codes().rows()];
    index.ids().zip(0..).for_each(|(id, position)| positions[id.index()] = position);
    let mut bytes = vec![VERSION];
    for id in index.ids() {
        bytes.push(index.levels(id) as u8);
        for level in 0..index.levels(id) {
            let links = index.links(id, level);
            bytes.extend((links.len() as u16).to_le_bytes());
            bytes.extend(links.iter().flat_map(|link| positions[link.index()].to_le_bytes()));
        }
    }
    bytes
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<SavedNode>, InvalidGraph> {
    let mut rest = bytes.strip_prefix(&[VERSION]).ok_or(InvalidGraph)?;
    let mut nodes = Vec::new();
    while let Some(&levels) = rest.split_off_first() {
        let levels: Option<_> = (0..levels).map(|_| decode_links(&mut rest)).collect();
        nodes.push(SavedNode { levels: levels.ok_or(InvalidGraph)? });
    }
    Ok(nodes)
}

fn decode_links(input: &mut &[u8]) -> Option<Vec<u32>> {
    let (count, rest) = input.split_first_chunk()?;
    let (links, rest) = rest.split_at_checked(4 * usize::from(u16::from_le_bytes(*count)))?;
    *input = rest;
    Some(links.as_chunks().0.iter().map(|link| u32::from_le_bytes(*link)).collect())
}

/// Returns true if every link leads to another node on its level, and has a counterpart in that node.
///
/// A checksum in which the two directions cancel out tests the symmetry. [`restore`] does not rely on it.
pub(crate) fn is_consistent(nodes: &[SavedNode]) -> bool {
    let mut balance = 0u64;
    for (node, from) in nodes.iter().zip(0u32..) {
        for (level, links) in node.levels.iter().enumerate() {
            for &to in links {
                if to == from || nodes.get(to as usize).is_none_or(|target| target.levels.len() <= level) {
                    return false;
                }
                let hash = |a: u32, b: u32| mix(mix((u64::from(a) << 32) | u64::from(b)) ^ level as u64);
                balance = balance.wrapping_add(hash(from, to)).wrapping_sub(hash(to, from));
            }
        }
    }
    balance == 0 && nodes.iter().all(|node| node.levels.len() <= MAX_LEVEL + 1)
}

/// Copies consistent links into an empty graph. Links to missing nodes are dropped, and so are those that
/// exceed the capacity of a node, which Redis allows.
pub(crate) fn restore(graph: &mut Graph, codes: &Codes, saved: &[SavedNode], ids: &[Option<NodeId>]) {
    let present = || saved.iter().zip(ids).filter_map(|(node, id)| Some((node, (*id)?)));
    for (node, id) in present() {
        graph.add_node(id, node.levels.len());
        for (level, links) in node.levels.iter().enumerate() {
            for link in links.iter().filter_map(|position| ids[*position as usize]) {
                if graph.has_room(id, level) && !graph.links(id, level).contains(&link) {
                    graph.push_link(id, link, level);
                }
            }
        }
    }
    for (node, id) in present() {
        for level in 0..node.levels.len() {
            let links = graph.links(id, level).iter().copied();
            let one_way: Vec<NodeId> =
                links.filter(|link| !graph.links(*link, level).contains(&id)).collect();
            one_way.into_iter().for_each(|link| graph.remove_link(id, link, level));
        }
    }
    for (node, id) in present() {
        for (level, links) in node.levels.iter().enumerate() {
            if graph.links(id, level).len() < links.len() {
                let nearest = graph.descend(codes, codes.get(id), level).map(|nearest| nearest.id);
                let mut starts = graph.links(id, level).to_vec();
                starts.extend(nearest.into_iter().chain(graph.entry()));
                graph.replenish(codes, id, &starts, level);
            }
        }
    }
}
