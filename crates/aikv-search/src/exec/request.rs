//! The input of a query, and the reasons why it can fail.

use super::plan::MAX_PATTERN_BYTES;
use crate::analysis::Language;
use crate::args::{ArgError, Arguments, Code, quoted};
use crate::index::ShapeError;
use crate::query::{Dialect, FieldName, Query};
use crate::schema::FieldId;
use std::rc::Rc;

keyword_enum! {
    /// The scoring function that the SCORER option names.
    pub enum Scorer {
        TfIdf = "TFIDF",
        TfIdfDocNorm = "TFIDF.DOCNORM",
        /// Redis' older formula, which ignores the length of the document.
        Bm25 = "BM25",
        Bm25Std = "BM25STD",
        Bm25StdTanh = "BM25STD.TANH",
        /// BM25STD divided by the highest score of any match.
        Bm25StdNorm = "BM25STD.NORM",
        DisMax = "DISMAX",
        DocScore = "DOCSCORE",
        Hamming = "HAMMING",
    }
}

impl Scorer {
    /// Consumes the value of the SCORER option.
    ///
    /// # Errors
    /// Fails if the value is missing or names no scorer.
    pub fn parse_argument(args: &mut Arguments<'_>) -> Result<Scorer, ArgError> {
        let name = args.value("SCORER")?;
        Scorer::parse(name).ok_or_else(|| Code::Query.error(format!("No such scorer {}", quoted(name))))
    }
}

/// The direction of SORTBY.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// ASC: the smallest value first.
    Ascending,
    /// DESC: the largest value first.
    Descending,
}

/// The order of the hits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// The highest score first. With KNN, the nearest document first.
    Score,
    /// By the value of a field.
    Field {
        /// The field that SORTBY names.
        field: FieldId,
        /// ASC or DESC.
        direction: Direction,
    },
    /// By one of the query's distance names.
    Distance {
        /// The name that SORTBY gives.
        name: Vec<u8>,
        /// ASC puts the nearest document first.
        direction: Direction,
    },
    /// By document ID, which needs no sorting. With KNN, the nearest document first.
    Unordered,
}

/// Whether a query counts all its matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Counting {
    /// The total is exact.
    #[default]
    All,
    /// WITHOUTCOUNT: the query may stop once it has its hits, which are the same as with `All`.
    UntilLimit,
}

/// The resource limits of a query. A query that exceeds one fails instead of returning a truncated result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of terms and tags that the patterns of a query may expand to in total.
    pub max_expansions: usize,
    /// As in Redis, a prefix, suffix or infix with fewer bytes matches nothing.
    pub min_prefix_len: usize,
    /// The limit for the matches, positions and hits that the query retains.
    pub max_memory_bytes: usize,
    /// The limit for work that cannot be interrupted: planning, comparing the word positions of one document,
    /// and a [`Retest`](super::Retest). The unit is the step of a
    /// [`Budget`](aikv_sys::budget::Budget).
    pub max_pause_work: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            max_expansions: 100_000,
            min_prefix_len: 2,
            max_memory_bytes: 1 << 30,
            max_pause_work: usize::MAX,
        }
    }
}

/// Returns true for the keys that a query may reveal.
pub type KeyFilter = Rc<dyn Fn(&[u8]) -> bool>;

/// A query with all options that affect its hits.
#[derive(Clone)]
pub struct Request {
    /// The condition to match, with its KNN clause.
    pub query: Query,
    /// In dialect 1, a clause with an unknown field matches nothing. In later dialects, it is an error.
    pub dialect: Dialect,
    /// Determines which matches are among the first `limit`.
    pub order: Order,
    /// The number of hits to return, including those that the caller skips. With a limit of zero, the query
    /// only counts the matches.
    pub limit: usize,
    /// Determines whether the total is exact or a lower bound.
    pub counting: Counting,
    /// The function that computes the scores.
    pub scorer: Scorer,
    /// The divisor that BM25STD.TANH applies before `tanh`.
    pub tanh_factor: f64,
    /// If false, scores are computed only if they determine the order or must be explained.
    pub with_scores: bool,
    /// EXPLAINSCORE: the results must be able to explain their scores.
    pub explain_scores: bool,
    /// Disables stems, synonyms and phonetic matching.
    pub verbatim: bool,
    /// `None` selects the language of the index.
    pub language: Option<Language>,
    /// INKEYS: only these keys can match. `None` allows all keys.
    pub in_keys: Option<Vec<Vec<u8>>>,
    /// INFIELDS: words are searched only in these fields. `None` allows all text fields.
    pub in_fields: Option<Vec<FieldId>>,
    /// SLOP: the number of other words allowed between the query's words. `None` sets no limit.
    pub slop: Option<u32>,
    /// INORDER: the words must occur in the order of the query.
    pub in_order: bool,
    /// The payload that the Hamming scorer compares with.
    pub payload: Option<Vec<u8>>,
    /// Rejects documents before they are counted, ranked or considered as neighbors.
    pub key_filter: Option<KeyFilter>,
    /// Documents that expire at or before this Unix time are ignored.
    pub expiry_cutoff_ms: i64,
    /// The query fails if it exceeds one of these.
    pub limits: Limits,
}

