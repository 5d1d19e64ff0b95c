//! [`Samples`], the samples of a series in the order of their timestamps.

use crate::block::{Block, MAX_BLOCK_SAMPLES};
use crate::{Encoding, Sample, Span};
use aikv_collections::defrag::defrag_vec;
use aikv_collections::shared::{Share, SharedMap};
use aikv_sys::alloc::size_class;
use aikv_sys::defrag::Defragger;

/// The tail holds up to this many of the newest samples uncompressed. A full tail is merged into the last
/// block, and that whole block is encoded again. Each sample is therefore encoded 4.5 times on average. A
/// longer tail would save some of that work, but would take 16 bytes per sample.
const MAX_TAIL_SAMPLES: usize = 32;
/// The tail grows in small steps, because many series never have more than a few samples.
const TAIL_GROWTH: usize = 2;
const BLOCKS_PER_DEFRAG_STEP: usize = 256;

/// Describes a block or the tail, for `TS.INFO DEBUG`.
pub struct BlockInfo {
    /// `None` if there are no samples.
    pub span: Option<Span>,
    /// The number of stored samples.
    pub samples: usize,
    /// The size of the sample data, without the header.
    pub bytes: usize,
}

/// The samples of a series in ascending order: encoded blocks, followed by a plain tail.
#[derive(Clone, Default)]
pub(crate) struct Samples {
    /// The key is the first timestamp of the block.
    blocks: SharedMap<u64, Block>,
    /// The newest samples. The tail holds at least one sample whenever the series has any.
    tail: Vec<Sample>,
}

impl Share for Samples {
    fn share(&self) -> Samples {
        Samples { blocks: self.blocks.share(), tail: self.tail.share() }
    }
}

impl Samples {
    #[inline]
    pub(crate) fn last(&self) -> Option<Sample> {
        self.tail.last().copied()
    }

    pub(crate) fn blocks(&self) -> &SharedMap<u64, Block> {
        &self.blocks
    }

    pub(crate) fn tail(&self) -> &[Sample] {
        &self.tail
    }

