//! HTTP request parsing, access control and routing for the metrics port: `/` (dashboard), `/data` (its
//! JSON), `/metrics` (Prometheus), and the checks `/health`, `/readyz` and `/livez`. All routes are
//! read-only, and every response closes its connection.

use super::dashboard;
use super::health::WarningKind;
use super::history::MetricsHistory;
use super::prometheus::{IndexNames, render};
use super::{HttpAccess, MetricsSnapshot};
use aikv_sys::clock::MonoMs;
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use subtle::ConstantTimeEq;

/// Maximum size of a request head in bytes. Request bodies are ignored.
pub const REQUEST_MAX: usize = 8 * 1024;
/// `/livez` fails if the main thread is blocked for this long. A failed liveness check leads to a restart,
/// which does more harm than a slow command. This limit is therefore far above the limit for readiness.
const LIVENESS_THRESHOLD_NS: u64 = 60_000_000_000;

/// Serves HTTP requests from the latest [`MetricsSnapshot`].
#[derive(Default)]
pub struct Router {
    snapshot: Option<MetricsSnapshot>,
    history: MetricsHistory,
    /// When the dashboard last polled `/data`.
    last_poll: Option<MonoMs>,
}

/// The dashboard counts as closed if it has not polled for this long.
const DASHBOARD_IDLE_TIMEOUT_MS: u64 = 5_000;

struct Response {
    status: &'static str,
    content_type: &'static str,
    extra_headers: &'static str,
    body: String,
}

const TEXT: &str = "text/plain; charset=utf-8";
/// Forbids the dashboard to load external resources or to be embedded in a frame.
const CSP_HEADER: &str = "Content-Security-Policy: default-src 'none'; style-src 'unsafe-inline'; \
    script-src 'unsafe-inline'; connect-src 'self'; img-src data:; frame-ancestors 'none'\r\n";

impl Response {
    fn new(status: &'static str, body: impl Into<String>) -> Response {
        Response { status, content_type: TEXT, extra_headers: "", body: body.into() }
    }

    /// Returns the response of a health check that tests whether the server is in `state`, such as "ready".
    /// `failure` is the reason why the check failed, or `None` if it passed.
    fn probe(state: &str, failure: Option<String>) -> Response {
        match failure {
            Some(reason) => Response::new("503 Service Unavailable", format!("not {state}: {reason}\n")),
            None => Response::new("200 OK", format!("{state}\n")),
        }
    }

    /// Returns the status line and the headers.
    fn head(&self) -> String {
        let Response { status, content_type, extra_headers, body } = self;
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\
             Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
             {extra_headers}Connection: close\r\n\r\n",
            body.len()
        )
    }

    fn encode(&self) -> Vec<u8> {
        (self.head() + &self.body).into_bytes()
    }
}

/// The parts of an HTTP request head that routing needs.
struct Request<'a> {
    method: &'a str,
    path: &'a str,
    /// The `Host` header, or an empty string.
    host: &'a str,
    /// The `Authorization` header, or an empty string.
    authorization: &'a str,
}

/// Why the bytes received so far are not a request.
#[derive(Debug, PartialEq, Eq)]
enum ParseError {
    Incomplete,
    TooLarge,
    Malformed,
}

impl<'a> Request<'a> {
    /// Parses the HTTP/1.x request head at the start of `received`. Invalid header lines are ignored.
    fn parse(received: &'a [u8]) -> Result<Request<'a>, ParseError> {
        // Reject a leading empty line here, because `httparse` would skip it and keep waiting for a request.
        if matches!(received, [b'\r' | b'\n', ..]) {
            return Err(ParseError::Malformed);
        }
        // Allocate one header entry per received line, so that only `REQUEST_MAX` limits the number of
        // headers.
        let lines = received.iter().filter(|byte| **byte == b'\n').count();
        let mut headers = vec![httparse::EMPTY_HEADER; lines];
        let mut head = httparse::Request::new(&mut headers);
        let status = httparse::ParserConfig::default()
            .ignore_invalid_headers_in_requests(true)
            .parse_request(&mut head, received)
            .map_err(|_| ParseError::Malformed)?;
        if status.is_partial() {
            let has_room = received.len() < REQUEST_MAX;
            return Err(if has_room { ParseError::Incomplete } else { ParseError::TooLarge });
        }
        let header = |name: &str| {
            let found = head.headers.iter().rfind(|header| header.name.eq_ignore_ascii_case(name));
            found
                .map_or(Ok(""), |header| std::str::from_utf8(header.value).map_err(|_| ParseError::Malformed))
        };
        Ok(Request {
            method: head.method.ok_or(ParseError::Malformed)?,
            path: head.path.filter(|path| path.starts_with('/')).ok_or(ParseError::Malformed)?,
            host: header("host")?,
            authorization: header("authorization")?,
        })
    }
}

impl Router {
    /// Replaces the current snapshot and adds it to the history.
    pub fn update(&mut self, snapshot: MetricsSnapshot) {
        self.history.add(&snapshot);
        self.snapshot = Some(snapshot);
    }

