//! Posting lists: the documents that contain a term, in ascending order of ID.
//!
//! A list is a sequence of blocks, and a block is a sequence of entries. An entry has two parts: the document
//! ID, stored as the difference from the previous ID in the block, and a body. All numbers are LEB128
//! varints. A body has one of two forms:
//!
//! - `position << 3 | field << 1 | 1`, for one occurrence with frequency 1 in one of the first four fields.
//! - `length << 1`, and then that many bytes: the field mask, the frequency and the position differences.

use aikv_sys::prefetch::prefetch;
use roaring::RoaringBitmap;

use super::small_bytes::SmallBytes;

/// Once the last block has this many bytes, the next appended entry starts a new block. An entry with a
/// recycled ID can still be inserted into a full block. A block that reaches twice this size by such
/// insertions is split.
const BLOCK_BYTES: usize = 384;
/// A list of up to this many bytes is a single block, stored inline or in an allocation of the exact size.
const SHORT_BYTES: usize = 96;
/// The last block grows in steps of this size. Doubling the capacity would leave about a quarter of the
/// memory of most lists unused.
const GROWTH_BYTES: usize = 48;
const MAX_ID_BYTES: usize = 5;

/// One bit for each indexed text field.
pub(crate) type FieldMask = u128;

fn push_varint(out: &mut Vec<u8>, value: impl Into<u128>) {
    let mut value = value.into();
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Reads a number from the front of `bytes`. Lists are never loaded from files, so they are well-formed.
#[inline(always)]
fn read_varint(bytes: &mut &[u8]) -> u128 {
    // One-byte and two-byte numbers alternate unpredictably, so both are decoded by the same branch-free
    // code.
    if let [first, second, ..] = **bytes
        && first & second < 0x80
    {
        let has_second = first >> 7;
        *bytes = &bytes[1 + usize::from(has_second)..];
        return u128::from(u32::from(first & 0x7f) | u32::from(second * has_second) << 7);
    }
    let (mut value, mut shift) = (0, 0);
    while let [byte, rest @ ..] = *bytes {
        *bytes = rest;
        value |= u128::from(byte & 0x7f) << shift;
        shift += 7;
        if *byte < 0x80 {
            break;
        }
    }
    value
}

/// The occurrences of one term in a document that is being indexed.
#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) fields: FieldMask,
    pub(crate) frequency: u32,
    /// In ascending order.
    pub(crate) positions: Vec<u32>,
}

impl Draft {
    /// Replaces the contents of `out` with the body of an entry.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.clear();
        if let ([position], 1, 1 | 2 | 4 | 8) = (&self.positions[..], self.frequency, self.fields) {
            let field = u64::from(self.fields.trailing_zeros());
            return push_varint(out, u64::from(*position) << 3 | field << 1 | 1);
        }
        push_varint(out, self.fields);
        push_varint(out, self.frequency);
        let mut previous = 0;
        for position in &self.positions {
            push_varint(out, position - previous);
            previous = *position;
        }
        let len = out.len();
        push_varint(out, (len as u64) << 1);
        out.rotate_left(len);
    }
}

/// A decoded body.
pub(crate) struct Posting<'a> {
    pub(crate) fields: FieldMask,
    pub(crate) frequency: u32,
    only_position: Option<u32>,
    position_deltas: &'a [u8],
}

impl<'a> Posting<'a> {
    /// Decodes the body at the start of `bytes`.
    #[inline(always)]
    pub(crate) fn decode(mut bytes: &'a [u8]) -> Posting<'a> {
        let head = read_varint(&mut bytes) as u64;
        if head & 1 == 1 {
            let only_position = Some((head >> 3) as u32);
            return Posting {
                fields: 1 << (head >> 1 & 3),
                frequency: 1,
                only_position,
                position_deltas: &[],
            };
        }
        bytes = &bytes[..(head >> 1) as usize];
        let fields = read_varint(&mut bytes);
        let frequency = read_varint(&mut bytes) as u32;
        Posting { fields, frequency, only_position: None, position_deltas: bytes }
    }

    #[inline(always)]
    pub(crate) fn append_positions(&self, out: &mut Vec<u32>) {
        if let Some(position) = self.only_position {
            return out.push(position);
        }
        let (mut bytes, mut position) = (self.position_deltas, 0);
        while !bytes.is_empty() {
            position += read_varint(&mut bytes) as u32;
            out.push(position);
        }
    }

    pub(crate) fn positions(&self) -> Vec<u32> {
        let mut positions = Vec::new();
        self.append_positions(&mut positions);
        positions
    }

    /// Each varint ends with a byte below 0x80.
    pub(crate) fn position_count(&self) -> usize {
        usize::from(self.only_position.is_some())
            + self.position_deltas.iter().filter(|byte| **byte < 0x80).count()
    }
}

/// One document of a posting list, with its encoded fields, frequency and positions.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) id: u32,
    pub(crate) body: &'a [u8],
}

