//! AOF catch-up: reads the replication stream back from the incr files, for a replica that needs bytes older
//! than the in-memory backlog. Redis has no equivalent and would start a full resync.

use super::reader::{AofItem, AofReader};
use super::writer::AofWriter;
use aikv_db::resp::{OwnedArgs, push_request};
use std::io::{self, Read};
use std::sync::Arc;

/// Distance between regular index entries, in stream bytes.
const INDEX_INTERVAL_BYTES: u64 = 4 << 20;

/// Maps a replication offset to a file offset. From there to the next entry, the file contains exactly the
/// replication stream plus annotations.
struct IndexEntry {
    repl_offset: u64,
    file_offset: u64,
    file: Arc<AofWriter>,
}

/// A replication offset and the file offset that corresponds to it, found while loading an AOF file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadedOffset {
    pub(crate) repl_offset: u64,
    pub(crate) file_offset: u64,
}

/// A sparse index from replication offsets to AOF file offsets. Every byte of the replication stream after
/// the first entry is in the AOF files.
#[derive(Default)]
pub struct AofOffsetIndex {
    entries: Vec<IndexEntry>,
    /// The offsets collected while the last incr file was loaded. They become entries when that file is
    /// opened for appending.
    loaded: Vec<LoadedOffset>,
}

impl AofOffsetIndex {
    /// Records that the stream continues at `file_offset`. An entry is added in three cases: the file is new,
    /// the stream has advanced by [`INDEX_INTERVAL_BYTES`] since the last entry, or `force` is set. The
    /// caller sets `force` when the preceding bytes of the file are not part of the stream.
    pub(crate) fn record(&mut self, repl_offset: u64, file_offset: u64, file: &Arc<AofWriter>, force: bool) {
        let needs_entry = |last: &IndexEntry| {
            repl_offset >= last.repl_offset + INDEX_INTERVAL_BYTES || !Arc::ptr_eq(&last.file, file)
        };
        if force || self.entries.last().is_none_or(needs_entry) {
            self.entries.retain(|entry| entry.repl_offset < repl_offset);
            self.entries.push(IndexEntry { repl_offset, file_offset, file: Arc::clone(file) });
        }
    }

    /// Builds the index from the offsets collected during loading, now that their file is open.
    pub(crate) fn attach_loaded(&mut self, file: &Arc<AofWriter>) {
        let loaded = std::mem::take(&mut self.loaded);
        self.entries = loaded
            .into_iter()
            .map(|LoadedOffset { repl_offset, file_offset }| IndexEntry {
                repl_offset,
                file_offset,
                file: file.clone(),
            })
            .collect();
    }

    /// Stores the offsets collected while the last incr file was loaded.
    pub(crate) fn set_loaded(&mut self, loaded: Vec<LoadedOffset>) {
        self.loaded = loaded;
    }

    /// Discards the index. Called when the AOF has a gap in the stream.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
    }

    /// Keeps only the entries that refer to `file`, so that the index no longer holds other files open.
    /// `None` drops all entries.
    pub(crate) fn retain_file(&mut self, file: Option<&Arc<AofWriter>>) {
        self.entries.retain(|entry| file.is_some_and(|file| Arc::ptr_eq(&entry.file, file)));
    }

    /// Updates the replication offset at which `catch_up` must be replaced by a new reader. The index may
    /// have gained entries since `catch_up` was created, for example because the stream now continues in
    /// another file.
    pub(crate) fn update_limit(&self, catch_up: &mut AofCatchUp) {
        let next = self.entries.partition_point(|entry| entry.repl_offset <= catch_up.entry_offset);
        catch_up.limit = self.entries.get(next).map_or(u64::MAX, |next| next.repl_offset);
    }

    /// Returns a reader that starts at the replication offset `from`, or `None` if the index starts later.
    pub fn catch_up_from(&self, from: u64) -> Option<AofCatchUp> {
        let next = self.entries.partition_point(|entry| entry.repl_offset <= from);
        let entry = &self.entries[next.checked_sub(1)?];
        let source = FileCursor { file: Arc::clone(&entry.file), file_offset: entry.file_offset };
        Some(AofCatchUp {
            from,
            entry_offset: entry.repl_offset,
            repl_offset: entry.repl_offset,
            limit: self.entries.get(next).map_or(u64::MAX, |next| next.repl_offset),
            reader: AofReader::starting_at(source, Vec::new(), entry.file_offset, u64::MAX),
            args: OwnedArgs::default(),
        })
    }
}

/// Appends `(repl_offset, file_offset)` to `index`, which holds the offsets collected during loading. Does
/// nothing if `index` is empty, or if the stream has advanced by less than [`INDEX_INTERVAL_BYTES`] since the
/// last pair in `index`.
pub(crate) fn record_loaded_offset(index: &mut Vec<LoadedOffset>, repl_offset: u64, file_offset: u64) {
    if index.last().is_some_and(|last| repl_offset >= last.repl_offset + INDEX_INTERVAL_BYTES) {
        index.push(LoadedOffset { repl_offset, file_offset });
    }
}

