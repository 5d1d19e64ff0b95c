//! The arguments of FT.SEARCH. Parsing needs no index; field names are resolved when the query starts.

use super::options::QueryOptions;
use aikv_config::Config;
use aikv_db::command::CmdError;
use aikv_db::command::error::SYNTAX;
use aikv_db::resp::Args;
use aikv_search::aggregate::Window;
use aikv_search::args::ArgError::Malformed;
use aikv_search::args::{Arguments, parse_number, quoted};
use aikv_search::exec::Direction;
use aikv_search::highlight::Markup;
use aikv_search::query::{Circle, DistanceUnit, FieldName, Node, NodeKind, NumericRange, ParseError};
use aikv_sys::util::num;
use std::collections::HashSet;

const DEFAULT_LIMIT: usize = 10;

/// The fields of each document in the reply.
#[derive(Clone, Debug, Default)]
pub(crate) enum Content {
    /// NOCONTENT or `RETURN 0`.
    None,
    #[default]
    All,
    Fields(Vec<Projection>),
}

/// One field of RETURN.
#[derive(Clone, Debug)]
pub(crate) struct Projection {
    /// An attribute of the schema, the name of a distance, a hash field or a JSON path.
    pub(crate) source: Vec<u8>,
    /// The name in the reply.
    pub(crate) name: Vec<u8>,
}

#[derive(Clone, Debug)]
pub(crate) struct SortBy {
    /// An attribute of the schema or the name of a distance.
    pub(crate) name: Vec<u8>,
    pub(crate) direction: Direction,
}

/// A parsed FT.SEARCH command, without the name of the index.
#[derive(Clone, Debug, Default)]
pub(crate) struct SearchRequest {
    pub(crate) query: Vec<u8>,
    pub(crate) options: QueryOptions,
    /// Number of results to skip.
    pub(crate) offset: usize,
    /// Maximum number of results in the reply.
    pub(crate) limit: usize,
    pub(crate) sort_by: Option<SortBy>,
    pub(crate) content: Content,
    /// NOCONTENT overrides RETURN, in either order.
    has_no_content: bool,
    pub(crate) with_scores: bool,
    pub(crate) explains_scores: bool,
    pub(crate) with_payloads: bool,
    pub(crate) with_sort_keys: bool,
    /// The FILTER and GEOFILTER options, which a document must match in addition to the query.
    pub(crate) filters: Vec<Node>,
    pub(crate) markup: Markup,
}

impl SearchRequest {
    /// Parses the query, which must be present, and the options after it.
    pub(crate) fn parse(args: Args<'_>, config: &Config) -> Result<SearchRequest, CmdError> {
        let args: Vec<_> = args.iter().collect();
        let mut cursor = Arguments::new(&args);
        let query = cursor.take().ok_or(SYNTAX)?.to_vec();
        let options = QueryOptions::for_query(&query);
        let mut request = SearchRequest { query, options, limit: DEFAULT_LIMIT, ..SearchRequest::default() };
        let mut has_empty_filter = false;
        while !cursor.is_done() {
            let (before, filters) = (cursor.rest(), request.filters.len());
            if !request.markup.parse_option(&mut cursor)? && !request.options.parse_option(&mut cursor)? {
                request.parse_option(&mut cursor, config)?;
            }
            let consumed = &before[..before.len() - cursor.rest().len()];
            has_empty_filter |= request.filters.len() > filters && consumed.iter().any(|arg| arg.is_empty());
        }
        if has_empty_filter && request.options.dialect_number(config) > 1 {
            return Err(Malformed("Numeric/Geo filter value/s cannot be empty").into());
        }
        request.limit = request.limit.min(config.search_max_search_results - request.offset);
        if request.explains_scores && !request.with_scores {
            return Err(CmdError::new("SEARCH_PARSE_ARGS EXPLAINSCORE must be accompanied with WITHSCORES"));
        }
        if let Content::Fields(fields) = &mut request.content {
            let mut names = HashSet::new();
            fields.retain(|field| names.insert(field.name.clone()));
        }
        Ok(request)
    }

    fn parse_option(&mut self, cursor: &mut Arguments<'_>, config: &Config) -> Result<(), CmdError> {
        let start = *cursor;
        match cursor.take().unwrap_or_default().to_ascii_uppercase().as_slice() {
            b"NOCONTENT" => (self.content, self.has_no_content) = (Content::None, true),
            b"RETURN" => self.set_projections(cursor.list("RETURN")?)?,
            b"WITHSCORES" => self.with_scores = true,
            b"EXPLAINSCORE" => self.explains_scores = true,
            b"WITHPAYLOADS" => self.with_payloads = true,
            b"WITHSORTKEYS" => self.with_sort_keys = true,
            b"LIMIT" => self.parse_limit(cursor, config.search_max_search_results)?,
            b"SORTBY" if self.sort_by.is_some() => {
                return Err(Malformed("Multiple SORTBY steps are not allowed").into());
            }
            b"SORTBY" => self.sort_by = Some(parse_sort_by(cursor)?),
            b"FILTER" => self.filters.push(parse_numeric_filter(cursor)?),
            b"GEOFILTER" => self.filters.push(parse_geo_filter(cursor)?),
            b"ADDSCORES" => return Err(Malformed("ADDSCORES is not supported on FT.SEARCH").into()),
            _ => return Err(start.unknown_option().into()),
        }
        Ok(())
    }

