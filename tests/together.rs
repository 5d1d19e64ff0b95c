//! Many clients in one turn of the loop: their requests are gathered and their replies leave together, and
//! each gets its own bytes once and in order, whatever the others do.

mod support;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use support::{PATIENCE, Reply, Running};

/// More than go into one system call.
const CLIENTS: usize = 100;

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn request(words: &[&str]) -> String {
    format!("*{}\r\n", words.len()) + &words.iter().map(|word| bulk(word)).collect::<String>()
}

/// A request and its reply: short, long, or so long that no socket takes it at once.
fn exchange(client: usize, round: usize, element: &str) -> (String, String) {
    let text =
        format!("{client}:{round} ").repeat(if (client + round).is_multiple_of(7) { 100 * round } else { 1 });
    match client % 50 == round {
        true => {
            (request(&["SRANDMEMBER", "set", "-8000"]), format!("*8000\r\n{}", bulk(element).repeat(8000)))
        }
        false => (request(&["ECHO", &text]), bulk(&text)),
    }
}

#[test]
fn each_client_gets_its_own_replies() {
    for io_uring in ["yes", "no"] {
        let dir = tempfile::tempdir().expect("a folder");
        let server = Running::aikv(dir.path(), &["--io-uring", io_uring]);
        let element = "0123456789".repeat(100);
        server.connect().line(&format!("SADD set {element}"));
        let connect = |_| TcpStream::connect(("127.0.0.1", server.port)).expect("it listens");
        let mut clients: Vec<TcpStream> = (0..CLIENTS).map(connect).collect();
        for round in 0..10 {
            // When it goes on, it finds all requests at once.
            support::signal(server.child.id(), libc::SIGSTOP);
            for (number, client) in clients.iter_mut().enumerate() {
                client.write_all(exchange(number, round, &element).0.as_bytes()).expect("there is room");
            }
            drop(clients.pop());
            support::signal(server.child.id(), libc::SIGCONT);
            for (number, client) in clients.iter_mut().enumerate().rev() {
                let expected = exchange(number, round, &element).1;
                let mut reply = vec![0; expected.len()];
                client.set_read_timeout(Some(PATIENCE)).expect("an option");
                client.read_exact(&mut reply).expect("a reply");
                assert!(reply == expected.as_bytes(), "client {number}, round {round}, io-uring {io_uring}");
            }
        }
    }
}

#[test]
fn what_clients_send_before_they_leave_is_run() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("socket");
    let server = Running::aikv(dir.path(), &["--unixsocket", path.to_str().expect("a plain path")]);
    let push = request(&["RPUSH", "list", &"e".repeat(223)]);
    assert_eq!(push.len(), 256, "some pipelines end where a buffer does");
    let connect = |pushes: usize| {
        let mut client = UnixStream::connect(&path).expect("it listens");
        client.write_all(b"PING\r\n").and_then(|()| client.read_exact(&mut [0; 7])).expect("a reply");
        (client, pushes)
    };
    let clients = [1, 7, 8, 9, 16, 40].map(connect);
    support::signal(server.child.id(), libc::SIGSTOP);
    for (mut client, pushes) in clients {
        client.write_all(push.repeat(pushes).as_bytes()).expect("there is room");
    }
    support::signal(server.child.id(), libc::SIGCONT);
    assert_eq!(server.connect().line("LLEN list"), Reply::Int(81));
}
