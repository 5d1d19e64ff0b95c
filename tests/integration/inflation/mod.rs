//! Sends every command of the command table with inflated arguments, against inflated data. The test compares
//! the allocated memory with the request budget. The benchmark (`make bench-stalls`) uses the same requests
//! at full size, and prints those that block the event loop longest.

mod inputs;
mod queries;
mod requests;

use crate::AIKV;
use aikv::testing::server::command_table;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::{Command, Handler};
use aikv_sys::util::rng::test_size;
use aikv_testkit::{
    Client, Readiness, Reply, ServerProcess, TEST_TIMEOUT, encode_request, retry_interrupted,
};
use inputs::{DATASETS, DISRUPTIVE, Dataset, NEVER_ACCEPTED, PRELUDE, is_listed};
use requests::{Request, inflate};
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

#[derive(Clone, Copy)]
struct Scale {
    argument_bytes: usize,
    data_bytes: usize,
    /// `request-memory-limit`.
    memory_limit: usize,
    /// `request-work-limit`.
    work_limit: usize,
    /// A request that is still running in time slices is abandoned after this time.
    abandon_after: Duration,
}

struct Measurement {
    command: &'static str,
    description: String,
    /// The start of the reply, or `None` for an abandoned request.
    reply: Option<String>,
    peak_bytes: usize,
    /// The longest time that another client waited.
    stall: Duration,
}

impl Measurement {
    /// Returns false if the server rejected the arguments, in which case the request has tested nothing.
    fn is_accepted(&self) -> bool {
        self.reply.as_ref().is_none_or(|text| !text.starts_with('-') || text.contains("-limit allows"))
    }
}

/// A server that holds one dataset.
struct Target {
    server: ServerProcess,
    control: Client,
    dataset: &'static Dataset,
    scale: Scale,
    key_bytes: usize,
}

impl Target {
    fn start(dataset: &'static Dataset, scale: Scale) -> Target {
        let args = ["--save", "", "--unixsocket", "socket", "--busy-reply-threshold", "0"];
        let server = ServerProcess::start_in_temp_dir(AIKV, &args, Readiness::Serving);
        let mut target = Target { control: server.connect(), server, dataset, scale, key_bytes: 0 };
        target.run_script(dataset.fill);
        if !dataset.restore.is_empty() {
            target.run_script(dataset.restore);
            target.key_bytes = target.number("MEMORY USAGE k");
        }
        // Make the server build propagated commands and a change log. The backlog outlives the replica.
        target.control.line("CONFIG SET repl-backlog-size 16kb notify-keyspace-events KA");
        if dataset.name == "cluster" {
            // Switch to cluster mode now, because the switch allocates the buffers of a node.
            target.control.line("CLUSTER ADDSLOTS 0");
        } else {
            target.server.connect().send_raw(b"PSYNC ? -1\r\n");
        }
        target
    }

    fn number(&mut self, request: &str) -> usize {
        match self.control.line(request) {
            Reply::Int(number) => number as usize,
            Reply::Nil => 0,
            other => panic!("{request}: {other:?}"),
        }
    }

    fn run_script(&mut self, code: &str) {
        let Scale { data_bytes, memory_limit, work_limit, .. } = self.scale;
        self.control.line("CONFIG SET request-memory-limit 0 request-work-limit 0");
        let code = format!("local BYTES = {data_bytes} {PRELUDE} {code}");
        assert_eq!(self.control.call(&[b"EVAL", code.as_bytes(), b"0"]), Reply::Nil, "{}", self.dataset.name);
        if self.dataset.name == "index" {
            // Unlike a query in a script, this one waits until the index is built.
            self.control.line("FT.SEARCH i absent");
        }
        self.control
            .line(&format!("CONFIG SET request-memory-limit {memory_limit} request-work-limit {work_limit}"));
    }

    /// Sends a request on its own connection, so that no request changes the state of a later one.
    fn measure(&mut self, command: &'static Command, request: &Request) -> Measurement {
        let bytes = encode_request(&request.args);
        let mut stream = UnixStream::connect(self.server.dir().join("socket")).unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(2))).unwrap();
        self.control.line("DEBUG MALLCTL-STR thread.peak.reset VOID");
        stream.write_all(&bytes).unwrap();
        let description = format!("[{}] {request}", self.dataset.name);
        let (started, mut start_of_reply) = (Instant::now(), [0; 100]);
        let (mut reply, mut peak_bytes, mut stall) = (None, 0, Duration::ZERO);
        let mut is_last = false;
        while reply.is_none() && !is_last {
            let polled = Instant::now();
            is_last = started.elapsed() > self.scale.abandon_after;
            match retry_interrupted(|| stream.read(&mut start_of_reply)) {
                Ok(len) => reply = Some(start_of_reply[..len].escape_ascii().to_string()),
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock, "{description}"),
            }
            let peak = self.control.try_call(&[b"DEBUG", b"MALLCTL", b"thread.peak.read"]);
            let Some(Reply::Int(peak)) = peak else {
                panic!("{description}: {peak:?}\n{}", self.server.log())
            };
            (peak_bytes, stall) = (peak as usize, stall.max(polled.elapsed()));
        }
        self.control.line("CLIENT KILL TYPE normal");
        Measurement { command: command.spec.name, description, reply, peak_bytes, stall }
    }

    fn run(&mut self, command: &'static Command, request: &Request) -> Measurement {
        if let Some(key) = &request.long_key {
            self.control.line(&format!("RENAME k {key}"));
        }
        let measurement = self.measure(command, request);
        if let Some(key) = &request.long_key {
            self.control.line(&format!("RENAME {key} k"));
        }
        if command.has_flag(Flags::WRITE) && !self.dataset.restore.is_empty() {
            self.control.line("UNLINK new");
            let is_changed = self.number("MEMORY USAGE k").abs_diff(self.key_bytes) > self.key_bytes / 8;
            if is_changed || command.spec.keys.is_empty() {
                self.run_script(self.dataset.restore);
            }
        }
        measurement
    }
}

