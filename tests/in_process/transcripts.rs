//! Runs the golden transcripts in `tests/transcripts/` against a complete server, without sockets and with a
//! manually advanced clock.
//!
//! To add a test, write the requests, run `AIKV_UPDATE_CASES=1 cargo test --test in_process transcripts` to
//! fill in the replies, and review every reply. `AIKV_CASES=string` runs only the files whose name contains
//! `string`.
//!
//! Each file starts with an empty server. The line types are:
//!
//! ```text
//! # comment                comments and blank lines are ignored
//! > SET k v                a request from client 1, quoted as in redis-cli
//! > [2] GET k              a request from client 2, which connects on its first request
//! >> "PING\r\n"            raw bytes (also `>> [2] ...`)
//! < +OK                    a reply to the client that sent the last request
//! < [2] "v"                a reply to another client, such as a blocked one or a subscriber
//! @ 10ms                   advances the clock (ms or s), so that keys expire and timeouts fire
//! = SET k v PXAT 5         a propagated command; a file that lists one must list all of them
//! ```
//!
//! Replies are written as follows. Indentation is ignored, and any reply that is not listed fails the test.
//!
//! - Scalars: `+simple`, `-ERR error`, `:5`, `"bulk"`, `,1.5`, `#t`, `(12345` (big number),
//!   `="txt:verbatim"`.
//! - Nulls: `(nil)` matches any null, and `(nil array)` only the RESP2 null array.
//! - Aggregates, with one element per following line: `*2` array, `%2` map, `~2` set, `>2` push, `|1`
//!   attributes.
//! - `(closed)`: the server closed the connection.
//! - `...`: any single reply or element.

use aikv::testing::TestServer;
use aikv::testing::server::exec::request::BatchResult;
use aikv_clients::client::{CloseMode, ConnInfo};
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_db::propagation::SinkKind;
use aikv_db::resp::QueryBuffer;
use aikv_db::resp::request::RequestLimits;
use aikv_sys::util::quote::{push_quoted, split_args};
use aikv_testkit::resp::{Token, encode_request};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

/// The pseudo client number under which propagated commands are collected.
const PROPAGATION: usize = usize::MAX;
/// Maximum number of event-loop iterations per step. Exceeding it means that the server never becomes idle.
const MAX_ITERATIONS: usize = 10_000;

#[test]
fn transcripts() {
    run_all(&Config::default());
}

#[test]
fn transcripts_with_cold_values() {
    let tier_dir = std::env::temp_dir().display().to_string();
    run_all(&Config { debug_cold_values: true, tier_dir, ..Config::default() });
}

#[test]
fn transcripts_with_all_reads_deferred() {
    run_all(&Config { debug_large_read_elements: 0, ..Config::default() });
}

fn run_all(config: &Config) {
    let only = std::env::var("AIKV_CASES").unwrap_or_default();
    let is_default = !config.debug_cold_values && config.debug_large_read_elements > 0;
    let update = std::env::var_os("AIKV_UPDATE_CASES").is_some() && is_default;
    let mut failures = Vec::new();
    for path in files() {
        let name = path.file_name().expect("a file has a name").to_string_lossy().into_owned();
        if !name.contains(&only) {
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("a transcript is UTF-8");
        match catch_unwind(AssertUnwindSafe(|| run(&name, &text, config))) {
            Ok(TranscriptResult { failed, updated }) if update && failed.iter().all(|f| f.can_update) => {
                if updated != text {
                    std::fs::write(&path, updated).expect("a transcript can be written");
                }
            }
            Ok(report) => failures.extend(report.failed.into_iter().map(|f| f.text)),
            Err(_) => failures.push(format!("tests/transcripts/{name}: panic (see above)")),
        }
    }
    assert!(failures.is_empty(), "{} failed:\n\n{}", failures.len(), failures.join("\n"));
}

fn files() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts");
    let entries = std::fs::read_dir(dir).expect("the transcript directory exists");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("readable").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    paths
}

// ---- parsing ----

/// The input of a step: bytes from a client, or a clock advance in nanoseconds.
enum Action {
    Send(usize, Vec<u8>),
    Wait(u64),
}

/// An action and the expected replies, by client number.
struct Step {
    line: usize,
    source: String,
    action: Action,
    expected: BTreeMap<usize, Vec<String>>,
    /// The expected replies with their original formatting.
    original: BTreeMap<usize, Vec<String>>,
    /// The comments and blank lines after the step.
    trailer: String,
}

