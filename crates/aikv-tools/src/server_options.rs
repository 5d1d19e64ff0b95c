//! The server's options on the command line of a command that loads a configuration. clap only collects them,
//! and the server's own parser reads them.

use crate::command_line::path_option;
use crate::{CommandResult, Failure, ToolResult};
use aikv_config::{CommandLine, Config, ConfigWarning, ValueCount};
use clap::{Arg, ArgMatches, Command, value_parser};
use std::ffi::OsString;
use std::path::PathBuf;

const OTHER_OPTIONS: &str = "server-options";

/// Returns `--config`, `--data-dir`, and the argument that collects all other options of the server.
pub(crate) fn args() -> [Arg; 3] {
    [
        path_option("config", "FILE").help("The server's configuration file [default: ./config.toml]"),
        path_option("data-dir", "DIR").help("The data directory, instead of the configured one"),
        Arg::new(OTHER_OPTIONS).last(true).num_args(0..).hide(true).value_parser(value_parser!(OsString)),
    ]
}

pub(crate) fn has_option(line: &CommandLine, name: &str) -> bool {
    line.options.lines().any(|option| option.split(' ').next() == Some(name))
}

/// Moves the server's options behind `--`, if `args` name a command of `tree` that takes them. Before `--`, a
/// name that the command has too, such as `--user`, belongs to the command.
pub(crate) fn move_to_end(tree: &Command, args: Vec<OsString>) -> Vec<OsString> {
    let mut command = tree;
    for arg in &args[1..] {
        let Some(subcommand) = command.find_subcommand(arg) else { break };
        command = subcommand;
    }
    if !command.get_arguments().any(|arg| arg.get_id() == OTHER_OPTIONS) {
        return args;
    }
    let (mut own, mut moved, mut args) = (Vec::new(), Vec::new(), args.into_iter().peekable());
    while let Some(arg) = args.next().filter(|arg| arg != "--") {
        let text = arg.to_string_lossy().into_owned();
        let name = text.strip_prefix("--").and_then(|rest| rest.split('=').next()).unwrap_or_default();
        let is_own = command.get_arguments().any(|arg| arg.get_long() == Some(name));
        let Some(value_count) = ValueCount::of(name).filter(|_| !is_own) else {
            own.push(arg);
            continue;
        };
        moved.push(arg);
        match value_count {
            _ if text.contains('=') => {}
            ValueCount::One => moved.extend(args.next()),
            ValueCount::Several => moved.extend(std::iter::from_fn(|| args.next_if(is_value))),
        }
    }
    moved.extend(args);
    if !moved.is_empty() {
        own.push("--".into());
    }
    [own, moved].concat()
}

/// A value can start with a dash, as in `--bind -::1`.
fn is_value(arg: &OsString) -> bool {
    !matches!(arg.as_encoded_bytes(), [b'-', b'-', ..] | [b'-', b'a'..=b'z'])
}

/// Returns the command line of the server that [`args`] describe.
pub(crate) fn command_line(matches: &ArgMatches) -> CommandResult<CommandLine> {
    let mut args = vec![OsString::from("aikv")];
    args.extend(matches.get_many::<OsString>(OTHER_OPTIONS).into_iter().flatten().cloned());
    // These come last, so that they override the options that the container image appends.
    for name in ["config", "data-dir"] {
        if let Some(path) = matches.get_one::<PathBuf>(name) {
            args.extend([format!("--{name}").into(), path.into()]);
        }
    }
    CommandLine::parse(args.into_iter()).map_err(|error| Failure::Usage(error.to_string()))
}

/// Loads the configuration that a server would have with `line`.
pub(crate) fn load(line: &CommandLine) -> ToolResult<(Config, Vec<ConfigWarning>)> {
    Config::load(line, &current_dir()?).map_err(|error| error.to_string())
}

pub(crate) fn current_dir() -> ToolResult<PathBuf> {
    std::env::current_dir().map_err(|error| format!("current directory: {error}"))
}
