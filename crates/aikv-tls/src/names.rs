//! Checks that a trusted certificate belongs to the intended server. A CA that is shared with other services
//! also vouches for servers that must not get this one's password or replace its data.

use super::authority::Refusal;
use super::x509::Certificate;
use aikv_config::{Config, Defaults};
use rustls::Error;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use std::net::Ipv4Addr;

/// Stands for a dialed host that no certificate can name. TCP cannot connect to this address, and rustls
/// sends no SNI for an address.
pub(super) const INVALID_HOST: Ipv4Addr = Ipv4Addr::BROADCAST;

/// The names that a peer's certificate must have.
#[derive(Clone, Debug)]
pub(super) enum NameCheck {
    Off,
    /// The dialed host, unless that is an IP address.
    DialedHost,
    /// One of these names, which are separated by spaces.
    OneOf(String),
}

impl NameCheck {
    /// Returns the check of a node that connects to the cluster port.
    pub(super) fn for_nodes(config: &Config) -> NameCheck {
        let names = &config.tls_expected_peer_name;
        if names.is_empty() { NameCheck::Off } else { NameCheck::OneOf(names.clone()) }
    }

    /// Returns the check of outgoing connections. Nodes dial each other by address, so only a replica, a
    /// standby and MIGRATE have a host name to check.
    pub(super) fn for_servers(config: &Config) -> NameCheck {
        match NameCheck::for_nodes(config) {
            NameCheck::Off if config.defaults == Defaults::Aikv => NameCheck::DialedHost,
            check => check,
        }
    }

    /// `dialed` is `None` for an incoming connection.
    pub(super) fn verify(
        &self,
        der: &CertificateDer<'_>,
        dialed: Option<&ServerName<'_>>,
    ) -> Result<(), Error> {
        let expected = match (self, dialed) {
            (NameCheck::OneOf(names), _) => names.as_str(),
            (NameCheck::DialedHost, Some(ServerName::DnsName(host))) => host.as_ref(),
            (NameCheck::DialedHost, Some(host)) if *host == ServerName::from(INVALID_HOST) => "",
            _ => return Ok(()),
        };
        let shown = Certificate::parse(der).and_then(|it| it.host_names().ok()).unwrap_or_default();
        if expected.split_whitespace().any(|name| has_name(der, &shown, &name.to_ascii_lowercase())) {
            return Ok(());
        }
        Err(Refusal::WrongName { shown, expected: expected.to_owned() }.into())
    }
}

/// WebPKI matches the alternative names, with their wildcards. Redis also accepts a common name, and takes a
/// `name` with a leading dot for any name below that domain. `shown` has the host names of `der`.
fn has_name(der: &CertificateDer<'_>, shown: &[String], name: &str) -> bool {
    let parsed = ParsedCertificate::try_from(der).ok().zip(ServerName::try_from(name).ok());
    parsed.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
        || shown.iter().any(|own| own == name || (name.starts_with('.') && own.ends_with(name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::V1_CERT;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use rustls::pki_types::pem::PemObject;

    fn certificate(common_name: &str, alternative_names: &str) -> CertificateDer<'static> {
        let names = Vec::from_iter(alternative_names.split_whitespace().map(str::to_owned));
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    fn has_one_of(der: &CertificateDer<'_>, names: &str) -> bool {
        NameCheck::OneOf(names.to_owned()).verify(der, None).is_ok()
    }

    #[test]
    fn expected_names_match_whole_labels() {
        let der = certificate("common.test", "Db.shop.test *.pods.test f*.part.test");
        for (accepted, near_miss) in [
            ("db.shop.test", "b.shop.test"),
            ("DB.SHOP.TEST", "db.shop.test.evil"),
            ("other  db.shop.test", "other shop.test"),
            ("a.pods.test", "a.b.pods.test"),
            ("b.pods.test", "pods.test"),
            ("foo.pods.test", "foo.part.test"),
            (".shop.test", ".hop.test"),
            (".test", ".db.shop.test"),
            (".pods.test", "*.shop.test"),
        ] {
            assert!(has_one_of(&der, accepted), "{accepted}");
            assert!(!has_one_of(&der, near_miss), "{near_miss}");
        }
    }

    #[test]
    fn common_name_counts_only_without_alternative_dns_names() {
        for (alternative_names, counts) in [("", true), ("10.0.0.1", true), ("wiki.test", false)] {
            let der = certificate("DB.test", alternative_names);
            assert_eq!([has_one_of(&der, "db.test"), has_one_of(&der, "b.test")], [counts, false]);
        }
        let version_1 = CertificateDer::from_pem_slice(V1_CERT.as_bytes()).unwrap();
        assert!(has_one_of(&version_1, "old") && !has_one_of(&version_1, "older"));
    }
}
