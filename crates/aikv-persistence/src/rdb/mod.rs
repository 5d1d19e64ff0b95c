//! The RDB snapshot format of Redis, and `DUMP` payloads, which encode a single value in the same way. This
//! module writes to any `Write` and reads incrementally from any `Read`. Files, forking and scheduling are
//! handled by `manager`.
//!
//! - `format`: opcodes, type numbers and versions. `output`, `input`: lengths and strings.
//! - `encode`, `decode`: values. `stream`: stream values. `array`: array values. `module_value`: values of
//!   module types. `legacy`: ziplists and zipmaps. `search_data`: the definitions of search indexes.
//! - `write`, `read`: complete RDB files. `streaming_loader`: an RDB that arrives in chunks.
//! - `items`: the contents of an RDB for code that does not load it into a keyspace.
//! - `probe`: searches the decoded strings for a text.
//! - `dump`: `DUMP` and `RESTORE` payloads. `check`: the `aikv check rdb` report.
//! - `template`: the hash templates of Redis 8.10. `bitmap`: the Roaring bitmaps of Redis 8.12. `compressed`:
//!   the compressed files of Valkey 9.2. `unsupported`: the messages for features of other servers.

mod array;
mod bitmap;
pub mod check;
mod compressed;
mod decode;
pub mod dump;
mod encode;
pub mod format;
mod input;
pub mod items;
mod legacy;
mod module_value;
mod output;
pub mod probe;
pub mod read;
mod search_data;
pub mod skim;
mod stream;
pub mod streaming_loader;
mod template;
#[cfg(test)]
mod tests;
mod unsupported;
pub mod write;

pub use output::Compression;
pub use read::{AccessInfo, RdbLoadStatus, RdbLoader, RdbVisitor};
pub use streaming_loader::StreamingLoader;
pub(crate) use write::Unseekable;
pub use write::{AccessInfoKind, RdbContent, RdbPurpose, RdbWriteOptions, VersionPolicy};
pub use write::{SaveObserver, write};

use aikv_sys::crash::Excerpt;
use std::borrow::Cow;
use std::fmt;
use std::io;

/// An error in an RDB file or `DUMP` payload, with its location.
#[derive(Debug)]
pub struct RdbError {
    /// Byte offset at which the error was detected.
    pub(crate) offset: u64,
    /// The cause of the error.
    pub kind: RdbErrorKind,
    /// The key whose value has the error. `None` for other errors, and if user data is hidden.
    key: Option<Box<Excerpt>>,
}

/// The cause of an [`RdbError`].
#[derive(Debug)]
pub enum RdbErrorKind {
    /// Reading from the source failed.
    Io(io::Error),
    /// The data is truncated.
    UnexpectedEof,
    /// The data is malformed.
    Corrupt(Cow<'static, str>),
    /// The data may be valid but cannot be loaded. For example, it needs an unknown module or a newer
    /// version, or it has more databases than the server.
    Rejected(String),
}

impl RdbErrorKind {
    /// Returns the error for an unknown opcode, type, encoding or version.
    fn unknown(what: &str, number: impl fmt::Display) -> RdbErrorKind {
        RdbErrorKind::Corrupt(Cow::Owned(format!("Unknown RDB {what} {number}")))
    }
}

impl fmt::Display for RdbErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RdbErrorKind::Io(error) => write!(f, "Read error: {error}"),
            RdbErrorKind::UnexpectedEof => f.write_str("Unexpected end of the data"),
            RdbErrorKind::Corrupt(text) => f.write_str(text),
            RdbErrorKind::Rejected(text) => f.write_str(text),
        }
    }
}

impl RdbError {
    pub(crate) fn new(offset: u64, kind: RdbErrorKind) -> RdbError {
        RdbError { offset, kind, key: None }
    }

    /// Returns the words that start a message about the file, which depend on whether the file is damaged.
    pub(crate) fn headline(&self) -> &'static str {
        match self.kind {
            RdbErrorKind::Corrupt(_) | RdbErrorKind::UnexpectedEof => "Corrupted data file",
            RdbErrorKind::Io(_) | RdbErrorKind::Rejected(_) => "Cannot load",
        }
    }
}

impl fmt::Display for RdbError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.as_ref().map(|key| format!(" in the key {key}")).unwrap_or_default();
        match self.kind {
            // The text can end with the operator's next step.
            RdbErrorKind::Rejected(_) => write!(f, "{} (at offset {}{key})", self.kind, self.offset),
            _ => write!(f, "{} at offset {}{key}", self.kind, self.offset),
        }
    }
}

impl std::error::Error for RdbError {}
