//! Tests of unusual certificates that must be accepted. [`crate::tests`] covers version 1 certificates.

use super::*;
use rcgen::{
    CertificateParams, CustomExtension, DistinguishedName, DnType, DnValue, IsCa, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};

/// Returns a self-signed certificate with the parameters that `configure` sets.
fn generate(configure: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
    let mut params = CertificateParams::default();
    configure(&mut params);
    params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
}

fn is_self_signed(encoded: &[u8]) -> bool {
    let algorithms = crate::ciphers::provider("", "").unwrap().signature_verification_algorithms.all;
    Certificate::parse(encoded).is_some_and(|certificate| {
        certificate.is_signed_by(AnyRef::from_der(certificate.key).unwrap().value(), algorithms)
    })
}

#[test]
fn long_and_negative_serial_numbers_are_accepted() {
    let serial = [0x7f; 32];
    let mut encoded = generate(|params| params.serial_number = Some(serial.to_vec().into()));
    assert!(is_self_signed(&encoded));
    let start = encoded.windows(serial.len()).position(|window| window == serial).unwrap();
    encoded[start] = 0x80;
    assert!(Certificate::parse(&encoded).is_some());
    assert!(!is_self_signed(&encoded), "the signature covers the serial number");
}

#[test]
fn validity_may_start_before_1970_and_end_after_2049() {
    let compare = |first_year, last_year, seconds| {
        let encoded = generate(|params| {
            params.not_before = date_time_ymd(first_year, 1, 1);
            params.not_after = date_time_ymd(last_year, 1, 1);
        });
        assert!(is_self_signed(&encoded));
        Certificate::parse(&encoded).unwrap().validity.compare(seconds)
    };
    for first_year in [1, 1949, 1950, 1969, 1970] {
        assert_eq!(compare(first_year, 9999, 0), Ordering::Equal, "{first_year}");
    }
    assert_eq!(compare(1950, 1969, 0), Ordering::Greater);
    const START_OF_2050: u64 = 2_524_608_000;
    assert_eq!(compare(2050, 2050, START_OF_2050 - 1), Ordering::Less);
    assert_eq!(compare(2050, 2050, START_OF_2050), Ordering::Equal);
    assert_eq!(compare(2050, 2050, START_OF_2050 + 1), Ordering::Greater);
}

#[test]
fn common_name_is_read_from_all_utf8_compatible_string_types() {
    let common_name = |name: DnValue| {
        let encoded = generate(|params| {
            params.distinguished_name = DistinguishedName::new();
            // The string type of the organization name must not affect how the common name is read.
            let organization = DnValue::UniversalString("Test".try_into().unwrap());
            params.distinguished_name.push(DnType::OrganizationName, organization);
            params.distinguished_name.push(DnType::CommonName, name);
        });
        Certificate::parse(&encoded).unwrap().common_name().map(<[u8]>::to_vec)
    };
    for name in [
        DnValue::Utf8String("alice".to_owned()),
        DnValue::PrintableString("alice".try_into().unwrap()),
        DnValue::TeletexString("alice".try_into().unwrap()),
        DnValue::Ia5String("alice".try_into().unwrap()),
    ] {
        assert_eq!(common_name(name).unwrap(), b"alice");
    }
    assert_eq!(common_name(DnValue::Utf8String("alice\0bob".to_owned())), None);
    assert_eq!(common_name(DnValue::BmpString("alice".try_into().unwrap())), None);
}

#[test]
fn ca_needs_basic_constraints_and_matching_key_usage() {
    let is_ca = |constraints: IsCa, usages: &[KeyUsagePurpose]| {
        let encoded = generate(|params| {
            params.is_ca = constraints;
            params.key_usages = usages.to_vec();
        });
        Certificate::parse(&encoded).unwrap().is_ca()
    };
    let ca = || IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    assert!(is_ca(ca(), &[]));
    assert!(is_ca(ca(), &[KeyUsagePurpose::KeyCertSign]));
    assert!(!is_ca(ca(), &[KeyUsagePurpose::DigitalSignature]));
    assert!(!is_ca(IsCa::NoCa, &[]));
    assert!(!is_ca(IsCa::ExplicitNoCa, &[KeyUsagePurpose::KeyCertSign]));
}

#[test]
fn ca_may_have_large_path_length_and_unknown_extensions() {
    // SEQUENCE { TRUE, 2147483647 }
    let constraints = b"\x30\x09\x01\x01\xff\x02\x04\x7f\xff\xff\xff".to_vec();
    let encoded = generate(|params| {
        params.custom_extensions = vec![
            CustomExtension::from_oid_content(&[2, 25, u64::MAX], vec![5, 0]),
            CustomExtension::from_oid_content(&[2, 5, 29, 19], constraints),
        ];
    });
    assert!(Certificate::parse(&encoded).unwrap().is_ca());
}

#[test]
fn truncated_and_corrupted_certificates_do_not_panic() {
    let encoded = generate(|params| params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained));
    for index in 0..encoded.len() {
        assert!(Certificate::parse(&encoded[..index]).is_none(), "{index}");
        let mut corrupted = encoded.clone();
        corrupted[index] ^= 0x81;
        if let Some(certificate) = Certificate::parse(&corrupted) {
            let _ = (certificate.common_name(), certificate.is_ca());
        }
    }
}
