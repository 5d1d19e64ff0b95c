//! The effects of age, with a fake clock. See `docs/design/data-structures.md`.

#![allow(clippy::unwrap_used)] // test helpers may unwrap

use aikv::testing::server::cluster::NodeBootstrap;
use aikv::testing::server::environment::NetOp;
use aikv::testing::{SEED, START_MS, TestServer, config_with};
use aikv_clients::acl::{ReplicatedUsers, StoredUsers, UserRecord};
use aikv_clients::client::{CloseMode, ConnInfo, PortKind};
use aikv_cluster::multi_raft::{MemberBatch, MultiRaft, MultiRaftReady};
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::raft_group::RaftConfig;
use aikv_cluster::wal;
use aikv_db::client_id::ClientIndex;
use aikv_sys::alloc::{ledger, used_memory};
use aikv_sys::background::{Background, spawn_thread};
use aikv_sys::clock::Clock;
use aikv_sys::util::rng::test_size;
use std::path::Path;

const DAY_MS: u64 = 86_400_000;
/// The year has this many rounds of the same load. The first half fills the tables that have a limit.
const ROUNDS: usize = 48;
/// How much the memory may change in two months.
const GROWTH_BYTES_MAX: usize = 8 << 10;

fn run_cron_after(server: &mut TestServer, ms: u64) {
    server.advance_ms(ms);
    server.begin_iteration();
    server.run_cron();
}

#[test]
fn idle_keys_never_look_fresh_under_the_hits_policy() {
    let mut server = TestServer::new(config_with(&[("maxmemory-policy", "allkeys-hits"), ("save", "")]));
    let client = server.connect();
    server.request(client, "SELECT 9\r\nEVAL \"for i=1,2500 do redis.call('SET',i,1) end\" 0");
    let least_idle_days = "EVAL \"local s=1e9 for i=1,2500 do \
        s=math.min(s,redis.call('OBJECT','IDLETIME',i)) end return s/86400\" 0";
    for day in 1..30 {
        for _ in 0..24 {
            run_cron_after(&mut server, DAY_MS / 24);
        }
        let days: u64 = server.request(client, least_idle_days)[1..].trim().parse().unwrap();
        assert!((day.min(6)..=day).contains(&days), "{days} idle days on day {day}");
    }
}

#[test]
fn writable_replica_tracks_one_expire_time_per_key() {
    let mut server = TestServer::new(config_with(&[("replica-read-only", "no"), ("save", "")]));
    let client = server.connect();
    server.request(client, "REPLICAOF primary 1");
    for i in 0..100 {
        server.advance_ms(1);
        server.request(client, &format!("SET session 1 EX 9000\r\nSET {i} 1 EX 9000\r\nDEL {i}"));
    }
    assert!(server.request(client, "INFO stats").contains("slave_expires_tracked_keys:1\r"));
    run_cron_after(&mut server, DAY_MS);
    assert_eq!(server.keyspace.total_keys(), 0);
}

#[test]
fn declared_user_stays_deleted_after_a_snapshot_that_has_forgotten_it() {
    for (deletions, is_undone) in [(3, true), (1024, false)] {
        let mut server = TestServer::new(config_with(&[]));
        let client = server.connect();
        server.request(client, "ACL SETUSER declared");
        let acl = &mut server.acl;
        acl.set_file_users(acl.users().clone());
        acl.record_replicated(b"declared", UserRecord::Deleted);
        acl.stored = StoredUsers::Recovering(acl.replicated.clone());
        acl.replicated = ReplicatedUsers::decode(&Vec::from_iter((0..deletions).map(|i| format!("{i} ''"))));
        acl.on_caught_up();
        acl.stored = StoredUsers::Current;
        assert_eq!(acl.resolve_user(b"declared").is_some(), is_undone);
    }
}

/// A server with its background threads, and with the test in place of the event loop and the Raft thread.
struct Process {
    server: TestServer,
    raft: Option<MultiRaft>,
}

impl Process {
    fn new(options: &[(&str, &str)]) -> Process {
        ledger::isolate_thread();
        let config = config_with(&[options, &[("save", "")]].concat());
        let server = TestServer::try_new(config, Clock::fake(START_MS), SEED, Background::start().unwrap());
        Process { server: server.unwrap(), raft: None }
    }

