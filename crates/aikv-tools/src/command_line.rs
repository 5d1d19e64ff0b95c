//! The arguments that several commands share, above all those that name and reach a server.

use super::connection::{Access, Address, AddressKind, Connection};
use super::{CommandResult, Failure, ToolResult};
use aikv_persistence::manager::kept::shell_word;
use aikv_sys::util::text::host_and_port;
use aikv_tls::{ClientFiles, ServerCheck, TlsContext};
use clap::builder::{NonEmptyStringValueParser, PathBufValueParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use percent_encoding::percent_decode_str;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use url::Url;

const DEFAULT_PORT: u16 = 6379;
/// The help text for an argument that names a server.
pub(super) const SERVER_HELP: &str = "A server is HOST[:PORT], or redis[s]://[[USER]:PASSWORD@]HOST[:PORT].";

/// Declares `--name`.
pub(super) fn flag(name: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue)
}

/// Declares `--name VALUE`.
pub(super) fn option(name: &'static str, value_name: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name)
}

/// Declares a required path, which [`path`] returns.
pub(super) fn path_arg(id: &'static str, value_name: &'static str) -> Arg {
    Arg::new(id).value_name(value_name).value_parser(path_parser()).required(true)
}

/// Declares `--name PATH`.
pub(super) fn path_option(name: &'static str, value_name: &'static str) -> Arg {
    option(name, value_name).value_parser(path_parser())
}

fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| parse_location(&path.to_string_lossy()).map(|_| path))
}

/// Accepts a path or a URL, unless it starts with a `~` that no shell has expanded, as in `--to=~/backups`.
pub(super) fn parse_location(text: &str) -> Result<String, &'static str> {
    aikv_config::tilde_advice(text, Path::new(".")).map_or_else(|| Ok(text.to_owned()), Err)
}

/// Declares `[SERVER]`, with the ID `server`.
pub(super) fn server_arg() -> Arg {
    let server = Arg::new("server").value_name("SERVER").default_value("127.0.0.1:6379");
    server.help("The server, or any node of the cluster")
}

/// Returns the argument that the help calls `SERVER`.
fn find_server_arg(tool: &Command) -> Option<&Arg> {
    tool.get_arguments().find(|arg| arg.get_value_names().is_some_and(|names| names[0] == "SERVER"))
}

/// Declares redis-cli's `-h` and `-p` for a tool that has a `SERVER`. [`apply_host_and_port`] reads them.
pub(super) fn with_host_and_port(tool: Command) -> Command {
    if find_server_arg(&tool).is_none() {
        return tool;
    }
    let short = |id, letter, name| Arg::new(id).short(letter).value_name(name).help_heading(COMMON.heading);
    tool.disable_help_flag(true).args([
        short("host", 'h', "HOST")
            .value_parser(NonEmptyStringValueParser::new())
            .help("Instead of SERVER: its host [default: 127.0.0.1]"),
        short("port", 'p', "PORT")
            .value_parser(value_parser!(u16))
            .help("Instead of SERVER: its port [default: 6379]"),
        flag("help").action(ArgAction::Help).help("Print help"),
    ])
}

/// Adds the `SERVER` that `-h` and `-p` name to `args`, which start with the program and a command of `tree`.
/// Only a lone `-h` prints the help, so that a script with an empty variable does not succeed without work.
pub(super) fn apply_host_and_port(tree: &Command, mut args: Vec<OsString>) -> CommandResult<Vec<OsString>> {
    let Some(tool) = tree.find_subcommand(&args[1]) else { return Ok(args) };
    let Some(server) = find_server_arg(tool) else {
        if args.iter().rev().skip(1).any(|arg| arg == "-h") {
            return Err(Failure::Usage(
                "This command connects to no server, and takes no -h HOST".to_owned(),
            ));
        }
        return Ok(args);
    };
    if args[2..] == ["-h"] {
        args[2] = "--help".into();
    }
    // The caller parses the result again, and reports any error.
    let Ok(matches) = tool.clone().ignore_errors(true).try_get_matches_from(&args[1..]) else {
        return Ok(args);
    };
    let (host, port) = (matches.get_one::<String>("host"), matches.get_one::<u16>("port"));
    if host.is_some() || port.is_some() {
        if matches.value_source(server.get_id().as_str()) == Some(ValueSource::CommandLine) {
            return Err(Failure::Usage("Name the server either as SERVER, or with -h and -p".to_owned()));
        }
        let address = host_and_port(host.map_or("127.0.0.1", String::as_str), *port.unwrap_or(&DEFAULT_PORT));
        let prefix = server.get_long().map(|name| format!("--{name}=")).unwrap_or_default();
        args.insert(2, (prefix + &address).into());
    }
    Ok(args)
}

