//! The command line of `aikv import`.

use super::consent::Consent;
use super::scan::LiveSource;
use super::selection::Selection;
use crate::CommandResult;
use crate::backup::settings::Passwords;
use crate::command_line::{self, AccessOptions, Endpoint, SERVER_HELP, flag, text};
use clap::{Arg, ArgAction, ArgMatches, Command};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Determines whether the import overwrites existing keys on the target, and whether it applies the source's
/// replication stream after the snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ImportMode {
    /// A key or function library that exists on the target is an error.
    Copy,
    /// `--replace`: existing keys and libraries are overwritten.
    Replace,
    /// `--skip-existing`: existing keys, libraries and indexes are kept.
    SkipExisting,
    /// `--follow`: the replication stream is applied after the snapshot.
    Follow,
}

/// A part of a backup that `--parts` selects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Data,
    Users,
    Options,
}

impl Part {
    fn parse(name: &str) -> Result<Part, &'static str> {
        match name {
            "data" => Ok(Part::Data),
            "users" => Ok(Part::Users),
            "options" => Ok(Part::Options),
            _ => Err("expected data, users or options"),
        }
    }
}

/// A source on the command line.
pub(super) enum SourceName {
    /// An RDB file, an archive, or the location of backups.
    Stored(PathBuf),
    Server(Endpoint),
}

impl SourceName {
    fn parse(name: &OsString, matches: &ArgMatches) -> CommandResult<SourceName> {
        let text = name.to_string_lossy();
        let is_stored =
            Path::new(name).exists() || text.contains('/') || text.ends_with(".rdb") || text == "-";
        if is_stored && !command_line::is_server_url(&text) {
            return Ok(SourceName::Stored(name.into()));
        }
        SOURCE.endpoint(&text, matches).map(SourceName::Server)
    }
}

pub(super) struct ImportOptions {
    pub sources: Vec<SourceName>,
    pub target: Endpoint,
    pub passwords: Passwords,
    pub mode: ImportMode,
    pub parts: Vec<Part>,
    pub selection: Selection,
    pub live_source: LiveSource,
    /// `Some` with `--cutover`.
    pub cutover: Option<Consent>,
}

const SOURCE: AccessOptions = AccessOptions {
    heading: "Source",
    user: "from-user",
    password: "from-password",
    password_variable: "IMPORT_FROM_PASSWORD",
    cacert: "from-cacert",
    cert: "from-cert",
    key: "from-key",
    client_addresses: "from-client-addresses",
};

const TARGET: AccessOptions = AccessOptions {
    heading: "Target",
    user: "to-user",
    password: "to-password",
    password_variable: "IMPORT_TO_PASSWORD",
    cacert: "to-cacert",
    cert: "to-cert",
    key: "to-key",
    client_addresses: "to-client-addresses",
};

impl ImportOptions {
    /// Returns the options that copy only the data of one backup or RDB file.
    pub(super) fn for_stored(
        path: PathBuf,
        target: Endpoint,
        mode: ImportMode,
        selection: Selection,
    ) -> Self {
        ImportOptions {
            sources: vec![SourceName::Stored(path)],
            target,
            passwords: Passwords::Refuse,
            mode,
            parts: vec![Part::Data],
            selection,
            live_source: LiveSource::Refuse,
            cutover: None,
        }
    }

    pub(super) fn parse(matches: &ArgMatches) -> CommandResult<ImportOptions> {
        let mode = match (matches.get_flag("follow"), matches.get_flag("replace")) {
            (true, _) => ImportMode::Follow,
            (false, true) => ImportMode::Replace,
            (false, false) if matches.get_flag("skip-existing") => ImportMode::SkipExisting,
            (false, false) => ImportMode::Copy,
        };
        let passwords = match matches.get_one::<String>("passwords").map(String::as_str) {
            None => Passwords::Refuse,
            Some("keep") => Passwords::Keep,
            Some(_) => Passwords::Restore,
        };
        let sources = matches.get_many::<OsString>("source").into_iter().flatten();
        Ok(ImportOptions {
            sources: sources.map(|name| SourceName::parse(name, matches)).collect::<CommandResult<_>>()?,
            target: TARGET.endpoint(text(matches, "to"), matches)?,
            passwords,
            mode,
            selection: Selection::parse(matches),
            live_source: if matches.get_flag("allow-live-source") {
                LiveSource::Allow
            } else {
                LiveSource::Refuse
            },
            cutover: matches.get_flag("cutover").then(|| Consent::parse(matches)),
            parts: matches.get_many("parts").into_iter().flatten().copied().collect(),
        })
    }
}

const AFTER_HELP: &str = "\
The connection options apply to both sides, unless a side has its own.

Examples:
  aikv import dump.rdb --to localhost
  aikv import old.example:6379 --to db-1:6379 --follow --cutover";

pub(crate) fn command() -> Command {
    let sources = Arg::new("source").value_name("SOURCE").num_args(1..).required(true);
    let target = Arg::new("to").long("to").value_name("SERVER").required(true);
    let parts =
        Arg::new("parts").long("parts").value_name("LIST").value_delimiter(',').value_parser(Part::parse);
    let passwords =
        Arg::new("passwords").long("passwords").value_name("CHOICE").value_parser(["keep", "restore"]);
    // clap waives the need for `--follow` if an option conflicts with that, so `--cutover` is named too.
    let filter = |arg: Arg| arg.conflicts_with_all(["follow", "cutover"]);
    Command::new("import")
        .about("Migrate from Redis, or copy keys from other files and servers")
        .arg(sources.action(ArgAction::Append).value_parser(clap::value_parser!(OsString)).help(
            "A backup or its archive (- for standard input), an RDB file, a server, or any node of a cluster",
        ))
        .arg(target.help("The target server, or any node of the target cluster"))
        .arg(flag("follow").help("Keep applying the source's writes until Ctrl-C or SIGTERM"))
        .arg(
            flag("cutover")
                .requires("follow")
                .help("Once caught up, ask, pause the source's writes, and verify"),
        )
        .arg(Consent::yes_arg().requires("cutover"))
        .arg(filter(flag("replace")).help("Overwrite existing keys, functions and indexes"))
        .arg(
            flag("skip-existing")
                .conflicts_with_all(["follow", "cutover", "replace"])
                .help("Keep existing keys, functions and indexes"),
        )
        .arg(
            filter(Arg::new("db").long("db"))
                .value_name("N")
                .value_parser(clap::value_parser!(u64))
                .help("Copy only the keys and indexes of this database, and no functions"),
        )
        .args(Selection::args().map(filter))
        .arg(flag("accept-loss").help("Leave out the search indexes that cannot be copied"))
        .arg(
            filter(flag("allow-live-source"))
                .help("Only warn if a source that must be scanned evicts or takes writes"),
        )
        .arg(parts.default_value("data").help("The parts of a backup to restore: data,users,options"))
        .arg(
            passwords
                .help("With --parts users: keep the passwords of existing users, or restore the old ones"),
        )
        .args(command_line::connection_args())
        .args(SOURCE.args())
        .args(TARGET.args())
        .after_help(format!("{SERVER_HELP}\n{AFTER_HELP}"))
}
