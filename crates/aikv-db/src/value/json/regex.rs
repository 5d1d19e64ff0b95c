//! The regular expressions of JSONPath filters. The `regex` crate cannot be interrupted, so compiling and
//! matching are charged in advance with an upper bound that is derived from the pattern.

use crate::budget::{Budget, Exceeded};
use ::regex::bytes::{Regex, RegexBuilder};

/// Size limit of the first attempt to compile an expression, and the only one of cluster version 5.
const SMALL_BYTES_MAX: usize = 1 << 18;
/// Size limit of a compiled literal, as in Redis.
const LARGE_BYTES_MAX: usize = 10 << 20;
/// The least size of a compiled *position*. A position is one byte of the pattern after counted repetitions
/// are expanded, so `a{3}` counts as `aaa`.
const POSITION_BYTES: usize = 16;
const POSITIONS_MAX: usize = LARGE_BYTES_MAX / POSITION_BYTES;
/// The fixed work of compiling an expression, regardless of its length.
const COMPILE_STEPS: usize = 4_000;
const COMPILE_STEPS_PER_BYTE: usize = 150;
/// The work of building an automaton up to `SMALL_BYTES_MAX`.
const AUTOMATON_STEPS_MAX: usize = 170_000;
/// The work of case folding a class that contains nearly all code points.
const FOLDING_STEPS: usize = 600_000;
/// Maximum length of a *simple* pattern. Such a pattern also has at most `SIMPLE_OPERATORS_MAX` operators;
/// `is_simple` lists the other conditions. A simple pattern has so few DFA states that matching takes
/// constant time per byte.
const SIMPLE_BYTES_MAX: usize = 64;
const SIMPLE_OPERATORS_MAX: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Failure {
    Invalid,
    TooLarge,
}

/// A regular expression. An invalid one matches nothing.
#[derive(Debug)]
pub(super) struct FilterRegex {
    regex: Result<Regex, Failure>,
    /// Upper bound of the number of automaton states that the matcher updates for each byte of the text.
    active_states: usize,
}

impl FilterRegex {
    /// Compiles a pattern that is used only once.
    pub(super) fn compile(pattern: &[u8], budget: &Budget) -> Result<FilterRegex, Exceeded> {
        FilterRegex::compile_within(pattern, SMALL_BYTES_MAX, budget)
    }

    /// Compiles a pattern that is written in the path. Only a large one pays for the larger limit.
    pub(super) fn compile_literal(pattern: &[u8], budget: &Budget) -> Result<FilterRegex, Exceeded> {
        let small = FilterRegex::compile(pattern, budget)?;
        if small.is_too_large() {
            FilterRegex::compile_within(pattern, LARGE_BYTES_MAX, budget)
        } else {
            Ok(small)
        }
    }

    fn compile_within(pattern: &[u8], max_bytes: usize, budget: &Budget) -> Result<FilterRegex, Exceeded> {
        budget.charge(COMPILE_STEPS + pattern.len() * COMPILE_STEPS_PER_BYTE)?;
        let positions = positions(pattern).min(max_bytes / POSITION_BYTES);
        let max_steps = AUTOMATON_STEPS_MAX * (max_bytes / SMALL_BYTES_MAX);
        let automaton_steps = (positions * steps_per_position(pattern)).min(max_steps);
        budget.charge(automaton_steps + folded_classes(pattern) * FOLDING_STEPS)?;
        let regex = std::str::from_utf8(pattern).map_err(|_| Failure::Invalid).and_then(|pattern| {
            let built = RegexBuilder::new(pattern).size_limit(max_bytes).dfa_size_limit(max_bytes).build();
            built.map_err(|error| match error {
                ::regex::Error::CompiledTooBig(_) => Failure::TooLarge,
                _ => Failure::Invalid,
            })
        });
        Ok(FilterRegex { regex, active_states: if is_simple(pattern) { 1 } else { 2 * positions } })
    }

    pub(super) fn is_too_large(&self) -> bool {
        matches!(self.regex, Err(Failure::TooLarge))
    }

