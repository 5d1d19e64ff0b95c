//! `aikv backups`, which lists the backups in a location.

use super::{S3_HELP, catalog, store};
use crate::command_line::{flag, path, path_arg};
use crate::{CommandResult, count, report};
use aikv_sys::util::memsize::human_bytes;
use clap::{ArgMatches, Command};
use serde_json::json;

pub(crate) fn command() -> Command {
    Command::new("backups")
        .about("List the backups in a location, oldest first")
        .arg(path_arg("location", "LOCATION").help("A directory, or s3://BUCKET/PREFIX"))
        .arg(flag("json").help("Print a JSON array"))
        .after_help(format!("{S3_HELP}\n\nExamples:\n  aikv backups /backup/aikv"))
}

pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let store = store::open(&path(matches, "location").to_string_lossy())?;
    let mut names = catalog::complete_names(&*store)?;
    // The location may be one backup.
    names.extend(catalog::is_complete(&*store, "")?.then(String::new));
    if names.is_empty() {
        let location = store.describe("");
        return Err(
            format!("{location} has no complete backup. For a data directory, use aikv history").into()
        );
    }
    if matches.get_flag("json") {
        let describe = |name: &String| match catalog::read_manifest(&*store, name) {
            Ok(found) => json!({
                "name": name, "location": store.describe(name), "time": found.time, "source": found.source,
                "keys": found.keys(), "bytes": found.bytes(),
            }),
            Err(error) => {
                json!({ "name": name, "location": store.describe(name), "error": error.to_string() })
            }
        };
        report(&format!("{:#}", serde_json::Value::from_iter(names.iter().map(describe))));
        return Ok(());
    }
    for name in names {
        report(&match catalog::read_manifest(&*store, &name) {
            Ok(found) => format!(
                "{name}  {:>15}  {:>8}  {}",
                count(found.keys(), "key"),
                human_bytes(found.bytes()),
                found.describe_source()
            ),
            Err(error) => format!("{name}  {error}"),
        });
    }
    Ok(())
}
