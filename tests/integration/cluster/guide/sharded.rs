//! The procedures for a sharded cluster.

use super::machines::{Machines, Node, node};
use super::operator::{Application, CRASH, Mode::Sharded, WAIT, rotate, wait_for_groups};
use super::pages::{assert_output, config, step, steps};
use crate::cluster::harness::text;
use aikv_sys::util::rng::test_size;
use aikv_testkit::{Reply, wait_until};

/// `redis-cli --cluster create` makes the first three the primaries.
pub const NODES: [Node; 6] =
    [node(1, 7000), node(2, 7000), node(3, 7000), node(1, 7001), node(2, 7001), node(3, 7001)];
const START: &str = "systemctl start aikv";

fn write_unit(machines: &Machines, Node { machine, port }: Node, overrides: &str) {
    let environment = config("ini", "Prepare the machines").split_once("Environment=").unwrap().1;
    let environment = environment.replace("%i", &port.to_string());
    machines.write(machine, &format!("aikv@{port}.env"), &format!("{environment} {overrides}"));
}

fn prepare(machines: &Machines, machine: u8, seeds: &str) {
    machines.configure(machine, &format!("{}\n{seeds}", config("toml", "Prepare the machines")));
    for port in [7000, 7001] {
        write_unit(machines, node(machine, port), "");
    }
}

/// Returns the output of the status.
pub fn start_from_seeds(machines: &Machines) -> String {
    let [create_secret, start, status] = steps("Start from seeds");
    machines.run(1, create_secret);
    for machine in 1..=3 {
        prepare(machines, machine, config("toml", "Start from seeds"));
        machines.run(machine, start);
    }
    machines.run(1, status)
}

#[test]
#[ignore = "needs redis-cli, curl, openssl"]
fn cluster_grows_shrinks_and_rotates_as_written() {
    let (machines, seeds) = (&Machines::new(), config("toml", "Start from seeds"));
    assert_output("Start from seeds", &start_from_seeds(machines));

    Sharded.run(machines, NODES[0], step("Change users and options"));
    assert!(machines.reports(NODES[5], "CONFIG GET cluster-consistent-reads", "yes"));

    let mut application = Application::new(machines, &NODES);
    application.write_during(|| {
        let [start, rebalance] = steps("Add a shard");
        for machine in [4, 5] {
            prepare(machines, machine, &seeds.replace("cluster_shards = 3", "cluster_shards = 4"));
            machines.run(machine, start);
        }
        assert!(machines.reports(node(5, 7000), "ACL USERS", "app"));
        assert!(machines.reports(node(5, 7000), "INFO memory", "maxmemory_percent:35"));
        machines.run(1, &format!("{rebalance} --dry-run"));
        assert_output("Add a shard", &machines.run(1, rebalance));
        wait_for_groups(machines, 4, " slots=4096 ");

        let [drain, remove] = steps("Remove a shard");
        machines.run(1, drain);
        for machine in [5, 4] {
            machines.run(machine, remove);
        }
        wait_for_groups(machines, 3, " slots=546");
    });
    machines.run(4, "systemctl start aikv@7000");
    machines.run(4, "until curl -s db-4:27000/readyz | grep forgotten; do sleep 0.1; done");
    if test_size(false, true) {
        application.write_during(|| rotate(machines, Sharded, &NODES));
    }
    assert!(machines.reports(NODES[0], "CLUSTER INFO", "cluster_known_nodes:6"));
    application.check_keys();
}

#[test]
#[ignore = "needs redis-cli"]
fn cluster_without_seeds_starts_and_recovers_as_written() {
    let machines = &Machines::new();
    for machine in 1..=3 {
        prepare(machines, machine, "");
        machines.run(machine, "systemctl enable --now aikv@7000 aikv@7001");
    }
    machines.run(1, step("Start without seeds"));
    assert!(NODES[..3].iter().all(|node| machines.reports(*node, "INFO replication", "state=online")));
    let mut application = Application::new(machines, &NODES);
    application.assert_reply("GET greeting", "hello");
    for _ in 0..30 {
        wait_until("a write", || application.write_key());
    }
    // Each procedure starts from the cluster that the previous one leaves.
    for procedure in [
        restart,
        change_addresses,
        start_after_crash,
        start_after_rollback,
        take_over,
        replace_replica,
        move_slots,
        recover_stray_key,
        merge,
    ] {
        procedure(machines);
        application.check_keys();
    }
}

