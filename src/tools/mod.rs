//! The command-line tools, which run instead of the server. A tool that talks to a server uses
//! [`connection::Connection`].

pub(crate) mod backup;
mod backup_source;
pub(crate) mod check_config;
pub(crate) mod check_files;
pub(crate) mod command_line;
mod connection;
mod full_resync;
pub(crate) mod import;
mod kept_member;
mod layout;
pub(crate) mod rebalance;
pub(crate) mod restore;

use std::io::{self, Write};

/// The error is a message for the operator. The message names the server or file, the reason and the next
/// step.
type ToolResult<T> = Result<T, String>;

/// Prints a line. A closed pipe must not end a migration, so errors are ignored.
fn report(line: &str) {
    let _ignored = writeln!(io::stdout(), "{line}");
}

/// Prints a warning on standard error, which cron sends to the operator.
fn warn(line: &str) {
    let _ignored = writeln!(io::stderr(), "Warning: {line}");
}
