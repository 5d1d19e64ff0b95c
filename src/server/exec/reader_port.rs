//! Keeps the reader port from serving stale data. A request on a follower waits for a *read round*, in which
//! the node learns the leader's commit index and applies the log up to there. The port closes while rounds
//! fail. The state is in `cluster::service::reader`. The rounds also serve `cluster-consistent-reads`.

use super::waiting::Waits;
use crate::cluster::service::reader::{Closure, reader_clients};
use crate::environment::NetOp;
use crate::rejection::Rejection;
use crate::server::Server;
use crate::server::scheduler::Due;
use aikv_clients::acl::StoredUsers;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockReason, Client, CloseMode};
use aikv_cluster::raft_group::ReadIndex;
use aikv_db::command::CmdError;
use aikv_db::command::spec::OnReaderPort;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;

/// Libraries take `LOADING` as a reason to try another replica.
pub(in crate::server) const CANNOT_READ: CmdError =
    CmdError::new("LOADING This node cannot confirm that its data is current. Connect to another node");

/// The admission check of the reader port. It precedes the checks of the user, because the log can revoke a
/// password or a permission.
pub(super) fn check_read_index(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if command.spec.on_reader_port == OnReaderPort::Immediate {
        return Ok(());
    }
    let rounds = &server.cluster.service().reader.rounds;
    // The primary needs no round. It holds the reply until the data is committed, as on the service port.
    let is_confirmed = |node| rounds.confirms(client, node, &server.lifecycle) && server.has_data_and_users();
    if server.cluster.is_serving_service(&server.config) || server.cluster.node().is_some_and(is_confirmed) {
        server.cluster.service_mut().reader.count_request();
        client.confirm_login();
        Ok(())
    } else if rounds.has_timed_out() || server.cluster.node().is_none() {
        Err(Rejection::Disconnect(CANNOT_READ))
    } else {
        Err(Rejection::Wait(WaitCause::ReadIndex))
    }
}

impl Server {
    /// Returns false if the shard's log does not give this node of an HA cluster its data and its users.
    fn has_data_and_users(&self) -> bool {
        self.cluster.node().is_some_and(|node| node.is_in_data_shard())
            && !matches!(self.acl.stored, StoredUsers::Recovering(_))
    }

    /// Makes a reader's new execution unit decide by the leader's clock which keys have expired.
    #[inline(never)]
    pub(super) fn use_leader_time(&mut self) {
        let leader_ms = self.cluster.service().reader.rounds.leader_time_ms(self.time.now.mono());
        if let Some(ms) = leader_ms.filter(|_| self.lifecycle.is_replica() && self.unit.depth == 1) {
            self.keyspace.use_remote_time(ms);
        }
    }

    /// Ends a round, and wakes the requests that had arrived before it started. If this node cannot read, the
    /// round continues toward its timeout.
    pub(in crate::server) fn end_read_round(&mut self, result: ReadIndex) {
        let is_usable = !self.config.is_ha_mode() || self.has_data_and_users();
        let Some((node, rounds)) = self.cluster.node_and_read_rounds() else { return };
        if !is_usable || !node.can_read_at(result, &self.lifecycle) {
            return;
        }
        rounds.end(result, node, self.time.now.mono());
        let mut waits =
            Waits { clients: &mut self.clients, blocked: &mut self.blocked, tasks: &mut self.tasks };
        waits.wake_if(WaitCause::ReadIndex, |client| rounds.result_for(client).is_some());
    }

    #[inline]
    pub(in crate::server) fn read_rounds_due(&self) -> Due {
        let has_waiting_requests = self.blocked.waiting().has(WaitCause::ReadIndex);
        let rounds = &self.cluster.service().reader.rounds;
        if rounds.is_unused() && !self.config.has_reader_port() {
            return Due::now_if(has_waiting_requests, Due::Never);
        }
        Due::now_if(rounds.is_due(has_waiting_requests, self.time.now.mono()), Due::POLLED)
    }

