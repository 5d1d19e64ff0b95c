//! A replica's handshake with its primary, as a state machine without I/O (`syncWithMaster` in Redis).

use super::ID_LENGTH;
use super::primary_link::{LinkState, PrimaryLink};
use super::source_options;
use aikv_db::propagation::{ReplId, ReplOffset};
use aikv_db::resp::push_request;
use aikv_sys::log;
use aikv_sys::util::text::without_echoed_args;

/// The Valkey version whose RDB format AiKv understands, sent as `REPLCONF version`. Without this option,
/// Valkey sends the Redis 7.2 format and fails if any hash field has a TTL. Redis rejects the option, which
/// is harmless.
pub const VALKEY_VERSION: &[u8] = b"9.0.0";

/// The first word of an HA cluster's reply to `REPLCONF standby`.
pub const HA_SOURCE: &str = "HA";

/// Limit on the part of a refusal that the health report quotes.
const MAX_REFUSAL_CHARS: usize = 200;

/// The handshake command whose reply is expected next, in protocol order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeStep {
    /// `PING`, which checks that the primary responds.
    Ping,
    /// `AUTH`, sent only if `masterauth` is set.
    Auth,
    /// `REPLCONF listening-port`.
    Port,
    /// `REPLCONF ip-address`.
    Address,
    /// `REPLCONF capa`.
    Capa,
    /// `REPLCONF version`.
    Version,
    /// The `CONFIG GET` of a standby, or of a replica of Redis. The source may refuse it.
    Options,
    /// The length of a string in that reply. Holds the number of strings that are still to come.
    OptionLength(usize),
    /// That string, and the number of later ones.
    OptionString(usize),
    /// A standby's `HELLO`, whose reply has many lines. It ends where the reply to `REPLCONF standby` starts.
    Hello,
    /// A later line of that reply, which is no string, or the reply to `REPLCONF standby`.
    Standby,
    /// A string in the reply to `HELLO`.
    HelloString,
    /// `PSYNC`, with the `FAILOVER` option during a failover.
    Psync,
    /// A plain `PSYNC`. Sent if the target rejects `PSYNC ... FAILOVER` because the target is already a
    /// primary.
    PsyncAfterFailover,
}

/// The form of a `PSYNC` request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PsyncMode {
    Plain,
    /// With the `FAILOVER` option, which promotes the other server.
    Failover,
}

/// The values that a replica sends during the handshake.
#[derive(Clone, Debug, Default)]
pub struct HandshakeParams {
    /// Arguments of `AUTH`; empty to skip authentication.
    pub auth_args: Vec<Vec<u8>>,
    /// The listening port to announce.
    pub port: u16,
    /// The IP address to announce. If empty, the primary uses the connection's address.
    pub address: String,
    /// True to promote the other server with `PSYNC ... FAILOVER`.
    pub failover: bool,
    /// The argument of `REPLCONF standby`, which is 0 without a token. `None` on a replica.
    pub standby_token: Option<u64>,
}

/// The action that a handshake reply calls for.
#[derive(Debug, PartialEq, Eq)]
pub enum HandshakeEvent {
    /// Wait for the next reply.
    Pending,
    /// Send these bytes to the primary.
    Send(Vec<u8>),
    /// The primary accepted a partial resync, optionally under a new replication ID.
    Continue(Option<ReplId>),
    /// An RDB transfer follows.
    FullResync,
    /// The source of a standby has slots, so it would send only one shard.
    Sharded,
    /// The handshake failed, with the message to log.
    Failed(String),
}

impl PrimaryLink {
    /// Starts the handshake on a new connection and returns the `PING` to send.
    pub fn start_handshake(&mut self) -> Vec<u8> {
        self.state = LinkState::Handshake(HandshakeStep::Ping);
        request(&[b"PING"])
    }

