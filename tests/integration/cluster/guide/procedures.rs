//! Runs the procedures for clusters that were formed from seeds, while a client writes: the `bash` blocks of
//! `docs/guides/high-availability.md`, and the `bash seeds` blocks of the two cluster guides.

use super::{Block, GUIDE, Sandbox, blocks, call, text};
use crate::cluster::ha::ok;
use crate::cluster::harness::call_unless;
use aikv_sys::util::rng::test_size;
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, wait_until};
use std::time::Duration;

const HA_GUIDE: &str = include_str!("../../../../docs/guides/high-availability.md");
const TLS_GUIDE: &str = include_str!("../../../../docs/guides/tls.md");

struct Operator {
    sandbox: Sandbox,
    blocks: Vec<Block>,
    /// The ports to which the client connects.
    ports: Vec<u16>,
    acknowledged_keys: Vec<String>,
}

impl Operator {
    /// Creates the cluster of the section `heading`. Clients use the ports of the nodes plus `port_offset`.
    fn start(heading: &str, port_offset: u16) -> Operator {
        let guides = [blocks(GUIDE, "bash seeds"), blocks(HA_GUIDE, "bash"), blocks(TLS_GUIDE, "bash")];
        let (sandbox, blocks) = (Sandbox::new(), guides.into_iter().flatten().collect());
        let ports = (1..=3).map(|node| sandbox.port(node) + port_offset).collect();
        let operator = Operator { sandbox, blocks, ports, acknowledged_keys: Vec::new() };
        operator.run(&operator.section(heading).join("\n"));
        operator
    }

    fn section(&self, heading: &str) -> Vec<String> {
        println!("{heading}");
        let blocks = self.blocks.iter().filter(|block| block.heading == heading);
        let scripts: Vec<String> = blocks.map(|block| block.script.clone()).collect();
        assert!(!scripts.is_empty(), "no commands under: {heading}");
        scripts
    }

    /// Runs a script with the functions and variables of the earlier ones.
    fn run(&self, script: &str) -> String {
        let save = "(declare -f; declare -p nodes shards) > session";
        self.sandbox.run(&format!("shards=; touch session; . ./session\n{script}\n{save}"))
    }

    fn call(&self, args: &[&[u8]]) -> Option<Reply> {
        call(&self.ports, &mut self.ports[0].clone(), args)
    }

