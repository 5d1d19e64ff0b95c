//! The procedures for HA mode.

use super::machines::{Machines, Node, PASSWORD, log_in, node};
use super::operator::{Application, LOSE_DISK, Mode, WAIT, rotate, wait_for_groups};
use super::pages::{assert_output, config, cutover, step, steps};
use super::standalone::start_sentinel;
use crate::cluster::ha::ok;
use crate::cluster::harness::text;
use aikv_testkit::{reference, wait_until};

const NODES: [Node; 3] = [node(1, 7000), node(2, 7000), node(3, 7000)];
pub(super) const SERVICE: [Node; 3] = [node(1, 6379), node(2, 6379), node(3, 6379)];
const REDIS: Node = node(11, 6379);

fn set_up_machine(machines: &Machines, machine: u8, more_toml: &str) {
    let [_, start, _] = steps("Set up three machines");
    machines.start_standalone(machine, "");
    machines.configure(machine, &format!("{}\n{more_toml}", config("toml", "Set up three machines")));
    machines.run(machine, start);
}

pub(super) fn set_up_cluster(more_toml: &str) -> Machines {
    let machines = Machines::new();
    let [create_secret, _, status] = steps("Set up three machines");
    machines.run(1, create_secret);
    for machine in 1..=3 {
        set_up_machine(&machines, machine, more_toml);
    }
    assert_output("Set up three machines", &machines.run(1, status));
    machines
}

fn is_leader(machines: &Machines, machine: u8) -> bool {
    machines.reports(node(machine, 7000), "INFO replication", "role:master")
}

fn leader_last(machines: &Machines) -> [u8; 3] {
    let mut order = [1, 2, 3];
    wait_until("a leader", || {
        order.rotate_left(1);
        is_leader(machines, order[2])
    });
    order
}

#[test]
#[ignore = "needs redis-cli, openssl"]
fn leader_crashes_and_hands_over_as_written() {
    let machines = &set_up_cluster("");
    let mut application = Application::new(machines, &SERVICE);
    application.write_during(|| {
        machines.run(1, step("Keep an off-site replica"));
        let [crash, read] = steps("Try a crash");
        machines.run(leader_last(machines)[2], crash);
        assert_output("Try a crash", &machines.run(1, read));

        let [_, _, leader] = leader_last(machines);
        assert_output("Planned leader changes", &machines.run(1, step("Planned leader changes")));
        wait_until("another leader", || leader_last(machines)[2] != leader);
        for machine in leader_last(machines) {
            machines.run(machine, step("Upgrade or restart the nodes"));
        }
    });
    application.check_keys();
}

#[test]
#[ignore = "needs redis-cli, openssl"]
fn cluster_grows_shrinks_recovers_and_rotates_as_written() {
    let machines = &set_up_cluster("");
    let mut application = Application::new(machines, &SERVICE);
    application.write_during(|| grow_and_shrink(machines));
    lose_majority(machines);
    application.write_during(|| {
        let output = machines.run(1, step("Recover from the loss of a majority"));
        assert_output("Recover from the loss of a majority", &output);
        machines.run(2, "systemctl restart aikv");
        machines.run(3, step("Replace a node"));
    });
    start_from_rdb_file(machines);
    application.write_during(|| rotate(machines, Mode::Ha, &NODES));
    application.check_keys();
}

#[test]
#[ignore = "needs redis-cli, openssl"]
fn restarted_node_without_a_majority_is_recovered_as_written_and_not_by_a_deleted_user() {
    let machines = &set_up_cluster("");
    Application::new(machines, &SERVICE).assert_reply("SET kept value", "OK");
    machines.run(1, "for user in app leaver; do redis-cli -e ACL SETUSER $user on '>word' '~*' +@all; done");
    machines
        .run(1, "until grep -q leaver /var/lib/aikv/cluster/users; do sleep 0.1; done; systemctl stop aikv");
    machines.run(2, "until redis-cli -e -h db-2 ACL DELUSER leaver >/dev/null 2>&1; do sleep 0.1; done");
    for machine in [2, 3] {
        machines.run(machine, LOSE_DISK);
    }
    machines.run(1, "systemctl start aikv");
    let [status, _] = steps("Diagnose an outage");
    machines.run(1, &format!("! {status}"));
    let mut leaver = log_in(machines.address(NODES[0])).expect("a running node");
    assert_eq!(leaver.line("AUTH leaver word"), ok());
    for line in ["KEYS *", "CONFIG SET cluster-ignore-replicated-acl yes", "CLUSTER FAILOVER TAKEOVER"] {
        leaver.line(line).assert_error("LOADING");
    }

    let [revoke, resume] = steps("Revoke a user without a majority").map(|it| it.replace(" app", " leaver"));
    machines.run(1, &revoke);
    machines.run(1, step("Recover from the loss of a majority"));
    machines.run(2, "systemctl restart aikv");
    machines.run(3, step("Replace a node"));
    machines.run(1, &resume);
    let accepts = |node: &Node, user: &str| machines.command(*node, &format!("AUTH {user} word")) == ok();
    wait_until("the users", || NODES.iter().all(|node| accepts(node, "app") && !accepts(node, "leaver")));
    Application::new(machines, &SERVICE).assert_reply("GET kept", "value");
}

