//! End-to-end tests of the `aikv` binary: startup, shutdown, listeners, limits and socket behavior. Each test
//! starts its own server in a temporary directory.

use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, TEST_TIMEOUT, serial_guard, wait_until};
use std::io::Write;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;

/// Starts a server and waits for it without connecting, because tests count connections and set limits.
/// Starts a server without connecting to it, so that it may have a password and its counters are zero.
fn start_untouched(args: &[&str]) -> ServerProcess {
    let bind: &[&str] = if args.contains(&"--bind") { &[] } else { &["--bind", "127.0.0.1"] };
    ServerProcess::start_in_temp_dir(AIKV, &[args, bind].concat(), Readiness::Logged)
}

fn command(dir: &TempDir, port: u16, args: &[&str]) -> Command {
    let mut command = Command::new(AIKV);
    command
        .current_dir(dir.path())
        .args(["--port", &port.to_string()])
        .args(args)
        .args(["--bind", "127.0.0.1"]);
    command
}

/// Runs the binary with these arguments until it exits.
fn run(args: &[&str]) -> Output {
    let dir = TempDir::new().expect("a directory");
    let mut command = Command::new(AIKV);
    command.current_dir(dir.path()).args(args).output().expect("the binary runs")
}

fn field(text: &str, name: &str) -> String {
    let found =
        text.split([' ', '\r', '\n']).find_map(|part| part.strip_prefix(name)?.strip_prefix(['=', ':']));
    found.unwrap_or_else(|| panic!("{name} in {text}")).to_string()
}

// ---- Startup and shutdown ----

#[test]
fn sigterm_and_sigint_shut_down_cleanly() {
    for (signal, name) in [(libc::SIGTERM, "SIGTERM"), (libc::SIGINT, "SIGINT")] {
        let mut server = start_untouched(&["--logfile", "log", "--log-console", "yes", "--pidfile", "pid"]);
        server.connect().assert_reply(b"PING\r\n", "+PONG\r\n");
        let pid = std::fs::read_to_string(server.dir().join("pid")).expect("a pid file");
        assert_eq!(pid.trim(), server.child.id().to_string());
        server.signal(signal);
        assert_eq!(server.wait_for_exit().code(), Some(0));
        let log = std::fs::read_to_string(server.dir().join("log")).expect("a log");
        assert!(log.contains(&format!("Received {name} scheduling shutdown")), "{log}");
        assert!(!server.dir().join("pid").exists());
    }
}

#[test]
fn shutdown_exits_and_closes_connections() {
    let mut server = start_untouched(&[]);
    let (mut one, mut other) = (server.connect(), server.connect());
    other.assert_reply(b"PING\r\n", "+PONG\r\n");
    one.send_raw(b"SHUTDOWN NOSAVE\r\n");
    assert_eq!((one.read_until_closed(), other.read_until_closed()), (String::new(), String::new()));
    assert_eq!(server.wait_for_exit().code(), Some(0));
}

#[test]
fn killed_server_restarts_on_the_same_port() {
    let mut server = start_untouched(&[]);
    let mut client = server.connect();
    client.assert_reply(b"SET k v\r\n", "+OK\r\n");
    server.signal(libc::SIGKILL);
    assert_eq!(server.wait_for_exit().code(), None);
    let again = start_untouched(&["--port", &server.port.to_string()]);
    again.connect().assert_reply(b"GET k\r\n", "$-1\r\n");
}

#[test]
fn port_in_use_is_reported() {
    let server = start_untouched(&[]);
    let output = run(&["--port", &server.port.to_string(), "--bind", "127.0.0.1"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1));
    assert!(errors.contains(&format!("127.0.0.1:{}: Address already in use", server.port)), "{errors}");
}

#[test]
fn startup_failure_is_written_to_log_file() {
    let server = start_untouched(&[]);
    let dir = TempDir::new().expect("a directory");
    for args in [&["--logfile", "a.log"][..], &["--logfile", "b.log", "--daemonize", "yes"]] {
        let started = command(&dir, server.port, args).output().expect("the binary runs");
        assert_eq!(started.status.success(), args.contains(&"--daemonize"));
        let log = dir.path().join(args[1]);
        wait_until("the reason is in the log", || {
            std::fs::read_to_string(&log).is_ok_and(|text| text.contains("Address already in use"))
        });
    }
    // A log file that cannot be opened is reported before daemonizing.
    let started = command(&dir, server.port, &["--logfile", "no/such", "--daemonize", "yes"]).output();
    assert_eq!(started.expect("the binary runs").status.code(), Some(1));
}

#[test]
fn closed_stdout_does_not_change_exit_status() {
    for (args, status) in [(&["--help"][..], 0), (&["--version"], 0), (&["--port", "x"], 1)] {
        let mut command = Command::new(AIKV);
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        command.stdout(writer.try_clone().expect("a descriptor")).stderr(writer);
        assert_eq!(command.args(args).status().expect("the binary runs").code(), Some(status), "{args:?}");
    }
}

