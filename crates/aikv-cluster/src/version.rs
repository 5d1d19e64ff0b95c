//! The versions of the node protocol and of the node directory.
//!
//! One series of numbers serves three purposes. A release supports a range of *protocol versions*. The
//! *format* of a directory is the oldest version that may run on it. The *cluster version* in the topology
//! selects the features in use, and never exceeds the format of any node. See "Versions and rolling upgrades"
//! in `docs/design/cluster.md`.

use crate::ids::ClusterVersion;
use crate::node_file::{advise_put_back, corruption_error};
use aikv_sys::file;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::{fs, io};

/// The newest protocol version that this release supports.
pub const PROTOCOL_VERSION: ClusterVersion = ClusterVersion::V7;
/// The oldest protocol version that this release supports. Its features are used at any cluster version,
/// because every peer has them.
pub const MIN_PROTOCOL_VERSION: ClusterVersion = ClusterVersion::V6;
/// The version of release 0.1.0. This is the oldest format that opens, and the version of an empty topology,
/// on which stored entries must replay as they first did. No release may therefore raise it.
pub const FIRST_VERSION: ClusterVersion = ClusterVersion(5);

/// The file in the node directory that holds its format version.
pub(crate) const FORMAT_FILE: &str = "format";

/// The versions of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVersions {
    /// The newest protocol version of the running release.
    pub release: ClusterVersion,
    /// The format of the node directory. No older release starts on it.
    pub format: ClusterVersion,
}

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
    let versions = range
        .and_then(|(oldest, newest)| Some([oldest.parse().ok()?, newest.parse().ok()?].map(ClusterVersion)));
    let [oldest, newest] =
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

/// Returns the format of a node directory, or `None` if the directory is new. Writes nothing.
///
/// # Errors
/// Fails if a release of the version `release` must not run on the directory, or if the format is unreadable.
pub fn check_format(dir: &Path, release: ClusterVersion) -> io::Result<Option<ClusterVersion>> {
    let path = dir.join(FORMAT_FILE);
    let found = match fs::read_to_string(&path).map(|text| text.trim().parse().map(ClusterVersion)) {
        Ok(Ok(format)) if (FIRST_VERSION..=release).contains(&format) => return Ok(Some(format)),
        Ok(Ok(format)) => format!("format {format}"),
        Ok(Err(_)) => {
            let reason = "invalid format version; restore the directory from a backup";
            return Err(corruption_error(&path, reason));
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(advise_put_back(file::error_at("read", &path)(error)));
        }
        Err(_) if file::exists(&dir.join("node"))? => "no format file".to_owned(),
        Err(_) => return Ok(None),
    };
    let reason = format!(
        "the directory has {found}, and this release reads only the formats {FIRST_VERSION} to \
         {release}. Put the file back if it was lost, or start the AiKv build that last ran here. \
         To move its keys to this release, copy them to a new cluster with aikv import"
    );
    Err(corruption_error(&path, &reason))
}

/// Stores the format of a node directory durably.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_format(dir: &Path, format: ClusterVersion) -> io::Result<()> {
    file::write_atomically(&dir.join(FORMAT_FILE), format!("{format}\n").as_bytes())
}

/// Runs [`check_format`], and returns the format with which the node runs. A new directory gets that of the
/// release. An old one gets at least [`MIN_PROTOCOL_VERSION`], because the node writes that version's data.
///
/// # Errors
/// Fails like [`check_format`] and [`write_format`].
pub fn claim_node_dir(dir: &Path, release: ClusterVersion) -> io::Result<ClusterVersion> {
    file::create_dirs_durably(dir)?;
    match check_format(dir, release)? {
        Some(format) if format >= MIN_PROTOCOL_VERSION => Ok(format),
        Some(_) => write_format(dir, MIN_PROTOCOL_VERSION).map(|()| MIN_PROTOCOL_VERSION),
        None => write_format(dir, release).map(|()| release),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_need_a_common_protocol_version() {
        let error = |greeting| check_greeting(greeting).expect_err(greeting).to_string();
        assert!(check_greeting(&greeting()).is_ok() && check_greeting("AIKV/1-99").is_ok());
        assert!(check_greeting("AIKV/5-6").is_ok());
        assert!(error("AIKV/5-5").ends_with("upgrade the peer"));
        assert!(error("AIKV/98-99").ends_with("upgrade this node"));
        assert_eq!(error("GET"), "the peer is not an AiKv cluster node");
    }

    #[test]
    fn old_directory_gets_only_the_format_of_the_oldest_peer() {
        let temp = tempfile::tempdir().expect("temp dir");
        for format in [FIRST_VERSION, MIN_PROTOCOL_VERSION] {
            write_format(temp.path(), format).expect("write");
            assert_eq!(claim_node_dir(temp.path(), PROTOCOL_VERSION).ok(), Some(MIN_PROTOCOL_VERSION));
            assert_eq!(check_format(temp.path(), PROTOCOL_VERSION).ok(), Some(Some(MIN_PROTOCOL_VERSION)));
        }
    }

    #[test]
    fn directory_of_another_format_is_rejected() {
        let temp = tempfile::tempdir().expect("temp dir");
        let (dir, format) = (temp.path(), temp.path().join(FORMAT_FILE));
        let error = || claim_node_dir(dir, PROTOCOL_VERSION).expect_err("another format").to_string();
        claim_node_dir(dir, PROTOCOL_VERSION).expect("empty directory");
        fs::write(dir.join("node"), "").expect("write");
        claim_node_dir(dir, PROTOCOL_VERSION).expect("current format");
        fs::write(&format, "3\n").expect("write");
        assert!(error().contains("has format 3"));
        fs::remove_file(&format).expect("remove");
        assert!(error().contains("has no format file") && !format.exists());
    }
}
