//! A server under measurement: started on a free port of the loopback, pinned to the first core, ended by
//! its own process number.

use crate::port::free_port;
use std::io::Write;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A server to compare with.
#[derive(PartialEq, Eq)]
pub struct Rival {
    /// Its name and version.
    name: String,
    /// The words that start it.
    words: Vec<String>,
}

/// Which server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The one of this tree.
    Aikv,
    /// One that was given, or found.
    Rival(&'static Rival),
    /// The Redis with a module for JSON that `AIKV_REJSON=PROGRAM:MODULE` names.
    RedisJson,
}

/// The servers that `AIKV_PEERS` names, or those that are installed.
pub fn rivals() -> Vec<Kind> {
    let Ok(given) = std::env::var("AIKV_PEERS") else {
        return ["redis-server", "valkey-server"].into_iter().filter_map(rival).collect();
    };
    let must_be = |command| rival(command).unwrap_or_else(|| panic!("{command} tells no version"));
    given.split(':').map(must_be).collect()
}

/// The nearest rival in Rust, if it is installed. It knows commands only, and no goal was set by it.
pub fn nearest() -> Option<Kind> {
    rival("kevy --threads 1 --no-aof")
}

/// The server that a command starts, if it can be run.
fn rival(command: &str) -> Option<Kind> {
    let words: Vec<String> = command.split_whitespace().map(str::to_owned).collect();
    let name = name_and_version(&words)?;
    // There are a few, and they are needed to the end.
    Some(Kind::Rival(Box::leak(Box::new(Rival { name, words }))))
}

/// The first word and the first version of what `--version` says.
fn name_and_version(words: &[String]) -> Option<String> {
    let output = Command::new(words.first()?).args(&words[1..]).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = text.split_whitespace().map(|word| word.trim_start_matches("v="));
    let version = version.into_iter().find(|word| word.starts_with(|c: char| c.is_ascii_digit()))?;
    Some(format!("{} {version}", text.split_whitespace().next()?))
}

impl Kind {
    /// Its name in the table.
    pub fn name(&self) -> &str {
        match self {
            Kind::Aikv => "AiKv",
            Kind::Rival(rival) => &rival.name,
            Kind::RedisJson => "RedisJSON",
        }
    }

    /// The words that start it.
    fn words(&self) -> Vec<String> {
        match self {
            // `AIKV_PROGRAM` names another build, without building this one.
            Kind::Aikv => {
                vec![std::env::var("AIKV_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_aikv").to_owned())]
            }
            Kind::Rival(rival) => rival.words.clone(),
            Kind::RedisJson => {
                let both = std::env::var("AIKV_REJSON").unwrap_or_default();
                let (program, module) = both.split_once(':').unwrap_or_default();
                [program, "--loadmodule", module].map(str::to_owned).into()
            }
        }
    }

    /// Whether it can be run.
    pub fn is_installed(&self) -> bool {
        Command::new(&self.words()[0]).arg("--version").stdout(Stdio::null()).status().is_ok()
    }
}

/// A running server and the directory it works in.
pub struct Peer {
    child: Child,
    /// Its port.
    pub port: u16,
    kind: Kind,
    dir: tempfile::TempDir,
}

impl Peer {
    /// Starts a server without persistence; `extra` are options as `--name`, `value`.
    pub fn start(kind: Kind, extra: &[&str]) -> Peer {
        Peer::start_in(tempfile::tempdir().expect("a temporary directory"), kind, extra)
    }

    /// Starts it again with the files it left.
    pub fn restart(mut self, extra: &[&str]) -> Peer {
        let dir = std::mem::replace(&mut self.dir, tempfile::tempdir().expect("a temporary directory"));
        let kind = self.kind;
        drop(self);
        Peer::start_in(dir, kind, extra)
    }

    fn start_in(dir: tempfile::TempDir, kind: Kind, extra: &[&str]) -> Peer {
        let port = free_port();
        let words = kind.words();
        let mut command = Command::new(&words[0]);
        command.current_dir(dir.path()).args(&words[1..]);
        command.args(["--port", &port.to_string(), "--save", ""]).args(extra);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // A child inherits the cores of its parent: this process moves over for the moment.
        pin(SERVER_CORE);
        let child = command.spawn().expect("the server starts");
        pin(CLIENT_CORE);
        let peer = Peer { child, port, kind, dir };
        peer.wait_until_ready();
        peer
    }

    fn wait_until_ready(&self) {
        let begin = Instant::now();
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            assert!(begin.elapsed() < Duration::from_secs(10), "the server answers");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Bytes of memory that the system keeps for it.
    pub fn resident_bytes(&self) -> f64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).expect("it runs");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("Linux tells it");
        let kib = line.trim().trim_end_matches(" kB").parse::<f64>().expect("a number");
        kib * 1024.0
    }

    /// Nanoseconds of CPU that its threads have used.
    pub fn cpu_ns(&self) -> u64 {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).expect("it runs");
        let of = |path: std::path::PathBuf| -> u64 {
            let text = std::fs::read_to_string(path.join("schedstat")).unwrap_or_default();
            text.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
        };
        tasks.flatten().map(|task| of(task.path())).sum()
    }
}

impl Drop for Peer {
    /// Asks it to end first: a build that counts what is run often writes that down at its end (`make profile`).
    fn drop(&mut self) {
        const PATIENCE: Duration = Duration::from_secs(10);
        if let Ok(mut socket) = TcpStream::connect(("127.0.0.1", self.port)) {
            let _told = socket.write_all(b"SHUTDOWN NOSAVE\r\n");
        }
        let begin = Instant::now();
        while self.kind == Kind::Aikv
            && begin.elapsed() < PATIENCE
            && matches!(self.child.try_wait(), Ok(None))
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}

const SERVER_CORE: &str = "0";
const CLIENT_CORE: &str = "1";

fn pin(core: &str) {
    if let Err(error) = aikv::sys::process::set_cpu_list(core) {
        eprintln!("not pinned to core {core}: {error}");
    }
}

/// Pins the client to the second core, away from the server.
pub fn pin_client() {
    pin(CLIENT_CORE);
}
