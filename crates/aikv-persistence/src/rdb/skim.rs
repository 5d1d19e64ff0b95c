//! Verifies the structure and the checksum of an RDB without building its values, so that a key of any size
//! needs little memory. The contents of strings, which include listpacks, are covered only by the checksum.

use super::decode::{ElementLayout, layout_of, read_text_score};
use super::format::{RdbFormat, RdbType, kind as types};
use super::input::{RdbInput, RdbResult};
use super::read::{ChecksumMode, RejectReason};
use super::{AccessInfo, RdbErrorKind, RdbLoadStatus, RdbLoader, RdbVisitor, array, module_value, stream};
use aikv_config::Config;
use aikv_db::value::{EncodingLimits, Entry};
use std::io::Read;

/// The result of [`skim`].
#[derive(Default)]
pub struct RdbSummary {
    /// The version of the format.
    pub version: String,
    /// The number of keys, including expired ones.
    pub keys: u64,
    /// The size of the RDB, without the zeros that may pad its file.
    pub bytes: u64,
}

/// Reads `source` to its end, and passes the name of each key to `on_key`.
///
/// # Errors
/// Fails unless `source` yields exactly one intact RDB.
pub fn skim(source: &mut dyn Read, on_key: &mut dyn FnMut(&[u8])) -> RdbResult<RdbSummary> {
    let limits = EncodingLimits::from_config(&Config::default());
    let mut loader = RdbLoader::new(source, limits, ChecksumMode::Verify);
    let mut visitor = Skimmer { summary: RdbSummary::default(), on_key };
    while loader.step(&mut visitor, u64::MAX)? == RdbLoadStatus::More {}
    visitor.summary.bytes = loader.position();
    loader.expect_end().map(|()| visitor.summary)
}

pub(super) struct Skimmer<'a> {
    pub(super) summary: RdbSummary,
    pub(super) on_key: &'a mut dyn FnMut(&[u8]),
}

impl RdbVisitor for Skimmer<'_> {
    const NEEDS_VALUES: bool = false;

    fn on_header(&mut self, format: RdbFormat) {
        self.summary.version = format.to_string();
    }

    fn on_key_start(&mut self, _: RdbType, key: &[u8]) {
        self.summary.keys += 1;
        (self.on_key)(key);
    }

    fn on_select_db(&mut self, _: u64) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_entry(&mut self, _: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_empty_key(&mut self, _: &[u8]) {}

    fn on_function_library(&mut self, _: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_module_aux(&mut self, _: &str) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_unknown_module_value(&mut self, _: &str, _: &[u8]) -> Result<(), RejectReason> {
        Ok(())
    }
}

pub(super) fn skip_value<R: Read>(input: &mut RdbInput<R>, rdb_type: RdbType) -> RdbResult<()> {
    if rdb_type.number == types::MODULE_2 {
        input.length()?;
        return module_value::skip(input);
    }
    let Some((_, layout)) = layout_of(rdb_type) else {
        return Err(input.error(RdbErrorKind::unknown("encoding type", rdb_type.number)));
    };
    if matches!(
        rdb_type.number,
        types::HASH_METADATA | types::HASH_LISTPACK_EX | types::SET_METADATA | types::SET_LISTPACK_EX
    ) {
        input.fixed64()?;
    }
    if rdb_type.number == types::BITMAP {
        input.length()?;
    }
    let count = if layout == ElementLayout::None { 1 } else { input.length()? };
    if layout == ElementLayout::ArrayElements {
        return array::skip_elements(input, count);
    }
    (0..count).try_for_each(|_| skip_element(input, layout))?;
    if layout == ElementLayout::StreamNodes { stream::skip_metadata(input, rdb_type.number) } else { Ok(()) }
}

fn skip_element<R: Read>(input: &mut RdbInput<R>, layout: ElementLayout) -> RdbResult<()> {
    if matches!(
        layout,
        ElementLayout::Nodes | ElementLayout::ExpiringFields { .. } | ElementLayout::ExpiringMembers { .. }
    ) {
        input.length()?;
    }
    input.skip_string()?;
    if layout.has_values() || layout == ElementLayout::StreamNodes {
        input.skip_string()?;
    }
    match layout {
        ElementLayout::TextScores => read_text_score(input).map(|score| input.probe_number(score)),
        ElementLayout::BinaryScores => input.fixed64().map(|bits| input.probe_number(f64::from_bits(bits))),
        ElementLayout::ValkeyExpiringFields => input.fixed64().map(drop),
        _ => Ok(()),
    }
}
