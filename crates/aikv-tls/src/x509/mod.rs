//! Reads the parts of an X.509 certificate that rustls does not expose: the common name, the raw public key,
//! and the fields needed to verify version 1 certificates, which rustls cannot parse. `openssl x509 -req`
//! produces version 1 certificates, and many Redis deployments use them. All input is untrusted, and trust
//! decisions are made in [`super::verify`].
//!
//! The `x509-cert` crate does the decoding, one field at a time. The crate's own `Certificate` type is not
//! used, because that type does not keep the signed bytes. That type also rejects some certificates that are
//! in real use, such as those with a time before 1970. Fields that the server does not need are skipped
//! without being interpreted.

#[cfg(test)]
mod tests;

use rustls::pki_types::SignatureVerificationAlgorithm;
use std::cmp::Ordering;
use x509_cert::Version;
use x509_cert::der::asn1::{AnyRef, BitStringRef, SequenceRef};
use x509_cert::der::oid::db::DB;
use x509_cert::der::oid::db::rfc3280::EMAIL_ADDRESS;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{self, Decode, Reader, SliceReader, Tag, TagMode, TagNumber, Tagged};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName};
use x509_cert::time::Time;

/// The string types that are accepted for a common name. All of them encode ASCII characters the same way as
/// UTF-8.
const STRING_TAGS: [Tag; 4] = [Tag::Utf8String, Tag::PrintableString, Tag::TeletexString, Tag::Ia5String];

/// The tags of a DNS name and of a URI among the subject alternative names.
const DNS_NAME: TagNumber = TagNumber(2);
const URI: TagNumber = TagNumber(6);

/// The fields of an X.509 certificate (RFC 5280, section 4.1), borrowed from its DER encoding.
pub(super) struct Certificate<'a> {
    /// True for a version 1 certificate, which has no extensions to restrict its use.
    pub(crate) is_v1: bool,
    /// The issuer's name, without the outer tag.
    pub(crate) issuer: &'a [u8],
    pub(crate) subject: &'a [u8],
    /// The complete DER encoding of `SubjectPublicKeyInfo`.
    pub(crate) key: &'a [u8],
    pub(crate) validity: Validity,
    /// The original bytes of `TBSCertificate`, which the signature covers.
    tbs: &'a [u8],
    signature_algorithm: &'a [u8],
    signature: &'a [u8],
    /// The fields after the public key: the unique IDs and the extensions.
    optional_fields: SliceReader<'a>,
}

/// A set of kinds of names.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NameKinds {
    has_dns: bool,
    has_email: bool,
}

impl NameKinds {
    /// The kinds that are assumed for a certificate that cannot be read.
    pub(super) const ALL: NameKinds = NameKinds { has_dns: true, has_email: true };

    pub(super) fn intersects(self, other: NameKinds) -> bool {
        (self.has_dns && other.has_dns) || (self.has_email && other.has_email)
    }
}

/// A validity period in Unix seconds. Both bounds are inclusive, and -1 stands for any time before 1970.
#[derive(Clone, Copy, Debug)]
pub(super) struct Validity {
    not_before_s: i64,
    not_after_s: i64,
}

impl Validity {
    /// Returns the end of the period, as Unix time in seconds.
    pub(crate) fn not_after_s(&self) -> i64 {
        self.not_after_s
    }

    /// Compares a Unix time in seconds with the period: `Less` if before, `Equal` if within and `Greater` if
    /// after.
    pub(crate) fn compare(&self, seconds: u64) -> Ordering {
        let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
        if seconds < self.not_before_s {
            Ordering::Less
        } else if seconds > self.not_after_s {
            Ordering::Greater
        } else {
            Ordering::Equal
        }
    }
}

