//! The files that CONFIG REWRITE and ACL SAVE write must start a server with the same settings.

use super::{aikv, can_log_in, dir_with, get, read, run_ok, start_command, texts};
use crate::AIKV;
use aikv_testkit::{Reply, ServerProcess};
use std::process::Command;
use tempfile::TempDir;

/// Runs `lines` and CONFIG REWRITE, and restarts the server with `args`.
fn rewrite_and_restart(server: ServerProcess, dir: &TempDir, lines: &[&str], args: &[&str]) -> ServerProcess {
    let mut client = server.connect();
    for line in lines.iter().chain(&["CONFIG REWRITE"]) {
        assert!(!matches!(client.line(line), Reply::Error(_)), "{line}");
    }
    drop(server);
    start_command(dir.path(), aikv(args, &[]))
}

#[test]
fn rewrite_does_not_copy_included_directives() {
    let included = "user app on >x ~* +@all\nuser default on nopass ~* +@all\nsave 900 1\nhz 20\n";
    let dir = dir_with(&[("a.conf", "include b.conf\nloadmodule rejson.so\n"), ("b.conf", included)]);
    let args = ["a.conf", "--user", "cli", "on", ">y"];
    let server = rewrite_and_restart(start_command(dir.path(), aikv(&args, &[])), &dir, &[], &args);
    assert!(can_log_in(&server, "app x") && can_log_in(&server, "cli y"));
    assert_eq!(get(&mut server.connect(), "save"), "900 1");
    let saved = read(&dir, "a.conf");
    assert!(!["app", "default", "save", "hz", "???"].iter().any(|word| saved.contains(word)), "{saved}");
}

#[test]
fn rewrite_overrides_changed_included_directives() {
    let included = "user app on >x\nuser gone on >x\nsave 900 1\nhz 20\nreplicaof 127.0.0.1 1\n";
    let dir = dir_with(&[("a.conf", "hz 30\nuser own on >x\ninclude b.conf\n"), ("b.conf", included)]);
    let changes =
        ["ACL SETUSER app <x >y", "ACL DELUSER gone", "CONFIG SET hz 10", "REPLICAOF NO ONE"].as_slice();
    let mut server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    server.connect().assert_reply(b"CONFIG SET save \"5 5\"\r\n", "+OK\r\n");
    // The first rewrite adds lines that override the included file. The second rewrite must preserve their
    // effect.
    for lines in [changes, &[]] {
        server = rewrite_and_restart(server, &dir, lines, &["a.conf"]);
        let logins = ["app y", "own x", "app x", "gone x"].map(|user| can_log_in(&server, user));
        assert_eq!(logins, [true, true, false, false]);
        let values = ["save", "hz", "replicaof"].map(|option| get(&mut server.connect(), option));
        assert_eq!(values, ["5 5", "10", ""]);
    }
}

#[test]
fn rewrite_keeps_bytes_that_are_not_utf8() {
    let dir = dir_with(&[]);
    std::fs::write(dir.path().join("a.conf"), b"# caf\xe9\nrequirepass \xff\xfe\n").unwrap();
    let server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    let mut client = server.connect();
    client.assert_reply(b"AUTH \xff\xfe\r\nCONFIG SET requirepass \xfd\r\n", "+OK\r\n+OK\r\n");
    run_ok(&mut client, "CONFIG REWRITE");
    assert!(std::fs::read(dir.path().join("a.conf")).unwrap().starts_with(b"# caf\xe9\n"));
    drop(server);
    let server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    let mut client = server.connect();
    client.assert_reply(b"AUTH \xfd\r\n", "+OK\r\n");
    assert!(client.try_call_raw(&["CONFIG", "GET", "requirepass"]).unwrap().ends_with(b"$1\r\n\xfd\r\n"));
}

#[test]
fn rewrite_keeps_maxclients_that_the_file_limit_lowered() {
    let dir = dir_with(&[("a.conf", "maxclients 5000\n")]);
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -n 200 && exec "$0" a.conf "$@""#, AIKV]);
    let server = start_command(dir.path(), command);
    assert_ne!(get(&mut server.connect(), "maxclients"), "5000");
    run_ok(&mut server.connect(), "CONFIG REWRITE");
    assert!(read(&dir, "a.conf").starts_with("maxclients 5000\n"));
}

