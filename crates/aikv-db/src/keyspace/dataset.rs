//! [`Dataset`], the input of the RDB and AOF writers: either the keyspace itself or a snapshot of it.

use super::Keyspace;
use super::lru_lfu::AccessClock;
use crate::value::Entry;
use crate::value::cold::{ColdCopy, read_frames};
use crate::value::string_view::StringView;
use aikv_sys::crash::with_key;
use std::io;

/// The key counts of one database.
#[derive(Clone, Copy, Debug, Default)]
pub struct DbSize {
    /// Number of keys, with or without an expire time.
    pub keys: usize,
    /// Keys with a TTL.
    pub volatile: usize,
}

/// One key of a [`Dataset`].
pub struct DatasetKey<'a> {
    /// The index of the key's database.
    pub db: usize,
    /// The key with its value and expire time. The value is never cold.
    pub entry: &'a Entry,
    /// The value, if it is a large string in a snapshot. `entry` then holds an empty string instead.
    pub large_string: Option<&'a StringView>,
    /// Interprets the LRU or LFU field of `entry`.
    pub access: AccessClock,
}

/// All keys at one point in time. Expired keys are included, because on a replica only the primary decides
/// when they are deleted.
pub trait Dataset {
    /// Returns the size of each database.
    fn sizes(&self) -> Vec<DbSize>;

    /// Visits each key once. The keys of different databases may be interleaved. A snapshot can be traversed
    /// only once.
    ///
    /// # Errors
    /// Returns the first error of `visit`. Also fails if a snapshot is canceled or incomplete.
    fn for_each_key(&self, visit: &mut dyn FnMut(DatasetKey<'_>) -> io::Result<()>) -> io::Result<()>;
}

impl Dataset for Keyspace {
    fn sizes(&self) -> Vec<DbSize> {
        self.dbs.iter().map(|db| DbSize { keys: db.len(), volatile: db.volatile() }).collect()
    }

    fn for_each_key(&self, visit: &mut dyn FnMut(DatasetKey<'_>) -> io::Result<()>) -> io::Result<()> {
        let mut used_dbs = (0..self.dbs.len()).filter(|db| !self.dbs[*db].is_empty());
        used_dbs.try_for_each(|db| self.for_each_key_in(db, visit))
    }
}

impl Keyspace {
    /// Like [`Dataset::for_each_key`], for one database.
    ///
    /// # Errors
    /// Returns the first error of `visit`.
    pub fn for_each_key_in(
        &self,
        db: usize,
        visit: &mut dyn FnMut(DatasetKey<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut visitor = KeyVisitor::new(self.access, visit);
        for entry in self.dbs[db].iter() {
            match ColdCopy::of(db, &entry) {
                Some(copy) => visitor.visit_cold(copy)?,
                None => visitor.visit_hot(db, &entry)?,
            }
        }
        visitor.flush()
    }
}

/// Passes keys to a writer, and decodes cold values in groups. Both the tier and the writers receive keys in
/// hash order, so a large group has many neighboring records, which share their reads.
pub(super) struct KeyVisitor<'a> {
    pub(super) access: AccessClock,
    visit: &'a mut dyn FnMut(DatasetKey<'_>) -> io::Result<()>,
    group: Vec<ColdCopy>,
    group_weight: usize,
}

impl<'a> KeyVisitor<'a> {
    const MAX_GROUP_BYTES: usize = 1 << 20;
    /// Values are decoded one at a time. Their size only has to limit how long a group takes.
    const VALUE_WEIGHT_DIVISOR: usize = 32;

    pub(super) fn new(
        access: AccessClock,
        visit: &'a mut dyn FnMut(DatasetKey<'_>) -> io::Result<()>,
    ) -> Self {
        KeyVisitor { access, visit, group: Vec::new(), group_weight: 0 }
    }

    #[inline]
    pub(super) fn visit(
        &mut self,
        db: usize,
        entry: &Entry,
        large_string: Option<&StringView>,
    ) -> io::Result<()> {
        with_key(entry.key(), || (self.visit)(DatasetKey { db, entry, large_string, access: self.access }))
    }

    #[inline]
    fn visit_hot(&mut self, db: usize, entry: &Entry) -> io::Result<()> {
        self.visit(db, entry, None)
    }

    pub(super) fn visit_cold(&mut self, copy: ColdCopy) -> io::Result<()> {
        if !copy.value.is_on_disk() {
            return self.visit_hot(copy.db, &copy.value.load().into_entry(&copy.shell));
        }
        self.group_weight += copy.memory_bytes() + copy.value.hot_bytes() / Self::VALUE_WEIGHT_DIVISOR;
        self.group.push(copy);
        if self.group_weight >= Self::MAX_GROUP_BYTES { self.flush() } else { Ok(()) }
    }

    /// Visits the cold values that are still waiting.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let (group, mut result) = (std::mem::take(&mut self.group), Ok(()));
        self.group_weight = 0;
        read_frames(&Vec::from_iter(group.iter().map(|copy| &copy.value)), &mut |index, frame| {
            if result.is_ok() {
                let ColdCopy { db, shell, value } = &group[index];
                result = self.visit_hot(*db, &value.decode(frame).into_entry(shell));
            }
        });
        result
    }
}
