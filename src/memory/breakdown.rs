//! Adds up the keys that the scan for big keys visits, by database and by key prefix, in bounded memory.

use aikv_metrics::HttpAccess;
use aikv_metrics::dashboard::{KeyGroup, KeyUsage, MemoryBreakdown, UsageRow, UsageTable};
use aikv_sys::clock::MonoMs;
use aikv_sys::util::sort::DynSort;
use foldhash::HashMap;

const SEPARATOR: u8 = b':';
const MAX_PREFIX_PARTS: usize = 3;
const MAX_PREFIX_BYTES: usize = 64;
/// Limits the work for a long key. More than `MAX_PREFIX_BYTES`, because an ID shrinks to one byte.
const MAX_EXAMINED_BYTES: usize = 512;
/// Names such as `v2` and `i18n` have fewer digits than this.
const MIN_ID_DIGITS: usize = 3;
/// Words such as `feed` and `OAuth2` are shorter than this.
const MIN_TOKEN_BYTES: usize = 8;
/// Number of groups that a table counts at a time.
const MAX_COUNTED_GROUPS: usize = 256;
const MAX_REPORTED_GROUPS: usize = 12;

/// Returns true for a number, a hash, a UUID, a random token or an email address.
fn is_id(part: &[u8]) -> bool {
    let count = |is_counted: fn(&u8) -> bool| part.iter().filter(|byte| is_counted(byte)).count();
    let digits = count(u8::is_ascii_digit);
    if digits >= MIN_ID_DIGITS || 2 * digits > part.len() || part.contains(&b'@') {
        return true;
    }
    // Unlike a name in camel case or in capitals, Base64 has many letters of each case.
    let has_random_case =
        || 4 * count(u8::is_ascii_uppercase).min(count(u8::is_ascii_lowercase)) > part.len();
    part.len() >= MIN_TOKEN_BYTES && (part.iter().all(u8::is_ascii_hexdigit) || has_random_case())
}

/// Replaces `prefix` with the leading parts of `key`, where each ID becomes `*`.
fn write_prefix(prefix: &mut Vec<u8>, key: &[u8]) {
    prefix.clear();
    let mut key = &key[..key.len().min(MAX_EXAMINED_BYTES)];
    // The last part of `token:secret:` is `secret`.
    while let [rest @ .., SEPARATOR] = key {
        key = rest;
    }
    let mut parts = key.split(|byte| *byte == SEPARATOR);
    parts.next_back();
    for part in parts.take(MAX_PREFIX_PARTS) {
        let part = if is_id(part) { b"*" } else { part };
        if prefix.len() + part.len() + 1 > MAX_PREFIX_BYTES {
            break;
        }
        prefix.extend_from_slice(part);
        prefix.push(SEPARATOR);
    }
}

struct Counter {
    usage: KeyUsage,
    /// The most that the group can have lost to `other` before this counter was created.
    max_missed_bytes: usize,
}

impl Counter {
    fn max_bytes(&self) -> usize {
        self.usage.bytes + self.max_missed_bytes
    }
}

/// Finds the largest groups with the Space-Saving algorithm (Metwally et al., 2005). In any order of the
/// keys, a group loses at most `2 / MAX_COUNTED_GROUPS` of all bytes to `other`.
#[derive(Default)]
struct LargestGroups {
    counters: HashMap<KeyGroup, Counter>,
    other: KeyUsage,
    /// No group without a counter is larger than this.
    max_displaced_bytes: usize,
}

impl LargestGroups {
    fn add(&mut self, group: &KeyGroup, usage: KeyUsage) {
        if let Some(counter) = self.counters.get_mut(group) {
            counter.usage += usage;
            return;
        }
        if self.counters.len() == MAX_COUNTED_GROUPS {
            self.displace_smaller_half();
        }
        self.counters.insert(group.clone(), Counter { usage, max_missed_bytes: self.max_displaced_bytes });
    }

    /// Frees many counters at once, so that random prefixes cost constant time per key.
    fn displace_smaller_half(&mut self) {
        let mut sizes: Vec<usize> = self.counters.values().map(Counter::max_bytes).collect();
        let median_bytes = *sizes.select_nth_unstable(MAX_COUNTED_GROUPS / 2).1;
        for (_, counter) in self.counters.extract_if(|_, counter| counter.max_bytes() <= median_bytes) {
            self.other += counter.usage;
        }
        self.max_displaced_bytes = median_bytes;
    }

