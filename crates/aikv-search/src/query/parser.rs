//! The recursive-descent parser. This module parses operators and text clauses. The `fields` module parses
//! the clauses for the other field types.
//!
//! From dialect 2 on, `-`, `~` and `@field:` bind most tightly, then juxtaposition (AND), then `|`.
//!
//! In dialect 1, a run of plain words binds most tightly, then `|`, then `@field:`, then juxtaposition. The
//! operand of `-` extends up to the next `-`, `~` or quoted phrase. The operand of `~` extends up to the next
//! `~`.

use super::lexer::{self, Token, TokenKind};
use super::{
    Attributes, Dialect, Node, NodeKind, ParseError, ParseOptions, Pattern, PatternKind, Query, lossy,
};
use crate::analysis;
use aikv_sys::util::text::lowercase_chars;

/// The upper bound of [`ParseOptions::max_depth`]. This bound prevents a stack overflow, because all code
/// that walks a query is recursive. The parser stack of Redis has the same size.
const MAX_DEPTH: usize = 256;
/// Limits the total size of the parameter values that are substituted into a query. A query can refer to one
/// large parameter many times, and each reference makes a copy.
const MAX_SUBSTITUTED_BYTES: usize = 64 << 20;
const MAX_FUZZY_DISTANCE: u8 = 3;

/// A parsed clause, or `None` if the clause has only stop words.
pub(super) type Clause = Result<Option<Node>, ParseError>;

/// Parses a query.
///
/// # Errors
/// Fails on bad syntax, on a parameter that is missing or invalid, and if the query is too large or deep.
pub fn parse(text: &[u8], options: &ParseOptions<'_>) -> Result<Query, ParseError> {
    let tokens = lexer::tokenize(text, options.dialect)?;
    let mut parser = Parser {
        tokens,
        position: 0,
        options: *options,
        depth: 0,
        substituted_bytes: 0,
        is_in_fields: false,
    };
    let root = if parser.peek() == TokenKind::End {
        None
    } else if parser.eat_match_all() {
        Some(Node::new(NodeKind::All))
    } else {
        parser.expression()?
    };
    let mut root = root.unwrap_or(Node::new(NodeKind::Empty));
    let knn = parser.knn(&root)?;
    // As in Redis, a filter that has only unquoted stop words does not restrict a KNN clause.
    let has_phrase = || parser.tokens.iter().any(|token| token.kind == TokenKind::Quoted);
    if knn.is_some() && root.kind == NodeKind::Empty && !has_phrase() {
        root = Node::new(NodeKind::All);
    }
    parser.expect(TokenKind::End)?;
    Ok(Query { root, knn })
}

/// Selects which tokens end a sequence of clauses in dialect 1. A token that cannot start a clause always
/// ends the sequence.
#[derive(Clone, Copy)]
enum Extent {
    Group,
    Optional,
    Negation,
}

pub(super) struct Parser<'a> {
    tokens: Vec<Token<'a>>,
    position: usize,
    options: ParseOptions<'a>,
    depth: usize,
    substituted_bytes: usize,
    /// True inside `@field:(...)`, where dialect 2 allows only text.
    is_in_fields: bool,
}

impl<'a> Parser<'a> {
    pub(super) fn is_dialect_1(&self) -> bool {
        self.options.dialect == Dialect::V1
    }

