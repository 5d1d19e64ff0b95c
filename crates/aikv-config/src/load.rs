//! Builds the [`Config`] at startup. The sources are read in this order: the file, standard input,
//! environment variables and command line options. The last value for an option wins. Loading has no side
//! effects apart from reading files.

use super::command_line::CommandLine;
use super::data_files::Conflict;
use super::environment::{Precedence, Variables};
use super::error::{ConfigError, ConfigWarning, Location, redact_value};
use super::secret_file::encoding_warning;
use super::setting::{Occurrence, ValueError, check_tilde};
use super::spec::OptionSpec;
use super::{Config, Defaults, Engine, OPTIONS, Secret, ShutdownFlags, redis_conf, toml_file};
use aikv_sys::alloc::limit::MemoryLimit;
use aikv_sys::file::{decode_user_text, read_user_text};
use aikv_sys::util::digest::sha256_hex;
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::util::quote::split_args;
use aikv_sys::util::text::io_error_text;
use std::io::Read;
use std::net::IpAddr;
use std::path::Path;

/// The file that is loaded if no configuration file is given. A missing default file is not an error.
const DEFAULT_FILE: &str = "config.toml";

/// A `maxmemory` below this size probably lacks its unit, and causes a warning.
const MIN_PLAUSIBLE_MAXMEMORY: u64 = 1 << 20;

/// A cluster secret shorter than this causes a warning.
const MIN_SECRET_BYTES: usize = 16;
/// A `cluster-secret-file` of this size or more is rejected, because it is probably the wrong file.
const MAX_SECRET_BYTES: u64 = 64 * 1024;

/// The syntax of a configuration file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigSyntax {
    /// TOML with sections.
    Toml,
    /// Redis-style `name value` lines.
    RedisConf,
}

impl ConfigSyntax {
    /// Detects the syntax from the file extension or, failing that, from the first line that is not blank or
    /// a comment.
    pub fn detect(path: &Path, text: &[u8]) -> ConfigSyntax {
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("toml") => return ConfigSyntax::Toml,
            Some("conf") => return ConfigSyntax::RedisConf,
            _ => {}
        }
        let mut lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let first = lines.find(|line| !line.is_empty() && !line.starts_with(b"#")).unwrap_or_default();
        let after_name = first.iter().skip_while(|byte| !byte.is_ascii_whitespace() && **byte != b'=');
        let assigned = after_name.copied().find(|byte| !byte.is_ascii_whitespace()) == Some(b'=');
        if first.starts_with(b"[") || assigned { ConfigSyntax::Toml } else { ConfigSyntax::RedisConf }
    }
}

/// Accumulates the configuration while its sources are being parsed.
pub(super) struct Loader {
    pub(crate) config: Config,
    /// The options set so far, each with the location of its last occurrence.
    seen: Vec<(&'static OptionSpec, Location)>,
    pub(crate) warnings: Vec<ConfigWarning>,
    /// The location of `port = 0` in a TOML file, if any.
    pub(crate) port_zero_location: Option<Location>,
    /// The options whose last value came from the environment.
    pub(crate) external_options: Vec<&'static OptionSpec>,
    /// The names of the users declared so far, each with the location of its last declaration.
    declared_users: Vec<(Vec<u8>, Location)>,
}

/// Where some options were set at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OptionSources {
    /// The file, the variable or the command line that has set `requirepass`.
    pub password: Option<String>,
    /// A variable that was meant to set the password but was ignored, with the reason.
    pub ignored_password: Option<String>,
    /// True if `dir` is an absolute path, or comes from the command line or the environment.
    pub is_dir_explicit: bool,
    /// True if `history-max-size` was given, at startup or by CONFIG SET. Only then does 0 delete a history.
    pub is_history_size_explicit: bool,
    /// True if `cluster-consistent-reads` was given for this node, at startup or by CONFIG SET.
    pub is_consistent_reads_explicit: bool,
    /// True if `repl-backlog-size` was given for this node, at startup or by CONFIG SET.
    pub is_backlog_size_explicit: bool,
    /// True if `stop-writes-on-bgsave-error` was given, at startup or by CONFIG SET.
    pub(super) is_stop_writes_explicit: bool,
    /// True if `appendonly` was given, at startup or by CONFIG SET.
    pub is_appendonly_explicit: bool,
    /// True if the engine was not given at startup.
    pub(super) is_engine_derived: bool,
}

impl OptionSources {
    pub(super) fn record(&mut self, option: &OptionSpec) {
        self.is_history_size_explicit |= option.name == "history-max-size";
        self.is_consistent_reads_explicit |= option.name == "cluster-consistent-reads";
        self.is_backlog_size_explicit |= option.name == "repl-backlog-size";
        self.is_stop_writes_explicit |= option.name == "stop-writes-on-bgsave-error";
        self.is_appendonly_explicit |= option.name == "appendonly";
    }
}

impl Loader {
    /// Starts from the defaults. Relative paths are resolved against `cwd`.
    pub(super) fn new(cwd: &Path) -> Loader {
        let config = Config { dir: cwd.to_owned(), start_dir: cwd.to_owned(), ..Config::default() };
        Loader {
            config,
            seen: Vec::new(),
            warnings: Vec::new(),
            port_zero_location: None,
            external_options: Vec::new(),
            declared_users: Vec::new(),
        }
    }

