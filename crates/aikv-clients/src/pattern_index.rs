//! [`PatternIndex`], which finds the few glob patterns among many that can match a key or a channel.

use aikv_sys::util::glob;
use foldhash::fast::FixedState;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;

/// Longer prefixes are cut, which limits the number of searches for one text.
const MAX_PREFIX_BYTES: usize = 64;
/// One search costs about as much as trying this many patterns.
const PATTERNS_PER_SEARCH: usize = 8;

/// Identifies a literal prefix. A collision only adds a candidate, so the hash needs no secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PrefixId {
    hash: u32,
    len: u8,
}

impl PrefixId {
    fn new(prefix: &[u8]) -> PrefixId {
        PrefixId { hash: FixedState::default().hash_one(prefix) as u32, len: prefix.len() as u8 }
    }

    fn of_pattern(pattern: &[u8]) -> PrefixId {
        PrefixId::new(glob::literal_prefix(&pattern[..pattern.len().min(MAX_PREFIX_BYTES)]))
    }
}

/// Case-sensitive patterns by their literal prefixes. Each `T` stands for one pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PatternIndex<T> {
    /// `None` is never stored. It sorts first, and so starts the range of a prefix.
    entries: BTreeSet<(PrefixId, Option<T>)>,
    /// The number of entries for each length of prefix.
    lengths: BTreeMap<u8, usize>,
}

impl<T: Ord> PatternIndex<T> {
    pub(crate) fn insert(&mut self, pattern: &[u8], item: T) {
        let id = PrefixId::of_pattern(pattern);
        // `replace` also exchanges an equal item that has been reallocated.
        if self.entries.replace((id, Some(item))).is_none() {
            *self.lengths.entry(id.len).or_default() += 1;
        }
    }

    pub(crate) fn remove(&mut self, pattern: &[u8], item: T) {
        let id = PrefixId::of_pattern(pattern);
        let was_present = self.entries.remove(&(id, Some(item)));
        assert!(was_present, "only an indexed pattern is removed");
        let count = self.lengths.entry(id.len).or_default();
        *count -= 1;
        if *count == 0 {
            self.lengths.remove(&id.len);
        }
    }

    /// Returns the patterns that may match `text`, each once. The caller must still match them. Returns
    /// `None` if trying all patterns is cheaper.
    #[inline]
    pub(crate) fn candidates<'a>(&'a self, text: &'a [u8]) -> Option<impl Iterator<Item = &'a T>> {
        let with_prefix = move |prefix: &[u8]| {
            let id = PrefixId::new(prefix);
            let entries = self.entries.range((id, None)..).take_while(move |(other, _)| *other == id);
            entries.filter_map(|(_, item)| item.as_ref())
        };
        (self.entries.len() > PATTERNS_PER_SEARCH * self.lengths.len()).then(|| {
            self.lengths.keys().map_while(move |len| text.get(..usize::from(*len))).flat_map(with_prefix)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::glob::Case;
    use aikv_sys::util::rng::{Rng, test_seed};

    #[test]
    fn candidates_include_each_matching_pattern_once() {
        let mut rng = Rng::from_seed(test_seed());
        let mut random = |alphabet: &[u8]| {
            let mut text = vec![b'a'; [0, MAX_PREFIX_BYTES - 2][rng.below(2) as usize]];
            text.extend((0..rng.below(6)).map(|_| alphabet[rng.below(alphabet.len() as u64) as usize]));
            text
        };
        let mut patterns = Vec::from_iter((0..600).map(|_| random(br"aaabb*?[]\")));
        let mut index = PatternIndex::default();
        for (at, pattern) in patterns.iter().enumerate() {
            index.insert(pattern, at);
        }
        while patterns.len() > 300 {
            index.remove(&patterns.pop().unwrap(), patterns.len());
        }
        for _ in 0..300 {
            let text = random(br"aaabb*\");
            let is_match = |at: &usize| glob::matches(&patterns[*at], &text, Case::Sensitive);
            let mut found = Vec::from_iter(index.candidates(&text).unwrap().copied().filter(is_match));
            found.sort_unstable();
            assert_eq!(found, Vec::from_iter((0..patterns.len()).filter(is_match)));
        }
        while let Some(pattern) = patterns.pop() {
            index.remove(&pattern, patterns.len());
        }
        assert_eq!(index, PatternIndex::default());
    }

    #[test]
    fn patterns_with_other_prefixes_are_no_candidates() {
        let mut index = PatternIndex::default();
        for tenant in 0..1000 {
            index.insert(format!("tenant.{tenant}.*").as_bytes(), tenant);
        }
        assert_eq!(Vec::from_iter(index.candidates(b"tenant.12.order").unwrap()), [&12]);
    }
}