/// Returns the value of an argument, or an empty string.
pub(super) fn text<'a>(matches: &'a ArgMatches, id: &str) -> &'a str {
    matches.get_one::<String>(id).map_or("", String::as_str)
}

pub(super) fn path<'a>(matches: &'a ArgMatches, id: &str) -> &'a Path {
    matches.get_one::<PathBuf>(id).expect("clap requires the path")
}

/// Returns the options that were given, each after a space, for a command that a tool prints. Leaves out the
/// password and `skipped`.
pub(super) fn repeat_options(command: &Command, matches: &ArgMatches, skipped: &[&str]) -> String {
    let mut words = Vec::new();
    for arg in command.get_arguments() {
        let Some(name) = arg.get_long().filter(|name| *name != COMMON.password && !skipped.contains(name))
        else {
            continue;
        };
        let id = arg.get_id().as_str();
        if matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        if arg.get_action().takes_values() {
            let values = matches.get_raw(id).into_iter().flatten();
            words.extend(values.map(|value| format!(" --{name} {}", shell_word(Path::new(value)))));
        } else {
            words.push(format!(" --{name}"));
        }
    }
    words.concat()
}

/// A server on the command line, with the means to reach it.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub address: Address,
    pub access: Access,
}

impl Endpoint {
    pub(super) fn connect(&self) -> ToolResult<Connection> {
        Connection::open(&self.address, &self.access)
    }
}

/// The parts of `HOST[:PORT]` or of a URL.
#[derive(Debug, PartialEq, Eq)]
struct ServerName {
    address: Address,
    user: Option<String>,
    password: Option<String>,
    uses_tls: bool,
}

pub(super) fn is_server_url(text: &str) -> bool {
    let is_known =
        |scheme: &str| ["redis", "rediss", "valkey", "valkeys"].contains(&&*scheme.to_ascii_lowercase());
    text.split_once("://").is_some_and(|(scheme, _)| is_known(scheme))
}

/// Removes the parts of a mistyped URL that may hold a password.
pub(super) fn without_secrets(text: &str) -> String {
    let shown = text.rsplit('@').next().unwrap_or_default();
    let start = if shown.len() < text.len() { "...@" } else { "" };
    format!("{start}{}", shown.split('?').next().unwrap_or_default())
}