    /// Sets `option`, which was spelled `key` at `location`.
    pub(super) fn set(
        &mut self,
        option: &'static OptionSpec,
        key: &str,
        args: &[&[u8]],
        location: &Location,
    ) -> Result<(), ConfigError> {
        let known = self.seen.iter().position(|(given, _)| given.name == option.name);
        let occurrence = if known.is_some() { Occurrence::Repeated } else { Occurrence::First };
        let text = String::from_utf8_lossy(&args.join(&b' ')).into_owned();
        if option.name == "dir" {
            self.config.dir = self.config.base_dir().to_owned();
            let is_in_file = location.file.is_some() && location.line.is_some();
            self.config.sources.is_dir_explicit = !is_in_file || text.starts_with('/');
        } else if option.name == "requirepass" {
            let source = location.file.as_deref().unwrap_or(Path::new("the command line"));
            self.config.sources.password = (!text.is_empty()).then(|| source.display().to_string());
        }
        self.config.sources.record(option);
        let set = (option.set)(&mut self.config, args, occurrence);
        set.map_err(|error| ConfigError::about(key, Some(redact_value(option, &text)), &error, location))?;
        match known {
            Some(index) => self.seen[index].1 = location.clone(),
            None => self.seen.push((option, location.clone())),
        }
        self.external_options.retain(|external| external.name != option.name);
        Ok(())
    }

    /// Makes the next directive for `option` count as the first one, so that it replaces the option's value
    /// instead of adding to it. The value stays unchanged until then.
    pub(super) fn forget(&mut self, option: &OptionSpec) {
        self.seen.retain(|(given, _)| given.name != option.name);
    }

    /// Adds a `user` directive: a name followed by rules. If another file has declared the same user, this
    /// directive replaces that declaration. CONFIG REWRITE relies on this rule to override a user that an
    /// included file declares. If one file declares a user twice, both directives are kept here, and the
    /// server reports an error when it creates the users.
    pub(super) fn add_user(&mut self, directive: String, location: &Location) {
        let name_of =
            |directive: &str| split_args(directive.as_bytes()).and_then(|args| args.into_iter().next());
        let name = name_of(&directive).unwrap_or_default();
        let earlier = self.declared_users.iter().rfind(|(declared, _)| *declared == name);
        if let Some((_, earlier)) = earlier.filter(|(_, earlier)| earlier.file != location.file) {
            let source = earlier.file.as_deref().unwrap_or(Path::new("the command line")).display();
            let text = format!("replaces the declaration of '{}' in {source}", super::lossy(&name));
            self.config.users.retain(|other| name_of(other).as_ref() != Some(&name));
            self.warn(location, "user", text);
        }
        self.declared_users.push((name, location.clone()));
        self.config.users.push(directive);
    }

    pub(crate) fn warn(&mut self, location: &Location, option: &str, text: impl Into<String>) {
        let (file, line) = (location.file.clone(), location.line);
        self.warnings.push(ConfigWarning { file, line, option: option.to_owned(), text: text.into() });
    }

    /// Redis reads no implicit file, and is often started in the directory of an application that has one.
    fn read_default_file(&mut self, line: &CommandLine, cwd: &Path) -> Result<(), ConfigError> {
        if line.has_redis_name {
            let text = "ignored under the name of Redis or Valkey. To load it, add --config config.toml";
            self.warn(&Location::default(), DEFAULT_FILE, text);
            return Ok(());
        }
        self.read_file(Path::new(DEFAULT_FILE), cwd)
    }

    fn read_file(&mut self, path: &Path, cwd: &Path) -> Result<(), ConfigError> {
        let location = Location { file: Some(path.to_owned()), line: None };
        let full = cwd.join(path);
        let text = read_user_text(&full).map_err(|error| read_error(&location, &error))?;
        self.config.config_file = Some(full.canonicalize().unwrap_or(full));
        match ConfigSyntax::detect(path, &text) {
            ConfigSyntax::Toml => match String::from_utf8(text) {
                Ok(text) => toml_file::read(self, &text, path),
                Err(_) => Err(ConfigError::at(&location, "the file is not valid UTF-8")),
            },
            ConfigSyntax::RedisConf => self.read_redis_file(&text, &location),
        }
    }

    fn read_redis_file(&mut self, text: &[u8], location: &Location) -> Result<(), ConfigError> {
        self.config.defaults = Defaults::Redis;
        redis_conf::read(self, text, location)
    }

