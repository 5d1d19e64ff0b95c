//! Counts error replies by code (`ERR`, `WRONGTYPE`, ...) for INFO errorstats. Scripts can create arbitrary
//! codes, so the number of distinct codes is limited.

use std::collections::BTreeMap;

/// Maximum number of distinct codes. As in Redis, exceeding it disables counting until CONFIG RESETSTAT.
const CODES_MAX: usize = 128;

/// Returns true if the byte can be part of an INFO field name.
fn is_safe(byte: &u8) -> bool {
    byte.is_ascii_graphic() && !b":#,=".contains(byte)
}

/// Error reply counts by error code.
#[derive(Default)]
pub struct ErrorStats {
    codes: BTreeMap<Vec<u8>, u64>,
    disabled: bool,
}

impl ErrorStats {
    /// Counts an error reply. If `code` is new and there are already `CODES_MAX` codes, disables counting and
    /// returns the previous counts.
    pub(crate) fn count(&mut self, code: &[u8]) -> Option<BTreeMap<Vec<u8>, u64>> {
        if let Some(n) = self.codes.get_mut(code) {
            *n += 1;
        } else if !code.iter().all(is_safe) {
            // Replace the unsafe bytes before counting. If they were replaced only for output, two different
            // codes could appear in INFO as two lines with the same name.
            let safe: Vec<u8> = code.iter().map(|byte| if is_safe(byte) { *byte } else { b'_' }).collect();
            return self.count(&safe);
        } else if !self.disabled {
            if self.codes.len() >= CODES_MAX {
                let off = BTreeMap::from([(b"ERRORSTATS_DISABLED".to_vec(), 1)]);
                self.disabled = true;
                return Some(std::mem::replace(&mut self.codes, off));
            }
            self.codes.insert(code.to_vec(), 1);
        }
        None
    }

    /// Iterates over the codes and their counts, sorted by code.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.codes.iter().map(|(code, n)| (code.as_slice(), *n))
    }

    /// Clears the counts and enables counting again.
    pub(crate) fn reset(&mut self) {
        *self = ErrorStats::default();
    }
}
