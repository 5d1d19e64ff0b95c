//! Tests both sides of a connection over an in-memory stream that transfers chunks of random size. The server
//! presents the trusted CA certificate itself, and the client presents an X.509 version 1 certificate.

use super::*;
use aikv_sys::util::rng::Rng;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::rc::Rc;

const CA_CERT: &str = "\
-----BEGIN CERTIFICATE-----
MIIBiDCCAS2gAwIBAgIULkAj+D6QdP4nSuSoZyd5DBO5e0kwCgYIKoZIzj0EAwIw
GDEWMBQGA1UEAwwNT2xkIGF1dGhvcml0eTAgFw0yNjEyMTcxNzM1MjhaGA8yMTI2
MTEyMzE3MzUyOFowGDEWMBQGA1UEAwwNT2xkIGF1dGhvcml0eTBZMBMGByqGSM49
AgEGCCqGSM49AwEHA0IABDUNtBdv3QkCuoHbQIrwe/q8+CvdkfWqfywWuMVIHuqE
wiGW1V1OdNHifl3ECe4ryfYdKdCnZB5/HvSrjHf9LnejUzBRMB0GA1UdDgQWBBQG
p65ju0EoD9mhhhLYK+EuHYoW9zAfBgNVHSMEGDAWgBQGp65ju0EoD9mhhhLYK+Eu
HYoW9zAPBgNVHRMBAf8EBTADAQH/MAoGCCqGSM49BAMCA0kAMEYCIQCGUhfXx+m3
ulJ5gl0OQEOx8coXfiMRL+1wDFYujSRfaAIhALW7E+MYbWTETOeN/n4cUmEK+d6d
vw3b/ccXrEb4znzm
-----END CERTIFICATE-----
";
pub(crate) const CA_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg4PZEtcSSW7u46Odg
eU/B941QK4v4Hv8hH3DyBH5dukShRANCAAQ1DbQXb90JArqB20CK8Hv6vPgr3ZH1
qn8sFrjFSB7qhMIhltVdTnTR4n5dxAnuK8n2HSnQp2Qefx70q4x3/S53
-----END PRIVATE KEY-----
";
/// An X.509 version 1 certificate signed by the CA.
pub(crate) const V1_CERT: &str = "\
-----BEGIN CERTIFICATE-----
MIIBMDCB2AIUJmAUmXERdQczGINa5i5tuBB7pDowCgYIKoZIzj0EAwIwGDEWMBQG
A1UEAwwNT2xkIGF1dGhvcml0eTAgFw0yNjEyMTcxNzM1MjhaGA8yMTI2MTEyMzE3
MzUyOFowHTENMAsGA1UECgwEVGVzdDEMMAoGA1UEAwwDb2xkMFkwEwYHKoZIzj0C
AQYIKoZIzj0DAQcDQgAEpN+1E5PGsn5SuunD15TV9CEJ1H4lWCfumIdlMiHaycvj
0mpHshP3yGe14O/OngrAXNm4BJKAG8v2wLF4EUm2CzAKBggqhkjOPQQDAgNHADBE
AiBtkfnYgyy/zyUsblot3qB5dbf74GBJxq8xA7wGxrCHMgIgTZOdkKsXeFpP4o2l
QWrucJd2p1d9w3dFE3N6xaD6RK0=
-----END CERTIFICATE-----
";
const V1_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgV23gNsZPKODahkn/
0kfdhKFH1z6QKQnYT73Rr6RqsSahRANCAASk37UTk8ayflK66cPXlNX0IQnUfiVY
J+6Yh2UyIdrJy+PSakeyE/fIZ7Xg786eCsBc2bgEkoAby/bAsXgRSbYL
-----END PRIVATE KEY-----
";

