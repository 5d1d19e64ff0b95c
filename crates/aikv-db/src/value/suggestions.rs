//! The suggestion dictionary of `FT.SUGADD`: weighted strings that are found by a prefix, ignoring case.
//!
//! The strings are sorted by their lowercase form, so the matches of a prefix are adjacent. A fuzzy lookup
//! scans one such range for each variant of the prefix that differs by at most one edit.

use super::module_type::{FieldReader, ModuleField, ModuleType, ModuleValue, read_terminated, terminated};
use super::{Object, ValueType};
use aikv_collections::shared::{Share, SharedBytes, SharedMap};
use aikv_collections::size_class;
use aikv_sys::defrag::Defragger;
use aikv_sys::util::text::lowercase_chars;

/// The suggestion module type.
pub(crate) static TYPE: ModuleType =
    ModuleType { kind: ValueType::Suggestions, name: "trietype0", newest_version: VERSION_COUNTS, load };

/// The encoding version that added payloads.
const VERSION: u16 = 1;
/// The version of Redis 8.12, which AiKv only reads. Each string has a number of documents, which is unused.
const VERSION_COUNTS: u16 = 2;
/// The approximate cost of one string in the tree, in addition to its text.
const OVERHEAD_BYTES: usize = 104;
/// A string that equals the prefix gets this weight, so that it ranks first.
const EXACT_MATCH_WEIGHT: f32 = i32::MAX as f32;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The first bytes of `lowercase`, which decide most comparisons without a cache miss.
    head: u64,
    lowercase: Box<str>,
    text: Box<[u8]>,
}

impl Share for Key {
    fn retire(&self) -> usize {
        size_class(self.lowercase.len()) + self.text.retire()
    }
}

impl Key {
    fn new(text: &[u8]) -> Key {
        Key { text: text.into(), ..Key::lower_bound(lowercase(text)) }
    }

    /// Returns a key that sorts before all strings with this lowercase prefix.
    fn lower_bound(prefix: String) -> Key {
        let head =
            u64::from_be_bytes(std::array::from_fn(|at| prefix.as_bytes().get(at).copied().unwrap_or(0)));
        Key { head, lowercase: prefix.into(), text: Box::default() }
    }

    fn memory_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.lowercase.len() + self.text.len()
    }
}

#[derive(Clone)]
struct Details {
    weight: f32,
    payload: SharedBytes,
}

impl Share for Details {
    fn share(&self) -> Details {
        Details { weight: self.weight, payload: self.payload.share() }
    }

    fn retire(&self) -> usize {
        self.payload.retire()
    }
}

/// The value of a key that `FT.SUGADD` created.
#[derive(Clone, Default)]
pub struct Suggestions {
    strings: SharedMap<Key, Details>,
    memory_bytes: usize,
}

/// How closely the start of a string must match the prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PrefixMatch {
    /// No edit is allowed, unlike with `FUZZY`.
    Exact,
    /// One character may be inserted, deleted or replaced.
    Fuzzy,
}

/// One result of a lookup.
pub struct Suggestion<'a> {
    /// The string as it was added.
    pub text: &'a [u8],
    /// The score by which the results are ranked.
    pub score: f32,
    /// Empty if the string has no payload.
    pub payload: &'a [u8],
}

fn lowercase(text: &[u8]) -> String {
    lowercase_chars(&String::from_utf8_lossy(text))
}

impl Suggestions {
    /// Returns the number of strings (FT.SUGLEN).
    pub fn len(&self) -> usize {
        self.strings.len()
    }

    /// Returns true if [`Self::len`] is 0.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the stored weight of a string, or `None` if the string is absent.
    pub fn weight(&self, text: &[u8]) -> Option<f32> {
        self.strings.get(&Key::new(text)).map(|details| details.weight)
    }

