//! Glob matching on bytes, for KEYS, SCAN, PSUBSCRIBE, CONFIG GET and ACL rules. The worst case is O(pattern
//! length * text length) for any pattern.

/// Whether matching is case-sensitive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// `a` matches only `a`.
    Sensitive,
    /// `a` matches `A` (ASCII only).
    Insensitive,
}

/// A pattern with this many `*` groups (runs of consecutive stars) matches nothing. Redis has this limit
/// because its matcher recurses for each group. This matcher does not recurse, but keeps the limit because
/// clients and the Redis tests can observe it.
const STAR_LIMIT: usize = 1001;

/// Returns true if the entire `text` matches `pattern`. The syntax is `*`, `?`, `[a-z]`, `[^a-z]`, and `\x`
/// for a literal `x`.
///
/// These edge cases follow `stringmatchlen` in Redis:
///
/// - An unclosed character class extends to the end of the pattern.
/// - An empty text matches only the empty pattern, not `*`. A caller that wants `*` to match everything must
///   check for that pattern first.
/// - A pattern with more than 1000 runs of consecutive stars matches nothing. A run at the end of the pattern
///   does not count.
pub fn matches(pattern: &[u8], text: &[u8], case: Case) -> bool {
    matches_within(pattern, text, case, usize::MAX).0
}

/// Like [`matches()`], but also returns the number of pattern bytes that were examined. Gives up and returns
/// false once that number exceeds `max`.
pub fn matches_within(pattern: &[u8], text: &[u8], case: Case, max: usize) -> (bool, usize) {
    if text.is_empty() {
        return (pattern.is_empty(), 0);
    }
    // Only the most recent star needs backtracking. If an earlier star consumed more text, the part of the
    // pattern after the most recent star would be tried further along in the text. Backtracking on the most
    // recent star already tries all of those positions.
    let (mut p, mut t) = (0, 0);
    let mut retry: Option<(usize, usize)> = None;
    let (mut stars, mut examined) = (0, 0);
    while t < text.len() {
        if examined > max {
            return (false, examined);
        }
        if pattern.get(p) == Some(&b'*') {
            while pattern.get(p) == Some(&b'*') {
                p += 1;
                examined += 1;
            }
            if p == pattern.len() {
                return (true, examined);
            }
            stars += 1;
            if stars == STAR_LIMIT {
                return (false, examined);
            }
            retry = Some((p, t));
            continue;
        }
        if case == Case::Sensitive && pattern.get(p) == Some(&text[t]) && is_literal(text[t]) {
            let pairs = pattern[p..].iter().zip(&text[t..]);
            let equal = pairs.take_while(|(wanted, byte)| wanted == byte && is_literal(**byte)).count();
            (p, t, examined) = (p + equal, t + equal, examined + equal);
            continue;
        }
        let (is_match, length) = match_one(&pattern[p..], text[t], case);
        examined += length;
        if is_match {
            p += length;
            t += 1;
        } else if let Some((after_star, start)) = retry {
            // Skip the text that cannot start the part after the star.
            let first = pattern[after_star];
            let can_skip = case == Case::Sensitive && is_literal(first);
            let skipped = text[start + 1..].iter().take_while(|byte| can_skip && **byte != first).count();
            (p, t, examined) = (after_star, start + 1 + skipped, examined + skipped);
            retry = Some((p, t));
        } else {
            return (false, examined);
        }
    }
    let trailing_stars = pattern[p..].iter().take_while(|byte| **byte == b'*').count();
    (p + trailing_stars == pattern.len(), examined + trailing_stars)
}

/// Returns true for a byte of a pattern that matches only itself.
#[inline]
fn is_literal(byte: u8) -> bool {
    !matches!(byte, b'*' | b'?' | b'[' | b'\\')
}

/// Returns the pattern up to its first special character. Every case-sensitive match starts with these bytes.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    &pattern[..pattern.iter().take_while(|byte| is_literal(**byte)).count()]
}

/// Returns true if the pattern ends with a `*` that is neither escaped nor part of a character class.
pub fn ends_with_wildcard(mut pattern: &[u8]) -> bool {
    while pattern.len() > 1 {
        // Only the length of the element matters. A `*` has length 1, like a literal.
        let (_, length) = match_one(pattern, 0, Case::Sensitive);
        pattern = &pattern[length..];
    }
    pattern == b"*"
}

/// Matches one byte against the first element of the pattern, which must not be `*`. Also returns the length
/// of that element.
#[inline]
fn match_one(pattern: &[u8], byte: u8, case: Case) -> (bool, usize) {
    match pattern {
        [] => (false, 1),
        [b'?', ..] => (true, 1),
        [b'[', class @ ..] => {
            let (is_match, length) = match_class(class, byte, case);
            (is_match, length + 1)
        }
        [b'\\', literal, ..] => (bytes_equal(*literal, byte, case), 2),
        [literal, ..] => (bytes_equal(*literal, byte, case), 1),
    }
}

