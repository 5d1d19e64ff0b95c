//! The AOF on a volume that is short of space. The tests set the capacity and run the periodic jobs of
//! persistence themselves, because the cron would measure the real disk.

use super::aof::{TestEnv, inject_fault, query, start_at};
use crate::testing::START_MS;
use aikv_config::Defaults;
use aikv_db::client_id::ClientIndex;
use aikv_persistence::manager::{Persistence, RoomState};
use aikv_sys::background::Background;
use aikv_sys::file::{DiskFault, FileOperation};
use std::path::Path;

const MIB: u64 = 1 << 20;
const OPTIONS: &[(&str, &str)] = &[("appendfsync", "always"), ("rdbcompression", "no")];

/// A server with AiKv's own defaults, and a client.
struct SmallVolume {
    env: TestEnv,
    client: ClientIndex,
}

impl SmallVolume {
    fn new(capacity_bytes: u64) -> SmallVolume {
        let mut env = TestEnv::new(OPTIONS);
        env.server.config.defaults = Defaults::Aikv;
        env.server.persistence.set_aof_capacity(capacity_bytes);
        SmallVolume { client: env.client(), env }
    }

    fn request(&mut self, request: &str) -> String {
        self.env.send(self.client, &[request]);
        self.env.drain_background();
        self.env.take_text(self.client)
    }

    /// Adds `bytes` to the log and to the dataset.
    fn set(&mut self, key: &str, bytes: u64) -> String {
        self.request(&format!("EVAL \"return redis.call('set', '{key}', string.rep('x', {bytes}))\" 0"))
    }

    /// Makes the server expect a base as large as its AOF, or as its last base. Other tests share the
    /// allocator, so its own figure is of no use.
    fn expect_base(&mut self, is_large: bool) {
        self.env.server.stats.memory.startup = if is_large { 0 } else { usize::MAX };
    }

    fn run_cron(&mut self, ms: u64) {
        self.env.server.advance_ms(ms);
        self.env.server.begin_iteration();
        for job in [Persistence::check_child, Persistence::maybe_start_bgsave, Persistence::aof_cron] {
            self.env.server.with_persistence(job);
        }
        self.env.drain_background();
    }

    fn finish_rewrites(&mut self) {
        aikv_testkit::wait_until("the rewrite", || {
            self.run_cron(100);
            let rewrite = &self.env.server.persistence.aof.rewrite;
            !rewrite.is_running() && !rewrite.is_scheduled()
        });
    }

    fn is_rewriting(&self) -> bool {
        self.env.server.persistence.aof.rewrite.is_running()
    }

    fn warnings(&mut self) -> Vec<&'static str> {
        self.env.server.update_warnings();
        let names = self.env.server.health().warnings.into_iter().map(|warning| warning.kind.name());
        names.filter(|name| name.ends_with("_failing")).collect()
    }

    fn query_after_power_cut(&self, request: &str) -> String {
        let options = [("appendonly", "yes"), ("save", "")];
        self.env.after_power_cut(|| query(&mut start_at(&options, Background::inline(), START_MS), request))
    }
}

#[test]
fn rewrite_starts_at_half_of_the_slack_and_writes_wait_when_the_rest_is_used() {
    let mut volume = SmallVolume::new(MIB);
    volume.expect_base(false);
    for (kib, is_rewriting) in [(450, false), (100, true), (450, true)] {
        assert_eq!(volume.set("k", kib << 10), "+OK\r\n");
        assert_eq!(volume.is_rewriting(), is_rewriting, "{kib}");
    }
    assert_eq!(volume.request("STRLEN k"), ":460800\r\n");
    assert_eq!(volume.request("SET k last"), "");
    volume.finish_rewrites();
    volume.env.server.process_input(volume.client);
    assert_eq!(volume.request("PING"), "+OK\r\n+PONG\r\n");
    assert_eq!(volume.query_after_power_cut("GET k"), "$4\r\nlast\r\n");
}

#[test]
fn redis_defaults_and_disabled_rewrites_ignore_the_room() {
    for (defaults, percentage) in [(Defaults::Redis, 100), (Defaults::Aikv, 0)] {
        let mut volume = SmallVolume::new(1000);
        volume.env.server.config.defaults = defaults;
        volume.env.server.config.auto_aof_rewrite_percentage = percentage;
        assert_eq!([volume.set("k", 600), volume.set("k", 600), volume.set("k", 600)], ["+OK\r\n"; 3]);
        assert!(!volume.is_rewriting());
    }
}

#[test]
fn rewrite_by_age_or_growth_waits_for_room_with_a_warning() {
    for option in ["history-max-age 1", "auto-aof-rewrite-min-size 1"] {
        let mut volume = SmallVolume::new(30_000);
        volume.expect_base(true);
        volume.set("k", 20_000);
        volume.request(&format!("CONFIG SET {option}"));
        for _ in 0..2 {
            volume.run_cron(2000);
        }
        assert!(!volume.is_rewriting(), "{option}");
        assert_eq!(volume.warnings(), ["aof_rewrite_failing"]);
        volume.env.server.persistence.set_aof_capacity(MIB);
        volume.finish_rewrites();
        assert_eq!((volume.env.server.persistence.aof.rewrite.count, volume.warnings()), (1, vec![]));
    }
}

