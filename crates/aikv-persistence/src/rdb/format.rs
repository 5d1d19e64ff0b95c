//! Constants of the RDB format: versions, opcodes, value types, and the encodings of lengths and strings. The
//! numbers come from `rdb.h` in Redis (versions 1 to 17) and Valkey (version 80) and must not change.

use aikv_sys::util::num;
use std::fmt;

/// The oldest RDB version.
pub(crate) const VERSION_MIN: u16 = 1;
/// The default version (Redis 7.0). AiKv writes a later version if the data needs one.
pub(crate) const VERSION_DEFAULT: u16 = 10;
/// Adds consumer active times and listpack sets (Redis 7.2).
pub(crate) const VERSION_ACTIVE_CONSUMERS: u16 = 11;
/// Adds hash field TTLs (Redis 7.4).
pub(crate) const VERSION_FIELD_EXPIRY: u16 = 12;
/// Adds idempotency records to streams (Redis 8.6).
pub(crate) const VERSION_IDMP: u16 = 13;
/// Adds pending stream entries without an owner, created by `XNACK` (Redis 8.8).
pub(crate) const VERSION_XNACK: u16 = 14;
/// Adds arrays (Redis 8.8).
pub(crate) const VERSION_ARRAYS: u16 = 14;
/// Adds blessed keys (Redis 8.12).
pub(crate) const VERSION_BLESSED: u16 = 17;
/// Adds TTLs of set members (Redis 8.12).
pub(crate) const VERSION_MEMBER_EXPIRY: u16 = 17;
/// The newest version that AiKv writes.
pub(crate) const VERSION_MAX: u16 = 17;
/// Adds hash templates (Redis 8.10).
pub(super) const VERSION_TEMPLATES: u16 = 15;
/// The newest recognized version (Redis 8.12). Unsupported types and opcodes are reported when encountered.
const VERSION_KNOWN: u16 = 17;

/// The first version that ends with a checksum.
pub(crate) const VERSION_CHECKSUM: u16 = 5;

/// The first Valkey-specific version (Valkey 9.0).
pub(crate) const VERSION_VALKEY: u16 = 80;
/// The newest recognized version of Valkey (9.2).
const VERSION_VALKEY_KNOWN: u16 = 81;

/// The signature of Redis files and of the files that AiKv writes. Four version digits follow.
pub(crate) const MAGIC: &[u8] = b"REDIS";
/// The signature used since Valkey 9.0. Three version digits follow. Valkey 8.1 and earlier write the Redis
/// 7.2 format.
const VALKEY_MAGIC: &[u8] = b"VALKEY";
/// The signature of an RDB that Valkey 9.2 has compressed as a whole.
pub(super) const COMPRESSED_MAGIC: &[u8] = b"VCS";
/// Number of leading bytes that [`has_rdb_signature`] needs.
pub(crate) const MAGIC_MAX_LEN: usize = VALKEY_MAGIC.len();
/// Size of the signature and the version digits, in bytes.
pub(crate) const HEADER_BYTES: usize = 9;

/// Returns true if `head`, the first bytes of a file, starts with an RDB signature.
pub fn has_rdb_signature(head: &[u8]) -> bool {
    [MAGIC, VALKEY_MAGIC, COMPRESSED_MAGIC].iter().any(|magic| head.starts_with(magic))
}

/// The Redis or Valkey dialect of RDB. The two diverged after version 11 and assign different meanings to
/// some type numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RdbFlavor {
    /// Redis, and Valkey up to 8.1.
    Redis,
    /// Valkey 9.0 and later.
    Valkey,
}

/// The flavor and version of an RDB file or `DUMP` payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdbFormat {
    pub(crate) flavor: RdbFlavor,
    pub(crate) version: u16,
}

impl RdbFormat {
    /// Parses a file header. Returns `None` if the signature is wrong. If the version digits are invalid,
    /// returns an error that holds those digits.
    pub(crate) fn from_header(head: &[u8; HEADER_BYTES]) -> Option<Result<RdbFormat, String>> {
        let (flavor, oldest, digits) = match head.strip_prefix(VALKEY_MAGIC) {
            Some(digits) => (RdbFlavor::Valkey, VERSION_VALKEY, digits),
            None => (RdbFlavor::Redis, VERSION_MIN, head.strip_prefix(MAGIC)?),
        };
        let unknown = || format!("{}{}", String::from_utf8_lossy(digits), flavor.suffix());
        // Accept newer versions. Their additions have new type numbers or opcodes, which are reported when
        // encountered.
        let version = num::parse_u64_lax(digits).filter(|version| *version >= u64::from(oldest));
        Some(version.map(|version| RdbFormat { flavor, version: version as u16 }).ok_or_else(unknown))
    }