    pub(super) fn is_match(&self, text: &[u8], budget: &Budget) -> Result<bool, Exceeded> {
        let Ok(regex) = &self.regex else { return Ok(false) };
        budget.charge((text.len() + 1).saturating_mul(self.active_states) / 2)?;
        Ok(regex.is_match(text))
    }
}

/// Returns true if the pattern has a backslash followed by one of `letters`.
fn has_escape(pattern: &[u8], letters: &[u8]) -> bool {
    pattern.windows(2).any(|pair| pair[0] == b'\\' && letters.contains(&pair[1]))
}

/// Returns the work of compiling one position. Unicode classes become large automata.
fn steps_per_position(pattern: &[u8]) -> usize {
    match pattern {
        _ if has_escape(pattern, b"wWpP") => 25_000,
        _ if has_escape(pattern, b"dDsS") || !pattern.is_ascii() => 3_000,
        _ => 400,
    }
}

/// Returns an upper bound of the number of large classes that must be case folded.
fn folded_classes(pattern: &[u8]) -> usize {
    let has_flags = pattern.windows(3).any(|three| three.starts_with(b"(?") && three[2] != b':');
    let has_large_class = !pattern.is_ascii()
        || has_escape(pattern, b"wWdDsSpPxuU")
        || pattern.windows(2).any(|pair| matches!(pair, [b'[' | b':' | b'\t'..=b' ', b'^']));
    if !has_flags || !has_large_class {
        return 0;
    }
    // A set operation such as `&&` counts twice, because both of its operands are case folded.
    let folds = |pair: &[u8]| match pair {
        [b'[', _] | [b'\\', b'p' | b'P'] => 1,
        b"&&" | b"--" | b"~~" => 2,
        _ => 0,
    };
    pattern.windows(2).map(folds).sum()
}

fn is_simple(pattern: &[u8]) -> bool {
    let pattern = pattern.strip_prefix(b"(?i)").unwrap_or(pattern);
    let has_class = pattern.windows(2).any(|pair| pair[0] == b'\\' && pair[1].is_ascii_alphabetic());
    pattern.len() <= SIMPLE_BYTES_MAX
        && pattern.is_ascii()
        && !has_class
        && !pattern.contains(&b'{')
        && pattern.iter().filter(|byte| b".[|?)".contains(byte)).count() <= SIMPLE_OPERATORS_MAX
}

/// Returns an upper bound of the length of the pattern with its counted repetitions written out.
fn positions(pattern: &[u8]) -> usize {
    let mut total: usize = 0;
    for (at, byte) in pattern.iter().enumerate() {
        total = match (byte, &pattern[..at]) {
            // The braces hold the name of a class or a code point.
            (b'{', [.., before, b'\\', b'p' | b'P' | b'x' | b'u' | b'U']) if *before != b'\\' => total + 1,
            (b'{', [b'\\', b'p' | b'P' | b'x' | b'u' | b'U']) => total + 1,
            // One character or class is repeated.
            (b'{', [.., last]) if last.is_ascii_alphanumeric() || b"].".contains(last) => {
                total + repetitions(&pattern[at + 1..])
            }
            (b'{', _) => total * repetitions(&pattern[at + 1..]),
            _ => total + 1,
        }
        .min(POSITIONS_MAX);
    }
    total
}

/// Returns the largest count in a repetition, such as 5 for `{2,5}`. `text` is the rest of the pattern after
/// the opening brace.
fn repetitions(text: &[u8]) -> usize {
    let (mut largest, mut count) = (1, 0);
    for byte in text {
        match byte {
            b'0'..=b'9' => count = (10 * count + usize::from(byte - b'0')).min(POSITIONS_MAX),
            b',' => count = 0,
            // With the flag `x`, a comment or whitespace can hide the count.
            b'#' | b'\t'..=b' ' | 0x80.. => return POSITIONS_MAX,
            _ => break,
        }
        largest = largest.max(count);
    }
    largest
}
