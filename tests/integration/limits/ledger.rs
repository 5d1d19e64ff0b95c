//! The memory that counts toward `maxmemory` depends on the data, and not on the buffers around it.
//! `AIKV_SEED` repeats a run.

use super::{fill, number, start};
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::{Client, ServerProcess, wait_until};

const DATA_BYTES: usize = 16 << 20;

/// A server with random data, and the memory that this data counts for.
pub struct Baseline {
    client: Client,
    keys: usize,
    counted_bytes: usize,
}

fn counted_bytes(client: &mut Client) -> usize {
    let info = client.line("INFO memory").text().to_owned();
    let field =
        |name| info.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse::<usize>().unwrap();
    field("used_memory:").saturating_sub(field("mem_not_counted_for_evict:"))
}

impl Baseline {
    pub fn new(server: &ServerProcess) -> Baseline {
        let mut rng = Rng::from_seed(test_seed());
        let min_bytes = 4000 << rng.below(4);
        let value_bytes = min_bytes + rng.below(min_bytes as u64) as usize;
        let (mut client, keys) = (server.connect(), DATA_BYTES / value_bytes);
        fill(&mut client, keys, value_bytes);
        Baseline { counted_bytes: counted_bytes(&mut client), client, keys }
    }

    /// Returns a script that writes all values again, in one execution unit.
    fn rewrite(&self) -> String {
        format!(
            "EVAL \"for i=1,{} do redis.call('set','k'..i,redis.call('get','k'..i)) end\" 0\r\n",
            self.keys
        )
    }

    /// Waits until the ledger has `min_bytes`, and the counted memory is within 3% plus 1 MiB of the
    /// baseline. The fields of one INFO reply can disagree while a background thread allocates.
    pub fn assert_unchanged(&mut self, what: &str, min_bytes: usize) {
        let Baseline { client, counted_bytes: expected, .. } = self;
        wait_until(what, || number(client, "mem_not_counted_for_evict") >= min_bytes);
        let counted = Vec::from_iter((0..20).map(|_| counted_bytes(client)));
        let wrong =
            counted.iter().filter(|bytes| bytes.abs_diff(*expected) > *expected * 3 / 100 + (1 << 20));
        assert!(wrong.count() <= 2, "{what}: {counted:?} instead of {expected}");
    }
}

#[test]
fn slow_replica_does_not_change_the_counted_memory() {
    let server = start("--repl-backlog-size 16kb --appendonly yes --auto-aof-rewrite-percentage 0");
    let (mut data, mut replica) = (Baseline::new(&server), server.connect());
    let (id, offset) = (data.client.info("master_replid"), number(&mut data.client, "master_repl_offset"));
    data.client.line("CONFIG SET rdbcompression no");
    replica.send_raw(format!("PSYNC {id} {}\r\n", offset + 1).as_bytes());
    replica.wait_for_input().unwrap();
    for _ in 0..3 {
        data.client.assert_reply(data.rewrite().as_bytes(), "$-1\r\n");
        data.assert_unchanged("unsent writes", DATA_BYTES / 2);
        replica.read_bytes(DATA_BYTES / 2).unwrap();
        data.assert_unchanged("partly sent writes", 0);
    }
}

#[test]
fn slow_fsync_does_not_change_the_counted_memory() {
    let server = start("--appendonly yes --appendfsync no --auto-aof-rewrite-percentage 0");
    let (mut data, mut writer) = (Baseline::new(&server), server.connect());
    data.client.line("CONFIG SET appendfsync always");
    data.client.line("DEBUG AOF-FLUSH-SLEEP 60000000");
    for count in 1..=3 {
        writer.send_raw(data.rewrite().as_bytes());
        data.assert_unchanged("unwritten writes", count * DATA_BYTES * 9 / 10);
    }
}

#[test]
fn resync_does_not_change_the_counted_memory() {
    for options in ["", "--snapshot-method fork", "--repl-diskless-sync no"] {
        let server = start(&format!("--repl-backlog-size 16kb --rdbcompression no {options}"));
        let (mut data, mut replica) = (Baseline::new(&server), server.connect());
        replica.line("REPLCONF capa eof");
        replica.send_raw(b"PSYNC ? -1\r\n");
        data.assert_unchanged(options, 1 << 20);
        data.client.assert_reply(data.rewrite().as_bytes(), "$-1\r\n");
        replica.read_bytes(DATA_BYTES / 4).unwrap();
        data.assert_unchanged(options, DATA_BYTES / 2);
    }
}

#[test]
fn backlog_counts_up_to_its_size() {
    let server = start("--repl-backlog-size 4mb");
    let (mut data, mut replica) = (Baseline::new(&server), server.connect());
    replica.send_raw(b"SYNC\r\n");
    wait_until("the backlog", || data.client.info("repl_backlog_active") == "1");
    data.client.assert_reply(data.rewrite().as_bytes(), "$-1\r\n");
    data.counted_bytes += 4 << 20;
    data.assert_unchanged("the backlog", DATA_BYTES / 2);
}
