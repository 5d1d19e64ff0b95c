//! Finds the code blocks of the guides by their heading.

use super::machines::PASSWORD;
use crate::shown_output::assert_shown;
use std::sync::LazyLock;

static PAGES: LazyLock<String> = LazyLock::new(|| {
    let read =
        |name| std::fs::read_to_string(format!("{}/docs/guides/{name}.md", env!("CARGO_MANIFEST_DIR")));
    let names = [
        "high-availability",
        "standby",
        "replace-sentinel",
        "migrating-from-redis",
        "cluster",
        "users-and-secrets",
        "cluster-recovery",
        "tls",
        "replication",
    ];
    names.map(|name| read(name).unwrap()).concat()
});

struct Block {
    heading: &'static str,
    body: &'static str,
}

fn all_blocks(language: &str) -> Vec<Block> {
    let (mut blocks, mut heading) = (Vec::new(), "");
    let mut parts = PAGES.split("```");
    while let (Some(prose), Some(code)) = (parts.next(), parts.next()) {
        if let Some(line) = prose.lines().rfind(|line| line.starts_with('#')) {
            heading = line.trim_start_matches(['#', ' ']);
        }
        if let Some(body) = code.strip_prefix(&format!("{language}\n")) {
            blocks.push(Block { heading, body: body.trim_end() });
        }
    }
    blocks
}

/// Returns all blocks of a section, so that a test cannot overlook a new one.
fn blocks<const N: usize>(language: &str, heading: &str) -> [&'static str; N] {
    let blocks = all_blocks(language).into_iter().filter(|block| block.heading == heading);
    let bodies: Vec<_> = blocks.map(|block| block.body).collect();
    bodies.try_into().unwrap_or_else(|_| panic!("expected {N} {language} blocks under: {heading}"))
}

pub fn steps<const N: usize>(heading: &str) -> [&'static str; N] {
    println!("{heading}");
    blocks("bash", heading)
}

pub fn step(heading: &str) -> &'static str {
    steps::<1>(heading)[0]
}

/// Returns the cutover of the migration guide for other addresses, without its question.
pub fn cutover(source: &str, target: &str) -> String {
    let [_, import] = blocks("sh", "Migrate a cluster");
    let import = import.replace("old-1:6379 --to db-1:6379", &format!("{source} --to {target}"));
    format!("{} --yes", import.replace("SECRET", PASSWORD))
}

pub fn config(language: &str, heading: &str) -> &'static str {
    blocks::<1>(language, heading)[0]
}

/// Compares `actual` with the output that a section shows. Any node can be the leader.
#[track_caller]
pub fn assert_output(heading: &str, actual: &str) {
    let hide_roles = |text: &str| text.replace(" follower ", " leader ");
    assert_shown(&hide_roles(blocks::<1>("text", heading)[0]), &hide_roles(actual));
}

#[test]
fn every_section_with_commands_has_a_test() {
    let tests = concat!(
        include_str!("ha.rs"),
        include_str!("moving.rs"),
        include_str!("operator.rs"),
        include_str!("sharded.rs"),
        include_str!("standalone.rs"),
        include_str!("standby.rs")
    );
    for Block { heading, .. } in all_blocks("bash") {
        let is_run = ["step", "steps"].iter().any(|name| tests.contains(&format!("{name}({heading:?})")));
        assert!(is_run, "a section is not run: {heading}");
    }
}
