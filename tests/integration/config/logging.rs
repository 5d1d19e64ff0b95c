//! The formats and destinations of the server log.

use super::{aikv, dir_with, run_ok, start_command};
use aikv_testkit::{TEST_TIMEOUT, wait_until};
use std::os::unix::net::UnixDatagram;

#[test]
fn structured_log_reports_process_and_role() {
    let dir = dir_with(&[]);
    let args = ["--log-format", "json", "--log-timestamp-format", "milliseconds"];
    let server = start_command(dir.path(), aikv(&args, &[]));
    let log = server.log();
    // The server may be in the middle of writing a line.
    for line in log.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let entry: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!((&entry["pid"], &entry["role"]), (&server.child.id().into(), &"primary".into()));
        assert!(entry["timestamp"].as_str().unwrap().parse::<u64>().is_ok(), "{line}");
    }
    run_ok(&mut server.connect(), "CONFIG SET log-format logfmt");
    run_ok(&mut server.connect(), "REPLICAOF 127.0.0.1 1");
    let prefix = format!("\npid={} role=replica timestamp=", server.child.id());
    wait_until("a logfmt line of the replica", || server.log().contains(&prefix));
}

#[test]
fn syslog_receives_messages_and_cannot_block_the_server() {
    let dir = dir_with(&[]);
    let daemon = UnixDatagram::bind(dir.path().join("syslog")).unwrap();
    daemon.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let conf = "--syslog-enabled yes --syslog-socket syslog --syslog-ident kv --syslog-facility local3";
    let args: Vec<&str> = conf.split(' ').collect();
    let server = start_command(dir.path(), aikv(&args, &[]));
    let mut client = server.connect();
    // More messages than the socket's queue holds.
    for _ in 0..2_000 {
        run_ok(&mut client, "DEBUG LOG filler");
    }
    let mut buffer = [0; 1024];
    let len = daemon.recv(&mut buffer).unwrap();
    let message = String::from_utf8_lossy(&buffer[..len]);
    // Facility 19 with severity 5.
    assert!(message.starts_with(&format!("<157>kv[{}]: AiKv is starting", server.child.id())), "{message}");
}

#[test]
fn log_names_the_user_and_address_of_changes_but_no_secret() {
    let dir = dir_with(&[]);
    let mut server = start_command(dir.path(), aikv(&["--appendonly", "yes"], &[]));
    let mut client = server.connect();
    let address = client.stream().local_addr().unwrap();
    run_ok(&mut client, "ACL SETUSER admin on >hush1 ~* &* +@all");
    for line in ["AUTH admin hush2", "AUTH hush3 hush4"] {
        assert!(client.line(line).text().contains("WRONGPASS"));
    }
    run_ok(&mut client, "AUTH admin hush1");
    for _ in 0..25 {
        run_ok(&mut client, "EVAL return(redis.call('flushdb')) 0");
    }
    for line in ["FLUSHALL", "CONFIG SET masterauth hush5 hz 11", "ACL SETUSER app", "REPLICAOF 127.0.0.1 1"]
    {
        run_ok(&mut client, line);
    }
    client.line("ACL DELUSER app hush6");
    client.line("REPLICAOF NO ONE");
    client.send(&[b"SHUTDOWN"]);
    server.wait_for_exit();
    let log = server.log();
    let changes = "FLUSHDB,FLUSHALL,CONFIG SET masterauth hz,ACL SETUSER 'app',ACL DELUSER 'app',REPLICAOF,\
        REPLICAOF NO ONE,SHUTDOWN";
    let changes = changes.split(',').map(|change| format!("{change} by user 'admin'"));
    for event in
        changes.chain(["user 'admin'", "an unknown user"].map(|user| format!("Failed login as {user}")))
    {
        let end = if event.starts_with("FLUSH") { ". To undo it, see \"Keys were deleted" } else { "\n" };
        assert!(log.contains(&format!("{event} from {address}{end}")), "{event}: {log}");
    }
    assert!(log.contains("Suppressed 5 log lines about FLUSHDB") && !log.contains("hush"), "{log}");
    let log = start_command(dir.path(), aikv(&["--appendonly", "yes"], &[])).log();
    assert_eq!(log.matches("FLUSHALL by").count(), 1, "replaying the AOF logs nothing");
}

#[test]
fn log_names_who_destroyed_or_copied_data() {
    let dir = dir_with(&[]);
    let server = start_command(dir.path(), aikv(&["--repl-diskless-sync-delay", "0"], &[]));
    let mut client = server.connect();
    run_ok(&mut client, "ACL SETUSER admin on >hush ~* &* +@all");
    run_ok(&mut client, "AUTH admin hush");
    for name in ["kept", "small", "large"] {
        run_ok(&mut client, &format!("FT.CREATE {name} PREFIX 1 {name} SCHEMA n NUMERIC"));
    }
    client.line("HSET small n 1");
    client.call(&[b"EVAL", b"for i = 1, 5000 do redis.call('HSET', 'large' .. i, 'n', i) end", b"0"]);
    client.call(&[b"FUNCTION", b"LOAD", b"#!lua name=shop\nredis.register_function('f', function() end)"]);
    for (request, event) in [
        ("FT.DROPINDEX kept", "FT.DROPINDEX 'kept'"),
        ("FT.DROP small", "FT.DROP 'small' with its documents"),
        ("FT.DROPINDEX large DD", "FT.DROPINDEX 'large' with its documents"),
        ("FUNCTION DELETE shop", "FUNCTION DELETE 'shop'"),
        ("FUNCTION FLUSH", "FUNCTION FLUSH"),
        ("SWAPDB 0 1", "SWAPDB 0 1"),
        ("SLOWLOG RESET", "SLOWLOG RESET"),
        ("ACL LOG RESET", "ACL LOG RESET"),
    ] {
        run_ok(&mut client, request);
        assert_eq!(server.log().matches(&format!("{event} by user 'admin'")).count(), 1, "{}", server.log());
    }
    for failing in ["FT.DROPINDEX missing DD", "SWAPDB 0 missing"] {
        client.line(failing);
    }
    let address = format!("redis://admin:hush@127.0.0.1:{}", server.port);
    assert!(
        aikv(&["backup", &address, "--to", "b"], &[]).current_dir(&dir).output().unwrap().status.success()
    );
    let log = server.log();
    assert!(
        log.contains("Full copy of the data requested by user 'admin'") && !log.contains("missing"),
        "{log}"
    );
}

