//! Administration through the service port: replicated options and scripts, refused commands, and backups.

use super::{ServiceCluster, ok};
use crate::cluster::harness::text;
use aikv_testkit::{Client, Reply, wait_until};

fn option(client: &mut Client, name: &str) -> String {
    let Reply::Array(mut pair) = client.line(&format!("CONFIG GET {name}")) else { panic!("not an array") };
    text(pair.remove(1))
}

#[test]
fn options_and_scripts_survive_a_failover_and_a_restart() {
    let mut service = ServiceCluster::start_with(|index| {
        let line = format!("--maxmemory {}g", index + 1);
        line.split(' ').map(str::to_owned).collect()
    });
    let leader = service.leader(&[0, 1, 2]);
    let mut client = service.connect(leader);
    for line in ["CONFIG SET maxmemory 9g loglevel debug", "FT.CONFIG SET MINPREFIX 3", "BACKUP RECORD"] {
        assert_eq!(client.line(line), ok());
    }
    for line in
        ["SAVE", "BGSAVE", "LASTSAVE", "SHUTDOWN", "CONFIG REWRITE", "DEBUG PANIC", "CONFIG SET hz 5 port 1"]
    {
        client.line(line).assert_error("node port");
    }
    client.line("CONFIG UNSET maxmemory port").assert_error("'port' is not");
    let sha = text(client.line("SCRIPT LOAD return(7)"));
    service.cluster.nodes[leader].kill();
    let mut client = service.connect(service.leader(&[(leader + 1) % 3, (leader + 2) % 3]));
    assert_eq!(client.line(&format!("EVALSHA {sha} 0")), Reply::Int(7));
    assert_eq!(client.info("replicated_options"), "loglevel,maxmemory,search-min-prefix");
    assert_eq!(option(&mut client, "hz"), "10");
    assert_ne!(client.info("last_backup_time"), "0");
    service.restart(leader, &[]);
    for node in &service.cluster.nodes {
        wait_until("the option", || option(&mut node.connect(), "maxmemory") == "9000000000");
        wait_until("the warning", || node.log().contains("CONFIG UNSET maxmemory"));
    }
    assert_eq!(service.connect(leader).line("CONFIG UNSET maxmemory"), ok());
    for (node, gb) in service.cluster.nodes.iter().zip(1..) {
        wait_until("the file's value", || {
            option(&mut node.connect(), "maxmemory") == format!("{gb}000000000")
        });
    }

    assert_eq!(service.connect(leader).line("CONFIG SET requirepass replicated"), ok());
    let copy = service.cluster.dirs[leader].path().join("cluster/users");
    wait_until("the copy", || std::fs::read_to_string(&copy).is_ok_and(|text| text.contains("default")));
    service.cluster.nodes[leader].kill();
    service.restart(leader, &["--requirepass", "configured"]);
    let node = &service.cluster.nodes[leader];
    wait_until("the replicated password", || node.connect().line("AUTH replicated") == ok());
    wait_until("the warning", || {
        node.log().rsplit("AiKv is starting").next().is_some_and(|log| log.contains("run ACL UNSET default"))
    });
    let mut operator = node.connect();
    assert_eq!(operator.line("AUTH replicated"), ok());
    let shown = option(&mut operator, "requirepass");
    assert_eq!(shown, format!("#{}", aikv_sys::util::digest::sha256_hex(b"replicated")));
    assert_eq!(operator.line(&format!("CONFIG SET requirepass {shown}")), ok());
    assert_eq!(operator.line("AUTH replicated"), ok());
}

#[test]
#[ignore = "needs redis-cli"]
fn fetched_backup_is_current_and_leaves_no_rdb_file() {
    let service = ServiceCluster::start(&["--repl-diskless-sync", "no"]);
    let leader = service.leader(&[0, 1, 2]);
    let follower = (leader + 1) % 3;
    let file = |index: usize, name: &str| service.cluster.dirs[index].path().join(name);
    service.cluster.run_ok(follower, "SAVE");
    assert_eq!(service.connect(follower).line("SET tuesday 1"), ok());
    let backup = file(follower, "backup.rdb");
    assert!(matches!(service.connect(leader).line("BGSAVE"), Reply::Error(_)));
    let mut cli = std::process::Command::new("redis-cli");
    cli.args(["-p", &service.service_ports[follower].to_string(), "--rdb"]).arg(&backup);
    assert!(cli.output().expect("redis-cli runs").status.success());
    assert!(String::from_utf8_lossy(&std::fs::read(&backup).expect("the backup")).contains("tuesday"));
    wait_until("the file of the transfer to be moved", || file(leader, "dump.rdb.outdated").exists());
    assert!(!file(leader, "dump.rdb").exists() && file(follower, "dump.rdb").exists());
}
