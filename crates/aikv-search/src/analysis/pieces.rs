//! Splits patterns and fuzzy words where the tokenizer splits the words of a document. `O’Bri*` becomes the
//! phrase of `o` and `bri*`.

use super::{CjkRuns, FuzzyMatch, FuzzyMatcher, Matcher, StopWords, is_cjk, split_query_word};
use crate::query::{Pattern, PatternKind};

/// The condition for one position of a phrase.
pub(crate) enum Piece {
    Exact(Vec<u8>),
    Inexact(Matcher),
}

impl Piece {
    /// Compares the piece with a token of a text. A pair of CJK characters counts as its first character.
    pub(crate) fn matches_token(&self, token: &[u8]) -> bool {
        match self {
            Piece::Exact(term) => term == token || (is_cjk(token) && term.starts_with(token)),
            Piece::Inexact(matcher) => matcher.check(token) == FuzzyMatch::Yes,
        }
    }
}

/// The rules by which an index splits text.
#[derive(Clone, Copy)]
pub(crate) struct Splitter<'a> {
    runs: CjkRuns,
    stop_words: &'a StopWords,
}

impl Splitter<'_> {
    pub(crate) fn new(runs: CjkRuns, stop_words: &StopWords) -> Splitter<'_> {
        Splitter { runs, stop_words }
    }

    /// Like [`Splitter::split_pattern`], but keeps the stop words.
    pub(crate) fn split_whole_pattern(self, pattern: &Pattern) -> Option<Vec<Piece>> {
        match pattern.kind {
            _ if pattern.text.is_ascii() => None,
            PatternKind::Prefix => self.split_affix("", &pattern.text, "*"),
            PatternKind::Suffix => self.split_affix("*", &pattern.text, ""),
            PatternKind::Infix => self.split_affix("*", &pattern.text, "*"),
            PatternKind::Wildcard => self.split_wildcard(&pattern.text),
        }
    }

    /// Returns the phrase that replaces a pattern, or `None` if the pattern is compared with whole terms.
    pub(crate) fn split_pattern(self, pattern: &Pattern) -> Option<Vec<Piece>> {
        let mut pieces = self.split_whole_pattern(pattern)?;
        pieces.retain(|piece| !matches!(piece, Piece::Exact(term) if self.stop_words.contains(term)));
        // Without its stop word, `it’s*` would find every word that starts with an s.
        if let [Piece::Inexact(Matcher::Pattern { text, .. })] = &pieces[..]
            && text.len() == 1
        {
            return Some(vec![Piece::Exact(text.clone())]);
        }
        Some(pieces)
    }

    /// Returns the phrase for a fuzzy word, or `None` for a single term. Only the longest piece may have
    /// typos, so that their total stays within `distance`.
    pub(crate) fn split_fuzzy(self, word: &str, distance: usize) -> Option<Vec<Piece>> {
        let terms = self.split(word)?;
        let longest =
            (0..terms.len()).filter(|at| !self.is_split_cjk(&terms[*at])).max_by_key(|at| terms[*at].len());
        let indexed = terms.into_iter().enumerate().filter(|(_, term)| !self.stop_words.contains(term));
        let piece = |(at, term): (usize, Vec<u8>)| {
            if Some(at) == longest {
                Piece::Inexact(Matcher::Fuzzy(FuzzyMatcher::new(&term, distance)))
            } else {
                Piece::Exact(term)
            }
        };
        Some(indexed.map(piece).collect())
    }

    /// The stars are split along with the text, so that each stays with the letters that it touches. Next to
    /// punctuation or a CJK character, a star is a separate term and is dropped: a phrase matches anywhere.
    fn split_affix(self, before: &str, text: &str, after: &str) -> Option<Vec<Piece>> {
        let terms = self.split(&[before, text, after].concat())?;
        let mut pieces = Vec::new();
        for (at, term) in terms.iter().enumerate() {
            let (kind, text) = if at == 0 && !before.is_empty() {
                (PatternKind::Suffix, &term[before.len()..])
            } else if at + 1 == terms.len() && !after.is_empty() {
                (PatternKind::Prefix, &term[..term.len() - after.len()])
            } else {
                pieces.push(Piece::Exact(term.clone()));
                continue;
            };
            if !text.is_empty() {
                pieces.push(Piece::Inexact(Matcher::Pattern { kind, text: text.to_vec() }));
            }
        }
        Some(pieces)
    }

    fn split_wildcard(self, text: &str) -> Option<Vec<Piece>> {
        let has_only = |term: &[u8], bytes: &[u8]| term.iter().all(|byte| bytes.contains(byte));
        let mut terms = self.split(text)?;
        terms.pop_if(|last| has_only(last, b"*"));
        if terms.first().is_some_and(|first| has_only(first, b"*")) {
            terms.remove(0);
        }
        // Wildcards that stand for CJK characters would have to span several positions of the phrase.
        if terms.iter().any(|term| self.is_split_cjk(term)) && terms.iter().any(|term| has_only(term, b"*?"))
        {
            return None;
        }
        let piece = |text: Vec<u8>| {
            if text.iter().any(|byte| b"*?\\".contains(byte)) {
                Piece::Inexact(Matcher::Pattern { kind: PatternKind::Wildcard, text })
            } else {
                Piece::Exact(text)
            }
        };
        Some(terms.into_iter().map(piece).collect())
    }

    /// Returns `None` if `text`, which is in lowercase, is one term. No term of the result is empty.
    fn split(self, text: &str) -> Option<Vec<Vec<u8>>> {
        Some(split_query_word(text, self.runs)).filter(|terms| *terms != [text.as_bytes()])
    }

    fn is_split_cjk(self, term: &[u8]) -> bool {
        self.runs == CjkRuns::Split && is_cjk(term)
    }
}
