//! The module data `ft_index0`, in which RediSearch saves its index definitions. This data precedes the keys
//! in an RDB file, and can describe only indexes in database 0. The constants below are shared by the modules
//! `read` and `write`.

mod read;
mod write;

use aikv_search::schema::{CoordinateSystem, DistanceMetric, FieldFlags, VectorType};
pub use read::load;
pub use write::save;

/// The module type under which RediSearch saves its index definitions.
pub const TYPE_NAME: &str = "ft_index0";
/// The version that AiKv writes, which is that of Redis Stack 7.4. It is also the oldest that AiKv reads.
pub const VERSION: u16 = 23;
/// Adds the option INDEXALL.
const VERSION_INDEX_ALL: u16 = 24;
/// Adds SVS-VAMANA and EPSILON, and drops INITIAL_CAP and BLOCK_SIZE.
const VERSION_SVS: u16 = 25;
/// Adds one number to HNSW fields.
const VERSION_RERANK: u16 = 27;
/// Adds the compression type and its training threshold to HNSW fields.
const VERSION_COMPRESSION: u16 = 28;
/// The newest version that AiKv reads (Redis 8.12). It changes only indexes on disk.
const VERSION_NEWEST: u16 = 29;

/// The flag bits of an index.
mod index_bit {
    pub(super) const OFFSETS: u64 = 0x1;
    pub(super) const FIELDS: u64 = 0x2;
    pub(super) const STOP_WORDS: u64 = 0x8;
    pub(super) const FREQUENCIES: u64 = 0x10;
    pub(super) const HIGHLIGHT: u64 = 0x40;
    pub(super) const MAX_TEXT_FIELDS: u64 = 0x80;
    pub(super) const SYNONYMS: u64 = 0x100;
    pub(super) const TEMPORARY: u64 = 0x200;
    pub(super) const HAS_PHONETIC: u64 = 0x400;
    pub(super) const HAS_FIELD_ALIAS: u64 = 0x4000;
    pub(super) const HAS_VECTOR: u64 = 0x8000;
    pub(super) const HAS_SUFFIX_TRIE: u64 = 0x1_0000;
    pub(super) const HAS_SHAPE: u64 = 0x4_0000;
    /// At least one text or tag field lacks INDEXEMPTY.
    pub(super) const HAS_NON_EMPTY: u64 = 0x8_0000;
}

/// The types of fields.
mod field_type {
    pub(super) const TEXT: u64 = 1;
    pub(super) const NUMERIC: u64 = 2;
    pub(super) const GEO: u64 = 4;
    pub(super) const TAG: u64 = 8;
    pub(super) const VECTOR: u64 = 16;
    pub(super) const SHAPE: u64 = 32;
}

/// The vector algorithms. An HNSW or SVS-VAMANA field is saved as `TIERED`, followed by the number of its
/// actual algorithm.
mod algorithm {
    pub(super) const FLAT: u64 = 0;
    pub(super) const HNSW: u64 = 1;
    pub(super) const TIERED: u64 = 2;
    pub(super) const SVS: u64 = 3;
}

/// A field option that takes no argument, such as SORTABLE.
struct FieldOption {
    bit: u64,
    flag: FieldFlags,
    keyword: &'static str,
}

/// In the order that FT.CREATE requires.
const FIELD_OPTIONS: [FieldOption; 6] = [
    FieldOption { bit: 0x40, flag: FieldFlags::WITH_SUFFIX_TRIE, keyword: "WITHSUFFIXTRIE" },
    FieldOption { bit: 0x100, flag: FieldFlags::INDEX_EMPTY, keyword: "INDEXEMPTY" },
    FieldOption { bit: 0x200, flag: FieldFlags::INDEX_MISSING, keyword: "INDEXMISSING" },
    FieldOption { bit: 0x1, flag: FieldFlags::SORTABLE, keyword: "SORTABLE" },
    FieldOption { bit: 0x20, flag: FieldFlags::UNNORMALIZED, keyword: "UNF" },
    FieldOption { bit: 0x4, flag: FieldFlags::NO_INDEX, keyword: "NOINDEX" },
];
const TEXT_NO_STEM: u64 = 0x2;
const TEXT_PHONETIC: u64 = 0x8;
const TAG_CASE_SENSITIVE: u64 = 0x1;
const DEFAULT_EF_RUNTIME: u64 = 10;

// The order of the following lists matters: an RDB file identifies an item by its position in the list.

const COORDINATE_SYSTEMS: [CoordinateSystem; 2] = [CoordinateSystem::Flat, CoordinateSystem::Spherical];
const METRICS: [DistanceMetric; 3] =
    [DistanceMetric::L2, DistanceMetric::InnerProduct, DistanceMetric::Cosine];
const VECTOR_TYPES: [VectorType; 6] = [
    VectorType::Float32,
    VectorType::Float64,
    VectorType::BFloat16,
    VectorType::Float16,
    VectorType::Int8,
    VectorType::Uint8,
];
/// The last entry is Malay, which a definition stores as Indonesian.
const LANGUAGES: &str = "english arabic basque catalan chinese danish dutch finnish french german greek \
    hindi hungarian italian indonesian irish lithuanian nepali norwegian portuguese romanian russian \
    spanish swedish tamil turkish armenian serbian yiddish tagalog indonesian";
