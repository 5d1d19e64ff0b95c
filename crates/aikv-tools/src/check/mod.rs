//! Implements `aikv check`, and the programs `redis-check-rdb` and `redis-check-aof`.

mod config;

use crate::command_line::{flag, option, path, path_arg};
use crate::{CommandResult, Failure, dump, report, server_options};
use aikv_config::Config;
use aikv_db::value::EncodingLimits;
use aikv_persistence::aof::check::{AofChecker, CheckMode, CheckResult, resolve_path};
use aikv_persistence::aof::manifest::manifest_path_of;
use aikv_persistence::manager::start::survey::AofSurvey;
use aikv_persistence::progress_bar::{ProgressReader, ProgressStdout};
use aikv_persistence::rdb;
use aikv_sys::clock::Clock;
use aikv_sys::util::text::io_error_text as plain;
use clap::{ArgMatches, Command, value_parser};
use std::io;
use std::path::Path;

const EXAMPLES: &str = "\
Examples:
  aikv check config /etc/aikv/config.toml
  aikv check rdb dump.rdb
  aikv check aof /var/lib/aikv";

pub(crate) fn command() -> Command {
    Command::new("check")
        .about("Check a configuration, an RDB file or an AOF")
        .subcommands([config_command(), rdb_command(), aof_command()])
        .subcommand_required(true)
        .arg_required_else_help(true)
        .after_help(EXAMPLES)
}

fn config_command() -> Command {
    let [_, data_dir, other_options] = server_options::args();
    Command::new("config")
        .about("Check a configuration, and that this user can use the files that it names")
        .override_usage("aikv check config <FILE> [--OPTION VALUE]...")
        .args([path_arg("config", "FILE").help("TOML or redis.conf"), data_dir, other_options])
        .after_help("The check is safe while the server runs.\n\nExamples:\n  aikv check config config.toml")
}

pub(crate) fn rdb_command() -> Command {
    Command::new("rdb")
        .about("Check an RDB file, and summarize its contents")
        .arg(path_arg("path", "FILE").help("The RDB file"))
        .after_help("Examples:\n  aikv check rdb dump.rdb")
}

pub(crate) fn aof_command() -> Command {
    Command::new("aof")
        .about("Check or repair an AOF")
        .arg(path_arg("path", "PATH").help("A single file, a manifest or a directory"))
        .arg(flag("fix").help("Truncate at the last valid command. Back up the directory first"))
        .arg(
            option("truncate-to-timestamp", "SECONDS")
                .value_parser(value_parser!(i64))
                .conflicts_with("fix")
                .help("Truncate everything written after this Unix time"),
        )
        .after_help("Examples:\n  aikv check aof /var/lib/aikv\n  aikv check aof --fix /var/lib/aikv")
}

pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    match matches.subcommand() {
        Some(("config", matches)) => config(matches),
        Some(("rdb", matches)) => rdb(matches),
        Some(("aof", matches)) => aof(matches),
        _ => unreachable!("clap requires one of the subcommands"),
    }
}

fn config(matches: &ArgMatches) -> CommandResult {
    let (config, warnings) = server_options::load(&server_options::command_line(matches)?)?;
    for warning in warnings {
        report(&format!("Warning: {warning}"));
    }
    config::check(config)?;
    report(&format!("{}: configuration is valid", path(matches, "config").display()));
    Ok(())
}

pub(crate) fn rdb(matches: &ArgMatches) -> CommandResult {
    let path = path(matches, "path");
    let failed = |error: io::Error| format!("Cannot check {}: {}", path.display(), plain(&error));
    let file = std::fs::File::open(path).map_err(failed)?;
    let length = file.metadata().map_err(failed)?.len();
    let mut input = dump::decode(ProgressReader::new(file, length)).map_err(failed)?;
    let limits = EncodingLimits::from_config(&Config::default());
    let now_ms = Clock::real().wall_ms();
    let name = path.display().to_string();
    match rdb::check::check(&mut input, &name, limits, now_ms, &mut ProgressStdout::new()).map_err(failed)? {
        // The checksum of gzip follows the RDB.
        rdb::check::RdbCheckResult::Valid => {
            Ok(io::copy(&mut input, &mut io::sink()).map(drop).map_err(failed)?)
        }
        rdb::check::RdbCheckResult::Corrupt => Err(Failure::Reported),
    }
}

pub(crate) fn aof(matches: &ArgMatches) -> CommandResult {
    let path = path(matches, "path");
    let mode = match matches.get_one("truncate-to-timestamp") {
        Some(seconds) => CheckMode::TruncateTo(*seconds),
        None if matches.get_flag("fix") => CheckMode::Fix,
        None => CheckMode::ReadOnly,
    };
    let mut confirm = || {
        let mut response = String::new();
        io::stdin().read_line(&mut response).is_ok() && response.trim().eq_ignore_ascii_case("y")
    };
    let mut out = ProgressStdout::new();
    let mut check = AofChecker::new(mode, &mut out, &mut confirm);
    let result = match check.run(path) {
        Ok(CheckResult::Valid) => check_length(path, mode),
        other => other,
    };
    match result {
        Ok(CheckResult::Valid) => Ok(()),
        Ok(CheckResult::Invalid) => Err(Failure::Reported),
        Err(error) => Err(format!("Cannot check {}: {}", path.display(), plain(&error)).into()),
    }
}

/// Reports an AOF that is shorter than at its last clean stop. A repair makes the next start accept it.
fn check_length(path: &Path, mode: CheckMode) -> io::Result<CheckResult> {
    let aof = AofSurvey::of(&manifest_path_of(&resolve_path(path)?))?;
    let bytes = aof.lost_bytes();
    if bytes > 0 && mode == CheckMode::ReadOnly {
        report(&format!(
            "The AOF has lost {bytes} bytes since the server stopped. To accept that, use --fix."
        ));
        return Ok(CheckResult::Invalid);
    }
    if bytes > 0 {
        aof.accept_length()?;
        report(&format!(
            "The next start accepts that the AOF is {bytes} bytes shorter than at the last stop"
        ));
    }
    Ok(CheckResult::Valid)
}