    /// Returns true if a dashboard has polled recently.
    pub fn is_dashboard_open(&self, now: MonoMs) -> bool {
        self.last_poll.is_some_and(|last_poll| now.ms_since(last_poll) < DASHBOARD_IDLE_TIMEOUT_MS)
    }

    /// Returns the encoded response to the bytes received so far, or `None` if the request head is
    /// incomplete. `is_local` is true for a loopback connection.
    pub fn respond(&mut self, received: &[u8], is_local: bool, now_ns: u64) -> Option<Vec<u8>> {
        let request = match Request::parse(received) {
            Ok(request) => request,
            Err(ParseError::Incomplete) => return None,
            Err(ParseError::TooLarge) => {
                let text = "The request headers are too large.\n";
                return Some(Response::new("431 Request Header Fields Too Large", text).encode());
            }
            Err(ParseError::Malformed) => {
                let text = "This is the HTTP port (/, /metrics, /health). Redis clients must use the `port` \
                            option.\n";
                return Some(Response::new("400 Bad Request", text).encode());
            }
        };
        let response = match request.method {
            "GET" | "HEAD" => self.get(&request, is_local, now_ns),
            _ => Response {
                extra_headers: "Allow: GET, HEAD\r\n",
                ..Response::new("405 Method Not Allowed", "Only GET and HEAD are supported.\n")
            },
        };
        Some(if request.method == "HEAD" { response.head().into_bytes() } else { response.encode() })
    }

