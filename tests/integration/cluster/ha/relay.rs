//! The service port while the leader stays the same.

use super::{ServiceCluster, ok, text};
use aikv_cluster::version::greeting;
use aikv_sys::util::digest::hmac_sha256_hex;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, encode_request, http_get, wait_until};
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};

fn strings(items: &[&str]) -> Reply {
    Reply::Array(items.iter().map(|item| Reply::Text((*item).into())).collect())
}

fn check_identity(client: &mut Client) {
    let fields = ["redis_mode", "role", "cluster_enabled"].map(|field| client.info(field));
    assert_eq!(fields, ["standalone", "master", "0"]);
    let Reply::Array(hello) = client.line("HELLO") else { panic!("HELLO returns an array") };
    assert!(["standalone", "master"].iter().all(|word| hello.contains(&Reply::Text((*word).into()))));
    assert!(matches!(client.line("ROLE"), Reply::Array(role) if role[0] == Reply::Text("master".into())));
    for line in ["CLUSTER SLOTS", "CLUSTER RESET", "READONLY"] {
        client.line(line).assert_error("cluster support disabled");
    }
    assert!(text(client.line("CLUSTER RAFT")).contains("failures_tolerated="));
    let address = client.stream().local_addr().expect("a connected socket");
    assert!(text(client.line("CLIENT INFO")).contains(&format!(" addr={address} ")));
}

fn check_databases_and_scripts(client: &mut Client) {
    for line in ["FLUSHALL", "SELECT 3", "MSET w_a 2 w_b 1 moved 1", "MULTI"] {
        assert_eq!(client.line(line), ok(), "{line}");
    }
    for line in ["RPUSH list a b", "MOVE moved 4", "COPY list copy DB 5"] {
        assert_eq!(client.line(line), Reply::Text("QUEUED".into()), "{line}");
    }
    assert_eq!(client.line("EXEC"), Reply::Array([2, 1, 1].map(Reply::Int).to_vec()));
    assert_eq!(client.line("SORT list BY w_* GET w_*"), strings(&["1", "2"]));
    assert_eq!(client.line("SWAPDB 5 6"), ok());
    let script = b"#!lua flags=no-cluster\nredis.call('mset', 'x', 1, 'y', 2) redis.call('select', 6) \
                   return redis.call('rpush', 'copy', 'c')";
    assert_eq!(client.call(&[b"EVAL", script, b"2", b"x", b"z"]), Reply::Int(3));
}

#[test]
fn every_service_port_acts_as_one_standalone_server() {
    let service = ServiceCluster::start(&["--enable-debug-command", "yes"]);
    let cluster = &service.cluster;
    for index in 0..3 {
        check_identity(&mut service.connect(index));
        check_databases_and_scripts(&mut service.connect(index));
    }
    let leader = service.leader(&[0, 1, 2]);
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    let digest = |index: usize| cluster.run(index, "DEBUG DIGEST");
    wait_until("equal data", || digest(first) == digest(leader) && digest(second) == digest(leader));
    let [mut subscriber, mut blocked, mut writer] =
        [first, first, second].map(|index| service.connect(index));
    subscriber.line("SUBSCRIBE news");
    blocked.send(&[b"BLPOP", b"jobs", b"other", b"0"]);
    assert_eq!((writer.line("PUBLISH news x"), writer.line("RPUSH jobs 1")), (Reply::Int(1), Reply::Int(1)));
    assert_eq!(subscriber.read(), Some(strings(&["message", "news", "x"])));
    for channel in ["a", "b"] {
        subscriber.line(&format!("SSUBSCRIBE {channel}"));
        assert_eq!(writer.line(&format!("SPUBLISH {channel} x")), Reply::Int(1));
        assert_eq!(subscriber.read(), Some(strings(&["smessage", channel, "x"])));
    }
    assert_eq!(blocked.read(), Some(strings(&["jobs", "1"])));
    // The node port reaches the node itself.
    assert_eq!(["role", "service_state"].map(|field| service.info(first, field)), ["slave", "relaying"]);
    cluster
        .run(first, "MGET a b")
        .assert_error(&format!("MOVED 15495 127.0.0.1:{}", cluster.nodes[leader].port));
    assert_eq!(cluster.run(leader, "MGET a b"), Reply::Array(vec![Reply::Nil, Reply::Nil]));
}

#[test]
fn io_threads_serve_direct_and_relayed_clients() {
    let service = ServiceCluster::start(&["--io-threads", "3"]);
    for index in 0..3 {
        let mut client = service.connect(index);
        assert_eq!(client.line("INCR n"), Reply::Int(index as i64 + 1));
        let info = client.inline("CLIENT INFO");
        assert!(info.contains(" io-thread=") && !info.contains(" io-thread=0 "), "{info}");
    }
}

