//! Shared test harness: starts server processes and talks to them with a minimal blocking client.
#![allow(dead_code)] // each test binary uses only part of this module

pub mod browser;
pub mod fault_proxy;
pub mod plot;
pub mod port;

use port::free_port;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Upper bound for any wait in a test, generous enough for a loaded machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A server process that is killed when dropped.
pub struct ServerProcess {
    pub child: Child,
    /// The client port.
    pub port: u16,
}

impl ServerProcess {
    /// Starts AiKv in `dir` and waits until it has loaded its data.
    pub fn aikv(dir: &Path, args: &[&str]) -> ServerProcess {
        let mut all = vec!["--bind", "127.0.0.1", "--dir", dir.to_str().expect("a UTF-8 path")];
        all.extend_from_slice(args);
        ServerProcess::start(env!("CARGO_BIN_EXE_aikv"), dir, &all)
    }

    /// Starts `redis-server` in `dir` and waits until it is ready.
    pub fn redis(dir: &Path, args: &[&str]) -> ServerProcess {
        ServerProcess::program("redis-server", dir, args)
    }

    /// Starts any server that accepts Redis options, and waits until it is ready.
    pub fn program(program: &str, dir: &Path, args: &[&str]) -> ServerProcess {
        let mut all = vec!["--dir", dir.to_str().expect("a UTF-8 path"), "--daemonize", "no"];
        all.extend_from_slice(args);
        ServerProcess::start(program, dir, &all)
    }

    fn start(program: &str, dir: &Path, args: &[&str]) -> ServerProcess {
        // The caller may pass `--port`, for example to restart a server on its old port.
        let fixed_port =
            args.iter().position(|arg| *arg == "--port").and_then(|pos| args.get(pos + 1)?.parse().ok());
        let port = fixed_port.unwrap_or_else(free_port);
        let log = std::fs::OpenOptions::new().create(true).append(true).open(dir.join("server.log"));
        let log = log.expect("a log file");
        let mut command = Command::new(program);
        command.args(["--port", &port.to_string()]).args(args).current_dir(dir);
        command.stdout(log.try_clone().expect("clone log handle")).stderr(log).stdin(Stdio::null());
        let child = command.spawn().expect("start server");
        let mut running = ServerProcess { child, port };
        let started = Instant::now();
        while !running.is_ready() {
            let exit_status = running.child.try_wait().expect("wait for child");
            if exit_status.is_some() && fixed_port.is_none() && ServerProcess::try_connect(port).is_some() {
                // Another process took the port after it was found to be free. Try a new one.
                return ServerProcess::start(program, dir, args);
            }
            let log = || std::fs::read_to_string(dir.join("server.log")).unwrap_or_default();
            assert!(exit_status.is_none(), "the server exited: {exit_status:?}\n{}", log());
            assert!(started.elapsed() < TEST_TIMEOUT, "the server is not ready\n{}", log());
            std::thread::sleep(Duration::from_millis(10));
        }
        running
    }

    fn is_ready(&self) -> bool {
        let Some(mut client) = ServerProcess::try_connect(self.port) else { return false };
        // Check the process ID, because another server could be listening on the port.
        client.try_call(&[b"PING"]) == Some(Reply::Text("PONG".into()))
            && client.info("process_id") == self.child.id().to_string()
    }

    /// Connects to a local port. Returns `None` if the connection fails.
    pub fn try_connect(port: u16) -> Option<Client> {
        TcpStream::connect(("127.0.0.1", port)).ok().map(Client::from_stream)
    }

    pub fn connect(&self) -> Client {
        Client::from_stream(TcpStream::connect(("127.0.0.1", self.port)).expect("connect to server"))
    }

    /// Kills the server with SIGKILL and waits for it.
    pub fn kill(&mut self) {
        self.child.kill().expect("kill server");
        self.child.wait().expect("wait for child");
    }

    /// Sends `SHUTDOWN <mode>` and checks that the server exits successfully.
    pub fn shut_down(&mut self, mode: &[u8]) {
        let _closed_without_reply = self.connect().try_call(&[b"SHUTDOWN", mode]);
        let status = self.child.wait().expect("wait for child");
        assert!(status.success(), "{status}");
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _already_exited = self.child.kill();
        let _already_exited = self.child.wait();
    }
}

