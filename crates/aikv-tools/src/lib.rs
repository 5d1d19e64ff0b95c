//! The command line of AiKv. [`main`] runs the server, or one of the tools that run instead of it. A tool
//! that talks to a server uses [`connection::Connection`], and those that load data construct a server.
#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

mod backup;
mod backup_source;
mod check_config;
mod check_files;
mod cli;
mod command_line;
mod connection;
mod full_resync;
mod generation;
mod import;
mod layout;
mod rebalance;
mod restore;
mod scratch;
mod timeline;

pub use cli::main;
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
