//! The seeds file, which holds the `cluster-seeds` of the node's last run, as written, one per line.
//!
//! A node finds its cluster through the topology in its directory, whatever its seeds are. A copy that is
//! meant for another cluster would therefore take the place of the original node. Without seeds, the file is
//! empty, and a copy is recognized by its address. Deleting the file allows one start anywhere.

use crate::node_file::{DiskIntegrity, NodeIdentity, SEEDS_FILE, advise_put_back, corruption_error};
use crate::topology::{NodeAddress, Topology};
use aikv_sys::file;
use std::io;
use std::path::Path;

/// Checks the directory of a node that has Raft members. `is_own` returns true for an address at which this
/// server runs. Writes nothing.
///
/// # Errors
/// Fails if the directory is a copy, and `seeds` replace all those of its last run. If neither run has seeds,
/// fails for a copy that knows other nodes and has another address than in `topology`.
pub fn check_copy(
    dir: &Path,
    seeds: &[String],
    topology: &Topology,
    is_own: impl Fn(&NodeAddress) -> bool,
) -> io::Result<()> {
    let path = dir.join(SEEDS_FILE);
    let Some(text) = file::read_text(&path).map_err(advise_put_back)? else { return Ok(()) };
    let Some((identity, DiskIntegrity::Copied)) = NodeIdentity::read(dir)? else { return Ok(()) };
    let last: Vec<&str> = text.lines().collect();
    let difference = match topology.nodes.get(&identity.node_id).map(|node| &node.address) {
        _ if seeds.iter().any(|seed| last.contains(&seed.as_str())) => return Ok(()),
        _ if last != seeds => {
            format!("the cluster-seeds [{}], which share no entry with [{}]", last.join(" "), seeds.join(" "))
        }
        Some(address) if topology.nodes.len() > 1 && !is_own(address) => {
            format!("another address, {} with port {}", address.host, address.port_for(false))
        }
        _ => return Ok(()),
    };
    let reason = format!(
        "this directory is a copy, and its last run had {difference}. The node would take the place of its \
         original in that cluster. To fill another cluster, start it empty and use aikv import. To move \
         nodes, stop the originals for good and delete this file; see \"Move all nodes at once\" in \
         docs/guides/cluster-recovery.md"
    );
    Err(corruption_error(&path, &reason))
}

/// Durably records the seeds of this run.
///
/// # Errors
/// Fails if the file cannot be read or written.
pub fn store(dir: &Path, seeds: &[String]) -> io::Result<()> {
    let (path, text) = (dir.join(SEEDS_FILE), seeds.join("\n"));
    if file::read_text(&path)?.as_ref() == Some(&text) {
        return Ok(());
    }
    file::write_atomically(&path, text.as_bytes())
}
