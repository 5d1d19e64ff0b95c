//! The versions of the node protocol and of the node directory.
//!
//! The topology records the protocol version of each node. Each metadata entry names the version that its
//! change requires, and every node rejects the entry if the topology lists a node with an older version. The
//! decision depends only on replicated state, so old and new releases reach the same topology. See "Versions
//! and rolling upgrades" in `docs/design/cluster.md`.

use crate::ids::ProtocolVersion;
use crate::node_file::corruption_error;
use aikv_sys::file;
use std::path::Path;
use std::{fs, io};

/// The newest protocol version that this release supports.
pub const PROTOCOL_VERSION: ProtocolVersion = ProtocolVersion(4);
/// The protocol version that added two features for search: the topology stores index definitions, and a node
/// can send a request to all shards.
pub const SEARCH_VERSION: ProtocolVersion = ProtocolVersion(2);
/// The oldest protocol version that this release supports.
const MIN_PROTOCOL_VERSION: ProtocolVersion = ProtocolVersion(1);
/// The protocol version since which a node that joins through `cluster-seeds` can start a new shard.
pub(crate) const GROWTH_VERSION: ProtocolVersion = ProtocolVersion(3);

/// The format version of the node directory. This equals the protocol version, so that an older release
/// refuses a directory on which this release has run. The older release could not use such a directory: the
/// metadata log may hold changes of the newer protocol, and the topology may record that this node
/// understands that protocol.
const FORMAT_VERSION: u32 = PROTOCOL_VERSION.0;
/// The file in the node directory that holds its format version.
pub(crate) const FORMAT_FILE: &str = "format";

/// Returns the first word of the node handshake: `AIKV/<oldest version>-<newest version>`.
pub fn greeting() -> String {
    format!("AIKV/{MIN_PROTOCOL_VERSION}-{PROTOCOL_VERSION}")
}

/// Checks the [`greeting`] of another node.
///
/// # Errors
/// Fails if the two nodes have no protocol version in common.
pub fn check_greeting(greeting: &str) -> io::Result<()> {
    let range = greeting.strip_prefix("AIKV/").and_then(|range| range.split_once('-'));
    let versions = range.and_then(|(oldest, newest)| Some((oldest.parse().ok()?, newest.parse().ok()?)));
    let (oldest, newest) = match versions {
        Some(versions) => versions,
        // Development builds had no protocol version.
        None if greeting == "AIKV" => (ProtocolVersion(0), ProtocolVersion(0)),
        None => return Err(io::Error::other("the peer is not an AiKv cluster node")),
    };
    if oldest <= PROTOCOL_VERSION && newest >= MIN_PROTOCOL_VERSION {
        return Ok(());
    }
    let outdated = if newest < MIN_PROTOCOL_VERSION { "the peer" } else { "this node" };
    Err(io::Error::other(format!(
        "the peer supports cluster protocol versions {oldest} to {newest}, and this node supports \
         {MIN_PROTOCOL_VERSION} to {PROTOCOL_VERSION}; upgrade {outdated}"
    )))
}

/// Checks that this release can read the node directory, and marks the directory with the current format.
///
/// # Errors
/// Fails without changing anything if the directory has an unknown format.
pub(crate) fn claim_node_dir(dir: &Path) -> io::Result<()> {
    let path = dir.join(FORMAT_FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Err(_) if dir.join("node").exists() => {
            return Err(corruption_error(
                &path,
                "the file is missing, so an AiKv build without format versions wrote this directory, and \
                 this release cannot read it; start that build and copy the keys to a new cluster, or \
                 remove the directory to start an empty node",
            ));
        }
        Err(_) => return write_format(&path),
    };
    match text.trim().parse::<u32>() {
        Ok(FORMAT_VERSION) => Ok(()),
        Ok(1..FORMAT_VERSION) => write_format(&path),
        Ok(format) => Err(corruption_error(
            &path,
            &format!(
                "the directory has format {format}, and this release reads formats 1 to {FORMAT_VERSION}; \
                 start the AiKv release that last ran on it"
            ),
        )),
        Err(_) => Err(corruption_error(&path, "invalid format version; restore the directory from a backup")),
    }
}

fn write_format(path: &Path) -> io::Result<()> {
    file::write_atomically(path, format!("{FORMAT_VERSION}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_need_a_common_protocol_version() {
        let error = |greeting| check_greeting(greeting).expect_err(greeting).to_string();
        assert!(check_greeting(&greeting()).is_ok() && check_greeting("AIKV/1-99").is_ok());
        assert!(error("AIKV").ends_with("upgrade the peer"));
        assert!(error("AIKV/98-99").ends_with("upgrade this node"));
        assert_eq!(error("GET"), "the peer is not an AiKv cluster node");
    }

    #[test]
    fn directory_of_another_format_is_rejected() {
        let temp = tempfile::tempdir().expect("temp dir");
        let (dir, format) = (temp.path(), temp.path().join(FORMAT_FILE));
        let error = || claim_node_dir(dir).expect_err("another format").to_string();
        claim_node_dir(dir).expect("empty directory");
        fs::write(dir.join("node"), "").expect("write");
        claim_node_dir(dir).expect("current format");
        fs::write(&format, "1\n").expect("write");
        claim_node_dir(dir).expect("older format");
        assert_eq!(fs::read_to_string(&format).expect("read"), format!("{FORMAT_VERSION}\n"));
        fs::write(&format, "99\n").expect("write");
        assert!(error().contains("has format 99"));
        fs::remove_file(&format).expect("remove");
        assert!(error().contains("without format versions") && !format.exists());
    }
}
