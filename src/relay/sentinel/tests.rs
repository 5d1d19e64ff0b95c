//! The responder on links in memory, with a clock that the test sets.

use super::*;
use aikv_cluster::ids::NodeId;
use aikv_cluster::topology::{JoiningNode, PortPair, Topology, TopologyChange};
use aikv_sys::util::rng::{Rng, test_size};
use std::cell::RefCell;
use std::rc::Rc;

const ADDRESS: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";

#[derive(Default)]
struct Buffers {
    requests: VecDeque<u8>,
    replies: Vec<u8>,
    is_tls: bool,
}

#[derive(Clone, Default)]
struct MemoryLink(Rc<RefCell<Buffers>>);

impl Link for MemoryLink {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = io::Read::read(&mut self.0.borrow_mut().requests, buffer)?;
        if len == 0 { Err(ErrorKind::WouldBlock.into()) } else { Ok(len) }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::Write::write(&mut self.0.borrow_mut().replies, bytes)
    }

    fn end_writes(&mut self) {}

    fn reset_on_drop(&mut self) {}

    fn has_peer_closed(&self) -> bool {
        false
    }

    fn undelivered_bytes(&self) -> usize {
        self.0.borrow().replies.len()
    }

    fn fd(&self) -> i32 {
        -1
    }

    fn is_tls(&self) -> bool {
        self.0.borrow().is_tls
    }

    /// The handshake ends with the first request.
    fn handshake(&mut self) -> io::Result<bool> {
        Ok(!self.0.borrow().requests.is_empty())
    }
}

struct Client {
    id: AskerId,
    link: MemoryLink,
}

impl Client {
    fn is_open(&self) -> bool {
        Rc::strong_count(&self.link.0) > 1
    }

    /// Removes the output, and returns its lines without the lengths of strings.
    fn read(&self) -> String {
        let bytes = std::mem::take(&mut self.link.0.borrow_mut().replies);
        Vec::from_iter(String::from_utf8_lossy(&bytes).lines().filter(|line| !line.starts_with('$')))
            .join(" ")
    }
}

/// Returns the nodes `a` to `c`, with the hosts `a.ip` and `a.name`, and so on.
fn topology() -> Arc<Topology> {
    let mut topology = Topology::default();
    for (number, name) in (1..).zip(["a", "b", "c"]) {
        topology
            .apply(number, &TopologyChange::AddNode(JoiningNode::example(name, number, Vec::new())))
            .unwrap();
    }
    let shard_id = topology.nodes["a"].shard_id;
    topology.slot_owners.fill(Some(shard_id));
    for (id, node) in &mut topology.nodes {
        node.shard_id = shard_id;
        (node.address.host, node.address.hostname) = (format!("{id}.ip"), format!("{id}.name"));
        node.client_address.service = PortPair { plain: 6379, tls: 6380 };
        node.client_address.sentinel = PortPair { plain: 26379, tls: 0 };
    }
    Arc::new(topology)
}

/// The port of node `c`, for four clients.
struct Port {
    responder: Responder<MemoryLink>,
    now: MonoMs,
}

impl Port {
    fn new() -> Port {
        let responder = Responder::new(&Config { maxclients: 4, ..Config::default() });
        let mut port = Port { responder, now: MonoMs::default() };
        port.responder.set_main_state(MainThreadState::default());
        assert!(!port.responder.accepts_clients());
        port.elect(Some("a"));
        port
    }

    fn elect(&mut self, leader: Option<&str>) {
        let directory =
            leader.and_then(|id| Directory::new(topology(), &NodeId::from(id), &NodeId::from("c")));
        self.responder.set_directory(directory, self.now);
    }

    fn connect_with(&mut self, conn: ConnInfo) -> Client {
        let link = MemoryLink::default();
        link.0.borrow_mut().is_tls = conn.is_tls;
        self.responder.accept(link.clone(), conn, self.now, |_, _| Ok(())).unwrap();
        Client { id: self.responder.last_id, link }
    }

    fn connect(&mut self, host: &str) -> Client {
        self.connect_with(ConnInfo { addr: format!("{host}:1"), ..ConnInfo::default() })
    }

    fn wait(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
        while self.responder.next_due().is_some_and(|due| due <= self.now) {
            self.responder.run(self.now);
        }
    }

    fn send(&mut self, client: &Client, bytes: &[u8]) {
        client.link.0.borrow_mut().requests.extend(bytes);
        self.responder.on_event(client.id);
        self.wait(0);
    }

    fn ask(&mut self, client: &Client, line: &str) -> String {
        self.send(client, format!("{line}\r\n").as_bytes());
        client.read()
    }
}

#[test]
fn address_has_the_preferred_host_and_the_port_of_the_askers_kind() {
    let mut port = Port::new();
    let (plain, tls) =
        (port.connect("x"), port.connect_with(ConnInfo { is_tls: true, ..ConnInfo::default() }));
    assert_eq!(port.ask(&plain, ADDRESS), "*2 a.ip 6379");
    port.responder.set_main_state(MainThreadState {
        endpoint_type: Some(EndpointType::Hostname),
        ..MainThreadState::default()
    });
    assert_eq!(port.ask(&tls, ADDRESS), "*2 a.name 6380");
    let entry = |id| format!("*10 name {id} ip {id}.name port 26379 runid {id} flags sentinel");
    assert_eq!(port.ask(&tls, "SENTINEL SENTINELS mymaster"), format!("*2 {} {}", entry("a"), entry("b")));
}

