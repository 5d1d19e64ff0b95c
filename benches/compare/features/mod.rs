//! `make bench ROWS=--features`: the CPU time of vectors, search, JSON and the other features beyond the core
//! commands, on generated data. The training run of `make portable` uses the same cases.

mod cases;
mod template;

pub use cases::FAMILIES;
pub use template::Requests;

use crate::BenchResult;
use crate::client::connect;
use crate::load::{TURN, measure_alternating};
use crate::probes::all_servers;
use crate::server::{BenchServer, ServerKind};
use aikv_testkit::{Client, Reply};
use std::time::Instant;

/// A case repeats this many different operations.
const OPERATIONS: usize = 512;
const PIPELINE: usize = 8;
/// The turns of each case in the training run.
const TRAINING_TURNS: usize = 2;

/// Cases that share a server and its data. All requests are in the notation of [`template`].
pub struct Family {
    /// The name that `--only` matches.
    pub name: &'static str,
    /// The requests that create the data, each with its number of repetitions.
    data: &'static [(usize, &'static str)],
    /// Like `data`, for a second connection that stays open.
    subscriptions: &'static [(usize, &'static str)],
    /// The name and the requests of each operation.
    cases: &'static [(&'static str, &'static str)],
}

/// A server with the data of a family.
struct Session {
    client: Client,
    _subscriber: Client,
    server: BenchServer,
}

impl Family {
    /// Measures AiKv and the given baselines.
    pub fn compare(&self, baselines: &[ServerKind], rounds: usize) -> Vec<BenchResult> {
        let mut sessions = Vec::from_iter(all_servers(baselines).map(|kind| self.start(kind)));
        let measure = |(name, template): &(&str, &str)| {
            let (name, pipelines) = (format!("{}: {name}", self.name), pipelines(template, OPERATIONS));
            measure_alternating(&name, rounds, &mut sessions, |session| session.drive(&pipelines))
        };
        self.cases.iter().map(measure).collect()
    }

    /// Runs each case briefly on AiKv, and then saves and loads the data.
    pub fn exercise(&self) {
        let mut session = self.start(ServerKind::Aikv);
        for (_, template) in self.cases {
            let pipelines = pipelines(template, OPERATIONS);
            for _ in 0..TRAINING_TURNS {
                session.drive(&pipelines);
            }
        }
        assert!(!matches!(session.client.line("SAVE"), Reply::Error(_)), "{} cannot be saved", self.name);
        session.server.restart();
    }

    fn start(&self, kind: ServerKind) -> Session {
        let server = BenchServer::start(kind, &[]);
        let client = run_steps(server.port, self.data);
        Session { client, _subscriber: run_steps(server.port, self.subscriptions), server }
    }
}

/// Sends each template the given number of times, and returns the connection.
pub fn run_steps(port: u16, steps: &[(usize, &str)]) -> Client {
    let mut client = connect(port);
    for pipeline in steps.iter().flat_map(|(count, template)| pipelines(template, *count)) {
        send(&mut client, &pipeline);
    }
    client
}

impl Session {
    /// Runs one turn and returns the server's CPU time per operation in microseconds.
    fn drive(&mut self, pipelines: &[Requests]) -> f64 {
        let (start, cpu) = (Instant::now(), self.server.lifetime_cpu_ns());
        let mut operations = 0;
        for pipeline in pipelines.iter().cycle().take_while(|_| start.elapsed() < TURN) {
            send(&mut self.client, pipeline);
            operations += PIPELINE;
        }
        (self.server.lifetime_cpu_ns() - cpu) as f64 / 1000.0 / operations as f64
    }
}

/// Expands a template `count` times.
fn pipelines(template: &str, count: usize) -> Vec<Requests> {
    let starts = (0..count).step_by(PIPELINE);
    starts.map(|start| Requests::new(template, start..count.min(start + PIPELINE))).collect()
}

fn send(client: &mut Client, requests: &Requests) {
    client.send_raw(&requests.bytes);
    for _ in 0..requests.count {
        let reply = client.skim().expect("the server replies");
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    }
}
