//! CLUSTER MEET: concurrent commands, failures, passwords and ports.

use super::harness::{Cluster, text};
use aikv_cluster::meet::MeetRequest;
use aikv_cluster::meet::auth::{Credential, Initiator};
use aikv_sys::util::digest::sha256_hex;
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

const ENABLED: [&str; 2] = ["--cluster-enabled", "yes"];

fn ok() -> Reply {
    Reply::Text("OK".into())
}

fn meet_line(port: u16) -> String {
    format!("CLUSTER MEET 127.0.0.1 {port}")
}

impl Cluster {
    fn known_nodes(&self, index: usize) -> usize {
        text(self.run(index, "CLUSTER NODES")).lines().count()
    }

    #[track_caller]
    fn assert_standalone(&self, index: usize) {
        assert_eq!(self.nodes[index].connect().info("cluster_enabled"), "0");
        let mut files = std::fs::read_dir(self.dirs[index].path()).unwrap().flatten();
        assert!(!files.any(|file| file.file_name().to_string_lossy().contains("cluster")));
    }
}

#[test]
fn concurrent_meets_of_standalone_servers_form_one_cluster() {
    let cluster = Cluster::start(4, &[]);
    let meet = |(from, to): (usize, usize)| {
        let (mut client, line) = (cluster.nodes[from].connect(), meet_line(cluster.nodes[to].port));
        std::thread::spawn(move || client.line(&line))
    };
    for reply in [(0, 1), (0, 2), (0, 3), (1, 0), (2, 3), (3, 3)].map(meet) {
        assert_eq!(reply.join().unwrap(), ok());
    }
    wait_until("one cluster", || (0..4).all(|index| cluster.known_nodes(index) == 4));
}

#[test]
fn server_restarted_alone_after_meet_explains_clusterdown() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.run_ok(0, &meet_line(cluster.nodes[1].port));
    for node in &mut cluster.nodes {
        node.kill();
    }
    let server = ServerProcess::aikv(cluster.dirs[0].path(), &["--port", &cluster.nodes[0].port.to_string()]);
    wait_until("the explanation", || server.connect().inline("GET key").contains("another --data-dir"));
}

#[test]
fn meet_connects_from_the_source_address() {
    let cluster = Cluster::start(1, &["--bind-source-addr", "127.0.0.2"]);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut client = cluster.nodes[0].connect();
    client.send_raw(format!("{}\r\n", meet_line(listener.local_addr().unwrap().port())).as_bytes());
    assert_eq!(listener.accept().unwrap().1.ip().to_string(), "127.0.0.2");
}

#[test]
fn invalid_invites_are_logged_and_limited_in_size() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.nodes[0].connect();
    for _ in 0..20 {
        client.line("CLUSTER INVITE PROVE nonce guess").assert_error("WRONGPASS");
    }
    let warnings = || cluster.nodes[0].log().matches("Rejected CLUSTER MEET from 127.0.0.1:").count();
    wait_until("the warning", || warnings() > 0);
    assert!(warnings() < 20);
    let huge = vec![b'0'; 65 << 20];
    client.call(&[b"CLUSTER", b"INVITE", b"REQUEST", b"nonce", &huge]).assert_error("too long");
    client.call(&[b"CLUSTER", b"INVITE", b"PROVE", &huge[..1 << 20], b"guess"]).assert_error("too long");
}

#[test]
fn failed_meet_leaves_both_servers_standalone() {
    let cluster = Cluster::start(2, &[]);
    cluster.run(0, &meet_line(free_port())).assert_error("Connection refused");
    cluster.run(0, "CLUSTER INVITE x y 1").assert_error("syntax error");
    cluster.run(0, "CLUSTER INVITE REQUEST y 1").assert_error("WRONGPASS");
    cluster.run(0, "CLUSTER MEET 127.0.0.1 1 2 3").assert_error("wrong number of arguments");
    cluster.run_ok(0, &meet_line(cluster.nodes[0].port));
    cluster.run_ok(1, "SET key value");
    cluster.run(0, &meet_line(cluster.nodes[1].port)).assert_error("has keys");
    cluster.run(1, &meet_line(cluster.nodes[0].port)).assert_error("has keys");
    for index in 0..2 {
        cluster.assert_standalone(index);
    }
    cluster.run_ok(0, "SET key value");
}

