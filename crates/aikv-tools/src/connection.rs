//! A blocking RESP2 client that supports password authentication and TLS.

use super::ToolResult;
use aikv::MigrateTransport;
use aikv::{dial, dial_with_name};
use aikv_db::resp::push_request;
use aikv_sys::util::num;
use aikv_sys::util::text::{host_and_port, without_echoed_args};
use aikv_tls::{TlsContext, describe_error};
use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
use std::fmt;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a read or write may make no progress. Equals the default of `repl-timeout`.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BUFFER_BYTES: usize = 256 << 10;
/// Limit for the length of a status, error or header line.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Limit for the nesting of arrays in a reply.
const DEPTH_MAX: usize = 16;
/// Number of keys that one SCAN visits.
pub(super) const SCAN_COUNT: u64 = 1000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    pub host: String,
    pub port: u16,
}

impl Address {
    /// Returns true if the host can only be this machine.
    pub(super) fn is_local(&self) -> bool {
        self.host == "localhost"
            || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified())
    }

    /// Returns true if one of `others` is this address, under any name.
    fn is_among(&self, others: &[Address]) -> bool {
        let resolve = |address: &Address| -> Vec<SocketAddr> {
            (address.host.as_str(), address.port).to_socket_addrs().into_iter().flatten().collect()
        };
        let mut candidates = others.iter().filter(|other| other.port == self.port);
        others.contains(self) || {
            let own = resolve(self);
            candidates.any(|other| resolve(other).iter().any(|found| own.contains(found)))
        }
    }

    /// Parses `HOST:PORT`. An IPv6 address may be in brackets.
    pub(super) fn parse(text: &str) -> Option<Address> {
        let (host, port) = text.rsplit_once(':').filter(|_| !text.contains('/'))?;
        Some(Address { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().ok()? })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&host_and_port(&self.host, self.port))
    }
}

/// The addresses at which a tool reaches the nodes of a cluster. A tool never tries the other kind: in its
/// network, such an address may belong to a stranger, who would get the password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressKind {
    /// The addresses that the nodes use among themselves.
    Internal,
    /// The addresses and host names that the nodes announce to clients.
    Client,
}

/// The credentials for a set of servers, such as all nodes of a cluster.
#[derive(Clone)]
pub(super) struct Access {
    /// The arguments of AUTH: none, a password, or a user name and a password.
    pub login: Vec<String>,
    pub tls: Option<TlsContext>,
    /// The host that the operator has named. Its certificate is accepted from every node, because managed
    /// clusters announce addresses that their certificate does not list.
    pub named_host: String,
    /// The kind that the options select. [`Connection::address_kind`] has the last word.
    pub address_kind: AddressKind,
    /// The names of the options and the variable for the password and for TLS, for use in error messages.
    pub password_option: &'static str,
    pub password_variable: &'static str,
    pub tls_option: &'static str,
}

impl Access {
    /// Returns an indented command for the operator. The password stays secret.
    pub(super) fn redis_cli(&self, address: &Address, command: &str) -> String {
        let login = match &self.login[..] {
            [] => String::new(),
            [_] => " -a YOUR_PASSWORD".to_owned(),
            [user, ..] => format!(" --user {user} -a YOUR_PASSWORD"),
        };
        let tls = if self.tls.is_some() { " --tls" } else { "" };
        format!("    redis-cli -h {} -p {}{tls}{login} {command}", address.host, address.port)
    }

    fn dial(
        &self,
        Address { host, port }: &Address,
        timeout: Duration,
    ) -> io::Result<Box<dyn MigrateTransport>> {
        match (dial(host, *port, timeout, self.tls.as_ref()), &self.tls) {
            (Err(error), Some(tls)) if *host != self.named_host && is_name_mismatch(&error) => {
                dial_with_name(host, *port, timeout, tls, &self.named_host)
            }
            (result, _) => result,
        }
    }

