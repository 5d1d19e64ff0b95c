//! The output of a leader without a quorum, in both cluster modes. The tests take the place of the Raft
//! thread, so they decide when the lease ends and when writes commit.

mod role_changes;
mod standby;
mod undo;

use crate::fuzz_persistence::generator::{Generator, Request, Timeouts};
use aikv::testing::server::cluster::NodeBootstrap;
use aikv::testing::server::command_table;
use aikv::testing::{TestServer, config_with};
use aikv_clients::acl::StoredUsers;
use aikv_clients::client::{CloseMode, ConnInfo, PortKind};
use aikv_cluster::ids::{LogIndex, Term};
use aikv_cluster::multi_raft::{ClusterEvent, ClusterRequest};
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::raft_group::{ApplyResult, ApplyTask};
use aikv_cluster::raft_group::{GroupSnapshot, Payload};
use aikv_cluster::topology::Topology;
use aikv_cluster::version::PROTOCOL_VERSION;
use aikv_config::ClusterVersion;
use aikv_db::client_id::ClientIndex;
use aikv_db::command::spec::{Flags, Scope, Spec};
use aikv_sys::util::rng::{Rng, test_seed, test_size};
use aikv_testkit::encode_request;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const TERM: Term = Term(1);

struct Leader {
    server: TestServer,
    /// The port of new clients.
    port: PortKind,
    _dir: tempfile::TempDir,
}

/// Returns a leader with a lease for each cluster mode.
fn leaders() -> [Leader; 2] {
    ["ha", "sharded"].map(Leader::new)
}

impl Leader {
    fn new(mode: &str) -> Leader {
        Leader::of_release(mode, PROTOCOL_VERSION)
    }

    fn of_release(mode: &str, release: ClusterVersion) -> Leader {
        let mut config = config_with(&[
            ("cluster-mode", mode),
            ("snapshot-method", "fork"),
            ("proto-max-bulk-len", "1mb"),
        ]);
        (config.cluster_enabled, config.repl_diskless_sync_delay) = (true, 0);
        config.debug.release = Some(release);
        let (mut server, dir) = (TestServer::new(config), tempfile::tempdir().expect("create a directory"));
        server.persistence.inline_child = true;
        let (node_id, boot_id) = ("a".repeat(40).into(), String::new());
        server.start_cluster_node(NodeBootstrap {
            identity: NodeIdentity { node_id, cluster_secret: String::new(), incarnation: 1, boot_id },
            recovered: Vec::new(),
            dir: dir.path().to_owned(),
            format: release,
            raft_config: Default::default(),
            rules: Default::default(),
            seed: 7,
        });
        let node = server.cluster.node().expect("a node");
        let mut topology = Topology::clone(node.topology());
        topology.slot_owners.fill(node.shard_id());
        server.handle_cluster_event(ClusterEvent::Topology(Arc::new(topology)));
        let port = if server.config.is_ha_mode() { PortKind::Service } else { PortKind::Node };
        let mut leader = Leader { server, port, _dir: dir };
        leader.promote(TERM);
        leader.set_lease_expiry(u64::MAX);
        leader.wait_ms(0);
        leader.commit();
        leader
    }

    fn promote(&mut self, term: Term) {
        self.apply(ApplyTask::BecomePrimary(term));
        for request in self.server.cluster.node_mut().expect("a node").take_outbox() {
            if let ClusterRequest::Propose { proposal_id: Some(proposal_id), .. } = request {
                self.server
                    .handle_cluster_event(ClusterEvent::ProposalResult { proposal_id, result: Ok(()) });
            }
        }
    }

    fn is_open(&self, client: ClientIndex) -> bool {
        self.server.clients.get(client).is_some_and(|client| client.close.is_none())
    }

    fn apply(&mut self, task: ApplyTask) {
        let member_id = self.server.cluster.node().expect("a node").shard.member_id();
        self.server.handle_cluster_event(ClusterEvent::ApplyTask { member_id, task });
    }

    /// Steps down, and rebuilds the data from a log with these commands, as after a restart.
    fn replay(&mut self, lines: &[&str]) {
        self.apply(ApplyTask::StepDown(TERM));
        self.apply(ApplyTask::LoadSnapshot(Arc::default()));
        self.apply_entries(lines);
        self.server.cluster.node().expect("a node").raft_status.has_caught_up.store(true, Ordering::Relaxed);
    }

