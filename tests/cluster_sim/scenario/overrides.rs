//! Scenarios in which cluster-wide commands and the nodes' files compete. Each runs in both cluster modes.

use super::liveness::{expect_within, sleep_ms};
use super::operator::{Conn, info_field};
use super::run_in_ha_cluster;
use super::settings::{ask, can_log_in, restart, rules, run_with};
use crate::run_seeds;
use crate::world::faults::Direction;
use crate::world::{World, world};
use aikv_clients::client::PortKind;
use aikv_config::ClusterVersion;
use std::ops::Range;
use tempfile::TempDir;

/// The nodes that a scenario watches. A sharded cluster has one more.
const NODES: Range<usize> = 0..3;
const NO_NODES: [usize; 0] = [];
const ADMIN: &str = "user admin on >admin ~* &* +@all\n";
const APP: &str = "user app on >file";

/// The ACL file of each node.
struct Files(TempDir);

impl Files {
    fn path(&self, idx: usize) -> String {
        self.0.path().join(idx.to_string()).display().to_string()
    }

    fn write(&self, nodes: Range<usize>, users: &str) {
        for idx in nodes {
            std::fs::write(self.path(idx), format!("{ADMIN}{users}")).unwrap();
        }
    }

    /// Restarts a node with its own file and `options`, and waits until it has caught up.
    fn restart(&self, idx: usize, options: &[(&'static str, &'static str)]) {
        let own = [("cluster-wide-settings", "yes"), ("aclfile", self.path(idx).leak())];
        world(|world| world.options = [&own, options].concat());
        restart(idx);
        sleep_ms(3_000);
    }
}

fn start_with_files() -> Files {
    let files = Files(tempfile::tempdir().unwrap());
    files.write(NODES, APP);
    for idx in NODES {
        files.restart(idx, &[]);
    }
    files
}

fn run_in_ha_mode(scenario: fn(&Files)) {
    let start = || {
        scenario(&start_with_files());
        Ok(())
    };
    run_seeds(1, |seed| run_in_ha_cluster(seed, NODES.len(), |_| {}, start));
}

fn run(scenario: fn(&Files)) {
    run_with(&[], || scenario(&start_with_files()));
    run_in_ha_mode(scenario);
}

fn is_ha_mode() -> bool {
    world(|world| world.is_ha_mode)
}

fn ask_as_admin(idx: usize, port: PortKind, line: &str) -> String {
    let conn = Conn::open(idx, port);
    assert_eq!(conn.ask("AUTH admin admin"), "OK");
    conn.ask(line)
}

/// Returns the node that runs the cluster-wide commands.
fn entry_node() -> usize {
    let is_leader =
        |idx: &usize| ask_as_admin(*idx, PortKind::Node, "INFO cluster").contains("state:serving");
    if is_ha_mode() { NODES.into_iter().rfind(is_leader).expect("a leader") } else { 0 }
}

fn other_node() -> usize {
    (entry_node() + 1) % NODES.len()
}

/// Runs a command for the whole cluster.
fn ask_cluster(line: &str) -> String {
    let reply =
        ask_as_admin(entry_node(), if is_ha_mode() { PortKind::Service } else { PortKind::Node }, line);
    sleep_ms(300);
    reply
}

/// Runs a command for one node.
fn ask_node(idx: usize, line: &str) -> String {
    let lines = ["CONFIG SET cluster-wide-settings no", line, "CONFIG SET cluster-wide-settings yes"];
    let [_, reply, _] = lines.map(|line| ask_as_admin(idx, PortKind::Node, line));
    reply
}

fn count_logins(credentials: &str) -> usize {
    NODES.filter(|idx| can_log_in(*idx, credentials)).count()
}

/// Returns the nodes that have a warning with `text`.
fn warning_nodes(text: &str) -> Vec<usize> {
    sleep_ms(1_200);
    NODES.filter(|idx| ask_as_admin(*idx, PortKind::Node, "INFO health").contains(text)).collect()
}