    /// Starts the only node of a cluster. The node takes frequent snapshots, and has no WAL.
    fn node(dir: &Path) -> Process {
        let mut node = Process::new(&[("cluster-enabled", "yes"), ("cluster-mode", "ha")]);
        let (node_id, boot_id) = ("a".repeat(40).into(), String::new());
        let snapshot_threshold_bytes = test_size(16 << 10, 256 << 10);
        node.server.start_cluster_node(NodeBootstrap {
            identity: NodeIdentity { node_id, cluster_secret: String::new(), incarnation: 1, boot_id },
            recovered: Vec::new(),
            dir: dir.to_owned(),
            format: aikv_cluster::version::PROTOCOL_VERSION,
            raft_config: RaftConfig {
                retained_entries: 20,
                snapshot_threshold_bytes,
                ..RaftConfig::default()
            },
            rules: Default::default(),
            seed: SEED,
        });
        for request in node.server.env.take_net_requests() {
            if let NetOp::StartRaftThread(params) = request {
                node.raft = Some(params.multi_raft);
            }
        }
        node.idle();
        let operator = node.server.connect();
        node.call(operator, "CLUSTER ADDSLOTSRANGE 0 16383");
        node.idle();
        node
    }

    fn run_raft(&mut self) {
        let Some((raft, node)) = self.raft.as_mut().zip(self.server.cluster.node_mut()) else { return };
        let (status, mut ready) = (node.raft_status.clone(), MultiRaftReady::default());
        for request in node.take_outbox() {
            raft.handle_request(request, &mut ready);
        }
        let now_us = self.server.time.clock.boot_time_us();
        raft.tick(now_us, &mut ready);
        raft.handle_ready(now_us, &mut ready);
        while !ready.wal_batches.is_empty() {
            for MemberBatch { member_id, batch, .. } in std::mem::take(&mut ready.wal_batches) {
                if let Some(snapshot) = batch.snapshot {
                    raft.on_snapshot_durable(member_id, snapshot.last_included.index);
                }
                raft.on_persisted(member_id, batch.ready_number, &mut ready);
            }
            raft.handle_ready(now_us, &mut ready);
        }
        raft.publish_status(&status, &mut ready);
        for file in ready.obsolete_files {
            wal::remove_rdb_file(&wal::snapshot_data_path(&file));
        }
        for event in ready.events {
            self.server.handle_cluster_event(event);
        }
    }

    fn iterate(&mut self) {
        run_cron_after(&mut self.server, 10);
        self.server.before_sleep();
        self.run_raft();
        for index in self.server.clients.take_woken() {
            self.server.process_input(index);
        }
        drop(self.server.clients.take_pending_writes(Vec::new()));
        for index in self.server.clients.take_closing() {
            self.server.on_connection_closed(index);
        }
    }

    /// Lets the snapshots and the periodic jobs finish.
    fn idle(&mut self) {
        for _ in 0..11 {
            self.finish_snapshot();
            self.server.background.wait_idle();
            self.server.on_background_jobs_done();
            for _ in 0..10 {
                self.iterate();
            }
        }
        self.server.background.wait_idle();
    }

    fn finish_snapshot(&mut self) {
        while self.server.persistence.has_child() {
            std::thread::sleep(std::time::Duration::from_micros(100));
            self.iterate();
        }
    }

    fn connect(&mut self) -> ClientIndex {
        let port = if self.raft.is_some() { PortKind::Service } else { PortKind::Node };
        let conn = ConnInfo { is_local: true, port, ..ConnInfo::default() };
        self.server.accept(conn).unwrap()
    }

    /// Runs requests that `;` separates. None of them may fail, except for a lack of permissions.
    fn call(&mut self, client: ClientIndex, requests: &str) -> String {
        self.server.send(client, &requests.replace(';', "\r\n"));
        self.iterate();
        self.finish_snapshot();
        let replies = self.server.output(client);
        self.server.clients.get_mut(client).unwrap().bytes_out += replies.len() as u64;
        let is_error = |line: &str| line.starts_with('-') && !line.starts_with("-NOPERM");
        assert!(!replies.lines().any(is_error), "{requests}: {replies}");
        replies
    }

