//! Tests of `aikv import`, and of nodes and standalone servers that find each other's files.

mod following;

use super::ha::{ServiceCluster, ok};
use super::harness::{Cluster, call, text};
use crate::terminal::Terminal;
use crate::{AIKV, start};
use aikv_testkit::fault_proxy::FaultProxy;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, reference, wait_until};
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};

const OPTIONS: &[&str] = &["--bind", "127.0.0.1", "--save", "", "--enable-debug-command", "yes"];
const NO_SYNC_DELAY: &[&str] = &["--repl-diskless-sync-delay", "0"];
const LIBRARY: &[u8] = b"#!lua name=lib\nredis.register_function('f', function() return 1 end)";

fn start_cluster(shards: usize) -> Cluster {
    let cluster = Cluster::start(shards, &[OPTIONS, NO_SYNC_DELAY, &["--cluster-enabled", "yes"]].concat());
    cluster.meet();
    cluster.assign_slots(shards);
    cluster
}

fn address(server: &ServerProcess) -> String {
    format!("127.0.0.1:{}", server.port)
}

/// Runs each line on the first of `servers` that does not redirect it. No command may fail.
#[track_caller]
fn run(servers: &[ServerProcess], lines: &[&str]) {
    for line in lines {
        let is_redirect = |reply: &Reply| matches!(reply, Reply::Error(error) if error.starts_with("MOVED"));
        let reply =
            servers.iter().map(|server| server.connect().line(line)).find(|reply| !is_redirect(reply));
        assert!(!matches!(reply, None | Some(Reply::Error(_))), "{line}: {reply:?}");
    }
}

/// Returns the digest and the expire time of each key in database 0.
fn dataset(servers: &[ServerProcess]) -> BTreeMap<String, [Reply; 2]> {
    let mut keys = BTreeMap::new();
    for mut client in servers.iter().map(ServerProcess::connect) {
        let Reply::Array(names) = client.line("KEYS *") else { panic!("KEYS must return an array") };
        for name in names.into_iter().map(text) {
            let digest = client.call(&[b"DEBUG", b"DIGEST-VALUE", name.as_bytes()]);
            keys.insert(name.clone(), [digest, client.call(&[b"PEXPIRETIME", name.as_bytes()])]);
        }
    }
    keys
}

fn fill(servers: &[ServerProcess]) {
    run(
        servers,
        &["SET nul\0key 1", "SET ttl 1 EX 9999", "RPUSH list a b", "HSET hash f v", "ZADD zset 1 a"],
    );
    run(servers, &["SADD set a b", "XADD stream 1-1 f v", "XGROUP CREATE stream group 0"]);
    for i in 0..40 {
        run(servers, &[&format!("SET key:{i} {i}")]);
    }
    for server in servers {
        assert_eq!(text(server.connect().call(&[b"FUNCTION", b"LOAD", LIBRARY])), "lib");
    }
}

/// An import process, whose output is its log.
struct Import {
    process: ServerProcess,
    _dir: tempfile::TempDir,
}

impl Import {
    fn start(source: &str, target: &ServerProcess, options: &[&str]) -> Import {
        Import::start_to(source, target.port, options)
    }

    fn start_to(source: &str, target_port: u16, options: &[&str]) -> Import {
        let target = format!("127.0.0.1:{target_port}");
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(AIKV);
        command.args(["import", source, "--to", &target]).args(options).stdin(Stdio::null());
        Import { process: ServerProcess::spawn(&mut command, dir.path(), 0), _dir: dir }
    }

    fn follow(source: &ServerProcess, target: &ServerProcess) -> Import {
        Import::follow_ports(source.port, target.port)
    }

    fn follow_ports(source: u16, target: u16) -> Import {
        let mut import = Import::start_to(&format!("127.0.0.1:{source}"), target, &["--follow"]);
        import.wait_for("Following: lag", 1);
        import
    }

    /// Waits until the running import has printed `message` this many times.
    fn wait_for(&mut self, message: &str, times: usize) {
        wait_until(message, || {
            assert!(!self.process.has_exited(), "{}", self.process.log());
            self.process.log().matches(message).count() >= times
        });
    }

    #[track_caller]
    fn expect(mut self, is_success: bool, message: &str) {
        let (status, log) = (self.process.wait_for_exit(), self.process.log());
        assert!(status.success() == is_success && log.contains(message), "{status}\n{log}");
    }

    #[track_caller]
    fn cut_over(self) {
        self.process.signal(libc::SIGINT);
        self.expect(true, "Verified: both sides have");
    }
}

