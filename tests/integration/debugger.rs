//! Tests of Lua debugger sessions against a real server: which writes persist, whether other clients are
//! served, how sessions end, and that the output matches redis-server.

use aikv_testkit::{
    Client, Reply, ServerProcess, TEST_TIMEOUT, reference, retry_interrupted, signal, wait_until,
};
use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

const SCRIPT: &str = "redis.call('set', KEYS[1], ARGV[1])\nlocal v = redis.call('get', KEYS[1])\nreturn v";
const NO_SAVING: &[&str] = &["--save", ""];

fn dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("temporary directory")
}

/// Returns the lines of a debugger reply.
fn lines(reply: Option<Reply>) -> Vec<String> {
    let Some(Reply::Array(lines)) = reply else { panic!("expected an array of lines: {reply:?}") };
    let text = |line| match line {
        Reply::Text(text) => text,
        other => panic!("expected a status line: {other:?}"),
    };
    lines.into_iter().map(text).collect()
}

/// Starts a session and checks that it stops at line 1.
fn start_session(server: &ServerProcess, mode: &str, script: &str) -> Client {
    let mut client = server.connect();
    assert_eq!(client.line(&format!("SCRIPT DEBUG {mode}")), Reply::Text("OK".into()));
    let reply = client.try_call(&[b"EVAL", script.as_bytes(), b"1", b"k", b"v"]);
    assert_eq!(lines(reply)[0], "* Stopped at 1, stop reason = step over");
    client
}

/// Sends a debugger command and returns the lines of its reply.
fn send_command(client: &mut Client, line: &str) -> Vec<String> {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    lines(client.try_call(&args))
}

/// Returns the number of child processes of `pid`.
fn children(pid: u32) -> usize {
    let path = format!("/proc/{pid}/task/{pid}/children");
    std::fs::read_to_string(path).map_or(0, |pids| pids.split_whitespace().count())
}

fn aof_size(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("appendonlydir")).expect("AOF directory");
    files.map(|file| file.expect("a file").metadata().expect("its size").len()).sum()
}

/// While a large argument arrives in chunks, the socket is set to wait for many bytes. That setting must be
/// undone afterward, or short debugger commands would never be delivered.
#[test]
fn large_script_sent_in_chunks_can_be_debugged() {
    let dir = dir();
    let server = ServerProcess::aikv(dir.path(), NO_SAVING);
    let mut client = server.connect();
    assert_eq!(client.line("SCRIPT DEBUG YES"), Reply::Text("OK".into()));
    let script = format!("return 1 --{}", " ".repeat(300_000));
    let request = format!("*3\r\n$4\r\nEVAL\r\n${}\r\n{script}\r\n$1\r\n0\r\n", script.len());
    let mut stream = client.into_stream();
    for chunk in request.as_bytes().chunks(60_000) {
        stream.write_all(chunk).expect("the server reads");
        std::thread::sleep(Duration::from_millis(20));
    }
    stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("a time limit");
    stream.write_all(b"*1\r\n$1\r\nc\r\n").expect("the server reads");
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    while !String::from_utf8_lossy(&received).contains("<endsession>") {
        let read = retry_interrupted(|| stream.read(&mut buffer)).expect("the session stays open");
        assert!(read > 0, "{}", String::from_utf8_lossy(&received));
        received.extend_from_slice(&buffer[..read]);
    }
}

