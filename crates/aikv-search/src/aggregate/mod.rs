//! The pipeline of FT.AGGREGATE and FT.HYBRID.
//!
//! [`Steps`] are the parsed arguments. A [`Plan`] binds the property names in those steps to columns, and
//! lists the [`Input`]s that the caller must read from each document. The values read from one document form
//! an input row. A [`Pipeline`] needs only the input rows and not the documents, so it can run on any node of
//! a cluster.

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

pub use codec::{decode_row, encode_rows};
pub use hybrid::{Hybrid, Ranking};
pub use pipeline::{Limits, Output, Pipeline, RowSource};
pub use plan::{Cell, Input, Plan, Property, Source};
pub use sort::Window;
pub use steps::Steps;
pub use value::{MapEntry, Row, Value, format_number, row_bytes};

use crate::args::ArgError;
use crate::expr::ExprError;
use crate::query::ParseError;

/// The name of the property that holds a document's key.
pub(crate) const KEY_PROPERTY: &str = "__key";
/// The name of the property that holds a document's score.
pub const SCORE_PROPERTY: &str = "__score";

/// The reason why an aggregation was rejected or failed. `Display` writes the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AggregateError {
    /// A clause is malformed.
    #[error(transparent)]
    Argument(#[from] ArgError),
    /// A property of GROUPBY lacks its `@`.
    #[error("Bad arguments for GROUPBY: Unknown property `{0}`. Did you mean `@{0}`?")]
    BareGroupProperty(String),
    /// An argument of SORTBY is neither an `@property` nor a direction.
    #[error("MISSING ASC or DESC after sort field ({0})")]
    SortDirection(String),
    /// REDUCE names no known function.
    #[error("No such reducer: {0}")]
    UnknownReducer(String),
    /// The named reducer or option needs at least one argument.
    #[error("Missing arguments for {0}")]
    ReducerArguments(&'static str),
    /// APPLY or FILTER uses a property that is not available at that step.
    #[error("Property `{0}` not loaded nor in pipeline")]
    UnknownExpressionProperty(String),
    /// SORTBY uses a property that is not available at that step.
    #[error("Property `{0}` not loaded nor in schema")]
    UnknownSortProperty(String),
    /// GROUPBY uses a property that is not available at that step.
    #[error("No such property `{0}`")]
    UnknownGroupProperty(String),
    /// REDUCE uses a property that is not available at that step.
    #[error("Property `{0}` not present in document or pipeline")]
    UnknownReducerProperty(String),
    /// Two columns would have the same name.
    #[error("Property `{0}` specified more than once")]
    DuplicateProperty(String),
    /// LIMIT or MAX asks for more rows than [`Limits::max_rows`], which this variant holds.
    #[error("LIMIT exceeds maximum of {0}")]
    LimitTooLarge(usize),
    /// The request exceeds a fixed limit on its steps, reducers or columns.
    #[error("The aggregation has too many steps or properties")]
    TooComplex,
    /// [`Limits::max_groups`] is exceeded.
    #[error("The aggregation has more groups than search-max-aggregate-groups allows")]
    TooManyGroups,
    /// [`Limits::max_rows`] is exceeded.
    #[error("The aggregation has more rows than search-max-aggregate-results allows")]
    TooManyRows,
    /// [`Limits::max_memory_bytes`] is exceeded.
    #[error("ERR the request needs more memory than request-memory-limit allows")]
    OutOfMemory,
    /// An expression of APPLY or FILTER is invalid or cannot be evaluated.
    #[error(transparent)]
    Expr(#[from] ExprError),
    /// A query of FT.HYBRID is invalid.
    #[error(transparent)]
    Query(#[from] ParseError),
}
