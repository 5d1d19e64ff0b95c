//! Adds up keys by database and by key prefix, in bounded memory. The keys come from the scan for big keys,
//! or from a file that `aikv inspect` reads.

use aikv_metrics::HttpAccess;
use aikv_metrics::dashboard::{KeyGroup, KeyUsage, MemoryBreakdown, UsageRow, UsageTable};
use aikv_sys::clock::MonoMs;
use foldhash::HashMap;

const SEPARATOR: u8 = b':';
/// These split the last part of a key into words.
const WORD_SEPARATORS: &[u8] = b".-_";
/// Words can be pieces of a name or a secret, so they are shown only if this many keys share them.
const MIN_SUBGROUP_KEYS: usize = 100;
/// Among millions of random tokens, many keys share their first word by chance.
const MIN_SUBGROUP_PERCENT: usize = 1;
const MAX_PREFIX_PARTS: usize = 3;
const MAX_PREFIX_BYTES: usize = 64;
/// Limits the work for a long key. More than `MAX_PREFIX_BYTES`, because an ID shrinks to one byte.
const MAX_EXAMINED_BYTES: usize = 512;
/// Names such as `v2` and `i18n` have fewer digits than this.
const MIN_ID_DIGITS: usize = 3;
/// Words such as `feed` and `OAuth2` are shorter than this.
const MIN_TOKEN_BYTES: usize = 8;
/// Number of groups that a table of the scan counts at a time.
const MAX_COUNTED_GROUPS: usize = 256;
const MAX_REPORTED_GROUPS: usize = 12;

/// Returns true for a number, a hash, a UUID, a random token or an email address.
fn is_id(part: &[u8]) -> bool {
    // Most parts are plain words, and `aikv inspect` tests those of every key.
    if part.len() < MIN_TOKEN_BYTES && part.iter().all(u8::is_ascii_alphabetic) {
        return false;
    }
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

/// Replaces `prefix` with the leading parts of `key`, where each ID becomes `*`. Returns the last part of
/// the key if that follows the prefix directly.
fn write_prefix<'k>(prefix: &mut Vec<u8>, key: &'k [u8]) -> Option<&'k [u8]> {
    prefix.clear();
    let mut key = &key[..key.len().min(MAX_EXAMINED_BYTES)];
    // The last part of `token:secret:` is `secret`.
    while let [rest @ .., SEPARATOR] = key {
        key = rest;
    }
    let mut parts = key.split(|byte| *byte == SEPARATOR);
    let last_part = parts.next_back();
    for (index, part) in parts.enumerate() {
        let part = if is_id(part) { b"*" } else { part };
        if index == MAX_PREFIX_PARTS || prefix.len() + part.len() + 1 > MAX_PREFIX_BYTES {
            return None;
        }
        prefix.extend_from_slice(part);
        prefix.push(SEPARATOR);
    }
    last_part
}

/// Appends the leading words of `part`, up to an ID or the last word. Returns false if there are none.
fn append_words(prefix: &mut Vec<u8>, part: &[u8]) -> bool {
    let start = prefix.len();
    let mut words = part.split_inclusive(|byte| WORD_SEPARATORS.contains(byte));
    words.next_back();
    for word in words.take(MAX_PREFIX_PARTS) {
        if is_id(&word[..word.len() - 1]) || prefix.len() + word.len() > MAX_PREFIX_BYTES {
            break;
        }
        prefix.extend_from_slice(word);
    }
    prefix.len() > start
}

/// Returns the group of a subgroup, which has the prefix without the words.
fn parent_of(subgroup: &KeyGroup) -> KeyGroup {
    let end = subgroup.prefix.iter().rposition(|byte| *byte == SEPARATOR).map_or(0, |at| at + 1);
    KeyGroup { db: subgroup.db, prefix: subgroup.prefix[..end].to_vec() }
}

#[derive(Clone, Copy, Default)]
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
/// keys, a group loses at most `2 / COUNTERS` of all bytes to `other`.
#[derive(Default)]
struct LargestGroups<const COUNTERS: usize> {
    counters: HashMap<KeyGroup, Counter>,
    other: KeyUsage,
    /// No group without a counter is larger than this.
    max_displaced_bytes: usize,
    /// The buffers of displaced prefixes, so that random prefixes cost no allocation per key.
    spare_buffers: Vec<Vec<u8>>,
}

impl<const COUNTERS: usize> LargestGroups<COUNTERS> {
    fn add(&mut self, group: &KeyGroup, usage: KeyUsage) {
        if let Some(counter) = self.counters.get_mut(group) {
            counter.usage += usage;
            return;
        }
        if self.counters.len() == COUNTERS {
            self.displace_smaller_half();
        }
        let mut prefix = self.spare_buffers.pop().unwrap_or_default();
        prefix.clone_from(&group.prefix);
        let counter = Counter { usage, max_missed_bytes: self.max_displaced_bytes };
        self.counters.insert(KeyGroup { db: group.db, prefix }, counter);
    }