    /// Checks constraints between options and adds warnings for ignored options.
    fn finish(mut self) -> Result<(Config, Vec<ConfigWarning>), ConfigError> {
        self.check_reachable()?;
        self.check_paths()?;
        self.config.expand_dir();
        self.apply_cluster_mode();
        self.confine_metrics_host();
        // An explicit `appendonly no` overrides an engine from `AIKV_DEFAULT_ENGINE`.
        if self.is_set("appendonly") && !self.config.appendonly && !self.is_set("storage-engine") {
            self.config.storage_engine = Engine::Memory;
        }
        let given = OPTIONS.iter().map(|option| option.name).filter(|name| self.is_given(name));
        let given: Vec<&str> = given.collect();
        self.config.apply_defaults(|name| given.contains(&name));
        self.config.cluster_enabled |= !self.config.cluster_seeds.is_empty();
        let checked = self.check_consistent().and_then(|()| self.check_seeds());
        checked.and_then(|()| self.read_cluster_secret()).map_err(|Conflict { option, reason }| {
            ConfigError::about(option, None, &ValueError::new(reason), &self.location_of(option))
        })?;
        if self.config.uses_slots() && self.config.databases > 1 {
            self.config.databases = 1;
            if self.is_set("databases") {
                let location = self.location_of("databases");
                self.warn(&location, "databases", "cluster mode supports only one database; using 1");
            }
        }
        if let Some(text) = self.config.maxmemory_warning() {
            self.warn(&self.location_of("maxmemory"), "maxmemory", text);
        }
        for option in &self.external_options {
            self.config.mark_external(option.name);
        }
        let default = Config::default();
        for (option, location) in std::mem::take(&mut self.seen) {
            if let Some(note) = option.note.filter(|_| !(option.is_equal)(&self.config, &default)) {
                self.warn(&location, option.name, format!("accepted but ignored: {note}"));
            }
        }
        Ok((self.config, self.warnings))
    }

    /// A given `cluster-mode` turns on `cluster-enabled`, and HA mode sets `shutdown-on-sigterm` to
    /// `failover`. An option that the user has set explicitly is left unchanged.
    fn apply_cluster_mode(&mut self) {
        self.config.cluster_enabled |= self.is_given("cluster-mode") && !self.is_set("cluster-enabled");
        if !self.config.is_ha_mode() {
            return;
        }
        if self.config.service_port == 0 && self.config.service_tls_port == 0 {
            let text = "this node has no service port, so its clients cannot follow a failover. Set \
                        service-port, and connect applications to that port";
            self.warn(&self.location_of("cluster-mode"), "cluster-mode", text);
        }
        if !self.is_set("shutdown-on-sigterm") {
            self.config.shutdown_on_sigterm = ShutdownFlags::FAILOVER;
        }
    }

    /// The image's default opens the HTTP port on all addresses, which must not undo a narrower `bind`.
    fn confine_metrics_host(&mut self) {
        let is_wildcard = |address: &String| {
            let address = address.trim_start_matches('-');
            matches!(address, "*" | "::*") || address.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
        };
        if !self.is_set("metrics-host") && !self.config.bind.iter().any(is_wildcard) {
            self.config.metrics_host = Config::default().metrics_host;
        }
    }

    /// Rejects options that contradict each other.
    fn check_consistent(&self) -> Result<(), Conflict> {
        let config = &self.config;
        let reject = |option, reason: &str| Err(Conflict { option, reason: reason.to_owned() });
        if config.is_ha_mode() && !config.cluster_enabled {
            return reject("cluster-enabled", "cannot be disabled with cluster-mode ha. Remove this option");
        }
        config.check_service_ports()?;
        if config.cluster_enabled && config.replicaof.is_some() {
            return reject("replicaof", "replicaof directive not allowed in cluster mode");
        }
        if config.has_explicit_aidb() && self.is_set("appendonly") && !config.appendonly {
            return reject(
                "appendonly",
                "the AOF cannot be disabled with engine aidb. Remove this option or set engine to memory. To \
                 load an RDB file, run aikv restore FILE",
            );
        }
        config.check_combination()
    }

    /// Checks `cluster-seeds` and the other options that let nodes form a cluster automatically.
    fn check_seeds(&mut self) -> Result<(), Conflict> {
        let config = &self.config;
        let (seeds, nodes, shards) =
            (&config.cluster_seeds, config.cluster_initial_nodes, config.cluster_shards);
        let conflicts = [
            (seeds.is_empty() && nodes > 0, "cluster-initial-nodes", "requires cluster-seeds"),
            (seeds.is_empty() && shards > 1, "cluster-shards", "requires cluster-seeds"),
            (
                !seeds.is_empty() && config.cluster_secret_file.is_empty(),
                "cluster-seeds",
                "requires cluster-secret-file. Create one with 'openssl rand -hex 32 > secret', and give \
                 every node a copy",
            ),
            (
                !seeds.is_empty() && config.seed_port() == 0,
                "cluster-seeds",
                "requires a port on which the nodes can probe each other. Set a nonzero 'port', or a nonzero \
                 'tls-port' if tls-cluster is enabled",
            ),
            (shards > 1 && config.is_ha_mode(), "cluster-shards", "must be 1 with cluster-mode ha"),
        ];
        if let Some((_, option, reason)) = conflicts.into_iter().find(|(applies, ..)| *applies) {
            return Err(Conflict { option, reason: reason.to_owned() });
        }
        if seeds.len() < nodes && seeds.iter().all(|seed| seed.host.parse::<IpAddr>().is_ok()) {
            let text = format!("lists fewer than {nodes} addresses, so this node cannot found a cluster");
            self.warn(&self.location_of("cluster-seeds"), "cluster-seeds", text);
        }
        Ok(())
    }

