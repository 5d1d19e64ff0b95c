//! Protects a node that cannot know its cluster's current users, and so may accept a login that the cluster
//! has revoked. Such a node gives out no data, key names or secrets, and only its own machine can recover it.

use crate::rejection::Rejection;
use crate::server::Server;
use aikv_clients::acl::StoredUsers;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockReason, Client, ClientRole, CloseMode, ConnInfo};
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_db::command::CmdError;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_sys::log;
use std::net::SocketAddr;

/// Why a node cannot know the current users.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum UsersDoubt {
    /// The node has only its files and a stored copy, because it has not caught up since its start.
    Starting,
    /// The node has not followed the group that holds the users for `cluster-node-timeout`.
    CutOff,
    /// The default user needs no password here, but needs one on another node.
    NoPassword,
}

impl UsersDoubt {
    /// Returns the text for the health checks and the server log.
    pub(in crate::server) fn reason(self) -> &'static str {
        match self {
            UsersDoubt::Starting => "the cluster's users are not known yet",
            UsersDoubt::CutOff => "this node is cut off from the majority that holds the cluster's users",
            UsersDoubt::NoPassword => "this node lacks the password of the others; set the same requirepass",
        }
    }

    /// Libraries retry after `LOADING`. After `CLUSTERDOWN`, a cluster client also reloads its slot map.
    fn error(self) -> CmdError {
        CmdError::new(match self {
            UsersDoubt::Starting => {
                "LOADING This node does not know the current users of its cluster yet. Without a quorum, \
                 recover it from its own machine, as a user from its own files or environment. If a \
                 cluster-wide command has changed that user's password, restart the node with \
                 cluster-ignore-replicated-acl yes"
            }
            UsersDoubt::CutOff => {
                "CLUSTERDOWN This node does not know the current users of its cluster, because it is cut off \
                 from the majority. Start the other nodes, or recover this one from its own machine"
            }
            UsersDoubt::NoPassword => {
                "LOADING This node does not know the current users of its cluster: another node needs a \
                 password, and this one does not. Set the password from this node's own machine"
            }
        })
    }
}

impl Server {
    /// Returns false on a node that may accept a login that its cluster would refuse.
    pub(in crate::server) fn knows_users(&self) -> bool {
        self.users_doubt().is_none()
    }

    /// [`Server::users_doubt_cron`] begins the doubts of a running node. They end without waiting for it.
    #[inline]
    pub(in crate::server) fn users_doubt(&self) -> Option<UsersDoubt> {
        if self.cron.users_doubt.is_some() || self.is_starting() { self.find_users_doubt() } else { None }
    }

    /// Returns true if requests must pass [`check_users_are_known`].
    pub(in crate::server) fn may_lack_users(&self) -> bool {
        self.cron.users_doubt.is_some() || self.is_recovering_users()
    }

    /// Returns true until this node has switched to the users of its cluster.
    fn is_recovering_users(&self) -> bool {
        self.cluster.is_waiting_for_cluster() || matches!(self.acl.stored, StoredUsers::Recovering(_))
    }

    #[inline]
    fn is_starting(&self) -> bool {
        let Some(node) = self.cluster.node() else { return false };
        // A new sharded cluster of one has no changes to apply, and stays in recovery until it gets some.
        self.is_recovering_users()
            && (self.config.is_ha_mode()
                || self.cluster.is_waiting_for_cluster()
                || !node.has_caught_up_with_settings())
    }

    fn find_users_doubt(&self) -> Option<UsersDoubt> {
        if self.is_starting() {
            return Some(UsersDoubt::Starting);
        }
        let shares_users = self.config.is_ha_mode() || self.config.cluster_wide_settings;
        let node = self.cluster.node().filter(|_| shares_users)?;
        // A cluster-wide change of the password reaches the nodes at different moments, so a node that serves
        // stops only once the difference has lasted.
        if (self.cron.users_doubt.is_some() || node.is_unfit()) && self.lacks_password() {
            return Some(UsersDoubt::NoPassword);
        }
        // The status of the Raft thread can lag behind a promotion.
        let is_cut_off = node.has_stale_users() && !self.cluster.is_serving_service(&self.config);
        (is_cut_off && self.has_revocable_login()).then_some(UsersDoubt::CutOff)
    }

    fn lacks_password(&self) -> bool {
        !self.acl.must_authenticate() && self.cluster.node().is_some_and(|node| node.has_peer_with_password())
    }

