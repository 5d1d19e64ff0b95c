//! Tests of CONFIG SET on a running server.

use super::aof::{TestEnv, query};
use aikv_cluster::topology::{NodeAddress, TopologyChange};
use aikv_config::Config;
use std::io::ErrorKind;

#[test]
fn rejected_config_set_has_no_side_effects() {
    let mut env = TestEnv::new(&[("slowlog-log-slower-than", "0"), ("repl-backlog-size", "1mb")]);
    let bystander = env.client();
    env.send(bystander, &[&format!("SET a {}", "x".repeat(200_000)), "GET a"]);
    env.server.env.listen_check = |_, _| Err(ErrorKind::AddrInUse.into());
    for change in
        ["maxmemory-clients 128kb port 7201", "slowlog-max-len 0 port 7201", "port 7201 slowlog-max-len 0"]
    {
        assert!(query(&mut env.server, &format!("CONFIG SET {change}")).starts_with("-ERR"), "{change}");
    }
    assert!(env.take_output(bystander).len() > 200_000);
    assert_ne!(query(&mut env.server, "SLOWLOG LEN"), ":0\r\n");
    assert!(query(&mut env.server, "CONFIG GET slowlog-max-len").ends_with("\r\n128\r\n"));
    env.server.env.listen_check = |_, _| Ok(());
    assert_eq!(query(&mut env.server, "CONFIG SET slowlog-max-len 0 port 7201"), "+OK\r\n");
    assert_eq!(query(&mut env.server, "SLOWLOG LEN"), ":0\r\n");
}

/// A node proposes its configured address until the topology contains that address. If encoding and decoding
/// changed the address, the two would never match, and the node would keep proposing forever.
#[test]
fn every_accepted_announce_address_round_trips() {
    for name in ["", "-", "--", ".", "a.b"] {
        for option in ["cluster-announce-ip", "cluster-announce-hostname"] {
            let mut config = Config::default();
            let _result = config.set(&[(option.as_bytes(), name.as_bytes())]);
            let (host, hostname) = (config.cluster_announce_ip, config.cluster_announce_hostname);
            let change = TopologyChange::SetAddress {
                node_id: ("a".to_owned()).into(),
                address: NodeAddress { host, hostname, ..NodeAddress::default() },
            };
            assert_eq!(TopologyChange::decode(&change.encode()), Some(change), "{option} {name}");
        }
    }
}
