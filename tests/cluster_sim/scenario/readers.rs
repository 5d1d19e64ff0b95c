//! Scenarios of the reader port. The clients ignore a closed listener, as those with an open connection do.

use super::failures::check_faults_and_failovers;
use super::liveness::sleep_ms;
use super::operator::{CLOSED, Conn, call, info_field, shard_primary_of};
use super::run_in_ha_cluster;
use crate::world::faults::Direction;
use crate::world::{SimStats, World, world};
use crate::{prepare_hashes, run_seeds};
use aikv_clients::client::PortKind;
use aikv_cluster::raft_group::safety_rules::SafetyRule;
use std::time::Duration;

const STALE_READ: &str = "the reader port has returned a replaced value";

fn reader(idx: usize) -> Conn {
    Conn::open(idx, PortKind::Reader)
}

fn write(leader: usize, line: &str) {
    assert_eq!(Conn::open(leader, PortKind::Service).ask(line), "OK");
}

fn open_ports(world: &mut World) {
    world.options.push(("reader-port", "6390"));
}

/// Runs a scenario on three nodes, after `key` has been set to `old`.
fn run(scenario: fn()) {
    // Only a node with a relay becomes ready, and opens its reader port.
    let prepare = |world: &mut World| {
        open_ports(world);
        world.open_service_ports();
    };
    run_seeds(2, |seed| {
        run_in_ha_cluster(seed, 3, prepare, || {
            write(0, "SET key old");
            scenario();
            Ok(())
        })
    });
}

pub fn run_under_faults(seed: u64) -> Result<SimStats, String> {
    let size = if seed.is_multiple_of(5) { 5 } else { 3 };
    run_in_ha_cluster(seed, size, open_ports, || check_faults_and_failovers(size, Duration::from_secs(4)))
}

#[test]
fn reads_are_linearizable_under_faults() {
    assert!(run_seeds(8, run_under_faults).reader_replies > 0);
}

/// The leader awakes with a request that arrived during its pause, and with a heartbeat round that a quorum
/// confirmed before it.
#[test]
fn request_that_waited_for_a_paused_leader_gets_no_old_index() {
    run_seeds(1, |seed| {
        run_in_ha_cluster(seed, 5, open_ports, || {
            write(0, "SET key old");
            sleep_ms(210);
            for (idx, pause_us) in [(0, 3_030_000), (1, 3_000_000)] {
                world(|world| {
                    world.network.cut_links.extend((2..5).flat_map(|other| [(idx, other), (other, idx)]));
                    world.nodes[idx].paused_until = world.now + pause_us;
                });
            }
            sleep_ms(2_900);
            write(shard_primary_of(2).unwrap(), "SET key new");
            let reply = reader(1).ask("GET key");
            assert!(reply.contains("LOADING"), "{reply}");
            Ok(())
        })
    });
}

/// A request is repeated before its response arrives, so the second response arrives during a later round.
#[test]
fn response_to_an_earlier_round_serves_no_read() {
    run_seeds(1, |seed| {
        run_in_ha_cluster(seed, 3, open_ports, || {
            world(|world| world.distance_us = 60_000);
            sleep_ms(500);
            let earlier = reader(1);
            for delay_ms in (0..120).step_by(10) {
                sleep_ms(250);
                earlier.send("GET key");
                sleep_ms(delay_ms);
                write(0, &format!("SET key {delay_ms}"));
                assert_eq!(reader(1).ask("GET key"), delay_ms.to_string());
            }
            Ok(())
        })
    });
}

/// Checks that node 1 returns a stale value without `rule`, and only then. `overwrite` must set `key` to
/// another value that node 1 does not receive.
fn assert_rule_is_needed(rule: SafetyRule, size: usize, overwrite: fn()) {
    prepare_hashes();
    for disabled in [None, Some(rule)] {
        let prepare = |world: &mut World| {
            open_ports(world);
            world.rules.disabled = disabled;
        };
        let result = run_in_ha_cluster(1, size, prepare, || {
            write(0, "SET key old");
            sleep_ms(200);
            assert_eq!(reader(1).ask("GET key"), "old");
            overwrite();
            let reply = reader(1).ask("GET key");
            assert!(reply == "old" || reply.contains("LOADING"), "{reply}");
            if reply == "old" { Err(STALE_READ.to_owned()) } else { Ok(()) }
        });
        assert_eq!(result.err().as_deref(), disabled.map(|_| STALE_READ), "without {disabled:?}");
    }
}

