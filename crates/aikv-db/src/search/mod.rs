//! The search indexes of a server, kept up to date with the keyspace. The engine is in `aikv-search`.
//!
//! - `catalog`: all indexes, their names, and the code that applies the keyspace's change log to them.
//! - `entry`: one index, and the code that indexes one key.
//! - `backlog`: the keys that an index has yet to read.
//! - `throttle`: pauses indexing when memory runs out.
//! - `definition`: the arguments of FT.CREATE.
//! - `document`: reads hashes and JSON values for the engine and for replies.
//! - `saved`: stores index definitions and vector graphs in files.
//!
//! This layer has no clock. Long work is done in steps, which the server repeats until a time slice ends.

pub mod aggregation;
mod backlog;
mod catalog;
pub mod cursors;
pub mod definition;
pub mod dictionary_rdb;
mod document;
mod entry;
mod field_expiry;
mod path_budget;
mod prefixes;
pub mod saved;
mod scan;
mod throttle;

pub use catalog::{Catalog, FlushPolicy, Goal, IndexId, Readiness, delete_keys};
pub use document::{JsonFormat, KeyDocument, KeyDocuments, ReturnedField};
pub use entry::CatalogEntry;
pub use throttle::Pause;

use aikv_search::args::{ArgError, quoted};
use aikv_search::expr::ExprError;

/// The arguments of FT.CREATE after the index name, followed by the fields that FT.ALTER has added.
pub type Definition = Vec<Vec<u8>>;

/// The reason why the catalog rejects a change. `Display` writes the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SearchError {
    /// The name of a new index is taken.
    #[error("SEARCH_INDEX_EXISTS Index already exists")]
    IndexExists,
    /// The name of a new alias is taken.
    #[error("SEARCH_INDEX_EXISTS Alias already exists")]
    AliasExists,
    /// The index has been dropped.
    #[error("SEARCH_INDEX_NOT_FOUND Index not found")]
    UnknownIndex,
    /// The arguments of FT.CREATE or FT.ALTER are invalid.
    #[error(transparent)]
    Definition(#[from] ArgError),
    /// The FILTER expression of FT.CREATE is invalid.
    #[error(transparent)]
    Filter(#[from] ExprError),
    /// A query cannot wait until the index is up to date. The code is not LOADING, on which clients repeat a
    /// whole transaction, including the writes that have succeeded.
    #[error("ERR The index is still being built")]
    Building,
    /// The index is not up to date and cannot catch up.
    #[error(transparent)]
    Paused(#[from] Pause),
    /// The memory of this node keeps this key out of the index. A user of an index may read all of
    /// its keys, so the reply can name the key. The server log must not.
    #[error(
        "OOM The index is incomplete, because the server has too little memory to index the key '{}'. Add \
         memory, or split or delete the key",
        quoted(.0)
    )]
    Starved(Vec<u8>),
}
