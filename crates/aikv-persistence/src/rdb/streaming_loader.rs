//! Loads an RDB that arrives in chunks, as in diskless replication. The ordinary pull-based loader runs in a
//! coroutine, which suspends when it runs out of input and resumes after the next chunk. Decoded items are
//! queued until they are passed to an [`RdbVisitor`].

use super::format::{RdbFormat, RdbType};
use super::read::{ChecksumMode, RdbLoader, RejectReason};
use super::{AccessInfo, RdbError, RdbLoadStatus, RdbVisitor};
use aikv_db::search::saved::SavedCatalog;
use aikv_db::value::{EncodingLimits, Entry};
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, Read};
use std::rc::Rc;

/// Maximum number of decoded items queued for the visitor.
const MAX_QUEUED_ITEMS: usize = 64;

/// A recorded visitor callback.
enum Item {
    Format(RdbFormat),
    AuxField { name: Vec<u8>, value: Vec<u8> },
    Select(u64),
    Sizes { keys: u64, volatile: u64 },
    Entry(Entry, AccessInfo),
    Empty(Vec<u8>),
    Library(Vec<u8>),
    SearchCatalog(SavedCatalog),
    ModuleAux(String),
    ModuleValue(String, Vec<u8>),
}

impl Item {
    fn dispatch(self, visitor: &mut impl RdbVisitor) -> Result<(), RejectReason> {
        match self {
            Item::Format(format) => visitor.on_header(format),
            Item::AuxField { name, value } => return visitor.on_aux_field(&name, &value),
            Item::Select(db) => return visitor.on_select_db(db),
            Item::Sizes { keys, volatile } => visitor.on_resize_db(keys, volatile),
            Item::Entry(entry, age) => return visitor.on_entry(entry, age),
            Item::Empty(key) => visitor.on_empty_key(&key),
            Item::Library(source) => return visitor.on_function_library(&source),
            Item::SearchCatalog(catalog) => return visitor.on_search_catalog(catalog),
            Item::ModuleAux(module) => return visitor.on_module_aux(&module),
            Item::ModuleValue(module, key) => return visitor.on_unknown_module_value(&module, &key),
        }
        Ok(())
    }
}

/// State shared between the coroutine and its [`StreamingLoader`].
#[derive(Default)]
struct Shared {
    bytes: Vec<u8>,
    /// Number of bytes at the start of `bytes` that the coroutine has consumed.
    consumed: usize,
    items: VecDeque<Item>,
    /// Set when no more input will arrive.
    eof: bool,
}

/// The reason why the coroutine suspended.
enum SuspendReason {
    NeedsInput,
    /// The item queue has reached `MAX_QUEUED_ITEMS`.
    QueueFull,
}

type CoroutineOutput = Result<Vec<u8>, RdbError>;

/// A push-style RDB loader: supply input with [`StreamingLoader::push`], then call [`StreamingLoader::step`].
pub struct StreamingLoader {
    shared: Rc<RefCell<Shared>>,
    reader: Coroutine<(), SuspendReason, CoroutineOutput>,
    pub(crate) received_bytes: u64,
    /// Bytes received after the end of the RDB. `None` until the end is reached.
    trailing: Option<Vec<u8>>,
}

impl StreamingLoader {
    /// Creates a loader. `limits` selects the encodings of the loaded values.
    pub(crate) fn new(limits: EncodingLimits, verify: ChecksumMode) -> StreamingLoader {
        let shared = Rc::<RefCell<Shared>>::default();
        let inner = Rc::clone(&shared);
        let reader = Coroutine::new(move |yielder: &Yielder<(), SuspendReason>, ()| -> CoroutineOutput {
            let source = ChunkSource { shared: Rc::clone(&inner), yielder, returned_data: false };
            let mut loader = RdbLoader::new(source, limits, verify);
            let mut collector = Collector { shared: inner, yielder };
            while loader.step(&mut collector, u64::MAX)? == RdbLoadStatus::More {}
            Ok(loader.into_source().1)
        });
        StreamingLoader { shared, reader, received_bytes: 0, trailing: None }
    }

    /// Appends a chunk of input.
    pub fn push(&mut self, bytes: &[u8]) {
        self.received_bytes += bytes.len() as u64;
        if let Some(rest) = &mut self.trailing {
            return rest.extend_from_slice(bytes);
        }
        let mut shared = self.shared.borrow_mut();
        let at = std::mem::take(&mut shared.consumed);
        shared.bytes.drain(..at);
        shared.bytes.extend_from_slice(bytes);
    }

