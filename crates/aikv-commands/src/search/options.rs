//! The options that all query commands share, and their translation into a request for the engine.

use aikv_config::Config;
use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::{CmdError, Ctx};
use aikv_db::resp::Proto;
use aikv_db::search::JsonFormat;
use aikv_search::args::{ArgError, Arguments, Problem, parse_count, quoted};
use aikv_search::exec::ExecError;
use aikv_search::exec::{Counting, Limits, Request, Scorer};
use aikv_search::index::Index;
use aikv_search::query::{self, Dialect, Params, ParseOptions, Query};
use aikv_search::schema::{FieldId, KeyType, Language, Schema};
use std::fmt::Display;

const INVALID_DIALECT: CmdError =
    CmdError::new("SEARCH_PARSE_ARGS DIALECT requires a non negative integer >=1 and <= 4");
const INVALID_TANH_FACTOR: ArgError =
    ArgError::Malformed("BM25STD_TANH_FACTOR must be between 1 and 10000 inclusive");
const REPEATED_PARAMS: CmdError =
    CmdError::new("SEARCH_ADD_ARGS Multiple PARAMS are not allowed. Parameters can be defined only once");

/// The FORMAT option: how a reply shows JSON values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ValueFormat {
    #[default]
    String,
    /// Native RESP3 types.
    Expand,
}

/// The options that determine which documents a query matches and how they are scored. `None` selects the
/// default from the configuration or the index.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueryOptions {
    /// From 1 to 4.
    pub(crate) dialect: Option<u8>,
    /// Raises the default dialect to 2. Programs for Valkey send KNN queries without DIALECT.
    has_knn_clause: bool,
    pub(crate) params: Option<Params>,
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) verbatim: bool,
    /// NOSTOPWORDS: stop words remain in the query.
    pub(crate) keeps_stop_words: bool,
    pub(crate) language: Option<Language>,
    pub(crate) scorer: Option<Scorer>,
    pub(crate) slop: Option<u32>,
    pub(crate) in_order: bool,
    pub(crate) format: ValueFormat,
    /// Only FT.SEARCH uses this option.
    pub(crate) counting: Counting,
    tanh_factor: Option<u32>,
    in_keys: Option<Vec<Vec<u8>>>,
    /// An empty list allows all text fields.
    in_fields: Vec<Vec<u8>>,
    /// The argument of the HAMMING scorer.
    payload: Option<Vec<u8>>,
}

impl QueryOptions {
    /// Returns the default options for the text of a query.
    pub(crate) fn for_query(text: &[u8]) -> QueryOptions {
        QueryOptions { has_knn_clause: query::has_knn_clause(text), ..QueryOptions::default() }
    }

