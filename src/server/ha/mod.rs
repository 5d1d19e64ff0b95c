//! The steps of `cluster-mode ha` that involve clients. The state is in `cluster::ha`, and a change of the
//! leader is in `server::cluster::role`.
//!
//! - `sessions`: moves the clients of the service port to the next leader, or closes them.
//! - `reader_port`: admits the requests of the reader port, and opens and closes that port.
//! - `standby`: makes the whole cluster a copy of another server.

pub(super) mod reader_port;
pub(crate) mod sessions;
pub(super) mod standby;

use crate::cluster::ha::session_move::CloseReason;
use crate::server::Server;
use aikv_clients::client::CloseMode;
use aikv_persistence::manager::Persistence;

impl Server {
    /// Disconnects the clients that this node can no longer serve or reach. Called once per second.
    pub(crate) fn service_cron(&mut self) {
        let Some(node) = self.cluster.node_mut().filter(|_| self.config.is_ha_mode()) else { return };
        node.send_message_position();
        let health = node.raft_status.health();
        let has_current_data = node.has_applied_acl_changes(&self.lifecycle);
        if node.shard.term().is_none() || !node.is_in_data_shard() {
            self.with_sessions(|sessions| sessions.close_service_clients(CloseReason::LeaderChange));
        }
        if has_current_data {
            self.with_persistence(Persistence::retire_outdated_rdb);
        }
        // Disconnect the clients that were relayed by a follower that is no longer running, or that has
        // dropped them. TCP is slow to notice the loss. In that time, a client blocked in a command such as
        // BLPOP would pop elements that no application receives.
        let now = self.time.now.mono();
        let unreachable = self.cluster.service_mut().unreachable_clients(&self.clients, now, &health);
        for index in unreachable {
            self.close_client(index, CloseMode::Now);
        }
    }
}
