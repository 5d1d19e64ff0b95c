//! `aikv undo`, `aikv restore --until`, and restores of the directory of a node.

use super::{Shell, digest, run_all, send, start};
use crate::cluster::ha::ServiceCluster;
use crate::cluster::harness::Cluster;
use crate::config::check::unprivileged_failure;
use crate::terminal::Terminal;
use aikv::testing::server::command_table;
use aikv_cluster::ids::{GroupId, MemberId};
use aikv_cluster::raft_group::{MemberKind, MemberLog, WalBatch};
use aikv_cluster::wal::Wal;
use aikv_db::command::spec::Flags;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use regex::Regex;
use std::path::Path;
use std::process::Command;

const HISTORY: &str = "--engine aidb --history-max-size 1gb";

fn undo_line(port: u16, rest: &str) -> String {
    format!("aikv undo 127.0.0.1:{port} --work-dir . {rest}")
}

fn undo_while_a_client_writes(mut client: Client, port: u16) {
    run_all(
        &mut client,
        "SET zero 1,SELECT 3,MSET a 1 counter 0,EXPIRE counter 9999,MULTI,SET half 1,FLUSHALL,EXEC,SET counter 0",
    );
    // A leader can acknowledge a write that only its followers have stored so far.
    let is_logged = || Shell::new().command(&undo_line(port, "--dry-run")).output().unwrap().status.success();
    wait_until("the flush in the log", is_logged);
    let (operator, mut count) = (std::thread::spawn(move || Shell::new().run(&undo_line(port, "--yes"))), 0);
    while !operator.is_finished() {
        count += 1;
        assert_eq!(client.line("INCR counter"), Reply::Int(count));
    }
    let output = operator.join().unwrap();
    assert!(output.contains("Database 3: 1 key missing, 1 existing"), "{output}");
    assert!(output.ends_with("Restored 2 keys. Kept 1 existing key.\n"), "{output}");
    assert_eq!([client.line("EXISTS a"), client.line("EXISTS half")], [Reply::Int(1), Reply::Int(0)]);
}

#[test]
fn flush_is_undone_standalone_and_in_ha_mode() {
    let server = start(HISTORY);
    undo_while_a_client_writes(server.connect(), server.port);
    let service = ServiceCluster::start(&[]);
    undo_while_a_client_writes(service.connect(0), service.service_ports[1]);
}

#[test]
fn flush_is_undone_in_a_directory_that_servers_share() {
    let dir = tempfile::TempDir::new().unwrap();
    // Only a server with the shipped defaults takes an AOF directory of its own.
    let servers = [1, 2].map(|count| {
        let (mut command, port) = (Command::new(crate::AIKV), free_port());
        let server = ServerProcess::spawn(command.args(["--port", &port.to_string()]), dir.path(), port);
        wait_until("the server to start", || server.log().matches("Ready to accept").count() == count);
        server
    });
    for (index, server) in servers.iter().enumerate() {
        run_all(&mut server.connect(), &format!("SET own{index} 1,FLUSHALL"));
    }
    for (index, server) in servers.iter().enumerate() {
        Shell::new().run(&undo_line(server.port, "--yes"));
        let found = ["DBSIZE", &format!("EXISTS own{index}")].map(|request| send(server, request));
        assert_eq!(found, [Reply::Int(1), Reply::Int(1)]);
    }
}

#[test]
fn undo_takes_only_the_shard_of_the_named_node() {
    let cluster = Cluster::start(2, &[]);
    cluster.meet();
    cluster.assign_slots(2);
    run_all(&mut cluster.nodes[0].connect(), "SET b 1,FLUSHALL");
    run_all(&mut cluster.nodes[1].connect(), "SET a 1,FLUSHALL");
    let refused = format!("! {} 2>&1", undo_line(cluster.nodes[0].port, "--yes --exclude 'x*' -a secret"));
    let error = Shell::new().run(&refused);
    assert!(
        error.matches("--one-shard --exclude 'x*' --yes").count() == 2 && !error.contains("secret"),
        "{error}"
    );
    let line = error.lines().find(|line| line.contains(&format!(":{} ", cluster.nodes[1].port))).unwrap();
    assert!(Shell::new().run(line).contains("only the shard"));
    assert_eq!([0, 1].map(|node| cluster.run(node, "DBSIZE")), [Reply::Int(0), Reply::Int(1)]);

    let (shell, undo) = (Shell::new(), |rest| undo_line(cluster.nodes[1].port, rest) + " --one-shard");
    let output = shell.run(&undo("--yes"));
    assert!(output.contains("on another shard") && output.ends_with("Nothing is missing.\n"), "{output}");
    assert!(shell.run(&undo("--yes --match b")).ends_with("Nothing is missing.\n"));
    write_timed_aof(&shell, &[(0, "SET a 1"), (30, "SET later 1")]);
    let to_a_time = undo("--yes --data-dir log --until 1600000020 --match a");
    assert!(shell.run(&to_a_time).contains("Nothing is missing on this shard"));
    cluster.run(1, "SET a 0");
    for line in [undo("--yes"), to_a_time] {
        shell.fails(&line, "1 conflict");
    }

    let plan = |node: usize, dir: &str| {
        shell.run(&undo_line(cluster.nodes[node].port, &format!("--dry-run --data-dir {dir} 2>&1")))
    };
    let dir = cluster.dirs[0].path().to_str().unwrap();
    assert!(!plan(0, dir).contains("Warning: the node") && !plan(0, dir).contains("does not belong"));
    assert!(plan(1, dir).contains("does not belong"));
    shell.run(&format!("cp -r {dir} copy"));
    assert!(plan(0, "copy").contains("is not running"));
    let _lock = aikv_sys::file::try_lock(Path::new(shell.run("realpath copy/cluster*/lock").trim()));
    cluster.run(0, "SET b 2");
    wait_until("the new commit index", || plan(0, "copy").contains("lags by"));
}

