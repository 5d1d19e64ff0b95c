//! Runs one round of probes: resolves `cluster-seeds` and probes every address. Each lookup and each probe
//! has its own thread, so that a round takes only as long as its slowest seed.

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
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// The timeouts are short, because a single address that never responds delays the whole round by the connect
/// timeout.
const TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(1), step: Duration::from_secs(2) };

/// Starts rounds and collects their results.
pub(crate) struct SeedProber {
    sender: Sender<Vec<SeedReply>>,
    results: Receiver<Vec<SeedReply>>,
    main_waker: Arc<Waker>,
}

/// The state that the threads of a round share. The round ends when the last clone of this value is dropped.
#[derive(Clone)]
struct Probe {
    round: Arc<SeedRound>,
    tls: Option<TlsContext>,
    replies: Sender<SeedReply>,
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
    let (replies, collected) = channel();
    let probe = Probe { round: Arc::new(round), tls, replies };
    for seed in probe.round.seeds.clone() {
        let port = seed.port.unwrap_or(probe.round.default_port);
        probe.spawn(seed.host.clone(), port, move |probe| probe.resolve_and_send(&seed, port));
    }
    drop(probe);
    collected.iter().collect()
}

impl Probe {
    /// Runs `work` on a new thread. If the thread cannot start, reports a failure for the given address.
    fn spawn(&self, host: String, port: u16, work: impl FnOnce(&Probe) + Send + 'static) {
        let probe = self.clone();
        if let Err(error) = background::spawn_thread("aikv-probe", move || work(&probe)) {
            self.report_failure(host, port, &error);
        }
    }

    fn report_failure(&self, host: String, port: u16, error: &io::Error) {
        let result = Err(MeetError::Disconnected(io_error_text(error)));
        let _gone = self.replies.send(SeedReply { host, port, result });
    }

    fn resolve_and_send(&self, seed: &Seed, port: u16) {
        match (seed.host.as_str(), port).to_socket_addrs() {
            Ok(addresses) => {
                for address in addresses.collect::<BTreeSet<SocketAddr>>() {
                    self.spawn(address.ip().to_string(), port, move |probe| probe.send(address));
                }
            }
            Err(error) => self.report_failure(seed.host.clone(), port, &error),
        }
    }

    fn send(&self, address: SocketAddr) {
        let (host, port) = (address.ip().to_canonical().to_string(), address.port());
        let request = MeetRequest::Probe(Box::new(self.round.request.clone()));
        let initiator = Initiator::new(self.round.credentials.clone(), random_token(), request);
        let [connect, step] =
            [TIMEOUTS.connect, TIMEOUTS.step].map(|time| self.round.timing.scale_duration(time));
        let result = match run_exchange(&host, port, Timeouts { connect, step }, self.tls.as_ref(), initiator)
        {
            Ok(MeetResponse::Probed(response)) => Ok(*response),
            Ok(_) => Err(MeetError::Rejected("unexpected response to a probe".to_owned())),
            Err(error) => Err(error),
        };
        let _gone = self.replies.send(SeedReply { host, port, result });
    }
}
