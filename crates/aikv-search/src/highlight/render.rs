//! Builds highlighted text and summaries from the matches in a text. A summary fragment starts and ends at
//! the same places as in Redis, because applications design their result lists for the fragment lengths that
//! Redis produces.

use super::matcher::Match;
use super::{Summary, Tags};
use std::cmp::Reverse;
use std::collections::HashSet;
use std::ops::Range;

/// Two consecutive matches belong to the same fragment if they are at most this many words apart.
const MAX_GAP_WORDS: usize = 8;
/// Converts the LEN option from words to bytes.
const BYTES_PER_WORD: usize = 6;

/// Returns `text[extent]` with tags around each match. The matches must lie within `extent`.
pub(super) fn highlight(text: &[u8], extent: Range<usize>, matches: &[Match], tags: &Tags) -> Vec<u8> {
    let mut out = Vec::with_capacity(extent.len());
    let mut copied = extent.start;
    for Match { bytes, .. } in matches {
        for part in [&text[copied..bytes.start], &tags.open, &text[bytes.clone()], &tags.close] {
            out.extend_from_slice(part);
        }
        copied = bytes.end;
    }
    out.extend_from_slice(&text[copied..extent.end]);
    out
}

/// A non-empty group of matches that are close to each other.
#[derive(Clone, Copy)]
struct Fragment<'a>(&'a [Match]);

impl Fragment<'_> {
    fn bytes(self) -> Range<usize> {
        self.0[0].bytes.start..self.0[self.0.len() - 1].bytes.end
    }

    /// Returns the number of words between the matches.
    fn gap_words(self) -> usize {
        self.0[self.0.len() - 1].position - self.0[0].position + 1 - self.0.len()
    }

    fn distinct_words(self, text: &[u8]) -> usize {
        let words = self.0.iter().map(|found| text[found.bytes.clone()].to_ascii_lowercase());
        words.collect::<HashSet<_>>().len()
    }
}

/// Selects the fragments that have the most distinct matching words. Returns them in text order, each
/// followed by the separator. Without matches, returns the start of the text.
pub(super) fn summarize(text: &[u8], matches: &[Match], tags: &Tags, summary: &Summary) -> Vec<u8> {
    if matches.is_empty() {
        let words = summary.context_words.saturating_mul(summary.fragments).saturating_add(1);
        let limit = words.saturating_mul(BYTES_PER_WORD);
        let end = if limit < text.len() { word_end(text, 0..limit) } else { text.len() };
        return collapse_spaces(text[..end].to_vec());
    }
    let groups = matches.chunk_by(|a, b| b.position - a.position <= MAX_GAP_WORDS);
    let mut fragments: Vec<_> = groups.map(Fragment).collect();
    fragments.sort_by_cached_key(|fragment| Reverse(fragment.distinct_words(text)));
    fragments.truncate(summary.fragments);
    fragments.sort_by_key(|fragment| fragment.bytes().start);
    let mut out = Vec::new();
    for (i, fragment) in fragments.iter().enumerate() {
        let core = fragment.bytes();
        let mut extent = core.clone();
        if let Some(words @ 1..) = summary.context_words.checked_sub(fragment.gap_words()) {
            // The context ends at the matches of the neighboring fragments.
            let lowest = i.checked_sub(1).map_or(0, |previous| fragments[previous].bytes().end);
            let highest = fragments.get(i + 1).map_or(text.len(), |next| next.bytes().start + 1);
            let reach = words / 2 * BYTES_PER_WORD;
            extent.start = word_start(text, core.start.saturating_sub(reach).max(lowest)..core.start);
            let end = word_end(text, core.end..highest.min(core.end + reach + 1));
            let has_separator = end == core.end && text.get(end).is_some_and(is_separator);
            extent.end = end + usize::from(has_separator);
        }
        out.extend(collapse_spaces(highlight(text, extent, fragment.0, tags)));
        out.extend_from_slice(&summary.separator);
    }
    out
}

fn is_separator(byte: &u8) -> bool {
    byte.is_ascii_whitespace() || (byte.is_ascii_punctuation() && !b"_\\".contains(byte))
}

/// Returns true for the first byte of a multi-byte character. Text without spaces, such as Chinese, is cut
/// before such a byte.
fn starts_wide_character(byte: &u8) -> bool {
    *byte >= 0xc0
}

/// Returns the start of the first word that follows a separator in `window`. If the window has no separator,
/// returns the start of its first multi-byte character. If nothing is found, returns the end of the window.
fn word_start(text: &[u8], window: Range<usize>) -> usize {
    let part = &text[window.clone()];
    let start = match part.iter().position(is_separator) {
        Some(first) => part[first..].iter().position(|byte| !is_separator(byte)).map(|more| first + more),
        None => part.iter().position(starts_wide_character),
    };
    window.start + start.unwrap_or(part.len())
}

/// Returns the end of the last word that precedes a separator in `window`. If the window has no separator,
/// returns the start of its last multi-byte character. If nothing is found, returns the start of the window.
fn word_end(text: &[u8], window: Range<usize>) -> usize {
    let part = &text[window.clone()];
    let end = match part.iter().rposition(is_separator) {
        Some(last) => part[..last].iter().rposition(|byte| !is_separator(byte)).map(|at| at + 1),
        None => part.iter().rposition(starts_wide_character),
    };
    window.start + end.unwrap_or(0)
}

fn collapse_spaces(mut text: Vec<u8>) -> Vec<u8> {
    text.dedup_by(|byte, previous| byte.is_ascii_whitespace() && previous.is_ascii_whitespace());
    for byte in text.iter_mut().filter(|byte| byte.is_ascii_whitespace()) {
        *byte = b' ';
    }
    text
}
