//! Back pressure: a client that reads late is paused, and gets what it would get from Redis.

use super::{number, run, start};
use aikv_testkit::{Client, Reply, ServerProcess, encode_request, wait_until};
use std::net::Shutdown;

const READS: usize = 5000;
const VALUE_BYTES: usize = 10_000;

/// Runs `test` with a client that is paused, with and without I/O threads. Its pipeline ends with a write.
fn with_paused_client(options: &str, test: fn(&mut Client, Client)) {
    for threads in [1, 2] {
        let server = start(&format!(
            "--maxmemory 10mb --maxmemory-policy allkeys-lru --io-threads {threads} {options}"
        ));
        let (mut observer, reader) = send_pipeline(&server);
        wait_until("the pause", || is_paused(&mut observer));
        test(&mut observer, reader);
        wait_until("the end of the pipeline", || observer.inline("EXISTS done") == ":1");
        assert_eq!([observer.info("evicted_keys"), observer.info("paused_slow_readers")], ["0", "0"]);
    }
}

fn send_pipeline(server: &ServerProcess) -> (Client, Client) {
    let (mut observer, mut reader) = (server.connect(), server.connect());
    run(&mut observer, &format!("SET k «x»{VALUE_BYTES}"));
    reader.send_raw(format!("{}INCR done\r\n", "GET k\r\n".repeat(READS)).as_bytes());
    (observer, reader)
}

fn is_paused(observer: &mut Client) -> bool {
    observer.info("paused_slow_readers") == "1" && observer.line("CLIENT LIST").text().contains(" flags=w ")
}

fn read_pipeline(reader: &mut Client) {
    let value = Reply::Text("x".repeat(VALUE_BYTES));
    assert!((0..READS).all(|_| reader.read().as_ref() == Some(&value)));
    assert_eq!(reader.read(), Some(Reply::Int(1)));
}

#[test]
fn slow_reader_is_paused_until_it_reads() {
    with_paused_client("", |observer, mut reader| {
        assert_eq!(observer.inline("EXISTS done"), ":0");
        read_pipeline(&mut reader);
        assert!(number(observer, "used_memory_peak") < READS * VALUE_BYTES / 4);
    });
}

#[test]
fn paused_client_can_finish_sending_a_pipeline_beyond_the_query_buffer_limit() {
    with_paused_client("--client-query-buffer-limit 4mb", |_, mut reader| {
        reader.send_raw(&encode_request(&["SET", "other", &"y".repeat(50_000)]).repeat(400));
        read_pipeline(&mut reader);
        reader.assert_receives(&"+OK\r\n".repeat(400));
    });
}

#[test]
fn requests_of_a_paused_client_run_after_it_closes() {
    with_paused_client("", |_, reader| drop(reader));
}

#[test]
fn requests_of_a_paused_client_run_after_it_half_closes() {
    with_paused_client("", |observer, reader| {
        reader.stream().shutdown(Shutdown::Write).unwrap();
        wait_until("the write", || observer.inline("EXISTS done") == ":1");
    });
}

#[test]
fn configured_limit_disconnects_instead_of_pausing() {
    for [option, value] in [["maxmemory-clients", "8mb"], ["client-output-buffer-limit", "normal~8mb~0~0"]] {
        let server = start("--maxmemory 10mb --maxmemory-policy allkeys-lru");
        run(&mut server.connect(), &format!("CONFIG SET {option} {value}"));
        let (mut observer, _reader) = send_pipeline(&server);
        wait_until("the disconnection", || {
            number(&mut observer, "evicted_clients")
                + number(&mut observer, "client_output_buffer_limit_disconnections")
                > 0
        });
        assert_eq!(observer.info("evicted_keys"), "0", "{option}");
    }
}

#[test]
fn write_behind_a_large_reply_runs_after_the_client_closes() {
    let server = start("");
    let observer = &mut server.connect();
    run(observer, "SET k «x»2000000");
    for _ in 0..5 {
        server.connect().send_raw(b"GET k\r\nINCR n\r\n");
    }
    wait_until("all writes", || observer.line("GET n") == Reply::Text("5".into()));
}
