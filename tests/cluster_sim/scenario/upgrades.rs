//! The rise of the cluster version in rolling upgrades, under writes and leader kills. An old node is this
//! build, which announces the version of the last release. The world fails if a node halts, or cannot start
//! on its directory.

use super::checks::final_check;
use super::disasters::{layout, pause};
use super::halts::raft_field;
use super::liveness::{expect_within, sleep_ms, start_cluster};
use super::operator::shard_primary_of;
use super::run_in_world;
use crate::run_seeds;
use crate::world::{SimEvent, SimStats, World, world};
use aikv_cluster::ids::ClusterVersion;
use aikv_cluster::version::{MIN_PROTOCOL_VERSION, PROTOCOL_VERSION};

const OLD: ClusterVersion = MIN_PROTOCOL_VERSION;
const NEW: ClusterVersion = PROTOCOL_VERSION;
const VERSION: &str = "raft_cluster_version";
const FORMAT: &str = "raft_directory_format";

fn restart(idx: usize, release: ClusterVersion) {
    world(|world| {
        world.kill(idx);
        world.nodes[idx].release = release;
        world.boot(idx);
    });
}

fn kill_leader() {
    pause(700);
    let idx = shard_primary_of(0).unwrap();
    restart(idx, world(|world| world.nodes[idx].release));
}

fn has_version(idx: usize, field: &str, version: ClusterVersion) -> bool {
    raft_field(idx, field) == Some(version.0.into())
}

/// Checks that `nodes` use no new feature, and could still go back.
fn expect_old_version(nodes: &[usize]) -> Result<(), String> {
    expect_within(5_000, "the old version", || nodes.iter().all(|idx| has_version(*idx, VERSION, OLD)))?;
    assert!(nodes.iter().all(|idx| has_version(*idx, FORMAT, OLD)), "a format has risen");
    Ok(())
}

/// Runs `upgrade`, which leaves all three nodes on the new release, and waits for its version.
fn run_upgrade(seed: u64, upgrade: &dyn Fn() -> Result<(), String>) -> Result<SimStats, String> {
    run_in_world(seed, &layout(1, 3, true), &|config, size| {
        world(|world| {
            for node in &mut world.nodes {
                node.release = OLD;
            }
        });
        start_cluster(seed, config, size)?;
        world(|world| world.schedule(1_000, SimEvent::StartOp(0)));
        upgrade()?;
        let is_raised = || (0..size).all(|idx| has_version(idx, VERSION, NEW));
        expect_within(10_000, "new version", is_raised)?;
        assert!((0..size).all(|idx| has_version(idx, FORMAT, NEW)));
        kill_leader();
        expect_within(5_000, "new version after a failover", is_raised)?;
        world(World::heal);
        final_check(size)
    })
}

#[test]
fn version_waits_for_the_last_node_in_every_order() {
    run_seeds(2, |seed| {
        let mut total = SimStats::default();
        let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
        for (seed, order) in (seed * 7..).zip(orders) {
            total.add(&run_upgrade(seed, &|| {
                for idx in order {
                    expect_old_version(&order)?;
                    restart(idx, NEW);
                    kill_leader();
                }
                Ok(())
            })?);
        }
        Ok(total)
    });
}

#[test]
fn node_that_was_rolled_back_keeps_the_old_version() {
    run_seeds(4, |seed| {
        run_upgrade(seed, &|| {
            restart(0, NEW);
            sleep_ms(1_500);
            restart(0, OLD);
            restart(1, NEW);
            kill_leader();
            restart(2, NEW);
            sleep_ms(3_000);
            expect_old_version(&[0, 1, 2])?;
            restart(0, NEW);
            Ok(())
        })
    });
}

#[test]
fn last_report_of_a_stopped_node_confirms_no_version() {
    run_seeds(4, |seed| {
        run_upgrade(seed, &|| {
            restart(0, NEW);
            restart(1, NEW);
            sleep_ms(2_000);
            world(|world| world.kill(0));
            restart(2, NEW);
            sleep_ms(3_000);
            expect_old_version(&[1, 2])?;
            restart(0, NEW);
            Ok(())
        })
    });
}