#[test]
fn rdb_file_is_restored_into_cluster_without_overwriting() {
    let (source, target) = ([start("")], start_cluster(2));
    fill(&source);
    run(&source, &["HEXPIRE hash 9999 FIELDS 1 f", "JSON.SET json $ [1]", "SAVE"]);
    let path = source[0].dir().join("dump.rdb");
    let import = |options| Import::start(path.to_str().unwrap(), &target.nodes[1], options);
    import(&[]).expect(true, "Verified: the target has 48 keys.");
    assert_eq!(dataset(&target.nodes), dataset(&source));
    for node in 0..2 {
        assert_eq!(target.run(node, "FCALL f 0"), Reply::Int(1));
    }

    run(&target.nodes, &["SET key:1 newer"]);
    let before = dataset(&target.nodes);
    import(&[]).expect(false, "use --replace or --skip-existing");
    assert_eq!(dataset(&target.nodes), before);
    import(&["--replace"]).expect(true, "Replaced 48 existing keys");
    assert_eq!(dataset(&target.nodes), dataset(&source));

    // If the file has a key in another database or a wrong checksum, no key at all is imported.
    for node in 0..2 {
        target.run_ok(node, "FLUSHALL");
    }
    let mut corrupt = std::fs::read(&path).unwrap();
    *corrupt.last_mut().unwrap() ^= 1;
    std::fs::write(&path, corrupt).unwrap();
    import(&[]).expect(false, "CRC error");
    run(&source, &["MOVE ttl 3", "SAVE"]);
    import(&[]).expect(false, "The copy needs database 3");
    assert!(dataset(&target.nodes).is_empty());
}

#[test]
fn index_of_several_shards_is_reported_once() {
    let (source, target) = (start_cluster(2), start(""));
    source.run_ok(0, "FT.CREATE i SCHEMA t TAG");
    wait_until("the index", || !matches!(source.run(1, "FT.INFO i"), Reply::Error(_)));
    let mut import = Import::start(&address(&source.nodes[0]), &target, &[]);
    import.process.wait_for_exit();
    assert!(!import.process.log().contains("already has"));
    import.expect(true, "Copied 0 keys and 1 search index.");
    let options = ["--skip-existing", "--exclude", "*"];
    Import::start(&address(&source.nodes[0]), &target, &options).expect(true, "--exclude leaves no key");
}

#[test]
fn server_is_copied_with_databases_and_passwords() {
    let (source, target) = ([start("--repl-diskless-sync no")], [start("")]);
    fill(&source);
    source[0].connect().call(&[b"SET", b"\xff\r\n", b"\xfe"]);
    run(&source, &["MOVE ttl 3", "ACL SETUSER copier on >one ~* +@all"]);
    let digest = source[0].connect().line("DEBUG DIGEST");
    run(&source, &["CONFIG SET requirepass other"]);
    let mut client = target[0].connect();
    client.line("CONFIG SET requirepass two");
    let import = |options| Import::start(&address(&source[0]), &target[0], options);
    import(&["--to-password", "two"]).expect(false, "Check --from-password");
    import(&["--to-password", "two", "--from-user", "copier", "--from-password", "one"])
        .expect(true, "Verified: the target has 48 keys.");
    client.line("AUTH two");
    assert_eq!(client.line("DEBUG DIGEST"), digest);
}

/// Runs `serve` on a thread of its own for each connection to the returned port.
fn start_fake(serve: impl Fn(Client) + Clone + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for (stream, serve) in listener.incoming().flatten().zip(std::iter::repeat(serve)) {
            std::thread::spawn(move || serve(Client::new(stream)));
        }
    });
    port
}

/// Starts a server that identifies itself as an empty Valkey and accepts every command except PSYNC. Returns
/// its address and the commands that it receives.
fn fake_valkey() -> (String, Receiver<Vec<String>>) {
    let (sender, commands) = channel();
    let port = start_fake(move |mut client| {
        while let Some(Reply::Array(args)) = client.read() {
            let args: Vec<String> = args.into_iter().map(text).collect();
            let reply: &[u8] = match args[0].as_str() {
                "INFO" => b"$31\r\nserver_name:valkey\r\nrole:master\r\n",
                "PSYNC" => b"-ERR no snapshot\r\n",
                _ => b"+OK\r\n",
            };
            let _gone = (sender.send(args), client.try_send_raw(reply));
        }
    });
    (format!("127.0.0.1:{port}"), commands)
}

/// Valkey 9.1 sends field TTLs only after `REPLCONF version`, and rejects payloads of RDB version 12.
#[test]
fn field_ttls_are_exchanged_in_the_way_of_valkey() {
    let (server, (valkey, commands)) = ([start("")], fake_valkey());
    Import::start(&valkey, &server[0], &[]).expect(false, "Unexpected reply to SCAN");
    assert!(commands.try_iter().any(|args| args == ["REPLCONF", "version", "9.0.0"]));

    run(&server, &["HSET hash a 1 b 2", "HPEXPIREAT hash 9999999999999 FIELDS 1 b"]);
    Command::new(AIKV).args(["import", &address(&server[0]), "--to", &valkey]).output().unwrap();
    let writes: Vec<Vec<String>> = commands.try_iter().filter(|args| args.contains(&"hash".into())).collect();
    assert!(writes[0][3].starts_with("\x04\x02"), "a plain hash with two fields: {writes:?}");
    assert_eq!(writes[1..], [["HPEXPIREAT", "hash", "9999999999999", "FIELDS", "1", "b"]]);
}

#[test]
fn import_fails_verification_if_target_evicts() {
    let options = ["--maxmemory-policy", "allkeys-random", "--debug-cold-values", "no"];
    let (source, target) = ([start("")], [start(&options.join(" "))]);
    run(&source, &["DEBUG POPULATE 400 key 20000"]);
    let used: u64 = target[0].connect().info("used_memory").parse().unwrap();
    run(&target, &[&format!("CONFIG SET maxmemory {}", used + (4 << 20))]);
    Import::start(&address(&source[0]), &target[0], &[]).expect(false, "Verification failed");
}