/// `V1_KEY` as encrypted PKCS#8, with the password 1234.
const V1_KEY_ENCRYPTED: &str = "\
-----BEGIN ENCRYPTED PRIVATE KEY-----
MIHsMFcGCSqGSIb3DQEFDTBKMCkGCSqGSIb3DQEFDDAcBAg0WkavFLcJ2QICCAAw
DAYIKoZIhvcNAgkFADAdBglghkgBZQMEASoEEDw1UOoI9z/CoTDPT+pi7jAEgZDY
VUbHWAlOD9qKo4D3F+R8U40PPaBZGc5wlfwPaVl+RenodyZq0kCqg385jq8Rymz8
FNjSX7iDUYad26z9V5tEoNR+bN5H70nbz/rNURc/230+hall4ieGDQdij4s9R5b0
fehJy1NR37sMLKiRCZVeFkoCNZxd3exUL4pDPs9eIkLuoKjwdVuvBhWGYRrD/nc=
-----END ENCRYPTED PRIVATE KEY-----
";

/// Bytes in flight in one direction.
type Pipe = Rc<RefCell<VecDeque<u8>>>;

/// One end of an in-memory stream with random short transfers and random `WouldBlock` errors.
struct FlakyStream {
    from: Pipe,
    to: Pipe,
    rng: Rc<RefCell<Rng>>,
}

const PIPE_CAPACITY: usize = 20_000;

impl FlakyStream {
    fn random_len(&self, max: usize) -> io::Result<usize> {
        let mut rng = self.rng.borrow_mut();
        match max {
            0 => Err(ErrorKind::WouldBlock.into()),
            _ if rng.below(4) == 0 => Err(ErrorKind::WouldBlock.into()),
            _ if rng.below(4) == 0 => Ok(1 + rng.below(max.min(9) as u64) as usize),
            _ => Ok(1 + rng.below(max as u64) as usize),
        }
    }
}

impl Read for FlakyStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.random_len(buffer.len().min(self.from.borrow().len()))?;
        for (byte, dest) in self.from.borrow_mut().drain(..n).zip(buffer) {
            *dest = byte;
        }
        Ok(n)
    }
}

impl Write for FlakyStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let n = self.random_len(bytes.len().min(PIPE_CAPACITY - self.to.borrow().len()))?;
        self.to.borrow_mut().extend(&bytes[..n]);
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn context(protocols: &str) -> (tempfile::TempDir, Config, TlsContext) {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let config = Config {
        tls_port: 1,
        tls_cert_file: file("a.crt", CA_CERT),
        tls_key_file: file("a.key", CA_KEY),
        tls_ca_cert_file: file("ca.crt", CA_CERT),
        tls_client_cert_file: file("old.crt", V1_CERT),
        tls_client_key_file: file("old.key", V1_KEY),
        tls_protocols: protocols.to_owned(),
        ..Config::default()
    };
    let context = TlsContext::load(&config).unwrap().unwrap();
    (dir, config, context)
}

fn stream_pair(seed: u64) -> (FlakyStream, FlakyStream, Rc<RefCell<Rng>>) {
    let (one, other) = (Pipe::default(), Pipe::default());
    let rng = Rc::new(RefCell::new(Rng::from_seed(seed)));
    let near = FlakyStream { from: one.clone(), to: other.clone(), rng: rng.clone() };
    (near, FlakyStream { from: other, to: one, rng: rng.clone() }, rng)
}

/// Sends `bytes` the way the server sends replies: with a vectored write. `sent` counts the bytes that the
/// stream has reported as written. The next call passes the remaining bytes again.
fn send(from: &mut TlsStream<FlakyStream>, bytes: &[u8], sent: &mut usize, cut: usize) {
    let rest = &bytes[*sent..];
    let (head, tail) = rest.split_at(cut.min(rest.len()));
    match from.write_vectored(&[IoSlice::new(head), IoSlice::new(tail)]) {
        Ok(n) => *sent += n,
        Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
    }
}

fn receive(to: &mut TlsStream<FlakyStream>, buffer: &mut [u8], received: &mut Vec<u8>) {
    match to.read(buffer) {
        Ok(n) => received.extend_from_slice(&buffer[..n]),
        Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
    }
}

