//! Parser tests with complete, split, malformed and large requests. Some tests also check that the parser
//! does not copy too many bytes.

use super::*;
use aikv_sys::util::rng::Rng;

const AUTHENTICATED: RequestLimits = RequestLimits { bulk_bytes_max: 512 << 20, unauthenticated: false };
const UNAUTHENTICATED: RequestLimits = RequestLimits { unauthenticated: true, ..AUTHENTICATED };

/// The parsed requests, and the protocol error at which parsing stopped, if any.
type Outcome = (Vec<Vec<Vec<u8>>>, Option<String>);

/// Parses and takes all requests that need no further input.
fn drain(input: &mut QueryBuffer, limits: RequestLimits, out: &mut Outcome) {
    loop {
        input.parse(limits);
        while let Some(request) = input.next_request() {
            out.0.push(input.args(request).iter().map(<[u8]>::to_vec).collect());
        }
        if let Some(error) = input.take_error() {
            out.1 = Some(error.to_string());
            return;
        }
        if !input.has_more() {
            return;
        }
    }
}

fn parse_all(bytes: &[u8], limits: RequestLimits) -> Outcome {
    let (mut input, mut out) = (QueryBuffer::new(), Outcome::default());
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

fn args_as_text(outcome: &Outcome) -> Vec<Vec<String>> {
    let text = |arg: &Vec<u8>| String::from_utf8_lossy(arg).into_owned();
    outcome.0.iter().map(|args| args.iter().map(text).collect()).collect()
}

fn error_of(bytes: &[u8]) -> String {
    parse_all(bytes, AUTHENTICATED).1.unwrap_or_default()
}

#[test]
fn parses_multibulk_and_inline_requests() {
    let got = parse_all(
        b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\nPING\r\n  set 'a b' \"\\x41\"\n\r\n\n*0\r\n*-1\r\nECHO x\r\n",
        AUTHENTICATED,
    );
    let expected = [vec!["GET", "k"], vec!["PING"], vec!["set", "a b", "A"], vec!["ECHO", "x"]];
    assert_eq!(args_as_text(&got), expected);
    assert_eq!(got.1, None);
}

#[test]
fn protocol_errors_match_redis() {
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
fn unterminated_lines_over_limit_are_rejected() {
    let long = |start: &[u8]| [start, &vec![b'1'; INLINE_BYTES_MAX + 1][..]].concat();
    assert_eq!(error_of(&long(b"*")), "Protocol error: too big mbulk count string");
    assert_eq!(error_of(&long(b"*1\r\n$")), "Protocol error: too big bulk count string");
    assert_eq!(error_of(&long(b"")), "Protocol error: too big inline request");
    assert_eq!(error_of(&vec![b'1'; INLINE_BYTES_MAX]), "");
}

#[test]
fn requests_before_protocol_error_are_returned() {
    let got = parse_all(b"PING\r\n*1\r\n$4\r\nPING\r\n*1\r\nx\r\nPING\r\n", AUTHENTICATED);
    assert_eq!(args_as_text(&got), [["PING"], ["PING"]]);
    assert_eq!(got.1.as_deref(), Some("Protocol error: expected '$', got 'x'"));
}

#[test]
fn unauthenticated_requests_have_lower_limits() {
    let eleven: Vec<&[u8]> = vec![b"x"; 11];
    let error = |bytes: &[u8]| parse_all(bytes, UNAUTHENTICATED).1;
    let unauthenticated = |what: &str| Some(format!("Protocol error: unauthenticated {what} length"));
    assert_eq!(error(&frame(&eleven)), unauthenticated("multibulk"));
    assert_eq!(error(&frame(&eleven[1..])), None);
    assert_eq!(error(&frame(&[b"AUTH", &[b'x'; 16385]])), unauthenticated("bulk"));
    assert_eq!(error(&frame(&[b"AUTH", &[b'x'; 16384]])), None);
    // The request after AUTH is parsed only once AUTH has run.
    let mut input = QueryBuffer::new();
    input.feed(&[frame(&[b"AUTH", b"p"]), frame(&eleven)].concat());
    input.parse(UNAUTHENTICATED);
    assert_eq!(input.parsed_requests().len(), 1);
    assert!(input.next_request().is_some() && input.has_more());
    let mut out = Outcome::default();
    drain(&mut input, AUTHENTICATED, &mut out);
    assert_eq!((out.0.len(), out.1), (1, None));
}

#[test]
fn long_pipeline_is_split_into_batches() {
    let mut input = QueryBuffer::new();
    input.feed(&b"PING\r\n".repeat(2 * BATCH_REQUESTS_MAX + 1));
    let mut batches = Vec::new();
    loop {
        input.parse(AUTHENTICATED);
        batches.push(input.parsed_requests().len());
        while input.next_request().is_some() {}
        if !input.has_more() {
            break;
        }
    }
    assert_eq!(batches, [BATCH_REQUESTS_MAX, BATCH_REQUESTS_MAX, 1]);
    assert_eq!(input.pending_bytes(), 6, "the last batch stays buffered until the next compaction");
    input.compact();
    assert_eq!((input.pending_bytes(), input.is_mid_request()), (0, false));
}

#[test]
fn requests_after_big_arg_are_parsed() {
    let big = vec![b'b'; BIG_ARG_BYTES];
    let set = frame(&[b"SET", b"k", &big]);
    let got =
        parse_all(&[&set[..], &set, b"PING\r\n", &set, b"*1\r\n$4\r\nPING\r\n"].concat(), AUTHENTICATED);
    assert_eq!(got.0.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 1, 3, 1]);
    assert!(got.0.iter().filter(|args| args.len() == 3).all(|args| args[2] == big));
}

#[test]
fn empty_frames_are_consumed_without_requests() {
    let mut input = QueryBuffer::new();
    input.feed(&b"*0\r\n\r\n*-1\r\n".repeat(200_000));
    input.parse(AUTHENTICATED);
    assert!(input.parsed_requests().is_empty() && !input.has_more());
    input.compact();
    assert_eq!(input.pending_bytes(), 0);
}

#[test]
fn shared_buffer_is_returned_after_each_read() {
    let mut shared = vec![0; 64 * 1024];
    let mut input = QueryBuffer::new();
    let mut out = Outcome::default();
    let set = frame(&[b"SET", b"key", b"value"]);
    for (bytes, left) in [(&set[..], 0), (&set[..20], 20), (&set[20..], 0)] {
        input.borrow_shared(&mut shared);
        let read = |buf: &mut [u8]| {
            buf[..bytes.len()].copy_from_slice(bytes);
            Ok::<_, ()>(bytes.len())
        };
        input.read_from(64 * 1024, read).unwrap();
        drain(&mut input, AUTHENTICATED, &mut out);
        input.return_shared(&mut shared);
        assert_eq!(input.pending_bytes(), left);
        assert_eq!(shared.len(), 64 * 1024);
    }
    assert_eq!(args_as_text(&out), [["SET", "key", "value"], ["SET", "key", "value"]]);
    input.shrink();
    assert_eq!(input.buffer_capacity(), 0);
}

#[test]
fn blocked_client_keeps_requests_after_returning_shared_buffer() {
    let mut shared = vec![0; 64 * 1024];
    let mut input = QueryBuffer::new();
    input.borrow_shared(&mut shared);
    input.feed(b"BLPOP a 0\r\nPING one\r\nPING two\r\nPI");
    input.parse(AUTHENTICATED);
    input.next_request().unwrap();
    input.return_shared(&mut shared);
    assert_eq!(shared.len(), 64 * 1024);
    input.feed(b"NG three\r\n");
    let mut out = Outcome::default();
    drain(&mut input, AUTHENTICATED, &mut out);
    assert_eq!(args_as_text(&out), [["PING", "one"], ["PING", "two"], ["PING", "three"]]);
}

#[test]
fn unget_returns_request_again() {
    let mut input = QueryBuffer::new();
    input.feed(b"A\r\nB\r\n");
    input.parse(AUTHENTICATED);
    input.next_request().unwrap();
    input.unget();
    let mut out = Outcome::default();
    drain(&mut input, AUTHENTICATED, &mut out);
    assert_eq!(args_as_text(&out), [["A"], ["B"]]);
}

#[test]
fn big_arg_allocation_grows_with_received_data() {
    let mut input = QueryBuffer::new();
    input.feed(b"*1\r\n$536870912\r\n");
    input.parse(AUTHENTICATED);
    assert!(input.big[0].capacity() <= BIG_ARG_PREALLOC_BYTES + 4096);
    let mut sent = 0;
    while sent < 40 << 20 {
        sent += input.read_from(1 << 20, |buf: &mut [u8]| Ok::<_, ()>(buf.len())).unwrap().0;
    }
    assert!(input.big[0].capacity() <= BIG_ARG_GROWTH_FACTOR * (40 << 20), "{}", input.big[0].capacity());
}

#[test]
fn huge_arg_is_copied_only_while_it_is_small() {
    let mut input = QueryBuffer::new();
    input.feed(b"*1\r\n$100000000\r\n");
    input.parse(AUTHENTICATED);
    while input.big[0].len() < 5_000_000 {
        input.read_from(1 << 20, |buf: &mut [u8]| Ok::<_, ()>(buf.len().min(300_000))).unwrap();
    }
    assert!(input.big[0].capacity() >= 100_000_000 && input.moved < 5_000_000);
}

/// Reads `bytes` in 16 KiB chunks and shrinks the buffer after each read, as the client cron does.
fn read_slowly(input: &mut QueryBuffer, mut bytes: &[u8]) -> Outcome {
    let mut out = Outcome::default();
    while !bytes.is_empty() {
        input.read_from(16 * 1024, |buf: &mut [u8]| std::io::Read::read(&mut bytes, buf)).unwrap();
        drain(input, AUTHENTICATED, &mut out);
        input.take_peak();
        input.shrink();
    }
    out
}

#[test]
fn shrinking_during_long_request_keeps_copying_linear() {
    let many = vec![&b"1234567890123456"[..]; 500_000];
    let big = vec![b'b'; 48 << 20];
    for bytes in [frame(&[b"SET", b"k", &big]), frame(&many), frame(&vec![&big[..BIG_ARG_BYTES]; 300])] {
        let mut input = QueryBuffer::new();
        assert_eq!(read_slowly(&mut input, &bytes).0.len(), 1);
        assert!(input.moved <= 3 * bytes.len(), "{} bytes, {} moved", bytes.len(), input.moved);
    }
}

#[test]
fn pipelined_big_args_keep_copying_linear() {
    let big = vec![b'b'; BIG_ARG_BYTES];
    let bytes = frame(&[b"SET", b"k", &big]).repeat(500);
    let mut input = QueryBuffer::new();
    let mut out = Outcome::default();
    input.feed(&bytes);
    drain(&mut input, AUTHENTICATED, &mut out);
    assert_eq!(out.0.len(), 500);
    assert!(input.moved <= 3 * bytes.len(), "{} bytes, {} moved", bytes.len(), input.moved);
}

#[test]
fn second_big_arg_bypasses_query_buffer() {
    let mut input = QueryBuffer::new();
    let bytes = frame(&[b"SET", b"k", &vec![b'v'; BIG_ARG_BYTES]]).repeat(2);
    let (mut rest, mut outcome) = (&bytes[..], Outcome::default());
    let mut reads = Vec::new();
    while !rest.is_empty() {
        let read = |buf: &mut [u8]| std::io::Read::read(&mut rest, buf);
        reads.push(input.read_from(16 * 1024, read).unwrap().0);
        drain(&mut input, AUTHENTICATED, &mut outcome);
        assert!(input.read_from(16 * 1024, |_: &mut [u8]| Err("would block")).is_err());
    }
    assert_eq!(reads[0], 16 * 1024);
    assert_eq!(
        reads[2], READ_AFTER_BIG_BYTES,
        "the first read after a big argument must be short: {reads:?}"
    );
}

#[test]
fn peek_key_returns_key_only_when_complete() {
    let bytes = frame(&[b"GET", b"a key of a user"]);
    for len in 0..=bytes.len() {
        let mut input = QueryBuffer::new();
        input.feed(&bytes[..len]);
        assert_eq!(
            input.peek_request().map(|request| request.key),
            (len + CRLF_BYTES >= bytes.len()).then_some(&b"a key of a user"[..])
        );
    }
}

#[test]
fn shrink_releases_preallocation_of_stalled_big_arg() {
    let mut input = QueryBuffer::new();
    input.feed(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1000000\r\n");
    input.parse(AUTHENTICATED);
    assert!(input.buffer_capacity() >= 1_000_000 && input.take_peak() >= 1_000_000);
    input.shrink();
    assert!(input.buffer_capacity() < 1000);
    input.feed(&vec![b'v'; 1_000_002]);
    let mut out = Outcome::default();
    drain(&mut input, AUTHENTICATED, &mut out);
    assert_eq!(out.0[0][2].len(), 1_000_000);
}

/// Returns a random valid request stream and the arguments that it encodes.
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
fn randomly_split_streams_parse_identically() {
    let seed = 20261122;
    println!("seed {seed}");
    let mut rng = Rng::from_seed(seed);
    for _ in 0..300 {
        let (bytes, expected) = random_stream(&mut rng);
        let (mut input, mut out) = (QueryBuffer::new(), Outcome::default());
        let mut shared = vec![0; 4096];
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let max_len = [3, 100, 5_000, 200_000][rng.below(4) as usize];
            let n = (1 + rng.below(max_len) as usize).min(rest.len());
            let (chunk, tail) = rest.split_at(n);
            rest = tail;
            if rng.below(2) == 0 {
                input.borrow_shared(&mut shared);
                let mut chunk = chunk;
                while !chunk.is_empty() {
                    let budget = 1 + rng.below(70_000) as usize;
                    let read = |buf: &mut [u8]| Ok::<_, ()>(std::io::Read::read(&mut chunk, buf).unwrap());
                    input.read_from(budget, read).unwrap();
                    drain(&mut input, AUTHENTICATED, &mut out);
                }
            } else {
                input.feed(chunk);
                drain(&mut input, AUTHENTICATED, &mut out);
            }
            if rng.below(2) == 0 {
                input.return_shared(&mut shared);
                shared.resize(shared.len().max(4096), 0);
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
fn pipeline_split_at_any_byte_parses_identically() {
    let bytes =
        [&frame(&[b"SET", b"k", b"v"])[..], b"*0\r\nECHO 'a b'\r\n\r\n", &frame(&[b"GET", b""])].concat();
    let unsplit = parse_all(&bytes, AUTHENTICATED);
    for at in 0..=bytes.len() {
        let (mut input, mut out) = (QueryBuffer::new(), Outcome::default());
        for chunk in [&bytes[..at], &bytes[at..]] {
            input.feed(chunk);
            drain(&mut input, AUTHENTICATED, &mut out);
        }
        assert!(out == unsplit, "split at {at}");
    }
}

#[test]
fn taken_bytes_are_the_input_even_with_big_arguments() {
    let big = vec![b'x'; BIG_ARG_BYTES + 5];
    let bytes = [frame(&[b"GET", b"k"]), frame(&[b"MSET", &big, b"", &big])].concat().repeat(2);
    for chunk_bytes in [7, 1000, bytes.len()] {
        let (mut input, mut taken) = (QueryBuffer::new(), Vec::new());
        for chunk in bytes.chunks(chunk_bytes) {
            input.feed(chunk);
            loop {
                input.parse(AUTHENTICATED);
                while input.next_request().is_some() {
                    assert_eq!(input.taken_len(), input.taken_bytes().len());
                }
                taken.extend_from_slice(&input.taken_bytes());
                if !input.has_more() {
                    break;
                }
            }
        }
        assert!(taken == bytes, "chunks of {chunk_bytes} bytes");
    }
}

#[test]
fn another_parser_continues_with_the_untaken_bytes() {
    let big = vec![b'x'; BIG_ARG_BYTES + 5];
    let requests = [frame(&[b"GET", b"k"]), b"set 'a b' c\r\n".to_vec(), frame(&[b"MSET", &big, b"", &big])];
    let bytes = [requests.concat(), requests.concat()].concat();
    let expected = parse_all(&bytes, AUTHENTICATED).0;
    let is_near_a_boundary = |cut: &usize| bytes[cut.saturating_sub(3)..].iter().take(6).any(|b| *b != b'x');
    for cut in (0..bytes.len()).filter(is_near_a_boundary) {
        let mut input = QueryBuffer::new();
        let parsed = cut.saturating_sub(cut % 7);
        input.feed(&bytes[..parsed]);
        input.parse(AUTHENTICATED);
        let taken = (0..cut % 3).filter_map(|_| input.next_request()).count();
        input.feed(&bytes[parsed..cut]);
        let rest = [&input.untaken_bytes(), &bytes[cut..]].concat();
        assert!(parse_all(&rest, AUTHENTICATED).0 == expected[taken..], "cut at {cut}");
    }
}

#[test]
fn untaken_bytes_keep_a_protocol_error_behind_the_requests() {
    for garbage in [&b"*x\r\n"[..], b"*2\r\n$1\r\na\r\n!\r\n", b"get 'a\r\n"] {
        let bytes = [&frame(&[b"GET", b"k"])[..], garbage].concat();
        let mut input = QueryBuffer::new();
        input.feed(&bytes);
        input.parse(AUTHENTICATED);
        assert_eq!(input.untaken_bytes(), bytes);
    }
}
