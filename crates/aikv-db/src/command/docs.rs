//! Generates `docs/reference/commands.md` from the command specs. A test checks that the file is up to date.

use super::spec::{ACL_NAMES, Acl, FLAG_NAMES, Spec, origin};
use std::collections::{BTreeMap, BTreeSet};

const INTRO: &str = "\
# Commands

This page lists every command that AiKv supports, by group. Clients get the same information from
`COMMAND DOCS` and `COMMAND INFO`. The page is generated from the command specs in the source code.

*Since* is the version that introduced a command: a Redis version, unless another server is named. In a syntax
line, uppercase words are literal, `[a]` is optional, `a | b` is a choice, `<...>` groups a required choice,
and `a [a ...]` can be repeated. *Scope* decides how the \
[service port](../guides/high-availability.md#administration)
treats an administrative command.
";

/// Returns the contents of `docs/reference/commands.md` for the given specs.
pub fn commands_markdown<'a>(specs: impl Iterator<Item = &'a Spec>) -> String {
    let mut groups: BTreeMap<&str, BTreeMap<&str, &Spec>> = BTreeMap::new();
    for spec in specs {
        groups.entry(spec.group).or_default().insert(spec.name, spec);
    }
    let mut out = INTRO.to_owned();
    out.push_str(&newer_features_table(groups.values().flat_map(|specs| specs.values().copied())));
    out.push_str(&unsupported_table());
    for (group, specs) in groups {
        out.push_str(&format!("\n## {group}\n"));
        for spec in specs.values() {
            out.push_str(&command_section(spec));
        }
    }
    out
}

/// The oldest major version of Redis that appears in the table of newer features.
const FIRST_NEWER_MAJOR: u32 = 8;

/// Renders the table of commands and options that come from Valkey or from a Redis version after 7.4.
fn newer_features_table<'a>(specs: impl Iterator<Item = &'a Spec>) -> String {
    let is_newer = |since: &'static str| {
        let (server, version) = origin(since);
        let major = version.split('.').next().and_then(|major| major.parse().ok());
        server != "Redis" || major.is_some_and(|major: u32| major >= FIRST_NEWER_MAJOR)
    };
    let mut rows = BTreeSet::new();
    for spec in specs {
        let name = spec.name.to_uppercase().replace('|', " ");
        if is_newer(spec.since) {
            rows.insert((name, spec.since, spec.summary));
            continue;
        }
        let options = spec.history.iter().filter(|(since, _)| is_newer(since));
        rows.extend(options.map(|(since, change)| (name.clone(), *since, *change)));
    }
    let mut out =
        "\n## Newer than Redis 7.4\n\n| Command | Server | Since | Summary |\n|---|---|---|---|\n".to_owned();
    for (name, since, description) in rows {
        let (server, version) = origin(since);
        out.push_str(&format!("| {name} | {server} | {version} | {description} |\n"));
    }
    out
}

/// Features of Redis 8.12 and Valkey 9.2 that AiKv does not support, each with a reason or an alternative.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("FT.ADD, FT.SAFEADD, FT.SYNADD, FT.DEBUG", "Obsolete or internal. Write hashes or JSON keys instead."),
    ("PH* (path hashes; Valkey 9.2)", "A separate data type."),
    (
        "CLUSTER SYNCSLOTS (Redis 8.4, Valkey 9.0)",
        "Internal to their slot migration. AiKv migrates slots through the Raft logs of the shards.",
    ),
    ("HOTKEYS GET as in Valkey 9.2", "AiKv uses the reply format of Redis, which came first."),
    ("COMMANDLOG ... MAGNITUDE (Valkey 9.2)", "Would add overhead to every command."),
    ("CLUSTER SLOT-STATS memory-bytes (Redis 8.4)", "Memory usage is not tracked per slot."),
    ("ACL DIGEST (Valkey)", "Compare the replies of ACL LIST instead."),
    ("CMS.INCRBY with a negative increment", "The counters of a count-min sketch only grow."),
    ("A CELL_SIZE other than 4 in CMS.INITBYDIM and CMS.INITBYPROB", "A counter always has 32 bits."),
    ("INFO streams", "Run XINFO STREAM for each stream instead."),
    ("`preload-file` (Redis 8.10)", "Run `aikv restore FILE` before the start."),
];

fn unsupported_table() -> String {
    let rows = UNSUPPORTED.iter().map(|(description, reason)| format!("| {description} | {reason} |\n"));
    let head = "\n## Not supported\n\nAiKv does not have these features of Redis 8.12 and Valkey 9.2.\n\n\
                | Feature | Notes |\n|---|---|\n";
    head.to_owned() + &rows.collect::<String>()
}

fn command_section(spec: &Spec) -> String {
    let name = spec.name.to_uppercase().replace('|', " ");
    let usage = format!("{name} {}", spec.usage);
    let mut out = format!("\n### {name}\n\n`{}`\n\n{}\n\n", usage.trim_end(), spec.summary);
    let names = |names: Vec<&str>| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    if !spec.complexity.is_empty() {
        out.push_str(&format!("- Time: {}\n", spec.complexity.trim_end_matches('.')));
    }
    let flags = FLAG_NAMES.iter().filter(|(flag, name)| spec.flags.has(*flag) && !name.is_empty());
    out.push_str(&format!("- Flags: {}\n", names(flags.map(|(_, name)| *name).collect())));
    let categories = ACL_NAMES.iter().filter(|(category, _)| spec.acl_categories().has(*category));
    out.push_str(&format!("- Categories: {}\n", names(categories.map(|(_, name)| *name).collect())));
    if let Some(scope) = spec.scope.filter(|_| spec.acl_categories().has(Acl::ADMIN)) {
        out.push_str(&format!("- Scope: {}\n", scope.name()));
    }
    out.push_str(&format!("- Since: {}\n", spec.since));
    if let Some(deprecated) = &spec.deprecated {
        let (since, replacement) = (deprecated.since, deprecated.replaced_by);
        out.push_str(&format!("- Deprecated since {since}; use instead: {replacement}\n"));
    }
    for (version, change) in spec.history {
        out.push_str(&format!("- {version}: {change}\n"));
    }
    out
}
