//! Stores backups in S3 or a compatible store. `rusty-s3` signs the requests, and `ureq` sends them.

use super::store::{Listed, Sink, Store, Upload, join};
use crate::ToolResult;
use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, Method, S3Action, UrlStyle};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::{Request, Response, StatusCode};
use ureq::tls::{Certificate, TlsConfig};
use ureq::{Agent, Body, BodyReader};

/// With [`MAX_PARTS`], this allows 312 GiB per shard. Some stores require parts of equal size.
const PART_BYTES: usize = 32 << 20;
const MAX_PARTS: usize = 10_000;
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(3600);
/// A request that makes no progress for this long is retried, well before the source's `repl-timeout`.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(20);
const DEFAULT_ATTEMPTS: u32 = 6;

pub(super) struct S3 {
    agent: Agent,
    bucket: Bucket,
    credentials: Credentials,
    prefix: String,
    attempts: u32,
}

/// The reason why one attempt of a request has failed.
enum Failure {
    Transient(String),
    Permanent(String),
}

impl From<ureq::Error> for Failure {
    fn from(error: ureq::Error) -> Failure {
        Failure::Transient(error.to_string())
    }
}

/// Returns the first of these environment variables that is not empty.
fn variable(names: &[&str]) -> Option<String> {
    names.iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
}

/// Returns the addressing style that the variables of other S3 tools select.
fn requested_style() -> ToolResult<Option<UrlStyle>> {
    let value = variable(&["AWS_S3_ADDRESSING_STYLE", "AWS_S3_FORCE_PATH_STYLE"]);
    match value.map(|value| value.to_ascii_lowercase()).as_deref() {
        None | Some("auto") => Ok(None),
        Some("path" | "true") => Ok(Some(UrlStyle::Path)),
        Some("virtual" | "false") => Ok(Some(UrlStyle::VirtualHost)),
        Some(_) => Err("AWS_S3_ADDRESSING_STYLE must be path, virtual or auto, and AWS_S3_FORCE_PATH_STYLE \
                        must be true or false"
            .to_owned()),
    }
}

fn create_agent() -> ToolResult<Agent> {
    let bundle = variable(&["AWS_CA_BUNDLE"]);
    let roots = bundle.as_ref().map_or_else(rustls_native_certs::load_native_certs, |path| {
        rustls_native_certs::load_certs_from_paths(Some(Path::new(path)), None)
    });
    if let Some(path) = bundle.filter(|_| roots.certs.is_empty()) {
        return Err(format!("AWS_CA_BUNDLE: {path} is not a readable file with PEM certificates"));
    }
    // As in `aikv-tls`: the other providers need a C++ compiler.
    #[allow(deprecated)]
    let tls = TlsConfig::builder()
        .root_certs(roots.certs.iter().map(|der| Certificate::from_der(der).to_owned()).into())
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let timeout = Some(IO_TIMEOUT);
    let config = Agent::config_builder().tls_config(tls.build()).http_status_as_error(false).max_redirects(0);
    Ok(config.timeout_connect(timeout).timeout_per_read(timeout).timeout_per_write(timeout).build().into())
}

/// Returns the text after an opening XML tag, or an empty string.
fn element<'a>(xml: &'a str, tag: &str) -> &'a str {
    xml.split_once(tag).and_then(|(_, rest)| rest.split('<').next()).unwrap_or_default()
}

/// Interprets an error response. `rusty-s3` has no parser for those.
fn rejection(status: StatusCode, body: &str) -> Failure {
    let code = element(body, "<Code>");
    let text =
        format!("HTTP {} {code}: {}", status.as_u16(), element(body, "<Message>").trim_end_matches('.'));
    match (status.as_u16(), code) {
        (200 | 408 | 429 | 500.., _) | (_, "RequestTimeout" | "BadDigest") => Failure::Transient(text),
        (404, _) => Failure::Permanent(text),
        _ => Failure::Permanent(format!(
            "{text}. Check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and the bucket's policy"
        )),
    }
}

