//! The health of all Raft groups, as one node sees it.
//!
//! A node is a member of only a few groups, and the topology cannot record an outage of the metadata group.
//! Every node therefore sends a [`NodeReport`] to all others, outside of Raft. The reports serve monitoring,
//! show a leader which disks are full and which nodes are unfit, and carry `cluster-election-timeout`. The
//! safety of Raft never depends on them.
//!
//! - `assess`: derives a group's state from the reports.
//! - `clock_skew`: compares the wall clocks.
//! - `departure`: checks whether a node may leave.
//! - `fitness`: finds the nodes that should not lead.
//! - `monitor`: keeps the reports and logs the changes.
//! - `probes`: checks that new connections can be made.

mod assess;
mod clock_skew;
mod departure;
mod fitness;
mod monitor;
mod probes;
#[cfg(test)]
mod tests;

pub(crate) use clock_skew::ClockSkew;
pub use departure::{Departure, DepartureError, LeaveError};
pub(crate) use fitness::Fitness;
pub use fitness::{DefaultUser, Unfitness};
pub(crate) use monitor::{HealthLog, HealthMonitor};
pub(crate) use probes::{Dialability, LinkProbes};
pub use probes::{PROBE_BYTES, ProbeFailure};

use crate::ids::{GroupId, LogIndex, MemberId, NodeId, RelayDrops, ShardId, Term};
use crate::topology::Topology;
use crate::version::NodeVersions;
use aikv_sys::util::text::host_and_port;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// An fsync that takes this long delays elections noticeably, and is reported.
pub const SLOW_FSYNC_MS: u64 = 100;

/// A checksum of each setting that does not have its default value, by name.
pub type SettingDigests = BTreeMap<String, u64>;

/// The role of a member in its Raft group (Raft paper, section 5.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftRole {
    /// Appends entries and replicates them.
    Leader,
    /// Is asking for votes.
    Candidate,
    /// Stores the leader's entries and can vote.
    Follower,
    /// Stores the leader's entries, but is not a voter.
    Learner,
}

impl RaftRole {
    /// Returns the lowercase name that operators see.
    pub fn name(self) -> &'static str {
        match self {
            RaftRole::Leader => "leader",
            RaftRole::Candidate => "candidate",
            RaftRole::Follower => "follower",
            RaftRole::Learner => "learner",
        }
    }
}

/// The state of one member of a Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// The group to which the member belongs.
    pub group_id: GroupId,
    /// The member's ID within its group.
    pub member_id: MemberId,
    /// The member's role in `term`.
    pub role: RaftRole,
    /// The member's current term.
    pub term: Term,
    /// The leader, if it is in contact.
    pub leader: Option<MemberId>,
    pub(crate) voters: Vec<MemberId>,
    /// The members that do not respond to this member. Empty unless this member is the leader.
    pub(crate) silent_members: Vec<MemberId>,
    /// This member has led for less than an election timeout, so a silent member may be about to respond.
    pub(crate) is_newly_elected: bool,
    /// For each member, the number of committed entries that it has not stored. Empty unless this member
    /// leads a shard. A member that has acknowledged nothing in this term is omitted.
    pub(crate) lag_entries: BTreeMap<MemberId, u64>,
    /// The last entry in the member's log.
    pub last_index: LogIndex,
    /// The last entry that the member knows to be committed.
    pub commit_index: LogIndex,
    /// The last entry that the member's snapshot includes.
    pub snapshot_index: LogIndex,
    /// The member is the leader, accepts writes and can commit them.
    pub(crate) is_serving: bool,
    /// The member may have lost entries that it acknowledged.
    pub is_recovering: bool,
    /// The member's WAL writes are not completing.
    pub is_disk_stalled: bool,
    /// The member's node has no room for new data; see `cluster-disk-reserve`.
    pub is_disk_full: bool,
    /// The member holds data, and its main thread has exceeded `cluster-stuck-timeout`.
    pub(crate) is_stuck: bool,
    /// The committed entry that the member could not apply.
    pub halted_index: Option<LogIndex>,
}

