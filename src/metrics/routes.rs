//! HTTP request parsing, access control and routing for the metrics port: `/` (dashboard), `/data` (its
//! JSON), `/metrics` (Prometheus) and `/health`. All routes are read-only, and every response closes its
//! connection.

use super::dashboard;
use super::history::MetricsHistory;
use super::prometheus::render;
use super::{HttpAccess, MetricsSnapshot};

/// Maximum size of a request head in bytes. Request bodies are ignored.
pub const REQUEST_MAX: usize = 8 * 1024;
/// `/health` reports the main thread as stalled if the latest snapshot is older than this.
const STALL_THRESHOLD_NS: u64 = 3_000_000_000;

/// Serves HTTP requests from the latest [`MetricsSnapshot`].
#[derive(Default)]
pub struct Router {
    snapshot: Option<MetricsSnapshot>,
    history: MetricsHistory,
    /// When the dashboard last polled `/data`, in monotonic milliseconds.
    last_poll_ms: Option<u64>,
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

    fn into_bytes(self, with_body: bool) -> Vec<u8> {
        let Response { status, content_type: kind, extra_headers: more, body } = self;
        let mut out = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\nCache-Control: no-store\r\n\
             X-Content-Type-Options: nosniff\r\n{more}Connection: close\r\n\r\n",
            body.len()
        );
        if with_body {
            out.push_str(&body);
        }
        out.into_bytes()
    }
}

/// The parts of an HTTP request head that routing needs.
#[derive(Default)]
struct Request<'a> {
    method: &'a str,
    path: &'a str,
    host: &'a str,
    authorization: &'a str,
}

impl<'a> Request<'a> {
    /// Returns `None` if `head` does not start with a valid HTTP/1.x request line.
    fn parse(head: &'a str) -> Option<Request<'a>> {
        let mut lines = head.split("\r\n").flat_map(|line| line.split('\n'));
        let mut tokens = lines.next()?.split(' ');
        let (method, path) = (tokens.next()?, tokens.next()?);
        if !tokens.next()?.starts_with("HTTP/1.") || tokens.next().is_some() || !path.starts_with('/') {
            return None;
        }
        let mut request = Request { method, path, ..Request::default() };
        for (name, value) in lines.filter_map(|line| line.split_once(':')) {
            match name {
                _ if name.eq_ignore_ascii_case("host") => request.host = value.trim(),
                _ if name.eq_ignore_ascii_case("authorization") => request.authorization = value.trim(),
                _ => {}
            }
        }
        Some(request)
    }
}

impl Router {
    /// Replaces the current snapshot and adds it to the history.
    pub fn update(&mut self, snapshot: MetricsSnapshot) {
        self.history.add(&snapshot);
        self.snapshot = Some(snapshot);
    }

    /// Returns true if a dashboard has polled recently.
    pub fn is_dashboard_open(&self, now_ms: u64) -> bool {
        self.last_poll_ms
            .is_some_and(|last_poll_ms| now_ms.saturating_sub(last_poll_ms) < DASHBOARD_IDLE_TIMEOUT_MS)
    }

    /// Returns the encoded response to the bytes received so far, or `None` if the request head is
    /// incomplete. `is_local` is true for a loopback connection.
    pub fn respond(&mut self, received: &[u8], is_local: bool, now_ns: u64) -> Option<Vec<u8>> {
        let end = [&b"\r\n\r\n"[..], b"\n\n"].iter().filter_map(|end| find_subslice(received, end)).min();
        let line = received.iter().position(|byte| *byte == b'\n').map(|end| &received[..end]);
        let is_http = |line: &[u8]| find_subslice(line, b" HTTP/1.").is_some();
        let is_malformed = line.is_some_and(|line| !is_http(line))
            || received.first().is_some_and(|b| !b.is_ascii_graphic());
        let request = match end {
            _ if is_malformed => None,
            Some(end) => std::str::from_utf8(&received[..end]).ok().and_then(Request::parse),
            None if received.len() < REQUEST_MAX => return None,
            None => {
                let response = Response::new(
                    "431 Request Header Fields Too Large",
                    "The request headers are too large.\n",
                );
                return Some(response.into_bytes(true));
            }
        };
        let Some(request) = request else {
            let text =
                "This is the HTTP port (/, /metrics, /health). Redis clients must use the `port` option.\n";
            return Some(Response::new("400 Bad Request", text).into_bytes(true));
        };
        let response = match request.method {
            "GET" | "HEAD" => self.get(&request, is_local, now_ns),
            _ => Response {
                extra_headers: "Allow: GET, HEAD\r\n",
                ..Response::new("405 Method Not Allowed", "Only GET and HEAD are supported.\n")
            },
        };
        Some(response.into_bytes(request.method != "HEAD"))
    }

