//! The command line of `aikv --import`.

use super::ToolResult;
use crate::tools::command_line::{self, AccessOptions};
use crate::tools::connection::{Access, Address};
use clap::{Arg, ArgAction, Command};
use std::ffi::OsString;

/// Determines whether the import overwrites existing keys on the target, and whether it applies the source's
/// replication stream after the snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ImportMode {
    /// A key or function library that exists on the target is an error.
    Copy,
    /// `--replace`: existing keys and libraries are overwritten.
    Replace,
    /// `--follow`: the replication stream is applied after the snapshot.
    Follow,
}

pub(super) struct ImportOptions {
    /// File names and addresses.
    pub sources: Vec<OsString>,
    pub source_access: Access,
    pub target: Address,
    pub target_access: Access,
    pub mode: ImportMode,
}

const SOURCE: AccessOptions = AccessOptions {
    heading: "Source",
    user: "from-user",
    password: "from-password",
    password_variable: "IMPORT_FROM_PASSWORD",
    cacert: "from-cacert",
    cert: "from-cert",
    key: "from-key",
};

const TARGET: AccessOptions = AccessOptions {
    heading: "Target",
    user: "to-user",
    password: "to-password",
    password_variable: "IMPORT_TO_PASSWORD",
    cacert: "to-cacert",
    cert: "to-cert",
    key: "to-key",
};

impl ImportOptions {
    /// Parses the command line. Returns `None` after printing the help.
    pub(super) fn parse(args: Vec<OsString>) -> ToolResult<Option<ImportOptions>> {
        let Some(matches) = command_line::parse("import", command(), args)? else { return Ok(None) };
        let target = matches.get_one::<String>("to").map_or("", String::as_str);
        let mode = match (matches.get_flag("follow"), matches.get_flag("replace")) {
            (true, _) => ImportMode::Follow,
            (false, true) => ImportMode::Replace,
            (false, false) => ImportMode::Copy,
        };
        Ok(Some(ImportOptions {
            sources: matches.get_many::<OsString>("import").into_iter().flatten().cloned().collect(),
            source_access: SOURCE.access(&matches)?,
            target: Address::parse(target).ok_or_else(|| format!("--to {target}: expected HOST:PORT"))?,
            target_access: TARGET.access(&matches)?,
            mode,
        }))
    }
}

fn command() -> Command {
    let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let sources = Arg::new("import").long("import").value_name("SOURCE").num_args(1..).required(true);
    let target = Arg::new("to").long("to").value_name("HOST:PORT").required(true);
    Command::new("aikv")
        .about("Copies keys and functions to a server or cluster")
        .override_usage("aikv --import SOURCE... --to HOST:PORT [--follow | --replace] [OPTIONS]")
        .disable_help_flag(true)
        .arg(
            sources
                .action(ArgAction::Append)
                .value_parser(clap::value_parser!(OsString))
                .help("An RDB file, or HOST:PORT of a server or of any node of a cluster"),
        )
        .arg(target.help("The target server, or any node of the target cluster"))
        .arg(flag("follow").help("Keep applying the source's writes until Ctrl-C or SIGTERM"))
        .arg(flag("replace").conflicts_with("follow").help("Overwrite existing keys and function libraries"))
        .args(SOURCE.args())
        .args(TARGET.args())
}
