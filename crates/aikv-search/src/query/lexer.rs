//! Splits a query into tokens. Punctuation that has no meaning in the query syntax is treated as white space.

use super::{Dialect, ParseError, PatternKind, lossy};

/// These limits bound the memory and the time that one query can take to parse.
const MAX_TOKENS: usize = 1 << 20;
const MAX_QUERY_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenKind {
    Word,
    Number,
    /// `$name`
    Parameter,
    /// `@name`
    Field,
    Quoted,
    Pattern(PatternKind),
    /// A pattern such as `$name*`, whose text is a parameter.
    ParameterPattern(PatternKind),
    Comparison(Comparison),
    /// `=>`
    Arrow,
    Symbol(u8),
    End,
}

/// The operator in a clause such as `@field >= 5`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(crate) kind: TokenKind,
    /// The text with its escapes, but without quotes, `@`, `$` and `*`. A symbol has no text.
    pub(crate) text: &'a [u8],
    pub(crate) offset: usize,
}

/// Returns the tokens of `input`, followed by [`TokenKind::End`].
pub(super) fn tokenize(input: &[u8], dialect: Dialect) -> Result<Vec<Token<'_>>, ParseError> {
    if input.len() > MAX_QUERY_BYTES {
        return Err(ParseError::TooLarge);
    }
    let mut lexer =
        Lexer { input, dialect, position: 0, is_in_brackets: false, tokens: Vec::with_capacity(16) };
    while lexer.position < input.len() {
        if lexer.tokens.len() == MAX_TOKENS {
            return Err(ParseError::TooLarge);
        }
        lexer.advance()?;
    }
    // If a query ends unexpectedly, Redis reports the offset of the last token, so `End` gets that offset.
    let offset = lexer.tokens.last().map_or(0, |token| token.offset);
    lexer.tokens.push(Token { kind: TokenKind::End, text: &[], offset });
    Ok(lexer.tokens)
}

struct Lexer<'a> {
    input: &'a [u8],
    dialect: Dialect,
    position: usize,
    is_in_brackets: bool,
    tokens: Vec<Token<'a>>,
}

impl<'a> Lexer<'a> {
    /// Consumes one token or one ignored byte.
    fn advance(&mut self) -> Result<(), ParseError> {
        let rest = &self.input[self.position..];
        if self.scan_quoted(rest)? || self.scan_comparison(rest) || self.scan_word(rest) {
            return Ok(());
        }
        match rest {
            [b'=', b'>', ..] => self.push(TokenKind::Arrow, &rest[1..rest.len().min(3)], 2),
            [b'@', name @ ..] if word_len(name) > 0 => {
                let len = word_len(name);
                self.push(TokenKind::Field, &name[..len], len + 1);
            }
            [symbol, ..] if b"(){}[]|-~:;%*".contains(symbol) => {
                self.is_in_brackets = *symbol == b'[' || (self.is_in_brackets && *symbol != b']');
                self.push(TokenKind::Symbol(*symbol), &[], 1);
            }
            _ => self.position += 1,
        }
        Ok(())
    }

    fn push(&mut self, kind: TokenKind, text: &'a [u8], len: usize) {
        self.tokens.push(Token { kind, text, offset: self.position });
        self.position += len;
    }

    fn scan_quoted(&mut self, rest: &'a [u8]) -> Result<bool, ParseError> {
        let is_dialect_2 = self.dialect > Dialect::V1;
        let (kind, start) = match rest {
            [b'"', ..] => (TokenKind::Quoted, 1),
            [b'\'', ..] if is_dialect_2 => (TokenKind::Quoted, 1),
            [b'*', b'"' | b'\'', ..] if is_dialect_2 => (TokenKind::Pattern(PatternKind::Suffix), 2),
            [b'w', b'"' | b'\'', ..] if is_dialect_2 => (TokenKind::Pattern(PatternKind::Wildcard), 2),
            _ => return Ok(false),
        };
        let (quote, body) = (rest[start - 1], &rest[start..]);
        match quoted_len(body, quote) {
            Some(0) if kind == TokenKind::Pattern(PatternKind::Suffix) => return Ok(false),
            Some(len) => {
                let has_star = is_dialect_2 && len > 0 && body[len + 1..].starts_with(b"*");
                let starred = match kind {
                    TokenKind::Quoted if has_star => Some(PatternKind::Prefix),
                    TokenKind::Pattern(PatternKind::Suffix) if has_star => Some(PatternKind::Infix),
                    _ => None,
                };
                let end = start + len + 1 + usize::from(starred.is_some());
                self.push(starred.map_or(kind, TokenKind::Pattern), &body[..len], end);
            }
            // A lone apostrophe is ordinary punctuation.
            None if quote == b'\'' => return Ok(false),
            None => {
                let near = lossy(&body[..word_len(body)]);
                return Err(ParseError::Syntax { offset: self.position + 1, near });
            }
        }
        Ok(true)
    }

