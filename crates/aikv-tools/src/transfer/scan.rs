//! Reads a server that refuses replication, as most managed services do, with SCAN, DUMP and PTTL.

use super::selection::Selection;
use super::snapshot::SnapshotWriter;
use super::source::SourceReport;
use super::target::show_key;
use super::{ToolResult, count, report, warn};
use crate::connection::{Connection, Value};
use crate::layout::Info;
use crate::loss::Loss;
use aikv_config::Config;
use aikv_db::resp::push_request;
use aikv_db::value::{EncodingLimits, Entry};
use aikv_persistence::rdb::dump::{self, PayloadChecksum};
use aikv_persistence::rdb::items::Item;
use aikv_sys::clock::Clock;
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_128;

/// The intended size of the replies to one pipeline, which the source may have to buffer.
const PIPELINE_BYTES: usize = 8 << 20;
const MAX_PIPELINE_KEYS: usize = 512;
/// A source that evicts is warned about from this use of its `maxmemory`.
const NEARLY_FULL_PERCENT: u64 = 75;

/// The treatment of a source that evicts or takes writes during the scan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LiveSource {
    Refuse,
    /// `--allow-live-source`.
    Allow,
}

/// Notices changes of the source, which a scan misses. The replies to DUMP can themselves cause evictions.
struct SourceWatch {
    live_source: LiveSource,
    /// The INFO of the last poll.
    info: Info,
    /// The INFO fields that are absent, or whose rise was warned about.
    doubts: BTreeSet<&'static str>,
}

impl SourceWatch {
    const EVICTIONS: &str = "evicted_keys";
    const WRITES: &str = "rdb_changes_since_last_save";

    fn start(link: &mut Connection, live_source: LiveSource) -> ToolResult<SourceWatch> {
        let (info, address) = (Info::fetch(link)?, link.address());
        let percent = info.number("used_memory").saturating_mul(100).checked_div(info.number("maxmemory"));
        if let Some(percent @ NEARLY_FULL_PERCENT..) = percent
            && info.eviction_policy() != "noeviction"
        {
            warn(&format!(
                "{address} is {percent}% full, so the scan can make it evict keys before they are copied. \
                 Give it more memory, or the policy noeviction"
            ));
        }
        let mut doubts = BTreeSet::from([Self::EVICTIONS, Self::WRITES]);
        doubts.retain(|field| info.field(field).is_empty());
        for field in &doubts {
            warn(&format!("the source {address} could not be checked, because its INFO has no {field}"));
        }
        Ok(SourceWatch { live_source, info, doubts })
    }

    fn poll(&mut self, link: &mut Connection) -> ToolResult<()> {
        let before = std::mem::replace(&mut self.info, Info::fetch(link)?);
        if let evicted @ 1.. =
            self.info.number(Self::EVICTIONS).saturating_sub(before.number(Self::EVICTIONS))
        {
            let finding =
                format!("has evicted {}, which may now be on neither server", count(evicted, "key"));
            self.report(Self::EVICTIONS, &finding, "Give it more memory or the policy noeviction")?;
        }
        if self.info.has_writes_since(&before) {
            self.report(Self::WRITES, "takes writes, which the copy may lack", "Stop the writers")?;
        }
        Ok(())
    }

    fn report(&mut self, field: &'static str, finding: &str, remedy: &str) -> ToolResult<()> {
        if self.live_source == LiveSource::Refuse {
            return Err(format!(
                "the source {finding}. {remedy}, and import again with --replace. For a cache, add \
                 --allow-live-source"
            ));
        }
        if self.doubts.insert(field) {
            warn(&format!("the source {finding}"));
        }
        Ok(())
    }
}