#[test]
fn undo_takes_the_log_of_another_server_only_if_it_is_named() {
    let (shell, server, other) = (Shell::new(), start(HISTORY), start(""));
    run_all(&mut server.connect(), "SET a 1,FLUSHALL,WAITAOF 1 0 0");
    let dir = server.dir().display();
    shell.run(&format!("cp -r {dir}/appendonlydir {}; cp -r {dir} clone", other.dir().display()));
    shell.fails(&undo_line(other.port, "--yes"), "does not belong");
    let undo = |port| shell.run(&undo_line(port, "--yes --data-dir clone 2>&1"));
    assert!(!undo(server.port).contains("Warning"));
    let clone = ServerProcess::aikv(&shell.dir.path().join("clone"), &["--engine", "aidb"]);
    assert!(undo(server.port).contains("does not belong") && !undo(clone.port).contains("does not belong"));
    send(&server, "ACL SETUSER default -config");
    shell.fails(&undo_line(server.port, "--yes"), "+config|get");
}

#[test]
fn undo_suggests_sudo_only_if_access_is_denied() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    run_all(&mut server.connect(), "SET a 1,FLUSHALL,WAITAOF 1 0 0");
    let address = format!("127.0.0.1:{}", server.port);
    for (dir, change, is_denied) in [
        ("file", "chmod 0 appendonlydir/*.incr.aof", true),
        ("directory", "chmod 0 appendonlydir", true),
        ("Permission denied", "rm appendonlydir/*.incr.aof", false),
    ] {
        shell.run(&format!("cp -r {} '{dir}'; chmod a+rwx .", server.dir().display()));
        shell.run(&format!("cd '{dir}'; chmod -R a+rwX .; {change}"));
        let args = ["undo", &address, "--yes", "--work-dir", ".", "--data-dir", dir];
        let errors = unprivileged_failure(&shell.dir, &args);
        assert!(errors.contains("Cannot undo from") && errors.contains("sudo") == is_denied, "{errors}");
        shell.run(&format!("chmod -R u+rwX '{dir}'"));
    }
}

#[test]
fn undo_needs_consent_takes_only_the_flushed_database_and_cleans_up() {
    let (shell, server) = (Shell::new(), start(&format!("{HISTORY} --databases 32")));
    run_all(&mut server.connect(), "SET other 1,SELECT 20,SET a 1,FLUSHDB,SELECT 0,DEL other,WAITAOF 1 0 0");
    let (undo, empty) = (|rest| undo_line(server.port, rest), digest(&server));
    shell.run(&undo("--dry-run --yes"));
    shell.fails(&format!("yes | {}", undo("")), "no terminal");
    shell.fails(&undo("--yes --match typo"), "No key");
    shell.fails(&undo("--yes --data-dir missing"), "sudo");
    shell.fails(&undo("--yes --data-dir ."), "outside of the data directory");
    assert_eq!(digest(&server), empty);
    assert!(shell.run(&undo("--yes")).ends_with("Restored 1 key.\n"));
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(0));
    assert!(shell.subdirectories(".").is_empty());
    send(&server, "CONFIG SET history-max-size 0");
    shell.run(&undo("--dry-run"));
    assert_eq!(shell.subdirectories(".").len(), 1);
    run_all(&mut server.connect(), "FLUSHALL,WAITAOF 1 0 0");
    shell.fails(&undo(""), "several flushes");
}

#[test]
fn user_at_a_terminal_picks_one_of_several_flushes() {
    let server = start(HISTORY);
    run_all(&mut server.connect(), "SET a 1,FLUSHALL,SET b 1,FLUSHALL,SET c 1,FLUSHALL,WAITAOF 1 0 0");
    Terminal::start(&undo_line(server.port, "--yes")).expect(false, "several flushes");
    let mut undo = Terminal::start(&undo_line(server.port, ""));
    for answer in ["0", "4", "2", "yes"] {
        undo.enter(answer);
    }
    undo.expect(true, "Restored 1 key.");
    assert_eq!(send(&server, "EXISTS b"), Reply::Int(1));
}

