//! Users and databases in the replicated state: the log, snapshots and restarts.

use super::{ServiceCluster, ok};
use crate::AIKV;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::path::Path;
use std::process::Command;

const PASSWORD: &str = "never-in-a-file";

fn has_text(dir: &Path, text: &str) -> bool {
    std::fs::read_dir(dir).expect("read the directory").flatten().map(|entry| entry.path()).any(|path| {
        let contains = |bytes: Vec<u8>| bytes.windows(text.len()).any(|window| window == text.as_bytes());
        if path.is_dir() { has_text(&path, text) } else { std::fs::read(&path).is_ok_and(contains) }
    })
}

/// Starts a cluster whose nodes each have an ACL file with the users `revoked` and `kept`.
fn start_with_acl_files(dir: &Path) -> ServiceCluster {
    ServiceCluster::start_with(|index| {
        let path = dir.join(format!("{index}.acl"));
        std::fs::write(&path, "user revoked on nopass +ping\nuser kept on nopass +ping\n").expect("write");
        ["--aclfile", &path.display().to_string(), "--enable-debug-command", "yes"]
            .map(str::to_owned)
            .to_vec()
    })
}

fn wait_for_reply(service: &ServiceCluster, index: usize, line: &str, expected: &Reply) {
    wait_until(&format!("{line} on node {index}"), || service.cluster.run(index, line) == *expected);
}

#[test]
fn users_and_selected_database_survive_failover_snapshot_restart_and_an_empty_disk() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut service = start_with_acl_files(dir.path());
    let mut client = service.connect(1);
    assert_eq!(client.line(&format!("ACL SETUSER app on >{PASSWORD} ~app:* +@read (+set ~log:*)")), ok());
    assert_eq!(client.line("ACL DELUSER revoked"), Reply::Int(1));
    let users = client.line("ACL LIST");
    for index in 0..3 {
        wait_for_reply(&service, index, "ACL LIST", &users);
    }
    assert!(has_text(service.cluster.dirs[2].path(), "~app:*"), "the log has the user");
    assert!(!service.cluster.dirs.iter().any(|dir| has_text(dir.path(), PASSWORD)));

    // The snapshot also carries the options and scripts, and its keys are loaded under those options.
    assert_eq!(client.line("CONFIG SET set-max-listpack-entries 1"), ok());
    assert_eq!(client.line("SADD set a b"), Reply::Int(2));
    let sha = super::text(client.call(&[
        b"SCRIPT",
        b"LOAD",
        b"-- \xff\nreturn redis.call('OBJECT', 'ENCODING', 'set')",
    ]));

    // Only the first of the following log entries contains a SELECT, and a snapshot replaces that entry. The
    // later writes must still go to database 7.
    assert_eq!(client.line("SELECT 7"), ok());
    let snapshots = |index: usize| service.info(index, "raft_snapshots_saved");
    let (before, value) = ([0, 1, 2].map(snapshots), vec![b'x'; 1 << 20]);
    for _ in 0..66 {
        assert_eq!(client.call(&[b"SET", b"big", &value]), ok());
    }
    wait_until("the snapshots", || (0..3).all(|index| snapshots(index) != before[index]));
    for line in ["SET after snapshot", "ACL SETUSER late on nopass"] {
        assert_eq!(client.line(line), ok());
    }
    let (users, digest) = (client.line("ACL LIST"), client.line("DEBUG DIGEST"));
    for node in &mut service.cluster.nodes {
        node.kill();
    }
    std::fs::remove_dir_all(service.cluster.dirs[0].path().join("cluster")).expect("wipe a node");
    for index in 0..3 {
        service.restart(index, &[]);
    }
    for index in 0..3 {
        wait_for_reply(&service, index, "DEBUG DIGEST", &digest);
        wait_for_reply(&service, index, "ACL LIST", &users);
        wait_for_reply(&service, index, &format!("SCRIPT EXISTS {sha}"), &Reply::Array(vec![Reply::Int(1)]));
        assert!(service.info(index, "replicated_options").contains("set-max-listpack-entries"));
    }
    let mut client = service.connect(0);
    assert_eq!(client.line(&format!("EVALSHA {sha} 0")), Reply::Text("hashtable".into()));
    client.line("AUTH revoked any").assert_error("WRONGPASS");
    assert_eq!(client.line(&format!("AUTH app {PASSWORD}")), ok());
}