#[test]
fn follow_translates_cross_slot_commands_and_survives_lag() {
    let (source, target) = ([start("")], start_cluster(2));
    fill(&source);
    let import = Import::follow(&source[0], &target.nodes[0]);
    run(&source, &["MSET a 1 b 2 c 3", "DEL a key:1 key:2", "RENAME ttl renamed", "SMOVE set other a"]);
    run(&source, &["SUNIONSTORE union set other", "MSETNX twice 1 x 1 twice 2", "FUNCTION DELETE lib"]);
    let mut client = source[0].connect();
    for line in ["MULTI", "INCR b", "INCR c", "EXEC", "MULTI", "INCR {t}a", "INCR {t}b", "EXEC"] {
        client.line(line);
    }
    run(&source, &["FT.DICTADD words a", "DEBUG REPLICATE _FT.DICTADD words a"]);
    // Suspend the import, so that it applies these commands after the original expire time of `kept` has
    // passed.
    import.process.signal(libc::SIGSTOP);
    for line in ["MULTI", "SET kept 1 PX 50", "SET gone 1 PX 60", "INCR kept", "PERSIST kept", "EXEC"] {
        client.line(line);
    }
    wait_until("the key to expire", || client.line("EXISTS gone") == Reply::Int(0));
    import.process.signal(libc::SIGCONT);
    import.cut_over();
    assert_eq!(dataset(&target.nodes), dataset(&source));
    assert!(dataset(&target.nodes).contains_key("kept"));
    for node in 0..2 {
        assert_eq!(target.run(node, "FUNCTION LIST"), Reply::Array(vec![]));
        assert!(format!("{:?}", target.run(node, "CONFIG GET import-mode")).contains("\"no\""));
    }
    Import::start(&address(&source[0]), &target.nodes[0], &["--follow"])
        .expect(false, "needs an empty target");
}

#[test]
fn follow_limits_flush_to_its_shard_and_stops_on_resharding() {
    let (source, target) = (start_cluster(2), [start("")]);
    fill(&source.nodes);
    let import = Import::follow(&source.nodes[1], &target[0]);
    source.run_ok(0, "FLUSHALL");
    run(&source.nodes, &["SET b 1", "SET a 1"]);
    for node in &source.nodes {
        node.connect().line("FUNCTION DELETE lib");
        node.connect().call(&[b"FUNCTION", b"LOAD", LIBRARY]);
    }
    import.cut_over();
    assert_eq!(dataset(&target), dataset(&source.nodes));
    assert_eq!(target[0].connect().line("FCALL f 0"), Reply::Int(1));

    run(&target, &["FLUSHALL"]);
    let import = Import::follow(&source.nodes[1], &target[0]);
    source.run_ok(0, &format!("CLUSTER SETSLOT 1 MIGRATING {}", text(source.run(1, "CLUSTER MYID"))));
    import.expect(false, "resharding");
}

#[test]
#[ignore = "needs redis-8"]
fn follow_copies_redis_cluster_and_can_be_aborted_while_a_primary_is_down() {
    let buses = [free_port().to_string(), free_port().to_string()];
    let node = |bus: &String| {
        crate::start_program(&reference("redis-8"), &format!("--cluster-enabled yes --cluster-port {bus}"))
    };
    let (mut source, target) = (buses.each_ref().map(node), [start("")]);
    run(&source[..1], &["CLUSTER ADDSLOTSRANGE 0 5000"]);
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", source[0].port, buses[0]);
    run(&source[1..], &["CLUSTER ADDSLOTSRANGE 5001 16383", &meet]);
    let is_up = |node: &ServerProcess| text(node.connect().line("CLUSTER INFO")).contains("cluster_state:ok");
    wait_until("the Redis cluster", || source.iter().all(is_up));
    fill(&source);
    let import = Import::follow(&source[0], &target[0]);
    run(&source, &["XADD stream MAXLEN ~ 1 LIMIT 10 * f v", "SPOP set", "EXPIRE list 9999", "PUBLISH a b"]);
    import.cut_over();
    assert_eq!(dataset(&target), dataset(&source));

    run(&target, &["FLUSHALL"]);
    let mut import = Import::follow(&source[0], &target[0]);
    source[1].kill();
    import.wait_for("Waiting for the source", 1);
    import.process.signal(libc::SIGINT);
    import.wait_for("Ctrl-C again", 1);
    import.process.signal(libc::SIGINT);
    import.expect(false, "Aborted by a signal");
    assert!(format!("{:?}", target[0].connect().line("CONFIG GET import-mode")).contains("\"no\""));
}

#[test]
fn link_that_breaks_within_a_transaction_resumes_in_the_same_database() {
    let (source, target, proxy) = (start(""), start(""), FaultProxy::start());
    proxy.set_target(source.port);
    let mut import = Import::follow_ports(proxy.port, target.port);
    let (mut client, large) = (source.connect(), format!("APPEND large {}", "x".repeat(400_000)));
    client.line("SELECT 3");
    for cuts in 1..=2 {
        proxy.cut_after(300_000);
        for line in ["INCR before", "MULTI", "INCR within", &large, "EXEC", "INCR after"] {
            client.line(line);
        }
        import.wait_for("Resumed from", cuts);
        wait_until("the rest", || target.connect().line("DEBUG DIGEST") == client.line("DEBUG DIGEST"));
    }
    assert_eq!(client.info("sync_full"), "1");
    import.cut_over();
}