#[test]
fn configuration_errors_name_the_cause() {
    let dir = TempDir::new().expect("a directory");
    let file = |text: &str| {
        let path = dir.path().join("faulty.toml");
        std::fs::write(&path, text).expect("a file");
        path.display().to_string()
    };
    let cases: [(Vec<String>, &str); 5] = [
        (vec!["--data-dir".into(), "/dev/null/aikv".into()], "data_dir"),
        (vec!["--port".into(), "x".into()], "port"),
        (vec!["--config".into(), file("[server]\nprot = 1\n")], "prot"),
        (vec!["--config".into(), "missing.toml".into()], "missing.toml"),
        (
            vec!["--host".into(), "not-an-address.invalid".into(), "--port".into(), "1".into()],
            "not-an-address",
        ),
    ];
    for (args, expected) in cases {
        let output = run(&args.iter().map(String::as_str).collect::<Vec<_>>());
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{args:?}: {errors}");
        assert!(errors.contains("Error: ") && errors.contains(expected), "{args:?}: {errors}");
    }
}

#[test]
fn launchers_of_tests_accept_the_server_under_the_name_of_redis() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let link = dir.path().join("redis-server");
    std::os::unix::fs::symlink(AIKV, &link).unwrap();
    assert!(
        Command::new(&link).arg("--version").output().unwrap().stdout.starts_with(b"Redis server v=8.12.2 ")
    );
    std::fs::write(dir.path().join("config.toml"), "title = 'blog'\n").unwrap();
    let args = ["--bind", "127.0.0.1", "--port", &port.to_string()];
    let server = ServerProcess::spawn(Command::new(&link).args(args), dir.path(), port);
    wait_until("the addresses", || server.log().ends_with(&format!("Listening on 127.0.0.1:{port}\n")));
    for text in
        ["starting without a configuration file", "config.toml: ignored", "* Ready to accept connections"]
    {
        assert!(server.log().contains(text), "{}", server.log());
    }
    assert!(!server.log().contains("Cold values"));
}

#[test]
fn version_and_check_config_flags() {
    for flag in ["--version", "-v"] {
        let output = run(&[flag]);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.ends_with("compatible with Redis server v=8.12.2\n"),
            "{text}"
        );
        assert!(text.starts_with(concat!("AiKv ", env!("CARGO_PKG_VERSION"), " ")), "{text}");
        assert_eq!(text.lines().count(), 1);
    }
    let shipped = concat!(env!("CARGO_MANIFEST_DIR"), "/config.toml");
    let good = run(&["check", "config", shipped]);
    assert!(good.status.success(), "{}", String::from_utf8_lossy(&good.stderr));
    let dir = TempDir::new().expect("a directory");
    let path = dir.path().join("bad.toml");
    std::fs::write(&path, "[server]\nport = \"many\"\n").expect("a file");
    let bad = run(&["check", "config", &path.display().to_string()]);
    assert_eq!(bad.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&bad.stderr).contains("port"));
}

#[test]
fn sighup_reopens_rotated_log_file() {
    let server = start_untouched(&["--logfile", "log", "--log-console", "yes", "--loglevel", "debug"]);
    let (log, moved) = (server.dir().join("log"), server.dir().join("log.1"));
    std::fs::rename(&log, &moved).expect("there is a log");
    server.signal(libc::SIGHUP);
    wait_until("a new log", || {
        server.connect().assert_reply(b"PING\r\n", "+PONG\r\n");
        log.exists() && std::fs::read_to_string(&log).is_ok_and(|text| text.contains("connection"))
    });
    wait_until("the notice", || server.log().contains("but not the configuration"));
    assert!(std::fs::read_to_string(&moved).expect("the old log").contains("Ready to accept connections"));
}

// ---- Connection modes ----

#[test]
fn client_reply_between_busy_scripts_takes_effect_after_exec() {
    let server = start_untouched(&["--busy-reply-threshold", "1"]);
    let script = "EVAL \"for i = 1, 3000000 do end return 7\" 0\r\n";
    for mode in ["OFF", "SKIP"] {
        let mut client = server.connect();
        client.assert_reply(b"MULTI\r\n", "+OK\r\n");
        let queued = format!("{script}CLIENT REPLY {mode}\r\n{script}");
        client.assert_reply(queued.as_bytes(), &"+QUEUED\r\n".repeat(3));
        // As in Redis, CLIENT REPLY OFF and SKIP add no element to the reply of EXEC.
        client.assert_reply(b"EXEC\r\nECHO dropped\r\nCLIENT REPLY ON\r\n", "*3\r\n:7\r\n:7\r\n+OK\r\n");
    }
}

#[test]
fn client_reply_in_a_transaction_affects_only_the_later_replies() {
    let server = start_untouched(&[]);
    let mut client = server.connect();
    let queued = "+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n";
    client.assert_reply(b"MULTI\r\nINCR a\r\nCLIENT REPLY OFF\r\nINCR a\r\n", queued);
    client.assert_reply(b"EXEC\r\nMULTI\r\nINCR a\r\nCLIENT REPLY ON\r\nINCR a\r\n", "*3\r\n:1\r\n");
    client.assert_reply(b"EXEC\r\n", "+OK\r\n:4\r\n");
}

#[test]
fn sync_ends_monitoring() {
    let server = start_untouched(&["--repl-diskless-sync", "no"]);
    let (mut replica, mut writer) = (server.connect(), server.connect());
    replica.assert_reply(b"MONITOR\r\n", "+OK\r\n");
    let header = replica.request_line(b"SYNC\r\n");
    replica.read_bytes(header.trim()[1..].parse().expect("the length of the RDB")).expect("the RDB");
    writer.line("GET k");
    writer.line("SET k v");
    let mut commands = std::iter::repeat_with(|| replica.read().expect("the replication stream"));
    let ping = Reply::Array(vec![Reply::Text("PING".into())]);
    let first_write = commands.find(|command| *command != ping);
    assert_eq!(first_write, Some(Reply::Array(vec![Reply::Text("SELECT".into()), Reply::Text("0".into())])));
}