    /// Returns the format of a `DUMP` payload. Payloads have no signature, so the version determines the
    /// flavor: Redis and Valkey use separate version ranges.
    pub(crate) fn from_payload_version(version: u16) -> RdbFormat {
        let flavor = if version < VERSION_VALKEY { RdbFlavor::Redis } else { RdbFlavor::Valkey };
        RdbFormat { flavor, version }
    }

    /// Returns true if the version is newer than the latest recognized version of its flavor.
    pub(crate) fn is_newer_than_known(self) -> bool {
        let newest = match self.flavor {
            RdbFlavor::Redis => VERSION_KNOWN,
            RdbFlavor::Valkey => VERSION_VALKEY_KNOWN,
        };
        self.version > newest
    }
}

impl RdbFlavor {
    /// Returns the text that follows the version number in messages.
    fn suffix(self) -> &'static str {
        match self {
            RdbFlavor::Redis => "",
            RdbFlavor::Valkey => " of Valkey",
        }
    }
}

impl fmt::Display for RdbFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.version, self.flavor.suffix())
    }
}

/// An RDB value type. The meaning of the number depends on the flavor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RdbType {
    /// One of the constants in [`kind`].
    pub(crate) number: u8,
    pub(crate) flavor: RdbFlavor,
}

impl RdbType {
    /// Returns the name used in `aikv check rdb` reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RdbType { number: kind::VALKEY_HASH_2, flavor: RdbFlavor::Valkey } => "hash-v2",
            RdbType { number: kind::VALKEY_FIRST_DIVERGENT.., flavor: RdbFlavor::Valkey } => "unknown",
            RdbType { number, .. } => kind::name(number),
        }
    }
}

/// Opcodes (`RDB_OPCODE_*`). An opcode appears in place of the type byte of the next key.
pub mod opcode {
    /// The next key is blessed (Redis).
    pub(crate) const KEY_NO_EVICT: u8 = 241;
    /// The ID and the field names of a hash template (Redis).
    pub(crate) const HASH_TEMPLATE: u8 = 242;
    /// Slots that were being imported into the node (Valkey).
    pub(crate) const VALKEY_SLOT_IMPORT: u8 = 243;
    /// A hash slot number and its key counts.
    pub(crate) const SLOT_INFO: u8 = 244;
    /// The source code of a function library.
    pub(crate) const FUNCTION: u8 = 245;
    /// A function in the format of the Redis 7.0 release candidates.
    pub(crate) const FUNCTION_PRE_GA: u8 = 246;
    /// Module data that is not attached to a key.
    pub(crate) const MODULE_AUX: u8 = 247;
    /// LRU idle time of the next key, in seconds.
    pub(crate) const IDLE: u8 = 248;
    /// LFU counter of the next key.
    pub(crate) const FREQUENCY: u8 = 249;
    /// An aux field: a name and a value that describe the file.
    pub(crate) const AUX: u8 = 250;
    /// The number of keys in the database, then the number of keys that have a TTL (`RDB_OPCODE_RESIZEDB`).
    pub(crate) const RESIZE_DB: u8 = 251;
    /// Expire time of the next key, as Unix time in ms.
    pub(crate) const EXPIRE_MS: u8 = 252;
    /// Expire time of the next key, as Unix time in seconds.
    pub(crate) const EXPIRE_SECONDS: u8 = 253;
    /// Selects the database for the following keys.
    pub(crate) const SELECT: u8 = 254;
    /// End of file. A checksum follows.
    pub(crate) const EOF: u8 = 255;
}

