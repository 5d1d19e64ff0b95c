//! Reads an RDB that Valkey 9.2 has compressed as a whole. Such a file has an envelope and then one frame of
//! LZ4 or Zstandard, which holds an ordinary RDB without a checksum. In an AOF, commands can follow.

use super::format::COMPRESSED_MAGIC;
use super::input::{FrameInput, RdbInput, RdbResult};
use super::{RdbError, RdbErrorKind};
use lz4_flex::frame::FrameDecoder;
use std::io::{self, Read};
use std::mem;

/// The signature, the version, the codec, a reserved byte, and the kind of the stream.
const ENVELOPE_BYTES: usize = 7;
/// The position of the flags in a frame, and the flag for a checksum of the content. Both codecs agree.
const FLAGS_OFFSET: usize = 4;
const HAS_CHECKSUM: u8 = 4;

const UNKNOWN_ENVELOPE: &str = "The file is compressed in a way that AiKv cannot read. On Valkey, run \
    CONFIG SET rdbcompression yes, and then SAVE or BGREWRITEAOF";

/// The input of a loader. Within a frame, its source is a decoder that owns the input of the file.
pub(super) type Input<R> = RdbInput<Source<R>>;

#[derive(Default)]
pub(super) enum Source<R: Read> {
    Plain(R),
    Lz4(Box<FrameDecoder<FrameInput<Source<R>>>>),
    Zstd(Box<zstd::Decoder<'static, FrameInput<Source<R>>>>),
    /// The frame has ended and passed its checks. A decoder would take what follows for another frame.
    Ended(Box<Input<R>>),
    /// Exists only while one variant becomes another.
    #[default]
    Moved,
}

impl<R: Read> Read for Source<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = match self {
            Source::Plain(source) => return source.read(buffer),
            Source::Lz4(decoder) => decoder.read(buffer).map_err(classify)?,
            Source::Zstd(decoder) => decoder.read(buffer).map_err(classify)?,
            Source::Ended(_) | Source::Moved => 0,
        };
        if len == 0 && !buffer.is_empty() {
            *self = match mem::take(self) {
                Source::Lz4(decoder) => Source::Ended(Box::new(decoder.into_inner().0)),
                Source::Zstd(decoder) => Source::Ended(Box::new(decoder.finish().0)),
                other => other,
            };
        }
        Ok(len)
    }
}

/// Tells damage from a failed read of the file, which arrives through the decoder as an [`RdbError`].
fn classify(error: io::Error) -> io::Error {
    io::Error::other(error.downcast::<RdbError>().unwrap_or_else(|error| {
        RdbError::new(0, RdbErrorKind::Corrupt(format!("Invalid compressed data ({error})").into()))
    }))
}

impl<R: Read> Input<R> {
    /// Continues inside the frame if the input starts with an envelope. Returns true if it has a checksum.
    pub(super) fn enter_frame(&mut self) -> RdbResult<bool> {
        if self.peek(COMPRESSED_MAGIC.len())? != COMPRESSED_MAGIC {
            return Ok(false);
        }
        let [_, _, _, 1, codec @ (1 | 2), 0, 1] = self.array::<ENVELOPE_BYTES>()? else {
            return Err(self.error(RdbErrorKind::Rejected(UNKNOWN_ENVELOPE.to_owned())));
        };
        let has_checksum = self.peek(FLAGS_OFFSET + 1)?[FLAGS_OFFSET] & HAS_CHECKSUM != 0;
        let mut file = mem::replace(self, RdbInput::new(Source::Moved).without_checksum());
        self.probe = file.probe.take();
        let file = FrameInput(file.without_checksum());
        self.source = if codec == 1 {
            Source::Lz4(Box::new(FrameDecoder::new(file)))
        } else {
            let decoder =
                zstd::Decoder::with_buffer(file).map_err(|error| self.error(RdbErrorKind::Io(error)))?;
            Source::Zstd(Box::new(decoder.single_frame()))
        };
        Ok(has_checksum)
    }

    /// Verifies the end of the frame, if there is one, and continues in the file.
    pub(super) fn leave_frame(&mut self) -> RdbResult<()> {
        if !matches!(self.source, Source::Plain(_)) {
            let (true, Source::Ended(file)) = (self.is_at_end()?, mem::take(&mut self.source)) else {
                return Err(self.corrupt("Trailing bytes after the end of the RDB"));
            };
            *self = *file;
        }
        Ok(())
    }