impl S3 {
    /// `location` is `BUCKET` or `BUCKET/PREFIX`.
    pub(super) fn from_environment(location: &str) -> ToolResult<S3> {
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        let credentials = Credentials::from_env()
            .ok_or_else(|| format!("s3://{location} needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"))?;
        let region =
            variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| "us-east-1".to_owned());
        let custom = variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        // A wildcard certificate does not cover a bucket name with dots.
        let usual =
            if custom.is_some() || name.contains('.') { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let style = requested_style()?.unwrap_or(usual);
        let endpoint = custom.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let bucket =
            endpoint.parse().ok().and_then(|url| Bucket::new(url, style, name.to_owned(), region).ok());
        let bucket = bucket.ok_or_else(|| {
            format!("Invalid bucket '{name}' or endpoint '{endpoint}'. AWS_ENDPOINT_URL needs http(s)://")
        })?;
        let attempts =
            variable(&["AWS_MAX_ATTEMPTS"]).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_ATTEMPTS);
        let prefix = prefix.trim_matches('/').to_owned();
        Ok(S3 { agent: create_agent()?, bucket, credentials, prefix, attempts })
    }

    fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T, Failure>) -> io::Result<T> {
        let (mut count, mut delay) = (1, FIRST_RETRY_DELAY);
        loop {
            match attempt() {
                Ok(result) => return Ok(result),
                Err(Failure::Transient(_)) if count < self.attempts => std::thread::sleep(delay),
                Err(Failure::Transient(reason)) => {
                    let url = self.bucket.base_url();
                    return Err(io::Error::other(format!("{count} attempts at {url} failed: {reason}")));
                }
                Err(Failure::Permanent(reason)) => return Err(io::Error::other(reason)),
            }
            (count, delay) = (count + 1, MAX_RETRY_DELAY.min(2 * delay));
        }
    }

    /// Makes one attempt, with the headers of `action`.
    fn send<'a, A: S3Action<'a>>(&self, action: &mut A, body: &[u8]) -> Result<Response<Body>, Failure> {
        let mut request =
            Request::builder().method(A::METHOD.to_str()).uri(action.sign(SIGNATURE_LIFETIME).as_str());
        for (name, value) in action.headers_mut().iter() {
            request = request.header(name, value);
        }
        let request = request.body(()).map_err(|error| Failure::Permanent(error.to_string()))?;
        let mut response = match A::METHOD {
            Method::Put | Method::Post => self.agent.run(request.map(|()| body))?,
            _ => self.agent.run(request)?,
        };
        match response.status() {
            status if status.is_success() => Ok(response),
            status => Err(rejection(status, &response.body_mut().read_to_string()?)),
        }
    }

    /// Sends a request with retries, and reads the response. The store verifies the MD5 of an upload.
    fn call<'a, A: S3Action<'a>>(&self, mut action: A, body: &[u8]) -> io::Result<Response<String>> {
        if matches!(A::METHOD, Method::Put) {
            action.headers_mut().insert("content-md5", BASE64_STANDARD.encode(Md5::digest(body)));
        }
        self.retry(|| {
            let mut response = self.send(&mut action, body)?;
            let text = response.body_mut().read_to_string()?;
            // The completion of an upload can fail after the status 200 has been sent.
            if text.contains("<Code>") {
                Err(rejection(response.status(), &text))
            } else {
                Ok(response.map(|_| text))
            }
        })
    }
}

impl Sink for S3 {
    fn describe(&self, path: &str) -> String {
        format!("s3://{}", join(self.bucket.name(), &join(&self.prefix, path)))
    }

    fn create(&self, path: &str) -> io::Result<Box<dyn Upload + '_>> {
        Ok(Box::new(NewObject {
            s3: self,
            key: join(&self.prefix, path),
            upload_id: None,
            etags: Vec::new(),
        }))
    }

    fn as_store(&self) -> Option<&dyn Store> {
        Some(self)
    }
}