#[test]
fn data_survives_random_short_reads_and_writes() {
    for (seed, protocols) in (0..60).zip(["TLSv1.2", "TLSv1.3", ""].into_iter().cycle()) {
        let (_dir, _, context) = context(protocols);
        let (near, far, rng) = stream_pair(seed);
        let mut server = TlsStream::accept(near, &context).unwrap();
        let mut client = TlsStream::connect(far, &context, "some_host").unwrap();
        while !(client.handshake().unwrap() & server.handshake().unwrap()) {}
        assert_eq!(server.peer_names(aikv_config::TlsAuthClientsUser::CommonName).unwrap(), [b"old"]);
        let random_len = |max: u64| 1 + rng.borrow_mut().below(max) as usize;
        let length = random_len(200_000);
        let bytes: Vec<u8> = (0..length).map(|i| ((i * i) >> 7) as u8).collect();
        let (mut to_server, mut to_client) = ((0, Vec::new()), (0, Vec::new()));
        while to_server.1.len() < length || to_client.1.len() < length {
            send(&mut client, &bytes, &mut to_server.0, random_len(40_000));
            receive(&mut server, &mut vec![0; random_len(30_000)], &mut to_server.1);
            send(&mut server, &bytes, &mut to_client.0, random_len(100));
            receive(&mut client, &mut vec![0; random_len(300_000)], &mut to_client.1);
        }
        assert!(to_server.1 == bytes && to_client.1 == bytes);
        while client.flush_and_close() {}
        let end = std::iter::repeat_with(|| server.read(&mut [0; 9])).find_map(Result::ok);
        assert_eq!(end, Some(0));
        assert_eq!(server.memory_bytes(), 0, "an idle connection holds no buffers");
    }
}

impl TlsStream<FlakyStream> {
    /// Flushes pending output and sends `close_notify`. Returns true if the call must be repeated.
    fn flush_and_close(&mut self) -> bool {
        if self.write(&[]).is_err() {
            return true;
        }
        self.close();
        while self.write(&[]).is_err() {}
        false
    }
}

#[test]
fn corrupted_records_are_rejected_without_panic() {
    let (_dir, _, context) = context("");
    let mut rejected = 0;
    for seed in 0..400 {
        let (near, far, rng) = stream_pair(seed);
        let (to_server, to_client) = (near.from.clone(), far.from.clone());
        let mut server = TlsStream::accept(near, &context).unwrap();
        let mut client = TlsStream::connect(far, &context, "::1").unwrap();
        let (mut received, mut sent) = (Vec::new(), 0);
        for _ in 0..200 {
            let pipe = if rng.borrow_mut().below(2) == 0 { &to_server } else { &to_client };
            if rng.borrow_mut().below(12) == 0 && !pipe.borrow().is_empty() {
                let index = rng.borrow_mut().below(pipe.borrow().len() as u64) as usize;
                pipe.borrow_mut()[index] ^= 1 << rng.borrow_mut().below(8);
            }
            let handshakes = (client.handshake(), server.handshake());
            let (Ok(one), Ok(other)) = handshakes else {
                rejected += 1;
                break;
            };
            if !(one && other) {
                continue;
            }
            let bytes = vec![7; 1000];
            let _ = client.write(&bytes).map(|n| sent += n);
            let mut buffer = [0; 700];
            let Ok(n) = server.read(&mut buffer).or_else(|error| match error.kind() {
                ErrorKind::WouldBlock => Ok(0),
                _ => Err(error),
            }) else {
                rejected += 1;
                break;
            };
            received.extend_from_slice(&buffer[..n]);
        }
        assert!(received.iter().all(|byte| *byte == 7), "no corrupted data is delivered");
    }
    assert!(rejected > 100, "{rejected}");
}

