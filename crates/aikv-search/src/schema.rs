//! The definition of an index: the options and fields of FT.CREATE as plain data.

use bitflags::bitflags;

use crate::analysis::CjkRuns;
pub use crate::analysis::Language;

/// Maximum number of fields in an index, as in Redis.
pub const MAX_FIELDS: usize = 1024;
/// Maximum number of indexed text fields, as in Redis. Each such field has one bit in a posting's field mask.
pub const MAX_TEXT_FIELDS: usize = 128;

/// The position of a field in [`Schema::fields`]. FT.ALTER only appends, so an ID stays valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FieldId(pub usize);

/// The type of the keys that an index covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyType {
    /// `ON HASH`
    #[default]
    Hash,
    /// `ON JSON`
    Json,
}

bitflags! {
    /// The options of FT.CREATE that have no argument.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct IndexFlags: u8 {
        /// Word positions are not stored, so a phrase matches wherever all its words occur.
        const NO_OFFSETS = 1;
        /// NOHL: queries with HIGHLIGHT or SUMMARIZE are rejected.
        const NO_HIGHLIGHT = 1 << 1;
        /// A query that names one text field searches all text fields.
        const NO_FIELDS = 1 << 2;
        /// Every term counts as occurring once.
        const NO_FREQS = 1 << 3;
        /// A hint that is only reported and saved.
        const MAX_TEXT_FIELDS = 1 << 4;
        /// FT.CREATE does not index the keys that already exist.
        const SKIP_INITIAL_SCAN = 1 << 5;
        /// Set if FT.CREATE was given the LANGUAGE option, even with the default language.
        const NAMES_LANGUAGE = 1 << 6;
        /// `INDEXALL ENABLE`, a hint that is only reported.
        const INDEX_ALL = 1 << 7;
    }

    /// The options of a field that have no argument.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct FieldFlags: u8 {
        /// The index keeps the value for sorting, so that SORTBY need not open the key.
        const SORTABLE = 1;
        /// UNF: the sort key keeps its case.
        const UNNORMALIZED = 1 << 1;
        /// Queries cannot match the field.
        const NO_INDEX = 1 << 2;
        /// `ismissing` can find the documents that lack the field.
        const INDEX_MISSING = 1 << 3;
        /// Queries can match the empty string.
        const INDEX_EMPTY = 1 << 4;
        /// A hint without effect.
        const WITH_SUFFIX_TRIE = 1 << 5;
    }
}

/// Everything that FT.CREATE specifies, apart from the name of the index.
#[derive(Clone, Debug, PartialEq)]
pub struct Schema {
    /// Keys of other types are ignored.
    pub key_type: KeyType,
    /// If the list is empty, the index covers all keys.
    pub prefixes: Vec<Vec<u8>>,
    /// The text of the FILTER expression. The caller of `Index::update` evaluates it.
    pub filter: Option<Vec<u8>>,
    /// The stemming language of a document that has no language field.
    pub language: Language,
    /// The hash field or JSON path that holds a document's language.
    pub language_field: Option<Vec<u8>>,
    /// The score of a document that has no score field.
    pub score: f64,
    /// The hash field or JSON path that holds a document's score.
    pub score_field: Option<Vec<u8>>,
    /// The hash field or JSON path that holds a document's payload.
    pub payload_field: Option<Vec<u8>>,
    /// `None` selects the default English stop words.
    pub stop_words: Option<Vec<Vec<u8>>>,
    /// TEMPORARY: the index is dropped after this many seconds without use.
    pub idle_timeout_s: Option<u64>,
    /// The options without an argument.
    pub flags: IndexFlags,
    /// The fields, indexed by [`FieldId`].
    pub fields: Vec<Field>,
}

impl Default for Schema {
    fn default() -> Schema {
        Schema {
            key_type: KeyType::Hash,
            prefixes: Vec::new(),
            filter: None,
            language: Language::English,
            language_field: None,
            score: 1.0,
            score_field: None,
            payload_field: None,
            stop_words: None,
            idle_timeout_s: None,
            flags: IndexFlags::empty(),
            fields: Vec::new(),
        }
    }
}

