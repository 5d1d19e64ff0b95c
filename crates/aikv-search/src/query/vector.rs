//! Parses KNN and VECTOR_RANGE clauses, and validates their options.

use super::lexer::{self, Token, TokenKind};
use super::parser::Parser;
use super::{
    Dialect, FieldName, Knn, Node, NodeKind, ParseError, VectorOption, VectorOptionError, VectorRange,
    VectorSearch, lossy,
};
use aikv_sys::util::num::{parse_f64, parse_u64};

/// The largest K that Redis accepts.
const MAX_NEIGHBORS: u64 = 1 << 58;
/// The attributes that Redis knows, but rejects for some kinds of queries and indexes.
const CONDITIONAL_ATTRIBUTES: [&str; 2] = ["ef_runtime", "rerank"];

/// The kind of vector query, which determines the valid options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VectorUse {
    Knn,
    FilteredKnn,
    Range,
}

impl VectorUse {
    pub(crate) fn knn(filter: &Node) -> VectorUse {
        if filter.kind == NodeKind::All { VectorUse::Knn } else { VectorUse::FilteredKnn }
    }
}

/// Returns true if dialect 1 finds the tokens `=>[KNN` in a query. That dialect rejects every such query,
/// because it allows only `{` after an arrow.
pub fn has_knn_clause(text: &[u8]) -> bool {
    let is_knn = |[arrow, bracket, word]: &[Token<'_>; 3]| {
        [arrow.kind, bracket.kind, word.kind] == [TokenKind::Arrow, TokenKind::Symbol(b'['), TokenKind::Word]
            && word.text.eq_ignore_ascii_case(b"knn")
    };
    // Most queries have no arrow, and need not be split twice.
    text.contains(&b'>')
        && lexer::tokenize(text, Dialect::V1).is_ok_and(|tokens| tokens.array_windows().any(is_knn))
}

impl Parser<'_> {
    /// Parses the `=>[KNN ...]` after `filter`, if there is one.
    pub(super) fn knn(&mut self, filter: &Node) -> Result<Option<Knn>, ParseError> {
        if self.peek() != TokenKind::Arrow || self.is_dialect_1() {
            return Ok(None);
        }
        self.advance();
        self.expect_symbol(b'[')?;
        if !self.is_at_keyword("knn") {
            return Err(self.unexpected());
        }
        self.advance();
        let k = self.neighbor_count()?;
        if k as u64 > MAX_NEIGHBORS {
            return Err(ParseError::TooManyNeighbors(MAX_NEIGHBORS));
        }
        let field = self.field_name()?;
        let mut search = self.vector(field)?;
        let usage = VectorUse::knn(filter);
        while !self.eat(b']') {
            let name = lossy(self.expect(TokenKind::Word)?.text);
            let value = lossy(&lexer::unescape(self.value()?));
            if name.eq_ignore_ascii_case("as") {
                search.set_alias(value)?;
            } else {
                search.set_option(VectorOption { name, value }, usage)?;
            }
        }
        if self.is_at_attributes() {
            for attribute in self.attribute_list()? {
                search.set_attribute(attribute, usage)?;
            }
        }
        Ok(Some(Knn { k, search }))
    }

    fn neighbor_count(&mut self) -> Result<usize, ParseError> {
        let token = self.ahead(0);
        if token.kind != TokenKind::Parameter && parse_u64(token.text).is_none() {
            return Err(self.unexpected());
        }
        let text = self.value()?;
        let count = parse_u64(text).and_then(|count| usize::try_from(count).ok());
        count.ok_or_else(|| ParseError::NumericParameter { name: lossy(token.text), value: lossy(text) })
    }

    pub(super) fn vector_range(&mut self, field: FieldName) -> Result<NodeKind, ParseError> {
        self.advance();
        let radius = self.number()?;
        let search = self.vector(field)?;
        if radius < 0.0 {
            return Err(ParseError::NegativeRadius(radius.to_string()));
        }
        Ok(NodeKind::VectorRange(Box::new(VectorRange { radius, search })))
    }

    fn vector(&mut self, field: FieldName) -> Result<VectorSearch, ParseError> {
        if self.peek() != TokenKind::Parameter {
            return Err(self.unexpected());
        }
        let parameter = lossy(self.ahead(0).text);
        Ok(VectorSearch::new(field, parameter, self.take_text()?.to_vec()))
    }
}