    /// Creates users with one client each, which leaves in the middle of its work.
    fn serve_visitors(&mut self, admin: ClientIndex, ids: std::ops::Range<usize>) {
        let for_all =
            |line: &str| String::from_iter(ids.clone().map(|id| line.replace('#', &format!("{id:08}"))));
        self.call(admin, &for_all("ACL SETUSER user# on >secret ~* &* +@all -time;"));
        for id in ids.clone() {
            let last = ["SUBSCRIBE c#;PSUBSCRIBE p#*", "BLPOP q# 99999999", "WATCH w#;MULTI;INCR w#"][id % 3];
            let lines = format!(
                "HELLO 3 AUTH user# secret SETNAME n#;TIME;CLIENT TRACKING ON BCAST PREFIX t#;{last}"
            );
            let client = self.connect();
            assert!(self.call(client, &lines.replace('#', &format!("{id:08}"))).contains("NOPERM"));
            self.server.close_client(client, CloseMode::Now);
        }
        assert_eq!(
            self.call(admin, &format!("ACL DELUSER{}", for_all(" user#"))),
            format!(":{}\r\n", ids.len())
        );
    }

    /// Runs a year of load on a dataset of constant size, and requires level memory. `chore` ends each round.
    fn age(&mut self, chore: &str) {
        const WRITES: [&str; 8] = [
            "SET cache# value PX 900",
            "SET session # EX 99999999",
            "INCR counter",
            "HSETEX hash PX 900 FIELDS 1 field# value",
            "XADD stream MAXLEN 10 * field# value",
            "LPUSH list #;LTRIM list 0 9",
            "ZADD ranks # member#;ZREMRANGEBYRANK ranks 0 -11",
            "HSET doc:1 text word# tag tag# number #",
        ];
        let (client, writes, visits) = (self.connect(), test_size(400, 21_000), test_size(3, 30));
        self.call(client, "FT.CREATE index PREFIX 1 doc: SCHEMA text TEXT tag TAG number NUMERIC");
        let mut used = [0; ROUNDS];
        for (round, used) in used.iter_mut().enumerate() {
            for visit in round * visits..(round + 1) * visits {
                self.serve_visitors(client, 16 * visit..16 * (visit + 1));
                run_helper_threads(40);
            }
            for id in round * writes..(round + 1) * writes {
                let line = WRITES[id % WRITES.len()].replace('#', &format!("{id:08}"));
                assert!(!self.call(client, &line).is_empty(), "{line}");
            }
            self.call(client, chore);
            self.server.advance_ms(366 * DAY_MS / ROUNDS as u64);
            self.idle();
            *used = used_memory();
        }
        println!("used memory after each round: {used:?}");
        // Logs and indexes grow and shrink, so compare their low points. A buffer may grow once at any time,
        // but a leak shows in both steps.
        let periods = used[ROUNDS / 2..].chunks(ROUNDS / 6);
        let lows = Vec::from_iter(periods.map(|period| *period.iter().min().unwrap()));
        assert!(lows.windows(2).any(|step| step[0].abs_diff(step[1]) <= GROWTH_BYTES_MAX), "{lows:?}");
    }
}

/// Runs threads like those that look up a host name.
fn run_helper_threads(count: usize) {
    let (sender, results) = std::sync::mpsc::channel();
    for _ in 0..count {
        let sender = sender.clone();
        spawn_thread("aikv-helper", move || sender.send(vec![0u8; 100]).unwrap()).unwrap();
    }
    drop(sender);
    assert_eq!(results.iter().count(), count);
}

#[test]
fn memory_of_a_server_and_a_node_is_level_for_a_year() {
    // One test, because the working directory belongs to the process.
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    std::env::set_current_dir(&dirs[0]).unwrap();
    let mut server = Process::new(&[("appendfsync", "no")]);
    let operator = server.connect();
    server.call(operator, "CONFIG SET appendonly yes");
    server.idle();
    server.age("BGREWRITEAOF");
    std::env::set_current_dir(&dirs[1]).unwrap();
    // These writes cause a snapshot, so that each round ends with a log of the same length.
    let large_writes = format!("SET large {};", "x".repeat(40_000)).repeat(8);
    Process::node(dirs[1].path()).age(&format!("MULTI;{large_writes}DEL large;EXEC"));
}
