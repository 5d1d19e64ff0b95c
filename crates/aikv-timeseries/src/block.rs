//! [`Block`], an immutable, compressed run of samples.
//!
//! The timestamps are stored as bit-packed deltas. The values are usually decimals with few digits, such as
//! 21.57. XOR compression works poorly on these, because their bits look random. A block that contains only
//! such values therefore scales them to integers (2157) and stores them as bit-packed deltas too.

use crate::bits::{BitReader, BitWriter};
use crate::gorilla::ValueCodec;
use crate::{Encoding, Sample, Span};
use aikv_collections::defrag::defrag_slice;
use aikv_collections::shared::Share;
use aikv_sys::defrag::Defragger;

/// Larger blocks would make out-of-order writes slower, and smaller ones would need more headers.
pub(crate) const MAX_BLOCK_SAMPLES: usize = 256;

/// The factors that turn decimals into integers, indexed by the number of decimal places.
const POWERS_OF_TEN: [f64; 10] = [1.0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
const WIDTH_BITS: u32 = 7;

/// How a block stores its values: as scaled integers, with XOR compression, or unchanged.
#[derive(Clone, Copy)]
enum ValueFormat {
    Decimal { places: u8 },
    Xor,
    Raw,
}

/// Totals of a block, which an aggregation can use instead of decoding the samples.
#[derive(Clone, Copy)]
pub(crate) struct Summary {
    /// The extremes ignore NaN.
    pub(crate) min: f64,
    pub(crate) max: f64,
    /// NaN if any value is NaN.
    pub(crate) sum: f64,
}

/// Up to [`MAX_BLOCK_SAMPLES`] consecutive samples in encoded form.
#[derive(Clone)]
pub(crate) struct Block {
    span: Span,
    summary: Summary,
    words: Box<[u64]>,
    len: u16,
    format: ValueFormat,
}

impl Share for Block {
    fn retire(&self) -> usize {
        self.words.retire()
    }

    fn copied_bytes(&self) -> usize {
        self.data_bytes()
    }
}

impl Block {
    /// Encodes between one and [`MAX_BLOCK_SAMPLES`] samples with ascending timestamps.
    pub(crate) fn new(samples: &[Sample], encoding: Encoding) -> Block {
        let mut out = BitWriter::with_capacity(2 * samples.len() + 8);
        let mut buffer = [0; MAX_BLOCK_SAMPLES];
        let integers = &mut buffer[..samples.len()];
        let mut summary = Summary { min: f64::INFINITY, max: f64::NEG_INFINITY, sum: 0.0 };
        for (integer, sample) in integers.iter_mut().zip(samples) {
            *integer = sample.timestamp as i64;
            summary.include(sample.value);
        }
        write_integers(&mut out, integers);
        let format = match encoding {
            Encoding::Compressed => scale_to_integers(samples, integers).unwrap_or(ValueFormat::Xor),
            Encoding::Uncompressed => ValueFormat::Raw,
        };
        match format {
            ValueFormat::Decimal { .. } => write_integers(&mut out, integers),
            ValueFormat::Xor => {
                let mut codec = ValueCodec::new(0.0);
                for sample in samples {
                    codec.write(&mut out, sample.value);
                }
            }
            ValueFormat::Raw => {
                for sample in samples {
                    out.write(sample.value.to_bits(), 64);
                }
            }
        }
        let span = Span { from: samples[0].timestamp, to: samples[samples.len() - 1].timestamp };
        Block { span, summary, words: out.words().into(), len: samples.len() as u16, format }
    }

    pub(crate) fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// Returns the first and the last timestamp.
    pub(crate) fn span(&self) -> Span {
        self.span
    }

    pub(crate) fn summary(&self) -> Summary {
        self.summary
    }

    pub(crate) fn data_bytes(&self) -> usize {
        size_of_val(&*self.words)
    }

    /// Appends the samples to `out`.
    pub(crate) fn decode_into(&self, out: &mut Vec<Sample>) {
        let start = out.len();
        out.resize(start + self.len(), Sample::default());
        let (samples, mut input) = (&mut out[start..], BitReader::new(&self.words));
        read_integers(&mut input, samples, |sample, integer| sample.timestamp = integer as u64);
        match self.format {
            ValueFormat::Decimal { places } => {
                let factor = POWERS_OF_TEN[usize::from(places)];
                read_integers(&mut input, samples, |sample, integer| sample.value = integer as f64 / factor);
            }
            ValueFormat::Xor => {
                let mut codec = ValueCodec::new(0.0);
                for sample in samples {
                    sample.value = codec.read(&mut input).expect("the encoder writes valid windows");
                }
            }
            ValueFormat::Raw => {
                for sample in samples.iter_mut() {
                    sample.value = f64::from_bits(input.read(64));
                }
            }
        }
    }

    /// Returns the samples, with capacity for a full block and one more sample.
    pub(crate) fn decode(&self) -> Vec<Sample> {
        let mut samples = Vec::with_capacity(MAX_BLOCK_SAMPLES + 1);
        self.decode_into(&mut samples);
        samples
    }

    pub(crate) fn defrag(&mut self, defragger: &mut Defragger) {
        defrag_slice(&mut self.words, defragger);
    }
}

impl Summary {
    #[inline]
    fn include(&mut self, value: f64) {
        self.min = if value < self.min { value } else { self.min };
        self.max = if value > self.max { value } else { self.max };
        self.sum += value;
    }
}

/// Multiplies the values by a power of ten and stores the results in `integers`. Uses the lowest power for
/// which division restores every value bit for bit. Returns `None` if there is no such power.
fn scale_to_integers(samples: &[Sample], integers: &mut [i64]) -> Option<ValueFormat> {
    let places = POWERS_OF_TEN.iter().position(|factor| {
        samples.iter().zip(integers.iter_mut()).all(|(sample, integer)| {
            *integer = (sample.value * factor + 0.5f64.copysign(sample.value)) as i64;
            (*integer as f64 / factor).to_bits() == sample.value.to_bits()
        })
    })?;
    Some(ValueFormat::Decimal { places: places as u8 })
}

/// Writes the first integer and the lowest delta between adjacent integers. Then writes `delta - lowest` for
/// each delta, using the same bit width for all of these differences. For evenly spaced integers, that width
/// is 0. Both encoding and decoding use wrapping arithmetic.
fn write_integers(out: &mut BitWriter, integers: &[i64]) {
    let deltas = integers.windows(2).map(|pair| pair[1].wrapping_sub(pair[0]));
    let lowest = deltas.clone().min().unwrap_or(0);
    let excesses = deltas.map(|delta| delta.wrapping_sub(lowest) as u64);
    let width = 64 - excesses.clone().fold(0, |all, excess| all | excess).leading_zeros();
    write_signed(out, integers[0]);
    write_signed(out, lowest);
    out.write(u64::from(width), WIDTH_BITS);
    if width > 0 {
        for excess in excesses {
            out.write(excess, width);
        }
    }
}

#[inline]
fn read_integers(input: &mut BitReader<'_>, samples: &mut [Sample], store: impl Fn(&mut Sample, i64)) {
    let (mut integer, lowest) = (read_signed(input), read_signed(input));
    let width = input.read(WIDTH_BITS) as u32;
    store(&mut samples[0], integer);
    for sample in &mut samples[1..] {
        let excess = if width == 0 { 0 } else { input.read(width) };
        integer = integer.wrapping_add(lowest).wrapping_add_unsigned(excess);
        store(sample, integer);
    }
}

/// Writes a zigzag-encoded number, preceded by its width in bits. Numbers near zero therefore take few bits.
fn write_signed(out: &mut BitWriter, number: i64) {
    let zigzag = ((number << 1) ^ (number >> 63)) as u64;
    let width = 64 - zigzag.leading_zeros();
    out.write(u64::from(width), WIDTH_BITS);
    out.write(zigzag, width);
}

fn read_signed(input: &mut BitReader<'_>) -> i64 {
    let width = input.read(WIDTH_BITS) as u32;
    let zigzag = input.read(width);
    (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64)
}
