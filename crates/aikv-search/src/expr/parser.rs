//! Parses an expression by precedence climbing.

use super::{Expr, ExprError, Function, MATCHED_TERMS, Missing, Node, Operation, Operator};
use crate::aggregate::Value;
use crate::query::lexer::{number_len, quoted_len, unescape, word_len};
use crate::query::lossy;
use aikv_sys::util::num::parse_f64_lax;

const MAX_BYTES: usize = 1 << 20;
const MAX_PROPERTIES: usize = 1024;
const MAX_DEPTH: usize = 128;

/// The operators by spelling. Longer operators come before their prefixes, such as `<=` before `<`.
const OPERATORS: [(&str, Operator); 14] = [
    ("||", Operator::Or),
    ("&&", Operator::And),
    ("==", Operator::Equal),
    ("!=", Operator::NotEqual),
    ("<=", Operator::LessOrEqual),
    (">=", Operator::GreaterOrEqual),
    ("<", Operator::Less),
    (">", Operator::Greater),
    ("+", Operator::Add),
    ("-", Operator::Subtract),
    ("*", Operator::Multiply),
    ("/", Operator::Divide),
    ("%", Operator::Remainder),
    ("^", Operator::Power),
];

/// How tightly an operator binds, weakest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Or,
    And,
    Comparison,
    Sum,
    Product,
    Power,
    Sign,
}

impl Operator {
    pub(super) fn is_arithmetic(self) -> bool {
        self.precedence() > Precedence::Comparison
    }

    fn precedence(self) -> Precedence {
        match self {
            Operator::Or => Precedence::Or,
            Operator::And => Precedence::And,
            Operator::Add | Operator::Subtract => Precedence::Sum,
            Operator::Multiply | Operator::Divide | Operator::Remainder => Precedence::Product,
            Operator::Power => Precedence::Power,
            _ => Precedence::Comparison,
        }
    }
}

impl Precedence {
    /// Returns the loosest precedence that an operator in the right operand may have without parentheses.
    fn of_right_operand(self) -> Precedence {
        match self {
            Precedence::Or => Precedence::And,
            Precedence::And => Precedence::Comparison,
            Precedence::Comparison => Precedence::Sum,
            Precedence::Sum => Precedence::Product,
            _ => Precedence::Power,
        }
    }
}

pub(super) fn parse(text: &[u8]) -> Result<Expr, ExprError> {
    if text.len() > MAX_BYTES {
        return Err(ExprError::TooComplex);
    }
    let rest = text.trim_ascii_start();
    let mut parser = Parser { text, rest, last_offset: 0, last_text: &[], depth: 0, properties: Vec::new() };
    let root = parser.expression(Precedence::Or)?;
    if !parser.rest.is_empty() {
        return Err(parser.unexpected());
    }
    Ok(Expr { root, properties: parser.properties, missing: Missing::Fails })
}

struct Parser<'a> {
    text: &'a [u8],
    /// The unread text, which never starts with white space.
    rest: &'a [u8],
    /// The offset of the latest token.
    last_offset: usize,
    /// The latest operand, which error messages quote.
    last_text: &'a [u8],
    depth: usize,
    properties: Vec<String>,
}

impl<'a> Parser<'a> {
    fn offset(&self) -> usize {
        self.text.len() - self.rest.len()
    }

    fn unexpected(&self) -> ExprError {
        let offset = if self.rest.is_empty() { self.last_offset } else { self.offset() };
        ExprError::Syntax { offset, near: lossy(self.last_text) }
    }

    fn skip(&mut self, len: usize) {
        self.last_offset = self.offset();
        self.rest = self.rest[len..].trim_ascii_start();
    }

    fn eat(&mut self, symbol: &str) -> bool {
        let is_match = self.rest.starts_with(symbol.as_bytes());
        if is_match {
            self.skip(symbol.len());
        }
        is_match
    }

    fn expect(&mut self, symbol: &str) -> Result<(), ExprError> {
        if self.eat(symbol) { Ok(()) } else { Err(self.unexpected()) }
    }