impl Request {
    /// Returns a request for the ten best matches.
    pub fn new(query: Query) -> Request {
        Request {
            query,
            dialect: Dialect::V1,
            order: Order::Score,
            limit: 10,
            counting: Counting::All,
            scorer: Scorer::Bm25Std,
            tanh_factor: 4.0,
            with_scores: false,
            explain_scores: false,
            verbatim: false,
            language: None,
            in_keys: None,
            in_fields: None,
            slop: None,
            in_order: false,
            payload: None,
            key_filter: None,
            expiry_cutoff_ms: i64::MIN,
            limits: Limits::default(),
        }
    }

    pub(super) fn needs_scores(&self) -> bool {
        let is_ordered_by_score = self.order == Order::Score && self.query.knn.is_none();
        self.limit > 0 && (self.with_scores || self.explain_scores || is_ordered_by_score)
    }
}

/// The `Display` text is the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExecError {
    /// A clause names a field that is not in the schema.
    #[error("SEARCH_SYNTAX Unknown field at offset {offset} near {name}")]
    UnknownField {
        /// The byte position in the query.
        offset: usize,
        /// The name of the field.
        name: String,
    },
    /// A clause does not suit the type of its field.
    #[error("SEARCH_SYNTAX Expected a {expected} field at offset {offset} near {name}")]
    WrongFieldType {
        /// The type that the clause needs.
        expected: &'static str,
        /// The byte position in the query.
        offset: usize,
        /// The name of the field.
        name: String,
    },
    /// `ismissing` names a field without INDEXMISSING.
    #[error(
        "SEARCH_SYNTAX 'ismissing' requires defining the field with 'INDEXMISSING' at offset {} near {}",
        .0.offset, .0.name
    )]
    MissingNotIndexed(FieldName),
    /// The query searches for an empty string in a field without INDEXEMPTY.
    #[error("SEARCH_SYNTAX Use `INDEXEMPTY` in field creation in order to index and query for empty strings")]
    EmptyNotIndexed,
    /// `$phonetic` is used on a field without PHONETIC.
    #[error("SEARCH_QUERY_BAD field does not support phonetics")]
    NotPhonetic,
    /// The shape in the query is invalid.
    #[error("SEARCH_VALUE_BAD Error querying geoshape index: {0}")]
    Shape(#[from] ShapeError),
    /// The query vector does not fit the field's type and dimension.
    #[error(
        "SEARCH_QUERY_BAD Error parsing vector similarity query: query vector blob size ({actual}) does \
         not match index's expected size ({expected})."
    )]
    BlobSize {
        /// The bytes given.
        actual: usize,
        /// The bytes of one vector.
        expected: usize,
    },
    /// The query vector contains NaN, infinity or a double that is too large for a float.
    #[error(
        "SEARCH_QUERY_BAD Error parsing vector similarity query: the query vector has a component that \
         is not finite, or beyond the range of FLOAT32"
    )]
    VectorNotFinite,
    /// EF_RUNTIME or EPSILON is given for a FLAT field.
    #[error("SEARCH_OPTION_INVALID Invalid option (Error parsing vector similarity parameters)")]
    VectorOption,
    /// The name of a distance is also the name of a field.
    #[error("SEARCH_INDEX_EXISTS Property `{0}` already exists in schema")]
    DistanceNameInSchema(String),
    /// Two vector clauses yield their distances under the same name.
    #[error("SEARCH_FIELD_DUP Property `{0}` specified more than once")]
    DuplicateDistanceName(String),
    /// SORTBY names neither a field nor a distance.
    #[error("SEARCH_PROP_NOT_FOUND Property `{0}` not loaded nor in schema")]
    UnknownSortKey(String),
    /// A pattern exceeds the fixed length limit.
    #[error("SEARCH_LIMIT_OVER {0} query string is too long. Maximum allowed length is {MAX_PATTERN_BYTES}")]
    PatternTooLong(&'static str),
    /// The vector and shape clauses exceed their fixed limits.
    #[error(
        "SEARCH_LIMIT_OVER The query has too many vector or shape clauses, or its shapes have too many points"
    )]
    TooManyCostlyClauses,
    /// [`Limits::max_expansions`] is exceeded.
    #[error("SEARCH_LIMIT_OVER The query expands to more terms than search-max-prefix-expansions allows")]
    TooManyExpansions,
    /// [`Limits::max_memory_bytes`] is exceeded.
    #[error("SEARCH_OOM The query needs more memory than one request may use")]
    OutOfMemory,
    /// [`Limits::max_pause_work`] is exceeded.
    #[error("ERR the request needs more work than request-work-limit allows")]
    TooMuchWork,
    /// The index was cleared between two time slices.
    #[error("SEARCH_INDEX_DROPPED_BG The index was emptied while the query was running")]
    IndexCleared,
}
