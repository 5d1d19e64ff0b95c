//! Finds the keys in a command's arguments from its key specs. Used by COMMAND GETKEYS, ACL checks, client
//! tracking and cluster routing.

use super::spec::{BeginSearch, FindKeys, Flags, KeySpec, Spec, access};
use crate::keyspace::cold::Fetch;
use crate::keyspace::{HashedKey, Keyspace};
use crate::resp::Args;
use aikv_sys::util::num;

/// The index of a key argument and its [`super::spec::access`] flags.
pub type KeyRef = (usize, u32);

/// Appends the keys in `args` to `out`. Returns false if the arguments do not match the specs, for example if
/// `numkeys` is not a number or exceeds the number of arguments.
pub fn find_keys(spec: &Spec, args: &Args<'_>, out: &mut Vec<KeyRef>) -> bool {
    if let Some(get_keys) = spec.get_keys {
        return get_keys(args, out);
    }
    spec.keys.iter().all(|key_spec| find_by_spec(key_spec, args, out))
}

/// Returns the [`access`] flags of a key as far as changes to its value are concerned. XREADGROUP changes a
/// key that its spec calls read-only, and ACLs rely on that spec. So a write command that declares no
/// changed key changes all the keys that it names.
pub fn effective_access(spec: &Spec, declared: u32) -> u32 {
    let declares_no_change = || spec.keys.iter().all(|key_spec| key_spec.access & access::RO != 0);
    if declared & access::RO != 0 && spec.flags.has(Flags::WRITE) && declares_no_change() {
        return declared & !access::RO | access::RW;
    }
    declared
}

/// Adds the cold values that a command needs to `fetch`. A value that is only overwritten is not needed.
pub fn find_cold_values(spec: &Spec, args: &Args<'_>, keyspace: &Keyspace, db: usize, fetch: &mut Fetch) {
    let mut keys = Vec::new();
    if !spec.flags.has(Flags::IGNORES_VALUES) && find_keys(spec, args, &mut keys) {
        keys.retain(|(_, flags)| flags & (access::OW | access::NOT_KEY) == 0);
        for (index, _) in &keys {
            fetch.add(keyspace, db, HashedKey::new(args.get(*index)));
        }
    }
}

/// Returns the index of the key argument if the command always has exactly one key.
pub fn single_key_index(spec: &Spec) -> Option<usize> {
    match (spec.keys, spec.get_keys) {
        ([KeySpec { begin: BeginSearch::Index(index), find: FindKeys::Range { last: 0, .. }, .. }], None) => {
            usize::try_from(*index).ok()
        }
        _ => None,
    }
}

/// Returns the index of the first key if it is fixed, or 0 otherwise. Used for prefetching.
pub(crate) fn fixed_first_key(spec: &Spec) -> usize {
    match spec.keys.first() {
        Some(KeySpec { begin: BeginSearch::Index(i), find: FindKeys::Range { .. }, .. }) => *i as usize,
        _ => 0,
    }
}

/// The first key, last key and step that COMMAND INFO reported before Redis 7.0 introduced key specs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LegacyRange {
    /// Index of the first key, or 0 if there is none.
    pub first: i32,
    /// Index of the last key. A negative index counts from the end.
    pub last: i32,
    /// Distance between consecutive keys.
    pub step: i32,
    /// True if the range does not cover all keys (the `movablekeys` flag).
    pub movable: bool,
}

/// Computes the legacy range by merging adjacent key specs, like `populateCommandLegacyRangeSpec` in Redis.
pub fn legacy_range(spec: &Spec) -> LegacyRange {
    let incomplete = |key_spec: &KeySpec| key_spec.access & access::INCOMPLETE != 0;
    if let [only] = spec.keys
        && let KeySpec { begin: BeginSearch::Index(first), find: FindKeys::Range { last, step, .. }, .. } =
            *only
    {
        let last = if last >= 0 { first + last } else { last };
        return LegacyRange { first, last, step, movable: incomplete(only) };
    }
    let mut range = LegacyRange::default();
    for key_spec in spec.keys {
        range.movable |= incomplete(key_spec);
        match (key_spec.begin, key_spec.find) {
            (BeginSearch::Index(index), FindKeys::Range { last, step: 1, .. })
                if range.last == 0 || range.last == index - 1 =>
            {
                range.first = if range.first == 0 { index } else { range.first.min(index) };
                range.last = if last >= 0 { index + last } else { last };
                range.step = 1;
            }
            _ => range.movable = true,
        }
    }
    range
}

fn find_by_spec(spec: &KeySpec, args: &Args<'_>, out: &mut Vec<KeyRef>) -> bool {
    let argc = args.len() as i64;
    let start = match spec.begin {
        BeginSearch::Index(i) => i64::from(i),
        BeginSearch::Keyword(keyword, from @ 0..) if matches!(spec.find, FindKeys::Range { last: 0, .. }) => {
            find_after_each(keyword, from as usize, args, spec.access, out);
            return true;
        }
        BeginSearch::Keyword(keyword, from) => match find_keyword(keyword, from, args) {
            Some(start) => start,
            None => return true,
        },
        BeginSearch::Unknown => return true,
    };
    let (first, last, step) = match spec.find {
        FindKeys::Range { last, step, limit } => {
            let last = match (last, limit) {
                (0.., _) => start + i64::from(last),
                (-1, 2..) => start + (argc - start) / i64::from(limit) - 1,
                _ => argc + i64::from(last),
            };
            (start, last, i64::from(step))
        }
        FindKeys::KeyNum { at, first, step } => {
            let Some(count) = args.try_get((start + i64::from(at)) as usize).and_then(num::parse_i64) else {
                return false;
            };
            if count < 0 || count > argc {
                return false;
            }
            let first = start + i64::from(first);
            (first, first + (count - 1) * i64::from(step), i64::from(step))
        }
        FindKeys::Unknown => return true,
    };
    if last >= argc || (first > last && !matches!(spec.find, FindKeys::KeyNum { .. })) {
        return spec.access & super::spec::access::INCOMPLETE != 0;
    }
    let mut i = first;
    while i <= last {
        out.push((i as usize, spec.access));
        i += step;
    }
    true
}

/// Appends the argument after every occurrence of the keyword. A client may repeat the option, and the
/// command could use any occurrence, so all of these arguments count as keys.
fn find_after_each(keyword: &str, from: usize, args: &Args<'_>, access: u32, out: &mut Vec<KeyRef>) {
    let mut i = from;
    while i + 1 < args.len() {
        let hit = super::args::is_keyword(args.get(i), keyword);
        if hit {
            out.push((i + 1, access));
        }
        i += 1 + usize::from(hit);
    }
}

/// Returns the index of the argument after the keyword. A negative `from` searches backward from the end.
fn find_keyword(keyword: &str, from: i32, args: &Args<'_>) -> Option<i64> {
    let argc = args.len() as i64;
    let hit = |i: &i64| super::args::is_keyword(args.get(*i as usize), keyword);
    if from >= 0 {
        (i64::from(from)..argc - 1).find(hit).map(|i| i + 1)
    } else {
        (1..=(argc + i64::from(from)).min(argc - 2)).rev().find(hit).map(|i| i + 1)
    }
}