/// Iterates over the entries of a block.
pub(crate) struct Entries<'a> {
    pub(crate) rest: &'a [u8],
    id: u32,
    /// No entry has a higher ID.
    pub(crate) max_id: u32,
}

impl<'a> Entries<'a> {
    fn new(block: &'a [u8]) -> Entries<'a> {
        Entries { rest: block, id: 0, max_id: u32::MAX }
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Entry<'a>> {
        if self.rest.is_empty() {
            return None;
        }
        self.id += read_varint(&mut self.rest) as u32;
        let start = self.rest;
        let head = read_varint(&mut self.rest) as u64;
        // The two forms alternate unpredictably in the list of a frequent word.
        self.rest = &self.rest[std::hint::select_unpredictable(head & 1 == 0, head >> 1, 0) as usize..];
        Some(Entry { id: self.id, body: &start[..start.len() - self.rest.len()] })
    }
}

/// Consecutive encoded entries. `last_id` lets a search skip the block without decoding it.
#[derive(Default)]
struct Block {
    last_id: u32,
    bytes: Vec<u8>,
}

impl Block {
    fn from_entries<'a>(entries: impl Iterator<Item = Entry<'a>>) -> Block {
        let mut block = Block::default();
        for entry in entries {
            block.push(entry);
        }
        block.bytes.shrink_to_fit();
        block
    }

    fn push(&mut self, entry: Entry<'_>) {
        push_varint(&mut self.bytes, entry.id - self.last_id);
        self.bytes.extend_from_slice(entry.body);
        self.last_id = entry.id;
    }

    /// Returns a copy of the encoded block in `bytes`, with `entry` inserted. Of the existing entries, only
    /// the successor of the new one is encoded again.
    fn with_entry(bytes: &[u8], entry: Entry<'_>) -> Vec<u8> {
        let mut entries = Entries::new(bytes);
        let (mut prefix_len, mut last_id) = (0, 0);
        let successor = loop {
            match entries.next() {
                Some(next) if next.id < entry.id => {
                    (prefix_len, last_id) = (bytes.len() - entries.rest.len(), next.id);
                }
                other => break other,
            }
        };
        let mut block =
            Block { last_id, bytes: Vec::with_capacity(bytes.len() + entry.body.len() + MAX_ID_BYTES) };
        block.bytes.extend_from_slice(&bytes[..prefix_len]);
        for entry in std::iter::once(entry).chain(successor) {
            block.push(entry);
        }
        block.bytes.extend_from_slice(entries.rest);
        block.bytes
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Block>() + self.bytes.capacity()
    }
}

/// A list of at least one block. No block is empty.
pub(crate) struct LongList {
    blocks: Vec<Block>,
    len: u64,
    memory_bytes: usize,
}

impl LongList {
    /// Returns the position of the first block that can contain `id` or a higher ID.
    fn position(&self, id: u32) -> usize {
        self.blocks.partition_point(|block| block.last_id < id)
    }

    /// Replaces `count` blocks at `position`, leaving out empty replacements.
    fn replace<const N: usize>(&mut self, position: usize, count: usize, blocks: [Block; N]) {
        let blocks: Vec<Block> = blocks.into_iter().filter(|block| !block.bytes.is_empty()).collect();
        self.memory_bytes += blocks.iter().map(Block::memory_bytes).sum::<usize>();
        for block in self.blocks.splice(position..position + count, blocks) {
            self.memory_bytes -= block.memory_bytes();
        }
    }

