//! Parses the server's command line, by the rules of redis-server: `--name` takes all arguments up to the
//! next one that starts with `--`. The first argument after `--name` is an exception: it is a value even if
//! it starts with `--`. Options are converted to redis.conf lines. The commands are in `aikv-tools`.

use super::error::{ConfigError, Location};
use super::load::by_flag;
use super::lookup;
use super::spec::MULTI_ARG;
use super::text::quoted;
use aikv_sys::util::quote::split_args;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The mode of operation selected on the command line.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum CliAction {
    /// Run the server.
    #[default]
    Run,
    /// Print the version line.
    Version,
    /// Print the help.
    Help,
}

/// The number of values that follow an option on the command line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueCount {
    /// Exactly the next argument.
    One,
    /// All arguments up to the next option.
    Several,
}

impl ValueCount {
    /// Returns `None` if the server has no option `--name`.
    pub fn of(name: &str) -> Option<ValueCount> {
        match by_flag(name).or_else(|| lookup(name.as_bytes())) {
            Some(option) if option.has(MULTI_ARG) => Some(ValueCount::Several),
            Some(_) => Some(ValueCount::One),
            None if name == "include" => Some(ValueCount::One),
            None => ["rename-command", "user", "role", "loadmodule"]
                .contains(&name)
                .then_some(ValueCount::Several),
        }
    }
}

/// The parsed command line.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct CommandLine {
    /// Whether to run the server, or only to print a text.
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

impl CommandLine {
    /// Returns true if `program` names the server of Redis or Valkey.
    pub fn is_redis_name(program: &Path) -> bool {
        program.ends_with("redis-server") || program.ends_with("valkey-server")
    }

    /// Parses `args`, whose first element is the program name.
    ///
    /// # Errors
    /// Fails if `--config` is used incorrectly. Option values are checked later, by `Config::load`.
    pub fn parse(mut args: impl Iterator<Item = OsString>) -> Result<CommandLine, ConfigError> {
        let has_redis_name = CommandLine::is_redis_name(args.next().unwrap_or_default().as_ref());
        let mut line = CommandLine { has_redis_name, ..CommandLine::default() };
        let mut args = args.enumerate().peekable();
        // The current option still needs its first argument.
        let mut expects_value = false;
        while let Some((index, arg)) = args.next() {
            match &*arg.to_string_lossy() {
                "-" if index == 0 || args.peek().is_none() => line.stdin = true,
                _ if expects_value => {
                    line.push_value(&arg);
                    expects_value = false;
                }
                "--help" | "-h" => return Ok(CommandLine { action: CliAction::Help, ..line }),
                "--version" | "-v" => line.action = CliAction::Version,
                "--config" => line.set_file(args.next().unwrap_or_default().1.as_ref())?,
                text if text.starts_with("--config=") => line.set_file(text["--config=".len()..].as_ref())?,
                text if text.starts_with("--") => {
                    let next = args.peek().map(|(_, next)| next.to_string_lossy());
                    expects_value = line.start_option(&text[2..], next.as_deref());
                }
                text if !text.starts_with('-') && line.options.is_empty() && line.config.is_none() => {
                    line.set_file(arg.as_ref())?;
                }
                // As in Redis, `aikv a.conf loglevel verbose` sets `loglevel`.
                _ => line.push_value(&arg),
            }
        }
        Ok(line)
    }

    fn set_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        if path.as_os_str().is_empty() {
            return Err(ConfigError::at(&Location::default(), "a value is required for the file's name"));
        }
        match self.config.replace(path.to_owned()) {
            Some(_) => Err(ConfigError::at(&Location::default(), "name only one configuration file")),
            None => Ok(()),
        }
    }

    fn push_value(&mut self, arg: &OsString) {
        self.options.push_str(&quoted(arg.as_encoded_bytes()));
        self.options.push(' ');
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
    fn switches_select_action() {
        let action = |args: &[&str]| parse(args).unwrap().action;
        assert_eq!(action(&[]), CliAction::Run);
        assert_eq!(action(&["-v"]), CliAction::Version);
        assert_eq!(action(&["--version"]), CliAction::Version);
        assert_eq!(action(&["--port", "1", "--help"]), CliAction::Help);
        assert!(parse(&["a.conf", "--config", "b"]).is_err());
    }
}