    /// Consumes the next option. Returns false if the next argument is not one of these options.
    pub(crate) fn parse_option(&mut self, cursor: &mut Arguments<'_>) -> Result<bool, CmdError> {
        if cursor.take_keyword("VERBATIM") {
            self.verbatim = true;
        } else if cursor.take_keyword("NOSTOPWORDS") {
            self.keeps_stop_words = true;
        } else if cursor.take_keyword("INORDER") {
            self.in_order = true;
        } else if cursor.take_keyword("PARAMS") {
            let params = Params::from_pairs(cursor.list("PARAMS")?.rest()).map_err(engine_error)?;
            if self.params.replace(params).is_some() {
                return Err(REPEATED_PARAMS);
            }
        } else if cursor.take_keyword("DIALECT") {
            let arg = cursor.take().ok_or(CmdError::new("SEARCH_PARSE_ARGS Need an argument for DIALECT"))?;
            let dialect = parse_count(arg, 1).ok().filter(|number| *number <= 4);
            self.dialect = Some(dialect.ok_or(INVALID_DIALECT)? as u8);
        } else if cursor.take_keyword("TIMEOUT") {
            let arg = cursor.take().ok_or(CmdError::new("SEARCH_PARSE_ARGS Need argument for TIMEOUT"))?;
            let ms = parse_count(arg, 0);
            self.timeout_ms = Some(
                ms.map_err(|_| CmdError::new("SEARCH_PARSE_ARGS TIMEOUT requires a non negative integer"))?
                    as u64,
            );
        } else if cursor.take_keyword("SCORER") {
            self.scorer = Some(Scorer::parse_argument(cursor)?);
        } else if cursor.take_keyword("BM25STD_TANH_FACTOR") {
            let arg = cursor.take().ok_or(ArgError::Malformed("Need an argument for BM25STD_TANH_FACTOR"))?;
            let factor = parse_count(arg, 1).ok().filter(|factor| *factor <= 10_000);
            self.tanh_factor = Some(factor.ok_or(INVALID_TANH_FACTOR)? as u32);
        } else if cursor.take_keyword("INKEYS") {
            self.in_keys = Some(cursor.list("INKEYS")?.to_vec());
        } else if cursor.take_keyword("INFIELDS") {
            self.in_fields = cursor.list("INFIELDS")?.to_vec();
        } else if cursor.take_keyword("PAYLOAD") {
            self.payload = Some(cursor.value("PAYLOAD")?.to_vec());
        } else if cursor.take_keyword("EXPANDER") {
            // As in Redis, an unknown expander expands nothing.
            self.verbatim |=
                !matches!(cursor.value("EXPANDER")?, b"DEFAULT" | b"SBSTEM" | b"SYNONYM" | b"PHONETIC");
        } else if cursor.take_keyword("LANGUAGE") {
            let language = Language::parse(cursor.value("LANGUAGE")?);
            self.language = Some(language.ok_or(CmdError::new("SEARCH_QUERY_BAD No such language"))?);
        } else if cursor.take_keyword("SLOP") {
            self.slop = match cursor.count("SLOP", 0) {
                Ok(slop) => Some(slop.try_into().unwrap_or(u32::MAX)),
                // A negative slop sets no limit.
                Err(ArgError::BadValue(_, Problem::OutOfRange)) => None,
                Err(error) => return Err(error.into()),
            };
        } else if cursor.take_keyword("FORMAT") {
            let missing = CmdError::new("SEARCH_VALUE_BAD Need an argument for FORMAT");
            self.format = parse_format(cursor.take().ok_or(missing)?)?;
        } else if let Some(option) = cursor.take_one_of(&["WITHCOUNT", "WITHOUTCOUNT"]) {
            self.counting = if option == "WITHCOUNT" { Counting::All } else { Counting::UntilLimit };
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Checks that the FORMAT option suits the dialect, the protocol and the index.
    pub(super) fn check_format(&self, proto: Proto, schema: &Schema) -> Result<(), CmdError> {
        Err(CmdError::new(match (self.format, self.dialect, proto, schema.key_type) {
            (ValueFormat::String, ..) => return Ok(()),
            (_, Some(..3), ..) => "SEARCH_LIMIT_OVER EXPAND format requires dialect 3 or greater",
            (.., Proto::Resp2, _) => "SEARCH_VALUE_BAD EXPAND format is only supported with RESP3",
            (.., KeyType::Hash) => "SEARCH_VALUE_BAD EXPAND format is only supported with JSON",
            _ => return Ok(()),
        }))
    }

    /// Resolves the names of INFIELDS.
    pub(super) fn in_fields(&self, schema: &Schema) -> Option<Vec<FieldId>> {
        let ids = self.in_fields.iter().filter_map(|name| schema.field_id(name));
        (!self.in_fields.is_empty()).then(|| ids.collect())
    }

    pub(crate) fn dialect_number(&self, config: &Config) -> u8 {
        let lowest_default = if self.has_knn_clause { 2 } else { 1 };
        self.dialect.unwrap_or(config.search_default_dialect.max(lowest_default))
    }

    fn syntax(&self, config: &Config) -> Dialect {
        Dialect::from_number(self.dialect_number(config).into()).expect("the dialect was validated")
    }

    pub(crate) fn json_format(&self, config: &Config) -> JsonFormat {
        let has_all = self.dialect_number(config) >= 3 || self.format == ValueFormat::Expand;
        if has_all { JsonFormat::AllValues } else { JsonFormat::FirstValue }
    }

    /// Parses the text of a query, using the stop words of `index`.
    pub(crate) fn parse_query(&self, text: &[u8], index: &Index, config: &Config) -> Result<Query, CmdError> {
        self.with_parse_options(index, config, |options| query::parse(text, options))
    }

    pub(super) fn with_parse_options<E: Display>(
        &self,
        index: &Index,
        config: &Config,
        parse: impl FnOnce(&ParseOptions<'_>) -> Result<Query, E>,
    ) -> Result<Query, CmdError> {
        let no_params = Params::default();
        let options = ParseOptions {
            dialect: self.syntax(config),
            params: self.params.as_ref().unwrap_or(&no_params),
            is_stop_word: &|word| !self.keeps_stop_words && index.stop_words().contains(word.as_bytes()),
            max_depth: config.search_max_query_depth,
        };
        let mut query = parse(&options).map_err(engine_error)?;
        if !config.is_announced_at_least(8, 0) {
            query.make_operands_verbatim();
        }
        Ok(query)
    }

    /// Returns a request with these options, the limits of the server and the current time.
    pub(crate) fn engine_request(&self, query: Query, ctx: &Ctx<'_>) -> Request {
        Request {
            scorer: self.scorer.unwrap_or_else(|| default_scorer(ctx.config)),
            tanh_factor: self.tanh_factor.unwrap_or(ctx.config.search_bm25std_tanh_factor).into(),
            in_keys: self.in_keys.clone(),
            payload: self.payload.clone(),
            dialect: self.syntax(ctx.config),
            verbatim: self.verbatim,
            language: self.language,
            slop: self.slop,
            in_order: self.in_order,
            key_filter: ctx.key_filter.cloned(),
            expiry_cutoff_ms: ctx.expiry_cutoff_ms(),
            limits: Limits {
                max_expansions: ctx.config.search_max_prefix_expansions,
                min_prefix_len: ctx.config.search_min_prefix,
                max_memory_bytes: ctx.budget.bytes_left(),
                max_pause_work: ctx.budget.steps_left(),
            },
            ..Request::new(query)
        }
    }
}

/// Redis changed its default from TFIDF to BM25STD in version 8.
fn default_scorer(config: &Config) -> Scorer {
    Scorer::parse(config.search_default_scorer.as_bytes())
        .unwrap_or_else(|| if config.is_announced_at_least(8, 0) { Scorer::Bm25Std } else { Scorer::TfIdf })
}

fn parse_format(name: &[u8]) -> Result<ValueFormat, CmdError> {
    match name.to_ascii_uppercase().as_slice() {
        b"STRING" => Ok(ValueFormat::String),
        b"EXPAND" => Ok(ValueFormat::Expand),
        _ => Err(CmdError::text(format!("SEARCH_PARSE_ARGS FORMAT {} is not supported", quoted(name)))),
    }
}

/// Converts an engine error to a command error. The error's text becomes the reply, with no prefix added.
pub(crate) fn engine_error(error: impl Display) -> CmdError {
    CmdError::text(error.to_string())
}

/// Like [`engine_error`], for a running query. The server must learn that a query has exceeded its part of
/// the budget, because no later command of the transaction or script may run then.
pub(crate) fn query_error(budget: &Budget, error: ExecError) -> CmdError {
    let recorded = match error {
        ExecError::OutOfMemory => budget.exceed(Exceeded::Memory),
        ExecError::TooMuchWork => budget.exceed(Exceeded::Work),
        _ => Ok(()),
    };
    recorded.map_or_else(CmdError::from, |()| engine_error(error))
}
