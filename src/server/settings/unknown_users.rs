//! Protects a node that does not know its cluster's current users. After a start, the node has only its files
//! and a stored copy, so it may accept a login that the cluster has revoked.

use crate::rejection::Rejection;
use crate::server::Server;
use aikv_clients::acl::StoredUsers;
use aikv_clients::client::Client;
use aikv_clients::client::waiting::WaitCause;
use aikv_db::command::CmdError;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;

/// Libraries retry after `LOADING`.
const UNKNOWN_USERS: CmdError = CmdError::new(
    "LOADING This node does not know the current users of its cluster yet. Without a quorum, only a user \
     from its own files or environment can recover it. If a cluster-wide command has changed that user's \
     password, restart the node with cluster-ignore-replicated-acl yes",
);

impl Server {
    /// Returns false on a node that may lack a change of users from before its start.
    #[inline]
    pub(in crate::server) fn knows_users(&self) -> bool {
        let Some(node) = self.cluster.node() else { return true };
        // A new sharded cluster of one has no changes to apply, and stays in recovery until it gets some.
        !self.is_recovering_users()
            || (!self.config.is_ha_mode()
                && !self.cluster.is_waiting_for_cluster()
                && node.has_caught_up_with_settings())
    }

    /// Returns true until this node has switched to the users of its cluster.
    pub(in crate::server) fn is_recovering_users(&self) -> bool {
        self.cluster.is_waiting_for_cluster() || matches!(self.acl.stored, StoredUsers::Recovering(_))
    }
}

/// Runs for every request on shards that have never shared a user or an option.
pub(in crate::server) fn check_users_are_known(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    if server.knows_users() { Ok(()) } else { admit_without_users(server, client, command, args) }
}

/// Admits the health checks. Other requests wait for a moment, in which a node with a quorum normally catches
/// up and closes the connections of revoked logins. After that, the node's own users may recover it.
#[cold]
#[inline(never)]
fn admit_without_users(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    let is_listed = command.has_flag(Flags::WITHOUT_USERS);
    let is_harmless = command.has_flag(Flags::NO_AUTH) || (is_listed && !command.has_flag(Flags::ADMIN));
    let Some(user) = client.user().filter(|_| !is_harmless) else { return Ok(()) };
    let request = client.acl_request(command, *args, server.keyspace.databases(), &server.config);
    let is_own = server.acl.is_allowed_without_cluster(user, &request);
    if is_own && server.config.cluster_ignore_replicated_acl {
        return Ok(());
    }
    if server.cluster.expect_node().should_wait_for_users(server.time.now.mono()) {
        return Err(Rejection::Wait(WaitCause::Routing));
    }
    if is_own && is_listed { Ok(()) } else { Err(Rejection::Error(UNKNOWN_USERS)) }
}
