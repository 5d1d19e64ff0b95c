//! The disk tier: a log of records in unlinked files, called *segments*. A record is a checksum and a frame.
//! Records never change, so readers need no lock. Nothing is fsynced, and nothing survives the process.

use super::{ColdStats, Count};
use aikv_sys::file::direct::{self, BLOCK_BYTES, Blocks, MAX_READS};
use aikv_sys::{file, log, process};
use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of segments in a full tier. Each needs a file descriptor.
pub const SEGMENTS: usize = 64;
/// This fraction of the tier is reserved for the records that compaction moves.
const RESERVE_DIVISOR: usize = 16;
/// A segment is compacted if less than this percentage of it is live.
const MIN_LIVE_PERCENT: usize = 50;
/// Replaces `MIN_LIVE_PERCENT` while half of the tier is free. Waiting for more garbage saves most moves.
const MIN_LIVE_PERCENT_WHEN_EMPTY: usize = 25;
/// Replaces `MIN_LIVE_PERCENT` once the free space is less than twice the reserve.
const MIN_LIVE_PERCENT_WHEN_FULL: usize = 88;
/// Values fill at most this percentage of the tier. Even reads leave garbage behind, and this limit ensures
/// that some segment is worth compacting whenever the space runs out.
const CAPACITY_PERCENT: usize = 75;
const CHECKSUM_BYTES: usize = 8;
/// The reads of one system call stop growing at this size.
const MAX_READ_BYTES: usize = 512 << 10;
/// Reading this much unneeded data costs less than another request.
const MAX_GAP_BYTES: u64 = 8 << 10;

/// The position of a record in its segment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) offset: u64,
    pub(super) len: usize,
}

/// One file of the tier.
pub(crate) struct Segment {
    id: u64,
    file: File,
    dir: PathBuf,
    len: Count,
    /// The size of all records, without the padding of the blocks.
    record_bytes: Count,
    live_bytes: Count,
    is_compacting: AtomicBool,
    /// The segment takes no more records, and is compacted however much of it is live.
    must_erase: AtomicBool,
    stats: Arc<ColdStats>,
}

impl Segment {
    fn create(dir: &Path, stats: Arc<ColdStats>) -> io::Result<Segment> {
        // Servers in different containers may share both the directory and the process ID.
        let id = process::os_random_u64();
        let file = file::create_unlinked(&dir.join(format!("temp-tier-{id:016x}")))?;
        direct::bypass_page_cache(&file);
        let (len, record_bytes, live_bytes, is_compacting, must_erase) = Default::default();
        let dir = dir.to_owned();
        Ok(Segment { id, file, dir, len, record_bytes, live_bytes, is_compacting, must_erase, stats })
    }

    /// Returns the size of the records to which entries refer.
    pub(super) fn live_bytes(&self) -> &Count {
        &self.live_bytes
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.is_compacting.load(Relaxed)
    }

    fn must_erase(&self) -> bool {
        self.must_erase.load(Relaxed)
    }

    fn live_percent(&self) -> usize {
        self.live_bytes.get() * 100 / self.len.get().max(1)
    }

    /// Includes the position, so that an intact record from another place is not accepted.
    fn checksum(&self, offset: u64, frame: &[u8]) -> [u8; CHECKSUM_BYTES] {
        xxh3_64_with_seed(frame, self.id ^ offset).to_le_bytes()
    }

