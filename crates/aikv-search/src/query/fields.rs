//! Parses the clauses that name a field: tags, ranges, comparisons, circles, shapes and `ismissing`.

use super::lexer::{self, Comparison, TokenKind};
use super::parser::{Clause, Parser};
use super::{
    Circle, DistanceUnit, FieldName, Node, NodeKind, NumericRange, ParseError, ShapeRelation, TagValue, lossy,
};
use aikv_sys::util::num::parse_f64;

/// A number in brackets.
#[derive(Clone, Copy)]
struct Bound {
    value: f64,
    is_exclusive: bool,
}

impl Parser<'_> {
    pub(super) fn field_name(&mut self) -> Result<FieldName, ParseError> {
        self.name(TokenKind::Field)
    }

    fn name(&mut self, kind: TokenKind) -> Result<FieldName, ParseError> {
        let token = self.expect(kind)?;
        Ok(FieldName { name: lossy(&lexer::unescape(token.text)), offset: token.offset })
    }

    pub(super) fn field_clause(&mut self) -> Clause {
        let field = self.field_name()?;
        if let TokenKind::Comparison(comparison) = self.peek() {
            self.advance();
            return self.comparison(field, comparison).map(Some);
        }
        let is_single = self.peek() == TokenKind::Symbol(b':');
        if is_single && matches!(self.ahead(1).kind, TokenKind::Symbol(b'{' | b'[')) {
            self.advance();
            let kind = if self.eat(b'{') { self.tags(field)? } else { self.brackets(field)? };
            return Ok(Some(Node::new(kind)));
        }
        let mut fields = vec![field];
        while self.eat(b'|') {
            fields.push(self.name(TokenKind::Word)?);
        }
        self.expect_symbol(b':')?;
        let child = self.text_in_fields()?;
        Ok(child.map(|child| Node::new(NodeKind::InFields { fields, child: Box::new(child) })))
    }

    pub(super) fn is_at_missing(&self) -> bool {
        !self.is_dialect_1()
            && self.is_at_keyword("ismissing")
            && self.ahead(1).kind == TokenKind::Symbol(b'(')
    }

    pub(super) fn missing(&mut self) -> Result<Node, ParseError> {
        self.advance();
        self.expect_symbol(b'(')?;
        let field = self.field_name()?;
        self.expect_symbol(b')')?;
        Ok(Node::new(NodeKind::Missing(field)))
    }

    fn tags(&mut self, field: FieldName) -> Result<NodeKind, ParseError> {
        let mut values = vec![self.tag()?];
        while self.eat(b'|') {
            values.push(self.tag()?);
        }
        self.expect_symbol(b'}')?;
        Ok(NodeKind::Tags { field, values })
    }

    fn tag(&mut self) -> Result<TagValue, ParseError> {
        match self.peek() {
            TokenKind::Pattern(kind) | TokenKind::ParameterPattern(kind) => {
                self.pattern(kind).map(TagValue::Pattern)
            }
            TokenKind::Quoted if !self.is_dialect_1() => {
                Ok(TagValue::Exact(lexer::unescape(self.advance().text)))
            }
            _ => {
                let mut value = lexer::unescape(self.value()?);
                while self.is_at_value() {
                    value.push(b' ');
                    value.extend(lexer::unescape(self.value()?));
                }
                Ok(if value.is_empty() { TagValue::EmptyParameter } else { TagValue::Exact(value) })
            }
        }
    }

    fn comparison(&mut self, field: FieldName, comparison: Comparison) -> Result<Node, ParseError> {
        let value = self.number()?;
        let below = NumericRange::inclusive(f64::NEG_INFINITY, value);
        let above = NumericRange::inclusive(value, f64::INFINITY);
        let range = match comparison {
            Comparison::Equal | Comparison::NotEqual => NumericRange::inclusive(value, value),
            Comparison::Less => NumericRange { excludes_max: true, ..below },
            Comparison::LessOrEqual => below,
            Comparison::Greater => NumericRange { excludes_min: true, ..above },
            Comparison::GreaterOrEqual => above,
        };
        let node = Node::new(NodeKind::Numeric { field, range });
        Ok(if comparison == Comparison::NotEqual { Node::new(NodeKind::Not(Box::new(node))) } else { node })
    }

    fn brackets(&mut self, field: FieldName) -> Result<NodeKind, ParseError> {
        self.expect_symbol(b'[')?;
        let is_at_operator = !self.is_dialect_1() && self.peek() == TokenKind::Word && !self.is_at_infinity();
        let kind = if !is_at_operator {
            self.range_or_circle(field)?
        } else if self.is_at_keyword("vector_range") {
            self.vector_range(field)?
        } else {
            self.shape(field)?
        };
        self.expect_symbol(b']')?;
        Ok(kind)
    }

    fn range_or_circle(&mut self, field: FieldName) -> Result<NodeKind, ParseError> {
        let first = self.bound(|_, value| ParseError::LowerBound(value))?;
        let is_single = self.peek() == TokenKind::Symbol(b']') && !self.is_dialect_1() && !first.is_exclusive;
        let second = if is_single { first } else { self.bound(|_, value| ParseError::UpperBound(value))? };
        if self.peek() == TokenKind::Symbol(b']') {
            let range = NumericRange {
                min: first.value,
                max: second.value,
                excludes_min: first.is_exclusive,
                excludes_max: second.is_exclusive,
            };
            return Ok(NodeKind::Numeric { field, range });
        }
        let radius = self.number()?;
        let unit = DistanceUnit::parse(self.value()?).ok_or(ParseError::GeoUnit)?;
        let (longitude, latitude) = (first.value, second.value);
        if longitude.abs() > 180.0 || latitude.abs() > 90.0 {
            return Err(ParseError::GeoCoordinates);
        }
        if radius <= 0.0 {
            return Err(ParseError::GeoRadius);
        }
        Ok(NodeKind::Geo { field, circle: Circle { longitude, latitude, radius, unit } })
    }

    fn is_at_infinity(&self) -> bool {
        self.is_at_keyword("inf") || self.is_at_keyword("infinity")
    }

    pub(super) fn number(&mut self) -> Result<f64, ParseError> {
        if self.peek() == TokenKind::Symbol(b'(') {
            return Err(self.unexpected());
        }
        Ok(self.bound(|name, value| ParseError::NumericParameter { name, value })?.value)
    }

    /// Consumes one bound. If the bound is a parameter whose value is not a number, `invalid` builds the
    /// error from the parameter's name and value.
    fn bound(&mut self, invalid: fn(String, String) -> ParseError) -> Result<Bound, ParseError> {
        let mut is_exclusive = self.eat(b'(');
        let sign = if self.eat(b'-') { -1.0 } else { 1.0 };
        if !(matches!(self.peek(), TokenKind::Number | TokenKind::Parameter) || self.is_at_infinity()) {
            return Err(self.unexpected());
        }
        let name = self.ahead(0).text;
        let text = self.take_text()?;
        is_exclusive |= text.starts_with(b"(");
        let value = parse_f64(text.strip_prefix(b"(").unwrap_or(text));
        let value = value.ok_or_else(|| invalid(lossy(name), lossy(text)))?;
        Ok(Bound { value: sign * value, is_exclusive })
    }

    fn shape(&mut self, field: FieldName) -> Result<NodeKind, ParseError> {
        let name = self.advance().text.to_ascii_lowercase();
        if self.peek() != TokenKind::Parameter {
            return Err(self.unexpected());
        }
        let relation = match name.as_slice() {
            b"within" => ShapeRelation::Within,
            b"contains" => ShapeRelation::Contains,
            b"intersects" => ShapeRelation::Intersects,
            b"disjoint" => ShapeRelation::Disjoint,
            _ => return Err(ParseError::ShapeRelation(self.ahead(0).offset)),
        };
        Ok(NodeKind::Shape { field, relation, wkt: lossy(self.take_text()?) })
    }
}
