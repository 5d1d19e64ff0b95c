//! Text analysis: the rules that turn text into terms, shared by indexing, queries and highlighting.

mod language;
mod patterns;
mod pieces;
mod tokenizer;

pub use language::{Language, phonetic_code, stem};
pub(crate) use patterns::{FuzzyMatch, FuzzyMatcher, Matcher};
pub(crate) use pieces::{Piece, Splitter};
pub(crate) use tokenizer::{CjkRuns, fold_case, is_cjk, is_cjk_phrase};
pub use tokenizer::{Token, tokenize};
pub(crate) use tokenizer::{cjk_pair, split_query_word, whole_words};

use aikv_sys::util::text::lowercase_chars;
use std::collections::{BTreeMap, HashSet};

/// The stop words of an index that does not specify any, as in Redis.
pub(crate) const DEFAULT_STOP_WORDS: &[&str] = &[
    "a", "is", "the", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into", "it",
    "no", "not", "of", "on", "or", "such", "that", "their", "then", "there", "these", "they", "this", "to",
    "was", "will", "with",
];

/// The words that are neither indexed nor searched.
#[derive(Clone, Debug)]
pub struct StopWords(HashSet<Vec<u8>, foldhash::fast::RandomState>);

impl StopWords {
    /// `None` selects [`DEFAULT_STOP_WORDS`].
    pub(crate) fn new(words: Option<&[Vec<u8>]>) -> StopWords {
        StopWords(match words {
            Some(words) => words.iter().map(|word| fold_case(word).into_owned()).collect(),
            None => DEFAULT_STOP_WORDS.iter().map(|word| word.as_bytes().to_vec()).collect(),
        })
    }

    /// `word` must be in lowercase.
    pub fn contains(&self, word: &[u8]) -> bool {
        self.0.contains(word)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Vec::as_slice)
    }
}

/// The synonym groups of an index. A word can belong to several groups.
#[derive(Clone, Debug, Default)]
pub struct Synonyms {
    groups_by_word: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    /// The words of each group that satisfy [`is_cjk_phrase`].
    phrases_by_group: BTreeMap<Vec<u8>, Vec<String>>,
    memberships: u64,
    memory_bytes: usize,
}

impl Synonyms {
    /// Returns the IDs of the groups that contain `word`, which must be in lowercase.
    pub fn groups_of(&self, word: &[u8]) -> &[Vec<u8>] {
        self.groups_by_word.get(word).map_or(&[], Vec::as_slice)
    }

    /// Returns the work of copying or comparing the groups of `word`.
    pub fn expansion_steps(&self, word: &[u8]) -> usize {
        if self.groups_by_word.is_empty() {
            return 0;
        }
        self.groups_of(&fold_case(word)).iter().map(|group| 10 + group.len()).sum()
    }

    /// Returns each word with the IDs of its groups.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[Vec<u8>])> {
        self.groups_by_word.iter().map(|(word, groups)| (word.as_slice(), groups.as_slice()))
    }

    /// Returns the words in the groups of `word` that satisfy [`is_cjk_phrase`], which may include `word`.
    pub(crate) fn cjk_synonyms(&self, word: &str) -> impl Iterator<Item = &String> + use<'_> {
        let groups = if self.phrases_by_group.is_empty() { &[] } else { self.groups_of(word.as_bytes()) };
        groups.iter().filter_map(|group| self.phrases_by_group.get(group)).flatten()
    }

    pub(crate) fn add(&mut self, group: &[u8], word: &[u8]) {
        let groups = self.groups_by_word.entry(fold_case(word).into_owned()).or_default();
        if !groups.iter().any(|known| known == group) {
            groups.push(group.to_vec());
            self.memberships += 1;
            let bytes = group.len() + word.len() + 6 * size_of::<Vec<u8>>();
            self.memory_bytes += bytes;
            if is_cjk_phrase(word) {
                let phrase = lowercase_chars(&String::from_utf8_lossy(word));
                self.phrases_by_group.entry(group.to_vec()).or_default().push(phrase);
                self.memory_bytes += bytes;
            }
        }
    }

    /// Returns a number that changes whenever a group changes. The number of memberships serves this purpose,
    /// because words are never removed from a group.
    pub(crate) fn version(&self) -> u64 {
        self.memberships
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }
}
