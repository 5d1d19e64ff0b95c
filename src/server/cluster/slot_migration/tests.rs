//! Tests of atomic slot migration on one server, with the other side simulated by the test.

use crate::cluster::bootstrap::NodeBootstrap;
use crate::cluster::slot_migration::export_state::CUTOVER_TIMEOUT_MS;
use crate::cluster::slot_migration::key_cursor::KeyCursor;
use crate::cluster::slot_migration::state::SlotExport;
use crate::scripting::functions::RestorePolicy;
use crate::server::Server;
use crate::testing::TestServer;
use aikv_clients::client::{ClientRole, Clients};
use aikv_cluster::ids::{ClusterVersion, MigrationId, ShardId, SlotRange};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::raft_group::RaftConfig;
use aikv_cluster::raft_group::safety_rules::SafetyRules;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::slot_migration::{
    Cutover, ImportStatus, MigrationChunk, MigrationEndpoint, MigrationState, SlotMigration,
};
use aikv_config::{Config, WriteAcks};
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::change_log::Subscribers;
use aikv_db::propagation::SinkAck;
use aikv_db::resp::{QueryBuffer, push_request};
use aikv_sys::alloc::limit;
use aikv_sys::clock::{MonoMs, UnixMs};
use aikv_sys::util::hash_slot::{SLOTS, key_slot};

fn node(config: Config) -> Server {
    let mut server = TestServer::new(config).into_inner();
    let identity = NodeIdentity {
        node_id: ("a".to_owned()).into(),
        cluster_secret: String::new(),
        incarnation: 1,
        boot_id: String::new(),
    };
    let (raft_config, rules, dir) = (RaftConfig::default(), SafetyRules::default(), "none".into());
    server.start_cluster_node(NodeBootstrap {
        format: aikv_cluster::version::PROTOCOL_VERSION,
        identity,
        recovered: Vec::new(),
        dir,
        raft_config,
        rules,
        seed: 7,
    });
    server.force_primary();
    server
}

fn export_of(server: &mut Server) -> &mut Option<Box<SlotExport>> {
    server.cluster.expect_node().expect_migrations().export_mut()
}

fn requests(lines: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let args = |line: &&str| line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
    for args in lines.iter().map(args) {
        push_request(&mut bytes, args.iter().map(Vec::as_slice));
    }
    bytes
}

/// Returns a migration of all slots between two shards.
fn all_slots_migration(from: u64, to: u64) -> SlotMigration {
    SlotMigration {
        id: MigrationId(1),
        source: MigrationEndpoint { shard_id: ShardId::new(from), node_id: "a".into() },
        target: MigrationEndpoint { shard_id: ShardId::new(to), node_id: "b".into() },
        slots: vec![SlotRange::new(0, SLOTS - 1)],
        attempt: 0,
        state: MigrationState::InProgress,
        start_time: UnixMs::default(),
        end_time: UnixMs::default(),
    }
}

/// Makes the server a primary that is the target of a migration of all slots.
fn prepare_import(server: &mut Server) -> SlotMigration {
    let cluster = server.cluster.expect_node();
    let my_shard = cluster.shard_id().unwrap().get();
    let migration = all_slots_migration(my_shard + 2, my_shard);
    let topology = cluster.topology_mut();
    topology.slot_owners.fill(Some(migration.source.shard_id));
    topology.migrations.push(migration.clone());
    cluster.take_outbox();
    server.lifecycle.set_replica(false);
    server.refresh_derived_state();
    // This write never commits, so no cutover is proposed.
    server.repl_stream.append_control_command(&[b"PING"]);
    migration
}

/// Applies `BeginImport` to the topology.
fn apply_begin_import(server: &mut Server) {
    let topology = server.cluster.expect_node().topology_mut();
    topology
        .apply(topology.version + 1, &TopologyChange::BeginImport(MigrationId(1)))
        .expect("the migration is in progress");
    server.reconcile_slot_migrations();
}

