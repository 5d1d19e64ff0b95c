//! The entry point: declares the commands, runs one of them or the server, and sets the exit status.

use crate::command_line::{apply_host_and_port, flag, option, path_arg, with_host_and_port};
use crate::{
    CommandResult, Failure, backup, check, erase, history, import, inspect, rebalance, report, restore,
    server_options, status, switchover, undo,
};
use aikv::{serve, write_ignoring_errors};
use aikv_config::{CliAction, CommandLine};
use aikv_sys::crash::panic;
use aikv_sys::util::text::nearest;
use aikv_sys::version::{AIKV_VERSION, REDIS_VERSION, git_commit, set_git_commit};
use clap::{ArgMatches, Command};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The exit status for a wrong command line, as in clap.
const USAGE_STATUS: u8 = 2;
/// The exit status of `aikv inspect --contains` if a file has the text.
const FOUND_STATUS: u8 = 3;

/// A command of `aikv`.
struct Tool {
    command: fn() -> Command,
    run: fn(&ArgMatches) -> CommandResult,
}

/// In the order of the help. `packaging/docker/docker-entrypoint.sh` also lists the names.
const TOOLS: &[Tool] = &[
    Tool { command: status::command, run: status::run },
    Tool { command: backup::command, run: backup::run },
    Tool { command: backup::list::command, run: backup::list::run },
    Tool { command: inspect::command, run: inspect::run },
    Tool { command: history::command, run: history::run },
    Tool { command: restore::command, run: restore::run },
    Tool { command: undo::command, run: undo::run },
    Tool { command: undo::delete::command, run: undo::delete::run },
    Tool { command: erase::command, run: erase::run },
    Tool { command: import::command, run: import::run },
    Tool { command: switchover::command, run: switchover::run },
    Tool { command: rebalance::command, run: rebalance::run },
    Tool { command: check::command, run: check::run },
];

const SERVER_USAGE: &str = "[FILE | -] [--OPTION VALUE]...";
const SERVER_TEMPLATE: &str = "\
Without a command, the server runs. It takes any option of docs/reference/config.md, also as AIKV_OPTION:
{options}";
const EXAMPLES: &str = "\
Examples:
  aikv --port 6380 --data-dir /var/tmp/aikv
  aikv /etc/aikv/config.toml --loglevel debug";

/// Describes the server's most common options. [`CommandLine`] parses them, by the rules of Redis.
fn server_command() -> Command {
    Command::new("aikv").about("A Redis-compatible key-value server").args([
        path_arg("file", "FILE").required(false).help("Configuration file, or - for standard input"),
        option("config", "FILE").help("Same as FILE: TOML or redis.conf [default: ./config.toml]"),
        option("host", "ADDRESS").help("Address to listen on [default: all; config.toml sets loopback]"),
        option("port", "PORT").help("TCP port, 1-65535; 0 disables TCP [default: 6379]"),
        option("engine", "ENGINE").help("aidb, which keeps an AOF, or memory [default: aidb]"),
        option("data-dir", "DIR").help("Directory for RDB and AOF files"),
        option("loglevel", "LEVEL").help("error, warn, info, debug or trace"),
        option("requirepass", "SECRET").help("Password for the default user"),
        option("maxmemory", "SIZE").help("Memory limit, such as 512mb, 2gb or 75%"),
        option("maxmemory-policy", "POLICY")
            .help("At the limit, noeviction rejects writes; allkeys-lru evicts"),
        option("metrics-port", "PORT").help("HTTP port of the dashboard, metrics and health checks"),
        option("tls-port", "PORT").help("Port for TLS connections; see docs/guides/tls.md"),
        option("replicaof", "HOST:PORT").help("Replicate this AiKv, Redis or Valkey server"),
        option("cluster-mode", "MODE").help("ha for nodes that clients use like one server, or sharded"),
        option("service-port", "PORT").help("In HA mode, the port that always leads to the leader"),
        option("cluster-seeds", "ADDRESSES").help("HOST:PORT of the nodes, which then form the cluster"),
        option("cluster-initial-nodes", "N").help("Number of nodes that found a new cluster, such as 3"),
        flag("version").short('v').help("Print the version"),
    ])
}

/// Returns the whole command line, from which `make docs` generates the completions and the manuals.
pub fn command() -> Command {
    server_command()
        .bin_name("aikv")
        .subcommands(TOOLS.iter().map(|tool| with_host_and_port((tool.command)())))
        .override_usage(format!("aikv COMMAND [ARGUMENT]...\n       aikv {SERVER_USAGE}"))
        .help_template(format!(
            "Usage: {{usage}}\n\nCommands:\n{{subcommands}}\n\n{SERVER_TEMPLATE}{{after-help}}"
        ))
        .after_help(EXAMPLES)
}

