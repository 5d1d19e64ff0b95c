//! Stores backups in S3 or a compatible store. `rusty-s3` signs the requests, and `ureq` sends them.

use super::credentials::Provider;
use super::http::{Failure, create_agent, element, proxy_for};
use super::store::{Listed, OnSent, Sink, Store, Upload, join};
use crate::ToolResult;
use crate::command_line::variable;
use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Bucket, Method, S3Action, UrlStyle, signing};
use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;
use ureq::http::{Request, Response};
use ureq::{Agent, Body, BodyReader, SendBody};
use url::Url;

/// With [`MAX_PARTS`], this allows 312 GiB per shard. Some stores require parts of equal size.
const PART_BYTES: usize = 32 << 20;
const MAX_PARTS: usize = 10_000;
/// A signed URL can end up in the log of a proxy. It must be valid only at the start of its request, so this
/// is the clock skew that S3 tolerates.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);
const ADVICE: &str = "Check the credentials, AWS_REGION and the bucket's policy";
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(20);
const DEFAULT_ATTEMPTS: u32 = 6;

pub(super) struct S3 {
    agent: Agent,
    bucket: Bucket,
    credentials: Provider,
    prefix: String,
    attempts: u32,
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

/// Parses a listing in any XML namespace. `rusty-s3` accepts only that of AWS, and Google has its own.
fn parse_listing(xml: &str) -> io::Result<ListObjectsV2Response> {
    const ROOT: &str = r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#;
    let content = xml.split_once("<ListBucketResult").and_then(|(_, rest)| rest.split_once('>'));
    let (_, content) = content.ok_or_else(|| io::Error::other("the response is not a listing"))?;
    ListObjectsV2::parse_response(&[ROOT, content].concat()).map_err(io::Error::other)
}

/// The body of a request.
struct Reporting<'a, 'b> {
    rest: &'a [u8],
    on_sent: OnSent<'b>,
}

impl Read for Reporting<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.rest.read(out).inspect(|count| (self.on_sent)(*count))
    }
}

