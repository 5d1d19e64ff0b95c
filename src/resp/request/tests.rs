//! Streams of requests, whole, torn anywhere, faulty and big, and what moving them costs.

use super::*;
use crate::util::rng::Rng;

const OPEN: Limits = Limits { bulk_bytes_max: 512 << 20, unauthenticated: false };
const CLOSED: Limits = Limits { unauthenticated: true, ..OPEN };

/// What an input gives in the end: requests, then perhaps the error it stopped at.
type Outcome = (Vec<Vec<Vec<u8>>>, Option<String>);

/// Takes everything that can be taken without new bytes.
fn drain(input: &mut Input, limits: Limits, out: &mut Outcome) {
    loop {
        input.parse(limits);
        while let Some(request) = input.next_request() {
            out.0.push(input.args(request).iter().map(<[u8]>::to_vec).collect());
        }
        if let Some(error) = input.take_error() {
            out.1 = Some(error.0);
            return;
        }
        if !input.has_more() {
            return;
        }
    }
}

fn all(bytes: &[u8], limits: Limits) -> Outcome {
    let (mut input, mut out) = (Input::new(), Outcome::default());
    input.feed(bytes);
    drain(&mut input, limits, &mut out);
    out
}

fn frame(args: &[&[u8]]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
    out
}

fn words(outcome: &Outcome) -> Vec<Vec<String>> {
    let text = |arg: &Vec<u8>| String::from_utf8_lossy(arg).into_owned();
    outcome.0.iter().map(|args| args.iter().map(text).collect()).collect()
}

fn error_of(bytes: &[u8]) -> String {
    all(bytes, OPEN).1.unwrap_or_default()
}

#[test]
fn frames_and_lines() {
    let got = all(
        b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\nPING\r\n  set 'a b' \"\\x41\"\n\r\n\n*0\r\n*-1\r\nECHO x\r\n",
        OPEN,
    );
    let expected = [vec!["GET", "k"], vec!["PING"], vec!["set", "a b", "A"], vec!["ECHO", "x"]];
    assert_eq!(words(&got), expected);
    assert_eq!(got.1, None);
}