    fn tls_advice(&self) -> String {
        if self.tls.is_none() {
            return String::new();
        }
        format!(
            ". A private CA needs --{}. If this server has no TLS, leave out the TLS options. To use TLS for \
             only one side of an import, name it with rediss://",
            self.tls_option
        )
    }
}

fn is_name_mismatch(error: &io::Error) -> bool {
    matches!(
        error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()),
        Some(rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }))
    )
}

/// Returns true if an error reply means that the command is unknown or forbidden, so that a retry is
/// pointless. Only ACLs have a code for that, and not in scripts. Managed services have their own texts.
pub(super) fn is_refusal(error: &str) -> bool {
    const PHRASES: &[&str] = &[
        "unknown command",
        "unknown redis command",
        "unsupported",
        "not supported",
        "not allowed",
        "disabled",
        "command is not available",
        "acl failure",
        "can't run this command",
    ];
    let text = error.to_ascii_lowercase();
    error.starts_with("NOPERM")
        || (error.starts_with("ERR") && PHRASES.iter().any(|phrase| text.contains(phrase)))
}

/// A RESP2 value: a reply, or a command of a replication stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// A simple or bulk string.
    Bytes(Vec<u8>),
    Error(String),
    Int(i64),
    Nil,
    Array(Vec<Value>),
}

impl Value {
    /// Reads one value.
    pub(super) fn read(input: &mut impl BufRead) -> io::Result<Value> {
        Value::read_nested(input, DEPTH_MAX)
    }

    fn read_nested(input: &mut impl BufRead, depth: usize) -> io::Result<Value> {
        let mut line = read_line(input)?;
        let kind = line.remove(0);
        let number = || num::parse_i64(&line).ok_or_else(invalid_data);
        Ok(match kind {
            b'+' => Value::Bytes(line),
            b'-' => Value::Error(without_echoed_args(&String::from_utf8_lossy(&line)).to_owned()),
            b':' => Value::Int(number()?),
            b'$' | b'*' if number()? < 0 => Value::Nil,
            b'$' => {
                // The buffer grows with the data that arrives, so a false length cannot exhaust the memory.
                let len = number()?.unsigned_abs();
                let mut bytes = Vec::with_capacity(len.min(LINE_BYTES_MAX) as usize);
                input.take(len).read_to_end(&mut bytes)?;
                input.read_exact(&mut [0; 2])?;
                Value::Bytes(bytes)
            }
            b'*' if depth > 0 => {
                let items = (0..number()?).map(|_| Value::read_nested(input, depth - 1));
                Value::Array(items.collect::<io::Result<_>>()?)
            }
            _ => return Err(invalid_data()),
        })
    }

    /// Returns the first error in this value. Arrays are searched too, because the reply of EXEC contains its
    /// errors in an array.
    pub(super) fn error(&self) -> Option<&str> {
        match self {
            Value::Error(text) => Some(text),
            Value::Array(items) => items.iter().find_map(Value::error),
            _ => None,
        }
    }

    /// Returns all strings in this value, in order.
    pub(super) fn into_strings(self) -> Vec<Vec<u8>> {
        match self {
            Value::Bytes(bytes) => vec![bytes],
            Value::Array(items) => items.into_iter().flat_map(Value::into_strings).collect(),
            _ => Vec::new(),
        }
    }

    /// Takes the value of `name` out of an array of names and values.
    pub(super) fn take_field(&mut self, name: &[u8]) -> Option<Value> {
        let Value::Array(items) = self else { return None };
        items.chunks_exact_mut(2).find_map(|pair| match pair {
            [Value::Bytes(found), value] if found == name => Some(std::mem::replace(value, Value::Nil)),
            _ => None,
        })
    }

    pub(super) fn into_text(self) -> String {
        String::from_utf8_lossy(&self.into_strings().concat()).into_owned()
    }
}

fn invalid_data() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the response is not in the Redis protocol")
}

