//! The training workload for profile-guided optimization (`make portable`). Runs every request benchmark on a
//! standalone server, every case of the features, GET and SET on a cluster node, a few probes, scans, and
//! short sessions with and without TLS.

use crate::client::{connect, open_stream};
use crate::load::LoadedServer;
use crate::server::{BenchServer, ServerKind};
use crate::{features, json, load, probes};
use aikv_testkit::encode_request;
use aikv_testkit::port::free_port;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{Read, Write};
use std::sync::Arc;

/// Name prefixes of the probes that are short and exercise more than command execution.
const PROBE_PREFIXES: [&str; 6] =
    ["light load", "GET and SET without", "PUBLISH", "AOF", "replication: stream", "RDB"];

/// The requests of a short session, such as that of a web page. Each reply fits into one read.
const SESSION: [&str; 12] = [
    "AUTH secret",
    "HELLO 3",
    "CLIENT SETINFO LIB-NAME trainer",
    "SELECT 1",
    "PING",
    "SET page text EX 60",
    "GET page",
    "MULTI",
    "INCR visits",
    "EXPIRE visits 60",
    "EXEC",
    "DEL page",
];
const SESSIONS: usize = 3_000;

/// Runs the workload and discards the results.
pub fn train() {
    for benchmark in load::BENCHMARKS.iter().chain(json::BENCHMARKS) {
        LoadedServer::start(BenchServer::start(ServerKind::Aikv, &[]), benchmark).exercise(benchmark);
    }
    for benchmark in load::BENCHMARKS
        .iter()
        .filter(|benchmark| benchmark.name.starts_with("GET p") || benchmark.name.starts_with("SET p"))
    {
        let node = BenchServer::start(ServerKind::Aikv, &["--cluster-enabled", "yes"]);
        connect(node.port).line("CLUSTER ADDSLOTSRANGE 0 16383");
        LoadedServer::start(node, benchmark).exercise(benchmark);
    }
    let is_selected = |name: &str| PROBE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    for probe in probes::PROBES.iter().filter(|probe| is_selected(probe.name)) {
        (probe.run)(&[]);
    }
    crate::production::cluster::writes(&[]);
    for family in features::FAMILIES {
        family.exercise();
    }
    scan_keys();
    run_sessions();
}

fn scan_keys() {
    const SCRIPT: &[u8] = b"
        for i = 1, 50000 do redis.call('SET', 'key:' .. i, i) end
        for i = 1, 50000 do
            redis.call('SCAN', i)
            redis.call('SCAN', i, 'MATCH', 'key:1*', 'COUNT', 50)
        end
        return 1";
    let server = BenchServer::start(ServerKind::Aikv, &[]);
    assert_eq!(connect(server.port).call(&[b"EVAL", SCRIPT, b"0"]), aikv_testkit::Reply::Int(1));
}

fn run_sessions() {
    let (dir, tls_port) = (tempfile::tempdir().expect("create a directory"), free_port());
    let identity =
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("create a certificate");
    let pem = dir.path().join("server.pem").display().to_string();
    std::fs::write(&pem, identity.cert.pem() + &identity.signing_key.serialize_pem()).expect("write a file");
    let options =
        format!("--requirepass secret --appendonly yes --tls-auth-clients no --tls-port {tls_port}");
    let options = Vec::from_iter(options.split(' ').chain(["--tls-cert-file", &pem, "--tls-key-file", &pem]));
    let server = BenchServer::start(ServerKind::Aikv, &options);
    let mut roots = RootCertStore::empty();
    roots.add(identity.cert.der().clone()).expect("the certificate is valid");
    for _ in 0..SESSIONS {
        run_session(open_stream(server.port));
        // A new configuration resumes no session, so each handshake is a full one.
        #[allow(deprecated)] // The server uses this provider too.
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().expect("the default versions");
        let config = builder.with_root_certificates(roots.clone()).with_no_client_auth();
        let tls = ClientConnection::new(Arc::new(config), "localhost".try_into().expect("a host name"));
        run_session(StreamOwned::new(tls.expect("the configuration is valid"), open_stream(tls_port)));
    }
    // The server writes its profile only after a SHUTDOWN, which is sent without the password.
    let mut client = connect(server.port);
    client.line("AUTH secret");
    client.call(&[b"CONFIG", b"SET", b"requirepass", b""]);
}

fn run_session(mut stream: impl Read + Write) {
    let mut reply = [0; 4096];
    for line in SESSION {
        stream.write_all(&encode_request(&Vec::from_iter(line.split(' ')))).expect("send a request");
        let len = stream.read(&mut reply).expect("read a reply");
        assert!(len > 0 && reply[0] != b'-', "{line}: {}", reply[..len].escape_ascii());
    }
}