#[test]
fn relay_passes_on_backpressure_and_half_close_and_ignores_a_busy_node() {
    const VALUE_BYTES: usize = 1 << 20;
    const REPLIES: usize = 48;
    let service = ServiceCluster::start(&["--enable-debug-command", "yes"]);
    let follower = (service.leader(&[0, 1, 2]) + 1) % 3;
    let value: Vec<u8> = (0..VALUE_BYTES).map(|index| b'a' + (index % 23) as u8).collect();
    let mut client = service.connect(follower);
    assert_eq!(client.call(&[b"SET", b"big", &value]), ok());
    client.send_raw(&encode_request(&["GET", "big"]).repeat(REPLIES));
    let mut observer = service.connect(follower);
    wait_until("the requests", || observer.info("cmdstat_get").starts_with(&format!("calls={REPLIES},")));
    // The leader's short timeout for node connections must not apply to a slow client.
    assert_eq!(observer.line("BLPOP nothing 2"), Reply::Nil);
    let relayed: usize = service.info(follower, "relay_output_bytes").parse().expect("a number");
    assert!(relayed < REPLIES * VALUE_BYTES / 2, "the relay has read {relayed} bytes ahead of its client");
    let expected = Some(Reply::Text(String::from_utf8(value).expect("ASCII")));
    assert!((0..REPLIES).all(|_| client.read() == expected));

    let mut sleeper = service.cluster.nodes[follower].connect();
    sleeper.send(&[b"DEBUG", b"SLEEP", b"600"]);
    for number in 1..=20 {
        let mut client = service.connect(follower);
        client.send(&[b"INCR", b"counter"]);
        client.stream().shutdown(Shutdown::Write).expect("half-close");
        assert_eq!(client.read_until_closed(), format!(":{number}\r\n"));
    }
}

#[test]
fn relayed_connections_count_toward_maxclients_and_appear_in_metrics() {
    let metrics_ports = [(); 3].map(|()| free_port());
    let service =
        ServiceCluster::start_with(|index| vec!["--metrics-port".into(), metrics_ports[index].to_string()]);
    let leader = service.leader(&[0, 1, 2]);
    let follower = (leader + 1) % 3;
    let responds =
        |index: usize, path: &str, status: &str| http_get(metrics_ports[index], path).contains(status);
    wait_until("the health checks", || {
        responds(leader, "/health?role=primary", " 200 ")
            && responds(follower, "/health", " 200 ")
            && responds(follower, "/health?role=primary", "not primary: this server is a replica")
    });
    assert!(responds(follower, "/health?role=leader", " 400 "));
    let mut operator = service.cluster.nodes[follower].connect();
    let _clients = [(); 2].map(|()| service.connect(follower));
    wait_until("the metrics", || responds(follower, "/metrics", "\naikv_relay_connections 2\n"));
    wait_until("the other clients to leave", || operator.info("connected_clients") == "1");
    assert_eq!(operator.line("CONFIG SET maxclients 3"), ok());
    assert_eq!(operator.info("relay_connections"), "2");
    for port in [service.service_ports[follower], service.cluster.nodes[follower].port] {
        let mut client = ServerProcess::try_connect(port).expect("the port is open");
        assert_eq!(client.read_until_closed(), "-ERR max number of clients reached\r\n");
    }
    assert_eq!(operator.info("relay_connections_refused"), "1");
    for refused in ["Refused 1 connections on the service port", "Refused a connection from 127.0.0.1:"] {
        wait_until("the log line", || service.cluster.nodes[follower].log().contains(refused));
    }
    assert_eq!(operator.info("rejected_connections"), "2");
    // The leader's limit applies to relayed clients too.
    service.cluster.run_ok(leader, "CONFIG SET maxclients 1");
    let mut client =
        ServerProcess::try_connect(service.service_ports[(leader + 2) % 3]).expect("the port is open");
    assert_eq!(client.read_until_closed(), "-ERR max number of clients reached\r\n");
}

#[test]
fn short_connections_leave_no_port_of_the_follower_in_time_wait() {
    let service = ServiceCluster::start(&[]);
    let leader = service.leader(&[0, 1, 2]);
    let port: u16 = service.cluster.cluster_ports[leader].parse().expect("a port");
    let count_time_wait = || {
        let table = std::fs::read_to_string("/proc/net/tcp").expect("read the socket table");
        table.matches(&format!(":{port:04X} 06 ")).count()
    };
    let (follower, before) = ((leader + 1) % 3, count_time_wait());
    for _ in 0..100 {
        drop(service.connect(follower));
    }
    wait_until("the closes", || service.info(follower, "relay_connections") == "0");
    assert!(count_time_wait() < before + 20);
}

#[test]
fn both_ends_of_a_relay_have_a_keepalive_even_if_clients_have_none() {
    let service = ServiceCluster::start(&["--tcp-keepalive", "0"]);
    let leader = service.leader(&[0, 1, 2]);
    let port: u16 = service.cluster.cluster_ports[leader].parse().expect("a port");
    let _client = service.connect((leader + 1) % 3);
    wait_until("two keepalive timers", || {
        let table = std::fs::read_to_string("/proc/net/tcp").expect("read the socket table");
        let has_keepalive = |line: &&str| line.contains(&format!(":{port:04X} ")) && line.contains(" 02:");
        table.lines().filter(has_keepalive).count() >= 2
    });
}

