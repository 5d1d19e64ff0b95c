//! Starts, observes and stops server processes.

use crate::port::free_port;
use crate::{Client, Reply, TEST_TIMEOUT, signal, wait_until};
use std::cell::Cell;
use std::fs::{self, File, OpenOptions};
use std::io::{Seek, SeekFrom};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The file in a server's directory that receives its standard output and standard error.
pub const LOG_FILE: &str = "server.log";

/// How [`ServerProcess::start`] detects that a server is ready.
#[derive(Clone, Copy)]
pub enum Readiness {
    /// The server has loaded its data and replies to PING.
    Serving,
    /// The server has printed "Ready to accept connections". This needs no connection, so it works with a
    /// password or tight limits, and leaves the server's counters at zero.
    Logged,
    /// The port accepts connections. The server may still be loading.
    Listening,
}

/// A server process that is killed when dropped.
pub struct ServerProcess {
    /// The process, whose output goes to [`LOG_FILE`].
    pub child: Child,
    /// The client port.
    pub port: u16,
    dir: PathBuf,
    /// Set if the directory is removed together with the process.
    temp_dir: Option<TempDir>,
    /// Stays readable after the test has removed the directory.
    log_file: File,
    /// True if the test has sent SIGSTOP, so that a stall is part of its plan.
    was_stopped: AtomicBool,
}

impl ServerProcess {
    /// Starts AiKv in `dir` and waits until it has loaded its data. `AIKV_PROGRAM` selects another build.
    pub fn aikv(dir: &Path, args: &[&str]) -> ServerProcess {
        let base = ["--bind", "127.0.0.1", "--dir", dir.to_str().expect("a UTF-8 path")];
        // Cargo puts test binaries in `deps`, one level below the server binary.
        let default = std::env::current_exe().expect("the test binary has a path").with_file_name("../aikv");
        let program = std::env::var_os("AIKV_PROGRAM").map_or(default, PathBuf::from);
        let program = program.canonicalize().expect("the server is built");
        ServerProcess::start(&program.to_string_lossy(), dir, &[&base, args].concat(), Readiness::Serving)
    }

    /// Starts any server that accepts Redis options, and waits until it has loaded its data.
    pub fn program(program: &str, dir: &Path, args: &[&str]) -> ServerProcess {
        let base = ["--dir", dir.to_str().expect("a UTF-8 path"), "--daemonize", "no"];
        ServerProcess::start(program, dir, &[&base, args].concat(), Readiness::Serving)
    }

    /// Like [`ServerProcess::start`], in a new directory that is removed when the server is dropped.
    pub fn start_in_temp_dir(program: &str, args: &[&str], readiness: Readiness) -> ServerProcess {
        let dir = TempDir::new().expect("create a temporary directory");
        let mut server = ServerProcess::start(program, dir.path(), args, readiness);
        server.temp_dir = Some(dir);
        server
    }

    /// Starts a server in `dir` and waits until it is ready. Uses a free port, unless `args` has `--port`.
    /// AiKv has no AOF and uses `everysec`, unless the test asks for more, because waiting for the disk would
    /// slow down every test. [`ServerProcess::spawn`] leaves the defaults alone.
    pub fn start(program: &str, dir: &Path, args: &[&str], readiness: Readiness) -> ServerProcess {
        let fixed_port =
            args.iter().position(|arg| *arg == "--port").and_then(|pos| args.get(pos + 1)?.parse().ok());
        let port = fixed_port.unwrap_or_else(free_port);
        let log_start = read_log(dir).len();
        let mut command = Command::new(program);
        command.envs([("AIKV_DEFAULT_ENGINE", "memory"), ("AIKV_DEFAULT_APPENDFSYNC", "everysec")]);
        let mut server =
            ServerProcess::spawn(command.args(["--port", &port.to_string()]).args(args), dir, port);
        let started = Instant::now();
        while !server.is_ready(readiness, log_start) {
            let exit_status = server.child.try_wait().expect("poll the server process");
            if exit_status.is_some() && fixed_port.is_none() && ServerProcess::try_connect(port).is_some() {
                // Another process took the port after it was found to be free. Try a new one.
                return ServerProcess::start(program, dir, args, readiness);
            }
            assert!(exit_status.is_none(), "{program} {args:?} exited: {exit_status:?}\n{}", server.log());
            assert!(started.elapsed() < TEST_TIMEOUT, "{program} {args:?} is not ready\n{}", server.log());
            std::thread::sleep(Duration::from_millis(10));
        }
        server
    }