/// Copies the selected keys and the functions.
pub(super) fn copy(
    mut link: Connection,
    selection: &Selection,
    live_source: LiveSource,
    mut writer: SnapshotWriter<'_>,
) -> ToolResult<SourceReport> {
    let watch = SourceWatch::start(&mut link, live_source)?;
    if !selection.is_filtered() {
        copy_functions(&mut link, &watch.info, selection.loss, &mut writer)?;
    }
    // The indexes that can be listed are looked for on the target.
    if !selection.has_only_keys()
        && Info::fetch_search(&mut link)?.number("search_number_of_indexes") > 0
        && link.try_call(&[b"FT._LIST"])?.error().is_some()
    {
        writer.record_omission("a scan copies no search indexes. Run FT.CREATE on the target".to_owned());
    }
    // A proxy may leave the databases out of INFO.
    let databases: BTreeSet<u64> = watch.info.databases().chain([0]).collect();
    let limits = EncodingLimits::from_config(&Config::default());
    let mut scanner = Scanner { link, watch, limits, clock: Clock::real(), pipeline_keys: 1, vanished: 0 };
    for db in databases.into_iter().filter(|db| selection.has_db(*db)) {
        scanner.copy_database(db, selection, &mut writer)?;
    }
    let mut result = writer.finish()?;
    scanner.watch.poll(&mut scanner.link)?;
    result.is_doubtful = !scanner.watch.doubts.is_empty();
    report(&format!(
        "Not copied from {}: {} keys that expired or were deleted during the scan, later writes, search \
         indexes and dictionaries, cached scripts, users and options.",
        scanner.link.address(),
        scanner.vanished
    ));
    Ok(result)
}

fn copy_functions(
    link: &mut Connection,
    info: &Info,
    loss: Loss,
    writer: &mut SnapshotWriter<'_>,
) -> ToolResult<()> {
    match fetch_libraries(link)? {
        Ok(libraries) => libraries.iter().try_for_each(|code| writer.write(Item::Library(code))),
        Err(_) if info.number("number_of_libraries") == 0 => Ok(()),
        Err(error) => loss.omit(&format!(
            "its functions cannot be copied: {error}. Allow FUNCTION LIST, or load them yourself"
        )),
    }
}

/// Returns the code of each library, or the reason why the source gives none.
fn fetch_libraries(link: &mut Connection) -> ToolResult<Result<Vec<Vec<u8>>, String>> {
    if let Value::Bytes(payload) = link.try_call(&[b"FUNCTION", b"DUMP"])?
        && let Ok(libraries) = dump::restore_libraries(&payload)
    {
        return Ok(Ok(libraries));
    }
    let code_of = |mut library: Value| library.take_field(b"library_code")?.into_strings().pop();
    let reply = link.try_call(&[b"FUNCTION", b"LIST", b"WITHCODE"])?;
    let reason = reply.error().unwrap_or("unexpected reply").trim_end().to_owned();
    let Value::Array(libraries) = reply else { return Ok(Err(reason)) };
    Ok(libraries.into_iter().map(code_of).collect::<Option<_>>().ok_or(reason))
}

/// The replies for one key.
struct Dumped {
    payload: Value,
    ttl_ms: Value,
    /// The reply to BLESS GET, or `Nil` if the source has no blessed keys.
    blessing: Value,
    /// The Unix time at which the replies arrived.
    received_ms: i64,
}

impl Dumped {
    /// Returns `None` if the key no longer exists, or is just expiring.
    fn decode(&self, key: &[u8], limits: &EncodingLimits) -> Result<Option<Entry>, String> {
        let (payload, expiry) = match (&self.payload, &self.ttl_ms) {
            (Value::Error(error), _) | (_, Value::Error(error)) => return Err(error.clone()),
            (Value::Nil, _) | (_, Value::Int(0 | -2)) => return Ok(None),
            (Value::Bytes(payload), Value::Int(-1)) => (payload, None),
            (Value::Bytes(payload), Value::Int(ms)) => (payload, Some(self.received_ms.saturating_add(*ms))),
            _ => return Err("unexpected reply to DUMP or PTTL".to_owned()),
        };
        if !dump::verify(payload, PayloadChecksum::Verify) {
            return Err("the reply to DUMP has a wrong checksum".to_owned());
        }
        let mut entry = dump::restore(payload, key, expiry, limits).map_err(|error| error.to_string())?;
        match (&mut entry, &self.blessing) {
            (_, Value::Error(error)) if error != "ERR no such key" => return Err(error.clone()),
            (Some(entry), Value::Array(flags)) => entry.set_blessed(!flags.is_empty()),
            _ => {}
        }
        Ok(entry)
    }
}

struct Scanner {
    link: Connection,
    watch: SourceWatch,
    limits: EncodingLimits,
    clock: Clock,
    /// The number of keys for the next pipeline, which follows the size of the latest values.
    pipeline_keys: usize,
    vanished: u64,
}

