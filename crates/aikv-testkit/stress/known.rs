//! The list of known findings, in `known-findings.txt`.

use crate::checks::Finding;
use crate::scenario::Scenario;

/// A line of the list. Each pattern is one word, or several with `|` between them.
pub struct KnownFinding {
    pub name: String,
    check: String,
    victim: String,
    /// Each of these must match one of the scenario's tags.
    tags: Vec<String>,
}

impl KnownFinding {
    /// # Panics
    /// Panics if a line is not of the form `NAME: CHECK VICTIM TAG...`.
    pub fn parse_list(text: &str) -> Vec<KnownFinding> {
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines
            .map(|line| KnownFinding::parse(line).unwrap_or_else(|| panic!("invalid entry: {line}")))
            .collect()
    }

    fn parse(line: &str) -> Option<KnownFinding> {
        let (name, patterns) = line.split_once(": ")?;
        let mut patterns = patterns.split_whitespace().map(str::to_owned);
        let (check, victim) = (patterns.next()?, patterns.next()?);
        let tags: Vec<String> = patterns.collect();
        (!tags.is_empty()).then(|| KnownFinding { name: name.to_owned(), check, victim, tags })
    }

    pub fn covers(&self, finding: &Finding, scenario: &Scenario) -> bool {
        let mut tags = scenario.tags();
        tags.extend(finding.took_snapshot.then_some("took-snapshot"));
        matches(&self.check, &format!("{:?}", finding.check))
            && matches(&self.victim, &finding.victim)
            && has_tags(&tags, &self.tags)
    }
}

/// Returns true if each pattern matches one of the tags, or none of them if it starts with `!`.
pub fn has_tags(tags: &[&str], patterns: &[String]) -> bool {
    let has = |pattern: &str| tags.iter().any(|tag| matches(pattern, tag));
    patterns.iter().all(|pattern| match pattern.strip_prefix('!') {
        Some(excluded) => !has(excluded),
        None => has(pattern),
    })
}

fn matches(pattern: &str, word: &str) -> bool {
    pattern.split('|').any(|choice| choice == word || choice == "*")
}
