//! The tools, the warnings and the metrics around a standby cluster.

use super::{ServiceCluster, ok, text};
use crate::{AIKV, start};
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, http_get, wait_until};
use std::process::Command;

const ARGS: &[&str] = &["--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "1"];

/// Runs `aikv`, and checks its exit status and a part of its output.
#[track_caller]
fn expect(line: &str, succeeds: bool, part: &str) {
    let output = Command::new(AIKV).args(line.split(' ')).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success() == succeeds && printed.contains(part), "{line}: {printed}");
}

fn address(service: &ServiceCluster) -> String {
    format!("127.0.0.1:{}", service.service_ports[0])
}

fn replicaof(address: &str) -> String {
    format!("REPLICAOF {}", address.replace(':', " "))
}

fn follow(standby: &ServiceCluster, source: &str) -> Client {
    let mut client = standby.connect(0);
    assert_eq!(client.line(&replicaof(source)), ok());
    expect(&format!("status {} --wait-standby 60", address(standby)), true, "streaming. Has the writes");
    client
}

fn wait_for_users_warning(client: &mut Client, is_raised: bool) {
    wait_until("the warning", || {
        text(client.line("INFO health")).contains("standby_users_differ") == is_raised
    });
}

fn wait_for_backlog(service: &ServiceCluster, is_extended: bool) {
    let has_size = |index| (service.info(index, "repl_backlog_size") != "1048576") == is_extended;
    wait_until("the backlog", || (0..3).all(has_size));
}

#[test]
fn switchover_checks_its_sides_and_continues_an_interrupted_run() {
    let (east, west) = (ServiceCluster::start(ARGS), ServiceCluster::start(ARGS));
    let (from, to) = (address(&east), address(&west));
    let switch = format!("switchover {from} --to {to} --yes");
    expect(&switch, false, "is no standby");
    expect(&format!("status {to} --wait-standby 60"), false, "not a standby");
    let (mut old, mut new) = (east.connect(0), follow(&west, &from));
    let other = start("");
    expect(&format!("switchover 127.0.0.1:{} --to {to} --yes", other.port), false, "which is not");
    expect(&format!("switchover {from} --to {to}"), false, "Add --yes");

    assert_eq!(new.line("ACL SETUSER app on >other"), ok());
    wait_for_users_warning(&mut new, true);
    expect(&switch, false, "The user 'app' differs");
    assert_eq!(old.line("ACL SETUSER app on >secret"), ok());
    wait_for_users_warning(&mut new, false);

    // An earlier run has demoted the source, and a later one finds the work done.
    assert_eq!([old.line("SET last write"), old.line(&replicaof(&to))], [ok(), ok()]);
    expect(&format!("switchover {to} --to {from} --yes"), false, "is itself a copy");
    for _ in 0..2 {
        expect(&switch, true, "is its standby, and is streaming");
    }
    assert_eq!(text(new.line("GETDEL last")), "write");
    old.line("SET last write").assert_error("READONLY");
    assert_eq!(new.info("sync_full"), "0");
}

#[test]
fn switchover_refuses_a_target_that_would_evict_unless_that_is_allowed() {
    let (source, standby) = (start(&ARGS.join(" ")), ServiceCluster::start(ARGS));
    let from = format!("127.0.0.1:{}", source.port);
    let (mut old, mut new) = (source.connect(), follow(&standby, &from));
    assert_eq!(new.line("CONFIG SET maxmemory 12mb maxmemory-policy allkeys-lru"), ok());
    for number in 0..16 {
        old.line(&format!("SETRANGE key{number} 1000000 x"));
    }
    let switch = format!("switchover {from} --to {} --yes", address(&standby));
    expect(&switch, false, "The data does not fit");
    assert_eq!((old.line("SET key0 v"), new.info("role")), (ok(), "slave".to_owned()));
    expect(&format!("{switch} --allow-eviction"), true, "may evict some keys");
}

#[test]
fn interrupted_switchover_promotes_no_other_standby() {
    let [east, west, north] = [(); 3].map(|()| ServiceCluster::start(ARGS));
    let (from, chosen, other) = (address(&east), address(&west), address(&north));
    let mut standbys = [follow(&west, &from), follow(&north, &from)];
    assert_eq!(east.connect(0).line(&replicaof(&chosen)), ok());
    expect(&format!("switchover {from} --to {other} --yes"), false, "is already a standby of");
    expect(&format!("switchover {from} --to {chosen} --yes"), true, "takes the writes now");
    assert_eq!(standbys[0].line("SET key 1"), ok());
    standbys[1].line("SET key 1").assert_error("READONLY");
}

#[test]
fn all_members_of_a_source_extend_their_backlog_unless_its_size_is_set() {
    let (mut east, west) = (ServiceCluster::start(ARGS), ServiceCluster::start(ARGS));
    wait_for_backlog(&east, false);
    assert_eq!(follow(&west, &address(&east)).line("REPLICAOF NO ONE"), ok());
    let follower = (east.hand_over() + 1) % 3;
    east.cluster.nodes[follower].kill();
    east.restart(follower, &[]);
    wait_for_backlog(&east, true);
    for (change, is_extended) in [("SET repl-backlog-size 1mb", false), ("UNSET repl-backlog-size", true)] {
        assert_eq!(east.connect(0).line(&format!("CONFIG {change}")), ok());
        wait_for_backlog(&east, is_extended);
    }
}

#[test]
fn standby_of_a_standalone_server_is_backed_up_and_watched_but_not_written() {
    let (source, metrics_ports) = (start(&ARGS.join(" ")), [(); 3].map(|()| free_port()));
    let standby =
        ServiceCluster::start_with(|index| vec!["--metrics-port".into(), metrics_ports[index].to_string()]);
    let (from, to) = (format!("127.0.0.1:{}", source.port), address(&standby));
    assert_eq!(source.connect().line("SET key value"), ok());
    let mut client = follow(&standby, &from);
    wait_until("the metrics", || {
        let page = http_get(metrics_ports[standby.leader(&[0, 1, 2])], "/metrics");
        page.contains("aikv_standby_state{state=\"streaming\"} 1")
            && page.contains("aikv_standby_copy_age_seconds")
    });
    let dir = tempfile::tempdir().unwrap();
    let backups = dir.path().display();
    expect(&format!("backup {to} --to {backups}"), true, "1 key");
    let node_ports = standby.cluster.nodes.iter().map(|node| format!("127.0.0.1:{}", node.port));
    for target in node_ports.chain([to.clone()]) {
        expect(&format!("import {from} --to {target}"), false, "is a standby cluster");
        expect(&format!("restore {backups} --to {target} --yes"), false, "is a standby cluster");
        expect(&format!("undo {target} --yes"), false, "is a standby cluster");
    }
    expect(&format!("switchover {from} --to {to} --yes"), true, "stop and disable");
    assert_eq!(text(client.line("GETDEL key")), "value");
    wait_until("the pause", || text(source.connect().line("INFO health")).contains("clients_paused"));
}