/// Parses a transcript into the text before the first step, and the steps.
fn parse_transcript(name: &str, text: &str) -> (String, Vec<Step>) {
    let (mut head, mut steps) = (String::new(), Vec::<Step>::new());
    for (at, line) in text.lines().enumerate() {
        let fail = |reason: &str| -> ! { panic!("tests/transcripts/{name}:{}: {reason}: {line}", at + 1) };
        if let Some(command) = line.strip_prefix('=') {
            let Some(step) = steps.last_mut() else { fail("a propagated command before any request") };
            step.expected.entry(PROPAGATION).or_default().push(command.to_string());
            step.original.entry(PROPAGATION).or_default().push(line.to_string());
            continue;
        }
        if let Some(reply) = line.strip_prefix('<') {
            let Some(step) = steps.last_mut() else { fail("a reply before any request") };
            let (label, rest) = label(reply);
            let client = label.unwrap_or(match step.action {
                Action::Send(client, _) => client,
                Action::Wait(_) => 1,
            });
            step.expected.entry(client).or_default().push(rest.trim_end().to_string());
            step.original.entry(client).or_default().push(line.to_string());
            continue;
        }
        let action = match line.as_bytes() {
            [b'>', ..] => request(line).unwrap_or_else(|| fail("unbalanced quotes")),
            [b'@', ..] => wait(&line[1..]).unwrap_or_else(|| fail("not a time such as 10ms")),
            [] | [b'#', ..] => {
                let section = steps.last_mut().map_or(&mut head, |step| &mut step.trailer);
                section.push_str(line);
                section.push('\n');
                continue;
            }
            _ => fail("not a request, reply, propagated command, clock advance or comment"),
        };
        let (expected, original) = (BTreeMap::new(), BTreeMap::new());
        let (source, trailer) = (line.to_string(), String::new());
        steps.push(Step { line: at + 1, source, action, expected, original, trailer });
    }
    (head, steps)
}

/// Splits off an optional client number in brackets.
fn label(text: &str) -> (Option<usize>, &str) {
    let number = || {
        let (number, rest) = text.trim_start().strip_prefix('[')?.split_once(']')?;
        Some((Some(number.parse().ok()?), rest))
    };
    number().unwrap_or((None, text))
}

fn request(line: &str) -> Option<Action> {
    let (raw, rest) = match line.strip_prefix(">>") {
        Some(rest) => (true, rest),
        None => (false, &line[1..]),
    };
    let (client, rest) = label(rest);
    let args = split_args(rest.as_bytes())?;
    let bytes = if raw { args.concat() } else { encode_request(&args) };
    Some(Action::Send(client.unwrap_or(1), bytes))
}

/// Parses a duration such as `10ms` or `3s`.
fn wait(text: &str) -> Option<Action> {
    let text = text.trim();
    let ns = match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(ms), _) => ms.trim().parse::<u64>().ok()? * 1_000_000,
        (None, Some(s)) => s.trim().parse::<u64>().ok()? * 1_000_000_000,
        (None, None) => return None,
    };
    Some(Action::Wait(ns))
}

// ---- running ----

struct Failure {
    text: String,
    /// True if update mode can fix the failure by recording the actual reply.
    can_update: bool,
}

struct TranscriptResult {
    failed: Vec<Failure>,
    /// The transcript with the actual replies.
    updated: String,
}

fn run(name: &str, text: &str, config: &Config) -> TranscriptResult {
    let (mut updated, steps) = parse_transcript(name, text);
    let mut test = Fixture::new(config);
    let checks_propagation = steps.iter().any(|step| step.expected.contains_key(&PROPAGATION));
    let sink = checks_propagation.then(|| test.server.add_sink(SinkKind::Replica));
    let mut failed = Vec::new();
    for step in &steps {
        test.act(&step.action);
        let sender = match step.action {
            Action::Send(client, _) => client,
            Action::Wait(_) => 1,
        };
        let mut got = test.outputs();
        let chunks = std::iter::from_fn(|| test.server.repl_stream.read_chunk(sink?, usize::MAX));
        let propagated: Vec<u8> = chunks.flat_map(|chunk| chunk.bytes.to_vec()).collect();
        if !propagated.is_empty() {
            got.insert(PROPAGATION, Output { bytes: propagated, closed: false });
        }
        for client in step.expected.keys() {
            got.entry(*client).or_default();
        }
        updated.push_str(&step.source);
        updated.push('\n');
        for (client, output) in got {
            let none = Vec::new();
            let expected = step.expected.get(&client).unwrap_or(&none);
            let reply =
                if client == PROPAGATION { Rendered::propagated(&output) } else { Rendered::of(&output) };
            let is_match = lines_match(expected, &reply.lines);
            let tag = match client {
                PROPAGATION => "=".to_string(),
                _ if client == sender => "<".to_string(),
                _ => format!("< [{client}]"),
            };
            let shown = |line: &String| format!("{tag} {line}\n");
            if is_match {
                updated
                    .extend(step.original.get(&client).into_iter().flatten().map(|line| format!("{line}\n")));
            } else {
                updated.extend(reply.lines.iter().map(shown));
                let text = failure(name, step, client, expected, &reply.lines);
                failed.push(Failure { text, can_update: reply.is_complete });
            }
        }
        updated.push_str(&step.trailer);
    }
    TranscriptResult { failed, updated }
}

