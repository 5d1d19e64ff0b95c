//! The service port while the leader changes.

use super::{ServiceCluster, ok};
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, http_get, wait_until};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// A client without cluster support. It appends to a list in its own database, and tries the next node after
/// any disconnect.
#[derive(Default)]
struct Writer {
    db: usize,
    acknowledged_count: AtomicUsize,
}

impl Writer {
    /// Returns the acknowledged numbers. Panics on an error reply.
    fn run(&self, ports: &[u16], stop: &AtomicBool) -> Vec<Reply> {
        let (mut acknowledged, mut numbers) = (Vec::new(), (0..).map(|number: u64| number.to_string()));
        for port in ports.iter().cycle().skip(self.db).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let Some(mut client) = ServerProcess::try_connect(*port) else { continue };
            let Some(selected) = client.try_call(&[b"SELECT", self.db.to_string().as_bytes()]) else {
                continue;
            };
            assert_eq!(selected, ok());
            for number in numbers.by_ref().take_while(|_| !stop.load(Ordering::Relaxed)) {
                let Some(reply) = client.try_call(&[b"RPUSH", b"list", number.as_bytes()]) else { break };
                assert!(matches!(reply, Reply::Int(_)), "{reply:?}");
                acknowledged.push(Reply::Text(number));
                self.acknowledged_count.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        }
        acknowledged
    }

    fn wait_for_progress(&self) {
        let count = || self.acknowledged_count.load(Ordering::Relaxed);
        let target = count() + 20;
        wait_until("more acknowledged writes", || count() >= target);
    }
}

/// Stops the clients even if the test panics, because the scope waits for them.
pub(super) struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn writes_in_several_databases_survive_a_kill_and_a_rolling_restart() {
    let mut service = ServiceCluster::start(&[]);
    let (ports, stop) = (service.service_ports.clone(), AtomicBool::new(false));
    let writers = [0, 1, 5].map(|db| Writer { db, ..Writer::default() });
    let acknowledged = std::thread::scope(|scope| {
        let threads = writers.each_ref().map(|writer| scope.spawn(|| writer.run(&ports, &stop)));
        let guard = StopOnDrop(&stop);
        for signal in [libc::SIGKILL, libc::SIGTERM, libc::SIGTERM] {
            let leader = service.leader(&[0, 1, 2]);
            for writer in &writers {
                writer.wait_for_progress();
            }
            service.cluster.nodes[leader].signal(signal);
            assert_eq!(service.cluster.nodes[leader].wait_for_exit().success(), signal == libc::SIGTERM);
            for writer in &writers {
                writer.wait_for_progress();
            }
            service.restart(leader, &[]);
            service.wait_until_redundant();
        }
        drop(guard);
        threads.map(|thread| thread.join().expect("a writer gets no error reply"))
    });
    assert!(service.cluster.nodes.iter().any(|node| node.log().contains("A replica has taken over")));
    for (writer, acknowledged) in writers.iter().zip(acknowledged) {
        let mut client = service.connect(0);
        assert_eq!(client.line(&format!("SELECT {}", writer.db)), ok());
        let Reply::Array(mut list) = client.line("LRANGE list 0 -1") else { panic!("a list") };
        list.retain(|number| acknowledged.contains(number));
        assert_eq!(list, acknowledged, "database {}", writer.db);
    }
}

#[test]
fn node_without_leader_closes_its_relays_and_holds_new_connections() {
    let metrics_ports = [(); 3].map(|()| free_port());
    let service =
        ServiceCluster::start_with(|index| vec!["--metrics-port".into(), metrics_ports[index].to_string()]);
    let leader = service.leader(&[0, 1, 2]);
    let (survivor, others) = ((leader + 1) % 3, [leader, (leader + 2) % 3]);
    let mut relayed = service.connect(survivor);
    // A stopped process keeps its TCP connections open, like one behind a partition.
    for index in &others {
        service.cluster.nodes[*index].signal(libc::SIGSTOP);
    }
    assert_eq!(relayed.read_until_closed(), "");
    wait_until("the health check", || http_get(metrics_ports[survivor], "/health").contains(" 503 "));
    assert_eq!(service.info(survivor, "service_state"), "waiting");
    let connect = || ServerProcess::try_connect(service.service_ports[survivor]).expect("the port is open");
    assert_eq!(connect().try_call(&[b"PING"]), None);
    assert!(service.cluster.nodes[survivor].log().contains("this node knows no leader"));
    let mut held = Vec::new();
    wait_until("a connection to be held", || {
        held.push(connect());
        service.info(survivor, "relay_connections") != "0"
    });
    for index in &others {
        service.cluster.nodes[*index].signal(libc::SIGCONT);
    }
    assert_eq!(service.connect(survivor).line("PING"), Reply::Text("PONG".into()));
}

