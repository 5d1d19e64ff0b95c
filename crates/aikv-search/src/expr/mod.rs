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
use aikv_sys::budget::Budget;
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
}

impl Expr {
    /// # Errors
    /// Fails on bad syntax, on an unknown function and if the expression is too large or deep.
    pub fn parse(text: &[u8]) -> Result<Expr, ExprError> {
        parser::parse(text)
    }

    /// Returns the distinct properties that the expression reads, without their `@`.
    pub fn properties(&self) -> &[String] {
        &self.properties
    }

    /// # Errors
    /// Fails if a property has no value, if an operand has the wrong type or if a string grows too large.
    pub(crate) fn evaluate(&self, lookup: Lookup<'_>, work: &Budget) -> Result<Value, ExprError> {
        let mut evaluation = Evaluation::new(&self.properties, lookup);
        let result = evaluation.evaluate(&self.root);
        work.spend(evaluation.work());
        result
    }

    /// Returns true if the expression has a value and that value is true.
    pub fn matches(&self, lookup: Lookup<'_>) -> bool {
        self.evaluate(lookup, &Budget::unlimited()).is_ok_and(|value| value.is_true())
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
    #[error("Syntax error at offset {offset} near '{near}'")]
    Syntax {
        /// The byte position in the expression.
        offset: usize,
        /// The latest operand.
        near: String,
    },
    /// A bare word is neither a constant nor a function call.
    #[error("Unknown symbol '{0}'")]
    UnknownSymbol(String),
    /// A call names no known function.
    #[error("Unknown function name '{0}'")]
    UnknownFunction(String),
    /// The named function has too few or too many arguments.
    #[error("Invalid arguments for function '{0}'")]
    ArgumentCount(&'static str),
    /// The expression exceeds a fixed limit of the parser.
    #[error("The expression is too long or too deeply nested")]
    TooComplex,
    /// One evaluation exceeds the fixed limit on processed bytes.
    #[error("The expression processes too much data")]
    TooMuchData,
    /// The row lacks the named property.
    #[error("{0}: has no value, consider using EXISTS if applicable")]
    NoValue(String),
    /// An operand of arithmetic cannot be converted to a number.
    #[error("Could not convert value to a number")]
    NotANumber,
    /// A number is compared with a value that cannot be converted to one.
    #[error("Error converting string '{0}' to number")]
    Incomparable(String),
    /// The argument of `to_number` is not numeric.
    #[error("to_number: cannot convert string '{0}'")]
    ToNumber(String),
    /// A function cannot use the type of an argument.
    #[error("Invalid type for argument {position} in function '{function}'")]
    ArgumentType {
        /// The index of the argument.
        position: usize,
        /// The name of the function.
        function: &'static str,
    },
    /// `format` has more specifiers than values.
    #[error("Not enough arguments for format")]
    FormatArguments,
    /// `format` has an unsupported `%` specifier.
    #[error("Unknown format specifier passed")]
    FormatSpecifier,
    /// An argument of `geodistance` is not a location.
    #[error("Invalid geo string")]
    GeoString,
}