    fn into_table(self) -> UsageTable {
        let mut counters = Vec::from_iter(self.counters);
        counters.dyn_sort_by(|(a_group, a), (b_group, b)| {
            b.usage.bytes.cmp(&a.usage.bytes).then_with(|| a_group.cmp(b_group))
        });
        let mut table = UsageTable { rows: Vec::new(), other: self.other };
        for (group, Counter { usage, max_missed_bytes }) in counters {
            // A group that may have lost most of its bytes has a counter only because it was seen recently.
            if table.rows.len() < MAX_REPORTED_GROUPS && usage.bytes > max_missed_bytes {
                table.rows.push(UsageRow { group, usage });
            } else {
                table.other += usage;
            }
        }
        table
    }
}

/// The totals of the pass in progress.
#[derive(Default)]
pub(super) struct PassTotals {
    databases: LargestGroups,
    prefixes: LargestGroups,
    /// The keys since the last call of [`PassTotals::finish_database`].
    current_database: KeyUsage,
    /// Saves an allocation per key.
    scratch: KeyGroup,
}

impl PassTotals {
    pub(super) fn add_key(&mut self, db: usize, key: &[u8], usage: KeyUsage) {
        self.current_database += usage;
        self.scratch.db = db;
        write_prefix(&mut self.scratch.prefix, key);
        self.prefixes.add(&self.scratch, usage);
    }

    pub(super) fn finish_database(&mut self, db: usize) {
        let usage = std::mem::take(&mut self.current_database);
        if usage.keys > 0 {
            self.databases.add(&KeyGroup { db, prefix: Vec::new() }, usage);
        }
    }

    pub(super) fn finish(self, now: MonoMs) -> CompletePass {
        debug_assert_eq!(self.current_database.keys, 0, "the last database is finished");
        CompletePass {
            ended_at: now,
            databases: self.databases.into_table(),
            prefixes: self.prefixes.into_table(),
        }
    }
}

/// The totals of a pass that has visited all keys.
pub(crate) struct CompletePass {
    ended_at: MonoMs,
    databases: UsageTable,
    prefixes: UsageTable,
}

impl CompletePass {
    pub(crate) fn report(&self, now: MonoMs, access: &HttpAccess) -> MemoryBreakdown {
        MemoryBreakdown {
            age_s: now.ms_since(self.ended_at) / 1000,
            databases: self.databases.clone(),
            prefixes: access.show_keys.then(|| self.prefixes.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_has_up_to_three_leading_parts_with_merged_ids() {
        let (word, mut prefix) = ("x".repeat(MAX_PREFIX_BYTES - 3), Vec::new());
        for (key, expected) in [
            ("", ""),
            ("plain", ""),
            (":::", ""),
            ("session:secret", "session:"),
            ("session:secret::", "session:"),
            ("a:b:c:d:e", "a:b:c:"),
            (":1:page:home", ":*:page:"),
            ("v2:i18n:feed:x", "v2:i18n:feed:"),
            ("UserInfo:USER_INFO:OAuth2:x", "UserInfo:USER_INFO:OAuth2:"),
            ("rq:job:6f1e2d3c-aaaa-4bbb-8ccc-0123456789ab:dependents", "rq:job:*:"),
            ("ann@example.com:{42017}:10.0.0.1:x", "*:*:*:"),
            ("deadbeef:qZxKpLmWvRtYbNcH:x", "*:*:"),
            (&format!("{}:a:b", "7".repeat(128)), "*:a:"),
            (&format!("a:{word}:b:c"), &format!("a:{word}:")),
            (&format!("a:{word}x:b:c"), "a:"),
        ] {
            write_prefix(&mut prefix, key.as_bytes());
            assert_eq!(String::from_utf8_lossy(&prefix), expected, "{key}");
        }
    }

    #[test]
    fn late_prefix_of_small_keys_displaces_larger_keys() {
        let (mut groups, mut total) = (LargestGroups::default(), KeyUsage::default());
        for i in 0..30_000 {
            let prefix = if i > 1000 && i % 10 == 0 { "common".to_owned() } else { i.to_string() };
            let usage = KeyUsage { keys: 1, bytes: if i < 200 { 500 } else { 10 }, persistent_bytes: 1 };
            groups.add(&KeyGroup { db: 0, prefix: prefix.into() }, usage);
            total += usage;
            assert!(groups.counters.len() <= MAX_COUNTED_GROUPS);
        }
        let UsageTable { rows, mut other } = groups.into_table();
        let [row] = &rows[..] else { panic!("{rows:?}") };
        assert_eq!(row.group.prefix, b"common");
        assert!(28_990 - row.usage.bytes <= 2 * total.bytes / MAX_COUNTED_GROUPS, "{row:?}");
        other += row.usage;
        assert_eq!(other, total);
    }
}
