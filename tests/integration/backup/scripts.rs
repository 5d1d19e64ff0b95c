//! Runs the scripts in `docs/guides/backup.md` verbatim under write load, and tests `BACKUP`.

use aikv_testkit::{Reply, ServerProcess};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Extracts the shell script with this name from the guide.
pub(super) fn script(name: &str) -> String {
    script_in("docs/guides/backup.md", name)
}

pub(super) fn script_in(page: &str, name: &str) -> String {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).expect(page);
    let rest = text.split(&format!("```sh {name}\n")).nth(1).expect("the guide must contain the script");
    rest.split("\n```").next().expect("the code block must be closed").to_owned()
}

pub fn output(name: &str, port: u16, backup: &Path, timeout_s: u32) -> std::process::Output {
    let mut command = Command::new("sh");
    command.arg("-c").arg(script(name));
    command.env("PORT", port.to_string()).env("BACKUP", backup).env("TIMEOUT", timeout_s.to_string());
    command.output().expect("sh runs")
}

fn run(name: &str, port: u16, backup: &Path) {
    let output = output(name, port, backup, 60);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{name}: {text}");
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
fn documented_backup_scripts_restore_consistent_data() {
    let (data, other) = (tempfile::TempDir::new().unwrap(), tempfile::TempDir::new().unwrap());
    let (rdb, sealed) = (other.path().join("backup.rdb"), other.path().join("backup.tar.gz"));
    // The scripts must not depend on the default names.
    let names = ["--dbfilename", "my data", "--appenddirname", "my aof", "--backupdirname", "my backup"];
    let mut server = ServerProcess::aikv(data.path(), &[OPTIONS, &names].concat());
    let stop = Arc::new(AtomicBool::new(false));
    let writer = write_pairs(&server, &stop);
    let mut admin = server.connect();
    aikv_testkit::wait_until("the first pair", || admin.line("DBSIZE") != Reply::Int(0));
    admin.line("BGREWRITEAOF");
    run("backup-snapshot", server.port, &rdb);
    run("backup-log", server.port, &sealed);
    let Reply::Array(left) = admin.line("BACKUP LIST") else { panic!("BACKUP LIST must return an array") };
    assert!(left.is_empty(), "the script cleans up");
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
fn documented_backup_scripts_time_out_and_never_replace_a_backup() {
    for name in ["backup-snapshot", "backup-log"] {
        let data = tempfile::TempDir::new().unwrap();
        let server =
            ServerProcess::aikv(data.path(), &[OPTIONS, &["--rdb-key-save-delay", "100000000"]].concat());
        server.connect().line("SET k v");
        let backup = data.path().join("backup");
        let error = || String::from_utf8(output(name, server.port, &backup, 1).stderr).unwrap();
        assert!(error().contains("timed out") && !backup.exists(), "{name}");
        std::fs::write(&backup, "data").unwrap();
        assert!(error().contains("already exists"), "{name}");
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn snapshot_script_fails_after_a_canceled_save() {
    let server = crate::start("");
    let (mut client, backup) = (server.connect(), server.dir().join("backup"));
    for line in ["SET k v", "SAVE", "CONFIG SET rdb-key-save-delay 100000000"] {
        client.line(line);
    }
    let output = std::thread::scope(|scope| {
        let script = scope.spawn(|| output("backup-snapshot", server.port, &backup, 60));
        aikv_testkit::wait_until("the save", || client.info("rdb_bgsave_in_progress") == "1");
        client.line("BGSAVE CANCEL");
        script.join().unwrap()
    });
    assert!(String::from_utf8_lossy(&output.stderr).contains("canceled") && !backup.exists(), "{output:?}");
}

#[test]
#[ignore = "needs redis-cli"]
fn snapshot_script_waits_for_a_transfer_to_a_replica() {
    let data = tempfile::TempDir::new().unwrap();
    let slow = ["--repl-diskless-sync-delay", "0", "--rdb-key-save-delay", "100000000"];
    let server = ServerProcess::aikv(data.path(), &[OPTIONS, &slow].concat());
    let (mut client, mut replica) = (server.connect(), server.connect());
    client.line("SET k v");
    replica.inline("REPLCONF capa eof");
    assert!(replica.inline("PSYNC ? -1").contains("FULLRESYNC"));
    let error = output("backup-snapshot", server.port, &data.path().join("backup"), 1).stderr;
    assert!(String::from_utf8_lossy(&error).contains("timed out"), "{}", String::from_utf8_lossy(&error));
}

#[test]
#[ignore = "needs redis-cli"]
fn archive_of_aof_script_can_be_extracted_into_an_empty_data_directory() {
    let (data, empty) = (tempfile::TempDir::new().unwrap(), tempfile::TempDir::new().unwrap());
    let (server, archive) = (ServerProcess::aikv(data.path(), OPTIONS), data.path().join("backup.tar.gz"));
    server.connect().line("SET k v");
    run("backup-log", server.port, &archive);
    assert!(Command::new("tar").arg("-xzf").arg(&archive).current_dir(&empty).status().unwrap().success());
    assert_eq!(ServerProcess::aikv(empty.path(), OPTIONS).connect().line("DBSIZE"), Reply::Int(1));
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
    for command in ["SEAL", "ABORT", "CLEANUP"] {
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