#[test]
fn follower_delivers_outstanding_replies_before_it_exits() {
    let mut service = ServiceCluster::start(&["--enable-debug-command", "yes"]);
    let follower = (service.leader(&[0, 1, 2]) + 1) % 3;
    let mut client = service.connect(follower);
    let relayed_bytes = |service: &ServiceCluster| service.info(follower, "relay_input_bytes");
    let before = relayed_bytes(&service);
    client.send_raw(b"DEBUG SLEEP 0.3\r\n");
    wait_until("the request to be relayed", || relayed_bytes(&service) != before);
    service.cluster.nodes[follower].shut_down(b"NOW");
    assert_eq!(client.read_until_closed(), "+OK\r\n");
}

#[test]
fn clients_of_a_stuck_leader_reach_its_successor() {
    let service = ServiceCluster::start(&["--enable-debug-command", "yes", "--busy-reply-threshold", "50"]);
    for request in ["EVAL \"redis.call('SET', 'half', 1) while true do end\" 0\r\n", "DEBUG SLEEP 1000\r\n"] {
        service.wait_until_redundant();
        let leader = service.leader(&[0, 1, 2]);
        let mut clients = [0, 1, 2].map(|index| service.connect(index));
        service.cluster.run_ok(leader, "CONFIG SET cluster-stuck-timeout 500");
        clients[leader].send_raw(request.as_bytes());
        let last_replies = clients.each_mut().map(|client| client.read_until_closed());
        assert_eq!(last_replies[leader].contains("cluster-stuck-timeout"), request.starts_with("EVAL"));
        assert_eq!(service.connect(leader).line("SET key value"), ok());
        assert_eq!(service.connect(leader).line("EXISTS half"), Reply::Int(0));
    }
}

#[test]
fn undone_transaction_gets_one_error_through_the_relay() {
    let service = ServiceCluster::start(&["--cluster-stuck-timeout", "1500", "--busy-reply-threshold", "50"]);
    let follower = (service.leader(&[0, 1, 2]) + 1) % 3;
    let (mut client, endless) = (service.connect(follower), "EVAL 'while true do end' 0\r\n");
    client.send_raw(format!("INCR kept\r\nMULTI\r\nINCR undone\r\n{endless}{endless}EXEC\r\n").as_bytes());
    client.assert_receives(":1\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n");
    assert!(client.read_until_closed().starts_with("-ERR Script ran longer than cluster-stuck-timeout"));
    service.wait_until_redundant();
    let values = Reply::Array(vec![Reply::Text("1".into()), Reply::Nil]);
    assert_eq!(service.connect(follower).line("MGET kept undone"), values);
}

#[test]
fn leader_without_room_for_new_data_stays_in_rotation() {
    let ports = [(); 3].map(|()| free_port());
    let service = ServiceCluster::start_with(|index| vec!["--metrics-port".into(), ports[index].to_string()]);
    for (option, value, reason) in
        [("maxmemory", "1", "maxmemory"), ("cluster-disk-reserve", "9999999gb", "disk space")]
    {
        let set = |value| {
            for index in 0..3 {
                service.cluster.run_ok(index, &format!("CONFIG SET {option} {value}"));
            }
        };
        wait_until("a write", || service.connect(0).line("SET key value") == ok());
        set(value);
        let get = |path| http_get(ports[service.leader(&[0, 1, 2])], path);
        wait_until("the alert", || get("/health").contains(reason));
        wait_until("the checks", || {
            ["/readyz", "/health?role=primary"].into_iter().all(|path| get(path).contains(" 200 "))
        });
        service.connect(0).line("SET other value").assert_error(reason);
        assert_eq!(service.connect(0).line("DEL key"), Reply::Int(1));
        set("0");
    }
}
