//! Scenarios of reads on a replica's own port, and of messages that announce a write.

use super::failures::main_scenario;
use super::liveness::{expect_within, sleep_ms};
use super::operator::{CLOSED, Conn, Operator, SlotMove, call, make_cluster, node_id_of, owner_of};
use super::{ScenarioConfig, run_in_ha_cluster, run_in_world};
use crate::node::host;
use crate::world::faults::Direction;
use crate::world::{SimStats, World, world};
use crate::{prepare_hashes, run_seeds};
use aikv_clients::client::PortKind;
use aikv_cluster::raft_group::safety_rules::SafetyRule;
use aikv_sys::util::hash_slot::key_slot;

const CONSISTENT: (&str, &str) = ("cluster-consistent-reads", "yes");
const UNDECLARED_READ: &str = "EVAL_RO \"return redis.call('get', 'key')\" 0";
/// In the directed scenarios, these nodes hold `key`. Their shard does not have slot 0.
pub const PRIMARY: usize = 1;
pub const REPLICA: usize = 3;

fn ask(idx: usize, line: &str) -> String {
    Conn::open(idx, PortKind::Node).ask(line)
}

fn reader(idx: usize) -> Conn {
    let conn = Conn::open(idx, PortKind::Node);
    assert_eq!(conn.ask("READONLY"), "OK");
    conn
}

/// Runs a scenario on two shards of two nodes, after `key` has been set to `old`.
pub fn run_with(seed: u64, prepare: impl Fn(&mut World), scenario: impl Fn()) -> Result<SimStats, String> {
    let config = ScenarioConfig { merges: false, shards: 2, members: 2, ..ScenarioConfig::from_seed(seed) };
    run_in_world(seed, &config, &|config, size| {
        world(&prepare);
        make_cluster(config, size)?;
        assert_eq!(ask(PRIMARY, "SET key old"), "OK");
        sleep_ms(2_000);
        scenario();
        Ok(())
    })
}

fn run(options: &[(&'static str, &'static str)], scenario: fn()) {
    run_seeds(2, |seed| run_with(seed, |world| world.options = options.to_vec(), scenario));
}

fn is_redirect(reply: &str, kind: &str, to: usize) -> bool {
    reply.contains(&format!("{kind} {} {}:", key_slot(b"key"), host(to)))
}

pub fn move_key(atomic: bool, from: usize, to: usize) {
    Operator { moving: SlotMove::new(key_slot(b"key"), atomic, from, to) }.finish_migration().unwrap();
    assert_eq!(owner_of(key_slot(b"key")), Some(to));
}

pub fn run_under_faults(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig::from_seed(seed);
    run_in_world(seed, &ScenarioConfig { members: config.members.max(2), ..config }, &|config, size| {
        world(|world| world.options.push(CONSISTENT));
        main_scenario(config, size)
    })
}

#[test]
fn consistent_reads_are_linearizable_under_faults_and_migrations() {
    assert!(run_seeds(12, run_under_faults).reader_replies > 0);
}

#[test]
fn replica_with_an_old_topology_must_not_serve_a_slot_that_has_left() {
    prepare_hashes();
    for (atomic, disabled) in [true, false]
        .into_iter()
        .flat_map(|atomic| [None, Some(SafetyRule::ReadIndexTopology)].map(|rule| (atomic, rule)))
    {
        let prepare =
            |world: &mut World| (world.options, world.rules.disabled) = (vec![CONSISTENT], disabled);
        let scenario = || {
            // The replica still reaches its primary, but not the leader of the metadata.
            world(|world| world.network.cut_links.extend([(0, REPLICA), (2, REPLICA)]));
            move_key(atomic, PRIMARY, 0);
            assert_eq!(ask(0, "SET key new"), "OK");
            let reply = reader(REPLICA).ask("GET key");
            assert_eq!(is_redirect(&reply, "ASK", PRIMARY), disabled.is_none(), "{atomic}: {reply}");
        };
        run_with(1, prepare, scenario).unwrap();
    }
}

