//! The set type. A set is an intset while all members are integers, a listpack while it has few and short
//! members, and a hash table otherwise. It never converts back. Read sets through [`view`]. The caller must
//! delete a key whose set has become empty. A listpack can stand in for a small table; see [`packed`].
//!
//! The first TTL of a member converts a packed set to `listpackex`. A table needs no conversion. [`view_at`]
//! hides expired members. The functions that modify a set treat those like any other, so a write command must
//! remove them first. A stored set changes only inside `Keyspace::modify_fields` or `modify_live_set`.

use super::expiring_table::ExpiringTable;
use super::hash::{FieldEntry, RANDOM_TRIES};
use super::listpack_ex::{self, SET};
use super::packed::{self, DuplicateChecker, PackedBuffer, Tag, TaggedBuffer};
use super::{CorruptValue, Entry, ListpackValue, NewKey, Object, ValueType};
use aikv_collections::dict::CursorScope;
use aikv_collections::dict::{Dict, PREFETCH_BATCH_SIZE};
use aikv_collections::element::{ExpiringElement, SetMember};
use aikv_collections::entry::{NewPayload, Payload, PayloadMut};
use aikv_collections::hash::hash_bytes;
use aikv_collections::listpack::{self, DigitBuffer};
use aikv_collections::{dict, intset};
use aikv_sys::util::rng::Rng;
use std::cell::OnceCell;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// Hard limit on the members of an intset, regardless of `set-max-intset-entries`.
const INTSET_MAX: usize = 1 << 30;
/// [`add_all`] copies an intset for at least this many members, and at most this many bytes per member.
const INTSET_COPY_MIN_MEMBERS: usize = 4;
const INTSET_COPY_BYTES_PER_MEMBER: usize = 256;
/// From this many members, a table outgrows the first CPU cache, and work in batches pays off.
const BATCHED_LEN: usize = 1024;

/// The length of the longest integer as text.
const INTEGER_LEN_MAX: usize = 20;

static WERE_TTLS_USED: AtomicBool = AtomicBool::new(false);

/// Returns true if a set of this process has ever had member TTLs; see `array::were_arrays_used`.
#[inline]
pub fn were_ttls_used() -> bool {
    WERE_TTLS_USED.load(Ordering::Relaxed)
}

/// The thresholds at which a set changes its encoding (the `set-max-*` options).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetLimits {
    /// The most members that an intset may have.
    pub max_intset_entries: usize,
    /// The most members that a listpack may have.
    pub max_listpack_entries: usize,
    /// Maximum length of a listpack member, in bytes.
    pub max_listpack_value: usize,
}

impl SetLimits {
    /// Returns true if a set of `len` members is a table that [`add_distinct`] fills faster than [`add`].
    pub fn is_batched(&self, len: usize) -> bool {
        len > BATCHED_LEN.max(self.max_intset_entries).max(self.max_listpack_entries)
    }
}

/// The hash table encoding of a set.
pub type SetTable = ExpiringTable<SetMember>;

/// A member to look up. Its integer form and hash are computed once and reused across sets.
pub struct Probe<'a> {
    bytes: &'a [u8],
    value: ListpackValue<'a>,
    hash: OnceCell<u64>,
}

impl<'a> Probe<'a> {
    /// Prepares a member for lookups. Its hash is computed when first needed.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Probe { bytes, value: ListpackValue::new(bytes), hash: OnceCell::new() }
    }

    /// Creates a probe from a member of another set.
    #[inline]
    pub fn from_value(value: ListpackValue<'a>, digits: &'a mut DigitBuffer) -> Self {
        match value {
            ListpackValue::Int(_) => Probe { bytes: value.bytes(digits), value, hash: OnceCell::new() },
            ListpackValue::Str(bytes) => Probe::new(bytes),
        }
    }

    /// Returns the member as a string.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    #[inline]
    fn hash(&self) -> u64 {
        *self.hash.get_or_init(|| hash_bytes(self.bytes))
    }
}

