//! A minimal DER and X.509 parser for what rustls does not expose: a certificate's common name, its raw
//! public key, and the fields needed to verify version 1 certificates, which rustls cannot parse. `openssl
//! x509 -req` produces those, and many Redis deployments use them. All input is untrusted, and trust
//! decisions are made in `tls::verify`.

use aikv_sys::util::text::UtcTime;
use rustls::pki_types::SignatureVerificationAlgorithm;

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const OBJECT_ID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const VERSION: u8 = 0xa0;
const ISSUER_ID: u8 = 0x81;
const SUBJECT_ID: u8 = 0x82;
const EXTENSIONS: u8 = 0xa3;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
/// Tags of the ASCII and UTF-8 string types: UTF8String, PrintableString, T61String and IA5String.
const STRING_TAGS: [u8; 4] = [0x0c, 0x13, 0x14, 0x16];
/// The object identifier 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
/// The object identifiers 2.5.29.19 and 2.5.29.15.
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x13];
const KEY_USAGE: &[u8] = &[0x55, 0x1d, 0x0f];
/// The `keyCertSign` bit in the first byte of the key usage extension.
const KEY_CERT_SIGN: u8 = 0x04;

/// A cursor over a sequence of DER elements (tag, length, value).
#[derive(Clone, Copy)]
struct DerReader<'a>(&'a [u8]);

impl<'a> DerReader<'a> {
    /// Consumes the next element if it has `tag`, and returns its complete encoding and its value. Otherwise
    /// returns `None` without advancing.
    fn next(&mut self, tag: u8) -> Option<(&'a [u8], &'a [u8])> {
        let (found, length) = (*self.0.first()?, *self.0.get(1)?);
        let (head, length) = match length {
            0..=0x7f => (2, usize::from(length)),
            // Long form, with up to four length bytes. No certificate needs more.
            0x81..=0x84 => {
                let digits = usize::from(length - 0x80);
                let length =
                    self.0.get(2..2 + digits)?.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
                (2 + digits, length)
            }
            _ => return None,
        };
        let encoded = self.0.get(..head.checked_add(length)?).filter(|_| found == tag)?;
        self.0 = &self.0[encoded.len()..];
        Some((encoded, &encoded[head..]))
    }

    /// Consumes the next element if it has `tag`, and returns its value.
    fn value(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.next(tag).map(|(_, value)| value)
    }
}

/// The fields of an X.509 certificate, borrowed from its DER encoding.
pub struct Certificate<'a> {
    /// True for a version 1 certificate, which has no extensions to restrict its use.
    pub is_v1: bool,
    pub issuer: &'a [u8],
    pub subject: &'a [u8],
    /// The complete DER encoding of `SubjectPublicKeyInfo`.
    pub key: &'a [u8],
    /// The encoded `TBSCertificate`, which the signature covers.
    tbs: &'a [u8],
    signature_algorithm: &'a [u8],
    signature: &'a [u8],
    pub validity: Validity,
    /// The elements after the public key: the unique IDs and the extensions.
    rest: DerReader<'a>,
}

/// A validity period. Both bounds are inclusive and stored as the decimal number `YYYYMMDDHHMMSS` in UTC.
#[derive(Debug)]
pub struct Validity {
    not_before: u64,
    not_after: u64,
}

impl Validity {
    /// Compares a Unix time in seconds with the period: `Less` if before, `Equal` if within and `Greater` if
    /// after.
    pub fn compare(&self, seconds: u64) -> std::cmp::Ordering {
        let UtcTime { year, month, day, hour, minute, second, .. } =
            UtcTime::from_unix_ms(i64::try_from(seconds).unwrap_or(0).saturating_mul(1000));
        let digits = [month, day, hour, minute, second].map(u64::from);
        let now = digits.into_iter().fold(year as u64, |all, two| all * 100 + two);
        match () {
            () if now < self.not_before => std::cmp::Ordering::Less,
            () if now > self.not_after => std::cmp::Ordering::Greater,
            () => std::cmp::Ordering::Equal,
        }
    }
}

