//! Routing tests for a cluster node without Raft groups; the tests set the cluster state directly. The tests
//! also call `route` directly, because they cannot use the normal request path. That path reads the slot from
//! the key's hash, which works only after `enable_slot_hashes`. This test process does not call that
//! function.

use super::aof::query;
use crate::cluster::bootstrap::NodeBootstrap;
use crate::cluster::route_error::RouteError;
use crate::rejection::Rejection;
use crate::scripting::ScriptTarget;
use crate::server::Server;
use crate::server::exec::checks::check_route;
use crate::testing::{SEED, START_MS, TestServer};
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{AdmissionFlags, Client, ConnInfo};
use aikv_cluster::ids::{MemberId, NodeId, ShardId, SlotRange, Term};
use aikv_cluster::multi_raft::{ClusterEvent, ClusterRequest};
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::raft_group::RaftConfig;
use aikv_cluster::raft_group::safety_rules::SafetyRules;
use aikv_cluster::topology::{JoiningNode, NodeAddress, SlotState, Topology, TopologyChange};
use aikv_cluster::version::PROTOCOL_VERSION;
use aikv_config::Config;
use aikv_db::client_id::ClientId;
use aikv_db::command::KeyHashHint;
use aikv_db::command::script_flags::parse_script_shebang;
use aikv_db::command::table::Command;
use aikv_db::handle::HandleIssuer;
use aikv_db::keyspace::{HashedKey, TtlUpdate};
use aikv_db::resp::OwnedArgs;
use aikv_sys::background::Background;
use aikv_sys::clock::{Clock, MonoMs};
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Returns the primary of a single-shard cluster that owns all slots.
pub(super) fn node() -> TestServer {
    node_with(Clock::fake(START_MS))
}

fn node_with(clock: Clock) -> TestServer {
    let mut server = TestServer::try_new(Config::default(), clock, SEED, Background::inline()).unwrap();
    let identity = NodeIdentity {
        node_id: ("a".repeat(40)).into(),
        cluster_secret: String::new(),
        incarnation: 1,
        boot_id: String::new(),
    };
    let (raft_config, rules) = (RaftConfig::default(), SafetyRules::default());
    let (recovered, dir) = (Vec::new(), PathBuf::new());
    server.start_cluster_node(NodeBootstrap {
        identity,
        recovered,
        dir,
        format: PROTOCOL_VERSION,
        raft_config,
        rules,
        seed: 7,
    });
    let cluster = server.cluster.expect_node();
    let mut topology = Topology::clone(cluster.topology());
    topology.slot_owners.fill(cluster.shard_id());
    cluster.set_topology(Arc::new(topology));
    cluster.on_topology_caught_up();
    server.force_primary();
    server
}

fn add_node(name: &str, number: u64) -> TopologyChange {
    let node = JoiningNode::example(name, number, Vec::new());
    TopologyChange::AddNode(JoiningNode { protocol_version: PROTOCOL_VERSION, ..node })
}

fn resolve(server: &Server, line: &str) -> (&'static Command, OwnedArgs) {
    let tokens: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let args = OwnedArgs::from_slices(&tokens);
    (server.table.resolve(&args.as_args()).unwrap(), args)
}

pub(super) fn route_line(server: &mut Server, client: &Client, line: &str) -> Result<(), Rejection> {
    let (command, args) = resolve(server, line);
    check_route(server, client, command, &args.as_args())
}

fn route_script_line(server: &mut Server, line: &str) -> Result<(), RouteError<'static>> {
    let (command, args) = resolve(server, line);
    let client = server.scripting.client.take().unwrap();
    let result = server.router().unwrap().route_in_script(&client, command, &args.as_args(), false);
    server.scripting.client = Some(client);
    result
}

pub(super) fn client() -> Client {
    Client::new(ClientId::new(1), HandleIssuer::default().issue(), ConnInfo::default(), MonoMs::default())
}

/// Routes the EXEC of a transaction with the given commands.
fn exec(server: &mut Server, lines: &[&str]) -> Result<(), Rejection> {
    let (mut client, mut queue) = (client(), MultiQueue::default());
    for line in lines {
        let (command, args) = resolve(server, line);
        queue.push(command, &args.as_args(), KeyHashHint::default());
    }
    client.begin_multi(queue);
    route_line(server, &client, "EXEC")
}

