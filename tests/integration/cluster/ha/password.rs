//! A node without the cluster's password serves no data, and is the last choice as the leader.

use super::{ServiceCluster, ok, text};
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, http_get, wait_until};

const WARNING: &str = "is unfit to lead, because its default user needs no password";
const PASSWORD: [&str; 2] = ["--requirepass", "first"];

/// Runs a command as a user that every node has in its configuration. `None` if the port refuses it.
fn run_at(port: u16, line: &str) -> Option<Reply> {
    let mut client = ServerProcess::try_connect(port)?;
    client.try_call(&[b"AUTH", b"admin", b"word"])?;
    client.try_call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

struct Nodes(ServiceCluster);

impl Nodes {
    fn start() -> Nodes {
        let args = "--user admin on >word ~* &* +@all";
        Nodes(ServiceCluster::start(&args.split(' ').collect::<Vec<_>>()))
    }

    fn run(&self, index: usize, line: &str) -> Reply {
        run_at(self.0.cluster.nodes[index].port, line).expect("the node is running")
    }

    fn run_on_service_port(&self, line: &str) {
        wait_until(line, || run_at(self.0.service_ports[self.leader()], line) == Some(ok()));
    }

    fn leader(&self) -> usize {
        let find = || (0..3).find(|index| text(self.run(*index, "INFO cluster")).contains("state:serving"));
        let mut leader = None;
        wait_until("a leader", || {
            leader = find();
            leader.is_some()
        });
        leader.expect("the wait has ended")
    }

    /// Stops a node with SIGTERM, and starts it with `args`.
    fn restart(&mut self, index: usize, args: &[&str]) {
        self.0.cluster.nodes[index].signal(libc::SIGTERM);
        assert!(self.0.cluster.nodes[index].wait_for_exit().success());
        self.0.restart(index, args);
        // A node without the password is never ready, and so keeps its service port closed.
        let lacks_password = || {
            let health = run_at(self.0.cluster.nodes[index].port, "INFO health");
            health.is_some_and(|health| text(health).contains("lacks the password"))
        };
        let is_ready = || run_at(self.0.service_ports[index], "PING").is_some();
        wait_until("the node to catch up", || is_ready() || lacks_password());
    }

    /// Waits until each node reports all others as working, and exactly `unfit` as unfit.
    fn expect_unfit(&self, unfit: &[usize]) {
        let agrees = |observer| {
            let report = text(self.run(observer, "CLUSTER RAFT"));
            let is_listed =
                |index: usize| report.contains(&format!(":{} {WARNING}", self.0.cluster.nodes[index].port));
            report.matches(" voter online ").count() == 6
                && (0..3).all(|index| is_listed(index) == unfit.contains(&index))
        };
        wait_until(&format!("the unfit nodes {unfit:?}"), || (0..3).all(agrees));
    }
}

#[test]
fn password_is_added_rotated_and_removed_with_rolling_restarts() {
    let mut nodes = Nodes::start();
    let first = nodes.leader();
    let [second, third] = [(first + 1) % 3, (first + 2) % 3];
    nodes.restart(second, &PASSWORD);
    nodes.expect_unfit(&[first, third]);
    wait_until("the refusal", || text(nodes.run(first, "INFO health")).contains("lacks the password"));
    wait_until("the handover", || nodes.leader() == second);
    nodes.run_on_service_port("SET key value");
    nodes.run(first, "KEYS *").assert_error("LOADING");
    assert!(nodes.0.cluster.nodes.iter().all(|node| node.log().contains(WARNING)));
    nodes.run(third, "CLUSTER FAILOVER").assert_error("ERR Failover rejected: this node is unfit to lead");
    let line = format!("FAILOVER TO 127.0.0.1 {}", nodes.0.service_ports[third]);
    run_at(nodes.0.service_ports[second], &line).expect("the leader replies").assert_error(WARNING);

    nodes.restart(first, &PASSWORD);
    assert_eq!(nodes.leader(), second);
    nodes.restart(third, &["--requirepass", "rotated"]);
    nodes.expect_unfit(&[]);

    for index in [first, third] {
        nodes.restart(index, &[]);
    }
    nodes.expect_unfit(&[first, third]);
    nodes.restart(second, &[]);
    assert_ne!(nodes.leader(), second);
    nodes.expect_unfit(&[]);
}

#[test]
fn http_port_of_a_node_without_the_password_is_unready_and_shows_no_keys() {
    let mut nodes = Nodes::start();
    let (node, port) = ((nodes.leader() + 1) % 3, free_port());
    nodes.restart(node, &["--metrics-port", &port.to_string()]);
    wait_until("the keys", || http_get(port, "/data").contains(r#""show_keys":true"#));
    nodes.restart((node + 1) % 3, &PASSWORD);
    wait_until("the reason", || http_get(port, "/readyz").contains("lacks the password of the others"));
    assert!(http_get(port, "/data").contains(r#""show_keys":false"#));
    assert!(http_get(port, "/livez").ends_with("alive\n"));
}

#[test]
fn replicated_password_covers_a_replaced_node_and_can_be_recovered() {
    let mut nodes = Nodes::start();
    nodes.run_on_service_port("CONFIG SET requirepass lost");
    let node = (nodes.leader() + 1) % 3;
    nodes.0.cluster.nodes[node].kill();
    std::fs::remove_dir_all(nodes.0.cluster.dirs[node].path().join("cluster")).expect("remove the data");
    nodes.0.restart(node, &[]);
    wait_until("the replacement", || run_at(nodes.0.service_ports[node], "PING").is_some());
    nodes.expect_unfit(&[]);
    assert!(!nodes.0.cluster.nodes[node].log().contains(WARNING));

    nodes.restart(node, &["--cluster-ignore-replicated-acl", "yes"]);
    nodes.expect_unfit(&[node]);
    wait_until("the failover", || nodes.run(node, "CLUSTER FAILOVER") == ok());
    assert_eq!(nodes.leader(), node);
    nodes.run_on_service_port("CONFIG SET requirepass recovered");
    nodes.restart(node, &[]);
    nodes.expect_unfit(&[]);
    assert_eq!(nodes.0.cluster.run(node, "AUTH recovered"), ok());
}