#[test]
fn queue_that_exists_again_stops_the_undo_and_is_served_by_the_printed_command() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    run_all(&mut server.connect(), "RPUSH q a b c,SET id 3,SET user 1,FT.CREATE i SCHEMA t TAG");
    run_all(&mut server.connect(), "FLUSHALL,RPUSH q d,WAITAOF 1 0 0");
    let undo = |rest| undo_line(server.port, rest);
    shell.fails(&undo("--yes >&2"), "'q' in database 0: has other contents");
    assert_eq!(send(&server, "DBSIZE"), Reply::Int(1));
    assert!(shell.run(&undo("--dry-run")).contains("aikv undo --help"));
    let _taken_in_any_case = std::net::TcpListener::bind("127.0.0.1:6390");
    let output = shell.run(&undo("--yes --exclude q --exclude id"));
    assert!(output.contains("Let a worker drain") && !output.contains("--help"), "{output}");
    assert_eq!(["EXISTS id user", "LLEN q"].map(|line| send(&server, line)), [Reply::Int(1), Reply::Int(1)]);
    send(&server, "FT.INFO i");

    let port = aikv_testkit::port::free_port();
    let line = output.lines().rfind(|line| line.contains("--port ")).expect(&output);
    assert!(!line.contains("--port 6390"), "{line}");
    let line =
        Regex::new(r"--port \d+").unwrap().replace(line, format!("--port {port}")).replace("&& ", "&& exec ");
    let second = ServerProcess::spawn(&mut shell.command(&line), shell.dir.path(), port);
    wait_until("the second server", || second.log().contains("Ready to accept"));
    assert_eq!(send(&second, "LLEN q"), Reply::Int(3));
    assert_eq!(second.connect().info("aof_enabled"), "1");
    assert!(shell.run(&undo("--yes --skip-existing")).ends_with("Restored 1 key. Kept 2 existing keys.\n"));
}

/// Commands that create a key of each type, each with one that changes the key.
const VALUES: [(&str, &str); 12] = [
    ("SET string a", "APPEND string b"),
    ("SET integer 5", "DECR integer"),
    ("SET expiring a", "EXPIRE expiring 9999"),
    ("SET retyped a", "DEL retyped,RPUSH retyped a"),
    ("RPUSH list a b", "LMOVE list list LEFT RIGHT"),
    ("SADD set a b", "SADD set c"),
    ("ZADD zset 1 a", "ZINCRBY zset 1 a"),
    ("HSET hash id 5", "HINCRBY hash id -1"),
    ("XADD stream 1-1 f v", "XADD stream 1-2 f v"),
    ("JSON.SET json $ {\"id\":5}", "JSON.NUMINCRBY json $.id -1"),
    ("BF.ADD bloom a", "BF.ADD bloom b"),
    ("TS.ADD series 1 1", "TS.ADD series 2 1"),
];

#[test]
fn key_of_any_type_is_a_conflict_only_with_other_contents_or_a_ttl() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let (client, undo) = (&mut server.connect(), |rest| undo_line(server.port, rest));
    let create = VALUES.map(|(create, _)| create).join(",");
    run_all(client, &format!("{create},HSET order a 1 b 2,FLUSHALL,{create}"));
    // Another encoding gives equal values other bytes.
    run_all(client, "CONFIG SET hash-max-listpack-entries 0,HSET order b 2 a 1,WAITAOF 1 0 0");
    let output = shell.run(&undo(""));
    assert!(output.ends_with("Nothing is missing.\n") && !output.contains("counter"), "{output}");
    assert!(shell.subdirectories(".").is_empty());

    run_all(client, &VALUES.map(|(_, change)| change).join(","));
    shell.fails(&undo("--yes > plan"), "12 conflicts");
    let plan = shell.run("cat plan");
    assert!(plan.matches("' in database 0").count() == 10 && plan.contains("and 2 more"), "{plan}");
    assert!(plan.contains("IDs from a counter") && plan.matches("was 5, is 4").count() == 3, "{plan}");
}

#[test]
fn integer_string_that_has_grown_is_a_conflict_only_with_a_ttl_or_with_replace() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let (client, undo) = (&mut server.connect(), |rest| undo_line(server.port, rest));
    run_all(client, "MSET id 5 lost 1,FLUSHALL,SET id 6,WAITAOF 1 0 0");
    assert!(shell.run(&undo("--dry-run --replace --match id")).contains("was 5, is 6"));
    assert!(shell.run(&undo("--yes")).ends_with("Restored 1 key. Kept 1 existing key.\n"));
    client.line("EXPIRE id 9999");
    shell.fails(&undo("--yes >&2"), "'id' in database 0: has a TTL");
}

