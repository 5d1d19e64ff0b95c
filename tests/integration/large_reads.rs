//! Large reads with their thread, over sockets.

use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::net::Shutdown;

const FIELDS: usize = 50_000;

/// Starts a server with the hash `h`, whose values are all 0.
fn start_with_large_hash(options: &str) -> ServerProcess {
    let server = crate::start(options);
    let fill = format!("for i = 1, {FIELDS} do redis.call('hset', 'h', i, 0) end");
    server.connect().call(&[b"EVAL", fill.as_bytes(), b"0"]);
    server
}

/// Reads the reply to HVALS, and returns the sum of the values.
fn read_sum(client: &mut Client) -> i64 {
    let Some(Reply::Array(values)) = client.read() else { panic!("HVALS returns an array") };
    assert_eq!(values.len(), FIELDS);
    values.iter().map(|value| value.text().parse::<i64>().unwrap()).sum()
}

#[test]
fn writers_make_progress_among_continuous_readers_and_no_read_sees_half_a_write() {
    const READS: usize = 12;
    let server = start_with_large_hash("");
    let mut readers = [(); 3].map(|()| server.connect());
    for reader in &mut readers {
        reader.send_raw(&b"HVALS h\r\n".repeat(READS));
    }
    let mut writer = server.connect();
    let transfer = b"redis.call('hincrby', 'h', 1, 1) return redis.call('hincrby', 'h', 2, -1)";
    std::thread::scope(|scope| {
        for reader in &mut readers {
            scope.spawn(|| assert_eq!([(); READS].map(|()| read_sum(reader)), [0; READS]));
        }
        for round in 1..=10 {
            assert_eq!(writer.call(&[b"EVAL", transfer, b"0"]), Reply::Int(-round));
            if round == 5 {
                writer.line("BGSAVE");
            }
        }
    });
    wait_until("the snapshot", || writer.info("rdb_bgsave_in_progress") == "0");
    assert_eq!(writer.info("rdb_last_bgsave_status"), "ok");
}

#[test]
fn reader_that_never_reads_delays_no_writer_and_appears_in_the_slow_log() {
    let server = start_with_large_hash("--slowlog-log-slower-than 0");
    let (mut idle, mut writer) = (server.connect(), server.connect());
    idle.send_raw(&b"HGETALL h\r\n".repeat(20));
    wait_until("the reads", || writer.inline("INFO commandstats").contains("cmdstat_hgetall:calls=20,"));
    assert_eq!(writer.line("HSET h 1 1"), Reply::Int(0));
    assert!(format!("{:?}", writer.line("SLOWLOG GET -1")).contains("HGETALL"));
}

#[test]
fn half_closed_client_gets_its_reply_and_closed_client_cancels_its_read() {
    for io_threads in ["1", "2"] {
        let server = start_with_large_hash(&format!("--io-threads {io_threads}"));
        let mut half_closed = server.connect();
        half_closed.send_raw(b"HVALS h\r\n");
        half_closed.stream().shutdown(Shutdown::Write).unwrap();
        assert_eq!(read_sum(&mut half_closed), 0);

        let mut malformed = server.connect();
        malformed.send_raw(b"HVALS h\r\n*x\r\n");
        malformed.stream().shutdown(Shutdown::Write).unwrap();
        assert_eq!(read_sum(&mut malformed), 0);
        assert_eq!(malformed.read_until_closed(), "-ERR Protocol error: invalid multibulk length\r\n");

        let mut observer = server.connect();
        // The read can end before the server sees the disconnect.
        wait_until("a canceled read", || {
            observer.line("CONFIG RESETSTAT");
            server.connect().send_raw(b"HGETALL h\r\n");
            wait_until("the read", || observer.inline("INFO commandstats").contains("cmdstat_hgetall"));
            observer.info("large_reads_canceled") == "1"
        });

        // As in Redis, the requests behind the read run even without a connection.
        server.connect().send_raw(b"HGETALL h\r\nHGETALL h\r\nSET last 1\r\n");
        wait_until("the last request", || observer.line("EXISTS last") == Reply::Int(1));
    }
}