#[test]
fn unreachable_cluster_port_fails_meet_before_any_change() {
    let cluster = Cluster::start(2, &["--cluster-announce-bus-port", "1"]);
    cluster.run(0, &meet_line(cluster.nodes[1].port)).assert_error("cannot connect to its cluster port 1:");
    for index in 0..2 {
        cluster.assert_standalone(index);
    }
}

#[test]
fn conflicting_slots_fail_meet_and_both_clusters_keep_working() {
    let cluster = Cluster::start(2, &ENABLED);
    for index in 0..2 {
        cluster.run_ok(index, "CLUSTER ADDSLOTS 7");
    }
    cluster.run(0, &meet_line(cluster.nodes[1].port)).assert_error("Slot 7 is assigned in both clusters");
    assert_eq!([0, 1].map(|index| cluster.known_nodes(index)), [1, 1]);
    cluster.run_ok(1, "CLUSTER DELSLOTS 7");
    let mut client = cluster.nodes[0].connect();
    client.line("MULTI");
    client.line(&meet_line(cluster.nodes[1].port));
    assert!(format!("{:?}", client.line("EXEC")).contains("not allowed inside a transaction"));
    cluster.meet();
}

#[test]
fn functions_survive_the_switch_to_cluster_mode_and_a_reset() {
    let mut cluster = Cluster::start(2, &[]);
    let library = b"#!lua name=lib\nredis.register_function{function_name='one', flags={'no-writes'}, \
                    callback=function() return 1 end}";
    let loaded = cluster.nodes[0].connect().try_call(&[b"FUNCTION", b"LOAD", library]);
    assert_eq!(loaded, Some(Reply::Text("lib".into())));
    let has_function = |cluster: &Cluster, index| cluster.run(index, "FCALL_RO one 0") == Reply::Int(1);
    cluster.run_ok(0, "CLUSTER ADDSLOTS 1");
    cluster.run_ok(0, "CLUSTER RESET");
    cluster.meet();
    cluster.assign_slots(1);
    cluster.nodes[0].kill();
    cluster.restart(0);
    wait_until("the function after a restart", || has_function(&cluster, 0));
    cluster.run_ok(1, &format!("CLUSTER REPLICATE {}", text(cluster.run(0, "CLUSTER MYID"))));
    let lists_library = || format!("{:?}", cluster.run(1, "FUNCTION LIST")).contains("\"one\"");
    wait_until("the function on the replica", lists_library);
}

#[test]
fn replica_of_two_node_cluster_rejoins_after_reset() {
    let cluster = Cluster::with_replicas(1);
    cluster.run_ok(0, "SET key value");
    cluster.run(1, "CLUSTER RESET SOFT now").assert_error("wrong number of arguments");
    for _ in 0..2 {
        cluster.run_ok(1, "CLUSTER RESET SOFT");
        assert_eq!(cluster.known_nodes(1), 1);
        assert!(text(cluster.run(1, "CLUSTER NODES")).contains(" 127.0.0.1:"), "the node keeps its host");
    }
    cluster.meet();
    cluster.run_ok(1, &format!("CLUSTER REPLICATE {}", text(cluster.run(0, "CLUSTER MYID"))));
    cluster.run_ok(0, "SET other value");
    wait_until("the data on the replica", || cluster.run(1, "DBSIZE") == Reply::Int(2));
}

/// `redis-cli --cluster del-node` sends RESET right after FORGET.
#[test]
fn reset_after_forget_leaves_the_other_node_a_quorum() {
    let cluster = Cluster::with_replicas(1);
    cluster.run_ok(0, &format!("CLUSTER FORGET {}", text(cluster.run(1, "CLUSTER MYID"))));
    cluster.run_ok(1, "CLUSTER RESET SOFT");
    cluster.run_ok(0, "SET key value");
    cluster.meet();
}

#[test]
fn forgotten_primary_keeps_its_keys_on_reset() {
    let cluster = Cluster::start(2, &ENABLED);
    cluster.meet();
    cluster.run_ok(1, "CLUSTER ADDSLOTSRANGE 0 16383");
    wait_until("the first write", || cluster.run(1, "SET key value") == ok());
    cluster.run_ok(1, "CLUSTER DELSLOTSRANGE 0 16383");
    let forget = format!("CLUSTER FORGET {}", text(cluster.run(1, "CLUSTER MYID")));
    cluster.run_ok(0, &forget);
    wait_until("the removal", || cluster.known_nodes(1) == 1);
    cluster.run(1, "CLUSTER RESET").assert_error("containing keys");
    cluster.run_ok(1, "FLUSHALL");
    cluster.run_ok(1, "CLUSTER RESET");
}

