//! Splits text into words.
//!
//! As in Redis, `_` is part of a word, `\` escapes the next character, and other ASCII punctuation separates
//! words. Unlike in Redis, line breaks, Unicode spaces and Unicode punctuation also separate words. Each
//! Chinese, Japanese or Korean (CJK) character is a token, because those scripts do not mark the boundaries
//! of words.

use aikv_sys::util::text::lowercase_chars;
use std::borrow::Cow;
use std::ops::Range;

/// One word of a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token<'a> {
    /// The word in lowercase and without escapes. Invalid UTF-8 is replaced with U+FFFD.
    pub text: Cow<'a, [u8]>,
    /// The bytes of the word in the original text.
    pub(crate) range: Range<usize>,
}

/// How an index treats consecutive CJK characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CjkRuns {
    /// Each character is a term, and so is each pair of adjacent characters. A query can therefore find any
    /// part of the sequence.
    Split,
    /// The characters belong to one word, like other letters.
    Whole,
}

/// The role of a character in splitting text into words.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Word,
    Separator,
    Escape,
    Cjk,
}

fn classify(c: char) -> Class {
    match c {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '_' => Class::Word,
        '\\' => Class::Escape,
        // ASCII, then Latin-1, Arabic and Devanagari punctuation.
        '\0'..='\u{a1}' | '§' | '«' | '¶' | '·' | '»' | '¿' => Class::Separator,
        '\u{60c}' | '\u{61b}' | '\u{61f}' | '\u{6d4}' | '\u{964}' | '\u{965}' => Class::Separator,
        // General and supplemental punctuation, except the joiners that some scripts use inside words.
        '\u{1680}' | '\u{2000}'..='\u{200b}' | '\u{200e}'..='\u{206f}' => Class::Separator,
        '\u{2e00}'..='\u{2e7f}' | '\u{feff}' => Class::Separator,
        // CJK punctuation, and its vertical, small and full-width forms.
        '\u{3000}'..='\u{3004}' | '\u{3008}'..='\u{3020}' | '\u{3030}' | '\u{30fb}' => Class::Separator,
        '\u{fe10}'..='\u{fe1f}' | '\u{fe30}'..='\u{fe6f}' | '\u{ff01}'..='\u{ff0f}' => Class::Separator,
        '\u{ff1a}'..='\u{ff20}' | '\u{ff3b}'..='\u{ff40}' | '\u{ff5b}'..='\u{ff65}' => Class::Separator,
        // Kana, Hangul and ideographs.
        '\u{3005}'..='\u{3007}' | '\u{3040}'..='\u{31ff}' | '\u{ff66}'..='\u{ff9f}' => Class::Cjk,
        '\u{3400}'..='\u{9fff}' | '\u{ac00}'..='\u{d7af}' | '\u{f900}'..='\u{faff}' => Class::Cjk,
        '\u{20000}'..='\u{3ffff}' => Class::Cjk,
        _ => Class::Word,
    }
}

/// Returns the first character of `text` and its length in bytes. A byte that is not valid UTF-8 is returned
/// as U+FFFD, with length 1.
#[inline]
pub(super) fn first_char(text: &[u8]) -> Option<(char, usize)> {
    let byte = *text.first()?;
    if byte.is_ascii() {
        return Some((char::from(byte), 1));
    }
    let valid = text[..text.len().min(4)].utf8_chunks().next()?.valid();
    Some(valid.chars().next().map_or((char::REPLACEMENT_CHARACTER, 1), |c| (c, c.len_utf8())))
}

/// Returns the words of `text`, including stop words.
pub fn tokenize(text: &[u8]) -> impl Iterator<Item = Token<'_>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            let (c, len) = first_char(&text[at..])?;
            let start = at;
            at += match classify(c) {
                Class::Separator => {
                    at += len;
                    continue;
                }
                Class::Cjk => len,
                Class::Word | Class::Escape => word_len(&text[at..]),
            };
            let word = normalize(&text[start..at]);
            if !word.is_empty() {
                return Some(Token { text: word, range: start..at });
            }
        }
    })
}

/// Returns the words of `text` without splitting them at CJK characters.
pub(crate) fn whole_words(text: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    let mut tokens = tokenize(text).peekable();
    std::iter::from_fn(move || {
        let mut word = tokens.next()?;
        while let Some(next) = tokens.next_if(|next| next.range.start == word.range.end) {
            word.text.to_mut().extend_from_slice(&next.text);
            word.range.end = next.range.end;
        }
        Some(word.text)
    })
}

