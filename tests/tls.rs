//! Encrypted connections of whole servers: who is let in and who is not, certificates that are renewed, replicas
//! and MIGRATE. Certificates are made here; the client is the server's own ([`Tls`]), and Redis' where it is
//! installed.
#![allow(clippy::unwrap_used)] // helpers of tests

mod support;

use aikv::config::{Config, TlsAuthClients};
use aikv::tls::{Context, Tls, explain};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use support::port::free_port;
use support::{PATIENCE, Reply, Running, has, signal};

// ---- certificates ----

type Issuer = CertifiedIssuer<'static, KeyPair>;

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn authority(dir: &Path, file: &str) -> Issuer {
    let mut params = params(file);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(dir.join(format!("{file}.crt")), issuer.pem()).unwrap();
    issuer
}

/// Writes `file`.crt and `file`.key.
fn certificate(dir: &Path, issuer: &Issuer, file: &str, params: &CertificateParams) {
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, issuer).unwrap();
    std::fs::write(dir.join(format!("{file}.crt")), certificate.pem()).unwrap();
    std::fs::write(dir.join(format!("{file}.key")), key.serialize_pem()).unwrap();
}

/// A folder with an authority `ca` and certificates of it, `server` and `client`.
fn folder() -> (tempfile::TempDir, Issuer) {
    let dir = tempfile::tempdir().unwrap();
    let issuer = authority(dir.path(), "ca");
    certificate(dir.path(), &issuer, "server", &params("server"));
    certificate(dir.path(), &issuer, "client", &params("client"));
    (dir, issuer)
}

// ---- servers and clients ----

struct Server {
    running: Running,
    tls_port: u16,
}

fn tls_options(port: u16) -> Vec<String> {
    let port = port.to_string();
    let options = [
        ("--tls-port", port.as_str()),
        ("--tls-cert-file", "server.crt"),
        ("--tls-key-file", "server.key"),
        ("--tls-ca-cert-file", "ca.crt"),
    ];
    options.iter().flat_map(|(name, value)| [(*name).to_owned(), (*value).to_owned()]).collect()
}

fn start(dir: &Path, more: &[&str]) -> Server {
    let tls_port = free_port();
    let mut options = tls_options(tls_port);
    options.extend(more.iter().map(|option| (*option).to_owned()));
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    Server { running: Running::aikv(dir, &options), tls_port }
}

fn log_of(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("server.log")).unwrap()
}

/// Waits until something is so.
fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !is_so() {
        assert!(begin.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// As whom a client comes: what it trusts and shows.
fn identity(dir: &Path, authority: &str, own: &str) -> Context {
    let file = |name: String| dir.join(name).display().to_string();
    let config = Config {
        tls_replication: true,
        tls_ca_cert_file: file(format!("{authority}.crt")),
        tls_cert_file: file(format!("{own}.crt")),
        tls_key_file: file(format!("{own}.key")),
        tls_auth_clients: TlsAuthClients::No,
        ..Config::default()
    };
    Context::load(&config).unwrap().unwrap()
}

struct Client(Tls<TcpStream>);

impl Client {
    fn try_connect(port: u16, context: &Context) -> io::Result<Client> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut client = Client(Tls::connect(stream, context, "localhost")?);
        assert!(client.0.shake_hands()?);
        // In TLS 1.3 the server looks at the client's certificate only now.
        client.ask("PING")?;
        Ok(client)
    }

    fn connect(port: u16, context: &Context) -> Client {
        Client::try_connect(port, context).unwrap_or_else(|error| panic!("{}", explain(&error)))
    }

    fn send(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[self.0.write(bytes)?..];
        }
        Ok(())
    }

    fn read(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut all = vec![0; length];
        let mut filled = 0;
        while filled < length {
            match self.0.read(&mut all[filled..])? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => filled += n,
            }
        }
        Ok(all)
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            line.extend(self.read(1)?);
        }
        Ok(String::from_utf8_lossy(&line[..line.len() - 2]).into_owned())
    }

    /// One request; the line of its reply, or the text behind it.
    fn ask(&mut self, request: &str) -> io::Result<String> {
        self.send(format!("{request}\r\n").as_bytes())?;
        let line = self.line()?;
        match line.strip_prefix('$').and_then(|length| length.parse::<usize>().ok()) {
            None => Ok(line),
            Some(length) => {
                let text = self.read(length + 2)?;
                Ok(String::from_utf8_lossy(&text[..length]).into_owned())
            }
        }
    }
}