#[test]
fn failure_to_relay_is_reported_and_leaves_the_node_ready() {
    let ports = [(); 3].map(|()| free_port());
    let service = ServiceCluster::start_with(|index| vec!["--metrics-port".into(), ports[index].to_string()]);
    service.cluster.run_ok(0, "CONFIG SET cluster-election-timeout 30000");
    let is_raised = |node| service.info(node, "raft_election_timeout_seconds") == "30";
    wait_until("the longer timeout", || (0..3).all(is_raised));
    let leader = service.leader(&[0, 1, 2]);
    let follower = (leader + 1) % 3;
    drop(service.connect(follower));
    service.cluster.nodes[leader].signal(libc::SIGKILL);
    let _waiting = ServerProcess::try_connect(service.service_ports[follower]);
    wait_until("the warning", || http_get(ports[follower], "/health").contains("warning: relaying a client"));
    assert!(http_get(ports[follower], "/readyz").contains(" 200 "));
    assert_ne!(service.info(follower, "relay_dial_failures"), "0");
}

#[test]
fn service_port_of_a_restarted_node_stays_closed_until_the_node_is_ready() {
    let mut service = ServiceCluster::start(&[]);
    for node in 0..3 {
        service.cluster.nodes[node].kill();
    }
    service.restart(0, &[]);
    assert_eq!(service.info(0, "service_state"), "waiting");
    assert!(ServerProcess::try_connect(service.service_ports[0]).is_none());
    service.restart(1, &[]);
    assert_eq!(service.connect(0).line("SET key value"), ok());
}

/// Returns the secret that other nodes need to connect to a node.
fn node_secret(service: &ServiceCluster, index: usize) -> String {
    let path = service.cluster.dirs[index].path().join("cluster/node");
    let file = std::fs::read_to_string(path).expect("read the node file");
    file.split_whitespace().find(|word| word.len() == 64).expect("a secret").to_owned()
}

/// Connects to a node over loopback, and pretends to be a follower that relays a client from `client_addr`.
/// Returns `None` if the node does not accept the client.
fn relay(service: &ServiceCluster, index: usize, secret: &str, client_addr: &str) -> Option<Client> {
    let address = format!("127.0.0.1:{}", service.cluster.cluster_ports[index]);
    let mut stream = TcpStream::connect(address).expect("the cluster port is open");
    stream.write_all(format!("{} relay nonce -\n", greeting()).as_bytes()).expect("send the greeting");
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line).expect("read the greeting");
    let words: Vec<&str> = line.split(' ').collect();
    let tag =
        hmac_sha256_hex(secret.as_bytes(), format!("dial nonce {} relay {}", words[2], words[1]).as_bytes());
    let rest = r#""laddr":"","is_tls":false,"common_names":[],"uris":[],"marker":"m","drops":0"#;
    let frame = format!(r#"R{{"addr":"{client_addr}",{rest}}}"#);
    let mut client = Client::new(stream);
    client.send_raw(&[tag.as_bytes(), b"\n", &(frame.len() as u32).to_le_bytes(), frame.as_bytes()].concat());
    client.read_bytes(1).ok().map(|_| client)
}

#[test]
fn leader_trusts_the_preamble_of_an_authenticated_node_and_never_its_socket() {
    let service = ServiceCluster::start(&["--enable-debug-command", "local"]);
    let leader = service.leader(&[0, 1, 2]);
    let (follower, secret) = ((leader + 1) % 3, node_secret(&service, leader));
    let (local, remote) = ("127.0.0.1:5000", "192.0.2.1:5000");
    assert!(relay(&service, leader, "wrong", local).is_none());
    assert!(relay(&service, follower, &node_secret(&service, follower), local).is_none(), "a second hop");
    let connect = |addr: &str| relay(&service, leader, &secret, addr).expect("the leader accepts");
    assert_eq!(connect(local).line("DEBUG SLEEP 0"), ok());
    assert!(connect(remote).read_until_closed().starts_with("-DENIED"));
    service.cluster.run_ok(leader, "CONFIG SET protected-mode no");
    let mut client = connect(remote);
    client.line("DEBUG SLEEP 0").assert_error("DEBUG command not allowed");
    // The relaying node is not running, so the leader does not wait for TCP to notice.
    assert_eq!(client.try_call(&[b"BLPOP", b"jobs", b"0"]), None);
}

/// With many ready sessions, the relay batches its system calls. Large values cause partial writes.
#[test]
fn concurrent_clients_of_a_follower_get_their_own_replies_in_order() {
    let service = ServiceCluster::start(&[]);
    let follower = (service.leader(&[0, 1, 2]) + 1) % 3;
    let mut clients: Vec<Client> = (0..40).map(|_| service.connect(follower)).collect();
    let payload = |client: usize, round: usize| {
        format!("{client}:{round},").repeat(if (client + round).is_multiple_of(20) { 100_000 } else { 1 })
    };
    for round in 0..10 {
        for (index, client) in clients.iter_mut().enumerate() {
            client.send(&[b"ECHO", payload(index, round).as_bytes()]);
        }
    }
    for (index, client) in clients.iter_mut().enumerate() {
        for round in 0..10 {
            assert!(client.read() == Some(Reply::Text(payload(index, round))), "{index}, {round}");
        }
    }
}