/// Reads a line without its terminator. Skips empty lines, which a primary sends while it prepares an RDB.
fn read_line(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    while line.is_empty() {
        input.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        match line.pop() {
            Some(b'\n') => drop(line.pop_if(|byte| *byte == b'\r')),
            _ if line.len() as u64 + 1 == LINE_BYTES_MAX => return Err(invalid_data()),
            _ => return Err(ErrorKind::UnexpectedEof.into()),
        }
    }
    Ok(line)
}

/// A socket that counts the bytes that it has received.
struct Socket {
    transport: Box<dyn MigrateTransport>,
    read_timeout: Duration,
    received_bytes: u64,
}

impl Read for Socket {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.transport.receive(buf, self.read_timeout)?;
        self.received_bytes += count as u64;
        Ok(count)
    }
}

/// The reason why a new connection is not usable.
pub(super) enum GreetingError {
    /// The credentials are missing or wrong.
    Denied(String),
    /// Any other error reply.
    NotReady(String),
    Lost(String),
}

pub(super) struct Connection {
    address: Address,
    address_kind: AddressKind,
    input: BufReader<Socket>,
}

impl Connection {
    /// Connects, authenticates and checks that the server responds.
    pub(super) fn open(address: &Address, access: &Access) -> ToolResult<Connection> {
        use GreetingError::{Denied, Lost, NotReady};
        let mut connection = Connection::connect(address, access, IO_TIMEOUT)?;
        connection.greet(access).map_err(|(Denied(reason) | NotReady(reason) | Lost(reason))| reason)?;
        Ok(connection)
    }

    /// Connects without a greeting. `timeout` also limits each later read.
    pub(super) fn connect(address: &Address, access: &Access, timeout: Duration) -> ToolResult<Connection> {
        let transport = access.dial(address, timeout.min(CONNECT_TIMEOUT)).map_err(|error| {
            format!("Cannot connect to {address}: {}{}", describe_error(&error), access.tls_advice())
        })?;
        let socket = Socket { transport, read_timeout: timeout, received_bytes: 0 };
        let input = BufReader::with_capacity(READ_BUFFER_BYTES, socket);
        Ok(Connection { address: address.clone(), address_kind: access.address_kind, input })
    }

    /// Sends AUTH, or without credentials, PING.
    pub(super) fn greet(&mut self, access: &Access) -> Result<(), GreetingError> {
        const DENIALS: [&str; 4] = ["NOAUTH", "WRONGPASS", "DENIED", "ERR invalid password"];
        let address = self.address.clone();
        let mut greeting: Vec<&[u8]> = vec![if access.login.is_empty() { b"PING" } else { b"AUTH" }];
        greeting.extend(access.login.iter().map(String::as_bytes));
        let Access { password_option, password_variable, tls_option, .. } = access;
        match self.try_call(&greeting) {
            // As in redis-cli: REDISCLI_AUTH or `-a` may be meant for another server.
            Ok(Value::Error(error)) if error.contains("without any password configured") => Ok(()),
            Ok(Value::Error(error)) if DENIALS.iter().any(|code| error.starts_with(code)) => {
                Err(GreetingError::Denied(format!(
                    "{address}: {error} Check --{password_option} or {password_variable}"
                )))
            }
            Ok(Value::Error(error)) => {
                Err(GreetingError::NotReady(format!("{address} is not ready: {error}")))
            }
            Ok(_) => Ok(()),
            Err(error) if access.tls.is_none() => {
                Err(GreetingError::Lost(format!("{error}. For TLS, use --{tls_option} or rediss://")))
            }
            Err(error) => Err(GreetingError::Lost(format!(
                "{error}. Check --{tls_option}, and whether the server requires a client certificate"
            ))),
        }
    }

    pub(super) fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the kind of address at which to reach the other nodes: the kind by which this server was
    /// reached. `listed` returns the addresses of one kind, as this server lists them.
    pub(super) fn address_kind(&self, listed: impl Fn(AddressKind) -> Vec<Address>) -> AddressKind {
        let (internal, client) = (listed(AddressKind::Internal), listed(AddressKind::Client));
        let is_client_address =
            internal != client && !self.address.is_among(&internal) && self.address.is_among(&client);
        if is_client_address { AddressKind::Client } else { self.address_kind }
    }

