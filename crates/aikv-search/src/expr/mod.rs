//! The expressions of APPLY and FILTER in FT.AGGREGATE, and of FILTER in FT.CREATE.
//!
//! From the loosest to the tightest binding, the operators are `||`, `&&`, `!`, the comparisons, `+ -`,
//! `* / %`, `^` and the sign. Only `^` groups from the right.

mod eval;
mod functions;
mod parser;
#[cfg(test)]
mod tests;
mod time;

use crate::aggregate::Value;
use aikv_sys::budget::{Budget, Exceeded};
use eval::Evaluation;
use functions::Function;

/// The property from which `matched_terms()` takes its result. No query can spell this name.
pub(crate) const MATCHED_TERMS: &str = "\0matched_terms";

/// Takes a position in [`Expr::properties`] and returns the value of that property in the current row.
/// Returns `None` if the row has no such value.
pub type Lookup<'a> = &'a dyn Fn(usize) -> Option<Value>;

/// A parsed expression.
#[derive(Clone, Debug, PartialEq)]
pub struct Expr {
    root: Node,
    properties: Vec<String>,
    missing: Missing,
}

/// The outcome of a comparison or a logical operation that reads a missing property.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Missing {
    Fails,
    IsFalse,
}

impl Expr {
    /// # Errors
    /// Fails on bad syntax, on an unknown function and if the expression is too large or deep.
    pub fn parse(text: &[u8]) -> Result<Expr, ExprError> {
        parser::parse(text)
    }

    /// Parses the FILTER of an index, in which a comparison with a missing property is false instead of an
    /// error. So is a missing operand of `&&` or `||`.
    ///
    /// # Errors
    /// Fails like [`Expr::parse`].
    pub fn parse_index_filter(text: &[u8]) -> Result<Expr, ExprError> {
        Ok(Expr { missing: Missing::IsFalse, ..parser::parse(text)? })
    }

    /// Returns the distinct properties that the expression reads, without their `@`.
    pub fn properties(&self) -> &[String] {
        &self.properties
    }

    /// # Errors
    /// Fails if a property has no value, if an operand has the wrong type or if a string grows too large.
    pub(crate) fn evaluate(&self, lookup: Lookup<'_>, work: &Budget) -> Result<Value, ExprError> {
        let mut evaluation = Evaluation::new(self, lookup);
        let result = evaluation.evaluate(&self.root);
        work.spend(evaluation.work());
        result
    }

    /// A shortcut for [`Expr::evaluate`]. Returns `None` unless all operands and results are numbers.
    pub(crate) fn calculate<'a>(
        &self,
        lookup: &impl Fn(usize) -> Option<&'a Value>,
        work: &Budget,
    ) -> Option<f64> {
        eval::calculate(&self.root, lookup, work)
    }

    /// Returns true if the expression has a value and that value is true.
    ///
    /// # Errors
    /// Fails if the evaluation processes too much data, or if it and `lookup` use up `limit`.
    pub fn matches(&self, lookup: Lookup<'_>, limit: &Budget) -> Result<bool, Exceeded> {
        let result = self.evaluate(lookup, limit);
        if result == Err(ExprError::TooMuchData) || limit.is_exhausted() {
            return Err(Exceeded::Work);
        }
        Ok(result.is_ok_and(|value| value.is_true()))
    }
}

/// A node in the syntax tree of an expression.
#[derive(Clone, Debug, PartialEq)]
enum Node {
    Literal(Value),
    /// A position in [`Expr::properties`].
    Property(usize),
    Not(Box<Node>),
    /// Operations that are applied from left to right. Storing them as a list keeps the tree shallow, even
    /// for a sum of many terms.
    Chain {
        first: Box<Node>,
        rest: Vec<Operation>,
    },
    Call {
        function: Function,
        args: Vec<Node>,
    },
}

/// An operator of a chain with its right operand.
#[derive(Clone, Debug, PartialEq)]
struct Operation {
    operator: Operator,
    operand: Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
}

/// The reason why an expression could not be parsed or evaluated. `Display` writes the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExprError {
    /// The text does not follow the grammar.
    #[error("SEARCH_EXPR Syntax error at offset {offset} near '{near}'")]
    Syntax {
        /// The byte position in the expression.
        offset: usize,
        /// The latest operand.
        near: String,
    },
    /// A bare word is neither a constant nor a function call.
    #[error("SEARCH_EXPR Unknown symbol '{0}'")]
    UnknownSymbol(String),
    /// A call names no known function.
    #[error("SEARCH_EXPR Unknown function name '{0}'")]
    UnknownFunction(String),
    /// The named function has too few or too many arguments.
    #[error("SEARCH_EXPR Function '{function}' expects {expected} arguments, but got {actual}")]
    ArgumentCount {
        /// The name of the function.
        function: &'static str,
        /// The accepted number or range, in words.
        expected: String,
        /// The number of arguments in the call.
        actual: usize,
    },
    /// The expression exceeds a fixed limit of the parser.
    #[error("SEARCH_LIMIT_OVER The expression is too long or too deeply nested")]
    TooComplex,
    /// One evaluation exceeds the fixed limit on processed bytes.
    #[error("SEARCH_LIMIT_OVER The expression processes too much data")]
    TooMuchData,
    /// The row lacks the named property.
    #[error(
        "SEARCH_VALUE_NOT_FOUND Could not find the value for a parameter name, consider using EXISTS if \
         applicable for {0}"
    )]
    NoValue(String),
    /// An operand of arithmetic cannot be converted to a number.
    #[error("SEARCH_NUMERIC_VALUE_INVALID Invalid numeric value")]
    NotANumber,
    /// A number is compared with a value that cannot be converted to one.
    #[error("SEARCH_NUMERIC_VALUE_INVALID Error converting string '{0}' to number")]
    Incomparable(String),
    /// The argument of `to_number` is not numeric.
    #[error("SEARCH_PARSE_ARGS to_number: cannot convert string '{0}'")]
    ToNumber(String),
    /// A function cannot use the type of an argument.
    #[error("SEARCH_PARSE_ARGS Invalid type for argument {position} in function '{function}'")]
    ArgumentType {
        /// The index of the argument.
        position: usize,
        /// The name of the function.
        function: &'static str,
    },
    /// `format` has more specifiers than values.
    #[error("SEARCH_PARSE_ARGS Not enough arguments for format")]
    FormatArguments,
    /// `format` has an unsupported `%` specifier.
    #[error("SEARCH_PARSE_ARGS Unknown format specifier passed")]
    FormatSpecifier,
    /// An argument of `geodistance` is not a location.
    #[error("SEARCH_PARSE_ARGS Invalid geo string")]
    GeoString,
}