#[test]
#[ignore = "needs redis-cli"]
fn printed_commands_raise_integers_in_hashes_and_json_and_three_that_had_a_ttl() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let (client, undo) = (&mut server.connect(), |rest| undo_line(server.port, rest));
    let daily = |value| Vec::from_iter((1..=4).map(|day| format!("SET day:{day} {} EX 9999", value * day)));
    run_all(client, r#"HSET seq it's 400 gone 900 grown 1,JSON.SET doc $ {"a.b":[{"n":300}]}"#);
    run_all(client, &format!("{},FLUSHALL,{}", daily(10).join(","), daily(1).join(",")));
    run_all(client, r#"HSET seq it's 1 grown 8,JSON.SET doc $ {"a.b":[{"n":2}]},WAITAOF 1 0 0"#);
    let replace = shell.run(&undo("--dry-run --replace --match '*'"));
    assert!(replace.contains("field 'grown': was 1, is 8") && replace.contains("LOWERS 1 "), "{replace}");
    shell.fails(&undo("--yes > plan"), "2 conflicts");
    let plan = shell.run("cat plan");
    for text in ["field 'gone': was 900, is missing", r#"$["a.b"][0]["n"]: was 300, is 2"#, "was 40, is 4"] {
        assert!(plan.contains(text) && !plan.contains("more"), "{plan}");
    }
    assert_eq!(shell.run("grep redis-cli plan | bash"), "400\n[300]\n900\n40\n30\n20\n");
}

#[test]
fn excluded_key_is_named_if_it_has_gained_a_ttl_and_needs_no_worker() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let create = "MSET id:bad 1 id:fine 1,SET id:daily 1 EX 9999";
    run_all(&mut server.connect(), &format!("{create},SET a 1,RPUSH queue job,FLUSHALL,{create}"));
    run_all(&mut server.connect(), "EXPIRE id:bad 9999,WAITAOF 1 0 0");
    let output = shell.run(&undo_line(server.port, "--yes --exclude 'id:*'"));
    assert!(output.contains("PERSIST id:bad\n") && output.matches("PERSIST").count() == 1, "{output}");
    assert!(output.contains("second server") && !output.contains("worker"), "{output}");
}

#[test]
fn value_that_is_large_or_unreadable_is_a_conflict_without_a_comparison() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let (client, undo) = (&mut server.connect(), |rest| undo_line(server.port, rest));
    let fitting = Vec::from_iter((0..8).map(|number| format!("SETRANGE fits:{number} 700000 x"))).join(",");
    let create = format!("{fitting},SET grown a,SETRANGE large 1048576 x");
    run_all(client, &format!("{create},FLUSHALL,{create},SETRANGE grown 1048576 x,WAITAOF 1 0 0"));
    shell.fails(&undo("--yes"), "found 2 conflicts");
    assert!(client.info("cmdstat_dump").starts_with("calls=8,"));
    client.line("ACL SETUSER default -dump");
    shell.fails(&undo("--yes"), "found 10 conflicts");
}

#[test]
fn keys_that_had_a_ttl_need_no_flag_and_stay_in_the_recovered_directory() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let (client, undo) = (&mut server.connect(), |rest| undo_line(server.port, rest));
    run_all(client, "SET user 1,SET limit 9 EX 9999,RPUSH cart a b,EXPIRE cart 9999,FLUSHALL");
    run_all(client, "INCR limit,RPUSH cart c,WAITAOF 1 0 0");
    let output = shell.run(&undo("--yes"));
    for text in ["2 existing keys that had a TTL", "'cart' in database 0: list of length 2", "is kept in"] {
        assert!(output.contains(text) && !output.contains("counter"), "{output}");
    }
    for filter in ["--dry-run --match user", "--dry-run --exclude cart"] {
        assert!(shell.run(&undo(filter)).contains("IDs from a counter"));
    }
    shell.run(&undo("--yes --replace --match cart"));
    assert_eq!(client.line("LLEN cart"), Reply::Int(2));
}

#[test]
fn index_returns_although_no_key_is_missing() {
    let server = start(HISTORY);
    run_all(&mut server.connect(), "SET a 1,FT.CREATE i SCHEMA t TAG,FLUSHALL,SET a 1,WAITAOF 1 0 0");
    assert!(Shell::new().run(&undo_line(server.port, "--yes")).contains("Nothing is missing"));
    send(&server, "FT.INFO i");
}

#[test]
#[ignore = "needs redis-cli"]
fn lower_integers_are_listed_first_with_commands_that_raise_them() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let (client, undo) = (&mut server.connect(), |rest| undo_line(server.port, rest));
    let orders = |value| Vec::from_iter((0..20).map(|id| format!("SET order:{id} {value}"))).join(",");
    run_all(client, &format!("{},SELECT 2,MSET lost 1 id[*] 100 nul\0 -5 higher 5,FLUSHALL", orders("old")));
    run_all(client, &format!("MSET id[*] 3 nul\0 -7 higher 6,SELECT 0,{},SELECT 2", orders("new")));
    client.line("WAITAOF 1 0 0");
    shell.fails(&undo("--yes > plan"), "22 conflicts");
    assert!(shell.run("cat plan").contains("now:\n    'id[*]' in database 2: was 100, is 3"));
    assert_eq!(client.line("EXISTS lost"), Reply::Int(0));
    let output = shell.run(&undo("--yes --skip-existing"));
    assert!(output.contains("was 100") && output.contains("IDs from a counter"), "{output}");
    client.line("INCRBY id[*] 200");
    assert_eq!(shell.run("grep redis-cli plan | bash"), "300\n-5\n");
}

