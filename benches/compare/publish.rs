//! Measures server CPU time per PUBLISH, including delivery to 100 subscribers.

use crate::client::{LoadGenerator, encode};
use crate::load::{TURN, measure_alternating};
use crate::probes::all_servers;
use crate::server::{BenchServer, ServerKind};
use crate::{BenchResult, start};
use std::time::Instant;

/// Number of subscribers of the single channel.
const SUBSCRIBERS: usize = 100;
/// Pipeline depths. Each subscriber receives a pipeline's messages in one write. The kernel's cost for that
/// write is about the same for every server. The smaller the depth, the more the kernel dominates the
/// results.
const PIPELINE_DEPTHS: [usize; 2] = [16, 64];
/// Rounds in which the servers take turns.
const ROUNDS: usize = 5;

const CHANNEL: &[u8] = b"channel";
const MESSAGE: &[u8; 64] = b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A server with its publisher and subscribers.
struct PubsubServer {
    server: BenchServer,
    publisher: LoadGenerator,
    subscribers: LoadGenerator,
    pipeline: usize,
}

/// Returns the length in bytes of a delivered message and of the reply to SUBSCRIBE.
fn lengths() -> (usize, usize) {
    let (mut message, mut subscribed) = (Vec::new(), Vec::new());
    encode(&mut message, &[b"message", CHANNEL, MESSAGE]);
    encode(&mut subscribed, &[b"subscribe", CHANNEL]);
    (message.len(), subscribed.len() + b":1\r\n".len())
}

impl PubsubServer {
    fn start(kind: ServerKind, pipeline: usize) -> PubsubServer {
        let server = start(kind, &[]);
        let mut subscribers = LoadGenerator::connect(server.port, SUBSCRIBERS);
        subscribers.round(1, lengths().1, &mut |out| encode(out, &[b"SUBSCRIBE", CHANNEL]));
        let publisher = LoadGenerator::connect(server.port, 1);
        PubsubServer { server, publisher, subscribers, pipeline }
    }

    /// Runs one turn and returns the server's CPU time per message in microseconds.
    fn drive(&mut self) -> f64 {
        let (start, cpu) = (Instant::now(), self.server.cpu_ns());
        let mut messages = 0;
        while start.elapsed() < TURN {
            let publish = &mut |out: &mut Vec<u8>| encode(out, &[b"PUBLISH", CHANNEL, MESSAGE]);
            messages += self.publisher.round(self.pipeline, b":100\r\n".len(), publish);
            self.subscribers.read(self.pipeline * lengths().0);
        }
        (self.server.cpu_ns() - cpu) as f64 / 1000.0 / messages as f64
    }
}

/// Runs the benchmark at each pipeline depth.
pub fn fan_out(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let measure = |pipeline| {
        let mut servers: Vec<PubsubServer> =
            all_servers(baselines).map(|kind| PubsubServer::start(kind, pipeline)).collect();
        let name = format!("PUBLISH to 100 subscribers, pipeline {pipeline}");
        measure_alternating(&name, ROUNDS, &mut servers, PubsubServer::drive)
    };
    PIPELINE_DEPTHS.map(measure).into()
}
