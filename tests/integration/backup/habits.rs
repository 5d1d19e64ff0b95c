//! `aikv delete`, and the options that people expect from other tools.

use super::{Shell, backup_line, import_line, run_all, send, start};
use crate::cluster::ha::ServiceCluster;
use crate::cluster::harness::Cluster;
use crate::terminal::Terminal;
use aikv_testkit::{Client, Reply, wait_until};

const HISTORY: &str = "--engine aidb --history-max-size 1gb";

fn wait_for_history(client: &mut Client) {
    wait_until("the history", || client.info("oldest_recoverable_time").parse::<i64>().unwrap() > 0);
}

/// Runs the undo commands in `output`, and returns their number.
fn run_printed_undos(shell: &Shell, output: &str) -> usize {
    let lines = Vec::from_iter(output.lines().filter(|line| line.starts_with("    aikv undo")));
    for line in &lines {
        // A leader can acknowledge a write that only its followers have stored so far.
        let undo = || shell.command(&format!("{line} --work-dir . --yes")).output().unwrap();
        wait_until(line, || undo().status.success());
    }
    lines.len()
}

fn delete_and_undo(mut client: Client, port: u16) {
    wait_for_history(&mut client);
    run_all(&mut client, "SET t:0 other,SELECT 3,MSET t:keep 1 other 1 t:gone 1,DEL t:gone");
    client.call(&[b"EVAL", b"for i = 1, 9500 do redis.call('SET', 't:' .. i, i) end", b"0"]);
    let shell = Shell::new();
    let delete = format!("aikv delete -p {port} --match 't:*' --exclude t:keep --db 3");
    shell.fails(&delete, "Add --yes");
    assert!(shell.run(&format!("{delete} --dry-run")).contains("delete 9500 keys of database 3"));
    // The second round must not find the position of the first.
    for value in ["first", "second"] {
        run_all(&mut client, &format!("SET t:1 {value}"));
        let output = shell.run(&format!("{delete} --yes"));
        assert!(output.ends_with("Deleted 9500 keys.\n") && !output.contains("NO UNDO"), "{output}");
        assert_eq!(client.line("DBSIZE"), Reply::Int(2));
        assert_eq!(run_printed_undos(&shell, &output), 1);
        assert_eq!(client.line("DBSIZE"), Reply::Int(9502));
        assert_eq!(client.line("STRLEN t:1"), Reply::Int(value.len() as i64));
    }
    run_all(&mut client, "SELECT 0");
    assert_eq!(client.line("DBSIZE"), Reply::Int(1));
}

#[test]
fn delete_is_undone_exactly_standalone_and_in_ha_mode() {
    let server = start(HISTORY);
    delete_and_undo(server.connect(), server.port);
    let service = ServiceCluster::start(&[]);
    delete_and_undo(service.connect(0), service.service_ports[1]);
}

#[test]
fn delete_reaches_all_shards_and_prints_an_undo_for_each() {
    let (shell, cluster) = (Shell::new(), Cluster::start(2, &[]));
    cluster.meet();
    cluster.assign_slots(2);
    for (node, lines) in cluster.nodes.iter().zip(["SET b 1,SET c 1", "SET a 1,SET {a}x 1"]) {
        wait_for_history(&mut node.connect());
        run_all(&mut node.connect(), lines);
    }
    let output =
        shell.run(&format!("aikv delete -p {} --match '*' --exclude c --yes", cluster.nodes[0].port));
    assert_eq!([0, 1].map(|node| cluster.run(node, "DBSIZE")), [Reply::Int(1), Reply::Int(0)]);
    assert_eq!(run_printed_undos(&shell, &output), 2);
    assert_eq!([0, 1].map(|node| cluster.run(node, "DBSIZE")), [Reply::Int(2), Reply::Int(2)]);
}

#[test]
fn delete_without_a_history_warns_before_its_question() {
    let (shell, server) = (Shell::new(), start("--history-max-size 0"));
    run_all(&mut server.connect(), "SET a 1,ACL SETUSER reader on nopass ~* +@all -unlink");
    let delete = format!("aikv delete 127.0.0.1:{} --match a", server.port);
    shell.fails(&format!("{delete} --yes --user reader"), "Matching keys may remain");
    for (answer, last_line, keys) in [("no", "Canceled", 1), ("yes", "Deleted 1 key.", 0)] {
        let mut terminal = Terminal::start(&delete);
        terminal.wait_for("NO UNDO");
        terminal.enter(answer);
        terminal.expect(keys == 0, last_line);
        assert_eq!(send(&server, "DBSIZE"), Reply::Int(keys));
    }
    assert!(shell.run(&delete).starts_with("No key of database 0 matches"));
}

#[test]
fn host_and_port_name_the_server_and_only_a_lone_h_prints_the_help() {
    let (shell, server) = (Shell::new(), start(""));
    let address = format!("-h 127.0.0.1 -p {}", server.port);
    send(&server, "SET a 1");
    assert_eq!(shell.run(&format!("aikv backup {address} --to saved --quiet 2>&1")), "");
    let list: serde_json::Value = serde_json::from_str(&shell.run("aikv backups saved --json")).unwrap();
    assert_eq!(list[0]["keys"], 1);
    for restore in ["import saved", "restore saved --no-save --yes"] {
        send(&server, "DEL a");
        shell.run(&format!("aikv {restore} {address}"));
        assert_eq!(send(&server, "DBSIZE"), Reply::Int(1));
    }
    assert!(shell.run("aikv backup -h").contains("-p <PORT>"));
    shell.fails(&format!("aikv backup -p {} --to saved -h", server.port), "a value is required");
    shell.fails(&backup_line(server.port, &format!("saved {address}")), "either as SERVER");
    shell.fails("aikv inspect -h 127.0.0.1 saved", "takes no -h HOST");
}

#[test]
fn dry_import_counts_the_keys_and_copies_nothing() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    run_all(&mut source.connect(), "MSET a 1 b 1,SELECT 2,SET a 1");
    shell.run(&backup_line(source.port, "saved"));
    for import in [import_line(source.port, &target, ""), format!("aikv import saved -p {}", target.port)] {
        assert!(shell.run(&format!("{import} --dry-run --match a")).contains("copy 2 keys"));
        shell.fails(&format!("{import} --dry-run --match typo"), "no key matches");
        shell.fails(&format!("{import} --match typo"), "no key matches");
    }
    assert_eq!(send(&target, "DBSIZE"), Reply::Int(0));
}

#[test]
fn undo_with_db_restores_only_that_database() {
    let (shell, server) = (Shell::new(), start(HISTORY));
    let (mut client, undo) = (server.connect(), format!("aikv undo -p {} --work-dir . --yes", server.port));
    run_all(&mut client, "SET a 1,SELECT 3,SET b 1,FLUSHALL,WAITAOF 1 0 0");
    shell.run(&format!("{undo} --db 3"));
    assert_eq!([send(&server, "DBSIZE"), client.line("DBSIZE")], [Reply::Int(0), Reply::Int(1)]);

    let server = start(HISTORY);
    run_all(&mut server.connect(), "SET a 1,FLUSHDB,WAITAOF 1 0 0");
    shell.fails(&format!("aikv undo -p {} --work-dir . --yes --db 3", server.port), "another database");
}