/// Runs the binary that was built from `commit`, and returns its exit status.
pub fn main(commit: &'static str) -> ExitCode {
    set_git_commit(commit);
    panic::install_panic_hook(git_commit());
    let fail = |text: String, status: u8| {
        write_ignoring_errors(&mut io::stderr(), &format!("Error: {text}\n"));
        status
    };
    ExitCode::from(match run(std::env::args_os().collect()) {
        Ok(0) if let Some(error) = crate::OUTPUT_ERROR.get() => {
            fail(format!("The command has finished, but its output was lost: {error}"), 1)
        }
        Ok(status) => status,
        Err(Failure::Usage(text)) => fail(text + "\nFor more information, try '--help'.", USAGE_STATUS),
        Err(Failure::Failed(text)) => fail(text, 1),
        Err(Failure::Reported) => 1,
        Err(Failure::Found) => FOUND_STATUS,
    })
}

fn run(args: Vec<OsString>) -> CommandResult<u8> {
    let program = PathBuf::from(args.first().cloned().unwrap_or_default());
    let first = args.get(1).map(|arg| arg.to_string_lossy().into_owned()).unwrap_or_default();
    if program.to_string_lossy().ends_with("-check-aof") {
        run_tool(check::aof_command().after_help(None), check::aof, args)
    } else if program.to_string_lossy().ends_with("-check-rdb") {
        run_tool(check::rdb_command().after_help(None), check::rdb, args)
    } else if !CommandLine::is_redis_name(&program) && command_names().any(|name| name == first) {
        let tree = command();
        let args = apply_host_and_port(&tree, server_options::move_to_end(&tree, args))?;
        run_tool(tree, dispatch, args)
    } else {
        run_server(args, &first)
    }
}

fn command_names() -> impl Iterator<Item = String> {
    TOOLS.iter().map(|tool| (tool.command)().get_name().to_owned()).chain(["help".to_owned()])
}

fn run_tool(
    command: Command,
    run: fn(&ArgMatches) -> CommandResult,
    args: Vec<OsString>,
) -> CommandResult<u8> {
    match command.try_get_matches_from(args) {
        Ok(matches) => run(&matches).map(|()| 0),
        Err(help_or_error) => {
            crate::record_output(help_or_error.print());
            Ok(if help_or_error.use_stderr() { USAGE_STATUS } else { 0 })
        }
    }
}

fn dispatch(matches: &ArgMatches) -> CommandResult {
    let (name, matches) = matches.subcommand().expect("the first argument names a command");
    let tool = TOOLS.iter().find(|tool| (tool.command)().get_name() == name);
    (tool.expect("the tree is built from the tools").run)(matches)
}

fn run_server(args: Vec<OsString>, first: &str) -> CommandResult<u8> {
    let line = CommandLine::parse(args.into_iter()).map_err(|error| error.to_string())?;
    if !line.has_redis_name {
        check_not_command(&line, first).map_err(Failure::Usage)?;
    }
    match line.action {
        CliAction::Run => return Ok(serve(&line, &server_options::current_dir()?)?),
        CliAction::Version => report(&version_line(&line)),
        CliAction::Help if line.has_redis_name => {
            let help = server_command().override_usage(format!("redis-server {SERVER_USAGE}")).render_help();
            report(help.to_string().trim_end());
        }
        CliAction::Help => report(command().render_help().to_string().trim_end()),
    }
    Ok(0)
}

/// Fails if the first argument is a mistyped command.
fn check_not_command(line: &CommandLine, first: &str) -> Result<(), String> {
    const MAX_TYPO_EDITS: usize = 2;
    let is_file_name = line.config.as_deref() == Some(Path::new(first));
    if !is_file_name || first.contains(['.', '/']) || aikv_sys::file::exists(Path::new(first)).unwrap_or(true)
    {
        return Ok(());
    }
    let intended = match first {
        "version" => Some("--version".to_owned()),
        _ => nearest(first, command_names(), MAX_TYPO_EDITS),
    };
    let advice = intended.map(|command| format!(" Did you mean aikv {command}?")).unwrap_or_default();
    // A word such as `requirepass=SECRET` lacks its dashes.
    let first = first.split_inclusive('=').next().unwrap_or_default();
    Err(format!("'{first}' is neither a command nor a configuration file.{advice}"))
}

/// Returns the output of `aikv --version`. Test harnesses parse `v=X.Y.Z`, or take the first version.
fn version_line(line: &CommandLine) -> String {
    let own = format!("AiKv {AIKV_VERSION} (commit {})", git_commit());
    if line.has_redis_name {
        format!("Redis server v={REDIS_VERSION} compatible: {own}")
    } else {
        format!("{own}, compatible with Redis server v={REDIS_VERSION}")
    }
}
