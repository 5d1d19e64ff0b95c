//! Command line parsing. AiKv's own switches, such as `--check-aof`, are parsed by clap. Configuration
//! options follow the rules of redis-server: `--name` takes all arguments up to the next one that starts with
//! `--`. The first argument after `--name` is an exception: it is a value even if it starts with `--`.
//! Options are converted to redis.conf lines.

use super::error::{ConfigError, Location};
use super::load::by_flag;
use super::lookup;
use super::text::quoted;
use aikv_sys::util::quote::split_args;
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Command};
use std::ffi::OsString;
use std::path::PathBuf;

/// The mode of operation selected on the command line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CliAction {
    /// Run the server.
    Run,
    /// Print the version line.
    Version,
    /// Print this help text.
    Help(String),
    /// Validate a configuration file.
    CheckConfig(PathBuf),
    /// Validate an RDB file.
    CheckRdb(PathBuf),
    /// Replace the data with a backup.
    Restore(RestoreArgs),
    /// Validate an AOF.
    CheckAof {
        /// A single file, a manifest, or the directory of a multi-part AOF.
        path: PathBuf,
        /// Truncate the AOF at the last valid command.
        fix: bool,
        /// Truncate everything written after this Unix time, in seconds.
        truncate_to: Option<i64>,
    },
}

/// The arguments of `--restore`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoreArgs {
    /// The backup, or the directory of a server.
    pub source: PathBuf,
    /// The value of `--until`.
    pub until: Option<String>,
    /// Whether `--accept-loss` was given.
    pub accepts_loss: bool,
}

/// The parsed command line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommandLine {
    /// Whether to run the server or one of the tools.
    pub action: CliAction,
    /// The configuration file, if one was given.
    pub config: Option<PathBuf>,
    /// Whether `-` was given, so that redis.conf lines are also read from standard input.
    pub stdin: bool,
    /// The configuration options, as redis.conf lines.
    pub options: String,
    /// Whether the program was started as `redis-server` or `valkey-server`, as by a launcher of tests.
    pub has_redis_name: bool,
}

/// The switches that clap parses, and whether each takes the next argument as its value.
const SWITCHES: [(&str, bool); 13] = [
    ("--config", true),
    ("--check-config", true),
    ("--check-rdb", true),
    ("--restore", true),
    ("--until", true),
    ("--accept-loss", false),
    ("--check-aof", false),
    ("--fix", false),
    ("--truncate-to-timestamp", true),
    ("--version", false),
    ("-v", false),
    ("--help", false),
    ("-h", false),
];

impl CommandLine {
    /// Parses `args`, whose first element is the program name.
    ///
    /// # Errors
    /// Fails if a switch is used incorrectly. Option values are checked later, by `Config::load`.
    pub fn parse(mut args: impl Iterator<Item = OsString>) -> Result<CommandLine, ConfigError> {
        let name = PathBuf::from(args.next().unwrap_or_default());
        let has_redis_name = name.ends_with("redis-server") || name.ends_with("valkey-server");
        let split = SplitArgs::new(args.collect());
        let program = std::iter::once(OsString::from("aikv"));
        let matches = match command().try_get_matches_from(program.chain(split.switches)) {
            Ok(matches) => matches,
            Err(error) if error.kind() == ErrorKind::DisplayHelp => {
                let action = CliAction::Help(error.to_string());
                return Ok(CommandLine {
                    action,
                    config: None,
                    stdin: false,
                    options: String::new(),
                    has_redis_name,
                });
            }
            Err(error) => {
                let text = error.to_string();
                let reason = text.lines().next().unwrap_or_default();
                let reason = reason.strip_prefix("error: ").unwrap_or(reason);
                return Err(ConfigError::at(&Location::default(), reason));
            }
        };
        let path = |name: &str| matches.get_one::<PathBuf>(name).cloned();
        let action = if matches.get_flag("version") {
            CliAction::Version
        } else if let Some(path) = path("check-config") {
            CliAction::CheckConfig(path)
        } else if let Some(path) = path("check-rdb") {
            CliAction::CheckRdb(path)
        } else if let Some(source) = path("restore") {
            let (until, accepts_loss) = (matches.get_one("until").cloned(), matches.get_flag("accept-loss"));
            CliAction::Restore(RestoreArgs { source, until, accepts_loss })
        } else if matches.get_flag("check-aof") {
            let path = path("file").expect("clap requires the file");
            let truncate_to = matches.get_one::<i64>("truncate-to-timestamp").copied();
            CliAction::CheckAof { path, fix: matches.get_flag("fix"), truncate_to }
        } else {
            CliAction::Run
        };
        let config = path("config").or_else(|| path("file"));
        Ok(CommandLine { action, config, stdin: split.stdin, options: split.options, has_redis_name })
    }
}