impl VectorSearch {
    /// Returns a search without options.
    pub(crate) fn new(field: FieldName, parameter: String, blob: Vec<u8>) -> VectorSearch {
        let options = Vec::new();
        VectorSearch {
            field,
            blob,
            parameter,
            distance_alias: None,
            ef_runtime: None,
            epsilon: None,
            options,
        }
    }

    fn set_alias(&mut self, alias: String) -> Result<(), ParseError> {
        match self.distance_alias.replace(alias.clone()) {
            Some(previous) => Err(ParseError::DuplicateDistanceAlias(previous, alias)),
            None => Ok(()),
        }
    }

    pub(super) fn set_attribute(
        &mut self,
        attribute: VectorOption,
        usage: VectorUse,
    ) -> Result<(), ParseError> {
        if attribute.name.eq_ignore_ascii_case("yield_distance_as") {
            return self.set_alias(attribute.value);
        }
        let name = attribute.name.clone();
        let is_known = CONDITIONAL_ATTRIBUTES.iter().any(|known| name.eq_ignore_ascii_case(known));
        self.set_option(attribute, usage).map_err(|error| match error {
            ParseError::VectorOption(VectorOptionError::Unknown) if !is_known => {
                ParseError::UnknownAttribute(name)
            }
            error => error,
        })
    }

    pub(crate) fn set_option(&mut self, option: VectorOption, usage: VectorUse) -> Result<(), ParseError> {
        if option.name.eq_ignore_ascii_case("shard_k_ratio") {
            check_shard_ratio(option.value.as_bytes())?;
        }
        self.read_option(&option, usage).map_err(ParseError::VectorOption)?;
        self.options.push(option);
        if self.option("hybrid_policy").is_some_and(|policy| policy.eq_ignore_ascii_case("adhoc_bf")) {
            for (name, error) in [
                ("batch_size", VectorOptionError::UnusedBatchSize),
                ("ef_runtime", VectorOptionError::UnusedEfRuntime),
            ] {
                if self.option(name).is_some() {
                    return Err(ParseError::VectorOption(error));
                }
            }
        }
        Ok(())
    }

    fn option(&self, name: &str) -> Option<&str> {
        let option = self.options.iter().find(|option| option.name.eq_ignore_ascii_case(name))?;
        Some(&option.value)
    }

    fn read_option(&mut self, option: &VectorOption, usage: VectorUse) -> Result<(), VectorOptionError> {
        if self.option(&option.name).is_some() {
            return Err(VectorOptionError::Duplicate);
        }
        let value = option.value.as_bytes();
        let count = parse_u64(value).and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
        let count = count.ok_or(VectorOptionError::Value);
        let fraction = parse_f64(value).filter(|fraction| *fraction > 0.0).ok_or(VectorOptionError::Value);
        let require_one_of = |names: &[&str], error| {
            names.iter().any(|name| option.value.eq_ignore_ascii_case(name)).then_some(()).ok_or(error)
        };
        match option.name.to_ascii_lowercase().as_str() {
            "ef_runtime" if usage != VectorUse::Range => self.ef_runtime = Some(count?),
            "search_window_size" => self.ef_runtime = Some(count?),
            "epsilon" if usage == VectorUse::Range => self.epsilon = Some(fraction?),
            "epsilon" => return Err(VectorOptionError::NotRange),
            "hybrid_policy" | "batch_size" if usage != VectorUse::FilteredKnn => {
                return Err(VectorOptionError::NotHybrid);
            }
            "hybrid_policy" => require_one_of(&["batches", "adhoc_bf"], VectorOptionError::Policy)?,
            "batch_size" | "search_buffer_capacity" => count.map(|_| ())?,
            "use_search_history" => require_one_of(&["on", "off", "auto"], VectorOptionError::Value)?,
            "shard_k_ratio" => {}
            _ => return Err(VectorOptionError::Unknown),
        }
        Ok(())
    }
}

pub(crate) fn check_shard_ratio(value: &[u8]) -> Result<(), ParseError> {
    let is_valid = parse_f64(value).is_some_and(|ratio| ratio > 0.0 && ratio <= 1.0);
    if is_valid { Ok(()) } else { Err(ParseError::ShardRatio(lossy(value))) }
}
