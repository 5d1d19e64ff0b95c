//! Starts and stops the servers under test. Each listens on a free loopback port, is pinned to the first core
//! and is stopped by its own process ID.

use aikv_testkit::port::free_port;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A server that AiKv is compared with.
#[derive(PartialEq, Eq)]
pub struct Baseline {
    /// Name and version.
    name: String,
    /// The command line that starts the server.
    command_line: Vec<String>,
}

/// Identifies a server to benchmark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ServerKind {
    /// The AiKv build from this source tree.
    Aikv,
    /// A server named in `AIKV_PEERS` or found on `PATH`.
    Baseline(&'static Baseline),
    /// Redis with the JSON module, as named by `AIKV_REJSON=PROGRAM:MODULE`.
    RedisJson,
}

/// Returns the servers named in `AIKV_PEERS`, or else Redis and Valkey if they are installed.
pub fn baselines() -> Vec<ServerKind> {
    let Ok(given) = std::env::var("AIKV_PEERS") else {
        return ["redis-server", "valkey-server"].into_iter().filter_map(find_baseline).collect();
    };
    let require = |command| find_baseline(command).unwrap_or_else(|| panic!("`{command} --version` failed"));
    given.split(':').map(require).collect()
}

/// Returns kevy, the closest alternative written in Rust, if it is installed. It runs only the request
/// benchmarks and does not count toward the goals.
pub fn kevy() -> Option<ServerKind> {
    find_baseline("kevy --threads 1 --no-aof")
}

/// Returns the server that `command` starts, or `None` if it does not report a version.
fn find_baseline(command: &str) -> Option<ServerKind> {
    let command_line: Vec<String> = command.split_whitespace().map(str::to_owned).collect();
    let name = name_and_version(&command_line)?;
    // Leaking is fine: there are only a few, and they are needed until exit.
    Some(ServerKind::Baseline(Box::leak(Box::new(Baseline { name, command_line }))))
}

/// Returns the first word and the first version number in the output of `--version`.
fn name_and_version(command_line: &[String]) -> Option<String> {
    let output =
        Command::new(command_line.first()?).args(&command_line[1..]).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = text.split_whitespace().map(|word| word.trim_start_matches("v="));
    let version = version.into_iter().find(|word| word.starts_with(|c: char| c.is_ascii_digit()))?;
    Some(format!("{} {version}", text.split_whitespace().next()?))
}

impl ServerKind {
    /// Returns the column name in the results table.
    pub fn name(&self) -> &str {
        match self {
            ServerKind::Aikv => "AiKv",
            ServerKind::Baseline(baseline) => &baseline.name,
            ServerKind::RedisJson => "RedisJSON",
        }
    }

    /// Returns the command line that starts the server.
    fn command_line(&self) -> Vec<String> {
        match self {
            // `AIKV_PROGRAM` selects another AiKv binary.
            ServerKind::Aikv => {
                vec![std::env::var("AIKV_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_aikv").to_owned())]
            }
            ServerKind::Baseline(baseline) => baseline.command_line.clone(),
            ServerKind::RedisJson => {
                let setting = std::env::var("AIKV_REJSON").unwrap_or_default();
                let (program, module) = setting.split_once(':').unwrap_or_default();
                [program, "--loadmodule", module].map(str::to_owned).into()
            }
        }
    }

    /// Returns true if the server binary can be run.
    pub fn is_installed(&self) -> bool {
        Command::new(&self.command_line()[0]).arg("--version").stdout(Stdio::null()).status().is_ok()
    }
}

/// A running server process and its temporary working directory.
pub struct ServerProcess {
    child: Child,
    pub port: u16,
    kind: ServerKind,
    dir: tempfile::TempDir,
}

impl ServerProcess {
    /// Starts a server without persistence. `extra` holds options as `--name`, `value`.
    pub fn start(kind: ServerKind, extra: &[&str]) -> ServerProcess {
        ServerProcess::start_in(tempfile::tempdir().expect("create temp dir"), SERVER_CORE, kind, extra)
    }

    /// Like [`ServerProcess::start`], but the server may also use the client's core.
    pub fn start_on_both_cores(kind: ServerKind, extra: &[&str]) -> ServerProcess {
        let cores = format!("{SERVER_CORE},{CLIENT_CORE}");
        ServerProcess::start_in(tempfile::tempdir().expect("create temp dir"), &cores, kind, extra)
    }