    /// Advances the handshake with one reply line, without its line ending.
    pub fn handle_reply(&mut self, line: &[u8], params: &HandshakeParams) -> HandshakeEvent {
        let LinkState::Handshake(step) = self.state else { return HandshakeEvent::Pending };
        if line.is_empty() {
            // An empty line is a keepalive.
            return HandshakeEvent::Pending;
        }
        let text = without_echoed_args(&String::from_utf8_lossy(line)).to_owned();
        let is_error = line.starts_with(b"-");
        let mut next = match step {
            HandshakeStep::Ping => return self.handle_ping_reply(&text, params),
            HandshakeStep::Auth if is_error => {
                return HandshakeEvent::Failed(format!("Unable to AUTH to MASTER: {text}"));
            }
            HandshakeStep::Auth => HandshakeStep::Port,
            HandshakeStep::Port if params.address.is_empty() => HandshakeStep::Capa,
            HandshakeStep::Port => HandshakeStep::Address,
            HandshakeStep::Address => HandshakeStep::Capa,
            HandshakeStep::Capa => HandshakeStep::Version,
            HandshakeStep::Version if params.standby_token.is_some() => HandshakeStep::Options,
            // Only Redis rejects the version, and only Redis has options that a replica cannot follow.
            HandshakeStep::Version if is_error && !params.failover => {
                self.state = LinkState::Handshake(HandshakeStep::Options);
                return HandshakeEvent::Send(request(&source_options::REQUEST));
            }
            HandshakeStep::Version => HandshakeStep::Psync,
            HandshakeStep::Options => {
                self.source_options.clear();
                next_option_step(text.strip_prefix('*').and_then(|count| count.parse().ok()).unwrap_or(0))
            }
            HandshakeStep::OptionLength(left) if line != b"$0" => HandshakeStep::OptionString(left - 1),
            HandshakeStep::OptionLength(left) => self.add_source_option(String::new(), left - 1),
            HandshakeStep::OptionString(left) => self.add_source_option(text.clone(), left),
            HandshakeStep::HelloString if line == b"cluster" => return HandshakeEvent::Sharded,
            HandshakeStep::Hello | HandshakeStep::HelloString => HandshakeStep::Standby,
            HandshakeStep::Standby => return self.handle_standby_reply(&text, params),
            // An earlier attempt may have promoted the target, but the connection was lost before the reply
            // arrived.
            HandshakeStep::Psync if params.failover && text.contains("can't be sent to a master") => {
                self.state = LinkState::Handshake(HandshakeStep::PsyncAfterFailover);
                return HandshakeEvent::Send(self.psync_request(PsyncMode::Plain));
            }
            HandshakeStep::PsyncAfterFailover if !text.starts_with("+CONTINUE") => {
                return HandshakeEvent::Failed(format!(
                    "Failover target is a master but refused to continue: {text}"
                ));
            }
            HandshakeStep::Psync | HandshakeStep::PsyncAfterFailover => {
                return self.handle_psync_reply(&text);
            }
        };
        if is_error {
            let command = if step == HandshakeStep::Options { "CONFIG GET" } else { "REPLCONF" };
            log::info!("(Non critical) Master does not understand {command}: {text}");
        }
        if next == HandshakeStep::Hello {
            if let Err(reason) = source_options::check(&self.source_options) {
                return HandshakeEvent::Failed(reason);
            } else if params.standby_token.is_none() {
                next = HandshakeStep::Psync;
            }
        }
        self.state = LinkState::Handshake(next);
        if next == HandshakeStep::Psync {
            let mode = if params.failover { PsyncMode::Failover } else { PsyncMode::Plain };
            HandshakeEvent::Send(self.psync_request(mode))
        } else {
            HandshakeEvent::Pending
        }
    }

    fn add_source_option(&mut self, text: String, left: usize) -> HandshakeStep {
        if self.source_options.len() < source_options::MAX_STRINGS {
            self.source_options.push(text);
        }
        next_option_step(left)
    }

