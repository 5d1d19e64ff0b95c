//! Simulated clients. Each worker appends to and reads lists, and handles redirects and retries like a
//! cluster client library.

use crate::node::{host, original_index};
use crate::world::{ConnOwner, SimEvent, World};
use aikv_clients::client::PortKind;
use aikv_cluster::linearizability::{Op, Reply};
pub use aikv_testkit::Reply as RespReply;
use aikv_testkit::encode_request;
use std::collections::BTreeMap;

/// The test keys. The last two share a slot.
pub const KEYS: [&str; 5] = ["alpha", "beta", "gamma", "{delta}1", "{delta}2"];
/// Number of workers. The last one reads from replicas.
pub const WORKERS: usize = 5;
/// Time after which a worker abandons an operation.
pub const CLIENT_TIMEOUT_US: u64 = 900_000;

/// Converts an array reply to a list of numbers.
pub fn numbers(reply: &RespReply) -> Option<Vec<u32>> {
    let RespReply::Array(all) = reply else { return None };
    all.iter().map(|item| item.text().parse().ok()).collect()
}

/// Returns the command for an append or a read.
pub fn command_for(key: u8, append: Option<u32>) -> Vec<String> {
    let key = KEYS[key as usize].to_owned();
    match append {
        Some(value) => vec!["RPUSH".to_owned(), key, value.to_string()],
        None => vec!["LRANGE".to_owned(), key, "0".to_owned(), "-1".to_owned()],
    }
}

/// A client that runs one operation at a time.
#[derive(Default)]
pub struct Worker {
    /// The node that the worker believes to own each key.
    owners: BTreeMap<u8, usize>,
    connections: BTreeMap<usize, u64>,
    /// Index in `World::ops` of the operation in progress.
    op: Option<usize>,
    attempts: u64,
    /// The connection on which the worker is waiting, and the number of replies to skip first.
    awaiting: Option<(u64, usize)>,
}

impl Worker {
    /// Returns true if no operation is in progress.
    pub fn is_idle(&self) -> bool {
        self.op.is_none()
    }
}

/// Error codes that guarantee that the command had no effect and may be retried.
pub const RETRYABLE_ERRORS: [&str; 7] =
    ["BUSY", "MISCONF", "TRYAGAIN", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "READONLY"];

impl World {
    fn has_consistent_reads(&self) -> bool {
        self.options.contains(&("cluster-consistent-reads", "yes"))
    }

    fn reads_replicas(&self, worker: usize) -> bool {
        worker == WORKERS - 1 || (worker == WORKERS - 2 && self.has_consistent_reads())
    }

    fn port_of(&self, worker: usize) -> PortKind {
        match worker {
            0 | 1 if self.is_ha_mode => PortKind::Service,
            2 | 3 if self.options.iter().any(|(name, _)| *name == "reader-port") => PortKind::Reader,
            _ => PortKind::Node,
        }
    }

    /// Returns true if the worker only reads, and picks a random node each time.
    fn reads_anywhere(&self, worker: usize) -> bool {
        self.reads_replicas(worker) || self.port_of(worker) == PortKind::Reader
    }

    /// Starts a worker's next operation.
    pub fn start_op(&mut self, worker: usize) {
        if self.healed || self.workers[worker].op.is_some() {
            return;
        }
        let writes = !self.reads_anywhere(worker) && self.rng.below(2) == 0;
        let append = writes.then(|| self.next_value());
        let key = self.rng.below(KEYS.len() as u64) as u8;
        self.ops.push(Op { key, append, began: self.now, ended: u64::MAX, reply: None });
        let op = self.ops.len() - 1;
        self.workers[worker].op = Some(op);
        self.schedule(CLIENT_TIMEOUT_US, SimEvent::OpTimeout { worker, op });
        self.send_op(worker, false);
    }

    /// Sends the current operation to the node that should own its key.
    fn send_op(&mut self, worker: usize, asking: bool) {
        let Some(op) = self.workers[worker].op else { return };
        let (key, append) = (self.ops[op].key, self.ops[op].append);
        let any = self.rng.below(self.nodes.len() as u64) as usize;
        let reads_anywhere = self.reads_anywhere(worker);
        let state = &mut self.workers[worker];
        state.attempts += 1;
        let idx = if reads_anywhere { any } else { *state.owners.entry(key).or_insert(any) };
        let connection = state.connections.get(&idx).copied();
        let (connection, is_new) = match connection {
            Some(connection) => (connection, false),
            None => (self.connect_to_port(idx, self.port_of(worker), ConnOwner::Worker(worker)), true),
        };
        self.workers[worker].connections.insert(idx, connection);
        let (mut bytes, mut skip) = (Vec::new(), 0);
        if is_new && self.reads_replicas(worker) {
            bytes.extend(encode_request(&["READONLY"]));
            skip += 1;
        }
        if self.is_ha_mode {
            bytes.extend(encode_request(&["SELECT", &self.db_of(KEYS[key as usize]).to_string()]));
            skip += 1;
        }
        if asking {
            bytes.extend(encode_request(&["ASKING"]));
            skip += 1;
        }
        let mut args = command_for(key, append);
        if self.second_region.is_some() && append.is_none() && !self.reads_replicas(worker) {
            // A standby would return an old list. SORT counts as a write, so only the source accepts it.
            args = ["SORT", KEYS[key as usize], "BY", "nosort"].map(str::to_owned).to_vec();
        }
        bytes.extend(encode_request(&args.iter().map(String::as_str).collect::<Vec<_>>()));
        self.workers[worker].awaiting = Some((connection, skip));
        self.log_trace(|| format!("worker {worker} sends to node {idx} ({connection}): {}", args.join(" ")));
        self.send_request(connection, bytes);
    }