#[test]
fn primary_that_was_forgotten_while_down_accepts_a_hard_reset() {
    let mut cluster = Cluster::start(3, &ENABLED);
    cluster.meet();
    cluster.run_ok(2, "CLUSTER ADDSLOTSRANGE 0 16383");
    wait_until("the first write", || cluster.run(2, "SET key value") == ok());
    cluster.run_ok(2, "CLUSTER DELSLOTSRANGE 0 16383");
    wait_until("three voters", || {
        (0..3).all(|index| cluster.nodes[index].connect().info("raft_group0").contains("voters_available=3"))
    });
    let forget = format!("CLUSTER FORGET {}", text(cluster.run(2, "CLUSTER MYID")));
    cluster.nodes[2].kill();
    wait_until("the removal", || cluster.run(0, &forget) == ok());
    for line in &["CLUSTER ADDSLOTS 1", "CLUSTER DELSLOTS 1"] {
        cluster.run_ok(0, line);
    }
    cluster.restart(2);
    wait_until("the keys", || text(cluster.run(2, "INFO keyspace")).contains("keys=1,"));
    cluster.run_ok(2, "SAVE");
    wait_until(
        "the advice",
        || matches!(cluster.run(2, "CLUSTER RESET"), Reply::Error(error) if error.contains("RESET HARD")),
    );
    cluster.run_ok(2, "CLUSTER RESET HARD");
    assert_eq!(cluster.run(2, "DBSIZE"), Reply::Int(0));
    cluster.run_ok(0, &meet_line(cluster.nodes[2].port));
}

#[test]
fn reset_copy_of_a_running_node_does_not_replace_it() {
    let mut cluster = Cluster::start(3, &ENABLED);
    let copy_dir = tempfile::tempdir().expect("create a temporary directory");
    cluster.nodes[1].kill();
    let source = cluster.dirs[1].path().join("cluster");
    let copied = std::process::Command::new("cp").arg("-r").arg(source).arg(copy_dir.path()).status();
    assert!(copied.expect("run cp").success());
    cluster.restart(1);
    cluster.meet();
    cluster.run_ok(1, "CLUSTER ADDSLOTSRANGE 0 16383");
    wait_until("the first write", || cluster.run(1, "SET key value") == ok());
    let copy = ServerProcess::aikv(copy_dir.path(), &ENABLED);
    assert_eq!(copy.connect().line("CLUSTER RESET SOFT"), ok());
    copy.connect().line(&meet_line(cluster.nodes[0].port)).assert_error("two running servers");
    assert_eq!(cluster.run(1, "GET key"), Reply::Text("value".into()));
}

#[test]
fn forgotten_node_owns_no_slots_and_needs_a_reset() {
    let cluster = Cluster::start(2, &ENABLED);
    cluster.meet();
    // A node receives the entry that removes it only if it has caught up with the metadata log.
    for line in &["CLUSTER ADDSLOTS 1", "CLUSTER DELSLOTS 1"] {
        cluster.run_ok(1, line);
    }
    cluster.run_ok(0, &format!("CLUSTER FORGET {}", text(cluster.run(1, "CLUSTER MYID"))));
    wait_until("the removal", || cluster.known_nodes(1) == 1);
    assert_eq!(cluster.run(1, "CLUSTER SLOT-STATS SLOTSRANGE 0 9"), Reply::Array(Vec::new()));
    cluster.run(0, &meet_line(cluster.nodes[1].port)).assert_error("run CLUSTER RESET on it");
}

#[test]
fn meet_works_with_common_password_settings() {
    let operator = "ACL SETUSER operator on >secret +@all";
    let settings: [(&[&str], &str); 4] = [
        (&["CONFIG SET requirepass secret"], "AUTH secret"),
        (&["ACL SETUSER r on >r +psync +replconf +ping", "CONFIG SET masteruser r masterauth r"], "PING"),
        (&["CONFIG SET masterauth secret"], "PING"),
        (&[operator, "CONFIG SET masterauth other", "ACL SETUSER default off"], "AUTH operator secret"),
    ];
    for (commands, login) in settings {
        let cluster = Cluster::start(2, &[]);
        for node in &cluster.nodes {
            let mut client = node.connect();
            for line in commands {
                assert_eq!(client.line(line), ok(), "{line}");
            }
        }
        let mut client = cluster.nodes[0].connect();
        client.line(login);
        assert_eq!(client.line(&meet_line(cluster.nodes[1].port)), ok(), "{commands:?}");
    }
}

