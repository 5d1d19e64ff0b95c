//! Follows procedures while a client writes, and has the procedures that both cluster modes share.

use super::machines::{Machines, Node, log_in, node};
use super::pages::{step, steps};
use crate::cluster::ha::ok;
use crate::cluster::harness::text;
use aikv_testkit::{Reply, wait_until};
use std::time::Duration;

#[derive(Clone, Copy)]
pub enum Mode {
    Ha,
    Sharded,
}

impl Mode {
    /// Runs a step that is written for HA mode on a node's machine, with the guides' changes for this mode.
    pub fn run(self, machines: &Machines, Node { machine, port }: Node, script: &str) {
        let mut script = script.to_owned();
        if let Mode::Sharded = self {
            for verb in ["start", "reload", "stop_unit"] {
                script = script.replace(&format!("{verb} aikv"), &format!("{verb} aikv@{port}"));
            }
            script = script
                .replace("/var/lib/aikv", &format!("/var/lib/aikv/{port}"))
                .replace("localhost:7000", &format!("localhost:{port}"))
                .replace("-h db-1 -p 6379", &format!("-p {port}"));
        }
        machines.run(machine, &script);
    }
}

/// Kills a node, which stays down.
pub const CRASH: &str = "stop_unit aikv KILL";
pub const LOSE_DISK: &str = "stop_unit aikv KILL; rm -r /var/lib/aikv";
pub const WAIT: &str = "aikv status localhost:7000 --wait 300";

/// A client that remembers its acknowledged writes.
pub struct Application<'a> {
    machines: &'a Machines,
    servers: Vec<Node>,
    acknowledged_keys: Vec<String>,
}

impl<'a> Application<'a> {
    pub fn new(machines: &'a Machines, servers: &[Node]) -> Application<'a> {
        Application { machines, servers: servers.to_vec(), acknowledged_keys: Vec::new() }
    }

    pub fn switch_to(&mut self, servers: &[Node]) {
        self.servers = servers.to_vec();
    }

    /// Sends a command to the first server that is up, and follows one redirect.
    fn try_call(&self, line: &str) -> Option<Reply> {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let mut client = self.servers.iter().find_map(|server| log_in(self.machines.address(*server)))?;
        match client.try_call(&args)? {
            Reply::Error(error) if error.starts_with("MOVED") => {
                log_in(error.rsplit(' ').next()?.parse().ok()?)?.try_call(&args)
            }
            reply => Some(reply),
        }
    }

    /// Repeats a command until a server executes it, and checks that first result.
    pub fn assert_reply(&self, line: &str, expected: &str) {
        let mut reply = None;
        wait_until(line, || {
            reply = self.try_call(line);
            !matches!(reply, None | Some(Reply::Error(_)))
        });
        assert_eq!(reply, Some(Reply::Text(expected.into())), "{line}");
    }

    /// Returns true if the write was acknowledged.
    pub fn write_key(&mut self) -> bool {
        let key = format!("key{}", self.acknowledged_keys.len());
        let is_acknowledged = self.try_call(&format!("SET {key} {key}")) == Some(ok());
        if is_acknowledged {
            self.acknowledged_keys.push(key);
        }
        is_acknowledged
    }

    /// A procedure that pauses the server must also stop it, because a write waits there.
    pub fn write_during<T: Send>(&mut self, procedure: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let operator = scope.spawn(procedure);
            while !operator.is_finished() {
                self.write_key();
                std::thread::sleep(Duration::from_millis(100));
            }
            operator.join().unwrap()
        })
    }

    pub fn check_keys(&self) {
        assert!(!self.acknowledged_keys.is_empty());
        for key in &self.acknowledged_keys {
            self.assert_reply(&format!("GET {key}"), key);
        }
    }
}

/// Waits until `count` Raft groups tolerate a failure and match `part`.
pub fn wait_for_groups(machines: &Machines, count: usize, part: &str) {
    wait_until(part, || {
        let groups = text(machines.command(node(1, 7000), "CLUSTER RAFT"));
        groups.lines().filter(|line| line.contains(part) && !line.ends_with("tolerated=0")).count() == count
    });
}

pub fn rotate(machines: &Machines, mode: Mode, nodes: &[Node]) {
    let [create_secret, _, _] = steps("Set up three machines");
    machines.run(1, create_secret);
    for node in nodes {
        mode.run(machines, *node, step("Rotate the cluster secret"));
    }
    // Only nodes that have the new secret admit the replacement.
    mode.run(machines, nodes[2], LOSE_DISK);
    mode.run(machines, nodes[2], step("Replace a node"));

    let [add_password, remove_password] = steps("Rotate the password");
    let add_user = "redis-cli -h db-1 -p 6379 ACL SETUSER app on '>old-password'";
    mode.run(machines, nodes[0], &[add_user, add_password, remove_password].join("\n"));
    let accepts = |node, password| machines.command(node, &format!("AUTH app {password}")) == ok();
    wait_until("the new password", || {
        nodes.iter().all(|node| accepts(*node, "new-password") && !accepts(*node, "old-password"))
    });
    rotate_certificates(machines, mode, nodes, step("Rotate the certificates"));
}

fn rotate_certificates(machines: &Machines, mode: Mode, nodes: &[Node], procedure: &str) {
    // RSA keys take long to generate.
    let create = step("Create certificates").replace("rsa:2048", "ed25519");
    machines.run(1, &format!("{create} && mv tls new && {create}"));
    let [install, _] = steps("Enable TLS");
    let files = "tls-cert-file /etc/aikv/server.crt tls-key-file /etc/aikv/server.key \
                 tls-ca-cert-file /etc/aikv/ca.crt";
    for node in nodes {
        machines.run(node.machine, install);
        let tls_port = 6380 + node.port % 10;
        assert_eq!(machines.command(*node, &format!("CONFIG SET {files} tls-port {tls_port}")), ok());
    }
    for node in nodes {
        assert_eq!(machines.command(*node, "CONFIG SET tls-cluster yes"), ok());
    }
    for line in procedure.lines() {
        for node in nodes {
            mode.run(machines, *node, line);
            // Lets the node handle the signal before its files change again.
            machines.command(*node, "PING");
        }
    }
    // A restarted node has only the new files, and needs new connections to the others.
    let restart = format!(
        "export AIKV_TLS_CLUSTER=yes AIKV_TLS_PORT=6380 AIKV_TLS_CA_CERT_FILE=$PWD/new/ca.crt \
         AIKV_TLS_CERT_FILE=$PWD/new/server.crt AIKV_TLS_KEY_FILE=$PWD/new/server.key\n{}",
        step("Upgrade or restart the nodes")
    );
    mode.run(machines, node(2, 7000), &restart);
}