/// A read-only view of a set in any encoding.
#[derive(Clone, Copy)]
pub enum SetView<'a> {
    /// A sorted array of integers.
    Intset(&'a [u8]),
    /// A listpack of members.
    Listpack(&'a [u8]),
    /// A set in a hash table.
    Table(&'a Dict<SetMember>),
    /// Pairs of a member and its expire time, and the Unix time in ms up to which members are hidden.
    ListpackEx(&'a [u8], i64),
    /// A table with members that are hidden, because they are expired at this Unix time in ms.
    HidingTable(&'a SetTable, i64),
}

/// Returns a view of all stored members of `entry`, which must hold a set.
#[inline]
pub fn view(entry: &Entry) -> SetView<'_> {
    view_at(entry, i64::MIN)
}

/// Like [`view`], but hides the members that are expired at `now_ms` (Unix time in ms).
#[inline(always)]
pub fn view_at(entry: &Entry, now_ms: i64) -> SetView<'_> {
    match entry.payload() {
        Payload::Object(Object::Set(table))
            if now_ms > i64::MIN && table.next_expiry().is_some_and(|at| at <= now_ms) =>
        {
            SetView::HidingTable(table, now_ms)
        }
        Payload::Object(Object::Set(table)) => SetView::Table(table),
        _ => {
            let bytes = packed::bytes(entry).expect("a set is packed or a table");
            if intset::is_intset(bytes) {
                return SetView::Intset(bytes);
            }
            let (lp, tag) = packed::split_tag(bytes);
            if tag.contains(Tag::FIELD_TTLS) {
                SetView::ListpackEx(lp, now_ms)
            } else {
                SetView::Listpack(lp)
            }
        }
    }
}

/// Returns the earliest expire time of any member.
#[inline]
pub fn next_expiry(entry: &Entry) -> Option<i64> {
    // Each write calls this three times, which costs a server without such TTLs 6% of an SADD.
    debug_assert!(were_ttls_used() || stored_expiry(entry).is_none());
    if were_ttls_used() { stored_expiry(entry) } else { None }
}

fn stored_expiry(entry: &Entry) -> Option<i64> {
    match (entry.object(), view(entry)) {
        (Some(Object::Set(table)), _) => table.next_expiry(),
        (_, SetView::ListpackEx(bytes, _)) => listpack_ex::next_expiry::<SET>(bytes),
        _ => None,
    }
}

/// Returns true if the set is reported and saved as a hash table, as it would be in Redis.
pub fn is_table(entry: &Entry) -> bool {
    !matches!(view(entry), SetView::Intset(_)) && packed::is_large(entry)
}

/// Returns the name for `OBJECT ENCODING`.
pub(super) fn encoding(entry: &Entry) -> &'static str {
    match view(entry) {
        SetView::Intset(_) => "intset",
        _ if is_table(entry) => "hashtable",
        SetView::ListpackEx(..) => "listpackex",
        _ => "listpack",
    }
}

/// An iterator over the members of a set, in storage order.
pub enum SetIter<'a> {
    /// An intset and the indexes that remain.
    Intset(&'a [u8], std::ops::Range<usize>),
    /// A position in a listpack.
    Listpack(listpack::ListpackIter<'a>),
    /// A position in a hash table.
    Table(dict::DictIter<'a, SetMember>),
    /// A position in a `listpackex`, and the time up to which members are hidden.
    ListpackEx(listpack::ListpackIter<'a>, i64),
    /// A position in a hash table, and the time up to which members are hidden.
    HidingTable(dict::DictIter<'a, SetMember>, i64),
}

#[inline]
fn member_item(member: ListpackValue<'_>, expiry: Option<i64>) -> FieldEntry<'_> {
    FieldEntry { field: member, value: ListpackValue::Str(b""), expiry }
}

#[inline]
fn table_item(member: dict::DictRef<'_, SetMember>) -> FieldEntry<'_> {
    let expiry = member.expire_time();
    member_item(ListpackValue::Str(member.into_bytes()), expiry)
}

impl<'a> SetIter<'a> {
    fn next_item(&mut self) -> Option<FieldEntry<'a>> {
        match self {
            SetIter::Intset(..) | SetIter::Listpack(_) => Some(member_item(self.next()?, None)),
            SetIter::Table(members) => members.next().map(table_item),
            SetIter::ListpackEx(values, now_ms) => {
                std::iter::from_fn(|| listpack_ex::next_item::<SET>(values))
                    .find(|item| !item.is_expired(*now_ms))
            }
            SetIter::HidingTable(members, now_ms) => {
                members.map(table_item).find(|item| !item.is_expired(*now_ms))
            }
        }
    }
}

impl<'a> Iterator for SetIter<'a> {
    type Item = ListpackValue<'a>;

    #[inline]
    fn next(&mut self) -> Option<ListpackValue<'a>> {
        match self {
            SetIter::Intset(bytes, indexes) => {
                indexes.next().map(|i| ListpackValue::Int(intset::get(bytes, i)))
            }
            SetIter::Listpack(values) => values.next(),
            SetIter::Table(members) => members.next().map(|member| ListpackValue::Str(member.into_bytes())),
            SetIter::ListpackEx(..) | SetIter::HidingTable(..) => Some(self.next_item()?.field),
        }
    }
}

impl<'a> SetView<'a> {
    /// Returns the number of members, including hidden ones, as `SCARD` does.
    #[inline]
    pub fn len(self) -> usize {
        match self {
            SetView::Intset(bytes) => intset::len(bytes),
            SetView::Listpack(bytes) => listpack::len(bytes),
            SetView::Table(table) => table.len(),
            SetView::ListpackEx(bytes, _) => listpack::len(bytes) / SET,
            SetView::HidingTable(table, _) => table.len(),
        }
    }

    /// Returns true if the view hides a member.
    #[inline]
    pub fn has_expired_members(self) -> bool {
        match self {
            SetView::ListpackEx(bytes, now_ms) => {
                listpack_ex::next_expiry::<SET>(bytes).is_some_and(|at| at <= now_ms)
            }
            _ => matches!(self, SetView::HidingTable(..)),
        }
    }

    /// Returns the number of members that are not hidden.
    #[inline]
    pub fn live_len(self) -> usize {
        match self {
            SetView::HidingTable(table, now_ms) => table.len() - table.count_expired(now_ms),
            _ if self.has_expired_members() => self.iter().count(),
            _ => self.len(),
        }
    }

    /// Returns true if there are no members, not even hidden ones.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns true if the set has `member`. Takes linear time for a listpack.
    #[inline]
    pub fn contains(self, member: &Probe<'_>) -> bool {
        match self {
            SetView::Intset(bytes) => member.value.as_int().is_some_and(|n| intset::contains(bytes, n)),
            SetView::Listpack(bytes) => find(bytes, member.value, 1).is_some(),
            SetView::Table(table) => table.contains(member.hash(), member.bytes),
            SetView::ListpackEx(..) | SetView::HidingTable(..) => self.item(member).is_some(),
        }
    }

    /// Returns `member` with its expire time, or `None` if it is missing or hidden.
    pub fn item(self, member: &Probe<'_>) -> Option<FieldEntry<'a>> {
        let (item, now_ms) = match self {
            SetView::Intset(bytes) => {
                let n = member.value.as_int().filter(|n| intset::contains(bytes, *n))?;
                return Some(member_item(ListpackValue::Int(n), None));
            }
            SetView::Listpack(bytes) => {
                return Some(member_item(listpack::get(bytes, find(bytes, member.value, 1)?), None));
            }
            SetView::Table(table) => return table.get(member.hash(), member.bytes).map(table_item),
            SetView::ListpackEx(bytes, now_ms) => {
                (listpack_ex::item::<SET>(bytes, find(bytes, member.value, SET)?), now_ms)
            }
            SetView::HidingTable(table, now_ms) => {
                (table_item(table.get(member.hash(), member.bytes)?), now_ms)
            }
        };
        (!item.is_expired(now_ms)).then_some(item)
    }

    /// Like [`SetView::iter`], with the expire time of each member.
    pub fn items(self) -> impl Iterator<Item = FieldEntry<'a>> {
        let mut members = self.iter();
        std::iter::from_fn(move || members.next_item())
    }

    /// Iterates over the members. The hash table encoding yields strings even for integer members.
    pub fn iter(self) -> SetIter<'a> {
        match self {
            SetView::Intset(bytes) => SetIter::Intset(bytes, 0..intset::len(bytes)),
            SetView::Listpack(bytes) => SetIter::Listpack(listpack::iter(bytes)),
            SetView::Table(table) => SetIter::Table(table.iter()),
            SetView::ListpackEx(bytes, now_ms) => SetIter::ListpackEx(listpack::iter(bytes), now_ms),
            SetView::HidingTable(table, now_ms) => SetIter::HidingTable(table.iter(), now_ms),
        }
    }

    /// Passes a probe for each member to `visit`, until `visit` returns false. Prefetches the lookups of the
    /// probes in `target`.
    pub fn probe_each(self, target: Option<SetView<'_>>, mut visit: impl FnMut(&Probe<'_>) -> bool) {
        let (source, target) = match (self, target) {
            (SetView::Table(source), Some(SetView::Table(target))) if target.len() > BATCHED_LEN => {
                (source, target)
            }
            _ => {
                self.iter().all(|member| visit(&Probe::from_value(member, &mut DigitBuffer::default())));
                return;
            }
        };
        let (mut members, mut batch) = (source.iter(), Vec::with_capacity(PREFETCH_BATCH_SIZE));
        loop {
            batch.clear();
            batch.extend(
                members.by_ref().take(PREFETCH_BATCH_SIZE).map(|member| Probe::new(member.into_bytes())),
            );
            Dict::prefetch_all(
                batch.iter().map(|probe| (target, probe.hash())),
                super::MEMBER_PREFETCH_BYTES,
            );
            if batch.is_empty() || !batch.iter().all(&mut visit) {
                return;
            }
        }
    }

    /// Returns a uniformly random member, or `None` if the set is empty.
    pub fn random(self, rng: &mut Rng) -> Option<ListpackValue<'a>> {
        let mut index = || rng.below(self.len() as u64) as usize;
        match self {
            SetView::Intset(bytes) => {
                (!self.is_empty()).then(|| ListpackValue::Int(intset::get(bytes, index())))
            }
            SetView::Listpack(bytes) => listpack::seek(bytes, index()).map(|at| listpack::get(bytes, at)),
            SetView::Table(table) => {
                table.random(&mut || rng.next_u64()).map(|member| ListpackValue::Str(member.into_bytes()))
            }
            SetView::HidingTable(table, now_ms) => {
                let mut picks = (0..RANDOM_TRIES).filter_map(|_| table.random(&mut || rng.next_u64()));
                let found = picks.find_map(|it| Some(table_item(it)).filter(|item| !item.is_expired(now_ms)));
                found.map(|item| item.field).or_else(|| self.random_by_scan(rng))
            }
            SetView::ListpackEx(..) => self.random_by_scan(rng),
        }
    }

    fn random_by_scan(self, rng: &mut Rng) -> Option<ListpackValue<'a>> {
        self.iter().nth(rng.below(self.live_len() as u64) as usize)
    }

    /// Calls `each` for `count` distinct random members, or for all members if there are fewer.
    pub fn sample(self, count: usize, rng: &mut Rng, each: &mut dyn FnMut(ListpackValue<'a>)) {
        let len = self.live_len();
        match self {
            SetView::Table(_) | SetView::HidingTable(..) if count < len / 3 => {
                // For a small sample, draw at random and retry on duplicates.
                let mut seen = HashSet::with_capacity(count);
                while seen.len() < count {
                    let Some(ListpackValue::Str(bytes)) = self.random(rng) else { return };
                    if seen.insert(bytes.as_ptr()) {
                        each(ListpackValue::Str(bytes));
                    }
                }
            }
            _ => super::sample_in_order(self.iter(), len, count, rng, each),
        }
    }

    /// Calls `each` for some members from `cursor` and returns the next cursor; see `Dict::scan_checked`. For
    /// an intset or a listpack, one call visits all members.
    pub fn scan(self, cursor: u64, count: usize, each: &mut dyn FnMut(ListpackValue<'_>)) -> u64 {
        match self {
            SetView::Table(table) => table.scan_checked(cursor, CursorScope::Table, count, &mut |member| {
                each(ListpackValue::Str(member.bytes()))
            }),
            SetView::HidingTable(table, now_ms) => {
                table.scan_checked(cursor, CursorScope::Table, count, &mut |member| {
                    if member.expire_time().is_none_or(|at| at > now_ms) {
                        each(ListpackValue::Str(member.bytes()));
                    }
                })
            }
            _ => {
                for item in self.iter() {
                    each(item);
                }
                0
            }
        }
    }
}

fn find(lp: &[u8], member: ListpackValue<'_>, stride: usize) -> Option<usize> {
    listpack::find(lp, listpack::first(lp)?, member, stride)
}

/// Returns the payload of an empty set.
pub fn empty() -> NewPayload<'static, Object> {
    NewPayload::Inline(&intset::EMPTY)
}

/// Selects the encoding before members are inserted. `adding` is their number, and `first` is the first of
/// them. Selecting in advance avoids filling an encoding that would be converted right away. Redis:
/// `setTypeCreate` and `setTypeMaybeConvert`.
pub fn prepare(entry: &mut Entry, limits: &SetLimits, first: &[u8], adding: usize) {
    let is_int = matches!(ListpackValue::new(first), ListpackValue::Int(_));
    match view(entry) {
        SetView::Intset(bytes) if intset::len(bytes) == 0 => {
            if is_int && adding <= limits.max_intset_entries {
                // Keep the intset.
            } else if adding <= limits.max_listpack_entries && first.len() <= limits.max_listpack_value {
                entry.set_payload(ValueType::Set as u8, NewPayload::Inline(&listpack::EMPTY));
            } else {
                make_stand_in_or_table(entry, limits, adding, first.len());
            }
        }
        SetView::Intset(_) if adding > limits.max_intset_entries => {
            make_stand_in_or_table(entry, limits, adding, 0)
        }
        SetView::Listpack(_) | SetView::ListpackEx(..) if adding > limits.max_listpack_entries => {
            make_stand_in_or_table(entry, limits, adding, 0)
        }
        _ => {}
    }
}

/// Appends `values` to the listpack of a set or hash without any lookup, and makes it a stand-in of any size,
/// which must not enter a keyspace. Returns false if the entry has no listpack with room for them.
pub fn append_unindexed(entry: &mut Entry, values: &[ListpackValue<'_>]) -> bool {
    let added = values.iter().map(|value| value.len()).sum();
    let Some(bytes) = packed::bytes(entry).filter(|bytes| listpack::can_grow_by(bytes, added)) else {
        return false;
    };
    let end = listpack::end(packed::split_tag(bytes).0);
    listpack::splice(&mut TaggedBuffer::new(entry), end, 0, values);
    packed::tag_as_stand_in(entry);
    true
}

/// Adds a member. Returns false if it already exists.
pub fn add(entry: &mut Entry, limits: &SetLimits, member: &Probe<'_>) -> bool {
    match view(entry) {
        SetView::Intset(bytes) => match member.value.as_int() {
            Some(n) => {
                let added = intset::insert(&mut PackedBuffer(entry), n);
                let max_entries = limits.max_intset_entries.min(INTSET_MAX);
                if added && packed::bytes(entry).is_some_and(|bytes| intset::len(bytes) > max_entries) {
                    make_stand_in_or_table(entry, limits, 0, 0);
                }
                return added;
            }
            None => {
                let longest = intset_longest(bytes);
                let fits = intset::len(bytes) < limits.max_listpack_entries
                    && member.bytes.len() <= limits.max_listpack_value
                    && longest <= limits.max_listpack_value;
                if fits {
                    make_listpack(entry);
                    listpack::append(&mut TaggedBuffer::new(entry), member.value);
                    return true;
                }
            }
        },
        SetView::Listpack(bytes) => {
            if find(bytes, member.value, 1).is_some() {
                return false;
            }
            if fits_in_listpack(entry, limits, bytes, listpack::len(bytes), member) {
                listpack::append(&mut TaggedBuffer::new(entry), member.value);
                return true;
            }
        }
        SetView::ListpackEx(bytes, _) => {
            let is_new = find(bytes, member.value, SET).is_none();
            if is_new {
                add_to_listpack_ex(entry, limits, member, None);
            }
            return is_new;
        }
        SetView::Table(_) | SetView::HidingTable(..) => return add_to_table(make_table(entry), member),
    }
    make_stand_in_or_table(entry, limits, 1, member.bytes.len());
    if let SetView::Table(_) = view(entry) {
        return add_to_table(make_table(entry), member);
    }
    listpack::append(&mut TaggedBuffer::new(entry), member.value);
    true
}

/// Returns true if `member` can join the `len` members in the listpack `lp` of `entry`.
#[inline]
fn fits_in_listpack(entry: &Entry, limits: &SetLimits, lp: &[u8], len: usize, member: &Probe<'_>) -> bool {
    !packed::is_large(entry)
        && len < limits.max_listpack_entries
        && member.bytes.len() <= limits.max_listpack_value
        && listpack::can_grow_by(lp, member.bytes.len())
}

/// Adds a new member to a set in `listpackex`, which becomes a table if necessary.
fn add_to_listpack_ex(entry: &mut Entry, limits: &SetLimits, member: &Probe<'_>, expiry: Option<i64>) {
    if let SetView::ListpackEx(bytes, _) = view(entry)
        && !fits_in_listpack(entry, limits, bytes, listpack::len(bytes) / SET, member)
    {
        make_stand_in_or_table(entry, limits, 1, member.bytes.len());
    }
    if let SetView::Table(_) = view(entry) {
        make_table(entry).insert_new(member.hash(), SetMember::with_expiry(member.bytes, expiry));
    } else {
        listpack_ex::insert::<SET>(&mut TaggedBuffer::new(entry), member.value, member.value, expiry);
    }
}

/// Adds a member if necessary, and gives it the expire time `expiry` (Unix time in ms) or no TTL. Returns the
/// old expire time, or `None` if the member is new.
pub fn put(
    entry: &mut Entry,
    limits: &SetLimits,
    member: &Probe<'_>,
    expiry: Option<i64>,
) -> Option<Option<i64>> {
    if expiry.is_some() {
        allow_ttls(entry, limits);
    }
    match view(entry) {
        SetView::Intset(_) | SetView::Listpack(_) => (!add(entry, limits, member)).then_some(None),
        SetView::ListpackEx(bytes, _) => {
            let Some(at) = find(bytes, member.value, SET) else {
                add_to_listpack_ex(entry, limits, member, expiry);
                return None;
            };
            let old = listpack_ex::item::<SET>(bytes, at).expiry;
            listpack_ex::set_expiry::<SET>(&mut TaggedBuffer::new(entry), at, expiry);
            Some(old)
        }
        SetView::Table(_) | SetView::HidingTable(..) => {
            let table = make_table(entry);
            let old = table.set_expiry(member.hash(), member.bytes, expiry);
            if old.is_none() {
                table.insert_new(member.hash(), SetMember::with_expiry(member.bytes, expiry));
            }
            old
        }
    }
}

/// Converts an intset or a listpack so that it can hold TTLs. Redis: `setTypeConvertToExpireEncoding`.
fn allow_ttls(entry: &mut Entry, limits: &SetLimits) {
    if !were_ttls_used() {
        WERE_TTLS_USED.store(true, Ordering::Relaxed);
    }
    let set = view(entry);
    let may_be_too_long = match set {
        SetView::Intset(_) => limits.max_listpack_value < INTEGER_LEN_MAX,
        SetView::Listpack(_) => false,
        _ => return,
    };
    let (len, was_stand_in) = (set.len(), is_table(entry));
    let bytes = listpack_ex::with_tag(listpack_ex::pack::<SET>(set.items()));
    entry.set_payload(ValueType::Set as u8, packed::payload(&bytes));
    if was_stand_in || may_be_too_long || len > limits.max_listpack_entries {
        make_stand_in_or_table(entry, limits, 0, 0);
    }
}

/// Removes up to `max` members that are expired at `now_ms`, passing each to `each`. Returns their number.
pub(super) fn remove_expired(
    entry: &mut Entry,
    now_ms: i64,
    max: usize,
    each: &mut dyn FnMut(&[u8]),
) -> usize {
    match view_at(entry, now_ms) {
        SetView::ListpackEx(..) => {
            listpack_ex::remove_expired::<SET>(&mut TaggedBuffer::new(entry), now_ms, max, each)
        }
        SetView::HidingTable(..) => make_table(entry).remove_expired(now_ms, max, each),
        _ => 0,
    }
}

#[inline]
fn add_to_table(table: &mut SetTable, member: &Probe<'_>) -> bool {
    if table.contains(member.hash(), member.bytes) {
        return false;
    }
    table.insert_new(member.hash(), SetMember::new(member.bytes));
    true
}

/// Adds members, and returns the number of new ones.
pub fn add_all<'a>(
    entry: &mut Entry,
    limits: &SetLimits,
    members: impl ExactSizeIterator<Item = &'a [u8]>,
) -> usize {
    let (mut members, mut added) = (members.map(Probe::new).peekable(), 0);
    // An entry is reallocated for each integer that is inserted, so insert many into a copy.
    if let SetView::Intset(bytes) = view(entry)
        && members.len() >= INTSET_COPY_MIN_MEMBERS.max(bytes.len() / INTSET_COPY_BYTES_PER_MEMBER)
        && intset::len(bytes) + members.len() <= limits.max_intset_entries.min(INTSET_MAX)
    {
        let mut copy = Vec::with_capacity(bytes.len() + size_of::<i64>() * members.len());
        copy.extend_from_slice(bytes);
        while let Some(n) = members.peek().and_then(|member| member.value.as_int()) {
            added += usize::from(intset::insert(&mut copy, n));
            members.next();
        }
        if added > 0 {
            entry.set_payload(ValueType::Set as u8, packed::payload(&copy));
        }
    }
    added + members.filter(|member| add(entry, limits, member)).count()
}

/// Adds members that differ from each other and from those of the set, which must have no TTLs. Unless there
/// are none, the set becomes a table.
pub fn add_distinct(entry: &mut Entry, members: Vec<SetMember>) {
    if !members.is_empty() {
        make_table(entry).extend_persistent(members);
    }
}

/// Returns the length of the longest member when the members are written as decimal text.
fn intset_longest(bytes: &[u8]) -> usize {
    let mut ends = intset::iter(bytes);
    let (first, last) = (ends.next(), ends.next_back());
    [first, last].into_iter().flatten().map(|n| ListpackValue::Int(n).len()).max().unwrap_or(0)
}

/// Removes a member. Returns false if it does not exist.
pub fn remove(entry: &mut Entry, member: &Probe<'_>) -> bool {
    match view(entry) {
        SetView::Intset(_) => {
            member.value.as_int().is_some_and(|n| intset::remove(&mut PackedBuffer(entry), n))
        }
        SetView::Listpack(bytes) => {
            let found = find(bytes, member.value, 1);
            found.inspect(|at| listpack::delete(&mut TaggedBuffer::new(entry), *at, 1)).is_some()
        }
        SetView::ListpackEx(bytes, _) => {
            let found = find(bytes, member.value, SET);
            found.inspect(|at| listpack::delete(&mut TaggedBuffer::new(entry), *at, SET)).is_some()
        }
        SetView::Table(_) | SetView::HidingTable(..) => make_table(entry).remove(member.hash(), member.bytes),
    }
}

/// Passes a random member to `each` and removes it. Does nothing if the set is empty.
pub fn pop(entry: &mut Entry, rng: &mut Rng, each: &mut dyn FnMut(ListpackValue<'_>)) {
    let Some(value) = view(entry).random(rng) else { return };
    each(value);
    // Copy the member, because it borrows from the set that is about to change.
    let bytes = value.to_vec();
    remove(entry, &Probe::new(&bytes));
}

/// Builds a set from an RDB intset. See [`super::load`].
pub(super) fn load_intset(
    new_key: NewKey<'_>,
    limits: &SetLimits,
    bytes: &[u8],
) -> Result<Entry, CorruptValue> {
    if !intset::is_valid(bytes) {
        return Err(CorruptValue);
    }
    let mut entry = new_key.entry(ValueType::Set, packed::payload(bytes));
    if intset::len(bytes) > limits.max_intset_entries {
        make_stand_in_or_table(&mut entry, limits, 0, 0);
    }
    Ok(entry)
}

/// Builds a set from an RDB listpack. See [`super::load`].
pub(super) fn load_listpack(
    new_key: NewKey<'_>,
    limits: &SetLimits,
    bytes: &[u8],
) -> Result<Entry, CorruptValue> {
    let mut members = DuplicateChecker::new();
    let lp =
        listpack::validate_and_normalize_with(bytes, |member| members.add(member)).ok_or(CorruptValue)?;
    if !members.are_all_distinct(listpack::iter(&lp)) {
        return Err(CorruptValue);
    }
    let mut entry = new_key.entry(ValueType::Set, packed::payload(&lp));
    if listpack::len(&lp) > limits.max_listpack_entries {
        make_stand_in_or_table(&mut entry, limits, 0, 0);
    }
    Ok(entry)
}

/// Builds a set from an RDB listpack with expire times. See [`super::load`].
pub(super) fn load_listpack_ex(
    new_key: NewKey<'_>,
    limits: &SetLimits,
    bytes: &[u8],
) -> Result<Entry, CorruptValue> {
    let lp = listpack::validate_and_normalize(bytes).ok_or(CorruptValue)?;
    let (mut checker, members) = (DuplicateChecker::new(), || listpack::iter(&lp).step_by(SET));
    for member in members() {
        checker.add(member);
    }
    if !listpack::len(&lp).is_multiple_of(SET) || !checker.are_all_distinct(members()) {
        return Err(CorruptValue);
    }
    listpack_ex::validate::<SET>(&lp)?;
    let mut entry = new_key.entry(ValueType::Set, packed::payload(&listpack_ex::with_tag(lp.into_owned())));
    WERE_TTLS_USED.store(true, Ordering::Relaxed);
    if view(&entry).len() > limits.max_listpack_entries {
        make_stand_in_or_table(&mut entry, limits, 0, 0);
    }
    Ok(entry)
}

/// Converts an intset to a listpack. Does nothing for other encodings.
fn make_listpack(entry: &mut Entry) {
    if let SetView::Intset(bytes) = view(entry) {
        let lp = listpack::from_values(intset::iter(bytes).map(ListpackValue::Int));
        entry.set_payload(ValueType::Set as u8, packed::payload(&lp));
    }
}

/// Makes the set a stand-in with room for `adding` more members of `adding_bytes` in all, or else a table.
fn make_stand_in_or_table(entry: &mut Entry, limits: &SetLimits, adding: usize, adding_bytes: usize) {
    let Some(bytes) = packed::bytes(entry) else { return };
    let len = view(entry).len().saturating_add(adding);
    if packed::can_stand_in(limits.max_listpack_entries, len, bytes.len() + adding_bytes) {
        make_listpack(entry);
        packed::tag_as_stand_in(entry);
    } else {
        make_table(entry);
    }
}

/// Converts the set to the hash table encoding if necessary, and returns the table.
pub(super) fn make_table(entry: &mut Entry) -> &mut SetTable {
    if !matches!(view(entry), SetView::Table(_)) {
        let mut table = SetTable::default();
        let mut digits = DigitBuffer::default();
        for item in view(entry).items() {
            let bytes = item.field.bytes(&mut digits);
            table.insert_new(hash_bytes(bytes), SetMember::with_expiry(bytes, item.expiry));
        }
        entry.set_payload(ValueType::Set as u8, NewPayload::Object(Box::new(Object::Set(table))));
    }
    match entry.payload_mut() {
        PayloadMut::Object(Object::Set(table)) => table,
        _ => unreachable!("the set was made a table"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_with_ttls_match_model_in_every_encoding() {
        let mut rng = Rng::from_seed(aikv_sys::util::rng::test_seed());
        for round in 0..120 {
            let max_listpack_entries = [0, 4, 128][round % 3];
            let limits = SetLimits { max_intset_entries: 8, max_listpack_entries, max_listpack_value: 20 };
            let mut entry = crate::value::empty_entry(ValueType::Set);
            let mut model = std::collections::BTreeMap::<Vec<u8>, Option<i64>>::new();
            let (names, prefix) = (1 + rng.below(40), ["", "m", "a-member-that-is-too-long"][round / 3 % 3]);
            for _ in 0..150 {
                let name =
                    format!("{}{}", [prefix, ""][rng.below(2) as usize], rng.below(names)).into_bytes();
                // The times lie in several eras of a table's index.
                let (probe, now_ms) = (Probe::new(&name), 1 + (rng.below(20) << 30) as i64);
                match rng.below(10) {
                    0..=3 => {
                        let expiry = (rng.below(4) > 0).then_some(now_ms);
                        assert_eq!(
                            put(&mut entry, &limits, &probe, expiry),
                            model.insert(name.clone(), expiry)
                        );
                    }
                    4..=6 => {
                        assert_eq!(add(&mut entry, &limits, &probe), !model.contains_key(&name));
                        model.entry(name.clone()).or_default();
                    }
                    7 => assert_eq!(remove(&mut entry, &probe), model.remove(&name).is_some()),
                    8 => entry = crate::value::duplicate(&entry, b""),
                    _ => {
                        let due = model.values().flatten().filter(|at| **at <= now_ms).count();
                        let mut check = |name: &[u8]| assert!(model.remove(name).unwrap().unwrap() <= now_ms);
                        assert_eq!(remove_expired(&mut entry, now_ms, 2, &mut check), due.min(2));
                    }
                }
                assert_eq!(next_expiry(&entry), model.values().flatten().min().copied());
                let (set, mut live) = (view_at(&entry, now_ms), model.clone());
                live.retain(|_, expiry| expiry.is_none_or(|at| at > now_ms));
                assert_eq!((set.len(), set.live_len()), (model.len(), live.len()));
                assert_eq!(live, set.items().map(|item| (item.field.to_vec(), item.expiry)).collect());
                assert_eq!(set.item(&probe).map(|item| item.expiry), live.get(&name).copied());
                assert_eq!(set.contains(&probe), live.contains_key(&name));
                let picked = set.random(&mut rng).map(|member| live.contains_key(&member.to_vec()));
                assert_eq!(picked, (!live.is_empty()).then_some(true));
                let (mut sampled, mut scanned) = (HashSet::new(), 0);
                set.sample(3, &mut rng, &mut |member| assert!(sampled.insert(member.to_vec())));
                assert_eq!(sampled.iter().filter(|it| live.contains_key(*it)).count(), live.len().min(3));
                assert_eq!((set.scan(0, 1000, &mut |_| scanned += 1), scanned), (0, live.len()));
            }
        }
    }

    #[test]
    fn adding_many_members_stores_the_same_bytes_as_adding_each() {
        let mut rng = Rng::from_seed(aikv_sys::util::rng::test_seed());
        let limits = SetLimits { max_intset_entries: 60, max_listpack_entries: 500, max_listpack_value: 64 };
        for _ in 0..200 {
            let [mut at_once, mut each] = [(); 2].map(|()| crate::value::empty_entry(ValueType::Set));
            for _ in 0..2 {
                let members = Vec::from_iter((0..rng.below(30)).map(|_| match rng.below(40) {
                    0 => "text".to_owned(),
                    _ => (rng.next_u64() as i64 >> rng.below(64)).to_string(),
                }));
                let members = members.iter().map(String::as_bytes);
                let added =
                    members.clone().filter(|member| add(&mut each, &limits, &Probe::new(member))).count();
                assert_eq!(add_all(&mut at_once, &limits, members), added);
                assert_eq!(packed::bytes(&at_once), packed::bytes(&each));
            }
        }
    }
}
