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
pub use steps::{Layout, Steps};
pub use value::{JsonMatches, MapEntry, Row, Value, format_number, row_bytes};

use crate::args::ArgError;
use crate::exec::ExecError;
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
    #[error("SEARCH_PARSE_ARGS Bad arguments for GROUPBY: Unknown property `{0}`. Did you mean `@{0}`?")]
    BareGroupProperty(String),
    /// An argument of SORTBY is neither an `@property` nor a direction.
    #[error("SEARCH_PARSE_ARGS MISSING ASC or DESC after sort field ({0})")]
    SortDirection(String),
    /// REDUCE names no known function.
    #[error("SEARCH_REDUCER_NOT_FOUND No such reducer: {0}")]
    UnknownReducer(String),
    /// The named reducer or option needs at least one argument.
    #[error("SEARCH_PARSE_ARGS Missing arguments for {0}")]
    ReducerArguments(&'static str),
    /// APPLY, FILTER or REDUCE uses a property that is not available at that step.
    #[error("SEARCH_PROP_NOT_FOUND Property not loaded nor in pipeline: `{0}`")]
    UnknownExpressionProperty(String),
    /// SORTBY uses a property that is not available at that step.
    #[error("SEARCH_PROP_NOT_FOUND Property `{0}` not loaded nor in schema")]
    UnknownSortProperty(String),
    /// GROUPBY uses a property that is not available at that step.
    #[error("SEARCH_PROP_NOT_FOUND No such property `{0}`")]
    UnknownGroupProperty(String),
    /// Two columns would have the same name.
    #[error("SEARCH_FIELD_DUP Property `{0}` specified more than once")]
    DuplicateProperty(String),
    /// LIMIT or MAX asks for more rows than [`Limits::max_rows`], which this variant holds.
    #[error("SEARCH_LIMIT_OVER LIMIT exceeds maximum of {0}")]
    LimitTooLarge(usize),
    /// The request exceeds a fixed limit on its steps, reducers or columns.
    #[error("SEARCH_LIMIT_OVER The aggregation has too many steps or properties")]
    TooComplex,
    /// [`Limits::max_groups`] is exceeded.
    #[error("SEARCH_LIMIT_OVER The aggregation has more groups than search-max-aggregate-groups allows")]
    TooManyGroups,
    /// [`Limits::max_rows`] is exceeded.
    #[error("SEARCH_LIMIT_OVER The aggregation has more rows than search-max-aggregate-results allows")]
    TooManyRows,
    /// [`Limits::max_memory_bytes`] is exceeded.
    #[error("ERR the request needs more memory than request-memory-limit allows")]
    OutOfMemory,
    /// An expression of APPLY or FILTER is invalid or cannot be evaluated.
    #[error(transparent)]
    Expr(#[from] ExprError),
    /// The named query of FT.HYBRID has a vector clause.
    #[error("SEARCH_VECTOR_NOT_ALLOWED Vector expressions are not allowed in FT.HYBRID {0}")]
    NestedVector(&'static str),
    /// The filter of a VSIM clause has a weight, although a filter has no score.
    #[error("SEARCH_WEIGHT_NOT_ALLOWED Weight attributes are not allowed in FT.HYBRID VSIM FILTER")]
    WeightedFilter,
    /// A query of FT.HYBRID is invalid.
    #[error(transparent)]
    Query(#[from] ParseError),
    /// The query has failed on the new version of a document.
    #[error(transparent)]
    Retest(Box<ExecError>),
}
