//! Certificate verification. A peer is trusted if its certificate chains to a configured CA or is itself one
//! of the configured certificates, and if it passes the [`NameCheck`]. X.509 version 1 certificates, and
//! certificates with `CA:TRUE`, are accepted if a configured CA without name constraints signed them
//! directly.

use super::authority::{Authority, ConfiguredCa, Peer, Refusal};
use super::names::NameCheck;
use super::x509::Certificate;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use std::cmp::Ordering;
use std::sync::Arc;
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};

/// The certificates from `tls-ca-cert-file` and `tls-ca-cert-dir`.
#[derive(Clone, Debug)]
pub(super) struct TrustStore {
    /// The certificates that may sign others.
    authorities: Arc<Vec<Authority>>,
    /// All configured certificates. A peer that presents one of them is trusted directly.
    certificates: Arc<Vec<CertificateDer<'static>>>,
    algorithms: WebPkiSupportedAlgorithms,
    names: NameCheck,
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
        let mut cas = Vec::new();
        for (i, der) in certificates.iter().enumerate() {
            let mut store = RootCertStore::empty();
            store.add(der.clone()).map_err(|error| (i, error))?;
            let parsed = Certificate::parse(der).filter(Certificate::is_ca).zip(store.roots.pop());
            cas.extend(parsed.map(|(certificate, anchor)| ConfiguredCa { certificate, anchor }));
        }
        let authorities = cas.iter().filter_map(|ca| Authority::new(ca, &cas, algorithms)).collect();
        Ok(TrustStore {
            authorities: Arc::new(authorities),
            certificates: Arc::new(certificates),
            algorithms,
            names: NameCheck::Off,
        })
    }

    /// Returns a store that trusts only the certificates that also pass `names`.
    pub(super) fn with_names(&self, names: NameCheck) -> TrustStore {
        TrustStore { names, ..self.clone() }
    }

    /// Appends the configured intermediate CAs that lead from `chain` toward a root, as OpenSSL does. A peer
    /// has no use for the root itself.
    pub(super) fn complete_chain(&self, chain: &mut Vec<CertificateDer<'static>>) {
        while let Some(issuer) = chain.last().and_then(|last| self.intermediate_above(last)) {
            if chain.contains(issuer) {
                return;
            }
            chain.push(issuer.clone());
        }
    }

    fn intermediate_above(&self, signed: &CertificateDer<'_>) -> Option<&CertificateDer<'static>> {
        let signed = Certificate::parse(signed).filter(|signed| signed.issuer != signed.subject)?;
        let now_s = aikv_sys::clock::wall_seconds().unsigned_abs();
        let all = self.certificates.iter().filter_map(|der| Some((der, Certificate::parse(der)?)));
        let issuers = all.filter(|(_, ca)| {
            ca.subject == signed.issuer && ca.is_ca() && ca.validity.compare(now_s).is_eq()
        });
        // The signature only decides among CAs of one name, because peers may support more algorithms.
        let (der, issuer) = issuers.max_by_key(|(_, ca)| ca.has_signed(&signed, self.algorithms.all))?;
        (issuer.issuer != issuer.subject).then_some(der)
    }

    fn valid_authorities(&self, now: UnixTime) -> impl Iterator<Item = &Authority> {
        self.authorities.iter().filter(move |authority| authority.is_valid_at(now.as_secs()))
    }

    /// Returns the certificates of the peer that can be intermediates. WebPKI ignores their key usage. Many
    /// peers also send duplicates or a copy of a configured CA, which must not use up a path length.
    fn possible_signers<'a>(&self, peer: &Peer<'a>, now: UnixTime) -> Vec<CertificateDer<'a>> {
        let mut signers = Vec::new();
        for der in peer.intermediates {
            let is_new_ca =
                |ca: Certificate<'_>| ca.is_ca() && !self.valid_authorities(now).any(|it| it.is(&ca));
            if der != peer.leaf && !signers.contains(der) && Certificate::parse(der).is_some_and(is_new_ca) {
                signers.push(der.clone());
            }
        }
        signers
    }

    /// Accepts a peer that any CA accepts with `webpki`; see [`Authority::verify_chain`].
    fn verify(
        &self,
        peer: &Peer<'_>,
        now: UnixTime,
        webpki: impl Fn(RootCertStore, &[CertificateDer<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let intermediates = self.possible_signers(peer, now);
        let peer = Peer { intermediates: &intermediates, ..*peer };
        let chain = [peer.leaf].into_iter().chain(peer.intermediates);
        let chain: Vec<_> = chain.filter_map(|der| Certificate::parse(der)).collect();
        let mut rejection = CertificateError::UnknownIssuer.into();
        for ca in self.valid_authorities(now).filter(|ca| chain.iter().any(|it| ca.is_named_as_issuer(it))) {
            match ca.verify_chain(&peer, &webpki) {
                Ok(()) => return Ok(()),
                Err(error) => rejection = error,
            }
        }
        self.verify_fallback(&peer, now, rejection)
    }

    /// Returns the subjects of all configured certificates. The server sends these subjects to a client to
    /// help it choose its certificate.
    fn subjects(&self) -> Vec<DistinguishedName> {
        let mut all = RootCertStore::empty();
        all.add_parsable_certificates(self.certificates.iter().cloned());
        all.subjects()
    }

    /// Accepts the certificates that rustls rejects and OpenSSL accepts: one that is itself in the store, and
    /// those of [`TrustStore::verify_unusual_leaf`]. `rejection` is the error that rustls reported.
    fn verify_fallback(&self, peer: &Peer<'_>, now: UnixTime, rejection: Error) -> Result<(), Error> {
        let Some(certificate) = Certificate::parse(peer.leaf) else { return Err(rejection) };
        if !self.certificates.contains(peer.leaf) {
            // `ParsedCertificate` rejects unknown critical extensions.
            let has_ca_flag =
                certificate.has_ca_flag() == Ok(true) && ParsedCertificate::try_from(peer.leaf).is_ok();
            if !certificate.is_v1 && !has_ca_flag {
                return Err(rejection);
            }
            self.verify_unusual_leaf(peer, &certificate, now)?;
        }
        match certificate.validity.compare(now.as_secs()) {
            Ordering::Less => Err(CertificateError::NotValidYet.into()),
            Ordering::Equal => Ok(()),
            Ordering::Greater => Err(CertificateError::Expired.into()),
        }
    }

    /// Checks that a configured CA has directly signed a certificate that is version 1 or has `CA:TRUE`, and
    /// that the certificate fits the peer's role.
    fn verify_unusual_leaf(
        &self,
        peer: &Peer<'_>,
        certificate: &Certificate<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        match self.valid_authorities(now).find(|ca| ca.has_signed(certificate, self.algorithms)) {
            None if peer.intermediates.is_empty() => Err(CertificateError::UnknownIssuer.into()),
            Some(ca) if !ca.has_name_constraints() => match certificate.is_usable_for(peer.purpose) {
                Ok(true) => ca.check_purpose(peer.purpose),
                _ => Err(CertificateError::InvalidPurpose.into()),
            },
            _ => {
                Err(Refusal::UnusualLeaf(if certificate.is_v1 { "is version 1" } else { "has CA:TRUE" })
                    .into())
            }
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
        let peer = Peer { leaf: certificate, intermediates, purpose: ID_KP_CLIENT_AUTH };
        let checked = self.trust.verify(&peer, now, |roots, intermediates| {
            let verifier =
                WebPkiClientVerifier::builder_with_provider(roots.into(), self.provider.clone()).build();
            verifier.expect("there is a root").verify_client_cert(certificate, intermediates, now).map(drop)
        });
        checked
            .and_then(|()| self.trust.names.verify(certificate, None))
            .map(|()| ClientCertVerified::assertion())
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
pub(super) struct ServerVerifier {
    trust: TrustStore,
    check: ServerCheck,
}

/// Whether a client verifies the certificate of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerCheck {
    /// The certificate must come from a trusted CA.
    Verify,
    /// Any certificate is accepted, as with `redis-cli --insecure`.
    Skip,
}

impl ServerVerifier {
    pub(super) fn new(trust: TrustStore) -> ServerVerifier {
        ServerVerifier { trust, check: ServerCheck::Verify }
    }

    /// Creates a verifier that checks only the signatures of the handshake.
    pub(super) fn insecure(algorithms: WebPkiSupportedAlgorithms) -> ServerVerifier {
        let (authorities, certificates) = Default::default();
        let trust = TrustStore { authorities, certificates, algorithms, names: NameCheck::Off };
        ServerVerifier { trust, check: ServerCheck::Skip }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.check == ServerCheck::Skip {
            return Ok(ServerCertVerified::assertion());
        }
        let peer = Peer { leaf: certificate, intermediates, purpose: ID_KP_SERVER_AUTH };
        let checked = self.trust.verify(&peer, now, |roots, intermediates| {
            let (parsed, algorithms) = (ParsedCertificate::try_from(certificate)?, self.trust.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, algorithms)
        });
        checked.and_then(|()| self.trust.names.verify(certificate, Some(name)))?;
        Ok(ServerCertVerified::assertion())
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

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose,
        GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
    };
    use std::time::Duration;

    type Change = fn(&mut CertificateParams);

    /// A certificate with `CA:TRUE`, and the means to sign others with it.
    struct Issued {
        der: CertificateDer<'static>,
        issuer: Issuer<'static, KeyPair>,
    }

    fn issue(name: &str, parent: Option<&Issued>, change: Change) -> Issued {
        issue_with_key(name, KeyPair::generate().unwrap(), parent, change)
    }

    fn issue_with_key(name: &str, key: KeyPair, parent: Option<&Issued>, change: Change) -> Issued {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let signed = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Issued { der: signed.unwrap().der().clone(), issuer: Issuer::new(params, key) }
    }

    /// Returns the messages for `chain` as a server and as a client. A message is empty if `ca` is satisfied.
    fn refusals(ca: &Issued, chain: &[&Issued]) -> [String; 2] {
        refusals_of_store(&[ca], &certificates_of(chain))
    }

    fn certificates_of(issued: &[&Issued]) -> Vec<CertificateDer<'static>> {
        issued.iter().map(|issued| issued.der.clone()).collect()
    }

    fn refusals_of_store(cas: &[&Issued], chain: &[CertificateDer<'_>]) -> [String; 2] {
        let provider = Arc::new(crate::ciphers::provider("", "").unwrap());
        let trust =
            TrustStore::new(certificates_of(cas), provider.signature_verification_algorithms).unwrap();
        let (leaf, rest) = chain.split_first().unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
        let name = ServerName::try_from("host").unwrap();
        let server = ServerVerifier::new(trust.clone()).verify_server_cert(leaf, rest, &name, &[], now).err();
        let client = ClientVerifier::new(trust, &provider, true).verify_client_cert(leaf, rest, now).err();
        let describe = |error| crate::describe_error(&std::io::Error::other::<Error>(error));
        [server, client].map(|error| error.map(describe).unwrap_or_default())
    }

    #[track_caller]
    fn assert_refused(ca: &Issued, chain: &[&Issued], cause: &str) {
        let messages = refusals(ca, chain);
        assert!(messages.iter().all(|text| text.contains(cause)), "{messages:?}");
    }

    fn constrain_names(params: &mut CertificateParams) {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example".to_owned())];
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: vec![] });
    }

    fn ordinary(params: &mut CertificateParams) {
        params.is_ca = IsCa::ExplicitNoCa;
    }

    #[test]
    fn path_length_of_a_configured_ca_applies_to_all_cas_below_it() {
        let root = issue("root", None, |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)));
        let first = issue("first", Some(&root), |_| ());
        let second = issue("second", Some(&first), |_| ());
        let [near, far] = [&first, &second].map(|ca| issue("leaf", Some(ca), ordinary));
        assert_eq!(refusals(&root, &[&near, &root, &first]), ["", ""]);
        assert_refused(&root, &[&far, &second, &first], "pathlen");
        for store in [&[&root, &first][..], &[&root, &first, &second]] {
            assert_eq!(refusals_of_store(store, &certificates_of(&[&near])), ["", ""]);
            assert!(!refusals_of_store(store, &certificates_of(&[&far, &second])).contains(&String::new()));
        }
    }

    #[test]
    fn name_constraints_of_a_configured_ca_apply_to_all_cas_below_it() {
        let root = issue("root", None, constrain_names);
        let middle = issue("middle", Some(&root), |_| ());
        fn named(params: &mut CertificateParams, name: &str) {
            ordinary(params);
            params.subject_alt_names.push(rcgen::SanType::DnsName(name.try_into().unwrap()));
        }
        let cases: [(&str, Change, bool); 4] = [
            ("app", ordinary, true),
            ("app.example", |params| named(params, "app.example"), true),
            ("app.other", |params| named(params, "app.other"), false),
            ("app.other", ordinary, false),
        ];
        for (name, change, is_accepted) in cases {
            let chain = certificates_of(&[&issue(name, Some(&middle), change), &middle]);
            for store in [&[&root][..], &[&root, &middle]] {
                assert_eq!(
                    refusals_of_store(store, &chain).map(|text| text.is_empty()),
                    [is_accepted; 2],
                    "{name}"
                );
            }
        }
    }

    #[test]
    fn intermediate_needs_the_key_usage_for_signing_certificates() {
        let root = issue("root", None, |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)));
        let signer = issue("signer", Some(&root), |_| ());
        let leaf = issue("leaf", Some(&signer), ordinary);
        assert_eq!(refusals(&root, &[&leaf, &leaf, &root, &signer, &signer]), ["", ""]);
        let user =
            issue("user", Some(&root), |params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature]);
        assert_refused(&root, &[&issue("admin", Some(&user), ordinary), &user], "not signed by a CA");
    }

    #[test]
    fn email_address_in_the_subject_is_refused_only_under_email_constraints() {
        fn with_email(params: &mut CertificateParams) {
            ordinary(params);
            params
                .distinguished_name
                .push(DnType::CustomDnType(vec![1, 2, 840, 113_549, 1, 9, 1]), "a@other");
        }
        let ca = issue("ca", None, constrain_names);
        assert_eq!(refusals(&ca, &[&issue("Jane Q. Doe", Some(&ca), with_email)]), ["", ""]);
        let ca = issue("ca", None, |params| {
            let permitted_subtrees = vec![GeneralSubtree::Rfc822Name("example".to_owned())];
            params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: vec![] });
        });
        assert_refused(&ca, &[&issue("leaf", Some(&ca), with_email)], "email address");
    }

    #[test]
    fn version_1_leaf_is_refused_under_name_constraints() {
        use crate::tests::{CA_KEY, V1_CERT};
        use rustls::pki_types::pem::PemObject;
        let leaf = [CertificateDer::from_pem_slice(V1_CERT.as_bytes()).unwrap()];
        let ca = |change| {
            let key = rustls::pki_types::PrivatePkcs8KeyDer::from_pem_slice(CA_KEY.as_bytes()).unwrap();
            issue_with_key("Old authority", KeyPair::try_from(&key).unwrap(), None, change)
        };
        assert_eq!(refusals_of_store(&[&ca(|_| ())], &leaf), ["", ""]);
        assert!(
            refusals_of_store(&[&ca(constrain_names)], &leaf).iter().all(|text| text.contains("version 1"))
        );
    }

    #[test]
    fn extended_key_usage_of_a_configured_ca_applies() {
        let ca = issue("ca", None, |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
        });
        for leaf in [issue("leaf", Some(&ca), ordinary), issue("leaf", Some(&ca), |_| ())] {
            let [as_server, as_client] = refusals(&ca, &[&leaf]);
            assert!(as_server.is_empty() && as_client.contains("configured CA"), "{as_server}; {as_client}");
        }
    }

    #[test]
    fn leaf_with_ca_flag_needs_the_direct_signature_of_a_configured_ca() {
        let ca = issue("ca", None, |_| ());
        let leaf = issue("leaf", Some(&ca), |_| ());
        assert_eq!(refusals(&ca, &[&leaf]), ["", ""]);
        assert_refused(&issue("ca", None, |_| ()), &[&leaf], "not signed by a CA");
        assert_refused(&ca, &[&issue("below", Some(&leaf), |_| ()), &leaf], "has CA:TRUE");
        let constrained = issue("ca", None, constrain_names);
        assert_refused(&constrained, &[&issue("leaf", Some(&constrained), |_| ())], "name constraints");
    }

    #[test]
    fn name_of_a_configured_certificate_is_not_trusted_with_another_key() {
        let [ca, impostor] = [(); 2].map(|()| issue("ca", None, |_| ()));
        assert_eq!(refusals(&ca, &[&ca]), ["", ""]);
        for leaf in [&impostor, &issue("leaf", Some(&impostor), ordinary)] {
            assert!(!refusals(&ca, &[leaf]).contains(&String::new()));
        }
    }

    #[test]
    fn leaf_with_ca_flag_must_be_current_and_fit_its_role() {
        let ca = issue("ca", None, |_| ());
        let leaf = |change: Change| issue("leaf", Some(&ca), change);
        assert_refused(
            &ca,
            &[&leaf(|params| params.not_after = rcgen::date_time_ymd(2000, 1, 1))],
            "expired",
        );
        assert_refused(
            &ca,
            &[&leaf(|params| params.key_usages = vec![KeyUsagePurpose::KeyCertSign])],
            "key usage",
        );
        let server = leaf(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
        let [as_server, as_client] = refusals(&ca, &[&server]);
        assert!(as_server.is_empty() && as_client.contains("openssl x509"), "{as_server}; {as_client}");
        let critical = leaf(|params| {
            params.custom_extensions.push(CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]));
            params.custom_extensions[0].set_criticality(true);
        });
        assert_refused(&ca, &[&critical], "invalid peer certificate");
    }
}