fn refusal(port: u16, context: &Context) -> String {
    match Client::try_connect(port, context) {
        Ok(_) => panic!("it was let in"),
        Err(error) => explain(&error),
    }
}

// ---- tests ----

#[test]
fn both_ports_serve_and_info_tells_of_them() {
    let (dir, _) = folder();
    for protocols in ["TLSv1.2", "TLSv1.3"] {
        let server = start(
            dir.path(),
            &["--tls-protocols", protocols, "--appendfsync", "always", "--appendonly", "yes"],
        );
        let mut client = Client::connect(server.tls_port, &identity(dir.path(), "ca", "client"));
        let mut plain = server.running.connect();
        assert_eq!(client.ask("SET key value").unwrap(), "+OK");
        assert_eq!(plain.line("GET key"), Reply::Text("value".into()));
        // Much, and in one go, both ways: shared blocks, replies that wait for the log, and requests behind.
        let big = "0123456789abcdef".repeat(200_000);
        let requests = format!("SET big {big}\r\nGET big\r\nINCR n\r\nGET big\r\nPING\r\n");
        let set = requests.replace(&format!("SET big {big}\r\n"), "");
        let head = format!("*3\r\n$3\r\nSET\r\n$3\r\nbig\r\n${}\r\n{big}\r\n", big.len());
        client.send(format!("{head}{set}").as_bytes()).unwrap();
        let wanted = format!("+OK\r\n${0}\r\n{big}\r\n:1\r\n${0}\r\n{big}\r\n+PONG\r\n", big.len());
        assert!(client.read(wanted.len()).unwrap() == wanted.as_bytes());
        let info = client.ask("INFO server").unwrap();
        let port = server.running.port;
        assert!(info.contains(&format!("tcp_port:{port}\r\nserver_time")), "{info}");
        assert!(info.contains(&format!("listener0:name=tcp,bind=127.0.0.1,port={port}\r\n")), "{info}");
        let line = format!("listener1:name=tls,bind=127.0.0.1,port={}\r\n", server.tls_port);
        assert!(info.contains(&line), "{info}");
        assert!(
            client.ask("CLIENT INFO").unwrap().contains(&format!(" laddr=127.0.0.1:{} ", server.tls_port))
        );
        assert_eq!(client.ask("HELLO 3").unwrap(), "%7");
        std::fs::remove_dir_all(dir.path().join("appendonlydir")).unwrap();
    }
}

