//! `cache-databases` in HA mode: a relaxed reply skips the commit, but not the lease.

use super::liveness::sleep_ms;
use super::operator::{Conn, call, shard_primary_of};
use super::run_in_ha_cluster;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::world;
use aikv_clients::client::PortKind;
use aikv_cluster::version::MIN_PROTOCOL_VERSION;

fn cache_client(idx: usize) -> Conn {
    let client = Conn::open(idx, PortKind::Service);
    assert_eq!(client.ask("SELECT 1"), "OK");
    client
}

#[test]
fn relaxed_reply_skips_the_commit_but_not_the_lease() {
    run_seeds(2, |seed| {
        run_in_ha_cluster(
            seed,
            3,
            |_| (),
            || {
                let (cache, durable) = (cache_client(0), Conn::open(0, PortKind::Service));
                assert_eq!(durable.ask("CONFIG SET cache-databases 1"), "OK");
                assert_eq!(cache.ask("SET key committed"), "OK");
                sleep_ms(100);
                world(|world| world.isolate(0, Direction::Both));
                durable.send("SET key 1");
                assert_eq!(cache.ask("SET key lost"), "OK");
                assert!(!durable.has_input(), "a durable write was acknowledged without a quorum");

                // A pause counts as one tick, so the node awakes as a primary whose lease lies in the past.
                world(|world| world.nodes[0].paused_until = world.now + 3_000_000);
                sleep_ms(2_900);
                cache.send("SET key late");
                sleep_ms(200);
                assert!(!cache.has_input(), "a relaxed write was acknowledged without a lease");

                let leader = shard_primary_of(1).ok_or("no leader")?;
                assert_eq!(cache_client(leader).ask("GET key"), "committed");
                let option = call(leader, &["CONFIG", "GET", "cache-databases"])?.text();
                assert!(option.contains("\"1\""), "{option}");
                Ok(())
            },
        )
    });
}

#[test]
fn option_has_no_effect_beside_a_node_of_the_last_release() {
    run_seeds(2, |seed| {
        let prepare = |world: &mut crate::world::World| {
            world.options.push(("cache-databases", "1"));
            for node in &mut world.nodes {
                node.release = MIN_PROTOCOL_VERSION;
            }
        };
        run_in_ha_cluster(seed, 3, prepare, || {
            let client = cache_client(0);
            let refusal = client.ask("CONFIG SET cache-databases 2");
            assert!(refusal.contains("version"), "{refusal}");
            world(|world| world.isolate(0, Direction::Both));
            client.send("SET key 1");
            sleep_ms(100);
            assert!(!client.has_input(), "a write was acknowledged without a quorum");
            Ok(())
        })
    });
}
