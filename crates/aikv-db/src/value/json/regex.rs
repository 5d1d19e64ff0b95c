//! The regular expressions of JSONPath filters. The `regex` crate cannot be interrupted, so compiling and
//! matching are charged in advance with an upper bound that is derived from the pattern. That bound is far
//! too high for most patterns, so a filter that has paid much switches to a DFA whose total work is bounded.

use crate::budget::{Budget, Exceeded};
use ::regex::bytes::{Regex, RegexBuilder};
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;
use regex_automata::{Input, util::syntax};
use std::cell::RefCell;

/// Size limit of the first attempt to compile an expression.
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
/// The most work that filling the cache of a lazy DFA may take. A filter pays as much before it gets one.
const DFA_STEPS: usize = 4_000_000;
const TRANSITION_BYTES: usize = 4;

/// A lazy DFA that gives up when its cache is full. Apart from filling it, each byte takes constant time.
#[derive(Debug)]
enum LazyDfa {
    Unbuilt { charged_steps: usize },
    Ready(Box<(DFA, Cache)>),
    Abandoned,
}

impl LazyDfa {
    fn build(pattern: &str, active_states: usize) -> LazyDfa {
        let capacity = 2 * DFA_STEPS / active_states * TRANSITION_BYTES;
        let limits = DFA::config().cache_capacity(capacity).minimum_cache_clear_count(Some(0));
        let built = DFA::builder()
            .configure(limits.unicode_word_boundary(true))
            .syntax(syntax::Config::new().utf8(false))
            .thompson(thompson::Config::new().utf8(false).nfa_size_limit(Some(SMALL_BYTES_MAX)))
            .build(pattern);
        built.map_or(LazyDfa::Abandoned, |dfa| LazyDfa::Ready(Box::new((dfa.clone(), dfa.create_cache()))))
    }

    /// Returns `None` if the DFA cannot decide.
    fn is_match(&mut self, text: &[u8]) -> Option<bool> {
        let LazyDfa::Ready(ready) = self else { return None };
        let found = ready.0.try_search_fwd(&mut ready.1, &Input::new(text).earliest(true));
        found.inspect_err(|_| *self = LazyDfa::Abandoned).ok().map(|end| end.is_some())
    }
}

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
    dfa: RefCell<LazyDfa>,
}

impl FilterRegex {
    /// Compiles a pattern that is used only once.
    pub(super) fn compile(pattern: &[u8], budget: &Budget) -> Result<FilterRegex, Exceeded> {
        FilterRegex::compile_within(pattern, SMALL_BYTES_MAX, budget)
    }

    /// Compiles a pattern that is written in the path. Only a large one pays for the larger limit.
    pub(super) fn compile_literal(pattern: &[u8], budget: &Budget) -> Result<FilterRegex, Exceeded> {
        let small = FilterRegex::compile(pattern, budget)?;
        if matches!(small.regex, Err(Failure::TooLarge)) {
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
        let (active_states, dfa) = if is_simple(pattern) {
            (1, LazyDfa::Abandoned)
        } else {
            (2 * positions, LazyDfa::Unbuilt { charged_steps: 0 })
        };
        Ok(FilterRegex { regex, active_states, dfa: RefCell::new(dfa) })
    }

    pub(super) fn is_match(&self, text: &[u8], budget: &Budget) -> Result<bool, Exceeded> {
        let Ok(regex) = &self.regex else { return Ok(false) };
        let worst_steps = (text.len() + 1).saturating_mul(self.active_states) / 2;
        let dfa = &mut *self.dfa.borrow_mut();
        if let LazyDfa::Unbuilt { charged_steps } = dfa {
            *charged_steps = charged_steps.saturating_add(worst_steps);
            if *charged_steps > DFA_STEPS {
                budget.charge(DFA_STEPS + AUTOMATON_STEPS_MAX)?;
                *dfa = LazyDfa::build(regex.as_str(), self.active_states);
            }
        }
        if let Some(is_match) = dfa.is_match(text) {
            return budget.charge(1 + text.len() / 2).map(|()| is_match);
        }
        budget.charge(worst_steps)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    fn count_matches(pattern: &str, texts: &[String], budget: &Budget) -> Result<usize, Exceeded> {
        let regex = FilterRegex::compile_literal(pattern.as_bytes(), budget)?;
        texts.iter().map(|text| regex.is_match(text.as_bytes(), budget).map(usize::from)).sum()
    }

    #[test]
    fn ordinary_patterns_cost_little_for_many_texts() {
        let end = |number: usize| ["com", "org"][number % 2];
        let texts =
            Vec::from_iter((0..50_000).map(|number| format!("user.{number}@example.{}", end(number))));
        let words = "alpha|bravo|charlie|delta|echo|foxtrot|golf|hotel|india|org";
        for pattern in ["^[a-z0-9._]{1,64}@[a-z0-9.]{1,63}[.]com$", words] {
            assert_eq!(count_matches(pattern, &texts, &Budget::with_steps(10_000_000)), Ok(25_000));
        }
    }

    #[test]
    fn pattern_with_too_many_states_pays_for_the_worst_case() {
        let bits = |number: u64| format!("{:064b}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let texts = Vec::from_iter((0..50_000).map(bits));
        let result = count_matches("1[01]{20}2", &texts, &Budget::with_steps(10_000_000));
        assert_eq!(result, Err(Exceeded::Work));
    }
}