    /// Processes the replies that have arrived on a worker's connection.
    pub fn on_worker_input(&mut self, worker: usize, conn_id: u64) {
        while let Some(connection) = self.connections.get_mut(&conn_id) {
            let mut rest = &connection.input[..];
            let Some(reply) = RespReply::parse(&mut rest) else { return };
            connection.input = rest.to_vec();
            let idx = connection.to;
            match &mut self.workers[worker].awaiting {
                Some((awaited, skip)) if *awaited == conn_id && *skip > 0 => *skip -= 1,
                Some((awaited, _)) if *awaited == conn_id => {
                    self.workers[worker].awaiting = None;
                    self.on_worker_reply(worker, idx, reply);
                }
                // The reply is for an abandoned operation.
                _ => {}
            }
        }
    }

    fn on_worker_reply(&mut self, worker: usize, idx: usize, reply: RespReply) {
        let Some(op) = self.workers[worker].op else { return };
        let key = self.ops[op].key;
        self.log_trace(|| format!("worker {worker} receives from node {idx}: {}", reply.text()));
        match reply {
            RespReply::Int(_) => self.end_op(worker, Reply::Done),
            RespReply::Array(_) => {
                let value = numbers(&reply).expect("a list of numbers");
                if self.reads_replicas(worker) && !self.has_consistent_reads() {
                    self.replica_reads.push((key, idx, self.now, value));
                    return self.end_op(worker, Reply::Rejected);
                }
                let is_replica = self.server(idx).is_some_and(|server| {
                    server.cluster.node().is_some_and(|node| node.shard.term().is_none())
                });
                self.stats.reader_replies += u64::from(is_replica && self.reads_anywhere(worker));
                self.end_op(worker, Reply::Value(value));
            }
            RespReply::Error(error) => {
                let parts: Vec<&str> = error.split(' ').collect();
                let asking = parts[0] == "ASK";
                if (parts[0] == "MOVED" || asking) && !self.reads_replicas(worker) {
                    let to = parts[2].rsplit_once(':').and_then(|(host, _)| self.node_at(host));
                    let to = to.unwrap_or_else(|| panic!("{error}: unknown node"));
                    let previous = self.workers[worker].owners.insert(key, to);
                    self.schedule(200, SimEvent::RetryOp { worker, op, asking });
                    if let Some(previous) = previous.filter(|_| asking) {
                        // ASK redirects only this request. The slot still belongs to the previous node.
                        self.owner_before_ask.insert(worker, (key, previous));
                    }
                    return;
                }
                if !RETRYABLE_ERRORS.contains(&parts[0]) && parts[0] != "MOVED" && !asking {
                    self.failure.get_or_insert(format!("unexpected error from node {idx}: {error}"));
                }
                self.workers[worker].owners.remove(&key);
                let after = 2_000 + self.rng.below(10_000);
                self.schedule(after, SimEvent::RetryOp { worker, op, asking: false });
            }
            other => drop(self.failure.get_or_insert(format!("unexpected reply from node {idx}: {other:?}"))),
        }
    }

    /// Resends an operation, unless it has finished or is already in flight.
    pub fn retry_op(&mut self, worker: usize, op: usize, asking: bool) {
        if self.workers[worker].op == Some(op) && self.workers[worker].awaiting.is_none() {
            self.send_op(worker, asking);
            if let Some((key, home)) = self.owner_before_ask.remove(&worker) {
                self.workers[worker].owners.insert(key, home);
            }
        }
    }

    fn end_op(&mut self, worker: usize, reply: Reply) {
        let Some(op) = self.workers[worker].op.take() else { return };
        self.stats.succeeded += u64::from(matches!(reply, Reply::Done | Reply::Value(_)));
        self.stats.unknown += u64::from(reply == Reply::Unknown);
        self.ops[op].ended = self.now;
        self.ops[op].reply = Some(reply);
        let after = 3_000 + self.rng.below(12_000);
        self.schedule(after, SimEvent::StartOp(worker));
    }

    /// Abandons an operation after the client timeout.
    pub fn on_op_timeout(&mut self, worker: usize, op: usize) {
        if self.workers[worker].op != Some(op) {
            return;
        }
        let key = self.ops[op].key;
        self.workers[worker].owners.remove(&key);
        match self.workers[worker].awaiting.take() {
            // No request is in flight, so the operation had no effect.
            None => self.end_op(worker, Reply::Rejected),
            Some((connection, _)) => {
                self.workers[worker].connections.retain(|_, id| *id != connection);
                self.close_connection(connection);
                self.end_op(worker, Reply::Unknown);
            }
        }
    }

    /// Handles a server closing a worker's connection.
    pub fn on_worker_disconnected(&mut self, worker: usize, connection: u64) {
        self.workers[worker].connections.retain(|_, id| *id != connection);
        if self.workers[worker].awaiting.is_some_and(|(awaited, _)| awaited == connection) {
            self.workers[worker].awaiting = None;
            if let Some(op) = self.workers[worker].op {
                let key = self.ops[op].key;
                self.workers[worker].owners.remove(&key);
            }
            self.end_op(worker, Reply::Unknown);
        }
    }

    /// Returns the index of the node with this IP address.
    pub fn node_at(&self, address: &str) -> Option<usize> {
        let count = self.nodes.len();
        let original = original_index(address).filter(|idx| *idx < count);
        original.into_iter().chain(0..count).find(|idx| host(*idx) == address)
    }
}