    /// Reads `cluster-secret-file`. White space around the secret is ignored, because tools differ in whether
    /// they append a line break.
    fn read_cluster_secret(&mut self) -> Result<(), Conflict> {
        let option = "cluster-secret-file";
        if self.config.cluster_secret_file.is_empty() {
            return Ok(());
        }
        let path = self.config.start_dir.join(&self.config.cluster_secret_file);
        let reject = |reason: &str| Conflict { option, reason: format!("{}: {reason}", path.display()) };
        let mut bytes = Vec::new();
        std::fs::File::open(&path)
            .and_then(|file| file.take(MAX_SECRET_BYTES).read_to_end(&mut bytes))
            .map_err(|error| reject(&io_error_text(&error)))?;
        let secret = bytes.trim_ascii();
        match secret.len() {
            _ if bytes.len() as u64 == MAX_SECRET_BYTES => return Err(reject("the file is too large")),
            0 => return Err(reject("the file is empty")),
            1..MIN_SECRET_BYTES => {
                let text = format!("a secret of fewer than {MIN_SECRET_BYTES} bytes is easy to guess");
                self.warn(&self.location_of(option), option, text);
            }
            _ => {}
        }
        if let Some(text) = encoding_warning(&path, &bytes) {
            self.warn(&self.location_of(option), option, text);
        }
        self.config.cluster_secret = Secret::from(sha256_hex(secret).as_str());
        Ok(())
    }

    pub(super) fn is_set(&self, name: &str) -> bool {
        self.seen.iter().any(|(option, _)| option.name == name)
    }

    /// Like [`Loader::is_set`], but includes the variables that a file can override.
    fn is_given(&self, name: &str) -> bool {
        self.is_set(name) || self.external_options.iter().any(|option| option.name == name)
    }

    /// Rejects `port = 0` in a TOML file if there is no Unix socket or TLS port either. Port 0 disables TCP,
    /// so no client could connect, which is almost certainly a mistake.
    fn check_reachable(&self) -> Result<(), ConfigError> {
        let config = &self.config;
        match &self.port_zero_location {
            Some(location) if config.port == 0 && config.unixsocket.is_empty() && config.tls_port == 0 => {
                let error =
                    ValueError::new("must be between 1 and 65535 unless unixsocket or tls_port is set");
                Err(ConfigError::about("port", Some("0".to_owned()), &error, location))
            }
            _ => Ok(()),
        }
    }

    /// Runs when all sources have been read, because the paths are relative to the last `dir`.
    fn check_paths(&self) -> Result<(), ConfigError> {
        for (option, location) in &self.seen {
            let value = option.value(&self.config);
            if value.is_path() {
                check_tilde(&value.text(), self.config.base_dir())
                    .map_err(|error| ConfigError::about(option.name, Some(value.text()), &error, location))?;
            }
        }
        Ok(())
    }

    fn location_of(&self, name: &str) -> Location {
        let found = self.seen.iter().find(|(option, _)| option.name == name);
        found.map(|(_, location)| location.clone()).unwrap_or_default()
    }
}

/// Builds the error for a file that cannot be read.
pub(super) fn read_error(location: &Location, error: &std::io::Error) -> ConfigError {
    let text = error.to_string();
    let reason = text.split(" (os error").next().unwrap_or(&text);
    ConfigError::at(location, format!("can't open config file: {reason}"))
}

/// After a failed read, the file is assumed to exist, so that reading it reports the error. The exception is
/// a working directory that this user may not enter, as after `sudo -u`, where Redis starts too.
fn may_have_default_file(cwd: &Path) -> bool {
    let found = aikv_sys::file::is_file(&cwd.join(DEFAULT_FILE));
    found.unwrap_or_else(|error| error.kind() != std::io::ErrorKind::PermissionDenied)
}

impl Config {
    /// Loads the configuration selected by the command line. `cwd` must be absolute.
    ///
    /// # Errors
    /// Fails if a file cannot be read, an option or value is invalid, or options contradict each other.
    pub fn load(line: &CommandLine, cwd: &Path) -> Result<(Config, Vec<ConfigWarning>), ConfigError> {
        Config::load_with(line, cwd, &Variables::new(std::env::vars_os()), &mut std::io::stdin().lock())
    }

    /// Like [`Config::load`], but takes the environment variables and standard input as parameters.
    fn load_with(
        line: &CommandLine,
        cwd: &Path,
        variables: &Variables,
        stdin: &mut dyn Read,
    ) -> Result<(Config, Vec<ConfigWarning>), ConfigError> {
        let mut loader = Loader::new(cwd);
        loader.config.defaults = if line.has_redis_name { Defaults::Redis } else { Defaults::Aikv };
        variables.read(&mut loader, Precedence::BelowFile)?;
        match &line.config {
            Some(path) => loader.read_file(path, cwd)?,
            None if !line.stdin && may_have_default_file(cwd) => loader.read_default_file(line, cwd)?,
            None => {}
        }
        if line.stdin {
            let location = Location::named("standard input");
            let mut text = Vec::new();
            stdin.read_to_end(&mut text).map_err(|error| read_error(&location, &error))?;
            let text = decode_user_text(text).map_err(|error| read_error(&location, &error))?;
            loader.read_redis_file(&text, &location)?;
        }
        variables.read(&mut loader, Precedence::AboveFile)?;
        redis_conf::read(&mut loader, line.options.as_bytes(), &Location::default())?;
        loader.finish()
    }