impl Store for S3 {
    fn list(&self, dir: &str) -> io::Result<Vec<Listed>> {
        let mut prefix = join(&self.prefix, dir);
        prefix.extend((!prefix.is_empty()).then_some('/'));
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(&prefix);
        action.with_delimiter("/");
        let mut names = Vec::new();
        loop {
            let page = ListObjectsV2::parse_response(self.call(action.clone(), &[])?.body())
                .map_err(io::Error::other)?;
            let listed = |path: &str, bytes| Listed {
                name: path.rsplit('/').next().unwrap_or(path).to_owned(),
                bytes,
            };
            names.extend(
                page.common_prefixes.iter().map(|dir| listed(dir.prefix.trim_end_matches('/'), None)),
            );
            names.extend(page.contents.iter().map(|object| listed(&object.key, object.size)));
            let Some(token) = page.next_continuation_token else { return Ok(names) };
            action.query_mut().remove("continuation-token");
            action.with_continuation_token(token);
        }
    }

    fn read(&self, path: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(Download { s3: self, key: join(&self.prefix, path), offset: 0, body: None }))
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        self.call(self.bucket.delete_object(Some(&self.credentials), &join(&self.prefix, path)), &[])
            .map(drop)
    }

    fn lock(&self, _: &str) -> io::Result<Option<File>> {
        Ok(None)
    }
}

struct NewObject<'a> {
    s3: &'a S3,
    key: String,
    /// Set while a multipart upload is open.
    upload_id: Option<String>,
    etags: Vec<String>,
}

impl Upload for NewObject<'_> {
    fn part_bytes(&self) -> usize {
        PART_BYTES
    }

    fn write_part(&mut self, part: &[u8]) -> io::Result<()> {
        let (s3, credentials) = (self.s3, Some(&self.s3.credentials));
        if self.etags.len() == MAX_PARTS {
            return Err(io::Error::other(
                "the snapshot exceeds 312 GiB. Back up to a directory or with --to -",
            ));
        }
        let id = match &mut self.upload_id {
            Some(id) => id,
            unset => {
                let response = s3.call(s3.bucket.create_multipart_upload(credentials, &self.key), &[])?;
                // `rusty-s3` rejects the response of rclone, whose root element has another name.
                let id = Some(element(response.body(), "<UploadId>")).filter(|id| !id.is_empty());
                unset.insert(id.ok_or_else(|| io::Error::other("the response has no upload ID"))?.to_owned())
            }
        };
        let response =
            s3.call(s3.bucket.upload_part(credentials, &self.key, self.etags.len() as u16 + 1, id), part)?;
        let etag = response.headers().get("etag").and_then(|etag| etag.to_str().ok());
        self.etags.push(etag.ok_or_else(|| io::Error::other("the response has no ETag"))?.to_owned());
        Ok(())
    }

    fn finish(&mut self, last_part: &[u8]) -> io::Result<()> {
        let (s3, credentials) = (self.s3, Some(&self.s3.credentials));
        let Some(id) = self.upload_id.clone() else {
            return s3.call(s3.bucket.put_object(credentials, &self.key), last_part).map(drop);
        };
        self.write_part(last_part)?;
        let action = s3.bucket.complete_multipart_upload(
            credentials,
            &self.key,
            &id,
            self.etags.iter().map(String::as_str),
        );
        s3.call(action.clone(), action.body().as_bytes())?;
        self.upload_id = None;
        Ok(())
    }
}

impl Drop for NewObject<'_> {
    fn drop(&mut self) {
        if let Some(id) = &self.upload_id {
            let mut abort = self.s3.bucket.abort_multipart_upload(Some(&self.s3.credentials), &self.key, id);
            let _store_may_be_down = self.s3.send(&mut abort, &[]);
        }
    }
}

/// Reads an object, and resumes after a broken connection.
struct Download<'a> {
    s3: &'a S3,
    key: String,
    offset: u64,
    body: Option<BodyReader<'static>>,
}

impl Download<'_> {
    fn request_rest(&self) -> Result<BodyReader<'static>, Failure> {
        let mut action = self.s3.bucket.get_object(Some(&self.s3.credentials), &self.key);
        if self.offset > 0 {
            action.headers_mut().insert("range", format!("bytes={}-", self.offset));
        }
        Ok(self.s3.send(&mut action, &[])?.into_body().into_reader())
    }
}

impl Read for Download<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.s3.retry(|| {
            let mut body = self.body.take().map_or_else(|| self.request_rest(), Ok)?;
            let count = body.read(out).map_err(|error| Failure::Transient(error.to_string()))?;
            self.offset += count as u64;
            self.body = Some(body);
            Ok(count)
        })
    }
}
