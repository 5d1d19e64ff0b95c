//! Wildcard and fuzzy matching of terms.

use super::tokenizer::first_char;
use crate::query::PatternKind;

/// The largest supported edit distance. Queries allow 3 and FT.SPELLCHECK allows 4.
const MAX_DISTANCE: usize = 4;
const MAX_SHORT_TERM_BYTES: usize = 48;
/// The bytes of a wildcard pattern that do not stand for themselves.
const WILDCARD_SYNTAX: &[u8] = b"*?\\";

/// Selects the terms or tags that match a pattern.
pub(crate) enum Matcher {
    Pattern { kind: PatternKind, text: Vec<u8> },
    Fuzzy(FuzzyMatcher),
}

impl Matcher {
    /// Returns runs of bytes that every match contains.
    pub(crate) fn literals(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        let (text, syntax): (&[u8], &[u8]) = match self {
            Matcher::Pattern { kind: PatternKind::Wildcard, text } => (text, WILDCARD_SYNTAX),
            Matcher::Pattern { text, .. } => (text, &[]),
            Matcher::Fuzzy(_) => (&[], &[]),
        };
        text.split(move |byte| syntax.contains(byte))
    }

    /// Returns the bytes with which every match starts.
    pub(crate) fn prefix(&self) -> &[u8] {
        match self {
            Matcher::Pattern { kind: PatternKind::Prefix, text } => text,
            Matcher::Pattern { kind: PatternKind::Wildcard, .. } => {
                self.literals().next().unwrap_or_default()
            }
            _ => &[],
        }
    }

    /// Returns the bytes with which every match ends.
    pub(crate) fn suffix(&self) -> &[u8] {
        match self {
            Matcher::Pattern { kind: PatternKind::Suffix | PatternKind::Wildcard, .. } => {
                self.literals().next_back().unwrap_or_default()
            }
            _ => &[],
        }
    }

    /// Returns true if `term` starts with [`Matcher::prefix`].
    #[inline]
    pub(crate) fn has_prefix_of(&self, term: &[u8]) -> bool {
        // With AVX-512, `memcmp` takes about 100 ns on the dangling pointer of an empty slice.
        let prefix = self.prefix();
        prefix.is_empty() || term.starts_with(prefix)
    }

    /// Returns an upper bound for the work of [`Matcher::check`] and of copying the term.
    pub(crate) fn steps(&self, term: &[u8]) -> usize {
        let comparisons_per_byte = match self {
            Matcher::Pattern { kind: PatternKind::Wildcard, text } => text.len().min(term.len()),
            Matcher::Pattern { kind: PatternKind::Infix, text } => 1 + text.len() / 64,
            Matcher::Pattern { .. } => 1,
            Matcher::Fuzzy(matcher) => return 2 + matcher.len().min(term.len()) + term.len() / 16,
        };
        2 + term.len() * comparisons_per_byte / 4
    }

    pub(crate) fn check(&self, term: &[u8]) -> FuzzyMatch {
        let is_match = match self {
            Matcher::Fuzzy(matcher) => return matcher.check(term),
            Matcher::Pattern { kind, text } => match kind {
                PatternKind::Prefix => term.starts_with(text),
                PatternKind::Suffix => {
                    text.last().is_none_or(|last| term.last() == Some(last) && term.ends_with(text))
                }
                PatternKind::Infix => contains(term, text),
                PatternKind::Wildcard => matches_wildcard(text, term),
            },
        };
        if is_match { FuzzyMatch::Yes } else { FuzzyMatch::No }
    }
}

/// `memmem` prepares each search, which takes longer than trying every position of a short term.
#[inline]
fn contains(term: &[u8], part: &[u8]) -> bool {
    let Some(start) = part.first_chunk::<2>().filter(|_| term.len() <= MAX_SHORT_TERM_BYTES) else {
        return memchr::memmem::find(term, part).is_some();
    };
    term.windows(part.len()).any(|window| window.first_chunk() == Some(start) && window == part)
}

/// Returns true if `text` matches `pattern`. In the pattern, `?` matches one character, `*` matches any
/// number of characters, and `\` makes the next character literal. In the worst case, the time is
/// proportional to the pattern's length times the text's length.
pub(crate) fn matches_wildcard(pattern: &[u8], text: &[u8]) -> bool {
    let (mut pattern_at, mut text_at) = (0, 0);
    // Holds the pattern position after the last `*`, and the text position after the characters that this `*`
    // has consumed. After a mismatch, the `*` consumes one more character, and matching resumes from there.
    let mut retry: Option<(usize, usize)> = None;
    while let Some((_, char_len)) = first_char(&text[text_at..]) {
        let advance = match &pattern[pattern_at..] {
            [b'*', ..] => {
                retry = Some((pattern_at + 1, text_at));
                Some((1, 0))
            }
            [b'?', ..] => Some((1, char_len)),
            [b'\\', byte, ..] => (*byte == text[text_at]).then_some((2, 1)),
            [byte, ..] => (*byte == text[text_at]).then_some((1, 1)),
            [] => None,
        };
        if let Some((pattern_len, text_len)) = advance {
            pattern_at += pattern_len;
            text_at += text_len;
        } else if let Some((after_star, from)) = retry {
            pattern_at = after_star;
            text_at = from + first_char(&text[from..]).map_or(1, |(_, len)| len);
            retry = Some((pattern_at, text_at));
        } else {
            return false;
        }
    }
    pattern[pattern_at..].iter().all(|byte| *byte == b'*')
}

