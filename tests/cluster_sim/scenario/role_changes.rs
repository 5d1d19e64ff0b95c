//! Failovers that interrupt a busy script or a slot migration. Nothing of a term may outlive it.

use super::checks::{check_settled, final_check};
use super::liveness::{expect_within, sleep_ms};
use super::operator::{Conn, Operator, SlotMove, call, node_id_of, owner_of, shard_primary_of};
use super::replica_reads::{PRIMARY, REPLICA, run_with};
use crate::client::RespReply;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{World, step_until, world};
use aikv_clients::client::PortKind;
use aikv_sys::util::hash_slot::key_slot;
use std::time::Duration;

/// The `busy-reply-threshold` that [`start_busy_script`] needs.
pub const BUSY_OPTION: (&str, &str) = ("busy-reply-threshold", "20");
const SIZE: usize = 4;
/// The primary of the shard that does not have `key`.
const TARGET: usize = 0;

/// Starts a script that increments `{tag}a`, runs for `ms`, and increments `{tag}b`. Only `DEBUG SLEEP` moves
/// a simulated clock within a script. The first one fails before any write if scripts may not call it.
pub fn start_busy_script(idx: usize, tag: &str, ms: usize) {
    let script = "redis.call('debug', 'sleep', 0) redis.call('incr', KEYS[1]) \
                  for i = 1, ARGV[1] / 10 do redis.call('debug', 'sleep', '0.01') end \
                  redis.call('incr', KEYS[2])";
    Conn::open(idx, PortKind::Node)
        .send(&format!("DEBUG SET-DISABLE-DENY-SCRIPTS 1\r\nEVAL \"{script}\" 2 {tag}a {tag}b {ms}"));
}

/// Starts an atomic migration, and waits until the target has a key. Returns false if it has none.
fn start_migration(slot: u16, from: usize, to: usize) -> bool {
    let number = slot.to_string();
    let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &number, &number, "NODE", &node_id_of(to)];
    let has_key = |world: &mut World| world.server(to).is_some_and(|it| it.keyspace.db(0).slot_len(slot) > 0);
    call(from, &args).is_ok() && step_until(Duration::from_millis(500), || world(has_key))
}

/// Runs `action` in the middle of an atomic migration. Meanwhile, no chunk reaches the target, which therefore
/// keeps the stream of the first primary.
pub fn during_migration(slot: u16, from: usize, to: usize, action: impl FnOnce()) {
    let has_started = start_migration(slot, from, to);
    world(|world| world.network.loses_chunks = has_started);
    action();
    world(|world| world.network.loses_chunks = false);
}

fn run(scenario: fn()) {
    let prepare = |world: &mut World| world.options.push(BUSY_OPTION);
    run_seeds(2, |seed| {
        run_with(seed, prepare, || {
            scenario();
            world(World::heal);
            final_check(SIZE).unwrap();
        })
    });
}

fn fail_over_to(idx: usize) {
    call(idx, &["CLUSTER", "FAILOVER"]).unwrap();
}

#[test]
fn failover_and_failback_during_a_migration_lose_no_write() {
    run(|| {
        let slot = key_slot(b"key");
        during_migration(slot, PRIMARY, TARGET, || {
            fail_over_to(REPLICA);
            call(REPLICA, &["SET", "key", "new"]).unwrap();
            fail_over_to(PRIMARY);
            assert_eq!(owner_of(slot), Some(PRIMARY));
        });
        Operator { moving: SlotMove::new(slot, true, PRIMARY, TARGET) }.finish_migration().unwrap();
        check_settled(SIZE).unwrap();
        assert_eq!(call(TARGET, &["GET", "key"]).unwrap().text(), "new");
    });
}

#[test]
fn new_primary_deletes_the_migrated_keys_that_the_old_one_has_left() {
    run(|| {
        let slot = key_slot(b"key");
        assert!(start_migration(slot, PRIMARY, TARGET));
        assert!(step_until(Duration::from_secs(2), || owner_of(slot) == Some(TARGET)));
        world(|world| world.nodes[PRIMARY].busy_until = u64::MAX / 2);
        call(REPLICA, &["CLUSTER", "FAILOVER", "FORCE"]).unwrap();
        let is_empty = |world: &mut World| world.server(REPLICA).unwrap().keyspace.total_keys() == 0;
        expect_within(500, "trim", || world(is_empty)).unwrap();
    });
}

#[test]
fn write_of_a_script_that_loses_its_term_is_undone() {
    run(|| {
        start_busy_script(PRIMARY, "{key}", 2_500);
        sleep_ms(100);
        assert!(call(PRIMARY, &["GET", "key"]).is_err_and(|error| error.starts_with("BUSY")));
        world(|world| world.isolate(PRIMARY, Direction::Both));
        expect_within(2_000, "failover", || shard_primary_of(REPLICA) == Some(REPLICA)).unwrap();
        world(World::heal);
        check_settled(SIZE).unwrap();
        fail_over_to(PRIMARY);
        assert_eq!(call(PRIMARY, &["EXISTS", "{key}a", "{key}b"]), Ok(RespReply::Int(0)));
    });
}

#[test]
fn planned_failover_waits_for_a_busy_script_and_keeps_its_writes() {
    run(|| {
        start_busy_script(PRIMARY, "{key}", 300);
        sleep_ms(100);
        fail_over_to(REPLICA);
        assert_eq!(call(REPLICA, &["EXISTS", "{key}a", "{key}b"]), Ok(RespReply::Int(2)));
    });
}
