//! Backups: `aikv backup` with each kind of source (`sources`) and of store (`directory`, `s3`), restores
//! into a running server (`import`, `rollback`), and the classic shell script (`scripts`).
//! Also files that cannot be loaded completely (`formats`), and `--until` (`undo`, `history`).
//! Also imports of large keys (`large_keys`), and from a source without replication (`managed`).
//! `object_stores` imitates the quirks of S3 providers, and the services that issue credentials.
//! `inspect` compares `aikv inspect` with a server.
//! Also the removal of deleted data from the disks (`erasure`).
//! `guides` runs the documented examples, with the harness in `reader`.

mod blessed;
mod directory;
mod erasure;
mod formats;
mod guides;
mod habits;
mod history;
mod import;
mod inspect;
mod large_keys;
mod managed;
mod object_stores;
mod reader;
mod rollback;
mod s3;
mod scripts;
mod sources;
mod undo;

use crate::{AIKV, start};
use aikv_testkit::{Client, Reply, ServerProcess};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const OPTIONS: &[&str] = &["--save", "", "--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0"];

fn send(server: &ServerProcess, line: &str) -> Reply {
    let reply = server.connect().line(line);
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    reply
}

/// Runs commands that are separated by commas.
fn run_all(client: &mut Client, lines: &str) {
    for line in lines.split(',') {
        assert!(!matches!(client.line(line), Reply::Error(_)), "{line}");
    }
}

fn import_line(source_port: u16, target: &ServerProcess, rest: &str) -> String {
    format!("aikv import 127.0.0.1:{source_port} --to 127.0.0.1:{} {rest}", target.port)
}

fn digest(server: &ServerProcess) -> Reply {
    send(server, "DEBUG DIGEST")
}

/// Returns a server whose snapshot needs two parts in S3 and in an archive.
fn start_with_large_key() -> ServerProcess {
    let server = start("--rdbcompression no");
    send(&server, "SETRANGE large 35000000 end");
    server
}

fn backup_line(port: u16, rest: &str) -> String {
    format!("aikv backup 127.0.0.1:{port} --to {rest}")
}

/// Runs command lines in a temporary directory.
struct Shell {
    dir: TempDir,
    variables: Vec<(&'static str, String)>,
}

impl Shell {
    fn new() -> Shell {
        let path =
            format!("{}:{}", Path::new(AIKV).parent().unwrap().display(), std::env::var("PATH").unwrap());
        Shell { dir: TempDir::new().unwrap(), variables: vec![("PATH", path)] }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command
            .args(["-eo", "pipefail", "-c", line])
            .current_dir(&self.dir)
            .env_clear()
            .envs(self.variables.clone());
        command
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    fn fails(&self, line: &str, reason: &str) {
        let output = self.command(line).output().unwrap();
        let has_reason = String::from_utf8_lossy(&output.stderr).contains(reason);
        assert!(!output.status.success() && has_reason, "{line}: {output:?}");
    }

    /// Returns the names of the complete backups.
    fn list(&self, location: &str) -> Vec<String> {
        let list = self.run(&format!("aikv backups {location}"));
        list.lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
    }

    /// Returns the complete and the incomplete backups in a directory.
    fn subdirectories(&self, dir: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.dir.path().join(dir)).into_iter().flatten();
        entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect()
    }

    fn restore(&self, location: &str) -> ServerProcess {
        self.run(&format!("aikv restore --dir data {location}"));
        ServerProcess::aikv(&self.dir.path().join("data"), OPTIONS)
    }

    /// Damages the only backup at `location`, whose files are in `dir`, in several ways.
    fn assert_damage_changes_nothing(&self, location: &str, dir: &str) {
        let target = start("");
        self.run(&format!("mkdir -p data; echo old > data/dump.rdb; cp -r {dir}/2* intact"));
        for (damage, reason) in [
            ("truncate -s -1 shard-0.rdb", "shard-0.rdb"),
            ("sed -i s/redis-ver/redis-vex/ shard-0.rdb", "shard-0.rdb"),
            // An RDB with a zero checksum is valid by itself.
            ("truncate -s -8 shard-0.rdb; truncate -s +8 shard-0.rdb", "differs from the manifest"),
            ("rm shard-0.rdb", "is missing"),
            ("truncate -s 100 manifest.json", "manifest.json"),
            ("sed -i 's/: 16383/: 16000/' manifest.json", "every slot"),
            ("rm manifest.json", "no complete backup"),
        ] {
            // The S3 server caches directories for 20 ms.
            self.run(&format!("cp intact/* {dir}/2*; cd {dir}/2*; {damage}; sleep 0.05"));
            self.fails(&format!("aikv inspect {location}"), reason);
            self.fails(&format!("aikv restore {location} --dir data"), reason);
            self.fails(&format!("aikv import {location} --to 127.0.0.1:{}", target.port), reason);
        }
        assert_eq!(self.run("cat data/dump.rdb; find data -mindepth 1 -type d"), "old\n");
        assert_eq!(send(&target, "DBSIZE"), Reply::Int(0));
    }
}

#[test]
fn tilde_that_no_shell_has_expanded_is_an_error() {
    let shell = Shell::new();
    for line in ["backup --to=~/backups", "restore '~/backups'", "inspect dump.rdb --work-dir=~/tmp"] {
        shell.fails(&format!("aikv {line}"), "only a shell expands '~'");
    }
}
