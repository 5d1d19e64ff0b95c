//! Backups to a directory and to standard output: retention, interrupted runs and damaged files.

use super::{OPTIONS, Shell, backup_line, digest, send, start, start_with_large_key};
use aikv_testkit::{Reply, ServerProcess, wait_until};

#[test]
fn newest_backup_may_follow_unnamed_ones_of_its_server_but_no_other_name() {
    let (shell, server) = (Shell::new(), start(""));
    for (key, options) in [("a", ""), ("b", "--name shop --keep 1"), ("c", "--name shop --keep 1")] {
        send(&server, &format!("SET {key} 1"));
        shell.run(&backup_line(server.port, &format!("backups {options}")));
    }
    assert_eq!(shell.list("backups").len(), 2);
    assert_eq!(send(&shell.restore("backups"), "DBSIZE"), Reply::Int(3));
    shell.run(&backup_line(server.port, "backups --name clone"));
    shell.fails("aikv inspect backups", "several sources");
}

#[test]
fn retention_spares_other_sources_foreign_files_and_the_last_keys() {
    let (shell, server, other) = (Shell::new(), start(""), start(""));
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
    shell.fails("aikv restore backups --dir data", "several sources");
    assert_eq!(send(&shell.restore(&format!("backups/{full}")), "DBSIZE"), Reply::Int(1));
    send(&server, "SET key value");
    let refilled = back_up();
    assert_eq!(shell.list("backups"), [foreign, newest, refilled]);
    assert_eq!(shell.run(&format!("test -e backups/dump.rdb; ls backups/{first}")), "notes\n");
}

#[test]
fn only_intact_backups_are_counted_or_deleted() {
    let (shell, server) = (Shell::new(), start(""));
    send(&server, "SET key value");
    let changes = ["gzip *", "gzip manifest.json", "gzip shard-0.rdb", "truncate -s -1 shard-0.rdb", "true"];
    for change in changes {
        shell.run(&backup_line(server.port, "backups"));
        shell.run(&format!("cd $(ls -d backups/2* | tail -n 1); {change}"));
        if change == "gzip *" {
            shell.fails("aikv restore backups --dir data", "no complete backup");
        }
    }
    let files = shell.run("find backups -type f");
    let output = shell.run(&backup_line(server.port, "backups --keep 2 2>&1"));
    assert_eq!(output.matches("neither counts nor deletes").count(), 4, "{output}");
    shell.run(&format!("ls {}", files.replace('\n', " ")));
    shell.run("gzip $(ls -d backups/2* | tail -n 1)/*");
    shell.fails("aikv restore backups --dir data", "Decompress or decrypt");
}

#[test]
fn source_keeps_its_identity_over_a_restart_but_does_not_pass_it_to_a_copy() {
    let (shell, mut first) = (Shell::new(), start(""));
    let back_up = |port, options| {
        shell.run(&backup_line(port, &format!("backups --keep 1 {options}")));
        shell.list("backups").len()
    };
    assert_eq!(back_up(first.port, ""), 1);
    first.kill();
    let mut restarted = ServerProcess::aikv(first.dir(), OPTIONS);
    assert_eq!(back_up(restarted.port, ""), 1);
    restarted.kill();
    let (port, dir) = (restarted.port, shell.dir.path());
    let line =
        format!("cp -a {}/.dump.rdb.last-backup .; exec aikv --port {port} --save ''", first.dir().display());
    let successor = ServerProcess::spawn(&mut shell.command(&line), dir, port);
    wait_until("the server", || successor.log().contains("Ready to accept"));
    assert_eq!([back_up(port, ""), back_up(port, "--name a"), back_up(port, "--name a")], [2, 3, 3]);
}

#[test]
fn restore_stops_before_an_empty_backup_or_an_unused_directory() {
    let (shell, server) = (Shell::new(), start(""));
    for command in ["SET key value", "FLUSHALL"] {
        send(&server, command);
        shell.run(&backup_line(server.port, "backups"));
    }
    let full = format!("backups/{}", shell.list("backups")[0]);
    shell.fails("aikv restore backups --dir data", &full);
    shell.fails(&format!("aikv import backups --to 127.0.0.1:{}", server.port), &full);
    shell.fails(&format!("aikv restore {full}"), "confirm the directory with --data-dir");
    shell.run(&format!("test ! -e dump.rdb; aikv restore {full} --data-dir .; aikv restore {full}"));
}

#[test]
fn restore_suggests_the_last_backup_with_keys_after_a_lost_volume() {
    let (shell, lost, empty) = (Shell::new(), start(""), start(""));
    send(&lost, "SET key value");
    for server in [&lost, &lost, &empty] {
        shell.run(&backup_line(server.port, "backups"));
    }
    let full = format!("backups/{}", shell.list("backups")[1]);
    shell.fails("aikv restore backups --dir data", &full);

    for server in [&lost, &lost, &empty, &empty] {
        shell.run(&backup_line(server.port, "named --name a"));
    }
    shell.run("gzip $(ls -d named/2* | tail -n 1)/*");
    shell.fails("aikv restore named --dir data", &format!("named/{}", shell.list("named")[1]));
}

