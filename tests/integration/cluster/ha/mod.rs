//! Tests of `cluster-mode ha`, with standalone clients on the service ports of three real nodes.

mod acl;
mod cold_values;
mod cursors;
mod failover;
mod halt;
mod handover;
mod mode;
mod password;
mod private_records;
mod quorum;
mod reader;
mod relay;
mod scope;
mod search;
mod sentinel;
mod standby;
mod switchover;

use super::harness::{Cluster, ELECTION_TIMEOUT, text};
use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, wait_until};

/// A cluster in HA mode. `cluster.run` uses a node port.
pub struct ServiceCluster {
    pub cluster: Cluster,
    pub service_ports: Vec<u16>,
    /// The command line of each node, for restarts.
    args: Vec<Vec<String>>,
}

pub fn ok() -> Reply {
    Reply::Text("OK".into())
}

impl ServiceCluster {
    /// Starts three nodes that create a cluster through `cluster-seeds`.
    pub fn start(args: &[&str]) -> ServiceCluster {
        ServiceCluster::start_with(|_| args.iter().map(|arg| (*arg).to_owned()).collect())
    }

    /// Like [`ServiceCluster::start`], with different arguments for each node.
    pub fn start_with(args_of: impl Fn(usize) -> Vec<String>) -> ServiceCluster {
        let mut service = ServiceCluster::empty();
        for index in 0..3 {
            service.prepare_node(args_of(index));
        }
        let seed = |args: &Vec<String>| {
            let value = |option: &str| args.iter().skip_while(|arg| *arg != option).nth(1);
            // The tests that set `tls-port` also set `tls-cluster`.
            format!("127.0.0.1:{}", value("--tls-port").or(value("--port")).expect("a port"))
        };
        let seeds = service.args.iter().map(seed).collect::<Vec<_>>().join(",");
        let secret = service.cluster.dirs[0].path().join("secret");
        std::fs::write(&secret, "a secret of sufficient length").expect("write the secret");
        let secret = secret.display().to_string();
        for index in 0..3 {
            let args =
                ["--cluster-seeds", &seeds, "--cluster-initial-nodes", "3", "--cluster-secret-file", &secret];
            service.args[index].extend(args.map(str::to_owned));
            service.cluster.nodes.push(service.spawn(index, &[]));
        }
        service.wait_until_redundant();
        service.wait_until_ports_are_open();
        service
    }

    /// A node votes as soon as it runs, but opens its service port only when it has applied its log.
    pub fn wait_until_ports_are_open(&self) {
        let is_open =
            |index| !text(self.cluster.run(index, "INFO cluster")).contains("service_state:waiting");
        wait_until("the service ports", || (0..3).all(is_open));
    }

    fn empty() -> ServiceCluster {
        ServiceCluster { cluster: Cluster::start(0, &[]), service_ports: Vec::new(), args: Vec::new() }
    }

    /// Starts an empty node that belongs to no cluster.
    fn add_node(&mut self, extra_args: Vec<String>) {
        self.prepare_node(extra_args);
        self.cluster.nodes.push(self.spawn(self.args.len() - 1, &[]));
    }

    /// Chooses the ports and the directory of another node.
    fn prepare_node(&mut self, extra_args: Vec<String>) {
        let [port, cluster_port, service_port] = [(); 3].map(|()| free_port());
        let line = format!(
            "--port {port} --cluster-port {cluster_port} --service-port {service_port} --cluster-mode ha \
             --bind 127.0.0.1 --dir ."
        );
        let args = line.split(' ').chain(ELECTION_TIMEOUT.iter().copied());
        self.args.push(args.map(str::to_owned).chain(extra_args).collect());
        self.service_ports.push(service_port);
        self.cluster.cluster_ports.push(cluster_port.to_string());
        self.cluster.dirs.push(tempfile::tempdir().expect("create a temporary directory"));
    }

    fn spawn(&self, index: usize, extra_args: &[&str]) -> ServerProcess {
        let args = self.args[index].iter().map(String::as_str).chain(extra_args.iter().copied());
        let dir = self.cluster.dirs[index].path();
        ServerProcess::start(AIKV, dir, &args.collect::<Vec<_>>(), Readiness::Logged)
    }

    /// Waits until the shard and the metadata group survive the loss of any node.
    fn wait_until_redundant(&self) {
        let is_redundant = |index: usize| {
            let info = text(self.cluster.run(index, "INFO raft"));
            let groups: Vec<&str> = info.lines().filter(|line| line.starts_with("raft_group")).collect();
            groups.len() == 2 && groups.iter().all(|line| line.contains("failures_tolerated=1"))
        };
        wait_until("three voters in both groups", || (0..3).all(is_redundant));
    }

    pub fn restart(&mut self, index: usize, extra_args: &[&str]) {
        self.cluster.nodes[index] = self.spawn(index, extra_args);
    }

    fn info(&self, index: usize, field: &str) -> String {
        self.cluster.nodes[index].connect().info(field)
    }

    /// Returns a client that a leader has accepted through the service port of a node.
    pub fn connect(&self, index: usize) -> Client {
        let mut accepted = None;
        wait_until("the service port", || {
            let client = ServerProcess::try_connect(self.service_ports[index]);
            accepted = client.and_then(|mut client| client.try_call(&[b"PING"]).map(|_| client));
            accepted.is_some()
        });
        accepted.expect("the wait has ended")
    }

    /// Moves the leadership to the next node, and returns that node.
    pub fn hand_over(&self) -> usize {
        let next = (self.leader(&[0, 1, 2]) + 1) % 3;
        wait_until("the handover", || self.cluster.run(next, "CLUSTER FAILOVER") == ok());
        self.leader(&[next])
    }

    /// Waits until one of `candidates` serves clients, and returns it.
    pub fn leader(&self, candidates: &[usize]) -> usize {
        let mut leader = None;
        wait_until("a leader", || {
            leader = candidates.iter().copied().find(|index| self.info(*index, "service_state") == "serving");
            leader.is_some()
        });
        leader.expect("the wait has ended")
    }
}
