//! Scenarios of `cluster-wide-settings`.

use super::checks::final_check;
use super::failures::start_workers_and_faults;
use super::liveness::{expect_within, sleep_ms};
use super::operator::{CLOSED, Conn, call, make_cluster, send_command, wait_for_reply};
use super::promises::expect_error;
use super::{ScenarioConfig, run_in_world};
use crate::node::{PORT, host};
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{SimStats, World, world};
use aikv_clients::client::PortKind;
use std::collections::BTreeSet;

/// The size of the cluster in the directed scenarios. Nodes 0 and 1 are the primaries.
const SIZE: usize = 4;

/// Runs a scenario on two shards. The node with the index [`SIZE`] runs too, as a cluster of one.
pub fn run_with(options: &[(&'static str, &'static str)], scenario: impl Fn()) {
    run_seeds(2, |seed| {
        let layout = |shards, members| ScenarioConfig {
            merges: false,
            shards,
            members,
            ..ScenarioConfig::from_seed(seed)
        };
        run_in_world(seed, &layout(SIZE + 1, 1), &|_, _| {
            world(|world| world.options = [&[("cluster-wide-settings", "yes")], options].concat());
            world(|world| world.boot(SIZE));
            make_cluster(&layout(2, 2), SIZE)?;
            sleep_ms(1_000);
            scenario();
            Ok(())
        })
    });
}

fn run(scenario: fn()) {
    run_with(&[], scenario);
}

fn connect(idx: usize) -> Conn {
    Conn::open(idx, PortKind::Node)
}

pub fn ask(idx: usize, line: &str) -> String {
    connect(idx).ask(line)
}

/// Returns the rules of a user on a running node. They are empty if there is no such user.
pub fn rules(idx: usize, name: &str) -> Option<String> {
    let rules =
        world(|world| Some(world.server(idx)?.acl.user(name.as_bytes()).map(|user| user.describe())))?;
    Some(String::from_utf8(rules.unwrap_or_default()).unwrap())
}

pub fn can_log_in(idx: usize, credentials: &str) -> bool {
    ask(idx, &format!("AUTH {credentials}")) == "OK"
}

fn max_len(idx: usize) -> u64 {
    world(|world| world.server(idx).unwrap().config.slowlog_max_len) as u64
}

pub fn restart(idx: usize) {
    world(|world| world.kill(idx));
    world(|world| world.boot(idx));
}

fn meet(idx: usize, other: usize) -> Result<(), String> {
    call(idx, &["CLUSTER", "MEET", &host(other), &PORT.to_string()]).map(drop)
}

#[test]
fn change_on_a_replica_is_in_effect_everywhere_at_its_reply_and_survives_restarts() {
    run(|| {
        assert_eq!(ask(3, "ACL SETUSER app on >secret +@all"), "OK");
        assert!((0..SIZE).all(|idx| rules(idx, "app") == rules(3, "app")) && can_log_in(0, "app secret"));
        assert_eq!(ask(2, "CONFIG SET slowlog-max-len 7"), "OK");
        assert!((0..SIZE).all(|idx| max_len(idx) == 7));
        sleep_ms(200);
        world(|world| world.isolate(1, Direction::Both));
        restart(1);
        assert!(can_log_in(1, "app secret") && max_len(1) == 7);
        world(World::heal);
        sleep_ms(2_000);
        assert_eq!(
            [ask(0, "CONFIG UNSET slowlog-max-len"), ask(0, "ACL DELUSER app none")],
            ["OK", "Int(1)"]
        );
        assert!((0..SIZE).all(|idx| max_len(idx) == 128 && !can_log_in(idx, "app secret")));
    });
}

#[test]
fn deleted_user_cannot_log_in_on_a_lagging_node_after_the_reply() {
    run(|| {
        assert_eq!(ask(1, "ACL SETUSER app on >secret"), "OK");
        sleep_ms(200);
        world(|world| world.network.slow_link = Some((0, 3)));
        assert_eq!(ask(1, "ACL DELUSER app"), "Int(1)");
        assert!(!can_log_in(3, "app secret"));
    });
}

