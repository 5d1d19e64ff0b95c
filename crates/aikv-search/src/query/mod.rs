//! The query language of FT.SEARCH, FT.AGGREGATE and FT.HYBRID.
//!
//! [`parse`] turns the text of a query into a [`Query`], and [`explain()`] prints one for FT.EXPLAIN.

mod ast;
mod attributes;
mod explain;
mod fields;
pub(crate) mod lexer;
mod parser;
#[cfg(test)]
mod tests;
mod vector;

pub use ast::*;
pub use explain::{Expander, explain};
pub use parser::parse;
pub use vector::has_knn_clause;
pub(crate) use vector::{VectorUse, check_shard_ratio};

use std::collections::HashMap;

/// The version of the query syntax.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dialect {
    /// The original syntax.
    V1,
    /// The syntax with parameters and vector clauses.
    V2,
    /// Has the syntax of dialect 2, but a reply contains all values that a JSON path matches. Dialect 4 is a
    /// synonym.
    V3,
}

impl Dialect {
    /// Converts the argument of DIALECT. Returns `None` outside 1 to 4.
    pub fn from_number(number: u64) -> Option<Dialect> {
        match number {
            1 => Some(Dialect::V1),
            2 => Some(Dialect::V2),
            3 | 4 => Some(Dialect::V3),
            _ => None,
        }
    }
}

/// The values of the PARAMS option.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Params(HashMap<Vec<u8>, Vec<u8>>);

impl Params {
    /// Reads alternating names and values.
    ///
    /// # Errors
    /// Fails if there is no pair, if a value is missing or if a name is repeated.
    pub fn from_pairs(args: &[impl AsRef<[u8]>]) -> Result<Params, ParseError> {
        if args.is_empty() || !args.len().is_multiple_of(2) {
            return Err(ParseError::UnpairedParameter);
        }
        let mut params = HashMap::new();
        for pair in args.chunks(2) {
            if params.insert(pair[0].as_ref().to_vec(), pair[1].as_ref().to_vec()).is_some() {
                return Err(ParseError::DuplicateParameter(lossy(pair[0].as_ref())));
            }
        }
        Ok(Params(params))
    }

    /// # Errors
    /// Fails if there is no such parameter.
    pub(crate) fn get(&self, name: &[u8]) -> Result<&[u8], ParseError> {
        self.0.get(name).map(Vec::as_slice).ok_or_else(|| ParseError::UnknownParameter(lossy(name)))
    }
}

/// The settings that affect how the text of a query is interpreted.
#[derive(Clone, Copy)]
pub struct ParseOptions<'a> {
    /// The version of the syntax.
    pub dialect: Dialect,
    /// The values that replace `$name`.
    pub params: &'a Params,
    /// Returns true for a stop word. The parser passes the word in lowercase.
    pub is_stop_word: &'a dyn Fn(&str) -> bool,
    /// The limit for nested parentheses and operators. The parser also applies a fixed limit of its own, to
    /// protect the stack.
    pub max_depth: usize,
}