#[test]
fn read_must_wait_for_a_round() {
    assert_rule_is_needed(SafetyRule::ReadIndexWait, 3, || {
        world(|world| world.isolate(1, Direction::Both));
        write(0, "SET key new");
    });
}

#[test]
fn later_read_must_not_join_a_running_round() {
    assert_rule_is_needed(SafetyRule::ReadIndexAfterRequest, 3, || {
        world(|world| world.distance_us = 60_000);
        reader(1).send("GET key");
        // The response for that read is now on its way, and is the last message that node 1 gets.
        sleep_ms(70);
        world(|world| world.distance_us = 0);
        world(|world| world.isolate(1, Direction::Both));
        write(0, "SET key new");
    });
}

#[test]
fn deposed_leader_must_not_respond_without_its_lease() {
    assert_rule_is_needed(SafetyRule::ReadIndexLease, 5, || {
        // Nodes 0 and 1 reach only each other. They sleep through the election, and so still trust node 0.
        for idx in 0..2 {
            world(|world| {
                world.network.cut_links.extend((2..5).flat_map(|other| [(idx, other), (other, idx)]))
            });
            world(|world| world.nodes[idx].paused_until = world.now + 3_000_000);
        }
        sleep_ms(2_900);
        write(shard_primary_of(2).unwrap(), "SET key new");
    });
}

#[test]
fn leader_without_a_lease_responds_after_a_heartbeat_round() {
    run(|| {
        for distance_us in [50_000, 100_000, 140_000] {
            world(|world| world.distance_us = distance_us);
            sleep_ms(500);
        }
        assert_eq!((world(|world| world.lease_us(0)), shard_primary_of(0)), (0, Some(0)));
        assert_eq!(reader(1).ask("GET key"), "old");
    });
}

#[test]
fn clients_and_pipelines_share_rounds() {
    run(|| {
        let count = |field| info_field(1, field).parse::<u64>().unwrap();
        let before = count("reader_rounds");
        world(|world| world.distance_us = 1_000);
        // A GET would be admitted and counted again after it has waited for a cold value.
        for conn in [(); 20].map(|()| reader(1).send(&["TYPE key"; 100].join("\r\n"))) {
            assert!((0..100).all(|_| conn.reply() == "string"));
        }
        assert!(count("reader_rounds") <= before + 3);
        assert_eq!(count("reader_requests"), 2_000);
    });
}

#[test]
fn client_that_keeps_sending_shares_rounds_but_joins_none_that_has_started() {
    run(|| {
        let (conn, rounds) = (reader(1), || info_field(1, "reader_rounds").parse::<u64>().unwrap());
        let (before, writer) = (rounds(), Conn::open(0, PortKind::Service));
        // The responses to node 1 are late, while node 2 lets the writes commit at once.
        world(|world| world.network.slow_link = Some((0, 1)));
        let start_us = world(|world| world.now);
        for number in 0..200 {
            assert_eq!(writer.ask(&format!("SET key {number}")), "OK");
            conn.send("GET key");
            sleep_ms(1);
        }
        // A round takes 20 ms. The first starts at once, and the last serves the reads that are left.
        let max_rounds = (world(|world| world.now) - start_us) / 20_000 + 2;
        assert!((0..200).all(|number| conn.reply().parse::<u32>().unwrap() >= number));
        let used = rounds() - before;
        assert!(used <= max_rounds && max_rounds < 100, "{used} rounds, but at most {max_rounds} fit");
    });
}

fn subscriber(idx: usize) -> Conn {
    let conn = reader(idx);
    assert!(conn.ask("SUBSCRIBE news").contains("subscribe"));
    conn
}

fn publish(idx: usize, text: &str) {
    call(idx, &["PUBLISH", "news", text]).unwrap();
}

#[test]
fn subscribers_stay_through_planned_leader_changes_but_not_through_others() {
    run(|| {
        let (subscribers, cache) = ([0, 1, 2].map(subscriber), reader(1));
        cache.ask("SUBSCRIBE __redis__:invalidate");
        for leader in [1, 0, 2] {
            call(leader, &["CLUSTER", "FAILOVER"]).unwrap();
            publish(leader, "hello");
            assert!(subscribers.iter().all(|conn| conn.reply().contains("hello")));
            sleep_ms(1_500);
        }
        world(|world| world.kill(2));
        assert_eq!([subscribers[0].reply(), subscribers[1].reply()], [CLOSED; 2]);
        assert!(!cache.is_closed());
    });
}

