//! Backups to a bucket in memory that has the quirks of real providers, and credentials from imitations of STS
//! and of a container's agent. Every endpoint is on loopback.

use super::{Shell, backup_line, digest, send, start, start_with_large_key};
use aikv_testkit::{Client, wait_until};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

const LOCATION: &str = "s3://bucket";

struct Request {
    /// The request line and the headers.
    head: String,
    input: BufReader<TcpStream>,
}

/// A status and a body. `None` closes the connection instead.
type Response = Option<(u16, Vec<u8>)>;

impl Request {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn length(&self) -> usize {
        self.header("content-length").map_or(0, |length| length.parse().unwrap())
    }

    fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.head.split(' ').nth(1)?.split(['?', '&']);
        pairs.find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.replace("%2F", "/")))
    }

    fn body(&mut self) -> Vec<u8> {
        if self.header("expect").is_some() {
            self.input.get_mut().write_all(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap();
        }
        let mut body = vec![0; self.length()];
        self.input.read_exact(&mut body).unwrap();
        body
    }
}

fn ok(body: impl Into<Vec<u8>>) -> (u16, Vec<u8>) {
    (200, body.into())
}

fn refusal(status: u16, code: &str) -> (u16, Vec<u8>) {
    (status, format!("<Error><Code>{code}</Code><Message>No</Message></Error>").into())
}

/// Serves one request per connection, and returns the URL.
fn serve(mut handle: impl FnMut(&mut Request) -> Response + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut request = Request { head: String::new(), input: BufReader::new(stream) };
            while request.input.read_line(&mut request.head).is_ok_and(|bytes| bytes > 2) {}
            let Some((status, body)) = handle(&mut request) else { continue };
            let (length, out) = (body.len(), request.input.get_mut());
            let head = format!(
                "HTTP/1.1 {status} X\r\nETag: e\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
            );
            let body = if request.head.starts_with("HEAD") { &[][..] } else { &body[..] };
            let _gone = io::copy(&mut head.as_bytes().chain(body), out);
        }
    });
    url
}

/// Lists as Google Cloud Storage does, and forgets a completed upload as MinIO does.
#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    upload: Option<Vec<u8>>,
}

impl Bucket {
    fn handle(&mut self, request: &mut Request) -> (u16, Vec<u8>) {
        let (body, is_upload) = (request.body(), request.parameter("uploadId").is_some());
        let words: Vec<&str> = request.head.split([' ', '?']).collect();
        let key = words[1].trim_start_matches("/bucket/").to_owned();
        match (words[0], is_upload) {
            ("GET", _) if key.is_empty() => {
                return ok(self.list(&request.parameter("prefix").unwrap_or_default()));
            }
            ("GET" | "HEAD", _) => {
                return self.objects.get(&key).cloned().map_or(refusal(404, "NoSuchKey"), ok);
            }
            (_, true) if self.upload.is_none() => return refusal(404, "NoSuchUpload"),
            ("POST", false) => self.upload = Some(Vec::new()),
            ("PUT", true) => self.upload.as_mut().unwrap().extend(body),
            ("POST", true) => drop(self.objects.insert(key, self.upload.take().unwrap())),
            ("PUT", false) => drop(self.objects.insert(key, body)),
            _ => drop(self.objects.remove(&key)),
        }
        ok("<UploadId>1</UploadId>")
    }

    fn list(&self, prefix: &str) -> String {
        let entries = self.objects.iter().filter_map(|(key, bytes)| {
            Some(match key.strip_prefix(prefix)?.split_once('/') {
                Some((dir, _)) => format!("<CommonPrefixes><Prefix>{prefix}{dir}/</Prefix></CommonPrefixes>"),
                None => format!(
                    "<Contents><Key>{key}</Key><Generation>1</Generation><Size>{}</Size></Contents>",
                    bytes.len()
                ),
            })
        });
        format!(
            "<?xml version='1.0' encoding='UTF-8'?><ListBucketResult \
             xmlns='http://doc.s3.amazonaws.com/2006-03-01'><Name>bucket</Name>{}</ListBucketResult>",
            String::from_iter(BTreeSet::from_iter(entries))
        )
    }
}