    /// Returns a warning if `maxmemory` is too small or too large to be intended.
    pub fn maxmemory_warning(&self) -> Option<String> {
        let (bytes, host_bytes) = (self.maxmemory.bytes(), MemoryLimit::lowest().bytes() as u64);
        if bytes > host_bytes {
            return Some(format!(
                "a limit of {} exceeds the {} of this machine or container, so the kernel may kill the \
                 server before the limit applies. Use a percentage, as in 75%",
                human_bytes(bytes),
                human_bytes(host_bytes)
            ));
        }
        (1..MIN_PLAUSIBLE_MAXMEMORY).contains(&bytes).then(|| {
            format!("a limit of {bytes} bytes leaves no room for keys. Use a unit, as in 512mb or 2gb")
        })
    }

    /// Returns the port on which other nodes contact this node as one of their `cluster-seeds`, or 0 if that
    /// port is disabled.
    pub fn seed_port(&self) -> u16 {
        if self.tls_cluster { self.tls_port } else { self.port }
    }

    /// Returns the default configuration for a server started in the same directory.
    pub(super) fn without_settings(&self) -> Config {
        let (dir, start_dir) = (self.start_dir.clone(), self.start_dir.clone());
        Config { dir, start_dir, ..Config::with_defaults(self.defaults) }
    }
}

