//! The choice between the server and a command, and the errors of a wrong command line.

use super::dir_with;
use crate::AIKV;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Runs `line` under the name in its first word, and returns the stream that belongs to `status`.
#[track_caller]
fn output_of(line: &str, status: i32) -> String {
    let dir = dir_with(&[("restore", "no-such-option 1"), ("a.conf", "port 1")]);
    let (name, args) = line.split_once(' ').unwrap();
    let output = Command::new(AIKV).arg0(name).args(args.split(' ')).current_dir(&dir).output().unwrap();
    assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    String::from_utf8(if status == 0 { output.stdout } else { output.stderr }).unwrap()
}

#[test]
fn lost_output_is_an_error_unless_its_reader_has_left() {
    let run = |stdout: Stdio| Command::new(AIKV).args(["help", "status"]).stdout(stdout).output().unwrap();
    let output = run(std::fs::File::create("/dev/full").unwrap().into());
    assert!(output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains("was lost"));
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert!(run(writer.into()).status.success());
}

#[test]
fn wrong_command_line_exits_with_2_and_names_the_right_one() {
    for (line, advice) in [
        ("aikv improt --help", "Did you mean aikv import?"),
        ("aikv backup --to x --kep 1", "--keep"),
        ("aikv backup --to x --from-user u", "unexpected argument"),
        ("aikv backup db:x --to x", "does not name a server"),
        ("aikv restore x --untl flush", "--until"),
        ("aikv restore x --until soon", "--until takes"),
        ("aikv restore", "<BACKUP>"),
    ] {
        let errors = output_of(line, 2);
        assert!(errors.contains(advice), "{line}: {errors}");
    }
}

#[test]
fn names_of_redis_select_one_program_and_its_errors() {
    for name in ["redis", "valkey"] {
        assert!(output_of(&format!("{name}-server restore"), 1).contains("FATAL CONFIG FILE ERROR"));
        assert!(!output_of(&format!("{name}-server --help"), 0).contains("backup"));
        for kind in ["aof", "rdb"] {
            assert!(output_of(&format!("{name}-check-{kind} backup"), 1).contains("Cannot check backup"));
        }
    }
    let errors = output_of("aikv ./restore", 1);
    assert!(errors.contains("no-such-option") && !errors.contains("FATAL"), "{errors}");
    assert!(output_of("aikv help import", 0).contains("--match"));
}

#[test]
fn server_options_are_accepted_anywhere_after_the_command() {
    output_of("aikv check config --bind 127.0.0.1 -::1 --port 2 a.conf --save --hz=5 -- --user u on", 0);
    for line in ["aikv check config a.conf --port x", "aikv restore x -- --port x"] {
        assert!(output_of(line, 1).contains("port = x"), "{line}");
    }
}
