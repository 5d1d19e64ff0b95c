//! The pipeline of FT.AGGREGATE and FT.HYBRID.
//!
//! [`Steps`] are the parsed arguments. A [`Plan`] binds the property names in those steps to columns, and
//! lists the [`Input`]s that the caller must read from each document. The values read from one document form
//! an input row. A [`Pipeline`] needs only the input rows and not the documents, so it can run on any node of
//! a cluster.

mod arguments;
mod codec;
mod group;
mod hybrid;
mod pipeline;
mod plan;
mod reducer;
mod sort;
mod steps;
#[cfg(test)]
mod tests;
mod value;

pub use arguments::Arguments;
pub use codec::{decode_row, encode_rows};
pub use hybrid::{Hybrid, Ranking};
pub use pipeline::{Limits, Output, Pipeline, RowSource};
pub use plan::{Cell, Input, Plan, Property, Source};
pub use steps::Steps;
pub use value::{MapEntry, Row, Value, format_number, row_bytes};

use crate::expr::ExprError;
use crate::query::ParseError;

/// The name of the property that holds a document's key.
pub(crate) const KEY_PROPERTY: &str = "__key";
/// The name of the property that holds a document's score.
pub const SCORE_PROPERTY: &str = "__score";

/// The reason why an aggregation was rejected or failed. `Display` writes the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AggregateError {
    #[error("Bad arguments for {option}: {problem}")]
    BadArguments { option: &'static str, problem: ArgumentProblem },
    /// A malformed option that has its own error message.
    #[error("{0}")]
    Malformed(&'static str),
    #[error("Unknown argument `{argument}` in {option}")]
    UnknownArgument { argument: String, option: &'static str },
    #[error("Bad arguments for GROUPBY: Unknown property `{0}`. Did you mean `@{0}`?")]
    BareGroupProperty(String),
    #[error("MISSING ASC or DESC after sort field ({0})")]
    SortDirection(String),
    #[error("No such reducer: {0}")]
    UnknownReducer(String),
    #[error("Missing arguments for {0}")]
    ReducerArguments(&'static str),
    #[error("Property `{0}` not loaded nor in pipeline")]
    UnknownExpressionProperty(String),
    #[error("Property `{0}` not loaded nor in schema")]
    UnknownSortProperty(String),
    #[error("No such property `{0}`")]
    UnknownGroupProperty(String),
    #[error("Property `{0}` not present in document or pipeline")]
    UnknownReducerProperty(String),
    #[error("Property `{0}` specified more than once")]
    DuplicateProperty(String),
    #[error("LIMIT exceeds maximum of {0}")]
    LimitTooLarge(usize),
    #[error("The aggregation has too many steps or properties")]
    TooComplex,
    #[error("The aggregation has more groups than search-max-aggregate-groups allows")]
    TooManyGroups,
    #[error("The aggregation has more rows than search-max-aggregate-results allows")]
    TooManyRows,
    #[error("ERR the request needs more memory than request-memory-limit allows")]
    OutOfMemory,
    #[error(transparent)]
    Expr(#[from] ExprError),
    #[error(transparent)]
    Query(#[from] ParseError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArgumentProblem {
    #[error("Expected an argument, but none provided")]
    Missing,
    #[error("Could not convert argument to expected type")]
    WrongType,
    #[error("Value is outside acceptable bounds")]
    OutOfRange,
}
