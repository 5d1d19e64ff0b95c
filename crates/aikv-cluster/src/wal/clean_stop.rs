//! The record of a clean stop, which lists the end of each member's log. Nothing else shows that the newest
//! segment is missing or has been shortened, or that a witness is missing.
//!
//! ```text
//! <node ID> <incarnation>
//! <group>-<member> <number of the newest segment> <its length>
//! ```

use super::file_system::OsFiles;
use super::member_files::missing;
use super::node_dir::{list_member_dirs, name_of};
use super::{WalPosition, list_segments};
use crate::node_file::{CLEAN_STOP_FILE, NodeIdentity, corruption_error};
use aikv_sys::file;
use std::io;
use std::path::Path;

fn header(identity: &NodeIdentity) -> String {
    format!("{} {}\n", identity.node_id, identity.incarnation)
}

fn end_of_log(member_dir: &Path) -> io::Result<Option<WalPosition>> {
    let Some(newest) = list_segments(&OsFiles, member_dir)?.pop() else { return Ok(None) };
    let end = |found: std::fs::Metadata| WalPosition { segment_seq: newest.seq, offset: found.len() };
    Ok(file::metadata(&newest.path)?.map(end))
}

/// Writes the record. All WALs must be fsynced and closed.
///
/// # Errors
/// Returns the first I/O error.
pub fn record_clean_stop(dir: &Path, identity: &NodeIdentity) -> io::Result<()> {
    let mut text = header(identity);
    for member_dir in list_member_dirs(dir)? {
        if let Some(WalPosition { segment_seq, offset }) = end_of_log(&member_dir)? {
            text += &format!("{} {segment_seq} {offset}\n", name_of(&member_dir));
        }
    }
    file::write_atomically(&dir.join(CLEAN_STOP_FILE), text.as_bytes())
}

/// Fails if a log ends earlier than it did at the stop. `identity` is the content of the node file. The
/// record proves nothing unless that file is from the same stop. A backup that is copied over this directory
/// leaves the record, and brings the node file of another run, or of this run before the stop.
pub(super) fn check_ends(dir: &Path, identity: &NodeIdentity) -> io::Result<()> {
    if !identity.boot_id.is_empty() {
        return Ok(());
    }
    let path = dir.join(CLEAN_STOP_FILE);
    let text = file::read_text(&path)?.unwrap_or_default();
    for line in text.strip_prefix(&header(identity)).unwrap_or_default().lines() {
        let invalid = || corruption_error(&path, "the file is corrupt. Put it back, or delete it");
        let [name, seq, length] = line.split(' ').collect::<Vec<_>>()[..] else { return Err(invalid()) };
        let (Ok(segment_seq), Ok(offset)) = (seq.parse(), length.parse()) else { return Err(invalid()) };
        let member_dir = dir.join(name);
        if !file::exists(&member_dir)? {
            return Err(missing(&member_dir, "the member's directory is missing"));
        }
        let problem = match end_of_log(&member_dir)? {
            Some(end) if end >= (WalPosition { segment_seq, offset }) => continue,
            Some(end) if end.segment_seq == segment_seq => format!("has only {} bytes", end.offset),
            _ => "is missing".to_owned(),
        };
        let reason =
            format!("the newest WAL segment {problem}, but had {length} bytes when the node stopped");
        return Err(missing(&member_dir.join(format!("log.{seq}.*")), reason));
    }
    Ok(())
}