#[test]
#[ignore = "needs redis-cli"]
fn replace_prints_a_command_for_each_integer_that_it_lowers() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let (client, undo) = (&mut server.connect(), |rest| undo_line(server.port, rest));
    let counters = |value| Vec::from_iter((0..11).map(|id| format!("SET id:{id} {value}"))).join(",");
    run_all(client, &format!("{},SET id:lower 9,FLUSHALL,{}", counters(100), counters(120)));
    run_all(client, "SET id:lower 1,EXPIRE id:0 9999,WAITAOF 1 0 0");
    let plan = shell.run(&undo("--dry-run --replace --match 'id:*'"));
    assert!(plan.contains("was 100, is 120") && plan.contains("LOWERS 11 integers"), "{plan}");
    assert!(plan.contains("--exclude") && !plan.contains("INCRBY"), "{plan}");
    shell.run(&undo("--yes --replace --match 'id:*' > output"));
    assert!(shell.run("tail -1 output").contains("LOWERED 11 integers"));
    assert_eq!(shell.run("grep redis-cli output | bash"), "120\n".repeat(11));
}

#[test]
fn conflict_that_appears_during_the_question_or_the_copy_fails_the_undo_only_without_a_flag() {
    let server = start(HISTORY);
    let client = &mut server.connect();
    run_all(client, "SET order 1,SELECT 1,HSET ids next 9,SET same 1,FLUSHALL,WAITAOF 1 0 0");
    for flag in ["", "--skip-existing"] {
        run_all(client, "DEL ids same");
        let mut undo = Terminal::start(&undo_line(server.port, flag));
        undo.wait_for("[yes/no]");
        client.line("HINCRBY ids next 1");
        undo.enter("yes");
        undo.wait_for("IDs from a counter");
        undo.expect(!flag.is_empty(), if flag.is_empty() { "Nothing was changed" } else { "Restored" });

        run_all(client, "DEL ids same,CLIENT PAUSE 999999 WRITE");
        let mut undo = Terminal::start(&undo_line(server.port, &format!("--yes {flag}")));
        wait_until("the first RESTORE", || client.info("blocked_clients") == "1");
        undo.process.signal(libc::SIGSTOP);
        run_all(client, "CLIENT UNPAUSE,HINCRBY ids next 1,SET same 1");
        undo.process.signal(libc::SIGCONT);
        undo.wait_for("Found 1 conflict");
        undo.expect(!flag.is_empty(), "existing keys.");
    }
}

#[test]
fn undo_evicts_keys_only_with_permission() {
    let (shell, server) = (Shell::new(), start(&format!("{HISTORY} --maxmemory 12mb")));
    let (client, undo) = (&mut server.connect(), |rest| undo_line(server.port, rest));
    for prefix in ["old", "new"] {
        for number in 0..70 {
            run_all(client, &format!("SET {prefix}:{number} {}", "x".repeat(90_000)));
        }
        run_all(client, if prefix == "old" { "FLUSHALL SYNC" } else { "WAITAOF 1 0 0" });
    }
    for policy in ["noeviction", "volatile-lru"] {
        client.line(&format!("CONFIG SET maxmemory-policy {policy}"));
        shell.fails(&undo("--yes --allow-eviction"), "cannot make room");
    }
    client.line("CONFIG SET maxmemory-policy allkeys-lru");
    shell.fails(&undo("--yes"), "add --allow-eviction. Nothing was changed");
    shell.run(&undo("--yes --match old:1"));
    assert_eq!(client.line("DBSIZE"), Reply::Int(71));
    // The plan does not know by how much a replaced value grows.
    for number in 0..70 {
        run_all(client, &format!("SET old:{number} x"));
    }
    shell.fails(&undo("--yes --match 'old:*' --replace"), "has evicted");
    run_all(client, "DEL old:1 old:2,CONFIG SET maxmemory 6mb");
    assert!(shell.run(&undo("--yes --allow-eviction 2>&1")).contains("has evicted"));
}

#[test]
fn undo_to_a_time_changes_only_the_matching_keys() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    write_timed_aof(&shell, &[(0, "MSET a 1 b 1 job 1"), (0, "RPUSH c old"), (30, "DEL a b job")]);
    send(&server, "RPUSH c x y");
    let undo = |rest: &str| undo_line(server.port, &format!("--data-dir log --yes --until {rest}"));
    for rest in ["1600000020", "0-0@2", "flush --replace"] {
        shell.fails(&undo(rest), "--match");
    }
    shell.fails(&undo("1600000020 --match a --match '[bc]'"), "1 conflict");
    shell.run(&undo("1600000020 --match a --match '[bc]' --skip-existing"));
    assert_eq!(["DBSIZE", "LLEN c"].map(|line| send(&server, line)), [Reply::Int(3), Reply::Int(2)]);
    shell.run(&undo("1600000020 --match c --replace"));
    assert_eq!(send(&server, "LLEN c"), Reply::Int(1));
    assert_eq!(shell.subdirectories(".").len(), 2);
}

