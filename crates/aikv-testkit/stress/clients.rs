//! Runs one client of an actor on a thread of its own, and records what the client sees.

use crate::actors::{Actor, Habit};
use crate::requests::{Connection, Endpoint, Fill, half_random_value};
use aikv_sys::util::rng::Rng;
use aikv_testkit::Reply;
use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// A client that never waits skips its turns while this many batches have no reply.
const MAX_IN_FLIGHT: usize = 20_000;

/// A job or a backlog of requests may take longer than one request, but not forever.
const JOB_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A batch that got all its replies, or a message that a subscriber received.
pub struct Exchange {
    pub sent: Instant,
    pub replied: Instant,
    pub replies: usize,
    /// The replies that are neither nil nor an error.
    pub hits: usize,
}

#[derive(Default)]
pub struct Record {
    pub exchanges: Vec<Exchange>,
    /// The requests that may have reached the server.
    pub sent: usize,
    /// The requests that must have run.
    pub acknowledged: usize,
    /// The error replies, without the numbers in them.
    pub errors: BTreeSet<String>,
    pub closes: usize,
    pub timeouts: usize,
}

struct InFlight {
    sent: Instant,
    requests: usize,
}

pub struct ActorClient<'a> {
    actor: &'a Actor,
    endpoint: Endpoint,
    primary_port: u16,
    stop: &'a AtomicBool,
    rng: Rng,
    value: Vec<u8>,
    serial: u64,
    next_batch: usize,
    next_turn: Instant,
    record: Record,
}

impl<'a> ActorClient<'a> {
    /// `number` distinguishes the clients of one actor.
    pub fn new(actor: &'a Actor, number: usize, endpoint: Endpoint, port: u16, stop: &'a AtomicBool) -> Self {
        ActorClient {
            actor,
            endpoint,
            primary_port: port,
            stop,
            rng: Rng::from_seed(number as u64),
            value: half_random_value(actor.value_bytes, number as u64),
            serial: number as u64 * 1_000_000_000,
            next_batch: 0,
            next_turn: Instant::now(),
            record: Record::default(),
        }
    }

    /// Runs until `stop` is set and all replies have arrived, or until a request times out.
    pub fn run(mut self) -> Record {
        while self.is_running() && self.record.timeouts == 0 {
            match Connection::open(&self.endpoint).and_then(|mut connection| self.converse(&mut connection)) {
                Ok(()) => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    self.record.timeouts += 1;
                }
                Err(_) => {
                    self.record.closes += 1;
                    sleep(10 * POLL_INTERVAL);
                }
            }
        }
        self.record
    }

    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn converse(&mut self, connection: &mut Connection) -> io::Result<()> {
        match self.actor.habit {
            Habit::Waits | Habit::Awaits(_) => {
                while self.wait_for_turn() {
                    self.exchange(connection)?;
                }
            }
            Habit::Reconnects => {
                self.exchange(connection)?;
                self.wait_for_turn();
            }
            Habit::SendsAndCloses => {
                // A reply shows that the handshakes are over, and that the server has accepted the client.
                connection.send(b"PING\r\n")?;
                connection.skim()?;
                if self.wait_for_turn() {
                    self.record.acknowledged += self.send(connection)?.requests;
                }
            }
            Habit::NeverWaits => self.stream(connection)?,
            Habit::Listens => self.listen(connection)?,
        }
        Ok(())
    }

    /// Sleeps until the next batch is due. Missed turns are skipped. Returns false if the run is over.
    fn wait_for_turn(&mut self) -> bool {
        while self.is_running() && Instant::now() < self.next_turn {
            sleep(self.next_turn.saturating_duration_since(Instant::now()).min(10 * POLL_INTERVAL));
        }
        if let Some(rate) = self.actor.rate {
            self.next_turn = Instant::now().max(self.next_turn + Duration::from_secs(1) / rate as u32);
        }
        self.is_running()
    }

    fn send(&mut self, connection: &mut Connection) -> io::Result<InFlight> {
        let (batch, mut bytes) = (&self.actor.batches[self.next_batch], Vec::new());
        self.next_batch = (self.next_batch + 1) % self.actor.batches.len();
        for _ in 0..self.actor.depth {
            self.serial += 1;
            let index = self.rng.below(self.actor.indexes as u64) as usize;
            let fill =
                Fill { index, serial: self.serial, primary_port: self.primary_port, value: &self.value };
            for request in batch {
                request.encode(&fill, &mut bytes);
            }
        }
        let in_flight = InFlight { sent: Instant::now(), requests: batch.len() * self.actor.depth };
        self.record.sent += in_flight.requests;
        connection.send(&bytes)?;
        Ok(in_flight)
    }

    fn receive(&mut self, connection: &mut Connection, batch: InFlight) -> io::Result<()> {
        let mut hits = 0;
        for _ in 0..batch.requests {
            match connection.skim()? {
                Reply::Error(error) => {
                    self.record
                        .errors
                        .insert(error.chars().filter(|c| !c.is_ascii_digit()).take(100).collect());
                }
                Reply::Nil => {}
                _ => hits += 1,
            }
        }
        if let Habit::Awaits(lines) = self.actor.habit {
            await_info(connection, lines)?;
        }
        self.record.acknowledged += hits;
        let exchange = Exchange { sent: batch.sent, replied: Instant::now(), replies: batch.requests, hits };
        self.record.exchanges.push(exchange);
        Ok(())
    }

    fn exchange(&mut self, connection: &mut Connection) -> io::Result<()> {
        let batch = self.send(connection)?;
        self.receive(connection, batch)
    }

    fn stream(&mut self, connection: &mut Connection) -> io::Result<()> {
        let mut in_flight = VecDeque::new();
        while self.wait_for_turn() {
            if in_flight.len() < MAX_IN_FLIGHT {
                in_flight.push_back(self.send(connection)?);
            }
            while connection.has_input()? {
                self.receive(connection, in_flight.pop_front().ok_or(ErrorKind::UnexpectedEof)?)?;
            }
        }
        // After the eviction of its key, each blocking command in the backlog waits for its own timeout.
        let stopped = Instant::now();
        for batch in in_flight {
            if stopped.elapsed() > JOB_TIMEOUT {
                return Err(ErrorKind::TimedOut.into());
            }
            self.receive(connection, batch)?;
        }
        Ok(())
    }

    fn listen(&mut self, connection: &mut Connection) -> io::Result<()> {
        self.exchange(connection)?;
        while self.is_running() {
            if connection.has_input()? {
                self.receive(connection, InFlight { sent: Instant::now(), requests: 1 })?;
            } else {
                sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

/// Polls until INFO has all `lines`.
fn await_info(connection: &mut Connection, lines: &[&str]) -> io::Result<()> {
    let started = Instant::now();
    while started.elapsed() < JOB_TIMEOUT {
        let info = connection.info()?;
        if lines.iter().all(|line| info.contains(line)) {
            return Ok(());
        }
        sleep(5 * POLL_INTERVAL);
    }
    Err(ErrorKind::TimedOut.into())
}