#[test]
fn forked_session_discards_writes_and_does_not_block_server() {
    let dir = dir();
    // Disable AOF checksums. The server appends one after a second without writes, which would change the
    // file size.
    let options = ["--save", "", "--appendonly", "yes", "--appendfsync", "always", "--aof-checksum", "no"];
    let server = ServerProcess::aikv(dir.path(), &options);
    let mut other = server.connect();
    let mut monitor = server.connect();
    assert_eq!(other.line("SET before 1"), Reply::Text("OK".into()));
    let size = aof_size(dir.path());
    assert_eq!(monitor.line("MONITOR"), Reply::Text("OK".into()));
    let mut user = start_session(&server, "YES", SCRIPT);
    let reply = send_command(&mut user, "s");
    assert_eq!(reply[..2], ["<redis> set k v", "<reply> \"+OK\""]);
    assert_eq!(other.line("GET k"), Reply::Nil);
    assert_eq!(send_command(&mut user, "r flushall")[1], "<reply> \"+OK\"");
    assert_eq!(send_command(&mut user, "r unlink k")[1], "<reply> 0");
    assert_eq!(send_command(&mut user, "r publish c x")[1], "<reply> 0");
    assert_eq!(send_command(&mut user, "r set k w")[1], "<reply> \"+OK\"");
    assert_eq!(send_command(&mut user, "c"), ["<endsession>"]);
    assert_eq!(user.read(), Some(Reply::Text("w".into())));
    assert_eq!(user.read(), None);
    assert_eq!((other.line("GET k"), other.line("GET before")), (Reply::Nil, Reply::Text("1".into())));
    assert_eq!(aof_size(dir.path()), size);
    assert_eq!(other.info("total_forks"), "1");
    wait_until("the child is reaped", || children(server.child.id()) == 0);
    // MONITOR shows only the EVAL that started the session.
    let output =
        std::iter::from_fn(|| monitor.read()).take_while(|line| !format!("{line:?}").contains("INFO"));
    let output: Vec<String> = output.map(|line| format!("{line:?}").to_lowercase()).collect();
    assert_eq!(output.iter().filter(|line| line.contains("eval")).count(), 1, "{output:?}");
    assert!(!output.iter().any(|line| line.contains("flushall")), "{output:?}");
}

#[test]
fn sync_session_keeps_writes() {
    let dir = dir();
    let server = ServerProcess::aikv(dir.path(), &["--save", "", "--appendonly", "yes"]);
    let mut other = server.connect();
    let size = aof_size(dir.path());
    let mut user = start_session(&server, "SYNC", SCRIPT);
    other.send(&[b"GET", b"k"]).expect("the socket takes it");
    assert_eq!(send_command(&mut user, "s")[0], "<redis> set k v");
    assert_eq!(send_command(&mut user, "r set k w")[1], "<reply> \"+OK\"");
    assert_eq!(send_command(&mut user, "abort"), ["<endsession>"]);
    let Some(Reply::Error(error)) = user.read() else { panic!("an aborted script ends with an error") };
    assert!(error.starts_with("ERR script aborted for user request script: "), "{error}");
    assert_eq!(user.read(), None);
    assert_eq!(other.read(), Some(Reply::Text("w".into())));
    wait_until("the writes reach the AOF", || aof_size(dir.path()) > size);
    assert_eq!(other.info("total_forks"), "0");
}

#[test]
fn client_disconnect_ends_session() {
    let dir = dir();
    let server = ServerProcess::aikv(dir.path(), &["--save", "", "--busy-reply-threshold", "200"]);
    let mut other = server.connect();
    drop(start_session(&server, "SYNC", SCRIPT));
    assert_eq!(other.line("GET k"), Reply::Text("v".into()));
    // An endless script is killed after its client disconnects.
    for mode in ["SYNC", "YES"] {
        drop(start_session(&server, mode, "local a = 1\nwhile true do a = a + 1 end"));
        assert_eq!(other.line("PING"), Reply::Text("PONG".into()));
        wait_until("the session ends", || children(server.child.id()) == 0);
    }
    // Time spent stopped does not count toward the script's timeout.
    let mut user = start_session(&server, "YES", SCRIPT);
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(send_command(&mut user, "s")[2], "* Stopped at 2, stop reason = step over");
    let endless = "e while true do end";
    assert_eq!(send_command(&mut user, endless), ["<error> ERR evaluation timed out"]);
}

