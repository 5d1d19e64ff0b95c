//! Confines the scripts of a guide to a directory, a range of ports and a process group.

use crate::AIKV;
use crate::cluster::harness::ELECTION_TIMEOUT;
use aikv_testkit::port::is_free;
use regex::{Captures, Regex};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

/// A sandbox has four ranges of this many ports.
const GUIDE_PORTS: u16 = 10;

/// A directory and a range of ports. Dropping it kills every process that its scripts have started.
pub struct Sandbox {
    dir: tempfile::TempDir,
    first_port: u16,
    /// The leader of the process group of all scripts. It kills the group when its standard input is closed.
    reaper: Child,
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        let _killed = self.reaper.wait();
    }
}

impl Sandbox {
    /// Chooses ports below the range of `free_port`.
    pub fn new() -> Sandbox {
        // The range of another test looks free while its nodes are down.
        static TRIED_RANGES: AtomicU16 = AtomicU16::new(0);
        let start = std::process::id() as u16 % 100;
        let next = |_| 8000 + (start + TRIED_RANGES.fetch_add(1, Relaxed)) % 100 * GUIDE_PORTS;
        let mut candidates = (0..100).map(next);
        let first_port = candidates.find(|first| {
            (*first..first + GUIDE_PORTS)
                .all(|port| [port - 1000, port, port + 1000, port + 2000].into_iter().all(is_free))
        });
        let (dir, first_port) = (tempfile::tempdir().unwrap(), first_port.expect("free ports"));
        let mut reaper = Command::new("bash");
        reaper.args(["-c", "read; kill -KILL 0"]).stdin(Stdio::piped()).process_group(0);
        Sandbox { dir, first_port, reaper: reaper.spawn().unwrap() }
    }

    /// Returns the real port to which a port of the guides is mapped.
    pub fn port(&self, guide_port: u16) -> u16 {
        let port = self.first_port + guide_port % GUIDE_PORTS;
        match guide_port {
            7000..=7005 => port,
            17000 | 17001 | 26379 | 26381 => port - 1000,
            6379..=6381 => port + 1000,
            8379 | 27000..=27005 => port + 2000,
            _ => guide_port,
        }
    }

    pub fn move_ports(&self, text: &str) -> String {
        static PORT: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(r"(?-u)\b(?:[12]\d|[6-8])\d{3}\b").unwrap());
        PORT.replace_all(text, |port: &Captures<'_>| self.port(port[0].parse().unwrap()).to_string()).into()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn spawn(&self, script: &str) -> Child {
        let bin_dir = Path::new(AIKV).parent().unwrap().display();
        let path = format!("{bin_dir}:{}", std::env::var("PATH").unwrap());
        let output = std::fs::File::create(self.dir.path().join("output")).unwrap();
        let mut bash = Command::new("bash");
        bash.args(["-e", "-c", script]).env("PATH", path).current_dir(&self.dir);
        bash.env("AIKV_CLUSTER_ELECTION_TIMEOUT", ELECTION_TIMEOUT[1]);
        bash.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
        bash.process_group(self.reaper.id() as i32).spawn().unwrap()
    }

    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.dir.path().join("output")).unwrap()).into_owned()
    }
}