#[test]
fn import_stops_if_the_backlog_lacks_the_missed_writes() {
    let (source, target) = ([start("--repl-backlog-size 16kb")], start(""));
    let import = Import::follow(&source[0], &target);
    import.process.signal(libc::SIGSTOP);
    run(&source, &["CLIENT KILL TYPE replica"]);
    for _ in 0..20 {
        run(&source, &[&format!("SET large {}", "x".repeat(100_000))]);
    }
    import.process.signal(libc::SIGCONT);
    import.expect(false, "demands a full resync");
}

fn start_primary_and_replica() -> [ServerProcess; 2] {
    let primary = start("");
    let replica = start(&format!("--replicaof 127.0.0.1 {}", primary.port));
    wait_until("the replica", || primary.connect().info("slave0").contains("state=online"));
    [primary, replica]
}

fn swap_roles(primary: &ServerProcess) {
    wait_until("the failover", || primary.connect().line("FAILOVER") == ok());
    wait_until("the new replica", || primary.connect().info("master_link_status") == "up");
}

#[test]
fn import_finds_the_next_primary_of_a_standalone_source_and_pauses_that() {
    let (mut source, target) = (start_primary_and_replica(), start(""));
    let mut import = cut_over_at_terminal(&source[0], &target);
    import.wait_for("[yes/no]");
    run(&source[..1], &["INCR count"]);
    swap_roles(&source[0]);
    import.wait_for(&format!("Resumed from {}", address(&source[1])));
    run(&source[1..], &["INCR count"]);
    import.enter("yes");
    import.expect(true, &format!("-p {} CLIENT UNPAUSE", source[1].port));
    assert_eq!(text(target.connect().line("GET count")), "2");

    // A primary that is down cannot name its successor.
    run(&source[1..], &["CLIENT UNPAUSE"]);
    target.connect().line("FLUSHALL");
    let mut import = Import::follow(&source[1], &target);
    source[1].shut_down(b"NOSAVE");
    run(&source[..1], &["REPLICAOF NO ONE", "INCR count"]);
    import.wait_for("Resumed from", 1);
    import.cut_over();
    assert_eq!(text(target.connect().line("GET count")), "3");
}

#[test]
fn failover_during_the_cutover_fails_it_and_leaves_the_source_writable() {
    let (source, target) = (start_primary_and_replica(), start(""));
    let mut import = cut_over_at_terminal(&source[0], &target);
    import.wait_for("[yes/no]");
    target.signal(libc::SIGSTOP);
    import.enter("yes");
    wait_until("the end of the stream", || source[0].connect().info("connected_slaves") == "1");
    swap_roles(&source[0]);
    target.signal(libc::SIGCONT);
    import.expect(false, "has failed over");
    swap_roles(&source[1]);
    run(&source[..1], &["SET a 1"]);
}

#[test]
fn link_is_not_resumed_once_the_cutover_has_begun() {
    let (source, target) = (start_primary_and_replica(), start(""));
    run(&source[1..], &["CONFIG SET replica-priority 0"]);
    let mut sentinel = source[0].connect();
    sentinel.line("SUBSCRIBE __sentinel__:hello");
    let mut import = cut_over_at_terminal(&source[0], &target);
    import.wait_for("[yes/no]");
    // The cutover starts with a check for Sentinel, which waits for the replica.
    source[1].signal(libc::SIGSTOP);
    run(&source[..1], &["CONFIG RESETSTAT"]);
    import.enter("yes");
    wait_until("the check", || text(source[0].connect().line("INFO commandstats")).contains("numsub"));
    run(&source[..1], &["CLIENT KILL TYPE replica", "SET missed 1"]);
    source[1].signal(libc::SIGCONT);
    import.expect(false, "during the cutover");
    run(&source[..1], &["SET a 1"]);
}

/// Writes to counters and lists in two shards, also in transactions, until `faults` returns.
fn under_writes(source_ports: &[u16], faults: impl FnOnce()) {
    const SCRIPT: &[u8] = b"redis.call('RPUSH', KEYS[2], redis.call('INCR', KEYS[1]))";
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (counter, list) in [(b"b", b"{b}list"), (b"a", b"{a}list")] {
            scope.spawn(move || {
                let mut port = source_ports[0];
                while !stop.load(Ordering::Relaxed) {
                    call(source_ports, &mut port, &[b"INCR", counter]);
                    call(source_ports, &mut port, &[b"EVAL", SCRIPT, b"2", counter, list]);
                }
            });
        }
        let _stop = StopOnDrop(stop);
        faults();
    });
}

fn promote(cluster: &Cluster, node: usize) {
    let is_primary = || cluster.nodes[node].connect().info("role") == "master";
    wait_until("the failover", || is_primary() || cluster.run(node, "CLUSTER FAILOVER") == ok());
    wait_until("the new primary", is_primary);
}