#[test]
fn slot_that_is_moving_away_is_read_on_the_primary() {
    run(&[CONSISTENT], || {
        let (slot, conn) = (key_slot(b"key"), reader(REPLICA));
        assert_eq!(ask(PRIMARY, &format!("CLUSTER SETSLOT {slot} MIGRATING {}", node_id_of(0))), "OK");
        assert!(is_redirect(&conn.ask("GET key"), "ASK", PRIMARY));
        assert!(conn.ask(UNDECLARED_READ).contains("non local key"));
        assert_eq!(ask(PRIMARY, &format!("CLUSTER SETSLOT {slot} STABLE")), "OK");
        sleep_ms(100);
        assert_eq!(conn.ask("GET key"), "old");
        world(|world| world.nodes[0].paused_until = world.now + 3_000_000);
        assert_eq!(
            ask(PRIMARY, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {}", node_id_of(0))),
            "OK"
        );
        assert!(is_redirect(&conn.ask("GET key"), "ASK", PRIMARY));
    });
}

#[test]
fn unconfirmed_read_is_redirected_and_closes_nothing() {
    run(&[], || {
        let conn = reader(REPLICA);
        world(|world| world.isolate(REPLICA, Direction::Both));
        assert_eq!(ask(PRIMARY, "SET key new"), "OK");
        assert!(is_redirect(&conn.ask("GET key"), "ASK", PRIMARY));
        assert_eq!(ask(REPLICA, "CONFIG SET cluster-allow-reads-when-down yes"), "OK");
        for _ in 0..3 {
            assert_eq!(conn.ask("GET key"), "old");
            sleep_ms(3_000);
        }
        world(World::heal);
        expect_within(5_000, "a read on the replica", || conn.ask("GET key") == "new").unwrap();

        world(|world| world.isolate(REPLICA, Direction::Both));
        conn.send("GET key");
        assert_eq!(ask(REPLICA, "CONFIG SET cluster-consistent-reads no"), "OK");
        assert_eq!(conn.reply(), "new");
        assert_eq!(ask(REPLICA, "CONFIG SET cluster-consistent-reads yes cluster-write-acks local"), "OK");
        let sent_us = world(|world| world.now);
        assert!(
            is_redirect(&conn.ask("GET key"), "ASK", PRIMARY) && world(|world| world.now) < sent_us + 100_000
        );
    });
}

#[test]
fn only_an_explicit_option_turns_away_reads_with_local_acks() {
    run(&[("cluster-wide-settings", "yes"), ("cluster-write-acks", "local")], || {
        let conn = reader(REPLICA);
        assert_eq!([conn.ask("GET key"), conn.ask(UNDECLARED_READ)], ["old", "old"]);
        assert_eq!(ask(REPLICA, "CONFIG SET cluster-consistent-reads yes"), "OK");
        assert!(is_redirect(&conn.ask("GET key"), "ASK", PRIMARY));
        assert!(conn.ask(UNDECLARED_READ).contains("non local key"));
        assert_eq!(conn.ask("DBSIZE"), "Int(1)");
        for change in ["SET cluster-consistent-reads no", "UNSET cluster-consistent-reads"] {
            assert_eq!(ask(REPLICA, &format!("CONFIG {change}")), "OK");
        }
        assert_eq!(conn.ask(UNDECLARED_READ), "old");
    });
}

/// Checks the reads on the node port of `replica`, whose shard has only `key`.
fn check_reads_without_keys(primary: usize, replica: usize) {
    let (plain, readonly) = (Conn::open(replica, PortKind::Node), reader(replica));
    let write = |line: &str| assert_eq!(ask(primary, line), "OK");
    world(|world| world.network.slow_link = Some((primary, replica)));
    for (number, read) in ["KEYS *", "SCAN 0 COUNT 1000"].into_iter().enumerate() {
        write(&format!("SET {{key}}{number} new"));
        assert!(plain.ask(read).contains(&format!("{{key}}{number}")), "{read}");
    }
    for (number, read) in ["GET key", UNDECLARED_READ].into_iter().enumerate() {
        write(&format!("SET key {number}"));
        assert_eq!(readonly.ask(read), number.to_string());
    }
    assert_eq!([plain.ask("MULTI"), plain.ask("KEYS *")], ["OK", "QUEUED"]);
    write("SET {key}queued new PX 20000");
    world(|world| world.nodes[replica].jump_clock(30_000));
    assert!(plain.ask("EXEC").contains("queued"));

    world(|world| world.isolate(replica, Direction::Both));
    write("FLUSHALL");
    for read in ["DBSIZE", "RANDOMKEY", "CLUSTER COUNTKEYSINSLOT 0", UNDECLARED_READ] {
        assert!(plain.ask(read).contains("CLUSTERDOWN This replica cannot confirm"), "{read}");
    }
    assert!(!readonly.ask("GET key").starts_with('1'));
    assert_eq!([plain.ask("MULTI"), plain.ask("INFO keyspace")], ["OK", "QUEUED"]);
    assert!(plain.ask("EXEC").contains("keys=4"), "diagnosis needs no majority");
    for option in
        ["cluster-consistent-reads no", "cluster-consistent-reads yes cluster-allow-reads-when-down yes"]
    {
        assert_eq!(ask(replica, &format!("CONFIG SET {option}")), "OK");
        assert_eq!(plain.ask("DBSIZE"), "Int(4)", "{option}");
    }
    world(World::heal);
    expect_within(10_000, "the flush", || plain.ask("DBSIZE") == "Int(0)").unwrap();
}

#[test]
fn read_without_keys_is_confirmed_on_a_shard() {
    run(&[], || check_reads_without_keys(PRIMARY, REPLICA));
}

#[test]
fn read_is_confirmed_on_the_node_port_of_an_ha_follower() {
    let scenario = || {
        assert_eq!(ask(0, "SET key old"), "OK");
        check_reads_without_keys(0, 2);
        Ok(())
    };
    run_seeds(2, |seed| run_in_ha_cluster(seed, 3, |_| (), scenario));
}

/// Publishes after a write that cannot commit, and passes a subscriber on another shard to `scenario`.
fn publish_without_quorum(scenario: fn(Conn)) {
    // A shard of three has no witness.
    let config = ScenarioConfig { merges: false, shards: 2, members: 3, ..ScenarioConfig::from_seed(1) };
    prepare_hashes();
    let result = run_in_world(1, &config, &|config, size| {
        make_cluster(config, size)?;
        sleep_ms(2_000);
        let subscriber = Conn::open(0, PortKind::Node);
        assert!(subscriber.ask("SUBSCRIBE orders").contains("subscribe"));
        world(|world| world.network.cut_links.extend([(PRIMARY, 3), (PRIMARY, 5)]));
        Conn::open(PRIMARY, PortKind::Node).send("MULTI\r\nSET key paid\r\nPUBLISH orders paid\r\nEXEC");
        sleep_ms(50);
        assert!(!subscriber.has_input());
        scenario(subscriber);
        Ok(())
    });
    result.unwrap();
}

#[test]
fn message_reaches_another_shard_after_the_commit() {
    publish_without_quorum(|subscriber| {
        world(World::heal);
        assert!(subscriber.reply().contains("paid"));
    });
}

#[test]
fn subscriber_on_another_shard_is_closed_if_the_commit_is_in_doubt() {
    publish_without_quorum(|subscriber| assert_eq!(subscriber.reply(), CLOSED));
}

#[test]
fn consistent_reads_cover_expiry_transactions_and_scripts() {
    run(&[CONSISTENT], || {
        let conn = reader(REPLICA);
        world(|world| world.nodes[REPLICA].jump_clock(30_000));
        assert_eq!([ask(PRIMARY, "SET key live EX 20"), conn.ask("GET key")], ["OK", "live"]);
        assert_eq!(
            [conn.ask("MULTI"), conn.ask("GET key"), ask(PRIMARY, "SET key new")],
            ["OK", "QUEUED", "OK"]
        );
        assert!(conn.ask("EXEC").contains("new"));
        assert_eq!(conn.ask("EVAL_RO \"return redis.call('get', 'key')\" 1 key"), "new");
        assert_eq!(conn.ask(UNDECLARED_READ), "new");
    });
}

#[test]
fn replica_with_readers_learns_of_each_commit_at_once() {
    run(&[("cluster-consistent-reads", "no")], || {
        let (conn, writer) = (reader(REPLICA), Conn::open(PRIMARY, PortKind::Node));
        sleep_ms(1_000);
        for number in 0..50 {
            // A burst makes the leader busy, and no later append announces its last commit.
            assert!((0..30).all(|_| writer.ask(&format!("SET key {number}")) == "OK"));
            sleep_ms(2);
            assert_eq!(conn.ask("GET key"), number.to_string());
        }
    });
}

#[test]
fn former_primary_serves_reads_at_once() {
    run(&[], || {
        let conn = reader(PRIMARY);
        Conn::open(REPLICA, PortKind::Node).send("CLUSTER FAILOVER");
        assert!((0..1_000).all(|_| conn.ask("GET key") == "old"));
        assert_eq!(owner_of(key_slot(b"key")), Some(REPLICA));
    });
}

#[test]
fn cluster_slots_lists_only_replicas_that_can_serve() {
    run(&[], || {
        assert!((0..4).all(|idx| ask(idx, "CONFIG SET cluster-node-timeout 15000") == "OK"));
        let id = node_id_of(REPLICA);
        let is_listed_by = |idx| ask(idx, "CLUSTER SLOTS").contains(&id);
        assert!((0..4).all(is_listed_by));
        world(|world| world.isolate(REPLICA, Direction::Both));
        sleep_ms(3_000);
        assert!(!(0..3).any(is_listed_by) && ask(0, "CLUSTER SHARDS").contains("fail"));
        assert!(ask(0, "CLUSTER NODES").contains("slave,fail"));
        assert!((0..4).all(|idx| ask(REPLICA, "CLUSTER SLOTS").contains(&node_id_of(idx))));
        world(World::heal);
        expect_within(3_000, "the listing", || is_listed_by(0)).unwrap();

        call(REPLICA, &["CLUSTER", "REPLICATE", &node_id_of(0)]).unwrap();
        assert!(!is_listed_by(PRIMARY) && ask(PRIMARY, "CLUSTER SHARDS").contains("loading"));
        assert!(!ask(PRIMARY, "CLUSTER NODES").contains("fail"));
        expect_within(5_000, "the listing", || is_listed_by(PRIMARY)).unwrap();
        assert!(!reader(REPLICA).ask("GET b").contains("ASK"));
    });
}

#[test]
fn new_replica_is_not_marked_as_failed_before_the_contact_timeout() {
    run(&[], || {
        assert!((0..4).all(|idx| ask(idx, "CONFIG SET cluster-node-timeout 15000") == "OK"));
        world(|world| world.network.slow_link = Some((REPLICA, 0)));
        call(REPLICA, &["CLUSTER", "REPLICATE", &node_id_of(0)]).unwrap();
        world(|world| world.network.cut_links.insert((REPLICA, 0)));
        let has_failed = || ask(PRIMARY, "CLUSTER NODES").contains("slave,fail");
        expect_within(1_500, "failure", has_failed).unwrap_err();
        expect_within(3_000, "failure", has_failed).unwrap();
    });
}
