//! Verifies a cluster node's own certificates as its peers will. Old connections outlive a reload, so a wrong
//! certificate would otherwise show only at the next restart or failover.

use super::authority::Refusal;
use super::pem::PemFile;
use super::verify::{ClientVerifier, ServerVerifier, TrustStore};
use super::x509::Certificate;
use super::{TlsError, TlsRole, describe_error, has_client_identity};
use aikv_config::Config;
use aikv_sys::log;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error};
use std::net::Ipv4Addr;
use std::sync::Arc;
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};

/// The reaction to a certificate whose usage excludes its role.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Misuse {
    /// A starting node has no other certificate, and may still be able to connect in the other role.
    Warn,
    Refuse,
}

/// Logs at most one warning. Rejections for other reasons than the usage are never errors, because the peers
/// may trust other CAs than this node does while a CA is being changed.
pub(super) fn check(
    config: &Config,
    trust: &TrustStore,
    provider: &Arc<CryptoProvider>,
    identities: [(TlsRole, &CertifiedKey); 2],
    misuse: Misuse,
) -> Result<(), TlsError> {
    let mut warning = None;
    for (role, identity) in identities {
        let Err(error) = verify(trust, provider, role, identity) else { continue };
        let file = certificate_file(config, role);
        if !is_misused(role, identity, &error) {
            let reason =
                "the other nodes will reject this certificate if they trust the same CAs as this node";
            warning = Some(file.error(reason, &describe_error(&std::io::Error::other(error))));
        } else if misuse == Misuse::Warn {
            warning = Some(misuse_error(file, role));
        } else {
            return Err(misuse_error(file, role));
        }
    }
    if let Some(warning) = warning {
        log::warn!("{warning}");
    }
    Ok(())
}

fn verify(
    trust: &TrustStore,
    provider: &Arc<CryptoProvider>,
    role: TlsRole,
    identity: &CertifiedKey,
) -> Result<(), Error> {
    let (leaf, rest, now) = (&identity.cert[0], &identity.cert[1..], UnixTime::now());
    match role {
        TlsRole::Server => {
            let unchecked_name = ServerName::from(Ipv4Addr::LOCALHOST);
            let verifier = ServerVerifier::new(trust.clone());
            verifier.verify_server_cert(leaf, rest, &unchecked_name, &[], now).map(drop)
        }
        TlsRole::Client => {
            ClientVerifier::new(trust.clone(), provider, true).verify_client_cert(leaf, rest, now).map(drop)
        }
    }
}

/// Returns true if the usage of a rejected certificate or of its CA excludes `role`. An `error` such as an
/// unknown issuer can hide that.
fn is_misused(role: TlsRole, identity: &CertifiedKey, error: &Error) -> bool {
    let purpose = if role == TlsRole::Server { ID_KP_SERVER_AUTH } else { ID_KP_CLIENT_AUTH };
    match error {
        Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => true,
        Error::InvalidCertificate(CertificateError::Other(cause))
            if matches!(cause.0.downcast_ref(), Some(Refusal::CaPurpose)) =>
        {
            true
        }
        _ => Certificate::parse(&identity.cert[0]).is_some_and(|leaf| leaf.has_purpose(purpose) == Ok(false)),
    }
}

fn certificate_file(config: &Config, role: TlsRole) -> PemFile<'_> {
    if role == TlsRole::Client && has_client_identity(config) {
        PemFile { option: "tls-client-cert-file", path: &config.tls_client_cert_file }
    } else {
        PemFile { option: "tls-cert-file", path: &config.tls_cert_file }
    }
}

fn misuse_error(file: PemFile<'_>, role: TlsRole) -> TlsError {
    let purpose = if role == TlsRole::Server { "serverAuth" } else { "clientAuth" };
    file.error(
        &format!("the usage of this certificate or of its CA excludes {purpose}, which tls-cluster needs"),
        "issue it again with extendedKeyUsage=serverAuth,clientAuth",
    )
}