    /// Consumes a token of `len` bytes and returns `text`, which is the token without its quotes or its `@`.
    fn take(&mut self, text: &'a [u8], len: usize) -> &'a [u8] {
        self.last_text = text;
        self.skip(len);
        text
    }

    fn expression(&mut self, loosest: Precedence) -> Result<Node, ExprError> {
        if self.depth == MAX_DEPTH {
            return Err(ExprError::TooComplex);
        }
        self.depth += 1;
        let first = self.operand()?;
        let mut rest = Vec::new();
        while let Some(operator) = self.eat_operator(loosest) {
            let operand = self.expression(operator.precedence().of_right_operand())?;
            rest.push(Operation { operator, operand });
        }
        self.depth -= 1;
        Ok(if rest.is_empty() { first } else { Node::Chain { first: Box::new(first), rest } })
    }

    fn eat_operator(&mut self, loosest: Precedence) -> Option<Operator> {
        let (symbol, operator) =
            OPERATORS.iter().find(|(symbol, _)| self.rest.starts_with(symbol.as_bytes()))?;
        (operator.precedence() >= loosest && self.eat(symbol)).then_some(*operator)
    }

    fn operand(&mut self) -> Result<Node, ExprError> {
        let rest = self.rest;
        let number_len = number_len(rest, true);
        if number_len > 0 {
            let number = parse_f64_lax(self.take(&rest[..number_len], number_len));
            return number
                .map(|number| Node::Literal(Value::Number(number)))
                .ok_or_else(|| self.unexpected());
        }
        match rest {
            [b'(', ..] => {
                self.skip(1);
                let node = self.expression(Precedence::Or)?;
                self.expect(")").map(|()| node)
            }
            [b'!', ..] => {
                self.skip(1);
                Ok(Node::Not(Box::new(self.expression(Precedence::Comparison)?)))
            }
            [sign @ (b'-' | b'+'), ..] => {
                self.skip(1);
                let operator = if *sign == b'-' { Operator::Subtract } else { Operator::Add };
                let rest = vec![Operation { operator, operand: self.expression(Precedence::Sign)? }];
                Ok(Node::Chain { first: Box::new(Node::Literal(Value::Number(0.0))), rest })
            }
            [quote @ (b'"' | b'\''), body @ ..] => {
                let len = quoted_len(body, *quote).ok_or_else(|| self.unexpected())?;
                Ok(Node::Literal(Value::string(unescape(self.take(&body[..len], len + 2)))))
            }
            [b'@', name @ ..] if word_len(name) > 0 => {
                let len = word_len(name);
                let name = lossy(&unescape(self.take(&name[..len], len + 1)));
                self.property(name)
            }
            _ if word_len(rest) > 0 => self.symbol(),
            _ => Err(self.unexpected()),
        }
    }

    fn property(&mut self, name: String) -> Result<Node, ExprError> {
        if let Some(position) = self.properties.iter().position(|known| *known == name) {
            return Ok(Node::Property(position));
        }
        if self.properties.len() == MAX_PROPERTIES {
            return Err(ExprError::TooComplex);
        }
        self.properties.push(name);
        Ok(Node::Property(self.properties.len() - 1))
    }

    /// Parses a constant or a function call.
    fn symbol(&mut self) -> Result<Node, ExprError> {
        let (rest, len) = (self.rest, word_len(self.rest));
        let name = self.take(&rest[..len], len);
        if !self.eat("(") {
            return match name.to_ascii_lowercase().as_slice() {
                b"null" => Ok(Node::Literal(Value::Null)),
                b"inf" => Ok(Node::Literal(Value::Number(f64::INFINITY))),
                _ if word_len(self.rest) > 0 => Err(self.unexpected()),
                _ => Err(ExprError::UnknownSymbol(lossy(name))),
            };
        }
        let function = Function::parse(name).ok_or_else(|| ExprError::UnknownFunction(lossy(name)))?;
        let mut args = Vec::new();
        while !self.eat(")") {
            if !args.is_empty() {
                self.expect(",")?;
            }
            args.push(self.expression(Precedence::Or)?);
        }
        if !function.arity().contains(&args.len()) {
            let (min, max) = function.arity().into_inner();
            let expected = if min == max { min.to_string() } else { format!("between {min} and {max}") };
            return Err(ExprError::ArgumentCount { function: function.name(), expected, actual: args.len() });
        }
        if function == Function::MatchedTerms {
            args.insert(0, self.property(MATCHED_TERMS.to_owned())?);
        }
        Ok(Node::Call { function, args })
    }
}
