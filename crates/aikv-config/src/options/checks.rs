//! Validates the values of text options. An error is the reason that CONFIG SET reports.

use aikv_sys::util::num::parse_f64;
use aikv_timeseries::parse_compaction_policy;

/// Validates an IP address or hostname. The value is stored as one token in the topology's text encoding.
pub(super) fn address(text: &str) -> Result<(), &'static str> {
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.:_%".contains(&byte)) && text != "-" {
        Ok(())
    } else {
        Err("argument must be an IP address or a host name")
    }
}

pub(super) fn ipv4(text: &str) -> Result<(), &'static str> {
    let is_valid = text.is_empty() || text.parse::<std::net::Ipv4Addr>().is_ok();
    if is_valid { Ok(()) } else { Err("Invalid IPv4 address") }
}

pub(super) fn ipv6(text: &str) -> Result<(), &'static str> {
    let is_valid = text.is_empty() || text.parse::<std::net::Ipv6Addr>().is_ok();
    if is_valid { Ok(()) } else { Err("Invalid IPv6 address") }
}

pub(super) fn host_name(name: &str) -> Result<(), &'static str> {
    if name.len() >= 256 {
        return Err("Hostnames must be less than 256 characters");
    }
    // A lone hyphen means "no hostname" in the topology's text encoding.
    if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)) && name != "-" {
        Ok(())
    } else {
        Err("Hostnames may only contain alphanumeric characters, hyphens or dots")
    }
}

/// Rejects the lists that would match no certificate, although they seem to.
pub(super) fn peer_names(names: &str) -> Result<(), &'static str> {
    if names.contains(|c: char| c.is_whitespace() && c != ' ') {
        Err("tls-expected-peer-name must not contain whitespace other than spaces separating names")
    } else if !names.is_empty() && names.trim().is_empty() {
        Err("tls-expected-peer-name contains no usable name; use an empty string to disable it")
    } else if names.split(' ').any(|name| name.parse::<std::net::IpAddr>().is_ok()) {
        Err("tls-expected-peer-name accepts DNS names only")
    } else {
        Ok(())
    }
}

/// Rejects characters that have a special meaning in the output of CLUSTER NODES.
pub(super) fn node_name(name: &str) -> Result<(), &'static str> {
    if name.bytes().any(|byte| byte.is_ascii_control() || b" !\"#$%&'()*+,:;<=>?@[\\]^{|}~".contains(&byte)) {
        Err("Announced human node name contained invalid character")
    } else {
        Ok(())
    }
}

/// Sentinel's events separate their fields with spaces.
pub(super) fn master_name(name: &str) -> Result<(), &'static str> {
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("the name must be one word");
    }
    Ok(())
}

fn one_of(text: &str, allowed: &[&str], failure: &'static str) -> Result<(), &'static str> {
    if allowed.contains(&text) { Ok(()) } else { Err(failure) }
}

pub(super) fn strict_or_relaxed(text: &str) -> Result<(), &'static str> {
    one_of(text, &["strict", "relaxed"], "argument must be 'strict' or 'relaxed'")
}

pub(super) fn sync_or_best_effort(text: &str) -> Result<(), &'static str> {
    one_of(text, &["sync", "best-effort"], "argument must be 'sync' or 'best-effort'")
}

pub(super) fn compaction_policy(text: &str) -> Result<(), &'static str> {
    parse_compaction_policy(text).map(drop).ok_or("argument must be a list of rules such as avg:1M:30d")
}

pub(super) fn value_distance(text: &str) -> Result<(), &'static str> {
    let distance = parse_f64(text.as_bytes()).filter(|distance| *distance >= 0.0);
    distance.map(drop).ok_or("argument must be a number that is not negative")
}

pub(super) fn scorer(text: &str) -> Result<(), &'static str> {
    const SCORERS: [&str; 10] = [
        "",
        "BM25",
        "BM25STD",
        "BM25STD.NORM",
        "BM25STD.TANH",
        "DISMAX",
        "DOCSCORE",
        "HAMMING",
        "TFIDF",
        "TFIDF.DOCNORM",
    ];
    one_of(text, &SCORERS, "Invalid default scorer value")
}

pub(super) fn size_or_unlimited(text: &str) -> Result<(), &'static str> {
    let is_valid = text == "-1" || aikv_sys::util::memsize::parse_memory(text.as_bytes()).is_some();
    if is_valid { Ok(()) } else { Err("argument must be a memory value") }
}

pub(super) fn version(text: &str) -> Result<(), &'static str> {
    let numbers = text.split('.').filter(|part| part.len() <= 3 && part.parse::<u16>().is_ok()).count();
    let is_valid = numbers == 3 && text.split('.').count() == 3;
    if text.is_empty() || is_valid { Ok(()) } else { Err("version must have three numbers, such as 8.2.0") }
}

pub(super) fn proc_title(template: &str) -> Result<(), &'static str> {
    const VARIABLES: [&str; 7] =
        ["title", "listen-addr", "server-mode", "port", "tls-port", "unixsocket", "config-file"];
    let invalid = Err("template format is invalid or contains unknown variables");
    let mut rest = template;
    while let Some((_, tail)) = rest.split_once('{') {
        // `{{` is an escaped brace.
        rest = match tail.strip_prefix('{') {
            Some(tail) => tail,
            None => match tail.split_once('}') {
                Some((name, tail)) if VARIABLES.contains(&name) => tail,
                _ => return invalid,
            },
        };
    }
    if template.trim_matches(' ').is_empty() { invalid } else { Ok(()) }
}