#[test]
fn tls_alone_and_changes_of_ports() {
    let (dir, _) = folder();
    let port = free_port();
    let log = std::fs::File::create(dir.path().join("server.log")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_aikv"));
    command.args(["--port", "0", "--bind", "127.0.0.1"]).args(tls_options(port)).current_dir(dir.path());
    let child = command.stdout(log.try_clone().unwrap()).stderr(log).stdin(Stdio::null()).spawn().unwrap();
    let _running = Running { child, port };
    let context = identity(dir.path(), "ca", "client");
    until("it starts", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    let mut client = Client::connect(port, &context);
    assert!(client.ask("INFO server").unwrap().contains(&format!("tcp_port:{port}\r\n")));
    let both = client.ask(&format!("CONFIG SET port {port}")).unwrap();
    assert!(both.starts_with("-ERR CONFIG SET failed"), "{both}");
    assert_eq!(client.ask(&format!("CONFIG SET port {port} tls-port 0")).unwrap(), "+OK");
    let mut plain = TcpStream::connect(("127.0.0.1", port)).unwrap();
    plain.write_all(b"PING\r\n").unwrap();
    let mut pong = [0; 7];
    plain.read_exact(&mut pong).unwrap();
    assert_eq!(&pong, b"+PONG\r\n");
    // The connection that has changed it goes on.
    assert_eq!(client.ask(&format!("CONFIG SET tls-port {port} port 0")).unwrap(), "+OK");
    assert_eq!(Client::connect(port, &context).ask("PING").unwrap(), "+PONG");
}

#[test]
fn certificates_are_renewed_without_cutting_anybody_off() {
    let (dir, issuer) = folder();
    let server = start(dir.path(), &[]);
    let context = identity(dir.path(), "ca", "client");
    let mut first = Client::connect(server.tls_port, &context);
    let name = |client: &Client| String::from_utf8(client.0.peer_name().unwrap()).unwrap();
    assert_eq!(name(&first), "server");
    certificate(dir.path(), &issuer, "second", &params("second"));
    let set = "CONFIG SET tls-cert-file second.crt tls-key-file second.key";
    assert_eq!(first.ask(set).unwrap(), "+OK");
    assert_eq!(name(&Client::connect(server.tls_port, &context)), "second");
    // New files under the old names, and a signal.
    certificate(dir.path(), &issuer, "second", &params("third"));
    let hang_up = || signal(server.running.child.id(), libc::SIGHUP);
    hang_up();
    until("the new one is shown", || name(&Client::connect(server.tls_port, &context)) == "third");
    // Or without one, also if they were there before anybody looked.
    certificate(dir.path(), &issuer, "second", &params("fourth"));
    assert_eq!(first.ask("CONFIG SET tls-auto-reload-interval 1").unwrap(), "+OK");
    until("the next one is shown", || name(&Client::connect(server.tls_port, &context)) == "fourth");
    assert_eq!(first.ask("CONFIG SET tls-auto-reload-interval 0").unwrap(), "+OK");
    // A file that is damaged changes nothing.
    std::fs::write(dir.path().join("second.crt"), "nothing").unwrap();
    hang_up();
    until("it is told", || log_of(dir.path()).contains("second.crt: holds no certificate; give a PEM file"));
    assert_eq!(name(&Client::connect(server.tls_port, &context)), "fourth");
    let refused = first.ask("CONFIG SET maxclients 77 tls-cert-file second.crt").unwrap();
    let start = "-ERR CONFIG SET failed (possibly related to argument 'tls-cert-file') - Unable to update TLS \
                 configuration: tls-cert-file /";
    assert!(refused.starts_with(start), "{refused}");
    assert_eq!(server.running.connect().line("CONFIG GET maxclients"), reply(&["maxclients", "10000"]));
    assert_eq!(first.ask("PING").unwrap(), "+PONG");
}

fn reply(words: &[&str]) -> Reply {
    Reply::Array(words.iter().map(|word| Reply::Text((*word).to_owned())).collect())
}

#[test]
fn a_wrong_file_is_told_in_one_line_at_the_start() {
    let (dir, _) = folder();
    let mut options = tls_options(free_port());
    options.extend(["--port", "0", "--tls-key-file", "client.key"].map(str::to_owned));
    let output =
        Command::new(env!("CARGO_BIN_EXE_aikv")).args(options).current_dir(dir.path()).output().unwrap();
    assert!(!output.status.success());
    let text = String::from_utf8(output.stderr).unwrap();
    let wanted = "/client.key: is not the key of the certificate in server.crt; give two files";
    assert!(text.starts_with("Error: tls-key-file /") && text.contains(wanted), "{text}");
    assert_eq!(text.lines().count(), 1, "{text}");
}

#[test]
fn who_shows_no_proper_certificate_is_refused_and_named() {
    let (dir, issuer) = folder();
    let server = start(dir.path(), &[]);
    let other = authority(dir.path(), "other");
    certificate(dir.path(), &other, "foreign", &params("client"));
    let mut old = params("client");
    (old.not_before, old.not_after) = (date_time_ymd(2001, 1, 1), date_time_ymd(2002, 1, 1));
    certificate(dir.path(), &issuer, "expired", &old);
    refusal(server.tls_port, &identity(dir.path(), "ca", "foreign"));
    refusal(server.tls_port, &identity(dir.path(), "ca", "expired"));
    let told = refusal(server.tls_port, &identity(dir.path(), "other", "client"));
    assert!(told.contains("signed by nobody"), "{told}");
    let wanted = [
        "its certificate is signed by nobody that tls-ca-cert-file",
        "its certificate has expired",
        "it does not trust the certificate of this server",
    ];
    for text in wanted {
        let text = format!("failed: {text}");
        until(&text, || log_of(dir.path()).contains(&text));
    }
    let mut plain = server.running.connect();
    assert_eq!(plain.line("CONFIG SET tls-auth-clients no"), Reply::Text("OK".into()));
    Client::connect(server.tls_port, &identity(dir.path(), "ca", "foreign"));
    assert_eq!(plain.line("CONFIG SET tls-auth-clients optional"), Reply::Text("OK".into()));
    refusal(server.tls_port, &identity(dir.path(), "ca", "foreign"));
    assert!(plain.info("connected_clients").parse::<u64>().unwrap() <= 2, "nothing is held");
}

#[test]
fn only_authorities_vouch_for_others_and_only_in_their_time() {
    let (dir, _) = folder();
    let file = |name: &str| dir.path().join(format!("{name}.crt"));
    // One whose certificate is named is trusted, but not whom it has signed.
    let alice = CertifiedIssuer::self_signed(params("alice"), KeyPair::generate().unwrap()).unwrap();
    std::fs::write(file("alice"), alice.pem()).unwrap();
    std::fs::write(dir.path().join("alice.key"), alice.key().serialize_pem()).unwrap();
    certificate(dir.path(), &alice, "admin", &params("admin"));
    let mut old = params("old");
    old.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    (old.not_before, old.not_after) = (date_time_ymd(2001, 1, 1), date_time_ymd(2002, 1, 1));
    let old = CertifiedIssuer::self_signed(old, KeyPair::generate().unwrap()).unwrap();
    certificate(dir.path(), &old, "late", &params("client"));
    let trusted = std::fs::read_to_string(file("ca")).unwrap() + &alice.pem() + &old.pem();
    std::fs::write(file("trusted"), trusted).unwrap();
    let server = start(dir.path(), &["--tls-ca-cert-file", "trusted.crt"]);
    for own in ["client", "alice"] {
        Client::connect(server.tls_port, &identity(dir.path(), "ca", own));
    }
    for own in ["admin", "late"] {
        refusal(server.tls_port, &identity(dir.path(), "ca", own));
    }
}

#[test]
fn a_certificate_names_a_user() {
    let (dir, issuer) = folder();
    let server = start(dir.path(), &["--tls-auth-clients-user", "CN"]);
    for (file, name) in [("alice", "alice"), ("nobody", "nobody"), ("zero", "alice\0x"), ("off", "off")] {
        certificate(dir.path(), &issuer, file, &params(name));
    }
    let mut plain = server.running.connect();
    for line in
        ["ACL SETUSER alice on +@all ~a*", "ACL SETUSER off off +@all", "CONFIG SET requirepass secret"]
    {
        assert_eq!(plain.line(line), Reply::Text("OK".into()));
    }
    let who = |file: &str| {
        let stream = TcpStream::connect(("127.0.0.1", server.tls_port)).unwrap();
        let mut client = Client(Tls::connect(stream, &identity(dir.path(), "ca", file), "x").unwrap());
        assert!(client.0.shake_hands().unwrap());
        client.ask("ACL WHOAMI").unwrap()
    };
    assert_eq!(who("alice"), "alice");
    for nobody in ["nobody", "zero", "off"] {
        assert!(who(nobody).starts_with("-NOAUTH"), "{nobody}");
    }
}

#[test]
fn wrong_ports_and_half_handshakes_hold_nothing() {
    let (dir, _) = folder();
    let server = start(dir.path(), &[]);
    let context = identity(dir.path(), "ca", "client");
    let open = |port: u16| {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    };
    // It says half a hello and no more; another one says nothing at all.
    let mut half = open(server.tls_port);
    half.write_all(&[22, 3, 1, 0, 200, 1, 0]).unwrap();
    let mut silent = open(server.tls_port);
    let mut plain = open(server.tls_port);
    plain.write_all(b"PING\r\n").unwrap();
    let mut answer = Vec::new();
    let _reset = plain.read_to_end(&mut answer);
    assert_eq!(answer, b"", "it is not told anything that could be taken for a reply");
    let told = refusal(server.running.port, &context);
    assert!(told.contains("it speaks no TLS"), "{told}");
    let log = || log_of(dir.path());
    until("the plain client is told of", || log().contains("it speaks no TLS: a plain connection"));
    until("the other one, too", || log().contains("this port speaks no TLS; tls-port does"));
    assert_eq!(Client::connect(server.tls_port, &context).ask("PING").unwrap(), "+PONG");
    for stream in [&mut half, &mut silent] {
        let _reset = stream.read_to_end(&mut answer);
    }
    assert!(log().contains("failed: it took too long"), "{}", log());
    assert_eq!(server.running.connect().info("connected_clients"), "1");
}

#[test]
fn replicas_and_migrate_speak_tls() {
    let (dir, _) = folder();
    let other = tempfile::tempdir().unwrap();
    for file in ["ca.crt", "server.crt", "server.key"] {
        std::fs::copy(dir.path().join(file), other.path().join(file)).unwrap();
    }
    let secure = ["--tls-replication", "yes", "--tls-cluster", "yes", "--repl-diskless-sync-delay", "0"];
    let (one, two) = (start(dir.path(), &secure), start(other.path(), &secure));
    let (mut first, mut second) = (one.running.connect(), two.running.connect());
    let big = vec![b'x'; 3_000_000];
    first.call(&[b"SET", b"big", &big]);
    first.line("SET key value");
    let migrate = format!("MIGRATE 127.0.0.1 {} big 0 5000", two.tls_port);
    assert_eq!(first.line(&migrate), Reply::Text("OK".into()));
    assert_eq!(second.line("STRLEN big"), Reply::Int(3_000_000));
    assert_eq!(first.line("EXISTS big"), Reply::Int(0));
    let plain = format!("MIGRATE 127.0.0.1 {} key 0 5000", two.running.port);
    assert!(matches!(first.line(&plain), Reply::Error(_)), "the port speaks no TLS");
    second.line(&format!("REPLICAOF 127.0.0.1 {}", one.tls_port));
    until("the link is up", || second.info("master_link_status") == "up");
    first.call(&[b"SET", b"later", &big]);
    until("it is copied", || second.line("STRLEN later") == Reply::Int(3_000_000));
    assert_eq!(second.line("GET key"), Reply::Text("value".into()));
    assert!(first.info("slave0").contains(&format!("port={},state=online", two.tls_port)));
}

#[test]
fn redis_and_its_clients_speak_with_it() {
    if !has("redis-server") || !has("redis-cli") {
        return println!("redis is not installed: nothing to speak with");
    }
    let (dir, _) = folder();
    let server = start(dir.path(), &["--tls-replication", "yes"]);
    let cli = |port: u16, words: &[&str]| {
        let mut command = Command::new("redis-cli");
        command.args(["-p", &port.to_string(), "--tls", "--cacert", "ca.crt", "--cert", "client.crt"]);
        let output =
            command.args(["--key", "client.key"]).args(words).current_dir(dir.path()).output().unwrap();
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    assert_eq!(cli(server.tls_port, &["SET", "a", "1"]), "OK");
    let theirs = tempfile::tempdir().unwrap();
    let tls_port = free_port();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let port = tls_port.to_string();
    let (cert, key, ca) = (file("server.crt"), file("server.key"), file("ca.crt"));
    let options = [
        ["--tls-port", &port],
        ["--tls-cert-file", &cert],
        ["--tls-key-file", &key],
        ["--tls-ca-cert-file", &ca],
        ["--tls-replication", "yes"],
    ];
    let redis = Running::redis(theirs.path(), options.as_flattened());
    let (mut ours, mut theirs) = (server.running.connect(), redis.connect());
    // Each copies the other in turn.
    theirs.line(&format!("REPLICAOF 127.0.0.1 {}", server.tls_port));
    until("Redis copies", || theirs.line("GET a") == Reply::Text("1".into()));
    theirs.line("REPLICAOF NO ONE");
    theirs.line("SET b 2");
    ours.line(&format!("REPLICAOF 127.0.0.1 {tls_port}"));
    until("AiKv copies", || ours.line("GET b") == Reply::Text("2".into()));
    assert_eq!(cli(server.tls_port, &["GET", "b"]), "2");
}

/// The slowest of a hundred requests, in milliseconds, as long as something else goes on.
fn latency(clients: &mut [Client], goes_on: impl Fn() -> bool) -> (f64, usize) {
    let mut times = Vec::new();
    while goes_on() || times.len() < 2_000 {
        for client in &mut *clients {
            let begin = Instant::now();
            assert_eq!(client.ask("GET key").unwrap(), "$-1");
            times.push(begin.elapsed().as_secs_f64() * 1000.0);
        }
    }
    times.sort_by(f64::total_cmp);
    (times[times.len() * 99 / 100], times.len())
}

/// `AIKV_CERTS` may name a folder with another server.crt, server.key and ca.crt (RSA takes longest).
#[test]
#[ignore = "needs two idle processors"]
fn a_storm_of_clients_delays_nobody() {
    const CLIENTS: usize = 5_000;
    aikv::sys::process::raise_open_files(CLIENTS as u64 + 100);
    let (dir, _) = folder();
    if let Some(given) = std::env::var_os("AIKV_CERTS") {
        for file in ["server.crt", "server.key", "ca.crt"] {
            std::fs::copy(Path::new(&given).join(file), dir.path().join(file)).unwrap();
        }
        for (from, to) in [("server.crt", "client.crt"), ("server.key", "client.key")] {
            std::fs::copy(dir.path().join(from), dir.path().join(to)).unwrap();
        }
    }
    let server = start(dir.path(), &["--tls-auth-clients", "no", "--tcp-backlog", "5000"]);
    let context = identity(dir.path(), "ca", "client");
    let mut connected: Vec<Client> = (0..5).map(|_| Client::connect(server.tls_port, &context)).collect();
    let (before, _) = latency(&mut connected, || false);
    let (during, all) = std::thread::scope(|scope| {
        let storm = scope.spawn(|| {
            let begin = Instant::now();
            let mut left: Vec<Tls<TcpStream>> = Vec::new();
            let mut done = Vec::new();
            for _ in 0..CLIENTS {
                let stream = TcpStream::connect(("127.0.0.1", server.tls_port)).unwrap();
                stream.set_nonblocking(true).unwrap();
                let mut tls = Tls::connect(stream, &context, "localhost").unwrap();
                match tls.shake_hands().unwrap() {
                    true => done.push(tls),
                    false => left.push(tls),
                }
            }
            println!("{CLIENTS} connections after {:?}", begin.elapsed());
            while !left.is_empty() {
                done.extend(left.extract_if(.., |tls| tls.shake_hands().unwrap()));
                std::thread::sleep(Duration::from_millis(20));
            }
            println!("all handshakes after {:?}", begin.elapsed());
        });
        latency(&mut connected, || !storm.is_finished())
    });
    println!("p99 before {before:.2} ms, during the storm {during:.2} ms ({all} requests)");
    assert!(during < before + 10.0);
}

/// A node of a cluster in a folder of its own, with the certificates of another one.
fn node(certificates: &Path, dir: &Path, more: &[&str]) -> Server {
    let (tls_port, link) = (free_port(), free_port().to_string());
    let mut options = tls_options(tls_port);
    for option in options.iter_mut().filter(|option| option.ends_with(".crt") || option.ends_with(".key")) {
        *option = certificates.join(&*option).display().to_string();
    }
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let cluster = ["--cluster-enabled", "yes", "--cluster-port", &link];
    Server { running: Running::aikv(dir, &[&options[..], &cluster, more].concat()), tls_port }
}

#[test]
fn nodes_of_a_cluster_speak_in_secret() {
    let (certificates, _) = folder();
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let start = |dir: &tempfile::TempDir| node(certificates.path(), dir.path(), &["--tls-cluster", "yes"]);
    let nodes: Vec<Server> = dirs.iter().map(start).collect();
    let context = identity(certificates.path(), "ca", "client");
    let mut clients: Vec<Client> =
        nodes.iter().map(|node| Client::connect(node.tls_port, &context)).collect();
    for node in &nodes[1..] {
        let meet = format!("CLUSTER MEET 127.0.0.1 {}", node.tls_port);
        assert_eq!(clients[0].ask(&meet).unwrap(), "+OK", "{}", log_of(dirs[0].path()));
    }
    assert_eq!(clients[0].ask("CLUSTER ADDSLOTSRANGE 0 9999").unwrap(), "+OK");
    assert_eq!(clients[1].ask("CLUSTER ADDSLOTSRANGE 10000 16383").unwrap(), "+OK");
    until("a cluster", || clients[0].ask("CLUSTER INFO").unwrap().contains("cluster_state:ok"));
    // foo is in slot 12182: who comes encrypted is sent to such a port.
    let moved = |port: u16| format!("MOVED 12182 127.0.0.1:{port}");
    assert_eq!(clients[0].ask("SET foo bar").unwrap(), format!("-{}", moved(nodes[1].tls_port)));
    let plain = nodes[0].running.connect().line("SET foo bar");
    assert_eq!(plain, Reply::Error(moved(nodes[1].running.port)));
    assert_eq!(clients[1].ask("SET foo bar").unwrap(), "+OK");
    // A replica gets the data, in a file over a connection of its own.
    let primary = clients[1].ask("CLUSTER MYID").unwrap();
    assert_eq!(clients[2].ask(&format!("CLUSTER REPLICATE {primary}")).unwrap(), "+OK");
    assert_eq!(clients[2].ask("READONLY").unwrap(), "+OK");
    until("a copy", || clients[2].ask("GET foo").is_ok_and(|value| value == "bar"));
    // Nobody is spoken to in plain text.
    let link = clients[0].ask("CLUSTER NODES").unwrap();
    let port = link.split_once('@').unwrap().1.split(' ').next().unwrap().parse().unwrap();
    let mut stranger = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stranger.write_all(b"AIKV someone 1 2\n").unwrap();
    assert!(matches!(stranger.read(&mut [0; 16]), Ok(0) | Err(_)));
    until("a complaint", || dirs.iter().any(|dir| log_of(dir.path()).contains("tls-cluster forbids")));
    // New certificates cut nobody off, and the cluster can go back to plain text and return, node by node.
    for wanted in ["no", "yes"] {
        for client in &mut clients {
            assert_eq!(client.ask(&format!("CONFIG SET tls-cluster {wanted}")).unwrap(), "+OK");
            until("writes", || matches!(nodes[1].running.connect().line("INCR {foo}n"), Reply::Int(_)));
        }
    }
    assert_eq!(clients[1].ask("GET {foo}n").unwrap(), "6");
}

/// What it announces need not be where it listens: others may come by another way.
#[test]
fn a_node_listens_where_it_did_before_tls_cluster() {
    let (dir, _) = folder();
    let port = free_port().to_string();
    let mut options = tls_options(free_port());
    let more = ["--cluster-enabled", "yes", "--cluster-announce-bus-port", "1", "--port", &port];
    options.extend(more.map(str::to_owned));
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    for tls_cluster in ["no", "yes"] {
        let mut node = Running::aikv(dir.path(), &[&options[..], &["--tls-cluster", tls_cluster]].concat());
        // A node that is killed before it has acknowledged anything may begin anew, at any port.
        let mut client = node.connect();
        client.line("CLUSTER ADDSLOTSRANGE 0 16383");
        until("a write", || matches!(client.line("INCR n"), Reply::Int(_)));
        node.kill();
    }
    let log = log_of(dir.path());
    let places = log.lines().filter_map(|line| line.split_once("Listening for other nodes on "));
    let places: Vec<&str> = places.map(|(_, place)| place).collect();
    // The system may have given the port to a connection that goes out.
    assert!(log.contains("is taken") || (places.len() == 2 && places[0] == places[1]), "{log}");
}