/// Returns a shell without credentials. `handle` stands between it and its bucket.
fn shell_without_keys(
    mut handle: impl FnMut(&mut Bucket, &mut Request) -> Response + Send + 'static,
) -> Shell {
    let (mut shell, mut bucket) = (Shell::new(), Bucket::default());
    let url = serve(move |request| handle(&mut bucket, request));
    shell.variables.extend([("AWS_ENDPOINT_URL", url), ("AWS_MAX_ATTEMPTS", "2".to_owned())]);
    shell
}

fn shell_with(handle: impl FnMut(&mut Bucket, &mut Request) -> Response + Send + 'static) -> Shell {
    let mut shell = shell_without_keys(handle);
    shell
        .variables
        .extend(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "test".to_owned())));
    shell
}

#[test]
fn lost_completion_succeeds_only_if_the_object_exists() {
    let server = start_with_large_key();
    for is_stored in [true, false] {
        let shell = shell_with(move |bucket, request| {
            let is_completion = request.head.starts_with("POST") && bucket.upload.is_some();
            let response = bucket.handle(request);
            bucket.objects.retain(|key, _| is_stored || !key.ends_with(".rdb"));
            (!is_completion).then_some(response)
        });
        if is_stored {
            shell.run(&backup_line(server.port, LOCATION));
            assert_eq!(digest(&shell.restore(LOCATION)), digest(&server));
        } else {
            shell.fails(&backup_line(server.port, LOCATION), "NoSuchUpload");
        }
    }
}

#[test]
fn refusal_before_the_body_is_reported_with_its_reason() {
    let shell = shell_with(|bucket, request| {
        Some(if request.length() > 1 << 20 { refusal(403, "AccessDenied") } else { bucket.handle(request) })
    });
    let server = start_with_large_key();
    shell.fails(&backup_line(server.port, LOCATION), "AccessDenied");
}

#[test]
fn source_is_read_while_a_part_is_uploaded() {
    let server = start("--rdbcompression no");
    // The bytes after the first part exceed the buffers of the sockets.
    send(&server, "SETRANGE large 49000000 end");
    let mut client = Client::new(TcpStream::connect(("127.0.0.1", server.port)).unwrap());
    let shell = shell_with(move |bucket, request| {
        let response = bucket.handle(request);
        if request.parameter("partNumber").is_some() {
            wait_until("the end of the snapshot", || client.info("connected_slaves") == "0");
        }
        Some(response)
    });
    shell.run(&backup_line(server.port, LOCATION));
    assert_eq!(digest(&shell.restore(LOCATION)), digest(&server));
}

#[test]
fn proxy_variables_are_read_as_in_curl() {
    let shell = shell_with(|bucket, request| Some(bucket.handle(request)));
    let proxy = serve(|_| Some(refusal(502, "")));
    let list = |variables: &str| format!("{} aikv backups {LOCATION}", variables.replace('@', &proxy));
    let server = start("");
    shell.run(&backup_line(server.port, LOCATION));
    for variables in ["HTTPS_PROXY=@", "HTTP_PROXY=@ NO_PROXY='a, 127.0.0.1'", "ALL_PROXY=@ no_proxy='*'"] {
        shell.run(&list(variables));
    }
    for variables in ["http_proxy=@", "ALL_PROXY=@", "HTTP_PROXY=@ NO_PROXY=27.0.0.1"] {
        shell.fails(&list(variables), "502");
    }
    shell.run(&list("HTTP_PROXY=@ NO_PROXY=localhost,127.0.0.0/8"));
    for (name, scheme) in [("ALL_PROXY", "socks5"), ("http_proxy", "socks4a"), ("all_proxy", "socks5h")] {
        let variable = format!("{name}={}", proxy.replace("http", scheme));
        shell.fails(&list(&variable), &format!("{name} must be the URL of an HTTP or HTTPS proxy"));
        shell.run(&list(&format!("{variable} NO_PROXY=127.0.0.1")));
    }
}

/// Returns a shell whose bucket accepts only the latest of the keys `key1`, `key2` and so on, and their count.
fn shell_with_issued_keys() -> (Shell, Arc<Mutex<u32>>) {
    let issued = Arc::new(Mutex::new(0));
    let latest = Arc::clone(&issued);
    let shell = shell_without_keys(move |bucket, request| {
        let is_valid =
            request.parameter("X-Amz-Credential")?.starts_with(&format!("key{}/", latest.lock().unwrap()))
                && request.parameter("X-Amz-Security-Token")? == "session"
                && request.parameter("X-Amz-Expires")? == "900";
        Some(if is_valid { bucket.handle(request) } else { refusal(403, "ExpiredToken") })
    });
    shell.run("echo first > token");
    (shell, issued)
}

