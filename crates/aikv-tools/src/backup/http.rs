//! The HTTP client for S3 and for the services that issue its credentials.

use crate::ToolResult;
use crate::command_line::variable;
use ipnet::IpNet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::StatusCode;
use ureq::tls::{Certificate, TlsConfig};
use ureq::{Agent, Proxy, ProxyProtocol};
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

/// Returns true if an entry of `NO_PROXY` covers `url`. A range covers only an address, and no host name.
fn is_exempt(url: &Url, entry: &str) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let port = format!(":{}", url.port_or_known_default().unwrap_or_default());
    let entry = entry.strip_suffix(&port).unwrap_or(entry);
    let domain = entry.trim_start_matches(['*', '.']).trim_matches(['[', ']']);
    let range = domain.parse::<IpNet>().or_else(|_| domain.parse::<IpAddr>().map(IpNet::from));
    let is_in_range = range.is_ok_and(|range| host.parse().is_ok_and(|ip: IpAddr| range.contains(&ip)));
    entry == "*" || is_in_range || host == domain || host.ends_with(&format!(".{domain}"))
}

/// Selects the proxy as curl does. `ureq` would ignore the scheme, and misread spaces in `NO_PROXY`.
pub(super) fn proxy_for(url: &Url) -> ToolResult<Option<Proxy>> {
    let exceptions = variable(&["no_proxy", "NO_PROXY"]).unwrap_or_default().to_ascii_lowercase();
    if exceptions.split(',').any(|entry| is_exempt(url, entry.trim())) {
        return Ok(None);
    }
    let name = format!("{}_PROXY", url.scheme().to_ascii_uppercase());
    let names = [name.to_ascii_lowercase(), name, "all_proxy".to_owned(), "ALL_PROXY".to_owned()];
    let found = names.iter().find_map(|name| Some((name, variable(&[name.as_str()])?)));
    let Some((name, value)) = found else { return Ok(None) };
    // `ureq` panics at a SOCKS proxy. The value may hold a password, so the error omits it.
    let is_http = |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    Proxy::new(&value).ok().filter(is_http).map(Some).ok_or_else(|| {
        format!("{name} must be the URL of an HTTP or HTTPS proxy. Unset it, or add the host to NO_PROXY")
    })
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
    fn no_proxy_covers_ranges_domains_and_ports() {
        for (url, covering, others) in [
            ("http://10.1.2.3:90", "10.0.0.0/8 10.1.2.3/32 10.1.2.3:90", "10.1.2.0/31 10.1.2.3:9 ::/0 10/x"),
            ("http://[fd00::1]", "fd00::/8 fd00:0::1 [fd00::1]:80", "fe00::/8 0.0.0.0/0"),
            ("https://s3.example", "* .example s3.example:443", "0.0.0.0/0 3.example s3.example:80"),
        ] {
            let url = Url::parse(url).unwrap();
            for entry in covering.split(' ') {
                assert!(is_exempt(&url, entry), "{entry}");
            }
            for entry in others.split(' ') {
                assert!(!is_exempt(&url, entry), "{entry}");
            }
        }
    }

    #[test]
    fn refusal_has_a_reason_with_and_without_xml() {
        let text =
            |body| io::Error::from(Failure::of_response(StatusCode::FORBIDDEN, body, "Check")).to_string();
        assert_eq!(text("<Code>Denied</Code><Message>No.</Message>"), "HTTP 403 Denied: No. Check");
        assert_eq!(text("{}"), "HTTP 403 Forbidden. Check");
    }
}
