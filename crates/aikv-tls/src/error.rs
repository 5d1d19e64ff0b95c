//! The reasons why a TLS context cannot be loaded.

use std::path::PathBuf;

/// A problem with the TLS options or their files. `Display` gives one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The named option has an invalid value, for the given reason.
    #[error("{0}: {1}")]
    InvalidOption(&'static str, String),
    /// The named option must refer to a certificate or key, but is empty.
    #[error("{0} is not set: TLS requires a certificate and its private key")]
    MissingIdentity(&'static str),
    /// The named option makes the server verify peers, but no certificate is trusted.
    #[error("{0} requires a CA certificate: set tls-ca-cert-file or tls-ca-cert-dir")]
    MissingCa(&'static str),
    /// A file or directory is unreadable or has unusable contents.
    #[error("{option} {path}: {reason}; {advice}")]
    File {
        /// The option that refers to the file.
        option: &'static str,
        /// The absolute path, if it can be determined.
        path: PathBuf,
        /// The problem with the file.
        reason: String,
        /// The operator's next step.
        advice: String,
    },
    /// No enabled cipher suite fits an enabled protocol version.
    #[error("tls-protocols, tls-ciphers and tls-ciphersuites leave no usable cipher suite ({0})")]
    NoCiphers(rustls::Error),
    /// A failure in rustls that no option explains.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
}