    fn apply_entries(&mut self, lines: &[&str]) {
        let encode =
            |line: &&str| encode_request(&line.split(' ').map(Vec::from).collect::<Request>()).into();
        let payloads = lines.iter().map(|line| Payload { index: LogIndex(1), data: encode(line) }).collect();
        self.apply(ApplyTask::Apply { payloads, last_index: LogIndex(1) });
    }

    fn set_lease_expiry(&self, us: u64) {
        self.server.cluster.node().expect("a node").raft_status.lease_expiry_us.store(us, Ordering::Release);
    }

    fn commit(&mut self) {
        self.apply(ApplyTask::Committed(self.server.repl_stream.end_offset().0));
    }

    fn wait_ms(&mut self, ms: u64) {
        self.server.advance_ms(ms);
        self.server.begin_iteration();
        self.server.before_sleep();
    }

    /// Sends requests on a new connection.
    fn send(&mut self, requests: impl AsRef<[u8]>) -> ClientIndex {
        let conn = ConnInfo { is_local: true, port: self.port, ..ConnInfo::default() };
        let client = self.server.accept(conn).expect("the client is accepted");
        self.server.send_raw(client, &[requests.as_ref(), b"\r\n"].concat());
        self.wait_ms(0);
        client
    }

    /// Returns all output that the network layer may have sent to a client so far.
    fn received(&mut self, client: ClientIndex) -> String {
        let durable = self.server.repl_stream.durable_offset();
        let client = self.server.clients.get_mut(client).expect("the client exists");
        let (sendable, mut slices) = (client.sendable_bytes(durable), Vec::new());
        if client.close != Some(CloseMode::Now) {
            client.reply.slices(1000, sendable, &mut slices);
        }
        slices.iter().map(|slice| String::from_utf8_lossy(slice)).collect()
    }

    fn ask(&mut self, requests: &str) -> String {
        let client = self.send(requests);
        self.received(client)
    }

    /// Returns what a client receives within `ms`, and disconnects the client.
    fn call(&mut self, request: &Request, ms: u64) -> String {
        self.server.keyspace.rng = Rng::from_seed(1);
        let client = self.send(encode_request(request));
        self.wait_ms(ms);
        let reply = self.received(client);
        self.server.close_client(client, CloseMode::Now);
        self.server.on_connection_closed(client);
        reply
    }

    fn fill(&mut self, generator: &mut Generator) {
        for request in &generator.setup() {
            self.call(request, 0);
        }
        self.commit();
    }
}

/// Returns the commands that satisfy `predicate`, except MIGRATE, which would open a connection.
fn specs(predicate: impl Fn(&Spec) -> bool) -> Vec<&'static Spec> {
    let table = command_table();
    let specs = table.commands().iter().map(|command| command.spec);
    specs.filter(|spec| !spec.flags.any(Flags::CONTAINER | Flags::MOVES_KEYS) && predicate(spec)).collect()
}

fn generator() -> Generator {
    let (mut generator, writes) =
        (Generator::new(test_seed(), 0), specs(|spec| spec.flags.has(Flags::WRITE)));
    generator.choose_commands(&writes, &writes);
    generator
}

/// Returns true for the commands that may succeed without a lease, because they reveal no replicated state.
fn is_local(spec: &Spec, is_ha_mode: bool) -> bool {
    const NAMES: &str = "acl|cat acl|genpass acl|whoami cluster|keyslot command function|stats \
        himport|discard himport|discardall himport|prepare info memory|doctor memory|malloc-stats \
        memory|purge memory|stats multi script|debug time unwatch wait waitaof";
    NAMES.split(' ').any(|name| name == spec.name || Some(name) == spec.container())
        || ["connection", "pubsub"].contains(&spec.group)
        || spec.short_name() == "help"
        || spec.scope.is_some_and(|scope| scope == Scope::Leader || !is_ha_mode)
}

