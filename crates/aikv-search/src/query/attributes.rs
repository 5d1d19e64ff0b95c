//! Parses the attribute lists, such as `=>{$weight: 2; $slop: 1}`, that can follow a clause.

use super::lexer::{self, TokenKind};
use super::parser::Parser;
use super::{Node, NodeKind, ParseError, VectorOption, VectorUse, lossy};
use aikv_sys::util::num::{parse_f64, parse_i64};

impl Parser<'_> {
    /// Applies the attribute lists at the current position to `node`, which is `None` for a stop word.
    pub(super) fn attributes(&mut self, mut node: Option<&mut Node>) -> Result<(), ParseError> {
        while self.is_at_attributes() {
            for attribute in self.attribute_list()? {
                if let Some(node) = &mut node {
                    apply(node, attribute)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn is_at_attributes(&self) -> bool {
        self.peek() == TokenKind::Arrow && self.ahead(1).kind == TokenKind::Symbol(b'{')
    }

    pub(super) fn attribute_list(&mut self) -> Result<Vec<VectorOption>, ParseError> {
        self.expect(TokenKind::Arrow)?;
        self.expect_symbol(b'{')?;
        let mut attributes = Vec::new();
        while self.peek() == TokenKind::Parameter {
            let name = lossy(self.advance().text);
            self.expect_symbol(b':')?;
            attributes.push(VectorOption { name, value: lossy(&lexer::unescape(self.value()?)) });
            if !self.eat(b';') {
                break;
            }
        }
        self.expect_symbol(b'}')?;
        Ok(attributes)
    }
}

fn apply(node: &mut Node, attribute: VectorOption) -> Result<(), ParseError> {
    // A field restriction is only a wrapper, so the attributes belong to its clause.
    if let NodeKind::InFields { child, .. } = &mut node.kind {
        return apply(child, attribute);
    }
    let name = attribute.name.to_ascii_lowercase();
    let value = attribute.value.as_bytes();
    let invalid = || ParseError::AttributeValue { name: name.clone(), value: attribute.value.clone() };
    match name.as_str() {
        "weight" => {
            let weight = parse_f64(value).filter(|weight| *weight >= 0.0 && weight.is_finite());
            node.attributes.weight = Some(weight.ok_or_else(invalid)?);
        }
        "slop" => {
            let slop = parse_i64(value).filter(|slop| *slop >= -1).ok_or_else(invalid)?;
            node.attributes.slop = u32::try_from(slop).ok();
        }
        "inorder" => node.attributes.in_order = Some(parse_bool(value).ok_or_else(invalid)?),
        "phonetic" => node.attributes.phonetic = Some(parse_bool(value).ok_or_else(invalid)?),
        _ => match &mut node.kind {
            NodeKind::VectorRange(range) => range.search.set_attribute(attribute, VectorUse::Range)?,
            _ => return Err(ParseError::UnknownAttribute(attribute.name)),
        },
    }
    Ok(())
}

fn parse_bool(text: &[u8]) -> Option<bool> {
    match text.to_ascii_lowercase().as_slice() {
        b"true" | b"1" => Some(true),
        b"false" | b"0" => Some(false),
        _ => None,
    }
}