#[test]
fn undo_to_a_time_fails_if_no_key_is_missing_unless_it_replaces() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    write_timed_aof(&shell, &[(0, "SET a 1"), (30, "SET later 1")]);
    let undo = |rest| undo_line(server.port, &format!("--data-dir log --yes --until 1600000020 {rest}"));
    send(&server, "SET a 1");
    shell.fails(&undo("--match a"), "earlier --until");
    send(&server, "EXPIRE a 9999");
    shell.fails(&undo("--match a >&2"), "'a' in database 0: has a TTL");
    shell.fails(&undo("--match a --skip-existing"), "use --replace");
    shell.run(&undo("--match a --replace"));
    assert_eq!(send(&server, "TTL a"), Reply::Int(-1));
}

#[test]
fn failed_undo_keeps_the_recovered_data() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    run_all(&mut server.connect(), "SET a 1,FLUSHALL,WAITAOF 1 0 0,ACL SETUSER default -restore");
    shell.fails(&undo_line(server.port, "--yes"), "is kept in");
    assert_eq!(shell.run("stat -c %a aikv-undo-*; ls aikv-undo-*"), "700\ndump.rdb\n");
}

#[test]
fn queue_returns_after_the_data_of_its_jobs() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    run_all(&mut source.connect(), "RPUSH queue job,SELECT 1,HSET job f v,SAVE");
    let mut monitor = target.connect();
    monitor.line("MONITOR");
    shell.run(&format!(
        "aikv import {}/dump.rdb --skip-existing --to 127.0.0.1:{}",
        source.dir().display(),
        target.port
    ));
    let first = std::iter::from_fn(|| monitor.read())
        .map(|line| format!("{line:?}"))
        .find(|line| line.contains("RESTORE"));
    assert!(!first.unwrap().contains("queue"));
}

/// Writes an AOF to the directory `log`. Each command has its second after 2020-09-13T12:26:40Z.
fn write_timed_aof(shell: &Shell, commands: &[(u32, &str)]) {
    let mut bytes = Vec::new();
    for (second, line) in commands {
        bytes.extend(format!("#TS:{}\r\n", 1_600_000_000 + second).bytes());
        aikv_db::resp::push_request(
            &mut bytes,
            Vec::from_iter(line.split(' ').map(str::as_bytes)).into_iter(),
        );
    }
    shell.run("mkdir log; echo 'file a.1.incr.aof seq 1 type i' > log/appendonly.aof.manifest");
    std::fs::write(shell.dir.path().join("log/a.1.incr.aof"), bytes).unwrap();
}

fn restore_until(shell: &Shell, until: &str) -> String {
    shell.run(&format!("rm -rf new; aikv restore log --data-dir new --until '{until}' 2>&1 || echo failed"))
}

#[test]
fn time_after_a_flush_is_warned_about() {
    let shell = Shell::new();
    write_timed_aof(&shell, &[(0, "SET a 1"), (30, "FLUSHALL"), (60, "SET b 1")]);
    for time in
        ["1600000020", "@1600000020", "1600000020000", "2020-09-13 12:27 UTC", "2020-09-13 13:27 UTC+01:00"]
    {
        let output = restore_until(&shell, time);
        assert!(output.contains("up to 2020-09-13T12:27:00.000Z") && !output.contains("Warning"), "{output}");
    }
    let output = restore_until(&shell, "1600000040");
    assert!(output.contains("FLUSHALL at about") && output.contains("has no keys"), "{output}");
    let target = start("");
    let import = format!("aikv import new/dump.rdb --skip-existing --to 127.0.0.1:{} 2>&1", target.port);
    assert!(shell.run(&import).contains("Warning: the source has no keys"));
}

#[test]
fn until_takes_common_formats_but_no_ambiguous_zone() {
    let shell = Shell::new();
    write_timed_aof(&shell, &[(0, "SET a 1"), (60, "SET b 1")]);
    for time in [
        "2020-09-13 13:27:00 +0100",
        "2020-09-13 07:27:00 -05:00",
        "2020-09-13 12:27:00 GMT",
        "2020-09-13 12:27:00.000 +0000 UTC",
        "Sun, 13 Sep 2020 13:27:00 +0100",
        "Sun, 13 Sep 2020 12:27:00 GMT",
        "Sun Sep 13 13:27:00 2020 +0100",
        "Sun Sep 13 12:27:00 UTC 2020",
        "Sun Sep 13 15:27:00 +03 2020",
        "Sun Sep 13 12:27:00 PM UTC 2020",
        "Sun 13 Sep 2020 12:27:00 PM UTC",
        "Sun 13 Sep 12:27:00 UTC 2020",
        "Sun 2020-09-13 12:27:00 UTC",
        "13/Sep/2020:14:27:00 +0200",
        "[13/Sep/2020:14:27:00 +0200]",
        "13 Sep 2020 12:27:00.000 UTC",
        "2020/09/13 12:27:00 utc",
    ] {
        let output = restore_until(&shell, time);
        assert!(output.contains("up to 2020-09-13T12:27:00.000Z"), "{time}: {output}");
    }
    for time in ["Sun, 13 Sep 2020 12:27:00 CET", "Sun Sep 13 12:27:00 CST 2020", "2020-09-13 12:27:00"] {
        let output = restore_until(&shell, time);
        assert!(output.contains("must be UTC, GMT or an offset") && output.ends_with("failed\n"), "{output}");
    }
}

