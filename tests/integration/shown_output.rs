//! Compares the output that a guide shows with the output of a real run.

use regex::Regex;
use std::sync::LazyLock;

/// Patterns for the parts of a line that differ between runs. Earlier patterns take precedence.
const VARYING: [&str; 6] = [
    // Paths and URLs.
    r"(\w+:/)?[\w.~-]*/[\w./:-]*[\w/]",
    // Times, also in file names.
    r"\d{4}-?\d\d-?\d\dT[\d:.-]+Z",
    // Hosts with a port.
    r"\b[a-z\d][a-z\d.-]*:\d{4,5}\b",
    // The hosts of the guides and of the tests.
    r"\b(localhost|db-\d)\b",
    // IDs.
    r"\b[\da-f]{8,}\b",
    // Numbers and IP addresses. The unit of a size or a duration depends on the number.
    r"\d+([.,]\d+)*( ?([KMGT]i?B?|B|ms|s|(byte|second|minute|hour|day)s?)\b)?",
];

/// Replaces what varies with `#`, and removes column padding and the plural after a number.
fn mask(line: &str) -> String {
    static VARIES: LazyLock<Regex> = LazyLock::new(|| Regex::new(&VARYING.join("|")).unwrap());
    static PLURAL: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"(# [a-z]+)s\b").unwrap());
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    PLURAL.replace_all(&VARIES.replace_all(&line, "#"), "$1").into_owned()
}

/// Returns the first line of `shown` that is missing from `actual`, or is out of order there.
fn first_missing_line<'a>(shown: &'a str, actual: &str) -> Option<&'a str> {
    let mut remaining = actual.lines().map(mask);
    let mut expected = shown.lines().filter(|line| !matches!(line.trim(), "" | "..."));
    expected.find(|line| !remaining.any(|candidate| candidate == mask(line)))
}

/// Asserts that the lines of `shown` appear in `actual` in the same order, apart from numbers, IDs, times,
/// paths, addresses and padding. Empty lines and lines of `...` are skipped.
#[track_caller]
pub fn assert_shown(shown: &str, actual: &str) {
    if let Some(line) = first_missing_line(shown, actual) {
        panic!("the guide shows `{line}`, compared as `{}`, but the output is:\n{actual}", mask(line));
    }
}

/// Returns the first `text` block of `page` whose preceding code block contains `command_fragment`.
///
/// # Panics
/// Panics if the page has no such pair of blocks.
#[track_caller]
pub fn output_after<'a>(page: &'a str, command_fragment: &str) -> &'a str {
    let blocks: Vec<&str> = page.split("```").skip(1).step_by(2).collect();
    let mut pairs = blocks.windows(2).filter(|pair| pair[0].contains(command_fragment));
    let Some(output) = pairs.find_map(|pair| pair[1].strip_prefix("text\n")) else {
        panic!("the page shows no output after `{command_fragment}`");
    };
    output
}

#[test]
fn comparison_ignores_what_varies_between_runs() {
    let shown = "db-1:7000  78ecb70b  up 2 hours  1.34M\n...\n1 key in /backup/a at 2027-01-02T22:02:54Z.";
    let actual = "127.0.0.1:41234 12345678 up 1 second 863K\nb\n20 keys in /tmp/.x at 2028-03-04T01:02:03Z.";
    assert_shown(shown, actual);
}

#[test]
fn comparison_rejects_other_words_and_another_order() {
    assert_eq!(first_missing_line("3 nodes: OK.", "3 nodes: DOWN."), Some("3 nodes: OK."));
    assert_eq!(first_missing_line("cold_keys:1000", "tier_keys:1000"), Some("cold_keys:1000"));
    assert_eq!(first_missing_line("one\ntwo", "two\none"), Some("two"));
}

#[test]
fn output_is_the_text_block_after_the_command() {
    let page = "```sh\nping\n```\n```sh\necho\n```\n```text\na\n```\n```sh\nping\n```\n\n```text\nb\n```";
    assert_eq!(output_after(page, "ping"), "b\n");
}
