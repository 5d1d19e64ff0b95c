//! Finds the credentials for S3, in the order of the AWS SDKs: keys in the environment, a web identity token
//! (EKS with IRSA), and the container's endpoint (ECS and EKS Pod Identity). Only a variable selects a
//! source, so nothing is probed.

use super::http::{Failure, create_agent, element, proxy_for};
use crate::ToolResult;
use crate::command_line::variable;
use aikv_sys::util::text::io_error_text;
use jiff::{SignedDuration, Timestamp};
use rusty_s3::Credentials;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use ureq::http::Response;
use ureq::{Agent, Body};
use url::Url;

const RENEWAL_MARGIN: SignedDuration = SignedDuration::from_mins(5);
/// The pause after a failed renewal, so that a silent issuer does not delay every request.
const RENEWAL_PAUSE: SignedDuration = SignedDuration::from_mins(1);
/// The link-local agent of ECS, and those of EKS Pod Identity.
const AGENT_HOSTS: [&str; 3] = ["169.254.170.2", "169.254.170.23", "fd00:ec2::23"];

pub(super) enum Provider {
    Static(Credentials),
    Temporary { issuer: Box<Issuer>, lease: Mutex<Option<Lease>> },
}

pub(super) struct Lease {
    credentials: Credentials,
    expiry: Timestamp,
    /// The end of the pause after a failed renewal. Never later than `expiry`.
    retry_at: Timestamp,
}

/// A service that issues temporary credentials.
pub(super) struct Issuer {
    agent: Agent,
    url: Url,
    protocol: Protocol,
}

enum Protocol {
    WebIdentity { role: String, token_file: String },
    Container,
}

impl Provider {
    pub(super) fn from_environment(region: &str) -> ToolResult<Provider> {
        if let Some(credentials) = Credentials::from_env() {
            return Ok(Provider::Static(credentials));
        }
        let issuer = if let Some(token_file) = variable(&["AWS_WEB_IDENTITY_TOKEN_FILE"]) {
            let role = variable(&["AWS_ROLE_ARN"]).ok_or("AWS_WEB_IDENTITY_TOKEN_FILE needs AWS_ROLE_ARN")?;
            let endpoint = variable(&["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"])
                .unwrap_or_else(|| format!("https://sts.{region}.amazonaws.com"));
            let url = Url::parse(&endpoint).map_err(|error| format!("STS endpoint '{endpoint}': {error}"))?;
            Issuer {
                agent: create_agent(proxy_for(&url)?)?,
                url,
                protocol: Protocol::WebIdentity { role, token_file },
            }
        } else {
            let relative = variable(&["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"]);
            let url = container_url(relative, variable(&["AWS_CONTAINER_CREDENTIALS_FULL_URI"]))?;
            // A proxy would see the keys, and could not reach this machine's agent.
            Issuer { agent: create_agent(None)?, url, protocol: Protocol::Container }
        };
        Ok(Provider::Temporary { issuer: Box::new(issuer), lease: Mutex::default() })
    }

    /// Returns credentials for one request, and renews them shortly before they expire. If that fails,
    /// the old ones serve until they expire.
    pub(super) fn current(&self) -> Result<Credentials, Failure> {
        match self {
            Provider::Static(credentials) => Ok(credentials.clone()),
            Provider::Temporary { issuer, lease } => {
                let mut lease = lease.lock().unwrap_or_else(PoisonError::into_inner);
                let now = super::now();
                let is_fresh =
                    |it: &Lease| it.expiry.duration_since(now) > RENEWAL_MARGIN || now < it.retry_at;
                let valid = match lease.take() {
                    Some(fresh) if is_fresh(&fresh) => fresh,
                    old => issuer.issue().or_else(|failure| {
                        let now = super::now();
                        let old = old.filter(|old| now < old.expiry).ok_or_else(|| issuer.blame(failure))?;
                        Ok::<_, Failure>(Lease { retry_at: old.expiry.min(now + RENEWAL_PAUSE), ..old })
                    })?,
                };
                Ok(lease.insert(valid).credentials.clone())
            }
        }
    }
}