impl<'a> Certificate<'a> {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    pub(super) fn parse(encoded: &'a [u8]) -> Option<Certificate<'a>> {
        Certificate::decode(encoded).ok()
    }

    fn decode(encoded: &'a [u8]) -> der::Result<Certificate<'a>> {
        let mut outer = open_sequence(encoded)?;
        let tbs = outer.tlv_bytes()?;
        let signature_algorithm = read_sequence(&mut outer)?;
        let signature = read_bit_string(&mut outer)?;

        let mut fields = open_sequence(tbs)?;
        let is_v1 = fields.context_specific::<Version>(TagNumber(0), TagMode::Explicit)?.is_none();
        // The serial number may be negative or longer than RFC 5280 allows.
        fields.decode::<AnyRef<'_>>()?.tag().assert_eq(Tag::Integer)?;
        let _signature_algorithm = read_sequence(&mut fields)?;
        let issuer = read_sequence(&mut fields)?;
        let mut times = SliceReader::new(read_sequence(&mut fields)?)?;
        let validity = Validity { not_before_s: read_time(&mut times)?, not_after_s: read_time(&mut times)? };
        let subject = read_sequence(&mut fields)?;
        Tag::peek(&fields)?.assert_eq(Tag::Sequence)?;
        let key = fields.tlv_bytes()?;
        Ok(Certificate {
            is_v1,
            issuer,
            subject,
            key,
            validity,
            tbs,
            signature_algorithm,
            signature,
            optional_fields: fields,
        })
    }

    /// Returns the subject's first common name. Returns `None` if the name is not UTF-8. Also returns `None`
    /// if the name contains a NUL byte, because C code would stop there and read a different name. If a name
    /// component has several attributes, only the first is considered.
    pub(crate) fn common_name(&self) -> Option<&'a [u8]> {
        let mut components = SliceReader::new(self.subject).ok()?;
        loop {
            let component = components.decode::<AnyRef<'_>>().ok().filter(|set| set.tag() == Tag::Set)?;
            let mut attribute = open_sequence(component.value()).ok()?;
            if is_oid(attribute.decode().ok()?, COMMON_NAME) {
                let name = attribute.decode::<AnyRef<'_>>().ok()?;
                let text = name.value();
                let is_text = STRING_TAGS.contains(&name.tag()) && std::str::from_utf8(text).is_ok();
                return (is_text && !text.contains(&0)).then_some(text);
            }
        }
    }

    /// Returns the URIs among the subject alternative names, in order.
    pub(crate) fn uris(&self) -> der::Result<Vec<Vec<u8>>> {
        self.alternative_names(URI)
    }

    /// Returns the DNS names among the subject alternative names, or else the common name, in lowercase.
    pub(super) fn host_names(&self) -> der::Result<Vec<String>> {
        let mut names = self.alternative_names(DNS_NAME)?;
        if names.is_empty() {
            names.extend(self.common_name().map(<[u8]>::to_vec));
        }
        Ok(names.iter().map(|name| String::from_utf8_lossy(name).to_ascii_lowercase()).collect())
    }

    fn alternative_names(&self, number: TagNumber) -> der::Result<Vec<Vec<u8>>> {
        let tag = Tag::ContextSpecific { constructed: false, number };
        let mut found = Vec::new();
        let Some(value) = self.extension(SubjectAltName::OID)? else { return Ok(found) };
        let mut names = open_sequence(&value)?;
        while !names.is_finished() {
            let name = names.decode::<AnyRef<'_>>()?;
            found.extend((name.tag() == tag).then(|| name.value().to_vec()));
        }
        Ok(found)
    }

    /// Returns the kinds of names in the subject that OpenSSL checks against name constraints, which WebPKI
    /// never does: email addresses, and hostnames in a CN if there is no DNS name among the alternative
    /// names.
    pub(super) fn names_in_subject(&self) -> der::Result<NameKinds> {
        let (mut kinds, mut components) = (NameKinds::default(), SliceReader::new(self.subject)?);
        while !components.is_finished() {
            let mut attributes = SliceReader::new(components.decode::<AnyRef<'_>>()?.value())?;
            while !attributes.is_finished() {
                let mut attribute = open_sequence(attributes.tlv_bytes()?)?;
                let (kind, text) = (attribute.decode()?, attribute.decode::<AnyRef<'_>>()?.value());
                kinds.has_email |= is_oid(kind, EMAIL_ADDRESS);
                kinds.has_dns |= is_oid(kind, COMMON_NAME) && text.contains(&b'.') && !text.contains(&b' ');
            }
        }
        kinds.has_dns &= self.alternative_names(DNS_NAME)?.is_empty();
        Ok(kinds)
    }

    /// Returns the kinds of names that this CA constrains.
    pub(super) fn constrained_names(&self) -> der::Result<NameKinds> {
        let mut kinds = NameKinds::default();
        let Some(value) = self.extension(NameConstraints::OID)? else { return Ok(kinds) };
        let NameConstraints { permitted_subtrees, excluded_subtrees } = NameConstraints::from_der(&value)?;
        for subtree in [permitted_subtrees, excluded_subtrees].into_iter().flatten().flatten() {
            kinds.has_dns |= matches!(subtree.base, GeneralName::DnsName(_));
            kinds.has_email |= matches!(subtree.base, GeneralName::Rfc822Name(_));
        }
        Ok(kinds)
    }

    /// Returns the encoded value of the extension `oid`, if the certificate has it.
    fn extension(&self, oid: ObjectIdentifier) -> der::Result<Option<Vec<u8>>> {
        let mut extensions = self.extensions()?;
        while !extensions.is_finished() {
            let extension = extensions.tlv_bytes()?;
            if is_oid(open_sequence(extension)?.decode()?, oid) {
                return Ok(Some(Extension::from_der(extension)?.extn_value.as_bytes().to_vec()));
            }
        }
        Ok(None)
    }

    /// Returns a reader over the extensions. The reader is empty if the certificate has no extensions.
    fn extensions(&self) -> der::Result<SliceReader<'a>> {
        let mut fields = self.optional_fields.clone();
        for unique_id in [TagNumber(1), TagNumber(2)] {
            fields.context_specific::<BitStringRef<'_>>(unique_id, TagMode::Implicit)?;
        }
        let extensions = fields.context_specific::<&SequenceRef>(TagNumber(3), TagMode::Explicit)?;
        SliceReader::new(extensions.map(SequenceRef::as_bytes).unwrap_or_default())
    }

    /// Returns true if this certificate may sign others. A version 1 certificate has no basic constraints, so
    /// it qualifies if it is self-issued.
    pub(super) fn is_ca(&self) -> bool {
        if self.is_v1 { self.issuer == self.subject } else { self.has_ca_extensions().unwrap_or(false) }
    }

    /// Returns true if the basic constraints mark this certificate as a CA. If there is a key usage
    /// extension, it must also allow certificate signing.
    fn has_ca_extensions(&self) -> der::Result<bool> {
        Ok(self.has_ca_flag()? && self.key_usage()?.is_none_or(|usage| usage.key_cert_sign()))
    }

    /// Returns true if the basic constraints have `CA:TRUE`.
    pub(super) fn has_ca_flag(&self) -> der::Result<bool> {
        let Some(constraints) = self.extension(BasicConstraints::OID)? else { return Ok(false) };
        // Decode only the CA flag. The `BasicConstraints` type rejects a path length above 255, but Java's
        // keytool writes 2^31 - 1.
        Ok(open_sequence(&constraints)?.decode::<Option<bool>>()? == Some(true))
    }

    /// Returns how many intermediate CAs may follow this one in a chain, or `None` for any number.
    pub(super) fn path_length(&self) -> der::Result<Option<u64>> {
        let Some(constraints) = self.extension(BasicConstraints::OID)? else { return Ok(None) };
        let mut fields = open_sequence(&constraints)?;
        let _is_ca = fields.decode::<Option<bool>>()?;
        fields.decode()
    }

    fn key_usage(&self) -> der::Result<Option<KeyUsage>> {
        self.extension(KeyUsage::OID)?.map(|usage| KeyUsage::from_der(&usage)).transpose()
    }

    /// Returns true unless the key usage forbids signing a handshake, or the extended key usage omits
    /// `purpose`.
    pub(super) fn is_usable_for(&self, purpose: ObjectIdentifier) -> der::Result<bool> {
        Ok(self.key_usage()?.is_none_or(|usage| usage.digital_signature()) && self.has_purpose(purpose)?)
    }

    /// Returns true unless the extended key usage omits `purpose`.
    pub(super) fn has_purpose(&self, purpose: ObjectIdentifier) -> der::Result<bool> {
        let Some(purposes) = self.extension(ExtendedKeyUsage::OID)? else { return Ok(true) };
        Ok(ExtendedKeyUsage::from_der(&purposes)?.0.contains(&purpose))
    }

    /// Returns true if this certificate's signature verifies with `key`, the contents of a
    /// `SubjectPublicKeyInfo` without the outer tag.
    pub(crate) fn is_signed_by(
        &self,
        key: &[u8],
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> bool {
        let Ok(key) = SliceReader::new(key).and_then(PublicKey::read) else { return false };
        algorithms
            .iter()
            .filter(|algorithm| algorithm.signature_alg_id().as_ref() == self.signature_algorithm)
            .any(|algorithm| key.verifies(*algorithm, self.tbs, self.signature))
    }

    pub(super) fn has_signed(
        &self,
        signed: &Certificate<'_>,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> bool {
        AnyRef::from_der(self.key).is_ok_and(|key| signed.is_signed_by(key.value(), algorithms))
    }

    fn public_key(&self) -> Option<PublicKey<'a>> {
        open_sequence(self.key).and_then(PublicKey::read).ok()
    }

    /// Returns the public key without its algorithm.
    pub(super) fn key_bytes(&self) -> Option<&'a [u8]> {
        self.public_key().map(|key| key.bytes)
    }

    pub(super) fn describe_key_algorithm(&self) -> String {
        describe_algorithm(self.public_key().map(|key| key.algorithm).unwrap_or_default())
    }

    /// Returns true if `signature` over `message` verifies with this certificate's key under any of
    /// `algorithms`.
    pub(crate) fn verifies_signature(
        &self,
        message: &[u8],
        signature: &[u8],
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> bool {
        let Some(key) = self.public_key() else { return false };
        algorithms.iter().any(|algorithm| key.verifies(*algorithm, message, signature))
    }
}

/// The two fields of a `SubjectPublicKeyInfo`, in the form that rustls expects.
struct PublicKey<'a> {
    algorithm: &'a [u8],
    bytes: &'a [u8],
}

impl<'a> PublicKey<'a> {
    fn read(mut fields: SliceReader<'a>) -> der::Result<PublicKey<'a>> {
        Ok(PublicKey { algorithm: read_sequence(&mut fields)?, bytes: read_bit_string(&mut fields)? })
    }

    fn verifies(
        &self,
        algorithm: &dyn SignatureVerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        algorithm.public_key_alg_id().as_ref() == self.algorithm
            && algorithm.verify_signature(self.bytes, message, signature).is_ok()
    }
}

/// Names the algorithm and any curve in the contents of an `AlgorithmIdentifier`.
pub(super) fn describe_algorithm(identifier: &[u8]) -> String {
    let mut names = Vec::new();
    if let Ok(mut fields) = SliceReader::new(identifier) {
        while let Ok(oid) = fields.decode::<ObjectIdentifier>() {
            names.push(DB.by_oid(&oid).map_or_else(|| oid.to_string(), str::to_owned));
        }
    }
    if names.is_empty() { "unknown".to_owned() } else { names.join(" ") }
}

/// Returns a reader over the fields of the SEQUENCE at the start of `encoded`.
fn open_sequence(encoded: &[u8]) -> der::Result<SliceReader<'_>> {
    SliceReader::new(read_sequence(&mut SliceReader::new(encoded)?)?)
}

/// Reads a SEQUENCE and returns its contents.
fn read_sequence<'a>(reader: &mut SliceReader<'a>) -> der::Result<&'a [u8]> {
    reader.decode::<&SequenceRef>().map(SequenceRef::as_bytes)
}