#[test]
fn web_identity_is_renewed_with_the_current_token_before_it_expires() {
    let ((mut shell, issued), server) = (shell_with_issued_keys(), start(""));
    let (count, token_file) = (Arc::clone(&issued), shell.dir.path().join("token"));
    let sts = serve(move |request| {
        let (form, mut count) = (String::from_utf8(request.body()).unwrap(), count.lock().unwrap());
        let (token, year) = if *count == 0 { ("first", 2000) } else { ("second", 2999) };
        let expected = format!(
            "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleArn=role&RoleSessionName=aikv&\
             WebIdentityToken={token}"
        );
        if form != expected {
            return Some(refusal(400, "InvalidIdentityToken"));
        }
        *count += 1;
        std::fs::write(&token_file, "second").unwrap();
        Some(ok(format!(
            "<Credentials><SessionToken>session</SessionToken><SecretAccessKey>secret</SecretAccessKey>\
             <Expiration>{year}-01-01T00:00:00Z</Expiration><AccessKeyId>key{count}</AccessKeyId></Credentials>"
        )))
    });
    let variables =
        [("AWS_ENDPOINT_URL_STS", &*sts), ("AWS_ROLE_ARN", "role"), ("AWS_WEB_IDENTITY_TOKEN_FILE", "token")];
    shell.variables.extend(variables.map(|(name, value)| (name, value.to_owned())));
    let line = backup_line(server.port, LOCATION);
    shell.run(&line);
    assert_eq!(*issued.lock().unwrap(), 2);
    shell.fails(&format!("echo wrong > token; {line}"), "InvalidIdentityToken");
    shell.fails(&format!("rm token; {line}"), "token: No such file");
}

#[test]
fn container_endpoint_gets_its_token_and_is_never_proxied() {
    let ((mut shell, issued), server) = (shell_with_issued_keys(), start(""));
    let agent = serve(move |request| {
        if request.header("authorization") != Some("first") {
            return Some(refusal(401, ""));
        }
        *issued.lock().unwrap() = 1;
        Some(ok(r#"{"AccessKeyId": "key1", "SecretAccessKey": "secret", "Token": "session",
                    "Expiration": "2999-01-01T00:00:00Z"}"#))
    });
    // `NO_PROXY` covers only the bucket, which is at 127.0.0.1.
    shell.variables.extend([
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", agent.replace("127.0.0.1", "localhost")),
        ("HTTP_PROXY", serve(|_| Some(refusal(502, "")))),
        ("NO_PROXY", "127.0.0.1".to_owned()),
    ]);
    let line = backup_line(server.port, LOCATION);
    shell.fails(&line, "no credentials from http://localhost");
    shell.run(&format!("AWS_CONTAINER_AUTHORIZATION_TOKEN=first {line}"));
    shell.run(&format!(
        "AWS_CONTAINER_AUTHORIZATION_TOKEN=old AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=token {line}"
    ));
}

#[test]
fn failed_renewal_keeps_the_keys_only_until_they_expire() {
    for minutes in [4, -1] {
        let ((mut shell, issued), server) = (shell_with_issued_keys(), start(""));
        let expiry = shell.run(&format!("date -u -d '{minutes} minutes' +%FT%TZ"));
        let agent = serve(move |_| {
            if std::mem::replace(&mut *issued.lock().unwrap(), 1) == 1 {
                return Some(refusal(403, ""));
            }
            let keys = r#""AccessKeyId": "key1", "SecretAccessKey": "secret", "Token": "session""#;
            Some(ok(format!(r#"{{{keys}, "Expiration": "{}"}}"#, expiry.trim())))
        });
        shell.variables.push(("AWS_CONTAINER_CREDENTIALS_FULL_URI", agent));
        let line = backup_line(server.port, LOCATION);
        if minutes > 0 {
            assert!(shell.run(&line).contains("Backed up"));
        } else {
            shell.fails(&line, "no credentials from");
        }
    }
}