/// Command line arguments, separated into two groups: the switches that clap parses, and the configuration
/// options.
#[derive(Default)]
struct SplitArgs {
    switches: Vec<OsString>,
    stdin: bool,
    options: String,
}

impl SplitArgs {
    fn new(args: Vec<OsString>) -> SplitArgs {
        let mut split = SplitArgs::default();
        let last = args.len().saturating_sub(1);
        // `expects_value`: the current option still needs its first argument. `only_switches`: no
        // configuration option has appeared yet.
        let (mut expects_value, mut only_switches) = (false, true);
        let mut index = 0;
        while let Some(arg) = args.get(index) {
            let text = arg.to_string_lossy();
            let switch = SWITCHES.iter().find(|(name, _)| text.split('=').next() == Some(name));
            if text == "-" && (index == 0 || index == last) {
                split.stdin = true;
            } else if let (Some((_, takes_next)), false) = (switch, expects_value) {
                split.switches.push(arg.clone());
                let precedes_help = args.get(index + 1).is_some_and(|next| next == "--help" || next == "-h");
                if precedes_help {
                    // Otherwise clap would report the missing value.
                    split.switches.pop();
                } else if *takes_next && !text.contains('=') {
                    index += 1;
                    split.switches.extend(args.get(index).cloned());
                }
            } else if !expects_value && text.starts_with("--") {
                only_switches = false;
                let next = args.get(index + 1).map(|next| next.to_string_lossy());
                expects_value = split.start_option(&text[2..], next.as_deref());
            } else if only_switches && !text.starts_with('-') && !split.has_file() {
                split.switches.push(arg.clone());
            } else {
                only_switches = false;
                split.options.push_str(&quoted(arg.as_encoded_bytes()));
                split.options.push(' ');
                expects_value = false;
            }
            index += 1;
        }
        split
    }

    /// Returns true if a configuration file was already given. As in Redis, any further arguments without
    /// dashes are then read as a redis.conf line. For example, `aikv a.conf loglevel verbose` sets
    /// `loglevel`.
    fn has_file(&self) -> bool {
        let mut args = self.switches.iter().map(|arg| arg.to_string_lossy());
        let mut found = false;
        while let Some(arg) = args.next() {
            match SWITCHES.iter().find(|(name, _)| arg.split('=').next() == Some(name)) {
                Some((_, true)) if !arg.contains('=') => {
                    args.next();
                    found |= arg == "--config";
                }
                Some(_) => found |= arg.starts_with("--config="),
                None => found = true,
            }
        }
        found
    }

    /// Starts a redis.conf line for an option given as `name`, `name value` or `name=value`. Returns true if
    /// the value is expected in the following arguments.
    fn start_option(&mut self, text: &str, next: Option<&str>) -> bool {
        if !self.options.is_empty() {
            self.options.push('\n');
        }
        let end = text.find([' ', '=']).unwrap_or(text.len());
        let (name, rest) = text.split_at(end);
        let name = by_flag(name).map_or(name, |option| option.name);
        let assigned = rest.strip_prefix('=').filter(|_| lookup(name.as_bytes()).is_some());
        self.options.push_str(name);
        self.options
            .push_str(&assigned.map_or_else(|| rest.to_owned(), |value| format!(" {}", quoted(value))));
        self.options.push(' ');
        let arg_count = split_args(text.as_bytes()).map_or(2, |arg_count| arg_count.len());
        if assigned.is_some() || arg_count != 1 {
            return false;
        }
        // As in Redis, `--save` without a value means no save points.
        let has_no_value = next.is_none_or(|next| next.starts_with("--"));
        if has_no_value && name.eq_ignore_ascii_case("save") {
            self.options.push_str("\"\"");
            return next.is_none();
        }
        true
    }
}

