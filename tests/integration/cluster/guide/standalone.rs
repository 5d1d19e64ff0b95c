//! The procedures for standalone servers: TLS, replication and Sentinel.

use super::machines::{Machines, node};
use super::operator::Application;
use super::pages::{assert_output, config, step, steps};
use aikv_testkit::{reference, wait_until};

#[test]
#[ignore = "needs redis-cli, openssl"]
fn tls_works_as_written() {
    let machines = Machines::new();
    machines.start_standalone(1, "");
    machines.run(1, step("Create certificates"));
    let [install, ping] = steps("Enable TLS");
    machines.run(1, install);
    machines.start_standalone(1, config("toml", "Enable TLS"));
    assert_output("Enable TLS", &machines.run(1, ping));
    assert_output("Authenticate clients", &machines.run(1, step("Authenticate clients")));
}

#[test]
#[ignore = "needs redis-cli"]
fn replica_takes_over_as_written() {
    let machines = Machines::new();
    for machine in [1, 2] {
        machines.start_standalone(machine, "");
    }
    let mut application = Application::new(&machines, &[node(1, 6379)]);
    assert!(application.write_key());
    assert_output("Set up a replica", &machines.run(2, step("Set up a replica")));
    wait_until("the replica", || machines.reports(node(1, 6379), "INFO replication", "state=online"));
    machines.run(1, step("Switching roles"));
    wait_until("the failover", || machines.reports(node(2, 6379), "ROLE", "master"));
    application.switch_to(&[node(2, 6379)]);
    application.check_keys();
}

pub fn start_sentinel(machines: &Machines, machine: u8, primary: &str) {
    let lines = config("conf", "Set up Sentinel").replace("10.0.0.1", primary);
    machines.write(machine, "etc/redis/sentinel.conf", &format!("port 26379\n{lines}\n"));
    machines.run(machine, &format!("REDIS='{}' systemctl start redis-sentinel", reference("redis-8")));
}

#[test]
#[ignore = "needs redis-8, redis-cli"]
fn sentinels_find_each_other_as_written() {
    let machines = Machines::new();
    machines.start_standalone(1, "");
    for machine in 1..=3 {
        start_sentinel(&machines, machine, "db-1");
    }
    wait_until("the Sentinels", || machines.reports(node(1, 26379), "INFO", "sentinels=3"));
    assert_output("Set up Sentinel", &machines.run(1, step("Set up Sentinel")));
}
