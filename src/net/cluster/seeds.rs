//! Runs one round of probes: resolves `cluster-seeds` and probes every address. Several threads share the
//! lookups and then the probes, so that the timeouts of unreachable seeds overlap.

use super::connection::random_token;
use super::meet::{Timeouts, run_exchange};
use crate::environment::SeedRound;
use aikv_cluster::formation::SeedReply;
use aikv_cluster::meet::auth::Initiator;
use aikv_cluster::meet::{MeetError, MeetRequest, MeetResponse};
use aikv_config::Seed;
use aikv_sys::background;
use aikv_sys::util::text::io_error_text;
use aikv_tls::TlsContext;
use mio::Waker;
use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The timeouts are short, because a single address that never responds delays the whole round by the connect
/// timeout.
const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(1), step: Duration::from_secs(2) };

/// The number of seeds for which a round can wait at once.
const MAX_THREADS: usize = 8;

/// Starts rounds and collects their results.
pub(crate) struct SeedProber {
    sender: Sender<Vec<SeedReply>>,
    results: Receiver<Vec<SeedReply>>,
    main_waker: Arc<Waker>,
}

impl SeedProber {
    pub(crate) fn new(main_waker: Arc<Waker>) -> SeedProber {
        let (sender, results) = channel();
        SeedProber { sender, results, main_waker }
    }

    /// Starts a round. The main thread is woken when all replies are available.
    pub(crate) fn start(&self, round: SeedRound, tls: Option<TlsContext>) {
        let (sender, main_waker) = (self.sender.clone(), Arc::clone(&self.main_waker));
        let report = move |replies| {
            // Both calls fail only if the event loop has exited.
            let _gone = sender.send(replies);
            let _gone = main_waker.wake();
        };
        let report_result = report.clone();
        if background::spawn_thread("aikv-seeds", move || report_result(run_round(round, tls))).is_err() {
            report(Vec::new());
        }
    }

    pub(crate) fn take_result(&self) -> Option<Vec<SeedReply>> {
        self.results.try_recv().ok()
    }
}

fn run_round(round: SeedRound, tls: Option<TlsContext>) -> Vec<SeedReply> {
    let (mut addresses, mut replies) = (Vec::new(), Vec::new());
    let default_port = round.default_port;
    let seeds = round.seeds.iter().cloned().enumerate().collect();
    for lookup in map_in_parallel(seeds, move |(index, seed)| resolve(index, seed, default_port)) {
        match lookup {
            Ok(found) => addresses.extend(found),
            Err(failure) => replies.push(*failure),
        }
    }
    replies.extend(map_in_parallel(addresses, move |address| probe(&round, tls.as_ref(), address)));
    replies
}

/// Calls `work` for each item on up to [`MAX_THREADS`] threads, and returns the results in any order.
fn map_in_parallel<T: Send + 'static, R: Send + 'static>(
    items: Vec<T>,
    work: impl Fn(T) -> R + Send + Sync + 'static,
) -> Vec<R> {
    let (count, queue) = (items.len(), Mutex::new(items));
    let (sender, results) = channel();
    let take_item = move || queue.lock().ok()?.pop();
    let drain_queue = Arc::new(move || {
        while let Some(item) = take_item() {
            sender.send(work(item)).expect("the caller waits for every result");
        }
    });
    for _ in 1..count.min(MAX_THREADS) {
        let drain_queue = Arc::clone(&drain_queue);
        // If a thread cannot start, the others do its share.
        let _started = background::spawn_thread("aikv-probe", move || drain_queue());
    }
    drain_queue();
    results.iter().take(count).collect()
}

/// One address of the entry at `seed_index` in `cluster-seeds`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SeedAddress {
    seed_index: usize,
    address: SocketAddr,
}

fn resolve(
    seed_index: usize,
    seed: Seed,
    default_port: u16,
) -> Result<BTreeSet<SeedAddress>, Box<SeedReply>> {
    let port = seed.port.unwrap_or(default_port);
    match (seed.host.as_str(), port).to_socket_addrs() {
        Ok(found) => Ok(found.map(|address| SeedAddress { seed_index, address }).collect()),
        Err(error) => {
            let result = Err(MeetError::Disconnected(io_error_text(&error)));
            Err(Box::new(SeedReply { seed_index, host: seed.host, port, result }))
        }
    }
}

fn probe(round: &SeedRound, tls: Option<&TlsContext>, target: SeedAddress) -> SeedReply {
    let SeedAddress { seed_index, address } = target;
    let (host, port) = (address.ip().to_canonical().to_string(), address.port());
    let request = MeetRequest::Probe(Box::new(round.request.clone()));
    let initiator = Initiator::new(round.credentials.clone(), random_token(), request);
    let [connect, step] = [TIMEOUTS.connect, TIMEOUTS.step].map(|time| round.timing.scale_duration(time));
    let result = match run_exchange("", &host, port, Timeouts { connect, step }, tls, initiator) {
        Ok(MeetResponse::Probed(response)) => Ok(*response),
        Ok(_) => Err(MeetError::Rejected("unexpected response to a probe".to_owned())),
        Err(error) => Err(error),
    };
    SeedReply { seed_index, host, port, result }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn many_seeds_share_a_few_threads_that_wait_together() {
        let barrier = std::sync::Barrier::new(MAX_THREADS);
        let threads = map_in_parallel(vec![(); 10 * MAX_THREADS], move |()| {
            barrier.wait();
            std::thread::current().id()
        });
        assert_eq!(threads.len(), 10 * MAX_THREADS);
        assert_eq!(HashSet::<_>::from_iter(threads).len(), MAX_THREADS);
    }
}