/// Value type numbers (`RDB_TYPE_*`).
pub mod kind {
    pub(crate) const STRING: u8 = 0;
    /// A list as a sequence of strings.
    pub(crate) const LIST: u8 = 1;
    /// A set as a sequence of strings.
    pub(crate) const SET: u8 = 2;
    /// A sorted set with scores as text.
    pub(crate) const ZSET: u8 = 3;
    /// A hash as a sequence of strings.
    pub(crate) const HASH: u8 = 4;
    /// A sorted set with scores as doubles.
    pub(crate) const ZSET_2: u8 = 5;
    /// A module value in the format used before Redis 4.0.
    pub(crate) const MODULE_PRE_GA: u8 = 6;
    /// A module value.
    pub(crate) const MODULE_2: u8 = 7;
    /// A small hash as a zipmap.
    pub(crate) const HASH_ZIPMAP: u8 = 9;
    /// A small list as a ziplist.
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    /// A set of integers.
    pub(crate) const SET_INTSET: u8 = 11;
    /// A small sorted set as a ziplist.
    pub(crate) const ZSET_ZIPLIST: u8 = 12;
    /// A small hash as a ziplist.
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    /// A list as ziplists.
    pub(crate) const LIST_QUICKLIST: u8 = 14;
    /// A stream without deletion metadata.
    pub(crate) const STREAM_LISTPACKS: u8 = 15;
    /// A small hash as a listpack.
    pub(crate) const HASH_LISTPACK: u8 = 16;
    /// A small sorted set as a listpack.
    pub(crate) const ZSET_LISTPACK: u8 = 17;
    /// A list as listpacks and plain elements.
    pub(crate) const LIST_QUICKLIST_2: u8 = 18;
    /// A stream that also stores its first ID, its maximum deleted ID, and entry counters for the stream and
    /// its groups.
    pub(crate) const STREAM_LISTPACKS_2: u8 = 19;
    /// A small set as a listpack.
    pub(crate) const SET_LISTPACK: u8 = 20;
    /// A stream that also stores the active times of its consumers.
    pub(crate) const STREAM_LISTPACKS_3: u8 = 21;
    /// A hash with field TTLs, as written by the Redis 7.4 release candidates.
    pub(crate) const HASH_METADATA_PRE_GA: u8 = 22;
    /// A listpack hash with field TTLs, as written by the Redis 7.4 release candidates.
    pub(crate) const HASH_LISTPACK_EX_PRE_GA: u8 = 23;
    /// A hash with field TTLs.
    pub(crate) const HASH_METADATA: u8 = 24;
    /// A small hash with field TTLs, as a listpack.
    pub(crate) const HASH_LISTPACK_EX: u8 = 25;

    /// A stream with idempotency (IDMP) records.
    pub(crate) const STREAM_LISTPACKS_4: u8 = 26;
    /// A stream with pending entries released by `XNACK`.
    pub(crate) const STREAM_LISTPACKS_5: u8 = 27;
    /// An array as a sequence of indexes and values.
    pub(crate) const ARRAY: u8 = 28;
    /// A hash as its field names, and a listpack with a template ID and the values.
    pub(crate) const TEMPLATE_LISTPACK: u8 = 29;
    /// A hash as a listpack with a template ID and the values.
    pub(crate) const TEMPLATE_LISTPACK_BY_ID: u8 = 30;
    /// A hash as its field names and a sequence of values.
    pub(crate) const TEMPLATE_STRINGS: u8 = 31;
    /// A hash as a template ID and a sequence of values.
    pub(crate) const TEMPLATE_STRINGS_BY_ID: u8 = 32;
    /// A string as a Roaring bitmap, which AiKv never writes.
    pub(crate) const BITMAP: u8 = 33;
    /// A small set with member TTLs, as a listpack.
    pub(crate) const SET_LISTPACK_EX: u8 = 34;
    /// A set with member TTLs.
    pub(crate) const SET_METADATA: u8 = 35;

    /// The first type number whose meaning differs in Valkey.
    pub(crate) const VALKEY_FIRST_DIVERGENT: u8 = 22;
    /// A Valkey hash with field TTLs: field, value and expire time.
    pub(crate) const VALKEY_HASH_2: u8 = 22;

