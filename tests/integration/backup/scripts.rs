//! Runs the classic script of `docs/guides/backup.md` under write load, and tests `BACKUP`.

use super::guides::BACKUP;
use super::reader::block;
use super::{Shell, run_all};
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Returns the guide's script, which then writes to the working directory.
fn classic_script(port: u16) -> String {
    block(BACKUP, "#!/bin/sh").replace("/backup/", "./").replace("6379", &port.to_string())
}

fn restore(data: &Path, backup: &Path) {
    let mut command = Command::new(crate::AIKV);
    let output = command
        .current_dir(data)
        .arg("restore")
        .args(OPTIONS)
        .args(["--dir", "."])
        .arg(backup)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

const OPTIONS: &[&str] = &["--engine", "aidb", "--save", "", "--appendfsync", "everysec"];

/// Writes numbered pairs of keys, one pair per transaction, until `stop` is set. A consistent backup contains
/// only complete pairs, without gaps.
fn write_pairs(server: &ServerProcess, stop: &Arc<AtomicBool>) -> std::thread::JoinHandle<u64> {
    let (mut client, stop) = (server.connect(), Arc::clone(stop));
    std::thread::spawn(move || {
        let mut count = 0;
        while !stop.load(Ordering::Relaxed) {
            for line in ["MULTI", &format!("SET a:{count} 1"), &format!("SET b:{count} 1"), "EXEC"] {
                client.line(line);
            }
            count += 1;
        }
        count
    })
}

/// Verifies the pairs on a restored server and returns their number.
fn verify_pairs(server: &ServerProcess) -> u64 {
    let mut client = server.connect();
    let Reply::Int(keys) = client.line("DBSIZE") else { panic!("DBSIZE is a number") };
    assert!(keys % 2 == 0, "half a transaction was restored");
    let count = keys as u64 / 2;
    for i in 0..count {
        assert_eq!(client.line(&format!("EXISTS a:{i} b:{i}")), Reply::Int(2), "pair {i} of {count}");
    }
    count
}

#[test]
#[ignore = "needs redis-cli"]
fn classic_script_and_sealed_aof_restore_consistent_data() {
    let (data, shell) = (tempfile::TempDir::new().unwrap(), Shell::new());
    let [rdb, sealed] = ["backup.rdb", "backup.tar.gz"].map(|name| shell.dir.path().join(name));
    // Neither backup may depend on the default names.
    let names = ["--dbfilename", "my data", "--appenddirname", "my aof", "--backupdirname", "my backup"];
    let mut server = ServerProcess::aikv(data.path(), &[OPTIONS, &names].concat());
    let stop = Arc::new(AtomicBool::new(false));
    let writer = write_pairs(&server, &stop);
    let mut admin = server.connect();
    wait_until("the first pair", || admin.line("DBSIZE") != Reply::Int(0));
    admin.line("BGREWRITEAOF");
    shell.run(&classic_script(server.port));
    assert_eq!(shell.run("mv dump-*.rdb backup.rdb; stat -c %a *"), "600\n");
    assert_ne!(admin.info("last_backup_time"), "0");
    run_all(&mut admin, "BACKUP START");
    wait_until("the base", || format!("{:?}", admin.line("BACKUP STATUS")).contains("incrementing"));
    run_all(&mut admin, "BACKUP SEAL");
    shell.run(&format!("tar -czf backup.tar.gz -C '{}/my backup' .", data.path().display()));
    run_all(&mut admin, "BACKUP CLEANUP");
    assert_eq!(admin.line("BACKUP LIST"), Reply::Array(Vec::new()));
    stop.store(true, Ordering::Relaxed);
    let written = writer.join().expect("writing works");
    server.kill();

    let [in_restored_rdb, in_archive] = [&rdb, &sealed].map(|backup| {
        restore(data.path(), backup);
        verify_pairs(&ServerProcess::aikv(data.path(), OPTIONS))
    });

    // Restore only the RDB file, into an empty directory.
    let empty = tempfile::TempDir::new().unwrap();
    std::fs::copy(&rdb, empty.path().join("dump.rdb")).expect("copying");
    let mut restored = ServerProcess::aikv(empty.path(), OPTIONS);
    let in_rdb = verify_pairs(&restored);
    assert!(in_rdb > 0 && in_rdb == in_restored_rdb && in_rdb <= in_archive && in_archive <= written);
    restored.shut_down(b"NOSAVE");
    // The data is now in the AOF, so the RDB file is no longer needed.
    std::fs::remove_file(empty.path().join("dump.rdb")).expect("remove dump.rdb");
    assert_eq!(verify_pairs(&ServerProcess::aikv(empty.path(), OPTIONS)), in_rdb);
}

#[test]
#[ignore = "needs redis-cli"]
fn classic_script_leaves_no_backup_after_a_timeout_or_a_refusal() {
    let (shell, server) = (Shell::new(), crate::start("--rdb-key-save-delay 100000000"));
    let (script, mut client) =
        (classic_script(server.port).replace("timeout 3600", "timeout 1"), server.connect());
    for line in ["SET k v", "ACL SETUSER default -sync"] {
        run_all(&mut client, line);
        shell.fails(&script, "");
        assert_eq!(shell.run("find . -name '*.rdb'"), "");
        assert_eq!(client.info("last_backup_time"), "0");
    }
}

#[test]
fn sealed_backup_contains_only_writes_before_seal() {
    back_up_and_restore("yes");
}

#[test]
fn backup_with_appendonly_no_uses_temporary_aof() {
    back_up_and_restore("no");
}

fn back_up_and_restore(appendonly: &str) {
    let data = tempfile::TempDir::new().expect("create a temp directory");
    let server = ServerProcess::aikv(data.path(), &["--appendonly", appendonly, "--save", ""]);
    let mut client = server.connect();
    let ok = Reply::Text("OK".into());
    let is_error = |reply: Reply| matches!(reply, Reply::Error(_));
    for command in ["SEAL", "ABORT"] {
        assert!(is_error(client.line(&format!("BACKUP {command}"))), "{command} without a backup");
    }
    client.line("SET before 1");
    assert_eq!(client.line("BACKUP START"), ok);
    let state = |client: &mut aikv_testkit::Client| match client.line("BACKUP STATUS") {
        Reply::Array(fields) => fields[1].clone(),
        other => panic!("{other:?}"),
    };
    while state(&mut client) != Reply::Text("incrementing".into()) {
        assert_eq!(client.info("backup_in_progress"), "1");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    client.line("SET between 1");
    assert!(is_error(client.line("BACKUP START")) && is_error(client.line("BGREWRITEAOF")));
    assert_eq!(client.line("BACKUP SEAL"), ok);
    client.line("SET after 1");
    assert_eq!(state(&mut client), Reply::Text("sealed".into()));
    assert_eq!(client.info("backup_in_progress"), "0");
    // A permanent AOF can be rewritten without affecting the backup. A temporary AOF is removed.
    if appendonly == "yes" {
        client.line("BGREWRITEAOF");
    }
    while appendonly == "no" && data.path().join("appendonlydir").exists() {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    assert_eq!(client.info("aof_enabled"), if appendonly == "yes" { "1" } else { "0" });
    while client.info("aof_rewrite_in_progress") == "1" {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    let Reply::Array(files) = client.line("BACKUP LIST") else { panic!("an array") };
    assert_eq!(files.len(), 3, "{files:?}");

    let restored = tempfile::TempDir::new().expect("create a temp directory");
    let aof_dir = restored.path().join("appendonlydir");
    std::fs::create_dir(&aof_dir).expect("create the AOF directory");
    for file in files {
        let Reply::Text(path) = file else { panic!("a path") };
        let path = Path::new(&path);
        std::fs::copy(path, aof_dir.join(path.file_name().expect("it is a file")))
            .expect("the file is there");
    }
    let copy = ServerProcess::aikv(restored.path(), &["--appendonly", "yes", "--save", ""]);
    assert_eq!(copy.connect().line("EXISTS before between after"), Reply::Int(2));

    assert_eq!(client.line("BACKUP CLEANUP"), ok);
    assert!(std::fs::read_dir(data.path().join("backupdir")).expect("it is there").next().is_none());
    assert_eq!(client.line("BACKUP START"), ok);
    assert_eq!(client.line("BACKUP ABORT"), ok);
    assert_eq!(state(&mut client), Reply::Text("failed".into()));
    assert_eq!(client.line("BACKUP LIST"), Reply::Array(Vec::new()));
    assert_eq!(client.line("BACKUP START"), ok, "a failed backup needs no CLEANUP");
    assert_eq!(client.line("BACKUP ABORT"), ok);
    assert_eq!(client.line("BACKUP CLEANUP"), ok);
    assert_eq!(client.line("DBSIZE"), Reply::Int(3));
}

/// After a crash during a backup, the server must not load the backup's temporary AOF as its dataset.
#[test]
fn temporary_backup_aof_is_discarded_after_crash() {
    let data = tempfile::TempDir::new().expect("create a temp directory");
    let mut server = ServerProcess::aikv(data.path(), &["--appendonly", "no", "--save", ""]);
    let mut client = server.connect();
    client.line("SET old 1");
    client.line("BACKUP START");
    let is_incrementing = |client: &mut aikv_testkit::Client| match client.line("BACKUP STATUS") {
        Reply::Array(fields) => fields[1] == Reply::Text("incrementing".into()),
        other => panic!("{other:?}"),
    };
    while !is_incrementing(&mut client) {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    client.line("RENAME old new");
    client.line("SAVE");
    server.kill();
    // The temporary AOF is discarded, and the RDB file is loaded.
    let server = ServerProcess::aikv(data.path(), &["--appendonly", "yes", "--save", ""]);
    assert_eq!(server.connect().line("EXISTS new"), Reply::Int(1));
    assert_eq!(server.connect().line("DBSIZE"), Reply::Int(1));
}

/// A new AOF is not valid until its first base is written, so the next start depends on the RDB file.
#[test]
fn shutdown_before_first_aof_base_requires_rdb_save() {
    let data = tempfile::TempDir::new().expect("create a temp directory");
    let options = ["--appendonly", "no", "--save", "", "--rdb-key-save-delay", "200000"];
    let mut server = ServerProcess::aikv(data.path(), &options);
    let mut client = server.connect();
    for i in 0..100 {
        client.line(&format!("SET k:{i} 1"));
    }
    client.line("BGSAVE");
    assert_eq!(client.line("CONFIG SET appendonly yes"), Reply::Text("OK".into()));
    assert!(matches!(client.line("SHUTDOWN NOSAVE"), Reply::Error(_)));
    client.line("CONFIG SET rdb-key-save-delay 0");
    server.shut_down(b"SAVE");
    let server = ServerProcess::aikv(data.path(), &["--appendonly", "yes", "--save", ""]);
    assert_eq!(server.connect().line("DBSIZE"), Reply::Int(100));
}
