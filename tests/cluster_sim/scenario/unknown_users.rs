//! Scenarios in which a node cannot know the current users of its cluster.

use super::liveness::{expect_within, sleep_ms};
use super::operator::{Conn, make_cluster, shard_primary_of};
use super::settings::{ask, restart};
use super::{ScenarioConfig, run_in_ha_cluster, run_in_world};
use crate::node::host;
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{World, world};
use aikv_clients::client::PortKind;

/// The addresses of the nodes start with the same three numbers.
const STRANGER: &str = "10.0.0.99";
const IGNORE: &str = "CONFIG SET cluster-ignore-replicated-acl yes";
const LEAVER: &str = "ACL SETUSER leaver on >word ~* &* +@all";
const LEAKS: [&str; 9] = [
    "KEYS *",
    "SCAN 0",
    "CLUSTER GETKEYSINSLOT 0 1",
    "PSYNC ? -1",
    "CONFIG GET requirepass",
    "ACL LIST",
    "SLOWLOG GET",
    "PSUBSCRIBE *",
    "MONITOR",
];
const CHECKS: [&str; 7] =
    ["PING", "INFO", "ROLE", "READWRITE", "CLUSTER SLOTS", "CLUSTER NODES", "CLUSTER RAFT"];

fn is_refusal(reply: &str) -> bool {
    reply.contains("This node does not know the current users")
}

fn log_in(conn: Conn, login: &str) -> Conn {
    assert_eq!(conn.ask(&format!("AUTH {login}")), "OK");
    conn
}

fn stranger(idx: usize) -> Conn {
    Conn::open_from(STRANGER, idx)
}

fn assert_gives_out_nothing(conn: Conn, reason: &str) {
    assert_eq!(LEAKS.into_iter().find(|line| !is_refusal(&conn.ask(line))), None);
    assert_eq!(CHECKS.into_iter().find(|line| is_refusal(&conn.ask(line))), None);
    assert!(!conn.ask("INFO bigkeys").contains("Bigkeys"));
    let health = conn.ask("INFO health");
    // These scenarios run no relay, whose failure an HA follower names first.
    assert!(health.contains("health_ready:0"), "{health}");
    assert!(world(|world| world.is_ha_mode) || health.contains(reason), "{health}");
}

/// Runs a scenario on two shards of three nodes. Nodes 0 and 1 are the primaries.
fn run_on_shards(cluster_wide_settings: &'static str, scenario: fn()) {
    run_seeds(1, |seed| {
        let layout =
            ScenarioConfig { merges: false, shards: 2, members: 3, ..ScenarioConfig::from_seed(seed) };
        run_in_world(seed, &layout, &|layout, size| {
            let options = [("cluster-wide-settings", cluster_wide_settings), ("protected-mode", "no")];
            world(|world| world.options = options.to_vec());
            make_cluster(layout, size)?;
            sleep_ms(2_000);
            scenario();
            Ok(())
        })
    });
}

/// Node 0 is the leader.
fn run_in_ha_mode(scenario: fn()) {
    let prepare = |world: &mut World| world.options = vec![("protected-mode", "no")];
    let run = || {
        scenario();
        Ok(())
    };
    run_seeds(1, |seed| run_in_ha_cluster(seed, 3, prepare, run));
}

/// Returns the primary of the shard that has fewer voters of the metadata group, and a key of that shard.
fn minority_shard() -> (usize, &'static str) {
    let is_learner = |idx: &usize| ask(*idx, "INFO raft").contains("raft_meta_role:learner");
    let primary = (0..6).find(is_learner).expect("five of the six nodes vote") % 2;
    (primary, ["b", "a"][primary])
}

fn separate_shards() {
    let pairs = (0..6).flat_map(|from| (0..6).map(move |to| (from, to)));
    world(|world| world.network.cut_links.extend(pairs.filter(|(from, to)| from % 2 != to % 2)));
}

#[test]
fn cut_off_shard_serves_until_the_node_timeout_and_then_ends_every_feed() {
    run_on_shards("yes", || {
        let (primary, key) = minority_shard();
        assert_eq!([ask(0, LEAVER), ask(0, "CONFIG SET cluster-node-timeout 10000")], ["OK"; 2]);
        let leaver = || log_in(stranger(primary), "leaver word");
        let [session, transaction] = [leaver(), leaver()];
        let blocked = leaver().send(&format!("BLPOP {{{key}}}list 0"));
        let feeds =
            ["SUBSCRIBE news", "MONITOR", "CLIENT TRACKING on", "PSYNC ? -1"].map(|it| leaver().send(it));
        assert_eq!([transaction.ask("MULTI"), transaction.ask(&format!("GET {key}"))], ["OK", "QUEUED"]);
        separate_shards();
        sleep_ms(9_000);
        assert_eq!(session.ask(&format!("SET {key} early")), "OK");
        assert!(!blocked.has_input() && !feeds.into_iter().any(Conn::is_closed));

        sleep_ms(2_000);
        assert!(is_refusal(&blocked.reply()) && feeds.into_iter().all(Conn::is_closed));
        assert!(is_refusal(&transaction.ask("EXEC")));
        for conn in [session, leaver()] {
            assert!(
                is_refusal(&conn.ask(&format!("GET {key}"))) && is_refusal(&conn.ask(&format!("DEL {key}")))
            );
            assert_gives_out_nothing(conn, "cut off from the majority");
            assert!(is_refusal(&conn.ask("CONFIG SET cluster-wide-settings no")));
        }
        assert_eq!(ask(1 - primary, "ACL DELUSER leaver"), "Int(1)");
        world(World::heal);
        expect_within(10_000, "the deletion", || !is_refusal(&session.ask("KEYS *"))).unwrap();
        assert!(session.is_closed());
        // The majority has flagged the primary as failed, so a replica may take over now.
        let has_data = |idx| ask(idx, &format!("GET {key}")) == "early";
        expect_within(10_000, "data", || shard_primary_of(primary).is_some_and(has_data)).unwrap();
    });
}