    /// Starts one round for all requests of this iteration, and wakes those that can wait no longer.
    pub(in crate::server) fn advance_read_rounds(&mut self) {
        let has_waiting_requests = self.blocked.waiting().has(WaitCause::ReadIndex);
        let polled_at = MonoMs::from_ms(self.cron.scheduler.iteration_start_ns() / 1_000_000);
        let config = &self.config;
        match self.cluster.node_and_read_rounds() {
            Some((node, rounds)) if config.uses_read_rounds() && !node.serves_clients(config) => {
                rounds.check_timeout(node, polled_at);
                let now = self.time.now.mono();
                let is_check_due = config.has_reader_port() && rounds.is_check_due(now);
                rounds.advance(node, has_waiting_requests || is_check_due, now);
            }
            _ => self.cluster.service_mut().reader.rounds.reset(),
        }
        let rounds = &self.cluster.service().reader.rounds;
        if has_waiting_requests && (!rounds.is_running() || rounds.has_timed_out()) {
            self.waits().wake(WaitCause::ReadIndex);
        }
        if self.unit.depth == 0 {
            // The last unit may have used the leader's clock, but the expiry job runs by the local one.
            self.keyspace.begin(self.time.now.wall_ms);
        }
    }

    /// Opens or closes the listener, and disconnects the clients that must go to another node.
    pub(in crate::server) fn reader_port_cron(&mut self) {
        if !self.config.has_reader_port() {
            return;
        }
        let closure = self.find_reader_closure();
        if let Some(Closure::Draining { since }) = closure {
            let drain_ms = self.time.now.mono().ms_since(since);
            self.with_sessions(|sessions| sessions.close_quiet_readers(drain_ms));
        }
        if self.cluster.service().reader.rounds.has_timed_out() {
            self.close_observing_readers();
        }
        let reader = &mut self.cluster.service_mut().reader;
        if reader.closure().is_some() != closure.is_some() {
            self.env.request(NetOp::UpdateReaderPort);
        }
        if let Some(reason) = closure.as_ref().filter(|reason| reader.closure() != Some(reason)) {
            log::info!("The reader port is closed, because {reason}");
        }
        reader.set_closure(closure);
    }

    fn find_reader_closure(&self) -> Option<Closure> {
        let reader = &self.cluster.service().reader;
        let Some(node) = self.cluster.node() else { return Some(Closure::NotReady) };
        // An open port stays open through an election, during which no node is ready.
        let can_open = || {
            node.serves_data()
                || (reader.rounds.is_working()
                    && node.has_message_position()
                    && self.unready_reason().is_none())
        };
        match reader.closure() {
            Some(old @ Closure::Draining { .. }) if self.lifecycle.is_draining() => Some(old.clone()),
            _ if self.lifecycle.is_draining() => Some(Closure::Draining { since: self.time.now.mono() }),
            _ if reader.rounds.has_timed_out() => Some(Closure::Unconfirmed),
            Some(_) if !can_open() => Some(Closure::NotReady),
            _ if !self.acl.must_authenticate() && node.has_peer_with_password() => Some(Closure::NoPassword),
            _ => None,
        }
    }

    /// Disconnects the subscribers of the reader port, which may have missed a message of a leader.
    pub(in crate::server) fn close_reader_subscribers(&mut self) {
        self.close_subscribers(|client| client.conn.is_reader());
    }

    /// Disconnects the readers that take silence to mean that nothing has changed: those that wait for keys,
    /// messages or invalidations. The other readers learn of the failure from their next request.
    fn close_observing_readers(&mut self) {
        let is_observing = |client: &&Client| match client.blocked.as_deref() {
            Some(BlockReason::Keys(_)) => true,
            _ => client.flags.is_tracking || client.subscriptions.is_some(),
        };
        let observers = reader_clients(&self.clients).filter(is_observing);
        for (id, index) in Vec::from_iter(observers.map(|client| (client.id, client.index))) {
            self.unblock(id, Some(&CANNOT_READ));
            self.with_sessions(|sessions| sessions.close_with_redirect_target(index, CloseMode::AfterReply));
        }
    }
}