    /// Frees many counters at once, so that random prefixes cost constant time per key.
    fn displace_smaller_half(&mut self) {
        let mut sizes: Vec<usize> = self.counters.values().map(Counter::max_bytes).collect();
        let median_bytes = *sizes.select_nth_unstable(COUNTERS / 2).1;
        for (group, counter) in self.counters.extract_if(|_, counter| counter.max_bytes() <= median_bytes) {
            self.other += counter.usage;
            self.spare_buffers.push(group.prefix);
        }
        self.max_displaced_bytes = median_bytes;
    }

    /// Returns an empty counter for a group that has none.
    fn counter(&self, group: &KeyGroup) -> Counter {
        let empty = Counter { usage: KeyUsage::default(), max_missed_bytes: self.max_displaced_bytes };
        self.counters.get(group).copied().unwrap_or(empty)
    }
}

/// Returns the largest groups, and adds the rest to `other`.
fn largest_table(counters: HashMap<KeyGroup, Counter>, other: KeyUsage, max_rows: usize) -> UsageTable {
    let mut counters = Vec::from_iter(counters);
    counters.sort_by(|(a_group, a), (b_group, b)| {
        b.usage.bytes.cmp(&a.usage.bytes).then_with(|| a_group.cmp(b_group))
    });
    let mut table = UsageTable { rows: Vec::new(), other };
    for (group, Counter { usage, max_missed_bytes }) in counters {
        // A group that may have lost most of its bytes has a counter only because it was seen recently.
        if table.rows.len() < max_rows && usage.bytes > max_missed_bytes {
            table.rows.push(UsageRow { group, usage });
        } else {
            table.other += usage;
        }
    }
    table
}

/// A prefix that has more bytes than in an older dataset.
pub struct PrefixGrowth {
    /// The database and the prefix.
    pub group: KeyGroup,
    /// The totals in the older dataset.
    pub before: KeyUsage,
    /// The totals in the newer dataset.
    pub after: KeyUsage,
}

/// Adds up keys by prefix. The totals are exact for up to `COUNTERS` prefixes.
#[derive(Default)]
pub struct PrefixTotals<const COUNTERS: usize> {
    prefixes: LargestGroups<COUNTERS>,
    /// The prefixes with words. They are counted apart, so that rare ones displace nothing in `prefixes`.
    subgroups: LargestGroups<COUNTERS>,
    /// Saves an allocation per key.
    scratch: KeyGroup,
}

impl<const COUNTERS: usize> PrefixTotals<COUNTERS> {
    /// Adds `usage` to the prefix of `key`.
    pub fn add_key(&mut self, db: usize, key: &[u8], usage: KeyUsage) {
        self.scratch.db = db;
        let last_part = write_prefix(&mut self.scratch.prefix, key);
        self.prefixes.add(&self.scratch, usage);
        if last_part.is_some_and(|part| append_words(&mut self.scratch.prefix, part)) {
            self.subgroups.add(&self.scratch, usage);
        }
    }

    /// Returns the largest prefixes.
    pub fn table(&self, max_rows: usize) -> UsageTable {
        largest_table(self.split(&self.common_subgroups()), self.prefixes.other, max_rows)
    }

    /// Returns the prefixes that have grown by more than `older` can have missed, the largest growth first.
    pub fn growth_since(&self, older: &Self, max_rows: usize) -> Vec<PrefixGrowth> {
        // With its own subgroups, `older` could count the same keys under another prefix.
        let subgroups = self.common_subgroups();
        let older_counters = older.split(&subgroups);
        let mut rows = Vec::new();
        for (group, after) in self.split(&subgroups) {
            let before = older_counters.get(&group).copied().unwrap_or(older.prefixes.counter(&group));
            if after.usage.bytes > before.max_bytes() {
                rows.push(PrefixGrowth { group, before: before.usage, after: after.usage });
            }
        }
        let growth = |row: &PrefixGrowth| row.after.bytes - row.before.bytes;
        rows.sort_by(|a, b| growth(b).cmp(&growth(a)).then_with(|| a.group.cmp(&b.group)));
        rows.truncate(max_rows);
        rows
    }

    /// Returns the subgroups that get a row of their own.
    fn common_subgroups(&self) -> Vec<&KeyGroup> {
        let is_common = |(subgroup, counter): &(&KeyGroup, &Counter)| {
            self.prefixes.counters.get(&parent_of(subgroup)).is_some_and(|parent| {
                let min_bytes = parent.usage.bytes / 100 * MIN_SUBGROUP_PERCENT;
                counter.usage.keys >= MIN_SUBGROUP_KEYS
                    && counter.usage.bytes > counter.max_missed_bytes.max(min_bytes)
            })
        };
        self.subgroups.counters.iter().filter(is_common).map(|(subgroup, _)| subgroup).collect()
    }

    /// Returns the counters of the prefixes, with the keys of each of `subgroups` moved out of its group.
    fn split(&self, subgroups: &[&KeyGroup]) -> HashMap<KeyGroup, Counter> {
        let mut counters = self.prefixes.counters.clone();
        for &subgroup in subgroups {
            let mut counter = self.subgroups.counter(subgroup);
            if let Some(parent) = counters.get_mut(&parent_of(subgroup)) {
                counter.usage = parent.usage.split_off(counter.usage);
            }
            counters.insert(subgroup.clone(), counter);
        }
        counters
    }
}

