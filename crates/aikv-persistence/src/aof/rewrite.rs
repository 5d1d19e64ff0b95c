//! Serializes the keyspace as the commands that recreate it. This is the base file format under
//! `aof-use-rdb-preamble no`; the Redis counterpart is `rewriteAppendOnlyFileRio`.

use super::reader::ReplAnnotation;
use super::writer::Annotator;
use crate::rdb::{Compression, SaveObserver, dump};
use aikv_db::keyspace::blessed::bless_command;
use aikv_db::keyspace::dataset::Dataset;
use aikv_db::resp::{push_arg, push_header, push_request};
use aikv_db::search::saved::SavedCatalog;
use aikv_db::value::array::{self, ArrayView, INDEX_MAX, IndexRange};
use aikv_db::value::stream::{ConsumerGroup, Stream, StreamId};
use aikv_db::value::string_view::StringView;
use aikv_db::value::{
    self, DigitBuffer, Direction, Entry, ValueType, entry_type, hash, list, module_type, set, stream, string,
    zset,
};
use aikv_sys::util::num;
use std::io::{self, Write};

/// Maximum number of collection elements per command (`AOF_REWRITE_ITEMS_PER_CMD` in Redis).
const MAX_ITEMS_PER_COMMAND: usize = 64;
/// Number of bytes after which the next checksum annotation is due.
const CHECKSUM_INTERVAL_BYTES: u64 = 64 * 1024;
/// Buffer size at which the output is written, and at which a command takes no more elements.
const WRITE_CHUNK_BYTES: usize = 256 * 1024;

/// The annotations and search indexes to write to a command-format base file.
#[derive(Clone, Debug)]
pub(crate) struct RewriteOptions {
    /// The replication ID and offset that the data corresponds to.
    pub(crate) repl_position: ReplAnnotation,
    /// Unix time for a leading `#TS` annotation; `None` omits it.
    pub(crate) unix_seconds: Option<i64>,
    /// True to write `#CRC` annotations.
    pub(crate) checksums: bool,
    pub(crate) search: SavedCatalog,
}

