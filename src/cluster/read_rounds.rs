//! A follower runs a read only after a *read round* that started after the request had arrived. In a round,
//! the node learns the leader's commit index and applies the log up to there. The rounds serve the reader
//! port of HA mode, and `cluster-consistent-reads`. `server::cluster::read_rounds` drives them.

use crate::cluster::Cluster;
use crate::cluster::state::ClusterState;
use crate::cluster::state::data_state::DataUse;
use crate::lifecycle::Lifecycle;
use aikv_clients::client::Client;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::raft_group::ReadIndex;
use aikv_cluster::raft_group::safety_rules::{SafetyRule, SafetyRules};
use aikv_sys::clock::MonoMs;

/// If a round takes this long at the default timing, requests fail until it ends. An election takes less.
const ROUND_TIMEOUT_MS: u64 = 2_000;
/// The request of a round is repeated at this interval, because messages between nodes can be lost.
const REPEAT_INTERVAL_MS: u64 = 100;
/// An idle follower with a reader port starts rounds at this interval, and so notices when it could not read.
const IDLE_INTERVAL_MS: u64 = 500;

struct RunningRound {
    started_at: MonoMs,
    repeat_at: MonoMs,
    has_timed_out: bool,
}

struct EndedRound {
    result: ReadIndex,
    ended_at: MonoMs,
}

/// The read rounds of this node. One runs at a time, so under load each round serves many requests.
#[derive(Default)]
pub(crate) struct ReadRounds {
    rules: SafetyRules,
    /// The number of the latest round.
    started: u64,
    running: Option<RunningRound>,
    ended: Option<EndedRound>,
}

impl ReadRounds {
    /// Forgets the rounds of a former role or shard. The numbers continue, because clients remember them.
    pub(crate) fn reset(&mut self) {
        (self.running, self.ended) = (None, None);
    }

    pub(crate) fn set_rules(&mut self, rules: SafetyRules) {
        self.rules = rules;
    }

    pub(super) fn started(&self) -> u64 {
        self.started
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns true if no round has started in this role.
    pub(crate) fn is_unused(&self) -> bool {
        self.running.is_none() && self.ended.is_none()
    }

    pub(crate) fn has_timed_out(&self) -> bool {
        self.running.as_ref().is_some_and(|round| round.has_timed_out)
    }

    /// Returns true if a round has ended, and the next one has not timed out.
    pub(crate) fn is_working(&self) -> bool {
        self.ended.is_some() && !self.has_timed_out()
    }

    /// Returns the result of the last round, or `None` if the client's current request needs a later round.
    pub(crate) fn result_for(&self, client: &Client) -> Option<ReadIndex> {
        let joins_round = self.is_running() && !self.rules.is_enabled(SafetyRule::ReadIndexAfterRequest);
        let needed = client.read_round(self.started + u64::from(!joins_round));
        let result = self.ended.as_ref()?.result;
        (result.round >= needed).then_some(result)
    }

    /// Returns true if this follower may run the client's current request. Each request checks the data
    /// again, because a reload can take it back.
    pub(crate) fn confirms(&self, client: &Client, node: &ClusterState, lifecycle: &Lifecycle) -> bool {
        let is_current = |result| node.can_read_at(result, lifecycle) && self.has_topology_of(result, node);
        self.result_for(client).is_some_and(is_current) || !self.rules.is_enabled(SafetyRule::ReadIndexWait)
    }

    /// A round confirms the shard's log, but not who owns a slot. With an older topology than the leader's,
    /// this node could serve a slot that has left. With a newer one, it could serve a slot whose keys have
    /// arrived after the round.
    fn has_topology_of(&self, result: ReadIndex, node: &ClusterState) -> bool {
        !node.topology().mode.is_sharded()
            || node.topology().version == result.leader.topology_version
            || !self.rules.is_enabled(SafetyRule::ReadIndexTopology)
    }

    /// Returns the leader's wall clock as Unix time in ms, or `None` if no round has ended.
    pub(crate) fn leader_time_ms(&self, now: MonoMs) -> Option<i64> {
        let EndedRound { result, ended_at } = self.ended.as_ref()?;
        Some(result.leader.time.as_ms().saturating_add_unsigned(now.ms_since(*ended_at)))
    }

    /// Returns true if no round has lately shown that this node can read.
    pub(crate) fn is_check_due(&self, now: MonoMs) -> bool {
        self.ended.as_ref().is_none_or(|round| now.ms_since(round.ended_at) >= IDLE_INTERVAL_MS)
    }

    /// Starts a round if one is needed, or repeats the running one if that is due.
    pub(crate) fn advance(&mut self, node: &mut ClusterState, needs_round: bool, now: MonoMs) {
        if !self.is_running() && needs_round {
            self.started += 1;
            self.running = Some(RunningRound { started_at: now, repeat_at: now, has_timed_out: false });
        }
        if let Some(round) = self.running.as_mut().filter(|round| now >= round.repeat_at) {
            round.repeat_at = now.plus_ms(REPEAT_INTERVAL_MS);
            node.send(ClusterRequest::ReadIndex(self.started));
        }
    }

    /// Marks a round that had not ended in time when the Raft thread's events were read, at `polled_at`. A
    /// slow command since then must not fail the other clients.
    pub(crate) fn check_timeout(&mut self, node: &ClusterState, polled_at: MonoMs) {
        if let Some(round) = &mut self.running {
            let timeout_ms = node.raft_status.timing().scale(ROUND_TIMEOUT_MS);
            round.has_timed_out = polled_at.ms_since(round.started_at) >= timeout_ms;
        }
    }

    /// Returns true if [`ReadRounds::advance`] should run without delay.
    pub(crate) fn is_due(&self, has_waiting_requests: bool, now: MonoMs) -> bool {
        self.running.as_ref().map_or(has_waiting_requests, |round| now >= round.repeat_at)
    }

    /// Ends the running round. Ignores the result of an earlier one, whose request was repeated. A topology
    /// change reaches all nodes at about the same time, so a result for another topology is requested again.
    pub(crate) fn end(&mut self, result: ReadIndex, node: &ClusterState, now: MonoMs) {
        let has_topology = self.has_topology_of(result, node);
        let Some(round) = self.running.as_mut().filter(|_| result.round == self.started) else { return };
        if has_topology {
            (self.running, self.ended) = (None, Some(EndedRound { result, ended_at: now }));
        } else if !round.has_timed_out {
            round.repeat_at = now;
        }
    }
}

impl ClusterState {
    /// Returns true if the data of this follower is that of a committed index from the round's index on.
    pub(crate) fn can_read_at(&self, result: ReadIndex, lifecycle: &Lifecycle) -> bool {
        self.shard.data().allows(DataUse::ReplicaRead)
            && self.shard.applied_index() >= Some(result.index)
            && !lifecycle.is_loading()
    }
}

impl Cluster {
    #[inline]
    pub(crate) fn read_rounds(&self) -> &ReadRounds {
        &self.read_rounds
    }

    pub(crate) fn read_rounds_mut(&mut self) -> &mut ReadRounds {
        &mut self.read_rounds
    }

    /// Returns this node together with its read rounds, or `None` on a standalone server.
    #[inline]
    pub(crate) fn node_and_read_rounds(&mut self) -> Option<(&mut ClusterState, &mut ReadRounds)> {
        Some((self.node.as_deref_mut()?, &mut self.read_rounds))
    }
}
