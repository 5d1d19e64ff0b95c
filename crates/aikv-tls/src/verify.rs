//! Certificate verification. A peer is trusted if its certificate chains to a configured CA or is itself one
//! of the configured certificates. As in Redis, hostnames are not verified, so the address in `replicaof`
//! need not appear in the primary's certificate. X.509 version 1 certificates are accepted if a CA signed
//! them directly.

use super::x509::{Certificate, Validity};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use std::cmp::Ordering;
use std::sync::Arc;

/// The certificates from `tls-ca-cert-file` and `tls-ca-cert-dir`.
#[derive(Clone, Debug)]
pub(super) struct TrustStore {
    /// The certificates that may sign others.
    authorities: Arc<Vec<TrustedCa>>,
    /// All configured certificates. A peer that presents one of them is trusted directly.
    certificates: Arc<Vec<CertificateDer<'static>>>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// A trust anchor and its validity period.
#[derive(Debug)]
struct TrustedCa {
    anchor: TrustAnchor<'static>,
    validity: Validity,
}

impl TrustStore {
    /// Creates a store that trusts each of `certificates`. If one of them is a CA, the store also trusts the
    /// certificates that this CA signed.
    ///
    /// # Errors
    /// Returns the index of the first invalid certificate and the reason.
    pub(super) fn new(
        certificates: Vec<CertificateDer<'static>>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<TrustStore, (usize, Error)> {
        let mut authorities = Vec::new();
        for (i, der) in certificates.iter().enumerate() {
            let mut store = RootCertStore::empty();
            store.add(der.clone()).map_err(|error| (i, error))?;
            let parsed = Certificate::parse(der).filter(Certificate::is_ca);
            authorities.extend(
                parsed
                    .zip(store.roots.pop())
                    .map(|(parsed, anchor)| TrustedCa { anchor, validity: parsed.validity }),
            );
        }
        Ok(TrustStore {
            authorities: Arc::new(authorities),
            certificates: Arc::new(certificates),
            algorithms,
        })
    }

    /// Returns the CAs that are valid at `now`.
    fn roots(&self, now: UnixTime) -> RootCertStore {
        let valid =
            self.authorities.iter().filter(|authority| authority.validity.compare(now.as_secs()).is_eq());
        RootCertStore { roots: valid.map(|authority| authority.anchor.clone()).collect() }
    }

    /// Returns the subjects of all configured certificates. The server sends these subjects to a client to
    /// help it choose its certificate.
    fn subjects(&self) -> Vec<DistinguishedName> {
        let mut all = RootCertStore::empty();
        all.add_parsable_certificates(self.certificates.iter().cloned());
        all.subjects()
    }

    /// Accepts two kinds of certificate that rustls rejects: one that is itself in the store, and a version 1
    /// certificate signed by a CA. Returns an error for all others. `rejection` is the error that rustls
    /// reported.
    fn verify_fallback(
        &self,
        der: &CertificateDer<'_>,
        now: UnixTime,
        rejection: Error,
    ) -> Result<(), Error> {
        let Some(certificate) = Certificate::parse(der) else { return Err(rejection) };
        let signed = |root: &TrustAnchor<'_>| {
            let key = &root.subject_public_key_info;
            root.subject.as_ref() == certificate.issuer && certificate.is_signed_by(key, self.algorithms.all)
        };
        if !self.certificates.contains(der) {
            if !certificate.is_v1 {
                return Err(rejection);
            }
            if !self.roots(now).roots.iter().any(signed) {
                return Err(CertificateError::UnknownIssuer.into());
            }
        }
        match certificate.validity.compare(now.as_secs()) {
            Ordering::Less => Err(CertificateError::NotValidYet.into()),
            Ordering::Equal => Ok(()),
            Ordering::Greater => Err(CertificateError::Expired.into()),
        }
    }

    /// Verifies a TLS 1.2 handshake signature, including one made with a version 1 certificate.
    fn verify_tls12(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(certificate) = Certificate::parse(der).filter(|certificate| certificate.is_v1) else {
            return verify_tls12_signature(message, der, signed, &self.algorithms);
        };
        let mapping = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = mapping.map(|(_, algorithms)| *algorithms).unwrap_or_default();
        if certificate.verifies_signature(message, signed.signature(), algorithms) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    /// Verifies a TLS 1.3 handshake signature, including one made with a version 1 certificate.
    fn verify_tls13(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match Certificate::parse(der).filter(|certificate| certificate.is_v1) {
            None => verify_tls13_signature(message, der, signed, &self.algorithms),
            Some(certificate) => {
                let key = SubjectPublicKeyInfoDer::from(certificate.key);
                verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            }
        }
    }
}

/// Verifies the certificates of incoming connections.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    trust: TrustStore,
    provider: Arc<CryptoProvider>,
    is_mandatory: bool,
    subjects: Vec<DistinguishedName>,
}

impl ClientVerifier {
    /// Creates a verifier. If `is_mandatory` is false, clients may connect without a certificate.
    pub(super) fn new(
        trust: TrustStore,
        provider: &Arc<CryptoProvider>,
        is_mandatory: bool,
    ) -> ClientVerifier {
        let subjects = trust.subjects();
        ClientVerifier { trust, provider: provider.clone(), is_mandatory, subjects }
    }

    /// Runs the standard WebPKI verification against the currently valid CAs.
    fn verify_webpki(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let roots = Arc::new(self.trust.roots(now));
        let Ok(verifier) = WebPkiClientVerifier::builder_with_provider(roots, self.provider.clone()).build()
        else {
            // No CA is currently valid.
            return Err(CertificateError::UnknownIssuer.into());
        };
        verifier.verify_client_cert(der, intermediates, now).map(drop)
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let checked = self.verify_webpki(certificate, intermediates, now);
        let checked = checked.or_else(|rejection| self.trust.verify_fallback(certificate, now, rejection));
        checked.map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.algorithms.supported_schemes()
    }
}

/// Verifies the certificates of servers that this node connects to.
#[derive(Debug)]
pub(super) struct ServerVerifier(pub TrustStore);

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (roots, algorithms) = (self.0.roots(now), &self.0.algorithms);
        let standard = ParsedCertificate::try_from(certificate).and_then(|parsed| {
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, algorithms.all)
        });
        let checked = standard.or_else(|rejection| self.0.verify_fallback(certificate, now, rejection));
        checked.map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.algorithms.supported_schemes()
    }
}