/// Sends a signal (`libc::SIGTERM`, ...) to a process.
pub fn signal(pid: u32, signal: i32) {
    aikv_sys::fork::kill(pid as i32, signal).expect("send signal");
}

/// Returns true if a program is installed.
pub fn has(program: &str) -> bool {
    Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
}

/// Returns true if a program that the test needs is installed.
///
/// # Panics
/// Panics if the program is missing and `CI` is set, because CI must not skip tests.
pub fn must_have(program: &str) -> bool {
    let installed = has(program);
    assert!(installed || std::env::var_os("CI").is_none(), "{program} is missing: this test cannot run");
    if !installed {
        println!("skipped: {program} is not installed");
    }
    installed
}

/// Like [`must_have`], but also requires a real Redis whose version starts with `version` (empty for any).
/// Some systems install Valkey as `redis-server`, and its texts differ.
pub fn must_have_redis(program: &str, version: &str) -> bool {
    if !must_have(program) {
        return false;
    }
    let output = Command::new(program).arg("--version").output().expect("run program");
    let (found, expected) = (String::from_utf8_lossy(&output.stdout), format!("Redis server v={version}"));
    if !found.starts_with(&expected) {
        println!("skipped: needs {expected}, found {found}");
    }
    found.starts_with(&expected)
}

/// A RESP2 reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A simple or bulk string.
    Text(String),
    Error(String),
    Int(i64),
    Nil,
    Array(Vec<Reply>),
}

/// A blocking RESP2 client connection.
pub struct Client {
    reader: BufReader<TcpStream>,
}

impl Client {
    fn from_stream(stream: TcpStream) -> Client {
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("set read timeout");
        stream.set_nodelay(true).expect("a socket option");
        Client { reader: BufReader::new(stream) }
    }

    /// Connects to any host. `timeout` applies to connecting and to each read. Returns `None` on failure.
    pub fn connect_timeout(host: &str, port: u16, timeout: Duration) -> Option<Client> {
        let address = format!("{host}:{port}").parse().expect("an address");
        let stream = TcpStream::connect_timeout(&address, timeout).ok()?;
        let client = Client::from_stream(stream);
        client.reader.get_ref().set_read_timeout(Some(timeout)).ok()?;
        Some(client)
    }

    /// Returns the socket. Buffered input is discarded, so all expected replies must have been read.
    pub fn into_stream(self) -> TcpStream {
        self.reader.into_inner()
    }

    /// Sends a request. Returns `None` if the write fails.
    pub fn send(&mut self, args: &[&[u8]]) -> Option<()> {
        let mut out = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            out.extend_from_slice(arg);
            out.extend_from_slice(b"\r\n");
        }
        self.reader.get_mut().write_all(&out).ok()
    }

    /// Reads one reply. Returns `None` if the connection was closed or the read timed out.
    pub fn read(&mut self) -> Option<Reply> {
        let mut line = Vec::new();
        if self.reader.read_until(b'\n', &mut line).ok()? == 0 || !line.ends_with(b"\n") {
            return None;
        }
        let line = String::from_utf8_lossy(&line);
        let (kind, rest) = line.trim_end().split_at(1);
        let number = || rest.parse::<i64>().ok();
        Some(match kind {
            "+" => Reply::Text(rest.to_owned()),
            "-" => Reply::Error(rest.to_owned()),
            ":" => Reply::Int(number()?),
            "$" if number()? < 0 => Reply::Nil,
            "$" => {
                let mut bytes = vec![0; number()? as usize + 2];
                self.reader.read_exact(&mut bytes).ok()?;
                bytes.truncate(bytes.len() - 2);
                Reply::Text(String::from_utf8_lossy(&bytes).into_owned())
            }
            "*" if number()? < 0 => Reply::Nil,
            "*" => Reply::Array((0..number()?).map(|_| self.read()).collect::<Option<_>>()?),
            _ => panic!("unexpected RESP type {kind}"),
        })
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