    /// Adds a string or changes its weight. An empty `payload` keeps the previous one.
    pub fn insert(&mut self, text: &[u8], weight: f32, payload: &[u8]) {
        let key = Key::new(text);
        let Some(details) = self.strings.get_mut(&key) else {
            self.memory_bytes += key.memory_bytes() + payload.len();
            self.strings.insert(key, Details { weight, payload: payload.into() });
            return;
        };
        details.weight = weight;
        if !payload.is_empty() {
            self.memory_bytes = self.memory_bytes + payload.len() - details.payload.len();
            details.payload = payload.into();
        }
    }

    /// Removes a string and returns true if it existed. The comparison is case-sensitive.
    pub fn remove(&mut self, text: &[u8]) -> bool {
        let key = Key::new(text);
        let Some(details) = self.strings.remove(&key) else { return false };
        self.memory_bytes -= key.memory_bytes() + details.payload.len();
        true
    }

    /// Returns up to `count` strings that start with `prefix`, best first. As in Redis, the score is the
    /// weight, reduced for a typo and for each character that remains to be typed.
    pub fn lookup(&self, prefix: &[u8], mode: PrefixMatch, count: usize) -> Vec<Suggestion<'_>> {
        let typed = lowercase(prefix);
        let ranges = match mode {
            PrefixMatch::Exact => vec![typed.clone()],
            PrefixMatch::Fuzzy => self.variants(&typed),
        };
        let mut found = Vec::new();
        let keep_best = |found: &mut Vec<Suggestion<'_>>| {
            found.sort_unstable_by(|a, b| b.score.total_cmp(&a.score).then(a.text.cmp(b.text)));
            found.truncate(count);
        };
        for (key, details) in ranges.iter().flat_map(|range| self.with_prefix(range)) {
            let mut score = if *key.text == *typed.as_bytes() { EXACT_MATCH_WEIGHT } else { details.weight };
            if !key.lowercase.starts_with(&typed) {
                score = (f64::from(score) * (-2.0f64).exp()) as f32;
            }
            let remaining = key.lowercase.chars().count().abs_diff(prefix.len());
            let score = (f64::from(score) / (1.0 + remaining as f64).sqrt()) as f32;
            found.push(Suggestion { text: &key.text, score, payload: &details.payload });
            if found.len() / 2 > count {
                keep_best(&mut found);
            }
        }
        keep_best(&mut found);
        found
    }

    fn with_prefix<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a Key, &'a Details)> {
        let later = self.strings.range(Key::lower_bound(prefix.to_owned())..);
        later.take_while(move |(key, _)| key.lowercase.starts_with(prefix))
    }

    /// Returns the distinct characters that follow `prefix` in any string.
    fn next_characters(&self, prefix: &str) -> Vec<char> {
        let first_from = |lowest: char| {
            let (key, _) = self.strings.range(Key::lower_bound(format!("{prefix}{lowest}"))..).next()?;
            key.lowercase.strip_prefix(prefix)?.chars().next()
        };
        std::iter::successors(first_from('\0'), |last| first_from((*last..=char::MAX).nth(1)?)).collect()
    }

    /// Returns the prefixes within one edit of `typed`. No returned prefix starts with another returned
    /// prefix, so no string matches more than one of them.
    fn variants(&self, typed: &str) -> Vec<String> {
        let mut variants = vec![typed.to_owned()];
        for (at, current) in typed.char_indices() {
            let (head, tail) = (&typed[..at], &typed[at + current.len_utf8()..]);
            variants.push([head, tail].concat());
            // Without the last character, the prefix covers all other edits at that position.
            for other in if tail.is_empty() { Vec::new() } else { self.next_characters(head) } {
                let other = other.to_string();
                variants.extend([tail, &typed[at..]].map(|rest| [head, &other, rest].concat()));
            }
        }
        variants.sort_unstable();
        variants.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
        variants
    }
}

