//! The checks of the coverage-guided fuzz targets. Each takes arbitrary bytes, and panics on a defect.
//! `tests/fuzz/rdb.rs` generates their seed corpus and runs them on it.

mod collections;

pub use collections::collections;

use aikv_config::Config;
use aikv_db::resp::QueryBuffer;
use aikv_db::resp::request::RequestLimits;
use aikv_db::value::digest::value_digest;
use aikv_db::value::json::{self, JsonPath};
use aikv_db::value::{EncodingLimits, Entry};
use aikv_persistence::aof::check::{AofChecker, CheckMode, CheckResult};
use aikv_persistence::aof::manifest::Manifest;
use aikv_persistence::rdb::read::{ChecksumMode, RejectReason};
use aikv_persistence::rdb::{AccessInfo, Compression, RdbLoadStatus, RdbLoader, RdbVisitor, dump};
use aikv_search::query::{self, Dialect, Params, ParseOptions};
use aikv_sys::budget::{Budget, BudgetLimits};
use std::sync::LazyLock;

/// The default encoding limits.
pub static DEFAULT_LIMITS: LazyLock<EncodingLimits> =
    LazyLock::new(|| EncodingLimits::from_config(&Config::default()));

/// Limits under which a few elements need the large encodings.
pub static TIGHT_LIMITS: LazyLock<EncodingLimits> = LazyLock::new(|| {
    let mut limits = *DEFAULT_LIMITS;
    limits.hash.max_listpack_entries = 4;
    limits.zset.max_listpack_entries = 4;
    limits.set.max_listpack_entries = 4;
    limits.set.max_intset_entries = 4;
    limits.list.fill = 4;
    limits
});

/// The requests in a byte stream must not depend on how the stream is split into reads.
pub fn resp(input: &[u8]) {
    assert_eq!(parse_requests(input, usize::MAX), parse_requests(input, 1 + input.len() % 7));
}

fn parse_requests(input: &[u8], read_bytes: usize) -> Vec<Vec<Vec<u8>>> {
    let (mut buffer, mut requests) = (QueryBuffer::new(), Vec::new());
    for read in input.chunks(read_bytes) {
        buffer.feed(read);
        loop {
            buffer.parse(RequestLimits { bulk_bytes_max: 1 << 20, unauthenticated: false });
            while let Some(request) = buffer.next_request() {
                requests.push(buffer.args(request).iter().map(<[u8]>::to_vec).collect());
            }
            if buffer.take_error().is_some() {
                return requests;
            }
            if !buffer.has_more() {
                break;
            }
        }
    }
    requests
}

/// Each value that is loaded from an RDB file must survive `DUMP` and `RESTORE`.
pub fn rdb(input: &[u8]) {
    for entry in &load_rdb(input, &TIGHT_LIMITS, 100) {
        assert_round_trips(entry, &DEFAULT_LIMITS);
    }
}

/// Returns the entries that precede the first error.
pub fn load_rdb(file: &[u8], limits: &EncodingLimits, step_bytes: u64) -> Vec<Entry> {
    let mut collector = EntryCollector { entries: Vec::new() };
    let mut loader = RdbLoader::new(file, *limits, ChecksumMode::Skip);
    while let Ok(RdbLoadStatus::More) = loader.step(&mut collector, step_bytes) {}
    collector.entries
}

/// A payload that `RESTORE` accepts must survive `DUMP` and another `RESTORE`.
pub fn restore(input: &[u8]) {
    if let Ok(Some(entry)) = dump::restore(input, b"k", None, &DEFAULT_LIMITS) {
        assert_round_trips(&entry, &TIGHT_LIMITS);
    }
}

/// A file that `aikv check aof --fix` has repaired must be valid. The checker uses the server's AOF reader.
pub fn aof(input: &[u8]) {
    // A valid manifest would make the checker open the files that it names.
    if Manifest::parse(input).is_ok() {
        return;
    }
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("appendonly.aof");
    std::fs::write(&path, input).expect("write the file");
    let check = |mode| AofChecker::new(mode, &mut std::io::sink(), &mut || true).run(&path).ok();
    if check(CheckMode::Fix) == Some(CheckResult::Valid) {
        assert_eq!(check(CheckMode::ReadOnly), Some(CheckResult::Valid));
    }
}

/// A search query must give a tree or a printable error in each dialect.
pub fn query(input: &[u8]) {
    let params = &Params::from_pairs(&["v", "aaaabbbb", "k", "3", "p", "POINT(1 1)"]).expect("pairs");
    for dialect in (1..=4).filter_map(Dialect::from_number) {
        let options =
            ParseOptions { dialect, params, is_stop_word: &|word| word == "a", max_depth: usize::MAX };
        assert!(query::parse(input, &options).err().is_none_or(|error| !error.to_string().is_empty()));
    }
}

/// The input is a path, a line break and a document. Writes must find only the nodes that reads find.
pub fn jsonpath(input: &[u8]) {
    let Some((path, document)) = str::from_utf8(input).ok().and_then(|text| text.split_once('\n')) else {
        return;
    };
    let Ok(path) = JsonPath::parse(&json::path::from_any_syntax(path)) else { return };
    let Ok(root) = json::parse(document) else { return };
    let budget = Budget::new(BudgetLimits { memory_bytes: Some(64 << 20), steps: 100_000 });
    let Ok(selected) = path.select(&root, &budget) else { return };
    for (location, _) in path.locate(&root, &budget, |_| true).unwrap_or_default() {
        let node = location.resolve(&root).expect("a located node exists");
        // The element of a packed array has no address.
        let is_packed = matches!(node, std::borrow::Cow::Owned(_));
        assert!(selected.iter().any(|other| std::ptr::eq(&**other, &*node) || (is_packed && *other == node)));
    }
}

/// A visitor that collects the loaded entries.
struct EntryCollector {
    entries: Vec<Entry>,
}

impl RdbVisitor for EntryCollector {
    fn on_select_db(&mut self, _: u64) -> Result<(), RejectReason> {
        Ok(())
    }

    fn on_entry(&mut self, entry: Entry, _: AccessInfo) -> Result<(), RejectReason> {
        self.entries.push(entry);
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
        Err(RejectReason::other("no modules"))
    }
}

/// Asserts that a loaded value survives a `DUMP` and `RESTORE` round trip.
pub fn assert_round_trips(entry: &Entry, limits: &EncodingLimits) {
    let payload = dump::dump(entry, Compression::Off);
    let restored =
        dump::restore(&payload, entry.key(), None, limits).expect("a dumped value can be restored");
    let mut restored = restored.expect("the value is not empty");
    restored.set_expiry(entry.expiry());
    assert_eq!(value_digest(&restored), value_digest(entry));
}
