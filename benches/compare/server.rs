//! Starts and stops the servers under test. Each listens on a free loopback port, is pinned to the first core
//! and is stopped by its own process ID.

use crate::client::{connect, info};
use aikv_testkit::port::free_port;
use aikv_testkit::{ServerProcess, reference, reference_path, wait_until};
use std::path::Path;
use std::process::Command;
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
    /// A reference server, or one that `--baseline` names.
    Baseline(&'static Baseline),
    /// Redis 8 with the JSON module.
    RedisJson,
    /// Redis 8 with the search and JSON modules.
    RedisSearch,
    /// Redis 8 with all of its modules.
    RedisModules,
}

/// Returns Redis 8 and Valkey, if they are installed as references.
pub fn default_baselines() -> Vec<ServerKind> {
    let find = |name| find_baseline([reference_path(name).to_str()?]);
    ["redis-8", "valkey"].into_iter().filter_map(find).collect()
}

/// Returns kevy, the closest alternative written in Rust, if it is installed. It runs only the request
/// benchmarks and does not count toward the ratios.
pub fn kevy() -> Option<ServerKind> {
    find_baseline(["kevy", "--threads", "1", "--no-aof"])
}

/// Returns the server that `command` starts, or `None` if it does not report a version.
pub fn find_baseline<'a>(command: impl IntoIterator<Item = &'a str>) -> Option<ServerKind> {
    let command_line: Vec<String> = command.into_iter().map(str::to_owned).collect();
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
            ServerKind::RedisSearch | ServerKind::RedisModules => "Redis",
        }
    }

    /// Returns the command line that starts the server.
    fn command_line(&self) -> Vec<String> {
        match self {
            ServerKind::Aikv => {
                vec![std::env::var("AIKV_PROGRAM").expect("`make bench` sets AIKV_PROGRAM")]
            }
            ServerKind::Baseline(baseline) => baseline.command_line.clone(),
            ServerKind::RedisJson | ServerKind::RedisSearch | ServerKind::RedisModules => {
                let modules = self.modules().iter().flat_map(|name| ["--loadmodule".into(), reference(name)]);
                [reference("redis-8")].into_iter().chain(modules).collect()
            }
        }
    }

    /// Returns the names of the references that the server loads.
    pub fn modules(&self) -> &[&str] {
        match self {
            ServerKind::Aikv | ServerKind::Baseline(_) => &[],
            ServerKind::RedisJson => &["rejson.so"],
            ServerKind::RedisSearch => &["redisearch.so", "rejson.so"],
            ServerKind::RedisModules => {
                &["redisearch.so", "rejson.so", "redisbloom.so", "redistimeseries.so"]
            }
        }
    }

    /// Returns true if Redis 8 and this server's modules are installed as references.
    pub fn is_installed(&self) -> bool {
        self.modules().iter().chain(&["redis-8"]).all(|name| reference_path(name).metadata().is_ok())
    }
}

/// A running server process and its temporary working directory.
pub struct BenchServer {
    process: ServerProcess,
    pub port: u16,
    kind: ServerKind,
    cores: &'static str,
    dir: tempfile::TempDir,
}

/// Starts a server on `cores` and waits until it listens.
fn launch(kind: ServerKind, port: u16, extra: &[&str], cores: &str, dir: &Path) -> ServerProcess {
    let command_line = kind.command_line();
    let mut command = Command::new(&command_line[0]);
    command.args(&command_line[1..]).args(["--port", &port.to_string(), "--save", ""]);
    command.args(["--appendfsync", "everysec"]).args(extra);
    // A child inherits its parent's CPU affinity, so move this process to the server core while spawning.
    pin(cores);
    let mut process = ServerProcess::spawn(&mut command, dir, port);
    pin(CLIENT_CORE);
    wait_until("the server to listen", || {
        assert!(matches!(process.child.try_wait(), Ok(None)), "{command:?} has exited:\n{}", process.log());
        ServerProcess::try_connect(port).is_some()
    });
    process
}

impl BenchServer {
    /// Starts a server without persistence. `extra` holds options as `--name`, `value`.
    pub fn start(kind: ServerKind, extra: &[&str]) -> BenchServer {
        BenchServer::start_at(free_port(), kind, extra)
    }

