//! Runs the commands of the Chinese troubleshooting guide through a shell, in a directory that is laid out
//! like a built checkout and has the shipped `config.toml`. Only the ports are replaced. The commands include
//! those of the guide's first edition, which the project promises to support. Commands that do not involve
//! AiKv, such as `ufw` and `top`, are left out.

use super::*;
use aikv_testkit::read_log;
use std::os::unix::fs::{PermissionsExt, symlink};

const CONFIG: &str = include_str!("../../../config.toml");
const GUIDE: &str = include_str!("../../../docs/TROUBLESHOOTING.zh-CN.md");

/// The client ports and the dashboard port, as the guide and `config.toml` spell them.
const PORTS: [&str; 4] = ["6379", "6380", "6381", "8379"];

struct Checkout {
    dir: TempDir,
    /// The replacements for [`PORTS`].
    ports: [u16; 4],
}

impl Checkout {
    fn new() -> Checkout {
        let checkout = Checkout { dir: TempDir::new().unwrap(), ports: PORTS.map(|_| free_port()) };
        let path = |name: &str| checkout.dir.path().join(name);
        fs::write(path("config.toml"), checkout.with_ports(CONFIG)).unwrap();
        fs::create_dir_all(path("target/release")).unwrap();
        symlink(AIKV, path("aikv")).unwrap();
        symlink(AIKV, path("target/release/aikv")).unwrap();
        checkout
    }

    fn with_ports(&self, text: &str) -> String {
        let replace = |word: &str| {
            let number = word.trim_end_matches(|c: char| !c.is_ascii_digit());
            match PORTS.iter().position(|port| *port == number) {
                Some(index) => format!("{}{}", self.ports[index], &word[number.len()..]),
                None => word.to_owned(),
            }
        };
        text.split_inclusive(|c: char| !c.is_ascii_digit()).map(replace).collect()
    }

    /// Returns a shell for `line`, in which `aikv` is installed and `redis-cli` has the default port.
    fn command(&self, line: &str) -> Command {
        let setup = r#"PATH=$PWD:$PATH; redis-cli() { command redis-cli -p 6379 "$@"; }"#;
        let mut command = Command::new("bash");
        command.current_dir(self.dir.path()).arg("-ec").arg(self.with_ports(&format!("{setup}\n{line}")));
        command
    }

    #[track_caller]
    fn expect(&self, line: &str, output: &str) {
        assert_contains(&run(&mut self.command(line)).text, &self.with_ports(output));
    }

