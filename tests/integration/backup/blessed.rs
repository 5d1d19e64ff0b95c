//! Every way in which keys are stored or copied keeps their blessing.

use super::{Shell, import_line, run_all, send};
use crate::start;
use aikv_testkit::{Reply, ServerProcess, wait_until};

/// Has each form in which a snapshot captures an entry, and in which an import sends one.
const KEYS: &str = "SET short v,SET number 7 EX 100000,SETRANGE blob 5000 v,SETRANGE large 5000000 v,\
    RPUSH list a,XADD stream 1 f v,JSON.SET json $ [1]";
const NAMES: [&str; 7] = ["blob", "json", "large", "list", "number", "short", "stream"];

fn start_with_keys(options: &str) -> ServerProcess {
    let server = start(options);
    run_all(&mut server.connect(), &format!("{KEYS},SET plain v"));
    for name in NAMES {
        send(&server, &format!("BLESS SET {name} NO-EVICT"));
    }
    server
}

fn blessed(server: &ServerProcess) -> Vec<String> {
    let Reply::Array(page) = send(server, "BLESS SCAN 0 NO-EVICT") else { panic!("a page is an array") };
    let Reply::Array(names) = &page[1] else { panic!("the names are an array") };
    let mut names = Vec::from_iter(names.iter().cloned().map(crate::cluster::harness::text));
    names.sort();
    names
}

fn wait_for_rewrite(server: &ServerProcess) {
    let fields = ["aof_rewrite_in_progress", "aof_rewrite_scheduled"];
    wait_until("the rewrite", || fields.iter().all(|field| server.connect().info(field) == "0"));
}

#[test]
fn dumps_and_rewrites_keep_blessings() {
    for options in ["", "--aof-use-rdb-preamble no", "--debug-cold-values yes", "--snapshot-method fork"] {
        let server = start_with_keys(&format!("--appendonly yes {options}"));
        wait_for_rewrite(&server);
        send(&server, "BGREWRITEAOF");
        wait_for_rewrite(&server);
        for reload in ["DEBUG LOADAOF", "DEBUG RELOAD"] {
            send(&server, reload);
            assert_eq!(blessed(&server), NAMES, "{options} {reload}");
        }
    }
}

#[test]
fn only_a_dump_with_blessed_keys_has_version_17() {
    let server = start("");
    for (lines, header) in
        [("SET k v,BLESS SET k NO-EVICT", "REDIS0017"), ("BLESS CLEAR k NO-EVICT", "REDIS0010")]
    {
        run_all(&mut server.connect(), &format!("{lines},SAVE"));
        assert!(std::fs::read(server.dir().join("dump.rdb")).unwrap().starts_with(header.as_bytes()));
    }
}

#[test]
fn snapshot_has_the_blessings_of_its_start() {
    let (shell, server) = (Shell::new(), start_with_keys(""));
    let changes = "BLESS CLEAR short NO-EVICT,BLESS CLEAR large NO-EVICT,BLESS CLEAR list NO-EVICT";
    // One write, so that the changes run before the scan has started.
    let requests = format!("BGSAVE,{changes},BLESS SET plain NO-EVICT,").replace(',', "\r\n");
    let client = &mut server.connect();
    client.assert_reply(requests.as_bytes(), "+Background saving started\r\n:1\r\n:1\r\n:1\r\n:1\r\n");
    wait_until("the snapshot", || client.info("rdb_bgsave_in_progress") == "0");
    let dump = server.dir().join("dump.rdb");
    assert_eq!(blessed(&shell.restore(&dump.to_string_lossy())), NAMES);
    let list = shell.run(&format!("aikv inspect {} --match '[ps][lh]*'", dump.display()));
    assert!(list.contains("\"short\" (blessed)\n") && list.contains("\"plain\"\n"), "{list}");
}

#[test]
fn replica_gets_blessings_also_from_commands_that_rebuild_a_key() {
    let primary = start_with_keys("");
    let replica = start(&format!("--replicaof 127.0.0.1 {}", primary.port));
    wait_until("the link", || replica.connect().info("master_link_status") == "up");
    let writes = "RPUSH source 1,SORT source STORE short,LMOVEM list list LEFT RIGHT COUNT 1 BULK,\
        ZADD scores 1 a,ZUNIONSTORE blob 1 scores AGGREGATE COUNT,DEL json,HSET json f v,\
        BLESS SET json NO-EVICT,HIMPORT PREPARE fields f,HIMPORT SET json fields w,WAIT 1 0";
    run_all(&mut primary.connect(), writes);
    assert_eq!([blessed(&primary), blessed(&replica)], [NAMES; 2]);
}

#[test]
fn import_keeps_blessings_by_replication_and_by_scan() {
    let (shell, source) = (Shell::new(), start_with_keys(""));
    for rules in ["+@all", "-psync -sync"] {
        send(&source, &format!("ACL SETUSER default {rules}"));
        let target = start("");
        let output = shell.run(&import_line(source.port, &target, "--replace 2>&1"));
        assert!(!output.contains("Replaced"), "{output}");
        assert_eq!(blessed(&target), NAMES, "{rules}");
    }
}

#[test]
fn import_of_selected_keys_keeps_blessings_or_fails() {
    let (shell, source, target) = (Shell::new(), start_with_keys(""), start(""));
    shell.run(&import_line(source.port, &target, "--match '[ps][lh]*' --prefix old:"));
    assert_eq!(blessed(&target), ["old:short"]);
    send(&target, "ACL SETUSER default -bless");
    shell.fails(&import_line(source.port, &target, "--match short"), "copied, but not blessed");
}

#[test]
fn migrate_blesses_only_the_keys_that_it_has_moved() {
    let (source, target) = (start_with_keys(""), start(""));
    send(&target, "SET list taken");
    let migrate = |keys: &str| {
        let line = format!("MIGRATE 127.0.0.1 {}  0 10000 KEYS {keys}", target.port);
        source.connect().call(&Vec::from_iter(line.split(' ').map(str::as_bytes)))
    };
    assert!(matches!(migrate("short list plain"), Reply::Error(error) if error.contains("BUSYKEY")));
    assert_eq!(blessed(&target), ["short"]);
    send(&target, "ACL SETUSER default -bless|set");
    assert_eq!(migrate("number"), Reply::Text("OK".into()));
    assert!(source.log().contains("could not bless"));
}