#[test]
fn forked_sessions_are_limited_and_killed_on_shutdown() {
    let dir = dir();
    let mut server = ServerProcess::aikv(dir.path(), NO_SAVING);
    let mut users: Vec<Client> = (0..64).map(|_| start_session(&server, "YES", SCRIPT)).collect();
    let mut late = server.connect();
    assert_eq!(late.line("SCRIPT DEBUG YES"), Reply::Text("OK".into()));
    let reply = late.call(&[b"EVAL", SCRIPT.as_bytes(), b"1", b"k", b"v"]);
    let rejected = "ERR Fork() failed: can't run EVAL in debugging mode: too many sessions";
    assert_eq!(reply, Reply::Error(rejected.into()));
    assert_eq!(send_command(&mut users[0], "c"), ["<endsession>"]);
    wait_until("a session has ended", || children(server.child.id()) < 64);
    assert_eq!(late.line("SCRIPT KILL").clone(), {
        Reply::Error("NOTBUSY No scripts in execution right now.".into())
    });
    server.shut_down(b"NOSAVE");
    for user in &mut users[1..] {
        assert_eq!(user.read(), None);
    }
}

#[test]
fn sigterm_ends_sync_session() {
    let dir = dir();
    let mut server = ServerProcess::aikv(dir.path(), NO_SAVING);
    let mut user = start_session(&server, "SYNC", SCRIPT);
    signal(server.child.id(), libc::SIGTERM);
    assert!(server.child.wait().expect("it is our child").success());
    assert_eq!(read_lines(&mut user).last().map(String::as_str), Some("<endsession>"));
}

fn read_lines(user: &mut Client) -> Vec<String> {
    lines(user.read())
}

#[test]
fn debugger_commands_respect_acl() {
    let dir = dir();
    let server = ServerProcess::aikv(dir.path(), NO_SAVING);
    let mut admin = server.connect();
    let rules = "ACL SETUSER u on nopass ~k +@scripting +set +get +auth +acl|whoami";
    assert_eq!(admin.line(rules), Reply::Text("OK".into()));
    for mode in ["YES", "SYNC"] {
        let mut user = server.connect();
        assert_eq!(user.line("AUTH u x"), Reply::Text("OK".into()));
        assert_eq!(user.line(&format!("SCRIPT DEBUG {mode}")), Reply::Text("OK".into()));
        let reply = user.try_call(&[b"EVAL", SCRIPT.as_bytes(), b"1", b"k", b"v"]);
        assert_eq!(lines(reply).len(), 2);
        assert_eq!(send_command(&mut user, "r set k 1")[1], "<reply> \"+OK\"");
        for rejected in
            ["r set other 1", "r flushall", "r acl list", "r shutdown", "r eval x 0", "r script flush"]
        {
            let reply = send_command(&mut user, rejected);
            assert!(reply[1].starts_with("<error> ") && reply.len() == 2, "{rejected}: {reply:?}");
        }
        assert_eq!(send_command(&mut user, "c"), ["<endsession>"]);
        assert_eq!(user.read(), Some(Reply::Text("v".into())));
    }
    assert_eq!(admin.line("GET other"), Reply::Nil);
}