    fn append(&self, frames: &[Cow<'_, [u8]>], mut blocks: Blocks) -> io::Result<Vec<Extent>> {
        let (start, mut at) = (self.len.get() as u64, 0);
        let mut extents = Vec::with_capacity(frames.len());
        for frame in frames {
            let extent = Extent { offset: start + at as u64, len: CHECKSUM_BYTES + frame.len() };
            let (checksum, body) = blocks[at..][..extent.len].split_at_mut(CHECKSUM_BYTES);
            checksum.copy_from_slice(&self.checksum(extent.offset, frame));
            body.copy_from_slice(frame);
            at += extent.len;
            extents.push(extent);
        }
        file::write_at(&self.file, start, &blocks)?;
        self.len.add(blocks.len());
        self.record_bytes.add(at);
        self.stats.tier_disk_bytes.add(blocks.len());
        Ok(extents)
    }
}

/// Writes a block to a temporary segment in `dir`. Returns the free space there in bytes, if it is known.
///
/// # Errors
/// Fails if the directory cannot hold a tier.
pub fn probe_dir(dir: &Path) -> io::Result<Option<u64>> {
    let segment = Segment::create(dir, Arc::default())?;
    segment.append(&[], Blocks::new(BLOCK_BYTES))?;
    Ok(file::disk_space(&segment.file).map(|space| space.available_bytes))
}

/// The segments of a server, shared by the main thread and the threads that write.
#[derive(Default)]
pub(crate) struct Tier {
    stats: Arc<ColdStats>,
    max_bytes: AtomicUsize,
    /// A full tier stays full until it has this much room, so that filling the room is worth a scan.
    hysteresis_bytes: AtomicUsize,
    was_full: AtomicBool,
    /// Never held during I/O, because the main thread needs this lock too.
    files: Mutex<Files>,
    /// Held for the whole of an append.
    writer: Mutex<()>,
    /// Number of failed writes since the last successful one.
    failures: AtomicU64,
    is_suspended: AtomicBool,
}

#[derive(Default)]
struct Files {
    dir: PathBuf,
    /// The last segment receives the writes.
    segments: Vec<Arc<Segment>>,
}

impl Tier {
    fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn configure(&self, dir: PathBuf, max_bytes: usize, hysteresis_bytes: usize) {
        self.hysteresis_bytes.store(hysteresis_bytes.min(max_bytes / RESERVE_DIVISOR), Relaxed);
        self.max_bytes.store(max_bytes, Relaxed);
        self.files().dir = dir;
    }

    pub(crate) fn stats(&self) -> &Arc<ColdStats> {
        &self.stats
    }

    pub(crate) fn descriptors(&self) -> Vec<RawFd> {
        self.files().segments.iter().map(|segment| segment.file.as_raw_fd()).collect()
    }

    fn free_bytes(&self) -> usize {
        self.max_bytes.load(Relaxed).saturating_sub(self.stats.tier_disk_bytes.get())
    }

    fn reserved_bytes(&self) -> usize {
        self.max_bytes.load(Relaxed) / RESERVE_DIVISOR
    }

    /// Returns true if only deletions can make room, and compaction cannot.
    pub(crate) fn is_full(&self) -> bool {
        let margin = if self.was_full.load(Relaxed) { self.hysteresis_bytes.load(Relaxed) } else { 0 };
        let is_full = !self.can_hold(margin);
        self.was_full.store(is_full, Relaxed);
        is_full
    }

    fn can_hold(&self, more_bytes: usize) -> bool {
        self.stats.tier_live_bytes.get() + more_bytes < self.max_bytes.load(Relaxed) / 100 * CAPACITY_PERCENT
    }

    /// Returns true if the tier accepts more values after `queued_bytes` have been written.
    pub(crate) fn has_room(&self, queued_bytes: usize) -> bool {
        self.free_bytes() > self.reserved_bytes() + queued_bytes
            && !self.is_suspended()
            && !self.is_full()
            && self.can_hold(queued_bytes)
    }

    /// Returns true from a failed write until the next successful one.
    pub(crate) fn is_failing(&self) -> bool {
        self.failures.load(Relaxed) > 0 && self.max_bytes.load(Relaxed) > 0
    }

