//! Checks that the pages in `docs/guides/clients` show the code and the versions that `make test-clients`
//! runs. Each page has a directory in `tests/clients`, whose files mark the lines of the page.

use crate::source_checks::read_files;
use regex::Regex;

/// The section from this heading on has no program.
const UNTESTED: &str = "\n## Frameworks\n";

/// Returns the lines of each part of `text` between two marks, without indentation and empty lines.
fn parts<'a>(text: &'a str, begin: &str, end: &str) -> Vec<Vec<&'a str>> {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut parts = vec![];
    while lines.any(|line| line.contains(begin)) {
        parts.push(lines.by_ref().take_while(|line| !line.contains(end)).collect());
    }
    parts
}

/// The code blocks of `page` must consist of the marked parts of `programs`, in any order.
fn code_differences(page: &str, programs: &str) -> Vec<String> {
    let mut shown = parts(page, "```", "```").concat();
    let mut differences = vec![];
    for part in parts(programs, "guide: begin", "guide: end") {
        match shown.windows(part.len()).position(|lines| lines == part) {
            Some(start) => drop(shown.drain(start..start + part.len())),
            None => differences.push(format!("not on the page: {}", part.join(" "))),
        }
    }
    differences.extend(shown.iter().map(|line| format!("not in a program: {line}")));
    differences
}

/// Each section of `page` must have a line "Tested with", whose versions are all in `manifests`.
fn version_differences(page: &str, manifests: &str) -> Vec<String> {
    let version = Regex::new(r"\d+\.\d+\.\d+").unwrap();
    let pinned: Vec<_> = version.find_iter(manifests).map(|found| found.as_str()).collect();
    let is_pinned = |section: &str| {
        let line = section.lines().find(|line| line.starts_with("Tested with")).unwrap_or_default();
        version.is_match(line) && version.find_iter(line).all(|found| pinned.contains(&found.as_str()))
    };
    let unpinned = page.split("\n## ").skip(1).filter(|section| !is_pinned(section));
    unpinned.map(|section| format!("not the pinned version: {}", section.lines().next().unwrap())).collect()
}

#[test]
fn pages_show_the_tested_code_and_versions() {
    for page in read_files(&["docs/guides/clients"], &["md"]) {
        let directory = page.path.replace("docs/guides", "tests").replace(".md", "");
        let read = |extensions: &[&str]| -> String {
            read_files(&[&directory], extensions).into_iter().map(|file| file.text).collect()
        };
        let tested = page.text.split(UNTESTED).next().unwrap();
        let mut differences =
            code_differences(tested, &read(&["py", "js", "java", "properties", "xml", "go"]));
        differences.extend(version_differences(tested, &read(&["txt", "json", "xml", "mod"])));
        assert!(differences.is_empty(), "{} differs from {directory}: {differences:#?}", page.path);
    }
}

#[test]
fn change_to_only_a_page_or_a_program_is_found() {
    let program = "# guide: begin\n  a\n  b\n# guide: end\nrun\n";
    assert!(code_differences("```py\na\n\nb\n```", program).is_empty());
    assert_eq!(code_differences("```py\na\nb\nc\n```", program), ["not in a program: c"]);
    assert_eq!(code_differences("```py\na\n```", program)[0], "not on the page: a b");

    assert!(version_differences("\n## A\nTested with A 1.2.3.", "a==1.2.3").is_empty());
    assert_eq!(version_differences("\n## A\nTested with A 1.2.3.", "a==1.2.30").len(), 1);
    assert_eq!(version_differences("\n## A\n", "a==1.2.3").len(), 1);
}