#[test]
fn replicated_users_override_the_acl_file_until_they_are_unset() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut service = start_with_acl_files(dir.path());
    let names = |names: &[&str]| Reply::Array(names.iter().map(|name| Reply::Text((*name).into())).collect());
    let follower = (service.leader(&[0, 1, 2]) + 1) % 3;
    let mut client = service.connect(follower);
    assert_eq!((client.line("ACL DELUSER revoked"), client.line("ACL SETUSER app")), (Reply::Int(1), ok()));
    let changed = names(&["app", "default", "kept"]);
    wait_for_reply(&service, follower, "ACL USERS", &changed);
    // An ACL change on a node port is not replicated. ACL LOAD on that port does not bring back a
    // revoked user.
    service.cluster.run_ok(follower, "ACL SETUSER local");
    assert_eq!(client.line("ACL USERS"), changed);
    service.cluster.run(follower, "ACL LOAD").assert_error("'app', 'revoked'");
    service.cluster.run(follower, "ACL DELUSER local");
    assert_eq!(service.cluster.run(follower, "ACL USERS"), changed);
    service.cluster.run(follower, "ACL UNSET app").assert_error("only on the service port");
    assert_eq!(client.line("ACL UNSET app revoked"), ok());
    wait_for_reply(&service, follower, "ACL USERS", &names(&["default", "kept", "revoked"]));

    assert_eq!(client.line(&format!("CONFIG SET requirepass {PASSWORD}")), ok());
    assert_eq!(client.line("SET key value"), ok());
    wait_until("the password", || matches!(service.cluster.run(follower, "PING"), Reply::Error(_)));
    assert!(!service.cluster.dirs.iter().any(|dir| has_text(dir.path(), PASSWORD)));
    // The procedure for a lost password.
    service.cluster.nodes[follower].kill();
    service.restart(follower, &["--cluster-ignore-replicated-acl", "yes"]);
    wait_for_reply(&service, follower, "DBSIZE", &Reply::Int(1));
    wait_until("the failover", || {
        service.cluster.run(follower, "CLUSTER FAILOVER");
        service.info(follower, "service_state") == "serving"
    });
    assert_eq!(service.connect(follower).line("ACL SETUSER default nopass"), ok());
    for index in 0..3 {
        wait_for_reply(&service, index, "PING", &Reply::Text("PONG".into()));
    }
}

#[test]
fn old_deletions_are_forgotten_unless_a_file_declares_the_user() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut service = start_with_acl_files(dir.path());
    let leader = service.leader(&[0, 1, 2]);
    let (node, mut client) = ((leader + 1) % 3, service.connect(leader));
    assert_eq!(client.line("ACL SETUSER saved on nopass"), ok());
    wait_for_reply(&service, node, "ACL USERS", &client.line("ACL USERS"));
    service.cluster.run_ok(node, "ACL SAVE");
    let names: String = (0..1100).map(|i| format!(" lease-{i}")).collect();
    assert_eq!(client.line("ACL DELUSER revoked saved"), Reply::Int(2));
    assert_eq!(client.line(&format!("ACL DELUSER{names}")), Reply::Int(0));
    let path = service.cluster.dirs[node].path().join("cluster/users");
    let copy = || std::fs::read_to_string(&path).unwrap_or_default();
    wait_until("the copy", || copy().contains("lease-999"));
    // A change of an option replaces the file, which drops the obsolete lines.
    assert_eq!(client.line("CONFIG SET slowlog-max-len 7"), ok());
    wait_until("the new copy", || copy().contains("slowlog-max-len"));
    assert_eq!(copy().lines().filter(|line| !line.contains("-digests")).count(), 1024 + 2);
    service.cluster.nodes[node].kill();
    assert_eq!(client.line("ACL SETUSER late"), ok());
    service.restart(node, &[]);
    wait_for_reply(&service, node, "ACL USERS", &client.line("ACL USERS"));
}

#[test]
fn requirepass_of_a_new_leader_does_not_describe_the_replicated_password() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut service = start_with_acl_files(dir.path());
    let leader = service.leader(&[0, 1, 2]);
    assert_eq!(service.connect(leader).line(&format!("CONFIG SET requirepass {PASSWORD}")), ok());
    service.cluster.nodes[leader].kill();
    let follower = (leader + 1) % 3;
    let mut client = service.connect(follower);
    assert_eq!((client.line(&format!("AUTH {PASSWORD}")), client.line("ACL LOAD")), (ok(), ok()));
    service.connect(follower).line("GET key").assert_error("NOAUTH");
    assert_eq!(client.call(&[b"CONFIG", b"SET", b"requirepass", b""]), ok());
    assert_eq!(service.connect(follower).line("SET key value"), ok());
}

