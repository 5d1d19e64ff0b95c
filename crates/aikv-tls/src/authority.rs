//! The configured CAs, and the limits on what they may sign. WebPKI reads only the name constraints of a
//! trust anchor. OpenSSL also applies its path length and extended key usage, and the limits of the
//! configured CAs above it.

use super::x509::{Certificate, NameKinds, Validity};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, TrustAnchor};
use rustls::{CertificateError, Error, OtherError, RootCertStore};
use std::sync::Arc;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};

/// The refusals that rustls has no error for.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    /// Only WebPKI could check the certificate further, but WebPKI rejects its kind.
    #[error(
        "the peer's certificate {0}, and its CA is an intermediate or has name constraints. Issue it again \
         with: openssl x509 -req -in NAME.csr -CA ca.crt -CAkey ca.key -extfile <(echo \
         basicConstraints=CA:FALSE)"
    )]
    UnusualLeaf(&'static str),
    #[error(
        "the peer's chain has more intermediate certificates than the pathlen of the configured CA allows"
    )]
    PathLength,
    #[error("the extended key usage of the configured CA does not include the peer's role")]
    CaPurpose,
    #[error(
        "the subject of the peer's certificate has a hostname or an email address, which cannot be checked \
         against the name constraints of its CA. Issue it again with that name in subjectAltName"
    )]
    UncheckedName,
    #[error(
        "the peer's certificate is for {shown:?}, and not for the expected name '{expected}'. Add that name \
         to its subjectAltName, or list one of its names in tls-expected-peer-name"
    )]
    WrongName { shown: Vec<String>, expected: String },
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        CertificateError::Other(OtherError(Arc::new(refusal))).into()
    }
}

/// The certificates that a peer has presented.
pub(super) struct Peer<'a> {
    pub(super) leaf: &'a CertificateDer<'a>,
    pub(super) intermediates: &'a [CertificateDer<'a>],
    /// The extended key usage that the peer's role needs.
    pub(super) purpose: ObjectIdentifier,
}

/// A configured certificate that may sign others.
pub(super) struct ConfiguredCa<'a> {
    pub(super) certificate: Certificate<'a>,
    pub(super) anchor: TrustAnchor<'static>,
}

/// A configured CA, with its own limits and those that it inherits.
#[derive(Debug)]
pub(super) struct Authority {
    /// The CA's name and key, once with each set of name constraints that applies. Never empty.
    anchors: Vec<TrustAnchor<'static>>,
    constrained_names: Vec<NameKinds>,
    validity: Validity,
    max_intermediates: usize,
    purposes: Vec<ObjectIdentifier>,
}

impl Authority {
    /// Returns `None` if a path length forbids `ca` to sign anything, or is unreadable.
    pub(super) fn new(
        ca: &ConfiguredCa<'_>,
        all: &[ConfiguredCa<'_>],
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Option<Authority> {
        let mut chain = vec![ca];
        while let Some(signer) = all.iter().find(|other| {
            chain.iter().all(|known| known.anchor.subject != other.anchor.subject)
                && has_signed(&other.anchor, &chain[chain.len() - 1].certificate, algorithms)
        }) {
            chain.push(signer);
        }
        let constrained_names = chain.iter().map(|ca| constrained_names(&ca.certificate)).collect();
        let (mut anchors, mut max_intermediates) = (Vec::new(), usize::MAX);
        let mut purposes = vec![ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH];
        for (depth, ConfiguredCa { certificate, anchor }) in chain.into_iter().enumerate() {
            anchors
                .push(TrustAnchor { name_constraints: anchor.name_constraints.clone(), ..ca.anchor.clone() });
            if let Some(length) = certificate.path_length().ok()? {
                max_intermediates = max_intermediates.min((length as usize).checked_sub(depth)?);
            }
            purposes.retain(|purpose| certificate.has_purpose(*purpose) == Ok(true));
        }
        anchors.dedup();
        Some(Authority {
            anchors,
            constrained_names,
            validity: ca.certificate.validity,
            max_intermediates,
            purposes,
        })
    }

    pub(super) fn is_valid_at(&self, unix_seconds: u64) -> bool {
        self.validity.compare(unix_seconds).is_eq()
    }

    /// Returns true if `certificate` has this CA's name and key.
    pub(super) fn is(&self, certificate: &Certificate<'_>) -> bool {
        let anchor = &self.anchors[0];
        anchor.subject.as_ref() == certificate.subject
            && certificate.key.ends_with(&anchor.subject_public_key_info)
    }

    pub(super) fn is_named_as_issuer(&self, certificate: &Certificate<'_>) -> bool {
        self.anchors[0].subject.as_ref() == certificate.issuer
    }

    pub(super) fn has_signed(&self, leaf: &Certificate<'_>, algorithms: WebPkiSupportedAlgorithms) -> bool {
        has_signed(&self.anchors[0], leaf, algorithms)
    }

    pub(super) fn has_name_constraints(&self) -> bool {
        self.anchors.iter().any(|anchor| anchor.name_constraints.is_some())
    }

    pub(super) fn check_purpose(&self, purpose: ObjectIdentifier) -> Result<(), Error> {
        if self.purposes.contains(&purpose) { Ok(()) } else { Err(Refusal::CaPurpose.into()) }
    }

    /// Checks that the peer's certificate chains to this CA, within its limits. `webpki` verifies the leaf
    /// against the given roots and intermediates.
    pub(super) fn verify_chain(
        &self,
        peer: &Peer<'_>,
        webpki: impl Fn(RootCertStore, &[CertificateDer<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // WebPKI does not report the path that it has found, so it gets too few certificates for a longer
        // one. A peer sends the issuer of its certificate first.
        let (usable, excess) =
            peer.intermediates.split_at(self.max_intermediates.min(peer.intermediates.len()));
        for anchor in &self.anchors {
            webpki(RootCertStore { roots: vec![anchor.clone()] }, usable).map_err(|error| match error {
                Error::InvalidCertificate(CertificateError::UnknownIssuer) if !excess.is_empty() => {
                    Refusal::PathLength.into()
                }
                other => other,
            })?;
        }
        let signers = usable.iter().filter_map(|der| Certificate::parse(der));
        let mut constraints = signers.map(|ca| constrained_names(&ca)).chain(self.constrained_names.clone());
        let names = Certificate::parse(peer.leaf).and_then(|leaf| leaf.names_in_subject().ok());
        if constraints.any(|kinds| kinds.intersects(names.unwrap_or(NameKinds::ALL))) {
            return Err(Refusal::UncheckedName.into());
        }
        self.check_purpose(peer.purpose)
    }
}

fn constrained_names(ca: &Certificate<'_>) -> NameKinds {
    ca.constrained_names().unwrap_or(NameKinds::ALL)
}

fn has_signed(ca: &TrustAnchor<'_>, signed: &Certificate<'_>, algorithms: WebPkiSupportedAlgorithms) -> bool {
    ca.subject.as_ref() == signed.issuer && signed.is_signed_by(&ca.subject_public_key_info, algorithms.all)
}