#[test]
fn no_command_reveals_data_without_a_lease() {
    for mut leader in leaders() {
        let (mut generator, is_ha_mode) = (generator(), leader.server.config.is_ha_mode());
        leader.fill(&mut generator);
        leader.set_lease_expiry(0);
        let mut leaks = Vec::new();
        for spec in specs(|spec| spec.flags.has(Flags::REVEALS_DATA) || !is_local(spec, is_ha_mode)) {
            let request = generator.request(spec, Timeouts::Short);
            let reply = leader.call(&request, 1000);
            // Even the error of a data command, such as WRONGTYPE, can reveal data.
            let may_fail = !spec.flags.any(Flags::READONLY | Flags::WRITE)
                || spec.group == "cluster"
                || !spec.accepts_argc(request.len());
            if !(reply.is_empty() || (may_fail && reply.starts_with('-'))) {
                leaks.push(format!("{}: {reply}", spec.name));
            }
            leader.commit();
        }
        assert_eq!(leaks, [""; 0]);
        assert!(leader.ask("PING\r\nINFO").contains("# Keyspace"), "diagnosis must work during an outage");
    }
}

#[test]
fn no_command_on_the_reader_port_of_a_leader_reaches_the_log() {
    let (mut leader, mut generator) = (Leader::new("ha"), generator());
    leader.fill(&mut generator);
    leader.port = PortKind::Reader;
    // PFCOUNT caches its result, as on the service port.
    for spec in specs(|spec| spec.name != "pfcount") {
        let (request, end) =
            (generator.request(spec, Timeouts::Short), leader.server.repl_stream.end_offset());
        let script = ["EVAL", "return redis.call(unpack(ARGV))", "0"].map(Vec::from);
        leader.call(&[&script[..], &request].concat(), 0);
        let reply = leader.call(&request, 0);
        assert_eq!(leader.server.repl_stream.end_offset(), end, "{}: {reply}", spec.name);
        assert!(reply.starts_with('-') || !spec.flags.has(Flags::WRITE), "{}: {reply}", spec.name);
    }
}

#[test]
fn reader_port_of_a_leader_holds_a_read_until_the_commit() {
    let mut leader = Leader::new("ha");
    leader.send("SET key new");
    leader.port = PortKind::Reader;
    let reader = leader.send("GET key");
    assert_eq!(leader.received(reader), "");
    leader.commit();
    assert_eq!(leader.received(reader), "$3\r\nnew\r\n");
    leader.set_lease_expiry(0);
    assert_eq!(leader.ask("GET key"), "");
}

#[test]
fn no_read_reveals_an_uncommitted_write() {
    // These replies describe the memory layout, which also changes without a write.
    let is_stable = |spec: &Spec| !spec.name.contains("debug") && spec.container() != Some("memory");
    let reads = specs(|spec| spec.flags.has(Flags::READONLY) && is_stable(spec));
    for mut leader in leaders() {
        let (mut generator, mut answered) = (generator(), 0);
        for spec in reads.iter().cycle().take(reads.len() * test_size(1, 10)) {
            let writes = specs(|write| {
                write.flags.has(Flags::WRITE) && [spec.group, "generic"].contains(&write.group)
            });
            if answered == 0 || generator.below(20) == 0 {
                leader.fill(&mut generator);
            }
            let read = generator.request(spec, Timeouts::Short);
            let [first, committed] = [(); 2].map(|()| leader.call(&read, 0));
            for _ in 0..3 {
                let write = generator.choose_command(&writes);
                leader.call(&generator.request(write, Timeouts::Short), 0);
            }
            let reply = leader.call(&read, 0);
            assert!(reply.is_empty() || reply == committed || first != committed, "{}: {reply}", spec.name);
            answered += usize::from(!reply.is_empty());
            leader.commit();
        }
        assert!(answered > 20, "reads of unchanged keys must not wait");
    }
}

#[test]
fn read_waits_for_the_keys_that_it_looked_up() {
    for mut leader in leaders() {
        leader.send("TS.CREATE {t}a\r\nTS.CREATE {t}b\r\nTS.CREATERULE {t}a {t}b AGGREGATION sum 1000");
        leader.commit();
        leader.send("TS.ADD {t}a 1 777");
        assert_eq!(leader.ask("TS.GET {t}b\r\nGET other"), "*0\r\n$-1\r\n");
        let readers = ["TS.GET {t}b LATEST", "TS.RANGE {t}b - + LATEST"].map(|line| leader.send(line));
        assert_eq!(readers.map(|reader| leader.received(reader)), ["", ""]);
        leader.commit();
        assert!(readers.iter().all(|reader| leader.received(*reader).contains("777")));
    }
}

