//! Tests what a link probe sends between real nodes. The simulation covers the effects of failed probes,
//! which take half a minute to appear.

use super::harness::Cluster;
use aikv_cluster::health::PROBE_BYTES;
use aikv_testkit::port::free_port;
use aikv_testkit::{TEST_TIMEOUT, retry_interrupted};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

const FENCE: u8 = b'B';
const ECHO: u8 = b'b';

fn probe_frame(kind: u8) -> Vec<u8> {
    [&(PROBE_BYTES as u32 + 1).to_le_bytes()[..], &[kind], &[0; PROBE_BYTES]].concat()
}

/// Copies one direction of a connection until it closes, and returns the bytes. An echo is followed by
/// another fence, which the dialer confirms only if the echo has not ended its probe.
fn forward(mut from: &TcpStream, mut to: &TcpStream) -> Vec<u8> {
    let (mut bytes, mut chunk) = (Vec::new(), [0; 8192]);
    while let Ok(len @ 1..) = retry_interrupted(|| from.read(&mut chunk)) {
        bytes.extend(&chunk[..len]);
        let extra = if bytes.ends_with(&probe_frame(ECHO)) { probe_frame(FENCE) } else { Vec::new() };
        if to.write_all(&[&chunk[..len], &extra].concat()).is_err() {
            break;
        }
    }
    let _already_closed = to.shutdown(Shutdown::Both);
    bytes
}

/// Forwards connections to `port`. Yields what the dialer has sent on each closed one that got an echo.
fn watch_probes(listener: TcpListener, port: u16) -> Receiver<Vec<u8>> {
    let (sender, probes) = channel();
    thread::spawn(move || {
        for dialer in listener.incoming().flatten() {
            let Ok(acceptor) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            let sender = sender.clone();
            thread::spawn(move || {
                thread::scope(|scope| {
                    let sent = scope.spawn(|| forward(&dialer, &acceptor));
                    if forward(&acceptor, &dialer).ends_with(&probe_frame(ECHO)) {
                        let _test_has_ended = sender.send(sent.join().unwrap());
                    }
                })
            });
        }
    });
    probes
}

#[test]
fn probe_is_a_new_connection_that_ends_with_its_echo() {
    let cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    let port = free_port();
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let probes = watch_probes(listener, cluster.cluster_ports[0].parse().unwrap());
    cluster.run_ok(0, &format!("CONFIG SET cluster-announce-bus-port {port}"));
    cluster.meet();

    let sent = probes.recv_timeout(TEST_TIMEOUT).expect("an echoed probe");
    let parts: Vec<&[u8]> = sent.splitn(3, |byte| *byte == b'\n').collect();
    assert!(parts[0].ends_with(b" -"), "the acceptor must not send messages on the connection");
    assert!(parts[2] == probe_frame(FENCE), "only one fence may follow the handshake");
    for node in &cluster.nodes {
        assert!(!node.log().contains("Closed cluster connection"), "{}", node.log());
    }
}