/// Scripts, each with the debugger commands to send, separated by `|`.
const SESSIONS: &[(&str, &str)] = &[
    (
        "local a = 1\nlocal t = {1,2,{3,4},k='v'}\nlocal function f(x)\n  local y = x * 2\n  return y\nend\n\
         a = f(21)\nredis.call('set', KEYS[1], ARGV[1])\nlocal r = redis.pcall('incr', KEYS[1])\n\
         redis.debug('x', a, t[3], nil, 1.5)\nredis.breakpoint()\n\
         local z = redis.pcall('nosuch')\nreturn r\n\n",
        "w|p|n|p a|l|l 2|l 2 1|list 3 -1|list x y|b|b 5|b 5 99 0x 9|b|w|c|t|p|p x|p nope|p KEYS|p ARGV|b -5|\
         b -5|m|m 10|m 0|m x|m 1 2|e 1+1|e a=1|e nope|e redis.call('get','no')|e {1,{2}}|e x x x|r|r get k|\
         r set k 5|r incr k|r nosuch|r get|r lpush k 1|redis config get x|r echo 1 2 3 4 5 6 7 8 9 10 11 12|\
         foo|S|s|s|s|s|s|s",
    ),
    ("return foo(", ""),
    ("return redis.error_reply('MY ERR')", "s"),
    ("return {1, {2, 'x'}, false}", "c"),
    ("\n\nreturn 7\n\n", "w|c"),
    ("#!lua flags=no-writes\nlocal x = 1\nreturn redis.call('set', 'a', 1)", "w|c"),
    ("local t = {}\nfor i = 1, 300 do t[i] = i end\nreturn t[1]", "b 3|c|p t|p t|m 100|p t|p|c"),
    ("redis.setresp(3)\nlocal z = redis.call('zscore', 'no', 'b')\nreturn 1", "s|s|s"),
    (
        "local function r(n)\nif n == 0 then\nreturn 0\nend\nreturn 1 + r(n - 1)\nend\nreturn r(3)",
        "b 3|c|t|p n|c",
    ),
    ("local x = 1\nreturn x", "s|abort"),
    ("", "w|c"),
];

/// Runs all `SESSIONS` and returns everything that the client receives.
fn transcript(server: &ServerProcess, mode: &str) -> Vec<String> {
    let mut output = Vec::new();
    for (script, commands) in SESSIONS {
        let mut user = server.connect();
        user.line(&format!("SCRIPT DEBUG {mode}"));
        output.push(format!("# {script:?}"));
        output.push(format!("{:?}", user.try_call(&[b"EVAL", script.as_bytes(), b"1", b"k", b"5"])));
        for line in commands.split('|').filter(|line| !line.is_empty()) {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            output.push(format!("> {line}: {:?}", user.try_call(&args)));
        }
        while let Some(reply) = user.read() {
            output.push(format!("{reply:?}"));
        }
    }
    output
}

#[test]
fn forked_sessions_have_complete_output_and_leave_no_keys() {
    let dir = dir();
    let server = ServerProcess::aikv(dir.path(), NO_SAVING);
    let ours = transcript(&server, "SYNC");
    server.connect().line("FLUSHALL");
    let forked = transcript(&server, "YES");
    assert_eq!(server.connect().line("DBSIZE"), Reply::Int(0));
    // Only the lengths are comparable, because forked sessions do not see keys set by earlier sessions.
    assert_eq!(forked.len(), ours.len());
}

#[test]
#[ignore = "needs redis-8"]
fn session_output_matches_redis() {
    for mode in ["SYNC", "YES"] {
        let dir = dir();
        let ours = transcript(&ServerProcess::aikv(dir.path(), NO_SAVING), mode);
        let redis = ServerProcess::program(&reference("redis-8"), dir.path(), NO_SAVING);
        for (theirs, ours) in transcript(&redis, mode).iter().zip(&ours) {
            assert_eq!(theirs, ours, "{mode}");
        }
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_ldb_modes_work() {
    let dir = dir();
    let server = ServerProcess::aikv(dir.path(), NO_SAVING);
    std::fs::write(dir.path().join("s.lua"), SCRIPT).expect("a file");
    for (mode, end, expected_value) in [
        ("--ldb", "(Lua debugging session ended -- dataset changes rolled back)", Reply::Nil),
        ("--ldb-sync-mode", "(Lua debugging session ended)", Reply::Text("v".into())),
    ] {
        let mut cli = std::process::Command::new("redis-cli")
            .args(["-p", &server.port.to_string(), mode, "--eval", "s.lua", "k", ",", "v"])
            .current_dir(dir.path())
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("redis-cli runs");
        let input = cli.stdin.take().expect("a pipe");
        std::io::Write::write_all(&mut { input }, b"s\nprint\n\nc\nquit\n").expect("redis-cli reads");
        let output = cli.wait_with_output().expect("redis-cli ends");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("<redis> set k v") && text.contains("\"v\"") && text.contains(end), "{text}");
        assert_eq!(server.connect().line("GET k"), expected_value);
    }
}
