//! A real application: server CPU per job of BullMQ, added and worked, which is mostly scripts. It needs
//! Node.js, and `AIKV_BULLMQ=FOLDER` to say where `npm install bullmq ioredis` was run.

use crate::load::in_turn;
use crate::peer::{Kind, Peer};
use crate::probes::all;
use crate::{Line, start};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Jobs of a turn, and rounds of ten turns: 20,000 jobs count.
const JOBS: usize = 250;
const ROUNDS: usize = 8;

/// A server, and the application that uses it.
struct Driven {
    application: Child,
    peer: Peer,
}

impl Driven {
    fn start(kind: Kind, folder: &Path) -> Driven {
        let peer = start(kind, &[]);
        let mut command = Command::new("node");
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/bench/queue.js")).arg(peer.port.to_string());
        command.env("NODE_PATH", folder.join("node_modules")).stdin(Stdio::piped()).stdout(Stdio::piped());
        Driven { application: command.spawn().expect("node is installed"), peer }
    }

    /// Microseconds of server CPU per job.
    fn drive(&mut self) -> f64 {
        let Child { stdin: Some(orders), stdout: Some(answers), .. } = &mut self.application else {
            unreachable!("both are pipes")
        };
        let (cpu, mut answer) = (self.peer.cpu_ns(), String::new());
        writeln!(orders, "{JOBS}").expect("the application reads");
        BufReader::new(answers).read_line(&mut answer).expect("the application answers");
        assert_eq!(answer, "worked\n", "the application has ended");
        (self.peer.cpu_ns() - cpu) as f64 / 1000.0 / JOBS as f64
    }
}

impl Drop for Driven {
    fn drop(&mut self) {
        // Waiting closes its input.
        let _reaped = self.application.wait();
    }
}

/// The probe.
pub fn jobs(rivals: &[Kind]) -> Vec<Line> {
    let Some(folder) = std::env::var_os("AIKV_BULLMQ") else {
        println!("BullMQ is left out: AIKV_BULLMQ names no folder");
        return Vec::new();
    };
    let mut driven: Vec<Driven> = all(rivals).map(|kind| Driven::start(kind, Path::new(&folder))).collect();
    vec![in_turn("BullMQ, a job added and worked", 0.50, ROUNDS, &mut driven, Driven::drive)]
}
