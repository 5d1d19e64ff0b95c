//! Deterministic simulation of whole clusters: real servers and Raft groups in one process, with simulated
//! clocks, disks and network.
//!
//! An operator creates a cluster, migrates slots and triggers failovers, while clients append and read
//! numbers and faults are injected. At the end, the history must be linearizable and all nodes must agree. A
//! seed fully determines the run.
//!
//! `AIKV_SEED` and `AIKV_SEEDS` select the seeds, and `AIKV_TRACE=1` prints a trace.
//!
//! - `world`: the event queue, clocks, disks, network and faults.
//! - `node`: one event loop iteration of a server.
//! - `service_port`: the part of that iteration that serves relayed clients.
//! - `client`: the workers.
//! - `scenario`: the scenarios, the operator and the final checks.
//! - `explore`: runs new seeds of the random scenarios for a given time.
//! - `digest`: shows whether a change has altered what the clients see.
//! - `event_loop`: a separate simulation, of one server's real event loop on the same model of TCP.
#![allow(clippy::unwrap_used)] // test helpers may unwrap

mod client;
mod digest;
mod event_loop;
mod explore;
mod node;
mod scenario;
mod service_port;
mod world;

use aikv_sys::util::rng::test_size;
use scenario::failures;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Fixes the process-wide hash function. Otherwise the first sharded node would change it, and an HA
/// cluster on another thread would lose its keys.
fn prepare_hashes() {
    aikv_collections::hash::seed_hashes(7);
    aikv_collections::hash::enable_slot_hashes();
}

/// Runs one seed of a scenario. A panic counts as an error.
fn run_seed(
    seed: u64,
    scenario: impl Fn(u64) -> Result<world::SimStats, String>,
) -> Result<world::SimStats, String> {
    prepare_hashes();
    let outcome = catch_unwind(AssertUnwindSafe(|| scenario(seed)));
    // A panic leaves the world behind, which cannot be dropped while its thread exits.
    world::set_world(None);
    outcome.unwrap_or_else(|_| Err("the panic above".to_owned()))
}

/// Runs a scenario with one seed, with `full_count` seeds in a full run, or with `AIKV_SEEDS` seeds. Returns
/// the sum of the counters.
fn run_seeds(full_count: u64, scenario: impl Fn(u64) -> Result<world::SimStats, String>) -> world::SimStats {
    let (first, count) = (env_or("AIKV_SEED", 1), env_or("AIKV_SEEDS", test_size(1, full_count)));
    let mut total = world::SimStats::default();
    for seed in first..first + count {
        total.add(&run_seed(seed, &scenario).unwrap_or_else(|error| panic!("AIKV_SEED={seed}: {error}")));
    }
    total
}

/// Seeds that have exposed bugs.
const REGRESSION_SEEDS: &[u64] = &[330, 367, 382, 878, 911, 1102, 2348, 2436, 5642, 6631, 120_687];

#[test]
fn minority_recovers_with_forced_takeover() {
    run_seeds(4, failures::run_forced_takeover);
}

#[test]
fn nodes_converge_after_power_loss_everywhere() {
    let total = run_seeds(8, failures::run_power_loss);
    assert!(total.seeds < 8 || (total.replaced_members > 0 && total.kept_members > 0), "{total:?}");
}

#[test]
fn history_is_linearizable_with_the_default_fsync_policy() {
    run_seeds(4, failures::run_with_fsync_always);
}

#[test]
fn ha_mode_history_is_linearizable_in_several_databases() {
    run_seeds(4, failures::run_ha_mode);
}

#[test]
fn ha_mode_handover_replies_to_every_executed_write() {
    run_seeds(1, failures::run_ha_mode_handovers);
}

#[test]
fn one_broken_link_marks_no_node_as_failed() {
    run_seeds(8, failures::run_with_broken_link);
}

#[test]
fn merge_includes_briefly_partitioned_nodes() {
    run_seeds(4, failures::run_merge_with_partition);
}

#[test]
fn primary_with_slow_disk_fails_over() {
    run_seeds(8, failures::run_with_slow_disk);
}

#[test]
fn one_stalled_disk_keeps_cluster_available() {
    run_seeds(8, failures::run_with_stalled_disk);
}

#[test]
#[ignore = "takes more than a minute; run with make sim"]
fn topology_change_reaches_200_nodes_within_a_second() {
    prepare_hashes();
    let took = failures::measure_propagation(100).unwrap();
    println!("a change reaches 200 nodes within {took:?}");
    assert!(took < std::time::Duration::from_secs(1));
}

#[test]
fn history_is_linearizable_under_faults_and_migrations() {
    for &seed in REGRESSION_SEEDS.iter().take(test_size(1, usize::MAX)) {
        run_seed(seed, failures::run).unwrap_or_else(|error| panic!("AIKV_SEED={seed}: {error}"));
    }
    let total = run_seeds(6, failures::run);
    assert!(total.succeeded > 0 && total.elections > 0 && (total.seeds < 6 || total.key_migrations > 0));
}