// ---- Listeners ----

#[test]
fn unix_socket_serves_and_is_removed_on_exit() {
    let mut server = start_untouched(&["--unixsocket", "socket", "--unixsocketperm", "700"]);
    let path = server.dir().join("socket");
    let mut client = Client::new(UnixStream::connect(&path).expect("connect to the Unix socket"));
    client.assert_reply(b"PING\r\n", "+PONG\r\n");
    let info = client.request_bulk(b"CLIENT INFO\r\n");
    assert!(field(&info, "flags").contains('U') && field(&info, "addr").ends_with("socket:0"), "{info}");
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(std::fs::metadata(&path).expect("the socket file exists").permissions().mode() & 0o777, 0o700);
    drop(client);
    server.connect().assert_reply(b"PING\r\n", "+PONG\r\n");
    server.signal(libc::SIGTERM);
    assert_eq!(server.wait_for_exit().code(), Some(0));
    assert!(!path.exists());
}

#[test]
fn listens_on_multiple_addresses() {
    let server = start_untouched(&["--bind", "127.0.0.1 127.0.0.2 -::1"]);
    for address in [IpAddr::from([127, 0, 0, 1]), IpAddr::from([127, 0, 0, 2])] {
        Client::connect(SocketAddr::new(address, server.port)).assert_reply(b"PING\r\n", "+PONG\r\n");
    }
}

#[test]
fn config_set_port_rebinds_listener() {
    let server = start_untouched(&[]);
    let (free, taken) = (free_port(), TcpListener::bind("127.0.0.1:0").expect("a port"));
    let taken = taken.local_addr().map(|address| (taken, address.port())).expect("a local address");
    let mut client = server.connect();
    client.assert_reply(format!("CONFIG SET port {free}\r\n").as_bytes(), "+OK\r\n");
    let at = |port: u16| SocketAddr::new([127, 0, 0, 1].into(), port);
    Client::connect(at(free)).assert_reply(b"PING\r\n", "+PONG\r\n");
    assert!(TcpStream::connect(at(server.port)).is_err());
    let error = client.request_line(format!("CONFIG SET port {}\r\n", taken.1).as_bytes());
    assert!(error.contains("Unable to listen on this port"), "{error}");
    assert!(client.request_line(b"CONFIG SET bind 203.0.113.1\r\n").contains("Failed to bind"));
    Client::connect(at(free)).assert_reply(b"PING\r\n", "+PONG\r\n");
}

/// Returns a non-loopback address of this host, if it has one.
fn external_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    // Connecting a UDP socket sends nothing; the kernel only picks the source address.
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

#[test]
#[ignore = "needs default-route"]
fn protected_mode_rejects_remote_clients() {
    let external = external_address().expect("this host has a default route");
    let server = start_untouched(&["--bind", "*"]);
    let at = SocketAddr::new(external, server.port);
    let rejection = Client::connect(at).read_until_closed();
    assert!(rejection.starts_with("-DENIED ") && rejection.ends_with("\r\n"), "{rejection}");
    assert!(rejection.contains("docker run -e AIKV_REQUIREPASS="), "{rejection}");
    server.connect().assert_reply(b"CONFIG SET protected-mode no\r\n", "+OK\r\n");
    Client::connect(at).assert_reply(b"PING\r\n", "+PONG\r\n");
    server.connect().assert_reply(b"CONFIG SET protected-mode yes requirepass secret\r\n", "+OK\r\n");
    assert!(Client::connect(at).request_line(b"PING\r\n").starts_with("-NOAUTH "));
}

#[test]
fn server_warns_once_if_it_is_open_to_the_network_without_a_password() {
    let server = start_untouched(&["--bind", "0.0.0.0", "--protected-mode", "no"]);
    let warnings = || server.log().matches("No password is set").count();
    let mut client = server.connect();
    wait_until("the warning", || warnings() == 1);
    // The periodic check runs again before this command times out.
    client.line("BLPOP missing 0.2");
    assert_eq!(warnings(), 1);
    for protection in [["--bind", "127.0.0.1"], ["--protected-mode", "yes"], ["--requirepass", "secret"]] {
        let server =
            start_untouched(&[&["--bind", "0.0.0.0", "--protected-mode", "no"], &protection[..]].concat());
        let mut client = server.connect();
        client.line("AUTH secret");
        client.line("BLPOP missing 0.2");
        assert!(!server.log().contains("No password is set"), "{protection:?}");
    }
}

// ---- Limits ----