fn has_acked(server: &mut Server, expected: ImportStatus) -> bool {
    let outbox = server.cluster.expect_node().take_outbox();
    outbox.iter().any(|request| match request {
        ClusterRequest::Send {
            message: ClusterMessage::MigrationAck { migration_id: MigrationId(1), status, .. },
            ..
        } => *status == expected,
        _ => false,
    })
}

#[test]
fn import_waits_for_begin_import_in_topology() {
    let mut server = node(Config::default());
    prepare_import(&mut server);
    let bytes = requests(&["SET a 1", "SET b 1"]);
    let chunk = |from: usize, upto: usize| MigrationChunk {
        migration_id: MigrationId(1),
        stream_id: 1,
        offset: from as u64,
        bytes: bytes[from..upto].to_vec().into(),
        cutover: None,
    };
    server.handle_import_chunk(&"b".into(), chunk(10, bytes.len()));
    assert!(server.cluster.expect_node().take_outbox().is_empty(), "the first chunk is missing");
    server.handle_import_chunk(&"b".into(), chunk(0, 10));
    server.handle_import_chunk(&"b".into(), chunk(10, bytes.len()));
    let outbox = server.cluster.expect_node().take_outbox();
    assert!(
        matches!(
            outbox[..],
            [ClusterRequest::Propose { change: TopologyChange::BeginImport(MigrationId(1)), .. }]
        ),
        "{outbox:?}"
    );
    assert!(server.cluster.expect_node().expect_migrations().import_mut().is_none());
    apply_begin_import(&mut server);
    assert!(has_acked(&mut server, ImportStatus::Received(bytes.len() as u64)));
    assert!(server.keyspace.peek(0, HashedKey::new(b"b")).is_some());
}

#[test]
fn import_is_rejected_while_the_container_is_short_of_memory() {
    let mut server = node(Config::default());
    prepare_import(&mut server);
    apply_begin_import(&mut server);
    limit::simulate(256 << 20, 30 << 20, 200 << 20);
    server.with_guard(|guard| guard.update());
    let bytes = requests(&["SET a 1"]).into();
    let chunk =
        MigrationChunk { migration_id: MigrationId(1), stream_id: 1, offset: 0, bytes, cutover: None };
    server.handle_import_chunk(&"b".into(), chunk);
    assert!(has_acked(&mut server, ImportStatus::Rejected));
}

/// Simulates a merge of two clusters. The larger cluster copied the smaller cluster's topology before
/// `BeginImport` was recorded in it, so the merged topology lacks that record.
#[test]
fn begin_import_is_proposed_again_after_cluster_merge() {
    let mut server = node(Config::default());
    prepare_import(&mut server);
    apply_begin_import(&mut server);
    server.handle_import_chunk(
        &"b".into(),
        MigrationChunk {
            migration_id: MigrationId(1),
            stream_id: 1,
            offset: 0,
            bytes: requests(&["SET a 1"]).into(),
            cutover: None,
        },
    );
    let proposes = |server: &mut Server| {
        server.reconcile_slot_migrations();
        let outbox = server.cluster.expect_node().take_outbox();
        outbox.iter().any(|request| {
            matches!(
                request,
                ClusterRequest::Propose { change: TopologyChange::BeginImport(MigrationId(1)), .. }
            )
        })
    };
    assert!(!proposes(&mut server));
    let cluster = server.cluster.expect_node();
    let shard_id = cluster.shard_id().unwrap();
    cluster.topology_mut().shards.get_mut(&shard_id).unwrap().migrated_slots.clear();
    assert!(proposes(&mut server));
    apply_begin_import(&mut server);
    assert!(!proposes(&mut server));
}

