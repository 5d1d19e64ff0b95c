//! An open-loop client. It sends requests on a schedule, whether or not earlier ones were answered, and
//! measures each latency from the time at which the request was due. A client that waited for replies would
//! send nothing during a stall, and so count the stall only once (coordinated omission).

use crate::client::open_stream;
use aikv_sys::util::rng::Rng;
use aikv_testkit::resp::{ParseError, reply_len};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

/// The time that a server gets to accept the connections, before the first request is due.
const ACCEPT_DELAY: Duration = Duration::from_millis(10);

/// A schedule of requests.
pub struct FixedRate {
    pub requests_per_second: u32,
    pub connections: usize,
    /// Number of requests that are due at the same time. The client sleeps between bursts, and a sleep is
    /// accurate to a millisecond. With a burst of 1, the client spins instead.
    pub burst: u32,
}

struct Connection {
    stream: TcpStream,
    unsent: Vec<u8>,
    /// When each unanswered request was due.
    due_times: VecDeque<Instant>,
    /// The part of the next reply that has arrived.
    received: Vec<u8>,
}

impl FixedRate {
    /// Sends the requests that `make` encodes from random numbers, until `is_done` returns true. Returns
    /// their latencies in milliseconds.
    pub fn run(&self, port: u16, make: impl Fn(&mut Vec<u8>, u64), is_done: impl Fn() -> bool) -> Vec<f64> {
        let [latencies] = self.run_mix(port, [make], is_done);
        latencies
    }

    /// Like [`FixedRate::run`], for several kinds of requests. Each kind has an equal share of the
    /// connections, so that no reply waits for one of another kind.
    pub fn run_mix<const KINDS: usize>(
        &self,
        port: u16,
        makers: [impl Fn(&mut Vec<u8>, u64); KINDS],
        is_done: impl Fn() -> bool,
    ) -> [Vec<f64>; KINDS] {
        let mut poll = Poll::new().expect("create epoll instance");
        let mut connections: Vec<_> =
            (0..self.connections).map(|index| Connection::open(port, &poll, index)).collect();
        let (mut events, mut buffer) = (Events::with_capacity(self.connections), vec![0; 1 << 16]);
        let period = Duration::from_secs(1) * self.burst / self.requests_per_second;
        // Reserve space, because copying a large vector would delay the schedule.
        let mut latencies = [(); KINDS].map(|()| Vec::with_capacity(1 << 24));
        std::thread::sleep(ACCEPT_DELAY);
        let (mut due, mut sent) = (Instant::now(), 0);
        // A turn that repeated the previous one would write values that the keys have already.
        let mut random = Rng::from_seed(RandomState::new().hash_one(port));
        while !is_done() || latencies.iter().map(Vec::len).sum::<usize>() < sent {
            while due <= Instant::now() && !is_done() {
                for _ in 0..self.burst {
                    let index = sent % self.connections;
                    let connection = &mut connections[index];
                    makers[index % KINDS](&mut connection.unsent, random.next_u64() >> 1);
                    connection.due_times.push_back(due);
                    sent += 1;
                }
                due += period;
            }
            for connection in &mut connections {
                connection.flush();
            }
            let wait =
                if self.burst == 1 { Duration::ZERO } else { due.saturating_duration_since(Instant::now()) };
            let _interrupted = poll.poll(&mut events, Some(wait));
            for event in &events {
                let Token(index) = event.token();
                connections[index].receive(&mut buffer, &mut latencies[index % KINDS]);
            }
        }
        latencies
    }
}

impl Connection {
    fn open(port: u16, poll: &Poll, index: usize) -> Connection {
        let stream = open_stream(port);
        stream.set_nonblocking(true).expect("set O_NONBLOCK");
        let mut stream = TcpStream::from_std(stream);
        poll.registry().register(&mut stream, Token(index), Interest::READABLE).expect("register with epoll");
        Connection { stream, unsent: Vec::new(), due_times: VecDeque::new(), received: Vec::new() }
    }

    fn flush(&mut self) {
        if self.unsent.is_empty() {
            return;
        }
        match self.stream.write(&self.unsent) {
            Ok(written) => drop(self.unsent.drain(..written)),
            Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock, "cannot send requests: {error}"),
        }
    }

    /// Reads the available replies and records their latencies.
    fn receive(&mut self, buffer: &mut [u8], latencies: &mut Vec<f64>) {
        loop {
            let length = match self.stream.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                result => result.expect("read replies"),
            };
            assert!(length > 0, "the server closed the connection");
            self.received.extend_from_slice(&buffer[..length]);
            self.record_replies(latencies);
            if length < buffer.len() {
                return;
            }
        }
    }

    fn record_replies(&mut self, latencies: &mut Vec<f64>) {
        let (now, mut start) = (Instant::now(), 0);
        loop {
            let rest = &self.received[start..];
            start += match reply_len(rest) {
                Err(ParseError::Incomplete) => break,
                length => length.expect("a valid reply"),
            };
            assert!(rest[0] != b'-' && rest[1] != b'-', "error or null reply: {}", rest.escape_ascii());
            let due = self.due_times.pop_front().expect("a reply answers a request");
            latencies.push((now - due).as_secs_f64() * 1000.0);
        }
        self.received.drain(..start);
    }
}