fn failure(name: &str, step: &Step, client: usize, expected: &[String], got: &[String]) -> String {
    let block = |lines: &[String]| match lines {
        [] => "    (nothing)\n".to_string(),
        _ => lines.iter().map(|line| format!("    {line}\n")).collect(),
    };
    let recipient =
        if client == PROPAGATION { "propagation".to_string() } else { format!("client {client}") };
    format!(
        "tests/transcripts/{name}:{}: {}\n  {recipient} expected\n{}  got\n{}",
        step.line,
        step.source,
        block(expected),
        block(got)
    )
}

/// The output that a client received during one step.
#[derive(Default)]
struct Output {
    bytes: Vec<u8>,
    closed: bool,
}

/// A server and its clients, by client number.
struct Fixture {
    server: TestServer,
    client_indexes: BTreeMap<usize, ClientIndex>,
    closed: Vec<ClientIndex>,
}

impl Fixture {
    fn new(config: &Config) -> Fixture {
        let server = TestServer::new(Config { enable_debug_assert: true, ..config.clone() });
        Fixture { server, client_indexes: BTreeMap::new(), closed: Vec::new() }
    }

    fn act(&mut self, action: &Action) {
        match action {
            Action::Wait(ns) => self.server.time.clock.advance(*ns),
            Action::Send(..) => {}
        }
        self.server.begin_iteration();
        let mut ready = Vec::new();
        if let Action::Send(number, bytes) = action {
            let index = self.client_index(*number);
            self.server.feed(index, bytes);
            ready.push(index);
        }
        self.run_until_idle(ready);
    }

    /// Returns the registry index of a client, connecting it on first use.
    fn client_index(&mut self, number: usize) -> ClientIndex {
        let server = &mut self.server;
        *self.client_indexes.entry(number).or_insert_with(|| {
            let peer = ConnInfo {
                addr: format!("127.0.0.1:{}", 50_000 + number),
                laddr: "127.0.0.1:6379".to_string(),
                fd: 8 + number as i32,
                is_local: true,
                ..ConnInfo::default()
            };
            server.accept(peer).unwrap_or_else(|rejection| panic!("{}", String::from_utf8_lossy(rejection)))
        })
    }

    /// Runs event-loop iterations, as the reactor would, until the server is idle.
    fn run_until_idle(&mut self, mut ready: Vec<ClientIndex>) {
        for _ in 0..MAX_ITERATIONS {
            let start_ns = self.server.time.now.mono_ns;
            for index in std::mem::take(&mut ready) {
                if self.server.process_input(index) == BatchResult::More {
                    ready.push(index);
                }
            }
            self.server.run_cron();
            let more = self.server.before_sleep();
            self.server.on_background_jobs_done();
            ready.append(&mut self.server.clients.take_woken());
            ready.dedup();
            self.close_clients();
            self.server.end_iteration(start_ns);
            if ready.is_empty() && !more && !self.server.has_urgent_work() {
                return;
            }
            drop(self.server.clients.take_pending_writes(Vec::new()));
        }
        panic!("the server was not idle after {MAX_ITERATIONS} iterations");
    }

    fn close_clients(&mut self) {
        let client_indexes = self.server.clients.take_closing();
        for index in client_indexes {
            if self.server.clients.get(index).is_some_and(|c| c.close == Some(CloseMode::Now)) {
                self.closed.push(index);
            }
        }
        for index in self.client_indexes.values() {
            if self.server.clients.get(*index).is_some_and(|c| c.close.is_some()) {
                self.closed.push(*index);
            }
        }
    }

    /// Takes the output of each client since the last call, and removes closed clients.
    fn outputs(&mut self) -> BTreeMap<usize, Output> {
        let mut outputs = BTreeMap::new();
        for (number, index) in &self.client_indexes {
            let Some(client) = self.server.clients.get_mut(*index) else { continue };
            let output = Output { bytes: client.reply.take(), closed: self.closed.contains(index) };
            if output.closed || !output.bytes.is_empty() {
                outputs.insert(*number, output);
            }
        }
        for index in std::mem::take(&mut self.closed) {
            self.client_indexes.retain(|_, other| *other != index);
            self.server.on_connection_closed(index);
        }
        outputs
    }
}

// ---- rendering and comparing replies ----

/// RESP data rendered as transcript lines.
struct Rendered {
    lines: Vec<String>,
    /// True if the data consisted of complete replies.
    is_complete: bool,
}

