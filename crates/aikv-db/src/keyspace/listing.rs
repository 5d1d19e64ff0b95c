//! KEYS, and SCAN with a large COUNT, in time slices. A *listing* returns the keys as they were at its start.
//!
//! A scan visits each key that does not change exactly once. The write barrier of the database handles the
//! first change to a key that the scan has not reached: the barrier lists the key in its old state, and makes
//! the scan skip it. No writer waits. The listing is stored in its database, so that SWAPDB moves it along.

use super::databases::Databases;
use super::keys::is_key_in_slots;
use super::slot_tables::{DbTables, Frontier};
use super::snapshot::DetachedDb;
use super::{Db, Keyspace};
use crate::budget::{Budget, Exceeded};
use crate::resp::{Reply, ReplyMark};
use crate::value::{Entry, ValueType, entry_type};
use aikv_collections::dict::{Dict, ScanPosition};
use aikv_collections::element::SetMember;
use aikv_collections::hash::{hash_bytes, hash_key};
use aikv_sys::alloc::ledger::{DeletedMemory, OutputMemory};
use aikv_sys::util::rng::Rng;
use std::sync::Arc;

/// Number of entries between two checks of the clock.
const ENTRIES_PER_STEP: usize = 256;
/// The approximate memory of a skipped key, in addition to its name.
const SKIPPED_KEY_BYTES: usize = 16;

/// Returns true if an ACL user may read a key. A listing takes the filter to the thread that frees it.
pub type ReadableKeys = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// The keys that a listing returns.
#[derive(Default)]
pub struct KeyQuery {
    /// A glob pattern. `None` matches every key.
    pub pattern: Option<Box<[u8]>>,
    /// The TYPE filter. `Some(None)` is an unknown type name, which matches nothing.
    pub kind: Option<Option<ValueType>>,
    /// `None` for KEYS.
    pub scan: Option<ScanRange>,
    /// `None` if the user may list every key.
    pub readable: Option<ReadableKeys>,
    /// For RANDOMKEY, whose reply is one of the keys.
    pub sample: Option<KeySample>,
}

/// Picks one of the keys of a pass, each with the same probability (reservoir sampling).
pub struct KeySample {
    rng: Rng,
    offered: u64,
    key: Option<Box<[u8]>>,
}

impl KeySample {
    /// Creates a sample that has no key yet.
    pub fn new(seed: u64) -> KeySample {
        KeySample { rng: Rng::from_seed(seed), offered: 0, key: None }
    }

    /// Adds a candidate.
    pub fn offer(&mut self, key: &[u8]) {
        self.offered += 1;
        if self.rng.below(self.offered) == 0 {
            self.key = Some(key.into());
        }
    }

    /// Writes the picked key, or a null if there was no candidate.
    pub fn write(&self, reply: &mut Reply) {
        match &self.key {
            Some(key) => reply.bulk(key),
            None => reply.null(),
        }
    }
}

/// The arguments of SCAN.
#[derive(Clone, Copy)]
pub struct ScanRange {
    /// The client's cursor.
    pub cursor: u64,
    /// The approximate number of keys to visit.
    pub count: usize,
}

pub(super) struct Listing {
    query: KeyQuery,
    cutoff_ms: i64,
    invisible_slots: Option<Box<[bool]>>,
    position: ScanPosition,
    frontier: Frontier,
    /// The entries that the scan may still visit. 0 once it has ended.
    remaining: usize,
    /// The keys ahead of the scan that have changed or are new.
    skipped: Dict<SetMember>,
    skipped_bytes: usize,
    reply: Reply,
    found: usize,
    /// Limits the work of a pattern, including that in the write barrier.
    budget: Budget,
    /// Keeps the listing from causing evictions.
    memory: OutputMemory,
}

/// A complete reply in chunks, or the limit that ended the listing.
pub(crate) type ListingResult = Result<Reply, Exceeded>;

