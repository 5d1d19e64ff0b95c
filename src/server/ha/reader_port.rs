//! Keeps the reader port from serving stale data. A request on a follower waits for a *read round*, in which
//! the node learns the leader's commit index and applies the log up to there. The port closes while rounds
//! fail. The state is in `cluster::ha::reader_port`, and the rounds are in `cluster::read_rounds`.

use crate::cluster::ha::reader_port::{Closure, reader_clients};
use crate::environment::NetOp;
use crate::rejection::Rejection;
use crate::server::Server;
use aikv_clients::acl::StoredUsers;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockReason, Client, CloseMode};
use aikv_db::command::CmdError;
use aikv_db::command::spec::OnReaderPort;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_sys::log;

/// Libraries take `LOADING` as a reason to try another replica.
pub(in crate::server) const CANNOT_READ: CmdError =
    CmdError::new("LOADING This node cannot confirm that its data is current. Connect to another node");

/// The admission check of the reader port. It precedes the checks of the user, because the log can revoke a
/// password or a permission.
pub(in crate::server) fn check_read_index(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if command.spec.on_reader_port == OnReaderPort::Immediate {
        return Ok(());
    }
    let rounds = server.cluster.read_rounds();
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
    pub(in crate::server) fn has_data_and_users(&self) -> bool {
        self.cluster.node().is_some_and(|node| node.is_in_data_shard())
            && !matches!(self.acl.stored, StoredUsers::Recovering(_))
    }

    /// Makes a reader's new execution unit decide by the leader's clock which keys have expired.
    #[inline(never)]
    pub(in crate::server) fn use_leader_time(&mut self) {
        let leader_ms = self.cluster.read_rounds().leader_time_ms(self.time.now.mono());
        if let Some(ms) = leader_ms.filter(|_| self.lifecycle.is_replica() && self.unit.depth == 1) {
            self.keyspace.use_remote_time(ms);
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
        if self.cluster.read_rounds().has_timed_out() {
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
        let (reader, rounds) = (&self.cluster.service().reader, self.cluster.read_rounds());
        let Some(node) = self.cluster.node() else { return Some(Closure::NotReady) };
        // An open port stays open through an election, during which no node is ready.
        let can_open = || {
            node.serves_data()
                || (rounds.is_working() && node.has_message_position() && self.unready_reason().is_none())
        };
        match reader.closure() {
            Some(old @ Closure::Draining { .. }) if self.lifecycle.is_draining() => Some(old.clone()),
            _ if self.lifecycle.is_draining() => Some(Closure::Draining { since: self.time.now.mono() }),
            _ if rounds.has_timed_out() => Some(Closure::Unconfirmed),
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