    /// Runs `command` in `dir` and appends its output to [`LOG_FILE`]. Does not wait for the server.
    pub fn spawn(command: &mut Command, dir: &Path, port: u16) -> ServerProcess {
        let log =
            OpenOptions::new().create(true).append(true).open(dir.join(LOG_FILE)).expect("open the log");
        let mut log_file = File::open(dir.join(LOG_FILE)).expect("open the log");
        log_file.seek(SeekFrom::End(0)).expect("skip the output of earlier servers");
        command.current_dir(dir).stdin(Stdio::null());
        command.stdout(log.try_clone().expect("clone the log handle")).stderr(log);
        let child = command.spawn().expect("start the server");
        ServerProcess {
            child,
            port,
            dir: dir.to_owned(),
            temp_dir: None,
            log_file,
            was_stopped: false.into(),
        }
    }

    /// The log before `log_start` belongs to earlier servers in the same directory.
    fn is_ready(&self, readiness: Readiness, log_start: usize) -> bool {
        match readiness {
            // Check the process ID, because another server could be listening on the port.
            Readiness::Serving => ServerProcess::try_connect(self.port).is_some_and(|mut client| {
                client.try_call(&[b"PING"]) == Some(Reply::Text("PONG".into()))
                    && client.info("process_id") == self.child.id().to_string()
            }),
            Readiness::Logged => self.log()[log_start..].contains("Ready to accept connections"),
            Readiness::Listening => ServerProcess::try_connect(self.port).is_some(),
        }
    }

    /// Connects to a local port. Returns `None` if the connection fails.
    pub fn try_connect(port: u16) -> Option<Client> {
        Client::try_connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).ok()
    }

    /// Connects to the client port, and panics on failure.
    pub fn connect(&self) -> Client {
        Client::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, self.port)))
    }

    /// Returns the directory in which the server was started.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the output of all servers that have run in this server's directory.
    pub fn log(&self) -> String {
        read_log(&self.dir)
    }

    /// Sends a signal (`libc::SIGTERM`, ...) to the server.
    pub fn signal(&self, number: i32) {
        self.was_stopped.fetch_or(number == libc::SIGSTOP, Ordering::Relaxed);
        signal(self.child.id(), number);
    }

    /// Returns true if the server has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("poll the server process").is_some()
    }

    /// Waits until the server exits, and panics after [`TEST_TIMEOUT`].
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_until("the server to exit", || self.has_exited());
        self.child.wait().expect("wait for the server")
    }

    /// Kills the server with SIGKILL and waits for it.
    pub fn kill(&mut self) {
        self.child.kill().expect("kill the server");
        self.child.wait().expect("wait for the server");
    }

    /// Sends `SHUTDOWN <mode>` and checks that the server exits successfully.
    pub fn shut_down(&mut self, mode: &[u8]) {
        let _closed_without_reply = self.connect().try_call(&[b"SHUTDOWN", mode]);
        let status = self.wait_for_exit();
        assert!(status.success(), "{status}");
    }
}

thread_local! {
    static MAY_REPEAT: Cell<bool> = const { Cell::new(false) };
}

/// Runs the steps that form a cluster. They assume which node is the primary, and a busy machine can cause an
/// election. If they fail, a node has logged a stall and none has crashed, `scripts/run-tests` repeats the
/// test. Any other failure is final, so `setup` must check nothing about data.
pub fn repeatable_setup(setup: impl FnOnce()) {
    let was_repeatable = MAY_REPEAT.replace(true);
    setup();
    MAY_REPEAT.set(was_repeatable);
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = std::io::read_to_string(&self.log_file).unwrap_or_default();
            if !MAY_REPEAT.get() || log.contains("BUG REPORT") {
                println!("NOT REPEATABLE");
            } else if log.contains("can cause an election") && !*self.was_stopped.get_mut() {
                println!("STALLED {}", std::thread::current().name().unwrap_or_default());
            }
        }
        let _already_exited = self.child.kill();
        let _already_exited = self.child.wait();
    }
}

/// Returns the contents of [`LOG_FILE`] in `dir`, or an empty string if there is none.
pub fn read_log(dir: &Path) -> String {
    String::from_utf8_lossy(&fs::read(dir.join(LOG_FILE)).unwrap_or_default()).into_owned()
}