#[test]
fn cut_off_shard_with_nothing_to_revoke_keeps_serving() {
    run_on_shards("yes", || {
        let (primary, key) = minority_shard();
        separate_shards();
        sleep_ms(6_000);
        assert_eq!(stranger(primary).ask(&format!("SET {key} value")), "OK");
    });
}

#[test]
fn shards_with_their_own_users_ignore_the_majority_and_other_passwords() {
    run_on_shards("no", || {
        let (primary, key) = minority_shard();
        assert_eq!([ask(primary, LEAVER), ask(1 - primary, "CONFIG SET requirepass other")], ["OK"; 2]);
        sleep_ms(2_000);
        separate_shards();
        sleep_ms(6_000);
        assert_eq!(log_in(stranger(primary), "leaver word").ask(&format!("SET {key} value")), "OK");
    });
}

#[test]
fn cut_off_follower_is_recovered_only_from_its_machine_and_by_an_administrator() {
    run_in_ha_mode(|| {
        let service = Conn::open(0, PortKind::Service);
        for line in ["SET key secret", LEAVER, "ACL SETUSER app on >word ~* +@all -@admin"] {
            assert_eq!(service.ask(line), "OK");
        }
        sleep_ms(500);
        world(|world| world.isolate(2, Direction::Both));
        // The node timeout of the simulation is shorter than an election may take.
        sleep_ms(2_500);
        let remote = log_in(stranger(2), "leaver word");
        assert!(remote.ask("ACL LIST").contains("leaver"));
        sleep_ms(1_500);
        assert_gives_out_nothing(remote, "cut off from the majority");
        let own = || Conn::open_from(&host(2), 2);
        for line in [IGNORE, "CLUSTER FAILOVER TAKEOVER", "SHUTDOWN NOSAVE"] {
            assert!(is_refusal(&remote.ask(line)), "{line}");
            assert!(log_in(own(), "app word").ask(line).contains("NOPERM"), "{line}");
        }
        let [admin, local] = [own(), Conn::open(2, PortKind::Node)].map(|conn| log_in(conn, "leaver word"));
        assert!(is_refusal(&local.ask("KEYS *")));
        assert_eq!(admin.ask(IGNORE), "OK");
        assert_eq!([remote, admin, local].map(|conn| is_refusal(&conn.ask("KEYS *"))), [true, true, false]);
        assert_eq!(admin.ask("CLUSTER FAILOVER TAKEOVER"), "OK");
        expect_within(10_000, "the takeover", || remote.ask("GET key") == "secret").unwrap();
    });
}

#[test]
fn restarted_node_accepts_a_remote_recovery_only_if_it_has_nothing_to_revoke() {
    run_in_ha_mode(|| {
        world(|world| world.isolate(2, Direction::Both));
        restart(2);
        assert_eq!(stranger(2).ask("CONFIG SET hz 20"), "OK");
        world(|world| world.options.push(("requirepass", "own")));
        restart(2);
        assert!(is_refusal(&log_in(stranger(2), "own").ask(IGNORE)));
        assert_eq!(log_in(Conn::open_from(&host(2), 2), "own").ask(IGNORE), "OK");
        assert!(is_refusal(&log_in(stranger(2), "own").ask("CONFIG GET requirepass")));
    });
}

/// Gives each node a password of its own, and then restarts node 2 without one.
fn lose_password() {
    for idx in 0..world(|world| world.nodes.len()) {
        world(|world| world.options.push(("requirepass", format!("word{idx}").leak())));
        restart(idx);
        world(|world| world.options.pop());
    }
    let serves = |idx| !log_in(stranger(idx), &format!("word{idx}")).ask("KEYS *").contains("LOADING");
    expect_within(20_000, "different passwords", || (0..3).all(serves)).unwrap();
    sleep_ms(2_000);
    restart(2);
    let anonymous = stranger(2);
    for _ in 0..200 {
        let reply = anonymous.ask("KEYS *");
        assert!(reply.contains("LOADING"), "{reply}");
        sleep_ms(10);
    }
    assert_gives_out_nothing(anonymous, "lacks the password of the others");
    assert!(is_refusal(&anonymous.ask("CONFIG SET requirepass mine")));

    world(|world| world.isolate(2, Direction::Both));
    sleep_ms(6_000);
    assert!(is_refusal(&anonymous.ask("KEYS *")));
    world(World::heal);
    sleep_ms(3_000);
    assert_eq!(ask(2, "CONFIG SET requirepass repaired"), "OK");
    assert!(!is_refusal(&log_in(stranger(2), "repaired").ask("KEYS *")));
}

#[test]
fn node_without_the_password_of_the_others_gives_out_nothing() {
    run_in_ha_mode(lose_password);
    run_on_shards("yes", lose_password);
}

#[test]
fn cluster_wide_change_of_the_password_interrupts_nobody() {
    run_in_ha_mode(|| {
        let service = Conn::open(0, PortKind::Service);
        let subscribers = [0, 1, 2].map(|idx| stranger(idx).send("SUBSCRIBE news"));
        sleep_ms(100);
        for line in ["CONFIG SET requirepass word", "ACL SETUSER default nopass"] {
            assert_eq!(service.ask(line), "OK");
            for _ in 0..200 {
                assert_eq!(service.ask("SET key value"), "OK");
                sleep_ms(10);
            }
        }
        assert!(!subscribers.into_iter().any(Conn::is_closed));
    });
}