#[test]
fn requirepass_requires_auth() {
    let server = start_untouched(&["--requirepass", "secret"]);
    let mut client = server.connect();
    assert!(client.request_line(b"GET k\r\n").starts_with("-NOAUTH "));
    assert!(client.request_line(b"AUTH wrong\r\n").starts_with("-WRONGPASS "));
    client.assert_reply(b"AUTH secret\r\n", "+OK\r\n");
    client.assert_reply(b"GET k\r\n", "$-1\r\n");
    // Requests pipelined after AUTH are not subject to the limits for unauthenticated clients.
    let many = format!("ECHO {}\r\n", "x".repeat(20_000));
    let mut frames = b"*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n*2\r\n$4\r\nECHO\r\n$20000\r\n".to_vec();
    frames.extend_from_slice(&many.as_bytes()[5..]);
    frames.extend_from_slice(b"PING\r\n");
    let mut other = server.connect();
    other.send_raw(&frames);
    other.assert_receives(&format!("+OK\r\n$20000\r\n{}\r\n+PONG\r\n", "x".repeat(20_000)));
    // Without AUTH, those limits apply.
    let mut third = server.connect();
    third.send_raw(b"*100\r\n");
    assert_eq!(third.read_until_closed(), "-ERR Protocol error: unauthenticated multibulk length\r\n");
}

#[test]
fn maxclients_rejects_extra_connections() {
    let server = start_untouched(&["--maxclients", "2"]);
    let (mut one, mut two) = (server.connect(), server.connect());
    one.assert_reply(b"PING\r\n", "+PONG\r\n");
    two.assert_reply(b"PING\r\n", "+PONG\r\n");
    assert_eq!(server.connect().read_until_closed(), "-ERR max number of clients reached\r\n");
    drop(two);
    wait_until("a connection is accepted", || {
        let mut client = server.connect();
        let _may_be_closed = client.try_send_raw(b"PING\r\n");
        client.read_bytes(5).is_ok_and(|reply| reply == b"+PONG")
    });
}

#[test]
fn idle_clients_are_closed() {
    let server = start_untouched(&["--timeout", "1"]);
    let mut idle = server.connect();
    idle.assert_reply(b"PING\r\n", "+PONG\r\n");
    assert_eq!(idle.read_until_closed(), "");
    server.connect().assert_reply(b"PING\r\n", "+PONG\r\n");
}

