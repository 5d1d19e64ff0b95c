//! The input of a query, and the reasons why it can fail.

use crate::analysis::Language;
use crate::index::ShapeError;
use crate::query::{Dialect, Query};
use crate::schema::FieldId;

keyword_enum! {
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Ascending,
    Descending,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// The highest score first. With KNN, the nearest document first.
    Score,
    Field {
        field: FieldId,
        direction: Direction,
    },
    /// By one of the query's distance names.
    Distance {
        name: Vec<u8>,
        direction: Direction,
    },
    /// By document ID, which needs no sorting. With KNN, the nearest document first.
    Unordered,
}

/// The resource limits of a query. A query that exceeds one fails instead of returning a truncated result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of terms and tags that the patterns of a query may expand to in total.
    pub max_expansions: usize,
    /// As in Redis, a prefix, suffix or infix with fewer bytes matches nothing.
    pub min_prefix_len: usize,
    pub max_memory_bytes: usize,
    /// The limit for work that cannot be interrupted: planning, comparing the word positions of one document,
    /// and catching up with writes. The unit is that of [`Work`](crate::work::Work).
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

pub type KeyFilter = Box<dyn Fn(&[u8]) -> bool>;

pub struct Request {
    pub query: Query,
    /// In dialect 1, a clause with an unknown field matches nothing. In later dialects, it is an error.
    pub dialect: Dialect,
    pub order: Order,
    /// The number of hits to return, including those that the caller skips. With a limit of zero, the query
    /// only counts the matches.
    pub limit: usize,
    pub scorer: Scorer,
    pub tanh_factor: f64,
    /// If false, scores are computed only if they determine the order or must be explained.
    pub with_scores: bool,
    pub explain_scores: bool,
    /// Disables stems, synonyms and phonetic matching.
    pub verbatim: bool,
    /// `None` selects the language of the index.
    pub language: Option<Language>,
    pub in_keys: Option<Vec<Vec<u8>>>,
    pub in_fields: Option<Vec<FieldId>>,
    pub slop: Option<u32>,
    pub in_order: bool,
    /// The payload that the Hamming scorer compares with.
    pub payload: Option<Vec<u8>>,
    /// Rejects documents before they are counted, ranked or considered as neighbors.
    pub key_filter: Option<KeyFilter>,
    /// Documents that expire at or before this Unix time are ignored.
    pub expiry_cutoff_ms: i64,
    /// Set by a caller that reads the hits later and looks up changed documents by their keys. The query then
    /// keeps a hit even if its document has changed. A query with a vector search ignores this flag.
    pub keeps_changed_hits: bool,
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
            keeps_changed_hits: false,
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
    #[error("Unknown field at offset {offset} near {name}")]
    UnknownField { offset: usize, name: String },
    #[error("Expected a {expected} field at offset {offset} near {name}")]
    WrongFieldType { expected: &'static str, offset: usize, name: String },
    #[error("'ismissing' requires field '{0}' to be defined with 'INDEXMISSING'")]
    MissingNotIndexed(String),
    #[error("Use `INDEXEMPTY` in field creation in order to index and query for empty strings")]
    EmptyNotIndexed,
    #[error("field does not support phonetics")]
    NotPhonetic,
    #[error("Error querying geoshape index: {0}")]
    Shape(#[from] ShapeError),
    #[error(
        "Error parsing vector similarity query: query vector blob size ({actual}) does not match index's \
         expected size ({expected})."
    )]
    BlobSize { actual: usize, expected: usize },
    #[error("Error parsing vector similarity query: the query vector has a component that is not finite")]
    VectorNotFinite,
    #[error("Error parsing vector similarity parameters: Invalid option")]
    VectorOption,
    #[error("Property `{0}` already exists in schema")]
    DistanceNameInSchema(String),
    #[error("Property `{0}` specified more than once")]
    DuplicateDistanceName(String),
    #[error("Property `{0}` not loaded nor in schema")]
    UnknownSortKey(String),
    #[error("A prefix, suffix or wildcard pattern is too long")]
    PatternTooLong,
    #[error("The query has too many vector or shape clauses, or its shapes have too many points")]
    TooManyCostlyClauses,
    #[error("The query expands to more terms than search-max-prefix-expansions allows")]
    TooManyExpansions,
    #[error("The query needs more memory than one request may use")]
    OutOfMemory,
    #[error("ERR the request needs more work than request-work-limit allows")]
    TooMuchWork,
    #[error("The index was emptied while the query was running")]
    IndexCleared,
}