#[test]
fn removal_from_the_files_warns_through_two_restarts_until_the_user_is_unset() {
    run(|files| {
        assert_eq!([ask_cluster("ACL SETUSER app >set"), ask_cluster("CONFIG SET hz 20")], ["OK"; 2]);
        assert_eq!(info_field(1, "replicated_users"), "app");
        files.restart(1, &[]);
        assert_eq!(warning_nodes("edit_overridden"), NO_NODES);
        files.write(NODES, "");
        for _ in 0..2 {
            files.restart(1, &[("hz", "30")]);
            assert_eq!([warning_nodes("ACL UNSET app"), warning_nodes("CONFIG UNSET hz")], [[1]; 2]);
        }
        assert_eq!(count_logins("app set"), 3);
        assert_eq!([ask_cluster("ACL UNSET app"), ask_cluster("CONFIG UNSET hz")], ["OK"; 2]);
        assert!(NODES.into_iter().all(|idx| rules(idx, "app").unwrap().is_empty()));
        assert_eq!(warning_nodes("edit_overridden"), NO_NODES);
        assert!(!ask(1, "INFO cluster").contains("replicated_"));
    });
}

#[test]
fn acl_roles_follow_commands_restarts_and_files_like_users() {
    run(|files| {
        let count_allowed = |command: &str| {
            let line = format!("ACL DRYRUN app {command}");
            NODES.filter(|idx| ask_as_admin(*idx, PortKind::Node, &line) == "OK").count()
        };
        files.write(NODES, "user app on >file role=r\nrole r +ping");
        assert_eq!([ask_cluster("ACL LOAD"), ask_cluster("ACL SETROLE r -ping +time")], ["OK"; 2]);
        assert!(ask_cluster("ACL DELROLE r").contains("is assigned"));
        files.write(NODES, "user app on >file role=r\nrole r +dbsize");
        files.restart(1, &[]);
        assert_eq!(["PING", "TIME", "DBSIZE"].map(count_allowed), [0, 3, 0]);
        assert_eq!(warning_nodes("ACL UNSET 'role r'"), [1]);
        assert_eq!(ask_cluster("ACL LOAD"), "OK");
        assert_eq!(["PING", "TIME", "DBSIZE"].map(count_allowed), [0, 0, 3]);
        assert_eq!(ask_cluster("ACL SETUSER app resetroles"), "OK");
        assert_eq!([ask_cluster("ACL DELROLE r"), ask_cluster("ACL UNSET app")], ["Int(1)", "OK"]);
        assert_eq!(count_allowed("DBSIZE"), 0);
    });
}

#[test]
fn acl_roles_and_newer_commands_enter_no_log_before_cluster_version_7() {
    for is_ha_mode in [false, true] {
        let prepare = |world: &mut World| {
            world.is_ha_mode = is_ha_mode;
            for idx in NODES {
                world.nodes[idx].release = ClusterVersion::V6;
            }
        };
        let scenario = || {
            let files = start_with_files();
            files.write(NODES, "role r\nuser app role=r\nuser default on nopass +@all role=r");
            assert_eq!(ask_cluster("ACL LOAD"), "OK");
            for line in
                ["ACL SETROLE r +get", "ACL DELROLE new", "ACL SETUSER app +get", "CONFIG SET requirepass x"]
            {
                assert!(ask_cluster(line).contains("needs cluster version 7"), "{line}");
            }
            assert_eq!(ask_cluster("ACL SETUSER app resetroles"), "OK");
            for rule in ["-BLESS", "+bless|get", "(~a +sttl)", "-acl|setrole", "+@pathhash"] {
                let reply = ask_cluster(&format!("ACL SETUSER app {rule}"));
                assert!(reply.contains("needs cluster version 7"), "{rule}: {reply}");
            }
            assert_eq!(ask_cluster("ACL SETUSER app +ttl +acl|whoami ~bless +clusterscan"), "OK");
            Ok(())
        };
        run_seeds(1, |seed| run_in_ha_cluster(seed, NODES.len(), prepare, scenario));
    }
}

#[test]
fn load_makes_each_node_read_its_own_file_and_overrides_nothing() {
    run(|files| {
        let (entry, other) = (entry_node(), other_node());
        world(|world| world.isolate(other, Direction::Both));
        sleep_ms(3_000);
        files.write(NODES, "user app on >edited");
        files.write(other..other + 1, "user app on >own");
        assert_eq!(ask_cluster("ACL LOAD"), "OK");
        assert_eq!([count_logins("app edited"), count_logins("app file")], [2, 1]);
        world(World::heal);
        expect_within(10_000, "the missed load", || can_log_in(other, "app own")).unwrap();
        assert!(!ask(entry, "INFO cluster").contains("replicated_"));

        // The replay at a start loads nothing.
        world(|world| world.isolate(other, Direction::Both));
        files.restart(other, &[]);
        files.write(other..other + 1, "invalid");
        world(World::heal);
        sleep_ms(3_000);
        assert_eq!(warning_nodes("users_not_applied"), NO_NODES);

        assert_eq!(ask_cluster("ACL LOAD"), "OK");
        assert!(warning_nodes("ACL LOAD has failed") == [other] && can_log_in(other, "app own"));
        files.write(NODES, "invalid");
        assert!(ask_cluster("ACL LOAD").contains("should start with user"));
        files.write(NODES, "");
        assert_eq!(ask_cluster("ACL LOAD"), "OK");
        assert!(warning_nodes("users_not_applied").is_empty() && count_logins("app edited") == 0);
    });
}