/// Where the listing is stored. A keyspace has at most one.
#[derive(Default)]
pub(super) enum ListingState {
    /// There is no listing, or it is in one of the databases.
    #[default]
    InKeyspace,
    /// The listing's database was flushed or replaced.
    Detached(Box<Db>, DeletedMemory),
    Finished(Box<ListingResult>),
}

impl Listing {
    pub(super) fn is_complete(&self) -> bool {
        self.remaining == 0 || self.reply.is_full() || self.budget.status().is_err()
    }

    pub(super) fn step(&mut self, tables: &mut DbTables) {
        if self.is_complete() {
            return;
        }
        let (count, mut visited) = (ENTRIES_PER_STEP.min(self.remaining), 0);
        let scope = tables.scope_at(self.position.cursor);
        let cursor = tables.step_with(self.position.cursor, |table, at| {
            table.scan_coarsely(at, scope, count, &mut |entry| {
                visited += 1;
                if self.is_unchanged_match(entry.key()) {
                    self.add_if_selected(&entry);
                }
            })
        });
        self.remaining = self.remaining.saturating_sub(visited);
        self.frontier = tables.frontier(cursor);
        self.move_to(cursor);
    }

    fn move_to(&mut self, cursor: u64) {
        self.position = self.position.at(cursor);
        if cursor == 0 {
            self.remaining = 0;
        }
        self.count_memory();
    }

    fn count_memory(&mut self) {
        self.memory.set(self.reply.chunk_bytes() + self.skipped_bytes);
    }

    #[inline]
    fn is_unchanged_match(&self, key: &[u8]) -> bool {
        self.query.readable.as_ref().is_none_or(|is_readable| is_readable(key))
            && self.query.pattern.as_ref().is_none_or(|pattern| self.budget.matches_glob(pattern, key))
            && (self.skipped.is_empty() || !self.skipped.contains(hash_bytes(key), key))
    }

    /// `entry` must be in the state that it had at the start. It may be cold.
    #[inline]
    fn add_if_selected(&mut self, entry: &Entry) {
        if entry.expiry().is_none_or(|at| at > self.cutoff_ms)
            && self.query.kind.is_none_or(|kind| kind == Some(entry_type(entry)))
            && !is_key_in_slots(&self.invisible_slots, entry.key())
        {
            match &mut self.query.sample {
                Some(sample) => sample.offer(entry.key()),
                None => self.reply.bulk(entry.key()),
            }
            self.found += 1;
        }
    }

    /// Returns true if the scan would still consider this key.
    fn will_visit(&self, hash: u64, key: &[u8]) -> bool {
        !self.is_complete() && self.frontier.is_ahead(hash) && self.is_unchanged_match(key)
    }

    fn skip(&mut self, key: &[u8]) {
        self.skipped.insert_new(hash_bytes(key), SetMember::new(key));
        self.skipped_bytes += key.len() + SKIPPED_KEY_BYTES;
        self.count_memory();
    }

    // ---- the write barrier ----

    #[cold]
    pub(super) fn before_change(&mut self, hash: u64, entry: &Entry) {
        if self.will_visit(hash, entry.key()) {
            self.add_if_selected(entry);
            self.skip(entry.key());
        }
    }

    /// The key need not be skipped, because only an insertion brings it back.
    #[cold]
    pub(super) fn on_removed(&mut self, hash: u64, entry: &Entry) {
        if self.will_visit(hash, entry.key()) {
            self.add_if_selected(entry);
            self.count_memory();
        }
    }

    #[cold]
    pub(super) fn on_inserted(&mut self, hash: u64, key: &[u8]) {
        if self.will_visit(hash, key) {
            self.skip(key);
        }
    }

    pub(super) fn on_slot_removed(&mut self, slot: u16, entries: &Dict<Entry>) {
        if !self.invisible_slots.as_ref().is_some_and(|invisible| invisible[usize::from(slot)]) {
            for entry in entries {
                self.on_removed(hash_key(entry.key()), &entry);
            }
        }
        // The position would mean nothing in the slot's next table.
        if let Some(cursor) = self.frontier.leave_slot(slot.into()).filter(|_| !self.is_complete()) {
            self.move_to(cursor);
        }
    }