#[test]
fn only_primary_evicts_keys() {
    let mut server = node();
    server.config.maxmemory = aikv_config::Maxmemory::from_bytes(1);
    server.config.replica_ignore_maxmemory = false;
    for is_replica in [false, true] {
        server.lifecycle.set_replica(is_replica);
        server.refresh_derived_state();
        assert_eq!(
            (server.memory.eviction.eviction_paused, !server.active_checks.contains(AdmissionFlags::MEMORY)),
            (is_replica, is_replica)
        );
    }
}

#[test]
fn flushall_is_postponed_during_cutover_even_in_transaction() {
    let mut server = node().into_inner();
    let paused_slot = key_slot(b"away");
    server
        .cluster
        .expect_node()
        .expect_migrations()
        .pause_slots(&mut server.keyspace, &[SlotRange::new(paused_slot, paused_slot)]);
    assert!(matches!(
        route_line(&mut server, &client(), "FLUSHALL"),
        Err(Rejection::Wait(WaitCause::Routing))
    ));
    assert!(matches!(exec(&mut server, &["FLUSHALL"]), Err(Rejection::Wait(WaitCause::Routing))));
    assert!(matches!(
        exec(&mut server, &["SET key value", "FLUSHALL"]),
        Err(Rejection::Wait(WaitCause::Routing))
    ));
    assert!(exec(&mut server, &["SET key value", "GET key"]).is_ok());
    server.cluster.expect_node().expect_migrations().pause_slots(&mut server.keyspace, &[]);
    assert!(exec(&mut server, &["SET key value", "FLUSHALL"]).is_ok());
}

#[test]
fn suspended_script_keeps_its_slot_while_others_are_routed() {
    let mut server = node();
    let line = "EVAL #!lua 1 key";
    assert!(route_line(&mut server, &client(), line).is_ok());
    let (flags, _) = parse_script_shebang(b"#!lua\n").unwrap();
    server.scripting.scripts.start(ScriptTarget::Function(Vec::new()), flags, false, 0);
    let (command, args) = resolve(&server, line);
    server.router().unwrap().record_script_keys(command, &args.as_args());
    assert!(route_line(&mut server, &client(), "MGET other").is_ok());
    assert_eq!(route_script_line(&mut server, "GET key"), Ok(()));
    assert!(route_script_line(&mut server, "GET other").is_err());
}

#[test]
fn ask_redirects_to_current_primary_of_target_shard() {
    let mut server = node();
    let cluster = server.cluster.expect_node();
    let mut topology = Topology::clone(cluster.topology());
    let my_id = cluster.my_id().clone();
    let name = |name: &str| NodeId::from(name);
    let address = NodeAddress { host: "10.0.0.3".to_owned(), port: 7003, ..NodeAddress::default() };
    for change in [
        add_node("b", 2),
        add_node("c", 3),
        TopologyChange::AddReplica { node_id: name("c"), primary_id: name("b"), member_id: MemberId(7) },
        TopologyChange::SetAddress { node_id: name("c"), address },
        TopologyChange::SetSlot {
            slot: key_slot(b"key"),
            node_id: my_id,
            state: SlotState::Migrating(name("b")),
        },
        TopologyChange::SetPrimary { shard_id: ShardId::new(20), member_id: MemberId(7), term: Term(5) },
    ] {
        topology.apply(topology.version + 1, &change).unwrap();
    }
    cluster.set_topology(Arc::new(topology));
    let Err(Rejection::Error(error)) = route_line(&mut server, &client(), "GET key") else {
        panic!("expected a redirect")
    };
    let slot = key_slot(b"key");
    assert_eq!(String::from_utf8_lossy(error.as_bytes()), format!("ASK {slot} 10.0.0.3:7003"));
}

