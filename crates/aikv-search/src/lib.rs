//! The indexes, query language and aggregation pipeline of AiKv.
#![forbid(unsafe_code)]

#[macro_use]
mod keyword;

pub mod aggregate;
pub mod analysis;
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
