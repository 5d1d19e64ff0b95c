//! The training workload for profile-guided optimization (`make profile`). Runs every request benchmark on a
//! standalone server, GET and SET on a cluster node, and a few probes.

use crate::client::connect;
use crate::load::LoadedServer;
use crate::server::{BenchServer, ServerKind};
use crate::{json, load, probes};

/// Name prefixes of the probes that are short and exercise more than command execution.
const PROBE_PREFIXES: [&str; 4] = ["PUBLISH", "AOF", "replication: stream", "RDB"];

/// Runs the workload and discards the results.
pub fn train() {
    for benchmark in load::BENCHMARKS.iter().chain(json::BENCHMARKS) {
        LoadedServer::start(BenchServer::start(ServerKind::Aikv, &[]), benchmark).exercise(benchmark);
    }
    for benchmark in load::BENCHMARKS
        .iter()
        .filter(|benchmark| benchmark.name.starts_with("GET p") || benchmark.name.starts_with("SET p"))
    {
        let node = BenchServer::start(ServerKind::Aikv, &["--cluster-enabled", "yes"]);
        connect(node.port).line("CLUSTER ADDSLOTSRANGE 0 16383");
        LoadedServer::start(node, benchmark).exercise(benchmark);
    }
    let is_selected = |name: &str| PROBE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    for probe in probes::PROBES.iter().filter(|probe| is_selected(probe.name)) {
        (probe.run)(&[]);
    }
}
