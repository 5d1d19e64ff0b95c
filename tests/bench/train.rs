//! What a server is run with while it counts what it does most (`make profile`): all that is measured of one
//! kind of request each, as a plain server and some of it as a node of a cluster, and what goes on beside it.

use crate::client::Client;
use crate::load::Driven;
use crate::peer::{Kind, Peer};
use crate::{json, load, probes};

/// Beginnings of the names of probes that are short and show more than commands.
const BESIDE: [&str; 4] = ["PUBLISH", "log", "replication: the stream", "snapshots"];

/// Runs it; nobody is told how fast.
pub fn train() {
    for row in load::ROWS.iter().chain(json::ROWS) {
        Driven::start(Peer::start(Kind::Aikv, &[]), row).exercise(row);
    }
    for row in load::ROWS.iter().filter(|row| row.name.starts_with("GET p") || row.name.starts_with("SET p"))
    {
        let node = Peer::start(Kind::Aikv, &["--cluster-enabled", "yes"]);
        Client::connect(node.port).line("CLUSTER ADDSLOTSRANGE 0 16383");
        Driven::start(node, row).exercise(row);
    }
    let beside = |name: &str| BESIDE.iter().any(|begin| name.starts_with(begin));
    for (_, probe) in probes::PROBES.iter().filter(|probe| beside(probe.0)) {
        probe(&[]);
    }
}