    fn describe(&self, error: &io::Error) -> String {
        let reason = match error.kind() {
            ErrorKind::UnexpectedEof => "the server closed it".to_owned(),
            _ => describe_error(error),
        };
        format!("Lost the connection to {}: {reason}", self.address)
    }

    pub(super) fn send_bytes(&mut self, bytes: &[u8]) -> ToolResult<()> {
        self.input.get_mut().transport.send(bytes, IO_TIMEOUT).map_err(|error| self.describe(&error))
    }

    pub(super) fn send(&mut self, args: &[&[u8]]) -> ToolResult<()> {
        let mut request = Vec::new();
        push_request(&mut request, args.iter().copied());
        self.send_bytes(&request)
    }

    pub(super) fn read_value(&mut self) -> ToolResult<Value> {
        Value::read(&mut self.input).map_err(|error| self.describe(&error))
    }

    pub(super) fn read_line(&mut self) -> ToolResult<Vec<u8>> {
        read_line(&mut self.input).map_err(|error| self.describe(&error))
    }

    /// Runs a command and returns its reply, which may be an error reply.
    pub(super) fn try_call(&mut self, args: &[&[u8]]) -> ToolResult<Value> {
        self.send(args)?;
        self.read_value()
    }

    /// Runs a command that must succeed.
    pub(super) fn call(&mut self, args: &[&[u8]]) -> ToolResult<Value> {
        let reply = self.try_call(args)?;
        self.require_success(args, reply)
    }

    pub(super) fn require_success(&self, args: &[&[u8]], reply: Value) -> ToolResult<Value> {
        match reply.error() {
            Some(error) => Err(format!("{} rejected {}: {error}", self.address, args[0].escape_ascii())),
            None => Ok(reply),
        }
    }

    /// Returns the value of an option, or an empty string if the option is unknown or CONFIG GET is denied.
    pub(super) fn option(&mut self, name: &str) -> ToolResult<String> {
        let value = self.try_call(&[b"CONFIG", b"GET", name.as_bytes()])?.into_strings().pop();
        Ok(String::from_utf8_lossy(&value.unwrap_or_default()).into_owned())
    }

    /// Runs SCAN, and returns the keys. Advances `cursor`, which is `0` at the start and at the end.
    pub(super) fn scan(&mut self, cursor: &mut Vec<u8>, pattern: &[u8]) -> ToolResult<Vec<Vec<u8>>> {
        let reply =
            self.call(&[b"SCAN", cursor, b"MATCH", pattern, b"COUNT", SCAN_COUNT.to_string().as_bytes()])?;
        let is_array = matches!(reply, Value::Array(_));
        let mut keys = reply.into_strings().into_iter();
        *cursor = keys.next().filter(|_| is_array).ok_or("Unexpected reply to SCAN")?;
        Ok(keys.collect())
    }

    /// Returns the number of bytes that were read and processed.
    pub(super) fn position(&self) -> u64 {
        self.input.get_ref().received_bytes - self.input.buffer().len() as u64
    }

    pub(super) fn has_buffered_input(&self) -> bool {
        !self.input.buffer().is_empty()
    }

    /// Waits for input or for the end of the stream. Returns false after `timeout`.
    pub(super) fn wait_for_input(&mut self, timeout: Duration) -> ToolResult<bool> {
        let usual_timeout = std::mem::replace(&mut self.input.get_mut().read_timeout, timeout);
        let result = self.input.fill_buf().map(drop);
        self.input.get_mut().read_timeout = usual_timeout;
        match result {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::TimedOut => Ok(false),
            Err(error) => Err(self.describe(&error)),
        }
    }
}

impl Read for Connection {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.input.read(buf)
    }
}