    fn insert(&mut self, entry: Entry<'_>) {
        self.len += 1;
        let Some(last) = self.blocks.last_mut().filter(|last| last.last_id < entry.id) else {
            return self.insert_inside(entry);
        };
        self.memory_bytes -= last.memory_bytes();
        let is_full = last.bytes.len() >= BLOCK_BYTES;
        if is_full {
            last.bytes.shrink_to_fit();
        } else {
            let needed = entry.body.len() + MAX_ID_BYTES;
            if last.bytes.capacity() - last.bytes.len() < needed {
                last.bytes.reserve_exact(needed + GROWTH_BYTES);
            }
            last.push(entry);
        }
        self.memory_bytes += last.memory_bytes();
        if is_full {
            self.replace(self.blocks.len(), 0, [Block::from_entries(std::iter::once(entry))]);
        }
    }

    /// Inserts the entry of a document with a recycled ID.
    fn insert_inside(&mut self, entry: Entry<'_>) {
        let position = self.position(entry.id);
        let block = &self.blocks[position];
        let bytes = Block::with_entry(&block.bytes, entry);
        if bytes.len() < 2 * BLOCK_BYTES {
            let last_id = block.last_id;
            return self.replace(position, 1, [Block { last_id, bytes }]);
        }
        let half = Entries::new(&bytes).count() / 2;
        let first = Block::from_entries(Entries::new(&bytes).take(half));
        self.replace(position, 1, [first, Block::from_entries(Entries::new(&bytes).skip(half))]);
    }

    /// Replaces the block at `position` with `block`, and merges it into its predecessor if both are small.
    fn shrink_block(&mut self, position: usize, block: Block) {
        match position.checked_sub(1).map(|previous| &self.blocks[previous].bytes) {
            Some(previous) if previous.len() + block.bytes.len() <= BLOCK_BYTES => {
                let merged = Block::from_entries(Entries::new(previous).chain(Entries::new(&block.bytes)));
                self.replace(position - 1, 2, [merged]);
            }
            _ => self.replace(position, 1, [block]),
        }
        if self.blocks.len() < self.blocks.capacity() / 4 {
            self.blocks.shrink_to_fit();
        }
    }
}

/// The posting list of one term.
pub(crate) enum Postings {
    Short(SmallBytes),
    Long(Box<LongList>),
}

/// The result of [`Postings::sweep_block`].
#[derive(Default)]
pub(crate) struct Swept {
    pub(crate) visited: usize,
    pub(crate) removed: u64,
    pub(crate) removed_positions: u64,
    /// The ID at which the sweep continues, or `None` at the end of the list.
    pub(crate) next_id: Option<u32>,
}

impl Default for Postings {
    fn default() -> Postings {
        Postings::Short(SmallBytes::default())
    }
}

impl Postings {
    /// Returns the number of entries, including those of dead documents that have not been swept.
    pub(crate) fn len(&self) -> u64 {
        match self {
            Postings::Short(bytes) => Entries::new(bytes).count() as u64,
            Postings::Long(list) => list.len,
        }
    }

    pub(crate) fn block_count(&self) -> u64 {
        match self {
            Postings::Short(bytes) => u64::from(!bytes.is_empty()),
            Postings::Long(list) => list.blocks.len() as u64,
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Postings::Short(bytes) => bytes.heap_bytes(),
            Postings::Long(list) => size_of::<LongList>() + list.memory_bytes,
        }
    }

    /// Returns all entries of the first block that can contain `id` or a higher ID. The lookup is by ID
    /// because block positions shift when the list changes, while an ID remains a valid cursor.
    pub(crate) fn block_at(&self, id: u32) -> Entries<'_> {
        match self {
            Postings::Short(bytes) => Entries::new(bytes),
            Postings::Long(list) => match list.blocks.get(list.position(id)) {
                Some(block) => Entries { max_id: block.last_id, ..Entries::new(&block.bytes) },
                None => Entries::new(&[]),
            },
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Entry<'_>> {
        let (short, blocks): (&[u8], &[Block]) = match self {
            Postings::Short(bytes) => (bytes, &[]),
            Postings::Long(list) => (&[], &list.blocks),
        };
        Entries::new(short).chain(blocks.iter().flat_map(|block| Entries::new(&block.bytes)))
    }

    /// Starts to load into the CPU cache the part of the list that an insertion reads first.
    #[inline]
    pub(crate) fn prefetch(&self) {
        match self {
            Postings::Short(bytes) => prefetch(bytes.as_ptr()),
            Postings::Long(list) => prefetch(std::ptr::from_ref(&**list)),
        }
    }

