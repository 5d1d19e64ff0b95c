//! The addresses that a node reports to clients, the comparison of its settings with another shard, and the
//! memory of its Raft entries.

use super::aof::query;
use super::routing::{client, node, route_line};
use crate::rejection::Rejection;
use crate::scripting::functions::RestorePolicy;
use crate::testing::TestServer;
use aikv_clients::client::ConnInfo;
use aikv_cluster::health::SettingDigests;
use aikv_cluster::ids::{MemberId, NodeId, SlotRange};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::topology::{ClientAddress, JoiningNode, Topology, TopologyChange};
use aikv_sys::alloc;
use aikv_sys::util::hash_slot::SLOTS;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Returns the primary of slot 0. Node "b" has the other slots, "empty" has none, and "replica" is in the
/// server's shard.
fn sharded_node() -> TestServer {
    let mut server = node();
    let cluster = server.cluster.expect_node();
    let mut topology =
        Topology::single_node(JoiningNode::example(cluster.my_id(), 1, vec![SlotRange::new(0, 0)]));
    let primary_id = cluster.my_id().clone();
    for change in [
        TopologyChange::AddNode(JoiningNode::example("b", 2, vec![SlotRange::new(1, SLOTS - 1)])),
        TopologyChange::AddNode(JoiningNode::example("empty", 3, Vec::new())),
        TopologyChange::AddNode(JoiningNode::example("replica", 4, Vec::new())),
        TopologyChange::AddReplica { node_id: "replica".into(), primary_id, member_id: MemberId(7) },
    ] {
        topology.apply(topology.version + 1, &change).unwrap();
    }
    cluster.set_topology(Arc::new(topology));
    server
}

#[test]
fn client_address_depends_on_the_connection() {
    let mut server = sharded_node();
    for node in server.cluster.expect_node().topology_mut().nodes.values_mut() {
        node.address.tls_port = 7001;
        node.client_address = ClientAddress {
            ipv4: "192.0.2.1".into(),
            ipv6: "2001:db8::1".into(),
            port: 81,
            tls_port: 82,
            ..ClientAddress::default()
        };
    }
    for (addr, is_tls, ip, port) in
        [("127.0.0.1:1", false, "192.0.2.1", 81), ("[::1]:1", true, "2001:db8::1", 82)]
    {
        let mut routed = client();
        routed.conn = ConnInfo { addr: addr.to_owned(), is_tls, is_local: true, ..ConnInfo::default() };
        let Err(Rejection::Error(moved)) = route_line(&mut server, &routed, "GET a") else {
            panic!("served")
        };
        assert_eq!(moved.as_bytes(), format!("MOVED 15495 {ip}:{port}").as_bytes());
        let index = server.accept(std::mem::take(&mut routed.conn)).unwrap();
        for subcommand in ["NODES", "SLOTS", "SHARDS", &format!("REPLICAS {}", "a".repeat(40))] {
            let reply = server.request(index, &format!("CLUSTER {subcommand}"));
            assert!(reply.contains(ip) && reply.contains(&format!(":{port}")), "{reply}");
            assert!(!reply.contains("10.0.0.1") && !reply.contains(":700"), "{reply}");
        }
        assert!(server.request(index, "CLUSTER NODES INTERNAL").contains("\nb 10.0.0.1:700"));
    }
    assert!(query(&mut server, "CLUSTER NODES OTHER").starts_with("-ERR"));
    assert!(query(&mut server, "CONFIG SET cluster-announce-client-ipv4 ::1").contains("Invalid IPv4"));
    assert!(query(&mut server, "CONFIG SET cluster-announce-client-ipv6 host").contains("Invalid IPv6"));
}

#[test]
fn client_address_is_announced() {
    let mut server = sharded_node();
    assert_eq!(query(&mut server, "CONFIG SET cluster-announce-client-port 81"), "+OK\r\n");
    let is_proposed = server.cluster.expect_node().take_outbox().iter().any(|request| {
        matches!(request, ClusterRequest::Propose { change: TopologyChange::SetClientAddress { .. }, .. })
    });
    assert!(is_proposed);
}

/// Lets ten seconds pass, and returns the settings that the server sends, by receiver.
fn sent_settings(server: &mut TestServer) -> BTreeMap<NodeId, SettingDigests> {
    server.advance_ms(10_000);
    server.begin_iteration();
    server.if_node(|node, ctx| node.settings_cron(ctx));
    let settings = |request| match request {
        ClusterRequest::Send { to, message: ClusterMessage::Settings(digests) } => Some((to, digests)),
        _ => None,
    };
    server.cluster.expect_node().take_outbox().into_iter().filter_map(settings).collect()
}

#[test]
fn primaries_compare_the_settings_that_all_shards_need() {
    let mut server = sharded_node();
    let theirs = sent_settings(&mut server);
    query(&mut server, "CONFIG SET maxmemory-policy allkeys-lru hash-max-listpack-value 9");
    query(&mut server, "ACL SETUSER app");
    server.config.renamed_commands.push(("keys".to_owned(), String::new()));
    let code = b"#!lua name=a\nredis.register_function('f', function() end)";
    server.scripting.scripts.functions.load(code, RestorePolicy::Append, || false).unwrap();
    for _ in 0..20 {
        sent_settings(&mut server);
        let now = server.time.now.mono();
        for (peer, digests) in &theirs {
            server.cluster.expect_node().on_settings(peer.clone(), digests, now);
        }
    }
    for (peer, expected) in [
        ("b", "functions maxmemory-policy rename-command users"),
        ("empty", "maxmemory-policy rename-command users"),
        ("replica", "functions hash-max-listpack-value maxmemory-policy rename-command users"),
    ] {
        let differences = server.cluster.expect_node().setting_differences().iter();
        let names: Vec<_> =
            differences.filter(|it| it.node_id == NodeId::from(peer)).map(|it| &it.setting[..]).collect();
        assert_eq!(names.join(" "), expected);
    }
}

#[test]
fn order_of_passwords_and_renamed_commands_is_not_compared() {
    let [first, second] =
        [("a", "b", ["keys", "SAVE"]), ("b", "a", ["save", "keys"])].map(|(x, y, names)| {
            let mut server = sharded_node();
            assert_eq!(query(&mut server, &format!("ACL SETUSER app >{x} >{y}")), "+OK\r\n");
            server.config.renamed_commands = names.map(|name| (name.to_owned(), String::new())).into();
            sent_settings(&mut server)
        });
    assert!(!first.is_empty() && first == second);
}

#[test]
fn submitting_parallel_writes_copies_one_entry_at_a_time() {
    let mut server = node();
    let sink = server.cluster.expect_primary_term().sink();
    for _ in 0..24 {
        server.repl_stream.append_control_command(&[b"PING", &vec![0; 1_000_000]]);
    }
    assert!(alloc::control_action(c"thread.peak.reset"));
    server.submit_executed_writes();
    assert_eq!(server.repl_stream.read_offset(sink), server.repl_stream.end_offset());
    let peak_bytes = alloc::control_value(c"thread.peak.read").unwrap();
    assert!(peak_bytes < 8_000_000, "{peak_bytes}");
}