    /// Marks the end of the input. If the RDB is incomplete, [`StreamingLoader::step`] then returns an error.
    pub fn end_input(&mut self) {
        self.shared.borrow_mut().eof = true;
    }

    /// Returns the number of pushed bytes that have not been consumed yet.
    pub fn unread_bytes(&self) -> usize {
        let shared = self.shared.borrow();
        shared.bytes.len() - shared.consumed
    }

    /// Returns true if decoded items are waiting for the visitor.
    pub fn has_items(&self) -> bool {
        !self.shared.borrow().items.is_empty()
    }

    /// Returns the bytes received so far after the end of the RDB.
    pub fn trailing_bytes(&self) -> &[u8] {
        self.trailing.as_deref().unwrap_or_default()
    }

    /// Decodes the available input and passes the items to `visitor`. Calls `should_yield` after each item.
    /// Stops when the input runs out, the RDB ends or `should_yield` returns true.
    pub(crate) fn step(
        &mut self,
        visitor: &mut impl RdbVisitor,
        mut should_yield: impl FnMut() -> bool,
    ) -> Result<RdbLoadStatus, RdbError> {
        loop {
            while let Some(item) = { self.shared.borrow_mut().items.pop_front() } {
                let result = item.dispatch(visitor);
                result.map_err(|reason| RdbError::new(self.received_bytes, reason.into()))?;
                if should_yield() {
                    return Ok(RdbLoadStatus::More);
                }
            }
            if self.trailing.is_some() {
                return Ok(RdbLoadStatus::Done);
            }
            match self.reader.resume(()) {
                CoroutineResult::Yield(SuspendReason::NeedsInput) if !self.has_items() => {
                    return Ok(RdbLoadStatus::More);
                }
                CoroutineResult::Yield(_) => {}
                CoroutineResult::Return(read) => {
                    let mut rest = read?;
                    let mut shared = self.shared.borrow_mut();
                    rest.extend_from_slice(&shared.bytes[shared.consumed..]);
                    shared.consumed = shared.bytes.len();
                    self.trailing = Some(rest);
                }
            }
        }
    }
}

impl Drop for StreamingLoader {
    /// Runs the coroutine to completion, so that the values on its stack are dropped normally.
    fn drop(&mut self) {
        self.end_input();
        while !self.reader.done() {
            self.shared.borrow_mut().items.clear();
            drop(self.reader.resume(()));
        }
    }
}

/// The coroutine's input, backed by the shared buffer.
struct ChunkSource<'a> {
    shared: Rc<RefCell<Shared>>,
    yielder: &'a Yielder<(), SuspendReason>,
    /// True if the previous read returned data. If the next read finds no data, it returns `WouldBlock`
    /// instead of suspending, so that a caller that is filling a large buffer can proceed with what it has.
    returned_data: bool,
}

impl Read for ChunkSource<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            let mut shared = self.shared.borrow_mut();
            let left = &shared.bytes[shared.consumed..];
            let n = left.len().min(buf.len());
            if n > 0 {
                buf[..n].copy_from_slice(&left[..n]);
                shared.consumed += n;
                self.returned_data = true;
                return Ok(n);
            }
            if shared.eof {
                return Ok(0);
            }
            if std::mem::take(&mut self.returned_data) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            drop(shared);
            self.yielder.suspend(SuspendReason::NeedsInput);
        }
    }
}

/// A visitor that queues items for the real visitor.
struct Collector<'a> {
    shared: Rc<RefCell<Shared>>,
    yielder: &'a Yielder<(), SuspendReason>,
}

impl Collector<'_> {
    fn enqueue(&mut self, item: Item) {
        let queued = {
            let mut shared = self.shared.borrow_mut();
            shared.items.push_back(item);
            shared.items.len()
        };
        if queued >= MAX_QUEUED_ITEMS {
            self.yielder.suspend(SuspendReason::QueueFull);
        }
    }
}

