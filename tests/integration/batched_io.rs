//! Tests of batched socket I/O. When many clients are served in one event loop iteration, each must receive
//! exactly its own replies, in order, whatever the other clients do.

use aikv_testkit::{Client, Reply, ServerProcess, TEST_TIMEOUT};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;

/// More clients than fit in one batched system call.
const CLIENTS: usize = 100;

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn request(args: &[&str]) -> String {
    format!("*{}\r\n", args.len()) + &args.iter().map(|arg| bulk(arg)).collect::<String>()
}

/// Returns a request and its expected reply, which is short, long, or too large for the socket buffer.
fn exchange(client: usize, round: usize, element: &str) -> (String, String) {
    let text =
        format!("{client}:{round} ").repeat(if (client + round).is_multiple_of(7) { 100 * round } else { 1 });
    if client % 50 == round {
        (request(&["SRANDMEMBER", "set", "-8000"]), format!("*8000\r\n{}", bulk(element).repeat(8000)))
    } else {
        (request(&["ECHO", &text]), bulk(&text))
    }
}

#[test]
fn batched_io_delivers_each_client_its_own_replies() {
    serve_many_clients("no");
}

#[test]
#[ignore = "needs io_uring"]
fn batched_io_delivers_each_client_its_own_replies_with_io_uring() {
    serve_many_clients("yes");
}

fn serve_many_clients(io_uring: &str) {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let server = ServerProcess::aikv(dir.path(), &["--io-uring", io_uring]);
    assert!(!server.log().contains("No io_uring"));
    let element = "0123456789".repeat(100);
    server.connect().line(&format!("SADD set {element}"));
    let connect = |_| TcpStream::connect(("127.0.0.1", server.port)).expect("connect");
    let mut clients: Vec<TcpStream> = (0..CLIENTS).map(connect).collect();
    for round in 0..10 {
        // Stop the server, so that it finds all requests at once when it resumes.
        aikv_testkit::signal(server.child.id(), libc::SIGSTOP);
        for (number, client) in clients.iter_mut().enumerate() {
            client.write_all(exchange(number, round, &element).0.as_bytes()).expect("send the request");
        }
        drop(clients.pop());
        aikv_testkit::signal(server.child.id(), libc::SIGCONT);
        for (number, client) in clients.iter_mut().enumerate().rev() {
            let expected = exchange(number, round, &element).1;
            let mut reply = vec![0; expected.len()];
            client.set_read_timeout(Some(TEST_TIMEOUT)).expect("set the read timeout");
            client.read_exact(&mut reply).expect("a reply");
            assert!(reply == expected.as_bytes(), "client {number}, round {round}, io-uring {io_uring}");
        }
    }
}

#[test]
fn requests_sent_before_disconnect_are_executed() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let path = dir.path().join("socket");
    let server = ServerProcess::aikv(dir.path(), &["--unixsocket", path.to_str().expect("a plain path")]);
    let push = request(&["RPUSH", "list", &"e".repeat(223)]);
    assert_eq!(push.len(), 256, "some pipelines must end exactly at a buffer boundary");
    let connect = |pushes: usize| {
        let mut client = UnixStream::connect(&path).expect("connect");
        client.write_all(b"PING\r\n").and_then(|()| client.read_exact(&mut [0; 7])).expect("a reply");
        (client, pushes)
    };
    let clients = [1, 7, 8, 9, 16, 40].map(connect);
    aikv_testkit::signal(server.child.id(), libc::SIGSTOP);
    for (mut client, pushes) in clients {
        client.write_all(push.repeat(pushes).as_bytes()).expect("send the pipeline");
    }
    aikv_testkit::signal(server.child.id(), libc::SIGCONT);
    // LLEN may overtake the pipelines of other connections.
    aikv_testkit::wait_until("the requests have run", || {
        server.connect().line("LLEN list") == Reply::Int(81)
    });
}

