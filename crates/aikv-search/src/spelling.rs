//! Spelling correction for FT.SPELLCHECK, and the custom dictionaries of FT.DICTADD.

use crate::analysis::{FuzzyMatch, FuzzyMatcher, Matcher, fold_case};
use crate::exec::KeyFilter;
use crate::index::{Index, Vocabulary};
use crate::query::Query;
use crate::schema::FieldId;
use crate::text_clauses::{TextClause, text_clauses};
use crate::work::Progress;
use aikv_sys::budget::Budget;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Bound;
use std::rc::Rc;

/// The work of finding a word in a dictionary.
const LOOKUP_WORK: usize = 20;

/// The custom dictionaries, by name. Each dictionary is a set of words that FT.SPELLCHECK can include or
/// exclude. No dictionary is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dictionaries {
    by_name: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
}

impl Dictionaries {
    /// Returns true if there is no dictionary.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns each name with its words.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &BTreeSet<Vec<u8>>)> {
        self.by_name.iter().map(|(name, words)| (name.as_slice(), words))
    }

    /// Returns the words of a dictionary, or `None` if it does not exist.
    pub fn get(&self, name: &[u8]) -> Option<&BTreeSet<Vec<u8>>> {
        self.by_name.get(name)
    }

    /// Adds words and returns how many were new. Empty words are ignored.
    pub fn add<'a>(&mut self, name: &[u8], words: impl IntoIterator<Item = &'a [u8]>) -> usize {
        let mut words = words.into_iter().filter(|word| !word.is_empty()).peekable();
        if words.peek().is_none() {
            return 0;
        }
        let dictionary = self.by_name.entry(name.to_vec()).or_default();
        words.filter(|word| dictionary.insert(word.to_vec())).count()
    }

    /// Removes words and returns how many existed.
    pub fn remove<'a>(&mut self, name: &[u8], words: impl IntoIterator<Item = &'a [u8]>) -> usize {
        let Some(dictionary) = self.by_name.get_mut(name) else { return 0 };
        let removed = words.into_iter().filter(|word| dictionary.remove(*word)).count();
        if dictionary.is_empty() {
            self.by_name.remove(name);
        }
        removed
    }
}

/// The options of FT.SPELLCHECK.
#[derive(Clone)]
pub struct SpellCheckOptions {
    /// The maximum Levenshtein distance of a correction.
    pub distance: usize,
    /// The names of dictionaries with additional corrections.
    pub include: Vec<Vec<u8>>,
    /// The names of dictionaries with words that need no correction.
    pub exclude: Vec<Vec<u8>>,
    /// The documents that count. `None` means all.
    pub key_filter: Option<KeyFilter>,
}

/// A word of the query that occurs in no document.
#[derive(Debug)]
pub struct Misspelling {
    /// The number of words before this one in the query.
    pub position: usize,
    /// The query word that needs a correction.
    pub word: Vec<u8>,
    /// For each correction, the number of documents that have it.
    pub document_counts: BTreeMap<Vec<u8>, u64>,
}

/// A replacement for a misspelled word.
#[derive(Debug, PartialEq)]
pub struct Correction<'a> {
    /// A word from the index or from an included dictionary.
    pub word: &'a [u8],
    /// The fraction of documents that contain the word.
    pub score: f64,
}

impl Misspelling {
    /// Returns the corrections, best first. `documents` is the size of the index.
    pub fn corrections(&self, documents: u64) -> Vec<Correction<'_>> {
        let score = |count: u64| count as f64 / documents.max(1) as f64;
        let counts = self.document_counts.iter();
        let mut corrections =
            Vec::from_iter(counts.map(|(word, count)| Correction { word, score: score(*count) }));
        corrections.sort_by(|a, b| b.score.total_cmp(&a.score));
        corrections
    }
}

/// A resumable search for corrections. For each misspelling, the search makes one scan over the words of the
/// index and then one scan over each included dictionary.
pub struct SpellCheck {
    options: SpellCheckOptions,
    vocabulary: Vocabulary,
    /// For each word of the query, the fields in which the query looks for it. `None` means all.
    fields: Vec<Option<Rc<[FieldId]>>>,
    /// The words of the query that have yet to be looked up.
    unchecked: std::vec::IntoIter<Misspelling>,
    misspellings: Vec<Misspelling>,
    /// The number of finished scans.
    scans: usize,
    /// The position of the current scan.
    from: Vec<u8>,
}