#[test]
fn unreadable_history_is_refused_instead_of_choosing_another_flush() {
    let shell = Shell::new();
    write_timed_aof(&shell, &[(0, "SET a 1"), (30, "FLUSHALL")]);
    assert!(restore_until(&shell, "flush").contains("Restored 1 key"));
    // A link to itself is unreadable even for root.
    for hide in [
        "ln -s history history",
        "rm history; mkdir -p history/1; ln -s aikv-generation history/1/aikv-generation",
    ] {
        shell.run(hide);
        let output = restore_until(&shell, "flush");
        assert!(output.contains("symbolic links") && output.ends_with("failed\n"), "{output}");
    }
    shell.run("rm history/1/*");
    assert!(restore_until(&shell, "flush").contains("history/1 has no valid file"));
    shell.run("mv history/1 history/1.copy");
    assert!(restore_until(&shell, "flush").contains("Restored 1 key"));
}

#[test]
fn time_that_occurs_twice_is_an_error() {
    let shell = Shell::new();
    write_timed_aof(
        &shell,
        &[(20, "SET a 1"), (40, "SET b 1"), (0, "SET c 1"), (45, "SET d 1"), (60, "SET e 1")],
    );
    let output = restore_until(&shell, "1600000030");
    assert!(output.contains("is ambiguous") && output.ends_with("failed\n"), "{output}");
    let positions = Vec::from_iter(output.lines().filter_map(|line| line.split("--until ").nth(1)));
    for (until, keys) in [(positions[0], 1), (positions[1], 3), ("1600000010", 3), ("1600000050", 4)] {
        let output = restore_until(&shell, until);
        assert!(output.contains(&format!("Restored {keys} key")), "{until}: {output}");
    }
}

#[test]
fn until_never_guesses_and_explains_its_result() {
    let (shell, server) = (Shell::new(), start("--appendonly yes --history-max-size 0"));
    let dir = server.dir().display();
    let restore = |rest: &str| format!("aikv restore {dir} --until {rest}");
    run_all(&mut server.connect(), "DEBUG SET-ACTIVE-EXPIRE 0,SET a 1,SELECT 2,MSET b 1 c 1,SET gone 1 PX 1");
    shell.fails(&restore("flush --data-dir new"), "has no flush");
    run_all(&mut server.connect(), "SELECT 2,FLUSHDB,FLUSHALL,WAITAOF 1 0 0");
    for (rest, reason) in [
        ("flush", "needs --data-dir"),
        ("flush --data-dir .", "needs --data-dir"),
        (&format!("flush --data-dir {dir}/new"), "outside the source"),
        ("flush --data-dir new", "several flushes"),
        ("flush --data-dir new --cluster-disk-reserve 9999999gb", "less than its reserve"),
        ("2020-01-01T00:00:00 --data-dir new", "The zone of a time"),
        ("2020-01-01T00:00:00+01:00 --data-dir new", "Log without times"),
    ] {
        shell.fails(&restore(rest), reason);
    }
    let position = shell.run(&format!("aikv history {dir} | sed -n 's/.*FLUSHDB.*--until //p'"));
    let until = format!("--until {}", position.trim());
    // A torn tail is accepted from a running server, and beyond the cut.
    shell.run(&format!("cp -r {dir} copy; printf '*3' >> copy/appendonlydir/*.incr.aof"));
    shell.fails("aikv restore copy --data-dir whole", "unexpected end");
    let _lock = aikv_sys::file::try_lock(&shell.dir.path().join("copy/appendonlydir/appendonly.aof.lock"));
    shell.run("aikv restore copy --data-dir whole");
    let output = shell.run(&format!("aikv restore copy {until} --data-dir new 2>&1"));
    for text in ["1 key in database 0\nFound 2 keys in database 2\nLeaving out 1 key", "aikv undo"] {
        assert!(output.contains(text), "{output}");
    }
    shell.run("mkdir both; mv copy new both");
    shell.fails("aikv restore both --data-dir new", "several datasets");
}

#[test]
fn restore_of_a_node_applies_its_log_to_its_snapshot() {
    let shell = Shell::new();
    let cluster = Cluster::start(1, &[]);
    cluster.assign_slots(1);
    let client = &mut cluster.nodes[0].connect();
    wait_until("the first write", || !matches!(client.line("SET old 1"), Reply::Error(_)));
    super::history::write_until_snapshot(client, &cluster.nodes[0]);
    run_all(client, "DEL padding,SET new 1,SET newer 1");
    let dir = cluster.dirs[0].path().display();
    let error = shell.run(&format!("! aikv restore {dir} --data-dir data 2>&1; test ! -e data/dump.rdb"));
    let output = shell.run(error.lines().find(|line| line.contains("--one-shard")).expect(&error));
    assert!(output.contains("Restored 3 keys") && output.contains("one shard"), "{output}");
    shell.run(&format!("cp data/dump.rdb {dir}"));
    shell.fails(&format!("aikv restore {dir} --data-dir data"), "several datasets");
}

