//! The HTTP client for S3 and for the services that issue its credentials.

use crate::ToolResult;
use crate::command_line::variable;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::StatusCode;
use ureq::tls::{Certificate, TlsConfig};
use ureq::{Agent, Proxy};
use url::Url;

/// A request that makes no progress for this long is retried, well before the source's `repl-timeout`.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why one attempt of a request has failed.
pub(super) enum Failure {
    Transient(String),
    /// The status 404.
    Missing(String),
    Permanent(String),
}

impl Failure {
    /// Interprets an error response. `advice` follows the text of a refusal.
    pub(super) fn of_response(status: StatusCode, body: &str, advice: &str) -> Failure {
        let code = element(body, "<Code>");
        let text = match code {
            // A proxy, or the credentials endpoint of a container, does not reply in the XML of S3.
            "" => format!("HTTP {status}"),
            _ => format!(
                "HTTP {} {code}: {}",
                status.as_u16(),
                element(body, "<Message>").trim_end_matches('.')
            ),
        };
        match (status.as_u16(), code) {
            (200 | 408 | 429 | 500.., _)
            | (_, "RequestTimeout" | "BadDigest" | "Throttling" | "IDPCommunicationError") => {
                Failure::Transient(text)
            }
            (404, _) => Failure::Missing(text),
            _ => Failure::Permanent(format!("{text}. {advice}")),
        }
    }
}

impl From<ureq::Error> for Failure {
    fn from(error: ureq::Error) -> Failure {
        Failure::Transient(error.to_string())
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> io::Error {
        let (Failure::Transient(reason) | Failure::Missing(reason) | Failure::Permanent(reason)) = failure;
        io::Error::other(reason)
    }
}

/// Returns the text after an opening XML tag, or an empty string.
pub(super) fn element<'a>(xml: &'a str, tag: &str) -> &'a str {
    xml.split_once(tag).and_then(|(_, rest)| rest.split('<').next()).unwrap_or_default().trim()
}

/// Selects the proxy as curl does. `ureq` would ignore the scheme, and misread spaces in `NO_PROXY`.
pub(super) fn proxy_for(url: &Url) -> ToolResult<Option<Proxy>> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_match = |entry: &str| {
        let domain = entry.trim_start_matches(['*', '.']).trim_matches(['[', ']']);
        entry == "*" || host == domain || host.ends_with(&format!(".{domain}"))
    };
    let exceptions = variable(&["no_proxy", "NO_PROXY"]).unwrap_or_default().to_ascii_lowercase();
    if exceptions.split(',').map(str::trim).any(is_match) {
        return Ok(None);
    }
    let name = format!("{}_PROXY", url.scheme().to_ascii_uppercase());
    let proxy = variable(&[&name.to_ascii_lowercase(), &name, "all_proxy", "ALL_PROXY"]);
    // The value may hold a password.
    proxy
        .map(|url| Proxy::new(&url).map_err(|_| format!("{name} or ALL_PROXY is not a valid URL")))
        .transpose()
}

pub(super) fn create_agent(proxy: Option<Proxy>) -> ToolResult<Agent> {
    let roots = match variable(&["AWS_CA_BUNDLE"]) {
        Some(path) => {
            aikv_tls::read_certificates("AWS_CA_BUNDLE", &path).map_err(|error| error.to_string())?
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    // As in `aikv-tls`: the other providers need a C++ compiler.
    #[allow(deprecated)]
    let tls = TlsConfig::builder()
        .root_certs(roots.iter().map(|der| Certificate::from_der(der).to_owned()).into())
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let timeout = Some(IO_TIMEOUT);
    let config = Agent::config_builder()
        .proxy(proxy)
        .tls_config(tls.build())
        .http_status_as_error(false)
        .max_redirects(0);
    Ok(config.timeout_connect(timeout).timeout_per_read(timeout).timeout_per_write(timeout).build().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_has_a_reason_with_and_without_xml() {
        let text =
            |body| io::Error::from(Failure::of_response(StatusCode::FORBIDDEN, body, "Check")).to_string();
        assert_eq!(text("<Code>Denied</Code><Message>No.</Message>"), "HTTP 403 Denied: No. Check");
        assert_eq!(text("{}"), "HTTP 403 Forbidden. Check");
    }
}
