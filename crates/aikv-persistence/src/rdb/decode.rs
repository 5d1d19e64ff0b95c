//! Decodes RDB values incrementally, so that a large collection can be built over several event-loop
//! iterations. Every value is checked for invalid lengths, wrong ordering and duplicates, regardless of
//! `sanitize-dump-payload`. The checks are either here or in each type's `load` function. The rest of the
//! server can therefore trust loaded values. Only the import uses [`PartialValue::without_index`].

use super::format::{RdbFlavor, RdbType, container, kind as types, score};
use super::input::{RdbInput, RdbResult, RdbString};
use super::{RdbErrorKind, legacy, module_value};
use aikv_collections::entry::NewPayload;
use aikv_collections::hash::hash_bytes;
use aikv_collections::listpack;
use aikv_db::value::{
    self, EncodingLimits, Entry, ListpackValue, NewKey, Object, PackedKind, PrefetchStage, ValueType, hash,
    list, load, set, stream, string, zset,
};
use aikv_sys::util::num;
use std::io::Read;

const FIELD_EXPIRY_MAX: u64 = hash::EXPIRY_MAX as u64;

/// A partly decoded value.
pub(super) struct PartialValue {
    entry: Entry,
    elements: ElementLayout,
    remaining: u64,
    rdb_type: u8,
    /// See [`PartialValue::without_index`].
    is_unindexed: bool,
    /// Scratch buffer that holds the most recently read string.
    scratch: Vec<u8>,
    /// The current batch of members, read but not yet inserted. Their bytes are in `strings`.
    batch: Vec<BufferedMember>,
    strings: Vec<u8>,
}

/// A buffered member of a set, sorted set or hash. Its strings are stored back to back in
/// `PartialValue::strings`.
struct BufferedMember {
    /// Start offset of the name.
    start: usize,
    /// End offset of the name.
    name_end: usize,
    /// End offset of the value. Equal to `name_end` if the member has no value.
    value_end: usize,
    extra: MemberExtra,
}

impl BufferedMember {
    fn name<'a>(&self, strings: &'a [u8]) -> &'a [u8] {
        &strings[self.start..self.name_end]
    }

    fn value<'a>(&self, strings: &'a [u8]) -> &'a [u8] {
        &strings[self.name_end..self.value_end]
    }
}

/// The non-string data of a buffered member.
enum MemberExtra {
    None,
    Score(f64),
    Ttl(hash::FieldTtl),
}

/// Maximum number of members per batch. A batch is read completely and then inserted, so that the cache
/// misses of the insertions overlap.
const BATCH_MAX_MEMBERS: usize = 32;
/// A large sorted set builds one leaf from a batch.
const BATCH_MAX_SCORES: usize = 128;
/// A batch also ends once its strings reach this many bytes.
const BATCH_MAX_BYTES: usize = 16 << 10;
/// The initial capacity for the strings of a batch, which is enough for a small value.
const BATCH_INITIAL_BYTES: usize = 2048;
const HASH_DUPLICATE_ERROR: &str = "Duplicate hash fields detected";
const SET_DUPLICATE_ERROR: &str = "Duplicate set members detected";
const ZSET_DUPLICATE_ERROR: &str = "Duplicate zset fields detected";

/// The layout of the elements that follow a value's element count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ElementLayout {
    /// The value has no separately encoded elements.
    None,
    /// List elements, each a string.
    List,
    /// Quicklist nodes, each a ziplist.
    Ziplists,
    /// Quicklist nodes, each a listpack or a plain element.
    Nodes,
    /// Set members.
    Members,
    /// Sorted set members with scores as text.
    TextScores,
    /// Sorted set members with scores as binary doubles.
    BinaryScores,
    /// Hash fields and values.
    Fields,
    /// Valkey's hash layout: field, value and expire time (Unix time in ms, or -1 for none).
    ValkeyExpiringFields,
    /// Stream nodes. The stream's metadata and consumer groups follow them.
    StreamNodes,
    /// The indexes and values of an array. The array's cursor precedes them.
    ArrayElements,
    /// Redis' hash layout: expire time, field and value. If `base` is set, expire times are relative to it.
    ExpiringFields { base: Option<u64> },
    /// The expire time of a set member, relative to `base`, and the member.
    ExpiringMembers { base: Option<u64> },
}

