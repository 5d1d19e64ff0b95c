//! The expiry times of the configured certificates, for monitoring.

use super::pem::PemFile;
use super::x509::Certificate;
use aikv_config::Config;

/// The earliest expiry time among the certificates in one file.
pub struct CertificateExpiry {
    /// `server`, `client` or `ca`.
    pub usage: &'static str,
    /// The end of the validity period, as Unix time in seconds.
    pub not_after_s: i64,
}

/// Reads the certificate files. Files that are not configured or not readable are omitted.
pub fn certificate_expiries(config: &Config) -> Vec<CertificateExpiry> {
    let files = [
        ("server", &config.tls_cert_file),
        ("client", &config.tls_client_cert_file),
        ("ca", &config.tls_ca_cert_file),
    ];
    let expiry = |(usage, path): (&'static str, &String)| {
        let certificates = PemFile { option: usage, path }.certificates().ok()?;
        let times =
            certificates.iter().filter_map(|der| Some(Certificate::parse(der)?.validity.not_after_s()));
        Some(CertificateExpiry { usage, not_after_s: times.min()? })
    };
    files.into_iter().filter_map(expiry).collect()
}