impl RdbVisitor for Collector<'_> {
    fn on_header(&mut self, format: RdbFormat) {
        self.enqueue(Item::Format(format));
    }

    fn on_aux_field(&mut self, name: &[u8], value: &[u8]) -> Result<(), RejectReason> {
        self.enqueue(Item::AuxField { name: name.to_vec(), value: value.to_vec() });
        Ok(())
    }

    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.enqueue(Item::Select(db));
        Ok(())
    }

    fn on_resize_db(&mut self, keys: u64, volatile: u64) {
        self.enqueue(Item::Sizes { keys, volatile });
    }

    fn on_key_start(&mut self, _: RdbType, _: &[u8]) {}

    fn on_entry(&mut self, entry: Entry, age: AccessInfo) -> Result<(), RejectReason> {
        self.enqueue(Item::Entry(entry, age));
        Ok(())
    }

    fn on_empty_key(&mut self, key: &[u8]) {
        self.enqueue(Item::Empty(key.to_vec()));
    }

    fn on_function_library(&mut self, source: &[u8]) -> Result<(), RejectReason> {
        self.enqueue(Item::Library(source.to_vec()));
        Ok(())
    }

    fn on_search_catalog(&mut self, catalog: SavedCatalog) -> Result<(), RejectReason> {
        self.enqueue(Item::SearchCatalog(catalog));
        Ok(())
    }

    fn on_module_aux(&mut self, module: &str) -> Result<(), RejectReason> {
        self.enqueue(Item::ModuleAux(module.to_owned()));
        Ok(())
    }

    fn on_unknown_module_value(&mut self, module: &str, key: &[u8]) -> Result<(), RejectReason> {
        self.enqueue(Item::ModuleValue(module.to_owned(), key.to_vec()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::tests::{KeyspaceVisitor, contents, keyspace, limits, options, random_keyspace, save};
    use aikv_sys::util::rng::Rng;

    /// Pushes `bytes` in random chunks of up to `max_chunk` bytes and loads them into `visitor`.
    fn load_in_chunks(
        bytes: &[u8],
        max_chunk: u64,
        rng: &mut Rng,
        visitor: &mut KeyspaceVisitor<'_>,
    ) -> Result<StreamingLoader, RdbError> {
        let mut loader = StreamingLoader::new(limits(), ChecksumMode::Verify);
        let mut left = bytes;
        while !left.is_empty() {
            let (chunk, rest) = left.split_at(left.len().min(1 + rng.below(max_chunk) as usize));
            loader.push(chunk);
            left = rest;
            // Yield at random points.
            while loader.step(visitor, || rng.below(10) == 0)? == RdbLoadStatus::More && loader.has_items() {}
        }
        loader.end_input();
        while loader.step(visitor, || false)? == RdbLoadStatus::More {}
        Ok(loader)
    }

    #[test]
    fn loads_from_chunks_of_any_size() {
        let mut rng = Rng::from_seed(21);
        let ks = random_keyspace(&mut rng, 400);
        let (file, _) = save(&ks, &options());
        for max_chunk in [1, 50, 5_000, 1 << 20] {
            let mut loaded = keyspace();
            let with_trailer = [&file[..], b"trailing bytes"].concat();
            let loader =
                load_in_chunks(&with_trailer, max_chunk, &mut rng, &mut KeyspaceVisitor::new(&mut loaded))
                    .unwrap();
            assert_eq!(loader.trailing_bytes(), b"trailing bytes");
            assert_eq!(contents(&loaded), contents(&ks), "chunks of up to {max_chunk} bytes");
        }
    }

    #[test]
    fn truncated_or_corrupted_input_is_an_error() {
        let mut rng = Rng::from_seed(22);
        let (file, _) = save(&random_keyspace(&mut rng, 40), &options());
        for _ in 0..300 {
            let at = rng.below(file.len() as u64) as usize;
            let truncated =
                load_in_chunks(&file[..at], 4_000, &mut rng, &mut KeyspaceVisitor::new(&mut keyspace()));
            assert!(truncated.is_err(), "truncated at {at}");
            let mut corrupted = file.clone();
            corrupted[at] ^= 0xff;
            let corrupted =
                load_in_chunks(&corrupted, 4_000, &mut rng, &mut KeyspaceVisitor::new(&mut keyspace()));
            assert!(corrupted.is_err(), "byte {at} corrupted");
        }
        // Dropping an unfinished loader must clean up its coroutine.
        let mut loader = StreamingLoader::new(limits(), ChecksumMode::Verify);
        loader.push(&file[..file.len() / 2]);
        drop(loader);
    }
}