#[test]
fn lagging_node_does_not_acknowledge_a_word_that_another_node_has_deleted() {
    run(|| {
        let leader = (0..SIZE).find(|idx| ask(*idx, "INFO raft").contains("raft_meta_role:leader")).unwrap();
        // The primaries of the leader's shard, and of the other one.
        let (current, lagging) = (leader % 2, 1 - leader % 2);
        assert_eq!(ask(current, "FT.DICTADD words deleted"), "Int(1)");
        world(|world| world.network.cut_links.insert((leader, lagging)));
        assert_eq!(ask(current, "FT.DICTDEL words deleted"), "Int(1)");
        let revision = |idx| world(|world| world.topology_of(idx).unwrap().definitions.revision());
        assert!(revision(lagging) < revision(current));
        let addition = connect(lagging).send("FT.DICTADD words deleted");
        sleep_ms(10);
        world(World::heal);
        assert_eq!(addition.reply(), "Int(1)");
        assert_eq!(ask(lagging, "FT.DICTADD words deleted"), "Int(0)");
    });
}

#[test]
fn lagging_node_does_not_deny_an_index_or_skip_its_permissions() {
    run(|| {
        let leader = (0..SIZE).find(|idx| ask(*idx, "INFO raft").contains("raft_meta_role:leader")).unwrap();
        let (current, lagging) = (leader % 2, 1 - leader % 2);
        assert_eq!(ask(current, "ACL SETUSER app on >secret ~own:* +@all"), "OK");
        let restricted = connect(lagging);
        assert_eq!(restricted.ask("AUTH app secret"), "OK");
        world(|world| world.network.cut_links.insert((leader, lagging)));
        assert_eq!(ask(current, "FT.CREATE books PREFIX 1 book: SCHEMA title TEXT"), "OK");
        let revision = |idx| world(|world| world.topology_of(idx).unwrap().definitions.revision());
        assert!(revision(lagging) < revision(current));
        let lines = ["FT.ALIASADD shelf books", "FT.SEARCH books *"];
        let [alias, query] = lines.map(|line| connect(lagging).send(line));
        restricted.send("FT.DROPINDEX books DD");
        sleep_ms(10);
        world(World::heal);
        assert_eq!(alias.reply(), "OK");
        let (found, denial) = (query.reply(), restricted.reply());
        assert!(found.contains("Int(0)") && denial.contains("NOPERM"), "{found} {denial}");
        assert!(ask(lagging, "FT.DROPINDEX missing").contains("NOT_FOUND"));
    });
}

#[test]
fn command_can_be_sent_to_every_node() {
    run(|| {
        assert_eq!(ask(0, "ACL SETUSER app on >old >older >new"), "OK");
        assert!((0..SIZE).all(|idx| ask(idx, "ACL SETUSER app <older (~a +get)") == "OK"));
        let at_once = [0, 1, 2, 3].map(|idx| connect(idx).send("ACL SETUSER app <old (~b +get)"));
        assert_eq!(at_once.map(Conn::reply), ["OK"; SIZE]);
        assert!((0..SIZE).all(|idx| rules(idx, "app").unwrap().matches(['(', '#']).count() == 3));
        assert!(ask(0, "ACL SETUSER app <typo").contains("does not exist"));
        let admins = [0, 1, 2, 3].map(connect);
        assert!(admins.iter().all(|admin| admin.ask("PING") == "PONG"));
        for (idx, admin) in admins.into_iter().enumerate() {
            assert_eq!(admin.ask("CONFIG SET requirepass secret"), "OK");
            assert_eq!(
                world(|world| world.server(idx).unwrap().config.requirepass.as_bytes().to_vec()),
                b"secret"
            );
            assert!(ask(3, "PING").contains("NOAUTH") && can_log_in(3, "secret"));
        }
    });
}