#[test]
fn subscriber_that_has_missed_a_message_gets_no_later_one() {
    run(|| {
        for has_later_message in [true, false] {
            let [cut_off, other] = [1, 2].map(subscriber);
            world(|world| world.isolate(1, Direction::Both));
            publish(0, "missed");
            sleep_ms(20);
            world(World::heal);
            if has_later_message {
                publish(0, "later");
            }
            assert!(cut_off.reply() == CLOSED && other.reply().contains("missed") && !other.is_closed());
        }
    });
}

#[test]
fn message_waits_for_the_writes_before_it() {
    run(|| {
        let (conn, writer) = (subscriber(1), Conn::open(0, PortKind::Service));
        world(World::keep_messages_in_order);
        world(|world| world.distance_us = 20_000);
        for (number, failover) in [(1, ""), (2, "\r\nFAILOVER")] {
            let transaction = format!("MULTI\r\nPUBLISH news first\r\nSET key {number}\r\nEXEC");
            writer.send(&format!("{transaction}\r\nPUBLISH news second{failover}"));
            let sent_us = world(|world| world.now);
            assert!(conn.reply().contains("first"));
            // The write travels to a follower and back, and only then does the message leave.
            assert!(world(|world| world.now) >= sent_us + 3 * 20_000);
            assert!(conn.reply().contains("second"));
            assert_eq!(reader(1).ask("GET key"), number.to_string());
        }
        sleep_ms(3_000);
        assert!(shard_primary_of(0) != Some(0) && !conn.is_closed());
    });
}

#[test]
fn held_messages_stop_publishers_and_are_dropped_with_the_leadership() {
    run(|| {
        let conn = subscriber(1);
        world(|world| world.isolate(0, Direction::Both));
        let publish = "EVAL \"for i = 1, 50 do redis.call('publish', 'news', string.rep('x', 1e5)) end\" 0";
        Conn::open(0, PortKind::Node).send(&["SET key new", publish, publish].join("\r\n"));
        sleep_ms(200);
        assert!(info_field(0, "waiting_requests_by_cause").contains("throttle=1"));
        assert_eq!(conn.reply(), CLOSED);
        world(World::heal);
        sleep_ms(3_000);
        assert_eq!(Conn::open(0, PortKind::Node).ask("PUBLISH news later"), "Int(0)");
    });
}

#[test]
fn publisher_waits_for_the_raft_thread_but_not_for_a_follower() {
    run(|| {
        world(|world| world.isolate(1, Direction::Both));
        let conn = Conn::open(0, PortKind::Node);
        conn.send(&["EVAL \"for i = 1, 50 do redis.call('publish', 'c', string.rep('x', 100000)) end return 'done'\" 0"; 3].join("\r\n"));
        assert!((0..3).all(|_| conn.reply() == "done"));
        assert!(info_field(0, "total_waits_by_cause").contains("throttle=2"));
    });
}

#[test]
fn expiry_follows_the_clock_of_the_leader() {
    run(|| {
        write(0, "SET key live EX 20");
        world(|world| world.nodes[1].jump_clock(30_000));
        assert_eq!(reader(1).ask("GET key"), "live");
        assert_eq!(reader(1).ask("TTL key"), reader(0).ask("TTL key"));
        call(0, &["XADD", "events", "1-1", "kind", "history"]).unwrap();
        call(0, &["EXPIRE", "events", "20"]).unwrap();
        let blocked = reader(1).send("XREAD BLOCK 0 STREAMS events 1-1");
        sleep_ms(50);
        call(0, &["XADD", "events", "2-1", "kind", "news"]).unwrap();
        assert!(blocked.reply().contains("news"));
        // A paused leader deletes no expired key.
        write(0, "SET key expired PX 100");
        write(0, "CLIENT PAUSE 5000 WRITE");
        world(|world| world.nodes[1].jump_clock(-60_000));
        sleep_ms(150);
        assert_eq!(reader(1).ask("GET key"), reader(1).ask("GET missing"));
        assert_eq!(reader(0).ask("EVAL return(ARGV[1]) 0 unpaused"), "unpaused");
        assert_eq!(info_field(0, "total_waits_by_cause").split(',').next(), Some("pause=0"));
    });
}

