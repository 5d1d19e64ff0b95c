//! Implements `aikv check rdb`, the counterpart of `redis-check-rdb`. The check decodes and discards every
//! key, then reports a summary of the contents. If the RDB is corrupt, the report also has the offset of
//! the error and the key that was being read.

use super::format::{RdbFormat, RdbType};
use super::read::{AccessInfo, ChecksumMode, RdbLoadStatus, RdbLoader, RdbVisitor, RejectReason};
use super::write::AIKV_AUX_FIELD;
use aikv_db::search::saved::SavedCatalog;
use aikv_db::value::{EncodingLimits, Entry};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};

/// The outcome of [`check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbCheckResult {
    /// The RDB is complete and well formed.
    Valid,
    /// The RDB is corrupt or cannot be read.
    Corrupt,
}

/// A visitor that counts keys and writes the report.
struct Checker<'a> {
    out: &'a mut dyn Write,
    /// The first error from writing the report. No further lines are written after an error.
    write_result: io::Result<()>,
    /// The RDB offset shown in the next report line.
    offset: u64,
    now_ms: i64,
    activity: &'static str,
    key: Option<(Vec<u8>, RdbType)>,
    keys: BTreeMap<RdbType, u64>,
    volatile: u64,
    expired: u64,
    empty_keys: u64,
    libraries: u64,
    module_keys: u64,
    is_from_aikv: bool,
}

impl<'a> Checker<'a> {
    fn new(out: &'a mut dyn Write, now_ms: i64) -> Checker<'a> {
        Checker {
            out,
            write_result: Ok(()),
            offset: 0,
            now_ms,
            activity: "start",
            key: None,
            keys: BTreeMap::new(),
            volatile: 0,
            expired: 0,
            empty_keys: 0,
            libraries: 0,
            module_keys: 0,
            is_from_aikv: false,
        }
    }

    fn report_at_offset(&mut self, text: &str) {
        let line = format!("[offset {}] {text}\n", self.offset);
        if self.write_result.is_ok() {
            self.write_result = self.out.write_all(line.as_bytes());
        }
    }

    fn info(&mut self, tag: &str, text: &str) {
        if self.write_result.is_ok() {
            self.write_result = writeln!(self.out, "[{tag}] {text}");
        }
    }

    fn report_summary(&mut self) {
        let keys: u64 = self.keys.values().sum();
        self.info("info", &format!("{keys} keys read"));
        for (rdb_type, count) in std::mem::take(&mut self.keys) {
            self.info("info", &format!("{count} of type {}", rdb_type.name()));
        }
        self.info("info", &format!("{} expires", self.volatile));
        self.info("info", &format!("{} already expired", self.expired));
        let others = [
            (self.empty_keys, "empty keys skipped"),
            (self.libraries, "function libraries"),
            (self.module_keys, "module values that AiKv cannot load"),
        ];
        for (count, label) in others.into_iter().filter(|(count, _)| *count > 0) {
            self.info("info", &format!("{count} {label}"));
        }
    }

    fn report_error(&mut self, error: &super::RdbError) {
        self.info("info", "--- RDB ERROR DETECTED ---");
        self.offset = error.offset;
        self.report_at_offset(&error.kind.to_string());
        self.info("additional info", &format!("While doing: {}", self.activity));
        if let Some((key, rdb_type)) = self.key.take() {
            self.info("additional info", &format!("Reading key '{}'", String::from_utf8_lossy(&key)));
            self.info("additional info", &format!("Reading type {} ({})", rdb_type.number, rdb_type.name()));
        }
    }
}

impl RdbVisitor for Checker<'_> {
    fn on_header(&mut self, format: RdbFormat) {
        let suffix = if format.is_newer_than_known() {
            ", which is newer than the latest supported version"
        } else {
            ""
        };
        self.report_at_offset(&format!("RDB version {format}{suffix}"));
        self.activity = "read-opcode";
    }

    fn on_aux_field(&mut self, name: &[u8], value: &[u8]) -> Result<(), RejectReason> {
        let is_version = name == AIKV_AUX_FIELD.as_bytes();
        self.is_from_aikv |= is_version;
        // AiKv's other fields hold password hashes and key names.
        let value = if name.starts_with(b"aikv-") && !is_version { b"(hidden)" } else { value };
        let text = String::from_utf8_lossy;
        self.report_at_offset(&format!("AUX FIELD {} = '{}'", text(name), text(value)));
        Ok(())
    }

    fn on_select_db(&mut self, db: u64) -> Result<(), RejectReason> {
        self.report_at_offset(&format!("Selecting DB ID {db}"));
        Ok(())
    }

    fn on_key_start(&mut self, rdb_type: RdbType, key: &[u8]) {
        self.key = Some((key.to_vec(), rdb_type));
        self.activity = "read-object-value";
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        self.activity = "read-opcode";
        if let Some((_, rdb_type)) = self.key.take() {
            *self.keys.entry(rdb_type).or_default() += 1;
        }
        self.volatile += u64::from(entry.expiry().is_some());
        self.expired += u64::from(entry.expiry().is_some_and(|at| at < self.now_ms));
        Ok(())
    }

    fn on_empty_key(&mut self, _: &[u8]) {
        self.key = None;
        self.empty_keys += 1;
    }

