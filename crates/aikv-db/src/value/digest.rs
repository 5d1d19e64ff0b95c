//! Value digests for `DEBUG DIGEST` and `DEBUG DIGEST-VALUE`. A digest depends on the type and contents, but
//! not on the encoding. Digests match Redis 7.4 exactly, so datasets can be compared between servers. Redis
//! 7.0 computes a different digest for sorted sets with non-integer scores.

use super::array::{self, ArrayView};
use super::stream::{Stream, StreamId};
use super::string::{self, Digits};
use super::{Direction, Entry, ValueType, entry_type, hash, list, module_type, set, stream, zset};
use aikv_collections::listpack;
use aikv_sys::util::digest::sha1;
use aikv_sys::util::num::push_f64_shortest;

/// A SHA-1 digest.
pub type Digest = [u8; 20];

/// Combines data into a digest, with or without regard to order.
#[derive(Clone, Copy, Default)]
pub struct DigestBuilder(Digest);

impl DigestBuilder {
    /// Adds an element of an unordered collection, such as a set member or a key. Redis: `xorDigest`.
    pub(crate) fn add_unordered(&mut self, part: &[u8]) {
        let digest = sha1(part);
        for (a, b) in self.0.iter_mut().zip(digest) {
            *a ^= b;
        }
    }

    /// Adds the next element of an ordered sequence. Redis: `mixDigest`.
    pub(crate) fn add_ordered(&mut self, part: &[u8]) {
        self.add_unordered(part);
        self.0 = sha1(&self.0);
    }

    /// Returns the digest, which is all zeros if nothing was added.
    pub fn digest(self) -> Digest {
        self.0
    }
}

/// Marks a key that has a TTL. The expire time itself is not part of the digest.
const EXPIRES: &[u8] = b"!!expire!!";
/// Marks a hash field that has a TTL.
const FIELD_EXPIRES: &[u8] = b"!!hexpire!!";
/// Marks a set member that has a TTL.
const MEMBER_EXPIRES: &[u8] = b"!!sexpire!!";

/// Returns Redis' `OBJ_*` number for a type.
fn type_number(kind: ValueType) -> u32 {
    match kind {
        ValueType::String => 0,
        ValueType::List => 1,
        ValueType::Set => 2,
        ValueType::Zset => 3,
        ValueType::Hash => 4,
        ValueType::Stream => 6,
        ValueType::Array => 7,
        _ => 5,
    }
}

/// Returns the digest of an entry's value (`DEBUG DIGEST-VALUE`). The digest also reflects whether the entry
/// has a TTL.
pub fn value_digest(entry: &Entry) -> Digest {
    let mut mix = DigestBuilder::default();
    mix_value(&mut mix, entry);
    mix.digest()
}

fn mix_value(mix: &mut DigestBuilder, entry: &Entry) {
    mix.add_ordered(&type_number(entry_type(entry)).to_be_bytes());
    match entry_type(entry) {
        ValueType::String => mix.add_ordered(string::bytes(entry, &mut Digits::default())),
        ValueType::List => list::view(entry).visit_from(0, Direction::Forward, &mut |value| {
            mix.add_ordered(value.bytes(&mut listpack::DigitBuffer::default()));
            true
        }),
        ValueType::Set => {
            for item in set::view(entry).items() {
                let mut digits = listpack::DigitBuffer::default();
                let member = item.field.bytes(&mut digits);
                if item.expiry.is_some() {
                    let mut element = mix_parts(&[member]);
                    element.add_unordered(MEMBER_EXPIRES);
                    mix.add_unordered(&element.0);
                } else {
                    mix.add_unordered(member);
                }
            }
        }
        ValueType::Zset => {
            for (member, score) in zset::view(entry).iter() {
                let mut text = Vec::with_capacity(24);
                // Adding 0.0 turns -0.0 into 0.0, which is the same score.
                push_f64_shortest(&mut text, score + 0.0);
                mix.add_unordered(
                    &mix_parts(&[member.bytes(&mut listpack::DigitBuffer::default()), &text]).0,
                );
            }
        }
        ValueType::Hash => {
            for item in hash::view_with_expired(entry).iter() {
                let (mut field, mut value) =
                    (listpack::DigitBuffer::default(), listpack::DigitBuffer::default());
                let mut element = mix_parts(&[item.field.bytes(&mut field), item.value.bytes(&mut value)]);
                if item.expiry.is_some() {
                    element.add_unordered(FIELD_EXPIRES);
                }
                mix.add_unordered(&element.0);
            }
        }
        ValueType::Stream => mix_stream(mix, stream::view(entry)),
        ValueType::Array => mix_array(mix, array::view(entry)),
        // Redis omits the contents if the module has no digest callback. AiKv always includes them.
        _ => {
            if let Some(value) = module_type::module_value(entry) {
                value.digest(&mut |part| mix.add_ordered(part));
            }
        }
    }
    if entry.expiry().is_some() {
        mix.add_unordered(EXPIRES);
    }
}