impl Scanner {
    /// The databases must come in ascending order. A cluster may refuse even `SELECT 0`.
    fn copy_database(
        &mut self,
        db: u64,
        selection: &Selection,
        writer: &mut SnapshotWriter<'_>,
    ) -> ToolResult<()> {
        if db != 0 {
            self.link.call(&[b"SELECT", db.to_string().as_bytes()])?;
        }
        self.pipeline_keys = 1;
        let (mut cursor, mut seen) = (b"0".to_vec(), BTreeSet::new());
        loop {
            let mut keys = self.link.scan(&mut cursor, selection.scan_pattern())?;
            // SCAN can repeat a key, which the target would report as a conflict.
            keys.retain(|key| selection.has_key(key) && seen.insert(xxh3_128(key)));
            while !keys.is_empty() {
                let rest = keys.split_off(self.pipeline_keys.min(keys.len()));
                self.copy_keys(db, &std::mem::replace(&mut keys, rest), selection, writer)?;
                if let Err(error) = self.watch.poll(&mut self.link) {
                    // The queued keys may be the last copies of evicted ones.
                    return writer.sync().and(Err(error));
                }
            }
            if cursor == b"0" {
                writer.sync()?;
                return self.check_hidden_keys(selection, seen.len());
            }
        }
    }

    /// Under `acl-strict-keys`, SCAN omits the keys that the user may not read, so no DUMP fails on them.
    fn check_hidden_keys(&mut self, selection: &Selection, found: usize) -> ToolResult<()> {
        let probe = [selection.scan_pattern(), b"aikv-import"].concat();
        let is_limited = self.watch.info.is_aikv()
            && self
                .link
                .try_call(&[b"PTTL", &probe])?
                .error()
                .is_some_and(|error| error.starts_with("NOPERM"));
        if !is_limited
            || matches!(self.link.try_call(&[b"DBSIZE"])?, Value::Int(keys) if keys <= found as i64)
        {
            return Ok(());
        }
        selection.loss.omit(&format!(
            "{} may hide keys from this user. Allow it all keys, or select its own with --match",
            self.link.address()
        ))
    }

    fn copy_keys(
        &mut self,
        db: u64,
        keys: &[Vec<u8>],
        selection: &Selection,
        writer: &mut SnapshotWriter<'_>,
    ) -> ToolResult<()> {
        for (key, dumped) in keys.iter().zip(self.fetch(keys)?) {
            match dumped.decode(key, &self.limits) {
                Ok(Some(entry)) => {
                    selection.pass(Item::Key { db, entry: &entry }, &mut |item| writer.write(item))?
                }
                Ok(None) => self.vanished += 1,
                Err(error) => {
                    let (key, address) = (show_key(db, key), self.link.address());
                    writer.record_failure(&format!("cannot read {key} from {address}: {error}"))?;
                }
            }
        }
        Ok(())
    }

    /// Reads all replies before any key is written, so that a slow target does not extend the TTLs.
    fn fetch(&mut self, keys: &[Vec<u8>]) -> ToolResult<Vec<Dumped>> {
        let (mut requests, mut replies, start) = (Vec::new(), Vec::new(), self.link.position());
        let has_blessed = self.watch.info.number("blessed_keys") > 0;
        for key in keys {
            push_request(&mut requests, [b"DUMP", &key[..]].into_iter());
            push_request(&mut requests, [b"PTTL", &key[..]].into_iter());
            if has_blessed {
                push_request(&mut requests, [&b"BLESS"[..], b"GET", key].into_iter());
            }
        }
        self.link.send_bytes(&requests)?;
        for _ in keys {
            let (payload, ttl_ms) = (self.link.read_value()?, self.link.read_value()?);
            let blessing = if has_blessed { self.link.read_value()? } else { Value::Nil };
            replies.push(Dumped { payload, ttl_ms, blessing, received_ms: self.clock.wall_ms() });
        }
        let fitting_keys = PIPELINE_BYTES * keys.len() / (self.link.position() - start) as usize;
        self.pipeline_keys = fitting_keys.min(2 * self.pipeline_keys).clamp(1, MAX_PIPELINE_KEYS);
        Ok(replies)
    }
}
