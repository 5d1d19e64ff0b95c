//! A cluster on slow disks and networks is slow, and not down. The slowness here never heals.

use super::disasters::layout;
use super::liveness::{begin_outage, expect_within, sleep_ms, start_cluster};
use super::operator::{call, owner_of};
use super::run_in_world;
use crate::run_seeds;
use crate::world::outages::Outage;
use crate::world::world;
use aikv_sys::util::hash_slot::key_slot;

/// Keys in the slots of the clients' keys.
const PROBES: [&str; 4] = ["{alpha}probe", "{beta}probe", "{gamma}probe", "{delta}probe"];

fn set_fsync_ms(ms: u64) {
    world(|world| world.nodes.iter_mut().for_each(|node| node.fsync_us = ms * 1000));
}

fn owner_of_key(key: &str) -> Option<usize> {
    owner_of(key_slot(key.as_bytes()))
}

fn expect_writes_within(bound_ms: u64) -> Result<(), String> {
    let is_written =
        |key: &str| owner_of_key(key).is_some_and(|idx| call(idx, &["SET", key, "1", "PX", "1"]).is_ok());
    PROBES.into_iter().try_for_each(|key| expect_within(bound_ms, "write", || is_written(key)))
}

#[test]
fn leader_is_elected_at_any_disk_speed() {
    run_seeds(4, 1000, |seed| {
        let (fsync_ms, bound_ms) = [(6_000, 300_000), (200, 5_000), (1_000, 20_000)][seed as usize % 3];
        run_in_world(seed, &layout(1, 3, true), &|config, size| {
            start_cluster(seed, config, size)?;
            set_fsync_ms(fsync_ms);
            sleep_ms(100);
            begin_outage(0, Outage::Absent);
            expect_writes_within(bound_ms)
        })
    });
}