#[test]
fn restart_does_not_bring_back_a_revoked_password() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut service = start_with_acl_files(dir.path());
    let leader = service.leader(&[0, 1, 2]);
    let (node, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut client = service.connect(leader);
    assert_eq!(client.line("ACL SETUSER revoked off"), ok());
    let copy = service.cluster.dirs[node].path().join("cluster/users");
    wait_until("the copy", || std::fs::read_to_string(&copy).is_ok_and(|text| text.contains("revoked")));
    service.cluster.nodes[node].kill();
    assert_eq!(client.line(&format!("ACL SETUSER kept >{PASSWORD}")), ok());
    for index in &[leader, other] {
        service.cluster.nodes[*index].kill();
    }

    // The node has missed the second change, and cannot catch up on its own.
    service.restart(node, &[]);
    let mut session = service.cluster.nodes[node].connect();
    session.line("AUTH revoked any").assert_error("WRONGPASS");
    assert_eq!(session.line("AUTH kept any"), ok());
    for index in &[leader, other] {
        service.restart(*index, &[]);
    }
    wait_until("the end of the session", || session.try_call(&[b"PING"]).is_none());
    service.cluster.run(node, "AUTH kept any").assert_error("WRONGPASS");
}

#[test]
fn change_of_a_user_or_an_option_is_appended_before_its_reply() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut service = start_with_acl_files(dir.path());
    let leader = service.leader(&[0, 1, 2]);
    let mut client = service.connect(leader);
    let path = service.cluster.dirs[leader].path().join("cluster/users");
    assert_eq!(client.line("ACL SETUSER zoe on nopass"), ok());
    let before = std::fs::read_to_string(&path).expect("read the copy");
    assert_eq!(client.line("ACL SETUSER revoked on"), ok());
    assert_eq!(client.line("ACL DELUSER revoked"), Reply::Int(1));
    assert_eq!(client.line("ACL SETUSER unset on nopass"), ok());
    assert_eq!(client.line("CONFIG SET timeout 900"), ok());
    assert_eq!(client.line("ACL UNSET unset"), ok());
    for index in [leader, (leader + 1) % 3, (leader + 2) % 3] {
        service.cluster.nodes[index].kill();
    }
    let after = std::fs::read_to_string(&path).expect("read the copy");
    assert!(after.starts_with(&before) && after.contains("option-digests timeout "), "{after}");
    service.restart(leader, &[]);
    service.cluster.run(leader, "AUTH unset any").assert_error("WRONGPASS");
    service.cluster.run(leader, "AUTH revoked any").assert_error("WRONGPASS");
    assert_eq!(service.cluster.run(leader, "AUTH zoe any"), ok());
}

#[test]
fn config_unset_removes_the_option_from_the_stored_copy() {
    let service = ServiceCluster::start(&[]);
    let leader = service.leader(&[0, 1, 2]);
    let path = service.cluster.dirs[leader].path().join("cluster/users");
    for (line, is_stored) in [("CONFIG SET timeout 900", true), ("CONFIG UNSET timeout", false)] {
        assert_eq!(service.connect(leader).line(line), ok());
        wait_until(line, || {
            std::fs::read_to_string(&path).is_ok_and(|it| it.contains("timeout") == is_stored)
        });
    }
}

#[test]
fn users_of_a_transaction_are_stored_once() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let service = start_with_acl_files(dir.path());
    let leader = service.leader(&[0, 1, 2]);
    let mut client = service.connect(leader);
    assert_eq!(client.line("MULTI"), ok());
    for number in 0..20 {
        client.line(&format!("ACL SETUSER zoe ~key{number}"));
    }
    client.line("EXEC");
    let path = service.cluster.dirs[leader].path().join("cluster/users");
    let copy = std::fs::read_to_string(path).expect("read the copy");
    assert_eq!(copy.lines().filter(|line| line.starts_with("zoe ")).count(), 1, "{copy}");
}

