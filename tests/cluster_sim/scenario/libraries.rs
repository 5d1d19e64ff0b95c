//! Scenarios of the function libraries that all shards share. Nodes 0 and 1 are the primaries, and 2 and 3
//! their replicas.

use super::disasters::layout;
use super::halts::raft_field;
use super::liveness::{expect_within, sleep_ms};
use super::operator::{Conn, call, make_cluster, send_command, shard_primary_of, wait_for_reply};
use super::promises::expect_error;
use super::run_in_world;
use super::settings::restart;
use crate::client::RespReply;
use crate::node::{PORT, host};
use crate::run_seeds;
use crate::world::world;
use aikv_clients::client::PortKind;
use aikv_cluster::ids::ClusterVersion;

/// The node with this index is not in the cluster.
const SIZE: usize = 4;

fn run(release: ClusterVersion, scenario: fn() -> Result<(), String>) {
    run_seeds(2, |seed| {
        run_in_world(seed, &layout(SIZE + 1, 1, true), &|_, _| {
            for idx in 0..SIZE {
                world(|world| world.nodes[idx].release = release);
            }
            make_cluster(&layout(2, 2, true), SIZE)?;
            sleep_ms(1_000);
            scenario()
        })
    });
}

fn code(name: &str, version: u32) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function() return {version} end)")
}

fn load(idx: usize, name: &str, version: u32) -> Result<(), String> {
    assert_eq!(call(idx, &["FUNCTION", "LOAD", "REPLACE", &code(name, version)])?.text(), name);
    Ok(())
}

/// Returns true if the node has exactly these libraries.
fn has(idx: usize, libraries: &[(&str, u32)]) -> bool {
    call(idx, &["FUNCTION", "LIST", "WITHCODE"]).is_ok_and(|reply| {
        let list = format!("{reply:?}");
        let is_listed = |(name, version): &(&str, u32)| list.contains(&format!("{:?}", code(name, *version)));
        list.matches("library_name").count() == libraries.len() && libraries.iter().all(is_listed)
    })
}

fn all_have(libraries: &[(&str, u32)]) -> bool {
    (0..SIZE).all(|idx| has(idx, libraries))
}

#[test]
fn every_node_has_a_change_when_its_reply_arrives() {
    run(ClusterVersion::V7, || {
        let plain = ["FUNCTION", "LOAD", &code("a", 1)];
        for (idx, conn_id) in [0, 1].map(|idx| (idx, send_command(idx, &plain))) {
            assert_eq!(wait_for_reply(conn_id, idx, &plain)?.text(), "a");
        }
        assert!(all_have(&[("a", 1)]));
        expect_error(call(1, &["FUNCTION", "LOAD", &code("a", 2)]), "Library 'a' already exists")?;
        expect_error(call(1, &["FUNCTION", "LOAD", "#!lua name=b\nerror('x')"]), "Error registering")?;
        load(1, "a", 2)?;
        assert_eq!(call(0, &["FCALL", "a", "0"])?, RespReply::Int(2));
        load(0, "b", 1)?;
        assert!(all_have(&[("a", 2), ("b", 1)]));
        for idx in [0, 1] {
            call(idx, &["FUNCTION", "DELETE", "a"])?;
            assert!(all_have(&[("b", 1)]));
        }
        let client = Conn::open(0, PortKind::Node);
        assert_eq!([client.ask("MULTI"), client.ask("FUNCTION FLUSH")], ["OK", "QUEUED"]);
        assert!(client.ask("EXEC").contains("cannot run in a transaction") && all_have(&[("b", 1)]));
        call(1, &["FUNCTION", "FLUSH"])?;
        assert!(all_have(&[]));
        Ok(())
    });
}

#[test]
fn shard_that_was_down_and_a_new_shard_catch_up() {
    run(ClusterVersion::V7, || {
        world(|world| world.boot(SIZE));
        load(0, "a", 1)?;
        load(0, "b", 1)?;
        load(SIZE, "c", 1)?;
        call(SIZE, &["CLUSTER", "MEET", &host(0), &PORT.to_string()])?;
        let before = [("a", 1), ("b", 1), ("c", 1)];
        expect_within(5_000, "merged libraries", || all_have(&before) && has(SIZE, &before))?;
        for idx in [1, 3] {
            world(|world| world.kill(idx));
        }
        expect_within(20_000, "a change without one shard", || load(0, "a", 2).is_ok())?;
        call(0, &["FUNCTION", "DELETE", "b"])?;
        for idx in [1, 3] {
            world(|world| world.boot(idx));
        }
        expect_within(10_000, "the missed changes", || all_have(&[("a", 2), ("c", 1)]))?;
        for idx in 0..=SIZE {
            restart(idx);
        }
        expect_within(10_000, "libraries after a restart", || all_have(&[("a", 2), ("c", 1)]))
    });
}

#[test]
fn paused_primary_follows_before_it_serves_again() {
    run(ClusterVersion::V7, || {
        load(0, "a", 1)?;
        call(1, &["CLIENT", "PAUSE", "5000", "WRITE"])?;
        let waiting = send_command(1, &["FCALL", "a", "0"]);
        load(0, "a", 2)?;
        assert!(has(1, &[("a", 1)]), "a pause keeps the log unchanged");
        assert_eq!(wait_for_reply(waiting, 1, &["FCALL"])?, RespReply::Int(2));
        Ok(())
    });
}

#[test]
fn upgrade_shares_the_libraries_and_keeps_conflicting_ones() {
    run(ClusterVersion::V6, || {
        for (idx, name, version) in [(0, "a", 1), (1, "a", 2), (1, "b", 1)] {
            load(idx, name, version)?;
        }
        assert!(has(0, &[("a", 1)]));
        for idx in 0..SIZE {
            world(|world| world.nodes[idx].release = ClusterVersion::V7);
            restart(idx);
        }
        let is_raised = |idx| raft_field(idx, "raft_cluster_version") == Some(7);
        expect_within(20_000, "version 7", || (0..SIZE).all(is_raised))?;
        let is_kept = |idx: usize| has(idx, &[("a", 1 + idx as u32 % 2), ("b", 1)]);
        expect_within(5_000, "adopted libraries", || (0..SIZE).all(is_kept))?;
        let is_warned = || call(0, &["CLUSTER", "RAFT"]).unwrap().text().contains("function library 'a'");
        expect_within(5_000, "a warning", is_warned)?;
        let primary = shard_primary_of(0).unwrap();
        expect_error(call(primary, &["FUNCTION", "LOAD", &code("a", 1)]), "already exists")?;
        load(primary, "a", 1)?;
        assert!(all_have(&[("a", 1), ("b", 1)]) && !is_warned());
        Ok(())
    });
}