fn assert_same_writes(source_ports: &[u16], target_ports: &[u16]) {
    for line in ["GET a", "GET b", "LRANGE {a}list 0 -1", "LRANGE {b}list 0 -1"] {
        let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
        let [source, target] =
            [source_ports, target_ports].map(|ports| call(ports, &mut { ports[0] }, &args));
        assert_eq!(source, target, "{line}");
    }
}

fn is_in_import_mode(server: &ServerProcess) -> bool {
    format!("{:?}", server.connect().line("CONFIG GET import-mode")).contains("\"yes\"")
}

#[test]
fn import_from_shards_to_ha_mode_survives_planned_failovers_of_both() {
    let (source, target) = (Cluster::with_replicas(2), ServiceCluster::start(&[]));
    for node in 0..2 {
        source.run_ok(node, "CONFIG SET repl-diskless-sync-delay 0");
    }
    let mut import = Import::follow_ports(source.nodes[0].port, target.service_ports[0]);
    under_writes(&source.ports(), || {
        for (resumed, node) in [(1, 2), (2, 3), (3, 0)] {
            promote(&source, node);
            import.wait_for("Resumed from", resumed);
            assert!(is_in_import_mode(&target.cluster.nodes[target.hand_over()]));
        }
    });
    import.cut_over();
    assert_same_writes(&source.ports(), &target.service_ports);
    assert!(!target.cluster.nodes.iter().any(is_in_import_mode));
}

#[test]
fn import_from_ha_mode_to_shards_survives_planned_failovers_of_both() {
    let (source, target) = (ServiceCluster::start(NO_SYNC_DELAY), Cluster::with_replicas(2));
    let mut import = Import::follow_ports(source.service_ports[0], target.nodes[0].port);
    under_writes(&source.service_ports, || {
        for (resumed, node) in [(1, 2), (2, 3), (3, 0)] {
            source.hand_over();
            import.wait_for("Resumed from", resumed);
            promote(&target, node);
            import.wait_for("Resumed on", resumed);
        }
    });
    import.cut_over();
    assert_same_writes(&source.service_ports, &target.ports());
    assert!(!target.nodes.iter().any(is_in_import_mode));
}

#[test]
fn import_outlives_a_stopped_primary_of_the_target_only_in_import_mode() {
    let (source, mut target) = ([start("")], ServiceCluster::start(&[]));
    let first = target.leader(&[0, 1, 2]);
    let mut import = Import::follow(&source[0], &target.cluster.nodes[first]);
    let second = target.hand_over();
    target.cluster.nodes[first].kill();
    run(&source, &["INCR count"]);
    import.wait_for("Resumed on", 1);
    wait_until("the write", || target.cluster.run(second, "EXISTS count") == Reply::Int(1));

    target.cluster.run_ok(second, "CONFIG SET import-mode no");
    import.expect(false, "import-mode was off");
}

/// Returns the reply, without its line end, of an empty node that has all slots.
fn fake_node_reply(command: &str) -> String {
    let bulk = |text: &str| format!("${}\r\n{text}", text.len());
    match command {
        "INFO" => bulk("cluster_enabled:1\r\nrole:master\r\n"),
        "CLUSTER" => bulk("id 127.0.0.1:1@2 myself,master - 0 0 1 connected 0-16383"),
        _ => "+OK".to_owned(),
    }
}

/// Starts a cluster of one node that responds to each INCR with the next of `replies`, and then disconnects.
fn fake_cluster(replies: &'static [&'static str]) -> u16 {
    start_fake(move |mut client| {
        let mut replies = replies.iter();
        while let Some(Reply::Array(args)) = client.read() {
            let reply = match args.into_iter().next().map(text).unwrap().to_uppercase().as_str() {
                "INCR" if let Some(reply) = replies.next() => (*reply).to_owned(),
                "INCR" => return,
                command => fake_node_reply(command),
            };
            let _gone = client.try_send_raw(format!("{reply}\r\n").as_bytes());
        }
    })
}

#[test]
fn import_stops_if_a_write_has_overtaken_a_refused_one_or_has_no_reply() {
    let cases: [(&[&str], _); 2] =
        [(&["-CLUSTERDOWN down", ":1"], "A later write has run"), (&[":1"], "to the target is unknown")];
    for (replies, reason) in cases {
        let source = start("");
        let import = Import::follow_ports(source.port, fake_cluster(replies));
        // The import sends the parts of a transaction in two slots as one pipeline.
        let mut client = source.connect();
        for line in ["MULTI", "INCR a", "INCR b", "EXEC"] {
            client.line(line);
        }
        import.expect(false, reason);
    }
}

/// The number of keys of [`source_of_many_batches`].
const BATCHED_KEYS: usize = 1000;

fn source_of_many_batches() -> ServerProcess {
    let source = start("");
    source.connect().line(&format!("DEBUG POPULATE {BATCHED_KEYS} key 2000"));
    source
}

/// Starts a cluster of one node. `restore` gets the key of each RESTORE and the number of earlier ones on its
/// connection, and returns the bytes to send.
fn fake_restoring_cluster(restore: impl Fn(String, usize) -> String + Clone + Send + 'static) -> u16 {
    start_fake(move |mut client| {
        let mut counts = 0..;
        while let Some(Reply::Array(args)) = client.read() {
            let mut words = args.into_iter().map(text);
            let reply = match words.next().unwrap().as_str() {
                "RESTORE" => restore(words.next().unwrap(), counts.next().unwrap()),
                command => fake_node_reply(command) + "\r\n",
            };
            let _gone = client.try_send_raw(reply.as_bytes());
        }
    })
}