    fn get(&mut self, request: &Request<'_>, is_local: bool, now_ns: u64) -> Response {
        let Some(snapshot) = &self.snapshot else {
            return Response::new("503 Service Unavailable", "not ready: the server is starting\n");
        };
        let (path, query) = request.path.split_once('?').unwrap_or((request.path, ""));
        if let Some(rejection) = check_access(request, &snapshot.access, is_local, path) {
            return rejection;
        }
        let snapshot_age_ns = now_ns.saturating_sub(snapshot.mono_ns);
        match path {
            "/health" => match &snapshot.unhealthy_reason {
                _ if snapshot_age_ns > STALL_THRESHOLD_NS => {
                    let seconds = snapshot_age_ns / 1_000_000_000;
                    let text = format!("not ready: the server has been busy for {seconds} s\n");
                    Response::new("503 Service Unavailable", text)
                }
                Some(reason) => Response::new("503 Service Unavailable", format!("not ready: {reason}\n")),
                None => Response::new("200 OK", "ready\n"),
            },
            "/metrics" => {
                let content_type = "text/plain; version=0.0.4; charset=utf-8";
                Response { content_type, ..Response::new("200 OK", render(snapshot, &self.history)) }
            }
            "/data" => {
                self.last_poll_ms = Some(now_ns / 1_000_000);
                let since = query.split('&').find_map(|part| part.strip_prefix("since=")?.parse().ok());
                let body = dashboard::render_data(snapshot, &self.history, since.unwrap_or(0));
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
            _ => Response::new("404 Not Found", "Not found. Try /, /metrics or /health.\n"),
        }
    }
}

/// Returns the error response if the request is not authorized, or `None` if it may proceed.
fn check_access(request: &Request<'_>, access: &HttpAccess, is_local: bool, path: &str) -> Option<Response> {
    let password = access.password.reveal();
    if password.is_empty() {
        if access.protected && !is_local {
            let text = "Protected mode: remote connections require a password. Set metrics-password, or set \
                        protected-mode no.\n";
            return Some(Response::new("403 Forbidden", text));
        }
        // Prevent DNS rebinding: another website could point its own hostname at this server and read
        // `/data`.
        let is_untrusted_host =
            (access.protected || is_local) && path == "/data" && !is_ip_or_localhost(request.host);
        let text = "Open the dashboard by IP address or localhost. Hostnames require metrics-password.\n";
        return is_untrusted_host.then(|| Response::new("403 Forbidden", text));
    }
    if path == "/health"
        || basic_auth_password(request.authorization).is_some_and(|given| constant_time_eq(&given, password))
    {
        return None;
    }
    let extra_headers = "WWW-Authenticate: Basic realm=\"AiKv\", charset=\"UTF-8\"\r\n";
    Some(Response {
        extra_headers,
        ..Response::new("401 Unauthorized", "Log in with any username and the metrics-password.\n")
    })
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
    let text = decode_base64(code.trim()).filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = text.iter().position(|byte| *byte == b':')?;
    Some(text[colon + 1..].to_vec())
}

fn decode_base64(code: &str) -> Option<Vec<u8>> {
    let (mut out, mut bits, mut bit_count) = (Vec::new(), 0u32, 0);
    for byte in code.trim_end_matches('=').bytes() {
        let sextet = match byte {
            b'A'..=b'Z' => byte - b'A',
            b'a'..=b'z' => byte - b'a' + 26,
            b'0'..=b'9' => byte - b'0' + 52,
            b'+' => 62,
            b'/' => 63,
            _ => return None,
        };
        (bits, bit_count) = (bits << 6 | u32::from(sextet), bit_count + 6);
        if bit_count >= 8 {
            bit_count -= 8;
            out.push((bits >> bit_count) as u8);
        }
    }
    Some(out)
}

/// Compares in a time that does not depend on where the inputs differ.
fn constant_time_eq(given: &[u8], expected: &str) -> bool {
    let differences = given.iter().zip(expected.as_bytes()).fold(0, |all, (a, b)| all | (a ^ b));
    given.len() == expected.len() && differences == 0
}

fn find_subslice(bytes: &[u8], needle: &[u8]) -> Option<usize> {
    bytes.windows(needle.len()).position(|window| window == needle)
}