/// Writes a Raft log from the index and the command of each record.
fn write_member(dir: &Path, kind: MemberKind, records: &[(u64, &str)]) {
    let mut wal = Wal::open(dir, GroupId(1), MemberId(1), kind, &MemberLog::default()).unwrap();
    for (term, (index, line)) in (1..).zip(records) {
        let (mut commands, args) = (Vec::new(), line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        aikv_db::resp::push_request(&mut commands, args.into_iter());
        let mut batch = WalBatch { entries: vec![Default::default()], ..WalBatch::default() };
        let entry = &mut batch.entries[0];
        (entry.index, entry.term, entry.data) = (*index, term, commands.into());
        wal.write(&batch).unwrap();
    }
}

#[test]
fn restore_of_a_node_drops_overwritten_entries_and_refuses_what_it_cannot_apply() {
    let shell = Shell::new();
    let write = |name, kind, records| write_member(&shell.dir.path().join(name), kind, records);
    write("deposed", MemberKind::Data, &[(1, "SET a 1"), (2, "SET b 1"), (3, "SET c 1"), (2, "SET d 1")]);
    shell.run("printf '#RAFT:ent' >> deposed/*/log.*");
    let output = shell.run("aikv restore deposed --data-dir data");
    assert!(output.contains("Restored 2 keys"), "{output}");
    shell.run("cp -r deposed damaged; sed -i 's/^b/x/' damaged/*/log.*");
    write("witness", MemberKind::Witness, &[(1, "SET a 1")]);
    write("newer", MemberKind::Data, &[(1, "REPLCONF GETACK aikv-new a b")]);
    write("failing", MemberKind::Data, &[(1, "RENAME a b")]);
    for (name, reason) in [
        ("damaged", "is corrupt"),
        ("witness", "has no dataset"),
        ("newer", "aikv-new"),
        ("failing", "deleted keys and old values can return"),
    ] {
        shell.fails(&format!("aikv restore {name} --data-dir data"), reason);
    }
}

/// Each kind of entry in the log of a node, apart from the writes that `fuzz_persistence` replays.
const NODE_ENTRIES: &[&str] = &[
    "select 0",
    "multi",
    "mset a 1 b 1",
    "exec",
    "ping",
    // The key `b` is in this slot.
    "cluster trimslots RANGES 1 3300 3300",
    "script load return",
    "script flush",
    "publish channel text",
    "spublish channel text",
    "pfcount missing",
    "replconf GETACK *",
    "replconf GETACK aikv-acl-user name on",
    "replconf GETACK aikv-acl-counts 1 1",
    "replconf GETACK aikv-options maxmemory 1",
    "replconf GETACK aikv-handover 1 node",
    "replconf GETACK aikv-import-mode",
    "replconf GETACK aikv-scripts 1 return",
    "replconf GETACK aikv-backup unix-ms 1",
    "replconf GETACK aikv-time unix-ms 1",
    "replconf GETACK aikv-repl-id 0123456789012345678901234567890123456789 1",
    "replconf GETACK aikv-backlog keep 1",
    "replconf GETACK aikv-undone 1 1",
    "replconf GETACK aikv-users-digest 1 digest",
    "replconf GETACK aikv-users-match 1 1",
    r#"replconf GETACK aikv-role json {"standby":null,"promotion":null}"#,
    r#"replconf GETACK aikv-position json {"replid":"a","offset":1,"db":0,"as_of_ms":1}"#,
];
/// A node logs only the effects of these commands.
const NEVER_LOGGED: &[&str] = &["eval", "evalsha", "fcall", "cluster|flushslot", "backup|record"];

#[test]
fn every_kind_of_entry_in_the_log_of_a_node_is_replayed() {
    let source = include_str!("../../../src/cluster/private_record.rs");
    let constant = Regex::new(r#"const \w+: [^=]+= b"(aikv-[^"]+)""#).unwrap();
    let mut kinds =
        Vec::from_iter(constant.captures_iter(source).map(|it| format!("replconf GETACK {}", &it[1])));
    for spec in command_table().commands().iter().map(|command| command.spec) {
        let is_logged = spec.flags.any(Flags::WRITE | Flags::MAY_REPLICATE | Flags::WRITE_IN_CLUSTER);
        let is_fuzzed =
            spec.flags.any(Flags::WRITE) && !crate::fuzz_persistence::EXCLUDED.contains(&spec.name);
        if is_logged && !is_fuzzed && !NEVER_LOGGED.contains(&spec.name) {
            kinds.push(spec.name.replace('|', " "));
        }
    }
    kinds.retain(|kind| !NODE_ENTRIES.iter().any(|entry| entry.starts_with(kind)));
    assert!(kinds.is_empty(), "add examples of {kinds:?} to NODE_ENTRIES");

    let (shell, records) = (Shell::new(), Vec::from_iter((1..).zip(NODE_ENTRIES.iter().copied())));
    write_member(&shell.dir.path().join("node"), MemberKind::Data, &records);
    let server = shell.restore("node");
    server.connect().line("CLUSTER TRIMSLOTS RANGES 1 0 16383").assert_error("cluster support disabled");
    assert_eq!(["EXISTS a", "EXISTS b"].map(|line| send(&server, line)), [Reply::Int(1), Reply::Int(0)]);
}