#[test]
fn cutover_is_proposed_only_after_keys_are_committed() {
    let mut server = node(Config { cluster_write_acks: WriteAcks::Local, ..Config::default() });
    let sink = server.cluster.expect_primary_term().sink();
    server.cluster.expect_node().start_slot_import(
        server.time.now.mono(),
        &MigrationChunk {
            migration_id: MigrationId(1),
            stream_id: 1,
            offset: 0,
            bytes: Vec::new().into(),
            cutover: None,
        },
    );
    server.repl_stream.append_control_command(&[b"SET", b"key", b"value"]);
    let end = server.repl_stream.end_offset();
    server
        .cluster
        .expect_node()
        .expect_migrations()
        .import_mut()
        .unwrap()
        .schedule_cutover(end, Cutover::default());
    let proposes = |server: &mut Server| {
        server.with_node(|node, ctx| node.maybe_propose_cutover(ctx));
        let outbox = server.cluster.expect_node().take_outbox();
        outbox.iter().any(|request| {
            matches!(request, ClusterRequest::Propose { change: TopologyChange::Cutover { .. }, .. })
        })
    };
    assert!(!proposes(&mut server), "the key is not committed yet");
    server.repl_stream.ack(sink, SinkAck::Fsynced(end));
    server.with_node(|node, ctx| {
        ctx.is_script_suspended = true;
        node.maybe_propose_cutover(ctx);
        assert!(node.take_outbox().is_empty(), "the script may have flushed the key");
    });
    assert!(proposes(&mut server));
}

#[test]
fn trim_restarts_no_migration_and_hides_no_later_flush() {
    for subscriptions in [Subscribers::empty(), Subscribers::WATCH] {
        let mut server = node(Config::default());
        let export = SlotExport::new(&all_slots_migration(1, 3), 1, MonoMs::default());
        *export_of(&mut server) = Some(Box::new(export));
        let mut keeps_export = |change: fn(&mut Server)| {
            server.enter_unit();
            let actual = std::mem::replace(&mut server.keyspace.changes.subscriptions, subscriptions);
            change(&mut server);
            server.keyspace.changes.subscriptions = actual;
            server.leave_unit();
            export_of(&mut server).is_some()
        };
        assert!(keeps_export(|server| server.with_node(|node, ctx| node.delete_slot_keys(ctx, &[]))));
        assert!(!keeps_export(|server| drop(server.keyspace.flush(Some(0)))));
    }
}

#[test]
fn rejected_key_cancels_migration() {
    let mut server = node(Config::default());
    let migration = prepare_import(&mut server);
    apply_begin_import(&mut server);
    for (stream_id, payload, is_rejected) in
        [(1, "SET key 1", false), (2, "RESTORE key 0 damaged REPLACE", true)]
    {
        let bytes = requests(&[payload]);
        let upto = bytes.len() as u64;
        server.handle_import_chunk(
            &"b".into(),
            MigrationChunk {
                migration_id: MigrationId(1),
                stream_id,
                offset: 0,
                bytes: bytes.into(),
                cutover: Some(Cutover::default()),
            },
        );
        assert!(
            has_acked(
                &mut server,
                if is_rejected { ImportStatus::Rejected } else { ImportStatus::Received(upto) }
            ),
            "{payload}"
        );
        assert_eq!(server.cluster.expect_node().expect_migrations().import_mut().is_none(), is_rejected);
    }
    // The source does not resend the stream and cancels the migration.
    let export = SlotExport::new(&migration, 2, MonoMs::default());
    *export_of(&mut server) = Some(Box::new(export));
    server.cluster.expect_node().handle_import_ack(
        server.time.now.mono(),
        MigrationId(1),
        2,
        ImportStatus::Rejected,
    );
    // The response to a chunk that was still in flight.
    server.cluster.expect_node().handle_import_ack(
        server.time.now.mono(),
        MigrationId(1),
        2,
        ImportStatus::Restart,
    );
    server.with_node(|node, ctx| node.advance_slot_export(ctx, 0));
    let outbox = server.cluster.expect_node().take_outbox();
    assert!(
        outbox.iter().any(|request| matches!(
            request,
            ClusterRequest::Propose { change: TopologyChange::CancelMigrations { .. }, .. }
        )),
        "{outbox:?}"
    );
}

