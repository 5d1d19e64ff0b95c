//! The command line of the tools that connect to servers.

use super::connection::Access;
use super::{ToolResult, report};
use aikv_tls::{ClientFiles, TlsContext};
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command};
use std::ffi::OsString;

/// Returns true if the command line has the switch `--<tool>`.
pub(crate) fn is_requested(tool: &str, args: &[OsString]) -> bool {
    let switch = format!("--{tool}");
    args.iter().any(|arg| arg.to_string_lossy().split('=').next() == Some(&switch))
}

/// Parses the command line of `aikv --<tool>`. Returns `None` after printing the help.
pub(super) fn parse(tool: &str, mut command: Command, args: Vec<OsString>) -> ToolResult<Option<ArgMatches>> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        report(&command.render_help().to_string());
        return Ok(None);
    }
    command.try_get_matches_from(args).map(Some).map_err(|error| usage_error(tool, &error))
}

fn usage_error(tool: &str, error: &clap::Error) -> String {
    let text = error.to_string();
    let reason = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
    let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
    let hint =
        if error.kind() == ErrorKind::UnknownArgument { " This tool takes no server options." } else { "" };
    format!("{reason}.{hint} See aikv --{tool} --help")
}

/// The names of the options that make up an [`Access`].
pub(super) struct AccessOptions {
    pub heading: &'static str,
    pub user: &'static str,
    pub password: &'static str,
    pub password_variable: &'static str,
    pub cacert: &'static str,
    pub cert: &'static str,
    pub key: &'static str,
}

/// The options for the server from which a tool reads.
pub(super) const SOURCE_ACCESS: AccessOptions = AccessOptions {
    heading: "Source",
    user: "from-user",
    password: "from-password",
    password_variable: "IMPORT_FROM_PASSWORD",
    cacert: "from-cacert",
    cert: "from-cert",
    key: "from-key",
};

impl AccessOptions {
    pub(super) fn args(&self) -> impl Iterator<Item = Arg> {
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

    pub(super) fn access(&self, matches: &ArgMatches) -> ToolResult<Access> {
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
