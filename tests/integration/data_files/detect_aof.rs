//! `aof-autodetect`, which chooses between an AOF of AiKv and the RDB file.

use crate::AIKV;
use aikv_testkit::{Reply, ServerProcess};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

/// Runs the commands, kills the server, and returns the last reply.
fn session(dir: &Path, options: &[&str], commands: &[&str]) -> Reply {
    let mut server = ServerProcess::aikv(dir, &[&["--appendfsync", "always"], options].concat());
    let mut client = server.connect();
    let reply = commands.iter().map(|command| client.line(command)).collect::<Vec<_>>().pop().unwrap();
    server.kill();
    reply
}

#[test]
fn aof_is_continued_unless_a_valid_rdb_file_from_elsewhere_has_keys() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (dir, rdb, foreign) = (dir.path(), dir.path().join("dump.rdb"), other.path().join("dump.rdb"));
    let assert_refused = |reason: &str| {
        let arguments = ["60", AIKV, "--engine", "memory", "--port", "0", "--unixsocket", "socket"];
        let output = Command::new("timeout").args(arguments).current_dir(dir).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
    };
    session(dir, &["--appendonly", "yes"], &["INCR n", "SAVE", "INCR n"]);
    File::open(&rdb).unwrap().set_modified(SystemTime::now() + Duration::from_secs(60)).unwrap();
    assert_eq!([session(dir, &[], &["INCR n"]), session(dir, &[], &["INCR n"])], [3, 4].map(Reply::Int));
    assert_eq!(session(dir, &["--appendonly", "no"], &["INCR n"]), Reply::Int(2));

    assert_refused("copied here later");
    session(other.path(), &[], &["SAVE"]);
    fs::copy(&foreign, &rdb).unwrap();
    assert_refused("has no keys");
    session(other.path(), &[], &["SET n 100", "SAVE"]);
    let bytes = fs::read(&foreign).unwrap();
    fs::write(&rdb, &bytes[..bytes.len() - 3]).unwrap();
    assert_refused("cannot be loaded");

    fs::write(&rdb, bytes).unwrap();
    assert_eq!(session(dir, &[], &["INCR n"]), Reply::Int(101));
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    assert_eq!(names.filter(|path| path.join("appendonlydir/appendonly.aof.manifest").exists()).count(), 1);
}

#[test]
fn aof_that_was_turned_off_is_continued_only_after_it_was_used_again() {
    let dir = tempfile::tempdir().unwrap();
    session(dir.path(), &["--appendonly", "yes"], &["SET n 10", "CONFIG SET appendonly no"]);
    for (options, count) in [(&[][..], 1), (&[], 1), (&["--appendonly", "yes"], 11), (&[], 12)] {
        assert_eq!(session(dir.path(), options, &["INCR n"]), Reply::Int(count));
    }
}
