//! TLS tests with real server processes: client authentication, certificate reloads, replication, MIGRATE and
//! cluster connections. The tests generate their certificates and connect with the server's own
//! [`TlsStream`], and with Redis.

use crate::AIKV;
use crate::cluster::ha::ServiceCluster;
use aikv_config::{Config, TlsAuthClients, TlsAuthClientsUser};
use aikv_testkit::port::free_port;
use aikv_testkit::{
    Client, Reply, ServerProcess, TEST_TIMEOUT, read_log, reference, serial_guard, wait_until,
};
use aikv_tls::{TlsContext, TlsStream, describe_error};
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

// ---- certificates ----

type Issuer = CertifiedIssuer<'static, KeyPair>;

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn create_ca(dir: &Path, file: &str) -> Issuer {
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

/// Returns a directory with the CA `ca` and two certificates signed by it, `server` and `client`.
pub fn certificate_dir() -> (tempfile::TempDir, Issuer) {
    let dir = tempfile::tempdir().unwrap();
    let issuer = create_ca(dir.path(), "ca");
    certificate(dir.path(), &issuer, "server", &params("server"));
    certificate(dir.path(), &issuer, "client", &params("client"));
    (dir, issuer)
}

// ---- servers and clients ----

/// A server with a plaintext port and a TLS port.
pub struct TlsServer {
    pub process: ServerProcess,
    pub tls_port: u16,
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

pub fn start_tls(dir: &Path, more: &[&str]) -> TlsServer {
    let tls_port = free_port();
    let mut options = tls_options(tls_port);
    options.extend(more.iter().map(|option| (*option).to_owned()));
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    TlsServer { process: ServerProcess::aikv(dir, &options), tls_port }
}

/// Returns a client context that trusts the given CA and presents the given certificate.
pub fn client_context(dir: &Path, ca: &str, certificate_name: &str) -> TlsContext {
    let file = |name: String| dir.join(name).display().to_string();
    let config = Config {
        tls_replication: true,
        tls_ca_cert_file: file(format!("{ca}.crt")),
        tls_cert_file: file(format!("{certificate_name}.crt")),
        tls_key_file: file(format!("{certificate_name}.key")),
        tls_auth_clients: TlsAuthClients::No,
        ..Config::default()
    };
    TlsContext::load(&config).unwrap().unwrap()
}

/// Adapts [`TlsStream`] on a blocking socket to the standard I/O traits.
pub struct TlsSocket(pub TlsStream<TcpStream>);

impl Read for TlsSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for TlsSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

type TlsClient = Client<TlsSocket>;

pub fn handshake(port: u16, context: &TlsContext, server_name: &str) -> io::Result<TlsClient> {
    let socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.set_read_timeout(Some(TEST_TIMEOUT))?;
    let mut stream = TlsStream::connect(socket, context, server_name)?;
    assert!(stream.handshake()?);
    Ok(Client::new(TlsSocket(stream)))
}

fn try_connect_tls(port: u16, context: &TlsContext) -> io::Result<TlsClient> {
    let mut client = handshake(port, context, "localhost")?;
    // In TLS 1.3, the client learns that its certificate was rejected only on the first read.
    client.try_inline("PING")?;
    Ok(client)
}

fn connect_tls(port: u16, context: &TlsContext) -> TlsClient {
    try_connect_tls(port, context).unwrap_or_else(|error| panic!("{}", describe_error(&error)))
}

fn rejection_reason(port: u16, context: &TlsContext) -> String {
    match try_connect_tls(port, context) {
        Ok(_) => panic!("the connection was accepted"),
        Err(error) => describe_error(&error),
    }
}

// ---- tests ----

#[test]
fn tls_and_plaintext_ports_serve_and_appear_in_info() {
    let (dir, _) = certificate_dir();
    for protocols in ["TLSv1.2", "TLSv1.3"] {
        let server = start_tls(
            dir.path(),
            &["--tls-protocols", protocols, "--appendfsync", "always", "--appendonly", "yes"],
        );
        let mut client = connect_tls(server.tls_port, &client_context(dir.path(), "ca", "client"));
        let mut plain = server.process.connect();
        assert_eq!(client.inline("SET key value"), "+OK");
        assert_eq!(plain.line("GET key"), Reply::Text("value".into()));
        // A large pipeline in both directions covers shared values, replies held for the AOF and requests
        // queued after them.
        let big = "0123456789abcdef".repeat(200_000);
        let requests = format!("SET big {big}\r\nGET big\r\nINCR n\r\nGET big\r\nPING\r\n");
        let set = requests.replace(&format!("SET big {big}\r\n"), "");
        let head = format!("*3\r\n$3\r\nSET\r\n$3\r\nbig\r\n${}\r\n{big}\r\n", big.len());
        client.send_raw(format!("{head}{set}").as_bytes());
        let wanted = format!("+OK\r\n${0}\r\n{big}\r\n:1\r\n${0}\r\n{big}\r\n+PONG\r\n", big.len());
        assert!(client.read_bytes(wanted.len()).unwrap() == wanted.as_bytes());
        let info = client.inline("INFO server");
        let port = server.process.port;
        assert!(info.contains(&format!("tcp_port:{port}\r\nserver_time")), "{info}");
        assert!(info.contains(&format!("listener0:name=tcp,bind=127.0.0.1,port={port}\r\n")), "{info}");
        let line = format!("listener1:name=tls,bind=127.0.0.1,port={}\r\n", server.tls_port);
        assert!(info.contains(&line), "{info}");
        assert!(client.inline("CLIENT INFO").contains(&format!(" laddr=127.0.0.1:{} ", server.tls_port)));
        assert_eq!(client.inline("HELLO 3"), "%7");
        std::fs::remove_dir_all(dir.path().join("appendonlydir")).unwrap();
    }
}

#[test]
fn tls_only_server_can_swap_ports_at_runtime() {
    let (dir, _) = certificate_dir();
    let port = free_port();
    let mut command = Command::new(AIKV);
    command.args(["--port", "0", "--bind", "127.0.0.1"]).args(tls_options(port));
    let _server = ServerProcess::spawn(&mut command, dir.path(), port);
    let context = client_context(dir.path(), "ca", "client");
    wait_until("the server to start", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    let mut client = connect_tls(port, &context);
    assert!(client.inline("INFO server").contains(&format!("tcp_port:{port}\r\n")));
    let both = client.inline(&format!("CONFIG SET port {port}"));
    assert!(both.starts_with("-ERR CONFIG SET failed"), "{both}");
    assert_eq!(client.inline(&format!("CONFIG SET port {port} tls-port 0")), "+OK");
    let mut plain = TcpStream::connect(("127.0.0.1", port)).unwrap();
    plain.write_all(b"PING\r\n").unwrap();
    let mut pong = [0; 7];
    plain.read_exact(&mut pong).unwrap();
    assert_eq!(&pong, b"+PONG\r\n");
    // The connection that changed the ports stays open.
    assert_eq!(client.inline(&format!("CONFIG SET tls-port {port} port 0")), "+OK");
    assert_eq!(connect_tls(port, &context).inline("PING"), "+PONG");
}

#[test]
fn certificate_reload_keeps_connections_open() {
    let (dir, issuer) = certificate_dir();
    let server = start_tls(dir.path(), &[]);
    let context = client_context(dir.path(), "ca", "client");
    let mut first = connect_tls(server.tls_port, &context);
    let name = |client: &TlsClient| {
        let names = client.stream().0.peer_names(TlsAuthClientsUser::CommonName).unwrap();
        String::from_utf8(names.concat()).unwrap()
    };
    assert_eq!(name(&first), "server");
    certificate(dir.path(), &issuer, "second", &params("second"));
    let set = "CONFIG SET tls-cert-file second.crt tls-key-file second.key";
    assert_eq!(first.inline(set), "+OK");
    assert_eq!(name(&connect_tls(server.tls_port, &context)), "second");
    // Overwrite the files and reload them with SIGHUP.
    certificate(dir.path(), &issuer, "second", &params("third"));
    let hang_up = || server.process.signal(libc::SIGHUP);
    hang_up();
    wait_until("the new certificate", || name(&connect_tls(server.tls_port, &context)) == "third");
    // Automatic reload also picks up files that changed before it was enabled.
    certificate(dir.path(), &issuer, "second", &params("fourth"));
    assert_eq!(first.inline("CONFIG SET tls-auto-reload-interval 1"), "+OK");
    wait_until("the automatic reload", || name(&connect_tls(server.tls_port, &context)) == "fourth");
    assert_eq!(first.inline("CONFIG SET tls-auto-reload-interval 0"), "+OK");
    // An invalid file leaves the current certificate in use.
    std::fs::write(dir.path().join("second.crt"), "nothing").unwrap();
    hang_up();
    wait_until("the reload error", || {
        read_log(dir.path()).contains("second.crt: no certificate found; use a PEM file")
    });
    assert_eq!(name(&connect_tls(server.tls_port, &context)), "fourth");
    let error = first.inline("CONFIG SET maxclients 77 tls-cert-file second.crt");
    let start = "-ERR CONFIG SET failed (possibly related to argument 'tls-cert-file') - \
                 Unable to update TLS configuration: tls-cert-file /";
    assert!(error.starts_with(start), "{error}");
    assert_eq!(server.process.connect().line("CONFIG GET maxclients"), reply(&["maxclients", "10000"]));
    assert_eq!(first.inline("PING"), "+PONG");
}

#[test]
fn cluster_node_keeps_its_certificate_if_the_new_one_excludes_a_role() {
    let (dir, issuer) = certificate_dir();
    let stranger = create_ca(dir.path(), "stranger");
    let issue = |issuer: &Issuer, file: &str, usage: &[ExtendedKeyUsagePurpose]| {
        let mut params = params("renewed");
        params.extended_key_usages = usage.to_vec();
        certificate(dir.path(), issuer, file, &params);
    };
    let server = start_tls(dir.path(), &["--tls-cluster", "yes"]);
    let set =
        |options: &str| server.process.connect().line(&format!("CONFIG SET {options}")).text().to_owned();
    let present = |option, file| set(&format!("{option}-cert-file {file}.crt {option}-key-file {file}.key"));

    issue(&issuer, "server", &[ServerAuth]);
    server.process.signal(libc::SIGHUP);
    wait_until("the refusal", || read_log(dir.path()).contains("excludes clientAuth"));
    let client = connect_tls(server.tls_port, &client_context(dir.path(), "ca", "client"));
    assert_eq!(client.stream().0.peer_names(TlsAuthClientsUser::CommonName).unwrap(), [b"server"]);

    issue(&issuer, "outgoing", &[ClientAuth]);
    assert_eq!(present("tls-client", "outgoing"), "OK");
    assert!(present("tls", "outgoing").contains("excludes serverAuth"));
    issue(&stranger, "foreign", &[ServerAuth]);
    assert!(present("tls-client", "foreign").contains("excludes clientAuth"));
    assert!(!read_log(dir.path()).contains("not signed by a CA"));
    assert_eq!(present("tls", "foreign"), "OK");
    wait_until("the warning", || read_log(dir.path()).contains("not signed by a CA"));
    assert_eq!(set("tls-cluster no tls-client-cert-file foreign.crt tls-client-key-file foreign.key"), "OK");

    // A start has no old certificate to keep.
    drop(server);
    assert_eq!(
        start_tls(dir.path(), &["--tls-cluster", "yes"]).process.connect().line("PING").text(),
        "PONG"
    );
}

fn reply(args: &[&str]) -> Reply {
    Reply::Array(args.iter().map(|arg| Reply::Text((*arg).to_owned())).collect())
}

#[test]
fn mismatched_key_fails_startup_with_one_line_error() {
    let (dir, _) = certificate_dir();
    let mut options = tls_options(free_port());
    options.extend(["--port", "0", "--tls-key-file", "client.key"].map(str::to_owned));
    let output = Command::new(AIKV).args(options).current_dir(dir.path()).output().unwrap();
    assert!(!output.status.success());
    let text = String::from_utf8(output.stderr).unwrap();
    let wanted = "/client.key: key does not match the certificate in server.crt; use a matching";
    assert!(text.starts_with("Error: tls-key-file /") && text.contains(wanted), "{text}");
    assert_eq!(text.lines().count(), 1, "{text}");
}

#[test]
fn invalid_client_certificates_are_rejected_and_logged() {
    let (dir, issuer) = certificate_dir();
    let server = start_tls(dir.path(), &[]);
    let other = create_ca(dir.path(), "other");
    certificate(dir.path(), &other, "foreign", &params("client"));
    let mut old = params("client");
    old.not_before = date_time_ymd(2001, 1, 1);
    old.not_after = date_time_ymd(2002, 1, 1);
    certificate(dir.path(), &issuer, "expired", &old);
    rejection_reason(server.tls_port, &client_context(dir.path(), "ca", "foreign"));
    rejection_reason(server.tls_port, &client_context(dir.path(), "ca", "expired"));
    let reason = rejection_reason(server.tls_port, &client_context(dir.path(), "other", "client"));
    assert!(reason.contains("not signed by a CA"), "{reason}");
    let wanted = [
        "the peer's certificate is not signed by a CA in tls-ca-cert-file",
        "the peer's certificate has expired",
        "the peer does not trust this server's certificate",
    ];
    for text in wanted {
        let text = format!("failed: {text}");
        wait_until(&text, || read_log(dir.path()).contains(&text));
    }
    let mut plain = server.process.connect();
    assert_eq!(plain.line("CONFIG SET tls-auth-clients no"), Reply::Text("OK".into()));
    connect_tls(server.tls_port, &client_context(dir.path(), "ca", "foreign"));
    assert_eq!(plain.line("CONFIG SET tls-auth-clients optional"), Reply::Text("OK".into()));
    rejection_reason(server.tls_port, &client_context(dir.path(), "ca", "foreign"));
    assert!(
        plain.info("connected_clients").parse::<u64>().unwrap() <= 2,
        "rejected connections must be closed"
    );
}

#[test]
fn only_valid_cas_can_sign_client_certificates() {
    let (dir, _) = certificate_dir();
    let file = |name: &str| dir.path().join(format!("{name}.crt"));
    // A trusted certificate that is not a CA authenticates its owner, but cannot sign others.
    let alice = CertifiedIssuer::self_signed(params("alice"), KeyPair::generate().unwrap()).unwrap();
    std::fs::write(file("alice"), alice.pem()).unwrap();
    std::fs::write(dir.path().join("alice.key"), alice.key().serialize_pem()).unwrap();
    certificate(dir.path(), &alice, "admin", &params("admin"));
    let mut old = params("old");
    old.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    old.not_before = date_time_ymd(2001, 1, 1);
    old.not_after = date_time_ymd(2002, 1, 1);
    let old = CertifiedIssuer::self_signed(old, KeyPair::generate().unwrap()).unwrap();
    certificate(dir.path(), &old, "late", &params("client"));
    let trusted = std::fs::read_to_string(file("ca")).unwrap() + &alice.pem() + &old.pem();
    std::fs::write(file("trusted"), trusted).unwrap();
    let server = start_tls(dir.path(), &["--tls-ca-cert-file", "trusted.crt"]);
    for certificate_name in ["client", "alice"] {
        connect_tls(server.tls_port, &client_context(dir.path(), "ca", certificate_name));
    }
    for certificate_name in ["admin", "late"] {
        rejection_reason(server.tls_port, &client_context(dir.path(), "ca", certificate_name));
    }
}

/// Loads the server's files in `dir`, with `ca` as the contents of the CA file, and returns any error.
fn load_error(dir: &Path, ca: &str) -> Option<String> {
    std::fs::write(dir.join("bundle.crt"), ca).unwrap();
    let file = |name: &str| dir.join(name).display().to_string();
    let config = Config {
        tls_port: 1,
        tls_cert_file: file("server.crt"),
        tls_key_file: file("server.key"),
        tls_ca_cert_file: file("bundle.crt"),
        ..Config::default()
    };
    TlsContext::load(&config).err().map(|error| error.to_string())
}

fn run_script(dir: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

#[test]
fn pem_files_with_a_byte_order_mark_are_read_whole() {
    let (dir, _) = certificate_dir();
    let other = create_ca(dir.path(), "other").pem();
    for (name, more) in [("ca.crt", other.as_str()), ("server.crt", ""), ("server.key", "")] {
        let text = std::fs::read_to_string(dir.path().join(name)).unwrap();
        let utf16 = Vec::from_iter(format!("\u{feff}{text}{more}").encode_utf16().flat_map(u16::to_le_bytes));
        std::fs::write(dir.path().join(name), utf16).unwrap();
    }
    let server = start_tls(dir.path(), &[]);
    connect_tls(server.tls_port, &client_context(dir.path(), "ca", "client"));
}

#[test]
fn unreadable_certificate_section_is_an_error() {
    let (dir, ca) = certificate_dir();
    let (first, second) = (ca.pem(), create_ca(dir.path(), "other").pem());
    for (bundle, reason) in [
        (format!("{}{second}", first.trim_end()), "cannot be read"),
        (format!("{first}\u{feff}{second}"), "cannot be read"),
        (format!("{first}  {second}"), "cannot be read"),
        (format!("{first}{}", second.replace("CERTIFICATE", "TRUSTED CERTIFICATE")), "TRUSTED CERTIFICATE"),
    ] {
        let error = load_error(dir.path(), &bundle).unwrap();
        assert!(error.contains("bundle.crt") && error.contains(reason), "{error}");
    }
    for ignored in
        [second.replace("CERTIFICATE", "EC PARAMETERS"), format!("# {}", second.replace('\n', "\n# "))]
    {
        assert_eq!(load_error(dir.path(), &format!("{first}{ignored}")), None);
    }
}

#[test]
fn chain_is_completed_from_the_ca_file() {
    let (dir, root) = certificate_dir();
    let intermediate = |name: &str, issuer: &Issuer| {
        let mut params = params(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), issuer).unwrap()
    };
    let upper = intermediate("upper", &root);
    let [before, lower, after] = [(); 3].map(|()| intermediate("lower", &upper));
    certificate(dir.path(), &lower, "server", &params("server"));
    let bundle = [&root, &upper, &before, &lower, &after].map(|ca| ca.pem()).concat();
    std::fs::write(dir.path().join("bundle.crt"), bundle).unwrap();
    let server = start_tls(dir.path(), &["--tls-ca-cert-file", "bundle.crt"]);
    connect_tls(server.tls_port, &client_context(dir.path(), "ca", "client"));
}

#[test]
#[ignore = "needs openssl"]
fn key_without_its_public_part_loads_if_it_matches() {
    let (dir, ca) = certificate_dir();
    run_script(dir.path(), "openssl ec -no_public -in server.key -out bare.key");
    for script in ["cp bare.key server.key", "openssl pkcs8 -topk8 -nocrypt -in bare.key -out server.key"] {
        run_script(dir.path(), script);
        let server = start_tls(dir.path(), &[]);
        connect_tls(server.tls_port, &client_context(dir.path(), "ca", "client"));
    }
    run_script(dir.path(), "openssl ec -no_public -in client.key -out server.key");
    assert!(load_error(dir.path(), &ca.pem()).unwrap().contains("must match the certificate"));
}

#[test]
#[ignore = "needs openssl"]
fn unsupported_algorithms_are_named() {
    let (dir, ca) = certificate_dir();
    std::fs::write(dir.path().join("ca.key"), ca.key().serialize_pem()).unwrap();
    run_script(
        dir.path(),
        "mv client.key new.key; openssl req -x509 -config /dev/null -key new.key -subj /CN=a \
           -addext subjectAltName=DNS:localhost -CA ca.crt -CAkey ca.key -sha512 -out new.crt",
    );
    let server = start_tls(dir.path(), &[]);
    rejection_reason(server.tls_port, &client_context(dir.path(), "ca", "new"));
    wait_until("the algorithm in the log", || server.process.log().contains("ecdsa-with-SHA512"));
    run_script(
        dir.path(),
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -subj /CN=a \
           -keyout server.key -out server.crt",
    );
    assert!(load_error(dir.path(), &ca.pem()).unwrap().contains("secp521r1"));
}

#[test]
fn certificate_common_name_selects_acl_user() {
    let (dir, issuer) = certificate_dir();
    let server = start_tls(dir.path(), &["--tls-auth-clients-user", "CN"]);
    for (file, name) in [("alice", "alice"), ("unknown", "unknown"), ("zero", "alice\0x"), ("off", "off")] {
        certificate(dir.path(), &issuer, file, &params(name));
    }
    let mut plain = server.process.connect();
    for line in
        ["ACL SETUSER alice on +@all ~a*", "ACL SETUSER off off +@all", "CONFIG SET requirepass secret"]
    {
        assert_eq!(plain.line(line), Reply::Text("OK".into()));
    }
    let whoami = |file: &str| {
        let mut client = handshake(server.tls_port, &client_context(dir.path(), "ca", file), "x").unwrap();
        client.inline("ACL WHOAMI")
    };
    assert_eq!(whoami("alice"), "alice");
    for unknown in ["unknown", "zero", "off"] {
        assert!(whoami(unknown).starts_with("-NOAUTH"), "{unknown}");
    }
}

#[test]
fn certificate_uri_selects_acl_user() {
    let (dir, issuer) = certificate_dir();
    let server = start_tls(dir.path(), &["--tls-auth-clients-user", "URI"]);
    let mut with_uris = params("alice");
    let uris = ["spiffe://example/unknown", "spiffe://example/app"];
    with_uris.subject_alt_names.extend(uris.map(|uri| rcgen::SanType::URI(uri.try_into().unwrap())));
    certificate(dir.path(), &issuer, "app", &with_uris);
    for user in ["alice", "client", "localhost", uris[1]] {
        assert_eq!(server.process.connect().inline(&format!("ACL SETUSER {user} on +@all")), "+OK");
    }
    let whoami =
        |file| connect_tls(server.tls_port, &client_context(dir.path(), "ca", file)).inline("ACL WHOAMI");
    assert_eq!([whoami("app"), whoami("client")], [uris[1], "default"]);
}

#[test]
#[ignore = "needs openssl"]
fn errors_for_unusable_keys_contain_a_working_command() {
    let dir = tempfile::tempdir().unwrap();
    let shell = |script: &str| run_script(dir.path(), script);
    let load = |key: &str| {
        let file = |name: &str| dir.path().join(name).display().to_string();
        let config = Config {
            tls_port: 1,
            tls_cert_file: file("a.crt"),
            tls_key_file: file(key),
            tls_key_file_pass: "secret".into(),
            tls_auth_clients: TlsAuthClients::No,
            ..Config::default()
        };
        TlsContext::load(&config).err().map(|error| error.to_string())
    };
    let advice = |key: &str| load(key).map(|error| error[error.find("openssl ").expect(&error)..].to_owned());
    shell(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -subj /CN=a \
           -keyout a.key -out a.crt",
    );
    shell(&advice("a.key").unwrap());
    shell("openssl req -x509 -in new.csr -key new.key -out a.crt; mv new.key a.key");
    assert_eq!(load("a.key"), None);
    shell("openssl pkcs8 -topk8 -v2 des3 -in a.key -out des3.key -passout pass:secret");
    assert_eq!(load("des3.key"), None);
    for encrypt in ["pkcs8 -topk8 -v1 PBE-SHA1-3DES", "ec -aes256"] {
        shell(&format!("openssl {encrypt} -in a.key -out old.key -passout pass:secret"));
        shell(&format!("{} -passin pass:secret -passout pass:secret", advice("old.key").unwrap()));
        assert_eq!(load("new.key"), None);
    }
}

#[test]
fn wrong_port_and_incomplete_handshakes_are_closed() {
    let (dir, _) = certificate_dir();
    let server = start_tls(dir.path(), &[]);
    let context = client_context(dir.path(), "ca", "client");
    let open = |port: u16| {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream
    };
    // One client sends half a ClientHello, and another sends nothing.
    let mut half = open(server.tls_port);
    half.write_all(&[22, 3, 1, 0, 200, 1, 0]).unwrap();
    let mut silent = open(server.tls_port);
    let mut plain = open(server.tls_port);
    plain.write_all(b"PING\r\n").unwrap();
    let mut response = Vec::new();
    let _reset = plain.read_to_end(&mut response);
    assert_eq!(response, b"", "a plaintext client must not receive anything that resembles a reply");
    let reason = rejection_reason(server.process.port, &context);
    assert!(reason.contains("the peer is not using TLS"), "{reason}");
    let log = || read_log(dir.path());
    wait_until("the plaintext client's log line", || log().contains("failed: the peer is not using TLS"));
    wait_until("the TLS client's log line", || log().contains("TLS handshake on a plaintext port"));
    assert_eq!(connect_tls(server.tls_port, &context).inline("PING"), "+PONG");
    for stream in [&mut half, &mut silent] {
        let _reset = stream.read_to_end(&mut response);
    }
    assert!(log().contains("failed: timed out"), "{}", log());
    assert_eq!(server.process.connect().info("connected_clients"), "1");
}

/// Starts a server whose certificate has only `name`.
fn start_named(dir: &Path, issuer: &Issuer, name: &str, more: &[&str]) -> TlsServer {
    std::fs::write(dir.join("ca.crt"), issuer.pem()).unwrap();
    certificate(dir, issuer, "server", &CertificateParams::new(vec![name.to_owned()]).unwrap());
    let secure = ["--tls-replication", "yes", "--tls-cluster", "yes", "--repl-diskless-sync-delay", "0"];
    start_tls(dir, &[&secure, more].concat())
}

const WRONG_NAME: &str = r#"is for ["localhost.test"], and not for the expected name 'localhost'"#;

#[test]
fn replica_sends_its_password_only_to_the_named_host() {
    let ((dir, issuer), other) = (certificate_dir(), tempfile::tempdir().unwrap());
    let primary = start_named(dir.path(), &issuer, "localhost.test", &[]);
    let mut admin = primary.process.connect();
    admin.line("ACL SETUSER copier on >secret +@all");
    admin.line("SET key value");
    let options = ["--masteruser", "copier", "--masterauth", "secret"];
    let replica = start_named(other.path(), &issuer, "replica", &options);
    let mut client = replica.process.connect();
    client.line(&format!("REPLICAOF localhost {}", primary.tls_port));
    wait_until("the refusal", || replica.process.log().contains(WRONG_NAME));
    assert!(!admin.line("INFO commandstats").text().contains("cmdstat_auth"));

    client.call(&[b"CONFIG", b"SET", b"tls-expected-peer-name", b"replica localhost.test"]);
    wait_until("the data", || client.line("DBSIZE") == Reply::Int(1));
    assert!(admin.line("INFO commandstats").text().contains("cmdstat_auth"));
}

#[test]
fn standby_follows_a_source_once_its_certificate_has_the_dialed_name() {
    let (dir, issuer) = certificate_dir();
    let source = start_named(dir.path(), &issuer, "localhost.test", &[]);
    source.process.connect().line("SET key value");
    let line = format!(
        "--tls-replication yes --tls-cert-file {0}/client.crt --tls-key-file {0}/client.key \
         --tls-ca-cert-file {0}/ca.crt",
        dir.path().display()
    );
    let standby = ServiceCluster::start(&Vec::from_iter(line.split(' ')));
    let follow = format!("REPLICAOF localhost {}", source.tls_port);
    assert_eq!(standby.connect(0).line(&follow), Reply::Text("OK".into()));
    wait_until("the refusal", || standby.cluster.nodes.iter().any(|node| node.log().contains(WRONG_NAME)));
    assert_eq!(source.process.connect().info("sync_full"), "0");

    certificate(dir.path(), &issuer, "server", &params("server"));
    source.process.connect().line("CONFIG SET tls-cert-file server.crt");
    wait_until("the data", || standby.connect(0).try_call(&[b"DBSIZE"]) == Some(Reply::Int(1)));
}

#[test]
fn migrate_checks_a_dialed_name_but_no_address() {
    let ((dir, issuer), dirs) = (certificate_dir(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let source = start_named(dir.path(), &issuer, "source", &[]);
    let named = start_named(dirs[0].path(), &issuer, "localhost", &[]);
    let stranger = start_named(dirs[1].path(), &issuer, "localhost.test", &[]);
    let mut client = source.process.connect();
    client.line("SET key value");
    let moves = |host: &str, to: &TlsServer| {
        let line = format!("MIGRATE {host} {} key 0 5000 COPY REPLACE", to.tls_port);
        source.process.connect().line(&line) == Reply::Text("OK".into())
    };
    assert!(moves("localhost", &named) && !moves("localhost", &stranger));
    assert!(source.process.log().contains(WRONG_NAME), "{}", source.process.log());
    assert_eq!(stranger.process.connect().line("DBSIZE"), Reply::Int(0));
    assert!(moves("127.0.0.1", &stranger) && moves("127.0.0.1", &named));

    // The cached connections must not outlive the change.
    client.line("CONFIG SET tls-expected-peer-name .test");
    assert!(moves("localhost", &stranger) && !moves("localhost", &named) && !moves("127.0.0.1", &named));
    for warning in ["beginning with a dot", "the other nodes will reject this certificate"] {
        assert!(source.process.log().contains(warning), "{}", source.process.log());
    }
    for (names, reason) in [(" ", "no usable name"), ("a\tb", "whitespace"), ("a ::1", "DNS names only")] {
        client.call(&[b"CONFIG", b"SET", b"tls-expected-peer-name", names.as_bytes()]).assert_error(reason);
    }
}

#[test]
fn nodes_need_the_expected_name_in_both_directions() {
    let ((_dir, issuer), dirs) = (certificate_dir(), [(); 3].map(|()| tempfile::tempdir().unwrap()));
    let nodes = [(0, "nodes.test"), (1, "nodes.test"), (2, "nodes.test.evil")].map(|(index, name)| {
        let options = ["--cluster-enabled", "yes", "--cluster-port", &free_port().to_string()];
        start_named(dirs[index].path(), &issuer, name, &options)
    });
    let (mut client, ok) = (nodes[0].process.connect(), Reply::Text("OK".into()));
    assert_eq!(client.line("CONFIG SET tls-expected-peer-name nodes.test"), ok);
    assert_eq!(client.line(&format!("CLUSTER MEET 127.0.0.1 {}", nodes[1].tls_port)), ok);
    assert_ne!(client.line(&format!("CLUSTER MEET 127.0.0.1 {}", nodes[2].tls_port)), ok);

    let myself =
        client.line("CLUSTER NODES").text().lines().find(|line| line.contains("myself")).unwrap().to_owned();
    let cluster_port = myself.split(['@', ' ']).nth(2).unwrap().parse().unwrap();
    let _refused = try_connect_tls(cluster_port, &client_context(dirs[2].path(), "ca", "server"));
    wait_until("both refusals", || nodes[0].process.log().matches("nodes.test.evil").count() >= 2);
}

#[test]
fn replication_and_migrate_use_tls() {
    let (dir, _) = certificate_dir();
    let other = tempfile::tempdir().unwrap();
    for file in ["ca.crt", "server.crt", "server.key"] {
        std::fs::copy(dir.path().join(file), other.path().join(file)).unwrap();
    }
    let secure = ["--tls-replication", "yes", "--tls-cluster", "yes", "--repl-diskless-sync-delay", "0"];
    let (one, two) = (start_tls(dir.path(), &secure), start_tls(other.path(), &secure));
    let (mut first, mut second) = (one.process.connect(), two.process.connect());
    let big = vec![b'x'; 3_000_000];
    first.call(&[b"SET", b"big", &big]);
    first.line("SET key value");
    let migrate = format!("MIGRATE 127.0.0.1 {} big 0 5000", two.tls_port);
    assert_eq!(first.line(&migrate), Reply::Text("OK".into()));
    assert_eq!(second.line("STRLEN big"), Reply::Int(3_000_000));
    assert_eq!(first.line("EXISTS big"), Reply::Int(0));
    let plain = format!("MIGRATE 127.0.0.1 {} key 0 5000", two.process.port);
    assert!(matches!(first.line(&plain), Reply::Error(_)), "the target port is plaintext");
    second.line(&format!("REPLICAOF 127.0.0.1 {}", one.tls_port));
    wait_until("the replication link", || second.info("master_link_status") == "up");
    first.call(&[b"SET", b"later", &big]);
    wait_until("the value to replicate", || second.line("STRLEN later") == Reply::Int(3_000_000));
    assert_eq!(second.line("GET key"), Reply::Text("value".into()));
    assert!(!first.info("slave0").contains('_'), "Lettuce would ignore the replica");
    assert!(first.info("slave0").contains(&format!("port={},state=online", two.tls_port)));
}

#[test]
#[ignore = "needs redis-8, redis-cli"]
fn tls_interoperates_with_redis_server_and_cli() {
    let (dir, _) = certificate_dir();
    let server = start_tls(dir.path(), &["--tls-replication", "yes"]);
    let cli = |port: u16, args: &[&str]| {
        let mut command = Command::new("redis-cli");
        command.args(["-p", &port.to_string(), "--tls", "--cacert", "ca.crt", "--cert", "client.crt"]);
        let output =
            command.args(["--key", "client.key"]).args(args).current_dir(dir.path()).output().unwrap();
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
    let redis = ServerProcess::program(&reference("redis-8"), theirs.path(), options.as_flattened());
    let (mut ours, mut theirs) = (server.process.connect(), redis.connect());
    // Replicate in each direction in turn.
    theirs.line(&format!("REPLICAOF 127.0.0.1 {}", server.tls_port));
    wait_until("Redis to replicate", || theirs.line("GET a") == Reply::Text("1".into()));
    theirs.line("REPLICAOF NO ONE");
    theirs.line("SET b 2");
    ours.line(&format!("REPLICAOF 127.0.0.1 {tls_port}"));
    wait_until("AiKv to replicate", || ours.line("GET b") == Reply::Text("2".into()));
    assert_eq!(cli(server.tls_port, &["GET", "b"]), "2");
}

/// Sends requests while `keep_running` returns true, and at least 2,000. Returns the p99 latency in
/// milliseconds and the number of requests.
fn p99_latency(clients: &mut [TlsClient], keep_running: impl Fn() -> bool) -> (f64, usize) {
    let mut times = Vec::new();
    while keep_running() || times.len() < 2_000 {
        for client in &mut *clients {
            let start_time = Instant::now();
            assert_eq!(client.inline("GET key"), "$-1");
            times.push(start_time.elapsed().as_secs_f64() * 1000.0);
        }
    }
    times.sort_by(f64::total_cmp);
    (times[times.len() * 99 / 100], times.len())
}

/// Needs two idle CPUs.
/// Set `AIKV_CERTS` to a directory with another server.crt, server.key and ca.crt to test other key types.
/// RSA is the slowest.
#[test]
#[ignore = "measures latency; run with make bench-stalls"]
fn handshake_storm_does_not_delay_connected_clients() {
    let _serial = serial_guard();
    const CLIENTS: usize = 5_000;
    aikv_sys::process::raise_open_files(CLIENTS as u64 + 100);
    let (dir, _) = certificate_dir();
    if let Some(given) = std::env::var_os("AIKV_CERTS") {
        for file in ["server.crt", "server.key", "ca.crt"] {
            std::fs::copy(Path::new(&given).join(file), dir.path().join(file)).unwrap();
        }
        for (from, to) in [("server.crt", "client.crt"), ("server.key", "client.key")] {
            std::fs::copy(dir.path().join(from), dir.path().join(to)).unwrap();
        }
    }
    let server = start_tls(dir.path(), &["--tls-auth-clients", "no", "--tcp-backlog", "5000"]);
    let context = client_context(dir.path(), "ca", "client");
    let mut connected: Vec<TlsClient> = (0..5).map(|_| connect_tls(server.tls_port, &context)).collect();
    let (before, _) = p99_latency(&mut connected, || false);
    let (during, all) = std::thread::scope(|scope| {
        let storm = scope.spawn(|| {
            let start_time = Instant::now();
            let mut left: Vec<TlsStream<TcpStream>> = Vec::new();
            let mut done = Vec::new();
            for _ in 0..CLIENTS {
                let stream = TcpStream::connect(("127.0.0.1", server.tls_port)).unwrap();
                stream.set_nonblocking(true).unwrap();
                let mut tls = TlsStream::connect(stream, &context, "localhost").unwrap();
                if tls.handshake().unwrap() { done.push(tls) } else { left.push(tls) }
            }
            println!("{CLIENTS} connections after {:?}", start_time.elapsed());
            while !left.is_empty() {
                done.extend(left.extract_if(.., |tls| tls.handshake().unwrap()));
                std::thread::sleep(Duration::from_millis(20));
            }
            println!("all handshakes after {:?}", start_time.elapsed());
        });
        p99_latency(&mut connected, || !storm.is_finished())
    });
    println!("p99 before {before:.2} ms, during the storm {during:.2} ms ({all} requests)");
    assert!(during < before + 10.0);
}

/// Starts a cluster node in `dir` with the certificates in `certificates`.
fn node(certificates: &Path, dir: &Path, more: &[&str]) -> TlsServer {
    let (tls_port, cluster_port) = (free_port(), free_port().to_string());
    let mut options = tls_options(tls_port);
    for option in options.iter_mut().filter(|option| option.ends_with(".crt") || option.ends_with(".key")) {
        *option = certificates.join(&*option).display().to_string();
    }
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let cluster = ["--cluster-enabled", "yes", "--cluster-port", &cluster_port];
    TlsServer { process: ServerProcess::aikv(dir, &[&options[..], &cluster, more].concat()), tls_port }
}

#[test]
fn tls_cluster_encrypts_node_connections() {
    let (certificates, _) = certificate_dir();
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let start = |dir: &tempfile::TempDir| node(certificates.path(), dir.path(), &["--tls-cluster", "yes"]);
    let nodes: Vec<TlsServer> = dirs.iter().map(start).collect();
    let context = client_context(certificates.path(), "ca", "client");
    let mut clients: Vec<TlsClient> = nodes.iter().map(|node| connect_tls(node.tls_port, &context)).collect();
    for node in &nodes[1..] {
        let meet = format!("CLUSTER MEET 127.0.0.1 {}", node.tls_port);
        assert_eq!(clients[0].inline(&meet), "+OK", "{}", read_log(dirs[0].path()));
    }
    assert_eq!(clients[0].inline("CLUSTER ADDSLOTSRANGE 0 9999"), "+OK");
    assert_eq!(clients[1].inline("CLUSTER ADDSLOTSRANGE 10000 16383"), "+OK");
    wait_until("cluster_state:ok", || clients[0].inline("CLUSTER INFO").contains("cluster_state:ok"));
    // `foo` is in slot 12182. TLS clients are redirected to the TLS port.
    let moved = |port: u16| format!("MOVED 12182 127.0.0.1:{port}");
    assert_eq!(clients[0].inline("SET foo bar"), format!("-{}", moved(nodes[1].tls_port)));
    let plain = nodes[0].process.connect().line("SET foo bar");
    assert_eq!(plain, Reply::Error(moved(nodes[1].process.port)));
    assert_eq!(clients[1].inline("SET foo bar"), "+OK");
    // The new replica receives the data as a snapshot over a separate connection.
    let primary = clients[1].inline("CLUSTER MYID");
    assert_eq!(clients[2].inline(&format!("CLUSTER REPLICATE {primary}")), "+OK");
    assert_eq!(clients[2].inline("READONLY"), "+OK");
    wait_until("the data to replicate", || {
        clients[2].try_inline("GET foo").is_ok_and(|value| value == "bar")
    });
    // Plaintext connections to the cluster port are rejected.
    let nodes_text = clients[0].inline("CLUSTER NODES");
    let port = nodes_text.split_once('@').unwrap().1.split(' ').next().unwrap().parse().unwrap();
    let mut plaintext = TcpStream::connect(("127.0.0.1", port)).unwrap();
    plaintext.write_all(b"AIKV someone 1 2\n").unwrap();
    assert!(matches!(plaintext.read(&mut [0; 16]), Ok(0) | Err(_)));
    wait_until("the warning", || {
        dirs.iter().any(|dir| read_log(dir.path()).contains("tls-cluster requires TLS"))
    });
    // Reloading certificates keeps connections open, so `tls-cluster` can be turned off and on node by node.
    for wanted in ["no", "yes"] {
        for client in &mut clients {
            assert_eq!(client.inline(&format!("CONFIG SET tls-cluster {wanted}")), "+OK");
            wait_until("writes", || matches!(nodes[1].process.connect().line("INCR {foo}n"), Reply::Int(_)));
        }
    }
    assert_eq!(clients[1].inline("GET {foo}n"), "6");
}

/// The announced port can differ from the listening port, for example behind NAT.
#[test]
fn enabling_tls_cluster_keeps_cluster_port() {
    let (dir, _) = certificate_dir();
    let port = aikv_testkit::free_port_with_bus_port(4200..4300).to_string();
    let mut options = tls_options(free_port());
    let more = ["--cluster-enabled", "yes", "--cluster-announce-bus-port", "1", "--port", &port];
    options.extend(more.map(str::to_owned));
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    for tls_cluster in ["no", "yes"] {
        let mut node =
            ServerProcess::aikv(dir.path(), &[&options[..], &["--tls-cluster", tls_cluster]].concat());
        // Wait until a write succeeds. A node that is killed before it has acknowledged a write may start
        // over on another port.
        let mut client = node.connect();
        client.line("CLUSTER ADDSLOTSRANGE 0 16383");
        wait_until("a write", || matches!(client.line("INCR n"), Reply::Int(_)));
        node.kill();
    }
    let log = read_log(dir.path());
    let addresses = log.lines().filter_map(|line| line.split_once("Listening for cluster connections on "));
    let addresses: Vec<&str> = addresses.map(|(_, address)| address).collect();
    assert!(addresses.len() == 2 && addresses[0] == addresses[1], "{log}");
}

#[test]
fn import_uses_tls_on_both_sides() {
    let (dir, _) = certificate_dir();
    let source = start_tls(dir.path(), &["--repl-diskless-sync-delay", "0", "--save", ""]);
    let target = start_tls(dir.path(), &["--tls-auth-clients", "no", "--save", ""]);
    source.process.connect().line("SET a 1");
    let import = |options: &str| {
        let (from, to) = (source.tls_port, target.tls_port);
        let args = format!("import 127.0.0.1:{from} --to 127.0.0.1:{to} --to-cacert ca.crt {options}");
        let output = Command::new(AIKV).args(args.split_whitespace()).current_dir(&dir).output().unwrap();
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(import("").contains("For TLS, use --from-cacert"));
    assert!(!import("--cacert ca.crt --from-cert client.crt --from-key client.key").contains("Error"));
    assert_eq!(target.process.connect().line("GET a"), Reply::Text("1".into()));
}

#[test]
fn import_accepts_the_named_certificate_from_a_node_that_announces_an_address() {
    let (dir, _) = certificate_dir();
    let port = free_port().to_string();
    let options = ["--cluster-enabled", "yes", "--cluster-port", &port, "--tls-cluster", "yes"];
    let source = start_tls(
        dir.path(),
        &[&options[..], &["--tls-auth-clients", "no", "--cluster-announce-ip", "127.0.0.1"]].concat(),
    );
    source.process.connect().line("CLUSTER ADDSLOTSRANGE 0 16383");
    aikv_testkit::wait_until("a primary", || {
        !matches!(source.process.connect().line("SET a 1"), Reply::Error(_))
    });
    let target = crate::start("");
    let imports = |host: &str| {
        let args = format!("import rediss://{host}:{} --to 127.0.0.1:{}", source.tls_port, target.port);
        let mut command = Command::new(AIKV);
        command.args(args.split(' ')).env("SSL_CERT_FILE", "ca.crt").current_dir(&dir);
        command.output().unwrap().status.success()
    };
    assert_eq!(["127.0.0.1", "localhost"].map(imports), [false, true]);
    assert_eq!(target.connect().line("GET a"), Reply::Text("1".into()));
}

#[test]
fn tools_accept_an_unknown_certificate_only_with_insecure() {
    let (dir, _) = certificate_dir();
    let server = start_tls(dir.path(), &["--tls-auth-clients", "no", "--save", ""]);
    let backs_up = |options: &str| {
        let args = format!("backup 127.0.0.1:{} --to backups {options}", server.tls_port);
        Command::new(AIKV).args(args.split(' ')).current_dir(&dir).output().unwrap().status.success()
    };
    assert_eq!(["--tls", "--tls --insecure"].map(backs_up), [false, true]);
}

#[test]
fn certificate_expiry_is_exported_and_follows_reload() {
    let ((dir, issuer), port) = (certificate_dir(), free_port());
    let server = start_tls(dir.path(), &["--metrics-port", &port.to_string()]);
    let mut renewed = params("server");
    renewed.not_after = date_time_ymd(2100, 1, 1);
    certificate(dir.path(), &issuer, "renewed", &renewed);
    server.process.connect().line("CONFIG SET tls-cert-file renewed.crt tls-key-file renewed.key");
    let sample = "aikv_tls_certificate_expiry_timestamp_seconds{certificate=\"server\"} 4102444800";
    wait_until("the new expiry time", || aikv_testkit::http_get(port, "/metrics").contains(sample));
}

#[test]
fn tls_client_keeps_its_certificate_user_through_the_relay_and_a_handover() {
    let (dir, _ca) = certificate_dir();
    let ports = [(); 3].map(|()| free_port());
    let service = ServiceCluster::start_with(|index| {
        let (dir, tls_port, service_port) = (dir.path().display(), free_port(), ports[index]);
        let line = format!(
            "--tls-port {tls_port} --service-tls-port {service_port} --tls-cluster yes --tls-cert-file \
             {dir}/server.crt --tls-key-file {dir}/server.key --tls-ca-cert-file {dir}/ca.crt \
             --tls-auth-clients-user CN"
        );
        line.split(' ').map(str::to_owned).collect()
    });
    // This plaintext client is relayed over TLS, and must not become the user of the follower's certificate.
    assert_eq!(service.connect(1).line("ACL SETUSER server on +@all"), Reply::Text("OK".into()));
    let mut plaintext = service.connect(1);
    assert_eq!(plaintext.line("ACL WHOAMI"), Reply::Text("default".into()));
    assert_eq!(plaintext.line("ACL SETUSER client on ~* +@all"), Reply::Text("OK".into()));
    assert!(matches!(plaintext.line("CONFIG SET tls-cluster no"), Reply::Error(_)));
    let (context, value) = (client_context(dir.path(), "ca", "client"), "v".repeat(300_000));
    let mut clients = ports.map(|port| connect_tls(port, &context));
    for client in &mut clients {
        assert_eq!(client.call(&[b"SET", b"key", value.as_bytes()]), Reply::Text("OK".into()));
        client.send_raw(&b"GET key\r\n".repeat(30));
    }
    service.hand_over();
    for client in &mut clients {
        assert!((0..30).all(|_| client.read() == Some(Reply::Text(value.clone()))));
        assert_eq!(client.line("ACL WHOAMI"), Reply::Text("client".into()));
    }
    assert_eq!(plaintext.line("ACL WHOAMI"), Reply::Text("default".into()));
}