#[test]
fn refused_command_changes_nothing() {
    run(|| {
        let before = world(|world| world.newest_topology().unwrap().settings.clone());
        assert!(
            ask(0, "CONFIG SET slowlog-max-len 7 cluster-wide-settings no").contains("separate commands")
        );
        assert!(ask(0, "CONFIG SET slowlog-max-len 7 maxclients none").contains("maxclients"));
        assert!(ask(0, "CONFIG SET slowlog-max-len 7 locale-collate nowhere").contains("Invalid locale"));
        assert!(ask(0, "ACL SETUSER app on +nonsense").contains("Unknown command"));
        let large = format!("~{}", "x".repeat(8 << 20));
        expect_error(call(0, &["ACL", "SETUSER", "app", &large]), "limited to").unwrap();
        let conn = connect(0);
        assert_eq!([conn.ask("MULTI"), conn.ask("ACL SETUSER app on")], ["OK", "QUEUED"]);
        assert!(conn.ask("EXEC").contains("inside a transaction"));
        assert_eq!(ask(0, "CONFIG SET cluster-election-timeout 500"), "OK");
        world(|world| world.isolate(0, Direction::Both));
        sleep_ms(6_000);
        assert!(ask(0, "ACL SETUSER app on").contains("nothing was changed. To change only this node"));
        world(World::heal);
        sleep_ms(2_000);
        assert_eq!(world(|world| world.newest_topology().unwrap().settings.clone()), before);
        assert_eq!((max_len(0), rules(0, "app").unwrap()), (128, String::new()));
    });
}

#[test]
fn local_change_of_an_option_does_not_spread_and_ends_at_a_restart() {
    run(|| {
        assert_eq!(ask(0, "CONFIG SET slowlog-max-len 7"), "OK");
        let change_locally = || {
            let pairs = ["cluster-wide-settings no", "slowlog-max-len 8", "cluster-wide-settings yes"];
            assert_eq!(pairs.map(|pair| ask(2, &format!("CONFIG SET {pair}"))), ["OK"; 3]);
        };
        change_locally();
        assert_eq!([ask(0, "ACL SETUSER other"), ask(0, "CONFIG SET maxmemory-samples 9")], ["OK"; 2]);
        assert_eq!([max_len(0), max_len(2)], [7, 8]);
        assert_eq!(ask(2, "CONFIG SET slowlog-max-len 7"), "OK");
        assert!((0..SIZE).all(|idx| max_len(idx) == 7));
        change_locally();
        restart(2);
        assert_eq!(max_len(2), 7);
    });
}

#[test]
fn change_that_a_lagging_node_takes_for_a_repetition_is_not_lost() {
    run(|| {
        assert_eq!(ask(0, "ACL SETUSER app off"), "OK");
        world(|world| world.isolate(3, Direction::Both));
        assert_eq!(ask(0, "ACL SETUSER app on"), "OK");
        let lagging = connect(3).send("ACL SETUSER app off");
        sleep_ms(10);
        world(World::heal);
        assert_eq!(lagging.reply(), "OK");
        assert!((0..SIZE).all(|idx| rules(idx, "app").unwrap().starts_with("off")));
    });
}

#[test]
fn returning_node_closes_the_sessions_of_a_revoked_password() {
    run(|| {
        assert_eq!(ask(0, "ACL SETUSER app on >old >new +@all"), "OK");
        let session = connect(2);
        assert_eq!(session.ask("AUTH app old"), "OK");
        world(|world| world.kill(3));
        sleep_ms(1_000);
        assert_eq!(ask(0, "ACL SETUSER app <old"), "OK");
        world(|world| world.isolate(3, Direction::Both));
        world(|world| world.boot(3));
        let intruder = connect(3);
        assert_eq!(intruder.ask("AUTH app old"), "OK");
        world(World::heal);
        sleep_ms(2_000);
        assert!(intruder.is_closed() && !can_log_in(3, "app old") && session.ask("PING") == "PONG");
    });
}