/// A target that waits for its disk replies late. This one replies only once it has all keys.
#[test]
fn import_sends_many_batches_before_it_needs_a_reply() {
    let source = source_of_many_batches();
    let target = fake_restoring_cluster(|_, earlier| {
        "+OK\r\n".repeat(if earlier + 1 == BATCHED_KEYS { BATCHED_KEYS } else { 0 })
    });
    let mut import = std::process::Command::new(crate::AIKV);
    import.args(["import", &address(&source), "--to", &format!("127.0.0.1:{target}"), "--skip-existing"]);
    let output = import.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("Copied 1000 keys"), "{output:?}");
}

#[test]
fn all_refused_batches_go_to_the_next_primary_once_and_in_order() {
    let (source, (sender, requests)) = (source_of_many_batches(), channel());
    let connections = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let target = fake_restoring_cluster(move |key, earlier| {
        connections.fetch_add(usize::from(earlier == 0), Ordering::Relaxed);
        let is_refused = connections.load(Ordering::Relaxed) == 1 && earlier >= 10;
        let _gone = sender.send((key, is_refused));
        (if is_refused { "-CLUSTERDOWN down\r\n" } else { "+OK\r\n" }).to_owned()
    });
    let _import = Import::follow_ports(source.port, target);
    let (mut refused, mut accepted) = (Vec::new(), Vec::new());
    while accepted.len() < BATCHED_KEYS {
        let (key, is_refused) = requests.recv_timeout(aikv_testkit::TEST_TIMEOUT).unwrap();
        if is_refused { refused.push(key) } else { accepted.push(key) }
    }
    assert!(!refused.is_empty() && accepted[10..].starts_with(&refused));
    assert_eq!(std::collections::BTreeSet::from_iter(accepted).len(), BATCHED_KEYS);
}

const CUTOVER: &[&str] = &["--follow", "--cutover", "--yes"];

#[test]
fn cutover_pauses_every_primary_and_loses_no_write() {
    let (source, target) = (start_cluster(2), start(""));
    let writers = [(0, "b"), (1, "a")].map(|(node, key)| {
        let mut client = source.nodes[node].connect();
        assert_eq!(client.line(&format!("INCR {key}")), Reply::Int(1));
        std::thread::spawn(move || while client.try_call(&[b"INCR", key.as_bytes()]).is_some() {})
    });
    Import::start(&address(&source.nodes[0]), &target, CUTOVER).expect(true, "Switch the clients");
    assert_eq!(
        [source.run(0, "GET b"), source.run(1, "GET a")],
        ["GET b", "GET a"].map(|line| target.connect().line(line))
    );
    drop(source);
    for writer in writers {
        writer.join().unwrap();
    }
}

/// Starts a cutover whose replication stream begins with `lines`. The import is suspended meanwhile, so that
/// its pause comes after them.
fn cut_over_after(source: &ServerProcess, target: &Cluster, options: &[&str], lines: &[&str]) -> Import {
    let (mut client, options) = (source.connect(), [CUTOVER, options].concat());
    for node in 0..target.nodes.len() {
        target.run_ok(node, "FLUSHALL");
    }
    wait_until("the end of the last import", || client.info("connected_slaves") == "0");
    client.line("CONFIG SET repl-diskless-sync-delay 99999");
    let import = Import::start(&address(source), &target.nodes[0], &options);
    wait_until("the request for a snapshot", || client.info("connected_slaves") == "1");
    import.process.signal(libc::SIGSTOP);
    client.line("CONFIG SET repl-diskless-sync-delay 0");
    wait_until("the snapshot", || !client.info("slave0").contains("wait_bgsave"));
    for line in lines {
        assert!(!matches!(client.line(line), Reply::Error(_)), "{line}");
    }
    import.process.signal(libc::SIGCONT);
    import
}

#[test]
fn cutover_with_yes_fails_only_for_cross_slot_writes_that_clients_cannot_split() {
    let (source, target) = (start(""), start_cluster(2));
    let queue = ["RPUSH jobs 1 2", "LMOVE jobs working LEFT LEFT", "LMOVE jobs working LEFT LEFT"];
    cut_over_after(&source, &target, &[], &queue).expect(false, "x LMOVE, such as 'jobs' and 'working'");
    let transaction = ["MULTI", "INCR a", "DEL working", "EXEC"];
    cut_over_after(&source, &target, &[], &transaction)
        .expect(false, "1 x MULTI or a script with INCR and DEL");
    cut_over_after(&source, &target, &["--allow-cross-slot"], &queue).expect(true, "2 x LMOVE");
    source.connect().line("CLIENT UNPAUSE");
    let harmless = ["MSET a 1 b 2 {a}c 3", "RENAME {a}c {a}d", "MULTI", "DEL a", "DEL b", "EXEC"];
    cut_over_after(&source, &target, &[], &harmless).expect(true, "1 x MSET");
    for line in ["CLIENT UNPAUSE", "DEBUG SET-ACTIVE-EXPIRE 0"] {
        source.connect().line(line);
    }
    let over_expired_key = ["SET a 1 PX 1", "DEBUG SLEEP 0.002", "MSET a 1 b 2"];
    cut_over_after(&source, &target, &[], &over_expired_key).expect(true, "1 x MSET");
}

