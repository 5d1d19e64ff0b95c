//! With default settings, only a lack of real memory stops a script or disconnects a client.

use super::{number, run};
use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::process::Command;
use tempfile::TempDir;

/// Runs `test` on a server with `maxmemory 20mb` that can map 1 GiB.
fn with_small_machine(test: fn(&ServerProcess, &mut Client)) {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -v 1048576 && exec \"$@\"", "sh", AIKV, "--port", &port.to_string()]);
    command.args(["--maxmemory", "20mb", "--save", "", "--appendonly", "yes", "--appendfsync", "no"]);
    let server = ServerProcess::spawn(command.args(["--auto-aof-rewrite-percentage", "0"]), dir.path(), port);
    wait_until("the server to start", || server.log().contains("Ready to accept connections"));
    test(&server, &mut server.connect());
}

#[test]
fn script_is_stopped_only_to_save_the_process() {
    with_small_machine(|server, client| {
        let copy = |times| format!("EVAL for~i=1,{times}~do~redis.call('copy','k',i)~end 0");
        run(client, "SADD k «x»500000 «y»500000");
        assert_eq!(run(client, &copy(60)), Reply::Nil);
        assert_eq!(client.info("undone_transactions"), "0");
        let write = "EVAL for~i=1,1e6~do~redis.call('set',i,ARGV[1])~end 0 «x»500000";
        for (count, script) in [(1, &copy(100_000)[..]), (2, write)] {
            run(client, "FLUSHALL ; SADD k «x»500000 «y»500000");
            run(&mut server.connect(), script).assert_error("request-memory-limit");
            wait_until("the reload", || client.info("loading") == "0");
            assert_eq!(
                (number(client, "undone_transactions"), client.line("DBSIZE")),
                (count, Reply::Int(1))
            );
        }
    });
}

#[test]
fn monitor_that_never_reads_is_disconnected_before_memory_runs_out() {
    with_small_machine(|server, client| {
        let mut monitor = server.connect();
        assert_eq!(monitor.inline("MONITOR"), "+OK");
        let mut subscriber = server.connect();
        subscriber.line("SUBSCRIBE channel");
        // MONITOR shows each of these bytes as four.
        let request = aikv_testkit::encode_request(&[&b"EXISTS"[..], &vec![1; 4 << 20]]);
        while number(client, "evicted_clients") == 0 {
            client.assert_reply(&request, ":0\r\n");
        }
        assert!(server.log().contains("unsent output would exhaust the memory"));
        assert_eq!(client.line("PUBLISH channel message"), Reply::Int(1));
    });
}

#[test]
fn more_references_to_a_value_than_can_be_counted_are_refused() {
    with_small_machine(|_, client| {
        run(client, "SET k «x»1000000 ; MGET« k»540000").assert_error("request-");
    });
}
