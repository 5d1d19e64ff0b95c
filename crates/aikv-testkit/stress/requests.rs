//! Request templates, and the connections that send them.

use aikv_sys::util::rng::Rng;
use aikv_testkit::{Client, Reply};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use socket2::Socket;
use std::fmt;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// A request that has had no reply for this long has timed out.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(12);

/// A request with the placeholders `{i}`, `{n}`, `{port}` and `{value}`, which [`Fill`] replaces.
#[derive(Clone)]
pub struct Template {
    args: Vec<String>,
}

/// The contents of the placeholders.
pub struct Fill<'a> {
    /// `{i}`: the number of an existing element.
    pub index: usize,
    /// `{n}`: a number that no earlier request of the actor had.
    pub serial: u64,
    /// `{port}`: the port of the primary.
    pub primary_port: u16,
    /// `{value}`, which must be a whole argument.
    pub value: &'a [u8],
}

impl Template {
    /// Splits `line` at spaces.
    pub fn new(line: &str) -> Template {
        Template { args: line.split(' ').map(str::to_owned).collect() }
    }

    /// Splits `lines` into requests at semicolons.
    pub fn list(lines: &str) -> Vec<Template> {
        lines.split("; ").map(Template::new).collect()
    }

    /// Returns an EVAL request. `rest` has the number of keys, the keys and the arguments.
    pub fn script(source: &str, rest: &str) -> Template {
        let args = ["EVAL", source].into_iter().chain(rest.split(' '));
        Template { args: args.map(str::to_owned).collect() }
    }

    pub fn args(&self) -> &[String] {
        &self.args
    }

    pub fn encode(&self, fill: &Fill<'_>, out: &mut Vec<u8>) {
        encode_header(b'*', self.args.len(), out);
        for arg in &self.args {
            match arg.split_once('{').and_then(|(start, rest)| Some((start, rest.split_once('}')?))) {
                Some((_, ("value", _))) => encode_bulk(fill.value, out),
                Some((start, ("i", end))) => encode_bulk(format!("{start}{}{end}", fill.index), out),
                Some((start, ("n", end))) => encode_bulk(format!("{start}{}{end}", fill.serial), out),
                Some((_, ("port", _))) => encode_bulk(fill.primary_port.to_string(), out),
                _ => encode_bulk(arg, out),
            }
        }
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.70}", self.args.join(" "))
    }
}

/// Avoids `write!`, which would make the client slower than the server.
fn encode_header(kind: u8, len: usize, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend((0..=len.max(1).ilog10()).rev().map(|power| b'0' + (len / 10_usize.pow(power) % 10) as u8));
    out.extend_from_slice(b"\r\n");
}

/// Returns a value that compresses to half its size.
pub fn half_random_value(bytes: usize, seed: u64) -> Vec<u8> {
    let mut value = vec![0; bytes];
    Rng::from_seed(seed).fill(&mut value[..bytes / 2]);
    value
}

fn encode_bulk(arg: impl AsRef<[u8]>, out: &mut Vec<u8>) {
    encode_header(b'$', arg.as_ref().len(), out);
    out.extend_from_slice(arg.as_ref());
    out.extend_from_slice(b"\r\n");
}

/// Data to create before a run: `request` is sent for each `{i}` below `count`.
#[derive(Clone)]
pub struct Preload {
    request: Template,
    count: usize,
}

impl Preload {
    pub fn new(request: &str, count: usize) -> Preload {
        Preload { request: Template::new(request), count }
    }

    /// # Panics
    /// Panics if a request fails for any reason but `maxmemory`.
    pub fn send(&self, client: &mut Client, value_bytes: usize) {
        const DEPTH: usize = 2000;
        for first in (0..self.count).step_by(DEPTH) {
            let (indexes, mut bytes) = (first..self.count.min(first + DEPTH), Vec::new());
            for index in indexes.clone() {
                let value = &half_random_value(value_bytes, index as u64);
                self.request.encode(&Fill { index, serial: 0, primary_port: 0, value }, &mut bytes);
            }
            client.send_raw(&bytes);
            for _ in indexes {
                if let Reply::Error(error) = client.skim().expect("the server accepts the data") {
                    assert!(error.starts_with("OOM"), "{}: {error}", self.request);
                }
            }
        }
    }
}

/// The place to which an actor connects.
#[derive(Clone)]
pub enum Endpoint {
    Tcp(u16),
    Unix(PathBuf),
    Tls(u16, Arc<ClientConfig>),
}

trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

/// A connection whose reads and writes time out after [`REPLY_TIMEOUT`].
pub struct Connection {
    client: Client<Box<dyn Stream>>,
    /// The socket below `client`.
    socket: Socket,
}

impl Connection {
    pub fn open(endpoint: &Endpoint) -> io::Result<Connection> {
        let socket = match endpoint {
            Endpoint::Unix(path) => Socket::from(UnixStream::connect(path)?),
            Endpoint::Tcp(port) | Endpoint::Tls(port, _) => {
                let stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, *port).into(), REPLY_TIMEOUT)?;
                stream.set_nodelay(true)?;
                Socket::from(stream)
            }
        };
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_write_timeout(Some(REPLY_TIMEOUT))?;
        let stream: Box<dyn Stream> = match endpoint {
            Endpoint::Tls(_, config) => {
                let name = "localhost".try_into().expect("a valid host name");
                let session = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
                Box::new(StreamOwned::new(session, socket.try_clone()?))
            }
            Endpoint::Tcp(_) | Endpoint::Unix(_) => Box::new(socket.try_clone()?),
        };
        Ok(Connection { client: Client::new(stream), socket })
    }

    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.client.try_send_raw(bytes)
    }

    /// See [`Client::skim`].
    pub fn skim(&mut self) -> io::Result<Reply> {
        self.client.skim()
    }

    pub fn info(&mut self) -> io::Result<String> {
        self.client.try_inline("INFO persistence replication")
    }

    /// Returns true if a reply or the end of the stream has begun to arrive. Does not block.
    pub fn has_input(&mut self) -> io::Result<bool> {
        self.socket.set_nonblocking(true)?;
        let result = self.client.wait_for_input();
        self.socket.set_nonblocking(false)?;
        match result {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            other => other.map(|()| true),
        }
    }
}
