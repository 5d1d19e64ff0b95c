//! Backups to a directory and to standard output: retention, interrupted runs and damaged files.

use super::{AIKV, Shell, backup_line, send, start, start_with_large_key};
use aikv_testkit::{Reply, wait_until};

#[test]
fn retention_spares_other_sources_foreign_files_and_the_last_keys() {
    let (shell, server, other) = (Shell::new(), start(AIKV, &[]), start(AIKV, &[]));
    let back_up = || {
        shell.run(&backup_line(server.port, "backups --keep 2"));
        shell.list("backups").pop().unwrap()
    };
    shell.run(&backup_line(other.port, "backups"));
    assert_eq!(shell.run("find backups -mindepth 1 -perm /077"), "");
    let foreign = shell.list("backups").remove(0);
    send(&server, "SET key value");
    let [first, full] = [back_up(), back_up()];
    shell.run(&format!("touch backups/{first}/notes backups/dump.rdb"));
    send(&server, "FLUSHALL");
    let [_, empty, newest] = [back_up(), back_up(), back_up()];
    assert_eq!(shell.list("backups"), [&*foreign, &full, &empty, &newest]);
    shell.fails("aikv --dir data --restore backups", "several sources");
    assert_eq!(send(&shell.restore(&format!("backups/{full}")), "DBSIZE"), Reply::Int(1));
    send(&server, "SET key value");
    let refilled = back_up();
    assert_eq!(shell.list("backups"), [foreign, newest, refilled]);
    assert_eq!(shell.run(&format!("test -e backups/dump.rdb; ls backups/{first}")), "notes\n");
}

#[test]
fn interrupted_runs_leave_only_the_earlier_backup() {
    let (shell, server) = (Shell::new(), start(AIKV, &[]));
    let line = backup_line(server.port, "backups --keep 1");
    send(&server, "DEBUG POPULATE 1000");
    shell.run(&line);
    let earlier = shell.list("backups");
    shell.fails(&format!("trap '' XFSZ; ulimit -f 4; {line}"), "shard-0.rdb: File too large");
    assert_eq!(shell.subdirectories("backups").len(), 1);

    send(&server, "CONFIG SET rdb-key-save-delay 100000");
    let start_slow_run = || {
        wait_until("no transfer", || server.connect().info("connected_slaves") == "0");
        let child = shell.command(&format!("exec {line} 2>/dev/null")).spawn().unwrap();
        wait_until("the transfer", || server.connect().info("connected_slaves") == "1");
        child
    };
    let mut killed = start_slow_run();
    shell.fails(&line, "still running");
    killed.kill().unwrap();
    killed.wait().unwrap();
    let mut disconnected = start_slow_run();
    send(&server, "CLIENT KILL TYPE replica");
    assert!(!disconnected.wait().unwrap().success());
    shell.fails(&format!("{line} --timeout 1"), "timed out");
    assert_eq!(shell.list("backups"), earlier);
    assert_eq!(send(&shell.restore("backups"), "DBSIZE"), Reply::Int(1000));

    send(&server, "CONFIG SET rdb-key-save-delay 0");
    shell.run(&line);
    assert_eq!(shell.subdirectories("backups").len(), 1);
}

#[test]
fn damaged_backup_changes_nothing() {
    let (shell, server) = (Shell::new(), start(AIKV, &[]));
    send(&server, "SET key value");
    shell.run(&backup_line(server.port, "backups"));
    shell.assert_damage_changes_nothing("backups", "backups");
}

#[test]
fn archive_is_restored_from_standard_input_and_extracted_by_tar() {
    let (shell, server) = (Shell::new(), start_with_large_key());
    shell.run(&backup_line(server.port, "- > archive"));
    shell.fails("head -c -2048 archive | aikv --dir data --restore -", "unchanged");
    assert_eq!(send(&shell.restore("- < archive"), "GETRANGE large -3 -1"), Reply::Text("end".into()));
    shell.fails("echo encrypted | aikv --dir data --restore -", "not a tar archive");
    shell.fails(&backup_line(server.port, "host:/backups"), "neither a directory");
    shell.run("tar xf archive; cat 2*/shard-0.rdb.00000{0,1} > dump.rdb; aikv --check-rdb dump.rdb");
    shell.fails(&backup_line(server.port, "- > /dev/full"), "No space left");
}
