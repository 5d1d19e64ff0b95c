//! Runs the handshake on the server that received `CLUSTER MEET`, and replies to the client.

use super::MEET_TIMEOUT_MS;
use crate::server::Server;
use crate::server::cluster::bootstrap::random_hex;
use crate::server::environment::{MeetExchange, NetOp, RemoteAddress};
use aikv_clients::client::{BlockReason, Client, Clients};
use aikv_cluster::meet::auth::Initiator;
use aikv_cluster::meet::{MeetError, MeetRequest, MeetResponse, MeetStep};
use aikv_config::PrimaryAddress;
use aikv_db::client_id::ClientId;
use aikv_sys::clock::MonoMs;

/// Maximum number of handshakes in progress. Each can occupy a thread.
const MAX_PENDING_MEETS: usize = 1024;

/// Matches a response to its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MeetId(u64);

/// A `CLUSTER MEET` command in progress.
pub(super) struct PendingMeet {
    id: MeetId,
    client: ClientId,
    to: PrimaryAddress,
    phase: Phase,
    /// A request is on its way.
    is_in_flight: bool,
    deadline: MonoMs,
    /// Why the handshake has not completed yet. If the deadline passes, the error reply includes this text.
    obstacle: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Checking whether the two servers can form a cluster. Neither server has changed its state yet.
    Checking,
    Joining,
}

/// The state of a handshake after a response.
enum Outcome {
    Done,
    /// The initial check has shown that the two servers can form a cluster.
    Checked,
    /// Like `Checked`, and this server has also switched to cluster mode. The next request must wait until
    /// the Raft thread has started, because the cluster port is not final until then.
    Converted,
    Waiting,
}

impl Server {
    /// Starts a handshake with the server at `to` and blocks the client until it completes.
    ///
    /// # Errors
    /// Returns the error reply if this server cannot take part in a handshake.
    pub(crate) fn start_meet(&mut self, client: &mut Client, to: PrimaryAddress) -> Result<(), String> {
        self.check_can_become_node()?;
        if self.meets.pending.len() >= MAX_PENDING_MEETS {
            return Err("TRYAGAIN Too many CLUSTER MEET commands are in progress".to_owned());
        }
        if self.unit.deny_blocking {
            return Err("ERR CLUSTER MEET is not allowed inside a transaction or script".to_owned());
        }
        self.meets.last_id += 1;
        let id = MeetId(self.meets.last_id);
        self.meets.pending.push(PendingMeet {
            id,
            client: client.id,
            to,
            phase: Phase::Checking,
            is_in_flight: false,
            deadline: self.time.now.mono().plus_ms(MEET_TIMEOUT_MS),
            obstacle: "the other server does not reply".to_owned(),
        });
        self.blocked.block(client, BlockReason::Cluster);
        self.send_meet_request(id);
        Ok(())
    }

    fn pending_meet(&mut self, id: MeetId) -> Option<&mut PendingMeet> {
        self.meets.pending.iter_mut().find(|meet| meet.id == id)
    }

    /// Sends the next request of every handshake that has none in flight.
    pub(crate) fn resume_meets(&mut self) {
        let waiting = self.meets.pending.iter().filter(|meet| !meet.is_in_flight);
        for id in waiting.map(|meet| meet.id).collect::<Vec<_>>() {
            self.send_meet_request(id);
        }
    }

    fn send_meet_request(&mut self, id: MeetId) {
        let Some(meet) = self.pending_meet(id) else { return };
        meet.is_in_flight = true;
        let (PrimaryAddress { host, port }, phase) = (meet.to.clone(), meet.phase);
        let request = match self.introduction(&host).filter(|_| phase == Phase::Joining) {
            Some(introduction) => MeetRequest::Join(Box::new(introduction)),
            None => {
                let process_id = self.meets.process_id.clone();
                MeetRequest::Check { process_id, is_node: self.cluster.is_some() }
            }
        };
        let initiator = Initiator::new(self.meet_credentials(), random_hex(16), request);
        let source_addr = self.config.bind_source_addr.clone();
        let to = RemoteAddress { host, port, source_addr, tls: self.config.tls_cluster };
        self.env.request(NetOp::Meet(Box::new(MeetExchange { id, to, initiator })));
    }

