//! The `FILTER` expressions of `VSIM`, such as `.year >= 1980 and .genre in ["drama", "crime"]`.
//!
//! An expression is compiled to postfix order, so neither parsing nor evaluation is recursive.

use super::attributes::{Attributes, Value};
use crate::budget::{BYTES_PER_STEP, Budget};
use aikv_sys::util::num::parse_f64;

/// For each element, this many evaluation steps are free: they are not charged to the request budget.
/// Ordinary filters need fewer steps.
const FREE_STEPS: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    In,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
    Not,
}

/// The spellings of the operators. The parser takes the first match, so a longer spelling such as `>=` must
/// come before its prefix `>`.
const OPERATORS: &[(&str, Operator)] = &[
    ("or", Operator::Or),
    ("||", Operator::Or),
    ("and", Operator::And),
    ("&&", Operator::And),
    ("==", Operator::Equal),
    ("!=", Operator::NotEqual),
    ("<=", Operator::LessOrEqual),
    ("<", Operator::Less),
    (">=", Operator::GreaterOrEqual),
    (">", Operator::Greater),
    ("in", Operator::In),
    ("+", Operator::Add),
    ("-", Operator::Subtract),
    ("**", Operator::Power),
    ("*", Operator::Multiply),
    ("/", Operator::Divide),
    ("%", Operator::Remainder),
    ("not", Operator::Not),
    ("!", Operator::Not),
];

impl Operator {
    fn precedence(self) -> u8 {
        use Operator::*;
        match self {
            Or => 0,
            And => 1,
            Equal | NotEqual | Less | LessOrEqual | Greater | GreaterOrEqual | In => 2,
            Add | Subtract => 3,
            Multiply | Divide | Remainder => 4,
            Power => 5,
            Not => 6,
        }
    }

    /// Returns true if this operator is applied before `next` in the expression `a self b next c`.
    fn binds_before(self, next: Operator) -> bool {
        self.precedence() > next.precedence()
            || (self.precedence() == next.precedence() && next != Operator::Power)
    }
}

enum Instruction {
    Literal(Value),
    Attribute(Box<[u8]>),
    Apply(Operator),
}

/// A compiled `FILTER` expression of `VSIM`, which tests the attributes of an element.
pub struct Filter {
    program: Vec<Instruction>,
}

/// A malformed expression.
#[derive(Debug)]
pub struct SyntaxError<'a> {
    /// The rest of the expression, starting at the invalid token. If the structure of the expression is
    /// wrong, this is the entire expression.
    pub near: &'a [u8],
}

/// An operator or parenthesis whose right side is still being read.
#[derive(Clone, Copy)]
enum Pending {
    Parenthesis,
    Operator(Operator),
}

/// Dijkstra's shunting-yard algorithm.
struct Parser<'a> {
    text: &'a [u8],
    rest: &'a [u8],
    program: Vec<Instruction>,
    pending: Vec<Pending>,
}

impl Filter {
    /// An upper bound for the memory of a compiled filter, per byte of its text.
    pub const BYTES_PER_TEXT_BYTE: usize = 2 * size_of::<Instruction>();

    /// Compiles an expression to a postfix program.
    ///
    /// # Errors
    /// Returns the text near the first syntax error.
    pub fn parse(text: &[u8]) -> Result<Filter, SyntaxError<'_>> {
        let mut parser = Parser { text, rest: text, program: Vec::new(), pending: Vec::new() };
        loop {
            parser.operand()?;
            while parser.take(b")") {
                parser.emit_pending(|_| true);
                parser.pending.pop().ok_or(SyntaxError { near: text })?;
            }
            if parser.rest.is_empty() {
                break;
            }
            let operator = parser.operator().filter(|operator| *operator != Operator::Not);
            let operator = operator.ok_or_else(|| parser.unexpected())?;
            parser.emit_pending(|earlier| earlier.binds_before(operator));
            parser.pending.push(Pending::Operator(operator));
        }
        parser.emit_pending(|_| true);
        if parser.pending.is_empty() {
            Ok(Filter { program: parser.program })
        } else {
            Err(SyntaxError { near: text })
        }
    }
}

