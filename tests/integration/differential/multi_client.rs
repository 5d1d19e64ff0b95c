//! Differential test with several clients against a real `redis-server`. Each client must receive identical
//! bytes from both servers while clients block, watch keys, subscribe, turn off replies or disconnect.
//!
//! The seed is printed and can be set with `AIKV_SEED`. `AIKV_SESSION_STEPS` sets the number of steps
//! (default 1,500).

use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::{Reply, ServerProcess, encode_request, reference, serial_guard};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const CLIENTS: usize = 6;
/// Number of event-loop iterations after which all consequences of a request have been processed.
const SETTLE_ITERATIONS: usize = 20;

/// Command templates. `K` is a key that usually holds a list, `Z` a sorted set, `X` a stream and `S` a
/// string. `V` is a value, `C` a channel and `I` a client ID.
///
/// `M` is the destination of blocking moves. It never appears together with other keys in a blocking pop,
/// because Redis 7.2 changed which key serves such a client: the first listed key instead of the one that
/// became ready. `DISCARD` precedes `CLIENT REPLY`, because Redis corrupts the reply of `EXEC` if the
/// transaction contains `CLIENT REPLY`.
const REQUESTS: &[&str] = &[
    "LPUSH K V",
    "RPUSH K V V",
    "RPUSH K V",
    "LPUSH K V V V",
    "BLPOP K K 0",
    "BLPOP K 0",
    "BRPOP K K K 0",
    "BRPOPLPUSH K M 0",
    "BLMOVE K M LEFT RIGHT 0",
    "BLPOP M 0",
    "BLMPOP 0 2 K K LEFT COUNT 2",
    "LPOP K",
    "LLEN K",
    "ZADD Z 1 V",
    "ZADD Z 2 V 3 V",
    "BZPOPMIN Z Z 0",
    "BZPOPMAX Z 0",
    "BZMPOP 0 1 Z MAX",
    "XADD X 1-* f V",
    "XREAD BLOCK 0 STREAMS X $",
    "SET S V",
    "GET S",
    "DEL K",
    "DEL Z",
    "RENAME K K",
    "MULTI",
    "MULTI",
    "EXEC",
    "EXEC",
    "EXEC",
    "DISCARD",
    "WATCH K S",
    "WATCH Z",
    "UNWATCH",
    "DISCARD;CLIENT REPLY SKIP",
    "DISCARD;CLIENT REPLY OFF",
    "DISCARD;CLIENT REPLY ON",
    "DISCARD;CLIENT REPLY ON",
    "CLIENT UNBLOCK I",
    "CLIENT UNBLOCK I ERROR",
    "DISCARD;SUBSCRIBE C",
    "DISCARD;SUBSCRIBE C",
    "DISCARD;UNSUBSCRIBE C",
    "DISCARD;UNSUBSCRIBE",
    "DISCARD;PSUBSCRIBE C*",
    "DISCARD;PUNSUBSCRIBE",
    "PUBLISH C V",
    "PUBLISH C V",
    "SELECT 1",
    "SELECT 0",
    "SELECT 0",
    "FLUSHDB ASYNC",
    "PING",
    "NOSUCH V",
    "GET",
    "EVAL return_redis.call('lpush',KEYS[1],ARGV[1]) 1 K V",
    "EVAL redis.call('publish',ARGV[1],'s')_return_1 0 C",
];

/// Generates the commands of one random template.
fn requests(rng: &mut Rng) -> Vec<Vec<String>> {
    let template = REQUESTS[rng.below(REQUESTS.len() as u64) as usize];
    template.split(';').map(|template| request(template, rng)).collect()
}

fn request(template: &str, rng: &mut Rng) -> Vec<String> {
    let args = template.split(' ').map(|arg| match arg {
        "K" => format!("list{}", rng.below(3)),
        "M" => "moved".to_owned(),
        "Z" => format!("zset{}", rng.below(2)),
        "X" => "stream".to_owned(),
        "S" => format!("string{}", rng.below(2)),
        "V" => rng.below(100).to_string(),
        "C" => "c".to_owned(),
        "C*" => "c*".to_owned(),
        arg => arg.replace('_', " "),
    });
    args.collect()
}

/// One server with its test clients and a control connection for `PING` and `CLIENT LIST`.
struct TestServer {
    server: ServerProcess,
    clients: Vec<(i64, TcpStream)>,
    control: TcpStream,
}