    /// Handles the result of a [`NetOp::Meet`].
    pub fn on_meet_response(&mut self, id: MeetId, response: Result<MeetResponse, MeetError>) {
        let Some(meet) = self.pending_meet(id) else { return };
        let (host, client) = (meet.to.host.clone(), meet.client);
        let outcome = response.and_then(|response| self.handle_meet_response(response, &host, client));
        let Some(meet) = self.pending_meet(id) else { return };
        meet.is_in_flight = false;
        match outcome {
            Ok(Outcome::Done) => self.finish_meet(id, Ok(())),
            Ok(Outcome::Checked) => {
                meet.phase = Phase::Joining;
                self.send_meet_request(id);
            }
            Ok(Outcome::Converted) => meet.phase = Phase::Joining,
            Ok(Outcome::Waiting) => {
                "the merge has started and may still complete; check that all nodes can reach each other's \
                 cluster ports"
                    .clone_into(&mut meet.obstacle);
            }
            Err(MeetError::NotReady(reason)) => meet.obstacle = reason,
            Err(MeetError::Disconnected(reason)) if meet.phase == Phase::Joining => meet.obstacle = reason,
            Err(error) => self.finish_meet(id, Err(error.to_string())),
        }
    }

    fn handle_meet_response(
        &mut self,
        response: MeetResponse,
        host: &str,
        client: ClientId,
    ) -> Result<Outcome, MeetError> {
        match response {
            MeetResponse::Myself => Ok(Outcome::Done),
            MeetResponse::Failed(error) => Err(error),
            MeetResponse::Probed(_) => Err(MeetError::Rejected("unexpected response".to_owned())),
            MeetResponse::Ready { is_node, .. } => {
                match self.introduction(host) {
                    // Before the other server leaves standalone mode, check that this cluster can add it.
                    Some(mine) if !is_node => mine.check_can_add_standalone()?,
                    Some(_) => {}
                    None => return self.become_node_for(client).map(|()| Outcome::Converted),
                }
                Ok(Outcome::Checked)
            }
            MeetResponse::Joining(other) => match self.advance_handshake(&other, host)? {
                MeetStep::Done => Ok(Outcome::Done),
                MeetStep::StartMerge | MeetStep::Wait => Ok(Outcome::Waiting),
            },
        }
    }

    /// Switches to cluster mode on behalf of a blocked client, which may have disconnected.
    fn become_node_for(&mut self, client_id: ClientId) -> Result<(), MeetError> {
        if self.scripting.is_suspended() || self.lifecycle.is_loading() {
            return Err(MeetError::NotReady("this server is running a script or loading data".to_owned()));
        }
        let result = match self.clients.check_out_by_id(client_id) {
            Some(mut client) => {
                let result = self.try_enable_cluster_mode(&mut client);
                self.clients.check_in(client);
                result
            }
            None => self.try_enable_cluster_mode(&mut Clients::internal(self.time.now.mono())),
        };
        result.map_err(|error| MeetError::rejected(&error))
    }

    pub(super) fn time_out_meets(&mut self) {
        let now = self.time.now.mono();
        self.fail_meets(|meet| (meet.deadline <= now).then(|| meet.obstacle.clone()));
    }

    /// Fails all handshakes, because they concern a cluster that this node has left.
    pub(crate) fn cancel_meets(&mut self) {
        self.fail_meets(|_| Some("this node has been reset".to_owned()));
    }

    fn fail_meets(&mut self, reason_of: impl Fn(&PendingMeet) -> Option<String>) {
        let failed = self.meets.pending.iter().filter_map(|meet| Some((meet.id, reason_of(meet)?)));
        for (id, reason) in failed.collect::<Vec<_>>() {
            self.finish_meet(id, Err(reason));
        }
    }

    fn finish_meet(&mut self, id: MeetId, result: Result<(), String>) {
        let Some(index) = self.meets.pending.iter().position(|meet| meet.id == id) else { return };
        let PendingMeet { client, to: PrimaryAddress { host, port }, .. } = self.meets.pending.remove(index);
        let result = result.map_err(|reason| format!("ERR CLUSTER MEET with {host}:{port} failed: {reason}"));
        self.reply_to_proposer(client, &result);
    }
}