#[test]
fn load_turns_only_an_edit_into_the_new_override() {
    run(|files| {
        assert_eq!(ask_cluster("ACL DELUSER app"), "Int(1)");
        assert!(ask_cluster("ACL LOAD").contains("'app'. To return a user to the file, run ACL UNSET"));
        assert_eq!(count_logins("app file"), 0);
        // The second edit returns to the text that the first load has refused.
        for (users, credentials) in [("user app on >edited", "app edited"), (APP, "app file")] {
            files.write(NODES, users);
            assert_eq!(ask_cluster("ACL LOAD"), "OK");
            assert!(count_logins(credentials) == 3 && warning_nodes("edit_overridden").is_empty());
        }
        let other = other_node();
        files.write(other..other + 1, "");
        assert_eq!(ask_cluster("ACL LOAD"), "OK");
        assert_eq!((count_logins("app file"), warning_nodes("ACL UNSET app")), (3, vec![other]));
        assert_eq!(ask_node(other, "ACL SAVE"), "OK");
        assert_eq!(warning_nodes("edit_overridden"), NO_NODES);
    });
}

#[test]
fn load_changes_nothing_unless_the_users_then_equal_the_file() {
    run(|files| {
        for line in ["ACL SETUSER visitor on >word", "ACL SETUSER blank", "CONFIG SET requirepass shared"] {
            assert_eq!(ask_cluster(line), "OK");
        }
        files.write(NODES, "user app on >edited\nuser blank");
        for reply in [ask_cluster("ACL LOAD"), ask_node(other_node(), "ACL LOAD")] {
            assert!(
                reply.contains("file: 'visitor'. To return a user to the file, run ACL UNSET"),
                "{reply}"
            );
        }
        assert_eq!(["app file", "visitor word"].map(count_logins), [3, 3]);
        assert_eq!([ask_cluster("ACL UNSET visitor"), ask_cluster("ACL LOAD")], ["OK"; 2]);
        assert_eq!(["app edited", "visitor word", "shared"].map(count_logins), [3, 0, 3]);
    });
}

#[test]
fn restarted_node_serves_no_data_until_it_knows_its_users_and_only_its_own_can_recover_it() {
    const READS: [&str; 8] = [
        "KEYS *",
        "CLUSTER GETKEYSINSLOT 0 1",
        "PSYNC ? -1",
        "CONFIG GET requirepass",
        "ACL LIST",
        "SUBSCRIBE news",
        "MONITOR",
        "DBSIZE",
    ];
    const IGNORE: &str = "CONFIG SET cluster-ignore-replicated-acl yes";
    run(|files| {
        // The files have `app` with the same password and no permissions, and `default` without a password.
        for user in ["leaver on >word", "app", "default >shared"] {
            assert_eq!(ask_cluster(&format!("ACL SETUSER {user} allkeys allchannels +@all")), "OK");
        }
        let node = other_node();
        world(|world| world.isolate(node, Direction::Both));
        sleep_ms(3_000);
        assert_eq!(ask_cluster("ACL DELUSER leaver"), "Int(1)");
        files.restart(node, &[]);
        let [leaver, app, default, admin] =
            ["leaver word", "app file", "shared", "admin admin"].map(|login| {
                let conn = Conn::open(node, PortKind::Node);
                assert_eq!([conn.ask(&format!("AUTH {login}")), conn.ask("PING")], ["OK", "PONG"]);
                conn
            });
        let is_refused = |conn: Conn, line: &str| conn.ask(line).contains("LOADING This node does not know");
        for conn in [leaver, app, default, admin] {
            assert_eq!(READS.into_iter().find(|line| !is_refused(conn, line)), None);
            assert!(!conn.ask("INFO bigkeys").contains("Bigkeys"));
        }
        for conn in [leaver, app, default] {
            assert!(is_refused(conn, IGNORE) && is_refused(conn, "CLUSTER FAILOVER TAKEOVER"));
        }
        assert_eq!(admin.ask(IGNORE), "OK");
        assert!(!is_refused(admin, "ACL LIST") && is_refused(leaver, "ACL LIST"));
        assert_eq!(admin.ask("CONFIG SET cluster-ignore-replicated-acl no"), "OK");
        world(World::heal);
        expect_within(10_000, "the users", || !is_refused(app, "ACL LIST")).unwrap();
        // The end of the connection can still be on its way.
        assert_eq!(leaver.ask("ACL LIST"), "closed");
        assert!(!can_log_in(node, "leaver word"));
    });
}