    fn run_under_load(&mut self, script: &str) {
        let mut keys = std::mem::take(&mut self.acknowledged_keys);
        std::thread::scope(|scope| {
            let shell = scope.spawn(|| self.run(script));
            while !shell.is_finished() {
                let key = format!("key{}", keys.len());
                // A procedure can end by stopping the servers, so a write is only retried while it runs.
                let (set, mut port) = ([b"SET", key.as_bytes(), key.as_bytes()], self.ports[0]);
                if call_unless(|| shell.is_finished(), &self.ports, &mut port, &set) == Some(ok()) {
                    keys.push(key);
                }
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        self.acknowledged_keys = keys;
    }

    fn follow(&mut self, heading: &str) {
        self.run_under_load(&self.section(heading).join("\n"));
    }

    /// Answers the question of the cutover. `stop` must end the old server, on which the client then waits.
    fn move_from_redis(&mut self, stop: &str) {
        self.run_under_load(&format!("{} --yes\n{stop}", self.section("Move from Redis")[0]));
    }

    fn check_keys(&self) {
        assert!(!self.acknowledged_keys.is_empty());
        for key in &self.acknowledged_keys {
            wait_until(key, || self.call(&[b"GET", key.as_bytes()]) == Some(Reply::Text(key.clone())));
        }
    }

    /// Waits until `count` Raft groups tolerate a failure and match `part`.
    fn wait_for_groups(&self, count: usize, part: &str) {
        wait_until(part, || {
            let groups = text(self.sandbox.command(1, "CLUSTER RAFT"));
            groups.lines().filter(|line| line.contains(part) && !line.ends_with("tolerated=0")).count()
                == count
        });
    }

    /// Rotates everything on the nodes 1 to `size`. `acl_ports` receive the ACL commands.
    fn rotate(&mut self, size: u16, acl_ports: &str) {
        let [secret, password, certificates] = &self.section("Rotate secrets and certificates")[..] else {
            panic!("expected three blocks");
        };
        self.run_under_load(secret);
        // Only nodes that have the new secret admit the replacement.
        self.follow("Replace a node");

        let add_user = "for port in $ports; do redis-cli -p $port ACL SETUSER app on '>old-password'; done";
        self.run_under_load(&format!("ports='{acl_ports}'; {add_user}\n{password}"));
        let accepts = |node, password| self.sandbox.command(node, &format!("AUTH app {password}")) == ok();
        wait_until("the new password", || {
            (1..=size).all(|node| accepts(node, "new-password") && !accepts(node, "old-password"))
        });

        // RSA keys take long to generate.
        let create = self.section("Create certificates")[0].replace("rsa:2048", "ed25519");
        self.run(&format!("{create}\nmv tls new\n{create}"));
        let files =
            "tls-cert-file ../tls/server.crt tls-key-file ../tls/server.key tls-ca-cert-file ../tls/ca.crt";
        let tls_ports: Vec<u16> = (0..size).map(|_| free_port()).collect();
        for (node, port) in (1..).zip(&tls_ports) {
            assert_eq!(self.sandbox.command(node, &format!("CONFIG SET {files} tls-port {port}")), ok());
        }
        self.run("for n in $nodes; do redis-cli -p 700$n CONFIG SET tls-cluster yes; done");
        self.run_under_load(certificates);
        // A restarted node has only the new files, and needs new connections to the others.
        std::fs::write(self.sandbox.dir.path().join("tls-port"), tls_ports[1].to_string()).unwrap();
        self.run_under_load(
            "export AIKV_TLS_CLUSTER=yes AIKV_TLS_PORT=$(cat tls-port) AIKV_TLS_CA_CERT_FILE=../new/ca.crt \
             AIKV_TLS_CERT_FILE=../new/server.crt AIKV_TLS_KEY_FILE=../new/server.key
             stop_node 2; start_node 2; aikv status 127.0.0.1:7002 --wait 300",
        );
    }
}

#[test]
#[ignore = "needs redis-cli, curl, openssl"]
fn sharded_cluster_grows_shrinks_and_rotates_as_written() {
    let mut operator = Operator::start("Start from seeds", 0);
    operator.follow("Add a shard");
    operator.wait_for_groups(4, " slots=4096 ");
    operator.follow("Remove a shard");
    operator.wait_for_groups(3, " slots=546");
    operator.run("start_node 7; until curl -s 127.0.0.1:9007/readyz | grep forgotten; do sleep 0.1; done");
    if test_size(false, true) {
        operator.rotate(6, "7001 7002 7003 7004 7005 7006");
    }
    assert!(operator.sandbox.reports(1, "CLUSTER INFO", "cluster_known_nodes:6"));
    operator.check_keys();
}

#[test]
#[ignore = "needs redis-cli, curl, openssl"]
fn ha_mode_grows_shrinks_recovers_and_rotates_as_written() {
    let mut operator = Operator::start("Quick start", 1000);
    for (script, voters) in operator.section("Add or remove nodes").iter().zip([" voters=5 ", " voters=3 "]) {
        operator.run_under_load(script);
        operator.wait_for_groups(2, voters);
    }

    wait_until("the survivor to have all writes", || {
        operator.sandbox.reports(
            1,
            "INFO keyspace",
            &format!("keys={},", operator.run("redis-cli -p 6381 DBSIZE").trim()),
        )
    });
    for node in [2, 3] {
        operator.sandbox.kill(node);
    }
    operator.run("rm -r n2 n3");
    wait_until("the outage", || operator.sandbox.reports(1, "INFO raft", "raft_has_leader:0"));
    operator.follow("Recover from the loss of a majority");

    let restore = operator.section("Start an HA cluster from an RDB file").join("\n");
    operator.run(&format!("echo REDIS0011 > backup.rdb\n{restore}"));
    assert!(!operator.sandbox.dir.path().join("old").exists(), "a damaged backup replaced the cluster");
    operator.run(&format!("redis-cli -p 6381 --rdb backup.rdb\n{restore}\ntest -d old/n1"));

    operator.rotate(3, "6381");
    operator.check_keys();
}

#[test]
#[ignore = "needs redis-8, redis-cli, curl"]
fn data_moves_from_redis_into_ha_mode_and_back_as_written() {
    move_into_ha_mode_and_back(&aikv_testkit::reference("redis-8"));
}

#[test]
#[ignore = "needs redis-cli, curl"]
fn data_moves_from_standalone_aikv_into_ha_mode_and_back_as_written() {
    move_into_ha_mode_and_back("aikv");
}

fn move_into_ha_mode_and_back(program: &str) {
    let mut operator = Operator::start("Quick start", 1000);
    let start_redis = format!(
        "rm -f dump.rdb; ('{program}' --port 6389 --repl-diskless-sync-delay 0 > redis.log &)
         until redis-cli -p 6389 PING 2>&1 | grep -q PONG; do sleep 0.1; done"
    );
    let redis = vec![operator.sandbox.port(9) + 1000];
    operator.run(&format!("redis-cli -p 6381 FLUSHALL\n{start_redis}\nredis-cli -p 6389 -n 5 SET other 1"));
    let service = std::mem::replace(&mut operator.ports, redis.clone());
    operator.move_from_redis("redis-cli -p 6389 SHUTDOWN");
    operator.ports = service;
    operator.check_keys();

    operator.run(&start_redis);
    operator.follow("Go back to Redis");
    operator.ports = redis;
    operator.check_keys();
    assert_eq!(operator.run("redis-cli -p 6389 -n 5 INCR other").trim(), "2");
}

/// Takes a number and the Sentinel ports. Adds the next 30 numbers to a set, and checks that it has the
/// earlier ones too. With `KILL`, kills the master in the middle.
const SENTINEL_CLIENT: &str = "
import os, redis, sys, time
master = redis.Sentinel([('127.0.0.1', int(port)) for port in sys.argv[2:]]).master_for('mymaster')
first = int(sys.argv[1])
for number in range(first, first + 30):
    if number == first + 15 and 'KILL' in os.environ:
        os.kill(master.info()['process_id'], 9)
    while True:
        try:
            master.sadd('numbers', number)
            break
        except redis.ConnectionError:
            time.sleep(0.1)
assert master.scard('numbers') == first + 30
";

#[test]
#[ignore = "needs redis-8, redis-cli, curl, redis-py"]
fn application_moves_from_sentinel_as_written_and_survives_a_crash() {
    let (mut operator, redis) = (Operator::start("Quick start", 1000), aikv_testkit::reference("redis-8"));
    std::fs::write(operator.sandbox.dir.path().join("app.py"), SENTINEL_CLIENT).unwrap();
    operator.run(&format!(
        "redis-cli -p 6381 FLUSHALL
         start() {{ ('{redis}' \"$@\" >> redis.log &) }}
         start --port 6389 --repl-diskless-sync-delay 0
         for port in 6387 6388; do start --port $port --dbfilename $port.rdb --replicaof 127.0.0.1 6389; done
         until redis-cli -p 6389 INFO 2>&1 | grep -q slave1.*online; do sleep 0.1; done
         for port in 26387 26388 26389; do
             echo sentinel monitor mymaster 127.0.0.1 6389 2 > $port.conf
             start $port.conf --sentinel --port $port
             until redis-cli -p $port INFO 2>&1 | grep -q slaves=2; do sleep 0.1; done
         done
         /usr/bin/python3 app.py 0 26387 26388 26389"
    ));
    let service = std::mem::replace(&mut operator.ports, vec![operator.sandbox.port(9) + 1000]);
    let [before, after] = &operator.section("Move the data")[..] else { panic!("expected two blocks") };
    operator.run(before);
    operator.move_from_redis(after);
    operator.run("KILL=1 /usr/bin/python3 app.py 30 26381 26382 26383");
    operator.ports = service;
    operator.check_keys();
}