    /// Returns true from a failed write until [`Tier::resume`].
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Relaxed)
    }

    pub(crate) fn resume(&self) {
        self.is_suspended.store(false, Relaxed);
    }

    /// Writes one record per frame. The caller enforces the size limit. Returns `None` if the write fails.
    pub(super) fn append(&self, frames: &[Cow<'_, [u8]>]) -> Option<(Arc<Segment>, Vec<Extent>)> {
        frames.first()?;
        let _writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let blocks = Blocks::new(frames.iter().map(|frame| CHECKSUM_BYTES + frame.len()).sum());
        let dir = self.files().dir.clone();
        let written = self
            .open_segment(&dir)
            .and_then(|segment| Ok((Arc::clone(&segment), segment.append(frames, blocks)?)));
        match &written {
            Ok(_) if self.failures.swap(0, Relaxed) > 0 => log::info!("Writing to the disk tier works again"),
            Ok(_) => {}
            Err(error) => self.record_failure(&dir, error),
        }
        written.ok()
    }

    fn record_failure(&self, dir: &Path, error: &io::Error) {
        self.stats.tier_write_errors.add(1);
        self.is_suspended.store(true, Relaxed);
        if self.failures.fetch_add(1, Relaxed) == 0 {
            log::warn!(
                "Failed to write to the disk tier in {}: {error}. Values stay in memory, and \
                 maxmemory-policy applies. Free up space on this disk or repair it; the server keeps trying.",
                dir.display()
            );
        }
    }

    fn open_segment(&self, dir: &Path) -> io::Result<Arc<Segment>> {
        let last = self.files().segments.last().cloned();
        if let Some(segment) = last.filter(|segment| self.is_open(segment)) {
            return Ok(segment);
        }
        let segment = Arc::new(Segment::create(dir, Arc::clone(&self.stats))?);
        self.files().segments.push(Arc::clone(&segment));
        Ok(segment)
    }

    fn is_open(&self, segment: &Segment) -> bool {
        // Compaction continues after the limit was lowered, even to 0.
        let tier_bytes = self.max_bytes.load(Relaxed).max(self.stats.tier_disk_bytes.get());
        segment.len.get() < tier_bytes / SEGMENTS && !segment.is_compacting() && !segment.must_erase()
    }

    /// Makes compaction replace each segment that has a record to which no entry refers.
    pub(crate) fn erase_garbage(&self) {
        for segment in &self.files().segments {
            segment.must_erase.fetch_or(segment.live_bytes.get() < segment.record_bytes.get(), Relaxed);
        }
    }

    /// Returns true until the segments that [`Tier::erase_garbage`] has chosen are gone.
    pub(crate) fn is_erasing(&self) -> bool {
        self.files().segments.iter().any(|segment| segment.must_erase())
    }

    /// Removes the segments to which nothing refers. Dropping them can take long, because the file system
    /// then frees their blocks.
    pub(crate) fn take_unused(&self) -> Vec<Arc<Segment>> {
        // Unlike the reference count, `get_mut` also makes the length from the last append visible.
        let is_unused = |segment: &mut Arc<Segment>| Arc::get_mut(segment).is_some();
        let unused: Vec<_> = self.files().segments.extract_if(.., is_unused).collect();
        for segment in &unused {
            self.stats.tier_disk_bytes.subtract(segment.len.get());
        }
        unused
    }

    /// Selects the emptiest segments whose live records fit in the free space. Returns true if there are
    /// any. The last `unsettled_bytes` of the log may hold records that are not installed yet, and thus not
    /// counted as live.
    pub(crate) fn plan_compaction(&self, unsettled_bytes: usize) -> bool {
        let (free, reserved) = (self.free_bytes(), self.reserved_bytes());
        let min_percent = if free < 2 * reserved {
            MIN_LIVE_PERCENT_WHEN_FULL
        } else if free > self.stats.tier_disk_bytes.get() {
            MIN_LIVE_PERCENT_WHEN_EMPTY
        } else {
            MIN_LIVE_PERCENT
        };
        let (mut segments, mut skipped_bytes) = (self.files().segments.clone(), 0);
        let mut settled = segments.len();
        while skipped_bytes <= unsettled_bytes && settled > 0 {
            settled -= 1;
            skipped_bytes += segments[settled].len.get();
        }
        let unsettled = segments.split_off(settled);
        segments.extend(unsettled.into_iter().filter(|segment| segment.must_erase()));
        // Other threads change the counts, and sorting needs a consistent order.
        let mut ranked: Vec<_> = segments.iter().map(|segment| (segment.live_percent(), segment)).collect();
        ranked.sort_by_key(|(percent, _)| *percent);
        // After the limit was lowered, there may be no free space. Compact one segment at a time then.
        let emptiest_bytes = ranked.first().map_or(0, |(_, segment)| segment.live_bytes.get());
        let mut budget =
            if self.is_suspended() { 0 } else { free.min(reserved.max(free / 2)).max(emptiest_bytes) };
        let mut has_work = false;
        for (percent, segment) in ranked {
            let live_bytes = segment.live_bytes.get();
            let is_selected =
                (percent < min_percent || segment.must_erase()) && (1..=budget).contains(&live_bytes);
            segment.is_compacting.store(is_selected, Relaxed);
            budget -= if is_selected { live_bytes } else { 0 };
            has_work |= is_selected;
        }
        has_work
    }
}

