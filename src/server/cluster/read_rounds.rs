//! Starts and ends the read rounds of a follower, and wakes the requests that wait for them.

use crate::rejection::Rejection;
use crate::server::Server;
use crate::server::exec::waiting::Waits;
use crate::server::scheduler::Due;
use aikv_clients::client::Client;
use aikv_clients::client::waiting::WaitCause;
use aikv_cluster::raft_group::ReadIndex;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_sys::clock::MonoMs;

/// The admission check for a replica's reads. It follows the checks for a load, unknown users and a busy
/// script. No round ends in those states, and their errors say why.
#[inline]
pub(in crate::server) fn check_replica_read(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    // A cluster-wide command reads on the primaries.
    if !server.lifecycle.is_replica() || server.cluster.is_cluster_wide(&server.config, command) {
        return Ok(());
    }
    server.router().map_or(Ok(()), |router| router.confirm_read(client, command, args))
}

impl Server {
    /// Ends a round, and wakes the requests that had arrived before it started. If this node cannot read, the
    /// round continues toward its timeout.
    pub(super) fn end_read_round(&mut self, result: ReadIndex) {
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
        let rounds = self.cluster.read_rounds();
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
            _ => self.cluster.read_rounds_mut().reset(),
        }
        let rounds = self.cluster.read_rounds();
        if has_waiting_requests && (!rounds.is_running() || rounds.has_timed_out()) {
            self.waits().wake(WaitCause::ReadIndex);
        }
        if self.unit.depth == 0 {
            // The last unit may have used the leader's clock, but the expiry job runs by the local one.
            self.keyspace.begin(self.time.now.wall_ms);
        }
    }
}