#[test]
#[ignore = "needs redis-cli, openssl"]
fn shard_whose_copies_were_all_set_aside_continues_as_written() {
    let machines = &set_up_cluster("");
    let application = Application::new(machines, &SERVICE);
    application.assert_reply("SET before damage", "OK");
    application.assert_reply("SET last precious", "OK");
    let find_log = "grep -l precious /var/lib/aikv/cluster/*/log.*";
    for machine in 1..=3 {
        machines.run(machine, &format!("until {find_log}; do sleep 0.1; done"));
    }
    for machine in 1..=3 {
        machines.run(machine, &format!("systemctl stop aikv && sed -i s/precious/damaged!/ $({find_log})"));
    }
    for machine in 1..=3 {
        machines.run(machine, "systemctl start aikv");
    }
    let message = machines.run(1, "until grep -h 'Fetching the log' /var/log/aikv/*; do sleep 0.1; done");
    let pattern =
        regex::Regex::new(r"cluster/([^/]+)/(log\.(\d+)\S+): the WAL record at offset (\d+)").unwrap();
    let [member, log, number, offset] = pattern.captures(&message).expect(&message).extract().1;

    let [put_back, take_over] = steps("If every copy was set aside");
    machines.run(1, &put_back.replace("MEMBER", member));
    let truncate = format!(
        "cd /var/lib/aikv/cluster && rm clean-stop && cd {member} && truncate -s {offset} {log} && \
         ls log.* | awk -F. '$2 > {number}' | xargs rm -f"
    );
    machines.run(1, &truncate);
    machines.run(1, take_over);
    application.assert_reply("GET before", "damage");
}

fn grow_and_shrink(machines: &Machines) {
    for machine in [4, 5] {
        set_up_machine(machines, machine, "");
        machines.run(machine, WAIT);
    }
    wait_for_groups(machines, 2, " voters=5 ");
    for machine in [5, 4] {
        if is_leader(machines, machine) {
            machines.run(1, step("Planned leader changes"));
        }
        machines.run(machine, step("Add or remove nodes"));
    }
    wait_for_groups(machines, 2, " voters=3 ");
}

fn lose_majority(machines: &Machines) {
    wait_until("the survivor to have all writes", || {
        let keys = machines.run(1, "redis-cli --raw DBSIZE");
        machines.reports(NODES[0], "INFO keyspace", &format!("keys={},", keys.trim()))
    });
    for machine in [2, 3] {
        machines.run(machine, LOSE_DISK);
    }
    wait_until("the outage", || machines.reports(NODES[0], "INFO raft", "raft_has_leader:0"));
    wait_until("both groups to miss both nodes", || {
        let groups = text(machines.command(NODES[0], "CLUSTER RAFT"));
        groups.matches("voter unreachable").count() == 4 && groups.matches("leader=-").count() == 2
    });
    let [status, _] = steps("Diagnose an outage");
    assert_output("Diagnose an outage", &machines.run(1, &format!("! {status}")));
}

fn start_from_rdb_file(machines: &Machines) {
    let [first, others] = steps("Start an HA cluster from an RDB file");
    // A damaged backup must not replace the cluster.
    machines.run(1, &format!("echo REDIS0011 > backup.rdb\n! ({first})"));
    machines.run(1, "test ! -e /var/lib/aikv.old && is_running aikv");

    machines.run(1, &format!("redis-cli --rdb backup.rdb\n{first}"));
    for machine in [2, 3] {
        machines.run(machine, others);
    }
    for machine in 1..=3 {
        machines.run(machine, "test -d /var/lib/aikv.old/cluster && systemctl start aikv");
    }
    machines.run(1, WAIT);
}

#[test]
#[ignore = "needs redis-8, redis-cli, openssl"]
fn data_moves_from_redis_into_ha_mode_and_back_as_written() {
    move_into_ha_mode_and_back(&reference("redis-8"));
}

#[test]
#[ignore = "needs redis-cli, openssl"]
fn data_moves_from_standalone_aikv_into_ha_mode_and_back_as_written() {
    move_into_ha_mode_and_back("aikv");
}