    /// Scans a comparison operator such as `<=`. Only white space may separate the operator from its field
    /// name and from its operand.
    fn scan_comparison(&mut self, rest: &[u8]) -> bool {
        let field =
            self.tokens.last().filter(|last| last.kind == TokenKind::Field && self.dialect > Dialect::V1);
        let Some(field_end) = field.map(|field| field.offset + 1 + field.text.len()) else { return false };
        let (comparison, len) = match rest {
            [b'=', b'=', ..] => (Comparison::Equal, 2),
            [b'!', b'=', ..] => (Comparison::NotEqual, 2),
            [b'<', b'=', ..] => (Comparison::LessOrEqual, 2),
            [b'>', b'=', ..] => (Comparison::GreaterOrEqual, 2),
            [b'<', ..] => (Comparison::Less, 1),
            [b'>', ..] => (Comparison::Greater, 1),
            _ => return false,
        };
        let has_operand = matches!(
            rest[len..].trim_ascii_start(),
            [b'0'..=b'9' | b'+' | b'-' | b'.' | b'$' | b'i' | b'I', ..]
        );
        if !has_operand || !self.input[field_end..self.position].trim_ascii_end().is_empty() {
            return false;
        }
        self.push(TokenKind::Comparison(comparison), &[], len);
        true
    }

    /// Scans a word, a number or a parameter, with an optional `*` on either side.
    fn scan_word(&mut self, rest: &'a [u8]) -> bool {
        let has_leading_star = rest.starts_with(b"*");
        let is_parameter = rest[usize::from(has_leading_star)..].starts_with(b"$");
        let start = usize::from(has_leading_star) + usize::from(is_parameter);
        let body = &rest[start..];
        let number_len = if is_parameter { 0 } else { number_len(body, self.is_in_brackets) };
        let len = number_len.max(word_len(body));
        if len == 0 {
            return false;
        }
        let has_trailing_star = body[len..].starts_with(b"*");
        let pattern = match (has_leading_star, has_trailing_star) {
            (true, true) => Some(PatternKind::Infix),
            (true, false) => Some(PatternKind::Suffix),
            (false, true) => Some(PatternKind::Prefix),
            (false, false) => None,
        };
        let kind = match pattern {
            Some(pattern) if is_parameter => TokenKind::ParameterPattern(pattern),
            Some(pattern) => TokenKind::Pattern(pattern),
            None if is_parameter => TokenKind::Parameter,
            None if len == number_len => TokenKind::Number,
            None => TokenKind::Word,
        };
        self.push(kind, &body[..len], start + len + usize::from(has_trailing_star));
        true
    }
}

fn is_escapable(byte: u8) -> bool {
    byte.is_ascii_punctuation() || byte.is_ascii_whitespace()
}

/// Returns the length of the word at the start of `text`, including its escapes.
pub(crate) fn word_len(text: &[u8]) -> usize {
    let mut len = 0;
    loop {
        match &text[len..] {
            [b'\\', escaped, ..] if is_escapable(*escaped) => len += 2,
            [byte, ..] if byte.is_ascii_alphanumeric() || *byte == b'_' || !byte.is_ascii() => len += 1,
            _ => return len,
        }
    }
}

/// Returns the length of the decimal number at the start of `text`, or 0.
pub(crate) fn number_len(text: &[u8], allows_bare_point: bool) -> usize {
    let digits_end = |start: usize| start + text[start..].iter().take_while(|c| c.is_ascii_digit()).count();
    let start = usize::from(text.starts_with(b"-"));
    let mut end = digits_end(start);
    if (end > start || allows_bare_point) && matches!(text[end..], [b'.', b'0'..=b'9', ..]) {
        end = digits_end(end + 1);
    } else if end > start && allows_bare_point && matches!(text[end..], [b'.', b'e' | b'E', ..]) {
        end += 1;
    }
    match text[end..] {
        _ if end == start => 0,
        [b'e' | b'E', b'0'..=b'9', ..] => digits_end(end + 1),
        [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] => digits_end(end + 2),
        _ => end,
    }
}

/// Returns the position of the first `quote` in `text` that is not escaped.
pub(crate) fn quoted_len(text: &[u8], quote: u8) -> Option<usize> {
    let mut len = 0;
    while *text.get(len)? != quote {
        len += if text[len] == b'\\' { 2 } else { 1 };
    }
    Some(len)
}

/// Removes each backslash that escapes punctuation or white space.
pub(crate) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut result = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [b'\\', byte, rest @ ..] if is_escapable(*byte) => (*byte, rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return result,
        };
        result.push(byte);
        text = rest;
    }
}