#[test]
fn failed_rewrite_warns_until_one_succeeds() {
    let mut volume = SmallVolume::new(MIB);
    inject_fault(FileOperation::Rename, libc::EIO);
    volume.request("BGREWRITEAOF");
    assert_eq!(volume.warnings(), ["aof_rewrite_failing"]);
    DiskFault::inject(None);
    volume.request("BGREWRITEAOF");
    volume.finish_rewrites();
    assert!(volume.warnings().is_empty());
}

#[test]
fn full_volume_takes_deletions_and_resumes_once_the_base_fits() {
    let mut volume = SmallVolume::new(100_000);
    volume.expect_base(true);
    volume.set("k", 98_000);
    for _retry in 0..3 {
        assert!(volume.request("SET j 1").starts_with("-MISCONF Not enough disk space"));
        volume.run_cron(1000);
    }
    assert!(volume.env.server.health().capacity_failure.is_some() && !volume.is_rewriting());
    assert_eq!([volume.request("STRLEN k"), volume.request("DEL k")], [":98000\r\n", ":1\r\n"]);
    volume.expect_base(false);
    volume.finish_rewrites();
    assert_eq!(volume.request("SET j 1"), "+OK\r\n");
    assert_eq!(volume.env.server.persistence.room_state(), RoomState::Enough);
}

#[test]
fn write_that_does_not_fit_is_replaced_by_a_base_that_does() {
    let mut volume = SmallVolume::new(100_000);
    volume.expect_base(false);
    volume.request("CONFIG SET rdbcompression yes");
    let fault = DiskFault { operation: FileOperation::Write, errno: libc::ENOSPC, after_bytes: 10_000 };
    DiskFault::inject(Some(fault));
    assert_eq!(volume.set("k", 200_000), "");
    volume.client = volume.env.client();
    assert_eq!(volume.request("STRLEN k"), "");
    let aof_bytes = volume.env.server.persistence.aof_bytes_at_rest().unwrap();
    volume.env.server.persistence.set_aof_capacity(aof_bytes + 10_000);
    volume.finish_rewrites();
    assert_eq!(volume.request("SET j 1"), ":200000\r\n+OK\r\n");
    DiskFault::inject(None);
    assert_eq!(volume.query_after_power_cut("EXISTS k j"), ":2\r\n");
}

#[test]
fn periodic_dump_without_room_is_skipped_and_refuses_no_write() {
    let mut volume = SmallVolume::new(50_000);
    volume.expect_base(false);
    volume.set("k", 20_000);
    volume.request("BGREWRITEAOF");
    volume.finish_rewrites();
    volume.request("CONFIG SET save \"1 1\"");
    volume.run_cron(2000);
    assert!(!volume.env.server.persistence.has_child() && !Path::new("dump.rdb").exists());
    assert_eq!((volume.request("SET j 1").as_str(), volume.warnings()), ("+OK\r\n", vec!["dump_failing"]));
    volume.env.server.persistence.set_aof_capacity(MIB);
    aikv_testkit::wait_until("the dump", || {
        volume.run_cron(1000);
        volume.warnings().is_empty()
    });
    assert!(Path::new("dump.rdb").exists());
}

#[test]
fn volume_without_slack_gets_neither_a_rewrite_for_each_write_nor_a_final_dump() {
    let mut volume = SmallVolume::new(MIB);
    volume.expect_base(false);
    volume.request("CONFIG SET save \"3600 1\"");
    volume.set("k", 100_000);
    volume.request("BGREWRITEAOF");
    volume.finish_rewrites();
    // The next base fits, with less than the reserve to spare.
    volume.env.server.persistence.set_aof_capacity(203_000);
    for _ in 0..5 {
        assert_eq!((volume.request("SET j 1").as_str(), volume.is_rewriting()), ("+OK\r\n", false));
    }
    volume.request("SHUTDOWN");
    assert!(!Path::new("dump.rdb").exists());
    assert_eq!(volume.query_after_power_cut("EXISTS k j"), ":2\r\n");
}

#[test]
fn failed_dump_refuses_writes_only_by_the_rule_of_redis_or_without_an_aof() {
    for (defaults, option, is_refused) in [
        (Defaults::Aikv, "hz 10", false),
        (Defaults::Aikv, "stop-writes-on-bgsave-error yes", true),
        (Defaults::Aikv, "appendonly no", true),
        (Defaults::Redis, "hz 10", true),
    ] {
        let mut volume = SmallVolume::new(MIB);
        volume.env.server.config.defaults = defaults;
        assert_eq!(volume.request(&format!("CONFIG SET save \"3600 1\" {option}")), "+OK\r\n");
        inject_fault(FileOperation::Rename, libc::ENOSPC);
        volume.request("BGSAVE");
        aikv_testkit::wait_until("the failure", || {
            volume.run_cron(0);
            !volume.env.server.persistence.has_child()
        });
        assert_eq!(volume.request("SET k 1").starts_with("-MISCONF"), is_refused, "{defaults:?} {option}");
        assert_eq!(volume.warnings(), ["dump_failing"]);
        DiskFault::inject(None);
    }
}