    /// Returns the number of bytes consumed from the file. Within a frame, `position` counts decoded bytes.
    pub(super) fn file_position(&self) -> u64 {
        match &self.source {
            Source::Plain(_) | Source::Moved => self.position(),
            Source::Lz4(decoder) => decoder.get_ref().0.position(),
            Source::Zstd(decoder) => decoder.get_ref().0.position(),
            Source::Ended(file) => file.position(),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::rdb::read::ChecksumMode;
    use crate::rdb::tests::{KeyspaceVisitor, contents, keyspace, limits, options, random_keyspace, save};
    use crate::rdb::{RdbErrorKind, RdbLoadStatus, RdbLoader, StreamingLoader, skim::skim};
    use aikv_sys::util::rng::Rng;
    use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
    use std::io::{self, Read, Write};

    /// Returns `rdb` with each codec, in the settings of Valkey.
    fn compress(rdb: &[u8]) -> [Vec<u8>; 2] {
        let rdb = [&rdb[..rdb.len() - 8], &[0; 8]].concat();
        let info = FrameInfo::new().block_size(BlockSize::Max64KB).block_mode(BlockMode::Linked);
        let mut lz4 =
            FrameEncoder::with_frame_info(info.content_checksum(true), b"VCS\x01\x01\0\x01".to_vec());
        lz4.write_all(&rdb).unwrap();
        let mut zstd = zstd::Encoder::new(b"VCS\x01\x02\0\x01".to_vec(), 1).unwrap();
        zstd.include_checksum(true).unwrap();
        zstd.write_all(&rdb).unwrap();
        [lz4.finish().unwrap(), zstd.finish().unwrap()]
    }

    #[test]
    fn frame_loads_and_leaves_the_bytes_that_follow() {
        let ks = random_keyspace(&mut Rng::from_seed(31), 400);
        for file in compress(&save(&ks, &options()).0) {
            let (aof, mut loaded) = ([&file[..], b"*1\r\n"].concat(), keyspace());
            let mut visitor = KeyspaceVisitor::new(&mut loaded);
            let mut loader = RdbLoader::new(&aof[..], limits(), ChecksumMode::Verify);
            while loader.step(&mut visitor, 1000).unwrap() == RdbLoadStatus::More {
                assert!(loader.position() <= file.len() as u64);
            }
            assert_eq!((loader.position(), loader.has_checksum()), (file.len() as u64, true));
            let (rest, buffered) = loader.into_source();
            assert_eq!([&buffered[..], rest].concat(), b"*1\r\n");
            assert_eq!(contents(&loaded), contents(&ks));

            let (mut loader, mut loaded) = (StreamingLoader::new(limits(), ChecksumMode::Verify), keyspace());
            let (mut visitor, mut status) = (KeyspaceVisitor::new(&mut loaded), RdbLoadStatus::More);
            for chunk in file.chunks(77) {
                loader.push(chunk);
                status = loader.step(&mut visitor, || false).unwrap();
            }
            assert_eq!(status, RdbLoadStatus::Done);
            assert_eq!(contents(&loaded), contents(&ks));
        }
    }

    #[test]
    fn truncation_damage_and_failed_reads_keep_their_kinds() {
        struct Failing;
        impl Read for Failing {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::PermissionDenied.into())
            }
        }
        let error = |source: &mut dyn Read| skim(source, &mut |_| {}).err().expect("the read fails").kind;
        let rdb = [b"VALKEY081\0\x01k\x80\0\x02\0\0", &Vec::from_iter(random_bytes(2 << 16))[..], &[0xff; 9]];
        for mut file in compress(&rdb.concat()) {
            let len = file.len();
            assert_eq!(skim(&mut &file[..], &mut |_| {}).unwrap().keys, 1);
            for at in (0..40).chain(len - 12..len) {
                assert!(matches!(error(&mut &file[..at]), RdbErrorKind::UnexpectedEof), "cut at {at}");
            }
            assert!(matches!(error(&mut file[..len - 9].chain(Failing)), RdbErrorKind::Io(_)));
            file[len / 2] ^= 1;
            assert!(matches!(error(&mut &file[..]), RdbErrorKind::Corrupt(_)));
        }
    }

    fn random_bytes(len: usize) -> impl Iterator<Item = u8> {
        let mut rng = Rng::from_seed(32);
        (0..len).map(move |_| rng.below(256) as u8)
    }
}
