//! The move from HA mode to a sharded cluster, and back.

use super::machines::{Machines, Node, node};
use super::operator::{Application, WAIT};
use super::pages::{assert_output, config, cutover, steps};
use super::sharded::{NODES, start_from_seeds};
use crate::cluster::ha::ok;
use regex::Regex;

const SERVICE: [Node; 3] = [node(11, 6379), node(12, 6379), node(13, 6379)];
const CREATE_APPLICATION: &str = r#"
redis-cli -e ACL SETUSER app on '>app-password' '~*' +@read +@write +@scripting
redis-cli -e FUNCTION LOAD $'#!lua name=lib\nredis.register_function("f", function() return "called" end)'
redis-cli -e FT.CREATE names PREFIX 1 user: SCHEMA name TEXT
redis-cli -e HSET user:1 name ada
redis-cli -e RPUSH {jobs}:new first second"#;

fn start_empty_ha_cluster(machines: &Machines) {
    let [_, start, _] = steps("Set up three machines");
    for Node { machine, .. } in SERVICE {
        machines.configure(machine, &config("toml", "Set up three machines").replace("db-", "db-1"));
        machines.run(machine, &format!("rm -rf /var/lib/aikv\n{start}"));
    }
    machines.run(11, WAIT);
}

/// Returns the nodes in the order that a cutover has printed, and checks that their roles are right.
fn stop_order(machines: &Machines, output: &str, leaders: usize) -> Vec<Node> {
    let line = Regex::new(r"(?m)^ +127\.0\.0\.(\d+):\d*(\d) \(").unwrap();
    let parse =
        |[machine, digit]: [&str; 2]| node(machine.parse().unwrap(), 7000 + digit.parse::<u16>().unwrap());
    let nodes: Vec<Node> = line.captures_iter(output).map(|found| parse(found.extract().1)).collect();
    for (index, node) in nodes.iter().rev().enumerate() {
        assert_eq!(machines.reports(*node, "INFO replication", "role:master"), index < leaders, "{output}");
    }
    nodes
}

fn check_application(machines: &Machines, application: &Application<'_>, servers: &[Node], job: &str) {
    application.check_keys();
    application.assert_reply("LMOVE {jobs}:new {jobs}:done LEFT LEFT", job);
    application.assert_reply("FCALL f 1 key", "called");
    assert!(machines.reports(servers[0], "FT.SEARCH names ada", "user:1"));
    assert!(servers.iter().all(|server| machines.command(*server, "AUTH app app-password") == ok()));
}

#[test]
#[ignore = "needs redis-cli, openssl"]
fn application_moves_from_ha_mode_to_shards_and_back_as_written() {
    let machines = &Machines::new();
    start_from_seeds(machines);
    start_empty_ha_cluster(machines);
    machines.run(11, CREATE_APPLICATION);
    let mut application = Application::new(machines, &SERVICE);
    assert!(application.write_key());
    application.write_during(|| {
        let [permit, copy_users, disable] = steps("Move from HA mode");
        let import = cutover("ha-1:6379", "db-1:7000");
        let output = machines.run(1, &format!("{permit}\n{copy_users}\n{import}"));
        assert_output("Move from HA mode", &output);
        let nodes = stop_order(machines, &output, 1);
        assert_eq!(nodes.len(), SERVICE.len());
        for node in nodes {
            machines.run(node.machine, disable);
        }
    });
    application.switch_to(&NODES);
    check_application(machines, &application, &NODES, "first");
    machines.run(1, "redis-cli -e -p 7000 --user app --pass app-password CLUSTER SLOTS");

    start_empty_ha_cluster(machines);
    application.write_during(|| {
        let [copy_users, disable] = steps("Go back to HA mode");
        let output = machines.run(1, &format!("{copy_users}\n{}", cutover("db-1:7000", "ha-1:6379")));
        assert!(!output.contains("CONFIG REWRITE"), "a service port replicates the users");
        let nodes = stop_order(machines, &output, 3);
        assert_eq!(nodes.len(), NODES.len());
        for Node { machine, port } in nodes {
            machines.run(machine, &disable.replace("7000", &port.to_string()));
        }
    });
    application.switch_to(&SERVICE);
    check_application(machines, &application, &SERVICE, "second");
}
