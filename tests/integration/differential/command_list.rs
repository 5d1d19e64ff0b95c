//! Checks the table of missing commands in `docs/compatibility.md`.

use super::{Session, all_module_options};
use crate::AIKV;
use aikv_testkit::{Reply, reference};
use std::collections::BTreeSet;

/// Returns the names in the first column of the table, in the form that `COMMAND LIST` uses.
fn documented_names() -> BTreeSet<String> {
    let page = include_str!("../../../docs/compatibility.md");
    let (_, section) = page.split_once("## Missing commands").expect("the section exists");
    let rows = section.lines().take_while(|line| !line.starts_with('#')).filter(|line| line.starts_with('|'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    let names = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    names.map(|name| name.to_lowercase().replace(' ', "|")).collect()
}

fn command_names(session: &mut Session) -> BTreeSet<String> {
    let Reply::Array(names) = session.client.line("COMMAND LIST") else { panic!("not an array") };
    let lowercase = |name| match name {
        Reply::Text(name) => str::to_lowercase(&name),
        other => panic!("not a name: {other:?}"),
    };
    names.into_iter().map(lowercase).collect()
}

#[test]
fn missing_commands_are_absent_but_accepted_in_acl_rules() {
    let mut aikv = Session::start(AIKV);
    let (documented, present) = (documented_names(), command_names(&mut aikv));
    assert!(!documented.is_empty());
    for name in documented {
        assert!(!present.contains(&name), "{name} exists; remove it from docs/compatibility.md");
        assert_eq!(aikv.client.inline(&format!("ACL SETUSER user -{name}")), "+OK", "{name}");
    }
}

#[test]
#[ignore = "needs redis-8, rejson.so, redisearch.so, redisbloom.so, redistimeseries.so"]
fn all_missing_commands_are_documented() {
    let (program, options) = (reference("redis-8"), all_module_options());
    let args: Vec<&str> = options.iter().map(String::as_str).collect();
    let theirs = command_names(&mut Session::start_with(&program, &args));
    let ours = command_names(&mut Session::start(AIKV));
    // The subcommands of a missing command need no entries of their own.
    let needs_entry = |name: &&String| name.split_once('|').is_none_or(|(parent, _)| ours.contains(parent));
    let missing: BTreeSet<String> = theirs.difference(&ours).filter(needs_entry).cloned().collect();
    assert_eq!(missing, documented_names());
}
