//! The operations that differ between operating systems. Both implementations export the same items, which
//! are documented in the Linux one. See `docs/design/platforms.md`.
//!
//! The POSIX implementation serves macOS. The feature `posix` selects it on Linux too, so that the tests can
//! run it.

#[cfg_attr(all(target_os = "linux", not(feature = "posix")), path = "linux/mod.rs")]
#[cfg_attr(not(all(target_os = "linux", not(feature = "posix"))), path = "posix.rs")]
mod system;

pub use system::*;

/// The result of [`lock_name`].
pub(crate) enum NameClaim {
    /// The lock lasts until the directory is closed, and this file if there is one.
    Held(Option<std::fs::File>),
    /// The owner of the lock has passed this tag.
    Busy(u16),
}
