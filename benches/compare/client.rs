//! Benchmark clients. [`LoadGenerator`] sends pipelines over many connections and reads replies of known
//! length, doing as little work as possible. Single requests use the test kit's [`Client`].

use aikv_testkit::{Client, Reply};
use std::io::{Read, Write};
use std::net::TcpStream;

/// Appends a request in RESP format. Unlike `encode_request`, allocates nothing.
pub fn encode(out: &mut Vec<u8>, args: &[&[u8]]) {
    write!(out, "*{}\r\n", args.len()).expect("write to Vec");
    for arg in args {
        write!(out, "${}\r\n", arg.len()).expect("write to Vec");
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

/// Opens a blocking connection to a local server.
pub fn open_stream(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).expect("connect to server");
    stream.set_nodelay(true).expect("set TCP_NODELAY");
    stream
}

/// Connects a client without the test kit's timeouts. The watchdog limits a benchmark instead.
pub fn connect(port: u16) -> Client {
    Client::new(open_stream(port))
}

/// Reads a reply, which must not be an error.
pub fn read_reply(client: &mut Client) -> Reply {
    let reply = client.read().expect("the server replies");
    assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    reply
}

/// Sends encoded requests and waits for `replies` replies, none of which may be an error.
pub fn send_all(client: &mut Client, requests: &[u8], replies: usize) {
    client.send_raw(requests);
    for _ in 0..replies {
        read_reply(client);
    }
}

/// Returns the integer reply to a request, or NaN for any other reply.
pub fn number(client: &mut Client, line: &str) -> f64 {
    if let Reply::Int(number) = client.line(line) { number as f64 } else { f64::NAN }
}

/// Returns a numeric INFO field, or NaN if it is missing. [`Client::info`] requests all sections, which would
/// add to the CPU time and the memory that are being measured.
pub fn info(client: &mut Client, section: &str, field: &str) -> f64 {
    let text = client.inline(&format!("INFO {section}"));
    let found = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    found.and_then(|value| value.parse().ok()).unwrap_or(f64::NAN)
}

/// A set of connections that take turns sending pipelines.
pub struct LoadGenerator {
    streams: Vec<TcpStream>,
    request: Vec<u8>,
    chunk: Vec<u8>,
}

impl LoadGenerator {
    /// Opens `n` connections.
    pub fn connect(port: u16, n: usize) -> LoadGenerator {
        LoadGenerator {
            streams: (0..n).map(|_| open_stream(port)).collect(),
            request: Vec::new(),
            chunk: vec![0; 1 << 20],
        }
    }

    /// Sends `pipeline` requests built by `make` on each connection and then reads the replies, which must be
    /// `reply_len` bytes each. Returns the total number of requests.
    pub fn round(&mut self, pipeline: usize, reply_len: usize, make: &mut dyn FnMut(&mut Vec<u8>)) -> usize {
        for stream in &mut self.streams {
            self.request.clear();
            for _ in 0..pipeline {
                make(&mut self.request);
            }
            stream.write_all(&self.request).expect("send requests");
        }
        self.read(pipeline * reply_len);
        self.streams.len() * pipeline
    }

    /// Skips `bytes` bytes of replies or pushed messages on each connection. The first must not be an error.
    pub fn read(&mut self, bytes: usize) {
        for stream in &mut self.streams {
            let mut remaining = bytes;
            while remaining > 0 {
                let max = remaining.min(self.chunk.len());
                let n = stream.read(&mut self.chunk[..max]).expect("read replies");
                assert!(n > 0, "the server closed the connection");
                let is_error = remaining == bytes && self.chunk[0] == b'-';
                assert!(!is_error, "error reply: {}", self.chunk[..n.min(200)].escape_ascii());
                remaining -= n;
            }
        }
    }
}
