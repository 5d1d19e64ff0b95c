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
/// The oldest protocol version that this release supports.
pub(crate) const MIN_PROTOCOL_VERSION: ProtocolVersion = ProtocolVersion(4);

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
    let (oldest, newest): (ProtocolVersion, ProtocolVersion) =
        versions.ok_or_else(|| io::Error::other("the peer is not an AiKv cluster node"))?;
    if oldest <= PROTOCOL_VERSION && newest >= MIN_PROTOCOL_VERSION {
        return Ok(());
    }
    let outdated = if newest < MIN_PROTOCOL_VERSION { "the peer" } else { "this node" };
    Err(io::Error::other(format!(
        "the peer supports cluster protocol versions {oldest} to {newest}, and this node supports \
         {MIN_PROTOCOL_VERSION} to {PROTOCOL_VERSION}; upgrade {outdated}"
    )))
}

/// Checks that the node directory is new or has the current format. Writes nothing.
///
/// # Errors
/// Fails if the directory has another format, or if its format cannot be read.
pub(crate) fn check_format(dir: &Path) -> io::Result<()> {
    let path = dir.join(FORMAT_FILE);
    let found = match fs::read_to_string(&path).map(|text| text.trim().parse::<u32>()) {
        Ok(Ok(FORMAT_VERSION)) => return Ok(()),
        Ok(Ok(format)) => format!("format {format}"),
        Ok(Err(_)) => {
            let reason = "invalid format version; restore the directory from a backup";
            return Err(corruption_error(&path, reason));
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Err(_) if dir.join("node").exists() => "no format file".to_owned(),
        Err(_) => return Ok(()),
    };
    let reason = format!(
        "the directory has {found}, and this release reads only format {FORMAT_VERSION}. Start the AiKv \
         build that last ran on it. To move its keys to this release, copy them to a new cluster with aikv \
         --import"
    );
    Err(corruption_error(&path, &reason))
}

/// Runs [`check_format`], and marks a new directory with the current format.
pub(crate) fn claim_node_dir(dir: &Path) -> io::Result<()> {
    check_format(dir)?;
    let path = dir.join(FORMAT_FILE);
    if path.try_exists()? {
        return Ok(());
    }
    file::write_atomically(&path, format!("{FORMAT_VERSION}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_need_a_common_protocol_version() {
        let error = |greeting| check_greeting(greeting).expect_err(greeting).to_string();
        assert!(check_greeting(&greeting()).is_ok() && check_greeting("AIKV/1-99").is_ok());
        assert!(error("AIKV/1-3").ends_with("upgrade the peer"));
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
        fs::write(&format, "3\n").expect("write");
        assert!(error().contains("has format 3"));
        fs::remove_file(&format).expect("remove");
        assert!(error().contains("has no format file") && !format.exists());
    }
}