#[test]
fn cross_slot_writes_are_reported_at_once_and_before_the_question() {
    let (source, target) = ([start("")], start_cluster(2));
    let mut import = cut_over_at_terminal(&source[0], &target.nodes[0]);
    import.wait_for("such as BRPOP a b");
    import.wait_for("[yes/no]");
    run(&source, &["SET a 1", "RENAME a b"]);
    import.wait_for("RENAME spans slots, with 'a' and 'b'");
    import.enter("no");
    import.wait_for("1 x RENAME");
    import.wait_for("[yes/no]");
    import.enter("yes");
    import.expect(true, "1 x RENAME");
}

#[test]
fn rule_between_slots_is_reported_by_a_copy_and_fails_a_cutover() {
    let (source, target) = ([start("")], start_cluster(2));
    run(&source, &["TS.CREATE a", "TS.CREATE b", "TS.CREATE {a}sum"]);
    run(&source, &["TS.CREATERULE a {a}sum AGGREGATION sum 10", "TS.CREATERULE a b AGGREGATION sum 10"]);
    let finding = "1 x TS.CREATERULE, such as 'a' and 'b'";
    Import::start(&address(&source[0]), &target.nodes[0], &[]).expect(false, "add --accept-loss");
    Import::start(&address(&source[0]), &target.nodes[0], &["--replace", "--accept-loss"])
        .expect(true, finding);
    cut_over_after(&source[0], &target, &[], &[]).expect(false, finding);
}

#[test]
fn cutover_refuses_an_unsafe_source_before_it_copies() {
    let (source, replica, target) = ([start("")], [start("")], [start("")]);
    run(&source, &["SET a 1", "ACL SETUSER nopause on nopass ~* +@all -client|pause"]);
    run(&source, &["ACL SETUSER scanner on nopass ~* +@all -psync"]);
    run(&replica, &[&format!("REPLICAOF 127.0.0.1 {}", source[0].port)]);
    wait_until("the replica", || replica[0].connect().info("master_link_status") == "up");
    let import = |options: &[&str]| Import::start(&address(&source[0]), &target[0], options);
    Import::start(&address(&replica[0]), &target[0], CUTOVER).expect(false, "Name its primary");
    import(&CUTOVER[..2]).expect(false, "no terminal");
    import(&[CUTOVER, &["--from-user", "nopause"]].concat()).expect(false, "Cannot pause");
    import(&[CUTOVER, &["--from-user", "scanner"]].concat()).expect(false, "PSYNC");
    let mut sentinel = source[0].connect();
    sentinel.line("SUBSCRIBE __sentinel__:hello");
    import(CUTOVER).expect(false, &format!("-p {} CONFIG SET replica-priority 0", replica[0].port));
    assert!(dataset(&target).is_empty());
    run(&replica, &["CONFIG SET replica-priority 0"]);
    import(CUTOVER).expect(true, "Switch the clients");
}

fn cut_over_at_terminal(source: &ServerProcess, target: &ServerProcess) -> Terminal {
    Terminal::start(&format!("aikv import {} --to {} --follow --cutover", address(source), address(target)))
}

#[test]
fn cutover_keeps_following_after_no_and_fails_at_the_end_of_the_input() {
    for (answer, is_success, message) in [("yes", true, "both sides have 1 key"), ("\x04", false, "Canceled")]
    {
        let (source, target) = ([start("")], start(""));
        let mut import = cut_over_at_terminal(&source[0], &target);
        import.wait_for("[yes/no]");
        import.enter("no");
        import.wait_for("[yes/no]");
        run(&source, &["SET later 1"]);
        import.enter(answer);
        import.expect(is_success, message);
    }
}

#[test]
fn cutover_needs_room_before_its_question_and_at_its_end() {
    let options = "--maxmemory 5mb --maxmemory-policy allkeys-lru --debug-cold-values no";
    let source = [start("--debug-cold-values no")];
    run(&source, &["DEBUG POPULATE 200 key 50000"]);
    for (policy, can_evict) in [("allkeys-lru", true), ("noeviction", false)] {
        let target = start(&options.replace("allkeys-lru", policy));
        let mut import = Import::start(&address(&source[0]), &target, CUTOVER);
        let (status, log) = (import.process.wait_for_exit(), import.process.log());
        assert!(!status.success() && log.contains("does not fit"), "{log}");
        assert_eq!(log.contains("--allow-eviction"), can_evict, "{log}");
    }
    for (percent, is_success, message) in [(88, false, "Resumed the writes"), (200, true, "Verified")] {
        run(&source, &["SET writable 1"]);
        let target = [start(options)];
        let mut import = cut_over_at_terminal(&source[0], &target[0]);
        import.wait_for("does not fit");
        run(&target, &["CONFIG SET maxmemory 1gb"]);
        import.wait_for("[yes/no]");
        let used_bytes: u64 = target[0].connect().info("used_memory").parse().unwrap();
        run(&target, &[&format!("CONFIG SET maxmemory {}", used_bytes * percent / 100)]);
        import.enter("yes");
        import.expect(is_success, message);
    }
    let cache = [CUTOVER, &["--allow-eviction"]].concat();
    Import::start(&address(&source[0]), &start(options), &cache).expect(true, "may evict some keys");
}

