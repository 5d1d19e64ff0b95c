//! Tests of how a server is configured: files of other servers, environment variables, CONFIG REWRITE,
//! `aikv check config` and the log options.

pub(crate) mod check;
mod command_line;
mod effects;
mod environment;
mod files;
mod leaks;
mod logging;
mod peers;
mod rewrite;

use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, read_log, wait_until};
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// Creates a directory with the given files.
fn dir_with(files: &[(&str, &str)]) -> TempDir {
    let dir = TempDir::new().unwrap();
    for (name, text) in files {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

fn read(dir: &TempDir, name: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(dir.path().join(name)).unwrap()).into_owned()
}

fn aikv(args: &[&str], variables: &[(&str, &str)]) -> Command {
    let mut command = Command::new(AIKV);
    command.args(args).envs(variables.iter().copied());
    command
}

/// Runs `command` in `dir` on a free port, and waits until the server is ready.
fn start_command(dir: &Path, mut command: Command) -> ServerProcess {
    let (port, log_start) = (free_port(), read_log(dir).len());
    let mut server = ServerProcess::spawn(command.args(["--port", &port.to_string()]), dir, port);
    wait_until("the server to start", || {
        assert_eq!(server.child.try_wait().unwrap(), None, "{}", server.log());
        server.log()[log_start..].contains("Ready to accept connections")
    });
    server
}

/// Runs `command` in `dir`, checks that it fails, and returns its standard error.
fn failure(dir: &Path, mut command: Command) -> String {
    let output = command.current_dir(dir).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{errors}");
    errors
}

#[track_caller]
fn run_ok(client: &mut Client, line: &str) {
    assert_eq!(client.line(line), Reply::Text("OK".into()), "{line}");
}

/// Returns the items of an array of strings.
fn texts(reply: Reply) -> Vec<String> {
    let Reply::Array(items) = reply else { panic!("expected an array, got {reply:?}") };
    let text = |item| match item {
        Reply::Text(text) => text,
        other => panic!("expected a string, got {other:?}"),
    };
    items.into_iter().map(text).collect()
}

fn get(client: &mut Client, option: &str) -> String {
    texts(client.line(&format!("CONFIG GET {option}"))).remove(1)
}

fn can_log_in(server: &ServerProcess, credentials: &str) -> bool {
    server.connect().line(&format!("AUTH {credentials}")) == Reply::Text("OK".into())
}