/// The pipeline takes several iterations, and the replies of the first one cannot be sent.
#[test]
fn pipeline_runs_to_its_end_after_a_reply_has_failed() {
    for io_threads in ["1", "2"] {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let server = ServerProcess::aikv(dir.path(), &["--unixsocket", "socket", "--io-threads", io_threads]);
        let mut client = UnixStream::connect(dir.path().join("socket")).expect("connect");
        client.write_all(b"PING\r\n").and_then(|()| client.read_exact(&mut [0; 7])).expect("a reply");
        server.signal(libc::SIGSTOP);
        client.write_all(&b"INCR n\r\n".repeat(10_000)).expect("send the pipeline");
        drop(client);
        server.signal(libc::SIGCONT);
        aikv_testkit::wait_until("all requests have run", || {
            server.connect().line("GET n").text() == "10000"
        });
    }
}

/// Stops the event loop in the middle of an iteration, with a MIGRATE whose target does not reply.
struct Breakpoint {
    target: TcpListener,
}

impl Breakpoint {
    /// Sends `requests`, followed by the commands that stop the event loop.
    fn after(client: &mut Client, requests: &str) -> Breakpoint {
        let target = TcpListener::bind("127.0.0.1:0").expect("listen");
        let (port, timeout_ms) = (target.local_addr().expect("an address").port(), TEST_TIMEOUT.as_millis());
        let migrate = format!("MIGRATE 127.0.0.1 {port} breakpoint 0 {timeout_ms}");
        client.send_raw(format!("{requests}SET breakpoint 1\r\n{migrate}\r\n").as_bytes());
        Breakpoint { target }
    }

    /// Waits until the event loop has stopped, runs `action`, and lets the loop continue.
    fn run<T>(self, action: impl FnOnce() -> T) -> T {
        let (mut connection, _) = self.target.accept().expect("the connection of MIGRATE");
        connection.read_exact(&mut [0]).expect("the request of MIGRATE");
        let result = action();
        // MIGRATE retries once, and must then be refused.
        drop(self.target);
        result
    }
}

fn accepted_client(server: &ServerProcess) -> Client {
    let mut client = server.connect();
    client.line("PING");
    client
}

#[test]
#[ignore = "needs io_uring"]
fn input_stays_in_order_when_a_client_reuses_the_index_of_a_killed_pipeline() {
    let server = crate::start("--io-threads 1");
    let [mut victim, mut killer, mut other] = [(); 3].map(|()| accepted_client(&server));
    let Reply::Int(id) = victim.line("CLIENT ID") else { panic!("an ID is an integer") };
    let killed = Breakpoint::after(&mut other, "").run(|| {
        victim.send_raw(&b"PING\r\n".repeat(200));
        Breakpoint::after(&mut killer, &format!("CLIENT KILL ID {id}\r\n"))
    });
    let (mut successor, accepted) = killed.run(|| {
        let mut successor = server.connect();
        // A short request makes the next read a batched one.
        successor.send_raw(b"PING\r\n");
        (successor, Breakpoint::after(&mut other, ""))
    });
    let value: String = (1000..3000).map(|number| number.to_string()).collect();
    accepted.run(|| successor.send_raw(request(&["ECHO", &value]).as_bytes()));
    assert_eq!(successor.read().expect("a reply").text(), "PONG");
    assert_eq!(successor.read().expect("a reply").text(), value);
}

/// All of this input, 4 MB, is ready at once. A replica's socket would not take it in one iteration.
#[test]
fn large_input_of_many_clients_is_spread_over_iterations() {
    let server = crate::start("--io-threads 1");
    let mut clients: Vec<Client> = (0..4 * CLIENTS).map(|_| accepted_client(&server)).collect();
    let requests = request(&["SET", "key", &"v".repeat(10_000)]) + "INFO stats\r\n";
    let mut other = server.connect();
    Breakpoint::after(&mut other, "").run(|| {
        for client in &mut clients {
            client.send_raw(requests.as_bytes());
        }
    });
    let mut bytes_by_iteration = BTreeMap::new();
    for client in &mut clients {
        assert_eq!(client.read().expect("a reply").text(), "OK");
        let info = client.read().expect("a reply").text();
        let iteration = info.lines().find(|line| line.starts_with("eventloop_cycles:"));
        *bytes_by_iteration.entry(iteration.expect("the field").to_owned()).or_insert(0) += requests.len();
    }
    assert!(bytes_by_iteration.values().all(|bytes| *bytes < 2 << 20), "{bytes_by_iteration:?}");
}