#[test]
fn backup_record_waits_for_the_commit_and_needs_the_primary() {
    for mut leader in leaders() {
        let client = leader.send("BACKUP RECORD");
        assert_eq!(leader.received(client), "");
        leader.commit();
        assert_eq!(leader.received(client), "+OK\r\n");
        leader.replay(&["REPLCONF ACK aikv-backup unix-ms 7000"]);
        let operator = leader.server.connect();
        assert!(leader.server.request(operator, "BACKUP RECORD").starts_with("-READONLY"));
        assert!(leader.server.request(operator, "INFO persistence").contains("last_backup_time:7\r"));
    }
}

#[test]
fn timeout_waits_for_the_commit_and_the_lease() {
    for mut leader in leaders() {
        let causes: [fn(&mut Leader); 3] = [
            |leader| _ = leader.send("MULTI\r\nRPUSH list a\r\nDEL list\r\nEXEC"),
            |leader| leader.set_lease_expiry(0),
            |leader| leader.apply(ApplyTask::Pause(TERM)),
        ];
        for cause in causes {
            let client = leader.send("BLPOP list 0.01");
            cause(&mut leader);
            leader.wait_ms(20);
            assert_eq!(leader.received(client), "");
            leader.apply(ApplyTask::BecomePrimary(TERM));
            leader.wait_ms(0);
            leader.commit();
            assert_eq!(leader.received(client), "*-1\r\n");
        }
    }
}

#[test]
fn commit_of_an_earlier_write_does_not_replace_the_lease() {
    for mut leader in leaders() {
        leader.send("SET other 1");
        let earlier = leader.server.repl_stream.end_offset();
        leader.set_lease_expiry(0);
        let client = leader.send("GET key");
        leader.apply(ApplyTask::Committed(earlier.0));
        assert_eq!(leader.received(client), "");
        leader.commit();
        assert_eq!(leader.received(client), "$-1\r\n");
    }
}

#[test]
fn replica_receives_only_committed_data() {
    for mut leader in leaders() {
        leader.send("SET in-snapshot 1");
        let replica = leader.send("REPLCONF capa eof");
        let sent_bytes = leader.server.output(replica).len() as u64;
        leader.server.clients.get_mut(replica).expect("the client exists").bytes_out += sent_bytes;
        leader.server.send(replica, "PSYNC ? -1");
        for _ in 0..10 {
            if let Some(pipe) = &mut leader.server.replication.rdb_pipe {
                pipe.readable = true;
            }
            leader.wait_ms(1);
        }
        assert_eq!(leader.received(replica), "");
        leader.commit();
        assert!(leader.received(replica).contains("in-snapshot"));
        leader.server.send(replica, "REPLCONF ACK 0");
        leader.send("SET in-stream 1");
        leader.commit();
        leader.send("SET lost 1");
        let stream = leader.received(replica);
        assert!(stream.contains("in-stream") && !stream.contains("lost"));
        leader.apply(ApplyTask::StepDown(TERM));
        assert_eq!(leader.received(replica), "");
        let late = leader.server.connect();
        assert!(leader.server.request(late, "SYNC").starts_with("-NOMASTERLINK"));
    }
}

#[test]
fn ping_and_getack_for_replicas_wait_until_a_handover_has_ended() {
    for mut leader in leaders() {
        leader.server.config.repl_diskless_sync_delay = 1_000;
        let replica = leader.send("REPLCONF capa eof");
        leader.server.output(replica);
        leader.server.send(replica, "PSYNC ? -1");
        let waiter = leader.server.connect();
        leader.server.send(waiter, "SET key 1\r\nWAIT 1 0");
        leader.apply(ApplyTask::Pause(TERM));
        let appended_bytes = |leader: &mut Leader| {
            let start = leader.server.repl_stream.end_offset();
            leader.wait_ms(11_000);
            leader.server.run_cron();
            (leader.server.repl_stream.end_offset() - start) as usize
        };
        assert_eq!(appended_bytes(&mut leader), 0);
        leader.apply(ApplyTask::BecomePrimary(TERM));
        let delayed = [encode_request(&["REPLCONF", "GETACK", "*"]), encode_request(&["PING"])];
        let time = encode_request(&["REPLCONF", "GETACK", "aikv-time", "unix-ms", "1767225600000"]);
        let backlog = encode_request(&["REPLCONF", "GETACK", "aikv-backlog", "keep", "1"]);
        assert_eq!(appended_bytes(&mut leader), delayed.concat().len() + time.len() + backlog.len());
    }
}

