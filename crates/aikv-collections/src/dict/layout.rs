//! Rebuilds a table so that it has the same iteration order as before, and accepts the same scan cursors.

use super::Dict;
use super::handle::{DictElement, DictRef};
use super::segment::{MAX_DEPTH, MAX_REGULAR_LENGTH};

impl<E: DictElement> Dict<E> {
    /// Appends the seed, and the depth and length of each segment, to `layout`. Returns the elements in the
    /// order in which they must be inserted. Returns `None` if crafted keys have deformed the table, or in
    /// the rare case that those insertions would salt a segment, and so change its order.
    pub fn save_layout(&self, layout: &mut Vec<u8>) -> Option<Vec<DictRef<'_, E>>> {
        let (mut elements, mut index, mut first) = (Vec::from_iter(self), 0, 0);
        layout.extend(self.seed.to_le_bytes());
        while let Some(segment) = self.segment_at(index) {
            if segment.is_salted() || segment.length > MAX_REGULAR_LENGTH {
                return None;
            }
            layout.extend([segment.depth as u8, segment.length as u8]);
            // The last buckets overflow into the first ones. Start after a bucket that has not overflowed.
            let open = (0..segment.length).find(|bucket| !segment.bucket(*bucket).is_full()).unwrap_or(0);
            if segment.has_clustered_prefix(open) {
                return None;
            }
            let skipped = (0..=open).map(|bucket| segment.bucket(bucket).occupied().len()).sum();
            let count = segment.header().count as usize;
            elements[first..][..count].rotate_left(skipped);
            first += count;
            index += 1 << (self.depth() - segment.depth);
        }
        Some(elements)
    }

    /// Creates an empty table with the result of [`Dict::save_layout`].
    ///
    /// # Panics
    /// Panics if the segments do not tile the directory.
    pub fn with_layout(layout: &[u8]) -> Self {
        let (seed, segments) = layout.split_first_chunk().expect("the seed comes first");
        let segments = segments.as_chunks::<2>().0.iter().map(|pair| pair.map(u32::from));
        let mut table = Dict::new();
        table.seed = u64::from_le_bytes(*seed);
        let Some(max_depth) = segments.clone().map(|[depth, _]| depth).max() else { return table };
        assert!(max_depth <= MAX_DEPTH);
        let mut directory = Vec::with_capacity(1 << max_depth);
        for [depth, length] in segments {
            let words = 1 << (max_depth - depth);
            assert!((1..=MAX_REGULAR_LENGTH).contains(&length) && directory.len().is_multiple_of(words));
            directory.resize(directory.len() + words, table.new_segment(length, depth).pack());
            table.full_depth_segments += u32::from(depth == max_depth);
        }
        assert_eq!(directory.len(), 1 << max_depth);
        table.directory = directory;
        table.set_depth(max_depth);
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::element::HashField;
    use crate::hash::hash_bytes;

    fn insert(table: &mut Dict<HashField>, name: &[u8]) {
        table.insert_new(hash_bytes(name), HashField::new(name, b"", None));
    }

    /// Returns `None` if the table has no layout that could be saved.
    fn is_rebuilt_in_order(table: &Dict<HashField>) -> Option<bool> {
        let mut layout = Vec::new();
        let fields = table.save_layout(&mut layout)?;
        let mut rebuilt = Dict::with_layout(&layout);
        for field in &fields {
            insert(&mut rebuilt, field.name());
        }
        assert_eq!(rebuilt.len(), table.len());
        Some(rebuilt.iter().zip(table).all(|(new, old)| new.name() == old.name()))
    }

    #[test]
    fn rebuilt_table_has_the_same_order() {
        let mut table = Dict::new();
        for number in 0..2000u32 {
            insert(&mut table, &number.to_le_bytes());
            let removed = (number / 3).to_le_bytes();
            table.remove(hash_bytes(&removed), &removed);
            assert_ne!(is_rebuilt_in_order(&table), Some(false), "{number}");
        }
    }

    #[test]
    fn table_whose_rebuild_would_be_salted_has_no_layout() {
        // With the seed 1 and 32 buckets, the first five bits of a hash are its home.
        let mut table = Dict::with_layout(&[1, 0, 0, 0, 0, 0, 0, 0, 0, 32]);
        for (homes, count, expected) in [(12..32, 60, Some(true)), (1..2, 48, None)] {
            let names = (0u32..).map(u32::to_le_bytes);
            for name in names.filter(|name| homes.contains(&(hash_bytes(name) >> 59))).take(count) {
                insert(&mut table, &name);
            }
            assert!(table.segment_at(0).is_some_and(|segment| !segment.is_salted()));
            assert_eq!(is_rebuilt_in_order(&table), expected);
        }
    }
}