/// Reads a BIT STRING that consists of whole bytes.
fn read_bit_string<'a>(reader: &mut SliceReader<'a>) -> der::Result<&'a [u8]> {
    reader.decode::<BitStringRef<'_>>()?.try_into()
}

/// Reads a time as Unix seconds. [`Time`] cannot represent years before 1970, so those return -1.
fn read_time(reader: &mut SliceReader<'_>) -> der::Result<i64> {
    let encoded = reader.tlv_bytes()?;
    let time = AnyRef::from_der(encoded)?;
    // Both formats start with the year. The two-digit years 50 to 99 mean 1950 to 1999.
    let is_before_1970 = match time.tag() {
        Tag::UtcTime => matches!(time.value(), [b'5' | b'6', ..]),
        Tag::GeneralizedTime => (b"0000".as_slice()..b"1970".as_slice()).contains(&time.value()),
        _ => false,
    };
    if is_before_1970 {
        return Ok(-1);
    }
    Ok(Time::from_der(encoded)?.to_unix_duration().as_secs() as i64)
}

/// Returns true if `value` encodes `oid`. Compares the raw bytes, because [`ObjectIdentifier`] cannot hold
/// every valid identifier.
fn is_oid(value: AnyRef<'_>, oid: ObjectIdentifier) -> bool {
    value.tag() == Tag::ObjectIdentifier && value.value() == oid.as_bytes()
}