impl S3 {
    /// `location` is `BUCKET` or `BUCKET/PREFIX`.
    pub(super) fn from_environment(location: &str) -> ToolResult<S3> {
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        let region =
            variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| "us-east-1".to_owned());
        let credentials = Provider::from_environment(&region)?;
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
        Ok(S3 { agent: create_agent(proxy_for(bucket.base_url())?)?, bucket, credentials, prefix, attempts })
    }

    fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        let (mut count, mut delay) = (1, FIRST_RETRY_DELAY);
        loop {
            match attempt() {
                Ok(result) => return Ok(result),
                Err(Failure::Transient(_)) if count < self.attempts => std::thread::sleep(delay),
                Err(Failure::Transient(reason)) => {
                    let url = self.bucket.base_url();
                    return Err(Failure::Permanent(format!("{count} attempts at {url} failed: {reason}")));
                }
                Err(failure) => return Err(failure),
            }
            (count, delay) = (count + 1, MAX_RETRY_DELAY.min(2 * delay));
        }
    }

    /// Signs an action that was made without credentials, because those can expire between its attempts.
    fn sign<'a, A: S3Action<'a>>(&self, action: &mut A) -> Result<Url, Failure> {
        let (keys, unsigned) = (self.credentials.current()?, action.sign(SIGNATURE_LIFETIME));
        let (query, mut url) = (Vec::from_iter(unsigned.query_pairs()), unsigned.clone());
        url.set_query(None);
        let headers = Vec::from_iter(action.headers_mut().iter());
        Ok(signing::sign(
            &super::now(),
            A::METHOD,
            url,
            keys.key(),
            keys.secret(),
            keys.token(),
            self.bucket.region(),
            SIGNATURE_LIFETIME.as_secs(),
            query.iter().map(|(name, value)| (&**name, &**value)),
            headers.iter().copied(),
        ))
    }

    /// Makes one attempt, with the headers of `action`.
    fn send<'a, A: S3Action<'a>>(
        &self,
        action: &mut A,
        body: &[u8],
        on_sent: OnSent<'_>,
    ) -> Result<Response<Body>, Failure> {
        let mut request = Request::builder().method(A::METHOD.to_str()).uri(self.sign(action)?.as_str());
        for (name, value) in action.headers_mut().iter() {
            request = request.header(name, value);
        }
        let is_upload = matches!(A::METHOD, Method::Put) && !body.is_empty();
        if is_upload {
            // A store that refuses in the middle of a body resets the connection, which hides its reason.
            request = request.header("expect", "100-continue").header("content-length", body.len());
        }
        let request = request.body(()).map_err(|error| Failure::Permanent(error.to_string()))?;
        let mut reader = Reporting { rest: body, on_sent };
        let mut response = match A::METHOD {
            _ if is_upload => self
                .agent
                .run(Request::from_parts(request.into_parts().0, SendBody::from_reader(&mut reader)))?,
            Method::Put | Method::Post => self.agent.run(request.map(|()| body))?,
            _ => self.agent.run(request)?,
        };
        match response.status() {
            status if status.is_success() => Ok(response),
            status => Err(Failure::of_response(status, &response.body_mut().read_to_string()?, ADVICE)),
        }
    }

    fn call<'a>(&self, action: impl S3Action<'a>, body: &[u8]) -> Result<Response<String>, Failure> {
        self.call_with_progress(action, body, &mut drop)
    }

    /// Sends a request with retries, and reads the response. The store verifies the MD5 of an upload.
    fn call_with_progress<'a, A: S3Action<'a>>(
        &self,
        mut action: A,
        body: &[u8],
        on_sent: OnSent<'_>,
    ) -> Result<Response<String>, Failure> {
        if matches!(A::METHOD, Method::Put) {
            action.headers_mut().insert("content-md5", BASE64_STANDARD.encode(Md5::digest(body)));
        }
        self.retry(|| {
            let mut response = self.send(&mut action, body, on_sent)?;
            let text = response.body_mut().read_to_string()?;
            // The completion of an upload can fail after the status 200 has been sent.
            if text.contains("<Code>") {
                Err(Failure::of_response(response.status(), &text, ADVICE))
            } else {
                Ok(response.map(|_| text))
            }
        })
    }

    fn has_object(&self, key: &str, bytes: usize) -> bool {
        self.call(self.bucket.head_object(None, key), &[]).is_ok_and(|response| {
            response.headers().get("content-length").is_some_and(|length| *length == bytes.to_string())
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
        let mut action = self.bucket.list_objects_v2(None);
        action.with_prefix(&prefix);
        action.with_delimiter("/");
        let mut names = Vec::new();
        loop {
            let page = parse_listing(self.call(action.clone(), &[])?.body())?;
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
        match self.call(self.bucket.delete_object(None, &join(&self.prefix, path)), &[]) {
            // Unlike AWS, Google refuses the repetition of a deletion whose reply was lost.
            Ok(_) | Err(Failure::Missing(_)) => Ok(()),
            Err(failure) => Err(failure.into()),
        }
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

    fn write_part(&mut self, part: &[u8], on_sent: OnSent<'_>) -> io::Result<()> {
        let s3 = self.s3;
        if self.etags.len() == MAX_PARTS {
            return Err(io::Error::other(
                "the snapshot exceeds 312 GiB. Back up to a directory or with --to -",
            ));
        }
        let id = match &mut self.upload_id {
            Some(id) => id,
            unset => {
                let response = s3.call(s3.bucket.create_multipart_upload(None, &self.key), &[])?;
                // `rusty-s3` rejects the response of rclone, whose root element has another name.
                let id = Some(element(response.body(), "<UploadId>")).filter(|id| !id.is_empty());
                unset.insert(id.ok_or_else(|| io::Error::other("the response has no upload ID"))?.to_owned())
            }
        };
        let action = s3.bucket.upload_part(None, &self.key, self.etags.len() as u16 + 1, id);
        let response = s3.call_with_progress(action, part, on_sent)?;
        let etag = response.headers().get("etag").and_then(|etag| etag.to_str().ok());
        self.etags.push(etag.ok_or_else(|| io::Error::other("the response has no ETag"))?.to_owned());
        Ok(())
    }

    fn finish(&mut self, last_part: &[u8]) -> io::Result<()> {
        let s3 = self.s3;
        let Some(id) = self.upload_id.clone() else {
            return Ok(s3.call(s3.bucket.put_object(None, &self.key), last_part).map(drop)?);
        };
        let bytes = self.etags.len() * PART_BYTES + last_part.len();
        self.write_part(last_part, &mut drop)?;
        let action =
            s3.bucket.complete_multipart_upload(None, &self.key, &id, self.etags.iter().map(String::as_str));
        match s3.call(action.clone(), action.body().as_bytes()) {
            Ok(_) => {}
            // An earlier attempt has completed the upload, but its reply was lost. No other run has this key.
            Err(Failure::Missing(_)) if s3.has_object(&self.key, bytes) => {}
            Err(failure) => return Err(failure.into()),
        }
        self.upload_id = None;
        Ok(())
    }
}

impl Drop for NewObject<'_> {
    fn drop(&mut self) {
        if let Some(id) = &self.upload_id {
            let mut abort = self.s3.bucket.abort_multipart_upload(None, &self.key, id);
            let _store_may_be_down = self.s3.send(&mut abort, &[], &mut drop);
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
        let mut action = self.s3.bucket.get_object(None, &self.key);
        if self.offset > 0 {
            action.headers_mut().insert("range", format!("bytes={}-", self.offset));
        }
        Ok(self.s3.send(&mut action, &[], &mut drop)?.into_body().into_reader())
    }
}

impl Read for Download<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let result = self.s3.retry(|| {
            let mut body = self.body.take().map_or_else(|| self.request_rest(), Ok)?;
            let count = body.read(out).map_err(|error| Failure::Transient(error.to_string()))?;
            self.offset += count as u64;
            self.body = Some(body);
            Ok(count)
        });
        Ok(result?)
    }
}