fn word_len(text: &[u8]) -> usize {
    let mut at = text.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
    while let Some((c, len)) = first_char(&text[at..]) {
        match classify(c) {
            Class::Word => at += len,
            Class::Escape => at += 1 + usize::from(text.get(at + 1).is_some_and(u8::is_ascii)),
            Class::Separator | Class::Cjk => break,
        }
    }
    at
}

fn normalize(word: &[u8]) -> Cow<'_, [u8]> {
    if word.iter().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase() && *byte != b'\\') {
        return Cow::Borrowed(word);
    }
    let mut bytes = word.iter().copied();
    let unescaped: Vec<u8> =
        std::iter::from_fn(|| bytes.next().and_then(|it| if it == b'\\' { bytes.next() } else { Some(it) }))
            .collect();
    Cow::Owned(lowercase_chars(&String::from_utf8_lossy(&unescaped)).into_bytes())
}

/// Converts text to lowercase. If the text is not UTF-8, only ASCII letters are converted.
pub(crate) fn fold_case(text: &[u8]) -> Cow<'_, [u8]> {
    if text.iter().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase()) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(match str::from_utf8(text) {
        Ok(text) => lowercase_chars(text).into_bytes(),
        Err(_) => text.to_ascii_lowercase(),
    })
}

/// Returns true if `token` starts with a CJK character.
pub(crate) fn is_cjk(token: &[u8]) -> bool {
    first_char(token).is_some_and(|(c, _)| classify(c) == Class::Cjk)
}

/// Returns true if `word` has CJK characters and is therefore split into several tokens.
pub(crate) fn is_cjk_phrase(word: &[u8]) -> bool {
    tokenize(word).any(|token| is_cjk(&token.text) && token.range.len() < word.len())
}

/// If `token` is a CJK character and the next character in `text` is also one, returns the pair.
pub(crate) fn cjk_pair<'a>(text: &'a [u8], token: &Token<'_>) -> Option<&'a [u8]> {
    let rest = &text[token.range.end..];
    let (_, len) = first_char(rest).filter(|_| is_cjk(&token.text) && is_cjk(rest))?;
    Some(&text[token.range.start..token.range.end + len])
}

/// Splits a word of a query into terms, which a document must contain at consecutive positions. There are
/// several terms only if the word has CJK characters or Unicode punctuation. Any ASCII punctuation in the
/// word was escaped in the query, so it does not split the word.
pub(crate) fn split_query_word(word: &str, runs: CjkRuns) -> Vec<Vec<u8>> {
    if word.is_ascii() {
        return vec![word.as_bytes().to_ascii_lowercase()];
    }
    let mut escaped = Vec::with_capacity(2 * word.len());
    for byte in word.bytes() {
        if byte.is_ascii() {
            escaped.push(b'\\');
        }
        escaped.push(byte);
    }
    if runs == CjkRuns::Whole {
        return whole_words(&escaped).map(Cow::into_owned).collect();
    }
    tokenize(&escaped).map(|token| cjk_pair(&escaped, &token).unwrap_or(&token.text).to_vec()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &[u8]) -> Vec<String> {
        tokenize(text).map(|token| String::from_utf8(token.text.into_owned()).unwrap()).collect()
    }

    #[test]
    fn punctuation_separates_unless_escaped() {
        assert_eq!(words(br"Foo_bar, a\-b c\\d-e \"), ["foo_bar", "a-b", r"c\d", "e"]);
        assert_eq!(words("Été\u{a0}x—y\nz".as_bytes()), ["été", "x", "y", "z"]);
        assert_eq!(words(b"caf\xe9 \xff"), ["caf\u{fffd}", "\u{fffd}"]);
    }

    #[test]
    fn tokens_have_ranges_in_the_original_text() {
        let ranges: Vec<_> = tokenize(r" A\.b 数据x".as_bytes()).map(|token| token.range).collect();
        assert_eq!(ranges, [1..5, 6..9, 9..12, 12..13]);
    }

    #[test]
    fn cjk_query_word_becomes_one_term_per_position() {
        let expected = ["a.b", "数据", "据库", "库", "é"].map(str::as_bytes);
        assert_eq!(split_query_word("a.b数据库，é", CjkRuns::Split), expected);
    }
}