impl ElementLayout {
    /// Returns true if the elements are looked up by name, as in a set, sorted set or hash.
    fn has_members(self) -> bool {
        self.has_values() || self.has_scores() || matches!(self, Self::Members | Self::ExpiringMembers { .. })
    }

    fn has_scores(self) -> bool {
        matches!(self, ElementLayout::TextScores | ElementLayout::BinaryScores)
    }

    /// Returns true if each element has a value string in addition to its name.
    pub(super) fn has_values(self) -> bool {
        matches!(
            self,
            ElementLayout::Fields
                | ElementLayout::ValkeyExpiringFields
                | ElementLayout::ExpiringFields { .. }
        )
    }
}

impl PartialValue {
    /// Starts decoding a value of `rdb_type`. Strings, packed encodings and module values are read
    /// completely; other values continue in [`PartialValue::step`].
    pub(super) fn start<R: Read>(
        input: &mut RdbInput<R>,
        rdb_type: RdbType,
        new_key: NewKey<'_>,
        limits: &EncodingLimits,
    ) -> RdbResult<PartialValue> {
        if rdb_type.number == types::MODULE_2 {
            let id = input.length()?;
            return Ok(PartialValue::complete(module_value::read(input, id, new_key)?, rdb_type.number));
        }
        let Some((kind, elements)) = layout_of(rdb_type) else {
            return Err(input.error(RdbErrorKind::unknown("encoding type", rdb_type.number)));
        };
        let rdb_type = rdb_type.number;
        let entry = match (kind, elements) {
            _ if rdb_type == types::BITMAP => super::bitmap::read(input, new_key)?,
            (ValueType::String, _) => read_string(input, new_key)?,
            (_, ElementLayout::None) => read_packed(input, rdb_type, new_key, limits)?,
            (kind, _) => new_key.entry(kind, empty_payload(kind)),
        };
        let mut partial = PartialValue { elements, ..PartialValue::complete(entry, rdb_type) };
        if elements != ElementLayout::None {
            partial.read_count(input, rdb_type)?;
        }
        if elements == ElementLayout::Nodes && partial.remaining == 1 {
            partial.read_single_node_list(input, new_key, limits)?;
        }
        Ok(partial)
    }

    /// Wraps a value that has no elements left to read.
    pub(super) fn complete(entry: Entry, rdb_type: u8) -> PartialValue {
        PartialValue {
            entry,
            elements: ElementLayout::None,
            remaining: 0,
            rdb_type,
            is_unindexed: false,
            scratch: Vec::new(),
            batch: Vec::new(),
            strings: Vec::new(),
        }
    }

    /// Makes a set or hash of many members without TTLs collect them in a listpack, unchecked for duplicates.
    /// A value that outgrows the listpack continues as a table.
    pub(super) fn without_index(mut self) -> PartialValue {
        if matches!(self.elements, ElementLayout::Members | ElementLayout::Fields) && self.remaining >= 1024 {
            self.is_unindexed = true;
            self.entry.set_payload(self.entry.kind(), NewPayload::Inline(&listpack::EMPTY));
        }
        self
    }