    /// Returns the lowest RDB version in which AiKv can write a value of this type.
    pub(crate) fn min_version(kind: u8) -> u16 {
        match kind {
            SET_LISTPACK_EX | SET_METADATA => super::VERSION_MEMBER_EXPIRY,
            ARRAY => super::VERSION_ARRAYS,
            STREAM_LISTPACKS_5 => super::VERSION_XNACK,
            STREAM_LISTPACKS_4 => super::VERSION_IDMP,
            HASH_METADATA | HASH_LISTPACK_EX => super::VERSION_FIELD_EXPIRY,
            SET_LISTPACK | STREAM_LISTPACKS_3 => super::VERSION_ACTIVE_CONSUMERS,
            _ => super::VERSION_DEFAULT,
        }
    }

    /// Returns the name of a Redis type number.
    pub(super) fn name(kind: u8) -> &'static str {
        match kind {
            STRING => "string",
            LIST => "list",
            SET => "set",
            ZSET => "zset-v1",
            HASH => "hash",
            ZSET_2 => "zset-v2",
            MODULE_PRE_GA | MODULE_2 => "module-value",
            HASH_ZIPMAP => "hash-zipmap",
            LIST_ZIPLIST => "list-ziplist",
            SET_INTSET => "set-intset",
            ZSET_ZIPLIST => "zset-ziplist",
            HASH_ZIPLIST => "hash-ziplist",
            LIST_QUICKLIST => "quicklist",
            STREAM_LISTPACKS => "stream",
            HASH_LISTPACK => "hash-listpack",
            ZSET_LISTPACK => "zset-listpack",
            LIST_QUICKLIST_2 => "quicklist-v2",
            STREAM_LISTPACKS_2 => "stream-v2",
            SET_LISTPACK => "set-listpack",
            STREAM_LISTPACKS_3 => "stream-v3",
            HASH_METADATA_PRE_GA => "hash-hashtable-md-pre-release",
            HASH_LISTPACK_EX_PRE_GA => "hash-listpack-md-pre-release",
            HASH_METADATA => "hash-hashtable-md",
            HASH_LISTPACK_EX => "hash-listpack-md",
            STREAM_LISTPACKS_4 => "stream-v4",
            STREAM_LISTPACKS_5 => "stream-v5",
            ARRAY => "array",
            TEMPLATE_LISTPACK..=TEMPLATE_STRINGS_BY_ID => "hash-template",
            BITMAP => "bitmap",
            SET_LISTPACK_EX => "set-listpack-md",
            SET_METADATA => "set-hashtable-md",
            _ => "unknown",
        }
    }
}

/// Length encodings, identified by the top two bits of the first byte or by the entire byte.
pub mod length {
    /// The low six bits hold the length.
    pub(crate) const BITS_6: u8 = 0;
    /// The low six bits and the next byte hold the length.
    pub(crate) const BITS_14: u8 = 1;
    /// If the first byte has this value, the length follows as a big-endian `u32`.
    pub(crate) const BITS_32: u8 = 0x80;
    /// If the first byte has this value, the length follows as a big-endian `u64`.
    pub(crate) const BITS_64: u8 = 0x81;
    /// A specially encoded string follows instead of a length.
    pub(crate) const SPECIAL: u8 = 3;
}

/// Special encodings of strings.
pub mod special {
    /// A signed byte.
    pub(crate) const INT8: u8 = 0;
    /// A little-endian `i16`.
    pub(crate) const INT16: u8 = 1;
    /// A little-endian `i32`.
    pub(crate) const INT32: u8 = 2;
    /// The compressed length, the uncompressed length and the LZF data.
    pub(crate) const LZF: u8 = 3;
}

/// Container types of quicklist nodes.
pub mod container {
    /// A single element, stored verbatim.
    pub(crate) const PLAIN: u64 = 1;
    /// A listpack.
    pub(crate) const PACKED: u64 = 2;
}

/// Field opcodes in module data (`RDB_MODULE_OPCODE_*`).
pub mod module {
    pub(crate) const END: u64 = 0;
    pub(crate) const SIGNED: u64 = 1;
    pub(crate) const UNSIGNED: u64 = 2;
    pub(crate) const FLOAT: u64 = 3;
    pub(crate) const DOUBLE: u64 = 4;
    pub(crate) const STRING: u64 = 5;
}

/// A score stored as text starts with a length byte. These reserved values of that byte stand for NaN and the
/// infinities, and no text follows them.
pub mod score {
    pub(crate) const NAN: u8 = 253;
    pub(crate) const INFINITY: u8 = 254;
    pub(crate) const NEG_INFINITY: u8 = 255;
}