/// Without backoff, requests for the slots would be postponed every other second.
#[test]
fn aborted_cutover_backs_off_exponentially() {
    let mut server = node(Config::default());
    *export_of(&mut server) =
        Some(Box::new(SlotExport::new(&all_slots_migration(1, 3), 1, MonoMs::default())));
    let now = server.time.now.mono();
    let pauses = (1..9).map(|_| {
        let export = export_of(&mut server).as_mut().unwrap();
        export.state.begin_abort();
        assert!(server.with_node(|node, ctx| node.on_abort_result(ctx, false)));
        let state = &export_of(&mut server).as_ref().unwrap().state;
        state.earliest_cutover().map_or(0, |at| at.ms_since(now) / CUTOVER_TIMEOUT_MS)
    });
    assert_eq!(pauses.collect::<Vec<_>>(), [2, 4, 8, 16, 32, 64, 64, 64]);
}

/// The server itself propagates DEL when a key expires, even if `rename-command` has disabled DEL.
#[test]
fn disabled_commands_are_still_applied_and_forwarded() {
    let renamed_commands = vec![("DEL".to_owned(), String::new())];
    let mut server = node(Config { renamed_commands, ..Config::default() });
    let mut client = Clients::internal(MonoMs::default());
    client.role = ClientRole::Primary;
    let mut input = QueryBuffer::new();
    input.feed(&requests(&["SET a 1", "SET b 1", "DEL a"]));
    server.apply_replicated_batch(&mut client, &mut input);
    let has = |key: &[u8]| server.keyspace.peek(0, HashedKey::new(key)).is_some();
    assert!(!has(b"a") && has(b"b"));
    let mut export = SlotExport::new(&all_slots_migration(1, 3), 1, MonoMs::default());
    assert_eq!(export.cursor.next_key(|_| Vec::new()), None);
    *export_of(&mut server) = Some(Box::new(export));
    server.with_node(|node, ctx| node.track_writes_for_export(ctx, &requests(&["DEL a"])));
    assert_eq!(export_of(&mut server).take().unwrap().window.unacked(), requests(&["DEL a"]));
}

#[test]
fn destination_of_a_rule_is_resent_if_its_unsent_source_is_written_and_deleted() {
    for write in ["TS.ADD {x}source 20 1", "RENAME {x}source {x}renamed"] {
        let mut server = node(Config::default());
        let mut client = Clients::internal(MonoMs::default());
        client.role = ClientRole::Primary;
        let mut execute = |server: &mut Server, commands: &[u8]| {
            let mut input = QueryBuffer::new();
            input.feed(commands);
            server.apply_replicated_batch(&mut client, &mut input);
        };
        let setup = [
            "TS.CREATE {x}source",
            "TS.CREATE {x}destination",
            "TS.CREATERULE {x}source {x}destination AGGREGATION sum 10",
            "TS.ADD {x}source 1 1",
        ];
        execute(&mut server, &requests(&setup));
        let migration = prepare_import(&mut server);
        // The target has no primary, so no cutover starts.
        server.cluster.expect_node().topology_mut().migrations[0].target.shard_id = migration.source.shard_id;
        *export_of(&mut server) = Some(Box::new(SlotExport::new(&migration, 1, MonoMs::default())));
        server.with_node(|node, ctx| node.advance_slot_export(ctx, 0));
        // This keyspace cannot list the keys of a slot, so the test positions the cursor itself.
        let mut cursor = KeyCursor::new([key_slot(b"x")].into_iter());
        let sent = cursor.next_key(|_| vec![b"{x}destination"[..].into(), b"{x}source"[..].into()]);
        assert_eq!(sent.as_deref(), Some(&b"{x}destination"[..]));
        export_of(&mut server).as_mut().unwrap().cursor = cursor;

        let commands = requests(&[write, "DEL {x}source {x}renamed"]);
        execute(&mut server, &commands);
        server.with_node(|node, ctx| node.track_writes_for_export(ctx, &commands));
        let mut cursor = export_of(&mut server).take().unwrap().cursor;
        let resent: Vec<_> = std::iter::from_fn(|| cursor.next_key_to_resend()).collect();
        assert!(resent.contains(&b"{x}destination".to_vec()), "{write}");
    }
}