    /// Returns the token that is `distance` positions ahead, or the final `End`.
    pub(super) fn ahead(&self, distance: usize) -> Token<'a> {
        self.tokens[(self.position + distance).min(self.tokens.len() - 1)]
    }

    pub(super) fn peek(&self) -> TokenKind {
        self.ahead(0).kind
    }

    pub(super) fn advance(&mut self) -> Token<'a> {
        let token = self.ahead(0);
        self.position = (self.position + 1).min(self.tokens.len() - 1);
        token
    }

    pub(super) fn eat(&mut self, symbol: u8) -> bool {
        self.expect_or_none(TokenKind::Symbol(symbol)).is_some()
    }

    fn expect_or_none(&mut self, kind: TokenKind) -> Option<Token<'a>> {
        (self.peek() == kind).then(|| self.advance())
    }

    pub(super) fn expect(&mut self, kind: TokenKind) -> Result<Token<'a>, ParseError> {
        self.expect_or_none(kind).ok_or_else(|| self.unexpected())
    }

    pub(super) fn expect_symbol(&mut self, symbol: u8) -> Result<(), ParseError> {
        self.expect(TokenKind::Symbol(symbol)).map(|_| ())
    }

    pub(super) fn is_at_keyword(&self, keyword: &str) -> bool {
        self.peek() == TokenKind::Word && self.ahead(0).text.eq_ignore_ascii_case(keyword.as_bytes())
    }

    /// Returns the error for the next token. As in Redis, the error quotes that token's text. If the token
    /// has no text, the error quotes the closest earlier token that has one.
    pub(super) fn unexpected(&self) -> ParseError {
        let near = self.tokens[..=self.position].iter().rfind(|token| !token.text.is_empty());
        let near = near.map_or_else(String::new, |token| lossy(token.text));
        ParseError::Syntax { offset: self.ahead(0).offset, near }
    }

    /// Consumes the next token and returns its text. If the token names a parameter, returns the parameter's
    /// value instead.
    pub(super) fn take_text(&mut self) -> Result<&'a [u8], ParseError> {
        if !matches!(self.peek(), TokenKind::Parameter | TokenKind::ParameterPattern(_)) {
            return Ok(self.advance().text);
        }
        if self.is_dialect_1() {
            return Err(self.unexpected());
        }
        let name = self.advance().text;
        self.substitute(name)
    }

    fn substitute(&mut self, name: &[u8]) -> Result<&'a [u8], ParseError> {
        let params = self.options.params;
        let value = params.get(name)?;
        self.substituted_bytes += value.len();
        if self.substituted_bytes > MAX_SUBSTITUTED_BYTES {
            return Err(ParseError::TooLarge);
        }
        Ok(value)
    }

    pub(super) fn is_at_value(&self) -> bool {
        matches!(self.peek(), TokenKind::Word | TokenKind::Number | TokenKind::Parameter)
    }

    /// Consumes a word, a number or a parameter.
    pub(super) fn value(&mut self) -> Result<&'a [u8], ParseError> {
        if self.is_at_value() { self.take_text() } else { Err(self.unexpected()) }
    }

    /// Consumes the `*` that matches all documents. This `*` cannot be combined with other clauses, except
    /// for a KNN clause. From dialect 2 on, it may be in parentheses.
    fn eat_match_all(&mut self) -> bool {
        let depth = self.tokens.iter().take_while(|token| token.kind == TokenKind::Symbol(b'(')).count();
        let is_match = self.ahead(depth).kind == TokenKind::Symbol(b'*')
            && (depth == 0 || !self.is_dialect_1())
            && (1..=depth).all(|distance| self.ahead(depth + distance).kind == TokenKind::Symbol(b')'));
        if is_match {
            self.position = 2 * depth + 1;
        }
        is_match
    }

    fn expression(&mut self) -> Clause {
        if self.is_dialect_1() {
            self.sequence(Extent::Group)
        } else {
            self.union(|parser| parser.sequence(Extent::Group))
        }
    }

    fn union(&mut self, operand: fn(&mut Self) -> Clause) -> Clause {
        let mut children = Vec::from_iter(operand(self)?);
        while self.eat(b'|') {
            children.extend(operand(self)?);
        }
        Ok(Operator::Or.combine(children))
    }

    fn sequence(&mut self, extent: Extent) -> Clause {
        let mut children = Vec::new();
        loop {
            children.extend(if self.is_dialect_1() { self.union(Self::unary)? } else { self.unary()? });
            if !self.continues(extent) {
                return Ok(Operator::And.combine(children));
            }
        }
    }

    fn continues(&self, extent: Extent) -> bool {
        match self.peek() {
            TokenKind::Symbol(b'~') => matches!(extent, Extent::Group),
            TokenKind::Symbol(b'-') | TokenKind::Quoted => !matches!(extent, Extent::Negation),
            TokenKind::Symbol(symbol) => matches!(symbol, b'(' | b'%'),
            TokenKind::Arrow | TokenKind::Comparison(_) | TokenKind::End => false,
            _ => true,
        }
    }

    /// Every recursion of the parser passes through this function, so the depth limit is checked here.
    fn unary(&mut self) -> Clause {
        if self.depth >= self.options.max_depth.min(MAX_DEPTH) {
            return Err(ParseError::TooDeep);
        }
        self.depth += 1;
        let node = if self.eat(b'-') {
            self.operand(Extent::Negation)?.map(|child| Node::new(NodeKind::Not(Box::new(child))))
        } else if self.eat(b'~') {
            self.operand(Extent::Optional)?.map(|child| Node::new(NodeKind::Optional(Box::new(child))))
        } else {
            let mut node = self.primary()?;
            self.attributes(node.as_mut())?;
            node
        };
        self.depth -= 1;
        Ok(node)
    }

    fn operand(&mut self, extent: Extent) -> Clause {
        if self.is_dialect_1() { self.sequence(extent) } else { self.unary() }
    }

    /// Parses the text clause after `@field:`.
    pub(super) fn text_in_fields(&mut self) -> Clause {
        if self.is_dialect_1() {
            return self.union(Self::unary);
        }
        self.is_in_fields = true;
        let node = self.unary();
        self.is_in_fields = false;
        node
    }

    fn primary(&mut self) -> Clause {
        match self.peek() {
            TokenKind::Symbol(b'(') => {
                self.advance();
                let node = self.expression()?;
                self.expect_symbol(b')')?;
                Ok(node)
            }
            TokenKind::Symbol(b'%') => self.fuzzy().map(Some),
            TokenKind::Field if !self.is_in_fields => self.field_clause(),
            TokenKind::Quoted => self.phrase(),
            TokenKind::Pattern(kind) | TokenKind::ParameterPattern(kind) => {
                let text = lowercase_chars(&self.pattern(kind)?.text);
                Ok(Some(Node::new(NodeKind::Pattern(Pattern { kind, text }))))
            }
            TokenKind::Parameter => Ok(Some(Node::new(NodeKind::Term(normalize(self.take_text()?))))),
            TokenKind::Word if self.is_at_missing() && !self.is_in_fields => self.missing().map(Some),
            TokenKind::Word | TokenKind::Number => Ok(self.words()),
            _ => Err(self.unexpected()),
        }
    }

    /// Consumes one word, or in dialect 1 a run of words.
    fn words(&mut self) -> Option<Node> {
        let mut words = Vec::new();
        loop {
            let token = self.advance();
            if token.kind == TokenKind::Number {
                words.push(normalize(token.text));
            } else {
                self.push_words(token.text, &mut words);
            }
            if !(self.is_dialect_1() && matches!(self.peek(), TokenKind::Word | TokenKind::Number)) {
                let terms = words.into_iter().map(|word| Node::new(NodeKind::Term(word)));
                return Operator::And.combine(terms.collect());
            }
        }
    }

    /// Appends the words of `text` that are not stop words. The text is split by the same rules as a
    /// document.
    fn push_words(&self, text: &[u8], words: &mut Vec<String>) {
        let all = analysis::whole_words(text).map(|word| lossy(&word));
        words.extend(all.filter(|word| !(self.options.is_stop_word)(word)));
    }

    fn phrase(&mut self) -> Clause {
        if self.ahead(0).text.is_empty() && self.is_dialect_1() {
            return Err(self.unexpected());
        }
        let text = self.advance().text;
        if text.is_empty() {
            return Ok(Some(Node::new(NodeKind::Term(String::new()))));
        }
        let mut words = Vec::new();
        self.push_words(text, &mut words);
        Ok((!words.is_empty()).then(|| Node::new(NodeKind::Phrase(words))))
    }

    pub(super) fn pattern(&mut self, kind: PatternKind) -> Result<Pattern, ParseError> {
        let mut text = self.take_text()?;
        if kind != PatternKind::Wildcard {
            return Ok(Pattern { kind, text: lossy(&lexer::unescape(text)) });
        }
        if let Some(name) = text.strip_prefix(b"$").filter(|name| lexer::word_len(name) == name.len()) {
            text = self.substitute(name)?;
        }
        Ok(Pattern { kind, text: lossy(text) })
    }

    fn fuzzy(&mut self) -> Result<Node, ParseError> {
        let mut distance = 0;
        while distance < MAX_FUZZY_DISTANCE && self.eat(b'%') {
            distance += 1;
        }
        let is_empty = self.peek() == TokenKind::Quoted && self.ahead(0).text.is_empty();
        let term = normalize(if is_empty { self.advance().text } else { self.value()? });
        for _ in 0..distance {
            self.expect_symbol(b'%')?;
        }
        Ok(Node::new(NodeKind::Fuzzy { term, distance }))
    }
}

fn normalize(word: &[u8]) -> String {
    lowercase_chars(&String::from_utf8_lossy(&lexer::unescape(word)))
}

#[derive(Clone, Copy)]
enum Operator {
    And,
    Or,
}

impl Operator {
    /// Joins `operands`. An operand that uses the same operator and has no attributes is flattened. For
    /// example, `(a | b) | c` becomes `a | b | c`.
    fn combine(self, mut operands: Vec<Node>) -> Option<Node> {
        if operands.len() <= 1 {
            return operands.pop();
        }
        let mut children = Vec::with_capacity(operands.len());
        for Node { kind, attributes } in operands {
            match (self, kind) {
                (Operator::And, NodeKind::And(nested)) | (Operator::Or, NodeKind::Or(nested))
                    if attributes == Attributes::default() =>
                {
                    children.extend(nested);
                }
                (_, kind) => children.push(Node { kind, attributes }),
            }
        }
        Some(Node::new(match self {
            Operator::And => NodeKind::And(children),
            Operator::Or => NodeKind::Or(children),
        }))
    }
}