#[test]
fn overridden_user_has_local_changes_only_while_the_cluster_is_ignored() {
    run(|_| {
        let node = other_node();
        assert_eq!(ask_cluster("CONFIG SET requirepass shared"), "OK");
        assert_eq!(
            [ask_node(node, "ACL SETUSER app >local"), ask_cluster("ACL SETUSER app >set")],
            ["OK"; 2]
        );
        for line in ["ACL DELUSER admin app", "ACL SETUSER app off", "CONFIG SET requirepass other"] {
            assert!(ask_node(node, line).contains("ACL UNSET"), "{line}");
        }
        assert_eq!(["app set", "app local", "admin admin", "shared"].map(count_logins), [3, 0, 3, 3]);

        assert_eq!(ask_node(node, "CONFIG SET cluster-ignore-replicated-acl yes"), "OK");
        assert_eq!((count_logins("app set"), warning_nodes("users_not_applied")), (3, vec![node]));
        assert_eq!(
            [ask_node(node, "ACL DELUSER app"), ask_cluster("ACL SETUSER late on >late")],
            ["Int(1)", "OK"]
        );
        assert_eq!(["app set", "late late"].map(count_logins), [2, 2]);
        assert_eq!(ask_node(node, "CONFIG SET cluster-ignore-replicated-acl no"), "OK");
        assert_eq!(["app set", "late late"].map(count_logins), [3, 3]);
    });
}

#[test]
fn first_command_builds_on_the_user_in_effect() {
    run(|_| {
        assert_eq!(ask_node(entry_node(), "ACL SETUSER web on >current"), "OK");
        assert_eq!(ask_cluster("ACL SETUSER web >next"), "OK");
        assert_eq!(["web current", "web next"].map(count_logins), [3, 3]);
    });
}

#[test]
fn unset_leaves_no_node_without_a_password() {
    run(|files| {
        assert_eq!(ask_cluster("CONFIG SET requirepass shared"), "OK");
        assert!(ask_cluster("ACL UNSET app default").contains("no password"));
        let (entry, other) = (entry_node(), other_node());
        files.write(entry..entry + 1, "user default on >own +@all");
        assert_eq!(ask_cluster("ACL UNSET default"), "OK");
        files.restart(other, &[]);
        assert!(can_log_in(entry, "own") && count_logins("shared") == 2 && count_logins("default any") == 0);
        assert_eq!(warning_nodes("despite ACL UNSET").len(), 2);
        assert_eq!(ask_node(other, "ACL SAVE"), "OK");
        assert_eq!(warning_nodes("despite ACL UNSET").len(), 1);
    });
}

/// The leader reloads its snapshot, and so passes through the time before the override and the load.
#[test]
fn undo_of_writes_neither_ends_a_warning_nor_repeats_a_load() {
    run_in_ha_mode(|files| {
        let leader = entry_node();
        assert_eq!([ask_cluster("ACL LOAD"), ask_cluster("ACL SETUSER app >set")], ["OK"; 2]);
        files.write(leader..leader + 1, "");
        files.restart(leader, &[]);
        expect_within(10_000, "the failover", || {
            ask(leader, "CLUSTER FAILOVER");
            ask(leader, "INFO cluster").contains("state:serving")
        })
        .unwrap();
        assert_eq!(ask_node(leader, "ACL SETUSER local on >local"), "OK");
        let writer = Conn::open(leader, PortKind::Service);
        assert_eq!(writer.ask("PING"), "PONG");
        world(|world| world.isolate(leader, Direction::Both));
        writer.send("SET lost 1");
        sleep_ms(5_000);
        world(World::heal);
        sleep_ms(3_000);
        assert_eq!(ask(leader, "DBSIZE"), "Int(0)");
        assert!(warning_nodes("ACL UNSET app") == [leader] && can_log_in(leader, "local local"));
    });
}
