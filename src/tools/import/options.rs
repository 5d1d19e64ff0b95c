//! The command line of `aikv --import`.

use super::{ToolResult, report};
use crate::tools::connection::{Access, Address};
use aikv_tls::{ClientFiles, TlsContext};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command};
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

/// The names of the options for one side of the import.
struct Side {
    heading: &'static str,
    user: &'static str,
    password: &'static str,
    password_variable: &'static str,
    cacert: &'static str,
    cert: &'static str,
    key: &'static str,
}

const SOURCE: Side = Side {
    heading: "Source",
    user: "from-user",
    password: "from-password",
    password_variable: "IMPORT_FROM_PASSWORD",
    cacert: "from-cacert",
    cert: "from-cert",
    key: "from-key",
};

const TARGET: Side = Side {
    heading: "Target",
    user: "to-user",
    password: "to-password",
    password_variable: "IMPORT_TO_PASSWORD",
    cacert: "to-cacert",
    cert: "to-cert",
    key: "to-key",
};

/// Returns true if the command line selects an import instead of a server.
pub(crate) fn is_requested(args: &[OsString]) -> bool {
    args.iter().any(|arg| arg.to_string_lossy().split('=').next() == Some("--import"))
}

impl ImportOptions {
    /// Parses the command line. Returns `None` after printing the help.
    pub(super) fn parse(args: Vec<OsString>) -> ToolResult<Option<ImportOptions>> {
        if args.iter().any(|arg| arg == "--help" || arg == "-h") {
            report(&command().render_help().to_string());
            return Ok(None);
        }
        let matches = command().try_get_matches_from(args).map_err(|error| usage_error(&error))?;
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

fn usage_error(error: &clap::Error) -> String {
    let text = error.to_string();
    let reason = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
    let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
    let hint =
        if error.kind() == ErrorKind::UnknownArgument { " An import takes no server options." } else { "" };
    format!("{reason}.{hint} See aikv --import --help")
}

impl Side {
    fn args(&self) -> impl Iterator<Item = Arg> {
        let arg = |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
        let password_help = format!("Password [default: ${}]", self.password_variable);
        let args = [
            arg(self.user, "NAME").help("ACL user"),
            arg(self.password, "SECRET").allow_hyphen_values(true).help(password_help),
            arg(self.cacert, "FILE").help("Use TLS, and trust the certificates in this file"),
            arg(self.cert, "FILE").requires(self.cacert).requires(self.key).help("Client certificate"),
            arg(self.key, "FILE").requires(self.cert).help("Private key of the client certificate"),
        ];
        let heading = self.heading;
        args.into_iter().map(move |arg| arg.help_heading(heading))
    }

    fn access(&self, matches: &ArgMatches) -> ToolResult<Access> {
        let value = |name: &str| matches.get_one::<String>(name).cloned();
        let password = value(self.password).or_else(|| std::env::var(self.password_variable).ok());
        let login = match (value(self.user), password.filter(|password| !password.is_empty())) {
            (Some(user), password) => vec![user, password.unwrap_or_default()],
            (None, password) => password.into_iter().collect(),
        };
        let load = |cacert| {
            TlsContext::for_client(&ClientFiles { cacert, cert: value(self.cert), key: value(self.key) })
        };
        let tls = value(self.cacert).map(load).transpose().map_err(|error| error.to_string())?;
        Ok(Access { login, tls, password_option: self.password, tls_option: self.cacert })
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
