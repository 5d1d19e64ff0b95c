//! TLS support on top of rustls. [`TlsContext`] holds the certificates and settings from the `tls-*` options,
//! and [`TlsStream`] encrypts any byte stream. Nothing is loaded or allocated unless an option enables TLS.
//!
//! A context never changes: a reload creates a new one, and existing connections keep the old one.
//! This crate knows no socket, client or command, so that the certificate code can be audited alone.
#![forbid(unsafe_code)]

mod authority;
mod ciphers;
mod client_only;
mod error;
mod expiry;
mod identity;
mod names;
mod pem;
mod self_check;
mod stream;
#[cfg(test)]
mod tests;
mod tickets;
mod verify;
mod x509;

use aikv_config::{Config, TlsAuthClients};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
pub use client_only::{ClientFiles, read_certificates};
pub use error::TlsError;
pub use expiry::{CertificateExpiry, certificate_expiries};
use identity::IdentityFiles;
use names::NameCheck;
use pem::PemFile;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use self_check::Misuse;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
pub use stream::{TlsStream, describe_error};
use tickets::rotating_ticketer;
pub use verify::ServerCheck;
use verify::{ClientVerifier, ServerVerifier, TrustStore};

/// An immutable set of certificates, keys and protocol settings for both the server and the client role.
/// Cloning is cheap. A reload creates a new context, and existing connections keep the old one.
#[derive(Clone, Debug)]
pub struct TlsContext {
    server: Arc<ServerConfig>,
    /// Has its own ticket keys, so that a session without a certificate cannot be resumed on the cluster
    /// port.
    cluster_server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl TlsContext {
    /// Loads the files that the options refer to. Returns `None` if no option enables TLS.
    ///
    /// # Errors
    /// Returns a one-line message for the operator that names the option at fault.
    pub fn load(config: &Config) -> Result<Option<TlsContext>, TlsError> {
        TlsContext::read(config, Misuse::Warn)
    }

    /// Like [`TlsContext::load`], for a running server, which can keep its old context.
    ///
    /// # Errors
    /// With `tls-cluster`, also fails if the usage of a certificate excludes a role in which the node
    /// presents it.
    pub fn reload(config: &Config) -> Result<Option<TlsContext>, TlsError> {
        TlsContext::read(config, Misuse::Refuse)
    }

    fn read(config: &Config, misuse: Misuse) -> Result<Option<TlsContext>, TlsError> {
        if config.tls_port == 0 && !config.tls_replication && !config.tls_cluster {
            return Ok(None);
        }
        let versions = ciphers::versions(&config.tls_protocols)
            .map_err(|reason| TlsError::InvalidOption("tls-protocols", reason))?;
        let provider = Arc::new(ciphers::provider(&config.tls_ciphers, &config.tls_ciphersuites)?);
        let trust = load_trust_store(config, &provider)?;
        let certified_key = identity_files(config, TlsRole::Server).load(&provider, trust.as_ref())?;
        let client_key = if has_client_identity(config) {
            identity_files(config, TlsRole::Client).load(&provider, trust.as_ref())?
        } else {
            certified_key.clone()
        };
        if config.tls_expected_peer_name.split(' ').any(|name| name.starts_with('.')) {
            log::warn!("tls-expected-peer-name has an entry beginning with a dot: any subdomain is accepted");
        }
        let [node_trust, server_trust] = [NameCheck::for_nodes(config), NameCheck::for_servers(config)]
            .map(|names| trust.as_ref().map(|trust| trust.with_names(names)));
        if let Some(trust) = node_trust.as_ref().filter(|_| config.tls_cluster) {
            let identities = [(TlsRole::Server, &*certified_key), (TlsRole::Client, &*client_key)];
            self_check::check(config, trust, &provider, identities, misuse)?;
        }
        let accept = |auth, trust| {
            server_config(config, auth, &provider, &versions, trust, certified_key.clone()).map(Arc::new)
        };
        let server = accept(config.tls_auth_clients, trust)?;
        let cluster_server = accept(TlsAuthClients::Yes, node_trust)?;
        let client = client_config(&provider, &versions, server_trust, client_key)?;
        Ok(Some(TlsContext { server, cluster_server, client: Arc::new(client) }))
    }

    /// Returns the context for accepting other nodes. As in Redis, they need a certificate, whatever
    /// `tls-auth-clients` says, and `tls-expected-peer-name` applies to it.
    pub fn for_cluster_port(&self) -> TlsContext {
        TlsContext { server: self.cluster_server.clone(), ..self.clone() }
    }
}

/// Identifies one version of a file. The ctime changes when either the contents or the permissions change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileVersion {
    ctime_s: i64,
    ctime_ns: i64,
    inode: u64,
}

/// The version of each configured certificate or key file, or `None` if the file is missing.
pub type FileVersions = Vec<Option<FileVersion>>;

/// Reads the current versions of the configured files.
pub fn file_versions(config: &Config) -> FileVersions {
    let names = [
        &config.tls_cert_file,
        &config.tls_key_file,
        &config.tls_client_cert_file,
        &config.tls_client_key_file,
        &config.tls_ca_cert_file,
    ];
    let version = |name: &String| {
        let file = std::fs::metadata(name.as_str()).ok()?;
        Some(FileVersion { ctime_s: file.ctime(), ctime_ns: file.ctime_nsec(), inode: file.ino() })
    };
    names.into_iter().map(version).collect()
}