/// A record to read.
#[derive(Clone, Copy)]
pub(super) struct Record<'a> {
    pub(super) segment: &'a Segment,
    pub(super) extent: Extent,
}

/// Consecutive blocks that contain some of the wanted records.
struct Span<'a> {
    segment: &'a Segment,
    start: u64,
    end: u64,
    records: usize,
}

impl Span<'_> {
    fn len(&self) -> usize {
        (self.end - self.start) as usize
    }
}

/// Calls `visit` with the number and the verified frame of each record. If a record is unreadable twice, ends
/// the process: no reply would be correct, and the next start rebuilds the tier.
pub(super) fn read_records(records: &mut [(Record<'_>, usize)], visit: &mut dyn FnMut(usize, &[u8])) {
    records.sort_unstable_by_key(|(record, _)| (record.segment.id, record.extent.offset));
    let mut rest = &*records;
    while let Some((first, _)) = rest.first() {
        let spans = leading_spans(rest);
        let mut blocks = Blocks::new(spans.iter().map(Span::len).sum());
        let mut read = || read_spans(&spans, rest, &mut blocks);
        let frames = read().or_else(|_| read()).unwrap_or_else(|error| {
            log::error!(
                "Cannot read a value from the disk tier in {}: {error}. Exiting. Check this disk or change \
                 tier-dir, then start the server again to rebuild the tier from the data files.",
                first.segment.dir.display()
            );
            process::exit_after_fault()
        });
        first.segment.stats.tier_reads.add(frames.len());
        let done = rest.split_off(..frames.len()).expect("one frame per record");
        for ((_, number), frame) in done.iter().zip(frames) {
            visit(*number, &blocks[frame]);
        }
    }
}

/// Covers as many of the sorted records as one system call should read.
fn leading_spans<'a>(records: &[(Record<'a>, usize)]) -> Vec<Span<'a>> {
    const BLOCK: u64 = BLOCK_BYTES as u64;
    let (mut spans, mut total_bytes) = (Vec::<Span<'a>>::new(), 0);
    for (Record { segment, extent }, _) in records {
        let (start, end) =
            (extent.offset / BLOCK * BLOCK, (extent.offset + extent.len as u64).next_multiple_of(BLOCK));
        let is_near =
            |span: &mut Span<'_>| span.segment.id == segment.id && start <= span.end + MAX_GAP_BYTES;
        let span = spans.pop_if(is_near).unwrap_or(Span { segment, start, end: start, records: 0 });
        total_bytes += (end - span.end) as usize;
        spans.push(Span { end, records: span.records + 1, ..span });
        if spans.len() == MAX_READS || total_bytes >= MAX_READ_BYTES {
            break;
        }
    }
    spans
}

/// Fills `blocks` with the spans, and returns where the frames of their records are.
fn read_spans(
    spans: &[Span<'_>],
    records: &[(Record<'_>, usize)],
    blocks: &mut [u8],
) -> io::Result<Vec<std::ops::Range<usize>>> {
    let (mut reads, mut unassigned) = (Vec::with_capacity(spans.len()), &mut *blocks);
    for span in spans {
        let buffer = unassigned.split_off_mut(..span.len()).expect("the blocks cover all spans");
        reads.push(direct::Read { file: &span.segment.file, offset: span.start, buffer });
    }
    direct::read_all(&mut reads)?;
    let (mut frames, mut span_at) = (Vec::new(), 0);
    for span in spans {
        for (Record { segment, extent }, _) in &records[frames.len()..][..span.records] {
            let at = span_at + (extent.offset - span.start) as usize;
            let frame = at + CHECKSUM_BYTES..at + extent.len;
            if blocks[at..frame.start] != segment.checksum(extent.offset, &blocks[frame.clone()]) {
                return Err(io::Error::other("wrong checksum"));
            }
            frames.push(frame);
        }
        span_at += span.len();
    }
    Ok(frames)
}
