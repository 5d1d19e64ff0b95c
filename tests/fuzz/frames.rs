//! Fuzzes an in-process server with random and corrupted requests. Every connection must get well-formed
//! replies or be closed, nothing may panic, and memory must not grow. The seed is printed; set `AIKV_SEED` to
//! repeat a run and `AIKV_FRAMES` to change its length. For the long run, use `cargo test --test fuzz_frames
//! -- --ignored`.

use aikv::testing::server::Server;
use aikv::testing::server::command_table;
use aikv::testing::server::exec::request::BatchResult;
use aikv::testing::{START_MS, TestServer};
use aikv_clients::client::{CloseMode, ConnInfo};
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_db::command::spec::Flags;
use aikv_sys::alloc::used_memory;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::util::rng::{Rng, test_size};
use aikv_testkit::resp::reply_len;

/// Number of frames in the default run and in the long run.
const FRAMES: u64 = 50_000;
const FRAMES_LONG: u64 = 1_000_000;
/// Number of frames between memory checks. The databases are flushed before each check.
const FRAMES_PER_ROUND: u64 = 10_000;
/// Allowed memory growth in bytes, for counters and logs that fill up to their limits.
const GROWTH_MAX: usize = 2 << 20;
/// Admin commands that are safe to fuzz. All others are disabled.
const SAFE_ADMIN: &[&str] = &["client", "monitor", "slowlog", "latency", "acl"];
/// Number of concurrent clients.
const CLIENTS: u64 = 4;

/// An in-process server and the replies that its clients have received.
struct Harness {
    server: TestServer,
    /// The index of each connected client, with its replies.
    clients: Vec<(ClientIndex, Vec<u8>)>,
}

impl Harness {
    fn new(seed: u64) -> Harness {
        let mut config = Config { proto_max_bulk_len: 1 << 20, slowlog_max_len: 8, ..Config::default() };
        config.enable_debug_assert = true;
        config.renamed_commands = unsafe_commands().into_iter().map(|name| (name, String::new())).collect();
        let server = TestServer::try_new(config, Clock::fake(START_MS), seed, Background::inline());
        Harness { server: server.expect("commands can be disabled"), clients: Vec::new() }
    }

    fn connect(&mut self) -> ClientIndex {
        let peer = ConnInfo {
            addr: "127.0.0.1:5".into(),
            laddr: "127.0.0.1:6".into(),
            fd: 9,
            ..ConnInfo::default()
        };
        let index =
            self.server.accept(ConnInfo { is_local: true, ..peer }).expect("maxclients is not reached");
        self.clients.push((index, Vec::new()));
        index
    }

    /// Feeds bytes to a client and runs the server until it is idle. Returns false if the client was closed.
    fn feed(&mut self, index: ClientIndex, bytes: &[u8]) -> bool {
        self.server.begin_iteration();
        let Some(client) = self.server.clients.get_mut(index) else { return false };
        client.query_buf.feed(bytes);
        let max = self.server.config.client_query_buffer_limit;
        self.server.clients.check_query_buffer(index, max);
        let mut due = vec![index];
        while !due.is_empty() {
            for index in std::mem::take(&mut due) {
                if self.server.process_input(index) == BatchResult::More {
                    due.push(index);
                }
            }
            self.server.run_cron();
            self.server.before_sleep();
            due.append(&mut self.server.clients.take_woken());
            drop(self.server.env.take_net_requests());
            self.collect();
        }
        self.server.clients.get(index).is_some()
    }

    /// Collects all replies, like a socket that is never full, and closes the clients that are due to close.
    fn collect(&mut self) {
        drop(self.server.clients.take_pending_writes(Vec::new()));
        for (index, replies) in &mut self.clients {
            let Some(client) = self.server.clients.get_mut(*index) else { continue };
            replies.extend(client.reply.take());
            if client.close == Some(CloseMode::AfterReply) {
                self.server.close_client(*index, CloseMode::Now);
            }
        }
        for index in self.server.clients.take_closing() {
            if self.server.clients.get(index).is_some_and(|client| client.close == Some(CloseMode::Now)) {
                self.server.on_connection_closed(index);
            }
        }
        let clients = &self.server.clients;
        self.clients.retain(|(index, replies)| {
            check_replies(replies);
            clients.get(*index).is_some()
        });
    }

    /// Discards the replies that have been checked.
    fn clear_replies(&mut self) {
        for (_, replies) in &mut self.clients {
            *replies = Vec::new();
        }
    }

    /// Disconnects all clients and resets the data, pauses and slow log.
    fn reset(&mut self) {
        for (index, _) in std::mem::take(&mut self.clients) {
            self.server.on_connection_closed(index);
        }
        self.server.advance_ms(3_600_000);
        let index = self.connect();
        assert!(self.feed(index, b"FLUSHALL\r\nCLIENT UNPAUSE\r\nSLOWLOG RESET\r\n"));
        self.server.on_connection_closed(index);
        self.clients.clear();
    }
}