    fn has_revocable_login(&self) -> bool {
        self.acl.must_authenticate() || self.acl.users().len() > 1
    }

    /// Returns true if only this machine may run the commands that recover the node. A new HA node has no
    /// data until an operator adds it to the shard, which tools do from anywhere.
    fn is_recovery_local(&self) -> bool {
        let is_new = self.is_starting()
            && !self.cluster.is_waiting_for_cluster()
            && self
                .cluster
                .node()
                .is_some_and(|it| it.has_caught_up_with_settings() && !it.is_in_data_shard());
        !is_new && (self.has_revocable_login() || self.lacks_password())
    }

    /// Stops and resumes the service of a running node.
    pub(in crate::server) fn users_doubt_cron(&mut self) {
        let doubt = self.find_users_doubt();
        if std::mem::replace(&mut self.cron.users_doubt, doubt) != doubt {
            self.refresh_derived_state();
            if let Some(doubt) = doubt.filter(|doubt| *doubt != UsersDoubt::Starting) {
                log::warn!("Serving no data, because {}", doubt.reason());
                self.release_observers(&doubt.error());
            }
        }
        // The recovery from a lockout needs a leader without the password.
        if doubt == Some(UsersDoubt::NoPassword)
            && !self.config.cluster_ignore_replicated_acl
            && let Some(node) = self.cluster.node_mut().filter(|node| node.is_primary())
        {
            node.send(ClusterRequest::YieldToFitMember);
        }
    }

    /// Unblocks or disconnects the clients that would get data or key names without another request.
    fn release_observers(&mut self, error: &CmdError) {
        let is_blocked = |client: &&Client| matches!(client.blocked.as_deref(), Some(BlockReason::Keys(_)));
        for id in Vec::from_iter(self.clients.iter().filter(is_blocked).map(|client| client.id)) {
            self.unblock(id, Some(error));
        }
        let has_feed = |client: &&Client| {
            matches!(client.role, ClientRole::Monitor | ClientRole::Replica)
                || client.flags.is_tracking
                || client.subscriptions.is_some()
        };
        for index in Vec::from_iter(self.clients.iter().filter(has_feed).map(|client| client.index)) {
            self.with_sessions(|sessions| sessions.close_with_redirect_target(index, CloseMode::Now));
        }
    }
}

/// A connection to one of the machine's own addresses also comes from that address.
fn is_from_own_machine(conn: &ConnInfo) -> bool {
    let ip = |address: &str| address.parse().ok().map(|address: SocketAddr| address.ip());
    conn.is_local || ip(&conn.addr).is_some_and(|peer| Some(peer) == ip(&conn.laddr))
}

/// Runs for every request on shards that have never shared a user or an option.
pub(in crate::server) fn check_users_are_known(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    server.users_doubt().map_or(Ok(()), |doubt| admit_without_users(server, client, command, args, doubt))
}

/// Admits the health checks, and the commands that recover the node. After a start, other requests wait for a
/// moment, in which a node with a quorum normally catches up and closes the connections of revoked logins.
#[cold]
#[inline(never)]
fn admit_without_users(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
    doubt: UsersDoubt,
) -> Result<(), Rejection> {
    let is_listed = command.has_flag(Flags::WITHOUT_USERS);
    let is_harmless = command.has_flag(Flags::NO_AUTH) || (is_listed && !command.has_flag(Flags::ADMIN));
    let Some(user) = client.user().filter(|_| !is_harmless) else { return Ok(()) };
    let request = client.acl_request(command, *args, server.keyspace.databases(), &server.config);
    let is_own = server.acl.is_allowed_without_cluster(user, &request);
    // The stored copy of a restarted node can be of any age, so only the node's files count.
    let is_trusted = is_own || doubt != UsersDoubt::Starting;
    let is_open = !server.is_recovery_local();
    // Behind NAT, a remote client can have the machine's own address. So data needs loopback or the socket.
    if is_trusted && server.config.cluster_ignore_replicated_acl && (is_open || client.conn.is_local) {
        return Ok(());
    }
    let now = server.time.now.mono();
    if doubt == UsersDoubt::Starting && server.cluster.expect_node().should_wait_for_users(now) {
        return Err(Rejection::Wait(WaitCause::Routing));
    }
    let can_recover = is_trusted && is_listed && (is_open || is_from_own_machine(&client.conn));
    if can_recover { Ok(()) } else { Err(Rejection::Error(doubt.error())) }
}