fn run_on_each(machines: &Machines, nodes: &[Node], script: &str) {
    for node in nodes {
        Sharded.run(machines, *node, script);
    }
}

/// Returns the line about `node` in the CLUSTER NODES of `observer`.
fn listing(machines: &Machines, observer: Node, node: Node) -> Option<String> {
    let (nodes, address) = (text(machines.command(observer, "CLUSTER NODES")), machines.address(node));
    nodes.lines().find(|line| line.contains(&format!("{address}@"))).map(str::to_owned)
}

/// Waits until the first three nodes are the primaries again.
fn restore_roles(machines: &Machines) {
    let reports = |node: &Node, state| machines.reports(*node, "INFO replication", state);
    wait_until("all replicas to come online", || {
        NODES.iter().all(|node| reports(node, "state=online") || reports(node, "master_link_status:up"))
    });
    for node in &NODES[..3] {
        wait_until("the original primary", || {
            machines.command(*node, "CLUSTER FAILOVER");
            reports(node, "state=online")
        });
        wait_until("all nodes to know the primary", || {
            NODES.iter().all(|observer| listing(machines, *observer, *node).unwrap().contains("master"))
        });
    }
}

fn restart(machines: &Machines) {
    machines.run(2, step("Restart a node"));
}

fn change_addresses(machines: &Machines) {
    run_on_each(machines, &NODES, CRASH);
    for node in NODES {
        write_unit(machines, node, &format!("AIKV_CLUSTER_PORT={}", node.port + 2));
    }
    run_on_each(machines, &NODES, START);
    let meet = step("Change node addresses");
    for Node { machine, port } in &NODES[1..] {
        machines.run(1, &meet.replace("10.0.0.2 7000", &format!("10.0.0.{machine} {port}")));
    }
    machines.run(1, WAIT);
}

fn start_after_crash(machines: &Machines) {
    let [_, start] = steps("Diagnose an outage");
    Sharded.run(machines, NODES[5], &[CRASH, start, WAIT].join("\n"));
}

fn start_after_rollback(machines: &Machines) {
    Sharded.run(machines, NODES[5], &[CRASH, step("Recover from a disk rollback")].join("\n"));
}

fn take_over(machines: &Machines) {
    restore_roles(machines);
    run_on_each(machines, &NODES[..3], CRASH);
    let takeover = step("Recover from the loss of a majority").replace("-p 7000", "-p 7001");
    run_on_each(machines, &NODES[3..], &takeover);
    wait_until("the cluster to serve", || machines.reports(NODES[3], "CLUSTER INFO", "cluster_state:ok"));
}

fn replace_replica(machines: &Machines) {
    run_on_each(machines, &NODES[..3], START);
    restore_roles(machines);
    let (lost, new) = (NODES[5], node(4, 7000));
    Sharded.run(machines, lost, CRASH);
    prepare(machines, new.machine, "");
    Sharded.run(machines, new, START);
    let line = listing(machines, NODES[0], lost).unwrap();
    let fields: Vec<&str> = line.split(' ').collect();
    machines.run(1, &step("Without seeds").replace("LOST_ID", fields[0]).replace("PRIMARY_ID", fields[3]));
    assert_eq!(listing(machines, NODES[0], lost), None);
    wait_until("the new replica to get keys", || machines.command(new, "DBSIZE") != Reply::Int(0));
}

fn move_slots(machines: &Machines) {
    let [import, export] = steps("Move particular slots");
    machines.run(1, import);
    machines.run(1, export);
    wait_until("both migrations", || machines.reports(NODES[1], "CLUSTER NODES", " 0-1999 "));
}

fn recover_stray_key(machines: &Machines) {
    // Slot 5061 has `bar`. db-1 keeps that key while db-2 takes the slot.
    let application = Application::new(machines, &NODES);
    application.assert_reply("SET bar stray", "OK");
    machines.run(1, "redis-cli -p 7000 CLUSTER DELSLOTS 5061");
    machines.run(2, "redis-cli -p 7000 CLUSTER ADDSLOTS 5061");
    machines.run(1, step("Recover stray keys"));
    application.assert_reply("GET bar", "stray");
}

fn merge(machines: &Machines) {
    for machine in [5, 6] {
        machines.start_standalone(machine, "");
    }
    machines.run(1, step("Turn a standalone server into a node"));
    machines.run(1, step("Merge two clusters"));
    wait_until("the merge", || machines.reports(node(6, 6379), "CLUSTER INFO", "cluster_known_nodes:8"));
}