    /// Reads elements until the value is complete or the input reaches offset `until`. Returns true if the
    /// value is complete.
    pub(super) fn step<R: Read>(
        &mut self,
        input: &mut RdbInput<R>,
        limits: &EncodingLimits,
        until: u64,
    ) -> RdbResult<bool> {
        while self.remaining > 0 {
            if self.elements.has_members() {
                self.read_members(input, limits)?;
            } else {
                self.remaining -= 1;
                self.read_element(input, limits)?;
            }
            if self.remaining > 0 && input.position() >= until {
                return Ok(false);
            }
        }
        if self.elements == ElementLayout::StreamNodes {
            super::stream::read_metadata(input, stream::view_mut(&mut self.entry), self.rdb_type)?;
        }
        if matches!(self.elements, ElementLayout::List | ElementLayout::Ziplists | ElementLayout::Nodes) {
            list::finish_load(&mut self.entry, &limits.list);
        }
        Ok(true)
    }

    /// Returns the entry, which may hold an empty collection.
    pub(super) fn into_entry(self) -> Entry {
        self.entry
    }

    fn read_count<R: Read>(&mut self, input: &mut RdbInput<R>, rdb_type: u8) -> RdbResult<()> {
        if let ElementLayout::ExpiringFields { base } | ElementLayout::ExpiringMembers { base } =
            &mut self.elements
            && rdb_type != types::HASH_METADATA_PRE_GA
            && *base.insert(input.fixed64()?) > FIELD_EXPIRY_MAX + 1
        {
            return Err(input.corrupt("Hash or set has an invalid minimum expire time"));
        }
        self.remaining = input.length()?;
        if self.elements == ElementLayout::ArrayElements {
            super::array::read_cursor(input, &mut self.entry)?;
        }
        Ok(())
    }

    fn read_element<R: Read>(&mut self, input: &mut RdbInput<R>, limits: &EncodingLimits) -> RdbResult<()> {
        match self.elements {
            ElementLayout::List => {
                input.string_into(&mut self.scratch)?;
                list::push(
                    &mut self.entry,
                    &limits.list,
                    list::ListEnd::Back,
                    std::iter::once(&self.scratch[..]),
                );
            }
            ElementLayout::Ziplists => {
                input.string_into(&mut self.scratch)?;
                let values = legacy::parse_ziplist(&self.scratch);
                let values = values.ok_or_else(|| input.corrupt("Ziplist integrity check failed."))?;
                let node = listpack::from_values(values.into_iter().map(canonicalize));
                list::make_quicklist(&mut self.entry).push_listpack(node);
            }
            ElementLayout::Nodes => {
                let form = input.length()?;
                self.read_node(input, form)?;
            }
            ElementLayout::StreamNodes => {
                super::stream::read_node(input, stream::view_mut(&mut self.entry), &mut self.scratch)?;
            }
            ElementLayout::ArrayElements => {
                super::array::read_element(input, &mut self.entry, &limits.array)?
            }
            _ => unreachable!("members are read in batches, and other layouts have no separate elements"),
        }
        Ok(())
    }

    /// Reads a list that has a single node. If that node is a listpack, no quicklist is needed.
    fn read_single_node_list<R: Read>(
        &mut self,
        input: &mut RdbInput<R>,
        new_key: NewKey<'_>,
        limits: &EncodingLimits,
    ) -> RdbResult<()> {
        self.remaining = 0;
        let form = input.length()?;
        if form != container::PACKED {
            return self.read_node(input, form);
        }
        let loaded = input.with_string(|bytes| load(new_key, limits, PackedKind::List, bytes))?;
        self.entry = loaded.map_err(|_| input.corrupt("Listpack integrity check failed."))?;
        Ok(())
    }

    /// Reads a quicklist node whose container type is `form`.
    fn read_node<R: Read>(&mut self, input: &mut RdbInput<R>, form: u64) -> RdbResult<()> {
        if form != container::PLAIN && form != container::PACKED {
            return Err(input.corrupt("Quicklist integrity check failed."));
        }
        input.string_into(&mut self.scratch)?;
        if form == container::PLAIN && !self.scratch.is_empty() {
            list::make_quicklist(&mut self.entry).push_plain(&self.scratch);
            return Ok(());
        }
        let node = listpack::validate_and_normalize(&self.scratch).filter(|_| form == container::PACKED);
        let node = node.ok_or_else(|| input.corrupt("Listpack integrity check failed."))?;
        list::make_quicklist(&mut self.entry).push_listpack(node.into_owned());
        Ok(())
    }

