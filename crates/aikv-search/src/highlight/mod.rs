//! HIGHLIGHT and SUMMARIZE, which mark the matching words of a result and shorten its text around them.
//!
//! The index stores no byte offsets. The text of each result is tokenized again instead, so only queries with
//! HIGHLIGHT or SUMMARIZE bear the cost of locating words.

mod matcher;
mod render;
#[cfg(test)]
mod tests;

use crate::args::{ArgError, Arguments};
use crate::index::Index;
use crate::query::Query;
use crate::schema::{Field, FieldId, FieldKind, IndexFlags, Language, Schema};
use crate::text_clauses::text_clauses;
use aikv_sys::budget::{Budget, Exceeded};
use matcher::FieldMatcher;
use std::collections::btree_map::{BTreeMap, Entry};

/// The work of preparing one word of the query for one field.
const CLAUSE_WORK: usize = 100;
/// The number of bytes of highlight tags and fragment separators that count as one unit of work. The number
/// is low because these bytes are copied several times.
const BYTES_PER_WORK_UNIT: usize = 4;

/// The HIGHLIGHT and SUMMARIZE options of a query.
#[derive(Clone, Debug, Default)]
pub struct Markup {
    highlights: Vec<Scoped<Tags>>,
    summaries: Vec<Scoped<Summary>>,
}

/// The settings of one clause, and the names of the index fields that they apply to. An empty list means all
/// fields.
#[derive(Clone, Debug)]
struct Scoped<T> {
    fields: Vec<Vec<u8>>,
    settings: T,
}

/// The texts that HIGHLIGHT puts around each match.
#[derive(Clone, Debug, Default)]
struct Tags {
    open: Vec<u8>,
    close: Vec<u8>,
}

/// The settings of SUMMARIZE.
#[derive(Clone, Debug)]
struct Summary {
    fragments: usize,
    /// The approximate number of words in a fragment, without the matches.
    context_words: usize,
    separator: Vec<u8>,
}

/// `Display` gives the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MarkupError {
    /// FIELDS names a field that is not in the schema.
    #[error("SEARCH_PROP_NOT_FOUND No such property `{0}`")]
    UnknownField(String),
    /// The index was created with NOOFFSETS or NOHL.
    #[error("SEARCH_QUERY_BAD Cannot use HIGHLIGHT/SUMMARIZE because NOOFSETS was specified at index level")]
    Disabled,
    /// The work or the added bytes exceed their limit.
    #[error("SEARCH_LIMIT_OVER The highlighted text exceeds the request budget")]
    TooExpensive,
}

impl Markup {
    /// Returns true if the query has a HIGHLIGHT or SUMMARIZE clause.
    pub fn is_active(&self) -> bool {
        !self.highlights.is_empty() || !self.summaries.is_empty()
    }

    /// Returns the number of clauses plus the number of field names in those clauses.
    fn size(&self) -> usize {
        let highlights = self.highlights.iter().map(|clause| 1 + clause.fields.len());
        highlights.chain(self.summaries.iter().map(|clause| 1 + clause.fields.len())).sum()
    }

    /// Consumes a HIGHLIGHT or SUMMARIZE clause, including its keyword. Returns false for other arguments.
    ///
    /// # Errors
    /// Fails if the clause is malformed.
    pub fn parse_option(&mut self, args: &mut Arguments<'_>) -> Result<bool, ArgError> {
        if args.take_keyword("HIGHLIGHT") {
            self.highlights.push(parse_tags(args).ok_or(ArgError::Malformed("Bad arguments for HIGHLIGHT"))?);
        } else if args.take_keyword("SUMMARIZE") {
            self.summaries
                .push(parse_summary(args).ok_or(ArgError::Malformed("Bad arguments for SUMMARIZE"))?);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// # Errors
    /// Fails if the index forbids highlighting or lacks one of the named fields.
    pub fn validate(&self, schema: &Schema) -> Result<(), MarkupError> {
        if self.is_active() && schema.flags.intersects(IndexFlags::NO_OFFSETS | IndexFlags::NO_HIGHLIGHT) {
            return Err(MarkupError::Disabled);
        }
        let highlighted = self.highlights.iter().flat_map(|clause| &clause.fields);
        let mut names = highlighted.chain(self.summaries.iter().flat_map(|clause| &clause.fields));
        match names.find(|name| !schema.fields.iter().any(|field| has_name(field, name))) {
            Some(name) => Err(MarkupError::UnknownField(String::from_utf8_lossy(name).into_owned())),
            None => Ok(()),
        }
    }
}

fn has_name(field: &Field, name: &[u8]) -> bool {
    field.name == name || field.path == name
}

/// Returns the settings of the last clause that applies to `field`.
fn settings_for<'a, T>(clauses: &'a [Scoped<T>], field: &Field) -> Option<&'a T> {
    let applies = |names: &[Vec<u8>]| names.is_empty() || names.iter().any(|name| has_name(field, name));
    clauses.iter().rfind(|clause| applies(&clause.fields)).map(|clause| &clause.settings)
}

