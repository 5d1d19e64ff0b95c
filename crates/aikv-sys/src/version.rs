//! The version numbers that the server reports. This is their only definition.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::OnceLock;

/// The Redis version that AiKv reports. Clients use it to decide which features are available.
pub const REDIS_VERSION: &str = "8.12.2";
/// The version of AiKv itself.
pub const AIKV_VERSION: &str = env!("CARGO_PKG_VERSION");

/// [`REDIS_VERSION`] in the numeric form that scripts see, with one byte per component.
pub const REDIS_VERSION_NUMBER: u32 = pack_version(REDIS_VERSION.as_bytes());

/// The Valkey version that is reported to scripts.
pub const VALKEY_VERSION: &str = "9.1.0";
/// [`VALKEY_VERSION`] in the numeric form that scripts see.
pub const VALKEY_VERSION_NUMBER: u32 = pack_version(VALKEY_VERSION.as_bytes());

/// A version of the node protocol, the node directory and the Raft logs. Commands and replicated options name
/// the version that they need, so that nothing enters a log that a node cannot apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The requirement of a feature that every supported release has.
    pub const ANY: ClusterVersion = ClusterVersion(1);
    /// The version of release 0.2.0.
    pub const V6: ClusterVersion = ClusterVersion(6);
    /// The version of release 0.3.0.
    pub const V7: ClusterVersion = ClusterVersion(7);
    /// The version of a standalone server, which may use every feature.
    pub const STANDALONE: ClusterVersion = ClusterVersion(u32::MAX);
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

static GIT_COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit of this build. Only the binary knows it, so that a commit recompiles no library.
pub fn set_git_commit(commit: &'static str) {
    GIT_COMMIT.get_or_init(|| commit);
}

/// Returns the abbreviated commit of this build, or zeros if it is unknown.
pub fn git_commit() -> &'static str {
    GIT_COMMIT.get().unwrap_or(&"00000000")
}

const fn pack_version(text: &[u8]) -> u32 {
    let (mut packed, mut part, mut at) = (0, 0, 0);
    while at < text.len() {
        match text[at] {
            b'.' => {
                packed = (packed | part) << 8;
                part = 0;
            }
            digit => part = part * 10 + (digit - b'0') as u32,
        }
        at += 1;
    }
    packed | part
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_packs_one_byte_per_component() {
        assert_eq!(pack_version(b"7.4.1"), 0x0007_0401);
        assert_eq!(pack_version(b"8.12.3"), 0x0008_0c03);
    }
}
