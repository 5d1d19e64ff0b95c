//! Tests that no ordinary action loses data on disk: the data directory, files that the server did not write,
//! `aikv restore`, and the commands of the troubleshooting guide.

mod aof_in_use;
mod defaults;
mod directory;
mod foreign;
mod guide;
mod last_backup;
mod overlap;
mod overrides;
mod restore;
mod resync;
mod start;
#[cfg(target_os = "linux")]
mod volumes;

use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

const AIDB: &[&str] = &["--engine", "aidb"];
const MEMORY: &[&str] = &["--appendonly", "no"];
const MEMORY_WITH_AOF: &[&str] = &["--appendonly", "yes"];

/// Sets the keys `<prefix>:0` to `<prefix>:<count - 1>`.
fn fill(client: &mut Client, prefix: &str, count: usize) {
    for i in 0..count {
        assert_eq!(client.inline(&format!("SET {prefix}:{i} {i}")), "+OK");
    }
}

/// Returns a data directory in which a server with `args` stored `count` keys and saved them.
fn data_dir_with(args: &[&str], prefix: &str, count: usize) -> TempDir {
    let dir = TempDir::new().unwrap();
    let mut server = ServerProcess::aikv(dir.path(), args);
    fill(&mut server.connect(), prefix, count);
    server.shut_down(b"SAVE");
    dir
}

fn key_count(server: &ServerProcess) -> i64 {
    let Reply::Int(count) = server.connect().line("DBSIZE") else { panic!("DBSIZE is a number") };
    count
}

/// Returns the number of keys with which a server starts in `dir`.
fn keys_at_start(dir: &Path, args: &[&str]) -> i64 {
    key_count(&ServerProcess::aikv(dir, args))
}

/// Lets the next start take its role from its options, as a server without an AOF does.
fn forget_role(dir: &Path) {
    aikv_sys::file::remove_if_exists(&dir.join("dump.rdb.overrides"));
}

/// The result of a process that has exited.
struct Exit {
    is_success: bool,
    /// Standard output, followed by standard error.
    text: String,
}

/// Runs a command that prints little and must exit by itself.
fn run(command: &mut Command) -> Exit {
    let log_dir = TempDir::new().unwrap();
    let log = fs::File::create(log_dir.path().join("output")).unwrap();
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    let mut process = KillOnDrop(command.spawn().unwrap());
    wait_until("the command to exit", || process.0.try_wait().unwrap().is_some());
    let text = fs::read_to_string(log_dir.path().join("output")).unwrap();
    Exit { is_success: process.0.wait().unwrap().success(), text }
}

struct KillOnDrop(std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _already_exited = self.0.kill();
        let _already_exited = self.0.wait();
    }
}

fn run_aikv(dir: &Path, args: &[&str]) -> Exit {
    let port = free_port().to_string();
    let (command, args) = args.split_at(usize::from(args.starts_with(&["restore"])));
    let address = ["--bind", "127.0.0.1", "--port", &port];
    run(Command::new(AIKV).current_dir(dir).args(command).args(address).args(args))
}

/// Runs the binary in `dir`, expects it to fail, and returns its output.
#[track_caller]
fn failure_of(dir: &Path, args: &[&str]) -> String {
    let exit = run_aikv(dir, args);
    assert!(!exit.is_success, "{args:?}: {}", exit.text);
    exit.text
}

#[track_caller]
fn shell(dir: &Path, script: &str) -> String {
    let exit = run(Command::new("sh").current_dir(dir).args(["-ec", script]));
    assert!(exit.is_success, "{script}: {}", exit.text);
    exit.text
}

/// Returns the `kept-*` directories in `dir`.
fn kept_dirs(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries.filter(|e| e.file_name().to_string_lossy().starts_with("kept-")).map(|e| e.path()).collect()
}

/// Restores `backup` into a new directory and returns the number of keys there.
#[track_caller]
fn keys_in_backup(backup: &Path) -> i64 {
    let dir = TempDir::new().unwrap();
    let exit = run_aikv(dir.path(), &["restore", backup.to_str().unwrap(), "--dir", "."]);
    assert!(exit.is_success, "{}", exit.text);
    keys_at_start(dir.path(), MEMORY)
}

/// Returns the number of keys in the only `kept-*` directory in `dir`.
#[track_caller]
fn kept_keys(dir: &Path) -> i64 {
    let kept = kept_dirs(dir);
    assert_eq!(kept.len(), 1, "{kept:?}");
    keys_in_backup(&kept[0])
}

/// Returns the numbers of keys in the `kept-*` directories in `dir`, in ascending order.
fn kept_key_counts(dir: &Path) -> Vec<i64> {
    let mut counts: Vec<i64> = kept_dirs(dir).iter().map(|kept| keys_in_backup(kept)).collect();
    counts.sort_unstable();
    counts
}

fn copy_rdb(from: &TempDir, to: &TempDir) {
    fs::copy(from.path().join("dump.rdb"), to.path().join("dump.rdb")).unwrap();
}

/// Returns the first command that a server log suggests.
#[track_caller]
fn printed_command(log: &str) -> String {
    let command = log.lines().find_map(|line| Some(line.split_once("stop the server and run: ")?.1));
    command.unwrap_or_else(|| panic!("no command in:\n{log}")).to_owned()
}

/// Waits until the AOF is complete and writes are accepted.
fn wait_for_aof(client: &mut Client) {
    wait_until("the AOF rewrite", || {
        client.info("aof_rewrites") != "0"
            && client.info("aof_rewrite_in_progress") == "0"
            && client.inline("PING") == "+PONG"
    });
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "expected {part:?} in:\n{text}");
}