impl ServerName {
    fn parse(text: &str) -> Option<ServerName> {
        if !is_server_url(text) {
            // As for `redis-cli --cluster`, the last colon of an IPv6 address starts a port if it can.
            let is_ipv6 = |text: &str| text.parse::<std::net::Ipv6Addr>().is_ok();
            let is_bare_ipv6 = is_ipv6(text) && Address::parse(text).is_none_or(|it| !is_ipv6(&it.host));
            let has_no_port = is_bare_ipv6 || text.ends_with(']') || !text.contains(':');
            let text = if has_no_port { format!("{text}:{DEFAULT_PORT}") } else { text.to_owned() };
            let address = Address::parse(&text)?;
            // Without a scheme, `PASSWORD@HOST` would be looked up, and shown, as a host name.
            if address.host.is_empty() || address.host.contains('@') {
                return None;
            }
            return Some(ServerName { address, user: None, password: None, uses_tls: false });
        }
        // The tools work on all databases, and must not seem to honor a choice.
        let url = Url::parse(text).ok().filter(|url| ["", "/", "/0"].contains(&url.path()))?;
        let decode = |part: &str| percent_decode_str(part).decode_utf8_lossy().into_owned();
        let (first, second) = (Some(decode(url.username())).filter(|user| !user.is_empty()), url.password());
        // As in redis-cli, a single word before `@` is the password.
        let (user, password) = if second.is_some() { (first, second.map(decode)) } else { (None, first) };
        let host = url.host_str()?.trim_matches(['[', ']']).to_owned();
        let address = Address { host, port: url.port().unwrap_or(DEFAULT_PORT) };
        Some(ServerName { address, user, password, uses_tls: ["rediss", "valkeys"].contains(&url.scheme()) })
    }
}

/// Returns the connection options of every command. All but `--client-addresses` are those of redis-cli.
pub(super) fn connection_args() -> impl Iterator<Item = Arg> {
    const PASSWORD_HELP: &str = "Password [default: $REDISCLI_AUTH, or the contents of $REDISCLI_AUTH_FILE]";
    let switches = [
        flag("tls").help("Use TLS, and trust the system's certificates"),
        flag("insecure").help("With TLS, accept any certificate"),
    ];
    COMMON
        .args()
        .map(|arg| if arg.get_id() == COMMON.password { arg.short('a').help(PASSWORD_HELP) } else { arg })
        .chain(switches.map(|arg| arg.help_heading(COMMON.heading)))
}

/// Combines the argument `server` with the options of [`connection_args`].
pub(super) fn endpoint(server: &str, matches: &ArgMatches) -> CommandResult<Endpoint> {
    COMMON.endpoint(server, matches)
}

/// The names of the options that make up an [`Access`].
pub(super) struct AccessOptions {
    pub heading: &'static str,
    pub user: &'static str,
    pub password: &'static str,
    pub password_variable: &'static str,
    /// True if `REDISCLI_AUTH` and its file are meant for this server.
    pub uses_default_password: bool,
    pub cacert: &'static str,
    pub cert: &'static str,
    pub key: &'static str,
    pub client_addresses: &'static str,
}

/// The options for every server that has none of its own.
const COMMON: AccessOptions = AccessOptions {
    heading: "Connection",
    user: "user",
    password: "pass",
    password_variable: "REDISCLI_AUTH",
    uses_default_password: true,
    cacert: "cacert",
    cert: "cert",
    key: "key",
    client_addresses: "client-addresses",
};

impl AccessOptions {
    pub(super) fn args(&self) -> impl Iterator<Item = Arg> + use<> {
        let password_help = format!("Password [default: ${}]", self.password_variable);
        let args = [
            option(self.user, "NAME").help("ACL user"),
            option(self.password, "SECRET").allow_hyphen_values(true).help(password_help),
            option(self.cacert, "FILE").help("Use TLS, and trust the certificates in this file"),
            option(self.cert, "FILE").requires(self.key).help("Client certificate"),
            option(self.key, "FILE").requires(self.cert).help("Private key of the client certificate"),
            flag(self.client_addresses)
                .help("Reach cluster nodes at the addresses and host names that they announce to clients"),
        ];
        let heading = self.heading;
        args.into_iter().map(move |arg| arg.help_heading(heading))
    }