impl Schema {
    /// Finds a field by the name that queries use. Names are case-sensitive.
    pub fn field_id(&self, name: &[u8]) -> Option<FieldId> {
        self.fields.iter().position(|field| field.name == name).map(FieldId)
    }

    /// # Panics
    /// Panics if `id` belongs to another schema.
    pub fn field(&self, id: FieldId) -> &Field {
        &self.fields[id.0]
    }

    /// Returns whether runs of CJK characters are split. As in Redis, they are kept whole only if the index
    /// has no LANGUAGE_FIELD and its LANGUAGE is explicitly set to a language other than Chinese.
    pub(crate) fn cjk_runs(&self) -> CjkRuns {
        let has_one_language =
            self.flags.contains(IndexFlags::NAMES_LANGUAGE) && self.language_field.is_none();
        if has_one_language && self.language != Language::Chinese { CjkRuns::Whole } else { CjkRuns::Split }
    }

    /// Returns true for the hash fields that hold the language, the score and the payload. As in Redis, these
    /// fields are left out when a reply contains the whole document.
    pub fn is_metadata_field(&self, name: &[u8]) -> bool {
        let fields = [&self.language_field, &self.score_field, &self.payload_field];
        fields.iter().any(|field| field.as_deref() == Some(name))
    }
}

/// One entry of the SCHEMA clause.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The hash field or JSON path. FT.INFO calls it the identifier.
    pub path: Vec<u8>,
    /// The name in queries: the argument of AS, or else the path. FT.INFO calls it the attribute.
    pub name: Vec<u8>,
    /// The type, with the options that depend on it.
    pub kind: FieldKind,
    /// The options that several types share.
    pub flags: FieldFlags,
}

impl Field {
    /// Returns a field that has no flags and uses `path` as its name.
    pub fn new(path: &[u8], kind: FieldKind) -> Field {
        Field { path: path.to_vec(), name: path.to_vec(), kind, flags: FieldFlags::empty() }
    }

    /// Returns true if the field is SORTABLE.
    pub fn is_sortable(&self) -> bool {
        self.flags.contains(FieldFlags::SORTABLE)
    }

    /// Returns true unless the field is NOINDEX.
    pub fn is_indexed(&self) -> bool {
        !self.flags.contains(FieldFlags::NO_INDEX)
    }
}

/// The type of a field.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldKind {
    /// TEXT: words for full-text search.
    Text(TextOptions),
    /// TAG: strings that match as a whole.
    Tag(TagOptions),
    /// NUMERIC: numbers for range queries.
    Numeric,
    /// GEO: points for radius queries.
    Geo,
    /// GEOSHAPE: points and polygons in well-known text.
    GeoShape(CoordinateSystem),
    /// VECTOR: vectors for KNN and range queries.
    Vector(VectorOptions),
}

impl FieldKind {
    /// Returns the keyword of the type in FT.CREATE and FT.INFO.
    pub fn name(&self) -> &'static str {
        match self {
            FieldKind::Text(_) => "TEXT",
            FieldKind::Tag(_) => "TAG",
            FieldKind::Numeric => "NUMERIC",
            FieldKind::Geo => "GEO",
            FieldKind::GeoShape(_) => "GEOSHAPE",
            FieldKind::Vector(_) => "VECTOR",
        }
    }
}

/// The options of a TEXT field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TextOptions {
    /// WEIGHT: how much a word in this field counts toward a score.
    pub weight: f64,
    /// NOSTEM: words are indexed without their stems.
    pub no_stem: bool,
    /// PHONETIC. All matchers (`dm:en`, `dm:fr`, `dm:pt` and `dm:es`) are Double Metaphone.
    pub phonetic: bool,
}

