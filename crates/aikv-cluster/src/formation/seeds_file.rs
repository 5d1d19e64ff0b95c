//! The seeds file, which holds the `cluster-seeds` of the node's last run, as written, one per line.
//!
//! A node finds its cluster through the topology in its directory, whatever its seeds are. A copy that is
//! meant for another cluster would therefore take the place of the original node.

use crate::node_file::{DiskIntegrity, NodeIdentity, SEEDS_FILE, advise_put_back, corruption_error};
use aikv_sys::file;
use std::io;
use std::path::Path;

/// Checks the directory of a node that has Raft members. Writes nothing.
///
/// # Errors
/// Fails if the directory is a copy, and `seeds` replace all those of its last run.
pub fn check_copy(dir: &Path, seeds: &[String]) -> io::Result<()> {
    let path = dir.join(SEEDS_FILE);
    let Some(text) = file::read_text(&path).map_err(advise_put_back)? else { return Ok(()) };
    let last: Vec<&str> = text.lines().collect();
    let is_same_cluster = last == seeds || seeds.iter().any(|seed| last.contains(&seed.as_str()));
    if is_same_cluster || !matches!(NodeIdentity::read(dir)?, Some((_, DiskIntegrity::Copied))) {
        return Ok(());
    }
    let reason = format!(
        "this directory is a copy, and its last run had the cluster-seeds [{}], which share no entry with \
         [{}]. The node would take the place of its original in that cluster. To fill another cluster, start \
         it empty and use aikv import. To move all nodes, stop the originals for good and delete this file; \
         see \"Move all nodes at once\" in docs/guides/cluster-recovery.md",
        last.join(" "),
        seeds.join(" ")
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