impl<'a> Parser<'a> {
    /// Skips spaces, and then consumes `token` if it is next.
    fn take(&mut self, token: &[u8]) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn take_while(&mut self, is_part: impl Fn(u8) -> bool) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| is_part(**byte)).count());
        self.rest = rest;
        taken
    }

    /// Returns the error for the next token. As in Redis, the error for an unknown operator quotes the text
    /// that follows the operator.
    fn unexpected(&mut self) -> SyntaxError<'a> {
        let word = self.take_while(|byte| byte.is_ascii_alphabetic() || b"=&|".contains(&byte));
        SyntaxError { near: if word.is_empty() || self.rest.is_empty() { self.text } else { self.rest } }
    }

    fn operator(&mut self) -> Option<Operator> {
        OPERATORS.iter().find(|(spelling, _)| self.take(spelling.as_bytes())).map(|(_, operator)| *operator)
    }

    fn emit_pending(&mut self, is_complete: impl Fn(Operator) -> bool) {
        while let Some(&Pending::Operator(operator)) = self.pending.last()
            && is_complete(operator)
        {
            self.pending.pop();
            self.program.push(Instruction::Apply(operator));
        }
    }

    /// Reads a value, with the parentheses and negations before it.
    fn operand(&mut self) -> Result<(), SyntaxError<'a>> {
        loop {
            if self.take(b"(") {
                self.pending.push(Pending::Parenthesis);
            } else if self.take(b"!") || self.take(b"not") {
                self.pending.push(Pending::Operator(Operator::Not));
            } else {
                break;
            }
        }
        let instruction = if self.take(b".") {
            let name = self.take_while(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
            Instruction::Attribute(name.into())
        } else if self.take(b"[") {
            Instruction::Literal(self.list()?)
        } else {
            Instruction::Literal(self.scalar().ok_or_else(|| self.unexpected())?)
        };
        self.program.push(instruction);
        Ok(())
    }

    fn list(&mut self) -> Result<Value, SyntaxError<'a>> {
        let mut items = Vec::new();
        while !self.take(b"]") {
            let near = self.rest;
            items.push(self.scalar().ok_or(SyntaxError { near })?);
            if !self.take(b",") && !self.rest.starts_with(b"]") {
                return Err(SyntaxError { near: self.rest });
            }
        }
        Ok(Value::List(items.into()))
    }

    fn scalar(&mut self) -> Option<Value> {
        for (word, value) in
            [("null", Value::Null), ("true", Value::Number(1.0)), ("false", Value::Number(0.0))]
        {
            if self.take(word.as_bytes()) {
                return Some(value);
            }
        }
        match self.rest.split_first()? {
            (quote @ (b'"' | b'\''), body) => self.string(*quote, body),
            (b'-' | b'0'..=b'9', _) => self.number(),
            _ => None,
        }
    }

    fn string(&mut self, quote: u8, body: &'a [u8]) -> Option<Value> {
        let (mut bytes, mut text) = (body.iter(), Vec::new());
        loop {
            match *bytes.next()? {
                b'\\' => text.push(*bytes.next()?),
                byte if byte == quote => break,
                byte => text.push(byte),
            }
        }
        self.rest = bytes.as_slice();
        Some(Value::Text(text.into()))
    }

    fn number(&mut self) -> Option<Value> {
        let continues =
            |pair: &&[u8]| matches!(pair, [_, b'0'..=b'9' | b'.' | b'e' | b'E'] | [b'e' | b'E', b'+' | b'-']);
        let (digits, rest) = self.rest.split_at(1 + self.rest.windows(2).take_while(continues).count());
        let number = parse_f64(digits)?;
        self.rest = rest;
        Some(Value::Number(number))
    }
}