/// The reason why a query was rejected. `Display` writes the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The text does not follow the grammar.
    #[error("SEARCH_SYNTAX Syntax error at offset {offset} near {near}")]
    Syntax {
        /// The byte position in the query.
        offset: usize,
        /// The text that the reply quotes.
        near: String,
    },
    /// The word at this byte position is not a shape predicate such as WITHIN.
    #[error("SEARCH_SYNTAX Syntax error: Expecting a geoshape predicate at offset {0}")]
    ShapeRelation(usize),
    /// [`ParseOptions::max_depth`] or the parser's own limit is exceeded.
    #[error("SEARCH_LIMIT_OVER The query is nested more deeply than search-max-query-depth allows")]
    TooDeep,
    /// The text, its tokens, its parameters or its explanation exceed a fixed limit.
    #[error("SEARCH_LIMIT_OVER The query is too large")]
    TooLarge,
    /// The arguments of PARAMS are not pairs of a name and a value.
    #[error("SEARCH_ADD_ARGS Parameters must be specified in PARAM VALUE pairs")]
    UnpairedParameter,
    /// PARAMS defines this name twice.
    #[error("SEARCH_ADD_ARGS Duplicate parameter `{0}`")]
    DuplicateParameter(String),
    /// The query uses a name that PARAMS does not define.
    #[error("SEARCH_PARAM_NOT_FOUND Parameter not found `{0}`")]
    UnknownParameter(String),
    /// A parameter does not hold the number that its place requires.
    #[error("SEARCH_NUMERIC_VALUE_INVALID Invalid numeric value ({value}) for parameter `{name}`")]
    NumericParameter {
        /// The name without `$`.
        name: String,
        /// The rejected text.
        value: String,
    },
    /// The minimum of a range is not a number.
    #[error("SEARCH_PARSE_ARGS Bad lower range: {0}")]
    LowerBound(String),
    /// The maximum of a range is not a number.
    #[error("SEARCH_PARSE_ARGS Bad upper range: {0}")]
    UpperBound(String),
    /// The unit of a radius is not a [`DistanceUnit`].
    #[error("SEARCH_SYNTAX Invalid GeoFilter unit")]
    GeoUnit,
    /// The center of a circle is out of range.
    #[error("SEARCH_SYNTAX Invalid GeoFilter lat/lon")]
    GeoCoordinates,
    /// The radius of a circle is out of range.
    #[error("SEARCH_SYNTAX Invalid GeoFilter radius")]
    GeoRadius,
    /// `=>{...}` names an attribute that the clause does not have.
    #[error("SEARCH_OPTION_INVALID Invalid attribute {0}")]
    UnknownAttribute(String),
    /// An attribute in `=>{...}` has an invalid value.
    #[error("SEARCH_SYNTAX Invalid value ({value}) for `{name}`")]
    AttributeValue {
        /// The name of the attribute.
        name: String,
        /// The rejected text.
        value: String,
    },
    /// One vector clause gives its distance two names.
    #[error("SEARCH_FIELD_DUP Distance field was specified twice for vector query: {0} and {1}")]
    DuplicateDistanceAlias(String, String),
    /// The radius of VECTOR_RANGE is below zero.
    #[error(
        "SEARCH_QUERY_BAD Error parsing vector similarity query: negative radius ({0}) given in a range query"
    )]
    NegativeRadius(String),
    /// SHARD_K_RATIO is not above 0 and at most 1.
    #[error("SEARCH_QUERY_BAD Invalid shard k ratio value '{0}'")]
    ShardRatio(String),
    /// The K of a KNN clause exceeds the limit that this variant holds.
    #[error(
        "SEARCH_QUERY_BAD Error parsing vector similarity query: query KNN K parameter is too large, must \
         not exceed {0}"
    )]
    TooManyNeighbors(u64),
    /// An option of a vector clause is invalid.
    #[error("{0} (Error parsing vector similarity parameters)")]
    VectorOption(VectorOptionError),
}

/// The reason why an option of a vector clause was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VectorOptionError {
    /// There is no such option.
    #[error("SEARCH_OPTION_INVALID Invalid option")]
    Unknown,
    /// The option is repeated.
    #[error("SEARCH_PARAM_DUP Parameter was specified twice")]
    Duplicate,
    /// The value is malformed or out of range.
    #[error("SEARCH_VALUE_BAD Invalid value was given")]
    Value,
    /// HYBRID_POLICY names no known policy.
    #[error("SEARCH_HYBRID_POLICY_BAD invalid hybrid policy was given")]
    Policy,
    /// The option needs a KNN clause with a filter.
    #[error("SEARCH_HYBRID_ATTR_NON_HYBRID hybrid query attributes were sent for a non-hybrid query")]
    NotHybrid,
    /// The option needs a VECTOR_RANGE clause.
    #[error("SEARCH_RANGE_ATTR_NON_RANGE range query attributes were sent for a non-range query")]
    NotRange,
    /// BATCH_SIZE conflicts with `HYBRID_POLICY ADHOC_BF`.
    #[error("SEARCH_ADHOC_BATCH_SIZE_IRRELEVANT 'batch size' is irrelevant for the selected policy")]
    UnusedBatchSize,
    /// EF_RUNTIME conflicts with `HYBRID_POLICY ADHOC_BF`.
    #[error("SEARCH_ADHOC_EF_RUNTIME_IRRELEVANT 'EF_RUNTIME' is irrelevant for the selected policy")]
    UnusedEfRuntime,
}

pub(crate) fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
