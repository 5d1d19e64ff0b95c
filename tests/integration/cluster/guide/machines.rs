//! Simulates the machines of the guides. Machine N has the address 127.0.0.N and a directory as its file
//! system, and `machine.sh` replaces systemd. `db-N` is machine N, and `redis-N` or `ha-N` is machine 10 + N.
//! The balancers `east` and `west` are machines 1 and 11.

use super::sandbox::Sandbox;
use aikv_testkit::{Client, Reply, TEST_TIMEOUT};
use regex::Regex;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

pub const PASSWORD: &str = "a-long-password";

/// A port of a server, with the number that it has in the guides.
#[derive(Clone, Copy)]
pub struct Node {
    pub machine: u8,
    pub port: u16,
}

pub const fn node(machine: u8, port: u16) -> Node {
    Node { machine, port }
}

/// Returns `None` if the server is down.
pub fn log_in(address: SocketAddr) -> Option<Client> {
    let mut client = Client::try_connect(address).ok()?;
    client.try_call(&[b"AUTH", PASSWORD.as_bytes()])?;
    Some(client)
}

pub struct Machines {
    sandbox: Sandbox,
}

impl Machines {
    pub fn new() -> Machines {
        Machines { sandbox: Sandbox::new() }
    }

    fn root(&self, machine: u8) -> PathBuf {
        self.sandbox.path(&format!("machine{machine}"))
    }

    /// Replaces the ports, hosts and paths of a script or file, and drops the user `aikv`.
    fn localize(&self, machine: u8, text: &str) -> String {
        static OTHER_HOST: LazyLock<Regex> = LazyLock::new(|| Regex::new(" (?:redis|ha)-([1-3])").unwrap());
        // A member's directory is named by two random hexadecimal IDs, and so can contain "db-" too.
        static OWN_HOST: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"(?-u)\bdb-").unwrap());
        let (ip, root) = (format!("127.0.0.{machine}"), self.root(machine));
        let text = self.sandbox.move_ports(text);
        OWN_HOST
            .replace_all(&OTHER_HOST.replace_all(&text, " 127.0.0.1$1"), "127.0.0.")
            .replace(" east", " 127.0.0.1")
            .replace(" west", " 127.0.0.11")
            .replace("10.0.0.", "127.0.0.")
            .replace("0.0.0.0", &ip)
            .replace("localhost", &ip)
            .replace(" -o aikv", "")
            .replace("/var/", &format!("{}/var/", root.display()))
            .replace("/etc/", &format!("{}/etc/", root.display()))
    }

    /// `path` is relative to the machine's root. The file `UNIT.env` has the environment of a service.
    pub fn write(&self, machine: u8, path: &str, text: &str) {
        let root = self.root(machine);
        for dir in ["etc/aikv", "etc/redis", "var/log/aikv"] {
            std::fs::create_dir_all(root.join(dir)).unwrap();
        }
        std::fs::write(root.join(self.sandbox.move_ports(path)), self.localize(machine, text)).unwrap();
    }

    pub fn configure(&self, machine: u8, toml: &str) {
        self.write(machine, "etc/aikv/config.toml", toml);
    }

    /// Starts a standalone server, as the package does, but with remote access.
    pub fn start_standalone(&self, machine: u8, more_toml: &str) {
        let toml = format!(
            "[server]\nhost = '0.0.0.0'\nport = 6379\n[security]\nrequirepass = '{PASSWORD}'\n\
             [replication]\nmasterauth = '{PASSWORD}'\n\
             [storage]\nengine = 'aidb'\ndata_dir = '/var/lib/aikv'\n{more_toml}"
        );
        self.configure(machine, &toml);
        self.run(machine, "systemctl restart aikv");
    }

    /// Runs a script, which must succeed. Also checks the output for errors, because `redis-cli` may exit
    /// with 0 after an error reply. All machines share the working directory.
    pub fn run(&self, machine: u8, script: &str) -> String {
        let mut child = self.sandbox.spawn(&format!(
            "NAME=db-{machine} IP=127.0.0.{machine} ROOT='{}' DEFAULT_PORT={}\n\
             export REDISCLI_AUTH={PASSWORD}\n. '{}/tests/integration/cluster/guide/machine.sh'\n{}",
            self.root(machine).display(),
            self.sandbox.port(6379),
            env!("CARGO_MANIFEST_DIR"),
            self.localize(machine, script)
        ));
        let started = Instant::now();
        // A step can consist of several waits.
        while child.try_wait().unwrap().is_none() && started.elapsed() < 4 * TEST_TIMEOUT {
            std::thread::sleep(Duration::from_millis(10));
        }
        let output = self.sandbox.output();
        println!("machine {machine}: {script}\n{output}");
        let errors =
            ["(error)", "ERR", "[ERR]", "CLUSTERDOWN", "TRYAGAIN", "MOVED", "LOADING", "AUTH failed"];
        let has_error = output.lines().any(|line| errors.iter().any(|code| line.starts_with(code)));
        let status = child.try_wait().unwrap();
        assert!(status.is_some_and(|status| status.success()) && !has_error, "{status:?}\n{}", self.logs());
        output
    }

    fn logs(&self) -> String {
        self.sandbox.spawn("tail -n 30 machine*/var/log/aikv/*").wait().unwrap();
        self.sandbox.output()
    }

    pub fn address(&self, node: Node) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, node.machine], self.sandbox.port(node.port)))
    }

    pub fn command(&self, node: Node, line: &str) -> Reply {
        log_in(self.address(node)).expect("a running node").line(&self.localize(node.machine, line))
    }

    pub fn reports(&self, node: Node, line: &str, expected: &str) -> bool {
        format!("{:?}", self.command(node, line)).contains(expected)
    }
}
