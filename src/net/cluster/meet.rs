//! Sends the `CLUSTER MEET` handshake request to another server's client port, on a helper thread.

use super::RaftThreadHandle;
use super::blocking::BlockingConn;
use crate::resp::push_request;
use crate::server::environment::{MeetRequest, RemoteAddress};
use crate::tls::TlsContext;
use aikv_cluster::multi_raft::ClusterEvent;
use aikv_sys::background;
use std::io::{self, BufRead, BufReader};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for each step of a `CLUSTER MEET` request.
const MEET_TIMEOUT: Duration = Duration::from_secs(5);

impl RaftThreadHandle {
    /// Sends a handshake request on a helper thread. The response arrives as a [`ClusterEvent`] with the same
    /// proposal ID.
    pub(crate) fn send_meet(&self, meet: MeetRequest, tls: Option<TlsContext>) {
        let MeetRequest { proposal_id, to, auth_args, args } = meet;
        let event_tx = self.event_tx.clone();
        let main_waker = Arc::clone(&self.main_waker);
        let mut request = Vec::new();
        if !auth_args.is_empty() {
            let mut auth: Vec<&[u8]> = vec![b"AUTH"];
            auth.extend(auth_args.iter().map(Vec::as_slice));
            push_request(&mut request, auth.into_iter());
        }
        push_request(&mut request, args.iter().map(Vec::as_slice));
        let replies = 1 + usize::from(!auth_args.is_empty());
        let work = move || {
            let response = send_meet_request(&to, tls.as_ref(), &request, replies);
            drop(event_tx.send(ClusterEvent::MeetResponse { proposal_id, response }));
            let _gone = main_waker.wake();
        };
        if let Err(error) = background::spawn_thread("aikv-meet", work) {
            drop(
                self.event_tx
                    .send(ClusterEvent::MeetResponse { proposal_id, response: Err(error.to_string()) }),
            );
            let _gone = self.main_waker.wake();
        }
    }
}

/// Sends a pipeline that produces `replies` single-line replies to a server's client port, and returns the
/// last reply.
///
/// # Errors
/// Returns the first error reply, or a description of the I/O error.
fn send_meet_request(
    to: &RemoteAddress,
    tls: Option<&TlsContext>,
    request: &[u8],
    replies: usize,
) -> Result<String, String> {
    let describe = |error: io::Error| aikv_sys::util::text::io_error_text(&error);
    let mut conn = BlockingConn::dial(&to.host, to.port, MEET_TIMEOUT, tls).map_err(describe)?;
    conn.send(request).map_err(describe)?;
    let mut lines = BufReader::new(conn).lines();
    for left in (0..replies).rev() {
        let line = lines.next().ok_or("the peer closed the connection")?.map_err(describe)?;
        match (line.strip_prefix('-'), left) {
            (Some(error), _) => return Err(error.to_owned()),
            (None, 0) => return Ok(line.trim_start_matches('+').to_owned()),
            (None, _) => {}
        }
    }
    Err("no reply received".to_owned())
}