    /// Reads one batch of members and inserts them.
    fn read_members<R: Read>(&mut self, input: &mut RdbInput<R>, limits: &EncodingLimits) -> RdbResult<()> {
        let count = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        self.strings.clear();
        self.strings.reserve(BATCH_INITIAL_BYTES);
        self.batch.clear();
        self.batch.reserve(BATCH_MAX_MEMBERS);
        let max_members = if self.elements.has_scores() { BATCH_MAX_SCORES } else { BATCH_MAX_MEMBERS };
        while self.remaining > 0 && self.batch.len() < max_members && self.strings.len() < BATCH_MAX_BYTES {
            self.remaining -= 1;
            let member = self.read_member(input)?;
            self.batch.push(member);
        }
        if self.is_unindexed {
            let stride = 1 + usize::from(self.elements.has_values());
            let pairs = self.batch.iter().map(|it| [it.name(&self.strings), it.value(&self.strings)]);
            let values = pairs.flat_map(|pair| pair.into_iter().take(stride)).map(ListpackValue::new);
            if set::append_unindexed(&mut self.entry, &Vec::from_iter(values)) {
                return Ok(());
            }
        }
        if value::is_empty(&self.entry) {
            self.select_encoding(limits, count);
        }
        // The count is untrusted. Each member takes at least one byte, so reserve no more than the buffered
        // input can contain.
        value::reserve_members(&mut self.entry, count.min(BATCH_MAX_MEMBERS + input.buffered()));
        if let Some(table) = value::member_table(value::entry_type(&self.entry), self.entry.payload())
            && table.is_hashed()
        {
            for member in &self.batch {
                let name = member.name(&self.strings);
                table.prefetch(PrefetchStage::Insertion, name, hash_bytes(name));
            }
        }
        if self.elements.has_scores() && matches!(zset::view(&self.entry), zset::ZsetView::Skiplist(_)) {
            return self.load_into_tree(input);
        }
        if self.elements == ElementLayout::Fields {
            let pairs =
                self.batch.iter().map(|field| [field.name(&self.strings), field.value(&self.strings)]);
            let added = hash::set_pairs(&mut self.entry, &limits.hash, pairs);
            return if added == self.batch.len() { Ok(()) } else { Err(input.corrupt(HASH_DUPLICATE_ERROR)) };
        }
        for member in &self.batch {
            let (name, value) = (member.name(&self.strings), member.value(&self.strings));
            let (new, error_text) = match member.extra {
                MemberExtra::None => {
                    let new = set::add(&mut self.entry, &limits.set, &set::Probe::new(name));
                    (new, SET_DUPLICATE_ERROR)
                }
                MemberExtra::Ttl(ttl) if !self.elements.has_values() => {
                    let expiry = if let hash::FieldTtl::At(at) = ttl { Some(at) } else { None };
                    let old = set::put(&mut self.entry, &limits.set, &set::Probe::new(name), expiry);
                    (old.is_none(), SET_DUPLICATE_ERROR)
                }
                MemberExtra::Score(score) => {
                    let old = zset::set(&mut self.entry, &limits.zset, name, score);
                    (old.is_none(), ZSET_DUPLICATE_ERROR)
                }
                MemberExtra::Ttl(ttl) => {
                    let new = hash::set(&mut self.entry, &limits.hash, name, value, ttl);
                    (new, HASH_DUPLICATE_ERROR)
                }
            };
            if !new {
                return Err(input.corrupt(error_text));
            }
        }
        Ok(())
    }