    /// Like [`BenchServer::start`], on the given port.
    pub fn start_at(port: u16, kind: ServerKind, extra: &[&str]) -> BenchServer {
        BenchServer::start_on(SERVER_CORE, port, kind, extra)
    }

    /// Like [`BenchServer::start`], but the server may also use the client's core.
    pub fn start_on_both_cores(kind: ServerKind, extra: &[&str]) -> BenchServer {
        BenchServer::start_on(BOTH_CORES, free_port(), kind, extra)
    }

    fn start_on(cores: &'static str, port: u16, kind: ServerKind, extra: &[&str]) -> BenchServer {
        let dir = tempfile::tempdir().expect("create temp dir");
        let process = launch(kind, port, extra, cores, dir.path());
        BenchServer { port: process.port, process, kind, cores, dir }
    }

    /// Restarts the server on a new port, without extra options, and waits until it has loaded its files.
    pub fn restart(&mut self) {
        self.stop();
        self.process = launch(self.kind, free_port(), &[], self.cores, self.dir.path());
        self.port = self.process.port;
        let mut client = connect(self.port);
        while info(&mut client, "persistence", "loading") != 0.0 {
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Requests a clean shutdown first, because an instrumented build (`make portable`) writes its profile on
    /// exit.
    fn stop(&mut self) {
        const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
        if let Some(mut client) = ServerProcess::try_connect(self.port) {
            client.send(&[b"SHUTDOWN", b"NOSAVE"]);
        }
        let start = Instant::now();
        while self.kind == ServerKind::Aikv
            && start.elapsed() < SHUTDOWN_TIMEOUT
            && matches!(self.process.child.try_wait(), Ok(None))
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.process.kill();
    }

    /// Pins the main thread to the server's core, and all other threads to the client's.
    pub fn isolate_main_thread(&self) {
        let pid = self.process.child.id().to_string();
        for args in [["-apc", CLIENT_CORE, &pid], ["-pc", SERVER_CORE, &pid]] {
            let output = Command::new("taskset").args(args).output().expect("run taskset from util-linux");
            assert!(output.status.success(), "{}", output.stderr.escape_ascii());
        }
    }

    /// Returns the resident set size in bytes.
    pub fn resident_bytes(&self) -> f64 {
        proc_field_bytes(self.process.child.id(), "status", "VmRSS:").expect("the server is running")
    }

    pub fn pid(&self) -> u32 {
        self.process.child.id()
    }

    pub fn child_pids(&self) -> Vec<u32> {
        child_pids(self.process.child.id())
    }

    /// Returns the total CPU time of all threads in nanoseconds.
    pub fn cpu_ns(&self) -> u64 {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.process.child.id())).expect("read /proc");
        tasks.flatten().map(|task| task_cpu_ns(&task.path())).sum()
    }

    /// Like [`BenchServer::cpu_ns`], but includes threads that have exited. Redis starts one for each VSIM.
    pub fn lifetime_cpu_ns(&self) -> u64 {
        aikv_sys::process::cpu_time_ns(self.process.child.id()).expect("the server is running")
    }

    /// Like [`BenchServer::lifetime_cpu_ns`], plus the child processes that have exited.
    pub fn total_cpu_ns(&self) -> u64 {
        const NS_PER_CLOCK_TICK: u64 = 10_000_000;
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid())).expect("read /proc");
        let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields).split_whitespace();
        let child_ticks: u64 = fields.skip(13).take(2).flat_map(str::parse::<u64>).sum();
        self.lifetime_cpu_ns() + child_ticks * NS_PER_CLOCK_TICK
    }

    /// Returns the CPU time of the main thread in nanoseconds.
    pub fn main_thread_cpu_ns(&self) -> u64 {
        task_cpu_ns(Path::new(&format!("/proc/{0}/task/{0}", self.process.child.id())))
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

impl Drop for BenchServer {
    fn drop(&mut self) {
        self.stop();
    }
}

const SERVER_CORE: &str = "0";
const CLIENT_CORE: &str = "1";
const BOTH_CORES: &str = "0,1";

fn pin(core: &str) {
    if let Err(error) = aikv_sys::process::set_cpu_list(core) {
        eprintln!("cannot pin to core {core}: {error}");
    }
}

/// Pins the client to the second core, away from the server.
pub fn pin_client() {
    pin(CLIENT_CORE);
}