#[test]
fn leader_change_is_answered_at_once_and_published_after_a_second() {
    let mut port = Port::new();
    let (asker, subscriber) = (port.connect("x"), port.connect("x"));
    let greeting = "*4 pmessage * +slave slave b.ip:6379 b.ip 6379 @ mymaster a.ip 6379";
    assert_eq!(port.ask(&subscriber, "PSUBSCRIBE *"), format!("*3 psubscribe * :1 {greeting}"));
    port.elect(Some("b"));
    assert_eq!(port.ask(&asker, ADDRESS), "*2 b.ip 6379");
    port.wait(999);
    port.elect(Some("b"));
    assert_eq!(subscriber.read(), "");
    port.wait(1);
    let switch = "*4 pmessage * +switch-master mymaster a.ip 6379 b.ip 6379";
    let replica = "*4 pmessage * +slave slave a.ip:6379 a.ip 6379 @ mymaster b.ip 6379";
    assert_eq!(subscriber.read(), format!("{switch} {replica}"));
    assert!(asker.read().is_empty() && port.responder.next_due().is_none());
}

#[test]
fn port_closes_after_two_seconds_without_a_leader() {
    let mut port = Port::new();
    let client = port.connect("x");
    for leader in [None, Some("a"), None] {
        port.elect(leader);
        port.wait(1999);
        assert_eq!(port.ask(&client, ADDRESS), "*2 a.ip 6379");
    }
    port.elect(None);
    assert!(port.ask(&client, "SENTINEL CKQUORUM mymaster").starts_with("-NOQUORUM"));
    port.wait(1);
    assert!(!port.responder.accepts_clients() && !client.is_open());
}

#[test]
fn full_port_closes_the_oldest_connection_of_the_host_with_the_most() {
    let mut port = Port::new();
    let clients = ["x", "y", "y", "y", "z"].map(|host| port.connect(host));
    assert_eq!(clients.each_ref().map(Client::is_open), [true, false, true, true, true]);
}

#[test]
fn port_holds_maxclients_subscribers_beside_strangers_whose_buffers_are_bounded_and_uncounted() {
    aikv_sys::alloc::ledger::isolate_thread();
    let mut port = Port::new();
    port.responder.set_main_state(MainThreadState { maxclients: Some(4000), ..MainThreadState::default() });
    let mut open = |count: usize, input: &str| {
        Vec::from_iter((0..count).map(|_| {
            let client = port.connect("x");
            port.send(&client, input.as_bytes());
            client
        }))
    };
    let strangers = open(1000, &format!("*1000\r\n{}", "$0\r\n\r\n".repeat(670)));
    assert!(strangers[0].is_open() && !strangers[999].is_open());
    assert!((SHARED_BUFFER_BYTES..2 * SHARED_BUFFER_BYTES).contains(&InputMemory::total_bytes()));
    assert!(open(3000, "SUBSCRIBE +switch-master +slave\r\n").iter().all(Client::is_open));
    port.elect(None);
    port.wait(LEADERLESS_MS);
    assert_eq!((InputMemory::total_bytes(), port.responder.shared_bytes), (0, 0));
}

#[test]
fn abuse_closes_only_its_own_connection() {
    let mut port = Port::new();
    let bystander = port.connect("x");
    let many_args = format!("*100000\r\n{}", "$0\r\n\r\n".repeat(1000));
    for input in ["*x\r\n", "*1\r\n$99999\r\n", &many_args, &"x".repeat(5000), &"INFO\r\n".repeat(500)] {
        let client = port.connect("x");
        assert_eq!(port.ask(&client, "AUTH any"), "+OK");
        port.send(&client, input.as_bytes());
        assert!(!client.is_open(), "{input:.20}");
    }
    let silent = port.connect_with(ConnInfo { is_tls: true, ..ConnInfo::default() });
    port.wait(TLS_HANDSHAKE_TIMEOUT_MS);
    assert!(!silent.is_open());
    for names in ["a ".repeat(33), "*".repeat(65)] {
        assert!(port.ask(&bystander, &format!("PSUBSCRIBE {names}")).starts_with("-ERR Too many"));
    }
    assert_eq!(port.ask(&bystander, "PING"), "+PONG");
}

#[test]
fn protected_mode_rejects_only_remote_clients() {
    let mut port = Port::new();
    port.responder.set_main_state(MainThreadState { is_protected: true, ..MainThreadState::default() });
    let (remote, local) =
        (port.connect("x"), port.connect_with(ConnInfo { is_local: true, ..ConnInfo::default() }));
    let reply = port.ask(&remote, ADDRESS);
    assert!(reply.starts_with("-DENIED") && !reply.contains("a.ip") && !remote.is_open());
    assert_eq!(port.ask(&local, "PING"), "+PONG");
}

#[test]
fn random_input_causes_no_panic_and_little_memory() {
    let seed = std::env::var("AIKV_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("AIKV_SEED={seed}");
    let (mut rng, mut port) = (Rng::from_seed(seed), Port::new());
    let starts = "SENTINEL,SENTINEL MASTER,SENTINEL SENTINELS,HELLO,AUTH,PING,INFO,CLIENT,SUBSCRIBE,\
                  PSUBSCRIBE,UNSUBSCRIBE,PUNSUBSCRIBE,*0,*-1,*1,*2147483647,$0,$4000,$-1,";
    let parts = ",,,, mymaster, 3, *, [, +slave, \",\0, masters, \"\",\n";
    let lists = [starts, parts, parts, "\r\n,\r\n,\r\n,\r,"].map(|list| Vec::from_iter(list.split(',')));
    let mut client = port.connect("x");
    for _ in 0..test_size(20_000, 2_000_000) {
        for list in &lists {
            port.send(&client, list[rng.below(list.len() as u64) as usize].as_bytes());
        }
        client.read();
        assert!(port.responder.connections.values().all(|it| it.input.memory_bytes() <= 32 * 1024));
        if !client.is_open() || rng.below(50) == 0 {
            client = port.connect("x");
        }
    }
}