/// As in the AWS SDKs, the token and the keys travel without TLS only within the machine.
fn container_url(relative: Option<String>, full: Option<String>) -> ToolResult<Url> {
    let text = relative.map(|path| format!("http://{}{path}", AGENT_HOSTS[0])).or(full).ok_or(
        "S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the role of an EKS pod or an ECS task",
    )?;
    let is_safe = |url: &Url| {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        url.scheme() == "https" || is_loopback || AGENT_HOSTS.contains(&host)
    };
    Url::parse(&text).ok().filter(is_safe).ok_or_else(|| {
        "AWS_CONTAINER_CREDENTIALS_FULL_URI or _RELATIVE_URI must name https://, loopback, or the agent of \
         ECS or EKS"
            .to_owned()
    })
}

/// The platform replaces a token before it expires, so each renewal reads the file again.
fn read_token(path: &str) -> Result<String, Failure> {
    let token = std::fs::read_to_string(path).map(|text| text.trim().to_owned());
    token.map_err(|error| Failure::Permanent(format!("{path}: {}", io_error_text(&error))))
}

fn read_body(mut response: Response<Body>) -> Result<String, Failure> {
    let body = response.body_mut().read_to_string()?;
    match response.status() {
        status if status.is_success() => Ok(body),
        status => Err(Failure::of_response(status, &body, "Check the role and its trust policy")),
    }
}

impl Issuer {
    fn issue(&self) -> Result<Lease, Failure> {
        let [key, secret, token, expiry] = match &self.protocol {
            Protocol::WebIdentity { role, token_file } => self.assume_role(role, &read_token(token_file)?)?,
            Protocol::Container => self.fetch_from_container()?,
        };
        match expiry.parse() {
            Ok(expiry) if !key.is_empty() && !secret.is_empty() => {
                let credentials = Credentials::new_with_token(key, secret, token);
                Ok(Lease { credentials, expiry, retry_at: Timestamp::MIN })
            }
            _ => Err(Failure::Permanent("the response has no keys or no expiration".to_owned())),
        }
    }

    fn assume_role(&self, role: &str, token: &str) -> Result<[String; 4], Failure> {
        let session = variable(&["AWS_ROLE_SESSION_NAME"]);
        let xml = read_body(self.agent.post(self.url.as_str()).send_form([
            ("Action", "AssumeRoleWithWebIdentity"),
            ("Version", "2011-06-15"),
            ("RoleArn", role),
            ("RoleSessionName", session.as_deref().unwrap_or("aikv")),
            ("WebIdentityToken", token),
        ])?)?;
        let tags = ["<AccessKeyId>", "<SecretAccessKey>", "<SessionToken>", "<Expiration>"];
        Ok(tags.map(|tag| element(&xml, tag).to_owned()))
    }

    fn fetch_from_container(&self) -> Result<[String; 4], Failure> {
        let mut request = self.agent.get(self.url.as_str());
        let from_file = variable(&["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"]).map(|path| read_token(&path));
        if let Some(token) =
            from_file.transpose()?.or_else(|| variable(&["AWS_CONTAINER_AUTHORIZATION_TOKEN"]))
        {
            request = request.header("authorization", token);
        }
        let json: serde_json::Value = serde_json::from_str(&read_body(request.call()?)?).unwrap_or_default();
        let names = ["AccessKeyId", "SecretAccessKey", "Token", "Expiration"];
        Ok(names.map(|name| json[name].as_str().unwrap_or_default().to_owned()))
    }

    /// Keeps a failure from passing for one of the store. The path of the URL is a secret on ECS.
    fn blame(&self, failure: Failure) -> Failure {
        let explain = |reason: String| {
            format!("no credentials from {}: {reason}", self.url.origin().ascii_serialization())
        };
        match failure {
            Failure::Transient(reason) => Failure::Transient(explain(reason)),
            Failure::Missing(reason) | Failure::Permanent(reason) => Failure::Permanent(explain(reason)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_url_is_local_or_encrypted() {
        let url = |relative: Option<&str>, full: &str| {
            container_url(relative.map(str::to_owned), Some(full.to_owned())).ok().map(String::from)
        };
        assert_eq!(url(Some("/v2/id"), "https://other/").unwrap(), "http://169.254.170.2/v2/id");
        assert_eq!(url(Some("@example.com/"), "https://other/"), None);
        for host in ["169.254.170.23", "[fd00:ec2::23]", "localhost", "127.0.0.2:81", "[::1]"] {
            let full = format!("http://{host}/v1");
            assert_eq!(url(None, &full), Some(full));
        }
        assert!(url(None, "https://example.com/").is_some());
        for full in ["http://example.com/", "http://169.254.170.24/", "http://localhost.example.com/", "v1"] {
            assert_eq!(url(None, full), None);
        }
    }
}