/// The result of comparing a term with a fuzzy word or a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FuzzyMatch {
    Yes,
    No,
    /// The term does not match, and a scan of the sorted terms can skip ahead. Take the first `prefix_len`
    /// bytes of the term as a prefix. The scan can resume at that prefix followed by `next`. If `next` is
    /// `None`, the scan can skip all remaining terms that start with the prefix.
    NoneBefore {
        prefix_len: usize,
        next: Option<char>,
    },
}

/// Compares terms with one word. Only a diagonal band of the Levenshtein matrix is computed, with one bit for
/// each cell, so a comparison takes linear time.
pub(crate) struct FuzzyMatcher {
    /// `max` times `None`, and then the characters of the word.
    padded: Vec<Option<char>>,
    max: usize,
}

impl FuzzyMatcher {
    /// A `max` above 4 is treated as 4.
    pub(crate) fn new(word: &[u8], max: usize) -> FuzzyMatcher {
        let (word, max) = (String::from_utf8_lossy(word), max.min(MAX_DISTANCE));
        FuzzyMatcher { padded: std::iter::repeat_n(None, max).chain(word.chars().map(Some)).collect(), max }
    }

    fn len(&self) -> usize {
        self.padded.len() - self.max
    }

    pub(crate) fn check(&self, term: &[u8]) -> FuzzyMatch {
        let width = 2 * self.max + 1;
        // After `row` characters of the term, bit `k` of `within[edits]` is set if at most that many edits
        // turn those characters into the first `row + k - max` characters of the word.
        let in_word = |row: usize| (1u32 << (self.padded.len() + 1).saturating_sub(row).min(width)) - 1;
        let mut within: [u32; MAX_DISTANCE + 1] =
            std::array::from_fn(|edits| (((2 << edits) - 1) << self.max) & in_word(0));
        let (mut row, mut at) = (0, 0);
        while let Some((c, len)) = first_char(&term[at..]) {
            let band = self.padded[row..].iter().take(width).enumerate();
            let equal = band.clone().fold(0, |bits, (k, wanted)| bits | u32::from(*wanted == Some(c)) << k);
            row += 1;
            let (reachable, mut edited) = (within[self.max], 0);
            for cells in &mut within[..=self.max] {
                let before = *cells;
                *cells = (before & equal | edited) & in_word(row);
                // One more edit replaces `c`, drops `c`, or skips a character of the word.
                edited = before | before >> 1 | *cells << 1;
            }
            if within[self.max] == 0 {
                // A later term with the same prefix needs a character of the word in place of `c`.
                let wanted = band.filter(|(k, _)| reachable >> k & 1 == 1).filter_map(|(_, wanted)| *wanted);
                return FuzzyMatch::NoneBefore { prefix_len: at, next: wanted.filter(|it| *it > c).min() };
            }
            at += len;
        }
        let end = self.padded.len() - row;
        if end < width && within[self.max] >> end & 1 == 1 { FuzzyMatch::Yes } else { FuzzyMatch::No }
    }
}

#[cfg(test)]
mod tests {
    use aikv_sys::util::rng::{Rng, test_seed};
    use aikv_sys::util::text::{Transposition, edit_distance};

    use super::*;

    #[test]
    fn wildcards_match_characters() {
        let is_match = |pattern: &str, text: &str| matches_wildcard(pattern.as_bytes(), text.as_bytes());
        assert!(is_match("h?l*o", "héllo") && is_match("*", "") && is_match("*ab*c", "aabxcc"));
        assert!(is_match(r"a\*", "a*") && !is_match(r"a\*", "ab"));
        assert!(!is_match("h??llo", "héllo") && !is_match("a*b", "abc") && !is_match("?", ""));
    }

    #[test]
    fn infix_is_found_in_terms_of_any_length() {
        let mut rng = Rng::from_seed(test_seed());
        for _ in 0..2_000 {
            let mut word = |max| Vec::from_iter((0..rng.below(max)).map(|_| b'a' + rng.below(3) as u8));
            let (term, part) = (word(2 * MAX_SHORT_TERM_BYTES as u64), word(6));
            assert_eq!(contains(&term, &part), memchr::memmem::find(&term, &part).is_some());
        }
    }

    #[test]
    fn banded_distance_agrees_with_full_matrix() {
        let mut rng = Rng::from_seed(test_seed());
        let mut word =
            || -> String { (0..rng.below(8)).map(|_| (b'a' + rng.below(3) as u8) as char).collect() };
        for round in 0..5_000 {
            let (a, b, max) = (word(), word(), round % 5);
            let expected = edit_distance(&a, &b, Transposition::TwoEdits) <= max;
            let verdict = FuzzyMatcher::new(a.as_bytes(), max).check(b.as_bytes());
            assert_eq!(verdict == FuzzyMatch::Yes, expected, "{a} {b} {max}");
        }
    }
}