#[test]
fn load_errors_name_option_and_problem() {
    let (dir, good, _) = context("");
    let load_error = |change: &dyn Fn(&mut Config)| {
        let mut config = good.clone();
        change(&mut config);
        let text = TlsContext::load(&config).unwrap_err().to_string();
        assert!(!text.contains('\n'), "{text}");
        text
    };
    let path = |name: &str| dir.path().join(name).display().to_string();
    let text = load_error(&|config| config.tls_cert_file = path("none"));
    assert!(text.starts_with(&format!("tls-cert-file {}: No such file", path("none"))), "{text}");
    let text = load_error(&|config| config.tls_key_file = path("old.key"));
    assert!(text.contains("key does not match the certificate in"), "{text}");
    assert!(load_error(&|config| config.tls_cert_file = path("a.key")).contains("no certificate found"));
    assert!(load_error(&|config| config.tls_key_file = path("a.crt")).contains("no private key found"));
    assert!(load_error(&|config| config.tls_cert_file.clear()).starts_with("tls-cert-file is not set"));
    let text = load_error(&|config| config.tls_ca_cert_file.clear());
    assert!(text.starts_with("tls-auth-clients requires a CA certificate"), "{text}");
    assert!(
        load_error(&|config| config.tls_protocols = "TLSv1".into()).starts_with("tls-protocols: TLSv1 is")
    );
    assert!(
        load_error(&|config| config.tls_ciphers = "RC4".into())
            .starts_with("tls-ciphers: no supported cipher")
    );
    assert!(load_error(&|config| config.tls_ca_cert_dir = path("a.crt")).starts_with("tls-ca-cert-dir"));
    std::fs::write(path("encrypted.key"), V1_KEY_ENCRYPTED).unwrap();
    let encrypted = |config: &mut Config| config.tls_client_key_file = path("encrypted.key");
    assert!(load_error(&encrypted).ends_with("is encrypted; set its password with tls-client-key-file-pass"));
    let mut other = good.clone();
    encrypted(&mut other);
    other.tls_client_key_file_pass = "123".into();
    assert!(TlsContext::load(&other).unwrap_err().to_string().contains("cannot be decrypted"));
    other.tls_client_key_file_pass = "1234".into();
    assert!(TlsContext::load(&other).is_ok());
    let mut other = good.clone();
    other.tls_ca_cert_file.clear();
    other.tls_ca_cert_dir = dir.path().display().to_string();
    assert!(TlsContext::load(&other).unwrap().is_some(), "other files in the directory are ignored");
    other.tls_port = 0;
    other.tls_cert_file.clear();
    assert!(TlsContext::load(&other).unwrap().is_none(), "no file is read while TLS is disabled");
}

#[test]
fn cluster_port_needs_a_certificate_even_if_clients_do_not() {
    let (_dir, config, _) = context("");
    let config = Config { tls_auth_clients: TlsAuthClients::No, tls_cluster: true, ..config };
    let node = TlsContext::load(&config).unwrap().unwrap();
    let provider = node.client.crypto_provider().clone();
    let verifier = Arc::new(ServerVerifier::new(load_trust_store(&config, &provider).unwrap().unwrap()));
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let client =
        Arc::new(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth());
    let (anonymous, cluster_port) = (TlsContext { client, ..node.clone() }, node.for_cluster_port());
    assert!(can_connect(&node, &anonymous) && can_connect(&cluster_port, &node));
    assert!(!can_connect(&cluster_port, &anonymous));
}

/// Returns a context that presents the certificate for `old` in both roles.
fn context_named_old(defaults: aikv_config::Defaults, expected: &str) -> TlsContext {
    let (_dir, config, _) = context("");
    let (tls_cert_file, tls_key_file) =
        (config.tls_client_cert_file.clone(), config.tls_client_key_file.clone());
    let tls_expected_peer_name = expected.to_owned();
    let config = Config { defaults, tls_cert_file, tls_key_file, tls_expected_peer_name, ..config };
    TlsContext::load(&config).unwrap().unwrap()
}

#[test]
fn dialed_name_is_checked_only_with_own_defaults() {
    use aikv_config::Defaults::{Aikv, Redis};
    let (own, like_redis) = (context_named_old(Aikv, ""), context_named_old(Redis, ""));
    for host in ["old", "OLD", "10.0.0.1", "::1", "fe80::1%eth0"] {
        assert!(can_dial(&own, &own, host), "{host}");
    }
    // The last two resolve in some networks, but are not valid in a certificate.
    for host in ["older", "old.test", "old.1", "old-"] {
        assert!(!can_dial(&own, &own, host), "{host}");
        assert!(can_dial(&own, &like_redis, host), "{host}");
    }
}