#[test]
fn loaded_scripts_and_all_script_writes_enter_the_log() {
    for mut leader in leaders() {
        let write =
            |flag| format!("EVAL \"redis.set_repl(redis.REPL_{flag}) return redis.call('INCR','k')\" 1 k");
        for line in [&write("REPLICA"), &write("NONE"), "SCRIPT LOAD return", "SCRIPT FLUSH"] {
            assert_eq!(leader.ask(line), "", "{line}");
            leader.commit();
        }
    }
}

#[test]
fn follower_loads_scripts_beyond_its_lua_memory_limit() {
    let mut node = Leader::new("ha");
    node.server.config.lua_memory_limit = 100_000;
    node.replay(&[&format!("SCRIPT LOAD return'{}'", "x".repeat(200_000))]);
    let client = node.server.connect();
    assert!(node.server.request(client, "INFO memory").contains("number_of_cached_scripts:1"));
    let reply = node.server.request(client, &format!("SCRIPT LOAD return({})", "1".repeat(50_000)));
    assert!(reply.contains("memory"), "{reply}");
}

#[test]
fn elected_leader_refuses_sync_until_it_has_applied_its_log() {
    for mut leader in leaders() {
        leader.replay(&["SET key outdated"]);
        let node = leader.server.cluster.node().expect("a node");
        node.raft_status.leader_id.store(node.shard.member_id().0, Ordering::Relaxed);
        let backup = leader.server.connect();
        assert!(leader.server.request(backup, "SYNC").starts_with("-NOMASTERLINK"));
    }
}

#[test]
fn replayed_index_makes_a_node_unready_but_a_new_index_does_not() {
    let mut node = Leader::new("ha");
    node.replay(&["HSET key t word", "FT.CREATE replayed SCHEMA t TEXT"]);
    assert!(node.server.search.unready_reason().is_some());
    for _ in 0..20 {
        node.wait_ms(100);
    }
    node.server.run_cron();
    node.apply_entries(&["FT.CREATE new SCHEMA t TEXT"]);
    assert_eq!(node.server.search.iter().filter(|index| index.is_building()).count(), 1);
    assert_eq!(node.server.search.unready_reason(), None);
}

#[test]
fn new_password_closes_the_clients_of_a_follower_only_until_it_has_caught_up() {
    for has_caught_up in [false, true] {
        let mut node = Leader::new("ha");
        node.replay(&[]);
        node.server.acl.stored = StoredUsers::Recovering(Default::default());
        let status = &node.server.cluster.node().expect("a node").raft_status;
        status.has_caught_up.store(has_caught_up, Ordering::Relaxed);
        let client = node.server.connect();
        node.apply_entries(&["REPLCONF GETACK aikv-acl-user default >secret"]);
        assert_eq!(node.server.clients.get(client).is_some_and(|it| it.close.is_none()), has_caught_up);
    }
}

#[test]
fn step_down_ends_temporary_modes() {
    for mut leader in leaders() {
        leader.send("CONFIG SET import-mode yes\r\nHOTKEYS START METRICS 1 CPU");
        leader.send("DEBUG SET-ACTIVE-EXPIRE 0\r\nDEBUG QUICKLIST-PACKED-THRESHOLD 100");
        assert_eq!(leader.ask("CLIENT PAUSE 99999"), "+OK\r\n");
        leader.apply(ApplyTask::StepDown(TERM));
        let (operator, server) = (leader.server.connect(), &mut leader.server);
        assert!(server.request(operator, "CONFIG GET import-mode").ends_with("no\r\n"));
        assert_eq!(server.request(operator, "HOTKEYS STOP"), "$-1\r\n");
        assert_eq!(server.config.debug.active_expire, server.config.is_ha_mode());
        assert_eq!(server.keyspace.list_plain_threshold == 0, server.config.is_ha_mode());
    }
}