/// The message that a node periodically sends to all others. Reports are most of the traffic of an idle
/// cluster, so they are encoded with `postcard`, which identifies fields by their position. Never change the
/// fields of this type or of its parts. A later release appends another struct, which this release ignores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The metadata member, the data member, and then the witnesses.
    pub members: Vec<MemberReport>,
    /// The nodes that vote in a group together with this one, and whose reports do not arrive here. Followers
    /// exchange no Raft messages, so nothing else shows a broken link between them before an election.
    pub silent_nodes: BTreeSet<NodeId>,
    /// The node's replication offset, in bytes.
    pub repl_offset: u64,
    /// The node's Unix time when it sent the report. `None` until its main thread has supplied the clock.
    pub wall_ms: Option<i64>,
    /// The node is loading its dataset.
    pub is_loading: bool,
    /// The node is shutting down.
    pub is_stopping: bool,
    /// The address on which the node serves its dashboard. `None` if its metrics port is not open.
    pub metrics_address: Option<SocketAddr>,
    /// The node's own `cluster-election-timeout`.
    pub election_timeout_ms: u64,
    /// The duration of the node's latest fsync.
    pub fsync_ms: u64,
    /// See [`SharedRaftStatus::is_unobserved`](crate::multi_raft::SharedRaftStatus::is_unobserved).
    pub is_unobserved: bool,
    /// `None` on a shard without `cluster-wide-settings`, whose users are its own.
    pub default_user: Option<DefaultUser>,
    /// The node's `replica-priority`. `None` until its main thread has supplied it.
    pub priority: Option<u32>,
    /// `None` at the start of the node.
    pub versions: Option<NodeVersions>,
    /// The node's data lags so far that it redirects READONLY reads, as a new replica does.
    pub is_behind: bool,
    /// The node's findings about its links.
    pub links: LinkReport,
}

impl NodeReport {
    /// Returns true if this node's last probe of `target` has passed. Meaningful only in HA mode.
    fn can_dial(&self, target: &NodeId) -> bool {
        !self.links.probe_failures.contains_key(target)
    }

    fn cannot_dial(&self, target: &NodeId) -> bool {
        self.links.probe_failures.get(target).is_some_and(ProbeFailure::is_lasting)
    }
}

/// What a node has found out about its links to other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// The nodes whose last probe has failed. In HA mode, also those that have not been probed.
    pub(crate) probe_failures: BTreeMap<NodeId, ProbeFailure>,
    /// The local members that have just received part of a message or snapshot from their leader, or that
    /// wait for their own disk or state machine. The network is not what holds these members up.
    pub(crate) receiving_members: BTreeSet<MemberId>,
    /// The members of this node's groups that it leads, and that receive no entries from it.
    pub(crate) starved_members: BTreeSet<MemberId>,
    /// The node has closed all relayed connections whose preamble has a lower count.
    pub(crate) relay_drops: RelayDrops,
}

/// One member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberHealth {
    /// The node on which the member runs.
    pub node_id: NodeId,
    /// The member counts toward the quorum.
    pub is_voter: bool,
    /// The member stores the log, but holds no dataset.
    pub is_witness: bool,
    /// The member is no witness, and `cluster-replica-no-failover` does not keep it from leading.
    can_take_over: bool,
    /// See [`NodeReport::silent_nodes`]. Empty without a recent report.
    silent_nodes: BTreeSet<NodeId>,
    /// The other members that cannot open a connection to this member's node.
    failed_dialers: BTreeSet<NodeId>,
    pub(crate) dialability: Dialability,
    /// The member still works, but its node is shutting down.
    pub is_stopping: bool,
    /// Whether the member is working, or why it is not.
    pub state: MemberState,
    /// The number of committed entries that the member has not stored, if the leader has reported it.
    pub lag_entries: Option<u64>,
    /// The last reported `replica-priority`. `None` unless the member holds a dataset.
    pub priority: Option<u32>,
    /// The member's last report, which may be old.
    pub report: Option<MemberReport>,
}

impl MemberHealth {
    fn is_undialable(&self) -> bool {
        self.dialability == Dialability::Undialable
    }

    fn is_cut_from(&self, other: &MemberHealth) -> bool {
        // Raft needs only one connection between two nodes, whichever of them dials.
        self.silent_nodes.contains(&other.node_id)
            || other.silent_nodes.contains(&self.node_id)
            || (self.failed_dialers.contains(&other.node_id) && other.failed_dialers.contains(&self.node_id))
    }

    /// Returns true if the member works, and has a dataset that follows the log.
    fn is_applying(&self) -> bool {
        !self.is_witness && self.state.is_available() && self.state != MemberState::Halted
    }
}