/// Adds the elements but not the cursor. Redis adds a marker for every unused index, which takes practically
/// forever for a very sparse array. AiKv adds those markers only for short gaps. For a long gap, it adds the
/// index of the next element instead, so the digest of such an array differs from that of Redis.
fn mix_array(mix: &mut DigestBuilder, array: ArrayView<'_>) {
    const MARKED_GAP_MAX: u64 = 16;
    let mut next = 0;
    array.for_each(|index, value| {
        if index - next <= MARKED_GAP_MAX {
            for _ in next..index {
                mix.add_ordered(b"(null)");
            }
        } else {
            mix.add_ordered(&index.to_be_bytes());
        }
        mix.add_ordered(value.bytes(&mut listpack::DigitBuffer::default()));
        next = index + 1;
    });
}

/// Adds only the entries, because Redis does not include consumer groups.
fn mix_stream(mix: &mut DigestBuilder, stream: &Stream) {
    for item in stream.range(StreamId::MIN, StreamId::MAX, Direction::Forward) {
        mix.add_ordered(format!("{}.{}", item.id.ms, item.id.seq).as_bytes());
        for (field, value) in item.fields() {
            mix.add_ordered(field.bytes(&mut listpack::DigitBuffer::default()));
            mix.add_ordered(value.bytes(&mut listpack::DigitBuffer::default()));
        }
    }
}

/// Digests a composite element, such as a field and its value.
fn mix_parts(parts: &[&[u8]]) -> DigestBuilder {
    let mut mix = DigestBuilder::default();
    for part in parts {
        mix.add_ordered(part);
    }
    mix
}

/// Starts a database in the dataset digest (`DEBUG DIGEST`). The caller must add databases in order and skip
/// empty ones.
pub fn add_database(all: &mut DigestBuilder, db: usize) {
    all.add_ordered(&(db as u32).to_be_bytes());
}

/// Adds a key of the current database. The order of the keys does not matter.
pub fn add_key(all: &mut DigestBuilder, entry: &Entry) {
    let mut mix = DigestBuilder::default();
    mix.add_ordered(entry.key());
    mix_value(&mut mix, entry);
    all.add_unordered(&mix.digest());
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_collections::entry::NewPayload;

    #[test]
    fn digest_depends_on_contents_but_not_encoding() {
        let entry = |payload| Entry::new(b"k", ValueType::String as u8, payload, None);
        let int = value_digest(&entry(NewPayload::Int(12)));
        assert_eq!(int, value_digest(&entry(NewPayload::Inline(b"12"))));
        assert_ne!(int, value_digest(&entry(NewPayload::Inline(b"13"))));
        assert_ne!(
            int,
            value_digest(&Entry::new(b"k", ValueType::String as u8, NewPayload::Int(12), Some(5)))
        );
    }

    #[test]
    fn digests_match_redis() {
        // From redis-server 7.0: DEBUG DIGEST-VALUE of `SET k 12`, and the same with an expiry.
        let digest =
            |expiry| value_digest(&Entry::new(b"k", ValueType::String as u8, NewPayload::Int(12), expiry));
        assert_eq!(aikv_sys::util::digest::hex(&digest(None)), "655ac46b180ad2f61a3cee25f0b1780fa2ec879a");
        assert_eq!(aikv_sys::util::digest::hex(&digest(Some(5))), "83df3a94c43338a2db2a05ddb5dbb794b842c619");
        assert_eq!(digest(Some(5)), digest(Some(6)));
    }

    #[test]
    fn order_affects_only_ordered_elements() {
        let (mut a, mut b) = (DigestBuilder::default(), DigestBuilder::default());
        for part in &[b"1", b"2"] {
            a.add_unordered(*part);
        }
        for part in &[b"2", b"1"] {
            b.add_unordered(*part);
        }
        assert_eq!(a.digest(), b.digest());
        a.add_ordered(b"x");
        a.add_ordered(b"y");
        b.add_ordered(b"y");
        b.add_ordered(b"x");
        assert_ne!(a.digest(), b.digest());
    }
}