/// Returns the names of commands that stop the server, fork, block, write files or change the configuration.
fn unsafe_commands() -> Vec<String> {
    let table = command_table();
    let admin = table.commands().iter().filter(|command| command.has_flag(Flags::ADMIN));
    let names = admin.map(|command| command.spec.container().unwrap_or(command.spec.name).to_string());
    let mut names: Vec<String> = names.filter(|name| !SAFE_ADMIN.contains(&name.as_str())).collect();
    names.sort();
    names.dedup();
    names
}

/// Asserts that `replies` is a sequence of complete, well-formed RESP values.
fn check_replies(replies: &[u8]) {
    let mut at = 0;
    while at < replies.len() {
        at += reply_len(&replies[at..]).unwrap_or_else(|_| {
            let from = replies[at..].escape_ascii().to_string();
            panic!("malformed reply: {}", &from[..from.len().min(300)]);
        });
    }
}

/// Generates requests from the command names and the tokens of their usage strings.
struct RequestGenerator {
    names: Vec<Vec<Vec<u8>>>,
    tokens: Vec<Vec<u8>>,
}

impl RequestGenerator {
    fn new(server: &Server) -> RequestGenerator {
        let mut generator = RequestGenerator { names: Vec::new(), tokens: Vec::new() };
        for (_, command) in server.table.named() {
            for entry in std::iter::once(command).chain(command.subcommands.iter().map(|(_, sub)| *sub)) {
                generator
                    .names
                    .push(entry.spec.name.split('|').map(|part| part.as_bytes().to_vec()).collect());
                let tokens =
                    entry.spec.usage.split([' ', '[', ']', '<', '>', '|']).filter(|token| !token.is_empty());
                generator.tokens.extend(tokens.map(|token| token.as_bytes().to_vec()));
            }
        }
        let values = [
            "0",
            "1",
            "-1",
            "2",
            "10",
            "3.5",
            "inf",
            "nan",
            "",
            "a",
            "k",
            "*",
            "$",
            "(1",
            "[a",
            "+",
            "-",
            "9223372036854775807",
            "-9223372036854775808",
            "1e300",
            "\r\n",
            "\0",
            "k\u{e9}",
        ];
        for _ in 0..8 {
            generator.tokens.extend(values.iter().map(|value| value.as_bytes().to_vec()));
        }
        generator.tokens.sort();
        generator
    }

    fn random_arg(&self, rng: &mut Rng) -> Vec<u8> {
        match rng.below(40) {
            0 => {
                let max_len = [10, 300, 16_500, 40_000, 120_000][rng.below(5) as usize];
                let mut token = vec![b'x'; rng.below(max_len) as usize];
                let some = token.len().min(20);
                rng.fill(&mut token[..some]);
                token
            }
            1..=15 => vec![b'a' + rng.below(6) as u8],
            16..=25 => rng.below(20).to_string().into_bytes(),
            _ => self.tokens[rng.below(self.tokens.len() as u64) as usize].clone(),
        }
    }

    /// Returns a well-formed request, usually multibulk and sometimes inline.
    fn frame(&self, rng: &mut Rng) -> Vec<u8> {
        let mut args = match rng.below(20) {
            0 => vec![self.random_arg(rng)],
            _ => self.names[rng.below(self.names.len() as u64) as usize].clone(),
        };
        let more = if rng.below(50) == 0 { rng.below(300) } else { rng.below(6) };
        args.extend((0..more).map(|_| self.random_arg(rng)));
        if rng.below(8) == 0 {
            let mut line = args.join(&b' ');
            line.extend_from_slice(if rng.below(2) == 0 { b"\n" } else { b"\r\n" });
            return line;
        }
        let mut frame = format!("*{}\r\n", args.len()).into_bytes();
        for arg in &args {
            frame.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            frame.extend_from_slice(arg);
            frame.extend_from_slice(b"\r\n");
        }
        frame
    }
}

/// Corrupts a frame: changes, removes or inserts a byte, truncates it, changes a digit or duplicates a range.
fn corrupt(frame: &mut Vec<u8>, rng: &mut Rng) {
    let at = rng.below(frame.len() as u64) as usize;
    match rng.below(6) {
        0 => frame[at] = rng.below(256) as u8,
        1 => drop(frame.remove(at)),
        2 => frame.insert(at, b"*$\r\n-10 '\""[rng.below(10) as usize]),
        3 => frame.truncate(at),
        4 => {
            let digits = frame.iter().enumerate().filter(|(_, byte)| byte.is_ascii_digit()).map(|(at, _)| at);
            let digits: Vec<usize> = digits.take(20).collect();
            if !digits.is_empty() {
                let at = digits[rng.below(digits.len() as u64) as usize];
                frame[at] = b'0' + rng.below(10) as u8;
            }
        }
        _ => {
            let end = (at + 1 + rng.below(30) as usize).min(frame.len());
            let part = frame[at..end].to_vec();
            frame.splice(at..at, part);
        }
    }
}

