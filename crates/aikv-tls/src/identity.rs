//! Loads the certificate chain and the private key that the server or a tool presents.

use super::TlsError;
use super::pem::PemFile;
use super::verify::TrustStore;
use super::x509::Certificate;
use aikv_sys::log;
use pkcs8::PrivateKeyInfoRef;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::CertifiedKey;
use std::sync::Arc;
use x509_cert::der::asn1::{AnyRef, BitStringRef, ContextSpecific};
use x509_cert::der::{Decode, Encode, Tag, TagMode, TagNumber};

/// The files of a certificate chain and of its key.
pub(super) struct IdentityFiles<'a> {
    pub(super) certificate: PemFile<'a>,
    pub(super) key: PemFile<'a>,
    /// What to do if `password` does not decrypt the key.
    pub(super) password_advice: &'static str,
    pub(super) password: &'a str,
}

impl IdentityFiles<'_> {
    /// Loads both files, checks that they match, and completes the chain from `trust`.
    pub(super) fn load(
        &self,
        provider: &CryptoProvider,
        trust: Option<&TrustStore>,
    ) -> Result<Arc<CertifiedKey>, TlsError> {
        let IdentityFiles { certificate, key, password_advice, password } = *self;
        if let Some(file) = [certificate, key].into_iter().find(|file| file.path.is_empty()) {
            return Err(TlsError::MissingIdentity(file.option));
        }
        let mut chain = certificate.certificates()?;
        let der = key.key(password_advice, password)?;
        let Some(leaf) = Certificate::parse(&chain[0]) else {
            return Err(certificate.error("invalid certificate", "regenerate it"));
        };
        let load = |der| provider.key_provider.load_private_key(der).ok();
        let private = load(der.clone_key()).or_else(|| load(with_public_part(&der, &leaf)?));
        let private = private.ok_or_else(|| self.unusable_key_error(&leaf))?;
        if private.public_key().is_some_and(|public| public.as_ref() != leaf.key) {
            let reason = format!("key does not match the certificate in {}", certificate.path);
            return Err(key.error(&reason, "use a matching certificate and key"));
        }
        if leaf.validity.compare(aikv_sys::clock::wall_seconds().unsigned_abs()).is_gt() {
            log::warn!("{}", certificate.error("certificate has expired", "renew it"));
        }
        if let Some(trust) = trust {
            trust.complete_chain(&mut chain);
        }
        Ok(Arc::new(CertifiedKey::new(chain, private)))
    }

    fn unusable_key_error(&self, leaf: &Certificate<'_>) -> TlsError {
        let reason = format!(
            "the key must match the certificate, whose algorithm is {}, and be RSA (2048 to 4096 bits, not \
             RSA-PSS), P-256, P-384 or Ed25519",
            leaf.describe_key_algorithm()
        );
        let advice = format!(
            "create another key and a request for its certificate, and have your CA sign new.csr: openssl \
             genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out new.key && openssl x509 -x509toreq \
             -copy_extensions copy -in {} -key new.key -out new.csr",
            self.certificate.shell_path()
        );
        self.key.error(&reason, &advice)
    }
}

/// Appends the certificate's public key to an elliptic curve key. That field is optional (RFC 5915, section
/// 3), and Java's keytool omits it. `ring` requires the field, and checks it against the private number.
fn with_public_part(key: &PrivateKeyDer<'_>, leaf: &Certificate<'_>) -> Option<PrivateKeyDer<'static>> {
    let ec_key = match key {
        PrivateKeyDer::Pkcs8(_) => PrivateKeyInfoRef::try_from(key.secret_der()).ok()?.private_key.as_bytes(),
        _ => key.secret_der(),
    };
    let value = BitStringRef::from_bytes(leaf.key_bytes()?).ok()?;
    let public = ContextSpecific { tag_number: TagNumber(1), tag_mode: TagMode::Explicit, value };
    let mut fields = AnyRef::from_der(ec_key).ok()?.value().to_vec();
    fields.extend(public.to_der().ok()?);
    Some(PrivateKeyDer::Sec1(AnyRef::new(Tag::Sequence, &fields).ok()?.to_der().ok()?.into()))
}