/// Reads all available bytes without blocking.
fn received(stream: &mut TcpStream) -> Vec<u8> {
    stream.set_nonblocking(true).expect("a socket option");
    let (mut all, mut chunk) = (Vec::new(), [0; 4096]);
    loop {
        match stream.read(&mut chunk) {
            Ok(0) => {
                all.extend_from_slice(b"(closed)");
                break;
            }
            Ok(n) => all.extend_from_slice(&chunk[..n]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => panic!("{error}"),
        }
    }
    stream.set_nonblocking(false).expect("a socket option");
    all
}

impl TestServer {
    fn new(server: ServerProcess) -> TestServer {
        let control = server.connect().into_stream();
        let mut test_server = TestServer { server, clients: Vec::new(), control };
        for _ in 0..CLIENTS {
            test_server.connect();
        }
        test_server
    }

    fn connect(&mut self) {
        let mut client = self.server.connect();
        let Reply::Int(id) = client.line("CLIENT ID") else { panic!("CLIENT ID must return an integer") };
        self.clients.push((id, client.into_stream()));
    }

    /// Sends `PING` on the control connection and waits for the reply.
    fn ping(&mut self) {
        self.control.write_all(b"PING\r\n").expect("the server reads");
        self.control.read_exact(&mut [0; 7]).expect("read from the server");
    }

    /// Waits until the server has processed everything sent so far. Data already in a socket is read no later
    /// than the iteration that reads the `PING`, and each round trip forces another iteration.
    fn wait_until_idle(&mut self) {
        for _ in 0..SETTLE_ITERATIONS {
            self.ping();
        }
    }

    /// Sends requests in one write, and returns the bytes that each client receives as a result.
    fn step(&mut self, client: usize, requests: &[Vec<String>], target: usize) -> Vec<String> {
        let id = self.clients[target].0.to_string();
        let substitute_id = |arg: &String| if arg == "I" { id.clone() } else { arg.clone() };
        let bytes: Vec<u8> = requests
            .iter()
            .flat_map(|args| encode_request(&args.iter().map(substitute_id).collect::<Vec<_>>()))
            .collect();
        self.clients[client].1.write_all(&bytes).expect("the server reads");
        self.wait_until_idle();
        self.clients.iter_mut().map(|(_, stream)| received(stream).escape_ascii().to_string()).collect()
    }

    /// Returns true if a client is blocked. The test sends nothing to a blocked client, because neither
    /// server specifies exactly when such requests run.
    fn is_blocked(&mut self, client: usize) -> bool {
        let request = format!("CLIENT LIST ID {}\r\n", self.clients[client].0);
        self.control.write_all(request.as_bytes()).expect("the server reads");
        let mut line = Vec::new();
        while !line.ends_with(b"\n\r\n") {
            let mut byte = [0];
            self.control.read_exact(&mut byte).expect("read from the server");
            line.push(byte[0]);
        }
        let line = String::from_utf8_lossy(&line).into_owned();
        let flags = line.split("flags=").nth(1).and_then(|rest| rest.split(' ').next());
        flags.expect("a line has flags").contains('b')
    }

    /// Disconnects a client and replaces it with a new one.
    fn replace(&mut self, client: usize) {
        drop(self.clients.remove(client));
        self.connect();
        let last = self.clients.pop().expect("a client was just added");
        self.clients.insert(client, last);
        // The server notices the disconnect in a separate iteration.
        std::thread::sleep(Duration::from_millis(5));
        self.wait_until_idle();
    }
}

#[test]
#[ignore = "needs redis-8"]
fn concurrent_clients_receive_same_bytes_as_from_redis() {
    let _serial = serial_guard();
    let env_number = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let seed = test_seed();
    let (ours_dir, theirs_dir) =
        (tempfile::tempdir().expect("a temp directory"), tempfile::tempdir().expect("a temp directory"));
    let options = ["--save", "", "--appendonly", "no"];
    let mut ours = TestServer::new(ServerProcess::aikv(
        ours_dir.path(),
        &[&options[..], &["--storage-engine", "memory"]].concat(),
    ));
    let mut theirs =
        TestServer::new(ServerProcess::program(&reference("redis-8"), theirs_dir.path(), &options));
    let mut rng = Rng::from_seed(seed);
    let mut history = Vec::new();
    for step in 0..env_number("AIKV_SESSION_STEPS").unwrap_or(1500) {
        let (client, target) = (rng.below(CLIENTS as u64) as usize, rng.below(CLIENTS as u64) as usize);
        let is_blocked = theirs.is_blocked(client);
        assert_eq!(
            ours.is_blocked(client),
            is_blocked,
            "blocked state of client {client} at step {step}, seed {seed}"
        );
        if is_blocked && rng.below(4) > 0 {
            continue;
        }
        if is_blocked || rng.below(50) == 0 {
            history.push(format!("{client}: (disconnects)"));
            ours.replace(client);
            theirs.replace(client);
            continue;
        }
        let requests: Vec<Vec<String>> = (0..1 + rng.below(3)).flat_map(|_| requests(&mut rng)).collect();
        history.push(format!("{client}: {requests:?} (I is {target})"));
        let (ours, theirs) = (ours.step(client, &requests, target), theirs.step(client, &requests, target));
        let last = || history[history.len().saturating_sub(40)..].join("\n");
        for (client, (ours, theirs)) in ours.iter().zip(&theirs).enumerate() {
            let same = ours.bytes().zip(theirs.bytes()).take_while(|(a, b)| a == b).count();
            let (ours, theirs) = (&ours[same..], &theirs[same..]);
            assert_eq!(ours, theirs, "ours, theirs for {client} at step {step}, seed {seed}:\n{}", last());
        }
    }
}