fn parse_fields(args: &mut Arguments<'_>) -> Option<Vec<Vec<u8>>> {
    Some(if args.take_keyword("FIELDS") { args.list("FIELDS").ok()?.to_vec() } else { Vec::new() })
}

fn parse_tags(args: &mut Arguments<'_>) -> Option<Scoped<Tags>> {
    let fields = parse_fields(args)?;
    let mut settings = Tags { open: b"<b>".to_vec(), close: b"</b>".to_vec() };
    if args.take_keyword("TAGS") {
        settings = Tags { open: args.take()?.to_vec(), close: args.take()?.to_vec() };
    }
    Some(Scoped { fields, settings })
}

fn parse_summary(args: &mut Arguments<'_>) -> Option<Scoped<Summary>> {
    let fields = parse_fields(args)?;
    let mut settings = Summary { fragments: 3, context_words: 20, separator: b"... ".to_vec() };
    let fits_32_bits = |count: &usize| u32::try_from(*count).is_ok();
    loop {
        if args.take_keyword("FRAGS") {
            settings.fragments = args.count("FRAGS", 0).ok().filter(fits_32_bits)?;
        } else if args.take_keyword("LEN") {
            settings.context_words = args.count("LEN", 0).ok().filter(fits_32_bits)?;
        } else if args.take_keyword("SEPARATOR") {
            settings.separator = args.take()?.to_vec();
        } else {
            return Some(Scoped { fields, settings });
        }
    }
}

impl From<Exceeded> for MarkupError {
    fn from(_: Exceeded) -> MarkupError {
        MarkupError::TooExpensive
    }
}

/// Applies a [`Markup`] to the results of one query. It holds no references, so it can outlast a time slice.
pub struct Highlighter {
    markup: Markup,
    query: Query,
    /// The language for stemming. `None` under VERBATIM, which also disables the other expansions.
    language: Option<Language>,
    /// One matcher per field, built when that field is first highlighted or summarized.
    matchers: BTreeMap<FieldId, FieldMatcher>,
}

impl Highlighter {
    /// `language` is `None` for a VERBATIM query.
    pub fn new(markup: Markup, query: Query, language: Option<Language>) -> Highlighter {
        Highlighter { markup, query, language, matchers: BTreeMap::new() }
    }

    /// Rewrites the value of a returned field if that field is a TEXT field that the markup covers.
    ///
    /// # Errors
    /// Fails if the work or the added bytes exceed `budget`. Both need a limit, because they can grow with
    /// the size of the request multiplied by the size of the documents.
    pub fn apply(
        &mut self,
        index: &Index,
        name: &[u8],
        text: &mut Vec<u8>,
        budget: &Budget,
    ) -> Result<(), MarkupError> {
        let fields = &index.schema().fields;
        budget.charge(fields.len() + self.markup.size())?;
        let found = fields.iter().enumerate().find_map(|(id, field)| match field.kind {
            FieldKind::Text(options) if has_name(field, name) => Some((FieldId(id), field, options)),
            _ => None,
        });
        let Some((id, field, options)) = found else { return Ok(()) };
        let tags = settings_for(&self.markup.highlights, field);
        let summary = settings_for(&self.markup.summaries, field);
        if tags.is_none() && summary.is_none() {
            return Ok(());
        }
        let matcher = match self.matchers.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let mut clauses = text_clauses(&self.query, index.schema());
                let words: usize = clauses.iter().map(|clause| clause.kind.words().len().max(1)).sum();
                budget.charge(words * CLAUSE_WORK)?;
                for word in clauses.iter().flat_map(|clause| clause.kind.words()) {
                    budget.charge(index.synonyms().expansion_steps(word.as_bytes()))?;
                }
                clauses.retain(|it| !it.is_negated && it.fields.as_ref().is_none_or(|ids| ids.contains(&id)));
                let kinds = clauses.iter().map(|clause| clause.kind);
                entry.insert(FieldMatcher::new(index, options, self.language, kinds))
            }
        };
        let matches = matcher.find(index, text, budget)?;
        let no_tags = Tags::default();
        let tags = tags.unwrap_or(&no_tags);
        let separator_bytes = summary.map_or(0, |summary| summary.separator.len());
        let bytes_per_match = tags.open.len() + tags.close.len() + separator_bytes;
        let added_bytes = matches.len().saturating_mul(bytes_per_match);
        budget.charge(added_bytes / BYTES_PER_WORK_UNIT)?;
        budget.allocate(added_bytes)?;
        *text = match summary {
            Some(summary) => render::summarize(text, &matches, tags, summary),
            None => render::highlight(text, 0..text.len(), &matches, tags),
        };
        Ok(())
    }
}