    /// Selects the encoding of `count` members from the first one. Allocates nothing for the untrusted count.
    fn select_encoding(&mut self, limits: &EncodingLimits, count: usize) {
        let (name, value) = (self.batch[0].name(&self.strings), self.batch[0].value(&self.strings));
        if self.elements.has_values() {
            hash::prepare(&mut self.entry, &limits.hash, count, [name, value].into_iter());
        } else if self.elements.has_scores() {
            zset::prepare(&mut self.entry, &limits.zset, count, name.len());
        } else {
            set::prepare(&mut self.entry, &limits.set, name, count);
        }
    }

    /// Inserts the current batch into a sorted set that uses the B+ tree encoding.
    fn load_into_tree<R: Read>(&mut self, input: &RdbInput<R>) -> RdbResult<()> {
        let members = self.batch.iter().filter_map(|member| {
            let name = member.name(&self.strings);
            if let MemberExtra::Score(score) = member.extra { Some((name, score)) } else { None }
        });
        if zset::make_tree(&mut self.entry).load(members) {
            Ok(())
        } else {
            Err(input.corrupt(ZSET_DUPLICATE_ERROR))
        }
    }

    fn read_member<R: Read>(&mut self, input: &mut RdbInput<R>) -> RdbResult<BufferedMember> {
        let extra = match self.elements {
            ElementLayout::ExpiringFields { base } | ElementLayout::ExpiringMembers { base } => {
                match input.length()? {
                    0 => MemberExtra::Ttl(hash::FieldTtl::Clear),
                    // Release candidates of Redis 7.4 store the absolute time. Later versions store
                    // `expire time - base + 1`.
                    ttl => {
                        let at = base.map_or(Some(ttl), |base| (ttl - 1).checked_add(base));
                        MemberExtra::Ttl(validate_field_expiry(input, at)?)
                    }
                }
            }
            _ => MemberExtra::None,
        };
        let start = self.strings.len();
        self.read_string(input)?;
        let name_end = self.strings.len();
        if self.elements.has_values() {
            self.read_string(input)?;
        }
        let extra = match self.elements {
            ElementLayout::TextScores => MemberExtra::Score(read_text_score(input)?),
            ElementLayout::BinaryScores => MemberExtra::Score(f64::from_bits(input.fixed64()?)),
            ElementLayout::Fields => MemberExtra::Ttl(hash::FieldTtl::Clear),
            ElementLayout::ValkeyExpiringFields => match input.fixed64()? {
                u64::MAX => MemberExtra::Ttl(hash::FieldTtl::Clear),
                at => {
                    // Clamp the time, because Valkey accepts any positive `i64` and AiKv has a lower maximum.
                    let at = i64::try_from(at).ok().map(|_| at.min(FIELD_EXPIRY_MAX));
                    MemberExtra::Ttl(validate_field_expiry(input, at)?)
                }
            },
            _ => extra,
        };
        if matches!(extra, MemberExtra::Score(score) if score.is_nan()) {
            return Err(input.corrupt("Zset with NAN score detected"));
        }
        Ok(BufferedMember { start, name_end, value_end: self.strings.len(), extra })
    }

    /// Reads a string and appends it to `strings`.
    #[inline]
    fn read_string<R: Read>(&mut self, input: &mut RdbInput<R>) -> RdbResult<()> {
        match input.string()? {
            RdbString::Bytes(bytes) => self.strings.extend_from_slice(bytes),
            RdbString::Integer(n) => num::push_i64(&mut self.strings, n),
        }
        Ok(())
    }
}

