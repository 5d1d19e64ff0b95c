//! Process startup: parses the command line, loads the configuration, prepares the process and runs the event
//! loop. Also runs `--restore` and the `--check-*` tools, and reports startup errors.

mod backup_source;
mod check_config;
mod data_dir;
mod restore;

use crate::aof::check::{AofChecker, CheckMode, CheckResult};
use crate::config::{
    CliAction, CommandLine, Config, ConfigError, ConfigWarning, LogFormat, LogLevel, LogTimestampFormat,
    Supervised, YesNoAuto,
};
use crate::import;
use crate::net::Reactor;
use crate::progress_bar::{ProgressReader, ProgressStdout};
use crate::rdb;
use crate::server::Server;
use crate::server::commands::config::reserved_files;
use crate::value::EncodingLimits;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::crash::{self, panic};
use aikv_sys::log;
use aikv_sys::signals::Signals;
use aikv_sys::util::text::io_error_text as plain;
use aikv_sys::version::{AIKV_VERSION, REDIS_VERSION};
use aikv_sys::{logging as logger, process};
use std::ffi::OsString;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// An error message for the operator that explains why startup failed.
type StartupError = String;

/// Formats an I/O error and appends a suggested fix, if there is one.
fn error_with_hint(error: &io::Error) -> String {
    let hint = match error.kind() {
        ErrorKind::NotFound => ". Create it or choose another path.",
        ErrorKind::PermissionDenied => ". Make the server's user its owner (chown) or choose another path.",
        ErrorKind::ReadOnlyFilesystem => ". Under systemd, add the path to ReadWritePaths= in the unit.",
        ErrorKind::AddrInUse => ". Stop the process using it (see lsof -i) or set another port.",
        ErrorKind::StorageFull => ". Free up space on this disk.",
        _ => "",
    };
    format!("{}{hint}", plain(error))
}

/// Runs the binary and returns its exit status.
pub fn main() -> ExitCode {
    panic::install_panic_hook();
    match run() {
        Ok(status) => ExitCode::from(status),
        Err(failure) => {
            write_ignoring_errors(&mut io::stderr(), &format!("Error: {failure}\n"));
            ExitCode::FAILURE
        }
    }
}

