//! `aikv check config`, and the texts of configuration errors.

use super::{aikv, dir_with, failure, start_command};
use crate::AIKV;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::process::Command;
use tempfile::TempDir;

const CHECK: [&str; 3] = ["check", "config", "a.conf"];

#[test]
fn check_reports_what_would_prevent_startup() {
    for (text, expected) in [
        ("dir file/data", "file/data: Not a directory"),
        ("logfile missing/aikv.log", "missing/aikv.log: No such file or directory"),
        ("unixsocket missing/aikv.sock", "missing/aikv.sock: No such file or directory"),
        ("dir new\naclfile file", "new/file': No such file or directory"),
        ("aclfile file", "file:1 should start with user keyword"),
        ("user app on -flushal", "Unknown command or category name"),
        ("rename-command nosuch other", "nosuch"),
        ("tls-port 1\ntls-ca-cert-file missing.crt", "missing.crt: No such file or directory"),
    ] {
        let dir = dir_with(&[("a.conf", text), ("file", "x")]);
        let errors = failure(dir.path(), aikv(&CHECK, &[]));
        assert!(errors.contains(expected), "{text}: {errors}");
    }
}

#[test]
fn check_creates_nothing() {
    let text = "storage-engine aidb\ndir new/data\nlogfile aikv.log\npidfile pid\nunixsocket socket";
    let dir = dir_with(&[("a.conf", text)]);
    let output = aikv(&CHECK, &[]).current_dir(dir.path()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "a.conf: configuration is valid\n", "{output:?}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// Runs the binary as a user other than root, and returns its errors.
pub(crate) fn unprivileged_failure(dir: &TempDir, args: &[&str]) -> String {
    const UNPRIVILEGED: u32 = 65_534;
    // Run the binary through an inherited file descriptor, because an unprivileged user may have no access to
    // the build directory.
    let mut command = Command::new("/proc/self/fd/0");
    command.stdin(fs::File::open(AIKV).unwrap()).args(args);
    if dir.path().metadata().unwrap().uid() == 0 {
        command.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
    }
    failure(dir.path(), command)
}

#[test]
fn start_with_an_aof_of_another_user_names_the_path_and_the_next_step() {
    let dir = dir_with(&[]);
    let mut server = start_command(dir.path(), aikv(&["--appendonly", "yes"], &[]));
    server.shut_down(b"NOSAVE");
    let chmod = "chmod -R a+rwX .; chmod a-w appendonlydir/*.incr.aof";
    assert!(Command::new("sh").current_dir(&dir).args(["-ec", chmod]).status().unwrap().success());
    let errors = unprivileged_failure(&dir, &["--appendonly", "yes", "--port", &server.port.to_string()]);
    assert!(errors.contains("/appendonlydir: Permission denied") && errors.contains("chown -R"), "{errors}");
}

#[test]
fn check_reports_missing_permissions() {
    let dir = dir_with(&[("a.conf", "dir locked/new"), ("b.conf", "dir open")]);
    let set_mode =
        |name: &str, mode| fs::set_permissions(dir.path().join(name), Permissions::from_mode(mode));
    fs::create_dir(dir.path().join("locked")).unwrap();
    fs::create_dir_all(dir.path().join("open/appendonlydir")).unwrap();
    fs::write(dir.path().join("open/appendonlydir/a.aof"), "").unwrap();
    let readable = [(".", 0o755), ("a.conf", 0o644), ("b.conf", 0o644), ("locked", 0o555)];
    let aof = [("open", 0o777), ("open/appendonlydir", 0o777), ("open/appendonlydir/a.aof", 0o444)];
    for (name, mode) in readable.iter().chain(&aof) {
        set_mode(name, *mode).unwrap();
    }
    let check = |file: &str| unprivileged_failure(&dir, &["check", "config", file]);
    assert!(check("a.conf").contains("locked/new: Permission denied"));
    assert!(check("b.conf").contains("a.aof: Permission denied"));
}

#[test]
fn relative_paths_ignore_a_data_dir_with_port_placeholder() {
    let dir = dir_with(&[("a.conf", "dir data/{port}\naclfile users.acl"), ("users.acl", "user app on >x")]);
    assert!(aikv(&CHECK, &[]).current_dir(dir.path()).output().unwrap().status.success());
    assert!(super::can_log_in(&start_command(dir.path(), aikv(&["a.conf"], &[])), "app x"));
}

#[test]
fn errors_name_their_source_and_agree_with_each_other() {
    let dir = dir_with(&[("a.toml", "[server]\nport = 70000")]);
    let errors = failure(dir.path(), aikv(&["--prot", "6380"], &[]));
    assert!(errors.contains("did you mean 'port'?") && !errors.contains("at line"), "{errors}");
    assert_eq!(
        failure(dir.path(), aikv(&["a.toml"], &[])),
        "Error: Invalid configuration: a.toml:2: port = 70000: must be between 1 and 65535, or 0 to \
         disable it\n"
    );
}
