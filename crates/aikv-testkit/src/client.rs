//! A blocking RESP2 client. It works with parsed replies or, for tests of the protocol, with raw bytes.

use crate::TEST_TIMEOUT;
use crate::resp::{Reply, Token, encode_request};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Repeats a read that fails with `EINTR`. On a socket with a timeout, a signal can cause that even if it has
/// no handler.
///
/// # Errors
/// Returns any other error of `read`.
pub fn retry_interrupted<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// A client connection over any byte stream.
pub struct Client<S = TcpStream> {
    reader: BufReader<S>,
}

impl Client {
    /// Connects with [`TEST_TIMEOUT`] as the limit for each read and write.
    ///
    /// # Errors
    /// Fails if no server listens on `address`.
    pub fn try_connect(address: SocketAddr) -> io::Result<Client> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(TEST_TIMEOUT))?;
        stream.set_write_timeout(Some(TEST_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Client::new(stream))
    }

    /// Like [`Client::try_connect`], but panics on failure.
    pub fn connect(address: SocketAddr) -> Client {
        Client::try_connect(address).expect("connect to the server")
    }

    /// Connects to any host. `timeout` applies to connecting and to each read. Returns `None` on failure.
    pub fn connect_timeout(host: &str, port: u16, timeout: Duration) -> Option<Client> {
        let address = format!("{host}:{port}").parse().expect("an IP address");
        let stream = TcpStream::connect_timeout(&address, timeout).ok()?;
        stream.set_read_timeout(Some(timeout)).ok()?;
        stream.set_nodelay(true).ok()?;
        Some(Client::new(stream))
    }
}

/// Requests as argument lists, and parsed replies.
impl<S: Read + Write> Client<S> {
    /// Wraps a connected stream, and keeps its timeouts.
    pub fn new(stream: S) -> Self {
        Client { reader: BufReader::new(stream) }
    }

    /// Returns the stream. Reading from it bypasses the buffered input.
    pub fn stream(&self) -> &S {
        self.reader.get_ref()
    }

    /// Returns the stream. Buffered input is discarded, so all expected replies must have been read.
    pub fn into_stream(self) -> S {
        self.reader.into_inner()
    }

    /// Sends a request. Returns `None` if the write fails.
    pub fn send(&mut self, args: &[&[u8]]) -> Option<()> {
        self.try_send_raw(&encode_request(args)).ok()
    }

    /// Reads one reply. Returns `None` if the connection was closed or the read timed out.
    pub fn read(&mut self) -> Option<Reply> {
        Reply::parse(&mut &self.read_frame().ok()?[..])
    }

    /// Sends a request and reads the reply. Returns `None` if no reply arrives.
    pub fn try_call(&mut self, args: &[&[u8]]) -> Option<Reply> {
        self.send(args)?;
        self.read()
    }

    /// Like [`Client::try_call`], but panics if no reply arrives.
    pub fn call(&mut self, args: &[&[u8]]) -> Reply {
        self.try_call(args).expect("the server replies")
    }

    /// Splits a line at whitespace and calls it as a command.
    pub fn line(&mut self, line: &str) -> Reply {
        let args: Vec<&[u8]> = line.split_whitespace().map(str::as_bytes).collect();
        self.call(&args)
    }

    /// Returns the value of an INFO field, or an empty string if it is missing.
    pub fn info(&mut self, field: &str) -> String {
        let Reply::Text(text) = self.line("INFO everything") else { panic!("INFO must return a string") };
        let prefix = format!("{field}:");
        let found = text.lines().find_map(|line| line.strip_prefix(&prefix));
        found.unwrap_or_default().to_owned()
    }
}

