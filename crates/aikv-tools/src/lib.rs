//! The command line of AiKv. [`main`] runs the server, or one of the tools that run instead of it. A tool
//! that talks to a server uses [`connection::Connection`], and those that load data construct a server.
#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

// The commands.
mod backup;
mod check;
mod erase;
mod history;
mod import;
mod inspect;
mod rebalance;
mod restore;
mod status;
mod switchover;
mod undo;

// The entry point, and the parts that the commands share.
mod command_line;
mod connection;
mod consent;
mod dispatch;
mod dump;
mod full_resync;
mod interrupt;
mod layout;
mod loss;
mod replay;
mod scratch;
mod server_options;
mod transfer;

use aikv_persistence::progress_bar::ProgressBar;
pub use dispatch::{command, main};
use std::io::{self, Write};
use std::sync::OnceLock;

/// The error is a message for the operator. The message names the server or file, the reason and the next
/// step.
type ToolResult<T> = Result<T, String>;

/// The reason why a command exits with a status other than 0.
#[derive(Debug)]
enum Failure {
    /// The command line is wrong.
    Usage(String),
    Failed(String),
    /// The command's output has the reason.
    Reported,
    /// A search has read everything, and has found its text.
    Found,
}

impl From<String> for Failure {
    fn from(reason: String) -> Failure {
        Failure::Failed(reason)
    }
}

type CommandResult<T = ()> = Result<T, Failure>;

/// The first error of standard output.
static OUTPUT_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Prints a line of the result. An error must not end a migration, so it only decides the exit status.
fn report(line: &str) {
    ProgressBar::erase();
    record_output(writeln!(io::stdout(), "{line}"));
}

/// A reader that has closed its pipe, such as `head`, wants no more output.
fn record_output(result: io::Result<()>) {
    if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::BrokenPipe) {
        OUTPUT_ERROR.get_or_init(|| error);
    }
}

/// Prints the current step on standard error.
fn progress(line: &str) {
    ProgressBar::erase();
    let _ignored = writeln!(io::stderr(), "{line}");
}

/// Prints a warning on standard error, which cron sends to the operator.
fn warn(line: &str) {
    progress(&format!("Warning: {line}"));
}

/// Returns "1 key" or "2 keys".
fn count(number: u64, noun: &str) -> String {
    match noun.strip_suffix("ry") {
        _ if number == 1 => format!("1 {noun}"),
        Some(stem) => format!("{number} {stem}ries"),
        None if noun.ends_with('x') => format!("{number} {noun}es"),
        None => format!("{number} {noun}s"),
    }
}

/// Rounds down to the largest unit that fits twice, as in "90 seconds" or "3 hours".
fn describe_duration(seconds: u64) -> String {
    for (unit, unit_seconds) in [("day", 86_400), ("hour", 3_600), ("minute", 60)] {
        if seconds >= 2 * unit_seconds {
            return count(seconds / unit_seconds, unit);
        }
    }
    count(seconds, "second")
}

fn spawn(work: impl FnOnce() + Send + 'static) -> ToolResult<()> {
    let thread = std::thread::Builder::new().name("aikv-import".to_owned());
    thread.spawn(work).map(drop).map_err(thread_error)
}

fn thread_error(error: io::Error) -> String {
    format!("Cannot start a thread: {error}")
}