#[test]
fn busy_script_reply_is_held_without_lease() {
    let mut server = node_with(Clock::real());
    // A real promotion sets this policy, which the fixture skips.
    server.repl_stream.set_quorum_required(true);
    server.refresh_derived_state();
    server.config.busy_reply_threshold = 1;
    let index = server.connect();
    server.send(index, "EVAL \"for i = 1, 1000000 do end return 1\" 0");
    assert!(server.scripting.is_suspended());
    while server.scripting.is_suspended() {
        server.begin_iteration();
        server.resume_suspended(u64::MAX);
    }
    assert_eq!(server.clients.held_count(), 1);
}

#[test]
fn node_with_unmigrated_keys_does_not_become_replica() {
    let mut server = node();
    let cluster = server.cluster.expect_node();
    let mut topology = Topology::clone(cluster.topology());
    let my_shard = cluster.shard_id().unwrap();
    for change in [
        add_node("b", 2),
        TopologyChange::SetPrimary { shard_id: ShardId::new(20), member_id: MemberId(200), term: Term(5) },
        TopologyChange::DelSlots { shard_id: my_shard, slots: vec![SlotRange::new(0, SLOTS - 1)] },
        TopologyChange::AddSlots { shard_id: ShardId::new(20), slots: vec![SlotRange::new(0, SLOTS - 1)] },
    ] {
        topology.apply(topology.version + 1, &change).unwrap();
    }
    cluster.set_topology(Arc::new(topology));
    cluster.replica_migration.set_last_slot_target(Some(ShardId::new(20)));
    let payload = aikv_db::value::string::payload(b"1", None);
    let key = HashedKey::new(b"key");
    server.keyspace.set(0, key, aikv_db::value::ValueType::String, payload, TtlUpdate::Clear);
    let mut migrates = || {
        server.if_node(|node, ctx| node.replica_migration_cron(ctx));
        let outbox = server.cluster.expect_node().take_outbox();
        let has_proposed = outbox.iter().any(|request| {
            matches!(request, ClusterRequest::Propose { change: TopologyChange::AddReplica { .. }, .. })
        });
        server.keyspace.remove(0, key, aikv_db::keyspace::DeleteReason::User);
        has_proposed
    };
    assert!(!migrates());
    assert!(migrates(), "the node migrates once its last key is deleted");
}

#[test]
fn replica_without_primary_does_not_report_sync_in_progress() {
    let mut server = node();
    let cluster = server.cluster.expect_node();
    let mut topology = Topology::clone(cluster.topology());
    let my_id = cluster.my_id().clone();
    for change in [
        add_node("b", 2),
        TopologyChange::AddReplica {
            node_id: ("b".to_owned()).into(),
            primary_id: my_id,
            member_id: MemberId(7),
        },
        TopologyChange::SetPrimary {
            shard_id: cluster.shard_id().unwrap(),
            member_id: MemberId(7),
            term: Term(5),
        },
    ] {
        topology.apply(topology.version + 1, &change).unwrap();
    }
    cluster.set_topology(Arc::new(topology));
    let raft_status = Arc::clone(&cluster.raft_status);
    server.force_replica();
    raft_status.is_voter.store(true, Ordering::Relaxed);
    for (is_stale, caught_up, role, status, syncs) in [
        (false, true, "connected", "up", 0),
        (false, false, "sync", "down", 1),
        (true, false, "connect", "down", 0),
    ] {
        raft_status.is_stale.store(is_stale, Ordering::Relaxed);
        raft_status.has_caught_up.store(caught_up, Ordering::Relaxed);
        assert!(query(&mut server, "ROLE").contains(&format!("\r\n{role}\r\n")), "{role}");
        let info = query(&mut server, "INFO replication");
        let link = format!("master_link_status:{status}\r\n");
        assert!(
            info.contains(&link) && info.contains(&format!("master_sync_in_progress:{syncs}\r\n")),
            "{info}"
        );
    }
}

#[test]
fn backpressure_pauses_writes() {
    let mut server = node();
    let are_writes_paused =
        |server: &Server| server.lifecycle.current_pause().is_some_and(|pause| !pause.all);
    server.handle_cluster_event(ClusterEvent::WriteStall(true));
    assert!(are_writes_paused(&server) && server.active_checks.contains(AdmissionFlags::PAUSE));
    server.handle_cluster_event(ClusterEvent::WriteStall(false));
    assert!(!are_writes_paused(&server) && !server.active_checks.contains(AdmissionFlags::PAUSE));
}