/// Starts servers with a password, and with a user `app` who may run all CLUSTER commands.
fn protected_servers(size: usize) -> Cluster {
    let cluster = Cluster::start(size, &ENABLED);
    for index in 0..size {
        // A merge would compare shared users with those of the other server.
        cluster.run_ok(index, "CONFIG SET cluster-wide-settings no");
        cluster.run_ok(index, "ACL SETUSER app on >app-password +cluster");
        cluster.run_ok(index, "CONFIG SET masterauth replica-password requirepass admin-password");
    }
    cluster
}

#[test]
fn server_with_password_does_not_join_a_stranger() {
    let (protected, stranger) = (protected_servers(1), Cluster::start(1, &ENABLED));
    let mut app = protected.nodes[0].connect();
    assert_eq!(app.line("AUTH app app-password"), ok());
    // A user without a password admits other servers only if that user is an enabled administrator.
    let mut admin = protected.nodes[0].connect();
    admin.line("AUTH admin-password");
    for user in ["guest on nopass +cluster", "retired off nopass +@all"] {
        assert_eq!(admin.line(&format!("ACL SETUSER {user}")), ok());
        stranger.run_ok(0, &format!("ACL SETUSER {user} on +@all"));
    }
    for password in ["\"\"", "app-password", "replica-passwor"] {
        stranger.run_ok(0, &format!("CONFIG SET masterauth {password}"));
        stranger.run(0, &meet_line(protected.nodes[0].port)).assert_error("no administrator password");
        app.line(&meet_line(stranger.nodes[0].port)).assert_error("no administrator password");
    }
    assert_eq!(text(app.line("CLUSTER NODES")).lines().count(), 1);
    stranger.run_ok(0, "CONFIG SET masterauth replica-password");
    stranger.run_ok(0, &meet_line(protected.nodes[0].port));
}

#[test]
fn meet_proof_is_valid_only_in_full_and_on_its_connection_and_allows_no_command() {
    let cluster = protected_servers(1);
    let [mut client, mut other] = [(); 2].map(|()| cluster.nodes[0].connect());
    let credential = Credential::new(sha256_hex(b"cluster meet replica-password"));
    let request = MeetRequest::Check { process_id: String::new(), is_node: true };
    let mut initiator = Initiator::new(vec![credential], "nonce".to_owned(), request);
    assert!(initiator.on_reply(Ok(&text(client.line("CLUSTER INVITE CHALLENGE")))).is_ok());
    let prove = initiator.command().join(" ");
    other.line(&prove).assert_error("WRONGPASS");
    client.line(&prove[..prove.len() - 1]).assert_error("WRONGPASS");
    assert!(initiator.on_reply(Ok(&text(client.line(&prove)))).is_ok());
    client.line("DBSIZE").assert_error("NOPERM");
}

#[test]
fn neither_a_password_hash_nor_a_replaced_password_admits_a_node() {
    let cluster = Cluster::start(2, &ENABLED);
    let (mut owner, meet) = (cluster.nodes[0].connect(), meet_line(cluster.nodes[0].port));
    assert_eq!(owner.line("CONFIG SET requirepass old"), ok());
    let hash = sha256_hex(b"old");
    cluster.run_ok(1, &format!("ACL SETUSER copy on +@all #{hash}"));
    cluster.run_ok(1, &format!("CONFIG SET masterauth {hash}"));
    cluster.run(1, &meet).assert_error("masterauth or cluster-secret-file");
    assert_eq!(owner.line("ACL SETUSER default <old >new"), ok());
    cluster.run_ok(1, "CONFIG SET masterauth old");
    cluster.run(1, &meet).assert_error("masterauth or cluster-secret-file");
    owner.line(&meet_line(cluster.nodes[1].port)).assert_error("masterauth or cluster-secret-file");
    assert_eq!(owner.line("ACL SETUSER default >old"), ok());
    cluster.run_ok(1, &meet);
}