/// Returns the value type and element layout of an RDB type, or `None` if the type is unknown.
pub(super) fn layout_of(rdb_type: RdbType) -> Option<(ValueType, ElementLayout)> {
    if rdb_type.flavor == RdbFlavor::Valkey && rdb_type.number >= types::VALKEY_FIRST_DIVERGENT {
        let known = rdb_type.number == types::VALKEY_HASH_2;
        return known.then_some((ValueType::Hash, ElementLayout::ValkeyExpiringFields));
    }
    Some(match rdb_type.number {
        types::STRING | types::BITMAP => (ValueType::String, ElementLayout::None),
        types::LIST => (ValueType::List, ElementLayout::List),
        types::LIST_ZIPLIST => (ValueType::List, ElementLayout::None),
        types::LIST_QUICKLIST => (ValueType::List, ElementLayout::Ziplists),
        types::LIST_QUICKLIST_2 => (ValueType::List, ElementLayout::Nodes),
        types::SET => (ValueType::Set, ElementLayout::Members),
        types::SET_METADATA => (ValueType::Set, ElementLayout::ExpiringMembers { base: None }),
        types::SET_INTSET | types::SET_LISTPACK | types::SET_LISTPACK_EX => {
            (ValueType::Set, ElementLayout::None)
        }
        types::ZSET => (ValueType::Zset, ElementLayout::TextScores),
        types::ZSET_2 => (ValueType::Zset, ElementLayout::BinaryScores),
        types::ZSET_ZIPLIST | types::ZSET_LISTPACK => (ValueType::Zset, ElementLayout::None),
        types::HASH => (ValueType::Hash, ElementLayout::Fields),
        types::HASH_METADATA | types::HASH_METADATA_PRE_GA => {
            (ValueType::Hash, ElementLayout::ExpiringFields { base: None })
        }
        types::STREAM_LISTPACKS
        | types::STREAM_LISTPACKS_2
        | types::STREAM_LISTPACKS_3
        | types::STREAM_LISTPACKS_4
        | types::STREAM_LISTPACKS_5 => (ValueType::Stream, ElementLayout::StreamNodes),
        types::HASH_ZIPMAP | types::HASH_ZIPLIST | types::HASH_LISTPACK => {
            (ValueType::Hash, ElementLayout::None)
        }
        types::HASH_LISTPACK_EX | types::HASH_LISTPACK_EX_PRE_GA => (ValueType::Hash, ElementLayout::None),
        types::ARRAY => (ValueType::Array, ElementLayout::ArrayElements),
        _ => return None,
    })
}

/// Validates a field's expire time. `None` means that computing the time overflowed.
fn validate_field_expiry<R: Read>(input: &RdbInput<R>, at: Option<u64>) -> RdbResult<hash::FieldTtl> {
    match at {
        Some(at @ 1..=FIELD_EXPIRY_MAX) => Ok(hash::FieldTtl::At(at as i64)),
        _ => Err(input.corrupt("Hash field or set member has an invalid expire time")),
    }
}

/// Returns the payload of an empty value of this type.
fn empty_payload(kind: ValueType) -> NewPayload<'static, Object> {
    match kind {
        ValueType::Set => set::empty(),
        ValueType::Zset => zset::empty(),
        ValueType::Hash => hash::empty(),
        ValueType::List => list::empty(),
        ValueType::Stream => stream::payload(stream::Stream::default()),
        ValueType::Array => value::array::empty(),
        _ => NewPayload::Inline(b""),
    }
}

/// Returns the error text for a packed encoding that fails validation.
fn integrity_error_text(rdb_type: u8) -> &'static str {
    match rdb_type {
        types::HASH_ZIPMAP => "Zipmap integrity check failed.",
        types::LIST_ZIPLIST => "List ziplist integrity check failed.",
        types::ZSET_ZIPLIST => "Zset ziplist integrity check failed.",
        types::HASH_ZIPLIST => "Hash ziplist integrity check failed.",
        types::SET_INTSET => "Intset integrity check failed.",
        types::SET_LISTPACK => "Set listpack integrity check failed.",
        types::SET_LISTPACK_EX => "Set listpack with expirations integrity check failed.",
        types::ZSET_LISTPACK => "Zset listpack integrity check failed.",
        types::HASH_LISTPACK => {
            "Hash listpack integrity check failed: no pairs, or listpack with dup elements"
        }
        _ => "Hash listpackex integrity check failed.",
    }
}