/// Matches a byte against a character class. `class` is the part of the pattern after the `[`. Also returns
/// the number of bytes consumed from `class`, including the closing `]`.
fn match_class(class: &[u8], byte: u8, case: Case) -> (bool, usize) {
    let negated = class.first() == Some(&b'^');
    let (mut at, mut found) = (usize::from(negated), false);
    loop {
        match &class[at..] {
            [b'\\', literal, ..] => {
                found |= *literal == byte;
                at += 2;
            }
            [b']', ..] => {
                at += 1;
                break;
            }
            [] => break,
            [from, b'-', to, ..] => {
                let (low, high) = (*from.min(to), *from.max(to));
                found |= match case {
                    Case::Sensitive => (low..=high).contains(&byte),
                    Case::Insensitive => (low.to_ascii_lowercase()..=high.to_ascii_lowercase())
                        .contains(&byte.to_ascii_lowercase()),
                };
                at += 3;
            }
            [literal, ..] => {
                found |= bytes_equal(*literal, byte, case);
                at += 1;
            }
        }
    }
    (found != negated, at)
}

fn bytes_equal(left: u8, right: u8, case: Case) -> bool {
    match case {
        Case::Sensitive => left == right,
        Case::Insensitive => left.eq_ignore_ascii_case(&right),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::Rng;

    fn hit(pattern: &str, text: &str) -> bool {
        matches(pattern.as_bytes(), text.as_bytes(), Case::Sensitive)
    }

    #[test]
    fn patterns_match_like_redis() {
        for (pattern, text, want) in [
            ("", "", true),
            ("*", "", false),
            ("*", "x", true),
            ("**", "x", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("\\*", "*", true),
            ("\\*", "x", false),
            ("a\\", "a\\", true),
            ("[\\]]", "]", true),
            ("[]", "]", false),
            ("[^]", "x", true),
            ("[abc", "b", true),
            ("[abc", "d", false),
            ("[", "[", false),
            ("[a-]", "b", false),
            ("[a-]", "_", true),
            ("a*b*c", "aXXbYYc", true),
            ("a*b*c", "aXXbYY", false),
            ("abc***", "abc", true),
            ("a", "ab", false),
            ("ab", "a", false),
        ] {
            assert_eq!(hit(pattern, text), want, "{pattern:?} {text:?}");
        }
        assert!(matches(b"HE[L-M]*", b"hello", Case::Insensitive));
        assert!(!matches(b"HE[L-M]*", b"hello", Case::Sensitive));
    }

    #[test]
    fn final_star_is_a_wildcard_unless_it_is_escaped_or_in_a_class() {
        for pattern in ["*", "a*", "**", "[a-c]*", r"\\*", "[-]*", "[a-c-]*"] {
            assert!(ends_with_wildcard(pattern.as_bytes()), "{pattern}");
        }
        for pattern in ["", "a", "*a", r"a\*", "[a*", "[a-]*", r"[-\]*", r"[a-c-\]*"] {
            assert!(!ends_with_wildcard(pattern.as_bytes()), "{pattern}");
        }
    }

    #[test]
    fn pathological_patterns_finish_quickly() {
        let pattern = "a*".repeat(50_000) + "b";
        let text = "a".repeat(65_000);
        let start = crate::clock::Clock::real();
        let before = start.mono_ns();
        assert!(!hit(&pattern, &text));
        assert!(!hit(&("*a".repeat(20) + "*b"), &"a".repeat(5_000)));
        assert!(start.mono_ns() - before < 5_000_000_000);
    }

    /// A naive exponential-time matcher for `*`, `?` and literals.
    fn model(pattern: &[u8], text: &[u8]) -> bool {
        match pattern {
            [] => text.is_empty(),
            [b'*', rest @ ..] => (0..=text.len()).any(|skip| model(rest, &text[skip..])),
            [b'?', rest @ ..] => !text.is_empty() && model(rest, &text[1..]),
            [literal, rest @ ..] => text.first() == Some(literal) && model(rest, &text[1..]),
        }
    }

    #[test]
    fn agrees_with_model() {
        let mut rng = Rng::from_seed(5);
        for _ in 0..20_000 {
            let pattern: Vec<u8> = (0..rng.below(7)).map(|_| b"ab*?"[rng.below(4) as usize]).collect();
            let text: Vec<u8> = (0..=rng.below(8)).map(|_| b"ab"[rng.below(2) as usize]).collect();
            let got = matches(&pattern, &text, Case::Sensitive);
            assert_eq!(got, model(&pattern, &text), "{pattern:?} {text:?}");
        }
    }
}