impl SpellCheck {
    /// Collects the words of `query`.
    pub fn new(index: &Index, query: &Query, mut options: SpellCheckOptions) -> Self {
        for names in [&mut options.include, &mut options.exclude] {
            names.sort();
            names.dedup();
        }
        let (mut words, mut fields_of_words) = (Vec::new(), Vec::new());
        for TextClause { kind, fields, .. } in text_clauses(query, index.schema()) {
            for word in kind.words().iter().filter(|word| !word.is_empty()) {
                let (position, word) = (words.len(), word.clone().into_bytes());
                words.push(Misspelling { position, word, document_counts: BTreeMap::new() });
                fields_of_words.push(fields.clone());
            }
        }
        let vocabulary = index.vocabulary(options.key_filter.clone());
        SpellCheck {
            options,
            vocabulary,
            fields: fields_of_words,
            unchecked: words.into_iter(),
            misspellings: Vec::new(),
            scans: 0,
            from: Vec::new(),
        }
    }

    /// Returns the misspellings in query order. Their corrections are complete once `step` has returned
    /// `Progress::Done`.
    pub fn misspellings(&self) -> &[Misspelling] {
        &self.misspellings
    }

    /// Returns the number of documents that the search covers.
    pub fn document_count(&self, index: &Index) -> u64 {
        index.vocabulary_len(&self.vocabulary)
    }

    /// Continues the search for corrections until it ends or `work` runs out.
    pub fn step(&mut self, index: &Index, dictionaries: &Dictionaries, work: &Budget) -> Progress {
        for candidate in self.unchecked.by_ref() {
            let (word, exclude) = (&candidate.word, &self.options.exclude);
            work.spend(LOOKUP_WORK * (1 + exclude.len()));
            let is_excluded =
                exclude.iter().filter_map(|name| dictionaries.get(name)).any(|it| it.contains(word));
            if !is_excluded && !index.has_word(word, &self.vocabulary, work) {
                self.misspellings.push(candidate);
            }
            if work.is_exhausted() {
                return Progress::Pending;
            }
        }
        let scans_per_word = 1 + self.options.include.len();
        while let Some(misspelling) = self.misspellings.get_mut(self.scans / scans_per_word) {
            let matcher = Matcher::Fuzzy(FuzzyMatcher::new(&misspelling.word, self.options.distance));
            let dictionary = (self.scans % scans_per_word).checked_sub(1).map(|i| &self.options.include[i]);
            let mut check = |candidate: &[u8], folded: &[u8]| {
                work.spend(matcher.steps(candidate));
                let verdict = matcher.check(folded);
                if verdict == FuzzyMatch::Yes {
                    let fields = self.fields[misspelling.position].as_deref();
                    let count = index.term_document_count(candidate, fields, &self.vocabulary, work);
                    if count > 0 || dictionary.is_some() {
                        misspelling.document_counts.insert(candidate.to_vec(), count);
                    }
                }
                verdict
            };
            if let Some(name) = dictionary {
                // The words keep their case, so their order allows no skipping.
                let rest = (Bound::Excluded(&self.from[..]), Bound::Unbounded);
                for word in dictionaries.get(name).map(|all| all.range::<[u8], _>(rest)).into_iter().flatten()
                {
                    check(word, &fold_case(word));
                    if work.is_exhausted() {
                        self.from.clone_from(word);
                        return Progress::Pending;
                    }
                }
            } else {
                let check = |word: &[u8]| Ok::<_, Infallible>(check(word, word));
                if index.text().dictionary().scan(&matcher, &mut self.from, work, check)
                    == Ok(Progress::Pending)
                {
                    return Progress::Pending;
                }
            }
            self.from.clear();
            self.scans += 1;
            work.spend(LOOKUP_WORK + misspelling.word.len());
            if work.is_exhausted() {
                return Progress::Pending;
            }
        }
        Progress::Done
    }
}
