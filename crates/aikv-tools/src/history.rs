//! `aikv history`, which lists the times and the flushes in the logs of a server.

use crate::command_line::{path, path_arg};
use crate::loss::Loss;
use crate::replay::datasets;
use crate::replay::timeline::Timeline;
use crate::{CommandResult, report};
use aikv_config::Config;
use aikv_sys::util::text::io_error_text;
use clap::{ArgMatches, Command};

pub(crate) fn command() -> Command {
    Command::new("history")
        .about("List the recoverable times and the flushes in a data directory")
        .arg(path_arg("dir", "DIR").help("The data directory of a server, which may be running"))
        .after_help("Examples:\n  aikv history /var/lib/aikv")
}

pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let (dir, config) = (path(matches, "dir"), Config::default());
    let logs = datasets::find_logs(dir, &config)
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