impl Default for TextOptions {
    fn default() -> TextOptions {
        TextOptions { weight: 1.0, no_stem: false, phonetic: false }
    }
}

/// The options of a TAG field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TagOptions {
    /// `None` keeps each string whole.
    pub separator: Option<u8>,
    /// CASESENSITIVE: tags are not converted to lowercase.
    pub case_sensitive: bool,
}

impl TagOptions {
    /// Returns the defaults: hash fields are split at commas, and JSON strings are not split.
    pub fn new(key_type: KeyType) -> TagOptions {
        TagOptions { separator: (key_type == KeyType::Hash).then_some(b','), case_sensitive: false }
    }
}

keyword_enum! {
    /// The coordinates of a GEOSHAPE field: Cartesian, or longitude and latitude.
    pub enum CoordinateSystem {
        Flat = "FLAT",
        Spherical = "SPHERICAL",
    }
}

keyword_enum! {
    /// The kind of index that a VECTOR field uses.
    pub enum VectorAlgorithm {
        Flat = "FLAT",
        Hnsw = "HNSW",
        /// Implemented with the same graph as HNSW.
        SvsVamana = "SVS-VAMANA",
    }
}

keyword_enum! {
    /// The type of a vector's components. Blobs are little-endian.
    pub enum VectorType {
        Float32 = "FLOAT32",
        Float64 = "FLOAT64",
        Float16 = "FLOAT16",
        BFloat16 = "BFLOAT16",
        Int8 = "INT8",
        Uint8 = "UINT8",
    }
}

impl VectorType {
    pub(crate) fn size_bytes(self) -> usize {
        match self {
            VectorType::Float64 => 8,
            VectorType::Float32 => 4,
            VectorType::Float16 | VectorType::BFloat16 => 2,
            VectorType::Int8 | VectorType::Uint8 => 1,
        }
    }
}

keyword_enum! {
    /// The DISTANCE_METRIC of a VECTOR field.
    pub enum DistanceMetric {
        /// The squared Euclidean distance.
        L2 = "L2",
        /// One minus the dot product.
        InnerProduct = "IP",
        Cosine = "COSINE",
    }
}

/// The options of a VECTOR field.
#[derive(Clone, Debug, PartialEq)]
pub struct VectorOptions {
    /// Determines whether the field has a graph.
    pub algorithm: VectorAlgorithm,
    /// TYPE: the format of each component in a binary vector.
    pub element_type: VectorType,
    /// DIM: the number of components.
    pub dimensions: usize,
    /// The distance by which neighbors are ranked.
    pub metric: DistanceMetric,
    /// The HNSW parameter M, which limits the number of links that a graph node has on each level.
    pub m: usize,
    /// The number of candidates to consider when a vector is linked into the graph.
    pub ef_construction: usize,
    /// `None` if EF_RUNTIME was not given.
    pub ef_runtime: Option<usize>,
    /// EPSILON, which has no effect on queries.
    pub epsilon: f64,
    /// Attributes that have no effect, such as those of SVS-VAMANA. These attributes are stored only so that
    /// they can be reported back unchanged.
    pub hints: Vec<VectorHint>,
}

/// An attribute of a VECTOR field that is stored but not used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VectorHint {
    /// The keyword in uppercase.
    pub name: String,
    /// The validated value as text.
    pub value: String,
}

impl VectorOptions {
    /// Returns the options with Redis' defaults for the graph.
    pub fn new(
        algorithm: VectorAlgorithm,
        element_type: VectorType,
        dimensions: usize,
        metric: DistanceMetric,
    ) -> VectorOptions {
        VectorOptions {
            algorithm,
            element_type,
            dimensions,
            metric,
            m: 16,
            ef_construction: 200,
            ef_runtime: None,
            epsilon: 0.01,
            hints: Vec::new(),
        }
    }

    /// Returns the size of one vector in a hash field or a query parameter.
    pub fn blob_bytes(&self) -> usize {
        self.dimensions * self.element_type.size_bytes()
    }
}