/// The totals of the pass in progress.
#[derive(Default)]
pub(super) struct PassTotals {
    databases: LargestGroups<MAX_COUNTED_GROUPS>,
    prefixes: PrefixTotals<MAX_COUNTED_GROUPS>,
    /// The keys since the last call of [`PassTotals::finish_database`].
    current_database: KeyUsage,
}

impl PassTotals {
    pub(super) fn add_key(&mut self, db: usize, key: &[u8], usage: KeyUsage) {
        self.current_database += usage;
        self.prefixes.add_key(db, key, usage);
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
            databases: largest_table(self.databases.counters, self.databases.other, MAX_REPORTED_GROUPS),
            prefixes: self.prefixes.table(MAX_REPORTED_GROUPS),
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
    pub(crate) fn age_s(&self, now: MonoMs) -> u64 {
        now.ms_since(self.ended_at) / 1000
    }

    /// The caller must check that its reader may see key names.
    pub(crate) fn prefixes(&self) -> &UsageTable {
        &self.prefixes
    }

    pub(crate) fn report(&self, now: MonoMs, access: &HttpAccess) -> MemoryBreakdown {
        MemoryBreakdown {
            age_s: self.age_s(now),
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
    fn words_form_a_group_only_if_many_keys_share_them() {
        let mut totals = PassTotals::default();
        for (count, start) in [
            (400, ":1:django.contrib.sessions.cache"),
            (300, "celery-task-meta-6f1e2d3c-aaaa-"),
            (200, "user_42_cart"),
            (99, ":1:rare.secret."),
            (1, "ann-lee"),
        ] {
            for i in 0..count {
                let usage = KeyUsage { keys: 1, bytes: 10, persistent_bytes: 0 };
                totals.add_key(0, format!("{start}{i}").as_bytes(), usage);
            }
        }
        totals.finish_database(0);
        let table = totals.finish(MonoMs::default()).prefixes;
        let show = |row: &UsageRow| format!("{} {}", row.usage.keys, row.group.prefix.escape_ascii());
        assert_eq!(
            Vec::from_iter(table.rows.iter().map(show)),
            ["400 :*:django.contrib.sessions.", "300 celery-task-meta-", "200 user_", "99 :*:", "1 "]
        );
        assert_eq!(table.other, KeyUsage::default());
    }

    fn totals_of(starts: &[(usize, &str)]) -> PrefixTotals<8> {
        let mut totals = PrefixTotals::default();
        for (count, start) in starts {
            for i in 0..*count {
                let key = start.replace('#', &char::from(b'a' + (i % 26) as u8).to_string());
                totals.add_key(0, key.as_bytes(), KeyUsage { keys: 1, bytes: 10, persistent_bytes: 0 });
            }
        }
        totals
    }

    fn growth(older: &[(usize, &str)], newer: &[(usize, &str)]) -> Vec<String> {
        let show = |row: &PrefixGrowth| {
            format!("{} {} {}", row.group.prefix.escape_ascii(), row.before.keys, row.after.keys)
        };
        totals_of(newer).growth_since(&totals_of(older), 10).iter().map(show).collect()
    }

    #[test]
    fn growth_uses_the_same_subgroups_for_both_datasets() {
        let (few, many) =
            ([(99, "job:mail-1"), (5, "job:1")], [(101, "job:mail-1"), (5, "job:1"), (3, "new:1")]);
        assert_eq!(growth(&few, &many), ["new: 0 3", "job:mail- 99 101"]);
        assert!(growth(&many, &few).is_empty());
    }

    #[test]
    fn prefix_that_the_older_totals_have_displaced_has_not_grown() {
        assert_eq!(growth(&[(2, "old:1"), (52, "#:1")], &[(2, "old:1"), (50, "new:1")]), ["new: 0 50"]);
    }

    #[test]
    fn late_prefix_of_small_keys_displaces_larger_keys() {
        let (mut groups, mut total) = (LargestGroups::<MAX_COUNTED_GROUPS>::default(), KeyUsage::default());
        for i in 0..30_000 {
            let prefix = if i > 1000 && i % 10 == 0 { "common".to_owned() } else { i.to_string() };
            let usage = KeyUsage { keys: 1, bytes: if i < 200 { 500 } else { 10 }, persistent_bytes: 1 };
            groups.add(&KeyGroup { db: 0, prefix: prefix.into() }, usage);
            total += usage;
            assert!(groups.counters.len() <= MAX_COUNTED_GROUPS);
        }
        let UsageTable { rows, mut other } =
            largest_table(groups.counters, groups.other, MAX_REPORTED_GROUPS);
        let [row] = &rows[..] else { panic!("{rows:?}") };
        assert_eq!(row.group.prefix, b"common");
        assert!(28_990 - row.usage.bytes <= 2 * total.bytes / MAX_COUNTED_GROUPS, "{row:?}");
        other += row.usage;
        assert_eq!(other, total);
    }
}