/// The condition of a member, as derived from the nodes' reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// The member is reachable and reports no problem.
    Online,
    /// The node is loading its dataset.
    Loading,
    /// The member may have lost entries that it acknowledged.
    Recovering,
    /// The member's WAL writes are not completing.
    DiskStalled,
    /// The node has no room for new data.
    DiskFull,
    /// The node's main thread makes no progress.
    Stuck,
    /// The member could not apply a committed entry. It only votes and stores the log.
    Halted,
    /// The member responds to heartbeats, but the entries that it lacks do not reach it.
    Starved,
    /// There is no contact with the member.
    Unreachable,
}

impl MemberState {
    /// Returns the lowercase name that operators see.
    pub fn name(self) -> &'static str {
        match self {
            MemberState::Online => "online",
            MemberState::Loading => "loading",
            MemberState::Recovering => "recovering",
            MemberState::DiskStalled => "disk-stalled",
            MemberState::DiskFull => "disk-full",
            MemberState::Stuck => "stuck",
            MemberState::Halted => "halted",
            MemberState::Starved => "starved",
            MemberState::Unreachable => "unreachable",
        }
    }

    /// Returns true if a voter in this state counts toward a quorum.
    fn is_available(self) -> bool {
        use MemberState::{DiskStalled, Starved, Stuck, Unreachable};
        !matches!(self, DiskStalled | Stuck | Starved | Unreachable)
    }
}

/// The health of one Raft group, as derived from the nodes' reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupHealth {
    /// The group's term according to the reports.
    pub term: Term,
    /// The node of the leader. `None` if no leader is known.
    pub leader: Option<NodeId>,
    /// All members, including learners and witnesses.
    pub members: Vec<MemberHealth>,
    /// Completes the sentence "The group is waiting for". `None` if the group is serving, or if it stopped
    /// serving so recently that a failover may be in progress.
    pub waiting_for: Option<String>,
    /// The leader has been undialable for longer than a handover takes.
    keeps_undialable_leader: bool,
}

impl GroupHealth {
    /// Returns true if the group is serving, or if a failover may still be in progress.
    pub fn is_up(&self) -> bool {
        self.waiting_for.is_none()
    }

    /// Iterates over the members that count toward the quorum.
    pub fn voters(&self) -> impl Iterator<Item = &MemberHealth> {
        self.members.iter().filter(|member| member.is_voter)
    }

    /// Iterates over the voters that can currently help to form a quorum.
    pub fn available_voters(&self) -> impl Iterator<Item = &MemberHealth> {
        self.voters().filter(|member| member.state.is_available())
    }

    /// Returns the number of voters that form a majority.
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Returns true if a majority of the voters is in contact, whether or not those voters are working.
    pub(crate) fn has_reachable_majority(&self) -> bool {
        self.voters().filter(|member| member.state != MemberState::Unreachable).count() >= self.quorum()
    }

    /// Returns true if a follower has halted, and no other one applies the log.
    pub fn lacks_applying_follower(&self) -> bool {
        let followers = || self.members.iter().filter(|member| Some(&member.node_id) != self.leader.as_ref());
        followers().any(|member| member.state == MemberState::Halted)
            && !followers().any(MemberHealth::is_applying)
    }

    /// Iterates over the links between available voters on which no messages arrive.
    fn silent_links(&self) -> impl Iterator<Item = Link> {
        self.available_voters().flat_map(|receiver| {
            let silent =
                self.available_voters().filter(|sender| receiver.silent_nodes.contains(&sender.node_id));
            silent.map(|sender| Link { receiver: receiver.node_id.clone(), sender: sender.node_id.clone() })
        })
    }

    /// Returns the intact voters that the group can rely on after a failure.
    fn dependable_voters(&self) -> Vec<&MemberHealth> {
        let is_intact = |member: &&MemberHealth| {
            !member.is_stopping
                && !member.is_undialable()
                && !matches!(member.state, MemberState::Recovering | MemberState::Halted)
        };
        connected_subset(self.available_voters().filter(is_intact).collect())
    }

    /// Returns true if no node can dial the member `id`, and another follower could take over instead.
    pub(crate) fn has_dialable_alternative_to(&self, id: MemberId) -> bool {
        let is_named = |member: &MemberHealth| member.report.as_ref().is_some_and(|it| it.member_id == id);
        let is_alternative =
            |voter: &&MemberHealth| voter.can_take_over && Some(&voter.node_id) != self.leader.as_ref();
        self.members.iter().any(|member| member.is_undialable() && is_named(member))
            && self.dependable_voters().iter().any(is_alternative)
    }

