//! The users and options of shards with default settings.

use super::ha::ok;
use super::harness::Cluster;
use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::process::Command;

#[test]
fn commands_for_every_node_work_before_and_after_forming_and_one_deletion_reaches_all() {
    let cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    let send_to_all = |word: &str| {
        for node in 0..3 {
            cluster.run_ok(node, &format!("ACL SETUSER app on >{word} +@all"));
            cluster.run_ok(node, &format!("CONFIG SET masterauth {word} maxmemory-policy allkeys-lru"));
            assert!(cluster.run(node, "CONFIG GET masterauth").text().contains(word));
        }
    };
    let logins =
        |word: &str| (0..3).filter(|node| cluster.run(*node, &format!("AUTH app {word}")) == ok()).count();
    send_to_all("before");
    cluster.meet();
    cluster.assign_slots(3);
    send_to_all("after");
    assert_eq!(["before", "after"].map(logins), [3, 3]);

    cluster.run_ok(0, "CONFIG SET masterauth own slowlog-max-len 7");
    wait_until("the option", || cluster.run(2, "CONFIG GET slowlog-max-len").text().contains('7'));
    assert!(cluster.run(2, "CONFIG GET masterauth").text().contains("after"));
    assert_eq!(cluster.run(1, "ACL DELUSER app"), Reply::Int(1));
    wait_until("the deletion", || logins("after") == 0);
}

#[test]
fn shards_refuse_to_change_a_password_from_the_environment() {
    let (dir, port) = (tempfile::tempdir().expect("create a temporary directory"), free_port());
    let mut command = Command::new(AIKV);
    command.args(["--cluster-enabled", "yes", "--port", &port.to_string()]);
    command.args(["--cluster-port", &free_port().to_string()]);
    command.env("AIKV_REQUIREPASS", "old").env("AIKV_SECOND_PASSWORD", "new");
    let node = ServerProcess::spawn(&mut command, dir.path(), port);
    wait_until("the start", || ServerProcess::try_connect(port).is_some());
    let mut client = node.connect();
    assert_eq!(client.line("AUTH new"), ok());
    for line in ["CONFIG SET requirepass new", "ACL SETUSER default <old", "ACL SETUSER default reset"] {
        client.line(line).assert_error("second-password");
    }
    for line in ["CONFIG SET requirepass old", "ACL SETUSER default resetpass >new >old -keys", "AUTH old"] {
        assert_eq!(client.line(line), ok());
    }
}
