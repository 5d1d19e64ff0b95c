//! The steps of `CLUSTER MEET` that block a client or switch this server to cluster mode.

use crate::cluster::Cluster;
use crate::cluster::meet::initiator::MeetOutcome;
use crate::environment::MeetId;
use crate::server::Server;
use aikv_clients::client::{BlockReason, Client, Clients};
use aikv_cluster::meet::{Introduction, MeetError, MeetRequest, MeetResponse};
use aikv_config::PrimaryAddress;
use aikv_db::client_id::ClientId;

impl Server {
    /// Repeats the handshakes that are waiting, and fails those that have timed out.
    pub(crate) fn meet_cron(&mut self) {
        for meet in self.cluster.meets_mut().time_out_meets(self.time.now.mono()) {
            self.reply_to_proposer(meet.client, &meet.result);
        }
        self.with_cluster(Cluster::resume_meets);
    }

    /// Starts a handshake with the server at `to` and blocks the client until it completes.
    ///
    /// # Errors
    /// Returns the error reply if this server cannot take part in a handshake.
    pub(crate) fn start_meet(&mut self, client: &mut Client, to: PrimaryAddress) -> Result<(), String> {
        self.check_can_become_node()?;
        if self.cluster.meets_mut().is_full() {
            return Err("TRYAGAIN Too many CLUSTER MEET commands are in progress".to_owned());
        }
        if self.unit.deny_blocking {
            return Err("ERR CLUSTER MEET is not allowed inside a transaction or script".to_owned());
        }
        let id = self.cluster.meets_mut().add_meet(self.time.now.mono(), client.id, to);
        self.blocked.block(client, BlockReason::Cluster);
        self.with_cluster(|cluster, ctx| cluster.send_meet_request(ctx, id));
        Ok(())
    }

    /// Handles the result of a `NetOp::Meet`.
    pub fn on_meet_response(&mut self, id: MeetId, response: Result<MeetResponse, MeetError>) {
        let Some(meet) = self.cluster.meets_mut().pending_meet(id) else { return };
        let (host, client) = (meet.to.host.clone(), meet.client);
        let outcome = response.and_then(|response| match response {
            MeetResponse::Ready { .. } if !self.cluster.is_enabled() => {
                self.become_node_for(client).map(|()| MeetOutcome::Converted)
            }
            response => self.with_cluster(|cluster, ctx| cluster.handle_meet_response(ctx, response, &host)),
        });
        if let Some(meet) = self.with_cluster(|cluster, ctx| cluster.continue_meet(ctx, id, outcome)) {
            self.reply_to_proposer(meet.client, &meet.result);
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

    /// Handles `CLUSTER INVITE REQUEST`.
    pub(crate) fn invite_request(
        &mut self,
        client: &mut Client,
        nonce: &str,
        sealed: &str,
    ) -> Result<String, &'static str> {
        let responder = self.with_cluster(|cluster, ctx| cluster.meets_mut().responder(ctx, client, nonce));
        let (request, key) = responder.open(sealed).ok_or_else(|| {
            self.cluster.meets_mut().reject_initiator(&self.config, self.time.now.mono(), client)
        })?;
        let response = match request {
            MeetRequest::Probe(probe) => {
                let response = self.with_cluster(|cluster, ctx| {
                    cluster.handle_probe(ctx, &probe, host_of(&client.conn.addr))
                });
                response.map(|response| MeetResponse::Probed(Box::new(response)))
            }
            _ if self.cluster.is_waiting_for_cluster() => Err(MeetError::Rejected(
                "the other server joins a cluster through its cluster-seeds".to_owned(),
            )),
            MeetRequest::Check { process_id, .. } if self.cluster.meets_mut().is_own_process(&process_id) => {
                Ok(MeetResponse::Myself)
            }
            MeetRequest::Check { is_node, .. } => match self.check_can_become_node() {
                Ok(()) => self.with_cluster(|cluster, ctx| cluster.handle_meet_check(ctx, is_node)),
                Err(error) => Err(rejected_by_other_server(&error)),
            },
            MeetRequest::Join(other) => self.handle_meet_join(client, &other),
        };
        Ok(key.seal(&response.unwrap_or_else(MeetResponse::Failed)))
    }

    fn handle_meet_join(
        &mut self,
        client: &mut Client,
        other: &Introduction,
    ) -> Result<MeetResponse, MeetError> {
        if !self.cluster.is_enabled() {
            self.try_enable_cluster_mode(client).map_err(|error| rejected_by_other_server(&error))?;
            // Make the initiator retry, because the cluster port can change until the Raft thread has
            // started.
            return Err(MeetError::NotReady("the other server is switching to cluster mode".to_owned()));
        }
        let host = host_of(&client.conn.addr);
        self.with_node(|node, ctx| node.advance_handshake(ctx, other, host))?;
        Ok(MeetResponse::Joining(Box::new(self.cluster.expect_node().introduction(host))))
    }
}

/// Turns one of this server's error replies into a handshake error. The initiator shows it to the client that
/// sent `CLUSTER MEET`, so the text calls this server "the other server".
fn rejected_by_other_server(error: &str) -> MeetError {
    MeetError::Rejected(format!("the other server replied: {}", MeetError::rejected(&error)))
}

/// Returns the host of a `host:port` address, without the brackets of an IPv6 address.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']'])
}