    /// Starts the server on `PORTS[index]`. The default cluster port could belong to another test.
    fn start(&self, line: &str, index: usize) -> ServerProcess {
        assert_contains(GUIDE, line);
        let mut command = self.command(&format!("exec env {line} --cluster-port {}", free_port()));
        let ready_count = || read_log(self.dir.path()).matches("Ready to accept").count();
        let before = ready_count();
        let mut server = ServerProcess::spawn(&mut command, self.dir.path(), self.ports[index]);
        wait_until(line, || {
            assert!(server.child.try_wait().unwrap().is_none(), "{line}: {}", server.log());
            ready_count() > before
        });
        server
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn startup_commands_work_in_the_checkout() {
    let checkout = Checkout::new();
    let mut first = checkout.start("./target/release/aikv", 0);
    checkout.expect("redis-cli SET mykey hello", "OK");
    checkout.expect("./aikv --config config.toml 2>&1 | head -100", "Address already in use");

    let mut second = checkout.start("./aikv --port 6380", 1);
    assert_contains(&second.log(), &checkout.with_ports("starts empty. The data of port 6379 is in"));
    assert_contains(&second.log(), "Metrics disabled");
    checkout.expect("redis-cli -p 6380 FLUSHALL", "OK");
    second.shut_down(b"SAVE");

    checkout.expect("mkdir -p ./data; chmod 755 ./data; ls -la ./data", "6379");
    assert_eq!(fs::metadata(checkout.dir.path().join("data")).unwrap().permissions().mode() & 0o777, 0o755);
    checkout.expect("./aikv check config config.toml", "is valid");
    checkout.expect("./aikv --version", "AiKv");
    checkout.expect("./aikv status 127.0.0.1:6379", "standalone: OK");
    first.shut_down(b"SAVE");

    let mut server = checkout.start("RUST_LOG=debug ./aikv --config config.toml", 0);
    checkout.expect("redis-cli -h 127.0.0.1 -p 6379 GET mykey", "hello");
    assert_contains(&server.log(), "DEBUG aikv: New connection from 127.0.0.1:");
    server.shut_down(b"SAVE");

    // The first edition restores by emptying the directory and extracting an archive into it.
    let restore = |archive: &str| {
        let script = format!("rm -rf data/6379/*; tar -xzf {archive} -C data/6379/");
        assert!(run(&mut checkout.command(&script)).is_success);
        checkout.start("./aikv", 0)
    };
    checkout
        .expect("tar -czf backup.tar.gz -C data/6379 .; tar -czf nested.tar.gz -C data 6379; ls", "nested");
    assert_eq!(key_count(&restore("backup.tar.gz")), 1);
    assert_contains(&restore("nested.tar.gz").log(), &checkout.with_ports("data/6379/6379 has data files"));
    checkout.expect("./aikv restore nested.tar.gz", "Restored 1 key ");
    assert_eq!(key_count(&checkout.start("./aikv", 0)), 1);
}

#[test]
#[ignore = "needs redis-cli, redis-benchmark"]
fn diagnostic_commands_work_in_the_checkout() {
    let checkout = Checkout::new();
    let server = checkout.start("./aikv", 0);
    let mut monitor = server.connect();
    assert_eq!(monitor.inline("MONITOR"), "+OK");
    let commands = [
        ("SET mykey \"hello\"", "OK"),
        ("LPUSH mykey \"world\"", "WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("TYPE mykey", "string"),
        ("SET key", "ERR wrong number of arguments for 'set' command"),
        ("EXISTS mykey", "1"),
        ("TTL mykey", "-1"),
        ("KEYS '*'", "mykey"),
        ("-c -h 127.0.0.1 -p 6379 GET mykey", "hello"),
        ("CLIENT LIST | wc -l", "2"),
        ("INFO clients", "connected_clients:"),
        ("CONFIG SET slowlog-log-slower-than 0", "OK"),
        ("SLOWLOG GET 10", "slowlog-log-slower-than"),
        ("INFO commandstats", "cmdstat_set:"),
        ("INFO memory", "used_memory_human:"),
        ("--bigkeys", "Biggest string found"),
        ("DEBUG OBJECT mykey", "encoding:embstr"),
        ("INFO keyspace", "db0:keys=1,"),
        ("DBSIZE", "1"),
        ("SCAN 0 COUNT 1000", "mykey"),
        ("CONFIG SET loglevel debug", "OK"),
        ("INFO", "redis_version:"),
        ("CONFIG SET slowlog-log-slower-than 10000", "OK"),
        ("CONFIG SET loglevel info", "OK"),
    ];
    for (command, output) in commands {
        checkout.expect(&format!("redis-cli {command}"), output);
    }
    assert_contains(&format!("{:?}", monitor.read()), "mykey");
    drop(monitor);
    checkout.expect("redis-benchmark -h 127.0.0.1 -p 6379 -t ping -n 10000 -q", "requests per second");
    assert_contains(
        &server.log(),
        &checkout.with_ports("INFO  aikv: Starting AiKv server on 127.0.0.1:6379"),
    );
}

#[test]
#[ignore = "needs redis-cli"]
fn servers_without_a_configuration_file_share_the_checkout_and_form_a_cluster() {
    let checkout = Checkout::new();
    fs::remove_file(checkout.dir.path().join("config.toml")).unwrap();
    let start =
        |index: usize| checkout.start(&format!("aikv --host 127.0.0.1 --port {}", PORTS[index]), index);
    let servers = [0, 1].map(start);
    checkout.expect("redis-cli SET mykey first; redis-cli -p 6380 SET mykey second", "OK\nOK");
    drop(servers);
    let servers = [1, 0].map(start);
    checkout.expect("redis-cli GETDEL mykey; redis-cli -p 6380 GETDEL mykey", "first\nsecond");
    drop(servers);
    let mut nodes = form_cluster(&checkout);
    for index in [0, 2] {
        nodes[index].kill();
        nodes[index] = start(index);
        let get = "redis-cli -c GET mykey";
        wait_until(get, || run(&mut checkout.command(get)).text.contains("hello"));
    }
}

fn form_cluster(checkout: &Checkout) -> [ServerProcess; 3] {
    let start =
        |index: usize| checkout.start(&format!("aikv --host 127.0.0.1 --port {}", PORTS[index]), index);
    let nodes = [0, 1, 2].map(start);
    checkout.expect("redis-cli -p 6379 CLUSTER MEET 127.0.0.1 6380", "OK");
    checkout.expect("redis-cli -p 6379 CLUSTER MEET 127.0.0.1 6381", "OK");
    checkout.expect("redis-cli -p 6380 CLUSTER MEET 127.0.0.1 6379", "OK");
    // The first edition assigns each slot with its own process. Three per node suffice here.
    for (port, first, last) in [(6379, 0, 5460), (6380, 5461, 10922), (6381, 10923, 16383)] {
        let (cli, rest) = (format!("redis-cli -p {port} CLUSTER"), first + 3);
        let each = format!("for i in $(seq {first} {}); do {cli} ADDSLOTS $i; done", rest - 1);
        checkout.expect(&format!("{each}; {cli} ADDSLOTSRANGE {rest} {last}"), "OK\nOK\nOK\nOK\n");
    }
    let wait_for = |line: &str, output: &str| {
        wait_until(line, || run(&mut checkout.command(line)).text.contains(output));
    };
    wait_for("redis-cli -p 6379 CLUSTER INFO", "cluster_state:ok");
    checkout.expect("redis-cli -p 6379 INFO cluster", "cluster_enabled:1");
    checkout.expect("redis-cli -p 6379 CLUSTER NODES | grep -c master", "3");
    checkout.expect("redis-cli -p 6379 CLUSTER SETSLOT 5000 STABLE", "OK");
    wait_for("redis-cli -c -h 127.0.0.1 -p 6379 SET mykey hello", "OK");
    checkout.expect("redis-cli GET mykey", "MOVED 14687 127.0.0.1:6381");
    nodes
}

#[test]
#[ignore = "needs redis-cli"]
fn three_node_cluster_works_in_the_checkout() {
    let checkout = Checkout::new();
    let mut nodes = form_cluster(&checkout);
    assert_eq!(nodes[2].connect().inline("CONFIG REWRITE"), "+OK");
    nodes[2].kill();
    let log_start = nodes[2].log().len();
    // CONFIG REWRITE has stored the node's options, so its next start needs none.
    let mut command = checkout.command("exec ./aikv");
    let node = ServerProcess::spawn(&mut command, checkout.dir.path(), checkout.ports[2]);
    wait_until("the key", || run(&mut checkout.command("redis-cli -c GET mykey")).text.contains("hello"));
    let log = node.log();
    assert_contains(&log[log_start..], "Running mode=cluster");
    assert!(!log[log_start..].contains("mode=standalone") && !log.contains("Flushing old data"), "{log}");
}
