//! The search indexes of a server, kept up to date with the keyspace. The engine is in `aikv-search`.
//!
//! - `catalog`: all indexes, their names, and the code that applies the keyspace's change log to them.
//! - `entry`: one index, with its scan of the existing keys.
//! - `definition`: the arguments of FT.CREATE.
//! - `document`: reads hashes and JSON values for the engine and for replies.
//! - `saved`: stores index definitions and vector graphs in files.
//!
//! This layer has no clock. Long work is done in steps, which the server repeats until a time slice ends.

pub mod aggregation;
mod catalog;
pub mod cursors;
pub mod definition;
pub mod dictionary_rdb;
mod document;
mod entry;
mod field_expiry;
mod path_allowance;
mod prefixes;
pub mod saved;

pub use catalog::{Catalog, FlushPolicy, IndexId, Readiness, delete_keys};
pub use document::{JsonFormat, KeyDocument, ReturnedField};
pub use entry::CatalogEntry;

use std::borrow::Cow;
use std::fmt::Display;

/// The arguments of FT.CREATE after the index name, followed by the fields that FT.ALTER has added.
pub type Definition = Vec<Vec<u8>>;

/// An error of a search command, holding the text for the client. As in Redis, the text has no error code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SearchError(pub Cow<'static, str>);

impl SearchError {
    pub(crate) const fn new(text: &'static str) -> SearchError {
        SearchError(Cow::Borrowed(text))
    }

    pub fn text(text: impl Display) -> SearchError {
        SearchError(Cow::Owned(text.to_string()))
    }
}

/// The reason why the argument of an option is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArgError {
    #[error("Expected an argument, but none provided")]
    Missing,
    #[error("Could not convert argument to expected type")]
    Malformed,
    #[error("Value is outside acceptable bounds")]
    OutOfRange,
    #[error("Unknown argument")]
    Unknown,
}

impl ArgError {
    /// Returns the error for the client.
    pub fn for_option(self, option: impl Display) -> SearchError {
        SearchError::text(format_args!("Bad arguments for {option}: {self}"))
    }
}

/// Parses the argument of an option as an integer that is at least `min`.
pub fn parse_count(arg: Option<&[u8]>, min: usize) -> Result<usize, ArgError> {
    let number = aikv_sys::util::num::parse_i64(arg.ok_or(ArgError::Missing)?).ok_or(ArgError::Malformed)?;
    usize::try_from(number).ok().filter(|count| *count >= min).ok_or(ArgError::OutOfRange)
}

/// Parses the argument of an option as a finite number.
pub fn parse_number(arg: Option<&[u8]>) -> Result<f64, ArgError> {
    let number = aikv_sys::util::num::parse_f64(arg.ok_or(ArgError::Missing)?);
    number.filter(|number| number.is_finite()).ok_or(ArgError::Malformed)
}

/// Returns client input for an error message, shortened if it is long.
pub fn quoted(bytes: &[u8]) -> Cow<'_, str> {
    const MAX_BYTES: usize = 256;
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_BYTES)])
}