    /// Returns the blocks that overlap `span`.
    pub(crate) fn overlapping(&self, span: Span) -> impl DoubleEndedIterator<Item = &Block> + use<'_> {
        let first = self.blocks.floor(&span.from).filter(|(_, block)| block.span().to >= span.from);
        self.blocks.range(first.map_or(span.from, |(from, _)| *from)..=span.to).map(|(_, block)| block)
    }

    /// Copies the tail, and the blocks that overlap `span`.
    pub(crate) fn excerpt(&self, span: Option<Span>) -> Samples {
        let mut excerpt = Samples { blocks: SharedMap::default(), tail: self.tail.clone() };
        let spans = span.into_iter().filter(|span| span.from <= span.to);
        for block in spans.flat_map(|span| self.overlapping(span)) {
            excerpt.blocks.insert(block.span().from, block.clone());
        }
        excerpt
    }

    /// Appends a sample that is newer than all others. Returns true if the blocks have changed.
    #[inline]
    pub(crate) fn push(&mut self, sample: Sample, encoding: Encoding) -> bool {
        let is_full = self.tail.len() >= MAX_TAIL_SAMPLES;
        if is_full {
            self.seal_tail(encoding);
        }
        self.reserve_tail();
        self.tail.push(sample);
        is_full
    }

    #[inline]
    fn reserve_tail(&mut self) {
        if self.tail.len() == self.tail.capacity() {
            self.tail.reserve_exact(TAIL_GROWTH);
        }
    }

    /// Like [`Samples::push`], but encodes each sample only once. Call [`Samples::finish_loading`] afterward.
    pub(crate) fn push_loaded(&mut self, sample: Sample, encoding: Encoding) {
        if self.tail.len() == MAX_BLOCK_SAMPLES {
            self.seal_tail(encoding);
        }
        self.tail.push(sample);
    }

    pub(crate) fn finish_loading(&mut self, encoding: Encoding) {
        self.limit_tail(encoding);
        self.tail.shrink_to_fit();
    }

    fn limit_tail(&mut self, encoding: Encoding) {
        if self.tail.len() > MAX_TAIL_SAMPLES
            && let Some(last) = self.tail.pop()
        {
            self.seal_tail(encoding);
            self.tail.push(last);
        }
    }

    /// Moves the samples of the tail into the last block, or into a new block if they do not fit.
    fn seal_tail(&mut self, encoding: Encoding) {
        let has_room = |last: &Block| last.len() + self.tail.len() <= MAX_BLOCK_SAMPLES;
        let merged = self.blocks.last().filter(|(_, last)| has_room(last));
        let mut samples = merged.map_or_else(Vec::new, |(_, last)| last.decode());
        samples.append(&mut self.tail);
        self.store_blocks(&samples, encoding);
    }

    /// Encodes `samples` in as few blocks as possible, all of about equal size. Replaces a block that starts
    /// with the same timestamp.
    fn store_blocks(&mut self, samples: &[Sample], encoding: Encoding) {
        let count = samples.len().div_ceil(MAX_BLOCK_SAMPLES);
        for run in samples.chunks(samples.len().div_ceil(count.max(1)).max(1)) {
            self.blocks.insert(run[0].timestamp, Block::new(run, encoding));
        }
    }

    /// Inserts a sample at any position. If its timestamp is taken, `resolve` receives the old value and
    /// returns the value to store.
    ///
    /// # Errors
    /// Returns the error of `resolve`. Nothing has changed in that case.
    pub(crate) fn upsert<E>(
        &mut self,
        sample: Sample,
        encoding: Encoding,
        resolve: impl FnOnce(f64) -> Result<f64, E>,
    ) -> Result<(), E> {
        let upsert_into = |run: &mut Vec<Sample>| {
            match run.binary_search_by_key(&sample.timestamp, |other| other.timestamp) {
                Ok(at) => run[at].value = resolve(run[at].value)?,
                Err(at) => run.insert(at, sample),
            }
            Ok(())
        };
        let block = self.overlapping(Span { from: sample.timestamp, ..Span::ALL }).next();
        if let Some(block) = block {
            let (from, mut run) = (block.span().from, block.decode());
            upsert_into(&mut run)?;
            if sample.timestamp < from {
                self.blocks.remove(&from);
            }
            self.store_blocks(&run, encoding);
        } else {
            self.reserve_tail();
            upsert_into(&mut self.tail)?;
            self.limit_tail(encoding);
        }
        Ok(())
    }

    /// Deletes the samples in `span` and returns their number.
    pub(crate) fn delete(&mut self, span: Span, encoding: Encoding) -> usize {
        let (mut examined, mut kept, mut replaced) = (self.tail.len(), Vec::new(), Vec::new());
        for block in self.overlapping(span) {
            replaced.push(block.span().from);
            examined += block.len();
            if span.intersection(block.span()) != block.span() {
                block.decode_into(&mut kept);
            }
        }
        kept.retain(|sample| !span.contains(sample.timestamp));
        self.tail.retain(|sample| !span.contains(sample.timestamp));
        let deleted = examined - kept.len() - self.tail.len();
        for from in &replaced {
            self.blocks.remove(from);
        }
        self.store_blocks(&kept, encoding);
        if self.tail.is_empty()
            && let Some((&from, block)) = self.blocks.last()
        {
            self.tail = block.decode();
            self.blocks.remove(&from);
            self.finish_loading(encoding);
        }
        deleted
    }

    /// Frees the blocks that have only samples before `timestamp`.
    pub(crate) fn drop_blocks_before(&mut self, timestamp: u64) {
        while let Some((&from, _)) = self.blocks.first().filter(|(_, block)| block.span().to < timestamp) {
            self.blocks.remove(&from);
        }
    }

    pub(crate) fn describe_blocks(&self) -> impl Iterator<Item = BlockInfo> {
        let describe = |block: &Block| BlockInfo {
            span: Some(block.span()),
            samples: block.len(),
            bytes: block.data_bytes(),
        };
        let ends = self.tail.first().zip(self.tail.last());
        let span = ends.map(|(first, last)| Span { from: first.timestamp, to: last.timestamp });
        let tail = BlockInfo { span, samples: self.tail.len(), bytes: self.tail_bytes() };
        self.blocks.values().map(describe).chain([tail])
    }

    fn tail_bytes(&self) -> usize {
        self.tail.capacity() * size_of::<Sample>()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let data = self.blocks.values().map(Block::data_bytes);
        self.blocks.memory_bytes() + data.chain([self.tail_bytes()]).map(allocated_bytes).sum::<usize>()
    }

    /// Defragments some blocks, starting at the timestamp `cursor`. Returns the next cursor, or `None` when
    /// done.
    pub(crate) fn defrag_step(&mut self, cursor: usize, defragger: &mut Defragger) -> Option<usize> {
        if cursor == 0 {
            defrag_vec(&mut self.tail, defragger);
            self.blocks.defrag(defragger);
        }
        let next =
            self.blocks.defrag_values(cursor as u64, BLOCKS_PER_DEFRAG_STEP, |block| block.defrag(defragger));
        next.map(|from| from as usize)
    }
}

/// Returns the memory that a vector or boxed slice of this size takes.
pub(crate) fn allocated_bytes(bytes: usize) -> usize {
    if bytes == 0 { 0 } else { size_class(bytes) }
}
