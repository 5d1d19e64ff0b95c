//! Searches an RDB or a `DUMP` payload for a text. The search sees the strings as the reader decodes them,
//! and builds no values, so it covers every type, and also stream entries that are flagged as deleted.

use super::dump::{FOOTER_BYTES, PayloadChecksum, format_of, verify};
use super::format::{RdbType, opcode};
use super::input::{RdbInput, RdbResult};
use super::read::ChecksumMode;
use super::skim::{RdbSummary, Skimmer, skip_value};
use super::template::{self, Templates};
use super::{RdbLoadStatus, RdbLoader, legacy};
use aikv_collections::{intset, listpack};
use aikv_config::Config;
use aikv_db::value::{EncodingLimits, NewKey};
use memchr::memmem::Finder;
use std::io::{self, Cursor, Read};
use std::sync::Arc;

/// A text to search for, and whether it has been seen.
#[derive(Clone)]
pub struct Probe {
    spellings: Arc<[Finder<'static>]>,
    can_be_number: bool,
    is_found: bool,
}

impl Probe {
    /// Any of the `spellings` counts as the text.
    pub fn new(spellings: &[Vec<u8>]) -> Probe {
        Probe {
            can_be_number: spellings
                .iter()
                .any(|text| text.iter().all(|byte| b"-.0123456789".contains(byte))),
            spellings: spellings.iter().map(|text| Finder::new(text).into_owned()).collect(),
            is_found: false,
        }
    }

    pub(crate) fn max_len(&self) -> usize {
        self.spellings.iter().map(|finder| finder.needle().len()).max().unwrap_or(0)
    }

    pub(crate) fn is_in(&self, bytes: &[u8]) -> bool {
        self.spellings.iter().any(|finder| finder.find(bytes).is_some())
    }

    pub(super) fn search_number(&mut self, number: impl std::fmt::Display) {
        self.is_found |= self.can_be_number && self.is_in(number.to_string().as_bytes());
    }

    /// A packed collection has its strings as they are, but its integers in binary.
    pub(super) fn search_string(&mut self, bytes: &[u8]) {
        self.is_found |= self.is_in(bytes);
        if self.is_found || !self.can_be_number {
            return;
        }
        let mut numbers =
            Vec::from_iter(intset::is_valid(bytes).then(|| intset::iter(bytes)).into_iter().flatten());
        listpack::validate_and_normalize_with(bytes, |value| numbers.extend(value.as_int()));
        numbers.extend(legacy::parse_ziplist(bytes).into_iter().flatten().filter_map(|value| value.as_int()));
        self.is_found = numbers.into_iter().any(|n| self.is_in(itoa::Buffer::new().format(n).as_bytes()));
    }

    /// Passes the key of each record that has the text to `on_match`, or `None` for a record of no key, such
    /// as a library. Returns the input after the RDB.
    pub(crate) fn search_rdb<R: Read>(
        &self,
        source: R,
        on_match: &mut dyn FnMut(Option<&[u8]>),
    ) -> RdbResult<io::Chain<Cursor<Vec<u8>>, R>> {
        let mut loader = RdbLoader::new(source, limits(), ChecksumMode::Verify);
        loader.input.probe = Some(self.clone());
        let mut key = Vec::new();
        loop {
            let on_key = &mut |name: &[u8]| name.clone_into(&mut key);
            let mut visitor = Skimmer { summary: RdbSummary::default(), on_key };
            let status = loader.step(&mut visitor, 1);
            let has_key = visitor.summary.keys > 0;
            if loader.input.probe.as_mut().is_some_and(|probe| std::mem::take(&mut probe.is_found)) {
                on_match(has_key.then_some(&key[..]));
            }
            if status? == RdbLoadStatus::Done {
                let (source, buffered) = loader.into_source();
                return Ok(Cursor::new(buffered).chain(source));
            }
        }
    }

    /// Searches the argument of a command, and decodes the argument if it has the checksum of a payload.
    pub(crate) fn is_in_argument(&self, argument: &[u8]) -> RdbResult<bool> {
        let is_found = self.is_in(argument);
        // The high byte of the version is 0, which spares most arguments the checksum.
        let may_be_payload = argument.len() > FOOTER_BYTES && argument[argument.len() - 9] == 0;
        if is_found || !may_be_payload || !verify(argument, PayloadChecksum::Verify) {
            return Ok(is_found);
        }
        let mut input = RdbInput::from_payload(&argument[..argument.len() - FOOTER_BYTES]);
        input.probe = Some(self.clone());
        let (format, key) = (format_of(argument), NewKey { key: b"", expiry: None });
        let mut result = Ok(());
        while result.is_ok() && input.buffered() > 0 {
            result = match input.byte()? {
                opcode::FUNCTION => input.skip_string(),
                number if template::is_record(format, number) => {
                    Templates::default().read_hash(&mut input, number, key, &limits()).map(drop)
                }
                number => skip_value(&mut input, RdbType { number, flavor: format.flavor }),
            };
        }
        // Any value that ends with zeros passes as a payload without a checksum.
        let result = if argument.ends_with(&[0; 8]) { Ok(()) } else { result };
        result.map(|()| input.probe.is_some_and(|probe| probe.is_found))
    }
}

fn limits() -> EncodingLimits {
    EncodingLimits::from_config(&Config::default())
}