/// Sends `bytes` in chunks of random size. Returns false if the client was closed.
fn send_in_chunks(harness: &mut Harness, index: ClientIndex, bytes: &[u8], rng: &mut Rng) -> bool {
    let mut rest = bytes;
    while !rest.is_empty() {
        let max_len = [4, 60, 20_000, 1 << 20][rng.below(4) as usize];
        let (part, tail) = rest.split_at((1 + rng.below(max_len) as usize).min(rest.len()));
        rest = tail;
        if !harness.feed(index, part) {
            return false;
        }
    }
    true
}

fn fuzz(frames: u64) {
    let from_environment = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seed = from_environment("AIKV_SEED").unwrap_or(20_261_122);
    let frames = from_environment("AIKV_FRAMES").unwrap_or(frames);
    println!("seed {seed}, {frames} frames");
    let mut rng = Rng::from_seed(seed);
    let mut harness = Harness::new(seed);
    let generator = RequestGenerator::new(&harness.server);
    let (mut sent, mut memory) = (0, None);
    while sent < frames {
        let until = sent + FRAMES_PER_ROUND;
        while sent < until {
            while (harness.clients.len() as u64) < CLIENTS {
                harness.connect();
            }
            let index = harness.clients[rng.below(harness.clients.len() as u64) as usize].0;
            let mut bytes = Vec::new();
            for _ in 0..1 + rng.below(10) {
                let mut frame = generator.frame(&mut rng);
                if rng.below(4) == 0 {
                    corrupt(&mut frame, &mut rng);
                }
                bytes.extend(frame);
                sent += 1;
            }
            send_in_chunks(&mut harness, index, &bytes, &mut rng);
            harness.clear_replies();
            harness.server.time.clock.advance(rng.below(50_000_000));
            if rng.below(20) == 0 && !harness.clients.is_empty() {
                let at = rng.below(harness.clients.len() as u64) as usize;
                let (index, _) = harness.clients.swap_remove(at);
                harness.server.on_connection_closed(index);
            }
        }
        harness.reset();
        let now = used_memory();
        // The first round is the baseline, because it includes one-time allocations.
        let before = *memory.get_or_insert(now);
        assert!(now <= before + GROWTH_MAX, "memory grew from {before} to {now} after {sent} frames");
    }
}

#[test]
fn random_frames_get_well_formed_replies() {
    fuzz(test_size(FRAMES / 4, FRAMES));
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn random_frames_get_well_formed_replies_long() {
    fuzz(FRAMES_LONG);
}

/// Returns the replies to a byte stream that is sent in the given chunks.
fn replies(parts: &[&[u8]]) -> Vec<u8> {
    let mut harness = Harness::new(1);
    let index = harness.connect();
    for part in parts {
        harness.feed(index, part);
    }
    harness.clients.into_iter().next().map(|(_, replies)| replies).unwrap_or_default()
}

#[test]
fn session_split_at_any_byte_gets_same_replies() {
    let mut session =
        b"PING\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nvalue\r\n*0\r\n\r\nGET k\r\n*-1\r\n".to_vec();
    session.extend_from_slice(b"*2\r\n$4\r\nECHO\r\n$0\r\n\r\nMULTI\r\nGET k\r\nEXEC\r\nGET 'k'\r\n");
    let unsplit = replies(&[&session]);
    check_replies(&unsplit);
    assert!(unsplit.starts_with(b"+PONG\r\n+OK\r\n$5\r\nvalue\r\n$0\r\n\r\n+OK\r\n+QUEUED\r\n*1\r\n"));
    for at in 1..session.len() {
        let split = replies(&[&session[..at], &session[at..]]);
        assert!(split == unsplit, "split at {at}: {}", split.escape_ascii());
    }
}

#[test]
fn big_argument_split_anywhere_arrives_intact() {
    let value = vec![b'v'; 100_000];
    let mut session = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000\r\n".to_vec();
    session.extend_from_slice(&value);
    session.extend_from_slice(b"\r\nGET k\r\nPING\r\n");
    let unsplit = replies(&[&session]);
    assert!(unsplit.ends_with(b"v\r\n+PONG\r\n") && unsplit.len() == 100_000 + 23, "{}", unsplit.len());
    let offsets =
        [1, 20, 28, 29, 30, 31, 50, 16_000, 32_768, 65_536, 100_028, 100_029, 100_030, 100_031, 100_032];
    for at in offsets {
        assert!(replies(&[&session[..at], &session[at..]]) == unsplit, "split at {at}");
        for then in offsets.into_iter().filter(|then| *then > at) {
            assert!(
                replies(&[&session[..at], &session[at..then], &session[then..]]) == unsplit,
                "{at}, {then}"
            );
        }
    }
}
