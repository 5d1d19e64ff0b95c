//! The main thread's CPU time per unpipelined request with `io-threads 2`. That thread limits the throughput
//! on a machine with enough cores.

use crate::BenchResult;
use crate::load::{self, LoadedServer, measure_alternating};
use crate::server::{BenchServer, ServerKind};

const CONNECTIONS: usize = 200;
const ROUNDS: usize = 3;

/// Measures GET and SET.
pub fn cpu_per_request(baselines: &[ServerKind]) -> Vec<BenchResult> {
    let start = |kind: ServerKind| {
        // Skip Valkey. Its threads spin, so their CPU time does not reflect the cost of a request.
        (!kind.name().starts_with("Valkey")).then(|| {
            let server = BenchServer::start_on_both_cores(kind, &["--io-threads", "2"]);
            let loaded = LoadedServer::with_connections(server, load::named("GET pipeline 1"), CONNECTIONS);
            loaded.server().isolate_main_thread();
            loaded
        })
    };
    let mut servers: Vec<_> = crate::probes::all_servers(baselines).map(start).collect();
    let mut measure = |command: &str, threads: &str, cpu_ns: fn(&BenchServer) -> u64| {
        let benchmark = load::named(&format!("{command} pipeline 1"));
        let drive = |server: &mut Option<LoadedServer>| {
            server.as_mut().map_or(f64::NAN, |server| server.drive_and_measure(benchmark, cpu_ns))
        };
        measure_alternating(&format!("{command}, {threads}"), ROUNDS, &mut servers, drive)
    };
    let mut results = Vec::new();
    for command in ["GET", "SET"] {
        results.push(measure(command, "main thread", BenchServer::main_thread_cpu_ns));
        results.push(measure(command, "all threads", BenchServer::cpu_ns));
    }
    results
}