#[test]
fn unusual_acl_rules_survive_a_restart() {
    let rules: [&[&str]; 5] = [
        &[r#"("~a)" "&b)" +get)"#],
        &[r#"("~it's" "&\"" "+select|'")"#],
        &["%R~*", "%W~*", "~other"],
        &["~root)", "&\"", "+select|)"],
        &["+@all", "-@array", "-VADD", "+cluster|syncslots", "-FT.SEARCH"],
    ];
    for (name, text, save) in [
        ("a.conf", "", "CONFIG REWRITE"),
        ("a.toml", "", "CONFIG REWRITE"),
        ("a.conf", "aclfile users.acl", "ACL SAVE"),
    ] {
        let dir = dir_with(&[(name, text), ("users.acl", "# No users yet.\n")]);
        let server = start_command(dir.path(), aikv(&[name], &[]));
        let mut client = server.connect();
        for (index, rules) in rules.iter().enumerate() {
            let user = format!("u{index}");
            let request = [&["ACL", "SETUSER", &user], *rules].concat();
            assert_eq!(client.try_call_raw(&request).unwrap(), b"+OK\r\n", "{rules:?}");
        }
        let injected = client.call(&[b"ACL", b"SETUSER", b"u", b"+select|0\nuser evil on"]);
        assert!(matches!(injected, Reply::Error(_)));
        let users = texts(client.line("ACL LIST"));
        assert!(users[5].ends_with("+@all -@array -vadd +cluster|syncslots -ft.search"), "{users:?}");
        run_ok(&mut client, save);
        drop(server);
        assert_eq!(texts(start_command(dir.path(), aikv(&[name], &[])).connect().line("ACL LIST")), users);
    }
}

#[test]
fn acl_save_rejects_users_that_would_not_load() {
    let dir = dir_with(&[("users.acl", "")]);
    let server = start_command(dir.path(), aikv(&["--aclfile", "users.acl"], &[]));
    server.connect().assert_reply(b"ACL SETUSER \"\" on\r\n", "+OK\r\n");
    assert!(matches!(server.connect().line("ACL SAVE"), Reply::Error(_)));
    assert_eq!(read(&dir, "users.acl"), "");
}

#[test]
fn startup_removes_files_of_interrupted_rewrites() {
    // No process has this ID, because it is above the kernel's limit.
    let stale = [".a.conf.4194304.tmp", ".users.acl.4194304.tmp"];
    let dir = dir_with(&[("a.conf", "aclfile users.acl"), ("users.acl", ""), (stale[0], ""), (stale[1], "")]);
    let _server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    assert_eq!(stale.map(|name| dir.path().join(name).exists()), [false, false]);
}

#[test]
fn maxmemory_as_a_percentage_is_shown_in_bytes_and_rewritten_as_given() {
    let share = |percent: u64| {
        (aikv_sys::alloc::limit::MemoryLimit::lowest().bytes() as u64 * percent / 100).to_string()
    };
    for (name, text) in [("a.conf", "maxmemory 50%\n"), ("a.toml", "[memory]\nmaxmemory = \"50%\"\n")] {
        let dir = dir_with(&[(name, text)]);
        let server = start_command(dir.path(), aikv(&[name], &[]));
        let mut client = server.connect();
        assert_eq!(get(&mut client, "maxmemory"), share(50));
        assert_eq!(client.info("maxmemory"), share(50));
        run_ok(&mut client, "CONFIG REWRITE");
        assert!(read(&dir, name).contains(text), "{}", read(&dir, name));
        assert!(client.line("CONFIG SET maxmemory 101%").text().contains("less or equal to 100"));
        run_ok(&mut client, "CONFIG SET maxmemory 60%");
        run_ok(&mut client, "CONFIG REWRITE");
        assert!(read(&dir, name).contains(&text.replace("50", "60")), "{}", read(&dir, name));
    }
    for command in [aikv(&["--maxmemory", "70%"], &[]), aikv(&[], &[("AIKV_MAXMEMORY", "70%")])] {
        let dir = dir_with(&[]);
        assert_eq!(get(&mut start_command(dir.path(), command).connect(), "maxmemory"), share(70));
    }
}

#[test]
fn rewrite_saves_roles_in_both_syntaxes() {
    let toml = "[security]\nusers = ['app on >x role=r']\nroles = ['r ~a +get', 'gone']\n";
    let conf = "user app on >x role=r\nrole gone\ninclude b.conf\n";
    for (name, text, saved) in [("a.toml", toml, "roles = [\"new "), ("a.conf", conf, "\nrole new ")] {
        let dir = dir_with(&[(name, text), ("b.conf", "role r ~a +get\n")]);
        let mut server = start_command(dir.path(), aikv(&[name], &[]));
        let changes = ["ACL SETROLE r -get +set", "ACL SETROLE new +ping", "ACL DELROLE gone"].as_slice();
        for lines in [changes, &[]] {
            server = rewrite_and_restart(server, &dir, lines, &[name]);
            let mut client = server.connect();
            assert_eq!(texts(client.line("ACL ROLES")), ["new", "r"]);
            client.assert_reply(b"AUTH app x\r\nSET a 1\r\n", "+OK\r\n+OK\r\n");
            client.line("GET a").assert_error("NOPERM");
            assert!(read(&dir, name).contains(saved), "{}", read(&dir, name));
        }
    }
}
