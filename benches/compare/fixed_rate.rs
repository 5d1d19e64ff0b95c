//! An open-loop client. It sends requests on a schedule, whether or not earlier ones were answered, and
//! measures each latency from the time at which the request was due. A client that waited for replies would
//! send nothing during a stall, and so count the stall only once (coordinated omission).

use crate::client::open_stream;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

/// A schedule of requests.
pub struct FixedRate {
    pub requests_per_second: u32,
    pub connections: usize,
    /// Number of requests that are due at the same time. The client sleeps between bursts, and a sleep is
    /// accurate to a millisecond. With a burst of 1, the client spins instead.
    pub burst: u32,
    /// Length of each reply in bytes.
    pub reply_len: usize,
}

struct Connection {
    stream: TcpStream,
    unsent: Vec<u8>,
    /// When each unanswered request was due.
    due_times: VecDeque<Instant>,
    /// How many bytes of the next reply have arrived.
    received: usize,
}

impl FixedRate {
    /// Sends the requests that `make` encodes from random numbers, until `is_done` returns true. Returns
    /// their latencies in milliseconds.
    pub fn run(&self, port: u16, make: impl Fn(&mut Vec<u8>, u64), is_done: impl Fn() -> bool) -> Vec<f64> {
        let mut poll = Poll::new().expect("create epoll instance");
        let mut connections: Vec<_> =
            (0..self.connections).map(|index| Connection::open(port, &poll, index)).collect();
        let (mut events, mut buffer) = (Events::with_capacity(self.connections), vec![0; 1 << 16]);
        let period = Duration::from_secs(1) * self.burst / self.requests_per_second;
        // Reserve space, because copying a large vector would delay the schedule.
        let mut latencies = Vec::with_capacity(1 << 24);
        let (mut due, mut sent, mut random) = (Instant::now(), 0, aikv_sys::util::rng::Rng::from_seed(1));
        while !is_done() || latencies.len() < sent {
            while due <= Instant::now() && !is_done() {
                for _ in 0..self.burst {
                    let connection = &mut connections[sent % self.connections];
                    make(&mut connection.unsent, random.next_u64() >> 1);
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
                connections[event.token().0].receive(&mut buffer, self.reply_len, &mut latencies);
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
        Connection { stream, unsent: Vec::new(), due_times: VecDeque::new(), received: 0 }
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
    fn receive(&mut self, buffer: &mut [u8], reply_len: usize, latencies: &mut Vec<f64>) {
        loop {
            let length = match self.stream.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                result => result.expect("read replies"),
            };
            assert!(length > 0, "the server closed the connection");
            assert!(
                !buffer[..length].contains(&b'-'),
                "error or null reply: {}",
                buffer[..length.min(200)].escape_ascii()
            );
            self.received += length;
            let now = Instant::now();
            let answered = self.due_times.drain(..self.received / reply_len);
            latencies.extend(answered.map(|due| (now - due).as_secs_f64() * 1000.0));
            self.received %= reply_len;
            if length < buffer.len() {
                return;
            }
        }
    }
}
