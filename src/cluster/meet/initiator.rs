//! Runs the handshake on the server that received `CLUSTER MEET`.

use super::MEET_TIMEOUT_MS;
use super::Meets;
use super::responder::meet_credentials;
use crate::cluster::bootstrap::random_hex;
use crate::cluster::{Cluster, ClusterCtx};
use crate::environment::{MeetExchange, MeetId, NetOp, RemoteAddress};
use aikv_cluster::meet::auth::Initiator;
use aikv_cluster::meet::{MeetError, MeetRequest, MeetResponse, MeetStep};
use aikv_config::PrimaryAddress;
use aikv_db::client_id::ClientId;
use aikv_sys::clock::MonoMs;

/// Maximum number of handshakes in progress. Each can occupy a thread.
const MAX_PENDING_MEETS: usize = 1024;

/// A `CLUSTER MEET` command in progress.
pub(crate) struct PendingMeet {
    id: MeetId,
    pub client: ClientId,
    pub to: PrimaryAddress,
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
pub(crate) enum MeetOutcome {
    Done,
    /// The initial check has shown that the two servers can form a cluster.
    Checked,
    /// Like `Checked`, and this server has also switched to cluster mode. The next request must wait until
    /// the Raft thread has started, because the cluster port is not final until then.
    Converted,
    Waiting,
}

/// The reply to a `CLUSTER MEET` whose handshake has ended.
pub(crate) struct FinishedMeet {
    pub client: ClientId,
    pub result: Result<(), String>,
}

impl Meets {
    pub(crate) fn is_full(&self) -> bool {
        self.pending.len() >= MAX_PENDING_MEETS
    }

    pub(crate) fn add_meet(&mut self, now: MonoMs, client: ClientId, to: PrimaryAddress) -> MeetId {
        assert!(!self.is_full(), "the caller has checked the limit");
        self.last_id += 1;
        let id = MeetId(self.last_id);
        self.pending.push(PendingMeet {
            id,
            client,
            to,
            phase: Phase::Checking,
            is_in_flight: false,
            deadline: now.plus_ms(MEET_TIMEOUT_MS),
            obstacle: "the other server does not reply".to_owned(),
        });
        id
    }

    pub(crate) fn pending_meet(&mut self, id: MeetId) -> Option<&mut PendingMeet> {
        self.pending.iter_mut().find(|meet| meet.id == id)
    }

    /// Fails the handshakes that have timed out, and closes a reserved port whose time is up.
    pub(crate) fn time_out_meets(&mut self, now: MonoMs) -> Vec<FinishedMeet> {
        self.reserved_port.take_if(|(_, until)| *until <= now);
        self.fail_meets(|meet| (meet.deadline <= now).then(|| meet.obstacle.clone()))
    }

    /// Fails all handshakes, because they concern a cluster that this node has left.
    pub(crate) fn cancel_meets(&mut self) -> Vec<FinishedMeet> {
        self.fail_meets(|_| Some("this node has been reset".to_owned()))
    }

    fn fail_meets(&mut self, reason_of: impl Fn(&PendingMeet) -> Option<String>) -> Vec<FinishedMeet> {
        let failed = self.pending.iter().filter_map(|meet| Some((meet.id, reason_of(meet)?)));
        let failed: Vec<_> = failed.collect();
        failed.into_iter().filter_map(|(id, reason)| self.finish_meet(id, Err(reason))).collect()
    }

    fn finish_meet(&mut self, id: MeetId, result: Result<(), String>) -> Option<FinishedMeet> {
        let index = self.pending.iter().position(|meet| meet.id == id)?;
        let PendingMeet { client, to: PrimaryAddress { host, port }, .. } = self.pending.remove(index);
        let result = result.map_err(|reason| format!("ERR CLUSTER MEET with {host}:{port} failed: {reason}"));
        Some(FinishedMeet { client, result })
    }
}

impl Cluster {
    /// Sends the next request of every handshake that has none in flight.
    pub(crate) fn resume_meets(&mut self, ctx: &mut ClusterCtx<'_>) {
        let waiting = self.meets.pending.iter().filter(|meet| !meet.is_in_flight);
        for id in waiting.map(|meet| meet.id).collect::<Vec<_>>() {
            self.send_meet_request(ctx, id);
        }
    }

    pub(crate) fn send_meet_request(&mut self, ctx: &mut ClusterCtx<'_>, id: MeetId) {
        let Some(meet) = self.meets.pending_meet(id) else { return };
        meet.is_in_flight = true;
        let (PrimaryAddress { host, port }, phase) = (meet.to.clone(), meet.phase);
        let request = match self.node().filter(|_| phase == Phase::Joining) {
            Some(node) => MeetRequest::Join(Box::new(node.introduction(&host))),
            None => {
                let process_id = self.meets.process_id.clone();
                MeetRequest::Check { process_id, is_node: self.is_enabled() }
            }
        };
        let initiator = Initiator::new(meet_credentials(ctx), random_hex(16), request);
        let source_addr = ctx.config.bind_source_addr.clone();
        let to = RemoteAddress { host, port, source_addr, tls: ctx.config.tls_cluster };
        ctx.env.request(NetOp::Meet(Box::new(MeetExchange { id, to, initiator })));
    }

    pub(crate) fn handle_meet_response(
        &mut self,
        ctx: &mut ClusterCtx<'_>,
        response: MeetResponse,
        host: &str,
    ) -> Result<MeetOutcome, MeetError> {
        match response {
            MeetResponse::Myself => Ok(MeetOutcome::Done),
            MeetResponse::Failed(error) => Err(error),
            MeetResponse::Probed(_) => Err(MeetError::Rejected("unexpected response".to_owned())),
            MeetResponse::Ready { is_node, .. } => {
                if let Some(node) = self.node().filter(|_| !is_node) {
                    // Before the other server leaves standalone mode, check that this cluster can add it.
                    node.introduction(host).check_can_add_standalone()?;
                }
                Ok(MeetOutcome::Checked)
            }
            MeetResponse::Joining(other) => {
                let step =
                    self.node_mut().map(|node| node.advance_handshake(ctx, &other, host)).transpose()?;
                Ok(if step == Some(MeetStep::Done) { MeetOutcome::Done } else { MeetOutcome::Waiting })
            }
        }
    }

    /// Takes the next step after a response. Returns the reply if the handshake has ended.
    pub(crate) fn continue_meet(
        &mut self,
        ctx: &mut ClusterCtx<'_>,
        id: MeetId,
        outcome: Result<MeetOutcome, MeetError>,
    ) -> Option<FinishedMeet> {
        let meet = self.meets.pending_meet(id)?;
        meet.is_in_flight = false;
        match outcome {
            Ok(MeetOutcome::Done) => return self.meets.finish_meet(id, Ok(())),
            Ok(MeetOutcome::Checked) => {
                meet.phase = Phase::Joining;
                self.send_meet_request(ctx, id);
            }
            Ok(MeetOutcome::Converted) => meet.phase = Phase::Joining,
            Ok(MeetOutcome::Waiting) => {
                "the merge has started and may still complete; check that all nodes can reach each other's \
                 cluster ports"
                    .clone_into(&mut meet.obstacle);
            }
            Err(MeetError::NotReady(reason)) => meet.obstacle = reason,
            Err(MeetError::Disconnected(reason)) if meet.phase == Phase::Joining => meet.obstacle = reason,
            Err(error) => return self.meets.finish_meet(id, Err(error.to_string())),
        }
        None
    }
}
