//! The indexes, query language and aggregation pipeline of AiKv.
//!
//! - [`index::Index`] holds the documents that a [`schema::Schema`] describes. [`analysis`] splits their text
//!   into terms.
//! - [`args::Arguments`] is the cursor with which every FT.* command reads its options.
//! - [`query`] parses the query language, and an [`exec::Execution`] finds and ranks the matches.
//! - [`aggregate`] and [`expr`] turn matches into the rows of FT.AGGREGATE and FT.HYBRID.
//! - [`highlight`] and [`spelling`] implement HIGHLIGHT, SUMMARIZE and FT.SPELLCHECK.
//!
//! A write is visible to the next query. Long work is resumable, and the index may change between two calls.
//! Each call gets a [`Budget`](aikv_sys::budget::Budget) that determines when to pause.
//!
//! The crate knows no keyspace, protocol, configuration, file or clock. An index stores no copy of its
//! documents, and reads them through the traits in [`document`].
#![forbid(unsafe_code)]

#[macro_use]
mod keyword;

pub mod aggregate;
pub mod analysis;
pub mod args;
pub mod document;
pub mod exec;
pub mod expr;
pub mod highlight;
pub mod index;
pub mod query;
pub mod schema;
pub mod spelling;
mod text_clauses;
pub mod work;