/// Detects changed certificate files, for `tls-auto-reload-interval`.
#[derive(Default)]
pub struct CertWatcher {
    last_check: MonoMs,
    /// Versions of the files when they were last loaded.
    loaded: FileVersions,
    /// The error of the last automatic reload, if none has succeeded since.
    last_error: Option<String>,
}

impl CertWatcher {
    /// Records the versions that were read just before a successful load.
    pub fn mark_loaded(&mut self, versions: FileVersions) {
        self.loaded = versions;
        self.last_error = None;
    }

    /// Records a failed reload. Returns false if the previous attempt has failed in the same way.
    pub fn record_failure(&mut self, error: &str) -> bool {
        self.last_error.replace(error.to_owned()).as_deref() != Some(error)
    }

    /// Returns true if the current file versions differ from the loaded versions, so that a failed reload is
    /// retried. Checks at most once per `period_ms`; 0 disables checking.
    pub fn poll_changed(&mut self, config: &Config, period_ms: u64, now: MonoMs) -> bool {
        if period_ms == 0 || now < self.last_check.plus_ms(period_ms) {
            return false;
        }
        self.last_check = now;
        file_versions(config) != self.loaded
    }
}

/// The role in which this server presents a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TlsRole {
    Server,
    Client,
}

/// Returns false if the server presents `tls-cert-file` in both roles.
fn has_client_identity(config: &Config) -> bool {
    !config.tls_client_cert_file.is_empty() && !config.tls_client_key_file.is_empty()
}

fn identity_files(config: &Config, role: TlsRole) -> IdentityFiles<'_> {
    let (certificate, key, password_advice, password) = match role {
        TlsRole::Server => (
            PemFile { option: "tls-cert-file", path: &config.tls_cert_file },
            PemFile { option: "tls-key-file", path: &config.tls_key_file },
            "set its password with tls-key-file-pass",
            config.tls_key_file_pass.reveal(),
        ),
        TlsRole::Client => (
            PemFile { option: "tls-client-cert-file", path: &config.tls_client_cert_file },
            PemFile { option: "tls-client-key-file", path: &config.tls_client_key_file },
            "set its password with tls-client-key-file-pass",
            config.tls_client_key_file_pass.reveal(),
        ),
    };
    IdentityFiles { certificate, key, password_advice, password }
}

/// Loads the trusted certificates. Returns `None` if none are configured and no option requires them.
fn load_trust_store(config: &Config, provider: &CryptoProvider) -> Result<Option<TrustStore>, TlsError> {
    let file = PemFile { option: "tls-ca-cert-file", path: &config.tls_ca_cert_file };
    let mut certificates: Vec<CertificateDer<'static>> = Vec::new();
    if !file.path.is_empty() {
        certificates.extend(file.certificates()?);
    }
    if !config.tls_ca_cert_dir.is_empty() {
        certificates.extend(pem::load_directory("tls-ca-cert-dir", &config.tls_ca_cert_dir)?);
    }
    let needed = [
        ("tls-auth-clients", config.tls_port > 0 && config.tls_auth_clients != TlsAuthClients::No),
        ("tls-replication", config.tls_replication),
        ("tls-cluster", config.tls_cluster),
    ];
    if certificates.is_empty() {
        return match needed.iter().find(|(_, needed)| *needed) {
            None => Ok(None),
            Some((option, _)) => Err(TlsError::MissingCa(option)),
        };
    }
    let trust = TrustStore::new(certificates, provider.signature_verification_algorithms);
    trust.map(Some).map_err(|(i, error)| {
        file.error(&format!("certificate {} is invalid ({error})", i + 1), "remove or regenerate it")
    })
}

fn server_config(
    config: &Config,
    auth: TlsAuthClients,
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    trust: Option<TrustStore>,
    certified_key: Arc<CertifiedKey>,
) -> Result<ServerConfig, TlsError> {
    let builder = ServerConfig::builder_with_provider(provider.clone());
    let builder = builder.with_protocol_versions(versions).map_err(TlsError::NoCiphers)?;
    let builder = match trust.filter(|_| auth != TlsAuthClients::No) {
        None => builder.with_no_client_auth(),
        Some(trust) => {
            let is_mandatory = auth == TlsAuthClients::Yes;
            builder.with_client_cert_verifier(Arc::new(ClientVerifier::new(trust, provider, is_mandatory)))
        }
    };
    let mut server = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
    server.ignore_client_order = config.tls_prefer_server_ciphers;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    // One ticket is enough for a client to resume its session.
    server.send_tls13_tickets = 1;
    if config.tls_session_caching && config.tls_session_cache_timeout > 0 {
        server.ticketer = rotating_ticketer(config.tls_session_cache_timeout)?;
    }
    Ok(server)
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    trust: Option<TrustStore>,
    certified_key: Arc<CertifiedKey>,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider.clone());
    let builder = builder.with_protocol_versions(versions).map_err(TlsError::NoCiphers)?;
    let trust = match trust {
        Some(trust) => trust,
        // With an empty trust store, every outgoing TLS connection fails verification.
        None => TrustStore::new(Vec::new(), provider.signature_verification_algorithms)
            .map_err(|(_, error)| error)?,
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(ServerVerifier::new(trust)));
    let mut client = builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
    client.resumption = rustls::client::Resumption::disabled();
    Ok(client)
}