#[test]
fn handover_in_import_mode_waits_for_the_replies_and_passes_the_mode_on() {
    for mut leader in leaders() {
        leader.port = PortKind::Node;
        let import = leader.send("CONFIG SET import-mode yes\r\nCLIENT IMPORT-SOURCE ON\r\nINCR a");
        leader.apply(ApplyTask::Pause(TERM));
        let is_paused = |leader: &mut Leader| {
            leader.server.cluster.node_mut().expect("a node").take_outbox().into_iter().any(|request| {
                matches!(request, ClusterRequest::ApplyResult { result: ApplyResult::Paused(_), .. })
            })
        };
        assert!(!is_paused(&mut leader));
        leader.commit();
        assert!(is_paused(&mut leader));
        leader.apply(ApplyTask::StepDown(TERM));
        assert!(!leader.server.config.import_mode);
        assert_eq!(leader.received(import), "+OK\r\n+OK\r\n:1\r\n");
        leader.promote(Term(2));
        assert!(leader.server.config.import_mode && leader.is_open(import));
    }
}

#[test]
fn new_leader_keeps_an_import_only_if_the_log_ends_with_its_handover() {
    const RECORD: &str = "REPLCONF GETACK aikv-import-mode";
    for (entries, is_kept) in [(&[RECORD][..], true), (&[RECORD, "PING"], false), (&[], false)] {
        for mut node in leaders() {
            node.port = PortKind::Node;
            let import = node.send("CONFIG SET import-mode yes\r\nCLIENT IMPORT-SOURCE ON");
            node.replay(entries);
            node.promote(Term(2));
            assert_eq!([node.server.config.import_mode, node.is_open(import)], [is_kept; 2], "{entries:?}");
        }
    }
}

#[test]
fn deleted_snapshot_keeps_the_data_and_delays_later_entries_until_the_next_snapshot() {
    let mut leader = Leader::new("ha");
    leader.replay(&["SET old 1"]);
    let mut snapshot = GroupSnapshot::default();
    snapshot.data = "deleted.rdb".into();
    leader.apply(ApplyTask::LoadSnapshot(Arc::new(snapshot)));
    leader.apply_entries(&["SET after-deleted 1"]);
    let requests = leader.server.cluster.node_mut().expect("a node").take_outbox();
    assert!(requests.iter().any(|request| matches!(request, ClusterRequest::SnapshotMissing { .. })));
    assert_eq!(leader.server.keyspace.total_keys(), 1);
    leader.apply(ApplyTask::LoadSnapshot(Arc::default()));
    leader.apply_entries(&["SET a 1", "SET b 1"]);
    assert_eq!(leader.server.keyspace.total_keys(), 2);
}

#[test]
fn query_that_saw_uncommitted_writes_does_not_finish_after_a_step_down() {
    let mut leader = Leader::new("ha");
    leader.send("FT.CREATE i SCHEMA n NUMERIC\r\nHSET a n 1\r\nHSET b n 2\r\nHSET c n 3");
    leader.server.use_single_step_slices(1);
    let client = leader.server.connect();
    assert_eq!(leader.server.request(client, "FT.SEARCH i *"), "", "the query needs more slices");
    leader.apply(ApplyTask::StepDown(TERM));
    for _ in 0..50 {
        leader.wait_ms(1);
    }
    assert_eq!(leader.received(client), "");
}

#[test]
fn follower_with_another_offset_adopts_the_logged_one_and_forgets_its_history() {
    let mut node = Leader::new("ha");
    node.replay(&["REPLCONF GETACK aikv-repl-id first 0", "REPLCONF GETACK aikv-backlog keep 1", "SET a 1"]);
    let end = node.server.repl_stream.end_offset();
    node.apply_entries(&[&format!("REPLCONF GETACK aikv-repl-id second {}", end.0)]);
    let stream = &node.server.repl_stream;
    assert_eq!((&stream.repl_ids().previous, stream.start_offset().0), (&Some(("first".to_owned(), end)), 0));

    let replica = node.server.connect();
    node.server.send(replica, "PSYNC first 1");
    node.wait_ms(0);
    assert!(node.received(replica).starts_with("+CONTINUE"));
    node.apply_entries(&["REPLCONF GETACK aikv-repl-id third 7"]);
    let (stream, ids) = (&node.server.repl_stream, node.server.repl_stream.repl_ids());
    assert_eq!((&*ids.replid, &ids.previous, stream.start_offset().0), ("third", &None, 7));
    assert!(node.server.replication.replicas.is_empty());
}