    /// Adds the header, and takes the reply.
    fn finish(&mut self, tables: &DbTables) -> ListingResult {
        self.budget.status()?;
        if let Some(sample) = &self.query.sample {
            sample.write(&mut self.reply);
            return Ok(std::mem::take(&mut self.reply));
        }
        self.reply.insert_header(ReplyMark::default(), |head| {
            if self.query.scan.is_some() {
                head.array(2);
                head.bulk_int(tables.encode_cursor(self.position) as i64);
            }
            head.array(self.found);
        });
        Ok(std::mem::take(&mut self.reply))
    }
}

impl ListingState {
    /// Completes the listing of `db` at once, if it has one.
    pub(super) fn finish_in(&mut self, db: &mut Db) {
        if let Some(result) = advance(db, &mut || false) {
            db.take_listing();
            *self = ListingState::Finished(Box::new(result));
        }
    }
}

fn advance(db: &mut Db, must_pause: &mut dyn FnMut() -> bool) -> Option<ListingResult> {
    let (listing, tables) = db.listing_and_tables()?;
    loop {
        listing.step(tables);
        if listing.is_complete() {
            return Some(listing.finish(tables));
        }
        if must_pause() {
            return None;
        }
    }
}

/// Returns the database that has the listing. SWAPDB can change its number.
fn listed_db(dbs: &mut Databases) -> Option<&mut Db> {
    dbs.get_mut(dbs.iter().position(Db::has_listing)?)
}

impl Keyspace {
    /// Starts a listing, which writes to `reply`. The previous one must have ended.
    pub(crate) fn start_listing(&mut self, db: usize, query: KeyQuery, reply: Reply, budget: Budget) {
        let (cutoff_ms, invisible_slots) = (self.expiry_cutoff_ms(), self.invisible_slots.clone());
        self.dbs[db].start_listing(|tables| {
            let position =
                query.scan.map_or_else(ScanPosition::default, |scan| tables.decode_cursor(scan.cursor));
            Listing {
                remaining: query.scan.map_or(usize::MAX, |scan| position.count(scan.count)),
                query,
                cutoff_ms,
                invisible_slots,
                position,
                frontier: tables.frontier(position.cursor),
                skipped: Dict::new(),
                skipped_bytes: 0,
                reply,
                found: 0,
                budget,
                memory: OutputMemory::default(),
            }
        });
    }

    /// Continues the listing until `must_pause` returns true. Ends the listing once there is a result.
    pub(crate) fn advance_listing(&mut self, must_pause: &mut dyn FnMut() -> bool) -> Option<ListingResult> {
        let result = match &mut self.listing {
            ListingState::InKeyspace => advance(listed_db(&mut self.dbs)?, must_pause)?,
            ListingState::Detached(db, _) => advance(db, must_pause)?,
            ListingState::Finished(result) => std::mem::replace(&mut **result, Ok(Reply::default())),
        };
        self.end_listing();
        Some(result)
    }

    /// Cancels the listing, and frees its memory in the background.
    pub fn end_listing(&mut self) {
        if let ListingState::Detached(db, memory) = std::mem::take(&mut self.listing) {
            self.free_thread.drop_measured(db, memory.bytes());
        } else if let Some(listing) = listed_db(&mut self.dbs).and_then(Db::take_listing) {
            self.free_thread.drop_later(listing, 0);
        }
    }

    /// Completes the listing at once, before its database is dropped.
    pub(super) fn finish_listing(&mut self) {
        if let Some(db) = listed_db(&mut self.dbs) {
            self.listing.finish_in(db);
        }
    }

    /// Keeps a database that has left the keyspace until its listing ends. Returns any other database.
    pub(super) fn keep_for_listing(&mut self, db: Db) -> Option<Db> {
        if !db.has_listing() {
            return Some(db);
        }
        let DetachedDb { db, bytes } = DetachedDb::new(db, self.rng.clone());
        self.listing = ListingState::Detached(Box::new(db), DeletedMemory::new(bytes));
        None
    }
}