    /// The list must not contain the ID yet.
    pub(crate) fn insert(&mut self, entry: Entry<'_>) {
        let bytes = match self {
            Postings::Long(list) => return list.insert(entry),
            Postings::Short(bytes) => Block::with_entry(bytes, entry),
        };
        if bytes.len() <= SHORT_BYTES {
            *self = Postings::Short(SmallBytes::new(&bytes));
            return;
        }
        let block = Block::from_entries(Entries::new(&bytes));
        let (len, memory_bytes) = (Entries::new(&bytes).count() as u64, block.memory_bytes());
        *self = Postings::Long(Box::new(LongList { blocks: vec![block], len, memory_bytes }));
    }

    /// Removes the documents in `dead` from one block: the first block that can contain `from_id` or a higher
    /// ID.
    pub(crate) fn sweep_block(&mut self, from_id: u32, dead: &RoaringBitmap) -> Swept {
        let mut swept = Swept::default();
        match self {
            Postings::Short(bytes) => {
                if let Some(block) = without(bytes, dead, &mut swept) {
                    *bytes = SmallBytes::new(&block.bytes);
                }
            }
            Postings::Long(list) => {
                let position = list.position(from_id);
                let Some(block) = list.blocks.get(position) else { return swept };
                swept.next_id = (position + 1 < list.blocks.len()).then(|| block.last_id + 1);
                if let Some(block) = without(&block.bytes, dead, &mut swept) {
                    list.shrink_block(position, block);
                    list.len -= swept.removed;
                }
                if list.blocks.is_empty() {
                    *self = Postings::default();
                }
            }
        }
        swept
    }
}

/// Returns a copy of the encoded block in `bytes`, without the documents in `dead`. Returns `None` if the
/// block contains no such document.
fn without(bytes: &[u8], dead: &RoaringBitmap, swept: &mut Swept) -> Option<Block> {
    for entry in Entries::new(bytes) {
        swept.visited += 1;
        if dead.contains(entry.id) {
            swept.removed += 1;
            swept.removed_positions += Posting::decode(entry.body).position_count() as u64;
        }
    }
    let survivors = Entries::new(bytes).filter(|entry| !dead.contains(entry.id));
    (swept.removed > 0).then(|| Block::from_entries(survivors))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use aikv_sys::util::rng::{Rng, test_seed};

    use super::*;

    fn random_body(rng: &mut Rng) -> Vec<u8> {
        let mut positions: Vec<u32> = (0..rng.below(3)).map(|_| rng.next_u64() as u32 >> 12).collect();
        positions.sort_unstable();
        let field = if rng.below(4) == 0 { 127 } else { rng.below(6) };
        let draft = Draft { fields: 1 << field, frequency: 1 + rng.below(2) as u32, positions };
        let mut body = Vec::new();
        draft.encode(&mut body);
        let posting = Posting::decode(&body);
        assert_eq!((posting.fields, posting.frequency), (draft.fields, draft.frequency));
        assert_eq!((posting.position_count(), posting.positions()), (draft.positions.len(), draft.positions));
        body
    }

    fn sweep(postings: &mut Postings, dead: &RoaringBitmap) {
        let mut cursor = Some(0);
        while let Some(id) = cursor {
            cursor = postings.sweep_block(id, dead).next_id;
        }
    }

    #[test]
    fn list_agrees_with_a_map_under_inserts_and_sweeps() {
        let mut rng = Rng::from_seed(test_seed());
        let (mut postings, mut model) = (Postings::default(), BTreeMap::new());
        for round in 0..12 {
            for count in 0..300 {
                let id = if round % 2 == 0 { round * 300 + count } else { rng.below(4_000) as u32 };
                model.entry(id).or_insert_with(|| {
                    let body = random_body(&mut rng);
                    postings.insert(Entry { id, body: &body });
                    body
                });
            }
            let dead: RoaringBitmap = model.keys().filter(|_| rng.below(12) < u64::from(round)).collect();
            sweep(&mut postings, &dead);
            model.retain(|id, _| !dead.contains(*id));
            let entries = postings.iter().map(|entry| (entry.id, entry.body));
            assert!(entries.eq(model.iter().map(|(id, body)| (*id, &body[..]))));
            assert_eq!(postings.len(), model.len() as u64);
            let from = rng.below(4_000) as u32;
            let first = postings.block_at(from).map(|entry| entry.id).find(|id| *id >= from);
            assert_eq!(first, model.range(from..).next().map(|(id, _)| *id));
        }
        sweep(&mut postings, &model.keys().collect());
        assert_eq!((postings.len(), postings.heap_bytes()), (0, 0));
    }
}