/// Looks up an option by its command line alias, such as `data-dir`.
pub(super) fn by_flag(flag: &str) -> Option<&'static OptionSpec> {
    OPTIONS.iter().find(|option| option.flag.is_some_and(|known| known.eq_ignore_ascii_case(flag)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsString;
    use std::fs;
    use tempfile::TempDir;

    /// Creates a directory that contains `files` and loads the configuration there with `args`.
    fn start(
        files: &[(&str, &str)],
        args: &[&str],
    ) -> (TempDir, Result<(Config, Vec<ConfigWarning>), ConfigError>) {
        let directory = TempDir::new().unwrap();
        for (name, text) in files {
            fs::write(directory.path().join(name), text).unwrap();
        }
        let args = std::iter::once("aikv").chain(args.iter().copied()).map(OsString::from);
        let line = CommandLine::parse(args).unwrap();
        let loaded =
            Config::load_with(&line, directory.path(), &Variables::default(), &mut &b"timeout 77\n"[..]);
        (directory, loaded)
    }

    fn loaded(files: &[(&str, &str)], args: &[&str]) -> Config {
        start(files, args).1.unwrap().0
    }

    fn load_error(files: &[(&str, &str)], args: &[&str]) -> ConfigError {
        start(files, args).1.unwrap_err()
    }

    fn show(config: &Config, name: &str) -> String {
        config.get(name.as_bytes())[0].1.clone()
    }

    #[test]
    fn default_config_file_is_ignored_under_the_names_of_redis() {
        let (directory, _) = start(&[("config.toml", "[server]\nport = 1234\n")], &[]);
        let load = |args: &[&str]| {
            let line = CommandLine::parse(args.iter().map(OsString::from)).unwrap();
            Config::load_with(&line, directory.path(), &Variables::default(), &mut &b""[..]).unwrap()
        };
        for name in ["redis-server", "/usr/bin/valkey-server"] {
            let (config, warnings) = load(&[name]);
            assert_eq!((config.port, config.config_file), (6379, None));
            assert!(warnings[0].to_string().starts_with("config.toml: ignored"));
            assert_eq!(load(&[name, "--config", "config.toml"]).0.port, 1234);
        }
    }

    #[test]
    fn default_config_file_is_read_if_present() {
        assert_eq!(loaded(&[], &[]).port, 6379);
        let (directory, result) = start(&[("config.toml", "[server]\nport = 1234\n")], &["--timeout", "3"]);
        let config = result.unwrap().0;
        assert_eq!((config.port, config.timeout), (1234, 3));
        let real = directory.path().canonicalize().unwrap();
        assert_eq!(config.config_file, Some(real.join("config.toml")));
        assert_eq!(config.dir, directory.path());
    }

    fn load_as(directory: &Path, line: &str) -> Config {
        let words = line.split(' ').map(|word| OsString::from(word.trim_matches('\'')));
        let line = CommandLine::parse(words).unwrap();
        Config::load_with(&line, directory, &Variables::default(), &mut &b""[..]).unwrap().0
    }

    #[test]
    fn defaults_follow_the_name_and_the_syntax_and_yield_to_settings() {
        let (directory, _) = start(&[("a.toml", ""), ("a.conf", "")], &[]);
        let cases = [
            ("aikv", "aidb yes always"),
            ("aikv a.toml", "aidb yes always"),
            ("aikv --cluster-enabled yes", "aidb yes always"),
            ("aikv --appendfsync no", "aidb yes no"),
            ("aikv --engine memory", "memory no always"),
            ("aikv --appendonly no", "memory no always"),
            ("aikv --save ''", "memory no always"),
            ("aikv --save '' --engine aidb", "aidb yes always"),
            ("aikv a.conf", "memory no everysec"),
            ("aikv -", "memory no everysec"),
            ("aikv --include a.conf", "memory no everysec"),
            ("redis-server", "memory no everysec"),
            ("valkey-server a.toml", "memory no everysec"),
            ("redis-server --appendonly yes", "memory yes everysec"),
            ("redis-server --engine aidb --appendfsync always", "aidb yes always"),
        ];
        for (line, expected) in cases {
            let config = load_as(directory.path(), line);
            let values = ["storage-engine", "appendonly", "appendfsync"].map(|name| show(&config, name));
            assert_eq!(values.join(" "), expected, "{line}");
        }
        for (line, expected) in [("aikv", "fail yes"), ("redis-server", "return yes")] {
            let config = load_as(directory.path(), line);
            let values = ["search-on-timeout", "cluster-consistent-reads"].map(|name| show(&config, name));
            assert_eq!(values.join(" "), expected, "{line}");
        }
    }

    #[test]
    fn rewrite_and_restart_change_no_setting_under_either_defaults() {
        let starts = ["aikv a.toml", "aikv a.conf", "redis-server a.toml"];
        let options = ["", " --save ''", " --engine memory", " --engine aidb", " --appendonly no"];
        let changes = ["hz=20", "save=", "save=1 1", "appendonly=no", "appendonly=yes"];
        let changes = changes.into_iter().chain(["appendfsync=everysec", "appendfsync=always"]);
        for change in changes {
            for (line, options) in starts.iter().flat_map(|line| options.map(|options| (line, options))) {
                if (options, change) == (" --engine aidb", "appendonly=no") {
                    continue;
                }
                let (directory, _) = start(&[("a.toml", ""), ("a.conf", "")], &[]);
                let mut config = load_as(directory.path(), &format!("{line}{options}"));
                let (name, value) = change.split_once('=').unwrap();
                config.set(&[(name.as_bytes(), value.as_bytes())]).unwrap();
                let path = config.config_file.clone().unwrap();
                let syntax = ConfigSyntax::detect(&path, b"");
                let text = config.rewrite(b"", syntax, crate::RewriteScope::Changed, &[]).unwrap();
                fs::write(path, text).unwrap();
                let restarted = load_as(directory.path(), line);
                let state = |config: &Config| (config.get(b"*"), config.has_explicit_aidb());
                assert!(state(&restarted) == state(&config), "{line}{options}, {change}");
            }
        }
    }

    #[test]
    fn last_value_wins_across_sources() {
        let conf = ("a.conf", "port 1\nport 2\ntimeout 1\nmaxclients 9\n");
        let config = loaded(&[conf], &["a.conf", "--maxclients", "10", "-"]);
        assert_eq!((config.port, config.timeout, config.maxclients), (2, 77, 10));
    }

    #[test]
    fn save_lines_accumulate() {
        let conf = ("a.conf", "save 900 1\n");
        assert_eq!(show(&loaded(&[conf], &["a.conf", "--save", "100", "100"]), "save"), "900 1 100 100");
        assert_eq!(show(&loaded(&[conf], &["a.conf", "--save", ""]), "save"), "");
        assert_eq!(show(&loaded(&[], &["--save", "5 1"]), "save"), "5 1");
        assert_eq!(show(&loaded(&[("a", "save ''\nsave 1 2\nsave '3 4'")], &["a"]), "save"), "1 2 3 4");
    }

    #[test]
    fn toml_and_redis_conf_load_the_same_config() {
        let toml = r#"
            [server]
            host = ["0.0.0.0", "-::1"]
            port = 7000
            unixsocketperm = 700
            shutdown-on-sigterm = "nosave now"
            [clients]
            client_output_buffer_limit = ["replica 1mb 0 0"]
            maxmemory-clients = "5%"
            [storage]
            engine = "memory"
            data_dir = "/tmp"
            [persistence]
            save = ["60 1", "5 100"]
            rdbcompression = false
            auto_aof_rewrite_min_size = 1_000
            [logging]
            level = "warn"
            [latency]
            latency_tracking_info_percentiles = [50, 99.9]
            [security]
            requirepass = "hush hush"
            enable_debug_command = true
            users = ["alice on nopass ~* +@all"]
            rename_command = { FLUSHALL = "" }
            [memory]
            maxmemory = 0x400
            oom-score-adj-values = "1 2 3"
            [types]
            hash_max_ziplist_entries = 7
            [pubsub]
            notify_keyspace_events = "KEA"
            [lua]
            lua-time-limit = 5
        "#;
        let conf = r#"
            # comment
            BIND 0.0.0.0 -::1
            port "7000"
            unixsocketperm 700
            shutdown-on-sigterm nosave now
            client-output-buffer-limit slave 1mb 0 0
            maxmemory-clients 5%
            storage-engine memory
            dir /tmp
            save 60 1
            save 5 100
            rdbcompression no
            auto-aof-rewrite-min-size 1k
            loglevel warning
            latency-tracking-info-percentiles 50 99.9
            requirepass 'hush hush'
            enable-debug-command yes
            user alice on nopass ~* +@all
            rename-command FLUSHALL ""
            maxmemory 1kb
            oom-score-adj-values "1 2 3"
            hash-max-listpack-entries 7
            notify-keyspace-events KEA
            busy-reply-threshold 5
        "#;
        let mut one = loaded(&[("a.toml", toml)], &["--config", "a.toml"]);
        let mut other = loaded(&[("a.conf", conf)], &["a.conf"]);
        assert_eq!(one.renamed_commands, [("FLUSHALL".to_owned(), String::new())]);
        (one.config_file, other.config_file) = (None, None);
        (other.start_dir, other.sources) = (one.start_dir.clone(), one.sources.clone());
        other.defaults = one.defaults;
        other.apply_defaults(|name| name == "storage-engine");
        assert_eq!(one, other);
    }

    #[test]
    fn syntax_is_detected_from_extension_or_content() {
        let of = |name: &str, text: &str| ConfigSyntax::detect(Path::new(name), text.as_bytes());
        assert_eq!(of("a.toml", "port 1"), ConfigSyntax::Toml);
        assert_eq!(of("a.conf", "port = 1"), ConfigSyntax::RedisConf);
        assert_eq!(of("aikv.cfg", "# x\n\n [server]\n"), ConfigSyntax::Toml);
        assert_eq!(of("aikv.cfg", "port = 1"), ConfigSyntax::Toml);
        assert_eq!(of("redis.conf.1", "port 1\nuser x #a=b"), ConfigSyntax::RedisConf);
        assert_eq!(of("empty", ""), ConfigSyntax::RedisConf);
    }

    #[test]
    fn include_supports_nesting_and_wildcards() {
        let files = [
            ("a.conf", "include b.conf\ninclude c?*.conf\ninclude none*.conf\n"),
            ("b.conf", "port 1\ntimeout 5\n"),
            ("c1.conf", "port 2\n"),
            ("c2.conf", "port 3\n"),
        ];
        let config = loaded(&files, &["a.conf"]);
        assert_eq!((config.port, config.timeout), (3, 5));
        let error = load_error(&[("a.conf", "include none.conf")], &["a.conf"]).to_string();
        assert!(error.ends_with("none.conf: can't open config file: No such file or directory"), "{error}");
        let error = load_error(&[("a.conf", "include a.conf")], &["a.conf"]).to_string();
        assert!(error.contains("include cycle detected"), "{error}");
        let error = load_error(&[("a.conf", "include b"), ("b", "\nport x")], &["a.conf"]);
        assert!(error.to_string().ends_with("/b:2: port = x: must be an integer"), "{error}");
        assert!(error.redis_report().contains("at line 2\n>>> 'port x'"), "{}", error.redis_report());
    }

    /// Each case is a TOML file and the expected text after `Invalid configuration: config.toml:`.
    #[test]
    fn toml_errors_include_line_number() {
        let cases = [
            ("[server]\nport = 70000", "2: port = 70000: must be between 1 and 65535"),
            ("[server]\nport = 0", "2: port = 0: must be between 1 and 65535"),
            ("[server]\nport = 'x'", "2: port = x: must be an integer"),
            ("[server]\n\nprot = 1", "3: unknown option 'prot', did you mean 'port'?"),
            ("[storage]\nengine = 'rocksdb'", "2: engine = rocksdb: must be memory or aidb"),
            ("[memory]\nport = 1", "2: option 'port' belongs in section [server]"),
            (
                "[security]\npassword = 'x'",
                "2: unknown option 'password'. To protect the data, set 'requirepass'",
            ),
            (
                "[memory]\nmaxmemory = '1.5gb'",
                "2: maxmemory = 1.5gb: must be a whole number with a unit, such",
            ),
            ("[replication]\nreplicaof = 'db'", "2: replicaof = db: must be HOST PORT or HOST:PORT"),
            ("port = 1", "1: option 'port' belongs in section [server]"),
            ("[sever]\n", "1: unknown section 'sever', did you mean 'server'?"),
            ("[server]\nport = 1\nport = 2", "3: key 'port' is already defined on line 2"),
            ("[server]\nhost = 0.0.0.0", "2: not valid TOML in the value of 'host': "),
            ("[server]\nport 1", "2: not valid TOML: "),
            ("[server]\nbind = '::'\nhost = '::'", "3: host: duplicates 'bind' above"),
            ("[server]\nport = {}", "2: port: must be a string, number, boolean or an array of these"),
            ("[server]\nport = [1, 2]", "2: port: wrong number of arguments"),
            (
                "[persistence]\nappendonly = 'on'",
                "2: appendonly = on: must be yes or no (in TOML: true or false)",
            ),
            ("[security]\nusers = 'x'", "2: users: must be an array of strings"),
            ("[tls]\ntls-port = 70000", "2: tls-port = 70000: must be between 0 and 65535"),
        ];
        for (text, end) in cases {
            let error = load_error(&[("config.toml", text)], &[]).to_string();
            let start = format!("Invalid configuration: config.toml:{end}");
            assert!(error.starts_with(&start) && !error.contains('\n'), "{text:?}: {error}");
        }
        let socket = "[server]\nport = 0\nunixsocket = '/tmp/s'";
        assert_eq!(loaded(&[("config.toml", socket)], &[]).port, 0);
        assert_eq!(loaded(&[], &["--port", "0"]).port, 0);
    }

    #[test]
    fn redis_conf_errors_use_redis_wording() {
        let report = |args: &[&str]| load_error(&[], args).redis_report();
        let text = report(&["--invalid"]);
        let version = aikv_sys::version::AIKV_VERSION;
        assert!(text.contains(&format!("ERROR (AiKv {version}) ***\nReading the command line\n")), "{text}");
        assert!(text.contains("\nBad directive or wrong number of arguments\n"), "{text}");
        let cases: [(&[&str], &str, &str); 9] = [
            (&["--port"], "'port'", "wrong number of arguments"),
            (&["--port", "1", "--loglevel"], "'loglevel'", "wrong number of arguments"),
            (&["--port", "6379", "6380"], "'port \"6379\" \"6380\"'", "wrong number of arguments"),
            (&["--port", "--bla"], "'port \"--bla\"'", "argument couldn't be parsed into an integer"),
            (&["--loglevel", "--bla"], "'loglevel \"--bla\"'", "argument(s) must be one of the following"),
            (&["--shutdown-on-sigint"], "'shutdown-on-sigint'", "argument(s) must be one of the following"),
            (&["--replicaof", "::1", "abc"], "'replicaof \"::1\" \"abc\"'", "Invalid master port"),
            (&["--requirepass", "hush", "hush"], "'requirepass (hidden)'", "wrong number of arguments"),
            (&["--loadmodule", "x.so"], "'loadmodule \"x.so\"'", "x.so cannot be loaded"),
        ];
        for (args, line, reason) in cases {
            let text = report(args);
            assert!(text.contains(&format!(">>> {line}\n{reason}")), "{args:?}: {text}");
        }
        let error = load_error(&[("a.conf", "\nport 70000")], &["a.conf"]);
        assert_eq!(
            error.to_string(),
            "Invalid configuration: a.conf:2: port = 70000: must be between 1 and 65535, or 0 to disable it"
        );
        assert!(
            error.redis_report().contains("Reading the configuration file, at line 2\n>>> 'port 70000'\n")
        );
        let error = load_error(&[("a.conf", "port \"1")], &["a.conf"]);
        assert!(error.redis_report().ends_with("Unbalanced quotes in configuration line\n"));
        let error = load_error(&[], &["nowhere.conf"]).to_string();
        assert_eq!(
            error,
            "Invalid configuration: nowhere.conf: can't open config file: No such file or directory"
        );
        assert!(!load_error(&[("a", "tls-key-file-pass a b")], &["a"]).redis_report().contains(" a b"));
        let clash = "cluster-enabled yes\nreplicaof a 1";
        assert!(load_error(&[("a", clash)], &["a"]).to_string().contains("not allowed in cluster mode"));
    }

    #[test]
    fn ignored_options_produce_warnings() {
        let conf = "lookahead 4\nio-threads-do-reads no\nlist-max-ziplist-value 5\ndatabases 16\n\
                    cluster-enabled yes\n";
        let (_directory, result) = start(&[("a.conf", conf)], &["a.conf"]);
        let (config, warnings) = result.unwrap();
        let texts: Vec<String> = warnings.iter().map(ConfigWarning::to_string).collect();
        assert_eq!(config.databases, 1);
        assert_eq!(texts.len(), 3, "{texts:?}");
        assert!(texts[0].starts_with("a.conf:3: list-max-ziplist-value: accepted but ignored"), "{texts:?}");
        assert!(texts[1].starts_with("a.conf:4: databases: "), "{texts:?}");
        let note = "AiKv prefetches the keys of pipelined commands automatically";
        assert_eq!(texts[2], format!("a.conf:1: lookahead: accepted but ignored: {note}"));
        assert_eq!(start(&[], &["--cluster-enabled", "yes"]).1.unwrap().1, []);
    }

    #[test]
    fn maxmemory_without_unit_produces_warning() {
        let warnings = |size| start(&[], &["--maxmemory", size]).1.unwrap().1;
        assert!(warnings("512")[0].to_string().starts_with("maxmemory: a limit of 512 bytes"));
        assert_eq!(warnings("512Mi"), []);
    }

    #[test]
    fn replicaof_accepts_host_and_port_in_one_argument() {
        for (address, shown) in [("db:6380", "db 6380"), ("[::1]:6380", "::1 6380")] {
            assert_eq!(show(&loaded(&[], &["--replicaof", address]), "replicaof"), shown);
        }
    }

    #[test]
    fn redis_test_suite_config_loads() {
        let conf = "always-show-logo yes\nnotify-keyspace-events KEA\ndaemonize no\n\
                    pidfile /var/run/redis.pid\n\
                    port 6379\ntimeout 0\nbind 127.0.0.1\nloglevel verbose\nlogfile \'\'\nsave \'\'\ndir ./\n\
                    slave-serve-stale-data yes\nactiverehashing yes\nenable-debug-command yes\n\
                    propagation-error-behavior panic\nshutdown-on-sigterm force\n";
        let (directory, result) = start(&[("x", conf)], &["x"]);
        assert_eq!(show(&result.unwrap().0, "dir"), directory.path().display().to_string());
    }
}