/// Writes all function libraries, keys and search indexes as commands. Returns the number of bytes written.
///
/// # Errors
/// Returns write errors, and `Interrupted` if the observer cancels.
pub(crate) fn write(
    sink: &mut impl Write,
    dataset: &dyn Dataset,
    libraries: &[&[u8]],
    options: RewriteOptions,
    observer: &mut dyn SaveObserver,
) -> io::Result<u64> {
    let mut out = CommandWriter::new(sink, options.checksums);
    if let Some(seconds) = options.unix_seconds {
        out.buffer.extend(out.annotator.timestamp_line(seconds).unwrap_or_default());
    }
    for library in libraries {
        out.command(&[b"FUNCTION", b"LOAD", library]);
    }
    let (mut keys, mut selected) = (0, None);
    dataset.for_each_key(&mut |key| {
        if selected.replace(key.db) != Some(key.db) {
            out.command(&[b"SELECT", key.db.to_string().as_bytes()]);
        }
        out.entry(key.entry, key.large_string)?;
        keys += 1;
        if observer.key_saved(keys).is_break() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        out.write_if_full()
    })?;
    // Write the indexes after the keys, so that the indexes are built in the background after the load.
    for (db, command) in options.search.commands() {
        if selected.replace(db) != Some(db) {
            out.command(&[b"SELECT", db.to_string().as_bytes()]);
        }
        out.command(&command.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    out.flush_pending();
    out.buffer.extend(out.annotator.custom_line(options.repl_position.encode()).unwrap_or_default());
    if options.checksums {
        out.buffer.extend(out.annotator.checksum_line().unwrap_or_default());
    }
    out.sink.write_all(&out.buffer)?;
    Ok(out.annotator.length)
}

/// Writes only the keys, and no checksums.
///
/// # Errors
/// Returns the errors of the sink and of the dataset.
#[cfg(feature = "test-util")]
pub fn write_plain_base(sink: &mut impl Write, dataset: &dyn Dataset) -> io::Result<u64> {
    let repl_position = ReplAnnotation { replid: String::new(), offset: 0, db: None };
    let options = RewriteOptions {
        repl_position,
        unix_seconds: None,
        checksums: false,
        search: SavedCatalog::default(),
    };
    write(sink, dataset, &[], options, &mut ())
}

/// Returns the size of the largest part that [`write_pieces`] cannot divide, or `None` if it cannot divide
/// this value at all. Visits every element.
pub fn largest_piece_bytes(entry: &Entry) -> Option<usize> {
    let mut largest = 0;
    let mut add = |bytes: usize| {
        largest = largest.max(bytes);
        true
    };
    let size = value::reply_bytes;
    match entry_type(entry) {
        ValueType::String => return Some(WRITE_CHUNK_BYTES),
        ValueType::Set => return set::view(entry).iter().map(size).max(),
        ValueType::Zset => return zset::view(entry).iter().map(|(member, _)| size(member)).max(),
        ValueType::Hash => {
            return hash::view_with_expired(entry).iter().map(|it| size(it.field) + size(it.value)).max();
        }
        ValueType::Stream if can_rebuild_with_commands(stream::view(entry)) => {
            for item in stream::view(entry).range(StreamId::MIN, StreamId::MAX, Direction::Forward) {
                add(item.fields().map(|(field, value)| size(field) + size(value)).sum());
            }
        }
        ValueType::List => list::view(entry).visit_from(0, Direction::Forward, &mut |it| add(size(it))),
        ValueType::Array => {
            array::view(entry).visit(IndexRange::between(0, INDEX_MAX), |_, it| add(size(it)));
        }
        _ => return None,
    }
    Some(largest)
}

/// Writes the commands that create a large key piece by piece, in a database that lacks that key.
///
/// # Errors
/// Returns the errors of the sink.
pub fn write_pieces(sink: &mut dyn Write, db: u64, entry: &Entry) -> io::Result<()> {
    let mut out = CommandWriter::new(sink, false);
    out.command(&[b"SELECT", db.to_string().as_bytes()]);
    if entry_type(entry) == ValueType::String {
        let mut digits = string::Digits::default();
        // The end comes first, so that the string is allocated once.
        for (index, part) in string::bytes(entry, &mut digits).chunks(WRITE_CHUNK_BYTES).enumerate().rev() {
            out.command(&[
                b"SETRANGE",
                entry.key(),
                (index * WRITE_CHUNK_BYTES).to_string().as_bytes(),
                part,
            ]);
            out.write_if_full()?;
        }
        out.attributes(entry);
    } else {
        out.entry(entry, None)?;
    }
    out.flush_pending();
    out.sink.write_all(&out.buffer)
}

struct CommandWriter<'a> {
    sink: &'a mut dyn Write,
    checksums: bool,
    annotator: Annotator,
    /// Commands that are not yet included in the checksum.
    pending: Vec<u8>,
    /// The number of arguments of the batch that fills `pending`, and still lacks its header. 0 if none does.
    batch_args: usize,
    /// Checksummed bytes that are ready to be written.
    buffer: Vec<u8>,
}

/// Calls `f` with the bytes of a value, formatting the value first if it is an integer.
fn with_bytes<R>(value: value::ListpackValue<'_>, f: impl FnOnce(&[u8]) -> R) -> R {
    f(value.bytes(&mut DigitBuffer::default()))
}

/// Returns true if XADD, XSETID, XGROUP and XCLAIM can recreate the stream. These commands cannot express a
/// pending ID that has no entry or no owner. They also cannot express the state of idempotent producers. A
/// stream with any of these is written as RESTORE.
fn can_rebuild_with_commands(stream: &Stream) -> bool {
    let can_claim_all = |group: &ConsumerGroup| {
        group
            .pending(StreamId::MIN)
            .all(|(id, pending)| pending.consumer().is_some() && stream.get(id).is_some())
    };
    let meta = stream.meta();
    stream.idmp.is_none()
        && meta.max_deleted_id <= meta.last_id
        && stream.get(StreamId::MIN).is_none()
        && stream.groups().all(can_claim_all)
}

impl<'a> CommandWriter<'a> {
    fn new(sink: &'a mut dyn Write, checksums: bool) -> Self {
        let annotator = Annotator::new(0, Some(0));
        CommandWriter { sink, checksums, annotator, pending: Vec::new(), batch_args: 0, buffer: Vec::new() }
    }

    fn end_batch(&mut self) {
        if self.batch_args > 0 {
            let mut header = Vec::new();
            push_header(&mut header, std::mem::take(&mut self.batch_args));
            self.pending.splice(..0, header);
        }
    }

    fn flush_pending(&mut self) {
        self.end_batch();
        self.annotator.update(&self.pending);
        self.buffer.append(&mut self.pending);
        if self.checksums && self.annotator.bytes_since_checksum() >= CHECKSUM_INTERVAL_BYTES {
            self.buffer.extend(self.annotator.checksum_line().unwrap_or_default());
        }
    }

    /// Must be called between commands. The commands of a large value are written as they are built, so that
    /// the value is not in memory twice, and a snapshot reports progress and notices its cancellation.
    fn write_if_full(&mut self) -> io::Result<()> {
        self.flush_pending();
        if self.buffer.len() >= WRITE_CHUNK_BYTES {
            self.sink.write_all(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }

    fn header(&mut self, argc: usize) {
        self.end_batch();
        push_header(&mut self.pending, argc);
    }

    fn arg(&mut self, bytes: &[u8]) {
        push_arg(&mut self.pending, bytes);
    }

    fn command(&mut self, args: &[&[u8]]) {
        self.end_batch();
        push_request(&mut self.pending, args.iter().copied());
    }

    fn number(&mut self, n: i64) {
        let mut digits = Vec::new();
        num::push_i64(&mut digits, n);
        self.arg(&digits);
    }

    /// Adds an element to the current batch, which becomes one command. Starts a new batch if that is full.
    fn start_element(&mut self, name: &[u8], key: &[u8], args_per_element: usize) -> io::Result<()> {
        let max_args = 2 + MAX_ITEMS_PER_COMMAND * args_per_element;
        if !(1..max_args).contains(&self.batch_args) || self.pending.len() >= WRITE_CHUNK_BYTES {
            self.write_if_full()?;
            self.args(&[name, key]);
            self.batch_args = 2;
        }
        self.batch_args += args_per_element;
        Ok(())
    }

    /// Writes a value of a module type as the commands that recreate it. The commands are written one at a
    /// time, so that a large value is not copied as a whole. A value that cannot be recreated by commands is
    /// written as RESTORE.
    fn other_value(&mut self, entry: &Entry) -> io::Result<()> {
        let mut result: Option<io::Result<()>> = None;
        if let Some(value) = module_type::module_value(entry) {
            value.rewrite(entry.key(), &mut |command| {
                if !matches!(result, Some(Err(_))) {
                    self.command(command);
                    result = Some(self.write_if_full());
                }
            });
        }
        result.unwrap_or_else(|| {
            self.command(&[b"RESTORE", entry.key(), b"0", &dump::dump(entry, Compression::Off)]);
            Ok(())
        })
    }

    /// Writes a SET without buffering its value.
    fn large_string(&mut self, key: &[u8], view: &StringView) -> io::Result<()> {
        self.header(3);
        self.args(&[b"SET", key]);
        write!(self.pending, "${}\r\n", view.len_bytes())?;
        self.annotator.update(&self.pending);
        self.buffer.append(&mut self.pending);
        self.sink.write_all(&self.buffer)?;
        self.buffer.clear();
        view.for_each_part(&mut |part| {
            self.annotator.update(part);
            self.sink.write_all(part)
        })?;
        self.pending.extend_from_slice(b"\r\n");
        Ok(())
    }

    fn entry(&mut self, entry: &Entry, large_string: Option<&StringView>) -> io::Result<()> {
        let key = entry.key();
        match entry_type(entry) {
            ValueType::String => match large_string {
                Some(view) => self.large_string(key, view)?,
                None => self.command(&[b"SET", key, string::bytes(entry, &mut string::Digits::default())]),
            },
            ValueType::List => self.list(key, list::view(entry))?,
            ValueType::Set => {
                for member in set::view(entry).iter() {
                    self.start_element(b"SADD", key, 1)?;
                    with_bytes(member, |bytes| self.arg(bytes));
                }
            }
            ValueType::Zset => {
                for (member, score) in zset::view(entry).iter() {
                    self.start_element(b"ZADD", key, 2)?;
                    let mut digits = Vec::new();
                    num::push_f64(&mut digits, score);
                    self.arg(&digits);
                    with_bytes(member, |bytes| self.arg(bytes));
                }
            }
            ValueType::Hash => self.hash(key, hash::view_with_expired(entry))?,
            ValueType::Array => self.array(key, array::view(entry))?,
            ValueType::Stream if can_rebuild_with_commands(stream::view(entry)) => {
                self.stream(key, stream::view(entry))?;
            }
            _ => self.other_value(entry)?,
        }
        if value::next_field_expiry(entry).is_some() {
            self.field_expiries(entry)?;
        }
        self.attributes(entry);
        Ok(())
    }

    fn attributes(&mut self, entry: &Entry) {
        if entry.is_blessed() {
            self.command(&bless_command(entry.key()));
        }
        if let Some(at) = entry.expiry() {
            self.header(3);
            self.args(&[b"PEXPIREAT", entry.key()]);
            self.number(at);
        }
    }

    fn list(&mut self, key: &[u8], view: list::ListView<'_>) -> io::Result<()> {
        let mut result = Ok(());
        view.visit_from(0, Direction::Forward, &mut |value| {
            result = self.start_element(b"RPUSH", key, 1);
            with_bytes(value, |bytes| self.arg(bytes));
            result.is_ok()
        });
        result
    }

    fn array(&mut self, key: &[u8], view: ArrayView<'_>) -> io::Result<()> {
        let mut result = Ok(());
        view.visit(IndexRange::between(0, INDEX_MAX), |index, value| {
            result = self.start_element(b"ARMSET", key, 2);
            self.arg(itoa::Buffer::new().format(index).as_bytes());
            with_bytes(value, |bytes| self.arg(bytes));
            result.is_ok()
        });
        if view.cursor() > 0 {
            self.command(&[b"ARSEEK", key, view.cursor().to_string().as_bytes()]);
        }
        result
    }

    fn hash(&mut self, key: &[u8], view: hash::HashView<'_>) -> io::Result<()> {
        for item in view.iter() {
            self.start_element(b"HSET", key, 2)?;
            with_bytes(item.field, |bytes| self.arg(bytes));
            with_bytes(item.value, |bytes| self.arg(bytes));
        }
        Ok(())
    }

    fn field_expiries(&mut self, entry: &Entry) -> io::Result<()> {
        let words = value::fields::words(entry_type(entry));
        for (field, at) in value::fields::expiries(entry) {
            self.write_if_full()?;
            self.header(6);
            self.args(&[words.expire_at, entry.key()]);
            self.number(at);
            self.args(&[words.keyword.as_bytes(), b"1"]);
            with_bytes(field, |bytes| self.arg(bytes));
        }
        Ok(())
    }

    /// Writes a stream's entries, metadata and consumer groups, in that order. An empty stream is created by
    /// adding an entry with `MAXLEN 0`.
    fn stream(&mut self, key: &[u8], stream: &Stream) -> io::Result<()> {
        let meta = stream.meta();
        for item in stream.range(StreamId::MIN, StreamId::MAX, Direction::Forward) {
            let count = item.fields().count();
            self.write_if_full()?;
            self.header(3 + 2 * count);
            self.arg(b"XADD");
            self.arg(key);
            self.arg(&item.id.text());
            for (field, value) in item.fields() {
                with_bytes(field, |bytes| self.arg(bytes));
                with_bytes(value, |bytes| self.arg(bytes));
            }
        }
        if meta.len == 0 {
            // The smallest valid ID is 0-1.
            let id = if meta.last_id == StreamId::MIN { StreamId { ms: 0, seq: 1 } } else { meta.last_id };
            self.command(&[b"XADD", key, b"MAXLEN", b"0", &id.text(), b"x", b"y"]);
        }
        self.header(7);
        self.args(&[b"XSETID", key, &meta.last_id.text(), b"ENTRIESADDED"]);
        self.number(meta.entries_added as i64);
        self.args(&[b"MAXDELETEDID", &meta.max_deleted_id.text()]);
        for group in stream.groups() {
            self.group(key, group)?;
        }
        Ok(())
    }

    fn args(&mut self, args: &[&[u8]]) {
        for arg in args {
            self.arg(arg);
        }
    }

    fn group(&mut self, key: &[u8], group: &ConsumerGroup) -> io::Result<()> {
        let last = group.last_id.text();
        self.header(7);
        self.args(&[b"XGROUP", b"CREATE", key, group.name(), &last, b"ENTRIESREAD"]);
        self.number(group.entries_read.map_or(-1, |read| read as i64));
        for consumer in group.consumers() {
            self.command(&[b"XGROUP", b"CREATECONSUMER", key, group.name(), consumer.name()]);
            for id in consumer.pending(StreamId::MIN) {
                let pending = group.get_pending(id).expect("consumer PEL entry must be in the group PEL");
                self.write_if_full()?;
                self.header(12);
                let id = id.text();
                self.args(&[b"XCLAIM", key, group.name(), consumer.name(), b"0", &id, b"TIME"]);
                self.number(pending.delivered_ms());
                self.arg(b"RETRYCOUNT");
                self.number(pending.deliveries as i64);
                self.args(&[b"JUSTID", b"FORCE"]);
            }
        }
        Ok(())
    }
}
