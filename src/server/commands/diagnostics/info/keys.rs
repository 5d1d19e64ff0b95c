//! The sections about keys and search indexes.

use super::Fields;
use crate::server::Server;
use aikv_db::keyspace::HashedKey;
use aikv_db::search::CatalogEntry;
use aikv_metrics::info::{InfoField, InfoValue, field};

/// Lists the hot keys sampled for the dashboard, and those of the last HOTKEYS session.
pub(super) fn hot_keys(s: &Server, f: &mut Fields) {
    let session = s.stats.hot_keys.session();
    if session.is_some() {
        f.add("hotkeys-tracking-active", u8::from(s.stats.hot_keys.is_tracking()));
    }
    if !f.is_named {
        return;
    }
    for (i, (hot, percent)) in s.stats.hot_keys.hottest().iter().enumerate() {
        let key = quote_key(&hot.key);
        f.add(format!("hotkey{i}"), format!("db={},percent={percent:.2},key={key}", hot.db));
    }
    for (i, hot) in session.map(|session| session.by_ns()).unwrap_or_default().iter().enumerate() {
        let (us, key) = (hot.weight / 1000, quote_key(&hot.key));
        f.add(format!("hotkey_by_cpu{i}"), format!("db={},usec={us},key={key}", hot.db));
    }
    for (i, hot) in session.map(|session| session.by_bytes()).unwrap_or_default().iter().enumerate() {
        let (bytes, key) = (hot.weight, quote_key(&hot.key));
        f.add(format!("hotkey_by_net{i}"), format!("db={},bytes={bytes},key={key}", hot.db));
    }
}

/// Lists the keys found by the big-key scan, with their current sizes.
pub(super) fn big_keys(s: &Server, f: &mut Fields) {
    for (i, big) in s.memory.big_keys.top(&s.keyspace).iter().enumerate() {
        let (kind, key) = (big.kind.name(), quote_key(&big.key));
        let len = big.len.map(|len| format!("len={len},")).unwrap_or_default();
        f.add(format!("bigkey{i}"), format!("db={},bytes={},{len}type={kind},key={key}", big.db, big.bytes));
    }
}

/// Quotes a key and escapes `,` and `=`, so that the key stays one subfield in a line such as
/// `hotkey0:db=0,percent=1.00,key=...`.
fn quote_key(key: &[u8]) -> String {
    let mut out = Vec::new();
    aikv_sys::util::quote::push_quoted(&mut out, key);
    String::from_utf8_lossy(&out).replace(',', "\\x2c").replace('=', "\\x3d")
}

pub(super) fn search(s: &Server, f: &mut Fields) {
    let sum = |measure: fn(&CatalogEntry) -> u64| s.search.iter().map(measure).sum::<u64>();
    f.add("search_version", "8.8.0");
    f.add("search_number_of_indexes", sum(|_| 1));
    f.add("search_number_of_active_indexes_indexing", sum(|entry| entry.is_building().into()));
    f.add("search_number_of_unavailable_indexes", sum(|entry| (!entry.is_available()).into()));
    f.add("search_indexing_paused", u8::from(s.search.pause().is_some()));
    f.add("search_total_num_docs_in_indexes", sum(|entry| entry.index().len() as u64));
    f.size("search_used_memory_indexes", sum(|entry| entry.index().memory_bytes() as u64));
    f.add("search_used_memory_vector_index", sum(|entry| entry.index().stats().vector_bytes as u64));
    f.add("search_errors_indexing_failures", sum(|entry| entry.index().failures().count));
    f.add("search_total_queries_processed", s.search.stats.queries);
    f.add("search_total_query_timeouts", s.search.stats.timeouts);
    f.add("search_global_total", s.search.cursors.len());
}

pub(super) fn indexes(s: &Server, f: &mut Fields) {
    for (i, entry) in s.search.iter().enumerate() {
        let index = entry.index();
        let mut parts = vec![
            field("db", entry.db()),
            field("docs", index.len()),
            field("bytes", index.memory_bytes()),
            field("failures", index.failures().count),
            field("uses", entry.uses()),
            field("indexed", InfoValue::real(entry.scan_fraction(), 3)),
            field("available", u8::from(entry.is_available())),
        ];
        parts.extend(last_indexing_failure(s, entry).into_iter().flatten());
        parts.push(field("name", quote_key(entry.name())));
        f.add(format!("index{i}"), InfoValue::Parts(parts));
    }
}

/// The reason can quote a value, so a failure is shown only while its key exists, as in FT.INFO.
fn last_indexing_failure(s: &Server, entry: &CatalogEntry) -> Option<[InfoField; 2]> {
    const MAX_BYTES: usize = 200;
    let failures = entry.index().failures();
    let (key, reason) = (failures.last_key.as_deref()?, failures.last_error.as_deref()?);
    s.keyspace.peek(entry.db(), HashedKey::new(key))?;
    let [key, reason] = [key, reason.as_bytes()].map(|text| quote_key(&text[..text.len().min(MAX_BYTES)]));
    Some([field("failed", key), field("reason", reason)])
}

pub(super) fn keyspace(s: &Server, f: &mut Fields) {
    for db in 0..s.keyspace.databases() {
        let d = s.keyspace.db(db);
        if d.is_empty() {
            continue;
        }
        let parts = [
            field("keys", s.keyspace.visible_len(db)),
            field("expires", d.volatile()),
            field("avg_ttl", s.keyspace.average_ttl_ms(db)),
            field("subexpiry", d.with_volatile_fields()),
        ];
        f.add(format!("db{db}"), parts);
    }
}