    fn parse_limit(&mut self, cursor: &mut Arguments<'_>, max: usize) -> Result<(), CmdError> {
        Window { offset: self.offset, count: self.limit } = Window::parse(cursor)?;
        if self.limit > max {
            return Err(CmdError::text(format!("SEARCH_LIMIT_OVER LIMIT exceeds maximum of {max}")));
        }
        if self.offset > max {
            return Err(CmdError::text(format!("SEARCH_LIMIT_OVER OFFSET exceeds maximum of {max}")));
        }
        Ok(())
    }

    /// As in Redis, the last RETURN counts.
    fn set_projections(&mut self, mut args: Arguments<'_>) -> Result<(), CmdError> {
        let mut fields = Vec::new();
        while let Some(source) = args.take() {
            let missing =
                CmdError::new("SEARCH_PARSE_ARGS RETURN path AS name - must be accompanied with NAME");
            let name = if args.take_keyword("AS") { args.take().ok_or(missing)? } else { source };
            if name != source && name.eq_ignore_ascii_case(b"AS") {
                return Err(Malformed("Alias for RETURN cannot be `AS`").into());
            }
            fields.push(Projection { source: source.to_vec(), name: name.to_vec() });
        }
        self.content =
            if fields.is_empty() || self.has_no_content { Content::None } else { Content::Fields(fields) };
        Ok(())
    }
}

fn parse_sort_by(cursor: &mut Arguments<'_>) -> Result<SortBy, CmdError> {
    let name = cursor.take().ok_or(CmdError::new("SEARCH_PARSE_ARGS Bad SORTBY arguments"))?.to_vec();
    let is_descending = !cursor.take_keyword("ASC") && cursor.take_keyword("DESC");
    if cursor.take_keyword("MAX") {
        return Err(Malformed("SORTBY MAX is not supported by FT.SEARCH").into());
    }
    Ok(SortBy { name, direction: if is_descending { Direction::Descending } else { Direction::Ascending } })
}

fn field_name(arg: &[u8]) -> FieldName {
    FieldName { name: String::from_utf8_lossy(arg).into_owned(), offset: 0 }
}

/// In dialect 1, Redis reads an empty value of a filter as 0.
fn zero_if_empty(arg: &[u8]) -> &[u8] {
    if arg.is_empty() { b"0" } else { arg }
}

fn parse_numeric_filter(cursor: &mut Arguments<'_>) -> Result<Node, CmdError> {
    let Some(&[field, lower, upper]) = cursor.take_many(3) else {
        return Err(CmdError::new("SEARCH_PARSE_ARGS FILTER requires 3 arguments"));
    };
    let bound = |arg: &[u8], error: fn(String) -> ParseError| {
        let number = num::parse_f64(arg.strip_prefix(b"(").unwrap_or(zero_if_empty(arg)));
        number.ok_or_else(|| CmdError::text(error(quoted(arg).into_owned()).to_string()))
    };
    let range = NumericRange {
        min: bound(lower, ParseError::LowerBound)?,
        max: bound(upper, ParseError::UpperBound)?,
        excludes_min: lower.starts_with(b"("),
        excludes_max: upper.starts_with(b"("),
    };
    Ok(Node::new(NodeKind::Numeric { field: field_name(field), range }))
}

fn parse_geo_filter(cursor: &mut Arguments<'_>) -> Result<Node, CmdError> {
    if cursor.rest().len() < 5 {
        return Err(CmdError::new("SEARCH_PARSE_ARGS GEOFILTER requires 5 arguments"));
    }
    let field = field_name(cursor.value("GEOFILTER")?);
    let mut number = |name: &str| cursor.parse(name, |arg| parse_number(zero_if_empty(arg)));
    let (longitude, latitude, radius) = (number("<lon>")?, number("<lat>")?, number("<radius>")?);
    let unit = cursor.value("GEOFILTER")?;
    let unit = DistanceUnit::parse(unit)
        .ok_or_else(|| CmdError::text(format!("SEARCH_PARSE_ARGS Unknown distance unit {}", quoted(unit))))?;
    if longitude.abs() > 180.0 || latitude.abs() > 90.0 {
        return Err(CmdError::text(ParseError::GeoCoordinates.to_string()));
    }
    if radius <= 0.0 {
        return Err(CmdError::text(ParseError::GeoRadius.to_string()));
    }
    Ok(Node::new(NodeKind::Geo { field, circle: Circle { longitude, latitude, radius, unit } }))
}