#[test]
fn password_from_the_environment_wins_and_cannot_be_changed_cluster_wide() {
    let mut service = ServiceCluster::start(&[]);
    let leader = service.leader(&[0, 1, 2]);
    let node = (leader + 1) % 3;
    let mut client = service.connect(leader);
    let copy = service.cluster.dirs[node].path().join("cluster/users");
    // The node writes its copy of the users only after it has caught up. Until then, it closes the sessions
    // of a user whose password or `nopass` is removed.
    let mut wait_for_catch_up = |marker: &str| {
        assert_eq!(client.line(&format!("ACL SETUSER {marker}")), ok());
        wait_until("the copy", || std::fs::read_to_string(&copy).is_ok_and(|text| text.contains(marker)));
    };
    wait_for_catch_up("started");
    assert_eq!(service.connect(leader).line("ACL SETUSER default >replicated -keys"), ok());
    wait_for_reply(&service, node, "AUTH replicated", &ok());
    service.cluster.nodes[node].kill();
    let mut command = Command::new(AIKV);
    command.args(&service.args[node]).env("AIKV_REQUIREPASS", "external");
    let (dir, port) = (service.cluster.dirs[node].path(), service.cluster.nodes[node].port);
    service.cluster.nodes[node] = ServerProcess::spawn(&mut command, dir, port);
    wait_until("the start", || ServerProcess::try_connect(port).is_some());

    wait_for_catch_up("restarted");
    let mut session = service.cluster.nodes[node].connect();
    session.line("AUTH replicated").assert_error("WRONGPASS");
    assert_eq!(session.line("AUTH external"), ok());
    session.line("KEYS *").assert_error("NOPERM");

    assert_eq!(client.line("ACL SETUSER default >later +keys"), ok());
    wait_until("the permission", || session.line("KEYS *") == Reply::Array(Vec::new()));
    service.cluster.run(node, "AUTH later").assert_error("WRONGPASS");

    wait_until("the failover", || session.line("CLUSTER FAILOVER") == ok());
    let mut client = service.connect(node);
    assert_eq!(client.line("AUTH external"), ok());
    for line in ["CONFIG SET hz 20 requirepass new", "ACL SETUSER default >new", "ACL SETUSER default nopass"]
    {
        client.line(line).assert_error("second-password");
    }
    assert_eq!(client.info("configured_hz"), "10");
    for line in ["CONFIG SET requirepass external", "ACL SETUSER default -keys", "AUTH external"] {
        assert_eq!(client.line(line), ok());
    }
}

#[test]
fn uncommitted_acl_change_is_undone() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut service = start_with_acl_files(dir.path());
    let leader = service.leader(&[0, 1, 2]);
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let mut client = service.connect(leader);
    let users = client.line("ACL LIST");
    for index in &followers {
        service.cluster.nodes[*index].kill();
    }
    client.send_raw(b"ACL SETUSER ghost\r\nACL DELUSER kept\r\nCONFIG SET hz 20\r\n");
    assert_eq!(client.read(), None, "the change has no quorum");
    service.cluster.nodes[leader].signal(libc::SIGSTOP);
    for index in &followers {
        service.restart(*index, &[]);
    }
    assert_eq!(service.connect(followers[0]).line("SET key value"), ok());
    service.cluster.nodes[leader].signal(libc::SIGCONT);
    wait_for_reply(&service, leader, "DBSIZE", &Reply::Int(1));
    assert_eq!(service.cluster.run(leader, "ACL LIST"), users);
    assert_eq!(service.info(leader, "configured_hz"), "10");
}

#[test]
fn unset_returns_to_the_configuration_file_as_it_is_now() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let path = dir.path().join("shared.conf");
    let write = |text: &str| std::fs::write(&path, text).expect("write the file");
    write("hz 11\nuser app on >old\nuser removed on >old\n");
    let service = ServiceCluster::start_with(|_| vec!["--include".to_owned(), path.display().to_string()]);
    let mut client = service.connect(0);
    for line in ["CONFIG SET hz 12", "ACL SETUSER app >other", "ACL SETUSER removed >other"] {
        assert_eq!(client.line(line), ok());
    }
    write("hz 13\nuser app on >new\n");
    assert_eq!(["CONFIG UNSET hz", "ACL UNSET app removed"].map(|line| client.line(line)), [ok(), ok()]);
    for index in 0..3 {
        wait_for_reply(&service, index, "ACL GETUSER removed", &Reply::Nil);
        assert_eq!(service.cluster.run(index, "AUTH app new"), ok());
        service.cluster.run(index, "AUTH app old").assert_error("WRONGPASS");
        assert!(service.cluster.run(index, "CONFIG GET hz").text().contains("13"));
    }
}
