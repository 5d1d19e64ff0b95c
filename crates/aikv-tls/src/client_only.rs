//! A TLS context for tools, which only open connections and may have no certificate of their own.

use super::identity::IdentityFiles;
use super::pem::PemFile;
use super::verify::{ServerCheck, ServerVerifier, TrustStore};
use super::{TlsContext, TlsError, ciphers};
use rustls::pki_types::CertificateDer;
use rustls::server::ResolvesServerCertUsingSni;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::sync::Arc;

/// The paths of the PEM files of a TLS client.
pub struct ClientFiles {
    /// The CA certificates against which the server is verified. `None` selects the public ones.
    pub cacert: Option<String>,
    /// The client's certificate chain. Used only together with `key`.
    pub cert: Option<String>,
    /// The unencrypted private key of `cert`.
    pub key: Option<String>,
}

/// Returns the certificates in the PEM file that `option` names.
///
/// # Errors
/// Fails if the file has none, or has one that cannot be read.
pub fn read_certificates(option: &'static str, path: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    PemFile { option, path }.certificates()
}

impl TlsContext {
    /// Loads a context for outgoing connections. The context has no server certificate, so any incoming
    /// handshake fails. Anyone can get a certificate from one of the `public_roots`, so with those the
    /// server's name is verified too.
    ///
    /// # Errors
    /// Returns a one-line message for the operator that names the file at fault.
    pub fn for_client(
        files: &ClientFiles,
        check: ServerCheck,
        public_roots: impl FnOnce() -> Vec<CertificateDer<'static>>,
    ) -> Result<TlsContext, TlsError> {
        let provider = Arc::new(ciphers::provider("", "")?);
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_safe_default_protocol_versions().map_err(TlsError::NoCiphers)?;
        let mut own_trust = None;
        let builder = if check == ServerCheck::Skip {
            let verifier = ServerVerifier::insecure(provider.signature_verification_algorithms);
            builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
        } else if let Some(path) = &files.cacert {
            let ca_file = PemFile { option: "CA certificate", path };
            let trust = TrustStore::new(ca_file.certificates()?, provider.signature_verification_algorithms)
                .map_err(|(_, error)| {
                    ca_file.error(&format!("invalid certificate ({error})"), "regenerate it")
                })?;
            own_trust = Some(trust.clone());
            builder.dangerous().with_custom_certificate_verifier(Arc::new(ServerVerifier::new(trust)))
        } else {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(public_roots());
            builder.with_root_certificates(roots)
        };
        let client = match (&files.cert, &files.key) {
            (Some(cert), Some(key)) => {
                let files = IdentityFiles {
                    certificate: PemFile { option: "client certificate", path: cert },
                    key: PemFile { option: "client key", path: key },
                    password_advice: "remove its password with openssl pkey",
                    password: "",
                };
                let identity = files.load(&provider, own_trust.as_ref())?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            _ => builder.with_no_client_auth(),
        };
        let builder = ServerConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().map_err(TlsError::NoCiphers)?;
        let no_certificates = Arc::new(ResolvesServerCertUsingSni::new());
        let server = Arc::new(builder.with_no_client_auth().with_cert_resolver(no_certificates));
        Ok(TlsContext { cluster_server: server.clone(), server, client: Arc::new(client) })
    }
}