    /// Returns true if the followers could elect one of them. They may be starved by the current leader.
    pub(crate) fn can_replace_leader(&self) -> bool {
        let is_follower = |voter: &&MemberHealth| {
            Some(&voter.node_id) != self.leader.as_ref()
                && (voter.state.is_available() || voter.state == MemberState::Starved)
        };
        let followers = connected_subset(self.voters().filter(is_follower).collect());
        followers.len() >= self.quorum() && followers.iter().any(|voter| voter.can_take_over)
    }

    /// Returns how many more nodes may fail, in the worst case, without stopping the group. The group needs a
    /// connected quorum with one voter that can take over.
    pub fn failures_tolerated(&self) -> usize {
        let voters = self.dependable_voters();
        let spare_leaders = voters.iter().filter(|voter| voter.can_take_over).count().saturating_sub(1);
        if self.is_up() { voters.len().saturating_sub(self.quorum()).min(spare_leaders) } else { 0 }
    }
}

/// Returns some of `voters` that all reach each other. One voter that reaches a quorum is not enough for an
/// election, because another one may have a newer log.
fn connected_subset(mut voters: Vec<&MemberHealth>) -> Vec<&MemberHealth> {
    loop {
        let cuts = |index: usize| voters.iter().filter(|other| voters[index].is_cut_from(other)).count();
        let cut_off = (0..voters.len()).filter(|index| cuts(*index) > 0);
        let Some(worst) = cut_off.max_by_key(|index| (cuts(*index), !voters[*index].can_take_over)) else {
            return voters;
        };
        voters.remove(worst);
    }
}

/// Whether clients can read from a replica. The names are those of `health` in `CLUSTER SHARDS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaHealth {
    /// Nothing is known against it.
    Online,
    /// The replica is still getting its data.
    Loading,
    /// The replica has stopped, or cannot follow its primary.
    Fail,
}

/// One direction of the connection between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The node at which the messages should arrive.
    pub receiver: NodeId,
    /// The node that sends them.
    pub sender: NodeId,
}

/// Everything that the Raft thread knows about the health of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterHealth {
    /// The metadata group and all shards.
    pub groups: BTreeMap<GroupId, GroupHealth>,
    /// The last report of each node, including this one.
    pub nodes: BTreeMap<NodeId, Arc<NodeReport>>,
    /// The running nodes that have been unfit for a moment.
    pub unfit_nodes: BTreeMap<NodeId, Unfitness>,
    /// The links between voters that have been silent for some seconds while both nodes were running.
    pub broken_links: Vec<Link>,
    /// Number of leaders that this node's shard has had since this node started. The next field is the same
    /// count for the metadata group.
    pub shard_leader_changes: u64,
    /// Like `shard_leader_changes`, for the metadata group.
    pub meta_leader_changes: u64,
}

impl ClusterHealth {
    /// Judges a replica only on evidence, so that a node that has just started or is cut off hides no node. A
    /// replica is measured against its leader, and so cannot be unreachable or behind without one.
    pub fn replica_health(&self, shard_id: ShardId, node_id: &NodeId) -> ReplicaHealth {
        let Some((node, group)) = self.nodes.get(node_id).zip(self.groups.get(&shard_id.group_id())) else {
            return ReplicaHealth::Online;
        };
        let member_on = |id: &NodeId| group.members.iter().find(|member| member.node_id == *id);
        let leader = group.leader.as_ref().and_then(member_on);
        let is_led = leader.is_some_and(|leader| leader.state != MemberState::Unreachable)
            && group.has_reachable_majority();
        let Some(member) = member_on(node_id).filter(|member| member.report.is_some()) else {
            // The node is known, but has not reported from this shard yet.
            return ReplicaHealth::Loading;
        };
        // The voter has led, or has lost its leader, and has not answered the leader of the new term.
        let is_left_behind = member.is_voter
            && leader.is_some()
            && member.lag_entries.is_none()
            && member.report.as_ref().is_some_and(|report| {
                report.term < group.term && report.leader.is_none_or(|leader| leader == report.member_id)
            });
        match member.state {
            _ if is_left_behind => ReplicaHealth::Fail,
            MemberState::Unreachable if is_led => ReplicaHealth::Fail,
            MemberState::Unreachable => ReplicaHealth::Online,
            MemberState::DiskStalled | MemberState::Stuck | MemberState::Halted | MemberState::Starved => {
                ReplicaHealth::Fail
            }
            _ if member.is_stopping => ReplicaHealth::Fail,
            _ if node.is_loading || (node.is_behind && is_led) => ReplicaHealth::Loading,
            _ => ReplicaHealth::Online,
        }
    }

