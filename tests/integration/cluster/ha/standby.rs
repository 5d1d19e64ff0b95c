//! A standby cluster of real nodes, with real sources and with one that the test plays.

use super::{ServiceCluster, ok, text};
use crate::AIKV;
use crate::differential::all_types::write_commands;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, reference, wait_until};
use std::net::TcpListener;

const ARGS: &[&str] = &["--repl-diskless-sync-delay", "0", "--enable-debug-command", "yes"];
const REPLID: &str = "0123456789012345678901234567890123456789";
const LIBRARY: &[u8] = b"#!lua name=old\nredis.register_function('f', function() return 1 end)";

fn start_source(program: &str, args: &[&str]) -> ServerProcess {
    ServerProcess::start_in_temp_dir(program, &[ARGS, args].concat(), Readiness::Logged)
}

fn run(client: &mut Client, lines: &[&str]) {
    for line in lines {
        let reply = client.line(line);
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
}

fn wait_for_state(client: &mut Client, state: &str) {
    let line = format!("standby_state:{state}\r\n");
    wait_until(state, || text(client.line("INFO replication")).contains(&line));
}

/// Makes `standby` follow `port`, and returns a client of its service port.
fn follow(standby: &ServiceCluster, port: u16) -> Client {
    let mut client = standby.connect(0);
    assert_eq!(client.line(&format!("REPLICAOF 127.0.0.1 {port}")), ok());
    wait_for_state(&mut client, "streaming");
    client
}

/// Waits until the standby has committed all writes of this client of the source.
fn wait_for_standby(source: &mut Client) {
    assert_eq!(source.line("WAIT 1 0"), Reply::Int(1));
}

fn wait_for_digest(standby: &ServiceCluster, digest: &Reply) {
    wait_until("the digests", || (0..3).all(|index| standby.cluster.run(index, "DEBUG DIGEST") == *digest));
}

fn wait_for_warning(client: &mut Client, part: &str) {
    wait_until(part, || text(client.line("INFO health")).contains(part));
}

fn restart_all(service: &mut ServiceCluster) -> Client {
    for node in &mut service.cluster.nodes {
        node.kill();
    }
    for index in 0..3 {
        service.restart(index, &[]);
    }
    service.connect(0)
}

/// A source that sends what the test chooses.
struct FakeSource(TcpListener);

impl FakeSource {
    fn new() -> FakeSource {
        FakeSource(TcpListener::bind("127.0.0.1:0").unwrap())
    }

    fn replicaof(&self, option: &str) -> String {
        format!("REPLICAOF 127.0.0.1 {}{option}", self.0.local_addr().unwrap().port())
    }

    /// Completes a handshake, and returns the connection with the offset of its `PSYNC`.
    fn accept(&self) -> (Client, String) {
        let mut link = Client::new(self.0.accept().unwrap().0);
        loop {
            let Some(Reply::Array(mut words)) = link.read() else { return self.accept() };
            if words[0] == Reply::Text("PSYNC".into()) {
                return (link, text(words.remove(2)));
            }
            // The connection that asks for the offset may have been closed.
            let _ = link.try_send_raw(b"-NOPERM not for this user\r\n");
        }
    }

    /// Announces an RDB of `length` bytes at offset 100, and sends `rdb`.
    fn send_copy(&self, length: usize, rdb: &[u8]) -> Client {
        let (mut link, _) = self.accept();
        link.send_raw(&[format!("+FULLRESYNC {REPLID} 100\r\n${length}\r\n").as_bytes(), rdb].concat());
        link
    }
}

fn rdb_of(lines: &[&str]) -> Vec<u8> {
    let server = start_source(AIKV, &["--rdbcompression", "no"]);
    run(&mut server.connect(), &[lines, &["SAVE"]].concat());
    std::fs::read(server.dir().join("dump.rdb")).unwrap()
}

fn send_commands(link: &mut Client, lines: &[&str]) {
    for line in lines {
        link.send(&Vec::from_iter(line.split(' ').map(str::as_bytes))).expect("the link is open");
    }
}

#[test]
fn role_and_position_survive_a_snapshot_and_a_crash_of_all_nodes() {
    let (source, mut standby) = (start_source(AIKV, &[]), ServiceCluster::start(ARGS));
    let mut writer = source.connect();
    follow(&standby, source.port);
    run(&mut writer, &["SELECT 7", "INCR n"]);
    for _ in 0..66 {
        assert_eq!(writer.call(&[b"SET", b"big", &vec![b'x'; 1 << 20]]), ok());
    }
    wait_for_standby(&mut writer);
    wait_until("the snapshots", || (0..3).all(|index| standby.info(index, "raft_snapshot_index") != "0"));
    let mut client = restart_all(&mut standby);
    client.line("SET k v").assert_error("READONLY");
    run(&mut writer, &["INCR n"]);
    wait_for_standby(&mut writer);
    wait_for_digest(&standby, &writer.line("DEBUG DIGEST"));
    assert_eq!(writer.info("sync_full"), "1");

    assert_eq!(client.line("REPLICAOF NO ONE"), ok());
    let mut client = restart_all(&mut standby);
    run(&mut writer, &["INCR n"]);
    run(&mut client, &["SELECT 7"]);
    assert_eq!((client.line("INCR n"), client.info("role")), (Reply::Int(3), "master".to_owned()));
}

#[test]
fn standby_neither_expires_nor_evicts_until_its_promotion() {
    let (source, standby) = (start_source(AIKV, &[]), ServiceCluster::start(ARGS));
    let (mut writer, mut client) = (source.connect(), follow(&standby, source.port));
    run(&mut client, &["CONFIG SET maxmemory 1 maxmemory-policy allkeys-lru"]);
    run(
        &mut writer,
        &["DEBUG SET-ACTIVE-EXPIRE 0", "SET lease 1 PX 1", "PFADD visitors a", "HSET h a 1 b 2"],
    );
    run(&mut writer, &["HPEXPIRE h 1 FIELDS 1 a"]);
    wait_for_standby(&mut writer);
    let bytes = client.line("GET visitors");
    wait_until("the expiry", || {
        client.line("GET lease") == Reply::Nil && client.line("HGET h a") == Reply::Nil
    });
    assert_eq!(client.line("PFCOUNT visitors"), Reply::Int(1));
    client.line("EVAL return(redis.call('del','h')) 0").assert_error("READONLY");
    run(&mut client, &["DEBUG RELOAD"]);
    assert_eq!((client.line("DBSIZE"), client.line("GET visitors")), (Reply::Int(3), bytes));
    assert_eq!(client.info("expired_subkeys"), "0");

    run(&mut client, &["CONFIG SET maxmemory 0", "REPLICAOF NO ONE"]);
    wait_until("the deletion", || client.line("DBSIZE") == Reply::Int(2));
}

/// Sends every type that `program` has, in a full copy and in the stream. A digest can depend on the program
/// that has built the value, so the reference is an ordinary replica that starts at the same offset.
fn check_all_types(program: &str) {
    let (source, standby) = (start_source(program, &["--appendonly", "no"]), ServiceCluster::start(ARGS));
    let mut writer = source.connect();
    let write = |writer: &mut Client, round| {
        let lines = write_commands(round);
        send_commands(writer, &Vec::from_iter(lines.iter().map(String::as_str)));
        let replies = lines.iter().map(|_| writer.read().expect("a reply"));
        assert!(replies.filter(|reply| !matches!(reply, Reply::Error(_))).count() > 2000);
    };
    write(&mut writer, 0);
    // The stream continues in this database without a SELECT.
    run(&mut writer, &["SELECT 5", "SET other 1"]);
    let mut client = follow(&standby, source.port);
    let replica = start_source(AIKV, &["--replicaof", &format!("127.0.0.1 {}", source.port)]);
    wait_until("the replica", || replica.connect().info("master_link_status") == "up");
    run(&mut writer, &["INCR other", "SELECT 0"]);
    write(&mut writer, 1);
    wait_until("the last write", || {
        assert_eq!(client.info("standby_state"), "streaming", "{}", text(client.line("INFO health")));
        writer.line("WAIT 2 100") == Reply::Int(2)
    });
    wait_for_digest(&standby, &replica.connect().line("DEBUG DIGEST"));
    assert_eq!(client.line("DBSIZE"), writer.line("DBSIZE"));
}

#[test]
fn all_types_arrive_from_aikv() {
    check_all_types(AIKV);
}

#[test]
#[ignore = "needs redis-8"]
fn all_types_arrive_from_redis() {
    check_all_types(&reference("redis-8"));
}

#[test]
#[ignore = "needs valkey"]
fn all_types_arrive_from_valkey() {
    check_all_types(&reference("valkey"));
}

#[test]
fn standby_reports_other_series_options_and_a_forbidden_psync() {
    let (source, standby) =
        (start_source(AIKV, &["--ts-retention-policy", "5000"]), ServiceCluster::start(ARGS));
    let (mut admin, mut client) = (source.connect(), standby.connect(0));
    run(&mut admin, &["ACL SETUSER default -psync"]);
    run(&mut client, &[&format!("REPLICAOF 127.0.0.1 {}", source.port)]);
    wait_for_warning(&mut client, "source_refuses the source refuses PSYNC with \"NOPERM");
    wait_for_warning(&mut client, "other values for ts-retention-policy, so");

    run(&mut admin, &["ACL SETUSER default +psync"]);
    run(&mut client, &["CONFIG SET ts-retention-policy 5000"]);
    wait_for_state(&mut client, "streaming");
    wait_until("the end of the warnings", || {
        let health = text(client.line("INFO health"));
        !health.contains("source_refuses") && !health.contains("ts-retention-policy")
    });
}

#[test]
fn only_a_valid_copy_that_was_requested_replaces_the_data() {
    let (source, standby) = (FakeSource::new(), ServiceCluster::start(ARGS));
    let mut client = standby.connect(0);
    run(&mut client, &["SET old 1", "FT.CREATE index SCHEMA name TEXT", "FT.DICTADD words a"]);
    client.call(&[b"FUNCTION", b"LOAD", LIBRARY]);
    let contents = |client: &mut Client| {
        ["KEYS *", "FT._LIST", "FT.DICTDUMP words", "FUNCTION LIST"].map(|line| client.line(line))
    };
    let (before, rdb) = (contents(&mut client), rdb_of(&["SETRANGE new 2000000 x"]));

    run(&mut client, &[&source.replicaof("")]);
    let _link = source.send_copy(rdb.len(), &[]);
    wait_for_state(&mut client, "needs_copy");
    wait_for_warning(&mut client, "standby_stopped");
    wait_for_warning(&mut client, "standby_behind");

    let mut corrupt = rdb.clone();
    corrupt[rdb.len() / 2] ^= 1;
    let missing_db = b"REDIS0003\xfe\x20\x00\x01k\x01v\xff".to_vec();
    let module_data = b"REDIS0003\xf7\x81\0\0\0\0\0\0\0\x01\x02\x02\x02\x07\0\xff".to_vec();
    for (bytes, maxmemory, cause) in [
        (&corrupt, 0, "CRC"),
        (&rdb, 1 << 20, "maxmemory"),
        (&missing_db, 0, "database 32"),
        (&module_data, 0, "the module AAAAAAAAA"),
    ] {
        run(&mut client, &[&format!("CONFIG SET maxmemory {maxmemory}"), &source.replicaof(" REPLACE")]);
        let _link = source.send_copy(bytes.len(), bytes);
        wait_for_state(&mut client, "halted");
        wait_for_warning(&mut client, cause);
        assert_eq!(contents(&mut client), before, "{cause}");
    }

    run(&mut client, &[&source.replicaof(" REPLACE")]);
    drop(source.send_copy(rdb.len(), &rdb[..rdb.len() - 1]));
    let (mut link, _) = source.accept();
    assert_eq!(contents(&mut client), before, "a cut copy");
    link.send_raw(&[format!("+FULLRESYNC {REPLID} 100\r\n${}\r\n", rdb.len()).as_bytes(), &rdb].concat());
    wait_for_state(&mut client, "streaming");
    let none = || Reply::Array(Vec::new());
    assert_eq!(
        contents(&mut client),
        [Reply::Array(vec![Reply::Text("new".into())]), none(), none(), none()]
    );
    wait_until("the end of the warnings", || !text(client.line("INFO health")).contains("standby_"));
}

#[test]
fn copy_is_dated_by_the_offsets_that_it_has_reached_or_not_at_all() {
    let (source, standby) = (FakeSource::new(), ServiceCluster::start(ARGS));
    let (mut client, rdb) = (standby.connect(0), rdb_of(&[]));
    run(&mut client, &["CONFIG SET repl-timeout 4", &source.replicaof("")]);
    let mut link = source.send_copy(rdb.len(), &rdb);
    wait_for_state(&mut client, "streaming");
    // Each round sends a PING, and replies to a request for the offset.
    let (mut probe, mut offset) = (Client::new(source.0.accept().unwrap().0), 100);
    let mut report = |lead: Option<usize>| {
        assert_eq!(
            probe.read(),
            Some(Reply::Array(["INFO", "replication"].map(|it| Reply::Text(it.into())).into()))
        );
        send_commands(&mut link, &["PING"]);
        offset += b"*1\r\n$4\r\nPING\r\n".len();
        let info =
            lead.map(|lead| format!("master_replid:{REPLID}\r\nmaster_repl_offset:{}\r\n", offset + lead));
        let reply = info.map_or("-NOPERM\r\n".to_owned(), |it| format!("${}\r\n{it}\r\n", it.len()));
        probe.send_raw(reply.as_bytes());
    };
    // Six rounds make up the first lead.
    for (lead, is_behind) in [(84, true), (0, false)] {
        wait_until("the warning to follow the offsets", || {
            report(Some(lead));
            text(client.line("INFO health")).contains("standby_behind") == is_behind
        });
    }
    assert_eq!(client.info("standby_state"), "streaming");
    report(None);
    wait_until("an unknown age", || {
        send_commands(&mut link, &["PING"]);
        client.info("standby_copy_age_ms") == "unknown"
    });
    assert!(!text(client.line("INFO health")).contains("standby_behind"));
}

#[test]
fn repeated_replicaof_keeps_a_running_copy() {
    let (source, standby) = (FakeSource::new(), ServiceCluster::start(ARGS));
    let (mut client, rdb) = (standby.connect(0), rdb_of(&["SET n 1", "SET lease 2 PXAT 9000000000000"]));
    run(&mut client, &[&source.replicaof("")]);
    let mut link = source.send_copy(rdb.len(), &rdb[..1]);
    wait_for_state(&mut client, "copying");
    run(&mut client, &[&source.replicaof("")]);
    link.send_raw(&rdb[1..]);
    wait_for_state(&mut client, "streaming");
    assert_eq!(
        ["PEXPIRETIME n", "PEXPIRETIME lease", "GET lease"].map(|line| client.line(line)),
        [Reply::Int(-1), Reply::Int(9_000_000_000_000), Reply::Text("2".into())]
    );
}

#[test]
fn copy_keeps_an_expired_key_for_the_source_to_extend() {
    let (source, standby) = (start_source(AIKV, &[]), ServiceCluster::start(ARGS));
    let mut writer = source.connect();
    run(&mut writer, &["CONFIG SET import-mode yes", "CLIENT IMPORT-SOURCE ON", "SET lease 1 PXAT 1"]);
    follow(&standby, source.port);
    run(&mut writer, &["PERSIST lease"]);
    wait_for_standby(&mut writer);
    wait_for_digest(&standby, &writer.line("DEBUG DIGEST"));
    assert_eq!(standby.connect(0).line("GET lease"), Reply::Text("1".into()));
}

#[test]
fn blessings_arrive_with_the_copy_and_with_the_stream() {
    let (source, standby) = (start_source(AIKV, &[]), ServiceCluster::start(ARGS));
    let mut writer = source.connect();
    run(&mut writer, &["MSET string v later v", "RPUSH list a", "SETRANGE large 2000000 v"]);
    run(&mut writer, &["BLESS SET string NO-EVICT", "BLESS SET list NO-EVICT", "BLESS SET large NO-EVICT"]);
    let mut client = follow(&standby, source.port);
    run(&mut writer, &["BLESS SET later NO-EVICT"]);
    wait_until("the blessings", || client.info("blessed_keys") == "4");
}

#[test]
fn member_ttls_arrive_with_the_copy_and_with_the_stream() {
    let (source, standby) = (start_source(AIKV, &[]), ServiceCluster::start(ARGS));
    let mut writer = source.connect();
    run(&mut writer, &["SADDEX small PXAT 4000000000000 MEMBERS 1 a", "COPY small large"]);
    run(&mut writer, &[&format!("SADD large {}", "x".repeat(2_000_000))]);
    let mut client = follow(&standby, source.port);
    run(&mut writer, &["SADDEX later PXAT 4000000000000 MEMBERS 1 a"]);
    for key in ["later", "small", "large"] {
        let (request, expected) = (format!("SPEXPIRETIME {key} MEMBERS 1 a"), Reply::Int(4_000_000_000_000));
        wait_until(key, || client.line(&request) == Reply::Array(vec![expected.clone()]));
    }
    assert_eq!(client.line("SCARD large"), Reply::Int(2));
}

#[test]
fn large_keys_arrive_in_pieces_with_their_expire_times() {
    let (source, standby) = (start_source(AIKV, &[]), ServiceCluster::start(ARGS));
    let mut writer = source.connect();
    run(&mut writer, &["DEBUG SET-ACTIVE-EXPIRE 0", "CONFIG SET import-mode yes", "CLIENT IMPORT-SOURCE ON"]);
    for number in 1..=12 {
        let element = format!("{number}{}", "x".repeat(100_000));
        let lines = [
            format!("RPUSH list {element}"),
            format!("SADD set {element}"),
            format!("ZADD zset {number}.5 {element}"),
            format!("HSET hash f{number} {element}"),
            format!("XADD stream {number}-1 f {element}"),
            format!("ARSET array {number}00 {element}"),
            format!("APPEND string {element}"),
        ];
        for (db, line) in lines.iter().enumerate() {
            run(&mut writer, &[&format!("SELECT {}", db / 2)]);
            assert!(!matches!(
                writer.call(&Vec::from_iter(line.split(' ').map(str::as_bytes))),
                Reply::Error(_)
            ));
        }
    }
    run(&mut writer, &["PEXPIREAT string 1", "SELECT 2", "XGROUP CREATE stream group 0"]);
    run(&mut writer, &["XREADGROUP GROUP group worker COUNT 2 STREAMS stream >", "SELECT 1"]);
    run(&mut writer, &["HPEXPIREAT hash 9000000000000 FIELDS 1 f1", "HPEXPIREAT hash 1 FIELDS 1 f2"]);
    run(&mut writer, &["SELECT 0", "PEXPIREAT list 9000000000000", "SELECT 4", "DEBUG POPULATE 5000"]);
    let mut client = follow(&standby, source.port);
    wait_for_digest(&standby, &writer.line("DEBUG DIGEST"));
    assert_eq!(client.line("PEXPIRETIME list"), Reply::Int(9_000_000_000_000));
    for line in ["SELECT 2", "XPENDING stream group", "XINFO GROUPS stream"] {
        assert_eq!(client.line(line), writer.line(line));
    }
    let calls = text(client.line("INFO commandstats"));
    assert!(calls.contains("cmdstat_rpush:calls=4,") && !calls.contains("cmdstat_restore"), "{calls}");
}

#[test]
fn standby_does_not_copy_its_own_replica() {
    let standby = ServiceCluster::start(ARGS);
    let mut client = standby.connect(0);
    run(&mut client, &["SET k v"]);
    let replica = start_source(AIKV, &["--replicaof", &format!("127.0.0.1 {}", standby.service_ports[0])]);
    wait_until("the replica", || replica.connect().info("master_link_status") == "up");
    run(&mut client, &[&format!("REPLICAOF 127.0.0.1 {} REPLACE", replica.port)]);
    wait_for_warning(&mut client, "a replica of this cluster");
    assert_eq!(client.line("GET k"), Reply::Text("v".into()));
}

#[test]
fn half_a_copy_is_neither_served_nor_promoted_without_force() {
    let (source, standby) = (FakeSource::new(), ServiceCluster::start(ARGS));
    let mut client = standby.connect(0);
    let rdb = rdb_of(&["DEBUG POPULATE 100000"]);
    run(&mut client, &[&source.replicaof("")]);
    let _link = source.send_copy(rdb.len(), &rdb);
    // A pause stops the load where it is.
    wait_until("the load", || {
        run(&mut client, &["CLIENT UNPAUSE", "CLIENT PAUSE 1000000 WRITE"]);
        matches!(client.line("DBSIZE"), Reply::Error(_))
    });
    client.line("GET key:1").assert_error("LOADING");
    standby.connect(1).line("PSYNC ? -1").assert_error("LOADING");
    client.line("REPLICAOF NO ONE").assert_error("FORCE");
    run(&mut client, &["REPLICAOF NO ONE FORCE", "CLIENT UNPAUSE", "SET k v"]);
}

#[test]
fn unknown_command_halts_before_its_transaction_and_a_failure_discards_the_position() {
    let (source, standby) = (FakeSource::new(), ServiceCluster::start(ARGS));
    let (mut client, rdb) = (standby.connect(0), rdb_of(&[]));
    run(&mut client, &[&source.replicaof("")]);
    let mut link = source.send_copy(rdb.len(), &rdb);
    wait_for_state(&mut client, "streaming");
    send_commands(&mut link, &["INCR n", "MULTI", "INCR n", "FUTURE n"]);
    wait_for_state(&mut client, "halted");
    wait_for_warning(&mut client, "FUTURE");
    assert_eq!(client.line("GET n"), Reply::Text("1".into()));

    run(&mut client, &[&source.replicaof("")]);
    let (mut link, offset) = source.accept();
    assert_eq!(offset, (101 + b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n".len()).to_string());
    link.send_raw(b"+CONTINUE\r\n");
    send_commands(&mut link, &["MULTI", "INCR n", "LPUSH n a", "EXEC"]);
    wait_for_warning(&mut client, "has failed");
    assert_eq!(client.line("GET n"), Reply::Text("2".into()));
    standby.hand_over();
    assert_eq!(source.accept().1, "-1", "a partial resync would repeat half of the transaction");
}

#[test]
fn subscriber_gets_the_messages_of_the_source_or_is_refused_or_closed() {
    let (east, west) = (ServiceCluster::start(ARGS), ServiceCluster::start(ARGS));
    let on_each_node =
        |service: &ServiceCluster| Vec::from_iter(service.cluster.nodes.iter().map(|it| it.connect()));
    let mut subscribers = on_each_node(&west);
    subscribers.extend((0..3).map(|index| west.connect(index)));
    for subscriber in &mut subscribers {
        run(subscriber, &["SUBSCRIBE news"]);
    }
    let mut client = follow(&west, east.service_ports[0]);
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.read_until_closed(), "");
    }
    for mut subscriber in on_each_node(&west).into_iter().chain([west.connect(0)]) {
        for line in ["SUBSCRIBE __keyevent@0__:set news", "PSUBSCRIBE *"] {
            subscriber.line(line).assert_error("Subscribe on the source");
        }
    }
    let mut watcher = west.connect(0);
    run(&mut client, &["CONFIG SET notify-keyspace-events E$"]);
    run(&mut watcher, &["PSUBSCRIBE __key*__:*"]);
    run(&mut east.connect(0), &["SET k v"]);
    assert!(format!("{:?}", watcher.read()).contains("pmessage"));

    // The stream of a standalone server has the messages.
    let (source, mut subscriber) = (start_source(AIKV, &[]), west.connect(0));
    run(&mut client, &[&format!("REPLICAOF 127.0.0.1 {} REPLACE", source.port)]);
    wait_until("a subscription", || !matches!(subscriber.line("SUBSCRIBE news"), Reply::Error(_)));
    run(&mut source.connect(), &["PUBLISH news hello"]);
    assert!(format!("{:?}", subscriber.read()).contains("hello"));
}

#[test]
fn replicaof_is_refused_where_it_would_be_unsafe() {
    let standby = ServiceCluster::start(ARGS);
    let (mut client, leader) = (standby.connect(0), standby.leader(&[0, 1, 2]));
    let sharded = start_source(
        AIKV,
        &["--cluster-enabled", "yes", "--cluster-port", &aikv_testkit::port::free_port().to_string()],
    );
    let replicaof = format!("REPLICAOF 127.0.0.1 {}", sharded.port);
    standby.cluster.run(leader, &replicaof).assert_error("service port");
    sharded.connect().line(&replicaof).assert_error("not allowed in cluster mode");
    for line in ["REPLICAOF NO ONE REPLACE", &format!("{replicaof} FORCE")] {
        client.line(line).assert_error("syntax");
    }
    client.line("REPLICAOF 127.0.0.1 0").assert_error("the port");
    client.call(&[b"REPLICAOF", b"", sharded.port.to_string().as_bytes()]).assert_error("the host");
    run(&mut client, &["MULTI"]);
    client.line(&replicaof).assert_error("inside a transaction");
    client.line("EXEC").assert_error("EXECABORT");
    run(&mut client, &["CONFIG SET cluster-write-acks local"]);
    client.line(&replicaof).assert_error("quorum");
    run(&mut client, &["SET k v", "CONFIG SET cluster-write-acks quorum", &format!("{replicaof} REPLACE")]);
    client.line("CONFIG SET cluster-write-acks local").assert_error("quorum");
    wait_for_warning(&mut client, "has slots");
    assert_eq!(client.line("DBSIZE"), Reply::Int(1));
}

#[test]
fn users_of_the_source_arrive_in_the_copy_and_the_stream_except_for_the_default_user() {
    let args = [ARGS, &["--repl-diskless-sync", "no", "--user", "leaver", "on", "nopass", "+@all"]].concat();
    let (east, mut west) = (ServiceCluster::start(&args), ServiceCluster::start(&args));
    let (mut source, mut session) = (east.connect(0), west.connect(0));
    run(&mut session, &["ACL SETUSER local on", "AUTH leaver any"]);
    run(&mut source, &["ACL DELUSER leaver", "ACL SETUSER app on >old", "ACL SETUSER default -lolwut"]);
    let mut client = follow(&west, east.service_ports[0]);
    let names = |names: [&str; 3]| Reply::Array(names.map(|name| Reply::Text(name.into())).into());
    assert_eq!(client.line("ACL USERS"), names(["app", "default", "local"]));
    assert_eq!(session.read_until_closed(), "");

    let rotation = "ACL SETUSER app >new <old (~k +get)";
    run(&mut source, &["MULTI", rotation, "ACL SETUSER default -time", "SET k v", "EXEC"]);
    wait_until("the write", || client.line("EXISTS k") == Reply::Int(1));
    let app = source.line("ACL GETUSER app");
    assert_eq!(client.line("ACL GETUSER app"), app);
    run(&mut client, &[rotation, "ACL DELUSER leaver", "LOLWUT", "TIME"]);
    assert_eq!(client.line("ACL GETUSER app"), app);
    source.line(rotation).assert_error("does not exist");

    run(&mut source, &["ACL DELUSER app", "ACL SETUSER next on", "DEL k"]);
    wait_until("the deletion", || client.line("EXISTS k") == Reply::Int(0));
    restart_all(&mut west);
    wait_until("the users", || {
        (0..3).all(|index| west.cluster.run(index, "ACL USERS") == names(["default", "local", "next"]))
    });
}

#[test]
fn acl_roles_of_the_source_arrive_in_the_copy_and_the_stream() {
    let (east, west) = (ServiceCluster::start(ARGS), ServiceCluster::start(ARGS));
    let mut source = east.connect(0);
    run(&mut source, &["ACL SETROLE r +ping", "ACL SETUSER app on nopass role=r"]);
    let mut client = follow(&west, east.service_ports[0]);
    assert_eq!(client.line("ACL DRYRUN app PING"), ok());
    run(&mut source, &["ACL SETROLE r -ping"]);
    wait_until("the change", || client.line("ACL DRYRUN app PING") != ok());
    assert_eq!(client.line("ACL LIST"), source.line("ACL LIST"));
}

#[test]
fn full_copy_has_the_users_only_for_a_login_that_may_list_them() {
    let (east, west) = (ServiceCluster::start(ARGS), ServiceCluster::start(ARGS));
    run(&mut east.connect(0), &["ACL SETUSER link on >secret +@all ~* -acl|list", "SET k v"]);
    for index in 0..3 {
        assert_eq!(west.cluster.run(index, "CONFIG SET masteruser link masterauth secret"), ok());
    }
    let mut client = follow(&west, east.service_ports[0]);
    assert_eq!(client.line("EXISTS k"), Reply::Int(1));
    assert_eq!(client.line("ACL USERS"), Reply::Array(vec![Reply::Text("default".into())]));
}

#[test]
fn clusters_swap_roles_without_a_copy_and_keep_their_own_options() {
    let (east, west) = (ServiceCluster::start(ARGS), ServiceCluster::start(ARGS));
    let (mut old, mut new) = (east.connect(0), follow(&west, east.service_ports[0]));
    let changes = ["ACL SETUSER app on nopass", "CONFIG SET timeout 999", "INCR n"];
    run(&mut old, &[&changes[..], &["MULTI"], &changes, &["EXEC"]].concat());
    let demotion = format!("REPLICAOF 127.0.0.1 {}", west.service_ports[0]);

    // A switchover that is given up.
    run(&mut old, &[&demotion]);
    wait_for_state(&mut new, "drained");
    run(&mut old, &["REPLICAOF NO ONE", "INCR n"]);
    wait_until("the write", || new.line("GET n") == Reply::Text("3".into()));
    assert_eq!(new.info("standby_state"), "streaming");

    run(&mut old, &[&demotion]);
    let token = old.info("standby_token");
    run(&mut old, &[&demotion]);
    wait_for_state(&mut new, "drained");
    assert_eq!([old.info("standby_token"), new.info("standby_source_token")], [token.as_str(); 2]);
    run(&mut new, &["REPLICAOF NO ONE", "INCR n"]);
    wait_for_state(&mut old, "streaming");
    wait_until("the write", || old.line("GET n") == Reply::Text("4".into()));
    assert_eq!(new.info("sync_full"), "0");
    assert_eq!(new.line("ACL LIST"), old.line("ACL LIST"));
    assert!(!text(new.line("INFO cluster")).contains("timeout"));
}
