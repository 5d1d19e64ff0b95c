//! The compression of "Gorilla: A Fast, Scalable, In-Memory Time Series Database" (Pelkonen et al., 2015),
//! with the parameters that RedisTimeSeries uses in its files.

use crate::bits::{BitReader, BitWriter};

/// The bit widths available for storing the difference between two consecutive timestamp deltas. Each
/// difference is preceded by zero to six bits with the value 1. The number of these bits is the index into
/// this table.
const CHANGE_WIDTHS: [u32; 7] = [0, 5, 8, 11, 15, 32, 64];
const LEADING_BITS: u32 = 5;
const LENGTH_BITS: u32 = 6;

/// The state of an encoder or decoder of timestamps. The encoding stores the difference between each delta
/// and the previous delta.
#[derive(Clone, Copy, Default)]
pub(crate) struct TimestampCodec {
    pub(crate) previous: u64,
    pub(crate) delta: i64,
}

impl TimestampCodec {
    pub(crate) fn new(first: u64) -> TimestampCodec {
        TimestampCodec { previous: first, delta: 0 }
    }

    pub(crate) fn write(&mut self, out: &mut BitWriter, timestamp: u64) {
        let delta = timestamp.wrapping_sub(self.previous) as i64;
        let change = delta.wrapping_sub(self.delta);
        let last = CHANGE_WIDTHS.len() - 1;
        let fits = |width: &u32| sign_extend(change as u64, *width) == change;
        let index = CHANGE_WIDTHS.iter().position(fits).unwrap_or(last);
        out.write((1 << index) - 1, last.min(index + 1) as u32);
        out.write(change as u64, CHANGE_WIDTHS[index]);
        *self = TimestampCodec { previous: timestamp, delta };
    }

    pub(crate) fn read(&mut self, input: &mut BitReader<'_>) -> u64 {
        let width = CHANGE_WIDTHS[(1..CHANGE_WIDTHS.len()).take_while(|_| input.read_flag()).count()];
        self.delta = self.delta.wrapping_add(sign_extend(input.read(width), width));
        self.previous = self.previous.wrapping_add_signed(self.delta);
        self.previous
    }
}

fn sign_extend(bits: u64, width: u32) -> i64 {
    if width == 0 { 0 } else { ((bits << (64 - width)) as i64) >> (64 - width) }
}

/// The state of an encoder or decoder of values. The encoding stores the XOR of each value with the previous
/// value.
#[derive(Clone, Copy)]
pub(crate) struct ValueCodec {
    pub(crate) previous: u64,
    /// Only a range of the bits of the XOR is stored. This range is called the window. `leading` counts the
    /// zero bits above the window, and `trailing` counts the zero bits below it. The sum of the two is at
    /// most 64.
    pub(crate) leading: u32,
    pub(crate) trailing: u32,
}

impl ValueCodec {
    pub(crate) fn new(first: f64) -> ValueCodec {
        ValueCodec { previous: first.to_bits(), leading: 32, trailing: 32 }
    }

    fn window(&self) -> u32 {
        64 - self.leading - self.trailing
    }

    pub(crate) fn write(&mut self, out: &mut BitWriter, value: f64) {
        let xor = value.to_bits() ^ self.previous;
        self.previous = value.to_bits();
        if xor == 0 {
            return out.write(0, 1);
        }
        let (leading, trailing) = (xor.leading_zeros().min((1 << LEADING_BITS) - 1), xor.trailing_zeros());
        let length = 64 - leading - trailing;
        let fits_window = leading >= self.leading && trailing >= self.trailing;
        if fits_window && self.window() < LEADING_BITS + LENGTH_BITS + length {
            out.write(0b01, 2);
        } else {
            out.write(0b11, 2);
            out.write(u64::from(leading), LEADING_BITS);
            out.write(u64::from(length - 1), LENGTH_BITS);
            (self.leading, self.trailing) = (leading, trailing);
        }
        out.write(xor >> self.trailing, self.window());
    }

    /// Returns `None` if the stream describes a window of more than 64 bits.
    #[inline]
    pub(crate) fn read(&mut self, input: &mut BitReader<'_>) -> Option<f64> {
        if input.read_flag() {
            if input.read_flag() {
                let leading = input.read(LEADING_BITS) as u32;
                self.trailing = 64u32.checked_sub(leading + input.read(LENGTH_BITS) as u32 + 1)?;
                self.leading = leading;
            }
            self.previous ^= input.read(self.window()) << self.trailing;
        }
        Some(f64::from_bits(self.previous))
    }
}