    /// Returns the links between running nodes on which no new connection can be made, each with its error.
    pub fn failed_dials(&self) -> impl Iterator<Item = (Link, &str)> {
        let running = self.running_nodes();
        let failures = self.nodes.iter().flat_map(|(sender, report)| {
            let failures = report.links.probe_failures.iter();
            failures.filter(|(_, failure)| failure.is_lasting()).map(|(receiver, failure)| {
                (Link { receiver: receiver.clone(), sender: sender.clone() }, &failure.error[..])
            })
        });
        failures.filter(move |(link, _)| running.contains(&link.sender) && running.contains(&link.receiver))
    }

    /// Returns true if `node_id` cannot dial the leader of its shard, and its clients should use another
    /// node: a follower that can, or a leader that will not hand over. If no node is dialable, as when all
    /// certificates have expired, the clients may be unable to connect anywhere.
    pub fn should_shed_clients(&self, shard_id: ShardId, node_id: &NodeId) -> bool {
        let Some(group) = self.groups.get(&shard_id.group_id()) else { return false };
        let Some(leader) = &group.leader else { return false };
        // The probes of two followers fail some seconds apart, so even one failure disqualifies the other.
        let can_dial = |member: &MemberHealth| {
            member.node_id != *leader
                && member.state == MemberState::Online
                && self.nodes.get(&member.node_id).is_some_and(|node| node.can_dial(leader))
        };
        let has_dialable_voter = group.voters().any(|voter| voter.dialability == Dialability::Dialable);
        self.nodes.get(node_id).is_some_and(|node| node.cannot_dial(leader))
            && (group.members.iter().any(can_dial) || (group.keeps_undialable_leader && has_dialable_voter))
    }

    /// Returns how many nodes probe `node_id`: the other members of the groups in which it votes, except
    /// those that only follow the metadata group.
    pub(crate) fn count_dialers(&self, node_id: &NodeId) -> usize {
        let groups = self.groups.iter().filter(|(_, group)| group.voters().any(|it| it.node_id == *node_id));
        let dialers =
            groups.flat_map(|(id, group)| group.members.iter().filter(|it| it.is_voter || !id.is_meta()));
        dialers.map(|member| &member.node_id).filter(|id| *id != node_id).collect::<BTreeSet<_>>().len()
    }

    /// Returns true if no other voter of an HA cluster can open a connection to the node.
    pub(crate) fn is_undialable(&self, node_id: &NodeId) -> bool {
        let mut members = self.groups.values().flat_map(|group| &group.members);
        members.any(|member| member.is_undialable() && member.node_id == *node_id)
    }

    /// Returns the count in the node's last report, or `None` without a report.
    pub fn relay_drops(&self, node_id: &NodeId) -> Option<RelayDrops> {
        Some(self.nodes.get(node_id)?.links.relay_drops)
    }

    /// Returns the nodes that have recently reported as members of the metadata group.
    pub fn running_nodes(&self) -> Vec<NodeId> {
        let members = self.groups.iter().filter(|(id, _)| id.is_meta()).flat_map(|(_, group)| &group.members);
        let is_running =
            |member: &&MemberHealth| member.report.is_some() && member.state != MemberState::Unreachable;
        members.filter(is_running).map(|member| member.node_id.clone()).collect()
    }
}

/// Returns "shard 1a2b" or "the metadata group".
pub fn group_name(group_id: GroupId) -> String {
    group_id.shard_id().map_or_else(|| "the metadata group".to_owned(), |id| format!("shard {id:x}"))
}

/// Returns the client address of a node, which operators know better than its ID. Falls back to the ID.
pub fn node_name(topology: &Topology, node_id: &NodeId) -> String {
    let address = topology.nodes.get(node_id).map(|node| &node.address);
    address
        .map_or_else(|| node_id.to_string(), |address| host_and_port(&address.host, address.port_for(false)))
}