#[test]
fn restore_stops_before_a_backup_that_is_dated_in_the_future() {
    let (shell, server) = (Shell::new(), start(""));
    send(&server, "SET old value");
    shell.run(&backup_line(server.port, "backups"));
    shell.run("cd backups; name=$(ls -d 2*); mv $name 2999${name:4}");
    assert_eq!(send(&shell.restore("backups"), "DBSIZE"), Reply::Int(1), "one backup leaves no doubt");
    send(&server, "SET new value");
    shell.run(&backup_line(server.port, "backups"));
    for name in shell.list("backups") {
        shell.fails("aikv restore backups --dir data", &name);
        shell.fails(&format!("aikv import backups --to 127.0.0.1:{} --replace", server.port), &name);
    }
}

#[test]
fn restore_stops_if_a_location_also_has_a_data_file() {
    let (shell, server) = (Shell::new(), start(""));
    send(&server, "SET key value");
    shell.run(&backup_line(server.port, "backups"));
    shell.run("cp backups/2*/shard-0.rdb backups/dump.rdb");
    shell.fails("aikv restore backups --dir data", "several datasets (dump.rdb, ");
}

#[test]
fn interrupted_runs_leave_only_the_earlier_backup() {
    let (shell, server) = (Shell::new(), start(""));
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
    let (shell, server) = (Shell::new(), start(""));
    send(&server, "SET key value");
    shell.run(&backup_line(server.port, "backups"));
    shell.assert_damage_changes_nothing("backups", "backups");
}

#[test]
fn parent_of_the_location_is_restored_through_the_manifest() {
    let (shell, server) = (Shell::new(), start(""));
    send(&server, "SET key value");
    shell.run(&backup_line(server.port, "parent/backups"));
    assert_eq!(digest(&shell.restore("parent")), digest(&server));
    for stray in ["parent/dump.rdb", "parent/old/dump.rdb"] {
        shell.run(&format!("mkdir -p parent/old; cp data/dump.rdb {stray}"));
        shell.fails("aikv restore parent --dir data", &format!("(backups, {})", &stray["parent/".len()..]));
        shell.run(&format!("rm {stray}"));
    }
    shell.fails("rm parent/backups/*/manifest.json; aikv restore parent --dir other", "no complete backup");
}

#[test]
fn archive_is_restored_from_standard_input_and_extracted_by_tar() {
    let (shell, server) = (Shell::new(), start_with_large_key());
    shell.run(&backup_line(server.port, "- > archive"));
    shell.fails("head -c -2048 archive | aikv restore - --dir data", "unchanged");
    assert_eq!(send(&shell.restore("- < archive"), "GETRANGE large -3 -1"), Reply::Text("end".into()));
    shell.fails("echo encrypted | aikv restore - --dir data", "not a tar archive");
    shell.fails(&backup_line(server.port, "host:/backups"), "neither a directory");
    shell.run("tar xf archive; cat 2*/shard-0.rdb.00000{0,1} > dump.rdb; aikv check rdb dump.rdb");
    shell.fails(&backup_line(server.port, "- > /dev/full"), "No space left");
}

#[test]
fn last_backup_before_a_flush_is_guarded_although_keys_were_written_since() {
    let (shell, server) = (Shell::new(), start(""));
    for line in ["DEBUG POPULATE 200", "DEL key:0", "FLUSHALL", "SET a 1", "SET b 1"] {
        send(&server, line);
        shell.run(&backup_line(server.port, "backups --keep 1"));
    }
    let [full, _newest] = &shell.list("backups")[..] else { panic!("expected two backups") };
    shell.fails("aikv restore backups --dir data", &format!("{full} has 199"));
    shell.run(&format!("mv backups/{full} backups/2000{}", &full[4..]));
    let output = shell.run("aikv restore backups --dir data 2>&1");
    assert!(output.contains("Warning: The newest backup") && output.contains("Restored 2 keys"), "{output}");
}

#[test]
fn restored_file_is_readable_only_for_those_who_can_write_its_directory() {
    let (shell, server) = (Shell::new(), start(""));
    shell.run(&backup_line(server.port, "backups"));
    shell.run("mkdir -m 755 public; mkdir -m 775 shared");
    for (dir, modes) in [("new", "700\n600\n"), ("public", "755\n600\n"), ("shared", "775\n640\n")] {
        shell.run(&format!("umask 022; aikv restore backups --data-dir {dir}"));
        assert_eq!(shell.run(&format!("stat -c %a {dir} {dir}/dump.rdb")), modes);
    }
}