/// Requests and replies as they appear on the wire.
impl<S: Read + Write> Client<S> {
    /// Sends bytes without encoding them.
    ///
    /// # Errors
    /// Fails if the connection is closed or times out.
    pub fn try_send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.reader.get_mut().write_all(bytes)
    }

    /// Like [`Client::try_send_raw`], but panics on failure.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.try_send_raw(bytes).expect("send the request");
    }

    /// Sends a request and returns the encoded bytes of its reply.
    ///
    /// # Errors
    /// Fails if the connection is closed or times out.
    pub fn try_call_raw(&mut self, args: &[impl AsRef<[u8]>]) -> io::Result<Vec<u8>> {
        self.try_send_raw(&encode_request(args))?;
        self.read_frame()
    }

    /// Sends an inline command. Returns the payload of a bulk string, or the first line of any other reply.
    ///
    /// # Errors
    /// Fails if the connection is closed or times out.
    pub fn try_inline(&mut self, command: &str) -> io::Result<String> {
        self.try_send_raw(format!("{command}\r\n").as_bytes())?;
        let line = self.read_line()?;
        match bulk_len(&line) {
            Some(len) => self.read_bulk_payload(len),
            None => Ok(line),
        }
    }

    /// Like [`Client::try_inline`], but panics if no reply arrives.
    #[track_caller]
    pub fn inline(&mut self, command: &str) -> String {
        self.try_inline(command).expect("the server replies")
    }

    /// Sends raw bytes and returns the next line of input.
    pub fn request_line(&mut self, request: &[u8]) -> String {
        self.send_raw(request);
        self.read_line().expect("the server replies")
    }

    /// Sends raw bytes and returns the payload of the next reply, which must be a bulk string.
    pub fn request_bulk(&mut self, request: &[u8]) -> String {
        let header = self.request_line(request);
        let len = bulk_len(&header).unwrap_or_else(|| panic!("expected a bulk string, got {header}"));
        self.read_bulk_payload(len).expect("the server replies")
    }

    /// Sends raw bytes and asserts that the next input is exactly `reply`.
    #[track_caller]
    pub fn assert_reply(&mut self, request: &[u8], reply: &str) {
        self.send_raw(request);
        self.assert_receives(reply);
    }

    /// Asserts that the next input is exactly `expected`.
    #[track_caller]
    pub fn assert_receives(&mut self, expected: &str) {
        let received = self.read_bytes(expected.len()).expect("the server replies");
        assert_eq!(String::from_utf8_lossy(&received), expected);
    }

    /// Reads exactly `len` bytes.
    ///
    /// # Errors
    /// Fails if the connection is closed or times out.
    pub fn read_bytes(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.reader.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads until the server closes the connection.
    pub fn read_until_closed(&mut self) -> String {
        let mut bytes = Vec::new();
        let _may_end_with_reset = self.reader.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Reads one line and returns it without trailing whitespace.
    fn read_line(&mut self) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&self.read_raw_line()?).trim_end().to_owned())
    }

    /// Reads up to and including the next CRLF.
    fn read_raw_line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            if self.reader.read_until(b'\n', &mut line)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(line)
    }

    fn read_bulk_payload(&mut self, len: usize) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&self.read_bytes(len + 2)?[..len]).into_owned())
    }

    /// Reads the encoded bytes of one reply, including nested replies.
    ///
    /// # Errors
    /// Fails if the connection is closed or times out.
    pub fn read_frame(&mut self) -> io::Result<Vec<u8>> {
        let (mut frame, mut pending) = (Vec::new(), 1);
        while pending > 0 {
            let line = self.read_raw_line()?;
            let token = Token::from_line(&line[..line.len() - 2]);
            let token = token.unwrap_or_else(|| panic!("malformed reply: {}", line.escape_ascii()));
            frame.extend_from_slice(&line);
            if let Some(len) = token.payload_len() {
                frame.append(&mut self.read_bytes(len + 2)?);
            }
            pending = pending - 1 + token.following_count();
        }
        Ok(frame)
    }

    /// Reads one reply of any size without storing it. Returns the first error in the reply, if there is one.
    /// Otherwise returns nil for a null, and an empty array for anything else.
    ///
    /// # Errors
    /// Fails if the connection is closed or times out.
    pub fn skim(&mut self) -> io::Result<Reply> {
        let (mut line, mut summary, mut pending) = (Vec::new(), None, 1);
        while pending > 0 {
            line.clear();
            self.reader.read_until(b'\n', &mut line)?;
            let token = Token::from_line(line.strip_suffix(b"\r\n").ok_or(ErrorKind::UnexpectedEof)?);
            let token = token.unwrap_or_else(|| panic!("malformed reply: {}", line.escape_ascii()));
            if token.kind == b'-' && !matches!(summary, Some(Reply::Error(_))) {
                summary = Some(Reply::Error(String::from_utf8_lossy(token.text).into_owned()));
            }
            if summary.is_none() {
                let is_null = token.kind != b':' && token.number < 0;
                summary = Some(if is_null { Reply::Nil } else { Reply::Array(vec![]) });
            }
            self.skip(token.payload_len().map_or(0, |len| len + 2))?;
            pending = pending - 1 + token.following_count();
            self.reader.consume(skip_elements(self.reader.buffer(), &mut pending));
        }
        Ok(summary.expect("a reply has a token"))
    }

    fn skip(&mut self, mut len: usize) -> io::Result<()> {
        while len > 0 {
            self.wait_for_input()?;
            let available = self.reader.buffer().len().min(len);
            if available == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.reader.consume(available);
            len -= available;
        }
        Ok(())
    }

    /// Waits until input or the end of the stream has arrived, and consumes nothing.
    ///
    /// # Errors
    /// Fails if the connection is reset or times out.
    pub fn wait_for_input(&mut self) -> io::Result<()> {
        retry_interrupted(|| self.reader.fill_buf().map(|_| ()))
    }
}

/// Passes over the complete bulk strings and array headers at the start of `bytes`, and returns their size.
/// Without this shortcut, a client needs several times as long for a large reply as the server.
fn skip_elements(bytes: &[u8], pending: &mut usize) -> usize {
    let mut start = 0;
    while *pending > 0 && start < bytes.len() {
        let (mut end, mut number) = (start + 1, 0);
        while end < bytes.len() && bytes[end].is_ascii_digit() {
            number = number * 10 + usize::from(bytes[end] - b'0');
            end += 1;
        }
        let (next, elements) = match bytes[start] {
            b'$' => (end + 2 + number + 2, 0),
            b'*' => (end + 2, number),
            _ => break,
        };
        if next > bytes.len() || bytes[end] != b'\r' {
            break;
        }
        (start, *pending) = (next, *pending - 1 + elements);
    }
    start
}

/// Returns the length in the header of a bulk string, or `None` for a null or another type.
fn bulk_len(header: &str) -> Option<usize> {
    header.strip_prefix('$')?.parse().ok()
}