    /// Combines the argument `server` with these options, and with the common ones as their defaults.
    pub(super) fn endpoint(&self, server: &str, matches: &ArgMatches) -> CommandResult<Endpoint> {
        let name = ServerName::parse(server).ok_or_else(|| {
            let shown = without_secrets(server);
            Failure::Usage(format!(
                "'{shown}' does not name a server. {SERVER_HELP} A URL cannot select a database"
            ))
        })?;
        let value = |name: &str| matches.get_one::<String>(name).cloned();
        let own_password =
            value(self.password).or(name.password).or_else(|| variable(&[self.password_variable]));
        let password = match own_password.or_else(|| value(COMMON.password)) {
            None if self.uses_default_password => default_password()?,
            password => password,
        };
        let user = value(self.user).or(name.user).or_else(|| value(COMMON.user));
        let login = match (user, password.filter(|password| !password.is_empty())) {
            (Some(user), password) => vec![user, password.unwrap_or_default()],
            (None, password) => password.into_iter().collect(),
        };
        let files = ClientFiles {
            cacert: value(self.cacert).or_else(|| value(COMMON.cacert)),
            cert: value(self.cert).or_else(|| value(COMMON.cert)),
            key: value(self.key).or_else(|| value(COMMON.key)),
        };
        let uses_tls =
            name.uses_tls || matches.get_flag("tls") || files.cacert.is_some() || files.cert.is_some();
        let check = if matches.get_flag("insecure") { ServerCheck::Skip } else { ServerCheck::Verify };
        let load =
            || TlsContext::for_client(&files, check, || rustls_native_certs::load_native_certs().certs);
        let tls = uses_tls.then(load).transpose().map_err(|error| error.to_string())?;
        let address_kind =
            if matches.get_flag(self.client_addresses) || matches.get_flag(COMMON.client_addresses) {
                AddressKind::Client
            } else {
                AddressKind::Internal
            };
        let access = Access {
            login,
            tls,
            named_host: name.address.host.clone(),
            address_kind,
            password_option: self.password,
            password_variable: self.password_variable,
            tls_option: self.cacert,
        };
        Ok(Endpoint { address: name.address, access })
    }
}

/// Returns the first of these environment variables that is not empty.
pub(super) fn variable(names: &[&str]) -> Option<String> {
    names.iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
}

fn default_password() -> ToolResult<Option<String>> {
    match (variable(&[COMMON.password_variable]), variable(&["REDISCLI_AUTH_FILE"])) {
        (None, Some(path)) => read_password(&path).map(Some),
        (password, _) => Ok(password),
    }
}

fn read_password(path: &str) -> ToolResult<String> {
    let password = aikv_config::SecretFile::read(path.as_ref()).and_then(|file| {
        if let Some(warning) = &file.warning {
            super::warn(&format!("REDISCLI_AUTH_FILE: {warning}"));
        }
        String::from_utf8(file.secret).map_err(|_| format!("{path}: the file is not valid UTF-8"))
    });
    password.map_err(|reason| format!("{reason}. Correct the file, or the variable REDISCLI_AUTH_FILE"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_named_as_in_redis_cli() {
        for (text, expected) in [
            ("db", "db:6379 None None false"),
            ("db:1", "db:1 None None false"),
            ("::1", "[::1]:6379 None None false"),
            ("[::1]:1", "[::1]:1 None None false"),
            ("fd09::1:7000", "[fd09::1]:7000 None None false"),
            ("fd09::1:a", "[fd09::1:a]:6379 None None false"),
            ("[fd09::1:7000]", "[fd09::1:7000]:6379 None None false"),
            ("1:2:3:4:5:6:7:8", "[1:2:3:4:5:6:7:8]:6379 None None false"),
            ("redis://db/0", "db:6379 None None false"),
            ("redis://secret@db", r#"db:6379 None Some("secret") false"#),
            ("rediss://:a%40b@[::1]:1", r#"[::1]:1 None Some("a@b") true"#),
            ("redis://app:secret@db", r#"db:6379 Some("app") Some("secret") false"#),
        ] {
            let ServerName { address, user, password, uses_tls } = ServerName::parse(text).unwrap();
            assert_eq!(format!("{address} {user:?} {password:?} {uses_tls}"), expected);
        }
        assert_eq!(
            ["", "db:x", "redis://db/3", "redis://", "s3://db", "secret@db"].map(ServerName::parse),
            [const { None }; 6]
        );
    }
}