/// Returns the commands that can be sent. Those that damage the data most come last.
fn commands() -> Vec<&'static Command> {
    let mut all = command_table().commands().to_vec();
    all.retain(|command| !command.is_container() && !is_listed(DISRUPTIVE, command.spec));
    all.sort_by_key(|command| [Flags::DELETES_DOCUMENTS, Flags::WRITE].map(|flag| command.has_flag(flag)));
    all
}

fn run_dataset(dataset: &'static Dataset, scale: Scale) -> Vec<Measurement> {
    let (mut target, mut measurements) = (Target::start(dataset, scale), Vec::new());
    for command in commands().into_iter().filter(|command| is_listed(dataset.commands, command.spec)) {
        let requests = inflate(command.spec, scale.argument_bytes);
        measurements.extend(requests.iter().map(|request| target.run(command, request)));
    }
    measurements
}

#[test]
fn no_command_allocates_much_more_than_its_budget() {
    let size = test_size(1, 4);
    let scale = Scale {
        argument_bytes: size * 4_000,
        data_bytes: size * 24_000,
        memory_limit: size * 400_000,
        work_limit: size * 100_000,
        abandon_after: TEST_TIMEOUT,
    };
    let all: Vec<_> = DATASETS.iter().flat_map(|dataset| run_dataset(dataset, scale)).collect();
    // A buffer exists twice while it grows, and a result is copied into the reply.
    let excessive = all.iter().filter(|it| it.peak_bytes > 3 * scale.memory_limit || it.reply.is_none());
    let mut failures: Vec<_> =
        excessive.map(|it| format!("{} bytes: {}", it.peak_bytes, it.description)).collect();
    assert!(all.iter().any(|it| it.peak_bytes > scale.memory_limit / 2), "the peak is not measured");
    for Command { spec, handler, .. } in commands() {
        let mut sent = all.iter().filter(|it| it.command == spec.name).peekable();
        let can_inflate = matches!(handler, Handler::Data(_)) || spec.usage.contains("...");
        let must_be_accepted = can_inflate && !is_listed(NEVER_ACCEPTED, spec);
        let first = sent.peek().map(|it| (&it.description, &it.reply));
        if !sent.any(|it| it.is_accepted() || !must_be_accepted) {
            failures.push(format!("{} needs a dataset or values in inputs.rs: {first:?}", spec.name));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// `AIKV_PROGRAM` selects the server, and `AIKV_DATASETS` the datasets by name. `AIKV_PERCENT` scales all
/// sizes and the work limit. `AIKV_ABANDON_MS` sets how long a request may run in time slices.
#[test]
#[ignore = "measures event-loop stalls; run with make bench-stalls"]
fn longest_stalls() {
    let setting = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let percent: usize = setting("AIKV_PERCENT", "100").parse().unwrap();
    let scale = Scale {
        argument_bytes: percent * (1 << 20) / 100,
        data_bytes: percent * 1_000_000,
        memory_limit: 0,
        work_limit: percent * aikv_config::Config::default().request_work_limit as usize / 100,
        abandon_after: Duration::from_millis(setting("AIKV_ABANDON_MS", "200").parse().unwrap()),
    };
    let names = setting("AIKV_DATASETS", inputs::BENCHMARKED);
    let mut all = Vec::new();
    for name in names.split_whitespace() {
        println!("{name}");
        all.extend(run_dataset(DATASETS.iter().find(|it| it.name == name).expect(name), scale));
    }
    let abandoned = all.iter().filter(|it| it.reply.is_none()).count();
    println!("{} requests, of which {abandoned} were abandoned. Longest stall of each command:", all.len());
    all.sort_by_key(|it| std::cmp::Reverse(it.stall));
    let mut seen = BTreeSet::new();
    for it in all.iter().filter(|it| seen.insert(it.command)).take(20) {
        let (ms, reply) = (it.stall.as_millis(), it.reply.as_deref().unwrap_or("abandoned"));
        println!("{ms:6} ms {:5} MB  {} -> {reply:.40}", it.peak_bytes >> 20, it.description);
    }
}