#[test]
fn log_names_the_client_behind_an_incident_unless_its_name_is_hidden() {
    let dir = dir_with(&[]);
    let server = start_command(
        dir.path(),
        aikv(&["--busy-reply-threshold", "1", "--hide-user-data-from-log", "no"], &[]),
    );
    let (mut client, mut admin) = (server.connect(), server.connect());
    let unnamed = format!("user 'default' from {}", client.stream().local_addr().unwrap());
    client.call(&[b"CLIENT", b"SETNAME", b"it's-me"]);
    for line in ["DEBUG SLEEP 0.02", "CLIENT PAUSE 1 WRITE", "CLIENT UNPAUSE"] {
        run_ok(&mut client, line);
    }
    client.send(&[b"EVAL", b"while true do end", b"0"]);
    wait_until("the busy script", || server.log().contains("Slow script"));
    run_ok(&mut admin, "SCRIPT KILL");
    client.read_frame().unwrap();
    run_ok(&mut client, "CONFIG SET hide-user-data-from-log yes");
    run_ok(&mut client, "CONFIG SET hz 11");
    run_ok(&mut admin, "CONFIG SET hide-user-data-from-log no");
    admin.call(&[b"CONFIG", b"SET", b"client-output-buffer-limit", b"normal 9000 0 0"]);
    client.send(&[b"COMMAND"]);
    wait_until("the disconnection", || server.log().contains("output buffer limits"));
    let (log, named) = (server.log(), format!(r"{unnamed} named 'it\'s-me'"));
    for event in
        ["Slow command: DEBUG", "PAUSE 1 WRITE by", "UNPAUSE by", "Slow script", "output buffer limits"]
    {
        assert!(log.lines().any(|line| line.contains(event) && line.contains(&named)), "{event}: {log}");
    }
    assert!(log.contains(&format!("CONFIG SET hz by {unnamed}\n")), "{log}");
}

#[test]
fn log_names_the_host_that_leaks_connections() {
    let dir = dir_with(&[]);
    let server = start_command(dir.path(), aikv(&["--maxclients", "20"], &[]));
    let _leaked = Vec::from_iter((0..17).map(|_| server.connect()));
    wait_until("the hosts", || server.log().contains("most connections are 127.0.0.1 (1"));
}

#[test]
fn client_without_a_password_cannot_flood_the_log() {
    const ROUNDS: usize = 100;
    let dir = dir_with(&[]);
    let mut server = start_command(dir.path(), aikv(&["--requirepass", "hush", "--loglevel", "debug"], &[]));
    let tls = b"\x16\x03\x01\x02\x00\x01\x00\r\n";
    let requests: [&[u8]; 4] = [b"POST /\r\n", b"*x\r\n", b"AUTH wrong\r\nQUIT\r\n", tls];
    for request in requests.repeat(ROUNDS) {
        let mut client = server.connect();
        let _may_be_closed = client.try_send_raw(request);
        while client.read_frame().is_ok() {}
    }
    server.signal(libc::SIGTERM);
    server.wait_for_exit();
    let log = server.log();
    let kinds = "HTTP requests,protocol errors,failed logins,TLS on a plaintext port,new connections,\
        closed connections";
    for kind in kinds.split(',') {
        assert!(log.contains(&format!("log lines about {kind}")), "{kind}: {log}");
    }
    assert!(log.matches("SECURITY ATTACK").count() < ROUNDS, "{log}");
}

#[test]
fn script_cannot_forge_a_line_of_the_server() {
    let dir = dir_with(&[]);
    let server = start_command(dir.path(), aikv(&[], &[]));
    server.connect().call(&[b"EVAL", b"redis.log(redis.LOG_WARNING, 'forged\\nforged')", b"0"]);
    let log = server.log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("forged")).collect();
    assert!(lines.len() == 1 && lines[0].contains("aikv: Script log: forged"), "{log}");
}

#[test]
fn maxmemory_above_the_memory_of_the_machine_is_reported() {
    let dir = dir_with(&[]);
    let server = start_command(dir.path(), aikv(&["--maxmemory", "900000gb"], &[]));
    for value in ["100%", "800000gb"] {
        run_ok(&mut server.connect(), &format!("CONFIG SET maxmemory {value}"));
    }
    assert_eq!(server.log().matches("of this machine or container").count(), 2, "{}", server.log());
}