fn command() -> Command {
    let path = |name: &'static str| {
        Arg::new(name).long(name).value_name("FILE").value_parser(clap::value_parser!(PathBuf))
    };
    let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let file = Arg::new("file").value_name("FILE").value_parser(clap::value_parser!(PathBuf));
    let exclusive = ["config", "check-config", "check-rdb"];
    Command::new("aikv")
        .about("AiKv: a Redis-compatible key-value server")
        .override_usage(
            "aikv [FILE | --config FILE | -] [--OPTION VALUE ...]\n       \
             aikv --backup SERVER --to LOCATION [--keep N] (see aikv --backup --help)\n       \
             aikv --list-backups LOCATION\n       \
             aikv --import SOURCE... --to SERVER [--follow] (see aikv --import --help)\n       \
             aikv --rebalance HOST:PORT [--drain NODE] [--dry-run] (see aikv --rebalance --help)\n       \
             aikv --check-config FILE | --check-rdb FILE\n       \
             aikv [FILE] [--OPTION VALUE ...] --restore BACKUP\n       \
             aikv --restore DIR --until flush|TIME|POSITION --data-dir EMPTY_DIR\n       \
             aikv --check-aof [--fix | --truncate-to-timestamp SECONDS] FILE",
        )
        .disable_help_flag(true)
        .arg(file.help("Configuration file, TOML or redis.conf [default: ./config.toml if it exists]"))
        .arg(path("config").conflicts_with("file").help("Same as FILE"))
        .arg(
            path("check-config")
                .conflicts_with("file")
                .help("Check a configuration and the files that it names, and exit"),
        )
        .arg(path("check-rdb").conflicts_with("file").help("Validate an RDB file and exit"))
        .arg(
            flag("check-aof")
                .requires("file")
                .conflicts_with_all(exclusive)
                .help("Validate an AOF (a single file, a manifest or a directory) and exit"),
        )
        .arg(
            path("restore")
                .value_name("BACKUP")
                .conflicts_with_all(["check-config", "check-rdb", "check-aof"])
                .help("Verify a backup (file, directory, s3:// or -), make it the server's data, and exit"),
        )
        .arg(Arg::new("until").long("until").value_name("MOMENT").requires("restore").help(UNTIL_HELP))
        .arg(flag("accept-loss").requires("restore").help(ACCEPT_LOSS_HELP))
        .arg(flag("fix").requires("check-aof").help("With --check-aof: truncate at the last valid command"))
        .arg(
            Arg::new("truncate-to-timestamp")
                .long("truncate-to-timestamp")
                .value_name("SECONDS")
                .value_parser(clap::value_parser!(i64))
                .requires("check-aof")
                .conflicts_with("fix")
                .help("With --check-aof: truncate everything written after this Unix time"),
        )
        .arg(flag("version").short('v').help("Print the version"))
        .arg(Arg::new("help").long("help").short('h').action(ArgAction::Help).help("Print this help"))
        .after_help(AFTER_HELP)
}

const UNTIL_HELP: &str = "With --restore: replay a server's log only up to `flush`, a time such as\n\
    2027-01-31T14:05:00Z, or a position from --list-backups. The server may be running";
const ACCEPT_LOSS_HELP: &str =
    "With --restore: leave out the search indexes and writes that cannot be loaded";

const AFTER_HELP: &str = "\
Any option in docs/reference/config.md can be passed as --OPTION VALUE or set in the environment as
AIKV_OPTION. Arguments override the environment, which overrides the file. Common options:
  --host ADDRESS              Address to listen on [default: all; config.toml sets 127.0.0.1 and ::1]
  --port PORT                 TCP port, 1-65535; 0 disables TCP [default: 6379]
  --engine ENGINE             Storage engine: memory or aidb
  --data-dir DIR              Directory for RDB and AOF files
  --loglevel LEVEL            error, warn, info, debug or trace
  --requirepass SECRET        Password for the default user
  --maxmemory SIZE            Memory limit, such as 512mb, 2gb or 75%
  --maxmemory-policy POLICY   At the limit, noeviction rejects writes and allkeys-lru evicts keys
  --value-compression yes     Compress idle values
  --tier-max-size SIZE        Move the values that do not fit in maxmemory to disk, up to this size
  --metrics-port PORT         HTTP port of the dashboard, Prometheus metrics and health checks
  --replicaof HOST:PORT       Replicate this AiKv, Redis or Valkey server

Cluster:
  --cluster-enabled yes       Start as a node of a sharded cluster
  --cluster-mode ha       Start as one of several nodes that clients use like one server
  --service-port PORT         In HA mode, the port that always leads to the leader
  --cluster-seeds ADDRESSES   HOST:PORT of the nodes, which then form the cluster by themselves
  --cluster-initial-nodes N   Number of nodes that form the cluster
  --cluster-secret-file FILE  Secret that all nodes share

TLS:
  --tls-port PORT             Port for TLS connections
  --tls-cert-file FILE        Certificate of the server
  --tls-key-file FILE         Private key of that certificate
  --tls-ca-cert-file FILE     CA certificate that verifies clients and other servers
  --tls-auth-clients no       Accept clients without a certificate