#[test]
fn errors_have_the_texts_of_the_protocol() {
    for (bytes, text) in [
        (&b"*x\r\n"[..], "invalid multibulk length"),
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$-1", ""),
        (b"*1\r\n$x\r\n", "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b"*1\r\nx\r\n", "expected '$', got 'x'"),
        (b"*1\r\n\r\n", "expected '$', got ' '"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\nfooz\r\n", "expected '$', got 'f'"),
        (b"set \"a\r\n", "unbalanced quotes in request"),
        (b"set 'a'b\r\n", "unbalanced quotes in request"),
    ] {
        let expected = if text.is_empty() { String::new() } else { format!("Protocol error: {text}") };
        assert_eq!(error_of(bytes), expected, "{}", String::from_utf8_lossy(bytes));
    }
}

#[test]
fn endless_lines_are_cut_off() {
    let long = |start: &[u8]| [start, &vec![b'1'; INLINE_BYTES_MAX + 1][..]].concat();
    assert_eq!(error_of(&long(b"*")), "Protocol error: too big mbulk count string");
    assert_eq!(error_of(&long(b"*1\r\n$")), "Protocol error: too big bulk count string");
    assert_eq!(error_of(&long(b"")), "Protocol error: too big inline request");
    assert_eq!(error_of(&vec![b'1'; INLINE_BYTES_MAX]), "");
}

#[test]
fn what_came_before_an_error_is_answered() {
    let got = all(b"PING\r\n*1\r\n$4\r\nPING\r\n*1\r\nx\r\nPING\r\n", OPEN);
    assert_eq!(words(&got), [["PING"], ["PING"]]);
    assert_eq!(got.1.as_deref(), Some("Protocol error: expected '$', got 'x'"));
}

#[test]
fn small_requests_only_before_authentication() {
    let eleven: Vec<&[u8]> = vec![b"x"; 11];
    let error = |bytes: &[u8]| all(bytes, CLOSED).1;
    let unauthenticated = |what: &str| Some(format!("Protocol error: unauthenticated {what} length"));
    assert_eq!(error(&frame(&eleven)), unauthenticated("multibulk"));
    assert_eq!(error(&frame(&eleven[1..])), None);
    assert_eq!(error(&frame(&[b"AUTH", &[b'x'; 16385]])), unauthenticated("bulk"));
    assert_eq!(error(&frame(&[b"AUTH", &[b'x'; 16384]])), None);
    // The request behind AUTH is parsed when AUTH has run.
    let mut input = Input::new();
    input.feed(&[frame(&[b"AUTH", b"p"]), frame(&eleven)].concat());
    input.parse(CLOSED);
    assert_eq!(input.ready().len(), 1);
    assert!(input.next_request().is_some() && input.has_more());
    let mut out = Outcome::default();
    drain(&mut input, OPEN, &mut out);
    assert_eq!((out.0.len(), out.1), (1, None));
}

#[test]
fn a_batch_has_a_limit_and_the_rest_is_not_forgotten() {
    let mut input = Input::new();
    input.feed(&b"PING\r\n".repeat(2 * BATCH_REQUESTS_MAX + 1));
    let mut batches = Vec::new();
    loop {
        input.parse(OPEN);
        batches.push(input.ready().len());
        while input.next_request().is_some() {}
        if !input.has_more() {
            break;
        }
    }
    assert_eq!(batches, [BATCH_REQUESTS_MAX, BATCH_REQUESTS_MAX, 1]);
    assert_eq!(input.pending_bytes(), 6, "the last batch is dropped when there is something new");
    input.compact();
    assert_eq!((input.pending_bytes(), input.is_mid_request()), (0, false));
}

#[test]
fn what_follows_a_big_argument_is_not_forgotten() {
    let big = vec![b'b'; BIG_ARG_BYTES];
    let set = frame(&[b"SET", b"k", &big]);
    let got = all(&[&set[..], &set, b"PING\r\n", &set, b"*1\r\n$4\r\nPING\r\n"].concat(), OPEN);
    assert_eq!(got.0.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 1, 3, 1]);
    assert!(got.0.iter().filter(|args| args.len() == 3).all(|args| args[2] == big));
}

#[test]
fn empty_frames_cost_no_more_than_their_bytes() {
    let mut input = Input::new();
    input.feed(&b"*0\r\n\r\n*-1\r\n".repeat(200_000));
    input.parse(OPEN);
    assert!(input.ready().is_empty() && !input.has_more());
    input.compact();
    assert_eq!(input.pending_bytes(), 0);
}

#[test]
fn a_lent_buffer_goes_back() {
    let mut scratch = vec![0; 64 * 1024];
    let mut input = Input::new();
    let mut out = Outcome::default();
    let set = frame(&[b"SET", b"key", b"value"]);
    for (bytes, left) in [(&set[..], 0), (&set[..20], 20), (&set[20..], 0)] {
        input.lend(&mut scratch);
        let read = |buf: &mut [u8]| {
            buf[..bytes.len()].copy_from_slice(bytes);
            Ok::<_, ()>(bytes.len())
        };
        input.read_from(64 * 1024, read).unwrap();
        drain(&mut input, OPEN, &mut out);
        input.give_back(&mut scratch);
        assert_eq!(input.pending_bytes(), left);
        assert_eq!(scratch.len(), 64 * 1024);
    }
    assert_eq!(words(&out), [["SET", "key", "value"], ["SET", "key", "value"]]);
    input.shrink();
    assert_eq!(input.buffer_capacity(), 0);
}

#[test]
fn requests_survive_when_their_client_waits_and_the_lent_buffer_goes() {
    let mut scratch = vec![0; 64 * 1024];
    let mut input = Input::new();
    input.lend(&mut scratch);
    input.feed(b"BLPOP a 0\r\nPING one\r\nPING two\r\nPI");
    input.parse(OPEN);
    input.next_request().unwrap();
    input.give_back(&mut scratch);
    assert_eq!(scratch.len(), 64 * 1024);
    input.feed(b"NG three\r\n");
    let mut out = Outcome::default();
    drain(&mut input, OPEN, &mut out);
    assert_eq!(words(&out), [["PING", "one"], ["PING", "two"], ["PING", "three"]]);
}

#[test]
fn a_request_that_was_put_back_comes_again() {
    let mut input = Input::new();
    input.feed(b"A\r\nB\r\n");
    input.parse(OPEN);
    input.next_request().unwrap();
    input.unget();
    let mut out = Outcome::default();
    drain(&mut input, OPEN, &mut out);
    assert_eq!(words(&out), [["A"], ["B"]]);
}

#[test]
fn memory_promised_to_a_big_argument_grows_with_what_comes() {
    let mut input = Input::new();
    input.feed(b"*1\r\n$536870912\r\n");
    input.parse(OPEN);
    assert!(input.big[0].capacity() <= BIG_ARG_ADVANCE_BYTES + 4096);
    let mut sent = 0;
    while sent < 40 << 20 {
        sent += input.read_from(1 << 20, |buf: &mut [u8]| Ok::<_, ()>(buf.len())).unwrap().0;
    }
    assert!(input.big[0].capacity() <= BIG_ARG_ROOM * (40 << 20), "{}", input.big[0].capacity());
}

/// Reads `bytes` as they come, in pieces of 16 KiB, with the looks of the periodic job in between.
fn read_slowly(input: &mut Input, mut bytes: &[u8]) -> Outcome {
    let mut out = Outcome::default();
    while !bytes.is_empty() {
        input.read_from(16 * 1024, |buf: &mut [u8]| std::io::Read::read(&mut bytes, buf)).unwrap();
        drain(input, OPEN, &mut out);
        input.take_peak();
        input.shrink();
    }
    out
}

#[test]
fn a_long_request_is_not_copied_each_time_its_buffer_is_looked_at() {
    let many = vec![&b"1234567890123456"[..]; 500_000];
    let big = vec![b'b'; 48 << 20];
    for bytes in [frame(&[b"SET", b"k", &big]), frame(&many), frame(&vec![&big[..BIG_ARG_BYTES]; 300])] {
        let mut input = Input::new();
        assert_eq!(read_slowly(&mut input, &bytes).0.len(), 1);
        assert!(input.moved <= 3 * bytes.len(), "{} bytes, {} moved", bytes.len(), input.moved);
    }
}

#[test]
fn big_arguments_that_waited_are_not_moved_for_each_other() {
    let big = vec![b'b'; BIG_ARG_BYTES];
    let bytes = frame(&[b"SET", b"k", &big]).repeat(500);
    let mut input = Input::new();
    let mut out = Outcome::default();
    input.feed(&bytes);
    drain(&mut input, OPEN, &mut out);
    assert_eq!(out.0.len(), 500);
    assert!(input.moved <= 3 * bytes.len(), "{} bytes, {} moved", bytes.len(), input.moved);
}

#[test]
fn a_second_big_argument_is_read_to_its_place_at_once() {
    let mut input = Input::new();
    let bytes = frame(&[b"SET", b"k", &vec![b'v'; BIG_ARG_BYTES]]).repeat(2);
    let (mut rest, mut outcome) = (&bytes[..], Outcome::default());
    let mut reads = Vec::new();
    while !rest.is_empty() {
        let read = |buf: &mut [u8]| std::io::Read::read(&mut rest, buf);
        reads.push(input.read_from(16 * 1024, read).unwrap().0);
        drain(&mut input, OPEN, &mut outcome);
        assert!(input.read_from(16 * 1024, |_: &mut [u8]| Err("nothing has come")).is_err());
    }
    assert_eq!(reads[0], 16 * 1024);
    assert_eq!(reads[2], HEAD_BYTES, "no more of the value than comes with its beginning: {reads:?}");
}

#[test]
fn a_key_is_seen_ahead_once_it_is_whole() {
    let bytes = frame(&[b"GET", b"a key of a user"]);
    for len in 0..=bytes.len() {
        let mut input = Input::new();
        input.feed(&bytes[..len]);
        assert_eq!(input.likely_key(), (len + END_BYTES >= bytes.len()).then_some(&b"a key of a user"[..]));
    }
}

#[test]
fn a_big_argument_that_does_not_come_gives_its_room_back() {
    let mut input = Input::new();
    input.feed(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1000000\r\n");
    input.parse(OPEN);
    assert!(input.buffer_capacity() >= 1_000_000 && input.take_peak() >= 1_000_000);
    input.shrink();
    assert!(input.buffer_capacity() < 1000);
    input.feed(&vec![b'v'; 1_000_002]);
    let mut out = Outcome::default();
    drain(&mut input, OPEN, &mut out);
    assert_eq!(out.0[0][2].len(), 1_000_000);
}

/// A random valid stream of requests, and what it means.
fn random_stream(rng: &mut Rng) -> (Vec<u8>, Vec<Vec<Vec<u8>>>) {
    let (mut bytes, mut expected) = (Vec::new(), Vec::new());
    for _ in 0..1 + rng.below(12) {
        match rng.below(8) {
            0 => bytes.extend_from_slice([&b"*0\r\n"[..], b"\r\n", b"*-1\r\n", b"\n"][rng.below(4) as usize]),
            1 => {
                bytes.extend_from_slice(b"ECHO \"a\\x00b\" 'c'\r\n");
                expected.push(vec![b"ECHO".to_vec(), b"a\0b".to_vec(), b"c".to_vec()]);
            }
            _ => {
                let arg = |rng: &mut Rng| {
                    let len = match rng.below(12) {
                        0 => BIG_ARG_BYTES as u64 + rng.below(3) - 1,
                        1 => rng.below(100_000),
                        _ => rng.below(30),
                    };
                    let mut arg = vec![0; len as usize];
                    rng.fill(&mut arg);
                    arg
                };
                let args: Vec<Vec<u8>> = (0..1 + rng.below(5)).map(|_| arg(rng)).collect();
                bytes.extend(frame(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()));
                expected.push(args);
            }
        }
    }
    (bytes, expected)
}

#[test]
fn streams_torn_anywhere_mean_the_same() {
    let seed = 20261122;
    println!("seed {seed}");
    let mut rng = Rng::from_seed(seed);
    for _ in 0..300 {
        let (bytes, expected) = random_stream(&mut rng);
        let (mut input, mut out) = (Input::new(), Outcome::default());
        let mut scratch = vec![0; 4096];
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let most = [3, 100, 5_000, 200_000][rng.below(4) as usize];
            let n = (1 + rng.below(most) as usize).min(rest.len());
            let (part, tail) = rest.split_at(n);
            rest = tail;
            if rng.below(2) == 0 {
                input.lend(&mut scratch);
                let mut part = part;
                while !part.is_empty() {
                    let budget = 1 + rng.below(70_000) as usize;
                    let read = |buf: &mut [u8]| Ok::<_, ()>(std::io::Read::read(&mut part, buf).unwrap());
                    input.read_from(budget, read).unwrap();
                    drain(&mut input, OPEN, &mut out);
                }
            } else {
                input.feed(part);
                drain(&mut input, OPEN, &mut out);
            }
            if rng.below(2) == 0 {
                input.give_back(&mut scratch);
                scratch.resize(scratch.len().max(4096), 0);
            }
            if rng.below(20) == 0 {
                input.shrink();
            }
        }
        assert!(out == (expected, None), "seed {seed}");
        input.compact();
        assert_eq!(input.pending_bytes(), 0);
    }
}

#[test]
fn a_pipeline_torn_at_every_byte_means_the_same() {
    let bytes =
        [&frame(&[b"SET", b"k", b"v"])[..], b"*0\r\nECHO 'a b'\r\n\r\n", &frame(&[b"GET", b""])].concat();
    let whole = all(&bytes, OPEN);
    for at in 0..=bytes.len() {
        let (mut input, mut out) = (Input::new(), Outcome::default());
        for part in [&bytes[..at], &bytes[at..]] {
            input.feed(part);
            drain(&mut input, OPEN, &mut out);
        }
        assert!(out == whole, "torn at {at}");
    }
}