impl Rendered {
    fn of(output: &Output) -> Rendered {
        let mut rendered = Rendered { lines: Vec::new(), is_complete: true };
        let mut rest = &output.bytes[..];
        while !rest.is_empty() {
            match rendered.push_reply(rest, 0) {
                Some(tail) => rest = tail,
                None => {
                    let mut quoted = Vec::new();
                    push_quoted(&mut quoted, rest);
                    rendered.lines.push(format!("no reply: {}", String::from_utf8_lossy(&quoted)));
                    rendered.is_complete = false;
                    break;
                }
            }
        }
        if output.closed {
            rendered.lines.push("(closed)".to_string());
        }
        rendered
    }

    /// Renders propagated commands, one per line, with quotes where needed.
    fn propagated(output: &Output) -> Rendered {
        let mut input = QueryBuffer::new();
        input.feed(&output.bytes);
        let mut rendered = Rendered { lines: Vec::new(), is_complete: true };
        while rendered.is_complete && input.pending_bytes() > 0 {
            input.parse(RequestLimits { bulk_bytes_max: u64::MAX, unauthenticated: false });
            rendered.is_complete = !input.parsed_requests().is_empty();
            while let Some(request) = input.next_request() {
                let args: Vec<String> = input.args(request).iter().map(render_arg).collect();
                rendered.lines.push(args.join(" "));
            }
            input.compact();
        }
        rendered
    }

    /// Renders the reply at the start of `rest` and returns the remaining bytes.
    fn push_reply<'a>(&mut self, mut rest: &'a [u8], depth: usize) -> Option<&'a [u8]> {
        let token = Token::parse(&mut rest).ok()?;
        let line = match (token.kind, token.number) {
            (b'$', -1) | (b'_', _) => "(nil)".to_owned(),
            (b'*', -1) => "(nil array)".to_owned(),
            (b'$' | b'=', _) => {
                let mut shown = if token.kind == b'=' { b"=".to_vec() } else { Vec::new() };
                push_quoted(&mut shown, token.text);
                String::from_utf8_lossy(&shown).into_owned()
            }
            (kind, _) => format!("{}{}", char::from(kind), str::from_utf8(token.text).ok()?),
        };
        self.lines.push("  ".repeat(depth) + &line);
        for _ in 0..token.element_count() {
            rest = self.push_reply(rest, depth + 1)?;
        }
        Some(rest)
    }
}

/// Renders one argument, with quotes only if needed.
fn render_arg(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\'' | b'\\');
    if !bytes.is_empty() && bytes.iter().all(is_plain) {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    let mut quoted = Vec::new();
    push_quoted(&mut quoted, bytes);
    String::from_utf8_lossy(&quoted).into_owned()
}

/// Returns true if the actual lines match the expected ones. `...` matches one complete reply or element.
fn lines_match(expected: &[String], got: &[String]) -> bool {
    let mut at = 0;
    for want in expected {
        let Some(line) = got.get(at) else { return false };
        let text = line.trim_start();
        at += 1;
        let want = want.trim_start();
        if want == "..." {
            let depth = line.len() - text.len();
            at += got[at..].iter().take_while(|next| next.len() - next.trim_start().len() > depth).count();
        } else if want != text.trim_end() && !(want == "(nil)" && text == "(nil array)") {
            return false;
        }
    }
    at == got.len()
}

#[test]
fn replies_are_rendered_and_compared() {
    let bytes = b"*3\r\n:1\r\n*2\r\n$1\r\na\r\n$-1\r\n*-1\r\n+OK\r\n".to_vec();
    let lines = Rendered::of(&Output { bytes, closed: true }).lines;
    assert_eq!(lines, ["*3", "  :1", "  *2", "    \"a\"", "    (nil)", "  (nil array)", "+OK", "(closed)"]);
    let args = |text: &str| text.split(',').map(str::to_string).collect::<Vec<_>>();
    assert!(lines_match(&args("*3,:1,...,(nil),+OK,(closed)"), &lines));
    assert!(lines_match(&args("...,+OK,(closed)"), &lines));
    assert!(!lines_match(&args("*3,:1,...,(nil),+OK"), &lines));
    assert!(!lines_match(&args("...,+OK,(closed),:1"), &lines));
    assert!(!Rendered::of(&Output { bytes: b"$5\r\nab".to_vec(), closed: false }).is_complete);
}

#[test]
fn pipeline_longer_than_one_batch_runs_completely() {
    let mut test = Fixture::new(&Config::default());
    let big = encode_request(&[b"ECHO".to_vec(), vec![b'x'; 40_000]]);
    let bytes = [b"PING\r\n".repeat(200), big.clone(), big, b"PING\r\n".repeat(130)].concat();
    test.act(&Action::Send(1, bytes));
    let output = test.outputs().remove(&1).expect("there are replies");
    assert_eq!(Rendered::of(&output).lines.len(), 332);
}
