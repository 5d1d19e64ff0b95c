//! The formats and destinations of the server log.

use super::{aikv, dir_with, run_ok, start};
use aikv_testkit::{TEST_TIMEOUT, wait_until};
use std::os::unix::net::UnixDatagram;

#[test]
fn structured_log_reports_process_and_role() {
    let dir = dir_with(&[]);
    let args = ["--log-format", "json", "--log-timestamp-format", "milliseconds"];
    let server = start(dir.path(), aikv(&args, &[]));
    let log = server.log();
    // The server may be in the middle of writing a line.
    for line in log.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let entry: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!((&entry["pid"], &entry["role"]), (&server.child.id().into(), &"primary".into()));
        assert!(entry["timestamp"].as_str().unwrap().parse::<u64>().is_ok(), "{line}");
    }
    run_ok(&mut server.connect(), "CONFIG SET log-format logfmt");
    run_ok(&mut server.connect(), "REPLICAOF 127.0.0.1 1");
    let prefix = format!("\npid={} role=replica timestamp=", server.child.id());
    wait_until("a logfmt line of the replica", || server.log().contains(&prefix));
}

#[test]
fn syslog_receives_messages_and_cannot_block_the_server() {
    let dir = dir_with(&[]);
    let daemon = UnixDatagram::bind(dir.path().join("syslog")).unwrap();
    daemon.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let conf = "--syslog-enabled yes --syslog-socket syslog --syslog-ident kv --syslog-facility local3";
    let args: Vec<&str> = conf.split(' ').collect();
    let server = start(dir.path(), aikv(&args, &[]));
    let mut client = server.connect();
    // More messages than the socket's queue holds.
    for _ in 0..2_000 {
        run_ok(&mut client, "DEBUG LOG filler");
    }
    let mut buffer = [0; 1024];
    let len = daemon.recv(&mut buffer).unwrap();
    let message = String::from_utf8_lossy(&buffer[..len]);
    // Facility 19 with severity 5.
    assert!(message.starts_with(&format!("<157>kv[{}]: AiKv is starting", server.child.id())), "{message}");
}
