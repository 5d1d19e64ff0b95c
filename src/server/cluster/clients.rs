//! Routes clients, and redirects or disconnects them when the topology or this node's role changes.

use crate::cluster::route_error::RouteError;
use crate::cluster::routing::Router;
use crate::server::Server;
use aikv_clients::client::push::INVALIDATE_CHANNEL;
use aikv_clients::client::{BlockReason, Client, CloseMode, PortKind};
use aikv_clients::pubsub::{SubscriptionKind, Subscriptions};
use aikv_db::client_id::ClientId;
use aikv_db::command::CmdError;
use aikv_sys::log;

impl Server {
    /// Returns the request router, or `None` on a standalone server.
    #[inline]
    pub(crate) fn router(&mut self) -> Option<Router<'_>> {
        let (node, read_rounds) = self.cluster.node_and_read_rounds()?;
        Some(Router {
            node,
            read_rounds,
            config: &self.config,
            time: &self.time,
            keyspace: &self.keyspace,
            lifecycle: &self.lifecycle,
            scripts: &mut self.scripting.scripts,
        })
    }

    /// Unblocks the clients whose slot is no longer served here. This applies to clients that are blocked on
    /// keys. If the cluster is down, every such client gets CLUSTERDOWN. Otherwise, a client gets MOVED if
    /// its slot has moved.
    pub(super) fn redirect_blocked_clients(&mut self) {
        if self.config.is_ha_mode() {
            return;
        }
        let node = self.cluster.expect_node();
        let moved = |client: &Client| Some((client.id, node.reroute_blocked(&self.config, client)?.into()));
        let redirects: Vec<(ClientId, CmdError)> = self.clients.iter().filter_map(moved).collect();
        for (id, error) in redirects {
            self.unblock(id, Some(&error));
        }
    }

    /// Releases the clients of the node port that take silence to mean that nothing has changed, at the
    /// moment when this node stops learning of changes. The other clients are told at their next request.
    pub(crate) fn release_clients_if_cut_off(&mut self) {
        let is_cut_off = self.cluster.is_halted() || self.cluster.node().is_some_and(|node| node.is_stale());
        if std::mem::replace(&mut self.cron.is_cut_off, is_cut_off) || !is_cut_off {
            return;
        }
        let on_node_port = || self.clients.iter().filter(|client| client.conn.port == PortKind::Node);
        let is_blocked = |client: &&Client| matches!(client.blocked.as_deref(), Some(BlockReason::Keys(_)));
        let blocked = Vec::from_iter(on_node_port().filter(is_blocked).map(|client| client.id));
        let must_close = |it: &&Client| it.flags.is_tracking && !self.config.cluster_allow_reads_when_down;
        let trackers = Vec::from_iter(on_node_port().filter(must_close).map(|client| client.index));
        for id in blocked {
            self.unblock(id, Some(&RouteError::ClusterDown.into()));
        }
        for index in trackers {
            self.with_sessions(|sessions| sessions.close_with_redirect_target(index, CloseMode::AfterReply));
        }
    }

    /// Disconnects the subscribers that may have missed a message. Invalidations follow from the log, so a
    /// subscriber of those alone has missed nothing.
    pub(in crate::server) fn close_subscribers(&mut self, is_affected: impl Fn(&Client) -> bool) {
        let has_messages = |subscriptions: &Subscriptions| {
            subscriptions.iter(SubscriptionKind::Channel).any(|name| **name != *INVALIDATE_CHANNEL)
                || subscriptions.len(SubscriptionKind::Pattern) + subscriptions.len(SubscriptionKind::Shard)
                    > 0
        };
        let must_close = |client: &&Client| {
            client.subscriptions.as_deref().is_some_and(has_messages) && is_affected(client)
        };
        for index in Vec::from_iter(self.clients.iter().filter(must_close).map(|client| client.index)) {
            log::limited!(Info, "closed subscribers", "Closing a subscriber that may have missed a message");
            self.with_sessions(|sessions| sessions.close_with_redirect_target(index, CloseMode::AfterReply));
        }
    }
}
