//! [`StopWordPhrase`], which reads documents to find a phrase that the index cannot show.

use std::borrow::Cow;

use super::ExecError;
use super::context::Context;
use crate::analysis::{self, CjkRuns, Piece};
use crate::document::Attribute;
use crate::index::postings::FieldMask;
use crate::index::{DocId, record};
use crate::schema::FieldId;

/// The work of opening a key.
const KEY_WORK: usize = 50;

/// The pieces of a split pattern, of which one with a wildcard must match a stop word. Stop words are not
/// indexed, and dropping that piece would make `l’an*` match every word that starts with `l’`.
pub(super) struct StopWordPhrase {
    pieces: Vec<Piece>,
    fields: FieldMask,
}

impl StopWordPhrase {
    pub(super) fn new(pieces: Vec<Piece>, fields: FieldMask) -> StopWordPhrase {
        assert!(!pieces.is_empty(), "a phrase has a piece");
        StopWordPhrase { pieces, fields }
    }

    /// Returns true if one of the searched fields of a document has the phrase.
    pub(super) fn is_in(&self, cx: &Context<'_>, id: DocId) -> Result<bool, ExecError> {
        cx.work.spend(KEY_WORK);
        let Some(document) = cx.source.document(cx.index.key(id)) else { return Ok(false) };
        for (number, field) in cx.index.schema().fields.iter().enumerate() {
            if cx.index.field(FieldId(number)).text_mask() & self.fields == 0 {
                continue;
            }
            let values = document.values(Attribute::Field(FieldId(number)), &field.path, cx.work)?;
            for text in record::strings(values, field).unwrap_or_default() {
                if self.is_in_text(cx, &text)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn is_in_text(&self, cx: &Context<'_>, text: &[u8]) -> Result<bool, ExecError> {
        cx.work.spend(text.len());
        let words: Vec<Cow<'_, [u8]>> = match cx.index.schema().cjk_runs() {
            CjkRuns::Whole => analysis::whole_words(text).collect(),
            CjkRuns::Split => analysis::tokenize(text).map(|token| token.text).collect(),
        };
        let mut steps = 0;
        for window in words.windows(self.pieces.len()) {
            let pairs = || self.pieces.iter().zip(window);
            let is_match = pairs().all(|(piece, word)| {
                let cost = if let Piece::Inexact(matcher) = piece { matcher.steps(word) } else { 1 };
                cx.work.spend(cost);
                steps += cost;
                steps <= cx.max_pause_work && piece.matches_token(word)
            });
            if steps > cx.max_pause_work {
                return Err(ExecError::TooMuchWork);
            }
            let is_stop_word = |word: &[u8]| cx.index.stop_words().contains(word);
            if is_match
                && pairs().any(|(piece, word)| matches!(piece, Piece::Inexact(_)) && is_stop_word(word))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