impl<'a> Certificate<'a> {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    pub fn parse(der: &'a [u8]) -> Option<Certificate<'a>> {
        let mut outer = DerReader(DerReader(der).value(SEQUENCE)?);
        let (tbs, body) = outer.next(SEQUENCE)?;
        let signature_algorithm = outer.value(SEQUENCE)?;
        let signature = bits(outer.value(BIT_STRING)?)?;
        let mut body = DerReader(body);
        let is_v1 = body.value(VERSION).is_none();
        let _serial = body.value(INTEGER)?;
        let _signature_algorithm = body.value(SEQUENCE)?;
        let issuer = body.value(SEQUENCE)?;
        let mut times = DerReader(body.value(SEQUENCE)?);
        let (not_before, not_after) = (parse_time(&mut times)?, parse_time(&mut times)?);
        let subject = body.value(SEQUENCE)?;
        let (key, _) = body.next(SEQUENCE)?;
        let (validity, rest) = (Validity { not_before, not_after }, body);
        Some(Certificate { is_v1, issuer, subject, key, tbs, signature_algorithm, signature, validity, rest })
    }

    /// Returns the subject's first common name. Returns `None` if the name is not UTF-8 or contains a NUL
    /// byte, because C code would read a different name.
    pub fn common_name(&self) -> Option<&'a [u8]> {
        let mut names = DerReader(self.subject);
        while let Some(set) = names.value(SET) {
            let mut pair = DerReader(DerReader(set).value(SEQUENCE)?);
            if pair.value(OBJECT_ID)? == COMMON_NAME {
                let text = STRING_TAGS.iter().find_map(|tag| pair.value(*tag))?;
                return (!text.contains(&0) && std::str::from_utf8(text).is_ok()).then_some(text);
            }
        }
        None
    }

    /// Returns true if this certificate may sign others. A version 1 certificate has no basic constraints, so
    /// it qualifies if it is self-issued.
    pub fn is_ca(&self) -> bool {
        if self.is_v1 {
            return self.issuer == self.subject;
        }
        let (mut has_ca_flag, mut signs) = (false, true);
        let mut rest = self.rest;
        let _ids = (rest.value(ISSUER_ID), rest.value(SUBJECT_ID));
        let all = rest.value(EXTENSIONS).and_then(|all| DerReader(all).value(SEQUENCE));
        let mut extensions = DerReader(all.unwrap_or_default());
        while let Some(extension) = extensions.value(SEQUENCE) {
            let mut extension = DerReader(extension);
            let (kind, _critical, value) =
                (extension.value(OBJECT_ID), extension.value(BOOLEAN), extension.value(OCTET_STRING));
            let mut value = DerReader(value.unwrap_or_default());
            if kind == Some(BASIC_CONSTRAINTS) {
                let ca_flag = value.value(SEQUENCE).and_then(|all| DerReader(all).value(BOOLEAN));
                has_ca_flag = ca_flag.is_some_and(|byte| byte != [0]);
            } else if kind == Some(KEY_USAGE) {
                let uses = value.value(BIT_STRING).and_then(|bits| bits.get(1).copied());
                signs = uses.is_some_and(|uses| uses & KEY_CERT_SIGN != 0);
            }
        }
        has_ca_flag && signs
    }

    /// Returns true if this certificate's signature verifies with `key`, the contents of a
    /// `SubjectPublicKeyInfo` without the outer tag.
    pub fn is_signed_by(&self, key: &[u8], algorithms: &[&dyn SignatureVerificationAlgorithm]) -> bool {
        let signs = |a: &&&dyn SignatureVerificationAlgorithm| {
            a.signature_alg_id().as_ref() == self.signature_algorithm
        };
        algorithms.iter().filter(signs).any(|algorithm| verify(*algorithm, key, self.tbs, self.signature))
    }

    /// Returns true if `signature` over `message` verifies with this certificate's key under any of
    /// `algorithms`.
    pub fn verifies_signature(
        &self,
        message: &[u8],
        signature: &[u8],
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> bool {
        let key = DerReader(self.key).value(SEQUENCE).unwrap_or_default();
        algorithms.iter().any(|algorithm| verify(*algorithm, key, message, signature))
    }
}

fn verify(
    algorithm: &dyn SignatureVerificationAlgorithm,
    key: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let mut key = DerReader(key);
    let (Some(kind), Some(key)) = (key.value(SEQUENCE), key.value(BIT_STRING).and_then(bits)) else {
        return false;
    };
    algorithm.public_key_alg_id().as_ref() == kind
        && algorithm.verify_signature(key, message, signature).is_ok()
}

/// Returns the bytes of a BIT STRING value, or `None` if it has unused bits.
fn bits(value: &[u8]) -> Option<&[u8]> {
    value.strip_prefix(&[0])
}

/// Parses a UTCTime or GeneralizedTime as the decimal number `YYYYMMDDHHMMSS`.
fn parse_time(times: &mut DerReader<'_>) -> Option<u64> {
    const TWELVE_DIGITS: u64 = 1_000_000_000_000;
    let digits = |value: &[u8], count: usize| {
        let digits = value.get(..count).filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
        Some(digits.iter().fold(0, |all, digit| all * 10 + u64::from(digit - b'0')))
    };
    match times.value(UTC_TIME) {
        Some(value) => {
            let short = digits(value, 12)?;
            let century = if short / (TWELVE_DIGITS / 100) < 50 { 20 } else { 19 };
            Some(century * TWELVE_DIGITS + short)
        }
        None => digits(times.value(GENERALIZED_TIME)?, 14),
    }
}