#[test]
fn unusable_target_is_refused_before_the_advice_to_flush_it() {
    let (source, target) = (start(""), [start("")]);
    run(&target, &["SET a 1", "ACL SETUSER default -config|set"]);
    Import::start(&address(&source), &target[0], CUTOVER).expect(false, "the option import-mode");
}

#[test]
fn failed_cutover_resumes_the_source() {
    let (source, target) = ([start("--repl-diskless-sync-delay 99999")], [start("")]);
    let import = Import::start(&address(&source[0]), &target[0], CUTOVER);
    wait_until("the copy", || import.process.log().contains("Importing"));
    run(&target, &["SET stray 1"]);
    run(&source, &["CONFIG SET repl-diskless-sync-delay 0"]);
    import.expect(false, "Resumed the writes");
    run(&source, &["SET a 1"]);
}

#[test]
fn cutover_fails_after_a_signal_or_a_write_during_the_pause() {
    for reason in ["Aborted by a signal", "in spite of the pause"] {
        let (source, target) = ([start("")], start(""));
        let mut import = cut_over_at_terminal(&source[0], &target);
        import.wait_for("[yes/no]");
        // With no keys to copy, the import next needs the target for the verification.
        target.signal(libc::SIGSTOP);
        import.enter("yes");
        wait_until("the end of the stream", || source[0].connect().info("connected_slaves") == "0");
        if reason.contains("signal") {
            import.process.signal(libc::SIGHUP);
        } else {
            run(&source, &["CLIENT UNPAUSE", "SET late 1"]);
        }
        target.signal(libc::SIGCONT);
        import.expect(false, reason);
        run(&source, &["SET a 1"]);
    }
}

/// Starts a server that must exit with an error, and returns its log.
fn failed_start(dir: &Path, args: &[&str]) -> String {
    let mut server = ServerProcess::spawn(Command::new(AIKV).args(["--dir", "."]).args(args), dir, 0);
    assert!(!server.wait_for_exit().success());
    server.log()
}

#[test]
fn new_node_refuses_standalone_files_with_data() {
    for (appendonly, command, file) in [("no", "SAVE", "dump.rdb"), ("yes", "PING", "appendonlydir")] {
        let dir = tempfile::tempdir().unwrap();
        let options = ["--appendonly", appendonly, "--save", ""];
        let mut server = [ServerProcess::aikv(dir.path(), &options)];
        run(&server, &["SET a precious", command]);
        server[0].shut_down(b"NOSAVE");
        let log = failed_start(dir.path(), &["--port", &free_port().to_string(), "--cluster-enabled", "yes"]);
        assert!(log.contains(&format!("{file} with data, which a cluster node does not load")), "{log}");
        assert_eq!(text(ServerProcess::aikv(dir.path(), &options).connect().line("GET a")), "precious");
    }
}

#[test]
fn standalone_server_reports_node_directory() {
    let dir = tempfile::tempdir().unwrap();
    // Files without data do not stop a new node.
    ServerProcess::aikv(dir.path(), &["--appendonly", "yes"]).shut_down(b"SAVE");
    let bus = free_port().to_string();
    let mut node = ServerProcess::aikv(dir.path(), &["--cluster-enabled", "yes", "--cluster-port", &bus]);
    node.shut_down(b"NOSAVE");
    for port in [node.port, free_port()] {
        let log = failed_start(dir.path(), &["--port", &port.to_string()]);
        assert!(log.contains("contains the data of a cluster node"), "{log}");
    }
    std::fs::rename(dir.path().join("cluster"), dir.path().join(format!("cluster-{}", node.port))).unwrap();
    let log = ServerProcess::aikv(dir.path(), &[]).log();
    assert!(log.contains(&format!("To start that node instead, use port {}", node.port)), "{log}");
}

#[test]
fn node_keeps_appendonly_and_waitaof_waits_for_wal_fsync() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes", "--appendonly", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    cluster.run_ok(1, &format!("CLUSTER REPLICATE {}", text(cluster.run(0, "CLUSTER MYID"))));
    let mut client = cluster.nodes[0].connect();
    wait_until("the replica", || client.info("slave0").contains("state=online"));
    assert_eq!(client.info("aof_enabled"), "1");
    assert!(format!("{:?}", client.line("CONFIG GET appendonly")).contains("\"yes\""));
    let counts = |local, replicas| Reply::Array(vec![Reply::Int(local), Reply::Int(replicas)]);
    client.line("SET a 1");
    assert_eq!(client.line("WAITAOF 0 0 0"), counts(0, 0), "no fsync has been confirmed");
    assert_eq!(client.line("WAITAOF 1 1 0"), counts(1, 1));
    assert!(!cluster.dirs[0].path().join("appendonlydir").exists(), "the WAL replaces the AOF");
    client.line("CONFIG SET appendonly no");
    assert!(matches!(client.line("WAITAOF 1 0 0"), Reply::Error(_)));
}