fn load(version: u16, input: &mut dyn FieldReader) -> Option<Object> {
    let mut suggestions = Suggestions::default();
    for _ in 0..input.unsigned()? {
        let text = read_terminated(input)?;
        let weight = input.double().filter(|weight| !weight.is_nan())?;
        let payload = if version >= VERSION { read_terminated(input)? } else { Vec::new() };
        if version >= VERSION_COUNTS {
            input.unsigned()?;
        }
        suggestions.insert(&text, weight as f32, &payload);
    }
    Some(Object::Module(Box::new(suggestions)))
}

impl ModuleValue for Suggestions {
    fn module_type(&self) -> &'static ModuleType {
        &TYPE
    }

    fn element_count(&self) -> Option<usize> {
        Some(self.len())
    }

    fn duplicate(&self) -> Object {
        Object::Module(Box::new(self.clone()))
    }

    fn share(&self) -> Object {
        Object::Module(Box::new(Suggestions { strings: self.strings.share(), ..*self }))
    }

    fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn free_effort_exceeds(&self, threshold: usize) -> bool {
        self.len() > threshold
    }

    /// The keys of the map cannot be changed in place, so suggestions are not defragmented.
    fn defrag_step(&mut self, _cursor: u64, _defragger: &mut Defragger) -> Option<u64> {
        None
    }

    fn encoding_version(&self) -> u16 {
        VERSION
    }

    fn save(&self, _key: &[u8], emit: &mut dyn FnMut(ModuleField<'_>)) {
        emit(ModuleField::Unsigned(self.len() as u64));
        for (key, details) in self.strings.iter() {
            emit(terminated(&key.text));
            emit(ModuleField::Double(details.weight.into()));
            emit(terminated(&details.payload));
        }
    }

    fn saved_bytes(&self) -> usize {
        self.memory_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::rng::{Rng, test_seed};
    use std::collections::BTreeSet;

    fn distance(a: &[char], b: &[char]) -> usize {
        match (a, b) {
            ([], rest) | (rest, []) => rest.len(),
            ([x, a_rest @ ..], [y, b_rest @ ..]) if x == y => distance(a_rest, b_rest),
            ([_, a_rest @ ..], [_, b_rest @ ..]) => {
                1 + distance(a_rest, b).min(distance(a, b_rest)).min(distance(a_rest, b_rest))
            }
        }
    }

    #[test]
    fn lookup_matches_a_scan_of_all_strings() {
        let seed = test_seed();
        let mut rng = Rng::from_seed(seed);
        let mut word = |max_len: u64| -> String {
            (0..=rng.below(max_len)).map(|_| ['a', 'b', 'B', 'ü'][rng.below(4) as usize]).collect()
        };
        let (mut suggestions, mut model) = (Suggestions::default(), BTreeSet::new());
        for _ in 0..150 {
            let (added, removed, prefix) = (word(5), word(3), word(4));
            suggestions.insert(added.as_bytes(), 1.0, prefix.as_bytes());
            model.insert(added);
            assert_eq!(suggestions.remove(removed.as_bytes()), model.remove(&removed), "seed {seed}");
            let typed: Vec<char> = prefix.to_lowercase().chars().collect();
            for (mode, edits) in [(PrefixMatch::Exact, 0), (PrefixMatch::Fuzzy, 1)] {
                let is_match = |text: &&String| {
                    let text: Vec<char> = text.to_lowercase().chars().collect();
                    (0..=text.len()).any(|len| distance(&text[..len], &typed) <= edits)
                };
                let expected: Vec<&[u8]> = model.iter().filter(is_match).map(String::as_bytes).collect();
                let lookup = |count| -> Vec<&[u8]> {
                    suggestions.lookup(prefix.as_bytes(), mode, count).iter().map(|hit| hit.text).collect()
                };
                let mut found = lookup(usize::MAX);
                assert_eq!(lookup(2), found[..found.len().min(2)], "seed {seed}, prefix {prefix}");
                found.sort_unstable();
                assert_eq!(found, expected, "seed {seed}, prefix {prefix}");
            }
        }
        for text in &model {
            assert!(suggestions.remove(text.as_bytes()));
        }
        assert_eq!(suggestions.memory_bytes, 0);
    }
}
