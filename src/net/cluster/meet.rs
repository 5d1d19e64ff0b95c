//! Runs one `CLUSTER MEET` exchange with another server's client port, on a helper thread.

use super::blocking::{BlockingConn, read_line};
use crate::environment::{MeetExchange, MeetId, RemoteAddress};
use aikv_cluster::meet::auth::{Initiator, Progress};
use aikv_cluster::meet::{MeetError, MeetResponse};
use aikv_db::resp::push_request;
use aikv_sys::background;
use aikv_sys::util::text::io_error_text;
use aikv_tls::TlsContext;
use mio::Waker;
use std::io::{self, BufReader};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

const MEET_TIMEOUTS: Timeouts = Timeouts { connect: Duration::from_secs(5), step: Duration::from_secs(5) };
/// Timeout for the test connection to the cluster port.
const PORT_TEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The time limits of an exchange.
#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    pub connect: Duration,
    /// Applies to each read and write.
    pub step: Duration,
}

/// The result of one exchange.
pub(crate) struct MeetResult {
    pub id: MeetId,
    pub response: Result<MeetResponse, MeetError>,
}

/// Starts exchanges and collects their results. Exchanges can also be started outside cluster mode.
pub(crate) struct MeetClient {
    sender: Sender<MeetResult>,
    results: Receiver<MeetResult>,
    main_waker: Arc<Waker>,
}

impl MeetClient {
    pub(crate) fn new(main_waker: Arc<Waker>) -> MeetClient {
        let (sender, results) = channel();
        MeetClient { sender, results, main_waker }
    }

    /// Starts an exchange. The main thread is woken when its result is available.
    pub(crate) fn start(&self, exchange: MeetExchange, tls: Option<TlsContext>) {
        let MeetExchange { id, to, initiator } = exchange;
        let (sender, main_waker) = (self.sender.clone(), Arc::clone(&self.main_waker));
        let report = move |response| {
            // Both calls fail only if the event loop has exited.
            let _gone = sender.send(MeetResult { id, response });
            let _gone = main_waker.wake();
        };
        let report_result = report.clone();
        let work = move || {
            let response =
                run_exchange(&to.source_addr, &to.host, to.port, MEET_TIMEOUTS, tls.as_ref(), initiator);
            report_result(response.and_then(|response| test_cluster_port(&to, &response).map(|()| response)));
        };
        if let Err(error) = background::spawn_thread("aikv-meet", work) {
            report(Err(MeetError::NotReady(error.to_string())));
        }
    }

    pub(crate) fn take_result(&self) -> Option<MeetResult> {
        self.results.try_recv().ok()
    }
}

pub(super) fn run_exchange(
    from: &str,
    host: &str,
    port: u16,
    timeouts: Timeouts,
    tls: Option<&TlsContext>,
    mut initiator: Initiator,
) -> Result<MeetResponse, MeetError> {
    let disconnected = |error: io::Error| MeetError::Disconnected(io_error_text(&error));
    let mut conn = BlockingConn::dial(from, host, port, timeouts.connect, tls).map_err(disconnected)?;
    conn.timeout = timeouts.step;
    let mut conn = BufReader::new(conn);
    loop {
        let mut request = Vec::new();
        push_request(&mut request, initiator.command().iter().map(String::as_bytes));
        conn.get_mut().send(&request).map_err(disconnected)?;
        let line = read_line(&mut conn, initiator.reply_limit()).map_err(disconnected)?;
        let reply = line.strip_prefix('-').map_or(Ok(line.trim_start_matches('+')), Err);
        if let Progress::Finished(response) = initiator.on_reply(reply)? {
            return Ok(response);
        }
    }
}

/// Checks that the other server's cluster port is reachable, before either server changes anything.
fn test_cluster_port(dialed: &RemoteAddress, response: &MeetResponse) -> Result<(), MeetError> {
    let MeetResponse::Ready { announced_host, cluster_port: Some(port), .. } = response else {
        return Ok(());
    };
    let connect =
        |host: &str| BlockingConn::dial(&dialed.source_addr, host, *port, PORT_TEST_TIMEOUT, None).map(drop);
    let has_other_host = !announced_host.is_empty() && *announced_host != dialed.host;
    let connected = connect(&dialed.host)
        .or_else(|error| if has_other_host { connect(announced_host) } else { Err(error) });
    connected.map_err(|error| {
        MeetError::NotReady(format!(
            "cannot connect to its cluster port {port}: {}; open or publish that port, or change it with \
             cluster-port or cluster-announce-bus-port",
            io_error_text(&error)
        ))
    })
}