fn load_library(server: &mut Server, name: &str, function: &str) {
    let code = format!("#!lua name={name}\nredis.register_function('{function}', function() end)");
    server.scripting.scripts.functions.load(code.as_bytes(), RestorePolicy::Replace, || false).unwrap();
}

fn function_names(server: &Server) -> Vec<String> {
    let functions = server.scripting.scripts.functions.libraries().flat_map(|(_, it)| &it.functions);
    functions.map(|function| function.name.escape_ascii().to_string()).collect()
}

/// The two primaries of a migration of slot 0, whose target has no slots.
struct Pair {
    source: Server,
    target: Server,
}

impl Pair {
    const TARGET_SHARD: u64 = 3;

    fn new(release: ClusterVersion) -> Pair {
        let mut config = Config::default();
        config.debug.release = Some(release);
        let (mut source, mut target) = (node(config.clone()), node(config));
        let cluster = source.cluster.expect_node();
        let migration = all_slots_migration(cluster.shard_id().unwrap().get(), Pair::TARGET_SHARD);
        let slots = vec![SlotRange::new(0, 0)];
        cluster.topology_mut().migrations.push(SlotMigration { slots, ..migration });
        prepare_import(&mut target);
        apply_begin_import(&mut target);
        Pair { source, target }
    }

    /// Passes the new part of the stream to the target. Returns its length, or `None` after a rejection.
    fn transfer(&mut self) -> Option<u64> {
        self.source.with_node(|node, ctx| node.advance_slot_export(ctx, 0));
        let export = export_of(&mut self.source).as_mut().unwrap();
        let (bytes, end) = (export.window.unacked(), export.window.end_offset());
        export.window.ack(end, MonoMs::default());
        let len = bytes.len() as u64;
        let chunk = MigrationChunk {
            migration_id: export.id,
            stream_id: export.stream_id,
            offset: end - len,
            bytes: bytes.into(),
            cutover: Some(Cutover::default()),
        };
        self.target.handle_import_chunk(&"a".into(), chunk);
        has_acked(&mut self.target, ImportStatus::Received(end)).then_some(len)
    }
}

#[test]
fn target_without_slots_follows_the_libraries_of_the_source_and_replicates_them() {
    let mut pair = Pair::new(ClusterVersion::V6);
    load_library(&mut pair.target, "a", "outdated");
    load_library(&mut pair.target, "own", "own");
    for name in ["a", "b", "c"] {
        load_library(&mut pair.source, name, name);
    }
    let len = pair.transfer().unwrap();
    assert!(pair.target.repl_stream.end_offset().0 >= len);
    assert_eq!(pair.transfer(), Some(0));
    *export_of(&mut pair.source) = None;
    assert_eq!(pair.transfer(), Some(len), "a restarted export repeats the libraries");
    assert_eq!(function_names(&pair.target), ["a", "b", "c", "own"]);

    pair.source.scripting.scripts.functions.flush();
    pair.target.scripting.scripts.functions.delete(b"c");
    load_library(&mut pair.source, "a", "upgraded");
    pair.transfer().unwrap();
    assert_eq!(function_names(&pair.target), ["upgraded", "own"]);

    load_library(&mut pair.source, "rival", "own");
    assert_eq!(pair.transfer(), None, "calls would reach the target's own function");
}

#[test]
fn libraries_of_the_topology_are_not_copied() {
    let mut pair = Pair::new(ClusterVersion::V7);
    load_library(&mut pair.source, "a", "a");
    assert_eq!(pair.transfer(), Some(0));
}

#[test]
fn target_with_slots_gets_no_libraries() {
    let mut pair = Pair::new(ClusterVersion::V6);
    assert_eq!(pair.transfer(), Some(0));
    pair.source.cluster.expect_node().topology_mut().slot_owners[1] = Some(ShardId::new(Pair::TARGET_SHARD));
    pair.source.reconcile_slot_migrations();
    load_library(&mut pair.source, "a", "a");
    assert_eq!(pair.transfer(), Some(0), "the target has got a slot during the export");
    *export_of(&mut pair.source) = None;
    assert_eq!(pair.transfer(), Some(0));
}