/// A borrowed [`Value`] or an intermediate result.
#[derive(Clone, Copy)]
enum Operand<'a> {
    Null,
    Number(f64),
    Text(&'a [u8]),
    List(&'a [Value]),
}

impl<'a> Operand<'a> {
    fn of(value: &'a Value) -> Self {
        match value {
            Value::Null => Operand::Null,
            Value::Number(number) => Operand::Number(*number),
            Value::Text(text) => Operand::Text(text),
            Value::List(items) => Operand::List(items),
        }
    }

    /// Converts the operand to a number. As in Redis, null, lists and non-numeric text count as 0.
    fn number(self) -> f64 {
        match self {
            Operand::Number(number) => number,
            Operand::Text(text) => parse_f64(text).unwrap_or(0.0),
            Operand::Null | Operand::List(_) => 0.0,
        }
    }

    fn is_true(self) -> bool {
        match self {
            Operand::Null => false,
            Operand::Number(number) => number != 0.0,
            Operand::Text(text) => !text.is_empty(),
            Operand::List(_) => true,
        }
    }

    fn equals(self, other: Operand<'_>) -> bool {
        match (self, other) {
            (Operand::Text(a), Operand::Text(b)) => a == b,
            (Operand::Null, Operand::Null) => true,
            (Operand::Null, _) | (_, Operand::Null) => false,
            _ => self.number() == other.number(),
        }
    }

    /// Returns the cost of reading the operand once, in steps of the budget. The items of a list are not
    /// counted.
    fn steps(self) -> usize {
        if let Operand::Text(text) = self { 1 + text.len() / BYTES_PER_STEP } else { 1 }
    }
}

/// Applies a filter to one element after another.
pub(super) struct Evaluator<'a> {
    filter: &'a Filter,
    budget: &'a Budget,
    stack: Vec<Operand<'a>>,
    /// The work spent on the current element.
    steps: usize,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(filter: &'a Filter, budget: &'a Budget) -> Self {
        Evaluator { filter, budget, stack: Vec::new(), steps: 0 }
    }

    /// Returns false if the filter names a missing attribute, or if the budget is exceeded.
    pub(super) fn matches(&mut self, attributes: &'a Attributes) -> bool {
        self.stack.clear();
        self.steps = 0;
        self.budget.status().is_ok() && self.evaluate(attributes).is_some_and(Operand::is_true)
    }

    /// Returns the work spent on the last element, in steps of the budget.
    pub(super) fn steps(&self) -> usize {
        self.steps
    }

    fn charge(&mut self, steps: usize) -> Option<()> {
        self.steps = self.steps.saturating_add(steps);
        if self.steps <= FREE_STEPS { Some(()) } else { self.budget.charge(steps).ok() }
    }

    fn evaluate(&mut self, attributes: &'a Attributes) -> Option<Operand<'a>> {
        let filter = self.filter;
        for instruction in &filter.program {
            let result = match instruction {
                Instruction::Literal(value) => Operand::of(value),
                Instruction::Attribute(name) => Operand::of(attributes.get(name)?),
                Instruction::Apply(operator) => {
                    let right = self.stack.pop()?;
                    let left = if *operator == Operator::Not { Operand::Null } else { self.stack.pop()? };
                    Operand::Number(self.apply(*operator, left, right)?)
                }
            };
            self.charge(result.steps())?;
            self.stack.push(result);
        }
        self.stack.pop()
    }

    fn apply(&mut self, operator: Operator, left: Operand<'_>, right: Operand<'_>) -> Option<f64> {
        Some(match operator {
            Operator::Or => f64::from(left.is_true() || right.is_true()),
            Operator::And => f64::from(left.is_true() && right.is_true()),
            Operator::Not => f64::from(!right.is_true()),
            Operator::Equal => f64::from(left.equals(right)),
            Operator::NotEqual => f64::from(!left.equals(right)),
            Operator::Less => f64::from(left.number() < right.number()),
            Operator::LessOrEqual => f64::from(left.number() <= right.number()),
            Operator::Greater => f64::from(left.number() > right.number()),
            Operator::GreaterOrEqual => f64::from(left.number() >= right.number()),
            Operator::In => f64::from(self.contains(right, left)?),
            Operator::Add => left.number() + right.number(),
            Operator::Subtract => left.number() - right.number(),
            Operator::Multiply => left.number() * right.number(),
            Operator::Divide => left.number() / right.number(),
            Operator::Remainder => left.number() % right.number(),
            Operator::Power => left.number().powf(right.number()),
        })
    }

    fn contains(&mut self, haystack: Operand<'_>, needle: Operand<'_>) -> Option<bool> {
        match (haystack, needle) {
            (Operand::List(items), _) => {
                for item in items.iter().map(Operand::of) {
                    self.charge(item.steps().max(needle.steps()))?;
                    if item.equals(needle) {
                        return Some(true);
                    }
                }
                Some(false)
            }
            (Operand::Text(text), Operand::Text(part)) => {
                self.charge(haystack.steps().saturating_mul(1 + part.len()))?;
                Some(part.is_empty() || text.windows(part.len()).any(|window| window == part))
            }
            _ => Some(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::BudgetLimits;
    use aikv_sys::util::rng::{Rng, test_seed};

    fn budget(steps: usize) -> Budget {
        Budget::new(BudgetLimits { memory_bytes: None, steps })
    }

    #[test]
    fn every_accepted_expression_leaves_one_result() {
        let tokens =
            ["(", ")", "!", "-", "1", "1e", ".a", "'", "\\", "[", "]", ",", " in ", "**", "==", "null", " "];
        let (mut rng, budget) = (Rng::from_seed(test_seed()), budget(usize::MAX));
        for _ in 0..20_000 {
            let text: String =
                (0..rng.below(7)).map(|_| tokens[rng.below(tokens.len() as u64) as usize]).collect();
            let Ok(filter) = Filter::parse(text.as_bytes()) else { continue };
            let attributes = Attributes::parse(br#"{"a":[1,"x"]}"#);
            let mut evaluator = Evaluator::new(&filter, &budget);
            assert!(evaluator.evaluate(&attributes).is_none() || evaluator.stack.is_empty(), "{text}");
        }
    }

    #[test]
    fn deep_expressions_need_no_recursion_and_are_charged() {
        let text = format!("{}1{}", "1+(".repeat(50_000), ")".repeat(50_000));
        let (filter, attributes) = (Filter::parse(text.as_bytes()).unwrap(), Attributes::parse(b"{}"));
        assert!(Evaluator::new(&filter, &budget(usize::MAX)).matches(&attributes));
        let small = budget(1_000);
        assert!(!Evaluator::new(&filter, &small).matches(&attributes) && small.status().is_err());
    }
}