    /// Handles the reply to `PING` and pipelines `AUTH` and all `REPLCONF` commands.
    fn handle_ping_reply(&mut self, reply: &str, params: &HandshakeParams) -> HandshakeEvent {
        const ACCEPTED: [&str; 4] = ["+", "-NOAUTH", "-NOPERM", "-ERR operation not permitted"];
        if !ACCEPTED.iter().any(|prefix| reply.starts_with(prefix)) {
            return HandshakeEvent::Failed(format!("Error reply to PING from master: '{reply}'"));
        }
        log::info!("Master replied to PING, replication can continue...");
        let mut out = Vec::new();
        if !params.auth_args.is_empty() {
            let auth = std::iter::once(&b"AUTH"[..]).chain(params.auth_args.iter().map(Vec::as_slice));
            push_request(&mut out, auth.collect::<Vec<_>>().into_iter());
        }
        out.extend(request(&[b"REPLCONF", b"listening-port", params.port.to_string().as_bytes()]));
        if !params.address.is_empty() {
            out.extend(request(&[b"REPLCONF", b"ip-address", params.address.as_bytes()]));
        }
        out.extend(request(&[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"]));
        out.extend(request(&[b"REPLCONF", b"version", VALKEY_VERSION]));
        if let Some(token) = params.standby_token {
            out.extend(request(&source_options::REQUEST));
            out.extend(request(&[b"HELLO", b"2"]));
            out.extend(request(&[b"REPLCONF", b"standby", token.to_string().as_bytes()]));
        }
        let first = if params.auth_args.is_empty() { HandshakeStep::Port } else { HandshakeStep::Auth };
        self.state = LinkState::Handshake(first);
        HandshakeEvent::Send(out)
    }

    /// Skips a line of the reply to `HELLO`, or handles the reply to `REPLCONF standby`, which Redis rejects.
    fn handle_standby_reply(&mut self, reply: &str, params: &HandshakeParams) -> HandshakeEvent {
        if reply.starts_with("-NOMASTERLINK") {
            return HandshakeEvent::Failed(format!("The source cannot be followed yet: {reply}"));
        }
        if !reply.starts_with(['+', '-']) {
            if reply.starts_with('$') && !matches!(reply, "$0" | "$-1") {
                self.state = LinkState::Handshake(HandshakeStep::HelloString);
            }
            return HandshakeEvent::Pending;
        }
        let mut words = reply[1..].split(' ');
        self.has_time_marks = words.next() == Some(HA_SOURCE);
        if params.standby_token != Some(0) {
            let point = words.next().zip(words.next().and_then(|offset| offset.parse::<i64>().ok()));
            let point = point.filter(|(_, offset)| self.has_time_marks && *offset >= 0);
            self.resume_from = point.map(|(id, offset)| (id.to_owned(), ReplOffset(offset as u64)));
        }
        self.state = LinkState::Handshake(HandshakeStep::Psync);
        HandshakeEvent::Send(self.psync_request(PsyncMode::Plain))
    }

    fn psync_request(&self, mode: PsyncMode) -> Vec<u8> {
        let (id, offset) = match &self.resume_from {
            Some((id, applied)) => {
                let offset = (applied.0 + 1).to_string();
                log::info!("Trying a partial resynchronization (request {id}:{offset}).");
                (id.as_str(), offset)
            }
            None => {
                log::info!("Partial resynchronization not possible (no cached master)");
                ("?", "-1".to_owned())
            }
        };
        let args: &[&[u8]] = &[b"PSYNC", id.as_bytes(), offset.as_bytes(), b"FAILOVER"];
        request(&args[..if mode == PsyncMode::Failover { 4 } else { 3 }])
    }

    fn handle_psync_reply(&mut self, reply: &str) -> HandshakeEvent {
        let mut tokens = reply.split_whitespace();
        let code = tokens.next();
        self.psync_refusal = matches!(code, Some("-ERR" | "-NOPERM" | "-NOAUTH"))
            .then(|| reply[1..].escape_debug().take(MAX_REFUSAL_CHARS).collect());
        match code {
            Some("+FULLRESYNC") => {
                let id = tokens.next().filter(|id| id.len() == ID_LENGTH);
                // Offsets are signed integers in the protocol.
                let start_offset =
                    tokens.next().and_then(|offset| u64::try_from(offset.parse::<i64>().ok()?).ok());
                match id.zip(start_offset) {
                    Some((id, start_offset)) => {
                        log::info!("Full resync from master: {id}:{start_offset}");
                        self.full_resync_point = Some((id.to_owned(), ReplOffset(start_offset)));
                        self.state = LinkState::Receiving(Box::default());
                        HandshakeEvent::FullResync
                    }
                    None => {
                        HandshakeEvent::Failed("Master replied with wrong +FULLRESYNC syntax.".to_owned())
                    }
                }
            }
            Some("+CONTINUE") if self.resume_from.is_some() => {
                log::info!("Successful partial resynchronization with master.");
                HandshakeEvent::Continue(tokens.next().filter(|id| id.len() == ID_LENGTH).map(str::to_owned))
            }
            Some("-NOMASTERLINK" | "-LOADING" | "-MASTERDOWN") => HandshakeEvent::Failed(format!(
                "Master is currently unable to PSYNC but should be in the future: {reply}"
            )),
            Some("-ERR") if reply.contains("unknown command") => HandshakeEvent::Failed(format!(
                "Master does not support PSYNC; replication requires Redis 2.8 or later: {reply}"
            )),
            _ => HandshakeEvent::Failed(format!("Unexpected reply to PSYNC from master: {reply}")),
        }
    }
}

fn next_option_step(strings_left: usize) -> HandshakeStep {
    if strings_left == 0 { HandshakeStep::Hello } else { HandshakeStep::OptionLength(strings_left) }
}

fn request(args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    push_request(&mut bytes, args.iter().copied());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::clock::MonoMs;

    fn link(resume_from: Option<(ReplId, ReplOffset)>) -> PrimaryLink {
        let mut link = PrimaryLink::new(resume_from, MonoMs::default(), 0);
        assert_eq!(link.start_handshake(), b"*1\r\n$4\r\nPING\r\n");
        link
    }

    #[test]
    fn handshake_with_auth_ends_in_partial_resync() {
        let id = "a".repeat(ID_LENGTH);
        let params =
            HandshakeParams { auth_args: vec![b"secret".to_vec()], port: 7, ..HandshakeParams::default() };
        let mut link = link(Some((id.clone(), ReplOffset(99))));
        let HandshakeEvent::Send(sent) = link.handle_reply(b"-NOAUTH Authentication required.", &params)
        else {
            panic!()
        };
        assert!(sent.starts_with(b"*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n*3\r\n$8\r\nREPLCONF\r\n"));
        assert_eq!(link.handle_reply(b"+OK", &params), HandshakeEvent::Pending);
        assert_eq!(link.handle_reply(b"-ERR what port", &params), HandshakeEvent::Pending);
        assert_eq!(link.handle_reply(b"-ERR what version", &params), HandshakeEvent::Pending);
        let psync = format!("*3\r\n$5\r\nPSYNC\r\n$40\r\n{id}\r\n$3\r\n100\r\n");
        assert_eq!(link.handle_reply(b"+OK", &params), HandshakeEvent::Send(psync.into_bytes()));
        assert_eq!(link.handle_reply(b"", &params), HandshakeEvent::Pending);
        let other = "b".repeat(ID_LENGTH);
        let reply = format!("+CONTINUE {other}");
        assert_eq!(link.handle_reply(reply.as_bytes(), &params), HandshakeEvent::Continue(Some(other)));
    }

    #[test]
    fn failover_accepts_already_promoted_target_only_with_continue() {
        let id = "a".repeat(ID_LENGTH);
        let params = HandshakeParams { failover: true, ..HandshakeParams::default() };
        let plain_psync = format!("*3\r\n$5\r\nPSYNC\r\n$40\r\n{id}\r\n$3\r\n100\r\n").into_bytes();
        let is_accepted = |reply: &str| {
            let mut link = link(Some((id.clone(), ReplOffset(99))));
            for reply in &["+PONG", "+OK", "+OK", "+OK"] {
                link.handle_reply(reply.as_bytes(), &params);
            }
            let rejection = b"-ERR PSYNC FAILOVER can't be sent to a master.";
            assert_eq!(link.handle_reply(rejection, &params), HandshakeEvent::Send(plain_psync.clone()));
            matches!(link.handle_reply(reply.as_bytes(), &params), HandshakeEvent::Continue(_))
        };
        assert!(is_accepted("+CONTINUE"));
        // A full resync would replace this server's data with a different history. Abort the failover
        // instead, which makes this server a primary again: two primaries are better than none.
        assert!(!is_accepted(&format!("+FULLRESYNC {id} 5")));
    }

    #[test]
    fn redis_that_creates_json_paths_is_refused_by_name() {
        let last_event = |standby_token, options: &[&str]| {
            let (mut link, params) = (link(None), HandshakeParams { standby_token, ..Default::default() });
            let replies = ["+PONG", "+OK", "+OK", "-ERR Unrecognized REPLCONF option"].iter().chain(options);
            replies.map(|reply| link.handle_reply(reply.as_bytes(), &params)).last().unwrap()
        };
        let name = "json-auto-create-deep-paths";
        for token in [None, Some(0)] {
            let event = last_event(token, &["*2", "$27", name, "$3", "yes"]);
            assert!(matches!(&event, HandshakeEvent::Failed(text) if text.contains(name)), "{event:?}");
        }
        assert_eq!(last_event(None, &[]), HandshakeEvent::Send(request(&source_options::REQUEST)));
        for options in [&["*2", "$27", name, "$2", "no"][..], &["*0"], &["-NOPERM"]] {
            assert_eq!(last_event(None, options), HandshakeEvent::Send(request(&[b"PSYNC", b"?", b"-1"])));
        }
    }

    #[test]
    fn invalid_replies_fail_handshake() {
        let params = HandshakeParams::default();
        for (replies, expected) in [
            (&["-ERR no"][..], "Error reply to PING"),
            (&["+PONG", "+OK", "+OK", "+OK", "+FULLRESYNC short 5"], "wrong +FULLRESYNC"),
            (&["+PONG", "+OK", "+OK", "+OK", "+FULLRESYNC"], "wrong +FULLRESYNC"),
            (&["+PONG", "+OK", "+OK", "+OK", "+CONTINUE"], "Unexpected reply"),
            (&["+PONG", "+OK", "+OK", "+OK", "$12"], "Unexpected reply"),
            (&["+PONG", "+OK", "+OK", "+OK", "-LOADING wait"], "currently unable"),
            (&["+PONG", "+OK", "+OK", "+OK", "-ERR unknown command 'PSYNC'"], "does not support PSYNC"),
        ] {
            let mut link = link(None);
            let last = replies.iter().map(|reply| link.handle_reply(reply.as_bytes(), &params)).last();
            let Some(HandshakeEvent::Failed(reason)) = last else { panic!("{replies:?}: {last:?}") };
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