#[test]
fn client_that_deletes_its_own_user_gets_the_reply() {
    run(|| {
        assert_eq!(ask(0, "ACL SETUSER admin on >secret +@all"), "OK");
        let [admin, other] = [connect(1), connect(1)];
        assert_eq!([admin, other].map(|conn| conn.ask("AUTH admin secret")), ["OK"; 2]);
        assert_eq!(
            [admin.ask("ACL DELUSER admin"), admin.reply(), other.reply()],
            ["Int(1)", CLOSED, CLOSED]
        );
    });
}

#[test]
fn options_that_depend_on_each_other_change_together() {
    run(|| {
        for line in ["maxmemory 200mb tier-max-size 32mb", "maxmemory 0 tier-max-size 0"] {
            assert_eq!(ask(0, &format!("CONFIG SET {line}")), "OK");
        }
        assert!((0..SIZE).all(|idx| world(|world| world.server(idx).unwrap().config.maxmemory.bytes()) == 0));
    });
}

#[test]
fn first_change_of_the_default_user_keeps_its_local_password() {
    run(|| {
        let admin = connect(0);
        for line in ["cluster-wide-settings no", "requirepass secret", "cluster-wide-settings yes"] {
            assert_eq!(admin.ask(&format!("CONFIG SET {line}")), "OK");
        }
        assert_eq!(admin.ask("ACL SETUSER default -keys"), "OK");
        assert!((0..SIZE).all(|idx| ask(idx, "PING").contains("NOAUTH") && can_log_in(idx, "secret")));
    });
}

/// Without the record, the user in the file would be back after a restart.
#[test]
fn node_that_has_saved_a_user_keeps_its_deletion_after_the_cluster_forgets_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    run_with(&[("aclfile", file.path().display().to_string().leak())], || {
        for line in ["ACL SETUSER app on >secret", "ACL SAVE", "ACL DELUSER app"] {
            assert!(!ask(1, line).contains("ERR"), "{line}");
        }
        // The cluster remembers only 1 MiB of deleted names.
        for letter in ["a", "b", "c"] {
            let name = letter.repeat(400_000);
            call(0, &["ACL", "SETUSER", &name]).unwrap();
            call(0, &["ACL", "DELUSER", &name]).unwrap();
        }
        // At a restart, a node takes over all users of the topology. Only node 1 finds the user in its file.
        restart(1);
        std::fs::write(&file, "").unwrap();
        restart(0);
        sleep_ms(2_000);
        let has_record = |idx| world(|world| world.server(idx).unwrap().acl.is_overridden(b"app"));
        assert_eq!([0, 1].map(has_record), [false, true]);
    });
}

#[test]
fn joining_node_drops_its_own_settings() {
    run(|| {
        assert_eq!(
            [ask(SIZE, "ACL SETUSER own on >secret"), ask(SIZE, "CONFIG SET slowlog-max-len 7")],
            ["OK"; 2]
        );
        assert_eq!(ask(0, "ACL SETUSER app on >secret"), "OK");
        meet(SIZE, 0).unwrap();
        sleep_ms(1_000);
        assert!((0..=SIZE).all(|idx| can_log_in(idx, "app secret") && !can_log_in(idx, "own secret")));
        assert_eq!([max_len(0), max_len(SIZE)], [128; 2]);
    });
}

/// Follows the user `app`, to which each change adds a key pattern, and the user `old`, which is deleted
/// once.
struct Observer {
    patterns: Vec<BTreeSet<String>>,
    has_lost_old: Vec<bool>,
}

impl Observer {
    /// Checks every 10 ms. A check after each event would take most of the scenario's CPU time.
    fn watch(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(10) {
            sleep_ms(10);
            self.check();
        }
    }

    fn check(&mut self) {
        for (idx, seen) in self.patterns.iter_mut().enumerate() {
            let Some((app, old)) = rules(idx, "app").zip(rules(idx, "old")) else { continue };
            let now =
                BTreeSet::from_iter(app.split(' ').filter(|rule| rule.starts_with('~')).map(str::to_owned));
            assert!(now.is_superset(seen), "node {idx} has returned from {seen:?} to {now:?}");
            assert!(old.is_empty() || !self.has_lost_old[idx], "a deleted user has returned on node {idx}");
            self.has_lost_old[idx] = old.is_empty() && !now.is_empty();
            *seen = now;
        }
    }
}