#[test]
fn slow_upload_of_big_argument_is_not_idle() {
    let _serial = serial_guard();
    let server = start_untouched(&["--timeout", "1"]);
    let mut slow = server.connect();
    slow.send_raw(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000000\r\n");
    for _ in 0..50 {
        std::thread::sleep(Duration::from_millis(100));
        slow.send_raw(b"some");
    }
    slow.send_raw(&vec![b'v'; 1_000_000 - 200]);
    slow.assert_reply(b"\r\n", "+OK\r\n");
}

#[test]
fn mass_expiry_is_recorded_as_latency_spike() {
    let server = start_untouched(&["--latency-monitor-threshold", "1", "--save", ""]);
    let mut client = server.connect();
    let script = "local fields = {} for i = 1, 2000 do fields[i] = i end \
                  for key = 1, 400 do redis.call('HSET', key, unpack(fields)) end \
                  for key = 1, 400 do redis.call('PEXPIRE', key, 100) end";
    client.assert_reply(format!("EVAL \"{script}\" 0\r\n").as_bytes(), "$-1\r\n");
    wait_until("the spike is seen", || client.request_bulk(b"LATENCY DOCTOR\r\n").contains("expire-cycle:"));
}

#[test]
fn non_reading_client_is_closed_at_output_limit() {
    let server = start_untouched(&["--client-output-buffer-limit", "normal 3mb 0 0"]);
    let mut client = server.connect();
    let value = "v".repeat(1 << 20);
    client.assert_reply(
        format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", 1 << 20).as_bytes(),
        "+OK\r\n",
    );
    let mut non_reader = server.connect();
    let _closed_in_between = non_reader.try_send_raw(&b"GET k\r\n".repeat(64));
    wait_until("the client is closed", || {
        let info = client.request_bulk(b"INFO clients\r\n");
        field(&info, "connected_clients") == "1"
    });
}

#[test]
fn unbounded_replies_stop_at_output_limit() {
    let server = start_untouched(&["--client-output-buffer-limit", "normal 1mb 0 0"]);
    let mut admin = server.connect();
    admin.assert_reply(b"HSET h f v\r\nSADD s a\r\nZADD z 1 a\r\n", ":1\r\n:1\r\n:1\r\n");
    for request in [
        "HRANDFIELD h -999999999",
        "HRANDFIELD h -999999999 WITHVALUES",
        "SRANDMEMBER s -999999999",
        "ZRANDMEMBER z -999999999 WITHSCORES",
        "MULTI\r\nSRANDMEMBER s -999999999\r\nHRANDFIELD h -999999999\r\nEXEC",
    ] {
        let mut greedy = server.connect();
        let begin = std::time::Instant::now();
        greedy.send_raw(format!("{request}\r\n").as_bytes());
        let reply = greedy.read_until_closed();
        assert!(reply.len() < 100, "{request}: {}", reply.len());
        assert!(begin.elapsed() < TEST_TIMEOUT, "{request}");
    }
    let peak = field(&admin.request_bulk(b"INFO memory\r\n"), "used_memory_peak");
    assert!(peak.parse::<u64>().is_ok_and(|bytes| bytes < 64 << 20), "{peak}");
}

#[test]
fn transactions_and_pipelines_stop_at_the_output_limit() {
    let server = start_untouched(&["--client-output-buffer-limit", "normal 1mb 0 0"]);
    let mut admin = server.connect();
    let value = "v".repeat(100_000);
    admin
        .assert_reply(format!("*3\r\n$5\r\nRPUSH\r\n$1\r\nl\r\n$100000\r\n{value}\r\n").as_bytes(), ":1\r\n");
    let before: u64 = field(&admin.request_bulk(b"INFO memory\r\n"), "used_memory_peak").parse().unwrap();
    let many = "LRANGE l 0 -1\r\n".repeat(1000);
    for request in [format!("MULTI\r\n{many}INCR n\r\nEXEC\r\n"), many] {
        let mut greedy = server.connect();
        greedy.send_raw(request.as_bytes());
        wait_until("the client is closed", || {
            field(&admin.request_bulk(b"INFO clients\r\n"), "connected_clients") == "1"
        });
    }
    admin.assert_reply(b"GET n\r\n", "$1\r\n1\r\n");
    let peak: u64 = field(&admin.request_bulk(b"INFO memory\r\n"), "used_memory_peak").parse().unwrap();
    assert!(peak < before + (8 << 20), "{before} {peak}");
}

#[test]
fn a_client_sees_its_own_writes_to_watched_keys_within_a_pipeline() {
    let server = start_untouched(&[]);
    let mut client = server.connect();
    client.assert_reply(b"WATCH h\r\nSET h 2\r\nMULTI\r\nEXEC\r\n", "+OK\r\n+OK\r\n+OK\r\n*-1\r\n");
    client.assert_reply(b"WATCH w\r\nSET w 7\r\nUNWATCH\r\nWATCH w\r\n", &"+OK\r\n".repeat(4));
    client.assert_reply(b"MULTI\r\nEXEC\r\n", "+OK\r\n*0\r\n");
}

#[test]
fn oversized_requests_hit_query_buffer_limit() {
    for threads in ["1", "2"] {
        let server = start_untouched(&["--client-query-buffer-limit", "1mb", "--io-threads", threads]);
        let mut client = server.connect();
        let request = [&b"*1\r\n$20000000\r\n"[..], &vec![b'x'; 4 << 20]].concat();
        let _closed_in_between = client.try_send_raw(&request);
        assert_eq!(client.read_until_closed(), "");
        // Commands queued by MULTI also count toward the limit.
        let mut client = server.connect();
        let set = [&b"SET k "[..], &vec![b'x'; 50_000], b"\r\n"].concat();
        client.send_raw(b"MULTI\r\n");
        let _closed_in_between = (0..100).try_for_each(|_| client.try_send_raw(&set));
        let queued = client.read_until_closed().matches("+QUEUED").count();
        assert!(queued < 25, "{queued} were queued");
        server.connect().assert_reply(b"PING\r\n", "+PONG\r\n");
    }
}

// ---- Socket behavior ----

#[test]
fn long_pipelines_get_all_replies() {
    let server = start_untouched(&[]);
    let mut client = server.connect();
    for requests in [63, 64, 65, 100, 1_000, 100_000] {
        let mut writer = client.stream().try_clone().expect("a second handle");
        let sender = std::thread::spawn(move || writer.write_all(&b"PING\r\n".repeat(requests)));
        client.assert_receives(&"+PONG\r\n".repeat(requests));
        sender.join().expect("the sender must not panic").expect("the server reads");
    }
    let set = |len: usize| format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${len}\r\n{}\r\n", "v".repeat(len));
    let mixed =
        [set(40_000), "PING\r\n".repeat(3), set(100_000), "GET k\r\n".into(), "PING\r\n".into()].concat();
    let value = "v".repeat(100_000);
    client.assert_reply(
        mixed.as_bytes(),
        &format!("+OK\r\n+PONG\r\n+PONG\r\n+PONG\r\n+OK\r\n$100000\r\n{value}\r\n+PONG\r\n"),
    );
}

#[test]
fn big_argument_is_read_in_few_calls() {
    let _serial = serial_guard();
    let server = start_untouched(&[]);
    let (mut client, mut other) = (server.connect(), server.connect());
    let reads = |other: &mut Client| -> u32 {
        field(&other.request_bulk(b"INFO stats\r\n"), "total_reads_processed").parse().expect("a number")
    };
    let before = reads(&mut other);
    client.send_raw(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\n");
    for _ in 0..64 {
        client.send_raw(&[b'v'; 16 * 1024]);
        std::thread::sleep(Duration::from_millis(1));
    }
    client.assert_reply(b"\r\nPING\r\n", "+OK\r\n+PONG\r\n");
    let reads = reads(&mut other) - before;
    assert!(reads < 32, "{reads} reads");
    // A disconnect in the middle of an argument is still detected.
    client.send_raw(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\nbut");
    std::thread::sleep(Duration::from_millis(10));
    drop(client);
    wait_until("the client is closed", || {
        field(&other.request_bulk(b"INFO clients\r\n"), "connected_clients") == "1"
    });
}

#[test]
fn slow_reader_gets_all_replies_without_blocking_others() {
    let server = start_untouched(&[]);
    let mut slow = server.connect();
    let value = "v".repeat(1 << 20);
    slow.assert_reply(
        format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", 1 << 20).as_bytes(),
        "+OK\r\n",
    );
    slow.assert_reply(
        format!("*3\r\n$3\r\nSET\r\n$1\r\ns\r\n$10000\r\n{}\r\n", &value[..10_000]).as_bytes(),
        "+OK\r\n",
    );
    slow.send_raw(&[b"GET k\r\n".repeat(40), b"GET s\r\n".repeat(500), b"PING\r\n".to_vec()].concat());
    let mut other = server.connect();
    for _ in 0..100 {
        other.assert_reply(b"PING\r\n", "+PONG\r\n");
    }
    for _ in 0..40 {
        slow.assert_receives(&format!("$1048576\r\n{value}\r\n"));
    }
    for _ in 0..500 {
        slow.assert_receives(&format!("$10000\r\n{}\r\n", &value[..10_000]));
    }
    slow.assert_receives("+PONG\r\n");
}

#[test]
fn info_counts_the_time_above_maxmemory() {
    let server = start_untouched(&[]);
    let mut client = server.connect();
    client.assert_reply(b"CONFIG SET maxmemory 1\r\n", "+OK\r\n");
    for _ in 0..20 {
        // RESETSTAT clears the timer, and the `maxmemory` check that precedes INFO starts it again.
        client.assert_reply(b"CONFIG RESETSTAT\r\nINFO stats\r\n", "+OK\r\n");
        let ms = field(&client.request_bulk(b""), "current_eviction_exceeded_time");
        assert!(ms.parse::<u64>().is_ok_and(|ms| ms < 20_000), "{ms}");
    }
}

#[test]
fn a_half_closed_connection_gets_its_replies() {
    let server = start_untouched(&[]);
    let mut client = server.connect();
    client.send_raw(&b"PING\r\n".repeat(500));
    client.stream().shutdown(std::net::Shutdown::Write).expect("half a connection");
    assert_eq!(client.read_until_closed(), "+PONG\r\n".repeat(500));
    // A half-closed connection also gets a reply that has to wait for an fsync.
    let server = start_untouched(&["--appendonly", "yes", "--appendfsync", "always"]);
    for _ in 0..20 {
        let mut client = server.connect();
        client.send_raw(b"SET k v\r\n");
        client.stream().shutdown(std::net::Shutdown::Write).expect("half a connection");
        assert_eq!(client.read_until_closed(), "+OK\r\n");
    }
}

#[test]
fn disconnect_while_postponed_is_detected() {
    let server = start_untouched(&[]);
    let mut client = server.connect();
    client.assert_reply(b"CLIENT PAUSE 1000000 WRITE\r\n", "+OK\r\n");
    for last in [&b"SET k v\r\n"[..], b"SET k v\r\nPING\r\nPING\r\nPI"] {
        let mut waiting = server.connect();
        waiting.send_raw(last);
        wait_until("the client blocks", || {
            field(&client.request_bulk(b"INFO clients\r\n"), "blocked_clients") == "1"
        });
        drop(waiting);
        wait_until("the client is closed", || {
            field(&client.request_bulk(b"INFO clients\r\n"), "connected_clients") == "1"
        });
        assert_eq!(field(&client.request_bulk(b"INFO clients\r\n"), "blocked_clients"), "0");
    }
    client.assert_reply(b"CLIENT UNPAUSE\r\nGET k\r\n", "+OK\r\n$-1\r\n");
}

#[test]
fn disconnect_before_blocking_is_detected() {
    let _serial = serial_guard();
    let server = start_untouched(&["--enable-debug-command", "yes"]);
    let mut admin = server.connect();
    for (count, blocking) in (2..).zip(["BLPOP k 0", "XREAD BLOCK 0 STREAMS s $", "WAIT 1 0"]) {
        // The request and the disconnect arrive in one event, and no later event reports the disconnect.
        admin.send_raw(b"DEBUG SLEEP 0.2\r\n");
        std::thread::sleep(Duration::from_millis(50));
        let mut gone = server.connect();
        gone.send_raw(format!("{blocking}\r\nPING\r\n").as_bytes());
        drop(gone);
        admin.assert_receives("+OK\r\n");
        wait_until(blocking, || {
            let (all, now) = (admin.request_bulk(b"INFO stats\r\n"), admin.request_bulk(b"INFO clients\r\n"));
            field(&all, "total_connections_received") == format!("{count}")
                && field(&now, "connected_clients") == "1"
        });
    }
    admin.assert_reply(b"RPUSH k a\r\nLLEN k\r\n", ":1\r\n:1\r\n");
}

#[test]
fn tiny_maxmemory_clients_still_allows_config_set() {
    let server = start_untouched(&["--maxmemory-clients", "1"]);
    server.connect().assert_reply(b"CONFIG SET maxmemory-clients 0\r\n", "+OK\r\n");
}

#[test]
fn quit_and_protocol_errors_close_after_reply() {
    let server = start_untouched(&[]);
    for (sent, reply) in [
        (&b"PING\r\nQUIT\r\nPING\r\n"[..], "+PONG\r\n+OK\r\n"),
        (b"PING\r\n*1\r\n$-1\r\nPING\r\n", "+PONG\r\n-ERR Protocol error: invalid bulk length\r\n"),
        (b"CLIENT REPLY OFF\r\nQUIT\r\n", ""),
        (b"POST / HTTP/1.1\r\nHost: x\r\n", ""),
    ] {
        let mut client = server.connect();
        client.send_raw(sent);
        assert_eq!(client.read_until_closed(), reply);
    }
    let mut client = server.connect();
    assert_eq!(field(&client.request_bulk(b"INFO clients\r\n"), "connected_clients"), "1");
}

#[test]
fn two_thousand_connections() {
    let _serial = serial_guard();
    // Leave descriptors for the other tests in this process.
    let files = aikv_sys::process::raise_open_files(3_000);
    let count = 2_000.min(files.saturating_sub(1_000)) as usize;
    let server = start_untouched(&["--maxclients", "2100"]);
    let mut clients: Vec<_> = (0..count).map(|_| server.connect()).collect();
    for client in &mut clients {
        client.send_raw(b"PING\r\nPING\r\n");
    }
    for client in &mut clients {
        client.assert_receives("+PONG\r\n+PONG\r\n");
    }
    let mut one = server.connect();
    assert_eq!(field(&one.request_bulk(b"INFO clients\r\n"), "connected_clients"), (count + 1).to_string());
    drop(clients);
    wait_until("all are gone", || field(&one.request_bulk(b"INFO clients\r\n"), "connected_clients") == "1");
}

#[test]
fn ten_thousand_subscribers_get_a_message() {
    let _serial = serial_guard();
    const WANTED: u64 = 10_000;
    // Leave descriptors for the other tests in this process.
    let files = aikv_sys::process::raise_open_files(WANTED + 4_000);
    let count = WANTED.min(files.saturating_sub(4_000)).max(100);
    if count < WANTED {
        println!("only {count} subscribers: the limit on open files is {files}");
    }
    let server = start_untouched(&["--maxclients", "10100"]);
    let mut subscribers: Vec<_> = (0..count).map(|_| server.connect()).collect();
    for client in &mut subscribers {
        client.send_raw(b"SUBSCRIBE news\r\n");
    }
    for client in &mut subscribers {
        client.assert_receives("*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    }
    let mut publisher = server.connect();
    for text in ["short".to_owned(), "m".repeat(20_000)] {
        publisher.assert_reply(
            format!("*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n${}\r\n{text}\r\n", text.len()).as_bytes(),
            &format!(":{count}\r\n"),
        );
        let message = format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n${}\r\n{text}\r\n", text.len());
        for client in &mut subscribers {
            client.assert_receives(&message);
        }
    }
}

// ---- Clients that disconnect while blocked or running a script ----

/// Waits until `blocked_clients` equals `count`.
fn until_blocked(admin: &mut Client, count: &str) {
    wait_until("clients wait", || {
        field(&admin.request_bulk(b"INFO clients\r\n"), "blocked_clients") == count
    });
}

#[test]
fn killed_blocked_clients_consume_nothing() {
    let server = start_untouched(&[]);
    let mut admin = server.connect();
    for (blocking, write, len) in [
        ("BLPOP k other 0", "RPUSH k a", "LLEN k"),
        ("BLMOVE k other LEFT LEFT 0", "RPUSH k a", "LLEN k"),
        ("BZMPOP 0 1 k MIN", "ZADD k 1 a", "ZCARD k"),
        ("XREAD BLOCK 0 STREAMS k $", "XADD k 1-1 f v", "XLEN k"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS k >", "XADD k 1-1 f v", "XLEN k"),
    ] {
        if blocking.starts_with("XREADGROUP") {
            admin.assert_reply(b"XGROUP CREATE k g $ MKSTREAM\r\n", "+OK\r\n");
        }
        let mut victims = [server.connect(), server.connect()];
        for victim in &mut victims {
            victim.send_raw(format!("{blocking}\r\n").as_bytes());
        }
        until_blocked(&mut admin, "2");
        // Kill the clients in the transaction that also makes their key ready.
        admin.send_raw(format!("MULTI\r\nCLIENT KILL TYPE normal\r\n{write}\r\nEXEC\r\n").as_bytes());
        admin.assert_receives("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:2\r\n");
        assert!(!admin.request_line(b"").starts_with('-'), "{write}");
        if write.starts_with("XADD") {
            admin.assert_receives("1-1\r\n");
        }
        for victim in &mut victims {
            assert_eq!(victim.read_until_closed(), "", "{blocking}");
        }
        admin.assert_reply(format!("{len}\r\nDEL k\r\n").as_bytes(), ":1\r\n:1\r\n");
        until_blocked(&mut admin, "0");
        assert_eq!(field(&admin.request_bulk(b"INFO clients\r\n"), "connected_clients"), "1");
    }
}

#[test]
fn client_disconnects_during_its_busy_script() {
    let server = start_untouched(&["--busy-reply-threshold", "20"]);
    let mut admin = server.connect();
    let script = |code: &str| format!("*3\r\n$4\r\nEVAL\r\n${}\r\n{code}\r\n$1\r\n0\r\n", code.len());
    let endless = script("while true do end");
    // This script runs until the server has rejected a DBSIZE.
    let slow = "local function count() return redis.call('info', 'commandstats'):match('dbsize:%S*') end \
        local before = count() while count() == before do for i = 1, 100000 do end end \
        return redis.call('incr', 'k')";
    let (slow, last) = (script(slow), "INCR last\r\n");
    // The request, whether SCRIPT KILL is needed, and the expected values of `k` and `last`.
    for (sent, needs_kill, k, last_value) in [
        (endless.clone(), true, "$-1", "$-1"),
        (format!("MULTI\r\n{last}{endless}{last}EXEC\r\n"), true, "$-1", "2"),
        (slow.clone(), false, "1", "2"),
        (format!("MULTI\r\n{slow}{slow}{last}EXEC\r\n"), false, "3", "3"),
    ] {
        let mut victim = server.connect();
        victim.send_raw(sent.as_bytes());
        wait_until("the script is busy", || admin.request_line(b"PING\r\n").starts_with("-BUSY"));
        // CLIENT KILL is rejected during a busy script, but a client can still disconnect.
        assert!(admin.request_line(b"CLIENT KILL TYPE normal\r\n").starts_with("-BUSY"));
        drop(victim);
        std::thread::sleep(Duration::from_millis(30));
        if needs_kill {
            admin.assert_reply(b"SCRIPT KILL\r\n", "+OK\r\n");
        }
        wait_until("the script ends", || admin.request_line(b"DBSIZE\r\n").starts_with(':'));
        wait_until("the client is closed", || {
            field(&admin.request_bulk(b"INFO clients\r\n"), "connected_clients") == "1"
        });
        for (key, value) in [("k", k), ("last", last_value)] {
            let got = admin.request_line(format!("GET {key}\r\n").as_bytes());
            let got = if got == "$-1" { got } else { admin.request_line(b"") };
            assert_eq!(got, value, "{key} after {sent}");
        }
        admin.assert_reply(b"EVAL 'return 1' 0\r\n", ":1\r\n");
    }
}

#[test]
fn pending_shutdown_does_not_wait_for_busy_script() {
    let mut server = start_untouched(&["--busy-reply-threshold", "20", "--shutdown-timeout", "2"]);
    let (mut client, mut replica) = (server.connect(), server.connect());
    // This replica never sends an acknowledgment.
    assert!(replica.request_line(b"PSYNC ? -1\r\n").starts_with("+FULLRESYNC"));
    client.assert_reply(b"SET k 1\r\n", "+OK\r\n");
    server.signal(libc::SIGTERM);
    wait_until("the shutdown is pending", || {
        client.request_bulk(b"INFO server\r\n").contains("shutdown_in_milliseconds")
    });
    client.send_raw(b"EVAL_RO 'while true do end' 0\r\n");
    assert_eq!(server.wait_for_exit().code(), Some(0));
}

#[test]
fn nothing_is_pushed_into_the_reply_of_a_busy_script() {
    let server = start_untouched(&["--busy-reply-threshold", "20"]);
    let mut client = server.connect();
    client.assert_reply(b"HELLO 3\r\nSUBSCRIBE c\r\nCONFIG SET save ''\r\n", "%7\r\n");
    while client.request_line(b"") != "+OK" {}
    let slow =
        "local c = os.clock() while os.clock() < c + 0.1 do end redis.call('publish', 'c', 'm') return 2";
    let queue = format!("MULTI\r\nEVAL \"{slow}\" 0\r\nEVAL \"{slow}\" 0\r\nEXEC\r\n");
    let message = ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\nm\r\n";
    let replies = "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:2\r\n:2\r\n";
    client.assert_reply(queue.as_bytes(), &[replies, message, message].concat());
}

#[test]
fn time_advances_inside_busy_script() {
    let server = start_untouched(&["--busy-reply-threshold", "20"]);
    let mut client = server.connect();
    let code = "local function us() local t = redis.call('time') return t[1] * 1000000 + t[2] end \
                local begin = us() while us() < begin + 100000 do end return 'late'";
    client.assert_reply(format!("EVAL \"{code}\" 0\r\n").as_bytes(), "$4\r\nlate\r\n");
}

#[test]
fn script_time_is_not_attributed_to_its_commands() {
    let _serial = serial_guard();
    let server = start_untouched(&[]);
    let mut client = server.connect();
    let code = "local s = string.rep('x', 200000000) redis.call('get', 'k') return 1";
    client.assert_reply(format!("EVAL \"{code}\" 0\r\n").as_bytes(), ":1\r\n");
    let stats = client.request_bulk(b"INFO commandstats\r\n");
    let us = |name: &str| {
        let stat = field(&stats, name);
        let text = stat.split(',').find_map(|part| part.strip_prefix("usec=")).expect("the time");
        text.parse::<u64>().expect("a number")
    };
    assert!(us("cmdstat_get") * 4 < us("cmdstat_eval"), "{stats}");
}

/// AiKv replaces Lua's `lstring.c` with its own string table. That replacement depends on the link order, so
/// only the final binary can show that it works. The Tcl tests run the same script against the release
/// binary.
#[test]
fn own_lua_string_table_is_linked() {
    let server = start_untouched(&[]);
    let script = include_bytes!("../fixtures/lua-string-hash.lua");
    assert_eq!(server.connect().call(&[b"EVAL", script, b"0"]), Reply::Int(1));
}

#[test]
fn monitors_see_other_connections() {
    let server = start_untouched(&[]);
    let (mut monitor, mut client) = (server.connect(), server.connect());
    monitor.assert_reply(b"MONITOR\r\n", "+OK\r\n");
    client.assert_reply(b"SET k 'a b'\r\n", "+OK\r\n");
    let line = monitor.request_line(b"");
    assert!(line.starts_with('+') && line.ends_with("] \"SET\" \"k\" \"a b\""), "{line}");
    assert!(line.contains(" [0 127.0.0.1:"), "{line}");
}

/// A port returned by `free_port` can be bound immediately, even while other threads spawn processes.
#[test]
fn a_free_port_can_be_taken_at_once() {
    let _serial = serial_guard();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    Command::new("true").status().expect("`true` runs");
                }
            });
        }
        let taken = (0..2000).filter(|_| TcpListener::bind(("127.0.0.1", free_port())).is_err()).count();
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(taken, 0, "of 2000 ports");
    });
}
