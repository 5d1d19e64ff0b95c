//! Wildcard and fuzzy matching of terms.

use super::tokenizer::first_char;
use crate::query::PatternKind;

/// The largest supported edit distance. Queries allow 3 and FT.SPELLCHECK allows 4.
const MAX_DISTANCE: usize = 4;
/// Stands for an infinite distance. The value exceeds every limit, but adding to it does not overflow.
const FAR: usize = usize::MAX / 2;

/// Selects the terms or tags that match a pattern.
pub(crate) enum Matcher {
    Pattern { kind: PatternKind, text: Vec<u8> },
    Fuzzy(FuzzyMatcher),
}

impl Matcher {
    /// Returns the bytes with which every match starts.
    pub(crate) fn prefix(&self) -> &[u8] {
        match self {
            Matcher::Pattern { kind: PatternKind::Prefix, text } => text,
            Matcher::Pattern { kind: PatternKind::Wildcard, text } => {
                text.split(|byte| b"*?\\".contains(byte)).next().unwrap_or_default()
            }
            _ => &[],
        }
    }

    /// Returns an upper bound for the work of [`Matcher::check`] and of copying the term.
    pub(crate) fn steps(&self, term: &[u8]) -> usize {
        let comparisons_per_byte = match self {
            Matcher::Pattern { kind: PatternKind::Wildcard, text } => text.len().min(term.len()),
            Matcher::Pattern { kind: PatternKind::Infix, text } => 1 + text.len() / 64,
            Matcher::Pattern { .. } => 1,
            Matcher::Fuzzy(matcher) => return 2 + matcher.word.len().min(term.len()) + term.len() / 16,
        };
        2 + term.len() * comparisons_per_byte / 4
    }

    pub(crate) fn check(&self, term: &[u8]) -> FuzzyMatch {
        let is_match = match self {
            Matcher::Fuzzy(matcher) => return matcher.check(term),
            Matcher::Pattern { kind, text } => match kind {
                PatternKind::Prefix => term.starts_with(text),
                PatternKind::Suffix => term.ends_with(text),
                PatternKind::Infix => text.is_empty() || term.windows(text.len()).any(|part| part == text),
                PatternKind::Wildcard => matches_wildcard(text, term),
            },
        };
        if is_match { FuzzyMatch::Yes } else { FuzzyMatch::No }
    }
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

/// Returns true if the Levenshtein distance in characters is at most `max`. A `max` above 4 is treated as 4.
pub(crate) fn is_within_distance(a: &[u8], b: &[u8], max: usize) -> bool {
    FuzzyMatcher::new(a, max).check(b) == FuzzyMatch::Yes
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

/// Compares terms with one word. Only a diagonal band of the Levenshtein matrix is computed, so a comparison
/// takes linear time.
pub(crate) struct FuzzyMatcher {
    word: Vec<char>,
    max: usize,
}

impl FuzzyMatcher {
    pub(crate) fn new(word: &[u8], max: usize) -> FuzzyMatcher {
        FuzzyMatcher { word: String::from_utf8_lossy(word).chars().collect(), max: max.min(MAX_DISTANCE) }
    }

    pub(crate) fn check(&self, term: &[u8]) -> FuzzyMatch {
        let width = 2 * self.max + 1;
        // After `row` characters of the term, `band[k]` is the distance between those characters and the
        // first `row + k - max` characters of the word.
        let column = |row: usize, k: usize| (row + k).checked_sub(self.max).filter(|j| *j <= self.word.len());
        let mut band = [FAR; 2 * MAX_DISTANCE + 2];
        for (k, cell) in band[..width].iter_mut().enumerate() {
            *cell = column(0, k).unwrap_or(FAR);
        }
        let (mut row, mut at) = (0, 0);
        while let Some((c, len)) = first_char(&term[at..]) {
            row += 1;
            let (mut left, mut best, mut next) = (FAR, FAR, None::<char>);
            for k in 0..width {
                left = match column(row, k) {
                    None => FAR,
                    Some(0) => row,
                    Some(j) => {
                        // If `c` rules out a match, a later term with the same prefix can match only if it
                        // has a character of the word in place of `c`. Record the smallest such character
                        // that is greater than `c`.
                        let wanted = self.word[j - 1];
                        if band[k] <= self.max && wanted > c {
                            next = Some(next.map_or(wanted, |next| next.min(wanted)));
                        }
                        (band[k] + usize::from(wanted != c)).min(band[k + 1].min(left) + 1)
                    }
                };
                band[k] = left;
                best = best.min(left);
            }
            if best > self.max {
                return FuzzyMatch::NoneBefore { prefix_len: at, next };
            }
            at += len;
        }
        let distance = (self.word.len() + self.max).checked_sub(row).and_then(|k| band.get(k));
        if distance.is_some_and(|distance| *distance <= self.max) { FuzzyMatch::Yes } else { FuzzyMatch::No }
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
    fn banded_distance_agrees_with_full_matrix() {
        let mut rng = Rng::from_seed(test_seed());
        let mut word =
            || -> String { (0..rng.below(8)).map(|_| (b'a' + rng.below(3) as u8) as char).collect() };
        for round in 0..5_000 {
            let (a, b, max) = (word(), word(), round % 5);
            let expected = edit_distance(&a, &b, Transposition::TwoEdits) <= max;
            assert_eq!(is_within_distance(a.as_bytes(), b.as_bytes(), max), expected, "{a} {b} {max}");
        }
    }
}
