//! `aikv backups` and `aikv history`, which list what can be restored.

use super::{S3_HELP, catalog, store};
use crate::command_line::{path, path_arg};
use crate::generation::Loss;
use crate::timeline::Timeline;
use crate::{CommandResult, backup_source, count, report};
use aikv_config::Config;
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::util::text::io_error_text;
use clap::{ArgMatches, Command};

pub(crate) fn backups_command() -> Command {
    Command::new("backups")
        .about("List the backups in a location, oldest first")
        .arg(path_arg("location", "LOCATION").help("A directory, or s3://BUCKET/PREFIX"))
        .after_help(format!("{S3_HELP}\n\nExamples:\n  aikv backups /backup/aikv"))
}

pub(crate) fn backups(matches: &ArgMatches) -> CommandResult {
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

pub(crate) fn history_command() -> Command {
    Command::new("history")
        .about("List the recoverable times and the flushes in a data directory")
        .arg(path_arg("dir", "DIR").help("The data directory of a server, which may be running"))
        .after_help("Examples:\n  aikv history /var/lib/aikv")
}

pub(crate) fn history(matches: &ArgMatches) -> CommandResult {
    let (dir, config) = (path(matches, "dir"), Config::default());
    let logs = backup_source::find_logs(dir, &config)
        .map_err(|error| format!("Cannot list the logs in {}: {}", dir.display(), io_error_text(&error)))?;
    if logs.is_empty() {
        return Err(format!("{} has no log of a server. For backups, use aikv backups", dir.display()).into());
    }
    let timeline = Timeline::read(&logs, &config, Loss::Refuse);
    report(&timeline.to_string());
    if timeline.is_complete() {
        Ok(())
    } else {
        Err(format!("{} has an unreadable log", dir.display()).into())
    }
}
