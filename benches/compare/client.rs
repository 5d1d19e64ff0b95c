//! Benchmark clients. [`LoadGenerator`] sends pipelines over many connections and reads replies of known
//! length, doing as little work as possible. [`Client`] sends single requests.

use std::io::{Read, Write};
use std::net::TcpStream;

/// Appends a request in RESP format.
pub fn encode(out: &mut Vec<u8>, args: &[&[u8]]) {
    write!(out, "*{}\r\n", args.len()).expect("write to Vec");
    for arg in args {
        write!(out, "${}\r\n", arg.len()).expect("write to Vec");
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

/// Opens a blocking connection to a local server.
pub fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).expect("connect to server");
    stream.set_nodelay(true).expect("set TCP_NODELAY");
    stream
}

/// A blocking connection for single requests.
pub struct Client {
    stream: TcpStream,
    buf: Vec<u8>,
}

impl Client {
    pub fn connect(port: u16) -> Client {
        Client { stream: connect(port), buf: Vec::new() }
    }

    /// Sends encoded requests and waits for `replies` replies, none of which may be an error.
    pub fn send_all(&mut self, requests: &[u8], mut replies: usize) {
        self.stream.write_all(requests).expect("send requests");
        let mut chunk = [0; 65536];
        while replies > 0 {
            while let Some(end) = reply_end(&self.buf, 0) {
                assert!(self.buf[0] != b'-', "{}", String::from_utf8_lossy(&self.buf[..end]));
                self.buf.drain(..end);
                replies -= 1;
            }
            if replies > 0 {
                let n = self.stream.read(&mut chunk).expect("read reply");
                assert!(n > 0, "the server closed the connection");
                self.buf.extend_from_slice(&chunk[..n]);
            }
        }
    }

    /// Sends one request and returns the raw reply as text.
    pub fn request(&mut self, args: &[&[u8]]) -> String {
        let mut request = Vec::new();
        encode(&mut request, args);
        self.stream.write_all(&request).expect("send request");
        loop {
            if let Some(end) = reply_end(&self.buf, 0) {
                let reply: Vec<u8> = self.buf.drain(..end).collect();
                return String::from_utf8_lossy(&reply).into_owned();
            }
            let mut chunk = [0; 65536];
            let n = self.stream.read(&mut chunk).expect("read reply");
            assert!(n > 0, "the server closed the connection");
            self.buf.extend_from_slice(&chunk[..n]);
        }
    }

    /// Sends one request whose arguments are separated by spaces.
    pub fn line(&mut self, line: &str) -> String {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        self.request(&args)
    }

    /// Returns a numeric INFO field, or NaN if it is missing.
    pub fn info(&mut self, section: &str, field: &str) -> f64 {
        let text = self.line(&format!("INFO {section}"));
        let found = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        found.and_then(|value| value.trim().parse().ok()).unwrap_or(f64::NAN)
    }
}

/// Returns the end offset of the reply that starts at `at`, or `None` if it is incomplete.
fn reply_end(buf: &[u8], at: usize) -> Option<usize> {
    let line_end = at + buf.get(at..)?.windows(2).position(|w| w == b"\r\n")?;
    let number = || std::str::from_utf8(&buf[at + 1..line_end]).ok()?.parse::<i64>().ok();
    let next = line_end + 2;
    match buf[at] {
        b'$' | b'=' => match number()? {
            -1 => Some(next),
            n => Some(next + n as usize + 2).filter(|end| *end <= buf.len()),
        },
        b'*' | b'~' | b'>' => (0..number()?.max(0)).try_fold(next, |at, _| reply_end(buf, at)),
        b'%' => (0..2 * number()?).try_fold(next, |at, _| reply_end(buf, at)),
        _ => Some(next),
    }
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
            streams: (0..n).map(|_| connect(port)).collect(),
            request: Vec::new(),
            chunk: vec![0; 1 << 20],
        }
    }

    /// Sends `pipeline` requests built by `make` on each connection and then reads the replies, which must be
    /// `reply_len` bytes each. Returns the total number of requests.
    pub fn round(&mut self, pipeline: usize, reply_len: usize, make: &mut dyn FnMut(&mut Vec<u8>)) -> usize {
        for stream in &mut self.streams {
            self.request.clear();
            (0..pipeline).for_each(|_| make(&mut self.request));
            stream.write_all(&self.request).expect("send requests");
        }
        for stream in &mut self.streams {
            let mut remaining = pipeline * reply_len;
            while remaining > 0 {
                let max = remaining.min(self.chunk.len());
                let n = stream.read(&mut self.chunk[..max]).expect("read replies");
                assert!(n > 0, "the server closed the connection");
                assert!(
                    self.chunk[0] != b'-' || remaining < pipeline * reply_len,
                    "error reply: {}",
                    preview(&self.chunk[..n])
                );
                remaining -= n;
            }
        }
        self.streams.len() * pipeline
    }
}

impl LoadGenerator {
    /// Reads `bytes` bytes of pushed messages from each connection.
    pub fn read(&mut self, bytes: usize) {
        for stream in &mut self.streams {
            let mut remaining = bytes;
            while remaining > 0 {
                let max = remaining.min(self.chunk.len());
                let n = stream.read(&mut self.chunk[..max]).expect("read pushed messages");
                assert!(n > 0, "the server closed the connection");
                remaining -= n;
            }
        }
    }
}

fn preview(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(200)]).into_owned()
}