Examples:
  aikv
  aikv --port 6380 --save \"\" --appendonly yes
  aikv /etc/aikv/config.toml --loglevel debug
  echo 'maxmemory 1gb' | aikv -";

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<CommandLine, ConfigError> {
        CommandLine::parse(std::iter::once("aikv").chain(args.iter().copied()).map(OsString::from))
    }

    fn options(args: &[&str]) -> Vec<String> {
        parse(args).unwrap().options.lines().map(|line| line.trim().to_owned()).collect()
    }

    #[test]
    fn option_takes_args_up_to_next_double_dash() {
        assert_eq!(options(&["--save", "", "--appendonly", "yes"]), [r#"save """#, r#"appendonly "yes""#]);
        assert_eq!(options(&["--port", "1", "2"]), [r#"port "1" "2""#]);
        assert_eq!(options(&["--port", "--loglevel", "verbose"]), [r#"port "--loglevel" "verbose""#]);
        assert_eq!(options(&["--port", "--help"]), [r#"port "--help""#]);
        assert_eq!(options(&["--save", "--loglevel", "verbose"]), [r#"save """#, r#"loglevel "verbose""#]);
        assert_eq!(options(&["--loglevel", "verbose", "--save"]), [r#"loglevel "verbose""#, r#"save """#]);
        assert_eq!(options(&["--maxmemory 700mb", "--port 1"]), ["maxmemory 700mb", "port 1"]);
        assert_eq!(options(&["--host", "::1", "--data-dir=/x y"]), [r#"bind "::1""#, r#"dir "/x y""#]);
        let args = ["a.conf", "loglevel", "verbose", "--maxmemory '700mb'"];
        assert_eq!(options(&args), [r#""loglevel" "verbose""#, "maxmemory '700mb'"]);
        assert_eq!(options(&["-p", "6380"]), [r#""-p" "6380""#]);
    }

    #[test]
    fn config_file_and_stdin_are_recognized() {
        assert_eq!(parse(&["redis.conf", "--port", "1"]).unwrap().config, Some(PathBuf::from("redis.conf")));
        assert_eq!(
            parse(&["--port", "1", "--config", "a.toml"]).unwrap().config,
            Some(PathBuf::from("a.toml"))
        );
        assert_eq!(parse(&["--config=a.toml", "--port", "1"]).unwrap().options.trim(), r#"port "1""#);
        assert!(parse(&["-"]).unwrap().stdin);
        let last = parse(&["--port", "1", "-"]).unwrap();
        assert!(last.stdin && last.config.is_none());
        assert!(!parse(&["--proc-title-template", "-", "--port", "1"]).unwrap().stdin);
        let text = parse(&["--config"]).unwrap_err().to_string();
        assert!(text.starts_with("Invalid configuration: command line: a value is required"), "{text}");
    }

    #[test]
    fn help_names_only_existing_options() {
        let names: Vec<_> =
            AFTER_HELP.lines().filter_map(|line| line.strip_prefix("  --")?.split(' ').next()).collect();
        assert!(names.contains(&"maxmemory"));
        for name in names {
            assert!(by_flag(name).is_some() || lookup(name.as_bytes()).is_some(), "{name}");
        }
    }

    #[test]
    fn switches_select_action() {
        let action = |args: &[&str]| parse(args).unwrap().action;
        assert_eq!(action(&[]), CliAction::Run);
        assert_eq!(action(&["-v"]), CliAction::Version);
        assert_eq!(action(&["--version"]), CliAction::Version);
        assert_eq!(action(&["--check-config", "x"]), CliAction::CheckConfig("x".into()));
        assert_eq!(action(&["--check-rdb", "x"]), CliAction::CheckRdb("x".into()));
        assert_eq!(
            action(&["--check-aof", "x"]),
            CliAction::CheckAof { path: "x".into(), fix: false, truncate_to: None }
        );
        for args in [["--check-aof", "--fix", "x"], ["--check-aof", "x", "--fix"]] {
            assert_eq!(action(&args), CliAction::CheckAof { path: "x".into(), fix: true, truncate_to: None });
        }
        for args in [
            ["--check-aof", "--truncate-to-timestamp", "7", "x"],
            ["--check-aof", "x", "--truncate-to-timestamp", "7"],
        ] {
            let truncate_to = Some(7);
            assert_eq!(action(&args), CliAction::CheckAof { path: "x".into(), fix: false, truncate_to });
        }
        let CliAction::Help(help) = action(&["--help"]) else { panic!("help") };
        assert!(help.contains("--config") && help.contains("--port"), "{help}");
        assert!(parse(&["--fix"]).is_err() && parse(&["--check-aof"]).is_err());
        assert!(parse(&["a.conf", "--config", "b"]).is_err());
    }
}