    fn on_function_library(&mut self, _: &[u8]) -> Result<(), RejectReason> {
        self.libraries += 1;
        Ok(())
    }

    fn on_search_catalog(&mut self, catalog: SavedCatalog) -> Result<(), RejectReason> {
        for index in &catalog.indexes {
            self.report_at_offset(&format!(
                "SEARCH INDEX '{}' in DB {}",
                index.name.escape_ascii(),
                index.db
            ));
        }
        catalog.validate(usize::MAX).map_err(RejectReason::other)
    }

    fn on_module_aux(&mut self, module: &str) -> Result<(), RejectReason> {
        self.report_at_offset(&format!("MODULE AUX for '{module}'"));
        Ok(())
    }

    fn on_unknown_module_value(&mut self, _: &str, _: &[u8]) -> Result<(), RejectReason> {
        self.key = None;
        self.module_keys += 1;
        Ok(())
    }
}

/// Validates an RDB and writes a report to `out`. `limits` selects the encodings of the temporary values, and
/// `now_ms` (Unix time in ms) determines which keys count as expired.
///
/// # Errors
/// Returns an error only if writing the report fails. A read error yields [`RdbCheckResult::Corrupt`].
pub fn check(
    source: impl Read,
    name: &str,
    limits: EncodingLimits,
    now_ms: i64,
    out: &mut dyn Write,
) -> io::Result<RdbCheckResult> {
    let mut checker = Checker::new(out, now_ms);
    checker.report_at_offset(&format!("Checking RDB file {name}"));
    let mut loader = RdbLoader::new(source, limits, ChecksumMode::Verify);
    let verdict = loop {
        checker.offset = loader.position();
        match loader.step(&mut checker, 1) {
            Ok(RdbLoadStatus::More) => {}
            Ok(RdbLoadStatus::Done) => {
                checker.offset = loader.position();
                let message = if loader.has_checksum() { "Checksum OK" } else { "RDB file has no checksum" };
                checker.report_at_offset(message);
                checker.report_at_offset("\\o/ RDB looks OK! \\o/");
                break RdbCheckResult::Valid;
            }
            Err(error) => {
                checker.report_error(&error);
                break RdbCheckResult::Corrupt;
            }
        }
    };
    checker.report_summary();
    checker.write_result.map(|()| verdict)
}

/// Returns true if the RDB has a key that has not expired. Reads only as far as the first such key.
pub fn has_live_key(source: impl Read, limits: EncodingLimits, now_ms: i64) -> bool {
    let mut out = io::sink();
    let mut checker = Checker::new(&mut out, now_ms);
    let mut loader = RdbLoader::new(source, limits, ChecksumMode::Skip);
    while let Ok(RdbLoadStatus::More) = loader.step(&mut checker, 1) {
        if checker.keys.values().sum::<u64>() > checker.expired {
            return true;
        }
    }
    false
}

/// Returns true if AiKv has produced the RDB. Reads only the first aux fields, so the rest may be missing.
pub(crate) fn is_from_aikv(source: impl Read, limits: EncodingLimits) -> bool {
    const HEAD_BYTES: u64 = 256;
    let mut out = io::sink();
    let mut checker = Checker::new(&mut out, 0);
    let mut loader = RdbLoader::new(source.take(HEAD_BYTES), limits, ChecksumMode::Skip);
    let _cut_short = loader.step(&mut checker, HEAD_BYTES);
    checker.is_from_aikv
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::tests::{options, random_keyspace, save};
    use aikv_sys::util::rng::Rng;

    fn report(file: &[u8]) -> (RdbCheckResult, String) {
        let mut out = Vec::new();
        let limits = EncodingLimits::from_config(&aikv_config::Config::default());
        let verdict = check(file, "x.rdb", limits, i64::MAX, &mut out).unwrap();
        (verdict, String::from_utf8(out).unwrap())
    }

    #[test]
    fn valid_file_is_summarized() {
        let (file, _) = save(&random_keyspace(&mut Rng::from_seed(21), 40), &options());
        let (verdict, text) = report(&file);
        assert_eq!(verdict, RdbCheckResult::Valid);
        for line in ["Checking RDB file x.rdb", "AUX FIELD redis-ver = '7.4.1'", "Selecting DB ID 3"] {
            assert!(text.contains(line), "{text}");
        }
        let end = format!("[offset {}] \\o/ RDB looks OK! \\o/\n[info] 40 keys read\n", file.len());
        assert!(text.contains(&end) && text.contains("1 function libraries"), "{text}");
    }

    #[test]
    fn corruption_is_reported_with_its_location() {
        let (file, _) = save(&random_keyspace(&mut Rng::from_seed(22), 5), &options());
        let (verdict, text) = report(&file[..file.len() - 10]);
        assert_eq!(verdict, RdbCheckResult::Corrupt);
        assert!(text.contains("Unexpected end of the data") && text.contains("Reading key 'key:"), "{text}");
        let mut bad_checksum = file.clone();
        *bad_checksum.last_mut().unwrap() ^= 1;
        assert!(report(&bad_checksum).1.contains("RDB CRC error"));
        assert!(report(b"REDIX0010").1.contains("Wrong signature"));
        assert!(report(b"").1.contains("Unexpected end"));
    }
}
