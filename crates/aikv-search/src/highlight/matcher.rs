//! Finds the words of a text that match the clauses of a query.

use crate::analysis::{Token, is_cjk, is_within_distance, matches_wildcard, phonetic_code, stem, tokenize};
use crate::index::Index;
use crate::query::PatternKind;
use crate::schema::{Language, TextOptions};
use crate::text_clauses::ClauseKind;
use std::collections::HashSet;
use std::ops::Range;

/// The work of tokenizing and stemming one byte.
const WORK_PER_BYTE: usize = 2;

/// A matching word, or a run of matching CJK characters.
pub(super) struct Match {
    pub bytes: Range<usize>,
    /// The number of words before the match, without stop words.
    pub position: usize,
}

/// A form under which a word of the query equals a word of the text.
#[derive(PartialEq, Eq, Hash)]
enum Form {
    Word(Vec<u8>),
    Stem(Vec<u8>),
    SynonymGroup(Vec<u8>),
    Sound(Vec<u8>),
}

/// The clauses of a query for one field.
pub(super) struct Matcher<'a> {
    index: &'a Index,
    options: TextOptions,
    /// `None` disables all expansions.
    language: Option<Language>,
    forms: HashSet<Form>,
    /// The query words that contain CJK characters, each of which is a token.
    sequences: Vec<Vec<Token<'a>>>,
    /// The patterns and fuzzy terms, which are compared with every word.
    inexact: Vec<ClauseKind<'a>>,
    /// The total length of `sequences` and `inexact`.
    compared_bytes: usize,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(
        index: &'a Index,
        options: TextOptions,
        language: Option<Language>,
        clauses: impl Iterator<Item = ClauseKind<'a>>,
    ) -> Matcher<'a> {
        let (forms, sequences, inexact) = Default::default();
        let mut matcher = Matcher { index, options, language, forms, sequences, inexact, compared_bytes: 0 };
        clauses.for_each(|clause| matcher.add(clause));
        matcher
    }

    fn add(&mut self, clause: ClauseKind<'a>) {
        match clause {
            ClauseKind::Term(word) => self.forms.extend(self.expansions(word.as_bytes())),
            ClauseKind::Phrase(_) => {}
            ClauseKind::Pattern(pattern) => self.add_inexact(clause, &pattern.text),
            ClauseKind::Fuzzy { term, .. } => self.add_inexact(clause, term),
        }
        for word in clause.words() {
            let tokens: Vec<_> = tokenize(word.as_bytes()).collect();
            if tokens.iter().any(|token| is_cjk(&token.text)) {
                self.compared_bytes += word.len();
                self.sequences.push(tokens);
            } else {
                self.forms.insert(Form::Word(word.clone().into_bytes()));
            }
        }
    }

    fn add_inexact(&mut self, clause: ClauseKind<'a>, text: &str) {
        self.compared_bytes += text.len();
        self.inexact.push(clause);
    }

    /// Returns the forms of a word other than the word itself.
    fn expansions(&self, word: &[u8]) -> Vec<Form> {
        let Some(language) = self.language else { return Vec::new() };
        let groups = self.index.synonyms().groups_of(word);
        let mut forms: Vec<_> = groups.iter().cloned().map(Form::SynonymGroup).collect();
        let settings = self.index.settings();
        if !self.options.no_stem {
            let stem = if word.len() >= settings.min_stem_len { stem(word, language) } else { None };
            forms.push(Form::Stem(stem.unwrap_or_else(|| word.to_vec())));
        }
        if self.options.phonetic && word.len() >= settings.min_phonetic_len {
            forms.extend(phonetic_code(word).map(Form::Sound));
        }
        forms
    }

    /// Estimates the work of [`Matcher::find`].
    pub(super) fn work(&self, text: &[u8]) -> usize {
        text.len().saturating_mul(WORK_PER_BYTE + self.compared_bytes / 4)
    }

    fn matches_word(&self, word: &[u8]) -> bool {
        self.forms.contains(&Form::Word(word.to_vec()))
            || self.expansions(word).iter().any(|form| self.forms.contains(form))
            || self.inexact.iter().any(|clause| matches_inexactly(*clause, word))
    }

    /// Returns the matches in text order. They do not overlap or touch.
    pub(super) fn find(&self, text: &[u8]) -> Vec<Match> {
        let stop_words = self.index.stop_words();
        let tokens: Vec<_> = tokenize(text).filter(|token| !stop_words.contains(&token.text)).collect();
        let mut matches: Vec<Match> = Vec::new();
        for (position, token) in tokens.iter().enumerate() {
            let starts_here = |sequence: &&Vec<Token<'_>>| {
                let following = tokens[position..].iter().take(sequence.len());
                following.map(|token| &*token.text).eq(sequence.iter().map(|token| &*token.text))
            };
            let longest = self.sequences.iter().filter(starts_here).map(Vec::len).max();
            let Some(len) = longest.or_else(|| self.matches_word(&token.text).then_some(1)) else { continue };
            let bytes = token.range.start..tokens[position + len - 1].range.end;
            match matches.last_mut() {
                Some(last) if last.bytes.end >= bytes.start => last.bytes.end = last.bytes.end.max(bytes.end),
                _ => matches.push(Match { bytes, position }),
            }
        }
        matches
    }
}

fn matches_inexactly(clause: ClauseKind<'_>, word: &[u8]) -> bool {
    match clause {
        ClauseKind::Fuzzy { term, distance } => is_within_distance(term.as_bytes(), word, distance),
        ClauseKind::Pattern(pattern) => match pattern.kind {
            PatternKind::Prefix => word.starts_with(pattern.text.as_bytes()),
            PatternKind::Suffix => word.ends_with(pattern.text.as_bytes()),
            PatternKind::Infix => String::from_utf8_lossy(word).contains(&pattern.text),
            PatternKind::Wildcard => matches_wildcard(pattern.text.as_bytes(), word),
        },
        ClauseKind::Term(_) | ClauseKind::Phrase(_) => false,
    }
}