#[test]
fn revoked_password_and_permission_fail_on_a_lagging_follower() {
    run(|| {
        write(0, "ACL SETUSER app on >secret ~* +@all");
        let session = reader(1);
        assert_eq!(session.ask("AUTH app secret"), "OK");
        world(|world| world.isolate(1, Direction::Both));
        write(0, "ACL SETUSER app <secret -get");
        let [login, read] = [reader(1).send("AUTH app secret"), session.send("GET key")];
        sleep_ms(100);
        world(World::heal);
        assert!(login.reply().contains("WRONGPASS") && read.reply().contains("NOPERM"));
    });
}

#[test]
fn new_password_applies_to_later_connections_of_a_lagging_follower() {
    run(|| {
        let earlier = reader(1);
        assert_eq!(earlier.ask("GET key"), "old");
        world(|world| world.isolate(1, Direction::Both));
        write(0, "CONFIG SET requirepass secret");
        let later = reader(1).send("GET key");
        sleep_ms(100);
        world(World::heal);
        assert!(later.reply().contains("NOAUTH") && earlier.ask("GET key") == "old");
    });
}

#[test]
fn deposed_leader_replaces_a_held_reply_with_an_error() {
    run(|| {
        world(|world| world.isolate(0, Direction::Both));
        Conn::open(0, PortKind::Service).send("SET key lost");
        sleep_ms(10);
        let conn = reader(0);
        assert!(conn.ask("GET key").contains("LOADING") && conn.reply() == CLOSED);
    });
}

#[test]
fn connections_stay_open_through_leader_changes() {
    run(|| {
        let blocked = [0, 1, 2].map(|idx| reader(idx).send("XREAD BLOCK 0 STREAMS events $"));
        let busy = [0, 1, 2].map(reader);
        for successor in [1, 2] {
            let failover = Conn::open(successor, PortKind::Node).send("CLUSTER FAILOVER");
            while !failover.has_input() {
                assert_eq!(busy.map(|conn| conn.send("GET key")).map(Conn::reply), ["old"; 3]);
            }
            assert_eq!(failover.reply(), "OK");
        }
        sleep_ms(100);
        world(|world| world.kill(2));
        assert_eq!([0, 1].map(|idx| busy[idx].send("GET key")).map(Conn::reply), ["old"; 2]);
        call(shard_primary_of(0).unwrap(), &["XADD", "events", "1-1", "kind", "news"]).unwrap();
        assert!(blocked[..2].iter().all(|conn| conn.reply().contains("news")));
    });
}

#[test]
fn node_that_is_cut_off_fails_reads_and_closes_observers_until_it_returns() {
    run(|| {
        for idx in [1, 0] {
            let [tracker, idle] = [reader(idx), reader(idx)];
            assert_eq!([tracker.ask("CLIENT TRACKING on"), idle.ask("GET key")], ["OK", "old"]);
            let blocked = reader(idx).send("XREAD BLOCK 0 STREAMS events $");
            sleep_ms(50);
            world(|world| world.isolate(idx, Direction::Both));
            sleep_ms(1_500);
            assert!(!tracker.is_closed() && info_field(idx, "reader_state") == "open");
            sleep_ms(2_500);
            assert!(tracker.is_closed() && blocked.reply().contains("LOADING") && blocked.is_closed());
            assert!(call(idx, &["INFO", "health"]).unwrap().text().contains("reader_port_closed"));
            assert!(idle.ask("PING") == "PONG" && idle.ask("INFO").contains("master_link_status:down"));
            assert!(idle.ask("GET key").contains("LOADING") && idle.reply() == CLOSED);
            world(World::heal);
            sleep_ms(2_000);
            assert_eq!([info_field(idx, "reader_state"), reader(idx).ask("GET key")], ["open", "old"]);
        }
    });
}

#[test]
fn node_without_the_password_of_the_others_closes_its_port() {
    run(|| {
        call(0, &["CONFIG", "SET", "requirepass", "secret"]).unwrap();
        sleep_ms(1_000);
        assert_eq!(info_field(1, "reader_state"), "closed");
        Conn::open(0, PortKind::Node).send("AUTH secret\r\nACL SETUSER default nopass");
        sleep_ms(1_000);
        assert_eq!(info_field(1, "reader_state"), "open");
    });
}

#[test]
fn leader_with_local_acks_confirms_no_read() {
    run(|| {
        world(|world| world.options = vec![("cluster-write-acks", "local")]);
        world(|world| world.kill(2));
        world(|world| world.boot(2));
        sleep_ms(1_000);
        call(2, &["CLUSTER", "FAILOVER"]).unwrap();
        assert!(reader(1).ask("GET key").contains("LOADING"));
    });
}
