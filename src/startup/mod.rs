//! Starts the server: loads the configuration, prepares the process and runs the event loop.

pub mod data_dir;
mod shared_dir;

use crate::net::Reactor;
use crate::server::Server;
use crate::server::connections::{clients_within, wanted_files};
use crate::server::crash_report::apply_crash_log;
use crate::server::exec::cold::check_tier_dir;
use aikv_config::{Choice, CommandLine, Config, ConfigError, ConfigWarning, Supervised, ValueCompression};
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::log;
use aikv_sys::signals::Signals;
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::util::text::error_with_hint;
use aikv_sys::version::AIKV_VERSION;
use aikv_sys::{logging as logger, process};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// An error message for the operator that explains why startup failed.
pub type StartupError = String;

/// Writes `text` and ignores errors, so that a closed pipe (`aikv --help | head`) is not a failure.
pub fn write_ignoring_errors(out: &mut dyn Write, text: &str) {
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// Returns AiKv's one-line message. Under the name of Redis or Valkey, first prints the error in their
/// format, because test harnesses search for that text.
fn config_failure(line: &CommandLine, error: &ConfigError) -> StartupError {
    if line.has_redis_name {
        write_ignoring_errors(&mut io::stderr(), &error.redis_report());
    }
    error.to_string()
}

/// Runs the server until it shuts down, and returns its exit status.
///
/// # Errors
/// Fails if the server cannot start, or stops after a fatal error.
pub fn serve(line: &CommandLine, cwd: &Path) -> Result<u8, StartupError> {
    let (config, warnings) = Config::load(line, cwd).map_err(|e| config_failure(line, &e))?;
    // The process title overwrites the memory of `argv`, so this must follow argument parsing.
    process::prepare_title();
    data_dir::enter(&config)?;
    // The data directory itself follows the old umask, because it may hold a socket for other users.
    let has_new_umask = config.has_private_files() && aikv_sys::file::make_umask_private();
    // Open the log file before daemonizing, so that an error still reaches the terminal.
    logger::init(config.log_options())
        .map_err(|e| format!("log file {}: {}", config.logfile, error_with_hint(&e)))?;
    if config.should_daemonize() {
        process::daemonize().map_err(|e| format!("daemonize: {e}"))?;
    }
    log_startup_banner(&config, line, &warnings);
    let on_console = config.log_options().console;
    let config_file = line.config.clone().map(|path| cwd.join(path)).or_else(|| config.config_file.clone());
    let result = run_server(config, config_file, line, has_new_umask);
    if let Err(failure) = &result
        && !on_console
    {
        // Standard error may be closed or redirected, so also write the error to the server log.
        log::error!("{failure}");
    }
    result
}

/// Creates the server, runs the event loop until shutdown, and returns the exit status.
fn run_server(
    mut config: Config,
    config_file: Option<PathBuf>,
    line: &CommandLine,
    has_new_umask: bool,
) -> Result<u8, StartupError> {
    apply_crash_log(&config);
    let open_files = adjust_open_files_limit(&mut config);
    tune_process(&config);
    remove_interrupted_rewrites(&config);
    let locks = data_dir::lock_for_server(&mut config)?;
    if has_new_umask {
        data_dir::make_files_private(&config);
    }
    check_tier_dir(&config)?;
    let signals = Signals::install().map_err(|e| format!("signals: {e}"))?;
    let background = Background::start().map_err(|e| format!("background threads: {e}"))?;
    let pidfile = config.pidfile.clone();
    let supervised = config.supervised;
    let mut server = Server::new(config, Clock::real(), process::os_random_u64(), background)?;
    server.persistence.locks = locks;
    server.cluster.options_mut().set_command_line(line);
    server.load_overrides()?;
    if server.config.is_ha_mode() {
        server.clients.randomize_ids(process::os_random_u64());
    }
    server.env.process.tune_process(&server.config, &server.lifecycle);
    server.env.process.open_files = Some(open_files);
    server.env.process.executable = process::executable();
    server.env.process.argv0 = process::argv0();
    server.env.process.config_file = config_file.map(|p| p.display().to_string()).unwrap_or_default();
    server.with_guard(|guard| guard.start());
    let mut reactor = Reactor::start(server, signals).map_err(|e| error_with_hint(&e))?;
    let pidfile = write_pidfile(&pidfile, reactor.server_mut().config.should_daemonize());
    log::info!("Server initialized");
    for address in reactor.addresses() {
        log::info!("Starting AiKv server on {address}");
    }
    let transports = reactor.transports();
    let addresses = address_line(&reactor.addresses(), reactor.server_mut());
    // Testcontainers for Go waits for the line with the asterisk of Redis' log format.
    let mark = if line.has_redis_name { "* " } else { "" };
    reactor.server_mut().start_with_data(move || {
        log::info!("{mark}Ready to accept connections {transports}");
        log::info!("{addresses}");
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

/// Returns the last line of the startup log.
fn address_line(listeners: &[String], server: &Server) -> String {
    let mut line = format!("Listening on {}", listeners.join(", "));
    if server.config.is_ha_mode() && server.config.service_port != 0 {
        line += &format!("; applications connect to port {}", server.config.service_port);
    }
    if let Some(address) = server.env.process.metrics_address {
        line += &format!("; the dashboard is at http://{address}/");
    }
    line
}

fn log_startup_banner(config: &Config, line: &CommandLine, warnings: &[ConfigWarning]) {
    let source = match &config.config_file {
        Some(path) => format!("with {}", path.display()),
        None if line.stdin => "with the configuration on standard input".to_owned(),
        None => "without a configuration file".to_owned(),
    };
    log::info!(
        "AiKv is starting {source}: version={AIKV_VERSION}, compatible with Redis {}, bits=64, PID: {}",
        config.announced_version(),
        process::pid()
    );
    for warning in warnings {
        log::warn!("{warning}");
    }
    if let Some(source) = &config.sources.password {
        log::info!("The password of the default user comes from {source}");
    }
    let tier = match config.tier_max_size {
        0 if config.value_compression == ValueCompression::No => return,
        0 => "off".to_owned(),
        bytes => format!("up to {} in {}", human_bytes(bytes), config.tier_path().display()),
    };
    let compression = config.value_compression.name();
    log::info!(
        "Cold values: value-compression is {compression}, and the disk tier (tier-max-size) is {tier}"
    );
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

/// Raises the open file limit to fit `maxclients`, or lowers `maxclients` if that fails. Returns the limit.
fn adjust_open_files_limit(config: &mut Config) -> u64 {
    let wanted = wanted_files(config, 0);
    let limit = process::raise_open_files(wanted);
    if limit < wanted {
        let possible = clients_within(limit, config, 0);
        log::warn!(
            "maxclients lowered from {} to {possible} because of the open file limit. Raise the limit with \
             'ulimit -n {wanted}' or LimitNOFILE in the unit file.",
            config.maxclients
        );
        config.maxclients = possible;
        config.mark_external("maxclients");
    }
    limit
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

/// Sends a state change to systemd. Does nothing under upstart or without `NOTIFY_SOCKET`.
fn notify_systemd(supervised: Supervised, state: sd_notify::NotifyState<'_>) {
    if matches!(supervised, Supervised::Upstart) {
        return;
    }
    if let Err(error) = sd_notify::notify(&[state]) {
        log::warn!("Failed to notify systemd: {error}");
    }
}
