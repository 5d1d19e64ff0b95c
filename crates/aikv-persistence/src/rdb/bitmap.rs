//! Loads the Roaring bitmaps of Redis 8.12 as strings. A value is the length of the equivalent string, and
//! then the offsets of its set bits in the portable format of 64-bit Roaring.

use super::RdbErrorKind;
use super::input::{RdbInput, RdbResult};
use aikv_collections::blob::Blob;
use aikv_db::value::{Entry, NewKey, ValueType, string};
use aikv_sys::alloc::headroom::Request;
use roaring::RoaringTreemap;
use std::io::Read;

/// The default of `proto-max-bulk-len`, which also limits the offsets in Redis. All offsets fit in 32 bits.
const MAX_BYTES: u64 = 512 << 20;

/// Returns the reason why a bitmap of `len` bytes cannot become a string. A sparse one takes a few bytes in
/// the file, so the size of the input sets no limit.
pub(super) fn refusal(len: u64) -> Option<String> {
    let reason = if len > MAX_BYTES {
        "exceeds 512 MiB"
    } else if !(Request { has_written: true, ..Request::running() }).can_allocate(len as usize) {
        "does not fit in memory"
    } else {
        return None;
    };
    Some(format!(
        "The data has a compressed bitmap (Redis 8.12) that {reason} as a string of {len} bytes. On Redis, \
         move its offsets to a set, delete the bitmap, and save again"
    ))
}

pub(super) fn read<R: Read>(input: &mut RdbInput<R>, new_key: NewKey<'_>) -> RdbResult<Entry> {
    let len = input.length()?;
    let blob = input.with_string(|mut bytes| {
        let offsets = RoaringTreemap::deserialize_from(&mut bytes).ok().filter(|_| bytes.is_empty())?;
        refusal(len).map_or_else(|| expand(&offsets, len as usize).map(Ok), |reason| Some(Err(reason)))
    })?;
    let blob = blob.ok_or_else(|| input.corrupt("Invalid bitmap RDB payload"))?;
    let blob = blob.map_err(|reason| input.error(RdbErrorKind::Rejected(reason)))?;
    Ok(new_key.entry(ValueType::String, string::payload(blob.as_slice(), Some(&blob))))
}

/// Returns `None` if an offset is outside the string. Works on runs, because one run can span all the bits.
fn expand(offsets: &RoaringTreemap, len: usize) -> Option<Blob> {
    let mut blob = Blob::zeroed(len);
    let bytes = blob.make_mut();
    for (high_bits, bitmap) in offsets.bitmaps() {
        let mut runs = bitmap.iter();
        while let Some(run) = runs.next_range() {
            let (first, last) = (*run.start() as usize, *run.end() as usize);
            let (first_mask, last_mask) = (0xff_u8 >> (first % 8), 0xff_u8 << (7 - last % 8));
            match bytes.get_mut(first / 8..=last / 8).filter(|_| high_bits == 0)? {
                [head, middle @ .., tail] => {
                    *head |= first_mask;
                    middle.fill(0xff);
                    *tail |= last_mask;
                }
                one => *one.first_mut()? |= first_mask & last_mask,
            }
        }
    }
    Some(blob)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::format::kind;
    use crate::rdb::output::{Compression, RdbOutput};
    use crate::rdb::tests::limits;
    use crate::rdb::{dump, skim::skim};
    use aikv_sys::util::rng::Rng;

    fn payload(len: u64, offsets: &RoaringTreemap) -> Vec<u8> {
        let (mut out, mut portable) = (RdbOutput::new(Vec::new(), Compression::Off), Vec::new());
        offsets.serialize_into(&mut portable).unwrap();
        out.byte(kind::BITMAP);
        out.length(len);
        out.string(&portable);
        out.bytes(&[17, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        out.finish().unwrap().0
    }

    #[test]
    fn bitmap_loads_and_replicates_as_the_string_with_its_bits() {
        let mut rng = Rng::from_seed(33);
        for (len, runs, longest) in
            [(0, 0, 1), (1, 2, 3), (9, 3, 20), (40_000, 9_000, 2), (40_000, 4, 90_000)]
        {
            let (mut offsets, mut expected) = (RoaringTreemap::new(), vec![0_u8; len as usize]);
            for _ in 0..runs {
                let start = rng.below(len * 8);
                offsets.insert_range(start..(start + 1 + rng.below(longest)).min(len * 8));
            }
            for offset in &offsets {
                expected[offset as usize / 8] |= 0x80 >> (offset % 8);
            }
            let payload = payload(len, &offsets);
            let entry = dump::restore(&payload, b"k", None, &limits()).unwrap().unwrap();
            assert_eq!(string::bytes(&entry, &mut string::Digits::default()), expected);
            assert_eq!(dump::portable(&payload, &entry, Compression::Off).unwrap()[0], kind::STRING);
            let file =
                [&b"REDIS0017\x21\x01k"[..], &payload[1..payload.len() - 10], b"\xff", &[0; 8]].concat();
            assert_eq!(skim(&mut &file[..], &mut |_| {}).unwrap().keys, 1);
        }
    }

    #[test]
    fn offset_outside_the_length_is_damage() {
        for offset in [16, 1 << 32] {
            let error = dump::restore(&payload(2, &[offset].into()), b"k", None, &limits()).unwrap_err();
            assert!(matches!(error.kind, RdbErrorKind::Corrupt(_)), "{error}");
        }
    }

    #[test]
    fn bitmap_that_does_not_fit_is_refused_by_name() {
        aikv_sys::alloc::headroom::simulate(64 << 20);
        for (len, reason) in [(MAX_BYTES + 1, "exceeds 512 MiB"), (MAX_BYTES, "does not fit in memory")] {
            let payload = payload(len, &[7].into());
            assert!(dump::unsupported_type(&payload).unwrap().contains(reason));
            assert!(dump::restore(&payload, b"k", None, &limits()).unwrap_err().to_string().contains(reason));
        }
    }
}