fn read_string<R: Read>(input: &mut RdbInput<R>, new_key: NewKey<'_>) -> RdbResult<Entry> {
    let payload = match input.string_or_blob()? {
        Ok(RdbString::Integer(n)) => NewPayload::Int(n),
        Ok(RdbString::Bytes(bytes)) => string::payload(bytes, None),
        Err(blob) => NewPayload::Blob(blob),
    };
    Ok(new_key.entry(ValueType::String, payload))
}

/// Reads a value that is stored as a single packed string.
fn read_packed<R: Read>(
    input: &mut RdbInput<R>,
    rdb_type: u8,
    new_key: NewKey<'_>,
    limits: &EncodingLimits,
) -> RdbResult<Entry> {
    if matches!(rdb_type, types::HASH_LISTPACK_EX | types::SET_LISTPACK_EX) {
        // Skip the minimum expire time, which can be derived from the listpack.
        input.fixed64()?;
    }
    let load_packed = |kind, bytes: &[u8]| load(new_key, limits, kind, bytes).ok();
    let loaded = input.with_string(|bytes| match rdb_type {
        types::HASH_ZIPMAP => from_zipmap(new_key, limits, bytes),
        types::LIST_ZIPLIST => from_ziplist(new_key, limits, PackedKind::List, bytes),
        types::ZSET_ZIPLIST => from_ziplist(new_key, limits, PackedKind::Zset, bytes),
        types::HASH_ZIPLIST => from_ziplist(new_key, limits, PackedKind::Hash, bytes),
        types::SET_INTSET => load_packed(PackedKind::Intset, bytes),
        types::SET_LISTPACK => load_packed(PackedKind::Set, bytes),
        types::SET_LISTPACK_EX => load_packed(PackedKind::SetWithExpiry, bytes),
        types::ZSET_LISTPACK => load_packed(PackedKind::Zset, bytes),
        types::HASH_LISTPACK => load_packed(PackedKind::Hash, bytes),
        _ => load_packed(PackedKind::HashWithExpiry, bytes),
    })?;
    loaded.ok_or_else(|| input.corrupt(integrity_error_text(rdb_type)))
}

pub(super) fn read_text_score<R: Read>(input: &mut RdbInput<R>) -> RdbResult<f64> {
    match input.byte()? {
        score::NAN => Ok(f64::NAN),
        score::INFINITY => Ok(f64::INFINITY),
        score::NEG_INFINITY => Ok(f64::NEG_INFINITY),
        len => {
            let text = num::parse_f64(input.take(usize::from(len))?);
            text.ok_or_else(|| input.corrupt("Zset score is not a valid number"))
        }
    }
}

/// Builds a value from a ziplist. Returns `None` if the ziplist or its contents are invalid.
fn from_ziplist(
    new_key: NewKey<'_>,
    limits: &EncodingLimits,
    kind: PackedKind,
    bytes: &[u8],
) -> Option<Entry> {
    let values = legacy::parse_ziplist(bytes)?;
    let lp = listpack::from_values(values.into_iter().map(canonicalize));
    load(new_key, limits, kind, &lp).ok()
}

/// Builds a hash from a zipmap. Returns `None` if the zipmap is invalid or has a duplicate field.
fn from_zipmap(new_key: NewKey<'_>, limits: &EncodingLimits, bytes: &[u8]) -> Option<Entry> {
    let mut entry = new_key.entry(ValueType::Hash, hash::empty());
    for (field, value) in legacy::parse_zipmap(bytes)? {
        if !hash::set(&mut entry, &limits.hash, field, value, hash::FieldTtl::Clear) {
            return None;
        }
    }
    Some(entry)
}

/// Converts a string that is a canonical integer to the integer encoding, as listpacks require.
fn canonicalize(value: ListpackValue<'_>) -> ListpackValue<'_> {
    match value {
        ListpackValue::Str(bytes) => ListpackValue::new(bytes),
        int => int,
    }
}