    fn get(&mut self, request: &Request<'_>, is_local: bool, now_ns: u64) -> Response {
        let (path, query) = request.path.split_once('?').unwrap_or((request.path, ""));
        let Some(snapshot) = &self.snapshot else {
            let failure = (path != "/livez").then(|| "the server is starting".to_owned());
            return Response::probe(if failure.is_some() { "ready" } else { "alive" }, failure);
        };
        // The health checks need no authorization, because probes and load balancers connect from other hosts
        // and send no credentials.
        match path {
            "/health" => return health(snapshot, query, now_ns),
            "/readyz" => return Response::probe("ready", snapshot.service_failure(now_ns)),
            "/livez" => return Response::probe("alive", snapshot.stall(now_ns, LIVENESS_THRESHOLD_NS)),
            _ => {}
        }
        if let Some(rejection) = check_access(request, &snapshot.access, is_local) {
            return rejection;
        }
        let is_untrusted = is_untrusted_host(request, &snapshot.access);
        match path {
            "/metrics" => {
                // Prometheus may scrape by hostname, so only the names are withheld.
                let names = if is_untrusted { IndexNames::Hidden } else { IndexNames::Shown };
                let content_type = "text/plain; version=0.0.4; charset=utf-8";
                Response {
                    content_type,
                    ..Response::new("200 OK", render(snapshot, &self.history, names, now_ns))
                }
            }
            "/data" if is_untrusted => Response::new(
                "403 Forbidden",
                "Open the dashboard by IP address or localhost. Hostnames require metrics-password.\n",
            ),
            "/data" => {
                self.last_poll = Some(MonoMs::from_ms(now_ns / 1_000_000));
                let since = query.split('&').find_map(|part| part.strip_prefix("since=")?.parse().ok());
                let body = dashboard::render_data(snapshot, &self.history, since.unwrap_or(0), now_ns);
                Response { content_type: "application/json", ..Response::new("200 OK", body) }
            }
            "/" => {
                let content_type = "text/html; charset=utf-8";
                Response {
                    content_type,
                    extra_headers: CSP_HEADER,
                    ..Response::new("200 OK", dashboard::HTML)
                }
            }
            _ => Response::new("404 Not Found", "Not found. Try /, /metrics, /health, /readyz or /livez.\n"),
        }
    }
}

/// Responds to `/health`. With `?role=primary`, the check passes only on a primary, so a load balancer can
/// use it to find the server that accepts writes.
fn health(snapshot: &MetricsSnapshot, query: &str, now_ns: u64) -> Response {
    match query.split('&').find_map(|part| part.strip_prefix("role=")) {
        None => {
            let mut response = Response::probe("ready", snapshot.health_failure(now_ns));
            // This page needs no password, and other warnings can name a weakness, such as an open node.
            let warnings = snapshot.health.warnings.iter();
            let public = warnings.filter(|warning| warning.kind == WarningKind::RelayFailing);
            response.body.extend(public.map(|warning| format!("warning: {}\n", warning.text)));
            response
        }
        Some("primary") => Response::probe("primary", snapshot.primary_failure(now_ns)),
        Some(_) => Response::new("400 Bad Request", "Unknown role. Try /health?role=primary.\n"),
    }
}

/// Returns the error response if the request is not authorized, or `None` if it may proceed.
fn check_access(request: &Request<'_>, access: &HttpAccess, is_local: bool) -> Option<Response> {
    let password = access.password.reveal();
    if password.is_empty() {
        if access.protected && !is_local {
            let text = "Remote requests need a password, because this server has one for its clients or is \
                        in protected mode. Set metrics-password.\n";
            return Some(Response::new("403 Forbidden", text));
        }
        return None;
    }
    let is_correct = |given: Vec<u8>| bool::from(given.ct_eq(password.as_bytes()));
    if basic_auth_password(request.authorization).is_some_and(is_correct) {
        return None;
    }
    let extra_headers = "WWW-Authenticate: Basic realm=\"AiKv\", charset=\"UTF-8\"\r\n";
    Some(Response {
        extra_headers,
        ..Response::new("401 Unauthorized", "Log in with any username and the metrics-password.\n")
    })
}

/// Returns true if the request could result from DNS rebinding, in which another website points its own
/// hostname at this server to read the response. The address of the peer proves nothing, because a browser
/// reaches the published port of a container through a bridge.
fn is_untrusted_host(request: &Request<'_>, access: &HttpAccess) -> bool {
    access.password.is_empty() && !is_ip_or_localhost(request.host)
}

/// Returns true if the `Host` header is an IP address or `localhost`, with an optional port.
fn is_ip_or_localhost(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name == "localhost" || name.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok()
}

/// Extracts the password from a Basic `Authorization` header. The username is ignored.
fn basic_auth_password(authorization: &str) -> Option<Vec<u8>> {
    let (scheme, code) = authorization.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    // Padding is optional.
    let text = BASE64_STANDARD_NO_PAD.decode(code.trim().trim_end_matches('=')).ok()?;
    let colon = text.iter().position(|byte| *byte == b':')?;
    Some(text[colon + 1..].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_incomplete_until_its_head_ends() {
        let head = b"GET /data?since=1 HTTP/1.1\r\nno colon\r\nHOST:  localhost \r\nAuthorization: x\r\n\r\n";
        for len in 0..head.len() {
            assert_eq!(Request::parse(&head[..len]).err(), Some(ParseError::Incomplete), "{len}");
        }
        let Request { method, path, host, authorization } = Request::parse(head).unwrap();
        assert_eq!([method, path, host, authorization], ["GET", "/data?since=1", "localhost", "x"]);
    }

    #[test]
    fn only_size_limits_the_number_of_headers() {
        let unfinished = |headers| format!("GET / HTTP/1.0\n{}", "a:\n".repeat(headers));
        assert!(Request::parse((unfinished(2_000) + "\n").as_bytes()).is_ok());
        assert_eq!(Request::parse(unfinished(3_000).as_bytes()).err(), Some(ParseError::TooLarge));
    }

    #[test]
    fn other_protocols_are_rejected_after_one_line() {
        for line in
            ["PING\r\n", "*1\r\n", "GET key\r\n", "SET a b\r\n", "\r\n", "\x16\x03", "GET / HTTP/2.0\n"]
        {
            assert_eq!(Request::parse(line.as_bytes()).err(), Some(ParseError::Malformed), "{line:?}");
        }
    }

    #[test]
    fn basic_auth_accepts_optional_padding() {
        // The encoding of `u:p:`.
        for header in ["Basic dTpwOg==", "basic dTpwOg"] {
            assert_eq!(basic_auth_password(header).unwrap(), b"p:");
        }
        for header in ["Bearer dTpwOg==", "Basic dTpw*g==", "Basic dQ==", ""] {
            assert_eq!(basic_auth_password(header), None);
        }
    }
}
