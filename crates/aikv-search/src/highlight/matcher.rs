//! Finds the words of a text that match the clauses of a query.

use crate::analysis::{
    CjkRuns, FuzzyMatch, FuzzyMatcher, Matcher, Piece, Splitter, is_cjk, phonetic_code, stem, tokenize,
};
use crate::index::Index;
use crate::schema::{Language, TextOptions};
use crate::text_clauses::ClauseKind;
use aikv_sys::budget::{Budget, Exceeded};
use hashbrown::HashSet;
use std::ops::Range;

/// The work of tokenizing and stemming one byte.
const WORK_PER_BYTE: usize = 4;

/// A matching word, or a run of matching CJK characters.
pub(super) struct Match {
    pub(crate) bytes: Range<usize>,
    /// The number of words before the match, not counting stop words.
    pub(crate) position: usize,
}

/// One form of a word. A word of the query matches a word of the text if the two have a form in common.
#[derive(PartialEq, Eq, Hash)]
enum Form {
    Word(Vec<u8>),
    Stem(Vec<u8>),
    SynonymGroup(Vec<u8>),
    Sound(Vec<u8>),
}

fn initial_bit(word: &[u8]) -> u128 {
    word.first().and_then(|byte| 1u128.checked_shl((*byte).into())).unwrap_or(0)
}

/// The clauses of a query for one field.
pub(super) struct FieldMatcher {
    options: TextOptions,
    /// `None` disables matching by stem, synonym and sound.
    language: Option<Language>,
    forms: HashSet<Form>,
    /// A word of ASCII letters can have one of `forms` only if the bit of its first letter is set. The test
    /// saves stemming most words of a text.
    initials: u128,
    /// The query words that contain CJK characters, and the patterns and fuzzy terms that are split. Each
    /// piece matches one token, and no sequence is empty.
    sequences: Vec<Vec<Piece>>,
    /// The patterns and fuzzy terms, which are compared with every word.
    inexact: Vec<Matcher>,
    /// The total length of `sequences` and `inexact`.
    compared_bytes: usize,
}

impl FieldMatcher {
    pub(super) fn new<'a>(
        index: &Index,
        options: TextOptions,
        language: Option<Language>,
        clauses: impl Iterator<Item = ClauseKind<'a>>,
    ) -> FieldMatcher {
        let (forms, sequences, inexact) = Default::default();
        let mut matcher =
            FieldMatcher { options, language, forms, initials: 0, sequences, inexact, compared_bytes: 0 };
        for clause in clauses {
            matcher.add(index, clause);
        }
        let initials = matcher.forms.iter().map(|form| match form {
            Form::Word(word) => initial_bit(word),
            Form::Stem(stem) if language.is_some_and(Language::keeps_initial) => initial_bit(stem),
            _ => u128::MAX,
        });
        matcher.initials = initials.fold(0, |all, bits| all | bits);
        matcher
    }

    fn add(&mut self, index: &Index, clause: ClauseKind<'_>) {
        let splitter = Splitter::new(CjkRuns::Split, index.stop_words());
        match clause {
            ClauseKind::Term(word) => self.forms.extend(self.expansions(index, word.as_bytes())),
            ClauseKind::Phrase(_) => {}
            ClauseKind::Pattern(pattern) => {
                let matcher =
                    Matcher::Pattern { kind: pattern.kind, text: pattern.text.clone().into_bytes() };
                self.add_inexact(matcher, splitter.split_pattern(pattern), &pattern.text);
            }
            ClauseKind::Fuzzy { term, distance } => {
                let matcher = Matcher::Fuzzy(FuzzyMatcher::new(term.as_bytes(), distance));
                self.add_inexact(matcher, splitter.split_fuzzy(term, distance), term);
            }
        }
        let is_expanded = self.language.is_some() && matches!(clause, ClauseKind::Term(_));
        let expanded = clause.words().iter().filter(|_| is_expanded);
        for word in expanded.flat_map(|word| index.synonyms().cjk_synonyms(word)).chain(clause.words()) {
            let tokens: Vec<_> = tokenize(word.as_bytes()).map(|token| token.text.into_owned()).collect();
            if tokens.iter().any(|token| is_cjk(token)) {
                self.compared_bytes += word.len();
                self.sequences.push(tokens.into_iter().map(Piece::Exact).collect());
            } else {
                self.forms.insert(Form::Word(word.clone().into_bytes()));
            }
        }
    }

    fn add_inexact(&mut self, matcher: Matcher, pieces: Option<Vec<Piece>>, text: &str) {
        self.compared_bytes += text.len();
        self.inexact.push(matcher);
        self.sequences.extend(pieces.filter(|pieces| !pieces.is_empty()));
    }

    /// Returns the forms of a word other than the word itself.
    fn expansions(&self, index: &Index, word: &[u8]) -> Vec<Form> {
        let Some(language) = self.language else { return Vec::new() };
        let groups = index.synonyms().groups_of(word);
        let mut forms: Vec<_> = groups.iter().cloned().map(Form::SynonymGroup).collect();
        let settings = index.settings();
        if !self.options.no_stem {
            let stem = if word.len() >= settings.min_stem_len { stem(word, language) } else { None };
            forms.push(Form::Stem(stem.unwrap_or_else(|| word.to_vec())));
        }
        if self.options.phonetic && word.len() >= settings.min_phonetic_len {
            forms.extend(phonetic_code(word).map(Form::Sound));
        }
        forms
    }

    fn matches_word(&self, index: &Index, word: &[u8]) -> bool {
        let can_have_form =
            self.initials & initial_bit(word) != 0 || !word.iter().all(u8::is_ascii_lowercase);
        let has_form = || {
            self.forms.contains(&Form::Word(word.to_vec()))
                || self.expansions(index, word).iter().any(|form| self.forms.contains(form))
        };
        (can_have_form && has_form())
            || self.inexact.iter().any(|matcher| matcher.check(word) == FuzzyMatch::Yes)
    }

    /// Returns the matches in text order. They do not overlap or touch.
    pub(super) fn find(&self, index: &Index, text: &[u8], budget: &Budget) -> Result<Vec<Match>, Exceeded> {
        budget.charge(text.len().saturating_mul(WORK_PER_BYTE + self.compared_bytes / 4))?;
        if text.is_empty() && self.forms.contains(&Form::Word(Vec::new())) {
            return Ok(vec![Match { bytes: 0..0, position: 0 }]);
        }
        let stop_words = index.stop_words();
        let tokens: Vec<_> = tokenize(text).filter(|token| !stop_words.contains(&token.text)).collect();
        let mut matches: Vec<Match> = Vec::new();
        for (position, token) in tokens.iter().enumerate() {
            budget.charge(index.synonyms().expansion_steps(&token.text))?;
            let starts_here = |sequence: &&Vec<Piece>| {
                let following = &tokens[position..];
                sequence.len() <= following.len()
                    && sequence.iter().zip(following).all(|(piece, token)| piece.matches_token(&token.text))
            };
            let longest = self.sequences.iter().filter(starts_here).map(Vec::len).max();
            let Some(len) = longest.or_else(|| self.matches_word(index, &token.text).then_some(1)) else {
                continue;
            };
            let bytes = token.range.start..tokens[position + len - 1].range.end;
            match matches.last_mut() {
                Some(last) if last.bytes.end >= bytes.start => last.bytes.end = last.bytes.end.max(bytes.end),
                _ => matches.push(Match { bytes, position }),
            }
        }
        Ok(matches)
    }
}