/// Writes `text` and ignores errors, so that a closed pipe (`aikv --help | head`) is not a failure.
fn write_ignoring_errors(out: &mut dyn Write, text: &str) {
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

fn print(text: &str) {
    write_ignoring_errors(&mut io::stdout(), text);
}

fn run() -> Result<u8, StartupError> {
    let args = args_for_binary_name(std::env::args_os());
    if import::is_requested(&args) {
        return import::run(args).map(|()| 0);
    }
    let line = CommandLine::parse(args.into_iter()).map_err(|e| config_failure(&e))?;
    let cwd = std::env::current_dir().map_err(|e| format!("current directory: {e}"))?;
    match &line.action {
        CliAction::Run => serve(&line, &cwd),
        CliAction::Version => {
            print(&format!("{}\n", version_line()));
            Ok(0)
        }
        CliAction::Help(text) => {
            print(text);
            Ok(0)
        }
        CliAction::CheckConfig(path) => {
            let line = CommandLine { config: Some(path.clone()), ..line.clone() };
            let (config, warnings) = Config::load(&line, &cwd).map_err(|e| config_failure(&e))?;
            warnings.iter().for_each(|warning| print(&format!("Warning: {warning}\n")));
            check_config::check(config)?;
            print(&format!("{}: configuration is valid\n", path.display()));
            Ok(0)
        }
        CliAction::CheckAof { path, fix, truncate_to } => {
            let mode = match (fix, truncate_to) {
                (_, Some(seconds)) => CheckMode::TruncateTo(*seconds),
                (true, None) => CheckMode::Fix,
                (false, None) => CheckMode::ReadOnly,
            };
            check_aof(path, mode)
        }
        CliAction::CheckRdb(path) => check_rdb(path),
        CliAction::Restore(backup) => {
            let (config, _) = Config::load(&line, &cwd).map_err(|e| config_failure(&e))?;
            let quiet = Config { loglevel: LogLevel::Warning, ..Config::default() };
            logger::init(quiet.log_options()).map_err(|e| format!("log: {}", plain(&e)))?;
            restore::restore(config, &cwd.join(backup)).map(|()| 0)
        }
    }
}

/// Inserts `--check-aof` or `--check-rdb` if the binary was invoked through a link such as `aikv-check-aof`
/// or `redis-check-rdb`.
fn args_for_binary_name(args: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut args: Vec<OsString> = args.collect();
    let name = args.first().and_then(|program| Path::new(program).file_name());
    let name = name.unwrap_or_default().to_string_lossy().into_owned();
    for flag in ["check-aof", "check-rdb"] {
        if name.ends_with(flag) {
            args.insert(1, format!("--{flag}").into());
        }
    }
    args
}

/// Implements `aikv --check-rdb`. Returns exit status 0 if the RDB file is valid.
fn check_rdb(path: &Path) -> Result<u8, StartupError> {
    let failed = |error: io::Error| format!("Cannot check {}: {}", path.display(), plain(&error));
    let file = std::fs::File::open(path).map_err(failed)?;
    let length = file.metadata().map_err(failed)?.len();
    let file = ProgressReader::new(file, length);
    let limits = EncodingLimits::from_config(&Config::default());
    let now_ms = Clock::real().wall_ms();
    let name = path.display().to_string();
    match rdb::check::check(file, &name, limits, now_ms, &mut ProgressStdout::new()).map_err(failed)? {
        rdb::check::RdbCheckResult::Valid => Ok(0),
        rdb::check::RdbCheckResult::Corrupt => Ok(1),
    }
}

/// Implements `aikv --check-aof`. Returns exit status 0 if the AOF is valid.
fn check_aof(path: &Path, mode: CheckMode) -> Result<u8, StartupError> {
    let mut confirm = || {
        let mut response = String::new();
        io::stdin().read_line(&mut response).is_ok() && response.trim().eq_ignore_ascii_case("y")
    };
    let mut out = ProgressStdout::new();
    let mut check = AofChecker::new(mode, &mut out, &mut confirm);
    match check.run(path) {
        Ok(CheckResult::Valid) => Ok(0),
        Ok(CheckResult::Invalid) => Ok(1),
        Err(error) => Err(format!("Cannot check {}: {}", path.display(), plain(&error))),
    }
}

/// Prints the error in Redis' format, because test harnesses search for that text. Returns AiKv's one-line
/// message.
fn config_failure(error: &ConfigError) -> StartupError {
    write_ignoring_errors(&mut io::stderr(), &error.redis_report());
    error.to_string()
}

/// Returns the output of `aikv --version`. Test harnesses of client libraries parse `v=X.Y.Z`.
pub(crate) fn version_line() -> String {
    let sha = env!("AIKV_GIT_SHA1");
    format!("AiKv {AIKV_VERSION} (commit {sha}), compatible with Redis server v={REDIS_VERSION}")
}

fn serve(line: &CommandLine, cwd: &Path) -> Result<u8, StartupError> {
    let (config, warnings) = Config::load(line, cwd).map_err(|e| config_failure(&e))?;
    // The process title overwrites the memory of `argv`, so this must follow argument parsing.
    process::prepare_title();
    data_dir::enter(&config)?;
    // Open the log file before daemonizing, so that an error still reaches the terminal.
    logger::init(config.log_options())
        .map_err(|e| format!("log file {}: {}", config.logfile, error_with_hint(&e)))?;
    if config.should_daemonize() {
        process::daemonize().map_err(|e| format!("daemonize: {e}"))?;
    }
    log_startup_banner(&config, &warnings);
    let on_console = config.log_options().console;
    let config_file =
        line.config.clone().map(|path| cwd.join(path)).or_else(|| default_config_file(line, cwd));
    let result = run_server(config, config_file);
    if let Err(failure) = &result
        && !on_console
    {
        // Standard error may be closed or redirected, so also write the error to the server log.
        log::error!("{failure}");
    }
    result
}

/// Creates the server, runs the event loop until shutdown, and returns the exit status.
fn run_server(mut config: Config, config_file: Option<PathBuf>) -> Result<u8, StartupError> {
    if config.crash_log_enabled
        && let Err(error) = crash::install_crash_handler(env!("AIKV_GIT_SHA1"))
    {
        log::warn!("Failed to install the crash handler: {error}");
    }
    adjust_open_files_limit(&mut config);
    tune_process(&config);
    remove_interrupted_rewrites(&config);
    let locks = data_dir::lock_for_server(&mut config)?;
    let signals = Signals::install().map_err(|e| format!("signals: {e}"))?;
    let background = Background::start().map_err(|e| format!("background threads: {e}"))?;
    let pidfile = config.pidfile.clone();
    let supervised = config.supervised;
    let mut server = Server::new(config, Clock::real(), process::os_random_u64(), background)?;
    server.persistence.locks = locks;
    server.tune_process();
    server.env.process.executable = process::executable();
    server.env.process.argv0 = process::argv0();
    server.env.process.config_file = config_file.map(|p| p.display().to_string()).unwrap_or_default();
    let mut reactor = Reactor::new(server, signals).map_err(|e| error_with_hint(&e))?;
    let pidfile = write_pidfile(&pidfile, reactor.server_mut().config.should_daemonize());
    log::info!("Server initialized");
    for address in reactor.addresses() {
        log::info!("Starting AiKv server on {address}");
    }
    let transports = reactor.transports();
    reactor.server_mut().start_with_data(move || {
        log::info!("Ready to accept connections {transports}");
        notify_systemd(supervised, sd_notify::NotifyState::Ready);
    });
    let result = reactor.run();
    notify_systemd(supervised, sd_notify::NotifyState::Stopping);
    if let Some(path) = pidfile
        && let Err(error) = process::remove_pidfile(&path)
    {
        log::warn!("Failed to remove {}: {error}", path.display());
    }
    result.map(|status| status as u8)
}

/// Returns `./config.toml` if it exists and the configuration does not come from standard input.
fn default_config_file(line: &CommandLine, cwd: &Path) -> Option<PathBuf> {
    let path = cwd.join("config.toml");
    (!line.stdin && path.is_file()).then_some(path)
}

fn log_startup_banner(config: &Config, warnings: &[ConfigWarning]) {
    log::info!(
        "AiKv is starting: version={AIKV_VERSION}, compatible with Redis {}, bits=64, PID: {}",
        config.announced_version(),
        process::pid()
    );
    for warning in warnings {
        log::warn!("{warning}");
    }
}

/// Deletes the temporary files that remain if the server was killed during CONFIG REWRITE or ACL SAVE. These
/// files may contain passwords.
fn remove_interrupted_rewrites(config: &Config) {
    let paths = config.config_file.as_deref().into_iter().chain([Path::new(&config.aclfile)]);
    for path in paths.filter_map(|path| path.canonicalize().ok()) {
        let path_for_pid = |pid| aikv_sys::file::temp_path_for_pid(&path, pid);
        aikv_sys::file::remove_stale_temp_files(aikv_sys::file::directory_of(&path), path_for_pid);
    }
}

/// Raises the open file limit to fit `maxclients`, or lowers `maxclients` if that fails.
fn adjust_open_files_limit(config: &mut Config) {
    let wanted = u64::from(config.maxclients) * config.files_per_client() + reserved_files(config);
    let limit = process::raise_open_files(wanted);
    if limit < wanted {
        let possible =
            (limit.saturating_sub(reserved_files(config)) / config.files_per_client()).max(1) as u32;
        log::warn!(
            "maxclients lowered from {} to {possible} because of the open file limit. Raise the limit with \
             'ulimit -n {wanted}' or LimitNOFILE in the unit file.",
            config.maxclients
        );
        config.maxclients = possible;
        config.mark_external("maxclients");
    }
}

/// Applies `disable-thp` and `server-cpulist`. Failures are logged and are not fatal.
fn tune_process(config: &Config) {
    let warn = |option: &str, result: std::io::Result<()>| {
        if let Err(error) = result {
            log::warn!("{option}: {error}");
        }
    };
    if config.disable_thp {
        warn("disable-thp", process::disable_thp());
    }
    if !config.server_cpulist.is_empty() {
        warn("server-cpulist", process::set_cpu_list(&config.server_cpulist));
    }
}

/// Writes the pid file, if one is needed, and returns its path. A failure is logged and is not fatal.
fn write_pidfile(configured: &str, daemonized: bool) -> Option<PathBuf> {
    let path = match configured {
        "" if daemonized => PathBuf::from("/var/run/aikv.pid"),
        "" => return None,
        path => PathBuf::from(path),
    };
    match process::write_pidfile(&path) {
        Ok(()) => Some(path),
        Err(error) => {
            log::warn!("Failed to write the pid file {}: {error}", path.display());
            None
        }
    }
}

/// Returns true if the process runs under systemd or upstart.
fn is_supervised(supervised: Supervised) -> bool {
    match supervised {
        Supervised::No => false,
        Supervised::Auto => {
            ["NOTIFY_SOCKET", "UPSTART_JOB"].iter().any(|name| std::env::var_os(name).is_some())
        }
        Supervised::Systemd | Supervised::Upstart => true,
    }
}

/// Sends a state change to systemd. Does nothing under upstart or without `NOTIFY_SOCKET`.
fn notify_systemd(supervised: Supervised, state: sd_notify::NotifyState<'_>) {
    if matches!(supervised, Supervised::Upstart) {
        return;
    }
    if let Err(error) = sd_notify::notify(&[state]) {
        log::warn!("Failed to notify systemd: {error}");
    }
}

impl Config {
    /// Returns true if the server should daemonize. A supervised server never does, because the supervisor
    /// would treat the parent's exit as the end of the service.
    fn should_daemonize(&self) -> bool {
        self.daemonize && !is_supervised(self.supervised)
    }

    /// Returns the settings of the server log.
    pub(crate) fn log_options(&self) -> logger::LogOptions {
        let to_file = !self.logfile.is_empty();
        logger::LogOptions {
            level: self.loglevel.filter(),
            console: match self.log_console {
                YesNoAuto::Yes => true,
                YesNoAuto::No => false,
                YesNoAuto::Auto => !to_file && !self.should_daemonize(),
            },
            file: to_file.then(|| PathBuf::from(&self.logfile)),
            rotate_bytes: self.log_rotate_size,
            rotate_count: self.log_rotate_count,
            format: self.log_line_format(),
            syslog: self.syslog_enabled.then(|| logger::SyslogOptions {
                socket: PathBuf::from(&self.syslog_socket),
                ident: self.syslog_ident.clone(),
                facility: self.syslog_facility.number(),
            }),
        }
    }

    fn log_line_format(&self) -> logger::LogFormat {
        logger::LogFormat {
            line: match self.log_format {
                _ if self.log_json => logger::LineFormat::Json,
                LogFormat::Legacy => logger::LineFormat::Plain,
                LogFormat::Logfmt => logger::LineFormat::Logfmt,
                LogFormat::Json => logger::LineFormat::Json,
            },
            time: match self.log_timestamp_format {
                LogTimestampFormat::Legacy => logger::TimeFormat::Legacy,
                LogTimestampFormat::Iso8601 => logger::TimeFormat::Iso8601,
                LogTimestampFormat::Milliseconds => logger::TimeFormat::Milliseconds,
            },
        }
    }
}
