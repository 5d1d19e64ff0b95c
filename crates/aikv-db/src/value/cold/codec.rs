//! Compression with zstd. Frames omit the magic number, the dictionary ID and the size, because the stub and
//! the store of a cold value make those 10 bytes unnecessary.

use aikv_collections::blob::Blob;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use zstd::zstd_safe::{self, CCtx, CDict, CParameter, DCtx, DDict, DParameter, FrameFormat};

/// Level 9 saves up to a tenth more, for seven times the CPU. `.cargo/config.toml` omits the higher levels.
const LEVEL: i32 = 3;
const DICTIONARY_BYTES: usize = 110 << 10;

/// The part of a dictionary that decompression needs, about 140 KiB.
pub(crate) struct Dictionary {
    tables: DDict<'static>,
    is_retired: AtomicBool,
}

impl Dictionary {
    /// Asks for the values that use this dictionary to be compressed again, which eventually frees it.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Relaxed);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Relaxed)
    }
}

/// A dictionary with the tables for compression, which take another 500 KiB.
pub(crate) struct ActiveDictionary {
    tables: CDict<'static>,
    dictionary: Arc<Dictionary>,
}

impl ActiveDictionary {
    /// Trains on the concatenated `samples`. Returns `None` if they are too few or too uniform.
    pub(crate) fn train(samples: &[u8], lengths: &[usize]) -> Option<ActiveDictionary> {
        // The trainer is the only part of zstd that bypasses our allocator.
        aikv_sys::alloc::release_large_libc_blocks();
        let bytes = zstd::dict::from_continuous(samples, lengths, DICTIONARY_BYTES).ok()?;
        let dictionary = Dictionary { tables: DDict::try_create(&bytes)?, is_retired: false.into() };
        Some(ActiveDictionary { tables: CDict::try_create(&bytes, LEVEL)?, dictionary: Arc::new(dictionary) })
    }

    pub(crate) fn dictionary(&self) -> &Arc<Dictionary> {
        &self.dictionary
    }
}

/// Compresses values independently of each other.
pub(crate) struct Compressor<'a> {
    context: CCtx<'a>,
    frame: Vec<u8>,
}

impl<'a> Compressor<'a> {
    pub(crate) fn new(dictionary: Option<&'a ActiveDictionary>) -> Self {
        let mut context = CCtx::create();
        let parameters = [
            CParameter::CompressionLevel(LEVEL),
            CParameter::Format(FrameFormat::Magicless),
            CParameter::ContentSizeFlag(false),
            CParameter::DictIdFlag(false),
        ];
        for parameter in parameters {
            context.set_parameter(parameter).expect("the parameter is valid");
        }
        if let Some(dictionary) = dictionary {
            context.ref_cdict(&dictionary.tables).expect("the context is new");
        }
        Compressor { context, frame: Vec::new() }
    }

    /// Returns `None` unless the frame is shorter than `plain`.
    pub(crate) fn compress(&mut self, plain: &[u8]) -> Option<&[u8]> {
        self.frame.clear();
        self.frame.reserve(zstd_safe::compress_bound(plain.len()));
        let len = self.context.compress2(&mut self.frame, plain).ok()?;
        (len < plain.len()).then_some(&self.frame)
    }
}

/// Reverses [`Compressor::compress`].
///
/// # Panics
/// Panics if the frame does not yield `len` bytes, which means that memory is corrupt.
pub(super) fn decompress(frame: &[u8], dictionary: Option<&Dictionary>, len: usize) -> Blob {
    thread_local! {
        static CONTEXT: RefCell<DCtx<'static>> = {
            let mut context = DCtx::create();
            context.set_parameter(DParameter::Format(FrameFormat::Magicless)).expect("a valid parameter");
            RefCell::new(context)
        };
    }
    let mut plain = Blob::zeroed(len);
    let result = CONTEXT.with_borrow_mut(|context| match dictionary {
        Some(dictionary) => context.decompress_using_ddict(plain.make_mut(), frame, &dictionary.tables),
        None => context.decompress(plain.make_mut(), frame),
    });
    assert_eq!(result, Ok(len), "a compressed value is corrupt");
    plain
}