#[test]
fn script_cannot_change_the_role_of_its_node() {
    let cluster = Cluster::start(2, &ENABLED);
    cluster.run_ok(0, &meet_line(cluster.nodes[1].port));
    let other = text(cluster.run(1, "CLUSTER MYID"));
    wait_until("the other node", || text(cluster.run(0, "CLUSTER NODES")).contains(&other));
    let script = format!("EVAL redis.call(unpack(ARGV)) 0 CLUSTER REPLICATE {other}");
    cluster.run(0, &script).assert_error("cannot be changed by a script");
}

/// Copies `from` to `to`, and reports all bytes to `seen` before it passes them on.
fn forward(mut from: TcpStream, mut to: TcpStream, seen: std::sync::mpsc::Sender<Vec<u8>>) {
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let _ended = seen.send(buffer[..length].to_vec());
            let _ended = to.write_all(&buffer[..length]);
        }
        let _ended = to.shutdown(Shutdown::Write);
    });
}

#[test]
fn listener_that_relays_a_meet_learns_no_secret() {
    let cluster = protected_servers(2);
    let (listener, target) = (TcpListener::bind("127.0.0.1:0").unwrap(), cluster.nodes[1].port);
    let (relay_port, (sender, seen)) = (listener.local_addr().unwrap().port(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        for initiator in listener.incoming().flatten() {
            let responder = TcpStream::connect(("127.0.0.1", target)).unwrap();
            forward(initiator.try_clone().unwrap(), responder.try_clone().unwrap(), sender.clone());
            forward(responder, initiator, sender.clone());
        }
    });
    let mut app = cluster.nodes[0].connect();
    assert_eq!(app.line("AUTH app app-password"), ok());
    assert_eq!(app.line(&meet_line(relay_port)), ok());
    let seen = String::from_utf8(seen.try_iter().flatten().collect()).unwrap();
    let node_secret = |dir: &tempfile::TempDir| {
        let file = std::fs::read_to_string(dir.path().join("cluster/node")).unwrap();
        file.split(' ').nth(1).unwrap().to_owned()
    };
    let passwords = ["admin-password", "replica-password"].map(str::to_owned);
    assert!(seen.contains("REQUEST"));
    for secret in cluster.dirs.iter().map(node_secret).chain(passwords) {
        assert!(!seen.contains(&secret) && !seen.contains(&aikv_sys::util::digest::hex(secret.as_bytes())));
    }
}

#[test]
fn meet_stops_reading_an_endless_reply() {
    let cluster = Cluster::start(1, &[]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || std::io::copy(&mut std::io::repeat(b'x'), &mut listener.accept().unwrap().0));
    cluster.run(0, &meet_line(port)).assert_error("too long");
}

#[test]
fn announced_bus_port_selects_the_listening_port_of_redis() {
    // Use a client port below 21864, for which AiKv's default cluster port differs from that of Redis.
    let port = aikv_testkit::free_port_with_bus_port(4100..4200);
    let (dir, bus_port) = (tempfile::tempdir().unwrap(), (port + 10_000).to_string());
    let options = ["--port", &port.to_string(), "--cluster-announce-bus-port", &bus_port];
    let _node = ServerProcess::aikv(dir.path(), &[&ENABLED[..], &options].concat());
    let other = Cluster::start(1, &ENABLED);
    other.run_ok(0, &meet_line(port));
}

#[test]
fn node_on_a_loopback_alias_announces_that_address() {
    let cluster = Cluster::start(2, &["--bind", "127.0.0.2 127.0.0.1"]);
    cluster.run_ok(0, &format!("CLUSTER MEET 127.0.0.2 {}", cluster.nodes[1].port));
    cluster.assign_slots(2);
    cluster.wait_until_discovered("127.0.0.2");
}

#[test]
fn cluster_port_listens_on_the_addresses_of_the_client_port() {
    let is_open = |cluster: &Cluster, ip: &str| {
        cluster.run_ok(0, "CLUSTER ADDSLOTS 1");
        TcpStream::connect(format!("{ip}:{}", cluster.cluster_ports[0])).is_ok()
    };
    assert!(!is_open(&Cluster::start(1, &["--bind", "localhost"]), "127.0.0.2"));
    assert!(is_open(&Cluster::start(1, &["--bind", "127.0.0.1 127.0.0.2"]), "127.0.0.2"));
}