/// A command that has been sent, and whose reply is read at the end.
struct Sent {
    idx: usize,
    conn_id: u64,
    args: Vec<String>,
}

fn send(idx: usize, line: &str) -> Sent {
    let args = Vec::from_iter(line.split(' '));
    Sent { idx, conn_id: send_command(idx, &args), args: args.into_iter().map(str::to_owned).collect() }
}

/// Checks that each acknowledged command has taken effect, and that no refused one has.
fn check_outcomes(commands: Vec<Sent>) -> Result<(), String> {
    let (app, mut acknowledged) = (rules(0, "app").unwrap(), 0);
    for Sent { idx, conn_id, args } in commands {
        let has_effect = match &args[1][..] {
            "SETUSER" => app.split(' ').any(|rule| rule == args[3]),
            "DELUSER" => rules(0, "old").unwrap().is_empty(),
            _ => call(0, &["CONFIG", "GET", &args[2]])?.text().contains(&args[3]),
        };
        match wait_for_reply(conn_id, idx, &[]) {
            Ok(_) if !has_effect => return Err(format!("{args:?} was acknowledged and lost")),
            Ok(_) => acknowledged += 1,
            Err(error) if has_effect && error.contains("nothing was changed") => {
                return Err(format!("{args:?} was refused and applied"));
            }
            Err(_) => {}
        }
    }
    if acknowledged > 0 { Ok(()) } else { Err("no command was acknowledged".to_owned()) }
}

/// Each of these options is set once, so that its final value shows whether that command took effect.
const OPTIONS: [&str; 4] = ["slowlog-max-len", "acllog-max-len", "hash-max-listpack-value", "lfu-decay-time"];

pub fn run_under_faults(seed: u64) -> Result<SimStats, String> {
    let config = ScenarioConfig { merges: false, members: 2, shards: 3, ..ScenarioConfig::from_seed(seed) };
    run_in_world(seed, &config, &|config, size| {
        let (joiner, random) =
            (size - 1, |below: usize| world(|world| world.rng.below(below as u64)) as usize);
        world(|world| world.options.push(("cluster-wide-settings", "yes")));
        world(|world| world.boot(joiner));
        make_cluster(config, joiner)?;
        call(0, &["ACL", "SETUSER", "old", "on"])?;
        let mut observer =
            Observer { patterns: vec![BTreeSet::new(); size], has_lost_old: vec![false; size] };
        start_workers_and_faults();
        let (mut commands, join_round) = (Vec::new(), random(30));
        for round in 0..40 {
            commands.push(send(random(joiner), &format!("ACL SETUSER app ~{round}")));
            match round % 10 {
                5 => commands.push(send(random(joiner), &format!("CONFIG SET {} 777", OPTIONS[round / 10]))),
                _ if round == 17 => commands.push(send(random(joiner), "ACL DELUSER old")),
                _ => {}
            }
            if round == join_round {
                send(joiner, &format!("CLUSTER MEET {} {PORT}", host(random(joiner))));
            }
            observer.watch(random(250) as u64);
        }
        world(World::heal);
        observer.watch(3_000);
        expect_within(30_000, "join", || meet(joiner, 0).is_ok())?;
        final_check(size)?;
        sleep_ms(1_000);
        observer.check();
        let state = |idx| (ask(idx, "ACL LIST"), OPTIONS.map(|name| ask(idx, &format!("CONFIG GET {name}"))));
        match (1..size).find(|idx| state(*idx) != state(0)) {
            Some(idx) => Err(format!("node {idx} has {:?}, and node 0 has {:?}", state(idx), state(0))),
            None => check_outcomes(commands),
        }
    })
}

#[test]
fn nodes_agree_on_settings_under_faults_and_never_go_back() {
    run_seeds(6, run_under_faults);
}