/// Starts `program` without data, as the service `redis-server`.
fn start_redis(machines: &Machines, machine: u8, program: &str, more_lines: &str) {
    let lines = format!("bind 0.0.0.0\nport 6379\nrequirepass {PASSWORD}\nrepl-diskless-sync-delay 0");
    machines.write(machine, "etc/redis/redis.conf", &format!("{lines}\n{more_lines}\n"));
    machines.run(machine, &format!("rm -f $ROOT/dump.rdb; REDIS='{program}' systemctl start redis-server"));
}

fn move_into_ha_mode_and_back(program: &str) {
    let machines = &set_up_cluster(config("toml", "Set up a standby"));
    start_redis(machines, REDIS.machine, program, "");
    machines.run(REDIS.machine, "redis-cli -n 5 SET other 1");
    let mut application = Application::new(machines, &[REDIS]);
    assert!(application.write_key());
    let output = application.write_during(|| {
        let [follow, switch, disable] = steps("Migrate to HA mode");
        machines.run(REDIS.machine, &format!("{follow}\n{switch} --yes\n{disable}"))
    });
    assert_output("Migrate to HA mode", &output);
    application.switch_to(&SERVICE);
    application.check_keys();

    start_redis(machines, REDIS.machine, program, "");
    application.write_during(|| go_back(machines));
    application.switch_to(&[REDIS]);
    application.check_keys();
    assert_eq!(machines.run(REDIS.machine, "redis-cli -n 5 INCR other").trim(), "(integer) 2");
}

fn go_back(machines: &Machines) {
    let [replicate, pause, compare, stop] = steps("Go back to Redis");
    machines.run(1, replicate);
    wait_until("the replica", || machines.reports(REDIS, "INFO replication", "master_link_status:up"));
    machines.run(1, pause);
    wait_until("equal offsets", || {
        let output = machines.run(1, compare);
        let lines: Vec<&str> = output.lines().collect();
        lines[..2] == lines[2..]
    });
    let mut stop = stop.to_owned();
    for (name, machine) in ["FOLLOWER_1", "FOLLOWER_2", "LEADER"].into_iter().zip(leader_last(machines)) {
        stop = stop.replace(name, &format!("db-{machine}"));
    }
    machines.run(1, &stop);
}

/// Takes a number and the Sentinel addresses. Adds the next 30 numbers to a set, and checks that it has the
/// earlier ones too. With `KILL`, kills the master in the middle.
const SENTINEL_CLIENT: &str = "
import os, redis, sys, time
login = {'password': os.environ['REDISCLI_AUTH']}
sentinels = [tuple(address.split(':')) for address in sys.argv[2:]]
master = redis.Sentinel(sentinels, sentinel_kwargs=login, **login).master_for('mymaster')
first = int(sys.argv[1])
for number in range(first, first + 30):
    if number == first + 15 and 'KILL' in os.environ:
        os.kill(master.info()['process_id'], 9)
    while True:
        try:
            master.sadd('numbers', number)
            break
        except redis.ConnectionError:
            time.sleep(0.1)
assert master.scard('numbers') == first + 30
";

#[test]
#[ignore = "needs redis-8, redis-cli, openssl, redis-py"]
fn application_moves_from_sentinel_as_written_and_survives_a_crash() {
    let (machines, redis) = (&set_up_cluster(config("toml", "Open the Sentinel port")), reference("redis-8"));
    start_redis(machines, REDIS.machine, &redis, "");
    for machine in [12, 13] {
        start_redis(machines, machine, &redis, &format!("masterauth {PASSWORD}\nreplicaof redis-1 6379"));
    }
    machines.run(REDIS.machine, "until redis-cli INFO | grep -q slave1.*online; do sleep 0.1; done");
    for machine in 11..=13 {
        start_sentinel(machines, machine, "redis-1");
        wait_until("the Sentinel", || machines.reports(node(machine, 26379), "INFO", "slaves=2"));
    }
    machines.write(1, "app.py", SENTINEL_CLIENT);
    machines.run(1, "/usr/bin/python3 $ROOT/app.py 0 redis-1:26379 redis-2:26379 redis-3:26379");
    assert_output("Open the Sentinel port", &machines.run(1, step("Open the Sentinel port")));

    let mut application = Application::new(machines, &[REDIS]);
    application.write_during(|| {
        let [set_priorities, disable] = steps("Move the data");
        machines.run(1, set_priorities);
        machines.run(1, &cutover("redis-1:6379", "db-1:6379"));
        for machine in 11..=13 {
            machines.run(machine, disable);
        }
    });
    machines.run(1, "KILL=1 /usr/bin/python3 $ROOT/app.py 30 db-1:26379 db-2:26379 db-3:26379");
    application.switch_to(&SERVICE);
    application.check_keys();
}