    /// Restarts the server with the files that it left behind.
    pub fn restart(mut self, extra: &[&str]) -> ServerProcess {
        let dir = std::mem::replace(&mut self.dir, tempfile::tempdir().expect("create temp dir"));
        let kind = self.kind;
        drop(self);
        ServerProcess::start_in(dir, SERVER_CORE, kind, extra)
    }

    fn start_in(dir: tempfile::TempDir, cores: &str, kind: ServerKind, extra: &[&str]) -> ServerProcess {
        let port = free_port();
        let command_line = kind.command_line();
        let mut command = Command::new(&command_line[0]);
        command.current_dir(dir.path()).args(&command_line[1..]);
        command.args(["--port", &port.to_string(), "--save", ""]).args(extra);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // A child inherits its parent's CPU affinity, so move this process to the server core while spawning.
        pin(cores);
        let child = command.spawn().expect("start server");
        pin(CLIENT_CORE);
        let mut server = ServerProcess { child, port, kind, dir };
        wait_until("the server to listen", || {
            assert!(matches!(server.child.try_wait(), Ok(None)), "the server has exited: {command:?}");
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        server
    }

    /// Pins the main thread to the server's core, and all other threads to the client's.
    pub fn isolate_main_thread(&self) {
        let pid = self.child.id().to_string();
        for args in [["-apc", CLIENT_CORE, &pid], ["-pc", SERVER_CORE, &pid]] {
            let output = Command::new("taskset").args(args).output().expect("run taskset from util-linux");
            assert!(output.status.success(), "{}", output.stderr.escape_ascii());
        }
    }

    /// Returns the resident set size in bytes.
    pub fn resident_bytes(&self) -> f64 {
        proc_field_bytes(self.child.id(), "status", "VmRSS:").expect("the server is running")
    }

    pub fn child_pids(&self) -> Vec<u32> {
        child_pids(self.child.id())
    }

    /// Returns the total CPU time of all threads in nanoseconds.
    pub fn cpu_ns(&self) -> u64 {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).expect("read /proc");
        tasks.flatten().map(|task| task_cpu_ns(&task.path())).sum()
    }

    /// Returns the CPU time of the main thread in nanoseconds.
    pub fn main_thread_cpu_ns(&self) -> u64 {
        task_cpu_ns(Path::new(&format!("/proc/{0}/task/{0}", self.child.id())))
    }
}

/// Returns the CPU time of the thread with this directory in `/proc`, or 0 if the thread has exited.
fn task_cpu_ns(task: &Path) -> u64 {
    let text = std::fs::read_to_string(task.join("schedstat")).unwrap_or_default();
    text.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

/// Returns a numeric field of a file in `/proc/<pid>`, or `None` if the process has exited.
fn proc_field(pid: u32, file: &str, field: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok())
}

/// Like [`proc_field`], for a field in KiB.
fn proc_field_bytes(pid: u32, file: &str, field: &str) -> Option<f64> {
    proc_field(pid, file, field).map(|kib| kib as f64 * 1024.0)
}

/// Returns the private memory of a child process in bytes: pages that it has allocated, and pages that it no
/// longer shares with its parent. Returns 0 if the child has exited.
pub fn private_bytes(pid: u32) -> f64 {
    proc_field_bytes(pid, "smaps_rollup", "Private_Dirty:").unwrap_or(0.0)
}

/// Returns the IDs of the processes that `parent` has started.
pub fn child_pids(parent: u32) -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").expect("read /proc").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| proc_field(*pid, "status", "PPid:") == Some(parent.into())).collect()
}

/// Polls `condition`, and panics if it stays false for a minute.
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(60), "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

impl Drop for ServerProcess {
    /// Requests a clean shutdown first, because an instrumented build (`make profile`) writes its profile on
    /// exit.
    fn drop(&mut self) {
        const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
        if let Ok(mut socket) = TcpStream::connect(("127.0.0.1", self.port)) {
            let _sent = socket.write_all(b"SHUTDOWN NOSAVE\r\n");
        }
        let start = Instant::now();
        while self.kind == ServerKind::Aikv
            && start.elapsed() < SHUTDOWN_TIMEOUT
            && matches!(self.child.try_wait(), Ok(None))
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        let _killed = self.child.kill();
        let _reaped = self.child.wait();
    }
}

const SERVER_CORE: &str = "0";
const CLIENT_CORE: &str = "1";

fn pin(core: &str) {
    if let Err(error) = aikv_sys::process::set_cpu_list(core) {
        eprintln!("cannot pin to core {core}: {error}");
    }
}

/// Pins the client to the second core, away from the server.
pub fn pin_client() {
    pin(CLIENT_CORE);
}