struct FileCursor {
    file: Arc<AofWriter>,
    file_offset: u64,
}

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.file.read_at(buffer, self.file_offset)?;
        self.file_offset += n as u64;
        Ok(n)
    }
}

/// Reads the replication stream from the AOF, from one index entry up to the next.
pub struct AofCatchUp {
    /// The requested replication offset. Earlier bytes are parsed but not returned.
    from: u64,
    /// Replication offset of the index entry at which reading started.
    entry_offset: u64,
    repl_offset: u64,
    /// Replication offset of the next index entry, where a new reader is needed.
    limit: u64,
    reader: AofReader<FileCursor>,
    args: OwnedArgs,
}

impl std::fmt::Debug for AofCatchUp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AofCatchUp({} of {})", self.offset(), self.limit)
    }
}

impl AofCatchUp {
    /// Returns the replication offset of the next byte to be returned.
    pub fn offset(&self) -> u64 {
        self.repl_offset.max(self.from)
    }

    /// Returns true if the reader has reached the next index entry and must be replaced.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.repl_offset >= self.limit
    }

    /// Returns the next commands, roughly `max` bytes, without going past the replication offset `written`.
    ///
    /// # Errors
    /// Fails if the file cannot be read or its contents do not line up with the replication offsets.
    pub(crate) fn read(&mut self, written: u64, max: usize) -> Result<Vec<u8>, String> {
        let (mut out, upto) = (Vec::new(), written.min(self.limit));
        while self.repl_offset < upto && out.len() < max {
            let file_offset = self.reader.position();
            match self.reader.read(&mut self.args) {
                Ok(AofItem::Command) => {
                    let (start, length) = (out.len(), self.reader.position() - file_offset);
                    push_request(&mut out, self.args.as_args().iter());
                    if (out.len() - start) as u64 != length || self.repl_offset + length > upto {
                        return Err(format!(
                            "the AOF does not match the replication stream at offset {}",
                            self.repl_offset
                        ));
                    }
                    let skipped = self.from.saturating_sub(self.repl_offset).min(length) as usize;
                    out.drain(start..start + skipped);
                    self.repl_offset += length;
                }
                Ok(AofItem::Eof) => return Err("unexpected end of the AOF file".to_owned()),
                Ok(_) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aof::writer::{Annotator, AofBuffer};
    use aikv_sys::file::exclusive;

    /// Writes a replication stream that starts at offset 1000 to two files. Each file also contains
    /// annotations and a leading `SELECT`, which are not part of the stream. Returns the index and the
    /// stream.
    fn write_test_files(dir: &std::path::Path) -> (AofOffsetIndex, Vec<u8>) {
        let (mut index, mut stream) = (AofOffsetIndex::default(), Vec::new());
        for name in ["a", "b"] {
            let file = Arc::new(AofWriter::create(&dir.join(name)).unwrap());
            let mut annotator = Annotator::new(0, Some(0));
            let mut bytes = b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n".to_vec();
            annotator.update(&bytes);
            for i in 0..5000u32 {
                index.record(1000 + stream.len() as u64, annotator.length, &file, i == 0);
                let start = bytes.len();
                let value = vec![b'v'; (i % 3000) as usize];
                push_request(&mut bytes, [&b"SET"[..], b"key", &value].into_iter());
                annotator.update(&bytes[start..]);
                stream.extend_from_slice(&bytes[start..]);
                if i % 100 == 0 {
                    bytes.extend(annotator.checksum_line().unwrap());
                }
            }
            let mut buffer = AofBuffer::default();
            buffer.push_annotation(Some(bytes));
            file.write(&buffer).unwrap();
        }
        (index, stream)
    }

    #[test]
    fn catch_up_returns_stream_from_any_offset() {
        let _guard = exclusive();
        let dir = tempfile::tempdir().unwrap();
        let (index, stream) = write_test_files(dir.path());
        let end = 1000 + stream.len() as u64;
        assert!(index.entries.len() > 3 && index.catch_up_from(999).is_none());
        for start in (0..stream.len()).step_by(stream.len() / 50) {
            let mut got = Vec::new();
            while got.len() < stream.len() - start {
                let mut catch_up = index.catch_up_from(1000 + (start + got.len()) as u64).unwrap();
                while !catch_up.is_at_limit() && catch_up.offset() < end {
                    got.extend(catch_up.read(end, 100_000).unwrap());
                }
            }
            assert!(got == stream[start..], "from {start}");
        }
        assert!(
            index.catch_up_from(1000).unwrap().read(1010, 100).is_err(),
            "offset 1010 is inside a command"
        );
    }

    #[test]
    fn offsets_in_dropped_files_are_unavailable() {
        let _guard = exclusive();
        let dir = tempfile::tempdir().unwrap();
        let (mut index, stream) = write_test_files(dir.path());
        let last = Arc::clone(&index.entries.last().unwrap().file);
        index.retain_file(Some(&last));
        assert!(
            index.catch_up_from(1000).is_none()
                && index.catch_up_from(1000 + stream.len() as u64 - 1).is_some()
        );
        index.clear();
        assert!(index.catch_up_from(u64::MAX).is_none());
    }
}
