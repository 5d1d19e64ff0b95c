//! The drill with a standby cluster.

use super::ha::{SERVICE as EAST, set_up_cluster};
use super::machines::{Machines, Node, node};
use super::operator::{Application, CRASH, WAIT};
use super::pages::{assert_output, config, step, steps};
use aikv_testkit::Reply;

const WEST: [Node; 3] = [node(11, 6379), node(12, 6379), node(13, 6379)];

fn set_up_regions() -> Machines {
    let replication = config("toml", "Set up a standby");
    let machines = set_up_cluster(replication);
    let [create_secret, start, _] = steps("Set up three machines");
    let toml = config("toml", "Set up three machines").replace("db-", "db-1");
    machines.run(11, create_secret);
    for Node { machine, .. } in WEST {
        machines.configure(machine, &format!("{toml}\n{replication}"));
        machines.run(machine, start);
    }
    machines.run(11, WAIT);
    machines
}

#[test]
#[ignore = "needs redis-cli, openssl"]
fn region_is_switched_lost_and_brought_back_as_written() {
    let machines = &set_up_regions();
    let [demote, replace, switch_back] = steps("Bring the old region back");
    let [switch_over, switch_back] = [step("Switch over"), switch_back].map(|step| format!("{step} --yes"));
    let mut application = Application::new(machines, &EAST);
    assert!(application.write_key());
    application.write_during(|| {
        assert_output("Set up a standby", &machines.run(1, step("Set up a standby")));
        assert_output("Switch over", &machines.run(1, &switch_over));
        machines.run(1, &switch_back);
    });

    let wait = "printf 'SET last write\\nWAIT 3 60000\\n' | redis-cli";
    assert!(machines.run(1, wait).contains('3'));
    for Node { machine, .. } in EAST {
        machines.run(machine, CRASH);
    }
    machines.run(11, step("Promote the standby"));
    application.switch_to(&WEST);
    application.check_keys();

    for Node { machine, .. } in EAST {
        machines.run(machine, "systemctl start aikv");
    }
    machines.run(1, &format!("{WAIT} && redis-cli -e SET stray write"));
    application.write_during(|| {
        machines.run(1, &format!("{demote}\n{WAIT}\n{replace}\n{switch_back}"));
        machines.run(1, step("Size the backlog"));
    });
    application.switch_to(&EAST);
    application.check_keys();
    assert_eq!(machines.command(EAST[0], "EXISTS stray"), Reply::Int(0));
    machines.run(1, "aikv import old-east --to db-1:6379 --match stray");
    application.assert_reply("GET stray", "write");
}