#[test]
fn expected_name_replaces_the_dialed_one_and_restricts_nodes_but_not_clients() {
    for defaults in [aikv_config::Defaults::Aikv, aikv_config::Defaults::Redis] {
        let peer = context_named_old(defaults, "");
        for (expected, matches) in [("new old", true), ("new older", false)] {
            let strict = context_named_old(defaults, expected);
            for host in ["old", "balancer", "10.0.0.1"] {
                assert_eq!(can_dial(&peer, &strict, host), matches, "{expected} at {host}");
            }
            assert_eq!(can_dial(&strict.for_cluster_port(), &peer, "old"), matches, "{expected}");
            assert!(can_dial(&strict, &peer, "old"), "{expected}");
        }
    }
}

fn can_connect(server: &TlsContext, client: &TlsContext) -> bool {
    can_dial(server, client, "host")
}

/// Returns true if both sides complete the handshake.
fn can_dial(server: &TlsContext, client: &TlsContext, host: &str) -> bool {
    let (near, far, _) = stream_pair(1);
    let mut server = TlsStream::accept(near, server).unwrap();
    let mut client = TlsStream::connect(far, client, host).unwrap();
    let mut steps = std::iter::repeat_with(|| Some(client.handshake().ok()? & server.handshake().ok()?));
    steps.find(|step| *step != Some(false)).unwrap().is_some()
}

#[test]
fn trusted_certificate_is_refused_without_its_key() {
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let (_dir, config, honest) = context(protocol);
        let (provider, versions) = (honest.client.crypto_provider(), ciphers::versions(protocol).unwrap());
        let trust = load_trust_store(&config, provider).unwrap();
        let identities = [TlsRole::Server, TlsRole::Client]
            .map(|role| identity_files(&config, role).load(provider, None).unwrap());
        for (certificate, key) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let shown = CertifiedKey::new(identities[certificate].cert.clone(), identities[key].key.clone());
            let (shown, auth) = (Arc::new(shown), TlsAuthClients::Yes);
            let server = server_config(&config, auth, provider, &versions, trust.clone(), shown.clone());
            let client = client_config(provider, &versions, trust.clone(), shown);
            let peer = TlsContext {
                server: server.unwrap().into(),
                client: client.unwrap().into(),
                ..honest.clone()
            };
            let accepted = [can_connect(&honest, &peer), can_connect(&peer, &honest)];
            assert_eq!(accepted, [certificate == key; 2], "{protocol}, certificate {certificate}");
        }
    }
}

#[test]
fn long_unfinished_handshakes_share_a_budget() {
    aikv_sys::alloc::ledger::isolate_thread();
    let (_dir, _, context) = context("");
    let start = |bytes: usize| {
        let (near, far, _) = stream_pair(1);
        far.to.borrow_mut().extend([22, 3, 1, 0x40, 0].into_iter().chain(vec![0; bytes]));
        let mut server = TlsStream::accept(near, &context).unwrap();
        while !far.to.borrow().is_empty() {
            server.handshake().ok()?;
        }
        Some(server)
    };
    let held = Vec::from_iter((0..200).map_while(|_| start(16_000)));
    assert!((100..140).contains(&held.len()) && start(2000).is_some());
    drop(held);
    assert!(start(16_000).is_some());
}

#[test]
fn failed_automatic_reload_is_retried_and_reported_once() {
    let (_dir, config, _) = context("");
    let mut watcher = CertWatcher::default();
    let poll = |watcher: &mut CertWatcher, ms| watcher.poll_changed(&config, 1000, MonoMs::from_ms(ms));
    assert!(poll(&mut watcher, 1000) && watcher.record_failure("no descriptor"));
    assert!(!poll(&mut watcher, 1500));
    assert!(poll(&mut watcher, 2000) && !watcher.record_failure("no descriptor"));
    watcher.mark_loaded(file_versions(&config));
    assert!(!poll(&mut watcher, 3000) && watcher.record_failure("no descriptor"));
}
