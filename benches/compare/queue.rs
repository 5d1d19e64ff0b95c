//! Benchmark of a real application: server CPU time to add and process one BullMQ job, which mostly runs
//! scripts. Requires Node.js and `AIKV_BULLMQ=DIR`, the directory in which `npm install bullmq ioredis` was
//! run.

use crate::load::measure_alternating;
use crate::probes::all_servers;
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, start};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Jobs per turn. With `ROUNDS` rounds of ten turns, 20,000 jobs are measured.
const JOBS: usize = 250;
const ROUNDS: usize = 8;

/// A server and the Node.js application that uses it.
struct QueueServer {
    application: Child,
    server: BenchServer,
}

impl QueueServer {
    fn start(kind: ServerKind, dir: &Path) -> QueueServer {
        let server = start(kind, &[]);
        let mut command = Command::new("node");
        command.arg(crate::repository().join("benches/compare/queue.js")).arg(server.port.to_string());
        command.env("NODE_PATH", dir.join("node_modules")).stdin(Stdio::piped()).stdout(Stdio::piped());
        QueueServer { application: command.spawn().expect("start node"), server }
    }

    /// Runs one turn and returns the server's CPU time per job in microseconds.
    fn drive(&mut self) -> f64 {
        let Child { stdin: Some(stdin), stdout: Some(stdout), .. } = &mut self.application else {
            unreachable!("stdin and stdout are piped")
        };
        let (cpu, mut response) = (self.server.cpu_ns(), String::new());
        writeln!(stdin, "{JOBS}").expect("send job count");
        BufReader::new(stdout).read_line(&mut response).expect("read application output");
        assert_eq!(response, "done\n", "the application exited early");
        (self.server.cpu_ns() - cpu) as f64 / 1000.0 / JOBS as f64
    }
}

impl Drop for QueueServer {
    fn drop(&mut self) {
        // `wait` closes the application's stdin, which makes it exit.
        let _reaped = self.application.wait();
    }
}

/// Runs the benchmark, or skips it if `AIKV_BULLMQ` is not set.
pub fn jobs(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let Some(dir) = std::env::var_os("AIKV_BULLMQ") else {
        println!("Skipping BullMQ: AIKV_BULLMQ is not set");
        return Vec::new();
    };
    let mut servers: Vec<QueueServer> =
        all_servers(baselines).map(|kind| QueueServer::start(kind, Path::new(&dir))).collect();
    vec![measure_alternating("BullMQ, add and process a job", ROUNDS, &mut servers, QueueServer::drive)]
}
