//! Translates `tls-protocols`, `tls-ciphers` and `tls-ciphersuites`, which use OpenSSL syntax as in Redis,
//! into rustls settings. Unsupported entries are skipped with a warning. Loading fails if a list contains
//! only unsupported entries.

use super::TlsError;
use aikv_sys::log;
use rustls::crypto::ring::{self, cipher_suite as suite, kx_group};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion, Tls12CipherSuite, version};
use std::sync::LazyLock;

/// A TLS 1.2 cipher suite: its OpenSSL name, the OpenSSL aliases that include it, and the rustls suite.
type NamedSuite = (&'static str, &'static [&'static str], SupportedCipherSuite);

/// OpenSSL aliases that match every supported suite. Aliases that match no supported suite are not listed.
/// Examples are `RSA`, which means RSA key exchange, and `COMPLEMENTOFALL`, which means no encryption.
const UNIVERSAL_ALIASES: [&str; 9] =
    ["ALL", "DEFAULT", "HIGH", "TLSv1.2", "ECDHE", "EECDH", "kECDHE", "kEECDH", "ECDH"];

/// The supported TLS 1.2 suites, in order of preference.
static TLS12: LazyLock<[NamedSuite; 6]> = LazyLock::new(|| {
    let unlimited = |suite: &'static SupportedCipherSuite| match suite {
        SupportedCipherSuite::Tls12(suite) => {
            SupportedCipherSuite::Tls12(Box::leak(Box::new(without_record_limit(suite))))
        }
        other => *other,
    };
    [
        (
            "ECDHE-ECDSA-AES256-GCM-SHA384",
            &["ECDSA", "aECDSA", "AES", "AES256", "AESGCM"],
            unlimited(&suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
        ),
        (
            "ECDHE-ECDSA-AES128-GCM-SHA256",
            &["ECDSA", "aECDSA", "AES", "AES128", "AESGCM"],
            unlimited(&suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
        ),
        (
            "ECDHE-ECDSA-CHACHA20-POLY1305",
            &["ECDSA", "aECDSA", "CHACHA20"],
            unlimited(&suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
        ),
        (
            "ECDHE-RSA-AES256-GCM-SHA384",
            &["aRSA", "AES", "AES256", "AESGCM"],
            unlimited(&suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
        ),
        (
            "ECDHE-RSA-AES128-GCM-SHA256",
            &["aRSA", "AES", "AES128", "AESGCM"],
            unlimited(&suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
        ),
        (
            "ECDHE-RSA-CHACHA20-POLY1305",
            &["aRSA", "CHACHA20"],
            unlimited(&suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
        ),
    ]
});

/// Returns a copy of `suite` without a record limit. TLS 1.2 cannot update keys, so rustls closes a
/// connection after 2^24 records. A busy client reaches that number within hours. The limit is conservative,
/// because it assumes that every record has the maximum size of 16 KiB. Other TLS implementations do not
/// enforce the limit.
fn without_record_limit(suite: &Tls12CipherSuite) -> Tls12CipherSuite {
    let CipherSuiteCommon { suite: name, hash_provider, .. } = suite.common;
    Tls12CipherSuite {
        common: CipherSuiteCommon { suite: name, hash_provider, confidentiality_limit: u64::MAX },
        prf_provider: suite.prf_provider,
        kx: suite.kx,
        sign: suite.sign,
        aead_alg: suite.aead_alg,
    }
}

/// The supported TLS 1.3 suites, in order of preference.
static TLS13: [(&str, &SupportedCipherSuite); 3] = [
    ("TLS_AES_256_GCM_SHA384", &suite::TLS13_AES_256_GCM_SHA384),
    ("TLS_AES_128_GCM_SHA256", &suite::TLS13_AES_128_GCM_SHA256),
    ("TLS_CHACHA20_POLY1305_SHA256", &suite::TLS13_CHACHA20_POLY1305_SHA256),
];

/// Parses `tls-protocols`. An empty value enables TLS 1.2 and 1.3.
pub(super) fn versions(list: &str) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let (mut versions, mut insecure) = (Vec::new(), Vec::new());
    for entry in list.split_whitespace() {
        match entry.to_ascii_lowercase().as_str() {
            "tlsv1.2" => versions.push(&version::TLS12),
            "tlsv1.3" => versions.push(&version::TLS13),
            "tlsv1" | "tlsv1.1" => insecure.push(entry),
            _ => return Err(format!("unknown protocol version {entry}; use TLSv1.2 or TLSv1.3")),
        }
    }
    match insecure.first() {
        Some(entry) if versions.is_empty() => {
            return Err(format!("{entry} is insecure and not supported; use TLSv1.2 or TLSv1.3"));
        }
        Some(_) => log::warn!("tls-protocols: ignoring insecure versions: {}", insecure.join(", ")),
        None => {}
    }
    Ok(if versions.is_empty() { vec![&version::TLS13, &version::TLS12] } else { versions })
}

/// Builds the crypto provider for the values of `tls-ciphers` and `tls-ciphersuites`.
///
/// # Errors
/// Returns the name of the invalid option and the reason.
pub(super) fn provider(ciphers: &str, suites: &str) -> Result<CryptoProvider, TlsError> {
    let mut chosen =
        select_tls13_suites(suites).map_err(|reason| TlsError::InvalidOption("tls-ciphersuites", reason))?;
    chosen.extend(
        select_tls12_suites(ciphers).map_err(|reason| TlsError::InvalidOption("tls-ciphers", reason))?,
    );
    // This provider is deprecated because it has no post-quantum algorithms. It is used anyway, because the
    // other providers need a C++ compiler.
    #[allow(deprecated)]
    let provider = ring::default_provider();
    // rustls would prefer P-384, which is ten times slower and costs most clients an extra round trip.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    Ok(CryptoProvider { cipher_suites: chosen, kx_groups, ..provider })
}

fn select_tls13_suites(names: &str) -> Result<Vec<SupportedCipherSuite>, String> {
    if names.is_empty() {
        return Ok(TLS13.iter().map(|(_, suite)| **suite).collect());
    }
    let find = |name: &str| TLS13.iter().find(|(known, _)| *known == name).map(|(_, suite)| **suite);
    let chosen: Vec<SupportedCipherSuite> = names.split(':').filter_map(find).collect();
    let unsupported = names.split(':').filter(|name| find(name).is_none()).collect::<Vec<_>>().join(", ");
    if chosen.is_empty() {
        let known = TLS13.map(|(name, _)| name).join(", ");
        return Err(format!("{unsupported} is not supported; choose from {known}"));
    }
    if !unsupported.is_empty() {
        log::warn!("tls-ciphersuites: ignoring unsupported suites: {unsupported}");
    }
    Ok(chosen)
}

/// Parses an OpenSSL cipher list. Entries are separated by `:`, `,` or spaces. An entry is either a suite
/// name or a list of aliases joined by `+`, such as `ECDHE+AESGCM`. The prefix `-` removes the matching
/// suites, `!` removes them permanently, and `+` moves them to the end. Commands such as `@SECLEVEL=2` are
/// skipped, because every supported suite is strong.
fn select_tls12_suites(list: &str) -> Result<Vec<SupportedCipherSuite>, String> {
    let list = if list.is_empty() { "DEFAULT" } else { list };
    let mut chosen: Vec<usize> = Vec::new();
    let mut banned: Vec<usize> = Vec::new();
    let mut unsupported: Vec<&str> = Vec::new();
    let entries = list.split([':', ',', ' ']).filter_map(|entry| entry.split('@').next());
    for entry in entries.filter(|entry| !entry.is_empty()) {
        let (sign, name) = match entry.strip_prefix(['!', '-', '+']) {
            Some(name) => (entry.as_bytes()[0], name),
            None => (b' ', entry),
        };
        let has = |(known, groups, _): &NamedSuite, part: &str| {
            *known == part || groups.contains(&part) || UNIVERSAL_ALIASES.contains(&part)
        };
        let matched: Vec<usize> =
            (0..TLS12.len()).filter(|i| name.split('+').all(|part| has(&TLS12[*i], part))).collect();
        if matched.is_empty() && sign == b' ' {
            unsupported.push(name);
        }
        match sign {
            b' ' => {
                let new: Vec<usize> =
                    matched.into_iter().filter(|i| !chosen.contains(i) && !banned.contains(i)).collect();
                chosen.extend(new);
            }
            b'+' => chosen.sort_by_key(|i| matched.contains(i)),
            _ => {
                chosen.retain(|i| !matched.contains(i));
                banned.extend(matched.into_iter().filter(|_| sign == b'!'));
            }
        }
    }
    let names = || unsupported.join(", ");
    if chosen.is_empty() {
        let known = TLS12.each_ref().map(|(name, ..)| *name).join(", ");
        return Err(format!(
            "no supported cipher selected (not supported: {}); choose from {known}",
            names()
        ));
    }
    if !unsupported.is_empty() {
        log::warn!("tls-ciphers: ignoring unsupported ciphers: {}", names());
    }
    Ok(chosen.into_iter().map(|i| TLS12[i].2).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &str) -> Vec<&'static str> {
        let chosen = select_tls12_suites(list).unwrap();
        let name = |suite: &SupportedCipherSuite| {
            let found = TLS12.iter().find(|(.., known)| known.suite() == suite.suite());
            found.unwrap().0
        };
        chosen.iter().map(name).collect()
    }

    #[test]
    fn openssl_cipher_list_syntax_is_parsed() {
        assert_eq!(names("").len(), 6);
        assert_eq!(names("DEFAULT:-AES128-SHA256"), names(""));
        assert_eq!(names("ECDHE-RSA-AES128-GCM-SHA256"), ["ECDHE-RSA-AES128-GCM-SHA256"]);
        assert_eq!(names("AES128-SHA:ECDHE+AESGCM+aRSA:!AES256"), ["ECDHE-RSA-AES128-GCM-SHA256"]);
        assert_eq!(
            names("ALL:!aECDSA:+CHACHA20:@SECLEVEL=2:-AES256"),
            ["ECDHE-RSA-AES128-GCM-SHA256", "ECDHE-RSA-CHACHA20-POLY1305"]
        );
        for list in ["DEFAULT@SECLEVEL=2", "ALL:!COMPLEMENTOFALL", "HIGH:!RSA", "ECDH+AESGCM:ECDH+CHACHA20"] {
            assert_eq!(names(list).len(), 6, "{list}");
        }
        assert!(select_tls12_suites("COMPLEMENTOFALL").is_err());
        let error = select_tls12_suites("AES128-SHA256:AES256-SHA256").unwrap_err();
        assert!(error.contains("not supported: AES128-SHA256, AES256-SHA256"), "{error}");
    }

    #[test]
    fn unsupported_versions_and_suites_are_rejected() {
        assert_eq!(versions("").unwrap().len(), 2);
        assert_eq!(versions("TLSv1.2").unwrap(), [&version::TLS12]);
        assert_eq!(versions("TLSv1.1 TLSv1.2").unwrap(), [&version::TLS12]);
        assert_eq!(select_tls13_suites("TLS_AES_128_CCM_SHA256:TLS_AES_128_GCM_SHA256").unwrap().len(), 1);
        assert!(versions("TLSv1.1").unwrap_err().starts_with("TLSv1.1 is insecure"));
        assert!(versions("SSL").is_err());
        assert_eq!(select_tls13_suites("TLS_AES_128_GCM_SHA256").unwrap().len(), 1);
        let error = provider("", "TLS_AES_128_CCM_SHA256").unwrap_err();
        assert!(matches!(error, TlsError::InvalidOption("tls-ciphersuites", _)), "{error}");
    }
}
